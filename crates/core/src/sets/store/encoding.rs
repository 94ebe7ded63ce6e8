//! The encoding of the logs in the metadata of an engine.
//!
//! All numbers are big-endian. A stamp, a time, an epoch and an index have 8 bytes, a set 16, and a segment 2. A list
//! begins with its length in 4 bytes, and an option with a byte that is 0 or 1.
//!
//! | key | value |
//! | --- | --- |
//! | `e`, set, position | an entry of the tail: a byte for its kind, from 0 to 4; unless that is 0, its clock, time, horizon and action |
//! | `h`, and `r` with a set or `s` with a segment | a holding: its epoch, whether it is released, and 0 for complete, 1 for incomplete, 2 and the lost slot, or 3 for salvaged |
//! | `s`, set | its nodes, its commit position, its head's clock, time, horizon and highest repeated floor, the number of its tenures in 4 bytes, its loss, and its history |
//! | `t`, set, segment | a tenure: its epoch, whether it is released, its floor, and the proof of its release by another set |
//!
//! | part | encoding |
//! | --- | --- |
//! | term, position | its number, and its leader in 2 bytes; its index, and its term |
//! | history, proof | a list of positions; an index, and a history |
//! | floor, slot | a stamp and a time; a segment and an epoch |
//! | action 1, writes | the highest repeated floor; a list of records; the length of the receipts in 4 bytes; all values; the receipts |
//! | a record in that list | its key and its [encoding](codec) up to its value, each as a list of bytes; the length of its value in 4 bytes |
//! | action 2, a release | a list of segments |
//! | action 3, an adopt | a proof; a list of segments, each with the epochs of its old and its new stay, and its floor |
//! | action 4, floors | a list of segments, each with its floor |

use super::parts::{Malformed, Part, encoded, get, get_length, put_length, put_list, take, whole};
use super::{Coverage, Holding, Partition};
use crate::log::{History, Position, State, Term};
use crate::replica::engine::codec;
use crate::ring::token::{Segment, Slot, Token};
use crate::sets::{Action, Command, Head, Set, SetId, Tenure, Writes, Written};
use bytes::{BufMut, Bytes};
use std::sync::Arc;

/// What a value of the metadata is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum MetadataKey {
    /// The key has the term, too. So a value that is [shared](crate::replica::engine::batch::SharedValue) with it is
    /// never taken from another entry.
    Entry(SetId, Position),
    Holding(Partition),
    Summary(SetId),
    Tenure(SetId, Segment),
}

/// The state of a log without its tail and its tenures.
pub(super) struct Summary {
    pub(super) set: Set,
    pub(super) commit: Position,
    pub(super) head: Head,
    pub(super) tenure_count: usize,
    pub(super) loss: Option<Term>,
    pub(super) history: History,
}

impl MetadataKey {
    pub(super) fn encode(self) -> Bytes {
        match self {
            MetadataKey::Entry(set, position) => encoded(&(b'e', set.0, position)),
            MetadataKey::Holding(Partition::Receipts(set)) => encoded(&(b'h', b'r', set.0)),
            MetadataKey::Holding(Partition::Segment(segment)) => encoded(&(b'h', b's', segment)),
            MetadataKey::Summary(set) => encoded(&(b's', set.0)),
            MetadataKey::Tenure(set, segment) => encoded(&(b't', set.0, segment)),
        }
        .into()
    }

    pub(super) fn decode(key: &[u8]) -> Result<Self, Malformed> {
        whole(Bytes::copy_from_slice(key), |from| {
            Ok(match get(from)? {
                b'e' => MetadataKey::Entry(SetId(get(from)?), get(from)?),
                b'h' => match get(from)? {
                    b'r' => MetadataKey::Holding(Partition::Receipts(SetId(get(from)?))),
                    b's' => MetadataKey::Holding(Partition::Segment(get(from)?)),
                    _ => return Err(Malformed),
                },
                b's' => MetadataKey::Summary(SetId(get(from)?)),
                b't' => MetadataKey::Tenure(SetId(get(from)?), get(from)?),
                _ => return Err(Malformed),
            })
        })
    }
}

