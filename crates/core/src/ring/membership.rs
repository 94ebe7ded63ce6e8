//! One node's part in the agreement on layouts: it votes, proposes, reports to the claimant, and learns new layouts.
//!
//! This is a state machine without I/O, which both a server (`location`) and the simulator drive. Messages and ticks go
//! in, [`Output`]s come out. The driver must carry the outputs out *in order*:
//!
//! - `Persist` comes before the `Send` of the answer that depends on it.
//! - An `Install` must be durable before the driver calls [`Membership::installed`].
//!
//! So a node never sends anything that a crash could undo.
//!
//! Messages may be lost, delayed, duplicated or reordered. Ticks repeat everything until a newer layout makes it
//! obsolete.
//!
//! This module does not decide which members are alive. Each call gets that as a function, which asks gossip.

use crate::mutants::{Mutant, planted};
use crate::ring::ballot::{Ballot, Mandate, Proposal, Vote};
use crate::ring::census::Vitals;
use crate::ring::joins::{Call, Join};
use crate::ring::layout::{Layout, Member, Phase, Replicas};
use crate::ring::leave;
use crate::ring::node::{Liveness, Moment, NodeId};
use crate::ring::protocol::Protocols;
use crate::ring::readiness::Lag;
use crate::ring::token::Epoch;
use crate::ring::transition::{ChangePlanner, KEEPS_NO_DATA, MAX_REMOVALS, Patience, Report, RingChange};
use crate::ring::upgrade::{Marks, UpgradeReport};
use crate::ring::users::Users;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// How often a node reports to the claimant: well below the time after which the claimant drops a report.
const HEARTBEAT: Duration = Duration::from_millis(500);

/// How long a proposer waits for a majority before it tries a higher ballot. Each node adds up to the same time again,
/// depending on its id, so that two proposers don't keep outbidding each other.
const PROPOSAL_TIMEOUT_MS: u64 = 600;

/// The most times that the proposal timeout doubles. It doubles when an answer comes too late, and halves with each new
/// layout. Voters write to disk before they answer, and without this a proposer would keep outbidding its own ballots
/// when disks are slow.
const MOST_DOUBLINGS: u32 = 5;

/// After this many attempts at one change, which take a few seconds, the node logs that no majority answers.
const WARN_AFTER: u32 = 5;

/// The messages between nodes about layouts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// Asks a voter to promise this ballot for the layout of epoch `target` (Paxos phase 1).
    Prepare {
        /// The epoch of the layout to choose.
        target: Epoch,
        /// The proposer's ballot.
        ballot: Ballot,
    },
    /// The voter promises to ignore lower ballots. It adds what it has accepted so far and which members it considers
    /// down.
    Promise {
        /// The target of the request.
        target: Epoch,
        /// The ballot of the request.
        ballot: Ballot,
        /// The voter's last accepted proposal.
        accepted: Option<(Ballot, Arc<Layout>)>,
        /// The members that are down according to the voter's gossip.
        down: BTreeSet<NodeId>,
    },
    /// Asks a voter to accept this layout at this ballot (Paxos phase 2).
    Accept {
        /// The proposer's ballot.
        ballot: Ballot,
        /// The proposed layout; its epoch is the target.
        layout: Arc<Layout>,
    },
    /// The voter has accepted it.
    Accepted {
        /// The target of the request.
        target: Epoch,
        /// The ballot of the request.
        ballot: Ballot,
    },
    /// The voter has already promised a higher ballot.
    Refused {
        /// The target of the request.
        target: Epoch,
        /// The ballot it promised.
        promised: Ballot,
    },
    /// This layout was chosen.
    Install(Arc<Layout>),
    /// The sender's state, for the claimant.
    Report(Report),
    /// The same as [`Membership::hear_join`] without a predecessor.
    Join(Member),
    /// An operator asks for other users. It need not have asked the sender.
    Users(Arc<Users>),
    /// All members are leaving at once. So none hands its segments over: they just stop.
    AllStop,
}

