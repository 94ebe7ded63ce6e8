//! The identity of nodes and rings, and the addresses of nodes.

use std::fmt;
use std::net::Ipv6Addr;
use std::str::FromStr;
use std::sync::Arc;

/// The id of a node: a random number that the node keeps in its data directory. It stays the same when the address
/// changes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u128);

impl NodeId {
    /// The low half. Versions contain it, so that writes of two nodes with the same stamp differ.
    pub fn low(self) -> u64 {
        self.0 as u64
    }
}

impl fmt::Display for NodeId {
    /// 32 hexadecimal digits. Logs use `{:.8}`, which prints the first eight.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let digits = format!("{:032x}", self.0);
        f.write_str(&digits[..f.precision().unwrap_or(32).min(32)])
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:.8}")
    }
}

/// The text is not a node id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("a node id is 32 hexadecimal digits, as `storectl status --json` prints them")]
pub struct BadNodeId;

impl FromStr for NodeId {
    type Err = BadNodeId;

    fn from_str(text: &str) -> Result<Self, BadNodeId> {
        if text.len() != 32 || !text.bytes().all(|b| b.is_ascii_hexdigit()) {
            return Err(BadNodeId);
        }
        u128::from_str_radix(text, 16).map(NodeId).map_err(|_error| BadNodeId)
    }
}

/// A node's id, or its first digits as logs and `storectl status` print them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ShortId {
    /// The lowest id that begins with these digits.
    lowest: NodeId,
    digits: usize,
}

/// The text is not the beginning of a node id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("write a node's id as `storectl status` prints it: 8 to 32 hexadecimal digits")]
pub struct BadShortId;

impl ShortId {
    /// With fewer digits, it could name another node by chance.
    const MIN_DIGITS: usize = 8;

    /// Whether an id begins with these digits.
    pub fn names(self, id: NodeId) -> bool {
        (id.0 ^ self.lowest.0).leading_zeros() as usize >= 4 * self.digits
    }
}

impl From<NodeId> for ShortId {
    fn from(id: NodeId) -> Self {
        ShortId { lowest: id, digits: 32 }
    }
}

impl FromStr for ShortId {
    type Err = BadShortId;

    fn from_str(text: &str) -> Result<Self, BadShortId> {
        match format!("{text:0<32}").parse() {
            Ok(lowest) if text.len() >= ShortId::MIN_DIGITS => Ok(ShortId { lowest, digits: text.len() }),
            _ => Err(BadShortId),
        }
    }
}

impl fmt::Display for ShortId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.*}", self.digits, self.lowest)
    }
}

/// The id of a ring. Two rings with the same name have different ids. A forced removal gives the ring a new id, so that
/// old votes are void.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RingId(pub u128);

impl fmt::Display for RingId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&NodeId(self.0), f)
    }
}

impl fmt::Debug for RingId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:.8}")
    }
}

/// Counts the starts of a node, durably. Of two messages about the same node, the one with the higher generation wins.
pub type Generation = u64;

/// The state of a member according to gossip. It affects routing, but never changes the ring by itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Liveness {
    /// It answers.
    Up,
    /// It did not answer recently. It is down soon unless it answers.
    Suspect,
    /// It is considered dead.
    Down,
}

/// The time since an arbitrary start, by a clock that never goes back.
pub type Moment = std::time::Duration;

/// The address of a node, `host:port`. In a layout it is only a hint: a durable member may restart at another address,
/// which gossip then spreads.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Address(Arc<str>);

/// The text is not a `host:port`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not an address: write HOST:PORT, for example 127.0.0.1:9900")]
pub struct BadAddress(String);

impl Address {
    /// The longest address accepted: a DNS name is at most 253 bytes, a port five digits.
    pub const MAX_BYTES: usize = 260;

    /// The text, `host:port`.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The host, an IPv6 address in brackets.
    pub fn host(&self) -> &str {
        split(&self.0).map_or("", |(host, _)| host)
    }

    /// The port.
    pub fn port(&self) -> u16 {
        split(&self.0).map_or(0, |(_, port)| port)
    }
}

fn split(text: &str) -> Option<(&str, u16)> {
    let (host, port) = text.rsplit_once(':')?;
    // Other characters could have a special meaning in a URI, which would then lead to another address.
    let is_host = match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(v6) => v6.parse::<Ipv6Addr>().is_ok(),
        None => !host.is_empty() && host.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b)),
    };
    // The standard library also parses numbers with a leading plus.
    let port = port.parse().ok().filter(|_| !port.starts_with('+'))?;
    (is_host && text.len() <= Address::MAX_BYTES).then_some((host, port))
}

impl FromStr for Address {
    type Err = BadAddress;

    fn from_str(text: &str) -> Result<Self, BadAddress> {
        match split(text) {
            Some(_) => Ok(Address(text.into())),
            None => Err(BadAddress(text.chars().take(80).collect())),
        }
    }
}

impl From<std::net::SocketAddr> for Address {
    fn from(address: std::net::SocketAddr) -> Self {
        Address(address.to_string().into())
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl fmt::Debug for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_id_round_trips_as_text() {
        let id = NodeId(0x00ab_cdef);
        assert_eq!(id.to_string().parse(), Ok(id));
        assert_eq!(format!("{id:.4}"), "0000");
        for bad in ["", "xyz", "+0000000000000000000000000000000", "0"] {
            assert_eq!(bad.parse::<NodeId>(), Err(BadNodeId), "{bad}");
        }
    }

    #[test]
    fn a_short_id_names_the_ids_that_begin_with_it() {
        let short: ShortId = "00ABcdef".parse().unwrap();
        assert_eq!(short.to_string(), "00abcdef");
        assert!(short.names(NodeId(0x0_0abc_deff << 92)) && !short.names(NodeId(0x00ab_cdee << 96)));
        assert!(ShortId::from(NodeId(2)).names(NodeId(2)) && !ShortId::from(NodeId(2)).names(NodeId(3)));
        for bad in ["", "abcdef0", "+abcdef01", "abcdefgh", "ääääääää", &"0".repeat(33)] {
            assert_eq!(bad.parse::<ShortId>(), Err(BadShortId), "{bad}");
        }
    }

    #[test]
    fn an_address_needs_a_host_and_a_port() {
        for good in ["127.0.0.1:9900", "[::1]:1", "host.example:65535", "a-b_c:1"] {
            assert_eq!(good.parse::<Address>().unwrap().as_str(), good);
        }
        for bad in ["", "9900", ":9900", "host", "host:", "host:99999", "ho st:1", "a/b:1"] {
            assert!(bad.parse::<Address>().is_err(), "{bad}");
        }
        // A URI parser would split these in another way, or reject them.
        for bad in ["[:20]::1", "::1:1", "[::1:1", "host:+1", "me@host:1", "host:1?:2", "host#:1", "h%41:1"] {
            assert!(bad.parse::<Address>().is_err(), "{bad}");
        }
        assert!(format!("{}:1", "h".repeat(300)).parse::<Address>().is_err());
    }
}
