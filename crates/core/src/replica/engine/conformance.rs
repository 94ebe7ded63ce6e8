//! The conformance suite: tests that run against every engine.
//!
//! `suite!` creates a `#[test]` for each of them, so that a failure names the engine and the behaviour. Its argument
//! creates an engine, and something that has to exist as long as the engine, such as its folder.

#![allow(clippy::unwrap_used, missing_docs, reason = "only tests use it")]

use super::{Dead, Engine, Entry, Merged, Sender, SlotStats};
use crate::record::{MAX_CONTENT_TYPE_BYTES, MAX_KEY_BYTES, MAX_STORED_BYTES, Record, Version};
use crate::replica::digest::{Digest, Held};
use crate::replica::engine::{StorageError, codec};
use crate::request::question::{Direction, Stretch};
use crate::ring::token::{Segment, Slot, Token};
use crate::tree::{PageId, TreeId};
use bytes::Bytes;
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Bound;

#[macro_export]
#[doc(hidden)]
macro_rules! engine_suite {
    ($fresh:expr) => {
        $crate::engine_suite!(
            $fresh;
            missing_keys_and_slots_are_empty,
            the_newest_record_wins,
            an_equal_record_changes_nothing,
            ties_go_to_the_tombstone_and_then_to_the_greater_value,
            copies_of_other_owners_bring_records_and_locks,
            an_upgrade_removes_a_lock,
            tombstones_are_records_but_not_keys,
            pages_and_anchors_have_bytes_but_are_no_keys,
            all_fields_are_stored,
            slots_of_one_segment_are_separate,
            scans_page_in_byte_order_without_gaps_or_repeats,
            a_scan_gives_at_least_one_record_and_stops_at_its_limit,
            pages_keep_to_their_limit_whatever_the_records_hold,
            an_outline_has_all_records_without_their_values,
            an_outline_goes_backward_from_any_key,
            a_page_ends_with_its_prefix,
            drop_slot_removes_only_its_slot,
            forget_removes_exactly_the_given_versions,
            later_entries_of_a_batch_see_earlier_ones,
            a_page_in_key_order_is_merged_like_single_records,
            the_largest_keys_and_values_fit_and_larger_ones_are_refused,
            stats_and_digest_follow_every_write
        );
    };
    ($fresh:expr; $($behaviour:ident),*) => {
        $(
            #[test]
            fn $behaviour() {
                let (engine, _keep) = $fresh;
                $crate::replica::engine::conformance::$behaviour(&engine);
            }
        )*
    };
}
pub use crate::engine_suite as suite;

/// A slot of segment 5.
pub fn slot(acquired: u64) -> Slot {
    Slot { segment: Segment(5), acquired }
}

/// A write to [`slot`] `acquired` with the stamp `hlc`; `None` deletes.
pub fn entry(acquired: u64, key: impl AsRef<[u8]>, hlc: u64, value: Option<&str>) -> Entry {
    let version = Version { hlc, node: 1 };
    let record = match value {
        Some(value) => Record::value(version, value.to_owned()),
        None => Record::tombstone(version),
    };
    let key = Bytes::copy_from_slice(key.as_ref());
    Entry { slot: slot(acquired), token: Token::of(&key), key, record, sender: Sender::Owner }
}

/// A version of a key in [`slot`] `acquired`, to be removed.
pub fn dead(acquired: u64, key: &str, hlc: u64) -> Dead {
    let Entry { slot, token, key, record, .. } = entry(acquired, key, hlc, None);
    Dead { slot, token, key, version: record.version }
}

fn version(engine: &dyn Engine, slot: Slot, key: &[u8]) -> Option<Version> {
    engine.head(slot, key).unwrap().map(|head| head.version)
}

fn merge(engine: &dyn Engine, entries: &[Entry]) -> Vec<Merged> {
    engine.merge(entries).unwrap()
}

/// Reads all records of a slot, page by page.
pub fn all(engine: &dyn Engine, slot: Slot, page_bytes: usize) -> Vec<(Bytes, Record)> {
    let mut found: Vec<(Bytes, Record)> = Vec::new();
    loop {
        let after = found.last().map(|(key, _)| key.clone());
        let from = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let page = engine.scan(slot, from, page_bytes).unwrap();
        if page.is_empty() {
            return found;
        }
        found.extend(page);
    }
}

