//! The usual forwarded requests of a frame, or their results, in one flat buffer.
//!
//! A protobuf message for each would cost more than the request itself. Those that are rare or large are still sent as
//! [messages](super::messages).
//!
//! Nodes of later versions read this format, so it may only get new kinds. Numbers are big-endian. Each item has the
//! number of its question (8 bytes), the length of the rest (4), its kind (1), and a body:
//!
//! | kind of result | body |
//! |---|---|
//! | 0 reply | its [kind](REPLIES) (1), [consistency](CONSISTENCIES) (1), epoch (8), sum (8), the rest as a record |
//! | 1 not found | nothing |
//!
//! The [`codec`] encodes the record. Only an increment has a sum. Other replies have [`Reply::value_bytes`] instead.
//!
//! The body of a request begins with `timeout_ms` (4), `deadline_us` (8), its consistency (1), whether it falls back to
//! one owner (1), and its key (2 + n). If 64 is added to its kind, its [`Window`] comes next: the id, the epoch, the floor
//! and the ceiling (8 each), and whether it is a repeat (1). Then follows:
//!
//! | kind of request | rest |
//! |---|---|
//! | 0 get | its allowance (4), if it has one |
//! | 1 delete | nothing |
//! | 2 put | the time to live in milliseconds or 0 (8), the content type (1 + n), the value |
//! | 3 program | the program |

use super::Forward;
use crate::core::coordinator::{Failure, Operation, Reply, Request, RequestKind};
use crate::core::prefetch::boxed;
use crate::core::record::{MAX_CONTENT_TYPE_BYTES, Record};
use crate::core::repeat::Window;
use crate::core::replica::engine::codec;
use crate::core::request::change::{Change, Edit};
use crate::core::request::quorum::Consistency;
use crate::store::calls::checked;
use crate::store::error::StoreError;
use crate::wire::convert::{self, Malformed};
use bytes::{Buf, Bytes};
use std::mem::take;
use std::sync::Arc;

/// A larger value is not copied into a buffer. Its message only refers to it.
pub(super) const MAX_COPIED_BYTES: usize = 12 << 10;

const REPLY: u8 = 0;
const NOT_FOUND: u8 = 1;

const GET: u8 = 0;
const DELETE: u8 = 1;
const PUT: u8 = 2;
const PROGRAM: u8 = 3;

/// Marks the kind of a request that has a window.
const WINDOWED: u8 = 64;

/// The kinds of replies, by their numbers.
const REPLIES: [RequestKind; 5] =
    [RequestKind::Get, RequestKind::Put, RequestKind::Delete, RequestKind::Increment, RequestKind::Touch];

/// The consistencies, by their numbers.
const CONSISTENCIES: [Consistency; 3] = [Consistency::One, Consistency::Quorum, Consistency::All];

/// About the bytes of a request besides its key and its value.
pub(in crate::store) const REQUEST_BYTES: usize = 72;

/// The kind and the body of an item.
#[derive(Debug)]
pub(crate) struct Item(Bytes);

/// The items of a buffer with their numbers. If it is malformed, the last one is `None`.
pub(crate) fn items(mut flat: Bytes) -> impl Iterator<Item = Option<(u64, Item)>> {
    std::iter::from_fn(move || {
        let mut rest = Some(&flat[..]).filter(|rest| !rest.is_empty())?;
        let head = first(&mut rest).zip(first(&mut rest));
        let head =
            head.map(|(number, length)| (u64::from_be_bytes(number), u32::from_be_bytes(length) as usize));
        let Some((number, length)) = head.filter(|(_, length)| *length <= rest.len()) else {
            flat.clear();
            return Some(None);
        };
        flat.advance(flat.len() - rest.len());
        Some(Some((number, Item(flat.split_to(length)))))
    })
}

/// Appends an item, whose body `write` appends.
fn put_item(number: u64, kind: u8, out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    out.extend_from_slice(&number.to_be_bytes());
    let length_at = out.len();
    out.extend_from_slice(&[0, 0, 0, 0, kind]);
    write(out);
    let (length, rest) = out[length_at..].split_at_mut(size_of::<u32>());
    length.copy_from_slice(&(rest.len() as u32).to_be_bytes());
}

