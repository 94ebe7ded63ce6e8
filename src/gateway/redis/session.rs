//! What a connection is like: its user, its database, the version of the protocol, and an open transaction.
//!
//! The session takes each command as its [`Spec`] says, and knows none by its name. `context` serves the commands that
//! run at once, and `multi` those of a transaction.

mod context;
mod multi;

use super::blocked::Blocked;
use super::clients::Facts;
use super::listing::Listing;
use super::script::Misses;
use super::{Client, info};
use crate::core::record::database::Database;
use crate::core::ring::users::Level;
use crate::location::access::Access;
use crate::wire::budget::Held;
use bytes::Bytes;
use multi::{TOO_LARGE, Transaction, refused_in_multi};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use thrifty_redis::action::Watched;
use thrifty_redis::blocking::Blocking;
use thrifty_redis::commands::{
    Arguments, Change, Context, Control, InMulti, NO_AUTH, Parse, Query, Runs, SYNTAX, Spec, WhileSubscribed,
    unknown_command,
};
use thrifty_redis::error::{Code, Error, Unsupported};
use thrifty_redis::pipeline;
use thrifty_redis::pubsub::{Message, keyspace};
use thrifty_redis::reply::{Reply, Version};
use tokio::time::Instant;

/// What follows from a command.
pub(super) enum Step {
    One(Task),
    /// The commands between `MULTI` and `EXEC`, each with the memory that it takes, and the keys that are watched.
    All(Vec<(Task, usize)>, Vec<(Bytes, Watched)>),
    /// The connection takes no further command until this one has ended.
    Block(Box<Blocked>),
    /// The connection ends after this reply.
    Last(Reply),
    /// The connection has to carry out what the session [awaits](Session::awaited).
    Later,
}

/// What a connection has to do before it sends further replies, or takes its next command.
pub(super) enum Awaited {
    /// Confirm the ring's time, because a `MULTI` has a `TIME`.
    Time,
    /// Ask the other nodes for these scripts. Then [resume](Session::resume) their command, unless it is in a `MULTI`.
    Scripts(Vec<String>, Option<Queued>),
    /// Let the other nodes forget their scripts.
    Flush,
    /// Change the subscriptions, by a command that takes so much memory.
    Change(Change, usize),
    /// End the subscriptions, before the reply to `RESET`.
    Reset,
    /// Send a subscriber its last messages, before the reply to `QUIT`.
    Quit,
}

impl Step {
    fn reply(reply: Reply) -> Self {
        Step::One(Task::Done(reply))
    }

    fn error(error: Error) -> Self {
        Step::reply(Reply::Error(error))
    }
}

pub(super) type Task = pipeline::Task<Listing>;

/// See the module's documentation.
pub(super) struct Session {
    client: Client,
    id: i64,
    /// What other connections see of this one, see [`Session::show`].
    facts: Arc<Mutex<Facts>>,
    pub(super) last_command: &'static str,
    pub(super) awaited: Option<Box<Awaited>>,
    pub(super) misses: Misses,
    /// The numbers of its channels and of its patterns.
    pub(super) subscriptions: (usize, usize),
    name: Bytes,
    pub(super) version: Version,
    /// `None` until the client has said who it is.
    pub(super) access: Option<Access>,
    /// The same, until the connection has taken it for the commands that follow.
    pub(super) new_access: Option<Access>,
    /// Whether this node was seen in a ring.
    has_ring: bool,
    /// `None` after the client has asked for one that doesn't exist. Some clients ignore that error, and must not use
    /// the keys of another database then.
    database: Option<Database>,
    /// Whether a `WATCH` was refused that would apply to the next transaction. Some clients ignore that error.
    watch_refused: bool,
    /// The keys for which the next transaction has conditions, and the memory for them.
    watched: (Vec<(Bytes, Watched)>, usize),
    transaction: Option<Transaction>,
    /// The memory that the last transactions have borrowed, until the connection has taken it.
    pub(super) borrowed: Vec<Held>,
}

/// A command after `MULTI`. It is read at `EXEC`, because those before it may select a database or load a script.
pub(super) struct Queued {
    spec: &'static Spec,
    arguments: Vec<Bytes>,
    text: Bytes,
    bytes: usize,
}

impl Drop for Session {
    fn drop(&mut self) {
        self.client.memory.clients.close(self.id);
    }
}

