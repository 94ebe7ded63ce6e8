//! Generates commands of Redis from a seed, also odd ones.
//!
//! A template is a command whose lower-case letters stand for [words](words). After it come its options, each after a
//! `|`. A command gets up to three of them, in any order.

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use rand::{RngExt, SeedableRng};
use thrifty_redis::commands::{Access, Runs, Spec};

/// A name and its arguments.
pub(super) type Command = Vec<String>;

/// These sometimes get an [odd](ODD) argument, one too many, or one too few.
const TEMPLATES: &str = "
    GET k; SET k v | NX | XX | GET | KEEPTTL | EX t | PX p | EXAT T | PXAT P | nx; SETNX k v; SETEX k t v; PSETEX k p v
    GETSET k v; GETDEL k; GETEX k | PERSIST | EX t | PXAT P; MGET k k k; MSET k v k v; MSETNX k v k v; STRLEN k
    GETRANGE k i i; SUBSTR k i i; DEL k; UNLINK k k; EXISTS k k; TOUCH k k; TYPE k; RENAME k k; RENAMENX k k
    COPY k k | REPLACE | DB d; INCR k; DECR k; INCRBY k n; DECRBY k n; PERSIST k; TTL k; PTTL k; EXPIRETIME k
    PEXPIRETIME k; EXPIRE k t | NX | XX | GT | LT; PEXPIRE k p | XX | GT; EXPIREAT k T | NX | LT; PEXPIREAT k P | GT
    HSET h m v | m v; HSET h m v m v; HMSET h m v; HSETNX h m v; HGET h m; HMGET h m m; HGETALL h; HKEYS h; HVALS h
    HLEN h; HEXISTS h m; HSTRLEN h m; HDEL h m | m; HINCRBY h m n; HSCAN h 0 | MATCH g | COUNT 1000
    SADD s m | m; SADD s m m m; SREM s m | m; SMEMBERS s; SISMEMBER s m; SMISMEMBER s m m; SCARD s; SMOVE s s m
    SSCAN s 0 | MATCH g | COUNT 1000; SINTER s | s; SUNION s | s; SDIFF s | s; SINTERSTORE k s s; SUNIONSTORE s s | s
    SDIFFSTORE k s | s; SINTERCARD 2 s s | LIMIT i
    ZADD z f m | f m; ZADD z f m f m f m; ZADD z o f m; ZADD z o o f m | f m; ZINCRBY z f m; ZREM z m | m; ZSCORE z m
    ZMSCORE z m m; ZCARD z; ZPOPMIN z | i; ZPOPMAX z | i; ZSCAN z 0 | MATCH g; ZREMRANGEBYRANK z i i
    ZRANGE z i i | REV | WITHSCORES | LIMIT i i; ZREVRANGE z i i | WITHSCORES; ZRANGESTORE z z i i | REV | WITHSCORES
    ZMPOP 2 z z MIN | COUNT i; ZMPOP 1 z MAX | COUNT i
    LPUSH q m | m; RPUSH q m m m | m; LPUSHX q m; RPUSHX q m | m; LPOP q | i; RPOP q | i; LLEN q; LINDEX q i; LSET q i m
    LRANGE q i i; LRANGE q 0 -1; LPOS q m | RANK i | COUNT i | MAXLEN i; LINSERT q BEFORE m m; LINSERT q AFTER m m
    LREM q i m; LTRIM q i i; LMOVE q q u u; RPOPLPUSH q q; LMPOP 2 q q u | COUNT i
    XLEN e; XRANGE e y y | COUNT i; XREVRANGE e y y | COUNT i; XRANGE e - +; XDEL e j | j; XTRIM e MAXLEN i
    XTRIM e MINID j; XREAD STREAMS e j; XREAD COUNT i STREAMS e e j j
    ZDIFF 2 z z | WITHSCORES; ZDIFFSTORE k 2 z s; ZINTERCARD 2 z s | LIMIT i; PING | v; ECHO v; DBSIZE; KEYS g
";

