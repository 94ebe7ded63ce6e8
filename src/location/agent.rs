//! The agent: the event loop that owns the membership state machine, the failure detector and the current handoff.
//!
//! The loop performs the outputs of the membership strictly in order, and waits for the disk where an output has to be
//! durable. So a vote is on disk before any other node sees it, and a layout is on disk before this node serves
//! anything at its epoch.
//!
//! Calls to other nodes run in tasks of their own. Their answers come back to the loop as events.

mod calls;
mod install;
mod reachability;
mod replace;
pub(super) mod second_ring;
mod upgrade;
mod waiting;

use super::Sources;
use super::gossip::{Gossip, Identity, Members};
use super::lan::Lan;
use super::peers::{Peers, Reply};
use super::search::Search;
use super::state::{self, NodeState};
use super::{
    Clocks, Departure, HoldingsSource, Location, LocationConfig, LocationError, SegmentHost, Shared, Stage,
    announcements, entry, resume,
};
use crate::core::ring::census::Vitals;
use crate::core::ring::joins::{Call, Join};
use crate::core::ring::layout::{Layout, Member, Replicas, Standing};
use crate::core::ring::membership::{Membership, Message, Output};
use crate::core::ring::names::Names;
use crate::core::ring::node::{Address, Generation, Liveness, Moment, NodeId};
use crate::core::ring::probes::LinkReport;
use crate::core::ring::reachability::Reachability;
use crate::core::ring::replacement::Step;
use crate::core::ring::second_ring::{Founder, OtherRing};
use crate::core::ring::token::Epoch;
use crate::core::ring::upgrade::Marks;
use crate::core::ring::users::Users;
use crate::text::counted;
use bytes::Bytes;
use foca::Timer;
pub(super) use second_ring::Stranger;
use second_ring::Surveys;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::AbortHandle;
use tokio::time::Instant;
use waiting::{Leaving, Waiting};

/// How often the membership state machine gets the time.
const TICK: Duration = Duration::from_millis(100);

/// How often this node greets members that gossip doesn't report as alive.
const GREET: Duration = Duration::from_secs(1);

/// The most members that it greets at once. Each answers with all that it knows.
const GREETED: usize = 8;

/// Length of the event queue: enough for a burst of messages from every member. When it is full, senders wait.
const EVENTS: usize = 4096;

/// What the event loop reacts to.
#[derive(Debug)]
pub(super) enum Event {
    /// A message of another node, with the call that waits for the answer, if one does.
    Message(NodeId, Message, Option<oneshot::Sender<Reply>>),
    /// Packets of the sender's failure detector. The number is set if the sender suspects this node: it is the
    /// suspected incarnation.
    Packets(NodeId, Vec<Bytes>, Option<u16>),
    /// A node sent its epoch.
    Met(NodeId, Epoch),
    /// A search found a member at this address.
    Found(NodeId, Address),
    /// A timer of the failure detector ran out.
    Timer(Timer<Identity>),
    /// Fetch the layout from a node.
    Pull(NodeId),
    /// A layout was fetched.
    Layout(Arc<Layout>),
    /// Install the first layout after a forced removal. The answer is whether this was done. This node refuses if that
    /// layout was not made from the one that is installed here.
    Forced(Arc<Layout>, oneshot::Sender<bool>),
    /// The handoff for the Dual layout of this epoch has ended; the flag says whether it succeeded.
    Gathered(Epoch, bool),
    /// Remove a member.
    Remove(NodeId),
    /// An operator changes the users, and waits up to this long until the ring has them.
    Users(Arc<Users>, Duration),
    /// Another node refused a call of this generation, because it has seen a later generation of this node.
    Outlived(Generation),
    /// Leave the ring.
    Leave,
    /// Stop, and stay a member.
    Stop,
    /// Does nothing. The sender sees it dropped, which proves that the loop still runs.
    Alive(oneshot::Sender<!>),
    /// An operator asks for another number of replicas, for the members of this epoch, and waits up to this long until
    /// the ring has agreed.
    Replicas(Replicas, Epoch, Duration),
    /// An operator wants the upgrade to go on without these members.
    UpgradeWithout(BTreeSet<NodeId>),
    /// This node has sent a request to join, for itself or for another one.
    Join(NodeId, Join),
    /// This voter has tried to call a node that wants to join.
    Called(NodeId, Member, Call),
    /// A gossip call to this node has failed.
    Unanswered(NodeId),
    /// Gossip has met a node of another ring.
    Stranger(Stranger),
    /// What this node has found out about that ring; `None` if the stranger did not send its layout.
    Surveyed(Stranger, Option<Box<OtherRing>>),
}

