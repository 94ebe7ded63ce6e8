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

mod limits;

use super::action::Action;
use super::call::Part;
use super::commands::{Command, Gathered, Known, number, wrong_number};
use super::contents::Contents;
use super::resp::{DEEPEST, Reply, encode_command};
use crate::wire::MAX_MESSAGE_BYTES;
use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use bytes::{Bytes, BytesMut};
use limits::{Limits, QUICK, Queues, Timer};
use mlua::debug::DebugEvent;
use mlua::{Function, HookTriggers, Lua, LuaOptions, LuaString, MultiValue, StdLib, Table, Value, VmState};
use std::cell::Cell;
use std::collections::HashMap;
use std::sync::{Arc, LazyLock, Mutex, PoisonError, Weak};
use tokio::sync::OwnedMutexGuard;

/// The number of instructions between two checks of the clock. One of them may copy megabytes.
const CHECK_EVERY: u32 = 100;

/// The bytes of a script that are compiled between two checks of the clock. Some scripts take quadratic time.
const COMPILE_BYTES: usize = 512;

/// The most arguments of a command in a script. Rust can refer to only some thousand values of Lua at a time.
const MAX_ARGUMENTS: usize = 1024;

/// The most bytes of scripts that a node remembers. Then it forgets all, and clients send theirs again.
const REMEMBERED_BYTES: usize = 4 << 20;

/// The same for the number of scripts.
const REMEMBERED: usize = 1000;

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

/// Shares the processors among the scripts of this process.
pub(super) static RUNNER: LazyLock<Runner> = LazyLock::new(Runner::default);

/// Runs scripts on other threads.
#[derive(Default)]
pub(super) struct Runner {
    queues: Queues,
    /// The connections whose scripts run or wait, each with the lock that they wait for.
    clients: Mutex<HashMap<Bytes, Weak<tokio::sync::Mutex<Author>>>>,
    /// The connections whose last script has exceeded the full limits take turns. So they have one place in the queues
    /// together, however many they are, and the scripts of others end in time.
    exceeding: tokio::sync::Mutex<()>,
}

/// What is known of a connection while its scripts run or wait.
#[derive(Default)]
pub(super) struct Author {
    has_exceeded: bool,
}

impl Runner {
    /// Waits for the earlier scripts of a connection. So a long pipeline takes only one place in the queues.
    pub(super) async fn wait_for_others_of(&self, client: &[u8]) -> OwnedMutexGuard<Author> {
        let lock = {
            let mut clients = self.clients.lock().unwrap_or_else(PoisonError::into_inner);
            if clients.len() == clients.capacity() {
                clients.retain(|_, lock| lock.strong_count() > 0);
            }
            let known = clients.entry(Bytes::copy_from_slice(client)).or_default();
            let lock = known.upgrade().unwrap_or_default();
            *known = Arc::downgrade(&lock);
            lock
        };
        lock.lock_owned().await
    }

    /// Runs a script on the contents of its keys, with the full limits if it needs them.
    pub(super) async fn run(
        &self,
        script: &Script,
        contents: &mut Contents,
        author: &mut Author,
    ) -> Result<Reply, String> {
        let _turn = if author.has_exceeded { Some(self.exceeding.lock().await) } else { None };
        let job = || {
            let (script, mut changed) = (script.clone(), contents.part(&script.keys));
            move |limits| (script.run(&mut changed, limits), changed)
        };
        let mut ended = self.queues.quick.run(job()).await;
        if ended.as_ref().is_some_and(|(reply, _)| exceeds_limits(reply)) {
            ended = self.queues.slow.run(job()).await;
        }
        let (reply, changed) = ended.ok_or("TRYAGAIN this node is stopping; nothing was done")?;
        contents.merge(changed);
        author.has_exceeded = exceeds_limits(&reply);
        reply
    }

    /// Does work that calls [`Script::run_quickly`]. Returns `None` if the node stops first.
    pub(super) async fn quickly<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        self.queues.quick.run(|_| work()).await
    }
}

