//! The links between the machines, and the time that a transaction takes on them.
//!
//! The costs are those of `thrifty_core::transaction` in a ring of three. Each request goes to the coordinator of its
//! key, which then waits for its nearest other node.

use crate::world::{NODES, SECOND, Time};

/// The machine of all workers. The nodes have the numbers below it.
pub(crate) const WORKERS: usize = NODES;

/// A round of a transaction has so many keys in flight, and about so many more in each further round trip. With 200 ms
/// between nodes, real transactions of 66, 130 and 258 keys take 0.1, 0.3 and 0.6 s longer than small ones.
const FIRST_KEYS: usize = 64;
const FURTHER_KEYS: usize = 100;

/// The link between two machines. The default has no delay and no limits.
#[derive(Clone, Copy, Default)]
pub(crate) struct Link {
    pub(crate) round_trip: Time,
    pub(crate) bytes_per_second: Option<u64>,
    /// It drops messages of more bytes, as with a wrong MTU.
    pub(crate) largest: Option<usize>,
}

impl Link {
    pub(crate) fn of(round_trip: Time) -> Self {
        Link { round_trip, ..Link::default() }
    }
}

/// The times of a transaction, from when it has reached the key of the leases. [`NEVER`] stands for a lost message.
pub(crate) struct Cost {
    /// Until that key is read or locked.
    pub(crate) first_round: Time,
    /// Until the transaction has taken effect.
    pub(crate) all_rounds: Time,
    /// How long other transactions wait for the key after that, while its intent is replaced.
    pub(crate) finish: Time,
}

/// Longer than any timeout.
const NEVER: Time = 3600 * SECOND;

#[derive(Default)]
pub(crate) struct Network {
    links: [[Link; NODES + 1]; NODES + 1],
    /// The node that coordinates the key of the leases.
    pub(crate) coordinator: usize,
}

impl Network {
    pub(crate) fn set(&mut self, a: usize, b: usize, link: Link) {
        if a != b {
            (self.links[a][b], self.links[b][a]) = (link, link);
        }
    }

    /// Sets all links of one machine.
    pub(crate) fn set_machine(&mut self, machine: usize, link: Link) {
        (0..=NODES).for_each(|other| self.set(machine, other, link));
    }

    pub(crate) fn set_all(&mut self, link: Link) {
        (0..NODES).for_each(|node| self.set_machine(node, link));
    }

    /// How long a message takes; `None` if it is dropped.
    pub(crate) fn carry(&self, from: usize, to: usize, bytes: usize) -> Option<Time> {
        let Link { round_trip, bytes_per_second, largest } = self.links[from][to];
        let sending = bytes_per_second.map_or(0, |rate| bytes as Time * SECOND / rate);
        largest.is_none_or(|largest| bytes <= largest).then_some(round_trip / 2 + sending)
    }

    /// The time of a small message between a node and the coordinator of the leases.
    pub(crate) fn forward(&self, node: usize) -> Time {
        self.links[node][self.coordinator].round_trip / 2
    }

    /// The time of a read. Several keys are read twice.
    pub(crate) fn read(&self, node: usize, keys: usize, bytes: usize) -> Time {
        self.quorum(node, bytes) * keys.min(2) as Time
    }

    /// The cost of a write that this node leads, by its keys and bytes.
    pub(crate) fn write(&self, node: usize, keys: usize, bytes: usize) -> Cost {
        let round = |at: usize, bytes| self.exchange(node, at, bytes) + self.quorum(at, bytes);
        let first_round = self.quorum(self.coordinator, 0);
        if keys == 1 {
            let all_rounds = first_round + round(self.coordinator, bytes);
            return Cost { first_round, all_rounds, finish: 0 };
        }
        // All nodes coordinate some of the keys. The leader coordinates the decision, which is one more key.
        let slowest = |bytes| (0..NODES).map(|at| round(at, bytes)).max().unwrap();
        let further = (keys + 1).saturating_sub(FIRST_KEYS).div_ceil(FURTHER_KEYS) as Time * slowest(0) / 2;
        let rounds = slowest(0) + slowest(bytes) + 2 * further + self.quorum(node, 0);
        // The leader also waits for the renewal of its holds, for half a round trip on average.
        let all_rounds = (rounds + self.quorum(node, 0) / 2).saturating_sub(2 * self.forward(node));
        Cost { first_round, all_rounds, finish: 2 * self.forward(node) + first_round }
    }

    /// The time of a message and its small reply.
    fn exchange(&self, from: usize, to: usize, bytes: usize) -> Time {
        self.carry(from, to, bytes).map_or(NEVER, |time| time + self.links[to][from].round_trip / 2)
    }

    fn quorum(&self, node: usize, bytes: usize) -> Time {
        (0..NODES)
            .filter(|other| *other != node)
            .map(|other| self.exchange(node, other, bytes))
            .min()
            .unwrap()
    }
}