/// What the driver has to do, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Store [`Membership::vote`] durably before the next output.
    Persist,
    /// Send a message; it may get lost.
    Send(NodeId, Message),
    /// Send this request to a node, for [`Membership::hear_join`]; it may get lost.
    Join(NodeId, Join),
    /// Install this layout durably, then call [`Membership::installed`].
    Install(Arc<Layout>),
    /// Fetch the layout of that node, which is newer.
    Pull(NodeId),
    /// All members leave at once: stop, and stay a member.
    AllStop,
    /// For the log: a transition is aborted because of this node, for this reason.
    GaveUp(NodeId, &'static str),
    /// For the log: a change of the ring has to wait, because no majority of the voters answers in time.
    NoMajority,
}

#[derive(Debug, Clone)]
struct Attempt {
    proposal: Proposal<Arc<Layout>>,
    change: RingChange,
    since: Moment,
    /// How many earlier attempts at this change timed out.
    timed_out: u32,
}

/// See the module's documentation.
#[derive(Debug, Clone)]
pub struct Membership {
    me: NodeId,
    layout: Arc<Layout>,
    vote: Vote<Arc<Layout>>,
    planner: ChangePlanner,
    attempt: Option<Attempt>,
    highest_round: u64,
    /// How often the timeout of an attempt has doubled.
    doublings: u32,
    /// Whether an answer to a timed-out attempt has arrived since the current attempt began.
    late_answer: bool,
    report: Report,
    /// The last report, when it was sent, and to which claimant.
    reported: Option<(Moment, Option<NodeId>, Report)>,
    /// Whether this node was the claimant at its last tick.
    claims: bool,
    /// This node with the zone and the weight that it wants to have.
    wanted_seat: Option<Member>,
    /// The users for which an operator asked this node, and when that operator no longer waits.
    users: Option<(Arc<Users>, Moment)>,
    /// The change for which an operator asked this node at this epoch, and when that operator no longer waits.
    asked: Option<(RingChange, Moment)>,
    lag: Lag,
    /// Whether this node was asked to leave. Its report says so only while it may.
    wants_to_leave: bool,
    /// See [`Membership::keep_on_disk`].
    keeps_on_disk: bool,
    /// See [`Membership::has_last_disk`].
    has_last_disk: bool,
}

type View<'a> = &'a dyn Fn(NodeId) -> Liveness;

impl Membership {
    /// A node that has installed `layout` and has stored `vote` for the epoch after it.
    pub fn new(me: NodeId, layout: Arc<Layout>, vote: Vote<Arc<Layout>>, patience: Patience) -> Self {
        let report =
            Report { installed: layout.epoch, newest_protocol: Protocols::OWN.newest, ..Report::default() };
        let highest_round = vote.promised.round;
        Membership {
            me,
            layout,
            vote,
            planner: ChangePlanner::new(patience),
            attempt: None,
            highest_round,
            doublings: 0,
            late_answer: false,
            report,
            reported: None,
            claims: false,
            wanted_seat: None,
            users: None,
            asked: None,
            lag: Lag::default(),
            wants_to_leave: false,
            keeps_on_disk: false,
            has_last_disk: false,
        }
    }

    /// The installed layout.
    pub fn layout(&self) -> &Arc<Layout> {
        &self.layout
    }

    /// This node's vote about the epoch after the installed one, which must be durable.
    pub fn vote(&self) -> &Vote<Arc<Layout>> {
        &self.vote
    }

    /// Whether this node is in the installed layout.
    pub fn is_member(&self) -> bool {
        self.layout.is_member(self.me)
    }

    /// Whether members have kept mentioning a newer layout for some seconds, and this node has not got it.
    pub fn misses_layout(&self) -> bool {
        self.lag.misses_layout()
    }

    /// From now on this node asks for the zone and the weight of `member`, if it has others in the layout.
    pub fn ask_seat(&mut self, member: Member) {
        self.wanted_seat = Some(member);
    }

    /// This node asks for these users, until a layout has them or others of the same revision, and not longer than
    /// `until`. A later change would surprise the operator.
    pub fn ask_users(&mut self, users: Arc<Users>, until: Moment) {
        self.users = Some((users, until));
        self.reported = None;
    }

    /// This node proposes another number of replicas, not longer than `until`. The caller has checked the members of the
    /// epoch `checked`. Any other layout ends the wish, because it may have other members.
    pub fn ask_replicas(&mut self, replicas: Replicas, checked: Epoch, until: Moment) {
        if checked == self.layout.epoch {
            self.asked = Some((RingChange::Replicas(replicas), until));
        }
    }

