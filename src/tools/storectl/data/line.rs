//! A key and its value as a line of JSON, as `storectl export` writes it and `storectl import` reads it.

use crate::client::{Found, Scanned};
use crate::core::record::database::Database;
use crate::core::record::{MAX_KEY_BYTES, Version};
use crate::text::bytes::{given, told};
use crate::wire::convert;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::Number;
use std::borrow::Cow;

/// The fields of a line. Each line has either `key` or `key_base64`, and either `value` or `value_base64`.
#[derive(Serialize, Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
struct Fields<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    database: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    #[serde(skip_serializing_if = "str::is_empty")]
    content_type: Cow<'a, str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<Number>,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<String>,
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
    format!("the key \"{}{rest}\"{place}", crate::text::escape(shown))
}

impl Line {
    /// A value that doesn't expire. The error says why the ring can't store it.
    pub(crate) fn new(database: u64, key: Bytes, value: Bytes, content_type: &str) -> Result<Self, String> {
        let database = Database::new(database).ok_or("there are only the databases 0 to 15")?;
        let stored = database.stored(key.clone());
        if database != Database::default() && stored.len() > MAX_KEY_BYTES {
            let (most, length) = (MAX_KEY_BYTES - database.prefix().len(), key.len());
            return Err(format!("a key of this database has at most {most} bytes, this one has {length}"));
        }
        convert::key(&key)
            .and_then(|()| convert::value(&value, content_type))
            .map_err(|error| error.to_string())?;
        Ok(Line { key: stored, value, content_type: content_type.into(), expires_at_ms: None, version: None })
    }

    /// Whether a value in the ring is this one.
    pub(crate) fn is(&self, found: &Found) -> bool {
        (&self.value, &self.content_type, self.expires_at_ms)
            == (&found.value, &found.content_type, found.expires_at_ms)
    }
}

/// Writes a line, without the line break.
pub(crate) fn write(found: &Scanned, versions: bool) -> Result<String, serde_json::Error> {
    let either = |bytes| {
        let (text, base64) = told(bytes);
        (text.map(Cow::Borrowed), base64)
    };
    let (database, key) = Database::of(&found.key);
    let ((key, key_base64), (value, value_base64)) = (either(key), either(&found.value));
    serde_json::to_string(&Fields {
        database: Some(database.number().into()).filter(|number| *number > 0),
        key,
        key_base64,
        value,
        value_base64,
        content_type: found.content_type.as_str().into(),
        expires_at_ms: found.expires_at_ms.map(Number::from),
        version: versions.then(|| found.version.to_string()),
    })
}

/// Reads a line. The error says why the line is invalid.
pub(crate) fn read(line: &[u8]) -> Result<Line, String> {
    // Serde would also accept an array with the values of the fields.
    if !line.starts_with(b"{") {
        return Err("it is not a JSON object like {\"key\":\"a\",\"value\":\"apple\"}".into());
    }
    let fields: Fields<'_> = serde_json::from_slice(line).map_err(|error| {
        let said = crate::text::excerpt(&error);
        let said = said.rsplit_once(" at line ").map_or(said.as_str(), |(said, _where)| said);
        format!("{said}, at column {}", error.column())
    })?;
    let key = given("key", fields.key.map(Cow::into_owned), fields.key_base64)?;
    let value = given("value", fields.value.map(Cow::into_owned), fields.value_base64)?;
    let line = Line::new(fields.database.unwrap_or(0), key, value, &fields.content_type)?;
    let version = fields.version.as_deref().map(version).transpose()?;
    let expires_at_ms = fields.expires_at_ms.as_ref().map(milliseconds).transpose()?;
    Ok(Line { expires_at_ms, version, ..line })
}

/// Reads a time. Some programs write whole numbers with a point. Fails for a time that is most likely in another unit:
/// the value would expire at once then, or never.
fn milliseconds(number: &Number) -> Result<u64, String> {
    let whole = || number.as_f64().filter(|at| at.fract() == 0.0 && *at >= 0.0).map(|at| at as u64);
    let at = number.as_u64().or_else(whole).ok_or("expires_at_ms has to be a whole number")?;
    let unit = match at {
        // These seconds are in the years from 2001 to 5138.
        1_000_000_000..100_000_000_000 => "seconds",
        100_000_000_000_000.. => "microseconds or less",
        _ => return Ok(at),
    };
    Err(format!("expires_at_ms seems to be in {unit}, and milliseconds since 1970 are needed: {at}"))
}

/// Reads a [`Version`] as it is printed.
fn version(text: &str) -> Result<Version, String> {
    let hex = |text| u64::from_str_radix(text, 16).ok();
    let parsed =
        text.split_once('-').and_then(|(hlc, node)| Some(Version { hlc: hex(hlc)?, node: hex(node)? }));
    parsed.ok_or_else(|| format!("{text:?} is not a version"))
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
    fn a_whole_number_may_have_a_point() {
        let line = read(br#"{"key":"a","value":"b","expires_at_ms":4102444800000.0}"#).unwrap();
        assert_eq!(line.expires_at_ms, Some(4_102_444_800_000));
    }

    #[test]
    fn errors_say_why_a_line_is_invalid() {
        let long = format!(r#"{{"key":"{}","value":""}}"#, "k".repeat(4097));
        for (line, words) in [
            (&br#"{"key":"a"}"#[..], "neither value"),
            (br#"{"value":"a"}"#, "neither key"),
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
            (br#"{"key":"a","value":"b"#, "EOF"),
            (b"{\"key\":\"a\",\"value\":\"\xff\"}", "column"),
            (br#"["a",null,"b"]"#, "not a JSON object"),
            (b"a apple", "not a JSON object"),
            (br#"{"key":"a","value":"b"} {}"#, "trailing"),
            (long.as_bytes(), "a key has 1 to 4096 bytes"),
        ] {
            let error = read(line).unwrap_err();
            assert!(error.contains(words) && !error.contains("line 1"), "{error}");
        }
    }
}
