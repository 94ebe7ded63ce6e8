//! The functions that scripts can call. `globals.lua` lists them all, and has those that call back into the script.
//!
//! The others are in Rust. They never run code of the script. One that can take longer than a copy of the script's
//! memory checks the clock itself, and one that builds a string checks its size. See [`Budget`](super::limits::Budget).

mod bit;
mod json;
mod log;
mod msgpack;
mod pattern;
mod random;
mod redis;
mod strings;
mod structs;

use super::failure::caught;
use mlua::{Function, Lua};

/// The most results of a function. Rust can refer to fewer than 8,000 values of Lua at a time.
const MAX_VALUES: usize = 7000;

/// Returns the function at the end of `globals.lua`.
pub(super) fn load(lua: &Lua) -> mlua::Result<Function> {
    let native = strings::functions(lua)?;
    native.set("caught", lua.create_function(caught)?)?;
    native.set("random", lua.create_function(random::random)?)?;
    native.set("randomseed", lua.create_function(random::seed)?)?;
    native.set("bit", bit::library(lua)?)?;
    native.set("cjson", json::library(lua)?)?;
    native.set("cmsgpack", msgpack::library(lua)?)?;
    native.set("struct", structs::library(lua)?)?;
    native.set("redis", redis::library(lua)?)?;
    lua.load(include_str!("globals.lua")).set_name("=library").call(native)
}
