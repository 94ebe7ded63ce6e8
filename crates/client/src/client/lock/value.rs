//! The value of a lock: an id of 32 hex digits. If the lock has a text, a space and the text follow.
//!
//! A broken lock has a *marker* instead, whose id has the first half of its holder's id and then zeros.

use bytes::Bytes;
use thrifty_core::record::ttl::Ttl;

/// Tells a lock from other values of this form, such as a hash that expires. Only those who list or break locks look at
/// it: any value that expires excludes other holders.
pub(super) const CONTENT_TYPE: &str = "application/vnd.thrifty.lock";

const ID_DIGITS: usize = 32;
const MARKER_ZEROS: &[u8; ID_DIGITS / 2] = b"0000000000000000";

/// The most bytes of a holder's text that its marker keeps.
const MARKER_TEXT_BYTES: usize = 1024;

/// What `storectl unlock` and the web page put in place of a lock to break it.
#[doc(hidden)]
#[derive(Debug)]
pub struct LockMarker {
    /// It names the holder, which removes it when it releases the lock.
    pub value: Bytes,
    /// It ends when the lock would have, so nobody gets the lock while its holder may still run.
    pub ttl: Ttl,
}

impl LockMarker {
    /// The content type of locks and of their markers.
    pub const CONTENT_TYPE: &str = CONTENT_TYPE;

    /// The marker for a value with this expiry; `None` if that is no lock. `now_ms` is the ring's time.
    pub fn of(value: &Bytes, expires_at_ms: Option<u64>, now_ms: u64) -> Option<Self> {
        let left_ms = expires_at_ms?.saturating_sub(now_ms).clamp(1, Ttl::MOST.as_millis() as u64);
        let ttl = Ttl::from_ms(left_ms).ok()?.ending_at(expires_at_ms);
        Some(LockMarker { value: marker(value)?, ttl })
    }
}

/// A new value. Each put has an id of its own, so a late copy of an earlier one is never taken for it.
pub(super) fn new(text: &str) -> Bytes {
    let space = if text.is_empty() { "" } else { " " };
    format!("{:0ID_DIGITS$x}{space}{text}", rand::random::<u128>()).into()
}

/// The text of a value; `None` if that doesn't have the form of a lock.
pub(super) fn text(value: &[u8]) -> Option<&[u8]> {
    let (id, rest) = value.split_at_checked(ID_DIGITS)?;
    let text = if rest.is_empty() { rest } else { rest.strip_prefix(b" ")? };
    id.iter().all(u8::is_ascii_hexdigit).then_some(text)
}

/// The marker that replaces the value of a lock. That of a marker is the same again.
pub(super) fn marker(value: &Bytes) -> Option<Bytes> {
    let text = text(value)?;
    if is_marker_of(value, value) {
        return Some(value.clone());
    }
    let text = &text[..text.len().min(MARKER_TEXT_BYTES)];
    let before: &[u8] = if text.is_empty() { b" broken" } else { b" broken: " };
    Some([&value[..ID_DIGITS / 2], MARKER_ZEROS, before, text].concat().into())
}

/// Whether `found` is the marker for a lock of this value.
pub(super) fn is_marker_of(found: &[u8], value: &[u8]) -> bool {
    found.strip_prefix(&value[..ID_DIGITS / 2]).is_some_and(|rest| rest.starts_with(MARKER_ZEROS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_marker_has_the_form_of_a_lock_and_names_its_holder() {
        let (value, other) = (new("host"), new("host"));
        let broken = marker(&value).unwrap();
        assert_eq!(text(&broken), Some(&b"broken: host"[..]));
        assert!(
            is_marker_of(&broken, &value) && !is_marker_of(&broken, &other) && !is_marker_of(&value, &value)
        );
        assert_eq!(marker(&broken), Some(broken));
        assert_eq!(marker(&"a session".into()), None);
    }
}
