//! The bytes of each kind of message. [`checks`](super::checks) looks at their meaning.

use crate::log::{self, Append, Checkpoint, Condition, Entry, Prepare, Promise, ReadIndex, Round, Suffix};
use crate::record::{MAX_KEY_BYTES, Record};
use crate::replica::digest::Digest;
use crate::replica::engine::codec;
use crate::sets::store::encoding::{decode_command, put_command};
use crate::sets::store::parts::{Malformed, Part, get, get_length, put_length, put_list, structs, take};
use crate::sets::{
    Body, Command, Fetch, FetchId, Fetched, Head, LogEnd, Partition, Reach, Recover, Recovery, Scope, SetId,
    Tombstones,
};
use bytes::{BufMut, Bytes};
use std::collections::BTreeMap;
use std::sync::Arc;

type LogMessage = log::Message<Head>;
type LogBody = log::Body<Head>;
type LogAppend = Append<Head>;
type LogPromise = Promise<Head>;
type LogSuffix = Suffix<Head>;
type LogCheckpoint = Checkpoint<Head>;

/// Encodes each of these enums as the number of its variant, and then the fields of that.
macro_rules! enums {
    ($($name:ident { $($kind:literal => $variant:ident $(($only:ident))? $({ $($field:ident),* })?,)* })*) => {$(
        impl Part for $name {
            fn put(&self, out: &mut Vec<u8>) {
                match self {$(
                    $name::$variant $(($only))? $({ $($field),* })? => {
                        out.put_u8($kind);
                        $($only.put(out);)?
                        $($($field.put(out);)*)?
                    }
                )*}
            }

            fn get(from: &mut Bytes) -> Result<Self, Malformed> {
                match get::<u8>(from)? {
                    $($kind => {
                        $(let $only = get(from)?;)?
                        $($(let $field = get(from)?;)*)?
                        Ok($name::$variant $(($only))? $({ $($field),* })?)
                    })*
                    _ => Err(Malformed),
                }
            }
        }
    )*};
}

enums! {
    Body {
        0 => Log(message),
        1 => Fetch(fetch),
        2 => Fetched(fetched),
        3 => AwaitRelease,
        4 => Released { head, proof },
        5 => AskCoverage,
        6 => Coverage { clock, segments },
        7 => AskTombstones { segment, after },
        8 => Tombstones(tombstones),
        9 => NoCopy(id),
        10 => AskLead,
        11 => Recover(step),
        12 => Recovered(step),
        13 => AskTime(write),
        14 => Time(write),
    }
    Recover {
        0 => Report,
        1 => Apply(ends),
        2 => Copy,
    }
    Recovery {
        0 => Reported(ends),
        1 => Applied,
        2 => Copied { digest, clock, time_ms },
    }
    LogBody {
        0 => Append(append),
        1 => Ack { last, commit },
        2 => Gap { last, attempt },
        3 => Confirm(round),
        4 => Read(round),
        5 => ReadIndex(answer),
        6 => Behind(round),
        7 => Wake { reaches_majority },
        8 => PreVote,
        9 => Agree,
        10 => Disagree(proof),
        11 => Prepare(prepare),
        12 => Promise(promise),
        13 => Stale,
    }
    Condition {
        0 => Whole,
        1 => Damaged,
        2 => Salvaged,
    }
    Partition {
        0 => Receipts(set),
        1 => Segment(segment),
    }
    Scope {
        0 => Key(key),
        1 => Digest(digest),
        2 => Range { after, until, fingerprints },
    }
    Reach {
        0 => Start,
        1 => Key(key),
        2 => End,
    }
}

structs! {
    LogMessage { term, body }
    LogAppend { suffix, sent, attempt, committed_by_all, needs_ack, round }
    LogPromise { prepare, condition, better }
    LogSuffix { history, commit, skip, entries }
    LogCheckpoint { position, head }
    Head { clock, time_ms, horizon, repeated, tenures }
    Round { generation, number }
    ReadIndex { round, commit, last }
    Prepare { commit, last }
    Fetch { id, proof, partition, scope, floor }
    FetchId { generation, number }
    Fetched { id, is_complete, records, reach }
    Tombstones { segment, records, reach }
    LogEnd { set, last, history }
    SetId { 0 }
    Digest { 0 }
}

/// Its position, and its command as a list of bytes.
impl Part for Entry<Arc<Command>> {
    fn put(&self, out: &mut Vec<u8>) {
        self.position.put(out);
        let start = out.len();
        put_length(0, out);
        put_command(self.command.as_deref(), out);
        let (length, command) = out[start..].split_at_mut(size_of::<u32>());
        length.copy_from_slice(&(command.len() as u32).to_be_bytes());
    }

    fn get(from: &mut Bytes) -> Result<Self, Malformed> {
        Ok(Entry { position: get(from)?, command: decode_command(get_bytes(from)?)?.map(Arc::new) })
    }
}

/// Its [encoding](codec) as a list of bytes.
impl Part for Record {
    fn put(&self, out: &mut Vec<u8>) {
        put_length(codec::encoded_len(self), out);
        codec::encode(self, out);
    }

    fn get(from: &mut Bytes) -> Result<Self, Malformed> {
        let encoded = get_bytes(from)?;
        let parts = codec::parse(&encoded);
        parts
            .and_then(|parts| parts.to_record_with(|value| encoded.slice_ref(value)))
            .map_err(|_error| Malformed)
    }
}

/// A key, as a list of bytes.
impl Part for Bytes {
    fn put(&self, out: &mut Vec<u8>) {
        put_length(self.len(), out);
        out.put_slice(self);
    }

    fn get(from: &mut Bytes) -> Result<Self, Malformed> {
        let key = get_bytes(from)?;
        if key.len() <= MAX_KEY_BYTES { Ok(key) } else { Err(Malformed) }
    }
}

impl Part for Arc<[u64]> {
    fn put(&self, out: &mut Vec<u8>) {
        put_list(self, out);
    }

    fn get(from: &mut Bytes) -> Result<Self, Malformed> {
        get::<Vec<u64>>(from).map(Arc::from)
    }
}

/// A list of keys with their values.
impl<K: Part + Ord, V: Part> Part for BTreeMap<K, V> {
    fn put(&self, out: &mut Vec<u8>) {
        put_length(self.len(), out);
        for (key, value) in self {
            key.put(out);
            value.put(out);
        }
    }

    fn get(from: &mut Bytes) -> Result<Self, Malformed> {
        (0..get_length(from)?).map(|_| get::<(K, V)>(from)).collect()
    }
}

/// A longer value isn't copied out of its message. A shorter one would keep much more memory alive than it needs.
pub(super) const MAX_COPIED_BYTES: usize = 12 << 10;

/// A list of bytes. Only a large one shares the memory of the input.
fn get_bytes(from: &mut Bytes) -> Result<Bytes, Malformed> {
    let bytes = take(get_length(from)?, from)?;
    Ok(if bytes.len() > MAX_COPIED_BYTES { bytes } else { Bytes::copy_from_slice(&bytes) })
}
