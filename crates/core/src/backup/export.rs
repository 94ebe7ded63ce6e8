//! Exports of one moment: the selected values of the snapshots, in the order of a scan.
//!
//! All values of an export come from one set of snapshots. If these are lost, it begins again or fails. An interrupted
//! export continues from its [`Bookmark`]. That has the decisions which it has followed, because another majority of the
//! snapshots may differ in them.

use super::reading::{Reader, Values};
use super::trees::{self, Unfolding};
use super::{ATTEMPTS, Decisions, Fallback, Nodes, READINGS, Refused, Snapshots, Wanted, drop_all, open};
use crate::mutants::{Mutant, planted};
use crate::record::Record;
use crate::ring::token::Segment;
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use std::collections::BTreeMap;

/// The segments whose next page is read at once. Most segments have one small page, so round trips limit the speed. A
/// node reads four times as many pages for all its clients.
const SEGMENTS_AT_ONCE: usize = 16;

/// Where an export writes its values.
pub trait Output {
    /// Why it takes no more values.
    type Error;

    /// Whether a later run can continue it. The snapshots are then kept after an error.
    fn is_resumable(&self) -> bool;

    /// Whether it can [discard](Output::discard) all that it has.
    fn can_discard(&self) -> bool;

    /// Discards all that it has, because the values of new snapshots follow.
    fn discard(&mut self) -> Result<(), Self::Error>;

    /// Adds the next values, which may be [lost](Record::lost). `bookmark` says how to continue after them, unless the
    /// last one is a [piece](super::pieces) that doesn't complete its key.
    fn write(
        &mut self,
        records: Vec<(Bytes, Record)>,
        bookmark: impl FnOnce() -> Bookmark,
    ) -> Result<(), Self::Error>;
}

/// How far an export has come.
#[derive(Clone, Debug)]
pub struct Bookmark {
    /// What it reads.
    pub snapshots: Snapshots,
    /// The decisions that it has followed.
    pub decisions: Decisions,
    /// The last key that it has written.
    pub last_key: Bytes,
}

/// Why an export is not complete.
#[derive(Debug)]
pub enum Stopped<E> {
    /// There are no snapshots, or they can't be read. The output has all values up to its last one.
    Ring(Refused),
    /// The output has failed.
    Output(E),
}

/// Writes all wanted values, or those after the bookmark of an `interrupted` export. A caller with a `fallback` to a
/// scan waits less long for snapshots.
pub async fn run<O: Output>(
    nodes: &impl Nodes,
    output: &mut O,
    wanted: &Wanted,
    fallback: Fallback,
    mut interrupted: Option<Bookmark>,
) -> Result<(), Stopped<O::Error>> {
    let mut readings = 0;
    loop {
        let (reader, last_key) = match reopen(nodes, wanted, interrupted.take()).await {
            Some((reader, last_key)) => (reader, Some(last_key)),
            None => (begin(nodes, output, wanted, fallback).await?, None),
        };
        let written = write_all(&reader, output, last_key).await;
        if matches!(written, Err(Stopped::Output(_))) && output.is_resumable() {
            return written;
        }
        drop_all(nodes, &reader.snapshots().ids).await;
        readings += 1;
        match written {
            Err(Stopped::Ring(_)) if readings < READINGS && output.can_discard() => {}
            written => return written,
        }
    }
}

/// The reader and the last key of an interrupted export, if its snapshots are still there.
async fn reopen<'a, N: Nodes>(
    nodes: &'a N,
    wanted: &'a Wanted,
    interrupted: Option<Bookmark>,
) -> Option<(Reader<'a, N>, Bytes)> {
    let Bookmark { snapshots, mut decisions, last_key } = interrupted?;
    if planted(Mutant::DecisionsForgottenOnResume) {
        decisions.clear();
    }
    let reader = Reader::open(nodes, snapshots, decisions, wanted).await.ok()?;
    Some((reader, last_key))
}

