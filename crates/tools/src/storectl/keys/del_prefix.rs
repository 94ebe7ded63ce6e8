//! `storectl del --prefix`: counts the keys with a prefix, asks, and deletes them.

use crate::cli::{Exit, Failure, notice};
use crate::storectl::TOOL;
use crate::storectl::ring::remove::confirm;
use crate::storectl::shared::progress::Progress;
use bytes::Bytes;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use std::cell::OnceCell;
use std::future::ready;
use std::io::{IsTerminal, stdin};
use thrifty_client::client::{Client, ClientError, ScanOptions};
use thrifty_wire::text::of_step;
use thrifty_wire::text::{counted, escape};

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
    // After a failure, the deletes in progress still end and are counted.
    let failure = OnceCell::new();
    let listed = keys(client, &prefix).take_while(|_| ready(failure.get().is_none()));
    let mut deletes = std::pin::pin!(listed.map_ok(|key| client.delete(key)).try_buffer_unordered(AT_ONCE));
    let (mut progress, mut deleted, mut is_exact) = (Progress::new("delete", false), 0, true);
    while let Some(ended) = deletes.next().await {
        match ended.map_err(Failure::from) {
            Ok(_) => deleted += 1,
            Err(why) => {
                is_exact &= why.exit != Exit::Unknown;
                failure.get_or_init(|| why);
            }
        }
        progress.at(deleted, None, None);
    }
    let Some(Failure { exit, message }) = failure.get() else { return Ok(deleted) };
    let (count, perhaps) = (counted(deleted, "key"), if is_exact { "" } else { ", and perhaps more" });
    let so_far = format!("{count} deleted so far{perhaps}: run the same command again");
    Err(Failure::new(*exit, format!("{}; {so_far}", of_step(message))))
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
