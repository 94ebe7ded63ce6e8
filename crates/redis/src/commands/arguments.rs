//! Reads the arguments of a command, one after the other.

use super::{Command, Gathered, Part, Spec, stored_key, wrong_number};
use crate::action::Action;
use crate::contents::Across;
use crate::error::{Code, Error};
use crate::number::integer;
use crate::pipeline::Stage;
use bytes::Bytes;
use std::borrow::Cow;
use thrifty_core::record::database::Database;

pub const SYNTAX: Error = Error::fixed(Code::Err, "syntax error");

pub(super) const NO_SUCH_DATABASE: Error =
    Error::fixed(Code::Err, "DB index is out of range: there are 0 to 15");

/// The usual options. They are read without a copy.
const OPTIONS: [&str; 4] = ["EX", "PX", "NX", "XX"];

/// So much of an option is looked at.
const MAX_OPTION_BYTES: usize = 64;

/// The arguments of a command that were not read yet.
pub struct Arguments<'a> {
    name: &'static str,
    /// That of the command's [`Spec`], unless its parser changes it.
    pub(super) stage: Stage,
    database: Database,
    rest: &'a [Bytes],
    text: Bytes,
}

impl<'a> Arguments<'a> {
    /// The arguments after the name. `text` is the whole command.
    #[inline]
    pub fn new(spec: &Spec, database: Database, rest: &'a [Bytes], text: Bytes) -> Self {
        Arguments { name: spec.name, stage: spec.stage, database, rest, text }
    }

    pub(super) fn name(&self) -> &'static str {
        self.name
    }

    pub(super) fn database(&self) -> Database {
        self.database
    }

    pub(super) fn len(&self) -> usize {
        self.rest.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    fn next(&mut self) -> Result<&'a Bytes, Error> {
        self.rest.split_off_first().ok_or(SYNTAX)
    }

    pub(super) fn text(&mut self) -> Result<Bytes, Error> {
        self.next().cloned()
    }

    pub(super) fn number(&mut self) -> Result<i64, Error> {
        integer(self.next()?)
    }

    /// As in Redis 7.0, an empty cursor is 0, and a negative one has wrapped around in a client without unsigned numbers.
    pub(super) fn cursor(&mut self) -> Result<u64, Error> {
        let text = self.next()?;
        if text.is_empty() {
            return Ok(0);
        }
        let number = str::from_utf8(text).ok().and_then(|text| text.parse::<i128>().ok());
        let cursor = number.filter(|number| number.unsigned_abs() <= u64::MAX.into());
        cursor.map(|cursor| cursor as u64).ok_or(Error::fixed(Code::Err, "invalid cursor"))
    }

    /// A key, as it is stored.
    pub(super) fn key(&mut self) -> Result<Bytes, Error> {
        stored_key(self.database, self.next()?)
    }

    /// The number of a database.
    pub(super) fn other_database(&mut self) -> Result<Database, Error> {
        Database::new(self.number()?).ok_or(NO_SUCH_DATABASE)
    }

    /// The next option, in capitals.
    pub(super) fn option(&mut self) -> Option<Cow<'static, str>> {
        let option = self.rest.split_off_first()?;
        let usual = OPTIONS.into_iter().find(|usual| usual.as_bytes().eq_ignore_ascii_case(option));
        let other =
            || String::from_utf8_lossy(&option[..option.len().min(MAX_OPTION_BYTES)]).to_ascii_uppercase();
        Some(usual.map_or_else(|| other().into(), Cow::Borrowed))
    }

    /// Takes this option if it is next.
    pub(super) fn flag(&mut self, option: &str) -> bool {
        let is_next = self.rest.first().is_some_and(|next| next.eq_ignore_ascii_case(option.as_bytes()));
        self.rest = &self.rest[is_next.into()..];
        is_next
    }

    /// All remaining arguments.
    pub(super) fn rest(&mut self) -> &'a [Bytes] {
        std::mem::take(&mut self.rest)
    }

    /// The same, as a list of their own.
    pub(super) fn texts(&mut self) -> Vec<Bytes> {
        self.rest().to_vec()
    }

    /// The same, two by two.
    pub(super) fn pairs(&mut self) -> Result<Vec<(Bytes, Bytes)>, Error> {
        let (pairs, []) = std::mem::take(&mut self.rest).as_chunks() else {
            return Err(wrong_number(self.name));
        };
        Ok(pairs.iter().cloned().map(|[name, value]| (name, value)).collect())
    }

    /// A command with one key, which is the first argument.
    pub(super) fn one(
        &mut self,
        read: impl FnOnce(&mut Self) -> Result<Action, Error>,
    ) -> Result<Command, Error> {
        let (key, action) = (self.key()?, read(self)?);
        self.end(key, action)
    }

    /// A command whose keys depend on each other.
    pub(super) fn across(
        &mut self,
        read: impl FnOnce(&mut Self) -> Result<Across, Error>,
    ) -> Result<Command, Error> {
        let across = read(self)?;
        let (key, _) = across.keys().into_iter().next().ok_or(SYNTAX)?;
        self.end(key, Action::Across(Box::new(across)))
    }

    #[inline]
    fn end(&mut self, key: Bytes, action: Action) -> Result<Command, Error> {
        let part = Part { key, action, text: std::mem::take(&mut self.text) };
        if self.is_empty() { Ok(Command::single(part, self.stage)) } else { Err(SYNTAX) }
    }

    /// A command whose arguments are all keys.
    pub(super) fn each(&mut self, reply: Gathered, action: Action) -> Result<Command, Error> {
        let keys = (0..self.len()).map(|_| Ok((self.key()?, action.clone())));
        let actions = keys.collect::<Result<_, Error>>()?;
        Command::of_many(reply, self.stage, actions)
    }
}
