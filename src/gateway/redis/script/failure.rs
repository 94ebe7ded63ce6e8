//! Why a script fails, what it can catch, and what its client then reads.

use super::{NAME, sha1_hex};
use crate::core::tree::Absent;
use mlua::{Lua, Value};
use thrifty_redis::error::{Code, Error, Unsupported};

pub(super) const TOO_LONG: Error = Error::fixed(
    Code::Err,
    "the script takes too long: it may use 5 s of CPU time; it has changed nothing: let each call do less",
)
.because(Unsupported::ScriptTime);

pub(super) const TOO_LARGE: Error = Error::fixed(
    Code::Err,
    "the script needs too much memory: it may have 64 MiB; it has changed nothing: let each call do less",
)
.because(Unsupported::ScriptMemory);

/// How Lua says the same.
const NO_MEMORY: &str = "not enough memory";

/// Longer errors are cut. They can quote megabytes of a script's data, and don't count as its memory.
const MAX_ERROR_BYTES: usize = 4 << 10;

/// An error in a script. A script that doesn't catch it changes nothing, and its client gets the text.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum Failure {
    /// Its time is over. It can't catch this.
    #[error("{}", TOO_LONG)]
    TooLong,
    /// Its memory is full. It can't catch this either.
    #[error("{}", TOO_LARGE)]
    TooLarge,
    /// A command lacks pages, and this run must not wait. It can't catch this, nor the next two.
    #[error("the script lacks pages")]
    LacksPages,
    /// The pages of a command are lost, or too many.
    #[error("{0}")]
    Unreadable(Error),
    /// The node can't go on with the script's program.
    #[error("{0}")]
    Aborted(Error),
    /// An error with the first word that clients look for, such as that of a command. In Lua, it is `{err = text}`.
    #[error("{0}")]
    Reply(String),
    /// Any other error. In Lua, it is a string.
    #[error("ERR {0}")]
    Lua(String),
}

impl Failure {
    /// The failure of a command.
    pub(super) fn of_command(why: &Error) -> Self {
        Failure::Reply(cut(why.to_string().as_bytes()))
    }

    /// Whether a quick run has ended only because it is one.
    pub(super) fn needs_long_run(&self) -> bool {
        matches!(self, Failure::TooLong | Failure::TooLarge | Failure::LacksPages)
    }

    /// What it means that this value was raised. No code of the script runs for that.
    pub(super) fn raised(lua: &Lua, value: Value) -> mlua::Result<Self> {
        Ok(match value {
            Value::Error(error) => Failure::from(&*error),
            Value::String(text) if text == NO_MEMORY => Failure::TooLarge,
            Value::Table(table) => match table.raw_get("err")? {
                Value::String(text) => Failure::Reply(cut(&text.as_bytes())),
                _ => Failure::Lua("unknown error".into()),
            },
            Value::Boolean(value) => Failure::Lua(value.to_string()),
            other => {
                let name = other.type_name();
                Failure::Lua(lua.coerce_string(other)?.map_or(name.into(), |text| cut(&text.as_bytes())))
            }
        })
    }

    /// Adds the script and its line, in the words of Redis.
    pub(super) fn at(self, source: &[u8], line: Option<usize>) -> Self {
        if !matches!(self, Failure::Reply(_) | Failure::Lua(_)) {
            return self;
        }
        let line = line.map(|line| format!(":{line}")).unwrap_or_default();
        Failure::Reply(format!("{self} script: {}, on {NAME}{line}.", sha1_hex(source)))
    }
}

impl From<&mlua::Error> for Failure {
    fn from(error: &mlua::Error) -> Self {
        use mlua::Error::{BadArgument, CallbackError, MemoryError, RuntimeError, StackError};
        // A traceback may follow.
        let first_line = |text: &str| Failure::Lua(text.lines().next().unwrap_or_default().into());
        match error {
            CallbackError { cause, .. } => Failure::from(&**cause),
            BadArgument { pos, cause, .. } => match Failure::from(&**cause) {
                Failure::Lua(why) => Failure::Lua(format!("bad argument #{pos} ({why})")),
                limit => limit,
            },
            MemoryError(_) | StackError => Failure::TooLarge,
            RuntimeError(text) => first_line(text),
            other => {
                other.downcast_ref::<Failure>().cloned().unwrap_or_else(|| first_line(&other.to_string()))
            }
        }
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::TooLong => TOO_LONG,
            Failure::TooLarge => TOO_LARGE,
            Failure::LacksPages => Absent.into(),
            Failure::Unreadable(why) | Failure::Aborted(why) => why,
            Failure::Reply(line) => Error::parse(&line).with_cause_from_text(),
            Failure::Lua(message) => Error::new(Code::Err, message),
        }
    }
}

impl From<Failure> for mlua::Error {
    fn from(failure: Failure) -> Self {
        mlua::Error::external(failure)
    }
}

/// What a script gets of an error that it has caught. One that it can't catch is raised again.
pub(super) fn caught(lua: &Lua, error: Value) -> mlua::Result<Value> {
    match error {
        Value::Error(error) => match Failure::from(&*error) {
            Failure::Reply(text) => lua.create_table_from([("err", text)]).map(Value::Table),
            Failure::Lua(text) => lua.create_string(text).map(Value::String),
            limit => Err(limit.into()),
        },
        Value::String(text) if text == NO_MEMORY => Err(Failure::TooLarge.into()),
        own => Ok(own),
    }
}

fn cut(text: &[u8]) -> String {
    String::from_utf8_lossy(&text[..text.len().min(MAX_ERROR_BYTES)]).into_owned()
}