/// Returns the handle to this node's membership, and the future that drives it. The future finds a ring or resumes
/// the earlier membership. It then runs until this node leaves, stops or is removed.
pub(crate) fn start(
    address: Address,
    config: LocationConfig,
    state: NodeState,
    durable: bool,
    host: Arc<dyn SegmentHost>,
    sources: Sources,
) -> (Location, impl Future<Output = Result<Departure, LocationError>> + Send) {
    let (events, inbox) = mpsc::channel(EVENTS);
    let shared = Shared {
        me: state.id,
        life: sources.random(),
        address,
        clocks: Clocks::new(&state, config.accept_ahead, sources),
        peers: Peers::new(config.tls.clone()),
        config,
        durable,
        started: Instant::now(),
        layout: Default::default(),
        layouts: watch::channel(None).0,
        members: Default::default(),
        addresses: Default::default(),
        doubtful: Default::default(),
        announcement: Default::default(),
        announcements: Default::default(),
        names: Names::new(state.names.clone()).into(),
        replaces: Default::default(),
        misses_layout: Default::default(),
        ended: Default::default(),
        search: Search::new(state.layout.clone()).into(),
        progress: Default::default(),
        holdings: HoldingsSource(Arc::downgrade(&host)),
        fetches: Default::default(),
        vitals: Default::default(),
        unreachable: Default::default(),
        links: Default::default(),
        topology: Default::default(),
        reroutes: Default::default(),
        room: Default::default(),
        written: Default::default(),
        events,
        at_disk: Default::default(),
        going: Default::default(),
        refusals: Default::default(),
        clients: Default::default(),
    };
    let location = Location { shared: Arc::new(shared) };
    for tls in [location.tls(), location.shared.config.optional_tls.as_ref()].into_iter().flatten() {
        location.check_by_own_clock(tls);
    }
    let agent = run(Running(location.clone()), state, host, inbox);
    (location, agent)
}

/// Publishes the end of the agent, also if its future panics or is dropped.
struct Running(Location);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.shared.ended.send_replace(true);
    }
}

async fn run(
    running: Running,
    state: NodeState,
    host: Arc<dyn SegmentHost>,
    inbox: mpsc::Receiver<Event>,
) -> Result<Departure, LocationError> {
    let location = &running.0;
    let discover = location.shared.config.discover;
    // When it is dropped, it withdraws the announcement, also after an error.
    let lan = discover.then(|| Lan::announce(location)).transpose()?;
    let part = take_part(location, lan.as_ref(), state, host, inbox);
    match &lan {
        None => part.await,
        Some(lan) => tokio::select! {
            departure = part => departure,
            never = lan.keep_small() => match never {},
        },
    }
}

