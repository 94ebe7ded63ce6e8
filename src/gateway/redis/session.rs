//! What a connection is like: its user, the version of the protocol, and an open transaction. It carries out the
//! commands that concern only the connection or this node.

use super::action::Watched;
use super::commands::{COMMANDS, Command, Known, number, wrong_number};
use super::listing::Listing;
use super::pattern::Pattern;
use super::resp::{Reply, Version};
use super::{Client, Login};
use crate::core::request::quorum::majority;
use crate::core::ring::token::Segment;
use crate::location::access::Access;
use crate::store::requests::failures::NO_TRANSACTIONS;
use crate::wire::token::Token;
use bytes::Bytes;
use std::sync::atomic::{AtomicI64, Ordering};

/// The version of Redis whose commands these are. Some clients only work with a recent one.
const LIKE_REDIS: &str = "7.2.0";

/// The longest name of a connection.
const MAX_NAME_BYTES: usize = 256;

/// So much of the name of a command is looked at.
const MAX_COMMAND_NAME_BYTES: usize = 64;

const TOO_LARGE: &str = "the commands of a MULTI have at most 32 MiB, and each counts 1 KiB more than its size: send \
    fewer at once, or a pipeline without MULTI; nothing was done";

/// The id of the next connection.
static NEXT_ID: AtomicI64 = AtomicI64::new(1);

/// What follows from a command.
pub(super) enum Step {
    One(Task),
    /// The commands between `MULTI` and `EXEC`, each with the memory that it takes, and the keys that are watched.
    All(Vec<(Task, usize)>, Vec<(Bytes, Watched)>),
    /// The connection ends after this reply.
    Last(Reply),
}

impl Step {
    fn reply(reply: Reply) -> Self {
        Step::One(Task::Done(reply))
    }
}

pub(super) enum Task {
    Command(Command),
    List(Listing),
    /// It concerned no key.
    Done(Reply),
}

/// See the module's documentation.
pub(super) struct Session {
    client: Client,
    id: i64,
    name: Bytes,
    pub(super) version: Version,
    /// `None` until the client has said who it is.
    access: Option<Access>,
    /// The same, until the connection has taken it for the commands that follow.
    pub(super) new_access: Option<Access>,
    /// Whether this node was seen in a ring.
    has_ring: bool,
    /// Whether the client has asked for another database than 0. Then it must not use the keys of that one.
    is_elsewhere: bool,
    /// Whether a `WATCH` was refused that would apply to the next transaction. Some clients ignore that error.
    watch_refused: bool,
    /// The keys for which the next transaction has conditions, and the memory for them.
    watched: (Vec<(Bytes, Watched)>, usize),
    transaction: Option<Transaction>,
}

/// The commands since `MULTI`.
#[derive(Default)]
struct Transaction {
    tasks: Vec<(Task, usize)>,
    /// The memory for them.
    bytes: usize,
    /// Whether one was invalid. Then none is carried out.
    is_broken: bool,
    /// Whether it has exceeded the memory of the connection. It is broken then.
    is_too_large: bool,
    /// Whether it follows a refused `WATCH`. Then it is not carried out, because it could overwrite another change.
    is_watched: bool,
    watched: Vec<(Bytes, Watched)>,
}

impl Session {
    pub(super) fn new(client: Client) -> Self {
        let access = without_token(client.login.as_ref());
        let (id, version) = (NEXT_ID.fetch_add(1, Ordering::Relaxed), Version::default());
        Session {
            client,
            id,
            name: Bytes::new(),
            version,
            new_access: access.clone(),
            access,
            has_ring: false,
            is_elsewhere: false,
            watch_refused: false,
            watched: Default::default(),
            transaction: None,
        }
    }

    /// Whether the client has said who it is, or need not.
    pub(super) fn is_known(&self) -> bool {
        self.access.is_some()
    }

