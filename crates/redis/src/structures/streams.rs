//! What commands do with a [stream](thrifty_core::record::structure::stream). Its header has the position 0.

use super::removal::{removals, remove_at};
use super::write::Planned;
use super::{Changes, MAX_REPLY_BYTES, Members, reply_too_large};
use crate::error::{Code, Error};
use crate::reply::Reply;
use bytes::Bytes;
use std::ops::RangeInclusive;
use thrifty_core::record::structure::stream::{self, Id};
use thrifty_core::record::structure::{Kind, Member};
use thrifty_core::tree::Replacement;

/// An approximate trim removes whole batches of entries, so most additions trim nothing. These are a batch's limits.
const BATCH_ENTRIES: usize = 100;
const BATCH_BYTES: usize = 64 << 10;

const NOT_ABOVE: Error =
    Error::fixed(Code::Err, "The ID specified in XADD is equal or smaller than the target stream top item");

/// A command that reads a stream.
#[derive(Clone, PartialEq, Debug)]
pub enum StreamRead {
    Length,
    /// Up to so many entries with these ids.
    Range {
        ids: RangeInclusive<Id>,
        is_reversed: bool,
        count: usize,
    },
    /// The last id that it has given, as a text.
    LastId,
    /// `XINFO STREAM`.
    Info,
}

/// A command that changes it.
#[derive(Clone, PartialEq, Debug)]
pub enum StreamWrite {
    /// `fields` is the value of the new entry.
    Add {
        id: NewId,
        fields: Bytes,
        creates: bool,
        trim: Option<Trim>,
    },
    Trim(Trim),
    Delete(Vec<Bytes>),
}

/// The id of a new entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NewId {
    /// That of the present time, or the next one after the last. So ids rise, whatever the clocks do.
    Any,
    /// The next one with these milliseconds.
    InMs(u64),
    Exactly(Id),
}

/// Which of the oldest entries go.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Trim {
    pub keeps: Kept,
    /// If the trim is approximate, the most entries that it removes.
    pub limit: Option<usize>,
}

/// What a trim keeps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kept {
    Newest(usize),
    From(Id),
}

/// The position of the first entry with at least this id.
fn rank(stream: &mut Members<'_>, id: Id) -> Result<usize, Error> {
    stream.rank(1.0, &id.name())
}

fn header(stream: &mut Members<'_>) -> Result<(Option<Member>, Id), Error> {
    let header = stream.find(&Bytes::new())?;
    let last = header.as_ref().and_then(|header| Id::of(&header.value)).unwrap_or_default();
    Ok((header, last))
}

fn entry_reply(Member { name, value, .. }: Member) -> Reply {
    let texts =
        stream::decode(&value).unwrap_or_default().into_iter().map(|text| Reply::Text(value.slice_ref(text)));
    Reply::List(vec![
        Reply::text(Id::of(&name).unwrap_or_default().to_string()),
        Reply::List(texts.collect()),
    ])
}

/// Many short fields take far more memory in a reply than in their entry, so it counts them as it goes.
fn entries_reply(entries: Vec<Member>) -> Result<Reply, Error> {
    let mut replies = Vec::with_capacity(entries.len());
    let mut bytes = 0;
    for reply in entries.into_iter().map(entry_reply) {
        bytes += reply.bytes();
        if bytes > MAX_REPLY_BYTES {
            return Err(reply_too_large(Kind::Stream));
        }
        replies.push(reply);
    }
    Ok(Reply::List(replies))
}

/// What Redis tells of a stream, without the counts of its radix tree and of entries that are gone.
fn info(stream: &mut Members<'_>) -> Result<Reply, Error> {
    let Some(entries) = stream.len().checked_sub(1) else {
        return Err(Error::fixed(Code::Err, "no such key"));
    };
    let mut entry_at = |position: usize| -> Result<Reply, Error> {
        if entries == 0 {
            return Ok(Reply::Null);
        }
        Ok(stream.slice(position..position + 1)?.pop().map(entry_reply).unwrap_or_default())
    };
    let [first, last] = [1, entries].map(&mut entry_at);
    let facts = [
        ("length", Reply::count(entries)),
        ("last-generated-id", Reply::text(header(stream)?.1.to_string())),
        ("groups", Reply::count(0)),
        ("first-entry", first?),
        ("last-entry", last?),
    ];
    Ok(Reply::Map(facts.into_iter().map(|(name, fact)| (Reply::text(name), fact)).collect()))
}

impl StreamRead {
    /// The most entries that it uses, if its arguments tell.
    pub(super) fn most(&self) -> Option<usize> {
        match self {
            StreamRead::Length | StreamRead::LastId => Some(1),
            StreamRead::Info => Some(3),
            StreamRead::Range { count, .. } => Some(*count).filter(|count| *count != usize::MAX),
        }
    }

