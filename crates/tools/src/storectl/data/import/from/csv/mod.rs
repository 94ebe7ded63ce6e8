//! Tables in CSV, as spreadsheets and pandas save them. The first row names the columns, which are the fields of a line
//! of JSON.

mod rows;

use super::wrong;
use crate::cli::{Failure, notice};
use crate::storectl::TOOL;
use crate::storectl::data::import::chunks::Chunks;
use crate::storectl::data::import::lines::{has_mark, with_joined};
use crate::storectl::data::line::{self, Line};
use rows::{Row, Rows};
use serde_json::{Map, Value};
use std::io::Read;
use thrifty_core::record::MAX_VALUE_BYTES;

/// The columns with texts, and those with numbers.
const TEXTS: [&str; 6] = ["key", "key_base64", "value", "value_base64", "content_type", "version"];
const NUMBERS: [&str; 2] = ["expires_at_ms", "database"];

/// So many bytes are enough for the names of all columns.
const HEAD_BYTES: u64 = 1024;

/// No longer cell is valid, even in base64. As JSON, it could take six times as much memory.
const MAX_CELL_BYTES: usize = 2 * MAX_VALUE_BYTES;

const NOT_UTF_8: &str = "it is no text in UTF-8: save the table as \"CSV UTF-8\", or convert it with `iconv`";

const ENCODINGS: &str = "A table has to be in UTF-8, or in UTF-16 with a byte order mark";

/// What the first row says.
struct Columns {
    /// How many columns at the start label the rows, as the index of pandas does. They are not stored.
    index: usize,
    /// The fields in the columns after those. A column without a name has to be empty.
    names: Vec<String>,
}

pub(super) fn read(mut input: impl Read, chunks: &mut Chunks) -> Result<(), Failure> {
    let mut head = Vec::new();
    let read = input.by_ref().take(HEAD_BYTES).read_to_end(&mut head);
    read.map_err(|error| wrong(format!("can't read the table: {error}")))?;
    let (delimiter, head) = delimiter(&head);
    let mut rows = Rows::new(head.chain(input), delimiter);
    let first = rows.next().map_err(|why| wrong(format!("{why}. {ENCODINGS}")))?;
    let first = first.ok_or_else(|| wrong("the table is empty: it lacks even its first row"))?;
    let columns = Columns::new(&first).map_err(|why| wrong(format!("the first row: {why}")))?;
    chunks.add(Ok(None), bytes(&first))?;
    let mut has_labels = false;
    while let Some(row) = rows.next().map_err(wrong)? {
        let (index, cells) = row.split_at(columns.index.min(row.len()));
        has_labels |= !index.iter().flatten().all(u8::is_ascii_digit);
        let entry = columns.entry(cells);
        // If a file lacks its last line break, the first row of the next one continues its last row.
        if let Err(why) = &entry
            && cells.iter().skip(columns.names.len()).any(|cell| !cell.is_empty())
            && cells.iter().any(|cell| has_mark(cell))
        {
            return Err(wrong(with_joined(&format!("row {}: {why}", chunks.end().lines + 1))));
        }
        chunks.add(entry, bytes(&row))?;
    }
    if has_labels {
        notice(TOOL, "the text in the first column is not stored: without a name, it only labels the rows");
    }
    Ok(())
}

fn bytes(row: &Row) -> u64 {
    row.iter().map(|cell| cell.len() as u64).sum()
}

/// The sign between two cells, and the head without a line like `sep=;`, with which Excel can name it.
fn delimiter(head: &[u8]) -> (u8, &[u8]) {
    match head {
        [b's', b'e', b'p', b'=', sign, rest @ ..] => (*sign, rest),
        _ => (head.iter().copied().find(|byte| b",;\t|".contains(byte)).unwrap_or(b','), head),
    }
}

