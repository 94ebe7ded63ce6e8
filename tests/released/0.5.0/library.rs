//! A program for version 0.5.0. It uses what that version added to the crate: whether a layout takes a joining node in.

use std::error::Error;
use thrifty::location::NodeId;

pub(crate) async fn run() -> Result<(), Box<dyn Error>> {
    let ring = thrifty::testing::ring(1).await?;
    let layout = ring.client().await?.layout();
    let member = layout.members[0].id;
    assert!(layout.takes_in(member, None) && layout.takes_in(member, Some(&layout)));
    assert!(!layout.takes_in(NodeId(!member.0), None));
    Ok(())
}