fn first<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (first, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(*first)
}

fn first_number(bytes: &mut &[u8]) -> Option<u64> {
    first(bytes).map(u64::from_be_bytes)
}

fn first_window(bytes: &mut &[u8]) -> Option<Window> {
    let (id, epoch) = (first_number(bytes)?, first_number(bytes)?);
    let (floor, ceiling) = (first_number(bytes)?, first_number(bytes)?);
    Some(Window { id, epoch, floor, ceiling, is_repeat: first_of(&[false, true], bytes)? })
}

/// The entry of a list that the first byte names.
fn first_of<T: Copy>(list: &[T], bytes: &mut &[u8]) -> Option<T> {
    first(bytes).and_then(|[at]| list.get(usize::from(at)).copied())
}

fn number_in<T: PartialEq>(list: &[T], entry: &T) -> Option<u8> {
    list.iter().position(|other| other == entry).map(|at| at as u8)
}

fn is_small(value_bytes: usize, content_type: &str) -> bool {
    value_bytes <= MAX_COPIED_BYTES && content_type.len() <= MAX_CONTENT_TYPE_BYTES
}

/// What appends the result of a forwarded request, if it has a flat form. That takes its value out.
pub(crate) fn result_to(
    number: u64,
    result: &mut Result<Box<Reply>, StoreError>,
) -> Option<impl FnOnce(&mut Vec<u8>)> {
    let reply = match result {
        Err(StoreError::NotFound) => None,
        Ok(reply)
            if reply.record.is_none()
                && reply.waiters.is_none()
                && is_small(reply.value.len(), &reply.content_type) =>
        {
            Some(([number_in(&REPLIES, &reply.kind)?, number_in(&CONSISTENCIES, &reply.consistency)?], reply))
        }
        _ => return None,
    };
    Some(move |out: &mut Vec<u8>| {
        let Some((head, reply)) = reply else { return put_item(number, NOT_FOUND, out, |_| {}) };
        put_item(number, REPLY, out, |out| {
            out.extend_from_slice(&head);
            let sum = if reply.kind == RequestKind::Increment { reply.sum } else { reply.value_bytes as i64 };
            out.extend_from_slice([reply.epoch.to_be_bytes(), sum.to_be_bytes()].as_flattened());
            let mut record = Record::value(reply.version, take(&mut reply.value));
            (record.content_type, record.expires_at_ms) =
                (take(&mut reply.content_type), reply.expires_at_ms);
            codec::encode(&record, out);
        });
    })
}

/// Appends a forwarded request, if it has a flat form. Returns whether it has.
pub(crate) fn put_request(number: u64, forward: &Forward, out: &mut Vec<u8>) -> bool {
    let Forward { request, window, allowance, timeout_ms, deadline_us } = forward;
    let allowance = allowance.map(u32::to_be_bytes);
    let (kind, ttl, content_type, value): (_, _, &str, &[u8]) = match &request.operation {
        Operation::Get => (GET, None, "", allowance.as_ref().map_or(&[], |bytes| &bytes[..])),
        Operation::Change(Change { condition: None, edit: Edit::Delete }) => (DELETE, None, "", &[]),
        Operation::Change(Change { condition: None, edit: Edit::Put { value, content_type, ttl } }) => {
            (PUT, *ttl, content_type, value)
        }
        Operation::Run(program) => (PROGRAM, None, "", program),
        _ => return false,
    };
    let is_usual =
        request.trace.is_none() && !request.may_relay && ttl.is_none_or(|ttl| ttl.ends_at_ms().is_none());
    let consistency = number_in(&CONSISTENCIES, &request.consistency);
    let Some(consistency) = consistency.filter(|_| is_usual && is_small(value.len(), content_type)) else {
        return false;
    };
    put_item(number, kind + u8::from(window.is_some()) * WINDOWED, out, |out| {
        out.extend_from_slice(&timeout_ms.to_be_bytes());
        out.extend_from_slice(&deadline_us.to_be_bytes());
        out.extend_from_slice(&[consistency, request.fallback_to_one.into()]);
        out.extend_from_slice(&(request.key.len() as u16).to_be_bytes());
        out.extend_from_slice(&request.key);
        if let Some(Window { id, epoch, floor, ceiling, is_repeat }) = *window {
            out.extend_from_slice([id, epoch, floor, ceiling].map(u64::to_be_bytes).as_flattened());
            out.push(is_repeat.into());
        }
        if kind == PUT {
            out.extend_from_slice(&ttl.map_or(0, |ttl| ttl.as_ms()).to_be_bytes());
            out.push(content_type.len() as u8);
            out.extend_from_slice(content_type.as_bytes());
        }
        out.extend_from_slice(value);
    });
    true
}

