//! Changes a tree. The changes go into the root's buffer. If that is full, all of it goes down to the top page.
//!
//! An inner page with a full buffer passes on the changes of those children that have the most. Pages that become too
//! large are split, and small ones are joined with a neighbour.

use super::ids::{PageId, PageRef, TreeId};
use super::items::{self, Item};
use super::page::{Child, Page, divide};
use super::pages::{Absent, Pages};
use super::root::{Head, Root};
use crate::record::MAX_VALUE_BYTES;
use bytes::Bytes;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

impl Root {
    /// The root after these changes, which ascend by their keys.
    pub(super) fn changed(
        &self,
        pages: &mut Pages,
        changes: &[Item<Bytes>],
        flat_bytes: u64,
    ) -> Result<Root, Absent> {
        let entries = self.head.entries.saturating_add_signed(items::delta(changes));
        let mut head = Head { entries, flat_bytes, ..self.head.clone() };
        if self.encoded.len() + items::bytes(changes) <= pages.sizes().root + Self::HEAD_BYTES {
            let changes =
                changes.iter().map(|it| Item { effect: it.effect, key: &*it.key, value: &*it.value });
            return Ok(Root::new(&head, &items::merge(changes, self.buffer.iter())));
        }
        let mut flush = Flush { pages, tree: head.id, made: BTreeMap::new(), replaced: Vec::new() };
        head.top = flush.all(head.top, items::merge(changes.iter().cloned(), self.buffer.owned()))?;
        let Flush { made, replaced, .. } = flush;
        head.written_bytes += made.values().map(|(at, _)| u64::from(at.bytes)).sum::<u64>();
        pages.flushed(made, &replaced);
        Ok(Root::new::<Bytes>(&head, &[]))
    }

    /// The size of a root without its buffer.
    const HEAD_BYTES: usize = 72;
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
    made: BTreeMap<PageId, (PageRef, Arc<Page>)>,
    replaced: Vec<PageId>,
}

impl Flush<'_> {
    /// The top page after these changes.
    fn all(&mut self, top: Option<Child>, changes: Vec<Item<Bytes>>) -> Result<Option<Child>, Absent> {
        let top = top.map(|top| self.open(top.page)).transpose()?.unwrap_or_default();
        let mut top = self.push(top, changes)?;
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
        let page = match self.made.remove(&at.id) {
            Some((_, page)) => page,
            None => self.pages.get(at)?,
        };
        self.replaced.push(at.id);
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
        let mut children = Vec::new();
        for slot in self.join_small(slots)? {
            match slot {
                Slot::Stored(child) => children.push(child),
                Slot::Open(pivot, below) => self.split(pivot, below, &mut children),
            }
        }
        Ok(Node { level: node.level, children, items: kept })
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
        for right in slots {
            let should_join = |left: &mut Slot| {
                (is_small(left) || is_small(&right)) && !is_large(left) && !is_large(&right)
            };
            let Some(left) = joined.pop_if(should_join) else {
                joined.push(right);
                continue;
            };
            let (left, right) = (self.opened(left), self.opened(right));
            let ((pivot, mut node), (between, right)) = (left?, right?);
            node.join(between, right);
            joined.push(Slot::Open(pivot, node));
        }
        Ok(joined)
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
        self.made.insert(id, (at, Arc::new(page)));
        let below: u64 = children.iter().map(|child| child.count).sum();
        Child { pivot, page: at, count: below.saturating_add_signed(items::delta(items)) }
    }
}

/// The shortest text that is above `last`, and not above `next`.
fn separator(last: &[u8], next: &Bytes) -> Bytes {
    next.slice(..=last.iter().zip(next).take_while(|(one, other)| one == other).count())
}
