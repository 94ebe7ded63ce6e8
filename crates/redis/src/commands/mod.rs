//! The table of commands. Each command is declared once, as a [`Spec`] in the file of its family:
//!
//! ```text
//! Spec::writes("append", 3, Stage::Store, |args| args.one(|args| Ok(Action::Append(args.text()?))))
//! Spec::at_once("select", 2, select).in_multi(InMulti::Queued(select_effect))
//! ```
//!
//! The session, the pipeline, scripts, programs and `COMMAND` look a name up once, and then follow its declaration. No
//! other code matches a command's name. A test keeps the manual's list equal to the table.
//!
//! | module | what it has |
//! | --- | --- |
//! | `spec` | what a declaration says, and its constructors. Read it first |
//! | `data` | the families of commands for keys: strings, hashes, sets and so on |
//! | `node` | the other families: the connection, transactions, scripts, pub/sub and so on |
//! | `table` | the list of the families, and the lookup |
//! | `arguments` | what all parsers share |
//! | `context`, `query` | what commands can ask of their node |
//! | `left_out` | the reasons for commands that are missing on purpose |
//!
//! A declaration is enough for a command that combines what exists. A new operation on a value also needs an
//! [`Action`]. A command that needs something new from its node also needs a method of [`Context`], or a [`Query`].

mod arguments;
mod context;
mod data;
mod left_out;
mod node;
mod query;
mod spec;
mod table;

use arguments::NO_SUCH_DATABASE;
pub use arguments::{Arguments, SYNTAX};
pub use context::{Context, Role};
pub(crate) use data::streams::LAST_IDS;
pub(crate) use left_out::left_out;
pub use node::all_keys::Scan;
pub(crate) use node::pubsub::PUBLISH;
pub use node::pubsub::{Change, ChannelsQuery, Direction, TopicKind};
pub use node::scripts::Eval;
pub use node::sentinel::SentinelQuery;
pub(crate) use node::server::TIME;
pub use node::server::{Info, LIKE_REDIS};
pub use query::Query;
pub use spec::{
    Access, Answer, Call, Control, Effect, InMulti, InScript, Keys, Parse, Pick, Runs, Spec, Timeout,
    WhileSubscribed,
};

use super::action::{Action, Watched};
use super::pipeline::Stage;
use super::reply::Reply;
use crate::error::{Code, Error, Unsupported};
use bytes::Bytes;
use thrifty_core::prefetch::boxed;
use thrifty_core::record::database::Database;
use thrifty_core::record::{MAX_KEY_BYTES, RESERVED_KEY, is_reserved};
use thrifty_core::transaction::Usage;

pub const NO_AUTH: Error = Error::fixed(
    Code::NoAuth,
    "Authentication required: the password is the token of a user; nothing was done",
);

/// So much of an unknown name is shown.
const MAX_SHOWN_BYTES: usize = 64;

/// A command for some keys, with valid arguments.
#[derive(Clone, PartialEq, Debug)]
pub struct Command {
    /// What it does with its first key.
    pub first: Box<Part>,
    /// The same for the other keys, in order.
    pub others: Vec<Part>,
    pub reply: Gathered,
    pub stage: Stage,
}

impl Command {
    #[inline]
    pub(super) fn single(first: Part, stage: Stage) -> Self {
        Command { first: boxed(first), others: Vec::new(), reply: Gathered::Single, stage }
    }

    /// A command with any number of keys, which don't depend on each other.
    fn of_many(reply: Gathered, stage: Stage, actions: Vec<(Bytes, Action)>) -> Result<Self, Error> {
        let mut parts = actions.into_iter().map(|(key, action)| Part { key, action, text: Bytes::new() });
        Ok(Command { first: Box::new(parts.next().ok_or(SYNTAX)?), others: parts.collect(), reply, stage })
    }

    /// `WATCH` of these keys, and what it will find for each.
    pub fn watch(database: Database, keys: &[Bytes]) -> Result<(Command, Vec<(Bytes, Watched)>), Error> {
        let watched = keys.iter().map(|key| Ok((stored_key(database, key)?, Watched::default())));
        let watched: Vec<_> = watched.collect::<Result<_, Error>>()?;
        let actions = watched.iter().cloned().map(|(key, it)| (key, Action::Watch(it)));
        Ok((Command::of_many(Gathered::Ok, Stage::Read, actions.collect())?, watched))
    }

    pub fn parts(&self) -> impl Iterator<Item = &Part> + Clone {
        std::iter::once(&*self.first).chain(&self.others)
    }
}

