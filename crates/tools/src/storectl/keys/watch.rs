//! `storectl watch KEY` and `storectl watch --prefix`: print each change, or run a command for it.

mod changes;

use super::ls;
use crate::cli::key::typed;
use crate::cli::options::must_store;
use crate::cli::value::check_complete;
use crate::cli::{Exit, Failure, Lines, notice};
use crate::storectl::TOOL;
use crate::storectl::shared::target::Target;
use bytes::Bytes;
use changes::{Change, Changes};
use clap::{ArgGroup, Args};
use serde_json::json;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::process::Stdio;
use thrifty_client::client::{Found, Scanned, Scope, WatchOptions};
use thrifty_wire::{status, text};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

/// The largest value in the environment of a command. Linux starts no program with a variable of twice this size.
const VARIABLE_BYTES: usize = 64 << 10;

/// The options of `storectl watch` for keys.
#[derive(Args, Clone, Debug)]
#[command(group(ArgGroup::new("keys").args(["key", "prefix"])))]
pub(crate) struct WatchKeys {
    /// The key to watch. Without a key or --prefix, watch the ring
    #[arg(allow_negative_numbers = true)]
    key: Option<String>,

    /// Watch all keys that begin with PREFIX; '' is all keys
    #[arg(long)]
    prefix: Option<String>,

    /// Read KEY or PREFIX as `storectl ls` prints keys: \xff is a byte, \n a newline, \\ a backslash
    #[arg(long, requires = "keys")]
    escaped: bool,

    /// Leave out the values
    #[arg(long, requires = "keys")]
    keys_only: bool,

    /// Skip the values that the watch finds while it begins
    #[arg(long, requires = "keys")]
    changes_only: bool,

    /// Run this for each change, instead of printing it
    #[arg(last = true, value_name = "COMMAND", requires = "keys", conflicts_with = "json")]
    command: Vec<OsString>,
}

impl WatchKeys {
    /// The keys to watch; `None` for the ring.
    pub(crate) fn scope(&self) -> Result<Option<Scope>, Failure> {
        if let Some(prefix) = self.key.as_ref().or(self.prefix.as_ref()).and_then(|it| it.strip_suffix('*')) {
            notice(TOOL, &format!("* is a character like any other here: did you mean --prefix {prefix:?}?"));
        } else if let Some(key) = self.key.as_ref().filter(|key| key.ends_with('/')) {
            notice(TOOL, &format!("this watches the one key {key:?}: did you mean --prefix {key:?}?"));
        }
        let key = self.key.as_ref().map(|key| typed(key, self.escaped).map(Scope::Key));
        key.or(self.prefix.as_ref().map(|prefix| typed(prefix, self.escaped).map(Scope::Prefix))).transpose()
    }

    /// Reports up to `count` changes.
    pub(crate) async fn run(
        &self,
        target: &Target,
        scope: Scope,
        count: u64,
        json: bool,
    ) -> Result<(), Failure> {
        let options = WatchOptions { keys_only: self.keys_only, ..WatchOptions::default() };
        let watch = must_store(target.client().await?)?.watch_with(scope, options);
        let (mut changes, mut lines) = (Changes::new(watch, self.changes_only), Lines::default());
        let mut left_out = 0;
        for _ in 0..count {
            let (key, change) = changes.next().await?;
            if let Change::Large(listed) = &change
                && let Some(note) = status::left_out(&key, &listed.content_type)
            {
                notice(TOOL, &note);
                left_out += 1;
                // A command would take its empty stdin for the value.
                if !self.command.is_empty() {
                    continue;
                }
            }
            if let [program, arguments @ ..] = &self.command[..] {
                changes.during(self.run_command(program, arguments, &key, change)).await?;
                continue;
            }
            let line = if json { self.object(key, change) } else { self.line(&key, &change) };
            if !(lines.line(line)? && lines.flush()?) {
                break;
            }
        }
        check_complete(left_out)
    }

    /// Tabs separate the fields, because those in keys and values are escaped.
    fn line(&self, key: &[u8], change: &Change) -> String {
        let (name, key) = (change.name(), text::escape(key));
        match change {
            Change::Put(found) if !self.keys_only => format!("{name}\t{key}\t{}", text::escape(&found.value)),
            _ => format!("{name}\t{key}"),
        }
    }

    fn object(&self, key: Bytes, change: Change) -> String {
        let (name, mut object) = (change.name(), json!({}));
        text::bytes::insert(&mut object, "key", &key);
        match change {
            Change::Put(Found { value, version, content_type, expires_at_ms, .. }) => {
                let found = Scanned { key, value, version, content_type, expires_at_ms };
                object = ls::object(&found);
                if !self.keys_only {
                    text::bytes::insert(&mut object, "value", &found.value);
                }
            }
            Change::Large(listed) => object = ls::object(&listed),
            Change::Delete | Change::Expire => {}
        }
        object["event"] = name.into();
        object.to_string()
    }

    /// Runs the command, and waits for it. If it fails, the watch goes on, since the next value may be a good one.
    async fn run_command(
        &self,
        program: &OsStr,
        arguments: &[OsString],
        key: &[u8],
        change: Change,
    ) -> Result<(), Failure> {
        let found = if let Change::Put(found) = &change { Some(found) } else { None };
        let version = found.map(|found| found.version.to_string());
        let value = found.filter(|_| !self.keys_only).map(|found| &found.value[..]);
        let mut command = Command::new(program);
        command.args(arguments).env("THRIFTY_WATCH_EVENT", change.name()).stdin(Stdio::piped());
        for (name, bytes) in [
            ("THRIFTY_WATCH_KEY", Some(key)),
            ("THRIFTY_WATCH_VALUE", value),
            ("THRIFTY_WATCH_VERSION", version.as_ref().map(String::as_bytes)),
        ] {
            match bytes.filter(|bytes| bytes.len() <= VARIABLE_BYTES && !bytes.contains(&0)) {
                Some(bytes) => command.env(name, OsStr::from_bytes(bytes)),
                None => command.env_remove(name),
            };
        }
        let not_run = |error| Failure::new(Exit::Usage, format!("can't run {}: {error}", program.display()));
        let mut child = command.spawn().map_err(not_run)?;
        if let Some(mut stdin) = child.stdin.take() {
            // The command need not read the value.
            tokio::select! {
                _ = stdin.write_all(value.unwrap_or_default()) => {}
                _ = child.wait() => {}
            }
        }
        let ended = child.wait().await.map_err(not_run)?;
        if !ended.success() {
            notice(
                TOOL,
                &format!("the command failed for \"{}\" ({ended}); the watch goes on", text::escape(key)),
            );
        }
        Ok(())
    }
}
