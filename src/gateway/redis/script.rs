//! Lua scripts, as clients use them for locks and rate limits. A script works on one key.
//!
//! It runs between reading the key and writing it. If another client changes the key meanwhile, it runs again with the
//! new value, and only the last run counts. Once the result is being written, it never runs again.
//!
//! **Limits.** A script has no access to anything but the key. Its memory and time are limited. Functions that could
//! run for long without a check of the clock are left out, and so is `pcall`, with which a script could catch the error
//! that ends it.

use super::action::{Action, Contents};
use super::commands::{Command, Gathered, Known, number, wrong_number};
use super::resp::Reply;
use crate::wire::MAX_MESSAGE_BYTES;
use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use bytes::Bytes;
use mlua::{HookTriggers, Lua, LuaOptions, LuaString, MultiValue, StdLib, Value, VmState};
use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// How long a script may run. One that checks a lock takes microseconds.
const TIMEOUT: Duration = Duration::from_millis(50);

/// The number of instructions between two checks of the clock. One of them may copy megabytes.
const CHECK_EVERY: u32 = 100;

/// The memory that a script may use. The largest value fits several times.
const MEMORY: usize = 16 << 20;

/// The most arguments of a command in a script. No command for one key needs more.
const MAX_ARGUMENTS: usize = 16;

/// The most bytes of scripts that a node remembers. Then it forgets all, and clients send theirs again.
const REMEMBERED_BYTES: usize = 4 << 20;

/// The same for the number of scripts.
const REMEMBERED: usize = 1000;

/// What of Lua's basic functions and of its library for strings scripts don't have.
const LEFT_OUT: [(&str, &[&str]); 2] = [
    (
        "",
        &[
            "collectgarbage",
            "coroutine",
            "dofile",
            "getfenv",
            "load",
            "loadfile",
            "loadstring",
            "module",
            "newproxy",
            "pcall",
            "print",
            "require",
            "setfenv",
            "xpcall",
        ],
    ),
    ("string", &["dump", "find", "gmatch", "gsub", "match", "rep"]),
];

/// The original moves any number of values, without a check of the clock.
const INSERT: &str = "
function table.insert(all, at, value)
    if value == nil then at, value = #all + 1, at end
    for i = #all, at, -1 do all[i + 1] = all[i] end
    all[at] = value
end";

/// With this byte, compiled code begins. The interpreter does not check such code.
const COMPILED: u8 = 0x1b;

/// A script with its arguments.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Script {
    source: Bytes,
    arguments: Vec<Bytes>,
    read_only: bool,
}

/// The scripts that clients have sent to this node, by their hashes.
#[derive(Default)]
pub(super) struct Scripts(Mutex<HashMap<String, Bytes>>);

impl Scripts {
    /// Remembers a script, and returns its hash.
    fn add(&self, source: &Bytes) -> String {
        let hash = digest(&SHA1_FOR_LEGACY_USE_ONLY, source);
        let name: String = hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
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
        let [script, keys, rest @ ..] = arguments else { return Err(wrong_number(name)) };
        let source = match name.starts_with("evalsha") {
            true => self.named(script).ok_or("NOSCRIPT No matching script. Please use EVAL.")?,
            false => {
                self.add(script);
                script.clone()
            }
        };
        match (number(keys)?, rest) {
            (1, [key, arguments @ ..]) => {
                let script =
                    Script { source, arguments: arguments.to_vec(), read_only: name.ends_with("_ro") };
                Ok(Command { parts: vec![(key.clone(), Action::Run(script))], reply: Gathered::Single })
            }
            _ => Err("ERR a script works on exactly one key: EVAL script 1 key [arguments]".into()),
        }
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
    /// Runs the script on the contents of its key.
    pub(super) fn run(&self, key: &Bytes, contents: &mut Contents) -> Result<Reply, String> {
        self.evaluate(key, contents).map_err(|error| match error {
            mlua::Error::MemoryError(_) => "ERR the script needs too much memory".into(),
            error => {
                let text = error.to_string();
                // An error of a command that the script has not caught keeps its first word.
                let first = text.lines().next().unwrap_or_default().trim_start_matches("runtime error: ");
                let is_of_command = first.split(' ').next().is_some_and(|word| {
                    !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_uppercase())
                });
                if is_of_command { first.to_owned() } else { format!("ERR {first}") }
            }
        })
    }

