use super::failure::{TOO_LARGE, TOO_LONG};
use super::limits::Limits;
use super::*;
use crate::core::record::wall::Time;
use crate::core::record::{Record, Version};
use rand::RngExt;
use std::time::Duration;

/// These let the scripts end soon that never would by themselves.
const LIMITS: Limits = Limits { time: Duration::from_millis(250), memory: 16 << 20 };

fn with_machine<T>(
    idle: &Mutex<Vec<Machine>>,
    limits: Limits,
    work: impl FnOnce(&Machine) -> mlua::Result<T>,
) -> Result<T, Error> {
    super::with_machine(idle, Budget::start(limits, None), work).map_err(Error::from)
}

/// Runs a script on a key with this value. Returns its reply, and the value afterwards.
fn run(source: &str, arguments: &[&str], value: Option<&str>) -> (Result<Reply, Error>, Option<Bytes>) {
    run_with(&IDLE, source, arguments, value)
}

fn run_with(
    idle: &Mutex<Vec<Machine>>,
    source: &str,
    arguments: &[&str],
    value: Option<&str>,
) -> (Result<Reply, Error>, Option<Bytes>) {
    let record = value.map(|value| Record::value(Version { hlc: 1, node: 1 }, value.to_owned()));
    let mut contents = Contents::new([("k".into(), record)], Time::new(1_000, 1_000), Default::default());
    let arguments = arguments.iter().map(|text| Bytes::from((*text).to_owned())).collect();
    let script =
        Script { source: source.to_owned().into(), arguments, keys: vec!["k".into()], ..Script::default() };
    let reply = with_machine(idle, LIMITS, |machine| machine.run(&script, &mut contents));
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
    assert_eq!(reply("return redis.error_reply('MY error')"), Ok(Reply::Error(Error::parse("MY error"))));
    assert_eq!(reply("return redis.pcall('incr', KEYS[1], 1)['err'] ~= nil"), Ok(Reply::Integer(1)));
    assert_eq!(reply("return nil"), Ok(Reply::Null));
    assert_eq!(reply("return redis.call('incrby', KEYS[1], -tonumber('0'))"), Ok(Reply::Integer(5)));
    assert_eq!(reply("return {big_number = '123'}"), Ok(Reply::text("123")));
    assert_eq!(reply("return {verbatim_string = {format = 'txt', string = 'hi'}}"), Ok(Reply::text("hi")));
}

#[test]
fn a_script_is_limited_to_its_commands_and_its_time() {
    let fails = |source: &str, why: &str| {
        let (reply, value) = run(source, &[], Some("5"));
        assert!(reply.as_ref().is_err_and(|error| error.to_string().contains(why)), "{source}: {reply:?}");
        assert_eq!(value, Some("5".into()));
    };
    fails("return redis.call('keys', '*')", "the commands for keys");
    fails("return redis.call('XACK', 'k', 'group', 1)", "without consumer groups");
    fails("while true do end", "takes too long");
    fails("local text = 'x' while true do text = text .. text end", "memory");
    fails("table.insert({}, -1e9, 1)", "takes too long");
    fails("table.insert({}, -1e12, 1)", "a position in a table");
    fails("\x1bLua", "is text");
    fails("return os.time()", "os");
    fails("return ('x'):rep(1e9)", "memory");
    fails("return (", "Error compiling script");
}

#[test]
fn reading_an_unknown_global_fails_and_changes_nothing() {
    // No run knows what another one has set.
    run("limt = nil", &[], None).0.unwrap();
    for read in ["limt", "_G.limt", "type(limt)", "limt or 0"] {
        let (reply, value) = run(&format!("redis.call('incr', KEYS[1])\nreturn {read}"), &[], Some("5"));
        let words =
            "ERR user_script:2: Script attempted to access nonexistent global variable 'limt' script: ";
        assert!(reply.as_ref().is_err_and(|why| why.to_string().starts_with(words)), "{read}: {reply:?}");
        assert_eq!(value, Some("5".into()));
    }
}

