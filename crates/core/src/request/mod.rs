//! What a write makes of a record, and whom a scan asks.
//!
//! | module | contents |
//! | --- | --- |
//! | [`change`], [`judge`] | a write with its condition, and several of them in a row |
//! | [`deadline`] | why a write doesn't begin after its sender has given up |
//! | [`question`] | what a node asks the replica of another one |
//! | [`quorum`], [`sources`] | how many owners a reader of many keys needs, and which |
//! | [`scan`], [`ordered`], [`survey`] | one step of a scan, the merge of all segments, and those that it can skip |
//! | [`latency`], [`sketch`] | how long requests take, and which are the most frequent ones |

pub mod change;
pub mod deadline;
pub mod judge;
pub mod latency;
pub mod ordered;
pub mod question;
pub mod quorum;
pub mod scan;
pub mod sketch;
pub mod sources;
pub mod survey;

use std::time::Duration;

/// How long a read waits for the owners that it asked first, before it asks the others too. This is a few times what a
/// healthy replica takes on the same machine or in the same data centre. Slow links add two round trips.
pub const HEDGE: Duration = Duration::from_millis(30);
