//! The commands for sets.

use super::structures::Then;
use crate::commands::{Arguments, Keys, Spec};
use crate::contents::Across;
use crate::error::Error;
use crate::pipeline::Stage;
use crate::structures::Operation::{Difference, Intersection, Union};
use crate::structures::{Read, Shown, Write};
use bytes::Bytes;
use thrifty_core::record::structure::Kind::Set;

pub(in crate::commands) const COMMANDS: &[Spec] = &[
    Spec::writes("sadd", -3, Stage::Count, |args| args.writes(Set, Arguments::members)),
    Spec::reads("scard", 2, |args| args.reads(Set, |_| Ok(Read::Count))),
    Spec::reads("sdiff", -2, |args| args.combine(Set, Difference, Then::Reply))
        .keys(Keys::All)
        .may_return_keys(),
    Spec::writes("sdiffstore", -3, Stage::Transaction, |args| args.combine(Set, Difference, Then::Store))
        .keys(Keys::All),
    Spec::reads("sinter", -2, |args| args.combine(Set, Intersection, Then::Reply))
        .keys(Keys::All)
        .may_return_keys(),
    Spec::reads("sintercard", -3, |args| args.combine(Set, Intersection, Then::Count)).keys(Keys::Counted),
    Spec::writes("sinterstore", -3, Stage::Transaction, |args| args.combine(Set, Intersection, Then::Store))
        .keys(Keys::All),
    Spec::reads("sismember", 3, |args| args.reads(Set, |args| Ok(Read::One(args.text()?, Shown::Presence)))),
    Spec::reads("smembers", 2, |args| args.reads(Set, |_| Ok(Read::All(Shown::Member)))).may_return_keys(),
    Spec::reads("smismember", -3, |args| {
        args.reads(Set, |args| Ok(Read::Some(args.texts(), Shown::Presence)))
    }),
    Spec::writes("smove", 4, Stage::Transaction, |args| {
        args.across(|args| {
            Ok(Across::MoveMember { from: args.key()?, to: args.key()?, member: args.text()? })
        })
    })
    .keys(Keys::FirstTwo),
    Spec::writes("spop", -2, Stage::Release, |args| {
        args.writes(Set, |args| args.count().map(Write::PopRandom))
    })
    .may_return_keys(),
    Spec::reads("srandmember", -2, |args| args.reads(Set, |args| args.random(None))).may_return_keys(),
    Spec::writes("srem", -3, Stage::Release, |args| args.writes(Set, |args| Ok(Write::Remove(args.texts())))),
    Spec::reads("sscan", -3, |args| args.reads(Set, |args| args.scan(Shown::Name))).may_return_keys(),
    Spec::reads("sunion", -2, |args| args.combine(Set, Union, Then::Reply)).keys(Keys::All).may_return_keys(),
    Spec::writes("sunionstore", -3, Stage::Transaction, |args| args.combine(Set, Union, Then::Store))
        .keys(Keys::All),
];

impl Arguments<'_> {
    fn members(&mut self) -> Result<Write, Error> {
        let entries = self.texts().into_iter().map(|name| (name, Bytes::new())).collect();
        Ok(Write::Put { entries, replaces: false, says_ok: false })
    }
}