fn exceeds_limits(reply: &Result<Reply, String>) -> bool {
    reply.as_ref().is_err_and(|why| why == TOO_LONG || why == TOO_LARGE)
}

/// The scripts that clients have sent to this node, by their hashes.
#[derive(Default)]
pub(super) struct Scripts(Mutex<HashMap<String, Bytes>>);

impl Scripts {
    /// Remembers a script, and returns its hash.
    fn add(&self, source: &Bytes) -> String {
        let hash = digest(&SHA1_FOR_LEGACY_USE_ONLY, source);
        let digits = hash.as_ref().iter().flat_map(|byte| [byte >> 4, byte & 15]);
        let name: String = digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect();
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if !all.contains_key(&name) {
            if all.len() >= REMEMBERED
                || all.values().map(Bytes::len).sum::<usize>() + source.len() > REMEMBERED_BYTES
            {
                all.clear();
            }
            all.insert(name.clone(), Bytes::copy_from_slice(source));
        }
        name
    }

    fn named(&self, name: &[u8]) -> Option<Bytes> {
        let name = std::str::from_utf8(name).ok()?.to_ascii_lowercase();
        self.0.lock().unwrap_or_else(PoisonError::into_inner).get(&name).cloned()
    }

    /// Reads the arguments of `EVAL` or `EVALSHA`.
    pub(super) fn command(&self, name: &str, arguments: &[Bytes]) -> Result<Command, String> {
        let [script, _, ..] = arguments else { return Err(wrong_number(name)) };
        let source = match name.starts_with("evalsha") {
            true => self.named(script).ok_or("NOSCRIPT No matching script. Please use EVAL.")?,
            false => {
                self.add(script);
                script.clone()
            }
        };
        Script::command(source, &arguments[1..], name.ends_with("_ro"))
    }

    /// Carries out `SCRIPT`.
    pub(super) fn manage(&self, arguments: &[Bytes]) -> Result<Reply, String> {
        let Some((what, rest)) = arguments.split_first() else { return Err(wrong_number("script")) };
        Ok(match (what.to_ascii_lowercase().as_slice(), rest) {
            (b"load", [source]) => Reply::text(self.add(source)),
            (b"exists", [_, ..]) => {
                let exists = |name: &Bytes| Reply::Integer(self.named(name).is_some().into());
                Reply::List(rest.iter().map(exists).collect())
            }
            (b"flush", [] | [_]) => {
                self.0.lock().unwrap_or_else(PoisonError::into_inner).clear();
                Reply::OK
            }
            _ => return Err("ERR unknown subcommand or wrong number of arguments for 'script'".into()),
        })
    }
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
mod tests {
    use super::*;
    use crate::core::record::wall::Time;
    use crate::core::record::{Record, Version};

    /// Runs a script on a key with this value. Returns its reply, and the value afterwards.
    fn run(source: &str, arguments: &[&str], value: Option<&str>) -> (Result<Reply, String>, Option<Bytes>) {
        let record = value.map(|value| Record::value(Version { hlc: 1, node: 1 }, value.to_owned()));
        let mut contents = Contents::new([("k".into(), record)], Time { now_ms: 1_000, latest_ms: 1_000 });
        let arguments = arguments.iter().map(|text| Bytes::from((*text).to_owned())).collect();
        let script =
            Script { source: source.to_owned().into(), arguments, keys: vec!["k".into()], read_only: false };
        let reply = script.run(&mut contents, limits::FULL);
        (reply, contents.value("k"))
    }

    const RELEASE: &str =
        "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end";

    #[test]
    fn the_script_of_a_lock_releases_only_its_own() {
        assert_eq!(run(RELEASE, &["me"], Some("me")), (Ok(Reply::Integer(1)), None));
        assert_eq!(run(RELEASE, &["me"], Some("other")), (Ok(Reply::Integer(0)), Some("other".into())));
        assert_eq!(run(RELEASE, &["me"], None), (Ok(Reply::Integer(0)), None));
    }

