//! What a replica notices of trees while it stores records.
//!
//! A delete doesn't say what it replaces, and an engine stores most writes without reading the old record. So the replica
//! keeps an index of its roots in memory. Any other record for one of these keys is a clue, whichever command has made it.

use crate::mutants::{Mutant, planted};
use crate::record::Record;
use crate::record::structure::Kind;
use crate::ring::token::Token;
use crate::tree::ids::TreeId;
use crate::tree::root::Head;
use std::collections::{BTreeMap, BTreeSet};

/// The most roots in the index, which then takes about 30 MiB. The garbage of other trees waits for a fallback.
const MAX_ROOTS: usize = 200_000;

/// The most clues between two cycles. They take 8 MiB.
const MAX_CLUES: usize = 1 << 17;

/// The clues of a replica since they were last taken, in order.
#[derive(Debug, Default)]
pub struct Clues {
    pub(super) list: Vec<Clue>,
    /// Whether some were dropped.
    pub(super) has_overflowed: bool,
}

impl Clues {
    #[cfg(test)]
    pub(crate) fn count(&self) -> usize {
        self.list.len()
    }

    /// The trees whose anchors were deleted, which a sweep does last.
    pub(super) fn swept(&self) -> impl Iterator<Item = TreeId> {
        self.list.iter().filter(|clue| clue.event == Event::Unanchored).map(|clue| clue.tree)
    }
}

/// A reason to look at a tree.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Clue {
    pub(super) tree: TreeId,
    /// That of the key whose record was stored.
    pub(super) token: Token,
    pub(super) event: Event,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Event {
    /// Its anchor was written. If that change fails, or deletes the tree again, no replica ever gets the root.
    Anchored,
    /// Its anchor was deleted, so it has been swept.
    Unanchored,
    /// Its root was deleted, overwritten or renamed, or has expired.
    RootGone,
    /// It has new pages of `written` bytes, which replace about as many. Its members have `size` bytes.
    Flushed { written: u64, size: u64 },
}

/// What the index has of a root.
#[derive(Clone, Copy, Debug)]
struct Known {
    tree: TreeId,
    /// The serial number of its top page, which each flush changes.
    top: Option<u128>,
    written_bytes: u64,
    expires_at_ms: Option<u64>,
}

/// The index of a replica's roots, and its clues.
#[derive(Debug, Default)]
pub(crate) struct Roots {
    known: BTreeMap<Token, Known>,
    expiries: BTreeSet<(u64, Token)>,
    clues: Clues,
}

fn head_of(record: &Record) -> Option<Head> {
    let value = Kind::of_tree(&record.content_type).and(record.value.as_ref())?;
    Head::decode(value, &mut &value[..])
}

impl Roots {
    /// Notes the new content of a key.
    pub(crate) fn stored(&mut self, key: &[u8], token: Token, record: &Record) {
        if let Some(tree) = TreeId::of_anchor(key) {
            if planted(Mutant::NewAnchorUnnoticed) {
                return;
            }
            let event = if record.value.is_some() { Event::Anchored } else { Event::Unanchored };
            return self.add(Clue { tree, token, event });
        }
        let head = head_of(record);
        if let Some(old) = self.remove(token) {
            match head.as_ref().filter(|head| head.id == old.tree) {
                None => self.add(Clue { tree: old.tree, token, event: Event::RootGone }),
                Some(head) if top_of(head) != old.top => {
                    let written = head.written_bytes.saturating_sub(old.written_bytes);
                    let event = Event::Flushed { written, size: head.flat_bytes };
                    self.add(Clue { tree: old.tree, token, event });
                }
                Some(_) => {}
            }
        }
        let Some(head) = head else { return };
        if self.known.len() >= MAX_ROOTS {
            // Tokens are random, so this evicts a random root. Those that change come back at once.
            let next = self.known.range(token..).next().or(self.known.first_key_value());
            if let Some((&evicted, _)) = next {
                self.remove(evicted);
            }
        }
        self.insert(token, &head, record);
    }

    /// Notes what the replica has under a key that the anchor of a tree names.
    pub(crate) fn found(&mut self, tree: TreeId, token: Token, record: Option<&Record>) {
        let Some((head, record)) = record.and_then(head_of).filter(|head| head.id == tree).zip(record) else {
            return self.add(Clue { tree, token, event: Event::RootGone });
        };
        if self.known.len() < MAX_ROOTS && !self.known.contains_key(&token) {
            self.insert(token, &head, record);
        }
    }

    /// Takes the clues, with those of the roots that have expired by this time.
    pub(crate) fn take_clues(&mut self, now_ms: u64) -> Clues {
        while let Some(&(at_ms, token)) = self.expiries.first()
            && at_ms <= now_ms
            && self.clues.list.len() < MAX_CLUES
            && let Some(known) = self.remove(token)
        {
            self.add(Clue { tree: known.tree, token, event: Event::RootGone });
        }
        std::mem::take(&mut self.clues)
    }

    fn add(&mut self, clue: Clue) {
        if self.clues.list.len() < MAX_CLUES {
            self.clues.list.push(clue);
        } else {
            self.clues.has_overflowed = true;
        }
    }

    fn insert(&mut self, token: Token, head: &Head, record: &Record) {
        let expires_at_ms = record.expires_at_ms;
        let known =
            Known { tree: head.id, top: top_of(head), written_bytes: head.written_bytes, expires_at_ms };
        self.known.insert(token, known);
        if let Some(at_ms) = expires_at_ms {
            self.expiries.insert((at_ms, token));
        }
    }

    fn remove(&mut self, token: Token) -> Option<Known> {
        let known = self.known.remove(&token)?;
        if let Some(at_ms) = known.expires_at_ms {
            self.expiries.remove(&(at_ms, token));
        }
        Some(known)
    }
}

fn top_of(head: &Head) -> Option<u128> {
    head.top.as_ref().map(|top| top.page.id.serial)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Version;
    use crate::tree::{Collection, Pages, Sizes};

    const VERSION: Version = Version { hlc: 1, node: 1 };

    fn root(nonce: u128, expires_at_ms: Option<u64>) -> Record {
        let hash = Collection::new(Kind::Hash, &mut Pages::new(None, Sizes::TINY, nonce));
        let content_type = Kind::Hash.tree_type().into();
        Record { content_type, expires_at_ms, ..Record::value(VERSION, hash.value().clone()) }
    }

    #[test]
    fn only_the_last_expiry_of_a_root_counts() {
        let mut roots = Roots::default();
        for expiry in [Some(10), None, Some(30)] {
            roots.stored(b"k", Token(1), &root(1, expiry));
        }
        assert_eq!([29, 30, 31].map(|now_ms| roots.take_clues(now_ms).list.len()), [0, 1, 0]);
    }

    #[test]
    fn the_index_and_the_clues_are_bounded() {
        let mut roots = Roots::default();
        let record = root(1, Some(u64::MAX));
        let tokens = (0..MAX_ROOTS as u128 + 10).map(Token);
        for token in tokens.clone() {
            roots.stored(b"k", token, &record);
        }
        assert_eq!([roots.known.len(), roots.expiries.len()], [MAX_ROOTS; 2]);
        for token in tokens {
            roots.stored(b"k", token, &Record::tombstone(VERSION));
        }
        let clues = roots.take_clues(0);
        assert_eq!(clues.list.len(), MAX_CLUES);
        assert!(clues.has_overflowed);
    }
}
