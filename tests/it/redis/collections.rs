//! Hashes, sets and sorted sets that are too large for one value.

use super::transactions::replies;
use crate::rig::http::metrics;
use crate::rig::redis::{Connection, connect};
use crate::rig::{Node, Rig, until};
use redis::{Commands, cmd, pipe};
use std::collections::BTreeMap;
use std::ops::Range;

fn player(number: usize) -> String {
    format!("player:{number:08}")
}

/// Gives each of these players its number as its score.
fn fill(redis: &mut Connection, key: &str, numbers: Range<usize>) {
    for part in Vec::from_iter(numbers.map(|number| (number, player(number)))).chunks(2_000) {
        redis.zadd_multiple::<_, _, _, ()>(key, part).unwrap();
    }
}

/// The size of the keys and values that a node has.
fn stored_bytes(node: &Node<'_>) -> u64 {
    metrics(node)["thrifty_data_bytes"] as u64
}

#[test]
#[ignore = "gate"]
fn a_sorted_set_beyond_a_value_survives_the_death_of_all_nodes() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    fill(&mut connect(&nodes[0]), "board", 0..50_000);
    assert_eq!(
        replies(&mut connect(&nodes[1]), "ZINCRBY board 60000 player:00000007; RENAME board old"),
        "60007; OK"
    );
    nodes.iter_mut().for_each(Node::kill);
    let nodes = Vec::from_iter(nodes.into_iter().map(Node::start_again));
    rig.settled(&nodes);
    let mut redis = connect(&nodes[2]);
    for (command, reply) in [
        ("ZCARD old", "50000"),
        ("TYPE old", "zset"),
        ("ZRANK old player:00030000", "29999"),
        ("ZREVRANGE old 0 1", "[player:00000007 player:00049999]"),
        ("ZCOUNT old (100 200", "100"),
        ("ZRANGEBYSCORE old 40000 +inf LIMIT 5 2", "[player:00040005 player:00040006]"),
        ("ZREMRANGEBYSCORE old 10 9999", "9990"),
        ("ZMPOP 2 none old MIN COUNT 2", "[old [[player:00000000 0] [player:00000001 1]]]"),
        (
            "EVAL n=0;for\ti=20000,20499\tdo\tn=n+redis.call('zscore',KEYS[1],'player:000'..i);end;return(n) 1 old",
            "10124750",
        ),
        ("GET old", "WRONGTYPE"),
        ("INCR old", "WRONGTYPE"),
        ("ZREMRANGEBYRANK old 0 -1; EXISTS old", "40008; 0"),
    ] {
        assert_eq!(replies(&mut redis, command), reply, "{command}");
    }
}

#[test]
fn a_scan_goes_on_at_any_node_and_finds_each_field_that_stays() {
    let rig = Rig::new();
    let nodes = rig.ring_in_memory(&[]);
    let mut all = nodes.each_ref().map(connect);
    let fields = Vec::from_iter((0..3_000).map(|number| (player(number), number)));
    all[0].hset_multiple::<_, _, _, ()>("stock", &fields).unwrap();
    let (mut seen, mut cursor, mut steps) = (Vec::new(), 0, 0);
    loop {
        let redis = &mut all[steps % 3];
        let (next, found): (u64, BTreeMap<String, usize>) =
            cmd("HSCAN").arg("stock").arg(cursor).query(redis).unwrap();
        seen.extend(found.into_iter().filter(|(name, _)| name.starts_with("player")));
        redis.hset::<_, _, _, ()>("stock", format!("new:{steps}"), 1).unwrap();
        (cursor, steps) = (next, steps + 1);
        if cursor == 0 {
            break;
        }
    }
    seen.sort();
    assert!(seen == fields && steps > 20, "{} in {steps} steps", seen.len());
}

