//! The commands that ask about the server.

use super::{subcommand, unknown_subcommand};
use crate::commands::{Access, Context, Effect, InMulti, InScript, Keys, Query, Runs, Spec, wrong_number};
use crate::contents::Contents;
use crate::error::{Code, Error, Unsupported};
use crate::number::integer;
use crate::pattern::{MAX_PATTERN_BYTES, Pattern};
use crate::pubsub::keyspace;
use crate::reply::Reply;
use crate::script::Script;
use bytes::Bytes;
use thrifty_core::request::quorum::majority;

pub(in crate::commands) const COMMANDS: &[Spec] = &[
    Spec::at_once("command", -1, command).in_multi(InMulti::Queued(|_| Effect::Report)).at_sentinel(),
    Spec::at_once("config", -2, config),
    Spec::query("info", -1, |args| Ok(Query::Info(Info(args.texts()))))
        .in_multi(InMulti::Queued(|_| Effect::Report))
        .at_sentinel(),
    Spec::at_once("slowlog", -2, slowlog).in_multi(InMulti::Queued(|_| Effect::LongReport)),
    TIME,
    Spec::at_once("wait", 3, wait),
];

/// A node confirms the ring's time for a script that has this command's name.
pub(crate) const TIME: Spec = Spec::query("time", 1, |_| Ok(Query::Time))
    .in_multi(InMulti::Queued(|_| Effect::ReadsTime))
    .in_script(InScript::Instead(time_in_script));

/// The version of Redis whose commands these are. Some clients only work with a recent one.
pub const LIKE_REDIS: &str = "7.2.0";

/// The most names in `COMMAND INFO`, whose reply is a hundred times as large. Redis has fewer commands.
const MAX_NAMES: usize = 1000;

/// How many entries `SLOWLOG GET` returns if the client names no number.
const DEFAULT_SLOW_ENTRIES: usize = 10;

const SLOWLOG_HELP: [&str; 4] = [
    "SLOWLOG GET [count]: the newest slow requests of this node, or all with -1",
    "SLOWLOG LEN: their number",
    "SLOWLOG RESET: forgets them, and the failed ones",
    "`storectl slow` shows those of all nodes, and where their time has gone",
];

/// The sections that `INFO` asks for.
#[derive(Clone, Debug)]
pub struct Info(Vec<Bytes>);

impl Info {
    /// Whether the reply has this section.
    pub fn has(&self, section: &str) -> bool {
        self.is_plain() || [section, "all", "default", "everything"].into_iter().any(|name| self.names(name))
    }

    /// Whether the client has named this very section.
    pub fn names(&self, section: &str) -> bool {
        self.0.iter().any(|asked| asked.eq_ignore_ascii_case(section.as_bytes()))
    }

