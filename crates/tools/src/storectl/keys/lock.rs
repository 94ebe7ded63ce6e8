//! `storectl lock`: runs a command while holding a lock.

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
use std::sync::Arc;
use thrifty_client::client::Client;
use thrifty_core::record::ttl::Ttl;
use thrifty_wire::text;

#[derive(Args)]
#[command(after_help = "\
Examples:
  storectl lock nightly-backup -- ./backup.sh
  storectl lock --no-wait report -- make report         don't run it if another machine does
  storectl lock --ttl 1m report -- sh -c 'make report && make mail'
  storectl lock --text \"$HOSTNAME\" report -- make report   tell those who wait where it runs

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
    async fn take(&self, client: &Arc<Client>, key: Bytes) -> Result<thrifty_client::client::Lock, Failure> {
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
        let mut signals = Signals::caught()?;
        let lock = signals.unless_stopped(self.take(&client, key.clone())).await;
        let lock =
            lock.ok_or_else(|| Failure::new(Exit::Unavailable, "stopped while it waited for the lock"))??;
        let variables = [
            ("THRIFTY_LOCK_TOKEN", lock.token().to_string()),
            ("THRIFTY_LOCK_CONDITION", format!("if value {} {}", quoted(&key), quoted(lock.value()))),
        ];
        let code = self.supervise(&lock, &variables, &mut signals).await;
        lock.release().await;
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
