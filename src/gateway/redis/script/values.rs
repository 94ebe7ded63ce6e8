//! How the values of Lua become arguments and replies, and how replies become values.

use super::failure::Failure;
use super::limits::Budget;
use bytes::Bytes;
use mlua::{Lua, LuaString, Table, Value};
use thrifty_redis::error::Error;
use thrifty_redis::number::score_text;
use thrifty_redis::reply::{DEEPEST, Reply};
use thrifty_redis::structures::MAX_REPLY_BYTES;

/// The argument of a command, if the value is a string or a number.
pub(super) fn argument(value: &Value) -> Option<Bytes> {
    match value {
        Value::String(text) => Some(Bytes::copy_from_slice(&text.as_bytes())),
        Value::Integer(number) => Some(number.to_string().into()),
        // Adding 0 turns -0 into 0, which is an integer for commands.
        Value::Number(number) => Some(number_text(*number + 0.0)),
        _ => None,
    }
}

fn number_text(number: f64) -> Bytes {
    if number.is_nan() { "nan".into() } else { score_text(number) }
}

/// What a script gets for a reply in version 2 of the protocol.
pub(super) fn value(lua: &Lua, reply: Reply) -> mlua::Result<Value> {
    match reply {
        Reply::Word(text) => lua.create_table_from([("ok", &*text)]).map(Value::Table),
        Reply::Error(error) => lua.create_table_from([("err", error.to_string())]).map(Value::Table),
        Reply::Integer(number) => Ok(Value::Number(number as f64)),
        Reply::Text(text) => lua.create_string(&text).map(Value::String),
        Reply::List(all) => list(lua, all.into_iter()).map(Value::Table),
        _ => Ok(Value::Boolean(false)),
    }
}

/// A table with the values of these replies.
pub(super) fn list(lua: &Lua, all: impl Iterator<Item = Reply>) -> mlua::Result<Table> {
    // One by one, because Rust can refer to only some thousand values of Lua at a time.
    let table = lua.create_table_with_capacity(all.size_hint().0, 0)?;
    let budget = Budget::of(lua)?;
    for reply in all {
        // Strings whose hashes collide take quadratic time.
        budget.check_time()?;
        table.raw_push(value(lua, reply)?)?;
    }
    Ok(table)
}

/// The reply for the result of a script.
pub(super) fn reply(result: Value, budget: &Budget) -> mlua::Result<Reply> {
    Reader { bytes: 0, budget }.reply(result, 0)
}

/// Counts the size of a reply: a small table may contain itself or a long text any number of times.
struct Reader<'a> {
    bytes: usize,
    budget: &'a Budget,
}

impl Reader<'_> {
    /// `depth` is the number of tables around the value.
    fn reply(&mut self, value: Value, depth: usize) -> mlua::Result<Reply> {
        let reply = match value {
            Value::Integer(number) => Reply::Integer(number),
            Value::Number(number) => Reply::Integer(number as i64),
            Value::String(text) => Reply::Text(Bytes::copy_from_slice(&text.as_bytes())),
            Value::Boolean(true) => Reply::Integer(1),
            Value::Table(table) => self.table(&table, depth)?,
            _ => Reply::Null,
        };
        let has_items = matches!(reply, Reply::List(_) | Reply::Map(_) | Reply::Set(_));
        self.bytes += if has_items { size_of::<Reply>() } else { reply.bytes() };
        if self.bytes > MAX_REPLY_BYTES { Err(too_large()) } else { Ok(reply) }
    }

    fn table(&mut self, table: &Table, depth: usize) -> mlua::Result<Reply> {
        if let Value::String(text) = table.raw_get("err")? {
            return Ok(Reply::Error(Error::parse(&text.to_string_lossy())));
        }
        if let Value::String(text) = table.raw_get("ok")? {
            return Ok(Reply::Word(text.to_string_lossy().into()));
        }
        if let Some(text) = special_text(table)? {
            return Ok(Reply::Text(Bytes::copy_from_slice(&text.as_bytes())));
        }
        match table.raw_get("double")? {
            Value::Integer(number) => return Ok(Reply::Score(number_text(number as f64))),
            Value::Number(number) => return Ok(Reply::Score(number_text(number))),
            _ if depth == DEEPEST => return Err(too_large()),
            _ => {}
        }
        let budget = self.budget;
        let mut item = |value| self.reply(value, depth + 1);
        if let Value::Table(map) = table.raw_get("map")? {
            // A table may have megabytes of empty slots.
            budget.check_time()?;
            let pairs = map.pairs().map(|pair| pair.and_then(|(key, value)| Ok((item(key)?, item(value)?))));
            return pairs.collect::<mlua::Result<_>>().map(Reply::Map);
        }
        if let Value::Table(set) = table.raw_get("set")? {
            budget.check_time()?;
            let members = set.pairs::<Value, Value>().map(|pair| item(pair?.0));
            return members.collect::<mlua::Result<_>>().map(Reply::Set);
        }
        table.sequence_values().map(|value| item(value?)).collect::<mlua::Result<_>>().map(Reply::List)
    }
}

/// The text of a big number or of a verbatim string. Version 2 of the protocol has both as plain texts.
fn special_text(table: &Table) -> mlua::Result<Option<LuaString>> {
    if let Value::String(digits) = table.raw_get("big_number")? {
        return Ok(Some(digits));
    }
    let Value::Table(verbatim) = table.raw_get("verbatim_string")? else { return Ok(None) };
    match (verbatim.raw_get("format")?, verbatim.raw_get("string")?) {
        (Value::String(_), Value::String(text)) => Ok(Some(text)),
        _ => Ok(None),
    }
}

fn too_large() -> mlua::Error {
    let most = MAX_REPLY_BYTES >> 20;
    let why = format!(
        "the result of the script is too large: it may have {most} MiB, and {DEEPEST} levels of tables"
    );
    Failure::Lua(why).into()
}
