//! The end of a run: the ring heals and settles, every key is read, and the replicas become equal.

use crate::client::{Command, Reply, Wish};
use crate::cluster::{Cluster, Seat};
use crate::counts::Kind;
use crate::env::{Event, Index, MS, Micros, SECOND, index_of};
use crate::executor::Driver;
use crate::faults::Theme;
use crate::node::Process;
use crate::trees::Trees;
use thrifty_core::record::{Record, is_reserved};
use thrifty_core::request::quorum::Consistency;
use thrifty_core::ring::layout::Phase;

/// How long a healed ring may take to settle. The longest backoff is a minute, and several may follow one another.
const CONVERGE_WITHIN: Micros = 300 * SECOND;

/// How long the replicas of a settled ring may take to become equal.
const CATCH_UP_WITHIN: Micros = 20 * SECOND;

/// How long a settled ring may take to collect all tombstones.
const FORGET_WITHIN: Micros = 60 * SECOND;

/// How long clients keep sending after the faults have ended.
pub(crate) const AFTERGLOW: Micros = 300 * MS;

fn is_garbage(key: &[u8], record: &Record) -> bool {
    record.value.is_none() || record.is_intent() || is_reserved(key)
}

impl Cluster {
    /// Ends the faults and checks what must hold after them.
    pub(crate) fn end(&mut self) -> Result<(), String> {
        self.heal();
        let latest = self.env.now + CONVERGE_WITHIN;
        self.run_until(|cluster| {
            cluster.env.now >= latest || cluster.is_at_rest() || cluster.is_beyond_repair()
        })?;
        if self.is_beyond_repair() {
            self.env.count(Kind::BeyondRepair);
            return Ok(());
        }
        if !self.is_at_rest() {
            return Err(format!("the ring does not settle:\n{}", self.describe()));
        }
        self.restore_values();
        (0..self.env.plan.keys.len()).try_for_each(|key| self.read_at_last(key))?;
        if self.schedule.transacts {
            self.read_accounts_at_last()?;
        }
        self.sweep_at_last()?;
        let latest = self.env.now + CATCH_UP_WITHIN;
        self.run_until(|cluster| cluster.env.now >= latest || cluster.difference().is_none())?;
        if let Some(difference) = self.difference() {
            return Err(format!("owners still differ: {difference}\n{}", self.describe()));
        }
        self.watch_at_last()?;
        self.serve_at_last()?;
        if self.env.plan.collects {
            self.forget_at_last()?;
        }
        if !self.forcing {
            self.env.deals.check()?;
            self.env.backups.take().unwrap_or_default().check()?;
        }
        self.env.history.search(self.env.plan.lasting, &mut self.env.counts)
    }

    /// Without new writes, all tombstones are collected after a while, and the values that they deleted stay away.
    fn forget_at_last(&mut self) -> Result<(), String> {
        let latest = self.env.now + FORGET_WITHIN;
        self.run_until(|cluster| cluster.env.now >= latest || cluster.remembered().is_none())?;
        if let Some(remembered) = self.remembered() {
            return Err(format!("a tombstone is not collected: {remembered}\n{}", self.describe()));
        }
        self.env.count(Kind::AllForgotten);
        (0..self.env.plan.keys.len()).try_for_each(|key| self.read_at_last(key))
    }

    /// A tombstone, an intent or a decision that an owner still holds.
    fn remembered(&self) -> Option<String> {
        let layout = self.env.checker.newest()?;
        layout.segments.all().find_map(|segment| {
            layout.current_owners(segment).map(index_of).find_map(|index| {
                let replica = &self.seats[index].process.as_ref()?.replica;
                let page = replica.snapshot(layout.epoch, segment, None, usize::MAX).ok()?;
                let (key, _) = page.records.into_iter().find(|(key, record)| is_garbage(key, record))?;
                Some(format!("{key:?} in segment {segment} at {index}"))
            })
        })
    }

    /// Ends all faults: the network works, and all nodes that can come back do.
    fn heal(&mut self) {
        self.env.note(|| "the faults have ended".into());
        self.env.healed = true;
        self.env.trees.iter().for_each(Trees::calm_down);
        self.env.gossip.heal();
        self.env.links.iter_mut().for_each(|links| links.heal());
        for index in 0..self.seats.len() {
            if let Some(process) = &mut self.seats[index].process {
                process.replica.set_full(false);
                process.disk.engine.set_full(false);
                process.slow = (1, 0);
                process.fails_after = None;
            }
            if let Some(disk) = &self.seats[index].disk {
                disk.engine.set_full(false);
            }
            self.restart_later(index, 200 * MS);
        }
        if self.env.plan.theme != Theme::NoData {
            self.env.after(SECOND, Event::Operator);
        }
    }

    /// After the faults, an operator requests the removal of members that are lost, or that had left before a late
    /// message made them join again. The operator repeats the requests every second, because nodes keep them only in
    /// memory and a crash loses them.
    pub(crate) fn operate(&mut self) {
        let Some(layout) = self.env.checker.newest().cloned() else { return };
        if self.forcing {
            self.unite(&layout);
        }
        for index in 0..self.seats.len() {
            let seat = &self.seats[index];
            if (seat.dead || seat.gone) && layout.is_member(seat.member.id) {
                self.ask_removal(index);
            }
        }
        self.env.after(SECOND, Event::Operator);
    }

