//! Reads lines of JSON, as `storectl export` writes them.

use super::advice;
use super::chunks::{CHUNK_BYTES, Chunks};
use crate::cli::{Exit, Failure};
use crate::storectl::data::line::{self, Line};
use std::io::{self, BufRead, BufReader, Read};
use thrifty_core::record::MAX_VALUE_BYTES;

/// The longest line, in bytes: enough for a value of 1 MiB in which every byte is escaped, and a key.
pub(super) const MAX_LINE_BYTES: u64 = 8 << 20;

/// Some editors begin a file with this.
pub(super) const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// Adds all lines of an input. `versions` says whether each needs a version.
pub(super) fn read(input: impl Read, versions: bool, chunks: &mut Chunks) -> Result<(), Failure> {
    let (mut input, mut text) = (BufReader::with_capacity(CHUNK_BYTES as usize, input), Vec::new());
    loop {
        // The input may be a slow pipe: when its buffer is empty, send the lines that are there before reading on.
        if input.buffer().is_empty() {
            chunks.send()?;
        }
        let number = chunks.end().lines + 1;
        let unreadable = |error| Failure::new(Exit::Usage, format!("can't read line {number}: {error}"));
        let bytes = next(&mut input, &mut text, chunks.keeps_going()).map_err(unreadable)?;
        if bytes == 0 {
            return Ok(());
        }
        let text = text.strip_prefix(BYTE_ORDER_MARK).filter(|_| number == 1).unwrap_or(&text);
        chunks.add(parsed(text, bytes, versions), bytes)?;
    }
}

/// Reads the next line and returns its length. Of a line that is too long, `text` gets only the beginning. Its rest
/// is read only if the import `keeps_going`, because it may never end.
fn next(input: &mut impl BufRead, text: &mut Vec<u8>, keeps_going: bool) -> io::Result<u64> {
    text.clear();
    let read = input.take(MAX_LINE_BYTES + 1).read_until(b'\n', text)? as u64;
    match keeps_going && read > MAX_LINE_BYTES && !text.ends_with(b"\n") {
        true => Ok(read + input.skip_until(b'\n')? as u64),
        false => Ok(read),
    }
}

/// The length of JSON if all text beyond ASCII were escaped. That is how the parser quotes it in an error, which it
/// copies several times. So this length has the limit, too. No valid entry exceeds it.
pub(super) fn escaped_length(json: &[u8]) -> u64 {
    const ESCAPE_BYTES: u64 = r"\u007f".len() as u64;
    json.iter().map(|byte| if *byte < 0x7f { 1 } else { ESCAPE_BYTES }).sum()
}

