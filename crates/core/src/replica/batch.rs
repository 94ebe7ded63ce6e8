//! Batches: the questions for one replica, in one flat buffer.
//!
//! A coordinator writes each question into the buffer once. The buffer goes to the owner as it is, and the replica
//! reads it there. The keys and values that its engine gets are parts of that buffer.
//!
//! Nodes of other versions read this format, so it must not change. Numbers are big-endian. Each *item* has:
//!
//! | bytes | content |
//! |---|---|
//! | 1 | the [`Kind`]; 128 is added if the request is traced, and 64 if the item has an annex |
//! | 16, if traced | the id of the trace |
//! | 16 | the token of the key |
//! | 4 + n | the key; for a page, the prefix |
//! | 4 + n | the body |
//! | 4 + n, if it has one | the [annex](Question::annex) |
//!
//! | kind | body |
//! |---|---|
//! | 0 read, 1 version | nothing |
//! | 2 write, 3 write-back | the record, as the [`codec`] encodes it |
//! | 4 prepare | a record that has only the lock |
//! | 5 page | the segment (2), whether to leave out the values (1), the size (4), the key after which it begins |
//!
//! A large value is not copied for each owner. Its item is alone in its batch and has an empty value, and the batch
//! refers to the real one.

use crate::record::clock::Stamp;
use crate::record::{MAX_CONTENT_TYPE_BYTES, MAX_KEY_BYTES, MAX_VALUE_BYTES, Record};
use crate::replica::engine::codec;
use crate::request::question::{Ask, Direction, Question, Stretch, TraceId};
use crate::ring::token::{Epoch, Segment, Token};
use bytes::{Buf, BufMut, Bytes};
use smallvec::SmallVec;
use std::mem::take;
use std::ops::Range;
use std::sync::Arc;

/// The most items in a batch.
pub const MOST_ITEMS: usize = 128;

/// The first capacity of the lists for a batch with several items. A list that grows is copied each time.
const USUAL_ITEMS: usize = 32;

/// A batch ends when it has this many bytes, and larger values are not copied.
pub const LARGE: usize = 12 << 10;

/// Marks the kind of an item whose request is traced.
const TRACED: u8 = 128;

/// Marks the kind of an item that has an annex.
const ANNEXED: u8 = 64;

/// The kinds of pages by their numbers: the direction, and whether they have only keys.
const PAGES: [(Direction, bool); 3] =
    [(Direction::Forward, false), (Direction::Forward, true), (Direction::Backward, true)];

/// Which [`Ask`] an item has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(missing_docs, reason = "see `Ask`")]
pub enum Kind {
    Read,
    Version,
    Write,
    WriteBack,
    Prepare,
    Page,
}

impl Kind {
    /// In the order of their numbers.
    const ALL: [Kind; 6] =
        [Kind::Read, Kind::Version, Kind::Write, Kind::WriteBack, Kind::Prepare, Kind::Page];

    /// Whether it changes what the replica stores.
    #[inline]
    pub fn writes(self) -> bool {
        matches!(self, Kind::Write | Kind::WriteBack | Kind::Prepare)
    }
}

/// A set of kinds, with one bit for each.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Kinds(u8);

impl Kinds {
    #[inline]
    fn and(self, kind: Kind) -> Self {
        Kinds(self.0 | 1 << kind as u8)
    }
}

/// Questions of one epoch, at least one. See the module's documentation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Batch {
    epoch: Epoch,
    count: usize,
    kinds: Kinds,
    items: Bytes,
    large_value: Option<Bytes>,
}

impl Batch {
    /// Checks the [parts](Batch::into_parts) that another node has sent. A record is checked only when it is
    /// [decoded](Item::ask), so that a bad one doesn't fail the other questions.
    pub fn received(epoch: Epoch, items: Bytes, large_value: Option<Bytes>) -> Option<Batch> {
        let batch = Batch { epoch, count: 0, kinds: Kinds::default(), items, large_value };
        let (mut count, mut bytes, mut kinds, mut keys) =
            (0, 0, batch.kinds, Vec::with_capacity(USUAL_ITEMS));
        for item in batch.items().take(MOST_ITEMS) {
            let is_valid =
                item.key.len() <= MAX_KEY_BYTES && (item.kind == Kind::Page || !item.key.is_empty());
            (count, bytes) = is_valid.then_some((count + 1, bytes + item.all.len()))?;
            kinds = kinds.and(item.kind);
            if item.kind != Kind::Page {
                keys.push((item.key, item.token));
            }
        }
        let is_whole = count > 0 && bytes == batch.items.len() && (count == 1 || batch.large_value.is_none());
        let tokens = Token::of_each(keys.iter().map(|(key, _)| *key));
        (is_whole && keys.iter().map(|(_, token)| token).eq(&tokens)).then_some(Batch {
            count,
            kinds,
            ..batch
        })
    }

