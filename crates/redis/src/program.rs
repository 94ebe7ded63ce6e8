//! Programs: commands that are carried out as one change, while their keys are locked.
//!
//! Nodes of other versions read their format, so it must not change. A program is its commands in RESP, as a client
//! sends them, with the source of each script instead of its hash. A program with scripts begins with `CLIENT id`,
//! which names the connection. `SELECT` chooses the database of the next commands, and has no reply. The output is the
//! replies in their [internal form](Version::Internal). If the program fails as a whole, the output is one error, and
//! nothing changes. The same holds if it has missed [undeclared](super::undeclared) keys. Its next run is a transaction.
//!
//! The commands of a `MULTI` follow an empty line, which 0.7.0 skips. Such a program fails as a whole if one of them meets
//! a [limit](Error::is_limit).
//!
//! Scripts may publish after `CHANNELS prefixes`. Their messages come with their replies.
//! If a script has caught the error for an unknown command, its name follows the replies, between two zero bytes.

use super::action::{Action, Workspace};
use super::commands::{Eval, Part, Runs, Spec};
use super::contents::Contents;
use super::multi;
use super::number::{Random, integer};
use super::pubsub::channels::Channels;
use super::reply::{Reply, Version, encode_command};
use super::resp::{Parser, Received};
use super::script::Script;
use crate::error::{Code, Error};
use bytes::{Bytes, BytesMut};
use thrifty_core::record::database::Database;
use thrifty_core::transaction::Ran;
use thrifty_core::tree::Pages;

/// The most bytes of a program, and of its output. A connection has no more memory.
pub const MAX_PROGRAM_BYTES: usize = 32 << 20;

/// The work of a command besides its text and its values.
const COMMAND_WORK: usize = 64;

/// How a program with scripts begins.
pub const WITH_SCRIPTS: &[u8] = b"*2\r\n$6\r\nCLIENT\r\n";

/// The directives of the format. See the module's documentation.
const CHANNELS: &[u8] = b"CHANNELS";
const SELECT: &[u8] = b"SELECT";
const MULTI: &[u8] = b"\r\n";

const TOO_LARGE: Error = Error::fixed(
    Code::Oom,
    "the commands of one change, or their replies, need more than the 32 MiB of a connection; \
    nothing was done: send fewer at once",
);

/// Other nodes [recognise](is_unreadable) this error by its bytes, so it must not change.
pub const UNKNOWN_COMMAND: Error = Error::fixed(
    Code::Err,
    "the key's coordinator can't read this command; nothing was done: upgrade all nodes to one version",
);

/// The output of a program, and what its keys have afterwards unless it has failed as a whole. If it has missed keys,
/// that must not be stored.
pub type Ended = (Bytes, Option<Contents>);

/// The end of a program that has failed as a whole.
pub fn failed(why: Error) -> Ended {
    let mut output = BytesMut::new();
    Reply::Error(why).encode(Version::Internal, &mut output);
    (output.freeze(), None)
}

/// What the program of a transaction with these keys has done. With the workspace, the next program needn't decode the
/// same structures again.
pub fn of_transaction((output, mut contents): Ended, keys: &[Bytes]) -> (Ran, Workspace) {
    let edits = keys.iter().map(|key| contents.as_mut()?.edit(key)).collect();
    let missed = contents.iter().flat_map(|contents| contents.missed().iter()).collect();
    (Ran { output, edits, missed }, contents.map(Contents::into_workspace).unwrap_or_default())
}

/// Whether this output says that the coordinator can't read its program.
pub fn is_unreadable(output: &[u8]) -> bool {
    output.starts_with(b"-") && failed(UNKNOWN_COMMAND).0 == output
}

/// Removes the name of a command that a script has lacked from the end of an output.
pub(super) fn take_lacked(output: &mut Bytes) -> Option<String> {
    let rest = output.strip_suffix(b"\0")?;
    let end = rest.iter().rposition(|byte| *byte == 0)?;
    let name = String::from_utf8_lossy(&rest[end + 1..]).into_owned();
    output.truncate(end);
    Some(name)
}

/// A program in progress. It comes from another node, so it may be anything.
pub struct Running {
    has_scripts: bool,
    is_multi: bool,
    database: Database,
    parser: Parser,
    rest: BytesMut,
    arguments: Vec<Bytes>,
    /// The next command, if it has been read already.
    ahead: Option<Part>,
    pub contents: Contents,
    /// The source of random numbers before the present command.
    random: Random,
    output: BytesMut,
}

impl Running {
    pub fn new(program: &[u8], contents: Contents) -> Self {
        Running {
            has_scripts: program.starts_with(WITH_SCRIPTS),
            is_multi: false,
            database: Database::default(),
            parser: Parser::default(),
            rest: program.into(),
            arguments: Vec::new(),
            ahead: None,
            contents,
            random: Random::default(),
            output: BytesMut::new(),
        }
    }

    /// Reads the beginning of a program with scripts.
    pub fn client(&mut self) -> Option<Bytes> {
        self.has_scripts.then(|| self.parser.command(&mut self.rest, &mut self.arguments))?.ok()?;
        self.arguments.pop().filter(|id| id.len() <= size_of::<u64>())
    }

