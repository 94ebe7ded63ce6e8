//! Reads the values of keys. It never keeps much more of one than the ring can store.

use super::super::add;
use super::connection::{Command, Connection};
use super::reply::{Reply, foreign};
use super::scan::{Cursor, KEYS, PAUSE};
use crate::cli::Failure;
use crate::storectl::data::import::chunks::Chunks;
use crate::storectl::data::line::Line;
use bytes::Bytes;
use std::collections::HashSet;
use thrifty_core::record::structure::{Entry, Kind, Structure};
use thrifty_core::record::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use thrifty_wire::text::{excerpt, now_ms};

/// The entries of a structure that are read at once.
const ENTRIES: usize = 1000;

/// How often a key is read, if a writer changes its type each time.
const TRIES: u32 = 30;

/// What `PTTL` says of a key that doesn't exist.
const MISSING: i64 = -2;

const TOO_LARGE: &str = "it has more than 1 MiB";

/// The result of reading a key.
enum Content {
    /// The value and its content type.
    Value(Bytes, &'static str),
    /// Why the ring can't store it.
    Unfit(String),
    /// It was deleted, or has expired, since it was listed.
    Gone,
    /// It needs further requests, or has another type by now.
    Unfinished,
}

/// Adds these keys of the selected database.
pub(super) fn copy(
    server: &mut Connection,
    database: u64,
    listed: &[Vec<u8>],
    chunks: &mut Chunks,
) -> Result<(), Failure> {
    // The reply has only the beginning of a very long key, and that names another key.
    let (keys, long): (Vec<&[u8]>, Vec<_>) =
        listed.iter().map(Vec::as_slice).partition(|key| key.len() <= MAX_KEY_BYTES);
    for key in long {
        add(chunks, (database, key), Err(format!("a key has at most {MAX_KEY_BYTES} bytes")))?;
    }
    let mut copier = Copier { server, database, chunks };
    for keys in keys.chunks(KEYS) {
        for key in copier.copy_together(keys)? {
            copier.copy_alone(key)?;
        }
    }
    Ok(())
}

/// Adds keys of a database to the chunks.
struct Copier<'a> {
    server: &'a mut Connection,
    database: u64,
    chunks: &'a mut Chunks,
}

impl Copier<'_> {
    /// Copies keys in two round trips, and returns those that need more.
    fn copy_together<'k>(&mut self, keys: &[&'k [u8]]) -> Result<Vec<&'k [u8]>, Failure> {
        self.server.send(keys.iter().map(|key| Command::new(&[&"TYPE", key])))?;
        let types: Vec<_> =
            keys.iter().map(|_| type_name(self.server.receive()?)).collect::<Result<_, _>>()?;
        let reads = keys
            .iter()
            .zip(&types)
            .flat_map(|(key, type_name)| [first_request(key, type_name), Command::new(&[&"PTTL", key])]);
        // A value rather ends too early than too late.
        let began_ms = now_ms();
        self.server.send(reads)?;
        let mut unfinished = Vec::new();
        for (key, type_name) in keys.iter().zip(&types) {
            let (reply, left_ms) = (self.server.receive()?, self.server.receive()?.integer("PTTL")?);
            match first_content(type_name, reply)? {
                Content::Unfinished => unfinished.push(*key),
                content => self.add(key, content, began_ms, left_ms)?,
            }
        }
        Ok(unfinished)
    }

    /// Copies a key in as many round trips as it needs.
    fn copy_alone(&mut self, key: &[u8]) -> Result<(), Failure> {
        let mut content = whole_content(self.server, key)?;
        for _ in 1..TRIES {
            let Content::Unfinished = content else { break };
            std::thread::sleep(PAUSE);
            content = whole_content(self.server, key)?;
        }
        let began_ms = now_ms();
        let left_ms = self.server.ask(Command::new(&[&"PTTL", &key]))?.integer("PTTL")?;
        self.add(key, content, began_ms, left_ms)
    }

    /// Adds a key. `left_ms` is the reply to a `PTTL` that was sent after `began_ms`.
    fn add(&mut self, key: &[u8], content: Content, began_ms: u64, left_ms: i64) -> Result<(), Failure> {
        let line = match content {
            _ if left_ms == MISSING => return Ok(()),
            Content::Gone => return Ok(()),
            Content::Value(value, kind) => Line::new(self.database, Bytes::copy_from_slice(key), value, kind),
            Content::Unfit(why) => Err(why),
            Content::Unfinished => Err("its type has changed each time that it was read".into()),
        };
        let expires_at_ms = u64::try_from(left_ms).ok().map(|left_ms| began_ms.saturating_add(left_ms));
        add(self.chunks, (self.database, key), line.map(|line| Line { expires_at_ms, ..line }))
    }
}

