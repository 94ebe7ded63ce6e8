//! The commands for strings, and for the numbers in them.

use super::expiry::{MILLISECOND, SECOND};
use crate::action::{Action, Expiry, If, Says, too_large};
use crate::commands::{Arguments, Command, Gathered, Keys, Spec, stored_key};
use crate::contents::Across;
use crate::error::{Code, Error};
use crate::number::{NOT_A_FLOAT, float};
use crate::pipeline::Stage;
use bytes::Bytes;
use thrifty_core::record::MAX_VALUE_BYTES;

pub(in crate::commands) const COMMANDS: &[Spec] = &[
    Spec::writes("append", 3, Stage::Store, |args| args.one(|args| Ok(Action::Append(args.text()?)))),
    Spec::writes("decr", 2, Stage::Count, |args| args.one(|_| Ok(Action::Increment(-1)))),
    Spec::writes("decrby", 3, Stage::Count, |args| args.one(Arguments::decrement)),
    Spec::writes("delex", -2, Stage::Release, |args| args.one(Arguments::delete_if)),
    Spec::writes("delifeq", 3, Stage::Release, |args| {
        args.one(|args| Ok(Action::Delete { only: Some(args.text()?), says: Says::Number }))
    }),
    Spec::reads("get", 2, |args| args.one(|_| Ok(Action::Get))),
    Spec::writes("getdel", 2, Stage::Release, |args| {
        args.one(|_| Ok(Action::Delete { only: None, says: Says::OldValue }))
    }),
    Spec::writes("getex", -2, Stage::Release, |args| args.one(Arguments::get_and_expire)),
    Spec::reads("getrange", 4, |args| args.one(|args| Ok(Action::Part(args.number()?, args.number()?)))),
    Spec::writes("getset", 3, Stage::Store, |args| {
        args.one(|args| Ok(set(args.text()?, Expiry::Never, None, Says::OldValue)))
    }),
    Spec::writes("incr", 2, Stage::Count, |args| args.one(|_| Ok(Action::Increment(1)))),
    Spec::writes("incrby", 3, Stage::Count, |args| args.one(|args| Ok(Action::Increment(args.number()?)))),
    Spec::writes("incrbyfloat", 3, Stage::Count, |args| {
        args.one(|args| args.decimal().map(Action::IncrementDecimal))
    }),
    Spec::reads("mget", -2, |args| args.each(Gathered::List, Action::GetIfString)).keys(Keys::All),
    Spec::writes("mset", -3, Stage::Store, |args| args.set_many()).keys(Keys::WithValues),
    Spec::writes("msetnx", -3, Stage::Transaction, |args| {
        args.across(|args| args.values().map(Across::SetAllIfAbsent))
    })
    .keys(Keys::WithValues),
    Spec::writes("psetex", 4, Stage::Store, |args| args.one(|args| args.set_with_ttl(MILLISECOND))),
    Spec::writes("set", -3, Stage::Store, |args| args.one(Arguments::set)),
    Spec::writes("setex", 4, Stage::Store, |args| args.one(|args| args.set_with_ttl(SECOND))),
    Spec::writes("setnx", 3, Stage::Claim, |args| {
        args.one(|args| Ok(set(args.text()?, Expiry::Never, Some(If::Absent), Says::Number)))
    }),
    Spec::writes("setrange", 4, Stage::Store, |args| args.one(Arguments::overwrite)),
    Spec::reads("strlen", 2, |args| args.one(|_| Ok(Action::Length))),
    Spec::reads("substr", 4, |args| args.one(|args| Ok(Action::Part(args.number()?, args.number()?)))),
];

fn set(value: Bytes, expiry: Expiry, only: Option<If>, says: Says) -> Action {
    Action::Set { value, expiry, only, says }
}

impl Arguments<'_> {
    fn set_many(&mut self) -> Result<Command, Error> {
        let plain_set = |(key, value)| (key, set(value, Expiry::Never, None, Says::Status));
        let actions = self.values()?.into_iter().map(plain_set).collect();
        Command::of_many(Gathered::Ok, self.stage, actions)
    }

    /// The remaining arguments, which are keys with values. One value that is too large fails them all.
    fn values(&mut self) -> Result<Vec<(Bytes, Bytes)>, Error> {
        let database = self.database();
        let stored = |(key, value): (Bytes, Bytes)| match value.len() > MAX_VALUE_BYTES {
            true => Err(too_large()),
            false => Ok((stored_key(database, &key)?, value)),
        };
        self.pairs()?.into_iter().map(stored).collect()
    }

    fn set(&mut self) -> Result<Action, Error> {
        let value = self.text()?;
        let (mut expiry, mut only, mut says) = (None, None, Says::Status);
        while let Some(option) = self.option() {
            match (&*option, &only) {
                ("GET", _) => says = Says::OldValue,
                ("NX", None | Some(If::Absent)) => only = Some(If::Absent),
                ("XX", None | Some(If::Present)) => only = Some(If::Present),
                ("IFEQ", None) => only = Some(If::Value(self.text()?)),
                _ => self.expiry_option(&option, "KEEPTTL", &mut expiry)?,
            }
        }
        if only.is_some() {
            self.stage = Stage::Claim;
        }
        Ok(set(value, self.expiry(expiry)?.unwrap_or(Expiry::Never), only, says))
    }

    /// `SETEX` and `PSETEX` have the time before the value.
    fn set_with_ttl(&mut self, unit: u64) -> Result<Action, Error> {
        let number = self.number()?;
        Ok(set(self.text()?, self.after(number, unit)?, None, Says::Status))
    }

    fn get_and_expire(&mut self) -> Result<Action, Error> {
        let mut expiry = None;
        while let Some(option) = self.option() {
            self.expiry_option(&option, "PERSIST", &mut expiry)?;
        }
        if expiry.is_none() {
            self.stage = Stage::Read;
        }
        Ok(Action::GetAndExpire(self.expiry(expiry)?.unwrap_or(Expiry::Keep)))
    }

    fn decrement(&mut self) -> Result<Action, Error> {
        Ok(Action::Increment(
            self.number()?.checked_neg().ok_or(Error::fixed(Code::Err, "decrement would overflow"))?,
        ))
    }

    /// A number that may have a point, as the client has written it.
    pub(super) fn decimal(&mut self) -> Result<Bytes, Error> {
        Some(self.text()?).filter(|text| float(text).is_some()).ok_or(NOT_A_FLOAT)
    }

    fn overwrite(&mut self) -> Result<Action, Error> {
        let at = usize::try_from(self.number()?)
            .map_err(|_negative| Error::fixed(Code::Err, "offset is out of range"))?;
        Ok(Action::Overwrite(at, self.text()?))
    }

    fn delete_if(&mut self) -> Result<Action, Error> {
        let only = match self.option().as_deref() {
            None => None,
            Some("IFEQ") => Some(self.text()?),
            Some(_) => {
                return Err(Error::fixed(
                    Code::Err,
                    "syntax error: of the conditions of DELEX, there is IFEQ",
                ));
            }
        };
        Ok(Action::Delete { only, says: Says::Number })
    }
}
