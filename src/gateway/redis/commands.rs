//! The commands for keys: their arguments, and what they do with which keys.

use super::action::{
    Action, Expiry, If, IfExpiry, NOT_A_FLOAT, NOT_AN_INTEGER, Says, Watched, decimal, too_large,
};
use super::call::Part;
use super::contents::Across;
use super::resp::Reply;
use crate::core::record::MAX_VALUE_BYTES;
use crate::core::record::ttl::Ttl;
use bytes::Bytes;
use std::borrow::Cow;

const SYNTAX: &str = "ERR syntax error";

/// The usual options. They are read without a copy.
const OPTIONS: [&str; 4] = ["EX", "PX", "NX", "XX"];

/// A command for some keys, with valid arguments.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Command {
    /// What it does with its first key.
    pub(super) first: Part,
    /// The same for the other keys, in order.
    pub(super) others: Vec<Part>,
    pub(super) reply: Gathered,
}

impl Command {
    /// `WATCH` of these keys, and what it will find for each.
    pub(super) fn watch(keys: &[Bytes]) -> Result<(Command, Vec<(Bytes, Watched)>), String> {
        let watched: Vec<_> = keys.iter().map(|key| (key.clone(), Watched::default())).collect();
        let mut parts = watched.clone().into_iter().map(|(key, it)| Part {
            key,
            action: Action::Watch(it),
            text: Bytes::new(),
        });
        let first = parts.next().ok_or_else(|| wrong_number("watch"))?;
        Ok((Command { first, others: parts.collect(), reply: Gathered::Ok }, watched))
    }

    pub(super) fn parts(&self) -> impl Iterator<Item = &Part> + Clone {
        std::iter::once(&self.first).chain(&self.others)
    }
}

