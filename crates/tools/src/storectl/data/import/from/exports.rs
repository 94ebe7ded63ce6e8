//! The exports of etcd and Consul. Each is one JSON document, which is read entry by entry because it may be large.

use super::{add, wrong};
use crate::cli::{Exit, Failure, notice};
use crate::storectl::TOOL;
use crate::storectl::data::import::chunks::Chunks;
use crate::storectl::data::import::lines::{BYTE_ORDER_MARK, MAX_LINE_BYTES, escaped_length};
use crate::storectl::data::line::Line;
use bytes::Bytes;
use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::de::IoRead;
use std::cell::Cell;
use std::fmt;
use std::io::{self, BufRead, BufReader, Read};
use thrifty_wire::text::{bytes::from_base64, counted};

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
    /// How many have a lease or flags, which the ring can't keep.
    with_more: u64,
    /// Whether any has a value that is not empty.
    has_values: bool,
    /// Why it has stopped, if that is no fault of the JSON.
    stop: Option<Failure>,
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
    let mut entries = Entries { chunks, key: from_base64, room, with_more: 0, has_values: false, stop: None };
    let read = document(Limited { input, room }, |json| json.deserialize_map(Answer(&mut entries)));
    let lost = "a lease, whose time is not in the export: such keys stay until they are deleted";
    if entries.end(read, "etcdctl get \"\" --prefix -w json", lost)? {
        return Err(Failure::new(
            Exit::Conflict,
            "etcd has more keys than this export: make one without --limit",
        ));
    }
    Ok(())
}

pub(super) fn consul(input: impl Read, chunks: &mut Chunks) -> Result<(), Failure> {
    let room = &Cell::new(MAX_LINE_BYTES);
    let mut entries = Entries {
        chunks,
        key: |key| Ok(key.to_owned().into()),
        room,
        with_more: 0,
        has_values: false,
        stop: None,
    };
    let read = document(Limited { input, room }, |json| json.deserialize_seq(&mut entries));
    entries.end(read, "consul kv export", "flags, which thrifty doesn't keep")
}

/// Reads a whole input.
fn document<R: Read, T>(
    input: R,
    read: impl FnOnce(&mut serde_json::Deserializer<IoRead<BufReader<R>>>) -> serde_json::Result<T>,
) -> serde_json::Result<T> {
    let mut input = BufReader::new(input);
    if input.fill_buf().is_ok_and(|first| first.starts_with(BYTE_ORDER_MARK)) {
        input.consume(BYTE_ORDER_MARK.len());
    }
    let mut json = serde_json::Deserializer::from_reader(input);
    read(&mut json).and_then(|result| json.end().map(|()| result))
}

impl Entries<'_> {
    fn add(&mut self, Entry { key, value, lease, flags }: Entry) -> Result<(), Failure> {
        self.has_values |= value.as_ref().is_some_and(|value| !value.is_empty());
        self.with_more += u64::from(lease.unwrap_or(0) != 0 || flags.unwrap_or(0) != 0);
        let key =
            (self.key)(&key).map_err(|why| wrong(format!("a key of etcd has to be in base64: {why}")))?;
        let line =
            from_base64(&value.unwrap_or_default()).and_then(|value| Line::new(0, key.clone(), value, ""));
        add(self.chunks, (0, &key), line)
    }

    /// Reports what the ring doesn't keep, and explains an error.
    fn end<T>(self, read: serde_json::Result<T>, command: &str, lost: &str) -> Result<T, Failure> {
        if !self.has_values && self.chunks.end().lines > 0 {
            notice(TOOL, &format!("all values are empty: if that is wrong, import what `{command}` prints"));
        }
        if self.with_more > 0 {
            notice(TOOL, &format!("{} had {lost}", counted(self.with_more, "key")));
        }
        let unexpected =
            |error| wrong(format!("this is not what `{command}` prints, in UTF-8: {error:.200}"));
        read.map_err(|error| self.stop.unwrap_or_else(|| unexpected(error.to_string())))
    }
}

impl<'de> Visitor<'de> for &mut Entries<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of keys")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        while let Some(entry) = list.next_element()? {
            self.room.set(MAX_LINE_BYTES);
            self.stop = self.add(entry).err();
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
    fn exports_keep_empty_values_and_are_refused_if_they_are_incomplete() {
        let etcd = r#"{"header":{"revision":3},"kvs":[{"key":"YQ==","version":1,"value":"eA==","lease":7},{"key":"Yg=="}],"count":2}"#;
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
