//! Tells clients of Redis from all others, by the first byte that they send.
//!
//! Each of their commands begins with `*`, and no request of HTTP does. So a web page can't send any: its browser would
//! have to send HTTP first.

use super::access::Gatekeeper;
use super::connection_limits::{Accepted, Connection};
use crate::gateway::redis::{Client, Login, Memory, serve};
use crate::store::Store;
use futures_util::future::Either;
use futures_util::{Stream, StreamExt};
use std::io;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};

/// Serves the clients of Redis among these connections, and returns the others. At most `most` connections come at the
/// same time. Without a store, all are returned.
pub(super) fn without_redis<S: AsyncRead + AsyncWrite + Send + Unpin + 'static>(
    incoming: impl Stream<Item = io::Result<Connection<S>>>,
    store: Option<Store>,
    gatekeeper: Arc<Gatekeeper>,
    most: usize,
) -> impl Stream<Item = io::Result<Connection<S>>> {
    let memory = Arc::new(Memory::default());
    let sorted = move |connection: io::Result<Connection<S>>| match (connection, &store) {
        (Ok(connection), Some(store)) => {
            let (store, gatekeeper, memory) = (store.clone(), gatekeeper.clone(), memory.clone());
            // A task of its own, because with TLS the first byte comes after the handshake, which is much work.
            let sorted = tokio::spawn(other_than_redis(connection, store, gatekeeper, memory));
            Either::Left(async { sorted.await.ok().flatten().map(Ok) })
        }
        (connection, _) => Either::Right(std::future::ready(Some(connection))),
    };
    // One more than the limit, so that `incoming` is still polled at the limit, and rejects or replaces connections.
    incoming.map(sorted).buffer_unordered(most + 1).filter_map(std::future::ready)
}

/// Serves a client of Redis until it is gone. Returns any other connection as soon as it has sent something.
async fn other_than_redis<S: AsyncRead + AsyncWrite + Send + Unpin + 'static>(
    mut connection: Connection<S>,
    store: Store,
    gatekeeper: Arc<Gatekeeper>,
    memory: Arc<Memory>,
) -> Option<Connection<S>> {
    if connection.first_byte().await.ok()?? != b'*' {
        return Some(connection);
    }
    connection.end_greeting();
    let accepted = connection.accepted().clone();
    let (budget, strangers) = accepted.budgets.of_redis();
    let client = Client { store, budget, strangers, login: login(gatekeeper, accepted), memory };
    serve(connection, client).await;
    None
}

fn login(gatekeeper: Arc<Gatekeeper>, accepted: Accepted) -> Option<Login> {
    accepted
        .caller
        .is_some()
        .then(|| -> Login { Arc::new(move |token| gatekeeper.admit_redis(token, &accepted)) })
}
