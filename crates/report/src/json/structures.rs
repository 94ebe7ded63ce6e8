//! The hashes, sets, sorted sets, lists and streams of Redis as JSON, for HTTP and the tools.

use bytes::Bytes;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};
use std::collections::HashSet;
use std::fmt;
use thrifty_core::record::structure::stream::{self, Id};
use thrifty_core::record::structure::{Entry, Kind, Structure};
use thrifty_wire::text::bytes::{base64, from_base64};
use thrifty_wire::text::excerpt;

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
        Kind::List => entries.map(|entry| text(entry.value)).collect(),
        Kind::Stream => stream_of(entries.as_slice()),
        Kind::Set => entries.map(|entry| text(entry.name)).collect(),
        Kind::SortedSet => entries.map(scored).collect(),
    };
    json!({ kind.name(): shown }).to_string().into()
}

/// The value of a hash that is given as [`readable`] shows it. Its fields keep the order of the JSON.
pub fn hash(json: &[u8]) -> Result<Bytes, String> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields, expecting = r#"an object like {"hash": {"field": "value"}}"#)]
    struct Given {
        hash: Fields,
    }

    let Given { hash: Fields(fields) } = serde_json::from_slice(json).map_err(excerpt)?;
    if fields.is_empty() {
        return Err("it needs a field; to remove the last one, delete the key".into());
    }
    let mut names = HashSet::new();
    for (name, _) in &fields {
        if !names.insert(name) {
            return Err(format!("it has the field {:?} twice", excerpt(name)));
        }
        if name.split("\\x").skip(1).any(|rest| rest.starts_with(['8', '9', 'a', 'b', 'c', 'd', 'e', 'f'])) {
            let name = excerpt(name);
            return Err(format!(
                "the field {name} may stand for a name that is no text: use a client of Redis"
            ));
        }
    }
    let entries = fields.iter().map(|(name, value)| Entry { value, ..Entry::named(name.as_bytes()) });
    Ok(Structure { kind: Kind::Hash, entries: entries.collect() }.encode())
}

/// The fields of a hash. A map would drop those whose names come twice.
#[derive(Default)]
struct Fields(Vec<(String, Bytes)>);

impl<'de> Deserialize<'de> for Fields {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Fields::default())
    }
}

impl<'de> Visitor<'de> for Fields {
    type Value = Fields;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object with the fields")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut given: A) -> Result<Fields, A::Error> {
        #[derive(Deserialize)]
        #[serde(untagged, expecting = r#"each value must be a text in quotes, or {"base64": "..."}"#)]
        enum Text {
            Plain(String),
            Encoded { base64: String },
        }

        while let Some((name, text)) = given.next_entry()? {
            let value = match text {
                Text::Plain(text) => text.into(),
                Text::Encoded { base64 } => from_base64(&base64).map_err(A::Error::custom)?,
            };
            self.0.push((name, value));
        }
        Ok(self)
    }
}

fn text(bytes: &[u8]) -> Value {
    str::from_utf8(bytes).map_or_else(|_| json!({ "base64": base64(bytes) }), Value::from)
}

/// The fields of an entry are pairs, because their order counts and a name may repeat. A part of a stream that lacks the
/// header has no `last_id`.
fn stream_of(entries: &[Entry<'_>]) -> Value {
    let shown = entries.iter().filter_map(|entry| {
        let id = Id::of(entry.name)?;
        let texts = stream::decode(entry.value)?;
        let fields = texts.chunks(2).map(|field| Value::from_iter(field.iter().copied().map(text)));
        Some(json!({ "id": id.to_string(), "fields": Value::from_iter(fields) }))
    });
    let mut object = json!({ "entries": Value::from_iter(shown) });
    let header = entries.first().filter(|first| first.name.is_empty());
    if let Some(last) = header.and_then(|header| Id::of(header.value)) {
        object["last_id"] = last.to_string().into();
    }
    object
}

/// JSON has no infinite numbers, so those are texts.
fn scored(Entry { name, score, .. }: &Entry<'_>) -> Value {
    json!({ "member": text(name), "score": if score.is_finite() { json!(score) } else { json!(score.to_string()) } })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hash_is_read_as_it_is_shown() {
        let shown = r#"{"hash":{"":"","a":{"base64":"/w=="},"ä":"x"}}"#;
        assert_eq!(readable(&hash(shown.as_bytes()).unwrap(), Kind::Hash.content_type()), shown);
        for (wrong, why) in [
            (r#"{"hash":{}}"#, "delete the key"),
            (r#"{"hash":{"a":5}}"#, "a text in quotes"),
            (r#"{"hash":{"a":{"base64":"?"}}}"#, "not base64"),
            (r#"{"hash":{"a":"x","a":"y"}}"#, "twice"),
            (r#"{"hash":{"\\xfe":"x"}}"#, "no text"),
            (r#"{"a":"x"}"#, "expected `hash`"),
        ] {
            let error = hash(wrong.as_bytes()).unwrap_err();
            assert!(error.contains(why), "{error}");
        }
    }

    #[test]
    fn a_stream_shows_its_header_as_its_last_id() {
        let header = stream::header(Id::new(7, 1));
        let name = Id::new(5, 0).name();
        let value = stream::encode(&[&b"a"[..], b"1", b"a", b"\xff"]);
        let entry = Entry { value: &value, ..Entry::named(&name) };
        let shown = |entries| {
            readable(&Structure { kind: Kind::Stream, entries }.encode(), Kind::Stream.content_type())
        };
        let entries = r#""entries":[{"fields":[["a","1"],["a",{"base64":"/w=="}]],"id":"5-0"}]"#;
        assert_eq!(
            shown(vec![header.entry(), entry]),
            format!(r#"{{"stream":{{{entries},"last_id":"7-1"}}}}"#)
        );
        assert_eq!(shown(vec![entry]), format!(r#"{{"stream":{{{entries}}}}}"#));
        assert_eq!(shown(vec![header.entry()]), r#"{"stream":{"entries":[],"last_id":"7-1"}}"#);
    }

    #[test]
    fn only_structures_become_json() {
        let entries = vec![
            Entry { name: b"a", value: b"\xff", score: 1.5 },
            Entry { name: b"\xfe", value: b"x", score: f64::INFINITY },
        ];
        let stored = |kind| Structure { kind, entries: entries.clone() }.encode();
        let shown = |kind| readable(&stored(kind), kind.content_type());
        assert_eq!(shown(Kind::Hash), r#"{"hash":{"\\xfe":"x","a":{"base64":"/w=="}}}"#);
        assert_eq!(shown(Kind::List), r#"{"list":[{"base64":"/w=="},"x"]}"#);
        assert_eq!(shown(Kind::Set), r#"{"set":["a",{"base64":"/g=="}]}"#);
        assert_eq!(
            shown(Kind::SortedSet),
            r#"{"zset":[{"member":"a","score":1.5},{"member":{"base64":"/g=="},"score":"inf"}]}"#
        );
        assert_eq!(readable(&stored(Kind::Set), ""), stored(Kind::Set));
    }
}
