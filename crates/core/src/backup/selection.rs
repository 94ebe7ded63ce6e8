//! Which keys are read from snapshots, and what a user gets to see of these.
//!
//! A snapshot has all records of its node. So the node that a user asks checks the user's right to the whole selection,
//! and then removes everything else from the answers.

use crate::record::database::{OTHER_DATABASES, is_internal};
use crate::record::intent::{AttemptId, is_decision};
use crate::record::is_reserved;
use crate::replica::digest::Digest;
use crate::replica::snapshots::{SnapshotAnswer, SnapshotAsk};
use crate::ring::node::NodeId;
use crate::tree::{PageId, TreeId, page_prefix};
use bytes::Bytes;

/// The keys that a backup or an export reads. thrifty's own are never among them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Selection {
    /// Only keys with this prefix, as the ring stores them.
    pub prefix: Bytes,
    /// Whether a prefix of database 0 excludes the keys of the other databases, as in a scan.
    pub is_one_database: bool,
}

/// Whether a user may ask something of its snapshots.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Permit {
    /// It may not.
    No,
    /// It may.
    Yes,
    /// It may if a selected key [has the root](super::key_of_tree) of this tree.
    IfSelected(TreeId),
}

impl Selection {
    /// All keys of all databases.
    pub fn all() -> Self {
        Selection { prefix: Bytes::new(), is_one_database: false }
    }

    /// Whether it has this key.
    pub fn has(&self, key: &[u8]) -> bool {
        let is_in_other_database = is_reserved(key) && !is_reserved(&self.prefix);
        if self.is_one_database && is_in_other_database {
            return false;
        }
        key.starts_with(&self.prefix) && !is_internal(key)
    }

    /// The prefix for whose scan a user needs the right. Only a right to all keys covers that of the other databases.
    pub fn needed_right(&self) -> &[u8] {
        if self.is_one_database { &self.prefix } else { OTHER_DATABASES.as_bytes() }
    }

    /// Whether a user who has that right may ask this of its own snapshots.
    pub fn permits(&self, ask: &SnapshotAsk) -> Permit {
        if let SnapshotAsk::Page(_, stretch) = ask
            && let Some(page) = one_page(&stretch.prefix)
        {
            return if *self == Selection::all() { Permit::Yes } else { Permit::IfSelected(page.tree) };
        }
        let is_permitted = match ask {
            SnapshotAsk::Ping | SnapshotAsk::Raise(..) | SnapshotAsk::Lift(_) => false,
            SnapshotAsk::Digests(_, prefix) => *prefix == self.prefix && !is_internal(prefix),
            SnapshotAsk::Page(_, stretch) if is_one_decision(&stretch.prefix) => true,
            SnapshotAsk::Page(_, stretch) => stretch.prefix == self.prefix && !is_internal(&stretch.prefix),
            SnapshotAsk::Drop(_) => true,
        };
        if is_permitted { Permit::Yes } else { Permit::No }
    }

    /// Removes from a node's answer what that user must not see. If nothing is left of a page that is not the last one,
    /// this returns the request for the next page, whose answer the user gets instead.
    pub fn redact(
        &self,
        node: NodeId,
        ask: &SnapshotAsk,
        answer: &mut SnapshotAnswer,
    ) -> Option<SnapshotAsk> {
        match (ask, answer) {
            // A digest would confirm guesses about other keys. Owners that differ are read as in a scan.
            (_, SnapshotAnswer::Digests(digests)) if *self != Selection::all() => {
                for (_, digest) in digests.iter_mut().filter(|(_, digest)| *digest != Digest::default()) {
                    *digest = Digest(node.0);
                }
                None
            }
            // It only matters whether a decision has a value.
            (SnapshotAsk::Page(_, stretch), SnapshotAnswer::Page(page))
                if is_one_decision(&stretch.prefix) =>
            {
                for (_, decision) in &mut page.records {
                    decision.value = decision.value.as_ref().map(|_| Bytes::new());
                }
                None
            }
            (SnapshotAsk::Page(_, stretch), _) if one_page(&stretch.prefix).is_some() => None,
            (SnapshotAsk::Page(id, stretch), SnapshotAnswer::Page(page)) => {
                let mut next = stretch.clone();
                next.after = skipping_pages(&page.records.last()?.0);
                page.records.retain(|(key, _)| self.has(key));
                (page.records.is_empty() && !page.last).then_some(SnapshotAsk::Page(*id, next))
            }
            _ => None,
        }
    }
}

/// Whether a prefix is the whole key of a decision. A user learns that from an intent in one of its keys.
fn is_one_decision(prefix: &[u8]) -> bool {
    is_decision(prefix) && prefix.len() == AttemptId(0).decision().len()
}

/// The page of a tree whose whole key is this prefix.
fn one_page(prefix: &[u8]) -> Option<PageId> {
    PageId::of_key(prefix).filter(|id| id.key() == prefix)
}

