//! Finds entries in a tree, by their keys or their ranks.

use super::items::{self, Effect, Item};
use super::page::{Child, child_for, divide};
use super::pages::{Absent, Pages};
use super::root::Root;
use bytes::Bytes;
use std::ops::{ControlFlow, Range};

fn value(item: Item<&[u8]>) -> Option<Bytes> {
    (item.effect != Effect::Remove).then(|| Bytes::copy_from_slice(item.value))
}

impl Root {
    /// The value of the entry with this key.
    pub(super) fn get(&self, pages: &mut Pages, key: &[u8]) -> Result<Option<Bytes>, Absent> {
        if let Some(item) = self.buffer.find(key) {
            return Ok(value(item));
        }
        let mut next = self.head.top.as_ref().map(|top| top.page);
        while let Some(at) = next {
            let page = pages.get(at)?;
            if let Some(item) = page.items.find(key) {
                return Ok(value(item));
            }
            next = (at.level > 0).then(|| page.children[child_for(&page.children, key)].page);
        }
        Ok(None)
    }

    /// The number of entries before this key.
    pub(super) fn rank(&self, pages: &mut Pages, key: &[u8]) -> Result<u64, Absent> {
        let mut rank = self.buffer.delta_before(key);
        let mut next = self.head.top.as_ref().map(|top| top.page);
        while let Some(at) = next.take() {
            let page = pages.get(at)?;
            rank += page.items.delta_before(key);
            if at.level > 0 {
                let own = child_for(&page.children, key);
                rank += page.children[..own].iter().map(|child| child.count as i64).sum::<i64>();
                next = Some(page.children[own].page);
            }
        }
        Ok(rank as u64)
    }

    /// Gives `each` the keys and values of the entries with these ranks, until it breaks. After the first page that is
    /// absent, it looks for `ahead` more bytes of them.
    pub(super) fn visit(
        &self,
        pages: &mut Pages,
        ranks: Range<u64>,
        ahead: usize,
        each: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), Absent> {
        let left = ranks.end.saturating_sub(ranks.start);
        let mut walk = Walk { pages, skip: ranks.start, left, ahead, result: Ok(()), each };
        let buffer = Vec::from_iter(self.buffer.iter());
        match &self.head.top {
            Some(top) => walk.subtree(top, &buffer),
            None => walk.leaf(&buffer),
        }
        walk.result
    }
}

/// The state of [`Root::visit`].
struct Walk<'a> {
    pages: &'a mut Pages,
    /// The entries that are still to be skipped, and to be visited after them.
    skip: u64,
    left: u64,
    ahead: usize,
    result: Result<(), Absent>,
    each: &'a mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
}

impl Walk<'_> {
    /// `above` is what the buffers above have for it.
    fn subtree(&mut self, child: &Child, above: &[Item<&[u8]>]) {
        let count = child.count.saturating_add_signed(items::delta(above));
        if self.left == 0 || self.skip >= count {
            self.skip = self.skip.saturating_sub(count);
            return;
        }
        let page = self.pages.get(child.page).inspect_err(|absent| self.result = Err(*absent));
        let Some(page) = page.ok().filter(|_| self.result.is_ok() || child.page.level > 0) else {
            self.ahead = self.ahead.saturating_sub(child.page.bytes as usize);
            self.left = if self.ahead == 0 { 0 } else { self.left.saturating_sub(count - self.skip) };
            self.skip = 0;
            return;
        };
        let merged = items::merge(above.iter().copied(), page.items.iter());
        if child.page.level == 0 {
            return self.leaf(&merged);
        }
        divide(&page.children, &merged).for_each(|(child, above)| self.subtree(child, above));
    }

    fn leaf(&mut self, entries: &[Item<&[u8]>]) {
        for entry in entries.iter().skip(std::mem::take(&mut self.skip) as usize) {
            if self.left == 0 {
                return;
            }
            self.left = if (self.each)(entry.key, entry.value).is_break() { 0 } else { self.left - 1 };
        }
    }
}