/// Computes the stats of a slot with a scan.
pub fn counted(engine: &dyn Engine, slot: Slot) -> SlotStats {
    let mut stats = SlotStats::default();
    for (key, record) in all(engine, slot, 100) {
        let held = Held::from(&record);
        stats.keys += u64::from(record.value.is_some() && TreeId::of_key(&key).is_none());
        stats.records += 1;
        stats.bytes += (key.len() + record.value.map_or(0, |value| value.len())) as u64;
        stats.parts.add(Token::of(&key), held);
    }
    stats
}

pub fn missing_keys_and_slots_are_empty(engine: &dyn Engine) {
    assert_eq!(engine.get(slot(1), b"k").unwrap(), None);
    assert_eq!(version(engine, slot(1), b"k"), None);
    assert_eq!(engine.scan(slot(1), Bound::Unbounded, 100).unwrap(), []);
    assert_eq!(engine.stats(slot(1)), SlotStats::default());
    assert_eq!(engine.slots(), []);
    assert_eq!(merge(engine, &[]), []);
    engine.drop_slot(slot(1)).unwrap();
    engine.sync().unwrap();
}

pub fn the_newest_record_wins(engine: &dyn Engine) {
    assert_eq!(merge(engine, &[entry(1, "k", 5, Some("five"))]), [Merged::Newer]);
    let five = entry(1, "k", 5, None).record.version;
    assert_eq!(merge(engine, &[entry(1, "k", 4, Some("four"))]), [Merged::Older(five)]);
    assert_eq!(engine.get(slot(1), b"k").unwrap(), Some(entry(1, "k", 5, Some("five")).record));
    assert_eq!(merge(engine, &[entry(1, "k", 6, Some("six"))]), [Merged::Newer]);
    assert_eq!(engine.get(slot(1), b"k").unwrap(), Some(entry(1, "k", 6, Some("six")).record));
    assert_eq!(version(engine, slot(1), b"k"), Some(Version { hlc: 6, node: 1 }));
}

pub fn an_equal_record_changes_nothing(engine: &dyn Engine) {
    let write = [entry(1, "k", 5, Some("v"))];
    assert_eq!(merge(engine, &write), [Merged::Newer]);
    let before = engine.stats(slot(1));
    assert_eq!(merge(engine, &write), [Merged::Equal]);
    assert_eq!(engine.stats(slot(1)), before);
}

pub fn ties_go_to_the_tombstone_and_then_to_the_greater_value(engine: &dyn Engine) {
    let at = Version { hlc: 5, node: 1 };
    merge(engine, &[entry(1, "k", 5, Some("b"))]);
    assert_eq!(merge(engine, &[entry(1, "k", 5, Some("a"))]), [Merged::Older(at)]);
    assert_eq!(merge(engine, &[entry(1, "k", 5, Some("c"))]), [Merged::Newer]);
    assert_eq!(merge(engine, &[entry(1, "k", 5, None)]), [Merged::Newer]);
    assert_eq!(merge(engine, &[entry(1, "k", 5, Some("d"))]), [Merged::Equal]);
    assert_eq!(engine.get(slot(1), b"k").unwrap(), Some(Record::tombstone(at)));
    assert_eq!(engine.stats(slot(1)), counted(engine, slot(1)));
}

/// A record that was copied from another owner.
fn copied(entry: Entry, promised: Option<u64>) -> Entry {
    let promised = promised.map(|hlc| Version { hlc, node: 1 });
    Entry { record: entry.record.with_lock(promised), ..entry }
}

pub fn copies_of_other_owners_bring_records_and_locks(engine: &dyn Engine) {
    let at = |hlc| Version { hlc, node: 1 };
    merge(engine, &[copied(entry(1, "k", 3, Some("three")), Some(6))]);
    let copies = [
        copied(entry(1, "k", 4, Some("four")), None),
        copied(entry(1, "k", 2, None), Some(7)),
        copied(entry(1, "k", 4, Some("four")), Some(5)),
        copied(entry(1, "k", 4, Some("four")), Some(7)),
    ];
    let outcomes = [Merged::Newer, Merged::Newer, Merged::Older(at(4)), Merged::Equal];
    assert_eq!(merge(engine, &copies), outcomes);
    let locked = Record { promised: Some(at(7)), ..Record::value(at(4), "four") };
    assert_eq!(engine.get(slot(1), b"k").unwrap(), Some(locked));
    merge(engine, &[copied(entry(1, "k", 8, None), None)]);
    assert_eq!(engine.get(slot(1), b"k").unwrap(), Some(Record::tombstone(at(8))));
    assert_eq!(engine.stats(slot(1)), counted(engine, slot(1)));
}