    /// Refuses the next command, which is too large or for which there is no memory. A transaction without it must not
    /// be carried out, so its memory is free again. Otherwise even `EXEC` and `QUIT` might find none.
    pub(super) fn refuse(&mut self, name: &[u8], why: String) -> Step {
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
    pub(super) fn make_room_for(&mut self, bytes: usize) -> Option<&'static str> {
        let is_full = self.queued_bytes() + bytes > self.client.budget.most();
        let transaction = self.transaction.as_mut().filter(|it| is_full && it.bytes > 0)?;
        *transaction = Transaction { is_broken: true, is_too_large: true, ..Transaction::default() };
        Some(TOO_LARGE)
    }

    /// The memory for the watched keys, and for the commands since `MULTI`.
    pub(super) fn queued_bytes(&self) -> usize {
        self.watched.1 + self.transaction.as_ref().map_or(0, |transaction| transaction.bytes)
    }

    /// Takes the next command. `text` is all of it, and it takes `bytes` of memory.
    pub(super) fn take(&mut self, name: &[u8], arguments: &[Bytes], text: Bytes, bytes: usize) -> Step {
        let mut lower = [0; MAX_COMMAND_NAME_BYTES];
        let lower = &mut lower[..name.len().min(MAX_COMMAND_NAME_BYTES)];
        lower.iter_mut().zip(name).for_each(|(to, from)| *to = from.to_ascii_lowercase());
        let name = &*String::from_utf8_lossy(lower);
        match (name, self.transaction.take()) {
            ("quit", _) => return Step::Last(Reply::OK),
            // Not null, which means that a key has changed: clients would try again for ever.
            ("exec", Some(Transaction { is_watched: true, .. })) => {
                return Step::reply(Reply::Error(WATCHED.into()));
            }
            ("exec", Some(Transaction { is_too_large: true, .. })) => {
                return Step::reply(Reply::Error(format!("EXECABORT {TOO_LARGE}")));
            }
            ("exec", Some(Transaction { is_broken: true, .. })) => {
                let why = "EXECABORT Transaction discarded because of previous errors; nothing was done";
                return Step::reply(Reply::Error(why.into()));
            }
            ("exec", Some(Transaction { tasks, watched, .. })) => {
                if !watched.is_empty() && tasks.iter().any(|(task, _)| matches!(task, Task::List(_))) {
                    return Step::reply(Reply::Error(WATCHED_LISTING.into()));
                }
                return Step::All(tasks, watched);
            }
            ("discard", Some(_)) => return Step::reply(Reply::OK),
            ("exec" | "discard", None) => {
                let why = format!("ERR {} without MULTI", name.to_ascii_uppercase());
                return Step::reply(Reply::Error(why));
            }
            ("multi", Some(transaction)) => {
                self.transaction = Some(transaction);
                return Step::reply(Reply::Error("ERR MULTI calls can not be nested".into()));
            }
            ("watch", Some(transaction)) => {
                self.transaction = Some(transaction);
                return Step::reply(Reply::Error("ERR WATCH inside MULTI is not allowed".into()));
            }
            ("watch", None) => {
                let watch = self.watch(arguments, bytes);
                self.watch_refused |= watch.is_err() && !arguments.is_empty();
                return Step::One(watch.map_or_else(|why| Task::Done(Reply::Error(why)), Task::Command));
            }
            (_, transaction) => self.transaction = transaction,
        }
        // Only a command that doesn't exist or can't have these arguments breaks a transaction.
        let count = arguments.len();
        let is_known = || Known::named(name.as_bytes()).is_some_and(|known| known.takes(count));
        let task = match self.task(name, arguments, text) {
            Err(why) if self.transaction.is_some() && is_known() && self.check_keys().is_ok() => {
                Ok(Task::Done(Reply::Error(why)))
            }
            task => task,
        };
        match (task, &mut self.transaction) {
            // phpredis raises this error, but it takes one of `EXEC` for a list, and waits for its items.
            (Ok(_), Some(Transaction { is_watched: true, .. })) if name != "multi" => {
                Step::reply(Reply::Error(WATCHED.into()))
            }
            (Ok(task), Some(transaction)) if name != "multi" => {
                if !transaction.is_broken {
                    transaction.tasks.push((task, bytes));
                    transaction.bytes += bytes;
                }
                Step::reply(Reply::Word("QUEUED".into()))
            }
            (Ok(task), _) => Step::One(task),
            (Err(why), transaction) => {
                transaction.iter_mut().for_each(|transaction| transaction.is_broken = true);
                Step::reply(Reply::Error(why))
            }
        }
    }

