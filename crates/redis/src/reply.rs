//! Replies, and their form in the Redis protocol, RESP. The versions 2 and 3 of the protocol differ only here.

use super::pubsub::Message;
use crate::error::Error;
use bytes::{Bytes, BytesMut};
use std::borrow::Cow;

/// Replies have lists in lists up to this depth.
pub const DEEPEST: usize = 8;

/// The version of the protocol that a client has chosen.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Version {
    /// What all clients understand.
    #[default]
    Two,
    /// It has maps, sets, scores, and a null of its own.
    Three,
    /// For the output of programs, which becomes one of the others later. It has the null of version 2, the other
    /// types of version 3, `&` for [pairs](Reply::Pairs), `@` for [named items](Reply::Named), and `^` for [messages](Reply::Publishing).
    Internal,
}

/// The reply to a command.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum Reply {
    /// A word, such as `OK`.
    Word(Cow<'static, str>),
    Error(Error),
    Integer(i64),
    Text(Bytes),
    #[default]
    Null,
    /// The reply to an `EXEC` whose watched keys have changed.
    NullList,
    List(Vec<Reply>),
    /// The beginning of a list. So many of the next replies are its items.
    ListOf(usize),
    /// In version 2, a list with the keys and values.
    Map(Vec<(Reply, Reply)>),
    /// The same in version 2. In version 3, a list with a list for each pair.
    Pairs(Vec<(Reply, Reply)>),
    /// In version 2, a list with a list for each name and its item. In version 3, a map.
    Named(Vec<(Reply, Reply)>),
    /// In version 2, a list.
    Set(Vec<Reply>),
    /// A floating-point number. In version 2, a text.
    Score(Bytes),
    /// A reply that has its client's form already. See [`Reply::compact`].
    Encoded(Bytes),
    /// What a subscriber gets. In version 2, a list.
    Push(Vec<Reply>),
    /// The messages of a script, and the reply that its client gets when they are sent.
    Publishing(Box<(Vec<Message>, Reply)>),
}

impl Reply {
    pub const OK: Reply = Reply::Word(Cow::Borrowed("OK"));

    /// A text of this program.
    pub fn text(text: impl Into<String>) -> Self {
        Reply::Text(text.into().into())
    }

    pub fn count(count: usize) -> Self {
        Reply::Integer(count as i64)
    }

    /// The reply to `TIME`: seconds since 1970, and microseconds.
    pub fn time(now_ms: u64) -> Self {
        Reply::List([now_ms / 1_000, now_ms % 1_000 * 1_000].map(|part| Reply::text(part.to_string())).into())
    }

    /// The same reply with only the types that version 2 has.
    pub fn in_version_two(self) -> Self {
        match self {
            Reply::Score(text) => Reply::Text(text),
            Reply::List(all) | Reply::Set(all) => {
                Reply::List(all.into_iter().map(Reply::in_version_two).collect())
            }
            Reply::Map(all) | Reply::Pairs(all) => {
                Reply::List(all.into_iter().flat_map(<[_; 2]>::from).map(Reply::in_version_two).collect())
            }
            Reply::Named(all) => Reply::List(
                all.into_iter().map(|(name, item)| Reply::List(vec![name, item.in_version_two()])).collect(),
            ),
            other => other,
        }
    }

    /// Encodes a reply that has items. It then takes less memory, and sending it takes only a copy.
    pub fn compact(self, version: Version) -> Self {
        if !matches!(self, Reply::List(_) | Reply::Set(_) | Reply::Map(_) | Reply::Pairs(_) | Reply::Named(_))
        {
            return self;
        }
        let mut encoded = BytesMut::with_capacity(self.bytes());
        self.encode(version, &mut encoded);
        Reply::Encoded(Vec::from(encoded).into_boxed_slice().into())
    }

