//! The hints that replicas give to watches.

use super::*;
use thrifty_core::replica::Refusal;
use thrifty_core::replica::change_log::ChangeLog;
use thrifty_core::watch::hint::{HintKind, Hints, LogPosition, Poll, RING_START, Scope};

scenes! {
    an_owner_names_a_record_once_when_it_appends_it,
    a_listing_names_the_records_of_the_tail_as_changes,
    an_owner_that_has_skipped_names_what_it_copies_and_forgets,
    receipts_and_deferred_writes_are_no_keys,
}

impl Cluster {
    /// Polls an owner for all keys.
    pub(super) fn poll(
        &self,
        node: NodeId,
        from: Option<LogPosition>,
        lists: bool,
    ) -> Result<Hints, Refusal> {
        let replica = self.nodes[&node].replica();
        replica.change_log().get_or_insert_with(|| ChangeLog::new(1, 1 << 20));
        let list_after = lists.then_some(RING_START);
        let poll = Poll { scope: Scope::Prefix(Bytes::new()), from, list_after, waits: false };
        Ok(replica.hints(&poll, 1 << 20)?.unwrap())
    }

    fn log_end(&self, node: NodeId) -> LogPosition {
        self.poll(node, None, false).unwrap().next
    }

    /// The kinds of an owner's hints from a position on, which it then advances.
    fn take_hints(&self, node: NodeId, position: &mut LogPosition) -> Vec<HintKind> {
        let hints = self.poll(node, Some(*position), false).unwrap();
        *position = hints.next;
        hints.changed.iter().map(|hint| hint.kind).collect()
    }
}

fn an_owner_names_a_record_once_when_it_appends_it() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 1);
    let mut position = cluster.log_end(B);
    cluster.write_to_tails(&[0], &put("x"));
    assert_eq!(cluster.take_hints(B, &mut position), [HintKind::Value(None)]);
    cluster.network.heal();
    cluster.become_idle();
    assert!(cluster.has_record(B, 0));
    assert_eq!(cluster.take_hints(B, &mut position), []);
}

fn a_listing_names_the_records_of_the_tail_as_changes() {
    let mut cluster = ring(GENEROUS, &[A, B, C], 2);
    cluster.write(A, 0, Edit::Delete);
    cluster.become_idle();
    cluster.write_to_tails(&[0, 1], &put("x"));
    let hints = cluster.poll(B, None, true).unwrap();
    let listed = Vec::from_iter(hints.listed.unwrap().hints.iter().map(|hint| hint.kind));
    assert_eq!(listed, [HintKind::Tombstone]);
    let changed = Vec::from_iter(hints.changed.iter().map(|hint| hint.version));
    assert_eq!(changed, [0, 1].map(|key| cluster.record(A, key).unwrap().version));
}

fn an_owner_that_has_skipped_names_what_it_copies_and_forgets() {
    let mut cluster = ring(UNBUFFERED, &[A, B, C], 1);
    cluster.write(A, 0, put("x"));
    cluster.become_idle();
    let mut position = cluster.log_end(C);
    cluster.isolate(C);
    cluster.write(A, 0, Edit::Delete);
    cluster.collect();
    cluster.network.heal();
    let ([skips], _) = cluster.cost([Event::Skip], Cluster::become_idle);
    assert_eq!(skips, 1);
    assert_eq!(cluster.take_hints(C, &mut position), [HintKind::Tombstone]);
    cluster.collect();
    cluster.become_idle();
    assert_eq!(cluster.take_hints(C, &mut position), [HintKind::Collected]);
}

fn receipts_and_deferred_writes_are_no_keys() {
    let mut cluster = ring(Config { max_receipt_age: Duration::from_millis(60), ..GENEROUS }, &[A, B, C], 2);
    let position = cluster.log_end(A);
    let is_empty = |cluster: &Cluster| {
        let empty = cluster.nodes[&A].replica().empty_segments(cluster.placement().epoch(), b"k1");
        empty.unwrap().contains(Segment(0))
    };
    assert!(is_empty(&cluster));
    cluster.write(A, 0, put("x"));
    cluster.become_idle();
    cluster.collect();
    assert!(is_empty(&cluster));
    cluster.isolate(A);
    cluster.defer(A, 1, put("y"));
    let replica = cluster.nodes[&A].replica();
    assert_eq!(cluster.log_end(A).changes, position.changes + 1);
    assert_eq!(replica.totals().records, 1);
}
