//! What is known about a counter or a log, and which results of requests are allowed.
//!
//! Such a key only grows, and its value tells which additions it contains. The nth increment of a counter adds 2^n, and
//! the nth append to a log adds the nth letter. So a value is a set of additions, written as bits, and the checks are
//! exact however many outcomes are unknown:
//!
//! - Of two values, the larger one contains the smaller one, and has the higher version.
//! - A request finds at least what any request had found before it began.
//! - An acknowledged addition is in all values from that of its reply on, and in none before.
//! - A refused addition is in no value, and the additions of a transaction are in a value together.
//! - An addition with an unknown outcome never appears after a read has missed it, once its timeout has passed.

use thrifty::core::record::Version;
use tokio::time::Instant;

/// The most additions to one key. The numbers of Lua are exact up to 2^53.
const CAPACITY: u32 = 52;

/// The letter of the first append.
const FIRST_LETTER: u8 = b'A';

/// Some additions, a bit for each.
pub(crate) type Set = u64;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    Counter,
    Log,
}

impl Kind {
    /// A value with these additions, in the order in which they were sent.
    pub(crate) fn text(self, set: Set) -> Vec<u8> {
        match self {
            Kind::Counter => set.to_string().into_bytes(),
            Kind::Log => {
                (0..CAPACITY as u8).filter(|n| set >> n & 1 == 1).map(|n| FIRST_LETTER + n).collect()
            }
        }
    }

    /// The additions in a value.
    pub(crate) fn parse(self, value: &[u8]) -> Result<Set, String> {
        let add = |set: Set, letter: &u8| {
            let bit = 1_u64.checked_shl(letter.checked_sub(FIRST_LETTER)?.into())?;
            (set & bit == 0).then_some(set | bit)
        };
        let text = String::from_utf8_lossy(value);
        let set = match self {
            Kind::Counter => text.parse().ok(),
            Kind::Log => value.iter().try_fold(0, add),
        };
        set.ok_or_else(|| format!("no additions explain the value {text}"))
    }
}

/// What a reply says about the value.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Seen {
    /// The number of additions in it.
    pub(crate) size: u32,
    /// Which ones they are. The reply to `APPEND` doesn't say.
    pub(crate) set: Option<Set>,
    /// Those that the request has made itself.
    pub(crate) own: Set,
    pub(crate) version: Option<Version>,
}

impl Seen {
    pub(crate) fn of(set: Set, version: Option<Version>) -> Self {
        Seen { size: set.count_ones(), set: Some(set), own: 0, version }
    }

    /// The size of the value that the request found.
    fn before(self) -> u32 {
        self.size.saturating_sub(self.own.count_ones())
    }

    /// Whether `larger`, which is at least as large, can be the same value or a later one.
    fn leads_to(self, larger: Seen) -> bool {
        let contained = larger.set.is_none_or(|set| (self.own | self.set.unwrap_or(0)) & !set == 0);
        let versions = self.version.zip(larger.version);
        if self.size == larger.size {
            return contained && (self.own == 0 || larger.own == 0);
        }
        contained
            && self.size <= larger.before()
            && self.set.unwrap_or(0) & larger.own == 0
            && versions.is_none_or(|(earlier, later)| earlier < later)
    }
}

/// What was known when a request began.
#[derive(Clone, Copy, Default)]
pub(crate) struct Begun {
    /// The size of the largest value.
    pub(crate) floor: u32,
    /// The additions with unknown outcomes whose timeout had passed.
    overdue: Set,
}

/// See the module's documentation.
#[derive(Default)]
pub(crate) struct Tally {
    /// The additions of each request.
    sent: Vec<Set>,
    /// The additions with unknown outcomes that have a timeout, and its end.
    unknown: Vec<(Set, Instant)>,
    /// The additions that must be in no value.
    never: Set,
    seen: Vec<Seen>,
}

impl Tally {
    fn all_sent(&self) -> Set {
        self.sent.iter().sum()
    }

    /// How many more additions it takes.
    pub(crate) fn room(&self) -> u32 {
        CAPACITY - self.all_sent().count_ones()
    }

    /// Returns this many new additions, which take effect together.
    pub(crate) fn adds(&mut self, count: u32) -> Set {
        let set = ((1 << count) - 1) << self.all_sent().count_ones();
        self.sent.push(set);
        set
    }

    pub(crate) fn begins(&self, now: Instant) -> Begun {
        let overdue = self.unknown.iter().filter(|(_, end)| *end < now).map(|(set, _)| set).sum();
        Begun { floor: self.seen.iter().map(|seen| seen.size).max().unwrap_or(0), overdue }
    }

