//! The reserved channels, and the permissions of users for the others.

use super::{Message, keyspace};
use crate::error::{Code, Error, Unsupported};
use bytes::Bytes;
use thrifty_core::record::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use thrifty_core::ring::users::{Level, User};

/// The events of a Sentinel, without their signs. Clients send their password to an address that they read there.
const SENTINEL_EVENTS: &str = "config-update-from convert-to-slave elected-leader failover-abort-no-good-slave \
    failover-abort-not-elected failover-abort-slave-timeout failover-end failover-end-for-timeout \
    failover-state-reconf-slaves failover-state-select-slave failover-state-send-slaveof-noone \
    failover-state-wait-promotion fix-slave-config monitor new-epoch odown promoted-slave reboot replica-reconf-done \
    reset-master role-change script-error script-timeout sdown selected-slave sentinel sentinel-address-switch sentinel-address-update \
    sentinel-invalid-addr set slave slave-reconf-done slave-reconf-inprog slave-reconf-sent slave-reconf-sent-be \
    slave-reconf-sent-timeout switch-master tilt try-failover vote-for-leader";

/// Whether this is a channel of Sentinel. Only the node itself publishes there, and every user may subscribe.
pub fn is_of_sentinel(channel: &[u8]) -> bool {
    match channel {
        [b'+' | b'-', event @ ..] => SENTINEL_EVENTS.split(' ').any(|known| known.as_bytes() == event),
        // node-redis subscribes to it without its sign.
        other => other == b"switch-master",
    }
}

/// Fails if a channel or a pattern is too long.
pub fn check_name(name: &[u8]) -> Result<(), Error> {
    match name.len() > MAX_KEY_BYTES {
        true => Err(Error::new(
            Code::Err,
            format!("a channel or its pattern has at most {MAX_KEY_BYTES} bytes; nothing was done"),
        )),
        false => Ok(()),
    }
}

/// Fails for a message that is too large.
pub fn check_payload(payload: &[u8]) -> Result<(), Error> {
    if payload.len() > MAX_VALUE_BYTES {
        let message = format!("a message has at most {MAX_VALUE_BYTES} bytes; nothing was sent");
        return Err(Error::new(Code::Err, message).because(Unsupported::LargeMessage));
    }
    Ok(())
}

/// The channels that a user may read, or those that it may write: all that begin with one of these prefixes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Channels(pub Vec<Bytes>);

impl Channels {
    pub fn all() -> Self {
        Channels(vec![Bytes::new()])
    }

    /// A channel has the permissions of the key of database 0 with its name.
    pub fn of(user: &User, level: Level) -> Self {
        let places = user.rights.iter().filter(|right| right.level >= level).map(|right| right.place());
        let own = places.filter(|(database, _)| database.is_none_or(|it| it.number() == 0));
        Channels(own.map(|(_, prefix)| Bytes::copy_from_slice(prefix)).collect())
    }

    fn has(&self, channel: &[u8]) -> bool {
        self.0.iter().any(|prefix| channel.starts_with(prefix))
    }

    /// Whether these are all of those, and perhaps more.
    pub fn include(&self, those: &Channels) -> bool {
        those.0.iter().all(|prefix| self.has(prefix))
    }

    /// Whether a user who may read these gets the messages of a channel.
    pub fn show(&self, channel: &[u8]) -> bool {
        self.has(channel) || is_of_sentinel(channel)
    }

    /// Checks what a user publishes who may write these.
    pub fn message(&self, channel: &Bytes, payload: &Bytes) -> Result<Message, Error> {
        check_name(channel)?;
        if is_of_sentinel(channel) || keyspace::is_channel(channel) {
            return Err(Error::fixed(
                Code::Err,
                "this channel is reserved for Sentinel or for keyspace notifications: choose another \
                        one; nothing was sent",
            ));
        }
        if !self.has(channel) {
            return Err(no_permission("write"));
        }
        check_payload(payload)?;
        Ok(Message { channel: channel.clone(), payload: payload.clone() })
    }
}

impl Message {
    /// A copy with its own memory. A message that is a part of a larger buffer keeps all of that, and nothing counts it.
    pub fn detached(&self) -> Message {
        Message {
            channel: Bytes::copy_from_slice(&self.channel),
            payload: Bytes::copy_from_slice(&self.payload),
        }
    }
}

/// The error for a user who may not use a channel like this.
pub fn no_permission(level: &str) -> Error {
    Error::new(
        Code::NoPerm,
        format!(
            "this user may not {level} this channel: it needs that permission for the key of database 0 with the \
         same name; nothing was done"
        ),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use thrifty_core::record::database::Database;
    use thrifty_core::ring::users::Right;

    #[test]
    fn a_channel_has_the_permissions_of_its_key_in_database_0() {
        let right = |level, database: u8, prefix: &'static str| {
            Right::in_database(level, Database::new(database).unwrap(), prefix.into())
        };
        let rights =
            [right(Level::Write, 1, ""), right(Level::Write, 0, "jobs/"), right(Level::Read, 0, "news")];
        let user = User { rights: rights.into(), tokens: Vec::new() };
        let [read, written] = [Level::Read, Level::Write].map(|level| Channels::of(&user, level));
        assert_eq!(
            ["jobs/1", "news", "other", "+sdown"].map(|it| read.show(it.as_bytes())),
            [true, true, false, true]
        );
        let may_publish = |channel: &'static str| written.message(&channel.into(), &Bytes::new()).is_ok();
        assert_eq!(["jobs/1", "news", "other"].map(may_publish), [true, false, false]);
        assert!(read.include(&written) && !written.include(&read));
    }

    #[test]
    fn not_even_an_administrator_publishes_on_a_reserved_channel() {
        let may_publish =
            |channel: &'static str| Channels::all().message(&channel.into(), &Bytes::new()).is_ok();
        assert_eq!(["+switch-master", "-sdown", "+slave", "__keyspace@0__:a"].map(may_publish), [false; 4]);
        assert_eq!(["+4912345", "sdown", "__key", ""].map(may_publish), [true; 4]);
    }
}
