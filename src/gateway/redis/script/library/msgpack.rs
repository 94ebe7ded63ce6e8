//! The library `cmsgpack`. It knows the same part of MessagePack as that of Redis: no binary type, and no extensions.

use super::super::limits::Budget;
use super::MAX_VALUES;
use mlua::{Lua, LuaString, MultiValue, Table, Value};
use rmp::{Marker, decode, encode};

/// The depth at which a table is packed as `nil`, as in Redis. That ends cycles.
const MAX_PACKED_DEPTH: usize = 16;

/// Arrays and maps may be nested so deeply in what is unpacked. Each level takes some of the thread's stack.
const MAX_UNPACKED_DEPTH: usize = 128;

const MISSING_BYTES: &str = "Missing bytes in input.";

pub(super) fn library(lua: &Lua) -> mlua::Result<Table> {
    lua.create_table_from([
        ("pack", lua.create_function(pack)?),
        ("unpack", lua.create_function(|lua, packed| unpack(lua, (packed, 0.0, None)))?),
        ("unpack_one", lua.create_function(|lua, (packed, offset)| unpack(lua, (packed, 1.0, offset)))?),
        ("unpack_limit", lua.create_function(unpack)?),
    ])
}

fn pack(lua: &Lua, values: MultiValue) -> mlua::Result<LuaString> {
    if values.is_empty() {
        return Err(mlua::Error::runtime("bad argument #0 to 'pack' (MessagePack pack needs input.)"));
    }
    let budget = Budget::of(lua)?;
    let mut encoder = Encoder { budget: &budget, packed: encode::ByteBuf::new() };
    for value in values {
        encoder.value(value, 0)?;
    }
    lua.create_string(encoder.packed.as_slice())
}

/// Returns the offset of the next value, or -1 at the end, and then up to `limit` values. Without a limit and an offset,
/// it returns only the values, and all of them.
fn unpack(lua: &Lua, (packed, limit, offset): (LuaString, f64, Option<f64>)) -> mlua::Result<MultiValue> {
    let packed = packed.as_bytes();
    let limit = limit as i64;
    let offset = offset.unwrap_or(0.0) as i64;
    let (Ok(limit), Ok(offset)) = (usize::try_from(limit), usize::try_from(offset)) else {
        return Err(mlua::Error::runtime(format!(
            "Invalid request to unpack with offset of {offset} and limit of {limit}."
        )));
    };
    let rest = packed.get(offset..).ok_or_else(|| {
        mlua::Error::runtime(format!("Start offset {offset} greater than input length {}.", packed.len()))
    })?;
    let wants_all = limit == 0 && offset == 0;
    let budget = Budget::of(lua)?;
    let mut decoder = Decoder { lua, budget: &budget, rest };
    let mut values = MultiValue::new();
    while !decoder.rest.is_empty() && (wants_all || values.len() < limit) {
        if values.len() == MAX_VALUES {
            return Err(mlua::Error::runtime(
                "stack overflow (too many return values at once; use unpack_one or unpack_limit instead.)",
            ));
        }
        values.push_back(decoder.value(0)?);
    }
    if !wants_all {
        let next = if decoder.rest.is_empty() { -1.0 } else { (packed.len() - decoder.rest.len()) as f64 };
        values.push_front(Value::Number(next));
    }
    Ok(values)
}

/// Its lengths fit into 32 bits, because what they measure is in the script's memory.
struct Encoder<'a> {
    budget: &'a Budget,
    packed: encode::ByteBuf,
}

