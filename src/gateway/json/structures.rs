//! The hashes, sets and sorted sets of Redis as JSON, for HTTP and the tools.

use crate::core::record::structure::{Entry, Kind, Structure};
use crate::text::bytes::base64;
use bytes::Bytes;
use serde_json::{Value, json};

/// A value as people see it: a structure becomes JSON, and any other value stays as it is.
pub fn readable(value: &Bytes, content_type: &str) -> Bytes {
    let Some(Structure { kind, entries }) =
        Kind::of(content_type).and_then(|kind| Structure::decode(kind, value))
    else {
        return value.clone();
    };
    let entries = entries.iter();
    let shown: Value = match kind {
        Kind::Hash if entries.clone().all(|entry| str::from_utf8(entry.name).is_ok()) => {
            entries.map(|entry| (String::from_utf8_lossy(entry.name), text(entry.value))).collect()
        }
        // JSON has only texts as names. If all are escaped, no two become the same.
        Kind::Hash => {
            entries.map(|entry| (entry.name.escape_ascii().to_string(), text(entry.value))).collect()
        }
        Kind::Set => entries.map(|entry| text(entry.name)).collect(),
        Kind::SortedSet => entries.map(scored).collect(),
    };
    json!({ kind.name(): shown }).to_string().into()
}

fn text(bytes: &[u8]) -> Value {
    str::from_utf8(bytes).map_or_else(|_| json!({ "base64": base64(bytes) }), Value::from)
}

/// JSON has no infinite numbers, so those are texts.
fn scored(Entry { name, score, .. }: &Entry<'_>) -> Value {
    json!({ "member": text(name), "score": if score.is_finite() { json!(score) } else { json!(score.to_string()) } })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_structures_become_json() {
        let entries = vec![
            Entry { name: b"a", value: b"\xff", score: 1.5 },
            Entry { name: b"\xfe", value: b"x", score: f64::INFINITY },
        ];
        let stored = |kind| Structure { kind, entries: entries.clone() }.encode();
        let shown = |kind| readable(&stored(kind), kind.content_type());
        assert_eq!(shown(Kind::Hash), r#"{"hash":{"\\xfe":"x","a":{"base64":"/w=="}}}"#);
        assert_eq!(shown(Kind::Set), r#"{"set":["a",{"base64":"/g=="}]}"#);
        assert_eq!(
            shown(Kind::SortedSet),
            r#"{"zset":[{"member":"a","score":1.5},{"member":{"base64":"/g=="},"score":"inf"}]}"#
        );
        assert_eq!(readable(&stored(Kind::Set), ""), stored(Kind::Set));
    }
}