pub fn an_upgrade_removes_a_lock(engine: &dyn Engine) {
    let unlocked = entry(1, "k", 3, Some("three"));
    merge(engine, &[copied(unlocked.clone(), Some(5))]);
    merge(engine, &[Entry { sender: Sender::Upgrade, ..unlocked.clone() }]);
    assert_eq!(engine.get(slot(1), b"k").unwrap(), Some(unlocked.record));
    assert_eq!(engine.stats(slot(1)), counted(engine, slot(1)));
}

pub fn tombstones_are_records_but_not_keys(engine: &dyn Engine) {
    merge(engine, &[entry(1, "k", 1, Some("v")), entry(1, "gone", 2, None)]);
    let stats = engine.stats(slot(1));
    assert_eq!((stats.keys, stats.records, stats.bytes), (1, 2, 6));
    merge(engine, &[entry(1, "k", 3, None)]);
    let stats = engine.stats(slot(1));
    assert_eq!((stats.keys, stats.records, stats.bytes), (0, 2, 5));
    assert_eq!(engine.get(slot(1), b"k").unwrap().unwrap().value, None);
    assert_eq!(engine.slots(), [(slot(1), stats)]);
}

pub fn pages_and_anchors_have_bytes_but_are_no_keys(engine: &dyn Engine) {
    let parts = [PageId { tree: TreeId(1), serial: 2 }.key(), TreeId(1).anchor()];
    let key_bytes = parts.iter().map(|key| key.len() as u64).sum::<u64>();
    merge(engine, &[entry(1, "k", 1, Some("v"))]);
    for (hlc, value, value_bytes) in [(2, Some("abc"), 6), (3, None, 0)] {
        merge(engine, &parts.each_ref().map(|key| entry(1, key, hlc, value)));
        let stats = engine.stats(slot(1));
        assert_eq!((stats.keys, stats.records, stats.bytes), (1, 3, 2 + key_bytes + value_bytes));
        assert_eq!(stats, counted(engine, slot(1)));
    }
}

pub fn all_fields_are_stored(engine: &dyn Engine) {
    let mut write = entry(1, "k", 1, Some(""));
    write.record.expires_at_ms = Some(u64::MAX - 1);
    write.record.content_type = "t".repeat(MAX_CONTENT_TYPE_BYTES);
    merge(engine, std::slice::from_ref(&write));
    assert_eq!(engine.get(slot(1), b"k").unwrap().as_ref(), Some(&write.record));
    assert_eq!(all(engine, slot(1), 1), [(write.key, write.record)]);
}

pub fn slots_of_one_segment_are_separate(engine: &dyn Engine) {
    let other = Slot { segment: Segment(6), acquired: 1 };
    let elsewhere = Entry { slot: other, ..entry(1, "k", 9, Some("other")) };
    merge(engine, &[entry(1, "k", 5, Some("one")), entry(2, "k", 3, Some("two")), elsewhere]);
    let value = |slot| engine.get(slot, b"k").unwrap().unwrap().value.unwrap();
    assert_eq!([value(slot(1)), value(slot(2)), value(other)], ["one", "two", "other"]);
    let slots: Vec<_> = engine.slots().into_iter().map(|(slot, stats)| (slot, stats.records)).collect();
    assert_eq!(slots, [(slot(1), 1), (slot(2), 1), (other, 1)]);
}

pub fn a_page_in_key_order_is_merged_like_single_records(engine: &dyn Engine) {
    let page = |acquired, hlc| -> Vec<Entry> {
        (0..100u8).map(|key| entry(acquired, [key], hlc, Some("v"))).collect()
    };
    let version = |hlc| entry(1, "k", hlc, None).record.version;
    assert_eq!(merge(engine, &page(1, 5)), [Merged::Newer; 100]);
    assert_eq!(merge(engine, &page(1, 4)), [Merged::Older(version(5)); 100]);
    assert_eq!(merge(engine, &page(1, 6)), [Merged::Newer; 100]);
    // Another client has written one of the keys.
    merge(engine, &[entry(2, [50], 9, Some("newer"))]);
    let mut expected = [Merged::Newer; 100];
    expected[50] = Merged::Older(version(9));
    assert_eq!(merge(engine, &page(2, 5)), expected);
    let mut twice = page(3, 5);
    twice.insert(51, entry(3, [50], 4, Some("older")));
    assert_eq!(merge(engine, &twice)[50..52], [Merged::Newer, Merged::Older(version(5))]);
    for acquired in 1..=3 {
        let stats = engine.stats(slot(acquired));
        assert_eq!((stats.records, &stats), (100, &counted(engine, slot(acquired))));
    }
}

