//! Schedules that random runs seldom find, or in which repair would hide a mistake.

use super::hint::{Extent, Listed, LogPosition};
use super::*;
use crate::record::Version;
use crate::testing::ring_of;

/// A watch of all keys in a ring of three. The third owner never answers.
struct Story {
    watch: Watch,
    now: Moment,
    /// The records of the first two owners, which they name only in listings.
    owners: [Vec<(&'static str, Record)>; 2],
    /// What reads return. They fail for other keys.
    quorum: BTreeMap<&'static str, Record>,
    /// The id of the owners' logs.
    log: u64,
}

fn value(hlc: u64) -> Record {
    Record::value(Version { hlc, node: 1 }, "value")
}

impl Story {
    /// All have version 1 of the key `a`.
    fn new() -> Self {
        let watch = Watch::start(Scope::Prefix("".into()), Marker::default(), Arc::new(ring_of(3, 3, 4)));
        let owners = [vec![("a", value(1))], vec![("a", value(1))]];
        Story { watch, now: Moment::ZERO, owners, quorum: [("a", value(1))].into(), log: 1 }
    }

    /// The events of the next seconds.
    fn after(&mut self, seconds: u64) -> Vec<Event> {
        let mut events = Vec::new();
        for _ in 0..seconds * 10 {
            let mut actions = Vec::new();
            self.now += Duration::from_millis(100);
            self.watch.advance(self.now, 0, 8, &mut actions);
            actions.into_iter().for_each(|action| self.carry_out(action));
            events.extend(self.watch.take_events(1 << 20).0);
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
            WatchAction::Read(number, keys) => {
                for key in keys {
                    let record = self.quorum.get(str::from_utf8(&key).unwrap()).cloned();
                    self.watch.read(number, key, record, self.now);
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
        assert_eq!(story.watch.marker.position_of(NodeId(1)), None);
        // The third owner stores it, so no further hint comes.
        story.quorum.insert("a", value(2));
        assert_eq!(story.after(2), [Event::Changed("a".into(), value(2))]);
        assert!(story.watch.marker.position_of(NodeId(1)).is_some());
    }
}

#[test]
fn key_that_was_collected_during_a_gap_is_reported_and_forgotten() {
    let (mut story, gone) = (Story::new(), Record::as_read(None, 0));
    story.after(1);
    (story.owners, story.log, story.quorum) = (Default::default(), 2, [("a", gone.clone())].into());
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
        let watch = Watch::start(Scope::Prefix("".into()), Marker::default(), layout);
        let events = Story { watch, ..Story::new() }.after(2);
        assert_eq!(events.contains(&Event::Synced), is_synced, "2 of {owners} owners answer");
    }
}
