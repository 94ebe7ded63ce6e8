//! Files of a node are damaged. In a ring it heals by itself, and alone it gives back what it still has.

pub(crate) mod sectors;

use crate::rig::{Node, Ran, Rig, addresses, until};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use redis::Commands;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use thrifty::client::Client;

/// The number of keys. Every third has a value that stays in the journal.
const KEYS: usize = 150;

/// What each key should have.
#[derive(Default)]
struct Expected(BTreeMap<String, Option<String>>);

impl Expected {
    /// Puts or deletes a third of the keys, or all the first time.
    fn write(&mut self, rig: &Rig, client: &Client, rng: &mut StdRng) {
        let is_first = self.0.is_empty();
        for number in 0..KEYS {
            if is_first || rng.random_ratio(1, 3) {
                let text =
                    format!("{:016x}", rng.random::<u64>()).repeat(if number % 3 == 0 { 200 } else { 4 });
                let (key, value) =
                    (format!("k{number}"), (is_first || rng.random_ratio(4, 5)).then_some(text));
                // A node that restarts ends the requests that it has. Repeating a plain write is right then.
                until("the write succeeds", || match &value {
                    Some(value) => rig.wait(client.put(key.clone(), value.clone())).map(drop),
                    None => rig.wait(client.delete(key.clone())).map(drop),
                });
                self.0.insert(key, value);
            }
        }
    }

    /// Expects no value for the few keys that a salvage has lost.
    fn forget_missing(&mut self, rig: &Rig, client: &Client) {
        for (key, value) in &mut self.0 {
            if rig.wait(client.get(key.clone())).unwrap().is_none() {
                *value = None;
            }
        }
        assert!(self.0.values().flatten().count() > KEYS / 2);
    }

    fn value(&self, key: &str) -> &str {
        self.0[key].as_ref().unwrap()
    }

    fn check(&self, rig: &Rig, client: &Client) {
        for (key, value) in &self.0 {
            let found = until("the read succeeds", || rig.wait(client.get(key.clone())));
            assert_eq!(found.as_ref().map(|it| &*it.value), value.as_ref().map(String::as_bytes), "{key}");
        }
    }
}

/// The length of a file without the zeros at its end.
pub(crate) fn used(bytes: &[u8]) -> usize {
    bytes.iter().rposition(|byte| *byte != 0).map_or(bytes.len(), |last| last + 1)
}

fn flip(path: &Path, at: usize) {
    let mut bytes = fs::read(path).unwrap();
    bytes[at] ^= 1;
    fs::write(path, bytes).unwrap();
}

/// The file with this text in a folder of a node's engine, and where it begins.
fn find_text(rig: &Rig, node: &str, folder: &str, text: &str) -> (PathBuf, usize) {
    let files = fs::read_dir(rig.data(node).join("engine").join(folder)).unwrap();
    let find = |path: PathBuf| {
        let at = fs::read(&path).ok()?.windows(text.len()).position(|bytes| bytes == text.as_bytes())?;
        Some((path, at))
    };
    files.map(|file| file.unwrap().path()).find_map(find).unwrap()
}

/// Changes the first byte of this text in the journal of a node.
pub(crate) fn flip_text(rig: &Rig, node: &str, text: &str) {
    let (path, at) = find_text(rig, node, "journal", text);
    flip(&path, at);
}

/// Makes each node write its first table, and finds this text in that of the node of this name.
fn in_table(rig: &Rig, peer: &str, node: &str, text: &str) -> (PathBuf, usize) {
    rig.tool("storectl", &["--peer", peer, "scrub"]).ok();
    until("the flush", || rig.data(node).join("engine/tree/checkpoint").exists().then_some(()));
    find_text(rig, node, "tree/tables", text)
}

/// Stores a value, and makes sure that the node no longer reads it from memory. The next write's sync flushes it.
fn set_on_disk(redis: &mut crate::rig::redis::Connection, key: &str, value: &str) {
    redis.set::<_, _, ()>(key, value).unwrap();
    redis.set::<_, _, ()>("next", "write").unwrap();
}

