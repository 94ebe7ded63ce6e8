//! What several commands need.

pub(crate) mod agreement;
pub(crate) mod child;
pub(crate) mod clock;
mod family;
pub(crate) mod guard;
pub(crate) mod keyboard;
pub(crate) mod node_name;
pub(crate) mod progress;
pub(crate) mod target;
mod terminal;

use thrifty_core::record::database::Database;

/// Reads the number of a database of Redis.
pub(crate) fn database(text: &str) -> Result<Database, &'static str> {
    text.parse::<u8>().ok().and_then(Database::new).ok_or("write a number from 0 to 15")
}
