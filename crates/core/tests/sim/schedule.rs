//! A run as text that can be kept.
//!
//! A seed alone stands for everything that it generates. A shrunk schedule lists its faults one by one, leaves out some
//! clients and some kinds of disturbance, and ends earlier:
//!
//! ```text
//! seed 588
//! salt 3
//! until 4200000
//! clients 0 4
//! calm late doubled
//! strike 1203344 Crash 9921837465
//! ```
//!
//! The salt varies the random numbers. A run with one message less has other delays, so a failure that needs some luck
//! needs several attempts. A strike is a time in microseconds, a fault, and the random seed that chooses its victims.
//! Lines that start with `#` are comments.

use crate::env::{Env, Micros, SECOND};
use crate::faults::{CALMED, Fault};
use std::fmt;

/// One fault of a schedule.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Strike {
    pub(crate) at: Micros,
    pub(crate) fault: Fault,
    pub(crate) luck: u64,
}

/// See the module's documentation.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Schedule {
    pub(crate) seed: u64,
    pub(crate) salt: u64,
    /// Whether a client watches keys.
    pub(crate) watched: bool,
    /// Whether the ring only divides work, see [`no_data`](crate::no_data).
    pub(crate) no_data: bool,
    /// Whether disks [rot](crate::rot).
    pub(crate) rotting: bool,
    /// Whether clients also send [transactions](crate::transactions).
    pub(crate) transacts: bool,
    /// Whether clients also use [trees](crate::trees).
    pub(crate) trees: bool,
    /// Whether clients also use [queues](crate::queues).
    pub(crate) queues: bool,
    /// Whether [scans](crate::scans) are ordered.
    pub(crate) ordered: bool,
    /// Whether there are many scans, of prefixes, which skip the empty segments.
    pub(crate) surveys: bool,
    /// Whether several clients watch the same keys, if any does.
    pub(crate) shares: bool,
    /// Whether nodes take [backups](crate::backups).
    pub(crate) backs_up: bool,
    /// Whether most writes are [repeated](crate::repeats).
    pub(crate) repeating: bool,
    /// Whether [leaders change](crate::takeovers) often, in a run with repeats.
    pub(crate) takeovers: bool,
    /// Whether operators change the number of replicas.
    pub(crate) resizes: bool,
    /// Whether [links](crate::links) become slow, narrow or broken.
    pub(crate) slow_links: bool,
    /// When the faults end; `None` to use the seed's time.
    pub(crate) until: Option<Micros>,
    /// The clients that send requests; `None` for all.
    pub(crate) clients: Option<Vec<usize>>,
    /// The disturbances that are switched off, by the names in [`CALMED`].
    pub(crate) calm: Vec<&'static str>,
    /// The faults; `None` for random ones from the seed.
    pub(crate) strikes: Option<Vec<Strike>>,
}

impl Schedule {
    /// The schedule of everything that a seed generates.
    pub(crate) fn of(seed: u64) -> Self {
        Schedule { seed, ..Schedule::default() }
    }

    /// The same with a client that watches keys, and with ordered scans.
    pub(crate) fn watched(seed: u64) -> Self {
        Schedule { watched: true, ordered: true, ..Schedule::of(seed) }
    }

    /// What a seed generates for a ring that only divides work.
    pub(crate) fn without_data(seed: u64) -> Self {
        Schedule { no_data: true, ..Schedule::of(seed) }
    }

    /// What a seed generates for a ring whose disks rot. Some of these have a watch, or ordered scans.
    pub(crate) fn rotting(seed: u64) -> Self {
        Schedule { rotting: true, watched: seed % 4 == 3, ordered: seed % 4 == 1, ..Schedule::of(seed) }
    }

    /// What a seed generates for a ring with transactions. Some of these have a watch, or disks that rot.
    pub(crate) fn transacting(seed: u64) -> Self {
        Schedule { transacts: true, watched: seed % 8 == 3, rotting: seed % 8 == 5, ..Schedule::of(seed) }
    }

