//! What operators see of the pages of large collections: counts, full nodes and damage.

use crate::rig::http::metrics;
use crate::rig::redis::{Connection, connect};
use crate::rig::{Node, Rig, until};
use crate::tls::{certify, lone_node};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use thrifty::core::tree::page_prefix;

/// Sets these fields of a hash to values of 1000 bytes, each of which begins with its number. Returns the reply.
fn fill(redis: &mut Connection, key: &str, fields: std::ops::Range<usize>) -> String {
    let pairs = Vec::from_iter(fields.map(|field| (field, value(field))));
    redis.send_packed_command(&redis::cmd("HSET").arg(key).arg(pairs).get_packed_command()).unwrap();
    redis.next()
}

fn value(field: usize) -> String {
    format!("value-{field:04}-{}", "x".repeat(989))
}

fn lone<'a>(rig: &'a Rig, options: &[&str]) -> Node<'a> {
    let node = rig.node("1", &rig.any_port(), &[&["--bootstrap"], options].concat());
    rig.settled(std::slice::from_ref(&node));
    node
}

/// Changes the value of a field wherever the journal has it.
fn damage(directory: &Path, field: usize) {
    let journal = directory.join("engine/journal/00000001");
    let stored = fs::read(&journal).unwrap();
    let wanted = format!("value-{field:04}-");
    let file = File::options().write(true).open(&journal).unwrap();
    let places = stored.windows(wanted.len()).enumerate().take(1 << 20);
    let places = Vec::from_iter(places.filter(|(_, bytes)| *bytes == wanted.as_bytes()));
    assert!(!places.is_empty());
    for (at, _) in places {
        file.write_all_at(b"VALUE", at as u64).unwrap();
    }
}

#[test]
fn pages_count_as_bytes_but_not_as_keys() {
    let rig = Rig::new();
    let mut node = lone(&rig, &[]);
    let mut redis = connect(&node);
    assert_eq!(fill(&mut redis, "hash", 0..50), "50");
    assert_eq!(redis.say("SET plain value"), "OK");
    for _ in ["as written", "as stored"] {
        let mut redis = connect(&node);
        assert_eq!(redis.say("DBSIZE"), "2");
        assert!(redis.say("INFO keyspace").contains("db0:keys=2,"));
        // The engine gets a record a moment after its commit.
        let status = until("the status has both keys", || {
            let status = rig.status(&node.address()).unwrap();
            if status.nodes[0].keys == Some(2) { Ok(status) } else { Err(status) }
        });
        assert!(status.nodes[0].bytes > Some(50_000));
        assert_eq!(metrics(&node)["thrifty_keys"], 2.0);
        node.stop();
        node = node.start_again();
        rig.settled(std::slice::from_ref(&node));
    }
}

#[test]
#[ignore = "gate"]
fn full_node_refuses_pages_and_gets_their_space_back() {
    let rig = Rig::new();
    let node = lone(&rig, &["--memory", "--max-memory", "4MiB"]);
    let mut redis = connect(&node);
    let batches = (0..200).map(|batch| (batch, fill(&mut redis, "hash", batch * 50..(batch + 1) * 50)));
    let (stored, refusal) = batches.into_iter().find(|(_, reply)| reply != "50").unwrap();
    assert!(refusal.contains("memory is full"), "{refusal}");
    assert_eq!(redis.say("HLEN hash"), (stored * 50).to_string());
    assert_eq!(redis.say("HGET hash 7"), value(7));
    assert_eq!(redis.say("DEL hash"), "1");
    until("the pages are gone", || {
        let bytes = rig.status(&node.address())?.nodes[0].bytes?;
        (bytes < 1 << 20).then_some(())
    });
    until("the node takes pages again", || (fill(&mut redis, "hash", 0..50) == "50").then_some(()));
}

#[test]
fn scrub_and_doctor_name_the_collection_of_a_lost_page() {
    let rig = Rig::new();
    let mut node = lone(&rig, &[]);
    let mut redis = connect(&node);
    assert_eq!(fill(&mut redis, "old-name", 0..50), "50");
    assert_eq!(fill(&mut redis, "whole", 50..100), "50");
    assert_eq!(redis.say("RENAME old-name sessions"), "OK");
    damage(&rig.data("1"), 7);
    let address = node.address();
    let said = |arguments: &[&str]| {
        let ran = rig.tool("storectl", &[&["--peer", &address], arguments].concat());
        assert_eq!(ran.code, Some(4));
        String::from_utf8(ran.stdout).unwrap()
    };
    for command in ["scrub", "doctor"] {
        let said = said(&[command]);
        assert!(said.contains("the collection sessions has lost a page") && said.contains("DEL"), "{said}");
        assert_eq!(said.matches("has lost a page").count(), 1, "{said}");
    }
    assert!(said(&["scrub", "--json"]).contains(r#""damaged_collections":["sessions"]"#));
    node.says("has lost a page");
    assert_eq!(redis.say("DEL sessions"), "1");
    let scrubbed = rig.tool("storectl", &["--peer", &address, "scrub"]);
    assert!(!String::from_utf8(scrubbed.stdout).unwrap().contains("has lost a page"));
}

#[test]
#[ignore = "gate"]
fn damaged_collection_is_named_only_to_those_who_may_read_it() {
    let rig = Rig::new();
    certify(&rig, "certs");
    let node = lone_node(&rig);
    let said = |certificate: &str, command: &str| {
        let typed = format!("--peer {} --tls certs/{certificate} {command}", node.address());
        String::from_utf8(rig.tool("storectl", &Vec::from_iter(typed.split(' '))).stdout).unwrap()
    };
    let pairs: String = (0..50).map(|field| format!(" {field} {}", value(field))).collect();
    assert!(crate::redis::logins::replies(&rig, &node, &format!("HSET secret{pairs}")).contains(":50"));
    damage(&rig.data("1"), 7);
    assert!(said("admin", "scrub").contains("the collection secret has lost a page"));
    said("admin", "user add client --right write --prefix other/");
    let limited = said("client", "doctor");
    assert!(limited.contains("has lost a page") && !limited.contains("secret"), "{limited}");
}

#[test]
#[ignore = "gate"]
fn salvage_names_the_collection_of_a_lost_page() {
    let rig = Rig::new();
    let mut node = lone(&rig, &[]);
    let mut redis = connect(&node);
    assert_eq!(fill(&mut redis, "sessions", 0..50), "50");
    assert_eq!(redis.say("SET later value"), "OK");
    node.kill();
    damage(&rig.data("1"), 7);
    let mut node = rig.node("1", &rig.any_port(), &["--salvage"]);
    node.says("salvaged ");
    let log = node.stderr();
    assert!(log.contains("(sessions; see lost-keys.txt)") && !log.contains(&page_prefix()), "{log}");
}
