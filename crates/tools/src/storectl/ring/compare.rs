//! `storectl verify` and `storectl repair`: compare the data of all owners, and make them copy what they lack.

use super::collections::Damaged;
use crate::cli::options::{must_store, seconds};
use crate::cli::{self, Exit, Failure};
use crate::storectl::shared::agreement::{ask_any, timed};
use crate::storectl::shared::target::Target;
use clap::Args;
use futures_util::StreamExt;
use futures_util::future::join_all;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;
use std::collections::BTreeMap;
use std::time::Duration;
use thrifty_client::client::{Client, ClientError};
use thrifty_core::ring::layout::Layout;
use thrifty_core::ring::node::{Address, NodeId};
use thrifty_core::ring::token::Segment;
use thrifty_wire::convert;
use thrifty_wire::location::{GetLayoutRequest, NodeStatus};
use thrifty_wire::store::{DigestsRequest, DigestsResponse, RepairRequest, RepairResponse};
use thrifty_wire::text::counted;
use tokio::time::Instant;
use tonic::{Code, Request, Status};

/// How often digests are compared again while they differ.
const AGAIN: Duration = Duration::from_millis(250);

/// How long a node may take to compute the digests of its data.
pub(crate) const ASK_TIMEOUT: Duration = Duration::from_secs(10);

/// The most differing segments that are listed.
const NAMED: usize = 8;

/// The members of a ring with their current addresses.
pub(crate) async fn members(client: &Client) -> Result<Vec<(NodeId, Address)>, Failure> {
    let status = client.status().await?;
    let member = |node: &NodeStatus| Some((convert::node_id(&node.id).ok()?, node.address.parse().ok()?));
    Ok(status.nodes.iter().filter_map(member).collect())
}

/// The failure of a call to one member. `done` says what could not be done with it.
pub(super) fn not_done(done: &str, address: &Address, status: &Status) -> Failure {
    match ClientError::from(status.clone()) {
        denied @ ClientError::Denied(_) => denied.into(),
        _ => Failure::new(
            Exit::Unavailable,
            format!("{address} could not be {done}: {}; see `storectl status`", status.message()),
        ),
    }
}

fn not_compared(address: &Address, status: &Status) -> Failure {
    not_done("compared", address, status)
}

#[derive(Args)]
#[command(after_help = "\
Examples:
  storectl verify                   exits with 0 if they do; otherwise with 4, and lists segments that differ
  storectl verify --wait 60         waits up to a minute for a ring that is being written to or repaired

