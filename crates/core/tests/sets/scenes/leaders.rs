//! Handovers: to the preferred leader, and before a stop.

use super::*;
use std::collections::BTreeSet;

scenes! {
    a_returning_owner_takes_the_lead_back_when_it_is_complete,
    an_idle_set_keeps_its_leader,
    a_node_that_stops_hands_over_and_no_write_is_in_doubt,
}

/// The time in which an owner that is fit asks for the lead.
const BALANCE_MS: u64 = 100 * RESEND_MS;

impl Cluster {
    /// The leader of the last entry that this node has committed.
    fn leader_at(&self, node: NodeId) -> NodeId {
        let stored = self.nodes[&node].disk.stored();
        let (set, state) = &stored.logs[&self.home()];
        set.nodes()[state.commit().term.leader]
    }

    /// Sends a write in each millisecond, and checks that each succeeds at its first attempt.
    fn keep_writing(&mut self, node: NodeId, ms: u64) {
        let mut calls = BTreeSet::new();
        for _ in 0..ms {
            calls.insert(self.call(node, self.key(0), always(put("x"))));
            self.pass(1);
        }
        for call in calls {
            assert!(
                matches!(self.outcome(call), Outcome::Evaluated(_)),
                "a handover leaves a write in doubt"
            );
        }
    }
}

/// A set of three whose preferred leader has missed a write. Returns that node, and the present leader.
fn after_a_failover() -> (Cluster, NodeId, NodeId) {
    let mut cluster = ring(UNBUFFERED, &[A, B, C], 2);
    let preferred = cluster.placement().preferred_leaders()[&cluster.home()];
    let other = if preferred == A { B } else { A };
    cluster.without(preferred, |cluster| cluster.write(other, 1, put("x")));
    let leader = cluster.leader_at(other);
    (cluster, preferred, leader)
}

fn a_returning_owner_takes_the_lead_back_when_it_is_complete() {
    let (mut cluster, preferred, leader) = after_a_failover();
    cluster.network.dropped.push(to(preferred, Kind::Fetched));
    for _ in 0..BALANCE_MS / 20 {
        cluster.write(leader, 0, put("x"));
        cluster.pass(20);
    }
    assert_eq!(cluster.leader_at(leader), leader, "an incomplete owner leads");
    cluster.network.heal();
    let ([takeovers], _) =
        cluster.cost([Event::Takeover], |cluster| cluster.keep_writing(leader, BALANCE_MS));
    assert_eq!((cluster.leader_at(leader), takeovers), (preferred, 1));
}

fn an_idle_set_keeps_its_leader() {
    let (mut cluster, ..) = after_a_failover();
    cluster.become_idle();
    let ([messages], _) = cluster.cost([Event::Message], |cluster| cluster.pass(2 * BALANCE_MS));
    assert_eq!(messages, 0);
}

fn a_node_that_stops_hands_over_and_no_write_is_in_doubt() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    let before = cluster.call(A, cluster.key(0), always(put("x")));
    cluster.pass(1);
    cluster.node(A).inbox.push(Input::Stop);
    cluster.pass(1);
    assert!(cluster.sets(A).is_handing_over(), "a node stops with a write in its tail");
    cluster.keep_writing(A, 2 * RESEND_MS);
    assert!(matches!(cluster.outcome(before), Outcome::Evaluated(_)));
    assert!(!cluster.sets(A).is_handing_over() && cluster.leader_at(B) != A);
    cluster.stop(A);
    let ([takeovers], _) = cluster.cost([Event::Takeover], |cluster| cluster.write(B, 0, put("y")));
    assert_eq!(takeovers, 0);
}
