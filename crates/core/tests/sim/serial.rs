//! Checks strict serializability: is there one order of all operations on several keys that agrees with real time and
//! explains every result?
//!
//! This is the search of [`linear`](check::linear) with the values of all keys as its state. No value is written twice,
//! which keeps the search short:
//!
//! - An operation with an unknown outcome has taken effect if another one that has taken effect has read its value. If
//!   nobody has read any, it matters only if it deletes a key.
//! - No value is replaced while an operation that has read it is still to come.
//! - An operation that only reads comes next as soon as it can.

use check::linear::{Value, Verdict};
use check::rng::Rng;
use std::collections::{BTreeMap, BTreeSet, HashSet};

/// The number of keys.
pub(crate) const KEYS: usize = 4;

/// Keys with their values.
pub(crate) type Values = Vec<(usize, Value)>;

/// One operation that may have taken effect.
#[derive(Clone, Debug, Default)]
pub(crate) struct Operation {
    pub(crate) begun: u64,
    /// `None` if the outcome is unknown.
    pub(crate) ended: Option<u64>,
    /// Whether it has taken effect, although its outcome may be unknown.
    pub(crate) took_effect: bool,
    pub(crate) reads: Values,
    pub(crate) writes: Values,
}

type State = [Value; KEYS];

struct Search {
    /// By their beginnings.
    operations: Vec<Operation>,
    left: BTreeSet<usize>,
    /// How many operations that are left have taken effect, and how many of these read each value.
    required: usize,
    readers: BTreeMap<(usize, Value), usize>,
    state: State,
    /// A hash of `left`.
    hash: u64,
}

/// Marks the operations that have written what marked ones have read.
fn with_sources(operations: &[Operation], mut marked: Vec<bool>) -> Vec<bool> {
    let written = |(at, it): (usize, &Operation)| it.writes.clone().into_iter().map(move |write| (write, at));
    let writers: BTreeMap<_, _> = operations.iter().enumerate().flat_map(written).collect();
    let mut open: Vec<usize> = (0..marked.len()).filter(|at| marked[*at]).collect();
    while let Some(at) = open.pop() {
        let sources =
            operations[at].reads.iter().filter(|read| read.1.is_some()).filter_map(|it| writers.get(it));
        open.extend(sources.filter(|source| !std::mem::replace(&mut marked[**source], true)));
    }
    marked
}

/// Searches for an order, in at most so many steps. Also returns the first operation that the longest order lacks.
pub(crate) fn check(mut operations: Vec<Operation>, most_steps: usize) -> (Verdict, Option<Operation>) {
    let took = with_sources(&operations, operations.iter().map(|it| it.took_effect).collect());
    operations.iter_mut().zip(took).for_each(|(it, took)| it.took_effect = took);
    let matters = |it: &Operation| it.took_effect || it.writes.iter().any(|(_, value)| value.is_none());
    let mut matter = with_sources(&operations, operations.iter().map(matters).collect()).into_iter();
    operations.retain(|_| matter.next() == Some(true));
    operations.sort_by_key(|it| it.begun);
    let count = operations.len();
    let (left, readers) = Default::default();
    let mut search = Search { operations, left, required: 0, readers, state: [None; KEYS], hash: 0 };
    (0..count).for_each(|at| search.toggle(at));
    let (mut seen, mut path, mut untried) = (HashSet::new(), Vec::new(), search.candidates());
    let mut furthest = (usize::MAX, None);
    while search.required > 0 {
        if search.required < furthest.0 {
            let left = search.left.iter().map(|at| &search.operations[*at]);
            furthest = (search.required, left.min_by_key(|it| it.ended.unwrap_or(u64::MAX)).cloned());
        }
        if let Some(at) = untried.pop() {
            path.push((at, search.state, std::mem::take(&mut untried)));
            search.toggle(at);
            search.operations[at].writes.iter().for_each(|(key, value)| search.state[*key] = *value);
            if seen.insert((search.hash, search.state)) {
                untried = search.candidates();
            }
        } else if let Some((at, state, others)) = path.pop() {
            search.toggle(at);
            (search.state, untried) = (state, others);
        } else {
            return (Verdict::Not, furthest.1);
        }
        if seen.len() > most_steps {
            return (Verdict::Undecided, furthest.1);
        }
    }
    (Verdict::Linearizable, None)
}

