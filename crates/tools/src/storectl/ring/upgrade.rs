//! `storectl finish-upgrade`: waits until a ring of an earlier version is upgraded.

use crate::cli::{self, Failure};
use crate::storectl::shared::agreement::timed;
use crate::storectl::shared::node_name::{self, NodeName};
use crate::storectl::shared::target::Target;
use clap::Args;
use thrifty_client::client::{Client, ClientError};
use thrifty_core::ring::layout::Kind;
use thrifty_wire::location::FinishUpgradeRequest;

#[derive(Args)]
#[command(after_help = "\
Examples:
  storectl finish-upgrade                   only waits, or says what the upgrade waits for
  storectl finish-upgrade --without 3fa9    goes on without a node that is down

A ring of version 0.8.0 or older upgrades its data by itself, as soon as all its nodes run this version.

Exit codes: 0 the ring is upgraded, 2 wrong usage, 3 no node answers, 4 the upgrade waits for you, 5 it has not ended
yet (run this again).")]
pub(crate) struct FinishUpgrade {
    /// Go on without this node, which is down. The writes at ONE that only it has are lost. If it comes back, it
    /// deletes its keys and copies them from the others
    #[arg(long, value_name = "NODE")]
    without: Vec<NodeName>,

    /// Has no effect: the command asks for no confirmation
    #[arg(long = "yes")]
    _yes: bool,
}

impl FinishUpgrade {
    pub(crate) async fn run(&self, target: &Target) -> Result<(), Failure> {
        let client = target.client().await?;
        let layout = client.layout();
        let ring = thrifty_wire::text::one_line(&layout.name);
        if layout.kind == Kind::Location {
            return cli::print(format!("ring {ring} stores no keys, so there is nothing to finish"));
        }
        cli::print(format!("ring {ring} {}", self.finish(&client).await?))
    }

    /// Asks a node that waits for the upgrade. One with an earlier program would say that there is nothing to do.
    async fn finish(&self, client: &Client) -> Result<&'static str, Failure> {
        let status = client.status().await?;
        let mut without = Vec::new();
        for name in &self.without {
            without.push(node_name::resolve(&status, name)?.id.clone());
        }
        let Some(node) = status.nodes.iter().find(|node| node.upgrade_advice().is_some()) else {
            return Ok("waits for no upgrade");
        };
        let address =
            node.address.parse().map_err(|error| Failure::new(cli::Exit::Unavailable, format!("{error}")))?;
        let request = timed(FinishUpgradeRequest { without });
        client.location_at(&address).finish_upgrade(request).await.map_err(ClientError::from)?;
        Ok("is upgraded")
    }
}
