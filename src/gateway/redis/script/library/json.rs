//! The library `cjson`, with the settings that it has in Redis.
//!
//! It doesn't use `serde_json`, because the strings of Lua are any bytes. Scripts put binary arguments into JSON, and
//! get them back unchanged.

use super::super::limits::Budget;
use mlua::{Lua, LuaString, MultiValue, Table, Value};

/// Arrays and objects may be nested so deeply. Each level takes some of the thread's stack.
const MAX_DEPTH: usize = 128;

/// A longer array must have values in at least half of its places.
const MAX_SPARSE_LENGTH: usize = 10;

/// The letters after a backslash, and the bytes that they stand for.
const ESCAPES: [(u8, u8); 8] = [
    (b'"', b'"'),
    (b'\\', b'\\'),
    (b'/', b'/'),
    (b'b', 8),
    (b'f', 12),
    (b'n', b'\n'),
    (b'r', b'\r'),
    (b't', b'\t'),
];

pub(super) fn library(lua: &Lua) -> mlua::Result<Table> {
    let library = lua.create_table_from([("null", Value::NULL)])?;
    library.set("encode", lua.create_function(encode)?)?;
    library.set("decode", lua.create_function(decode)?)?;
    Ok(library)
}

fn encode(lua: &Lua, mut arguments: MultiValue) -> mlua::Result<LuaString> {
    let value = arguments.pop_front().filter(|_| arguments.is_empty());
    let value =
        value.ok_or_else(|| mlua::Error::runtime("bad argument #1 to 'encode' (expected 1 argument)"))?;
    let budget = Budget::of(lua)?;
    let mut encoder = Encoder { lua, budget: &budget, json: Vec::new() };
    encoder.value(value, 0)?;
    lua.create_string(encoder.json)
}

fn decode(lua: &Lua, json: LuaString) -> mlua::Result<Value> {
    let (json, budget) = (json.as_bytes(), Budget::of(lua)?);
    let mut decoder = Decoder { lua, budget: &budget, json: &json, at: 0 };
    let value = decoder.value(0)?;
    if decoder.peek().is_some() { Err(decoder.expected("the end")) } else { Ok(value) }
}

struct Encoder<'a> {
    lua: &'a Lua,
    budget: &'a Budget,
    json: Vec<u8>,
}

impl Encoder<'_> {
    /// `depth` is the number of tables around the value.
    fn value(&mut self, value: Value, depth: usize) -> mlua::Result<()> {
        self.budget.check_time()?;
        match value {
            Value::Nil | Value::LightUserData(_) => self.json.extend(b"null"),
            Value::Boolean(true) => self.json.extend(b"true"),
            Value::Boolean(false) => self.json.extend(b"false"),
            Value::Number(number) if !number.is_finite() => {
                return Err(cannot("number", "must not be NaN or Inf"));
            }
            Value::Integer(_) | Value::Number(_) => {
                // Like `tostring`, it has 14 digits.
                if let Some(text) = self.lua.coerce_string(value)? {
                    self.json.extend_from_slice(&text.as_bytes());
                }
            }
            Value::String(text) => self.string(&text.as_bytes())?,
            Value::Table(_) if depth == MAX_DEPTH => {
                return Err(mlua::Error::runtime(format!(
                    "Cannot serialise, excessive nesting ({})",
                    depth + 1
                )));
            }
            Value::Table(table) => match array_length(&table)? {
                Some(length) => self.array(&table, length, depth + 1)?,
                None => self.object(&table, depth + 1)?,
            },
            other => return Err(cannot(other.type_name(), "type not supported")),
        }
        self.budget.check_size(self.json.len())
    }

    fn array(&mut self, table: &Table, length: usize, depth: usize) -> mlua::Result<()> {
        for index in 1..=length {
            self.json.push(if index == 1 { b'[' } else { b',' });
            self.value(table.raw_get(index)?, depth)?;
        }
        self.json.push(b']');
        Ok(())
    }

    fn object(&mut self, table: &Table, depth: usize) -> mlua::Result<()> {
        self.json.push(b'{');
        let start = self.json.len();
        table.for_each(|key: Value, value: Value| {
            let kind = key.type_name();
            let key = self
                .lua
                .coerce_string(key)?
                .ok_or_else(|| cannot(kind, "table key must be a number or string"))?;
            if self.json.len() > start {
                self.json.push(b',');
            }
            self.string(&key.as_bytes())?;
            self.json.push(b':');
            self.value(value, depth)
        })?;
        self.json.push(b'}');
        Ok(())
    }

    fn string(&mut self, text: &[u8]) -> mlua::Result<()> {
        self.json.push(b'"');
        for &byte in text {
            if !matches!(byte, ..b' ' | b'"' | b'\\' | b'/' | 0x7f) {
                self.json.push(byte);
                continue;
            }
            match ESCAPES.iter().find(|(_, meant)| *meant == byte) {
                Some((letter, _)) => self.json.extend([b'\\', *letter]),
                None => {
                    self.budget.check_time()?;
                    self.json.extend(format!("\\u{byte:04x}").bytes());
                }
            }
            self.budget.check_size(self.json.len())?;
        }
        self.json.push(b'"');
        Ok(())
    }
}

