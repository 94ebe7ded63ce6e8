//! Keys that come and go before a watch [with all removals](Watch::with_all_removals) reads them.

use super::*;
use crate::request::change::renewed;

/// The ring's time when a story begins.
const START_MS: u64 = 1_000_000;

const STEP: Duration = Duration::from_millis(100);

/// Three owners with their logs of changes.
#[derive(Default)]
struct Ring {
    now: Moment,
    /// What reads find, and what the owners list.
    records: BTreeMap<Bytes, Record>,
    logs: [Vec<Hint>; 3],
    /// The id of the logs.
    log: u64,
    writes: u64,
    reads: usize,
    /// The subscriber that has no memory for events.
    starved: Option<SubscriberId>,
    /// How far the clocks, and so the versions, are ahead of the ring's time.
    step_ms: u64,
}

impl Ring {
    fn now_ms(&self) -> u64 {
        START_MS + self.now.as_millis() as u64
    }

    fn next_version(&mut self) -> Version {
        self.writes += 1;
        Version { node: self.writes, ..Version::first_at(self.now_ms() + self.step_ms) }
    }

    /// Stores a record at the first two owners.
    fn store(&mut self, key: &str, record: Record) {
        let key = Bytes::copy_from_slice(key.as_bytes());
        for log in &mut self.logs[..2] {
            log.push(Hint::of(key.clone(), &record));
        }
        self.records.insert(key, record);
    }

    fn delete(&mut self, key: &str) {
        let version = self.next_version();
        self.store(key, Record::tombstone(version));
    }

    fn put(&mut self, key: &str, ttl_ms: u64) {
        let record = Record::value(self.next_version(), "value");
        self.store(key, Record { expires_at_ms: Some(self.now_ms() + ttl_ms), ..record });
    }

    /// A conditional write that changes nothing.
    fn renew(&mut self, key: &str) {
        let version = self.next_version();
        self.store(key, renewed(self.records.get(key.as_bytes()), version));
    }

    /// The third owner gets all records.
    fn repair(&mut self) {
        self.logs[2].extend(self.records.iter().map(|(key, record)| Hint::of(key.clone(), record)));
    }

    fn collect(&mut self, key: &'static str) {
        let version = self.records.remove(key.as_bytes()).unwrap().version;
        for log in &mut self.logs {
            log.push(Hint { key: key.into(), version, kind: HintKind::Collected });
        }
    }

    /// All owners lose their logs, so the watch lists their records again.
    fn restart(&mut self) {
        self.logs = Default::default();
        self.log += 1;
    }

    /// A watch that has reported all that is there.
    fn synced_watch(&mut self, subscriber: SubscriberId) -> Watch {
        let mut watch = new_watch(subscriber).with_all_removals();
        self.run(&mut watch, subscriber, 1);
        assert!(watch.may_join());
        watch
    }

    /// The changes that a subscriber gets in the next seconds.
    fn run(&mut self, watch: &mut Watch, subscriber: SubscriberId, seconds: u32) -> Vec<String> {
        let mut changes = Vec::new();
        for _ in 0..seconds * 10 {
            self.now += STEP;
            for action in self.advance(watch) {
                self.carry_out(watch, action);
            }
            for event in watch.take_events(subscriber, 1 << 20, self.now).0 {
                changes.extend(describe(event));
            }
            assert_eq!(watch.check(), Ok(()));
        }
        changes.sort();
        changes
    }

    fn advance(&self, watch: &mut Watch) -> Vec<WatchAction> {
        let mut actions = Vec::new();
        let time = Time { step_ms: self.step_ms, ..Time::new(self.now_ms(), self.now_ms()) };
        watch.advance(self.now, time, 0, 256, &mut actions);
        actions
    }

    fn carry_out(&mut self, watch: &mut Watch, action: WatchAction) {
        match action {
            WatchAction::Poll(owner, number, poll) => {
                let hints = self.hints(owner, &poll, watch.layout.epoch);
                watch.answered(owner, number, Some(hints), self.now);
            }
            WatchAction::Read { number, keys, .. } => {
                for key in keys {
                    let record = Record::as_read(self.records.get(&key).cloned(), self.now_ms());
                    watch.read(number, key, Some(record), self.now, |id| Some(id) != self.starved);
                    self.reads += 1;
                }
            }
        }
    }

