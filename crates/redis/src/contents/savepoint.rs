//! Savepoints: a script that fails, or that begins again, changes nothing.
//!
//! A key is saved when the script first uses it. So a script costs the same however many keys its transaction has.

use super::{Content, Contents};
use crate::action::Workspace;
use crate::error::Error;
use crate::undeclared::TOO_MANY_KEYS;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use thrifty_core::transaction::Usage;

/// What the contents had before the running script.
#[derive(Clone)]
pub(super) struct Savepoint {
    declared: BTreeSet<Bytes>,
    /// The keys that it has used. `None` stands for one that the contents didn't have.
    used: BTreeMap<Bytes, Option<Content>>,
    workspace: Workspace,
    growth: isize,
    unencoded_bytes: usize,
    lacked: Option<String>,
}

impl Contents {
    /// A script begins that has declared these keys. It ends with [`Contents::keep`] or [`Contents::roll_back`].
    pub fn save(&mut self, declared: &[Bytes]) {
        if let Some(pages) = self.pages() {
            pages.take_missing();
        }
        self.savepoint = Some(Box::new(Savepoint {
            declared: declared.iter().cloned().collect(),
            used: BTreeMap::new(),
            workspace: self.workspace.clone(),
            growth: self.growth,
            unencoded_bytes: self.unencoded_bytes,
            lacked: self.lacked.clone(),
        }));
    }

    /// The script is about to use a key. One that is not locked for that is missed, and seems to be empty.
    pub(crate) fn admit(&mut self, key: Bytes, usage: Usage) -> Result<(), Error> {
        let Some(savepoint) = &mut self.savepoint else { unreachable!("a script has a savepoint") };
        let is_locked = match self.undeclared.usage(&key) {
            Some(allowed) => allowed.with(usage) == allowed,
            None => savepoint.declared.contains(&key) && self.keys.contains_key(&key),
        };
        if !is_locked {
            if !self.missed.has_room_for(&key) {
                return Err(TOO_MANY_KEYS);
            }
            self.missed.add(key.clone(), usage);
        }
        if !savepoint.used.contains_key(&key) {
            savepoint.used.insert(key.clone(), self.keys.get(&key).cloned());
            self.keys.entry(key).or_insert(Content::of(None));
        }
        Ok(())
    }

    /// The script has succeeded.
    pub fn keep(&mut self) {
        self.savepoint = None;
    }

    /// Undoes what the script has done. The keys and the pages that it has missed stay so.
    pub fn roll_back(&mut self) {
        let Some(savepoint) = self.savepoint.take() else { return };
        let Savepoint { used, workspace, growth, unencoded_bytes, lacked, .. } = *savepoint;
        for (key, content) in used {
            match content {
                Some(content) => self.keys.insert(key, content),
                None => self.keys.remove(&key),
            };
        }
        let mut undone = std::mem::replace(&mut self.workspace, workspace);
        if let (Some(pages), Some(of_script)) = (self.pages(), &mut undone.pages) {
            pages.merge_missing(of_script);
        }
        self.growth = growth;
        self.unencoded_bytes = unencoded_bytes;
        self.lacked = lacked;
        self.messages = Default::default();
    }
}