impl Session {
    pub(super) fn new(client: Client) -> Self {
        let access = without_token(&client);
        let id = client.memory.statistics.opened.fetch_add(1, Ordering::Relaxed) as i64 + 1;
        let user = access.as_ref().map(|access| access.user().into());
        Session {
            id,
            facts: client.memory.clients.open(id, client.address, user, client.budget.clone()),
            awaited: None,
            misses: Misses::default(),
            subscriptions: (0, 0),
            last_command: "NULL",
            client,
            name: Bytes::new(),
            version: Version::default(),
            new_access: access.clone(),
            access,
            has_ring: false,
            database: Some(Database::default()),
            watch_refused: false,
            watched: Default::default(),
            transaction: None,
            borrowed: Vec::new(),
        }
    }

    pub(super) fn reset(&mut self) -> Step {
        self.access = without_token(&self.client);
        self.new_access.clone_from(&self.access);
        self.database = Some(Database::default());
        (self.name, self.version, self.watch_refused, self.watched, self.transaction) = Default::default();
        Step::reply(Reply::Word("RESET".into()))
    }

    fn await_first(&mut self, awaited: Awaited) -> Step {
        self.awaited = Some(Box::new(awaited));
        Step::Later
    }

    /// Takes a command after its scripts were sought. Also returns its memory.
    pub(super) fn resume(&mut self, Queued { spec, arguments, text, bytes }: Queued) -> (Step, usize) {
        (Step::One(self.task(spec, &arguments, text)), bytes)
    }

    fn is_subscribed(&self) -> bool {
        self.subscriptions != (0, 0)
    }

    /// Whether the client could not tell most replies from its messages.
    fn only_subscribes(&self) -> bool {
        self.is_subscribed() && self.version == Version::Two
    }

    /// Lets other connections see what this one is like now. Once for each read is enough.
    pub(super) fn show(&self) {
        let mut facts = self.facts.lock();
        (facts.active, facts.command, facts.version) = (Instant::now(), self.last_command, self.version);
        facts.database = self.database.unwrap_or_default();
        facts.multi = self.transaction.as_ref().map(|it| it.commands.len());
        facts.subscriptions = self.subscriptions;
        facts.name.clone_from(&self.name);
        let user = self.access.as_ref().map(Access::user);
        if facts.user.as_deref() != user {
            facts.user = user.map(String::from);
        }
    }

    /// Refuses the next command. A transaction without it must not be carried out, so its memory is free again.
    /// Otherwise even `EXEC` and `QUIT` might find none.
    pub(super) fn refuse(&mut self, name: &[u8], why: Error) -> Step {
        match Spec::named(name).map(|spec| spec.runs) {
            Some(Runs::Control(Control::Watch)) if self.transaction.is_none() => self.watch_refused = true,
            // For the client, the transaction ends here whatever the reply is.
            Some(Runs::Control(Control::Exec | Control::Discard)) => self.transaction = None,
            _ => {}
        }
        if let Some(transaction) = &mut self.transaction {
            transaction.give_up();
        }
        Step::error(why)
    }

    /// Gives up a transaction that leaves no room for a next command of this size, because waiting would not help.
    /// Returns the error for that.
    pub(super) fn make_room_for(&mut self, bytes: usize) -> Option<Error> {
        let is_full = self.queued_bytes() + bytes > self.client.budget.most();
        let transaction = self.transaction.as_mut().filter(|it| is_full && it.bytes > 0)?;
        transaction.is_too_large = true;
        transaction.give_up();
        Some(Error::fixed(Code::Oom, TOO_LARGE))
    }

    /// The memory for the watched keys, for the commands since `MULTI`, and for one that waits.
    pub(super) fn queued_bytes(&self) -> usize {
        let waiting = match self.awaited.as_deref() {
            Some(Awaited::Scripts(_, Some(Queued { bytes, .. })) | Awaited::Change(_, bytes)) => *bytes,
            _ => 0,
        };
        waiting + self.watched.1 + self.transaction.as_ref().map_or(0, |transaction| transaction.bytes)
    }

