//! Sends the same [generated](super::generated) commands to a ring and to Redis, and compares the replies.
//!
//! This is what differs on purpose, as in `docs/reference/redis.md`:
//!
//! - An error has the same first word, but may explain more.
//! - Invalid arguments are refused even where Redis doesn't look at them, because the key is missing or has another type.
//! - The members of a set, and keys, come in another order. So do the fields of a large hash.
//! - A score has as few digits as possible, as since Redis 7.2.
//! - If a script returns a number of 2^63 or more, it becomes the highest integer. In Redis, that depends on the processor.
//! - Commands beyond the [limits](LIMITS) are refused, so they are not sent.
//! - The generator leaves out `INCR` of a value like `007`, sums of decimal numbers that Redis rounds, cursors other than
//!   0, `SELECT` of a database that doesn't exist, and `KEYS` or `DBSIZE` between the writes of a `MULTI`. It also leaves
//!   out blocking commands in scripts, which Redis has only allowed since 7.2.

use super::generated::{ABSOLUTE_FROM, Command, Generator, continues_scan, unwrapped};
use crate::rig::redis::{Connection, connect, connect_to};
use crate::rig::{Rig, setting};
use bytes::Bytes;
use redis::{Value, pipe};
use thrifty::core::record::database::Database;
use thrifty_redis::commands::{Runs, Spec};

/// The steps of one seed.
const STEPS: usize = 300;

/// Parts of the errors for limits that Redis doesn't have.
const LIMITS: [&str; 4] =
    ["has 1 to 4096 bytes", "has 1 to 4057 bytes", "has 1 to 4056 bytes", "at most 100 years"];

/// The commands whose replies have no order.
const UNORDERED: [&str; 10] = [
    "KEYS",
    "SMEMBERS",
    "SINTER",
    "SUNION",
    "SDIFF",
    "SSCAN",
    "SPOP",
    "SRANDMEMBER",
    "HRANDFIELD",
    "ZRANDMEMBER",
];

#[test]
fn generated_commands_get_the_same_replies_as_from_redis() {
    compare_seeds(false);
}

#[test]
fn so_they_do_if_nearly_all_structures_are_trees() {
    compare_seeds(true);
}

fn compare_seeds(has_trees: bool) {
    let rig = Rig::new();
    let Some((_redis, address)) = rig.redis_server() else { return };
    let nodes = rig.ring_in_memory(if has_trees { &["--tiny-pages"] } else { &[] });
    let first = setting("REDIS_FIRST_SEED").unwrap_or(0);
    let seeds = first..first + setting("REDIS_SEEDS").unwrap_or(20);
    let differences = seeds.filter_map(|seed| {
        let (ours, theirs) = (connect(&nodes[seed as usize % 3]), connect_to(&address));
        compare(seed, ours, theirs, has_trees).map(|difference| format!("seed {seed}: {difference}"))
    });
    let differences: Vec<_> = differences.take(10).collect();
    assert!(differences.is_empty(), "{}", differences.join("\n\n"));
}

#[test]
fn a_subscriber_gets_the_same_replies_and_messages_as_from_redis() {
    let rig = Rig::new();
    let Some((_redis, address)) = rig.redis_server() else { return };
    // With other nodes, the counts would depend on their answering in time.
    let node = rig.ring_of(1).remove(0);
    let mut servers = [node.address(), address].map(|address| [connect_to(&address), connect_to(&address)]);
    for seed in 0..setting("REDIS_SEEDS").unwrap_or(20) {
        let mut generator = Generator::new(seed);
        for [subscriber, _] in &mut servers {
            assert_eq!(subscriber.say("RESET"), "RESET");
            subscriber.say(&format!("HELLO {}", 2 + seed % 2));
        }
        for command in (0..STEPS).map(|_| generator.of_subscriber()) {
            let [ours, theirs] = servers.each_mut().map(|connections| outputs(connections, &command));
            assert_eq!(ours, theirs, "seed {seed}: {command:?}");
        }
    }
}

/// What a subscriber and a publisher get after a command of one of them. Channels come in any order.
fn outputs([subscriber, publisher]: &mut [Connection; 2], command: &[String]) -> Vec<String> {
    let (packed, mut all) = (redis::cmd(&command[0]).arg(&command[1..]).get_packed_command(), Vec::new());
    if command[0].starts_with("PUB") {
        publisher.send_packed_command(&packed).unwrap();
        all.push(comparable(
            if command[1] == "CHANNELS" { "KEYS" } else { "" },
            &publisher.recv_response().unwrap(),
        ));
    } else {
        subscriber.send_packed_command(&packed).unwrap();
    }
    // Its confirmation follows all earlier messages.
    subscriber.send_packed_command(b"UNSUBSCRIBE end\r\n").unwrap();
    while all.last().is_none_or(|last: &String| !last.contains("end")) {
        all.push(match subscriber.recv_response().unwrap() {
            Value::Push { kind, data } => format!("push {kind} {}", comparable("", &Value::Array(data))),
            other => comparable("", &other),
        });
    }
    if command.len() == 1 && command[0].contains("UNSUB") {
        all = all.iter().flat_map(|reply| reply.split([',', ']'])).map(String::from).collect();
    }
    all.sort();
    all
}

