//! Changes a tree. The changes go into the root's buffer. If that is full, all of it goes down to the top page.
//!
//! An inner page with a full buffer passes on the changes of those children that have the most. Pages that become too
//! large are split, and small ones are joined with a neighbour.

use super::ids::{PageId, PageRef, TreeId};
use super::items::{self, Item, Items};
use super::page::{Child, Page, divide};
use super::pages::{Absent, Pages};
use super::removal::{Fate, Removal};
use super::root::{Head, Root};
use crate::record::MAX_VALUE_BYTES;
use bytes::Bytes;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The pages that a change of a root has made, and those that it has replaced. It hasn't touched the [`Pages`] yet.
#[derive(Default)]
pub(super) struct Flushed {
    pub(super) made: BTreeMap<PageId, (PageRef, Arc<Page>)>,
    pub(super) replaced: Vec<PageId>,
}

impl Root {
    /// The root after these changes, which ascend by their keys and leave it with `flat_bytes`, and then this removal.
    pub(super) fn changed(
        &self,
        pages: &mut Pages,
        changes: Vec<Item<Bytes>>,
        flat_bytes: u64,
        removal: Option<&Removal>,
    ) -> Result<(Root, Flushed), Absent> {
        let fits = self.encoded.len() + items::bytes(&changes) <= pages.sizes().root + Root::HEAD_BYTES;
        if fits && removal.is_none() {
            let entries = self.head.entries.saturating_add_signed(items::delta(&changes));
            let head = Head { entries, flat_bytes, ..self.head.clone() };
            return Ok((Root::new(head, &self.buffer, &changes), Flushed::default()));
        }
        let mut flush =
            Flush { pages, tree: self.head.id, done: Flushed::default(), opened_bytes: 0, removed_bytes: 0 };
        let top = match &self.head.top {
            Some(top) => flush.open(top.page)?,
            None => Node::default(),
        };
        let changes = items::merge(changes, self.buffer.owned());
        let top = match removal {
            Some(removal) => flush.prune(top, changes, 0, removal)?,
            None => flush.push(top, changes)?,
        };
        let top = flush.close_top(top)?;
        let Flush { done, opened_bytes, removed_bytes, .. } = flush;
        let made_bytes: u64 = done.made.values().map(|(at, _)| u64::from(at.bytes)).sum();
        let head = Head {
            id: self.head.id,
            entries: top.as_ref().map_or(0, |top| top.count),
            flat_bytes: flat_bytes.saturating_sub(removed_bytes),
            // A removal makes few pages, but the next sweep has to come as soon as if it had replaced them.
            written_bytes: self.head.written_bytes + made_bytes.max(opened_bytes + removed_bytes),
            top,
        };
        Ok((Root::new(head, &Items::default(), &[]), done))
    }
}

/// A page while it is changed. It may have any size.
#[derive(Default)]
struct Node {
    level: u8,
    children: Vec<Child>,
    items: Vec<Item<Bytes>>,
}

impl Node {
    fn count(&self) -> u64 {
        let below: u64 = self.children.iter().map(|child| child.count).sum();
        below.saturating_add_signed(items::delta(&self.items))
    }

    /// Appends its right neighbour, which has this pivot.
    fn join(&mut self, pivot: Bytes, mut right: Node) {
        if let Some(first) = right.children.first_mut() {
            first.pivot = pivot;
        }
        self.children.append(&mut right.children);
        self.items.append(&mut right.items);
    }
}

/// A child while its parent is changed.
enum Slot {
    Stored(Child),
    /// Has its pivot.
    Open(Bytes, Node),
}

struct Flush<'a> {
    pages: &'a mut Pages,
    tree: TreeId,
    done: Flushed,
    /// The size of the earlier pages that it has opened.
    opened_bytes: u64,
    /// The bytes by which a [`Removal`] has made the collection smaller.
    removed_bytes: u64,
}

