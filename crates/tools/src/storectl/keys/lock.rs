//! `storectl lock`: runs a command while holding a lock.

use super::locks::held_by;
use super::transact::words::quoted;
use crate::cli::key::Key;
use crate::cli::options::must_store;
use crate::cli::{Exit, Failure, notice};
use crate::storectl::TOOL;
use crate::storectl::shared::child::{Child, Ended, Signals, exit_as};
use crate::storectl::shared::target::Target;
use bytes::Bytes;
use clap::Args;
use std::ffi::OsString;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};
use thrifty_client::client::{Client, ClientError, LockOptions};
use thrifty_core::record::ttl::{Ttl, duration_ms};
use thrifty_wire::text;
use tokio::time::timeout;

/// It says that it waits after this time.
const SAY_AFTER: Duration = Duration::from_millis(200);

/// How long a message waits for the name of the holder.
const NAME_WITHIN: Duration = Duration::from_secs(2);

#[derive(Args)]
#[command(after_help = "\
Examples:
  storectl lock nightly-backup -- ./backup.sh
  storectl lock --no-wait report -- make report         don't run it if another machine does
  storectl lock --wait 30s report -- make report        nor if it isn't free within 30 s
  storectl lock --holders 3 builds -- make              up to three at once
  storectl lock --no-wait --keep 5m daily -- ./daily.sh   for cron on each machine: it runs on one of them
  storectl lock --ttl 1m report -- sh -c 'make report && make mail'

Waiters get the lock in the order of their arrival; `storectl locks` shows them.

It holds the lock until the command and all that it has started have ended, and ends with the command's exit code. If
the lock is lost, it kills all of them, and ends with code 4. A second process does that if `storectl` itself is
killed or paused. Children of su, runuser and sudo count, but other daemons that leave the session, as with setsid,
don't. The command may ask questions on the terminal.

If the whole machine pauses, another command may start after --ttl, before this one is killed. If that would do harm,
use $THRIFTY_LOCK_TOKEN, a number that grows with each holder of the lock: send it to whatever the command changes,
and refuse lower numbers there. To protect keys of the ring, write them with
`storectl transact`, and begin its input with the line in $THRIFTY_LOCK_CONDITION.")]
pub(crate) struct Lock {
    #[command(flatten)]
    key: Key,

    /// How long others have to wait if this program dies: seconds, or a number and a unit, at least 500ms
    #[arg(long, value_name = "TIME", default_value = "10s")]
    ttl: Ttl,

    /// A text about this holder, which others see [default: its host and process id]
    #[arg(long, value_name = "TEXT")]
    text: Option<String>,

    /// If another one holds the lock, don't wait: end with code 4, without running the command
    #[arg(long)]
    no_wait: bool,

    /// Wait at most this long for the lock, and then end like --no-wait
    #[arg(long, value_name = "TIME", value_parser = time, conflicts_with = "no_wait")]
    wait: Option<Duration>,

    /// Let up to so many hold it at once: 1 to 100
    #[arg(long, value_name = "COUNT", default_value = "1", value_parser = clap::value_parser!(u8).range(1..=100))]
    holders: u8,

    /// If the command succeeds, keep the lock until this long after its start. It doesn't wait for that
    #[arg(long, value_name = "TIME", value_parser = time)]
    keep: Option<Duration>,

