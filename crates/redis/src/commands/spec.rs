//! The declaration of a command: all that the session, the pipeline, scripts and `COMMAND` know about it.

use super::{Arguments, Change, Command, Context, Eval, Query, wrong_number};
use crate::contents::Contents;
use crate::error::{Code, Error};
use crate::pipeline::Stage;
use crate::reply::Reply;
use crate::script::Script;
use bytes::Bytes;
use std::time::Duration;
use thrifty_core::record::database::Database;

/// Reads the arguments of a command, whose number fits its [arity](Spec::arity).
pub type Parse<T> = fn(&mut Arguments<'_>) -> Result<T, Error>;

/// Carries out a command that waits for nothing.
pub type Answer = fn(&mut dyn Context, &[Bytes]) -> Result<Reply, Error>;

/// Carries out a command for a script. Returns `None` if scripts have no such command with these arguments.
pub type Call = fn(&Script, &mut Contents, &[Bytes]) -> Option<Result<Reply, Error>>;

/// Picks some of a command's arguments.
pub type Pick = fn(&[Bytes]) -> &[Bytes];

/// How long a command waits; `None` stands for ever.
pub type Timeout = Option<Duration>;

/// Finds the timeout in the valid arguments of a command, if it is to wait.
pub(crate) type FindTimeout = fn(&[Bytes]) -> Option<Timeout>;

/// A command. Its constructor says how it [runs](Runs), and sets the usual rules for that. Exceptions follow it.
#[derive(Clone, Copy)]
pub struct Spec {
    /// In lower case.
    pub name: &'static str,
    /// The number of its words, with the name. If it is negative, there may be more.
    pub arity: i64,
    pub keys: Keys,
    pub access: Access,
    pub runs: Runs,
    /// The earlier writes of its pipeline for which it waits. Its parser may choose another stage for some options.
    pub stage: Stage,
    pub in_multi: InMulti,
    pub in_script: InScript,
    pub while_subscribed: WhileSubscribed,
    pub is_allowed_before_login: bool,
    /// Whether a port that is only a Sentinel has it.
    pub is_allowed_at_sentinel: bool,
    /// Picks the arguments that are hashes of scripts. The node first fetches those that it doesn't have.
    pub script_hashes: Option<Pick>,
    /// Whether its reply often has the names of other keys, which a script may go on to use.
    pub may_return_keys: bool,
    /// Set if it may [wait](crate::blocking) for its keys. In a `MULTI` or a script, it never does.
    pub blocks: Option<FindTimeout>,
}

/// Which arguments are keys, as `COMMAND` reports it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Keys {
    None,
    First,
    /// The one after a subcommand.
    Second,
    FirstTwo,
    All,
    AllButLast,
    /// Each key is followed by its value.
    WithValues,
    /// An argument says how many keys follow.
    Counted,
    FirstAndCounted,
    /// Half of those after `STREAMS`.
    Streams,
}

/// What a command may do with stored data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    Reads,
    Writes,
    /// It uses no data, or only its run can tell.
    Unspecified,
}

/// How a command is carried out.
#[derive(Clone, Copy)]
pub enum Runs {
    /// The pipeline sends its actions to the owners of its keys.
    OnKeys(Parse<Command>),
    /// The same for a Lua script.
    Script(Eval),
    /// The node asks the whole ring, after all earlier commands of the connection and before the later ones.
    Query(Parse<Query>),
    /// The node sends the second argument to the subscribers of the first, after all earlier commands.
    Publish,
    /// It concerns only the connection or its node, and has its reply at once.
    AtOnce(Answer),
    /// It changes how the session takes the next commands.
    Control(Control),
}

/// See [`Runs::Control`].
#[derive(Clone, Copy)]
pub enum Control {
    Multi,
    Exec,
    Discard,
    Watch,
    ChangeSubscriptions(Parse<Change>),
    Reset,
    Quit,
}

/// What happens to a command between `MULTI` and `EXEC`.
#[derive(Clone, Copy)]
pub enum InMulti {
    /// It runs at `EXEC`: a command for keys in the transaction, and a query [beside](crate::multi) it. The function
    /// tells its other effect from its arguments, which may be invalid.
    Queued(fn(&[Bytes]) -> Effect),
    /// It runs now.
    NotQueued,
    /// It fails, and so does the `EXEC`.
    Refused,
}

/// What `EXEC` has to know about a queued command before it runs any, besides its keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Effect {
    None,
    /// The commands after it use this database; `None` if that doesn't exist.
    Selects(Option<Database>),
    /// It changes the connection or its node, even if a watched key has changed.
    ChangesSettings,
    /// The node has to confirm the ring's time first.
    ReadsTime,
    /// Its reply is much longer than the command. A `MULTI` has only some of these.
    Report,
    /// The same, but the reply grows with the node's load.
    LongReport,
}

