//! What must hold for layouts, and for all that reads a key without its set: scans, watches and backups.
//!
//! 1. *One layout per epoch*: if two nodes install layouts of the same ring and epoch, these are equal. A ring shares
//!    no epoch with a ring that it succeeds by a forced removal.
//! 2. *Only members that are called down are removed*: a majority of the voters must have called the member down,
//!    unless it asked to leave.
//! 3. *A forced removal keeps its promises*, see [`Checker::forced`]. No node moves from a ring to one that does not
//!    succeed it, or gives up a ring that has a majority. Survivors keep the segments that they hold.
//! 4. *Each version of a key is written once*, and the stamps of its committed records grow.
//! 5. *A scan returns records as they were written*, and none that is older than what was committed when it began. It
//!    may lack a record that a floor covers. At `ONE`, it may return an older one.
//! 6. *A node's time doesn't go back* behind an expiry that it has shown, also after a restart. `locks` checks that
//!    nothing expires early.
//!
//! The [history](crate::history) checks the requests for single keys, and reports their records to this checker.
//! [`rest`](crate::rest) checks that all owners of a segment hold the same records in the end, tombstones included.

use crate::counts::{Counts, Kind};
use crate::env::Index;
use crate::gossip::Gossip;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use thrifty_core::record::wall::APART_MS;
use thrifty_core::record::{Record, Version};
use thrifty_core::request::quorum::{Owners, majority};
use thrifty_core::ring::layout::{Layout, Phase, Standing};
use thrifty_core::ring::node::{NodeId, RingId};
use thrifty_core::ring::token::{Epoch, Segment};

/// What is known about one key in one ring.
#[derive(Clone, Debug, Default)]
struct Key {
    /// Which key this is about. After a forced removal a key may have two accounts.
    of: usize,
    /// The newest version that is committed.
    floor: Version,
    /// Every record that a log has had.
    written: BTreeMap<Version, Record>,
    /// The versions that a floor covers.
    forgotten: BTreeSet<Version>,
    /// The versions that have taken effect.
    took: BTreeSet<Version>,
}

impl Key {
    /// A new account of the same key, in which every write so far has an unknown outcome.
    fn doubted(&self) -> Key {
        Key { of: self.of, written: self.written.clone(), ..Key::default() }
    }
}

/// A key for which two rings share one account, because all owners that reads ask survive into the new ring.
#[derive(Debug)]
struct Shared {
    key: usize,
    segment: Segment,
    /// The ring that was succeeded, and its epoch at that time.
    old: RingId,
    since: Epoch,
    new: RingId,
    /// The owners that survive.
    owners: Owners,
}

impl Shared {
    /// Whether the rings must stop sharing the account. That is so when this layout of one of them gives the key
    /// another owner. From then on, that ring doesn't need those survivors that are still in the other one.
    fn ends_at(&self, layout: &Layout) -> bool {
        let mut owners = layout.current_owners(self.segment).chain(layout.next_owners(self.segment));
        let is_later = layout.ring == self.new || layout.ring == self.old && layout.epoch > self.since;
        is_later && owners.any(|id| !self.owners.contains(&id))
    }
}

/// See the module's documentation.
#[derive(Debug)]
pub(crate) struct Checker {
    keys: Vec<Key>,
    /// The account of each key that is valid in a ring, if it isn't the first one.
    accounts: BTreeMap<RingId, Vec<usize>>,
    shared: Vec<Shared>,
    layouts: BTreeMap<(RingId, Epoch), Arc<Layout>>,
    newest: Option<Arc<Layout>>,
    time: u64,
    /// The time by which values have expired according to each node, in milliseconds.
    shown: BTreeMap<Index, u64>,
    /// The latest of these times that there ever was.
    pub(crate) latest_shown_ms: u64,
    /// The first violation.
    pub(crate) failure: Option<String>,
}

impl Checker {
    pub(crate) fn new(keys: usize) -> Self {
        let keys = (0..keys).map(|of| Key { of, ..Key::default() }).collect();
        let (layouts, shown) = (BTreeMap::new(), BTreeMap::new());
        Checker {
            keys,
            accounts: BTreeMap::new(),
            shared: Vec::new(),
            layouts,
            newest: None,
            time: 0,
            shown,
            latest_shown_ms: 0,
            failure: None,
        }
    }

    pub(crate) fn fail(&mut self, why: String) {
        self.failure.get_or_insert(why);
    }

    pub(crate) fn verify(&mut self, rule: Result<(), String>) {
        self.failure = self.failure.take().or(rule.err());
    }

