//! Tables in CSV, as spreadsheets save them. The first row names the columns, which are the fields of a line of JSON.

use super::wrong;
use crate::cli::Failure;
use crate::tools::storectl::data::import::chunks::Chunks;
use crate::tools::storectl::data::import::lines::{BYTE_ORDER_MARK, MAX_LINE_BYTES};
use crate::tools::storectl::data::line::{self, Line};
use csv::{ByteRecord, ReaderBuilder};
use serde_json::{Map, Value};
use std::io::{self, Read};

/// The columns with texts, and those with numbers.
const TEXTS: [&str; 5] = ["key", "key_base64", "value", "value_base64", "content_type"];
const NUMBERS: [&str; 2] = ["expires_at_ms", "database"];

/// So many bytes are enough for the names of all columns.
const HEAD_BYTES: u64 = 1024;

/// A row that is added after the input. If it ends up in a cell, then a quote was never closed.
const LAST_ROW: &[u8] = b"\n\0end\0";

const NOT_UTF_8: &str = "it is no text in UTF-8: save the table as \"CSV UTF-8\", or convert it with `iconv`";

pub(super) fn read(mut input: impl Read, chunks: &mut Chunks) -> Result<(), Failure> {
    let unreadable = |error: io::Error| wrong(format!("can't read the table: {error}"));
    let mut head = Vec::new();
    input.by_ref().take(HEAD_BYTES).read_to_end(&mut head).map_err(unreadable)?;
    let (delimiter, head) = delimiter(head.strip_prefix(BYTE_ORDER_MARK).unwrap_or(&head));
    let input = head.chain(input).chain(LAST_ROW).take(MAX_LINE_BYTES);
    let mut table =
        ReaderBuilder::new().delimiter(delimiter).flexible(true).has_headers(false).from_reader(input);
    let (mut row, mut columns) = (ByteRecord::new(), None::<Vec<String>>);
    while table.read_byte_record(&mut row).map_err(|error| unreadable(error.into()))? {
        if row.as_slice() == &LAST_ROW[1..] {
            return columns.map(drop).ok_or_else(|| wrong("the table is empty: it lacks even its first row"));
        }
        if table.get_ref().limit() == 0 || row.as_slice().ends_with(LAST_ROW) {
            break;
        }
        table.get_mut().set_limit(MAX_LINE_BYTES);
        let entry = match &columns {
            Some(columns) => entry(columns, &row),
            None => {
                columns = Some(names(&row).map_err(|why| wrong(format!("the first row: {why}")))?);
                Ok(None)
            }
        };
        chunks.add(entry, row.as_slice().len() as u64)?;
    }
    Err(wrong(format!("row {} has a quote that is never closed, or more than 8 MiB", chunks.end().lines + 1)))
}

/// The sign between two cells, and the head without a line like `sep=;`, with which Excel can name it.
fn delimiter(head: &[u8]) -> (u8, &[u8]) {
    match head {
        [b's', b'e', b'p', b'=', sign, rest @ ..] => (*sign, rest),
        _ => (head.iter().copied().find(|byte| b",;\t".contains(byte)).unwrap_or(b','), head),
    }
}

/// The fields that the first row names. A column without a name has to be empty.
fn names(row: &ByteRecord) -> Result<Vec<String>, String> {
    let name = |cell| str::from_utf8(cell).ok().filter(|name| !name.contains('\0')).ok_or(NOT_UTF_8);
    let names: Vec<_> =
        row.iter().map(|cell| Ok(name(cell)?.trim().to_lowercase())).collect::<Result<_, &str>>()?;
    let has =
        |field: &str| names.iter().filter(|name| name.trim_end_matches("_base64") == field).count() == 1;
    let is_known = |name: &str| name.is_empty() || TEXTS.contains(&name) || NUMBERS.contains(&name);
    match names.iter().find(|name| !is_known(name)) {
        _ if !has("key") || !has("value") => Err(format!(
            "it has to name one column `key`, and one `value`, but has {:.100}",
            names.join(", ").escape_debug().to_string()
        )),
        Some(other) => {
            Err(format!("the column {other:.64?} would be lost: delete it, or merge it into `value`"))
        }
        None if row.iter().any(|cell| cell.starts_with(b" ")) => {
            Err("it has spaces after its separators, which would be a part of each cell: remove them".into())
        }
        None => Ok(names),
    }
}

fn entry(columns: &[String], row: &ByteRecord) -> Result<Option<Line>, String> {
    if row.as_slice().trim_ascii().is_empty() {
        return Ok(None);
    }
    let mut fields = Map::new();
    for (at, cell) in row.iter().enumerate() {
        let name = columns.get(at).map_or("", String::as_str);
        let cell = str::from_utf8(cell).map_err(|_where| NOT_UTF_8)?;
        let value = match name {
            _ if cell.is_empty() && !name.starts_with("value") => continue,
            "" => {
                return Err(
                    "it has more cells than the first row: put a cell with separators in quotes".into()
                );
            }
            _ if TEXTS.contains(&name) => Value::from(cell),
            _ => {
                cell.trim().parse::<u64>().map_err(|_why| format!("{name} has to be a whole number"))?.into()
            }
        };
        fields.insert(name.into(), value);
    }
    line::read(Value::Object(fields).to_string().as_bytes()).map(Some)
}

#[cfg(test)]
mod tests {
    use super::super::Origin;
    use crate::tools::storectl::data::import::chunks::tests::read;

    #[test]
    fn tables_are_read_as_spreadsheets_save_them() {
        for table in [
            "key,value\na,\"x,;\r\n\"\"y\"\nb,\n",
            "\u{feff}Key;Value\r\na;\"x,;\r\n\"\"y\"\r\n;\r\nb;",
            "sep=|\r\n\"Value\"|KEY |\r\n\"x,;\r\n\"\"y\"|a|\r\n|b|\r\n\r\n",
            "key\tvalue\tcontent_type\ra\t\"x,;\r\n\"\"y\"\t\rb\t\t\r",
        ] {
            assert_eq!(read(Origin::Csv, table.as_bytes()), Ok("a=x,;\r\n\"y b=".into()), "{table:?}");
        }
    }

    #[test]
    fn nothing_is_dropped_or_changed_silently() {
        let endless = format!("key,value\na,\"{}", "x".repeat(9 << 20));
        for (table, words) in [
            (&b"a,apple\nb,banana\n"[..], "one column `key`"),
            (b"", "the table is empty"),
            (b"key, value\na, 1\n", "spaces after its separators"),
            (b"key,value,value\n", "one `value`"),
            (b"key,value,note\n", "\"note\" would be lost"),
            (b"key,value\na,1,5\n", "row 2: it has more cells"),
            (b"key,value\na\n", "row 2: it has neither value"),
            (b"key,value\na,1\nb,\"2\nc,3\n", "row 3 has a quote"),
            (endless.as_bytes(), "row 2 has a quote"),
            (b"key,value\na,Gr\xf6\xdfe\n", "row 2: it is no text in UTF-8"),
            (b"\xff\xfek\0e\0y\0", "no text in UTF-8"),
            (b"key,value,expires_at_ms\na,b,\"4,1E+12\"\n", "a whole number"),
        ] {
            let error = read(Origin::Csv, table).unwrap_err();
            assert!(error.contains(words), "{error}");
        }
    }
}
