//! How a node serves requests.
//!
//! | file | contents |
//! | --- | --- |
//! | `request` | what a caller asks of a set, and what it gets back |
//! | `receipts` | how a write is repeated without taking effect twice |
//! | `deferred` | writes that one owner takes alone |
//! | `draft` | how the waiting requests become one entry |
//! | `bulk` | how many large writes may be uncommitted |
//! | `queue` | where a request goes, and when it gets its reply |

mod bulk;
pub(super) mod deferred;
mod draft;
pub(super) mod queue;
pub mod receipts;
pub(super) mod request;
