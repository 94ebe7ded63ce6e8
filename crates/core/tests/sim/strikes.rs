//! What each fault does to the ring.
//!
//! A fault chooses its victims among the nodes that are there when it strikes. Two limits hold, because the design
//! promises nothing beyond them. Disks are lost one at a time, and only while every set of owners keeps a majority. And
//! one node always stays when others leave, except in the one fault that makes all nodes leave: the ring must answer it
//! by stopping.

use crate::client;
use crate::cluster::{Cluster, MOST_NODES, Seat};
use crate::counts::Kind;
use crate::env::{Event, Index, MS, Micros, SECOND, index_of};
use crate::faults::{Fault, Theme};
use crate::gossip::Broken;
use crate::schedule::Strike;
use check::rng::Rng;
use std::sync::Arc;
use std::time::Duration;
use thrifty_core::request::quorum::{Consistency, all_meet};
use thrifty_core::ring::layout::{Layout, Phase, Replicas};
use thrifty_core::ring::token::Segment;
use thrifty_core::ring::users::User;

impl Cluster {
    /// Makes a fault strike. `luck` decides whom it hits.
    pub(crate) fn strike(&mut self, fault: Fault, luck: u64) {
        self.struck.push(Strike { at: self.env.now, fault, luck });
        let network = std::mem::replace(&mut self.env.rng, Rng::new(luck));
        self.strike_by_luck(fault);
        self.env.rng = network;
    }

    fn strike_by_luck(&mut self, fault: Fault) {
        let running = self.running();
        let Some(victim) = client::choose(&mut self.env, &running) else { return };
        self.env.note(|| format!("fault: {fault:?}, perhaps of {victim}"));
        match fault {
            Fault::Crash => {
                self.crash(victim);
                self.restart_later(victim, self.env.plan.down);
            }
            Fault::CrashAll => {
                self.env.count(Kind::CrashAll);
                for index in running {
                    self.crash(index);
                    self.restart_later(index, self.env.plan.down);
                }
            }
            Fault::Upgrade => {
                self.env.count(Kind::Upgrade);
                let pause = self.env.rng.range(70 * SECOND, 600 * SECOND);
                for (turn, index) in running.into_iter().enumerate() {
                    self.env.after(turn as Micros * pause, Event::Stop(index));
                }
            }
            Fault::Kill => _ = self.kill(victim),
            Fault::Wipe => self.wipe(victim),
            Fault::Rot => self.rot(victim),
            Fault::RotValues => self.rot_values(),
            Fault::Cut => {
                let side = match self.env.rng.below(3) {
                    0 => 1 << victim,
                    _ => self.env.rng.next() as u32,
                };
                self.cut(Broken::Between(side), true);
            }
            Fault::CutOneWay => {
                let (side, noticed) = (self.some_nodes(victim), self.env.rng.chance(500));
                self.cut(Broken::From(side), noticed);
            }
            Fault::CutToRing => {
                if running.len() >= 4 {
                    let noticed = self.env.rng.chance(300);
                    self.cut(Broken::Across(running), noticed);
                }
            }
            Fault::Pause => {
                self.env.count(Kind::Paused);
                let longest = self.env.rng.pick(&[200 * MS, SECOND, 3 * SECOND]);
                let pause = self.env.rng.range(20 * MS, longest);
                self.seats[victim].paused_until = self.env.now + pause;
                self.env.gossip.turned(victim, false, self.env.now);
                self.env.after(pause, Event::Resume(victim));
            }
            Fault::Deaf => {
                let nodes = self.some_nodes(victim);
                let longest = self.env.rng.pick(&[500 * MS, 2 * SECOND, 6 * SECOND]);
                let until = self.env.now + self.env.rng.range(50 * MS, longest);
                self.env.gossip.deafen(nodes, until);
            }
            Fault::Numb => {
                let nodes = self.some_nodes(victim);
                let until = self.env.now + self.env.rng.range(50 * MS, 2 * SECOND);
                self.env.gossip.numb(nodes, until);
            }
            Fault::Doubt => {
                self.env.count(Kind::Doubt);
                let subject = self.some_puller().unwrap_or(victim);
                let until = self.env.now + self.env.rng.range(100 * MS, 400 * MS);
                for observer in running {
                    self.env.gossip.mistake(observer, subject, until);
                }
            }
            Fault::Mistake => {
                self.env.count(Kind::Mistake);
                let observer = self.env.rng.pick(&running);
                let until = self.env.now + self.env.rng.range(50 * MS, self.env.plan.mistaken);
                self.env.gossip.mistake(observer, victim, until);
            }
            Fault::ClockJump => {
                self.env.count(Kind::ClockJump);
                let skew = self.env.rng.below(20_000) as i64 - 10_000;
                self.set_clock(victim, skew);
            }
            Fault::ClockLeap => {
                self.env.count(Kind::ClockLeap);
                // Either less than an hour, which the node must follow, or centuries, which it must not.
                let skew = self.env.rng.below(6_600_000) as i64 - 3_300_000;
                let centuries = skew.signum() * 150 * 366 * 86_400_000;
                let skew = if self.env.rng.chance(300) { centuries } else { skew };
                self.set_clock(victim, skew);
            }
            Fault::DiskFull => {
                let victim = self.some_puller().unwrap_or(victim);
                let delay = self.env.rng.range(50 * MS, SECOND);
                match &self.seats[victim].process {
                    // Another program takes the last block, and the node learns of that only when it writes.
                    Some(process) if delay.is_multiple_of(3) => process.disk.engine.set_full(true),
                    Some(process) => _ = process.replica.set_full(true),
                    None => {}
                }
                self.env.after(delay, Event::DiskEmptied(victim));
            }
            Fault::DiskSlow if self.env.rng.chance(300) => {
                let time = self.env.rng.below(3 * SECOND);
                self.hang_disk(victim, time);
            }
            Fault::DiskSlow => {
                self.env.count(Kind::DiskSlow);
                let (times, until) =
                    (self.env.rng.range(5, 100), self.env.now + self.env.rng.range(MS, SECOND));
                if let Some(process) = &mut self.seats[victim].process {
                    process.slow = (times, until);
                }
            }
            Fault::DiskFails => {
                let victim = self.some_puller().unwrap_or(victim);
                let uses = self.env.rng.below(6) as u32;
                if let Some(process) = &mut self.seats[victim].process {
                    process.fails_after = Some(uses);
                }
            }
            // Several joins at once make one transition that replaces several owners of a segment.
            Fault::Join => (0..=self.env.rng.below(3)).for_each(|_| self.join()),
            Fault::Leave => self.some_leave(),
            Fault::LeaveAll => running.into_iter().for_each(|index| self.leave(index)),
            Fault::ForcedRemoval => self.lose_majority(),
            Fault::Users => self.change_users(victim),
            Fault::Replicas => {
                let counts = [1, 2, 3, 3, 4, 5, 5].map(Replicas::Count);
                let replicas =
                    if self.env.rng.chance(100) { Replicas::All } else { self.env.rng.pick(&counts) };
                self.ask_replicas(victim, replicas);
            }
            Fault::Removal => {
                let down: Vec<Index> =
                    (0..self.seats.len()).filter(|&index| !self.seats[index].alive).collect();
                if let Some(index) = client::choose(&mut self.env, &down) {
                    self.ask_removal(index);
                }
            }
        }
    }