    /// From now on this node reports that it keeps no data for its segments.
    pub fn keep_no_data(&mut self) {
        self.report.progress = KEEPS_NO_DATA;
    }

    /// From now on this node hands no segment over whose last copy on disk it has.
    pub fn keep_on_disk(&mut self) {
        self.keeps_on_disk = true;
    }

    /// This node has the data of an earlier program, with these marks. Until the ring has logs, it proposes only the
    /// [upgrade](crate::ring::upgrade) and other users.
    pub fn await_upgrade(&mut self, marks: Marks) {
        self.report.upgrade = Some(UpgradeReport { marks, without: BTreeSet::new() });
    }

    /// An operator wants the upgrade to go on without these members. This node reports the wish for each of them while
    /// that is down.
    pub fn ask_upgrade_without(&mut self, members: BTreeSet<NodeId>) {
        if let Some(upgrade) = &mut self.report.upgrade {
            upgrade.without.extend(members);
        }
    }

    fn awaits_upgrade(&self) -> bool {
        self.report.upgrade.is_some()
    }

    /// From now on this node asks to leave.
    pub fn leave(&mut self) {
        self.wants_to_leave = true;
        self.report.leaving = true;
        self.check_disks();
    }

    /// Whether this node wants to leave, and can't because it [has the last disk](leave::has_last_disk).
    pub fn has_last_disk(&self) -> bool {
        self.has_last_disk
    }

    fn check_disks(&mut self) {
        if planted(Mutant::LastDiskLeaves) {
            return;
        }
        self.has_last_disk =
            self.wants_to_leave && self.keeps_on_disk && leave::has_last_disk(&self.layout, self.me);
        // Several members on disk leave at once. The claimant gives that up, and then lets the others go first.
        if self.has_last_disk && self.layout.phase == Phase::Dual {
            self.report.failed = self.layout.epoch;
        }
    }

    /// Whether this node asks to leave now. With the last disk, it lets the members in memory leave first. Without a
    /// live one, nobody can take over, and the node just stops.
    fn asks_to_leave(&self, view: View) -> bool {
        let is_held_back = self.has_last_disk
            && self.layout.phase == Phase::Stable
            && self.others().any(|id| view(id) != Liveness::Down);
        self.wants_to_leave && !is_held_back
    }

    /// The progress of this node in the Dual of `epoch`: it gathers segments, or offers them if it is leaving.
    pub fn pulled(&mut self, epoch: Epoch, progress: u64) {
        if epoch == self.layout.epoch && self.report.keeps_data() {
            self.report.progress = progress;
        }
    }

    /// This node has finished its part in the Dual or the ReadNew of `epoch`: all segments are durable if `complete`,
    /// or else it failed. It reports that until the next layout.
    pub fn pull_ended(&mut self, epoch: Epoch, complete: bool) {
        // A ReadNew can't be aborted, so the last disk must not hold it up.
        let objects = self.has_last_disk && self.layout.phase != Phase::ReadNew;
        if complete && !objects {
            self.report.synced = epoch;
        } else {
            self.report.failed = epoch;
        }
    }

    /// Sets whether this node has no space left for more segments.
    pub fn full(&mut self, full: bool) {
        self.report.full = full;
    }

    /// Sets what a member, which may be this node, has last said about its copies.
    pub fn hear_vitals(&mut self, from: NodeId, vitals: Option<Vitals>) {
        self.planner.hear_vitals(from, vitals);
    }

    /// An operator asks to remove a member. This node reports the wish until the member is removed or is up again.
    /// `false` if the node already reports [`MAX_REMOVALS`].
    pub fn ask_removal(&mut self, id: NodeId) -> bool {
        let room = self.report.removals.len() < MAX_REMOVALS;
        room && {
            self.report.removals.insert(id);
            true
        }
    }

    /// The members that this node asks to have removed.
    pub fn removals(&self) -> &BTreeSet<NodeId> {
        &self.report.removals
    }

