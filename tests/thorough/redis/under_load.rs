//! Clients of Redis under load, and while nodes fail.

use crate::rig::redis::{Connection, at_once, connect};
use crate::rig::{Rig, Signal, until};
use redis::{Commands, pipe};
use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

#[test]
fn no_acknowledged_increment_is_lost_when_nodes_are_killed() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    let (acknowledged, unclear) = (AtomicI64::new(0), AtomicI64::new(0));
    let mut first = connect(&nodes[0]);
    std::thread::scope(|scope| {
        let count = scope.spawn(|| {
            while acknowledged.load(Ordering::Relaxed) < 3_000 {
                match first.incr::<_, _, i64>("n", 1) {
                    Ok(_) => acknowledged.fetch_add(1, Ordering::Relaxed),
                    Err(error) if error.code() == Some("UNKNOWN") => unclear.fetch_add(1, Ordering::Relaxed),
                    Err(error) => {
                        std::assert_matches!(error.code(), Some("TRYAGAIN" | "OOM"), "{error}");
                        0
                    }
                };
            }
        });
        for reached in [500, 1_500] {
            until("it has counted on", || (acknowledged.load(Ordering::Relaxed) > reached).then_some(()));
            nodes[2].kill();
            let back = nodes.remove(2).start_again();
            nodes.push(back);
        }
        count.join().unwrap();
    });
    let (least, count): (i64, i64) =
        (acknowledged.load(Ordering::Relaxed), connect(&nodes[1]).get("n").unwrap());
    assert!((least..=least + unclear.load(Ordering::Relaxed)).contains(&count), "{least} {count}");
}

#[test]
fn endless_scripts_do_not_keep_a_node_from_other_clients() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    // Each transaction would take many hours.
    let endless = |keys: usize| {
        let mut all = pipe();
        for number in 0..12_000 {
            all.cmd("EVAL").arg("while true do end").arg(1).arg(number % keys);
        }
        let mut stream = TcpStream::connect(nodes[0].address()).unwrap();
        stream.write_all(&all.atomic().get_packed_pipeline()).unwrap();
        // The scripts have begun when the last `QUEUED` arrives.
        stream.read_exact(&mut vec![0; "+OK\r\n".len() + 12_000 * "+QUEUED\r\n".len()]).unwrap();
        stream
    };
    let _running = [1, 1, 100, 100, 12_000, 12_000].map(endless);
    let mut redis = connect(&nodes[0]);
    redis.set::<_, _, ()>("n", 1).unwrap();
    let mut eval = |script: &str| redis::cmd("EVAL").arg(&[script, "1", "n"]).query::<i64>(&mut redis);
    assert_eq!(eval("return redis.call('incr', KEYS[1])"), Ok(2));
    assert_eq!(
        eval("for i = 1, 2e6 do end return redis.call('incr', KEYS[1])"),
        Ok(3),
        "a long run gets its turns"
    );
    // It shares a processor with the others, so the number of processors decides which limit comes first.
    let refusal = eval("while true do end").unwrap_err().to_string();
    assert!(refusal.contains("takes too long") || refusal.contains("took more than 30 s"), "{refusal}");
}

/// A node that waits for a processor for longer than a lease loses the script's lock, so no other story runs beside this.
#[test]
#[ignore = "long"]
fn a_long_script_holds_up_only_its_key_and_nothing_behind_it_fails() {
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    let (mut long, has_ended) = (connect(&nodes[0]), &AtomicBool::new(false));
    long.send_packed_command(b"EVAL \"redis.call('set', KEYS[1], 1) while true do end\" 1 n\r\n").unwrap();
    std::thread::scope(|scope| {
        let keep_asking = |mut redis: Connection, command: &'static str| {
            scope.spawn(move || {
                let mut replies = Vec::new();
                while !has_ended.load(Ordering::Relaxed) {
                    replies.push(redis.say(command));
                }
                replies
            })
        };
        let commands = ["GET n", "MGET n m", "APPEND n \"\"", "EVAL \"redis.call('get','n')\" 1 n"];
        let behind = Vec::from_iter(
            nodes.iter().flat_map(|node| commands.map(|command| keep_asking(connect(node), command))),
        );
        let beside = keep_asking(connect(&nodes[0]), "EVAL \"return #('x'):rep(2e6)\" 1 other");
        let refusal = long.next();
        has_ended.store(true, Ordering::Relaxed);
        assert!(refusal.contains("takes too long"), "{refusal}");
        let beside = beside.join().unwrap();
        assert!(beside.len() > 5 && beside.iter().all(|reply| reply == "2000000"), "{beside:?}");
        for reply in behind.into_iter().flat_map(|thread| thread.join().unwrap()) {
            assert!(["nil", "nil nil", "", " nil", "0"].contains(&&*reply), "{reply}");
        }
    });
}