#[test]
fn scripts_may_test_for_globals_that_they_or_redis_have() {
    for source in [
        "return not (coroutine or collectgarbage or load or loadstring or os)",
        "return rawget(_G, 'unknown') == nil and redis.setresp == nil and table.unpack == nil",
        "return not pcall(function() return unknown end)",
        "count = tonumber('none') return count == nil",
        "count = 1 count = nil return count == nil",
        "function one() return 1 end return one()",
    ] {
        assert_eq!(run(source, &[], None).0, Ok(Reply::Integer(1)), "{source}");
    }
}

#[test]
fn server_is_another_name_for_redis() {
    let source = "return server == redis and server.call('incr', KEYS[1])";
    assert_eq!(run(source, &[], Some("5")), (Ok(Reply::Integer(6)), Some("6".into())));
}

#[test]
fn scripts_reach_only_the_listed_functions() {
    let names = |table: &str| {
        let list = "local all = {} for name in pairs(TABLE) do all[#all + 1] = name end \
                    table.sort(all) return table.concat(all, ' ')";
        run(&list.replace("TABLE", table), &[], None).0
    };
    let globals = "ARGV KEYS _G _VERSION assert bit cjson cmsgpack error gcinfo getmetatable ipairs math next pairs \
                   pcall rawequal rawget rawset redis select server setmetatable string struct table tonumber \
                   tostring type unpack xpcall";
    assert_eq!(names("_G"), Ok(Reply::text(globals)));
    assert_eq!(names("table"), Ok(Reply::text("concat foreach foreachi getn insert maxn remove setn sort")));
    for strings in ["string", "getmetatable('').__index"] {
        assert_eq!(
            names(strings),
            Ok(Reply::text("byte char find format gmatch gsub len lower match rep reverse sub upper"))
        );
    }
}

#[test]
fn a_reused_interpreter_keeps_nothing_of_earlier_runs() {
    let spoil = "local tables = {_G, getmetatable(_G), string, table, math, bit, cjson, cmsgpack, struct, redis, \
                 KEYS, ARGV, getmetatable('')} \
                 local pairs, setmetatable, seen = pairs, setmetatable, 0 \
                 for _, t in pairs(tables) do \
                   if rawget(t, 'mark') or t ~= _G and getmetatable(t) then seen = seen + 1 end \
                 end \
                 seen = seen + #('x'):upper() + redis.call('exists', KEYS[1]) + #ARGV \
                 redis.call('set', KEYS[1], 1) \
                 for _, t in pairs(tables) do \
                   for name in pairs(t) do t[name] = nil end \
                   t.mark, t.__metatable = true, true \
                   setmetatable(t, {__metatable = true}) \
                 end \
                 return seen";
    let idle = Mutex::default();
    let address = || run_with(&idle, "return tostring(redis.call)", &[], None).0;
    let before = std::thread::scope(|scope| scope.spawn(address).join().unwrap());
    assert_eq!(run_with(&idle, spoil, &["x"], None).0, Ok(Reply::Integer(2)));
    assert_eq!(run_with(&idle, spoil, &[], None).0, Ok(Reply::Integer(1)));
    assert_eq!((address(), idle.lock().len()), (before, 1), "the interpreter has outlived its first thread");
}

#[test]
fn an_interpreter_keeps_only_so_many_compiled_scripts() {
    let idle = Mutex::default();
    for number in 0..200 {
        run_with(&idle, &format!("return {number} --{}", "x".repeat(100_000)), &[], None).0.unwrap();
        assert!(idle.lock().iter().all(|machine| machine.lua.used_memory() <= KEPT_BYTES));
    }
}

