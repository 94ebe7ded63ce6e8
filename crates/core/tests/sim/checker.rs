//! What must hold, whatever happens.
//!
//! 1. *One layout per epoch*: if two nodes install layouts of the same ring and epoch, these are equal. A ring shares
//!    no epoch with a ring that it succeeds by a forced removal.
//! 2. *Linearizability*: every version is written once, so operations on a key can be ordered by version. It remains to
//!    check that this order agrees with real time. A read returns at least the newest version that was acknowledged, or
//!    returned by a read, before the read began. The version of an acknowledged write is greater than all such
//!    versions. Values belong to their versions.
//! 3. *No acknowledged write is lost*: this follows from the second rule for the reads that end each run.
//! 4. *A refused write did nothing*: no read returns a write that was refused with that promise.
//! 5. *Only dead records are collected*: tombstones, and records that have expired according to all owners, or whose
//!    space one of them has freed. A read that finds nothing counts as a read of the tombstone or expired record that
//!    was collected. No later read may find anything older.
//! 6. *Only members that are called down are removed*: a majority of the voters must have called the member down,
//!    unless it asked to leave.
//! 7. *A forced removal keeps its promises*, see [`Checker::forced`]. No node moves from a ring to one that does not
//!    succeed it, or gives up a ring that has a majority. Survivors keep the segments that they hold.
//!
//! 8. *A conditional write directly follows the record that it was judged by*: no other version that took effect comes
//!    between the two.
//! 9. *A write takes effect once*, however often it is sent. If its client hears that it has changed nothing, it never
//!    does.
//! 10. *What has expired stays expired*, also after a restart. No conditional write renews a value that a read found
//!     expired, unless its coordinator's time was behind that of the read. `locks` checks that nothing expires early.
//! 11. *A conditional write is not judged after its deadline.*
//! 12. *A lost value stays what it is*: no client gets it, and it is not written under another version. A read that
//!     finds it counts as a read of the value that was lost.
//!
//! The second rule is checked twice: by versions during the run, and by values alone at its end, see [`linear`].
//! [`rest`](crate::rest) checks that all owners of a segment hold the same records in the end, tombstones included.
//!
//! An operation is a round, timed at its coordinator. That is stricter than at the client: the intervals are shorter,
//! so fewer orders are allowed. [`results`](crate::results) checks what the clients hear of the rounds.
//!
//! Values that expire have their own keys, which are checked by versions only. One coordinator's clock may show a value
//! as absent while another's still shows it, so no order need explain the values. The records themselves are returned
//! whole, with their expiry time, and must be what was written.
//!
//! Consistency `ONE` promises none of this. A write at `ONE` counts as one with unknown outcome. A read at `ONE` must
//! only return something that was written.

use crate::counts::{Counts, Kind};
use crate::env::Index;
use crate::gossip::Gossip;
use bytes::Bytes;
use check::linear::{self, Operation, Verdict, What};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use thrifty_core::record::wall::APART_MS;
use thrifty_core::record::{Record, Version};
use thrifty_core::request::quorum::{Owners, majority};
use thrifty_core::request::update::Writing;
use thrifty_core::ring::layout::{Layout, Phase, Standing};
use thrifty_core::ring::node::{Moment, NodeId, RingId};
use thrifty_core::ring::token::{Epoch, Segment};

/// The limit of the search for an order.
const MOST_STEPS: usize = 1_000_000;

/// The number that a write wrote; `None` for a delete.
fn value(record: &Record) -> Option<u64> {
    let text = std::str::from_utf8(record.value.as_ref()?).ok()?;
    text.parse().ok()
}

/// What is known about one key in one ring.
#[derive(Clone, Debug, Default)]
struct Key {
    /// Which key this is about. After a forced removal a key may have two accounts.
    of: usize,
    /// The newest version acknowledged or returned so far.
    floor: Version,
    /// Every version that a write has begun with, and its record.
    written: BTreeMap<Version, Record>,
    /// Versions that at least one owner has collected.
    forgotten: BTreeSet<Version>,
    /// Expired versions whose values at least one owner has freed. Tombstones replace them.
    freed: BTreeSet<Version>,
    /// Versions that were refused with the promise that nothing was done.
    refused: BTreeSet<Version>,
    /// Which operation wrote each version.
    writes: BTreeMap<Version, usize>,
    /// The version that each conditional write was judged by.
    bases: BTreeMap<Version, Version>,
    /// The requests whose changes each version has, and when it was made.
    changes: BTreeMap<Version, (Vec<u64>, Moment)>,
    /// The version with which each request has taken effect; `None` if its client has heard that it has changed nothing.
    effects: BTreeMap<u64, Option<Version>>,
    /// The versions that took effect: they were acknowledged or returned, or a version that took effect is based on
    /// them.
    took: BTreeSet<Version>,
    /// The versions that reads have found expired, and the least that the time of such a read was ahead of the right
    /// one.
    expired: BTreeMap<Version, i64>,
    /// The conditional writes whose base had not expired yet, and how far their time was ahead of the right one.
    before_expiry: BTreeMap<Version, i64>,
    /// All operations, timed by the order of their events.
    history: Vec<Operation>,
}