    /// Takes the next command. `text` is all of it, and it takes `bytes` of memory.
    pub(super) fn take(&mut self, name: &[u8], arguments: &[Bytes], text: Bytes, bytes: usize) -> Step {
        self.client.memory.statistics.commands.fetch_add(1, Ordering::Relaxed);
        let spec = match self.check(name, arguments) {
            Ok(spec) => spec,
            Err(why) => return self.refuse(name, why),
        };
        self.last_command = spec.name;
        if let Some(hashes) = self.scripts_to_fetch(spec, arguments) {
            if self.transaction.is_none() {
                let queued = Queued { spec, arguments: arguments.into(), text, bytes };
                return self.await_first(Awaited::Scripts(hashes, Some(queued)));
            }
            self.awaited = Some(Box::new(Awaited::Scripts(hashes, None)));
        }
        if self.transaction.is_some() {
            match spec.in_multi {
                InMulti::Queued(_) => {
                    return self.queue(Queued { spec, arguments: arguments.into(), text, bytes });
                }
                InMulti::Refused => return self.refuse(name, refused_in_multi(spec)),
                InMulti::NotQueued => {}
            }
        }
        if let WhileSubscribed::Instead(answer) = spec.while_subscribed
            && self.only_subscribes()
        {
            return Step::reply(answer(self, arguments).unwrap_or_else(Reply::Error));
        }
        match spec.runs {
            Runs::Control(control) => {
                self.control(spec, control, arguments, bytes).unwrap_or_else(Step::error)
            }
            _ if spec.blocks.is_some() => {
                self.block(spec, arguments, text, bytes).unwrap_or_else(Step::error)
            }
            _ => Step::One(self.task(spec, arguments, text)),
        }
    }

    /// Takes a command that may wait for its keys.
    fn block(
        &mut self,
        spec: &'static Spec,
        arguments: &[Bytes],
        text: Bytes,
        bytes: usize,
    ) -> Result<Step, Error> {
        let database = self.database()?;
        let command = spec.command(database, arguments, text)?;
        let Some(blocking) = Blocking::of(spec, database, arguments, &command)? else {
            return Ok(Step::One(Task::Command(command)));
        };
        let access = self.access.clone().ok_or(NO_AUTH)?;
        Ok(Step::Block(Box::new(Blocked::new(blocking, bytes, self.client.clone(), access))))
    }

