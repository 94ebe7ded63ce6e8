//! Values in JSON.

use crate::core::record::structure::Kind;
use crate::gateway::json::structures::readable;
use crate::text::bytes::told;
use bytes::Bytes;
use std::borrow::Cow;

/// Like [`told`], for a value. A structure of Redis becomes a text in JSON.
pub(super) fn told_value<'a>(value: &'a Bytes, content_type: &str) -> (Option<Cow<'a, str>>, Option<String>) {
    if Kind::of(content_type).is_some() {
        return (Some(String::from_utf8_lossy(&readable(value, content_type)).into_owned().into()), None);
    }
    let (text, base64) = told(value);
    (text.map(Cow::from), base64)
}

/// Making JSON from a byte of a structure is so much [work](crate::gateway::offload).
const WORK_PER_BYTE: usize = 4;

/// The work of showing a value. Any other value than a structure takes little more than a copy.
pub(super) fn work(value: Option<&Bytes>, content_type: &str) -> usize {
    Kind::of(content_type).and(value).map_or(0, |value| value.len() * WORK_PER_BYTE)
}