    fn evaluate(&self, key: &Bytes, contents: &mut Contents) -> mlua::Result<Reply> {
        if self.source.first() == Some(&COMPILED) {
            return Err(mlua::Error::runtime("ERR a script is text"));
        }
        let lua = Lua::new_with(StdLib::TABLE | StdLib::STRING | StdLib::MATH, LuaOptions::new())?;
        lua.set_memory_limit(MEMORY)?;
        let end = Instant::now() + TIMEOUT;
        lua.set_hook(HookTriggers::new().every_nth_instruction(CHECK_EVERY), move |_, _| {
            match Instant::now() < end {
                true => Ok(VmState::Continue),
                false => Err(mlua::Error::runtime("ERR the script takes too long")),
            }
        })?;
        let globals = lua.globals();
        for (library, names) in LEFT_OUT {
            let table = if library.is_empty() { globals.clone() } else { globals.get(library)? };
            names.iter().try_for_each(|name| table.set(*name, Value::Nil))?;
        }
        lua.load(INSERT).exec()?;
        let texts = |all: &[Bytes]| {
            lua.create_sequence_from(
                all.iter().map(|text| lua.create_string(text)).collect::<mlua::Result<Vec<_>>>()?,
            )
        };
        globals.set("KEYS", texts(std::slice::from_ref(key))?)?;
        globals.set("ARGV", texts(&self.arguments)?)?;
        let contents = RefCell::new(contents);
        let call =
            &|arguments: MultiValue| command(key, arguments, self.read_only, &mut contents.borrow_mut());
        lua.scope(|scope| {
            let redis = lua.create_table()?;
            redis.set(
                "call",
                scope.create_function(move |lua, arguments| match call(arguments) {
                    Ok(reply) => to_lua(lua, reply),
                    Err(why) => Err(mlua::Error::runtime(why)),
                })?,
            )?;
            redis.set(
                "pcall",
                scope.create_function(move |lua, arguments| {
                    to_lua(lua, call(arguments).unwrap_or_else(Reply::Error))
                })?,
            )?;
            for field in ["ok", "err"] {
                let reply = move |lua: &Lua, text: LuaString| {
                    let table = lua.create_table()?;
                    table.set(field, text)?;
                    Ok(table)
                };
                let name = if field == "ok" { "status_reply" } else { "error_reply" };
                redis.set(name, lua.create_function(reply)?)?;
            }
            globals.set("redis", redis)?;
            from_lua(lua.load(&self.source[..]).set_name("=script").eval::<Value>()?, 0, &mut 0)
        })
    }
}

/// Carries out a command of a script, which has to be for its key.
fn command(
    key: &Bytes,
    arguments: MultiValue,
    read_only: bool,
    contents: &mut Contents,
) -> Result<Reply, String> {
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
    let mut arguments = arguments.iter().map(text).collect::<Result<Vec<_>, _>>()?;
    if arguments.is_empty() {
        return Err("ERR redis.call needs a command".into());
    }
    let name = arguments.remove(0);
    let known = Known::named(&name).ok_or("ERR a script can only use commands for its key")?;
    if read_only && known.writes {
        return Err("ERR a read-only script can't change its key: use EVAL".into());
    }
    let Command { parts, reply } = known.command(arguments)?;
    if parts.iter().any(|(other, _)| other != key) {
        return Err("ERR a script can only use its own key, KEYS[1]".into());
    }
    let replies = parts.iter().map(|(_, action)| contents.act(key, action)).collect::<Result<_, _>>()?;
    Ok(reply.gather(replies))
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
        Reply::Null => Ok(Value::Boolean(false)),
        Reply::List(all) => {
            let all = all.into_iter().map(|one| to_lua(lua, one)).collect::<mlua::Result<Vec<_>>>()?;
            Ok(Value::Table(lua.create_sequence_from(all)?))
        }
        Reply::Map(_) => Ok(Value::Nil),
    }
}

/// The result of a script, in tables up to so many levels deep. `bytes` counts its size: a small table may contain
/// itself or a long text any number of times.
fn from_lua(value: Value, depth: usize, bytes: &mut usize) -> mlua::Result<Reply> {
    const DEEPEST: usize = 8;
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
        let mut contents = Contents::new(record.as_ref(), Time { now_ms: 1_000, latest_ms: 1_000 });
        let arguments = arguments.iter().map(|text| Bytes::from((*text).to_owned())).collect();
        let script = Script { source: source.to_owned().into(), arguments, read_only: false };
        let reply = script.run(&"k".into(), &mut contents);
        (reply, contents.value())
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
        assert_eq!(reply("return redis.call('incr', KEYS[1])"), Ok(Reply::Integer(6)));
        assert_eq!(reply("return redis.error_reply('MY error')"), Ok(Reply::Error("MY error".into())));
        assert_eq!(reply("return redis.pcall('incr', KEYS[1], 1)['err'] ~= nil"), Ok(Reply::Integer(1)));
        assert_eq!(reply("return nil"), Ok(Reply::Null));
    }

    #[test]
    fn a_script_is_limited_to_its_key_and_its_time() {
        let fails = |source: &str, why: &str| {
            let (reply, value) = run(source, &[], Some("5"));
            assert!(reply.as_ref().is_err_and(|error| error.contains(why)), "{source}: {reply:?}");
            assert_eq!(value, Some("5".into()));
        };
        fails("return redis.call('get', 'other')", "only use its own key");
        fails("return redis.call('keys', '*')", "commands for its key");
        fails("while true do end", "takes too long");
        fails("while true do pcall(function() while true do end end) end", "pcall");
        fails("local text = 'x' while true do text = text .. text end", "memory");
        fails("table.insert({}, -1e12, 1)", "takes too long");
        fails("\x1bLua", "is text");
        fails("return os.time()", "os");
        fails("return ('x'):rep(1e9)", "rep");
        fails("return (", "script");
    }
}
