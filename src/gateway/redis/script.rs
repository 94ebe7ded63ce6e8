//! Lua scripts, as clients use them for locks and rate limits. A script works on the keys that it declares.
//!
//! It is a part of a [program](super::program), so it runs while they are locked. It may run more than once, and
//! only the last run counts.
//!
//! **Isolation.** Each thread reuses its interpreter, with the scripts that it has compiled. A run gets its own copy of
//! every table that it can reach. An interpreter is discarded when a script has failed in it, or when it has grown.
//!
//! **Limits.** A script has no access to anything but its keys. `script/library.lua` lists the functions that it can
//! call. Its memory and time are limited, see [`limits`]. The clock is checked while the script is compiled, at each
//! call of a function, and after some instructions. Nothing can stop a script between two checks.

mod cache;
mod limits;
mod runner;

pub(super) use cache::Scripts;
pub(super) use runner::RUNNER;

use super::action::Action;
use super::call::Part;
use super::commands::{Command, Gathered, Known, number, wrong_number};
use super::contents::Contents;
use super::resp::{DEEPEST, Reply, encode_command};
use crate::wire::MAX_MESSAGE_BYTES;
use bytes::{Bytes, BytesMut};
use limits::{Limits, QUICK, Timer};
use mlua::debug::DebugEvent;
use mlua::{Function, HookTriggers, Lua, LuaOptions, LuaString, MultiValue, StdLib, Table, Value, VmState};
use std::cell::Cell;

/// The number of instructions between two checks of the clock. One of them may copy megabytes.
const CHECK_EVERY: u32 = 100;

/// The bytes of a script that are compiled between two checks of the clock. Some scripts take quadratic time.
const COMPILE_BYTES: usize = 512;

/// The most arguments of a command in a script. Rust can refer to only some thousand values of Lua at a time.
const MAX_ARGUMENTS: usize = 1024;

/// An interpreter that uses more memory after a run is discarded. This limits its compiled scripts, too.
const KEPT_BYTES: usize = 512 << 10;

/// Makes the global variables of a script.
const LIBRARY: &str = include_str!("script/library.lua");

const TOO_LONG: &str = "ERR the script takes too long";

const TOO_LARGE: &str = "ERR the script needs too much memory";

/// How Lua says the same.
const NO_MEMORY: &str = "not enough memory";

/// With this byte, compiled code begins. The interpreter does not check such code.
const COMPILED: u8 = 0x1b;

/// A script with its arguments.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Script {
    source: Bytes,
    pub(super) keys: Vec<Bytes>,
    arguments: Vec<Bytes>,
    pub(super) read_only: bool,
}

fn exceeds_limits(reply: &Result<Reply, String>) -> bool {
    reply.as_ref().is_err_and(|why| why == TOO_LONG || why == TOO_LARGE)
}

impl Script {
    /// Reads the arguments of `EVAL` that follow the script.
    pub(super) fn command(source: Bytes, arguments: &[Bytes], read_only: bool) -> Result<Command, String> {
        let (count, arguments) = arguments.split_first().ok_or_else(|| wrong_number("eval"))?;
        let split = usize::try_from(number(count)?).ok().and_then(|count| arguments.split_at_checked(count));
        let Some((keys @ [key, ..], arguments)) = split else {
            return Err(
                "ERR a script needs at least one key, and as many as it says: EVAL script numkeys key..."
                    .into(),
            );
        };
        let action =
            Action::Run(Script { source, keys: keys.to_vec(), arguments: arguments.to_vec(), read_only });
        let first = Part { key: key.clone(), action, text: Bytes::new() };
        Ok(Command { first, others: Vec::new(), reply: Gathered::Single })
    }

    /// Appends the command that runs it.
    pub(super) fn encode(&self, out: &mut BytesMut) {
        let name = if self.read_only { "EVAL_RO" } else { "EVAL" };
        let (count, rest) = (self.keys.len().to_string(), [&self.keys[..], &self.arguments].concat());
        encode_command(&[name.as_bytes(), &self.source, count.as_bytes()], &rest, out);
    }

    /// Runs the script on this thread. Returns `None` if it needs more than the limits of a first run.
    pub(super) fn run_quickly(&self, contents: &mut Contents) -> Option<Result<Reply, String>> {
        Some(self.run(contents, QUICK)).filter(|reply| !exceeds_limits(reply))
    }

