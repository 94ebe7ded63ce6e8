//! A command and the processes that it has started.
//!
//! They are in its process group, unless they make their own, as `timeout` does. On Linux, those are recognised by
//! their parents, or by a variable that they inherit. A daemon doesn't count, because it leaves the session.
//!
//! The [`WRAPPERS`] may give their child a session of its own, too. But they wait for it, so it is no daemon, and all
//! of that session belongs to the family. Only the child's parent shows this, so the family remembers these sessions.
//! It remembers process groups, too, because `sudo` and `env -i` remove the variable.

use procfs_core::FromRead;
use procfs_core::process::Stat;
use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, getpid, kill_process, kill_process_group, test_kill_process, test_kill_process_group,
};
use std::collections::{HashMap, HashSet};
use std::fmt::Display;
use std::fs;

/// The programs that run a command as another user. With each comes the signal at which it terminates its child, and
/// kills it two seconds later. Only that ends a child which this user may not signal.
const WRAPPERS: [(&str, Signal); 3] =
    [("su", Signal::TERM), ("runuser", Signal::TERM), ("sudo", Signal::ALARM)];

/// How often the family is searched for new processes before it is killed. Those that can't be stopped may always have
/// new ones.
const MOST_SEARCHES: usize = 8;

pub(super) struct Family {
    /// The command, which leads a process group.
    pub(super) command: Pid,
    /// The process that has started it.
    parent: Pid,
    /// The leaders of its other process groups and sessions. Each has its start time, because ids are used again.
    leaders: HashMap<Pid, u64>,
}

/// The processes of a family that run.
#[derive(Default)]
pub(super) struct Members {
    /// Its group gets each signal, even if the system hides the processes.
    command: Option<Pid>,
    all: HashMap<Pid, Process>,
}

impl Family {
    pub(super) fn new(command: Pid, parent: Pid) -> Self {
        Family { command, parent, leaders: HashMap::new() }
    }

    /// The variable that the commands of this parent get.
    pub(super) fn variable(parent: Pid) -> String {
        format!("STORECTL_PARENT_{}", parent.as_raw_nonzero())
    }

    /// All that another process needs to know of it.
    pub(super) fn to_numbers(&self) -> Vec<u64> {
        let number = |id: Pid| id.as_raw_nonzero().get().unsigned_abs().into();
        let leaders = self.leaders.iter().flat_map(|(leader, started)| [number(*leader), *started]);
        [self.command, self.parent].map(number).into_iter().chain(leaders).collect()
    }

    pub(super) fn from_numbers(numbers: &[u64]) -> Option<Self> {
        let id = |number: u64| Pid::from_raw(number.try_into().ok()?);
        let (&[command, parent], leaders) = numbers.as_chunks::<2>().0.split_first()?;
        let leaders = leaders.iter().filter_map(|&[leader, started]| Some((id(leader)?, started))).collect();
        Some(Family { command: id(command)?, parent: id(parent)?, leaders })
    }

    /// Finds its processes, and remembers their groups and sessions.
    pub(super) fn members(&mut self) -> Members {
        let (command, own) = (Some(self.command), Process::read("self").filter(|own| own.id == getpid()));
        let Some((own, mut others)) = own.zip(Process::all()) else {
            // Without a `/proc` of this container, the command stands for its group.
            let runs = test_kill_process_group(self.command) != Err(Errno::SRCH);
            let all = runs.then(|| (self.command, Process::leader(self.command))).into_iter().collect();
            return Members { command, all };
        };
        self.leaders.retain(|leader, started| {
            others.iter().any(|it| it.session == Some(*leader) || it.group == *leader)
                && others.iter().all(|it| it.id != *leader || it.started == *started)
        });
        let variable = Family::variable(self.parent) + "=";
        let is_marked =
            |it: &mut Process| it.group == self.command || (it.session == own.session && it.has(&variable));
        let mut members: HashMap<Pid, Process> =
            others.extract_if(.., is_marked).map(|it| (it.id, it)).collect();
        loop {
            let leaders = members.values().filter(|it| it.group == it.id && it.id != self.command);
            self.leaders.extend(leaders.map(|it| (it.id, it.started)));
            let follows = |it: &mut Process| {
                let parent = it.parent.and_then(|id| members.get(&id));
                parent.is_some_and(|parent| parent.session == it.session || parent.wrapper.is_some())
                    || it.session.into_iter().chain([it.group]).any(|id| self.leaders.contains_key(&id))
            };
            let found = Vec::from_iter(others.extract_if(.., follows));
            if found.is_empty() {
                return Members { command, all: members };
            }
            members.extend(found.into_iter().map(|it| (it.id, it)));
        }
    }

    /// Kills all its processes. Returns whether this user may do that.
    pub(super) fn kill(&mut self) -> bool {
        // They are stopped first. Otherwise a wrapper could make a session after the search, and then die.
        let (mut members, mut stopped) = (self.members(), HashSet::<Pid>::new());
        for _ in 0..MOST_SEARCHES {
            if members.all.keys().all(|id| stopped.contains(id)) {
                break;
            }
            members.send(Signal::STOP);
            stopped.extend(members.all.into_keys());
            members = self.members();
        }
        members.send(Signal::KILL);
        members.send(Signal::CONT);
        !members.all.values().any(Process::is_protected)
    }
}

