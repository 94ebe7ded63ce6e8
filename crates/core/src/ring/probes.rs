//! Probes: how long the links take that carry the records, and which of them are broken.
//!
//! Gossip has small messages, so it may work while no record arrives. Each node therefore sends *probes* to the other
//! owners of its segments. A probe has several packets, so it notices a distant node, a narrow link, and one that drops
//! large packets. It has a connection of its own, because behind the node's records it would measure their load.
//!
//! A link fails while no probe is answered, not even late, and while its queue overflows. A link *lags* if its records
//! take far longer than its probes. While most links of a node lag, the cause is its load. Then an overflow doesn't
//! count, and neither does a small increase of a round trip. A leader's followers see that increase, too, but not the
//! load. So the node reports it.
//!
//! The node publishes what it finds in its [`Vitals`](super::census::Vitals). Routing follows that, so a time is
//! published only after a large change. A longer time also has to last for some seconds.
//!
//! However many links seem to change, a node sends one probe in [`AGAIN`], and on average one call with its report.

use super::layout::Layout;
use super::node::{Liveness, Moment, NodeId};
use super::reachability::{Reachability, UNREACHABLE_AFTER};
use crate::mutants::{Mutant, planted};
use crate::round_trips::RoundTrips;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The longest round trip that is published. A probe that takes longer is overdue.
pub const LONGEST: Duration = Duration::from_secs(1);

/// The answer to a probe counts for this long. Its link is broken by then.
pub const PROBE_TIMEOUT: Duration = LONGEST.saturating_add(UNREACHABLE_AFTER);

/// How often a node probes the next of its links.
const TURN: Duration = Duration::from_secs(1);

/// How often it probes the next of those that seem to have changed.
pub const AGAIN: Duration = Duration::from_millis(250);

/// The size of a probe: three usual packets.
pub const PROBE_BYTES: usize = 4 << 10;

/// After a failure, a probe is so many times as large. It then exceeds a jumbo frame, and still fits TCP's first window.
const AFTER_FAILURE: usize = 3;

/// Shorter round trips are not published. A busy machine can take this long.
const SLOW: Duration = Duration::from_millis(10);

/// A busy machine can also add up to this much to all probes of a few seconds. So a smaller increase is published only
/// when it has lasted for [`LASTING`].
pub(crate) const LOAD: Duration = Duration::from_millis(100);

/// With the two seconds until the first probe, a ring of three still adapts within ten.
const LASTING: Duration = Duration::from_secs(7);

/// For this long after a queue has overflowed, a probe that passes doesn't show that the link works. A single burst is
/// forgotten before its link can count as broken.
const AFTER_OVERFLOW: Duration = Duration::from_secs(2);

/// Records lag if they take twice as long as probes, plus this time for the disk.
const DISK: Duration = Duration::from_millis(20);

/// A link lags if its records have done so for most of this time.
const LAG_WINDOW: Duration = Duration::from_secs(2);

/// For this long after most links have lagged, an overflow doesn't count. Their queues don't drain at the same time: a
/// new leader sends one follower much more than another.
const AFTER_LOAD: Duration = Duration::from_secs(5);

/// The most slow links that a node lists. Each of its gossip messages has the list.
pub const MOST_SLOW: usize = 256;