    /// Checks that a command exists, can have these arguments, and may be used. If not, it breaks a transaction.
    fn check(&self, name: &[u8], arguments: &[Bytes]) -> Result<&'static Spec, Error> {
        let spec = Spec::named(name);
        if !self.is_logged_in() && !spec.is_some_and(|spec| spec.is_allowed_before_login) {
            return Err(NO_AUTH);
        }
        let Some(spec) = spec else {
            self.client.lacks(&[name]);
            return Err(unknown_command(name));
        };
        if self.client.is_at_sentinel_port && !spec.is_allowed_at_sentinel {
            return Err(only_for_master(&format!("unknown command '{}'", spec.name)));
        }
        spec.check_arity(arguments)?;
        if self.only_subscribes() && matches!(spec.while_subscribed, WhileSubscribed::Refused) {
            let message = format!(
                "Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in \
                 this context",
                spec.name
            );
            return Err(Error::new(Code::Err, message));
        }
        Ok(spec)
    }

    /// The hashes in a command for which this node has to ask the others, if there are any.
    #[inline]
    fn scripts_to_fetch(&self, spec: &Spec, arguments: &[Bytes]) -> Option<Vec<String>> {
        let pick = spec.script_hashes?;
        let hashes = self.client.scripts().to_fetch(pick(arguments), &self.misses);
        (!hashes.is_empty()).then_some(hashes)
    }

    /// Carries out a command that changes how the next ones are taken. Its errors don't break a transaction.
    fn control(
        &mut self,
        spec: &Spec,
        control: Control,
        arguments: &[Bytes],
        bytes: usize,
    ) -> Result<Step, Error> {
        match control {
            Control::Multi => self.begin_multi(),
            Control::Exec => self.execute(),
            Control::Discard => self.discard(),
            Control::Watch => self.watch(arguments, bytes),
            Control::ChangeSubscriptions(parse) => {
                let change = parse(&mut Arguments::new(spec, Database::default(), arguments, Bytes::new()))?;
                if self.client.is_at_sentinel_port && change.topics.iter().any(keyspace::is_topic) {
                    return Err(only_for_master("no keyspace notifications"));
                }
                Ok(self.await_first(Awaited::Change(change, bytes)))
            }
            Control::Reset if self.is_subscribed() => Ok(self.await_first(Awaited::Reset)),
            Control::Reset => Ok(self.reset()),
            Control::Quit if self.is_subscribed() => Ok(self.await_first(Awaited::Quit)),
            Control::Quit => Ok(Step::Last(Reply::OK)),
        }
    }

    /// What a command asks of the pipeline. One that runs at once is done afterwards.
    fn task(&mut self, spec: &Spec, arguments: &[Bytes], text: Bytes) -> Task {
        let task = match spec.runs {
            Runs::OnKeys(parse) => self
                .database()
                .and_then(|database| parse(&mut Arguments::new(spec, database, arguments, text)))
                .map(Task::Command),
            Runs::Script(eval) => self
                .database()
                .and_then(|database| self.client.scripts().command(eval, database, arguments))
                .map(Task::Command),
            Runs::Query(parse) => self.query(spec, parse, arguments),
            Runs::Publish => self.message(arguments).map(Task::Publish),
            Runs::AtOnce(answer) => answer(self, arguments).map(Task::Done),
            Runs::Control(_) => unreachable!("a command that controls the session is never queued"),
        };
        task.unwrap_or_else(|error| self.failed(spec, arguments, error))
    }

    #[cold]
    fn failed(&self, spec: &Spec, arguments: &[Bytes], error: Error) -> Task {
        if let (Some(Unsupported::Subcommand), Some(subcommand)) = (error.unsupported(), arguments.first()) {
            self.client.lacks(&[spec.name.as_bytes(), subcommand]);
        }
        Task::Done(Reply::Error(error))
    }

    fn query(&mut self, spec: &Spec, parse: Parse<Query>, arguments: &[Bytes]) -> Result<Task, Error> {
        let database = self.database.unwrap_or_default();
        let query = match parse(&mut Arguments::new(spec, database, arguments, Bytes::new())) {
            Ok(Query::Info(sections)) if !sections.counts_keys() || self.client.is_at_sentinel_port => {
                return Ok(Task::Done(info::reply(&sections, &self.client, None)));
            }
            // These need no ring. Clients send `INFO` to learn whether the node is ready.
            Ok(query @ (Query::Info(_) | Query::Time)) => query,
            // Waiting for the ring would not help.
            Err(error) if error.unsupported() == Some(Unsupported::Subcommand) => return Err(error),
            parsed => self.database().and(parsed)?,
        };
        Ok(Task::List(Listing { name: spec.name, query: Box::new(query) }))
    }

    /// The message of a `PUBLISH`, if the user may send it.
    fn message(&mut self, arguments: &[Bytes]) -> Result<Message, Error> {
        let [channel, payload] = arguments else { return Err(SYNTAX) };
        self.check_ring()?;
        let channels = self.access.as_ref().ok_or(NO_AUTH)?.channels(Level::Write);
        let channels = channels.map_err(|status| Error::new(Code::NoAuth, status.message()))?;
        channels.message(channel, payload)
    }

    pub(super) fn check_ring(&mut self) -> Result<(), Error> {
        if !self.has_ring {
            let layout = self.client.store.ring.layout();
            layout.map_err(|why| Error::new(Code::Loading, format!("{why}; nothing was done")))?;
            self.has_ring = true;
        }
        Ok(())
    }

    /// The selected database. Fails if this connection can't use any keys now.
    fn database(&mut self) -> Result<Database, Error> {
        self.check_ring()?;
        self.database.ok_or_else(|| {
            Error::fixed(
                Code::Err,
                "the last SELECT has failed: choose a database from 0 to 15; nothing was done",
            )
        })
    }
}

/// The error for what a client has tried at a port that is only a Sentinel.
#[cold]
fn only_for_master(what: &str) -> Error {
    let message = format!(
        "{what}: this port is only a Sentinel. Turn on the client's mode for Sentinel, or use the node's own port"
    );
    Error::new(Code::Err, message)
}

/// The access of a client that has sent no token, if it needs none.
fn without_token(client: &Client) -> Option<Access> {
    let access = client.login.as_ref().map_or(Some(Access::FULL), |login| login(None).ok());
    access.map(|access| access.at(client.address))
}
