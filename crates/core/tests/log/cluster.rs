//! A world in which time passes. Without faults, a message takes 1 ms, and so does a sync.

use crate::world::{CallId, Event, Packet, RESEND_MS, World};
use check::rng::Rng;
use std::collections::{BTreeMap, BTreeSet};
use thrifty_core::log::{CommitProof, Config, Health, Owner, ProposeError, Route, Status};

/// A node finds another one unreachable when a message has had no answer for this long.
pub(crate) const DETECTION_MS: u64 = 10;

/// A node finds its disk stalled when it has hung for this long.
const STALL_MS: u64 = 15;

/// An origin sends a request again after this long.
pub(crate) const REPEAT_MS: u64 = 20;

/// A request passes a relay, and then gets to the leader. Nodes that disagree about the route drop it after that.
const MAX_HOPS: u32 = 2;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    Read,
    Write { bytes: usize },
}

pub(crate) const WRITE: Kind = Kind::Write { bytes: 36 };

/// A client's request that has not succeeded yet.
#[derive(Clone, Copy, Debug)]
struct Call {
    origin: Owner,
    kind: Kind,
    sent_ms: u64,
}

#[derive(Clone, Copy, Debug)]
struct Request {
    call: CallId,
    kind: Kind,
    hops: u32,
}

#[derive(Clone, Debug)]
enum Payload {
    Log(Packet),
    Request(Request),
    Proof(CommitProof),
}

/// The present faults. Rates are per thousand.
#[derive(Clone, Default, Debug)]
pub(crate) struct Faults {
    /// The directions in which nothing passes.
    pub(crate) cuts: BTreeSet<(Owner, Owner)>,
    /// The disks that hang, each since some time.
    pub(crate) hanging: BTreeMap<Owner, u64>,
    /// What the first node believes of the second, whatever is true.
    pub(crate) beliefs: BTreeMap<(Owner, Owner), Health>,
    /// A node whose messages arrive late.
    pub(crate) distant: Option<Owner>,
    /// Messages are lost at this rate, and as many are duplicated.
    pub(crate) loss: u64,
    pub(crate) delay: u64,
    pub(crate) slow_syncs: u64,
}

pub(crate) struct Cluster {
    pub(crate) world: World,
    pub(crate) faults: Faults,
    pub(crate) rng: Rng,
    network: BTreeMap<u64, Vec<(Owner, Payload)>>,
    /// Since when the first node has had no answer from the second.
    unanswered: BTreeMap<(Owner, Owner), u64>,
    calls: BTreeMap<CallId, Call>,
    next_call: CallId,
    /// For each node, the requests that have no route yet.
    waiting: Vec<Vec<Request>>,
}

impl Cluster {
    pub(crate) fn new(config: Config, rng: Rng) -> Self {
        Cluster {
            world: World::new(config),
            faults: Faults::default(),
            rng,
            network: BTreeMap::new(),
            unanswered: BTreeMap::new(),
            calls: BTreeMap::new(),
            next_call: 0,
            waiting: vec![Vec::new(); config.owners],
        }
    }

    pub(crate) fn cut(&mut self, one: Owner, other: Owner) {
        self.faults.cuts.extend([(one, other), (other, one)]);
    }

    /// Cuts all links between these nodes and the rest.
    pub(crate) fn isolate(&mut self, side: &[Owner]) {
        for outside in self.world.owners().filter(|node| !side.contains(node)) {
            for inside in side {
                self.cut(*inside, outside);
            }
        }
    }

    /// Cuts the power of a node. Any part of its unsynced writes survives.
    pub(crate) fn crash(&mut self, node: Owner) {
        let unsynced = self.world.nodes[node].disk.unsynced_writes() as u64;
        let [journaled, vaulted] = [(); 2].map(|()| self.rng.below(2) * self.rng.below(unsynced + 1));
        self.world.crash(node, journaled as usize, vaulted as usize);
        self.waiting[node].clear();
        self.calls.retain(|_, call| call.origin != node);
        self.unanswered.retain(|(asker, _), _| *asker != node);
    }

