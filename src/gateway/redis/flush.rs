//! `FLUSHDB` and `FLUSHALL`. They list the keys and delete each by itself, so they can fail after some.

use super::host;
use crate::core::coordinator::Operation;
use crate::core::record::database::{Database, OTHER_DATABASES};
use crate::core::request::change::{Change, Edit};
use crate::core::request::quorum::Consistency;
use crate::core::ring::token::Segment;
use crate::core::ring::users::Level;
use crate::location::access::Access;
use crate::store::Store;
use crate::store::calls::checked;
use crate::store::error::StoreError;
use crate::text::{counted, of_step};
use bytes::Bytes;
use futures_util::TryStreamExt;
use futures_util::future::join_all;
use std::time::Duration;
use thrifty_redis::error::{Code, Error};
use thrifty_redis::reply::Reply;
use tokio::time::Instant;

/// How many keys are deleted at the same time.
const DELETES: usize = 128;

/// Deletes the keys of one database, or of all.
pub(super) async fn flush(
    database: Option<Database>,
    store: &Store,
    access: &Access,
    timeout: Duration,
) -> Reply {
    let mut flush = Flush { store, access, timeout, deleted: 0, unknown: 0 };
    flush.run(database).await.map_or_else(|why| failed(&why, flush.deleted, flush.unknown), |()| Reply::OK)
}

/// The error of a flush that may have deleted keys. Any other code than `UNKNOWN` says that nothing was done.
fn failed(why: &StoreError, deleted: u64, unknown: u64) -> Reply {
    let perhaps = match (deleted, unknown) {
        // Only the listing can have timed out, and that is a read.
        (0, 0) => return host::outcome(why).into_error(true),
        (_, 0) => String::new(),
        (_, unknown) => format!(", and perhaps {unknown} more"),
    };
    Reply::Error(Error::new(
        Code::Unknown,
        format!(
            "the command has deleted {}{perhaps}, and then failed: {}; repeat it to delete the others",
            counted(deleted, "key"),
            of_step(why)
        ),
    ))
}

struct Flush<'a> {
    store: &'a Store,
    access: &'a Access,
    timeout: Duration,
    deleted: u64,
    /// The deletes whose outcome is unknown.
    unknown: u64,
}

impl Flush<'_> {
    async fn run(&mut self, database: Option<Database>) -> Result<(), StoreError> {
        let (prefixes, needed) = match database {
            Some(database) => (vec![database.prefix()], format!("database {database}")),
            None => (vec![String::new(), OTHER_DATABASES.into()], "all databases".into()),
        };
        let allowed =
            prefixes.iter().try_for_each(|it| self.access.check_prefix(Level::Write, it.as_bytes()));
        allowed.map_err(|status| match status.into() {
            StoreError::Denied(_) => StoreError::Denied(format!(
                "this user may not write all keys of {needed}; nothing was done: use SCAN and DEL for its own keys"
            )),
            other => other,
        })?;
        for prefix in prefixes {
            let (requests, deadline) = (&self.store.requests, Instant::now() + self.timeout);
            let mut parts =
                requests.scan_keys(prefix.into(), Segment(0), u64::MAX, deadline, self.access).await?;
            while let Some(part) = parts.try_next().await? {
                for some in part.items.chunks(DELETES) {
                    let ended = join_all(some.iter().map(|(key, _)| self.delete(key.clone()))).await;
                    for ended in &ended {
                        self.deleted += u64::from(ended.is_ok());
                        self.unknown += u64::from(ended.as_ref().is_err_and(StoreError::outcome_unknown));
                    }
                    ended.into_iter().collect::<Result<(), _>>()?;
                }
            }
        }
        Ok(())
    }

    async fn delete(&self, key: Bytes) -> Result<(), StoreError> {
        let change = Change { condition: None, edit: Edit::Delete };
        let request = checked(key, Operation::Change(change), Consistency::Quorum)?;
        self.store.requests.carry_out(request, self.timeout, self.access).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_flush_that_has_deleted_nothing_says_so() {
        let why = StoreError::unavailable("no quorum; nothing was done");
        assert_eq!(failed(&why, 0, 0), Reply::Error(Error::parse("TRYAGAIN no quorum; nothing was done")));
        for (deleted, unknown, done) in [(5, 0, "5 keys"), (0, 2, "0 keys, and perhaps 2 more")] {
            let expected =
                format!("UNKNOWN the command has deleted {done}, and then failed: no quorum; repeat");
            assert!(
                matches!(failed(&why, deleted, unknown), Reply::Error(text) if text.to_string().starts_with(&expected))
            );
        }
    }
}
