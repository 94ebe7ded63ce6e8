//! The replica sets on the disk engine.

use crate::disk::Luck;
use crate::mount::Mount;
use crate::records::NOISE;
use crate::{Failure, ME, Run, layout};
use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use thrifty::core::log::{Health, Term};
use thrifty::core::record::wall::Time;
use thrifty::core::request::change::{Change, Edit};
use thrifty::core::sets::{self, *};
use thrifty::storage::StorageError;
use thrifty::storage::disk::DiskEngine;
use thrifty::storage::engine::Engine;

const KEYS: u8 = 8;

/// The value of each key.
type Values = Vec<Option<Bytes>>;

/// The only owner of a set. Its vault is in memory, and loses nothing.
struct Owner<'a> {
    engine: Arc<DiskEngine>,
    sets: Sets<DurableStore<DiskEngine>, ()>,
    placement: Arc<Placement>,
    vault: &'a mut Vec<(Arc<Set>, Term)>,
}

impl<'a> Owner<'a> {
    fn open(
        folder: &Path,
        generation: u64,
        vault: &'a mut Vec<(Arc<Set>, Term)>,
    ) -> Result<Self, StorageError> {
        let placement = Arc::new(Placement::new(layout().into()));
        let engine = Arc::new(DiskEngine::open(folder)?);
        let mut store = DurableStore::open(engine.clone())?;
        if generation == 0 {
            store.write(founding(ME, &placement))?;
            engine.sync()?;
        }
        let config = sets::Config {
            me: ME,
            generation,
            resend_interval: Duration::from_secs(1),
            max_tail_bytes: 1 << 20,
            max_in_flight_bytes: 1 << 20,
            max_buffer_bytes: 0,
            page_bytes: 1 << 20,
            max_receipt_age: Duration::from_secs(1),
            max_receipt_bytes: 1 << 20,
        };
        let stored = store.stored().clone();
        let recovered =
            Recovered { placement: placement.clone(), stored, promises: vault.clone(), damage: None };
        Ok(Owner { engine, sets: Sets::open(config, store, recovered)?, placement, vault })
    }

    /// Carries out a request for all keys. Its commit isn't synced.
    fn call(&mut self, operation: Operation) -> Result<Outcome, StorageError> {
        let keys = (0..KEYS).map(|key| vec![key].into());
        let request = Request::new(&self.placement, keys, operation, Duration::MAX).unwrap();
        let now = Now {
            moment: Duration::ZERO,
            time: Time::new(1, 1),
            knows_time: true,
            round_trip: Duration::ZERO,
            health: &|_| Health::Healthy,
            free_space: &|_| FreeSpace::Plenty,
        };
        let mut input = Input::Request((), request);
        loop {
            let mut outputs = self.sets.step([input], &now)?;
            self.vault.append(&mut outputs.promises);
            if let Some(((), outcome)) = outputs.results.pop() {
                return Ok(outcome);
            }
            self.engine.sync()?;
            input = Input::Synced(outputs.sync.expect("a set of one waits only for its disk"));
        }
    }

    fn read(&mut self) -> Result<Values, StorageError> {
        let Outcome::Read(records) = self.call(Operation::Read)? else { panic!("a read has failed") };
        Ok(records.into_iter().map(|record| record?.value).collect())
    }

    /// Changes some keys at once. Adds the result to `states` before it begins, and drops the earlier ones when it has
    /// ended.
    fn write(&mut self, states: &mut Vec<Values>, rng: &mut StdRng) -> Result<(), StorageError> {
        let mut values = states.last().unwrap().clone();
        let changes = Vec::from_iter(
            values.iter_mut().map(|value| Change { condition: None, edit: change(value, rng) }),
        );
        states.push(values);
        let attempt = Attempt { id: rng.random(), floor: 1, is_repeat: false };
        let outcome = self.call(Operation::Write { changes, attempt })?;
        assert!(matches!(outcome, Outcome::Evaluated(Verdict::Written { .. })), "{outcome:?}");
        states.drain(..states.len() - 1);
        Ok(())
    }
}

/// Most values stay for a while, so the cleaner has to move some.
fn change(value: &mut Option<Bytes>, rng: &mut StdRng) -> Edit {
    let bytes = match rng.random_range(0..20) {
        0 => {
            *value = None;
            return Edit::Delete;
        }
        1..3 => rng.random_range(0..300),
        3..6 => rng.random_range(1_000..60_000),
        _ => return Edit::Nothing,
    };
    let from = rng.random_range(0..NOISE.len() - bytes);
    Edit::Put {
        value: value.insert(NOISE.slice(from..from + bytes)).clone(),
        content_type: String::new(),
        ttl: None,
    }
}

/// After every kill and power cut, the set has each write that it has acknowledged, and the next one wholly or not at
/// all.
pub(crate) fn only_owner(mount: &Mount, seed: u64) -> Result<Run, Failure> {
    let mut rng = StdRng::seed_from_u64(seed);
    mount.clear();
    let folder = mount.path().join("engine");
    let mut vault = Vec::new();
    let mut states = vec![vec![None; KEYS.into()]];
    let mut is_scattered = false;
    for generation in 0..4 {
        let mut owner = match Owner::open(&folder, generation, &mut vault) {
            Ok(owner) => owner,
            // See `records::engine`.
            Err(StorageError::Corrupt { .. }) if is_scattered => return Ok(Run::Corrupt),
            Err(error) => return Err(format!("opening: {error}")),
        };
        let found = owner.read().map_err(|error| format!("reading: {error}"))?;
        if !states.contains(&found) {
            return Err(format!("start {generation} has other values than were acknowledged"));
        }
        states = vec![found];
        // Some runs fill several files of the journal.
        mount.stop_after(rng.random_range(1..if seed % 4 == 3 { 500 } else { 20 }));
        while !mount.stopped() {
            if let (Err(error), false) = (owner.write(&mut states, &mut rng), mount.stopped()) {
                return Err(format!("writing: {error}"));
            }
        }
        drop(owner);
        if rng.random() {
            let luck = Luck::any(&mut rng);
            is_scattered |= luck == Luck::Scattered;
            mount.cut(luck, &mut rng);
        } else {
            mount.end_process(&mut rng);
        }
    }
    Ok(Run::Whole)
}
