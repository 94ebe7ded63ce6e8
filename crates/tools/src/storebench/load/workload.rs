//! The workload: keys, values, and the choice of the next request.
//!
//! All values are slices of one buffer that is filled before the measurement, so that sending a request costs this
//! program as little as possible.

use super::options::Load;
use super::random::Random;
use crate::cli::{Exit, Failure};
use bytes::Bytes;
use std::sync::atomic::{AtomicU64, Ordering};

/// All keys begin with this, so that a load touches no keys of others. It leaves nine digits in a key of 16 bytes.
pub(crate) const KEY_PREFIX: &str = "~bench/";

/// What a request does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CallKind {
    /// Reads a key.
    Get,
    /// Writes a key.
    Put,
    /// Writes a key that the ring doesn't have yet.
    Insert,
    /// Writes a key on the condition that it has a value.
    Replace,
    /// Deletes a key.
    Delete,
    /// Reads a key, then writes it.
    Modify,
    /// Writes several keys in one call.
    Batch,
    /// Reads the keys that follow one in the order of the ring.
    Scan,
    /// Reads two keys, and moves 1 from one to the other if neither has changed.
    Transfer,
    /// Moves 1 from one key to another by two increments in one transaction.
    Increments,
}

/// The mix of requests.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum Mode {
    Put,
    Get,
    Replace,
    Delete,
    Mix {
        /// The fraction of requests that are reads.
        read_ratio: f64,
    },
    Batch {
        /// The puts in one batch.
        items: u16,
    },
    Scan {
        /// The keys that one scan reads.
        keys: u16,
    },
    Transfer {
        /// Whether it sends increments instead of reading first.
        increments: bool,
    },
    Ycsb(Ycsb),
}

/// The core workloads of the Yahoo! Cloud Serving Benchmark (Cooper et al. 2010).
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub(crate) enum Ycsb {
    /// Half reads, half writes
    A,
    /// 95 % reads, 5 % writes
    B,
    /// Only reads
    C,
    /// 95 % reads, mostly of the newest keys, and 5 % new keys
    D,
    /// 95 % short scans, 5 % new keys
    E,
    /// Half reads; the other half reads a key and writes it
    F,
}

/// The number of keys that each scan of [`Ycsb::E`] reads. The original chooses 1 to 100, on average about 50.
const SHORT_SCAN: u16 = 50;

/// How much more popular some keys are than others in the YCSB workloads.
const YCSB_ZIPF: f64 = 0.99;

impl Mode {
    pub(crate) fn name(self) -> String {
        match self {
            Mode::Put => "put".into(),
            Mode::Get => "get".into(),
            Mode::Replace => "replace".into(),
            Mode::Delete => "delete".into(),
            Mode::Mix { .. } => "mix".into(),
            Mode::Batch { .. } => "batch".into(),
            Mode::Scan { .. } => "scan".into(),
            Mode::Transfer { increments: false } => "transfer".into(),
            Mode::Transfer { increments: true } => "transfer by increments".into(),
            Mode::Ycsb(workload) => format!("ycsb {workload:?}").to_lowercase(),
        }
    }

    /// The exponent of the Zipf distribution of the keys; `None` if all are equally likely.
    pub(crate) fn zipf(self, load: &Load) -> Option<f64> {
        load.zipf.or(matches!(self, Mode::Ycsb(_)).then_some(YCSB_ZIPF))
    }

    /// The kinds of requests, each with its probability.
    fn parts(self) -> Vec<(CallKind, f64)> {
        match self {
            Mode::Put => vec![(CallKind::Put, 1.0)],
            Mode::Get | Mode::Ycsb(Ycsb::C) => vec![(CallKind::Get, 1.0)],
            Mode::Replace => vec![(CallKind::Replace, 1.0)],
            Mode::Delete => vec![(CallKind::Delete, 1.0)],
            Mode::Batch { .. } => vec![(CallKind::Batch, 1.0)],
            Mode::Scan { .. } => vec![(CallKind::Scan, 1.0)],
            Mode::Transfer { increments: false } => vec![(CallKind::Transfer, 1.0)],
            Mode::Transfer { increments: true } => vec![(CallKind::Increments, 1.0)],
            Mode::Mix { read_ratio } => vec![(CallKind::Get, read_ratio), (CallKind::Put, 1.0 - read_ratio)],
            Mode::Ycsb(Ycsb::A) => vec![(CallKind::Get, 0.5), (CallKind::Put, 0.5)],
            Mode::Ycsb(Ycsb::B) => vec![(CallKind::Get, 0.95), (CallKind::Put, 0.05)],
            Mode::Ycsb(Ycsb::D) => vec![(CallKind::Get, 0.95), (CallKind::Insert, 0.05)],
            Mode::Ycsb(Ycsb::E) => vec![(CallKind::Scan, 0.95), (CallKind::Insert, 0.05)],
            Mode::Ycsb(Ycsb::F) => vec![(CallKind::Get, 0.5), (CallKind::Modify, 0.5)],
        }
    }

    /// How many keys a batch or scan has.
    fn length(self) -> u16 {
        match self {
            Mode::Batch { items: length } | Mode::Scan { keys: length } => length,
            _ => SHORT_SCAN,
        }
    }
}