    /// The command and its arguments. It finds the fencing token in `THRIFTY_LOCK_TOKEN`
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// A time that may be zero.
fn time(text: &str) -> Result<Duration, String> {
    let time = duration_ms(text).map(Duration::from_millis).filter(|time| *time <= Ttl::MOST);
    time.ok_or_else(|| "give seconds, or a number and a unit as in 30s or 5m".into())
}

fn not_kept(error: ClientError) -> Failure {
    let Failure { exit, message } = match error {
        ClientError::ConditionNotMet(_) => Failure::new(Exit::Conflict, "it was broken or deleted"),
        error => error.into(),
    };
    let why = text::of_step(message);
    Failure::new(
        exit,
        format!("the command has succeeded, but the lock was not kept, so it may run again: {why}"),
    )
}

fn host_and_process() -> String {
    format!("{}, process {}", rustix::system::uname().nodename().to_string_lossy(), std::process::id())
}

impl Lock {
    /// Takes the lock, and says so if it has to wait.
    async fn take(
        &self,
        client: &Arc<Client>,
        key: Bytes,
        signals: &mut Signals,
    ) -> Result<thrifty_client::client::Lock, Failure> {
        let (name, began) = (text::escape(&key), Instant::now());
        let text = self.text.clone().unwrap_or_else(host_and_process);
        let options = LockOptions::default().text(text).holders(self.holders.into());
        let wait = if self.no_wait { Duration::ZERO } else { self.wait.unwrap_or(Duration::MAX) };
        let holder = async || match timeout(NAME_WITHIN, client.lock_holder(key.clone())).await {
            _ if self.holders > 1 => format!(" (all {} of it)", self.holders),
            Ok(Ok(Some(holder))) => held_by(&holder),
            _ => String::new(),
        };
        let is_stopped = AtomicBool::new(false);
        let stop = async {
            signals.unless_stopped(std::future::pending::<()>()).await;
            is_stopped.store(true, Relaxed);
        };
        let mut taking = pin!(client.lock_unless(key.clone(), self.ttl, options.wait(wait), stop));
        let taken = match timeout(SAY_AFTER, &mut taking).await {
            Ok(taken) => taken,
            Err(_elapsed) => {
                let say = async {
                    if !wait.is_zero() {
                        notice(TOOL, &format!("waiting for the lock \"{name}\"{}", holder().await));
                    }
                    std::future::pending().await
                };
                tokio::select! {
                    taken = taking => taken,
                    never = say => never,
                }
            }
        };
        match taken? {
            Some(lock) => Ok(lock),
            None if is_stopped.load(Relaxed) => {
                Err(Failure::new(Exit::Unavailable, "stopped while it waited for the lock"))
            }
            None => {
                let still =
                    if wait.is_zero() { String::new() } else { format!(" after {:.1?}", began.elapsed()) };
                let held = format!("another one holds the lock \"{name}\"{}{still}", holder().await);
                Err(Failure::new(Exit::Conflict, format!("{held}, so the command was not run")))
            }
        }
    }

    /// Takes the lock, runs the command, and ends with its exit code.
    pub(crate) async fn run(&self, target: &Target) -> Result<(), Failure> {
        let key = self.key.bytes()?;
        let client = Arc::new(must_store(target.client().await?)?);
        let mut signals = Signals::caught()?;
        let lock = self.take(&client, key, &mut signals).await?;
        let variables = [
            ("THRIFTY_LOCK_TOKEN", lock.token().to_string()),
            ("THRIFTY_LOCK_CONDITION", format!("if value {} {}", quoted(lock.key()), quoted(lock.value()))),
        ];
        let began = Instant::now();
        let code = self.supervise(&lock, &variables, &mut signals).await;
        let left =
            self.keep.filter(|_| matches!(code, Ok(0))).map(|keep| keep.saturating_sub(began.elapsed()));
        match left.and_then(|left| Ttl::from_ms(left.as_micros().div_ceil(1000) as u64).ok()) {
            Some(left) => lock.leave_for(left).await.map_err(not_kept)?,
            None => lock.release().await,
        }
        exit_as(code?)
    }

    async fn supervise(
        &self,
        lock: &thrifty_client::client::Lock,
        variables: &[(&str, String)],
        signals: &mut Signals,
    ) -> Result<i32, Failure> {
        let mut child = Child::start(&self.command, variables, || lock.time_left())?;
        loop {
            tokio::select! {
                ended = child.wait() => return match ended? {
                    Ended::Exited(code) => Ok(code),
                    Ended::Killed(_) => {
                        Err(Failure::new(Exit::Conflict, "the lock was lost, so the command was killed"))
                    }
                },
                () = lock.lost(), if !child.is_killed() => child.kill(),
                signal = signals.next() => child.send(signal),
            }
        }
    }
}
