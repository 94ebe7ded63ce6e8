//! The exports of etcd and Consul. Each is one JSON document, which is read entry by entry because it may be large.

use super::wrong;
use crate::cli::{Exit, Failure};
use crate::storectl::data::import::chunks::Chunks;
use crate::storectl::data::import::left_out::LeftOut;
use crate::storectl::data::import::lines::{MAX_LINE_BYTES, escaped_length};
use crate::storectl::data::line::Line;
use bytes::Bytes;
use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::de::IoRead;
use std::cell::Cell;
use std::fmt;
use std::io::{self, BufReader, Read};
use thrifty_wire::text::bytes::from_base64;

/// The most memory for the keys at the start of an export of etcd, while none of them has a value.
const MAX_DOUBTFUL_BYTES: usize = 32 << 20;

const KEYS_ONLY: &str = "this export has no values, as from --keys-only, and would make those in the ring empty: \
                         make one with values. If they are empty in etcd, pass it through `jq '.kvs[].value //= \"\"'`";

const LEASED: &str = "it has a lease, whose time is not in the export, so it would never expire";

const FLAGGED: &str = "it has flags, which thrifty can't store";

/// A key in either export. Values are in base64, and so are the keys of etcd.
#[derive(Deserialize)]
struct Entry {
    key: String,
    /// An empty one is missing, or `null`.
    value: Option<String>,
    /// Only etcd has this, and only Consul has flags.
    lease: Option<i64>,
    flags: Option<u64>,
}

/// Reads the entries of a list.
struct Entries<'a> {
    chunks: &'a mut Chunks,
    key: fn(&str) -> Result<Bytes, String>,
    /// The bytes that the next entry may still have.
    room: &'a Cell<u64>,
    /// `None` once it is certain that the export has values.
    doubtful: Option<Doubtful>,
    /// Why it has stopped, if that is no fault of the JSON.
    stop: Option<Failure>,
}

/// The entries before the first one with a value. etcd omits an empty value, as it does all values with `--keys-only`.
#[derive(Default)]
struct Doubtful {
    entries: Vec<Entry>,
    bytes: usize,
}

/// Fails when an entry passes its limit. The parser would otherwise keep a text of any length in memory.
struct Limited<'a, R> {
    input: R,
    room: &'a Cell<u64>,
}

impl<R: Read> Read for Limited<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        let too_long = || io::Error::other(format!("an entry has more than {MAX_LINE_BYTES} bytes in ASCII"));
        self.room.set(self.room.get().checked_sub(escaped_length(&buffer[..count])).ok_or_else(too_long)?);
        Ok(count)
    }
}

pub(super) fn etcd(input: impl Read, chunks: &mut Chunks) -> Result<(), Failure> {
    let room = &Cell::new(MAX_LINE_BYTES);
    let doubtful = Some(Doubtful::default());
    let mut entries = Entries { chunks, key: from_base64, room, doubtful, stop: None };
    let read = document(Limited { input, room }, |json| json.deserialize_map(Answer(&mut entries)));
    if entries.end(read, "etcdctl get \"\" --prefix -w json")? {
        return Err(Failure::new(
            Exit::Conflict,
            "etcd has more keys than this export: make one without --limit",
        ));
    }
    Ok(())
}

pub(super) fn consul(input: impl Read, chunks: &mut Chunks) -> Result<(), Failure> {
    let room = &Cell::new(MAX_LINE_BYTES);
    let mut entries =
        Entries { chunks, key: |key| Ok(key.to_owned().into()), room, doubtful: None, stop: None };
    let read = document(Limited { input, room }, |json| json.deserialize_seq(&mut entries));
    entries.end(read, "consul kv export")
}

/// Reads a whole input.
fn document<R: Read, T>(
    input: R,
    read: impl FnOnce(&mut serde_json::Deserializer<IoRead<BufReader<R>>>) -> serde_json::Result<T>,
) -> serde_json::Result<T> {
    let mut json = serde_json::Deserializer::from_reader(BufReader::new(input));
    let result = read(&mut json)?;
    match json.end() {
        Err(error) if error.is_syntax() => {
            Err(Error::custom(format_args!("{error}. If files were joined, import each by itself")))
        }
        ended => ended.map(|()| result),
    }
}

