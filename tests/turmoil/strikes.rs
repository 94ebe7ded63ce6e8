//! The faults that strike the hosts, one after the other, and the phases of a seed's run.

use crate::ring::{CLIENT, LATENCY, Ring, name, simulation};
use crate::{Counts, UNPOISONED, load};
use check::rng::Rng;
use std::rc::Rc;
use std::sync::Mutex;
use std::time::Duration;
use thrifty::core::record::ttl::Ttl;
use thrifty::node::Command;
use turmoil::Sim;

/// How long the ring may take to settle after the last fault. Some transitions may be aborted and tried again
/// meanwhile.
const TO_REST: Duration = Duration::from_secs(120);

/// How long the replicas of a settled ring may take to become equal. Owners compare their segments every ten seconds,
/// or after twice that time if one was away. A collection may happen in between.
const TO_AGREE: Duration = Duration::from_secs(60);

/// How long the client's last requests may take to end, in milliseconds.
const LAST_REQUESTS: u64 = 2_500;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Strike {
    /// A host is cut off from all others.
    CutOff,
    /// Two hosts are cut off from each other.
    Cut,
    /// The others receive nothing from a host, but it receives everything.
    Mute,
    /// All messages to and from a host are delayed until the fault ends.
    Held,
    /// The connection between two hosts is slow.
    Slow,
    /// Some hosts or all crash, but keep their disks.
    Crash,
    /// A host vanishes without closing its connections, and comes back.
    Unplugged,
    /// A host restarts at once.
    Bounce,
    /// A host crashes and loses its disk. A new node replaces it.
    DiskLost,
    /// A node is stopped and started again.
    Stop,
    /// A node leaves and joins again.
    Leave,
}

impl Strike {
    pub(crate) const ALL: [Strike; 11] = [
        Strike::CutOff,
        Strike::Cut,
        Strike::Mute,
        Strike::Held,
        Strike::Slow,
        Strike::Crash,
        Strike::Unplugged,
        Strike::Bounce,
        Strike::DiskLost,
        Strike::Stop,
        Strike::Leave,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Strike::CutOff => "cut off",
            Strike::Cut => "cut",
            Strike::Mute => "mute",
            Strike::Held => "held",
            Strike::Slow => "slow",
            Strike::Crash => "crash",
            Strike::Unplugged => "unplugged",
            Strike::Bounce => "bounce",
            Strike::DiskLost => "disk lost",
            Strike::Stop => "stop",
            Strike::Leave => "leave",
        }
    }
}

struct Run {
    sim: Sim<'static>,
    ring: Rc<Ring>,
    rng: Rng,
}

impl Run {
    /// Takes one step. Returns whether the client has finished.
    fn step(&mut self) -> Result<bool, String> {
        let stepped = self.sim.step().map_err(|error| error.to_string());
        self.ring.check()?;
        stepped
    }

    fn pass(&mut self, millis: u64) -> Result<(), String> {
        let end = self.sim.elapsed() + Duration::from_millis(millis);
        while self.sim.elapsed() < end {
            self.step()?;
        }
        Ok(())
    }

    fn rest(&mut self) -> Result<(), String> {
        let end = self.sim.elapsed() + TO_REST;
        while let Some(unrest) = self.ring.unrest() {
            if self.sim.elapsed() > end {
                return Err(format!("the ring does not settle: {unrest}"));
            }
            self.pass(100)?;
        }
        Ok(())
    }

    fn agree(&mut self) -> Result<(), String> {
        let end = self.sim.elapsed() + TO_AGREE;
        while let Some(difference) = self.ring.difference_of(&Vec::from_iter(0..self.ring.len())) {
            if self.sim.elapsed() > end {
                return Err(format!("the replicas of a settled ring differ: {difference}"));
            }
            self.pass(500)?;
        }
        Ok(())
    }

    fn tell(&self, what: &str) {
        self.ring.tell(format_args!("{:9.3} ---- {what}", self.sim.elapsed().as_secs_f64()));
    }

