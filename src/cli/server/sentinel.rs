//! The port of `--sentinel-port`, and the addresses that Sentinels give to clients for this node.

use super::options::Parsed;
use super::place::PlaceError;
use crate::cli::socket;
use crate::core::ring::announcement::RedisAddresses;
use crate::core::ring::layout::Kind;
use crate::core::ring::node::Address;
use anyhow::Context;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr};
use tokio::net::TcpListener;

/// Binds the port, if the node has one. It is at the IP address of the node's own port, so the same machines reach both.
pub(super) fn bind(kind: Kind, options: &Parsed) -> Result<Option<TcpListener>, PlaceError> {
    let Some(port) = options.sentinel_port.filter(|_| kind == Kind::Store) else { return Ok(None) };
    let mut address = options.listen.unwrap_or(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)));
    address.set_port(port);
    socket::listen(address).map(Some).map_err(|source| match source.kind() {
        ErrorKind::AddrInUse => PlaceError::SentinelInUse(address),
        _ => PlaceError::Unbound { address, source },
    })
}

/// The addresses for the clients of a node that the other nodes reach at `in_ring`.
pub(super) fn addresses(
    options: &Parsed,
    in_ring: &Address,
    sentinel_port: Option<&TcpListener>,
) -> anyhow::Result<RedisAddresses> {
    let node = options.advertise_redis.clone();
    let Some(listener) = sentinel_port else { return Ok(RedisAddresses { node, sentinel: None }) };
    let bound = listener.local_addr().context("the address of --sentinel-port can't be read")?;
    news!("its Sentinel listens on {bound}");
    let sentinel = match &options.advertise_sentinel {
        Some(address) => address.clone(),
        None => format!("{}:{}", node.as_ref().unwrap_or(in_ring).host(), bound.port()).parse()?,
    };
    Ok(RedisAddresses { node, sentinel: Some(sentinel) })
}