/// What a command does with one of its keys, or with several that depend on each other.
#[derive(Clone, PartialEq, Debug)]
pub struct Part {
    /// As it is stored. If it has several, this is the first, which is in the selected database.
    pub key: Bytes,
    pub action: Action,
    /// The command as the client has sent it. Empty for scripts, and for commands that can have several parts.
    pub text: Bytes,
}

impl Part {
    /// Whether only a transaction can carry it out.
    pub fn needs_transaction(&self) -> bool {
        matches!(&self.action, Action::Across(_))
            || matches!(&self.action, Action::Run(it) if it.declared().nth(1).is_some())
    }

    /// Whether it is a script that [names](super::script::Script::may_publish) `PUBLISH`.
    pub(super) fn may_publish(&self) -> bool {
        matches!(&self.action, Action::Run(script) if script.may_publish())
    }

    /// Its keys, and what it may do with each.
    pub fn keys(&self) -> Vec<(Bytes, Usage)> {
        let usage = Usage { writes: !self.action.only_reads(), needs_value: self.action.needs_value() };
        match &self.action {
            Action::Across(across) => across.keys(),
            Action::Run(script) => script.declared().map(|key| (key.clone(), usage)).collect(),
            _ => vec![(self.key.clone(), usage)],
        }
    }
}

/// How the replies for single keys become one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Gathered {
    /// There is only one.
    #[default]
    Single,
    List,
    Sum,
    /// `OK`, once all are.
    Ok,
}

impl Gathered {
    /// The reply to a command, from those for its keys. Each comes with whether the command writes that key.
    #[inline]
    pub fn gather(self, mut replies: impl ExactSizeIterator<Item = (Reply, bool)>) -> Reply {
        if self == Gathered::Single {
            return replies.next().map(|(reply, _)| reply).unwrap_or_default();
        }
        let (count, mut all, mut sum) = (replies.len(), Vec::new(), 0);
        let (mut failed, mut first_error, mut may_have_changed, mut differ) = (0, None, false, false);
        for (reply, writes) in replies {
            may_have_changed |= writes && !matches!(&reply, Reply::Error(why) if why.code() != Code::Unknown);
            match reply {
                Reply::Error(why) => {
                    differ |= first_error.as_ref().is_some_and(|first: &Error| *first != why);
                    (failed, first_error) = (failed + 1, first_error.or(Some(why)));
                }
                Reply::Integer(number) => sum = number.saturating_add(sum),
                _ if self == Gathered::List => all.push(reply),
                _ => {}
            }
        }
        match (first_error, self) {
            (None, Gathered::Single | Gathered::List) => Reply::List(all),
            (None, Gathered::Sum) => Reply::Integer(sum),
            (None, Gathered::Ok) => Reply::OK,
            (Some(why), _) if failed == count && !differ => Reply::Error(why),
            (Some(why), _) if may_have_changed => {
                let message = format!(
                    "{failed} of {count} keys failed, and others may have changed. For the first one: {why}"
                );
                Reply::Error(why.reworded(Code::Unknown, message))
            }
            // The code stays, because clients look for it.
            (Some(why), _) => {
                let code = if why.code() == Code::Other { Code::Err } else { why.code() };
                let message =
                    format!("{failed} of {count} keys failed, the first because: {}", why.message());
                Reply::Error(why.reworded(code, message))
            }
        }
    }
}

/// The key under which the ring stores a key of a command.
#[inline]
pub(super) fn stored_key(database: Database, key: &Bytes) -> Result<Bytes, Error> {
    let stored = database.stored(key.clone());
    let most = MAX_KEY_BYTES - (stored.len() - key.len());
    if database == Database::default() && is_reserved(key) {
        return Err(Error::new(
            Code::Err,
            format!("keys that begin with {RESERVED_KEY} are reserved: choose another one"),
        ));
    }
    if !(1..=most).contains(&key.len()) {
        let length = key.len();
        return Err(Error::new(
            Code::Err,
            format!("a key of database {database} has 1 to {most} bytes, this one has {length}"),
        )
        .because(Unsupported::KeyLength));
    }
    Ok(stored)
}

/// Whether this is the name of a command, in any case. One that is left out on purpose counts, so that it gets its
/// error.
pub fn is_name(name: &[u8]) -> bool {
    Spec::named(name).is_some() || left_out(&shown(name)).is_some()
}

/// The beginning of an unknown name, in lower case.
pub(crate) fn shown(name: &[u8]) -> String {
    String::from_utf8_lossy(&name[..name.len().min(MAX_SHOWN_BYTES)]).to_ascii_lowercase()
}

