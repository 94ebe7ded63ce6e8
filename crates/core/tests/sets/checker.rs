//! The true history: the states through which the keys go, in the order in which any replica has first committed each
//! entry.
//!
//! The checker carries out each write by itself, in the order of the receipts, and compares that with the entry. Each
//! reply must fit a state between the request and the reply. So all calls fit one order in real time.

use bytes::Bytes;
use std::collections::BTreeMap;
use std::iter::Zip;
use std::slice::Iter;
use std::sync::Arc;
use thrifty_core::log::{Entry, Index, Position};
use thrifty_core::record::clock::Stamp;
use thrifty_core::record::wall::{APART_MS, Time};
use thrifty_core::record::{Record, Version};
use thrifty_core::repeat::WriteId;
use thrifty_core::request::change::{Change, Edit, number};
use thrifty_core::ring::token::{Epoch, Segment};
use thrifty_core::sets::*;

pub(crate) struct Checker {
    states: Vec<State>,
    /// For each committed entry, the number of the state after it.
    logs: BTreeMap<SetId, Vec<(Position, usize)>>,
    stays: Vec<Stay>,
    writes: BTreeMap<WriteId, Write>,
    /// The writes whose only attempt has ended as unknown.
    unknown: Vec<WriteId>,
    /// For each deferred write that was acknowledged, the last id before that.
    deferred: BTreeMap<Version, WriteId>,
    /// The id of the write of each record. For an offer, that of the write which it has replaced.
    authors: BTreeMap<(Bytes, Version), WriteId>,
    /// For each set, the stamp up to which any replica may have dropped its receipts, or may have lost some.
    horizons: BTreeMap<SetId, Stamp>,
}

#[derive(Clone)]
struct State {
    records: BTreeMap<Bytes, Record>,
    /// The time of each segment.
    times_ms: Vec<u64>,
}

struct Stay {
    set: SetId,
    since: Epoch,
    is_released: bool,
    floor: Floor,
}

struct Write {
    keys: Vec<Key>,
    operation: Operation,
    fate: Fate,
}

#[derive(Debug)]
enum Fate {
    Open,
    /// With the number of the state after it.
    Committed(Verdict, usize),
    /// A reply has said or shown that it never takes effect.
    Void,
}

/// How far the history had got when a request was sent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Start {
    state: usize,
    unknown: usize,
    /// No node's time is earlier.
    time_ms: u64,
}

impl Checker {
    pub(crate) fn new(placement: &Placement) -> Self {
        let homes = Vec::from_iter(placement.layout().segments.all().map(|segment| placement.home(segment)));
        let stay = |home: &&Assignment| Stay {
            set: home.set.id(),
            since: home.since,
            is_released: false,
            floor: Floor::default(),
        };
        Checker {
            states: vec![State { records: BTreeMap::new(), times_ms: vec![0; homes.len()] }],
            logs: homes
                .iter()
                .map(|home| (home.set.id(), vec![(Position { index: 1, ..Position::default() }, 0)]))
                .collect(),
            stays: homes.iter().map(stay).collect(),
            writes: BTreeMap::new(),
            unknown: Vec::new(),
            deferred: BTreeMap::new(),
            authors: BTreeMap::new(),
            horizons: BTreeMap::new(),
        }
    }

    pub(crate) fn start(&self, time_ms: u64) -> Start {
        Start { state: self.states.len() - 1, unknown: self.unknown.len(), time_ms }
    }

    pub(crate) fn add_write(&mut self, id: WriteId, request: &Request) {
        self.writes.insert(
            id,
            Write { keys: request.keys.clone(), operation: request.operation.clone(), fate: Fate::Open },
        );
    }

    /// Notes that a client has got the reply to a deferred write. All writes with higher ids begin later.
    pub(crate) fn note_deferred(&mut self, version: Version, id: WriteId) {
        self.deferred.insert(version, id);
    }

    pub(crate) fn note_unknown(&mut self, id: WriteId) {
        self.unknown.push(id);
    }

