//! Schedules that random runs seldom find, or in which repair would hide a mistake.

mod removals;

use super::hint::{Extent, Listed, LogPosition};
use super::*;
use crate::record::Version;
use crate::testing::{member, ring_of};

const TIME: Time = Time::new(0, 0);

const FIRST: SubscriberId = SubscriberId(1);
const SECOND: SubscriberId = SubscriberId(2);

/// A watch of all keys in a ring of three. Usually the third owner never answers.
struct Story {
    watch: Watch,
    now: Moment,
    /// The records of the owners that answer, which they name only in listings.
    owners: Vec<Vec<(&'static str, Record)>>,
    /// What reads return. They fail for other keys.
    quorum: BTreeMap<&'static str, Record>,
    /// The id of the owners' logs.
    log: u64,
    /// The subscriber that takes its events, and one without memory.
    reader: SubscriberId,
    starved: Option<SubscriberId>,
    /// How many keys were read.
    reads: usize,
}

fn value(hlc: u64) -> Record {
    Record::value(Version { hlc, node: 1 }, "value")
}

impl Story {
    /// All have version 1 of the key `a`.
    fn new() -> Self {
        Story::of(FIRST)
    }

    fn of(reader: SubscriberId) -> Self {
        let watch =
            Watch::start(reader, Scope::Prefix("".into()), Marker::default(), Arc::new(ring_of(3, 3, 4)));
        let owners = vec![vec![("a", value(1))]; 2];
        Story {
            watch,
            now: Moment::ZERO,
            owners,
            quorum: [("a", value(1))].into(),
            log: 1,
            reader,
            starved: None,
            reads: 0,
        }
    }

    /// The same, after two synced subscribers have come to share the watch.
    fn shared() -> Self {
        let [mut story, mut other] = [FIRST, SECOND].map(Story::of);
        story.after(1);
        assert!(!story.watch.adopt(&mut other.watch, story.now), "its own polls have to sync it");
        other.after(1);
        assert!(story.watch.adopt(&mut other.watch, story.now));
        Story { reads: 0, ..story }
    }

    /// All get a large value of `a`, which the watch finds after a gap.
    fn write(&mut self, hlc: u64) -> Event {
        let record = Record::value(Version { hlc, node: 1 }, vec![0; 100_000]);
        (self.owners, self.log) = (vec![vec![("a", record.clone())]; 2], hlc);
        self.quorum.insert("a", record.clone());
        Event::Changed("a".into(), record)
    }

    fn position(&self, of: SubscriberId) -> Option<LogPosition> {
        self.watch.subscribers[&of].marker.position_of(NodeId(1))
    }

    /// The events of the next seconds.
    fn after(&mut self, seconds: u64) -> Vec<Event> {
        let mut events = Vec::new();
        for _ in 0..seconds * 10 {
            let mut actions = Vec::new();
            self.now += Duration::from_millis(100);
            self.watch.advance(self.now, TIME, 0, 8, &mut actions);
            actions.into_iter().for_each(|action| self.carry_out(action));
            events.extend(self.watch.take_events(self.reader, 1 << 20, self.now).0);
        }
        events
    }