/// Resumes the earlier membership or enters a ring, and then runs the event loop. If the ring gives up the change that
/// would have added this node, all this starts again.
async fn take_part(
    location: &Location,
    lan: Option<&Lan>,
    mut state: NodeState,
    host: Arc<dyn SegmentHost>,
    mut inbox: mpsc::Receiver<Event>,
) -> Result<Departure, LocationError> {
    second_ring::may_resume(location, &state).await?;
    loop {
        let replaces = replace::wanted(location, &mut state).await?;
        let (layout, is_new_ring) = match state.layout.take() {
            Some(saved) => {
                let layout = tokio::select! {
                    layout = resume::resume(location, lan, &mut state, saved, host.batches().written) => layout?,
                    () = entry::stop_requested(&mut inbox) => return Ok(Departure::Stopped),
                };
                if !layout.is_member(state.id) {
                    // This node was removed, and stopped after it had saved the layout but before it saved the removal.
                    let vault = state.vault();
                    location.at_disk(move || state::save_removal(&*vault, &layout)).await?;
                    return Ok(Departure::Removed);
                }
                news!(
                    "resuming as a member of ring {} ({})",
                    layout.name,
                    counted(layout.members.len(), "member")
                );
                resume::warn_of_ignored_options(&location.shared.config, &layout);
                (layout, false)
            }
            None => match entry::enter_ring(location, lan, &state, replaces, &mut inbox).await? {
                Some((made, true)) => (made, true),
                Some((joined, false)) => {
                    replace::expect_predecessor(location, &mut state).await?;
                    (joined, false)
                }
                None => return Ok(Departure::Stopped),
            },
        };
        location.warn_if_users_do_not_count(&layout);
        let agent = Agent::enter(location.clone(), state, host.clone(), layout, is_new_ring).await?;
        let ended = tokio::select! {
            ended = agent.run(&mut inbox) => ended?,
            never = resume::find_members(location, lan) => match never {},
            never = announcements::follow(location) => match never {},
        };
        match ended {
            End::Departed(departure) => return Ok(departure),
            End::NotTakenIn(again) => state = *again,
        }
    }
}

/// Why the event loop ended.
enum End {
    Departed(Departure),
    /// The ring gave up the transition that would have added this node. The node asks to join again. It keeps its id,
    /// because it has not voted yet.
    NotTakenIn(Box<NodeState>),
}

struct Agent {
    location: Location,
    host: Arc<dyn SegmentHost>,
    state: NodeState,
    membership: Membership,
    gossip: Gossip,
    members: Members,
    reachability: Reachability,
    /// The members whose last call has failed, also those that are down.
    unanswered: BTreeSet<NodeId>,
    /// What this node has last told the others about its links.
    links: Arc<LinkReport>,
    /// What gossip says of this node's copies.
    vitals: Arc<Vitals>,
    started: Instant,
    greeted: Instant,
    pulling: Option<AbortHandle>,
    gathering: Option<(Epoch, AbortHandle)>,
    /// Set once this node was asked to leave.
    leaving: Option<Leaving>,
    /// Set while this node wants to leave or to have another one removed.
    waiting: Option<Waiting>,
    /// What the log has said about the data of former nodes since this one is full.
    advised: Vec<String>,
    /// What the log has last said about the upgrade that this node waits for.
    upgrade_advice: Option<String>,
    /// The last liveness of each member in the log.
    reported: HashMap<NodeId, Liveness>,
    /// The last step of the replacement, for the log.
    replacement: Option<Step>,
    /// Set while a second ring exists after a forced removal and this node stays in the old one: since when, and
    /// whether the log says so already.
    rival: Option<(Instant, bool)>,
    /// Set if this node has made the ring, and no other node was ever a member.
    founder: Option<Founder>,
    surveys: Surveys,
}