    /// The memory that it takes until it is sent.
    #[inline]
    pub fn bytes(&self) -> usize {
        // The recursion is a function of its own, so that the other cases can be inlined.
        #[inline(never)]
        fn sum<'a>(items: impl Iterator<Item = &'a Reply>) -> usize {
            items.map(Reply::bytes).sum()
        }
        let inside = match self {
            Reply::Text(text) | Reply::Score(text) | Reply::Encoded(text) => text.len(),
            Reply::Error(error) => error.bytes(),
            Reply::List(all) | Reply::Set(all) | Reply::Push(all) => sum(all.iter()),
            Reply::Publishing(it) => {
                it.0.iter().map(Message::bytes).sum::<usize>() + sum([&it.1].into_iter())
            }
            Reply::Map(all) | Reply::Pairs(all) | Reply::Named(all) => {
                sum(all.iter().flat_map(|(key, value)| [key, value]))
            }
            Reply::Word(text) => text.len(),
            Reply::Integer(_) | Reply::Null | Reply::NullList | Reply::ListOf(_) => 0,
        };
        size_of::<Reply>() + inside
    }

    /// Appends its encoded form.
    pub fn encode(&self, version: Version, out: &mut BytesMut) {
        let mut line = |sign, number| encode_number(sign, number, out);
        match self {
            Reply::Integer(number) => line(':', *number),
            Reply::Word(text) => encode_line(b'+', text, out),
            Reply::Error(error) => encode_error(error, out),
            Reply::Text(text) => encode_text(text, out),
            Reply::Score(text) if version == Version::Two => encode_text(text, out),
            Reply::Score(text) => encode_line(b',', &String::from_utf8_lossy(text), out),
            Reply::Null | Reply::NullList if version == Version::Three => out.extend_from_slice(b"_\r\n"),
            Reply::Encoded(bytes) => out.extend_from_slice(bytes),
            Reply::Null => line('$', -1),
            Reply::NullList => line('*', -1),
            Reply::ListOf(count) => line('*', *count as i64),
            Reply::List(all) | Reply::Set(all) | Reply::Push(all) => {
                let sign = match self {
                    Reply::Set(_) if version != Version::Two => '~',
                    Reply::Push(_) if version != Version::Two => '>',
                    _ => '*',
                };
                line(sign, all.len() as i64);
                all.iter().for_each(|reply| reply.encode(version, out));
            }
            Reply::Named(all) => {
                let sign = match version {
                    Version::Two => '*',
                    Version::Three => '%',
                    Version::Internal => '@',
                };
                line(sign, all.len() as i64);
                for (name, item) in all {
                    if version == Version::Two {
                        encode_number('*', 2, out);
                    }
                    name.encode(version, out);
                    item.encode(version, out);
                }
            }
            Reply::Publishing(it) => {
                line('^', it.0.len() as i64);
                it.0.iter().flat_map(|it| [&it.channel, &it.payload]).for_each(|text| encode_text(text, out));
                it.1.encode(version, out);
            }
            Reply::Map(all) | Reply::Pairs(all) => {
                let (count, is_map) = (all.len() as i64, matches!(self, Reply::Map(_)));
                match version {
                    Version::Two => line('*', 2 * count),
                    _ if is_map => line('%', count),
                    Version::Three => line('*', count),
                    Version::Internal => line('&', count),
                }
                for (first, second) in all {
                    if version == Version::Three && !is_map {
                        encode_number('*', 2, out);
                    }
                    first.encode(version, out);
                    second.encode(version, out);
                }
            }
        }
    }

    /// Reads an [internal](Version::Internal) reply at this position, inside so many lists; `None` if there is none.
    pub fn decode(all: &Bytes, at: &mut usize, depth: usize) -> Option<Reply> {
        let (sign, rest) = all.get(*at..)?.split_first()?;
        let line = std::str::from_utf8(&rest[..rest.iter().position(|byte| *byte == b'\r')?]).ok()?;
        *at += 1 + line.len() + 2;
        Some(match sign {
            b'+' if line == "OK" => Reply::OK,
            b'+' => Reply::Word(line.to_owned().into()),
            b'-' => Reply::Error(Error::from_node(line)),
            b':' => Reply::Integer(line.parse().ok()?),
            b'$' if line == "-1" => Reply::Null,
            b'$' => {
                let text = all.get(*at..)?.get(..line.parse().ok()?)?;
                *at += text.len() + 2;
                Reply::Text(all.slice_ref(text))
            }
            b',' => Reply::Score(all.slice_ref(line.as_bytes())),
            b'*' if line == "-1" => Reply::NullList,
            b'*' | b'~' if depth < DEEPEST => {
                let items = (0..line.parse::<usize>().ok()?).map(|_| Reply::decode(all, at, depth + 1));
                let items = items.collect::<Option<_>>()?;
                if *sign == b'*' { Reply::List(items) } else { Reply::Set(items) }
            }
            b'%' | b'&' | b'@' if depth < DEEPEST => {
                let mut next = || Reply::decode(all, at, depth + 1);
                let pairs =
                    (0..line.parse::<usize>().ok()?).map(|_| next().zip(next())).collect::<Option<_>>()?;
                match sign {
                    b'%' => Reply::Map(pairs),
                    b'&' => Reply::Pairs(pairs),
                    _ => Reply::Named(pairs),
                }
            }
            b'^' if depth == 0 => {
                let mut text = || {
                    if let Reply::Text(text) = Reply::decode(all, at, DEEPEST)? { Some(text) } else { None }
                };
                let messages = (0..line.parse::<usize>().ok()?)
                    .map(|_| Some(Message { channel: text()?, payload: text()? }));
                let messages = messages.collect::<Option<Vec<_>>>().filter(|it| !it.is_empty())?;
                all.get(*at).filter(|next| *next != sign)?;
                Reply::Publishing(Box::new((messages, Reply::decode(all, at, 0)?)))
            }
            _ => return None,
        })
    }
}

