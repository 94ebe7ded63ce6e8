//! Checks linearizability: is there an order of the operations on one key that agrees with real time and explains every
//! result?
//!
//! This is the search of Wing and Gong (1993) with the cache of Lowe (2017). The rest of a search depends only on which
//! operations are already in order and on the value that the key then holds, so no such state is searched twice. The
//! search looks at values only. The other check looks at versions, so the two can't share a bug.
//!
//! A write with an unknown outcome may take effect at any time after its start, or never. Four observations keep the
//! search short:
//!
//! - A read that returned the current value can come next at once, because it changes nothing.
//! - A value that only one operation writes must stay until all operations that found it are in order.
//! - Writes with unknown outcomes matter only if they lead to the value that the next operation found. No value is
//!   needed twice on the way there.
//! - Among several deletes with unknown outcomes that have begun, it is enough to try one.
//!
//! The number of steps is limited. At the limit nothing is proven, and the caller must not treat that as a pass.

use std::collections::{HashMap, HashSet};

/// A value; `None` is absence.
pub type Value = Option<u64>;

/// What an operation did, and with which value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum What {
    /// It wrote this value. No value is written twice, but a key may be deleted more than once.
    Write(Value),
    /// It replaced the first value by the second one, and only that one.
    Update(Value, Value),
    /// It returned this value.
    Read(Value),
}

impl What {
    /// The value that the key holds afterwards; `None` if the operation can't take effect on this one.
    fn after(self, holds: Value) -> Option<Value> {
        match self {
            What::Write(value) => Some(value),
            What::Update(from, to) => (from == holds).then_some(to),
            What::Read(value) => (value == holds).then_some(holds),
        }
    }
}

/// One operation on the key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Operation {
    pub begun: u64,
    /// `None` if the outcome is unknown.
    pub ended: Option<u64>,
    pub what: What,
}

/// The result of the search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    Linearizable,
    Not,
    /// The search reached its limit.
    Undecided,
}

/// A state of the search. All operations before `low` are in order, and those in `beyond`.
#[derive(Clone, PartialEq, Eq, Hash)]
struct State {
    low: usize,
    beyond: Vec<usize>,
    /// Writes with unknown outcomes that took effect.
    took: Vec<usize>,
    holds: Value,
}

/// Searches for an order in at most `most_steps` steps. The key is absent at first.
pub fn check(history: &[Operation], most_steps: usize) -> Verdict {
    let mut certain: Vec<Operation> = history.iter().copied().filter(|op| op.ended.is_some()).collect();
    certain.sort_by_key(|operation| operation.begun);
    let mut uncertain: Vec<Operation> = history.iter().copied().filter(|op| op.ended.is_none()).collect();
    uncertain.sort_by_key(|operation| operation.begun);
    let finders = finders(history, &certain);
    let mut search = Search { certain, uncertain, finders, seen: HashSet::new(), most_steps };
    search.run()
}

/// For each value that only one operation writes, the positions of the `certain` operations that found it.
fn finders(history: &[Operation], certain: &[Operation]) -> HashMap<Value, Vec<usize>> {
    // The key is absent at first, which counts like a delete.
    let mut writes = HashMap::from([(None, 1)]);
    for operation in history {
        if let What::Write(value) | What::Update(_, value) = operation.what {
            *writes.entry(value).or_default() += 1;
        }
    }
    let mut finders = HashMap::<Value, Vec<usize>>::new();
    for (at, operation) in certain.iter().enumerate() {
        if let What::Read(value) | What::Update(value, _) = operation.what
            && writes.get(&value) == Some(&1)
        {
            finders.entry(value).or_default().push(at);
        }
    }
    finders
}

struct Search {
    certain: Vec<Operation>,
    uncertain: Vec<Operation>,
    /// See [`finders`].
    finders: HashMap<Value, Vec<usize>>,
    seen: HashSet<State>,
    most_steps: usize,
}

impl Search {
    fn run(&mut self) -> Verdict {
        let mut open = vec![State { low: 0, beyond: Vec::new(), took: Vec::new(), holds: None }];
        while let Some(mut state) = open.pop() {
            self.read_all(&mut state);
            if state.low == self.certain.len() {
                return Verdict::Linearizable;
            }
            if self.seen.len() == self.most_steps {
                return Verdict::Undecided;
            }
            if self.seen.insert(state.clone()) {
                let mut next = Vec::new();
                self.expand(&state, &mut next);
                open.extend(next.into_iter().filter(|then| !self.misses(state.holds, then)));
            }
        }
        Verdict::Not
    }