#[test]
fn the_scripts_of_a_job_queue_are_compiled_once_whatever_garbage_they_leave() {
    let idle = Mutex::default();
    let code =
        "if ARGV[1] == 'never' then redis.call('hset', KEYS[1], 'field', ARGV[2] .. 'x') end\n".repeat(300);
    let address = || run_with(&idle, "return tostring(redis.call)", &[], None).0;
    let before = address();
    for number in 0..500 {
        let source = format!("{code} return #('{}'):rep(100000) + ARGV[1]", number % 50);
        run_with(&idle, &source, &[&number.to_string()], None).0.unwrap();
    }
    assert_eq!(address(), before, "the interpreter was discarded");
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
    ] {
        let original: String = lua.load(source).eval().unwrap();
        assert_eq!(run(source, &[], None).0, Ok(Reply::text(original)), "{source}");
    }
}

#[test]
fn generated_patterns_match_as_in_lua() {
    let compare = r#"
        local function show(has_ended, ...)
            local all = {...}
            for at = 1, select('#', ...) do all[at] = tostring(all[at]) end
            return has_ended and table.concat(all, ',') or 'error'
        end
        local function each(text, pattern)
            local all = {}
            for first, second in text:gmatch(pattern) do all[#all + 1] = first .. ':' .. (second or '') end
            return unpack(all)
        end
        local text, pattern = unpack(ARGV)
        return show(pcall(string.find, text, pattern, -5)) .. ' ' .. show(pcall(string.match, text, pattern)) .. ' '
            .. show(pcall(string.gsub, text, pattern, '<%1>')) .. ' ' .. show(pcall(each, text, pattern))"#;
    let pieces: Vec<_> =
        r"a b 1 . %a %d %W %z %. [ab] [^a] [a-c%d] * + - ? ^ $ ( ) () (a*) (.-) %1 %b() %f[%w] [ %"
            .split(' ')
            .chain(["\0"])
            .collect();
    let (lua, mut random) = (Lua::new(), <rand::rngs::StdRng as rand::SeedableRng>::seed_from_u64(0));
    let mut join = |pieces: &[&str], most: usize| -> String {
        let count = random.random_range(0..=most);
        (0..count).map(|_| pieces[random.random_range(..pieces.len())]).collect()
    };
    for _ in 0..3000 {
        let (text, pattern) = (join(&["a", "a", "b", "1", "(", ")", ".", " ", "\0"], 8), join(&pieces, 5));
        lua.globals().set("ARGV", [&*text, &*pattern]).unwrap();
        let original: String = lua.load(compare).eval().unwrap();
        let ours = run(compare, &[&text, &pattern], None).0;
        // Lua misses an unfinished capture that is never used.
        let is_unfinished =
            pattern.replace("%b()", "").split('(').count() > pattern.replace("%b()", "").split(')').count();
        assert!(
            ours == Ok(Reply::text(original.clone())) || is_unfinished,
            "{text:?} {pattern:?}: {ours:?} {original:?}"
        );
    }
}

#[test]
fn libraries_answer_as_in_redis() {
    for (source, expected) in [
        (r#"cjson.encode({1, 'a"/', {b = false}, cjson.null, 1.5})"#, r#"[1,"a\"\/",{"b":false},null,1.5]"#),
        (r#"cjson.decode('{"a":[1,"\\u00e4"]}').a[2]"#, "ä"),
        ("cjson.encode({})", "{}"),
        ("pcall(cjson.decode, '{')", "false"),
        ("bit.tohex(bit.bxor(bit.lshift(1, 31), bit.band(255, 15)))", "8000000f"),
        ("bit.arshift(-8, 1) .. bit.rshift(-1, 28) .. bit.bnot(0)", "-415-1"),
        ("redis.sha1hex('')", "da39a3ee5e6b4b0d3255bfef95601890afd80709"),
        ("redis.call('time')[1]", "1"),
        ("redis.replicate_commands()", "true"),
        ("select(2, pcall(function() error({code = 7}) end)).code", "7"),
        (
            "select(2, xpcall(function() redis.call('hget', 'k', 'f') end, function(e) return e.err:sub(1, 9) end))",
            "WRONGTYPE",
        ),
    ] {
        assert_eq!(
            run(&format!("return tostring(({source}))"), &[], Some("5")).0,
            Ok(Reply::text(expected)),
            "{source}"
        );
    }
    assert_eq!(run("#!lua flags=no-writes\nlocal unused", &[], None).0, Ok(Reply::Null));
}

#[test]
fn packed_values_have_the_bytes_of_redis() {
    for (source, expected) in [
        (
            "cmsgpack.pack(1, -33, 256, 2^32, nil, true)",
            &b"\x01\xd0\xdf\xcd\x01\0\xcf\0\0\0\x01\0\0\0\0\xc0\xc3"[..],
        ),
        ("cmsgpack.pack(1.5, 0.1, 2^63)", b"\xca?\xc0\0\0\xcb?\xb9\x99\x99\x99\x99\x99\x9a\xca_\0\0\0"),
        (
            r"cmsgpack.pack({}, {'\255'}, {[2] = type}, {a = false})",
            b"\x90\x91\xa1\xff\x81\x02\xc0\x81\xa1a\xc2",
        ),
        ("struct.pack('>hI3<h', -2, 258, 1)", b"\xff\xfe\0\x01\x02\x01\0"),
        ("struct.pack('!bi3bxd', 1, 2, 3, 4)", b"\x01\0\0\x02\0\0\x03\0\0\0\0\0\0\0\x10@"),
        ("struct.pack('Bc0c2s>f', 2, 'ab', 'cde', 7, '1.5')", b"\x02abcd7\0?\xc0\0\0"),
    ] {
        assert_eq!(
            run(&format!("return {source}"), &[], None).0,
            Ok(Reply::Text(expected.into())),
            "{source}"
        );
    }
    let cycle = "local t = {} t[1] = t return cmsgpack.pack(t) == ('\\145'):rep(16) .. '\\192'";
    assert_eq!(run(cycle, &[], None).0, Ok(Reply::Integer(1)));
}

#[test]
fn unpacked_values_and_errors_are_those_of_redis() {
    for (call, expected) in [
        (r"cmsgpack.unpack('\1\208\223\161a\202?\192\0\0')", "1 -33 a 1.5"),
        (r"cmsgpack.unpack('\147\1\192\129\161a\7')[3].a", "7"),
        (r"cmsgpack.unpack_one('\1\2\3', 1)", "2 2"),
        (r"cmsgpack.unpack_limit('\1\2\3', 5, 1)", "-1 2 3"),
        (r"cmsgpack.unpack('\221\255\255\255\255\1')", "Missing bytes in input."),
        (r"cmsgpack.unpack('\219\255\255\255\255')", "Missing bytes in input."),
        (r"cmsgpack.unpack('\196\1a')", "Bad data format in input."),
        (r"cmsgpack.unpack('\129\192\1')", "table index is nil"),
        ("cmsgpack.unpack_one('a', 5)", "Start offset 5 greater than input length 1."),
        (r"struct.unpack('>hHBc0s', '\255\254\255\254\2abcd\0')", "-2 65534 ab cd 11"),
        ("struct.unpack('b', 'ab', 2)", "98 3"),
        ("struct.size('!bdc5')", "21"),
        (r"struct.unpack('bc0', '\255abc')", "bad argument #2 to 'unpack' (data string too short)"),
        ("struct.unpack('b', 'a', 2^70)", "bad argument #2 to 'unpack' (data string too short)"),
        ("struct.unpack('c0', 'a')", "format 'c0' needs a previous size"),
        ("struct.pack('b')", "bad argument #2 to 'pack' (number expected, got nil)"),
        ("struct.pack('c99999999999', 'a')", "integral size overflow"),
        ("struct.size('s')", "bad argument #1 to 'size' (option 's' has no fixed size)"),
    ] {
        let source = format!("return table.concat({{select(2, pcall(function() return {call} end))}}, ' ')");
        assert_eq!(run(&source, &[], None).0, Ok(Reply::text(expected)), "{call}");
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
        "return ('a'):rep(40):find(('a?'):rep(40) .. ('a'):rep(40) .. 'b')".to_owned(),
        "return ('a'):rep(4e6):find(('a'):rep(2e6) .. 'b', 1, true)".to_owned(),
        "return ('('):rep(1e6):match('%b()')".to_owned(),
        "return ('a'):rep(1e6):gsub('[' .. ('b'):rep(1e6) .. ']', '')".to_owned(),
        "local t = {} for i = 1, 9 do t[i] = t end return cmsgpack.pack(t)".to_owned(),
        "for _ in ('a'):rep(1e6):gmatch('.-b') do end".to_owned(),
        format!("local a if a then return a{} end", " or a".repeat(60_000)),
    ] {
        assert_eq!(run(&source, &[], None).0, Err(TOO_LONG), "{source:.600}");
    }
    // Lua's hash of these texts leaves out every other byte, so all have the same.
    let text = |number| format!("{number:016}").chars().flat_map(|digit| [digit, 'x']).collect();
    let texts: Vec<String> = (0..100_000).map(text).collect();
    let texts: Vec<&str> = texts.iter().map(String::as_str).collect();
    assert_eq!(run("return 1", &texts, None).0, Err(TOO_LONG));
}

#[test]
fn large_numbers_of_values_do_not_end_the_node() {
    let run = |source: &str, arguments: usize| {
        let time = Duration::from_secs(600);
        let arguments = vec!["x".into(); arguments];
        let script = Script {
            source: source.to_owned().into(),
            arguments,
            keys: vec!["k".into()],
            ..Script::default()
        };
        let mut contents = Contents::new([("k".into(), None)], Time::new(1_000, 1_000), Default::default());
        with_machine(&IDLE, Limits { time, ..LIMITS }, |machine| machine.run(&script, &mut contents))
    };
    let fails = |source: &str, why: &str| {
        let reply = run(source, 0);
        assert!(reply.as_ref().is_err_and(|error| error.to_string().contains(why)), "{source}: {reply:?}");
    };
    fails("return unpack({}, 0, 2^31 - 1)", "a position in a table");
    fails("return unpack({}, -2^31, 2^31 - 1)", "a position in a table");
    fails("return unpack({}, 1, 1e6)", "too many results");
    fails(r"return cmsgpack.unpack(('\161a'):rep(9000))", "too many return values");
    fails(r"return cmsgpack.unpack(('\145'):rep(1e6))", "excessive nesting (129)");
    fails(r"return cmsgpack.unpack('\221\0\16\0\0' .. ('\144'):rep(2^20))", "too much memory");
    fails("return struct.unpack(('c'):rep(9000), ('a'):rep(9000))", "too many results");
    let long = "local t = {('x'):rep(1e6)} for i = 2, 99 do t[i] = t[1] end";
    fails(&format!("{long} struct.pack(('s'):rep(99), unpack(t))"), "too much memory");
    fails(&format!("{long} cmsgpack.pack(t)"), "too much memory");
    let twice = "local t = {} for i = 1, 7000 do t[i] = 'x' end \
                 local function more(n, ...) if n == 0 then return redis.call(...) end \
                 return more(n - 1, 'x', 'x', 'x', 'x', 'x', 'x', 'x', 'x', 'x', 'x', ...) end \
                 return more(120, unpack(t))";
    fails(twice, "too much memory");
    for count in [7000, 7900, 7990, 8000] {
        let reply = run(&format!("return redis.call('exists', 'k', unpack(ARGV, 1, {count}))"), count);
        assert!(reply.is_ok() || count > 7900, "{reply:?}");
    }
    assert_eq!(run("return unpack(ARGV)", 100), Ok(Reply::text("x")));
    assert_eq!(run("return select('#', pcall(unpack, ARGV))", 100), Ok(Reply::Integer(101)));
    assert_eq!(run("local function f() return pcall(f) end return (f())", 0), Ok(Reply::Integer(1)));
    let members = "for i = 1, 9000, 1000 do local t = {} for j = 1, 1000 do t[j] = i + j end \
                   redis.call('sadd', 'k', unpack(t)) end return #redis.call('smembers', 'k')";
    assert_eq!(run(members, 0), Ok(Reply::Integer(9000)));
    assert_eq!(run("return #ARGV", 9000), Ok(Reply::Integer(9000)));
}

/// An allocation that fails outside a protected call ends this process.
#[test]
#[ignore = "gate"]
fn any_allocation_of_a_script_may_fail() {
    /// The size of a value in a table. Lua allocates hardly anything smaller.
    const STEP: usize = 16;
    let time = Duration::from_secs(600);
    let limits = |memory| Limits { time, memory };
    for code in [
        "return {KEYS[1] .. ARGV[1], {ok = 'x'}, {map = {a = 1.5}}, {set = {b = true}}}",
        r#"return cjson.encode(cjson.decode('[{"id":1.5},{"tags":["a","\\u00e4"]},null]'))"#,
        "return cmsgpack.unpack(cmsgpack.pack({1.5, {id = 'a'}, {{}}}, 'b'))",
        "return {struct.unpack('Bc0sd', struct.pack('Bc0sd', 1, 'a', 7, '2'))}",
        "return #cjson.decode(('['):rep(20) .. (']'):rep(20))",
        "redis.call('zadd', 'k', 1, 'a', 2.5, 'b') return redis.call('zrange', 'k', 0, -1, 'withscores')",
        "return redis.call('exists', unpack(KEYS))",
        "return {redis.pcall('incr'), redis.status_reply('A'), redis.error_reply('B c'), redis.sha1hex(7)}",
        "redis.call('set', 'k', 'x') return redis.call('incr', 'k')",
        "return {pcall(redis.call, 'nothing')}",
        "return {xpcall(function() error({1}) end, function(why) return why[1] .. nil end)}",
        "return {('one two'):gsub('(%w)(%w+)', '%2%1'), ('a=b'):find('(.)=()'), ('x y'):gmatch('%a')()}",
        "local t = {3, 1, 2} table.sort(t) table.insert(t, 1, bit.tohex(9)) return table.concat(t, ',')",
        "local function deep(n) return n > 0 and 1 + deep(n - 1) or 0 end return deep(30)",
        "return setmetatable({}, {__index = function(_, name) return ('%5s'):format(name) end}).missing",
        "error(12.5)",
        "return (",
    ] {
        let (keys, arguments) = (vec!["k".into(); 50], vec!["argument".into()]);
        let script = Script { source: code.into(), keys, arguments, ..Script::default() };
        let idle = Mutex::default();
        let run = |memory| {
            let mut contents = Contents::new([("k".into(), None)], Time::default(), Default::default());
            let reply = with_machine(&idle, limits(memory), |machine| machine.run(&script, &mut contents));
            (reply, contents.value("k"))
        };
        let expected = run(LIMITS.memory);
        // Otherwise the compiler would use up the small limits, and the script would never meet them.
        for is_compiled in [false, true] {
            let mut runs = (0..).step_by(STEP).map(|memory| {
                idle.lock().clear();
                with_machine(&idle, limits(LIMITS.memory), |machine| {
                    drop(is_compiled.then(|| machine.compiled(&script.source)));
                    // Garbage would free memory later.
                    machine.lua.gc_collect()
                })
                .unwrap();
                run(memory)
            });
            assert_eq!(runs.find(|ran| *ran != (Err(TOO_LARGE), None)).as_ref(), Some(&expected), "{code}");
        }
    }
}