/// Appends a command with these arguments, and then those.
pub fn encode_command(first: &[&[u8]], others: &[Bytes], out: &mut BytesMut) {
    encode_number('*', (first.len() + others.len()) as i64, out);
    first.iter().copied().chain(others.iter().map(|it| &it[..])).for_each(|it| encode_text(it, out));
}

fn encode_number(sign: char, number: i64, out: &mut BytesMut) {
    out.extend_from_slice(&[sign as u8]);
    out.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
    out.extend_from_slice(b"\r\n");
}

fn encode_text(text: &[u8], out: &mut BytesMut) {
    encode_number('$', text.len() as i64, out);
    out.reserve(text.len() + 2);
    out.extend_from_slice(text);
    out.extend_from_slice(b"\r\n");
}

#[cold]
fn encode_error(error: &Error, out: &mut BytesMut) {
    encode_line(b'-', &error.to_string(), out);
}

/// Appends a text that is a line. The end of another line in it would begin another reply.
fn encode_line(sign: u8, text: &str, out: &mut BytesMut) {
    let start = out.len();
    out.extend_from_slice(&[sign]);
    out.extend_from_slice(text.as_bytes());
    out[start..].iter_mut().filter(|byte| byte.is_ascii_control()).for_each(|byte| *byte = b' ');
    out.extend_from_slice(b"\r\n");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_are_read_back_unless_they_are_cut_or_too_deep() {
        let decode = |text: &[u8]| Reply::decode(&Bytes::copy_from_slice(text), &mut 0, 0);
        let items = [Reply::OK, Reply::Null, Reply::Integer(-3), Reply::text("\r\n"), Reply::text("")];
        let pairs = vec![(Reply::NullList, Reply::Score("1.5".into()))];
        let error = Reply::Error(Error::parse("ERR a"));
        let reply = Reply::List(vec![
            Reply::Set(items.into()),
            Reply::Map(pairs.clone()),
            Reply::Pairs(pairs),
            error,
        ]);
        let mut out = BytesMut::new();
        reply.encode(Version::Internal, &mut out);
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
        check(Reply::Error(Error::parse("ERR a\r\n+OK\r\n")), "-ERR a  +OK  \r\n", "-ERR a  +OK  \r\n");
    }
}
