//! Each kind of greedy client meets a modest one, on a node with 1 GiB in a ring of three.
//!
//! The modest client must get no error, no node may exceed its memory, and `thrifty_request_memory_bytes` must be true.
//! The long suite runs a few rows of the table, and `just greedy` all of them.

mod loads;
mod modest;

use crate::rig::http::metrics;
use crate::rig::redis::connect;
use crate::rig::{Node, Rig, Signal, addresses, files, until};
use futures_util::future::join_all;
use loads::{Load, Origin, Size, Work, store_collections};
use modest::{Modest, Use};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

const LIMIT_MIB: u64 = 1024;

/// What a node may use beside the memory that it counts: the rest of its limit.
const UNCOUNTED_MIB: u64 = LIMIT_MIB - 640;

/// What a node may add to its uncounted memory while it keeps messages for a member that hangs.
const KEPT_MESSAGES_MIB: u64 = 128;

/// The next row waits until each node uses no more than this. The allocator keeps freed memory for seconds, which would
/// count against that row.
const IDLE_MIB: u64 = 300;

/// The cache of pages counts as memory for requests, and stays filled.
const PAGE_CACHE_MIB: u64 = 80;

/// A row lasts for at least this long, and until the modest client has done each thing so often.
const LEAST_TIME: Duration = Duration::from_secs(4);
const LEAST_USES: u32 = 3;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(50);

/// The peaks of one node during a row, in MiB.
#[derive(Clone, Copy, Default, Debug)]
struct Peaks {
    used: u64,
    counted: u64,
}

/// The memory of a node that the kernel can't take back, in MiB.
fn used(node: &Node<'_>) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
    let kib = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    kib.trim().trim_end_matches(" kB").parse::<u64>().unwrap() >> 10
}

fn counted(node: &Node<'_>) -> u64 {
    let metrics = metrics(node);
    (metrics["thrifty_request_memory_bytes"] + metrics["thrifty_watch_memory_bytes"]) as u64 >> 20
}

/// The number of connections of Redis that a node has from the addresses of loads.
fn greedy_connections(node: &Node<'_>) -> usize {
    connect(node).say("CLIENT LIST").matches(" addr=127.0.1.").count()
}

/// Uses a feature for the time of a row. Returns the longest time that this took, or the first error.
async fn keep_using(modest: Modest, what: Use, received: Arc<AtomicU64>) -> Result<Duration, String> {
    let (begun, mut uses, mut slowest) = (Instant::now(), 0, Duration::ZERO);
    while uses < LEAST_USES || begun.elapsed() < LEAST_TIME {
        tokio::time::sleep(PAUSE).await;
        let sent = Instant::now();
        modest.make(what).await.map_err(|status| format!("{what:?}: {}", status.message()))?;
        slowest = slowest.max(sent.elapsed());
        uses += u32::from(received.load(Ordering::Relaxed) > 0 || begun.elapsed() > LEAST_TIME);
    }
    Ok(slowest)
}

