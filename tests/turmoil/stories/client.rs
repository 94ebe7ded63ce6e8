//! What the Rust client does in the background, and how long its callers wait.

use crate::rig::{Rig, setup, silent, story, until_true};
use crate::ring::{CLIENT, LATENCY, Program, address, name};
use futures_util::future::{join, join_all};
use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;
use thrifty::client::{Client, ClientConfig, ClientError, Done, Item, PutOptions, ScanOptions};
use thrifty::core::request::change::Condition;
use thrifty::wire::location::GetLayoutRequest;
use thrifty::wire::store::ScanRequest;
use tokio::time::{Instant, sleep, timeout};

/// The longest that a caller may wait when its node fails.
const FAILOVER: Duration = Duration::from_millis(350);

fn within(ms: u64) -> ClientConfig {
    ClientConfig { timeout: Duration::from_millis(ms), ..ClientConfig::default() }
}

async fn count_keys(client: &Client) -> usize {
    let (mut scan, mut count) = (client.scan(ScanOptions::default()), 0);
    while scan.next().await.transpose().unwrap().is_some() {
        count += 1;
    }
    count
}

#[test]
fn client_fetches_newer_layouts_in_the_background() {
    story(async |rig| {
        rig.ring_of(1).await;
        // The client asks this address for layouts first, and never gets a reply.
        let client = rig.client(&[rig.start(silent()).await, 0]).await;
        let before = client.layout().epoch;
        rig.settled(&[0, rig.start(setup(&[0])).await]).await;
        client.put("a", "apple").await.unwrap();
        assert_eq!(client.layout().epoch, before, "the request did not wait for the layout");
        until_true("the client learns the layout", || client.layout().epoch > before).await;
    });
}

#[test]
fn request_ends_in_time_if_no_layout_can_be_fetched() {
    story(async |rig| {
        let nodes = rig.ring_of(2).await;
        let seeds = [join_all((0..10).map(|_| rig.start(silent()))).await, nodes].concat();
        let client = rig.client_with(&seeds, within(200)).await;
        rig.crash(1).await;
        rig.sees_down(0, 1).await;
        let asked = GetLayoutRequest { have_epoch: u64::MAX, ..Default::default() };
        let told = client.location_at(&address(0)).get_layout(asked).await.unwrap().into_inner();
        assert_eq!(
            (told.layout, told.unresponsive.len()),
            (None, 1),
            "they are listed without a layout, too"
        );
        // The other owner refuses at once. Fetching a layout would take a second for each silent address.
        let began = Instant::now();
        let refused = client.put(rig.keys_of(0).next().unwrap(), "value").await.unwrap_err();
        assert!(began.elapsed() < Duration::from_millis(300), "{:?} for {refused}", began.elapsed());
    });
}

#[test]
fn write_that_reached_no_node_is_reported_as_not_done() {
    story(async |rig| {
        let client = rig.client_with(&rig.ring_of(1).await, within(200)).await;
        rig.crash(0).await;
        let refused = client.put("a", "apple").await.unwrap_err();
        std::assert_matches!(refused, ClientError::Unavailable(_));
    });
}

#[test]
fn requests_go_to_another_node_when_their_connection_breaks() {
    story(async |rig| {
        let client = rig.client(&rig.ring_of(3).await).await;
        let keys: Vec<_> = rig.keys_of(0).take(40).collect();
        join_all(keys.iter().map(|key| client.put(key.clone(), "apple"))).await;
        rig.pause(0);
        let reads = join_all(keys[..20].iter().map(|key| client.get(key.clone())));
        let writes = join_all(keys[20..].iter().map(|key| client.put(key.clone(), "pear")));
        let dies = async {
            sleep(Duration::from_millis(20)).await;
            rig.crash(0).await;
            rig.resume(0);
        };
        let ((reads, writes), ()) = join(join(reads, writes), dies).await;
        reads.into_iter().for_each(|found| assert_eq!(found.unwrap().unwrap().value, "apple"));
        for (key, written) in keys[20..].iter().zip(writes) {
            let found = client.get(key.clone()).await.unwrap().unwrap();
            assert_eq!((found.value, found.version), ("pear".into(), written.unwrap().version));
        }
    });
}