pub fn scans_page_in_byte_order_without_gaps_or_repeats(engine: &dyn Engine) {
    let mut keys: Vec<Vec<u8>> = vec![vec![0], vec![0xff], vec![0, 0], vec![0xff; 3], vec![0xff, 0]];
    keys.extend((0..=255u8).map(|byte| vec![b'k', byte]));
    keys.extend((0..=255u8).map(|byte| vec![b'k', byte, 0]));
    // Written in reverse order, between other slots whose records must not appear.
    let writes: Vec<_> = keys.iter().rev().map(|key| entry(0xff, key, 1, Some("v"))).collect();
    merge(engine, &writes);
    let around = [0xfe, 0x100, 0, u64::MAX];
    merge(engine, &around.map(|acquired| entry(acquired, [0xffu8; 8], 1, Some("no"))));
    keys.sort();
    for page_bytes in [0, 1, 7, 100, 1 << 20] {
        let found: Vec<_> = all(engine, slot(0xff), page_bytes).into_iter().map(|(key, _)| key).collect();
        assert_eq!(found, keys, "in pages of {page_bytes} bytes");
    }
    let first = |from: Bound<&[u8]>| engine.scan(slot(0xff), from, 1).unwrap()[0].0.clone();
    // The first key of a range need not exist.
    assert_eq!(first(Bound::Excluded(b"k\x07\x01")), &b"k\x08"[..]);
    assert_eq!(first(Bound::Included(b"k\x07\x01")), &b"k\x08"[..]);
    assert_eq!(first(Bound::Excluded(b"k\x08")), &b"k\x08\0"[..]);
    assert_eq!(first(Bound::Included(b"k\x08")), &b"k\x08"[..]);
    assert_eq!(all(engine, slot(u64::MAX), 10).len(), 1);
}

/// What a record counts towards the size of a page.
fn paged_len((key, record): &(Bytes, Record)) -> usize {
    let mut encoded = Vec::new();
    codec::encode(record, &mut encoded);
    codec::paged_len(key, &encoded)
}

pub fn a_scan_gives_at_least_one_record_and_stops_at_its_limit(engine: &dyn Engine) {
    let value = "v".repeat(99);
    let writes: Vec<_> = (b'a'..=b'j').map(|key| entry(1, [key], 1, Some(&value))).collect();
    merge(engine, &writes);
    let first = engine.scan(slot(1), Bound::Unbounded, 0).unwrap();
    assert_eq!(first.len(), 1);
    let one = paged_len(&first[0]);
    assert_eq!(engine.scan(slot(1), Bound::Unbounded, 3 * one).unwrap().len(), 3);
    assert_eq!(engine.scan(slot(1), Bound::Excluded(b"b"), 4 * one - 1).unwrap().len(), 3);
    assert_eq!(engine.scan(slot(1), Bound::Excluded(b"j"), 10 * one).unwrap(), []);
}

pub fn pages_keep_to_their_limit_whatever_the_records_hold(engine: &dyn Engine) {
    let mut writes: Vec<_> = (0..200u8).map(|key| entry(1, [key], 1, Some("v"))).collect();
    for (at, write) in writes.iter_mut().enumerate() {
        write.record.content_type = "t".repeat([0, 1, MAX_CONTENT_TYPE_BYTES][at % 3]);
        write.record.expires_at_ms = (at % 2 == 0).then_some(u64::MAX - 1);
        write.record.value = write.record.value.take().filter(|_| at % 5 > 0);
    }
    merge(engine, &writes);
    let (mut found, mut limit) = (0, 100);
    while found < writes.len() {
        let after = found.checked_sub(1).map(|last| &writes[last].key[..]);
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let page = engine.scan(slot(1), from, limit).unwrap();
        let sizes: Vec<usize> = page.iter().map(paged_len).collect();
        assert!(sizes.len() == 1 || sizes.iter().sum::<usize>() <= limit, "{sizes:?} in {limit}");
        (found, limit) = (found + page.len(), limit + 100);
    }
    assert_eq!(found, writes.len());
}

