//! What the commands ask that [concern the whole ring](super::Runs::Query). The node carries them out.

use super::{ChannelsQuery, Info, Scan, SentinelQuery};
use crate::multi::Item;
use crate::pattern::Pattern;
use bytes::Bytes;
use thrifty_core::record::database::Database;

/// Such a command, with valid arguments.
#[derive(Clone, Debug)]
pub enum Query {
    Scan(Scan),
    Keys(Database, Pattern),
    RandomKey(Database),
    Count(Database),
    /// Deletes the keys of one database, or of all.
    Flush(Option<Database>),
    Info(Info),
    Time,
    Channels(ChannelsQuery),
    Sentinel(SentinelQuery),
}

impl Query {
    /// What it means for the other commands of a `MULTI`.
    pub fn item(&self) -> Item {
        match self {
            Query::Scan(Scan { database, pattern, .. }) | Query::Keys(database, pattern) => {
                Item::Query(*database, pattern.prefix())
            }
            Query::RandomKey(database) | Query::Count(database) => Item::Query(*database, Bytes::new()),
            Query::Info(info) if info.counts_keys() => Item::QueryOfAll,
            Query::Flush(_) => Item::Flush,
            Query::Info(_) | Query::Time | Query::Channels(_) | Query::Sentinel(_) => Item::Other,
        }
    }
}
