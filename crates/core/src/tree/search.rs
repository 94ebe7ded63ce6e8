//! Finds entries in a tree, by their keys or their ranks.

use super::items::{Effect, Item, Layer};
use super::page::{Child, child_for};
use super::pages::{Absent, Pages};
use super::root::Root;
use crate::record::structure::put_text;
use bytes::Bytes;
use memchr::memmem::Finder;
use std::cell::Cell;
use std::ops::{ControlFlow, Range};

/// A smaller text is always copied out of its page.
const MIN_SHARED_BYTES: usize = 4 << 10;

/// From so few items on, it is quicker to merge the layers of a leaf than to bisect them.
const FEW_ITEMS: usize = 4;

/// Takes an entry and the items that it is a part of, and says whether to go on.
type Visitor<'a> = &'a mut dyn FnMut(Item<&[u8]>, &Bytes) -> ControlFlow<()>;

/// Takes the layers of a leaf, its number of entries, and how many of these are wanted. Says what to do with it.
type Filter<'a> = &'a mut dyn FnMut(&[Layer<'_>], u64, u64) -> Leaf;

/// See [`Filter`].
enum Leaf {
    Visit,
    Skip,
    Stop,
}

/// A text as a part of the items that have it, if it is most of these. A small one would keep its whole page in memory,
/// and no account is charged for that.
pub(super) fn shared(items: &Bytes, text: &[u8]) -> Option<Bytes> {
    (text.len() >= MIN_SHARED_BYTES && text.len() >= items.len() / 2).then(|| items.slice_ref(text))
}

/// What a layer says about the value of a key, if anything.
fn value_in(layer: Layer<'_>, key: &[u8]) -> Option<Option<Bytes>> {
    let item = layer.find(key)?;
    let value = || shared(layer.encoded, item.value).unwrap_or_else(|| Bytes::copy_from_slice(item.value));
    Some((item.effect != Effect::Remove).then(value))
}

impl Root {
    /// The value of the entry with this key.
    pub(super) fn get(&self, pages: &mut Pages, key: &[u8]) -> Result<Option<Bytes>, Absent> {
        if let Some(value) = value_in(self.buffer.layer(), key) {
            return Ok(value);
        }
        let mut next = self.head.top.as_ref().map(|top| top.page);
        while let Some(at) = next {
            let page = pages.get(at)?;
            if let Some(value) = value_in(page.items.layer(), key) {
                return Ok(value);
            }
            next = (at.level > 0).then(|| page.children[child_for(&page.children, key)].page);
        }
        Ok(None)
    }

    /// The number of entries before this key.
    pub(super) fn rank(&self, pages: &mut Pages, key: &[u8]) -> Result<u64, Absent> {
        let mut rank = delta_before(&[self.buffer.layer()], key);
        let mut next = self.head.top.as_ref().map(|top| top.page);
        while let Some(at) = next.take() {
            let page = pages.get(at)?;
            rank += delta_before(&[page.items.layer()], key);
            if at.level > 0 {
                let own = child_for(&page.children, key);
                rank += count(&page.children[..own]) as i64;
                next = Some(page.children[own].page);
            }
        }
        Ok(rank as u64)
    }

    /// Gives `each` the entries with these ranks, until it breaks. After the first page that is absent, it looks for
    /// `ahead` more bytes of them.
    pub(super) fn visit(
        &self,
        pages: &mut Pages,
        ranks: Range<u64>,
        ahead: usize,
        each: Visitor<'_>,
    ) -> Result<(), Absent> {
        self.walk(pages, ranks, ahead, &mut |_, _, _| Leaf::Visit, each)
    }

    /// Those of these ranks whose entries have this value, and about the size of all; `None` if that exceeds
    /// `most_bytes`. It decodes only the leaves that have the value somewhere in their bytes.
    pub(super) fn find_value(
        &self,
        pages: &mut Pages,
        ranks: Range<u64>,
        value: &[u8],
        most_bytes: usize,
    ) -> Result<Option<(Vec<u64>, usize)>, Absent> {
        let mut encoded = Vec::new();
        put_text(value, &mut encoded);
        let finder = Finder::new(&encoded);
        let rank = Cell::new(ranks.start);
        let mut bytes = 0;
        let mut filter = |layers: &[Layer<'_>], count: u64, wanted: u64| {
            let leaf_bytes: usize = layers.iter().map(|layer| layer.bytes().len()).sum();
            bytes += leaf_bytes * wanted as usize / count as usize;
            if bytes > most_bytes {
                return Leaf::Stop;
            }
            if layers.iter().any(|layer| finder.find(layer.bytes()).is_some()) {
                return Leaf::Visit;
            }
            rank.update(|rank| rank + wanted);
            Leaf::Skip
        };
        let mut matches = Vec::new();
        self.walk(pages, ranks, most_bytes, &mut filter, &mut |item, _| {
            if item.value == value {
                matches.push(rank.get());
            }
            rank.update(|rank| rank + 1);
            ControlFlow::Continue(())
        })?;
        Ok((bytes <= most_bytes).then_some((matches, bytes)))
    }

    fn walk(
        &self,
        pages: &mut Pages,
        ranks: Range<u64>,
        ahead: usize,
        filter: Filter<'_>,
        each: Visitor<'_>,
    ) -> Result<(), Absent> {
        let left = ranks.end.saturating_sub(ranks.start);
        let mut walk = Walk { pages, skip: ranks.start, left, ahead, result: Ok(()), filter, each };
        let layers = vec![self.buffer.layer()];
        match &self.head.top {
            Some(top) => walk.subtree(top, layers),
            None => walk.leaf(layers),
        }
        walk.result
    }
}

fn count(children: &[Child]) -> u64 {
    children.iter().map(|child| child.count).sum()
}

/// What the items before this key add to the number of entries.
fn delta_before(layers: &[Layer<'_>], key: &[u8]) -> i64 {
    layers.iter().map(|layer| layer.split(key).0.delta()).sum()
}

/// Removes the items before this key, and returns them.
fn take_before<'a>(layers: &mut [Layer<'a>], key: &[u8]) -> Vec<Layer<'a>> {
    layers.iter_mut().map(|layer| layer.take_before(key)).collect()
}

