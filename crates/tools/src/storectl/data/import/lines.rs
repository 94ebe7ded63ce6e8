//! Reads lines of JSON, as `storectl export` writes them.

use super::chunks::{CHUNK_BYTES, Chunks};
use super::offsets::FileEncoding;
use crate::cli::{Exit, Failure};
use crate::storectl::data::line::{self, Line};
use std::io::{self, BufRead, BufReader, Read};
use thrifty_core::record::MAX_VALUE_BYTES;
use thrifty_wire::text::decode::{self, MARK};

/// The longest line, in bytes: enough for a value of 1 MiB in which every byte is escaped, and a key.
pub(super) const MAX_LINE_BYTES: u64 = 8 << 20;

/// Follows the error of the first line, because then the whole input may have another format.
const FORMAT_HINT: &str = "The input has to be uncompressed UTF-8 with a JSON object on each line: for CSV, etcd, \
                           Consul or Redis, use --from";

/// Adds all lines of an input. `versions` says whether each needs a version.
pub(super) fn read(input: impl Read, versions: bool, chunks: &mut Chunks) -> Result<(), Failure> {
    let unreadable = |number, error| Failure::new(Exit::Usage, format!("can't read line {number}: {error}"));
    let decoded = decode::reader(input).map_err(|error| unreadable(chunks.end().lines + 1, error))?;
    let encoding = FileEncoding::of(&decoded);
    let mut input = BufReader::with_capacity(CHUNK_BYTES as usize, decoded);
    let mut text = Vec::new();
    loop {
        // The input may be a slow pipe: when its buffer is empty, send the lines that are there before reading on.
        if input.buffer().is_empty() {
            chunks.send()?;
        }
        let number = chunks.end().lines + 1;
        next_piece(&mut input, &mut text).map_err(|error| unreadable(number, error))?;
        if text.is_empty() {
            return Ok(());
        }
        let line = parsed(&text, number, versions);
        let mut bytes = encoding.stored_bytes(&text);
        if number == 1 {
            bytes += encoding.start();
        }
        // The rest of a line that is too long is read only if the import goes on, because it may never end.
        while chunks.keeps_going() && is_too_long(&text) && !text.ends_with(b"\n") {
            next_piece(&mut input, &mut text).map_err(|error| unreadable(number, error))?;
            bytes += encoding.stored_bytes(&text);
        }
        chunks.add(line, bytes)?;
    }
}

/// Reads up to the end of the line, or until the `text` [is too long](is_too_long).
fn next_piece(input: &mut impl BufRead, text: &mut Vec<u8>) -> io::Result<()> {
    text.clear();
    input.take(MAX_LINE_BYTES + 1).read_until(b'\n', text)?;
    Ok(())
}

fn is_too_long(text: &[u8]) -> bool {
    text.len() as u64 > MAX_LINE_BYTES
}

/// The length of JSON if all text beyond ASCII were escaped. That is how the parser quotes it in an error, which it
/// copies several times. So this length has the limit, too. No valid entry exceeds it.
pub(super) fn escaped_length(json: &[u8]) -> u64 {
    const ESCAPE_BYTES: u64 = r"\u007f".len() as u64;
    json.iter().map(|byte| if *byte < 0x7f { 1 } else { ESCAPE_BYTES }).sum()
}

pub(super) fn has_mark(text: &[u8]) -> bool {
    text.windows(MARK.len()).any(|bytes| bytes == MARK)
}

/// The error of an entry that has a byte order mark in it.
pub(super) fn with_joined(why: &str) -> String {
    format!("{why}. It has a byte order mark, as where two files were joined: import each file by itself")
}

/// Parses the line with this number; `None` if it is empty.
fn parsed(text: &[u8], number: u64, versions: bool) -> Result<Option<Line>, String> {
    let with_hint = |why: String| if number == 1 { format!("{why}. {FORMAT_HINT}") } else { why };
    if is_too_long(text) {
        return Err(with_hint(format!("it has more than the limit of {MAX_LINE_BYTES} bytes")));
    }
    // Files that were joined have a byte order mark in the middle.
    let text = text.strip_prefix(MARK).unwrap_or(text).trim_ascii();
    if text.is_empty() {
        return Ok(None);
    }
    // Short lines can't pass the limit, so they are not counted.
    if text.len() > MAX_VALUE_BYTES && escaped_length(text) > MAX_LINE_BYTES {
        return Err(with_hint(format!("it has too much text: a value has at most {MAX_VALUE_BYTES} bytes")));
    }
    let line =
        line::read(text).map_err(|why| if has_mark(text) { with_joined(&why) } else { with_hint(why) })?;
    if versions && line.version.is_none() {
        return Err("it has no `version`, which --only-newer needs".into());
    }
    Ok(Some(line))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storectl::data::import::chunks::tests::collect;
    use crate::storectl::data::import::chunks::{Chunk, LinePosition};
    use crate::storectl::data::import::offsets;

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
    fn an_import_resumes_at_its_offset_in_every_encoding() {
        let encodings: [fn(&str) -> Vec<u8>; 4] = [
            |text| text.into(),
            |text| format!("\u{feff}{text}").into(),
            |text| format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
            |text| format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_be_bytes).collect(),
        ];
        let stored = text(&["ä", "日本🍏"]);
        for encode in encodings {
            let stopped = chunks(&encode(&format!("{stored}broken\n")), LinePosition::default(), false);
            let end = stopped.last().unwrap().end;
            assert_eq!(end, LinePosition { lines: 2, bytes: encode(&stored).len() as u64 });

            let repaired = encode(&format!("{stored}{}", text(&["ö"])));
            let rest = offsets::rest(io::Cursor::new(&repaired), end.bytes).unwrap();
            let resumed = collect((end, Some("line"), false), |chunks| read(rest, false, chunks));
            let lines: Vec<_> = resumed.iter().flat_map(|chunk| &chunk.lines).collect();
            std::assert_matches!(lines[..], [(3, line)] if line.key == "ö");
            assert_eq!(resumed.last().unwrap().end, LinePosition { lines: 3, bytes: repaired.len() as u64 });
        }
    }

    #[test]
    fn joined_files_are_read_like_their_parts() {
        let marked = |key| format!("\u{feff}{}", text(&[key]));
        let joined = marked("a") + &marked("b");
        let read = chunks(joined.as_bytes(), LinePosition::default(), false);
        assert_eq!(read.iter().flat_map(numbers).collect::<Vec<_>>(), [1, 2]);
        assert_eq!(read.last().unwrap().end.bytes, joined.len() as u64);

        let in_one_line = joined.replace('\n', "");
        let last = chunks(in_one_line.as_bytes(), LinePosition::default(), false).pop().unwrap();
        assert!(last.stop.unwrap().message.contains("two files were joined"));
    }

    #[test]
    fn only_a_broken_first_line_points_to_other_formats() {
        let error = |text: &str| {
            let last = chunks(text.as_bytes(), LinePosition::default(), false).pop().unwrap();
            last.stop.unwrap().message
        };
        assert!(error("key,value\n").ends_with("use --from"));
        assert!(!error(&(text(&["a"]) + "key,value\n")).contains("--from"));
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
            parsed(line.as_bytes(), 1, false).map(drop)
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
