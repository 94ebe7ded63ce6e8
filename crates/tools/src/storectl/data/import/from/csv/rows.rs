//! Splits CSV into rows and cells, by RFC 4180.
//!
//! Common parsers guess what a stray quote means, and so they change a value or join several rows. This one refuses it.
//! A quote in the middle of a cell that isn't quoted, as in `5" disk`, has only one meaning, and stays.

use crate::storectl::data::import::lines::MAX_LINE_BYTES;
use std::io::{self, BufReader, Bytes, Read};
use std::iter::Peekable;
use thrifty_wire::text::decode::MARK;

/// The most cells in a row. Spreadsheets have no more columns, and even an empty cell takes memory.
const MAX_CELLS: usize = 16_384;

const QUOTING: &str = "put the whole cell in quotes, and write each quote in it twice";

/// The cells of a row, without their quotes.
pub(super) type Row = Vec<Vec<u8>>;

/// The rows of an input.
pub(super) struct Rows<R: Read> {
    input: Peekable<Bytes<BufReader<R>>>,
    delimiter: u8,
    /// Whether a carriage return alone ends a line. The first line decides, because pandas doesn't quote one in a cell.
    return_ends_line: Option<bool>,
    /// The line of the next byte, from 1.
    line: u64,
    /// The line in which the current row begins.
    first_line: u64,
    /// The length of the current row so far.
    bytes: u64,
}

/// What ends a cell.
#[derive(PartialEq, Eq)]
enum End {
    Delimiter,
    Row,
}

impl<R: Read> Rows<R> {
    pub(super) fn new(input: R, delimiter: u8) -> Self {
        let input = BufReader::new(input).bytes().peekable();
        Rows { input, delimiter, return_ends_line: None, line: 1, first_line: 1, bytes: 0 }
    }

    /// The next row that is not an empty line. An error names its line. It is unknown where the row after it begins.
    pub(super) fn next(&mut self) -> Result<Option<Row>, String> {
        while self.input.peek().is_some() {
            let row = self.row()?;
            if !matches!(&row[..], [only] if only.is_empty()) {
                return Ok(Some(row));
            }
        }
        Ok(None)
    }

    fn row(&mut self) -> Result<Row, String> {
        (self.first_line, self.bytes) = (self.line, 0);
        let mut row = Row::new();
        while row.len() < MAX_CELLS {
            let is_quoted = self.skip(b'"');
            let (cell, end) = if is_quoted { self.quoted_cell()? } else { self.plain_cell()? };
            // The second table may have other columns, so none of its rows can be read.
            if row.is_empty() && !is_quoted && cell.starts_with(MARK) {
                return Err(format!(
                    "line {} begins with a byte order mark, as where two files were joined: import each file by \
                     itself. If the mark belongs to the cell, put that in quotes",
                    self.first_line
                ));
            }
            row.push(cell);
            if end == End::Row {
                return Ok(row);
            }
        }
        Err(format!("line {} has more than {MAX_CELLS} cells: put each key in a row of its own", self.line))
    }

    fn plain_cell(&mut self) -> Result<(Vec<u8>, End), String> {
        let (mut cell, mut is_blank) = (Vec::new(), true);
        while let Some(byte) = self.byte()? {
            if let Some(end) = self.end(byte) {
                return Ok((cell, end));
            }
            if byte == b'"' && is_blank {
                let line = self.line;
                return Err(format!(
                    "line {line} has a space before an opening quote: remove it, or {QUOTING}"
                ));
            }
            is_blank &= byte.is_ascii_whitespace();
            cell.push(byte);
        }
        Ok((cell, End::Row))
    }

    /// Reads a cell after its opening quote.
    fn quoted_cell(&mut self) -> Result<(Vec<u8>, End), String> {
        let (mut cell, opened) = (Vec::new(), self.line);
        let unclosed = || format!("line {opened} has a quote that is never closed: {QUOTING}");
        loop {
            let byte = self.byte()?.ok_or_else(unclosed)?;
            if byte == b'"' && !self.skip(b'"') {
                break;
            }
            let line_end = if self.return_ends_line == Some(true) { b'\r' } else { b'\n' };
            self.line += u64::from(byte == line_end);
            cell.push(byte);
        }
        match self.byte()?.map_or(Some(End::Row), |byte| self.end(byte)) {
            Some(end) => Ok((cell, end)),
            None if self.line == opened => {
                Err(format!("line {opened} has text after a closing quote: {QUOTING}"))
            }
            None => Err(format!(
                "line {opened} has a quote that is only closed in line {}, in the middle of a cell: {QUOTING}",
                self.line
            )),
        }
    }

