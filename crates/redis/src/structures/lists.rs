//! What commands do with a [list](thrifty_core::record::structure::list).

use super::members::MAX_REPLY_MEMBERS;
use super::removal::{MAX_REMOVED, removals, remove_at, remove_read, too_many_removed};
use super::write::Planned;
use super::{Changes, Members, Shown, all, reply_too_large};
use crate::error::{Code, Error, Unsupported};
use crate::reply::Reply;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use thrifty_core::record::structure::list::{FIRST, STEP, name_at, position};
use thrifty_core::record::structure::{Kind, Member};
use thrifty_core::tree::Replacement;

/// A search goes through a list in chunks. The first has about so many bytes, and each further one so many times as much
/// as the last. So a search that lacks pages starts over only a few times, and a short one reads little.
const FIRST_CHUNK_BYTES: usize = 4 << 10;
const CHUNK_GROWTH: usize = 4;

/// The most elements of a chunk. The indexes of its matches are in memory together.
const MAX_CHUNK: usize = 1 << 20;

/// The most bytes of a list that one command searches. Their pages are below the limit of what it may fetch.
const MAX_SEARCHED_BYTES: usize = 96 << 20;

const SEARCH_TOO_LONG: Error = Error::fixed(
    Code::Err,
    "one command searches at most 96 MiB of a list; nothing was done: begin at its other end, as with LREM and a \
     negative count, or find the element with LRANGE",
)
.because(Unsupported::MuchWork);

const NO_POSITIONS: Error = Error::fixed(
    Code::Err,
    "the list has no positions left there; nothing was done: copy its elements to a new one",
);

/// Elements that have to move get at least this distance, so that many more fit between them.
const ROOMY: u128 = 1 << 48;

/// An end of a list.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum End {
    Left,
    Right,
}

/// A command that reads a list. Negative indexes count from its end.
#[derive(Clone, PartialEq, Debug)]
pub enum ListRead {
    Element(i64),
    Range(i64, i64),
    /// `LPOS`. It skips so many matches, and compares at most `most` elements.
    Find {
        element: Bytes,
        from: End,
        skips: usize,
        count: Option<usize>,
        most: usize,
    },
}

/// A command that changes it.
#[derive(Clone, PartialEq, Debug)]
pub enum ListWrite {
    Push {
        to: End,
        elements: Vec<Bytes>,
        creates: bool,
    },
    /// Removes one element, or so many, and returns them.
    Pop(End, Option<usize>),
    Insert {
        beside: Bytes,
        at: End,
        element: Bytes,
    },
    Set(i64, Bytes),
    /// Removes up to so many that equal this one.
    Remove(Bytes, End, usize),
    Trim(i64, i64),
    /// Moves the element at the first end to the second.
    Rotate(End, End),
}

fn index(at: i64, len: usize) -> Option<usize> {
    usize::try_from(if at < 0 { at.saturating_add(len as i64) } else { at }).ok().filter(|at| *at < len)
}

/// The indexes from the first to the last.
fn between(first: i64, last: i64, len: usize) -> Range<usize> {
    let absolute = |at: i64| if at < 0 { at.saturating_add(len as i64) } else { at };
    let [from, end] =
        [absolute(first), absolute(last).saturating_add(1)].map(|at| at.clamp(0, len as i64) as usize);
    from.min(end)..end
}

/// The indexes of up to so many elements at an end, after those that are skipped.
fn at_end(len: usize, end: End, skipped: usize, count: usize) -> Range<usize> {
    let taken = len.min(skipped.saturating_add(count));
    if end == End::Left { skipped..taken } else { len - taken..len - skipped }
}

/// Up to so many elements at an end, beginning with the outermost.
fn outermost(list: &mut Members<'_>, end: End, count: usize) -> Result<Vec<Member>, Error> {
    let mut found = list.slice(at_end(list.len(), end, 0, count))?;
    if end == End::Right {
        found.reverse();
    }
    Ok(found)
}

