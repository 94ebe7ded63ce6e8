//! The syntax of the Redis protocol, RESP. A command is a list of byte strings. The versions 2 and 3 of the protocol
//! differ only in their replies.
//!
//! Libraries for RESP read any kind of message, nested to any depth, and check its size when it is there. This module
//! reads only commands and the replies of programs, and refuses a command that is too large before it arrives.

use crate::wire::MAX_MESSAGE_BYTES;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use std::borrow::Cow;
use std::fmt::Write;
use std::ops::Range;

/// The longest line with a number: a sign and 20 digits are enough for each.
const MAX_NUMBER_BYTES: usize = 22;

/// The version of the protocol that a client has chosen.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Version {
    /// What all clients understand.
    #[default]
    Two,
    /// It has maps, and a null of its own.
    Three,
}

/// The largest argument that Redis accepts. A client that announces a larger one is not understood.
const MAX_ARGUMENT_BYTES: usize = 512 << 20;

/// The most arguments of a command. Each takes some hundred bytes of memory while the command runs, however short it
/// is.
const MAX_ARGUMENTS: usize = 1 << 17;

/// Replies have lists in lists up to this depth.
pub(crate) const DEEPEST: usize = 8;

/// The client does not speak RESP.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("ERR Protocol error: a command is an array of bulk strings")]
pub(crate) struct Malformed;

/// What was received.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Received {
    /// The next command is not complete.
    Part,
    /// Has its whole text.
    Command(Bytes),
    TooLarge(Rest),
}

/// The rest of a command that is too large. It is read and discarded, so that the client can go on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Rest {
    /// The rest of the present argument.
    bytes: usize,
    /// The number of arguments after it.
    arguments: usize,
}

impl Rest {
    /// Discards what has arrived of it. Returns whether that was all.
    pub(crate) fn discard(&mut self, received: &mut BytesMut) -> Result<bool, Malformed> {
        loop {
            let here = self.bytes.min(received.len());
            received.advance(here);
            self.bytes -= here;
            if self.bytes > 0 || self.arguments == 0 {
                return Ok(self.bytes == 0);
            }
            let mut at = 0;
            let Some(length) = argument(received, &mut at)? else { return Ok(false) };
            received.advance(at);
            *self = Rest { bytes: length + 2, arguments: self.arguments - 1 };
        }
    }
}

/// Reads commands. It goes on where it stopped, so a command that arrives in many pieces is still read only once.
#[derive(Default)]
pub(crate) struct Parser {
    /// Where the next argument begins; 0 between two commands.
    at: usize,
    /// The number of arguments that the client has announced.
    count: usize,
    /// Those that have arrived.
    arguments: Vec<Range<u32>>,
}

impl Parser {
    /// Takes the next command out of what was received, and puts its name and arguments into `into`.
    pub(crate) fn command(
        &mut self,
        received: &mut BytesMut,
        into: &mut Vec<Bytes>,
    ) -> Result<Received, Malformed> {
        into.clear();
        if self.at == 0 {
            // Some programs send an empty line between two commands.
            received.advance(received.iter().take_while(|byte| b"\r\n".contains(byte)).count());
            let Some(count) = number(received, &mut self.at, b'*')? else { return Ok(Received::Part) };
            self.count = count;
        }
        while self.arguments.len() < self.count {
            let mut at = self.at;
            let Some(length) = argument(received, &mut at)? else { return Ok(Received::Part) };
            let end = at + length;
            if end > MAX_MESSAGE_BYTES || self.count > MAX_ARGUMENTS {
                let rest = Rest { bytes: length + 2, arguments: self.count - self.arguments.len() - 1 };
                (*self, *received) = (Parser::default(), BytesMut::from(&received[at..]));
                return Ok(Received::TooLarge(rest));
            }
            match received.get(end..end + 2) {
                Some(b"\r\n") => self.arguments.push(at as u32..end as u32),
                Some(_) => return Err(Malformed),
                None => return Ok(Received::Part),
            }
            self.at = end + 2;
        }
        let whole = received.split_to(std::mem::take(&mut self.at)).freeze();
        into.extend(self.arguments.drain(..).map(|at| whole.slice(at.start as usize..at.end as usize)));
        Ok(Received::Command(whole))
    }
}

