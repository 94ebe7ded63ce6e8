//! Scans and counts, while the tails of the logs have records and while segments move.

use super::*;
use crate::scans::{Scanned, whole};
use thrifty_core::record::Version;
use thrifty_core::record::intent::{AttemptId, Intent};
use thrifty_core::replica::Refusal;
use thrifty_core::request::question::{Direction, Stretch};
use thrifty_core::request::quorum::Consistency;

scenes! {
    a_scan_reads_a_key_again_whose_write_is_only_in_tails,
    pages_have_the_keys_of_the_tails_in_order_at_any_size,
    a_scan_at_one_shows_acknowledged_writes_that_are_only_in_tails,
    a_scan_shows_deferred_writes_at_one_and_reads_them_again_at_quorum,
    a_scan_shows_no_intent_of_a_key_that_is_in_a_tail,
    a_replaced_tail_leaves_no_trace,
    a_segment_with_a_record_in_a_tail_is_neither_empty_nor_counted,
    an_incomplete_copy_counts_in_a_scan,
    a_lost_copy_answers_nothing_until_it_has_healed,
    a_scan_needs_the_new_owners_only_from_the_read_new_on,
    a_scan_needs_the_old_owners_until_the_move_has_ended,
}

impl Cluster {
    /// Lets A acknowledge writes, so that B and C never learn of their commit.
    pub(super) fn write_to_tails(&mut self, keys: &[usize], edit: &Edit) {
        let calls = Vec::from_iter(keys.iter().map(|key| self.call(A, self.key(*key), always(edit.clone()))));
        self.until(LIMIT_MS, "no entry arrives", |cluster| cluster.has_tail(B) && cluster.has_tail(C));
        self.network.dropped.extend([to(B, Kind::Log), to(C, Kind::Log)]);
        for call in calls {
            std::assert_matches!(self.outcome(call), Outcome::Evaluated(Verdict::Written { .. }));
        }
    }

    pub(super) fn has_tail(&self, node: NodeId) -> bool {
        self.nodes[&node].disk.stored().logs.values().any(|(_, state)| !state.tail().is_empty())
    }

    fn scan_by(&self, nodes: &[NodeId]) -> Option<Scanned> {
        self.scan(nodes, whole(Segment(0)), Consistency::Quorum)
    }

    fn is_empty_at(&self, node: NodeId, prefix: &str) -> bool {
        let empty = self.nodes[&node].replica().empty_segments(self.placement().epoch(), prefix.as_bytes());
        empty.unwrap().contains(Segment(0))
    }

    fn count_at(&self, node: NodeId) -> Option<u64> {
        let counts = self.nodes[&node].replica().count(self.placement().epoch(), &[Segment(0)], 0).unwrap();
        counts.first().map(|(_, count)| count.keys)
    }
}

fn a_scan_reads_a_key_again_whose_write_is_only_in_tails() {
    for edit in [put("new"), Edit::Delete] {
        let mut cluster = ring(GENEROUS, &[A, B, C], 3);
        cluster.fill(A, 0..2, "old");
        cluster.become_idle();
        cluster.write_to_tails(&[1, 2], &edit);
        for _ in 0..2 {
            let scanned = cluster.scan_by(&[B, C]).unwrap();
            assert_eq!(Vec::from_iter(scanned.records.into_keys()), ["k0"]);
            assert_eq!(Vec::from_iter(scanned.unconfirmed.into_keys()), ["k1", "k2"]);
            cluster.pass(2);
            cluster.without(B, |_| ());
            cluster.without(C, |_| ());
        }
        cluster.network.heal();
        cluster.become_idle();
        assert!(cluster.scan_by(&[B, C]).unwrap().unconfirmed.is_empty());
    }
}