impl Agent {
    /// Makes this node a member of the ring with this layout. The layout is saved first.
    async fn enter(
        location: Location,
        state: NodeState,
        host: Arc<dyn SegmentHost>,
        layout: Arc<Layout>,
        is_new_ring: bool,
    ) -> Result<Agent, LocationError> {
        state::check_version(&layout)?;
        let (vault, saved) = (state.vault(), layout.clone());
        let save =
            move || state::save_layout(&*vault, &saved).map(|()| state::founder::load(&*vault, &saved));
        let founder = location.at_disk(save).await?;
        let identity = Identity::new(state.id, state.generation, location.address());
        let patience = location.shared.config.patience;
        let mut membership = Membership::new(state.id, layout.clone(), state.vote.clone(), patience);
        membership.ask_seat(entry::myself(&location));
        if !host.keeps_data() {
            membership.keep_no_data();
        }
        if location.shared.durable {
            membership.keep_on_disk();
        }
        if layout.awaits_upgrade() {
            let clock = state.clock_mark.max(host.newest_stamp());
            membership.await_upgrade(Marks { clock, time_ms: state.expired_ms });
        }
        let mut agent = Agent {
            gossip: Gossip::new(identity, location.sources().random()),
            membership,
            members: Members { addresses: state.addresses.clone(), ..Members::default() },
            reachability: Reachability::default(),
            unanswered: BTreeSet::new(),
            links: Arc::default(),
            vitals: Arc::default(),
            host,
            state,
            started: Instant::now(),
            greeted: Instant::now() - GREET,
            pulling: None,
            gathering: None,
            leaving: None,
            waiting: None,
            advised: Vec::new(),
            upgrade_advice: None,
            reported: HashMap::new(),
            replacement: None,
            rival: None,
            founder,
            surveys: Surveys::default(),
            location,
        };
        agent.apply(layout.clone()).await?;
        agent.location.shared.search.lock().stage = Stage::Member;
        // Scripts wait for this line, so the node must serve by now.
        if is_new_ring {
            let replicas = resume::as_option(layout.replicas);
            news!("started ring {} ({replicas} replicas, {} segments)", layout.name, layout.segments.get());
        }
        Ok(agent)
    }

    fn now(&self) -> Moment {
        self.started.elapsed()
    }

    /// Calls the membership state machine with the time and the liveness of the members.
    fn decide<T>(
        &mut self,
        step: impl FnOnce(&mut Membership, Moment, &dyn Fn(NodeId) -> Liveness) -> T,
    ) -> T {
        let (now, me, members) = (self.now(), self.state.id, &self.members);
        step(&mut self.membership, now, &|id| if id == me { Liveness::Up } else { members.liveness(id) })
    }

    async fn run(mut self, inbox: &mut mpsc::Receiver<Event>) -> Result<End, LocationError> {
        let mut tick = self.location.every(TICK);
        loop {
            let departure = tokio::select! {
                event = inbox.recv() => match event {
                    Some(event) => self.on(event).await?,
                    None => Some(Departure::Stopped),
                },
                _ = tick.tick() => self.tick().await?,
            };
            self.run_errands().await?;
            if let Some(departure) = departure {
                self.abort_gathering();
                if departure == Departure::Stopped {
                    self.gossip.farewell();
                    self.run_errands().await?;
                }
                return Ok(End::Departed(departure));
            }
            if !self.membership.is_member() {
                return self.seek_again().await.map(Box::new).map(End::NotTakenIn);
            }
        }
    }

    /// Drops the installed layout, but remembers the ring, so that this node looks for the same ring again.
    async fn seek_again(mut self) -> Result<NodeState, LocationError> {
        news!("the ring gave up the change that would have added this node: asking to join again");
        self.abort_gathering();
        self.location.shared.search.lock().stage = Stage::Seeking(Vec::new());
        let (mut state, last) = (self.state, self.membership.layout().clone());
        state.left = Some(last.clone());
        let begin_again = move || {
            state::save_departure(&*state.vault(), &last)?;
            // With a higher generation, gossip can tell the new membership from the one that was given up.
            state.raise_generation(state.generation + 1).map(|()| state)
        };
        self.location.at_disk(begin_again).await.map_err(LocationError::from)
    }

