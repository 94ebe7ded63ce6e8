//! The node's time: the wall clock, as long as it is plausible.
//!
//! A machine's wall clock can be wrong. It may never have been set, so that it started in 1970. Or an operator or a
//! time server has set it wrongly. This is dangerous, because stamps never go back: if a clock is centuries ahead for
//! only a moment, all later stamps in the ring are too. And values that expire would expire at once.
//!
//! So a node follows its wall clock only while that is plausible. If the wall clock jumps by more than [`APART_MS`],
//! the node continues with its steady (monotonic) clock, which can't be set, and then decides:
//!
//! - It ignores a wall clock that shows a time before this program existed, or more than [`MAX_OFF_MS`] after the last
//!   time that this node remembers.
//! - Otherwise, the median of all clocks decides: this node's wall clock, its time so far, and the wall clocks of its
//!   peers. If there are only two clocks and they differ, the wall clock wins. The node follows the new time only
//!   once at least half of its peers have sent theirs since the jump.
//! - A node that ignores its wall clock uses the median of its peers' clocks, or else its steady clock.
//!
//! Stamps come from this time. The ring's time (`wall/ring.rs`) decides whether values have expired.

mod ring;

use crate::ring::node::{Moment, NodeId};
use ring::RingClock;
use std::collections::BTreeMap;

/// If two clocks differ by more than this, one of them is wrong; in milliseconds: an hour.
pub const APART_MS: i64 = 3_600_000;

/// The longest time that a node may have been switched off, in milliseconds: thirty years.
pub const MAX_OFF_MS: i64 = 30 * 366 * 24 * 3_600_000;

/// The start of 2020, in milliseconds since 1970. This program is younger, so a clock with an earlier time is wrong.
pub const EARLIEST_MS: i64 = 1_577_836_800_000;

/// A peer's clock counts only if the peer sent its time within this period.
const STALE: Moment = Moment::from_secs(60);

/// The ring's time, as one node knows it, in milliseconds since 1970.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Time {
    /// It is at least so late. Values that expire by then have expired.
    pub now_ms: u64,
    /// It is at most so late. A time to live starts here.
    pub latest_ms: u64,
}

/// Whether the node uses its wall clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Trust {
    /// The node follows it.
    Followed,
    /// It jumped at this time, and the node has not decided yet.
    Doubted(Moment),
    /// It jumped at this time, and the node considers it wrong.
    Ignored(Moment),
}

/// See the module's documentation.
#[derive(Clone, Debug)]
pub struct WallClock {
    /// The difference between the node's time and its steady clock, in milliseconds.
    ahead_ms: i64,
    trust: Trust,
    /// For each peer, when it last sent its time, and the difference between its wall clock and this node's steady
    /// clock.
    peers: BTreeMap<NodeId, (Moment, i64)>,
    ring: RingClock,
}

fn millis(ms: u64) -> i64 {
    i64::try_from(ms).unwrap_or(i64::MAX)
}

fn steady_ms(now: Moment) -> i64 {
    i64::try_from(now.as_millis()).unwrap_or(i64::MAX)
}

/// Whether this time is possible on a node whose last stamp is of `last_ms`.
fn is_possible(wall_ms: i64, last_ms: u64) -> bool {
    let latest = millis(last_ms).max(EARLIEST_MS).saturating_add(MAX_OFF_MS);
    (EARLIEST_MS..=latest).contains(&wall_ms)
}

impl WallClock {
    /// The clock of a node that starts `now`. `last_ms` is the time of its last stamp, and `expired_ms` the last time
    /// that it has [saved](WallClock::saved). Both are 0 on a new node.
    pub fn new(wall_ms: u64, now: Moment, last_ms: u64, expired_ms: u64) -> Self {
        let wall_ms = millis(wall_ms);
        let (time_ms, trust) = match is_possible(wall_ms, last_ms) {
            true => (wall_ms, Trust::Followed),
            false => (millis(last_ms).max(EARLIEST_MS), Trust::Doubted(now)),
        };
        let ahead_ms = time_ms.saturating_sub(steady_ms(now));
        WallClock { ahead_ms, trust, peers: BTreeMap::new(), ring: RingClock::resume(expired_ms, now) }
    }