    /// What this byte ends, outside of quotes. Reads the rest of a line break.
    fn end(&mut self, byte: u8) -> Option<End> {
        if byte == self.delimiter {
            return Some(End::Delimiter);
        }
        let is_line_feed = byte == b'\n' || byte == b'\r' && self.skip(b'\n');
        if is_line_feed {
            self.return_ends_line.get_or_insert(false);
        }
        let ends_line = is_line_feed
            || byte == b'\r' && (*self.return_ends_line.get_or_insert(true) || self.input.peek().is_none());
        self.line += u64::from(ends_line);
        ends_line.then_some(End::Row)
    }

    /// The next byte. Fails if the row gets too long.
    fn byte(&mut self) -> Result<Option<u8>, String> {
        self.bytes += 1;
        if self.bytes > MAX_LINE_BYTES {
            return Err(format!(
                "line {} begins a row of more than {MAX_LINE_BYTES} bytes: look for a quote that is never closed",
                self.first_line
            ));
        }
        let unreadable = |error: io::Error| format!("can't read line {}: {error}", self.line);
        self.input.next().transpose().map_err(unreadable)
    }

    /// Reads the next byte if it is this one.
    fn skip(&mut self, byte: u8) -> bool {
        let is_next = self.input.next_if(|next| next.as_ref().is_ok_and(|next| *next == byte)).is_some();
        self.bytes += u64::from(is_next);
        is_next
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    fn all(input: impl Read) -> Result<Vec<Row>, String> {
        let mut rows = Rows::new(input, b',');
        std::iter::from_fn(|| rows.next().transpose()).collect()
    }

    #[test]
    fn stray_quotes_are_refused_with_their_line() {
        for (table, words) in [
            ("a,b\n\nc,\"Hello\" she said\n", "line 3 has text after a closing quote"),
            ("a,\"x\r\ny\"\r\nb,\"{\\\"n\\\":1}\"\r\n", "line 3 has text after a closing quote"),
            ("a,b\rc,\"x\ry\"\rd,\"{\"n\":1}\"\r", "line 4 has text after a closing quote"),
            ("a,\"one\nb,two\nc,\"three\"\n", "line 1 has a quote that is only closed in line 3"),
            ("a,b\nc,\"d\ne,f\n", "line 2 has a quote that is never closed"),
            ("a,b\nc, \"d\"\n", "line 2 has a space before an opening quote"),
        ] {
            let error = all(table.as_bytes()).unwrap_err();
            assert!(error.starts_with(words), "{table:?}: {error}");
        }
    }

    #[test]
    fn rows_without_an_end_are_refused_at_a_limit() {
        for (byte, words) in [(b'x', "8388608 bytes"), (b'"', "8388608 bytes"), (b',', "16384 cells")] {
            let error = all(b"a,b\n".chain(io::repeat(byte))).unwrap_err();
            assert!(error.starts_with("line 2 ") && error.contains(words), "{error}");
        }
    }

    proptest! {
        #[test]
        fn rows_are_read_as_they_were_written(
            rows in vec(vec("[a ,\"\r\n]{0,4}", 2..4), 0..4),
            line_break in "\r|\n|\r\n",
        ) {
            let written = |cell: &String| match cell.contains([',', '"', '\r', '\n']) {
                true => format!("\"{}\"", cell.replace('"', "\"\"")),
                false => cell.clone(),
            };
            let lines: Vec<_> = rows.iter().map(|row| row.iter().map(written).collect::<Vec<_>>().join(",")).collect();
            let cells = |row: Vec<String>| row.into_iter().map(String::into_bytes).collect::<Row>();
            prop_assert_eq!(all(lines.join(&line_break).as_bytes()), Ok(rows.into_iter().map(cells).collect()));
        }
    }
}
