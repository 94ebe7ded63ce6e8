//! Clients of Redis, as their users write programs with them.

mod addresses;
mod backlogs;
mod batches;
mod blocking;
mod collections;
mod connections;
mod gate;
mod keyspace;
mod lacking;
pub(crate) mod logins;
mod moving;
mod notifications;
mod pubsub;
mod scripts;
mod sentinel;
mod sentinel_port;
mod stand_ins;
mod transactions;
mod undeclared;

use crate::rig::http::ask;
use crate::rig::redis::{at_once, connect};
use crate::rig::{Node, Rig, until};
use crate::tls;
use redis::{Commands, ErrorKind, RedisResult, pipe};
use rustix::process::Signal;
use std::io::{Read, Write};
use std::net::TcpStream;

#[test]
fn keys_are_the_same_through_all_protocols() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    let mut redis = connect(&nodes[0]);
    redis.set::<_, _, ()>("a", "apple").unwrap();
    assert_eq!(rig.tool("storeget", &["--peer", &nodes[1].address(), "a"]).ok(), "apple");
    rig.tool("storeput", &["--peer", &nodes[1].address(), "b", "banana"]).silent();
    assert_eq!(redis.mget(&["a", "b", "c"]), Ok(vec![Some("apple".to_owned()), Some("banana".into()), None]));
    let taken: Option<String> =
        redis::cmd("SET").arg(&["lock", "me", "NX", "PX", "60000"]).query(&mut redis).unwrap();
    let refused: Option<String> = redis::cmd("SET").arg(&["lock", "other", "NX"]).query(&mut redis).unwrap();
    assert_eq!((taken.as_deref(), refused), (Some("OK"), None));
    let left: i64 = redis.pttl("lock").unwrap();
    assert!((1..=61_000).contains(&left), "{left}");

    // As the locks of most clients do it: by hash, and with the text only if the node doesn't know it.
    let release =
        "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0";
    let hash: String = redis::cmd("SCRIPT").arg(&["LOAD", release]).query(&mut redis).unwrap();
    let mut release_as = |who: &str| redis::cmd("EVALSHA").arg(&[&hash, "1", "lock", who]).query(&mut redis);
    assert_eq!((release_as("other"), release_as("me")), (Ok(0), Ok(1)));
    let unknown = redis::cmd("EVALSHA").arg(&[&"f".repeat(40), "1", "lock", "me"]).exec(&mut redis);
    assert_eq!(unknown.unwrap_err().code(), Some("NOSCRIPT"));

    // A port of its own, for programs that can't use the node's.
    let (port, peer) = (rig.at(6379), nodes[0].address());
    let _gate = rig.node("4", &rig.any_port(), &["--peer", &peer, "--gate", &format!("redis={port}")]);
    let through_gate = redis::Client::open(format!("redis://{port}")).unwrap();
    let read = || through_gate.get_connection().ok()?.get::<_, String>("a").ok();
    assert_eq!(until("the gate serves", read), "apple");
    assert!(ask(&port, "GET /v1/kv/a", &[], b"").is_err(), "it is for clients of Redis only");

    // A node that dies doesn't matter, as long as a majority of the owners is up.
    nodes[2].kill();
    assert_eq!(until("the others go on", || redis.append::<_, _, i64>("a", "s").ok()), 6);
    assert_eq!(connect(&nodes[1]).get("a"), Ok("apples".to_owned()));
}