    /// The layout is installed durably. Votes about older epochs are void now.
    pub fn installed(&mut self, layout: Arc<Layout>, now: Moment) {
        self.planner.installed(&self.layout, &layout, now);
        self.report.installed = layout.epoch;
        self.report.upgrade.take_if(|_| layout.has_logs());
        self.users.take_if(|(users, _)| users.revision <= layout.users.revision);
        self.asked = None;
        self.lag = Lag::default();
        self.layout = layout;
        self.vote = Vote::default();
        self.attempt = None;
        self.highest_round = 0;
        self.doublings = self.doublings.saturating_sub(1);
        self.reported = None;
        self.check_disks();
    }

    /// The live voter with the lowest id, which proposes changes. [Isolated](super::census::Census::isolated) ones come
    /// last, because their proposals may reach no majority.
    pub fn claimant(&self, view: View) -> Option<NodeId> {
        let live = |id: &NodeId| *id == self.me || view(*id) != Liveness::Down;
        let comes_last =
            |id: &NodeId| self.planner.is_isolated(*id) && !planted(Mutant::IsolatedMemberClaims);
        self.layout.voters().into_iter().filter(live).min_by_key(comes_last)
    }

    fn others(&self) -> impl Iterator<Item = NodeId> {
        self.layout.ids().filter(|id| *id != self.me)
    }

    fn target(&self) -> Epoch {
        self.layout.epoch + 1
    }

    fn votes(&self) -> bool {
        self.layout.voters().contains(&self.me)
    }

    /// Sends a report and proposes a change if one is due. To be called regularly.
    pub fn tick(&mut self, now: Moment, view: View) -> Vec<Output> {
        let mut out = Vec::new();
        self.planner.observe(&self.layout, now, view);
        self.lag.tick(now);
        let claims = self.claimant(view) == Some(self.me) && self.votes();
        if claims && !self.claims {
            self.planner.take_over(now);
        }
        self.claims = claims;
        self.report.leaving = self.asks_to_leave(view);
        self.send_report(now, view, &mut out);
        let needed = self.own_change(now);
        if !claims && needed.is_none() {
            self.attempt = None;
            return out;
        }
        if claims && self.planner.everyone_leaves(&self.layout, now, view) {
            out.extend(self.others().map(|id| Output::Send(id, Message::AllStop)));
            out.push(Output::AllStop);
            return out;
        }
        let timeout = Duration::from_millis(PROPOSAL_TIMEOUT_MS + self.me.low() % PROPOSAL_TIMEOUT_MS);
        match &self.attempt {
            Some(attempt) if now.saturating_sub(attempt.since) < timeout * (1 << self.doublings) => {}
            Some(attempt) => {
                let timed_out = attempt.timed_out + 1;
                if timed_out == WARN_AFTER {
                    out.push(Output::NoMajority);
                }
                // The wishes may have changed. For example, a member that wanted to leave may have been restarted.
                let change = match attempt.change.clone() {
                    _ if needed.is_some() => needed,
                    RingChange::Dual(_)
                    | RingChange::Users(_)
                    | RingChange::Speak(_)
                    | RingChange::KeepsData(_)
                    | RingChange::Merge(_)
                    | RingChange::Replicas(_) => self.planned_change(now, view),
                    change => Some(change),
                };
                match change {
                    Some(change) => self.attempt(change, timed_out, now, view, &mut out),
                    None => self.attempt = None,
                }
            }
            None => {
                if let Some(change) = needed.or_else(|| self.planned_change(now, view)) {
                    if let RingChange::Abort { blame, why } = change {
                        out.push(Output::GaveUp(blame, why));
                    }
                    self.attempt(change, 0, now, view, &mut out);
                }
            }
        }
        out
    }

    /// The change that this node proposes as the claimant.
    fn planned_change(&mut self, now: Moment, view: View) -> Option<RingChange> {
        if self.awaits_upgrade() && !planted(Mutant::WaitingNodeChangesRing) {
            let users = self.planner.other_users(&self.layout, now);
            return users.or_else(|| self.planner.next_of_upgrade(&self.layout, now, view));
        }
        self.planner.next(&self.layout, now, view)
    }

    /// The change that this node proposes even if it is not the claimant.
    fn own_change(&self, now: Moment) -> Option<RingChange> {
        if !self.is_member() || self.awaits_upgrade() {
            return None;
        }
        let (change, until) = self.asked.as_ref()?;
        (now < *until).then(|| change.clone())
    }

