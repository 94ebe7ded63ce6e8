//! A command that may only run while this program holds a lock or shards.

use super::family::{Family, Members};
use super::guard::Guard;
use super::terminal::Terminal;
use crate::cli::{Exit, Failure, notice};
use crate::storectl::TOOL;
use procfs_core::FromRead;
use procfs_core::process::Stat;
use rustix::fs::{Access, access};
use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, WaitOptions, getpid, kill_process, waitid, waitpgid,
};
use std::ffi::OsString;
use std::future::poll_fn;
use std::io::{ErrorKind, IsTerminal};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Stdio;
use std::task::Poll;
use std::time::Duration;
use thrifty_client::client::lease_clock;
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};

/// How soon this program looks again at the children of a command: at first, at most, and at most after the command
/// has ended. The system sends no signal when they begin, stop or end.
const LOOK_AGAIN: Duration = Duration::from_millis(10);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_LAST_PAUSE: Duration = Duration::from_millis(250);

/// The guard gets a new time whenever this part of the last one has passed.
const TELL_AFTER: u32 = 8;

/// Finding and killing the processes takes a while, and the next holder may begin at once. So the guard acts early: by
/// this part of the lease, and at most by this time.
const EARLY_PART: u32 = 10;
const EARLIEST: Duration = Duration::from_secs(1);

const PROTECTED: &str = "some processes of the command belong to another user, so only `su` or `sudo` can end them, and \
                         they may run on: start `storectl` as root or as that user";

/// A running command with all that it has started. They are killed when this is dropped, and by a [`Guard`].
pub(crate) struct Child<L> {
    process: tokio::process::Child,
    /// Says when the command may have stopped or ended.
    changes: tokio::signal::unix::Signal,
    /// `None` when all have ended.
    family: Option<Family>,
    guard: Guard,
    terminal: Option<Terminal>,
    /// Says how much longer this program holds its lock or shards without a renewal.
    time_left: L,
    /// The most that it has ever said.
    lease: Duration,
    /// Whether this program has told the command to end.
    is_signalled: bool,
    is_killed: bool,
}

/// How a command has ended. Each has its exit code, as a shell reports it.
pub(crate) enum Ended {
    Exited(i32),
    /// It has lost its right to run.
    Killed(i32),
}

/// Fails if there is no such program, so that a caller can find that out before it changes anything.
pub(crate) fn check(words: &[OsString]) -> Result<(), Failure> {
    let (program, path) = (split(words)?.0, std::env::var_os("PATH"));
    let runs = |file: &Path| file.is_file() && access(file, Access::EXEC_OK).is_ok();
    let is_found = match path {
        _ if program.as_encoded_bytes().contains(&b'/') => runs(program.as_ref()),
        Some(path) => std::env::split_paths(&path).any(|folder| runs(&folder.join(program))),
        // The system has a default.
        None => true,
    };
    if is_found { Ok(()) } else { Err(no_program(program)) }
}

impl<L: Fn() -> Duration> Child<L> {
    /// Starts a program with its arguments, and these variables in its environment.
    pub(crate) fn start(
        words: &[OsString],
        variables: &[(&str, String)],
        time_left: L,
    ) -> Result<Self, Failure> {
        let (program, arguments) = split(words)?;
        let mut command = Command::new(program);
        command.args(arguments).envs(variables.iter().cloned()).env(Family::variable(getpid()), "1");
        // In a group of its own, it can be killed with all processes that it has started.
        command.process_group(0);
        let terminal = Terminal::open();
        // A job in the background shouldn't stop only because a program like `ssh` reads all its input.
        if std::io::stdin().is_terminal() && !terminal.as_ref().is_some_and(Terminal::is_ours) {
            command.stdin(Stdio::null());
        }
        let (guard, changes) =
            (Guard::start().map_err(not_run)?, signal(SignalKind::child()).map_err(not_run)?);
        let process = command.spawn().map_err(|error| match error.kind() {
            ErrorKind::NotFound => no_program(program),
            _ => not_run(error),
        })?;
        let command = process.id().and_then(|id| Pid::from_raw(id as i32));
        let family = command.map(|command| Family::new(command, getpid()));
        let mut child = Child {
            process,
            changes,
            family,
            guard,
            terminal,
            time_left,
            lease: Duration::ZERO,
            is_signalled: false,
            is_killed: false,
        };
        child.tell_guard()?;
        Ok(child)
    }

