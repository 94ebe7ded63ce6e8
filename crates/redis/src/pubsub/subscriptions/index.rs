//! Finds the patterns that may match a channel, without a look at the others.
//!
//! Each pattern has an *anchor*: a few of its [literal](Pattern::literals) bytes, which every matching channel contains.
//! A trie has the anchors, and a lookup walks it from each position of the channel. A new pattern takes the anchor that
//! the fewest others have, so `*:user:7:*` and `*:user:8:*` get different ones. Without literals, the anchor is empty.
//!
//! An automaton such as Aho-Corasick would have to be built again for each subscription.

use crate::pattern::Pattern;
use bytes::Bytes;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The longest anchor. It limits the steps of a lookup for each byte of the channel.
const ANCHOR_BYTES: usize = 8;

/// The distance between the anchors that are tried in a long literal. A number of five digits lies inside one of them.
const ANCHOR_STRIDE: usize = 4;

/// See the module's documentation.
#[derive(Debug, Default)]
pub(super) struct PatternIndex {
    entries: BTreeMap<Pattern, Entry>,
    root: Node,
}

/// Patterns of one subscriber whose anchor is in a channel.
pub(super) struct Candidates<'a> {
    pub(super) subscriber: u64,
    pub(super) patterns: &'a BTreeSet<Pattern>,
}

#[derive(Debug)]
struct Entry {
    anchor: Vec<u8>,
    subscribers: usize,
}

/// The patterns whose anchor is the path to this node.
#[derive(Debug, Default)]
struct Node {
    /// Sorted by their bytes.
    children: Vec<(u8, Node)>,
    by_subscriber: BTreeMap<u64, BTreeSet<Pattern>>,
    /// The number of different patterns.
    patterns: usize,
}

impl PatternIndex {
    pub(super) fn add(&mut self, subscriber: u64, pattern: Pattern) {
        let entry = self
            .entries
            .entry(pattern.clone())
            .or_insert_with(|| Entry { anchor: self.root.rarest_anchor(&pattern), subscribers: 0 });
        let node = self.root.find_or_insert(&entry.anchor);
        if !node.by_subscriber.entry(subscriber).or_default().insert(pattern) {
            return;
        }
        if entry.subscribers == 0 {
            node.patterns += 1;
        }
        entry.subscribers += 1;
    }

    pub(super) fn remove(&mut self, subscriber: u64, pattern: &Pattern) {
        let Some(entry) = self.entries.get_mut(pattern) else { return };
        let node = self.root.find_or_insert(&entry.anchor);
        let Some(own) = node.by_subscriber.get_mut(&subscriber) else { return };
        if !own.remove(pattern) {
            return;
        }
        if own.is_empty() {
            node.by_subscriber.remove(&subscriber);
        }
        entry.subscribers -= 1;
        if entry.subscribers == 0 {
            node.patterns -= 1;
            self.root.prune(&entry.anchor);
            self.entries.remove(pattern);
        }
    }

    /// All patterns that match a channel, and some that don't. They are sorted by their subscribers.
    pub(super) fn candidates(&self, channel: &[u8]) -> Vec<Candidates<'_>> {
        if self.entries.is_empty() {
            return Vec::new();
        }
        // A channel may have an anchor several times.
        let mut by_anchor = BTreeMap::new();
        for start in 0..channel.len() {
            let mut node = &self.root;
            for end in start..channel.len() {
                let Some(child) = node.child(channel[end]) else { break };
                node = child;
                if node.patterns > 0 {
                    by_anchor.insert(&channel[start..=end], node);
                }
            }
        }
        let mut candidates = Vec::new();
        for node in by_anchor.into_values().chain([&self.root]) {
            for (&subscriber, patterns) in &node.by_subscriber {
                candidates.push(Candidates { subscriber, patterns });
            }
        }
        candidates.sort_by_key(|group| group.subscriber);
        candidates
    }

    /// The text of each pattern, with the number of its subscribers.
    pub(super) fn counts(&self) -> impl Iterator<Item = (&Bytes, usize)> {
        self.entries.iter().map(|(pattern, entry)| (pattern.text(), entry.subscribers))
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.root.is_empty()
    }
}

impl Node {
    /// The anchor for a new pattern. Among equally rare ones, it is the longest and then the last, because the names of
    /// channels tend to begin alike.
    fn rarest_anchor(&self, pattern: &Pattern) -> Vec<u8> {
        let literals = pattern.literals();
        let mut anchors = Vec::new();
        for literal in literals.iter().rev() {
            let bytes = literal.len().min(ANCHOR_BYTES);
            anchors.extend(literal[1..].windows(bytes).rev().step_by(ANCHOR_STRIDE));
            anchors.push(&literal[..bytes]);
        }
        let users = |anchor: &[u8]| self.find(anchor).map_or(0, |node| node.patterns);
        let rarest = anchors.into_iter().min_by_key(|anchor| (users(anchor), Reverse(anchor.len())));
        rarest.unwrap_or_default().to_vec()
    }

    fn position(&self, byte: u8) -> Result<usize, usize> {
        self.children.binary_search_by_key(&byte, |(label, _)| *label)
    }

    fn child(&self, byte: u8) -> Option<&Node> {
        Some(&self.children[self.position(byte).ok()?].1)
    }

    fn find(&self, path: &[u8]) -> Option<&Node> {
        path.iter().try_fold(self, |node, byte| node.child(*byte))
    }

    fn find_or_insert(&mut self, path: &[u8]) -> &mut Node {
        let [byte, rest @ ..] = path else { return self };
        let position = self.position(*byte).unwrap_or_else(|position| {
            self.children.reserve_exact(1);
            self.children.insert(position, (*byte, Node::default()));
            position
        });
        self.children[position].1.find_or_insert(rest)
    }

    /// Removes the nodes on a path that lead to no pattern.
    fn prune(&mut self, path: &[u8]) {
        let [byte, rest @ ..] = path else { return };
        let Ok(position) = self.position(*byte) else { return };
        let child = &mut self.children[position].1;
        child.prune(rest);
        if child.is_empty() {
            self.children.remove(position);
            self.children.shrink_to_fit();
        }
    }

    fn is_empty(&self) -> bool {
        self.children.is_empty() && self.by_subscriber.is_empty()
    }
}
