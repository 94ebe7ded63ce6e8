//! `storectl group run`: runs a command for the shards of a worker, and restarts it when they change.

use crate::cli::{Exit, Failure, duration, notice};
use crate::storectl::TOOL;
use crate::storectl::shared::child::{Child, Ended, Signals, check, exit_as};
use clap::Args;
use futures_util::future::{select, select_all};
use rustix::process::Signal;
use std::ffi::OsString;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;
use thrifty_client::client::{Client, Group, GroupOptions, GroupTable, Hold, WorkerState};
use thrifty_core::group::{LEAST_LEASE, LONGEST_TIME};
use thrifty_wire::text::counted;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// The command starts when no further shard has come for this long, plus the time of a read. They come from several
/// workers, one after another.
const SETTLED: Duration = Duration::from_millis(50);

const LOST: &str = "the lease is lost, so the command is killed: it took longer than --handover to end, `storectl` was \
                    paused, or no node could renew the lease (see `storectl status`)";

#[derive(Args)]
#[command(after_help = "\
Examples:
  storectl group run billing --name \"$HOSTNAME\" -- ./worker.sh
  storectl group run cron --shards 1 --name \"$HOSTNAME\" -- ./scheduler     only the leader runs it

The command runs while the worker has shards, and finds them in its environment:
  THRIFTY_SHARDS        their numbers, with spaces between them
  THRIFTY_SHARD_TOKENS  the fencing token of each, in the same order
  THRIFTY_SHARD_COUNT   the number of the group's shards, 2^k. The shard of a key is the first k bits of its MD5
  THRIFTY_SHARD_CLAIMS  for `storectl transact`: the line `if value ${THRIFTY_SHARD_CLAIMS}NUMBER TOKEN` makes it
                        fail unless this worker still holds that shard

When the shards change, the command and all that it has started get SIGTERM. The shards move when all of these have
ended, and the command starts again with the new ones. If they end by themselves, or after a signal to `storectl`,
the worker leaves, and `storectl` ends with the command's exit code. If the lease is lost, they are killed. That
also happens one lease after --handover is over.

If `storectl` itself is killed, or is paused until the lease ends, a second process kills the command. Children of su,
runuser and sudo count as its own, but other daemons that leave the session, as with setsid, don't. SIGUSR1 and
SIGUSR2 are passed on.")]
pub(crate) struct Run {
    /// The name of the group
    group: String,

    /// The name of this worker. Each one needs its own
    #[arg(long)]
    name: String,

    /// Where others reach this worker
    #[arg(long, default_value = "", hide_default_value = true)]
    address: String,

    /// A label, for others to read; may be repeated
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = label)]
    labels: Vec<(String, String)>,

    /// Its share of the shards, relative to the other workers
    #[arg(long, default_value_t = 1)]
    weight: u32,

    /// The number of the group's shards: a power of two up to 4096. The first worker decides it; 256 by default
    #[arg(long, value_name = "NUMBER")]
    shards: Option<u32>,

    /// How long others wait for its shards if it dies
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = lease)]
    lease: Duration,

    /// How long its shards wait for a worker of its name, after it has left or died
    #[arg(long, value_name = "TIME", default_value = "0", value_parser = time)]
    grace: Duration,

    /// How long the command may take to end when a shard has to move. Then the worker loses its lease
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = time)]
    handover: Duration,

    /// The command and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

fn label(text: &str) -> Result<(String, String), &'static str> {
    text.split_once('=').map(|(key, value)| (key.into(), value.into())).ok_or("write KEY=VALUE")
}

fn time(text: &str) -> Result<Duration, String> {
    duration::between(text, Duration::ZERO, LONGEST_TIME)
}

fn lease(text: &str) -> Result<Duration, String> {
    let advice = "write from 1 to 3600 seconds, or a number and a unit: for example 2.5, 10s or 5m";
    duration::between(text, LEAST_LEASE, LONGEST_TIME).map_err(|_with_shorter_examples| advice.into())
}

impl Run {
    pub(super) async fn run(&self, client: &Arc<Client>) -> Result<(), Failure> {
        // Otherwise a mistake would leave a group behind.
        check(&self.command)?;
        let (mut signals, (gains, mut gained)) = (Signals::caught()?, watch::channel(()));
        let options = self.options().run(move |_| {
            gains.send_replace(());
            ready(Ok::<_, !>(()))
        });
        let group = signals.unless_stopped(client.group(&self.group, options)).await;
        let mut group =
            group.ok_or_else(|| Failure::new(Exit::Unavailable, "stopped before it had joined"))??;
        let code = tokio::select! {
            error = group.failed() => Err(error.into()),
            code = self.work(client, &mut group, &mut signals, &mut gained) => code,
        };
        group.leave().await;
        exit_as(code?)
    }

