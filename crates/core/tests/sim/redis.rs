//! Pub/sub and Sentinel on the simulated ring: each process gets a [`Peering`], which this drives like the server does.
//!
//! They use the ring's network, layouts, gossip and clocks. Only the runs of this module have them.
//!
//! | file | contents |
//! | --- | --- |
//! | `clients` | what the clients do, and what they have seen |
//! | `script` | faults whose times the checks know |
//! | `messages` | what publishers and subscribers must get |
//! | `bursts` | a publisher that is faster than a node |
//! | `sentinels` | which master the nodes must name, and when they must send clients away |

mod bursts;
mod clients;
mod messages;
mod script;
mod sentinels;

use crate::cluster::Cluster;
use crate::env::{Env, Event, Index, MS, Micros, Packet, Timer, index_of};
use crate::gossip::View;
use crate::node::Process;
use clients::{Clients, Subscribers};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use thrifty_core::mutants::{Mutant, plant};
use thrifty_core::ring::layout::Layout;
use thrifty_core::ring::node::{Address, Liveness, NodeId};
use thrifty_redis::peering::{Call, Peering, Request, Response};
use thrifty_redis::pubsub::broadcast::TIMEOUT;
use thrifty_redis::sentinel::{Event as SentinelEvent, Host, Reason};

/// The time between two steps of the clients.
const CLIENT_TICK: Micros = 20 * MS;

const fn micros(duration: Duration) -> Micros {
    duration.as_micros() as Micros
}

/// What nodes send each other.
#[derive(Clone, Debug)]
pub(crate) enum RedisPacket {
    /// A busy node gets it a second time, when it has done the work.
    Request {
        call_id: u64,
        request: Request,
        is_worked_off: bool,
    },
    Response {
        call_id: u64,
        response: Response,
    },
}

