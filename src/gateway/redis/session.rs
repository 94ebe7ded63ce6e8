//! What a connection is like: its user, its database, the version of the protocol, and an open transaction. It carries
//! out the commands that concern only the connection or this node.

mod multi;

use super::clients::Facts;
use super::info::{self, Info, LIKE_REDIS};
use super::listing::Listing;
use super::subscriber::Change;
use super::{Client, names, slowlog};
use crate::core::record::database::Database;
use crate::core::request::quorum::majority;
use crate::core::ring::token::Segment;
use crate::core::ring::users::Level;
use crate::location::access::Access;
use crate::wire::bearer::BearerToken;
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use thrifty_redis::action::Watched;
use thrifty_redis::commands::{Command, Known, SYNTAX, check_count, wrong_number};
use thrifty_redis::error::{Code, Error, Unsupported};
use thrifty_redis::number::integer;
use thrifty_redis::pipeline;
use thrifty_redis::pubsub::channels::Channels;
use thrifty_redis::pubsub::keyspace;
use thrifty_redis::reply::{Reply, Version};
use tokio::time::Instant;

/// The longest name of a connection or of its library, and the longest version of that.
const MAX_NAME_BYTES: usize = 256;

const TOO_LARGE: &str = "the commands of a MULTI have at most 32 MiB, and each counts 1 KiB more than its size: send \
    fewer at once, or a pipeline without MULTI; nothing was done";

/// What follows from a command.
pub(super) enum Step {
    One(Task),
    /// The commands between `MULTI` and `EXEC`, each with the memory that it takes, and the keys that are watched.
    All(Vec<(Task, usize)>, Vec<(Bytes, Watched)>),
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
    /// The scripts that it has asked the other nodes for since its commands have arrived.
    pub(super) sought: Vec<String>,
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
}

/// The commands since `MULTI`.
#[derive(Default)]
struct Transaction {
    commands: Vec<Queued>,
    /// The memory for them.
    bytes: usize,
    /// Whether one was invalid. Then none is carried out.
    is_broken: bool,
    /// Whether it has exceeded the memory of the connection. It is broken then.
    is_too_large: bool,
    /// Whether it follows a refused `WATCH`. Then it is not carried out, because it could overwrite another change.
    is_watched: bool,
    /// Whether one is `TIME`.
    has_time: bool,
    watched: Vec<(Bytes, Watched)>,
}

/// A command after `MULTI`. It is read at `EXEC`, because those before it may select a database or load a script.
pub(super) struct Queued {
    /// Set if it is a command for keys.
    known: Option<&'static Known>,
    name: &'static str,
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
            sought: Vec::new(),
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
    pub(super) fn resume(&mut self, Queued { name, known, arguments, text, bytes }: Queued) -> (Step, usize) {
        (Step::One(self.task(name, known, &arguments, text)), bytes)
    }

