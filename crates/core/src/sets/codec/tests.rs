use super::bodies::MAX_COPIED_BYTES;
use super::*;
use crate::log::{History, Position, Suffix};
use crate::record::{MAX_KEY_BYTES, MAX_STORED_BYTES, Version};
use crate::ring::layout::Layout;
use crate::ring::token::Segment;
use crate::sets::{Action, Command, Reach, Writes};
use crate::testing::ring_of;
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use proptest::sample::Index;
use std::sync::LazyLock;

const LATEST: Stamp = 1 << 60;

static RING: LazyLock<Layout> = LazyLock::new(|| ring_of(3, 3, 8));

fn encoded(message: &Message) -> Bytes {
    let mut out = Vec::new();
    encode(message, &mut out);
    out.into()
}

fn decoded(bytes: Bytes) -> Result<Message, DecodeError> {
    decode(bytes, &mut Context::new(RING.ring, RING.segments, LATEST))
}

fn check_survives(message: &Message) {
    assert_eq!(format!("{:?}", decoded(encoded(message)).unwrap()), format!("{message:?}"));
}

#[track_caller]
fn check_refused(message: &Message, reason: &str) {
    let error = decoded(encoded(message)).unwrap_err().to_string();
    assert!(error.contains(reason), "{error}");
}

fn record(key: impl Into<Bytes>, value_bytes: usize) -> (Bytes, Record) {
    (key.into(), Record::value(Version { hlc: 1, node: 1 }, vec![7; value_bytes]))
}

fn suffix_of(message: &mut Message) -> &mut Suffix<Head> {
    match &mut message.body {
        Body::Log(log::Message { body: log::Body::Append(append), .. }) => &mut append.suffix,
        Body::Log(log::Message { body: log::Body::Promise(promise), .. }) => {
            &mut promise.better.as_mut().unwrap().1
        }
        body => panic!("{body:?} has no suffix"),
    }
}

fn records() -> impl Strategy<Value = Vec<(Bytes, Record)>> {
    let version = || (0..=LATEST, any::<u64>()).prop_map(|(hlc, node)| Version { hlc, node });
    let bytes = || vec(any::<u8>(), 0..20).prop_map(Bytes::from);
    let fields = (version(), proptest::option::of(version()), any::<Option<u64>>(), bytes(), "[a-z/]{0,9}");
    let value = fields.prop_map(|(version, renews, expires_at_ms, value, content_type)| Record {
        renews,
        expires_at_ms,
        content_type,
        ..Record::value(version, value)
    });
    btree_map(bytes(), prop_oneof![value, version().prop_map(Record::tombstone)], 0..5)
        .prop_map(Vec::from_iter)
}

proptest! {
    #[test]
    fn any_records_survive_in_entries_and_in_pages(records in records()) {
        check_survives(&samples::append(&RING, records.clone()));
        check_survives(&samples::fetched(&RING, records));
    }

    #[test]
    fn a_damaged_message_is_refused_or_is_another_valid_one(
        sample: Index,
        damage in vec(any::<(Index, u8)>(), 1..4),
    ) {
        let mut bytes = encoded(sample.get(&samples::all(&RING))).to_vec();
        for (at, byte) in damage {
            *at.get_mut(&mut bytes) = byte;
        }
        if let Ok(message) = decoded(bytes.into()) {
            check_survives(&message);
        }
    }
}

#[test]
fn each_kind_survives_its_encoding_and_a_shorter_or_longer_one_is_refused() {
    for message in samples::all(&RING) {
        check_survives(&message);
        let bytes = encoded(&message);
        assert!((0..bytes.len()).all(|length| decoded(bytes.slice(..length)).is_err()), "{message:?}");
        assert!(decoded([&bytes[..], &[0]].concat().into()).is_err());
        assert!(bytes.len() <= 2 * estimate(&message), "{message:?}");
    }
}

#[test]
fn only_large_values_share_the_memory_of_their_frame() {
    for (value_bytes, is_shared) in [(100, false), (MAX_COPIED_BYTES + 1, true)] {
        for sample in [samples::append, samples::fetched] {
            let frame = encoded(&sample(&RING, vec![record("k", value_bytes)]));
            let message = decoded(frame.clone()).unwrap();
            assert_eq!(!frame.is_unique(), is_shared, "{value_bytes}");
            drop(message);
        }
    }
}