    fn send_report(&mut self, now: Moment, view: View, out: &mut Vec<Output>) {
        let layout = &self.layout;
        let is_down = |id: &NodeId| layout.is_member(*id) && view(*id) == Liveness::Down;
        self.report.removals.retain(is_down);
        if let Some(upgrade) = &mut self.report.upgrade {
            upgrade.without.retain(is_down);
        }
        let claimant = self.claimant(view);
        // Changes are reported at once. Otherwise the claimant could miss progress and abort the transition. A new
        // claimant waits for the report.
        let due = self.reported.as_ref().is_none_or(|(at, to, said)| {
            now.saturating_sub(*at) >= HEARTBEAT || *to != claimant || *said != self.report
        });
        if !due || !self.is_member() {
            return;
        }
        self.reported = Some((now, claimant, self.report.clone()));
        match claimant {
            Some(id) if id != self.me => out.push(Output::Send(id, Message::Report(self.report.clone()))),
            _ => self.planner.hear_report(self.me, self.report.clone(), now),
        }
        let listed = self.layout.member(self.me).map(Member::seat);
        let wish = self.wanted_seat.clone().filter(|_| !self.awaits_upgrade());
        let wish = wish.map(|wish| Member { protocols: self.layout.lists(wish.protocols), ..wish });
        if let Some(wish) = wish.filter(|wish| listed != Some(wish.seat())) {
            match claimant {
                Some(id) if id != self.me => out.push(Output::Join(id, wish.into())),
                _ => self.planner.joins.hear(wish.into(), now),
            }
        }
        self.users.take_if(|(_, until)| now >= *until);
        if let Some((users, _)) = self.users.clone() {
            self.on_users(self.me, users, now, view, out);
        }
    }

    /// An operator asked `from`, or another node through it, for other users.
    fn on_users(&mut self, from: NodeId, users: Arc<Users>, now: Moment, view: View, out: &mut Vec<Output>) {
        match self.claimant(view) {
            Some(id) if id != self.me && id != from => out.push(Output::Send(id, Message::Users(users))),
            // Others may repeat a wish that is fulfilled already.
            _ if users.revision > self.layout.users.revision => self.planner.hear_users(users, now),
            _ => {}
        }
    }

    fn attempt(
        &mut self,
        change: RingChange,
        timed_out: u32,
        now: Moment,
        view: View,
        out: &mut Vec<Output>,
    ) {
        // The highest round came from another node, so adding to it must not overflow.
        self.highest_round = self.highest_round.saturating_add(1);
        let ballot = Ballot::new(self.highest_round, self.me);
        if std::mem::take(&mut self.late_answer) {
            self.doublings = (self.doublings + 1).min(MOST_DOUBLINGS);
        }
        // A voter's own promise keeps it from using a ballot again after a restart.
        if !self.votes() && self.vote.prepare(ballot).is_ok() {
            out.push(Output::Persist);
        }
        let proposal = Proposal::new(ballot, self.layout.voters());
        self.attempt = Some(Attempt { proposal, change, since: now, timed_out });
        self.broadcast(&Message::Prepare { target: self.target(), ballot }, now, view, out);
    }

    /// Sends a message to all voters of the current attempt. This node handles its own copy at once.
    fn broadcast(&mut self, message: &Message, now: Moment, view: View, out: &mut Vec<Output>) {
        let Some(attempt) = &self.attempt else { return };
        let others = attempt.proposal.voters().iter().filter(|id| **id != self.me);
        out.extend(others.map(|id| Output::Send(*id, message.clone())));
        let own = self.handle(self.me, message.clone(), now, view);
        for output in own {
            match output {
                Output::Send(to, answer) if to == self.me => {
                    out.extend(self.handle(self.me, answer, now, view))
                }
                // The order matters: nothing that depends on this node's own vote may be sent before it is durable.
                output => out.push(output),
            }
        }
    }