    /// Whether a value that has just been replaced is still needed, and can't return.
    fn misses(&self, replaced: Value, state: &State) -> bool {
        let is_open = |at: &usize| *at >= state.low && !state.beyond.contains(at);
        replaced != state.holds
            && self.finders.get(&replaced).is_some_and(|finders| finders.iter().any(is_open))
    }

    /// The operations that may come next: those that began before any remaining operation ended. Also returns that end.
    fn next(&self, state: &State) -> (Vec<usize>, u64) {
        let mut first_end = u64::MAX;
        let mut next = Vec::new();
        for at in (state.low..self.certain.len()).filter(|at| !state.beyond.contains(at)) {
            let operation = self.certain[at];
            if operation.begun > first_end {
                break;
            }
            first_end = first_end.min(operation.ended.unwrap_or(u64::MAX));
            next.push(at);
        }
        next.retain(|at| self.certain[*at].begun < first_end);
        (next, first_end)
    }

    fn put(&self, state: &mut State, at: usize) {
        let place = state.beyond.partition_point(|other| *other < at);
        state.beyond.insert(place, at);
        while state.beyond.first() == Some(&state.low) {
            state.beyond.remove(0);
            state.low += 1;
        }
    }

    fn read_all(&self, state: &mut State) {
        let fits = |at: &usize| self.certain[*at].what == What::Read(state.holds);
        let mut fitting: Vec<usize> = self.next(state).0.into_iter().filter(fits).collect();
        while !fitting.is_empty() {
            fitting.into_iter().for_each(|at| self.put(state, at));
            let fits = |at: &usize| self.certain[*at].what == What::Read(state.holds);
            fitting = self.next(state).0.into_iter().filter(fits).collect();
        }
    }

    /// Adds the states that may come next. The most likely one comes last, because the last is searched first.
    fn expand(&self, state: &State, open: &mut Vec<State>) {
        let (next, first_end) = self.next(state);
        let begun: Vec<usize> = (0..self.uncertain.len())
            .filter(|at| self.uncertain[*at].begun < first_end && !state.took.contains(at))
            .collect();
        for at in &next {
            if let What::Update(found, _) | What::Read(found) = self.certain[*at].what
                && found != state.holds
            {
                self.lead_to(found, &begun, state, &mut Vec::new(), open);
            }
        }
        for at in next.into_iter().rev() {
            let what = self.certain[at].what;
            if !matches!(what, What::Read(_))
                && let Some(holds) = what.after(state.holds)
            {
                let mut then = State { holds, ..state.clone() };
                self.put(&mut then, at);
                open.push(then);
            }
        }
    }

