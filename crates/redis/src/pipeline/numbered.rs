//! A queue whose items keep their numbers when earlier ones leave.

use std::collections::VecDeque;
use std::ops::{Index, IndexMut};

/// The capacity that an empty queue keeps. Most connections are idle most of the time.
pub(super) const IDLE_CAPACITY: usize = 32;

pub(super) struct Numbered<T> {
    items: VecDeque<T>,
    first: u64,
}

impl<T> Default for Numbered<T> {
    fn default() -> Self {
        Numbered { items: VecDeque::new(), first: 0 }
    }
}

impl<T> Numbered<T> {
    /// The number of the first item.
    pub(super) fn start(&self) -> u64 {
        self.first
    }

    /// The number that the next item gets.
    pub(super) fn end(&self) -> u64 {
        self.first + self.items.len() as u64
    }

    pub(super) fn get(&self, number: u64) -> Option<&T> {
        self.items.get((number - self.first) as usize)
    }

    /// Makes space for so many further items at once, instead of copying the queue each time that it doubles.
    pub(super) fn reserve(&mut self, items: usize) {
        self.items.reserve(items);
    }

    #[inline]
    pub(super) fn push(&mut self, item: T) -> u64 {
        self.items.push_back(item);
        self.end() - 1
    }

    /// Drops the items before this number.
    pub(super) fn drop_before(&mut self, number: u64) {
        self.items.drain(..(number - self.first) as usize);
        self.first = number;
        if self.items.is_empty() {
            self.items.shrink_to(IDLE_CAPACITY);
        }
    }
}

impl<T> Index<u64> for Numbered<T> {
    type Output = T;

    fn index(&self, number: u64) -> &T {
        &self.items[(number - self.first) as usize]
    }
}

impl<T> IndexMut<u64> for Numbered<T> {
    fn index_mut(&mut self, number: u64) -> &mut T {
        &mut self.items[(number - self.first) as usize]
    }
}