If the owners agree, one node then lists all keys and pages. The tool names the large collections that have lost
pages, and exits with 4.")]
pub(crate) struct Verify {
    /// How long to wait for differences to disappear. Writes in progress look like differences
    #[arg(long, value_name = "SECONDS", default_value = "10", value_parser = seconds)]
    wait: Duration,

    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl Verify {
    /// Compares all owners of all segments.
    pub(crate) async fn run(&self, target: &Target) -> Result<(), Failure> {
        let client = must_store(target.client().await?)?;
        let end = Instant::now() + self.wait;
        let (layout, differing) = loop {
            let last = Instant::now() >= end;
            match compare_all(&client).await {
                Ok((layout, differing)) if differing.is_empty() || last => break (layout, differing),
                Err(failure) if last || failure.exit == Exit::Conflict => return Err(failure),
                Ok(_) | Err(_) => tokio::time::sleep(AGAIN).await,
            }
        };
        let (segments, nodes, short) = (layout.segments.get(), layout.members.len(), layout.short());
        let least = layout.segments.all().map(|segment| layout.read_owners(segment).len()).min().unwrap_or(0);
        let damaged =
            if differing.is_empty() { damaged_collections(&client).await? } else { Damaged::default() };
        if self.json {
            cli::print(json!({
                "damaged_collections": damaged.names(),
                "identical": differing.is_empty(),
                "epoch": layout.epoch,
                "segments": segments,
                "nodes": nodes,
                "segments_with_too_few_owners": short,
                "fewest_owners": least,
                "differing": differing.iter().map(|segment| segment.0).collect::<Vec<_>>(),
            }))?;
        } else if differing.is_empty() {
            let have = if short == 1 { "has" } else { "have" };
            let few = format!("; {short} of them {have} too few owners, as few as {least}");
            let few = if short > 0 { few } else { String::new() };
            let nodes = counted(nodes, "node");
            cli::print(format!("identical: all owners of all {segments} segments, on {nodes}{few}"))?;
            for problem in damaged.problems() {
                cli::print(problem)?;
            }
        }
        if !damaged.keys.is_empty() {
            let message =
                "the owners agree, but some large collections have lost pages: delete or restore them";
            return Err(Failure::new(Exit::Conflict, message));
        }
        if differing.is_empty() {
            return Ok(());
        }
        let named: Vec<String> = differing.iter().take(NAMED).map(ToString::to_string).collect();
        let more = if differing.len() > NAMED { ", ..." } else { "" };
        let message = format!(
            "the owners of {} of {segments} segments hold different data: {}{more}; run `storectl repair` to copy what \
             each of them lacks",
            differing.len(),
            named.join(", ")
        );
        Err(Failure::new(Exit::Conflict, message))
    }
}

/// The collections with a missing page, and those with a page that a node has found damaged on its disk.
async fn damaged_collections(client: &Client) -> Result<Damaged, Failure> {
    let mut damaged = Damaged::find(client).await?;
    for health in client.status().await?.nodes.into_iter().filter_map(|node| node.health) {
        damaged.keys.extend(health.damaged_collections);
    }
    Ok(damaged)
}

/// The current layout, and the segments whose owners hold different data.
async fn compare_all(client: &Client) -> Result<(Layout, Vec<Segment>), Failure> {
    let members = members(client).await?;
    let answer = ask_any(client, async |mut node| node.get_layout(timed(GetLayoutRequest::default())).await);
    let layout = answer.await.map_err(ClientError::of_read)?.into_inner().layout;
    let layout = layout.and_then(|layout| convert::layout(layout).ok());
    let layout = layout.ok_or_else(|| Failure::new(Exit::Unavailable, "the ring's layout is invalid"))?;
    let asked = members.iter().map(|(id, address)| async move {
        let mut request = Request::new(DigestsRequest::default());
        request.set_timeout(ASK_TIMEOUT);
        let answer = client
            .store_at(address)
            .digests(request)
            .await
            .map_err(|status| not_compared(address, &status))?;
        Ok::<_, Failure>((*id, answer.into_inner()))
    });
    let answers = join_all(asked).await.into_iter().collect::<Result<Vec<_>, _>>()?;
    if answers.iter().any(|(_, answer)| answer.epoch != layout.epoch) {
        return Err(Failure::new(Exit::Unavailable, "the ring is changing: try again when it is done"));
    }
    let differing = differing(&layout, &answers);
    Ok((layout, differing))
}

fn differing(layout: &Layout, answers: &[(NodeId, DigestsResponse)]) -> Vec<Segment> {
    let held: BTreeMap<(NodeId, u32), &[u8]> = answers
        .iter()
        .flat_map(|(id, answer)| answer.segments.iter().map(|s| ((*id, s.segment), &s.digest[..])))
        .collect();
    let differs = |segment: &Segment| {
        let owners = layout.read_owners(*segment);
        let mut digests = owners.into_iter().map(|id| held.get(&(id, u32::from(segment.0))));
        let first = digests.next().flatten();
        first.is_none() || digests.any(|digest| digest != first)
    };
    layout.segments.all().filter(differs).collect()
}

#[derive(Args)]
#[command(after_help = "Examples:\n  storectl repair && storectl verify")]
pub(crate) struct Repair {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl Repair {
    /// Makes every node copy what it lacks. The nodes take turns, since a later one may get data that an earlier one
    /// has just copied.
    pub(crate) async fn run(&self, target: &Target) -> Result<(), Failure> {
        let client = must_store(target.client().await?)?;
        let members = members(&client).await?;
        let style =
            ProgressStyle::with_template("{prefix} {bar:30} {pos}/{len} compared, {msg} ({eta} left)");
        let bar = ProgressBar::new(1).with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
        let mut all = RepairResponse::default();
        let mut failures = Vec::new();
        for (at, (_, address)) in members.iter().enumerate() {
            bar.set_prefix(format!("node {} of {}", at + 1, members.len()));
            match repair_node(&client, address, &bar).await {
                Ok(tally) => {
                    all.keys += tally.keys;
                    all.bytes += tally.bytes;
                    all.differing += tally.differing;
                    all.unreachable += tally.unreachable;
                }
                Err(status) if status.code() == Code::Unavailable => {
                    failures.push(not_compared(address, &status))
                }
                Err(status) => return Err(not_compared(address, &status)),
            }
        }
        bar.finish_and_clear();
        if self.json {
            cli::print(json!({
                "nodes": members.len() - failures.len(),
                "differing": all.differing,
                "keys": all.keys,
                "bytes": all.bytes,
                "unreachable": all.unreachable,
            }))?;
        } else {
            let nodes = counted((members.len() - failures.len()) as u64, "node");
            let (keys, bytes) = (counted(all.keys, "key"), counted(all.bytes, "byte"));
            cli::print(format!("{nodes} compared; {keys} caught up, {bytes} sent"))?;
        }
        match failures.into_iter().next() {
            Some(silent) => Err(silent),
            None => all_compared(all.unreachable),
        }
    }
}

/// Fails if a node could not compare its data with some owner.
fn all_compared(unreachable: u64) -> Result<(), Failure> {
    if unreachable == 0 {
        return Ok(());
    }
    let message = format!(
        "{unreachable} times a node could not reach another owner to compare with: see `storectl status`, then try \
         again"
    );
    Err(Failure::new(Exit::Unavailable, message))
}

async fn repair_node(
    client: &Client,
    address: &Address,
    bar: &ProgressBar,
) -> Result<RepairResponse, Status> {
    let mut progress = client.store_at(address).repair(RepairRequest {}).await?.into_inner();
    while let Some(tally) = progress.next().await.transpose()? {
        bar.set_length(tally.to_compare.max(1));
        bar.set_position(tally.compared);
        bar.set_message(counted(tally.keys, "key"));
        if tally.done {
            return Ok(tally);
        }
    }
    Err(Status::unavailable("the node stopped half-way"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repair_that_left_an_owner_out_fails() {
        assert!(all_compared(0).is_ok());
        let failure = all_compared(2).unwrap_err();
        assert_eq!(failure.exit, Exit::Unavailable);
        assert!(failure.message.starts_with("2 times"), "{}", failure.message);
    }
}
