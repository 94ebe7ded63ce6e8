//! Reads a transaction from lines of text: one condition or operation in each.

use super::words;
use crate::storectl::keys::change::{Expiry, whole_number};
use bytes::Bytes;
use std::fmt::Display;
use std::str::FromStr;
use thrifty_client::client::{KeyCondition, PutOptions, Transaction};
use thrifty_wire::convert;
use thrifty_wire::text;

/// The most conditions and operations, which is the limit of a node. Each takes far more memory than its line.
const MAX_ITEMS: usize = 50_000;

/// A transaction, and where its parts came from.
#[derive(Default)]
pub(super) struct Script {
    pub(super) transaction: Transaction,
    /// The number of the line of each condition, and then of each operation.
    pub(super) lines: Vec<usize>,
    /// The key of each operation.
    pub(super) keys: Vec<Bytes>,
}

impl Script {
    /// Reads all lines. An error names its line.
    pub(super) fn parse(input: &[u8]) -> Result<Self, String> {
        let mut script = Script::default();
        for (line, number) in input.split(|byte| *byte == b'\n').zip(1..) {
            // Files that were joined have a byte order mark in the middle.
            let line = line.strip_prefix(thrifty_wire::text::decode::MARK).unwrap_or(line).trim_ascii();
            if !line.is_empty() && !line.starts_with(b"#") {
                script = script.with(line).map_err(|why| format!("line {number}: {why}"))?;
                script.lines.push(number);
            }
        }
        match script.lines.is_empty() {
            true => Err("the input has no condition and no operation: see `storectl transact --help`".into()),
            false => Ok(script),
        }
    }

    fn with(mut self, line: &[u8]) -> Result<Self, String> {
        if self.lines.len() == MAX_ITEMS {
            return Err(format!(
                "a transaction has at most {MAX_ITEMS} conditions and operations: use fewer keys at once"
            ));
        }
        let line = str::from_utf8(line).map_err(|_bad| r"it is not UTF-8: write other bytes like \xff")?;
        let words = words::split(line)?;
        let [verb, words @ ..] = &words[..] else { return Ok(self) };
        let verb = verb.to_ascii_lowercase();
        if verb != b"if" {
            self.transaction = with_operation(self.transaction, &verb, words)?;
            self.keys.extend(words.first().cloned());
        } else if self.keys.is_empty() {
            self.transaction = self.transaction.require(condition(words)?);
        } else {
            return Err("conditions are checked before all operations: move this line above them".into());
        }
        Ok(self)
    }
}

fn condition(words: &[Bytes]) -> Result<KeyCondition, String> {
    let kind = words.first().map(|kind| kind.to_ascii_lowercase()).unwrap_or_default();
    Ok(match (&kind[..], words) {
        (b"absent", [_, name]) => KeyCondition::absent(key(name)?),
        (b"present", [_, name]) => KeyCondition::present(key(name)?),
        (b"version", [_, name, version]) => KeyCondition::version(key(name)?, parsed(version)?),
        (b"value", [_, name, expected]) => KeyCondition::value(key(name)?, value(expected)?),
        _ => {
            return Err(usage(
                "if absent KEY`, `if present KEY`, `if version KEY VERSION` or `if value KEY VALUE",
            ));
        }
    })
}

fn with_operation(transaction: Transaction, verb: &[u8], words: &[Bytes]) -> Result<Transaction, String> {
    let (words, ttl) = match (verb, words) {
        (b"put" | b"set" | b"incr" | b"increment", [words @ .., option, ttl])
            if option == "--ttl" && !words.is_empty() =>
        {
            (words, Some(parsed(ttl)?))
        }
        _ => (words, None),
    };
    Ok(match (verb, words) {
        (b"get", [name]) => transaction.get(key(name)?),
        (b"get", _) => return Err(usage("get KEY")),
        (b"put" | b"set", [name, new]) => {
            transaction.put_with(key(name)?, value(new)?, PutOptions { ttl, ..PutOptions::default() })
        }
        (b"put" | b"set", _) => return Err(usage("put KEY VALUE [--ttl TIME]")),
        (b"del" | b"delete" | b"rm", [name]) => transaction.delete(key(name)?),
        (b"del" | b"delete" | b"rm", _) => return Err(usage("del KEY")),
        (b"incr" | b"increment", [name]) => transaction.increment(key(name)?, 1, ttl),
        (b"incr" | b"increment", [name, by]) => {
            let by = text::escape(by);
            transaction.increment(
                key(name)?,
                whole_number(&by).map_err(|why| format!("{by:.40}: {why}"))?,
                ttl,
            )
        }
        (b"incr" | b"increment", _) => return Err(usage("incr KEY [NUMBER] [--ttl TIME]")),
        (b"touch", [name, expiry]) => transaction.touch(key(name)?, parsed::<Expiry>(expiry)?.0),
        (b"touch", _) => return Err(usage("touch KEY TIME|never")),
        _ => {
            let verb = text::escape(verb);
            return Err(format!(
                "\"{verb:.40}\" is unknown: a line begins with if, get, put, del, incr or touch"
            ));
        }
    })
}

fn usage(form: &str) -> String {
    format!("write `{form}`, with quotes around a word that has spaces")
}

fn key(word: &Bytes) -> Result<Bytes, String> {
    convert::key(word).map(|()| word.clone()).map_err(|error| error.to_string())
}

fn value(word: &Bytes) -> Result<Bytes, String> {
    convert::value(word, "").map(|()| word.clone()).map_err(|error| error.to_string())
}

fn parsed<T: FromStr<Err: Display>>(word: &[u8]) -> Result<T, String> {
    let word = text::escape(word);
    word.parse().map_err(|why| format!("{word:.40}: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_from_windows_are_read() {
        let script =
            Script::parse("\u{feff}IF absent a\r\n\r\n  # b\r\nput a 1 --ttl 5s\r\nincr \"b c\"".as_bytes())
                .unwrap();
        assert_eq!((script.lines, script.keys), (vec![1, 4, 5], vec!["a".into(), "b c".into()]));
    }

    #[test]
    fn lines_and_words_are_refused_at_their_limit() {
        let gets = "get a\n".repeat(MAX_ITEMS);
        assert!(Script::parse(gets.as_bytes()).is_ok());
        let error = Script::parse((gets + "get b").as_bytes()).err().unwrap();
        assert!(error.starts_with("line 50001: a transaction has at most 50000"), "{error}");
        let error = Script::parse("put ".repeat(2000).as_bytes()).err().unwrap();
        assert!(error.starts_with("line 1: it has more than 1000 words"), "{error}");
    }

    #[test]
    fn errors_name_the_line_and_say_what_to_write() {
        let check = |input: &[u8], start| {
            let error = Script::parse(input).err().unwrap();
            assert!(error.starts_with(start), "{error}");
        };
        check(b"get a\n\nput a two words", "line 3: write `put KEY VALUE");
        check(b"put a --ttl 5s", "line 1: write `put KEY VALUE");
        check(b"del a --ttl 5s", "line 1: write `del KEY");
        check(b"if a", "line 1: write `if absent KEY`");
        check(b"get a\nif absent a", "line 2: conditions are checked before");
        check(b"incr a 1.5", "line 1: 1.5: it must be a whole number");
        check(b"touch a soon", "line 1: soon: a ttl is");
        check(b"if version a 7", "line 1: 7: ");
        check(b"get \"\"", "line 1: ");
        check(b"frob a", "line 1: \"frob\" is unknown");
        check(b"get \xe4", "line 1: it is not UTF-8");
        check(b"# nothing\n", "the input has no condition");
    }
}