impl Entries<'_> {
    /// Adds an entry, or holds it back while the export may lack its values.
    fn take(&mut self, entry: Entry) -> Result<(), Failure> {
        if let Some(doubtful) = &mut self.doubtful
            && entry.value.is_none()
        {
            doubtful.bytes += size_of::<Entry>() + entry.key.len();
            doubtful.entries.push(entry);
            return if doubtful.bytes > MAX_DOUBTFUL_BYTES { Err(keys_only()) } else { Ok(()) };
        }
        for earlier in self.doubtful.take().unwrap_or_default().entries {
            self.add(earlier)?;
        }
        self.add(entry)
    }

    fn add(&mut self, Entry { key, value, lease, flags }: Entry) -> Result<(), Failure> {
        let key =
            (self.key)(&key).map_err(|why| wrong(format!("a key of etcd has to be in base64: {why}")))?;
        let value = from_base64(&value.unwrap_or_default());
        let bytes = (key.len() + value.as_ref().map_or(0, Bytes::len)) as u64;
        let line = match value {
            _ if lease.is_some_and(|lease| lease != 0) => Err(LEASED.into()),
            _ if flags.is_some_and(|flags| flags != 0) => Err(FLAGGED.into()),
            value => value.and_then(|value| Line::new(0, key.clone(), value, "")),
        };
        match line {
            Ok(line) => self.chunks.add(Ok(Some(line)), bytes),
            Err(why) => self.chunks.leave_out(LeftOut::new(0, &key, why, Some(bytes))),
        }
    }

    /// Explains an error, and fails if no entry had a value.
    fn end<T>(self, read: serde_json::Result<T>, command: &str) -> Result<T, Failure> {
        let unexpected =
            |error| wrong(format!("this is not what `{command}` prints, in UTF-8: {error:.200}"));
        let read = read.map_err(|error| self.stop.unwrap_or_else(|| unexpected(error.to_string())))?;
        if self.doubtful.is_some_and(|doubtful| !doubtful.entries.is_empty()) {
            return Err(keys_only());
        }
        Ok(read)
    }
}

fn keys_only() -> Failure {
    Failure::new(Exit::Conflict, KEYS_ONLY)
}

impl<'de> Visitor<'de> for &mut Entries<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of keys")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        while let Some(entry) = list.next_element()? {
            self.room.set(MAX_LINE_BYTES);
            self.stop = self.take(entry).err();
            if self.stop.is_some() {
                return Err(A::Error::custom("stopped"));
            }
        }
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for &mut Entries<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        json.deserialize_seq(self)
    }
}

/// Reads an answer of etcd. The result is whether etcd has left keys out.
struct Answer<'a, 'b>(&'a mut Entries<'b>);

impl<'de> Visitor<'de> for Answer<'_, '_> {
    type Value = bool;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object with `header` and `kvs`")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<bool, A::Error> {
        let mut has_more = false;
        while let Some(name) = fields.next_key::<String>()? {
            match &*name {
                "kvs" => fields.next_value_seed(&mut *self.0)?,
                "more" => has_more = fields.next_value()?,
                "header" | "count" => _ = fields.next_value::<IgnoredAny>()?,
                _ => return Err(A::Error::unknown_field(&name, &["header", "kvs"])),
            }
        }
        Ok(has_more)
    }
}

#[cfg(test)]
mod tests {
    use super::super::Origin;
    use crate::storectl::data::import::chunks::tests::read;

    #[test]
    fn keys_with_a_lease_or_flags_are_left_out() {
        let etcd =
            br#"{"kvs":[{"key":"YQ==","value":"eA==","lease":7},{"key":"Yg==","value":"eA==","lease":0}]}"#;
        let consul = br#"[{"key":"a","flags":1,"value":"eA=="},{"key":"b","flags":0,"value":"eA=="}]"#;
        assert_eq!(read(Origin::Etcd, etcd), Ok("b=x".into()));
        assert_eq!(read(Origin::Consul, consul), Ok("b=x".into()));
    }

    #[test]
    fn missing_values_of_etcd_are_empty_only_if_the_export_has_any_value() {
        let export = |last| read(Origin::Etcd, format!(r#"{{"kvs":[{{"key":"YQ=="}},{last}]}}"#).as_bytes());
        assert_eq!(export(r#"{"key":"Yg==","value":"eA=="}"#), Ok("a= b=x".into()));
        assert_eq!(export(r#"{"key":"Yg==","value":""}"#), Ok("a= b=".into()));
        assert!(export(r#"{"key":"Yg=="}"#).unwrap_err().contains("--keys-only"));
    }

    #[test]
    fn exports_keep_empty_values_and_are_refused_if_they_are_incomplete() {
        let etcd = r#"{"header":{"revision":3},"kvs":[{"key":"YQ==","version":1,"value":"eA=="},{"key":"Yg=="}],"count":2}"#;
        let consul = "\u{feff}[\n\t{\"key\": \"a\", \"flags\": 0, \"value\": \"eA==\"},\r\n{\"key\": \"b\", \"value\": null}]\n";
        assert_eq!(read(Origin::Etcd, etcd.as_bytes()), Ok("a=x b=".into()));
        assert_eq!(read(Origin::Consul, consul.as_bytes()), Ok("a=x b=".into()));
        assert_eq!(read(Origin::Etcd, br#"{"header":{}}"#), Ok(String::new()));
        for (origin, export, words) in [
            (Origin::Etcd, &etcd[..etcd.len() - 1], "EOF"),
            (Origin::Etcd, &etcd.replace("\"count\":2", "\"more\":true"), "without --limit"),
            (Origin::Etcd, consul, "not what `etcdctl get"),
            (Origin::Etcd, r#"{"key":"a","value":"b"}"#, "unknown field `key`"),
            (Origin::Consul, etcd, "not what `consul kv export`"),
            (Origin::Consul, "[][]", "trailing"),
        ] {
            let error = read(origin, export.as_bytes()).unwrap_err();
            assert!(error.contains(words), "{error}");
        }
    }
}
