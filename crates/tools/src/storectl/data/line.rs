//! A key and its value as a line of JSON, as `storectl export` writes it and `storectl import` reads it.
//!
//! Whatever a ring stores is read as it was written. [`read`] also accepts what other programs make of these fields,
//! such as pandas: null for a missing field, a point in a whole number, and a number in place of a text.

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Number;
use serde_json::value::RawValue;
use thrifty_client::client::{Found, Scanned};
use thrifty_core::backup::pieces::{self, Piece};
use thrifty_core::record::database::Database;
use thrifty_core::record::structure::Kind;
use thrifty_core::record::{MAX_KEY_BYTES, Version};
use thrifty_wire::convert::{self, Malformed};
use thrifty_wire::text::bytes::{given, quoted, told};

/// The usual cause of a damaged collection: its lengths are bytes that may look like line breaks.
const ALTERED: &str = "A program may have changed it, as by converting line ends: import the original export";

/// The fields of a line. Each line has either `key` or `key_base64`, and either `value` or `value_base64`.
#[derive(Serialize)]
struct Fields<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    database: Option<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<Box<RawValue>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<Box<RawValue>>,
    #[serde(skip_serializing_if = "str::is_empty")]
    content_type: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<String>,
}

/// The [`Fields`] as they are read. Keys and values stay JSON at first, so that a number keeps all its digits.
#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
struct Given<'a> {
    database: Option<Number>,
    #[serde(borrow)]
    key: Option<&'a RawValue>,
    key_base64: Option<String>,
    #[serde(borrow, deserialize_with = "even_null")]
    value: Option<&'a RawValue>,
    value_base64: Option<String>,
    content_type: Option<String>,
    expires_at_ms: Option<Number>,
    version: Option<String>,
}

/// Reads a field so that null differs from its absence.
fn even_null<'a, D: Deserializer<'a>>(field: D) -> Result<Option<&'a RawValue>, D::Error> {
    Deserialize::deserialize(field).map(Some)
}

/// The content of a line.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Line {
    /// A valid key, as the ring stores it.
    pub(crate) key: Bytes,
    /// A value of a valid length.
    pub(crate) value: Bytes,
    /// May be empty.
    pub(crate) content_type: String,
    /// Milliseconds since 1970.
    pub(crate) expires_at_ms: Option<u64>,
    /// The version in the ring that it was exported from.
    pub(crate) version: Option<Version>,
}

/// A key for a message, with its database unless that is 0.
pub(crate) fn named(database: u64, key: &[u8]) -> String {
    /// So much of a key is enough to find it.
    const SHOWN_BYTES: usize = 200;
    let (shown, rest) = key.split_at(key.len().min(SHOWN_BYTES));
    let rest = if rest.is_empty() { "" } else { "..." };
    let place = if database == 0 { String::new() } else { format!(" of database {database}") };
    format!("the key \"{}{rest}\"{place}", thrifty_wire::text::escape(shown))
}

impl Line {
    /// A value from another store, which doesn't expire. The error says why the ring can't store it.
    pub(crate) fn new(database: u64, key: Bytes, value: Bytes, content_type: &str) -> Result<Self, String> {
        // Behind the prefix of a database, the ring would store an empty key. But no command of Redis could read it.
        if key.is_empty() {
            return Err(Malformed::Key(0).to_string());
        }
        Line::storable(database, key, value, content_type.into())
    }

    /// A value that doesn't expire, if the ring [accepts](convert::storable) it, or a [piece](pieces).
    fn storable(database: u64, key: Bytes, value: Bytes, content_type: String) -> Result<Self, String> {
        let database = Database::new(database).ok_or("there are only the databases 0 to 15")?;
        let (length, key) = (key.len(), database.stored(key));
        if Piece::of(&content_type).is_some_and(|piece| !piece.fits(&value)) {
            return Err(format!("its value doesn't have the members that its content_type names. {ALTERED}"));
        }
        let stored_type = if pieces::is_of_pieces(&content_type) { "" } else { &content_type };
        match convert::storable(&key, &value, stored_type) {
            Ok(()) => Ok(Line { key, value, content_type, expires_at_ms: None, version: None }),
            Err(Malformed::Key(_)) if database != Database::default() => {
                let most = MAX_KEY_BYTES - database.prefix().len();
                Err(format!("a key of this database has at most {most} bytes, this one has {length}"))
            }
            Err(Malformed::ReservedContentType) if Kind::of(&content_type).is_some() => {
                Err(format!("its value is not the collection that its content_type names. {ALTERED}"))
            }
            Err(error) => Err(error.to_string()),
        }
    }

