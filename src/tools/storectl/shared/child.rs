//! A command that may only run while this program holds a lock or shards.

use super::family::Family;
use super::guard::Guard;
use crate::cli::{Exit, Failure};
use crate::client::lease_clock;
use rustix::fs::{Access, access};
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, waitpgid};
use std::ffi::OsString;
use std::future::poll_fn;
use std::io::{ErrorKind, IsTerminal};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Stdio;
use std::task::Poll;
use std::time::Duration;
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};

/// How soon this program looks again whether the children of a command have ended, at first and at most. The system
/// sends no signal for that.
const LOOK_AGAIN: Duration = Duration::from_millis(10);
const LONGEST_PAUSE: Duration = Duration::from_millis(250);

/// The guard gets a new time whenever this part of the last one has passed.
const TELL_AFTER: u32 = 8;

/// A running command with all that it has started. They are killed when this is dropped, and by a [`Guard`].
pub(crate) struct Child<L> {
    process: tokio::process::Child,
    /// `None` when all have ended.
    family: Option<Family>,
    guard: Guard,
    /// Says how much longer this program holds its lock or shards without a renewal.
    time_left: L,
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
        // In a group of its own, it can be killed with all processes that it has started. But such a group would be
        // suspended when it reads from the terminal.
        command.process_group(0);
        if std::io::stdin().is_terminal() {
            command.stdin(Stdio::null());
        }
        let guard = Guard::start().map_err(not_run)?;
        let process = command.spawn().map_err(|error| match error.kind() {
            ErrorKind::NotFound => no_program(program),
            _ => not_run(error),
        })?;
        let command = process.id().and_then(|id| Pid::from_raw(id as i32));
        let family = command.map(|command| Family { command, parent: getpid() });
        let mut child = Child { process, family, guard, time_left, is_killed: false };
        child.tell_guard()?;
        Ok(child)
    }

    /// Waits for its end, and for all processes that it has started. This has to be awaited most of the time, or the
    /// guard kills them.
    pub(crate) async fn wait(&mut self) -> Result<Ended, Failure> {
        let ended = loop {
            let pause = (self.tell_guard()? / TELL_AFTER).max(LOOK_AGAIN);
            if let Ok(ended) = tokio::time::timeout(pause, self.process.wait()).await {
                break ended.map_err(not_run)?;
            }
        };
        let mut pause = LOOK_AGAIN;
        while let Some(family) = self.family {
            // As the first process of a container, this program inherits them, and has to collect their exit codes.
            while let Ok(Some(_)) = waitpgid(family.command, WaitOptions::NOHANG) {}
            if !family.runs() {
                break;
            }
            if self.is_killed {
                family.send(Signal::KILL);
            }
            pause = (pause + pause / 4).min(self.tell_guard()? / TELL_AFTER).clamp(LOOK_AGAIN, LONGEST_PAUSE);
            tokio::time::sleep(pause).await;
        }
        self.family = None;
        let code = ended.code().or(ended.signal().map(|signal| 128 + signal)).unwrap_or(1);
        Ok(if self.is_killed || self.guard.has_killed() { Ended::Killed(code) } else { Ended::Exited(code) })
    }

    /// Returns the time that is left.
    fn tell_guard(&mut self) -> Result<Duration, Failure> {
        // The clock comes first, because this process may be paused at any point.
        let (now, left) = (lease_clock(), (self.time_left)());
        self.is_killed |= self.guard.has_killed();
        if let Some(family) = self.family.filter(|_| !self.is_killed)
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
        self.send_to_all(Signal::KILL);
    }

    /// Passes a signal on. Those that end a program go to all processes that the command has started.
    ///
    /// Ctrl-Z suspends this program, too. The command goes on afterwards only if it still has its right to run.
    pub(crate) fn send(&self, signal: Signal) {
        match signal {
            Signal::TSTP => {
                self.send_to_all(Signal::STOP);
                suspend();
                if !(self.time_left)().is_zero() {
                    self.send_to_all(Signal::CONT);
                }
            }
            Signal::USR1 | Signal::USR2 => _ = self.family.map(|it| kill_process(it.command, signal)),
            signal => self.send_to_all(signal),
        }
    }
}

impl<L> Child<L> {
    fn send_to_all(&self, signal: Signal) {
        self.family.into_iter().for_each(|family| family.send(signal));
    }
}

impl<L> Drop for Child<L> {
    fn drop(&mut self) {
        self.send_to_all(Signal::KILL);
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
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
        let ignored = ignored.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or_default();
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
