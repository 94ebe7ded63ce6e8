//! Reads the values of keys. It never keeps much more than 1 MiB of one, and leaves larger collections to [`large`]
//! and [`sequences`].

use super::connection::{Command, Connection};
use super::pages::{self, FIRST_ITEMS, MAX_SCANNED_ITEMS, MAX_SMALL_BYTES, PAGE_BYTES, Pager, UNKNOWN_BYTES};
use super::reply::{Reply, foreign};
use super::scan::{Cursor, KEYS, PAUSE};
use super::writes::{Digest, Reading, Seen};
use super::{Checks, fields, large, sequences};
use crate::cli::Failure;
use crate::storectl::data::import::chunks::Chunks;
use crate::storectl::data::import::left_out::LeftOut;
use crate::storectl::data::line::Line;
use bytes::Bytes;
use std::collections::HashSet;
use thrifty_core::backup::pieces::{Cut, WITHDRAWN};
use thrifty_core::record::structure::{Entry, Kind, Structure};
use thrifty_core::record::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use thrifty_wire::text::{excerpt, now_ms};

/// How often a key is read, if a writer changes its type each time.
const TRIES: u32 = 30;

/// What `PTTL` says of a key that doesn't exist.
const MISSING: i64 = -2;

/// A hash up to this size waits in memory for a joint request about the expiry of fields. That makes 8 MiB for all.
const MAX_WAITING_HASH_BYTES: usize = (8 << 20) / KEYS;

const HYPERLOGLOG: &str = "it is a HyperLogLog, which thrifty can't count";

pub(super) const EXPIRING_FIELDS: &str = "its fields have an expiry of their own, which thrifty can't store";

/// The result of reading a key.
pub(super) enum Content {
    /// The value and its content type.
    Value(Bytes, &'static str),
    /// The last piece of a collection, or all of it.
    Rest(Cut),
    /// Why the ring can't store it.
    Unfit(String),
    /// Clients change it too fast for a reading. The text says how.
    Changing(&'static str),
    /// It has more than a value may have, and is a collection of this kind or a string.
    TooLarge(Option<Kind>),
    /// It was deleted, or has expired, since it was listed.
    Gone,
    /// It needs further requests, or has another type by now.
    Unfinished,
}

/// Where the keys go.
pub(super) enum Output<'a> {
    /// The first reading passes them on.
    Ring(&'a mut Chunks),
    /// The second one only compares them with the first.
    Comparison,
}

/// Reads these keys of the selected database.
pub(super) fn copy(
    server: &mut Connection,
    database: u64,
    listed: &[Vec<u8>],
    checks: Checks,
    mut output: Output<'_>,
    reading: &mut Reading,
) -> Result<(), Failure> {
    // The reply has only the beginning of a very long key, and that names another key.
    let (keys, long): (Vec<&[u8]>, Vec<_>) =
        listed.iter().map(Vec::as_slice).partition(|key| key.len() <= MAX_KEY_BYTES);
    if let Output::Ring(chunks) = &mut output {
        for key in long {
            let why = format!("a key has at most {MAX_KEY_BYTES} bytes");
            chunks.leave_out(LeftOut::new(database, key, why, Some(key.len() as u64)))?;
        }
    }
    let mut copier =
        Copier { server, database, checks, output, reading, pieces: Digest::default(), unfit: Vec::new() };
    for keys in keys.chunks(KEYS) {
        copier.copy_all(keys)?;
        copier.leave_out_unfit()?;
    }
    Ok(())
}

/// A key whose value was not read yet.
struct Listed<'k> {
    key: &'k [u8],
    type_name: String,
    /// Its size, if the source tells it.
    bytes: Option<u64>,
}

impl Listed<'_> {
    /// The memory that the reply to its [`first_request`] may take; `None` if it has to be read in pages.
    fn reply_bytes(&self) -> Option<u64> {
        match self.bytes {
            None => Some(UNKNOWN_BYTES),
            Some(bytes) if bytes > MAX_SMALL_BYTES && kind(&self.type_name).is_some() => None,
            Some(bytes) => Some(bytes.min(MAX_SMALL_BYTES)),
        }
    }

    /// The members that its first request asks for.
    fn first_items(&self) -> u64 {
        if self.bytes.is_some() { MAX_SCANNED_ITEMS } else { FIRST_ITEMS }
    }
}

