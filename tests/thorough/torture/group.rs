//! Workers of a group are killed, interrupted, paused and cut off, while the same happens to the nodes.
//!
//! Each worker is a process that writes down when it believes to hold a shard. All use this machine's clock, so two
//! holders at once would show. Each also counts for its shards, and saves that now and then and at each handover,
//! without any condition but the shard. So a write of a former holder would repeat a number, and so would a count that
//! a handover has lost. The work of the first worker fails for half of the shards.
//!
//! `THRIFTY_TORTURE_SECONDS` sets the length of a run.

use super::history::History;
use super::{Fault, HANGS_MS, NODES, Torture};
use crate::rig::{Network, Node, Rig, Signal, setting, until};
use rand::RngExt;
use rustix::time::{ClockId, clock_gettime};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Write;
use std::sync::Arc;
use std::time::{Duration, Instant};
use thrifty::client::{GroupOptions, Shard};
use thrifty::{Client, ClientConfig, ClientError, TransactError};

const WORKERS: usize = 4;
const SHARDS: u32 = 8;

/// Shorter than many pauses and cuts.
const LEASE: Duration = Duration::from_secs(2);

/// How often a worker writes down that it holds a shard, and how often it saves its count.
const NOTE_EVERY: Duration = Duration::from_millis(20);
const COUNT_EVERY: Duration = Duration::from_millis(400);

/// The file to which all workers append their lines: `KIND SHARD NUMBER TOKEN`. The number is a time for `held`, and a
/// count for the others: `loaded`, `counted`, `handed` at a handover, and `unsaved` if a write has failed.
const NOTES: &str = "notes";

#[test]
fn no_shard_ever_has_two_holders() {
    let seconds = setting("TORTURE_SECONDS").unwrap_or(20);
    let seed = setting("TORTURE_SEED").unwrap_or_else(|| rand::random_range(0..1_000_000));
    println!("torture of a group: seed {seed}, {seconds} s");
    let (network, rig, begun) = (Network::make(*NODES.end()), Rig::new(), Instant::now());
    let history = Arc::new(History::new("torture", &format!("group-{seconds}-seconds.jsonl")));
    let mut torture = Torture::begin(&rig, network.as_ref(), history, seed);
    let mut workers: Vec<_> = (0..WORKERS).map(|at| start(&torture, at)).collect();
    let (mut deck, mut struck) = (Vec::new(), BTreeMap::<_, u64>::new());
    while begun.elapsed().as_secs() < seconds {
        let victim = torture.rng.random_range(0..WORKERS);
        let (name, signal) = [("kill", Signal::KILL), ("interrupt", Signal::INT), ("pause", Signal::STOP)]
            [torture.rng.random_range(0..3)];
        *struck.entry(name).or_default() += 1;
        workers[victim].signal(signal);
        if torture.rng.random_bool(0.5) {
            if deck.is_empty() {
                deck = torture.shuffled_deck();
                // Workers share the networks of nodes, so cuts strike both.
                deck.extend(network.iter().flat_map(|_| [Fault::Cut; 6]));
            }
            let fault = deck.swap_remove(torture.rng.random_range(0..deck.len()));
            torture.strike(fault);
        }
        torture.pass(HANGS_MS);
        match signal {
            Signal::STOP => workers[victim].signal(Signal::CONT),
            _ => workers[victim] = start(&torture, victim),
        }
        torture.pass(HANGS_MS);
    }
    torture.settled();
    let notes = || fs::read_to_string(rig.folder().join(NOTES)).unwrap_or_default();
    let before = notes().rfind('\n').map_or(0, |end| end + 1);
    until("each shard has a holder again", || {
        let counted: BTreeSet<_> = lines(&notes()[before..], "counted").map(|[shard, ..]| shard).collect();
        (counted.len() == SHARDS as usize).then_some(())
    });
    drop(workers);
    let notes = notes();
    let [held, counted] = ["held", "counted"].map(|kind| {
        let mut lines: Vec<_> = lines(&notes, kind).collect();
        lines.sort_unstable();
        for pair in lines.windows(2).filter(|pair| pair[0][0] == pair[1][0]) {
            let ([_, number, token], [_, next_number, next_token]) = (pair[0], pair[1]);
            assert!(
                token <= next_token && (kind == "held" || number < next_number),
                "seed {seed}: {kind} {pair:?}"
            );
        }
        lines
    });
    assert_eq!(Vec::from_iter(lines(&notes, "unsaved")), [[0; 3]; 0], "seed {seed}");
    let mut starts =
        Vec::from_iter(lines(&notes, "loaded").map(|[shard, count, token]| (shard, token, count)));
    starts.sort_unstable();
    for [shard, count, token] in &counted {
        let next = starts.get(starts.partition_point(|it| (it.0, it.1) <= (*shard, *token)));
        assert!(
            next.is_none_or(|it| it.0 != *shard || it.2 >= *count),
            "seed {seed}: {count} is lost in {next:?}"
        );
    }
    let holders = held.iter().map(|[shard, _, token]| (shard, token)).collect::<BTreeSet<_>>().len();
    println!(
        "{holders} holders, {} notes, {} writes, {} at handovers; workers: {struck:?}; nodes: {:?}",
        held.len(),
        counted.len(),
        lines(&notes, "handed").count(),
        torture.done
    );
}

