//! Decides what the next layout should be, and when to propose it.
//!
//! One member, the *claimant*, proposes changes: the live voter with the lowest id, unless that is
//! [isolated](Census::isolated). It needs no election. Two claimants at the same time are safe, because each proposal
//! has to win a ballot.
//!
//! The claimant decides from its [`ChangePlanner`], which holds two things:
//!
//! - wishes: nodes that want to [join](crate::ring::joins) or leave, and members to remove;
//! - the latest report of each node: the epoch that it has installed, the Dual for which it has gathered its segments,
//!   and whether it is leaving.
//!
//! Every node keeps a planner, so that any of them can take over. Senders repeat wishes and reports until the layout
//! fulfils them. So a planner may start empty, and it forgets old entries. A new claimant first listens: it proposes
//! nothing until all live members have sent it a report, or had the time to. Otherwise it would abort a change that
//! makes progress, or forget that a leaving node still hands over its records.
//!
//! Every node also tracks on each tick which members are down, not only the claimant. So the time that a member was
//! down is right whoever the claimant is.
//!
//! | phase | event | next phase |
//! | --- | --- | --- |
//! | Stable | A wish can be fulfilled, or the table is out of balance. | Dual |
//! | Dual | All pullers have synced *this* epoch. | ReadNew |
//! | Dual | A puller or a leaving node has failed or makes no progress, or a puller is down. | Stable, with the old table |
//! | ReadNew, in a store | A majority of each new set has synced *this* epoch. | Stable |
//! | ReadNew, in other rings | No read at the old table can succeed any more. | Stable |
//! | any | An operator asks for other [users](crate::ring::users). | the same |
//! | Stable | All members report that they [keep no data](Layout::keeps_data). | Stable |
//! | any | The ring keeps no data, but a member reports that it does. | the same |
//!
//! A *puller* is a node that has to gather segments in a Dual, which means to copy them from their current owners.
//!
//! The claimant may not hear that a ReadNew has ended: the old owners that know of it may have left the ring, and then
//! never report again. So while too few old owners report, the claimant regularly proposes [`RingChange::Learn`], which
//! finds a layout that was chosen already.
//!
//! **A member in trouble does not delay the others.** A member is *frozen* while it is full, is not
//! [whole](Census::is_whole), is isolated, has just failed to gather its segments, or lacks the
//! [room](crate::ring::room) for them. The next table leaves a frozen member what it owns and gives it nothing new. If
//! a change is not possible that way, the claimant tries more, in this order:
//!
//! 1. If a segment or the ring would have no quorum afterwards, the same change removes the members that a majority
//!    considers down.
//! 2. If a leave is still impossible, and segments would lack a quorum if the leaver just stopped, then full and down
//!    members give up the segments that they would have to gather. These segments have fewer owners for a while.
//! 3. Otherwise the wish waits. It does not delay wishes that can be fulfilled.
//!
//! The table is balanced again once no member is frozen. `copies` has the rules for changes that cost copies.
//! `upgrade` replaces all these rules until the data of an earlier program is converted.

mod copies;
mod upgrade;

use crate::mutants::{Mutant, planted};
use crate::ring::census::{Census, Vitals};
use crate::ring::joins::Joins;
use crate::ring::layout::{Kind, Layout, Member, Phase, Replicas, Standing};
use crate::ring::node::{Liveness, Moment, NodeId};
use crate::ring::token::Epoch;
use crate::ring::upgrade::{Merge, UpgradeReport};
use crate::ring::users::Users;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// How long the claimant waits for more wishes after the first one. Five nodes that one script starts then join in one
/// transition.
const SETTLE: Duration = Duration::from_millis(300);

/// A wish or report expires if it is not repeated for this long: six times the heartbeat.
const FORGET: Duration = Duration::from_secs(3);

/// The time between attempts to fulfil wishes that can't be fulfilled now. In a large ring, it takes time to compute a
/// table.
const TRY_AGAIN: Duration = Duration::from_secs(1);

/// After a longer time without a tick, the time that members were down counts from zero again. They may have been up
/// meanwhile. Ticks come ten times a second.
const UNOBSERVED: Duration = Duration::from_secs(2);