    /// Records that a node installs a layout. Returns whether it is the first node to install this one.
    pub(crate) fn installed(&mut self, layout: &Arc<Layout>, gossip: &Gossip, counts: &mut Counts) -> bool {
        let known = self.layouts.get(&(layout.ring, layout.epoch));
        if let Some(known) = known {
            if !Arc::ptr_eq(known, layout) && known != layout {
                self.fail(format!("two layouts of epoch {}: {known:?} and {layout:?}", layout.epoch));
            }
            return false;
        }
        counts.add(Kind::Epoch, 1);
        if layout.phase == Phase::Dual {
            let replaced = |segment| {
                let next: Vec<_> = layout.next_owners(segment).collect();
                layout.current_owners(segment).all(|id| !next.contains(&id))
            };
            if layout.segments.all().any(replaced) {
                counts.add(Kind::Replaced, 1);
            }
        }
        if let Err(why) = layout.validate() {
            self.fail(format!("the layout of epoch {} is invalid: {why}", layout.epoch));
        }
        let before = self.before(layout);
        let removed_by_few = before.and_then(|before| removed_by_few(before, layout, gossip));
        let users_changed = before.is_some_and(|before| before.users != layout.users);
        if users_changed {
            counts.add(Kind::Users, 1);
        }
        match before
            .map(|before| (before, before.replicas_so_far().filter(|_| layout.replicas_so_far().is_none())))
        {
            Some((before, _)) if before.replicas != layout.replicas => {
                counts.add(Kind::ReplicasInDual, u64::from(before.phase == Phase::Dual));
            }
            Some((_, Some(so_far))) if so_far < layout.replicas.of(layout.members.len()) => {
                counts.add(Kind::MoreReplicas, 1);
            }
            Some((_, Some(_))) => counts.add(Kind::FewerReplicas, 1),
            _ => {}
        }
        match (before.map(|before| before.phase), layout.phase) {
            (Some(Phase::Dual), Phase::Dual) if users_changed => counts.add(Kind::UsersInDual, 1),
            (Some(Phase::ReadNew), Phase::Stable) => counts.add(Kind::Transition, 1),
            (Some(Phase::Dual), Phase::Stable) => counts.add(Kind::Aborted, 1),
            _ => {}
        }
        if let Some(id) = removed_by_few {
            self.fail(format!("epoch {} removes {id:?}, which too few voters called down", layout.epoch));
        }
        let descent = |of: &Layout| of.former.iter().chain([&of.ring]).copied().collect::<Vec<_>>();
        let mine = descent(layout);
        let related = |other: &Layout| {
            other.ring != layout.ring && descent(other).iter().any(|ring| mine.contains(ring))
        };
        if self.layouts.values().any(|other| other.epoch == layout.epoch && related(other)) {
            self.fail(format!("epoch {} is used by two related rings", layout.epoch));
        }
        self.layouts.insert((layout.ring, layout.epoch), layout.clone());
        let (parted, shared) = std::mem::take(&mut self.shared).into_iter().partition(|s| s.ends_at(layout));
        self.shared = shared;
        self.part(parted);
        let age = |layout: &Layout| (layout.former.len(), layout.epoch);
        if self.newest.as_ref().is_none_or(|newest| age(newest) < age(layout)) {
            self.newest = Some(layout.clone());
        }
        true
    }

    /// The layout of the same ring that this one follows.
    pub(crate) fn before(&self, layout: &Layout) -> Option<&Arc<Layout>> {
        self.layouts.get(&(layout.ring, layout.epoch.checked_sub(1)?))
    }

    /// The newest layout that any node has installed.
    pub(crate) fn newest(&self) -> Option<&Arc<Layout>> {
        self.newest.as_ref()
    }

    /// A timestamp later than all before.
    pub(crate) fn time(&mut self) -> u64 {
        self.time += 1;
        self.time
    }

