//! Queues the commands of a `MULTI`, and checks them at `EXEC` before any takes effect.

use super::{Awaited, Queued, Session, Step, Task};
use crate::core::record::database::Database;
use crate::wire::budget::Held;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::mem::take;
use std::ops::RangeInclusive;
use thrifty_redis::action::Watched;
use thrifty_redis::commands::{Arguments, Command, Effect, InMulti, Query, Runs, Spec};
use thrifty_redis::error::{Code, Error, Unsupported};
use thrifty_redis::multi::{self, Item};
use thrifty_redis::program::MAX_PROGRAM_BYTES;
use thrifty_redis::pubsub::channels::check_payload;
use thrifty_redis::reply::Reply;
use thrifty_redis::script::Script;
use thrifty_redis::source::Source;

/// Some short commands have long replies, which `EXEC` makes all at once. A transaction has at most so many of them.
const MAX_REPORTS: usize = 100;

/// An [`Effect::LongReport`] counts as so many.
const LONG_REPORT: usize = 50;

/// No limit concerns an argument of such a size. So most commands need no check before the transaction.
const USUAL_BYTES: RangeInclusive<usize> = 1..=1024;

/// A transaction has so much of its connection's memory. Further commands borrow from the account of its client: a job
/// queue that has fallen behind sends a hundred thousand at once.
const OWN_BYTES: usize = 24 << 20;

/// The memory of such a command and of each of its arguments, beside two copies of its text. It shares a request with the
/// others, so it needs less than one that is alone.
const BORROWING_COMMAND_BYTES: usize = 512;
const BORROWING_ARGUMENT_BYTES: usize = 64;

pub(super) const TOO_LARGE: &str = "the commands of a MULTI have at most 32 MiB, and as much memory as their client may \
    use: send fewer at once, or a pipeline without MULTI; nothing was done";

const BROKEN: Error =
    Error::fixed(Code::ExecAbort, "Transaction discarded because of previous errors; nothing was done");

const WATCH_REFUSED: Error = Error::fixed(
    Code::ExecAbort,
    "Transaction discarded because the WATCH before it was refused; nothing was done",
);

const WATCHED_SETTINGS: Error = Error::fixed(
    Code::ExecAbort,
    "this MULTI would not be atomic, because a command such as SELECT, AUTH or CLIENT SETNAME can't depend on a \
     WATCH; nothing was done: send it before the MULTI",
)
.because(Unsupported::SplitMulti);

/// The commands since `MULTI`.
#[derive(Default)]
pub(super) struct Transaction {
    pub(super) commands: Vec<Queued>,
    /// The memory that the connection has for them, and what they have [borrowed](OWN_BYTES) beyond that.
    pub(super) bytes: usize,
    borrowed: Option<Held>,
    /// Their size.
    text_bytes: usize,
    /// Whether one was invalid. Then none is carried out.
    is_broken: bool,
    /// Whether it has exceeded the memory of the connection. It is broken then.
    pub(super) is_too_large: bool,
    /// Whether it follows a refused `WATCH`. Then it is not carried out, because it could overwrite another change.
    follows_refused_watch: bool,
    /// The [effects](Effect) of its commands so far.
    reads_time: bool,
    changes_settings: bool,
    reports: usize,
    watched: Vec<(Bytes, Watched)>,
}

impl Transaction {
    /// Drops the commands, and frees their memory. Its `EXEC` will fail.
    pub(super) fn give_up(&mut self) {
        *self = Transaction { is_broken: true, is_too_large: self.is_too_large, ..Transaction::default() };
    }
}

pub(super) fn refused_in_multi(spec: &Spec) -> Error {
    let message = format!("{} can't be part of a MULTI: send it by itself", spec.name);
    Error::new(Code::Err, message).because(Unsupported::SubscriptionInMulti)
}