#[test]
fn dbsize_is_exact_while_one_owner_is_behind_and_another_hangs() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    let mut redis = connect(&nodes[0]);
    let size = |redis: &mut Connection| redis::cmd("DBSIZE").query::<u64>(redis).unwrap();
    (0..100).for_each(|key| redis.set::<_, _, ()>(key, "v").unwrap());
    assert_eq!(size(&mut redis), 100);
    let mut behind = nodes.remove(2);
    behind.stop();
    (0..30).for_each(|key| redis.del::<_, ()>(key).unwrap());
    redis.pexpire::<_, ()>(99, 1).unwrap();
    until("the value has expired", || (redis.exists(99) == Ok(false)).then_some(()));
    nodes[1].signal(Signal::STOP);
    let mut behind = behind.start_again();
    behind.says("resuming as a member");
    assert_eq!(until("a quorum answers", || redis::cmd("DBSIZE").query::<u64>(&mut redis)), 69);
}

#[test]
fn clients_that_load_keys_with_large_pipelines_get_no_errors() {
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    at_once(&nodes[..1], 100, |client| {
        let mut load = pipe();
        for command in 0..2 {
            load.mset(&(0..128).map(|at| (format!("{client}/{command}/{at}"), at)).collect::<Vec<_>>());
        }
        load
    });
    assert_eq!(redis::cmd("DBSIZE").query(&mut connect(&nodes[1])), Ok(100 * 2 * 128));
}

#[test]
fn readers_see_two_keys_equal_while_clients_set_both() {
    let rig = Rig::new();
    let nodes = rig.ring_of(5);
    let [mut one, mut other, mut reader] = [0, 1, 2].map(|at| connect(&nodes[at]));
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                let (x, y): (Option<i64>, Option<i64>) = reader.mget(&["x", "y"]).unwrap();
                assert_eq!(x, y);
            }
        });
        let writers = [
            scope.spawn(|| {
                (0..50).try_for_each(|it| pipe().atomic().set("x", it).set("y", it).exec(&mut one))
            }),
            scope.spawn(|| (50..100).try_for_each(|it| other.mset::<_, _, ()>(&[("y", it), ("x", it)]))),
        ];
        let ended = writers.map(|writer| writer.join());
        is_over.store(true, Ordering::Relaxed);
        assert!(ended.iter().all(|ended| matches!(ended, Ok(Ok(())))), "{ended:?}");
    });
}

#[test]
#[ignore = "long"]
fn callers_at_all_nodes_lose_no_change_of_large_collections() {
    let rig = Rig::new();
    let nodes = rig.ring_in_memory(&["--tiny-pages"]);
    let work = |caller: usize, mut redis: Connection| {
        let mut popped = Vec::new();
        for turn in 0..30 {
            let name = format!("{caller}/{turn}");
            pipe().zadd("jobs", &name, turn).hincr("counts", turn % 7, 1).exec(&mut redis).unwrap();
            pipe()
                .atomic()
                .sadd("seen", &name)
                .zadd("jobs", format!("{name}+"), turn)
                .exec(&mut redis)
                .unwrap();
            popped.extend(
                redis.zpopmin::<_, Vec<(String, f64)>>("jobs", 1).unwrap().into_iter().map(|it| it.0),
            );
        }
        popped
    };
    let popped: Vec<String> = std::thread::scope(|scope| {
        let connections = (0..6).map(|caller| (caller, connect(&nodes[caller % 3])));
        let callers =
            Vec::from_iter(connections.map(|(caller, redis)| scope.spawn(move || work(caller, redis))));
        callers.into_iter().flat_map(|caller| caller.join().unwrap()).collect()
    });
    let mut redis = connect(&nodes[0]);
    let left: Vec<String> = redis.zrange("jobs", 0, -1).unwrap();
    assert_eq!((popped.len(), BTreeSet::from_iter(popped.iter().chain(&left)).len()), (180, 360));
    assert_eq!(redis.hvals::<_, Vec<u64>>("counts").unwrap().iter().sum::<u64>(), 180);
    assert_eq!(redis.smembers::<_, Vec<String>>("seen").unwrap().len(), 180);
}
