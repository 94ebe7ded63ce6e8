//! `storectl locks` and `storectl unlock`: show the locks that are held, and break one.

use crate::cli::key::{Key, typed};
use crate::cli::options::must_store;
use crate::cli::{Exit, Failure, Lines, notice};
use crate::storectl::TOOL;
use crate::storectl::shared::clock::RingClock;
use crate::storectl::shared::target::Target;
use bytes::Bytes;
use clap::Args;
use futures_util::{StreamExt, TryStreamExt, stream};
use serde_json::json;
use thrifty_client::client::{Client, ClientError, LockHolder, ScanOptions, Scanned};
use thrifty_core::record::structure::Kind;
use thrifty_wire::text;

/// How many keys are read at the same time.
const AT_ONCE: usize = 64;

#[derive(Args)]
#[command(after_help = "\
Examples:
  storectl locks                            all locks, with their holders and waiters
  storectl locks jobs/                      those whose keys begin with `jobs/`
  storectl locks --json | jq .waiters       JSON lines: key, holder, expires_at_ms, left_ms, waiters

Locks have no index, so it scans PREFIX, and reads each value that expires. A lock has the content type
application/vnd.thrifty.lock, so those of clients up to version 0.7.0 are not listed.")]
pub(crate) struct Locks {
    /// List only locks whose keys begin with PREFIX
    #[arg(default_value = "", hide_default_value = true, allow_negative_numbers = true)]
    prefix: String,

    /// Read PREFIX in the form in which keys are printed: \xff is a byte, \n a newline, \\ a backslash
    #[arg(long)]
    escaped: bool,

    /// Print JSON lines: an object for each lock
    #[arg(long)]
    json: bool,
}

impl Locks {
    /// Prints the locks, in the order of their keys.
    pub(crate) async fn run(&self, target: &Target) -> Result<(), Failure> {
        let (prefix, client) = (typed(&self.prefix, self.escaped)?, must_store(target.client().await?)?);
        let clock = RingClock::read(&client, "no lock was listed").await?;
        let mut locks = find(&client, prefix, clock).await?;
        locks.sort_by(|one, other| one.key.cmp(&other.key));
        if locks.is_empty() && !self.json {
            notice(TOOL, "no lock is held");
            return Ok(());
        }
        let lines = if self.json { locks.iter().map(Listed::json).collect() } else { table(&locks) };
        let mut out = Lines::default();
        for line in lines {
            if !out.line(line)? {
                break;
            }
        }
        out.flush().map(drop)
    }
}

/// A lock, as it was when it was read.
struct Listed {
    key: Bytes,
    holder: LockHolder,
    left_ms: u64,
    waiters: Option<u32>,
}

impl Listed {
    fn json(&self) -> String {
        let LockHolder { text, expires_at_ms, .. } = &self.holder;
        let mut object = json!({ "holder": text, "expires_at_ms": expires_at_ms, "left_ms": self.left_ms, "waiters": self.waiters });
        text::bytes::insert(&mut object, "key", &self.key);
        object.to_string()
    }
}

async fn find(client: &Client, prefix: Bytes, clock: RingClock) -> Result<Vec<Listed>, ClientError> {
    let scan = client.scan(ScanOptions { prefix, keys_only: true, ..ScanOptions::default() }).include_lost();
    let keys =
        stream::try_unfold(scan, async |mut scan| Ok(scan.next().await.transpose()?.map(|key| (key, scan))));
    // The get of a large collection would fail.
    let may_be_lock = |key: &Scanned| {
        key.expires_at_ms.is_some() && !key.is_lost() && Kind::of(&key.content_type).is_none()
    };
    let expiring = keys.try_filter(|key| std::future::ready(may_be_lock(key)));
    let read = async |key: Bytes| {
        let listed = |(holder, waiters): (LockHolder, _)| {
            let left_ms = holder.expires_at_ms.saturating_sub(clock.now_ms());
            Listed { key: key.clone(), holder, left_ms, waiters }
        };
        Ok(client.inspect_lock(key.clone()).await?.map(listed))
    };
    let found = expiring.map_ok(|scanned| read(scanned.key)).try_buffered(AT_ONCE);
    found.filter_map(async |lock| lock.transpose()).try_collect().await
}

fn table(locks: &[Listed]) -> Vec<String> {
    let row = |lock: &Listed| {
        let waiters = lock.waiters.map_or("?".into(), |count| count.to_string());
        [text::escape(&lock.key), seconds(lock.left_ms), waiters, text::escape(lock.holder.text.as_bytes())]
    };
    let head = ["LOCK", "TIME LEFT", "WAITERS", "HOLDER"].map(String::from);
    let rows = Vec::from_iter([head].into_iter().chain(locks.iter().map(row)));
    let width = rows.iter().map(|[key, ..]| key.chars().count()).max().unwrap_or(0);
    let line = |[key, left, waiters, holder]: &[String; 4]| {
        format!("{key:width$}  {left:>9}  {waiters:>7}  {holder}")
    };
    rows.iter().map(|row| line(row).trim_end().to_owned()).collect()
}

fn seconds(ms: u64) -> String {
    format!("{:.1} s", ms as f64 / 1e3)
}

#[derive(Args)]
#[command(after_help = "\
Examples:
  storectl unlock nightly-backup

The holder loses the lock within about a second. The next one gets it when that holder has stopped, or when its time
has run out. `storectl del` frees a lock at once instead, so two holders may then run at the same time.

Exit codes: 0 broken, 1 it is not held, 3 unavailable, 4 the key is no lock.")]
pub(crate) struct Unlock {
    #[command(flatten)]
    key: Key,

    /// Also break a lock without the content type of locks, as clients up to version 0.7.0 take it. This overwrites
    /// any value that expires and is 32 hex digits, alone or followed by a space and a text
    #[arg(long)]
    force: bool,
}

impl Unlock {
    /// Breaks the lock, and says what happens next.
    pub(crate) async fn run(&self, target: &Target) -> Result<(), Failure> {
        let (key, client) = (self.key.bytes()?, must_store(target.client().await?)?);
        let (name, clock) = (text::escape(&key), RingClock::read(&client, "the lock was not broken").await?);
        let Some(mut holder) = client.break_lock(key, clock.now_ms(), self.force).await? else {
            return Err(Failure::new(
                Exit::NotFound,
                format!("the lock \"{name}\" is not held: `storectl locks` lists those that are held"),
            ));
        };
        holder.text = holder.text.trim_start_matches("broken: ").into();
        let (of, left) = (held_by(&holder), seconds(holder.expires_at_ms.saturating_sub(clock.now_ms())));
        notice(
            TOOL,
            &format!(
                "the lock \"{name}\"{of} is broken: it is free when its holder releases it, or in {left}. If that \
                 holder has ended, `storectl del` frees it at once"
            ),
        );
        Ok(())
    }
}

/// What follows the name of a lock in messages.
pub(super) fn held_by(holder: &LockHolder) -> String {
    match holder.text.as_bytes() {
        [] => String::new(),
        text => format!(" (held by {})", text::escape(text)),
    }
}
