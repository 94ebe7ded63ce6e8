//! Probes: how long the links take that carry the records, and which of them are broken.
//!
//! Gossip has small messages and a connection of its own, so it may work while no record arrives. Each node therefore
//! sends *probes* through its links to the other owners of its segments. A probe has several packets, and waits in the
//! same queue as small records. So it notices a distant node, a narrow link, and one that drops large packets. Large
//! records have a queue of their own, so a link also fails while a queue overflows.
//!
//! The node publishes what it finds in its [`Vitals`](super::census::Vitals). Routing follows that, so a time is
//! published only after a large change. A longer time also has to last for some seconds.

use super::layout::Layout;
use super::node::{Liveness, Moment, NodeId};
use super::reachability::Reachability;
use crate::mutants::{Mutant, planted};
use crate::round_trips::RoundTrips;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A probe fails after this time. It is also the longest round trip that is published.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// How often a node probes the next of its links.
const TURN: Duration = Duration::from_secs(1);

/// How often it also probes each link that seems to have changed.
pub const AGAIN: Duration = Duration::from_millis(250);

/// The size of a probe: three usual packets.
pub const PROBE_BYTES: usize = 4 << 10;

/// After a failure, a probe is so many times as large. It then exceeds a jumbo frame, and still fits TCP's first window.
const AFTER_FAILURE: usize = 3;

/// Shorter round trips are not published. A busy machine can take this long.
const SLOW: Duration = Duration::from_millis(10);

/// A busy machine can also add up to this much to all probes of a few seconds. So a smaller increase is published only
/// when it has lasted for [`LASTING`].
const LOAD: Duration = Duration::from_millis(100);

/// With the two seconds until the first probe, a ring of three still adapts within ten.
const LASTING: Duration = Duration::from_secs(7);

/// For this long after a queue has overflowed, a probe that passes doesn't show that the link works. A single burst is
/// forgotten before its link can count as broken.
const AFTER_OVERFLOW: Duration = Duration::from_secs(2);

/// The most slow links that a node lists. Each of its gossip messages has the list.
pub const MOST_SLOW: usize = 256;

/// What a node says about its links.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LinkReport {
    /// The round trips of the slow ones, in whole milliseconds.
    pub slow: BTreeMap<NodeId, Duration>,
    /// The members that no probe reaches, although they are not down.
    pub broken: BTreeSet<NodeId>,
}

/// A probe to send. [`Prober::ended`] has to follow within [`PROBE_TIMEOUT`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Probe {
    /// The node.
    pub to: NodeId,
    /// Its size, as a multiple of [`PROBE_BYTES`].
    pub parts: usize,
}

/// See the module's documentation.
#[derive(Debug, Default)]
pub struct Prober {
    links: BTreeMap<NodeId, Link>,
    reachability: Reachability,
    next_turn: Moment,
}

#[derive(Debug, Default)]
struct Link {
    round_trips: RoundTrips,
    /// Zero unless it is slow.
    published: Duration,
    /// Whether the last probe has agreed with that.
    is_confirmed: bool,
    /// Since when all probes have taken far longer than that.
    longer_since: Option<Moment>,
    /// See [`AFTER_OVERFLOW`].
    overflows_until: Moment,
    sent_at: Moment,
    is_probed: bool,
}

impl Prober {
    /// Takes the links of the node `me` from a layout.
    pub fn install(&mut self, layout: &Layout, me: NodeId) {
        let own = layout.segments.all().filter(|segment| layout.slot(me, *segment).is_some());
        let mut others = BTreeSet::new();
        for set in own.flat_map(|segment| layout.owner_sets(segment)) {
            others.extend(set.owners().iter().filter(|id| **id != me));
        }
        self.links = others.into_iter().map(|id| (id, self.links.remove(&id).unwrap_or_default())).collect();
    }

