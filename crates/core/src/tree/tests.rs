//! Compares trees with a naive collection.

use super::*;
use crate::record::MAX_VALUE_BYTES;
use crate::record::structure::{Kind, Member, Structure};
use bytes::Bytes;
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

/// A tree whose pages are stored after each change, and read again for each command.
struct Rig {
    collection: Collection,
    sizes: Sizes,
    stored: BTreeMap<PageId, Bytes>,
    naive: BTreeMap<Bytes, Member>,
    changes: u128,
    /// How often pages were fetched.
    round_trips: usize,
    fetched_bytes: usize,
}

impl Rig {
    fn new(kind: Kind, sizes: Sizes) -> Self {
        let collection = Collection::new(kind, &mut Pages::new(None, sizes, 0));
        Rig {
            collection,
            sizes,
            stored: BTreeMap::new(),
            naive: BTreeMap::new(),
            changes: 0,
            round_trips: 0,
            fetched_bytes: 0,
        }
    }

    fn run<T>(&mut self, function: impl Fn(&mut Collection, &mut Pages) -> Result<T, Absent>) -> T {
        self.changes += 1;
        let mut pages = Pages::new(None, self.sizes, self.changes);
        loop {
            if let Ok(result) = function(&mut self.collection, &mut pages) {
                for (at, page) in pages.made.values() {
                    self.stored.extend(at.parts().map(|(id, part)| (id, page.encoded().slice(part))));
                }
                return result;
            }
            self.round_trips += 1;
            for at in pages.take_missing() {
                let encoded: Vec<u8> = at.parts().flat_map(|(id, _)| self.stored[&id].to_vec()).collect();
                self.fetched_bytes += encoded.len();
                pages.insert(at.id, Arc::new(Page::decode(at, encoded.into()).unwrap()));
            }
        }
    }

    fn edit(&mut self, changes: impl IntoIterator<Item = (Bytes, Option<Member>)>) {
        let replace = |(name, new): (Bytes, Option<Member>)| {
            let old = self.naive.remove(&name);
            self.naive.extend(new.clone().map(|new| (name, new)));
            Replacement { old, new }
        };
        let replacements = Vec::from_iter(changes.into_iter().map(replace));
        self.run(|collection, pages| collection.edit(pages, &replacements));
        let kind = self.collection.kind();
        self.collection = Collection::of(kind.tree_type(), self.collection.value()).unwrap();
    }

    /// Removes the members of a list or a sorted set that have these ranks.
    fn remove(&mut self, ranks: Range<usize>) {
        let mut all = Structure {
            kind: self.collection.kind(),
            entries: self.naive.values().map(Member::entry).collect(),
        };
        all.sort();
        let names = Vec::from_iter(all.entries[ranks.clone()].iter().map(|entry| entry.name.to_vec()));
        for name in names {
            self.naive.remove(&name[..]);
        }
        self.collection = self.run(|collection, pages| {
            Ok(collection.prepare(pages, &[], std::slice::from_ref(&ranks))?.commit(pages))
        });
    }

    fn check(&mut self, step: usize) {
        let (kind, len) = (self.collection.kind(), self.naive.len());
        let flat = Structure { kind, entries: self.naive.values().map(Member::entry).collect() }.encode();
        assert_eq!((self.collection.len(), self.collection.bytes()), (len, flat.len()));
        let all = self.run(|it, pages| it.members(pages, 0..len, usize::MAX)).unwrap();
        let by_name =
            |all: &[Member]| BTreeMap::from_iter(all.iter().map(|it| (it.name.clone(), it.clone())));
        assert!(all.len() == len && by_name(&all) == self.naive);
        assert!(kind == Kind::Hash || self.run(|it, pages| it.flat(pages)) == flat);
        for (rank, member) in all.iter().enumerate().step_by(step) {
            assert_eq!(self.run(|it, pages| it.find(pages, &member.name)).as_ref(), Some(member));
            let ranks = rank..len.min(rank + 3);
            assert_eq!(
                self.run(|it, pages| it.members(pages, ranks.clone(), usize::MAX)).unwrap(),
                all[ranks]
            );
            if matches!(kind, Kind::SortedSet | Kind::List) {
                assert_eq!(self.run(|it, pages| it.rank(pages, member.score, &member.name)), rank);
            }
        }
        let (mut scanned, mut cursor) = (Vec::new(), 0);
        loop {
            let (members, next) = self.run(|it, pages| it.scan(pages, cursor, step * 5));
            scanned.extend(members);
            cursor = next;
            if cursor == 0 {
                break;
            }
        }
        assert!(scanned.len() == len && by_name(&scanned) == self.naive);
    }

