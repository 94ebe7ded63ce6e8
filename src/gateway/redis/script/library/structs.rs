//! The library `struct`: values as the bytes of a C struct. Sizes, alignment and the default byte order are those of
//! Redis on x86-64, whatever the node runs on, so that all nodes store the same bytes.

use super::super::limits::Budget;
use super::MAX_VALUES;
use mlua::{Lua, LuaString, MultiValue, Table, Value};

/// The most bytes of an integer. Only the lowest eight have a value.
const MAX_INTEGER_BYTES: usize = 32;

/// What `!` means without a number.
const NATIVE_ALIGNMENT: usize = 8;

pub(super) fn library(lua: &Lua) -> mlua::Result<Table> {
    lua.create_table_from([
        ("pack", lua.create_function(pack)?),
        ("unpack", lua.create_function(unpack)?),
        ("size", lua.create_function(size)?),
    ])
}

fn pack(lua: &Lua, (format, values): (LuaString, MultiValue)) -> mlua::Result<LuaString> {
    let format = format.as_bytes();
    let budget = Budget::of(lua)?;
    let mut format = Format::new("pack", &format, &budget);
    let mut arguments = Arguments { lua, values, position: 1 };
    let mut packed = Vec::new();
    while let Some(field) = format.next_field()? {
        packed.resize(packed.len() + format.padding(field, packed.len()), 0);
        match field {
            Field::Padding => packed.push(0),
            Field::Integer { size, .. } => {
                let number = arguments.number()?;
                let bits = if number < 0.0 { number as i64 as u64 } else { number as u64 };
                format.write(bits, size, &mut packed);
            }
            Field::Float => format.write((arguments.number()? as f32).to_bits().into(), 4, &mut packed),
            Field::Double => format.write(arguments.number()?.to_bits(), 8, &mut packed),
            Field::Characters(size) => {
                let text = arguments.string()?.as_bytes();
                let text =
                    text.get(..size).ok_or_else(|| bad("pack", arguments.position, "string too short"))?;
                packed.extend_from_slice(text);
            }
            Field::Counted => packed.extend_from_slice(&arguments.string()?.as_bytes()),
            Field::Terminated => {
                packed.extend_from_slice(&arguments.string()?.as_bytes());
                packed.push(0);
            }
        }
        budget.check_size(packed.len())?;
    }
    lua.create_string(packed)
}

/// Returns the values, and then the position of the first byte that it has not read. Positions count from 1.
fn unpack(lua: &Lua, (format, data, from): (LuaString, LuaString, Option<f64>)) -> mlua::Result<MultiValue> {
    let format = format.as_bytes();
    let data = data.as_bytes();
    let budget = Budget::of(lua)?;
    let mut format = Format::new("unpack", &format, &budget);
    let from = from.map_or(1, |from| from as usize);
    let mut at = from.checked_sub(1).ok_or_else(|| bad("unpack", 3, "offset must be 1 or greater"))?;
    let too_short = || bad("unpack", 2, "data string too short");
    let mut values = MultiValue::new();
    while let Some(field) = format.next_field()? {
        if values.len() == MAX_VALUES {
            return Err(mlua::Error::runtime("stack overflow (too many results)"));
        }
        at = at.saturating_add(format.padding(field, at));
        let rest = data.get(at..).ok_or_else(too_short)?;
        let size = match field {
            Field::Counted => {
                let count = lua.coerce_number(values.pop_back().unwrap_or(Value::Nil))?;
                let count = count.ok_or_else(|| mlua::Error::runtime("format 'c0' needs a previous size"))?;
                if count > -1.0 { count as usize } else { return Err(too_short()) }
            }
            Field::Terminated => {
                let end = rest.iter().position(|byte| *byte == 0);
                end.ok_or_else(|| mlua::Error::runtime("unfinished string in data"))? + 1
            }
            fixed => fixed.size(),
        };
        let bytes = rest.get(..size).ok_or_else(too_short)?;
        at += size;
        values.push_back(match field {
            Field::Padding => continue,
            Field::Integer { is_signed: false, .. } => Value::Number(format.read(bytes) as f64),
            Field::Integer { is_signed: true, .. } => {
                let unused = 64 - 8 * size.clamp(1, 8);
                Value::Number(((format.read(bytes) << unused) as i64 >> unused) as f64)
            }
            Field::Float => Value::Number(f32::from_bits(format.read(bytes) as u32).into()),
            Field::Double => Value::Number(f64::from_bits(format.read(bytes))),
            Field::Characters(_) | Field::Counted => Value::String(lua.create_string(bytes)?),
            Field::Terminated => Value::String(lua.create_string(&bytes[..size - 1])?),
        });
    }
    values.push_back(Value::Number(at as f64 + 1.0));
    Ok(values)
}

fn size(lua: &Lua, format: LuaString) -> mlua::Result<usize> {
    let format = format.as_bytes();
    let budget = Budget::of(lua)?;
    let mut format = Format::new("size", &format, &budget);
    let mut size = 0;
    while let Some(field) = format.next_field()? {
        match field {
            Field::Counted => return Err(bad("size", 1, "option 'c0' has no fixed size")),
            Field::Terminated => return Err(bad("size", 1, "option 's' has no fixed size")),
            fixed => size += format.padding(fixed, size) + fixed.size(),
        }
    }
    Ok(size)
}