    /// The epoch, the items, and the large value.
    pub fn into_parts(self) -> (Epoch, Bytes, Option<Bytes>) {
        (self.epoch, self.items, self.large_value)
    }

    /// The sender's epoch.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// The number of items.
    pub fn count(&self) -> usize {
        self.count
    }

    /// The memory that it takes.
    pub fn bytes(&self) -> usize {
        self.items.len() + self.large_value.as_ref().map_or(0, Bytes::len)
    }

    /// Whether any item changes what the replica stores.
    pub fn writes(&self) -> bool {
        self.has(Kind::writes)
    }

    /// Whether any item is of such a kind. It reads none of them.
    #[inline]
    pub fn has(&self, is_such: impl Fn(Kind) -> bool) -> bool {
        Kind::ALL.into_iter().any(|kind| self.kinds.and(kind) == self.kinds && is_such(kind))
    }

    /// The items in order.
    #[inline]
    pub fn items(&self) -> impl Iterator<Item = Item<'_>> {
        let mut rest = &self.items[..];
        std::iter::from_fn(move || {
            let (before, [kind]) = (rest, first(&mut rest)?);
            let trace =
                if kind >= TRACED { TraceId::new(u128::from_be_bytes(first(&mut rest)?)) } else { None };
            let (has_annex, kind) = (kind & ANNEXED != 0, *Kind::ALL.get(usize::from(kind % ANNEXED))?);
            let token = Token(u128::from_be_bytes(first(&mut rest)?));
            let mut field =
                || first(&mut rest).and_then(|length| rest.split_off(..u32::from_be_bytes(length) as usize));
            let (key, body) = (field()?, field()?);
            let annex = if has_annex { field()? } else { &[] };
            Some(Item {
                kind,
                trace,
                token,
                key,
                body,
                annex,
                all: &before[..before.len() - rest.len()],
                batch: self,
            })
        })
    }

    /// Its last items; `None` if `count` is 0.
    pub fn last(self, count: usize) -> Option<Batch> {
        let first = self.count.checked_sub(count).filter(|_| count > 0)?;
        let start: usize = self.items().take(first).map(|item| item.all.len()).sum();
        let kinds = self.items().skip(first).map(|item| item.kind).fold(Kinds::default(), Kinds::and);
        Some(Batch { count, kinds, items: self.items.slice(start..), ..self })
    }

    /// Divides the items into groups, and with them their `tags`. Each group keeps the order.
    pub fn split<T, G: PartialEq>(
        self,
        tags: Vec<T>,
        mut group: impl FnMut(Item<'_>) -> G,
    ) -> Vec<(G, Batch, Vec<T>)> {
        let (mut runs, mut end) = (SmallVec::<(G, Run), 4>::new(), 0);
        for item in self.items() {
            let (start, kind, group) = (end, item.kind, group(item));
            end += item.all.len();
            match runs.last_mut().filter(|(last, _)| *last == group) {
                Some((_, run)) => {
                    (run.bytes.end, run.count, run.kinds) = (end, run.count + 1, run.kinds.and(kind))
                }
                None => {
                    runs.push((group, Run { bytes: start..end, count: 1, kinds: Kinds::default().and(kind) }))
                }
            }
        }
        if runs.len() == 1 {
            return vec![(runs.swap_remove(0).0, self, tags)];
        }
        let (mut parts, mut tags) = (Vec::<(G, SmallVec<Run, 1>, Vec<T>)>::new(), tags.into_iter());
        for (group, run) in runs {
            let at = parts.iter().rposition(|(other, ..)| *other == group).unwrap_or_else(|| {
                parts.push((group, SmallVec::new(), Vec::new()));
                parts.len() - 1
            });
            parts[at].2.extend(tags.by_ref().take(run.count));
            parts[at].1.push(run);
        }
        parts.into_iter().map(|(group, runs, tags)| (group, self.part(&runs), tags)).collect()
    }

    /// A batch of these items. One run needs no copy.
    fn part(&self, runs: &[Run]) -> Batch {
        let items = match runs {
            [only] => self.items.slice(only.bytes.clone()),
            _ => Vec::from_iter(runs.iter().map(|run| &self.items[run.bytes.clone()])).concat().into(),
        };
        let count = runs.iter().map(|run| run.count).sum();
        let kinds = Kinds(runs.iter().fold(0, |all, run| all | run.kinds.0));
        Batch { epoch: self.epoch, count, kinds, items, large_value: None }
    }
}