/// How the replies for single keys become one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Gathered {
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
    pub(super) fn gather(self, replies: impl ExactSizeIterator<Item = (Reply, bool)>) -> Reply {
        let (count, mut all, mut sum) = (replies.len(), Vec::new(), 0);
        let (mut failed, mut first_error, mut may_have_changed, mut differ) = (0, None, false, false);
        for (reply, writes) in replies {
            may_have_changed |= writes && !matches!(&reply, Reply::Error(why) if !why.starts_with("UNKNOWN"));
            match reply {
                _ if self == Gathered::Single => return reply,
                Reply::Error(why) => {
                    differ |= first_error.as_ref().is_some_and(|first| *first != why);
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
            (Some(why), _) if may_have_changed => Reply::Error(format!(
                "UNKNOWN {failed} of {count} keys failed, and others may have changed. For the first one: {why}"
            )),
            // The first word stays, because clients look for it.
            (Some(why), _) => {
                let (word, why) = why.split_once(' ').unwrap_or(("ERR", &why));
                Reply::Error(format!("{word} {failed} of {count} keys failed, the first because: {why}"))
            }
        }
    }
}

/// A command as clients know it.
pub(super) struct Known {
    /// In lower case.
    pub(super) name: &'static str,
    /// The number of its arguments with the name. If it is negative, there may be more.
    pub(super) arguments: i64,
    /// The positions of its first and its last key, and the distance between two. A negative position counts from the
    /// end.
    pub(super) keys: (i64, i64, i64),
    pub(super) writes: bool,
    read: fn(&mut Arguments<'_>) -> Result<Command, String>,
}

const fn reads(
    name: &'static str,
    arguments: i64,
    read: fn(&mut Arguments<'_>) -> Result<Command, String>,
) -> Known {
    Known { name, arguments, keys: (1, 1, 1), writes: false, read }
}

const fn writes(
    name: &'static str,
    arguments: i64,
    read: fn(&mut Arguments<'_>) -> Result<Command, String>,
) -> Known {
    Known { name, arguments, keys: (1, 1, 1), writes: true, read }
}

const fn with_many_keys(known: Known) -> Known {
    Known { keys: (1, -1, 1), ..known }
}

const fn with_two_keys(known: Known) -> Known {
    Known { keys: (1, 2, 1), ..known }
}

const SECOND: u64 = 1_000;
const MILLISECOND: u64 = 1;

/// All commands for keys.
pub(super) const COMMANDS: &[Known] = &[
    writes("append", 3, |a| a.one(|a| Ok(Action::Append(a.text()?)))),
    with_two_keys(writes("copy", -3, |a| a.across(Arguments::copy))),
    writes("decr", 2, |a| a.one(|_| Ok(Action::Increment(-1)))),
    writes("decrby", 3, |a| {
        a.one(|a| a.number()?.checked_neg().map(Action::Increment).ok_or_else(|| NOT_AN_INTEGER.into()))
    }),
    with_many_keys(writes("del", -2, |a| a.each(Gathered::Sum, DELETE))),
    writes("delex", -2, |a| a.one(Arguments::delete_if)),
    writes("delifeq", 3, |a| a.one(|a| Ok(Action::Delete { only: Some(a.text()?), says: Says::Number }))),
    with_many_keys(reads("exists", -2, |a| a.each(Gathered::Sum, Action::Exists))),
    writes("expire", -3, |a| a.one(|a| a.expire(SECOND, false))),
    writes("expireat", -3, |a| a.one(|a| a.expire(SECOND, true))),
    reads("expiretime", 2, |a| a.one(|_| Ok(Action::ExpiresAt(SECOND)))),
    reads("get", 2, |a| a.one(|_| Ok(Action::Get))),
    writes("getdel", 2, |a| a.one(|_| Ok(Action::Delete { only: None, says: Says::OldValue }))),
    writes("getex", -2, |a| a.one(Arguments::get_and_expire)),
    reads("getrange", 4, |a| a.one(|a| Ok(Action::Part(a.number()?, a.number()?)))),
    writes("getset", 3, |a| a.one(|a| Ok(set(a.text()?, Expiry::Never, None, Says::OldValue)))),
    writes("incr", 2, |a| a.one(|_| Ok(Action::Increment(1)))),
    writes("incrby", 3, |a| a.one(|a| Ok(Action::Increment(a.number()?)))),
    writes("incrbyfloat", 3, |a| {
        a.one(|a| decimal(&a.text()?).map(Action::IncrementDecimal).ok_or_else(|| NOT_A_FLOAT.into()))
    }),
    with_many_keys(reads("mget", -2, |a| a.each(Gathered::List, Action::Get))),
    Known { keys: (1, -1, 2), ..writes("mset", -3, |a| a.set_many()) },
    Known {
        keys: (1, -1, 2),
        ..writes("msetnx", -3, |a| a.across(|a| a.pairs().map(Across::SetAllIfAbsent)))
    },
    writes("persist", 2, |a| a.one(|_| Ok(Action::Expire(Expiry::Never, None)))),
    writes("pexpire", -3, |a| a.one(|a| a.expire(MILLISECOND, false))),
    writes("pexpireat", -3, |a| a.one(|a| a.expire(MILLISECOND, true))),
    reads("pexpiretime", 2, |a| a.one(|_| Ok(Action::ExpiresAt(MILLISECOND)))),
    writes("psetex", 4, |a| a.one(|a| a.set_with_ttl(MILLISECOND))),
    reads("pttl", 2, |a| a.one(|_| Ok(Action::TimeLeft(MILLISECOND)))),
    with_two_keys(writes("rename", 3, |a| a.across(|a| a.rename(true)))),
    with_two_keys(writes("renamenx", 3, |a| a.across(|a| a.rename(false)))),
    writes("set", -3, |a| a.one(Arguments::set)),
    writes("setex", 4, |a| a.one(|a| a.set_with_ttl(SECOND))),
    writes("setnx", 3, |a| a.one(|a| Ok(set(a.text()?, Expiry::Never, Some(If::Absent), Says::Number)))),
    writes("setrange", 4, |a| a.one(Arguments::overwrite)),
    reads("strlen", 2, |a| a.one(|_| Ok(Action::Length))),
    reads("substr", 4, |a| a.one(|a| Ok(Action::Part(a.number()?, a.number()?)))),
    with_many_keys(reads("touch", -2, |a| a.each(Gathered::Sum, Action::Exists))),
    reads("ttl", 2, |a| a.one(|_| Ok(Action::TimeLeft(SECOND)))),
    reads("type", 2, |a| a.one(|_| Ok(Action::Type))),
    with_many_keys(writes("unlink", -2, |a| a.each(Gathered::Sum, DELETE))),
];

const DELETE: Action = Action::Delete { only: None, says: Says::Number };

fn set(value: Bytes, expiry: Expiry, only: Option<If>, says: Says) -> Action {
    Action::Set { value, expiry, only, says }
}

impl Known {
    /// The command of this name, in any case.
    pub(super) fn named(name: &[u8]) -> Option<&'static Known> {
        COMMANDS.iter().find(|known| known.name.as_bytes().eq_ignore_ascii_case(name))
    }

    /// Whether it can have so many arguments after the name.
    pub(super) fn takes(&self, arguments: usize) -> bool {
        let count = arguments as i64 + 1;
        if self.arguments < 0 { count >= -self.arguments } else { count == self.arguments }
    }

    /// Reads the arguments after the name. `text` is the whole command.
    pub(super) fn command(&self, arguments: &[Bytes], text: Bytes) -> Result<Command, String> {
        if !self.takes(arguments.len()) {
            return Err(wrong_number(self.name));
        }
        (self.read)(&mut Arguments { name: self.name, rest: arguments.iter(), text })
    }
}

/// A command with any number of keys, which don't depend on each other.
fn many(reply: Gathered, actions: impl Iterator<Item = (Bytes, Action)>) -> Result<Command, String> {
    let mut parts = actions.map(|(key, action)| Part { key, action, text: Bytes::new() });
    Ok(Command { first: parts.next().ok_or(SYNTAX)?, others: parts.collect(), reply })
}

pub(super) fn wrong_number(name: &str) -> String {
    format!("ERR wrong number of arguments for '{name}' command")
}

/// The number that an argument is.
pub(super) fn number(text: &[u8]) -> Result<i64, String> {
    let number = std::str::from_utf8(text).ok().filter(|text| !text.starts_with('+'));
    number.and_then(|text| text.parse().ok()).ok_or_else(|| NOT_AN_INTEGER.into())
}

/// The arguments of a command that were not read yet.
struct Arguments<'a> {
    name: &'static str,
    rest: std::slice::Iter<'a, Bytes>,
    text: Bytes,
}

impl Arguments<'_> {
    fn text(&mut self) -> Result<Bytes, String> {
        self.rest.next().cloned().ok_or_else(|| SYNTAX.into())
    }

    fn number(&mut self) -> Result<i64, String> {
        number(self.rest.next().ok_or(SYNTAX)?)
    }

    /// The next option, in capitals.
    fn option(&mut self) -> Option<Cow<'static, str>> {
        let option = self.rest.next()?;
        let usual = OPTIONS.into_iter().find(|usual| usual.as_bytes().eq_ignore_ascii_case(option));
        Some(usual.map_or_else(|| String::from_utf8_lossy(option).to_ascii_uppercase().into(), Cow::Borrowed))
    }

    /// A command with one key, which is the first argument.
    fn one(&mut self, read: impl FnOnce(&mut Self) -> Result<Action, String>) -> Result<Command, String> {
        let key = self.text()?;
        let action = read(self)?;
        let first = Part { key, action, text: std::mem::take(&mut self.text) };
        match self.rest.next() {
            None => Ok(Command { first, others: Vec::new(), reply: Gathered::Single }),
            Some(_) => Err(SYNTAX.into()),
        }
    }

    /// A command whose arguments are all keys.
    fn each(&mut self, reply: Gathered, action: Action) -> Result<Command, String> {
        many(reply, self.rest.by_ref().map(|key| (key.clone(), action.clone())))
    }

    fn set_many(&mut self) -> Result<Command, String> {
        let pairs = self.pairs()?.into_iter();
        many(Gathered::Ok, pairs.map(|(key, value)| (key, set(value, Expiry::Never, None, Says::Status))))
    }

    /// The remaining arguments, which are keys with values. One value that is too large fails them all.
    fn pairs(&mut self) -> Result<Vec<(Bytes, Bytes)>, String> {
        let (pairs, []) = self.rest.as_slice().as_chunks() else { return Err(wrong_number(self.name)) };
        if pairs.iter().any(|[_, value]| value.len() > MAX_VALUE_BYTES) {
            return Err(too_large());
        }
        Ok(pairs.iter().cloned().map(|[key, value]| (key, value)).collect())
    }

    /// A command whose keys depend on each other. The first argument is one of them.
    fn across(&mut self, read: impl FnOnce(&mut Self) -> Result<Across, String>) -> Result<Command, String> {
        let key = self.rest.as_slice().first().ok_or(SYNTAX)?.clone();
        let first =
            Part { key, action: Action::Across(Box::new(read(self)?)), text: std::mem::take(&mut self.text) };
        Ok(Command { first, others: Vec::new(), reply: Gathered::Single })
    }

    fn rename(&mut self, replaces: bool) -> Result<Across, String> {
        Ok(Across::Rename { from: self.text()?, to: self.text()?, replaces })
    }

    fn copy(&mut self) -> Result<Across, String> {
        let (from, to, mut replaces) = (self.text()?, self.text()?, false);
        while let Some(option) = self.option() {
            match &*option {
                "REPLACE" => replaces = true,
                "DB" if self.number()? == 0 => {}
                "DB" => return Err("ERR DB index is out of range: there is only database 0".into()),
                _ => return Err(SYNTAX.into()),
            }
        }
        Ok(Across::Copy { from, to, replaces })
    }

    fn set(&mut self) -> Result<Action, String> {
        let value = self.text()?;
        let (mut expiry, mut only, mut says) = (None, None, Says::Status);
        while let Some(option) = self.option() {
            match &*option {
                "GET" => says = Says::OldValue,
                "NX" if only.is_none() => only = Some(If::Absent),
                "XX" if only.is_none() => only = Some(If::Present),
                "IFEQ" if only.is_none() => only = Some(If::Value(self.text()?)),
                "KEEPTTL" if expiry.is_none() => expiry = Some(Expiry::Keep),
                _ if expiry.is_none() => expiry = Some(self.expiry(&option)?),
                _ => return Err(SYNTAX.into()),
            }
        }
        Ok(set(value, expiry.unwrap_or(Expiry::Never), only, says))
    }

    /// `SETEX` and `PSETEX` have the time before the value.
    fn set_with_ttl(&mut self, unit: u64) -> Result<Action, String> {
        let expiry = self.after(unit)?;
        Ok(set(self.text()?, expiry, None, Says::Status))
    }

    fn get_and_expire(&mut self) -> Result<Action, String> {
        let expiry = match self.option().as_deref() {
            None => Expiry::Keep,
            Some("PERSIST") => Expiry::Never,
            Some(option) => self.expiry(option)?,
        };
        Ok(Action::GetAndExpire(expiry))
    }

    /// The value of an option with a time.
    fn expiry(&mut self, option: &str) -> Result<Expiry, String> {
        match option {
            "EX" => self.after(SECOND),
            "PX" => self.after(MILLISECOND),
            "EXAT" => self.at(SECOND),
            "PXAT" => self.at(MILLISECOND),
            _ => Err(SYNTAX.into()),
        }
    }

    fn invalid_time(&self) -> String {
        format!("ERR invalid expire time in '{}' command", self.name)
    }

    fn after(&mut self, unit: u64) -> Result<Expiry, String> {
        let ms = u64::try_from(self.number()?).ok().and_then(|number| number.checked_mul(unit));
        let ttl = ms.and_then(|ms| Ttl::from_ms(ms).ok());
        ttl.map(Expiry::After).ok_or_else(|| self.invalid_time())
    }

    fn at(&mut self, unit: u64) -> Result<Expiry, String> {
        let ms = u64::try_from(self.number()?).ok().and_then(|number| number.checked_mul(unit));
        ms.filter(|ms| *ms > 0).map(Expiry::At).ok_or_else(|| self.invalid_time())
    }

    /// `EXPIRE` and its relatives. A time that has passed deletes the key.
    fn expire(&mut self, unit: u64, is_absolute: bool) -> Result<Action, String> {
        let number = self.number()?;
        let ms = u64::try_from(number).unwrap_or(0).checked_mul(unit).ok_or_else(|| self.invalid_time())?;
        let expiry = match Ttl::from_ms(ms) {
            _ if is_absolute || ms == 0 => Expiry::At(ms),
            Ok(ttl) => Expiry::After(ttl),
            Err(_) => return Err(self.invalid_time()),
        };
        let only = match self.option().as_deref() {
            None => None,
            Some("NX") => Some(IfExpiry::Never),
            Some("XX") => Some(IfExpiry::Set),
            Some("GT") => Some(IfExpiry::Earlier),
            Some("LT") => Some(IfExpiry::Later),
            Some(other) => return Err(format!("ERR Unsupported option {other}")),
        };
        Ok(Action::Expire(expiry, only))
    }

    fn overwrite(&mut self) -> Result<Action, String> {
        let at = usize::try_from(self.number()?).map_err(|_negative| "ERR offset is out of range")?;
        Ok(Action::Overwrite(at, self.text()?))
    }

    fn delete_if(&mut self) -> Result<Action, String> {
        let only = match self.option().as_deref() {
            None => None,
            Some("IFEQ") => Some(self.text()?),
            Some(_) => return Err("ERR syntax error: of the conditions of DELEX, there is IFEQ".into()),
        };
        Ok(Action::Delete { only, says: Says::Number })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Command, String> {
        let mut words = text.split(' ').map(|word| Bytes::from(word.to_owned()));
        Known::named(&words.next().unwrap()).expect(text).command(&words.collect::<Vec<_>>(), Bytes::new())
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
        assert_eq!(action("EXPIRE a 5 gt"), Action::Expire(ttl(5_000), Some(IfExpiry::Earlier)));
        assert_eq!(action("EXPIRE a -5"), Action::Expire(Expiry::At(0), None));
        assert_eq!(action("GETEX a"), Action::GetAndExpire(Expiry::Keep));
        assert_eq!(action("DELEX a IFEQ x"), Action::Delete { only: Some("x".into()), says: Says::Number });
    }

    #[test]
    fn wrong_arguments_get_the_errors_that_clients_know() {
        for (text, error) in [
            ("get", "ERR wrong number of arguments for 'get' command"),
            ("GET a b", "ERR wrong number of arguments for 'get' command"),
            ("MSET a 1 b", "ERR wrong number of arguments for 'mset' command"),
            ("INCRBY a x", NOT_AN_INTEGER),
            ("INCRBY a +1", NOT_AN_INTEGER),
            ("DECRBY a -9223372036854775808", NOT_AN_INTEGER),
            ("SET a b EX 0", "ERR invalid expire time in 'set' command"),
            ("SETEX a 99999999999999 b", "ERR invalid expire time in 'setex' command"),
            ("PEXPIREAT a 9223372036854775807 XY", "ERR Unsupported option XY"),
            ("SET a b NX XX", SYNTAX),
            ("SET a b EX", SYNTAX),
            ("SET a b EX 1 PX 1", SYNTAX),
            ("SETRANGE a -1 b", "ERR offset is out of range"),
        ] {
            assert_eq!(read(text), Err(error.into()), "{text}");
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
    fn the_table_is_sorted_and_each_name_is_there_once() {
        assert!(COMMANDS.is_sorted_by(|a, b| a.name < b.name));
    }
}