    /// Waits for its end, and for all processes that it has started. This has to be awaited most of the time, or the
    /// guard kills them.
    pub(crate) async fn wait(&mut self) -> Result<Ended, Failure> {
        let mut pause = LOOK_AGAIN;
        let ended = loop {
            if let Some(ended) = self.process.try_wait().map_err(not_run)? {
                break ended;
            }
            let (members, stopped_by) = (self.members(), self.stopped_by());
            // The guard stops them before it kills them, but says so first.
            if !self.tell_guard()?.is_zero() && !self.is_killed {
                self.share_terminal(&members, stopped_by);
            }
            self.pause(&mut pause, LONGEST_PAUSE).await?;
        };
        if let Some(terminal) = self.terminal.as_mut().filter(|it| it.borrower().is_some()) {
            terminal.take_back(ended.signal().is_some());
            // Ctrl-C has reached only the group that had the terminal.
            if ended.signal() == Some(Signal::INT.as_raw()) && !self.is_signalled {
                terminal.send_to_own_group(Signal::INT);
            }
        }
        pause = LOOK_AGAIN;
        while let Some(family) = &mut self.family {
            // As the first process of a container, this program inherits them, and has to collect their exit codes.
            while let Ok(Some(_)) = waitpgid(family.command, WaitOptions::NOHANG) {}
            match family.members().is_empty() {
                true => self.family = None,
                false => self.pause(&mut pause, LONGEST_LAST_PAUSE).await?,
            }
        }
        self.tell_guard()?;
        let code = ended.code().or(ended.signal().map(|signal| 128 + signal)).unwrap_or(1);
        Ok(if self.is_killed { Ended::Killed(code) } else { Ended::Exited(code) })
    }

    /// Waits a little longer than the last time, or until the command stops or ends.
    async fn pause(&mut self, pause: &mut Duration, longest: Duration) -> Result<(), Failure> {
        let left = self.tell_guard()?;
        *pause = (*pause + *pause / 4).min(longest);
        match &mut self.family {
            Some(family) if self.is_killed => _ = family.kill(),
            _ => *pause = (*pause).min(left / TELL_AFTER).max(LOOK_AGAIN),
        }
        let _no_change = tokio::time::timeout(*pause, self.changes.recv()).await;
        Ok(())
    }

    fn members(&mut self) -> Members {
        self.family.as_mut().map(Family::members).unwrap_or_default()
    }

    /// The signal that has stopped the command, if it is stopped.
    fn stopped_by(&self) -> Option<Signal> {
        let options = WaitIdOptions::STOPPED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        let status = waitid(WaitId::Pid(self.family.as_ref()?.command), options).ok()??;
        Signal::from_named_raw(status.stopping_signal()?)
    }

    /// Lends the terminal to the processes that need it, and takes it back when they have ended or are suspended.
    fn share_terminal(&mut self, members: &Members, stopped_by: Option<Signal>) {
        let (Some(terminal), Some(family)) = (&mut self.terminal, &self.family) else { return };
        if terminal.borrower().is_some_and(|group| group != family.command && !members.has_group(group)) {
            terminal.take_back(false);
        }
        match stopped_by {
            Some(Signal::TTIN | Signal::TTOU) => terminal.lend(family.command),
            // Ctrl-Z has reached only the group that had the terminal.
            Some(_) if terminal.borrower().is_some() => {
                terminal.take_back(false);
                terminal.send_to_own_group(Signal::TSTP);
            }
            Some(_) => {}
            None => members.waiting_for_terminal(family.command).into_iter().for_each(|it| terminal.lend(it)),
        }
    }

    /// Returns how much longer the guard lets the command run.
    fn tell_guard(&mut self) -> Result<Duration, Failure> {
        // The clock comes first, because this process may be paused at any point.
        let (now, left) = (lease_clock(), (self.time_left)());
        self.lease = self.lease.max(left);
        let left = left.saturating_sub((self.lease / EARLY_PART).min(EARLIEST));
        self.is_killed |= self.guard.has_killed();
        if let Some(family) = self.family.as_ref().filter(|_| !self.is_killed)
            && self.guard.allow(family, now + left).is_err()
        {
            self.is_killed = self.guard.has_killed();
            self.guard = Guard::start().map_err(not_run)?;
            self.guard.allow(family, now + left).map_err(not_run)?;
        }
        Ok(left)
    }