/// How long a node that failed to gather its segments gains no new ones, and one that failed to hand over its records
/// doesn't leave. Doubles with each failure, up to [`BACK_OFF_MOST`].
const BACK_OFF: Duration = Duration::from_secs(2);
const BACK_OFF_MOST: Duration = Duration::from_secs(60);

/// How often the claimant checks whether the end of a ReadNew was chosen already, while too few old owners report. They
/// may have left the ring when it ended.
const LEARN_EVERY: Duration = Duration::from_secs(2);

/// The reason why a transition is aborted if a node reports no progress for [`Patience::pull_timeout`].
pub const NO_PROGRESS: &str = "it makes no progress";

/// The most removals that one node can ask for at a time.
pub const MAX_REMOVALS: usize = 64;

/// The default of [`Patience::remove_after`] in a ring that keeps data. It is long enough for a reboot, because a
/// removal copies all the member's segments.
const REMOVE_WITH_DATA: Duration = Duration::from_secs(300);

/// The same in a ring that keeps no data. A removal costs little there, and nobody does the member's work until then.
const REMOVE_WITHOUT_DATA: Duration = Duration::from_secs(5);

/// The value of [`Patience::remove_after`] that chooses between these two. Programs may read it as five minutes. The
/// extra nanosecond tells it from five minutes that a user has set.
const REMOVE_BY_DEFAULT: Duration = REMOVE_WITH_DATA.saturating_add(Duration::from_nanos(1));

/// The [`Report::progress`] of a node that keeps no data, and so has nothing to gather. No handoff counts that far.
/// A field of its own would break programs that build a [`Report`].
pub const KEEPS_NO_DATA: u64 = u64::MAX;

/// The time limits for members of a ring.
#[derive(Clone, Copy, Debug)]
pub struct Patience {
    /// The transition is aborted if a puller reports no progress for this long.
    pub pull_timeout: Duration,
    /// A member is removed after it was down for this long without a break. The default value stands for five minutes,
    /// or for five seconds while the ring [keeps no data](Layout::keeps_data). Any other value counts in both cases.
    /// A store keeps a member with a disk for longer, until others can take its copies.
    pub remove_after: Duration,
    /// The time between two collections of deleted and expired records. They come sooner if a node needs the space.
    /// After a node's start, the first one comes after a tenth of this.
    pub collect_every: Duration,
}

impl Default for Patience {
    fn default() -> Self {
        Patience {
            pull_timeout: Duration::from_secs(30),
            remove_after: REMOVE_BY_DEFAULT,
            collect_every: Duration::from_secs(3600),
        }
    }
}

impl Patience {
    /// How long a member of this ring may be down.
    pub fn remove_after_in(&self, layout: &Layout) -> Duration {
        match self.remove_after {
            REMOVE_BY_DEFAULT if layout.keeps_data => REMOVE_WITH_DATA,
            REMOVE_BY_DEFAULT => REMOVE_WITHOUT_DATA,
            set => set,
        }
    }
}

/// A node's state, which it sends to the claimant regularly.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Report {
    /// The epoch of the layout that it has installed durably.
    pub installed: Epoch,
    /// The epoch of the Dual for which it has gathered all its segments, or offered them if it is leaving; 0 = none.
    /// It may also be that of a ReadNew whose [arrivals](Layout::arrivals) it has complete on disk, or of a
    /// [merge](Layout::merge).
    pub synced: Epoch,
    /// The epoch of the Dual for which this failed; 0 = none.
    pub failed: Epoch,
    /// Grows while it gathers. Always [`KEEPS_NO_DATA`] if the node keeps no data.
    pub progress: u64,
    /// It wants to leave.
    pub leaving: bool,
    /// Members that an operator asked it to remove.
    pub removals: BTreeSet<NodeId>,
    /// It has no space left for more segments.
    pub full: bool,
    /// The newest version of the [protocol](crate::ring::protocol) that its program speaks.
    pub newest_protocol: u32,
    /// Set while the node waits for an [upgrade](crate::ring::upgrade).
    pub upgrade: Option<UpgradeReport>,
}

impl Report {
    /// Whether the node may keep data for its segments.
    pub fn keeps_data(&self) -> bool {
        self.progress != KEEPS_NO_DATA
    }
}

