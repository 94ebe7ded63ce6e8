//! Reads commands in the Redis protocol, RESP. A command is a list of byte strings, or an *inline* line of words.
//!
//! Libraries for RESP read any kind of message, nested to any depth, and check its size when it is there. This module
//! reads only commands, and refuses a command that is too large before it arrives.

use super::reply::encode_command;
use crate::error::{Code, Error};
use bytes::{Buf, Bytes, BytesMut};
use std::ops::Range;

/// The largest command.
pub const MAX_COMMAND_BYTES: usize = 4 << 20;

/// The most digits of a number. They always fit into 64 bits.
const MAX_DIGITS: usize = 19;

/// The largest argument that Redis accepts. A client that announces a larger one is not understood.
const MAX_ARGUMENT_BYTES: usize = 512 << 20;

/// The most arguments of a command. Each takes some hundred bytes of memory while the command runs, however short it
/// is.
const MAX_ARGUMENTS: usize = 1 << 17;

/// The longest inline command, as in Redis.
const MAX_LINE_BYTES: usize = 64 << 10;

/// The client does not speak RESP.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Malformed {
    #[error("Protocol error: a command is an array of bulk strings")]
    Array,
    #[error("Protocol error: unbalanced quotes in request")]
    Quotes,
    #[error("Protocol error: too big inline request: it has at most 64 KiB")]
    LongLine,
}

impl From<Malformed> for Error {
    fn from(malformed: Malformed) -> Self {
        Error::new(Code::Err, malformed.to_string())
    }
}

/// What was received.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Received {
    /// The next command is not complete.
    Part,
    /// Has its whole text.
    Command(Bytes),
    TooLarge(Rest),
}

/// The rest of a command that is refused before it has arrived. It is read and discarded, so that the client can go on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Rest {
    /// The rest of the present argument.
    bytes: usize,
    /// The number of arguments after it.
    arguments: usize,
}