    /// Whether the client has named no section.
    pub fn is_plain(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether it concerns the ring. Otherwise the node has its reply at once.
    pub fn counts_keys(&self) -> bool {
        self.has("keyspace")
    }
}

fn command(_: &mut dyn Context, arguments: &[Bytes]) -> Result<Reply, Error> {
    if arguments.is_empty() {
        return Ok(describe_all());
    }
    let (subcommand, names) = subcommand(arguments);
    match &subcommand[..] {
        b"count" => Ok(Reply::count(Spec::all().count())),
        b"info" if names.is_empty() => Ok(describe_all()),
        b"info" if names.len() > MAX_NAMES => {
            Err(Error::new(Code::Err, format!("COMMAND INFO takes at most {MAX_NAMES} names")))
        }
        b"info" => {
            let entries = names.iter().map(|name| Spec::named(name).map_or(Reply::Null, describe));
            Ok(Reply::List(entries.collect()))
        }
        // `redis-cli` asks at each start, and then uses its own help. So this is no matter for `doctor`.
        b"docs" => Err(Error::fixed(
            Code::Err,
            "COMMAND DOCS is not supported: thrifty's manual has a page for Redis",
        )),
        other => Err(unknown_subcommand("command", other)),
    }
}

/// The commands for keys come first.
fn describe_all() -> Reply {
    let mut specs = Vec::from_iter(Spec::all());
    specs.sort_by_key(|spec| !matches!(spec.runs, Runs::OnKeys(_)));
    Reply::List(specs.into_iter().map(describe).collect())
}

/// An entry in the reply to `COMMAND`.
fn describe(spec: &Spec) -> Reply {
    let mut flags = Vec::new();
    match spec.access {
        Access::Reads => flags.push(Reply::Word("readonly".into())),
        Access::Writes => flags.push(Reply::Word("write".into())),
        Access::Unspecified => {}
    }
    if matches!(spec.keys, Keys::Counted | Keys::FirstAndCounted | Keys::Streams) {
        flags.push(Reply::Word("movablekeys".into()));
    }
    // A negative position counts from the end.
    let (first_key, last_key, step) = match spec.keys {
        Keys::None | Keys::Counted | Keys::Streams => (0, 0, 0),
        Keys::First | Keys::FirstAndCounted => (1, 1, 1),
        Keys::Second => (2, 2, 1),
        Keys::FirstTwo => (1, 2, 1),
        Keys::All => (1, -1, 1),
        Keys::AllButLast => (1, -2, 1),
        Keys::WithValues => (1, -1, 2),
    };
    Reply::List(vec![
        Reply::text(spec.name),
        Reply::Integer(spec.arity),
        Reply::List(flags),
        Reply::Integer(first_key),
        Reply::Integer(last_key),
        Reply::Integer(step),
        // Categories, tips, rules for keys, and subcommands.
        Reply::List(Vec::new()),
        Reply::List(Vec::new()),
        Reply::List(Vec::new()),
        Reply::List(Vec::new()),
    ])
}

fn config(context: &mut dyn Context, arguments: &[Bytes]) -> Result<Reply, Error> {
    let (subcommand, rest) = subcommand(arguments);
    match (&subcommand[..], rest) {
        (b"get", names) => matching_settings(context, names),
        (b"set", [setting, flags]) if setting.eq_ignore_ascii_case(b"notify-keyspace-events") => {
            keyspace::check_setting(flags).map(|()| Reply::OK)
        }
        _ => {
            Err(Error::fixed(Code::Err, "there are no settings to change here")
                .because(Unsupported::Subcommand))
        }
    }
}

fn matching_settings(context: &dyn Context, names: &[Bytes]) -> Result<Reply, Error> {
    let mut patterns = Vec::new();
    for name in names {
        patterns.push(Pattern::new(name.to_ascii_lowercase().into(), MAX_PATTERN_BYTES)?);
    }
    let mut matching = Vec::new();
    for (name, value) in context.settings() {
        if patterns.iter().any(|pattern| pattern.matches(name.as_bytes())) {
            matching.push((Reply::text(name), Reply::text(value)));
        }
    }
    Ok(Reply::Map(matching))
}

fn slowlog(context: &mut dyn Context, arguments: &[Bytes]) -> Result<Reply, Error> {
    let (subcommand, rest) = subcommand(arguments);
    match (&subcommand[..], rest) {
        (b"get", [] | [_]) => {
            let count = rest.first().map_or(Ok(DEFAULT_SLOW_ENTRIES), |count| slow_entries(count))?;
            let mut entries = context.slow_requests()?;
            entries.truncate(count);
            Ok(Reply::List(entries))
        }
        (b"len", []) => Ok(Reply::count(context.slow_requests()?.len())),
        (b"reset", []) => context.forget_slow_requests().map(|()| Reply::OK),
        (b"help", []) => Ok(Reply::List(SLOWLOG_HELP.map(|line| Reply::Word(line.into())).into())),
        _ => Err(Error::fixed(Code::Err, "unknown subcommand or wrong number of arguments for 'slowlog'")),
    }
}

/// Reads the argument of `SLOWLOG GET`, where -1 means all.
fn slow_entries(count: &[u8]) -> Result<usize, Error> {
    match str::from_utf8(count).ok().and_then(|count| count.parse::<i64>().ok()) {
        Some(count @ -1..) => Ok(usize::try_from(count).unwrap_or(usize::MAX)),
        _ => Err(Error::fixed(Code::Err, "count should be greater than or equal to -1")),
    }
}

fn time_in_script(_: &Script, contents: &mut Contents, arguments: &[Bytes]) -> Option<Result<Reply, Error>> {
    arguments.is_empty().then(|| Ok(Reply::time(contents.shown_time().clock_ms())))
}

/// Returns the number of owners besides the coordinator that have each acknowledged write.
fn wait(context: &mut dyn Context, arguments: &[Bytes]) -> Result<Reply, Error> {
    let [wanted, timeout_ms] = arguments else { return Err(wrong_number("wait")) };
    let wanted = integer(wanted)?;
    let timeout_ms = integer(timeout_ms)?;
    if timeout_ms < 0 {
        return Err(Error::fixed(Code::Err, "timeout is negative"));
    }
    let confirmed = majority(context.owners()).saturating_sub(1) as i64;
    // Without a timeout, Redis replies only on success. So callers need not look at the number.
    if timeout_ms == 0 && wanted > confirmed {
        let message = format!(
            "a write is acknowledged when a majority of its owners has it, so WAIT can confirm {confirmed} replicas \
             and not {wanted}: ask for fewer, or give a timeout and check the reply"
        );
        return Err(Error::new(Code::Err, message));
    }
    Ok(Reply::Integer(confirmed))
}