/// How the members should change, and which of them can't take part in the change.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Wishes {
    /// New members.
    pub joins: Vec<Member>,
    /// Members that asked to leave.
    pub leaves: BTreeSet<NodeId>,
    /// Members to remove, if a majority of the voters considers them down.
    pub removals: BTreeSet<NodeId>,
    /// Members that the claimant considers down.
    pub down: BTreeSet<NodeId>,
    /// Members that can't gather new segments.
    pub frozen: BTreeSet<NodeId>,
    /// The frozen members that have no space left.
    pub full: BTreeSet<NodeId>,
}

impl Wishes {
    /// No wishes yet, in a ring with this census and these members without space.
    pub fn none(layout: &Layout, census: &Census, full: BTreeSet<NodeId>) -> Self {
        let mut frozen: BTreeSet<_> =
            layout.ids().filter(|id| !census.is_whole(*id) || full.contains(id)).collect();
        if !planted(Mutant::IsolatedMemberGathers) {
            frozen.extend(census.isolated());
        }
        Wishes { down: census.down.clone(), frozen, full, ..Wishes::default() }
    }

    /// Treats the members as full that the change would [fill](crate::ring::room). Returns the room that each of
    /// them lacks.
    pub fn respect_limits(&mut self, layout: &Layout, census: &Census) -> BTreeMap<NodeId, u64> {
        let mut all = BTreeMap::new();
        let has_zones = layout.members.iter().any(|member| !member.zone.is_empty());
        let is_limited = has_zones || census.vitals.values().any(|it| it.limit.is_some());
        // The segments that one of them doesn't take may be too many for the next.
        while is_limited && let Some(dual) = self.dual(layout, &self.down) {
            let takers = layout.ids().filter(|id| !self.frozen.contains(id));
            let lacking = Vec::from_iter(takers.filter_map(|id| Some((id, census.lacks_room(&dual, id)?))));
            if lacking.is_empty() {
                break;
            }
            self.frozen.extend(lacking.iter().map(|(id, _)| id));
            self.full.extend(lacking.iter().map(|(id, _)| id));
            all.extend(lacking);
        }
        all
    }

    /// Whether the members stay as they are.
    fn is_empty(&self) -> bool {
        self.joins.is_empty() && self.leaves.is_empty() && self.removals.is_empty()
    }

    /// The Dual that fulfils as many of the wishes as possible. `agreed` are the members that a majority considers
    /// down.
    fn dual(&self, layout: &Layout, agreed: &BTreeSet<NodeId>) -> Option<Layout> {
        let down = &self.down | agreed;
        let frozen = &self.frozen | &down;
        let removed = &self.removals & agreed;
        let (one, none) = (self.leaves.iter().take(1).copied().collect(), BTreeSet::new());
        let mut tried = Vec::new();
        // All members that want to leave do so at once. If that is impossible, only one does, and otherwise none.
        for leaves in [&self.leaves, &one, &none] {
            // If the change would leave no quorum otherwise, members that are down are removed as well.
            let with_dead = if self.joins.is_empty() && leaves.is_empty() { &removed } else { agreed };
            for gone in [leaves | &removed, leaves | with_dead] {
                if tried.contains(&gone) {
                    continue;
                }
                let dual = layout.dual_around(&self.joins, &gone, &frozen);
                if let Some(dual) = dual.filter(|dual| dual.can_end(&down, &frozen)) {
                    return Some(dual);
                }
                tried.push(gone);
            }
            // Some segments would lack a quorum if the leavers just stopped. So members that can't gather segments give
            // them up, rather than prevent the leave.
            if !leaves.is_empty() && !layout.serves_without(&(&down | leaves)) {
                let out = &self.full | agreed;
                let dual = layout.dual_around(&self.joins, &(leaves | &removed), &frozen);
                let dual = dual.map(|dual| dual.without_owners(&out, &down, &frozen));
                if let Some(dual) = dual.filter(|dual| dual.can_end(&down, &frozen)) {
                    return Some(dual);
                }
            }
        }
        None
    }
}