pub fn an_outline_has_all_records_without_their_values(engine: &dyn Engine) {
    let large = "v".repeat(5000);
    for (at, value) in [Some(""), Some("v"), Some(&*large), None].into_iter().cycle().take(40).enumerate() {
        merge(engine, &[entry(1, format!("{at:02}"), 1, value)]);
    }
    let mut expected = all(engine, slot(1), 1 << 20);
    expected.iter_mut().filter_map(|(_, record)| record.value.as_mut()).for_each(Bytes::clear);
    let mut found: Vec<(Bytes, Record)> = Vec::new();
    loop {
        let after = found.last().map(|(key, _)| key.clone());
        let from = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let page = engine.outline(slot(1), from, 1000).unwrap();
        if page.is_empty() {
            break;
        }
        found.extend(page);
    }
    assert_eq!(found, expected);
}

pub fn an_outline_goes_backward_from_any_key(engine: &dyn Engine) {
    for (at, value) in [Some("v"), None].into_iter().cycle().take(40).enumerate() {
        merge(engine, &[entry(at as u64 % 3, format!("{at:02}"), 1, value)]);
    }
    engine.forget(&[dead(1, "07", 1)]).unwrap();
    let forward = engine.outline(slot(1), Bound::Unbounded, 1 << 20).unwrap();
    let bounds = [Bound::Unbounded, Bound::Included("22"), Bound::Excluded("22"), Bound::Included("00")];
    for (first, max_bytes) in bounds.into_iter().flat_map(|from| [(from, 0), (from, 300), (from, 1 << 20)]) {
        let (mut found, mut from) = (Vec::new(), first.map(Bytes::from));
        loop {
            let page =
                engine.outline_backward(slot(1), from.as_ref().map(|key| &key[..]), max_bytes).unwrap();
            let Some((last, _)) = page.last() else { break };
            from = Bound::Excluded(last.clone());
            found.extend(page);
        }
        let range = (Bound::Unbounded, first.map(Bytes::from));
        let expected = forward.iter().rev().filter(|(key, _)| std::ops::RangeBounds::contains(&range, key));
        assert!(found.iter().eq(expected), "{first:?} {max_bytes}: {found:?}");
    }
}

pub fn a_page_ends_with_its_prefix(engine: &dyn Engine) {
    let keys = ["a", "b", "b1", "b2", "b3", "b4", "c", "c1"];
    merge(engine, &keys.map(|key| entry(1, key, 1, Some(key).filter(|key| *key != "b2"))));
    merge(engine, &[entry(2, "c2", 1, Some("of another slot"))]);
    engine.forget(&[dead(1, "b4", 1)]).unwrap();
    let places = ["", "a", "aa", "b", "b2", "c", "d"].map(Bytes::from);
    for (prefix, after) in
        places.iter().flat_map(|prefix| places.clone().map(|after| (prefix.clone(), after)))
    {
        for (direction, keys_only) in
            [(Direction::Forward, false), (Direction::Forward, true), (Direction::Backward, true)]
        {
            for max_bytes in [0, 200, 10_000] {
                let stretch = Stretch {
                    segment: slot(1).segment,
                    prefix: prefix.clone(),
                    after: after.clone(),
                    direction,
                    keys_only,
                    max_bytes,
                };
                let page = engine.page(slot(1), &stretch).unwrap();
                let mut expected = match keys_only {
                    true => engine.outline(slot(1), Bound::Unbounded, 10_000).unwrap(),
                    false => all(engine, slot(1), 10_000),
                };
                expected
                    .retain(|(key, _)| key.starts_with(&prefix) && direction.compare(key, &after).is_gt());
                expected.sort_by(|a, b| direction.compare(&a.0, &b.0));
                assert!(page.is_of(&stretch) && expected.starts_with(&page.records), "{stretch:?}: {page:?}");
                assert_eq!(page.last, page.records.len() == expected.len(), "{stretch:?}");
            }
        }
    }
}

