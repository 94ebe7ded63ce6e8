//! The list of the backups that were restored into a ring.
//!
//! A restore stores each value as a new write. So after the restore of Monday's backup, Monday's values have newer
//! versions than those in Tuesday's backup, just like values that programs have written since. Only this list tells
//! the restore of Tuesday's backup that the values which it keeps may be older than its own.

use super::batch::{self, Ended, Trouble};
use super::clock::RingClock;
use crate::cli::{Exit, Failure, notice};
use crate::client::{Client, ClientError, Done, Item, PutOptions};
use crate::core::record::clock::Stamp;
use crate::text::of_step;
use crate::tools::storectl::TOOL;
use bytes::Bytes;
use serde_json::json;
use std::collections::BTreeMap;

/// The key of the list. It begins like the keys of Redis's databases, so clients may write it, and `FLUSHALL` deletes
/// it with all values. But it is in no database, so no listing shows it.
pub(super) const KEY: &str = "~thrifty-6f99afde733d20c3ac091cb9/db/restores";

/// See the module's documentation.
pub(super) struct Restores {
    /// For the stamp of each backup, the ring's time when its restore last wrote, in milliseconds since 1970.
    list: BTreeMap<Stamp, u64>,
    clock: RingClock,
}

impl Restores {
    /// Reads the list, and adds a backup whose restore begins. `None` if this user may not keep the list.
    pub(super) async fn begin(
        client: &Client,
        clock: RingClock,
        backup: Stamp,
    ) -> Result<Option<Self>, Failure> {
        let begun = async {
            let list = carry_out(client, Item::Get(KEY.into())).await?.unwrap_or_default();
            let mut restores = Restores { list: serde_json::from_slice(&list).unwrap_or_default(), clock };
            restores.add(client, backup).await.map(|()| restores)
        };
        match begun.await {
            Ok(restores) => Ok(Some(restores)),
            Err(Failure { exit: Exit::Conflict, message }) => {
                notice(
                    TOOL,
                    &format!("{message}. So use --exactly if you restore a later backup afterwards"),
                );
                Ok(None)
            }
            Err(Failure { exit, message }) => {
                Err(Failure::new(exit, format!("{message}; no key was restored")))
            }
        }
    }

    /// Records that the restore of a backup has ended. After one that ran `exactly`, no value of another one is left.
    pub(super) async fn end(&mut self, client: &Client, backup: Stamp, exactly: bool) -> Result<(), Failure> {
        if exactly {
            self.list.clear();
        }
        self.add(client, backup).await.map_err(|Failure { exit, message }| {
            Failure::new(
                exit,
                format!("{message}; all keys are restored; run the same command again to finish"),
            )
        })
    }

    /// Records that the ring has got values of this backup until now.
    async fn add(&mut self, client: &Client, backup: Stamp) -> Result<(), Failure> {
        self.list.insert(backup, self.clock.now_ms());
        let list = json!(self.list).to_string();
        carry_out(client, Item::Put(KEY.into(), list.into(), PutOptions::default())).await.map(drop)
    }

    /// The latest backup that is older than this one, and whose restore had not ended before `since_ms`.
    pub(super) fn older_than(&self, backup: Stamp, since_ms: u64) -> Option<Stamp> {
        self.list.range(..backup).rfind(|(_, ended_ms)| **ended_ms >= since_ms).map(|(older, _)| *older)
    }
}

/// Carries out one request, and returns the value that it has read, if any.
async fn carry_out(client: &Client, item: Item) -> Result<Option<Bytes>, Failure> {
    let is_put = matches!(item, Item::Put(..));
    match batch::carry_out(client, vec![item], &Trouble::default()).await.map(|mut ended| ended.pop()) {
        Ok(Some(Ended::Done(Done::Got(found)))) => Ok(found.map(|found| found.value)),
        Ok(_) => Ok(None),
        // A restore that deletes keys has to work on a full ring. It adds to the list again at its end.
        Err((_, ClientError::Exhausted(_))) if is_put => {
            notice(TOOL, "the ring is too full to record this restore now");
            Ok(None)
        }
        Err((_, error)) => {
            let Failure { exit, message } = error.into();
            Err(Failure::new(exit, format!("can't record this restore in the ring: {}", of_step(message))))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::record::database::{Database, OTHER_DATABASES};

    #[test]
    fn the_key_is_in_no_database() {
        assert!(KEY.starts_with(OTHER_DATABASES));
        assert_eq!(Database::of(KEY.as_bytes()).1, KEY.as_bytes());
    }
}
