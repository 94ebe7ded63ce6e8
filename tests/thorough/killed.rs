//! The death of one node of three costs a client no request. `just killed` measures how long requests wait.

use crate::rig::{Rig, addresses, until};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use thrifty::client::{Client, ClientError};

/// The number of tasks that send requests: enough that the node dies in the middle of some.
const CALLERS: usize = 24;

/// The number of counters. Several callers share each.
const COUNTERS: usize = 8;

/// The rounds that each caller completes before the kill, and again after the ring has noticed it.
const ROUNDS: u64 = 20;

fn counter(caller: usize) -> String {
    format!("counter/{}", caller % COUNTERS)
}

/// What the test and its callers share.
struct Load {
    client: Client,
    /// The rounds that each caller has completed.
    rounds: [AtomicU64; CALLERS],
    stop: AtomicBool,
}

impl Load {
    /// Sends rounds of a put, a get and an increment, until the load stops or a request fails.
    async fn call(self: Arc<Self>, caller: usize) -> Result<(), ClientError> {
        let key = format!("value/{caller}");
        while !self.stop.load(Ordering::Relaxed) {
            let value = self.rounds_of(caller).to_string();
            self.client.put(key.clone(), value.clone()).await?;
            assert_eq!(self.client.get(key.clone()).await?.unwrap().value, value);
            self.client.increment(counter(caller), 1, None).await?;
            self.rounds[caller].fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }

    fn rounds_of(&self, caller: usize) -> u64 {
        self.rounds[caller].load(Ordering::Relaxed)
    }
}

#[test]
fn no_request_fails_when_one_of_three_nodes_is_killed() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    let addresses = addresses(&nodes);
    let client = rig.client(&addresses);
    // A client can repeat a write only after a reply has told it the ring's clock.
    rig.wait(client.put("first", "write")).unwrap();
    let load = Arc::new(Load { client, rounds: Default::default(), stop: AtomicBool::new(false) });
    let callers: Vec<_> = (0..CALLERS).map(|caller| rig.runtime().spawn(load.clone().call(caller))).collect();
    let goes_on = || {
        let wanted: Vec<_> = (0..CALLERS).map(|caller| load.rounds_of(caller) + ROUNDS).collect();
        for (caller, task) in callers.iter().enumerate() {
            let is_there = || load.rounds_of(caller) >= wanted[caller] || task.is_finished();
            until("requests end", || is_there().then_some(()));
        }
    };

    goes_on();
    // The client knows this node best, so it must also look for other nodes.
    nodes[0].kill();
    rig.sees_down(&addresses[1], &addresses[0]);
    goes_on();

    load.stop.store(true, Ordering::Relaxed);
    let errors: Vec<_> = callers.into_iter().filter_map(|task| rig.wait(task).unwrap().err()).collect();
    assert!(errors.is_empty(), "{errors:#?}");
    for first in 0..COUNTERS {
        let acknowledged: u64 = (first..CALLERS).step_by(COUNTERS).map(|caller| load.rounds_of(caller)).sum();
        let sum = rig.wait(load.client.get(counter(first))).unwrap().unwrap().value;
        assert_eq!(sum, acknowledged.to_string(), "{}", counter(first));
    }
}
