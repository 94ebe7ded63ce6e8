//! A node that was cut off catches up by itself, quickly, and with little more traffic than the data that it missed.
//!
//! `THRIFTY_HEAL_KEYS` sets how many keys are written during the partition (`just heal 100000`). If it is set, ten
//! times as many keys exist before, and the test also enforces the promised time and traffic.
//!
//! The packet filters of the nodes count the traffic that they receive from each other, with headers and gossip.
//! Traffic between the test and the nodes doesn't count.

use crate::rig::{Network, Rig, setting, until};
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use thrifty::client::{Client, ClientConfig};
use tokio::task::JoinHandle;

/// How many keys exist before, for each key written during the partition: in the default run, and when
/// `THRIFTY_HEAL_KEYS` is set.
const BEFORE: [usize; 2] = [2, 10];

/// The size of a value.
const VALUE_BYTES: usize = 100;

/// The number of concurrent writers.
const WRITERS: usize = 128;

/// How long the idle traffic is measured: the interval between two repair rounds, so that each node compares its
/// segments once.
const IDLE: Duration = Duration::from_secs(10);

/// The promised limits for 100,000 keys.
const SOON: Duration = Duration::from_secs(30);
const TIMES_THE_BYTES: f64 = 3.0;

/// Stores this many keys with this prefix. Returns the size of their keys and values in bytes.
fn write(rig: &Rig, client: &Arc<Client>, name: &'static str, count: usize) -> u64 {
    let (next, bytes) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let writer = || {
        let (client, next, bytes) = (client.clone(), next.clone(), bytes.clone());
        rig.runtime().spawn(async move {
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= count {
                    return;
                }
                let key = format!("{name}/{number:08}");
                let value: Vec<u8> = (0..VALUE_BYTES).map(|_| rand::random()).collect();
                bytes.fetch_add(key.len() + value.len(), Ordering::Relaxed);
                // The isolated node refuses writes. A write with an unknown outcome may safely be repeated here.
                while client.put(key.clone(), value.clone()).await.is_err() {}
            }
        })
    };
    let writers: Vec<_> = (0..WRITERS).map(|_| writer()).collect();
    until(format!("{count} keys are written"), || writers.iter().all(JoinHandle::is_finished).then_some(()));
    for writer in writers {
        rig.wait(writer).unwrap();
    }
    bytes.load(Ordering::Relaxed) as u64
}

fn megabytes(bytes: impl Display, text: &str) -> String {
    let bytes: f64 = bytes.to_string().parse().unwrap();
    format!("{:.1} MB {text}", bytes / 1e6)
}

#[test]
fn node_catches_up_after_a_partition() {
    let Some(network) = Network::make(3) else { return };
    let (asked, rig) = (setting("HEAL_KEYS"), Rig::new());
    let keys = asked.unwrap_or(2_000) as usize;
    let keys_before = keys * BEFORE[usize::from(asked.is_some())];
    let places: Vec<String> = (0..3).map(|place| network.address(place)).collect();
    let start = |place: usize, how: &[&str]| {
        let arguments = [&["--insecure"], how].concat();
        rig.node_in(Some(&network.namespace(place)), &place.to_string(), &places[place], &arguments)
    };
    let mut nodes = vec![start(0, &["--bootstrap"])];
    nodes[0].says("listens on");
    nodes.extend([start(1, &["--peer", &places[0]]), start(2, &["--peer", &places[0]])]);
    rig.settled(&nodes);
    let client = Arc::new(rig.client_with(
        &places[..2],
        ClientConfig { timeout: Duration::from_secs(10), ..ClientConfig::default() },
    ));

    write(&rig, &client, "before", keys_before);
    rig.identical(&places[0]);
    let idle = if asked.is_some() { IDLE } else { IDLE / 20 };
    let before = network.heard_bytes();
    std::thread::sleep(idle);
    let idle_per_second = (network.heard_bytes() - before) as f64 / idle.as_secs_f64();

    for other in 0..2 {
        network.cut(2, other);
        network.cut(other, 2);
    }
    (0..2).for_each(|other| {
        rig.sees_down(&places[other], &places[2]);
        rig.sees_down(&places[2], &places[other]);
    });
    let missed = write(&rig, &client, "meanwhile", keys);
    rig.tool("storectl", &["--peer", &places[0], "verify", "--wait", "0.1"]).fails(4, &["different data"]);

    let before = network.heard_bytes();
    network.heal();
    let healed = Instant::now();
    rig.identical(&places[0]);
    let took = healed.elapsed();
    // Late packets count as traffic too.
    rig.settled(&nodes);
    std::thread::sleep(idle / 2);
    let heard = network.heard_bytes() - before;
    let without_idle = heard as f64 - idle_per_second * healed.elapsed().as_secs_f64();
    let ratio = without_idle / missed as f64;

    for (node, place) in nodes.iter().zip(&places) {
        for line in node.stderr().lines().filter(|line| line.contains("caught up")) {
            println!("{place}: {line}");
        }
    }
    println!("{keys} keys of {}, {} others were there before", megabytes(missed, "differed"), keys_before);
    println!("identical {:.1} s after the network was whole", took.as_secs_f64());
    println!(
        "{}, {}: {ratio:.2} times what differed",
        megabytes(heard, "travelled between the nodes"),
        megabytes(without_idle, &format!("without the {:.0} KB/s of idle ones", idle_per_second / 1e3))
    );
    if asked.is_some() {
        assert!(took <= SOON && ratio <= TIMES_THE_BYTES, "{took:?}, {ratio:.2} times");
    }
}
