//! A publisher that is faster than one of the nodes.

use super::clients::Clients;
use super::first_failure;
use super::script::{Script, Trouble};
use crate::cluster::Cluster;
use crate::env::{Index, MS, Micros, SECOND};
use bytes::Bytes;

const PUBLISHER: Index = 0;
const SLOW: Index = 1;

/// All subscriptions are confirmed by then.
const BEGIN: Micros = 2 * SECOND;

static PAYLOAD: [u8; 8 << 10] = [0; 8 << 10];

/// What the slow node is like, and what must hold beside it. No subscriber of a running node may lose a message.
#[derive(Clone, Copy, Debug)]
struct Scene {
    time_per_kib: Micros,
    /// A fault from the start of the burst on, and how long it lasts.
    fault: Option<(Trouble, Micros)>,
    has_subscriber: bool,
    mib: usize,
    /// The longest time until the last reply.
    max_time: Micros,
    /// The longest time from a reply until the slow node has that message.
    max_lag: Micros,
}

const BUSY: Scene = Scene {
    time_per_kib: MS,
    fault: None,
    has_subscriber: true,
    mib: 8,
    max_time: 12 * SECOND,
    max_lag: SECOND,
};

const DISTANT: Scene = Scene {
    time_per_kib: 0,
    fault: Some((Trouble::Distant(300 * MS), 60 * SECOND)),
    max_lag: 3 * SECOND,
    ..BUSY
};

const SCENES: [Scene; 6] = [
    BUSY,
    // A push of the usual size would time out.
    Scene { time_per_kib: 10 * MS, mib: 2, max_time: 40 * SECOND, max_lag: 15 * SECOND, ..BUSY },
    // It falls behind by more than it can take within the timeout of a message.
    Scene { fault: Some((Trouble::Paused, SECOND)), max_lag: 10 * SECOND, ..BUSY },
    Scene { mib: 40, max_time: 16 * SECOND, ..DISTANT },
    Scene { has_subscriber: false, max_time: SECOND, ..DISTANT },
    // It hangs, and the burst is over before its push times out.
    Scene { fault: Some((Trouble::Dead, 60 * SECOND)), max_time: 1_800 * MS, ..BUSY },
];

pub(super) fn run(seed: u64) -> Result<(), String> {
    let scene = SCENES[seed as usize % SCENES.len()];
    run_scene(scene, seed).map_err(|why| format!("{why}; {scene:?}"))
}

fn run_scene(scene: Scene, seed: u64) -> Result<(), String> {
    let mut cluster = Cluster::for_script(seed, 3 + (seed / 6 % 3) as usize);
    let subscribe_at = if scene.has_subscriber { u32::MAX } else { !(1 << SLOW) };
    cluster.start_redis(Clients { subscribe_at, ..Clients::default() });
    cluster.redis_mut().time_per_kib.insert(SLOW, scene.time_per_kib);
    let mut script = Script::default();
    if let Some((trouble, lasts)) = scene.fault {
        script.add(SLOW, trouble, BEGIN..BEGIN + lasts);
    }
    script.run_to(&mut cluster, BEGIN + MS)?;
    let count = (scene.mib << 20) / PAYLOAD.len();
    cluster.with_redis_node(PUBLISHER, |node, clients, _, env| {
        for _ in 0..count {
            clients.publish(node, 0, Bytes::from_static(&PAYLOAD), env.now);
        }
        true
    });
    script.run_to(&mut cluster, BEGIN + scene.max_time + scene.max_lag)?;

    let redis = cluster.redis();
    let mut replied_at = Vec::new();
    for message in &redis.clients.published {
        match message.reply {
            Some(reply) if reply.result.is_ok() && reply.at <= BEGIN + scene.max_time => {
                replied_at.push(reply.at)
            }
            reply => return Err(format!("message {} of {count} got {reply:?}", replied_at.len())),
        }
    }
    for (index, node) in redis.nodes.iter().filter(|(index, _)| subscribe_at >> **index & 1 != 0) {
        let [subscriber] = &node.subscribers.all[..] else {
            return Err(format!("{index} has lost its subscriber"));
        };
        if !subscriber.got.iter().map(|(number, _)| *number).eq(0..count) {
            return Err(format!("{index} has got {} of {count} messages", subscriber.got.len()));
        }
        let lag = subscriber.got.iter().map(|(number, at)| at.saturating_sub(replied_at[*number])).max();
        if lag > Some(scene.max_lag) {
            return Err(format!("the publisher is {lag:?} µs ahead of {index}"));
        }
    }
    Ok(())
}

#[test]
fn a_burst_slows_its_publisher_and_disconnects_nobody() {
    assert_eq!(first_failure(run, (crate::seeds() / 5).max(SCENES.len() as u64)), None);
}