impl Encoder<'_> {
    /// `depth` is the number of tables around the value.
    fn value(&mut self, value: Value, depth: usize) -> mlua::Result<()> {
        self.budget.check_time()?;
        match value {
            Value::Boolean(value) => {
                let Ok(()) = encode::write_bool(&mut self.packed, value);
            }
            Value::Integer(number) => self.number(number as f64),
            Value::Number(number) => self.number(number),
            Value::String(text) => {
                let text = text.as_bytes();
                self.budget.check_size(self.packed.as_slice().len() + text.len())?;
                let Ok(_) = encode::write_str_len(&mut self.packed, text.len() as u32);
                self.packed.as_mut_vec().extend_from_slice(&text);
            }
            Value::Table(table) if depth < MAX_PACKED_DEPTH => self.table(&table, depth + 1)?,
            _ => {
                let Ok(()) = encode::write_nil(&mut self.packed);
            }
        }
        self.budget.check_size(self.packed.as_slice().len())
    }

    /// Takes the shortest form that keeps the value.
    fn number(&mut self, number: f64) {
        if number.fract() == 0.0 && (i64::MIN as f64..i64::MAX as f64).contains(&number) {
            let Ok(_) = encode::write_sint(&mut self.packed, number as i64);
        } else if f64::from(number as f32) == number {
            let Ok(()) = encode::write_f32(&mut self.packed, number as f32);
        } else {
            let Ok(()) = encode::write_f64(&mut self.packed, number);
        }
    }

    /// A table is an array if its keys are the numbers from 1 on, without a gap. So an empty one is an array, too.
    fn table(&mut self, table: &Table, depth: usize) -> mlua::Result<()> {
        let mut count = 0;
        let mut highest = Some(0);
        table.for_each(|key: Value, _: Value| {
            count += 1;
            let index = key.as_u32().filter(|index| *index > 0);
            highest = highest.zip(index).map(|(highest, index)| index.max(highest));
            self.budget.check_time()
        })?;
        if highest == Some(count) {
            let Ok(_) = encode::write_array_len(&mut self.packed, count);
            return (1..=count).try_for_each(|index| self.value(table.raw_get(index)?, depth));
        }
        let Ok(_) = encode::write_map_len(&mut self.packed, count);
        table.for_each(|key: Value, value: Value| {
            self.value(key, depth)?;
            self.value(value, depth)
        })
    }
}

/// It reserves no memory for a length that it has read, because the input may lack that many values.
struct Decoder<'a> {
    lua: &'a Lua,
    budget: &'a Budget,
    rest: &'a [u8],
}

impl Decoder<'_> {
    /// `depth` is the number of arrays and maps around the value.
    fn value(&mut self, depth: usize) -> mlua::Result<Value> {
        use Marker::*;
        self.budget.check_time()?;
        let rest = &mut self.rest;
        Ok(match Marker::from_u8(*present(rest.first())?) {
            Null => present(decode::read_nil(rest).ok().map(|()| Value::Nil))?,
            True | False => Value::Boolean(present(decode::read_bool(rest).ok())?),
            FixPos(_) | FixNeg(_) | U8 | U16 | U32 | U64 | I8 | I16 | I32 | I64 => {
                let number: i128 = present(decode::read_int(rest).ok())?;
                // As in Redis, 2^63 and more is negative.
                Value::Number(number as i64 as f64)
            }
            F32 => Value::Number(present(decode::read_f32(rest).ok())?.into()),
            F64 => Value::Number(present(decode::read_f64(rest).ok())?),
            FixStr(_) | Str8 | Str16 | Str32 => {
                let length = present(decode::read_str_len(rest).ok())?;
                Value::String(self.lua.create_string(present(rest.split_off(..length as usize))?)?)
            }
            FixArray(_) | Array16 | Array32 | FixMap(_) | Map16 | Map32 if depth == MAX_UNPACKED_DEPTH => {
                return Err(mlua::Error::runtime(format!(
                    "Cannot unpack, excessive nesting ({})",
                    depth + 1
                )));
            }
            FixArray(_) | Array16 | Array32 => Value::Table(self.array(depth + 1)?),
            FixMap(_) | Map16 | Map32 => Value::Table(self.map(depth + 1)?),
            _ => return Err(mlua::Error::runtime("Bad data format in input.")),
        })
    }

    fn array(&mut self, depth: usize) -> mlua::Result<Table> {
        let array = self.lua.create_table()?;
        for index in 1..=present(decode::read_array_len(&mut self.rest).ok())? {
            array.raw_set(index, self.value(depth)?)?;
        }
        Ok(array)
    }

    fn map(&mut self, depth: usize) -> mlua::Result<Table> {
        let map = self.lua.create_table()?;
        for _ in 0..present(decode::read_map_len(&mut self.rest).ok())? {
            match (self.value(depth)?, self.value(depth)?) {
                (Value::Nil, _) => return Err(mlua::Error::runtime("table index is nil")),
                (Value::Number(key), _) if key.is_nan() => {
                    return Err(mlua::Error::runtime("table index is NaN"));
                }
                (key, value) => map.raw_set(key, value)?,
            }
        }
        Ok(map)
    }
}

/// The type of each value is known before it is read. So a read can only fail at the end of the input.
fn present<T>(read: Option<T>) -> mlua::Result<T> {
    read.ok_or_else(|| mlua::Error::runtime(MISSING_BYTES))
}
