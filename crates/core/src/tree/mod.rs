//! Trees: the form of hashes, sets, sorted sets, lists and streams that are too large for one
//! [value](crate::record::structure).
//!
//! The *root* of a tree is the value of the user's key, and has its version and its expiry. Its *pages* are ordinary
//! values under internal keys, spread over the ring. So the replica sets know nothing of trees.
//!
//! It is a B<sup>ε</sup>-tree with counts. The root and each inner page have a *buffer* of changes that have not gone
//! down yet, and each pointer has the number of entries below it. So most commands write only the root, and a rank takes
//! one path. A command that fills the root's buffer *flushes* it, which makes new pages.
//!
//! Five rules keep a tree whole. None of them trusts a clock.
//!
//! 1. A page is written once, under a key that is never used again. So any copy of it is right.
//! 2. The node that has locked the user's key [stores](store) the new pages before it writes the root.
//! 3. Before that, the tree's [anchor](Anchor) names that key.
//! 4. A [sweep] lists the pages first, and then *fences* the anchor's keys: it locks and rewrites them. So each listed
//!    page comes from a change that has either committed or never will.
//! 5. It deletes only listed pages that the fenced root doesn't reach. No later root reaches those again. If no key
//!    has the root, the tree is dead, and all its pages go.
//!
//! Reading and changing a tree is pure. A function that lacks pages fails with [`Absent`], and its caller [fetches](fetch)
//! them and calls it again.
//!
//! | module | what it has |
//! | --- | --- |
//! | `ids` | the keys of pages and anchors |
//! | `items`, `page`, `root` | the formats |
//! | `pages` | the pages that one change uses and makes |
//! | `search`, `flush`, `removal` | reading and changing a tree of keys and values |
//! | `collection` | members as entries of such a tree |
//! | `anchor`, `store`, `sweep` | rules 2 to 5, as `async` functions that call a driver |

mod anchor;
mod collection;
mod flush;
mod ids;
mod items;
mod page;
mod pages;
mod removal;
mod root;
mod search;
mod store;
pub mod sweep;

pub use anchor::Anchor;
pub use collection::{Collection, MAX_BYTES, MAX_MEMBERS, Prepared, Replacement};
pub use ids::{PageId, PageRef, TreeId, anchor_prefix, page_prefix};
pub use page::Page;
pub use pages::{Absent, Cache, MAX_WORK_BYTES, Pages};
pub use store::{Driver, Fault, Fetch, Placement, Unstored, fetch, read, store};

/// The sizes at which the parts of a tree change. Nodes needn't agree on them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Sizes {
    /// The most bytes of a collection that stays one value. A tree becomes one again at a quarter of this.
    pub flat: usize,
    /// The most members of a collection that stays one value beyond that size. A tree for a single large job would only
    /// be garbage a moment later.
    pub few: usize,
    /// The most bytes that such a collection has beside its largest member, because each change writes all of it.
    pub beside_largest: usize,
    /// The most bytes in the buffer of a root. Each change writes these.
    pub root: usize,
    /// The most bytes in the buffer of an inner page.
    pub buffer: usize,
    /// The most bytes of a leaf with several entries.
    pub leaf: usize,
    /// The most children of an inner page.
    pub fanout: usize,
}

impl Sizes {
    /// Those of a node.
    pub const USUAL: Sizes = Sizes {
        flat: 16 << 10,
        few: 32,
        beside_largest: 64 << 10,
        root: 8 << 10,
        buffer: 16 << 10,
        leaf: 8 << 10,
        fanout: 16,
    };

    /// For tests: a few entries make a tree of several levels.
    pub const TINY: Sizes =
        Sizes { flat: 12, few: 0, beside_largest: 0, root: 40, buffer: 40, leaf: 40, fanout: 4 };
}

#[cfg(test)]
mod tests;
