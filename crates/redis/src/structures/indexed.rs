//! A structure with an index, so that many commands can use it while it is decoded and encoded only once.
//!
//! The entries stay encoded, and a command reads only those that it needs. A change leaves the old value as it is: it
//! appends its entries to a buffer, and edits the index. Encoding copies each run of entries that is still in one piece.

use crate::error::{Code, Error, Unsupported};
use bytes::Bytes;
use foldhash::fast::FixedState;
use hashbrown::HashSet;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher;
use thrifty_core::record::MAX_VALUE_BYTES;
use thrifty_core::record::structure::{Entry, FORMAT, Kind, order};

/// Up to so many names are searched one by one. For more, it is faster to read all entries once.
const FEW_NAMES: usize = 64;

/// So many hashes are compared at a time, which the compiler does with vector instructions.
const HASHES_AT_ONCE: usize = 256;

/// The number of changes after which a structure gets a [filter](Indexed::filter).
const MANY_CHANGES: usize = 64;

/// A structure is encoded early if its buffer exceeds twice its size by this much. That drops the replaced entries.
const LITTLE_GARBAGE: usize = 1 << 10;

/// See the module's documentation. The index can be four times as large as the value.
#[derive(Clone)]
pub(crate) struct Indexed {
    kind: Kind,
    /// The value that was decoded or encoded last.
    stored: Bytes,
    /// The entries that were added since then.
    added: Vec<u8>,
    /// Where each entry is.
    spans: Vec<Span>,
    /// The hash of each entry's name.
    hashes: Vec<u32>,
    /// The size of the value that it would have.
    bytes: usize,
    /// The number of changes since it was decoded or encoded.
    changes: usize,
    /// All `hashes`, and some of removed entries. With it, a new name needs no search.
    filter: Option<HashSet<u32, FixedState>>,
}

/// A part of the stored value. The added entries count as if they followed it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Span {
    start: u32,
    end: u32,
}

impl Span {
    fn of<'a>(self, stored: &'a [u8], added: &'a [u8]) -> &'a [u8] {
        let (start, end) = (self.start as usize, self.end as usize);
        match start.checked_sub(stored.len()) {
            None => &stored[start..end],
            Some(start) => &added[start..end - stored.len()],
        }
    }
}

