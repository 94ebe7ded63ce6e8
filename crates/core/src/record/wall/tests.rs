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

fn gossip(wall_ms: u64) -> Sent {
    Sent { wall_ms, ..Sent::default() }
}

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

    /// What a node sends to the others.
    fn sent(&mut self, node: usize) -> Sent {
        let (wall, alone) = (self.wall(node), self.nodes.len() == 1);
        self.nodes[node].0.to_send(wall, self.now, alone)
    }

    /// The step that each node knows.
    fn steps(&mut self) -> Vec<i64> {
        (0..self.nodes.len()).map(|node| millis(self.sent(node).step_ms)).collect()
    }

    /// One node sends all that it knows of the time to another one.
    fn tell(&mut self, from: usize, to: usize) {
        let (sent, wall) = (self.sent(from), self.wall(to));
        self.nodes[to].0.heard(NodeId(from as u128), sent, wall, self.now);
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
                    clock.heard(NodeId(peer as u128), gossip(*wall), walls[index], self.now);
                }
                let last = clock.time_ms(walls[index], self.now);
                clock.review(walls[index], self.now, last, &others);
            }
        }
    }

    fn set(&mut self, node: usize, off: i64) {
        self.nodes[node].1 = off;
    }

    /// The first node asks these others until it knows the time. Returns the error of the date at which it then
    /// starts a time to live.
    fn start_after_asking(&mut self, answering: &[usize]) -> i64 {
        self.ring_off();
        let (wall, now) = (self.wall(0), self.now);
        for peer in answering {
            let sent = Sent { asked: Some(now), ..gossip(self.wall(*peer)) };
            if !self.nodes[0].0.knows_time() {
                self.nodes[0].0.heard(NodeId(*peer as u128), sent, wall, now);
            }
        }
        self.nodes[0].0.stopped_asking(now);
        self.ring_off()[0].1 + self.steps()[0]
    }
}