    /// The node's time in milliseconds since 1970, while the wall clock shows `wall_ms`.
    pub fn time_ms(&mut self, wall_ms: u64, now: Moment) -> u64 {
        let wall_ahead = millis(wall_ms).saturating_sub(steady_ms(now));
        if wall_ahead.abs_diff(self.ahead_ms) <= APART_MS.unsigned_abs() {
            (self.ahead_ms, self.trust) = (wall_ahead, Trust::Followed);
        } else if self.trust == Trust::Followed {
            self.trust = Trust::Doubted(now);
        }
        u64::try_from(steady_ms(now).saturating_add(self.ahead_ms)).unwrap_or(0)
    }

    /// The ring's time while this node's wall clock shows `wall_ms`. `alone` says that the ring has no other members.
    pub fn time(&mut self, wall_ms: u64, now: Moment, alone: bool) -> Time {
        self.time_ms(wall_ms, now);
        self.ring.time(steady_ms(now).saturating_add(self.ahead_ms), now, alone)
    }

    /// Whether the node knows the ring's time. If not, it has started and has heard no other member's clock yet.
    pub fn knows_time(&self) -> bool {
        self.ring.is_known()
    }

    /// Whether the node has to [save](WallClock::saved) the ring's time before it says that a value has expired, which
    /// expires at `at_ms`. Otherwise the value could return after a restart.
    pub fn must_save(&self, at_ms: u64) -> bool {
        self.ring.is_unsaved(at_ms)
    }

    /// [`Time::now_ms`] is durable.
    pub fn saved(&mut self, now_ms: u64) {
        self.ring.saved(now_ms);
    }

    /// The wall clock of another member shows `wall_ms`.
    pub fn heard(&mut self, peer: NodeId, wall_ms: u64, now: Moment) {
        let (wall_ms, own_ms) = (millis(wall_ms), steady_ms(now).saturating_add(self.ahead_ms));
        self.peers.insert(peer, (now, wall_ms.saturating_sub(steady_ms(now))));
        if is_possible(wall_ms, u64::try_from(own_ms).unwrap_or(0)) {
            self.ring.heard(peer, wall_ms, now);
        }
    }

    /// The lower bound of the ring's time that this node sends with its wall clock; `None` if no second clock has
    /// confirmed one. The arguments are those of [`WallClock::time`].
    pub fn bound_ms(&mut self, wall_ms: u64, now: Moment, alone: bool) -> Option<u64> {
        self.time(wall_ms, now, alone);
        self.ring.bound_ms(now)
    }

    /// Another member has sent its [bound](WallClock::bound_ms).
    pub fn heard_bound(&mut self, bound_ms: u64, now: Moment) {
        self.ring.heard_bound(millis(bound_ms), now);
    }

    /// Decides whether the wall clock is plausible. To be called about once a second. `last_ms` is the time of
    /// the node's last stamp, and `others` are the other members.
    pub fn review(&mut self, wall_ms: u64, now: Moment, last_ms: u64, others: &[NodeId]) {
        self.time_ms(wall_ms, now);
        self.ring.retain(others);
        self.peers.retain(|_, (at, _)| now.saturating_sub(*at) < STALE);
        let steady = steady_ms(now);
        let own = Some(millis(wall_ms)).filter(|wall_ms| is_possible(*wall_ms, last_ms));
        let own = own.map(|wall_ms| wall_ms.saturating_sub(steady));
        // Peers' clocks may have jumped at the same time, so only times that they sent since then count.
        let since = match self.trust {
            Trust::Followed => Moment::ZERO,
            Trust::Doubted(since) | Trust::Ignored(since) => since,
        };
        let heard = self.peers.values().filter(|(at, _)| *at >= since).map(|(_, ahead)| *ahead);
        let heard: Vec<i64> =
            heard.filter(|ahead| is_possible(steady.saturating_add(*ahead), last_ms)).collect();
        let enough = heard.len() * 2 >= others.len();
        let jumped = (self.trust != Trust::Followed).then_some(self.ahead_ms);
        let Some(median) = median(heard.into_iter().chain(jumped).chain(own).collect(), own) else { return };
        match own {
            Some(own) if own.abs_diff(median) <= APART_MS.unsigned_abs() => {
                if enough {
                    (self.ahead_ms, self.trust) = (own, Trust::Followed);
                }
            }
            // Without peers, the median is the node's time so far.
            _ => {
                let since = if self.trust == Trust::Followed { now } else { since };
                (self.ahead_ms, self.trust) = (median, Trust::Ignored(since));
            }
        }
    }