impl Session {
    pub(super) fn watch(&mut self, keys: &[Bytes], bytes: usize) -> Result<Step, Error> {
        if self.transaction.is_some() {
            return Err(Error::fixed(Code::Err, "WATCH inside MULTI is not allowed"));
        }
        let watch = self.database().and_then(|database| Command::watch(database, keys));
        self.watch_refused |= watch.is_err();
        let (command, mut watched) = watch?;
        self.watched.0.append(&mut watched);
        self.watched.1 += bytes;
        Ok(Step::One(Task::Command(command)))
    }

    pub(super) fn begin_multi(&mut self) -> Result<Step, Error> {
        if self.transaction.is_some() {
            return Err(Error::fixed(Code::Err, "MULTI calls can not be nested"));
        }
        // As in Redis, the watch ends with this transaction, and an `UNWATCH` inside it comes too late.
        let follows_refused_watch = take(&mut self.watch_refused);
        let (watched, bytes) = take(&mut self.watched);
        self.transaction =
            Some(Transaction { follows_refused_watch, watched, bytes, ..Transaction::default() });
        Ok(Step::reply(Reply::OK))
    }

    /// Adds a command to the open transaction.
    pub(super) fn queue(&mut self, mut command: Queued) -> Step {
        let Some(transaction) = &mut self.transaction else { unreachable!("only a MULTI queues commands") };
        // phpredis raises this error, but it takes one of `EXEC` for a list, and waits for its items.
        if transaction.follows_refused_watch {
            return Step::error(WATCH_REFUSED);
        }
        let queued = Step::reply(Reply::Word("QUEUED".into()));
        if transaction.is_broken {
            return queued;
        }
        match command.effect() {
            Effect::ReadsTime if !transaction.reads_time => {
                transaction.reads_time = true;
                self.awaited = Some(Box::new(Awaited::Time));
            }
            Effect::ChangesSettings => transaction.changes_settings = true,
            Effect::Report => transaction.reports += 1,
            Effect::LongReport => transaction.reports += LONG_REPORT,
            Effect::None | Effect::Selects(_) | Effect::ReadsTime => {}
        }
        transaction.text_bytes += command.text.len();
        if transaction.bytes + command.bytes > OWN_BYTES
            && transaction.text_bytes <= MAX_PROGRAM_BYTES
            && let Some(access) = &self.access
        {
            let borrowed =
                transaction.borrowed.get_or_insert_with(|| self.client.store.requests.memory_of(access));
            // Otherwise the connection pays, up to its own limit.
            if borrowed.grow(command.borrowed_bytes()).is_ok() {
                command.bytes = 0;
            }
        }
        transaction.bytes += command.bytes;
        transaction.commands.push(command);
        queued
    }

    pub(super) fn discard(&mut self) -> Result<Step, Error> {
        self.transaction.take().ok_or(Error::fixed(Code::Err, "DISCARD without MULTI"))?;
        Ok(Step::reply(Reply::OK))
    }

    pub(super) fn execute(&mut self) -> Result<Step, Error> {
        let transaction = self.transaction.take().ok_or(Error::fixed(Code::Err, "EXEC without MULTI"))?;
        let first = self.plan(&transaction)?;
        let mut tasks = Vec::with_capacity(transaction.commands.len());
        for (position, command) in transaction.commands.into_iter().enumerate() {
            let task = match self.task(command.spec, &command.arguments, command.text) {
                // The node has confirmed its time when the command was queued.
                Task::List(listing) if matches!(*listing.query, Query::Time) => {
                    Task::Done(Reply::time(self.client.store.ring.location().ring_time().clock_ms()))
                }
                Task::List(listing) if first.contains(&position) => Task::ListFirst(listing),
                other => other,
            };
            tasks.push((task, command.bytes));
        }
        self.borrowed.extend(transaction.borrowed);
        Ok(Step::All(tasks, transaction.watched))
    }