#[test]
fn write_with_fallback_is_not_repeated() {
    story(async |rig| {
        let config = ClientConfig { fallback_to_one: true, ..ClientConfig::default() };
        let client = rig.client_with(&rig.ring_of(3).await, config).await;
        let key = rig.keys_of(0).next().unwrap();
        client.put(key.clone(), "apple").await.unwrap();
        rig.pause(0);
        let dies = async {
            sleep(Duration::from_millis(500)).await;
            rig.crash(0).await;
            rig.resume(0);
        };
        let (written, ()) = join(client.put(key, "pear"), dies).await;
        std::assert_matches!(&written, Err(ClientError::OutcomeUnknown(why)) if why.contains("broke"));
    });
}

/// Increments a key of each node from several callers, while `fault` strikes. Checks that each increment succeeds and
/// counts once, and returns the longest wait.
async fn increments_during(rig: &Rig, fault: impl Future<Output = ()>) -> Duration {
    const CALLERS: usize = 4;
    let client = &rig.client(&[0, 1, 2]).await;
    client.put("first", "has no window").await.unwrap();
    let (end, longest) = (Instant::now() + Duration::from_secs(5), &Cell::new(Duration::ZERO));
    let count = async |host| {
        let key = rig.keys_of(host).next().unwrap();
        let caller = async |_| {
            let mut sums = Vec::new();
            while Instant::now() < end {
                let began = Instant::now();
                sums.push(client.increment(key.clone(), 1, None).await.unwrap());
                longest.set(longest.get().max(began.elapsed()));
                sleep(Duration::from_millis(sums.len() as u64 % 7)).await;
            }
            sums
        };
        let mut sums = join_all((0..CALLERS).map(caller)).await.concat();
        sums.sort_unstable();
        assert_eq!(sums, Vec::from_iter(1..=sums.len() as i64));
        assert_eq!(client.get(key).await.unwrap().unwrap().value, sums.len().to_string());
    };
    let strikes = async {
        sleep(Duration::from_millis(500)).await;
        fault.await;
    };
    join(join_all((0..3).map(count)), strikes).await;
    longest.get()
}

#[test]
fn increments_count_once_when_their_node_is_killed() {
    story(async |rig| {
        rig.ring_of(3).await;
        let longest = increments_during(rig, rig.crash(0)).await;
        assert!(longest < FAILOVER, "{longest:?}");
    });
}

#[test]
#[ignore = "gate"]
fn increments_count_once_when_their_node_hangs_and_wakes_up() {
    story(async |rig| {
        rig.ring_of(3).await;
        let hangs = async {
            rig.pause(0);
            sleep(Duration::from_millis(1_500)).await;
            rig.resume(0);
        };
        let longest = increments_during(rig, hangs).await;
        assert!(longest < FAILOVER, "{longest:?}");
    });
}

#[test]
fn write_whose_answer_is_held_back_gets_its_own_result() {
    story(async |rig| {
        let client = rig.client(&rig.ring_of(3).await).await;
        let key = rig.keys_of(0).next().unwrap();
        let old = client.put(key.clone(), "apple").await.unwrap().version;
        let options = PutOptions { condition: Some(Condition::Version(old)), ..PutOptions::default() };
        let holds = async {
            // The request has arrived by then, and the node needs a round trip to the other owners.
            sleep(2 * LATENCY).await;
            turmoil::hold(name(0), CLIENT);
        };
        let (written, ()) = join(client.put_with(key.clone(), "pear", options), holds).await;
        assert_eq!(client.get(key).await.unwrap().unwrap().version, written.unwrap().version);
    });
}

#[test]
fn write_waits_for_the_only_node() {
    story(async |rig| {
        let client = rig.client(&rig.ring_of(1).await).await;
        client.increment("a", 1, None).await.unwrap();
        rig.pause(0);
        let goes_on = async {
            sleep(Duration::from_millis(600)).await;
            rig.resume(0);
        };
        assert_eq!(join(client.increment("a", 1, None), goes_on).await.0.unwrap(), 2);
    });
}

