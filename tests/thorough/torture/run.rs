//! Carries out one schedule.

use super::backups::{Backups, scan};
use super::bank::Bank;
use super::collections::Collections;
use super::group::{GROUP, Workers};
use super::history::History;
use super::machine::{Machine, Told};
use super::pubsub::PubSub;
use super::ring::{Command, Ring};
use super::schedule::{Act, BadLink, Condition, Disaster, HANGS_MS, Handover, Round, Schedule};
use super::signals::{self, Witness};
use super::truth::Truth;
use super::work::Work;
use super::{cold, flood, masters};
use crate::rig::redis::connect_to;
use crate::rig::{Network, Rig, Router, Signal, until};
use futures_util::future::join_all;
use std::sync::Arc;
use std::time::{Duration, Instant};
use thrifty::wire::location::{NodeState, NodeStatus, StatusResponse};
use thrifty::{Client, ClientError};
use tokio::runtime::Runtime;

/// After the conditions have ended, the ring has so long to finish all acts and to become whole.
const WHOLE_WITHIN: Duration = Duration::from_secs(120);

/// After as many nodes have stopped as the ring may lose, each key has to be usable within this time.
const USABLE_WITHIN: Duration = Duration::from_secs(60);

/// How long the status may take to show a disk that is full or hangs.
const STATUS_LAGS: Duration = Duration::from_secs(15);

/// How long a signal may take to become true. It needs seconds, unless the machine is overloaded.
const TRUE_WITHIN: Duration = Duration::from_secs(60);

/// The signals are checked under conditions that last so long. Shorter ones have to end before the nodes notice them.
const HELD_MS: u64 = 2_000;

/// How long the operator tries to remove a node. Other conditions may make that impossible.
const REMOVES_FOR: Duration = Duration::from_secs(12);

/// How long a node that is killed again and again runs in between: too short to start, and long enough.
const RUNS_FOR_MS: [u64; 3] = [700, 100, 1_500];

/// The time between two looks at the processes, and at least between two at the ring.
const TICK: Duration = Duration::from_millis(20);
const LOOK_AGAIN: Duration = Duration::from_millis(200);

const UNIQUE_KEYS_PER_SECOND: u64 = 50;

/// The number of keys with which a claim is tried: enough to have some for every set of owners.
const PROBES: usize = 100;

/// The number of keys that a client of each node writes beside a bad link: enough to have some for every coordinator.
const WRITES_BESIDE: usize = 30;

/// Carries out a schedule, and panics if a check fails. Returns the longest time that the ring took to become whole.
pub(super) fn run(
    rig: &Rig,
    network: Option<&Network>,
    history: &Arc<History>,
    schedule: &Schedule,
) -> Duration {
    let restores = schedule.has(|act| *act == Act::Restore);
    if restores {
        cold::make_archive(rig);
    }
    let ring = Ring::start(rig, network, &schedule.shape);
    let client = rig.client(&ring.addresses());
    cold::write(rig, &client);
    let bank = Bank::open(rig, &ring.addresses());
    let collections = Collections::open(&ring.addresses());
    let mut work = Work::start(rig, &ring.addresses(), history.clone());
    work.wants_each_second(rig, UNIQUE_KEYS_PER_SECOND);
    let has_group = schedule.has(|act| matches!(act, Act::Handover { .. }));
    let mut run = Run {
        rig,
        network,
        history,
        client,
        workers: has_group.then(|| Workers::start(rig, &ring)),
        backups: Backups::new(rig, history.clone()),
        pubsub: Some(PubSub::start(&ring.addresses())),
        commands: Vec::new(),
        is_restored: false,
        floods: Vec::new(),
        router: None,
        ring,
    };
    run.becomes_whole(Some(&work));
    let slowest = schedule.rounds.iter().map(|round| run.play(round, &work)).max().unwrap();

    run.note("the last backup under load");
    run.back_up();
    let received = run.pubsub.take().unwrap().judge();
    run.note(&format!("the subscribers have got {received} messages"));
    let mut conditions = schedule.rounds.iter().flat_map(|round| &round.conditions);
    let were_disks_full = conditions.any(|it| matches!(it, Condition::Full { .. }));
    run.workers.take().into_iter().for_each(|workers| workers.check(were_disks_full));
    rig.note(&collections.close(&run.ring.members()[0]));
    let (books, members, acknowledged) = (bank.close(), run.ring.members(), work.acknowledged());
    let verdict = work.judged(rig, &members);
    rig.note(&format!("{verdict:?} {books:?}"));
    assert!(verdict.wrong.is_empty(), "the history is wrong: {:#?}", verdict.wrong);
    assert!(verdict.acknowledged >= acknowledged && verdict.read_back >= acknowledged, "{verdict:?}");
    assert!(verdict.deletes > 0 && verdict.replaced > 0 && verdict.numbers > 0, "{verdict:?}");
    books.check(rig, &members);
    run.backups.check_copies();
    if has_group {
        run.order(&["group", "rm", GROUP]);
    }
    // Two keys of a group stay, and one lists the restores.
    run.nothing_is_left(2 * u64::from(has_group) + u64::from(restores));
    if schedule.disaster == Some(Disaster::FastClocks) {
        run.fast_clocks();
    }
    run.back_up();
    let truth = until("all keys are listed", || scan(rig, &run.client, ""));
    if schedule.disaster == Some(Disaster::SecondRing) {
        run.second_ring();
    }
    run.backups.check_folder(&truth);
    slowest
}