/// Waits until a scrub finds no damage that is left, and all owners have the same records.
fn whole(rig: &Rig, nodes: &[Node<'_>]) {
    let peer = nodes[0].address();
    until("a scrub leaves no damage", || {
        rig.settled(nodes);
        let ran = rig.tool("storectl", &["--peer", &peer, "scrub"]);
        if ran.code == Some(0) { Ok(()) } else { Err(ran) }
    });
    rig.identical(&peer);
}

#[test]
fn node_with_a_damaged_table_keeps_running_and_heals() {
    let (rig, mut rng, mut expected) = (Rig::new(), StdRng::seed_from_u64(1), Expected::default());
    let mut nodes = rig.ring_of(3);
    let (peer, id) = (nodes[0].address(), nodes[2].id());
    expected.write(&rig, &rig.client(&addresses(&nodes)), &mut rng);
    rig.identical(&peer);
    let (table, at) = in_table(&rig, &peer, "3", expected.value("k1"));
    flip(&table, at);
    let scrubbed = rig.tool("storectl", &["--peer", &peer, "scrub"]);
    assert_ne!(scrubbed.code, Some(0), "{scrubbed:?}");
    nodes[2].says("healed: copied");
    whole(&rig, &nodes);
    assert_eq!(nodes[2].stderr().matches(&format!("node {id} listens")).count(), 2);
    assert!(!rig.data("3").join("engine/damaged").exists());
    nodes[0].kill();
    expected.check(&rig, &rig.client(&[nodes[2].address()]));
}

#[test]
fn two_owners_with_different_damaged_blocks_heal_at_the_same_time() {
    let (rig, mut expected) = (Rig::new(), Expected::default());
    let mut nodes = rig.ring_of(3);
    let (peer, client) = (nodes[0].address(), rig.client(&addresses(&nodes)));
    expected.write(&rig, &client, &mut StdRng::seed_from_u64(1));
    rig.identical(&peer);
    let mut small: Vec<_> = (1..KEYS).step_by(3).map(|number| format!("k{number}")).collect();
    small.sort_by_key(|key| client.layout().segment(key.as_bytes()));
    let ends = [("2", &small[0]), ("3", &small[small.len() - 1])];
    for (table, at) in ends.map(|(node, key)| in_table(&rig, &peer, node, expected.value(key))) {
        flip(&table, at);
        // As a read does that finds it.
        fs::write(table.parent().unwrap().with_file_name("suspect"), "").unwrap();
    }
    nodes.iter_mut().for_each(Node::kill);
    let mut nodes: Vec<_> = nodes.into_iter().map(Node::start_again).collect();
    nodes[1..].iter_mut().for_each(|node| node.says("healed: copied"));
    whole(&rig, &nodes);
    expected.check(&rig, &client);
}

#[test]
fn node_that_heals_counts_in_no_quorum_also_after_a_restart() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    let peer = nodes[1].address();
    // Only the first and the third node have the value.
    nodes[1].kill();
    until("the put succeeds", || rig.wait(rig.client(&[nodes[0].address()]).put("a", "apple")));
    nodes[0].kill();
    nodes[2].kill();
    fs::remove_dir_all(rig.data("3").join("engine")).unwrap();
    let [first, second, third] = <[_; 3]>::try_from(nodes).ok().unwrap();
    let (second, mut third) = (second.start_again(), third.start_again());
    third.says("copies them from the other owners");
    let mut third = third.start_again();
    until("the status shows it", || {
        let status = rig.tool("storectl", &["--peer", &peer, "status"]);
        let is_shown = String::from_utf8_lossy(&status.stdout).contains("healing, 64 segments left");
        if is_shown && status.code == Some(3) { Ok(()) } else { Err(status) }
    });
    let read = rig.tool("storeget", &["--peer", &peer, "--strict", "--timeout", "1", "a"]);
    assert_eq!(read.code, Some(3), "{read:?}");
    let first = first.start_again();
    third.says("healed: copied 1 key");
    rig.settled(&[first, second, third]);
}

#[test]
fn node_without_its_vote_joins_as_a_new_one() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    rig.wait(rig.client(&addresses(&nodes)).put("a", "apple")).unwrap();
    let mut node = nodes.remove(0);
    let id = node.id();
    node.kill();
    fs::remove_file(rig.data("1").join("vault/vote.blob")).unwrap();
    let mut node = node.start_again();
    node.says("received 1 key");
    assert_ne!(node.id(), id);
    nodes.push(node);
    whole(&rig, &nodes);
}

