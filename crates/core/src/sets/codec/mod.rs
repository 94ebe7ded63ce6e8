//! The encoding of [messages](Message) between nodes, and of the promises in a node's vault.
//!
//! Commands, tenures, histories and numbers have the same bytes as on disk, which `store::encoding` describes. A
//! message is its epoch, its set's id, the list of that set's nodes, and its body. An enum is a byte for its kind, and
//! then its fields. `bodies` has the numbers of the kinds and the order of the fields.
//!
//! Messages come from outside. So [`decode`] allocates at most a fixed multiple of its input, computes the tokens of
//! keys itself, and refuses what `checks` finds wrong. It can't see whether a message fits the receiver's log. The sets
//! drop one that doesn't. So a faulty member stops no other node, although it can spoil the data of its own sets.
//!
//! A large command or record is a slice of the input. A small one is copied, because the log keeps its entries for a
//! while, and each would keep a whole frame in memory.

mod bodies;
mod checks;
#[cfg(any(test, feature = "testing"))]
pub mod samples;

use super::store::parts::{Malformed, Part, get, get_length, put_length, put_list, take, whole};
use super::{Body, Head, Message, Recover, Recovery, Scope, Set, SetId};
use crate::log::{self, Append, Promise, Term};
use crate::record::Record;
use crate::record::clock::Stamp;
use crate::replica::engine::{StorageError, codec};
use crate::ring::layout::MAX_MEMBERS;
use crate::ring::node::{NodeId, RingId};
use crate::ring::token::SegmentCount;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The most sets that a [`Context`] remembers. Two nodes share far fewer. At the limit, it forgets them all.
const MAX_KNOWN_SETS: usize = 256;

/// It remembers no set with more nodes than this, so that its memory stays below a mebibyte.
const MAX_KNOWN_NODES: usize = 128;

/// What [`estimate`] counts for the fixed fields of a message, and of each entry, record or tenure in it.
const MESSAGE_BYTES: usize = 256;
const ITEM_BYTES: usize = 64;

/// What [`decode`] has to know about the receiver.
#[derive(Debug)]
pub struct Context {
    /// The latest stamp that the receiver accepts. The caller keeps it up to date.
    pub latest: Stamp,
    ring: RingId,
    segments: SegmentCount,
    /// The sets of earlier messages. The next ones share them, and need no hash.
    sets: BTreeMap<SetId, Arc<Set>>,
}

/// Why a message is refused. It has no effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DecodeError {
    /// The sender is faulty.
    #[error("a message of a replica set has a format that this program does not know")]
    Malformed,
    /// The sender is faulty.
    #[error("a message of a replica set is invalid: {0}")]
    Invalid(&'static str),
    /// It has this stamp, which is after [`Context::latest`]. Some node has had a wrong clock.
    #[error("a message of a replica set has a version that is too far ahead")]
    Ahead(Stamp),
}

impl From<Malformed> for DecodeError {
    fn from(Malformed: Malformed) -> Self {
        DecodeError::Malformed
    }
}

/// Appends a message to `out`.
pub fn encode(message: &Message, out: &mut Vec<u8>) {
    message.epoch.put(out);
    put_set(&message.set, out);
    message.body.put(out);
}

/// Decodes a message that takes all of these bytes, and checks it.
pub fn decode(mut bytes: Bytes, context: &mut Context) -> Result<Message, DecodeError> {
    let epoch = get(&mut bytes)?;
    let set = context.get_set(&mut bytes)?;
    let message = Message { epoch, set, body: whole(bytes, get)? };
    checks::check(&message, context)?;
    Ok(message)
}