/// Consecutive items of a batch.
struct Run {
    bytes: Range<usize>,
    count: usize,
    kinds: Kinds,
}

/// Takes the first bytes. Each item is read several times, and the methods of [`Buf`] cost a call each.
#[inline]
fn first<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (first, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(*first)
}

impl From<&Question> for Batch {
    fn from(question: &Question) -> Self {
        let mut alone = Questions::default();
        let Question { epoch, key, ask, annex } = question;
        alone.push((), *epoch, (key, Token::of(key)), (ask, annex), None);
        alone.into_batches().swap_remove(0).0
    }
}

/// One question of a batch.
#[derive(Clone, Copy, Debug)]
pub struct Item<'a> {
    /// What it asks.
    pub kind: Kind,
    /// Set if its request is followed through the logs.
    pub trace: Option<TraceId>,
    /// [`Token::of`] the key.
    pub token: Token,
    /// The key.
    pub key: &'a [u8],
    /// See [`Question::annex`].
    pub annex: &'a [u8],
    body: &'a [u8],
    all: &'a [u8],
    batch: &'a Batch,
}

impl Item<'_> {
    /// The sender's epoch.
    pub fn epoch(&self) -> Epoch {
        self.batch.epoch
    }

    /// The key, as a part of the batch.
    pub fn shared_key(&self) -> Bytes {
        self.batch.items.slice_ref(self.key)
    }

    /// The most bytes that the answer to a read or a page may have, see [`Question::annex`].
    pub(super) fn allowance(&self) -> usize {
        self.annex.try_into().map_or(usize::MAX, |bytes| u32::from_be_bytes(bytes) as usize)
    }

    /// The newest stamp that it has; 0 if there is none.
    pub fn newest_stamp(&self) -> Stamp {
        let parts = self.kind.writes().then(|| codec::parse(self.body).ok()).flatten();
        parts.map_or(0, |parts| parts.head().newest_stamp().max(parts.renews.unwrap_or_default().hlc))
    }

    /// What it asks; `None` if its body is invalid.
    pub fn ask(&self) -> Option<Ask> {
        Some(match self.kind {
            Kind::Read => Ask::Read,
            Kind::Version => Ask::Version,
            Kind::Write => Ask::Write(Arc::new(self.record()?)),
            Kind::WriteBack => Ask::WriteBack(Arc::new(self.record()?)),
            Kind::Prepare => Ask::Prepare(self.record()?.promised?),
            Kind::Page => {
                let mut body = self.body;
                let segment = Segment(body.try_get_u16().ok()?);
                let (direction, keys_only) = *PAGES.get(usize::from(body.try_get_u8().ok()?))?;
                let max_bytes = (body.try_get_u32().ok()? as usize).min(MAX_VALUE_BYTES);
                let after = (body.len() <= MAX_KEY_BYTES).then(|| self.batch.items.slice_ref(body))?;
                Ask::Page(Stretch {
                    segment,
                    prefix: self.shared_key(),
                    after,
                    direction,
                    keys_only,
                    max_bytes,
                })
            }
        })
    }

    /// The same with its epoch and its key.
    pub fn question(&self) -> Option<Question> {
        let annex = self.batch.items.slice_ref(self.annex);
        Some(Question { annex, ..Question::new(self.epoch(), self.shared_key(), self.ask()?) })
    }

    /// The record of a write, or the [lock](Record::lock) of a prepare; `None` if it is invalid.
    #[inline]
    pub(super) fn record(&self) -> Option<Record> {
        let parts = codec::parse(self.body).ok()?;
        if self.kind == Kind::Prepare {
            return parts.head().promised.map(Record::lock);
        }
        let shared =
            |value: &_| self.batch.large_value.clone().unwrap_or_else(|| self.batch.items.slice_ref(value));
        (parts.version.hlc > 0).then(|| parts.to_record_with(shared).ok())?
    }
}

/// Collects questions into batches, in order. Each has a `T` that says where its answer belongs.
#[derive(Debug)]
pub struct Questions<T> {
    full: Vec<(Batch, Vec<T>)>,
    /// The last batch, which still grows.
    epoch: Epoch,
    kinds: Kinds,
    items: Vec<u8>,
    tags: Vec<T>,
}

