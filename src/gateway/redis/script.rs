//! Lua scripts, as clients use them for locks and rate limits. A script works on the keys that it declares, and
//! on those that an earlier run has [missed](thrifty_redis::undeclared).
//!
//! It is a part of a [program](super::program), so it runs while they are locked. It may run more than once, and
//! only the last run counts.
//!
//! **Isolation.** Runs reuse interpreters, with the scripts that these have compiled. A run gets its own copy of every
//! table that it can reach. An interpreter is discarded when a script has exceeded its memory, or when it has grown.
//!
//! **Limits.** A script has no access to anything but its keys and the [`library`]. Its memory and time are limited,
//! see [`limits`]. The clock is checked while the script is compiled, at each call of a function, and after some
//! instructions. Nothing can stop a script between two checks.
//!
//! Lua ends the process if an allocation fails outside a protected call, and `mlua` makes such allocations. So the
//! memory limit exists only inside [`Machine::call_limited`]. What is allocated elsewhere is proportional to the command.

mod cache;
mod failure;
mod library;
mod limits;
mod long_run;
mod misses;
mod runner;
mod shebang;
mod values;

pub(super) use cache::{Compiling, Scripts};
pub(super) use limits::MAX_TIME;
pub(super) use misses::{Misses, SocketRead};
pub(super) use runner::{Ending, RUNNER};

use crate::gateway::offload::cores;
use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use bytes::Bytes;
use failure::Failure;
use limits::{Budget, QUICK};
use mlua::{FromLuaMulti, Function, HookTriggers, Lua, LuaOptions, LuaString, StdLib, Table, Value, VmState};
use parking_lot::Mutex;
use std::sync::{Arc, LazyLock};
use thrifty_redis::contents::Contents;
use thrifty_redis::error::Error;
use thrifty_redis::number::Random;
use thrifty_redis::reply::Reply;
use thrifty_redis::script::Script;

/// The number of instructions between two checks of the clock. One of them may copy megabytes.
const CHECK_EVERY: u32 = 100;

/// The bytes of a script that are compiled between two checks of the clock. Some scripts take quadratic time.
const COMPILE_BYTES: usize = 512;

/// An interpreter that uses more memory after a run is discarded, unless half of that is garbage. This limits its compiled
/// scripts, too. Those of BullMQ take about a quarter of it.
const KEPT_BYTES: usize = 8 << 20;

/// The most interpreters that are kept: enough for the quick runs and the long ones that have a turn.
static MAX_IDLE: LazyLock<usize> = LazyLock::new(|| 2 * cores());

/// What errors call a script, as in Redis.
const NAME: &str = "@user_script";

/// An error is at most so many calls away from the line of the script that has caused it.
const LIBRARY_DEPTH: usize = 8;

/// With this byte, compiled code begins. The interpreter does not check such code.
const COMPILED: u8 = 0x1b;

/// Runs a script on this thread. Returns `None` if it needs more than the limits of a first run, or
/// [lacks pages](Contents::misses).
pub(super) fn run_quickly(script: &Script, contents: &mut Contents) -> Option<Result<Reply, Error>> {
    match run(script, contents, Budget::start(QUICK, None)) {
        Err(failure) if failure.needs_long_run() => None,
        result => Some(result.map_err(Error::from)),
    }
}

/// Runs a script on this thread. If it fails, the contents stay as they were.
fn run(script: &Script, contents: &mut Contents, budget: Budget) -> Result<Reply, Failure> {
    with_machine(&IDLE, budget, |machine| machine.run(script, contents))
}

/// Compiles a script on this thread, and returns its error. One that is too long for a first run passes.
fn check(source: &Bytes) -> Result<(), Error> {
    match with_machine(&IDLE, Budget::start(QUICK, None), |machine| machine.compiled(source).map(drop)) {
        Err(failure) if !failure.needs_long_run() => Err(failure.into()),
        _ => Ok(()),
    }
}

/// The SHA-1 of a text in hexadecimal digits. Clients name a script by it.
fn sha1_hex(text: &[u8]) -> String {
    let hash = digest(&SHA1_FOR_LEGACY_USE_ONLY, text);
    let digits = hash.as_ref().iter().flat_map(|byte| [byte >> 4, byte & 15]);
    digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect()
}

/// Does some work with one of these interpreters, or with a new one.
fn with_machine<T>(
    idle: &Mutex<Vec<Machine>>,
    budget: Budget,
    work: impl FnOnce(&Machine) -> mlua::Result<T>,
) -> Result<T, Failure> {
    let failure = |error: mlua::Error| Failure::from(&error);
    let last = idle.lock().pop();
    let machine = last.map_or_else(Machine::new, Ok).map_err(failure)?;
    let result = machine.limit(budget).and_then(|()| work(&machine)).map_err(failure);
    machine.reset();
    if !matches!(result, Err(Failure::TooLarge)) && machine.is_worth_keeping() {
        // A long run gives up its turn and its memory with its budget.
        machine.lua.remove_app_data::<Arc<Budget>>();
        let mut idle = idle.lock();
        if idle.len() < *MAX_IDLE {
            idle.push(machine);
        }
    }
    result
}

/// The interpreters that no run uses. They outlive their threads, which end after
/// a short pause, because a new one costs as much as dozens of runs.
static IDLE: Mutex<Vec<Machine>> = Mutex::new(Vec::new());

/// An interpreter.
struct Machine {
    /// See `script/library/globals.lua`.
    prepare: Function,
    /// Lua's own `xpcall`, and its handler of errors.
    xpcall: (Function, Function),
    /// What `prepare` has returned for each source.
    compiled: Table,
    lua: Lua,
}