    pub(super) fn reply(&self, stream: &mut Members<'_>) -> Result<Reply, Error> {
        let len = stream.len();
        Ok(match self {
            StreamRead::Length => Reply::count(len.saturating_sub(1)),
            StreamRead::LastId => Reply::text(header(stream)?.1.to_string()),
            StreamRead::Info => info(stream)?,
            StreamRead::Range { count: 0, .. } if len > 0 => Reply::NullList,
            StreamRead::Range { ids, is_reversed, count } => {
                let from = rank(stream, *ids.start());
                let end = ids.end().0.checked_add(1).map_or(Ok(len), |next| rank(stream, Id(next)));
                let (from, end) = (from?, end?);
                let taken = end.saturating_sub(from).min(*count);
                let mut entries =
                    stream.slice(if *is_reversed { end - taken..end } else { from..from + taken })?;
                if *is_reversed {
                    entries.reverse();
                }
                entries_reply(entries)?
            }
        })
    }
}

impl StreamWrite {
    /// See [`StreamRead::most`].
    pub(super) fn most(&self) -> Option<usize> {
        match self {
            StreamWrite::Add { trim: None, .. } => Some(1),
            StreamWrite::Delete(names) => Some(names.len()),
            StreamWrite::Add { .. } | StreamWrite::Trim(_) => None,
        }
    }

    pub(super) fn plan(&self, stream: &mut Members<'_>, now_ms: u64) -> Result<Planned, Error> {
        let len = stream.len();
        Ok(match self {
            StreamWrite::Add { creates: false, .. } if len == 0 => (Reply::Null, None),
            StreamWrite::Add { id, fields, trim, .. } => {
                let (old, last) = header(stream)?;
                let id = id.after(last, now_ms)?;
                let entries = len.saturating_sub(1);
                let removed = trim.map(|trim| trim.count(stream, Some(id))).transpose()?.unwrap_or(0);
                let new = (removed <= entries)
                    .then(|| Member { value: fields.clone(), ..Member::named(id.name()) });
                let header = stream::header(id);
                let added = |header, new| {
                    vec![Replacement { old, new: Some(header) }, Replacement { old: None, new }]
                };
                let changes = match trim_oldest(stream, removed.min(entries))? {
                    None => Changes::Some(added(header, new)),
                    Some(Changes::Some(mut all)) => {
                        all.extend(added(header, new));
                        Changes::Some(all)
                    }
                    Some(Changes::Only(mut kept)) => {
                        kept.retain(|entry| !entry.name.is_empty());
                        Changes::Only([header].into_iter().chain(kept).chain(new).collect())
                    }
                    // The new entry comes last, so the others keep their positions.
                    Some(Changes::Cut(_, positions)) => Changes::Cut(added(header, new), positions),
                };
                (Reply::text(id.to_string()), Some(changes))
            }
            StreamWrite::Trim(trim) => {
                let removed = trim.count(stream, None)?;
                (Reply::count(removed), trim_oldest(stream, removed)?)
            }
            StreamWrite::Delete(names) => {
                let found = Vec::from_iter(stream.find_all(names)?.into_values());
                (Reply::count(found.len()), removals(found))
            }
        })
    }
}

fn trim_oldest(stream: &mut Members<'_>, count: usize) -> Result<Option<Changes>, Error> {
    let oldest = 1..1 + count;
    remove_at(stream, [oldest])
}

impl NewId {
    fn after(self, last: Id, now_ms: u64) -> Result<Id, Error> {
        let next = last.0.checked_add(1).map(Id).ok_or(Error::fixed(
            Code::Err,
            "The stream has exhausted the last possible ID, unable to add more items",
        ))?;
        match self {
            NewId::Any => Ok(Id::new(now_ms, 0).max(next)),
            NewId::InMs(ms) => Some(Id::new(ms, 0).max(next)).filter(|id| id.ms() == ms).ok_or(NOT_ABOVE),
            NewId::Exactly(id) => (id >= next).then_some(id).ok_or(NOT_ABOVE),
        }
    }
}

impl Trim {
    /// How many entries it removes, after one with this id was added.
    fn count(self, stream: &mut Members<'_>, added: Option<Id>) -> Result<usize, Error> {
        let count = match self.keeps {
            Kept::Newest(count) => {
                (stream.len().saturating_sub(1) + usize::from(added.is_some())).saturating_sub(count)
            }
            Kept::From(first) => {
                rank(stream, first)?.saturating_sub(1) + usize::from(added.is_some_and(|id| id < first))
            }
        };
        let Some(limit) = self.limit else { return Ok(count) };
        let entries = stream.len().saturating_sub(1);
        let fitting = BATCH_BYTES / stream.usual_bytes().max(1);
        let batch = BATCH_ENTRIES.min(fitting).min(limit).min(entries).max(1);
        Ok(count.min(limit).min(entries) / batch * batch)
    }
}