    pub(crate) fn raise_horizon(&mut self, set: SetId, stamp: Stamp) {
        let horizon = self.horizons.entry(set).or_default();
        *horizon = stamp.max(*horizon);
    }

    /// Checks a reply which says that a set may lack the receipts for this floor.
    pub(crate) fn check_horizon(&self, set: SetId, floor: Stamp) {
        assert!(
            self.horizons.get(&set).is_some_and(|horizon| floor < *horizon),
            "a write is refused without a reason"
        );
    }

    fn has_receipt(&self, id: WriteId) -> bool {
        matches!(self.writes[&id].fate, Fate::Committed(..))
    }

    /// Checks a reply which says that no attempt of this write takes effect.
    pub(crate) fn check_void(&mut self, id: WriteId) {
        assert!(!self.has_receipt(id), "a write that is said to have done nothing is committed");
        self.writes.get_mut(&id).unwrap().fate = Fate::Void;
    }

    pub(crate) fn check_receipt(&self, id: WriteId, verdict: &Verdict) {
        let Fate::Committed(committed, _) = &self.writes[&id].fate else {
            panic!("a reply shows an uncommitted write")
        };
        assert_eq!(verdict, committed, "a reply differs from its receipt");
    }

    /// Checks the reply of a write that has left no receipt.
    pub(crate) fn check_unmet(&mut self, id: WriteId, verdict: &Verdict, start: Start) {
        self.check_void(id);
        let first = self.first_visible(&self.writes[&id].keys.clone(), start);
        let write = &self.writes[&id];
        let fits = |state: &State| match &write.operation {
            Operation::Offer(offer, _) => self.may_refuse(offer, &write.keys[0], state),
            _ => state.unmet(write).as_ref() == Some(verdict),
        };
        assert!(self.states[first..].iter().any(fits), "no state fits a refusal: {verdict:?}");
    }

    /// Whether the key has a record that the owner of a deferred write didn't know of, or may have had one.
    fn may_refuse(&self, offer: &Deferred, key: &Key, state: &State) -> bool {
        let is_unknown = |record: &Record| {
            record.version.hlc > offer.committed && Some(record.version) != offer.uncommitted
        };
        state.records.get(&key.name).is_some_and(is_unknown)
            || self.floor(key.segment).clock > offer.committed
    }

    pub(crate) fn check_read(&mut self, keys: &[Key], values: &[Option<Record>], start: Start) {
        let has_expired = |record: &Record| record.visible(start.time_ms).is_none();
        assert!(
            !values.iter().flatten().any(has_expired),
            "a read shows a value that has expired by all clocks"
        );
        let first = self.first_visible(keys, start);
        let fits =
            |state: &State| keys.iter().map(|key| state.value(key)).eq(values.iter().map(Option::as_ref));
        assert!(self.states[first..].iter().any(fits), "no state fits a read: {values:?}");
    }

    /// The first state that a reply may show. It also shows the final result of each write that was unknown before.
    fn first_visible(&mut self, keys: &[Key], start: Start) -> usize {
        let mut first = start.state;
        for id in &self.unknown[..start.unknown] {
            let write = self.writes.get_mut(id).unwrap();
            let mut changed = write.changes().filter(|(_, change)| change.edit != Edit::Nothing);
            let is_seen = changed.any(|(changed, _)| keys.iter().any(|key| key.name == changed.name));
            if is_seen {
                match write.fate {
                    Fate::Committed(_, state) => first = first.max(state),
                    Fate::Open | Fate::Void => write.fate = Fate::Void,
                }
            }
        }
        first
    }