/// The change of one entry.
pub(super) enum Splice<'a> {
    Add(Entry<'a>),
    /// The new entry has the name of the one at this position.
    Replace(usize, Entry<'a>),
    Remove(usize),
}

/// The changes that one command will make to a structure.
pub(crate) struct Plan {
    /// Each inserts an entry with this hash before a position, or removes the entry there. They ascend.
    steps: Vec<(usize, Option<(Span, u32)>)>,
    added: Vec<u8>,
    /// The size of the value afterwards.
    bytes: usize,
}

impl Indexed {
    pub(crate) fn empty(kind: Kind) -> Self {
        let (stored, added, spans, hashes) = Default::default();
        Indexed { kind, stored, added, spans, hashes, bytes: size_of_val(&FORMAT), changes: 0, filter: None }
    }

    /// Reads a value; `None` if it doesn't have the format.
    pub(super) fn decode(kind: Kind, value: &Bytes) -> Option<Self> {
        let mut rest = value.strip_prefix(&[FORMAT])?;
        let mut structure = Indexed { stored: value.clone(), bytes: value.len(), ..Indexed::empty(kind) };
        while !rest.is_empty() {
            let start = (value.len() - rest.len()) as u32;
            structure.hashes.push(hash(Entry::decode(kind, &mut rest)?.name));
            structure.spans.push(Span { start, end: (value.len() - rest.len()) as u32 });
        }
        Some(structure)
    }

    pub(crate) fn kind(&self) -> Kind {
        self.kind
    }

    pub(crate) fn len(&self) -> usize {
        self.spans.len()
    }

    /// The size of its value.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The value that was decoded or encoded last.
    pub(super) fn stored(&self) -> &Bytes {
        &self.stored
    }

    pub(crate) fn entry(&self, at: usize) -> Entry<'_> {
        self.entry_in(self.spans[at])
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = Entry<'_>> {
        self.spans.iter().map(|span| self.entry_in(*span))
    }

    fn entry_in(&self, span: Span) -> Entry<'_> {
        Entry::decode(self.kind, &mut span.of(&self.stored, &self.added))
            .unwrap_or_else(|| unreachable!("the index has only whole entries"))
    }

    /// The position of the entry with this name.
    pub(super) fn position(&self, name: &[u8]) -> Option<usize> {
        let wanted = hash(name);
        if self.filter.as_ref().is_some_and(|filter| !filter.contains(&wanted)) {
            return None;
        }
        let chunks = (0..).step_by(HASHES_AT_ONCE).zip(self.hashes.chunks(HASHES_AT_ONCE));
        chunks.filter(|(_, chunk)| chunk.contains(&wanted)).find_map(|(first, chunk)| {
            (first..first + chunk.len()).find(|at| self.hashes[*at] == wanted && self.entry(*at).name == name)
        })
    }

    /// The positions of those names that have an entry.
    pub(super) fn positions<'n>(
        &self,
        names: impl IntoIterator<Item = &'n Bytes>,
    ) -> BTreeMap<&'n [u8], usize> {
        let names: BTreeSet<&[u8]> = names.into_iter().map(|name| &name[..]).collect();
        if names.len() <= FEW_NAMES {
            return names.into_iter().filter_map(|name| Some((name, self.position(name)?))).collect();
        }
        self.entries().enumerate().filter_map(|(at, entry)| Some((*names.get(entry.name)?, at))).collect()
    }

    /// The position of the first entry for which `is_before` is false. It must be false for all later ones, too.
    pub(super) fn partition_point(&self, is_before: impl Fn(&Entry<'_>) -> bool) -> usize {
        self.spans.partition_point(|span| is_before(&self.entry_in(*span)))
    }

    /// Plans changes, each of which concerns another name. Fails if the value would be too large.
    pub(super) fn plan<'a>(&self, splices: impl IntoIterator<Item = Splice<'a>>) -> Result<Plan, Error> {
        let kind = self.kind;
        let place = |new: &Entry<'_>| self.partition_point(|old| order(kind, old, new).is_le());
        let mut steps = Vec::new();
        for splice in splices {
            match splice {
                Splice::Add(new) => steps.push((place(&new), Some(new))),
                Splice::Replace(at, new) if kind == Kind::Hash => steps.extend([(at, Some(new)), (at, None)]),
                Splice::Replace(at, new) => steps.extend([(place(&new), Some(new)), (at, None)]),
                Splice::Remove(at) => steps.push((at, None)),
            }
        }
        steps.sort_by(|(a_at, a), (b_at, b)| {
            a_at.cmp(b_at).then_with(|| match (a, b) {
                (Some(a), Some(b)) => order(kind, a, b),
                _ => a.is_none().cmp(&b.is_none()),
            })
        });
        let bytes = steps.iter().fold(self.bytes, |bytes, (at, new)| match new {
            Some(new) => bytes + new.bytes(kind),
            None => bytes - self.spans[*at].of(&self.stored, &self.added).len(),
        });
        if bytes > MAX_VALUE_BYTES {
            // Only a workspace without pages gets here. Any other makes a tree.
            let message = format!(
                "a {} has at most {MAX_VALUE_BYTES} bytes: divide it among several keys; nothing was done",
                kind.name()
            );
            return Err(Error::new(Code::Err, message).because(Unsupported::LargeStructure));
        }
        let (before, mut added) = (self.stored.len() + self.added.len(), Vec::new());
        let mut add = |new: Entry<'_>| {
            let start = (before + added.len()) as u32;
            new.encode(kind, &mut added);
            (Span { start, end: (before + added.len()) as u32 }, hash(new.name))
        };
        let steps = steps.into_iter().map(|(at, new)| (at, new.map(&mut add))).collect();
        Ok(Plan { steps, added, bytes })
    }

    /// Carries out a plan that was made for it as it is now.
    pub(crate) fn apply(&mut self, Plan { steps, added, bytes }: Plan) {
        let first = steps.first().map_or(0, |(at, _)| *at);
        let (mut spans, mut hashes, mut next) = (Vec::new(), Vec::new(), first);
        for (at, new) in steps {
            spans.extend_from_slice(&self.spans[next..at]);
            hashes.extend_from_slice(&self.hashes[next..at]);
            next = at + usize::from(new.is_none());
            if let Some((span, hash)) = new {
                spans.push(span);
                hashes.push(hash);
                self.filter.iter_mut().for_each(|filter| _ = filter.insert(hash));
            }
        }
        self.spans.splice(first..next, spans);
        self.hashes.splice(first..next, hashes);
        self.added.extend(added);
        (self.bytes, self.changes) = (bytes, self.changes + 1);
        if self.added.len() > 2 * bytes + LITTLE_GARBAGE {
            self.encode();
        } else if self.changes == MANY_CHANGES {
            self.filter = Some(self.hashes.iter().copied().collect());
        }
    }

    /// Its value. The index then refers to that.
    pub(crate) fn encode(&mut self) -> Bytes {
        let (stored, added) = (std::mem::take(&mut self.stored), std::mem::take(&mut self.added));
        let mut value = Vec::with_capacity(self.bytes);
        value.push(FORMAT);
        for run in self.spans.chunk_by_mut(|a, b| a.end == b.start && b.start as usize != stored.len()) {
            let whole = Span { start: run[0].start, end: run[run.len() - 1].end };
            let shift = (value.len() as u32).wrapping_sub(whole.start);
            value.extend_from_slice(whole.of(&stored, &added));
            for Span { start, end } in run {
                (*start, *end) = (start.wrapping_add(shift), end.wrapping_add(shift));
            }
        }
        (self.stored, self.changes, self.filter) = (value.into(), 0, None);
        self.stored.clone()
    }
}

