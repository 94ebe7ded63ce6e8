//! Publishers and subscribers at different nodes, and keyspace notifications.

use super::logins::{replies, user};
use crate::rig::http::metrics;
use crate::rig::redis::{Connection, connect};
use crate::rig::{Node, Rig, Signal, until};
use crate::tls::{certify, lone_node};
use thrifty::Tls;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

fn subscriber(node: &Node<'_>, command: &str) -> Connection {
    let mut redis = connect(node);
    assert_eq!(redis.say(command), format!("{command} 1"));
    redis
}

#[test]
fn a_message_reaches_its_subscribers_when_its_write_can_be_read() {
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    let (mut by_name, mut by_pattern) =
        (subscriber(&node, "subscribe news"), subscriber(&node, "psubscribe n?w*"));
    let (mut publisher, mut reader) = (connect(&node), connect(&node));
    let commands: String = (0..50).map(|at| format!("SET k{at} v\nPUBLISH news {at}\n")).collect();
    publisher.send_packed_command(format!("PING\r\n{commands}").as_bytes()).unwrap();
    assert_eq!(publisher.next(), "PONG");
    for at in 0..50 {
        assert_eq!(
            [by_name.next(), reader.say(&format!("GET k{at}"))],
            [format!("message news {at}"), "v".into()]
        );
        assert_eq!(by_pattern.next(), format!("pmessage n?w* news {at}"));
        assert_eq!([publisher.next(), publisher.next()], ["OK", "2"]);
    }
    assert!(by_name.say("GET a").contains("only (P|S)SUBSCRIBE"));
    assert_eq!([by_name.say("UNSUBSCRIBE"), by_name.say("GET a")], ["unsubscribe news 0", "nil"]);
    by_name.say("HELLO 3");
    assert_eq!(by_name.say("SUBSCRIBE own\nPUBLISH own last\nQUIT"), "> subscribe own 1");
    let mut rest = [(); 4].map(|()| by_name.next());
    rest[..2].sort();
    assert_eq!(rest, ["1", "> message own last", "OK", "closed"]);
}

/// A connection that has subscribed to these patterns.
fn subscriber_of_patterns(node: &Node<'_>, patterns: &[String]) -> Connection {
    let mut redis = connect(node);
    redis.send_packed_command(&redis::cmd("PSUBSCRIBE").arg(patterns).get_packed_command()).unwrap();
    for (before, pattern) in patterns.iter().enumerate() {
        assert_eq!(redis.next(), format!("psubscribe {pattern} {}", before + 1));
    }
    redis
}

#[test]
fn a_message_counts_only_for_the_patterns_that_match_among_thousands() {
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    let patterns = Vec::from_iter((0..3000).map(|shop| format!("*.shop-{shop}.[a-z]*")));
    let mut subscriber = subscriber_of_patterns(&node, &patterns);
    let mut publisher = connect(&node);
    assert_eq!(publisher.say("PUBLISH orders.europe.shop-2999.404 unwanted"), "0");
    assert_eq!(publisher.say("PUBLISH orders.europe.shop-2999.paid wanted"), "1");
    assert_eq!(subscriber.next(), "pmessage *.shop-2999.[a-z]* orders.europe.shop-2999.paid wanted");
    assert_eq!(publisher.say("PUBSUB NUMPAT"), "3000");
}

#[test]
fn costly_patterns_get_the_messages_that_they_match_in_order() {
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    let patterns = ['x', 'y'].map(|end| format!("*{}[{end}]*", "?".repeat(400)));
    let mut subscriber = subscriber_of_patterns(&node, &patterns);
    assert_eq!(subscriber.say("SUBSCRIBE news"), "subscribe news 3");
    let mut publisher = connect(&node);
    let long = "a".repeat(1000);
    for channel in [format!("{long}y"), format!("{long}z"), "news".into(), format!("{long}x")] {
        publisher.say(&format!("PUBLISH {channel} 1"));
    }
    assert_eq!(subscriber.next(), format!("pmessage {} {long}y 1", patterns[1]));
    assert_eq!(subscriber.next(), "message news 1");
    assert_eq!(subscriber.next(), format!("pmessage {} {long}x 1", patterns[0]));
}