#[test]
fn scrub_mends_a_value_that_no_client_reads_and_doctor_says_so() {
    let rig = Rig::new();
    let nodes = [rig.first()];
    let peer = nodes[0].address();
    let mut other = rig.node("2", &rig.any_port(), &["--peer", &peer, "--scrub-every", "1s"]);
    other.says("joined ring");
    let value = "it changes on the disk ".repeat(100);
    rig.wait(rig.client(&addresses(&nodes)).put("k", value.clone())).unwrap();
    flip_text(&rig, "2", &value);
    other.says("damaged value");
    flip_text(&rig, "1", &value);
    let scrubbed = rig.tool("storectl", &["--peer", &peer, "scrub"]).ok();
    assert!(scrubbed.contains("mended 1 damaged value"), "{scrubbed}");
    let examined = rig.tool("storectl", &["--peer", &peer, "doctor"]);
    assert!(String::from_utf8_lossy(&examined.stdout).contains("found 1 damaged value"), "{examined:?}");
    assert_eq!(rig.tool("storeget", &["--peer", &peer, "k"]).ok().trim_end(), value.trim_end());
}

#[test]
fn value_without_a_good_copy_is_named_handed_on_and_restored() {
    let rig = Rig::new();
    let mut first = rig.first();
    first.says("started ring");
    let (peer, value) = (first.address(), "it changes on the disk ".repeat(100));
    let (folder, file) = (rig.data("backup"), rig.data("export"));
    let storectl = |peer: &str, words: &[&str]| rig.tool("storectl", &[&["--peer", peer], words].concat());
    let backup = ["backup", folder.to_str().unwrap()];
    rig.tool("storeput", &["--peer", &peer, "cold", &value]).ok();
    storectl(&peer, &backup).ok();
    rig.tool("storeput", &["--peer", &peer, "a", "apple"]).ok();
    flip_text(&rig, "1", &value);
    // The part of the lost value has to be read again.
    let client = rig.client(std::slice::from_ref(&peer));
    let mut neighbours = (0..).map(|number| format!("k{number}"));
    let neighbour =
        neighbours.find(|key| client.layout().segment(key.as_bytes()) == client.layout().segment(b"cold"));
    rig.wait(client.put(neighbour.unwrap(), "x")).unwrap();
    drop(client);

    let mut second = rig.node("2", &rig.any_port(), &["--peer", &peer]);
    second.says("received 3 keys");
    storectl(&peer, &["leave", &peer]).ok();
    first.end();
    let peer = second.address();
    let names_it = |ran: &Ran| ran.code == Some(4) && ran.stderr.contains("the value of \"cold\"");
    let read = rig.tool("storeget", &["--peer", &peer, "cold"]);
    assert!(names_it(&read), "{read:?}");
    assert!(rig.wait(rig.client(std::slice::from_ref(&peer)).get("cold")).unwrap_err().is_value_lost());
    assert_eq!(storectl(&peer, &["ls"]).ok().lines().count(), 3);
    for words in [&["export"][..], &["export", "--output", file.to_str().unwrap()], &backup] {
        let ran = storectl(&peer, words);
        assert!(names_it(&ran) && ran.stderr.contains("all keys but 1 lost value"), "{ran:?}");
    }
    assert_eq!(fs::read_to_string(file).unwrap().lines().count(), 2);
    let other = rig.data("other");
    assert!(names_it(&storectl(&peer, &["backup", other.to_str().unwrap()])));
    assert!(names_it(&storectl(&peer, &["restore", "--check", other.to_str().unwrap()])));
    assert!(storectl(&peer, &["restore", "--merge", backup[1]]).ok().contains("stored 1 key"));
    // The value has a newer version now than in the backup.
    flip_text(&rig, "2", &value);
    assert!(storectl(&peer, &["restore", "--merge", backup[1]]).ok().contains("stored 1 key"));
    storectl(&peer, &["restore", "--exactly", other.to_str().unwrap()]).ok();
    assert_eq!(rig.tool("storeget", &["--peer", &peer, "cold"]).ok().trim_end(), value.trim_end());
    storectl(&peer, &["scrub"]).ok();
}

