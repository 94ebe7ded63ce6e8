//! `storectl scrub`: makes the nodes read all their data now, and mend what is damaged.

use super::collections::Damaged;
use super::compare::{members, not_done};
use super::status::bytes;
use crate::cli::options::must_store;
use crate::cli::{self, Exit, Failure};
use crate::storectl::TOOL;
use crate::storectl::shared::target::Target;
use clap::Args;
use futures_util::StreamExt;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;
use std::collections::BTreeSet;
use thrifty_client::client::Client;
use thrifty_core::ring::node::{Address, NodeId};
use thrifty_report::{doctor, json as told, words};
use thrifty_wire::location::NodeStatus;
use thrifty_wire::store::{ScrubRequest, ScrubResponse};
use thrifty_wire::text::counted;
use tonic::Status;

#[derive(Args)]
#[command(after_help = "\
Examples:
  storectl scrub

The nodes take turns. Each also does this by itself, once a week (`storeserver --scrub-every`). Last, one node
looks for large collections that have lost pages.

Exit codes: 0 all data is whole now, 2 wrong usage, 3 a node could not be scrubbed, 4 some damage is left, or
the tool is no administrator.")]
pub(crate) struct Scrub {
    /// Print JSON: one line for each node, and one more if further collections have lost pages
    #[arg(long)]
    json: bool,
}

impl Scrub {
    pub(crate) async fn run(&self, target: &Target) -> Result<(), Failure> {
        let client = must_store(target.client().await?)?;
        let members = members(&client).await?;
        let (mut failure, mut is_damaged) = (None, false);
        let mut named = BTreeSet::new();
        for (at, (id, address)) in members.iter().enumerate() {
            let style =
                ProgressStyle::with_template("{prefix} {bar:30} {pos}/{len} segments, {msg} ({eta} left)");
            let bar = ProgressBar::new(1).with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
            bar.set_prefix(format!("node {} of {}", at + 1, members.len()));
            let scrubbed = scrub_node(&client, address, &bar).await;
            bar.finish_and_clear();
            let said = match scrubbed.map_err(|status| not_done("scrubbed", address, &status)) {
                Ok(said) => said,
                Err(refused) if refused.exit == Exit::Conflict => return Err(refused),
                Err(unavailable) => {
                    failure = Some(unavailable);
                    continue;
                }
            };
            let ScrubResponse { bytes, mended, damaged, records_lost, .. } = said;
            is_damaged |= damaged > 0 || records_lost;
            let node = if damaged > 0 { status_of(&client, *id).await } else { None };
            let keys =
                node.iter().flat_map(|node| &node.health).flat_map(|health| &health.damaged_collections);
            named.extend(keys.clone().cloned());
            if self.json {
                cli::print(json!({
                    "id": id.to_string(), "address": address.as_str(), "bytes": bytes, "mended": mended,
                    "damaged": damaged, "records_lost": records_lost,
                    "damaged_collections": Vec::from_iter(keys.map(|key| words::key(key))),
                }))?;
            } else {
                cli::print(format!("node {id:.8} at {address}: {}", describe(&said)))?;
                for problem in doctor::damaged_collections(node.as_slice()) {
                    cli::print(format!("  {problem}"))?;
                }
            }
        }
        match Damaged::find(&client).await {
            Ok(mut damaged) => {
                is_damaged |= !damaged.keys.is_empty();
                damaged.keys.retain(|key| !named.contains(key));
                self.print_collections(&damaged)?;
            }
            // A node that has found damage may be restarting to heal.
            Err(_) if is_damaged => {}
            Err(unchecked) => _ = failure.get_or_insert(unchecked),
        }
        let left = "some damage is left: see `storectl doctor`, and the log of that node";
        failure.or(is_damaged.then(|| Failure::new(Exit::Conflict, left))).map_or(Ok(()), Err)
    }

    fn print_collections(&self, damaged: &Damaged) -> Result<(), Failure> {
        if damaged.keys.is_empty() {
            return Ok(());
        }
        if self.json {
            return cli::print(json!({ "damaged_collections": damaged.names() }));
        }
        cli::print(damaged.problems().join("\n"))
    }
}

/// The status of one node. Without it, the scrub goes on, and its last line points to `storectl doctor`.
async fn status_of(client: &Client, id: NodeId) -> Option<NodeStatus> {
    client.status().await.ok()?.nodes.into_iter().find(|node| told::id(node) == id)
}

fn describe(said: &ScrubResponse) -> String {
    let (read, mended) = (bytes(said.bytes), counted(said.mended, "damaged value"));
    match said {
        ScrubResponse { records_lost: true, .. } => {
            "its files are damaged or can't be read; if other nodes have its keys, it copies them now".into()
        }
        ScrubResponse { mended: 0, damaged: 0, .. } => format!("read {read}, no damage"),
        ScrubResponse { damaged: 0, .. } => format!("read {read}, mended {mended}"),
        ScrubResponse { damaged, .. } => {
            format!("read {read}, mended {mended}, found no good copy of {damaged} more")
        }
    }
}

async fn scrub_node(client: &Client, address: &Address, bar: &ProgressBar) -> Result<ScrubResponse, Status> {
    let mut progress = client.store_at(address).scrub(ScrubRequest {}).await?.into_inner();
    let mut has_waited = false;
    while let Some(Ok(said)) = progress.next().await {
        bar.set_length(said.segments.max(1));
        bar.set_position(said.scrubbed);
        bar.set_message(bytes(said.bytes));
        if said.waits && !std::mem::replace(&mut has_waited, true) {
            bar.suspend(|| {
                cli::notice(TOOL, &format!("{address} waits while another owner heals or restarts"))
            });
        }
        if said.done {
            return Ok(said);
        }
    }
    Err(Status::unavailable("the node stopped half-way, as it also does to heal if a table is damaged"))
}