pub(super) fn encode_holding(Holding { since, is_released, coverage }: Holding) -> Vec<u8> {
    match coverage {
        Coverage::Complete => encoded(&(since, is_released, 0_u8)),
        Coverage::Incomplete => encoded(&(since, is_released, 1_u8)),
        Coverage::Lost(slot) => encoded(&(since, is_released, (2_u8, slot.segment, slot.acquired))),
        Coverage::Salvaged => encoded(&(since, is_released, 3_u8)),
    }
}

pub(super) fn decode_holding(value: Bytes) -> Result<Holding, Malformed> {
    whole(value, |from| {
        let (since, is_released) = get(from)?;
        let coverage = match get(from)? {
            0_u8 => Coverage::Complete,
            1 => Coverage::Incomplete,
            2 => Coverage::Lost(Slot { segment: get(from)?, acquired: get(from)? }),
            3 => Coverage::Salvaged,
            _ => return Err(Malformed),
        };
        Ok(Holding { since, is_released, coverage })
    })
}

pub(super) fn encode_summary(set: &Set, state: &State<Head>) -> Vec<u8> {
    let head = &state.checkpoint().head;
    let mut out = Vec::new();
    put_list(set.nodes(), &mut out);
    state.commit().put(&mut out);
    for number in [head.clock, head.time_ms, head.horizon, head.repeated] {
        number.put(&mut out);
    }
    put_length(head.tenures.len(), &mut out);
    state.loss().put(&mut out);
    state.history().put(&mut out);
    out
}

pub(super) fn decode_summary(id: SetId, value: Bytes) -> Result<Summary, Malformed> {
    whole(value, |from| {
        Ok(Summary {
            set: Set::from_parts(id, get(from)?),
            commit: get(from)?,
            head: Head {
                clock: get(from)?,
                time_ms: get(from)?,
                horizon: get(from)?,
                repeated: get(from)?,
                tenures: Arc::default(),
            },
            tenure_count: get_length(from)?,
            loss: get(from)?,
            history: get(from)?,
        })
    })
}

pub(super) fn encode_tenure(tenure: &Tenure) -> Vec<u8> {
    encoded(tenure)
}

pub(super) fn decode_tenure(value: Bytes) -> Result<Tenure, Malformed> {
    whole(value, get)
}

pub(super) fn encode_command(command: Option<&Command>) -> Vec<u8> {
    let mut out = Vec::new();
    put_command(command, &mut out);
    out
}

pub(in crate::sets) fn put_command(command: Option<&Command>, out: &mut Vec<u8>) {
    let Some(command) = command else { return out.put_u8(0) };
    let start = |kind: u8| (kind, (command.clock, command.time_ms, command.horizon));
    match &command.action {
        Action::Write(writes) => {
            start(1).put(out);
            put_writes(writes, out);
        }
        Action::Release(segments) => {
            start(2).put(out);
            segments.put(out);
        }
        Action::Adopt { release, segments } => {
            start(3).put(out);
            release.put(out);
            segments.put(out);
        }
        Action::Forget(floors) => {
            start(4).put(out);
            floors.put(out);
        }
    }
}

pub(in crate::sets) fn decode_command(value: Bytes) -> Result<Option<Command>, Malformed> {
    whole(value, |from| {
        let kind: u8 = get(from)?;
        if kind == 0 {
            return Ok(None);
        }
        let (clock, time_ms, horizon) = get(from)?;
        let action = match kind {
            1 => Action::Write(get_writes(from)?),
            2 => Action::Release(get(from)?),
            3 => Action::Adopt { release: get(from)?, segments: get(from)? },
            4 => Action::Forget(get(from)?),
            _ => return Err(Malformed),
        };
        Ok(Some(Command { clock, time_ms, horizon, action }))
    })
}

/// The key of each record, with the number of bytes that follow its value in the encoded entry.
pub(super) fn value_ends(writes: &Writes) -> impl Iterator<Item = (&Bytes, usize)> {
    let mut bytes_after = writes.receipts.len()
        + writes.records.iter().map(|written| written.record.value_bytes()).sum::<usize>();
    writes.records.iter().map(move |written| {
        bytes_after -= written.record.value_bytes();
        (&written.key, bytes_after)
    })
}