/// The running script.
struct Run {
    /// What its commands work on.
    contents: Contents,
    script: Script,
    /// The state of `math.random`.
    random: Random,
    /// The line in which it has failed.
    line: Option<usize>,
}

impl Machine {
    fn new() -> mlua::Result<Self> {
        let lua = Lua::new_with(StdLib::TABLE | StdLib::STRING | StdLib::MATH, LuaOptions::new())?;
        let xpcall = (lua.globals().get("xpcall")?, lua.create_function(note_line)?);
        Ok(Machine { prepare: library::load(&lua)?, xpcall, compiled: lua.create_table()?, lua })
    }

    /// Limits the time of all that the interpreter does from now on.
    fn limit(&self, budget: Budget) -> mlua::Result<()> {
        let budget = Arc::new(budget);
        self.lua.set_app_data(budget.clone());
        let triggers = HookTriggers::ON_CALLS.every_nth_instruction(CHECK_EVERY);
        self.lua.set_global_hook(triggers, move |_, _| budget.check_time().map(|()| VmState::Continue))
    }

    /// See [`KEPT_BYTES`].
    fn is_worth_keeping(&self) -> bool {
        self.lua.used_memory() <= KEPT_BYTES
            || (self.lua.gc_collect().is_ok() && self.lua.used_memory() <= KEPT_BYTES / 2)
    }

    /// Calls a function with the memory limit. The call is protected, and its arguments exist already. Functions of
    /// the library also check the clock whenever they create a value during it.
    fn call_limited<R: FromLuaMulti>(
        &self,
        function: &Function,
        arguments: (&Function, Value),
    ) -> mlua::Result<R> {
        self.lua.set_memory_limit(self.lua.used_memory() + Budget::of(&self.lua)?.memory())?;
        let results = function.call(arguments);
        self.lua.set_memory_limit(0)?;
        R::from_lua_multi(results?, &self.lua)
    }

    /// Ends the time limit, and removes what the next run could reach of this one.
    fn reset(&self) {
        self.lua.remove_global_hook();
        self.lua.remove_app_data::<Run>();
        self.lua.set_type_metatable::<LuaString>(None);
    }

    fn run(&self, script: &Script, contents: &mut Contents) -> mlua::Result<Reply> {
        let Machine { lua, xpcall: (xpcall, handler), .. } = self;
        let (function, globals, of_strings): (Function, Table, Table) =
            self.compiled(&script.source)?.call(())?;
        globals.raw_set("KEYS", values::list(lua, script.named_keys().map(Reply::Text))?)?;
        globals.raw_set("ARGV", values::list(lua, script.arguments.iter().cloned().map(Reply::Text))?)?;
        lua.set_type_metatable::<LuaString>(Some(of_strings));
        contents.save(&script.keys);
        let random = contents.random();
        lua.set_app_data(Run {
            contents: std::mem::take(contents),
            script: script.clone(),
            random,
            line: None,
        });
        let called = self.call_limited(xpcall, (&function, Value::Function(handler.clone())));
        let Some(run) = lua.remove_app_data::<Run>() else { unreachable!("no script can remove it") };
        *contents = run.contents;
        // Reading the result runs no code of the script, and has limits of its own.
        self.reset();
        let reply = called.and_then(|(has_ended, result): (bool, Value)| match has_ended {
            true => values::reply(result, &*Budget::of(lua)?),
            false => Err(Failure::raised(lua, result)?.at(&script.source, run.line).into()),
        });
        match reply {
            Ok(_) => contents.keep(),
            Err(_) => contents.roll_back(),
        }
        reply
    }

    /// The function that begins a run of this script.
    fn compiled(&self, source: &Bytes) -> mlua::Result<Function> {
        let text = self.lua.create_string(source)?;
        if let Some(known) = self.compiled.raw_get(&text)? {
            return Ok(known);
        }
        let prepared: Function = self.prepare.call((self.compile(shebang::code(source))?, &text))?;
        self.compiled.raw_set(text, &prepared)?;
        Ok(prepared)
    }

    /// The compiler calls a function for each piece of the code, so the clock is checked.
    fn compile(&self, mut code: Bytes) -> mlua::Result<Function> {
        if code.first() == Some(&COMPILED) {
            return Err(Failure::Lua("a script is text".into()).into());
        }
        // An empty piece is the end.
        let next_piece = move |lua: &Lua, ()| lua.create_string(code.split_to(code.len().min(COMPILE_BYTES)));
        let load: Function = self.lua.globals().get("load")?;
        let (next_piece, name) = (self.lua.create_function_mut(next_piece)?, self.lua.create_string(NAME)?);
        match self.call_limited(&load, (&next_piece, Value::String(name)))? {
            (Some(script), _) => Ok(script),
            (None, why) => Err(match Failure::raised(&self.lua, why)? {
                Failure::Lua(why) => {
                    Failure::Lua(format!("Error compiling script (new function): {why}")).into()
                }
                limit => limit.into(),
            }),
        }
    }
}

/// Handles an error that ends a script, while the calls that have led to it are still on the stack.
fn note_line(lua: &Lua, error: Value) -> mlua::Result<Value> {
    let line = (1..=LIBRARY_DEPTH).find_map(|level| {
        lua.inspect_stack(level, |at| {
            at.current_line().filter(|_| at.source().source.as_deref() == Some(NAME))
        })?
    });
    if let Some(mut run) = lua.app_data_mut::<Run>() {
        run.line = line;
    }
    Ok(error)
}

#[cfg(test)]
mod tests;
