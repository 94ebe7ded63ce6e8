//! The choice of primaries (the first owner of each segment), after the owners are known.

use super::Seat;
use super::shares::{divide, weights};
use std::collections::VecDeque;

/// The distance of a member that no chain reaches.
const FAR: i64 = i64::MAX;

/// How many primaries each member has beyond its share, before the owners are chosen. It tells which segments a member
/// should give away, so that few primaries have to change afterwards.
pub(super) struct Surplus<'a> {
    /// The old primary of each segment, unless it is gone.
    old: &'a [Option<u16>],
    left: Vec<i64>,
}

impl<'a> Surplus<'a> {
    /// `n` is the number of owners per segment. With a single owner there is no choice of primaries to prepare.
    pub(super) fn new(old: &'a [Option<u16>], seats: &[Seat], n: usize) -> Self {
        let old = if n < 2 { &[] } else { old };
        let (q, everyone) = (old.len() as u64, (0..seats.len()).collect::<Vec<_>>());
        let shares = divide(q, &everyone, &weights(seats), |_| q);
        let mut left: Vec<i64> = shares.iter().map(|share| -(share.whole as i64)).collect();
        old.iter().flatten().for_each(|&i| left[usize::from(i)] += 1);
        Surplus { old, left }
    }

    fn primary(&self, s: usize) -> Option<usize> {
        self.old.get(s).copied().flatten().map(usize::from)
    }

    /// Whether member `i` is the primary of segment `s`.
    pub(super) fn is_of(&self, s: usize, i: usize) -> bool {
        self.primary(s) == Some(i)
    }

    /// Whether the primary of segment `s` has one to spare, and is another member than `giver`. If so, it counts as
    /// given away.
    pub(super) fn offer(&mut self, s: usize, giver: usize) -> bool {
        let Some(primary) = self.primary(s).filter(|&i| i != giver && self.left[i] > 0) else { return false };
        self.left[primary] -= 1;
        true
    }
}

/// Chooses the primaries. It starts from the old ones and moves the role along chains of segments, from members that
/// have too many primaries to members that have too few.
///
/// The cost of a chain is the number of old primaries that it replaces, less those that it restores. Only cheapest
/// chains are used. So no cycle of moves can ever lower the cost, as in the choice of the owners.
pub(super) struct Primaries<'a> {
    /// The old primary of each segment, unless it is gone.
    old: &'a [Option<u16>],
    table: &'a [Vec<u16>],
    first: Vec<u16>,
    count: Vec<i64>,
    /// For each member, the cost of the cheapest chain that gives it one more primary.
    dist: Vec<i64>,
}

impl<'a> Primaries<'a> {
    /// Reorders the owners of each segment so that the number of primaries is proportional to the weights. Changes as
    /// few primaries as possible.
    pub(super) fn choose(old: &[Option<u16>], table: &mut [Vec<u16>], seats: &[Seat]) {
        if table.first().is_none_or(|owners| owners.len() < 2) {
            return;
        }
        let mut load = vec![0u64; seats.len()];
        table.iter().flatten().for_each(|&i| load[usize::from(i)] += 1);
        let everyone: Vec<usize> = (0..seats.len()).collect();
        let shares = divide(table.len() as u64, &everyone, &weights(seats), |i| load[i]);
        let low: Vec<i64> = shares.iter().map(|s| s.whole as i64).collect();
        let high: Vec<i64> = shares.iter().map(|s| s.ceil()).collect();

        let (count, dist) = (vec![0; seats.len()], vec![FAR; seats.len()]);
        let mut this = Primaries { old, table, first: Vec::new(), count, dist };
        this.start(&low);
        this.shift(&high, &low, FAR);
        this.shift(&high, &high, FAR);
        this.shift(&low, &low, FAR);
        // The shares are right now. It may still be cheaper if other members round up.
        this.shift(&low, &high, 0);
        let first = this.first;
        for (owners, first) in table.iter_mut().zip(first) {
            if let Some(at) = owners.iter().position(|&o| o == first) {
                owners[..=at].rotate_right(1);
            }
        }
    }

    /// An old primary that is still an owner stays. Each other segment goes to the owner that needs most primaries.
    fn start(&mut self, low: &[i64]) {
        self.first = self.table.iter().map(|owners| owners[0]).collect();
        let (kept, open): (Vec<usize>, Vec<usize>) =
            (0..self.table.len()).partition(|&s| self.old[s] == Some(self.first[s]));
        for s in kept {
            self.count[usize::from(self.first[s])] += 1;
        }
        for s in open {
            let lack = |&&i: &&u16| low[usize::from(i)] - self.count[usize::from(i)];
            let best = self.table[s].iter().rev().max_by_key(lack);
            self.first[s] = best.copied().unwrap_or(self.first[s]);
            self.count[usize::from(self.first[s])] += 1;
        }
    }

