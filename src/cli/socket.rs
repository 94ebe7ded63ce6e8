//! Sockets on which the programs listen.

use std::io;
use std::net::SocketAddr;
use tokio::net::{TcpListener, TcpSocket};

/// Connections that may wait to be accepted. Each further one stalls for a second, so the usual 128 are too few for
/// clients that open their connections at once.
pub(crate) const BACKLOG: u32 = 4096;

/// A socket that is bound to the address and doesn't accept connections yet.
pub(crate) fn bound(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // Connections of an earlier process at this address may still be closing.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}

/// A socket that accepts connections at the address.
pub(crate) fn listen(address: impl Into<SocketAddr>) -> io::Result<TcpListener> {
    bound(address.into())?.listen(BACKLOG)
}