impl Columns {
    fn new(row: &Row) -> Result<Self, String> {
        let name = |cell| str::from_utf8(cell).ok().filter(|name| !name.contains('\0')).ok_or(NOT_UTF_8);
        let mut names: Vec<_> =
            row.iter().map(|cell| Ok(name(cell)?.trim().to_lowercase())).collect::<Result<_, &str>>()?;
        // When pandas reads its own file, it calls the index `Unnamed: 0`.
        let index = names.iter().take_while(|name| name.is_empty() || name.starts_with("unnamed: ")).count();
        names.drain(..index);
        let has = |field: &str| names.iter().any(|name| name.trim_end_matches("_base64") == field);
        if !has("key") || !has("value") {
            let hint = match index > 0 && !has("key") {
                true => ". If the keys are the index of pandas, write it with index_label=\"key\"",
                false => "",
            };
            let names = thrifty_wire::text::excerpt(names.join(", "));
            return Err(format!("it has to name one column `key`, and one `value`, but has {names}{hint}"));
        }
        for (at, name) in names.iter().enumerate().filter(|(_, name)| !name.is_empty()) {
            if !TEXTS.contains(&name.as_str()) && !NUMBERS.contains(&name.as_str()) {
                let name = thrifty_wire::text::excerpt(name);
                return Err(format!(
                    "the column \"{name}\" would be lost: delete it, or merge it into `value`"
                ));
            }
            if names[..at].contains(name) {
                return Err(format!("it has the column `{name}` twice: keep only one `{name}`"));
            }
        }
        if row.iter().any(|cell| cell.starts_with(b" ")) {
            return Err(
                "it has spaces after its separators, which would be a part of each cell: remove them".into(),
            );
        }
        Ok(Columns { index, names })
    }

    /// Reads the cells of a row after its index; `None` if they are empty.
    fn entry(&self, cells: &[Vec<u8>]) -> Result<Option<Line>, String> {
        if cells.iter().all(|cell| cell.trim_ascii().is_empty()) {
            return Ok(None);
        }
        let (mut fields, mut has_empty_value) = (Map::new(), false);
        for (at, cell) in cells.iter().enumerate() {
            let name = self.names.get(at).map_or("", String::as_str);
            match cell.is_empty() {
                true => has_empty_value |= name.starts_with("value"),
                false => _ = fields.insert(name.into(), field(name, cell)?),
            }
        }
        if has_empty_value && !fields.contains_key("value_base64") {
            fields.entry("value").or_insert("".into());
        }
        line::read(Value::Object(fields).to_string().as_bytes()).map(Some)
    }
}

/// Reads a cell that is not empty, in the column with this name.
fn field(name: &str, cell: &[u8]) -> Result<Value, String> {
    let cell = str::from_utf8(cell).map_err(|_where| NOT_UTF_8)?;
    match name {
        "" => Err("it has more cells than the first row: put a cell with separators in quotes".into()),
        _ if cell.len() > MAX_CELL_BYTES => Err(format!(
            "its {name} has {} bytes, and even a value has at most {MAX_VALUE_BYTES}",
            cell.len()
        )),
        _ if TEXTS.contains(&name) => Ok(cell.into()),
        _ => whole_number(cell.trim())
            .map(Value::from)
            .ok_or_else(|| format!("{name} has to be a whole number")),
    }
}

/// pandas writes `7.0` for 7 if the column has empty cells, too. An exponent is refused: spreadsheets round such numbers.
fn whole_number(cell: &str) -> Option<u64> {
    [".0", ",0"].iter().find_map(|zero| cell.strip_suffix(zero)).unwrap_or(cell).parse().ok()
}

#[cfg(test)]
mod tests {
    use super::super::Origin;
    use super::*;
    use crate::storectl::data::import::chunks::LinePosition;
    use crate::storectl::data::import::chunks::tests::{collect, read};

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
    fn unicode_text_of_excel_is_read() {
        let table = "\u{feff}key\tvalue\r\nÄpfel\t\"🍏\"\r\n";
        let saved: Vec<u8> = table.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(read(Origin::Csv, &saved), Ok("Äpfel=🍏".into()));
    }

