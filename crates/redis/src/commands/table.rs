//! All commands for keys.

use super::arguments::Arguments;
use super::strings::{MILLISECOND, SECOND, set};
use super::structures::Limits::{Names, Ranks, Scores};
use super::structures::Then;
use super::{Command, Gathered, wrong_number};
use crate::action::{Action, Expiry, If, IfExpiry, Says};
use crate::contents::Across;
use crate::error::Error;
use crate::structures::Operation::{Difference, Intersection, Union};
use crate::structures::{Read, Shown, Write};
use bytes::Bytes;
use thrifty_core::record::database::Database;
use thrifty_core::record::structure::Kind::{Hash, Set, SortedSet};

/// A command as clients know it.
pub struct Known {
    /// In lower case.
    pub name: &'static str,
    /// The name as a [`number`], which is quicker to compare.
    number: u128,
    /// The number of its arguments with the name. If it is negative, there may be more.
    pub arguments: i64,
    /// The positions of its first and its last key, and the distance between two. A negative position counts from the
    /// end.
    pub keys: (i64, i64, i64),
    pub writes: bool,
    read: fn(&mut Arguments<'_>) -> Result<Command, Error>,
}

impl Known {
    /// The command of this name, in any case.
    pub fn named(name: &[u8]) -> Option<&'static Known> {
        let at = COMMANDS.binary_search_by_key(&number(name), |known| known.number).ok()?;
        Some(&COMMANDS[at]).filter(|known| known.name.len() == name.len())
    }

    /// Reads the arguments after the name. `text` is the whole command.
    pub fn command(&self, database: Database, arguments: &[Bytes], text: Bytes) -> Result<Command, Error> {
        check_count(self.name, self.arguments, arguments)?;
        (self.read)(&mut Arguments::new(self.name, database, arguments, text))
    }
}

/// The first 16 bytes of a name in lower case. These numbers have the order of the names.
const fn number(name: &[u8]) -> u128 {
    let (mut number, mut at) = (0_u128, 0);
    while at < name.len() && at < size_of::<u128>() {
        number = number << 8 | name[at].to_ascii_lowercase() as u128;
        at += 1;
    }
    number.unbounded_shl(u128::BITS - 8 * at as u32)
}

/// Checks the number of arguments after the name. `expected` is as in [`Known::arguments`].
pub fn check_count(name: &str, expected: i64, arguments: &[Bytes]) -> Result<(), Error> {
    let count = arguments.len() as i64 + 1;
    if count == expected || (expected < 0 && count >= -expected) { Ok(()) } else { Err(wrong_number(name)) }
}