impl Key {
    /// A new account of the same key, in which every write so far has an unknown outcome.
    fn doubted(&self) -> Key {
        let mut key = Key { of: self.of, written: self.written.clone(), ..Key::default() };
        key.refused.clone_from(&self.refused);
        for (version, at) in &self.writes {
            key.writes.insert(*version, key.history.len());
            key.history.push(Operation { ended: None, ..self.history[*at] });
        }
        key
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
    /// How many of the keys, the first ones, never expire.
    lasting: usize,
    /// The time by which values have expired according to each node, in milliseconds.
    shown: BTreeMap<Index, u64>,
    /// The latest of these times that there ever was.
    pub(crate) latest_shown_ms: u64,
    /// The versions whose values were damaged on a node.
    pub(crate) damaged: BTreeSet<Version>,
    /// The first violation.
    pub(crate) failure: Option<String>,
}

impl Checker {
    pub(crate) fn new(keys: usize, lasting: usize) -> Self {
        let keys = (0..keys).map(|of| Key { of, ..Key::default() }).collect();
        let (layouts, shown) = (BTreeMap::new(), BTreeMap::new());
        Checker {
            keys,
            accounts: BTreeMap::new(),
            shared: Vec::new(),
            layouts,
            newest: None,
            time: 0,
            lasting,
            shown,
            latest_shown_ms: 0,
            damaged: BTreeSet::new(),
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
            (Some(Phase::Stable), Phase::Stable) if layout.collects() => counts.add(Kind::Collecting, 1),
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

    /// Records that a write begins, with its version.
    pub(crate) fn begins(&mut self, key: usize, record: &Record, begun: u64) {
        let of = self.keys[key].of;
        let mut known = None;
        // Until a write is acknowledged in one ring, it may turn up in each of them.
        for state in self.keys.iter_mut().filter(|state| state.of == of) {
            state.writes.insert(record.version, state.history.len());
            state.history.push(Operation { begun, ended: None, what: What::Write(value(record)) });
            known = state.written.insert(record.version, record.clone());
        }
        if known.is_some() {
            self.fail(format!("key {key}: version {:?} was given to two writes", record.version));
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
        let Key { floor, written, refused, .. } = &self.keys[key];
        let newer = written.range(floor..).filter(|(version, _)| !refused.contains(version));
        newer.map(|(_, it)| Some(it.clone())).chain((*floor == Version::ABSENT).then_some(None)).collect()
    }

    /// Records that the conditional write that began at `begun` sends its record. Its coordinator's time is `ahead_ms`
    /// ahead of the right one.
    pub(crate) fn updates(&mut self, key: usize, begun: u64, writing: Writing<'_>, ahead_ms: i64) {
        let Writing { record, mut base, renews, now_ms } = writing;
        if record.is_lost_at(now_ms) {
            self.fail(format!("key {key}: the lost value of {base:?} is written as {:?}", record.version));
        }
        let record = &self.whole(key, base, record);
        let (version, state) = (record.version, &mut self.keys[key]);
        let is_there = state.written.get(&base).is_some_and(|base| base.visible(now_ms).is_some());
        if is_there && !renews && !state.freed.contains(&base) {
            state.before_expiry.insert(version, ahead_ms);
        }
        // A lock's token is the stamp of the write that took it.
        if base.hlc >= version.hlc {
            self.fail(format!("key {key}: the stamp of {version:?} is not above that of its base {base:?}"));
        }
        if base == Version::ABSENT {
            let collected = self.keys[key].forgotten.range(..version).next_back();
            base = collected.copied().unwrap_or_default();
        }
        let from = self.keys[key].written.get(&base).and_then(value);
        let (of, mut known) = (self.keys[key].of, None);
        // In another ring this write may turn up after others.
        for (at, state) in self.keys.iter_mut().enumerate().filter(|(_, state)| state.of == of) {
            known = state.written.insert(version, record.clone());
            if !renews {
                let to = value(record);
                let what = if at == key { What::Update(from, to) } else { What::Write(to) };
                state.writes.insert(version, state.history.len());
                state.history.push(Operation { begun, ended: None, what });
            }
        }
        self.keys[key].bases.insert(version, base);
        if known.is_some() {
            self.fail(format!("key {key}: version {version:?} was given to two writes"));
        }
    }

    /// Records that the record of this version has the changes of these requests.
    pub(crate) fn changes(&mut self, key: usize, version: Version, requests: Vec<u64>, now: Moment) {
        self.keys[key].changes.insert(version, (requests, now));
    }

    /// When the record of this version was made, if it has the change of a request.
    pub(crate) fn changed_at(&self, key: usize, version: Version, request: u64) -> Option<Moment> {
        self.keys[key].changes.get(&version).filter(|(all, _)| all.contains(&request)).map(|(_, at)| *at)
    }

    /// Records that the client of a request has heard that it has changed nothing.
    pub(crate) fn changed_nothing(&mut self, key: usize, request: u64) {
        if let Some(Some(version)) = self.keys[key].effects.insert(request, None) {
            self.fail(format!(
                "key {key}: request {request} has changed nothing, but took effect as {version:?}"
            ));
        }
    }

    /// Records that a version took effect. A conditional write must directly follow the one that it was judged by. This
    /// is not checked after a forced removal, because two rings may then write the same key.
    fn takes_effect(&mut self, key: usize, version: Version) {
        if !self.accounts.is_empty() {
            return;
        }
        let (state, mut next, mut wrong, mut twice) = (&mut self.keys[key], version, None, None);
        while next != Version::ABSENT && state.took.insert(next) {
            for request in state.changes.get(&next).into_iter().flat_map(|(requests, _)| requests) {
                twice =
                    twice.or(state.effects.insert(*request, Some(next)).map(|other| (*request, next, other)));
            }
            let base = state.bases.get(&next).copied();
            let after = (Bound::Excluded(next), Bound::Unbounded);
            let later = state.took.range(after).next().map(|later| (*later, state.bases.get(later)));
            if let Some(base) = base
                && let Some(between) = state.took.range((Bound::Excluded(base), Bound::Excluded(next))).next()
            {
                wrong = Some((*between, base, next));
            }
            if let Some((later, Some(base))) = later
                && *base < next
            {
                wrong = Some((next, *base, later));
            }
            next = base.unwrap_or_default();
        }
        if let Some((request, version, other)) = twice {
            self.fail(format!(
                "key {key}: request {request} took effect as {version:?}, but its result is {other:?}"
            ));
        }
        if let Some((between, base, version)) = wrong {
            self.fail(format!(
                "key {key}: {between:?} took effect between {base:?} and the conditional write {version:?} based on it"
            ));
        }
    }

    /// Records that a quorum acknowledged a write. Returns whether it was a delete.
    pub(crate) fn acknowledged(&mut self, key: usize, version: Version, floor: Version) -> bool {
        let ended = Some(self.time());
        if version <= floor {
            self.fail(format!(
                "key {key}: write {version:?} acknowledged, though {floor:?} was there when it began"
            ));
        }
        self.takes_effect(key, version);
        let floor = &mut self.keys[key].floor;
        *floor = version.max(*floor);
        let state = &mut self.keys[key];
        if let Some(at) = state.writes.get(&version) {
            state.history[*at].ended = state.history[*at].ended.or(ended);
        }
        state.written.get(&version).is_some_and(|record| record.value.is_none())
    }

    /// Records that a write was refused with the promise that nothing was done.
    pub(crate) fn refused(&mut self, key: usize, version: Version) {
        let of = self.keys[key].of;
        for state in self.keys.iter_mut().filter(|state| state.of == of) {
            state.refused.insert(version);
            // Treated as if it had never begun: no read may return it.
            if let Some(at) = state.writes.get(&version) {
                state.history[*at].what = What::Read(None);
            }
        }
    }

    /// Records what a read returned. `linear_since` is when it began, or `None` at `ONE`, where it may be stale.
    /// Returns whether it found nothing because a record was collected.
    pub(crate) fn returned(
        &mut self,
        key: usize,
        record: Option<&Record>,
        floor: Version,
        linear_since: Option<u64>,
    ) -> bool {
        let ended = Some(self.time());
        let version = record.map_or(Version::ABSENT, |record| record.version);
        let gone = self.judge("read", key, record, linear_since.map(|_| floor));
        if linear_since.is_some() {
            self.takes_effect(key, gone.unwrap_or(version));
        }
        let state = &mut self.keys[key];
        if let Some(begun) = linear_since {
            let what = What::Read(record.and_then(value));
            state.history.push(Operation { begun, ended, what });
            state.floor = state.floor.max(gone.unwrap_or(version));
        }
        gone.is_some()
    }

    /// Records that a read at a quorum found this version expired. Its time was `ahead_ms` ahead of the right one.
    pub(crate) fn found_expired(&mut self, key: usize, version: Version, ahead_ms: i64) {
        let least = self.keys[key].expired.entry(version).or_insert(ahead_ms);
        *least = ahead_ms.min(*least);
    }

    /// Records what a scan found under a key, or that it found nothing. The result may not be older than what the key
    /// held when the scan began. It does not constrain later operations.
    pub(crate) fn scanned(&mut self, key: usize, record: Option<&Record>, floor: Option<Version>) {
        self.judge("scan", key, record, floor);
    }

    /// Checks a returned record: it must have been written so, and with a floor it must not be older. If nothing was
    /// returned, the result is the first version from the floor on that was collected, which counts as the one found.
    fn judge(
        &mut self,
        who: &str,
        key: usize,
        record: Option<&Record>,
        floor: Option<Version>,
    ) -> Option<Version> {
        let state = &self.keys[key];
        let version = record.map_or(Version::ABSENT, |record| record.version);
        let least = floor.unwrap_or_default();
        let gone = state.forgotten.range(least..).next().copied().filter(|_| record.is_none());
        let deleted = |version| state.written.get(version).is_some_and(|record| record.value.is_none());
        let was_written = |record: &Record| {
            let renews = state.written.get(&version).and_then(|written| written.renews);
            let freed =
                state.freed.contains(&version) && *record == Record { renews, ..Record::tombstone(version) };
            freed || state.written.get(&version) == Some(record)
        };
        let wrong = if !record.is_none_or(was_written) {
            "which was never written like that"
        } else if state.refused.contains(&version) {
            "which was refused with the promise that nothing was done"
        } else if version >= least || gone.is_some() {
            return gone;
        } else if deleted(&least) {
            "though the key had been deleted when it began"
        } else {
            "which was older than the newest version known when it began"
        };
        self.fail(format!("key {key}: a {who} returned {version:?}, {wrong} ({least:?})"));
        gone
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

    /// Records that one of these owners collects a version. Returns whether the record had expired; otherwise it was a
    /// tombstone.
    pub(crate) fn forgets(&mut self, key: usize, version: Version, owners: &[Index]) -> bool {
        let state = &mut self.keys[key];
        state.forgotten.insert(version);
        let Some(record) = state.written.get(&version).filter(|record| record.value.is_some()) else {
            return false;
        };
        let earliest = owners.iter().map(|node| self.shown.get(node).copied().unwrap_or_default()).min();
        if record.visible(earliest.unwrap_or_default()).is_some() && !state.freed.contains(&version) {
            self.fail(format!("key {key}: {version:?} was collected, but it had not expired everywhere"));
        }
        true
    }

    /// Records that a node frees the space of a value at this time.
    pub(crate) fn frees(&mut self, key: usize, version: Version, now_ms: u64) {
        let state = &mut self.keys[key];
        state.freed.insert(version);
        if state.written.get(&version).is_none_or(|record| record.visible(now_ms).is_some()) {
            self.fail(format!("key {key}: the value of {version:?} was freed before it expired"));
        }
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

    /// Whether an owner has freed the space of this value.
    pub(crate) fn was_freed(&self, key: usize, version: Version) -> bool {
        self.keys[key].freed.contains(&version)
    }

    /// After the run: checks that no conditional write has found a value that a read had found expired.
    pub(crate) fn expired_stays_expired(&self) -> Result<(), String> {
        for (key, state) in self.keys.iter().enumerate() {
            for (version, ahead_ms) in state.before_expiry.iter().filter(|(it, _)| state.took.contains(it)) {
                let base = state.bases[version];
                if state.expired.get(&base).is_some_and(|of_read| of_read <= ahead_ms) {
                    return Err(format!("key {key}: {base:?} was read as expired, but {version:?} found it"));
                }
            }
        }
        Ok(())
    }

    /// After the run: searches each key's history for an order that explains it.
    pub(crate) fn search(&self, counts: &mut Counts) -> Result<(), String> {
        self.expired_stays_expired()?;
        for (key, state) in self.keys.iter().enumerate().filter(|(_, state)| state.of < self.lasting) {
            counts.add(Kind::Searched, 1);
            match linear::check(&state.history, MOST_STEPS) {
                Verdict::Linearizable => {}
                Verdict::Not => return Err(format!("key {key}: no order of its operations explains them")),
                Verdict::Undecided => {
                    return Err(format!("key {key}: no order was found in {MOST_STEPS} steps"));
                }
            }
        }
        Ok(())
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