    fn watch(&mut self, keys: &[Bytes], bytes: usize) -> Result<Command, String> {
        self.check_keys()?;
        let (command, mut watched) = Command::watch(keys)?;
        if !self.client.has_transactions() {
            return Err(format!("ERR {NO_TRANSACTIONS}"));
        }
        self.watched.0.append(&mut watched);
        self.watched.1 += bytes;
        Ok(command)
    }

    /// What a command asks for. Those that concern only the connection are carried out at once.
    fn task(&mut self, name: &str, arguments: &[Bytes], text: Bytes) -> Result<Task, String> {
        if let Some(known) = Known::named(name.as_bytes()) {
            self.check_keys()?;
            return known.command(arguments, text).map(Task::Command);
        }
        if ["eval", "evalsha", "eval_ro", "evalsha_ro"].contains(&name) {
            self.check_keys()?;
            return self.client.memory.scripts.command(name, arguments).map(Task::Command);
        }
        match Listing::read(name, arguments) {
            Some(listing) => self.check_keys().and(listing).map(Task::List),
            None => self.reply(name, arguments).map(Task::Done),
        }
    }

    /// Fails if this connection can't use any keys now.
    fn check_keys(&mut self) -> Result<(), String> {
        if !self.is_known() {
            return Err(NO_AUTH.into());
        }
        if self.is_elsewhere {
            return Err("ERR there is only database 0: SELECT 0 to use it; nothing was done".into());
        }
        self.has_ring = self.has_ring || self.client.store.ring.location().layout().is_some();
        // Clients wait a little after this word.
        let loading = "LOADING this node is not yet part of a ring; nothing was done";
        if self.has_ring { Ok(()) } else { Err(loading.into()) }
    }

    fn reply(&mut self, name: &str, arguments: &[Bytes]) -> Result<Reply, String> {
        if !self.is_known() && !["hello", "auth", "reset"].contains(&name) {
            return Err(NO_AUTH.into());
        }
        Ok(match (name, arguments) {
            ("ping", []) => Reply::Word("PONG".into()),
            ("ping" | "echo", [text]) => Reply::Text(text.clone()),
            ("hello", arguments) => self.hello(arguments)?,
            ("auth", [token]) => self.log_in(b"", token)?,
            ("auth", [user, token]) => self.log_in(user, token)?,
            ("reset", []) => {
                let id = self.id;
                *self = Session { id, ..Session::new(self.client.clone()) };
                Reply::Word("RESET".into())
            }
            ("select", [index]) => {
                self.is_elsewhere = number(index)? != 0;
                if self.is_elsewhere {
                    return Err("ERR DB index is out of range: there is only database 0".into());
                }
                Reply::OK
            }
            ("multi", []) => {
                // As in Redis, the watch ends with this transaction, and an `UNWATCH` inside it comes too late.
                let is_watched = std::mem::take(&mut self.watch_refused);
                let (watched, bytes) = std::mem::take(&mut self.watched);
                self.transaction = Some(Transaction { is_watched, watched, bytes, ..Transaction::default() });
                Reply::OK
            }
            ("unwatch", []) => {
                (self.watch_refused, self.watched) = Default::default();
                Reply::OK
            }
            ("client", [command, arguments @ ..]) => self.client_command(command, arguments)?,
            ("command", arguments) => about_commands(arguments)?,
            ("script", arguments) => self.client.memory.scripts.manage(arguments)?,
            ("config", [get, names @ ..]) if get.eq_ignore_ascii_case(b"get") => settings(names),
            ("config", _) => return Err("ERR there are no settings to change here".into()),
            ("info", _) => Reply::text(info(self.client.store.ring.location().layout().is_none())),
            ("time", []) => {
                let now_ms = self.client.store.ring.location().ring_time().now_ms;
                let parts = [now_ms / 1_000, now_ms % 1_000 * 1_000];
                Reply::List(parts.map(|part| Reply::text(part.to_string())).into())
            }
            ("wait", [_, _]) => Reply::Integer(self.copies_beside_the_first()),
            (known, _) if CONNECTION_COMMANDS.contains(&known) => return Err(wrong_number(known)),
            (unknown, _) => {
                return Err(format!(
                    "ERR unknown command '{unknown}': docs/redis.md lists those for strings, numbers, expiry, scripts and transactions"
                ));
            }
        })
    }

