//! Translates commands into a request for the store, always at `QUORUM`, and its result into their replies.

use super::program;
use crate::core::coordinator::{Operation, Reply as Stored, Request, RequestKind};
use crate::core::record::MAX_VALUE_BYTES;
use crate::core::record::wall::Time;
use crate::core::redis::action::{Action, Says, WRONG_TYPE, Watched};
use crate::core::redis::commands::Part;
use crate::core::redis::contents::MAX_GROWTH_BYTES;
use crate::core::redis::number::{NOT_AN_INTEGER, OVERFLOW};
use crate::core::redis::reply::Reply;
use crate::core::redis::undeclared::Undeclared;
use crate::core::request::judge::MOST_SENT;
use crate::core::transaction::{Item, Transaction};
use crate::store::calls::checked_transaction;
use crate::store::error::StoreError;
use bytes::Bytes;

/// The most commands of a pipeline that share a request.
const MOST_COMMANDS: usize = 128;

/// The most values in the output of a program. It leaves space for the replies of the other commands.
const VALUES_PER_PROGRAM: usize = MOST_SENT / MAX_VALUE_BYTES;

/// The most values that are taken from one read. Each becomes a copy when it is sent.
const VALUES_PER_READ: usize = 16;

/// The largest command whose copy fits into the memory that each command has.
const SMALL_COMMAND: usize = 256;

/// The sum of the parts that share a request.
#[derive(Clone, Copy, Default)]
pub(super) struct Group {
    pub(super) count: usize,
    /// The size of their program, roughly.
    bytes: usize,
    /// How many of the largest values their replies may hold.
    pub(super) values: usize,
    /// The most bytes that they make beyond their texts: padding, and a copy of each script's source.
    pub(super) made: usize,
    pub(super) writes: bool,
    pub(super) has_scripts: bool,
    /// Whether one of these may use keys that it doesn't declare.
    pub(super) blocks: bool,
}

impl Group {
    pub(super) fn with(self, Part { key, action, text }: &Part) -> Group {
        let (values, bytes) = match action {
            Action::Run(_) => (MOST_SENT.div_ceil(MAX_VALUE_BYTES), 0),
            Action::Set { value, .. } => (action.returns_value().into(), value.len()),
            _ => (action.returns_value().into(), 0),
        };
        let made = if let Action::Run(script) = action { script.source.len() } else { action.padding() };
        Group {
            count: self.count + 1,
            bytes: self.bytes + text.len().max(key.len() + bytes),
            values: self.values + values,
            made: MAX_GROWTH_BYTES.min(self.made + made),
            writes: self.writes || !action.only_reads(),
            has_scripts: self.has_scripts || matches!(action, Action::Run(_)),
            blocks: self.blocks || blocks(action),
        }
    }

    /// The memory for a program, which has a copy of each command. `first` is the first of its parts. Small commands are
    /// counted generously, so their copies need none.
    pub(super) fn copied_bytes(self, first: Option<&Part>) -> usize {
        let is_change = || self.count == 1 && first.is_some_and(|part| part.action.change().is_some());
        if self.bytes <= self.count * SMALL_COMMAND || is_change() { 0 } else { self.bytes }
    }

    /// Whether its program and its output fit into a message, whatever the key has. Commands of a pipeline share a
    /// request only then, so that none fails because of the others.
    pub(super) fn surely_fits(self) -> bool {
        let values = if self.writes || self.has_scripts { VALUES_PER_PROGRAM } else { VALUES_PER_READ };
        self.count <= MOST_COMMANDS && self.bytes <= MAX_VALUE_BYTES && self.values <= values
    }
}

/// Whether later commands have to wait for this one, because its keys are not known.
pub(super) fn blocks(action: &Action) -> bool {
    matches!(action, Action::Run(script) if !script.declares)
}

/// How the result of a request becomes replies.
#[derive(Default)]
pub(super) enum Way {
    /// The commands look at the record that was read.
    #[default]
    Read,
    /// The only command is a change that the core knows.
    Change,
    /// The commands have run as a program.
    Program,
    /// This program runs here, on the record that was read. If it changes that, its commands get this error.
    ReadOnly(Box<(Bytes, String)>),
}

/// The operation for a group of parts. `denied` tells the error for a user who may not write their key.
pub(super) fn operation<'a>(
    group: Group,
    parts: impl Iterator<Item = &'a Part> + Clone,
    client: u64,
    denied: impl FnOnce() -> Option<String>,
) -> Result<(Operation, Way), StoreError> {
    if !group.writes && !group.has_scripts {
        return Ok((Operation::Get, Way::Read));
    }
    if let Some(change) = parts.clone().next().filter(|_| group.count == 1).and_then(|it| it.action.change())
    {
        return Ok((Operation::Change(change), Way::Change));
    }
    let program = program::write(parts, group.has_scripts.then_some(client), None)?;
    let denied = if group.writes { group.has_scripts.then(denied).flatten() } else { Some(String::new()) };
    Ok(match denied {
        Some(why) => (Operation::Get, Way::ReadOnly(Box::new((program, why)))),
        None => (Operation::Run(program), Way::Program),
    })
}

/// The transaction for a group of parts, which runs only if the watched keys are unchanged.
pub(super) fn transaction<'a>(
    group: Group,
    parts: impl Iterator<Item = &'a Part> + Clone,
    client: u64,
    watched: &[(Bytes, Watched)],
    undeclared: Option<&Undeclared>,
) -> Result<Request, StoreError> {
    let unread = || StoreError::unavailable("a WATCH before this transaction has failed; nothing was done");
    let unchanged = |(key, watched): &(Bytes, Watched)| Some((key.clone(), Item::Require(*watched.get()?)));
    let conditions = watched.iter().map(unchanged).collect::<Option<_>>().ok_or_else(unread)?;
    let program = program::write(parts.clone(), group.has_scripts.then_some(client), undeclared)?;
    let keys = parts.flat_map(Part::keys).chain(undeclared.into_iter().flat_map(Undeclared::iter));
    checked_transaction(Transaction::with_program(conditions, program, keys))
}

/// The time of a read. Without a value, no reply depends on it.
pub(super) fn time_of(read: &Result<Box<Stored>, StoreError>) -> Time {
    let now_ms = read.as_ref().map_or(0, |found| found.now_ms);
    Time { now_ms, latest_ms: now_ms }
}

/// The reply to an action that was sent as a [change](Action::change).
pub(super) fn changed(action: &Action, result: &Result<Box<Stored>, StoreError>) -> Reply {
    let says = if let Action::Set { says, .. } = action { *says } else { Says::Number };
    match result {
        Ok(reply) if reply.kind == RequestKind::Increment => Reply::Integer(reply.sum),
        Ok(_) => says.reply(true, None),
        Err(StoreError::ConditionNotMet(_)) => says.reply(false, None),
        Err(StoreError::IsStructure) => Reply::Error(WRONG_TYPE.into()),
        Err(StoreError::SumOutOfRange) => Reply::Error(OVERFLOW.into()),
        Err(StoreError::Impossible(_)) if matches!(action, Action::Increment(_)) => {
            Reply::Error(NOT_AN_INTEGER.into())
        }
        Err(why) => error(why, false),
    }
}

/// An error as clients know it. Its first word says what kind of error it is.
pub(super) fn error(error: &StoreError, reads: bool) -> Reply {
    // A read may be repeated, whatever has become of it.
    let word = if reads && error.outcome_unknown() { "TRYAGAIN" } else { error.class().redis };
    Reply::Error(format!("{word} {error}"))
}
