//! The terminal of this program, which it lends to a command.
//!
//! The command has a process group of its own, so the system stops it when it reads from the terminal or turns off the
//! echo. Only then does its group become the foreground. So a command that never asks anything leaves the terminal to
//! the script or the pipeline that has started this program.

use crate::cli::notice;
use crate::storectl::TOOL;
use nix::sys::signal::{SigSet, SigmaskHow, Signal::SIGTTOU};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process_group, test_kill_process_group};
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetpgrp, tcsetattr, tcsetpgrp};
use std::fs::File;

pub(super) struct Terminal {
    file: File,
    /// The process group of this program.
    own: Pid,
    /// The group that has got the terminal, and the modes before that.
    lent: Option<(Pid, Termios)>,
    /// Whether this program has asked for the terminal, and has not got it yet.
    has_asked: bool,
}

impl Terminal {
    /// `None` if this program has none.
    pub(super) fn open() -> Option<Self> {
        let own = Pid::from_raw(nix::unistd::getpgrp().as_raw())?;
        Some(Terminal { file: File::open("/dev/tty").ok()?, own, lent: None, has_asked: false })
    }

    /// Whether this program is in the foreground.
    pub(super) fn is_ours(&self) -> bool {
        tcgetpgrp(&self.file) == Ok(self.own)
    }

    pub(super) fn borrower(&self) -> Option<Pid> {
        self.lent.as_ref().map(|(group, _)| *group)
    }

    /// Lets a group go on that was stopped because it has used the terminal. In the background, this program stops
    /// instead, like any job that needs the terminal.
    pub(super) fn lend(&mut self, group: Pid) {
        if self.is_ours()
            && let Ok(modes) = tcgetattr(&self.file)
            && tcsetpgrp(&self.file, group).is_ok()
        {
            (self.lent, self.has_asked) = (Some((group, modes)), false);
        }
        if tcgetpgrp(&self.file) == Ok(group) {
            let _may_have_ended = kill_process_group(group, Signal::CONT);
        } else if self.lent.is_none() && !std::mem::replace(&mut self.has_asked, true) {
            notice(TOOL, "the command waits for the terminal, because it runs in the background: type `fg`");
            self.send_to_own_group(Signal::TTIN);
        }
    }

    /// Ends a loan. With `resets`, the terminal also gets its earlier modes: a prompt may have left the echo off.
    pub(super) fn take_back(&mut self, resets: bool) {
        let (Some((group, modes)), Ok(holder)) = (self.lent.take(), tcgetpgrp(&self.file)) else { return };
        // The user's shell may have taken it meanwhile.
        if holder != group && test_kill_process_group(holder) != Err(Errno::SRCH) {
            return;
        }
        // Otherwise the system would stop this program, which is in the background now.
        let Ok(mask) = SigSet::from(SIGTTOU).thread_swap_mask(SigmaskHow::SIG_BLOCK) else { return };
        if tcsetpgrp(&self.file, self.own).is_ok() && resets {
            let _terminal_gone = tcsetattr(&self.file, OptionalActions::Now, &modes);
        }
        let _cannot_fail = mask.thread_set_mask();
    }

    /// Sends a signal as the terminal would have: to this program, and to the script or pipeline that it is part of.
    pub(super) fn send_to_own_group(&self, signal: Signal) {
        let _cannot_fail = kill_process_group(self.own, signal);
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.take_back(true);
    }
}
