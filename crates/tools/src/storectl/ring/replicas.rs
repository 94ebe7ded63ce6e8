//! `storectl replicas`: changes the number of copies of each key while the ring serves.

use super::remove::confirm;
use super::status::{bytes, headline};
use crate::cli::{self, Exit, Failure, setting};
use crate::storectl::TOOL;
use crate::storectl::shared::agreement::{ask_any, timed};
use crate::storectl::shared::target::Target;
use clap::Args;
use std::io::{IsTerminal, stdin};
use std::time::Duration;
use thrifty_client::client::{Client, ClientError};
use thrifty_core::ring::layout::{Layout, Phase, Replicas};
use thrifty_core::ring::room::size_of;
use thrifty_core::ring::token::Epoch;
use thrifty_report::doctor::lacking_room;
use thrifty_report::json::{disk_hangs, id, is_healing};
use thrifty_wire::convert;
use thrifty_wire::location::{NodeStatus, SetReplicasRequest, StatusResponse};
use thrifty_wire::text::counted;
use tokio::time::Instant;

/// How often the tool looks how far the ring is.
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// How often it says so at most.
const SAY_EVERY: Duration = Duration::from_secs(2);

#[derive(Args)]
#[command(after_help = "\
Examples:
  storectl replicas 5               two nodes may then fail at once; the ring needs five at least
  storectl replicas 3 --yes         the way back

All nodes have to be up. The tool waits until every key has so many copies. If you interrupt it, the ring goes on by
itself, and the same command waits again. To undo a change, ask for the old number. Until the change has ended, that
needs only a majority of the nodes.

Exit codes: 0 ok, 2 wrong usage, 3 no node answers, 4 refused (nothing done), or overruled by another change or a leave,
5 outcome unknown (run it again).")]
pub(crate) struct SetReplicas {
    /// Copies of each key, or `all` for one on every node
    #[arg(value_name = "N", value_parser = setting::replicas)]
    replicas: Replicas,

    /// Return as soon as the nodes have agreed on the number
    #[arg(long)]
    no_wait: bool,

    /// Don't ask for confirmation before copies are deleted
    #[arg(long)]
    yes: bool,

    /// Begin even if a node seems to have no room for its new copies
    #[arg(long)]
    force: bool,
}