    fn strike(&mut self) -> Result<(), String> {
        let strike = self.rng.pick(&Strike::ALL);
        let host = self.rng.below(self.ring.len() as u64) as usize;
        let other = (host + self.rng.range(1, self.ring.len() as u64) as usize) % self.ring.len();
        // The ring can only lose one disk at a time, and no disk on which a running change relies.
        if matches!(strike, Strike::DiskLost | Strike::Leave) {
            self.rest()?;
        }
        // Some faults last so long that the others continue without the host.
        let millis =
            if self.rng.chance(200) { self.rng.range(8_000, 20_000) } else { self.rng.range(50, 5_000) };
        // A host counts these faults itself, because it depends on the host whether and when they happen.
        if !matches!(strike, Strike::Stop | Strike::Leave) {
            self.ring.count(strike.name());
        }
        self.tell(&format!("{} for {millis} ms: {} ({})", strike.name(), name(host), name(other)));
        let everyone = (0..self.ring.len()).filter(|other| *other != host).map(name);
        let (me, all) = (name(host), everyone.chain([CLIENT.to_owned()]).collect::<Vec<_>>());
        let all = || all.iter().map(String::as_str);
        let sim = &mut self.sim;
        match strike {
            Strike::CutOff => all().for_each(|other| sim.partition(&*me, other)),
            Strike::Cut => sim.partition(&*me, name(other)),
            Strike::Mute => all().for_each(|other| sim.partition_oneway(&*me, other)),
            Strike::Held => all().for_each(|other| sim.hold(&*me, other)),
            Strike::Slow => {
                sim.set_link_latency(&*me, name(other), Duration::from_millis(self.rng.range(20, 600)));
            }
            Strike::Crash => {
                for host in (0..self.ring.len()).filter(|other| *other == host || self.rng.chance(300)) {
                    sim.crash(name(host));
                    self.ring.crashed(host, false);
                }
            }
            Strike::Unplugged | Strike::DiskLost => {
                all().for_each(|other| sim.partition(&*me, other));
                sim.crash(&*me);
                self.ring.crashed(host, strike == Strike::DiskLost);
            }
            Strike::Bounce => {
                self.ring.crashed(host, false);
                sim.bounce(&*me);
            }
            Strike::Stop => self.ring.command(host, Command::Stop),
            Strike::Leave => self.ring.command(host, Command::Leave),
        }
        self.pass(millis)?;
        self.tell("ended");
        let sim = &mut self.sim;
        match strike {
            Strike::CutOff | Strike::Cut | Strike::Mute => all().for_each(|other| sim.repair(&*me, other)),
            Strike::Held => all().for_each(|other| sim.release(&*me, other)),
            Strike::Slow => sim.set_link_latency(&*me, name(other), LATENCY),
            Strike::Crash => {
                for host in (0..self.ring.len())
                    .map(name)
                    .filter(|host| !sim.is_host_running(&**host))
                    .collect::<Vec<_>>()
                {
                    sim.bounce(host);
                }
            }
            Strike::Unplugged | Strike::DiskLost => {
                all().for_each(|other| sim.repair(&*me, other));
                sim.bounce(&*me);
            }
            Strike::Bounce | Strike::Stop | Strike::Leave => {}
        }
        if strike == Strike::DiskLost {
            self.rest()?;
        }
        let quiet = self.rng.below(4_000);
        self.pass(quiet)
    }

    fn go(&mut self) -> Result<(), String> {
        self.rest()?;
        self.pass(500)?;
        for _ in 0..self.rng.range(2, 6) {
            self.strike()?;
        }
        self.tell("the faults have ended");
        self.rest()?;
        self.ring.over.set(true);
        self.pass(LAST_REQUESTS)?;
        self.agree()?;
        self.ring.agreed.set(true);
        while !self.step()? {}
        Ok(())
    }
}

fn prepare(seed: u64) -> Run {
    prepare_with(seed, |ring| load::run(ring.clone(), seed))
}

/// The hosts of a ring, and a client that does this.
fn prepare_with<F>(seed: u64, client: impl FnOnce(&Rc<Ring>) -> F) -> Run
where
    F: Future<Output = turmoil::Result> + 'static,
{
    let mut rng = Rng::new(seed);
    let ring = Rc::new(Ring::new(rng.range(3, 6) as usize, seed));
    let mut sim = simulation(seed);
    for host in 0..ring.len() {
        let ring = ring.clone();
        sim.host(name(host), move || ring.clone().live(host));
    }
    sim.client(CLIENT, client(&ring));
    Run { sim, ring, rng }
}

/// Runs a seed to its end.
pub(crate) fn run(seed: u64, told: &Mutex<Counts>) -> Result<(), String> {
    let mut run = prepare(seed);
    let result = run.go();
    let mut told = told.lock().expect(UNPOISONED);
    *told = run.ring.counts();
    *told.entry("simulated seconds").or_default() += run.sim.elapsed().as_secs();
    result.map_err(|why| format!("{}\n{why}", run.ring.log()))
}

