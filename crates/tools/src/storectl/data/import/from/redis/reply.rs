//! The replies of a server, in RESP2.
//!
//! The crate `redis` holds a whole reply in memory, and one field of a hash may have 512 MiB. This parser keeps only what
//! the ring could store, and skips the rest.

use super::unreadable;
use crate::cli::{Exit, Failure};
use std::fmt;
use std::io::{self, BufRead, ErrorKind, Read};
use thrifty_core::record::MAX_VALUE_BYTES;

/// The longest beginning of a text that is kept. It is enough to see that the ring can't store the text.
const MAX_TEXT_BYTES: u64 = MAX_VALUE_BYTES as u64 + 1;

/// The most memory for one reply. Some servers send a whole structure at once, which may have 350,000 entries.
const MAX_REPLY_BYTES: u64 = 32 << 20;

/// The memory of an item besides its text.
const ITEM_BYTES: u64 = 48;

/// The longest line, such as an error.
const MAX_LINE_BYTES: u64 = 64 << 10;

/// No reply to the commands of an import has a longer list, or lists that are nested deeper.
const MAX_ITEMS: i64 = 1 << 24;
const MAX_DEPTH: u8 = 8;

/// A reply, or an item of one.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Reply {
    /// Its first [`MAX_TEXT_BYTES`].
    Text(Vec<u8>),
    Integer(i64),
    Null,
    List(Vec<Reply>),
    Error(Refusal),
    /// It would take more than [`MAX_REPLY_BYTES`], and was skipped.
    TooLarge,
}

/// An error that the server has sent.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct Refusal(String);

impl Reply {
    /// Reads the next reply. Other protocols are [`ErrorKind::Unsupported`].
    pub(super) fn read(input: &mut impl BufRead) -> io::Result<Reply> {
        let mut memory = 0;
        let reply = item(input, &mut memory, 0)?;
        Ok(if memory > MAX_REPLY_BYTES { Reply::TooLarge } else { reply })
    }

    /// About the bytes that it takes. That is never 0.
    pub(super) fn memory(&self) -> u64 {
        ITEM_BYTES
            + match self {
                Reply::Text(text) => text.len() as u64,
                Reply::List(items) => items.iter().map(Reply::memory).sum(),
                _ => 0,
            }
    }

    /// The text with which the server has answered this command.
    pub(super) fn text(self, command: &str) -> Result<Vec<u8>, Failure> {
        match self {
            Reply::Text(text) => Ok(text),
            other => Err(other.unexpected(command)),
        }
    }

    /// The number with which the server has answered this command.
    pub(super) fn integer(self, command: &str) -> Result<i64, Failure> {
        match self {
            Reply::Integer(integer) => Ok(integer),
            other => Err(other.unexpected(command)),
        }
    }

    /// The list with which the server has answered this command.
    pub(super) fn list(self, command: &str) -> Result<Vec<Reply>, Failure> {
        match self {
            Reply::List(items) => Ok(items),
            other => Err(other.unexpected(command)),
        }
    }

    /// The next cursor and the texts, with which the server has answered a command like `SCAN`.
    pub(super) fn page(self, command: &str) -> Result<(u64, Vec<Vec<u8>>), Failure> {
        let parts = self.list(command)?;
        let Ok([Reply::Text(cursor), Reply::List(items)]) = <[Reply; 2]>::try_from(parts) else {
            return Err(foreign(command));
        };
        let cursor = String::from_utf8_lossy(&cursor).parse().map_err(|_why| foreign(command))?;
        Ok((cursor, items.into_iter().map(|item| item.text(command)).collect::<Result<_, _>>()?))
    }

    /// The reply to a command that the import can do without; `None` if the server doesn't offer it.
    pub(super) fn if_offered(self) -> Result<Option<Reply>, Failure> {
        match self {
            Reply::Error(refusal) if refusal.is_lasting() => Ok(None),
            Reply::Error(refusal) => Err(refusal.into()),
            reply => Ok(Some(reply)),
        }
    }

    fn unexpected(self, command: &str) -> Failure {
        match self {
            Reply::Error(refusal) => refusal.into(),
            Reply::TooLarge => unreadable(
                Exit::Usage,
                format!(
                    "its reply to {command} has more than {MAX_REPLY_BYTES} bytes, the limit of an import"
                ),
            ),
            _ => foreign(command),
        }
    }
}

/// The failure for a reply that Redis would not send.
pub(super) fn foreign(command: &str) -> Failure {
    unreadable(
        Exit::Usage,
        format!("this server answers {command} differently: check that it is a Redis or Valkey"),
    )
}

