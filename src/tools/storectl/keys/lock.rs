//! `storectl lock`: runs a command while holding a lock.

use super::transact::words::quoted;
use crate::Client;
use crate::cli::key::Key;
use crate::cli::options::must_store;
use crate::cli::{Exit, Failure, notice, text};
use crate::core::record::ttl::Ttl;
use crate::tools::storectl::TOOL;
use crate::tools::storectl::shared::target::Target;
use bytes::Bytes;
use clap::Args;
use rustix::process::{Pid, Signal, getpid, kill_process, kill_process_group};
use std::ffi::OsString;
use std::future::poll_fn;
use std::io::{ErrorKind, IsTerminal};
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::task::Poll;
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};

#[derive(Args)]
#[command(after_help = "\
Examples:
  storectl lock nightly-backup -- ./backup.sh
  storectl lock --no-wait report -- make report         don't run it if another machine does
  storectl lock --ttl 1m report -- sh -c 'make report && make mail'
  storectl lock --text \"$HOSTNAME\" report -- make report   tell those who wait where it runs

It ends with the exit code of the command. If the lock is lost, it kills the command, with all that the command
has started, and ends with code 4. The command can't read from the terminal.

If `storectl` itself is killed with `kill -9`, the command goes on, and another one may start after --ttl. If
that would do harm, use $THRIFTY_LOCK_TOKEN, a number that grows with each holder of the lock: send it to
whatever the command changes, and refuse lower numbers there. To protect keys of the ring, write them with
`storectl transact`, and begin its input with the line in $THRIFTY_LOCK_CONDITION.")]
pub(crate) struct Lock {
    #[command(flatten)]
    key: Key,

    /// How long others have to wait if this program dies: seconds, or a number and a unit, at least 500ms
    #[arg(long, value_name = "TIME", default_value = "10s")]
    ttl: Ttl,

    /// A text about this holder, such as its host. Others see it when they can't get the lock
    #[arg(long, value_name = "TEXT")]
    text: Option<String>,

    /// If another one holds the lock, don't wait: end with code 4, without running the command
    #[arg(long)]
    no_wait: bool,

    /// The command and its arguments. It finds the fencing token in `THRIFTY_LOCK_TOKEN`
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

impl Lock {
    /// Takes the lock, and says so if it has to wait.
    async fn take(&self, client: &Arc<Client>, key: Bytes) -> Result<crate::client::Lock, Failure> {
        let (name, own_text) = (text::escape(&key), self.text.as_deref().unwrap_or_default());
        if let Some(lock) = client.try_lock_with_text(key.clone(), self.ttl, own_text).await? {
            return Ok(lock);
        }
        let holder = match client.lock_holder(key.clone()).await {
            Ok(Some(holder)) if !holder.text.is_empty() => {
                format!(" (held by {})", text::escape(holder.text.as_bytes()))
            }
            _ => String::new(),
        };
        if self.no_wait {
            let message =
                format!("another one holds the lock \"{name}\"{holder}, so the command was not run");
            return Err(Failure::new(Exit::Conflict, message));
        }
        notice(TOOL, &format!("waiting for the lock \"{name}\"{holder}"));
        Ok(client.lock_with_text(key, self.ttl, own_text).await?)
    }

    /// Takes the lock, runs the command, and ends with its exit code.
    pub(crate) async fn run(&self, target: &Target) -> Result<(), Failure> {
        let key = self.key.bytes()?;
        let client = Arc::new(must_store(target.client().await?)?);
        // Without these, Ctrl-C or `kill` would end this program and leave the command running without a lock.
        let mut signals = Signals::caught().map_err(not_run)?;
        let mut taking = std::pin::pin!(self.take(&client, key.clone()));
        let lock = loop {
            tokio::select! {
                lock = &mut taking => break lock?,
                signal = signals.next() => match signal {
                    Signal::TSTP => suspend(),
                    _ => return Err(Failure::new(Exit::Unavailable, "stopped while it waited for the lock")),
                }
            }
        };
        let [program, arguments @ ..] = &self.command[..] else { return Ok(()) };
        let mut command = Command::new(program);
        command.args(arguments).env("THRIFTY_LOCK_TOKEN", lock.token().to_string()).kill_on_drop(true);
        command.env("THRIFTY_LOCK_CONDITION", format!("if value {} {}", quoted(&key), quoted(lock.value())));
        // In a group of its own, it can be killed with all processes that it has started. But such a group would be
        // suspended when it reads from the terminal.
        command.process_group(0);
        if std::io::stdin().is_terminal() {
            command.stdin(Stdio::null());
        }
        let mut child = match command.spawn() {
            Ok(child) => child,
            Err(error) => {
                lock.release().await;
                let name = program.display();
                return Err(match error.kind() {
                    ErrorKind::NotFound => {
                        Failure::new(Exit::Usage, format!("there is no program {name}, so nothing was run"))
                    }
                    _ => not_run(error),
                });
            }
        };
        let ended = loop {
            tokio::select! {
                ended = child.wait() => break ended.map_err(not_run)?,
                () = lock.lost() => {
                    send(&child, Signal::KILL);
                    let _has_ended = child.wait().await;
                    return Err(Failure::new(Exit::Conflict, "the lock was lost, so the command was killed"));
                }
                signal = signals.next() => match signal {
                    // The lock expires while this program is suspended. So the command must not run meanwhile.
                    Signal::TSTP => {
                        send(&child, Signal::STOP);
                        suspend();
                        if lock.is_held() {
                            send(&child, Signal::CONT);
                        }
                    }
                    signal => send(&child, signal),
                }
            }
        };
        lock.release().await;
        match code(ended) {
            0 => Ok(()),
            code => std::process::exit(code),
        }
    }
}

/// The signals that end or suspend a program.
struct Signals(Vec<(tokio::signal::unix::Signal, Signal)>);

impl Signals {
    /// Catches them from now on, except those that this program was started to ignore, as with `nohup`.
    fn caught() -> std::io::Result<Self> {
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
        let ignored = ignored.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or_default();
        let all = [Signal::INT, Signal::TERM, Signal::HUP, Signal::QUIT, Signal::TSTP].into_iter();
        let caught = all.filter(|each| ignored >> (each.as_raw() - 1) & 1 == 0);
        caught
            .map(|each| Ok((signal(SignalKind::from_raw(each.as_raw()))?, each)))
            .collect::<Result<_, _>>()
            .map(Signals)
    }

    /// The next one that this program gets.
    async fn next(&mut self) -> Signal {
        poll_fn(|context| {
            let mut all = self.0.iter_mut();
            let got =
                all.find_map(|(caught, signal)| caught.poll_recv(context).is_ready().then_some(*signal));
            got.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// Suspends this program until it gets `SIGCONT`, as Ctrl-Z does without a handler.
fn suspend() {
    let _continued = kill_process(getpid(), Signal::STOP);
}

fn not_run(error: std::io::Error) -> Failure {
    Failure::new(Exit::Usage, format!("can't run the command: {error}"))
}

/// Sends a signal to the command and all processes that it has started.
fn send(child: &Child, signal: Signal) {
    let id = child.id().and_then(|id| Pid::from_raw(id as i32));
    let _may_have_ended = id.map(|id| kill_process_group(id, signal));
}

/// The exit code of a command, as a shell reports it.
fn code(ended: ExitStatus) -> i32 {
    ended.code().or(ended.signal().map(|signal| 128 + signal)).unwrap_or(1)
}