    /// Whether all live nodes have installed the same Stable layout, which has exactly these members and as many owners
    /// of each segment as possible, and no request or change is pending.
    fn is_at_rest(&self) -> bool {
        if self.env.now < self.env.plan.duration + AFTERGLOW {
            return false;
        }
        let Some(layout) = self.env.checker.newest() else { return false };
        let here: Vec<&Seat> = self.seats.iter().filter(|seat| !seat.gone && !seat.dead).collect();
        layout.phase == Phase::Stable
            && layout.short() == 0
            && layout.replicas_so_far().is_none()
            && layout.keeps_data == self.env.plan.has_data(layout)
            && layout.members.len() == here.len()
            && here.iter().all(|seat| {
                let awake = seat.paused_until <= self.env.now;
                awake
                    && !seat.is_healing()
                    && seat.process.as_ref().is_some_and(|process| {
                        process.membership.layout() == layout
                            && process.membership.is_member()
                            && !process.leaving
                            && process.is_at_rest()
                    })
            })
    }

    /// A segment whose owners hold different records.
    fn difference(&self) -> Option<String> {
        let layout = self.env.checker.newest()?;
        layout.segments.all().find_map(|segment| {
            let owners = layout.current_owners(segment).map(index_of);
            let held = |index: Index| {
                let replica = self.seats[index].process.as_ref().map(|process| &process.replica);
                // A digest covers only keys and versions, so the records are compared too.
                let held = replica.and_then(|replica| {
                    let page = replica.snapshot(layout.epoch, segment, None, usize::MAX).ok()?;
                    Some((replica.digest(layout.epoch, segment).ok()?, page.records))
                });
                (index, held)
            };
            let held: Vec<_> = owners.map(held).collect();
            let same = held.iter().all(|(_, records)| records.is_some() && *records == held[0].1);
            (!same).then(|| format!("segment {segment} is {held:?}"))
        })
    }

    /// Reads a key at `QUORUM`, and retries like a user would.
    pub(crate) fn read_at_last(&mut self, key: usize) -> Result<(), String> {
        for _ in 0..5 {
            let number = self.env.fresh();
            let mut awake = self.running();
            awake.retain(|index| self.seats[*index].paused_until <= self.env.now);
            let node = self.env.rng.pick(&awake);
            let patience = 2 * SECOND;
            let consistency = Consistency::Quorum;
            self.submit(
                node,
                Command { number, key, wish: Wish::Get, ttl: None, consistency, fallback: false, patience },
            );
            let latest = self.env.now + 3 * SECOND;
            self.run_until(|cluster| cluster.env.now >= latest || cluster.ended.contains_key(&number))?;
            if self.ended.get(&number) == Some(&Reply::Done) {
                return Ok(());
            }
        }
        Err(format!("key {key} can't be read in the end:\n{}", self.describe()))
    }

    pub(crate) fn describe(&self) -> String {
        let seat = |(index, seat): (Index, &Seat)| {
            let layout = seat.process.as_ref().map(Process::layout);
            let at = layout.map(|layout| (layout.epoch, layout.phase, layout.members.len()));
            let Seat { alive, wants_out, dead, gone, .. } = seat;
            let state = [
                (!alive, " stopped"),
                (*wants_out, " leaving"),
                (*dead, " dead"),
                (*gone, " gone"),
                (seat.is_healing(), " healing"),
                (seat.process.as_ref().is_some_and(|process| !process.is_at_rest()), " busy"),
            ];
            let state =
                String::from_iter(state.into_iter().filter_map(|(holds, word)| holds.then_some(word)));
            let sets =
                seat.process.as_ref().and_then(|process| process.executor.as_ref()).map(Driver::describe);
            format!("{index}: {at:?}{state} {}\n", sets.unwrap_or_default())
        };
        self.seats.iter().enumerate().map(seat).collect()
    }
}

#[test]
fn owners_with_different_values_of_one_version_are_reported() {
    use thrifty_core::record::Version;
    use thrifty_core::replica::engine::{Engine, Entry, Sender};
    use thrifty_core::ring::token::Token;
    let cluster = Cluster::new(&crate::schedule::Schedule::of(1), false);
    let layout = cluster.env.checker.newest().cloned().expect("the first ring has a layout");
    let key = cluster.env.plan.keys[0].clone();
    let segment = layout.segment(&key);
    let owners: Vec<_> = layout.current_owners(segment).collect();
    let put = |owner: usize, value: &'static str| {
        let process = cluster.seats[index_of(owners[owner])].process.as_ref().expect("it runs");
        let slot = layout.slot(process.id, segment).expect("an owner has one");
        let record = Record::value(Version { hlc: 1, node: 1 }, value);
        let entry = Entry { slot, token: Token::of(&key), key: key.clone(), record, sender: Sender::Owner };
        process.disk.engine.drop_slot(slot).expect("no engine fails here");
        process.disk.engine.merge(&[entry]).expect("no engine fails here");
        cluster.difference().is_some()
    };
    let last = owners.len() - 1;
    assert!(last > 0 && (0..last).all(|owner| put(owner, "one")));
    assert!(!put(last, "one"));
    assert!(put(last, "another"));
}