    #[test]
    fn results_have_the_types_that_clients_expect() {
        let reply = |source: &str| run(source, &["x"], Some("5")).0;
        let list = Reply::List(vec![Reply::Integer(1), Reply::text("x"), Reply::Integer(1)]);
        assert_eq!(reply("return {1, ARGV[1], true, nil, 5}"), Ok(list));
        assert_eq!(reply("return redis.call('set', KEYS[1], 7)"), Ok(Reply::OK));
        assert_eq!(reply("return 3.9"), Ok(Reply::Integer(3)));
        let numbers = Reply::List([1, 2, 3].map(Reply::Integer).into());
        assert_eq!(reply("local t = {2} table.insert(t, 3) table.insert(t, 1, 1) return t"), Ok(numbers));
        assert_eq!(reply("local t = {} table.insert(t, '1', 7) return t[1]"), Ok(Reply::Integer(7)));
        assert_eq!(reply("local t = {5, 6} table.insert(t, 1, nil) return t[3]"), Ok(Reply::Integer(6)));
        assert_eq!(reply("return redis.call('incr', KEYS[1])"), Ok(Reply::Integer(6)));
        assert_eq!(reply("return redis.error_reply('MY error')"), Ok(Reply::Error("MY error".into())));
        assert_eq!(reply("return redis.pcall('incr', KEYS[1], 1)['err'] ~= nil"), Ok(Reply::Integer(1)));
        assert_eq!(reply("return nil"), Ok(Reply::Null));
    }

    #[test]
    fn a_script_is_limited_to_its_keys_and_its_time() {
        let fails = |source: &str, why: &str| {
            let (reply, value) = run(source, &[], Some("5"));
            assert!(reply.as_ref().is_err_and(|error| error.contains(why)), "{source}: {reply:?}");
            assert_eq!(value, Some("5".into()));
        };
        fails("return redis.call('get', 'other')", "only use the keys that it declares");
        fails("return redis.call('keys', '*')", "commands for its key");
        fails("while true do end", "takes too long");
        fails("while true do pcall(function() while true do end end) end", "pcall");
        fails("local text = 'x' while true do text = text .. text end", "memory");
        fails("table.insert({}, -1e9, 1)", "takes too long");
        fails("table.insert({}, -1e12, 1)", "a position in a table");
        fails("\x1bLua", "is text");
        fails("return os.time()", "os");
        fails("return ('x'):rep(1e9)", "rep");
        fails("return (", "script");
    }

    #[test]
    fn scripts_reach_only_the_listed_functions() {
        let names = |table: &str| {
            let list = "local all = {} for name in pairs(TABLE) do all[#all + 1] = name end \
                        table.sort(all) return table.concat(all, ' ')";
            run(&list.replace("TABLE", table), &[], None).0
        };
        let globals = "ARGV KEYS _G _VERSION assert error gcinfo getmetatable ipairs math next pairs rawequal rawget \
                       rawset redis select setmetatable string table tonumber tostring type unpack";
        assert_eq!(names("_G"), Ok(Reply::text(globals)));
        assert_eq!(
            names("table"),
            Ok(Reply::text("concat foreach foreachi getn insert maxn remove setn sort"))
        );
        for strings in ["string", "getmetatable('').__index"] {
            assert_eq!(names(strings), Ok(Reply::text("byte char format len lower reverse sub upper")));
        }
    }