    pub(crate) fn hang_disk(&mut self, index: Index, time: Micros) {
        self.env.count(Kind::DiskHung);
        self.seats[index].process.iter_mut().for_each(|process| process.hangs_until = self.env.now + time);
    }

    fn cut(&mut self, broken: Broken, noticed: bool) {
        let cut = self.env.gossip.cut(broken, noticed, self.env.now);
        let delay = self.env.rng.range(50 * MS, 2 * SECOND);
        self.env.after(delay, Event::CutEnds(cut));
    }

    pub(crate) fn set_clock(&mut self, index: Index, skew_ms: i64) {
        self.seats[index].skew_ms = skew_ms;
        if let Some(process) = &mut self.seats[index].process {
            process.skew_ms = skew_ms;
        }
    }

    /// Makes a node lose its disk. A new node with another id starts at its address. The old id is removed if its node
    /// kept no data on purpose, or if an operator asks for it.
    fn wipe(&mut self, index: Index) {
        if self.seats.len() < MOST_NODES && self.kill(index) {
            self.env.count(Kind::Wiped);
            let address = self.seats[index].member.address.clone();
            self.take_seat();
            let index = self.seats.len() - 1;
            self.seats[index].member.address = address;
            self.restart_later(index, self.env.plan.down);
        }
    }

    /// A random running node that has to gather segments in the newest layout.
    fn some_puller(&mut self) -> Option<Index> {
        let pullers = self.env.checker.newest().map(|layout| layout.all_pullers()).unwrap_or_default();
        let mut pullers: Vec<Index> = pullers.into_iter().map(index_of).collect();
        pullers.retain(|index| self.seats[*index].process.is_some());
        client::choose(&mut self.env, &pullers)
    }