/// No host replies, until the client gives up its connections.
pub(crate) fn all_silent() -> Result<(), String> {
    let mut run = prepare(0);
    let result = (|| {
        run.rest()?;
        run.pass(1_000)?;
        let hosts = || (0..run.ring.len()).map(name);
        // The links are held, not cut, because the simulated network refuses new connections over a cut link at once.
        hosts().for_each(|host| run.sim.hold(CLIENT, host));
        run.pass(30_000)?;
        let hosts = || (0..run.ring.len()).map(name);
        hosts().for_each(|host| run.sim.release(CLIENT, host));
        run.ring.over.set(true);
        run.ring.agreed.set(true);
        while !run.step()? {}
        Ok(())
    })();
    result.map_err(|why: String| format!("{}\n{why}", run.ring.log()))
}

/// A watch is cut off for a moment, while its key changes. The simulated network never sends lost packets again, so the
/// connection stays dead, as if a firewall had forgotten it.
pub(crate) fn watch_cut_off() -> Result<(), String> {
    const TO_NOTICE: u64 = 4_500;
    let mut run = prepare_with(0, |ring| load::watched(ring.clone()));
    let result = (|| {
        run.rest()?;
        while !run.ring.counts().contains_key(load::SYNCED) {
            run.pass(100)?;
        }
        let hosts: Vec<_> = (0..run.ring.len()).map(name).collect();
        hosts.iter().for_each(|host| run.sim.partition_oneway(&**host, CLIENT));
        run.ring.over.set(true);
        run.pass(200)?;
        hosts.iter().for_each(|host| run.sim.repair_oneway(&**host, CLIENT));
        run.pass(TO_NOTICE)?;
        if run.step()? { Ok(()) } else { Err("the watch has not reported the change".into()) }
    })();
    result.map_err(|why: String| format!("{}\n{why}", run.ring.log()))
}

/// All nodes stop and restart one after the other, while the processes of their hosts continue.
pub(crate) fn all_stopped_in_turn() -> Result<(), String> {
    let mut run = prepare(0);
    let result = (|| {
        run.rest()?;
        for host in 0..run.ring.len() {
            run.ring.command(host, Command::Stop);
            run.pass(5_000)?;
            run.rest()?;
        }
        let count = |run: &Run, what| run.ring.counts().get(what).copied();
        run.rest()?;
        let unknown = count(&run, load::UNKNOWN);
        run.pass(5_000)?;
        if count(&run, load::UNKNOWN) != unknown {
            return Err("writes have unknown outcomes, although the faults have ended".into());
        }
        run.ring.over.set(true);
        run.ring.agreed.set(true);
        while !run.step()? {}
        Ok(())
    })();
    result.map_err(|why: String| format!("{}\n{why}", run.ring.log()))
}

/// A ring forms. The time for which a new member may lack the layout is a few messages long.
pub(crate) fn formed() -> Result<(), String> {
    const A_FEW_MESSAGES: Duration = Duration::from_millis(100);
    let mut run = prepare(0);
    let mut knew_at = run.sim.elapsed();
    while run.ring.unrest().is_some() {
        run.step()?;
        let now = run.sim.elapsed();
        if !run.ring.has_member_without_layout() {
            knew_at = now;
        } else if now > knew_at + A_FEW_MESSAGES {
            return Err(format!("a new member has no layout yet\n{}", run.ring.log()));
        }
    }
    Ok(())
}

/// A host restarts while it is cut off from the others, so it serves without having heard their clocks. Meanwhile some
/// values expire.
pub(crate) fn restarted_alone() -> Result<(), String> {
    let ttl = Ttl::from_ms(200).map_err(|error| error.to_string())?;
    let mut run = prepare_with(0, |ring| load::expired(ring.clone(), ttl));
    let result = (|| {
        run.rest()?;
        while !run.ring.counts().contains_key(load::ALL_STORED) {
            run.pass(100)?;
        }
        let others: Vec<_> = (1..run.ring.len()).map(name).collect();
        others.iter().for_each(|other| run.sim.partition(name(0), &**other));
        run.sim.crash(name(0));
        run.ring.crashed(0, false);
        run.pass(ttl.as_ms())?;
        run.sim.bounce(name(0));
        run.pass(3_000)?;
        others.iter().for_each(|other| run.sim.repair(name(0), &**other));
        run.ring.over.set(true);
        while !run.step()? {}
        Ok(())
    })();
    result.map_err(|why: String| format!("{}\n{why}", run.ring.log()))
}