/// What happens if a script calls a command.
#[derive(Clone, Copy)]
pub enum InScript {
    /// It runs on the keys that are locked for the script.
    OnKeys,
    Instead(Call),
    Refused,
}

/// What happens to a command of a subscriber in version 2 of the protocol, where replies look like messages.
#[derive(Clone, Copy)]
pub enum WhileSubscribed {
    Allowed,
    Instead(Answer),
    Refused,
}

impl Spec {
    const fn new(name: &'static str, arity: i64, runs: Runs) -> Self {
        Spec {
            name,
            arity,
            keys: Keys::None,
            access: Access::Unspecified,
            runs,
            stage: Stage::Read,
            in_multi: InMulti::Queued(|_| Effect::None),
            in_script: InScript::Refused,
            while_subscribed: WhileSubscribed::Refused,
            is_allowed_before_login: false,
            is_allowed_at_sentinel: false,
            script_hashes: None,
            may_return_keys: false,
            blocks: None,
        }
    }

    /// A command that reads the key in its first argument.
    pub(super) const fn reads(name: &'static str, arity: i64, parse: Parse<Command>) -> Self {
        let spec = Spec::new(name, arity, Runs::OnKeys(parse));
        Spec { keys: Keys::First, access: Access::Reads, in_script: InScript::OnKeys, ..spec }
    }

    /// A command that changes the key in its first argument.
    pub(super) const fn writes(name: &'static str, arity: i64, stage: Stage, parse: Parse<Command>) -> Self {
        Spec { access: Access::Writes, stage, ..Spec::reads(name, arity, parse) }
    }

    pub(super) const fn script(name: &'static str, arity: i64, eval: Eval) -> Self {
        let access = if eval.read_only { Access::Reads } else { Access::Unspecified };
        Spec { keys: Keys::Counted, access, ..Spec::new(name, arity, Runs::Script(eval)) }
    }

    pub(super) const fn query(name: &'static str, arity: i64, parse: Parse<Query>) -> Self {
        Spec::new(name, arity, Runs::Query(parse))
    }

    pub(super) const fn publishes(name: &'static str, arity: i64) -> Self {
        Spec::new(name, arity, Runs::Publish)
    }

    pub(super) const fn at_once(name: &'static str, arity: i64, answer: Answer) -> Self {
        Spec::new(name, arity, Runs::AtOnce(answer))
    }

    pub(super) const fn control(name: &'static str, arity: i64, control: Control) -> Self {
        Spec { in_multi: InMulti::NotQueued, ..Spec::new(name, arity, Runs::Control(control)) }
    }

    pub(super) const fn keys(self, keys: Keys) -> Self {
        Spec { keys, ..self }
    }

    pub(super) const fn access(self, access: Access) -> Self {
        Spec { access, ..self }
    }

    pub(super) const fn in_multi(self, in_multi: InMulti) -> Self {
        Spec { in_multi, ..self }
    }

    pub(super) const fn in_script(self, in_script: InScript) -> Self {
        Spec { in_script, ..self }
    }

    pub(super) const fn while_subscribed(self, while_subscribed: WhileSubscribed) -> Self {
        Spec { while_subscribed, ..self }
    }

    pub(super) const fn before_login(self) -> Self {
        Spec { is_allowed_before_login: true, ..self }
    }

    pub(super) const fn at_sentinel(self) -> Self {
        Spec { is_allowed_at_sentinel: true, ..self }
    }

    pub(super) const fn script_hashes(self, pick: Pick) -> Self {
        Spec { script_hashes: Some(pick), ..self }
    }

    pub(super) const fn may_return_keys(self) -> Self {
        Spec { may_return_keys: true, ..self }
    }

    pub(super) const fn blocks(self, timeout: FindTimeout) -> Self {
        Spec { blocks: Some(timeout), ..self }
    }

    /// Checks the number of arguments after the name.
    #[inline]
    pub fn check_arity(&self, arguments: &[Bytes]) -> Result<(), Error> {
        let words = arguments.len() as i64 + 1;
        if words == self.arity || (self.arity < 0 && words >= -self.arity) {
            return Ok(());
        }
        Err(wrong_number(self.name))
    }

    /// Checks and reads the arguments of a command that [runs on keys](Runs::OnKeys). `text` is the whole command.
    pub fn command(&self, database: Database, arguments: &[Bytes], text: Bytes) -> Result<Command, Error> {
        let Runs::OnKeys(parse) = self.runs else {
            return Err(Error::new(Code::Err, format!("'{}' is no command for keys", self.name)));
        };
        self.check_arity(arguments)?;
        parse(&mut Arguments::new(self, database, arguments, text))
    }
}