/// What a node says about its links.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LinkReport {
    /// The round trips of the slow ones, in whole milliseconds.
    pub slow: BTreeMap<NodeId, Duration>,
    /// The members that no probe reaches, although they are not down.
    pub broken: BTreeSet<NodeId>,
    /// Whether most of them have lately lagged.
    pub is_loaded: bool,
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
    ticked_at: Moment,
    /// See [`AFTER_LOAD`].
    drains_until: Moment,
    next_turn: Moment,
    next_probe: Moment,
    report: LinkReport,
    /// The node calls all members with a new report, so the pause between two grows with their number.
    report_pause: Duration,
    next_report: Moment,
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
    /// Grows while its records lag, up to [`LAG_WINDOW`], and shrinks otherwise.
    lag: Duration,
    /// Whether its queue has overflowed since the last tick.
    has_overflowed: bool,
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
        self.report_pause = AGAIN * layout.members.len().saturating_sub(1) as u32;
    }

    /// Returns the probe that is due. To be called at least once in [`AGAIN`]. `records_take` is how long the
    /// records of a link wait for their answers now, and zero if none waits.
    pub fn tick(
        &mut self,
        now: Moment,
        liveness: &dyn Fn(NodeId) -> Liveness,
        records_take: &dyn Fn(NodeId) -> Duration,
    ) -> Option<Probe> {
        self.reachability.forget(|id| !self.links.contains_key(&id) || liveness(id) == Liveness::Down);
        let live = Vec::from_iter(self.links.keys().copied().filter(|id| liveness(*id) != Liveness::Down));
        let passed = now.saturating_sub(std::mem::replace(&mut self.ticked_at, now));
        self.links.iter_mut().for_each(|(id, link)| link.records_took(records_take(*id), passed));
        let lagging = live.iter().filter(|id| self.links[id].lag > LAG_WINDOW / 2).count();
        let is_loaded = 2 * lagging > live.len() && !planted(Mutant::LoadBreaksLinks);
        if is_loaded {
            self.drains_until = now + AFTER_LOAD;
        }
        let mut may_be_load = now < self.drains_until;
        if planted(Mutant::LoadForgottenAtOnce) {
            may_be_load = is_loaded;
        }
        let mut failed = Vec::new();
        for (&to, link) in &mut self.links {
            link.longer_since.take_if(|_| is_loaded);
            let overflows = std::mem::take(&mut link.has_overflowed) && !may_be_load;
            if overflows && !planted(Mutant::OverflowIgnored) {
                link.overflows_until = now + AFTER_OVERFLOW;
            }
            let is_overdue = link.is_probed && now >= link.sent_at + LONGEST;
            if is_overdue {
                link.measured(LONGEST, now);
            }
            // The link of a node that hangs seems slow. It gets a probe as soon as the node is back.
            link.is_confirmed &= liveness(to) != Liveness::Down;
            failed.extend((overflows || is_overdue).then_some(to));
        }
        failed.into_iter().for_each(|to| self.failed(to, liveness(to), now));
        self.next_probe(&live, now)
    }

    fn next_probe(&mut self, live: &[NodeId], now: Moment) -> Option<Probe> {
        let (is_turn, failing) = (now >= self.next_turn, BTreeSet::from_iter(self.reachability.failing()));
        let is_due = |id: &NodeId, link: &Link| is_turn || !link.is_confirmed || failing.contains(id);
        let free =
            self.links.iter_mut().filter(|(id, link)| !link.is_probed && live.binary_search(id).is_ok());
        let (&to, link) = free
            .filter(|(id, link)| now >= self.next_probe && is_due(id, link))
            .min_by_key(|(id, link)| (!is_turn && !failing.contains(id), link.sent_at))?;
        // Not from now, or a tick that is a little late would make the next one too early.
        self.next_probe = (self.next_probe + AGAIN).max(now + AGAIN / 2);
        if is_turn {
            self.next_turn = now + TURN;
        }
        (link.sent_at, link.is_probed) = (now, true);
        Some(Probe { to, parts: if failing.contains(&to) { AFTER_FAILURE } else { 1 } })
    }

    /// A probe was answered, or has failed. `liveness` is what gossip knows of the node.
    pub fn ended(&mut self, to: NodeId, is_answered: bool, liveness: Liveness, now: Moment) {
        let Some(link) = self.links.get_mut(&to).filter(|link| link.is_probed) else { return };
        link.is_probed = false;
        // A connection that is refused says nothing about the distance.
        if is_answered {
            link.measured(LONGEST.min(now - link.sent_at), now);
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
    pub fn overflowed(&mut self, to: NodeId) {
        self.links.entry(to).and_modify(|link| link.has_overflowed = true);
    }

    /// What the node publishes.
    pub fn report(&mut self, now: Moment) -> LinkReport {
        let slow = self.links.iter().map(|(id, link)| (*id, link.published)).filter(|(_, it)| !it.is_zero());
        let found = LinkReport {
            slow: slow.take(MOST_SLOW).collect(),
            broken: self.reachability.unreachable(),
            is_loaded: now < self.drains_until,
        };
        if found != self.report && now >= self.next_report {
            (self.report, self.next_report) = (found, now + self.report_pause);
        }
        self.report.clone()
    }
}

impl Link {
    fn records_took(&mut self, took: Duration, passed: Duration) {
        self.lag = match took > 2 * self.round_trips.shortest().unwrap_or_default() + DISK {
            true => LAG_WINDOW.min(self.lag + passed),
            false => self.lag.saturating_sub(passed),
        };
    }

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
    use crate::mutants::plant;
    use crate::testing::ring_of;

    const FAR: NodeId = NodeId(3);

    /// Node 1 of three. Its link to node 2 takes no time.
    struct Probing {
        prober: Prober,
        now_ms: u64,
        on_the_way: Vec<(NodeId, u64, bool)>,
        sent: Vec<Probe>,
        overflowing: Vec<NodeId>,
    }

    impl Probing {
        fn new() -> Self {
            let mut prober = Prober::default();
            prober.install(&ring_of(3, 3, 8), NodeId(1));
            let (on_the_way, sent, overflowing) = Default::default();
            let mut it = Probing { prober, now_ms: 0, on_the_way, sent, overflowing };
            it.run(5, 0, Liveness::Up);
            it
        }

        /// Runs for some seconds with this round trip to [`FAR`], and returns the one that is published then.
        fn run(&mut self, seconds: u64, round_trip_ms: u64, liveness: Liveness) -> Option<u128> {
            self.sent.clear();
            for now_ms in self.now_ms..self.now_ms + 1000 * seconds {
                let now = Moment::from_millis(now_ms);
                self.overflowing.iter().for_each(|id| self.prober.overflowed(*id));
                let seen = |id| if id == FAR { liveness } else { Liveness::Up };
                let take = |id| if self.overflowing.contains(&id) { LONGEST } else { Duration::ZERO };
                if let Some(probe) = self.prober.tick(now, &seen, &take) {
                    let took = if probe.to == FAR { round_trip_ms } else { 0 };
                    self.on_the_way.push((probe.to, now_ms + took.min(4000), took < 4000));
                    self.sent.push(probe);
                }
                for (to, _, is_answered) in self.on_the_way.extract_if(.., |it| it.1 == now_ms) {
                    self.prober.ended(to, is_answered, liveness, now);
                }
            }
            self.now_ms += 1000 * seconds;
            self.report().slow.get(&FAR).map(Duration::as_millis)
        }

        fn report(&mut self) -> LinkReport {
            self.prober.report(Moment::from_millis(self.now_ms))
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
        it.run(4, u64::MAX, Liveness::Down);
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
            assert_eq!(it.report().broken, [FAR].into());
            it.run(5, 0, liveness);
            assert_eq!(it.sent.iter().find(|it| it.to == FAR).map(|it| it.parts), parts);
            assert_eq!(it.report().broken, [].into());
        }
    }

    #[test]
    fn only_the_other_owners_of_own_segments_are_probed() {
        let mut prober = Prober::default();
        prober.install(&ring_of(3, 1, 8), NodeId(1));
        assert_eq!(prober.tick(TURN, &|_| Liveness::Up, &|_| Duration::ZERO), None);
    }

    #[test]
    fn a_link_with_late_answers_is_slow_and_not_broken() {
        let mut it = Probing::new();
        for _ in 0..20 {
            it.run(1, 3_500, Liveness::Up);
            assert_eq!(it.report().broken, [].into());
        }
        assert_eq!(it.report().slow, [(FAR, LONGEST)].into());
    }

    #[test]
    fn an_overflow_breaks_a_link_only_while_the_others_keep_up() {
        for (overflowing, broken) in [(vec![FAR], vec![FAR]), (vec![NodeId(2), FAR], vec![])] {
            let mut it = Probing { overflowing, ..Probing::new() };
            it.run(5, 0, Liveness::Up);
            assert_eq!(Vec::from_iter(it.report().broken), broken);
        }
    }

    #[test]
    fn a_queue_that_was_filled_under_load_has_time_to_drain() {
        let broken_after = |seconds| {
            let mut probing = Probing { overflowing: vec![NodeId(2), FAR], ..Probing::new() };
            probing.run(5, 0, Liveness::Up);
            probing.overflowing = vec![FAR];
            probing.run(seconds, 0, Liveness::Up);
            probing.report().broken
        };
        assert_eq!([6, 12].map(broken_after), [[].into(), [FAR].into()]);
        plant(Some(Mutant::LoadForgottenAtOnce));
        assert_eq!(broken_after(6), [FAR].into());
        plant(None);
    }

    #[test]
    fn a_small_increase_does_not_count_while_most_links_lag() {
        let mut it = Probing { overflowing: vec![NodeId(2), FAR], ..Probing::new() };
        assert_eq!([30, 300].map(|ms| it.run(20, ms, Liveness::Up)), [None, Some(300)]);
        assert!(it.report().is_loaded);
    }

    #[test]
    fn links_that_keep_changing_cost_four_probes_and_four_calls_a_second() {
        let mut prober = Prober::default();
        prober.install(&ring_of(16, 3, 256), NodeId(1));
        let (mut probes, mut reports) = (0, vec![LinkReport::default()]);
        for now in (0..6_000).map(|step| Moment::from_millis(50 * step)) {
            if let Some(Probe { to, .. }) = prober.tick(now, &|_| Liveness::Up, &|_| Duration::ZERO) {
                probes += 1;
                let took = Duration::from_millis([1, 200, 500][now.as_secs() as usize / 20 % 3]);
                prober.ended(to, true, Liveness::Up, now + took);
            }
            reports.push(prober.report(now));
        }
        reports.dedup();
        let calls = 15 * (reports.len() - 1);
        assert!((301..=1_201).contains(&probes) && (300..=1_215).contains(&calls), "{probes}, {calls}");
    }
}