fn hash(name: &[u8]) -> u32 {
    FixedState::default().hash_one(name) as u32
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;
    use thrifty_core::record::structure::Structure;

    #[test]
    fn a_long_fill_finds_old_and_new_names_and_is_not_encoded_meanwhile() {
        let (mut set, names) = (Indexed::empty(Kind::Set), (0..1000_u32).map(u32::to_be_bytes));
        for name in names.clone() {
            assert_eq!(set.position(&name), None);
            set.apply(set.plan([Splice::Add(Entry::named(&name))]).unwrap());
        }
        assert!(set.filter.is_some() && set.stored.is_empty());
        assert!(names.map(|name| set.position(&name).unwrap()).eq(0..1000));
    }

    #[test]
    fn replaced_entries_do_not_pile_up() {
        let (mut hash, field) =
            (Indexed::empty(Kind::Hash), Entry { value: &[7; 100], ..Entry::named(b"a") });
        hash.apply(hash.plan([Splice::Add(field)]).unwrap());
        for _ in 0..1000 {
            hash.apply(hash.plan([Splice::Replace(0, field)]).unwrap());
            assert!(hash.added.len() < 2 * LITTLE_GARBAGE && hash.entries().eq([field]));
        }
    }

    proptest! {
        /// Each step gives some names a number, which is their score and sets their value, or removes them. Some
        /// steps encode the structure.
        #[test]
        #[ignore = "gate"]
        fn splices_make_what_encoding_all_entries_makes(
            kind in 0..3_usize,
            steps in vec(
                (btree_map("[a-h]{0,3}", prop::option::weighted(0.8, 0..4_usize), 0..300), any::<bool>()),
                1..6,
            ),
        ) {
            let kind = Kind::ALL[kind];
            let (mut structure, mut entries) = (Indexed::empty(kind), Vec::<Entry<'_>>::new());
            for (step, encodes) in &steps {
                let names: Vec<Bytes> = step.keys().cloned().map(Bytes::from).collect();
                let (found, mut splices) = (structure.positions(&names), Vec::new());
                for (name, number) in step {
                    let name = name.as_bytes();
                    let new = number.map(|it| Entry { name, value: &[7; 200][..it * 64], score: it as f64 });
                    prop_assert_eq!(structure.position(name), found.get(name).copied());
                    match (entries.iter().position(|entry| entry.name == name), new) {
                        (Some(at), Some(new)) => {
                            entries[at] = new;
                            splices.push(Splice::Replace(found[name], new));
                        }
                        (Some(at), None) => {
                            entries.remove(at);
                            splices.push(Splice::Remove(found[name]));
                        }
                        (None, new) => {
                            entries.extend(new);
                            splices.extend(new.map(Splice::Add));
                        }
                    }
                }
                let plan = structure.plan(splices).unwrap();
                structure.apply(plan);
                let naive = Indexed::decode(kind, &Structure { kind, entries: entries.clone() }.encode()).unwrap();
                prop_assert!(structure.entries().eq(naive.entries()));
                prop_assert_eq!((structure.bytes, &structure.hashes), (naive.bytes, &naive.hashes));
                if *encodes {
                    prop_assert_eq!(structure.encode(), naive.stored);
                    prop_assert_eq!(&structure.spans, &naive.spans);
                }
            }
        }
    }
}
