//! A program for version 0.6.0. It uses what that version added to the crate: what a census says about broken links.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use thrifty::core::ring::census::Census;
use thrifty::location::NodeId;

pub(crate) async fn run() -> Result<(), Box<dyn Error>> {
    let ring = thrifty::testing::ring(1).await?;
    let member = ring.client().await?.layout().members[0].id;
    let mut census = Census::default();
    // A member that reports nothing about its links is taken for an older program.
    census.vitals.entry(member).or_default();
    let broken: BTreeMap<NodeId, Vec<NodeId>> = census.broken_links();
    let isolated: BTreeSet<NodeId> = census.isolated();
    assert!(broken.is_empty() && isolated.is_empty() && !census.knows_all_links());
    assert!(census.without([member]).knows_all_links());
    Ok(())
}
