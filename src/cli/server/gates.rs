//! The gates of `storeserver --gate`: frontends in the node's process. They speak plain HTTP, like those of
//! `storegate`, or the protocol of Redis.

use super::options::Options;
use super::place::PlaceError;
use crate::cli::listen;
use crate::cli::socket;
use crate::client::ClientConfig;
use crate::gateway::cross_site::Hosts;
use crate::gateway::dialects::{BadDialect, Dialect};
use crate::gateway::gate::{Gate, Wanted};
use crate::location::{Location, tasks};
use crate::node::gate::{Serving, serve};
use futures_util::future::join_all;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

/// What a gate speaks; `None` is the protocol of Redis. And its address.
pub(crate) type Asked = (Option<Dialect>, SocketAddr);

/// Where programs look for Redis.
const REDIS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 6379);

/// Reads `DIALECT=HOST:PORT`, or `redis`.
pub(crate) fn asked(text: &str) -> Result<Asked, String> {
    let example = "write DIALECT=HOST:PORT, for example simplestore=127.0.0.1:8001";
    let text = text.trim();
    if text == "redis" {
        return Ok((None, REDIS));
    }
    let (dialect, address) = text.split_once('=').ok_or(example)?;
    let dialect = match dialect {
        "redis" => None,
        other => Some(other.parse().map_err(|bad: BadDialect| format!("{bad}, or redis"))?),
    };
    Ok((dialect, listen::address(address).map_err(|why| format!("{why}: {example}"))?))
}

/// Gates whose ports are bound and that don't serve yet.
pub(crate) struct Gates {
    http: Vec<(Dialect, TcpListener)>,
    redis: Vec<TcpListener>,
}

/// Gates that serve.
pub(crate) struct Open {
    end: Vec<oneshot::Sender<()>>,
    serving: Vec<JoinHandle<()>>,
    keeping: JoinHandle<()>,
}

impl Gates {
    /// Binds the ports.
    pub(crate) fn bind(asked: &[Asked]) -> Result<Self, PlaceError> {
        let (mut http, mut redis) = (Vec::new(), Vec::new());
        for &(dialect, address) in asked {
            let listener = socket::listen(address).map_err(|source| match source.kind() {
                ErrorKind::AddrInUse => PlaceError::GateInUse(address),
                _ => PlaceError::Unbound { address, source },
            })?;
            match dialect {
                Some(dialect) => http.push((dialect, listener)),
                None => redis.push(listener),
            }
        }
        Ok(Gates { http, redis })
    }

    /// Takes out the listeners for Redis, because the node serves them itself.
    pub(crate) fn take_redis(&mut self) -> std::io::Result<Vec<TcpListener>> {
        for listener in &self.redis {
            news!("redis gate listens on {}", listener.local_addr()?);
        }
        Ok(std::mem::take(&mut self.redis))
    }

    /// Starts to serve the keys of the ring, through the node that listens at `node`.
    pub(crate) fn open(
        self,
        node: SocketAddr,
        location: &Location,
        options: &Options,
        hosts: Hosts,
    ) -> std::io::Result<Option<Open>> {
        if self.http.is_empty() {
            return Ok(None);
        }
        let timeout = ClientConfig::default().timeout;
        let gate = Gate::new(Wanted {
            peers: vec![own(node).into()],
            ring: Some(options.ring.clone()),
            tls: options.tls_for_calls(),
            timeout,
            cache: options.caching.of_gate(),
            fallback_to_one: options.gate_fallback.is_some(),
        });
        // Without TLS, users don't count: the node's own port serves everybody, too.
        let heeds_users = options.tls.is_some() && !options.gate_all_keys;
        let (mut end, mut serving) = (Vec::new(), Vec::new());
        for (dialect, listener) in self.http {
            news!("{dialect} gate listens on {}", listener.local_addr()?);
            let mut routes = dialect.routes(gate.clone(), hosts.clone());
            if heeds_users {
                routes = dialect.closed_by_users(routes, location.clone());
            }
            let (tell, told) = oneshot::channel();
            serving.push(tasks::spawn(async move {
                let served = Serving { grace: timeout, beside_a_node: true };
                serve(listener, routes, served, async { drop(told.await) }).await;
            }));
            end.push(tell);
        }
        Ok(Some(Open { keeping: tasks::spawn(async move { gate.keep().await }), end, serving }))
    }
}

impl Open {
    /// Closes the gates after their current requests have ended.
    pub(crate) async fn close(self) {
        drop(self.end);
        let _ended = join_all(self.serving).await;
        self.keeping.abort();
    }
}

/// The address at which the node is reached from its own machine.
fn own(mut node: SocketAddr) -> SocketAddr {
    if node.ip().is_unspecified() {
        node.set_ip(if node.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() });
    }
    node
}
