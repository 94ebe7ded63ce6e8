//! Keeps a new node out of a ring that it has only found on the ports of its machine, if the core calls that an
//! [`Accident`].
//!
//! The kernel says which user listens on a port, so that also works with nodes of earlier versions. On a system without
//! these tables, all nodes count as those of one user.

use crate::core::ring::discovery::Accident;
use crate::core::ring::layout::Layout;
use crate::core::ring::node::Address;
use crate::location::{Location, LocationError, tasks};
use crate::wire::channel::{self, LOOPBACK_PORTS};
use crate::wire::convert::id_bytes;
use crate::wire::location::ProbeRequest;
use crate::wire::probe;
use std::fs::File;
use std::io::{BufRead, BufReader};

/// The tables of TCP sockets on Linux.
const TABLES: [&str; 2] = ["/proc/net/tcp", "/proc/net/tcp6"];

/// The state of a socket that listens. A table has these first, and may have very many others.
const LISTENS: &str = "0A";

/// Fails if this node must not join the ring of the member at `address` without being told to.
pub(super) async fn check(
    location: &Location,
    ring: &Layout,
    address: &Address,
) -> Result<(), LocationError> {
    let is_of_other_user = is_of_other_user(location, ring).await;
    let Some(accident) = Accident::of(ring, location.shared.durable, is_of_other_user) else { return Ok(()) };
    Err(LocationError::Refused(format!(
        "this node stops, because ring {} at {address} {accident}. To join that ring, add --peer {address}. For a ring \
         of its own, add --bootstrap, and a --ring NAME by which the tools can tell the two apart",
        ring.name
    )))
}

/// Whether a node of this ring answers at a default port on which another user listens.
async fn is_of_other_user(location: &Location, ring: &Layout) -> bool {
    let ports = tasks::blocking(ports_of_other_users).await.unwrap_or_default();
    let addresses = Vec::from_iter(channel::loopback().filter(|address| ports.contains(&address.port())));
    let (answers, _silent) = probe::ask(&addresses, location.tls(), &ProbeRequest::default()).await;
    answers.iter().any(|answer| answer.ring_id == id_bytes(ring.ring.0))
}

/// The default ports on which other users listen for 127.0.0.1. Blocks.
fn ports_of_other_users() -> Vec<u16> {
    let me = rustix::process::geteuid().as_raw();
    let mut ports = Vec::new();
    for table in TABLES.into_iter().filter_map(|path| File::open(path).ok()) {
        let rows = BufReader::new(table).lines().map_while(Result::ok).skip(1);
        for socket in rows.map_while(|row| Socket::listening(&row)) {
            if socket.user != me && socket.serves_loopback && LOOPBACK_PORTS.contains(&socket.port) {
                ports.push(socket.port);
            }
        }
    }
    ports
}

/// A socket that listens.
#[derive(PartialEq, Eq, Debug)]
struct Socket {
    /// Whether it gets the connections to 127.0.0.1.
    serves_loopback: bool,
    port: u16,
    user: u32,
}

impl Socket {
    /// Reads a row of a table; `None` if its socket doesn't listen.
    fn listening(row: &str) -> Option<Self> {
        let columns = Vec::from_iter(row.split_whitespace());
        let [_number, local, _remote, LISTENS, _queues, _timer, _resent, user, ..] = columns[..] else {
            return None;
        };
        let (host, port) = local.split_once(':')?;
        let is_any = host.bytes().all(|digit| digit == b'0');
        let is_loopback = u32::from_str_radix(host, 16).is_ok_and(|ip| ip.to_ne_bytes() == [127, 0, 0, 1]);
        let port = u16::from_str_radix(port, 16).ok()?;
        Some(Socket { serves_loopback: is_any || is_loopback, port, user: user.parse().ok()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_has_the_port_and_the_user_of_a_socket_that_listens() {
        let read = |ip: [u8; 4], state| {
            let host = u32::from_ne_bytes(ip);
            Socket::listening(&format!(
                "  0: {host:08X}:26AC 00000000:0000 {state} 0:0 00:0 0  1000  0 1368 1"
            ))
        };
        let socket = |serves_loopback| Some(Socket { serves_loopback, port: 9900, user: 1000 });
        assert_eq!(read([127, 0, 0, 1], LISTENS), socket(true));
        assert_eq!(read([0; 4], LISTENS), socket(true));
        assert_eq!(read([127, 0, 0, 2], LISTENS), socket(false));
        assert_eq!(read([127, 0, 0, 1], "01"), None);
    }
}
