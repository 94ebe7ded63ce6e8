//! The users of a ring: who may read and write which keys.
//!
//! A user identifies itself by a secret token. The ring knows only the hashes of tokens. The table of all users is part
//! of each [layout](Layout::users). So every node has it, and the members agree on changes by vote.

use crate::record::database::Database;
use crate::record::is_reserved;
use crate::ring::layout::Layout;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

/// The most bytes of all names, prefixes and hashes of tokens. This table is a part of each layout that nodes send and
/// save.
pub const MAX_BYTES: usize = 256 << 10;

/// The most rights of one user.
pub const MAX_RIGHTS: usize = 16;

/// The longest name of a user, in bytes.
pub const MAX_NAME_BYTES: usize = 64;

/// The longest prefix in a right, in bytes.
pub const MAX_PREFIX_BYTES: usize = 256;

/// The tokens of a user that are valid at the same time. While its programs change to a new one, the last one still
/// works.
pub const MAX_TOKENS: usize = 2;

/// The user that stands for all clients with a certificate of the ring and without a token. While there is no such
/// user, they may read and write all keys.
pub const CERTIFIED: &str = "client";

/// The SHA-256 of a token.
pub type TokenHash = [u8; 32];

/// What a user may do. Each level includes those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Level {
    /// Read keys, and see the state of the ring.
    Read,
    /// Write and delete keys.
    Write,
    /// Change the ring and its users.
    Admin,
}

impl Level {
    /// All of them.
    pub const ALL: [Level; 3] = [Level::Read, Level::Write, Level::Admin];

    /// The name to print.
    pub fn name(self) -> &'static str {
        match self {
            Level::Read => "read",
            Level::Write => "write",
            Level::Admin => "admin",
        }
    }
}

/// The right to do something with all keys that have a prefix.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Right {
    /// What is allowed.
    pub level: Level,
    /// The prefix of the keys; empty for all keys.
    pub prefix: Bytes,
}

/// The prefix of a right for all keys of database 0. The empty prefix is for those of all databases.
const ONLY_DATABASE_0: &str = "~thrifty-6f99afde733d20c3ac091cb9/db/0/";

impl Right {
    /// The right for the keys with a prefix in one [`Database`].
    pub fn in_database(level: Level, database: Database, prefix: Bytes) -> Self {
        let stored = database.stored(prefix);
        Right { level, prefix: if stored.is_empty() { ONLY_DATABASE_0.into() } else { stored } }
    }

    /// Its database, unless it is for all of them, and its prefix there.
    pub fn place(&self) -> (Option<Database>, &[u8]) {
        match Database::of(&self.prefix) {
            (database, prefix) if prefix == ONLY_DATABASE_0.as_bytes() => (Some(database), &[]),
            (database, prefix) => ((!self.prefix.is_empty()).then_some(database), prefix),
        }
    }

    /// Whether it is for this stored key, or for all keys of a scan with this prefix.
    fn covers(&self, key: &[u8]) -> bool {
        match self.place() {
            (None, _) => true,
            (Some(database), prefix) if database.number() == 0 => {
                key.starts_with(prefix) && !is_reserved(key)
            }
            (Some(_), _) => key.starts_with(&self.prefix),
        }
    }
}

impl fmt::Display for Right {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let level = self.level.name();
        match self.place() {
            _ if self.level == Level::Admin => f.write_str("do everything"),
            (None, _) => write!(f, "{level} all keys"),
            (Some(database), b"") => write!(f, "{level} all keys of database {database}"),
            (Some(database), prefix) if database.number() == 0 => {
                write!(f, "{level} {}...", prefix.escape_ascii())
            }
            (Some(database), prefix) => {
                write!(f, "{level} {}... in database {database}", prefix.escape_ascii())
            }
        }
    }
}

/// One user.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct User {
    /// What it may do.
    pub rights: BTreeSet<Right>,
    /// The hashes of its tokens, the newest first.
    pub tokens: Vec<TokenHash>,
}

impl User {
    /// Whether the user may do this with a key, or with all keys that have this prefix.
    pub fn may(&self, level: Level, key: &[u8]) -> bool {
        self.rights.iter().any(|right| right.level >= level && right.covers(key))
    }

    /// Whether the user may do this with any key.
    pub fn may_some(&self, level: Level) -> bool {
        self.rights.iter().any(|right| right.level >= level)
    }
}

/// Says what the user may do.
impl fmt::Display for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rights: Vec<String> = self.rights.iter().map(Right::to_string).collect();
        f.write_str(if rights.is_empty() { "do nothing".into() } else { rights.join(", ") }.as_str())
    }
}

/// The users of a ring, by name.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Users {
    /// Grows by one with each change.
    pub revision: u64,
    /// The users.
    pub all: BTreeMap<String, User>,
}

