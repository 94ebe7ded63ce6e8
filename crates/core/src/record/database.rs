//! The 16 databases that clients of Redis can select.
//!
//! Database 0 is the ring's keys. The keys of each other one are stored behind a [reserved](super::RESERVED_KEY)
//! prefix. So no listing or watch of database 0 shows them, and a right to one prefix is no right to another database.

use super::RESERVED_KEY;
use bytes::Bytes;
use std::fmt;

/// All stored keys of the databases 1 to 15 begin with this.
pub const OTHER_DATABASES: &str = "~thrifty-6f99afde733d20c3ac091cb9/db/";

/// See the module's documentation. The default is database 0.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Database(u8);

impl Database {
    /// The number of databases.
    pub const COUNT: u8 = 16;

    /// The database with this number, if there is one.
    pub fn new(number: impl TryInto<u8>) -> Option<Self> {
        number.try_into().ok().filter(|number| *number < Self::COUNT).map(Database)
    }

    /// Its number.
    pub fn number(self) -> u8 {
        self.0
    }

    /// What its stored keys begin with.
    pub fn prefix(self) -> String {
        if self.0 == 0 { String::new() } else { format!("{OTHER_DATABASES}{}/", self.0) }
    }

    /// The key under which the ring stores a key of this database. This works for prefixes, too.
    pub fn stored(self, key: Bytes) -> Bytes {
        if self.0 == 0 { key } else { [self.prefix().as_bytes(), &key].concat().into() }
    }

    /// The database of a stored key, and the key as its clients know it.
    pub fn of(stored: &[u8]) -> (Database, &[u8]) {
        let other = match stored.strip_prefix(OTHER_DATABASES.as_bytes()) {
            Some([digit @ b'1'..=b'9', b'/', key @ ..]) => Some((digit - b'0', key)),
            Some([b'1', digit @ b'0'..=b'5', b'/', key @ ..]) => Some((10 + digit - b'0', key)),
            _ => None,
        };
        other.map_or((Database(0), stored), |(number, key)| (Database(number), key))
    }
}

impl fmt::Display for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Whether a key or a prefix is thrifty's own. Clients can't use it, unlike the reserved keys of the databases.
pub fn is_internal(key: &[u8]) -> bool {
    key.starts_with(RESERVED_KEY.as_bytes()) && !key.starts_with(OTHER_DATABASES.as_bytes())
}

/// What follows [`RESERVED_KEY`] in the keys of the anchors and the pages of [trees](crate::tree).
const TREE_PARTS: [&str; 2] = ["anchor/", "page/"];

/// Whether a key is that of a page or an anchor. Such a value takes space, but counts as no key.
#[inline]
pub fn is_tree_part(key: &[u8]) -> bool {
    tree_part_prefix(key).is_some()
}

/// If a key is that of a page or an anchor, the prefix that all pages or all anchors share.
#[inline]
pub fn tree_part_prefix(key: &[u8]) -> Option<&[u8]> {
    let rest = key.strip_prefix(RESERVED_KEY.as_bytes())?;
    let part = TREE_PARTS.iter().find(|part| rest.starts_with(part.as_bytes()))?;
    Some(&key[..RESERVED_KEY.len() + part.len()])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::is_reserved;

    #[test]
    fn each_database_has_keys_of_its_own() {
        let all: Vec<_> = (0..=u8::MAX).filter_map(Database::new).collect();
        assert_eq!(all.len(), 16);
        for &database in &all {
            let stored = database.stored("1/a".into());
            assert_eq!(Database::of(&stored), (database, &b"1/a"[..]));
            assert_eq!((is_reserved(&stored), is_internal(&stored)), (database.number() > 0, false));
            let has_it = |other: &&Database| stored.starts_with(other.prefix().as_bytes());
            assert!(all[1..].iter().filter(has_it).all(|other| *other == database));
        }
        assert!(is_internal(RESERVED_KEY.as_bytes()));
    }
}