impl Search {
    /// Puts an operation into the order, or takes it out again.
    fn toggle(&mut self, at: usize) {
        let change = if self.left.remove(&at) { -1 } else { isize::from(self.left.insert(at)) };
        self.hash ^= Rng::new(at as u64).next();
        if self.operations[at].took_effect {
            self.required = self.required.wrapping_add_signed(change);
            for read in &self.operations[at].reads {
                let readers = self.readers.entry(*read).or_default();
                *readers = readers.wrapping_add_signed(change);
            }
        }
    }

    fn fits(&self, it: &Operation) -> bool {
        let is_free = |key: usize| {
            let held = (key, self.state[key]);
            let own = it.reads.iter().filter(|read| it.took_effect && **read == held).count();
            held.1.is_none() || self.readers.get(&held).is_none_or(|readers| *readers == own)
        };
        it.reads.iter().all(|(key, value)| self.state[*key] == *value)
            && it.writes.iter().all(|it| is_free(it.0))
    }

    /// The operations that may come next. The last one is tried first.
    fn candidates(&self) -> Vec<usize> {
        let mut first_end = u64::MAX;
        let has_begun = |at: &usize| {
            first_end = first_end.min(self.operations[*at].ended.unwrap_or(u64::MAX));
            self.operations[*at].begun < first_end
        };
        let begun: Vec<usize> = self.left.iter().copied().take_while(has_begun).collect();
        let is_awaited = |key: usize| {
            self.state[key].is_some()
                && begun.iter().any(|at| self.operations[*at].reads.contains(&(key, None)))
        };
        let (mut fitting, mut deleted) = (Vec::new(), [false; KEYS]);
        for &at in begun.iter().filter(|at| self.fits(&self.operations[**at])) {
            match (&self.operations[at], &self.operations[at].writes[..]) {
                (_, []) => return vec![at],
                // Plain deletes that may never have happened are alike, and wait until somebody needs one.
                (Operation { took_effect: false, reads, .. }, &[(key, None)]) if reads.is_empty() => {
                    fitting.extend(
                        (is_awaited(key) && !std::mem::replace(&mut deleted[key], true)).then_some(at),
                    );
                }
                _ => fitting.push(at),
            }
        }
        fitting.sort_by_key(|at| std::cmp::Reverse(self.operations[*at].ended.unwrap_or(u64::MAX)));
        fitting
    }
}

#[test]
fn half_of_a_transaction_and_write_skew_have_no_order() {
    let operation = |(begun, ended): (u64, Option<u64>), reads: &[_], writes: &[_]| Operation {
        begun,
        ended,
        took_effect: ended.is_some(),
        reads: reads.into(),
        writes: writes.into(),
    };
    let verdict = |operations: &[Operation]| check(operations.into(), 1000).0;
    let (both, half) = ([(0, Some(1)), (1, Some(1))], [(0, Some(1)), (1, None)]);
    let unknown = operation((1, None), &[], &both);
    assert_eq!(verdict(&[unknown.clone(), operation((2, Some(3)), &both, &[])]), Verdict::Linearizable);
    assert_eq!(verdict(&[unknown.clone(), operation((2, Some(3)), &half, &[])]), Verdict::Not);
    let one_by_one = [operation((2, Some(3)), &half[..1], &[]), operation((4, Some(5)), &half[1..], &[])];
    assert_eq!(verdict(&[std::slice::from_ref(&unknown), &one_by_one[..]].concat()), Verdict::Not);
    let deleted = operation((1, None), &[], &[(1, None)]);
    assert_eq!(verdict(&[&[unknown, deleted], &one_by_one[..]].concat()), Verdict::Linearizable);
    let skew = |key| operation((1, Some(9)), &[(0, None), (1, None)], &[(key, Some(1))]);
    assert_eq!(verdict(&[skew(0), skew(1)]), Verdict::Not);
}