struct Run<'r> {
    rig: &'r Rig,
    network: Option<&'r Network>,
    history: &'r History,
    client: Client,
    workers: Option<Workers<'r>>,
    backups: Backups<'r>,
    pubsub: Option<PubSub>,
    /// The other commands that have not succeeded yet.
    commands: Vec<Command<'r>>,
    is_restored: bool,
    floods: Vec<Runtime>,
    router: Option<Router<'r>>,
    ring: Ring<'r>,
}

/// The rounds.
impl<'r> Run<'r> {
    /// Returns the time from the end of the conditions until the ring was whole.
    fn play(&mut self, round: &Round, work: &Work) -> Duration {
        self.note(&format!("{round:?}"));
        let before = self.prepare(round);
        let acts = |run: &mut Self| round.acts.iter().for_each(|act| run.act(*act));
        let conditions = |run: &mut Self| round.conditions.iter().for_each(|it| run.inflict(it, &before));
        let steps: [&dyn Fn(&mut Self); 2] =
            if round.head_start_ms < 0 { [&conditions, &acts] } else { [&acts, &conditions] };
        steps[0](self);
        self.pass(Duration::from_millis(round.head_start_ms.unsigned_abs()));
        steps[1](self);
        if let Some(Condition::Removed { place }) = round.conditions.first() {
            self.remove(&self.id(&before, *place));
        }
        self.pass(Duration::from_millis(round.lasts_ms));
        if let Some(link) = BadLink::among(&round.conditions)
            && link.is_alone(&round.conditions, &round.acts)
        {
            self.write_beside(link, &probe_value(&round.conditions));
        }
        if let Some(order) = &round.trial {
            self.try_may_lose(&round.conditions, order);
        }
        if round.lasts_ms >= HELD_MS {
            self.check_signals(&round.conditions, &round.acts);
            self.check_masters(&round.conditions, &round.acts);
        }
        self.relieve();
        let mut took = self.becomes_whole(Some(work));
        if matches!(round.conditions[0], Condition::Damaged { .. }) {
            // The next round may destroy another copy, so no damage may stay hidden.
            self.order(&["scrub"]);
            took += self.becomes_whole(Some(work));
        }
        self.check_signals(&[], &[]);
        self.check_masters(&[], &[]);
        took
    }

    /// Does what a round needs a whole ring for, and returns the status of that.
    fn prepare(&mut self, round: &Round) -> StatusResponse {
        if matches!(round.conditions[0], Condition::Damaged { .. }) {
            // A scrub makes each node write tables.
            self.order(&["scrub"]);
            self.becomes_whole(None);
        }
        if round.acts.contains(&Act::Restore) {
            cold::change(self.rig, &self.client);
            self.is_restored = true;
        }
        self.within(WHOLE_WITHIN, "the ring is whole", |run| run.rig.is_settled(&run.ring.members()))
    }