#[test]
fn client_of_redis_can_delete_a_lost_value() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let (mut redis, value) = (crate::rig::redis::connect(&nodes[0]), "it changes on the disk ".repeat(100));
    set_on_disk(&mut redis, "cold", &value);
    flip_text(&rig, "1", &value);
    assert_eq!(redis.get::<_, String>("cold").unwrap_err().code(), Some("LOST"));
    assert_eq!(redis.append::<_, _, u64>("cold", "x").unwrap_err().code(), Some("LOST"));
    assert_eq!(redis.del("cold"), Ok(1));
    let value = value.to_uppercase();
    set_on_disk(&mut redis, "cold", &value);
    flip_text(&rig, "1", &value);
    let replaced = redis::pipe().atomic().set("cold", "new").ignore().get("cold").query(&mut redis);
    assert_eq!(replaced, Ok(("new".to_owned(),)));
    rig.tool("storectl", &["--peer", &nodes[0].address(), "scrub"]).ok();
}

#[test]
fn new_owner_gets_the_good_copy_of_a_value_that_its_first_source_has_lost() {
    let rig = Rig::new();
    let nodes = rig.ring_of(2);
    let client = rig.client(&addresses(&nodes));
    let values = ["lost on the first node ", "lost on the second node "].map(|text| text.repeat(100));
    // Both keys are in one segment, so they come from the same source.
    let keys = (0..).map(|number| format!("k{number}"));
    let keys: Vec<_> = keys.filter(|key| client.layout().segment(key.as_bytes()).0 == 0).take(2).collect();
    for (key, value) in keys.iter().zip(&values) {
        rig.wait(client.put(key.clone(), value.clone())).unwrap();
    }
    flip_text(&rig, "1", &values[0]);
    flip_text(&rig, "2", &values[1]);
    // A node in memory mends nothing later.
    let mut third = rig.node("3", &rig.any_port(), &["--peer", &nodes[0].address(), "--memory"]);
    third.says("received");
    for (key, value) in keys.iter().zip(&values) {
        let read = rig.tool("storeget", &["--peer", &third.address(), "--local", key]);
        assert_eq!(read.ok().trim_end(), value.trim_end());
    }
}

#[test]
fn join_waits_for_a_member_that_is_down_and_has_the_last_good_copies() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    let (peer, client) = (nodes[0].address(), rig.client(&addresses(&nodes)));
    let value = |key: u32| format!("value of {key} ").repeat(100);
    (0..60).for_each(|key| _ = rig.wait(client.put(key.to_string(), value(key))).unwrap());
    rig.identical(&peer);
    let mut third = nodes.remove(2);
    third.stop();
    rig.sees_down(&peer, &third.address());
    (0..60).for_each(|key| ["1", "2"].iter().for_each(|node| flip_text(&rig, node, &value(key))));
    let mut fourth = rig.node("4", &rig.any_port(), &["--peer", &peer]);
    fourth.says("an owner that may have a good copy is down");
    nodes.extend([fourth, third.start_again()]);
    whole(&rig, &nodes);
}

#[test]
fn scrub_mends_the_state_of_a_node_that_runs() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(1);
    flip(&rig.data("1").join("vault/identity.blob"), 30);
    let scrubbed = rig.tool("storectl", &["--peer", &nodes[0].address(), "scrub"]).ok();
    assert!(scrubbed.contains("mended 1 damaged value"), "{scrubbed}");
    nodes.remove(0).start_again().says("resuming as a member");
}

#[test]
fn single_node_is_salvaged_only_if_asked_and_says_what_is_lost() {
    let rig = Rig::new();
    let mut node = rig.first();
    node.says("started ring");
    let address = node.address();
    for (key, value) in [("a", "apple"), ("b", "banana"), ("c", "cherry")] {
        rig.tool("storeput", &["--peer", &address, key, value]).ok();
    }
    node.stop();
    // Both the entry and the record.
    flip_text(&rig, "1", "banana");
    flip_text(&rig, "1", "banana");
    fs::remove_file(rig.data("1").join("vault/layout.blob")).unwrap();
    let mut node = node.start_again();
    node.says("start with --salvage");
    assert_eq!(node.end(), Some(4));
    let mut node = rig.node("1", &address, &["--salvage"]);
    node.says("salvaged 2 keys; lost: the last write of 1 key (b;");
    rig.settled(std::slice::from_ref(&node));
    assert_eq!(rig.tool("storeget", &["--peer", &address, "c"]).ok().trim_end(), "cherry");
    assert_eq!(fs::read_to_string(rig.data("1").join("engine/salvaged/lost-keys.txt")).unwrap(), "b\n");
    node.start_again().says("needs no salvage");
}

