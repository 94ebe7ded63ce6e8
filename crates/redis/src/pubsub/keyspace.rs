//! Keyspace notifications: the watches that serve a subscription, and the messages for their events.

use super::Message;
use super::subscriptions::Topic;
use crate::error::{Code, Error, Unsupported};
use crate::pattern::Pattern;
use bytes::Bytes;
use thrifty_core::record::database::Database;
use thrifty_core::record::structure::Kind;
use thrifty_core::record::{MAX_KEY_BYTES, Record};
use thrifty_core::watch::hint::Scope;

/// The setting `notify-keyspace-events`: all kinds of events, on the channels of their keys.
pub const SETTING: &str = "AK";

/// Checks a new value for [`SETTING`], which never changes. A value with `K` is accepted, because its client gets those
/// notifications. If it also has `E`, the subscription to them is refused.
pub fn check_setting(flags: &[u8]) -> Result<(), Error> {
    if !flags.iter().all(|flag| b"Ag$lshzxeKEtmdn".contains(flag)) {
        return Err(Error::fixed(Code::Err, "Invalid event class character. Use 'Ag$lshzxeKEtmdn'."));
    }
    if !flags.contains(&b'K') {
        return Err(refusal(&format!(
            "they are always on, and there are none by the name of an event: use the flags {SETTING}, and subscribe to \
             __keyspace@0__:KEY"
        )));
    }
    Ok(())
}

/// The error for what no watch can serve.
fn refusal(consequence: &str) -> Error {
    Error::new(Code::Err, format!("keyspace notifications come from watches of keys, so {consequence}"))
        .because(Unsupported::EventNotifications)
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

/// The scopes of the watches for such a topic: one, or one in each database.
pub fn scopes(topic: &Topic) -> Result<Vec<Scope>, Error> {
    let refused = || {
        refusal(
            "there are none by the name of an event: subscribe to __keyspace@0__:KEY, or to a pattern like \
             __keyspace@0__:PREFIX* or __keyspace*:PREFIX*",
        )
    };
    let name = topic.name();
    let colon = name.iter().position(|byte| *byte == b':').ok_or_else(refused)?;
    let (head, key) = (name.slice(..=colon), name.slice(colon + 1..));
    let all = (0..Database::COUNT).filter_map(Database::new);
    let scopes: Vec<_> = if topic.is_pattern() {
        let (head, key) = (Pattern::new(head, MAX_KEY_BYTES)?, Pattern::new(key, MAX_KEY_BYTES)?);
        let is_one = !key.text().is_empty() && key.prefix() == key.text();
        let scope = if is_one { Scope::Key } else { Scope::Prefix };
        let named = all.filter(|it| head.matches(channel(*it, b"").as_ref()));
        named.map(|it| scope(it.stored(key.prefix()))).collect()
    } else {
        all.filter(|it| channel(*it, b"") == head).map(|it| Scope::Key(it.stored(key.clone()))).collect()
    };
    // A pattern that leaves the kind open asks for both.
    if scopes.is_empty() || !name.starts_with(b"__keyspace") { Err(refused()) } else { Ok(scopes) }
}

fn channel(database: Database, key: &[u8]) -> Bytes {
    [format!("__keyspace@{database}__:").as_bytes(), key].concat().into()
}

/// The notification that a stored key has this record now. A record doesn't tell which command has written it.
/// `set` is true of any string that was stored. But `sadd` for a set that has lost a member would mislead.
pub fn message(stored: &[u8], record: &Record) -> Message {
    let event = match (&record.value, Kind::of(&record.content_type)) {
        (None, _) if record.expires_at_ms.is_some() => "expired",
        (None, _) => "del",
        (Some(_), None) => "set",
        (Some(_), Some(_)) => "changed",
    };
    let (database, key) = Database::of(stored);
    Message { channel: channel(database, key), payload: event.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subscription_is_served_by_watches_or_refused() {
        let channel = |name: &'static str| Topic::Channel(name.into());
        let pattern = |text: &'static str| Topic::Pattern(Pattern::new(text.into(), 100).unwrap());
        let third = |key: &'static str| Database::new(3).unwrap().stored(key.into());
        assert_eq!(scopes(&channel("__keyspace@3__:a:*")), Ok(vec![Scope::Key(third("a:*"))]));
        assert_eq!(scopes(&pattern("__keyspace@3__:a:*b")), Ok(vec![Scope::Prefix(third("a:"))]));
        assert_eq!(scopes(&pattern("__keyspace@0__:a")), Ok(vec![Scope::Key("a".into())]));
        for text in ["__keyspace*:traefik*", "__keyspace@*__:traefik*"] {
            let all = scopes(&pattern(text)).unwrap();
            assert_eq!((all.len(), &all[3]), (16, &Scope::Prefix(third("traefik"))));
        }
        let refused = ["__keyevent@0__:expired", "__keyspace@16__:a", "__keyspace"].map(channel);
        for topic in refused.into_iter().chain(["__key*__:*", "__keyevent@*", "__keyspace*"].map(pattern)) {
            assert!(
                is_topic(&topic)
                    && scopes(&topic)
                        .is_err_and(|why| why.unsupported() == Some(Unsupported::EventNotifications)),
                "{topic:?}"
            );
        }
        assert!(!is_topic(&pattern("*")) && !is_topic(&pattern("__keys:*")));
    }
}