/// What the claimant wants next.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RingChange {
    /// A new table, for other members or to balance the segments among the same ones.
    Dual(Wishes),
    /// Nothing new. The voters may already have chosen a layout, and only nodes that have left the ring know of it.
    /// This ballot finds that layout and chooses it again.
    Learn,
    /// The owners in the next table answer reads from now on.
    ReadNew,
    /// The next table becomes the only one.
    Settle,
    /// Other users. Everything else stays as it is.
    Users(Arc<Users>),
    /// All members [speak](Layout::speaking) this version of the protocol from now on.
    Speak(u32),
    /// Another number of replicas. The node that an operator has asked proposes it itself.
    Replicas(Replicas),
    /// Whether the ring [keeps data](Layout::keeps_data) from now on. Everything else stays as it is.
    KeepsData(bool),
    /// The second vote of an [upgrade](crate::ring::upgrade).
    Merge(Arc<Merge>),
    /// The third one.
    BeginLogs,
    /// Back to the current table.
    Abort {
        /// The node that caused it.
        blame: NodeId,
        /// The reason, for the log.
        why: &'static str,
    },
}

impl RingChange {
    /// The layout after this change. `down` are the members that a majority considers down. `None` if the change is not
    /// possible or changes nothing.
    pub fn apply(&self, layout: &Layout, down: &BTreeSet<NodeId>) -> Option<Layout> {
        match (self, layout.phase) {
            (RingChange::Dual(wishes), Phase::Stable) => wishes.dual(layout, down),
            (RingChange::Users(users), _) => Some(layout.with_users(users)),
            (RingChange::Speak(version), _) => Some(layout.speaking(*version)),
            (RingChange::Replicas(replicas), _) => Some(layout.with_replicas(*replicas)),
            (RingChange::KeepsData(keeps), _) => {
                Some(Layout { epoch: layout.epoch + 1, keeps_data: *keeps, ..layout.clone() })
            }
            (RingChange::Merge(merge), _) => Some(layout.merging(merge.clone())),
            (RingChange::BeginLogs, Phase::Stable) => Some(layout.upgraded()),
            (RingChange::ReadNew, Phase::Dual) => Some(layout.read_new()),
            (RingChange::Settle, Phase::ReadNew) => Some(layout.settled()),
            (RingChange::Abort { .. }, Phase::Dual) => Some(layout.aborted()),
            _ => None,
        }
    }
}

#[derive(Debug, Clone)]
struct Heard<T> {
    what: T,
    at: Moment,
    /// When its progress last changed.
    moved: Moment,
}

#[derive(Debug, Clone, Copy)]
struct BackOff {
    until: Moment,
    length: Duration,
}

/// See the module's documentation.
#[derive(Debug, Clone)]
pub struct ChangePlanner {
    patience: Patience,
    reports: BTreeMap<NodeId, Heard<Report>>,
    vitals: BTreeMap<NodeId, Vitals>,
    pub(super) joins: Joins,
    users: Option<Heard<Arc<Users>>>,
    /// The members that are down, since when this node has seen that without a break.
    down_since: BTreeMap<NodeId, Moment>,
    /// See [`Census::isolated`].
    isolated: BTreeSet<NodeId>,
    /// When this node last looked which members are down.
    observed: Moment,
    /// Until then this node, as a new claimant, waits for the reports of members that have sent it none yet.
    listens_until: Moment,
    back_off: BTreeMap<NodeId, BackOff>,
    wished_since: Option<Moment>,
    /// Whether the table is out of balance, with the epoch and the frozen members for which this was computed.
    uneven: Option<(Epoch, BTreeSet<NodeId>, bool)>,
    phase_since: Moment,
    /// When this node last proposed [`RingChange::Learn`].
    learned: Moment,
}

impl ChangePlanner {
    /// An empty planner.
    pub fn new(patience: Patience) -> Self {
        ChangePlanner {
            patience,
            reports: BTreeMap::new(),
            vitals: BTreeMap::new(),
            joins: Joins::default(),
            users: None,
            down_since: BTreeMap::new(),
            isolated: BTreeSet::new(),
            observed: Moment::ZERO,
            listens_until: Moment::ZERO,
            back_off: BTreeMap::new(),
            wished_since: None,
            uneven: None,
            phase_since: Moment::ZERO,
            learned: Moment::ZERO,
        }
    }