    /// This node alone, or with about a quarter of the others.
    fn some_nodes(&mut self, one: Index) -> u32 {
        let few = self.env.rng.next() & self.env.rng.next();
        1 << one | if self.env.rng.chance(500) { 0 } else { few as u32 }
    }

    /// Makes one or several owners of one segment leave, as long as another node stays.
    fn some_leave(&mut self) {
        let Some(layout) = self.env.checker.newest().cloned() else { return };
        let segment = Segment(self.env.rng.below(layout.segments.get() as u64) as u16);
        let mut owners: Vec<Index> = layout.current_owners(segment).map(index_of).collect();
        for _ in 0..=self.env.rng.below(3) {
            let staying = |seat: &&Seat| !seat.gone && !seat.dead && !seat.wants_out;
            if self.seats.iter().filter(staying).count() > 1 && !owners.is_empty() {
                let at = self.env.rng.below(owners.len() as u64) as usize;
                self.leave(owners.swap_remove(at));
            }
        }
    }

    /// Makes a node want to leave. It stays if the others could not change the ring without a node that is lost for
    /// good: that needs a forced removal.
    pub(crate) fn leave(&mut self, index: Index) {
        if let Some(layout) = self.env.checker.newest() {
            let members = || self.seats.iter().filter(|seat| layout.is_member(seat.member.id));
            let staying = members().filter(|seat| !seat.wants_out).count();
            if members().any(|seat| seat.dead) && staying <= 3
                || members().any(Seat::is_damaged) && staying <= 2
            {
                return;
            }
        }
        let seat = &mut self.seats[index];
        let Some(process) = seat.process.as_mut().filter(|process| process.disk.settled) else { return };
        if !seat.wants_out {
            self.env.count(Kind::Leave);
            seat.wants_out = true;
            self.env.gossip.leaves(index);
            process.leave();
        }
    }

    /// An operator reports at every node that a node is gone. It is only removed if a majority agrees.
    pub(crate) fn ask_removal(&mut self, index: Index) {
        self.env.count(Kind::Removal);
        let id = self.seats[index].member.id;
        for seat in &mut self.seats {
            if let Some(process) = &mut seat.process {
                process.membership.ask_removal(id);
            }
        }
    }

    /// An operator asks a node for other users.
    fn change_users(&mut self, index: Index) {
        let name = format!("u{}", self.env.rng.below(3));
        if let Some(process) = &mut self.seats[index].process {
            let mut users = (*process.membership.layout().users).clone();
            users.revision += 1;
            if users.all.remove(&name).is_none() {
                users.all.insert(name, User::default());
            }
            let until = self.env.moment() + Duration::from_secs(2);
            process.membership.ask_users(Arc::new(users), until);
        }
    }

    /// An operator asks a node for another number of replicas.
    pub(crate) fn ask_replicas(&mut self, index: Index, replicas: Replicas) {
        let until = self.env.moment() + Duration::from_secs(2);
        if let Some(process) = &mut self.seats[index].process {
            process.membership.ask_replicas(replicas, process.layout().epoch, until);
        }
    }

    /// Destroys a node with its disk. Returns false if the ring can't bear that.
    fn kill(&mut self, index: Index) -> bool {
        let Some(layout) = self.env.checker.newest().cloned() else { return false };
        let bears = match self.env.plan.theme {
            Theme::NoData => self.keeps_majority_without(index, &layout),
            _ => self.keeps_data_without(index, &layout),
        };
        if !bears {
            return false;
        }
        self.env.count(Kind::Killed);
        self.env.note(|| format!("{index} is lost for good"));
        self.crash(index);
        self.seats[index].dead = true;
        self.seats[index].disk = None;
        true
    }

    /// Whether no data is lost with a node: each set of owners must keep a majority, now and in a running change, and
    /// no other lost node may still be a member.
    fn keeps_data_without(&self, index: Index, layout: &Layout) -> bool {
        let counted_on = |seat: &Seat| (seat.dead || seat.is_damaged()) && layout.is_member(seat.member.id);
        let leaving =
            self.seats.iter().filter(|seat| seat.wants_out && layout.is_member(seat.member.id)).count();
        let enough = match layout.replicas {
            Replicas::Count(count) => count >= 3,
            Replicas::All => true,
        };
        let staying = layout.members.len().saturating_sub(leaving);
        if layout.phase != Phase::Stable || staying < 4 || !enough || self.seats.iter().any(counted_on) {
            return false;
        }
        // Segments have fewer owners than they should if members were in trouble during a change.
        let victim = self.seats[index].member.id;
        let survives =
            |segment| all_meet(&layout.owner_sets(segment), Consistency::Quorum, |id| id != victim);
        layout.segments.all().all(survives)
    }
}