    pub(crate) fn is_killed(&self) -> bool {
        self.is_killed
    }

    pub(crate) fn kill(&mut self) {
        self.is_killed = true;
        if self.family.as_mut().is_some_and(|family| !family.kill()) {
            notice(TOOL, PROTECTED);
        }
    }

    /// Passes a signal on. Those that end a program go to all processes that the command has started.
    ///
    /// Ctrl-Z suspends this program, too. The command goes on afterwards only if it still has its right to run.
    pub(crate) fn send(&mut self, signal: Signal) {
        match signal {
            Signal::TSTP => {
                self.members().send(Signal::STOP);
                self.terminal.iter_mut().for_each(|terminal| terminal.take_back(false));
                suspend();
            }
            Signal::USR1 | Signal::USR2 => {
                let _may_have_ended = self.family.as_ref().map(|it| kill_process(it.command, signal));
                return;
            }
            signal => {
                self.is_signalled = true;
                self.members().send(signal);
            }
        }
        // A process that is stopped handles no signal.
        if !(self.time_left)().is_zero() {
            self.members().send(Signal::CONT);
        }
    }
}

impl<L> Drop for Child<L> {
    fn drop(&mut self) {
        self.family.iter_mut().for_each(|family| _ = family.kill());
    }
}

/// Ends this program with the exit code of a command.
pub(crate) fn exit_as(code: i32) -> Result<(), Failure> {
    match code {
        0 => Ok(()),
        code => std::process::exit(code),
    }
}

/// The signals that are passed on to a command.
pub(crate) struct Signals(Vec<(tokio::signal::unix::Signal, Signal)>);

impl Signals {
    /// Catches them from now on, except those that this program was started to ignore, as with `nohup`.
    pub(crate) fn caught() -> Result<Self, Failure> {
        let ignored = Stat::from_file("/proc/self/stat").map_or(0, |stat| stat.sigignore);
        let all =
            [Signal::INT, Signal::TERM, Signal::HUP, Signal::QUIT, Signal::TSTP, Signal::USR1, Signal::USR2]
                .into_iter();
        let caught = all.filter(|each| ignored >> (each.as_raw() - 1) & 1 == 0);
        caught
            .map(|each| Ok((signal(SignalKind::from_raw(each.as_raw())).map_err(not_run)?, each)))
            .collect::<Result<_, _>>()
            .map(Signals)
    }

    /// The next one that this program gets.
    pub(crate) async fn next(&mut self) -> Signal {
        poll_fn(|context| {
            let mut all = self.0.iter_mut();
            let got =
                all.find_map(|(caught, signal)| caught.poll_recv(context).is_ready().then_some(*signal));
            got.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// Waits for something while no command runs; `None` if a signal ends this program first.
    pub(crate) async fn unless_stopped<T>(&mut self, waiting: impl Future<Output = T>) -> Option<T> {
        let mut waiting = std::pin::pin!(waiting);
        loop {
            tokio::select! {
                result = &mut waiting => return Some(result),
                signal = self.next() => match signal {
                    Signal::TSTP => suspend(),
                    Signal::USR1 | Signal::USR2 => {}
                    _ => return None,
                }
            }
        }
    }
}

/// Suspends this program until it gets `SIGCONT`, as Ctrl-Z does without a handler.
fn suspend() {
    let _continued = kill_process(getpid(), Signal::STOP);
}

/// The program and its arguments.
fn split(words: &[OsString]) -> Result<(&OsString, &[OsString]), Failure> {
    words.split_first().ok_or_else(|| Failure::new(Exit::Usage, "give a command"))
}

fn no_program(program: &OsString) -> Failure {
    let name = program.display();
    let why = match Path::new(program).is_file() {
        true => format!(
            "nothing was run: make {name} executable with `chmod +x`, and give its path, as in ./worker.sh"
        ),
        false => format!("there is no program {name}, so nothing was run"),
    };
    Failure::new(Exit::Usage, why)
}

fn not_run(error: std::io::Error) -> Failure {
    Failure::new(Exit::Usage, format!("can't run the command: {error}"))
}
