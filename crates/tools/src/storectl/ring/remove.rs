//! `storectl remove`: removes a member that is down.

use crate::cli::{self, Exit, Failure};
use crate::storectl::TOOL;
use crate::storectl::shared::node_name::{self, NodeName};
use crate::storectl::shared::target::Target;
use clap::Args;
use serde_json::json;
use std::collections::BTreeSet;
use std::io::{BufRead, IsTerminal, Write};
use thrifty_core::ring::layout::Layout;
use thrifty_core::ring::node::NodeId;
use thrifty_report::doctor::{CANNOT_TAKE_OVER, can_remove};
use thrifty_wire::location::{NodeState, StatusResponse};

#[derive(Args)]
#[command(after_help = "\
Examples:
  storectl remove 3fa9              the other nodes copy its data from the remaining owners; this needs
                                    a quorum of the owners of each segment
  storectl remove 3fa9 --force      if there is no quorum: drops every node that can't be reached, and
                                    loses the data that only those nodes hold")]
pub(crate) struct Remove {
    /// The node
    node: NodeName,

    /// Remove the node even if data is lost that only unreachable nodes hold. The tool says what may be lost. On a
    /// terminal it then asks for confirmation
    #[arg(long)]
    force: bool,

    /// With --force: don't ask for confirmation
    #[arg(long, requires = "force")]
    yes: bool,

    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl Remove {
    /// Removes a member.
    pub(crate) async fn run(&self, target: &Target) -> Result<(), Failure> {
        let client = target.client().await?;
        let status = client.status().await?;
        let node = node_name::resolve(&status, &self.node)?;
        let id = node_name::id(node);
        if self.force {
            if node.state() != NodeState::Down {
                let message = format!(
                    "node {id:.8} at {} is not down (a dead node counts as down after some seconds): to remove a live \
                     node, use `storectl leave`",
                    node.address
                );
                return Err(Failure::new(Exit::Conflict, message));
            }
            cli::notice(TOOL, &warning(&status, &client.layout(), id));
            // Without a terminal, --force alone is enough: a script can't answer a question.
            if !self.yes && std::io::stdin().is_terminal() {
                confirm(&mut std::io::stdin().lock())?;
            }
        }
        let is_full =
            status.nodes.iter().any(|node| node.full || node.vitals.iter().any(|it| it.limit.is_some()));
        let waits = !self.force && is_full && !can_remove(id, &status, &client.layout());
        let removed = client.remove(id, self.force).await?;
        if waits {
            cli::notice(TOOL, &format!("the removal has to wait, because {CANNOT_TAKE_OVER}"));
        }
        if self.json {
            let dropped: Vec<String> = removed.dropped.iter().map(NodeId::to_string).collect();
            return cli::print(
                json!({ "removing": id.to_string(), "epoch": removed.epoch, "dropped": dropped }),
            );
        }
        match removed.dropped.as_slice() {
            [] => cli::print(format!("{id:.8} is being removed; see `storectl status`")),
            dropped => {
                let dropped: Vec<String> = dropped.iter().map(|id| format!("{id:.8}")).collect();
                cli::print(format!("dropped {}; see `storectl status`", dropped.join(", ")))
            }
        }
    }
}

/// Says what a forced removal may lose.
fn warning(status: &StatusResponse, layout: &Layout, id: NodeId) -> String {
    let down = |state: i32| matches!(NodeState::try_from(state), Ok(NodeState::Down));
    let mut gone: BTreeSet<NodeId> =
        status.nodes.iter().filter(|n| down(n.state)).map(node_name::id).collect();
    gone.insert(id);
    let names: Vec<String> = status
        .nodes
        .iter()
        .filter(|n| gone.contains(&node_name::id(n)))
        .map(|n| format!("{:.8} at {}", node_name::id(n), n.address))
        .collect();
    let (lost, doubtful) = damage(layout, &gone);
    let all = layout.segments.get();
    let mut text =
        format!("warning: this permanently removes every node that is down ({}).", names.join(", "));
    if !layout.keeps_data {
        return text + " If they still run somewhere, they may form a second ring, and do the same work";
    }
    text += " Data is lost that only they hold:";
    if lost > 0 {
        text += &format!(" every key of {lost} of {all} segments, which have no other owner;");
    }
    if doubtful > 0 {
        text +=
            &format!(" perhaps the latest writes in {doubtful} of {all} segments, which lose some owners;");
    }
    if lost + doubtful == 0 {
        text += " no write that was acknowledged at QUORUM;";
    }
    text += " perhaps writes that were acknowledged at ONE.";
    if lost + doubtful > 0 {
        text += " Large collections may break even if their keys stay, because their pages are spread over all segments; \
                 `storectl verify` names those.";
    }
    text + " Afterwards, `storectl restore --merge` brings back what a backup has"
}

/// Counts the segments that lose all their owners, and those that lose so many that the remaining majority may lack an
/// acknowledged write.
fn damage(layout: &Layout, gone: &BTreeSet<NodeId>) -> (usize, usize) {
    let (mut lost, mut doubtful) = (0, 0);
    for segment in layout.segments.all() {
        match layout.read_owners(segment).iter().all(|id| gone.contains(id)) {
            true => lost += 1,
            false => doubtful += usize::from(!layout.remains_whole(segment, gone)),
        }
    }
    (lost, doubtful)
}

/// Asks for confirmation on the terminal.
pub(crate) fn confirm(terminal: &mut impl BufRead) -> Result<(), Failure> {
    let _ = write!(std::io::stderr(), "Continue? [y/N] ");
    let mut answer = String::new();
    // If reading fails, the answer stays empty, which means no.
    let _ = terminal.read_line(&mut answer);
    if matches!(answer.trim(), "y" | "Y" | "yes") {
        return Ok(());
    }
    Err(Failure::new(Exit::Usage, "nothing was done"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_yes_confirms() {
        let check = |mut typed: &[u8], expected: Result<(), Exit>| {
            assert_eq!(confirm(&mut typed).map_err(|failure| failure.exit), expected);
        };
        check(b"y\n", Ok(()));
        check(b" yes \n", Ok(()));
        check(b"no\n", Err(Exit::Usage));
        check(b"\n", Err(Exit::Usage));
        check(b"", Err(Exit::Usage));
    }
}