    /// Records that an operator made the survivors of a ring a new ring, without a majority.
    ///
    /// - If all owners of a key survive, the key keeps its account, shared by both rings. As soon as one ring can
    ///   answer for the key, the other can't, whichever nodes are alive. This ends when one of them gives the key to
    ///   other owners.
    /// - If enough owners of a key survive ([`Layout::remains_whole`]), nothing acknowledged is lost in either ring.
    ///   From here on each ring has its own account of the key, because the old ring may keep serving it beside the new
    ///   one if it has its majority.
    /// - Acknowledged writes of other keys may be lost. In the new ring every write of such a key so far counts as one
    ///   with unknown outcome, and the key is checked in full from then on. The same holds for all keys if the ring has
    ///   succeeded another or was succeeded before, because two successors of one ring need not share a node.
    ///
    /// A later write in one ring may turn up in the other, through a survivor that moves late. The old ring keeps
    /// everything that it acknowledges: its account continues unchanged.
    pub(crate) fn forced(&mut self, before: &Layout, layout: &Layout, names: &[Bytes]) {
        for segment in before.segments.all() {
            let mut survivors = before.read_owners(segment);
            survivors.retain(|id| layout.is_member(*id));
            if survivors.iter().any(|id| layout.slot(*id, segment) != before.slot(*id, segment)) {
                self.fail(format!("segment {segment} is taken from survivors that hold it: {layout:?}"));
            }
        }
        let first = before.former.is_empty() && !self.accounts.keys().any(|ring| *ring != before.ring);
        let gone: BTreeSet<_> = before.ids().filter(|id| !layout.is_member(*id)).collect();
        let mut shared = Vec::new();
        let account = |(key, name): (usize, &Bytes)| {
            let (old, segment) = (self.account(before.ring, key), before.segment(name));
            let owners = before.read_owners(segment);
            if first && owners.iter().all(|id| !gone.contains(id)) {
                let since = before.epoch;
                shared.push(Shared { key, segment, old: before.ring, since, new: layout.ring, owners });
                return old;
            }
            let whole = first && before.remains_whole(segment, &gone);
            let state = &self.keys[old];
            self.keys.push(if whole { state.clone() } else { state.doubted() });
            self.keys.len() - 1
        };
        let accounts = names.iter().enumerate().map(account).collect();
        self.accounts.insert(layout.ring, accounts);
        // Nodes that the operator could not reach may have newer layouts.
        let (parted, shared) =
            shared.into_iter().partition(|s: &Shared| self.layouts.values().any(|layout| s.ends_at(layout)));
        self.shared.extend::<Vec<_>>(shared);
        self.part(parted);
    }

    /// Gives both rings an account of their own. Running operations continue in the shared one, which no longer
    /// constrains any read.
    fn part(&mut self, keys: Vec<Shared>) {
        for Shared { key, old, new, .. } in keys {
            let state = self.keys[self.account(old, key)].clone();
            let many = self.accounts[&new].len();
            for ring in [old, new] {
                self.accounts.entry(ring).or_insert((0..many).collect())[key] = self.keys.len();
                self.keys.push(state.clone());
            }
        }
    }

    /// Records that the ring of this layout lost a survivor that had not moved to it yet. Writes of the keys that this
    /// node owns there count as ones with unknown outcome.
    pub(crate) fn set_aside(&mut self, node: NodeId, layout: &Layout, names: &[Bytes]) {
        for (key, name) in names.iter().enumerate() {
            if layout.slot(node, layout.segment(name)).is_some() {
                let doubted = self.keys[self.account(layout.ring, key)].doubted();
                let accounts = self.accounts.entry(layout.ring).or_insert((0..names.len()).collect());
                accounts[key] = self.keys.len();
                self.keys.push(doubted);
            }
        }
    }

    /// The account of a key that is valid in a ring.
    pub(crate) fn account(&self, ring: RingId, key: usize) -> usize {
        self.accounts.get(&ring).map_or(key, |accounts| accounts[key])
    }

    /// The floor for an operation that begins now. The caller hands it in again when the operation ends.
    pub(crate) fn floor(&self, key: usize) -> Version {
        self.keys[key].floor
    }

    /// Whether a quorum is known to have had this version.
    pub(crate) fn took_effect(&self, key: usize, version: Version) -> bool {
        version == Version::ABSENT || self.keys[key].took.contains(&version)
    }

    /// Whether the key had this value, or none, at the version `floor` or a later one.
    pub(crate) fn is_current(&self, key: usize, value: Option<&Record>, floor: Version) -> bool {
        let mut since = self.keys[key].written.range(floor..).map(|(_, record)| record);
        match value {
            Some(value) => since.any(|record| record.shown_version() == value.shown_version()),
            None => {
                floor == Version::ABSENT || since.any(|record| record.visible(self.latest_shown_ms).is_none())
            }
        }
    }

    /// Records that a log has this record in its tail.
    pub(crate) fn appended(&mut self, key: usize, record: &Record) {
        let mut known = None;
        for state in self.keys.iter_mut().filter(|state| state.of == key) {
            known = state.written.insert(record.version, record.clone());
        }
        if known.is_some_and(|known| known != *record) {
            self.fail(format!("key {key}: version {:?} was given to two writes", record.version));
        }
    }

    /// Records that a log has committed this record. Each read that begins from now on has to find it.
    pub(crate) fn committed(&mut self, key: usize, record: &Record) {
        self.appended(key, record);
        let version = record.version;
        let before = std::mem::replace(&mut self.keys[key].floor, version);
        self.keys[key].took.insert(version);
        if version.hlc <= before.hlc {
            self.fail(format!("key {key}: {version:?} is committed after {before:?}"));
        }
    }

