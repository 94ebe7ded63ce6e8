//! Host names in options: nodes to ask, and the names that HTTP requests may use for a server.

use super::setting::{List, list};
use clap::Args;
use std::net::Ipv6Addr;
use thrifty_core::ring::node::{Address, BadAddress};
use thrifty_wire::channel::LOOPBACK_PORTS;

/// Reads `HOST[:PORT]`, or several with commas between them.
pub fn peers(text: &str) -> Result<List<Address>, String> {
    list(text, peer)
}

/// Reads `HOST[:PORT]`. The default is the first port that nodes choose.
pub fn peer(text: &str) -> Result<Address, String> {
    let text = without_scheme(text);
    text.parse().or_else(|bad: BadAddress| {
        let port = LOOPBACK_PORTS.start();
        if text.parse::<Ipv6Addr>().is_ok() {
            return Err(format!("an IPv6 address needs brackets: [{text}]:{port}"));
        }
        // A number alone is a port whose host is missing.
        let is_number = text.bytes().all(|byte| byte.is_ascii_digit());
        let at_default = format!("{text}:{port}").parse();
        at_default.ok().filter(|_| !is_number).ok_or(bad.to_string())
    })
}

/// Reads `HOST:PORT`.
pub fn address(text: &str) -> Result<Address, BadAddress> {
    without_scheme(text).parse()
}

/// Other stores take a URL for an address, and the log of a node has that of its page.
fn without_scheme(text: &str) -> &str {
    let text = text.trim();
    let url = text.strip_prefix("http://").or_else(|| text.strip_prefix("https://"));
    url.map_or(text, |rest| rest.strip_suffix('/').unwrap_or(rest))
}

/// The names that requests may use, besides `localhost` and IP addresses.
#[derive(Args, Clone, Debug)]
pub struct AllowHosts {
    /// A host name that HTTP requests may use for this server, as in http://NAME:PORT/. May be given several times.
    /// `localhost`, IP addresses and a node's --advertise are always allowed. Requests for other names are refused,
    /// since a web page could have sent them.
    #[arg(long = "allow-host", value_name = "NAME", env = "THRIFTY_ALLOW_HOST", value_parser = host_names)]
    names: Vec<List<String>>,
}

impl AllowHosts {
    /// The names of all uses of the option.
    pub fn names(&self) -> Vec<String> {
        self.names.iter().flat_map(|names| names.0.clone()).collect()
    }
}

fn host_names(text: &str) -> Result<List<String>, String> {
    // Without a name, the option allows nothing more.
    if text.trim().is_empty() { Ok(List(Vec::new())) } else { list(text, host_name) }
}

fn host_name(text: &str) -> Result<String, String> {
    // Adding a port makes an address of a host name, but not of a text that already has a port.
    match format!("{text}:1").parse::<Address>().is_ok() {
        true => Ok(text.to_owned()),
        false => {
            Err("write a host name without scheme and port, for example thrifty or thrifty.example.com"
                .into())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_without_a_port_listens_on_the_default_port() {
        let check = |text: &str, expected: Option<&str>| {
            assert_eq!(peer(text).ok().as_ref().map(Address::as_str), expected, "{text}");
        };
        check("node.example", Some("node.example:9900"));
        check("10.0.0.5", Some("10.0.0.5:9900"));
        check("[::1]", Some("[::1]:9900"));
        check("node.example:9901", Some("node.example:9901"));
        check("http://10.0.0.5:9901/", Some("10.0.0.5:9901"));
        check("https://node.example", Some("node.example:9900"));
        check(" node.example ", Some("node.example:9900"));
        for bad in ["", "9901", ":9901", "host:", "host:99999", "::1", "http://host/a", "redis://host"] {
            check(bad, None);
        }
        assert!(peer("::1").unwrap_err().contains("[::1]:9900"));
    }
}
