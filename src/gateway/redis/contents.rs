//! What keys have while several commands work on them as one change, and the commands whose keys depend on each other.

use super::action::{Action, until};
use super::resp::Reply;
use crate::core::record::wall::Time;
use crate::core::record::{Record, Version};
use crate::core::request::change::{Change, Edit};
use crate::core::transaction::Usage;
use bytes::Bytes;
use std::collections::BTreeMap;

const UNDECLARED: &str = "ERR a script can only use the keys that it declares: EVAL script numkeys key...";

/// A command for which the change of one key depends on another key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Across {
    /// `MSETNX`.
    SetAllIfAbsent(Vec<(Bytes, Bytes)>),
    Rename {
        from: Bytes,
        to: Bytes,
        replaces: bool,
    },
    Copy {
        from: Bytes,
        to: Bytes,
        replaces: bool,
    },
}

impl Across {
    /// Its keys, and what it may do with each.
    pub(super) fn keys(&self) -> Vec<(Bytes, Usage)> {
        let target = |key: &Bytes| (key.clone(), Usage { writes: true, needs_value: false });
        let source = |key: &Bytes, writes| (key.clone(), Usage { writes, needs_value: true });
        match self {
            Across::SetAllIfAbsent(pairs) => pairs.iter().map(|(key, _)| target(key)).collect(),
            Across::Rename { from, to, .. } => vec![source(from, true), target(to)],
            Across::Copy { from, to, .. } => vec![source(from, false), target(to)],
        }
    }
}

/// See the module's documentation.
#[derive(Clone)]
pub(super) struct Contents {
    keys: BTreeMap<Bytes, Content>,
    time: Time,
}

#[derive(Clone)]
struct Content {
    /// `None` if the key has no value.
    record: Option<Record>,
    has_changed: bool,
}

impl Contents {
    /// These keys, each with its record if it has a value.
    pub(super) fn new(keys: impl IntoIterator<Item = (Bytes, Option<Record>)>, time: Time) -> Self {
        let keys = keys.into_iter().map(|(key, record)| (key, Content { record, has_changed: false }));
        Contents { keys: keys.collect(), time }
    }

    pub(super) fn has(&self, key: &[u8]) -> bool {
        self.keys.contains_key(key)
    }

    /// A copy of some keys, for a script that may fail.
    pub(super) fn part(&self, keys: &[Bytes]) -> Self {
        let keys = keys.iter().filter_map(|key| Some((key.clone(), self.keys.get(key)?.clone())));
        Contents { keys: keys.collect(), time: self.time }
    }

    /// Takes back a [part](Contents::part).
    pub(super) fn merge(&mut self, part: Contents) {
        self.keys.extend(part.keys);
    }

    /// Carries out an action other than a script. If it fails, nothing changes.
    pub(super) fn act(&mut self, key: &[u8], action: &Action) -> Result<Reply, String> {
        if let Action::Across(across) = action {
            return self.across(across);
        }
        let (there, time) = (self.there(key)?, self.time);
        let (reply, edit) = action.judge(there, time)?;
        if let Some(edit) = edit {
            let next = Change { condition: None, edit }.apply(there, Version::ABSENT, time);
            let next = next.map_err(|why| format!("ERR an internal error on this node: {why:?}"))?;
            self.set(key, next.visible(time.now_ms).is_some().then_some(next));
        }
        Ok(reply)
    }

    fn across(&mut self, across: &Across) -> Result<Reply, String> {
        across.keys().iter().try_for_each(|(key, _)| self.there(key).map(drop))?;
        let (from, to, replaces) = match across {
            Across::SetAllIfAbsent(pairs) => {
                let are_absent = pairs.iter().all(|(key, _)| self.there(key) == Ok(None));
                for (key, value) in pairs.iter().filter(|_| are_absent) {
                    self.set(key, Some(Record::value(Version::ABSENT, value.clone())));
                }
                return Ok(Reply::Integer(are_absent.into()));
            }
            Across::Rename { from, to, replaces } | Across::Copy { from, to, replaces } => {
                (from, to, *replaces)
            }
        };
        let (source, renames) = (self.there(from)?.cloned(), matches!(across, Across::Rename { .. }));
        match (renames, &source) {
            (true, None) => return Err("ERR no such key".into()),
            (false, _) if from == to => return Err("ERR source and destination objects are the same".into()),
            _ => {}
        }
        if source.as_ref().is_some_and(Record::is_lost) {
            return self.act(from, &Action::Get);
        }
        let is_done = source.is_some() && from != to && (replaces || self.there(to)?.is_none());
        if is_done {
            self.set(to, source);
        }
        if is_done && renames {
            self.set(from, None);
        }
        Ok(if renames && replaces { Reply::OK } else { Reply::Integer(is_done.into()) })
    }

    fn there(&self, key: &[u8]) -> Result<Option<&Record>, String> {
        Ok(self.keys.get(key).ok_or(UNDECLARED)?.record.as_ref())
    }

    fn set(&mut self, key: &[u8], record: Option<Record>) {
        if let Some(content) = self.keys.get_mut(key) {
            *content = Content { record, has_changed: true };
        }
    }

    /// The change of a key that has the same result, if there was any.
    pub(super) fn edit(&self, key: &[u8]) -> Option<Edit> {
        Some(match self.keys.get(key).filter(|content| content.has_changed)?.record.clone() {
            Some(Record { value: Some(value), content_type, expires_at_ms, .. }) => Edit::Put {
                value,
                content_type,
                ttl: expires_at_ms.map(|at_ms| until(at_ms, self.time.now_ms)),
            },
            _ => Edit::Delete,
        })
    }

    #[cfg(test)]
    pub(super) fn value(&self, key: &str) -> Option<Bytes> {
        self.there(key.as_bytes()).ok()??.value.clone()
    }
}