    /// Runs the script on this thread. If it fails, the contents stay as they were.
    fn run(&self, contents: &mut Contents, limits: Limits) -> Result<Reply, String> {
        self.evaluate(contents, limits).map_err(|error| {
            let text = error.to_string();
            let first = text.lines().next().unwrap_or_default().trim_start_matches("runtime error: ");
            // An error of a command that the script has not caught keeps its first word.
            let is_of_command = first
                .split(' ')
                .next()
                .is_some_and(|word| !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_uppercase()));
            match first {
                _ if first.ends_with(NO_MEMORY) => TOO_LARGE.to_owned(),
                _ if is_of_command => first.to_owned(),
                _ => format!("ERR {first}"),
            }
        })
    }

    fn evaluate(&self, contents: &mut Contents, limits: Limits) -> mlua::Result<Reply> {
        if self.source.first() == Some(&COMPILED) {
            return Err(mlua::Error::runtime("ERR a script is text"));
        }
        let machine = MACHINE.take().map_or_else(Machine::new, Ok)?;
        let Machine { lua, new_globals, compiled } = &machine;
        lua.set_app_data(Run { contents: contents.part(&self.keys), read_only: self.read_only });
        let (globals, of_strings): (Table, Table) = new_globals.call(())?;
        lua.set_type_metatable::<LuaString>(Some(of_strings));
        limit(lua, limits)?;
        for (name, texts) in [("KEYS", &self.keys), ("ARGV", &self.arguments)] {
            // One by one, because Rust can refer to only some thousand values of Lua at a time.
            let table = lua.create_table()?;
            texts.iter().try_for_each(|text| table.raw_push(lua.create_string(text)?))?;
            globals.raw_set(name, table)?;
        }
        let source = lua.create_string(&self.source)?;
        let script = match compiled.raw_get::<Option<Function>>(&source)? {
            Some(script) => script,
            None => {
                // A script that is a single expression needs no `return`.
                let script =
                    compile(lua, b"return ", &self.source).or_else(|_| compile(lua, b"", &self.source))?;
                compiled.raw_set(source, &script)?;
                script
            }
        };
        script.set_environment(globals)?;
        let result = script.call(())?;
        // Reading the result runs no code of the script, and its size is limited.
        lua.remove_global_hook();
        lua.set_memory_limit(0)?;
        let reply = from_lua(result, 0, &mut 0)?;
        lua.remove_app_data::<Run>().into_iter().for_each(|run| contents.merge(run.contents));
        MACHINE.set((lua.used_memory() <= KEPT_BYTES).then_some(machine));
        Ok(reply)
    }
}

thread_local! {
    static MACHINE: Cell<Option<Machine>> = const { Cell::new(None) };
}

/// An interpreter between two runs.
struct Machine {
    /// See `script/library.lua`.
    new_globals: Function,
    /// Scripts by their sources.
    compiled: Table,
    lua: Lua,
}

/// What the commands of the running script work on.
struct Run {
    contents: Contents,
    read_only: bool,
}

impl Machine {
    fn new() -> mlua::Result<Self> {
        let lua = Lua::new_with(StdLib::TABLE | StdLib::STRING | StdLib::MATH, LuaOptions::new())?;
        let raising = lua.create_function(|lua, arguments| {
            to_lua(lua, command(lua, arguments).map_err(mlua::Error::runtime)?)
        })?;
        let protected = lua.create_function(|lua, arguments| {
            to_lua(lua, command(lua, arguments).unwrap_or_else(Reply::Error))
        })?;
        let reply = |field: &'static str| {
            lua.create_function(move |lua, text: LuaString| lua.create_table_from([(field, text)]))
        };
        let given = (raising, protected, reply("ok")?, reply("err")?, MAX_ARGUMENTS);
        let new_globals = lua.load(LIBRARY).set_name("=library").call(given)?;
        Ok(Machine { new_globals, compiled: lua.create_table()?, lua })
    }
}

/// Limits the memory and the time of all that the interpreter does from now on. It then also checks the clock whenever
/// Rust creates a value in it.
fn limit(lua: &Lua, limits: Limits) -> mlua::Result<()> {
    lua.set_memory_limit(lua.used_memory() + limits.memory)?;
    let timer = Timer::start(limits);
    lua.set_global_hook(HookTriggers::ON_CALLS.every_nth_instruction(CHECK_EVERY), move |_, at| {
        if at.event() == DebugEvent::Call {
            timer.count_call();
        }
        if timer.is_over() { Err(mlua::Error::runtime(TOO_LONG)) } else { Ok(VmState::Continue) }
    })
}