fn pages_have_the_keys_of_the_tails_in_order_at_any_size() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 10);
    cluster.fill(A, 2..7, "");
    cluster.become_idle();
    cluster.write_to_tails(&[0, 1, 4, 7, 8, 9], &put("new"));
    for direction in [Direction::Forward, Direction::Backward] {
        for max_bytes in (0..800).step_by(40) {
            let stretch = Stretch { direction, max_bytes, keys_only: true, ..whole(Segment(0)) };
            let scanned = cluster.scan(&[B, C], stretch, Consistency::Quorum).unwrap();
            assert_eq!([scanned.records.len(), scanned.unconfirmed.len()], [4, 6]);
        }
    }
}

fn a_scan_at_one_shows_acknowledged_writes_that_are_only_in_tails() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 2);
    cluster.write(A, 0, put("old"));
    cluster.become_idle();
    cluster.write_to_tails(&[0, 1], &put("new"));
    let scanned = cluster.scan(&[B], whole(Segment(0)), Consistency::One).unwrap();
    assert!(scanned.unconfirmed.is_empty());
    assert_eq!(
        Vec::from_iter(scanned.records.into_values().filter_map(|record| record.value)),
        ["new", "new"]
    );
}

fn a_scan_shows_deferred_writes_at_one_and_reads_them_again_at_quorum() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 4);
    cluster.fill(A, 0..3, "old");
    cluster.become_idle();
    assert!(cluster.is_empty_at(C, "k3"));
    cluster.isolate(C);
    for (key, edit) in [(0, Edit::Delete), (2, put("new")), (3, put("new"))] {
        cluster.defer(C, key, edit);
    }
    for max_bytes in [1, 1 << 20] {
        assert!(!cluster.is_empty_at(C, "k3") && cluster.count_at(C).is_none());
        let scanned =
            cluster.scan(&[C], Stretch { max_bytes, ..whole(Segment(0)) }, Consistency::One).unwrap();
        let values = Vec::from_iter(scanned.records.into_values().filter_map(|record| record.value));
        assert_eq!(values, ["old", "new", "new"]);
        assert_eq!(
            Vec::from_iter(cluster.scan_by(&[B, C]).unwrap().unconfirmed.into_keys()),
            ["k0", "k2", "k3"]
        );
        cluster.without(C, |_| ());
    }
    cluster.network.heal();
    cluster.become_idle();
    assert_eq!(cluster.count_at(C), Some(3));
}

fn a_scan_shows_no_intent_of_a_key_that_is_in_a_tail() {
    let content = Record::value(Version { hlc: 1, node: 1 }, "x");
    let intent = Intent { attempt: AttemptId(1), old: content.clone(), new: content }.to_record();
    let intent = Edit::Put { value: intent.value.unwrap(), content_type: intent.content_type, ttl: None };
    for later in [put("later"), intent.clone()] {
        let mut cluster = ring(GENEROUS, &[A, B, C], 1);
        cluster.write(A, 0, intent.clone());
        cluster.become_idle();
        assert!(cluster.scan_by(&[B, C]).unwrap().records[&cluster.keys[0]].is_intent());
        cluster.write_to_tails(&[0], &later);
        assert!(!cluster.scan_by(&[B, C]).unwrap().unconfirmed[&cluster.keys[0]].is_intent());
    }
}

fn a_replaced_tail_leaves_no_trace() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 2);
    cluster.network.dropped.extend([to(B, Kind::Log), to(C, Kind::Log)]);
    cluster.call(A, cluster.key(0), always(put("never")));
    cluster.until(LIMIT_MS, "nothing is appended", |cluster| cluster.has_tail(A));
    assert_eq!(cluster.scan_by(&[A, B]).unwrap().unconfirmed.len(), 1);
    cluster.isolate(A);
    cluster.network.dropped.clear();
    cluster.pass(2);
    cluster.write(B, 1, put("x"));
    cluster.network.heal();
    cluster.become_idle();
    assert!(cluster.scan_by(&[A, B]).unwrap().unconfirmed.is_empty());
    assert_eq!(cluster.count_at(A), Some(1));
}