    /// The cost of making `to` the primary of segment `s`.
    fn cost(&self, s: usize, to: u16) -> i64 {
        i64::from(self.old[s] == Some(self.first[s])) - i64::from(self.old[s] == Some(to))
    }

    /// Moves primaries from members above `keep` to members below `want`, directly or through other members, while a
    /// chain costs less than `limit`.
    fn shift(&mut self, keep: &[i64], want: &[i64], limit: i64) {
        let members = self.count.len();
        loop {
            let mut led: Vec<Vec<u32>> = vec![Vec::new(); members];
            for (s, &f) in self.first.iter().enumerate() {
                led[usize::from(f)].push(s as u32);
            }
            self.search(keep, &led);
            let needy = (0..members).filter(|&i| self.count[i] < want[i]);
            let Some(goal) = needy.map(|i| self.dist[i]).min().filter(|&goal| goal < limit) else { return };
            // Members that are farther away wait for a later round.
            let want: Vec<i64> =
                (0..members).map(|i| if self.dist[i] == goal { want[i] } else { 0 }).collect();
            let (mut seen, mut next) = (vec![false; members], vec![0; members]);
            for (i, &keep) in keep.iter().enumerate() {
                while self.count[i] > keep
                    && self.dist[i] == 0
                    && self.hand_on(i, &want, &led, &mut seen, &mut next)
                {}
            }
        }
    }

    /// Computes the distance of each member from those above `keep`. `led` has the segments of each primary.
    fn search(&mut self, keep: &[i64], led: &[Vec<u32>]) {
        let mut queued: Vec<bool> = self.count.iter().zip(keep).map(|(count, keep)| count > keep).collect();
        self.dist = queued.iter().map(|&gives| if gives { 0 } else { FAR }).collect();
        let mut queue: VecDeque<usize> = (0..queued.len()).filter(|&i| queued[i]).collect();
        while let Some(from) = queue.pop_front() {
            queued[from] = false;
            for s in led[from].iter().map(|&s| s as usize) {
                for &owner in &self.table[s] {
                    let (to, dist) = (usize::from(owner), self.dist[from] + self.cost(s, owner));
                    if dist < self.dist[to] {
                        self.dist[to] = dist;
                        if !std::mem::replace(&mut queued[to], true) {
                            queue.push_back(to);
                        }
                    }
                }
            }
        }
    }

    /// Finds one cheapest chain from `start` to a member below `want`, and moves one primary along it.
    fn hand_on(
        &mut self,
        start: usize,
        want: &[i64],
        led: &[Vec<u32>],
        seen: &mut [bool],
        next: &mut [usize],
    ) -> bool {
        if std::mem::replace(&mut seen[start], true) {
            return false;
        }
        let mut path: Vec<(usize, u16)> = Vec::new();
        let mut at = start;
        loop {
            if at != start && self.count[at] < want[at] {
                self.count[start] -= 1;
                self.count[at] += 1;
                seen[start] = false;
                for (s, to) in path {
                    self.first[s] = to;
                    seen[usize::from(to)] = false;
                }
                return true;
            }
            if let Some((s, to)) = self.successor(at, want, led, seen, next) {
                path.push((s, to));
                at = usize::from(to);
                seen[at] = true;
            } else if path.pop().is_some() {
                at = path.last().map_or(start, |&(_, to)| usize::from(to));
            } else {
                return false;
            }
        }
    }

    /// A segment whose primary is `at`, and another owner that replaces it on a cheapest chain: one below `want`, if
    /// there is any.
    fn successor(
        &self,
        at: usize,
        want: &[i64],
        led: &[Vec<u32>],
        seen: &[bool],
        next: &mut [usize],
    ) -> Option<(usize, u16)> {
        while let Some(&s) = led[at].get(next[at]) {
            let s = s as usize;
            if usize::from(self.first[s]) == at {
                let is_cheapest = |o: u16| self.dist[usize::from(o)] == self.dist[at] + self.cost(s, o);
                let suits = |&&o: &&u16| !seen[usize::from(o)] && is_cheapest(o);
                let wants = |&&o: &&u16| self.count[usize::from(o)] < want[usize::from(o)];
                let owners = &self.table[s];
                let needy = owners.iter().filter(suits).find(wants);
                if let Some(&to) = needy.or_else(|| owners.iter().find(suits)) {
                    return Some((s, to));
                }
            }
            next[at] += 1;
        }
        None
    }
}