/// Adds keys of a database to the chunks.
struct Copier<'a, 'c> {
    server: &'a mut Connection,
    database: u64,
    checks: Checks,
    output: Output<'c>,
    reading: &'a mut Reading,
    /// The digest of the pieces that were added for the present key.
    pieces: Digest,
    /// The keys that are left out, until the server is asked for their sizes.
    unfit: Vec<(Vec<u8>, LeftOut)>,
}

impl Copier<'_, '_> {
    /// Copies small keys together, as many as fit into a page, and the others one by one.
    fn copy_all(&mut self, keys: &[&[u8]]) -> Result<(), Failure> {
        let mut alone = Vec::new();
        let mut together = Vec::new();
        let mut page_bytes = 0;
        for listed in self.describe(keys)? {
            let Some(bytes) = listed.reply_bytes() else {
                alone.push(listed.key);
                continue;
            };
            if page_bytes + bytes > PAGE_BYTES {
                alone.extend(self.copy_together(&together)?);
                together.clear();
                page_bytes = 0;
            }
            page_bytes += bytes;
            together.push(listed);
        }
        alone.extend(self.copy_together(&together)?);
        for key in alone {
            self.copy_alone(key)?;
        }
        Ok(())
    }

    /// Asks for the types and the sizes of keys, in two round trips.
    fn describe<'k>(&mut self, keys: &[&'k [u8]]) -> Result<Vec<Listed<'k>>, Failure> {
        self.server.send(keys.iter().map(|key| Command::new(&[&"TYPE", key])))?;
        let mut all = Vec::new();
        for key in keys {
            all.push(Listed { key, type_name: type_name(self.server.receive()?)?, bytes: None });
        }
        self.server.send(all.iter().map(|listed| match listed.type_name.as_str() {
            "string" => Command::new(&[&"STRLEN", &listed.key]),
            _ => pages::size_request(listed.key),
        }))?;
        for listed in &mut all {
            listed.bytes = pages::size(&self.server.receive()?);
        }
        Ok(all)
    }

    /// Copies keys in one or two round trips, and returns those that need more.
    fn copy_together<'k>(&mut self, keys: &[Listed<'k>]) -> Result<Vec<&'k [u8]>, Failure> {
        let reads =
            keys.iter().flat_map(|listed| [first_request(listed), Command::new(&[&"PTTL", &listed.key])]);
        // A value rather ends too early than too late.
        let began_ms = now_ms();
        self.server.send(reads)?;
        let mut unfinished = Vec::new();
        let mut hashes = Vec::new();
        for listed in keys {
            let key = &listed.key;
            let (reply, left_ms) = (self.server.receive()?, self.server.receive()?.integer("PTTL")?);
            match first_content(listed, reply)? {
                Content::Unfinished | Content::TooLarge(Some(_)) => unfinished.push(*key),
                Content::Value(value, kind) if self.may_have_expiring_fields(kind) => {
                    if value.len() > MAX_WAITING_HASH_BYTES {
                        unfinished.push(*key);
                    } else {
                        hashes.push((*key, value, left_ms));
                    }
                }
                content => self.add(key, content, began_ms, left_ms)?,
            }
        }
        let requests = hashes.iter().map(|(key, value, _)| Ok(fields::request(key, &decode_hash(value)?)));
        self.server.send(requests.collect::<Result<Vec<_>, Failure>>()?)?;
        for (key, value, left_ms) in hashes {
            match checked_hash(&value, self.server.receive()?)? {
                Content::Unfinished => unfinished.push(key),
                content => self.add(key, content, began_ms, left_ms)?,
            }
        }
        Ok(unfinished)
    }

    /// Copies a key in as many round trips as it needs.
    fn copy_alone(&mut self, key: &[u8]) -> Result<(), Failure> {
        let mut content = self.checked_content(key)?;
        for _ in 1..TRIES {
            let Content::Unfinished = content else { break };
            std::thread::sleep(PAUSE);
            content = self.checked_content(key)?;
        }
        let began_ms = now_ms();
        let left_ms = self.server.ask(Command::new(&[&"PTTL", &key]))?.integer("PTTL")?;
        self.add(key, content, began_ms, left_ms)?;
        self.withdraw(key)
    }

    /// The whole content of a key, or the rest of a large one. That of a hash has only lasting fields.
    fn checked_content(&mut self, key: &[u8]) -> Result<Content, Failure> {
        self.withdraw(key)?;
        let type_name = type_name(self.server.ask(Command::new(&[&"TYPE", &key]))?)?;
        if let Some(kind) = kind(&type_name).filter(|kind| kind.is_sequence()) {
            return self.copy_in_pieces(key, kind);
        }
        match whole_content(self.server, key, &type_name)? {
            Content::TooLarge(Some(kind)) => self.copy_in_pieces(key, kind),
            Content::Value(value, kind) if self.may_have_expiring_fields(kind) => {
                let reply = self.server.ask(fields::request(key, &decode_hash(&value)?))?;
                checked_hash(&value, reply)
            }
            content => Ok(content),
        }
    }

    /// Adds all pieces of a collection but the last one.
    fn copy_in_pieces(&mut self, key: &[u8], kind: Kind) -> Result<Content, Failure> {
        let empty = match Line::new(self.database, Bytes::copy_from_slice(key), Bytes::new(), "") {
            Ok(empty) => empty,
            Err(why) => return Ok(Content::Unfit(why)),
        };
        let may_expire = self.may_have_expiring_fields(kind.content_type());
        let add = |Cut { value, content_type }| {
            self.pieces.add(&value, &content_type);
            let Output::Ring(chunks) = &mut self.output else { return Ok(()) };
            let bytes = value.len() as u64;
            chunks.add(Ok(Some(Line { value, content_type, ..empty.clone() })), bytes)
        };
        if kind.is_sequence() {
            sequences::read(self.server, key, kind, self.checks.purpose, add)
        } else {
            large::read(self.server, key, kind, may_expire, add)
        }
    }

    /// Takes back the pieces that were added for a key, if there are any.
    fn withdraw(&mut self, key: &[u8]) -> Result<(), Failure> {
        self.pieces = Digest::default();
        let Output::Ring(chunks) = &mut self.output else { return Ok(()) };
        if !chunks.is_inside_collection() {
            return Ok(());
        }
        chunks
            .add(Line::new(self.database, Bytes::copy_from_slice(key), Bytes::new(), WITHDRAWN).map(Some), 0)
    }

    fn may_have_expiring_fields(&self, content_type: &str) -> bool {
        self.checks.field_expiry && content_type == Kind::Hash.content_type()
    }

    /// Adds a key. `left_ms` is the reply to a `PTTL` that was sent after `began_ms`.
    fn add(&mut self, key: &[u8], content: Content, began_ms: u64, left_ms: i64) -> Result<(), Failure> {
        if left_ms == MISSING {
            return Ok(());
        }
        let expires_at_ms = u64::try_from(left_ms).ok().map(|left_ms| began_ms.saturating_add(left_ms));
        self.note(key, &content, expires_at_ms);
        let Output::Ring(chunks) = &mut self.output else { return Ok(()) };
        let mut add = |value: Bytes, content_type: &str| {
            let bytes = (key.len() + value.len()) as u64;
            match Line::new(self.database, Bytes::copy_from_slice(key), value, content_type) {
                Ok(line) => chunks.add(Ok(Some(Line { expires_at_ms, ..line })), bytes),
                Err(why) => {
                    self.unfit.push((key.to_vec(), LeftOut::new(self.database, key, why, Some(bytes))));
                    Ok(())
                }
            }
        };
        let (why, least_bytes) = match content {
            Content::Gone => return Ok(()),
            Content::Value(value, content_type) => return add(value, content_type),
            Content::Rest(Cut { value, content_type }) => return add(value, &content_type),
            Content::Unfit(why) => (why, None),
            Content::Changing(how) => (how.into(), None),
            Content::TooLarge(_) => ("it has more than 1 MiB".into(), Some(MAX_VALUE_BYTES as u64)),
            Content::Unfinished => ("its type has changed each time that it was read".into(), None),
        };
        self.unfit.push((key.to_vec(), LeftOut::new(self.database, key, why, least_bytes)));
        Ok(())
    }

    /// Notes a key of the first reading, or compares one of the second. Of a key that is left out, only its presence
    /// counts.
    fn note(&mut self, key: &[u8], content: &Content, expires_at_ms: Option<u64>) {
        let mut digest = self.pieces;
        match content {
            Content::Gone => return,
            Content::Value(value, content_type) => digest.add(value, content_type),
            Content::Rest(Cut { value, content_type }) => digest.add(value, content_type),
            Content::Unfit(_) | Content::TooLarge(_) => digest = Digest::default(),
            Content::Changing(_) | Content::Unfinished => self.reading.has_changed = true,
        }
        let seen = Seen::new(self.database, key, digest, expires_at_ms);
        match self.output {
            Output::Ring(_) => self.reading.add(seen),
            Output::Comparison => self.reading.compare(&seen),
        }
    }

    /// Hands the keys that are left out to the chunks, with their sizes as far as the server tells them.
    fn leave_out_unfit(&mut self) -> Result<(), Failure> {
        let Output::Ring(chunks) = &mut self.output else { return Ok(()) };
        self.server.send(self.unfit.iter().map(|(key, _)| pages::size_request(key)))?;
        for (_, mut left_out) in self.unfit.drain(..) {
            left_out.bytes = left_out.bytes.max(pages::size(&self.server.receive()?));
            chunks.leave_out(left_out)?;
        }
        Ok(())
    }
}