    /// A message of `from` arrived.
    pub fn handle(&mut self, from: NodeId, message: Message, now: Moment, view: View) -> Vec<Output> {
        let mut out = Vec::new();
        if let Message::Promise { ballot, .. } | Message::Accepted { ballot, .. } = &message
            && self.attempt.as_ref().is_some_and(|attempt| *ballot < attempt.proposal.ballot())
        {
            self.late_answer = true;
        }
        match message {
            Message::Prepare { target, ballot } => self.on_prepare(from, target, ballot, view, &mut out),
            Message::Accept { ballot, layout } => self.on_accept(from, ballot, layout, &mut out),
            Message::Promise { target, ballot, accepted, down } => {
                if target == self.target()
                    && let Some(proposed) = self.promised(from, ballot, accepted, down)
                {
                    self.propose(ballot, proposed, now, view, &mut out);
                }
            }
            Message::Accepted { target, ballot } => self.on_accepted(from, target, ballot, &mut out),
            Message::Refused { target, promised } => {
                if target == self.target() {
                    self.highest_round = self.highest_round.max(promised.round);
                }
            }
            Message::Install(layout) => {
                if layout.epoch > self.layout.epoch && layout.ring == self.layout.ring {
                    out.push(Output::Install(layout));
                }
            }
            Message::Report(report) => {
                self.meet(from, report.installed, &mut out);
                // Only reports of members are kept. Otherwise invented ids could fill the memory.
                if self.layout.is_member(from) {
                    self.planner.hear_report(from, report, now);
                }
            }
            Message::Join(member) => return self.hear_join(from, member.into(), now, view),
            Message::Users(users) => self.on_users(from, users, now, view, &mut out),
            Message::AllStop => {
                if self.report.leaving {
                    out.push(Output::AllStop);
                }
            }
        }
        out
    }

    /// Another node has installed `epoch`. If it is behind, it gets this node's layout; if it is ahead, this node
    /// fetches the newer one.
    pub fn meet(&mut self, from: NodeId, epoch: Epoch, out: &mut Vec<Output>) {
        if epoch > self.layout.epoch {
            if self.layout.is_member(from) {
                self.lag.mention();
            }
            out.push(Output::Pull(from));
        } else if epoch < self.layout.epoch {
            out.push(Output::Send(from, Message::Install(self.layout.clone())));
        }
    }

    fn may_vote(&mut self, from: NodeId, target: Epoch, out: &mut Vec<Output>) -> bool {
        if target != self.target() {
            self.meet(from, target.saturating_sub(1), out);
        }
        let past = planted(Mutant::VotesForPastEpochs) && target < self.target();
        (target == self.target() || past) && self.votes()
    }

    /// A proposer asks for this node's promise.
    fn on_prepare(&mut self, from: NodeId, target: Epoch, ballot: Ballot, view: View, out: &mut Vec<Output>) {
        if !self.may_vote(from, target, out) {
            return;
        }
        let answer = match self.vote.prepare(ballot) {
            Ok(accepted) => {
                out.push(Output::Persist);
                let down = self.layout.ids().filter(|id| *id != self.me && view(*id) == Liveness::Down);
                Message::Promise { target, ballot, accepted, down: down.collect() }
            }
            Err(promised) => Message::Refused { target, promised },
        };
        out.push(Output::Send(from, answer));
    }

    /// A proposer asks for this node's vote for a layout.
    fn on_accept(&mut self, from: NodeId, ballot: Ballot, layout: Arc<Layout>, out: &mut Vec<Output>) {
        let target = layout.epoch;
        if !self.may_vote(from, target, out) {
            return;
        }
        let answer = match self.vote.accept(ballot, layout) {
            Ok(()) => {
                out.push(Output::Persist);
                Message::Accepted { target, ballot }
            }
            Err(promised) => Message::Refused { target, promised },
        };
        out.push(Output::Send(from, answer));
    }

    /// Counts a promise for this node's proposal. Returns what to propose once a majority has promised. The inner
    /// `None` means that the change is not possible, for example a removal to which no majority agrees.
    fn promised(
        &mut self,
        from: NodeId,
        ballot: Ballot,
        accepted: Option<(Ballot, Arc<Layout>)>,
        down: BTreeSet<NodeId>,
    ) -> Option<Option<Arc<Layout>>> {
        let attempt = self.attempt.as_mut().filter(|attempt| ballot == attempt.proposal.ballot())?;
        Some(match attempt.proposal.promised(from, accepted, down)? {
            Mandate::Bound(layout) => Some(layout),
            Mandate::Free(down) => match &attempt.change {
                RingChange::Dual(wishes) => {
                    let stays = |id| !down.contains(&id) || !wishes.removals.contains(&id);
                    let waits = |id| self.planner.joins.predecessor_of(id, &self.layout).is_some_and(stays);
                    let mut wishes = wishes.clone();
                    wishes.joins.retain(|member| !waits(member.id));
                    RingChange::Dual(wishes).apply(&self.layout, &down).map(Arc::new)
                }
                change => change.apply(&self.layout, &down).map(Arc::new),
            },
        })
    }