#[test]
#[ignore = "gate"]
fn messages_of_scripts_and_transactions_cross_the_ring_once() {
    let rig = Rig::new();
    let nodes = rig.ring_in_memory(&[]);
    let mut subscribers = nodes.each_ref().map(|node| subscriber(node, "subscribe news"));
    let mut redis = connect(&nodes[0]);
    // The keys have different coordinators, and the undeclared one makes a script run again.
    let script = "redis.call('incr', ARGV[1]) return redis.call('publish', 'news', KEYS[1])";
    let mut expected = Vec::new();
    for (at, counter) in (0..10).map(|at| (at, if at % 2 == 0 { format!("k{at}") } else { "other".into() })) {
        assert_eq!(redis.say(&format!("EVAL \"{script}\" 1 k{at} {counter}")), "nil");
        expected.push(format!("message news k{at}"));
    }
    assert!(redis.say("EVAL \"redis.call('publish', 'news', 'failed') error('x')\" 1 a").starts_with("ERR"));
    assert!(redis.say("EVAL \"return redis.call('publish', '+switch-master', 'x')\" 0").contains("reserved"));
    let changed = ["WATCH a", "SET a 1", "MULTI", "PUBLISH news aborted", "EXEC"].map(|it| redis.say(it));
    assert_eq!(changed[4], "nil");
    let done = ["MULTI", "PUBLISH news done", "SET a 2", "SET b 2", "EXEC"].map(|it| redis.say(it));
    assert!(done[4].ends_with(" OK OK"), "{done:?}");
    expected.push("message news done".into());
    for subscriber in &mut subscribers {
        assert_eq!(Vec::from_iter(expected.iter().map(|_| subscriber.next())), expected);
    }
    until("all nodes answer in time", || {
        (redis.say("PUBSUB NUMSUB news none") == "news 3 none 0").then_some(())
    });
    until("a message counts all nodes", || (redis.say("PUBLISH news x") == "3").then_some(()));
}

#[test]
#[ignore = "gate"]
fn a_pause_disconnects_the_subscribers_of_that_node_and_a_death_nobody() {
    let rig = Rig::new();
    let mut nodes = rig.ring_in_memory(&[]);
    let [mut stays, mut paused] = [1, 2].map(|at| subscriber(&nodes[at], "subscribe news"));
    nodes[2].signal(Signal::STOP);
    assert!(connect(&nodes[0]).say("PUBLISH news first").parse::<u8>().is_ok());
    rig.sees_down(&nodes[0].address(), &nodes[2].address());
    let began = std::time::Instant::now();
    until("its contact has run out", || (began.elapsed().as_secs() >= 3).then_some(()));
    nodes[2].signal(Signal::CONT);
    until("it is disconnected", || (paused.next() == "closed").then_some(()));
    let mut again = until("it subscribes again", || {
        let mut redis = connect(&nodes[2]);
        (redis.say("subscribe news") == "subscribe news 1").then_some(redis)
    });
    nodes[0].kill();
    rig.sees_down(&nodes[1].address(), &nodes[0].address());
    assert!(connect(&nodes[2]).say("PUBLISH news second").parse::<u8>().is_ok());
    assert_eq!(
        [stays.next(), stays.next(), again.next()],
        ["first", "second", "second"].map(|it| format!("message news {it}"))
    );

    nodes[2].kill();
    assert_eq!(stays.next(), "closed");
    let mut alone = connect(&nodes[1]);
    assert!(alone.say("PUBLISH news third").starts_with("UNKNOWN"));
    assert!(alone.say("SUBSCRIBE news").starts_with("TRYAGAIN"));
    assert_eq!(alone.next(), "closed");
}

#[test]
#[ignore = "gate"]
fn a_subscriber_that_does_not_read_is_disconnected_and_holds_up_no_other() {
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    let (_stuck, mut reads) = (subscriber(&node, "subscribe news"), subscriber(&node, "subscribe news"));
    let (mut publisher, payload) = (connect(&node), "x".repeat(1_000_000));
    until("one is gone", || {
        let count: u8 = redis::cmd("PUBLISH").arg("news").arg(&payload).query(&mut publisher).unwrap();
        assert_eq!(reads.next().len(), "message news ".len() + payload.len());
        (count == 1).then_some(())
    });
    assert_eq!(metrics(&node)["thrifty_subscribers_cut_off_total"], 1.0);
    drop(reads);
    until("their memory is free", || (metrics(&node)["thrifty_watch_memory_bytes"] == 0.0).then_some(()));
}