    /// Returns the probes that are due. To be called at least once in [`AGAIN`].
    pub fn tick(&mut self, now: Moment, liveness: &dyn Fn(NodeId) -> Liveness) -> Vec<Probe> {
        self.reachability.forget(|id| !self.links.contains_key(&id) || liveness(id) == Liveness::Down);
        // The probes of a node that hangs time out, so its link seems slow. It gets a probe as soon as the node is back.
        for (_, link) in self.links.iter_mut().filter(|(id, _)| liveness(**id) == Liveness::Down) {
            link.is_confirmed = false;
        }
        let failing = BTreeSet::from_iter(self.reachability.failing());
        let free =
            self.links.iter_mut().filter(|(id, link)| !link.is_probed && liveness(**id) != Liveness::Down);
        let mut free = Vec::from_iter(free);
        free.sort_by_key(|(_, link)| link.sent_at);
        let mut probes = Vec::new();
        for (&to, link) in free {
            let is_failing = failing.contains(&to);
            if now >= self.next_turn {
                self.next_turn = now + TURN;
            } else if link.is_confirmed && !is_failing || now < link.sent_at + AGAIN {
                continue;
            }
            (link.sent_at, link.is_probed) = (now, true);
            probes.push(Probe { to, parts: if is_failing { AFTER_FAILURE } else { 1 } });
        }
        probes
    }

    /// A probe was answered, or has failed. `liveness` is what gossip knows of the node.
    pub fn ended(&mut self, to: NodeId, is_answered: bool, liveness: Liveness, now: Moment) {
        let Some(link) = self.links.get_mut(&to).filter(|link| link.is_probed) else { return };
        link.is_probed = false;
        let took = PROBE_TIMEOUT.min(now - link.sent_at);
        // A connection that is refused says nothing about the distance.
        if is_answered || took == PROBE_TIMEOUT {
            link.measured(took, now);
        }
        match is_answered {
            true if now < link.overflows_until => {}
            true => self.reachability.answered(to),
            false => self.failed(to, liveness, now),
        }
    }

    /// The link to a node has lost something. It is failing until a probe passes.
    pub fn failed(&mut self, to: NodeId, liveness: Liveness, now: Moment) {
        if !planted(Mutant::BrokenLinkIgnored) {
            self.reachability.failed(to, liveness, now);
        }
    }

    /// A record for a node was not sent, because the queue of its link was full.
    pub fn overflowed(&mut self, to: NodeId, liveness: Liveness, now: Moment) {
        let Some(link) = self.links.get_mut(&to) else { return };
        if !planted(Mutant::OverflowIgnored) {
            link.overflows_until = now + AFTER_OVERFLOW;
        }
        self.failed(to, liveness, now);
    }

    /// What the node publishes.
    pub fn report(&self) -> LinkReport {
        let slow = self.links.iter().map(|(id, link)| (*id, link.published)).filter(|(_, it)| !it.is_zero());
        LinkReport { slow: slow.take(MOST_SLOW).collect(), broken: self.reachability.unreachable() }
    }
}

impl Link {
    fn measured(&mut self, took: Duration, now: Moment) {
        self.round_trips.measured(took, now);
        let mut shortest = self.round_trips.shortest();
        if planted(Mutant::LoadCountsAsDistance) {
            shortest = Some(took);
        }
        let is_longer = took > self.published && self.differs_from(took);
        self.longer_since = is_longer.then(|| self.longer_since.unwrap_or(now));
        let has_lasted = self.longer_since.is_some_and(|since| now >= since + LASTING);
        let may_be_load = |it: &_| !has_lasted && (self.published..self.published + LOAD).contains(it);
        if let Some(shortest) = shortest.filter(|it| self.differs_from(*it) && !may_be_load(it)) {
            self.longer_since = None;
            let in_ms = Duration::from_millis(shortest.as_millis() as u64);
            self.published = if shortest < SLOW { Duration::ZERO } else { in_ms };
        }
        self.is_confirmed = !self.differs_from(took);
    }

    fn differs_from(&self, took: Duration) -> bool {
        is_far_longer(self.published, took) || took >= SLOW && is_far_longer(took, self.published)
    }
}