fn delta(layers: &[Layer<'_>]) -> i64 {
    layers.iter().map(Layer::delta).sum()
}

/// The state of [`Root::visit`]. It bisects its way to the first entry, so full buffers cost little more than empty ones.
struct Walk<'a> {
    pages: &'a mut Pages,
    /// The entries that are still to be skipped, and to be visited after them.
    skip: u64,
    left: u64,
    ahead: usize,
    result: Result<(), Absent>,
    filter: Filter<'a>,
    each: Visitor<'a>,
}

impl Walk<'_> {
    /// `above` is what the buffers above have for it, the newest first.
    fn subtree(&mut self, child: &Child, above: Vec<Layer<'_>>) {
        let count = child.count.saturating_add_signed(delta(&above));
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
        let mut layers = above;
        layers.push(page.items.layer());
        layers.retain(|layer| layer.len() > 0);
        if child.page.level > 0 {
            return self.children(&page.children, layers);
        }
        let wanted = self.left.min(count - self.skip);
        match (self.filter)(&layers, count, wanted) {
            Leaf::Visit => self.leaf(layers),
            Leaf::Skip => {
                self.left -= wanted;
                self.skip = 0;
            }
            Leaf::Stop => self.left = 0,
        }
    }

    fn children(&mut self, children: &[Child], mut layers: Vec<Layer<'_>>) {
        // The first entry is in one of these children. The layers have no items for earlier ones.
        let mut candidates = 0..children.len();
        while candidates.len() > 1 {
            let middle = candidates.start.midpoint(candidates.end);
            let pivot = &children[middle].pivot;
            let before = count(&children[candidates.start..middle]);
            let before = before.saturating_add_signed(delta_before(&layers, pivot));
            if before <= self.skip {
                self.skip -= before;
                take_before(&mut layers, pivot);
                candidates.start = middle;
            } else {
                candidates.end = middle;
            }
        }
        for at in candidates.start..children.len() {
            if self.left == 0 {
                return;
            }
            let own = match children.get(at + 1) {
                Some(next) => take_before(&mut layers, &next.pivot),
                None => std::mem::take(&mut layers),
            };
            self.subtree(&children[at], own);
        }
    }

    fn leaf(&mut self, mut layers: Vec<Layer<'_>>) {
        self.skip_most(&mut layers);
        while self.left > 0 {
            // Of the items with the lowest key, this is the newest.
            let firsts = layers.iter().filter_map(|layer| Some((layer.get(0)?, layer.encoded)));
            let Some((item, items)) = firsts.min_by_key(|(item, _)| item.key) else { return };
            for layer in &mut layers {
                layer.take_first(item.key);
            }
            if item.effect == Effect::Remove {
                continue;
            }
            if self.skip > 0 {
                self.skip -= 1;
            } else if (self.each)(item, items).is_break() {
                self.left = 0;
            } else {
                self.left -= 1;
            }
        }
    }

    /// Removes all but a few of the items before the first entry that is visited.
    fn skip_most(&mut self, layers: &mut [Layer<'_>]) {
        // The parts of the layers among which that entry is.
        let mut candidates = layers.to_vec();
        while let Some(longest) = candidates.iter().max_by_key(|layer| layer.len())
            && longest.len() > FEW_ITEMS
            && let Some(middle) = longest.get(longest.len() / 2)
        {
            let before = take_before(&mut candidates, middle.key);
            match self.skip.checked_sub_signed(delta(&before)) {
                Some(skip) => {
                    self.skip = skip;
                    for (layer, skipped) in layers.iter_mut().zip(before) {
                        layer.skip(skipped.len());
                    }
                }
                None => candidates = before,
            }
        }
    }
}