impl Item {
    /// The result of a forwarded request; `None` if it is invalid. It doesn't move this node's clock, so its stamp may
    /// be any.
    pub(crate) fn result(&self) -> Option<Result<Box<Reply>, Failure>> {
        let mut body = match self.0.split_first()? {
            (&NOT_FOUND, _) => return Some(Err(Failure::NotFound)),
            (&REPLY, body) => body,
            _ => return None,
        };
        let (kind, consistency) = (first_of(&REPLIES, &mut body)?, first_of(&CONSISTENCIES, &mut body)?);
        let (epoch, sum) = (first_number(&mut body)?, first_number(&mut body)?.cast_signed());
        let Record { version, value, content_type, expires_at_ms, .. } = self.record(body)?;
        let reply = Reply::new(kind, version, consistency, epoch);
        let reply = match kind {
            RequestKind::Increment => Reply { sum, ..reply },
            _ => Reply { value_bytes: usize::try_from(sum).ok()?, ..reply },
        };
        Some(Ok(boxed(Reply { value: value?, content_type, expires_at_ms, ..reply })))
    }

    /// A forwarded request, which is checked like that of a client.
    pub(crate) fn request(&self) -> Result<Forward, StoreError> {
        let malformed = || Malformed::Range("a forwarded request");
        let (kind, mut body) = self.0.split_first().ok_or_else(malformed)?;
        let mut head = || {
            let times = (u32::from_be_bytes(first(&mut body)?), first_number(&mut body)?);
            let options = (first_of(&CONSISTENCIES, &mut body)?, first_of(&[false, true], &mut body)?);
            let key_bytes = usize::from(u16::from_be_bytes(first(&mut body)?));
            let key = self.0.slice_ref(body.split_off(..key_bytes)?);
            Some((times, options, key))
        };
        let ((timeout_ms, deadline_us), (consistency, fallback_to_one), key) =
            head().ok_or_else(malformed)?;
        let window =
            (kind & WINDOWED != 0).then(|| first_window(&mut body).ok_or_else(malformed)).transpose()?;
        let operation = self.operation(kind & !WINDOWED, body).ok_or_else(malformed)?;
        let allowance =
            (operation == Operation::Get).then(|| first(&mut body)).flatten().map(u32::from_be_bytes);
        let request =
            Arc::new(Request { fallback_to_one, window, allowance, ..checked(key, operation, consistency)? });
        Ok(Forward { request, window, allowance, timeout_ms, deadline_us })
    }

    fn operation(&self, kind: u8, mut rest: &[u8]) -> Option<Operation> {
        let edit = match kind {
            GET => return Some(Operation::Get),
            PROGRAM => return Some(Operation::Run(self.0.slice_ref(rest))),
            DELETE => Edit::Delete,
            PUT => {
                let ttl = convert::ttl(Some(first_number(&mut rest)?).filter(|ms| *ms > 0)).ok()?;
                let [length] = first(&mut rest)?;
                let content_type = str::from_utf8(rest.split_off(..usize::from(length))?).ok()?.to_owned();
                Edit::Put { value: self.0.slice_ref(rest), content_type, ttl }
            }
            _ => return None,
        };
        Some(Operation::Change(Change { condition: None, edit }))
    }

    fn record(&self, encoded: &[u8]) -> Option<Record> {
        codec::parse(encoded).and_then(|parts| parts.to_record_with(|value| self.0.slice_ref(value))).ok()
    }
}

#[cfg(test)]
mod tests;