impl<T> Default for Questions<T> {
    fn default() -> Self {
        Questions { full: Vec::new(), epoch: 0, kinds: Kinds::default(), items: Vec::new(), tags: Vec::new() }
    }
}

impl<T> Questions<T> {
    pub(crate) fn is_empty(&self) -> bool {
        self.tags.is_empty() && self.full.is_empty()
    }

    /// Adds a question, with its [annex](Question::annex).
    pub fn push(
        &mut self,
        tag: T,
        epoch: Epoch,
        (key, token): (&[u8], Token),
        (ask, annex): (&Ask, &[u8]),
        trace: Option<TraceId>,
    ) {
        let large = ask.record().and_then(|record| record.value.as_ref()).filter(|value| value.len() > LARGE);
        if epoch != self.epoch
            || large.is_some()
            || self.items.len() >= LARGE
            || self.tags.len() == MOST_ITEMS
        {
            self.close(None);
        }
        let (kind, key) = match ask {
            Ask::Read => (Kind::Read, key),
            Ask::Version => (Kind::Version, key),
            Ask::Write(_) => (Kind::Write, key),
            Ask::WriteBack(_) => (Kind::WriteBack, key),
            Ask::Prepare(_) => (Kind::Prepare, key),
            Ask::Page(stretch) => (Kind::Page, &stretch.prefix[..]),
        };
        let items = &mut self.items;
        if self.tags.len() == 1 {
            items.reserve(LARGE.min(USUAL_ITEMS * items.len()));
            self.tags.reserve(USUAL_ITEMS);
        }
        items.reserve(key.len() + 256);
        items.put_u8(kind as u8 + u8::from(trace.is_some()) * TRACED + u8::from(!annex.is_empty()) * ANNEXED);
        trace.into_iter().for_each(|trace| items.put_u128(trace.get()));
        items.put_u128(token.0);
        items.put_u32(key.len() as u32);
        items.put_slice(key);
        items.put_u32(0);
        let body = items.len();
        put_body(ask, large.is_some(), items);
        let length = (items.len() - body) as u32;
        items[body - size_of::<u32>()..body].copy_from_slice(&length.to_be_bytes());
        if !annex.is_empty() {
            items.extend_from_slice(&(annex.len() as u32).to_be_bytes());
            items.extend_from_slice(annex);
        }
        (self.epoch, self.kinds) = (epoch, self.kinds.and(kind));
        self.tags.push(tag);
        if large.is_some() {
            self.close(large.cloned());
        }
    }

    /// The batches, each with the tags of its items.
    pub fn into_batches(mut self) -> Vec<(Batch, Vec<T>)> {
        self.close(None);
        self.full
    }

    fn close(&mut self, large_value: Option<Bytes>) {
        if !self.tags.is_empty() {
            let (epoch, count, items) = (self.epoch, self.tags.len(), take(&mut self.items).into());
            self.full.push((
                Batch { epoch, count, kinds: take(&mut self.kinds), items, large_value },
                take(&mut self.tags),
            ));
        }
    }
}

