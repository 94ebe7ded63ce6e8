//! Runs in which most writes are repeated, and clients that repeat their own.
//!
//! Such a client is as hasty as can be: it sends each write twice, whatever becomes of the first attempt. Its clock is
//! that of any node. It believes only results with a receipt.

use crate::client::{self, Command, Reply};
use crate::cluster::Cluster;
use crate::coordinator::{Caller, Outcome};
use crate::env::{Env, Event, MS, SECOND};
use crate::faults::{Fault, Plan, Theme};
use crate::node::Process;
use check::rng::Rng;
use std::time::Duration;
use thrifty_core::coordinator::{Failure, Request};
use thrifty_core::record::Version;
use thrifty_core::record::clock::at_ms;
use thrifty_core::repeat::Window;
use thrifty_core::ring::layout::Replicas;

/// What a plan says about repeats.
#[derive(Clone, Debug)]
pub(crate) struct Repeats {
    /// How many links in a thousand break if a result takes long.
    pub(crate) breaks: u64,
    /// How many writes in a thousand their clients repeat.
    pub(crate) by_clients: u64,
}

impl Repeats {
    pub(crate) fn random(rng: &mut Rng) -> Self {
        Repeats { breaks: 300, by_clients: rng.pick(&[0, 0, 100]) }
    }
}

impl Plan {
    /// A theme: few clients write one key, and their attempts are lost and late.
    pub(crate) fn of_repeaters(rng: &mut Rng) -> Self {
        let mut plans = std::iter::repeat_with(|| Plan::random(rng));
        let mut plan = plans.find(|plan| plan.theme == Theme::Mixed).expect("there is no last plan");
        plan.theme = Theme::Repeaters;
        plan.nodes = rng.range(3, 7) as usize;
        plan.replicas = Replicas::Count(rng.pick(&[1, 2, 3, 3, 3, 3, 4, 5]));
        plan.keys.truncate(1);
        (plan.lasting, plan.scans, plan.duration) = (1, 0, rng.range(3 * SECOND, 8 * SECOND));
        plan.conditional = rng.pick(&[0, 300, 800, 1000]);
        (plan.clients, plan.think) = (rng.range(2, 6) as usize, rng.pick(&[5 * MS, 30 * MS, 100 * MS]));
        plan.deadlines = &[SECOND, 5 * SECOND];
        (plan.late, plan.lateness) = (rng.pick(&[10, 100, 200]), rng.pick(&[100 * MS, 400 * MS, 1500 * MS]));
        (plan.lost, plan.lost_writes) = (rng.pick(&[0, 20, 100]), rng.pick(&[0, 200, 500]));
        plan.page_delay = rng.pick(&[0, 0, 100 * MS]);
        plan.churn_every = rng.pick(&[0, 0, 300 * MS]);
        (plan.down, plan.ambush) = (rng.pick(&[20 * MS, 300 * MS]), 0);
        plan.repeats.breaks = rng.pick(&[300, 1000]);
        plan.repeats.by_clients = rng.pick(&[0, 500, 1000]);
        let faults =
            [Fault::Crash, Fault::Pause, Fault::Numb, Fault::CutOneWay, Fault::DiskSlow, Fault::Deaf];
        plan.weights = faults.map(|fault| (fault, rng.pick(&[0, 1, 4]))).into();
        plan.weights.push((Fault::ClockJump, 1));
        plan
    }
}

impl Process {
    /// Takes the first attempt of a write, which its client will repeat.
    pub(crate) fn submit_twice(&mut self, command: Command, request: Request, env: &mut Env) {
        let stamp = at_ms(self.time_ms(env)).max(self.replica.clock().last());
        let floor =
            (stamp + at_ms(env.rng.pick(&[0, 0, 200]))).saturating_sub(at_ms(env.rng.pick(&[0, 0, 200])));
        let epoch = env.checker.newest().map_or(0, |layout| layout.epoch) - env.rng.pick(&[0, 0, 0, 1]);
        let ceiling = floor + at_ms(env.rng.pick(&[10, 1000]));
        let window = Window { id: command.number, epoch, floor, ceiling, is_repeat: false };
        self.submit_attempt(command, Request { window: Some(window), ..request.clone() }, env);
        let repeat = Request { window: Some(Window { is_repeat: true, ..window }), ..request };
        for _ in 0..env.rng.range(1, 3) {
            let longest = env.rng.pick(&[5 * MS, 100 * MS, SECOND]);
            let delay = env.rng.below(longest);
            env.after(delay, Event::Repeat(Box::new((command, repeat.clone()))));
        }
    }

    fn submit_attempt(&mut self, command: Command, request: Request, env: &Env) {
        let caller = Caller::Origin(command, request.window.is_some_and(|window| window.is_repeat));
        let deadline = env.moment() + Duration::from_micros(command.patience);
        self.requests.follow(command, caller.submits(request, deadline));
    }
}

impl Cluster {
    /// A client sends a repeat to any node.
    pub(crate) fn repeat(&mut self, (command, request): (Command, Request)) {
        let running = self.running();
        let Some(node) = client::choose(&mut self.env, &running).filter(|_| !self.env.healed) else { return };
        let seat = &mut self.seats[node];
        if let Some(process) = seat.process.as_mut().filter(|_| seat.paused_until <= self.env.now) {
            process.submit_attempt(command, request, &self.env);
            process.drain(&mut self.env);
            self.handle_end(node);
        }
    }
}

/// A client that repeats a write hears the result of one attempt.
pub(crate) fn hears(command: Command, is_repeat: bool, result: &Outcome, env: &mut Env) {
    let has_changed = result.as_ref().is_ok_and(|reply| reply.version != Version::ABSENT);
    // A refusal is about its attempt alone, see `Window` in store.proto.
    if has_changed || (is_repeat && *result != Err(Failure::Overloaded)) {
        env.check_reply(command, result);
    }
    if has_changed || (is_repeat && matches!(result, Ok(_) | Err(Failure::Unmet(..)))) {
        env.after(0, Event::Replied { command: command.number, reply: Reply::of(result) });
    }
}