/// Reads the length of an argument.
fn argument(received: &[u8], at: &mut usize) -> Result<Option<usize>, Malformed> {
    let length = number(received, at, b'$')?;
    if length.is_some_and(|length| length > MAX_ARGUMENT_BYTES) { Err(Malformed) } else { Ok(length) }
}

/// Reads a line with a number, which begins with this sign. A negative number counts as 0.
fn number(received: &[u8], at: &mut usize, sign: u8) -> Result<Option<usize>, Malformed> {
    let rest = &received[*at..];
    match rest.first() {
        None => return Ok(None),
        Some(first) if *first != sign => return Err(Malformed),
        Some(_) => {}
    }
    let line = &rest[1..rest.len().min(1 + MAX_NUMBER_BYTES)];
    let Some(end) = line.windows(2).position(|two| two == b"\r\n") else {
        return if line.len() == MAX_NUMBER_BYTES { Err(Malformed) } else { Ok(None) };
    };
    let number = std::str::from_utf8(&line[..end]).ok().and_then(|digits| digits.parse::<i64>().ok());
    *at += 1 + end + 2;
    Ok(Some(usize::try_from(number.ok_or(Malformed)?).unwrap_or(0)))
}

/// The reply to a command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Reply {
    /// A word, such as `OK`.
    Word(Cow<'static, str>),
    /// It begins with a word in capitals, which tells clients what kind of error it is.
    Error(String),
    Integer(i64),
    Text(Bytes),
    Null,
    /// The reply to an `EXEC` whose watched keys have changed.
    NullList,
    List(Vec<Reply>),
    /// The beginning of a list. So many of the next replies are its items.
    ListOf(usize),
    /// In version 2, a list with the keys and values.
    Map(Vec<(Reply, Reply)>),
}

impl Reply {
    pub(crate) const OK: Reply = Reply::Word(Cow::Borrowed("OK"));

    /// A text of this program.
    pub(crate) fn text(text: impl Into<String>) -> Self {
        Reply::Text(text.into().into())
    }

    /// The memory that it takes until it is sent.
    pub(crate) fn bytes(&self) -> usize {
        let inside = match self {
            Reply::Text(text) => text.len(),
            Reply::Error(text) => text.len(),
            Reply::List(all) => all.iter().map(Reply::bytes).sum(),
            Reply::Map(all) => all.iter().map(|(key, value)| key.bytes() + value.bytes()).sum(),
            Reply::Word(text) => text.len(),
            Reply::Integer(_) | Reply::Null | Reply::NullList | Reply::ListOf(_) => 0,
        };
        size_of::<Reply>() + inside
    }

    /// Appends its encoded form.
    pub(crate) fn encode(&self, version: Version, out: &mut BytesMut) {
        let mut line = |sign, number| encode_number(sign, number, out);
        match self {
            Reply::Integer(number) => line(':', *number),
            Reply::Word(text) => encode_line(b'+', text, out),
            Reply::Error(text) => encode_line(b'-', text, out),
            Reply::Text(text) => encode_text(text, out),
            Reply::Null if version == Version::Two => line('$', -1),
            Reply::NullList if version == Version::Two => line('*', -1),
            Reply::Null | Reply::NullList => out.extend_from_slice(b"_\r\n"),
            Reply::ListOf(count) => line('*', *count as i64),
            Reply::List(all) => {
                line('*', all.len() as i64);
                all.iter().for_each(|reply| reply.encode(version, out));
            }
            Reply::Map(all) => {
                match version {
                    Version::Two => line('*', 2 * all.len() as i64),
                    Version::Three => line('%', all.len() as i64),
                }
                for (key, value) in all {
                    key.encode(version, out);
                    value.encode(version, out);
                }
            }
        }
    }

