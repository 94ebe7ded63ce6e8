//! Compares one channel with costly patterns, a slice at a time.

use crate::pattern::{Pattern, Steps};
use bytes::Bytes;

/// A slice ends with the pattern that exceeds so many steps, after about 2 ms. One pattern has at most eight times as many.
const SLICE_STEPS: usize = 1_000_000;

/// See the module's documentation.
#[derive(Debug)]
pub struct Matching {
    channel: Bytes,
    untried: Vec<Pattern>,
    matches: Vec<Pattern>,
}

/// The result of a slice.
#[derive(Debug)]
pub enum Progress {
    Unfinished(Matching),
    /// These patterns match.
    Done(Vec<Pattern>),
}

impl Matching {
    pub(super) fn new(channel: Bytes, patterns: Vec<Pattern>) -> Self {
        Matching { channel, untried: patterns, matches: Vec::new() }
    }

    /// Does the next slice.
    pub fn advance(mut self) -> Progress {
        let mut steps = Steps(usize::MAX);
        while usize::MAX - steps.0 < SLICE_STEPS {
            let Some(pattern) = self.untried.pop() else { return Progress::Done(self.matches) };
            if pattern.matches_within(&self.channel, &mut steps) == Ok(true) {
                self.matches.push(pattern);
            }
        }
        Progress::Unfinished(self)
    }
}
