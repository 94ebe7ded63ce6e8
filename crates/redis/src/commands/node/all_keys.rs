//! The commands for all keys of a database.

use crate::commands::{Access, Arguments, Query, SYNTAX, Spec};
use crate::error::Error;
use crate::pattern::{MAX_PATTERN_BYTES, Pattern};
use bytes::Bytes;
use thrifty_core::record::database::Database;

pub(in crate::commands) const COMMANDS: &[Spec] = &[
    Spec::query("dbsize", 1, |args| Ok(Query::Count(args.database()))).access(Access::Reads),
    Spec::query("flushall", -1, |args| flush(None, args)).access(Access::Writes),
    Spec::query("flushdb", -1, |args| flush(Some(args.database()), args)).access(Access::Writes),
    Spec::query("keys", 2, keys).access(Access::Reads),
    Spec::query("randomkey", 1, |args| Ok(Query::RandomKey(args.database()))).access(Access::Reads),
    Spec::query("scan", -2, scan).access(Access::Reads),
];

/// At how many keys `SCAN` looks at least if the client does not say it.
const DEFAULT_COUNT: u64 = 10;

/// The arguments of `SCAN`.
#[derive(Clone, Debug)]
pub struct Scan {
    pub database: Database,
    pub cursor: u64,
    pub pattern: Pattern,
    pub count: u64,
    pub only_type: Option<Bytes>,
}

/// Both modes do the same: the reply comes when the keys are deleted.
fn flush(database: Option<Database>, args: &mut Arguments<'_>) -> Result<Query, Error> {
    match args.option().as_deref() {
        None | Some("ASYNC" | "SYNC") if args.is_empty() => Ok(Query::Flush(database)),
        _ => Err(SYNTAX),
    }
}

fn keys(args: &mut Arguments<'_>) -> Result<Query, Error> {
    let pattern = Pattern::new(args.text()?, MAX_PATTERN_BYTES)?;
    Ok(Query::Keys(args.database(), pattern))
}

fn scan(args: &mut Arguments<'_>) -> Result<Query, Error> {
    let mut scan = Scan {
        database: args.database(),
        cursor: args.cursor()?,
        pattern: Pattern::ANY,
        count: DEFAULT_COUNT,
        only_type: None,
    };
    while let Some(option) = args.option() {
        match &*option {
            "MATCH" => scan.pattern = Pattern::new(args.text()?, MAX_PATTERN_BYTES)?,
            "COUNT" => {
                scan.count = u64::try_from(args.number()?).ok().filter(|count| *count > 0).ok_or(SYNTAX)?
            }
            "TYPE" => scan.only_type = Some(args.text()?),
            _ => return Err(SYNTAX),
        }
    }
    Ok(Query::Scan(scan))
}