/// The key after which a segment goes on, if it was read up to this one. Pages of trees are read only by their keys.
pub(super) fn skipping_pages(key: &Bytes) -> Bytes {
    match PageId::of_key(key) {
        Some(_) => [page_prefix().as_bytes(), &[u8::MAX]].concat().into(),
        None => key.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::database::Database;
    use crate::record::{RESERVED_KEY, Record, Version};
    use crate::replica::snapshots::{Priority, SnapshotId};
    use crate::request::question::{Direction, ScanPage, Stretch};
    use crate::ring::node::RingId;
    use crate::ring::token::Segment;

    const ID: SnapshotId = SnapshotId(1);

    fn of(prefix: impl Into<Bytes>) -> Selection {
        Selection { prefix: prefix.into(), is_one_database: true }
    }

    fn ask_page(prefix: impl Into<Bytes>, after: impl Into<Bytes>) -> SnapshotAsk {
        let stretch = Stretch {
            segment: Segment(0),
            prefix: prefix.into(),
            after: after.into(),
            direction: Direction::Forward,
            keys_only: false,
            max_bytes: 0,
        };
        SnapshotAsk::Page(ID, stretch)
    }

    fn page(keys: &[&Bytes], value: &'static str) -> SnapshotAnswer {
        let record = Record::value(Version { hlc: 1, node: 1 }, value);
        let records = keys.iter().map(|key| ((*key).clone(), record.clone())).collect();
        SnapshotAnswer::Page(ScanPage { records, last: false })
    }

    #[test]
    fn user_may_ask_only_for_its_keys_and_for_single_decisions() {
        let jobs = of("jobs/");
        let decision = AttemptId(7).decision();
        assert_eq!(jobs.permits(&ask_page("jobs/", "")), Permit::Yes);
        assert_eq!(jobs.permits(&ask_page(decision.clone(), "")), Permit::Yes);
        assert_eq!(jobs.permits(&ask_page("", "")), Permit::No);
        assert_eq!(jobs.permits(&ask_page(decision.slice(..decision.len() - 1), "")), Permit::No);
        assert_eq!(jobs.permits(&SnapshotAsk::Digests(ID, "secret".into())), Permit::No);
        assert_eq!(jobs.permits(&SnapshotAsk::Raise(RingId(1), 1, Priority::User)), Permit::No);
        assert_eq!(of(RESERVED_KEY).permits(&SnapshotAsk::Digests(ID, RESERVED_KEY.into())), Permit::No);
    }

    #[test]
    fn user_reads_a_page_only_by_its_whole_key_and_if_it_may_read_its_tree() {
        let key = PageId { tree: TreeId(7), serial: 1 }.key();
        assert_eq!(of("jobs/").permits(&ask_page(key.clone(), "")), Permit::IfSelected(TreeId(7)));
        assert_eq!(of("").permits(&ask_page(key.clone(), "")), Permit::IfSelected(TreeId(7)));
        assert_eq!(Selection::all().permits(&ask_page(key.clone(), "")), Permit::Yes);
        assert_eq!(of("jobs/").permits(&ask_page(key.slice(..key.len() - 1), "")), Permit::No);
        let mut answer = page(&[&key], "members");
        assert_eq!(of("jobs/").redact(NodeId(1), &ask_page(key.clone(), ""), &mut answer), None);
        assert_eq!(answer, page(&[&key], "members"));

        let next = of("").redact(NodeId(1), &ask_page("", ""), &mut answer);
        let last = PageId { tree: TreeId(u128::MAX), serial: u128::MAX }.key();
        std::assert_matches!(next, Some(SnapshotAsk::Page(_, stretch)) if stretch.after > last);
    }

    #[test]
    fn user_of_database_0_sees_no_other_database_and_no_internal_key() {
        let own = Bytes::from("a");
        let other = Database::new(1).unwrap().stored("a".into());
        let internal = AttemptId(7).decision();
        let mut answer = page(&[&own, &other, &internal], "v");
        assert_eq!(of("").redact(NodeId(1), &ask_page("", ""), &mut answer), None);
        assert_eq!(answer, page(&[&own], "v"));

        let next = of("").redact(NodeId(1), &ask_page("", own), &mut page(&[&other, &internal], "v"));
        assert_eq!(next, Some(ask_page("", internal)));
    }

    #[test]
    fn user_sees_neither_the_content_of_a_decision_nor_the_digests_of_other_keys() {
        let decision = AttemptId(7).decision();
        let mut answer = page(&[&decision], "other keys");
        of("jobs/").redact(NodeId(1), &ask_page(decision.clone(), ""), &mut answer);
        assert_eq!(answer, page(&[&decision], ""));

        let digests = |digest| {
            SnapshotAnswer::Digests(vec![(Segment(0), Digest(digest)), (Segment(1), Digest::default())])
        };
        for (selection, shown) in [(of("jobs/"), 1), (Selection::all(), 99)] {
            let mut answer = digests(99);
            selection.redact(NodeId(1), &SnapshotAsk::Digests(ID, selection.prefix.clone()), &mut answer);
            assert_eq!(answer, digests(shown));
        }
    }
}
