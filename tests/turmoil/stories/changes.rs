//! Several starts, joins and leaves at the same time.

use crate::rig::{Rig, setup, story, until_true};
use check::key::Key;
use futures_util::future::{join, join_all};
use std::cell::{Cell, RefCell};
use std::time::Duration;
use thrifty::client::{ClientConfig, ClientError};
use thrifty::core::ring::layout::Phase;
use thrifty::location::Departure;
use tokio::time::{Instant, sleep};

/// The keys of the load: enough to have some in segments of every owner.
const KEYS: usize = 60;

/// Each writes its own keys in turn, and reads each meanwhile.
const WORKERS: usize = 6;

/// Repeats a request like the tools, for five seconds.
async fn insist<T>(request: impl AsyncFn() -> Result<T, ClientError>) -> T {
    let latest = Instant::now() + Duration::from_secs(5);
    loop {
        match request().await {
            Ok(done) => return done,
            Err(error) => assert!(Instant::now() < latest, "{error}"),
        }
        sleep(Duration::from_millis(20)).await;
    }
}

/// Changes a ring of three under load. The change returns the members that the ring must have in the end.
fn change_under_load(change: impl AsyncFnOnce(&Rig) -> Vec<usize> + 'static) {
    story(async |rig| {
        let config = ClientConfig { timeout: Duration::from_secs(2), ..ClientConfig::default() };
        let (client, has_ended) = (rig.client_with(&rig.ring_of(3).await, config).await, Cell::new(false));
        let (known, in_transition) =
            (RefCell::new(Vec::from_iter((0..KEYS).map(|_| Key::default()))), Cell::new(0));
        let write = async |key: usize| {
            let (write, begun) = known.borrow_mut()[key].writes(false);
            let version = client.put(key.to_string(), write.number.to_string()).await?.version;
            known.borrow_mut()[key].acknowledged(write, begun, Some(version)).unwrap();
            in_transition
                .set(in_transition.get() + u32::from(rig.node(1).layout().unwrap().phase != Phase::Stable));
            Ok(())
        };
        let read = async |key: usize| {
            let begun = known.borrow_mut()[key].begins();
            let found = client.get(key.to_string()).await?;
            let known = &mut known.borrow_mut()[key];
            match found {
                Some(it) => {
                    known.found(str::from_utf8(&it.value).unwrap().parse().unwrap(), it.version, None, begun)
                }
                None => known.read(None, begun),
            }
            .unwrap();
            Ok(())
        };
        let work = async |first: usize| {
            for key in (first..KEYS).step_by(WORKERS).cycle().take_while(|_| !has_ended.get()) {
                join(insist(async || write(key).await), insist(async || read(key).await)).await;
            }
        };
        let changes = async {
            sleep(Duration::from_millis(200)).await;
            let members = change(rig).await;
            rig.settled(&members).await;
            has_ended.set(true);
            rig.node(members[0]).layout().unwrap()
        };
        let (_, layout) = join(join_all((0..WORKERS).map(work)), changes).await;
        join_all((0..KEYS).map(async |key| insist(async || read(key).await).await)).await;
        assert!(in_transition.get() > 0, "no write has met the change");
        let shares = layout.shares();
        assert!(
            layout.short() == 0 && shares.iter().max().unwrap() - shares.iter().min().unwrap() <= 1,
            "{shares:?}"
        );
    });
}

#[test]
fn two_nodes_join_at_once() {
    change_under_load(async |rig| vec![0, 1, 2, rig.start(setup(&[2])).await, rig.start(setup(&[0])).await]);
}

#[test]
fn one_node_joins_while_another_leaves() {
    change_under_load(async |rig| {
        rig.leave(0);
        let joiner = rig.start(setup(&[1])).await;
        assert_eq!(rig.ended(0).await, Departure::Left);
        vec![1, 2, joiner]
    });
}

#[test]
#[ignore = "gate"]
fn node_that_leaves_during_a_join_leaves_after_it() {
    change_under_load(async |rig| {
        let joiner = rig.start(setup(&[1])).await;
        let changes =
            || rig.node(1).layout().is_some_and(|it| it.members.len() == 4 || it.phase != Phase::Stable);
        until_true("the ring begins to change", changes).await;
        rig.leave(0);
        assert_eq!(rig.ended(0).await, Departure::Left);
        vec![1, 2, joiner]
    });
}

#[test]
#[ignore = "gate"]
fn nodes_that_name_each_other_in_a_circle_or_chain_form_one_ring() {
    // Which hosts each host knows. In a circle, several nodes can be lower than their neighbours.
    let told: [&[&[usize]]; 4] = [
        &[&[2], &[3], &[1], &[0]],
        &[&[1], &[2], &[]],
        &[&[2], &[0], &[1], &[4], &[3, 0]],
        &[&[2], &[2], &[]],
    ];
    for (told, is_reversed) in told.into_iter().flat_map(|told| [(told, false), (told, true)]) {
        story(async move |rig| {
            let mut hosts = Vec::new();
            for peers in told {
                let mut seeker = setup(peers);
                seeker.config.bootstrap = false;
                hosts.push(rig.start(seeker).await);
                rig.crash(hosts.len() - 1).await;
            }
            if is_reversed {
                hosts.reverse();
            }
            for host in &hosts {
                rig.restart(*host).await;
            }
            rig.settled(&hosts).await;
        });
    }
}
