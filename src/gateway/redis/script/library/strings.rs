//! The functions of the library `string` whose originals can't be stopped, and the parts of `gmatch` and `gsub`.

use super::super::limits::Budget;
use super::pattern::{Capture, Found, Search};
use mlua::{Lua, LuaString, MultiValue, Table, Value, Variadic};

/// A pattern without these characters before its first zero is a plain text.
const SPECIAL: &[u8] = b"^$*+?.([%-";

pub(super) fn functions(lua: &Lua) -> mlua::Result<Table> {
    lua.create_table_from([
        ("find", lua.create_function(find)?),
        ("match", lua.create_function(first_match)?),
        ("rep", lua.create_function(repeat)?),
        ("search", lua.create_function(search)?),
        ("expand", lua.create_function(expand)?),
    ])
}

fn find(
    lua: &Lua,
    (text, pattern, from, is_plain): (LuaString, LuaString, Option<f64>, bool),
) -> mlua::Result<MultiValue> {
    let (text, pattern, budget) = (text.as_bytes(), pattern.as_bytes(), Budget::of(lua)?);
    let (search, from) = (Search::new(&text, &pattern, &budget), offset(from, text.len()));
    let is_plain =
        is_plain || !pattern.iter().take_while(|byte| **byte != 0).any(|byte| SPECIAL.contains(byte));
    match if is_plain { search.plain(from)? } else { search.first(from)? } {
        Some(found) => ends(&found).chain(captures(lua, &text, &found.captures)).collect(),
        None => Ok(nothing()),
    }
}

fn first_match(
    lua: &Lua,
    (text, pattern, from): (LuaString, LuaString, Option<f64>),
) -> mlua::Result<MultiValue> {
    let (text, pattern, budget) = (text.as_bytes(), pattern.as_bytes(), Budget::of(lua)?);
    match Search::new(&text, &pattern, &budget).first(offset(from, text.len()))? {
        Some(found) => captures(lua, &text, &found.captures_or_all()).collect(),
        None => Ok(nothing()),
    }
}

/// The ends of the next match, and then what `match` returns. There is none beyond the end of the text.
fn search(lua: &Lua, (text, pattern, from): (LuaString, LuaString, usize)) -> mlua::Result<MultiValue> {
    let (text, pattern, budget) = (text.as_bytes(), pattern.as_bytes(), Budget::of(lua)?);
    match Search::new(&text, &pattern, &budget).first(from.saturating_sub(1))? {
        Some(found) => ends(&found).chain(captures(lua, &text, &found.captures_or_all())).collect(),
        None => Ok(nothing()),
    }
}

/// A replacement of `gsub`, with the match for `%0` and its captures for `%1` to `%9`.
fn expand(lua: &Lua, (template, parts): (LuaString, Variadic<LuaString>)) -> mlua::Result<LuaString> {
    let (template, budget, mut expanded) = (template.as_bytes(), Budget::of(lua)?, Vec::new());
    let mut bytes = template.iter().copied();
    while let Some(byte) = bytes.next() {
        match (byte == b'%').then(|| bytes.next().unwrap_or(0)) {
            Some(digit @ b'0'..=b'9') => {
                let part = parts.get(usize::from(digit - b'0'));
                let part = part.ok_or_else(|| mlua::Error::runtime("invalid capture index"))?.as_bytes();
                budget.check_time()?;
                budget.check_size(expanded.len() + part.len())?;
                expanded.extend_from_slice(&part);
            }
            escaped => expanded.push(escaped.unwrap_or(byte)),
        }
    }
    lua.create_string(expanded)
}

fn repeat(lua: &Lua, (text, times): (LuaString, f64)) -> mlua::Result<LuaString> {
    let (text, times) = (text.as_bytes(), times as usize);
    Budget::of(lua)?.check_size(text.len().saturating_mul(times))?;
    lua.create_string(text.repeat(times))
}

/// The offset in a text for a position of Lua. That counts from 1, or backwards from the end if it is negative.
fn offset(position: Option<f64>, length: usize) -> usize {
    match position.map_or(1, |position| position as isize) {
        position @ ..0 => length.saturating_add_signed(position),
        position => position.unsigned_abs().saturating_sub(1).min(length),
    }
}

/// The positions of the first and the last character of a match.
fn ends(found: &Found) -> impl Iterator<Item = mlua::Result<Value>> {
    [found.start + 1, found.end].into_iter().map(|position| Ok(Value::Number(position as f64)))
}

fn captures(lua: &Lua, text: &[u8], all: &[Capture]) -> impl Iterator<Item = mlua::Result<Value>> {
    all.iter().map(move |capture| match *capture {
        Capture::Text { start, end } => lua.create_string(&text[start..end]).map(Value::String),
        Capture::Position(offset) => Ok(Value::Number((offset + 1) as f64)),
    })
}

fn nothing() -> MultiValue {
    MultiValue::from_iter([Value::Nil])
}