    /// Checks a complete copy of a key, in a replica with this commit index. `None` stands for no record.
    pub(crate) fn check_copy(
        &self,
        set: SetId,
        commit: Index,
        (key, segment): (&Bytes, Segment),
        copy: Option<&Record>,
    ) {
        let (_, state) = self.logs[&set][commit as usize - 1];
        let truth = self.states[state].records.get(key);
        let is_gone =
            |record: Option<&Record>| record.is_none_or(|record| self.floor(segment).covers(record));
        // A full node may have freed the value, perhaps in a later version.
        let time_ms = self.states.last().unwrap().times_ms[segment.index()];
        let is_freed = copy.is_some_and(|copy| {
            let has_version =
                |state: &State| state.records.get(key).is_some_and(|record| record.version == copy.version);
            copy.value.is_none()
                && copy.expires_at_ms.is_some_and(|at_ms| at_ms <= time_ms)
                && self.states[state..].iter().any(has_version)
        });
        // The truth after a forced removal comes from one survivor, which may have freed the value, too.
        let is_freed_in_truth = copy.zip(truth).is_some_and(|(copy, truth)| {
            copy.version == truth.version
                && truth.value.is_none()
                && truth.expires_at_ms.is_some_and(|at_ms| at_ms <= time_ms)
        });
        let is_damaged = copy.zip(truth).is_some_and(|(copy, truth)| *copy == truth.clone().lost());
        assert!(
            copy == truth || is_damaged || is_freed || is_freed_in_truth || (is_gone(copy) && is_gone(truth)),
            "a complete copy is wrong: {key:?} is {copy:?}, and not {truth:?}"
        );
    }

    /// Checks what a scan shows of a key, if no time has passed since it began. `None` stands for no record.
    pub(crate) fn check_scanned(&self, key: &Bytes, segment: Segment, shown: Option<&Record>) {
        let state = self.states.last().unwrap();
        let is_live = |record: &&Record| record.visible(state.times_ms[segment.index()]).is_some();
        let truth = state.records.get(key).filter(is_live);
        let shown = shown.filter(is_live);
        let is_damaged = shown.zip(truth).is_some_and(|(shown, truth)| *shown == truth.clone().lost());
        assert!(shown == truth || is_damaged, "a scan is wrong: {key:?} is {shown:?}, and not {truth:?}");
    }

    /// Checks that a backup has all values of one state after its start.
    pub(crate) fn check_backup(&self, values: &BTreeMap<Bytes, Record>, start: Start) {
        let fits =
            |state: &State| state.records.iter().filter(|(_, record)| record.value.is_some()).eq(values);
        assert!(self.states[start.state..].iter().any(fits), "no state fits a backup: {values:?}");
    }

    /// Whether a record is a tombstone that its key has got after this commit index.
    pub(crate) fn is_later_tombstone(&self, key: &Bytes, record: &Record, set: SetId, commit: Index) -> bool {
        let (_, state) = self.logs[&set][commit as usize - 1];
        record.value.is_none()
            && self.states[state..].iter().any(|state| state.records.get(key) == Some(record))
    }

    fn floor(&self, segment: Segment) -> Floor {
        self.stays[segment.index()].floor
    }

    /// The value that a key has now.
    pub(crate) fn value(&self, key: &Key) -> Option<&Record> {
        self.states.last().unwrap().value(key)
    }

    /// Notes that the only replica of a set has lost its log.
    pub(crate) fn forget_log(&mut self, set: SetId) {
        self.logs.remove(&set);
        self.raise_horizon(set, Stamp::MAX);
    }

    /// Notes the records with which a set begins after a forced removal, unless that is known. If the segment
    /// `is_whole`, they have all committed writes. They may also have some whose outcome was open.
    pub(crate) fn recover(
        &mut self,
        adopted: &Adopted,
        records: Vec<(Bytes, Option<Record>)>,
        is_whole: bool,
    ) {
        let stay = &mut self.stays[adopted.segment.index()];
        if stay.since >= adopted.since {
            return;
        }
        stay.since = adopted.released_since;
        stay.is_released = true;
        let mut state = self.states.last().unwrap().clone();
        if !is_whole {
            state.times_ms[adopted.segment.index()] = 0;
        }
        for (key, record) in records {
            let truth = state.records.remove(&key).filter(|truth| is_whole && !stay.floor.covers(truth));
            assert!(
                truth.is_none_or(|truth| record
                    .as_ref()
                    .is_some_and(|record| record.version >= truth.version)),
                "a forced removal loses a write of {key:?}"
            );
            state.records.extend(record.map(|record| (key, record)));
        }
        self.states.push(state);
    }