    /// Lets a client of a running node make a request. The node repeats it until it succeeds.
    pub(crate) fn call(&mut self, origin: Owner, kind: Kind) {
        self.next_call += 1;
        self.calls.insert(self.next_call, Call { origin, kind, sent_ms: self.world.ms });
        self.waiting[origin].push(Request { call: self.next_call, kind, hops: 0 });
    }

    pub(crate) fn open_calls(&self) -> usize {
        self.calls.len()
    }

    /// Sends one node's commit index to another one, as a request for data would.
    pub(crate) fn send_proof(&mut self, from: Owner, to: Owner) {
        let proof = self.world.with(from, |log, _| log.commit_proof());
        self.send(from, to, Payload::Proof(proof));
    }

    /// Runs until all requests have succeeded. Returns the time that they took.
    #[track_caller]
    pub(crate) fn finish_calls(&mut self, limit_ms: u64) -> u64 {
        let began_ms = self.world.ms;
        while !self.calls.is_empty() {
            assert!(self.world.ms < began_ms + limit_ms, "a request hangs\n{}", self.describe());
            self.pass(1);
        }
        self.world.ms - began_ms
    }

    /// Runs until nothing has been sent or synced for a long time.
    #[track_caller]
    pub(crate) fn fall_silent(&mut self) {
        let activity = |world: &World| world.count(Event::Message) + world.count(Event::Sync);
        for _ in 0..10 {
            let before = activity(&self.world);
            self.pass(5 * RESEND_MS);
            if activity(&self.world) == before && self.network.is_empty() {
                return;
            }
        }
        panic!("an idle set keeps sending\n{}", self.describe());
    }

    pub(crate) fn pass(&mut self, ms: u64) {
        for _ in 0..ms {
            self.world.ms += 1;
            self.detect_failures();
            self.repeat_calls();
            for (to, payload) in self.network.remove(&self.world.ms).unwrap_or_default() {
                self.receive(to, payload);
            }
            for node in self.world.owners() {
                if self.world.is_up(node) {
                    self.run(node);
                }
            }
            while let Some(packet) = self.world.sent.pop_front() {
                self.send(packet.from, packet.to, Payload::Log(packet));
            }
            self.end_calls();
        }
    }

    fn describe(&self) -> String {
        let nodes =
            Vec::from_iter(self.world.nodes.iter().map(|node| format!("{:?} {:?}", node.health, node.log)));
        format!("{:?}\n{:?}\n{}", self.calls, self.faults, nodes.join("\n"))
    }

    fn receive(&mut self, to: Owner, payload: Payload) {
        match payload {
            _ if !self.world.is_up(to) => {}
            Payload::Log(packet) => self.world.receive(packet),
            Payload::Request(request) => self.waiting[to].push(request),
            Payload::Proof(proof) => self.world.learn(to, &proof),
        }
    }

    /// One turn of a node's loop.
    fn run(&mut self, node: Owner) {
        for _ in 0..self.world.nodes[node].disk.syncs_in_progress() {
            if !self.faults.hanging.contains_key(&node) && !self.rng.chance(self.faults.slow_syncs) {
                self.world.finish_sync(node);
            }
        }
        self.world.with(node, |log, now| log.tick(now));
        for request in std::mem::take(&mut self.waiting[node]) {
            self.serve(node, request);
        }
        if self.world.is_stuck(node, RESEND_MS) {
            self.world.with(node, |log, now| log.wake(now));
        }
        self.world.flush(node);
    }