const fn reads(
    name: &'static str,
    arguments: i64,
    read: fn(&mut Arguments<'_>) -> Result<Command, Error>,
) -> Known {
    Known { name, number: number(name.as_bytes()), arguments, keys: (1, 1, 1), writes: false, read }
}

const fn writes(
    name: &'static str,
    arguments: i64,
    read: fn(&mut Arguments<'_>) -> Result<Command, Error>,
) -> Known {
    Known { name, number: number(name.as_bytes()), arguments, keys: (1, 1, 1), writes: true, read }
}

const fn with_many_keys(known: Known) -> Known {
    Known { keys: (1, -1, 1), ..known }
}

const fn with_two_keys(known: Known) -> Known {
    Known { keys: (1, 2, 1), ..known }
}

/// An argument says how many keys there are.
const fn with_counted_keys(known: Known) -> Known {
    Known { keys: (0, 0, 0), ..known }
}

const DELETE: Action = Action::Delete { only: None, says: Says::Number };

/// In the order of their names.
pub const COMMANDS: &[Known] = &[
    writes("append", 3, |a| a.one(|a| Ok(Action::Append(a.text()?)))),
    with_two_keys(writes("copy", -3, |a| a.across(Arguments::copy))),
    writes("decr", 2, |a| a.one(|_| Ok(Action::Increment(-1)))),
    writes("decrby", 3, |a| a.one(Arguments::decrement)),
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
    writes("hdel", -3, |a| a.writes(Hash, |a| Ok(Write::Remove(a.texts())))),
    reads("hexists", 3, |a| a.reads(Hash, |a| Ok(Read::One(a.text()?, Shown::Presence)))),
    reads("hget", 3, |a| a.reads(Hash, |a| Ok(Read::One(a.text()?, Shown::Value)))),
    reads("hgetall", 2, |a| a.reads(Hash, |_| Ok(Read::All(Shown::NameAndValue)))),
    writes("hincrby", 4, |a| a.writes(Hash, |a| Ok(Write::Increment(a.text()?, a.number()?)))),
    writes("hincrbyfloat", 4, |a| a.writes(Hash, |a| Ok(Write::IncrementDecimal(a.text()?, a.decimal()?)))),
    reads("hkeys", 2, |a| a.reads(Hash, |_| Ok(Read::All(Shown::Name)))),
    reads("hlen", 2, |a| a.reads(Hash, |_| Ok(Read::Count))),
    reads("hmget", -3, |a| a.reads(Hash, |a| Ok(Read::Some(a.texts(), Shown::Value)))),
    writes("hmset", -4, |a| a.writes(Hash, |a| a.fields(true, true))),
    reads("hrandfield", -2, |a| a.reads(Hash, |a| a.random(Some(("WITHVALUES", Shown::NameAndValue))))),
    reads("hscan", -3, |a| a.reads(Hash, |a| a.scan(Shown::NameAndValue))),
    writes("hset", -4, |a| a.writes(Hash, |a| a.fields(true, false))),
    writes("hsetnx", 4, |a| a.writes(Hash, |a| a.fields(false, false))),
    reads("hstrlen", 3, |a| a.reads(Hash, |a| Ok(Read::One(a.text()?, Shown::Length)))),
    reads("hvals", 2, |a| a.reads(Hash, |_| Ok(Read::All(Shown::Value)))),
    writes("incr", 2, |a| a.one(|_| Ok(Action::Increment(1)))),
    writes("incrby", 3, |a| a.one(|a| Ok(Action::Increment(a.number()?)))),
    writes("incrbyfloat", 3, |a| a.one(|a| a.decimal().map(Action::IncrementDecimal))),
    with_many_keys(reads("mget", -2, |a| a.each(Gathered::List, Action::GetIfString))),
    writes("move", 3, |a| a.across(Arguments::move_key)),
    Known { keys: (1, -1, 2), ..writes("mset", -3, |a| a.set_many()) },
    Known {
        keys: (1, -1, 2),
        ..writes("msetnx", -3, |a| a.across(|a| a.values().map(Across::SetAllIfAbsent)))
    },
    writes("persist", 2, |a| a.one(|_| Ok(Action::Expire(Expiry::Never, IfExpiry::HAS_ONE)))),
    writes("pexpire", -3, |a| a.one(|a| a.expire(MILLISECOND, false))),
    writes("pexpireat", -3, |a| a.one(|a| a.expire(MILLISECOND, true))),
    reads("pexpiretime", 2, |a| a.one(|_| Ok(Action::ExpiresAt(MILLISECOND)))),
    writes("psetex", 4, |a| a.one(|a| a.set_with_ttl(MILLISECOND))),
    reads("pttl", 2, |a| a.one(|_| Ok(Action::TimeLeft(MILLISECOND)))),
    with_two_keys(writes("rename", 3, |a| a.across(|a| a.rename(true)))),
    with_two_keys(writes("renamenx", 3, |a| a.across(|a| a.rename(false)))),
    writes("sadd", -3, |a| a.writes(Set, Arguments::members)),
    reads("scard", 2, |a| a.reads(Set, |_| Ok(Read::Count))),
    with_many_keys(reads("sdiff", -2, |a| a.combine(Set, Difference, Then::Reply))),
    with_many_keys(writes("sdiffstore", -3, |a| a.combine(Set, Difference, Then::Store))),
    writes("set", -3, |a| a.one(Arguments::set)),
    writes("setex", 4, |a| a.one(|a| a.set_with_ttl(SECOND))),
    writes("setnx", 3, |a| a.one(|a| Ok(set(a.text()?, Expiry::Never, Some(If::Absent), Says::Number)))),
    writes("setrange", 4, |a| a.one(Arguments::overwrite)),
    with_many_keys(reads("sinter", -2, |a| a.combine(Set, Intersection, Then::Reply))),
    with_counted_keys(reads("sintercard", -3, |a| a.combine(Set, Intersection, Then::Count))),
    with_many_keys(writes("sinterstore", -3, |a| a.combine(Set, Intersection, Then::Store))),
    reads("sismember", 3, |a| a.reads(Set, |a| Ok(Read::One(a.text()?, Shown::Presence)))),
    reads("smembers", 2, |a| a.reads(Set, |_| Ok(Read::All(Shown::Member)))),
    reads("smismember", -3, |a| a.reads(Set, |a| Ok(Read::Some(a.texts(), Shown::Presence)))),
    with_two_keys(writes("smove", 4, |a| {
        a.across(|a| Ok(Across::MoveMember { from: a.key()?, to: a.key()?, member: a.text()? }))
    })),
    writes("spop", -2, |a| a.writes(Set, |a| a.count().map(Write::PopRandom))),
    reads("srandmember", -2, |a| a.reads(Set, |a| a.random(None))),
    writes("srem", -3, |a| a.writes(Set, |a| Ok(Write::Remove(a.texts())))),
    reads("sscan", -3, |a| a.reads(Set, |a| a.scan(Shown::Name))),
    reads("strlen", 2, |a| a.one(|_| Ok(Action::Length))),
    reads("substr", 4, |a| a.one(|a| Ok(Action::Part(a.number()?, a.number()?)))),
    with_many_keys(reads("sunion", -2, |a| a.combine(Set, Union, Then::Reply))),
    with_many_keys(writes("sunionstore", -3, |a| a.combine(Set, Union, Then::Store))),
    with_many_keys(reads("touch", -2, |a| a.each(Gathered::Sum, Action::Exists))),
    reads("ttl", 2, |a| a.one(|_| Ok(Action::TimeLeft(SECOND)))),
    reads("type", 2, |a| a.one(|_| Ok(Action::Type))),
    with_many_keys(writes("unlink", -2, |a| a.each(Gathered::Sum, DELETE))),
    writes("zadd", -4, |a| a.writes(SortedSet, |a| a.scores(false))),
    reads("zcard", 2, |a| a.reads(SortedSet, |_| Ok(Read::Count))),
    reads("zcount", 4, |a| a.reads(SortedSet, |a| a.between(Scores).map(Read::CountRange))),
    with_counted_keys(reads("zdiff", -3, |a| a.combine(SortedSet, Difference, Then::Reply))),
    writes("zdiffstore", -4, |a| a.combine(SortedSet, Difference, Then::Store)),
    writes("zincrby", 4, |a| a.writes(SortedSet, |a| a.scores(true))),
    with_counted_keys(reads("zinter", -3, |a| a.combine(SortedSet, Intersection, Then::Reply))),
    with_counted_keys(reads("zintercard", -3, |a| a.combine(SortedSet, Intersection, Then::Count))),
    writes("zinterstore", -4, |a| a.combine(SortedSet, Intersection, Then::Store)),
    reads("zlexcount", 4, |a| a.reads(SortedSet, |a| a.between(Names).map(Read::CountRange))),
    reads("zmscore", -3, |a| a.reads(SortedSet, |a| Ok(Read::Some(a.texts(), Shown::Score)))),
    writes("zpopmax", -2, |a| a.writes(SortedSet, |a| Ok(Write::Pop { count: a.count()?, highest: true }))),
    writes("zpopmin", -2, |a| a.writes(SortedSet, |a| Ok(Write::Pop { count: a.count()?, highest: false }))),
    reads("zrandmember", -2, |a| a.reads(SortedSet, |a| a.random(Some(("WITHSCORES", Shown::NameAndScore))))),
    reads("zrange", -4, |a| a.read_range(None)),
    reads("zrangebylex", -4, |a| a.read_range(Some((Names, false)))),
    reads("zrangebyscore", -4, |a| a.read_range(Some((Scores, false)))),
    with_two_keys(writes("zrangestore", -5, |a| a.across(Arguments::store_range))),
    reads("zrank", -3, |a| a.reads(SortedSet, |a| a.rank(false))),
    writes("zrem", -3, |a| a.writes(SortedSet, |a| Ok(Write::Remove(a.texts())))),
    writes("zremrangebylex", 4, |a| a.writes(SortedSet, |a| a.between(Names).map(Write::RemoveRange))),
    writes("zremrangebyrank", 4, |a| a.writes(SortedSet, |a| a.between(Ranks).map(Write::RemoveRange))),
    writes("zremrangebyscore", 4, |a| a.writes(SortedSet, |a| a.between(Scores).map(Write::RemoveRange))),
    reads("zrevrange", -4, |a| a.read_range(Some((Ranks, true)))),
    reads("zrevrangebylex", -4, |a| a.read_range(Some((Names, true)))),
    reads("zrevrangebyscore", -4, |a| a.read_range(Some((Scores, true)))),
    reads("zrevrank", -3, |a| a.reads(SortedSet, |a| a.rank(true))),
    reads("zscan", -3, |a| a.reads(SortedSet, |a| a.scan(Shown::NameAndScore))),
    reads("zscore", 3, |a| a.reads(SortedSet, |a| Ok(Read::One(a.text()?, Shown::Score)))),
    with_counted_keys(reads("zunion", -3, |a| a.combine(SortedSet, Union, Then::Reply))),
    writes("zunionstore", -4, |a| a.combine(SortedSet, Union, Then::Store)),
];