/// Gives `each` the indexes of the entries that have this element, until it breaks. It compares at most `most`.
fn search(
    list: &mut Members<'_>,
    (element, from, most): (&Bytes, End, usize),
    mut each: impl FnMut(usize) -> ControlFlow<()>,
) -> Result<(), Error> {
    let len = list.len();
    let usual_bytes = list.usual_bytes().max(1);
    let mut compared = 0;
    let mut bytes_left = MAX_SEARCHED_BYTES;
    let mut count = FIRST_CHUNK_BYTES / usual_bytes;
    while compared < len.min(most) {
        count = count.min(most - compared).min(bytes_left / usual_bytes).clamp(1, MAX_CHUNK);
        let chunk = at_end(len, from, compared, count);
        let Some((mut matches, bytes)) = search_chunk(list, chunk.clone(), element, bytes_left)? else {
            if count == 1 {
                return Err(SEARCH_TOO_LONG);
            }
            // Its elements are larger than usual, and a match may come before the limit.
            count /= CHUNK_GROWTH * CHUNK_GROWTH;
            continue;
        };
        if from == End::Right {
            matches.reverse();
        }
        if matches.into_iter().try_for_each(&mut each).is_break() {
            break;
        }
        compared += chunk.len();
        bytes_left -= bytes;
        count *= CHUNK_GROWTH;
    }
    Ok(())
}

/// Those of these indexes that have the element, and the size of their pages; `None` if that exceeds `most_bytes`.
fn search_chunk(
    list: &mut Members<'_>,
    chunk: Range<usize>,
    element: &[u8],
    most_bytes: usize,
) -> Result<Option<(Vec<usize>, usize)>, Error> {
    match list {
        Members::Flat(flat) => Ok(Some((chunk.filter(|at| flat.entry(*at).value == element).collect(), 0))),
        Members::Tree(tree, pages) => Ok(tree.find_element(pages, chunk, element, most_bytes)?),
    }
}

