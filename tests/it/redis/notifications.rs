//! Keyspace notifications by the name of an event, for keys that hardly live, and for many subscriptions.

use crate::rig::http::metrics;
use crate::rig::redis::{Connection, connect};
use crate::rig::{Node, Rig, until};

/// A connection that has sent this command for these topics, and got their confirmations.
fn subscriber(node: &Node<'_>, command: &str, topics: &[impl AsRef<str>]) -> Connection {
    let mut redis = connect(node);
    let names = Vec::from_iter(topics.iter().map(AsRef::as_ref));
    redis.send_packed_command(&redis::cmd(command).arg(&names).get_packed_command()).unwrap();
    for (before, name) in names.iter().enumerate() {
        assert_eq!(redis.next(), format!("{command} {name} {}", before + 1));
    }
    redis
}

/// The next messages, sorted. Changes of different keys come in any order.
fn next_messages(subscriber: &mut Connection, count: usize) -> Vec<String> {
    let mut messages = Vec::from_iter((0..count).map(|_| subscriber.next()));
    messages.sort();
    messages
}

/// Lets keys come and go in one pipeline, and checks that each has one event.
fn check_short_lived_keys(subscriber_node: &Node<'_>, writer_node: &Node<'_>) {
    let mut writer = connect(writer_node);
    assert_eq!(["SET earlier 1", "DEL earlier"].map(|command| writer.say(command)), ["OK", "1"]);
    let channels = ["__keyevent@0__:expired", "__keyevent@0__:del"];
    let mut subscriber = subscriber(subscriber_node, "subscribe", &channels);
    let mut commands = redis::pipe();
    let mut expected = Vec::new();
    for number in 0..20 {
        commands.pset_ex(format!("timer:{number}"), 1, 1);
        commands.set(format!("job:{number}"), 1).del(format!("job:{number}"));
        commands.del(format!("absent:{number}")).srem(format!("no-set:{number}"), "member");
        expected.push(format!("message __keyevent@0__:expired timer:{number}"));
        expected.push(format!("message __keyevent@0__:del job:{number}"));
    }
    commands.exec(&mut writer).unwrap();
    expected.sort();
    assert_eq!(next_messages(&mut subscriber, expected.len()), expected);
    assert_eq!(["SET last 1", "DEL last"].map(|command| writer.say(command)), ["OK", "1"]);
    assert_eq!(subscriber.next(), "message __keyevent@0__:del last");
}

#[test]
fn key_that_is_gone_before_it_is_read_has_one_event() {
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    check_short_lived_keys(&node, &node);
}

#[test]
#[ignore = "gate"]
fn key_that_is_gone_before_it_is_read_has_one_event_although_three_owners_name_it() {
    let rig = Rig::new();
    let nodes = rig.ring_in_memory(&[]);
    check_short_lived_keys(&nodes[0], &nodes[1]);
}

#[test]
fn patterns_get_the_channels_that_they_match() {
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    let patterns = ["__key*@2__:*", "__keyevent@[12]__:del", "__keyspace@2__*", "__keyspace@0__*"];
    let mut subscriber = subscriber(&node, "psubscribe", &patterns);
    let mut writer = connect(&node);
    assert_eq!(["SELECT 2", "SET a 1"].map(|command| writer.say(command)), ["OK"; 2]);
    let stored = [
        "pmessage __key*@2__:* __keyevent@2__:set a",
        "pmessage __key*@2__:* __keyspace@2__:a set",
        "pmessage __keyspace@2__* __keyspace@2__:a set",
    ];
    assert_eq!(next_messages(&mut subscriber, 3), stored);
    assert_eq!(subscriber.say("PUNSUBSCRIBE __key*@2__:*"), "punsubscribe __key*@2__:* 3");
    assert_eq!(writer.say("DEL a"), "1");
    let deleted = [
        "pmessage __keyevent@[12]__:del __keyevent@2__:del a",
        "pmessage __keyspace@2__* __keyspace@2__:a del",
    ];
    assert_eq!(next_messages(&mut subscriber, 2), deleted);
}

#[test]
fn costly_patterns_get_the_notifications_that_they_match() {
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    let patterns = ['x', 'y'].map(|end| format!("__keyspace@0__:*{}[{end}]*", "?".repeat(400)));
    let mut subscriber = subscriber(&node, "psubscribe", &patterns);
    let mut writer = connect(&node);
    let long = "a".repeat(1000);
    assert_eq!(writer.say(&format!("SET {long}z 1")), "OK");
    for (pattern, end) in patterns.iter().zip(['x', 'y']) {
        assert_eq!(writer.say(&format!("SET {long}{end} 1")), "OK");
        assert_eq!(subscriber.next(), format!("pmessage {pattern} __keyspace@0__:{long}{end} set"));
    }
}

#[test]
fn subscriptions_with_the_same_keys_share_a_watch_that_ends_with_the_last() {
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    // A node serves fewer watches than these.
    let patterns = Vec::from_iter((0..6000).map(|shop| format!("__keyspace@0__:cart:*:shop-{shop}")));
    let mut subscriber = subscriber(&node, "psubscribe", &patterns);
    assert_eq!(metrics(&node)["thrifty_watches"], 1.0);
    assert_eq!(connect(&node).say("SET cart:ann:shop-17 1"), "OK");
    assert_eq!(
        subscriber.next(),
        "pmessage __keyspace@0__:cart:*:shop-17 __keyspace@0__:cart:ann:shop-17 set"
    );

    let refusal = subscriber.say("SUBSCRIBE __keyspace@0__:other __keyevent@0__:hset");
    assert!(refusal.starts_with("ERR keyspace notifications come from watches"), "{refusal}");
    assert_eq!(subscriber.say("SUBSCRIBE news"), "subscribe news 6001");
    subscriber.send_packed_command(b"PUNSUBSCRIBE\r\n").unwrap();
    assert!(
        next_messages(&mut subscriber, patterns.len()).iter().all(|reply| reply.starts_with("punsubscribe"))
    );
    until("its watches have ended", || (metrics(&node)["thrifty_watches"] == 0.0).then_some(()));
}
