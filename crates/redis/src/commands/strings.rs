//! Reads the arguments of the commands for strings, and for keys of any type.

use super::arguments::{Arguments, SYNTAX};
use super::{Command, Gathered, stored_key};
use crate::action::{Action, Expiry, If, IfExpiry, Says, too_large};
use crate::contents::Across;
use crate::error::{Code, Error};
use crate::number::{NOT_A_FLOAT, float, integer};
use bytes::Bytes;
use thrifty_core::record::MAX_VALUE_BYTES;
use thrifty_core::record::database::Database;
use thrifty_core::record::ttl::Ttl;

pub(super) const SECOND: u64 = 1_000;
pub(super) const MILLISECOND: u64 = 1;

pub(super) fn set(value: Bytes, expiry: Expiry, only: Option<If>, says: Says) -> Action {
    Action::Set { value, expiry, only, says }
}

impl Arguments<'_> {
    pub(super) fn set_many(&mut self) -> Result<Command, Error> {
        let actions =
            self.values()?.into_iter().map(|(key, it)| (key, set(it, Expiry::Never, None, Says::Status)));
        Command::of_many(Gathered::Ok, actions.collect())
    }

    /// The remaining arguments, which are keys with values. One value that is too large fails them all.
    pub(super) fn values(&mut self) -> Result<Vec<(Bytes, Bytes)>, Error> {
        let database = self.database();
        let stored = |(key, value): (Bytes, Bytes)| match value.len() > MAX_VALUE_BYTES {
            true => Err(too_large()),
            false => Ok((stored_key(database, &key)?, value)),
        };
        self.pairs()?.into_iter().map(stored).collect()
    }

    pub(super) fn rename(&mut self, replaces: bool) -> Result<Across, Error> {
        Ok(Across::Rename { from: self.key()?, to: self.key()?, replaces })
    }

    pub(super) fn move_key(&mut self) -> Result<Across, Error> {
        let from = self.key()?;
        let to = stored_key(self.other_database()?, &from.slice_ref(Database::of(&from).1))?;
        Ok(Across::Move { from, to })
    }

    pub(super) fn copy(&mut self) -> Result<Across, Error> {
        let (from, to, mut database, mut replaces) = (self.key()?, self.text()?, self.database(), false);
        while let Some(option) = self.option() {
            match &*option {
                "REPLACE" => replaces = true,
                "DB" => database = self.other_database()?,
                _ => return Err(SYNTAX),
            }
        }
        Ok(Across::Copy { from, to: stored_key(database, &to)?, replaces })
    }

    pub(super) fn set(&mut self) -> Result<Action, Error> {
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
        Ok(set(value, self.expiry(expiry)?.unwrap_or(Expiry::Never), only, says))
    }

    /// `SETEX` and `PSETEX` have the time before the value.
    pub(super) fn set_with_ttl(&mut self, unit: u64) -> Result<Action, Error> {
        let number = self.number()?;
        Ok(set(self.text()?, self.after(number, unit)?, None, Says::Status))
    }

    pub(super) fn get_and_expire(&mut self) -> Result<Action, Error> {
        let mut expiry = None;
        while let Some(option) = self.option() {
            self.expiry_option(&option, "PERSIST", &mut expiry)?;
        }
        Ok(Action::GetAndExpire(self.expiry(expiry)?.unwrap_or(Expiry::Keep)))
    }

    /// Notes an option for the expiry, with its number. Only `plain` has none. The same option may come again.
    fn expiry_option(
        &mut self,
        option: &str,
        plain: &'static str,
        noted: &mut Option<(&'static str, Bytes)>,
    ) -> Result<(), Error> {
        let option = [plain, "EX", "PX", "EXAT", "PXAT"].into_iter().find(|known| *known == option);
        let option =
            option.filter(|it| noted.as_ref().is_none_or(|(before, _)| before == it)).ok_or(SYNTAX)?;
        *noted = Some((option, if option == plain { Bytes::new() } else { self.text()? }));
        Ok(())
    }

    fn expiry(&self, noted: Option<(&str, Bytes)>) -> Result<Option<Expiry>, Error> {
        let read = |(option, number): (&str, Bytes)| match option {
            "EX" => self.after(integer(&number)?, SECOND),
            "PX" => self.after(integer(&number)?, MILLISECOND),
            "EXAT" => self.positive_ms(integer(&number)?, SECOND).map(Expiry::At),
            "PXAT" => self.positive_ms(integer(&number)?, MILLISECOND).map(Expiry::At),
            "KEEPTTL" => Ok(Expiry::Keep),
            _ => Ok(Expiry::Never),
        };
        noted.map(read).transpose()
    }

    fn invalid_time(&self) -> Error {
        Error::new(Code::Err, format!("invalid expire time in '{}' command", self.name()))
    }

    fn ms(&self, number: i64, unit: u64) -> Result<i64, Error> {
        number.checked_mul(unit as i64).ok_or_else(|| self.invalid_time())
    }

    fn positive_ms(&self, number: i64, unit: u64) -> Result<u64, Error> {
        u64::try_from(self.ms(number, unit)?).ok().filter(|ms| *ms > 0).ok_or_else(|| self.invalid_time())
    }

    fn after(&self, number: i64, unit: u64) -> Result<Expiry, Error> {
        let ttl = Ttl::from_ms(self.positive_ms(number, unit)?);
        ttl.map(Expiry::After).map_err(|_too_long| {
            Error::new(Code::Err, format!("{}: it is at most 100 years", self.invalid_time().message()))
        })
    }

    /// `EXPIRE` and its relatives. A time that has passed deletes the key.
    pub(super) fn expire(&mut self, unit: u64, is_absolute: bool) -> Result<Action, Error> {
        let (number, mut only) = (self.text()?, IfExpiry::default());
        while let Some(option) = self.option() {
            *match &*option {
                "NX" => &mut only.has_none,
                "XX" => &mut only.has_one,
                "GT" => &mut only.is_earlier,
                "LT" => &mut only.is_later,
                other => return Err(Error::new(Code::Err, format!("Unsupported option {other}"))),
            } = true;
        }
        if only.has_none && (only.has_one || only.is_earlier || only.is_later) {
            return Err(Error::fixed(
                Code::Err,
                "NX and XX, GT or LT options at the same time are not compatible",
            ));
        }
        if only.is_earlier && only.is_later {
            return Err(Error::fixed(Code::Err, "GT and LT options at the same time are not compatible"));
        }
        let number = integer(&number)?;
        let expiry = match u64::try_from(self.ms(number, unit)?).unwrap_or(0) {
            ms if is_absolute || ms == 0 => Expiry::At(ms),
            _ => self.after(number, unit)?,
        };
        Ok(Action::Expire(expiry, only))
    }

    pub(super) fn decrement(&mut self) -> Result<Action, Error> {
        Ok(Action::Increment(
            self.number()?.checked_neg().ok_or(Error::fixed(Code::Err, "decrement would overflow"))?,
        ))
    }

    /// A number that may have a point, as the client has written it.
    pub(super) fn decimal(&mut self) -> Result<Bytes, Error> {
        Some(self.text()?).filter(|text| float(text).is_some()).ok_or(NOT_A_FLOAT)
    }

    pub(super) fn overwrite(&mut self) -> Result<Action, Error> {
        let at = usize::try_from(self.number()?)
            .map_err(|_negative| Error::fixed(Code::Err, "offset is out of range"))?;
        Ok(Action::Overwrite(at, self.text()?))
    }

    pub(super) fn delete_if(&mut self) -> Result<Action, Error> {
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
