//! The commands for lists.
//!
//! Each pop is a transaction. Its orchestrator is the node that has the client, and knows the element before the
//! commit. So no other node's death loses that.

use super::structures::{timeout_first, timeout_last};
use crate::commands::{Arguments, Command, Keys, SYNTAX, Spec};
use crate::contents::{Across, Popped};
use crate::error::{Code, Error};
use crate::pipeline::Stage;
use crate::structures::End::{Left, Right};
use crate::structures::{End, ListRead, ListWrite, Read, Write};
use bytes::Bytes;
use thrifty_core::record::structure::Kind::List;

pub(in crate::commands) const COMMANDS: &[Spec] = &[
    Spec::writes("blmove", 6, Stage::Transaction, |args| args.move_element(None, true))
        .keys(Keys::FirstTwo)
        .blocks(timeout_last),
    Spec::writes("blmpop", -5, Stage::Release, |args| args.timeout().and_then(|_| args.pop_elements()))
        .keys(Keys::Counted)
        .blocks(timeout_first),
    Spec::writes("blpop", -3, Stage::Release, |args| args.pop_with_key(Left))
        .keys(Keys::AllButLast)
        .blocks(timeout_last),
    Spec::writes("brpop", -3, Stage::Release, |args| args.pop_with_key(Right))
        .keys(Keys::AllButLast)
        .blocks(timeout_last),
    Spec::writes("brpoplpush", 4, Stage::Transaction, |args| args.move_element(Some((Right, Left)), true))
        .keys(Keys::FirstTwo)
        .blocks(timeout_last),
    Spec::reads("lindex", 3, |args| args.read_list(|args| Ok(ListRead::Element(args.number()?)))),
    Spec::writes("linsert", 5, Stage::Count, |args| args.write_list(Arguments::insert)),
    Spec::reads("llen", 2, |args| args.reads(List, |_| Ok(Read::Count))),
    Spec::writes("lmove", 5, Stage::Transaction, |args| args.move_element(None, false)).keys(Keys::FirstTwo),
    Spec::writes("lmpop", -4, Stage::Release, |args| args.pop_elements()).keys(Keys::Counted),
    Spec::writes("lpop", -2, Stage::Release, |args| args.pop(Left)),
    Spec::reads("lpos", -3, |args| args.read_list(Arguments::find)),
    Spec::writes("lpush", -3, Stage::Count, |args| args.push(Left, true)),
    Spec::writes("lpushx", -3, Stage::Count, |args| args.push(Left, false)),
    Spec::reads("lrange", 4, |args| {
        args.read_list(|args| Ok(ListRead::Range(args.number()?, args.number()?)))
    }),
    Spec::writes("lrem", 4, Stage::Release, |args| args.write_list(Arguments::remove_elements)),
    Spec::writes("lset", 4, Stage::Store, |args| {
        args.write_list(|args| Ok(ListWrite::Set(args.number()?, args.job()?)))
    }),
    Spec::writes("ltrim", 4, Stage::Release, |args| {
        args.write_list(|args| Ok(ListWrite::Trim(args.number()?, args.number()?)))
    }),
    Spec::writes("rpop", -2, Stage::Release, |args| args.pop(Right)),
    Spec::writes("rpoplpush", 3, Stage::Transaction, |args| args.move_element(Some((Right, Left)), false))
        .keys(Keys::FirstTwo),
    Spec::writes("rpush", -3, Stage::Count, |args| args.push(Right, true)),
    Spec::writes("rpushx", -3, Stage::Count, |args| args.push(Right, false)),
];