#[test]
#[ignore = "gate"]
fn space_returns_after_a_delete_an_overwrite_and_an_expiry_but_not_after_a_rename() {
    let rig = Rig::new();
    let node = rig.node("1", &rig.any_port(), &["--bootstrap", "--tiny-pages"]);
    rig.settled(std::slice::from_ref(&node));
    let (mut redis, member) = (connect(&node), |number| format!("{number}{}", "x".repeat(50_000)));
    for key in ["deleted", "replaced", "expired", "renamed", "emptied"] {
        redis.hset_multiple::<_, _, _, ()>(key, &Vec::from_iter((0..20).map(|at| (at, member(at))))).unwrap();
    }
    assert!(stored_bytes(&node) > 5_000_000);
    let commands = "DEL deleted; SET replaced 1; PEXPIRE expired 1; RENAME renamed kept; MOVE kept 1";
    assert_eq!(replies(&mut redis, commands), "1; OK; 1; OK; 1");
    redis.hdel::<_, _, ()>("emptied", Vec::from_iter(1..20)).unwrap();
    until("the pages are deleted", || Some(stored_bytes(&node)).filter(|bytes| *bytes < 1_300_000));
    assert_eq!(replies(&mut redis, "HSTRLEN emptied 0; SELECT 1"), "50001; OK");
    let kept: BTreeMap<usize, String> = redis.hgetall("kept").unwrap();
    assert!(kept == BTreeMap::from_iter((0..20).map(|at| (at, member(at)))));
}

#[test]
#[ignore = "gate"]
fn a_change_with_a_reply_beyond_a_message_works_at_each_node() {
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    let value = "x".repeat(1_000_000);
    (0..5).for_each(|field| connect(&nodes[0]).hset("files", field, &value).unwrap());
    for (number, node) in nodes.iter().enumerate() {
        let mut both = pipe();
        both.atomic()
            .hvals("files")
            .hset("files", format!("new{number}"), &value[..10_000])
            .expire("files", 600);
        let (all, added, expires): (Vec<String>, u8, u8) = both.query(&mut connect(node)).unwrap();
        assert_eq!((all.len(), added, expires), (5 + number, 1, 1));
    }
}

#[test]
fn a_copy_shares_nothing_and_a_small_rest_is_one_value_again() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let mut redis = connect(&nodes[0]);
    fill(&mut redis, "a", 0..2_000);
    let commands = "COPY a b; ZREMRANGEBYRANK a 2 -1; ZINTERSTORE c 2 a b; ZRANGESTORE d b 0 1499; ZCARD b; ZRANGE c 0 -1";
    assert_eq!(replies(&mut redis, commands), "1; 1998; 2; 1500; 2000; [player:00000000 player:00000001]");
    let commands = "WATCH b; ZADD b 1 new; MULTI; ZCARD b; EXEC; ZSCAN a 99";
    assert_eq!(replies(&mut redis, commands), "OK; 1; OK; nil; [0 [player:00000000 0 player:00000001 1]]");
}

#[test]
#[ignore = "gate"]
fn a_command_for_too_much_is_refused_and_says_what_to_use() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let (mut redis, value) = (connect(&nodes[0]), "x".repeat(1_000_000));
    (0..26).for_each(|field| redis.hset("files", field, &value).unwrap());
    for (command, advice) in [("HGETALL files", "HSCAN"), ("COPY files other", "RENAME")] {
        let refusal = redis.say(command);
        assert!(refusal.contains("at most") && refusal.contains(advice), "{command}: {refusal:.200}");
    }
    assert_eq!(replies(&mut redis, "HLEN files; HSTRLEN files 25"), "26; 1000000");
}

#[test]
#[ignore = "gate"]
fn a_cleanup_of_a_large_backlog_keeps_its_newest_members() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let mut redis = connect(&nodes[0]);
    fill(&mut redis, "done", 0..102_000);
    let commands = "ZREMRANGEBYRANK done 0 -101; ZCARD done; ZRANGE done 0 0";
    assert_eq!(replies(&mut redis, commands), "101900; 100; [player:00101900]");
}