fn type_name(reply: Reply) -> Result<String, Failure> {
    Ok(excerpt(String::from_utf8_lossy(&reply.text("TYPE")?)))
}

fn kind(type_name: &str) -> Option<Kind> {
    Kind::ALL.into_iter().find(|kind| kind.name() == type_name)
}

/// The command that reads a small key of this type. For other types it reads nothing of use.
fn first_request(listed: &Listed<'_>) -> Command {
    let Listed { key, type_name, .. } = listed;
    match kind(type_name) {
        Some(Kind::List) => sequences::lrange(key, 0, listed.first_items()),
        Some(kind @ (Kind::Hash | Kind::Set | Kind::SortedSet)) => {
            Entries::new(kind).request(key, listed.first_items())
        }
        None if type_name == "string" => {
            Command::new(&[&"GETRANGE", &key, &"0", &MAX_VALUE_BYTES.to_string()])
        }
        Some(Kind::Stream) | None => Command::new(&[&"PTTL", &key]),
    }
}

/// The content of a key, given the reply to its [`first_request`].
fn first_content(listed: &Listed<'_>, reply: Reply) -> Result<Content, Failure> {
    let type_name = &listed.type_name;
    Ok(match kind(type_name) {
        _ if has_other_type(&reply) => Content::Unfinished,
        Some(Kind::List) => sequences::first_content(reply, listed.first_items())?,
        Some(Kind::Stream) => Content::Unfinished,
        Some(kind) => Entries::new(kind).take(reply)?.unwrap_or(Content::Unfinished),
        None if type_name == "string" => match reply.text("GETRANGE")? {
            // `GETRANGE` doesn't tell an empty value from a missing one.
            value if value.is_empty() => Content::Unfinished,
            value => string(value),
        },
        None => other(type_name),
    })
}