fn type_name(reply: Reply) -> Result<String, Failure> {
    Ok(excerpt(String::from_utf8_lossy(&reply.text("TYPE")?)))
}

fn kind(type_name: &str) -> Option<Kind> {
    Kind::ALL.into_iter().find(|kind| kind.name() == type_name)
}

/// The command that reads a small key of this type. For other types it reads nothing of use.
fn first_request(key: &[u8], type_name: &str) -> Command {
    match kind(type_name) {
        Some(kind) => Entries::new(kind).request(key),
        None if type_name == "string" => {
            Command::new(&[&"GETRANGE", &key, &"0", &MAX_VALUE_BYTES.to_string()])
        }
        None => Command::new(&[&"PTTL", &key]),
    }
}

/// The content of a key, given the reply to its [`first_request`].
fn first_content(type_name: &str, reply: Reply) -> Result<Content, Failure> {
    Ok(match kind(type_name) {
        _ if has_other_type(&reply) => Content::Unfinished,
        Some(kind) => Entries::new(kind).take(reply)?.unwrap_or(Content::Unfinished),
        None if type_name == "string" => match reply.text("GETRANGE")? {
            // `GETRANGE` doesn't tell an empty value from a missing one.
            value if value.is_empty() => Content::Unfinished,
            value => string(value),
        },
        None => other(type_name),
    })
}

/// The content of a key. It is unfinished only if its type changes meanwhile.
fn whole_content(server: &mut Connection, key: &[u8]) -> Result<Content, Failure> {
    let type_name = type_name(server.ask(Command::new(&[&"TYPE", &key]))?)?;
    if let Some(kind) = kind(&type_name) {
        let mut entries = Entries::new(kind);
        loop {
            if let Some(content) = entries.take(server.ask(entries.request(key))?)? {
                return Ok(content);
            }
        }
    }
    if type_name != "string" {
        return Ok(other(&type_name));
    }
    Ok(match server.ask(Command::new(&[&"GET", &key]))? {
        Reply::Null => Content::Gone,
        reply if has_other_type(&reply) => Content::Unfinished,
        reply => string(reply.text("GET")?),
    })
}

fn has_other_type(reply: &Reply) -> bool {
    matches!(reply, Reply::Error(refusal) if refusal.code() == "WRONGTYPE")
}

fn string(value: Vec<u8>) -> Content {
    if value.len() > MAX_VALUE_BYTES {
        Content::Unfit(TOO_LARGE.into())
    } else {
        Content::Value(value.into(), "")
    }
}

/// The content of a key that is neither a string nor a structure.
fn other(type_name: &str) -> Content {
    match type_name {
        "none" => Content::Gone,
        _ => Content::Unfit(format!("thrifty has no type \"{type_name}\"")),
    }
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
        match self.kind {
            Kind::Hash => "HSCAN",
            Kind::Set => "SSCAN",
            Kind::SortedSet => "ZSCAN",
        }
    }

    /// The request for the next page.
    fn request(&self, key: &[u8]) -> Command {
        Command::new(&[&self.command(), &key, &self.cursor.next.to_string(), &"COUNT", &ENTRIES.to_string()])
    }

    /// Takes the reply to the request. The result is `None` if there is a further page.
    fn take(&mut self, reply: Reply) -> Result<Option<Content>, Failure> {
        let (next, texts) = match reply {
            Reply::TooLarge => return Ok(Some(Content::Unfit(TOO_LARGE.into()))),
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
                return Ok(Some(Content::Unfit(TOO_LARGE.into())));
            }
        }
        match next {
            0 => Ok(Some(self.content())),
            _ if self.cursor.is_endless(self.texts.len() as u64) => Err(foreign(self.command())),
            _ => Ok(None),
        }
    }

    fn content(&self) -> Content {
        let entries = self.texts.iter().map(|(name, value)| {
            let named = Entry::named(name);
            Some(match self.kind {
                Kind::Hash => Entry { value, ..named },
                Kind::Set => named,
                Kind::SortedSet => Entry { score: str::from_utf8(value).ok()?.parse().ok()?, ..named },
            })
        });
        match entries.collect::<Option<Vec<_>>>() {
            None => Content::Unfit("a score is no number".into()),
            Some(entries) if entries.is_empty() => Content::Gone,
            Some(entries) => {
                Content::Value(Structure { kind: self.kind, entries }.encode(), self.kind.content_type())
            }
        }
    }
}
