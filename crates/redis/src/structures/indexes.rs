//! Finds the structure in a record. The indexes of the last values are kept, so consecutive commands share them.

use super::{Form, Indexed};
use crate::action::{LOST, WRONG_TYPE};
use crate::error::{Code, Error};
use bytes::Bytes;
use std::sync::Arc;
use thrifty_core::record::Record;
use thrifty_core::record::structure::{Entry, FORMAT, Kind};
use thrifty_core::tree::Collection;

/// The number of indexes that are kept.
const KEPT: usize = 8;

/// See the module's documentation.
#[derive(Clone, Default)]
pub(crate) struct Indexes {
    /// The newest first.
    kept: Vec<Arc<Indexed>>,
    /// The same for roots.
    trees: Vec<Arc<Collection>>,
    /// The last value that was [searched](search) without an index.
    searched: Bytes,
}

impl Indexes {
    /// The structure that a key has.
    pub(crate) fn of(&mut self, kind: Kind, there: Option<&Record>) -> Result<Form, Error> {
        match there.filter(|record| record.content_type == kind.tree_type()) {
            Some(root) => self.tree(kind, root).map(Form::Tree),
            None => self.flat(kind, there).map(Form::Flat),
        }
    }

    fn tree(&mut self, kind: Kind, root: &Record) -> Result<Arc<Collection>, Error> {
        let value = root.value.as_ref().ok_or(LOST)?;
        if let Some(known) =
            self.trees.iter().find(|known| known.kind() == kind && is_same(known.value(), value))
        {
            return Ok(known.clone());
        }
        let tree = Arc::new(Collection::of_record(root).ok_or(LOST)?);
        self.keep_tree(tree.clone());
        Ok(tree)
    }

    /// Keeps a root instead of the earlier one of its tree.
    pub(crate) fn keep_tree(&mut self, tree: Arc<Collection>) {
        self.trees.retain(|known| known.id() != tree.id());
        self.trees.truncate(KEPT - 1);
        self.trees.insert(0, tree);
    }

    fn flat(&mut self, kind: Kind, there: Option<&Record>) -> Result<Arc<Indexed>, Error> {
        let Some(value) = value(kind, there)? else { return Ok(Arc::new(Indexed::empty(kind))) };
        if let Some(known) = self.known(kind, value) {
            return Ok(known.clone());
        }
        let structure = Arc::new(Indexed::decode(kind, value).ok_or_else(|| malformed(kind))?);
        self.keep(structure.clone());
        Ok(structure)
    }

    /// The value of a structure, if this is its first use. For one name, a [`search`] is quicker than an index.
    pub(super) fn first_use<'a>(
        &mut self,
        kind: Kind,
        there: Option<&'a Record>,
    ) -> Result<Option<&'a Bytes>, Error> {
        let there = there.filter(|record| record.content_type != kind.tree_type());
        let is_new = |value: &&Bytes| !is_same(value, &self.searched) && self.known(kind, value).is_none();
        Ok(value(kind, there)?.filter(is_new).inspect(|value| self.searched = Bytes::clone(value)))
    }

    /// Keeps a structure that has not changed since it was decoded or encoded.
    pub(crate) fn keep(&mut self, structure: Arc<Indexed>) {
        self.kept.truncate(KEPT - 1);
        self.kept.insert(0, structure);
    }

    /// Gives up a structure, so that the caller can change it without a copy.
    pub(crate) fn forget(&mut self, structure: &Arc<Indexed>) {
        self.kept.retain(|known| !Arc::ptr_eq(known, structure));
    }

    fn known(&self, kind: Kind, value: &[u8]) -> Option<&Arc<Indexed>> {
        self.kept.iter().find(|known| known.kind() == kind && is_same(known.stored(), value))
    }
}

/// The entry with this name. It reads to the end, so a malformed value fails as it does for any other command.
pub(super) fn search<'a>(kind: Kind, value: &'a [u8], name: &[u8]) -> Result<Option<Entry<'a>>, Error> {
    let (mut rest, mut found) = (value.strip_prefix(&[FORMAT]).ok_or_else(|| malformed(kind))?, None);
    while !rest.is_empty() {
        let entry = Entry::decode(kind, &mut rest).ok_or_else(|| malformed(kind))?;
        if found.is_none() && entry.name == name {
            found = Some(entry);
        }
    }
    Ok(found)
}

/// The value of a key, which has to be a structure of this kind.
fn value(kind: Kind, there: Option<&Record>) -> Result<Option<&Bytes>, Error> {
    match there {
        Some(record) if record.is_lost() => Err(LOST),
        Some(record) if record.content_type != kind.content_type() => Err(WRONG_TYPE),
        _ => Ok(there.and_then(|record| record.value.as_ref())),
    }
}

/// While a value is kept, no other one can be at its address.
fn is_same(a: &[u8], b: &[u8]) -> bool {
    std::ptr::eq(a, b)
}

fn malformed(kind: Kind) -> Error {
    Error::new(
        Code::Err,
        format!("a node of an earlier version has changed this {} as a string: DEL the key", kind.name()),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use thrifty_core::record::Version;

    #[test]
    fn a_value_is_searched_once_and_then_decoded_once() {
        let content_type = Kind::Set.content_type().into();
        let there = Record { content_type, ..Record::value(Version::ABSENT, "\x01\x01a") };
        let (mut indexes, there) = (Indexes::default(), Some(&there));
        assert!(indexes.first_use(Kind::Set, there).unwrap().is_some());
        assert!(indexes.first_use(Kind::Set, there).unwrap().is_none());
        assert!(Arc::ptr_eq(
            &indexes.flat(Kind::Set, there).unwrap(),
            &indexes.flat(Kind::Set, there).unwrap()
        ));
    }

    #[test]
    fn a_search_refuses_a_value_that_is_malformed_after_the_entry() {
        assert_eq!(search(Kind::Set, b"\x01\x01a\x01b", b"a"), Ok(Some(Entry::named(b"a"))));
        assert_eq!(search(Kind::Set, b"\x01\x01a\x02b", b"a"), Err(malformed(Kind::Set)));
    }
}
