//! A blocking command, and the plain commands with which it is [tried](super).

use super::{Block, MAX_KEYS};
use crate::action::Action;
use crate::commands::{Command, LAST_IDS, Spec};
use crate::contents::Across;
use crate::error::{Code, Error};
use crate::reply::{Reply, encode_command};
use bytes::{Bytes, BytesMut};
use thrifty_core::record::database::Database;

const TOO_MANY_KEYS: Error = Error::fixed(
    Code::Err,
    "a blocking command waits for at most 128 keys; nothing was done: use several connections",
);

/// See the module's documentation.
pub struct Blocking {
    pub block: Block,
    spec: &'static Spec,
    database: Database,
    arguments: Vec<Bytes>,
    command: Command,
    /// Whether an `XREAD` still has to learn which ids its `$` stand for.
    lacks_ids: bool,
}

/// What the reply to a try means.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Tried {
    /// The client gets the reply, which has what it has waited for.
    Got,
    /// The client gets the reply, which is an error.
    Refused,
    /// The keys have nothing for it.
    Nothing,
    /// Nothing was done, for a reason that may pass.
    Unavailable,
    /// The next try has to follow at once.
    Prepared,
}

impl Blocking {
    /// `None` if the command doesn't wait. Otherwise `command` is its plain form.
    pub fn of(
        spec: &'static Spec,
        database: Database,
        arguments: &[Bytes],
        command: &Command,
    ) -> Result<Option<Self>, Error> {
        let (Some(timeout), Action::Across(across)) =
            (spec.blocks.and_then(|time| time(arguments)), &command.first.action)
        else {
            return Ok(None);
        };
        let mut keys = match &**across {
            Across::LastIds(_) => return Ok(None),
            Across::MoveElement { from, .. } => vec![from.clone()],
            other => Vec::from_iter(other.keys().into_iter().map(|(key, _)| key)),
        };
        if keys.len() > MAX_KEYS {
            return Err(TOO_MANY_KEYS);
        }
        let takes = !across.only_reads();
        let lacks_ids = !takes && arguments[arguments.len() - keys.len()..].iter().any(|id| id == "$");
        keys.sort_unstable();
        keys.dedup();
        // A key's watch outlives this command, and must not keep the buffer in which that has arrived.
        let keys = Vec::from_iter(keys.iter().map(|key| Bytes::copy_from_slice(key)));
        let (block, arguments, command) =
            (Block { keys, takes, timeout }, arguments.to_vec(), command.clone());
        Ok(Some(Blocking { block, spec, database, arguments, command, lacks_ids }))
    }

    /// The name of the command.
    pub fn name(&self) -> &'static str {
        self.spec.name
    }

    /// All keys that a try may write.
    pub fn written_keys(&self) -> impl Iterator<Item = Bytes> {
        self.command.first.keys().into_iter().filter(|(_, usage)| usage.writes).map(|(key, _)| key)
    }

    /// The command for the next try.
    pub fn next_try(&self) -> Result<Command, Error> {
        if !self.lacks_ids {
            return Ok(self.command.clone());
        }
        let keys = &self.arguments[self.first_id() - self.streams()..self.first_id()];
        self.parse(&[&[Bytes::from(LAST_IDS), Bytes::from("STREAMS")], keys].concat())
    }

    /// Takes the reply to a try.
    pub fn tried(&mut self, reply: &Reply) -> Tried {
        match reply {
            Reply::Null | Reply::NullList => Tried::Nothing,
            Reply::Error(why) if why.code() == Code::TryAgain => Tried::Unavailable,
            Reply::Error(_) => Tried::Refused,
            Reply::Text(last_ids) if self.lacks_ids => {
                let first = self.first_id();
                for (id, last) in self.arguments[first..].iter_mut().zip(last_ids.split(|byte| *byte == b' '))
                {
                    if *id == "$" {
                        *id = last_ids.slice_ref(last);
                    }
                }
                let Ok(command) = self.parse(&self.arguments) else { return Tried::Unavailable };
                (self.command, self.lacks_ids) = (command, false);
                Tried::Prepared
            }
            _ => Tried::Got,
        }
    }

    /// The number of streams of an `XREAD`. Its last arguments are their keys, and then their ids.
    fn streams(&self) -> usize {
        self.command.first.keys().len()
    }

    fn first_id(&self) -> usize {
        self.arguments.len() - self.streams()
    }

    fn parse(&self, arguments: &[Bytes]) -> Result<Command, Error> {
        let mut text = BytesMut::new();
        encode_command(&[self.spec.name.as_bytes()], arguments, &mut text);
        self.spec.command(self.database, arguments, text.freeze())
    }
}