    fn serve(&mut self, node: Owner, request: Request) {
        if !self.calls.contains_key(&request.call) {
            return;
        }
        let route = self.world.with(node, |log, now| log.route(now));
        match (route, request.kind) {
            (Route::Wait, _) => self.hold(node, request),
            (Route::Lead | Route::Follow(_), Kind::Read) => self.world.read(node, request.call),
            // A leader needs its disk to find out what a request changes.
            (Route::Lead, _) if self.is_stalled(node) => {
                self.hold(node, request);
            }
            // Repeats that became entries of their own would overload a slow set.
            (Route::Lead, _) if self.world.has_attempt(node, request.call) => {}
            (Route::Lead, Kind::Write { bytes }) => {
                if let Err(refusal) = self.world.propose(node, request.call, bytes) {
                    assert_eq!(refusal, ProposeError::TailFull);
                    self.world.note(Event::TailFull);
                    self.hold(node, request);
                }
            }
            (Route::Follow(next) | Route::Relay(next), _) => {
                if route == Route::Relay(next) {
                    self.world.note(Event::Relay);
                }
                if request.hops < MAX_HOPS {
                    self.send(node, next, Payload::Request(Request { hops: request.hops + 1, ..request }));
                }
            }
        }
    }

    fn hold(&mut self, node: Owner, request: Request) {
        if self.waiting[node].iter().all(|other| other.call != request.call) {
            self.waiting[node].push(Request { hops: 0, ..request });
        }
    }

    fn repeat_calls(&mut self) {
        for (id, call) in &mut self.calls {
            if self.world.ms >= call.sent_ms + REPEAT_MS {
                call.sent_ms = self.world.ms;
                self.waiting[call.origin].push(Request { call: *id, kind: call.kind, hops: 0 });
            }
        }
    }

    fn end_calls(&mut self) {
        for (call, node, status) in std::mem::take(&mut self.world.ended) {
            let Some(&Call { kind, .. }) = self.calls.get(&call) else { continue };
            let request = Request { call, kind, hops: 0 };
            match status {
                Status::Done => _ = self.calls.remove(&call),
                Status::Behind => {
                    self.send(node, self.world.state(node).promised().leader, Payload::Request(request));
                }
                Status::Unknown | Status::Pending => self.hold(node, request),
            }
        }
    }

    fn send(&mut self, from: Owner, to: Owner, payload: Payload) {
        if !matches!(&payload, Payload::Log(packet) if !packet.message.body.needs_answer()) {
            self.unanswered.entry((from, to)).or_insert(self.world.ms);
        }
        if self.faults.cuts.contains(&(from, to)) || self.rng.chance(self.faults.loss) {
            return;
        }
        if self.rng.chance(self.faults.loss) {
            let arrival = self.world.ms + self.rng.range(1, 100);
            self.network.entry(arrival).or_default().push((to, payload.clone()));
        }
        let spread = match self.faults.distant {
            Some(distant) if distant == to => 60,
            _ if self.rng.chance(self.faults.delay) => self.rng.pick(&[3, 10, 100]),
            _ => 1,
        };
        let arrival = self.world.ms + 1 + self.rng.below(spread);
        self.network.entry(arrival).or_default().push((to, payload));
    }

    fn is_stalled(&self, node: Owner) -> bool {
        self.faults.hanging.get(&node).is_some_and(|since| self.world.ms >= since + STALL_MS)
    }

    /// A node only finds out about those to which it sends something. Only a node itself notices that its disk hangs.
    fn detect_failures(&mut self) {
        for node in self.world.owners() {
            for other in self.world.owners() {
                let is_cut =
                    [(node, other), (other, node)].iter().any(|link| self.faults.cuts.contains(link));
                if self.world.is_up(other) && !is_cut {
                    self.unanswered.remove(&(node, other));
                }
                let health = match self.unanswered.get(&(node, other)) {
                    Some(since) if self.world.ms >= since + DETECTION_MS => Health::Unreachable,
                    _ if node == other && self.is_stalled(node) => Health::Stalled,
                    _ => Health::Healthy,
                };
                self.world.nodes[node].health[other] =
                    *self.faults.beliefs.get(&(node, other)).unwrap_or(&health);
            }
        }
    }
}
