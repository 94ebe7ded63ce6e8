//! `storectl group`: shows and removes groups, drains workers, and makes any program a worker.

mod run;

use super::TOOL;
use super::shared::target::Target;
use crate::cli::key::Key;
use crate::cli::options::must_store;
use crate::cli::{self, Exit, Failure, notice};
use clap::Subcommand;
use comfy_table::{Table, presets};
use std::sync::Arc;
use thrifty_client::client::{Client, GroupSummary, GroupTable, WorkerState};
use thrifty_report::json::groups as told;
use thrifty_wire::text::counted;

/// The most failing shards that `show` names.
const LISTED_SHARDS: usize = 16;

#[derive(Subcommand)]
#[command(after_help = "\
Examples:
  storectl group run billing --name \"$HOSTNAME\" -- ./worker.sh
  storectl group show billing
  storectl group owner billing customer-42
  storectl group drain billing pod-7
  storectl group rm billing

Exit codes: 0 ok, 1 no such group or worker, 2 wrong usage, 3 the ring doesn't answer or the key has no owner now,
4 refused, 5 outcome unknown.")]
pub(crate) enum GroupCommand {
    /// List the groups
    #[command(visible_alias = "list")]
    Ls {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// List the workers of a group, and how many shards each holds
    Show {
        /// The name of the group
        group: String,
        /// Print JSON, which also has the numbers of the shards
        #[arg(long)]
        json: bool,
    },
    /// Print the name of the worker that has a key
    Owner {
        /// The name of the group
        group: String,
        #[command(flatten)]
        key: Key,
        /// Print JSON, which also has its address, the shard and the token
        #[arg(long)]
        json: bool,
    },
    /// Make a worker give all its shards away until it is restarted, and wait for that
    Drain {
        /// The name of the group
        group: String,
        /// The name of the worker. If it is away, its shards wait no longer for it
        worker: String,
        /// Let a drained worker have shards again
        #[arg(long)]
        undo: bool,
    },
    /// Remove a group that has no workers. The keys that they have written stay
    ///
    /// Thousands of shards on slow disks may need a longer --timeout.
    #[command(visible_alias = "remove")]
    Rm {
        /// The name of the group
        group: String,
        /// If a disk has lost the group's state: confirm that all its workers are stopped
        #[arg(long)]
        force: bool,
    },
    /// Join a group as a worker, and run a command for the shards that it gets
    Run(run::Run),
}

impl GroupCommand {
    pub(crate) async fn run(&self, target: &Target) -> Result<(), Failure> {
        let client = Arc::new(must_store(target.client().await?)?);
        match self {
            GroupCommand::Ls { json: true } => cli::print(told::list(&client.groups().await?)),
            GroupCommand::Ls { json: false } => ls(&client).await,
            GroupCommand::Show { group, json: true } => {
                cli::print(told::table(&table(&client, group).await?))
            }
            GroupCommand::Show { group, json: false } => show(group, &table(&client, group).await?),
            GroupCommand::Owner { group, key, json } => {
                let moves = "no worker has this key at the moment: its shard moves or waits for its worker, or no worker is active";
                let owner = table(&client, group).await?.owner(key.bytes()?);
                let owner = owner.ok_or_else(|| Failure::new(Exit::Unavailable, moves))?;
                if *json { cli::print(told::owner(&owner)) } else { cli::print(owner.worker.name) }
            }
            GroupCommand::Drain { group, worker, undo } => drain(&client, group, worker, !undo).await,
            GroupCommand::Rm { group, force } => {
                client.remove_group(group, *force).await?.then_some(()).ok_or_else(|| missing(group))
            }
            GroupCommand::Run(run) => run.run(&client).await,
        }
    }
}

async fn table(client: &Client, group: &str) -> Result<GroupTable, Failure> {
    client.group_table(group).await?.ok_or_else(|| missing(group))
}

fn missing(group: &str) -> Failure {
    let why = format!(
        "no worker has ever joined a group \"{group}\", or it was removed: `storectl group ls` lists the groups"
    );
    Failure::new(Exit::NotFound, why)
}

fn columns<const N: usize>(header: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let mut table = Table::new();
    table
        .load_style(presets::NOTHING)
        .set_header(header)
        .add_rows(rows.map(|row| row.map(|cell| thrifty_wire::text::one_line(&cell))));
    table.trim_fmt()
}

async fn ls(client: &Client) -> Result<(), Failure> {
    let groups = client.groups().await?;
    let rows = groups.iter().map(|it| {
        let [workers, shards, without_holder, failing] =
            [it.workers, it.shards, it.without_holder, it.failing]
                .map(|number| if it.is_lost { "?".into() } else { number.to_string() });
        [it.name.clone(), workers, shards, without_holder, failing]
    });
    cli::print(columns(["GROUP", "WORKERS", "SHARDS", "WITHOUT HOLDER", "FAILING"], rows))?;
    for GroupSummary { name, .. } in groups.iter().filter(|it| it.is_lost) {
        notice(
            TOOL,
            &format!("a disk has lost the state of {name}: `storectl group show {name}` says what to do"),
        );
    }
    Ok(())
}

/// The lines about work that has failed; none if there is no such work.
fn failures(table: &GroupTable) -> String {
    let mut lines = String::new();
    if let failing @ [_, ..] = table.failing() {
        let listed: Vec<_> = failing.iter().take(LISTED_SHARDS).map(u32::to_string).collect();
        let more = if failing.len() > LISTED_SHARDS { " ..." } else { "" };
        let count = counted(failing.len() as u64, "shard");
        lines += &format!("\n{count} failed repeatedly in the last 5 minutes: {}{more}", listed.join(" "));
    }
    if let Some(error) = table.last_error() {
        lines += &format!("\nlast error, of {}", thrifty_wire::text::one_line(&error.to_string()));
    }
    lines
}

fn show(group: &str, table: &GroupTable) -> Result<(), Failure> {
    let shares = table.shares();
    let rows = table.workers().map(|it| {
        let shards = shares.get(it.name.as_str()).map_or(0, Vec::len);
        let labels: Vec<_> = it.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
        [
            it.name.clone(),
            it.state.name().into(),
            shards.to_string(),
            it.weight.to_string(),
            it.address.clone(),
            labels.join(" "),
        ]
    });
    let workers = columns(["WORKER", "STATE", "SHARDS", "WEIGHT", "ADDRESS", "LABELS"], rows);
    let (all, held) = (u64::from(table.shards()), shares.values().map(Vec::len).sum::<usize>() as u64);
    cli::print(format!(
        "group {group}: {}, {} without a holder{}\n{workers}",
        counted(all, "shard"),
        all - held,
        failures(table)
    ))
}

async fn drain(client: &Arc<Client>, group: &str, worker: &str, drains: bool) -> Result<(), Failure> {
    table(client, group).await?;
    if !client.drain(group, worker, drains).await? {
        let missing = format!("the group has no worker {worker:?}: `storectl group show {group}` lists them");
        return Err(Failure::new(Exit::NotFound, missing));
    }
    let mut router = client.router(group).await?;
    if drains && !router.table().workers().any(|it| it.state == WorkerState::Active) {
        notice(
            TOOL,
            "no worker of this group is active now, so no shard has a holder: start one, or use --undo",
        );
    }
    while drains && router.table().shares().contains_key(worker) {
        router.changed().await;
    }
    Ok(())
}