fn put_writes(writes: &Writes, out: &mut Vec<u8>) {
    const LENGTHS_BYTES: usize = 12;
    out.reserve(
        16 + writes.receipts.len()
            + writes.records.iter().map(|written| LENGTHS_BYTES + written.bytes()).sum::<usize>(),
    );
    writes.repeated.put(out);
    put_length(writes.records.len(), out);
    for Written { key, record, .. } in &writes.records {
        put_length(key.len(), out);
        out.put_slice(key);
        put_length(codec::encoded_len(record) - record.value_bytes(), out);
        codec::encode_start(record, out);
        put_length(record.value_bytes(), out);
    }
    put_length(writes.receipts.len(), out);
    for value in writes.records.iter().filter_map(|written| written.record.value.as_ref()) {
        out.put_slice(value);
    }
    out.put_slice(&writes.receipts);
}

fn get_writes(from: &mut Bytes) -> Result<Writes, Malformed> {
    let repeated = get(from)?;
    let mut starts = Vec::new();
    for _ in 0..get_length(from)? {
        let key = get_length(from).and_then(|bytes| take(bytes, from))?;
        let start = get_length(from).and_then(|bytes| take(bytes, from))?;
        starts.push((key, start, get_length(from)?));
    }
    let receipt_bytes = get_length(from)?;
    let mut records = Vec::with_capacity(starts.len());
    for (key, start, value_bytes) in starts {
        let value = take(value_bytes, from)?;
        let record = codec::parse(&start).and_then(|parts| parts.to_record_with(|_| value));
        records.push(Written { token: Token::of(&key), key, record: record.map_err(|_error| Malformed)? });
    }
    Ok(Writes { records, receipts: take(receipt_bytes, from)?, repeated })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::CommitProof;
    use crate::record::{Record, Version};
    use crate::sets::{Adopted, Floor};

    fn written(key: &'static str, record: Record) -> Written {
        Written { token: Token::of(key.as_bytes()), key: key.into(), record }
    }

    fn writes() -> Writes {
        let version = Version { hlc: 5, node: 6 };
        let typed =
            Record { content_type: "a/b".into(), expires_at_ms: Some(7), ..Record::value(version, "first") };
        let records = vec![
            written("a", typed),
            written("b", Record::tombstone(version)),
            written("c", Record::value(version, "")),
            written("d", Record::value(version, "last")),
        ];
        Writes { records, receipts: "receipts".into(), repeated: 4 }
    }

    fn command(action: Action) -> Command {
        Command { clock: 1, time_ms: 2, horizon: 3, action }
    }

    #[test]
    fn commands_survive_their_encoding_and_a_shorter_or_longer_one_is_refused() {
        let history = History::from_starts(&[Position { term: Term { number: 8, leader: 2 }, index: 9 }]);
        let floor = Floor { clock: 10, time_ms: 11 };
        let adopted = Adopted { segment: Segment(12), released_since: 13, since: 14, floor };
        for action in [
            Action::Write(writes()),
            Action::Release(vec![Segment(1), Segment(65_535)]),
            Action::Adopt { release: Arc::new(CommitProof { index: 15, history }), segments: vec![adopted] },
            Action::Forget(vec![(Segment(16), floor)]),
        ] {
            let command = Some(command(action));
            let encoded = Bytes::from(encode_command(command.as_ref()));
            assert_eq!(format!("{:?}", decode_command(encoded.clone()).unwrap()), format!("{command:?}"));
            assert!((0..encoded.len()).all(|bytes| decode_command(encoded.slice(..bytes)).is_err()));
            assert!(decode_command([&encoded[..], &[0]].concat().into()).is_err());
        }
    }

    #[test]
    fn each_value_is_where_its_end_says() {
        let encoded = encode_command(Some(&command(Action::Write(writes()))));
        let writes = writes();
        for (written, (key, bytes_after)) in writes.records.iter().zip(value_ends(&writes)) {
            let value = written.record.value.clone().unwrap_or_default();
            assert!(
                *key == written.key && encoded[..encoded.len() - bytes_after].ends_with(&value),
                "{key:?}"
            );
        }
        assert!(encoded.ends_with(b"receipts"));
    }

    #[test]
    fn the_entries_of_a_set_are_in_the_order_of_their_indexes() {
        let key = |index, number| {
            MetadataKey::Entry(SetId(1), Position { term: Term { number, leader: 0 }, index })
        };
        assert!(key(255, 9).encode() < key(256, 1).encode());
        assert_eq!(MetadataKey::decode(&key(255, 9).encode()).unwrap(), key(255, 9));
    }
}