    fn options(&self) -> GroupOptions {
        let options = GroupOptions::new(&self.name).address(&self.address).weight(self.weight);
        let options = options.lease(self.lease).grace(self.grace).handover(self.handover);
        let options = self.shards.into_iter().fold(options, GroupOptions::shards);
        self.labels.iter().fold(options, |options, (key, value)| options.label(key, value))
    }

    /// Waits while further shards are likely to come.
    async fn settle(&self, client: &Client, gained: &mut watch::Receiver<()>) {
        loop {
            let asked = Instant::now();
            let table = client.group_table(&self.group).await;
            let is_granting = matches!(table, Ok(Some(table)) if is_granting(&table));
            let has_gained = matches!(timeout(SETTLED + asked.elapsed(), gained.changed()).await, Ok(Ok(())));
            if !is_granting && !has_gained {
                return;
            }
        }
    }

    /// Runs the command again and again. Returns its last exit code.
    async fn work(
        &self,
        client: &Client,
        group: &mut Group,
        signals: &mut Signals,
        gained: &mut watch::Receiver<()>,
    ) -> Result<i32, Failure> {
        loop {
            if signals.unless_stopped(self.settle(client, gained)).await.is_none() {
                return Ok(0);
            }
            let holds: Vec<_> = group.shards().iter().filter_map(|shard| shard.hold()).collect();
            notice(TOOL, &format!("{} holds {}", self.name, counted(holds.len(), "shard")));
            let Some(first) = holds.first() else {
                match signals.unless_stopped(gained.changed()).await {
                    Some(_gained) => continue,
                    None => return Ok(0),
                }
            };
            let each = |number: fn(&Hold) -> u64| {
                holds.iter().map(|it| number(it).to_string()).collect::<Vec<_>>().join(" ")
            };
            let variables = [
                ("THRIFTY_SHARDS", each(|it| it.number().into())),
                ("THRIFTY_SHARD_TOKENS", each(|it| it.token())),
                ("THRIFTY_SHARD_COUNT", group.shard_count().to_string()),
                ("THRIFTY_SHARD_CLAIMS", first.claims().into()),
            ];
            let child = Child::start(&self.command, &variables, || first.time_left())?;
            if let Some(code) = supervise(child, group, &holds, signals, gained).await? {
                return Ok(code);
            }
        }
    }
}

/// Whether some shards have no holder only because one step grants a limited number, as in a new group.
fn is_granting(table: &GroupTable) -> bool {
    let has = |state| table.workers().any(|worker| worker.state == state);
    has(WorkerState::Active)
        && !has(WorkerState::Away)
        && (0..table.shards()).any(|shard| table.holder(shard).is_none())
}

/// Waits until the command and all that it has started have ended. Returns its exit code, unless it has to start again.
async fn supervise(
    mut child: Child<impl Fn() -> Duration>,
    group: &mut Group,
    holds: &[Hold],
    signals: &mut Signals,
    gained: &mut watch::Receiver<()>,
) -> Result<Option<i32>, Failure> {
    let revoked = select_all(holds.iter().map(|hold| Box::pin(hold.revoked())));
    let mut changed = select(revoked, Box::pin(gained.changed()));
    let mut lost = select_all(holds.iter().map(|hold| Box::pin(hold.lost())));
    let (mut restarts, mut stops) = (false, false);
    loop {
        tokio::select! {
            biased;
            _ = &mut lost, if !child.is_killed() => child.kill(),
            ended = child.wait() => return Ok(match ended? {
                Ended::Killed(code) => {
                    notice(TOOL, LOST);
                    stops.then_some(code)
                }
                Ended::Exited(code) => (stops || !restarts).then_some(code),
            }),
            signal = signals.next() => match signal {
                Signal::TSTP | Signal::USR1 | Signal::USR2 => child.send(signal),
                signal => {
                    stops = true;
                    group.begin_to_leave();
                    child.send(signal);
                }
            },
            _ = &mut changed, if !restarts && !stops => {
                restarts = true;
                child.send(Signal::TERM);
            }
        }
    }
}