    fn act(&mut self, act: Act) {
        self.note(&format!("{act:?}"));
        match act {
            Act::Join { place } => self.ring.machines[place].start(),
            Act::Leave { place } => self.ring.machines[place].tell(Told::Leave),
            Act::Restart { place } => self.ring.machines[place].tell(Told::Restart),
            Act::Replicas { count } => {
                self.ring.replicas = count;
                self.order(&["replicas", &count.to_string(), "--yes"]);
            }
            Act::Scrub => self.order(&["scrub"]),
            // The keys are long, so that their tombstones need megabytes.
            Act::Collection => {
                cold::write_expiring(self.rig, &self.client, 1_000, 4_000, Duration::from_secs(4))
            }
            Act::Backup { one_moment } => self.backups.begin(&self.ring, one_moment),
            Act::Restore => self.order(&["restore", cold::ARCHIVE, "--merge"]),
            Act::Handover { worker, how } => {
                let signal = match how {
                    Handover::Interrupt => Signal::INT,
                    Handover::Kill => Signal::KILL,
                    Handover::Pause => Signal::STOP,
                };
                self.workers.as_mut().unwrap().strike(worker, signal);
            }
        }
    }

    fn inflict(&mut self, condition: &Condition, before: &StatusResponse) {
        self.note(&format!("{condition:?}"));
        match *condition {
            Condition::Damaged { seed, .. } => self.each(condition, |it| it.damage(seed)),
            Condition::Reinstalled { place } => {
                let replace = format!("--replace={}", self.id(before, place));
                let machine = &mut self.ring.machines[place];
                machine.kill();
                machine.wipe();
                machine.start_with(&[&replace]);
            }
            Condition::Removed { .. } => self.each(condition, Machine::kill),
            Condition::Full { free_mib, .. } => {
                self.each(condition, |it| it.leave_free(Some(free_mib << 20)))
            }
            Condition::Slow { sync_ms, .. } => self.each(condition, |it| it.set_sync_time(sync_ms)),
            Condition::WrongClock { ahead_s, .. } => self.each(condition, |it| it.set_clock(ahead_s)),
            Condition::Killed { times, .. } => {
                self.each(condition, Machine::kill);
                for milliseconds in &RUNS_FOR_MS[..times - 1] {
                    self.each(condition, Machine::start);
                    self.pass(Duration::from_millis(*milliseconds));
                    self.each(condition, Machine::kill);
                }
            }
            Condition::Paused { .. } => self.each(condition, |it| it.signal(Signal::STOP)),
            Condition::Overloaded { callers, bytes } => {
                self.floods.push(flood::start(&self.ring.addresses(), callers, bytes));
            }
            Condition::BadLink(link) => {
                let others = link.across_from(link.place);
                self.router = self.network.map(|network| network.impair(link.place, &others, link.fault));
                if link.drops_large() {
                    self.floods.push(flood::trickle(&self.ring.addresses()));
                }
            }
            Condition::CutOff { ref places, ref others, outward, inward } => {
                let Some(network) = self.network else { return };
                for (one, other) in
                    places.iter().flat_map(|one| others.iter().map(move |other| (*one, *other)))
                {
                    if outward {
                        network.cut(one, other);
                    }
                    if inward {
                        network.cut(other, one);
                    }
                }
            }
        }
    }

    /// Removes a dead node, if the ring can do that now.
    fn remove(&mut self, id: &str) {
        let (mut command, begun) = (self.ring.command(&["remove", id]), Instant::now());
        while begun.elapsed() < REMOVES_FOR && !command.poll().is_some_and(|ended| ended.is_success) {
            self.pass(TICK);
        }
    }

    /// Ends all conditions.
    fn relieve(&mut self) {
        self.note("the conditions end");
        self.floods.clear();
        self.router = None;
        for machine in &mut self.ring.machines {
            machine.leave_free(None);
            machine.set_sync_time(0);
            machine.set_clock(0);
        }
        self.network.inspect(|network| network.heal());
        for machine in self.ring.used() {
            machine.signal(Signal::CONT);
            machine.start();
        }
        self.workers.iter_mut().for_each(|workers| workers.bring_back(&self.ring));
    }

