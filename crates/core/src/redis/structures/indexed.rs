//! A structure with an index, so that many commands can use it while it is decoded only once.
//!
//! The value stays encoded. A command reads only the entries that it needs, and a change copies the bytes between those
//! that it touches.

use crate::record::structure::{Entry, FORMAT, Kind, order};
use crate::record::{MAX_VALUE_BYTES, Record};
use crate::redis::action::{LOST, WRONG_TYPE, keeping_expiry};
use crate::request::change::Edit;
use bytes::Bytes;
use foldhash::fast::FixedState;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher;
use std::ops::Range;
use std::sync::Arc;

/// The number of structures whose indexes are kept. An index can be thrice as large as its value.
const KEPT: usize = 8;

/// Up to so many names are searched one by one. For more, it is faster to read all entries once.
const FEW_NAMES: usize = 64;

/// So many hashes are compared at a time, which the compiler does with vector instructions.
const HASHES_AT_ONCE: usize = 256;

/// See the module's documentation.
pub(in crate::redis) struct Indexed {
    kind: Kind,
    value: Bytes,
    /// Where each entry begins in the value.
    starts: Vec<u32>,
    /// The hash of each entry's name.
    hashes: Vec<u32>,
}

/// The change of one entry.
pub(in crate::redis) enum Splice<'a> {
    Add(Entry<'a>),
    /// The new entry has the name of the one at this position.
    Replace(usize, Entry<'a>),
    Remove(usize),
}

impl Indexed {
    pub(in crate::redis) fn empty(kind: Kind) -> Self {
        Indexed { kind, value: Bytes::new(), starts: Vec::new(), hashes: Vec::new() }
    }

    fn decode(kind: Kind, value: &Bytes) -> Option<Self> {
        let mut rest = value.strip_prefix(&[FORMAT])?;
        let mut structure = Indexed { value: value.clone(), ..Indexed::empty(kind) };
        while !rest.is_empty() {
            structure.starts.push((value.len() - rest.len()) as u32);
            structure.hashes.push(hash(Entry::decode(kind, &mut rest)?.name));
        }
        Some(structure)
    }

    pub(in crate::redis) fn len(&self) -> usize {
        self.starts.len()
    }

    pub(in crate::redis) fn entry(&self, at: usize) -> Entry<'_> {
        self.entry_from(self.starts[at])
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = Entry<'_>> {
        self.starts.iter().map(|start| self.entry_from(*start))
    }

    fn entry_from(&self, start: u32) -> Entry<'_> {
        Entry::decode(self.kind, &mut &self.value[start as usize..])
            .unwrap_or_else(|| unreachable!("the index has only whole entries"))
    }

    /// The position of the entry with this name.
    pub(super) fn position(&self, name: &[u8]) -> Option<usize> {
        let wanted = hash(name);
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
        self.starts.partition_point(|start| is_before(&self.entry_from(*start)))
    }

    /// The structure after these changes, each of which concerns another name.
    pub(in crate::redis) fn spliced<'a>(&self, splices: impl IntoIterator<Item = Splice<'a>>) -> Self {
        let kind = self.kind;
        let place = |new: &Entry<'_>| self.partition_point(|old| order(kind, old, new).is_le());
        // A step inserts an entry before a position, or skips the entry there.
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
        let bytes = steps.iter().fold(self.value.len().max(1), |bytes, (at, new)| match new {
            Some(new) => bytes + new.bytes(kind),
            None => bytes - self.bytes_of(*at..at + 1).len(),
        });
        let [mut starts, mut hashes] = [(); 2].map(|()| Vec::with_capacity(self.len() + steps.len()));
        let (mut value, mut next) = (Vec::with_capacity(bytes), 0);
        value.push(FORMAT);
        for (at, new) in steps.into_iter().chain([(self.len(), None)]) {
            let kept = self.bytes_of(next..at);
            let shift = value.len().wrapping_sub(kept.start) as u32;
            starts.extend(self.starts[next..at].iter().map(|start| start.wrapping_add(shift)));
            hashes.extend_from_slice(&self.hashes[next..at]);
            value.extend_from_slice(&self.value[kept]);
            next = at + usize::from(new.is_none());
            if let Some(new) = new {
                starts.push(value.len() as u32);
                hashes.push(hash(new.name));
                new.encode(kind, &mut value);
            }
        }
        Indexed { kind, value: value.into(), starts, hashes }
    }

    /// Where the entries at these positions are in the value.
    fn bytes_of(&self, positions: Range<usize>) -> Range<usize> {
        let start = |at: usize| self.starts.get(at).map_or(self.value.len(), |start| *start as usize);
        start(positions.start)..start(positions.end)
    }

    /// The change that stores it, with the expiry of `old`.
    pub(in crate::redis) fn edit(&self, old: Option<&Record>, now_ms: u64) -> Result<Edit, String> {
        if self.starts.is_empty() {
            return Ok(Edit::Delete);
        }
        if self.value.len() > MAX_VALUE_BYTES {
            let name = self.kind.name();
            return Err(format!(
                "ERR a {name} has at most {MAX_VALUE_BYTES} bytes: divide it among several keys; nothing was done"
            ));
        }
        let (value, content_type) = (self.value.clone(), self.kind.content_type().into());
        Ok(Edit::Put { value, content_type, ttl: keeping_expiry(old, now_ms) })
    }
}