    /// Records that a key had this record in the middle of a committed entry.
    pub(crate) fn passed(&mut self, key: usize, record: &Record) {
        self.appended(key, record);
        self.keys[key].took.insert(record.version);
    }

    /// Records that a floor covers this version, so that each owner may drop it.
    pub(crate) fn forgotten(&mut self, key: usize, version: Version) {
        self.keys[key].forgotten.insert(version);
    }

    /// The same for all records of a key that a floor covers, in any ring.
    pub(crate) fn all_forgotten(&mut self, key: usize, is_covered: impl Fn(&Record) -> bool) {
        for Key { written, forgotten, .. } in self.keys.iter_mut().filter(|state| state.of == key) {
            forgotten
                .extend(written.values().filter(|record| is_covered(record)).map(|record| record.version));
        }
    }

    /// The newest version that the key is known to have, as clients see it; `None` if it has no value.
    pub(crate) fn newest_of(&self, key: usize) -> Option<Version> {
        let state = &self.keys[key];
        let record = state.written.get(&state.floor).filter(|record| record.value.is_some());
        record.map(Record::shown_version)
    }

    /// The records that a key may have if everything stops now. With `None`, it may have no record.
    pub(crate) fn possible(&self, key: usize) -> Vec<Option<Record>> {
        let Key { floor, written, .. } = &self.keys[key];
        let newer = written.range(floor..);
        newer.map(|(_, it)| Some(it.clone())).chain((*floor == Version::ABSENT).then_some(None)).collect()
    }

    /// Checks what a scan has found under a key, or that it has found nothing. `floor` is the version that the key had
    /// when the scan began.
    pub(crate) fn scanned(&mut self, key: usize, record: Option<&Record>, floor: Option<Version>) {
        let state = &self.keys[key];
        let version = record.map_or(Version::ABSENT, |record| record.version);
        let least = floor.unwrap_or_default();
        let is_forgotten = record.is_none() && state.forgotten.range(least..).next().is_some();
        let wrong = if record.is_some_and(|record| state.written.get(&version) != Some(record)) {
            "which was never written like that"
        } else if version >= least || is_forgotten {
            return;
        } else if state.written.get(&least).is_some_and(|record| record.value.is_none()) {
            "though the key had been deleted when it began"
        } else {
            "which was older than the newest version known when it began"
        };
        self.fail(format!("key {key}: a scan returned {version:?}, {wrong} ({least:?})"));
    }

    /// Records that a node judges values by this time. It may be before what the node has shown only if that was far
    /// ahead of all clocks.
    pub(crate) fn judges_by(&mut self, node: Index, now_ms: u64) {
        self.latest_shown_ms = self.latest_shown_ms.max(now_ms);
        let shown = self.shown.entry(node).or_default();
        let back_ms = shown.saturating_sub(now_ms);
        *shown -= back_ms;
        if (1..=APART_MS.unsigned_abs()).contains(&back_ms) {
            self.fail(format!("{node} brings back values that expired {back_ms} ms ago"));
        }
    }

    /// Records that a node shows that values have expired by this time.
    pub(crate) fn shows(&mut self, node: Index, at_ms: u64) {
        let shown = self.shown.entry(node).or_default();
        *shown = at_ms.max(*shown);
    }

    /// The record that was written under this version.
    pub(crate) fn written(&self, key: usize, version: Version) -> Option<&Record> {
        self.keys[key].written.get(&version)
    }

    /// A record with the value of this version, if it has lost that.
    pub(crate) fn whole(&self, key: usize, version: Version, record: &Record) -> Record {
        match self.written(key, version).filter(|_| record.is_lost()).cloned() {
            Some(Record { value, content_type, .. }) => Record { value, content_type, ..record.clone() },
            None => record.clone(),
        }
    }
}

/// A member that a Dual layout removes although it did not ask to leave, and although fewer than a majority of the
/// voters can have called it down. A Dual that only changes the users repeats the removals of the one before it.
fn removed_by_few(before: &Layout, layout: &Layout, gossip: &Gossip) -> Option<NodeId> {
    if layout.phase != Phase::Dual || before.phase == Phase::Dual {
        return None;
    }
    let voters = before.voters();
    let leaving = layout.members.iter().filter(|member| member.standing == Standing::Leaving);
    leaving.map(|member| member.id).find(|id| {
        let called = voters.iter().filter(|voter| gossip.did_call(**voter, *id, before.epoch)).count();
        !gossip.asked_to_leave(*id) && called < majority(voters.len())
    })
}