/// Runs one row, and returns what went wrong.
fn run_row(rig: &Rig, nodes: &[Node<'_>], modest: &Modest, load: Load) -> Vec<String> {
    let mut modest = modest.clone();
    // Pub/sub has fixed timeouts, so it can't be used on nodes that need longer ones.
    let mut all_uses = Vec::from_iter(
        Use::ALL.into_iter().filter(|it| !matches!(it, Use::Message) || modest.timeout == DEFAULT_TIMEOUT),
    );
    all_uses.retain(|what| !matches!(what, Use::Collections) || load.uses_collections());
    let subscribers = load.subscribers(nodes);
    let mut running = nodes;
    let mut uncounted_mib = UNCOUNTED_MIB;
    if load.has_hanging_member() {
        running = &nodes[..2];
        nodes[2].signal(Signal::STOP);
        // The other uses may wait for that member.
        all_uses.retain(|what| matches!(what, Use::Get | Use::Message));
        uncounted_mib = uncounted_mib.min(running.iter().map(used).max().unwrap() + KEPT_MESSAGES_MIB);
    }
    if load.1 == Origin::ManyAddresses {
        // These are 200 clients with the same rights. A turn comes after 200 of their requests, of up to a megabyte each.
        modest.timeout *= 5;
    }
    // The modest client has the runtime of the rig to itself.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let received = Arc::new(AtomicU64::new(0));
    let greedy = runtime.block_on(async { load.start(nodes[0].address().parse().unwrap(), &received) });
    let uses = all_uses.iter().map(|what| keep_using(modest.clone(), *what, received.clone()));
    let (uses, mut peaks) = (rig.runtime().spawn(join_all(uses)), vec![Peaks::default(); running.len()]);
    until("the modest client has finished", || {
        for (node, peaks) in running.iter().zip(&mut peaks) {
            *peaks = Peaks { counted: peaks.counted.max(counted(node)), used: peaks.used.max(used(node)) };
        }
        uses.is_finished().then_some(())
    });
    drop((greedy, runtime, subscribers));
    let mut losses = Vec::new();
    if load.has_hanging_member() {
        nodes[2].signal(Signal::CONT);
        rig.settled(nodes);
    } else {
        losses.extend(modest.losses());
    }
    let stopped = Instant::now();
    // Their commands may run until the node notices that they have gone, and would count against the next row.
    until(format!("the connections of {load:?} have ended"), || {
        let open = greedy_connections(&nodes[0]);
        (open == 0).ok_or(open)
    });
    load.wait_for_scripts(&nodes[0]);
    let cached = if load.uses_collections() { PAGE_CACHE_MIB } else { 0 };
    until(format!("the memory of {load:?} is free"), || {
        let now = Vec::from_iter(nodes.iter().map(|node| Peaks { used: used(node), counted: counted(node) }));
        now.iter().all(|it| it.counted <= cached && it.used <= IDLE_MIB).ok_or(now)
    });

    let uses = rig.wait(uses).unwrap();
    let slowest = uses.iter().zip(all_uses).filter_map(|(took, what)| Some((*took.as_ref().ok()?, what)));
    println!(
        "{load:?}: got {} bytes; slowest {:.1?}; free after {:.1?}; {peaks:?}",
        received.load(Ordering::Relaxed),
        slowest.max_by_key(|(took, _)| *took),
        stopped.elapsed()
    );
    let excessive = peaks.iter().filter(|it| it.used > LIMIT_MIB.min(it.counted + uncounted_mib));
    let faults = uses.into_iter().filter_map(Result::err).chain(losses);
    faults.chain(excessive.map(|it| format!("{it:?}"))).map(|fault| format!("{load:?}: {fault}")).collect()
}

/// The modest client has this `timeout`. Either all loads use collections, or none does.
fn run(timeout: Duration, loads: impl IntoIterator<Item = Load>) {
    let mut loads = loads.into_iter().peekable();
    let Some(uses_collections) = loads.peek().map(|load| load.uses_collections()) else { return };
    files(500);
    let rig = Rig::new();
    let Some(nodes) = rig.ring_with_memory(3, LIMIT_MIB) else { return };
    let client = rig.client(&addresses(&nodes));
    for size in [Size::Small, Size::Large] {
        (0..size.count()).for_each(|at| _ = rig.wait(client.put(size.key(at), size.value())).unwrap());
    }
    if uses_collections {
        store_collections(&nodes[0]);
        Modest::store_collections(&nodes[0]);
    }
    let modest = rig.wait(Modest::start(client, &nodes, Size::Large.value().into(), timeout));
    let began = Instant::now();
    let faults = Vec::from_iter(loads.flat_map(|load| run_row(&rig, &nodes, &modest, load)));
    assert!(faults.is_empty(), "{faults:#?}");
    let logged = nodes[0].stderr().matches("of messages unread").count() as u64;
    assert!(logged <= 1 + began.elapsed().as_secs() / 10, "the log names {logged} slow subscribers");
}

#[test]
fn some_greedy_clients_hurt_nobody() {
    // These nodes are not optimized, and share their processors with other tests.
    run(
        10 * DEFAULT_TIMEOUT,
        [
            Load(Work::Puts, Origin::ManyConnections, Size::Large),
            Load(Work::TransactionsOnOneKey, Origin::ManyAddresses, Size::Small),
            Load(Work::OrderedListings, Origin::ManyConnections, Size::Large),
            Load(Work::UnreadReplies, Origin::ManyConnections, Size::Large),
            Load(Work::AbandonedRequests, Origin::ManyConnections, Size::Large),
            Load(Work::AfterSmallValues, Origin::OneConnection, Size::Large),
            Load(Work::UnreadMessages, Origin::ManyConnections, Size::Large),
            Load(Work::ListedChannels, Origin::ManyConnections, Size::Small),
            Load(Work::KeptMessages, Origin::OneConnection, Size::Small),
        ],
    );
}

/// Its clients keep two processors busy. With other stories beside them, the nodes miss their timeouts.
#[test]
#[ignore = "long"]
fn some_greedy_readers_of_collections_hurt_nobody() {
    // A node that is not optimized can't even parse the commands of a large load of long reads.
    let works = [(Work::LargeFields, Size::Large), (Work::LongReads, Size::Small)];
    run(10 * DEFAULT_TIMEOUT, works.map(|(work, size)| Load(work, Origin::ManyConnections, size)));
}

/// `THRIFTY_GREEDY_WITH` has words that a row must contain.
#[test]
#[ignore = "takes a quarter of an hour; `just greedy` runs it"]
fn no_greedy_client_hurts_anybody() {
    let words = std::env::var("THRIFTY_GREEDY_WITH").unwrap_or_default();
    let is_chosen = |load: &Load| words.split_whitespace().all(|word| format!("{load:?}").contains(word));
    run(DEFAULT_TIMEOUT, Load::on_strings().filter(is_chosen));
    run(DEFAULT_TIMEOUT, Load::on_collections().filter(is_chosen));
}
