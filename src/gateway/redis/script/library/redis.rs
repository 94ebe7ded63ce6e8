//! The library `redis`. Its errors have the words of Redis.

use super::super::failure::Failure;
use super::super::limits::Budget;
use super::super::{Run, sha1_hex, values};
use super::log;
use bytes::Bytes;
use mlua::{Lua, MultiValue, Table, Value};
use thrifty_redis::commands::LIKE_REDIS;
use thrifty_redis::error::{Code, Error};
use thrifty_redis::reply::Reply;
use thrifty_redis::structures::MAX_REPLY_BYTES;

/// The arguments of `set_repl`. They have no effect: all changes go to all owners.
const REPLICATION: [(&str, i64); 5] =
    [("REPL_NONE", 0), ("REPL_AOF", 1), ("REPL_SLAVE", 2), ("REPL_REPLICA", 2), ("REPL_ALL", 3)];

const WRONG_ARGUMENTS: Error = Error::fixed(Code::Err, "wrong number or type of arguments");

pub(super) fn library(lua: &Lua) -> mlua::Result<Table> {
    let library = lua.create_table_from(REPLICATION.into_iter().chain(log::LEVELS.into_iter().zip(0..)))?;
    let version = LIKE_REDIS.split('.').fold(0, |all, part| all << 8 | part.parse::<u32>().unwrap_or(0));
    library.set("REDIS_VERSION", LIKE_REDIS)?;
    library.set("REDIS_VERSION_NUM", version)?;
    library.set("call", lua.create_function(call)?)?;
    library.set("pcall", lua.create_function(protected_call)?)?;
    library.set("status_reply", lua.create_function(status_reply)?)?;
    library.set("error_reply", lua.create_function(error_reply)?)?;
    library.set("log", lua.create_function(log::log)?)?;
    library.set("sha1hex", lua.create_function(hash)?)?;
    library.set("replicate_commands", lua.create_function(|_, ()| Ok(true))?)?;
    library.set("set_repl", lua.create_function(set_replication)?)?;
    Ok(library)
}

fn call(lua: &Lua, arguments: MultiValue) -> mlua::Result<Value> {
    values::value(lua, command(lua, arguments)?.map_err(|why| Failure::of_command(&why))?)
}

fn protected_call(lua: &Lua, arguments: MultiValue) -> mlua::Result<Value> {
    values::value(lua, command(lua, arguments)?.unwrap_or_else(Reply::Error))
}

/// Carries out a command of a script. If that lacks pages, the script waits for them, and goes on from there.
fn command(lua: &Lua, arguments: MultiValue) -> mlua::Result<Result<Reply, Error>> {
    let arguments = match texts(&arguments) {
        Ok(arguments) => arguments,
        Err(why) => return Ok(Err(why)),
    };
    let budget = Budget::of(lua)?;
    let mut run = lua.app_data_mut::<Run>().ok_or_else(|| mlua::Error::runtime("no script is running"))?;
    let Run { contents, script, .. } = &mut *run;
    let scratch = script.scratch_bytes(contents, &arguments);
    if scratch > 0 {
        budget.charge(contents, scratch)?;
    }
    let mut reply = script.call(contents, &arguments);
    while contents.misses() > 0 {
        budget.fetch(contents)?;
        budget.check_time()?;
        reply = script.call(contents, &arguments);
    }
    if let Some(pages) = contents.pages() {
        pages.release();
    }
    budget.charge(contents, 0)?;
    Ok(reply.map(Reply::in_version_two))
}

/// The arguments of a command. A script may pass on all of a reply.
fn texts(arguments: &MultiValue) -> Result<Vec<Bytes>, Error> {
    let bytes = arguments.iter().filter_map(Value::as_string).map(|text| text.as_bytes().len());
    if bytes.sum::<usize>() > MAX_REPLY_BYTES {
        return Err(Error::fixed(
            Code::Err,
            "the arguments of redis.call have at most 24 MiB: pass fewer at once",
        ));
    }
    let texts: Option<Vec<_>> = arguments.iter().map(values::argument).collect();
    texts.ok_or(Error::fixed(Code::Err, "Lua redis lib command arguments must be strings or integers"))
}

fn status_reply(lua: &Lua, text: Value) -> mlua::Result<Table> {
    match text {
        Value::String(text) => lua.create_table_from([("ok", text)]),
        _ => lua.create_table_from([("err", WRONG_ARGUMENTS.to_string())]),
    }
}

/// The first word of the text is the kind of the error, unless it is the only one.
fn error_reply(lua: &Lua, text: Value) -> mlua::Result<Table> {
    let text = text.as_string().map_or_else(|| WRONG_ARGUMENTS.to_string(), |text| text.to_string_lossy());
    let text = text.strip_prefix('-').unwrap_or(&text);
    let (kind, why) = text.split_once(' ').unwrap_or(("ERR", text));
    lua.create_table_from([("err", format!("{kind} {}", why.trim_matches(['\r', '\n'])))])
}

fn hash(lua: &Lua, mut arguments: MultiValue) -> mlua::Result<String> {
    let text = arguments.pop_front().filter(|_| arguments.is_empty());
    let text = lua.coerce_string(
        text.ok_or_else(|| Failure::of_command(&Error::fixed(Code::Err, "wrong number of arguments")))?,
    )?;
    Ok(text.map_or_else(|| sha1_hex(b""), |text| sha1_hex(&text.as_bytes())))
}

fn set_replication(_: &Lua, flags: i64) -> mlua::Result<()> {
    if REPLICATION.iter().any(|(_, known)| *known == flags) {
        return Ok(());
    }
    let why = Error::fixed(
        Code::Err,
        "Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.",
    );
    Err(Failure::of_command(&why).into())
}
