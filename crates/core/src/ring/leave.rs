//! Whether a node leaves, how long it waits for the others, and how far its handoff is.

use crate::ring::census::Census;
use crate::ring::layout::{Kind, Layout, Phase, Standing};
use crate::ring::node::{Moment, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

/// How long a leave may make no progress by default. In this time the claimant notices a handoff that is stuck, and
/// begins another one.
const STALL: Duration = Duration::from_secs(60);

/// The timeout that stands for the default: the node stays while the handoff makes progress. Programs may read it as a
/// minute. The extra nanosecond tells it from a minute that a user has set.
pub const WHILE_PROGRESSING: Duration = STALL.saturating_add(Duration::from_nanos(1));

/// Whether a member leaves when its machine shuts down, unless its operator has chosen. A member with keys on disk
/// stays: if the machines shut down one after the other, leaves would move all keys to the last disk.
pub fn leaves_at_shutdown(layout: &Layout, me: NodeId) -> bool {
    let has_disk = layout.member(me).is_some_and(|member| member.durable);
    if layout.kind != Kind::Store || !has_disk {
        return true;
    }
    // The other member of a ring of two would have no quorum.
    layout.members.len() == 2 && !has_last_disk(layout, me)
}

/// Whether the leave of a member of a store takes the last copy on disk from some segment. In a Dual, this asks about
/// the leave that is under way, which may include other members.
pub fn has_last_disk(layout: &Layout, me: NodeId) -> bool {
    let has_disk = |id| layout.member(id).is_some_and(|member| member.durable);
    let is_mixed = layout.members.iter().any(|member| !member.durable);
    if layout.kind != Kind::Store || !is_mixed || !has_disk(me) {
        return false;
    }
    let loses_disk = |dual: &Layout| {
        let mut own = dual.segments.all().filter(|segment| dual.current_owners(*segment).any(|id| id == me));
        own.any(|segment| !dual.next_owners(segment).any(has_disk))
    };
    let is_leaving = layout.member(me).is_some_and(|member| member.standing == Standing::Leaving);
    match layout.phase {
        Phase::Stable => layout.dual(&[], &BTreeSet::from([me])).is_some_and(|dual| loses_disk(&dual)),
        Phase::Dual => is_leaving && loses_disk(layout),
        Phase::ReadNew => false,
    }
}

/// Says when a leaving node gives up.
#[derive(Clone, Debug)]
pub struct LeaveTimer {
    timeout: Duration,
    since: Moment,
    steps: BTreeMap<NodeId, u64>,
    phase: Phase,
    /// The time without progress in the transitions that were aborted one after the other, and between them.
    wasted: Option<Duration>,
}

impl LeaveTimer {
    /// The timer of a node that is asked to leave now. Any timeout but [`WHILE_PROGRESSING`] limits the whole leave.
    pub fn new(timeout: Duration, now: Moment) -> Self {
        LeaveTimer { timeout, since: now, steps: BTreeMap::new(), phase: Phase::Stable, wasted: None }
    }

    /// Whether the time is over. The work of any member is progress, because the leave may have to wait for an earlier
    /// change of the ring, or for an owner that heals. But the work of an aborted transition doesn't begin the time
    /// anew. Nor does any work while this node misses a layout, without which it can't hand over.
    pub fn is_over(&mut self, census: &Census, phase: Phase, misses_layout: bool, now: Moment) -> bool {
        if self.timeout == WHILE_PROGRESSING {
            self.enter(phase, now);
            for (id, vitals) in &census.vitals {
                let has_moved =
                    self.steps.insert(*id, vitals.steps).is_some_and(|before| before < vitals.steps);
                if has_moved && !misses_layout {
                    self.since = now;
                }
            }
        }
        self.wasted.unwrap_or_default() + now.saturating_sub(self.since) >= self.timeout
    }

    fn enter(&mut self, phase: Phase, now: Moment) {
        match (std::mem::replace(&mut self.phase, phase), phase, self.wasted) {
            (_, Phase::ReadNew, _) => self.wasted = None,
            (Phase::Dual, Phase::Stable, _) | (Phase::Stable, Phase::Dual, Some(_)) => {
                *self.wasted.get_or_insert_default() += now.saturating_sub(self.since);
                self.since = now;
            }
            _ => {}
        }
    }

    /// Whether the node stays although its time is over. The default timeout never costs a key its quorum.
    pub fn has_to_stay(&self, census: &Census, layout: &Layout, me: NodeId) -> bool {
        self.timeout == WHILE_PROGRESSING && census.needs(layout, me)
    }
}

/// Says when the node gives up, as the end of a sentence.
impl fmt::Display for LeaveTimer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.timeout {
            WHILE_PROGRESSING => write!(f, "after {STALL:?} without progress"),
            timeout => write!(f, "{timeout:?} after it was asked to leave (--leave-timeout)"),
        }
    }
}

