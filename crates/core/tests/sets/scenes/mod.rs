//! Schedules that chance seldom finds, and what a request or a copy may cost. The checker watches them like any other
//! run.

use crate::clients::{CallId, Ticket, write};
use crate::cluster::{Cluster, Event, GENEROUS, RESEND_MS, reassigned};
use crate::disk::Mounted;
use crate::network::{Filter, Kind};
use bytes::Bytes;
use check::rng::Rng;
use std::time::Duration;
use thrifty_core::log::Health;
use thrifty_core::record::ttl::Ttl;
use thrifty_core::record::{MAX_VALUE_BYTES, Record};
use thrifty_core::replica::engine::Engine;
use thrifty_core::request::change::{Change, Edit};
use thrifty_core::ring::layout::Standing;
use thrifty_core::ring::node::NodeId;
use thrifty_core::ring::token::Segment;
use thrifty_core::sets::{Config, FreeSpace, Input, Operation, Outcome, SetId, Sets, Verdict};
use thrifty_core::testing::ring_of;

/// Makes a test of each scene, and lists them for the search for planted bugs.
macro_rules! scenes {
    ($($scene:ident),* $(,)?) => {
        pub(super) const ALL: &[Scene] = &[$((stringify!($scene), $scene)),*];

        mod tests {
            $(#[test]
            fn $scene() {
                super::$scene();
            })*
        }
    };
}

mod backups;
mod clocks;
mod costs;
mod damage;
mod deferred;
mod delays;
mod faulty;
mod forced;
mod full_disks;
mod last_copy;
mod leaders;
mod repeats;
mod replacements;
mod scans;
mod ties;
mod watches;

/// A scene with its name.
type Scene = (&'static str, fn());

pub(crate) fn all() -> impl Iterator<Item = &'static Scene> {
    [
        costs::ALL,
        clocks::ALL,
        repeats::ALL,
        replacements::ALL,
        delays::ALL,
        damage::ALL,
        deferred::ALL,
        full_disks::ALL,
        scans::ALL,
        watches::ALL,
        backups::ALL,
        last_copy::ALL,
        ties::ALL,
        forced::ALL,
        leaders::ALL,
        faulty::ALL,
    ]
    .into_iter()
    .flatten()
}

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const C: NodeId = NodeId(3);
const D: NodeId = NodeId(4);
const E: NodeId = NodeId(5);

/// A replica that misses a committed entry has to skip.
const UNBUFFERED: Config = Config { max_buffer_bytes: 0, ..GENEROUS };

/// The time that any step of a scene may take.
const LIMIT_MS: u64 = 40 * RESEND_MS;

/// A ring of five nodes with one segment. The first of its owners leads.
fn ring(config: Config, owners: &[NodeId], keys: usize) -> Cluster {
    let layout = reassigned(&ring_of(5, 3, 1), |_| owners.to_vec()).read_new().settled();
    let mut cluster = Cluster::new(config, layout, keys, Rng::new(0));
    cluster.clients.are_scripted = true;
    cluster.prefer(owners[0]);
    cluster.read(owners[0], 0);
    cluster.faults.beliefs.clear();
    cluster.become_idle();
    cluster
}

fn put(value: impl Into<Bytes>) -> Edit {
    Edit::Put { value: value.into(), content_type: String::new(), ttl: None }
}

fn always(edit: Edit) -> Operation {
    write(vec![Change { condition: None, edit }])
}

fn to(node: NodeId, kind: Kind) -> Filter {
    Filter { to: Some(node), kind: Some(kind), ..Filter::default() }
}

impl Cluster {
    fn key(&self, number: usize) -> Vec<Bytes> {
        vec![self.keys[number].clone()]
    }

    fn home(&self) -> SetId {
        self.placement().home(Segment(0)).set.id()
    }

    #[track_caller]
    fn outcome(&mut self, call: CallId) -> Outcome {
        self.until(LIMIT_MS, "a call doesn't end", |cluster| cluster.clients.ended.contains_key(&call));
        self.clients.ended[&call].clone()
    }

    #[track_caller]
    fn write(&mut self, node: NodeId, key: usize, edit: Edit) {
        let call = self.call(node, self.key(key), always(edit));
        assert!(matches!(self.outcome(call), Outcome::Evaluated(Verdict::Written { .. })), "a write fails");
    }

    /// Gives each of these keys this value, in one batch.
    fn fill(&mut self, node: NodeId, keys: std::ops::Range<usize>, value: impl Into<Bytes>) {
        let edit = put(value);
        for call in Vec::from_iter(keys.map(|key| self.call(node, self.key(key), always(edit.clone())))) {
            assert!(
                matches!(self.outcome(call), Outcome::Evaluated(Verdict::Written { .. })),
                "a write fails"
            );
        }
    }