pub fn drop_slot_removes_only_its_slot(engine: &dyn Engine) {
    let fill =
        |acquired| -> Vec<_> { (0..300).map(|i| entry(acquired, format!("{i}"), 1, Some("v"))).collect() };
    for acquired in 1..=3 {
        merge(engine, &fill(acquired));
    }
    engine.drop_slot(slot(2)).unwrap();
    assert_eq!(all(engine, slot(2), 1000), []);
    assert_eq!(version(engine, slot(2), b"7"), None);
    assert_eq!(engine.slots().iter().map(|(slot, _)| slot.acquired).collect::<Vec<_>>(), [1, 3]);
    assert_eq!(engine.stats(slot(2)), SlotStats::default());
    assert_eq!(engine.stats(slot(1)), counted(engine, slot(1)));
    // A dropped slot starts again from nothing, so even an older write is stored.
    assert_eq!(merge(engine, &[entry(2, "7", 0, Some("v"))]), [Merged::Newer]);
    assert_eq!(engine.stats(slot(2)).records, 1);
}

pub fn forget_removes_exactly_the_given_versions(engine: &dyn Engine) {
    merge(engine, &[entry(1, "gone", 5, None), entry(1, "old", 5, None), entry(1, "kept", 5, Some("v"))]);
    merge(engine, &[entry(1, "old", 6, Some("newer")), entry(2, "gone", 5, None)]);
    engine.sync().unwrap();
    let elsewhere = Version { node: 2, ..dead(1, "kept", 5).version };
    let other_node = Dead { version: elsewhere, ..dead(1, "kept", 5) };
    let never = [dead(1, "old", 5), dead(1, "old", 7), dead(1, "absent", 5), dead(3, "gone", 5), other_node];
    let before = engine.slots();
    engine.forget(&never).unwrap();
    engine.forget(&[]).unwrap();
    assert_eq!(engine.slots(), before);
    engine.forget(&[dead(1, "gone", 5), dead(1, "gone", 5)]).unwrap();
    assert_eq!((engine.get(slot(1), b"gone").unwrap(), version(engine, slot(1), b"gone")), (None, None));
    let left: Vec<_> = all(engine, slot(1), 10).into_iter().map(|(key, _)| key).collect();
    assert_eq!(left, ["kept", "old"]);
    assert_eq!(engine.stats(slot(1)), counted(engine, slot(1)));
    assert_eq!(engine.stats(slot(1)).keys, 2);
    assert_eq!(engine.stats(slot(2)).records, 1);
    engine.sync().unwrap();
    // Nothing is left of the removed record, so even an older write is stored.
    assert_eq!(merge(engine, &[entry(1, "gone", 4, Some("v"))]), [Merged::Newer]);
    assert_eq!(engine.stats(slot(1)), counted(engine, slot(1)));
    engine.forget(&[dead(2, "gone", 5)]).unwrap();
    assert_eq!(engine.slots().iter().map(|(slot, _)| slot.acquired).collect::<Vec<_>>(), [1]);
    assert_eq!(engine.stats(slot(2)), SlotStats::default());
}

pub fn later_entries_of_a_batch_see_earlier_ones(engine: &dyn Engine) {
    let batch = [
        entry(1, "k", 5, Some("five")),
        entry(2, "k", 1, Some("elsewhere")),
        entry(1, "k", 4, Some("four")),
        entry(1, "k", 5, Some("five")),
        entry(1, "k", 6, None),
    ];
    let five = batch[0].record.version;
    let expected = [Merged::Newer, Merged::Newer, Merged::Older(five), Merged::Equal, Merged::Newer];
    assert_eq!(merge(engine, &batch), expected);
    assert_eq!(engine.get(slot(1), b"k").unwrap().as_ref(), Some(&batch[4].record));
    assert_eq!(engine.stats(slot(1)), counted(engine, slot(1)));
    assert_eq!(engine.stats(slot(1)).records, 1);
}

pub fn the_largest_keys_and_values_fit_and_larger_ones_are_refused(engine: &dyn Engine) {
    let large = "v".repeat(MAX_STORED_BYTES);
    let key = vec![0xff; MAX_KEY_BYTES];
    let write = entry(1, &key, 1, Some(&large));
    merge(engine, std::slice::from_ref(&write));
    assert_eq!(engine.get(slot(1), &key).unwrap(), Some(write.record));
    assert_eq!(all(engine, slot(1), 10).len(), 1);
    let before = engine.stats(slot(1));
    let too_large = [entry(1, [0; MAX_KEY_BYTES + 1], 2, None), entry(1, "v", 2, Some(&(large + "v")))];
    for bad in too_large {
        let refused = engine.merge(&[entry(1, "fine", 2, Some("v")), bad]);
        std::assert_matches!(refused, Err(StorageError::TooLarge { .. }));
        assert_eq!(engine.stats(slot(1)), before);
    }
}