#[test]
fn single_node_with_a_damaged_table_stops_and_its_advice_works() {
    let (rig, mut rng) = (Rig::new(), StdRng::seed_from_u64(1));
    let mut nodes = rig.ring_of(1);
    let address = nodes[0].address();
    let mut expected = Expected::default();
    expected.write(&rig, &rig.client(&addresses(&nodes)), &mut rng);
    let (table, at) = in_table(&rig, &address, "1", expected.value("k1"));
    flip(&table, at);
    rig.tool("storectl", &["--peer", &address, "scrub"]);
    nodes[0].says("start with --salvage");
    assert_eq!(nodes[0].end(), Some(4));
    let mut replaced = rig.node("1", &address, &["--replace"]);
    replaced.says("start with --salvage");
    assert_eq!(replaced.end(), Some(4));
    let mut node = rig.node("1", &address, &["--salvage"]);
    node.says("keys; lost: parts of tables");
    rig.settled(std::slice::from_ref(&node));
    let client = rig.client(&[address]);
    expected.forget_missing(&rig, &client);
    expected.write(&rig, &client, &mut rng);
    expected.check(&rig, &client);
}

#[test]
fn two_owners_that_have_lost_their_logs_heal_after_one_is_salvaged() {
    for count in [2, 3] {
        let (rig, mut rng, mut expected) = (Rig::new(), StdRng::seed_from_u64(1), Expected::default());
        let mut nodes = rig.ring_of(count);
        let client = rig.client(&addresses(&nodes));
        rig.wait(client.put("first", "an early write")).unwrap();
        expected.write(&rig, &client, &mut rng);
        // A third owner misses the last writes, so the salvaged node has their only copy.
        nodes.iter_mut().skip(2).for_each(Node::kill);
        let client = rig.client(&addresses(&nodes[..2]));
        expected.write(&rig, &client, &mut rng);
        nodes.iter_mut().take(2).for_each(Node::kill);
        flip_text(&rig, "1", "an early write");
        fs::remove_dir_all(rig.data("2").join("engine")).unwrap();
        let behind = nodes.split_off(2);
        let mut nodes: Vec<_> = nodes.into_iter().map(Node::start_again).collect();
        nodes.extend(behind.into_iter().map(Node::start_again));
        nodes.iter_mut().take(2).for_each(|node| node.says("can't go on"));
        nodes[0].stop();
        nodes[0] = rig.node("1", &nodes[0].address(), &["--salvage"]);
        nodes[0].says("salvaged");
        nodes[1].says("healed: copied");
        expected.check(&rig, &client);
        whole(&rig, &nodes);
        expected.write(&rig, &client, &mut rng);
        expected.check(&rig, &client);
    }
}

#[test]
fn needless_salvage_gets_its_lost_keys_from_the_other_owner() {
    let (rig, mut expected) = (Rig::new(), Expected::default());
    let mut nodes = rig.ring_of(2);
    let client = rig.client(&addresses(&nodes));
    expected.write(&rig, &client, &mut StdRng::seed_from_u64(1));
    rig.identical(&nodes[0].address());
    let (table, at) = in_table(&rig, &nodes[0].address(), "1", expected.value("k1"));
    nodes.iter_mut().for_each(Node::kill);
    flip(&table, at);
    // As a read does that finds it.
    fs::write(table.parent().unwrap().with_file_name("suspect"), "").unwrap();
    nodes[0] = rig.node("1", &nodes[0].address(), &["--salvage"]);
    nodes[0].says("lost: parts of tables");
    let other = nodes.remove(1).start_again();
    nodes.push(other);
    whole(&rig, &nodes);
    expected.check(&rig, &client);
}