    /// What a seed generates for a ring with trees. Some of these have disks that rot, or repeat most writes.
    pub(crate) fn with_trees(seed: u64) -> Self {
        Schedule { trees: true, rotting: seed % 8 == 5, repeating: seed % 8 == 7, ..Schedule::of(seed) }
    }

    /// The same for a ring with queues.
    pub(crate) fn with_queues(seed: u64) -> Self {
        Schedule { queues: true, trees: false, ..Schedule::with_trees(seed) }
    }

    /// What a seed generates for a ring in which most writes are repeated. Some of these have transactions.
    pub(crate) fn repeating(seed: u64) -> Self {
        Schedule { repeating: true, transacts: seed % 8 == 7, ..Schedule::of(seed) }
    }

    /// What a seed generates for a ring whose leaders change often. Half of these have transactions.
    pub(crate) fn with_takeovers(seed: u64) -> Self {
        Schedule { repeating: true, takeovers: true, transacts: seed % 2 == 1, ..Schedule::of(seed) }
    }

    /// One of the other kinds with data, and with backups. Half of them have transactions.
    pub(crate) fn backing_up(seed: u64) -> Self {
        let kinds =
            [Self::of, Self::watched, Self::rotting, Self::transacting, Self::transacting, Self::transacting];
        // The kinds look at the lowest bits themselves.
        Schedule { backs_up: true, ..kinds[(seed / 8) as usize % kinds.len()](seed) }
    }

    /// One of the other kinds, in which operators change the number of replicas.
    pub(crate) fn resizing(seed: u64) -> Self {
        let kinds =
            [Self::of, Self::of, Self::without_data, Self::repeating, Self::backing_up, Self::backing_up];
        Schedule { resizes: true, ..kinds[(seed / 48) as usize % kinds.len()](seed) }
    }

    /// Scans that skip empty segments, or clients that share watches. Some rings rot, or change their replicas.
    pub(crate) fn listing(seed: u64) -> Self {
        let (shares, ordered) = (seed % 2 == 1, seed % 8 < 4);
        let (rotting, resizes, transacts) = (seed % 3 == 2, seed % 7 == 6, shares && seed % 5 == 4);
        Schedule {
            surveys: !shares,
            shares,
            watched: shares,
            ordered,
            rotting,
            resizes,
            transacts,
            ..Schedule::of(seed)
        }
    }

    /// One of the other kinds, on links that change. Nodes of a ring that lives for days wake too seldom to probe them.
    pub(crate) fn on_slow_links(seed: u64) -> Self {
        let kinds = [Self::of, Self::watched, Self::transacting, Self::repeating, Self::backing_up];
        let schedule = kinds[(seed / 48) as usize % kinds.len()](seed);
        Schedule { slow_links: Env::new(&schedule, false, |plan| plan).plan.tick < SECOND, ..schedule }
    }

