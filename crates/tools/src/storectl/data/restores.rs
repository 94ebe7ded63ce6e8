//! The keys in which a ring lists its [`Restores`], and notes one that is unfinished.

use super::batch::{self, Ended, Trouble};
use crate::cli::{Exit, Failure, notice};
use crate::storectl::TOOL;
use bytes::Bytes;
use serde_json::json;
use thrifty_client::client::{Client, ClientError, Done, Item, PutOptions};
use thrifty_core::backup::restore::Restores;
use thrifty_core::record::clock::Stamp;
use thrifty_wire::text::of_step;

/// The key of the list. It begins like the keys of Redis's databases, so clients may write it, and `FLUSHALL` deletes
/// it with all values. But it is in no database, so no listing shows it.
const KEY: &str = "~thrifty-6f99afde733d20c3ac091cb9/db/restores";

/// The key of the same kind that has the stamp of a backup while that is being restored.
const UNFINISHED: &str = "~thrifty-6f99afde733d20c3ac091cb9/db/restoring";

/// Whether a key is one of these two, and so no data of the ring's users.
pub(super) fn is_own(key: &[u8]) -> bool {
    key == KEY.as_bytes() || key == UNFINISHED.as_bytes()
}

/// The stamp of the backup whose restore has begun and not ended.
pub(super) async fn unfinished(client: &Client) -> Result<Option<Stamp>, Failure> {
    let value = carry_out(client, Item::Get(UNFINISHED.into())).await?;
    Ok(value.and_then(|value| serde_json::from_slice(&value).ok()))
}

/// Reads the list for a backup, which can do without it.
pub(super) async fn read(client: &Client) -> Option<Restores> {
    client.get(KEY).await.ok().map(|found| parse(found.map(|found| found.value)))
}

/// Changes the list when a restore begins. `None` if this user may not keep it.
pub(super) async fn begin(
    client: &Client,
    stamp: Stamp,
    edit: impl FnOnce(&mut Restores),
) -> Result<Option<Restores>, Failure> {
    let begun = async {
        let mut list = parse(carry_out(client, Item::Get(KEY.into())).await?);
        edit(&mut list);
        write(client, &list).await?;
        let put = Item::Put(UNFINISHED.into(), stamp.to_string().into(), PutOptions::default());
        carry_out(client, put).await.map(|_| list)
    };
    match begun.await {
        Ok(list) => Ok(Some(list)),
        Err(Failure { exit: Exit::Conflict, message }) => {
            notice(TOOL, &format!("{message}. So use --exactly if you restore a later backup afterwards"));
            Ok(None)
        }
        Err(Failure { exit, message }) => Err(Failure::new(exit, format!("{message}; no key was restored"))),
    }
}

/// Replaces the list when a restore ends.
pub(super) async fn end(client: &Client, list: &Restores) -> Result<(), Failure> {
    let ended = async {
        write(client, list).await?;
        carry_out(client, Item::Delete(UNFINISHED.into(), None)).await.map(drop)
    };
    ended.await.map_err(|Failure { exit, message }| {
        Failure::new(exit, format!("{message}; all keys are restored; run the same command again to finish"))
    })
}

fn parse(value: Option<Bytes>) -> Restores {
    serde_json::from_slice(&value.unwrap_or_default()).unwrap_or_default()
}

async fn write(client: &Client, list: &Restores) -> Result<(), Failure> {
    let put = Item::Put(KEY.into(), json!(list).to_string().into(), PutOptions::default());
    carry_out(client, put).await.map(drop)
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
    use thrifty_core::record::database::{Database, OTHER_DATABASES};

    #[test]
    fn the_keys_are_in_no_database() {
        for key in [KEY, UNFINISHED] {
            assert!(key.starts_with(OTHER_DATABASES));
            assert_eq!(Database::of(key.as_bytes()).1, key.as_bytes());
        }
    }
}
