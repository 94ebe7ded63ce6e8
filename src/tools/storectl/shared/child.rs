//! A command that may only run while this program holds a lock or shards.

use crate::cli::{Exit, Failure};
use rustix::fs::{Access, access};
use rustix::process::{
    Pid, Signal, WaitOptions, getpid, kill_process, kill_process_group, test_kill_process_group, waitpgid,
};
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

/// How often this program looks whether a process group has ended. The system sends no signal for that.
const LOOK_AGAIN: Duration = Duration::from_millis(10);

/// A running command. It is killed when this is dropped.
pub(crate) struct Child {
    process: tokio::process::Child,
    /// Its process group, which lasts as long as anything that it has started.
    group: Option<Pid>,
}

impl Child {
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

    /// Starts a program with its arguments, and these variables in its environment.
    pub(crate) fn start(words: &[OsString], variables: &[(&str, String)]) -> Result<Self, Failure> {
        let (program, arguments) = split(words)?;
        let mut command = Command::new(program);
        command.args(arguments).envs(variables.iter().cloned()).kill_on_drop(true);
        // In a group of its own, it can be killed with all processes that it has started. But such a group would be
        // suspended when it reads from the terminal.
        command.process_group(0);
        if std::io::stdin().is_terminal() {
            command.stdin(Stdio::null());
        }
        let process = command.spawn().map_err(|error| match error.kind() {
            ErrorKind::NotFound => no_program(program),
            _ => not_run(error),
        })?;
        Ok(Child { group: process.id().and_then(|id| Pid::from_raw(id as i32)), process })
    }

    /// Waits for its end. Returns its exit code, as a shell reports it.
    pub(crate) async fn wait(&mut self) -> Result<i32, Failure> {
        let ended = self.process.wait().await.map_err(not_run)?;
        Ok(ended.code().or(ended.signal().map(|signal| 128 + signal)).unwrap_or(1))
    }

    /// Waits for its end, and then for all processes that it has started.
    pub(crate) async fn wait_for_all(&mut self) -> Result<i32, Failure> {
        let code = self.wait().await?;
        while let Some(group) = self.group.filter(|group| test_kill_process_group(*group).is_ok()) {
            // As the first process of a container, this program inherits them, and has to collect their exit codes.
            let _usually_not_ours = waitpgid(group, WaitOptions::NOHANG);
            tokio::time::sleep(LOOK_AGAIN).await;
        }
        Ok(code)
    }

    /// Sends a signal to the command and all processes that it has started.
    pub(crate) fn send(&self, signal: Signal) {
        let _may_have_ended = self.group.map(|group| kill_process_group(group, signal));
    }

    /// Suspends the command and this program, as Ctrl-Z would. What this program holds may expire meanwhile, so the
    /// command goes on only if `is_held` says so afterwards.
    pub(crate) fn suspend(&self, is_held: impl FnOnce() -> bool) {
        self.send(Signal::STOP);
        suspend();
        if is_held() {
            self.send(Signal::CONT);
        }
    }
}

/// Ends this program with the exit code of a command.
pub(crate) fn exit_as(code: i32) -> Result<(), Failure> {
    match code {
        0 => Ok(()),
        code => std::process::exit(code),
    }
}

/// The signals that end or suspend a program. Uncaught, they would leave the command running without its right.
pub(crate) struct Signals(Vec<(tokio::signal::unix::Signal, Signal)>);

impl Signals {
    /// Catches them from now on, except those that this program was started to ignore, as with `nohup`.
    pub(crate) fn caught() -> Result<Self, Failure> {
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
        let ignored = ignored.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or_default();
        let all = [Signal::INT, Signal::TERM, Signal::HUP, Signal::QUIT, Signal::TSTP].into_iter();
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