    /// Notes that a replica has committed an entry. Returns whether it is the first to do that.
    pub(crate) fn commit(&mut self, set: SetId, entry: &Entry<Arc<Command>>) -> bool {
        let log = self.logs.entry(set).or_default();
        if let Some((position, _)) = log.get(entry.position.index as usize - 1) {
            assert_eq!(*position, entry.position, "two replicas have committed different entries");
            return false;
        }
        assert_eq!(entry.position.index as usize, log.len() + 1, "a log has a hole");
        if let Some(command) = &entry.command {
            self.apply(set, command);
        }
        self.logs.get_mut(&set).unwrap().push((entry.position, self.states.len() - 1));
        true
    }

    fn apply(&mut self, set: SetId, command: &Command) {
        if let Action::Adopt { segments, .. } = &command.action {
            for adopted in segments {
                let stay = &mut self.stays[adopted.segment.index()];
                assert!(
                    stay.is_released && stay.since == adopted.released_since,
                    "two sets serve one segment"
                );
                *stay = Stay { set, since: adopted.since, is_released: false, floor: stay.floor };
            }
        }
        let mut state = self.states.last().unwrap().clone();
        for (stay, time_ms) in
            self.stays.iter().zip(&mut state.times_ms).filter(|(stay, _)| stay.is_with(set))
        {
            assert!(
                command.time_ms >= *time_ms || command.time_ms + APART_MS.unsigned_abs() < *time_ms,
                "the time of a segment goes back, in its stay {}",
                stay.since
            );
            *time_ms = command.time_ms;
        }
        self.states.push(state);
        match &command.action {
            Action::Write(writes) => self.apply_writes(set, writes),
            Action::Release(segments) => {
                for segment in segments {
                    let stay = &mut self.stays[segment.index()];
                    assert!(stay.is_with(set), "a set releases a segment that it doesn't serve");
                    stay.is_released = true;
                }
            }
            Action::Forget(floors) => {
                for (segment, floor) in floors {
                    assert!(
                        floor.time_ms <= command.time_ms,
                        "a value is forgotten before it has expired for good"
                    );
                    self.stays[segment.index()].floor = *floor;
                }
            }
            Action::Adopt { .. } => {}
        }
    }