    /// The id of the member at a place.
    fn id(&self, status: &StatusResponse, place: usize) -> String {
        self.entry(status, place).unwrap().id[..4].iter().map(|byte| format!("{byte:02x}")).collect()
    }

    fn entry<'s>(&self, status: &'s StatusResponse, place: usize) -> Option<&'s NodeStatus> {
        status.nodes.iter().find(|node| node.address == self.ring.machines[place].address)
    }

    fn each(&mut self, condition: &Condition, act: impl Fn(&mut Machine<'r>)) {
        condition.places().iter().for_each(|place| act(&mut self.ring.machines[*place]));
    }
}

/// The checks.
impl Run<'_> {
    /// Checks that a bad link fails no write of the other nodes' clients. These clients never retry.
    fn write_beside(&mut self, link: BadLink, value: &str) {
        let machines = &self.ring.machines;
        let others =
            Vec::from_iter((0..machines.len()).filter(|at| machines[*at].runs() && !link.blames(*at)));
        let begun = Instant::now();
        for place in &others {
            let mut connection = connect_to(&self.ring.machines[*place].address);
            for number in 0..WRITES_BESIDE {
                let set = redis::cmd("SET").arg(format!("p/{number}")).arg(value).exec(&mut connection);
                let increment = redis::cmd("INCR").arg(format!("p/n/{number}")).exec(&mut connection);
                if let Err(why) = set.and(increment) {
                    panic!("a write through node {place} has failed beside {link:?}: {why}");
                }
                self.pass(Duration::ZERO);
            }
        }
        self.note(&format!("the nodes {others:?} have served all writes in {:.1?}", begun.elapsed()));
    }

    /// Kills as many nodes as the status says that the ring may lose, and checks that all keys stay usable. It takes
    /// nodes that are well, because that is the worst case.
    fn try_may_lose(&mut self, conditions: &[Condition], order: &[usize]) {
        // What the ring may lose now says nothing about the ring after the requested change.
        let is_changing = self.ring.machines.iter().any(|machine| machine.told.is_some())
            || self.commands.iter().any(|command| command.arguments[1] == "replicas");
        if is_changing {
            return;
        }
        let suffers = |place: &usize| conditions.iter().any(|condition| condition.places().contains(place));
        let mut order: Vec<usize> =
            order.iter().copied().filter(|place| self.ring.machines[*place].runs()).collect();
        order.sort_by_key(suffers);
        let begun = Instant::now();
        let status = loop {
            let status = order.first().and_then(|place| self.rig.status(&self.ring.machines[*place].address));
            let Some(status) = status.filter(|status| status.may_lose > 0) else { return };
            if begun.elapsed() > STATUS_LAGS
                || conditions.iter().all(|condition| self.shows(&status, condition))
            {
                break status;
            }
            self.pass(LOOK_AGAIN);
        };
        let stopped = &order[..status.may_lose as usize];
        let claim = format!("the status said \"may lose {}\"", status.may_lose);
        self.note(&format!("{claim}: the nodes {stopped:?} are killed"));
        stopped.iter().for_each(|place| self.ring.machines[*place].kill());
        let claim = format!("{claim}, so all keys are usable without {stopped:?}");
        self.use_all_keys(&claim, &probe_value(conditions), |_| true);
    }

    /// Waits until the signals of the nodes are true, and checks that clients can do what they say.
    fn check_signals(&mut self, conditions: &[Condition], acts: &[Act]) {
        let (begun, witnesses) = (Instant::now(), Truth { ring: &self.ring, conditions, acts }.witnesses());
        let mut agree = |place: usize, check: &dyn Fn(&Witness<'_>) -> Result<(), String>| {
            self.within(TRUE_WITHIN, &format!("the signals of node {place} are true"), |run| {
                signals::look(run.rig, &Truth { ring: &run.ring, conditions, acts }, place, check)
            })
        };
        for place in witnesses.iter().copied() {
            agree(place, &|it| it.metrics_and_readiness());
            agree(place, &|it| it.headline());
            agree(place, &|it| it.outage_is_real());
        }
        // `doctor` may ask any node. The views of the two sides differ if a link looks like a cut.
        let looks_cut = BadLink::among(conditions).is_some_and(|link| link.may_look_cut(conditions));
        if let Some(place) = witnesses.first().filter(|_| !looks_cut) {
            agree(*place, &|it| it.doctor());
        }
        let claim = "the metrics show no outage, so all keys are usable";
        self.use_all_keys(claim, &probe_value(conditions), |run| {
            let truth = Truth { ring: &run.ring, conditions, acts };
            let promise = |place| signals::look(run.rig, &truth, place, |it| it.promises_all_keys());
            witnesses.iter().any(|place| promise(*place) != Ok(false))
        });
        self.note(&format!("the signals of the nodes {witnesses:?} are true after {:.1?}", begun.elapsed()));
    }

    /// Waits until the nodes that are well name one of them as each master, if the manual promises that now.
    fn check_masters(&mut self, conditions: &[Condition], acts: &[Act]) {
        let Some(well) = masters::well_majority(&self.ring, conditions, acts) else { return };
        let named =
            self.within(TRUE_WITHIN, "the nodes name one master that serves", |_| masters::look(&well));
        self.note(&format!("the nodes {well:?} name the masters {named:?}"));
    }

    /// Writes and reads keys of every set of owners, unless the ring withdraws its claim.
    fn use_all_keys(&mut self, claim: &str, value: &str, is_claimed: impl Fn(&Self) -> bool) {
        let mut keys: Vec<_> = (0..PROBES).map(|number| format!("p/{number}")).collect();
        self.within(USABLE_WITHIN, claim, |run| {
            if !is_claimed(run) {
                return Ok(());
            }
            let probe = |key: String| async move {
                run.client.put(key.clone(), value.to_owned()).await?;
                run.client.get(key).await.map(drop)
            };
            let results: Vec<Result<(), ClientError>> =
                run.rig.wait(join_all(keys.iter().cloned().map(probe)));
            let mut failed = results.iter().map(Result::is_err);
            keys.retain(|_| failed.next().unwrap());
            results
                .into_iter()
                .collect::<Result<(), _>>()
                .map_err(|why| format!("{} fail: {why}", keys.len()))
        });
    }

    /// Whether the nodes have noticed a condition that takes them a moment to notice.
    fn shows(&self, status: &StatusResponse, condition: &Condition) -> bool {
        let nodes = condition.places().iter().filter_map(|place| self.entry(status, *place));
        nodes.filter(|node| node.state() != NodeState::Down).all(|node| match condition {
            Condition::Full { .. } => node.full,
            Condition::Slow { sync_ms: HANGS_MS, .. } => node.vitals.as_ref().is_some_and(|it| it.disk_hangs),
            _ => true,
        })
    }

    /// Waits until all acts are done, the ring has all its copies, and clients and workers succeed. Returns that time.
    fn becomes_whole(&mut self, work: Option<&Work>) -> Duration {
        let (begun, acknowledged) = (Instant::now(), work.map_or(0, Work::acknowledged));
        let cold = self.within(WHOLE_WITHIN, "the ring is whole", |run| {
            run.ring.is_whole()?;
            if let Some(command) = run.commands.first() {
                return Err(format!("{:?} has not succeeded", &command.arguments[1..]));
            }
            if run.backups.is_running() {
                return Err("the backup has not succeeded".into());
            }
            if work.is_some_and(|work| work.acknowledged() < acknowledged + 20) {
                return Err("clients can't write".into());
            }
            run.workers.iter().try_for_each(Workers::are_working)?;
            scan(run.rig, &run.client, "k/").map_err(|why| format!("the cold keys can't be read: {why}"))
        });
        self.note("the ring is whole");
        cold::check(&cold, Some(self.is_restored), "the ring");
        begun.elapsed()
    }

    /// Waits until the nodes hold only the keys and values that clients see, and up to so many `hidden` keys. An
    /// expired value or a decision would add a key, and an intent would add bytes.
    fn nothing_is_left(&mut self, hidden: u64) {
        self.becomes_whole(None);
        self.within(WHOLE_WITHIN, "all garbage is collected", |run| {
            let listed = scan(run.rig, &run.client, "").map_err(|why| why.to_string())?;
            let (copies, nodes) = (run.ring.copies() as u64, run.rig.is_settled(&run.ring.members())?.nodes);
            let keys = copies * listed.len() as u64;
            let bytes =
                copies * listed.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum::<u64>();
            let held: [u64; 2] =
                [NodeStatus::keys, NodeStatus::bytes].map(|count| nodes.iter().map(count).sum());
            match (keys..=keys + copies * hidden).contains(&held[0]) && (hidden > 0 || held[1] == bytes) {
                true => Ok(()),
                false => Err(format!("the nodes hold {held:?} keys and bytes, not {:?}", [keys, bytes])),
            }
        });
    }
}

