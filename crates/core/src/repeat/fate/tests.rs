//! Each rule in its smallest case. The write has the id 7, and its first attempt the version 11.

use super::*;
use crate::mutants::plant;
use crate::repeat::label::Label;
use crate::testing::{member, ring_of};
use bytes::Bytes;

const ID: WriteId = 7;
const FLOOR: u64 = 10;
const SEGMENT: Segment = Segment(0);

type Note = (Version, Bytes);

fn at(hlc: u64) -> Version {
    Version { hlc, node: u64::from(hlc > 0) }
}

/// A record with a label; the base 0 stands for none.
fn note(hlc: u64, base: u64, id: WriteId) -> Note {
    (at(hlc), Bytes::copy_from_slice(Label::after(at(base)).with_change(id).as_bytes()))
}

fn attempt() -> Note {
    note(11, 5, ID)
}

fn done() -> Fate {
    Fate::Done(Effect::Changed(at(11), Bytes::new()))
}

/// The fate by the horizons and notes of some owners, if the write began at the first of these layouts.
fn fate_in(layouts: &[Layout], base: u64, owners: &[(u128, u64, &[Note])]) -> Fate {
    let (mut history, mut evidence) = (History::new(layouts[0].clone().into()), Evidence::default());
    layouts[1..].iter().for_each(|layout| history.add(layout.clone().into()));
    for &(id, horizon, notes) in owners {
        evidence.add(NodeId(id), Excerpt { horizon, notes: notes.to_vec() });
    }
    let window = Window { id: ID, epoch: layouts[0].epoch, floor: FLOOR, ceiling: 20, is_repeat: true };
    evidence.fates(at(base), &history, SEGMENT)(&window)
}

/// The same for the first of three owners, whose notes are complete.
fn fate(base: u64, owners: &[&[Note]]) -> Fate {
    let owners = Vec::from_iter(owners.iter().zip(1..).map(|(notes, id)| (id, FLOOR, *notes)));
    fate_in(&[ring_of(3, 3, 1)], base, &owners)
}

#[test]
fn a_write_is_done_if_a_majority_has_accepted_it_or_the_key_builds_on_it() {
    assert_eq!(fate(11, &[&[attempt()], &[]]), done());
    assert_eq!(fate(12, &[&[attempt()], &[note(12, 11, 1)]]), done());
    assert_eq!(fate(12, &[&[attempt()], &[attempt(), note(12, 0, 1)]]), done());
}

#[test]
fn it_was_never_done_if_a_majority_lacks_it_or_a_lock_has_passed_it() {
    assert_eq!(fate(5, &[&[], &[]]), Fate::Never);
    assert_eq!(fate(12, &[&[attempt(), note(12, 0, 1)], &[], &[]]), Fate::Never);
    assert_eq!(fate(12, &[&[attempt(), note(12, 5, 1)], &[]]), Fate::Never);
}

#[test]
fn its_fate_is_unknown_if_a_silent_owner_may_have_it_or_a_record_has_no_label() {
    assert_eq!(fate(12, &[&[attempt(), note(12, 0, 1)], &[]]), Fate::Unknown);
    assert_eq!(fate(12, &[&[(at(12), Bytes::new())], &[]]), Fate::Unknown);
    assert_eq!(fate(12, &[&[note(12, 11, 1)], &[]]), Fate::Unknown);
}

#[test]
fn an_owner_whose_notes_end_above_the_floor_may_have_an_attempt() {
    assert_eq!(fate_in(&[ring_of(3, 3, 1)], 5, &[(1, FLOOR, &[]), (2, FLOOR + 1, &[])]), Fate::Unknown);
}

/// The first owner has restarted, and its plain write has overtaken the last attempt of the second.
#[test]
fn an_owner_that_has_started_since_the_floor_shows_that_it_lacks_a_later_record() {
    let notes = [note(15, 5, ID), note(16, 0, 1)];
    let started_at = |horizon| {
        let owners = [(1, horizon, &notes[1..]), (2, FLOOR, &notes[..]), (3, FLOOR, &notes[1..])];
        fate_in(&[ring_of(3, 3, 1)], 16, &owners)
    };
    assert_eq!([14, 15].map(started_at), [Fate::Never, Fate::Unknown]);
}

#[test]
fn only_owner_sets_count_that_the_key_has_had_since_the_write_began() {
    let ring = ring_of(3, 3, 1);
    let dual = ring.dual(&[member(4)], &[NodeId(1)].into()).unwrap();
    let all = [ring, dual.clone(), dual.read_new(), dual.read_new().settled()];
    let lacking = |layouts, one, other| fate_in(layouts, 5, &[(one, 0, &[]), (other, 0, &[])]);
    assert_eq!([lacking(&all[..3], 1, 2), lacking(&all[..3], 3, 4)], [Fate::Never, Fate::Unknown]);
    assert_eq!([lacking(&all[1..], 3, 4), lacking(&all, 2, 3)], [Fate::Never, Fate::Unknown]);
    let with_a_gap = [all[1].clone(), all[3].clone()];
    assert_eq!(lacking(&with_a_gap, 2, 3), Fate::Unknown);

    let notes = [attempt(), note(12, 0, 1)];
    for (layouts, mutant) in [(&all[1..3], Mutant::OneSetMakesCertain), (&all[..3], Mutant::LaterSetsIgnored)]
    {
        let accepted = |one, other| fate_in(layouts, 12, &[(one, 0, &notes), (other, 0, &notes)]);
        assert_eq!([accepted(2, 3), accepted(1, 2)], [done(), Fate::Unknown]);
        plant(Some(mutant));
        assert_eq!(accepted(1, 2), done(), "although 3 and 4 would say that it was never done");
        plant(None);
    }
}

#[test]
fn an_owner_that_has_changed_its_slot_makes_no_record_certain() {
    let dual = ring_of(3, 3, 1).dual(&[member(4)], &[NodeId(1)].into()).unwrap();
    let notes = [attempt(), note(12, 0, 1)];
    let accepted = |next| fate_in(&[dual.clone(), next], 12, &[1, 2, 4].map(|id| (id, 0, &notes[..])));
    assert_eq!([dual.read_new(), dual.with_slots(NodeId(4), 1)].map(accepted), [done(), Fate::Unknown]);
}

#[test]
fn a_value_was_found_expired_if_its_successor_or_that_of_its_renewal_found_none() {
    let label = |hlc, label: Label| (at(hlc), Bytes::copy_from_slice(label.as_bytes()));
    let taken = |hlc, base| label(hlc, Label::after(at(base)).with_value_found(false).with_change(1));
    let was_found_expired = |later: &[Note]| {
        let mut evidence = Evidence::default();
        evidence.add(NodeId(1), Excerpt { horizon: FLOOR, notes: [&[attempt()], later].concat() });
        evidence.was_found_expired(at(11))
    };
    assert!(was_found_expired(&[taken(12, 11)]));
    assert!(was_found_expired(&[label(12, Label::after(at(11))), taken(13, 12)]));
    assert!(!was_found_expired(&[note(12, 11, 2)]));
    assert!(!was_found_expired(&[note(12, 11, 2), taken(13, 12)]), "it was deleted");
}