/// Parses a line with this length; `None` if it is empty.
fn parsed(text: &[u8], bytes: u64, versions: bool) -> Result<Option<Line>, String> {
    if bytes > MAX_LINE_BYTES {
        return Err(format!("it has more than the limit of {MAX_LINE_BYTES} bytes"));
    }
    let text = text.trim_ascii();
    if text.is_empty() {
        return Ok(None);
    }
    // Short lines can't pass the limit, so they are not counted.
    let is_too_long = text.len() > MAX_VALUE_BYTES && escaped_length(text) > MAX_LINE_BYTES;
    let line = match is_too_long {
        true => Err(format!("it has too much text: a value has at most {MAX_VALUE_BYTES} bytes")),
        false => line::read(text),
    };
    match line.map_err(|why| advice::for_line(text).map_or(why, String::from))? {
        Line { version: None, .. } if versions => Err("it has no `version`, which --only-newer needs".into()),
        line => Ok(Some(line)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storectl::data::import::chunks::tests::collect;
    use crate::storectl::data::import::chunks::{Chunk, LinePosition};

    /// The chunks of this text.
    fn chunks(text: &[u8], from: LinePosition, keep_going: bool) -> Vec<Chunk> {
        collect((from, Some("line"), keep_going), |chunks| read(text, false, chunks))
    }

    fn numbers(chunk: &Chunk) -> Vec<u64> {
        chunk.lines.iter().map(|(number, _)| *number).collect()
    }

    fn text(keys: &[&str]) -> String {
        keys.iter().map(|key| format!("{{\"key\":\"{key}\",\"value\":\"\"}}\n")).collect()
    }

    #[test]
    fn a_chunk_may_repeat_keys_and_ends_after_its_last_line() {
        let text = text(&["a", "b", "a", "c", "a"]);
        let read = chunks(text.as_bytes(), LinePosition::default(), false);
        let seen: Vec<_> =
            read.iter().map(|chunk| (numbers(chunk), chunk.end)).filter(|seen| !seen.0.is_empty()).collect();
        let position = |lines| LinePosition { lines, bytes: 23 * lines };
        assert_eq!(text.len(), 5 * 23);
        assert_eq!(seen, [(vec![1, 2, 3, 4, 5], position(5))]);

        let rest = chunks(&text.as_bytes()[46..], position(2), false);
        let seen: Vec<_> = rest.iter().map(numbers).filter(|seen| !seen.is_empty()).collect();
        assert_eq!(seen, [vec![3, 4, 5]]);
        assert_eq!(rest.last().unwrap().end, position(5));
    }

    #[test]
    fn a_broken_line_ends_the_import_or_is_counted() {
        let text = text(&["a", "b"]) + "\n{\"key\":\n" + &text(&["c"]);
        let read = chunks(text.as_bytes(), LinePosition::default(), false);
        let last = read.last().unwrap();
        let stop = last.stop.as_ref().unwrap();
        assert!(stop.message.starts_with("line 4: EOF") && stop.exit == Exit::Usage, "{stop:?}");
        assert_eq!((last.end.lines, numbers(last)), (3, vec![1, 2]));
        let read = chunks(text.as_bytes(), LinePosition::default(), true);
        let lines: Vec<u64> = read.iter().flat_map(numbers).collect();
        assert_eq!((lines, read.iter().map(|chunk| chunk.broken).sum::<u64>()), (vec![1, 2, 5], 1));
        assert_eq!(read.last().unwrap().end, LinePosition { lines: 5, bytes: text.len() as u64 });
    }

    #[test]
    fn a_line_that_is_too_long_is_skipped_and_the_last_one_needs_no_line_break() {
        let long = format!("{}\n{{\"key\":\"a\",\"value\":\"\"}}", "x".repeat(MAX_LINE_BYTES as usize + 9));
        let read = chunks(long.as_bytes(), LinePosition::default(), true);
        assert_eq!(read.iter().flat_map(numbers).collect::<Vec<_>>(), [2]);
        assert_eq!(read.last().unwrap().end, LinePosition { lines: 2, bytes: long.len() as u64 });
    }

    #[test]
    fn a_line_without_an_end_is_refused_at_the_limit() {
        let from = (LinePosition::default(), Some("line"), false);
        let stopped = collect(from, |chunks| read(io::repeat(b'x'), false, chunks));
        assert!(stopped.last().unwrap().stop.as_ref().unwrap().message.contains("line 1: it has more than"));
    }

    #[test]
    fn text_that_an_error_would_escape_is_refused_only_past_the_largest_value() {
        let read = |bytes| {
            let line = format!(r#"{{"key":"a","value":"{}"}}"#, "\u{7f}".repeat(bytes));
            parsed(line.as_bytes(), line.len() as u64, false).map(drop)
        };
        assert_eq!(read(MAX_VALUE_BYTES), Ok(()));
        assert!(read(2 * MAX_VALUE_BYTES).unwrap_err().contains("too much text"));
    }

    #[test]
    fn a_chunk_is_bounded() {
        let keys: Vec<String> = (0..2500).map(|n| format!("{n}")).collect();
        let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
        let read = chunks(text(&keys).as_bytes(), LinePosition::default(), false);
        let counts: Vec<_> = read.iter().map(|chunk| chunk.lines.len()).filter(|count| *count > 0).collect();
        assert_eq!(counts, [1000, 1000, 500]);
    }
}
