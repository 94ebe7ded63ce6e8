//! A Lua script as a command, and the commands that it calls. The node runs the Lua itself.

use super::action::Action;
use super::commands::{
    Access, Command, InScript, Keys, PUBLISH, Part, Spec, TIME, left_out, shown, stored_key, wrong_number,
};
use super::contents::Contents;
use super::number::integer;
use super::pipeline::Stage;
use super::reply::Reply;
use super::source::{Source, names};
use crate::error::{Code, Error, Unsupported};
use bytes::Bytes;
use thrifty_core::record::database::Database;

pub(crate) const READ_ONLY: Error =
    Error::fixed(Code::Err, "a read-only script can't change its keys: use EVAL");

/// The command that a script has called in vain, if it has ended with that error.
pub fn lacked_command(error: &Error) -> Option<&str> {
    if error.unsupported() != Some(Unsupported::CommandInScript) {
        return None;
    }
    error.message().split('\'').nth(1)
}

/// A script with its arguments.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Script {
    pub source: Source,
    pub database: Database,
    /// As they are stored. An empty name stays empty: libraries pass a prefix this way.
    pub keys: Vec<Bytes>,
    pub arguments: Vec<Bytes>,
    pub read_only: bool,
    /// Whether it has run on this node before, and has always declared all its keys.
    pub declares: bool,
}

impl Script {
    /// Reads the arguments of `EVAL` that follow the script. The part of a script without keys has an empty key.
    pub fn command(
        source: Source,
        database: Database,
        arguments: &[Bytes],
        read_only: bool,
        declares: bool,
    ) -> Result<Command, Error> {
        let (count, arguments) = arguments.split_first().ok_or_else(|| wrong_number("eval"))?;
        let count = usize::try_from(integer(count)?)
            .map_err(|_negative| Error::fixed(Code::Err, "Number of keys can't be negative"))?;
        let (keys, arguments) = arguments
            .split_at_checked(count)
            .ok_or(Error::fixed(Code::Err, "Number of keys can't be greater than number of args"))?;
        let stored = |key: &Bytes| if key.is_empty() { Ok(Bytes::new()) } else { stored_key(database, key) };
        let keys = keys.iter().map(stored).collect::<Result<_, _>>()?;
        let script = Script { source, database, keys, arguments: arguments.to_vec(), read_only, declares };
        let key = script.declared().next().cloned().unwrap_or_default();
        let stage = if read_only { Stage::Read } else { Stage::Release };
        Ok(Command::single(Part { key, action: Action::Run(script), text: Bytes::new() }, stage))
    }

    /// The keys that are locked for it.
    pub fn declared(&self) -> impl Iterator<Item = &Bytes> {
        self.keys.iter().filter(|key| !key.is_empty())
    }

    /// Its keys as the client has named them.
    pub fn named_keys(&self) -> impl Iterator<Item = Bytes> {
        self.keys.iter().map(|key| key.slice_ref(Database::of(key).1))
    }

    /// Whether its text or one of its arguments names the command `PUBLISH`.
    pub fn may_publish(&self) -> bool {
        self.source.names_publish()
            || self.arguments.iter().any(|argument| argument.eq_ignore_ascii_case(PUBLISH.name.as_bytes()))
    }

    /// Carries out a command that the script calls, after [`Contents::save`]. If it fails, nothing changes. If it has
    /// [lacked pages](Contents::misses), the caller fetches those and repeats the call.
    pub fn call(&self, contents: &mut Contents, command: &[Bytes]) -> Result<Reply, Error> {
        let (name, arguments) =
            command.split_first().ok_or(Error::fixed(Code::Err, "redis.call needs a command"))?;
        let Some(spec) = Spec::named(name) else { return Err(missing_command(name, contents)) };
        match spec.in_script {
            InScript::OnKeys => self.call_on_keys(spec, contents, arguments),
            InScript::Instead(call) => {
                call(self, contents, arguments).unwrap_or_else(|| Err(missing_command(name, contents)))
            }
            InScript::Refused => Err(missing_command(name, contents)),
        }
    }

    /// The [memory](Contents::scratch_bytes) that a command needs while it runs.
    pub fn scratch_bytes(&self, contents: &Contents, command: &[Bytes]) -> usize {
        let Some((name, arguments)) = command.split_first() else { return 0 };
        // Only a command for several keys needs any, and most are for one.
        let spec = Spec::named(name)
            .filter(|spec| matches!(spec.keys, Keys::All | Keys::Counted | Keys::FirstAndCounted));
        let command = spec.and_then(|spec| spec.command(self.database, arguments, Bytes::new()).ok());
        command.map_or(0, |command| contents.scratch_bytes(&command.first.action))
    }

    fn call_on_keys(
        &self,
        spec: &Spec,
        contents: &mut Contents,
        arguments: &[Bytes],
    ) -> Result<Reply, Error> {
        if self.read_only && spec.access == Access::Writes {
            return Err(READ_ONLY);
        }
        let command = spec.command(self.database, arguments, Bytes::new())?;
        for (key, usage) in command.parts().flat_map(Part::keys) {
            contents.admit(key, usage)?;
        }
        let random = *contents.source();
        let reply = act(&command, contents);
        if contents.misses() > 0 {
            // Other random members would need other pages.
            *contents.source() = random;
        }
        reply
    }
}

fn act(command: &Command, contents: &mut Contents) -> Result<Reply, Error> {
    let replies = command.parts().map(|part| Ok((contents.act(&part.key, &part.action)?, false)));
    Ok(command.reply.gather(replies.collect::<Result<Vec<_>, Error>>()?.into_iter()))
}

/// Whether a script or a program names the command `TIME`.
pub fn may_read_time(text: &[u8]) -> bool {
    names(text, &TIME)
}

/// The error for a command that scripts don't have. The contents note its name, because the script may catch the error.
fn missing_command(name: &[u8], contents: &mut Contents) -> Error {
    let name = shown(name);
    let why = left_out(&name).unwrap_or_else(|| "it can use the commands for keys, PUBLISH and TIME".into());
    contents.lacked = Some(name.replace('\0', ""));
    let message = format!("Unknown Redis command '{name}' called from script: {why}");
    Error::new(Code::Err, message).because(Unsupported::CommandInScript)
}