fn hash(name: &[u8]) -> u32 {
    FixedState::default().hash_one(name) as u32
}

/// The structures that were decoded or changed last.
#[derive(Clone, Default)]
pub(in crate::redis) struct Indexes(Vec<Arc<Indexed>>);

impl Indexes {
    /// The structure that a key has.
    pub(in crate::redis) fn of(
        &mut self,
        kind: Kind,
        there: Option<&Record>,
    ) -> Result<Arc<Indexed>, String> {
        let value = match there {
            Some(record) if record.is_lost() => return Err(LOST.into()),
            Some(record) if record.content_type != kind.content_type() => return Err(WRONG_TYPE.into()),
            Some(Record { value: Some(value), .. }) => value,
            _ => return Ok(Arc::new(Indexed::empty(kind))),
        };
        // A structure keeps its value alive, so no other value can be at the same address.
        let is_it = |known: &&Arc<Indexed>| known.kind == kind && std::ptr::eq(&known.value[..], &value[..]);
        if let Some(known) = self.0.iter().find(is_it) {
            return Ok(known.clone());
        }
        let structure = Arc::new(Indexed::decode(kind, value).ok_or_else(|| {
            let name = kind.name();
            format!("ERR a node of an earlier version has changed this {name} as a string: DEL the key")
        })?);
        self.keep(structure.clone());
        Ok(structure)
    }

    /// A command has changed a structure.
    pub(super) fn replace(&mut self, old: &Arc<Indexed>, new: Indexed) {
        self.0.retain(|known| !Arc::ptr_eq(known, old));
        self.keep(Arc::new(new));
    }

    fn keep(&mut self, structure: Arc<Indexed>) {
        self.0.truncate(KEPT - 1);
        self.0.insert(0, structure);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Version;
    use crate::record::structure::Structure;
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;

    #[test]
    fn a_value_is_decoded_once_also_after_a_change() {
        let record = |value: &Bytes| Record {
            content_type: Kind::Set.content_type().into(),
            ..Record::value(Version::ABSENT, value.clone())
        };
        let (mut indexes, there) = (Indexes::default(), record(&"\x01\x01a".into()));
        let old = indexes.of(Kind::Set, Some(&there)).unwrap();
        assert!(Arc::ptr_eq(&old, &indexes.of(Kind::Set, Some(&there)).unwrap()));
        let new = old.spliced([Splice::Add(Entry::named(b"b"))]);
        let there = record(&new.value);
        indexes.replace(&old, new);
        assert_eq!((indexes.of(Kind::Set, Some(&there)).unwrap().len(), indexes.0.len()), (2, 1));
    }

    proptest! {
        /// Each step gives some names a number, which is their score and sets their value, or removes them.
        #[test]
        fn splices_make_what_encoding_all_entries_makes(
            kind in 0..3_usize,
            steps in vec(btree_map("[a-h]{0,3}", prop::option::weighted(0.8, 0..4_usize), 0..300), 1..6),
        ) {
            let kind = Kind::ALL[kind];
            let (mut structure, mut entries) = (Indexed::empty(kind), Vec::<Entry<'_>>::new());
            for step in &steps {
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
                structure = structure.spliced(splices);
                let naive = Indexed::decode(kind, &Structure { kind, entries: entries.clone() }.encode()).unwrap();
                prop_assert_eq!(&structure.value, &naive.value);
                prop_assert_eq!((&structure.starts, &structure.hashes), (&naive.starts, &naive.hashes));
                prop_assert_eq!(entries.iter().map(|it| it.bytes(kind)).sum::<usize>() + 1, naive.value.len());
            }
        }
    }
}
