//! The names of the masters that clients have asked for, at any node.
//!
//! Each name has a stamp, which grows when a client asks for it. A node keeps the names with the highest stamps. So nodes
//! that merge their names end with the same ones, in any order. They compare digests, and send names only if those differ.

use super::Master;
use bytes::Bytes;
use std::collections::BTreeMap;
use thrifty_core::ring::token::Token;

/// The most names whose switches are announced.
pub const MAX_NAMES: usize = 256;

/// The longest name.
pub const MAX_NAME_BYTES: usize = 256;

/// Whether a master can have this name. Clients split an announcement at its spaces, so with several words, one client
/// could choose the address that the others read there.
pub fn is_name(name: &[u8]) -> bool {
    // JavaScript takes the last one for a space, too.
    let is_separator = |char: char| char.is_whitespace() || char.is_control() || char == '\u{feff}';
    let is_one_word = str::from_utf8(name).is_ok_and(|text| !text.contains(is_separator));
    is_one_word && (1..=MAX_NAME_BYTES).contains(&name.len())
}

/// A name on its way to another node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AskedName {
    pub name: Bytes,
    pub stamp: u64,
}

/// See the module's documentation.
#[derive(Debug, Default)]
pub(super) struct Names {
    entries: BTreeMap<Bytes, Entry>,
    highest_stamp: u64,
    digest: u64,
}

#[derive(Debug)]
struct Entry {
    stamp: u64,
    /// The master that this node has last named or announced.
    master: Option<Master>,
}

impl Names {
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Depends only on which names there are. So asking for a known name causes no traffic.
    pub(super) fn digest(&self) -> u64 {
        self.digest
    }

    /// A client asks for a name. The ring's time lets it outrank names that this node has not heard of yet.
    pub(super) fn ask(&mut self, name: &[u8], ring_ms: u64) {
        self.add(name, ring_ms.max(self.highest_stamp.saturating_add(1)));
    }

    pub(super) fn merge(&mut self, names: &[AskedName]) {
        for asked in names.iter().take(MAX_NAMES).filter(|asked| is_name(&asked.name)) {
            self.add(&asked.name, asked.stamp);
        }
    }

    fn add(&mut self, name: &[u8], stamp: u64) {
        self.highest_stamp = self.highest_stamp.max(stamp);
        if let Some(entry) = self.entries.get_mut(name) {
            entry.stamp = entry.stamp.max(stamp);
            return;
        }
        // A part of a larger buffer would keep all of that.
        self.entries.insert(Bytes::copy_from_slice(name), Entry { stamp, master: None });
        self.digest ^= hash(name);
        if self.entries.len() > MAX_NAMES {
            self.remove_oldest();
        }
    }

    fn remove_oldest(&mut self) {
        let oldest = self.entries.iter().min_by_key(|(_, entry)| entry.stamp);
        if let Some(name) = oldest.map(|(name, _)| name.clone()) {
            self.entries.remove(&name);
            self.digest ^= hash(&name);
        }
    }

    pub(super) fn all(&self) -> Vec<AskedName> {
        self.entries
            .iter()
            .map(|(name, entry)| AskedName { name: name.clone(), stamp: entry.stamp })
            .collect()
    }

    pub(super) fn masters(&self) -> impl Iterator<Item = (&Bytes, &Master)> {
        self.entries.iter().filter_map(|(name, entry)| Some((name, entry.master.as_ref()?)))
    }

    pub(super) fn masters_mut(&mut self) -> impl Iterator<Item = (&Bytes, &mut Option<Master>)> {
        self.entries.iter_mut().map(|(name, entry)| (name, &mut entry.master))
    }

    pub(super) fn master_mut(&mut self, name: &[u8]) -> Option<&mut Option<Master>> {
        self.entries.get_mut(name).map(|entry| &mut entry.master)
    }
}

fn hash(name: &[u8]) -> u64 {
    Token::of(name).0 as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    fn asked(prefix: &str, count: u64, from_ms: u64) -> Names {
        let mut names = Names::default();
        for number in 0..count {
            names.ask(format!("{prefix}{number}").as_bytes(), from_ms + number);
        }
        names
    }

    #[test]
    fn nodes_that_merge_their_names_keep_the_same_latest_ones() {
        let mut one = asked("a", 200, 1_000);
        let mut other = asked("b", 200, 1_100);
        one.merge(&other.all());
        other.merge(&one.all());
        assert_eq!(one.all(), other.all());
        assert_eq!(one.digest(), other.digest());
        assert_eq!(one.all().len(), MAX_NAMES);
        assert!(one.master_mut(b"a0").is_none() && one.master_mut(b"a199").is_some());
    }

    #[test]
    fn a_name_that_is_asked_for_stays_although_the_clock_is_behind() {
        let mut names = asked("a", MAX_NAMES as u64, 9_000);
        names.ask(b"new", 5);
        assert!(names.master_mut(b"new").is_some());
    }

    #[test]
    fn asking_again_keeps_the_digest() {
        assert_eq!(asked("a", 3, 1).digest(), asked("a", 3, 700).digest());
    }
}