impl Rest {
    /// Discards what has arrived of it. Returns whether that was all.
    pub fn discard(&mut self, received: &mut BytesMut) -> Result<bool, Malformed> {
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
pub struct Parser {
    /// Where the next argument begins; 0 between two commands.
    at: usize,
    /// The number of arguments that the client has announced.
    count: usize,
    /// Those that have arrived.
    arguments: Vec<Range<u32>>,
    /// So many bytes of an inline command have arrived, without its end.
    inline: usize,
    /// Where the last argument that was announced ends.
    end: usize,
}

impl Parser {
    /// The number of arguments of the command that is arriving.
    pub fn announced(&self) -> usize {
        if self.at == 0 { 0 } else { self.count }
    }

    /// The command that is arriving has at least this size.
    pub fn announced_bytes(&self) -> usize {
        self.end
    }

    /// Takes the next command out of what was received, and puts its name and arguments into `into`.
    pub fn command(&mut self, received: &mut BytesMut, into: &mut Vec<Bytes>) -> Result<Received, Malformed> {
        into.clear();
        if self.at == 0 {
            // Some programs send an empty line between two commands.
            received.advance(received.iter().take_while(|byte| b"\r\n".contains(byte)).count());
            if received.first().is_some_and(|first| *first != b'*') {
                return self.inline(received, into);
            }
            let Some(count) = number(received, &mut self.at, b'*')? else { return Ok(Received::Part) };
            self.count = count;
        }
        while self.arguments.len() < self.count {
            let mut at = self.at;
            let Some(length) = argument(received, &mut at)? else { return Ok(Received::Part) };
            let end = at + length;
            if end > MAX_COMMAND_BYTES || self.count > MAX_ARGUMENTS {
                return Ok(Received::TooLarge(self.give_up(received, into)));
            }
            match received.get(end..end + 2) {
                Some(b"\r\n") => self.arguments.push(at as u32..end as u32),
                Some(_) => return Err(Malformed::Array),
                None => {
                    self.end = end + 2;
                    return Ok(Received::Part);
                }
            }
            self.at = end + 2;
        }
        self.end = 0;
        let whole = received.split_to(std::mem::take(&mut self.at)).freeze();
        into.extend(self.arguments.drain(..).map(|at| whole.slice(at.start as usize..at.end as usize)));
        Ok(Received::Command(whole))
    }

    /// Drops what has arrived of a list that is not complete, and puts its name into `into` if that is there.
    pub fn give_up(&mut self, received: &mut BytesMut, into: &mut Vec<Bytes>) -> Rest {
        let Parser { at, count, arguments, .. } = std::mem::take(self);
        let name = arguments.first().map(|name| &received[name.start as usize..name.end as usize]);
        into.extend(name.map(Bytes::copy_from_slice));
        *received = BytesMut::from(&received[at..]);
        Rest { bytes: 0, arguments: count - arguments.len() }
    }

    /// Takes an inline command. From here on it has the text that a library would have sent.
    fn inline(&mut self, received: &mut BytesMut, into: &mut Vec<Bytes>) -> Result<Received, Malformed> {
        let (from, to) = (std::mem::take(&mut self.inline), received.len().min(MAX_LINE_BYTES));
        let Some(end) = received[from..to].iter().position(|byte| *byte == b'\n') else {
            self.inline = to;
            return if to == MAX_LINE_BYTES { Err(Malformed::LongLine) } else { Ok(Received::Part) };
        };
        let words = words(&received.split_to(from + end + 1)).ok_or(Malformed::Quotes)?;
        let mut text = BytesMut::new();
        encode_command(&words.iter().map(Vec::as_slice).collect::<Vec<_>>(), &[], &mut text);
        self.command(&mut text, into)
    }
}

/// Reads the length of an argument.
#[inline(always)]
fn argument(received: &[u8], at: &mut usize) -> Result<Option<usize>, Malformed> {
    let length = number(received, at, b'$')?;
    if length.is_some_and(|length| length > MAX_ARGUMENT_BYTES) { Err(Malformed::Array) } else { Ok(length) }
}

/// Reads a line with a number, which begins with this sign. A negative number counts as 0.
#[inline(always)]
fn number(received: &[u8], at: &mut usize, sign: u8) -> Result<Option<usize>, Malformed> {
    let (mut rest, is_negative) = match &received[*at..] {
        [] => return Ok(None),
        [first, ..] if *first != sign => return Err(Malformed::Array),
        [_, plus_or_minus @ (b'+' | b'-'), digits @ ..] => (digits, *plus_or_minus == b'-'),
        [_, digits @ ..] => (digits, false),
    };
    let (mut number, mut digits) = (0_u64, 0);
    loop {
        match rest {
            [digit @ b'0'..=b'9', after @ ..] if digits < MAX_DIGITS => {
                (number, digits, rest) = (10 * number + u64::from(digit - b'0'), digits + 1, after);
            }
            [b'\r', b'\n', after @ ..] if digits > 0 && i64::try_from(number).is_ok() => {
                break *at = received.len() - after.len();
            }
            [] | [b'\r'] => return Ok(None),
            _ => return Err(Malformed::Array),
        }
    }
    Ok(Some(if is_negative { 0 } else { usize::try_from(number).unwrap_or(usize::MAX) }))
}

/// The words of a line. Quotes work as in `redis-cli`; `None` if one is not closed, or if a word goes on after that.
fn words(line: &[u8]) -> Option<Vec<Vec<u8>>> {
    let (mut rest, mut words) = (line.trim_ascii_start(), Vec::new());
    while !rest.is_empty() {
        let plain =
            rest.iter().take_while(|byte| !byte.is_ascii_whitespace() && !b"\"'".contains(byte)).count();
        let mut word = rest[..plain].to_vec();
        rest = match &rest[plain..] {
            [quote @ (b'"' | b'\''), quoted @ ..] => unquote(quoted, *quote, &mut word)?,
            after => after,
        };
        if !rest.first().is_none_or(u8::is_ascii_whitespace) {
            return None;
        }
        words.push(word);
        rest = rest.trim_ascii_start();
    }
    Some(words)
}

/// Adds the text up to the closing quote to a word. Returns what follows the quote.
fn unquote<'a>(mut text: &'a [u8], quote: u8, word: &mut Vec<u8>) -> Option<&'a [u8]> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16).map(|digit| digit as u8);
    loop {
        let (byte, rest) = match (quote, text) {
            (b'"', [b'\\', b'x', high, low, rest @ ..]) if digit(high).and(digit(low)).is_some() => {
                (digit(high)? << 4 | digit(low)?, rest)
            }
            (b'"', [b'\\', letter, rest @ ..]) => {
                let control =
                    b"nrtba".iter().position(|known| known == letter).map(|at| b"\n\r\t\x08\x07"[at]);
                (control.unwrap_or(*letter), rest)
            }
            (b'\'', [b'\\', b'\'', rest @ ..]) => (b'\'', rest),
            (_, [byte, rest @ ..]) if *byte == quote => return Some(rest),
            (_, [byte, rest @ ..]) => (*byte, rest),
            (_, []) => return None,
        };
        word.push(byte);
        text = rest;
    }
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
        let sent = b"*2\r\n$3\r\nGET\r\n$1\r\na\r\n*3\r\n$3\r\nSET\r\n$0\r\n\r\n$4\r\n\r\n\0*\r\n*0\r\nGET 'a b'\r\n";
        let expected: Vec<Vec<Bytes>> = vec![
            vec!["GET".into(), "a".into()],
            vec!["SET".into(), "".into(), "\r\n\0*".into()],
            vec![],
            vec!["GET".into(), "a b".into()],
        ];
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
            "*1\r\n+GET\r\n",
            "*1\r\n*1\r\n",
            "*x\r\n",
            "*9223372036854775808\r\n",
            "*1\r\n$3\r\nGETxx",
            "*99999999999999999999999999",
            "*1\r\n$9223372036854775807\r\n",
        ] {
            assert_eq!(refused(sent), Malformed::Array, "{sent}");
        }
        assert_eq!(refused("GET 'a\r\n"), Malformed::Quotes);
        assert_eq!(refused(&"a".repeat(MAX_LINE_BYTES)), Malformed::LongLine);
        assert_eq!(all(BytesMut::from("*9223372036854775807\r\n")).0, Ok(vec![]), "it may still arrive");
    }

    #[test]
    fn a_command_that_is_too_large_is_discarded_wherever_the_network_cuts_it() {
        let long = "x".repeat(MAX_COMMAND_BYTES);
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
    fn quotes_keep_spaces_and_any_bytes_in_a_word() {
        let check = |line: &str, expected: Option<&[&[u8]]>| {
            let expected = expected.map(|all| all.iter().map(|word| word.to_vec()).collect());
            assert_eq!(words(line.as_bytes()), expected, "{line}");
        };
        check("  SET\ta  b\r", Some(&[b"SET", b"a", b"b"]));
        check(r#"a"b c" "" 'd\'\n'"#, Some(&[b"ab c", b"", b"d'\\n"]));
        check(r#""\xff\n\"\xz""#, Some(&[b"\xff\n\"xz"]));
        check(" ", Some(&[]));
        for unbalanced in [r#""a"#, "'a", r#""a"b"#, r#""a\""#] {
            check(unbalanced, None);
        }
    }
}