#[test]
#[ignore = "gate"]
fn pipelined_commands_keep_their_order_for_each_key() {
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    let mut redis = connect(&nodes[0]);
    let mut many = pipe();
    for number in 0..500 {
        let key = format!("k{}", number % 50);
        many.set(&key, number).ignore().get(&key);
    }
    let read: Vec<i64> = many.query(&mut redis).unwrap();
    assert_eq!(read, (0..500).collect::<Vec<i64>>());

    // A transaction for one key is one change.
    let (first, second): (i64, String) =
        pipe().atomic().set("n", 41).ignore().incr("n", 1).get("n").query(&mut redis).unwrap();
    assert_eq!((first, second.as_str()), (42, "42"));
    let others = std::thread::scope(|scope| {
        let add = || {
            let mut redis = connect(&nodes[1]);
            for _ in 0..50 {
                // Without a transaction, the others would see odd numbers.
                let (odd, even): (i64, i64) =
                    pipe().atomic().incr("pairs", 1).incr("pairs", 1).query(&mut redis).unwrap();
                assert_eq!((odd % 2, even), (1, odd + 1));
            }
        };
        [scope.spawn(add), scope.spawn(add)].map(|thread| thread.join())
    });
    assert!(others.iter().all(Result::is_ok));
    assert_eq!(redis.get("pairs"), Ok(200));

    // A command for all keys runs after the transaction.
    let mut several = pipe();
    several.atomic().ping();
    (0..500).for_each(|number| _ = several.incr(format!("m{}", number % 250), number));
    let results: redis::Value = several.keys("m7*").query(&mut redis).unwrap();
    let results = results.into_sequence().unwrap();
    assert_eq!((results.len(), &results[257]), (502, &redis::Value::Int(6 + 256)));
    assert_eq!(results[501].as_sequence().unwrap().len(), 11, "it sees the changes before it");

    assert_eq!(redis::cmd("DBSIZE").query(&mut redis), Ok(50 + 2 + 250));
    let found: Vec<String> = redis.scan_match("k*").unwrap().collect::<RedisResult<_>>().unwrap();
    assert_eq!(found.len(), 50);
    assert_eq!(redis.keys::<_, Vec<String>>("k1?").unwrap().len(), 10);
    redis::cmd("SELECT").arg(16).exec(&mut redis).unwrap_err();
    redis::cmd("FLUSHDB").exec(&mut redis).unwrap_err();
    redis::cmd("SELECT").arg(0).exec(&mut redis).unwrap();
    assert_eq!(redis.exists("k1"), Ok(true), "another database was not this one");
    redis::cmd("FLUSHDB").exec(&mut redis).unwrap();
    assert_eq!(redis.keys("*"), Ok(Vec::<String>::new()));
}

#[test]
#[ignore = "gate"]
fn with_tls_a_user_may_use_its_keys() {
    let rig = Rig::new();
    let nodes = tls::ring(&rig);
    let at = nodes[0].address();
    let add = [
        "--peer",
        &at,
        "--tls",
        "certs/admin",
        "user",
        "add",
        "jobs",
        "--right",
        "write",
        "--prefix",
        "jobs/",
    ];
    rig.tool("storectl", &[&add[..], &["--save", "certs/jobs"]].concat()).ok();
    let token = std::fs::read_to_string(rig.data("certs/jobs/token")).unwrap();
    // The certificate is for localhost.
    let connect = |login: &str| {
        let client = redis::Client::open(format!("rediss://{login}{at}/#insecure")).unwrap();
        client.get_connection()
    };
    let mut redis = connect(&format!("jobs:{}@", token.trim())).unwrap();
    redis.set::<_, _, ()>("jobs/1", "waiting").unwrap();
    let code = |error: redis::RedisError| error.code().map(str::to_owned);
    assert_eq!(code(redis.set::<_, _, ()>("a", "apple").unwrap_err()).as_deref(), Some("NOPERM"));
    let mut derives =
        |key: &str| redis::cmd("EVAL").arg(&["redis.pcall('del', ARGV[1])", "0", key]).exec(&mut redis);
    assert_eq!((derives("jobs/2"), code(derives("a").unwrap_err()).as_deref()), (Ok(()), Some("NOPERM")));
    assert_eq!(code(redis.keys::<_, Vec<String>>("*").unwrap_err()).as_deref(), Some("NOPERM"));
    assert_eq!(redis.keys("jobs/*"), Ok(vec!["jobs/1".to_owned()]));
    redis::cmd("SELECT").arg(1).exec(&mut redis).unwrap();
    assert_eq!(code(redis.get::<_, String>("jobs/1").unwrap_err()).as_deref(), Some("NOPERM"));
    let cache =
        ["--peer", &at, "--tls", "certs/admin", "user", "add", "jobs", "--right", "write", "--database", "1"];
    rig.tool("storectl", &cache).ok();
    until("the node knows the right", || redis.set::<_, _, ()>("page", "cached"));
    redis::cmd("FLUSHDB").exec(&mut redis).unwrap();
    assert_eq!(code(redis::cmd("FLUSHALL").exec(&mut redis).unwrap_err()).as_deref(), Some("NOPERM"));
    // A user who may only read can run scripts that change nothing.
    let add = ["--peer", &at, "--tls", "certs/admin", "user", "add", "reader", "--right", "read"];
    rig.tool("storectl", &[&add[..], &["--save", "certs/reader"]].concat()).ok();
    let token = std::fs::read_to_string(rig.data("certs/reader/token")).unwrap();
    let mut reader = connect(&format!("reader:{}@", token.trim())).unwrap();
    let mut eval = |script: &str| redis::cmd("EVAL").arg(&[script, "1", "jobs/1"]).query::<i64>(&mut reader);
    assert_eq!(eval("return redis.call('strlen', KEYS[1])"), Ok(7));
    assert_eq!(code(eval("return redis.call('del', KEYS[1])").unwrap_err()).as_deref(), Some("NOPERM"));
    let stranger = connect("").and_then(|mut stranger| stranger.get::<_, String>("jobs/1"));
    assert_eq!(code(stranger.unwrap_err()).as_deref(), Some("NOAUTH"));
    assert_eq!(connect("jobs:wrong@").err().map(|error| error.kind()), Some(ErrorKind::AuthenticationFailed));
}