    /// Tracks how long each member has been down, and which are isolated. Every node calls this on each tick, not only
    /// the claimant.
    pub fn observe(&mut self, layout: &Layout, now: Moment, liveness: &dyn Fn(NodeId) -> Liveness) {
        if now.saturating_sub(self.observed) > UNOBSERVED {
            self.down_since.clear();
        }
        self.observed = now;
        for id in layout.ids() {
            match liveness(id) {
                Liveness::Down => _ = self.down_since.entry(id).or_insert(now),
                _ if planted(Mutant::OutagesAddedUp) => {}
                _ => _ = self.down_since.remove(&id),
            }
        }
        let is_any_broken = self.vitals.values().any(|vitals| vitals.broken().next().is_some());
        let census = is_any_broken.then(|| Census::new(layout, liveness, self.vitals.clone()));
        self.isolated = census.map(|census| census.isolated()).unwrap_or_default();
    }

    /// Whether a member was isolated at the last tick.
    pub(super) fn is_isolated(&self, id: NodeId) -> bool {
        self.isolated.contains(&id)
    }

    /// This node is the claimant from now on. It may have been before, and have old reports from that time.
    pub fn take_over(&mut self, now: Moment) {
        self.reports.retain(|_, heard| now.saturating_sub(heard.at) < FORGET);
        if !planted(Mutant::ClaimantUninformed) {
            self.listens_until = now + FORGET;
        }
    }

    /// Whether this claimant still has to wait for the first report of a live member.
    fn listens(&self, layout: &Layout, now: Moment, liveness: &dyn Fn(NodeId) -> Liveness) -> bool {
        let unheard = |id: NodeId| liveness(id) != Liveness::Down && !self.reports.contains_key(&id);
        now < self.listens_until && layout.ids().any(unheard)
    }

    /// A member's report arrived.
    pub fn hear_report(&mut self, from: NodeId, report: Report, now: Moment) {
        let moved = match self.reports.get(&from) {
            Some(old) if old.what.progress == report.progress && old.what.installed == report.installed => {
                old.moved
            }
            _ => now,
        };
        self.reports.insert(from, Heard { what: report, at: now, moved });
        self.joins.hear_from(from, now);
    }

    /// What a member has last said about its copies; `None` if it has said nothing.
    pub fn hear_vitals(&mut self, from: NodeId, vitals: Option<Vitals>) {
        match vitals {
            Some(vitals) => self.vitals.insert(from, vitals),
            None => self.vitals.remove(&from),
        };
    }

    /// An operator asks for other users. If there are two such wishes at a time, the first one counts.
    pub fn hear_users(&mut self, users: Arc<Users>, now: Moment) {
        let fresh = |heard: &Heard<Arc<Users>>| now.saturating_sub(heard.at) < FORGET;
        if self.users.as_ref().is_none_or(|heard| heard.what == users || !fresh(heard)) {
            self.users = Some(Heard { what: users, at: now, moved: now });
        }
    }

    /// The users that the next layout should have, if they have to change.
    pub(super) fn other_users(&self, layout: &Layout, now: Moment) -> Option<RingChange> {
        let wish = self.users.as_ref().filter(|heard| now.saturating_sub(heard.at) < FORGET)?;
        (wish.what.revision == layout.users.revision + 1).then(|| RingChange::Users(wish.what.clone()))
    }

    /// A new layout is installed. The wishes that it fulfils are removed.
    pub fn installed(&mut self, before: &Layout, layout: &Layout, now: Moment) {
        self.phase_since = now;
        self.wished_since = None;
        self.joins.installed(layout);
        self.users.take_if(|heard| heard.what.revision <= layout.users.revision);
        self.reports.retain(|id, _| layout.is_member(*id));
        self.vitals.retain(|id, _| layout.is_member(*id));
        self.down_since.retain(|id, _| layout.is_member(*id));
        if before.phase == Phase::ReadNew && layout.phase == Phase::Stable {
            self.back_off.retain(|_, back_off| now < back_off.until);
        }
    }

    /// The wishes can't be fulfilled now and are tried again after `TRY_AGAIN`.
    pub fn put_off(&mut self, now: Moment) {
        self.wished_since = Some(now + TRY_AGAIN);
    }