#[test]
fn write_that_no_repeat_can_decide_has_an_unknown_outcome() {
    story(async |rig| {
        let client = rig.client(&rig.ring_of(3).await).await;
        let key = rig.keys_of(0).next().unwrap();
        client.increment(key.clone(), 1, None).await.unwrap();
        rig.crash(1).await;
        rig.pause(0);
        let ended = client.increment(key, 1, None).await;
        std::assert_matches!(ended, Err(ClientError::OutcomeUnknown(_)));
    });
}

#[test]
fn reads_do_not_wait_long_for_a_node_that_hangs() {
    story(async |rig| {
        let nodes = rig.ring_of(3).await;
        let key = rig.keys_of(0).next().unwrap();
        let (busy, idle) = (rig.client(&nodes).await, rig.client(&nodes).await);
        sleep(Duration::from_secs(2)).await;
        busy.put(key.clone(), "apple").await.unwrap();
        rig.pause(0);
        for client in [&busy, &idle].repeat(3) {
            let began = Instant::now();
            assert_eq!(client.get(key.clone()).await.unwrap().unwrap().value, "apple");
            assert!(began.elapsed() < FAILOVER, "{:?}", began.elapsed());
        }
    });
}

#[test]
fn client_reports_the_nodes_reason_for_a_missing_quorum() {
    story(async |rig| {
        let client = rig.client_with(&rig.ring_of(3).await, within(2_000)).await;
        [1, 2].into_iter().for_each(|host| rig.pause(host));
        let refused = client.get(rig.keys_of(0).next().unwrap()).await.unwrap_err();
        std::assert_matches!(&refused, ClientError::Unavailable(why) if why.contains("too few owners"));
    });
}

#[test]
fn reads_and_scans_go_around_a_node_that_hangs() {
    story(async |rig| {
        let nodes = rig.ring_of(3).await;
        let [client, scans] = [rig.client(&nodes).await, rig.client(&nodes).await];
        // Scans start at the member with the lowest id.
        let hangs = nodes.into_iter().min_by_key(|host| rig.node(*host).me()).unwrap();
        let key = rig.keys_of(hangs).next().unwrap();
        client.put(key.clone(), "apple").await.unwrap();
        rig.pause(hangs);
        let began = Instant::now();
        let (found, count) = join(client.get(key), count_keys(&scans)).await;
        assert_eq!((found.unwrap().unwrap().value, count), ("apple".into(), 1));
        assert!(began.elapsed() < Duration::from_secs(6), "{:?}", began.elapsed());
    });
}

#[test]
fn connecting_waits_for_a_busy_node() {
    story(async |rig| {
        let nodes = rig.ring_of(1).await;
        rig.pause(0);
        let goes_on = async {
            // Longer than a single question may take.
            sleep(Duration::from_millis(2_500)).await;
            rig.resume(0);
        };
        let (client, ()) = join(rig.client_with(&nodes, within(20_000)), goes_on).await;
        assert_eq!(client.layout().members.len(), 1);
    });
}

#[test]
fn client_avoids_another_ring_at_the_address_of_a_member() {
    story(async |rig| {
        let nodes = rig.ring_of(3).await;
        let [client, scans, batches] =
            [rig.client(&nodes).await, rig.client(&nodes).await, rig.client(&nodes).await];
        let (ring, keys) = (client.layout().ring, Vec::from_iter(rig.keys_of(0).take(20)));
        client.put(keys[0].clone(), "old").await.unwrap();
        let mut second_ring = setup(&[]);
        second_ring.config.allow_second_ring = true;
        rig.replace(0, second_ring).await;
        rig.settled(&[0]).await;
        for key in &keys {
            client.put(key.clone(), "new").await.unwrap();
        }
        assert_eq!(rig.records(0), 0, "writes went to the other ring");
        let found = batches.batch(vec![Item::Get(keys[0].clone().into())]).await;
        std::assert_matches!(found[..], [Ok(Done::Got(Some(_)))], "{found:?}");
        // Scans go to the members in turn.
        for _ in &nodes {
            assert_eq!(count_keys(&scans).await, keys.len());
        }
        assert_eq!(client.layout().ring, ring);
    });
}

