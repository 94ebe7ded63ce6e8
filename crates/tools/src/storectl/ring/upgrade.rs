//! `storectl finish-upgrade`: turns transactions on in a ring that an earlier version has founded.

use super::remove::confirm;
use crate::cli::{self, Exit, Failure};
use crate::storectl::TOOL;
use crate::storectl::shared::agreement::timed;
use crate::storectl::shared::target::Target;
use clap::Args;
use std::io::IsTerminal;
use thrifty_client::client::{Client, ClientError};
use thrifty_core::ring::layout::Kind;
use thrifty_core::ring::node::Address;
use thrifty_wire::location::FinishUpgradeRequest;
use tonic::Code;

const NO_WAY_BACK: &str = "this ends the way back: version 0.2.0 and older can never run in this ring again";

#[derive(Args)]
#[command(after_help = "\
Examples:
  storectl finish-upgrade           on a terminal, it asks for confirmation
  storectl finish-upgrade --yes

A ring that version 0.2.0 or older has founded stays open to these versions, and has no transactions until this
command. All its nodes have to be up, and to run a newer version. A new ring doesn't need this command.

Exit codes: 0 the upgrade is finished, 2 wrong usage, 3 no node answers, 4 some nodes are too old or don't answer
(nothing done), 5 outcome unknown (run it again).")]
pub(crate) struct FinishUpgrade {
    /// Don't ask for confirmation
    #[arg(long)]
    yes: bool,
}

impl FinishUpgrade {
    pub(crate) async fn run(&self, target: &Target) -> Result<(), Failure> {
        let client = target.client().await?;
        let layout = client.layout();
        let ring = thrifty_wire::text::one_line(&layout.name);
        if layout.kind == Kind::Location {
            return cli::print(format!("ring {ring} stores no keys, so there is nothing to finish"));
        }
        if !layout.lacks_transactions() {
            return cli::print(format!("ring {ring} has transactions already"));
        }
        // A script can't answer a question.
        if !self.yes && std::io::stdin().is_terminal() {
            cli::notice(TOOL, &format!("warning: {NO_WAY_BACK}"));
            confirm(&mut std::io::stdin().lock())?;
        }
        finish(&client).await?;
        cli::print(format!("ring {ring} has transactions now; {NO_WAY_BACK}"))
    }
}

/// Calls a node that knows the call. That node names all that are not ready.
async fn finish(client: &Client) -> Result<(), Failure> {
    let mut asked = Vec::new();
    let finish = |address: Address| {
        asked.push(address.to_string());
        async move { client.location_at(&address).finish_upgrade(timed(FinishUpgradeRequest {})).await }
    };
    match client.ask_any(finish).await {
        Ok(_) => Ok(()),
        Err(status) if status.code() == Code::Unimplemented => {
            let why = "nothing was done, because all nodes have to know transactions";
            Err(Failure::new(Exit::Conflict, format!("{why}: upgrade {}", asked.join(", "))))
        }
        Err(status) => Err(ClientError::from(status).into()),
    }
}
