//! A whole node, with its executor, its write-behind buffer and its thread for syncs.

use crate::disk::Luck;
use crate::mount::Mount;
use crate::records::NOISE;
use crate::{Failure, Run, must};
use bytes::Bytes;
use futures_util::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::sync::Arc;
use std::time::Duration;
use thrifty::client::{Client, ClientConfig};
use thrifty::core::ring::token::SegmentCount;
use thrifty::location::state::NodeState;
use thrifty::location::{LocationConfig, LocationError};
use thrifty::node::{self, Node, Role, StoreSettings};
use thrifty::storage::StorageError;
use thrifty::storage::data_dir::DataDir;
use tokio::net::TcpListener;
use tokio::sync::mpsc;

/// Each key has a writer of its own, so several writes share a sync.
const KEYS: usize = 4;

/// What a key may have: its last acknowledged value, and that of a write with an unknown outcome.
type Possible = Vec<Option<Bytes>>;

/// After every kill and power cut, the only node of a ring serves each write that it has acknowledged.
pub(crate) fn only_node(mount: &Mount, seed: u64) -> Result<Run, Failure> {
    let mut rng = StdRng::seed_from_u64(seed);
    mount.clear();
    let mut keys = vec![vec![None]; KEYS];
    let mut is_scattered = false;
    for _life in 0..3 {
        let directory = Arc::new(must("the directory", DataDir::open(mount.path().join("node")))?);
        let mut store = match StoreSettings::on_disk(&directory, Some(0)) {
            Ok(store) => store,
            // See `records::engine`.
            Err(LocationError::Storage(StorageError::NoOtherCopy { .. })) if is_scattered => {
                return Ok(Run::Corrupt);
            }
            Err(error) => return Err(format!("opening: {error}")),
        };
        let state = must("the node's state", NodeState::open(Arc::new(directory.vault())))?;
        let runtime = must("a runtime", tokio::runtime::Builder::new_current_thread().enable_all().build())?;
        // The simulated disk has no size.
        store.free_space = None;
        runtime.block_on(live(mount, state, store, &mut keys, &mut rng))?;
        drop((runtime, directory));
        if rng.random_ratio(3, 4) {
            let luck = Luck::any(&mut rng);
            is_scattered |= luck == Luck::Scattered;
            mount.cut(luck, &mut rng);
        } else {
            mount.end_process(&mut rng);
        }
    }
    Ok(Run::Whole)
}

/// Starts the node, checks its keys, and writes until the disk stops.
async fn live(
    mount: &Mount,
    state: NodeState,
    store: StoreSettings,
    keys: &mut [Possible],
    rng: &mut StdRng,
) -> Result<(), Failure> {
    let listener = must("listening", TcpListener::bind("127.0.0.1:0").await)?;
    let address = must("the address", listener.local_addr())?;
    let segments = Some(SegmentCount::new(8).unwrap());
    let config = LocationConfig { bootstrap: true, segments, ..LocationConfig::default() };
    let role = Role::Store(store);
    let node = Node { address: address.into(), state, durable: true, config, role, allow_hosts: Vec::new() };
    let (_never_stops, commands) = mpsc::channel(1);
    let (location, running) = node::start(listener, node, commands);
    let work = async {
        while location.readiness().is_err() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        let config = ClientConfig { timeout: Duration::from_secs(20), ..ClientConfig::default() };
        let client = must("connecting", Client::connect(vec![address.into()], config).await)?;
        for (key, possible) in keys.iter_mut().enumerate() {
            let found = must("reading", client.get(key.to_string()).await)?.map(|found| found.value);
            if !possible.contains(&found) {
                return Err(format!("key {key} has another value than was acknowledged"));
            }
            *possible = vec![found];
        }
        mount.stop_after(rng.random_range(1..60));
        let writers = keys.iter_mut().enumerate();
        let writers = writers.map(|(key, possible)| write(&client, key, possible, rng.random()));
        Err(join_all(writers).await.remove(0))
    };
    let why = tokio::select! {
        ended = running => format!("the node has ended: {ended:?}"),
        Err::<(), _>(why) = work => why,
    };
    if mount.stopped() { Ok(()) } else { Err(why) }
}

/// Writes one key until that fails, and returns the reason.
async fn write(client: &Client, key: usize, possible: &mut Possible, seed: u64) -> Failure {
    let mut rng = StdRng::seed_from_u64(seed);
    loop {
        let bytes = if rng.random_ratio(1, 4) { rng.random_range(1_000..60_000) } else { 100 };
        let from = rng.random_range(0..NOISE.len() - bytes);
        let value = rng.random_ratio(9, 10).then(|| NOISE.slice(from..from + bytes));
        possible.push(value.clone());
        let written = match value.clone() {
            Some(value) => client.put(key.to_string(), value).await.map(drop),
            None => client.delete(key.to_string()).await.map(drop),
        };
        if let Err(error) = written {
            return format!("writing: {error}");
        }
        *possible = vec![value];
    }
}
