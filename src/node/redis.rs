//! Tells clients of Redis from all others, by the first line that they send.

use super::access::Authorizer;
use super::connection_limits::{Accepted, Connection, Port};
use super::secured::Caller;
use crate::core::accounts::Purpose;
use crate::core::ring::users::Level;
use crate::gateway::redis::{Client, Login, Memory, is_redis, serve};
use crate::location::access::Access;
use crate::store::Store;
use crate::store::calls::Stage;
use futures_util::future::Either;
use futures_util::{Stream, StreamExt};
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};

/// Serves the clients of Redis among these connections, and returns the others. At most `most` connections come at the
/// same time. Without a store, none is served. Only those of the main port are returned.
pub(super) fn without_redis<S: AsyncRead + AsyncWrite + Send + Unpin + 'static>(
    incoming: impl Stream<Item = Connection<S>>,
    store: Option<Store>,
    authorizer: Arc<Authorizer>,
    master_names: Vec<String>,
    most: usize,
) -> impl Stream<Item = Connection<S>> {
    let memory = Arc::new(Memory::new(master_names));
    let sorted = move |connection: Connection<S>| match &store {
        Some(store) => {
            let (store, authorizer, memory) = (store.clone(), authorizer.clone(), memory.clone());
            // A task of its own, because with TLS the first line comes after the handshake, which is much work.
            let sorted = tokio::spawn(other_than_redis(connection, store, authorizer, memory));
            Either::Left(async { sorted.await.ok().flatten() })
        }
        None => Either::Right(std::future::ready(Some(connection))),
    };
    let is_returned = |other: &Connection<S>| other.port() == Port::Main;
    // One more than the limit, so that `incoming` is still polled at the limit, and rejects or replaces connections.
    let others = incoming.map(sorted).buffer_unordered(most + 1);
    others.filter_map(move |other| std::future::ready(other.filter(is_returned)))
}

/// Serves a client of Redis until it is gone. Returns any other connection as soon as it has shown what it is.
async fn other_than_redis<S: AsyncRead + AsyncWrite + Send + Unpin + 'static>(
    mut connection: Connection<S>,
    store: Store,
    authorizer: Arc<Authorizer>,
    memory: Arc<Memory>,
) -> Option<Connection<S>> {
    let mut stage = store.stage.subscribe();
    let is_redis = tokio::select! {
        is_redis = connection.peek(is_redis) => is_redis.ok()?,
        _ = stage.wait_for(|stage| *stage == Stage::Ended) => return None,
    };
    if !is_redis {
        return Some(connection);
    }
    connection.end_greeting();
    let accepted = connection.accepted().clone();
    authorizer.note(&accepted, "Redis", || false);
    let budget = accepted.budgets.of_redis();
    budget.charge_to(Access::FULL.at(accepted.origin).account(Purpose::Requests));
    let address = accepted.origin;
    let period = accepted.progress.began_in().clone();
    let login = login(authorizer, accepted, connection.port() == Port::Gate);
    let is_at_sentinel_port = connection.port() == Port::Sentinel;
    let client = Client { store, budget, address, login, memory, period, is_at_sentinel_port };
    serve(connection, client).await;
    None
}

/// Checks who the client is, and charges the memory of its connection to that user from then on.
fn login(authorizer: Arc<Authorizer>, mut accepted: Accepted, is_of_gate: bool) -> Option<Login> {
    // A gate checks tokens even if the node has no certificate.
    if is_of_gate {
        accepted.caller = Some(Caller::of(None));
    }
    accepted.checked()?;
    Some(Arc::new(move |bearer| {
        let access = if is_of_gate && bearer.is_none() {
            let access = Access::of_gate(&authorizer.0);
            access.check_some(Level::Read)?;
            access
        } else {
            authorizer.admit_redis(bearer, &accepted)?
        };
        let access = access.at(accepted.origin);
        accepted.budgets.of_redis().charge_to(access.account(Purpose::Requests));
        Ok(access)
    }))
}