    #[test]
    fn a_reused_interpreter_keeps_nothing_of_earlier_runs() {
        let spoil = "local tables = {_G, string, table, math, redis, KEYS, ARGV, getmetatable('')} \
                     local pairs, setmetatable, seen = pairs, setmetatable, 0 \
                     for _, t in pairs(tables) do \
                       if t.mark or getmetatable(t) then seen = seen + 1 end \
                     end \
                     seen = seen + #('x'):upper() + redis.call('exists', KEYS[1]) + #ARGV \
                     redis.call('set', KEYS[1], 1) \
                     for _, t in pairs(tables) do \
                       for name in pairs(t) do t[name] = nil end \
                       t.mark, t.__metatable = true, true \
                       setmetatable(t, {__metatable = true}) \
                     end \
                     return seen";
        let address = || run("return tostring(redis.call)", &[], None).0;
        let before = address();
        assert_eq!(run(spoil, &["x"], None).0, Ok(Reply::Integer(2)));
        assert_eq!(run(spoil, &[], None).0, Ok(Reply::Integer(1)));
        assert_eq!(address(), before, "it is the same interpreter");
    }

    #[test]
    fn an_interpreter_keeps_only_so_many_compiled_scripts() {
        for number in 0..200 {
            run(&format!("return {number} --{}", "x".repeat(10_000)), &[], None).0.unwrap();
            let machine = MACHINE.take();
            assert!(machine.as_ref().is_none_or(|machine| machine.lua.used_memory() <= KEPT_BYTES));
            MACHINE.set(machine);
        }
    }

    #[test]
    fn replaced_functions_do_what_the_originals_do() {
        let lua = Lua::new();
        for source in [
            "local t = {1, 2, 3} local a = table.remove(t, 1) return a .. ':' .. table.concat(t)",
            "local t = {1, 2, 3} local a = table.remove(t) return a .. ':' .. table.concat(t)",
            "local t = {1, 2, 3} local a = table.remove(t, '2.5') return a .. ':' .. table.concat(t)",
            "local t = {1, 2} return select('#', table.remove(t, 0)) .. select('#', table.remove(t, 3)) .. #t",
            "local t = setmetatable({1, nil, 3, 4}, {__index = error}) table.remove(t, 1) return t[2] .. t[3]",
            "local t = {'b', 'c', 'a'} table.sort(t) return table.concat(t)",
            "local t = {1, 3, 2} table.sort(t, function(a, b) return a > b end) return table.concat(t)",
            "return table.concat({unpack({1, 2, 3})}) .. table.concat({unpack({1, 2, 3}, 2)})",
            "return select('#', unpack({}, -1.5, 2.5)) .. select('#', unpack({}))",
            "local n = 0 for _ in pairs(math) do n = n + 1 end return ('%d'):format(n)",
            "function string.twice(s) return s .. s end x = 'a' return _G.x:twice()",
            "('an expression'):upper()",
        ] {
            let original: String = lua.load(source).eval().unwrap();
            assert_eq!(run(source, &[], None).0, Ok(Reply::text(original)), "{source}");
        }
    }

    /// Without a check of the clock, most of these take minutes.
    #[test]
    fn no_function_runs_on_after_the_time_is_over() {
        let keys: String = (0..30).map(|bit| format!("[{}] = 1, ", 1 << bit)).collect();
        let sparse = format!("local t = {{{keys}}} assert(#t > 1e8)");
        let long = "local s, t = '\\0', {} for i = 1, 20 do s = s .. s end for i = 1, 5000 do t[i] = s end";
        for source in [
            format!("{sparse} table.remove(t, 1)"),
            format!("{sparse} table.remove(setmetatable(t, {{}}), 1)"),
            format!("{sparse} table.insert(t, 1, 1)"),
            format!("{sparse} table.sort(t, rawequal)"),
            format!("{sparse} table.foreachi(t, math.randomseed)"),
            format!("{long} table.sort(t)"),
            format!("{long} while true do s:upper() end"),
            "error(setmetatable({}, {__tostring = function() while true do end end}))".to_owned(),
            format!("local a if a then return a{} end", " or a".repeat(60_000)),
        ] {
            assert_eq!(run(&source, &[], None).0, Err(TOO_LONG.into()), "{source:.600}");
        }
        // Lua's hash of these texts leaves out every other byte, so all have the same.
        let text = |number| format!("{number:016}").chars().flat_map(|digit| [digit, 'x']).collect();
        let texts: Vec<String> = (0..100_000).map(text).collect();
        let texts: Vec<&str> = texts.iter().map(String::as_str).collect();
        assert_eq!(run("return 1", &texts, None).0, Err(TOO_LONG.into()));
    }