impl Arguments<'_> {
    fn read_list(
        &mut self,
        read: impl FnOnce(&mut Self) -> Result<ListRead, Error>,
    ) -> Result<Command, Error> {
        self.reads(List, |args| read(args).map(Read::List))
    }

    fn write_list(
        &mut self,
        read: impl FnOnce(&mut Self) -> Result<ListWrite, Error>,
    ) -> Result<Command, Error> {
        self.writes(List, |args| read(args).map(Write::List))
    }

    /// One of two words, which stand for the left and the right.
    fn end_named(&mut self, [left, right]: [&str; 2]) -> Result<End, Error> {
        [(left, Left), (right, Right)]
            .into_iter()
            .find(|(word, _)| self.flag(word))
            .map(|(_, end)| end)
            .ok_or(SYNTAX)
    }

    fn list_end(&mut self) -> Result<End, Error> {
        self.end_named(["LEFT", "RIGHT"])
    }

    fn push(&mut self, to: End, creates: bool) -> Result<Command, Error> {
        self.write_list(|args| {
            let elements = (0..args.len()).map(|_| args.job()).collect::<Result<_, _>>()?;
            Ok(ListWrite::Push { to, elements, creates })
        })
    }

    fn pop_of(&mut self, keys: Vec<Bytes>, pop: ListWrite, shown: Popped) -> Result<Command, Error> {
        self.across(|_| Ok(Across::PopFirst { keys, kind: List, pop: Write::List(pop), shown }))
    }

    fn pop(&mut self, from: End) -> Result<Command, Error> {
        let (key, count) = (self.key()?, self.count()?);
        self.pop_of(vec![key], ListWrite::Pop(from, count), Popped::Alone)
    }

    fn pop_with_key(&mut self, from: End) -> Result<Command, Error> {
        let keys = self.keys_and_timeout()?;
        self.pop_of(keys, ListWrite::Pop(from, Some(1)), Popped::AfterKey)
    }

    fn pop_elements(&mut self) -> Result<Command, Error> {
        let (keys, from) = (self.counted_keys()?, self.list_end()?);
        let count = self.count_option()?;
        self.pop_of(keys, ListWrite::Pop(from, Some(count)), Popped::BesideKey)
    }

    /// The older commands have the ends in their names.
    fn move_element(&mut self, named: Option<(End, End)>, has_timeout: bool) -> Result<Command, Error> {
        self.across(|args| {
            let (from, to) = (args.key()?, args.key()?);
            let ends = named.map_or_else(|| Ok::<_, Error>((args.list_end()?, args.list_end()?)), Ok)?;
            has_timeout.then(|| args.timeout()).transpose()?;
            Ok(Across::MoveElement { from, to, ends })
        })
    }

    fn insert(&mut self) -> Result<ListWrite, Error> {
        Ok(ListWrite::Insert {
            at: self.end_named(["BEFORE", "AFTER"])?,
            beside: self.text()?,
            element: self.job()?,
        })
    }

    fn remove_elements(&mut self) -> Result<ListWrite, Error> {
        let count = self.number()?;
        let most = if count == 0 { usize::MAX } else { count.unsigned_abs() as usize };
        Ok(ListWrite::Remove(self.text()?, if count < 0 { Right } else { Left }, most))
    }

    fn find(&mut self) -> Result<ListRead, Error> {
        let (element, mut rank, mut count, mut most) = (self.text()?, 1, None, usize::MAX);
        let or_all = |number: i64, error| match usize::try_from(number) {
            Ok(0) => Ok(usize::MAX),
            other => other.map_err(|_negative| Error::fixed(Code::Err, error)),
        };
        while let Some(option) = self.option() {
            match &*option {
                "RANK" => {
                    rank = Some(self.number()?).filter(|rank| *rank != 0 && *rank != i64::MIN).ok_or(
                        Error::fixed(
                            Code::Err,
                            "RANK can't be zero: use 1 for the first match, or -1 for the last one",
                        ),
                    )?;
                }
                "COUNT" => count = Some(or_all(self.number()?, "COUNT can't be negative")?),
                "MAXLEN" => most = or_all(self.number()?, "MAXLEN can't be negative")?,
                _ => return Err(SYNTAX),
            }
        }
        let (from, skips) = (if rank < 0 { Right } else { Left }, rank.unsigned_abs() as usize - 1);
        Ok(ListRead::Find { element, from, skips, count, most })
    }
}