    async fn on(&mut self, event: Event) -> Result<Option<Departure>, LocationError> {
        match event {
            Event::Message(from, message, reply) => {
                self.heard(from);
                let outputs = self.decide(|m, now, view| m.handle(from, message, now, view));
                return self.carry_out(outputs, reply.map(|reply| (from, reply))).await;
            }
            Event::Packets(from, packets, suspected) => {
                self.heard(from);
                self.hear_gossip(from, &packets, suspected);
            }
            Event::Met(from, epoch) => {
                self.heard(from);
                self.answered(from);
                let mut outputs = Vec::new();
                self.membership.meet(from, epoch, &mut outputs);
                return self.carry_out(outputs, None).await;
            }
            Event::Found(id, address) => {
                if self.membership.layout().is_member(id) {
                    self.gossip.greet(id, &address);
                    self.members.addresses.insert(id, address);
                    self.publish_members();
                }
            }
            Event::Timer(timer) => {
                self.gossip.timer(timer);
                self.follow_gossip();
            }
            Event::Pull(from) => self.pull(from),
            Event::Layout(layout) => {
                self.pulling = None;
                let me = self.state.id;
                // Forced removals have given the ring a new id.
                if layout.succeeds(self.membership.layout().ring) {
                    return self.follow_forced_removal(layout).await;
                }
                let outputs = self.decide(|m, now, view| m.handle(me, Message::Install(layout), now, view));
                return self.carry_out(outputs, None).await;
            }
            Event::Forced(layout, reply) => {
                // Another layout may have been installed since the removal was requested.
                let fits = self.membership.layout().survives_into(&layout, self.state.id);
                let outputs = fits.then_some(Output::Install(layout));
                let departure = self.carry_out(outputs.into_iter().collect(), None).await?;
                let _caller_gone = reply.send(fits);
                return Ok(departure);
            }
            Event::Gathered(epoch, complete) => {
                if self.gathering.take_if(|(of, _)| *of == epoch).is_some() {
                    self.membership.pull_ended(epoch, complete);
                    return self.tick().await;
                }
            }
            Event::Remove(id) => {
                if !self.membership.ask_removal(id) {
                    tracing::warn!(node = %id, "too many removals are under way: this one is dropped, ask again later");
                }
            }
            Event::Users(users, patience) => self.membership.ask_users(users, self.now() + patience),
            Event::Outlived(generation) => {
                if generation == self.state.generation {
                    return Err(resume::older_copy(self.state.id));
                }
            }
            Event::Leave if self.membership.layout().awaits_upgrade() => {
                news!(
                    "this node can't leave before the upgrade: it stops, stays a member, and keeps its data"
                );
                return Ok(Some(Departure::Stopped));
            }
            Event::Leave => {
                if self.leaving.is_none() {
                    self.begin_to_leave();
                    return self.tick().await;
                }
            }
            Event::Stop => return Ok(Some(Departure::Stopped)),
            Event::Alive(witness) => drop(witness),
            Event::Replicas(replicas, checked, timeout) => {
                self.membership.ask_replicas(replicas, checked, self.now() + timeout);
            }
            Event::UpgradeWithout(members) => self.membership.ask_upgrade_without(members),
            Event::Join(from, join) => {
                self.heard(from);
                let outputs =
                    self.decide(|membership, now, view| membership.hear_join(from, join, now, view));
                return self.carry_out(outputs, None).await;
            }
            Event::Called(voter, joiner, call) => self.membership.called(voter, &joiner, call, self.now()),
            Event::Unanswered(id) => self.unanswered(id),
            Event::Stranger(stranger) => self.survey(stranger),
            Event::Surveyed(stranger, other) => self.surveyed(stranger, other).await?,
        }
        Ok(None)
    }

    /// Takes in what another node gossips. `suspected` is set if that node suspects this one.
    fn hear_gossip(&mut self, from: NodeId, packets: &[Bytes], suspected: Option<u16>) {
        let layout = self.membership.layout().clone();
        let is_member = |id| layout.is_member(id);
        let verdicts = self.believed(from);
        packets.iter().for_each(|packet| self.gossip.hear(from, packet, is_member, verdicts));
        let suspected = suspected.filter(|_| is_member(from));
        suspected.into_iter().for_each(|incarnation| self.gossip.refute(incarnation));
        self.follow_gossip();
    }

    fn begin_to_leave(&mut self) {
        self.leaving = Some(Leaving::new(self.location.shared.config.leave_timeout, self.now()));
        self.membership.leave();
        let is_up = |id: &NodeId| self.members.liveness(*id) != Liveness::Down;
        let others = self.membership.layout().ids().filter(|id| *id != self.state.id && is_up(id)).count();
        if others > 0 && !self.membership.has_last_disk() {
            news!("leaving: handing over to {}", counted(others, "other node"));
        }
    }