fn a_segment_with_a_record_in_a_tail_is_neither_empty_nor_counted() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    assert!(cluster.is_empty_at(B, "k"));
    assert_eq!(cluster.count_at(B), Some(0));
    cluster.write_to_tails(&[0], &put("x"));
    assert!(!cluster.is_empty_at(B, "k"), "its bitmap is older than the entry");
    assert!(!cluster.is_empty_at(C, "k"), "its bitmap is new");
    assert!(cluster.is_empty_at(C, "other"));
    assert_eq!([A, B].map(|node| cluster.count_at(node)), [Some(1), None]);
    cluster.network.heal();
    cluster.become_idle();
    assert_eq!(cluster.count_at(B), Some(1));
}

fn an_incomplete_copy_counts_in_a_scan() {
    let mut cluster = ring(UNBUFFERED, &[A, B, C], 2);
    cluster.without(C, |cluster| cluster.write(A, 0, put("x")));
    cluster.network.dropped.push(to(C, Kind::Fetched));
    cluster.without(B, |cluster| cluster.write(A, 1, put("y")));
    cluster.stop(A);
    assert!(!cluster.is_complete(C));
    let scanned = cluster.scan_by(&[B, C]).unwrap();
    assert_eq!(scanned.records.len() + scanned.unconfirmed.len(), 2);
}

fn a_lost_copy_answers_nothing_until_it_has_healed() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    cluster.network.dropped.push(to(B, Kind::Log));
    cluster.write(A, 0, put("x"));
    cluster.pass(RESEND_MS);
    cluster.network.dropped.push(to(C, Kind::Fetched));
    cluster.without(C, |cluster| cluster.damage_journal(C, 0));
    // The second start finds the loss in the journal.
    for _ in 0..2 {
        cluster.pass(RESEND_MS);
        assert!(cluster.scan_by(&[B, C]).is_none());
        assert!(!cluster.is_empty_at(C, "other"));
        assert_eq!(cluster.count_at(C), None);
        std::assert_matches!(cluster.poll(C, None, true), Err(Refusal::Lost(_)));
        cluster.without(C, |_| ());
    }
    cluster.network.heal();
    cluster.become_idle();
    assert_eq!(cluster.scan_by(&[B, C]).unwrap().records.len(), 1);
    assert!(cluster.is_empty_at(C, "other") && !cluster.nodes[&C].replica().is_healing());
}

fn a_scan_needs_the_new_owners_only_from_the_read_new_on() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    cluster.choose(reassigned(cluster.placement().layout(), |_| vec![C, D, E]));
    cluster.inform_all();
    cluster.write(A, 0, put("old"));
    assert!(cluster.scan_by(&[A, B]).is_some());
    cluster.choose(cluster.placement().layout().read_new());
    cluster.inform_all();
    cluster.write(D, 0, put("new"));
    assert!(cluster.scan_by(&[A, B]).is_none());
    assert!(cluster.scan_by(&[A, B, D, E]).is_some());
}

fn a_scan_needs_the_old_owners_until_the_move_has_ended() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    cluster.write(A, 0, put("x"));
    cluster.network.dropped.extend([to(D, Kind::Fetched), to(E, Kind::Fetched)]);
    cluster.choose(reassigned(cluster.placement().layout(), |_| vec![C, D, E]));
    cluster.choose(cluster.placement().layout().read_new());
    cluster.inform_all();
    cluster.pass(4 * RESEND_MS);
    assert!(cluster.scan_by(&[D, E]).is_none());
    assert_eq!(cluster.scan_by(&[D, E, A, B]).unwrap().unconfirmed.len(), 1);
    cluster.network.heal();
    cluster.become_idle();
    cluster.finish_transition(LIMIT_MS);
    assert_eq!(cluster.scan_by(&[D, E]).unwrap().records.len(), 1);
}