#[test]
fn a_clock_that_is_an_hour_off_stays_ignored_until_it_is_corrected() {
    for sign in [1, -1] {
        let mut ring = Ring::started(&[sign * (APART_MS + 1), 0, 0]);
        for jitter in [-1, 1, 0, -1] {
            ring.set(0, sign * (APART_MS + jitter));
            ring.run(2);
            assert_eq!((ring.off(), ring.ignored()), (vec![0; 3], vec![true, false, false]));
        }
        ring.set(0, sign * MINUTE);
        assert_eq!((ring.off(), ring.ignored()), (vec![sign * MINUTE, 0, 0], vec![false; 3]));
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
fn clocks_that_all_step_ahead_move_the_dates_but_never_the_time_of_the_ring() {
    for count in [1, 2, 3, 5] {
        for step in [2_000, 5 * MINUTE, DAY] {
            let mut ring = Ring::started(&vec![0; count]);
            ring.ring_off();
            (0..count).for_each(|node| ring.set(node, step));
            for seconds in [3, 60, 4_000] {
                ring.run(seconds);
                assert_eq!(ring.ring_off(), vec![(0, 0); count], "{step}");
                assert_eq!(ring.steps(), vec![step; count]);
            }
        }
    }
}

#[test]
fn so_do_clocks_that_are_corrected_one_after_the_other() {
    let mut ring = Ring::started(&[0, 0, 0]);
    ring.ring_off();
    for (node, step) in [(0, 0), (1, 5 * MINUTE), (2, 5 * MINUTE)] {
        ring.set(node, 5 * MINUTE);
        ring.run(100);
        let times = ring.ring_off();
        assert!(times.iter().all(|(expired, start)| *start >= 0 && expired.max(start) <= &100), "{times:?}");
        assert_eq!(ring.steps(), [step; 3]);
    }
}

#[test]
fn a_slow_clock_that_is_heard_first_does_not_hide_a_step() {
    const SLOW: i64 = -4_300;
    let mut ring = Ring::started(&[0, SLOW, 0]);
    ring.ring_off();
    [0, SLOW, 0].into_iter().enumerate().for_each(|(node, off)| ring.set(node, off + 5_000));
    ring.tell(1, 0);
    assert!(ring.ring_off()[0].0 <= 100, "{:?}", ring.ring_off());
    ring.run(3);
    assert_eq!(ring.steps(), [5_000; 3]);
}

#[test]
fn a_step_that_is_undone_leaves_no_trace() {
    let mut ring = Ring::started(&[0, 0, 0]);
    ring.ring_off();
    for off in [5 * MINUTE, 2 * MINUTE, 0] {
        (0..3).for_each(|node| ring.set(node, off));
        ring.run(100);
        assert_eq!(ring.ring_off(), [(0, 0); 3]);
        assert_eq!(ring.steps(), [off; 3]);
    }
}

#[test]
fn the_time_of_several_nodes_stands_still_until_clocks_that_were_set_back_have_caught_up() {
    let mut ring = Ring::started(&[0, 0, 0]);
    ring.ring_off();
    (0..3).for_each(|node| ring.set(node, -5 * MINUTE));
    for (seconds, off) in [(30, -30_000), (300, -5 * MINUTE)] {
        ring.run(seconds);
        assert_eq!(ring.ring_off(), [(off, off); 3]);
    }
}

#[test]
fn a_lone_node_takes_no_step_that_is_undone() {
    let mut ring = Ring::started(&[0]);
    for (off, seconds) in [(0, 1), (50 * MINUTE, 600), (0, 4_000)] {
        ring.set(0, off);
        ring.ring_off();
        ring.run(seconds);
        assert_eq!(ring.ring_off(), [(0, 0)]);
    }
}

#[test]
fn the_time_of_a_lone_node_runs_slower_until_a_clock_that_was_set_back_has_caught_up() {
    let mut ring = Ring::started(&[0]);
    ring.ring_off();
    ring.set(0, -MINUTE);
    for (seconds, off) in [(10, -1_000), (590, -MINUTE), (10, -MINUTE)] {
        ring.run(seconds);
        assert_eq!(ring.ring_off(), [(off, off)]);
    }
}

#[test]
fn a_step_shrinks_by_the_time_that_has_really_passed_for_another_member() {
    let mut ring = Ring::started(&[0, 0, 0]);
    ring.ring_off();
    (0..3).for_each(|node| ring.set(node, 5 * MINUTE));
    ring.run(2);
    ring.ring_off();
    let wall = ring.wall(0);
    ring.nodes[0].0.heard(NodeId(1), Sent { bound_ms: Some(wall), ..gossip(wall) }, wall, ring.now);
    assert_eq!(ring.ring_off()[0], (5 * MINUTE, 5 * MINUTE));
    assert_eq!(ring.steps()[0], 0);
}

#[test]
fn a_node_that_has_missed_a_step_does_not_make_the_others_take_it() {
    let mut ring = Ring::started(&[0, 0, 0]);
    ring.ring_off();
    // Both clocks of the first machine stand still, while the others are set ahead.
    (1..3).for_each(|node| ring.set(node, 10 * MINUTE));
    ring.now += Moment::from_secs(2);
    for (from, to) in [(1, 2), (2, 1), (1, 0), (2, 0), (0, 1), (0, 2)] {
        ring.tell(from, to);
    }
    assert!(ring.ring_off().iter().all(|(expired, _)| expired.abs() <= 100), "{:?}", ring.ring_off());
    assert_eq!(ring.steps(), [10 * MINUTE; 3]);
}

#[test]
fn a_node_that_restarts_with_the_second_corrected_clock_keeps_the_time_of_the_ring() {
    let mut ring = Ring::started(&[0, 0, 0]);
    ring.ring_off();
    (0..2).for_each(|node| ring.set(node, 5 * MINUTE));
    ring.nodes[1].0 = WallClock::new(ring.wall(1), ring.now, 0, 0);
    ring.tell(0, 1);
    assert_eq!(ring.ring_off()[1], (0, 0));
    assert_eq!(ring.steps()[1], 5 * MINUTE);
}

#[test]
fn a_step_is_saved_and_outlasts_a_restart() {
    let mut ring = Ring::started(&[0]);
    ring.ring_off();
    ring.set(0, DAY);
    let wall = ring.wall(0);
    let clock = &mut ring.nodes[0].0;
    let time = clock.time(wall, ring.now, true);
    assert!(clock.must_save(0));
    clock.saved(time);
    assert!(!clock.must_save(time.now_ms));
    *clock = WallClock::new(wall, ring.now, wall, time.now_ms).with_step(time.step_ms);
    ring.run(10);
    assert_eq!(ring.ring_off(), [(0, 0)]);
    assert_eq!(ring.steps(), [DAY]);
}

#[test]
fn members_agree_on_the_length_of_a_step() {
    let mut ring = Ring::started(&[0, 0, 0]);
    ring.ring_off();
    (0..3).for_each(|node| ring.set(node, MINUTE));
    ring.run(2);
    let (sent, wall) = (ring.sent(1), ring.wall(0));
    ring.ring_off();
    ring.nodes[0].0.heard(NodeId(1), Sent { step_ms: sent.step_ms + 7, ..sent }, wall, ring.now);
    ring.tell(0, 2);
    ring.tell(2, 1);
    assert_eq!(ring.steps(), [MINUTE + 7; 3]);
}

#[test]
fn a_restarted_node_that_knows_no_other_clock_continues_from_the_saved_time() {
    let (wall, saved, peer) = ((START + 50 * MINUTE) as u64, START as u64, NodeId(2));
    let mut clock = WallClock::new(wall, Moment::ZERO, saved, saved);
    assert!(clock.must_save(saved + 1) && !clock.must_save(saved));
    let later = Moment::from_secs(7);
    assert_eq!(clock.time(wall + 7_000, later, false).now_ms, saved + 7_000);
    // Its own clock is wrong. Except for the time that a message may take, it counts only for a time to live.
    clock.heard(peer, gossip(saved + 60_000), wall + 7_000, later);
    let time = Time::new(saved + 60_100, wall + 7_000);
    assert_eq!(clock.time(wall + 7_000, later, false), time);
}

#[test]
fn a_restarted_node_adopts_a_bound_up_to_the_later_of_two_clocks() {
    let check = |own: i64, other: i64, bound: i64, expected: i64| {
        let at = |off: i64| (START + off) as u64;
        let mut clock = WallClock::new(at(own), Moment::ZERO, at(-MINUTE), at(-MINUTE));
        clock.heard(
            NodeId(2),
            Sent { bound_ms: Some(at(bound)), ..gossip(at(other)) },
            at(own),
            Moment::ZERO,
        );
        assert_eq!(clock.time(at(own), Moment::ZERO, false).now_ms, at(expected), "{own} {other} {bound}");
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
    clock.heard(NodeId(2), gossip(right), fast, Moment::ZERO);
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
        ring.nodes[to].0.ring.heard_bound(millis(bound), steady[to]);
    }
}

#[test]
fn a_saved_time_is_given_up_if_all_clocks_are_far_behind_it() {
    let (wall, saved) = (START as u64, (START + 2 * DAY) as u64);
    let mut clock = WallClock::new(wall, Moment::ZERO, wall, saved);
    assert_eq!(clock.time(wall, Moment::ZERO, false).now_ms, saved);
    clock.heard(NodeId(2), gossip(wall), wall, Moment::ZERO);
    assert_eq!(clock.time(wall, Moment::ZERO, false), Time::new(wall, wall));
    assert!(clock.must_save(wall));
}

#[test]
fn a_late_message_does_not_make_a_clock_look_slow() {
    let mut ring = Ring::started(&[-5 * MINUTE, 0, 0]);
    // These messages waited while the process was paused.
    let old = ring.wall(1);
    ring.now += Moment::from_secs(600);
    let (now, wall) = (ring.now, ring.wall(0));
    (1..3).for_each(|peer| ring.nodes[0].0.heard(NodeId(peer), gossip(old), wall, now));
    let time = ring.nodes[0].0.time(wall, now, false);
    assert_eq!(time.latest_ms, (START + steady_ms(now)) as u64);
}

#[test]
fn nor_does_the_first_message_of_a_member() {
    let mut ring = Ring::started(&[0, 0]);
    ring.ring_off();
    let old = ring.wall(1);
    ring.now += Moment::from_secs(600);
    let (now, wall) = (ring.now, ring.wall(0));
    (2..6).for_each(|peer| ring.nodes[0].0.heard(NodeId(peer), gossip(old), wall, now));
    assert_eq!(ring.nodes[0].0.time(wall, now, false).latest_ms, wall);
}

#[test]
fn nor_do_late_answers_to_the_first_questions_of_a_node() {
    let (mut clock, asked, now) =
        (WallClock::new(START as u64, Moment::ZERO, 0, 0), Moment::ZERO, Moment::from_secs(600));
    let wall = START as u64 + 600_000;
    (1..3).for_each(|peer| {
        clock.heard(NodeId(peer), Sent { asked: Some(asked), ..gossip(START as u64) }, wall, now)
    });
    assert_eq!(clock.time(wall, now, false).latest_ms, wall);
}

#[test]
fn after_a_suspension_a_time_to_live_starts_at_the_new_time() {
    for slept in [MINUTE, DAY] {
        let check = |off: &[i64], answering: &[usize]| {
            let mut ring = Ring::started(off);
            ring.ring_off();
            off.iter().enumerate().for_each(|(node, off)| ring.set(node, off + slept));
            // Until a second clock has confirmed the jump, the node's own one leads by the time of a message.
            let late = ring.start_after_asking(answering) - slept;
            assert!((0..=100).contains(&late), "{off:?}, {answering:?}: {late}");
        };
        check(&[0, 0], &[1]);
        check(&[0, 0, 0], &[]);
        for off in [[0, 0, 0], [-5 * MINUTE, 0, 0], [0, -5 * MINUTE, 0], [0, 5 * MINUTE, 0]] {
            check(&off, &[1]);
            check(&off, &[1, 2]);
        }
    }
}

#[test]
fn a_clock_that_jumps_alone_prolongs_nothing_while_a_member_is_down() {
    for off in [5 * MINUTE, DAY] {
        let mut ring = Ring::started(&[0, 0, 0]);
        assert_eq!(ring.start_after_asking(&[]), 0);
        ring.set(0, off);
        assert!((0..=100).contains(&ring.start_after_asking(&[1])));
        assert!(ring.nodes[0].0.knows_time());
    }
}

#[test]
fn gossip_alone_ends_the_doubt_after_a_jump() {
    let mut ring = Ring::started(&[0, 0, 0]);
    ring.set(0, DAY);
    ring.run(1);
    assert!(!ring.nodes[0].0.knows_time(), "these messages may be late");
    ring.run(1);
    assert!(ring.nodes[0].0.knows_time());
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