impl SetReplicas {
    pub(crate) async fn run(&self, target: &Target) -> Result<(), Failure> {
        let client = target.client().await?;
        if !self.force {
            must_have_room(&client.status().await?, &client.layout(), self.replicas)?;
        }
        let mut warning = warning(&client.layout(), self.replicas);
        // A script can't answer a question. It gets the warning only if the ring agrees.
        if let Some(warning) = warning.take_if(|_| !self.yes && stdin().is_terminal()) {
            cli::notice(TOOL, &warning);
            confirm(&mut stdin().lock())?;
        }
        let agreed = self.agree(&client).await?;
        warning.inspect(|warning| cli::notice(TOOL, warning));
        let (mut said, mut said_at) = (String::new(), Instant::now());
        loop {
            let status = client.status().await.map_err(|error| {
                Failure::new(
                    Exit::Unknown,
                    format!("the ring has agreed, but how far it is can't be seen: {error}"),
                )
            })?;
            let layout = client.layout();
            if status.epoch == layout.epoch && layout.epoch >= agreed {
                if let Some(why) = self.overruled(&layout) {
                    return Err(Failure::new(Exit::Conflict, why));
                }
                if self.no_wait || is_done(&layout) {
                    return cli::print(headline(&status, &layout));
                }
                let says =
                    progress(&status, &layout).filter(|says| *says != said && said_at.elapsed() >= SAY_EVERY);
                if let Some(says) = says {
                    cli::notice(TOOL, &says);
                    (said, said_at) = (says, Instant::now());
                }
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// Why the ring doesn't get the number on which it has agreed, if it doesn't.
    fn overruled(&self, layout: &Layout) -> Option<String> {
        let members = layout.members.len();
        match self.replicas {
            _ if layout.replicas != self.replicas => {
                Some("another operator has asked for another number meanwhile: see `storectl status`".into())
            }
            Replicas::Count(count) if usize::from(count) > members => Some(format!(
                "the ring has only {} by now, and each replica needs one of its own: start {} more",
                counted(members, "node"),
                usize::from(count) - members
            )),
            _ => None,
        }
    }

    /// Returns the epoch of a layout that has the number.
    async fn agree(&self, client: &Client) -> Result<Epoch, Failure> {
        let request = SetReplicasRequest { replicas: Some(convert::replicas_to(self.replicas)) };
        match ask_any(client, async |mut node| node.set_replicas(timed(request)).await).await {
            Ok(response) => Ok(response.into_inner().epoch),
            Err(status) => Err(ClientError::from(status).into()),
        }
    }
}

/// The copies of each key now, and with this number.
fn copies(layout: &Layout, replicas: Replicas) -> (usize, usize) {
    let members = layout.members.len();
    (layout.replicas_so_far().unwrap_or(layout.replicas.of(members)), replicas.of(members))
}

/// Fails if a new, higher number would fill a node, which then refuses the writes of clients. It is an estimate: each
/// node grows by the same factor, but gets at most all keys.
fn must_have_room(status: &StatusResponse, layout: &Layout, replicas: Replicas) -> Result<(), Failure> {
    let (before, after) = copies(layout, replicas);
    if after <= before || replicas == layout.replicas {
        return Ok(());
    }
    let size = |node: &NodeStatus| size_of(node.keys(), node.bytes()) as f64;
    let one_copy = status.nodes.iter().map(size).sum::<f64>() / before as f64;
    let lacks = |node: &NodeStatus| {
        let free = node.vitals.as_ref()?.room_bytes?;
        let held = size(node);
        let needs = (one_copy.min(held * after as f64 / before as f64) - held) as u64;
        (needs > free).then(|| {
            let (id, address, needs, free) = (id(node), &node.address, bytes(needs), bytes(free));
            format!("node {id:.8} at {address} needs about {needs} more, and has room for {free}")
        })
    };
    status.nodes.iter().find_map(lacks).map_or(Ok(()), |why| {
        let advice = "add nodes or space, or use --force if the values compress well";
        Err(Failure::new(Exit::Conflict, format!("nothing was done, because {why}: {advice}")))
    })
}

/// What is lost with this number; `None` unless keys have fewer copies afterwards.
fn warning(layout: &Layout, replicas: Replicas) -> Option<String> {
    let (before, after) = copies(layout, replicas);
    let risk = match after {
        1 => "A node that fails takes its keys with it".to_owned(),
        2 => "A node that fails makes its keys unavailable".to_owned(),
        _ => format!("Then {} may fail", counted((after - 1) / 2, "node")),
    };
    (layout.keeps_data && after < before).then(|| {
        format!("warning: this deletes {} of the {before} copies of each key. {risk}", before - after)
    })
}

fn is_done(layout: &Layout) -> bool {
    layout.phase == Phase::Stable && layout.replicas_so_far().is_none() && layout.short() == 0
}

/// How far the ring is, or what it waits for.
fn progress(status: &StatusResponse, layout: &Layout) -> Option<String> {
    let sum = |count: fn(&NodeStatus) -> u32| status.nodes.iter().map(count).map(u64::from).sum::<u64>();
    let lacking = lacking_room(status, layout);
    let trouble = |node: &NodeStatus| {
        let why = match () {
            () if node.clock_ms.is_none() => "does not answer",
            () if node.full => "has no room (a change needs some even if it deletes copies)",
            () if lacking.contains_key(&id(node)) => "needs more space, because this change has filled it",
            () if disk_hangs(node) => "has a disk that hangs",
            () if is_healing(node) => "is healing",
            () => return None,
        };
        let or_undo =
            layout.replicas_so_far().map(|so_far| format!(", or go back by `storectl replicas {so_far}`"));
        Some(format!(
            "the ring waits for node {:.8} at {}, which {why}: see `storectl doctor`{}",
            id(node),
            node.address,
            or_undo.unwrap_or_default()
        ))
    };
    let (done, all) = (sum(|node| node.pulled), sum(|node| node.to_pull));
    let copied = (layout.phase == Phase::Dual)
        .then(|| format!("the nodes have copied or checked {done} of {all} segments"));
    status.nodes.iter().find_map(trouble).or(copied)
}

#[cfg(test)]
mod tests {
    use super::*;
    use thrifty_core::testing::ring_of;
    use thrifty_wire::location::Vitals;

    #[test]
    fn more_replicas_need_room_beyond_the_reserve_of_each_node() {
        let ring = ring_of(5, 3, 8);
        let has_room = |room, layout: &Layout, replicas| {
            let vitals = Some(Vitals { room_bytes: Some(room), ..Vitals::default() });
            let node = NodeStatus { bytes: Some(3_000), vitals, ..NodeStatus::default() };
            let status = StatusResponse { nodes: vec![node; 5], ..StatusResponse::default() };
            must_have_room(&status, layout, Replicas::Count(replicas)).is_ok()
        };
        assert!(has_room(2_000, &ring, 5) && !has_room(1_999, &ring, 5));
        assert!(has_room(1_000, &ring, 4) && has_room(0, &ring, 2));
        // The same command waits again.
        assert!(has_room(0, &Layout { replicas: Replicas::Count(5), ..ring }, 5));
    }
}