    /// An answer has one change, so a backlog takes a while.
    fn hints(&self, owner: NodeId, poll: &Poll, epoch: Epoch) -> Hints {
        let log = &self.logs[owner.0 as usize - 1];
        let end = LogPosition { log: self.log, changes: log.len() as u64 };
        let from = poll.from.unwrap_or(end);
        if from.log != self.log {
            return Hints { epoch, changed: Vec::new(), next: end, extent: Extent::Gap, listed: None };
        }
        let changed = Vec::from_iter(log.get(from.changes as usize).cloned());
        let next = LogPosition { changes: from.changes + changed.len() as u64, ..from };
        let extent = if next == end { Extent::All } else { Extent::Part };
        let all = self.records.iter().map(|(key, record)| Hint::of(key.clone(), record));
        let lists = poll.list_after.is_some() && extent == Extent::All;
        let listed = lists.then(|| Listed { hints: all.collect(), next: None });
        Hints { epoch, changed, next, extent, listed }
    }
}

fn new_watch(subscriber: SubscriberId) -> Watch {
    Watch::start(subscriber, Scope::Prefix("".into()), Marker::default(), Arc::new(ring_of(3, 3, 4)))
}

fn describe(event: Event) -> Option<String> {
    let Event::Changed(key, record) = event else { return None };
    let what = match (record.value, record.expires_at_ms) {
        (Some(_), _) => "stored",
        (None, Some(_)) => "expired",
        (None, None) => "deleted",
    };
    Some(format!("{} {what}", key.escape_ascii()))
}

const NO_CHANGES: [&str; 0] = [];

#[test]
fn only_a_watch_with_all_removals_reports_a_key_that_it_has_never_seen() {
    let mut ring = Ring::default();
    let mut watch = ring.synced_watch(FIRST);
    let mut of_values = new_watch(SECOND);
    ring.run(&mut of_values, SECOND, 1);
    ring.put("a", 1);
    ring.put("b", 60_000);
    ring.delete("b");
    assert_eq!(ring.run(&mut watch, FIRST, 1), ["a expired", "b deleted"]);
    assert_eq!(ring.run(&mut of_values, SECOND, 1), NO_CHANGES);
}

#[test]
fn removal_is_reported_once_however_often_owners_name_it() {
    for seconds in [1, 60] {
        let mut ring = Ring::default();
        let mut watch = ring.synced_watch(FIRST);
        ring.put("seen", 1_500);
        assert_eq!(ring.run(&mut watch, FIRST, 1), ["seen stored"]);
        ring.put("a", 1);
        ring.delete("b");
        assert_eq!(ring.run(&mut watch, FIRST, seconds), ["a expired", "b deleted", "seen expired"]);
        ring.repair();
        assert_eq!(ring.run(&mut watch, FIRST, 1), NO_CHANGES);
        ring.renew("a");
        ring.renew("b");
        assert_eq!(ring.run(&mut watch, FIRST, 1), NO_CHANGES);
        ring.restart();
        assert_eq!(ring.run(&mut watch, FIRST, 1), NO_CHANGES);
        ring.collect("b");
        assert_eq!(ring.run(&mut watch, FIRST, 1), NO_CHANGES);
        ring.put("a", 1);
        assert_eq!(ring.run(&mut watch, FIRST, 1), ["a expired"], "the next removal is a new one");
    }
}

#[test]
fn old_removals_take_no_memory() {
    let mut ring = Ring::default();
    let mut watch = ring.synced_watch(FIRST);
    ring.delete("a");
    ring.run(&mut watch, FIRST, 1);
    assert!(watch.keys.bytes() > 0);
    ring.run(&mut watch, FIRST, 15);
    assert_eq!(watch.keys.bytes(), 0);
}