    pub fn next_part(&mut self) -> Result<Option<Part>, Error> {
        self.random = *self.contents.source();
        if self.ahead.is_some() {
            return Ok(self.ahead.take());
        }
        while !self.rest.is_empty() {
            self.is_multi |= self.rest.starts_with(MULTI);
            let Ok(Received::Command(text)) = self.parser.command(&mut self.rest, &mut self.arguments) else {
                return Err(UNKNOWN_COMMAND);
            };
            let (name, arguments) = self.arguments.split_first().ok_or(UNKNOWN_COMMAND)?;
            let command = match (Spec::named(name).map(|spec| (spec, spec.runs)), arguments) {
                (Some((spec, Runs::OnKeys(_))), _) => spec.command(self.database, arguments, text),
                (Some((_, Runs::Script(Eval { by_hash: false, read_only }))), [source, rest @ ..])
                    if self.has_scripts =>
                {
                    Script::command(source.clone(), self.database, rest, read_only, false)
                }
                _ => {
                    self.follow_directive()?;
                    continue;
                }
            };
            let has_key = |key: &Bytes| key.is_empty() || self.contents.has(key);
            let command = command.ok().filter(|it| has_key(&it.first.key) && it.others.is_empty());
            return Ok(Some(*command.ok_or(UNKNOWN_COMMAND)?.first));
        }
        Ok(None)
    }

    /// Carries out the line that was read last, which is no command but a part of the format.
    fn follow_directive(&mut self) -> Result<(), Error> {
        let (name, arguments) = self.arguments.split_first().ok_or(UNKNOWN_COMMAND)?;
        match (&name[..], arguments) {
            (CHANNELS, prefixes) => self.contents.allow_channels(Channels(prefixes.to_vec())),
            (SELECT, [number]) => {
                self.database = integer(number).ok().and_then(Database::new).ok_or(UNKNOWN_COMMAND)?
            }
            _ => return Err(UNKNOWN_COMMAND),
        }
        Ok(())
    }

    pub fn work(&self, part: &Part) -> usize {
        self.contents.work(&part.key, &part.action).saturating_add(COMMAND_WORK + part.text.len())
    }

    /// Carries out a command other than a script.
    pub fn act(&mut self, part: Part) -> Result<(), Error> {
        let reply = self.contents.act(&part.key, &part.action);
        self.reply(part, reply)
    }

    /// Lets [`Running::next_part`] return this command again.
    pub fn put_back(&mut self, part: Option<Part>) {
        self.ahead = part;
    }

    /// Whether the next command needs the pages that are [missing](thrifty_core::tree::Pages::take_missing).
    pub fn lacks_pages(&self) -> bool {
        self.contents.misses() > 0
    }

    /// That command fails, because it can't get them.
    pub fn give_up(&mut self, why: Error) -> Result<(), Error> {
        self.ahead.take().map_or(Ok(()), |part| self.reply(part, Err(why)))
    }

    /// Takes the result of a command. One that has lacked pages becomes the next one again, with the same random numbers.
    ///
    /// A command that fails changes nothing, and the others still count. But no client expects a limit inside a `MULTI`.
    pub fn reply(&mut self, part: Part, reply: Result<Reply, Error>) -> Result<(), Error> {
        if self.lacks_pages() {
            (self.ahead, *self.contents.source()) = (Some(part), self.random);
            return Ok(());
        }
        self.contents.pages().into_iter().for_each(Pages::release);
        self.contents.check_growth()?;
        // A run that has missed keys saw them as empty, so its errors don't count.
        if let Err(why) = &reply
            && self.is_multi
            && why.is_limit()
            && self.contents.missed().is_empty()
        {
            return Err(multi::over_limit(why, why.code()));
        }
        let (messages, reply) = (self.contents.take_messages(), reply.unwrap_or_else(Reply::Error));
        let reply = if messages.is_empty() { reply } else { Reply::Publishing(Box::new((messages, reply))) };
        reply.encode(Version::Internal, &mut self.output);
        if self.output.len() > MAX_PROGRAM_BYTES { Err(TOO_LARGE) } else { Ok(()) }
    }

    pub fn end(mut self) -> Ended {
        if let Some(name) = &self.contents.lacked {
            self.output.extend_from_slice(format!("\0{name}\0").as_bytes());
        }
        match self.contents.missed() {
            missed if missed.is_empty() => (self.output.freeze(), Some(self.contents)),
            missed => (missed.output(), Some(self.contents)),
        }
    }
}

/// The program for these parts. `client` is set if they have scripts, which may publish on the `channels`.
pub(super) fn write<'a>(
    parts: impl Iterator<Item = &'a Part> + Clone,
    is_multi: bool,
    client: Option<u64>,
    channels: impl FnOnce() -> Channels,
) -> Result<Bytes, Error> {
    let mut program = BytesMut::new();
    if let Some(client) = client {
        encode_command(&[b"CLIENT", &client.to_be_bytes()], &[], &mut program);
        if parts.clone().any(Part::may_publish) {
            encode_command(&[CHANNELS], &channels().0, &mut program);
        }
    }
    if is_multi && parts.clone().nth(1).is_some() {
        program.extend_from_slice(MULTI);
    }
    let mut selected = Database::default();
    for Part { key, action, text } in parts {
        let (database, key) = Database::of(key);
        // A script may have no key that would tell.
        let database = if let Action::Run(script) = action { script.database } else { database };
        if std::mem::replace(&mut selected, database) != database {
            encode_command(&[SELECT, database.to_string().as_bytes()], &[], &mut program);
        }
        match action {
            _ if !text.is_empty() => program.extend_from_slice(text),
            Action::Run(script) => script.encode(&mut program),
            Action::GetIfString => encode_command(&[b"MGET", key], &[], &mut program),
            Action::Exists => encode_command(&[b"EXISTS", key], &[], &mut program),
            Action::Delete { .. } => encode_command(&[b"DEL", key], &[], &mut program),
            Action::Set { value, .. } => encode_command(&[b"SET", key, value], &[], &mut program),
            _ => unreachable!("no command with several parts does this"),
        }
        if program.len() > MAX_PROGRAM_BYTES {
            return Err(TOO_LARGE);
        }
    }
    Ok(program.freeze())
}