/// The content of a key that is no list or stream. It is unfinished only if its type changes meanwhile.
fn whole_content(server: &mut Connection, key: &[u8], type_name: &str) -> Result<Content, Failure> {
    if let Some(kind) = kind(type_name) {
        let mut entries = Entries::new(kind);
        let mut pager = Pager::of_scan();
        loop {
            let page = server.ask(entries.request(key, pager.count))?;
            pager.adapt(&page);
            if let Some(content) = entries.take(page)? {
                return Ok(content);
            }
        }
    }
    if type_name != "string" {
        return Ok(other(type_name));
    }
    Ok(match server.ask(Command::new(&[&"GET", &key]))? {
        Reply::Null => Content::Gone,
        reply if has_other_type(&reply) => Content::Unfinished,
        reply => string(reply.text("GET")?),
    })
}

pub(super) fn has_other_type(reply: &Reply) -> bool {
    matches!(reply, Reply::Error(refusal) if refusal.code() == "WRONGTYPE")
}

fn string(value: Vec<u8>) -> Content {
    if value.len() > MAX_VALUE_BYTES {
        return Content::TooLarge(None);
    }
    if is_hyperloglog(&value) {
        return Content::Unfit(HYPERLOGLOG.into());
    }
    Content::Value(value.into(), "")
}

/// Redis calls a HyperLogLog a string. Its header has a name, one of two encodings, and three zeros.
fn is_hyperloglog(value: &[u8]) -> bool {
    matches!(value, [b'H', b'Y', b'L', b'L', 0 | 1, 0, 0, 0, ..])
}

/// A hash that this module has encoded.
fn decode_hash(value: &[u8]) -> Result<Structure<'_>, Failure> {
    Structure::decode(Kind::Hash, value).ok_or_else(|| foreign("HSCAN"))
}

