//! Numbers, lists and the other small parts of the [encoding](super::encoding), which also describes their bytes.

use crate::log::{CommitProof, History, Position, Term};
use crate::replica::engine::StorageError;
use crate::ring::node::NodeId;
use crate::ring::token::Segment;
use crate::sets::{Adopted, Floor, Tenure};
use bytes::{Buf, BufMut, Bytes, TryGetError};
use std::sync::Arc;

/// The bytes are not what this program writes.
#[derive(Debug)]
pub(in crate::sets) struct Malformed;

impl From<TryGetError> for Malformed {
    fn from(_: TryGetError) -> Self {
        Malformed
    }
}

impl From<Malformed> for StorageError {
    fn from(Malformed: Malformed) -> Self {
        StorageError::corrupt("the log of a replica set has a format that this program does not know")
    }
}

/// A part of a key, a value or a [message](crate::sets::codec).
pub(in crate::sets) trait Part: Sized {
    fn put(&self, out: &mut Vec<u8>);
    fn get(from: &mut Bytes) -> Result<Self, Malformed>;
}

pub(super) fn encoded(part: &impl Part) -> Vec<u8> {
    let mut out = Vec::new();
    part.put(&mut out);
    out
}

pub(in crate::sets) fn get<T: Part>(from: &mut Bytes) -> Result<T, Malformed> {
    T::get(from)
}

/// Decodes something that has to take all bytes.
pub(in crate::sets) fn whole<T>(
    mut from: Bytes,
    decode: impl FnOnce(&mut Bytes) -> Result<T, Malformed>,
) -> Result<T, Malformed> {
    let decoded = decode(&mut from)?;
    if from.is_empty() { Ok(decoded) } else { Err(Malformed) }
}

pub(in crate::sets) fn take(bytes: usize, from: &mut Bytes) -> Result<Bytes, Malformed> {
    if bytes <= from.len() { Ok(from.split_to(bytes)) } else { Err(Malformed) }
}

pub(in crate::sets) fn put_length(length: usize, out: &mut Vec<u8>) {
    out.put_u32(length as u32);
}

pub(in crate::sets) fn get_length(from: &mut Bytes) -> Result<usize, Malformed> {
    Ok(from.try_get_u32()? as usize)
}

pub(in crate::sets) fn put_list(parts: &[impl Part], out: &mut Vec<u8>) {
    put_length(parts.len(), out);
    for part in parts {
        part.put(out);
    }
}

macro_rules! numbers {
    ($($number:ty, $put:ident, $get:ident;)*) => {$(
        impl Part for $number {
            fn put(&self, out: &mut Vec<u8>) {
                out.$put(*self);
            }

            fn get(from: &mut Bytes) -> Result<Self, Malformed> {
                Ok(from.$get()?)
            }
        }
    )*};
}

numbers! {
    u8, put_u8, try_get_u8;
    u16, put_u16, try_get_u16;
    u64, put_u64, try_get_u64;
    u128, put_u128, try_get_u128;
}

/// Encodes each of these types as its fields, in the given order.
macro_rules! structs {
    ($($name:ident { $($field:tt),* })*) => {$(
        impl Part for $name {
            fn put(&self, out: &mut Vec<u8>) {
                $(self.$field.put(out);)*
            }

            fn get(from: &mut Bytes) -> Result<Self, Malformed> {
                Ok($name { $($field: get(from)?),* })
            }
        }
    )*};
}

pub(in crate::sets) use structs;

structs! {
    NodeId { 0 }
    Segment { 0 }
    Position { index, term }
    CommitProof { index, history }
    Floor { clock, time_ms }
    Adopted { segment, released_since, since, floor }
    Tenure { since, is_released, floor, release }
}

impl Part for bool {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u8((*self).into());
    }

    fn get(from: &mut Bytes) -> Result<Self, Malformed> {
        match from.try_get_u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(Malformed),
        }
    }
}

impl Part for Term {
    fn put(&self, out: &mut Vec<u8>) {
        (self.number, self.leader as u16).put(out);
    }

    fn get(from: &mut Bytes) -> Result<Self, Malformed> {
        Ok(Term { number: get(from)?, leader: get::<u16>(from)?.into() })
    }
}

impl Part for History {
    fn put(&self, out: &mut Vec<u8>) {
        put_list(self.starts(), out);
    }

    fn get(from: &mut Bytes) -> Result<Self, Malformed> {
        Ok(History::from_starts(&get::<Vec<_>>(from)?))
    }
}

impl<T: Part> Part for Vec<T> {
    fn put(&self, out: &mut Vec<u8>) {
        put_list(self, out);
    }

    fn get(from: &mut Bytes) -> Result<Self, Malformed> {
        (0..get_length(from)?).map(|_| get(from)).collect()
    }
}

impl<T: Part> Part for Option<T> {
    fn put(&self, out: &mut Vec<u8>) {
        self.is_some().put(out);
        if let Some(part) = self {
            part.put(out);
        }
    }

    fn get(from: &mut Bytes) -> Result<Self, Malformed> {
        get::<bool>(from)?.then(|| get(from)).transpose()
    }
}

impl<T: Part> Part for Arc<T> {
    fn put(&self, out: &mut Vec<u8>) {
        T::put(self, out);
    }

    fn get(from: &mut Bytes) -> Result<Self, Malformed> {
        get(from).map(Arc::new)
    }
}

impl<A: Part, B: Part> Part for (A, B) {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
        self.1.put(out);
    }

    fn get(from: &mut Bytes) -> Result<Self, Malformed> {
        Ok((get(from)?, get(from)?))
    }
}

impl<A: Part, B: Part, C: Part> Part for (A, B, C) {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
        self.1.put(out);
        self.2.put(out);
    }

    fn get(from: &mut Bytes) -> Result<Self, Malformed> {
        Ok((get(from)?, get(from)?, get(from)?))
    }
}
