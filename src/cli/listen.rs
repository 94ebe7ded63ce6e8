//! The address that a program listens on.

use std::net::{SocketAddr, ToSocketAddrs};

/// Reads `HOST:PORT`. If a name has several addresses, this takes the first IPv4 one, since programs on this machine
/// look for each other there.
pub fn address(text: &str) -> Result<SocketAddr, String> {
    let named = super::hosts::address(text).map_err(|error| format!("{error}"))?;
    let found = named.as_str().to_socket_addrs().map_err(|_error| {
        format!("the host name in {text:?} does not resolve: give a name or an IP address of this machine")
    })?;
    found.min_by_key(SocketAddr::is_ipv6).ok_or_else(|| format!("{text:?} has no address"))
}

/// Reads a port.
pub fn port(text: &str) -> Result<u16, String> {
    text.parse().map_err(|_error| format!("{text:?} is not a port: give a number from 1 to 65535"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_addresses_can_be_listened_on() {
        assert_eq!(address("localhost:9930"), Ok(SocketAddr::from(([127, 0, 0, 1], 9930))));
        assert_eq!(address("0.0.0.0:1"), Ok(SocketAddr::from(([0, 0, 0, 0], 1))));
        assert!(address("[::1]:1").unwrap().is_ipv6());
        assert!(address("9930").unwrap_err().contains("HOST:PORT"));
        assert!(address("no.such.host.invalid:1").unwrap_err().contains("does not resolve"));
    }
}