    /// Whether the client could not tell most replies from its messages.
    fn only_subscribes(&self) -> bool {
        self.subscriptions != (0, 0) && self.version == Version::Two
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

    /// Whether the client has said who it is, or need not.
    pub(super) fn is_known(&self) -> bool {
        self.access.is_some()
    }

    /// Refuses the next command. A transaction without it must not be carried out, so its memory is free again.
    /// Otherwise even `EXEC` and `QUIT` might find none.
    pub(super) fn refuse(&mut self, name: &[u8], why: Error) -> Step {
        self.watch_refused |= name.eq_ignore_ascii_case(b"watch") && self.transaction.is_none();
        // For the client, the transaction ends here whatever the reply is.
        if name.eq_ignore_ascii_case(b"exec") || name.eq_ignore_ascii_case(b"discard") {
            self.transaction = None;
        }
        if let Some(transaction) = &mut self.transaction {
            let is_too_large = transaction.is_too_large;
            *transaction = Transaction { is_broken: true, is_too_large, ..Transaction::default() };
        }
        Step::reply(Reply::Error(why))
    }

    /// Gives up a transaction that leaves no room for a next command of this size, because waiting would not help.
    /// Returns the error for that.
    pub(super) fn make_room_for(&mut self, bytes: usize) -> Option<Error> {
        let is_full = self.queued_bytes() + bytes > self.client.budget.most();
        let transaction = self.transaction.as_mut().filter(|it| is_full && it.bytes > 0)?;
        *transaction = Transaction { is_broken: true, is_too_large: true, ..Transaction::default() };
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
        let (name, known) = match self.check(name, arguments) {
            Ok(checked) => checked,
            Err(why) => return self.refuse(name, why),
        };
        self.last_command = name;
        let error = |why| Step::reply(Reply::Error(why));
        let queued = |text| Queued { name, known, arguments: arguments.into(), text, bytes };
        if known.is_none() {
            let mut unknown = self.client.scripts().unknown(name, arguments);
            unknown.retain(|hash| !self.sought.contains(hash));
            if !unknown.is_empty() && self.transaction.is_none() {
                return self.await_first(Awaited::Scripts(unknown, Some(queued(text))));
            }
            self.awaited = (!unknown.is_empty()).then(|| Box::new(Awaited::Scripts(unknown, None)));
        }
        let only_subscribes = self.only_subscribes();
        match (name, &mut self.transaction) {
            ("quit", _) if self.subscriptions != (0, 0) => self.await_first(Awaited::Quit),
            ("quit", _) => Step::Last(Reply::OK),
            ("reset", _) if self.subscriptions != (0, 0) => self.await_first(Awaited::Reset),
            ("subscribe" | "psubscribe" | "unsubscribe" | "punsubscribe", None) => {
                match Change::read(name, arguments) {
                    Ok(change) => self.await_first(Awaited::Change(change, bytes)),
                    Err(why) => error(why),
                }
            }
            ("subscribe" | "psubscribe" | "unsubscribe" | "punsubscribe", Some(_)) => self.refuse(
                b"",
                Error::new(Code::Err, format!("{name} can't be part of a MULTI: send it by itself"))
                    .because(Unsupported::SubscriptionInMulti),
            ),
            ("ping", _) if only_subscribes && arguments.len() <= 1 => {
                let text = arguments.first().cloned().unwrap_or_default();
                Step::reply(Reply::List(vec![Reply::text("pong"), Reply::Text(text)]))
            }
            ("reset", _) => self.reset(),
            ("multi", None) => {
                // As in Redis, the watch ends with this transaction, and an `UNWATCH` inside it comes too late.
                let is_watched = std::mem::take(&mut self.watch_refused);
                let (watched, bytes) = std::mem::take(&mut self.watched);
                self.transaction = Some(Transaction { is_watched, watched, bytes, ..Transaction::default() });
                Step::reply(Reply::OK)
            }
            ("multi", Some(_)) => error(Error::fixed(Code::Err, "MULTI calls can not be nested")),
            ("exec", transaction) => transaction
                .take()
                .map_or_else(|| error(Error::fixed(Code::Err, "EXEC without MULTI")), |it| self.execute(it)),
            ("discard", transaction) => transaction.take().map_or_else(
                || error(Error::fixed(Code::Err, "DISCARD without MULTI")),
                |_| Step::reply(Reply::OK),
            ),
            ("watch", None) => {
                let watch = self.watch(arguments, bytes);
                self.watch_refused |= watch.is_err();
                watch.map_or_else(error, |command| Step::One(Task::Command(command)))
            }
            ("watch", Some(_)) => error(Error::fixed(Code::Err, "WATCH inside MULTI is not allowed")),
            // phpredis raises this error, but it takes one of `EXEC` for a list, and waits for its items.
            (_, Some(Transaction { is_watched: true, .. })) => error(WATCHED),
            (_, Some(transaction)) => {
                if !transaction.is_broken {
                    if name == "time" && !std::mem::replace(&mut transaction.has_time, true) {
                        self.awaited = Some(Box::new(Awaited::Time));
                    }
                    transaction.commands.push(queued(text));
                    transaction.bytes += bytes;
                }
                Step::reply(Reply::Word("QUEUED".into()))
            }
            ("time", None) => Step::One(Task::List(Listing::Time)),
            (_, None) => Step::One(self.task(name, known, arguments, text)),
        }
    }

    /// Checks that a command exists, can have these arguments, and may be used. If not, it breaks a transaction.
    fn check(
        &self,
        name: &[u8],
        arguments: &[Bytes],
    ) -> Result<(&'static str, Option<&'static Known>), Error> {
        let found = names::find(name);
        if !self.is_known() && !matches!(found, Some(("hello" | "auth" | "reset" | "quit", ..))) {
            return Err(NO_AUTH);
        }
        let Some((name, count, known)) = found else {
            self.client.lacks(&[name]);
            return Err(names::unknown(&names::shown(name)));
        };
        check_count(name, count, arguments)?;
        if self.only_subscribes()
            && !name.ends_with("subscribe")
            && !matches!(name, "ping" | "quit" | "reset")
        {
            return Err(Error::new(
                Code::Err,
                format!(
                    "Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed \
                 in this context"
                ),
            ));
        }
        Ok((name, known))
    }

    fn execute(&mut self, transaction: Transaction) -> Step {
        let first = match self.plan(&transaction) {
            Ok(first) => first,
            Err(why) => return Step::reply(Reply::Error(why)),
        };
        let mut tasks = Vec::with_capacity(transaction.commands.len());
        for (position, command) in transaction.commands.into_iter().enumerate() {
            let task = match self.task(command.name, command.known, &command.arguments, command.text) {
                Task::List(listing) if first.contains(&position) => Task::ListFirst(listing),
                other => other,
            };
            tasks.push((task, command.bytes));
        }
        Step::All(tasks, transaction.watched)
    }

    fn watch(&mut self, keys: &[Bytes], bytes: usize) -> Result<Command, Error> {
        let (command, mut watched) = Command::watch(self.database()?, keys)?;
        self.watched.0.append(&mut watched);
        self.watched.1 += bytes;
        Ok(command)
    }

    /// What a command asks for. Those that concern only the connection are carried out at once.
    fn task(&mut self, name: &str, known: Option<&Known>, arguments: &[Bytes], text: Bytes) -> Task {
        let database = self.database();
        let task = if let Some(known) = known {
            database.and_then(|database| known.command(database, arguments, text)).map(Task::Command)
        } else if name.starts_with("eval") {
            database.and_then(|it| self.client.scripts().command(name, it, arguments)).map(Task::Command)
        } else if let ("publish", [channel, payload]) = (name, arguments) {
            self.check_ring().and_then(|()| self.channels()?.message(channel, payload)).map(Task::Publish)
        } else if let Some(listing) = Listing::read(name, self.database.unwrap_or_default(), arguments) {
            match listing {
                // Clients send it to learn whether the node is ready.
                Ok(info @ Listing::Info(_)) => Ok(Task::List(info)),
                other => database.and(other).map(Task::List),
            }
        } else {
            self.reply(name, arguments).map(Task::Done)
        };
        task.unwrap_or_else(|why| Task::Done(Reply::Error(why)))
    }

    /// The channels on which the user may publish.
    fn channels(&self) -> Result<Channels, Error> {
        let channels = self.access.as_ref().ok_or(NO_AUTH)?.channels(Level::Write);
        channels.map_err(|status| Error::new(Code::NoAuth, status.message()))
    }

    pub(super) fn check_ring(&mut self) -> Result<(), Error> {
        self.has_ring = self.has_ring || self.client.store.ring.location().layout().is_some();
        if !self.has_ring {
            // Clients wait a little after this word.
            return Err(Error::fixed(Code::Loading, "this node is not yet part of a ring; nothing was done"));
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

    fn reply(&mut self, name: &str, arguments: &[Bytes]) -> Result<Reply, Error> {
        Ok(match (name, arguments) {
            ("ping", []) => Reply::Word("PONG".into()),
            ("ping" | "echo", [text]) => Reply::Text(text.clone()),
            ("hello", arguments) => self.hello(arguments)?,
            ("auth", [bearer]) => self.log_in(b"", bearer)?,
            ("auth", [user, bearer]) => self.log_in(user, bearer)?,
            ("select", [index]) => {
                self.database = Database::new(integer(index)?);
                self.database
                    .ok_or(Error::fixed(Code::Err, "DB index is out of range: there are 0 to 15"))?;
                Reply::OK
            }
            ("unwatch", []) => {
                (self.watch_refused, self.watched) = Default::default();
                Reply::OK
            }
            ("client", [command, arguments @ ..]) => self.client_command(command, arguments)?,
            ("slowlog", [command, arguments @ ..]) => {
                let access = self.access.as_ref().ok_or(NO_AUTH)?;
                slowlog::reply(&self.client.store.requests.traffic, command, arguments, access)?
            }
            ("command", arguments) => names::about(&self.client, arguments)?,
            ("script", [command] | [command, _]) if command.eq_ignore_ascii_case(b"flush") => {
                self.client.store.redis.scripts.forget_all();
                let may_write = self.access.as_ref().is_some_and(|it| it.check_some(Level::Write).is_ok());
                self.awaited = may_write.then(|| Box::new(Awaited::Flush)).or(self.awaited.take());
                Reply::OK
            }
            ("script", [command, arguments @ ..]) => {
                let reply = self.client.scripts().manage(command, arguments);
                reply.ok_or_else(|| self.client.lacks_subcommand(name, command))??
            }
            ("pubsub" | "sentinel", [command, ..]) => {
                return Err(self.client.lacks_subcommand(name, command));
            }
            ("role", []) => {
                Reply::List(vec![Reply::text("master"), Reply::Integer(0), Reply::List(Vec::new())])
            }
            ("config", [get, names @ ..]) if get.eq_ignore_ascii_case(b"get") => {
                info::settings(&self.client, names)?
            }
            ("config", [set, setting, flags])
                if set.eq_ignore_ascii_case(b"set")
                    && setting.eq_ignore_ascii_case(b"notify-keyspace-events") =>
            {
                keyspace::check_setting(flags)?;
                Reply::OK
            }
            ("config", [command, ..]) => {
                self.client.lacks(&[b"config", command]);
                return Err(Error::fixed(Code::Err, "there are no settings to change here"));
            }
            ("info", sections) => Info::new(sections).reply(&self.client, None),
            ("time", []) => Reply::time(self.client.store.ring.location().ring_time().clock_ms()),
            ("wait", [wanted, timeout]) => self.wait(integer(wanted)?, integer(timeout)?)?,
            _ => return Err(wrong_number(name)),
        })
    }

    fn hello(&mut self, arguments: &[Bytes]) -> Result<Reply, Error> {
        let (version, mut options) = match arguments {
            [] => (self.version, arguments),
            [version, options @ ..] => match &version[..] {
                b"2" => (Version::Two, options),
                b"3" => (Version::Three, options),
                _ => return Err(Error::fixed(Code::NoProto, "unsupported protocol version")),
            },
        };
        while let [option, rest @ ..] = options {
            options = match (option.to_ascii_lowercase().as_slice(), rest) {
                (b"auth", [user, bearer, rest @ ..]) => {
                    self.log_in(user, bearer)?;
                    rest
                }
                (b"setname", [name, rest @ ..]) => {
                    self.set_name(name)?;
                    rest
                }
                _ => return Err(Error::fixed(Code::Err, "Syntax error in HELLO")),
            };
        }
        if !self.is_known() {
            return Err(NO_AUTH);
        }
        self.version = version;
        let about = [
            ("server", Reply::text("thrifty")),
            ("version", Reply::text(LIKE_REDIS)),
            ("proto", Reply::Integer(if version == Version::Two { 2 } else { 3 })),
            ("id", Reply::Integer(self.id)),
            ("mode", Reply::text("standalone")),
            ("role", Reply::text("master")),
            ("modules", Reply::List(Vec::new())),
        ];
        Ok(Reply::Map(about.map(|(name, value)| (Reply::text(name), value)).into()))
    }

    /// Takes in the token of a user. Its name is part of the token, so clients that send no name can leave it out.
    fn log_in(&mut self, user: &[u8], bearer: &[u8]) -> Result<Reply, Error> {
        let location = self.client.store.ring.location();
        let has_passwords = location.certificate().is_some() || Access::gates_need_tokens(location);
        let Some(login) = self.client.login.as_ref().filter(|_| has_passwords) else {
            return match user {
                // Redis accepts any password for a user that needs none.
                b"default" => Ok(Reply::OK),
                _ => Err(Error::fixed(
                    Code::Err,
                    "AUTH called without any password configured: without TLS, a ring has no users",
                )),
            };
        };
        if self.subscriptions != (0, 0) {
            return Err(Error::fixed(Code::Err, "a subscriber can't change its user: unsubscribe first"));
        }
        let bearer = std::str::from_utf8(bearer).ok().and_then(BearerToken::parse);
        let bearer = bearer.filter(|bearer| [b"", &b"default"[..], bearer.user.as_bytes()].contains(&user));
        let bearer =
            bearer.ok_or(Error::fixed(Code::WrongPass, "the password must be the token of this user"))?;
        let access = login(Some(bearer)).map_err(|status| {
            // Clients give up after `WRONGPASS`, but a node that is starting can't know that.
            let code =
                if status.code() == tonic::Code::Unavailable { Code::Loading } else { Code::WrongPass };
            Error::new(code, status.message())
        })?;
        self.access = Some(access.at(self.client.address));
        self.new_access.clone_from(&self.access);
        Ok(Reply::OK)
    }

    fn set_name(&mut self, name: &[u8]) -> Result<Reply, Error> {
        if !is_one_word(name) {
            return Err(Error::fixed(
                Code::Err,
                "Client names cannot contain spaces, newlines or special characters.",
            ));
        }
        self.name = Bytes::copy_from_slice(name);
        Ok(Reply::OK)
    }

    /// Carries out `CLIENT SETINFO`. As in Redis, `RESET` doesn't undo it.
    fn set_info(&self, field: &[u8], value: &[u8]) -> Result<Reply, Error> {
        let mut facts = self.facts.lock();
        let field = names::shown(field);
        let place = match &*field {
            "lib-name" => &mut facts.library,
            "lib-ver" => &mut facts.library_version,
            _ => return Err(Error::new(Code::Err, format!("Unrecognized option '{field}'"))),
        };
        if !is_one_word(value) {
            return Err(Error::new(
                Code::Err,
                format!("{field} cannot contain spaces, newlines or special characters."),
            ));
        }
        *place = String::from_utf8_lossy(value).into_owned();
        Ok(Reply::OK)
    }

    fn client_command(&mut self, command: &[u8], arguments: &[Bytes]) -> Result<Reply, Error> {
        Ok(match (command.to_ascii_lowercase().as_slice(), arguments) {
            (b"id", []) => Reply::Integer(self.id),
            (b"getname", []) if self.name.is_empty() => Reply::Null,
            (b"getname", []) => Reply::Text(self.name.clone()),
            (b"setname", [name]) => self.set_name(name)?,
            (b"info", []) => {
                self.last_command = "client|info";
                self.show();
                Reply::text(self.facts.lock().line())
            }
            (b"list", arguments) => {
                self.last_command = "client|list";
                self.show();
                self.client.memory.clients.list(arguments, self.access.as_ref().ok_or(NO_AUTH)?)?
            }
            (b"setinfo", [field, value]) => self.set_info(field, value)?,
            // A node evicts neither clients nor keys to get memory.
            (b"no-evict" | b"no-touch", [switch]) => match &*switch.to_ascii_lowercase() {
                b"on" | b"off" => Reply::OK,
                _ => return Err(SYNTAX),
            },
            (b"tracking" | b"caching", _) => {
                self.client.lacks(&[b"client", command]);
                return Err(Error::fixed(
                    Code::Err,
                    "CLIENT TRACKING is not supported: turn off the client's own cache",
                ));
            }
            _ => return Err(self.client.lacks_subcommand("client", command)),
        })
    }

    /// Answers `WAIT` at once, with the number of owners besides the coordinator that have each acknowledged write.
    fn wait(&self, wanted: i64, timeout_ms: i64) -> Result<Reply, Error> {
        if timeout_ms < 0 {
            return Err(Error::fixed(Code::Err, "timeout is negative"));
        }
        let layout = self.client.store.ring.location().layout();
        let owners = layout.map_or(0, |layout| layout.current_owners(Segment(0)).count());
        let confirmed = majority(owners).saturating_sub(1) as i64;
        // Without a timeout, Redis replies only on success. So callers need not look at the number.
        if timeout_ms == 0 && wanted > confirmed {
            return Err(Error::new(
                Code::Err,
                format!(
                    "a write is acknowledged when a majority of its owners has it, so WAIT can confirm {confirmed} \
                 replicas and not {wanted}: ask for fewer, or give a timeout and check the reply"
                ),
            ));
        }
        Ok(Reply::Integer(confirmed))
    }
}

/// Whether this can be a field of `CLIENT LIST`. A space or a line break would begin another field or client there.
fn is_one_word(text: &[u8]) -> bool {
    text.len() <= MAX_NAME_BYTES && text.iter().all(u8::is_ascii_graphic)
}

/// The access of a client that has sent no token, if it needs none.
fn without_token(client: &Client) -> Option<Access> {
    let access = client.login.as_ref().map_or(Some(Access::FULL), |login| login(None).ok());
    access.map(|access| access.at(client.address))
}

pub(super) const NO_AUTH: Error = Error::fixed(
    Code::NoAuth,
    "Authentication required: the password is the token of a user; nothing was done",
);

const WATCHED: Error = Error::fixed(
    Code::ExecAbort,
    "Transaction discarded because the WATCH before it was refused; nothing was done",
);