    fn report(&self, id: NodeId, now: Moment) -> Option<&Report> {
        let heard = self.reports.get(&id)?;
        (now.saturating_sub(heard.at) < FORGET).then_some(&heard.what)
    }

    /// Whether a node's latest report says that it wants to leave.
    pub fn leaving(&self, id: NodeId, now: Moment) -> bool {
        self.report(id, now).is_some_and(|report| report.leaving)
    }

    /// Whether all live members want to leave. They then stay members and just stop. This does not apply while another
    /// node asks to join, because it can take their segments over.
    pub fn everyone_leaves(
        &self,
        layout: &Layout,
        now: Moment,
        liveness: &dyn Fn(NodeId) -> Liveness,
    ) -> bool {
        let mut live = layout.ids().filter(|id| liveness(*id) != Liveness::Down);
        layout.phase == Phase::Stable
            && live.all(|id| self.leaving(id, now))
            && !self.joins.is_any_expected(layout, now, liveness)
    }

    /// What should be proposed now.
    pub fn next(
        &mut self,
        layout: &Layout,
        now: Moment,
        liveness: &dyn Fn(NodeId) -> Liveness,
    ) -> Option<RingChange> {
        // This does not wait for a change of the ring: somebody may have stolen a token.
        if let Some(change) = self.other_users(layout, now) {
            return Some(change);
        }
        if self.listens(layout, now, liveness) {
            return None;
        }
        if layout.keeps_data {
            if self.all_keep_no_data(layout, now) {
                return Some(RingChange::KeepsData(false));
            }
        } else if let Some((keeper, _)) = self.reports.iter().find(|(_, heard)| heard.what.keeps_data()) {
            return self.next_with_keeper(*keeper, layout, now, liveness);
        }
        match layout.phase {
            Phase::Stable => self.next_of_stable(layout, now, liveness),
            Phase::Dual => self.next_of_dual(layout, now, liveness),
            Phase::ReadNew => {
                if self.may_settle(layout) {
                    return Some(RingChange::Settle);
                }
                let due = now.saturating_sub(self.phase_since.max(self.learned)) >= LEARN_EVERY;
                due.then(|| {
                    self.learned = now;
                    RingChange::Learn
                })
            }
        }
    }

    /// Whether this ReadNew may end, so that the old owners delete their copies.
    fn may_settle(&self, layout: &Layout) -> bool {
        let report = |id: NodeId| self.reports.get(&id).map(|heard| &heard.what);
        if layout.has_logs() && layout.keeps_data {
            return layout
                .moves_are_complete(|_, id| report(id).is_some_and(|said| said.synced == layout.epoch));
        }
        let has_installed = |id: &NodeId| report(*id).is_some_and(|said| said.installed == layout.epoch);
        layout.old_reads_are_over(&layout.ids().filter(has_installed).collect())
    }

    /// Whether all members have said that they keep no data, and the layout can record that now.
    fn all_keep_no_data(&self, layout: &Layout, now: Moment) -> bool {
        let unheard = planted(Mutant::SilenceMeansNoData);
        let has_none = |id| self.report(id, now).map_or(unheard, |report| !report.keeps_data());
        layout.kind == Kind::Location && layout.phase == Phase::Stable && layout.ids().all(has_none)
    }

    /// What to propose if the ring keeps no data, but `keeper` has not said that it keeps none.
    ///
    /// A ring with data can't remove an owner whose segments have no other copy. So in a Dual, enough old owners first
    /// have to show that they are alive. If they are down, the joining node waits until they are removed.
    fn next_with_keeper(
        &mut self,
        keeper: NodeId,
        layout: &Layout,
        now: Moment,
        liveness: &dyn Fn(NodeId) -> Liveness,
    ) -> Option<RingChange> {
        let with_data = Layout { keeps_data: true, ..layout.clone() };
        let down: BTreeSet<_> = layout.ids().filter(|id| liveness(*id) == Liveness::Down).collect();
        let is_silent = |id: &NodeId| self.report(*id, now).is_none_or(|said| said.installed != layout.epoch);
        let doubtful = &layout.ids().filter(is_silent).collect::<BTreeSet<_>>() | &down;
        if layout.phase != Phase::Dual || with_data.can_end(&doubtful, &doubtful) {
            return Some(RingChange::KeepsData(true));
        }
        let is_late =
            now.saturating_sub(self.phase_since.max(self.listens_until)) >= self.patience.pull_timeout;
        let gives_up = is_late || !with_data.can_end(&down, &down);
        gives_up.then(|| self.abort(keeper, "it may keep data, and other members don't answer", now))
    }