    /// Adds the states in which writes with unknown outcomes have led to this value. `chain` has the writes that
    /// follow, the last one first, and the value after each.
    fn lead_to(
        &self,
        value: Value,
        begun: &[usize],
        state: &State,
        chain: &mut Vec<(usize, Value)>,
        open: &mut Vec<State>,
    ) {
        let mut is_written = false;
        for at in begun {
            let from = match self.uncertain[*at].what {
                What::Write(to) if to == value && !is_written => None,
                What::Update(from, to) if to == value => Some(from),
                _ => continue,
            };
            is_written |= from.is_none();
            chain.push((*at, value));
            match from {
                Some(from) if from != state.holds => {
                    if chain.iter().all(|(_, after)| *after != from) {
                        self.lead_to(from, begun, state, chain, open);
                    }
                }
                _ => {
                    let mut then = State { holds: chain[0].1, ..state.clone() };
                    then.took.extend(chain.iter().map(|(at, _)| at));
                    then.took.sort_unstable();
                    open.push(then);
                }
            }
            chain.pop();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::Rng;

    fn operation(begun: u64, ended: u64, what: What) -> Operation {
        Operation { begun, ended: (ended > 0).then_some(ended), what }
    }

    fn w(begun: u64, ended: u64, value: u64) -> Operation {
        operation(begun, ended, What::Write((value > 0).then_some(value)))
    }

    fn r(begun: u64, ended: u64, value: u64) -> Operation {
        operation(begun, ended, What::Read((value > 0).then_some(value)))
    }

    fn u(begun: u64, ended: u64, from: u64, to: u64) -> Operation {
        let value = |value| (value > 0).then_some(value);
        operation(begun, ended, What::Update(value(from), value(to)))
    }

    /// An end of 0 means an unknown outcome. A value of 0 means absence.
    #[test]
    fn known_histories_get_the_right_verdict() {
        let good: &[&[Operation]] = &[
            &[],
            &[r(1, 2, 0)],
            &[w(1, 2, 1), r(3, 4, 1)],
            &[w(1, 6, 1), r(2, 3, 0), r(4, 5, 1)],
            &[w(1, 6, 1), w(2, 7, 2), r(3, 4, 2), r(8, 9, 1)],
            &[w(1, 0, 1), r(2, 3, 0), r(4, 5, 1), r(6, 7, 1)],
            &[w(1, 0, 1), w(2, 3, 2), r(4, 5, 2), r(6, 7, 1)],
            &[w(1, 0, 1), r(2, 3, 0), r(4, 5, 0)],
            &[w(1, 2, 1), w(3, 4, 0), r(5, 6, 0), w(7, 8, 2), r(9, 10, 2)],
            &[w(1, 2, 1), w(3, 0, 0), r(4, 5, 0), w(6, 7, 2), r(8, 9, 2)],
            &[w(1, 0, 0), w(2, 0, 0), w(3, 4, 1), r(5, 6, 0), w(7, 8, 2), r(9, 10, 0)],
            &[u(1, 2, 0, 1), u(3, 4, 1, 2), r(5, 6, 2)],
            &[w(1, 0, 1), u(2, 3, 1, 2), r(4, 5, 2)],
            &[w(1, 0, 1), u(2, 0, 1, 2), r(4, 5, 2)],
            &[u(1, 6, 2, 3), w(2, 7, 2), r(8, 9, 3)],
        ];
        let bad: &[&[Operation]] = &[
            &[r(1, 2, 1)],
            &[w(1, 2, 1), r(3, 4, 0)],
            &[w(1, 6, 1), r(2, 3, 1), r(4, 5, 0)],
            &[w(1, 2, 1), w(3, 4, 2), r(5, 6, 1)],
            &[w(1, 2, 1), w(3, 4, 0), r(5, 6, 1)],
            &[w(1, 0, 1), w(2, 3, 2), r(4, 5, 1), r(6, 7, 2)],
            &[w(1, 0, 1), w(2, 0, 2), r(3, 4, 1), r(5, 6, 2), r(7, 8, 1)],
            &[w(5, 0, 1), r(1, 2, 1)],
            &[w(1, 2, 1), w(3, 0, 0), r(4, 5, 0), w(6, 7, 2), r(8, 9, 0)],
            &[u(1, 2, 0, 1), u(3, 4, 0, 2)],
            &[w(1, 2, 1), u(3, 4, 1, 2), u(3, 4, 1, 3)],
            &[w(1, 2, 1), u(3, 0, 1, 2), w(4, 5, 3), r(6, 7, 2)],
        ];
        for history in good {
            assert_eq!(check(history, 1000), Verdict::Linearizable, "{history:?}");
        }
        for history in bad {
            assert_eq!(check(history, 1000), Verdict::Not, "{history:?}");
        }
        assert_eq!(check(bad[3], 1), Verdict::Undecided, "too few steps prove nothing");
    }

    /// Tries all orders, one by one.
    fn naive(history: &[Operation], holds: Value) -> bool {
        history.iter().all(|operation| operation.ended.is_none())
            || (0..history.len()).any(|at| {
                let mut rest = history.to_vec();
                let operation = rest.remove(at);
                let first = rest.iter().all(|other| other.ended.is_none_or(|ended| ended > operation.begun));
                first && operation.what.after(holds).is_some_and(|holds| naive(&rest, holds))
            })
    }

    #[test]
    fn search_agrees_with_trying_all_orders() {
        let mut rng = Rng::new(1);
        let mut linearizable = 0;
        for _ in 0..4000 {
            let mut times: Vec<u64> = (1..15).collect();
            let mut time = || times.remove(rng.below(times.len() as u64) as usize);
            let spans: Vec<(u64, u64)> = (0..6).map(|_| (time(), time())).collect();
            let history: Vec<Operation> = (1..)
                .zip(spans)
                .map(|(number, (a, b))| {
                    let unknown = rng.chance(300);
                    let value = if rng.chance(700) { rng.range(0, 7) } else { 0 };
                    let (begun, ended) = (a.min(b), a.max(b));
                    match rng.below(6) {
                        5 => u(begun, if unknown { 0 } else { ended }, value, number),
                        0 => w(begun, if unknown { 0 } else { ended }, 0),
                        1 | 2 => w(begun, if unknown { 0 } else { ended }, number),
                        _ => r(begun, ended, value),
                    }
                })
                .collect();
            let expected = naive(&history, None);
            linearizable += u32::from(expected);
            let verdict = if expected { Verdict::Linearizable } else { Verdict::Not };
            assert_eq!(check(&history, 100_000), verdict, "{history:?}");
        }
        assert!((400..3600).contains(&linearizable), "{linearizable} of 4000");
    }
}