/// One request.
pub(crate) struct Call {
    pub(crate) kind: CallKind,
    pub(crate) key: Bytes,
    /// The value, if the request writes one.
    pub(crate) value: Bytes,
}

/// The most keys in a Zipf distribution. They take 4 GiB of memory.
const MAX_ZIPF_KEYS: u64 = (4 << 30) / size_of::<f64>() as u64;

/// Values are slices of one buffer of random bytes. It is longer than a value by this much, so that values differ.
const SPARE_BYTES: usize = 4096;

/// A Zipf distribution: the lower a number, the more often it is chosen.
struct Zipf {
    /// The cumulative probability of each number.
    up_to: Vec<f64>,
}

impl Zipf {
    /// A distribution of `count` numbers. The probability of the Nth, counted from 1, is proportional to `1 /
    /// N^exponent`.
    fn new(count: u64, exponent: f64) -> Self {
        let mut sum = 0.0;
        let mut up_to: Vec<f64> = (1..=count)
            .map(|number| {
                sum += (number as f64).powf(-exponent);
                sum
            })
            .collect();
        up_to.iter_mut().for_each(|likelihood| *likelihood /= sum);
        Zipf { up_to }
    }

    /// Chooses a number, counted from 0.
    fn next(&self, random: &mut Random) -> u64 {
        let point = random.part();
        let index = self.up_to.partition_point(|likelihood| *likelihood <= point);
        index.min(self.up_to.len() - 1) as u64
    }
}

/// All possible requests, and how to choose one.
pub(crate) struct Workload {
    key_bytes: usize,
    count: u64,
    /// The number of inserts so far. There are `count` spare keys for them. After that, inserts write the same keys
    /// again.
    inserted: AtomicU64,
    popular: Option<Zipf>,
    /// Whether the newest keys are the most popular ones, and not the first ones.
    latest: bool,
    values: Bytes,
    value_bytes: usize,
    /// The kinds of requests with their cumulative probabilities.
    kinds: Vec<(CallKind, f64)>,
    in_order: bool,
    length: u16,
}

impl Workload {
    /// Makes keys and values according to the command line.
    pub(crate) fn new(load: &Load, mode: Mode) -> Result<Self, Failure> {
        let (count, key_bytes) = (load.keys, load.key_bytes);
        let mut kinds = mode.parts();
        let with_inserted =
            if kinds.iter().any(|(kind, _)| *kind == CallKind::Insert) { count * 2 } else { count };
        let digits = (with_inserted - 1).checked_ilog10().map_or(1, |log| log as usize + 1);
        let least = KEY_PREFIX.len() + digits;
        if key_bytes < least {
            let message = format!(
                "{with_inserted} different keys that begin with {KEY_PREFIX} need --key-bytes {least} or more"
            );
            return Err(Failure::new(Exit::Usage, message));
        }
        let zipf = mode.zipf(load);
        if zipf.is_some() && count > MAX_ZIPF_KEYS {
            let message = format!("with different popularity, there can be at most {MAX_ZIPF_KEYS} --keys");
            return Err(Failure::new(Exit::Usage, message));
        }
        let transfers = matches!(mode, Mode::Transfer { .. });
        if transfers && count < 2 {
            return Err(Failure::new(Exit::Usage, "a transfer needs two keys: use --keys 2 or more"));
        }
        let mut random = Random::new(0);
        let byte = |_| if transfers { b'0' } else { random.next() as u8 };
        let values: Vec<u8> = (0..load.value_bytes + SPARE_BYTES).map(byte).collect();
        let mut sum = 0.0;
        for (_, up_to) in &mut kinds {
            sum += *up_to;
            *up_to = sum;
        }
        Ok(Workload {
            key_bytes,
            count,
            inserted: AtomicU64::new(0),
            popular: zipf.map(|exponent| Zipf::new(count, exponent)),
            latest: mode == Mode::Ycsb(Ycsb::D),
            values: values.into(),
            value_bytes: load.value_bytes,
            kinds,
            in_order: false,
            length: mode.length(),
        })
    }

    /// A workload that writes each of the same keys once.
    pub(crate) fn preload(&self) -> Self {
        let (values, inserted) = (self.values.clone(), AtomicU64::new(0));
        let kinds = vec![(CallKind::Put, 1.0)];
        Workload { values, inserted, kinds, popular: None, latest: false, in_order: true, ..*self }
    }

    /// The key of this number: the prefix, and its digits with leading zeros.
    fn key(&self, mut number: u64) -> Bytes {
        let mut key = vec![b'0'; self.key_bytes];
        let (prefix, digits) = key.split_at_mut(KEY_PREFIX.len());
        prefix.copy_from_slice(KEY_PREFIX.as_bytes());
        for digit in digits.iter_mut().rev() {
            *digit = b'0' + (number % 10) as u8;
            number /= 10;
        }
        key.into()
    }

    /// Any key but this one. All are equally likely.
    pub(crate) fn other_key(&self, key: &Bytes, random: &mut Random) -> Bytes {
        let other = self.key(random.below(self.count - 1));
        if other == key { self.key(self.count - 1) } else { other }
    }