    fn next_of_stable(
        &mut self,
        layout: &Layout,
        now: Moment,
        liveness: &dyn Fn(NodeId) -> Liveness,
    ) -> Option<RingChange> {
        if self.everyone_leaves(layout, now, liveness) {
            return None;
        }
        let backs_off = |id: NodeId| self.back_off.get(&id).is_some_and(|b| now < b.until);
        // A process that crashes again and again would soon leave a majority of dead members. So it joins only when its
        // former self can be removed in the same change.
        let too_early = |join: &Member| {
            let former = |m: &Member| !m.durable && m.id != join.id && m.address == join.address;
            !layout.keeps_data && layout.members.iter().any(|m| former(m) && liveness(m.id) != Liveness::Down)
        };
        let is_new = |m: &Member| layout.member(m.id).is_none_or(|listed| listed.seat() != m.seat());
        let (joins, predecessors): (Vec<Member>, Vec<_>) = self
            .joins
            .admitted(layout, now, liveness)
            .into_iter()
            .filter(|it| is_new(&it.member) && !backs_off(it.member.id) && !too_early(&it.member))
            .map(|it| (it.member, it.predecessor))
            .unzip();
        let leaves: BTreeSet<_> =
            layout.ids().filter(|id| self.leaving(*id, now) && !backs_off(*id)).collect();
        let long_down = |since: &Moment| now.saturating_sub(*since) >= self.patience.remove_after_in(layout);
        let expired = self.down_since.iter().filter(|(_, since)| long_down(since)).map(|(id, _)| *id);
        // A member without durable data is gone for good once another node uses its address.
        let others = || layout.members.iter().chain(&joins);
        let replaced = |m: &&Member| !m.durable && others().any(|o| o.id != m.id && o.address == m.address);
        let replaced = layout.members.iter().filter(replaced).map(|m| m.id);
        let wished =
            layout.ids().filter_map(|id| self.report(id, now)).flat_map(|r| r.removals.iter().copied());
        let census = Census::new(layout, liveness, self.vitals.clone());
        let removals = replaced.chain(wished).chain(predecessors.into_iter().flatten());
        let removals = &removals.collect::<BTreeSet<_>>() & &census.down;
        let expired = &expired.collect::<BTreeSet<_>>() & &census.down;
        let full: BTreeSet<_> =
            layout.ids().filter(|id| self.report(*id, now).is_some_and(|report| report.full)).collect();
        let mut wishes = Wishes { joins, leaves, removals, ..Wishes::none(layout, &census, full) };
        wishes.frozen.extend(layout.ids().filter(|id| backs_off(*id)));
        if wishes.is_empty() && expired.is_empty() && !self.is_uneven(layout, &wishes) {
            self.wished_since = None;
            return None;
        }
        if now.saturating_sub(*self.wished_since.get_or_insert(now)) < SETTLE {
            return None;
        }
        if self.delays_leaves(&wishes, layout, &census, now) {
            wishes.leaves.clear();
        }
        wishes.remove_expired(layout, &census, &expired);
        wishes.respect_limits(layout, &census);
        if wishes.dual(layout, &wishes.down).is_none() {
            self.put_off(now);
            return None;
        }
        Some(RingChange::Dual(wishes))
    }

    /// Whether the same members should own other segments, because some segments have too few or too many owners, or
    /// the table is out of balance.
    fn is_uneven(&mut self, layout: &Layout, wishes: &Wishes) -> bool {
        match &self.uneven {
            Some((epoch, frozen, uneven)) if *epoch == layout.epoch && *frozen == wishes.frozen => *uneven,
            _ => {
                let uneven = wishes.dual(layout, &wishes.down).is_some() && !planted(Mutant::RowsLeftShort);
                self.uneven = Some((layout.epoch, wishes.frozen.clone(), uneven));
                uneven
            }
        }
    }

