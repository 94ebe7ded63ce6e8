//! The commands that name scripts by their hashes. The store remembers the scripts.

#![expect(clippy::disallowed_methods, reason = "compiling has a limit in real time")]

use super::shebang::{self, Flags};
use super::{Misses, check, sha1_hex};
use crate::core::record::database::Database;
use crate::gateway::offload::processor_time;
use crate::store;
use crate::store::redis::Remembered;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use thrifty_redis::commands::{Command, Eval, SYNTAX};
use thrifty_redis::error::{Code, Error};
use thrifty_redis::script::Script;
use thrifty_redis::source::Source;

/// `SCRIPT LOAD` compiles on the task of its connection, and one of this many parts of the time may go to that.
const COMPILING_SHARE: u32 = 20;

/// How far it may be ahead of that share. So a burst compiles for 50 ms.
const COMPILING_AHEAD: Duration = Duration::from_secs(1);

/// When the time that `SCRIPT LOAD` has compiled for is within its share again.
pub(in crate::gateway::redis) type Compiling = Mutex<Option<Instant>>;

/// The scripts of a node.
pub(in crate::gateway::redis) struct Scripts<'a> {
    pub(in crate::gateway::redis) known: &'a store::redis::Scripts,
    pub(in crate::gateway::redis) compiling: &'a Compiling,
}

/// A hash as the store has it.
fn hash(text: &[u8]) -> Option<String> {
    let is_one = text.len() == 40 && text.iter().all(u8::is_ascii_hexdigit);
    is_one.then(|| String::from_utf8_lossy(text).to_ascii_lowercase())
}

impl Scripts<'_> {
    /// Notes whether a run of a script has used only the keys that it declares.
    pub(in crate::gateway::redis) fn has_run(&self, source: &Source, declares: bool) {
        // Sets often hold the names of keys, as the tags of a cache do. So a run with an empty set proves nothing.
        let declares = declares && !source.may_find_keys();
        self.known.has_run(source.hash(sha1_hex), declares);
    }

    /// The first of these hashes for which the other members have to be asked: as many as a node can remember.
    pub(in crate::gateway::redis) fn to_fetch(&self, hashes: &[Bytes], misses: &Misses) -> Vec<String> {
        let mut unknown = BTreeSet::new();
        for hash in hashes.iter().filter_map(|text| hash(text)) {
            if self.known.get(&hash).is_none() && !misses.contains(&hash) {
                unknown.insert(hash);
            }
            if unknown.len() == store::redis::Scripts::MAX_COUNT {
                break;
            }
        }
        unknown.into_iter().collect()
    }

    /// Asks the other members for these.
    pub(in crate::gateway::redis) async fn find(&self, hashes: &[String]) {
        self.known.find(hashes, sha1_hex).await;
    }

    /// Carries out `SCRIPT LOAD`. If there is no time to compile a script, its errors show when it runs.
    pub(in crate::gateway::redis) fn load(&self, source: &Bytes) -> Result<String, Error> {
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
        let name = sha1_hex(source);
        self.known.add(&name, source);
        Ok(name)
    }

    pub(in crate::gateway::redis) fn named(&self, name: &[u8]) -> Option<Remembered> {
        self.known.get(&hash(name)?)
    }

    /// Reads the arguments of `EVAL` or `EVALSHA`.
    pub(in crate::gateway::redis) fn command(
        &self,
        eval: Eval,
        database: Database,
        arguments: &[Bytes],
    ) -> Result<Command, Error> {
        let (script, rest) = arguments.split_first().ok_or(SYNTAX)?;
        let named = eval.by_hash.then(|| {
            self.named(script).ok_or(Error::fixed(Code::NoScript, "No matching script. Please use EVAL."))
        });
        let named = named.transpose()?;
        let source = named.as_ref().map_or(script, |known| &known.source);
        let read_only = match (shebang::flags(source)?, eval.read_only) {
            (Some(Flags { no_writes: false }), true) => {
                return Err(Error::fixed(
                    Code::Err,
                    "Can not execute a script with write flag using *_ro command.",
                ));
            }
            (Some(Flags { no_writes }), _) => no_writes,
            (None, read_only) => read_only,
        };
        let known = named.unwrap_or_else(|| self.known.add(&sha1_hex(script), script));
        Script::command(known.source, database, rest, read_only, known.declares == Some(true))
    }
}
