//! Bytes in JSON: a string if they are UTF-8, otherwise base64 in a field with another name.

use crate::core::record::structure::Kind;
use crate::gateway::json::structures::readable;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use std::borrow::Cow;

/// Returns bytes as text if they are UTF-8, and otherwise as base64 (RFC 4648 section 4, with padding).
pub(super) fn told(bytes: &[u8]) -> (Option<&str>, Option<String>) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (Some(text), None),
        Err(_) => (None, Some(STANDARD.encode(bytes))),
    }
}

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

/// Reverses [`told`]. `name` is the name of the field in errors.
pub(super) fn given(name: &str, text: Option<String>, base64: Option<String>) -> Result<Bytes, String> {
    match (text, base64) {
        (Some(text), None) => Ok(text.into()),
        (None, Some(base64)) => STANDARD
            .decode(base64)
            .map(Bytes::from)
            .map_err(|bad| format!("{name}_base64 is not base64 with padding: {bad}")),
        (Some(_), Some(_)) => Err(format!("it has both {name} and {name}_base64")),
        (None, None) => Err(format!("it has neither {name} nor {name}_base64")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_read_as_they_were_written() {
        for bytes in [&b""[..], b"apple", b"\xff\xfe\xfb", b"\0"] {
            let (text, base64) = told(bytes);
            assert_eq!(given("key", text.map(str::to_owned), base64).as_deref(), Ok(bytes));
        }
        assert_eq!(told(b"\xff\xfe\xfb"), (None, Some("//77".into())));
        let some = || Some("//77".to_owned());
        for (text, base64) in [(None, None), (some(), some()), (None, Some("//7".into()))] {
            assert!(given("key", text, base64).unwrap_err().contains("key_base64"));
        }
    }
}