#[test]
fn a_write_whose_client_has_gone_still_gets_its_message() {
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    let (mut subscriber, mut redis) = (subscriber(&node, "subscribe news"), connect(&node));
    let script = r#"EVAL "redis.call('incr', KEYS[1]) redis.call('publish', 'news', 1)" 1 count"#;
    for commands in [script, "MULTI\nINCR count\nPUBLISH news 1\nEXEC"].repeat(10) {
        rig.wait(async {
            let mut stream = TcpStream::connect(node.address()).await.unwrap();
            stream.write_all(format!("PING\r\n{commands}\n").as_bytes()).await.unwrap();
            stream.read_u8().await.unwrap();
            stream.set_zero_linger().unwrap();
        });
    }
    until("these connections have ended", || redis.say("INFO clients").contains("clients:2\r").then_some(()));
    redis.say("PUBLISH news end");
    let messages =
        std::iter::repeat_with(|| subscriber.next()).take_while(|it| it == "message news 1").count();
    assert_eq!(redis.say("INCRBY count 0"), messages.to_string());
}

#[test]
fn keyspace_notifications_tell_what_has_changed_since_the_confirmation() {
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    let mut redis = connect(&node);
    assert_eq!(["CONFIG SET notify-keyspace-events KEA", "SET app/old 1"].map(|it| redis.say(it)), ["OK"; 2]);
    let mut by_prefix = subscriber(&node, "psubscribe __keyspace*:app/*");
    let mut by_key = subscriber(&node, "subscribe __keyspace@0__:app/a");
    for (commands, event) in [
        ("SET other 1;SET app/a 1", "0__:app/a set"),
        ("DEL app/old", "0__:app/old del"),
        ("SELECT 3;HSET app/h f v", "3__:app/h changed"),
        ("SADD app/s a b", "3__:app/s changed"),
        ("SREM app/s a", "3__:app/s changed"),
        ("PEXPIREAT app/h 1", "3__:app/h del"),
    ] {
        commands.split(';').for_each(|command| drop(redis.say(command)));
        assert_eq!(by_prefix.next(), format!("pmessage __keyspace*:app/* __keyspace@{event}"));
    }
    assert_eq!(by_key.next(), "message __keyspace@0__:app/a set");
    assert_eq!(["SELECT 0", "PEXPIRE app/a 1"].map(|it| redis.say(it)), ["OK", "1"]);
    until("it has expired", || by_key.next().ends_with("app/a expired").then_some(()));
    assert!(redis.say("SUBSCRIBE __keyevent@0__:sadd").contains("use __keyspace@0__:KEY"));
}

#[test]
#[ignore = "gate"]
fn channels_have_the_permissions_of_their_keys() {
    let rig = Rig::new();
    certify(&rig, "certs");
    let node = lone_node(&rig);
    let ann = user(&rig, &node, "ann", "ann/");
    let script = r#"EVAL "redis.call('set', KEYS[1], 1) redis.call('publish', 'bob/news', 1)" 1 ann/a"#;
    for command in ["PUBLISH bob/news x", "SUBSCRIBE ann/news bob/news", "PSUBSCRIBE __keyspace*:*", script] {
        let all = replies(&rig, &node, &format!("AUTH {ann}\n{command}\nEXISTS ann/a"));
        assert!(all.starts_with("+PONG +OK -NOPERM") && all.ends_with(":0 +OK "), "{command}: {all}");
    }
    let tls = Tls::open(rig.data("certs/client")).unwrap();
    let subscribe = |commands: String, last: &str| {
        rig.wait(async {
            let mut stream = tls.connect(TcpStream::connect(node.address()).await.unwrap()).await.unwrap();
            stream.write_all(format!("PING\r\n{commands}\n").as_bytes()).await.unwrap();
            stream.flush().await.unwrap();
            let mut text = Vec::new();
            while !text.ends_with(last.as_bytes()) {
                text.push(stream.read_u8().await.unwrap());
            }
            stream
        })
    };
    let _bob = subscribe("SUBSCRIBE bob/news __keyspace@3__:ann/news".into(), ":2\r\n");
    let mut all = subscribe(format!("AUTH {ann}\nSUBSCRIBE +switch-master\nPSUBSCRIBE *"), ":2\r\n");
    let seen = replies(&rig, &node, &format!("AUTH {ann}\nPUBSUB CHANNELS *news\nPUBSUB NUMSUB bob/news"));
    assert_eq!(seen, "+PONG +OK *0 *2 $8 bob/news :0 +OK ");
    assert_eq!(replies(&rig, &node, "PUBLISH bob/news secret\nPUBLISH ann/news open"), "+PONG :1 :1 +OK ");
    let remove = ["--peer", &node.address(), "--tls", "certs/admin", "user", "rm", "ann", "--right", "write"];
    rig.tool("storectl", &[&remove[..], &["--prefix", "ann/"]].concat()).ok();
    let mut text = Vec::new();
    drop(rig.wait(all.read_to_end(&mut text)));
    let text = String::from_utf8(text).unwrap();
    assert!(text.ends_with("open\r\n") && !text.contains("secret"), "{text}");
}