    /// Reads a reply of version 2 at this position, inside so many lists. Returns `None` if there is none.
    pub(crate) fn decode(all: &Bytes, at: &mut usize, depth: usize) -> Option<Reply> {
        let (sign, rest) = all.get(*at..)?.split_first()?;
        let line = std::str::from_utf8(&rest[..rest.iter().position(|byte| *byte == b'\r')?]).ok()?;
        *at += 1 + line.len() + 2;
        Some(match sign {
            b'+' if line == "OK" => Reply::OK,
            b'+' => Reply::Word(line.to_owned().into()),
            b'-' => Reply::Error(line.into()),
            b':' => Reply::Integer(line.parse().ok()?),
            b'$' if line == "-1" => Reply::Null,
            b'$' => {
                let text = all.get(*at..)?.get(..line.parse().ok()?)?;
                *at += text.len() + 2;
                Reply::Text(all.slice_ref(text))
            }
            b'*' if depth < DEEPEST => {
                let items = (0..line.parse::<usize>().ok()?).map(|_| Reply::decode(all, at, depth + 1));
                Reply::List(items.collect::<Option<_>>()?)
            }
            _ => return None,
        })
    }
}

/// Appends a command with these arguments, and then those.
pub(crate) fn encode_command(first: &[&[u8]], others: &[Bytes], out: &mut BytesMut) {
    encode_number('*', (first.len() + others.len()) as i64, out);
    first.iter().copied().chain(others.iter().map(|it| &it[..])).for_each(|it| encode_text(it, out));
}

fn encode_number(sign: char, number: i64, out: &mut BytesMut) {
    // Writing to memory can't fail.
    let _written = write!(out, "{sign}{number}\r\n");
}

fn encode_text(text: &[u8], out: &mut BytesMut) {
    encode_number('$', text.len() as i64, out);
    out.reserve(text.len() + 2);
    out.extend_from_slice(text);
    out.extend_from_slice(b"\r\n");
}

