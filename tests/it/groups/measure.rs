//! The benchmark of groups, `just groups`: three nodes on disk. It prints a table for
//! benches/README.md.

use super::{client, table_with};
use crate::rig::{Node, Rig, Signal, addresses, files, setting};
use futures_util::future::join_all;
use std::time::{Duration, Instant};
use thrifty::client::{GroupOptions, GroupTable, Router};

const ROUNDS: usize = 5;

/// How long the idle cost is measured: two leases.
const IDLE: Duration = Duration::from_secs(20);

/// Waits until so many workers have equal shares. Returns the time since `begun`, and the shards with another holder.
async fn settled(
    router: &mut Router,
    workers: usize,
    before: &GroupTable,
    begun: Instant,
) -> (Duration, usize) {
    let is_settled = |table: &GroupTable| {
        let (shares, all) = (table.shares(), table.shards() as usize);
        let is_even =
            shares.values().all(|share| (all / workers..=all.div_ceil(workers)).contains(&share.len()));
        shares.len() == workers && is_even && shares.values().map(Vec::len).sum::<usize>() == all
    };
    let table = table_with(router, is_settled).await;
    let took = begun.elapsed();
    let name = |table: &GroupTable, shard| table.holder(shard).map(|holder| holder.worker.name);
    (took, (0..table.shards()).filter(|shard| name(before, *shard) != name(&table, *shard)).count())
}

fn row(what: &str, mut rounds: Vec<(Duration, usize)>) {
    rounds.sort();
    let (median, slowest) = (rounds[rounds.len() / 2].0.as_millis(), rounds[rounds.len() - 1].0.as_millis());
    let moved = rounds.iter().map(|(_, moved)| moved).max().unwrap();
    println!("| {what} | {median} | {slowest} | {moved} |");
}

/// The processor time that these nodes have used.
fn processor_time(nodes: &[Node<'_>]) -> Duration {
    let ticks = |node: &Node<'_>| {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", node.pid())).unwrap();
        stat.rsplit(')')
            .next()
            .unwrap()
            .split(' ')
            .skip(12)
            .take(2)
            .map(|it| it.parse::<u64>().unwrap())
            .sum::<u64>()
    };
    Duration::from_millis(10 * nodes.iter().map(ticks).sum::<u64>())
}

fn idle_percent(nodes: &[Node<'_>]) -> f64 {
    let before = processor_time(nodes);
    std::thread::sleep(IDLE);
    100.0 * (processor_time(nodes) - before).as_secs_f64() / IDLE.as_secs_f64()
}

#[test]
#[ignore = "a benchmark: `just groups`"]
fn groups_are_measured() {
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    let (places, without_workers) = (addresses(&nodes), idle_percent(&nodes));
    println!("\n| until all shards have their holders | median in ms | slowest | most shards moved |");
    println!("| --- | --- | --- | --- |");
    five_programs(&rig, &places, "0");
    five_programs(&rig, &places, "30s");

    let count = (files(4 * setting("WORKERS").unwrap_or(1000)) / 4) as usize;
    let mut router = rig.wait(client(&rig, &places).router("large")).unwrap();
    // Each has connections of its own, as in a process of its own.
    let clients: Vec<_> = (0..=count).map(|_| client(&rig, &places)).collect();
    let join = |at: usize| clients[at].group("large", GroupOptions::new(format!("worker-{at}")).shards(4096));
    let (before, begun) = (router.table(), Instant::now());
    let workers: Vec<_> = rig.wait(join_all((0..count).map(join))).into_iter().map(Result::unwrap).collect();
    row(
        &format!("{count} workers join at once, 4096 shards"),
        vec![rig.wait(settled(&mut router, count, &before, begun))],
    );
    let (before, with_workers) = (router.table(), idle_percent(&nodes));
    assert_eq!(before, router.table(), "an idle group doesn't change");
    let one_more = |_| {
        let (before, begun) = (router.table(), Instant::now());
        let worker = rig.wait(join(count)).unwrap();
        let joined = rig.wait(settled(&mut router, count + 1, &before, begun));
        rig.wait(worker.leave());
        rig.wait(settled(&mut router, count, &before, begun));
        joined
    };
    row("one more joins them", (0..ROUNDS).map(one_more).collect());
    println!(
        "\nIdle, all nodes use {with_workers:.1} % of a core with them, and {without_workers:.1} % without."
    );
    drop(workers);
}

/// Five times `storectl group run` for 256 shards, with this grace time.
fn five_programs(rig: &Rig, places: &[String], grace: &str) {
    let group = &format!("five-{grace}");
    let start = |at: usize| {
        let (name, waits) = (format!("worker-{at}"), "exec tail -f /dev/null --pid=$PPID");
        let options = ["--name", &name, "--grace", grace, "--", "sh", "-c", waits];
        rig.spawn("storectl", &[&["--peer", &places[0], "group", "run", group], &options[..]].concat())
    };
    let mut router = rig.wait(client(rig, places).router(group)).unwrap();
    let mut workers = Vec::new();
    let mut change = |workers: usize, change: &mut dyn FnMut()| {
        let (before, begun) = (router.table(), Instant::now());
        change();
        rig.wait(table_with(&mut router, |table| table.revision() > before.revision()));
        let settled = rig.wait(settled(&mut router, workers, &before, begun));
        // The commands start again meanwhile.
        std::thread::sleep(Duration::from_millis(500));
        settled
    };
    change(5, &mut || workers.extend((0..5).map(start)));
    if grace != "0" {
        let restart = |at: usize| {
            change(5, &mut || {
                workers[at].interrupt();
                workers[at].end();
                workers[at] = start(at);
            })
        };
        return row("one of five restarts within its grace time", (0..5).map(restart).collect());
    }
    for (what, signal) in
        [("it gets SIGINT", Signal::INT), ("it gets `kill -9`, with a lease of 10 s", Signal::KILL)]
    {
        let mut round = |_| {
            let joined = change(6, &mut || workers.push(start(5)));
            let sixth = workers.pop().unwrap();
            (joined, change(5, &mut || sixth.signal(signal)))
        };
        let (joins, ends): (Vec<_>, Vec<_>) = (0..ROUNDS).map(&mut round).unzip();
        row("a sixth worker joins five", joins);
        row(what, ends);
    }
}
