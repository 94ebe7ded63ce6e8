//! The scripts that a node remembers, so that clients can name them by their hashes.

#![expect(clippy::disallowed_methods, reason = "compiling has a limit in real time")]

use super::shebang::{self, Flags};
use super::{check, sha1_hex};
use crate::core::record::database::Database;
use crate::core::redis::commands::{Command, wrong_number};
use crate::core::redis::reply::Reply;
use crate::core::redis::script::Script;
use crate::gateway::offload::processor_time;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// The most bytes of scripts that a node remembers. Then it forgets all, and clients send theirs again.
const REMEMBERED_BYTES: usize = 4 << 20;

/// The same for the number of scripts.
const REMEMBERED: usize = 1000;

/// `SCRIPT LOAD` compiles on the task of its connection, and one of this many parts of the time may go to that.
const COMPILING_SHARE: u32 = 20;

/// How far it may be ahead of that share. So a burst compiles for 50 ms.
const COMPILING_AHEAD: Duration = Duration::from_secs(1);

/// Sets often hold the names of keys, as the tags of a cache do. So a run with an empty set proves nothing.
const READS_OF_SETS: [&str; 7] = ["smembers", "sscan", "spop", "srandmember", "sunion", "sinter", "sdiff"];

/// The scripts that clients have sent to this node.
#[derive(Default)]
pub(in crate::gateway::redis) struct Scripts {
    /// By their hashes.
    sources: Mutex<HashMap<String, Remembered>>,
    /// When the time that `SCRIPT LOAD` has compiled for is within its share again.
    compiling: Mutex<Option<Instant>>,
}

#[derive(Clone)]
struct Remembered {
    source: Bytes,
    /// Whether all its runs have declared their keys; `None` before the first one.
    declares: Option<bool>,
}

impl Scripts {
    /// Notes whether a run of a script has used only the keys that it declares.
    pub(in crate::gateway::redis) fn has_run(&self, source: &[u8], declares: bool) {
        let (name, text) = (sha1_hex(source), String::from_utf8_lossy(source).to_ascii_lowercase());
        let declares = declares && !READS_OF_SETS.iter().any(|command| text.contains(command));
        self.sources.lock().entry(name).and_modify(|it| *it.declares.get_or_insert(true) &= declares);
    }

    /// Remembers a script. Returns its hash, and what is known of it.
    fn add(&self, source: &Bytes) -> (String, Remembered) {
        let name = sha1_hex(source);
        let mut all = self.sources.lock();
        if !all.contains_key(&name) {
            if all.len() >= REMEMBERED
                || all.values().map(|it| it.source.len()).sum::<usize>() + source.len() > REMEMBERED_BYTES
            {
                all.clear();
            }
            all.insert(name.clone(), Remembered { source: Bytes::copy_from_slice(source), declares: None });
        }
        let remembered = all[&name].clone();
        (name, remembered)
    }

    /// Carries out `SCRIPT LOAD`. If there is no time to compile a script, its errors show when it runs.
    fn load(&self, source: &Bytes) -> Result<String, String> {
        shebang::flags(source)?;
        let (now, compiling) = (Instant::now(), || self.compiling.lock());
        if compiling().is_none_or(|until| until < now + COMPILING_AHEAD) {
            let (began, checked) = (processor_time(), check(source));
            let mut until = compiling();
            *until = Some(
                until.unwrap_or(now).max(now) + processor_time().saturating_sub(began) * COMPILING_SHARE,
            );
            checked?;
        }
        Ok(self.add(source).0)
    }

    fn named(&self, name: &[u8]) -> Option<Remembered> {
        let name = std::str::from_utf8(name).ok()?.to_ascii_lowercase();
        self.sources.lock().get(&name).cloned()
    }

    /// Reads the arguments of `EVAL` or `EVALSHA`.
    pub(in crate::gateway::redis) fn command(
        &self,
        name: &str,
        database: Database,
        arguments: &[Bytes],
    ) -> Result<Command, String> {
        let [script, _, ..] = arguments else { return Err(wrong_number(name)) };
        let is_hash = name.starts_with("evalsha");
        let named =
            is_hash.then(|| self.named(script).ok_or("NOSCRIPT No matching script. Please use EVAL."));
        let named = named.transpose()?;
        let source = named.as_ref().map_or(script, |it| &it.source).clone();
        let read_only = match (shebang::flags(&source)?, name.ends_with("_ro")) {
            (Some(Flags { no_writes: false }), true) => {
                return Err("ERR Can not execute a script with write flag using *_ro command.".into());
            }
            (Some(Flags { no_writes }), _) => no_writes,
            (None, read_only) => read_only,
        };
        let declares = named.unwrap_or_else(|| self.add(&source).1).declares == Some(true);
        Script::command(source, database, &arguments[1..], read_only, declares)
    }

    /// Carries out `SCRIPT`.
    pub(in crate::gateway::redis) fn manage(&self, arguments: &[Bytes]) -> Result<Reply, String> {
        let Some((what, rest)) = arguments.split_first() else { return Err(wrong_number("script")) };
        Ok(match (what.to_ascii_lowercase().as_slice(), rest) {
            (b"load", [source]) => Reply::text(self.load(source)?),
            (b"exists", [_, ..]) => {
                let exists = |name: &Bytes| Reply::Integer(self.named(name).is_some().into());
                Reply::List(rest.iter().map(exists).collect())
            }
            (b"flush", [] | [_]) => {
                self.sources.lock().clear();
                Reply::OK
            }
            _ => return Err("ERR unknown subcommand or wrong number of arguments for 'script'".into()),
        })
    }
}
