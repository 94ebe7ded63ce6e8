//! Keys that the load leaves alone, so that only scrubs and handoffs read them. Some values are large enough to stay in
//! the journal. The backup of another ring has the same keys, and restores bring them back.

use super::backups::{Keys, spare_ring};
use crate::rig::{Rig, until};
use std::ops::Range;
use std::time::{Duration, SystemTime};
use thrifty::client::{Client, Item, PutOptions};
use thrifty::core::record::ttl::Ttl;

/// The folder with that backup.
pub(super) const ARCHIVE: &str = "archive";

/// The keys that never change, those that are deleted before a restore, and those that are written again before it.
const CONSTANT: Range<usize> = 0..90;
const DELETED: Range<usize> = 90..120;
const REWRITTEN: Range<usize> = 120..150;

/// The value of a key that was written after a backup.
pub(super) const LATER: &str = "later";

fn key(number: usize) -> String {
    format!("k/{number}")
}

fn value(number: usize) -> String {
    format!("cold value {number:05}").repeat(if number.is_multiple_of(3) { 200 } else { 4 })
}

fn put(key: String, value: String, ttl: Option<Ttl>) -> Item {
    Item::Put(key.into(), value.into(), PutOptions { ttl, ..PutOptions::default() })
}

/// Repeats each request until it succeeds.
fn send(rig: &Rig, client: &Client, items: impl Iterator<Item = Item>) {
    let mut items: Vec<_> = items.collect();
    until("the ring accepts some keys", || {
        let results = rig.wait(client.batch(items.clone()));
        let mut failed = results.iter().map(Result::is_err);
        items.retain(|_| failed.next().unwrap());
        results.into_iter().try_for_each(|result| result.map(drop))
    });
}

pub(super) fn write(rig: &Rig, client: &Client) {
    send(rig, client, (0..REWRITTEN.end).map(|number| put(key(number), value(number), None)));
}

pub(super) fn make_archive(rig: &Rig) {
    let (node, client) = spare_ring(rig);
    write(rig, &client);
    rig.tool("storectl", &["--peer", &node.address(), "backup", ARCHIVE]).ok();
}

/// Deletes the keys that a restore has to bring back, and writes those that it has to keep.
pub(super) fn change(rig: &Rig, client: &Client) {
    send(rig, client, DELETED.map(|number| Item::Delete(key(number).into(), None)));
    send(rig, client, REWRITTEN.map(|number| put(key(number), LATER.to_owned(), None)));
}

/// Checks all keys of a ring, or of a backup if it is not known whether a restore was running.
pub(super) fn check(keys: &Keys, is_restored: Option<bool>, what: &str) {
    for number in 0..if is_restored.is_some() { REWRITTEN.end } else { CONSTANT.end } {
        let is_later = is_restored == Some(true) && REWRITTEN.contains(&number);
        let expected = if is_later { LATER.to_owned() } else { value(number) };
        let found = keys.get(&key(number));
        assert!(found == Some(&expected), "{what} has {found:.40?} for {}, not {expected:.40}", key(number));
    }
}

/// Writes values that expire after this time. Their keys have so many bytes.
pub(super) fn write_expiring(rig: &Rig, client: &Client, count: usize, bytes: usize, lasts: Duration) {
    let ttl = Ttl::from_ms(lasts.as_millis() as u64).unwrap();
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis();
    send(
        rig,
        client,
        (0..count).map(|number| put(format!("x/{now}/{number:0bytes$}"), "v".into(), Some(ttl))),
    );
}
