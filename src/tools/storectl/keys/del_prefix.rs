//! `storectl del --prefix`: counts the keys with a prefix, asks, and deletes them.

use crate::cli::text::{counted, escape};
use crate::cli::{Exit, Failure, notice};
use crate::client::{Client, ClientError, ScanOptions};
use crate::tools::storectl::TOOL;
use crate::tools::storectl::ring::remove::confirm;
use crate::tools::storectl::shared::progress::Progress;
use bytes::Bytes;
use futures_util::{Stream, TryStreamExt, stream};
use std::io::{IsTerminal, stdin};

/// The deletes that are in progress at the same time.
const AT_ONCE: usize = 64;

/// Returns how many keys it has deleted. With `yes`, it neither counts nor asks.
pub(super) async fn run(client: &Client, prefix: Bytes, yes: bool) -> Result<u64, Failure> {
    if !yes {
        match keys(client, &prefix).try_fold(0, async |count, _| Ok(count + 1)).await? {
            0 => return Ok(0),
            count => ask(&format!(
                "this deletes {} with the prefix \"{}\", and those that are added before you answer",
                counted(count, "key"),
                escape(&prefix)
            ))?,
        }
    }
    let deletes = keys(client, &prefix).map_ok(|key| client.delete(key)).try_buffer_unordered(AT_ONCE);
    let (mut deletes, mut progress, mut deleted) =
        (std::pin::pin!(deletes), Progress::new("delete", false), 0);
    loop {
        match deletes.try_next().await.map_err(Failure::from) {
            Ok(Some(_)) => deleted += 1,
            Ok(None) => return Ok(deleted),
            Err(Failure { exit, message }) => {
                let so_far =
                    format!("{} deleted so far: run the same command again", counted(deleted, "key"));
                return Err(Failure::new(exit, format!("{message}; {so_far}")));
            }
        }
        progress.at(deleted, None, None);
    }
}

fn keys<'a>(client: &'a Client, prefix: &Bytes) -> impl Stream<Item = Result<Bytes, ClientError>> + 'a {
    let scan = client.scan(ScanOptions { prefix: prefix.clone(), keys_only: true, ..ScanOptions::default() });
    stream::try_unfold(scan, async |mut scan| {
        Ok(scan.next().await.transpose()?.map(|found| (found.key, scan)))
    })
}

fn ask(what: &str) -> Result<(), Failure> {
    if !stdin().is_terminal() {
        return Err(Failure::new(Exit::Usage, format!("{what}, but no terminal is there to ask: add --yes")));
    }
    notice(TOOL, what);
    confirm(&mut stdin().lock())
}
