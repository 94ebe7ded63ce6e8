//! A gate: an HTTP frontend of a ring. It holds no data, so any number of gates can be started and stopped at any time.
//!
//! A gate uses the ring through a [`Client`], like any other program. While it can't reach any node of the ring, it
//! answers every request with 503 and Retry-After, and keeps looking for the ring. A new ring of the same name takes the
//! place of a ring in memory, but never of one on disk.

use super::body::too_large;
use super::failed::Failed;
use crate::cache::{Cache, CacheConfig, CacheUse};
use crate::client::{Client, ClientConfig, ClientError, PutOptions, ScanOptions, find_on_loopback};
use crate::core::record::MAX_VALUE_BYTES;
use crate::core::request::quorum::Consistency;
use crate::core::ring::layout::Kind;
use crate::core::ring::node::Address;
use crate::location::tasks;
use crate::wire::location::ProbeRequest;
use crate::wire::tls::Tls;
use crate::wire::{channel, convert};
use arc_swap::ArcSwapOption;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, SemaphorePermit, mpsc};

/// The most requests that a gate sends to the ring at the same time; it refuses others. A request counts only after its
/// body has arrived, so that slow clients can't take up all of this limit.
const UNDER_WAY: usize = 1024;

/// A value is cached only after its key was read this often. So a client that seldom reads a key sees what was just
/// stored through another gate.
const OFTEN: u32 = 8;

/// The number of keys that a list sends at a time.
const LISTED_AT_ONCE: usize = 256;

/// How long a client may take to accept such a part of a list. Meanwhile the list counts against [`UNDER_WAY`].
const TAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The interval between two searches for the ring.
const LOOK_AGAIN: Duration = Duration::from_millis(500);

/// Ends the error of a request that may have found no quorum.
const FALLBACK_ADVICE: &str = "If most owners are down, `storegate --fallback one` or `storeserver --gate-fallback one` \
    uses a single owner, at the risk of a stale read or a lost write";

/// The ring that a gate serves, and the settings of the gate.
#[derive(Clone, Debug)]
pub struct Wanted {
    /// Nodes of the ring; if empty, the gate searches this machine.
    pub peers: Vec<Address>,
    /// The ring's name; `None` = any.
    pub ring: Option<String>,
    /// The certificate to use, if the ring uses TLS.
    pub tls: Option<Tls>,
    /// How long a request may take.
    pub timeout: Duration,
    /// The limits of the cache.
    pub cache: CacheConfig,
    /// Whether one owner is enough while no quorum is up. Reads may then be stale, and writes may be lost.
    pub fallback_to_one: bool,
}

impl Wanted {
    /// Connects to that ring. `last` is the client of the ring that the gate has served before.
    async fn find(&self, last: Option<&Client>) -> Result<Client, ClientError> {
        let config = ClientConfig {
            fallback_to_one: self.fallback_to_one,
            timeout: self.timeout,
            tls: self.tls.clone(),
            ..ClientConfig::default()
        };
        let last_name = last.map(|client| client.layout().name.clone());
        let last_nodes = last.map(Client::addresses).unwrap_or_default();
        let ring = self.ring.as_ref().or(last_name.as_ref());
        let mut seeds = self.peers.clone();
        if seeds.is_empty() {
            match find_on_loopback(Kind::Store, ring.map(String::as_str), self.tls.as_ref()).await {
                Ok(found) => seeds = found,
                Err(error) if last.is_none() => return Err(error),
                Err(_none_there) => {}
            }
        }
        seeds.extend(last_nodes.into_iter().filter(|node| !self.peers.contains(node)));
        let client = Client::connect(seeds, config).await?;
        let layout = client.layout();
        if layout.kind != Kind::Store {
            let why = format!(
                "ring {} is a location service and stores no keys: name a node of a store",
                layout.name
            );
            return Err(ClientError::Refused(why));
        }
        match ring {
            Some(name) if *name != layout.name => {
                let why = format!(
                    "the ring there is named {:?}, not {name:?}: correct --peer or --ring",
                    layout.name
                );
                Err(ClientError::Refused(why))
            }
            _ => Ok(client),
        }
    }
}

/// A gate; see the module's documentation. [`Gate::keep`] must run as long as the gate serves.
#[derive(Debug)]
pub struct Gate {
    wanted: Wanted,
    /// `None` while no node can be reached.
    client: ArcSwapOption<Client>,
    /// The client of the ring that was found last, also while that can't be reached.
    last: ArcSwapOption<Client>,
    permits: Semaphore,
    cache: Cache,
    /// Notified after a failed request, to check whether the ring is still there.
    doubt: Notify,
}