    fn carry_out(&mut self, action: WatchAction) {
        match action {
            WatchAction::Poll(owner, number, poll) => {
                let hints = self.owners.get(owner.0 as usize - 1).map(|records| {
                    let hints = records.iter().map(|(key, record)| Hint::of((*key).into(), record)).collect();
                    let next = LogPosition { log: self.log, changes: 0 };
                    let extent =
                        if poll.from.is_none_or(|from| from == next) { Extent::All } else { Extent::Gap };
                    let listed = poll.list_after.map(|_| Listed { hints, next: None });
                    Hints { epoch: self.watch.layout.epoch, changed: Vec::new(), next, extent, listed }
                });
                self.watch.answered(owner, number, hints, self.now);
            }
            WatchAction::Read { number, keys, .. } => {
                for key in keys {
                    let record = self.quorum.get(str::from_utf8(&key).unwrap()).cloned();
                    self.watch.read(number, key, record, self.now, |id| Some(id) != self.starved);
                    self.reads += 1;
                }
            }
        }
    }
}

#[test]
fn write_that_began_before_the_watch_is_reported_when_it_has_its_quorum() {
    for seconds in [1, 100] {
        let mut story = Story::new();
        story.owners[0] = vec![("a", value(2))];
        assert_eq!(story.after(seconds), [Event::Reset, Event::Changed("a".into(), value(1)), Event::Synced]);
        assert_eq!(story.position(FIRST), None);
        // The third owner stores it, so no further hint comes.
        story.quorum.insert("a", value(2));
        assert_eq!(story.after(2), [Event::Changed("a".into(), value(2))]);
        assert!(story.position(FIRST).is_some());
    }
}

#[test]
fn key_that_was_collected_during_a_gap_is_reported_and_forgotten() {
    let (mut story, gone) = (Story::new(), Record::as_read(None, 0));
    story.after(1);
    (story.owners, story.log, story.quorum) = (vec![Vec::new(); 2], 2, [("a", gone.clone())].into());
    assert_eq!(story.after(1), [Event::Changed("a".into(), gone)]);
    assert_eq!(story.watch.keys.bytes(), 0);
}

#[test]
fn one_unreadable_key_stalls_the_watch_while_others_are_read() {
    let mut story = Story::new();
    story.owners[0] = vec![("a", value(2)), ("b", value(1))];
    assert!(!story.after(4).contains(&Event::Synced) && !story.watch.has_stalled(story.now));
    story.after(3);
    assert!(story.watch.has_stalled(story.now));
}

/// The other half could complete a transition, and the new owners would then take writes that this half never sees.
#[test]
fn half_of_the_owners_do_not_sync_a_watch() {
    for (owners, is_synced) in [(3, true), (4, false)] {
        let layout = Arc::new(ring_of(owners.into(), owners, 4));
        let watch = Watch::start(FIRST, Scope::Prefix("".into()), Marker::default(), layout);
        let events = Story { watch, ..Story::new() }.after(2);
        assert_eq!(events.contains(&Event::Synced), is_synced, "2 of {owners} owners answer");
    }
}

#[test]
fn slow_subscriber_skips_values_and_holds_up_no_other() {
    let (mut story, mut written) = (Story::shared(), Vec::new());
    for hlc in 2..=5 {
        written.push(story.write(hlc));
        assert!(story.after(1) == written[written.len() - 1..]);
    }
    assert_eq!(story.reads, 4);
    assert!(story.watch.take_events(SECOND, 1 << 20, story.now).0 == written[..1]);
    assert_eq!([FIRST, SECOND].map(|id| story.position(id).unwrap().log), [5, 1]);
    story.reader = SECOND;
    assert!(story.after(1) == written[3..]);
    assert_eq!(story.position(SECOND), story.position(FIRST));
    assert_eq!([FIRST, SECOND].map(|id| story.watch.missed_bytes(id)), [0, 0]);
}

#[test]
fn marker_moves_on_for_a_subscriber_that_is_always_behind() {
    let mut story = Story::shared();
    for hlc in 2..=20 {
        story.write(hlc);
        story.after(1);
        if hlc % 4 == 0 {
            story.watch.take_events(SECOND, 1 << 20, story.now);
            assert!(story.watch.subscribers[&SECOND].is_behind());
        }
    }
    assert_eq!(story.position(SECOND).unwrap().log, 16);
}

#[test]
fn subscriber_without_memory_ends_alone() {
    let mut story = Story { starved: Some(SECOND), ..Story::shared() };
    let written = story.write(2);
    assert!(story.after(4) == [written] && !story.watch.is_starved(SECOND));
    assert!(story.after(3).is_empty() && story.watch.is_starved(SECOND));
    assert!(!story.watch.is_starved(FIRST) && !story.watch.has_stalled(story.now));
}

#[test]
fn missed_key_arrives_even_if_other_changes_fill_the_queue_first() {
    let mut story = Story::shared();
    story.write(2);
    story.after(1);
    let missed = story.write(3);
    story.after(1);
    story.watch.take_events(SECOND, 1 << 20, story.now);
    let other = Event::Changed("b".into(), story.quorum["a"].clone());
    story.watch.subscribers.get_mut(&SECOND).unwrap().push(other.clone());
    story.after(1);
    assert!(story.watch.take_events(SECOND, 1 << 20, story.now).0 == [other, missed]);
}

#[test]
fn resumed_watches_are_shared_without_reads_unless_the_joining_one_began_first() {
    let marker = Story::shared().watch.marker().unwrap();
    for (seconds, reads) in [(2, 0), (0, 1)] {
        let [mut story, mut other] = [(FIRST, 1), (SECOND, seconds)].map(|(id, seconds)| {
            let watch =
                Watch::start(id, Scope::Prefix("".into()), marker.clone(), Arc::new(ring_of(3, 3, 4)));
            Story { watch, now: Moment::from_secs(seconds), ..Story::of(id) }
        });
        assert_eq!([story.after(3), other.after(1)], [[Event::Synced], [Event::Synced]]);
        assert!(story.watch.adopt(&mut other.watch, story.now));
        assert_eq!((story.after(1), story.watch.has_events(SECOND), story.reads), (vec![], false, reads));
    }
}

#[test]
fn subscriber_gets_no_older_value_from_a_read_that_began_before_it_joined() {
    let events = || {
        let ([mut story, mut other], mut actions) = ([FIRST, SECOND].map(Story::of), Vec::new());
        story.after(1);
        story.watch.keys.read_again(&(story.watch.layout.segment(b"a"), "a".into()), story.now);
        story.watch.advance(story.now, TIME, 0, 8, &mut actions);
        other.write(2);
        other.after(1);
        assert!(story.watch.adopt(&mut other.watch, story.now));
        actions.into_iter().for_each(|action| story.carry_out(action));
        story.write(2);
        Story { reader: SECOND, ..story }.after(1).len()
    };
    assert_eq!(events(), 0);
    crate::mutants::plant(Some(Mutant::ReadFromBeforeJoining));
    assert_eq!(events(), 2, "this test would not notice the mistake");
    crate::mutants::plant(None);
}

/// Tombstones that fill a long listing.
fn deleted_keys() -> Vec<(&'static str, Record)> {
    let tombstone = Record::tombstone(Version { hlc: 2, node: 1 });
    (0..=SHORT_LISTING).map(|key| (&*key.to_string().leak(), tombstone.clone())).collect()
}

#[test]
fn keys_that_all_owners_have_deleted_are_not_read() {
    let mut story = Story { owners: vec![deleted_keys(); 3], ..Story::new() };
    assert_eq!((story.after(1), story.reads), (vec![Event::Reset, Event::Synced], 0));
}

/// The second owner has missed the put, and only the first has got the delete. The third still has the value.
#[test]
fn key_that_one_owner_has_deleted_is_read() {
    let is_reported = || {
        let mut story = Story::new();
        (story.owners, story.quorum) =
            (vec![deleted_keys(), Vec::new()], deleted_keys().into_iter().collect());
        story.quorum.insert("0", value(1));
        story.after(3).contains(&Event::Changed("0".into(), value(1)))
    };
    assert!(is_reported());
    crate::mutants::plant(Some(Mutant::TombstoneOfOneTrusted));
    assert!(!is_reported(), "this test would not notice the mistake");
    crate::mutants::plant(None);
}

#[test]
fn a_watch_needs_the_old_owners_until_the_move_has_ended() {
    let growing = |layout: Layout| layout.dual(&[2, 3].map(member), &BTreeSet::new()).unwrap();
    let sizes = |layout: &Layout| {
        let (read_sets, _) = owners(&Scope::Prefix("".into()), layout);
        Vec::from_iter(read_sets.iter().map(|owners| owners.len()))
    };
    let dual = growing(ring_of(1, 3, 1));
    assert_eq!(sizes(&dual), [1]);
    assert_eq!(sizes(&dual.read_new()), [1, 3]);
    assert_eq!(sizes(&dual.read_new().settled()), [3]);
    crate::mutants::plant(Some(Mutant::WatchIgnoresOldSet));
    assert_eq!(sizes(&dual.read_new()), [3], "this test would not notice the mistake");
}