    #[test]
    fn large_numbers_of_values_do_not_end_the_node() {
        let run = |source: &str, arguments: usize| {
            let time = std::time::Duration::from_secs(600);
            let arguments = vec!["x".into(); arguments];
            let script = Script {
                source: source.to_owned().into(),
                arguments,
                keys: vec!["k".into()],
                read_only: false,
            };
            let mut contents = Contents::new([("k".into(), None)], Time { now_ms: 1_000, latest_ms: 1_000 });
            script.run(&mut contents, Limits { time, time_with_calls: time, ..limits::FULL })
        };
        let fails = |source: &str, why: &str| {
            let reply = run(source, 0);
            assert!(reply.as_ref().is_err_and(|error| error.contains(why)), "{source}: {reply:?}");
        };
        fails("return unpack({}, 0, 2^31 - 1)", "a position in a table");
        fails("return unpack({}, -2^31, 2^31 - 1)", "a position in a table");
        fails("return unpack({}, 1, 1e6)", "too many results");
        let twice = "local t = {} for i = 1, 7000 do t[i] = 'x' end \
                     local function more(n, ...) if n == 0 then return redis.call(...) end \
                     return more(n - 1, 'x', 'x', 'x', 'x', 'x', 'x', 'x', 'x', 'x', 'x', ...) end \
                     return more(120, unpack(t))";
        fails(twice, "too many");
        assert_eq!(run("return #ARGV", 9000), Ok(Reply::Integer(9000)));
    }

    #[tokio::test]
    async fn a_quick_script_does_not_wait_for_slow_ones() {
        let runner = Runner::default();
        let run = async |source: &'static str| {
            let script = Script {
                source: source.into(),
                arguments: Vec::new(),
                keys: vec!["k".into()],
                read_only: false,
            };
            let mut contents = Contents::new([("k".into(), None)], Time { now_ms: 1_000, latest_ms: 1_000 });
            (runner.run(&script, &mut contents, &mut Author::default()).await, contents.value("k"))
        };
        let threads = &runner.queues.slow.threads;
        let taken = threads.acquire_many(threads.available_permits() as u32).await.unwrap();
        let slow = run("redis.call('incr', 'k') local s = 'x' for i = 1, 21 do s = s .. s end return #s");
        let quick = async {
            assert_eq!(run("return 1").await, (Ok(Reply::Integer(1)), None));
            drop(taken);
        };
        let (slow, ()) = tokio::join!(slow, quick);
        assert_eq!(slow, (Ok(Reply::Integer(1 << 21)), Some("1".into())), "only its last run counts");
        assert_eq!(run("redis.call('incr', 'k') while true do end").await, (Err(TOO_LONG.into()), None));
    }

    #[tokio::test]
    async fn connections_with_endless_scripts_have_one_place_in_the_queue_together() {
        let (runner, runs) = (Runner::default(), Cell::new(0));
        let script = Script {
            source: "while true do end".into(),
            arguments: Vec::new(),
            keys: vec!["k".into()],
            read_only: false,
        };
        let run = async |has_exceeded| {
            let (mut contents, mut author) =
                (Contents::new([("k".into(), None)], Time::default()), Author { has_exceeded });
            runner.run(&script, &mut contents, &mut author).await.unwrap_err();
            assert!(author.has_exceeded);
            runs.replace(runs.get() + 1)
        };
        let (_, before) = tokio::join!(futures_util::future::join_all([true; 8].map(run)), run(false));
        assert!(before < 4, "a new connection has waited for {before} scripts");
    }
}