/// What a leaving node has sent of the segments that get a new owner.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Sent {
    /// The keys so far.
    pub keys: u64,
    /// The bytes of keys and values so far.
    pub bytes: u64,
    /// The keys that these segments had when the handoff began.
    pub all_keys: u64,
    /// Their bytes.
    pub all_bytes: u64,
    /// The time since then.
    pub took: Duration,
}

impl Sent {
    /// The time for the rest at the rate so far; `None` before the first byte and after the last one.
    pub fn time_left(&self) -> Option<Duration> {
        let rest = self.all_bytes.checked_sub(self.bytes).filter(|rest| *rest > 0)?;
        Duration::try_from_secs_f64(self.took.as_secs_f64() * rest as f64 / self.bytes as f64).ok()
    }
}

impl fmt::Display for Sent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Clients may have written more meanwhile.
        let (all_keys, all_bytes) = (self.all_keys.max(self.keys), self.all_bytes.max(self.bytes));
        let (unit, name) = if all_bytes >= 1 << 30 { (1 << 30, "GiB") } else { (1 << 20, "MiB") };
        let [bytes, all_bytes] = [self.bytes, all_bytes].map(|bytes| bytes as f64 / f64::from(unit));
        write!(f, "sent {} of {all_keys} keys, {bytes:.1} of {all_bytes:.1} {name}", self.keys)?;
        match self.time_left().map(|left| left.as_secs()) {
            None => Ok(()),
            Some(seconds @ ..120) => write!(f, ", about {} s left", seconds.max(1)),
            Some(seconds) => write!(f, ", about {} min left", seconds / 60),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ring::census::Vitals;
    use crate::testing::ring_of;

    /// A ring with three replicas whose first members have a disk.
    fn mixed(members: u128, disks: usize) -> Layout {
        let mut ring = ring_of(members, 3, 16);
        for member in &mut ring.members[disks..] {
            member.durable = false;
        }
        ring
    }

    #[test]
    fn a_member_on_disk_leaves_at_a_shutdown_only_in_a_ring_of_two() {
        let leaves = |ring: Layout| leaves_at_shutdown(&ring, NodeId(1));
        assert_eq!([1, 2, 3, 4].map(|members| leaves(ring_of(members, 3, 4))), [false, true, false, false]);
        assert!(leaves(mixed(3, 0)) && !leaves(mixed(2, 1)));
        assert!(leaves(Layout { kind: Kind::Location, ..ring_of(3, 3, 4) }));
    }

    #[test]
    fn a_disk_is_the_last_one_if_only_members_in_memory_would_have_a_segment() {
        let is_last = |ring: &Layout| has_last_disk(ring, NodeId(1));
        assert!(is_last(&mixed(2, 1)) && is_last(&mixed(5, 1)));
        assert!(!is_last(&mixed(3, 0)) && !is_last(&mixed(3, 2)) && !is_last(&mixed(1, 1)));
        let without = |leavers: &[NodeId]| mixed(3, 2).dual(&[], &leavers.iter().copied().collect()).unwrap();
        assert!(is_last(&without(&[NodeId(1), NodeId(2)])));
        assert!(!is_last(&without(&[NodeId(1)])) && !is_last(&without(&[NodeId(2)])));
    }

    /// The second at which a node gives up, if another one has made so many steps by each second.
    fn gives_up(timeout: Duration, steps: impl Fn(u64) -> u64) -> Option<u64> {
        gives_up_in(timeout, false, |at| (Phase::Dual, steps(at)))
    }

    fn gives_up_in(
        timeout: Duration,
        misses_layout: bool,
        ring: impl Fn(u64) -> (Phase, u64),
    ) -> Option<u64> {
        let mut timer = LeaveTimer::new(timeout, Moment::ZERO);
        (0..10_000).find(|at| {
            let (phase, steps) = ring(*at);
            let vitals = [(NodeId(2), Vitals { steps, ..Vitals::default() })].into();
            timer.is_over(
                &Census { vitals, ..Census::default() },
                phase,
                misses_layout,
                Duration::from_secs(*at),
            )
        })
    }

    #[test]
    fn the_work_of_an_aborted_transition_is_no_progress() {
        // Each attempt copies for 10 s, and is stuck for 25 s. The next one begins 5 s later.
        let attempts = |end| {
            move |at: u64| (if at % 40 < 35 { Phase::Dual } else { end }, at / 40 * 10 + (at % 40).min(10))
        };
        assert_eq!(gives_up_in(WHILE_PROGRESSING, false, attempts(Phase::Stable)), Some(91));
        assert_eq!(gives_up_in(WHILE_PROGRESSING, false, attempts(Phase::ReadNew)), None);
        assert_eq!(gives_up_in(WHILE_PROGRESSING, true, |at| (Phase::Stable, at)), Some(61));
    }

    #[test]
    fn a_long_handoff_goes_on_after_one_abort() {
        let ring = |at| (if (600..605).contains(&at) { Phase::Stable } else { Phase::Dual }, at);
        assert_eq!(gives_up_in(WHILE_PROGRESSING, false, ring), None);
    }

    #[test]
    fn a_leaving_node_stays_while_the_handoff_makes_progress() {
        assert_eq!(gives_up(WHILE_PROGRESSING, |at| at / 50), None);
        assert_eq!(gives_up(WHILE_PROGRESSING, |at| at.min(1_000)), Some(1_061));
        assert_eq!(gives_up(WHILE_PROGRESSING, |_| 7), Some(61));
    }

    #[test]
    fn a_timeout_that_was_set_limits_the_whole_leave() {
        assert_eq!(gives_up(Duration::from_secs(60), |at| at), Some(60));
        assert_eq!(gives_up(Duration::ZERO, |at| at), Some(0));
    }

    #[test]
    fn only_a_timeout_that_was_set_may_cost_a_quorum() {
        let stays = |timeout, down: &[u128]| {
            let census = Census::default().without(down.iter().copied().map(NodeId));
            LeaveTimer::new(timeout, Moment::ZERO).has_to_stay(&census, &ring_of(3, 3, 8), NodeId(1))
        };
        assert!(stays(WHILE_PROGRESSING, &[2]) && !stays(STALL, &[2]));
        assert!(!stays(WHILE_PROGRESSING, &[]) && !stays(WHILE_PROGRESSING, &[2, 3]));
    }

    #[test]
    fn progress_has_keys_bytes_and_the_time_left() {
        let took = Duration::from_secs(100);
        let said =
            |keys| Sent { keys, bytes: keys << 30, all_keys: 10, all_bytes: 10 << 30, took }.to_string();
        assert_eq!(said(0), "sent 0 of 10 keys, 0.0 of 10.0 GiB");
        assert_eq!(said(1), "sent 1 of 10 keys, 1.0 of 10.0 GiB, about 15 min left");
        assert_eq!(said(8), "sent 8 of 10 keys, 8.0 of 10.0 GiB, about 25 s left");
        assert_eq!(said(11), "sent 11 of 11 keys, 11.0 of 11.0 GiB");
    }
}