impl Refusal {
    /// The first word, such as `ERR`.
    pub(super) fn code(&self) -> &str {
        self.0.split(' ').next().unwrap_or_default()
    }

    /// Whether the text has these words. Redis has no codes for most errors.
    pub(super) fn is_about(&self, words: &str) -> bool {
        self.0.contains(words)
    }

    /// Whether it concerns this command. Others, such as `LOADING` or `NOAUTH`, concern all commands.
    pub(super) fn is_lasting(&self) -> bool {
        ["ERR", "NOPERM", "NOPROTO"].contains(&self.code())
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", thrifty_wire::text::excerpt(self.0.trim_end()))
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        let (exit, advice) = match refusal.code() {
            "NOAUTH" => (Exit::Usage, ". Put the password into the variable REDISCLI_AUTH"),
            "NOPERM" => (Exit::Usage, ". The user needs the permissions `~* +@read +select +info`"),
            "MOVED" | "ASK" => (Exit::Unavailable, ". It is a part of a cluster: import from each master"),
            _ => (Exit::Unavailable, ""),
        };
        unreadable(exit, format!("it answers {refusal}{advice}"))
    }
}

/// Reads an item, and adds its size to `memory`. Past the limit, lists drop their further items.
fn item(input: &mut impl BufRead, memory: &mut u64, depth: u8) -> io::Result<Reply> {
    let line = line(input)?;
    let (&kind, rest) = line.split_first().ok_or(ErrorKind::Unsupported)?;
    *memory += ITEM_BYTES + line.len() as u64;
    Ok(match (kind, str::from_utf8(rest).ok().and_then(|rest| rest.parse::<i64>().ok())) {
        (b'+', _) => Reply::Text(rest.into()),
        (b'-', _) => Reply::Error(Refusal(String::from_utf8_lossy(rest).into())),
        (b':', Some(integer)) => Reply::Integer(integer),
        (b'$' | b'*', Some(-1)) => Reply::Null,
        (b'$', Some(length @ 0..=0xffff_ffff)) => {
            let text = text(input, length.unsigned_abs())?;
            *memory += text.len() as u64;
            Reply::Text(text)
        }
        (b'*', Some(count @ 0..=MAX_ITEMS)) if depth < MAX_DEPTH => {
            let mut items = Vec::new();
            for _ in 0..count {
                let item = item(input, memory, depth + 1)?;
                if *memory <= MAX_REPLY_BYTES {
                    items.push(item);
                }
            }
            Reply::List(items)
        }
        _ => return Err(ErrorKind::Unsupported.into()),
    })
}

/// Reads a text of this length, and the line break after it.
fn text(input: &mut impl BufRead, length: u64) -> io::Result<Vec<u8>> {
    let kept = length.min(MAX_TEXT_BYTES);
    let mut text = vec![0; kept as usize];
    input.read_exact(&mut text)?;
    io::copy(&mut input.take(length - kept), &mut io::sink())?;
    if line(input)?.is_empty() { Ok(text) } else { Err(ErrorKind::Unsupported.into()) }
}

/// Reads a line, and returns it without its line break.
fn line(input: &mut impl BufRead) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    input.take(MAX_LINE_BYTES).read_until(b'\n', &mut line)?;
    match line.strip_suffix(b"\r\n") {
        Some(text) => Ok(text.into()),
        None if line.is_empty() => Err(ErrorKind::UnexpectedEof.into()),
        None => Err(ErrorKind::Unsupported.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::BufReader;

    #[test]
    fn what_is_too_large_is_skipped_up_to_the_next_reply() {
        let long = format!("${}\r\n{}\r\n", 2 << 20, "x".repeat(2 << 20));
        let replies = format!("{long}*40\r\n{}:7\r\n", long.repeat(40));
        let mut input = replies.as_bytes();
        assert!(Reply::read(&mut input).unwrap() == Reply::Text(vec![b'x'; MAX_VALUE_BYTES + 1]));
        assert!(Reply::read(&mut input).unwrap() == Reply::TooLarge);
        assert_eq!(Reply::read(&mut input).unwrap(), Reply::Integer(7));
    }

    #[test]
    fn other_protocols_and_replies_without_an_end_are_refused() {
        let deep = "*1\r\n".repeat(100);
        for begin in
            ["HTTP/1.1 400\r\n", "+", "$1\r\n", "$99999999999\r\n", "*99999999999\r\n", "$-2\r\n", &deep]
        {
            let error =
                Reply::read(&mut BufReader::new(begin.as_bytes().chain(io::repeat(b'x')))).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Unsupported, "{begin}");
        }
    }
}