    fn next_of_dual(
        &mut self,
        layout: &Layout,
        now: Moment,
        liveness: &dyn Fn(NodeId) -> Liveness,
    ) -> Option<RingChange> {
        let any = planted(Mutant::SyncedOfAnotherDual);
        let counts = |synced: Epoch| synced == layout.epoch || any && synced > 0;
        let synced = |id: &NodeId| self.reports.get(id).is_some_and(|r| counts(r.what.synced));
        let begun = self.phase_since.max(self.listens_until);
        let stuck = |id: NodeId| {
            let moved = self.reports.get(&id).map_or(begun, |r| r.moved.max(begun));
            now.saturating_sub(moved) >= self.patience.pull_timeout
        };
        let failed = |id: NodeId| self.reports.get(&id).is_some_and(|r| r.what.failed == layout.epoch);
        let pullers = layout.all_pullers();
        // A leaving node offers the records that only it holds, and the change waits for them. If the node stops or
        // was restarted, the change goes on without it. Missing reports show neither: they may go to another claimant.
        let leaves = |m: &&Member| {
            m.standing == Standing::Leaving
                && liveness(m.id) != Liveness::Down
                && self.report(m.id, now).is_none_or(|report| report.leaving)
                && !planted(Mutant::LeaverNotAwaited)
        };
        let leavers = layout.members.iter().filter(leaves).map(|m| m.id);
        // A joining node has to say that it keeps no data either, even if it gets no segment.
        let unheard = |m: &&Member| {
            m.standing == Standing::Joining
                && !layout.keeps_data
                && !self.reports.contains_key(&m.id)
                && !planted(Mutant::JoinerNotHeard)
        };
        let unheard = layout.members.iter().filter(unheard).map(|m| m.id);
        let checkers = copies::checkers(layout, &Census::new(layout, liveness, self.vitals.clone()));
        let surplus = layout.members.iter().filter(|m| m.standing == Standing::Staying).map(|m| m.id);
        let surplus = surplus.filter(|id| self.vitals.contains_key(id) && layout.offers_any(*id));
        let missing: BTreeSet<NodeId> = pullers
            .union(&checkers)
            .copied()
            .chain(leavers)
            .chain(surplus)
            .chain(unheard)
            .filter(|id| !synced(id))
            .collect();
        for &id in &missing {
            let why = match (liveness(id), pullers.contains(&id)) {
                (Liveness::Down, _) => "it is down",
                (_, true) if failed(id) => "it could not gather its segments",
                _ if failed(id) && checkers.contains(&id) => "it could not check its copies",
                (_, false) if failed(id) => "it could not hand over all its keys",
                _ if stuck(id) => NO_PROGRESS,
                _ => continue,
            };
            return Some(self.abort(id, why, now));
        }
        // In a store, a ReadNew would wait for ever if these members never returned.
        let down: BTreeSet<_> = layout.ids().filter(|id| liveness(*id) == Liveness::Down).collect();
        if let Some(&id) = down.first()
            && layout.has_logs()
            && missing.is_empty()
            && !layout.can_end(&down, &BTreeSet::new())
        {
            return Some(self.abort(id, "it is down", now));
        }
        (missing.is_empty() || planted(Mutant::ReadNewBeforeSynced)).then_some(RingChange::ReadNew)
    }

    /// Gives a Dual up because of one node, which then takes part in no change for a while.
    fn abort(&mut self, blame: NodeId, why: &'static str, now: Moment) -> RingChange {
        let length = self.back_off.get(&blame).map_or(BACK_OFF, |b| (b.length * 2).min(BACK_OFF_MOST));
        self.back_off.insert(blame, BackOff { until: now + length, length });
        RingChange::Abort { blame, why }
    }
}

#[cfg(test)]
impl ChangePlanner {
    /// A node asks to join, and the first nine nodes have called it.
    fn hear_join(&mut self, member: Member, now: Moment) {
        self.joins.hear(member.clone().into(), now);
        let call = crate::ring::joins::Call::AnsweredBy(member.id);
        (1..=9).for_each(|voter| self.joins.called(NodeId(voter), &member, call, now));
    }
}

#[cfg(test)]
mod tests;