    /// The pages that the root reaches.
    fn reached(&mut self) -> BTreeSet<PageRef> {
        self.run(|collection, pages| {
            let mut unread = Vec::from_iter(collection.root.head.top.iter().map(|top| top.page));
            let mut reached = BTreeSet::new();
            while let Some(at) = unread.pop() {
                reached.insert(at);
                unread.extend(pages.get(at)?.children.iter().map(|child| child.page));
            }
            Ok(reached)
        })
    }
}

fn member(kind: Kind, name: impl Into<Bytes>, number: i32) -> (Bytes, Option<Member>) {
    let mut member = Member::named(name.into());
    match kind {
        Kind::Hash | Kind::List | Kind::Stream => {
            member.value = vec![7; number.unsigned_abs() as usize * 9].into()
        }
        Kind::Set => {}
        Kind::SortedSet => member.score = f64::from(number) / 2.0,
    }
    (member.name.clone(), Some(member))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn a_tree_has_what_a_naive_collection_has(
        kind in 0..4_usize,
        steps in vec(btree_map("[a-e]{0,3}", prop::option::weighted(0.55, -3..4), 0..20), 1..40),
    ) {
        let kind = Kind::ALL[kind];
        let mut rig = Rig::new(kind, Sizes::TINY);
        for step in steps {
            let change = |(name, number): (String, Option<i32>)| match number {
                Some(number) => member(kind, name, number),
                None => (name.into(), None),
            };
            rig.edit(step.into_iter().map(change));
            rig.check(3);
            prop_assert_eq!(rig.run(|it, pages| it.find(pages, &"f".into())), None);
        }
    }

    /// The larger sizes give layers that are long enough to be bisected.
    #[test]
    fn a_removed_range_leaves_the_other_members_and_their_exact_size(
        kind in prop::sample::select(vec![Kind::SortedSet, Kind::List]),
        sizes in prop::sample::select(vec![Sizes::TINY, Sizes { root: 300, buffer: 600, leaf: 300, ..Sizes::TINY }]),
        steps in vec(
            (
                btree_map("[a-f]{1,3}", prop::option::weighted(0.8, -3..4), 0..30),
                prop::option::weighted(0.25, any::<[prop::sample::Index; 2]>()),
            ),
            1..30,
        ),
    ) {
        let mut rig = Rig::new(kind, sizes);
        for (changes, ends) in steps {
            rig.edit(changes.into_iter().map(|(name, number)| match number {
                Some(number) => member(kind, name, number),
                None => (name.into(), None),
            }));
            if let Some(ends) = ends {
                let [one, other] = ends.map(|end| end.index(rig.naive.len() + 1));
                rig.remove(one.min(other)..one.max(other));
            }
            rig.check(5);
        }
    }
}

#[test]
fn a_trim_of_a_list_reads_few_pages_and_counts_the_others_as_garbage() {
    let mut rig = Rig::new(Kind::List, Sizes::USUAL);
    for part in 0..100_u32 {
        rig.edit((part * 50..(part + 1) * 50).map(|at| member(Kind::List, at.to_be_bytes().to_vec(), 200)));
    }
    let before = rig.collection.clone();
    rig.fetched_bytes = 0;
    rig.remove(0..3_000);
    let removed = before.bytes() - rig.collection.bytes();
    assert!(rig.fetched_bytes < removed / 30, "{} of {removed}", rig.fetched_bytes);
    assert!(rig.collection.root.head.written_bytes - before.root.head.written_bytes >= removed as u64);
    rig.check(97);
}