impl Members {
    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(super) fn has_group(&self, group: Pid) -> bool {
        self.all.values().any(|it| it.group == group)
    }

    /// A process group in the session of this member that may be stopped because it has used the terminal.
    pub(super) fn waiting_for_terminal(&self, member: Pid) -> Option<Pid> {
        let session = self.all.get(&member)?.session;
        self.all.values().find(|it| it.session == session && it.may_want_terminal).map(|it| it.group)
    }

    /// Sends a signal to all of them. Whole groups get it if possible, which includes processes that have just begun.
    pub(super) fn send(&self, signal: Signal) {
        let groups: HashSet<_> = self.all.values().map(|it| it.group).chain(self.command).collect();
        for group in groups {
            let all = self.all.values().filter(|it| it.group == group);
            let signals = Vec::from_iter(all.map(|it| (it.id, self.signal_for(it, signal))));
            if signals.iter().all(|(_, own)| *own == Some(signal)) {
                let _may_have_ended = kill_process_group(group, signal);
            } else {
                signals.into_iter().for_each(|(id, own)| _ = own.map(|signal| kill_process(id, signal)));
            }
        }
    }

    /// What a process gets of a signal for all. A wrapper ends with its child, and would pass the signal on a second
    /// time. So it gets one only for a child that is protected.
    fn signal_for(&self, process: &Process, signal: Signal) -> Option<Signal> {
        let Some(kills) = process.wrapper.filter(|_| self.children(process).next().is_some()) else {
            return Some(signal);
        };
        // With a terminal, `sudo` is two processes. The second one obeys only the first.
        let is_second =
            process.parent.and_then(|id| self.all.get(&id)).is_some_and(|it| it.wrapper == Some(kills));
        match (signal, self.wraps_protected(process)) {
            (Signal::CONT, _) | (Signal::KILL, false) => Some(signal),
            (Signal::STOP, _) | (_, false) => None,
            _ if is_second => None,
            (Signal::KILL, true) => Some(kills),
            (_, true) => Some(signal),
        }
    }

    fn wraps_protected(&self, process: &Process) -> bool {
        process.wrapper.is_some()
            && self.children(process).any(|it| it.is_protected() || self.wraps_protected(it))
    }

    fn children(&self, parent: &Process) -> impl Iterator<Item = &Process> {
        self.all.values().filter(move |it| it.parent == Some(parent.id))
    }
}

/// What Linux says about a process. An id is `None` if it is outside of this container.
struct Process {
    id: Pid,
    parent: Option<Pid>,
    group: Pid,
    session: Option<Pid>,
    /// In ticks since the machine has started.
    started: u64,
    /// Its signal in [`WRAPPERS`], if it is one.
    wrapper: Option<Signal>,
    may_want_terminal: bool,
}

impl Process {
    fn leader(id: Pid) -> Self {
        Process {
            id,
            parent: None,
            group: id,
            session: None,
            started: 0,
            wrapper: None,
            may_want_terminal: false,
        }
    }

    fn all() -> Option<Vec<Self>> {
        let entries = fs::read_dir("/proc").ok()?.flatten();
        let ids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
        Some(ids.filter_map(Process::read).collect())
    }

    /// `None` for a zombie, too. The first process of a container may never collect their exit codes.
    fn read(name: impl Display) -> Option<Self> {
        let stat = Stat::from_file(format!("/proc/{name}/stat")).ok()?;
        if stat.state == 'Z' {
            return None;
        }
        // A process that is ending has -1 as its group and session.
        let pid = |id: i32| Pid::from_raw(id.max(0));
        let id = pid(stat.pid)?;
        // The signal that has stopped it is not always shown.
        let stopped_by = stat.exit_code.and_then(Signal::from_named_raw);
        Some(Process {
            id,
            parent: pid(stat.ppid),
            group: pid(stat.pgrp).unwrap_or(id),
            session: pid(stat.session),
            started: stat.starttime,
            wrapper: WRAPPERS.iter().find(|(name, _)| *name == stat.comm).map(|(_, signal)| *signal),
            may_want_terminal: stat.state == 'T'
                && matches!(stopped_by, None | Some(Signal::TTIN | Signal::TTOU)),
        })
    }

    /// Whether an entry of its environment begins like this.
    fn has(&self, variable: &str) -> bool {
        let all = fs::read(format!("/proc/{}/environ", self.id.as_raw_nonzero())).unwrap_or_default();
        all.split(|byte| *byte == 0).any(|entry| entry.starts_with(variable.as_bytes()))
    }

    /// Whether it belongs to another user, so that this one may not signal it.
    fn is_protected(&self) -> bool {
        test_kill_process(self.id) == Err(Errno::PERM)
    }
}
