//! The check of large collections, with which `storectl verify` and `storectl scrub` end.

use crate::cli::{Exit, Failure};
use crate::storectl::shared::agreement::ask_any;
use bytes::Bytes;
use std::collections::BTreeSet;
use thrifty_client::client::{Client, ClientError};
use thrifty_report::{doctor, words};
use thrifty_wire::location::CheckCollectionsRequest;
use thrifty_wire::text::counted;

/// The large collections that have lost a page.
#[derive(Default)]
pub(super) struct Damaged {
    /// Their stored keys.
    pub(super) keys: BTreeSet<Bytes>,
    /// The number of further ones.
    more: u64,
}

impl Damaged {
    /// Makes a node compare all pages with all roots.
    pub(super) async fn find(client: &Client) -> Result<Self, Failure> {
        let checked =
            ask_any(client, async |mut node| node.check_collections(CheckCollectionsRequest {}).await);
        let checked = checked.await.map_err(|status| match ClientError::from(status.clone()) {
            denied @ ClientError::Denied(_) => denied.into(),
            _ => Failure::new(
                Exit::Unavailable,
                format!(
                    "large collections could not be checked: {}; see `storectl status`",
                    status.message()
                ),
            ),
        })?;
        let checked = checked.into_inner();
        Ok(Damaged { keys: checked.damaged_collections.into_iter().collect(), more: checked.more })
    }

    /// The keys as users know them.
    pub(super) fn names(&self) -> Vec<String> {
        self.keys.iter().map(|key| words::key(key)).collect()
    }

    /// A line for each, with the remedy.
    pub(super) fn problems(&self) -> Vec<String> {
        let mut problems = Vec::from_iter(self.keys.iter().map(|key| doctor::damaged_collection(key)));
        if self.more > 0 {
            problems.push(format!("so have {}: run this again later", counted(self.more, "more collection")));
        }
        problems
    }
}