    /// Whether its value has expired at this time.
    pub(crate) fn has_expired(&self, now_ms: u64) -> bool {
        self.expires_at_ms.is_some_and(|at| at <= now_ms)
    }

    /// Whether a value in the ring is this one.
    pub(crate) fn is(&self, found: &Found) -> bool {
        (&self.value, &self.content_type, self.expires_at_ms)
            == (&found.value, &found.content_type, found.expires_at_ms)
    }
}

/// Writes a line, without the line break. It also has its version if [`read`] would doubt its expiry otherwise.
pub(crate) fn write(found: &Scanned, versions: bool) -> Result<String, serde_json::Error> {
    let (database, key) = Database::of(&found.key);
    let ((key, key_base64), (value, value_base64)) = (told(key), told(&found.value));
    let has_version = versions || found.expires_at_ms.and_then(other_unit).is_some();
    serde_json::to_string(&Fields {
        database: Some(database.number()).filter(|number| *number > 0),
        key,
        key_base64,
        value: value.map(quoted).transpose()?,
        value_base64: value_base64.as_deref().map(quoted).transpose()?,
        content_type: &found.content_type,
        expires_at_ms: found.expires_at_ms,
        version: has_version.then(|| found.version.to_string()),
    })
}

/// Reads a line. The error says why the line is invalid.
pub(crate) fn read(line: &[u8]) -> Result<Line, String> {
    // Serde would also accept an array with the values of the fields.
    if !line.starts_with(b"{") {
        return Err("it is not a JSON object like {\"key\":\"a\",\"value\":\"apple\"}".into());
    }
    let fields: Given<'_> = serde_json::from_slice(line)
        .map_err(|error| format!("{}, at column {}", without_position(&error), error.column()))?;
    let key = given("key", text("key", fields.key)?, fields.key_base64)?;
    let value = match (text("value", fields.value)?, fields.value_base64) {
        // Null is an empty cell of a table.
        (None, None) if fields.value.is_some() => Bytes::new(),
        (text, base64) => given("value", text, base64)?,
    };
    let database = whole("database", fields.database)?.unwrap_or(0);
    let line = Line::storable(database, key, value, fields.content_type.unwrap_or_default())?;
    let version = fields.version.as_deref().map(version).transpose()?;
    let expires_at_ms = whole("expires_at_ms", fields.expires_at_ms)?;
    // A line with a version comes from a ring, so its unit is right.
    if let (Some(at), None) = (expires_at_ms, version)
        && let Some(unit) = other_unit(at)
    {
        return Err(format!(
            "expires_at_ms seems to be in {unit}, and milliseconds since 1970 are needed: {at}"
        ));
    }
    Ok(Line { expires_at_ms, version, ..line })
}

/// The message of an error without its line, which is always the first.
fn without_position(error: &serde_json::Error) -> String {
    let said = thrifty_wire::text::excerpt(error);
    said.rsplit_once(" at line ").map_or(said.as_str(), |(said, _where)| said).into()
}

/// The text of a field; `None` if it is absent or null. A number, `true` or `false` is taken as it is written.
fn text(name: &str, field: Option<&RawValue>) -> Result<Option<String>, String> {
    match field.map(RawValue::get) {
        None | Some("null") => Ok(None),
        Some(json) if json.starts_with('"') => {
            serde_json::from_str(json).map_err(|error| format!("{name}: {}", without_position(&error)))
        }
        Some(json) if json.starts_with(['[', '{']) => Err(format!(
            "{name} is a list or an object: convert it to a string, as `jq -c '.{name} |= tojson'` does"
        )),
        Some(json) => Ok(Some(json.into())),
    }
}