/// The first difference. Odd seeds use version 3 of the protocol.
fn compare(seed: u64, ours: Connection, theirs: Connection, has_trees: bool) -> Option<String> {
    let mut generator = Generator::new(seed);
    let commands = (0..STEPS).flat_map(|_| generator.step());
    let is_beyond_limits =
        |it: &Command| refusal(it).is_some_and(|why| LIMITS.iter().any(|limit| why.contains(limit)));
    let commands: Vec<_> =
        commands.filter(|command| !is_beyond_limits(command) && !continues_scan(command)).collect();
    let [ours, theirs] = [ours, theirs].map(|server| replies(server, 2 + seed % 2, &commands));
    let mut queued = Vec::new();
    for (number, (command, replies)) in commands.iter().zip(ours.into_iter().zip(theirs)).enumerate() {
        let compared = match replies {
            (Value::Array(ours), Value::Array(theirs))
                if command[0] == "EXEC" && ours.len() == theirs.len() =>
            {
                queued.drain(..).zip(ours.into_iter().zip(theirs)).collect()
            }
            replies => vec![(command, replies)],
        };
        if command[0] == "MULTI" {
            queued.clear()
        } else {
            queued.push(command)
        }
        let in_order = |(command, (ours, theirs)): (&Command, (Value, Value))| match has_trees {
            true => {
                (command.clone(), (with_sorted_fields(command, ours), with_sorted_fields(command, theirs)))
            }
            false => (command.clone(), (ours, theirs)),
        };
        if let Some((command, (ours, theirs))) =
            compared.into_iter().map(in_order).find(|(it, (ours, theirs))| !agree(it, ours, theirs))
        {
            return Some(format!(
                "command {number}, {command:?}\n  thrifty: {ours:?}\n  Redis:   {theirs:?}"
            ));
        }
    }
    None
}

/// The reply to a command, without the order of fields and of a scan, which a tree doesn't keep.
fn with_sorted_fields(command: &[String], reply: Value) -> Value {
    let name = unwrapped(command)[0].as_str();
    let sorted = |all: Vec<Value>, together: usize| {
        let mut groups = Vec::from_iter(all.chunks(together));
        groups.sort_by_key(|group| comparable(name, &group[0]));
        Value::Array(groups.concat())
    };
    match (name, reply) {
        ("HKEYS" | "HVALS", Value::Array(all)) => sorted(all, 1),
        ("HGETALL", Value::Array(all)) => sorted(all, 2),
        ("HGETALL", Value::Map(mut all)) => {
            all.sort_by_key(|(field, _)| comparable(name, field));
            Value::Map(all)
        }
        ("HSCAN" | "ZSCAN", Value::Array(both)) => {
            let inner = |it| if let Value::Array(all) = it { sorted(all, 2) } else { it };
            Value::Array(both.into_iter().map(inner).collect())
        }
        (_, other) => other,
    }
}

/// Empties a server, and sends it the commands as one pipeline.
fn replies(mut server: Connection, version: u64, commands: &[Command]) -> Vec<Value> {
    pipe().cmd("HELLO").arg(version).cmd("FLUSHALL").exec(&mut server).unwrap();
    let mut all = pipe();
    commands.iter().for_each(|command| _ = all.cmd(&command[0]).arg(&command[1..]));
    server.send_packed_command(&all.get_packed_pipeline()).unwrap();
    commands.iter().map(|_| server.recv_response().unwrap()).collect()
}

/// Why thrifty refuses the arguments of a command, whatever its keys have.
fn refusal(command: &[String]) -> Option<String> {
    let words: Vec<Bytes> = unwrapped(command).iter().cloned().map(Bytes::from).collect();
    let spec = Spec::named(&words[0]).filter(|spec| matches!(spec.runs, Runs::OnKeys(_)))?;
    let error = spec.command(Database::default(), &words[1..], Bytes::new()).err()?;
    Some(error.to_string())
}

fn agree(command: &[String], ours: &Value, theirs: &Value) -> bool {
    let name = unwrapped(command)[0].as_str();
    let unit = if name.starts_with('P') { 1_000 } else { 1 };
    let (our_text, their_text) = (comparable(name, ours), comparable(name, theirs));
    match (ours, theirs) {
        (Value::Int(i64::MAX), Value::Int(i64::MIN)) => command[0] == "EVAL",
        // A time to live begins when its command arrives.
        (Value::Int(ours), Value::Int(theirs @ 0..))
            if name.ends_with("TTL") || name.ends_with("EXPIRETIME") =>
        {
            let is_exact = name.ends_with("EXPIRETIME") && theirs / unit >= ABSOLUTE_FROM;
            (ours - theirs).abs() <= if is_exact { 0 } else { 600 * unit }
        }
        _ if our_text == "ERR" && refusal(command).is_some() => {
            ["ERR", "WRONGTYPE", "nil", "[\"0\", []]"].contains(&&*their_text)
                || (name == "XDEL" && *theirs == Value::Int(0))
        }
        _ => our_text == their_text,
    }
}

/// A reply as text, without what differs on purpose.
fn comparable(name: &str, reply: &Value) -> String {
    let list = |all: &[Value]| {
        let mut all: Vec<_> = all.iter().map(|one| comparable(name, one)).collect();
        if UNORDERED.contains(&name) {
            all.sort();
        }
        format!("[{}]", all.join(", "))
    };
    match reply {
        Value::ServerError(error) => error.code().into(),
        Value::Array(all) => list(all),
        Value::Set(all) => format!("set {}", list(all)),
        Value::Double(score) => format!("score {}", score + 0.0),
        Value::BulkString(text) => {
            let text = String::from_utf8_lossy(text);
            let score = text.parse::<f64>().ok().filter(|_| name.starts_with('Z') || name.starts_with("BZ"));
            format!("{:?}", score.map_or(text, |score| (score + 0.0).to_string().into()))
        }
        other => format!("{other:?}"),
    }
}