impl Gate {
    /// A gate that has not found its ring yet.
    pub fn new(wanted: Wanted) -> Arc<Self> {
        Arc::new(Gate {
            // A gate doesn't know the ring's time, so it leaves values that expire to the nodes.
            cache: Cache::with_clock(CacheConfig { often: OFTEN, ..wanted.cache }, || None),
            wanted,
            client: ArcSwapOption::empty(),
            last: ArcSwapOption::empty(),
            permits: Semaphore::new(UNDER_WAY),
            doubt: Notify::new(),
        })
    }

    /// Looks for the ring once. Fails if it is not there, or is not a ring that the gate can serve.
    pub async fn look(&self) -> Result<(), ClientError> {
        let before = self.client.load_full();
        let last = self.last.load_full();
        let client = match self.wanted.find(last.as_deref()).await {
            Ok(client) => client,
            Err(error) => {
                self.client.store(None);
                return Err(error);
            }
        };
        let layout = client.layout();
        if let Some(last) = last.filter(|last| !last.layout().lets_clients_move_to(&layout)) {
            // That client avoids the other ring's nodes, and still reaches those of its own.
            self.client.store(Some(last));
            return Err(ClientError::Unavailable(format!(
                "another ring, {:.8}, has taken the place of this gate's ring, whose keys are on disk: start its nodes \
                 with their data directories, or restart the gate to use the new ring",
                layout.ring
            )));
        }
        if before.is_none_or(|before| before.layout().ring != layout.ring) {
            news!("gate: found ring {} of {}", layout.name, layout.members.len());
            let client = Arc::new(client);
            self.last.store(Some(client.clone()));
            self.client.store(Some(client));
        }
        Ok(())
    }

    /// Looks for the ring until it is found, and again after each request that could not reach it.
    pub async fn keep(&self) {
        let mut said = String::new();
        loop {
            match self.look().await {
                Ok(()) => {
                    said.clear();
                    tokio::time::sleep(LOOK_AGAIN).await;
                    self.doubt.notified().await;
                }
                Err(error) => {
                    let why = error.to_string();
                    if why != said {
                        news!("gate: waiting for a ring: {why}");
                        said = why;
                    }
                    tokio::time::sleep(LOOK_AGAIN).await;
                }
            }
        }
    }

    /// The hits and misses of the cache; `None` if it is disabled.
    pub fn cache_use(&self) -> Option<CacheUse> {
        self.cache.used()
    }

    /// The value under a key. It may come from the cache.
    pub(super) async fn get(&self, key: Bytes) -> Result<Option<Bytes>, Failed> {
        let load = async {
            let (client, _permit) = self.admit(&key)?;
            self.checked(client.get(key.clone()).await)
        };
        let found = self.cache.get(&key, load).await?;
        Ok(found.map(|found| found.value))
    }

    /// The value that one node holds itself, without asking other owners. See [`Gate::first`] for the choice of the
    /// node.
    pub(super) async fn get_local(&self, key: Bytes) -> Result<Option<Bytes>, Failed> {
        let (client, _permit) = self.admit(&key)?;
        let found = self.checked(client.get_local(&self.first(&client).await?, key).await)?;
        Ok(found.map(|found| found.value))
    }

    /// Lists the keys that this node holds itself, in parts, as fast as the client reads them. An error ends the list.
    pub(super) fn list_local(self: &Arc<Self>) -> mpsc::Receiver<Result<Vec<Bytes>, Failed>> {
        let (sender, receiver) = mpsc::channel(1);
        let gate = self.clone();
        tasks::spawn(async move {
            let ended = gate.scan_local(&sender).await;
            if let Err(failed) = ended {
                let _nobody_listens = sender.send(Err(failed)).await;
            }
        });
        receiver
    }

    async fn scan_local(&self, sender: &mpsc::Sender<Result<Vec<Bytes>, Failed>>) -> Result<(), Failed> {
        let (client, _permit) = self.permit()?;
        let local = Some(self.first(&client).await?);
        let mut scan = client.scan(ScanOptions { keys_only: true, local, ..ScanOptions::default() });
        let mut some = Vec::new();
        while let Some(item) = scan.next().await {
            some.push(self.checked(item)?.key);
            if some.len() < LISTED_AT_ONCE {
                continue;
            }
            if sender.send_timeout(Ok(std::mem::take(&mut some)), TAKE_TIMEOUT).await.is_err() {
                return Ok(());
            }
        }
        let _nobody_listens = sender.send(Ok(some)).await;
        Ok(())
    }

