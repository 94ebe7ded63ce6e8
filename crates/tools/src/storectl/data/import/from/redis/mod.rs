//! A running Redis or Valkey. The import only reads.
//!
//! It succeeds only if it has scanned every requested database of a source that has all keys. [`source`] asks what the
//! server is, [`scan`] lists the keys of a database and checks their number, and [`keys`] reads them. If the import
//! can't tell that it has everything, it stores what it can read, and then fails with the reason.
//!
//! Others may write to the source meanwhile, and [`writes`] notices that. [`pages`] limits the source's memory for
//! replies. The server may also only resemble Redis, so every reply and every loop has a limit.

mod connection;
mod fields;
mod keys;
mod large;
mod pages;
mod reply;
mod scan;
mod sequences;
mod source;
mod source_url;
#[cfg(test)]
mod tests;
mod tls;
mod writes;

pub(in super::super) use tls::Certificates;

use super::wrong;
use crate::cli::{Exit, Failure, notice};
use crate::storectl::TOOL;
use crate::storectl::data::import::chunks::Chunks;
use connection::{Command, Connection};
use keys::Output;
use reply::{Refusal, Reply};
use source::Source;
use source_url::SourceUrl;
use writes::{Reading, Verdict};

/// A server that accepts this number of a database is taken to accept any. Redis has 16 databases by default.
const MAX_DATABASES: u64 = 1 << 16;

const NAME_ONE: &str = "If you need only database 0, end the URL with /0";

const BUSY: &str =
    "clients are writing to the source: stop them before the import, or it fails without --trial";

/// What the user wants of an import.
#[derive(Clone, Copy, Default)]
pub(in super::super) struct Purpose {
    /// It will delete the keys that it hasn't seen, so any doubt has to stop it.
    pub(in super::super) is_exact: bool,
    /// Clients may write to the source meanwhile.
    pub(in super::super) is_trial: bool,
    /// It stores nothing.
    pub(in super::super) is_dry_run: bool,
}

/// What an import checks, beyond what it does for every server.
#[derive(Clone, Copy)]
struct Checks {
    purpose: Purpose,
    /// Whether a field of a hash can have its own expiry on this server.
    field_expiry: bool,
}

/// The database that a URL names; `None` stands for all.
pub(super) fn database(url: &str) -> Result<Option<u64>, Failure> {
    Ok(SourceUrl::parse(url).map_err(wrong)?.database)
}

/// Reads all databases, or the one that the URL names.
pub(super) fn read(
    url: &str,
    certificates: &Certificates,
    purpose: Purpose,
    chunks: &mut Chunks,
) -> Result<(), Failure> {
    let server = SourceUrl::parse(url).map_err(wrong)?;
    copy(&mut Connection::open(&server, certificates)?, server.database, purpose, chunks)
}

fn copy(
    server: &mut Connection,
    database: Option<u64>,
    purpose: Purpose,
    chunks: &mut Chunks,
) -> Result<(), Failure> {
    let source = Source::ask(server)?;
    source.must_be_ready()?;
    if purpose.is_exact {
        source.must_have_all_keys()?;
    }
    let checks = Checks { purpose, field_expiry: fields::can_expire(server)? };
    let mut reading = Reading::default();
    let first = database.unwrap_or(0);
    if first > 0 {
        select(server, first)??;
    }
    let mut copy = |server: &mut Connection, database| {
        scan::all_keys(server, database, checks, |server, listed| {
            keys::copy(server, database, listed, checks, Output::Ring(chunks), &mut reading)
        })
    };
    copy(server, first)?;
    let last = match database {
        Some(only) => Ok(only),
        None => copy_other_databases(server, &source, copy)?,
    };
    let afterwards = Source::ask(server)?;
    afterwards.must_still_be(&source)?;
    source.must_have_all_keys()?;
    let last = last?;
    if purpose.is_trial {
        return Ok(());
    }
    let verdict = match writes::by_counter(&source, &afterwards, database) {
        Verdict::Unknown => read_again(server, first, last, checks, reading)?,
        verdict => verdict,
    };
    match verdict {
        Verdict::Unchanged => {}
        _ if purpose.is_dry_run => notice(TOOL, BUSY),
        _ => return Err(writes::changed()),
    }
    Ok(())
}

/// Copies the databases after 0, and returns the last one. The inner error says why there may be further ones.
fn copy_other_databases(
    server: &mut Connection,
    source: &Source,
    mut copy: impl FnMut(&mut Connection, u64) -> Result<(), Failure>,
) -> Result<Result<u64, Failure>, Failure> {
    // Some servers ignore `SELECT`. Their keys would be stored in every database.
    if select(server, MAX_DATABASES)?.is_ok() {
        let why = format!(
            "only database 0 was read: this server accepts any number in SELECT, so its databases are unknown. {NAME_ONE}"
        );
        return Ok(Err(Failure::new(Exit::Conflict, why)));
    }
    for database in 1..MAX_DATABASES {
        match select(server, database)? {
            Ok(()) => copy(server, database)?,
            Err(refusal) => return Ok(unread(source, database, &refusal).map_or(Ok(database - 1), Err)),
        }
    }
    Ok(Ok(MAX_DATABASES - 1))
}

/// Compares the databases from `first` to `last` with their first reading. The last one is selected.
fn read_again(
    server: &mut Connection,
    first: u64,
    last: u64,
    checks: Checks,
    mut reading: Reading,
) -> Result<Verdict, Failure> {
    reading.finish();
    for database in first..=last {
        if first != last {
            select(server, database)??;
        }
        let scanned = scan::all_keys(server, database, checks, |server, listed| {
            keys::copy(server, database, listed, checks, Output::Comparison, &mut reading)?;
            if reading.has_changed { Err(writes::changed()) } else { Ok(()) }
        });
        if reading.has_changed {
            return Ok(Verdict::Changed);
        }
        scanned?;
    }
    Ok(reading.verdict())
}

/// Why keys may be missing, after the server has refused to select this database.
fn unread(source: &Source, refused: u64, refusal: &Refusal) -> Option<Failure> {
    let what = match source.last_database() {
        Some(last) if last >= refused => format!("database {last} has keys and was not read"),
        None if !refusal.is_about("out of range") => format!("the databases from {refused} on were not read"),
        _ => return None,
    };
    let why = format!("{what}: the server answers SELECT {refused} with {refusal}. Allow SELECT. {NAME_ONE}");
    Some(Failure::new(if refusal.code() == "NOPERM" { Exit::Usage } else { Exit::Conflict }, why))
}

/// Selects a database. The inner error says that the server lacks it, or doesn't offer `SELECT`.
fn select(server: &mut Connection, database: u64) -> Result<Result<(), Refusal>, Failure> {
    match server.ask(Command::new(&[&"SELECT", &database.to_string()]))? {
        Reply::Error(refusal) if refusal.is_lasting() => Ok(Err(refusal)),
        reply => reply.text("SELECT").map(|_ok| Ok(())),
    }
}

/// The failure of a request to the source.
fn unreadable(exit: Exit, why: impl std::fmt::Display) -> Failure {
    Failure::new(exit, format!("can't read from Redis: {why}"))
}