fn stop_if(is_done: bool) -> ControlFlow<()> {
    if is_done { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
}

fn entry(position: u128, element: Bytes) -> Member {
    Member { value: element, ..Member::named(name_at(position)) }
}

fn position_of(entry: &Member) -> Result<u128, Error> {
    position(&entry.name).ok_or(NO_POSITIONS)
}

impl ListRead {
    /// The most elements that it uses, if its arguments tell.
    pub(super) fn most(&self) -> Option<usize> {
        match *self {
            ListRead::Element(_) => Some(1),
            ListRead::Range(first, last) => {
                ((first < 0) == (last < 0)).then(|| first.abs_diff(last) as usize)
            }
            ListRead::Find { .. } => None,
        }
    }

    pub(super) fn reply(&self, list: &mut Members<'_>) -> Result<Reply, Error> {
        let len = list.len();
        Ok(match self {
            ListRead::Element(at) => {
                Shown::Value.one(list.slice(index(*at, len).map_or(0..0, |at| at..at + 1))?.pop())
            }
            ListRead::Range(first, last) => Shown::Value.all(list.slice(between(*first, *last, len))?),
            ListRead::Find { element, from, skips, count, most } => {
                let (mut found, mut matches) = (Vec::new(), 0);
                search(list, (element, *from, *most), |at| {
                    matches += 1;
                    found.extend((matches > *skips).then(|| Reply::count(at)));
                    stop_if(found.len() == count.unwrap_or(1) || found.len() > MAX_REPLY_MEMBERS)
                })?;
                if found.len() > MAX_REPLY_MEMBERS {
                    return Err(reply_too_large(Kind::List));
                }
                if count.is_some() { Reply::List(found) } else { found.pop().unwrap_or_default() }
            }
        })
    }
}

impl ListWrite {
    /// See [`ListRead::most`].
    pub(super) fn most(&self) -> Option<usize> {
        match self {
            ListWrite::Push { elements, .. } => Some(elements.len()),
            ListWrite::Pop(_, count) => Some(count.unwrap_or(1)),
            ListWrite::Set(..) | ListWrite::Rotate(..) => Some(1),
            ListWrite::Insert { .. } | ListWrite::Remove(..) | ListWrite::Trim(..) => None,
        }
    }

    pub(super) fn plan(&self, list: &mut Members<'_>) -> Result<Planned, Error> {
        let len = list.len();
        Ok(match self {
            ListWrite::Push { creates: false, .. } | ListWrite::Insert { .. } if len == 0 => {
                (Reply::count(0), None)
            }
            ListWrite::Push { to, elements, .. } => {
                (Reply::count(len + elements.len()), Some(Changes::Some(push(list, *to, elements)?)))
            }
            ListWrite::Pop(_, Some(_)) if len == 0 => (Reply::NullList, None),
            ListWrite::Pop(from, count) => {
                let popped = outermost(list, *from, count.unwrap_or(1))?;
                let reply = match count {
                    Some(_) => Shown::Value.all(popped.iter().cloned()),
                    None => Shown::Value.one(popped.first().cloned()),
                };
                (reply, remove_read(list, popped, at_end(len, *from, 0, count.unwrap_or(1)))?)
            }
            ListWrite::Insert { beside, at, element } => {
                let mut found = None;
                search(list, (beside, End::Left, usize::MAX), |at| {
                    found = Some(at);
                    ControlFlow::Break(())
                })?;
                let Some(found) = found else { return Ok((Reply::Integer(-1), None)) };
                (Reply::count(len + 1), Some(insert(list, found + usize::from(*at == End::Right), element)?))
            }
            ListWrite::Set(..) if len == 0 => return Err(Error::fixed(Code::Err, "no such key")),
            ListWrite::Set(at, element) => {
                let at = index(*at, len).ok_or(Error::fixed(Code::Err, "index out of range"))?;
                let old = list.slice(at..at + 1)?.pop();
                let new = old.clone().map(|old| Member { value: element.clone(), ..old });
                (Reply::OK, Some(Changes::Some(vec![Replacement { old, new }])))
            }
            ListWrite::Remove(element, from, most) => {
                let mut found = Vec::new();
                search(list, (element, *from, usize::MAX), |at| {
                    found.push(at);
                    stop_if(found.len() == *most || found.len() > MAX_REMOVED)
                })?;
                if found.len() > MAX_REMOVED {
                    return Err(too_many_removed(Kind::List));
                }
                let found: Vec<Vec<Member>> = all(found.into_iter().map(|at| list.slice(at..at + 1)))?;
                (Reply::count(found.len()), removals(found.into_iter().flatten().collect()))
            }
            ListWrite::Trim(first, last) => {
                let kept = between(*first, *last, len);
                (Reply::OK, remove_at(list, [0..kept.start, kept.end..len])?)
            }
            ListWrite::Rotate(from, to) => {
                let Some(old) = outermost(list, *from, 1)?.pop() else { return Ok((Reply::Null, None)) };
                let reply = Reply::Text(old.value.clone());
                let mut replacements = push(list, *to, std::slice::from_ref(&old.value))?;
                replacements.push(Replacement { old: Some(old), new: None });
                (reply, Some(Changes::Some(replacements)))
            }
        })
    }
}

fn push(list: &mut Members<'_>, to: End, elements: &[Bytes]) -> Result<Vec<Replacement>, Error> {
    let outermost = outermost(list, to, 1)?.pop().as_ref().map(position_of).transpose()?;
    let mut last = outermost.map_or(FIRST, |position| position / STEP * STEP);
    let add = |element: &Bytes| {
        let next = if to == End::Left { last.checked_sub(STEP) } else { last.checked_add(STEP) };
        last = next.filter(|next| *next > 0).ok_or(NO_POSITIONS)?;
        Ok(Replacement { old: None, new: Some(entry(last, element.clone())) })
    };
    elements.iter().map(add).collect()
}

/// Gives an element this index. If its neighbours have no position between them, ever more of them move apart.
fn insert(list: &mut Members<'_>, at: usize, element: &Bytes) -> Result<Changes, Error> {
    let len = list.len();
    if at == 0 || at == len {
        let end = if at == 0 { End::Left } else { End::Right };
        return push(list, end, std::slice::from_ref(element)).map(Changes::Some);
    }
    let mut reach = 1;
    loop {
        let window = at.saturating_sub(reach)..len.min(at + reach);
        let (first, old) = (window.start, list.slice(window)?);
        let [Some(lowest), Some(highest)] = [old.first(), old.last()] else { return Err(NO_POSITIONS) };
        let (low, mut high) = (position_of(lowest)?, position_of(highest)?);
        if first + old.len() == len && reach > 1 {
            high = high.saturating_add(STEP);
        }
        let distance = high.saturating_sub(low) / old.len() as u128;
        if reach == 1 && distance > 0 {
            let new = Some(entry(low + distance, element.clone()));
            return Ok(Changes::Some(vec![Replacement { old: None, new }]));
        }
        if distance >= ROOMY {
            let mut elements = Vec::from_iter(old.iter().map(|it| it.value.clone()));
            elements.insert(at - first, element.clone());
            let new = (0..).zip(elements).map(|(number, element)| entry(low + number * distance, element));
            return Ok(replace_all(old, new));
        }
        if old.len() == len && reach > 1 {
            return Err(NO_POSITIONS);
        }
        reach *= 2;
    }
}

/// The changes that replace these entries by those, some of which may have the same names.
fn replace_all(old: Vec<Member>, new: impl Iterator<Item = Member>) -> Changes {
    let mut old = BTreeMap::from_iter(old.into_iter().map(|entry| (entry.name.clone(), entry)));
    let mut all = Vec::from_iter(new.map(|new| Replacement { old: old.remove(&new.name), new: Some(new) }));
    all.extend(old.into_values().map(|old| Replacement { old: Some(old), new: None }));
    Changes::Some(all)
}