    /// Parses the output of [`Display`](fmt::Display).
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let mut schedule = Schedule::default();
        for line in text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let bad = || format!("not a line of a schedule: {line}");
            let words: Vec<&str> = line.split_whitespace().collect();
            let number = |at: usize| words.get(at).and_then(|word| word.parse::<u64>().ok()).ok_or_else(bad);
            match words[0] {
                "seed" => schedule.seed = number(1)?,
                "salt" => schedule.salt = number(1)?,
                "watched" => schedule.watched = true,
                "no-data" => schedule.no_data = true,
                "rotting" => schedule.rotting = true,
                "transacts" => schedule.transacts = true,
                "trees" => schedule.trees = true,
                "queues" => schedule.queues = true,
                "ordered" => schedule.ordered = true,
                "surveys" => schedule.surveys = true,
                "shares" => schedule.shares = true,
                "backs-up" => schedule.backs_up = true,
                "takeovers" => schedule.takeovers = true,
                "repeating" => schedule.repeating = true,
                "resizes" => schedule.resizes = true,
                "slow-links" => schedule.slow_links = true,
                "until" => schedule.until = Some(number(1)?),
                "clients" => {
                    let clients: Result<Vec<_>, _> = (1..words.len()).map(number).collect();
                    schedule.clients = Some(clients?.into_iter().map(|client| client as usize).collect());
                }
                "calm" => {
                    for word in &words[1..] {
                        schedule.calm.push(CALMED.iter().find(|known| *known == word).ok_or_else(bad)?);
                    }
                }
                "strikes" => drop(schedule.strikes.get_or_insert_default()),
                "strike" => {
                    let fault = words.get(2).and_then(|name| Fault::named(name)).ok_or_else(bad)?;
                    let strike = Strike { at: number(1)?, fault, luck: number(3)? };
                    schedule.strikes.get_or_insert_default().push(strike);
                }
                _ => return Err(bad()),
            }
        }
        Ok(schedule)
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "seed {}", self.seed)?;
        if self.salt != 0 {
            writeln!(f, "salt {}", self.salt)?;
        }
        if self.watched {
            writeln!(f, "watched")?;
        }
        if self.ordered {
            writeln!(f, "ordered")?;
        }
        if self.surveys {
            writeln!(f, "surveys")?;
        }
        if self.shares {
            writeln!(f, "shares")?;
        }
        if self.no_data {
            writeln!(f, "no-data")?;
        }
        if self.rotting {
            writeln!(f, "rotting")?;
        }
        if self.transacts {
            writeln!(f, "transacts")?;
        }
        if self.trees {
            writeln!(f, "trees")?;
        }
        if self.queues {
            writeln!(f, "queues")?;
        }
        if self.backs_up {
            writeln!(f, "backs-up")?;
        }
        if self.takeovers {
            writeln!(f, "takeovers")?;
        }
        if self.repeating {
            writeln!(f, "repeating")?;
        }
        if self.resizes {
            writeln!(f, "resizes")?;
        }
        if self.slow_links {
            writeln!(f, "slow-links")?;
        }
        if let Some(until) = self.until {
            writeln!(f, "until {until}")?;
        }
        if let Some(clients) = &self.clients {
            let clients: Vec<String> = clients.iter().map(usize::to_string).collect();
            writeln!(f, "clients {}", clients.join(" "))?;
        }
        if !self.calm.is_empty() {
            writeln!(f, "calm {}", self.calm.join(" "))?;
        }
        if let Some(strikes) = &self.strikes {
            writeln!(f, "# strikes: {}", strikes.len())?;
            writeln!(f, "strikes")?;
            for Strike { at, fault, luck } in strikes {
                writeln!(f, "strike {at} {fault:?} {luck}")?;
            }
        }
        Ok(())
    }
}

#[test]
fn schedule_survives_formatting_and_parsing() {
    let strike = Strike { at: 77, fault: Fault::Crash, luck: u64::MAX };
    let whole = Schedule {
        seed: 5,
        salt: 2,
        takeovers: true,
        watched: true,
        no_data: true,
        rotting: true,
        transacts: true,
        trees: true,
        queues: true,
        ordered: true,
        surveys: true,
        shares: true,
        backs_up: true,
        repeating: true,
        resizes: true,
        slow_links: true,
        until: Some(9),
        clients: Some(vec![0, 3]),
        calm: vec!["late"],
        strikes: Some(vec![strike, Strike { at: 78, ..strike }]),
    };
    for schedule in [Schedule::of(4), Schedule { strikes: Some(Vec::new()), ..whole.clone() }, whole] {
        assert_eq!(Schedule::parse(&schedule.to_string()), Ok(schedule));
    }
    assert!(Schedule::parse("strike 1 Nonsense 2").is_err());
    assert!(Schedule::parse("seed many").is_err());
}
