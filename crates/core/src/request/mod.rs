//! Whom a request asks, and when it has ended.
//!
//! The coordinator of a request runs a state machine: [`read`], [`mod@write`], [`scan`], or [`update`] for a
//! [`change`] that depends on the value, which [`judge`] applies. [`machine`] has what all of them have in common.
//! [`question`] says what they ask, `answers` collects what comes back, and [`quorum`] says how many answers they need.
//! [`latency`] measures them, and [`sketch`] finds the most frequent ones. [`ordered`] merges the scans of all
//! segments, [`survey`] finds those that a scan can skip, and [`sources`] says whose replicas it needs. [`deadline`]
//! keeps a write from beginning after its sender has given up.

mod answers;
pub mod change;
pub mod deadline;
pub mod judge;
pub mod latency;
pub mod machine;
pub mod ordered;
pub mod question;
pub mod quorum;
pub mod read;
pub mod scan;
pub mod sketch;
pub mod sources;
pub mod survey;
pub mod update;
pub mod write;