/// About the size of a message, for the limits of queues. It looks at no value.
pub fn estimate(message: &Message) -> usize {
    let of_head = |head: &Head| head.tenures.len() * ITEM_BYTES;
    let of_records = |records: &[(Bytes, Record)]| -> usize {
        records.iter().map(|(key, record)| ITEM_BYTES + key.len() + codec::encoded_len(record)).sum()
    };
    let content = match &message.body {
        Body::Log(message) => match &message.body {
            log::Body::Append(Append { suffix, .. })
            | log::Body::Promise(Promise { better: Some((_, suffix)), .. }) => {
                let commands = suffix.entries.iter().filter_map(|entry| entry.command.as_ref());
                let skip = suffix.skip.as_ref().map_or(0, |skip| of_head(&skip.head));
                skip + suffix.entries.len() * ITEM_BYTES
                    + commands.map(<Head as log::Head>::bytes).sum::<usize>()
            }
            _ => 0,
        },
        Body::Fetch(fetch) => match &fetch.scope {
            Scope::Key(key) => key.len(),
            Scope::Digest(_) => 0,
            Scope::Range { fingerprints, .. } => size_of_val(&**fingerprints),
        },
        Body::Fetched(fetched) => of_records(&fetched.records),
        Body::Tombstones(tombstones) => of_records(&tombstones.records),
        Body::Released { head, .. } => of_head(head),
        Body::Coverage { segments, .. } => size_of_val(&segments[..]),
        Body::Recover(Recover::Apply(ends)) | Body::Recovered(Recovery::Reported(ends)) => {
            ends.len() * ITEM_BYTES
        }
        Body::NoCopy(_)
        | Body::AwaitRelease
        | Body::AskCoverage
        | Body::AskTombstones { .. }
        | Body::AskLead
        | Body::AskTime(_)
        | Body::Time(_)
        | Body::Recover(_)
        | Body::Recovered(_) => 0,
    };
    MESSAGE_BYTES + content
}

/// The [promises](super::Outputs::promises) of a node: a list of sets, each with its term.
pub fn encode_promises(promises: &[(Arc<Set>, Term)]) -> Vec<u8> {
    let mut out = Vec::new();
    put_length(promises.len(), &mut out);
    for (set, term) in promises {
        put_set(set, &mut out);
        term.put(&mut out);
    }
    out
}

/// The reverse of [`encode_promises`].
pub fn decode_promises(bytes: Bytes) -> Result<Vec<(Arc<Set>, Term)>, StorageError> {
    let promise = |from: &mut Bytes| {
        let set = Set::from_parts(SetId(get(from)?), get(from)?);
        let term = get(from)?;
        checks::term_of(&set, term).map_err(|_invalid| Malformed)?;
        Ok((Arc::new(set), term))
    };
    Ok(whole(bytes, |from| (0..get_length(from)?).map(|_| promise(from)).collect())?)
}

fn put_set(set: &Set, out: &mut Vec<u8>) {
    set.id().0.put(out);
    put_list(set.nodes(), out);
}

impl Context {
    /// For a node of this ring. It stays valid until a forced removal gives the ring another id.
    pub fn new(ring: RingId, segments: SegmentCount, latest: Stamp) -> Self {
        Context { latest, ring, segments, sets: BTreeMap::new() }
    }

    /// Decodes a set, which must be what [`Set::new`] makes of its nodes in this ring.
    fn get_set(&mut self, from: &mut Bytes) -> Result<Arc<Set>, DecodeError> {
        let id = SetId(get(from)?);
        let count = get_length(from)?;
        if !(1..=MAX_MEMBERS).contains(&count) {
            return Err(DecodeError::Invalid("its set has no nodes, or too many"));
        }
        let listed = take(count * size_of::<NodeId>(), from)?;
        let nodes = listed.as_chunks().0.iter().map(|node| NodeId(u128::from_be_bytes(*node)));
        let has_these_nodes = |set: &Set| set.nodes().iter().copied().eq(nodes.clone());
        if let Some(known) = self.sets.get(&id).filter(|known| has_these_nodes(known)) {
            return Ok(known.clone());
        }
        let set = Arc::new(Set::new(self.ring, BTreeSet::from_iter(nodes.clone())));
        if set.id() != id || !has_these_nodes(&set) {
            return Err(DecodeError::Invalid("the id of its set does not fit its nodes and this ring"));
        }
        if count <= MAX_KNOWN_NODES {
            if self.sets.len() >= MAX_KNOWN_SETS {
                self.sets.clear();
            }
            self.sets.insert(id, set.clone());
        }
        Ok(set)
    }
}

#[cfg(test)]
mod tests;