/// Whether one round trip is longer than another by more than the precision of the published ones.
pub(crate) fn is_far_longer(one: Duration, other: Duration) -> bool {
    one > other + other / 2
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::ring_of;

    const FAR: NodeId = NodeId(3);

    /// Node 1 of three. Its link to node 2 takes no time.
    struct Probing {
        prober: Prober,
        now_ms: u64,
        on_the_way: Vec<(NodeId, u64, bool)>,
        sent: Vec<Probe>,
    }

    impl Probing {
        fn new() -> Self {
            let mut prober = Prober::default();
            prober.install(&ring_of(3, 3, 8), NodeId(1));
            let mut it = Probing { prober, now_ms: 0, on_the_way: Vec::new(), sent: Vec::new() };
            it.run(5, 0, Liveness::Up);
            it
        }

        /// Runs for some seconds with this round trip to [`FAR`], and returns the one that is published then.
        fn run(&mut self, seconds: u64, round_trip_ms: u64, liveness: Liveness) -> Option<u128> {
            self.sent.clear();
            for now_ms in self.now_ms..self.now_ms + 1000 * seconds {
                let now = Moment::from_millis(now_ms);
                for probe in self.prober.tick(now, &|id| if id == FAR { liveness } else { Liveness::Up }) {
                    let took = if probe.to == FAR { round_trip_ms } else { 0 };
                    self.on_the_way.push((probe.to, now_ms + took.min(1000), took < 1000));
                    self.sent.push(probe);
                }
                for (to, _, is_answered) in self.on_the_way.extract_if(.., |it| it.1 == now_ms) {
                    self.prober.ended(to, is_answered, liveness, now);
                }
            }
            self.now_ms += 1000 * seconds;
            self.prober.report().slow.get(&FAR).map(Duration::as_millis)
        }
    }

    #[test]
    fn a_time_is_published_after_a_large_change_that_lasts() {
        let mut it = Probing::new();
        let steps = [(9, 9), (1, 500), (3, 0), (7, 100), (9, 140), (9, 70), (10, 160), (3, 100), (3, 1)];
        let published = steps.map(|(seconds, ms)| it.run(seconds, ms, Liveness::Up).unwrap_or(0));
        assert_eq!(published, [0, 0, 0, 100, 100, 100, 160, 100, 0]);
    }

    #[test]
    fn a_small_increase_has_to_last_longer() {
        let mut it = Probing::new();
        let published =
            [(6, 30), (1, 1), (6, 30), (4, 30)].map(|(seconds, ms)| it.run(seconds, ms, Liveness::Up));
        assert_eq!(published, [None, None, None, Some(30)]);
    }

    #[test]
    fn a_node_that_is_back_gets_a_probe_out_of_turn() {
        let mut it = Probing::new();
        assert_eq!(it.run(8, u64::MAX, Liveness::Up), Some(1000));
        it.run(2, u64::MAX, Liveness::Down);
        it.prober.next_turn = Moment::MAX;
        assert_eq!(it.run(1, 0, Liveness::Up), None);
    }

    #[test]
    fn links_that_stay_the_same_cost_one_probe_a_second() {
        let mut it = Probing::new();
        it.run(10, 100, Liveness::Up);
        it.run(10, 100, Liveness::Up);
        assert_eq!(it.sent.len(), 10);
    }

    #[test]
    fn a_link_is_broken_until_a_larger_probe_passes_or_its_node_is_down() {
        for (liveness, parts) in [(Liveness::Up, Some(AFTER_FAILURE)), (Liveness::Down, None)] {
            let mut it = Probing::new();
            assert_eq!(it.run(8, u64::MAX, Liveness::Up), Some(1000));
            assert_eq!(it.prober.report().broken, [FAR].into());
            it.run(2, 0, liveness);
            assert_eq!(it.sent.iter().find(|it| it.to == FAR).map(|it| it.parts), parts);
            assert_eq!(it.prober.report().broken, [].into());
        }
    }

    #[test]
    fn only_the_other_owners_of_own_segments_are_probed() {
        let mut prober = Prober::default();
        prober.install(&ring_of(3, 1, 8), NodeId(1));
        assert_eq!(prober.tick(TURN, &|_| Liveness::Up), []);
    }
}