impl Flush<'_> {
    /// Makes the top page of a node, with as many levels as it needs.
    fn close_top(&mut self, mut top: Node) -> Result<Option<Child>, Absent> {
        while let [only] = &top.children[..] {
            let below = self.open(only.page)?;
            top = self.push(below, top.items)?;
        }
        if top.count() == 0 {
            return Ok(None);
        }
        loop {
            let (level, mut children) = (top.level + 1, Vec::new());
            self.split(Bytes::new(), top, &mut children);
            if children.len() == 1 {
                return Ok(children.pop());
            }
            top = Node { level, children, items: Vec::new() };
        }
    }

    fn open(&mut self, at: PageRef) -> Result<Node, Absent> {
        let page = match self.done.made.remove(&at.id) {
            Some((_, page)) => page,
            None => {
                self.opened_bytes += u64::from(at.bytes);
                self.pages.get(at)?
            }
        };
        self.done.replaced.push(at.id);
        Ok(Node { level: at.level, children: page.children.clone(), items: page.items.owned().collect() })
    }

    /// Adds changes to a node. It goes on after a page that is absent, to find the others.
    fn push(&mut self, mut node: Node, changes: Vec<Item<Bytes>>) -> Result<Node, Absent> {
        node.items = items::merge(changes, node.items);
        if node.level == 0 {
            return Ok(node);
        }
        let parts = Vec::from_iter(divide(&node.children, &node.items).map(|(_, part)| part));
        let goes_down = self.choose(&node.children, &parts);
        if !goes_down.contains(&true) {
            return Ok(node);
        }
        let (mut slots, mut kept, mut result) = (Vec::new(), Vec::new(), Ok(()));
        for ((child, part), goes_down) in node.children.iter().zip(parts).zip(goes_down) {
            if !goes_down {
                kept.extend_from_slice(part);
                slots.push(Slot::Stored(child.clone()));
                continue;
            }
            match self.open(child.page).and_then(|below| self.push(below, part.to_vec())) {
                Ok(below) if below.count() == 0 => {}
                Ok(below) => slots.push(Slot::Open(child.pivot.clone(), below)),
                Err(absent) => result = Err(absent),
            }
        }
        result?;
        Ok(Node { level: node.level, children: self.close(slots)?, items: kept })
    }

    /// The same, but it also removes entries. The node's first entry has this rank.
    fn prune(
        &mut self,
        mut node: Node,
        changes: Vec<Item<Bytes>>,
        mut rank: u64,
        removal: &Removal,
    ) -> Result<Node, Absent> {
        node.items = items::merge(changes, node.items);
        if node.level == 0 {
            node.items.retain(|item| {
                let removed = removal.removes(rank, item);
                rank += 1;
                self.removed_bytes += removed.unwrap_or(0);
                removed.is_none()
            });
            return Ok(node);
        }
        let mut slots = Vec::new();
        let mut kept = Vec::new();
        let mut result = Ok(());
        for (child, part) in divide(&node.children, &node.items) {
            let first = rank;
            rank += child.count.saturating_add_signed(items::delta(part));
            match removal.fate(child, part, first..rank) {
                Fate::Stays => {
                    kept.extend_from_slice(part);
                    slots.push(Slot::Stored(child.clone()));
                }
                Fate::Goes(bytes) => {
                    self.removed_bytes += bytes;
                    self.done.replaced.push(child.page.id);
                }
                Fate::Opened => {
                    match self
                        .open(child.page)
                        .and_then(|below| self.prune(below, part.to_vec(), first, removal))
                    {
                        Ok(below) if below.count() == 0 => {}
                        Ok(below) => slots.push(Slot::Open(child.pivot.clone(), below)),
                        Err(absent) => result = Err(absent),
                    }
                }
            }
        }
        result?;
        let children = self.close(slots)?;
        // What it has kept of the buffers above may exceed its own.
        self.push(Node { level: node.level, children, items: Vec::new() }, kept)
    }

    /// Makes pages of the children that are open.
    fn close(&mut self, slots: Vec<Slot>) -> Result<Vec<Child>, Absent> {
        let mut children = Vec::new();
        for slot in self.join_small(slots)? {
            match slot {
                Slot::Stored(child) => children.push(child),
                Slot::Open(pivot, below) => self.split(pivot, below, &mut children),
            }
        }
        Ok(children)
    }

    /// Which children get their parts of a buffer. One that would lose half of its entries does, so that their space
    /// returns.
    fn choose(&self, children: &[Child], parts: &[&[Item<Bytes>]]) -> Vec<bool> {
        let mut by_size = Vec::from_iter(parts.iter().map(|part| items::bytes(part)).enumerate());
        by_size.sort_by_key(|(_, bytes)| Reverse(*bytes));
        let bytes: usize = by_size.iter().map(|(_, bytes)| bytes).sum();
        let (mut excess, mut goes_down) =
            (bytes.saturating_sub(self.pages.sizes().buffer), vec![false; parts.len()]);
        for (at, bytes) in by_size {
            goes_down[at] = excess > 0 || -2 * items::delta(parts[at]) > children[at].count as i64;
            excess = excess.saturating_sub(bytes);
        }
        goes_down
    }

    /// Joins each node that has become small with a neighbour. A leaf with one large entry stays as it is.
    fn join_small(&mut self, slots: Vec<Slot>) -> Result<Vec<Slot>, Absent> {
        let sizes = self.pages.sizes();
        let is_small = |slot: &Slot| match slot {
            Slot::Stored(_) => false,
            Slot::Open(_, node) if node.level == 0 => items::bytes(&node.items) < sizes.leaf / 4,
            Slot::Open(_, node) => node.children.len() <= sizes.fanout / 4,
        };
        let is_large = |slot: &Slot| match slot {
            Slot::Stored(Child { page, .. }) => page.level == 0 && page.bytes as usize > 2 * sizes.leaf,
            Slot::Open(..) => false,
        };
        let mut joined: Vec<Slot> = Vec::with_capacity(slots.len());
        let mut result = Ok(());
        for right in slots {
            let should_join = |left: &mut Slot| {
                (is_small(left) || is_small(&right)) && !is_large(left) && !is_large(&right)
            };
            let Some(left) = joined.pop_if(should_join) else {
                joined.push(right);
                continue;
            };
            match (self.opened(left), self.opened(right)) {
                (Ok((pivot, mut node)), Ok((between, right))) => {
                    node.join(between, right);
                    joined.push(Slot::Open(pivot, node));
                }
                // It goes on, to find the other neighbours that are absent.
                _ => result = Err(Absent),
            }
        }
        result.map(|()| joined)
    }

    fn opened(&mut self, slot: Slot) -> Result<(Bytes, Node), Absent> {
        match slot {
            Slot::Stored(child) => Ok((child.pivot, self.open(child.page)?)),
            Slot::Open(pivot, node) => Ok((pivot, node)),
        }
    }

    /// Makes as few pages of about equal size from a node as the limits allow.
    fn split(&mut self, mut pivot: Bytes, node: Node, out: &mut Vec<Child>) {
        let sizes = self.pages.sizes();
        let (mut children, mut rest) = (&node.children[..], &node.items[..]);
        let mut bytes = items::bytes(rest);
        loop {
            let (own_children, own_items, next_pivot) = if node.level == 0 {
                let (share, mut taken) = (bytes.div_ceil(bytes.div_ceil(sizes.leaf).max(1)), 0);
                let fits = |item: &&Item<Bytes>| {
                    let fits = taken == 0 || (taken < share && taken + item.bytes() <= sizes.leaf);
                    taken += if fits { item.bytes() } else { 0 };
                    fits
                };
                let count = rest.iter().take_while(fits).count();
                bytes -= taken;
                (0, count, rest.get(count).map(|next| separator(&rest[count - 1].key, &next.key)))
            } else {
                let count = children.len().div_ceil(children.len().div_ceil(sizes.fanout));
                let next = children.get(count).map(|next| next.pivot.clone());
                (count, rest.partition_point(|item| next.as_ref().is_none_or(|next| item.key < *next)), next)
            };
            out.push(self.make(pivot, node.level, &children[..own_children], &rest[..own_items]));
            (children, rest) = (&children[own_children..], &rest[own_items..]);
            let Some(next_pivot) = next_pivot else { return };
            pivot = next_pivot;
        }
    }

    fn make(&mut self, pivot: Bytes, level: u8, children: &[Child], items: &[Item<Bytes>]) -> Child {
        let encoded = Page::encode(children, items);
        let id =
            PageId { tree: self.tree, serial: self.pages.new_ids(encoded.len().div_ceil(MAX_VALUE_BYTES)) };
        let at = PageRef { id, bytes: encoded.len() as u32, level };
        let page = Page::decode(at, encoded).unwrap_or_else(|| unreachable!("it has the format"));
        self.done.made.insert(id, (at, Arc::new(page)));
        let below: u64 = children.iter().map(|child| child.count).sum();
        Child { pivot, page: at, count: below.saturating_add_signed(items::delta(items)) }
    }
}

/// The shortest text that is above `last`, and not above `next`.
fn separator(last: &[u8], next: &Bytes) -> Bytes {
    next.slice(..=last.iter().zip(next).take_while(|(one, other)| one == other).count())
}
