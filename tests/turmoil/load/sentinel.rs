//! A client of Sentinel at each node. It asks for its masters once, and then only follows the switches.
//!
//! When the faults are over, all nodes have to name the same master, and that has to serve. Each client has to know it,
//! too. Otherwise its node has changed its mind without an announcement.

use crate::redis::{Reply, Subscriber, as_master, master, try_ask, try_connect};
use crate::ring::{Ring, name};
use futures_util::future::join_all;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The counters that a long run must raise.
pub(super) const WANTED: [&str; 1] = [SWITCHES];
const SWITCHES: &str = "Sentinel: switches";

/// A name that all nodes list, and one that they know only from their clients.
const NAMES: [&str; 2] = ["mymaster", "app"];

/// The time between two pings of a client, and between two attempts to connect.
const PING_INTERVAL: Duration = Duration::from_millis(500);

/// How long the nodes of a settled ring may take to agree. After a minute they would, by forgetting all failures.
const AGREE_TIMEOUT: Duration = Duration::from_secs(20);

/// The master of each name, as one client knows it. It is empty while the client is not connected.
type Masters = RefCell<BTreeMap<String, String>>;

/// Runs until the faults are over, and the nodes agree.
pub(super) async fn run(ring: Rc<Ring>) {
    let clients = vec![Masters::default(); ring.len()];
    let following = join_all(clients.iter().enumerate().map(|(host, masters)| follow(&ring, host, masters)));
    tokio::select! {
        _ = following => unreachable!("the clients never end"),
        () = await_agreement(&ring, &clients) => {}
    }
}

async fn follow(ring: &Ring, host: usize, masters: &Masters) {
    loop {
        let _disconnected = follow_connection(ring, host, masters).await;
        masters.borrow_mut().clear();
        sleep(PING_INTERVAL).await;
    }
}

async fn follow_connection(ring: &Ring, host: usize, masters: &Masters) -> io::Result<()> {
    // The subscription comes first, so that no switch falls between it and the answers.
    let mut subscriber = Subscriber::open(host, "+switch-master").await?;
    for name in NAMES {
        let master = master(host, name).await?;
        masters.borrow_mut().insert(name.into(), master);
    }
    let switch = |event: &str| {
        ring.tell(format_args!("{} announces the switch {event}", name(host)));
        ring.count(SWITCHES);
        let [name, _, _, new_host, new_port] = event.split(' ').collect::<Vec<_>>()[..] else {
            return ring.fail(format!("{event:?} is no switch"));
        };
        masters.borrow_mut().insert(name.into(), format!("{new_host} {new_port}"));
    };
    loop {
        subscriber.catch_up(switch).await?;
        sleep(PING_INTERVAL).await;
    }
}

async fn await_agreement(ring: &Ring, clients: &[Masters]) {
    while !ring.over.get() {
        sleep(PING_INTERVAL).await;
    }
    let deadline = Instant::now() + AGREE_TIMEOUT;
    for name in NAMES {
        while let Err(why) = check_agreement(name, clients).await {
            if Instant::now() > deadline {
                return ring.fail(format!("a settled ring has no common master {name}: {why}"));
            }
            sleep(PING_INTERVAL).await;
        }
    }
}

async fn check_agreement(name: &str, clients: &[Masters]) -> io::Result<()> {
    let mut named = Vec::new();
    for host in 0..clients.len() {
        named.push(master(host, name).await?);
    }
    let known =
        Vec::from_iter(clients.iter().map(|masters| masters.borrow().get(name).cloned().unwrap_or_default()));
    let is_common = |host: &usize| named.iter().chain(&known).all(|master| *master == as_master(*host));
    let Some(common) = (0..clients.len()).find(is_common) else {
        return Err(io::Error::other(format!("the nodes name {named:?}, and their clients know {known:?}")));
    };
    match try_ask(&mut try_connect(common).await?, &["EXISTS", name]).await? {
        Reply::Integer(0) => Ok(()),
        other => Err(io::Error::other(format!("the master answers {other:?}"))),
    }
}
