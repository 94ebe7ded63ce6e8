//! `storectl leave` and `storectl shutdown`: both send a request to the node itself.

use super::remove::confirm;
use crate::cli::{self, Exit, Failure};
use crate::storectl::TOOL;
use crate::storectl::shared::node_name::{self, NodeName};
use crate::storectl::shared::target::Target;
use bytes::Bytes;
use clap::Args;
use rustix::process::getpid;
use rustix::termios::tcgetpgrp;
use serde_json::json;
use std::io::{IsTerminal, stdin};
use thrifty_client::client::{Client, ClientError};
use thrifty_core::ring::layout::Kind;
use thrifty_core::ring::node::Address;
use thrifty_wire::channel::probe;
use thrifty_wire::convert;
use thrifty_wire::location::{LeaveRequest, ProbeRequest, ShutdownRequest, StatusRequest};
use tonic::Request;

#[derive(Args)]
#[command(after_help = "Examples:\n  storectl leave 3fa9\n  storectl --peer 127.0.0.1:9901 leave")]
pub(crate) struct Leave {
    /// The node; without it, the one at --peer
    node: Option<NodeName>,

    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl Leave {
    /// Asks a node to leave, and doesn't wait until it has left.
    pub(crate) async fn run(&self, target: &Target) -> Result<(), Failure> {
        let (client, address, id) = node_meant(target, self.node.as_ref(), "leave").await?;
        let request = timed(target, LeaveRequest { id });
        let asked = client.location_at(&address).leave(request).await;
        asked.map_err(|status| unanswered(&address, status))?;
        if self.json {
            return cli::print(json!({ "leaving": address.as_str() }));
        }
        let when = match client.layout().kind {
            Kind::Store => "hold all its keys",
            Kind::Location => "own its segments",
        };
        cli::print(format!("{address} is leaving: it exits when others {when}; see `storectl status`"))
    }
}

#[derive(Args)]
#[command(after_help = "\
Examples:
  storectl shutdown 3fa9
  storectl --peer 127.0.0.1:9901 shutdown

If keys lose their quorum by this, the tool warns. Typed on a terminal, it then asks for confirmation. In a script it
goes on. As the command of `ssh -t` or `sh -c` it counts as typed: add --yes there.")]
pub(crate) struct Shutdown {
    /// The node; without it, the one at --peer
    node: Option<NodeName>,

    /// Don't ask for confirmation
    #[arg(long)]
    yes: bool,

    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl Shutdown {
    /// Stops a node.
    pub(crate) async fn run(&self, target: &Target) -> Result<(), Failure> {
        let (client, address, id) = node_meant(target, self.node.as_ref(), "shutdown").await?;
        if let Some(warning) = warning(target, &client, &address).await {
            cli::notice(TOOL, &warning);
            if !self.yes && is_typed() {
                confirm(&mut stdin().lock())?;
            }
        }
        let request = timed(target, ShutdownRequest { id });
        let asked = client.location_at(&address).shutdown(request).await;
        asked.map_err(|status| unanswered(&address, status))?;
        if self.json {
            return cli::print(json!({ "stopping": address.as_str() }));
        }
        let keeps = if client.layout().kind == Kind::Store { " and keeps its keys" } else { "" };
        cli::print(format!("{address} is stopping: it stays a member{keeps}"))
    }
}

/// The warning if keys lose their quorum without the node at this address. The only node of a ring needs none. A node
/// that can't tell its status can still be stopped.
async fn warning(target: &Target, client: &Client, address: &Address) -> Option<String> {
    let layout = Some(client.layout()).filter(|layout| layout.members.len() > 1)?;
    let ask = async |local| {
        let answer = client.location_at(address).status(timed(target, StatusRequest { local })).await;
        Some(answer.ok()?.into_inner().nodes)
    };
    // The address may be another name for the node. In a local status, only the node itself has a clock.
    let id = ask(true).await?.iter().find(|node| node.clock_ms.is_some()).map(node_name::id)?;
    let census = convert::census(&ask(false).await?);
    census.needs(&layout, id).then(|| {
        let (after, all) = (census.without([id]).redundancy(&layout).without_quorum, layout.segments.get());
        format!(
            "warning: without {address}, {after} of {all} segments have no quorum, so their keys can't be used until \
             it is back. To keep them, stop a node only while `storectl status` says \"may lose 1\""
        )
    })
}

/// Whether the user has typed this command. A script may have a terminal, too, but then it leads the foreground job.
fn is_typed() -> bool {
    stdin().is_terminal() && tcgetpgrp(stdin()).ok().is_none_or(|leader| leader == getpid())
}

/// The node's address, and its id if it was named and not just addressed.
async fn node_meant(
    target: &Target,
    node: Option<&NodeName>,
    command: &str,
) -> Result<(Client, Address, Bytes), Failure> {
    let Some(name) = node else {
        let peer = target.connect.node(&format!("`storectl {command}` without NODE"))?;
        return Ok((target.client().await?, peer, Bytes::new()));
    };
    let client = target.client().await?;
    let status = client.status().await?;
    let node = node_name::resolve(&status, name)?;
    let address = node.address.parse().map_err(|error| {
        Failure::new(Exit::Conflict, format!("the address of node {name} is unknown: {error}"))
    })?;
    let address = reachable(target, &client, address, &node.id).await?;
    Ok((client, address, node.id.clone()))
}

/// Where the node with this id answers. That is its `own` address, unless its machine has lost that one and the tool
/// has found the node at another.
async fn reachable(target: &Target, client: &Client, own: Address, id: &Bytes) -> Result<Address, Failure> {
    let (layout, mut others) = (client.layout(), client.addresses());
    others.retain(|address| layout.members.iter().all(|member| member.address != *address));
    if others.is_empty() {
        return Ok(own);
    }
    let tls = target.connect.tls()?;
    for address in std::iter::once(own.clone()).chain(others) {
        if probe(&address, tls.as_ref(), ProbeRequest::default()).await.is_ok_and(|it| it.node_id == *id) {
            return Ok(address);
        }
    }
    Ok(own)
}

fn timed<T>(target: &Target, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(target.connect.timeout());
    request
}

fn unanswered(address: &Address, status: tonic::Status) -> Failure {
    if let Some(why) = thrifty_wire::tls::why_failed(&status) {
        return Failure::new(Exit::Unavailable, format!("the node at {address} can't be used: {why}"));
    }
    if thrifty_wire::status::never_sent(&status) {
        return Failure::new(
            Exit::Unavailable,
            format!("no node listens at {address}, so there is nothing to stop"),
        );
    }
    ClientError::from(status).into()
}
