//! The machines of a ring, and the operator's commands for it.

use super::machine::{Machine, library};
use super::schedule::{FEWEST, PLACES, Shape};
use crate::rig::{Network, Node, Rig};
use std::time::{Duration, Instant};
use thrifty::wire::location::NodeStatus;

/// How long the operator waits before it repeats a command that has failed.
const REPEAT_AFTER: Duration = Duration::from_secs(1);

pub(super) struct Ring<'r> {
    rig: &'r Rig,
    pub(super) machines: Vec<Machine<'r>>,
    /// The number that the operator has asked for.
    pub(super) replicas: usize,
}

impl<'r> Ring<'r> {
    pub(super) fn start(rig: &'r Rig, network: Option<&Network>, shape: &Shape) -> Self {
        let library = library(rig);
        let mut machines: Vec<_> =
            (0..PLACES).map(|place| Machine::new(rig, network, library.clone(), shape, place)).collect();
        machines[0].start_with(&["--bootstrap", &format!("--segments={}", shape.segments)]);
        rig.settled_at(&[machines[0].address.clone()]);
        machines[1..shape.nodes].iter_mut().for_each(Machine::start);
        let ring = Ring { rig, machines, replicas: FEWEST };
        rig.settled_at(&ring.members());
        ring
    }

    /// The addresses of all machines.
    pub(super) fn addresses(&self) -> Vec<String> {
        self.machines.iter().map(|machine| machine.address.clone()).collect()
    }

    pub(super) fn used(&mut self) -> impl Iterator<Item = &mut Machine<'r>> {
        self.machines.iter_mut().filter(|machine| machine.is_used)
    }

    /// The addresses of the machines that should have a member.
    pub(super) fn members(&self) -> Vec<String> {
        self.machines.iter().filter(|it| it.is_used).map(|machine| machine.address.clone()).collect()
    }

    /// The copies of each key in a whole ring.
    pub(super) fn copies(&self) -> usize {
        self.replicas.min(self.members().len())
    }

    /// Whether all nodes are members and up, have all their copies, and know of no trouble.
    pub(super) fn is_whole(&self) -> Result<(), String> {
        if let Some(machine) = self.machines.iter().find(|machine| machine.told.is_some()) {
            return Err(format!("{} was told to {:?}, and still runs", machine.address, machine.told));
        }
        let status = self.rig.is_settled(&self.members())?;
        let is_well = |node: &&NodeStatus| {
            let has_copies = |it: &thrifty::wire::location::Vitals| {
                !it.disk_hangs && it.lost.iter().all(|bits| *bits == 0)
            };
            node.vitals.as_ref().is_some_and(has_copies) && !node.full && !node.clock_ignored
        };
        if let Some(node) = status.nodes.iter().find(|node| !is_well(node)) {
            return Err(format!("a node is not well: {node:?}"));
        }
        let copies = status.nodes.iter().map(|node| node.segments as usize).sum::<usize>();
        if (copies, status.may_lose as usize)
            != (self.copies() * status.segments as usize, (self.copies() - 1) / 2)
        {
            return Err(format!(
                "the segments have {copies} copies, and the ring may lose {}",
                status.may_lose
            ));
        }
        Ok(())
    }

    /// Starts `storectl`.
    pub(super) fn command(&self, words: &[&str]) -> Command<'r> {
        let peers = format!("--peer={}", self.members().join(","));
        let arguments = [&[peers.as_str()], words].concat().into_iter().map(str::to_owned).collect();
        let mut command = Command { rig: self.rig, arguments, process: None, due: Instant::now() };
        command.poll();
        command
    }
}

/// A run of `storectl` that the operator repeats until it succeeds.
pub(super) struct Command<'r> {
    rig: &'r Rig,
    pub(super) arguments: Vec<String>,
    process: Option<Node<'r>>,
    due: Instant,
}

/// How one run has ended.
pub(super) struct Ended {
    pub(super) is_success: bool,
    pub(super) stderr: String,
}

impl Command<'_> {
    /// Starts the next run when it is due. Returns the result of one that has just ended.
    pub(super) fn poll(&mut self) -> Option<Ended> {
        let (rig, verb) = (self.rig, &self.arguments[1]);
        if self.process.is_none() && self.due <= Instant::now() {
            let arguments: Vec<_> = self.arguments.iter().map(String::as_str).collect();
            self.process = Some(rig.spawn_as(verb, None, &[], "storectl", &arguments));
        }
        let status = self.process.as_mut()?.try_end()?;
        let stderr = self.process.take()?.stderr();
        rig.note(&format!("{verb} has ended ({status})"));
        assert!(
            status.code().is_some_and(|code| code <= 5 && code != 2),
            "{verb} has ended ({status}): {stderr}"
        );
        self.due = Instant::now() + REPEAT_AFTER;
        Some(Ended { is_success: status.success(), stderr })
    }
}
