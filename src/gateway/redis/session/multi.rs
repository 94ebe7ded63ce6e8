//! Checks a `MULTI` at its `EXEC`, before any of its commands takes effect.

use super::{Queued, Session, TOO_LARGE, Transaction, WATCHED};
use crate::core::record::database::Database;
use crate::gateway::redis::listing::Listing;
use bytes::Bytes;
use std::collections::BTreeSet;
use thrifty_redis::error::{Code, Error, Unsupported};
use thrifty_redis::multi::{self, Item};
use thrifty_redis::number::integer;
use thrifty_redis::script::Script;

/// Some short commands have long replies, which `EXEC` makes all at once. A transaction has at most so many of them.
const MAX_REPORTS: usize = 100;

/// `CLIENT LIST` and `SLOWLOG` count as so many.
const LONG_REPORT: usize = 50;

const BROKEN: Error =
    Error::fixed(Code::ExecAbort, "Transaction discarded because of previous errors; nothing was done");

impl Session {
    /// Returns the positions of the listings that run before the transaction, or the error that refuses it.
    pub(super) fn plan(&mut self, transaction: &Transaction) -> Result<BTreeSet<usize>, Error> {
        let commands = &transaction.commands;
        // Not null, which means that a key has changed: clients would try again for ever.
        if transaction.is_watched {
            return Err(WATCHED);
        }
        if transaction.is_too_large {
            return Err(Error::new(Code::ExecAbort, TOO_LARGE));
        }
        if transaction.is_broken {
            return Err(BROKEN);
        }
        if commands.iter().map(Queued::reports).sum::<usize>() > MAX_REPORTS {
            return Err(Error::new(
                Code::ExecAbort,
                format!(
                    "a MULTI has at most {MAX_REPORTS} of INFO and COMMAND, and CLIENT LIST and SLOWLOG count as \
                 {LONG_REPORT}; nothing was done"
                ),
            ));
        }
        // Such commands take effect now, and only the transaction shows whether a watched key has changed.
        let has_conditions = !transaction.watched.is_empty();
        if has_conditions && self.is_changed_by(commands) {
            return Err(Error::new(Code::ExecAbort, "this MULTI would not be atomic, because a command such as SELECT, AUTH or CLIENT SETNAME can't depend on a \
                 WATCH; nothing was done: send it before the MULTI"
            ).because(Unsupported::SplitMulti));
        }
        // This spares the usual `MULTI` a second reading of its arguments.
        if !commands.iter().any(Queued::is_listing) {
            return Ok(BTreeSet::new());
        }
        multi::run_first(&self.items(commands), has_conditions)
    }

    /// Whether these commands leave a change of the connection or of its node behind.
    fn is_changed_by(&self, commands: &[Queued]) -> bool {
        let last = commands.iter().fold(self.database, |database, command| command.database_after(database));
        last != self.database || commands.iter().any(Queued::changes_settings)
    }

    fn items(&self, commands: &[Queued]) -> Vec<Item> {
        let mut database = self.database;
        let mut items = Vec::with_capacity(commands.len());
        for command in commands {
            database = command.database_after(database);
            items.push(command.item(database).unwrap_or(Item::Other));
        }
        items
    }
}

impl Queued {
    /// How much it counts towards [`MAX_REPORTS`].
    fn reports(&self) -> usize {
        match self.name {
            "command" | "info" => 1,
            "slowlog" => LONG_REPORT,
            "client" if self.has_subcommand("list") => LONG_REPORT,
            _ => 0,
        }
    }

    fn changes_settings(&self) -> bool {
        match self.name {
            "auth" => true,
            "hello" => !self.arguments.is_empty(),
            "client" => self.has_subcommand("setname") || self.has_subcommand("setinfo"),
            "script" => self.has_subcommand("flush"),
            _ => false,
        }
    }

    fn has_subcommand(&self, name: &str) -> bool {
        self.arguments.first().is_some_and(|first| first.eq_ignore_ascii_case(name.as_bytes()))
    }

    fn is_listing(&self) -> bool {
        self.known.is_none() && Listing::read(self.name, Database::default(), &self.arguments).is_some()
    }

    /// The selected database after this command; `None` if that does not exist.
    fn database_after(&self, before: Option<Database>) -> Option<Database> {
        match (self.name, &self.arguments[..]) {
            ("select", [index]) => integer(index).map_or(before, Database::new),
            _ => before,
        }
    }

    /// What it does with keys; `None` if it will fail, or concerns none.
    fn item(&self, database: Option<Database>) -> Option<Item> {
        if let Some(known) = self.known {
            return known.command(database?, &self.arguments, Bytes::new()).ok().map(Item::Command);
        }
        if let (true, [_, arguments @ ..]) = (self.name.starts_with("eval"), &self.arguments[..]) {
            let script =
                Script::command(Bytes::new(), database?, arguments, self.name.ends_with("_ro"), false);
            return script.ok().map(Item::Command);
        }
        Some(Listing::read(self.name, database.unwrap_or_default(), &self.arguments)?.ok()?.item())
    }
}