    /// How far the wall clock is ahead of the median of the peers' clocks, in milliseconds; `None` if no peer has sent
    /// its time lately.
    pub fn ahead_of_peers_ms(&self, wall_ms: u64, now: Moment) -> Option<i64> {
        let own = millis(wall_ms).saturating_sub(steady_ms(now));
        let recent = self.peers.values().filter(|(at, _)| now.saturating_sub(*at) < STALE);
        let median = median(recent.map(|(_, ahead)| *ahead).collect(), Some(own))?;
        Some(own.saturating_sub(median))
    }

    /// Whether the node ignores its wall clock because it considers it wrong.
    pub fn is_ignored(&self) -> bool {
        matches!(self.trust, Trust::Ignored(_))
    }
}

/// The median of several clocks. If there are two in the middle, the one nearer to `own`.
fn median(mut clocks: Vec<i64>, own: Option<i64>) -> Option<i64> {
    clocks.sort_unstable();
    let (low, high) = (*clocks.get(clocks.len().checked_sub(1)? / 2)?, *clocks.get(clocks.len() / 2)?);
    let own = own.unwrap_or(low);
    Some(if high.abs_diff(own) < low.abs_diff(own) { high } else { low })
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: i64 = 60_000;
    const DAY: i64 = 24 * 60 * MINUTE;
    const CENTURY: i64 = 36_525 * DAY;

    /// Nodes whose wall clocks can be set, and the true time.
    struct Ring {
        nodes: Vec<(WallClock, i64)>,
        now: Moment,
    }

    const START: i64 = 1_800_000_000_000;

    impl Ring {
        /// All nodes have run for a while with clocks that are off by this much.
        fn started(off: &[i64]) -> Self {
            let node = |off: &i64| {
                let wall_ms = u64::try_from(START + off).unwrap_or(0);
                (WallClock::new(wall_ms, Moment::ZERO, 0, 0), *off)
            };
            let mut ring = Ring { nodes: off.iter().map(node).collect(), now: Moment::ZERO };
            ring.run(5);
            ring
        }

        fn wall(&self, node: usize) -> u64 {
            u64::try_from(START + steady_ms(self.now) + self.nodes[node].1).unwrap_or(0)
        }

        /// The error of each node's time.
        fn off(&mut self) -> Vec<i64> {
            let walls: Vec<u64> = (0..self.nodes.len()).map(|node| self.wall(node)).collect();
            let truth = START + steady_ms(self.now);
            let nodes = self.nodes.iter_mut().zip(walls);
            nodes.map(|((clock, _), wall)| millis(clock.time_ms(wall, self.now)) - truth).collect()
        }

        /// The errors of the ring's time, as each node knows it: of the time by which values have expired, and of that
        /// at which a time to live starts.
        fn ring_off(&mut self) -> Vec<(i64, i64)> {
            let walls: Vec<u64> = (0..self.nodes.len()).map(|node| self.wall(node)).collect();
            let (truth, alone) = (START + steady_ms(self.now), walls.len() == 1);
            let nodes = self.nodes.iter_mut().zip(walls);
            let times = nodes.map(|((clock, _), wall)| clock.time(wall, self.now, alone));
            times.map(|time| (millis(time.now_ms) - truth, millis(time.latest_ms) - truth)).collect()
        }

        fn ignored(&self) -> Vec<bool> {
            self.nodes.iter().map(|(clock, _)| clock.is_ignored()).collect()
        }

        /// Once a second, all nodes receive each other's time and decide.
        fn run(&mut self, seconds: u64) {
            for _ in 0..seconds {
                self.now += Moment::from_secs(1);
                let walls: Vec<u64> = (0..self.nodes.len()).map(|node| self.wall(node)).collect();
                for (index, (clock, _)) in self.nodes.iter_mut().enumerate() {
                    let others = (0..walls.len()).filter(|peer| *peer != index);
                    let others: Vec<NodeId> = others.map(|peer| NodeId(peer as u128)).collect();
                    for (peer, wall) in walls.iter().enumerate().filter(|(peer, _)| *peer != index) {
                        clock.heard(NodeId(peer as u128), *wall, self.now);
                    }
                    let last = clock.time_ms(walls[index], self.now);
                    clock.review(walls[index], self.now, last, &others);
                }
            }
        }

        fn set(&mut self, node: usize, off: i64) {
            self.nodes[node].1 = off;
        }
    }

    #[test]
    fn a_jump_by_minutes_is_followed_at_once() {
        for off in [MINUTE, -MINUTE, 50 * MINUTE] {
            let mut ring = Ring::started(&[0, 0, 0]);
            ring.set(0, off);
            assert_eq!(ring.off(), [off, 0, 0]);
            ring.run(5);
            assert_eq!((ring.off(), ring.ignored()), (vec![off, 0, 0], vec![false; 3]));
        }
    }

    #[test]
    fn one_clock_that_jumps_by_days_or_centuries_is_ignored_until_it_is_right() {
        for count in [2, 3, 5] {
            for off in [DAY, -DAY, CENTURY, -CENTURY, 100 * CENTURY] {
                let mut ring = Ring::started(&vec![0; count]);
                ring.set(0, off);
                assert_eq!(ring.off(), vec![0; count], "it never follows");
                ring.run(5);
                assert_eq!(ring.off(), vec![0; count], "{off}");
                assert_eq!(ring.ignored().iter().filter(|ignored| **ignored).count(), 1, "{off}");
                ring.set(0, 0);
                ring.run(1);
                assert_eq!((ring.off(), ring.ignored()), (vec![0; count], vec![false; count]));
            }
        }
    }

    #[test]
    fn clocks_that_all_jump_by_days_are_followed_and_by_centuries_are_ignored() {
        for count in [1, 2, 3] {
            let jumped = |off| {
                let mut ring = Ring::started(&vec![0; count]);
                (0..count).for_each(|node| ring.set(node, off));
                assert_eq!(ring.off(), vec![0; count]);
                ring.run(5);
                (ring.off(), ring.ignored())
            };
            for off in [DAY, -DAY] {
                assert_eq!(jumped(off), (vec![off; count], vec![false; count]));
            }
            for off in [CENTURY, -CENTURY] {
                assert_eq!(jumped(off), (vec![0; count], vec![true; count]));
            }
        }
    }

    #[test]
    fn a_node_that_starts_with_a_wrong_clock_uses_its_peers_time() {
        for off in [2 * DAY, -2 * DAY, CENTURY, -CENTURY] {
            let mut ring = Ring::started(&[0, off, 0]);
            assert_eq!((ring.off(), ring.ignored()), (vec![0; 3], vec![false, true, false]));
        }
    }

    #[test]
    fn one_clock_that_jumps_does_not_change_the_time_of_the_ring() {
        for count in [2, 3, 5] {
            for off in [5 * MINUTE, -5 * MINUTE, 50 * MINUTE, DAY, -DAY, CENTURY] {
                let mut ring = Ring::started(&vec![0; count]);
                assert_eq!(ring.ring_off(), vec![(0, 0); count]);
                ring.set(0, off);
                for seconds in [0, 30] {
                    ring.run(seconds);
                    let times = ring.ring_off();
                    let is_right = |(expired, start): &(i64, i64)| *start >= 0 && expired.max(start) <= &100;
                    assert!(times.iter().all(is_right), "{off}: {times:?}");
                }
            }
        }
    }

    #[test]
    fn clocks_that_differ_neither_expire_a_value_early_nor_start_its_time_to_live_early() {
        for (off, expected) in [
            (&[0, 5 * MINUTE, -2 * MINUTE][..], (0, 0)),
            (&[0, 5 * MINUTE], (0, 5 * MINUTE)),
            (&[0, 5 * MINUTE, 6 * MINUTE, 7 * MINUTE], (5 * MINUTE, 6 * MINUTE)),
        ] {
            // Only the clock that is furthest behind has nothing to add.
            let last = (0..off.len()).min_by_key(|node| off[*node]).unwrap();
            assert_eq!(Ring::started(off).ring_off()[last], expected, "{off:?}");
        }
    }

    #[test]
    fn ring_follows_when_most_of_its_clocks_are_set() {
        let mut ring = Ring::started(&[0, 0, 0]);
        (0..2).for_each(|node| ring.set(node, 5 * MINUTE));
        ring.run(30);
        assert_eq!(ring.ring_off(), vec![(5 * MINUTE, 5 * MINUTE); 3]);
        // What has expired stays so, until the clocks have caught up.
        (0..2).for_each(|node| ring.set(node, 0));
        ring.run(30);
        assert!(ring.ring_off().iter().all(|(expired, _)| *expired > 4 * MINUTE));
        ring.run(300);
        assert_eq!(ring.ring_off(), vec![(0, 0); 3]);
    }

    #[test]
    fn a_ring_of_one_node_follows_its_clock() {
        let mut ring = Ring::started(&[0]);
        ring.set(0, 5 * MINUTE);
        assert_eq!(ring.ring_off(), [(5 * MINUTE, 5 * MINUTE)]);
    }

    #[test]
    fn a_restarted_node_that_knows_no_other_clock_continues_from_the_saved_time() {
        let (wall, saved, peer) = ((START + 50 * MINUTE) as u64, START as u64, NodeId(2));
        let mut clock = WallClock::new(wall, Moment::ZERO, saved, saved);
        assert!(clock.must_save(saved + 1) && !clock.must_save(saved));
        let later = Moment::from_secs(7);
        assert_eq!(clock.time(wall + 7_000, later, false).now_ms, saved + 7_000);
        // Its own clock is wrong. Except for the time that a message may take, it counts only for a time to live.
        clock.heard(peer, saved + 60_000, later);
        let time = Time { now_ms: saved + 60_100, latest_ms: wall + 7_000 };
        assert_eq!(clock.time(wall + 7_000, later, false), time);
    }

    #[test]
    fn a_restarted_node_adopts_a_bound_up_to_the_later_of_two_clocks() {
        let check = |own: i64, other: i64, bound: i64, expected: i64| {
            let at = |off: i64| (START + off) as u64;
            let mut clock = WallClock::new(at(own), Moment::ZERO, at(-MINUTE), at(-MINUTE));
            clock.heard(NodeId(2), at(other), Moment::ZERO);
            clock.heard_bound(at(bound), Moment::ZERO);
            assert_eq!(
                clock.time(at(own), Moment::ZERO, false).now_ms,
                at(expected),
                "{own} {other} {bound}"
            );
        };
        check(0, -10 * MINUTE, 0, 0);
        check(-10 * MINUTE, 0, 0, -1);
        check(0, -START, 0, 0);
        check(0, 10 * MINUTE, 0, 0);
        check(0, -10 * MINUTE, DAY, 0);
        check(0, -START, DAY, 0);
    }

    #[test]
    fn a_node_that_was_alone_with_a_fast_clock_does_not_pass_its_time_on() {
        let (right, fast) = (START as u64, (START + 10 * MINUTE) as u64);
        let mut clock = WallClock::new(fast, Moment::ZERO, fast, fast);
        assert_eq!(clock.bound_ms(fast, Moment::ZERO, true), None);
        clock.heard(NodeId(2), right, Moment::ZERO);
        assert_eq!(clock.bound_ms(fast, Moment::ZERO, false), Some(right));
    }

    #[test]
    fn a_bound_does_not_grow_by_going_back_and_forth() {
        let mut ring = Ring::started(&[0, 10 * MINUTE]);
        for (from, to) in [(0, 1), (1, 0)].repeat(1_000) {
            ring.now += Moment::from_micros(500);
            // The two steady clocks begin their milliseconds at different moments.
            let (steady, wall) = ([ring.now + Moment::from_micros(500), ring.now], ring.wall(from));
            let bound = ring.nodes[from].0.bound_ms(wall, steady[from], false).unwrap();
            assert!(bound <= ring.wall(0) + 1);
            ring.nodes[to].0.heard_bound(bound, steady[to]);
        }
    }

    #[test]
    fn a_saved_time_is_given_up_if_all_clocks_are_far_behind_it() {
        let (wall, saved) = (START as u64, (START + 2 * DAY) as u64);
        let mut clock = WallClock::new(wall, Moment::ZERO, wall, saved);
        assert_eq!(clock.time(wall, Moment::ZERO, false).now_ms, saved);
        clock.heard(NodeId(2), wall, Moment::ZERO);
        assert_eq!(clock.time(wall, Moment::ZERO, false), Time { now_ms: wall, latest_ms: wall });
        assert!(clock.must_save(wall));
    }

    #[test]
    fn a_late_message_does_not_make_a_clock_look_slow() {
        let mut ring = Ring::started(&[-5 * MINUTE, 0, 0]);
        // These messages waited while the process was paused.
        let old = ring.wall(1);
        ring.now += Moment::from_secs(600);
        let (now, wall) = (ring.now, ring.wall(0));
        (1..3).for_each(|peer| ring.nodes[0].0.heard(NodeId(peer), old, now));
        let time = ring.nodes[0].0.time(wall, now, false);
        assert_eq!(time.latest_ms, (START + steady_ms(now)) as u64);
    }

    #[test]
    fn a_clock_that_was_never_set_is_followed_once_it_is_set() {
        for count in [1, 3] {
            let mut ring = Ring::started(&vec![-START; count]);
            assert_eq!(ring.ignored(), vec![true; count]);
            assert!(ring.off().iter().all(|off| START + off >= EARLIEST_MS));
            (0..count).for_each(|node| ring.set(node, 0));
            ring.run(5);
            assert_eq!((ring.off(), ring.ignored()), (vec![0; count], vec![false; count]));
        }
    }

    #[test]
    fn a_node_that_was_off_for_years_follows_its_clock() {
        let (wall, last) = (START as u64, (START - 10 * 365 * DAY) as u64);
        let mut clock = WallClock::new(wall, Moment::ZERO, last, 0);
        assert_eq!((clock.time_ms(wall, Moment::ZERO), clock.is_ignored()), (wall, false));
        // The last stamp may be ahead of the right time, because it came from another node.
        let mut clock = WallClock::new(wall, Moment::ZERO, (START + CENTURY) as u64, 0);
        clock.review(wall, Moment::ZERO, (START + CENTURY) as u64, &[]);
        assert_eq!((clock.time_ms(wall, Moment::ZERO), clock.is_ignored()), (wall, false));
    }

    #[test]
    fn a_restarted_node_whose_clock_is_centuries_ahead_continues_from_its_last_stamp() {
        let (wall, last) = ((START + CENTURY) as u64, START as u64);
        let mut clock = WallClock::new(wall, Moment::ZERO, last, 0);
        clock.review(wall, Moment::ZERO, last, &[NodeId(1), NodeId(2)]);
        let later = Moment::from_secs(7);
        assert_eq!((clock.time_ms(wall + 7_000, later), clock.is_ignored()), (last + 7_000, true));
    }

    #[test]
    fn a_node_with_too_few_peers_uses_its_steady_clock() {
        let mut ring = Ring::started(&[0, 0, 0]);
        ring.set(0, DAY);
        let (clock, _) = &mut ring.nodes[0];
        for seconds in 6..200 {
            let now = Moment::from_secs(seconds);
            let wall = (START + DAY) as u64 + seconds * 1_000;
            clock.review(wall, now, START as u64, &[NodeId(1), NodeId(2)]);
            assert_eq!(clock.time_ms(wall, now), START as u64 + seconds * 1_000);
        }
    }
}
