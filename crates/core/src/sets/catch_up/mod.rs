//! How a node gets the records that it has skipped or lost, and those of a segment that it gains.
//!
//! | file | contents |
//! | --- | --- |
//! | `source` | how an owner answers a fetch |
//! | `fetches` | whom a fetch asks, and which answers are enough |
//! | `copies` | how a partition becomes complete, page by page |
//! | `checks` | what a node makes sure of before a copy is deleted |

pub(super) mod checks;
pub(super) mod copies;
pub(super) mod fetches;
pub(super) mod source;