/// The value with which a claim is tried. If a link drops large packets, it needs those.
fn probe_value(conditions: &[Condition]) -> String {
    match BadLink::among(conditions).is_some_and(BadLink::drops_large) {
        true => "p".repeat(flood::SEVERAL_PACKETS),
        false => "probe".to_owned(),
    }
}

/// The disasters.
impl Run<'_> {
    fn second_ring(&mut self) {
        self.note("all nodes but the first are lost, and one makes a second ring");
        self.ring.used().skip(1).for_each(Machine::kill);
        let reinstalled = self.ring.used().nth(1).unwrap();
        let (address, segments) = (reinstalled.address.clone(), self.client.layout().segments.get());
        reinstalled.wipe();
        reinstalled.start_with(&["--bootstrap", "--allow-second-ring", &format!("--segments={segments}")]);
        self.rig.settled_at(&[address]);
        self.backups.begin(&self.ring, true);
        let begun = Instant::now();
        while !self.backups.poll() {
            assert!(begun.elapsed() < WHOLE_WITHIN, "a backup without a majority doesn't end");
            std::thread::sleep(TICK);
        }
    }

    fn fast_clocks(&mut self) {
        const DAY: u32 = 86_400;
        cold::write_expiring(self.rig, &self.client, 100, 3, Duration::from_secs(DAY.into()));
        for ahead_s in [2 * DAY, 0] {
            self.note(&format!("all nodes restart with clocks that are {ahead_s} s ahead"));
            self.ring.used().for_each(Machine::kill);
            for machine in self.ring.used() {
                machine.set_clock(ahead_s.into());
                // Otherwise the values that seem to have expired would be gone for good.
                machine.start_with(&["--collect-every=1h"]);
            }
            self.becomes_whole(None);
            if ahead_s > 0 {
                self.back_up();
            }
        }
    }
}

