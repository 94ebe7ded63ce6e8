//! A command and the processes that it has started.
//!
//! They are in its process group, unless they make their own, as `timeout` does. On Linux, those are recognised by a
//! variable that they inherit. A daemon doesn't count, because it leaves the session.

use rustix::process::{Pid, Signal, kill_process_group, test_kill_process_group};
use std::collections::HashSet;
use std::fs;
use std::path::Path;

#[derive(Clone, Copy)]
pub(super) struct Family {
    /// The command, which leads a process group.
    pub(super) command: Pid,
    /// The process that has started it.
    pub(super) parent: Pid,
}

impl Family {
    /// The variable that the commands of this parent get.
    pub(super) fn variable(parent: Pid) -> String {
        format!("STORECTL_PARENT_{}", parent.as_raw_nonzero())
    }

    /// Whether any of them still runs.
    pub(super) fn runs(self) -> bool {
        match self.groups() {
            Some(groups) => !groups.is_empty(),
            None => test_kill_process_group(self.command).is_ok(),
        }
    }

    pub(super) fn send(self, signal: Signal) {
        let _may_have_ended = kill_process_group(self.command, signal);
        for group in self.groups().into_iter().flatten().filter(|group| *group != self.command) {
            let _may_have_ended = kill_process_group(group, signal);
        }
    }

    /// The process groups of those that run; `None` if the system doesn't tell.
    fn groups(self) -> Option<HashSet<Pid>> {
        let (session, variable) =
            (Process::at("/proc/self".as_ref())?.session, Family::variable(self.parent) + "=");
        let group_if_member = |folder: &Path| {
            let has_variable = || {
                let all = fs::read(folder.join("environ")).unwrap_or_default();
                all.split(|byte| *byte == 0).any(|entry| entry.starts_with(variable.as_bytes()))
            };
            // The first process of a container may never collect the exit codes of zombies.
            let process = Process::at(folder).filter(|it| !it.is_zombie)?;
            process
                .group
                .filter(|group| *group == self.command || (process.session == session && has_variable()))
        };
        Some(
            fs::read_dir("/proc")
                .ok()?
                .flatten()
                .filter_map(|entry| group_if_member(&entry.path()))
                .collect(),
        )
    }
}

/// What Linux says about a process. An id is `None` if it is outside of this container.
struct Process {
    is_zombie: bool,
    group: Option<Pid>,
    session: Option<Pid>,
}

impl Process {
    fn at(folder: &Path) -> Option<Self> {
        let stat = fs::read(folder.join("stat")).ok()?;
        let fields = str::from_utf8(stat.rsplit(|byte| *byte == b')').next()?).ok()?;
        let [state, _parent, group, session, ..] = Vec::from_iter(fields.split_whitespace())[..] else {
            return None;
        };
        let [group, session] =
            [group, session].map(|id| Pid::from_raw(id.parse().ok().filter(|id| *id > 0)?));
        Some(Process { is_zombie: state == "Z", group, session })
    }
}