/// These stay as they are. With other arguments, they would be random, or differ on purpose.
const EXACT_TEMPLATES: &str = "
    APPEND k x; SETRANGE k i x; INCRBYFLOAT decimal r; HINCRBYFLOAT decimals m r; GET decimal; HGETALL decimals
    SPOP s a; SRANDMEMBER s a; HRANDFIELD h a; ZRANDMEMBER z a; ZRANK z m; ZREVRANK z m; MOVE k d; SELECT d; SELECT 0
    ZCOUNT z b b; ZRANGEBYSCORE z b b | WITHSCORES | LIMIT i i; ZREVRANGEBYSCORE z b b | WITHSCORES | LIMIT i i
    ZRANGE z b b BYSCORE | REV | WITHSCORES | LIMIT i i; ZREMRANGEBYSCORE z b b; ZRANGESTORE k z b b BYSCORE | LIMIT i i
    ZUNION 2 z z | WITHSCORES | WEIGHTS w w | AGGREGATE MIN; ZINTER 2 z s | WITHSCORES | AGGREGATE MAX | AGGREGATE x
    ZUNIONSTORE z 2 z s | WEIGHTS w w | WITHSCORES; ZINTERSTORE k 2 z z | WEIGHTS w w | AGGREGATE SUM
    ZADD names 0 m 0 m 0 m; ZRANGEBYLEX names l l | LIMIT i i; ZREVRANGEBYLEX names l l; ZLEXCOUNT names l l
    ZRANGE names l l BYLEX | REV | LIMIT i i | WITHSCORES; ZREMRANGEBYLEX names l l
    XADD e J m v | m v; XADD e J m v; XADD e NOMKSTREAM J m v; XADD e MAXLEN i J m v; XADD e MINID = j J m v
    BLPOP q q 0.001; BRPOP q 0.001; BLMOVE q q u u 0.001; BRPOPLPUSH q q 0.001; BLMPOP 0.001 2 q q u | COUNT i
    BZPOPMIN z z 0.001; BZPOPMAX z 0.001; BZMPOP 0.001 2 z z MAX | COUNT i; XREAD BLOCK 1 STREAMS e j
    CLIENT SETNAME m; CLIENT GETNAME; EVALSHA ffffffffffffffffffffffffffffffffffffffff 1 k; NOTHING k
    PUBSUB NUMSUB | m | m; PUBSUB CHANNELS | g; PUBSUB NUMPAT
";

const SUBSCRIBER_TEMPLATES: &str = "
    SUBSCRIBE c | c; PSUBSCRIBE g | g; UNSUBSCRIBE | c; UNSUBSCRIBE; PUNSUBSCRIBE | g; PUNSUBSCRIBE; SUBSCRIBE; PING | v
    GET k; PUBLISH c v; PUBLISH c v; PUBLISH c v; PUBLISH c v; PUBLISH c; PUBSUB NUMSUB | c | c; PUBSUB CHANNELS | g
    PUBSUB NUMPAT
";

const ODD: [&str; 12] = [
    "",
    "x",
    "-1",
    "0",
    "1.5",
    "1_000",
    "1e30",
    "inf",
    "nan",
    "NX",
    "9223372036854775808",
    "-9223372036854775808",
];

/// All keys that a script has to declare.
const KEYS: [&str; 15] =
    ["k1", "k2", "h1", "h2", "s1", "s2", "z1", "z2", "q1", "q2", "e1", "e2", "decimal", "decimals", "names"];

/// What a letter stands for.
fn words(letter: &str) -> &'static [&'static str] {
    match letter {
        // Keys that mostly have strings, hashes, sets, sorted sets, lists or streams.
        "k" => &["k1", "k1", "k1", "k1", "k2", "k2", "k2", "k2", "h2", "s2", "z2", "q2", "e2"],
        "h" => &["h1", "h1", "h1", "h2", "h2", "k2"],
        "s" => &["s1", "s1", "s1", "s2", "s2", "s2", "k2"],
        "z" => &["z1", "z1", "z1", "z2", "z2", "z2", "s2"],
        "q" => &["q1", "q1", "q1", "q1", "q2", "q2", "q2", "k2"],
        "e" => &["e1", "e1", "e1", "e1", "e2", "e2", "e2", "k2"],
        // Ends of lists. Ids of entries, those for new ones, and limits of ranges.
        "u" => &["LEFT", "RIGHT"],
        "j" => &["0", "1-1", "2", "2-1", "5-3", "9-0"],
        "J" => &["0-0", "1-1", "2", "2-*", "5-3", "5-*", "9-*", "9-*"],
        "y" => &["-", "+", "-", "+", "2", "(2", "5-3", "(5-3", "9", "x"],
        "v" => &["1", "25", "-3", "text", "", "9223372036854775807", "two words", "ä\r\n"],
        "m" => &["a", "b", "ab", "c", "1", "10", "2", ""],
        // Channels. In Redis, `*` doesn't match an empty one.
        "c" => &["a", "b", "ab", "c", "1", "k1"],
        "g" => &["*", "a*", "?", "[a-c]*", "[^k]?", "*1", "\\a", "[b"],
        "d" => &["0", "0", "1", "15"],
        // Positions, amounts, and counts that take nothing or all.
        "i" => &["0", "0", "1", "2", "5", "-1", "-1", "-2", "-9"],
        "n" => &["1", "-7", "40", "9223372036854775807", "007", "+1", " 1", "-0"],
        "r" => &["0.5", "-1.25", "1e3", "3", "+2", ".5", "inf", "1_000", " 1", ""],
        "a" => &["0", "100", "x"],
        // Scores, weights, limits of scores and of names, and options of ZADD.
        "f" => &["0", "1", "1", "2", "-1.5", "0.1", "1e20", "+inf", "-inf"],
        "w" => &["1", "2", "-0.5", "x"],
        "b" => &["-inf", "-inf", "+inf", "+inf", "0", "1", "(1", "2", "(2", "(-inf", "x"],
        "l" => &["-", "-", "+", "+", "[a", "(a", "[b", "(c", "[", "a"],
        "o" => &["NX", "XX", "GT", "LT", "CH", "INCR"],
        _ => &[],
    }
}