#[test]
#[ignore = "gate"]
fn a_client_that_sends_too_much_or_nonsense_learns_why() {
    let rig = Rig::new();
    let node = rig.first();
    let told = |sent: &[u8]| {
        let mut stream = TcpStream::connect(node.address()).unwrap();
        // The node may end the connection before it has read everything.
        let _sent = stream.write_all(sent);
        let mut reply = String::new();
        stream.read_to_string(&mut reply).unwrap();
        reply
    };
    let value = vec![b'x'; 5 << 20];
    let put =
        [b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$5242880\r\n", &value[..], b"\r\n*1\r\n$4\r\nQUIT\r\n"].concat();
    assert_eq!(
        told(&put),
        "-ERR a command has at most 4 MiB and 131072 arguments; nothing was done\r\n+OK\r\n"
    );
    assert!(told(b"*1\r\n$4\r\nPING\r\n*1\r\nx\r\n").starts_with("+PONG\r\n-ERR Protocol error"));
    assert!(
        told(b"GET / HTTP/1.1\r\nSET a b\r\n\r\n").starts_with("HTTP/1.1 400"),
        "no web page can send commands"
    );
    let mut redis = connect(&node);
    let error = redis::cmd("XACK").arg(&["stream", "group", "1-1"]).exec(&mut redis).unwrap_err();
    assert!(error.to_string().contains("unknown command 'xack': thrifty has only plain streams"), "{error}");
    assert_eq!(redis.ping(), Ok("PONG".to_owned()), "the connection still works");
}

#[test]
#[ignore = "gate"]
fn a_pipeline_may_read_more_than_fits_into_the_memory_of_its_connection() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let (mut redis, value, mut gets) = (connect(&nodes[0]), vec![b'x'; 1 << 20], pipe());
    redis.set::<_, _, ()>("a", &value).unwrap();
    (0..100).for_each(|_| _ = gets.get("a"));
    assert!(gets.query::<Vec<Vec<u8>>>(&mut redis).unwrap() == vec![value; 100]);
}

#[test]
#[ignore = "gate"]
fn a_key_whose_coordinator_hangs_does_not_fail_others_in_its_pipeline() {
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    let layout = rig.layout(&nodes[0].address()).unwrap();
    let key_of = |node: &Node<'_>| {
        let first =
            |key: &String| layout.member(layout.coordinators(layout.segment(key.as_bytes()))[0]).unwrap();
        (0..)
            .map(|number| format!("k{number}"))
            .find(|key| first(key).address.as_str() == node.address())
            .unwrap()
    };
    let (hung, healthy, mut redis) = (key_of(&nodes[2]), key_of(&nodes[0]), connect(&nodes[0]));
    redis.set::<_, _, ()>(&hung, 1).unwrap();
    nodes[2].signal(Signal::STOP);
    redis.send_packed_command(&pipe().incr(&hung, 1).append(&healthy, "x").get_packed_pipeline()).unwrap();
    let replies = [redis.recv_response(), redis.recv_response()];
    nodes[2].signal(Signal::CONT);
    assert_eq!(replies[1], Ok(redis::Value::Int(1)), "{replies:?}");
}

#[test]
#[ignore = "gate"]
fn the_commands_of_a_transaction_and_their_replies_may_exceed_a_message_between_nodes() {
    let rig = Rig::new();
    let value = |byte| vec![byte; 1 << 20];
    // One of the nodes coordinates the key, and the other forwards it.
    for mut redis in rig.ring_of(2).iter().map(connect) {
        let (mut writes, mut reads) = (pipe(), pipe());
        (0..5).for_each(|byte| _ = writes.set("k", value(byte)));
        writes.atomic().exec(&mut redis).unwrap();
        (0..5).for_each(|_| _ = reads.get("k"));
        assert!(
            reads.del("k").ignore().atomic().query::<Vec<Vec<u8>>>(&mut redis).unwrap() == vec![value(4); 5]
        );
        assert_eq!(redis.exists("k"), Ok(false));
    }
}

#[test]
fn a_script_sees_nothing_of_the_scripts_before_it() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let script = "local seen = rawget(_G, 'secret') or string.secret or getmetatable('').secret \
                  secret, string.secret, getmetatable('').secret = ARGV[1], ARGV[1], ARGV[1] return seen";
    let replies =
        at_once(&nodes, 50, |client| pipe().cmd("EVAL").arg(&[script, "1", "k"]).arg(client).clone());
    assert_eq!(replies, vec![redis::Value::Nil; 50]);
}