    fn apply_writes(&mut self, set: SetId, writes: &Writes) {
        let mut records = BTreeMap::new();
        for (id, verdict) in receipts::decode(&writes.receipts).unwrap() {
            let write = &self.writes[&id];
            assert!(!matches!(write.fate, Fate::Committed(..)), "a write is evaluated twice");
            assert!(
                !matches!(write.fate, Fate::Void),
                "a write is committed after a client has learned that it is not"
            );
            for key in &write.keys {
                assert!(
                    self.stays[key.segment.index()].is_with(set),
                    "a set writes a key that it doesn't serve"
                );
            }
            let mut state = self.states.last().unwrap().clone();
            match (&write.operation, &verdict) {
                (Operation::Offer(offer, _), Verdict::Unmet { .. }) => {
                    assert!(
                        self.may_refuse(offer, &write.keys[0], &state),
                        "a deferred write is lost without a reason"
                    );
                }
                (Operation::Offer(offer, _), Verdict::Written { version, .. }) => {
                    let author = state
                        .records
                        .get(&offer.key)
                        .and_then(|record| self.authors.get(&(offer.key.clone(), record.version)))
                        .copied();
                    let is_later = author
                        .zip(self.deferred.get(&offer.record.version))
                        .is_some_and(|(id, last)| id > *last);
                    assert!(!is_later, "a deferred write replaces a later one");
                    self.authors.extend(author.map(|id| ((offer.key.clone(), *version), id)));
                    let record = Record {
                        version: *version,
                        renews: Some(offer.record.version),
                        ..offer.record.clone()
                    };
                    state.store(&write.keys[0], record, &mut records);
                }
                (Operation::Replace(replacement), _) => {
                    let logged = writes.records.iter().find(|written| written.key == write.keys[0].name);
                    if let Some((new, logged)) = replacement.record.as_ref().zip(logged) {
                        let record = Record {
                            version: logged.record.version,
                            renews: Some(new.version),
                            ..new.clone()
                        };
                        state.store(&write.keys[0], record, &mut records);
                    }
                }
                (_, Verdict::Ran { .. }) => panic!("only a replacement has the receipt of a program"),
                (_, Verdict::Unmet { .. }) => {
                    assert_eq!(state.unmet(write), Some(verdict.clone()), "a write is refused wrongly")
                }
                (_, Verdict::Written { version, .. }) => {
                    assert_eq!(state.unmet(write), None, "a write should have been refused");
                    assert_eq!(
                        state.write(write, *version, &mut records),
                        verdict,
                        "a write has a wrong result"
                    );
                    self.authors.extend(write.keys.iter().map(|key| ((key.name.clone(), *version), id)));
                }
            }
            self.writes.get_mut(&id).unwrap().fate = Fate::Committed(verdict, self.states.len());
            self.states.push(state);
        }
        let logged = writes.records.iter().map(|written| (written.key.clone(), written.record.clone()));
        assert_eq!(BTreeMap::from_iter(logged), records, "an entry has wrong records");
    }
}

impl Write {
    fn changes(&self) -> Zip<Iter<'_, Key>, Iter<'_, Change>> {
        self.keys.iter().zip(if let Operation::Write { changes, .. } = &self.operation {
            &changes[..]
        } else {
            &[]
        })
    }
}

impl Stay {
    fn is_with(&self, set: SetId) -> bool {
        self.set == set && !self.is_released
    }
}

impl State {
    fn time_ms(&self, key: &Key) -> u64 {
        self.times_ms[key.segment.index()]
    }

    fn value(&self, key: &Key) -> Option<&Record> {
        self.records.get(&key.name).filter(|record| record.visible(self.time_ms(key)).is_some())
    }

    fn unmet(&self, write: &Write) -> Option<Verdict> {
        write.changes().enumerate().find_map(|(at, (key, change))| {
            let why = change.unmet(self.value(key), self.time_ms(key))?;
            Some(Verdict::Unmet { at, why, version: self.value(key).map(Record::shown_version) })
        })
    }

    /// Makes the changes of a write, and also adds their records to `written`.
    fn write(&mut self, write: &Write, version: Version, written: &mut BTreeMap<Bytes, Record>) -> Verdict {
        let (mut sums, mut ttl_start_ms) = (Vec::new(), None);
        for (key, change) in write.changes().filter(|(_, change)| change.edit != Edit::Nothing) {
            let time = Time::new(self.time_ms(key), self.time_ms(key));
            let record = change.apply(self.value(key), version, time).unwrap();
            if matches!(change.edit, Edit::Increment { .. }) {
                sums.push(number(&record).unwrap());
            }
            let is_blind = change.condition.is_none() && matches!(change.edit, Edit::Put { .. });
            if record.has_new_expiry(self.value(key).filter(|_| !is_blind).and_then(|it| it.expires_at_ms)) {
                ttl_start_ms = Some(time.latest_ms);
            }
            self.store(key, record, written);
        }
        Verdict::Written { version, sums, ttl_start_ms }
    }

    fn store(&mut self, key: &Key, record: Record, written: &mut BTreeMap<Bytes, Record>) {
        let before = self.records.insert(key.name.clone(), record.clone());
        assert!(
            before.is_none_or(|before| before.version < record.version),
            "the version of a key goes back"
        );
        written.insert(key.name.clone(), record);
    }
}