    #[track_caller]
    fn read(&mut self, node: NodeId, key: usize) -> Option<Bytes> {
        self.value(node, key, Operation::Read)
    }

    #[track_caller]
    fn defer(&mut self, node: NodeId, key: usize, edit: Edit) {
        let call = self.call(node, self.key(key), Operation::Defer(edit));
        assert!(matches!(self.outcome(call), Outcome::Deferred(_)), "a write isn't deferred");
    }

    fn isolate(&mut self, node: NodeId) {
        self.network
            .cuts
            .extend(self.members().into_iter().filter(|other| *other != node).map(|other| [node, other]));
    }

    #[track_caller]
    fn value(&mut self, node: NodeId, key: usize, operation: Operation) -> Option<Bytes> {
        let call = self.call(node, self.key(key), operation);
        let Outcome::Read(mut records) = self.outcome(call) else { panic!("a read fails") };
        records.pop().unwrap().and_then(|record| record.value)
    }

    /// Makes all nodes prefer this one, so that it takes over at the next request.
    fn prefer(&mut self, node: NodeId) {
        for believer in self.members() {
            let others = self.members().into_iter().filter(|other| *other != node);
            self.faults.beliefs.extend(others.map(|other| ([believer, other], Health::Distant)));
        }
    }

    /// Cuts a node's power, and starts it again later.
    fn without(&mut self, node: NodeId, meanwhile: impl FnOnce(&mut Cluster)) {
        self.stop(node);
        self.nodes[&node].disk.lose_unsynced();
        self.faults.hanging.remove(&node);
        meanwhile(self);
        self.node(node).start();
    }

    fn move_to(&mut self, owners: &[NodeId]) {
        self.choose(reassigned(self.placement().layout(), |_| owners.to_vec()));
        self.finish_transition(LIMIT_MS);
    }

    /// Begins a transition to these owners, in which these members leave the ring.
    fn begin_dual(&mut self, owners: &[NodeId], leaving: &[NodeId]) {
        let mut dual = reassigned(self.placement().layout(), |_| owners.to_vec());
        for member in dual.members.iter_mut().filter(|member| leaving.contains(&member.id)) {
            member.standing = Standing::Leaving;
        }
        self.choose(dual);
        self.inform_all();
    }

    fn begin_read_new(&mut self) {
        self.choose(self.placement().layout().read_new());
        self.inform_all();
    }

    /// Stops a node, and lets gossip tell the others.
    fn kill(&mut self, node: NodeId) {
        self.stop(node);
        for other in self.nodes.values_mut().filter(|other| other.is_up()) {
            other.inbox.push(Input::Down([node].into()));
        }
    }

    fn sets(&self, node: NodeId) -> &Sets<Mounted, Ticket> {
        self.nodes[&node].sets.as_ref().unwrap()
    }

    fn collect(&mut self) {
        for node in self.nodes.values_mut().filter(|node| node.is_up()) {
            node.inbox.push(Input::Collect { lag: Duration::ZERO });
        }
        self.pass(5 * RESEND_MS);
    }

    fn is_complete(&self, node: NodeId) -> bool {
        self.nodes[&node].sets.as_ref().unwrap().is_complete_on_disk(Segment(0))
    }

    fn rot_value(&mut self, node: NodeId, key: usize) {
        self.rot(node, self.placement().layout().slot(node, Segment(0)).unwrap(), &self.keys[key].clone());
    }

    fn record(&self, node: NodeId, key: usize) -> Option<Record> {
        let slot = self.placement().layout().slot(node, Segment(0)).unwrap();
        self.nodes[&node].disk.engine().get(slot, &self.keys[key]).unwrap()
    }

    fn has_record(&self, node: NodeId, key: usize) -> bool {
        self.record(node, key).is_some()
    }

    fn lacks_space_for(&mut self, node: NodeId, key: usize, edit: Edit) -> bool {
        let call = self.call(node, self.key(key), always(edit));
        self.outcome(call) == Outcome::NoSpace
    }

    /// How often these events happen during an action, and how many milliseconds that takes.
    fn cost<const N: usize>(
        &mut self,
        events: [Event; N],
        action: impl FnOnce(&mut Cluster),
    ) -> ([u64; N], u64) {
        let (before, began_ms) = (self.counts.clone(), self.ms);
        action(self);
        (events.map(|event| self.counted(event) - before.get(&event).unwrap_or(&0)), self.ms - began_ms)
    }
}
