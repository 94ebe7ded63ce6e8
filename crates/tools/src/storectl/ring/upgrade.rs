//! `storectl finish-upgrade`: waits until a ring that version 0.2.0 or older has founded has transactions.

use crate::cli::{self, Failure};
use crate::storectl::shared::agreement::{ask_any, timed};
use crate::storectl::shared::target::Target;
use clap::Args;
use thrifty_client::client::ClientError;
use thrifty_core::ring::layout::Kind;
use thrifty_wire::location::FinishUpgradeRequest;

#[derive(Args)]
#[command(after_help = "\
Examples:
  storectl finish-upgrade

A ring that version 0.2.0 or older has founded gets transactions by itself, as soon as a majority of its nodes is
up. This command only waits for that. No ring needs it.

Exit codes: 0 the ring has transactions, 2 wrong usage, 3 no node answers, 5 no majority has agreed yet (run it
again).")]
pub(crate) struct FinishUpgrade {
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
        if !layout.lacks_transactions() {
            return cli::print(format!("ring {ring} has transactions already"));
        }
        let finished =
            ask_any(&client, async |mut node| node.finish_upgrade(timed(FinishUpgradeRequest {})).await);
        finished.await.map_err(ClientError::from)?;
        cli::print(format!("ring {ring} has transactions now"))
    }
}