    fn hello(&mut self, arguments: &[Bytes]) -> Result<Reply, String> {
        let (version, mut options) = match arguments {
            [] => (self.version, arguments),
            [version, options @ ..] => match &version[..] {
                b"2" => (Version::Two, options),
                b"3" => (Version::Three, options),
                _ => return Err("NOPROTO unsupported protocol version".into()),
            },
        };
        while let [option, rest @ ..] = options {
            options = match (option.to_ascii_lowercase().as_slice(), rest) {
                (b"auth", [user, token, rest @ ..]) => {
                    self.log_in(user, token)?;
                    rest
                }
                (b"setname", [name, rest @ ..]) => {
                    self.set_name(name)?;
                    rest
                }
                _ => return Err("ERR Syntax error in HELLO".into()),
            };
        }
        if !self.is_known() {
            return Err(NO_AUTH.into());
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
    fn log_in(&mut self, user: &[u8], token: &[u8]) -> Result<Reply, String> {
        let Some(login) = &self.client.login else {
            return match user {
                // Redis accepts any password for a user that needs none.
                b"default" => Ok(Reply::OK),
                _ => Err("ERR AUTH called without any password configured: without TLS, a ring has no users"
                    .into()),
            };
        };
        let token = std::str::from_utf8(token).ok().and_then(Token::parse);
        let token = token.filter(|token| [b"", &b"default"[..], token.user.as_bytes()].contains(&user));
        let token = token.ok_or("WRONGPASS the password must be the token of this user")?;
        self.access = Some(login(Some(token)).map_err(|status| format!("WRONGPASS {}", status.message()))?);
        self.new_access.clone_from(&self.access);
        Ok(Reply::OK)
    }

    fn set_name(&mut self, name: &[u8]) -> Result<Reply, String> {
        if name.len() > MAX_NAME_BYTES || !name.iter().all(u8::is_ascii_graphic) {
            return Err("ERR Client names cannot contain spaces, newlines or special characters.".into());
        }
        self.name = Bytes::copy_from_slice(name);
        Ok(Reply::OK)
    }

    fn client_command(&mut self, command: &[u8], arguments: &[Bytes]) -> Result<Reply, String> {
        Ok(match (command.to_ascii_lowercase().as_slice(), arguments) {
            (b"id", []) => Reply::Integer(self.id),
            (b"getname", []) if self.name.is_empty() => Reply::Null,
            (b"getname", []) => Reply::Text(self.name.clone()),
            (b"setname", [name]) => self.set_name(name)?,
            (b"info", []) => {
                let (name, resp) = (String::from_utf8_lossy(&self.name), self.version as u8 + 2);
                Reply::text(format!(
                    "id={} name={name} idle=0 db=0 sub=0 psub=0 multi=-1 omem=0 cmd=client|info resp={resp}\n",
                    self.id
                ))
            }
            (b"setinfo", [_, _]) | (b"no-evict" | b"no-touch", [_]) => Reply::OK,
            (b"tracking" | b"caching", _) => {
                return Err("ERR CLIENT TRACKING is not supported: turn off the client's own cache".into());
            }
            (unknown, _) => {
                let unknown = String::from_utf8_lossy(&unknown[..unknown.len().min(64)]);
                return Err(format!(
                    "ERR unknown subcommand '{unknown}' or wrong number of arguments for 'client'"
                ));
            }
        })
    }

    /// How many owners besides the coordinator have each write that was acknowledged, at least.
    fn copies_beside_the_first(&self) -> i64 {
        let layout = self.client.store.ring.location().layout();
        let owners = layout.map_or(0, |layout| layout.current_owners(Segment(0)).count());
        majority(owners).saturating_sub(1) as i64
    }
}

/// The commands that were not recognized because of their arguments.
const CONNECTION_COMMANDS: [&str; 17] = [
    "ping",
    "echo",
    "auth",
    "reset",
    "select",
    "multi",
    "watch",
    "unwatch",
    "client",
    "time",
    "wait",
    "scan",
    "keys",
    "randomkey",
    "dbsize",
    "flushdb",
    "flushall",
];

/// The access of a client that has sent no token, if it needs none.
fn without_token(login: Option<&Login>) -> Option<Access> {
    login.map_or(Some(Access::FULL), |login| login(None).ok())
}

const NO_AUTH: &str = "NOAUTH Authentication required: the password is the token of a user; nothing was done";

const WATCHED: &str =
    "EXECABORT Transaction discarded because the WATCH before it was refused; nothing was done";

const WATCHED_LISTING: &str = "EXECABORT Transaction discarded because it follows a WATCH and has a command \
    for all keys; nothing was done";

fn about_commands(arguments: &[Bytes]) -> Result<Reply, String> {
    let about = |known: &Known| {
        let (first, last, step) = known.keys;
        let flag = Reply::Word(if known.writes { "write" } else { "readonly" }.into());
        Reply::List(vec![
            Reply::text(known.name),
            Reply::Integer(known.arguments),
            Reply::List(vec![flag]),
            Reply::Integer(first),
            Reply::Integer(last),
            Reply::Integer(step),
            // Categories, tips, rules for keys, and subcommands.
            Reply::List(Vec::new()),
            Reply::List(Vec::new()),
            Reply::List(Vec::new()),
            Reply::List(Vec::new()),
        ])
    };
    let all = || Reply::List(COMMANDS.iter().map(about).collect());
    let Some((which, names)) = arguments.split_first() else { return Ok(all()) };
    Ok(match which.to_ascii_lowercase().as_slice() {
        b"count" => Reply::Integer(COMMANDS.len() as i64),
        b"info" if names.is_empty() => all(),
        b"info" => {
            Reply::List(names.iter().map(|name| Known::named(name).map_or(Reply::Null, about)).collect())
        }
        b"docs" => Reply::Map(Vec::new()),
        _ => return Err("ERR unknown subcommand of 'command'".into()),
    })
}

/// The settings for which clients ask when they start.
fn settings(names: &[Bytes]) -> Reply {
    let patterns: Vec<Pattern> = names.iter().map(|name| Pattern::new(&name.to_ascii_lowercase())).collect();
    let known = [
        ("appendonly", "yes"),
        ("databases", "1"),
        ("maxmemory", "0"),
        ("maxmemory-policy", "noeviction"),
        ("save", ""),
    ];
    let wanted =
        known.into_iter().filter(|(name, _)| patterns.iter().any(|pattern| pattern.matches(name.as_bytes())));
    Reply::Map(wanted.map(|(name, value)| (Reply::text(name), Reply::text(value))).collect())
}

/// The lines for which clients look when they connect.
fn info(is_loading: bool) -> String {
    let lines = [
        "# Server",
        &format!("redis_version:{LIKE_REDIS}"),
        "redis_mode:standalone",
        concat!("thrifty_version:", env!("CARGO_PKG_VERSION")),
        "# Memory",
        "maxmemory_policy:noeviction",
        "# Persistence",
        if is_loading { "loading:1" } else { "loading:0" },
        "# Replication",
        "role:master",
        "",
    ];
    lines.join("\r\n")
}
