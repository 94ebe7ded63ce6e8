//! Lookups of host names.
//!
//! A resolver may need ten seconds, as when its first name server is dead. That is longer than most calls wait. So a
//! lookup has a thread of its own and runs to its end, and its result serves the next attempt. The thread doesn't keep
//! a program from ending.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// How long a caller waits for a new lookup before it takes the result of the last one. A name that has moved should
/// not lead to its old address, and a resolver that works is quicker than this.
const FRESH_WITHIN: Duration = Duration::from_millis(100);

/// The most names that are looked up or kept. Other nodes can name any address.
const MOST_NAMES: usize = 4096;

type Found = Result<Vec<SocketAddr>, Arc<io::Error>>;

/// The lookups of a process.
pub(super) struct Resolver {
    look_up: fn(&str) -> io::Result<Vec<SocketAddr>>,
    names: Mutex<BTreeMap<String, Name>>,
}

#[derive(Clone)]
struct Name {
    /// Has the result of the newest lookup, once that has ended.
    newest: watch::Receiver<Option<Found>>,
    /// What the lookup before it has found.
    last: Option<Vec<SocketAddr>>,
}

/// The resolver of the system.
pub(super) static SYSTEM: Resolver = Resolver::new(|name| Ok(name.to_socket_addrs()?.collect()));

impl Resolver {
    const fn new(look_up: fn(&str) -> io::Result<Vec<SocketAddr>>) -> Self {
        Resolver { look_up, names: Mutex::new(BTreeMap::new()) }
    }

    /// The addresses of `host:port`.
    pub(super) async fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        if let Ok(address) = name.parse() {
            return Ok(vec![address]);
        }
        let Name { mut newest, last, .. } = self.begin(name)?;
        let mut ended = std::pin::pin!(async {
            let found = newest.wait_for(Option::is_some).await.ok().and_then(|found| found.clone());
            let found = found.ok_or_else(|| io::Error::other("the lookup has failed"))?;
            found.map_err(|error| io::Error::new(error.kind(), error))
        });
        match last {
            Some(last) => tokio::time::timeout(FRESH_WITHIN, &mut ended).await.unwrap_or(Ok(last)),
            None => ended.await,
        }
    }

    /// Begins a lookup, unless one is under way.
    fn begin(&self, name: &str) -> io::Result<Name> {
        let mut names = self.names.lock();
        if names.len() >= MOST_NAMES {
            names.retain(|_, it| it.newest.borrow().is_none());
        }
        let last = match names.get(name).map(|it| (it, it.newest.borrow().clone())) {
            Some((under_way, None)) => return Ok(under_way.clone()),
            Some((_, Some(found))) => found.ok(),
            None if names.len() < MOST_NAMES => None,
            None => return Err(io::Error::other("too many names are being looked up")),
        };
        let ((result, newest), look_up, asked) = (watch::channel(None), self.look_up, name.to_owned());
        let run = move || _ = result.send_replace(Some(look_up(&asked).map_err(Arc::new)));
        std::thread::Builder::new().name("lookup".into()).spawn(run)?;
        let begun = Name { newest, last };
        names.insert(name.into(), begun.clone());
        Ok(begun)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use std::sync::atomic::{AtomicU16, Ordering};

    #[tokio::test]
    async fn a_lookup_outlives_its_caller_and_serves_the_next_one() {
        static SLOW: Mutex<()> = Mutex::new(());
        static LOOKUPS: AtomicU16 = AtomicU16::new(1);
        let resolver = Resolver::new(|_| {
            let _has_answered = SLOW.lock();
            Ok(vec![([127, 0, 0, 1], LOOKUPS.fetch_add(1, Ordering::Relaxed)).into()])
        });
        let port = async || resolver.resolve("db.test:1").await.unwrap()[0].port();
        let ended = async || {
            let mut newest = resolver.names.lock()["db.test:1"].newest.clone();
            newest.wait_for(Option::is_some).await.unwrap();
        };
        let hangs = SLOW.lock();
        assert_eq!([port().now_or_never(), port().now_or_never()], [None; 2]);
        drop(hangs);
        ended().await;
        std::mem::forget(SLOW.lock());
        assert_eq!([port().await, port().await], [1; 2]);
    }
}