    /// Asks all voters to accept a layout. Without one, gives up the attempt.
    fn propose(
        &mut self,
        ballot: Ballot,
        proposed: Option<Arc<Layout>>,
        now: Moment,
        view: View,
        out: &mut Vec<Output>,
    ) {
        match (proposed, &mut self.attempt) {
            (Some(layout), Some(attempt)) => {
                attempt.proposal.propose(layout.clone());
                self.broadcast(&Message::Accept { ballot, layout }, now, view, out);
            }
            _ => {
                self.attempt = None;
                self.planner.put_off(now);
            }
        }
    }

    /// A voter has accepted this node's proposal. Once a majority has, the layout is chosen, and all nodes get it.
    fn on_accepted(&mut self, from: NodeId, target: Epoch, ballot: Ballot, out: &mut Vec<Output>) {
        let Some(attempt) = &mut self.attempt else { return };
        if target == self.layout.epoch + 1
            && ballot == attempt.proposal.ballot()
            && let Some(chosen) = attempt.proposal.accepted(from).cloned()
        {
            self.attempt = None;
            let everyone: BTreeSet<_> = self.layout.ids().chain(chosen.ids()).collect();
            let others = everyone.into_iter().filter(|id| *id != self.me);
            // This node installs it first. So every node that receives it can rely on this one having it too.
            out.push(Output::Install(chosen.clone()));
            out.extend(others.map(|id| Output::Send(id, Message::Install(chosen.clone()))));
        }
    }

    /// A node asks to join, or a member asks for another zone or weight. It need not be the sender.
    pub fn hear_join(&mut self, from: NodeId, mut join: Join, now: Moment, view: View) -> Vec<Output> {
        let member = &mut join.member;
        let understands = self.layout.understands(member.protocols);
        member.protocols = self.layout.lists(member.protocols);
        let is_listed = self.layout.member(member.id).is_some_and(|listed| listed.seat() == member.seat());
        // A member that was restarted with an older program can't read what the others have stored. The layout tells
        // it.
        if is_listed || !understands {
            let layout = Output::Send(from, Message::Install(self.layout.clone()));
            return Vec::from_iter((from == member.id).then_some(layout));
        }
        match self.claimant(view) {
            Some(id) if id != self.me && id != from => vec![Output::Join(id, join)],
            _ => {
                self.planner.joins.hear(join, now);
                Vec::new()
            }
        }
    }

    /// The voters that have to [call a new node](crate::ring::joins) now, with that node. The driver asks before each
    /// tick, and reports each result with [`Membership::called`].
    pub fn due_calls(&mut self, now: Moment, view: View) -> Vec<(NodeId, Member)> {
        match self.claimant(view) == Some(self.me) {
            true => self.planner.joins.due_calls(&self.layout, now, view),
            false => Vec::new(),
        }
    }

    /// The call of a voter to a new node has ended.
    pub fn called(&mut self, voter: NodeId, joiner: &Member, call: Call, now: Moment) {
        self.planner.joins.called(voter, joiner, call, now);
    }
}

#[cfg(any(test, feature = "testing"))]
impl Membership {
    /// Returns the first invariant that doesn't hold. Only tests call it.
    pub fn check(&self) -> Result<(), &'static str> {
        use crate::testing::ensure;
        ensure(self.report.installed == self.layout.epoch, "a node reports the layout that it has")?;
        if let Some((ballot, layout)) = &self.vote.accepted {
            ensure(*ballot <= self.vote.promised, "a voter has promised what it has accepted")?;
            ensure(layout.validate().is_ok(), "a proposed layout is valid")?;
        }
        let Some(Attempt { proposal, .. }) = &self.attempt else { return Ok(()) };
        ensure(proposal.ballot().round <= self.highest_round, "the next ballot is a new one")?;
        ensure(proposal.voters().iter().eq(&self.layout.voters()), "a proposal asks the voters of its layout")
    }
}

#[cfg(test)]
mod tests;