    /// Records that the outcome is unknown, and that the additions can't begin after `end`.
    pub(crate) fn unknown(&mut self, set: Set, end: Instant) {
        self.unknown.push((set, end));
    }

    /// Records that these additions have not taken effect, and never will.
    pub(crate) fn never(&mut self, set: Set) -> Result<(), String> {
        self.never |= set;
        match self.seen.iter().find(|seen| seen.set.unwrap_or(0) & self.never != 0) {
            Some(seen) => {
                Err(format!("{seen:x?} has one of {:x}, which were refused or too late", self.never))
            }
            None => Ok(()),
        }
    }

    /// Records a reply.
    pub(crate) fn saw(&mut self, seen: Seen, begun: Begun) -> Result<(), String> {
        if seen.size < begun.floor + seen.own.count_ones() {
            return Err(format!("{seen:x?} is too small: {} additions were known before", begun.floor));
        }
        let fits = |a: Seen, b: Seen| a.size > b.size || a.leads_to(b);
        if let Some(other) = self.seen.iter().find(|other| !fits(**other, seen) || !fits(seen, **other)) {
            return Err(format!("no order explains both {other:x?} and {seen:x?}"));
        }
        self.seen.push(seen);
        let Some(set) = seen.set else { return Ok(()) };
        let whole: Set = self.sent.iter().filter(|sent| set & **sent == **sent).sum();
        if whole != set || seen.own & !set != 0 {
            return Err(format!("{seen:x?} lacks its own additions, or is no sum of {:x?}", self.sent));
        }
        self.never(begun.overdue & !set)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    /// A tally to which the additions 1, 2 and 4 were sent, and 8 with 16 in a transaction.
    fn tally() -> Tally {
        let mut tally = Tally::default();
        assert_eq!([1, 1, 1, 2].map(|count| tally.adds(count)), [1, 2, 4, 24]);
        tally
    }

    fn read(set: Set) -> Seen {
        Seen::of(set, None)
    }

    fn added(own: Set, set: Set) -> Seen {
        Seen { own, ..read(set) }
    }

    fn appended(own: Set, size: u32) -> Seen {
        Seen { own, size, ..Seen::default() }
    }

    fn at(hlc: u64, set: Set) -> Seen {
        Seen::of(set, Some(Version { hlc, node: 1 }))
    }

    #[test]
    fn concurrent_replies_get_the_right_verdict() {
        let allowed = |replies: &[Seen]| {
            let mut tally = tally();
            replies.iter().all(|seen| tally.saw(*seen, Begun::default()).is_ok())
        };
        assert!(allowed(&[added(1, 3), read(0), added(2, 2), read(3), added(24, 27), appended(4, 5)]));
        assert!(allowed(&[at(1, 1), at(2, 1), at(3, 3)]));
        assert!(!allowed(&[added(1, 1), added(2, 2)]), "an increment is lost");
        assert!(!allowed(&[appended(1, 1), appended(2, 1)]), "an append is lost");
        assert!(!allowed(&[appended(1, 1), read(6)]), "an append is lost");
        assert!(!allowed(&[read(1), appended(1, 2)]), "an append was there before");
        assert!(!allowed(&[added(1, 2)]), "an increment counts twice");
        assert!(!allowed(&[read(9)]), "half of a transaction");
        assert!(!allowed(&[read(32)]), "it was never sent");
        assert!(!allowed(&[at(1, 1), at(1, 3)]), "one version has two values");
    }

    #[test]
    fn later_request_must_find_earlier_additions() {
        let mut tally = tally();
        tally.saw(added(1, 1), Begun::default()).unwrap();
        assert!(tally.saw(read(0), tally.begins(Instant::now())).is_err());
    }

    #[test]
    fn refused_addition_must_never_be_read() {
        let mut tally = tally();
        tally.never(1).unwrap();
        tally.saw(read(2), Begun::default()).unwrap();
        assert!(tally.saw(read(3), Begun::default()).is_err());
    }

    #[test]
    fn addition_must_not_appear_after_a_read_past_its_timeout() {
        let (mut tally, end) = (tally(), Instant::now());
        tally.unknown(1, end);
        tally.unknown(2, end + Duration::from_secs(2));
        tally.saw(read(0), tally.begins(end + Duration::from_secs(1))).unwrap();
        tally.saw(read(2), Begun::default()).unwrap();
        assert!(tally.saw(read(3), Begun::default()).is_err());
    }
}