/// Whether a user can have this name. It is a part of tokens, which are sent in HTTP headers.
pub fn is_name(text: &str) -> bool {
    let fits = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    (1..=MAX_NAME_BYTES).contains(&text.len()) && text.bytes().all(fits)
}

impl Users {
    /// Whether the ring has ever had users. If this ended with the last of them, removing that one would open the gates.
    pub fn are_in_force(&self) -> bool {
        self.revision > 0
    }

    /// Removes a user, and returns whether there was one. [`CERTIFIED`] stays without any right, because its
    /// certificate would otherwise be unlimited again.
    pub fn remove(&mut self, name: &str) -> bool {
        if self.all.remove(name).is_none() {
            return false;
        }
        if name == CERTIFIED {
            self.all.insert(CERTIFIED.to_owned(), User::default());
        }
        true
    }

    /// Whether this stays within all limits.
    pub fn is_valid(&self) -> bool {
        let fits = |right: &Right| {
            right.prefix.len() <= MAX_PREFIX_BYTES && (right.level < Level::Admin || right.prefix.is_empty())
        };
        let valid = |(name, user): (&String, &User)| {
            is_name(name)
                && user.tokens.len() <= MAX_TOKENS
                && user.rights.len() <= MAX_RIGHTS
                && user.rights.iter().all(fits)
        };
        self.bytes() <= MAX_BYTES && self.all.iter().all(valid)
    }

    fn bytes(&self) -> usize {
        let rights = |user: &User| user.rights.iter().map(|right| right.prefix.len() + 1).sum::<usize>();
        let size = |(name, user): (&String, &User)| {
            name.len() + rights(user) + user.tokens.len() * size_of::<TokenHash>()
        };
        self.all.iter().map(size).sum()
    }
}

impl Layout {
    /// The layout that follows when the ring gets other users. Nothing else changes, so this works in every phase.
    pub fn with_users(&self, users: &Arc<Users>) -> Layout {
        Layout { epoch: self.epoch + 1, users: users.clone(), ..self.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn right(level: Level, prefix: &'static str) -> Right {
        Right { level, prefix: prefix.into() }
    }

    #[test]
    fn a_right_covers_lower_levels_and_all_keys_with_its_prefix() {
        let rights = [right(Level::Write, "jobs/"), right(Level::Read, "")].into();
        let user = User { rights, ..User::default() };
        for (level, key, may) in [
            (Level::Write, "jobs/1", true),
            (Level::Write, "jobs/", true),
            (Level::Write, "jobs", false),
            (Level::Write, "", false),
            (Level::Read, "", true),
            (Level::Admin, "jobs/1", false),
        ] {
            assert_eq!(user.may(level, key.as_bytes()), may, "{level:?} {key}");
        }
        assert!(user.may_some(Level::Write) && !user.may_some(Level::Admin));
        assert_eq!(user.to_string(), "read all keys, write jobs/...");
        assert!(!User::default().may(Level::Read, b"a"), "nothing is allowed by default");
    }

    #[test]
    fn the_table_of_users_has_limits() {
        let with = |name: &str, user: User| Users { revision: 1, all: [(name.to_owned(), user)].into() };
        assert!(
            with("a-B_1.c", User { rights: [right(Level::Admin, "")].into(), ..User::default() }).is_valid()
        );
        for name in ["", "a b", "a~b", "ä", &"x".repeat(65)] {
            assert!(!with(name, User::default()).is_valid(), "{name}");
        }
        let limited = User { rights: [right(Level::Admin, "a")].into(), ..User::default() };
        assert!(!with("a", limited).is_valid(), "an administrator could give itself the other keys");
        assert!(!with("a", User { tokens: vec![[0; 32]; 3], ..User::default() }).is_valid());
        let many = |count: usize| {
            let user = |n: usize| (format!("{n:04}"), User { tokens: vec![[0; 32]; 2], ..User::default() });
            Users { revision: 1, all: (0..count).map(user).collect() }
        };
        assert!(many(MAX_BYTES / 68).is_valid() && !many(MAX_BYTES / 68 + 1).is_valid());
    }

    #[test]
    fn a_right_is_for_one_database_unless_it_is_for_all_keys() {
        let databases = [0, 1, 10].map(|number| Database::new(number).unwrap());
        let covered = |right: Right| databases.map(|database| right.covers(&database.stored("~a".into())));
        assert_eq!(covered(Right { level: Level::Read, prefix: "".into() }), [true; 3]);
        for (database, prefix) in databases.into_iter().flat_map(|database| [(database, ""), (database, "~")])
        {
            let right = Right::in_database(Level::Read, database, prefix.into());
            assert_eq!(right.place(), (Some(database), prefix.as_bytes()));
            assert!(!right.covers(crate::record::database::OTHER_DATABASES.as_bytes()));
            assert_eq!(covered(right), databases.map(|other| other == database));
        }
    }
}