    async fn tick(&mut self) -> Result<Option<Departure>, LocationError> {
        if let (Some((epoch, _)), Some(progress)) = (&self.gathering, &*self.location.shared.progress.load())
        {
            self.membership.pulled(*epoch, progress.steps.load(Ordering::Relaxed));
        }
        let layout = self.membership.layout().clone();
        self.membership.full(self.host.is_full());
        // Gossip forgets removed members only here, not when the layout is installed. So they still receive the layout
        // that removes them.
        self.gossip.forget_strangers(|id| layout.is_member(id));
        self.members.addresses.retain(|id, _| layout.is_member(*id));
        if self.greeted.elapsed() >= GREET {
            self.greeted = Instant::now();
            self.greet_unknown(&layout);
            self.call_failing();
            // When each member was last heard needn't be more exact.
            self.publish_members();
        }
        self.follow_gossip();
        self.report_liveness(&layout);
        self.publish_reachability(&layout);
        self.location.separate_layouts(&layout);
        resume::remember(&self.location, &mut self.state, &self.members.addresses).await;
        self.location.remember_names(&mut self.state, &layout).await;
        self.replace().await?;
        self.location.observe_room(&layout);
        let own = self.location.vitals();
        self.location
            .each_vitals(&layout, &own, |id, vitals| self.membership.hear_vitals(id, vitals.cloned()));
        let links = own.links.clone().unwrap_or_default();
        self.vitals = Arc::new(own);
        self.publish_links(&layout, links);
        if let Some(why) = self.gives_up_leaving() {
            tracing::warn!(target: "thrifty::news", "stopping: {why}");
            return Ok(Some(Departure::Stopped));
        }
        for (voter, joiner) in self.decide(|m, now, view| m.due_calls(now, view)) {
            self.have_called(voter, joiner);
        }
        let outputs = self.decide(|m, now, view| m.tick(now, view));
        self.location.shared.misses_layout.store(self.membership.misses_layout(), Ordering::Relaxed);
        let departure = self.carry_out(outputs, None).await?;
        if departure.is_none() {
            self.explain_waiting();
            self.log_handoff();
            self.advise_on_former_data();
            self.advise_on_upgrade();
        }
        Ok(departure)
    }

    /// Greets members that gossip doesn't report as alive. In a large ring, the answers to all of them would overload
    /// slow nodes, and so make more of them seem dead.
    fn greet_unknown(&mut self, layout: &Layout) {
        let is_known = |id| self.members.seen.get(&id).is_some_and(|seen| seen.liveness != Liveness::Down);
        let mut unknown =
            Vec::from_iter(layout.members.iter().filter(|it| it.id != self.state.id && !is_known(it.id)));
        if layout.members.len() > GREETED && !unknown.is_empty() {
            let first = self.location.sources().random::<u32>() as usize % unknown.len();
            unknown.rotate_left(first);
            // A joining node greets some members itself, and their gossip tells the others.
            unknown.retain(|it| {
                it.standing != Standing::Joining || self.members.liveness(it.id) == Liveness::Down
            });
        }
        for member in unknown.into_iter().take(GREETED) {
            self.gossip.greet(member.id, self.members.address(member.id).unwrap_or(&member.address));
        }
    }

    /// Whether this node has data that is lost when it stops.
    fn has_data_in_memory(&self) -> bool {
        self.host.keeps_data() && !self.location.shared.durable
    }

    /// Whether data could be lost if this node stopped now: it keeps its data in memory only, and other members are
    /// down. Those could take the data over when they are back.
    fn has_the_only_copy(&self) -> bool {
        let down = |id| id != self.state.id && self.members.liveness(id) == Liveness::Down;
        self.has_data_in_memory() && self.membership.layout().ids().any(down)
    }

