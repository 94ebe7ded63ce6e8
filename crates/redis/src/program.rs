//! Programs: commands that are carried out as one change, while their keys are locked.
//!
//! A program is its commands in RESP, as a client sends them. It begins with `CLIENT id`, unless the node has written it
//! for itself: that client is charged for its memory and its time. A line `SCRIPT source` follows for each of its
//! scripts, and `EVALSHA` names one by its position among these. `SELECT` chooses the database of the next commands.
//! These lines have no replies.
//!
//! The output is the replies in their [internal form](Version::Internal). If the program fails as a whole, the output is
//! one error, and nothing changes. The same holds if it has missed [undeclared](super::undeclared) keys, or if it is
//! [too slow](too_slow) for its coordinator. Its next run is then a transaction.
//!
//! The commands of a `MULTI` follow an empty line. Such a program fails as a whole if one of them meets a
//! [limit](Error::is_limit).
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
use super::source::Source;
use super::staging::{self, STAGED};
use crate::error::{Code, Error};
use bytes::{Bytes, BytesMut};
use std::collections::BTreeMap;
use thrifty_core::record::database::Database;
use thrifty_core::transaction::Ran;
use thrifty_core::tree::Pages;

/// The most bytes of a program, and of its output. A connection has no more memory.
pub const MAX_PROGRAM_BYTES: usize = 32 << 20;

/// Most programs are one short command, and need only one allocation of this size.
const USUAL_BYTES: usize = 128;

/// The work of a command besides its text and its values.
const COMMAND_WORK: usize = 64;

/// How the first line begins, and the line of a script. Both are recognised without a parser.
const CLIENT_LINE: &[u8] = b"*2\r\n$6\r\nCLIENT\r\n$8\r\n";
const SCRIPT_LINE: &[u8] = b"*2\r\n$6\r\nSCRIPT\r\n";

/// See [`too_slow`]. No reply ends with a zero, so no script can forge it.
const TOO_SLOW: &[u8] = b"-TRYAGAIN the commands for this key took too long; nothing was done\r\n\0";

/// The directives of the format. See the module's documentation.
const CHANNELS: &[u8] = b"CHANNELS";
const SCRIPT: &[u8] = b"SCRIPT";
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

/// The end of a program that needs more time than the coordinator of its key has. A transaction has more.
pub fn too_slow() -> Ended {
    (TOO_SLOW.into(), None)
}

pub(super) fn is_too_slow(output: &[u8]) -> bool {
    output == TOO_SLOW
}

/// The [id](thrifty_core::coordinator::Client::id) of a program's client, and the rest of the program.
pub fn split_client(program: &[u8]) -> (Option<u64>, &[u8]) {
    match program.strip_prefix(CLIENT_LINE).and_then(<[u8]>::split_first_chunk) {
        Some((id, [b'\r', b'\n', rest @ ..])) => (Some(u64::from_be_bytes(*id)), rest),
        _ => (None, program),
    }
}

pub fn has_scripts(program: &[u8]) -> bool {
    split_client(program).1.starts_with(SCRIPT_LINE)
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
    sources: Vec<Source>,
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
            sources: Vec::new(),
            is_multi: false,
            database: Database::default(),
            parser: Parser::default(),
            rest: split_client(program).1.into(),
            arguments: Vec::new(),
            ahead: None,
            contents,
            random: Random::default(),
            output: BytesMut::new(),
        }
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
            if name == STAGED {
                let part = staging::part(arguments, text).filter(|part| self.contents.has(&part.key));
                return part.map(Some).ok_or(UNKNOWN_COMMAND);
            }
            let command = match (Spec::named(name).map(|spec| (spec, spec.runs)), arguments) {
                (Some((spec, Runs::OnKeys(_))), _) => spec.command(self.database, arguments, text),
                (Some((_, Runs::Script(Eval { by_hash: true, read_only }))), [position, rest @ ..]) => {
                    let position = integer(position).ok().and_then(|at| usize::try_from(at).ok());
                    let source = position.and_then(|at| self.sources.get(at)).ok_or(UNKNOWN_COMMAND)?;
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
            (SCRIPT, [source]) => self.sources.push(source.clone().into()),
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

/// The program for these parts of a client. Its scripts may publish on the `channels`.
pub(super) fn write<'a>(
    parts: impl Iterator<Item = &'a Part> + Clone,
    is_multi: bool,
    client: u64,
    channels: impl FnOnce() -> Channels,
) -> Result<Bytes, Error> {
    let mut program = BytesMut::with_capacity(USUAL_BYTES);
    for piece in [CLIENT_LINE, &client.to_be_bytes(), b"\r\n"] {
        program.extend_from_slice(piece);
    }
    let mut positions = BTreeMap::new();
    for part in parts.clone() {
        if let Action::Run(Script { source, .. }) = &part.action
            && !positions.contains_key(&source.identity())
        {
            positions.insert(source.identity(), positions.len());
            encode_command(&[SCRIPT, source], &[], &mut program);
            check_size(&program)?;
        }
    }
    if parts.clone().any(Part::may_publish) {
        encode_command(&[CHANNELS], &channels().0, &mut program);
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
            Action::Run(script) => encode_call(script, positions[&script.source.identity()], &mut program),
            Action::GetIfString => encode_command(&[b"MGET", key], &[], &mut program),
            Action::Exists => encode_command(&[b"EXISTS", key], &[], &mut program),
            Action::Delete { .. } => encode_command(&[b"DEL", key], &[], &mut program),
            Action::Set { value, .. } => encode_command(&[b"SET", key, value], &[], &mut program),
            _ => unreachable!("no command with several parts does this"),
        }
        check_size(&program)?;
    }
    Ok(program.freeze())
}

fn check_size(program: &[u8]) -> Result<(), Error> {
    if program.len() > MAX_PROGRAM_BYTES { Err(TOO_LARGE) } else { Ok(()) }
}

/// Appends the command that runs a script, whose source has this position.
fn encode_call(script: &Script, position: usize, program: &mut BytesMut) {
    let name = if script.read_only { "EVALSHA_RO" } else { "EVALSHA" };
    let numbers = [position, script.keys.len()].map(|number| number.to_string());
    let rest = Vec::from_iter(script.named_keys().chain(script.arguments.iter().cloned()));
    encode_command(&[name.as_bytes(), numbers[0].as_bytes(), numbers[1].as_bytes()], &rest, program);
}