/// Appends a text that is a line. The end of another line in it would begin another reply.
fn encode_line(sign: u8, text: &str, out: &mut BytesMut) {
    out.put_u8(sign);
    out.extend(text.bytes().map(|byte| if byte.is_ascii_control() { b' ' } else { byte }));
    out.extend_from_slice(b"\r\n");
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The next command, if it is complete.
    fn next(parser: &mut Parser, received: &mut BytesMut) -> Option<Result<Vec<Bytes>, Malformed>> {
        let mut arguments = Vec::new();
        match parser.command(received, &mut arguments) {
            Ok(Received::Command(_)) => Some(Ok(arguments)),
            Ok(_) => None,
            Err(malformed) => Some(Err(malformed)),
        }
    }

    fn all(mut received: BytesMut) -> (Result<Vec<Vec<Bytes>>, Malformed>, usize) {
        let mut parser = Parser::default();
        let commands = std::iter::from_fn(|| next(&mut parser, &mut received)).collect();
        (commands, received.len())
    }

    #[test]
    fn commands_are_read_wherever_the_network_cuts_them() {
        let sent = b"*2\r\n$3\r\nGET\r\n$1\r\na\r\n*3\r\n$3\r\nSET\r\n$0\r\n\r\n$4\r\n\r\n\0*\r\n*0\r\n";
        let expected: Vec<Vec<Bytes>> =
            vec![vec!["GET".into(), "a".into()], vec!["SET".into(), "".into(), "\r\n\0*".into()], vec![]];
        assert_eq!(all(BytesMut::from(&sent[..])), (Ok(expected.clone()), 0));
        assert_eq!(all(BytesMut::from(&b"\r\n*1\r\n$1\r\na\r\n\r\n"[..])), (Ok(vec![vec!["a".into()]]), 0));
        for cut in 0..sent.len() {
            let (mut parser, mut received, mut commands) = (Parser::default(), BytesMut::new(), Vec::new());
            for piece in [&sent[..cut], &sent[cut..]] {
                received.extend_from_slice(piece);
                commands.extend(std::iter::from_fn(|| next(&mut parser, &mut received)).map(Result::unwrap));
            }
            assert_eq!(commands, expected, "cut at {cut}");
        }
    }

    #[test]
    fn what_is_no_command_is_refused_at_once() {
        let refused = |sent: &str| all(BytesMut::from(sent)).0.unwrap_err();
        for sent in [
            "GET a\r\n",
            "*1\r\n+GET\r\n",
            "*1\r\n*1\r\n",
            "*x\r\n",
            "*1\r\n$3\r\nGETxx",
            "*99999999999999999999999999",
            "*1\r\n$9223372036854775807\r\n",
        ] {
            assert_eq!(refused(sent), Malformed, "{sent}");
        }
        assert_eq!(all(BytesMut::from("*9223372036854775807\r\n")).0, Ok(vec![]), "it may still arrive");
    }

    #[test]
    fn a_command_that_is_too_large_is_discarded_wherever_the_network_cuts_it() {
        let long = "x".repeat(MAX_MESSAGE_BYTES);
        let sent = format!("*4\r\n$4\r\nMSET\r\n${}\r\n{long}\r\n$2\r\n\r\n\r\n$1\r\na\r\n", long.len());
        for cut in [30, 1000, sent.len() - 15, sent.len() - 8, sent.len() - 1] {
            let mut received = BytesMut::from(&sent[..cut]);
            let Ok(Received::TooLarge(mut rest)) = Parser::default().command(&mut received, &mut Vec::new())
            else {
                panic!("{cut}")
            };
            assert_eq!(rest.discard(&mut received), Ok(false));
            received.extend_from_slice(&sent.as_bytes()[cut..]);
            received.extend_from_slice(b"*1\r\n$4\r\nPING\r\n");
            assert_eq!(rest.discard(&mut received), Ok(true));
            assert_eq!(all(received), (Ok(vec![vec!["PING".into()]]), 0));
        }
    }

    #[test]
    fn replies_are_read_back_unless_they_are_cut_or_too_deep() {
        let decode = |text: &[u8]| Reply::decode(&Bytes::copy_from_slice(text), &mut 0, 0);
        let items = [Reply::OK, Reply::Null, Reply::Integer(-3), Reply::text("\r\n"), Reply::text("")];
        let reply = Reply::List(vec![Reply::List(items.into()), Reply::Error("ERR a".into())]);
        let mut out = BytesMut::new();
        reply.encode(Version::Two, &mut out);
        assert_eq!(decode(&out), Some(reply));
        (0..out.len() - 1).for_each(|cut| assert_eq!(decode(&out[..cut]), None, "{cut}"));
        assert_eq!(decode(format!("{}:1\r\n", "*1\r\n".repeat(DEEPEST + 1)).as_bytes()), None);
        assert_eq!(decode(b"*18446744073709551615\r\n$18446744073709551615\r\n"), None);
    }

    #[test]
    fn replies_have_the_form_of_the_version() {
        let check = |reply: Reply, two: &str, three: &str| {
            for (version, expected) in [(Version::Two, two), (Version::Three, three)] {
                let mut out = BytesMut::new();
                reply.encode(version, &mut out);
                assert_eq!(out, expected);
            }
        };
        check(Reply::OK, "+OK\r\n", "+OK\r\n");
        check(Reply::Null, "$-1\r\n", "_\r\n");
        let map = vec![(Reply::text("a"), Reply::Integer(-1))];
        check(Reply::Map(map), "*2\r\n$1\r\na\r\n:-1\r\n", "%1\r\n$1\r\na\r\n:-1\r\n");
        check(Reply::Error("ERR a\r\n+OK\r\n".into()), "-ERR a  +OK  \r\n", "-ERR a  +OK  \r\n");
    }
}