/// The passing of time. All waits watch the processes.
impl Run<'_> {
    fn note(&self, what: &str) {
        self.rig.note(what);
        self.history.note(what);
    }

    fn order(&mut self, words: &[&str]) {
        self.commands.push(self.ring.command(words));
    }

    fn back_up(&mut self) {
        self.backups.begin(&self.ring, true);
        self.becomes_whole(None);
    }

    fn pass(&mut self, time: Duration) {
        let begun = Instant::now();
        loop {
            self.ring.machines.iter_mut().for_each(Machine::watch);
            if let Some(pubsub) = &self.pubsub {
                pubsub.nodes_ended(self.ring.machines.iter().map(Machine::ended_nodes).sum());
            }
            self.commands.retain_mut(|command| !command.poll().is_some_and(|ended| ended.is_success));
            self.backups.poll();
            let Some(rest) = time.checked_sub(begun.elapsed()) else { return };
            std::thread::sleep(rest.min(TICK));
        }
    }

    #[track_caller]
    fn within<T>(
        &mut self,
        limit: Duration,
        what: &str,
        mut look: impl FnMut(&Self) -> Result<T, String>,
    ) -> T {
        let begun = Instant::now();
        loop {
            self.pass(Duration::ZERO);
            match look(self) {
                Ok(found) => return found,
                Err(instead) => {
                    assert!(begun.elapsed() < limit, "not true within {limit:?}: {what}; {instead}")
                }
            }
            self.pass(LOOK_AGAIN);
        }
    }
}
