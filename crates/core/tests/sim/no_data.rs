//! Rings that only divide work among their members, and keep no data.
//!
//! Members die for good at any moment, also the only owner of a segment, and no operator helps. In some runs, members
//! that keep data come and go. These rules hold, the first two in every run of the simulator:
//!
//! 1. A layout says that the ring keeps no data only if that is true of all members, except those that are joining in a
//!    Dual.
//! 2. If a member keeps data, a ReadNew ends only when too few old owners are left at older epochs to answer a read.
//!    A Dual begins to keep data under the same condition, so that no joining node freezes a ring with a dead owner.
//! 3. A ring without data settles by itself as long as it has a majority. Its layout then says that it keeps no data.

use crate::cluster::Cluster;
use crate::counts::Kind;
use crate::env::{Env, Index, MS, Timer, index_of};
use crate::faults::{Plan, Theme};
use crate::node::Process;
use check::rng::Rng;
use std::sync::Arc;
use thrifty_core::request::quorum::majority;
use thrifty_core::ring::layout::{Layout, Member, Phase, Standing};
use thrifty_core::ring::node::NodeId;
use thrifty_core::ring::token::Segment;

/// What a node says about its data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Host {
    KeepsData,
    KeepsNoData,
}

impl Plan {
    pub(crate) fn host(&self, id: NodeId) -> Host {
        Rng::new(id.0 as u64).pick(self.hosts)
    }

    /// Whether a member of this layout counts as keeping data.
    pub(crate) fn has_data(&self, layout: &Layout) -> bool {
        layout.ids().any(|id| self.host(id) != Host::KeepsNoData)
    }

    /// Whether any node of this run may count as keeping data.
    fn may_have_data(&self) -> bool {
        self.hosts != [Host::KeepsNoData]
    }
}

/// Checks the first two rules for a new layout.
pub(crate) fn check_layout(layout: &Layout, env: &mut Env) {
    let epoch = layout.epoch;
    let counts = |member: &&Member| layout.phase != Phase::Dual || member.standing != Standing::Joining;
    let mut members = layout.members.iter().filter(counts).map(|member| member.id);
    if !layout.keeps_data
        && let Some(id) = members.find(|id| env.plan.host(*id) != Host::KeepsNoData)
    {
        env.checker
            .fail(format!("epoch {epoch} says that the ring keeps no data, but {id:?} has not said so"));
    }
    let Some(before) = env.checker.before(layout).cloned() else { return };
    let gets_data = !before.keeps_data && layout.keeps_data && layout.phase == Phase::Dual;
    if gets_data {
        env.count(Kind::DataAgain);
    } else if (before.phase, layout.phase) != (Phase::ReadNew, Phase::Stable) {
        return;
    }
    // A set stops serving a segment by an entry, for which any layout of the ReadNew is enough.
    let needed = before.stays.as_ref().and_then(|stays| stays.next_home_since).unwrap_or(before.epoch);
    let is_behind = |id: &NodeId| env.reached.get(id).is_none_or(|reached| *reached < needed);
    let moves = |segment: &Segment| !before.has_logs() || before.changes_set(*segment);
    let skipped = before.segments.all().filter(moves).find(|segment| {
        let owners = || before.current_owners(*segment);
        owners().filter(is_behind).count() >= majority(owners().count())
    });
    match skipped {
        Some(segment) if env.plan.has_data(&before) => {
            env.checker.fail(format!("epoch {epoch} goes on without the old owners of segment {segment}"));
        }
        Some(_) => env.count(Kind::WithoutOldOwners),
        None => {}
    }
}

impl Process {
    /// Takes over what a Dual gives this node. If it keeps data, that takes a while.
    pub(crate) fn begin_pull(&mut self, env: &mut Env) {
        let layout = self.layout();
        if layout.phase != Phase::Dual {
            return;
        }
        if env.plan.host(self.id) == Host::KeepsNoData {
            self.membership.pull_ended(layout.epoch, true);
        } else if layout.awaits_gathering(self.id) {
            let delay = env.rng.below(300 * MS);
            self.wake_after(delay, Timer::Pulled(layout.epoch), env);
        }
    }
}

impl Cluster {
    fn is_lost(&self, id: NodeId) -> bool {
        let seat = &self.seats[index_of(id)];
        seat.dead || seat.gone
    }

    /// Whether a node of a ring without data may die for good: the ring must keep its majority.
    pub(crate) fn keeps_majority_without(&self, victim: Index, layout: &Layout) -> bool {
        // The first ring begins as if it had just been upgraded. A survivor must have learned that it keeps no data.
        let others = self.seats.iter().filter_map(|seat| seat.process.as_ref()).filter(|p| p.index != victim);
        let mut members = others.filter(|process| process.disk.settled);
        let knows = members.any(|process| !process.layout().keeps_data) || self.env.plan.may_have_data();
        knows && layout.has_majority(|id| index_of(id) != victim && !self.is_lost(id))
    }

    /// Whether the ring has lost more than the third rule allows. A change that was under way when a member died can
    /// still cost the majority.
    pub(crate) fn is_beyond_repair(&self) -> bool {
        if self.env.plan.theme != Theme::NoData {
            return false;
        }
        let layouts = self.seats.iter().filter_map(|seat| seat.process.as_ref().map(Process::layout));
        let Some(layout) = layouts.max_by_key(|layout| layout.epoch) else { return false };
        let mut members = layout.ids().filter_map(|id| self.seats[index_of(id)].process.as_ref());
        let says_so = |copy: Arc<Layout>| copy.epoch == layout.epoch && copy.keeps_data;
        let has_data = self.env.plan.may_have_data() && members.any(|member| says_so(member.layout()));
        !layout.has_majority(|id| !self.is_lost(id)) || has_data && layout.ids().any(|id| self.is_lost(id))
    }
}