/// Absolute times are later than this, in seconds since 1970. Times to live end before it.
pub(super) const ABSOLUTE_FROM: i64 = 4_000_000_000;

pub(super) struct Generator {
    random: StdRng,
    /// Each with whether it stays as it is.
    templates: Vec<(&'static str, bool)>,
}

impl Generator {
    pub(super) fn new(seed: u64) -> Self {
        let split = |(text, is_exact): (&'static str, bool)| {
            text.trim().split([';', '\n']).map(move |it| (it, is_exact))
        };
        let templates = [(TEMPLATES, false), (EXACT_TEMPLATES, true)].into_iter().flat_map(split).collect();
        Generator { random: StdRng::seed_from_u64(seed), templates }
    }

    /// A command of a client that subscribes and publishes.
    pub(super) fn of_subscriber(&mut self) -> Command {
        let template = SUBSCRIBER_TEMPLATES.trim().split([';', '\n']).choose(&mut self.random).unwrap();
        self.filled(template)
    }

    /// One command, or a few between `MULTI` and its end.
    pub(super) fn step(&mut self) -> Vec<Command> {
        if !self.random.random_ratio(1, 20) {
            return vec![self.command()];
        }
        let end = if self.random.random_ratio(1, 5) { "DISCARD" } else { "EXEC" };
        let inside: Vec<_> = (0..self.random.random_range(0..6)).map(|_| self.command()).collect();
        [vec![vec!["MULTI".into()]], without_queries_between_writes(inside), vec![vec![end.into()]]].concat()
    }

    fn filled(&mut self, template: &str) -> Command {
        let parts: Vec<_> = template.split('|').collect();
        let options: Vec<_> =
            (0..self.random.random_range(0..4)).filter_map(|_| parts[1..].choose(&mut self.random)).collect();
        let letters = std::iter::once(&parts[0]).chain(options).flat_map(|part| part.split_whitespace());
        letters.map(|letter| self.word(letter)).collect()
    }

    fn command(&mut self) -> Command {
        let (template, is_exact) = *self.templates.choose(&mut self.random).unwrap();
        let mut command = self.filled(template);
        let (odd, at) =
            (ODD.choose(&mut self.random).unwrap().to_string(), self.random.random_range(0..command.len()));
        let has_keys_only = command.get(1).is_some_and(|key| KEYS.contains(&&**key))
            && !["MOVE", "COPY"].contains(&&*command[0])
            && Spec::named(command[0].as_bytes()).is_none_or(|spec| spec.blocks.is_none());
        match self.random.random_range(0..40) {
            0 | 1 if has_keys_only && command[0] != "NOTHING" => {
                let script = ["EVAL", "return redis.call(unpack(ARGV))", &KEYS.len().to_string()];
                command.splice(..0, script.into_iter().chain(KEYS).map(str::to_owned));
            }
            _ if is_exact => {}
            2..=6 if at > 0 => command[at] = odd,
            7 => command.push(odd),
            8 if command.len() > 1 => drop(command.pop()),
            _ => {}
        }
        command
    }

    fn word(&mut self, letter: &str) -> String {
        // No value expires during a test, and no two times are close to each other.
        let seconds = self.random.random_range(100_000..1_000_000_000_i64);
        match letter {
            "t" => seconds.to_string(),
            "p" => (seconds * 1_000).to_string(),
            "T" => (ABSOLUTE_FROM + seconds / 2).to_string(),
            "P" => ((ABSOLUTE_FROM + seconds / 2) * 1_000 + seconds % 1_000).to_string(),
            _ => words(letter).choose(&mut self.random).unwrap_or(&letter).to_string(),
        }
    }
}

/// Leaves out the commands for which thrifty may refuse a `MULTI`.
fn without_queries_between_writes(commands: Vec<Command>) -> Vec<Command> {
    let writes_keys = |spec: &Spec| spec.access == Access::Writes && matches!(spec.runs, Runs::OnKeys(_));
    let writes = |command: &Command| Spec::named(command[0].as_bytes()).is_some_and(writes_keys);
    let may_write = |command: &Command| ["EVAL", "EVALSHA"].contains(&&*command[0]) || writes(command);
    let first = commands.iter().position(may_write).unwrap_or(0);
    let last = commands.iter().rposition(may_write).unwrap_or(0);
    let is_kept = |(at, command): &(usize, Command)| {
        !(first..last).contains(at) || !["DBSIZE", "KEYS"].contains(&command[0].as_str())
    };
    commands.into_iter().enumerate().filter(is_kept).map(|(_, command)| command).collect()
}

/// Whether it continues the scan of a collection. Each server has cursors of its own.
pub(super) fn continues_scan(command: &[String]) -> bool {
    let [name, _key, cursor, ..] = unwrapped(command) else { return false };
    name.ends_with("SCAN") && cursor.parse::<i128>().is_ok_and(|cursor| cursor != 0)
}

/// The command that a script calls, or else the command itself.
pub(super) fn unwrapped(command: &[String]) -> &[String] {
    if command[0] == "EVAL" { &command[3 + KEYS.len()..] } else { command }
}
