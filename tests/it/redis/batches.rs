//! Scripts and `MULTI`s that wait for the same keys, and so share batches.

use super::transactions::replies;
use crate::rig::redis::connect;
use crate::rig::{Rig, until};
use redis::{Commands, Value, cmd, pipe};
use std::collections::BTreeSet;

#[test]
fn each_caller_gets_a_job_of_its_own_from_one_counter() {
    const ADD: &str = "local id = redis.call('incr', KEYS[1]) redis.call('set', 'job:' .. id, ARGV[1])
        if ARGV[2] == '3' then error('no') end return id";
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    let add = |caller: usize| {
        let mut redis = connect(&nodes[caller % 3]);
        let jobs = (0..8).filter_map(|turn| {
            let name = format!("{caller}/{turn}");
            let id = cmd("EVAL").arg(ADD).arg(1).arg("last").arg(&name).arg(turn).query::<u64>(&mut redis);
            assert_eq!(id.is_err(), turn == 3, "{id:?}");
            Some((id.ok()?, name))
        });
        jobs.collect::<Vec<_>>()
    };
    let jobs: BTreeSet<(u64, String)> = std::thread::scope(|scope| {
        let callers = Vec::from_iter((0..12).map(|caller| scope.spawn(move || add(caller))));
        callers.into_iter().flat_map(|caller| caller.join().unwrap()).collect()
    });
    assert!(jobs.iter().map(|(id, _)| *id).eq(1..=12 * 7), "{jobs:?}");
    let mut redis = connect(&nodes[0]);
    for (id, name) in jobs {
        assert_eq!(redis.get::<_, String>(format!("job:{id}")).unwrap(), name);
    }
}

#[test]
fn the_scripts_of_a_connection_keep_their_order_in_shared_batches() {
    let limits = "return redis.call('incr', KEYS[1])";
    let names = "local n = redis.call('incr', KEYS[1]) redis.call('set', KEYS[1] .. n, n) return n";
    let is_slow_at_times = "local n = redis.call('incr', KEYS[1])
        if n % 50 == 0 then local s = 'x' for i = 1, 21 do s = s .. s end end return n";
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let mut redis = connect(&nodes[0]);
    for (key, script) in [("a", limits), ("b", names), ("c", is_slow_at_times)] {
        let mut all = pipe();
        for _ in 0..200 {
            all.cmd("EVAL").arg(script).arg(1).arg(key);
        }
        let counts: Vec<Value> = all.incr(key, 1).query(&mut redis).unwrap();
        assert_eq!(counts, Vec::from_iter((1..=201).map(Value::Int)), "{script}");
    }
    assert_eq!(replies(&mut redis, "MGET b1 b200 b201"), "[1 200 nil]");
}

#[test]
fn a_script_may_name_a_key_at_random_or_after_the_time() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let mut redis = connect(&nodes[0]);
    for name in ["math.random(1e9)", "math.random()", "table.concat(redis.call('time'), '.')"] {
        let script = format!("local name = 'k' .. {name} redis.call('set', name, 1) return name");
        let mut run = || cmd("EVAL").arg(&script).arg(0).query::<String>(&mut redis).unwrap();
        let names = [run(), run()];
        assert_ne!(names[0], names[1]);
        assert_eq!(redis.exists::<_, u64>(&names).unwrap(), 2);
    }
    let seeded =
        "EVAL math.randomseed(7);a=math.random(1e9);math.randomseed(7);return(a==math.random(1e9)) 0";
    assert_eq!(replies(&mut redis, &format!("{seeded}; EVAL return(math.random(3,3)) 0")), "1; 3");
    assert_eq!(replies(&mut redis, "EVAL return(math.random(0)) 0"), "ERR");
}

#[test]
fn a_script_that_only_seems_to_read_can_write() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let hidden = "EVAL return(redis['ca'..'ll']('incr',KEYS[2])) 2 a b";
    assert_eq!(replies(&mut connect(&nodes[0]), &format!("{hidden}; {hidden}; GET b")), "1; 2; 2");
}

#[test]
#[ignore = "gate"]
fn scripts_that_suddenly_return_much_end_their_connection_and_lose_no_reply() {
    const SCRIPT: &str = "local n = redis.call('incr', KEYS[1])
        if n <= 4 then return n end return string.rep('x', 3500000)";
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let (mut redis, mut other, mut all) = (connect(&nodes[0]), connect(&nodes[0]), pipe());
    // From this run, the node knows that the script declares its keys.
    cmd("EVAL").arg(SCRIPT).arg(1).arg("other").exec(&mut redis).unwrap();
    for _ in 0..200 {
        all.cmd("EVAL").arg(SCRIPT).arg(1).arg("n");
    }
    redis.send_packed_command(&all.get_packed_pipeline()).unwrap();
    let mut before = 0;
    until("the scripts have stopped", || {
        let count = other.incr::<_, _, u64>("n", 0).unwrap();
        (std::mem::replace(&mut before, count) == count && count >= 62).then_some(())
    });
    let replies = std::iter::from_fn(|| redis.recv_response().ok()).take(200);
    let done = replies.filter(|reply| !matches!(reply, Value::ServerError(_))).count();
    assert_eq!(other.get::<_, usize>("n").unwrap(), done);
    assert!(done < 200, "{done}");
}