fn put_body(ask: &Ask, is_large: bool, items: &mut Vec<u8>) {
    match ask {
        Ask::Read | Ask::Version => {}
        // It can't be encoded, so its question gets no answer.
        Ask::Write(record) | Ask::WriteBack(record) if record.content_type.len() > MAX_CONTENT_TYPE_BYTES => {
        }
        Ask::Write(record) | Ask::WriteBack(record) if is_large => {
            codec::encode(&Record { value: Some(Bytes::new()), ..Record::clone(record) }, items);
        }
        Ask::Write(record) | Ask::WriteBack(record) => codec::encode(record, items),
        Ask::Prepare(version) => codec::encode(&Record::lock(*version), items),
        Ask::Page(Stretch { segment, after, direction, keys_only, max_bytes, .. }) => {
            items.put_u16(segment.0);
            items.put_u8(if *direction == Direction::Backward { 2 } else { (*keys_only).into() });
            items.put_u32(u32::try_from(*max_bytes).unwrap_or(u32::MAX));
            items.put_slice(after);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Version;

    const VERSION: Version = Version { hlc: 2, node: 3 };

    fn batches(asks: &[(Epoch, Ask)]) -> Vec<(Batch, Vec<usize>)> {
        let mut questions = Questions::default();
        for (at, (epoch, ask)) in asks.iter().enumerate() {
            questions.push(at, *epoch, (b"k", Token::of(b"k")), (ask, &[]), TraceId::new(at as u128));
        }
        questions.into_batches()
    }

    fn write(bytes: usize) -> Ask {
        Ask::Write(Record::value(VERSION, vec![7; bytes]).into())
    }

    #[test]
    fn questions_arrive_as_they_were_asked_and_a_large_value_or_another_epoch_begins_a_batch() {
        let (prefix, after) = ("a".into(), "ab".into());
        let page = Ask::Page(Stretch {
            segment: Segment(9),
            prefix,
            after,
            direction: Direction::Backward,
            keys_only: true,
            max_bytes: 5,
        });
        let deleted = Ask::WriteBack(Record { renews: Some(VERSION), ..Record::tombstone(VERSION) }.into());
        let asks =
            [Ask::Read, write(0), page, write(LARGE + 1), deleted, Ask::Prepare(VERSION), Ask::Version];
        let asks: Vec<_> = [1, 1, 1, 1, 1, 2, 2].into_iter().zip(asks).collect();
        let (batches, tags): (Vec<_>, Vec<_>) = batches(&asks).into_iter().unzip();
        assert_eq!(tags, [&[0, 1, 2][..], &[3], &[4], &[5, 6]]);
        for (batch, tags) in batches.into_iter().zip(tags) {
            let (epoch, items, large_value) = batch.clone().into_parts();
            assert_eq!(Batch::received(epoch, items, large_value).as_ref(), Some(&batch));
            for (item, at) in batch.items().zip(tags) {
                assert_eq!(
                    ((epoch, item.ask().unwrap()), item.trace),
                    (asks[at].clone(), TraceId::new(at as u128))
                );
            }
        }
    }

    #[test]
    fn the_format_stays_the_same() {
        let (batch, _) = batches(&[(1, write(1))]).remove(0);
        let version = [[0, 0, 0, 0, 0, 0, 0, 2], [0, 0, 0, 0, 0, 0, 0, 3]].concat();
        let token = Token::of(b"k").0.to_be_bytes();
        assert_eq!(
            batch.items,
            [&[2][..], &token, &[0, 0, 0, 1, b'k', 0, 0, 0, 18], &version, &[1, 7]].concat()
        );
    }

    #[test]
    fn an_annex_arrives_with_its_question() {
        let question = Question { annex: "label".into(), ..Question::new(1, "k", write(1)) };
        let batch = Batch::from(&question);
        assert_eq!(batch.items().next().unwrap().question().unwrap().annex, "label");
    }

    #[test]
    fn a_batch_that_is_cut_off_or_too_long_or_has_a_wrong_token_is_refused() {
        let items = batches(&[(1, write(1))]).remove(0).0.items;
        let received = |items: Vec<u8>| Batch::received(1, items.into(), None);
        assert!((0..items.len()).all(|end| received(items[..end].into()).is_none()));
        assert_eq!(received(items.repeat(MOST_ITEMS)).unwrap().count(), MOST_ITEMS);
        assert_eq!(received(items.repeat(MOST_ITEMS + 1)), None);
        assert_eq!(received([&items[..1], &[0; 16], &items[17..]].concat()), None);
        assert_eq!(Batch::received(1, items.repeat(2).into(), Some("v".into())), None);
    }

    #[test]
    fn a_batch_and_its_parts_know_the_kinds_of_their_items() {
        let asks = [Ask::Prepare(VERSION), Ask::Read, Ask::Version, write(1), Ask::Read];
        let (batch, tags) = batches(&asks.map(|ask| (1, ask))).remove(0);
        let groups =
            batch.clone().split(tags, |item| item.kind.writes()).into_iter().map(|(_, part, _)| part);
        let ends = (1..=batch.count()).filter_map(|count| batch.clone().last(count));
        for part in groups.chain(ends).chain([batch.clone()]) {
            for kind in Kind::ALL {
                assert_eq!(part.has(|it| it == kind), part.items().any(|item| item.kind == kind), "{kind:?}");
            }
        }
    }

    #[test]
    fn each_group_keeps_its_order_and_its_tags() {
        let (batch, tags) = batches(&[(1, write(1)), (1, Ask::Read), (1, write(2))]).remove(0);
        let groups = batch.split(tags, |item| item.kind.writes()).into_iter();
        let asks = |batch: Batch| batch.items().filter_map(|item| item.ask()).collect::<Vec<_>>();
        assert_eq!(
            groups.map(|(writes, batch, tags)| (writes, asks(batch), tags)).collect::<Vec<_>>(),
            [(true, vec![write(1), write(2)], vec![0, 2]), (false, vec![Ask::Read], vec![1])]
        );
    }
}
