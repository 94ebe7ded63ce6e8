//! The commands for hashes.

use crate::commands::{Arguments, Spec};
use crate::error::Error;
use crate::pipeline::Stage;
use crate::structures::{Read, Shown, Write};
use thrifty_core::record::structure::Kind::Hash;

pub(in crate::commands) const COMMANDS: &[Spec] = &[
    Spec::writes("hdel", -3, Stage::Release, |args| {
        args.writes(Hash, |args| Ok(Write::Remove(args.texts())))
    }),
    Spec::reads("hexists", 3, |args| args.reads(Hash, |args| Ok(Read::One(args.text()?, Shown::Presence)))),
    Spec::reads("hget", 3, |args| args.reads(Hash, |args| Ok(Read::One(args.text()?, Shown::Value)))),
    Spec::reads("hgetall", 2, |args| args.reads(Hash, |_| Ok(Read::All(Shown::NameAndValue)))),
    Spec::writes("hincrby", 4, Stage::Count, |args| {
        args.writes(Hash, |args| Ok(Write::Increment(args.text()?, args.number()?)))
    }),
    Spec::writes("hincrbyfloat", 4, Stage::Count, |args| {
        args.writes(Hash, |args| Ok(Write::IncrementDecimal(args.text()?, args.decimal()?)))
    }),
    Spec::reads("hkeys", 2, |args| args.reads(Hash, |_| Ok(Read::All(Shown::Name)))),
    Spec::reads("hlen", 2, |args| args.reads(Hash, |_| Ok(Read::Count))),
    Spec::reads("hmget", -3, |args| args.reads(Hash, |args| Ok(Read::Some(args.texts(), Shown::Value)))),
    Spec::writes("hmset", -4, Stage::Store, |args| args.writes(Hash, |args| args.fields(true, true))),
    Spec::reads("hrandfield", -2, |args| {
        args.reads(Hash, |args| args.random(Some(("WITHVALUES", Shown::NameAndValue))))
    }),
    Spec::reads("hscan", -3, |args| args.reads(Hash, |args| args.scan(Shown::NameAndValue))),
    Spec::writes("hset", -4, Stage::Store, |args| args.writes(Hash, |args| args.fields(true, false))),
    Spec::writes("hsetnx", 4, Stage::Claim, |args| args.writes(Hash, |args| args.fields(false, false))),
    Spec::reads("hstrlen", 3, |args| args.reads(Hash, |args| Ok(Read::One(args.text()?, Shown::Length)))),
    Spec::reads("hvals", 2, |args| args.reads(Hash, |_| Ok(Read::All(Shown::Value)))),
];

impl Arguments<'_> {
    fn fields(&mut self, replaces: bool, says_ok: bool) -> Result<Write, Error> {
        Ok(Write::Put { entries: self.pairs()?, replaces, says_ok })
    }
}