/// The length of a table that has only whole numbers from 1 on as its keys. An empty one is an object.
fn array_length(table: &Table) -> mlua::Result<Option<usize>> {
    let (mut length, mut count) = (0, 0);
    for pair in table.pairs::<Value, Value>() {
        let Some(index @ 1..) = pair?.0.as_usize() else { return Ok(None) };
        (length, count) = (length.max(index), count + 1);
    }
    if length > MAX_SPARSE_LENGTH.max(2 * count) {
        return Err(cannot("table", "excessively sparse array"));
    }
    Ok((length > 0).then_some(length))
}

fn cannot(kind: &str, why: &str) -> mlua::Error {
    mlua::Error::runtime(format!("Cannot serialise {kind}: {why}"))
}

struct Decoder<'a> {
    lua: &'a Lua,
    budget: &'a Budget,
    json: &'a [u8],
    at: usize,
}

impl Decoder<'_> {
    /// `depth` is the number of arrays and objects around the value.
    fn value(&mut self, depth: usize) -> mlua::Result<Value> {
        match self.peek() {
            Some(b'"') => self.string().map(Value::String),
            Some(b'[' | b'{') if depth == MAX_DEPTH => Err(self.expected("fewer nested arrays and objects")),
            Some(b'[') => self.table(b']', |this, array| array.raw_push(this.value(depth + 1)?)),
            Some(b'{') => self.table(b'}', |this, object| {
                let key = this.string()?;
                this.take(b':', "colon")?;
                object.raw_set(key, this.value(depth + 1)?)
            }),
            _ => self.word(),
        }
    }

    /// An array or an object, up to its closing bracket.
    fn table(
        &mut self,
        close: u8,
        item: impl Fn(&mut Self, &Table) -> mlua::Result<()>,
    ) -> mlua::Result<Value> {
        let table = self.lua.create_table()?;
        self.at += 1;
        if self.peek() != Some(close) {
            item(self, &table)?;
        }
        while self.peek() != Some(close) {
            self.take(b',', if close == b']' { "comma or array end" } else { "comma or object end" })?;
            item(self, &table)?;
        }
        self.at += 1;
        Ok(Value::Table(table))
    }

    /// A number, `true`, `false` or `null`.
    fn word(&mut self) -> mlua::Result<Value> {
        let rest = &self.json[self.at..];
        let length =
            rest.iter().take_while(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(byte)).count();
        let value = match std::str::from_utf8(&rest[..length]).unwrap_or_default() {
            "null" => Value::NULL,
            "true" => Value::Boolean(true),
            "false" => Value::Boolean(false),
            number => Value::Number(number.parse().ok().ok_or_else(|| self.expected("value"))?),
        };
        self.at += length;
        Ok(value)
    }

    fn string(&mut self) -> mlua::Result<LuaString> {
        self.take(b'"', "object key string")?;
        let mut text = Vec::new();
        loop {
            let rest = &self.json[self.at..];
            let plain = rest.iter().position(|byte| matches!(byte, b'"' | b'\\')).unwrap_or(rest.len());
            text.extend_from_slice(&rest[..plain]);
            self.at += plain;
            match rest.get(plain) {
                Some(b'"') => break,
                Some(_) => {
                    self.budget.check_time()?;
                    let (meant, length) =
                        escaped(&rest[plain..]).ok_or_else(|| self.expected("escape code"))?;
                    text.extend(meant.encode_utf8(&mut [0; 4]).bytes());
                    self.at += length;
                }
                None => return Err(self.expected("string end")),
            }
        }
        self.at += 1;
        self.lua.create_string(text)
    }

    /// Skips white space, and returns the byte after it.
    fn peek(&mut self) -> Option<u8> {
        self.at += self.json[self.at..].iter().take_while(|byte| b" \t\r\n".contains(byte)).count();
        self.json.get(self.at).copied()
    }

    fn take(&mut self, byte: u8, name: &str) -> mlua::Result<()> {
        if self.peek() != Some(byte) {
            return Err(self.expected(name));
        }
        self.at += 1;
        Ok(())
    }

    fn expected(&self, what: &str) -> mlua::Error {
        let found = if self.at < self.json.len() { "invalid token" } else { "T_END" };
        mlua::Error::runtime(format!("Expected {what} but found {found} at character {}", self.at + 1))
    }
}

/// The character that the escape at the start of this text stands for, and the length of the escape.
fn escaped(text: &[u8]) -> Option<(char, usize)> {
    if let Some((_, meant)) = ESCAPES.iter().find(|(letter, _)| text.get(1) == Some(letter)) {
        return Some((char::from(*meant), 2));
    }
    let units = text.as_chunks::<6>().0.iter().map_while(|escape| {
        let mut digits = escape.strip_prefix(b"\\u")?.iter().map(|digit| char::from(*digit).to_digit(16));
        digits.try_fold(0, |unit: u16, digit| Some(unit << 4 | digit? as u16))
    });
    let meant = char::decode_utf16(units).next()?.ok()?;
    Some((meant, 6 * meant.len_utf16()))
}