#[test]
fn write_that_finds_no_record_and_changes_nothing_has_no_event() {
    let mut ring = Ring::default();
    let mut watch = ring.synced_watch(FIRST);
    for _ in 0..2 {
        ring.renew("absent");
        assert_eq!(ring.run(&mut watch, FIRST, 1), NO_CHANGES);
    }
}

#[test]
fn removal_during_a_long_pause_is_reported_after_a_backlog_or_a_gap() {
    for has_gap in [false, true] {
        let mut ring = Ring::default();
        let mut watch = ring.synced_watch(FIRST);
        for _ in 0..50 {
            ring.renew("absent");
        }
        ring.put("a", 1_000);
        ring.now += Duration::from_secs(3_600);
        if has_gap {
            ring.restart();
        }
        assert!(ring.run(&mut watch, FIRST, 10).contains(&"a expired".into()));
    }
}

#[test]
fn removal_that_is_collected_before_its_read_is_reported() {
    let mut ring = Ring::default();
    let mut watch = ring.synced_watch(FIRST);
    ring.delete("a");
    ring.collect("a");
    assert_eq!(ring.run(&mut watch, FIRST, 1), ["a deleted"]);
}

#[test]
fn long_listing_reads_only_the_tombstones_after_the_horizon() {
    for step_ms in [0, 1_800_000] {
        let mut ring = Ring { step_ms, ..Ring::default() };
        for key in 0..=SHORT_LISTING {
            ring.delete(&key.to_string());
        }
        ring.now += Duration::from_secs(5);
        ring.delete("recent");
        let mut watch = ring.synced_watch(FIRST);
        assert_eq!(ring.reads, 1);
        ring.repair();
        assert_eq!(ring.run(&mut watch, FIRST, 20), NO_CHANGES);
    }
}

#[test]
fn subscriber_that_joins_gets_each_removal_once() {
    let mut ring = Ring::default();
    let mut shared = ring.synced_watch(FIRST);
    let mut own = ring.synced_watch(SECOND);
    ring.delete("shared");
    assert_eq!(ring.run(&mut shared, FIRST, 1), ["shared deleted"]);
    assert!(shared.adopt(&mut own, ring.now));
    assert_eq!(ring.run(&mut shared, SECOND, 1), ["shared deleted"], "its own watch was behind");
    assert_eq!(ring.run(&mut shared, FIRST, 1), NO_CHANGES);
}

#[test]
fn subscriber_that_joins_gets_no_removal_again_from_a_watch_that_is_behind() {
    let mut ring = Ring::default();
    let mut shared = ring.synced_watch(FIRST);
    let mut own = ring.synced_watch(SECOND);
    // This read finds nothing, and ends after the join.
    let at = (shared.layout.segment(b"a"), Bytes::from("a"));
    shared.keys.read_again(&at, ring.now);
    let actions = ring.advance(&mut shared);
    ring.delete("a");
    assert_eq!(ring.run(&mut own, SECOND, 1), ["a deleted"]);
    assert!(shared.adopt(&mut own, ring.now));
    for action in actions {
        match action {
            WatchAction::Read { number, .. } => {
                shared.read(number, "a".into(), Some(Record::as_read(None, 0)), ring.now, |_| true);
            }
            poll => ring.carry_out(&mut shared, poll),
        }
    }
    assert_eq!(ring.run(&mut shared, SECOND, 1), NO_CHANGES);
    assert_eq!(ring.run(&mut shared, FIRST, 1), ["a deleted"]);
}

#[test]
fn subscriber_that_has_missed_a_value_gets_its_removal() {
    let mut ring = Ring::default();
    let mut shared = ring.synced_watch(FIRST);
    let mut own = ring.synced_watch(SECOND);
    assert!(shared.adopt(&mut own, ring.now));
    ring.starved = Some(SECOND);
    ring.put("a", 1_500);
    assert_eq!(ring.run(&mut shared, FIRST, 2), ["a expired", "a stored"]);
    ring.collect("a");
    ring.starved = None;
    assert_eq!(ring.run(&mut shared, SECOND, 1), ["a deleted"]);
    assert_eq!(ring.run(&mut shared, FIRST, 1), NO_CHANGES);
}
