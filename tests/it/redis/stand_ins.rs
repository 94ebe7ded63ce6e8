//! Commands about things that thrifty does differently from Redis get a true reply or an error.

use super::transactions::replies;
use crate::rig::redis::connect;
use crate::rig::{Rig, until};

#[test]
fn settings_tell_a_node_in_memory_from_one_on_disk() {
    for (options, expected) in [
        (&["--bootstrap"][..], "appendonly yes maxmemory 0"),
        (&["--bootstrap", "--memory"], "appendonly no"),
    ] {
        let rig = Rig::new();
        let node = rig.node("1", &rig.any_port(), options);
        rig.settled(std::slice::from_ref(&node));
        let mut redis = connect(&node);
        assert_eq!(redis.say("CONFIG GET appendonly maxmemory"), expected);
        assert_eq!(redis.say("INFO memory").contains("maxmemory:0"), expected.contains("maxmemory"));
    }
}

#[test]
fn what_a_node_does_not_do_is_not_confirmed() {
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    let mut redis = connect(&node);
    for (commands, expected) in [
        ("WAIT 0 0; WAIT 1 100; WAIT 1 0; WAIT x 0; WAIT 0 -1", "0; 0; ERR; ERR; ERR"),
        ("CONFIG SET notify-keyspace-events Ex; CONFIG SET notify-keyspace-events x", "OK; ERR"),
        ("CLIENT NO-EVICT on; CLIENT NO-TOUCH maybe; COMMAND DOCS", "OK; ERR; ERR"),
        ("COMMAND INFO ping pfadd", "[[ping -1 [] 0 0 0 [] [] [] []] nil]"),
        ("EVAL return(redis.call('publish','news','x')) 0", "nil"),
        ("EVAL redis.call('set','a',1);return(redis.call('publish','news','x')>0) 1 a; GET a", "ERR; nil"),
    ] {
        assert_eq!(replies(&mut redis, commands), expected, "{commands}");
    }
}

#[test]
fn the_list_of_clients_has_their_libraries_and_no_fields_of_their_making() {
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    let mut redis = connect(&node);
    let named = "CLIENT SETINFO LIB-NAME mylib; CLIENT SETINFO lib-ver 1.2; CLIENT SETINFO colour red";
    assert_eq!(replies(&mut redis, named), "OK; OK; ERR");
    for command in ["SETINFO lib-name", "SETINFO lib-ver", "SETNAME"] {
        for text in ["a user=admin", r"a\nid=7"] {
            assert!(redis.say(&format!("CLIENT {command} \"{text}\"")).contains("cannot contain spaces"));
        }
    }
    for command in ["CLIENT INFO", "CLIENT LIST"] {
        let line = redis.say(command);
        assert!(line.ends_with(" lib-name=mylib lib-ver=1.2\n"), "{line}");
    }
}

#[test]
fn info_counts_the_keys_of_earlier_commands_also_in_a_multi() {
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    let mut redis = connect(&node);
    assert_eq!(redis.say("INFO keyspace"), "# Keyspace\r\n");
    // After a slow count, as on a busy machine, the next one is due later.
    let info = until("the count is current", || {
        Some(replies(&mut redis, "MULTI; SET a 1; INFO keyspace; EXEC")).filter(|info| info.contains("db0"))
    });
    assert!(info.contains("db0:keys=1,"), "{info}");
}

#[test]
#[ignore = "gate"]
fn a_node_without_a_majority_does_not_say_that_there_are_no_keys_or_subscribers() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(2);
    let mut redis = connect(&nodes[0]);
    assert_eq!(redis.say("SET a 1"), "OK");
    nodes[1].kill();
    assert_eq!(replies(&mut redis, "INFO keyspace; PUBSUB NUMSUB news"), "TRYAGAIN; TRYAGAIN");
    let info = redis.say("INFO");
    assert!(info.contains("# Server") && !info.contains("# Keyspace"), "{info}");
}