pub fn unknown_command(name: &[u8]) -> Error {
    let name = shown(name);
    let why = left_out(&name)
        .unwrap_or_else(|| "thrifty's manual lists those that it has, on the page for Redis".into());
    Error::new(Code::Err, format!("unknown command '{name}': {why}"))
}

pub(crate) fn wrong_number(name: &str) -> Error {
    Error::new(Code::Err, format!("wrong number of arguments for '{name}' command"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::action::{Expiry, If, IfExpiry, Says};
    use thrifty_core::record::ttl::Ttl;

    fn read(text: &str) -> Result<Command, Error> {
        let mut words = text.split(' ').map(|word| Bytes::from(word.to_owned()));
        Spec::named(&words.next().unwrap()).expect(text).command(
            Database::default(),
            &words.collect::<Vec<_>>(),
            Bytes::new(),
        )
    }

    fn set(value: Bytes, expiry: Expiry, only: Option<If>, says: Says) -> Action {
        Action::Set { value, expiry, only, says }
    }

    fn action(text: &str) -> Action {
        read(text).unwrap().first.action
    }

    #[test]
    fn options_come_in_any_order_and_case() {
        let ttl = |ms| Expiry::After(Ttl::from_ms(ms).unwrap());
        let absent = Some(If::Absent);
        assert_eq!(action("set a b"), set("b".into(), Expiry::Never, None, Says::Status));
        assert_eq!(action("SET a b px 5 nx"), set("b".into(), ttl(5), absent.clone(), Says::Status));
        assert_eq!(action("SET a b NX EX 5 GET"), set("b".into(), ttl(5_000), absent, Says::OldValue));
        let old = Some(If::Value("old".into()));
        assert_eq!(action("SET a b IFEQ old KEEPTTL"), set("b".into(), Expiry::Keep, old, Says::Status));
        assert_eq!(
            action("EXPIRE a 5 gt"),
            Action::Expire(ttl(5_000), IfExpiry { is_earlier: true, ..IfExpiry::default() })
        );
        assert_eq!(action("EXPIRE a -5"), Action::Expire(Expiry::At(0), IfExpiry::default()));
        assert_eq!(action("GETEX a"), Action::GetAndExpire(Expiry::Keep));
        assert_eq!(action("DELEX a IFEQ x"), Action::Delete { only: Some("x".into()), says: Says::Number });
    }

    #[test]
    fn wrong_arguments_get_the_errors_that_clients_know() {
        for (text, error) in [
            ("get", "ERR wrong number of arguments for 'get' command"),
            ("GET a b", "ERR wrong number of arguments for 'get' command"),
            ("MSET a 1 b", "ERR wrong number of arguments for 'mset' command"),
            ("INCRBY a x", "ERR value is not an integer or out of range"),
            ("INCRBY a +1", "ERR value is not an integer or out of range"),
            ("DECRBY a -9223372036854775808", "ERR decrement would overflow"),
            ("SET a b EX 0", "ERR invalid expire time in 'set' command"),
            (
                "SETEX a 99999999999999 b",
                "ERR invalid expire time in 'setex' command: it is at most 100 years",
            ),
            ("PEXPIREAT a 9223372036854775807 XY", "ERR Unsupported option XY"),
            ("SET a b NX XX", "ERR syntax error"),
            ("SET a b EX", "ERR syntax error"),
            ("SET a b EX 1 PX 1", "ERR syntax error"),
            ("SETRANGE a -1 b", "ERR offset is out of range"),
        ] {
            assert_eq!(read(text), Err(Error::parse(error)), "{text}");
        }
    }

    #[test]
    fn a_command_may_have_many_keys() {
        let command = read("MSET a 1 b 2").unwrap();
        let keys = vec![&command.first.key[..], &command.others[0].key];
        assert_eq!((keys, command.reply), (vec![&b"a"[..], b"b"], Gathered::Ok));
        assert_eq!(read("del a b a").unwrap().others.len(), 2);
        assert_eq!(
            Gathered::Sum.gather([1, 0].map(|n| (Reply::Integer(n), true)).into_iter()),
            Reply::Integer(1)
        );
    }

    #[test]
    fn a_command_that_has_changed_some_of_its_keys_does_not_say_that_nothing_was_done() {
        let gather = |writes| {
            let replies =
                [(Reply::OK, writes), (Reply::Error(Error::parse("TRYAGAIN nothing was done")), writes)];
            format!("{:?}", Gathered::Ok.gather(replies.into_iter()))
        };
        assert!(
            gather(true).contains("UNKNOWN 1 of 2 keys failed") && gather(false).contains("TRYAGAIN 1 of 2")
        );
    }
}