#[test]
fn a_large_value_is_a_part_of_its_page_and_a_small_one_a_copy() {
    let mut rig = Rig::new(Kind::Hash, Sizes::USUAL);
    rig.edit([member(Kind::Hash, "large", 10_000), member(Kind::Hash, "small", 1)]);
    for (name, is_shared) in [("large", true), ("small", false)] {
        let [one, other] = rig.run(|it, pages| {
            let all = it.members(pages, 0..2, usize::MAX)?.unwrap();
            Ok([all.into_iter().find(|member| member.name == name), it.find(pages, &name.into())?])
        });
        assert_eq!(std::ptr::eq(&one.unwrap().value[..], &other.unwrap().value[..]), is_shared, "{name}");
    }
}

#[test]
fn a_change_writes_little_and_pages_go_with_their_members() {
    let (mut rig, name) = (Rig::new(Kind::SortedSet, Sizes::USUAL), |at: i32| format!("player:{at:08}"));
    rig.edit((0..40_000).map(|at| member(Kind::SortedSet, name(at), at)));
    let before = rig.collection.root.head.written_bytes;
    for at in 0..3_000 {
        rig.edit([member(Kind::SortedSet, name(at * 13), at * 7_919 % 40_000)]);
        assert!(rig.collection.value().len() < 9 << 10);
    }
    let per_change = (rig.collection.root.head.written_bytes - before) / 3_000;
    assert!(per_change < 2_000, "{per_change}");
    rig.check(997);
    let pages = rig.reached().len();
    for part in 0..39 {
        rig.edit((part * 1_000..(part + 1) * 1_000).map(|at| (name(at).into(), None)));
    }
    rig.check(97);
    assert!(rig.reached().len() < pages / 5, "{} of {pages}", rig.reached().len());
}

#[test]
fn all_pages_of_a_level_are_asked_for_at_once() {
    let mut rig = Rig::new(Kind::Set, Sizes::USUAL);
    rig.edit((0..30_000).map(|at| member(Kind::Set, format!("{at:030}"), 0)));
    let levels = usize::from(rig.collection.root.head.top.as_ref().unwrap().page.level) + 1;
    rig.run(|it, pages| it.flat(pages));
    assert_eq!((levels, std::mem::take(&mut rig.round_trips)), (3, 3));
    rig.edit((30_000..60_000).map(|at| member(Kind::Set, format!("{at:030}"), 0)));
    assert_eq!(rig.round_trips, 3);
}

#[test]
fn long_names_sort_by_all_their_bytes() {
    let mut rig = Rig::new(Kind::SortedSet, Sizes::USUAL);
    for last in [3, 1, 2, 0] {
        rig.edit([member(Kind::SortedSet, [vec![b'x'; MAX_VALUE_BYTES - 20], vec![last]].concat(), 1)]);
    }
    rig.check(1);
    assert!(rig.stored.values().all(|part| part.len() <= MAX_VALUE_BYTES));
    assert!(rig.reached().iter().any(|at| at.parts().count() > 1));
}

#[test]
fn stored_trees_keep_their_format() {
    let mut rig = Rig::new(Kind::SortedSet, Sizes { root: 0, ..Sizes::USUAL });
    rig.edit(["a", "b", "c"].map(|name| member(Kind::SortedSet, name, 2)));
    let (id, page) = rig.stored.first_key_value().unwrap();
    let zeros = "0".repeat(23);
    assert!(id.key().ends_with(format!("/page/{zeros}000000000/{zeros}100000000").as_bytes()));
    assert_eq!((PageId::of_key(&id.key()), TreeId::of_key(&id.tree.anchor())), (Some(*id), Some(id.tree)));
    assert!(page.starts_with(b"\0\0\x08\x01\x98\x2e\xb7\x38\x1e\x36a\x08\x3f\xf0\0\0\0\0\0\0"), "{page:?}");
    assert!(page.ends_with(b"\0\x0a\xff\xbf\xf0\0\0\0\0\0\0c\0"), "{page:?}");
    assert_eq!(rig.collection.value().len(), 72);
}