pub fn stats_and_digest_follow_every_write(engine: &dyn Engine) {
    let value = proptest::option::of("[ab]{0,3}");
    let write = (0..2u64, "[xyz]{1,2}", 0..6u64, value);
    let batches = proptest::collection::vec(proptest::collection::vec(write, 1..6), 1..8);
    // Each case uses different slots, so that all can share one engine.
    let fresh = Cell::new(1);
    let mut runner = TestRunner::new(Config { cases: 48, failure_persistence: None, ..Config::default() });
    let outcome = runner.run(&(batches, any::<bool>()), |(batches, drop_first)| {
        let base = fresh.replace(fresh.get() + 2);
        let mut model: BTreeMap<(u64, Bytes), Record> = BTreeMap::new();
        for batch in batches {
            let entries: Vec<_> = batch
                .iter()
                .map(|(which, key, hlc, value)| entry(base + which, key, *hlc, value.as_deref()))
                .collect();
            merge(engine, &entries);
            for Entry { slot, key, record, .. } in entries {
                let known = model.remove(&(slot.acquired, key.clone()));
                let winner = known.map_or(record.clone(), |known| known.merge(record));
                model.insert((slot.acquired, key), winner);
            }
        }
        if drop_first {
            engine.drop_slot(slot(base)).unwrap();
            model.retain(|(acquired, _), _| *acquired != base);
        }
        for acquired in base..base + 2 {
            let held = model.iter().filter(|((which, _), _)| *which == acquired);
            let expected: Vec<_> = held.map(|((_, key), record)| (key.clone(), record.clone())).collect();
            prop_assert_eq!(all(engine, slot(acquired), 20), expected.clone());
            prop_assert_eq!(engine.stats(slot(acquired)), counted(engine, slot(acquired)));
            let listed = engine.slots().iter().any(|(slot, _)| slot.acquired == acquired);
            prop_assert_eq!(listed, !expected.is_empty());
            if expected.is_empty() {
                prop_assert_eq!(engine.stats(slot(acquired)).parts.total(), Digest::default());
            }
        }
        Ok(())
    });
    outcome.unwrap();
}

/// Not a part of the suite, because an engine needn't have snapshots.
pub fn a_snapshot_keeps_its_records_whatever_happens_later(engine: &dyn Engine) {
    let large = "v".repeat(5000);
    let write = |hlc, keys: std::ops::Range<u64>| {
        let value = |key| [None, Some("v"), Some(&*large)][((key + hlc) % 3) as usize];
        merge(engine, &Vec::from_iter(keys.map(|key| entry(1 + key % 2, key.to_string(), hlc, value(key)))));
    };
    let held = |acquired| (all(engine, slot(acquired), 100), engine.digests(slot(acquired)).unwrap().total());
    let take = || {
        let (snapshot, expected) = (engine.snapshot().unwrap(), [1, 2, 3].map(held));
        // This waits for what the snapshot has begun in the background.
        snapshot.digest(slot(1)).unwrap();
        (snapshot, expected)
    };
    let mut taken = vec![take()];
    write(1, 0..40);
    taken.extend([take(), take()]);
    write(2, 20..60);
    engine.forget(&[dead(1, "2", 1), dead(1, "30", 2)]).unwrap();
    taken.push(take());
    write(3, 0..80);
    engine.drop_slot(slot(2)).unwrap();
    merge(engine, &[entry(3, "new", 4, Some("v"))]);
    for (snapshot, expected) in taken {
        for (acquired, (records, digest)) in (1..).zip(expected) {
            assert_eq!(snapshot.digest(slot(acquired)).unwrap(), digest);
            for max_bytes in [0, 12_000, usize::MAX] {
                let mut page = snapshot.scan(slot(acquired), Bound::Unbounded, max_bytes).unwrap();
                let mut found = Vec::new();
                while !page.last {
                    found.append(&mut page.records);
                    let after = Bound::Excluded(&found.last().unwrap().0[..]);
                    page = snapshot.scan(slot(acquired), after, max_bytes).unwrap();
                }
                assert_eq!([found, page.records].concat(), records);
            }
        }
    }
}
