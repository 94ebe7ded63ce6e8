//! The commands that name scripts by their hashes. The store remembers the scripts.

#![expect(clippy::disallowed_methods, reason = "compiling has a limit in real time")]

use super::shebang::{self, Flags};
use super::{check, sha1_hex};
use crate::core::record::database::Database;
use crate::gateway::offload::processor_time;
use crate::store;
use crate::store::redis::Remembered;
use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use std::time::{Duration, Instant};
use thrifty_redis::commands::{Command, wrong_number};
use thrifty_redis::error::{Code, Error};
use thrifty_redis::reply::Reply;
use thrifty_redis::script::Script;

/// `SCRIPT LOAD` compiles on the task of its connection, and one of this many parts of the time may go to that.
const COMPILING_SHARE: u32 = 20;

/// How far it may be ahead of that share. So a burst compiles for 50 ms.
const COMPILING_AHEAD: Duration = Duration::from_secs(1);

/// Sets often hold the names of keys, as the tags of a cache do. So a run with an empty set proves nothing.
const READS_OF_SETS: [&str; 7] = ["smembers", "sscan", "spop", "srandmember", "sunion", "sinter", "sdiff"];

/// One command looks for at most so many scripts at other nodes.
const MOST_SOUGHT: usize = 16;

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
    pub(in crate::gateway::redis) fn has_run(&self, source: &[u8], declares: bool) {
        let (name, text) = (sha1_hex(source), String::from_utf8_lossy(source).to_ascii_lowercase());
        let declares = declares && !READS_OF_SETS.iter().any(|command| text.contains(command));
        self.known.has_run(&name, declares);
    }

    /// The hashes in a command whose scripts this node lacks.
    pub(in crate::gateway::redis) fn unknown(&self, name: &str, arguments: &[Bytes]) -> Vec<String> {
        let named = match (name, arguments) {
            ("evalsha" | "evalsha_ro", [_, ..]) => &arguments[..1],
            ("script", [what, all @ ..]) if what.eq_ignore_ascii_case(b"exists") => all,
            _ => return Vec::new(),
        };
        named
            .iter()
            .filter_map(|it| hash(it))
            .filter(|it| self.known.get(it).is_none())
            .take(MOST_SOUGHT)
            .collect()
    }

    /// Asks the other members for these.
    pub(in crate::gateway::redis) async fn find(&self, hashes: &[String]) {
        join_all(hashes.iter().map(|hash| self.known.find(hash, sha1_hex))).await;
    }

    /// Carries out `SCRIPT LOAD`. If there is no time to compile a script, its errors show when it runs.
    fn load(&self, source: &Bytes) -> Result<String, Error> {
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

    fn named(&self, name: &[u8]) -> Option<Remembered> {
        self.known.get(&hash(name)?)
    }

    /// Reads the arguments of `EVAL` or `EVALSHA`.
    pub(in crate::gateway::redis) fn command(
        &self,
        name: &str,
        database: Database,
        arguments: &[Bytes],
    ) -> Result<Command, Error> {
        let [script, _, ..] = arguments else { return Err(wrong_number(name)) };
        let is_hash = name.starts_with("evalsha");
        let named = is_hash.then(|| {
            self.named(script).ok_or(Error::fixed(Code::NoScript, "No matching script. Please use EVAL."))
        });
        let named = named.transpose()?;
        let source = named.as_ref().map_or(script, |it| &it.source).clone();
        let read_only = match (shebang::flags(&source)?, name.ends_with("_ro")) {
            (Some(Flags { no_writes: false }), true) => {
                return Err(Error::fixed(
                    Code::Err,
                    "Can not execute a script with write flag using *_ro command.",
                ));
            }
            (Some(Flags { no_writes }), _) => no_writes,
            (None, read_only) => read_only,
        };
        let declares =
            named.unwrap_or_else(|| self.known.add(&sha1_hex(&source), &source)).declares == Some(true);
        Script::command(source, database, &arguments[1..], read_only, declares)
    }

    /// Carries out `SCRIPT LOAD` or `SCRIPT EXISTS`; `None` for any other subcommand.
    pub(in crate::gateway::redis) fn manage(
        &self,
        what: &[u8],
        rest: &[Bytes],
    ) -> Option<Result<Reply, Error>> {
        Some(match (what.to_ascii_lowercase().as_slice(), rest) {
            (b"load", [source]) => self.load(source).map(Reply::text),
            (b"exists", [_, ..]) => {
                let exists = |name: &Bytes| Reply::Integer(self.named(name).is_some().into());
                Ok(Reply::List(rest.iter().map(exists).collect()))
            }
            _ => return None,
        })
    }
}