    /// Returns the positions of the queries that run before the transaction, or the error that refuses it.
    fn plan(&self, transaction: &Transaction) -> Result<BTreeSet<usize>, Error> {
        let commands = &transaction.commands;
        // Not null, which means that a key has changed: clients would try again for ever.
        if transaction.follows_refused_watch {
            return Err(WATCH_REFUSED);
        }
        if transaction.is_too_large {
            return Err(Error::fixed(Code::ExecAbort, TOO_LARGE));
        }
        if transaction.is_broken {
            return Err(BROKEN);
        }
        if transaction.reports > MAX_REPORTS {
            let message = format!(
                "a MULTI has at most {MAX_REPORTS} of INFO and COMMAND, and CLIENT LIST and SLOWLOG count as \
                 {LONG_REPORT}; nothing was done"
            );
            return Err(Error::new(Code::ExecAbort, message));
        }
        // Such commands take effect now, and only the transaction shows whether a watched key has changed.
        let has_conditions = !transaction.watched.is_empty();
        if has_conditions && (transaction.changes_settings || self.ends_in_other_database(commands)) {
            return Err(WATCHED_SETTINGS);
        }
        self.check_limits(commands)?;
        // This spares the usual `MULTI` a second reading of its arguments.
        if !commands.iter().any(|command| matches!(command.spec.runs, Runs::Query(_))) {
            return Ok(BTreeSet::new());
        }
        multi::run_first(&self.items(commands), has_conditions)
    }

    /// Fails if the arguments of a command exceed a limit.
    fn check_limits(&self, commands: &[Queued]) -> Result<(), Error> {
        let mut database = self.database;
        for command in commands {
            database = command.database_after(database);
            let is_unusual = command.arguments.iter().any(|argument| !USUAL_BYTES.contains(&argument.len()));
            if is_unusual
                && let Some(Err(why)) = command.item(database)
                && why.is_limit()
            {
                return Err(multi::over_limit(&why, Code::ExecAbort));
            }
        }
        Ok(())
    }

    fn ends_in_other_database(&self, commands: &[Queued]) -> bool {
        let last = commands.iter().fold(self.database, |database, command| command.database_after(database));
        last != self.database
    }

    fn items(&self, commands: &[Queued]) -> Vec<Item> {
        let mut database = self.database;
        let mut items = Vec::with_capacity(commands.len());
        for command in commands {
            database = command.database_after(database);
            items.push(command.item(database).and_then(Result::ok).unwrap_or(Item::Other));
        }
        items
    }
}

impl Queued {
    fn borrowed_bytes(&self) -> usize {
        BORROWING_COMMAND_BYTES + BORROWING_ARGUMENT_BYTES * self.arguments.len() + 2 * self.text.len()
    }

    fn effect(&self) -> Effect {
        match self.spec.in_multi {
            InMulti::Queued(effect) => effect(&self.arguments),
            InMulti::NotQueued | InMulti::Refused => Effect::None,
        }
    }

    /// The selected database after this command; `None` if that does not exist.
    fn database_after(&self, before: Option<Database>) -> Option<Database> {
        match self.effect() {
            Effect::Selects(database) => database,
            _ => before,
        }
    }

    /// What it does with keys, or why it will fail; `None` if it concerns none.
    fn item(&self, database: Option<Database>) -> Option<Result<Item, Error>> {
        let arguments = |database| Arguments::new(self.spec, database, &self.arguments, Bytes::new());
        match self.spec.runs {
            Runs::OnKeys(parse) => Some(parse(&mut arguments(database?)).map(Item::Command)),
            Runs::Script(eval) => {
                let (_source, rest) = self.arguments.split_first()?;
                Some(
                    Script::command(Source::default(), database?, rest, eval.read_only, false)
                        .map(Item::Command),
                )
            }
            Runs::Query(parse) => {
                Some(parse(&mut arguments(database.unwrap_or_default())).map(|it| it.item()))
            }
            Runs::Publish => Some(check_payload(self.arguments.last()?).map(|()| Item::Other)),
            Runs::AtOnce(_) | Runs::Control(_) => None,
        }
    }
}
