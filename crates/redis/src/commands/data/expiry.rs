//! The commands for the expiry of a key, and the options for it that other commands share.

use crate::action::{Action, Expiry, IfExpiry};
use crate::commands::{Arguments, SYNTAX, Spec};
use crate::error::{Code, Error};
use crate::number::integer;
use crate::pipeline::Stage;
use bytes::Bytes;
use thrifty_core::record::ttl::Ttl;

pub(in crate::commands) const COMMANDS: &[Spec] = &[
    Spec::writes("expire", -3, Stage::Release, |args| args.one(|args| args.expire(SECOND, false))),
    Spec::writes("expireat", -3, Stage::Release, |args| args.one(|args| args.expire(SECOND, true))),
    Spec::reads("expiretime", 2, |args| args.one(|_| Ok(Action::ExpiresAt(SECOND)))),
    Spec::writes("persist", 2, Stage::Release, |args| {
        args.one(|_| Ok(Action::Expire(Expiry::Never, IfExpiry::HAS_ONE)))
    }),
    Spec::writes("pexpire", -3, Stage::Release, |args| args.one(|args| args.expire(MILLISECOND, false))),
    Spec::writes("pexpireat", -3, Stage::Release, |args| args.one(|args| args.expire(MILLISECOND, true))),
    Spec::reads("pexpiretime", 2, |args| args.one(|_| Ok(Action::ExpiresAt(MILLISECOND)))),
    Spec::reads("pttl", 2, |args| args.one(|_| Ok(Action::TimeLeft(MILLISECOND)))),
    Spec::reads("ttl", 2, |args| args.one(|_| Ok(Action::TimeLeft(SECOND)))),
];

pub(super) const SECOND: u64 = 1_000;
pub(super) const MILLISECOND: u64 = 1;

impl Arguments<'_> {
    /// Notes an option for the expiry, with its number. Only `plain` has none. The same option may come again.
    pub(super) fn expiry_option(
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

    pub(super) fn expiry(&self, noted: Option<(&str, Bytes)>) -> Result<Option<Expiry>, Error> {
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

    pub(super) fn after(&self, number: i64, unit: u64) -> Result<Expiry, Error> {
        let ttl = Ttl::from_ms(self.positive_ms(number, unit)?);
        ttl.map(Expiry::After).map_err(|_too_long| {
            Error::new(Code::Err, format!("{}: it is at most 100 years", self.invalid_time().message()))
        })
    }

    /// `EXPIRE` and its relatives. A time that has passed deletes the key.
    fn expire(&mut self, unit: u64, is_absolute: bool) -> Result<Action, Error> {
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
}