    /// How many keys a batch or scan has.
    pub(crate) fn length(&self) -> u16 {
        self.length
    }

    /// The request of this number.
    pub(crate) fn ask(&self, number: u64, random: &mut Random) -> Call {
        let kind = match &self.kinds[..] {
            [(only, _)] => *only,
            kinds => {
                let point = random.part();
                kinds
                    .iter()
                    .find(|(_, up_to)| point < *up_to)
                    .or(kinds.last())
                    .map_or(CallKind::Get, |(kind, _)| *kind)
            }
        };
        let index = match &self.popular {
            _ if self.in_order => number % self.count,
            _ if kind == CallKind::Insert => {
                self.count + self.inserted.fetch_add(1, Ordering::Relaxed) % self.count
            }
            Some(popular) if self.latest => {
                let newest = self.count + self.inserted.load(Ordering::Relaxed).min(self.count) - 1;
                newest - popular.next(random)
            }
            Some(popular) => popular.next(random),
            None => random.below(self.count),
        };
        let key = self.key(index);
        let value = match kind {
            CallKind::Get | CallKind::Delete | CallKind::Scan => Bytes::new(),
            _ => {
                let start = random.below(SPARE_BYTES as u64) as usize;
                self.values.slice(start..start + self.value_bytes)
            }
        };
        Call { kind, key, value }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    fn asks(mode: Mode, args: &[&str]) -> Vec<Call> {
        let load = crate::storebench::args::load_of(args);
        let (workload, mut random) = (Workload::new(&load, mode).unwrap(), Random::new(1));
        (0..1000).map(|number| workload.ask(number, &mut random)).collect()
    }

    fn count(mode: Mode, kind: CallKind) -> usize {
        asks(mode, &["--keys", "1000"]).iter().filter(|ask| ask.kind == kind).count()
    }

    fn keys(mode: Mode, args: &[&str]) -> HashSet<Bytes> {
        asks(mode, args).into_iter().map(|ask| ask.key).collect()
    }

    #[test]
    fn the_mix_of_requests_and_the_keys_follow_the_options() {
        assert_eq!((count(Mode::Get, CallKind::Get), count(Mode::Put, CallKind::Put)), (1000, 1000));
        assert!((400..600).contains(&count(Mode::Mix { read_ratio: 0.5 }, CallKind::Get)));
        assert!((20..90).contains(&count(Mode::Ycsb(Ycsb::E), CallKind::Insert)));
        assert!((400..600).contains(&count(Mode::Ycsb(Ycsb::F), CallKind::Modify)));
        let keys = keys(Mode::Put, &["--keys", "10", "--key-bytes", "10"]);
        assert_eq!(keys, (0..10).map(|n| Bytes::from(format!("~bench/{n:03}"))).collect());
    }

    #[test]
    fn inserted_keys_are_new_and_soon_the_most_popular_ones() {
        let asks = asks(Mode::Ycsb(Ycsb::D), &["--keys", "1000", "--key-bytes", "11"]);
        let number =
            |ask: &Call| str::from_utf8(&ask.key[KEY_PREFIX.len()..]).unwrap().parse::<u64>().unwrap();
        let (inserts, reads): (Vec<&Call>, Vec<&Call>) =
            asks.iter().partition(|ask| ask.kind == CallKind::Insert);
        let expected: Vec<u64> = (1000..1000 + inserts.len() as u64).collect();
        assert_eq!(inserts.into_iter().map(number).collect::<Vec<_>>(), expected);
        let mut newest: Vec<u64> = reads.into_iter().map(number).collect();
        newest.sort_unstable();
        assert!(newest[newest.len() / 2] > 900, "{newest:?}");
    }

    #[test]
    fn keys_are_chosen_with_their_zipf_probabilities() {
        let (zipf, mut random) = (Zipf::new(4, 1.0), Random::new(1));
        let mut chosen = [0; 4];
        (0..25_000).for_each(|_| chosen[zipf.next(&mut random) as usize] += 1);
        for (number, (chosen, likely)) in chosen.into_iter().zip([12_000, 6_000, 4_000, 3_000]).enumerate() {
            assert!((likely - 300..likely + 300).contains(&chosen), "{chosen} times number {number}");
        }
        let keys = keys(Mode::Get, &["--keys", "3", "--key-bytes", "8", "--zipf", "10"]);
        assert!(keys.contains(&Bytes::from("~bench/0")) && keys.len() < 3, "{keys:?}");
    }

    #[test]
    fn keys_must_be_long_enough_to_differ() {
        let check = |keys, bytes, mode, good| {
            let load = crate::storebench::args::load_of(&["--keys", keys, "--key-bytes", bytes]);
            assert_eq!(Workload::new(&load, mode).is_ok(), good, "{keys} of {bytes}");
        };
        check("1", "8", Mode::Put, true);
        check("10", "8", Mode::Put, true);
        check("10", "8", Mode::Ycsb(Ycsb::D), false);
        check("11", "8", Mode::Put, false);
        check("1", "7", Mode::Put, false);
    }
}