/// The content of a hash, given the reply about the expiry of its fields.
fn checked_hash(value: &[u8], reply: Reply) -> Result<Content, Failure> {
    if has_other_type(&reply) {
        return Ok(Content::Unfinished);
    }
    Ok(match fields::lasting(decode_hash(value)?, reply)? {
        None => Content::Unfit(EXPIRING_FIELDS.into()),
        Some(hash) if hash.entries.is_empty() => Content::Gone,
        Some(hash) => Content::Value(hash.encode(), Kind::Hash.content_type()),
    })
}

/// The content of a key that is neither a string nor a structure.
fn other(type_name: &str) -> Content {
    match type_name {
        "none" => Content::Gone,
        _ => Content::Unfit(format!("thrifty has no type \"{type_name}\"")),
    }
}

pub(super) fn scan_command(kind: Kind) -> &'static str {
    match kind {
        Kind::Hash => "HSCAN",
        Kind::Set => "SSCAN",
        Kind::SortedSet => "ZSCAN",
        Kind::List => "LRANGE",
        Kind::Stream => "XRANGE",
    }
}

/// The entry with this name, and this value or score; `None` if that is no number.
pub(super) fn entry<'a>(kind: Kind, name: &'a [u8], value: &'a [u8]) -> Option<Entry<'a>> {
    let named = Entry::named(name);
    Some(match kind {
        Kind::Hash | Kind::List | Kind::Stream => Entry { value, ..named },
        Kind::Set => named,
        Kind::SortedSet => {
            let score = str::from_utf8(value).ok()?.parse().ok().filter(|score: &f64| !score.is_nan())?;
            Entry { score, ..named }
        }
    })
}

/// The entries of a structure that a scan has returned so far.
struct Entries {
    kind: Kind,
    cursor: Cursor,
    /// The name of each, and its value or score. A scan may return an entry twice, and the first one counts.
    texts: Vec<(Vec<u8>, Vec<u8>)>,
    names: HashSet<Vec<u8>>,
    /// Their stored form has at least this length.
    bytes: usize,
}

impl Entries {
    fn new(kind: Kind) -> Self {
        Entries { kind, cursor: Cursor::default(), texts: Vec::new(), names: HashSet::new(), bytes: 0 }
    }

    fn command(&self) -> &'static str {
        scan_command(self.kind)
    }

    /// The request for the next page, with about so many entries.
    fn request(&self, key: &[u8], count: u64) -> Command {
        Command::new(&[&self.command(), &key, &self.cursor.next.to_string(), &"COUNT", &count.to_string()])
    }

    /// Takes the reply to the request. The result is `None` if there is a further page.
    fn take(&mut self, reply: Reply) -> Result<Option<Content>, Failure> {
        let (next, texts) = match reply {
            Reply::TooLarge => return Ok(Some(Content::TooLarge(Some(self.kind)))),
            reply if has_other_type(&reply) => return Ok(Some(Content::Unfinished)),
            reply => reply.page(self.command())?,
        };
        self.cursor.advance(next, texts.len());
        let mut texts = texts.into_iter();
        while let Some(name) = texts.next() {
            let value = match self.kind {
                Kind::Set => Vec::new(),
                _ => texts.next().ok_or_else(|| foreign(self.command()))?,
            };
            if self.names.insert(name.clone()) {
                // The text of a score is at most four times as long as its stored form.
                self.bytes += 1 + name.len() + value.len() / if self.kind == Kind::SortedSet { 4 } else { 1 };
                self.texts.push((name, value));
            }
            if self.bytes > MAX_VALUE_BYTES {
                return Ok(Some(Content::TooLarge(Some(self.kind))));
            }
        }
        match next {
            0 => Ok(Some(self.content())),
            _ if self.cursor.is_endless(self.texts.len() as u64) => Err(foreign(self.command())),
            _ => Ok(None),
        }
    }

    fn content(&self) -> Content {
        let entries = self.texts.iter().map(|(name, value)| entry(self.kind, name, value));
        match entries.collect::<Option<Vec<_>>>() {
            None => Content::Unfit("a score is no number".into()),
            Some(entries) if entries.is_empty() => Content::Gone,
            Some(entries) => match (Structure { kind: self.kind, entries }).encode() {
                value if value.len() > MAX_VALUE_BYTES => Content::TooLarge(Some(self.kind)),
                value => Content::Value(value, self.kind.content_type()),
            },
        }
    }
}