/// Compiles a script with a text before it. The compiler calls a function for each piece, so the clock is checked.
fn compile(lua: &Lua, before: &'static [u8], source: &Bytes) -> mlua::Result<Function> {
    let (mut piece, mut rest) = (Bytes::from_static(before), source.clone());
    let next_piece = lua.create_function_mut(move |lua, ()| {
        if piece.is_empty() {
            piece = rest.split_to(rest.len().min(COMPILE_BYTES));
        }
        // An empty piece is the end.
        lua.create_string(std::mem::take(&mut piece))
    })?;
    match lua.globals().get::<Function>("load")?.call((next_piece, "=script"))? {
        (Some(script), _) => Ok(script),
        (None, Value::Error(error)) => Err(*error),
        (None, why) => Err(mlua::Error::SyntaxError { message: why.to_string()?, incomplete_input: false }),
    }
}

/// Carries out a command of a script, which has to be for its keys.
fn command(lua: &Lua, arguments: MultiValue) -> Result<Reply, String> {
    let mut run = lua.app_data_mut::<Run>().ok_or("ERR no script is running")?;
    let text = |argument: &Value| match argument {
        Value::String(text) => Ok(Bytes::copy_from_slice(&text.as_bytes())),
        Value::Integer(number) => Ok(number.to_string().into()),
        Value::Number(number) => Ok(number.to_string().into()),
        _ => Err("ERR the arguments of redis.call are strings and numbers"),
    };
    let bytes = arguments.iter().filter_map(Value::as_string).map(|text| text.as_bytes().len());
    if bytes.sum::<usize>() > MAX_MESSAGE_BYTES || arguments.len() > MAX_ARGUMENTS {
        return Err("ERR the arguments of redis.call are too many or too large".into());
    }
    let arguments = arguments.iter().map(text).collect::<Result<Vec<_>, _>>()?;
    let (name, arguments) = arguments.split_first().ok_or("ERR redis.call needs a command")?;
    let known = Known::named(name).ok_or("ERR a script can only use commands for its keys")?;
    if run.read_only && known.writes {
        return Err("ERR a read-only script can't change its keys: use EVAL".into());
    }
    let command = known.command(arguments, Bytes::new())?;
    // A command that fails must change nothing, also if the script goes on.
    command.parts().try_for_each(|part| run.contents.act(&part.key, &Action::Exists).map(drop))?;
    let replies = command.parts().map(|part| Ok((run.contents.act(&part.key, &part.action)?, false)));
    Ok(command.reply.gather(replies.collect::<Result<Vec<_>, String>>()?.into_iter()))
}

fn to_lua(lua: &Lua, reply: Reply) -> mlua::Result<Value> {
    let named = |name: &str, text: &str| {
        let table = lua.create_table()?;
        table.set(name, text)?;
        Ok(Value::Table(table))
    };
    match reply {
        Reply::Word(text) => named("ok", &text),
        Reply::Error(text) => named("err", &text),
        Reply::Integer(number) => Ok(Value::Number(number as f64)),
        Reply::Text(text) => Ok(Value::String(lua.create_string(&text)?)),
        Reply::Null | Reply::NullList => Ok(Value::Boolean(false)),
        Reply::List(all) => {
            let all = all.into_iter().map(|one| to_lua(lua, one)).collect::<mlua::Result<Vec<_>>>()?;
            Ok(Value::Table(lua.create_sequence_from(all)?))
        }
        Reply::Map(_) | Reply::ListOf(_) => Ok(Value::Nil),
    }
}

/// The result of a script, in tables up to so many levels deep. `bytes` counts its size: a small table may contain
/// itself or a long text any number of times.
fn from_lua(value: Value, depth: usize, bytes: &mut usize) -> mlua::Result<Reply> {
    let reply = match value {
        Value::Integer(number) => Reply::Integer(number),
        Value::Number(number) => Reply::Integer(number as i64),
        Value::String(text) => Reply::Text(Bytes::copy_from_slice(&text.as_bytes())),
        Value::Boolean(true) => Reply::Integer(1),
        Value::Table(table) if depth < DEEPEST => {
            match (table.raw_get::<Option<String>>("err")?, table.raw_get::<Option<String>>("ok")?) {
                (Some(error), _) => Reply::Error(error),
                (None, Some(text)) => Reply::Word(text.into()),
                (None, None) => {
                    let all = table.sequence_values().map(|one| from_lua(one?, depth + 1, bytes));
                    Reply::List(all.collect::<mlua::Result<_>>()?)
                }
            }
        }
        _ => Reply::Null,
    };
    *bytes += if matches!(reply, Reply::List(_)) { size_of::<Reply>() } else { reply.bytes() };
    if *bytes > MAX_MESSAGE_BYTES {
        return Err(mlua::Error::runtime("ERR the result of the script is too large"));
    }
    Ok(reply)
}

#[cfg(test)]
mod tests;
