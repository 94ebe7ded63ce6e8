//! `storectl watch KEY` and `storectl watch --prefix`: print each change, or run a command for it.

use super::ls;
use crate::cli::key::typed;
use crate::cli::options::must_store;
use crate::cli::{Exit, Failure, Lines, notice, text};
use crate::client::{Event, Found, Scanned, Scope, WatchOptions};
use crate::core::record::Version;
use crate::tools::storectl::TOOL;
use crate::tools::storectl::shared::target::Target;
use bytes::Bytes;
use clap::{ArgGroup, Args};
use serde_json::json;
use std::collections::{BTreeSet, HashMap};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::process::Stdio;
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

    /// Don't begin with the current values
    #[arg(long, requires = "keys")]
    changes_only: bool,

    /// Run this for each change, instead of printing it
    #[arg(last = true, value_name = "COMMAND", requires = "keys", conflicts_with = "json")]
    command: Vec<OsString>,
}

/// What has happened to a key.
enum Change {
    Put(Found),
    Delete,
    Expire,
}

impl Change {
    fn name(&self) -> &'static str {
        match self {
            Change::Put(_) => "put",
            Change::Delete => "delete",
            Change::Expire => "expire",
        }
    }
}

/// The versions that were reported. With them, no command runs twice for a change, and a new listing shows as changes.
#[derive(Default)]
struct Reported {
    versions: HashMap<Bytes, Version>,
    /// During a listing, the keys that were not in it so far.
    unlisted: BTreeSet<Bytes>,
}

impl Reported {
    fn changes(&mut self, event: Event) -> Vec<(Bytes, Change)> {
        let mut changes = match event {
            Event::Put(key, found) => vec![(key, Change::Put(found))],
            Event::Delete { key, expired_at_ms: None, .. } => vec![(key, Change::Delete)],
            Event::Delete { key, .. } => vec![(key, Change::Expire)],
            Event::Synced => self.unlisted.iter().map(|key| (key.clone(), Change::Delete)).collect(),
            Event::Reset => {
                self.unlisted = self.versions.keys().cloned().collect();
                Vec::new()
            }
            Event::Interrupted(_) => Vec::new(),
        };
        changes.retain(|(key, change)| {
            self.unlisted.remove(key);
            match change {
                Change::Put(found) => self.versions.insert(key.clone(), found.version) != Some(found.version),
                Change::Delete | Change::Expire => self.versions.remove(key).is_some(),
            }
        });
        changes
    }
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
        mut count: u64,
        json: bool,
    ) -> Result<(), Failure> {
        let options = WatchOptions { keys_only: self.keys_only, ..WatchOptions::default() };
        let mut watch = must_store(target.client().await?)?.watch_with(scope, options);
        let (mut reported, mut lines) = (Reported::default(), Lines::default());
        let (mut has_begun, mut is_interrupted) = (false, false);
        loop {
            let (event, skips) = (watch.next().await?, self.changes_only && !has_begun);
            match &event {
                Event::Interrupted(why) if !has_begun => return Err(Failure::new(Exit::Unavailable, why)),
                Event::Interrupted(why) => {
                    is_interrupted = true;
                    notice(
                        TOOL,
                        &format!("the watch is interrupted, and goes on when the ring is back: {why}"),
                    );
                }
                Event::Synced if std::mem::take(&mut is_interrupted) => {
                    notice(TOOL, "the watch has caught up")
                }
                Event::Synced => has_begun = true,
                _ => {}
            }
            for (key, change) in reported.changes(event).into_iter().filter(|_| !skips) {
                match &self.command[..] {
                    [program, arguments @ ..] => self.run_command(program, arguments, &key, change).await?,
                    [] => {
                        let line = if json { self.object(key, change) } else { self.line(&key, &change) };
                        if !(lines.line(line)? && lines.flush()?) {
                            return Ok(());
                        }
                    }
                }
                count -= 1;
                if count == 0 {
                    return Ok(());
                }
            }
        }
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
        text::insert(&mut object, "key", &key);
        if let Change::Put(Found { value, version, content_type, expires_at_ms, .. }) = change {
            let found = Scanned { key, value, version, content_type, expires_at_ms };
            object = ls::object(&found);
            if !self.keys_only {
                text::insert(&mut object, "value", &found.value);
            }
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
        let value = found.map(|found| &found.value[..]).filter(|_| !self.keys_only);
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