impl RedisPacket {
    pub(crate) fn message_bytes(&self) -> u64 {
        let RedisPacket::Request { request, .. } = self else { return 0 };
        request.push.messages.iter().map(|message| message.bytes() as u64).sum()
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum RedisTimer {
    /// The step that was due at this time.
    Step(Micros),
    /// The call with this id fails, unless it has ended.
    CallFails(u64),
}

/// The part for Redis of all nodes.
#[derive(Default)]
pub(crate) struct Redis {
    nodes: BTreeMap<Index, Node>,
    clients: Clients,
    /// The nodes that find themselves unfit.
    unfit: BTreeMap<Index, Reason>,
    /// The time that a busy node needs for a KiB of messages.
    time_per_kib: BTreeMap<Index, Micros>,
    /// When a node has last sent a request.
    requested_at: Option<Micros>,
    events: Vec<(Micros, Index, SentinelEvent)>,
    /// When the processes have ended.
    deaths: Vec<(Micros, Index)>,
}

/// That of one process.
struct Node {
    life: u32,
    peering: Peering<usize>,
    layout: Arc<Layout>,
    subscribers: Subscribers,
    calls: BTreeMap<u64, Call>,
    step_at: Option<Micros>,
}

/// What a Sentinel knows of its process at one moment.
struct ProcessFacts {
    ring_ms: u64,
    unfitness: Option<Reason>,
    has_clients: bool,
    view: View,
    layout: Arc<Layout>,
}

impl Host for ProcessFacts {
    fn ring_ms(&self) -> u64 {
        self.ring_ms
    }

    fn unfitness(&self) -> Option<Reason> {
        self.unfitness
    }

    fn has_clients(&self) -> bool {
        self.has_clients
    }

    fn is_dead(&self, id: NodeId) -> bool {
        self.view.of(id) == Liveness::Down
    }

    fn address_of(&self, id: NodeId) -> Option<Address> {
        self.layout.member(id).map(|member| member.address.clone())
    }
}

impl Redis {
    fn facts(&self, process: &mut Process, env: &Env) -> ProcessFacts {
        let layout = process.layout();
        let is_far = process
            .topology
            .as_ref()
            .is_some_and(|topology| topology.passed_over(&layout).contains_key(&process.id));
        let going = process.leaving.then_some(Reason::Going);
        ProcessFacts {
            ring_ms: process.time(env).now_ms,
            unfitness: going.or(self.unfit.get(&process.index).copied()).or(is_far.then_some(Reason::Far)),
            has_clients: self.clients.follow_master,
            view: env.gossip.view(process.index, env.now),
            layout,
        }
    }
}

impl Cluster {
    /// Starts pub/sub and Sentinel at all nodes, also at later ones.
    fn start_redis(&mut self, clients: Clients) {
        self.redis = Some(Redis { clients, ..Redis::default() });
        self.env.after(0, Event::RedisClients);
    }

    fn redis(&self) -> &Redis {
        self.redis.as_ref().expect("this run has Redis")
    }

    fn redis_mut(&mut self) -> &mut Redis {
        self.redis.as_mut().expect("this run has Redis")
    }

    /// Lets the node of a seat end and begin with its process.
    fn follow_process(&mut self, index: Index) {
        let redis = self.redis.as_mut().expect("this run has Redis");
        let process = self.seats[index].process.as_ref();
        let has_ended = |node: &Node| process.is_none_or(|process| process.life != node.life);
        if redis.nodes.get(&index).is_some_and(has_ended) {
            let node = redis.nodes.remove(&index).expect("it is there");
            redis.clients.former.extend(node.subscribers.end_with_process(self.env.now));
            redis.deaths.push((self.env.now, index));
        }
        let Some(process) = process else { return };
        redis.nodes.entry(index).or_insert_with(|| {
            let mut peering = Peering::new(process.id, self.env.fresh());
            peering.install(process.layout());
            Node {
                life: process.life,
                peering,
                layout: process.layout(),
                subscribers: Subscribers::at(index),
                calls: BTreeMap::new(),
                step_at: None,
            }
        });
    }

    /// Gives a node an input, unless it is dead or paused. A step follows if that returns true.
    fn with_redis_node(
        &mut self,
        index: Index,
        input: impl FnOnce(&mut Node, &mut Clients, &ProcessFacts, &mut Env) -> bool,
    ) {
        self.follow_process(index);
        let Cluster { redis, seats, env, .. } = self;
        let redis = redis.as_mut().expect("this run has Redis");
        let seat = &mut seats[index];
        let Some(process) = seat.process.as_mut().filter(|_| seat.paused_until <= env.now) else { return };
        let facts = redis.facts(process, env);
        let node = redis.nodes.get_mut(&index).expect("it follows its process");
        node.subscribers.now = env.now;
        let has_new_layout = !Arc::ptr_eq(&node.layout, &facts.layout);
        if has_new_layout {
            node.layout = facts.layout.clone();
            node.peering.install(facts.layout.clone());
        }
        if !input(node, &mut redis.clients, &facts, env) && !has_new_layout {
            return;
        }

        let output = node.peering.step(env.moment(), &mut node.subscribers, &facts);
        for (call, request) in output.requests {
            let call_id = env.fresh();
            let to = index_of(call.to);
            node.calls.insert(call_id, call);
            redis.requested_at = Some(env.now);
            // The machine of every second dead process refuses calls, and that of the others has vanished.
            let is_refused =
                !env.gossip.is_alive(to) && seats[to].paused_until <= env.now && to.is_multiple_of(2);
            let timer = Timer::Redis(RedisTimer::CallFails(call_id));
            let fails_after = if is_refused { env.plan.delay } else { micros(TIMEOUT) };
            env.after(fails_after, Event::Wake { node: index, life: node.life, timer });
            env.send(
                index,
                to,
                Packet::Redis(Box::new(RedisPacket::Request { call_id, request, is_worked_off: false })),
            );
        }
        for (number, result) in output.ended {
            redis.clients.published[number].end(result, &node.layout, env.now);
        }
        for event in output.events {
            env.note(|| format!("the Sentinel of {index} finds {event:?}"));
            redis.events.push((env.now, index, event));
        }
        if let Some(due) = output.pause.map(|pause| env.now + micros(pause))
            && node.step_at.is_none_or(|planned| due < planned)
        {
            node.step_at = Some(due);
            let timer = Timer::Redis(RedisTimer::Step(due));
            env.after(due - env.now, Event::Wake { node: index, life: node.life, timer });
        }
    }

    pub(crate) fn deliver_to_redis(&mut self, from: Index, to: Index, packet: RedisPacket) {
        let work = self.redis().time_per_kib.get(&to).map_or(0, |time| time * packet.message_bytes() / 1024);
        match packet {
            RedisPacket::Request { call_id, request, is_worked_off: false } if work > 0 => {
                let packet =
                    Packet::Redis(Box::new(RedisPacket::Request { call_id, request, is_worked_off: true }));
                self.env.after(work, Event::Deliver { from, to, ring: None, packet: Box::new(packet) });
            }
            RedisPacket::Request { call_id, request, .. } => {
                let sender = self.seats[from].member.id;
                self.with_redis_node(to, |node, _, facts, env| {
                    let response =
                        node.peering.on_request(sender, &request, env.moment(), &mut node.subscribers, facts);
                    env.send(to, from, Packet::Redis(Box::new(RedisPacket::Response { call_id, response })));
                    true
                });
            }
            RedisPacket::Response { call_id, response } => {
                let epoch = response.ack.epoch;
                self.end_call(to, call_id, Some(response));
                if let Some(process) = &mut self.seats[to].process
                    && process.layout().epoch < epoch
                {
                    process.fetch(from, epoch, &mut self.env);
                }
            }
        }
    }

    pub(crate) fn wake_redis(&mut self, index: Index, timer: RedisTimer) {
        match timer {
            RedisTimer::CallFails(call_id) => self.end_call(index, call_id, None),
            RedisTimer::Step(due) => {
                self.with_redis_node(index, |node, _, _, _| {
                    node.step_at.take_if(|planned| *planned == due).is_some()
                });
            }
        }
    }

    fn end_call(&mut self, index: Index, call_id: u64, response: Option<Response>) {
        self.follow_process(index);
        let node = self.redis_mut().nodes.get_mut(&index);
        let Some(call) = node.and_then(|node| node.calls.remove(&call_id)) else { return };
        self.with_redis_node(index, |node, _, facts, env| {
            node.peering.on_response(call, response, env.moment(), &node.subscribers, facts);
            true
        });
    }

    pub(crate) fn step_redis_clients(&mut self) {
        self.env.after(CLIENT_TICK, Event::RedisClients);
        for index in 0..self.seats.len() {
            self.with_redis_node(index, |node, clients, facts, env| clients.act(node, facts, env));
        }
    }

    fn run_to(&mut self, time: Micros) -> Result<(), String> {
        self.run_until_checking(1, |cluster| cluster.env.now >= time)
    }
}

/// One run of a seed.
type Run = fn(u64) -> Result<(), String>;

/// The first of these seeds whose run fails, with the reason.
fn first_failure(run: Run, seeds: u64) -> Option<(u64, String)> {
    let first = crate::setting("THRIFTY_SIM_FIRST_SEED", 0);
    (first..first + seeds).find_map(|seed| Some((seed, run(seed).err()?)))
}

/// The runs that have to find a planted bug.
fn run_for_mutant(mutant: Mutant) -> Run {
    match mutant {
        Mutant::BurstUnpaced
        | Mutant::PacedByEveryMember
        | Mutant::HangingMemberStopsBurst
        | Mutant::PushesOfOneSize
        | Mutant::BacklogDropped
        | Mutant::ArrivingGapOverdue => bursts::run,
        Mutant::AnyDistanceSwitches => sentinels::run_with_distance,
        Mutant::IdleSentinelGoesOn => sentinels::run_until_idle,
        _ if Mutant::SENTINELS.contains(&mutant) => sentinels::run,
        _ => messages::run,
    }
}

#[test]
#[ignore = "gate"]
fn every_mutant_is_caught() {
    for mutant in Mutant::PUBSUB.into_iter().chain(Mutant::SENTINELS) {
        let run = run_for_mutant(mutant);
        plant(Some(mutant));
        let failure = first_failure(run, 300);
        plant(None);
        let (seed, why) = failure.unwrap_or_else(|| panic!("{mutant:?} was not caught"));
        eprintln!("{:<28} seed {seed:>3}  {why:.110}", format!("{mutant:?}"));
        assert_eq!(run(seed), Ok(()), "seed {seed} caught {mutant:?}, but fails without it");
    }
}