    /// Logs each change of a member's liveness.
    fn report_liveness(&mut self, layout: &Layout) {
        self.reported.retain(|id, _| layout.is_member(*id));
        for id in layout.ids().filter(|id| *id != self.state.id) {
            let (before, now) = (self.reported.get(&id), self.members.liveness(id));
            if now == *before.unwrap_or(&Liveness::Up) {
                continue;
            }
            match now {
                Liveness::Up => news!("{} is up again", self.name_of(id)),
                Liveness::Suspect => news!("{} does not answer: it may be down", self.name_of(id)),
                Liveness::Down => tracing::warn!(target: "thrifty::news", "{} is down", self.name_of(id)),
            }
            self.reported.insert(id, now);
        }
    }

    fn heard(&mut self, from: NodeId) {
        // Members only: otherwise callers with invented ids could fill the memory.
        if self.membership.layout().is_member(from) {
            self.members.heard.insert(from, Instant::now());
        }
    }

    /// Publishes the members if gossip has news. In a large ring a copy costs far more than the comparison.
    fn follow_gossip(&mut self) {
        if !self.gossip.has_seen(&self.members.seen) {
            self.publish_members();
            // Otherwise a slow member that is up again would coordinate until the next tick.
            self.location.look_at_links(self.membership.layout());
        }
    }

    fn publish_members(&mut self) {
        self.members.see(self.gossip.seen());
        let before = self.location.shared.members.swap(Arc::new(self.members.clone()));
        if before.addresses != self.members.addresses {
            self.location.shared.addresses.send_replace(());
        }
        self.location.shared.doubtful.store(Arc::new(self.members.doubtful()));
    }

    /// Performs the outputs of the membership, in order. `reply` is the call that waits for the answer to the message
    /// that caused them.
    async fn carry_out(
        &mut self,
        outputs: Vec<Output>,
        mut reply: Option<(NodeId, oneshot::Sender<Reply>)>,
    ) -> Result<Option<Departure>, LocationError> {
        let mut departure = None;
        for output in outputs {
            match output {
                Output::Persist => {
                    let (vault, vote) = (self.state.vault(), self.membership.vote().clone());
                    let target = self.membership.layout().epoch + 1;
                    self.location.at_disk(move || state::save_vote(&*vault, target, &vote)).await?;
                }
                Output::Send(to, message) => {
                    let answers = matches!(
                        message,
                        Message::Promise { .. } | Message::Accepted { .. } | Message::Refused { .. }
                    );
                    match reply.take_if(|(from, _)| answers && *from == to) {
                        Some((_, reply)) => {
                            let epoch = self.membership.layout().epoch;
                            let _caller_gone = reply.send(Reply { message: Some(message), epoch });
                        }
                        None => self.send(to, message),
                    }
                }
                Output::Join(to, join) => self.send_join(to, join),
                Output::Install(layout) => {
                    let before = self.membership.layout().clone();
                    if self.install(layout).await? {
                        departure = self.departure(&before).await?;
                    }
                }
                Output::Pull(from) => self.pull(from),
                Output::AllStop if self.has_the_only_copy() => {}
                Output::AllStop => {
                    let keeps = match self.location.shared.durable {
                        _ if !self.host.keeps_data() => "it stops",
                        true => "it stops, stays a member, and keeps its data",
                        false => "it stops, and its data is lost, as that was in memory only",
                    };
                    match self.membership.layout().members.len() {
                        1 => news!("this is the last node of the ring: {keeps}"),
                        _ => news!("all nodes that are up want to leave, so none can take over: {keeps}"),
                    }
                    departure = Some(Departure::Stopped);
                }
                Output::GaveUp(id, why) => {
                    news!("the change of the ring starts again without {}: {why}", self.name_of(id));
                }
                Output::NoMajority => {
                    news!("a change of the ring waits: no majority of its members answers in time");
                }
            }
        }
        if let Some((_, reply)) = reply {
            let _caller_gone = reply.send(Reply { message: None, epoch: self.membership.layout().epoch });
        }
        Ok(departure)
    }
}