/// The whole number in a field. It may be written with a point.
fn whole(name: &str, field: Option<Number>) -> Result<Option<u64>, String> {
    let Some(number) = field else { return Ok(None) };
    let with_point = || number.as_f64().filter(|it| it.fract() == 0.0 && *it >= 0.0).map(|it| it as u64);
    number.as_u64().or_else(with_point).map(Some).ok_or_else(|| format!("{name} has to be a whole number"))
}

/// The unit that a time most likely has, unless that is milliseconds. Such a value would expire at once, or never.
/// The usual ways to say "never" are none of these: the year 9999, and the greatest number of 64 bits.
fn other_unit(at: u64) -> Option<&'static str> {
    // Each range begins in the year 2001. The first two end in 5138, and the last in 2128.
    match at {
        1_000_000_000..100_000_000_000 => Some("seconds"),
        1_000_000_000_000_000..100_000_000_000_000_000 => Some("microseconds"),
        1_000_000_000_000_000_000..5_000_000_000_000_000_000 => Some("nanoseconds"),
        _ => None,
    }
}

/// Reads a [`Version`] as it is printed.
fn version(text: &str) -> Result<Version, String> {
    let hex = |text| u64::from_str_radix(text, 16).ok();
    let parsed =
        text.split_once('-').and_then(|(hlc, node)| Some(Version { hlc: hex(hlc)?, node: hex(node)? }));
    parsed.ok_or_else(|| format!("{} is not a version", thrifty_wire::text::excerpt(format!("{text:?}"))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_read_as_it_was_written() {
        for (key, value, expires_at_ms) in [
            (&b"a"[..], &b"apple"[..], None),
            (b"\"q\"\n\\", "Ä\0\u{2028}".as_bytes(), Some(1_800_000_000_000)),
            (b"\xff\xfe", b"\x80", None),
            (b"k", b"", None),
            (&Database::new(7).unwrap().stored("k".into())[..], b"", None),
            (Database::new(1).unwrap().prefix().as_bytes(), b"", None),
            (b"year 9999", b"", Some(253_402_300_799_000)),
            (b"never", b"", Some(i64::MAX as u64)),
            (b"never", b"", Some(u64::MAX)),
        ] {
            let (version, content_type) = (Version { hlc: 0xabc, node: 0xf00 }, "text/plain".to_owned());
            let (key, value) = (Bytes::copy_from_slice(key), Bytes::from(value));
            let found = Scanned { key, value, version, content_type, expires_at_ms };
            for versions in [false, true] {
                let text = write(&found, versions).unwrap();
                assert!(!text.contains('\n'), "{text}");
                let line = read(text.as_bytes()).unwrap();
                let Scanned { key, value, version, content_type, expires_at_ms } = found.clone();
                let version = versions.then_some(version);
                assert_eq!(line, Line { key, value, content_type, expires_at_ms, version });
            }
        }
    }

    #[test]
    fn an_expiry_from_a_ring_may_look_like_another_unit() {
        for at in [1_800_000_000, 1_800_000_000_000_000, 1_800_000_000_000_000_000] {
            let (version, expires_at_ms) = (Version { hlc: 1, node: 1 }, Some(at));
            let found = Scanned {
                key: "a".into(),
                value: "b".into(),
                version,
                content_type: String::new(),
                expires_at_ms,
            };
            assert_eq!(read(write(&found, false).unwrap().as_bytes()).unwrap().expires_at_ms, expires_at_ms);
        }
    }

    #[test]
    fn lines_of_pandas_are_read() {
        for (theirs, ours) in [
            (r#"{"key":"a\/b","value":"\u00e4\ud83c\udf4e"}"#, r#"{"key":"a/b","value":"ä🍎"}"#),
            (r#"{"key":7,"value":-1.50}"#, r#"{"key":"7","value":"-1.50"}"#),
            (r#"{"key":1.0,"value":true}"#, r#"{"key":"1.0","value":"true"}"#),
            (
                r#"{"key":"a","value": 123456789012345678901 }"#,
                r#"{"key":"a","value":"123456789012345678901"}"#,
            ),
            (r#"{"key":"a","value":null}"#, r#"{"key":"a","value":""}"#),
            (
                r#"{"key":null,"key_base64":"\/w==","value":null,"value_base64":"\/g=="}"#,
                r#"{"key_base64":"/w==","value_base64":"/g=="}"#,
            ),
            (
                r#"{"key":"a","value":"b","content_type":null,"expires_at_ms":null,"database":null,"version":null}"#,
                r#"{"key":"a","value":"b"}"#,
            ),
            (
                r#"{"key":"a","value":"b","expires_at_ms":4102444800000.0,"database":2.0}"#,
                r#"{"key":"a","value":"b","expires_at_ms":4102444800000,"database":2}"#,
            ),
        ] {
            assert_eq!(read(theirs.as_bytes()), Ok(read(ours.as_bytes()).unwrap()), "{theirs}");
        }
    }

    #[test]
    fn an_empty_key_of_another_store_is_refused_in_every_database() {
        assert!((0..16).all(|database| Line::new(database, Bytes::new(), Bytes::new(), "").is_err()));
    }

    #[test]
    fn errors_say_why_a_line_is_invalid() {
        let long = format!(r#"{{"key":"{}","value":""}}"#, "k".repeat(4097));
        let long_there = format!(r#"{{"database":1,"key":"{}","value":""}}"#, "k".repeat(4058));
        let hash = Kind::Hash.content_type();
        let damaged =
            format!(r#"{{"key":"a","value":"\u0001\r\nfirst-name\u0003Ann","content_type":"{hash}"}}"#);
        let reserved = format!(r#"{{"key":"{}a","value":""}}"#, thrifty_core::record::RESERVED_KEY);
        for (line, words) in [
            (&br#"{"key":"a"}"#[..], "neither value"),
            (br#"{"value":"a"}"#, "neither key"),
            (br#"{"key":null,"value":"a"}"#, "neither key"),
            (br#"{"key":"a","value":{"b":1}}"#, "value is a list or an object"),
            (br#"{"key":"a","value":"\ud83c"}"#, "value: "),
            (br#"{"key":"a","value":"b","database":1.5}"#, "database has to be a whole number"),
            (br#"{"key":"a","value":"b","database":16}"#, "databases 0 to 15"),
            (br#"{"key":"a","value":"b","value_base64":"YQ=="}"#, "both"),
            (br#"{"key":"a","valeu":"b"}"#, "unknown field `valeu`"),
            (br#"{"key":"a","key":"b","value":""}"#, "duplicate field"),
            (br#"{"key":"a","value_base64":"?"}"#, "base64"),
            (br#"{"key":"","value":"b"}"#, "a key has 1 to 4096 bytes"),
            (br#"{"key":"a","value":"b","version":"x-1"}"#, "not a version"),
            (br#"{"key":"a","value":"b","expires_at_ms":-1}"#, "whole number"),
            (br#"{"key":"a","value":"b","expires_at_ms":"soon"}"#, "column"),
            (br#"{"key":"a","value":"b","expires_at_ms":4102444800}"#, "in seconds"),
            (br#"{"key":"a","value":"b","expires_at_ms":4102444800000000}"#, "in microseconds"),
            (br#"{"key":"a","value":"b","expires_at_ms":4102444800000000000}"#, "in nanoseconds"),
            (br#"{"key":"a","value":"b"#, "EOF"),
            (b"{\"key\":\"a\",\"value\":\"\xff\"}", "column"),
            (br#"["a",null,"b"]"#, "not a JSON object"),
            (b"a apple", "not a JSON object"),
            (br#"{"key":"a","value":"b"} {}"#, "trailing"),
            (long.as_bytes(), "a key has 1 to 4096 bytes"),
            (long_there.as_bytes(), "at most 4057 bytes, this one has 4058"),
            (reserved.as_bytes(), "are reserved"),
            (damaged.as_bytes(), "converting line ends"),
        ] {
            let error = read(line).unwrap_err();
            assert!(error.contains(words) && !error.contains("line 1"), "{error}");
        }
    }
}