/// Gets new snapshots. Only then does the output lose what it has.
async fn begin<'a, N: Nodes, O: Output>(
    nodes: &'a N,
    output: &mut O,
    wanted: &'a Wanted,
    fallback: Fallback,
) -> Result<Reader<'a, N>, Stopped<O::Error>> {
    let begun = nodes.now();
    let may_retry = |attempts| {
        let has_time = nodes.now().saturating_sub(begun) < wanted.retry_for;
        has_time && (fallback == Fallback::Fail || attempts < ATTEMPTS)
    };
    let reader = open(nodes, wanted, may_retry).await.map_err(Stopped::Ring)?;
    if planted(Mutant::ExportOfTwoMoments) {
        return Ok(reader);
    }
    if let Err(error) = output.discard() {
        drop_all(nodes, &reader.snapshots().ids).await;
        return Err(Stopped::Output(error));
    }
    Ok(reader)
}

/// Reads several segments at once, and writes them in order.
async fn write_all<O: Output>(
    reader: &Reader<'_, impl Nodes>,
    output: &mut O,
    last_key: Option<Bytes>,
) -> Result<(), Stopped<O::Error>> {
    let layout = &reader.snapshots().layout;
    let first = last_key.as_ref().map_or(0, |key| layout.segment(key).index());
    let segments = Vec::from_iter(layout.segments.all().skip(first));
    let read = |segment: Segment, after: Bytes| async move { (segment, reader.values(segment, after).await) };

    let mut unread = segments.iter();
    let mut reading = FuturesUnordered::new();
    reading.extend(unread.next().map(|segment| read(*segment, last_key.unwrap_or_default())));
    reading.extend(unread.by_ref().take(SEGMENTS_AT_ONCE - 1).map(|segment| read(*segment, Bytes::new())));

    let mut unwritten = &segments[..];
    let mut arrived = BTreeMap::<Segment, Values>::new();
    while let Some((segment, values)) = reading.next().await {
        arrived.insert(segment, values.map_err(Stopped::Ring)?);
        while let Some(&segment) = unwritten.first()
            && let Some(values) = arrived.remove(&segment)
        {
            match values.next {
                Some(after) => reading.push(read(segment, after)),
                None => {
                    unwritten = &unwritten[1..];
                    reading.extend(unread.next().map(|segment| read(*segment, Bytes::new())));
                }
            }
            // Answers that nobody takes could fill the connections that the pages of a tree need.
            if values.records.iter().any(|(_, record)| trees::is_root(record)) {
                while let Some((segment, values)) = reading.next().await {
                    arrived.insert(segment, values.map_err(Stopped::Ring)?);
                }
            }
            write_unfolded(reader, output, values.records).await?;
        }
    }
    Ok(())
}

/// Writes values, with the members of each tree in place of its root.
async fn write_unfolded<O: Output>(
    reader: &Reader<'_, impl Nodes>,
    output: &mut O,
    records: Vec<(Bytes, Record)>,
) -> Result<(), Stopped<O::Error>> {
    let mut unwritten = Vec::with_capacity(records.len());
    for (key, record) in records {
        if !trees::is_root(&record) {
            unwritten.push((key, record));
            continue;
        }
        let mut unfolding = Unfolding::new(record);
        while let Some(record) = unfolding.next(reader).await.map_err(Stopped::Ring)? {
            unwritten.push((key.clone(), record));
            write(reader, output, std::mem::take(&mut unwritten)).map_err(Stopped::Output)?;
        }
    }
    write(reader, output, unwritten).map_err(Stopped::Output)
}

fn write<O: Output>(
    reader: &Reader<'_, impl Nodes>,
    output: &mut O,
    records: Vec<(Bytes, Record)>,
) -> Result<(), O::Error> {
    let Some(last_key) = records.last().map(|(key, _)| key.clone()) else { return Ok(()) };
    let bookmark =
        || Bookmark { snapshots: reader.snapshots().clone(), decisions: reader.decisions(), last_key };
    output.write(records, bookmark)
}
