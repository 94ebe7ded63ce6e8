//! Keyspace notifications: the watches that serve a subscription, and the messages for their events.
//!
//! Each change of a key has two messages, as in Redis. One is on the channel of the key, and names the event. The other
//! is on the channel of the event, and names the key. [`Routes`] says which subscriptions of a connection get them.

mod routes;

pub use routes::{Notification, Routed, Routes, WatchId};

use super::Message;
use super::subscriptions::Topic;
use crate::error::{Code, Error, Unsupported};
use crate::pattern::Pattern;
use bytes::Bytes;
use thrifty_core::record::database::Database;
use thrifty_core::record::structure::Kind;
use thrifty_core::record::{MAX_KEY_BYTES, Record};
use thrifty_core::watch::hint::Scope;

/// The setting `notify-keyspace-events`: all kinds of events, on the channels of their keys and on their own.
pub const SETTING: &str = "AKE";

/// All results of [`event`].
const EVENTS: [&str; 4] = ["set", "changed", "del", "expired"];

/// What the channel of a notification is named after.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NamedBy {
    /// `__keyspace@0__:KEY`
    Key,
    /// `__keyevent@0__:EVENT`
    Event,
}

/// Keys that a topic needs a watch for, and the channels on which it gets their events.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Source {
    pub scope: Scope,
    pub named_by: NamedBy,
}

/// Checks a new value for [`SETTING`], which never changes. A value with `K` or `E` is accepted, because its client gets
/// those notifications.
pub fn check_setting(flags: &[u8]) -> Result<(), Error> {
    if !flags.iter().all(|flag| b"Ag$lshzxeKEtmdn".contains(flag)) {
        return Err(Error::fixed(Code::Err, "Invalid event class character. Use 'Ag$lshzxeKEtmdn'."));
    }
    if !flags.contains(&b'K') && !flags.contains(&b'E') {
        return Err(refusal(&format!(
            "they are always on, and cost nothing without subscribers: use the flags {SETTING}"
        )));
    }
    Ok(())
}

/// Whether Redis has notifications on this channel.
pub fn is_channel(name: &[u8]) -> bool {
    name.starts_with(b"__keyspace") || name.starts_with(b"__keyevent")
}

/// Whether a client that subscribes to this expects notifications.
pub fn is_topic(topic: &Topic) -> bool {
    let is_open = |name: &[u8]| matches!(name.strip_prefix(b"__key"), Some([b'*' | b'?' | b'[', ..]));
    is_channel(topic.name()) || topic.is_pattern() && is_open(topic.name())
}

/// The sources of such a topic, in all databases that it names. Fails if it would never get a message.
pub fn sources(topic: &Topic) -> Result<Vec<Source>, Error> {
    let key_scopes = match topic {
        Topic::Channel(name) => Vec::from_iter(scope_of_channel(name)),
        Topic::Pattern(pattern) => scopes_of_pattern(pattern.text())?,
    };
    let mut sources = Vec::new();
    for scope in key_scopes {
        sources.push(Source { scope, named_by: NamedBy::Key });
    }
    for database in databases() {
        if names_an_event(topic, database) {
            let scope = Scope::Prefix(database.stored(Bytes::new()));
            sources.push(Source { scope, named_by: NamedBy::Event });
        }
    }
    if sources.is_empty() {
        return Err(refusal(&format!(
            "this subscription would get none: use __keyspace@0__:KEY, a pattern like __keyspace@0__:PREFIX*, or \
             __keyevent@0__:EVENT with one of the events {}",
            EVENTS.join(", ")
        )));
    }
    Ok(sources)
}

/// The error for what no watch can serve.
fn refusal(consequence: &str) -> Error {
    Error::new(Code::Err, format!("keyspace notifications come from watches of keys, so {consequence}"))
        .because(Unsupported::EventNotifications)
}

fn databases() -> impl Iterator<Item = Database> {
    (0..Database::COUNT).filter_map(Database::new)
}

/// The key that a channel is named after, if any.
fn scope_of_channel(name: &Bytes) -> Option<Scope> {
    let colon = name.iter().position(|byte| *byte == b':')?;
    let database = databases().find(|database| channel(NamedBy::Key, *database, b"") == name[..=colon])?;
    Some(Scope::Key(database.stored(name.slice(colon + 1..))))
}

/// The keys whose channels a pattern asks for.
fn scopes_of_pattern(text: &Bytes) -> Result<Vec<Scope>, Error> {
    // The first colon stands for that of the channel. A star before it could also match a part of the key, but then
    // `__keyspace*:app/*` would need all keys, and the permission to read them.
    if let Some(colon) = text.iter().position(|byte| *byte == b':') {
        let key = Pattern::new(text.slice(colon + 1..), MAX_KEY_BYTES)?;
        let scopes = scopes_matching(text.slice(..=colon), &key)?;
        if !scopes.is_empty() {
            return Ok(scopes);
        }
    }
    // Otherwise the first star has to match the colon, and any key may follow.
    match text.iter().position(|byte| *byte == b'*') {
        Some(star) => scopes_matching(text.slice(..=star), &Pattern::ANY),
        None => Ok(Vec::new()),
    }
}

/// The scope of `key` in each database whose channels begin with a match of `head`.
fn scopes_matching(head: Bytes, key: &Pattern) -> Result<Vec<Scope>, Error> {
    let head = Pattern::new(head, MAX_KEY_BYTES)?;
    let prefix = key.prefix();
    let is_one_key = !prefix.is_empty() && prefix == key.text();
    let scope = if is_one_key { Scope::Key } else { Scope::Prefix };
    let named = databases().filter(|database| head.matches(&channel(NamedBy::Key, *database, b"")));
    Ok(named.map(|database| scope(database.stored(prefix.clone()))).collect())
}

/// Whether a topic has the channel of an event in this database.
fn names_an_event(topic: &Topic, database: Database) -> bool {
    if topic.name().starts_with(b"__keyspace") {
        return false;
    }
    let mut channels = EVENTS.iter().map(|event| channel(NamedBy::Event, database, event.as_bytes()));
    match topic {
        Topic::Channel(name) => channels.any(|channel| channel == name),
        Topic::Pattern(pattern) => channels.any(|channel| pattern.matches(&channel)),
    }
}

fn channel(named_by: NamedBy, database: Database, name: &[u8]) -> Bytes {
    let head = match named_by {
        NamedBy::Key => format!("__keyspace@{database}__:"),
        NamedBy::Event => format!("__keyevent@{database}__:"),
    };
    [head.as_bytes(), name].concat().into()
}

/// The event for a key that has this record now. A record doesn't tell which command has written it. `set` is true of any
/// string that was stored. But `sadd` for a set that has lost a member would mislead.
fn event(record: &Record) -> &'static str {
    match (&record.value, Kind::of_any(&record.content_type)) {
        (None, _) if record.expires_at_ms.is_some() => "expired",
        (None, _) => "del",
        (Some(_), None) => "set",
        (Some(_), Some(_)) => "changed",
    }
}

/// One of the two messages that say that a stored key has this record now.
fn message(named_by: NamedBy, stored: &[u8], record: &Record) -> Message {
    let (database, key) = Database::of(stored);
    let event = event(record);
    match named_by {
        NamedBy::Key => Message { channel: channel(named_by, database, key), payload: event.into() },
        NamedBy::Event => Message {
            channel: channel(named_by, database, event.as_bytes()),
            payload: Bytes::copy_from_slice(key),
        },
    }
}

#[cfg(test)]
mod tests;
