//! Lists all keys of a database, and notices a scan that ends too early or never.
//!
//! Redis promises that a scan returns every key that exists from its start to its end. A proxy may scan only one of its
//! servers, so the number of keys is compared with the size of the database. Writes can make a correct scan fall short,
//! too, but only by chance: at most every second time. So a short scan is a failure only if many further ones are short.
//! With `--exactly`, the writers have stopped, and each key that is not listed would be deleted. So one is a failure.

use super::connection::{Command, Connection};
use super::reply::Reply;
use super::source::Source;
use super::{Checks, unreadable};
use crate::cli::{Exit, Failure};
use std::time::Duration;
use thrifty_wire::text::counted;

/// The keys that a page should have, and that are read in one round trip.
pub(super) const KEYS: usize = 128;

/// How many further scans have to be short. Writes cause that once in a million imports at most.
const RECOUNTS: u32 = 20;

/// The pause before a request is repeated, so that it doesn't keep step with a writer.
pub(super) const PAUSE: Duration = Duration::from_millis(5);

/// A scan may return this many pages and items for each item that exists. Redis repeats some when a table shrinks.
const STEPS_PER_ITEM: u64 = 16;

/// It may return this many more, for tables that are nearly empty.
const SPARE_STEPS: u64 = 100_000;

/// The position in a scan of a database or a structure.
#[derive(Default)]
pub(super) struct Cursor {
    /// What the next request has to name. It is 0 at the start and at the end.
    pub(super) next: u64,
    pages: u64,
    items: u64,
    /// An earlier value of `next`, to find a cycle of any length (Brent's algorithm).
    earlier: u64,
}

impl Cursor {
    /// Moves past a page with so many items.
    pub(super) fn advance(&mut self, next: u64, items: usize) {
        if self.pages.is_power_of_two() {
            self.earlier = self.next;
        }
        (self.next, self.pages, self.items) = (next, self.pages + 1, self.items + items as u64);
    }

    /// Whether a scan that goes on has come back to a cursor, or has returned too much for this number of items.
    pub(super) fn is_endless(&self, size: u64) -> bool {
        let steps = (self.pages + self.items).saturating_sub(SPARE_STEPS);
        self.next == self.earlier || steps / STEPS_PER_ITEM > size
    }
}

/// Hands all keys of the selected database to `take`, page by page. Some may come twice.
pub(super) fn all_keys(
    server: &mut Connection,
    database: u64,
    checks: Checks,
    take: impl FnMut(&mut Connection, &[Vec<u8>]) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let Count { listed, expected } = scan(server, database, take)?;
    if listed >= expected {
        return Ok(());
    }
    let recounts = if checks.purpose.is_exact && !checks.purpose.is_dry_run { 0 } else { RECOUNTS };
    for _ in 0..recounts {
        std::thread::sleep(PAUSE);
        let again = scan(server, database, |_, _| Ok(()))?;
        if again.listed >= again.expected {
            return Ok(());
        }
    }
    let why = format!(
        "keys are missing: the server counts at least {} in database {database}, but its SCAN lists {listed}. If it is \
         a proxy, import from each Redis behind it. Otherwise stop its writers",
        counted(expected, "key")
    );
    Err(Failure::new(Exit::Conflict, why))
}

/// How many keys a scan has listed, and how many it should have listed at least.
struct Count {
    listed: u64,
    expected: u64,
}

fn scan(
    server: &mut Connection,
    database: u64,
    mut take: impl FnMut(&mut Connection, &[Vec<u8>]) -> Result<(), Failure>,
) -> Result<Count, Failure> {
    let before = Size::ask(server, database)?;
    let (mut cursor, mut largest) = (Cursor::default(), before.keys);
    loop {
        let scan = Command::new(&[&"SCAN", &cursor.next.to_string(), &"COUNT", &KEYS.to_string()]);
        let (next, keys) = server.ask(scan)?.page("SCAN")?;
        take(server, &keys)?;
        cursor.advance(next, keys.len());
        if next == 0 {
            return Ok(Count { listed: cursor.items, expected: before.least(&Size::ask(server, database)?) });
        }
        // The database may have grown.
        if cursor.is_endless(largest.unwrap_or(0)) {
            largest = largest.max(Size::ask(server, database)?.keys);
        }
        if cursor.is_endless(largest.unwrap_or(0)) {
            let advice = match largest {
                Some(_) => "check that it is a Redis or Valkey",
                None => "if the database is large, allow DBSIZE or INFO",
            };
            return Err(unreadable(
                Exit::Usage,
                format!("its SCAN of database {database} doesn't end: {advice}"),
            ));
        }
    }
}

/// The size of a database, as far as the server tells it.
struct Size {
    /// This includes keys that have expired and are not deleted yet. A scan leaves those out.
    keys: Option<u64>,
    /// The keys without a time to live.
    lasting: Option<u64>,
}

impl Size {
    fn ask(server: &mut Connection, database: u64) -> Result<Self, Failure> {
        let exact = match server.ask(Command::new(&[&"DBSIZE"]))?.if_offered()? {
            Some(Reply::Integer(keys)) => u64::try_from(keys).ok(),
            _ => None,
        };
        // In some servers, this is only an estimate.
        let keyspace = Source::keyspace(server, database)?;
        let keys = exact.or(keyspace.as_ref().map(|it| it.keys));
        let lasting = keyspace.zip(keys).map(|(it, keys)| it.keys.saturating_sub(it.expiring).min(keys));
        Ok(Size { keys, lasting })
    }

    /// How many keys a scan should list between this size and a later one.
    fn least(&self, later: &Size) -> u64 {
        match self.lasting.zip(later.lasting) {
            Some((before, after)) => before.min(after),
            // The scan of a master deletes the keys that have expired, so the size would have changed.
            None if self.keys == later.keys => self.keys.unwrap_or(0),
            None => 0,
        }
    }
}