    #[test]
    fn a_quote_inside_a_plain_cell_is_text() {
        let table = b"key\tvalue\na\t5\" disk\nb\t{\"n\":\"x\"}\n";
        assert_eq!(read(Origin::Csv, table), Ok("a=5\" disk b={\"n\":\"x\"}".into()));
    }

    #[test]
    fn tables_are_read_as_pandas_writes_them() {
        let line = |database, key: &'static [u8], value: &'static [u8]| {
            Line::new(database, key.into(), value.into(), "").unwrap()
        };
        let expected = [
            Line { expires_at_ms: Some(4_102_444_800_000), ..line(1, b"a", b"c\rd") },
            line(0, b"\xff", b"\xfe"),
            line(0, b"e", b""),
        ];
        let plain = ",key,value,expires_at_ms,database,key_base64,value_base64\n\
                     7,a,c\rd,4102444800000.0,1.0,,\n2,,,,,/w==,/g==\n3,e,,,,,\n4,,,,,,\n";
        for table in [
            plain.into(),
            plain.replace('\n', "\r\n"),
            plain.replace(',', ";").replace('.', ","),
            plain.replace(',', "|"),
            plain.replace(",key,", "\"\",\"key\",").replace(",,/w==,", ",\"\",\"/w==\","),
            plain.replace(",key,", ",Unnamed: 0,key,").replace('\n', "\nlabel,"),
        ] {
            let from = (LinePosition::default(), Some("row"), false);
            let mut chunks = collect(from, |chunks| super::read(table.as_bytes(), chunks));
            let last = chunks.pop().unwrap();
            assert!(last.stop.is_none(), "{table:?}: {:?}", last.stop);
            assert_eq!(
                last.lines.into_iter().map(|(_, line)| line).collect::<Vec<_>>(),
                expected,
                "{table:?}"
            );
        }
    }

    #[test]
    fn nothing_is_dropped_or_changed_silently() {
        let long = format!("key,value\na,{}", "\u{1}".repeat(3 << 20));
        for (table, words) in [
            (&b"a,apple\nb,banana\n"[..], "one column `key`"),
            (b",value\na,apple\n", "index_label=\"key\""),
            (b"", "the table is empty"),
            (b"key, value\na, 1\n", "spaces after its separators"),
            (b"key,value,value\n", "one `value`"),
            (b"key,value,database,database\n", "`database` twice"),
            (b"key,value,note\n", "\"note\" would be lost"),
            (
                "\u{feff}key,value\na,1\n\u{feff}key,value\nb,2\n".as_bytes(),
                "line 3 begins with a byte order",
            ),
            ("\u{feff}key,value\na,1\u{feff}key,value\nb,2\n".as_bytes(), "two files were joined"),
            (b"key,value\na,1,5\n", "row 2: it has more cells"),
            (b"key,value\na\n", "row 2: it has neither value"),
            (b"key,value,value_base64\na,b,YQ==\n", "both"),
            (b"key,value\na,1\nb,\"2\nc,3\n", "line 3 has a quote"),
            (long.as_bytes(), "row 2: its value has 3145728 bytes"),
            (b"key,value\na,Gr\xf6\xdfe\n", "row 2: it is no text in UTF-8"),
            (b"k\0e\0y\0", "no text in UTF-8"),
            (b"\"\0k\0e\0y\0\"\0", "UTF-16 with a byte order mark"),
            (b"key,value,expires_at_ms\na,b,\"4,1E+12\"\n", "a whole number"),
            (b"key,value,database\na,b,1.5\n", "a whole number"),
        ] {
            let error = read(Origin::Csv, table).unwrap_err();
            assert!(error.contains(words), "{error}");
        }
    }
}
