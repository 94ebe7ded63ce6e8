//! The ring and the disks that an earlier program has left.

use crate::node::Disk;
use bytes::Bytes;
use check::rng::Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use thrifty_core::record::{Record, Version};
use thrifty_core::replica::engine::{Engine, Entry, Sender};
use thrifty_core::request::quorum::majority;
use thrifty_core::ring::layout::Layout;
use thrifty_core::ring::node::NodeId;
use thrifty_core::ring::token::Token;
use thrifty_core::ring::upgrade::Marks;
use thrifty_core::testing::{member, of_earlier_release, ring_of};

const KEYS: u8 = 12;

/// The most writes of one key.
const WRITES: u64 = 4;

/// What has happened before the run.
pub(crate) struct Past {
    pub(crate) layout: Arc<Layout>,
    /// All records that were written for each key.
    pub(crate) written: BTreeMap<Bytes, Vec<Record>>,
    /// The newest version of each key that a majority has synced.
    pub(crate) acknowledged: BTreeMap<Bytes, Version>,
}

impl Past {
    pub(crate) fn new(rng: &mut Rng) -> (Past, BTreeMap<NodeId, Disk>) {
        let layout = Arc::new(any_layout(rng));
        let mut disks = BTreeMap::from_iter(layout.ids().map(|id| (id, Disk::new(layout.clone()))));
        let mut past = Past { layout, written: BTreeMap::new(), acknowledged: BTreeMap::new() };
        let mut unsynced = Vec::new();
        for key in (0..KEYS).map(|key| Bytes::from(vec![key])) {
            let mut owners =
                Vec::from_iter(past.layout.read_owners(past.layout.segment(&key)).iter().copied());
            let writes = rng.below(WRITES + 1);
            for hlc in 1..=writes {
                let version = Version { hlc, node: 1 };
                let is_delete = rng.below(4) == 0;
                let record = if is_delete {
                    Record::tombstone(version)
                } else {
                    Record::value(version, vec![hlc as u8])
                };
                past.written.entry(key.clone()).or_default().push(record.clone());
                let first = rng.below(owners.len() as u64) as usize;
                owners.rotate_left(first);
                if hlc == writes && rng.below(2) == 0 {
                    unsynced.push((owners[0], key.clone(), record));
                    continue;
                }
                let count = 1 + rng.below(owners.len() as u64) as usize;
                for owner in &owners[..count] {
                    past.store(&disks[owner], *owner, &key, record.clone());
                }
                if count >= majority(owners.len()) {
                    past.acknowledged.insert(key.clone(), version);
                }
            }
            for owner in owners.iter().filter(|_| rng.below(4) == 0) {
                past.store(&disks[owner], *owner, &key, Record::lock(Version { hlc: WRITES + 1, node: 1 }));
            }
        }
        for disk in disks.values_mut() {
            disk.engine.sync().unwrap();
            disk.marks = Marks { clock: WRITES + 1 + rng.below(100), time_ms: rng.below(100) };
        }
        for (owner, key, record) in unsynced {
            past.store(&disks[&owner], owner, &key, record);
        }
        (past, disks)
    }

    fn store(&self, disk: &Disk, owner: NodeId, key: &Bytes, record: Record) {
        let slot = self.layout.slot(owner, self.layout.segment(key)).unwrap();
        let entry = Entry { slot, token: Token::of(key), key: key.clone(), record, sender: Sender::Owner };
        disk.engine.merge(&[entry]).unwrap();
    }
}

/// A ring in any phase of a join or a leave.
fn any_layout(rng: &mut Rng) -> Layout {
    let (members, replicas) =
        [(1, 3), (2, 3), (3, 3), (3, 3), (4, 3), (5, 3), (5, 5), (5, 5)][rng.below(8) as usize];
    let stable = of_earlier_release(ring_of(members, replicas, 4));
    let dual = match rng.below(2) {
        0 => stable.dual(&[member(members + 1)], &BTreeSet::new()),
        _ => stable.dual(&[], &[NodeId(1)].into()),
    };
    match (rng.below(4), dual) {
        (0, Some(dual)) => dual,
        (1, Some(dual)) => dual.read_new(),
        _ => stable,
    }
}