#[derive(Clone, Copy)]
enum Field {
    /// `x`: a zero, for which there is no value.
    Padding,
    Integer {
        size: usize,
        is_signed: bool,
    },
    Float,
    Double,
    /// `c` with a length.
    Characters(usize),
    /// `c0`: a whole string. `unpack` takes the value before it as its length.
    Counted,
    /// `s`: a string that ends with a zero.
    Terminated,
}

impl Field {
    /// The bytes that it has with any value.
    fn size(self) -> usize {
        match self {
            Field::Counted => 0,
            Field::Padding | Field::Terminated => 1,
            Field::Float => 4,
            Field::Double => 8,
            Field::Integer { size, .. } | Field::Characters(size) => size,
        }
    }
}

/// The rest of a format, with the settings that its options have made so far.
struct Format<'a> {
    /// The function that reads it, for errors.
    function: &'static str,
    rest: &'a [u8],
    budget: &'a Budget,
    is_big_endian: bool,
    alignment: usize,
}

impl<'a> Format<'a> {
    fn new(function: &'static str, format: &'a [u8], budget: &'a Budget) -> Self {
        Format { function, rest: format, budget, is_big_endian: false, alignment: 1 }
    }

    fn next_field(&mut self) -> mlua::Result<Option<Field>> {
        while let Some(&option @ 1..) = self.rest.split_off_first() {
            self.budget.check_time()?;
            let integer = |size| Some(Field::Integer { size, is_signed: option.is_ascii_lowercase() });
            match option {
                b' ' => {}
                b'<' | b'>' => self.is_big_endian = option == b'>',
                b'!' => self.set_alignment()?,
                b'x' => return Ok(Some(Field::Padding)),
                b'b' | b'B' => return Ok(integer(1)),
                b'h' | b'H' => return Ok(integer(2)),
                b'l' | b'L' | b'T' => return Ok(integer(8)),
                b'i' | b'I' => return self.integer_size().map(integer),
                b'f' => return Ok(Some(Field::Float)),
                b'd' => return Ok(Some(Field::Double)),
                b's' => return Ok(Some(Field::Terminated)),
                b'c' => {
                    let size = self.number()?.unwrap_or(1);
                    return Ok(Some(if size == 0 { Field::Counted } else { Field::Characters(size) }));
                }
                _ => {
                    let why = format!("invalid format option '{}'", option.escape_ascii());
                    return Err(bad(self.function, 1, &why));
                }
            }
        }
        Ok(None)
    }

    fn set_alignment(&mut self) -> mlua::Result<()> {
        self.alignment = self.number()?.unwrap_or(NATIVE_ALIGNMENT);
        if !self.alignment.is_power_of_two() {
            return Err(mlua::Error::runtime(format!("alignment {} is not a power of 2", self.alignment)));
        }
        Ok(())
    }

    fn integer_size(&mut self) -> mlua::Result<usize> {
        let size = self.number()?.unwrap_or(4);
        if size > MAX_INTEGER_BYTES {
            return Err(mlua::Error::runtime(format!(
                "integral size {size} is larger than limit of {MAX_INTEGER_BYTES}"
            )));
        }
        Ok(size)
    }

    /// The number after an option, if it has one.
    fn number(&mut self) -> mlua::Result<Option<usize>> {
        let length = self.rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
        let Some(digits @ [_, ..]) = self.rest.split_off(..length) else { return Ok(None) };
        let number = std::str::from_utf8(digits).ok().and_then(|digits| digits.parse::<i32>().ok());
        let number = number.ok_or_else(|| mlua::Error::runtime("integral size overflow"))?;
        Ok(Some(number as usize))
    }

    /// The bytes to skip before a field at this offset. The mask gives Redis' result also for a size such as 3.
    fn padding(&self, field: Field, offset: usize) -> usize {
        let alignment = field.size().min(self.alignment);
        if alignment == 0 || matches!(field, Field::Characters(_)) {
            return 0;
        }
        let mask = alignment - 1;
        (alignment - (offset & mask)) & mask
    }

    /// Appends the lowest `size` bytes of a number.
    fn write(&self, bits: u64, size: usize, packed: &mut Vec<u8>) {
        let start = packed.len();
        packed.extend(bits.to_le_bytes());
        packed.resize(start + size, 0);
        if self.is_big_endian {
            packed[start..].reverse();
        }
    }

    /// The lowest 64 bits of a number.
    fn read(&self, bytes: &[u8]) -> u64 {
        let append = |bits: u64, byte: &u8| bits << 8 | u64::from(*byte);
        if self.is_big_endian { bytes.iter().fold(0, append) } else { bytes.iter().rfold(0, append) }
    }
}

/// The values that `pack` has not used yet.
struct Arguments<'a> {
    lua: &'a Lua,
    values: MultiValue,
    /// That of the last one used, among all arguments.
    position: usize,
}

impl Arguments<'_> {
    fn number(&mut self) -> mlua::Result<f64> {
        self.next("number", Lua::coerce_number)
    }

    fn string(&mut self) -> mlua::Result<LuaString> {
        self.next("string", Lua::coerce_string)
    }

    fn next<T>(
        &mut self,
        wanted: &str,
        coerce: fn(&Lua, Value) -> mlua::Result<Option<T>>,
    ) -> mlua::Result<T> {
        self.position += 1;
        let value = self.values.pop_front().unwrap_or(Value::Nil);
        let given = value.type_name();
        coerce(self.lua, value)?
            .ok_or_else(|| bad("pack", self.position, &format!("{wanted} expected, got {given}")))
    }
}

fn bad(function: &str, position: usize, why: &str) -> mlua::Error {
    mlua::Error::runtime(format!("bad argument #{position} to '{function}' ({why})"))
}
