//! `storectl ls`: lists keys in order.

use crate::cli::key::typed;
use crate::cli::options::Care;
use crate::cli::{Exit, Failure, Lines, notice};
use crate::storectl::TOOL;
use crate::storectl::shared::database;
use crate::storectl::shared::target::Target;
use bytes::Bytes;
use clap::Args;
use serde_json::{Value, json};
use std::cell::Cell;
use thrifty_client::client::{Order, Scan, ScanOptions, Scanned};
use thrifty_core::record::database::Database;
use thrifty_core::request::quorum::Consistency;
use thrifty_wire::{status, text};

/// The width of a time from [`text::utc`].
const TIME_WIDTH: usize = 24;

const NOTES: &str = r#"Examples:
  storectl ls                               all keys
  storectl ls events/ --reverse --limit 10  the last ten of those that begin with `events/`
  storectl ls --first a --last c            from `a` to `c`, so without `cherry`
  storectl ls user/ --delimiter /           the keys and folders in `user/`
  storectl ls -l --limit 20                 with time of writing, expiry (or -) and bytes of the value
  storectl --peer 127.0.0.1:9901 ls --local only keys that this node holds itself
  storectl ls --json | jq -r .key           JSON lines: key, version, written_at, expires_at_ms

Bytes that are not printable are escaped: \n \r \t, \\ for a backslash, \xff for any other byte. With
--escaped, `ls` reads PREFIX in this form, and get, put and del read KEY in it. In JSON, a key that is
not UTF-8 is `key_base64`.

Exit codes: 0 all listed, 2 wrong usage, 3 unavailable, or some keys may be missing because too few of
their owners answered."#;

/// The options of `storectl ls`.
#[derive(Args, Clone, Debug)]
#[command(after_help = NOTES)]
pub(crate) struct Ls {
    /// List only keys that begin with PREFIX
    #[arg(default_value = "", hide_default_value = true, allow_negative_numbers = true)]
    prefix: String,

    /// Read PREFIX, KEY and TEXT in the form in which keys are printed: \xff is a byte, \n a newline, \\ a backslash
    #[arg(long)]
    escaped: bool,

    /// Also print when each key was written (UTC), when it expires, and the size of its value. This is slower, since it
    /// reads the values
    #[arg(short, long)]
    long: bool,

    /// List at most this many keys
    #[arg(long, value_name = "COUNT")]
    limit: Option<u64>,

    /// Begin with the highest key
    #[arg(short, long)]
    reverse: bool,

    /// Leave out the keys below KEY
    #[arg(long, value_name = "KEY", default_value = "", hide_default_value = true)]
    first: String,

    /// Leave out the keys above KEY
    #[arg(long, value_name = "KEY", default_value = "", hide_default_value = true)]
    last: String,

    /// Show all keys that have TEXT after PREFIX as one folder, which ends with TEXT
    #[arg(short, long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    delimiter: String,

    /// List the keys of this database of Redis
    #[arg(long, value_name = "NUMBER", value_parser = database)]
    database: Option<Database>,

    /// List only keys that the node at --peer holds itself
    #[arg(long)]
    local: bool,

    #[command(flatten)]
    care: Care,

    /// Print JSON lines: an object for each key
    #[arg(long)]
    json: bool,
}

impl Ls {
    /// Prints the keys.
    pub(crate) async fn run(&self, target: &Target) -> Result<(), Failure> {
        let local = self.local.then(|| target.connect.node("--local")).transpose()?;
        let prefix = self.database.unwrap_or_default().stored(typed(&self.prefix, self.escaped)?);
        let (order, limit) = (self.order()?, self.limit.unwrap_or(u64::MAX));
        let options = ScanOptions { prefix, keys_only: !self.long, local, limit, ..ScanOptions::default() };
        let (client, none) = (target.store(&self.care).await?, Cell::new(true));
        let line = |key: &Scanned| {
            none.set(false);
            self.line(key)
        };
        let scan = client.scan(options).ordered(order).include_large();
        let achieved = list(scan, &self.care, limit, line).await?;
        if none.get()
            && let Some(prefix) = self.prefix.strip_suffix('*')
        {
            let what = format!("no key begins with {:?}: ls takes a prefix and no pattern", self.prefix);
            notice(TOOL, &format!("{what}, so try `storectl ls {prefix}`"));
        }
        if self.local { Ok(()) } else { self.care.must_be_complete(achieved) }
    }

    fn order(&self) -> Result<Order, Failure> {
        let [first, last, delimiter] =
            [&self.first, &self.last, &self.delimiter].map(|it| typed(it, self.escaped));
        let stored =
            |key: Bytes| if key.is_empty() { key } else { self.database.unwrap_or_default().stored(key) };
        let (first, last) = (stored(first?), stored(last?));
        if !last.is_empty() && first > last {
            return Err(Failure::new(Exit::Usage, "--first is above --last: swap them, also with --reverse"));
        }
        let order = if self.reverse { Order::descending() } else { Order::ascending() };
        Ok(order.first(first).last(last).delimiter(delimiter?))
    }

    fn line(&self, found: &Scanned) -> String {
        let name = found.key.slice(self.database.unwrap_or_default().prefix().len()..);
        let found = &Scanned { key: name, ..found.clone() };
        match (self.json, self.long) {
            (true, long) => {
                let mut object = object(found);
                if long && !found.is_folder() && !found.is_large_collection() {
                    object["bytes"] = found.value.len().into();
                }
                object.to_string()
            }
            (false, false) => text::escape(&found.key),
            (false, true) => long(found),
        }
    }
}

/// Prints a line for each key until the reader closes the pipe. Returns the lowest consistency of the list.
pub(crate) async fn list(
    mut scan: Scan<'_>,
    care: &Care,
    limit: u64,
    line: impl Fn(&Scanned) -> String,
) -> Result<Consistency, Failure> {
    let mut lines = Lines::default();
    for _ in 0..limit {
        let Some(key) = scan.next().await else { break };
        let key = key.map_err(|error| care.listing_failure(error))?;
        if !lines.line(line(&key))? {
            break;
        }
    }
    lines.flush()?;
    Ok(scan.achieved())
}

/// A key without its value, as JSON.
pub(crate) fn object(key: &Scanned) -> Value {
    let written_at = text::utc(key.version.wall_ms());
    let mut object = match key.is_folder() {
        true => json!({ "folder": true }),
        false => json!({ "version": key.version.to_string(), "written_at": written_at }),
    };
    text::bytes::insert(&mut object, "key", &key.key);
    if let Some(at) = key.expires_at_ms {
        object["expires_at_ms"] = at.into();
    }
    if let Some(note) = status::left_out(&key.key, &key.content_type) {
        object["note"] = note.into();
    }
    object
}

fn long(key: &Scanned) -> String {
    if key.is_folder() {
        return format!("{0:TIME_WIDTH$}  {0:TIME_WIDTH$}  {0:>7}  {1}", "-", text::escape(&key.key));
    }
    let written_at = text::utc(key.version.wall_ms());
    let expires_at = key.expires_at_ms.map_or("-".into(), text::utc);
    let bytes = if key.is_large_collection() { "large".into() } else { key.value.len().to_string() };
    format!("{written_at}  {expires_at:TIME_WIDTH$}  {bytes:>7}  {}", text::escape(&key.key))
}