/// The numbers in the whole lines of this kind.
fn lines<'a>(notes: &'a str, kind: &'a str) -> impl Iterator<Item = [u64; 3]> + 'a {
    let lines =
        notes.split_inclusive('\n').filter_map(move |line| line.strip_suffix('\n')?.strip_prefix(kind));
    lines.map(|line| {
        line.split_whitespace().map(|it| it.parse().unwrap()).collect::<Vec<_>>().try_into().unwrap()
    })
}

/// Starts this test program again, as [`worker`]. The harness takes its two arguments for further names of tests.
fn start<'r>(torture: &Torture<'r>, at: usize) -> Node<'r> {
    let (program, peers) = (std::env::current_exe().unwrap(), torture.addresses().join(","));
    let arguments =
        ["--ignored", "--nocapture", "--exact", "torture::group::worker", &format!("worker-{at}"), &peers];
    let namespace = torture.network.map(|network| network.namespace(at));
    torture.rig.spawn_in(namespace.as_deref(), program.to_str().unwrap(), &arguments)
}

#[tokio::test]
#[ignore = "no test, but a program that the test above starts"]
async fn worker() {
    let arguments: Vec<_> = std::env::args().collect();
    let [_, _, _, _, _, name, peers] = &arguments[..] else { return };
    let notes = Arc::new(File::options().create(true).append(true).open(NOTES).unwrap());
    let is_broken = name == "worker-0";
    let run = move |shard| work(shard, notes.clone(), is_broken);
    let options = GroupOptions::new(name).shards(SHARDS).lease(LEASE).run(run);
    let join = async || {
        let peers = peers.split(',').map(|peer| peer.parse().unwrap()).collect();
        Arc::new(Client::connect(peers, ClientConfig::default()).await?)
            .group("torture", options.clone())
            .await
    };
    let group = loop {
        match join().await {
            Ok(group) => break group,
            Err(_) => tokio::time::sleep(COUNT_EVERY).await,
        }
    };
    tokio::signal::ctrl_c().await.unwrap();
    group.leave().await;
}

async fn work(shard: Shard, notes: Arc<File>, is_broken: bool) -> Result<(), TransactError> {
    if is_broken && shard.number().is_multiple_of(2) {
        return Err(ClientError::Refused("this worker is broken".into()).into());
    }
    let note = |kind: &str, number: u64| {
        (&*notes)
            .write_all(format!("{kind} {} {number} {}\n", shard.number(), shard.token()).as_bytes())
            .unwrap();
    };
    let holding = async {
        loop {
            // The time comes first, because the process may be paused at any point.
            let time = clock_gettime(ClockId::Monotonic);
            if shard.is_held() {
                note("held", time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64);
            }
            tokio::time::sleep(NOTE_EVERY).await;
        }
    };
    let counting = async {
        let found = shard.get("count").await?;
        let mut count: u64 = found.map_or(0, |found| str::from_utf8(&found.value).unwrap().parse().unwrap());
        note("loaded", count);
        loop {
            let is_last = tokio::time::timeout(COUNT_EVERY, shard.ending()).await.is_ok();
            count += 1;
            if let Err(error) = shard.put("count", count.to_string()).await {
                if shard.is_held() {
                    note("unsaved", count);
                }
                return Err(error);
            }
            note("counted", count);
            if is_last {
                note("handed", count);
                return Ok(());
            }
        }
    };
    tokio::select! {
        never = holding => never,
        result = counting => result,
    }
}