#[test]
fn client_never_moves_from_a_ring_on_disk() {
    story(async |rig| {
        let client = rig.client(&rig.ring_of(1).await).await;
        rig.replace(0, setup(&[])).await;
        rig.settled(&[0]).await;
        let refused = client.put("a", "apple").await.unwrap_err();
        assert!(refused.to_string().contains("another ring"), "{refused:?}");
    });
}

#[test]
fn client_moves_from_a_ring_in_memory_only_when_that_is_gone() {
    story(async |rig| {
        let nodes = rig.ring_with(2, |setup| setup.program = Program::InMemory).await;
        let (client, impatient) = (rig.client(&nodes).await, rig.client_with(&nodes, within(4_000)).await);
        rig.replace(1, silent()).await;
        rig.replace(0, setup(&[])).await;
        rig.settled(&[0]).await;
        let refused = impatient.get("a").await.unwrap_err();
        std::assert_matches!(refused, ClientError::Unavailable(_));
        rig.crash(1).await;
        client.put("a", "apple").await.unwrap();
        assert_eq!(client.layout().ring, rig.node(0).layout().unwrap().ring);
    });
}

#[test]
#[ignore = "gate"]
fn scan_waits_for_a_slow_reader() {
    story(async |rig| {
        let client = rig.client(&rig.ring_of(3).await).await;
        let put =
            |key: usize| Item::Put(key.to_string().into(), vec![1; 100_000].into(), PutOptions::default());
        assert!(client.batch((0..200).map(put).collect()).await.iter().all(Result::is_ok));
        let mut messages =
            client.store_at(&address(0)).scan(ScanRequest::default()).await.unwrap().into_inner();
        let mut count = messages.message().await.unwrap().unwrap().items.len();
        // This is longer than the timeout of a stretch. The node must wait, because the connection's buffers are full.
        sleep(Duration::from_secs(6)).await;
        while let Some(message) = messages.message().await.unwrap() {
            count += message.items.len();
        }
        assert_eq!(count, 200);
    });
}

#[test]
fn scans_at_once_do_not_wait_in_turn_for_a_hanging_owner() {
    story(async |rig| {
        let client = rig.client(&rig.ring_of(3).await).await;
        client.put("a", "apple").await.unwrap();
        rig.pause(2);
        let list = async |_| {
            let request = ScanRequest { order: Some(Default::default()), ..ScanRequest::default() };
            let mut messages = client.store_at(&address(0)).scan(request).await.unwrap().into_inner();
            let mut count = 0;
            while let Some(message) = messages.message().await.unwrap() {
                count += message.items.len();
            }
            count
        };
        let began = Instant::now();
        assert_eq!(join_all((0..12).map(list)).await, [1; 12]);
        // Each waits for 200 ms. Four at a time would need three times as long.
        assert!(began.elapsed() < Duration::from_millis(600), "{:?}", began.elapsed());
    });
}

#[test]
fn a_lock_has_one_holder_until_it_is_released_or_lost() {
    story(async |rig| {
        let nodes = rig.ring_of(3).await;
        let (one, other) = (Arc::new(rig.client(&nodes).await), Arc::new(rig.client(&nodes).await));
        let ttl = "500ms".parse().unwrap();
        let first = one.lock("job", ttl).await.unwrap();
        // Four times as long as the lock lasts without being renewed.
        let waits = timeout(Duration::from_secs(2), other.lock("job", ttl)).await;
        assert!(waits.is_err() && first.is_held());
        let token = first.token();
        first.release().await;
        let second = other.lock("job", ttl).await.unwrap();
        assert!(second.token() > token);
        one.delete("job").await.unwrap();
        second.lost().await;
        assert!(!second.is_held());
    });
}
