//! The commands for keys of any type.

use crate::action::{Action, Says};
use crate::commands::{Arguments, Gathered, Keys, SYNTAX, Spec, stored_key};
use crate::contents::Across;
use crate::error::Error;
use crate::pipeline::Stage;
use thrifty_core::record::database::Database;

pub(in crate::commands) const COMMANDS: &[Spec] = &[
    Spec::writes("copy", -3, Stage::Transaction, |args| args.across(Arguments::copy)).keys(Keys::FirstTwo),
    Spec::writes("del", -2, Stage::Release, |args| args.each(Gathered::Sum, DELETE)).keys(Keys::All),
    Spec::reads("exists", -2, |args| args.each(Gathered::Sum, Action::Exists)).keys(Keys::All),
    Spec::writes("move", 3, Stage::Transaction, |args| args.across(Arguments::move_key)),
    Spec::writes("rename", 3, Stage::Transaction, |args| args.across(|args| args.rename(true)))
        .keys(Keys::FirstTwo),
    Spec::writes("renamenx", 3, Stage::Transaction, |args| args.across(|args| args.rename(false)))
        .keys(Keys::FirstTwo),
    Spec::reads("touch", -2, |args| args.each(Gathered::Sum, Action::Exists)).keys(Keys::All),
    Spec::reads("type", 2, |args| args.one(|_| Ok(Action::Type))),
    Spec::writes("unlink", -2, Stage::Release, |args| args.each(Gathered::Sum, DELETE)).keys(Keys::All),
];

const DELETE: Action = Action::Delete { only: None, says: Says::Number };

impl Arguments<'_> {
    fn rename(&mut self, replaces: bool) -> Result<Across, Error> {
        Ok(Across::Rename { from: self.key()?, to: self.key()?, replaces })
    }

    fn move_key(&mut self) -> Result<Across, Error> {
        let from = self.key()?;
        let to = stored_key(self.other_database()?, &from.slice_ref(Database::of(&from).1))?;
        Ok(Across::Move { from, to })
    }

    fn copy(&mut self) -> Result<Across, Error> {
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
}
