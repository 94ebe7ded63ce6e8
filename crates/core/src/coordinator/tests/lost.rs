//! Values that were damaged on the disks of some owners.

use super::*;
use crate::replica::SnapshotPage;

impl Rig {
    /// The key "k" has the value "1", which these owners have lost.
    pub(super) fn having_lost(owners: &[usize], expires_at_ms: Option<u64>) -> Self {
        let rig = Rig::at(A);
        for node in [A, B, C] {
            let good = Record { expires_at_ms, ..Record::value(version(5), "1") };
            let record = if owners.contains(&node) { good.lost() } else { good };
            let page = SnapshotPage { records: vec![("k".into(), record)], next: None, clock: 0 };
            let slot = rig.layout.slots(rig.nodes[node])[0];
            rig.hosts[node].replica.absorb(rig.layout.epoch, slot, page).unwrap();
        }
        rig
    }

    fn held_by(&self, node: usize) -> Record {
        self.records(node).remove(0).1
    }

    fn scanned(&mut self, keys_only: bool) -> Record {
        self.run(scan(keys_only)).unwrap().page.unwrap().records.remove(0).1
    }
}

#[test]
fn one_good_copy_is_enough_wherever_it_is() {
    for lost in [[A, B], [A, C], [B, C]] {
        let mut rig = Rig::having_lost(&lost, None);
        assert_eq!(rig.run(get("k")).unwrap().value, "1");
        assert_eq!(rig.run(Request { consistency: Consistency::One, ..get("k") }).unwrap().value, "1");
        assert_eq!(rig.scanned(false).value.unwrap(), "1");
        let mut rig = Rig::having_lost(&lost, None);
        assert_eq!(rig.run(add(1)).unwrap().sum, 2);
    }
}

#[test]
fn a_value_without_a_good_copy_fails_at_once_and_can_be_deleted() {
    let mut rig = Rig::having_lost(&[A, B, C], None);
    for request in [get("k"), add(1), change(None, Edit::Touch(None))] {
        assert_eq!(rig.run(request), Err(Failure::ValueLost));
    }
    assert_eq!([rig.scanned(false).is_lost(), rig.scanned(true).is_lost()], [true, false]);
    let unmet = Failure::Unmet(Unmet::Condition, Some(version(5)));
    assert_eq!(rig.run(change(Some(Condition::Absent), value("2", None))), Err(unmet));
    rig.run(change(Some(Condition::Present), Edit::Delete)).unwrap();
    assert_eq!(rig.run(get("k")), Err(Failure::NotFound));
}

#[test]
fn no_request_waits_for_an_owner_that_is_down() {
    let mut rig = Rig::having_lost(&[A, B], None);
    (rig.down, rig.slow) = (vec![C], vec![C]);
    rig.tick();
    assert_eq!(rig.run(get("k")), Err(Failure::ValueLost));
    assert!(rig.scanned(false).is_lost());
    rig.run(change(Some(Condition::Present), Edit::Delete)).unwrap();
}

#[test]
fn a_lost_value_expires() {
    assert_eq!(Rig::having_lost(&[A, B, C], Some(START_MS)).run(get("k")), Err(Failure::NotFound));
}

#[test]
fn reading_a_lost_value_keeps_the_good_copy_of_an_owner_that_is_silent() {
    let mut rig = Rig::having_lost(&[A, B], None);
    rig.slow = vec![C];
    rig.submit([get("k")]);
    rig.pass(TIMEOUT_MS);
    assert_eq!(rig.failure(0), Failure::ValueLost);
    rig.slow.clear();
    rig.submit([get("k")]);
    rig.pass(TIMEOUT_MS);
    assert_eq!((rig.ok(1).value, rig.held_by(A).is_lost()), ("1".into(), false));
}