    /// The node for requests about a single node: the first of the gate's nodes that answers.
    async fn first(&self, client: &Client) -> Result<Address, Failed> {
        let told = if self.wanted.peers.is_empty() { client.addresses() } else { self.wanted.peers.clone() };
        for address in &told {
            if channel::probe(address, self.wanted.tls.as_ref(), ProbeRequest::default()).await.is_ok() {
                return Ok(address.clone());
            }
        }
        let told: Vec<&str> = told.iter().map(Address::as_str).collect();
        Err(Failed::unavailable(format!(
            "none of the nodes of this gate can be reached: {}",
            told.join(", ")
        )))
    }

    /// Stores a value under a key, with the usual consistency or this one.
    pub(super) async fn put(
        &self,
        key: Bytes,
        value: Bytes,
        consistency: Option<Consistency>,
    ) -> Result<(), Failed> {
        if value.len() > MAX_VALUE_BYTES {
            return Err(too_large(MAX_VALUE_BYTES));
        }
        let (client, _permit) = self.admit(&key)?;
        let options = PutOptions { consistency, ..PutOptions::default() };
        let _changing = self.cache.changing(&key);
        self.checked(client.put_with(key.clone(), value, options).await)?;
        Ok(())
    }

    /// Deletes a key.
    pub(super) async fn delete(&self, key: Bytes) -> Result<(), Failed> {
        let (client, _permit) = self.admit(&key)?;
        let _changing = self.cache.changing(&key);
        self.checked(client.delete(key.clone()).await)?;
        Ok(())
    }

    /// Checks a request's key, and returns the client and a permit for the request.
    fn admit(&self, key: &Bytes) -> Result<(Arc<Client>, SemaphorePermit<'_>), Failed> {
        convert::key(key).map_err(|wrong| Failed::bad(wrong.to_string()))?;
        self.permit()
    }

    /// The same for a request without a key.
    fn permit(&self) -> Result<(Arc<Client>, SemaphorePermit<'_>), Failed> {
        let permit = self.permits.try_acquire().map_err(|_none| {
            Failed::unavailable(format!(
                "this gate is overloaded with {UNDER_WAY} requests; nothing was done"
            ))
        })?;
        let Some(client) = self.client.load_full() else {
            return Err(Failed::unavailable("no node of the ring can be reached yet; nothing was done"));
        };
        Ok((client, permit))
    }

    fn checked<T>(&self, result: Result<T, ClientError>) -> Result<T, Failed> {
        use ClientError::{NoNode, OutcomeUnknown, Unavailable};
        result.map_err(|error| {
            if matches!(error, NoNode(_) | Unavailable(_) | OutcomeUnknown(_)) {
                self.doubt.notify_one();
            }
            let may_lack_quorum = matches!(error, Unavailable(_) | OutcomeUnknown(_));
            let mut failed = Failed::from(error);
            if may_lack_quorum && !self.wanted.fallback_to_one {
                failed.message = format!("{}. {FALLBACK_ADVICE}", failed.message);
            }
            failed
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn no_ring() -> Wanted {
        let (timeout, cache) = (Duration::from_secs(1), CacheConfig::default());
        Wanted { peers: Vec::new(), ring: None, tls: None, timeout, cache, fallback_to_one: false }
    }

    #[tokio::test]
    async fn a_gate_without_a_ring_is_unavailable_but_still_refuses_invalid_requests() {
        let gate = Gate::new(no_ring());
        let code = |result: Result<(), Failed>| result.map_err(|f| (f.code.as_u16(), f.again));
        let key = Bytes::from_static(b"k");
        assert_eq!(code(gate.get(key.clone()).await.map(drop)), Err((503, true)));
        assert_eq!(code(gate.delete(key.clone()).await), Err((503, true)));
        assert_eq!(code(gate.put(key.clone(), key.clone(), None).await), Err((503, true)));
        for wrong in [Bytes::new(), vec![b'k'; 4097].into()] {
            assert_eq!(code(gate.get(wrong.clone()).await.map(drop)), Err((400, false)));
            assert_eq!(code(gate.delete(wrong.clone()).await), Err((400, false)));
            assert_eq!(code(gate.put(wrong, key.clone(), None).await), Err((400, false)));
        }
        let large = vec![0; MAX_VALUE_BYTES + 1].into();
        assert_eq!(code(gate.put(key, large, None).await), Err((413, false)));
    }

    #[tokio::test]
    async fn requests_beyond_the_limit_are_refused() {
        let gate = Gate::new(no_ring());
        let _all = gate.permits.acquire_many(UNDER_WAY as u32).await.unwrap();
        let failed = gate.get(Bytes::from_static(b"k")).await.unwrap_err();
        assert!(failed.again && failed.message.contains("overloaded"), "{failed:?}");
    }
}
