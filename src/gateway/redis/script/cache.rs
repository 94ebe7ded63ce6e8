//! The scripts that a node remembers, so that clients can name them by their hashes.

use super::Script;
use crate::gateway::redis::commands::{Command, wrong_number};
use crate::gateway::redis::resp::Reply;
use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use bytes::Bytes;
use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};

/// The most bytes of scripts that a node remembers. Then it forgets all, and clients send theirs again.
const REMEMBERED_BYTES: usize = 4 << 20;

/// The same for the number of scripts.
const REMEMBERED: usize = 1000;

/// The scripts that clients have sent to this node, by their hashes.
#[derive(Default)]
pub(in crate::gateway::redis) struct Scripts(Mutex<HashMap<String, Bytes>>);

impl Scripts {
    /// Remembers a script, and returns its hash.
    fn add(&self, source: &Bytes) -> String {
        let hash = digest(&SHA1_FOR_LEGACY_USE_ONLY, source);
        let digits = hash.as_ref().iter().flat_map(|byte| [byte >> 4, byte & 15]);
        let name: String = digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect();
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if !all.contains_key(&name) {
            if all.len() >= REMEMBERED
                || all.values().map(Bytes::len).sum::<usize>() + source.len() > REMEMBERED_BYTES
            {
                all.clear();
            }
            all.insert(name.clone(), Bytes::copy_from_slice(source));
        }
        name
    }

    fn named(&self, name: &[u8]) -> Option<Bytes> {
        let name = std::str::from_utf8(name).ok()?.to_ascii_lowercase();
        self.0.lock().unwrap_or_else(PoisonError::into_inner).get(&name).cloned()
    }

    /// Reads the arguments of `EVAL` or `EVALSHA`.
    pub(in crate::gateway::redis) fn command(
        &self,
        name: &str,
        arguments: &[Bytes],
    ) -> Result<Command, String> {
        let [script, _, ..] = arguments else { return Err(wrong_number(name)) };
        let source = match name.starts_with("evalsha") {
            true => self.named(script).ok_or("NOSCRIPT No matching script. Please use EVAL.")?,
            false => {
                self.add(script);
                script.clone()
            }
        };
        Script::command(source, &arguments[1..], name.ends_with("_ro"))
    }

    /// Carries out `SCRIPT`.
    pub(in crate::gateway::redis) fn manage(&self, arguments: &[Bytes]) -> Result<Reply, String> {
        let Some((what, rest)) = arguments.split_first() else { return Err(wrong_number("script")) };
        Ok(match (what.to_ascii_lowercase().as_slice(), rest) {
            (b"load", [source]) => Reply::text(self.add(source)),
            (b"exists", [_, ..]) => {
                let exists = |name: &Bytes| Reply::Integer(self.named(name).is_some().into());
                Reply::List(rest.iter().map(exists).collect())
            }
            (b"flush", [] | [_]) => {
                self.0.lock().unwrap_or_else(PoisonError::into_inner).clear();
                Reply::OK
            }
            _ => return Err("ERR unknown subcommand or wrong number of arguments for 'script'".into()),
        })
    }
}