#[test]
fn a_set_has_to_fit_its_nodes_and_the_ring() {
    let good = samples::fetched(&RING, Vec::new());
    let mut context = Context::new(RING.ring, RING.segments, LATEST);
    let known = decode(encoded(&good), &mut context).unwrap().set;
    assert!(Arc::ptr_eq(&known, &decode(encoded(&good), &mut context).unwrap().set));
    let reversed = known.nodes().iter().rev().copied().collect();
    for set in [
        Set::from_parts(known.id(), Vec::new()),
        Set::from_parts(known.id(), reversed),
        Set::from_parts(SetId(1), known.nodes().to_vec()),
        Set::new(RING.ring, [1, 1, 2].map(NodeId)),
        Set::new(RingId(99), known.nodes().iter().copied()),
    ] {
        let bad = Message { set: Arc::new(set), ..good.clone() };
        std::assert_matches!(decode(encoded(&bad), &mut context), Err(DecodeError::Invalid(_)));
    }
}

#[test]
fn a_log_that_no_owner_can_have_is_refused() {
    let all = samples::all(&RING);
    let check = |sample: usize, spoil: &dyn Fn(&mut Suffix<Head>), reason| {
        let mut message = all[sample].clone();
        spoil(suffix_of(&mut message));
        check_refused(&message, reason);
    };
    let history = |starts: &[(u64, usize, u64)]| {
        let position = |&(number, leader, index): &_| Position { term: Term { number, leader }, index };
        History::from_starts(&Vec::from_iter(starts.iter().map(position)))
    };
    let [empty, entries, skip, promise] = [0, 1, 2, 16];
    check(empty, &|suffix| suffix.history = history(&[(1, 3, 1)]), "names no owner");
    check(empty, &|suffix| suffix.history = history(&[(u64::MAX, 0, 1)]), "out of range");
    check(empty, &|suffix| suffix.history = history(&[(5, 0, 1)]), "ahead of its sender's term");
    check(empty, &|suffix| suffix.history = history(&[(2, 0, 1), (1, 0, 2)]), "out of order");
    check(entries, &|suffix| _ = suffix.entries.remove(1), "not consecutive");
    check(entries, &|suffix| suffix.entries[4].position.term.number = 3, "not in its history");
    check(entries, &|suffix| suffix.entries[0].position.index = u64::MAX, "out of range");
    check(skip, &|suffix| _ = suffix.entries.remove(0), "not consecutive");
    check(skip, &|suffix| suffix.commit = 7, "beyond the commit index");
    check(promise, &|suffix| _ = suffix.entries.pop(), "lacks entries");
    let with_action = |action: fn() -> Action| {
        move |suffix: &mut Suffix<Head>| {
            let command = Command { clock: 0, time_ms: 0, horizon: 0, action: action() };
            suffix.entries[1].command = Some(Arc::new(command));
        }
    };
    check(entries, &with_action(|| Action::Release(vec![Segment(8)])), "not in this ring");
    let bad_receipts = || Action::Write(Writes { records: Vec::new(), receipts: "?".into(), repeated: 0 });
    check(entries, &with_action(bad_receipts), "a receipt has a wrong format");
}

#[test]
fn records_that_the_engine_or_the_clock_cannot_take_are_refused() {
    for sample in [samples::append, samples::fetched] {
        check_survives(&sample(&RING, vec![record(vec![0; MAX_KEY_BYTES], 1)]));
        assert!(decoded(encoded(&sample(&RING, vec![record(vec![0; MAX_KEY_BYTES + 1], 1)]))).is_err());
        check_refused(&sample(&RING, vec![record("k", MAX_STORED_BYTES + 1)]), "too large");
        let ahead = Record::tombstone(Version { hlc: LATEST + 1, node: 1 });
        let refused = decoded(encoded(&sample(&RING, vec![("k".into(), ahead)])));
        assert_eq!(refused.unwrap_err(), DecodeError::Ahead(LATEST + 1));
    }
    check_refused(
        &samples::append(&RING, vec![record("a", 1), record("b", 1), record("a", 2)]),
        "a key twice",
    );
    let body = Body::AskTombstones { segment: Segment(8), after: Reach::Start };
    check_refused(&Message { body, ..samples::fetched(&RING, Vec::new()) }, "not in this ring");
}

#[test]
fn promises_survive_their_encoding_and_damaged_ones_are_refused() {
    let set = Arc::new(Set::new(RING.ring, RING.ids()));
    let promises = vec![(set.clone(), Term { number: 7, leader: 2 })];
    let bytes = Bytes::from(encode_promises(&promises));
    assert_eq!(decode_promises(bytes.clone()).unwrap(), promises);
    assert!((0..bytes.len()).all(|length| decode_promises(bytes.slice(..length)).is_err()));
    assert!(decode_promises(encode_promises(&[(set, Term { number: 7, leader: 3 })]).into()).is_err());
}
