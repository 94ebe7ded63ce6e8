//! The library `bit`: operations on integers of 32 bits, as LuaBitOp defines them.

use mlua::{Lua, Table, Variadic};

type Unary = fn(i32) -> i32;
type Binary = fn(i32, i32) -> i32;

const UNARY: [(&str, Unary); 3] = [("tobit", |x| x), ("bnot", |x| !x), ("bswap", i32::swap_bytes)];

/// These take any number of arguments.
const FOLDS: [(&str, Binary); 3] = [("band", |x, y| x & y), ("bor", |x, y| x | y), ("bxor", |x, y| x ^ y)];

/// The second argument is from 0 to 31.
const SHIFTS: [(&str, Binary); 5] = [
    ("lshift", |x, by| x << by),
    ("rshift", |x, by| (x as u32 >> by) as i32),
    ("arshift", |x, by| x >> by),
    ("rol", |x, by| x.rotate_left(by as u32)),
    ("ror", |x, by| x.rotate_right(by as u32)),
];

pub(super) fn library(lua: &Lua) -> mlua::Result<Table> {
    let library = lua.create_table()?;
    for (name, unary) in UNARY {
        library.set(name, lua.create_function(move |_, x: f64| Ok(unary(bits(x))))?)?;
    }
    for (name, binary) in FOLDS {
        let fold = move |_: &Lua, (first, others): (f64, Variadic<f64>)| {
            Ok(others.into_iter().map(bits).fold(bits(first), binary))
        };
        library.set(name, lua.create_function(fold)?)?;
    }
    for (name, shift) in SHIFTS {
        library.set(
            name,
            lua.create_function(move |_, (x, by): (f64, f64)| Ok(shift(bits(x), bits(by) & 31)))?,
        )?;
    }
    library.set("tohex", lua.create_function(to_hex)?)?;
    Ok(library)
}

/// The low bits of the nearest integer.
fn bits(number: f64) -> i32 {
    (number.round_ties_even() % 2f64.powi(32)) as i64 as i32
}

/// The last hexadecimal digits of a number. They are capitals if their count is negative.
fn to_hex(_: &Lua, (number, count): (f64, Option<f64>)) -> mlua::Result<String> {
    let (number, count) = (bits(number), count.map_or(8, bits));
    let mut digits = if count < 0 { format!("{number:08X}") } else { format!("{number:08x}") };
    Ok(digits.split_off(8usize.saturating_sub(count.unsigned_abs() as usize)))
}
