//! A running Redis or Valkey. The import only reads, and never asks for much more of a key than the ring can store.

use super::{add, wrong};
use crate::cli::{Exit, Failure};
use crate::core::record::MAX_VALUE_BYTES;
use crate::core::record::structure::{Entry, Kind, Structure};
use crate::text::now_ms;
use crate::tools::storectl::data::import::chunks::Chunks;
use crate::tools::storectl::data::line::Line;
use bytes::Bytes;
use redis::{Cmd, Connection, ErrorKind, RedisError, RedisResult, Value, cmd, from_redis_value, pipe};
use std::collections::HashSet;
use std::time::Duration;

/// How long the server may take to accept the connection, or to send the next bytes.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The keys that are read in one round trip. Each may bring a megabyte.
const KEYS: usize = 128;

/// The entries of a structure that are read at once.
const ENTRIES: usize = 1000;

/// What `PTTL` says of a key that doesn't exist.
const MISSING: i64 = -2;

const TOO_LARGE: &str = "it has more than 1 MiB";

const INVALID: &str = "--from needs a URL like redis://HOST:PORT, or redis://USER:PASSWORD@HOST:PORT/DATABASE. In a \
                       password, write %2F for /, %3F for ?, %23 for # and %25 for %";

const CLUSTER: &str =
    "this server is a part of a cluster, and has only some of its keys: import from each other master, too";

/// What a key has, if the ring can store it: the value and the content type.
type Content = Result<(Bytes, &'static str), String>;

impl From<RedisError> for Failure {
    fn from(error: RedisError) -> Self {
        let text = error.to_string();
        let told = error.clone().into_server_errors().and_then(|all| Some(all.first()?.1.clone()));
        let (exit, why) = match (error.kind(), told) {
            (ErrorKind::AuthenticationFailed, _) => (Exit::Usage, "it refuses this user or password".into()),
            (_, Some(told)) => {
                let (code, details) = (told.code(), told.details().unwrap_or_default());
                let advice = if code == "NOAUTH" { " Write redis://USER:PASSWORD@HOST" } else { "" };
                let exit = if ["NOAUTH", "NOPERM"].contains(&code) { Exit::Usage } else { Exit::Unavailable };
                (exit, format!("it answers \"{code} {details}\".{advice}"))
            }
            (ErrorKind::Parse, _) => (Exit::Usage, "this port is not that of a Redis".into()),
            _ if error.is_timeout() => {
                (Exit::Unavailable, "it doesn't answer. Only with TLS is it rediss://".into())
            }
            _ if text.contains("certificate") => {
                (Exit::Usage, format!("{text}. $SSL_CERT_FILE can name its authority"))
            }
            _ => (Exit::Unavailable, text),
        };
        Failure::new(exit, format!("can't read from Redis: {}", why.trim_end_matches('.')))
    }
}

/// Reads all databases, or the one that the URL names.
pub(super) fn read(url: &str, chunks: &mut Chunks) -> Result<(), Failure> {
    // Other programs take a database from the query, which this library would ignore.
    let client = redis::Client::open(url).ok().filter(|_| !url.contains("?db=") && !url.contains("&db="));
    let client = client.ok_or_else(|| wrong(INVALID))?;
    let mut server = client.get_connection_with_timeout(TIMEOUT)?;
    server.set_read_timeout(Some(TIMEOUT))?;
    let first = client.get_connection_info().redis_settings().db().unsigned_abs();
    let names_one = first > 0 || url.split(['?', '#']).next().is_some_and(|url| url.ends_with("/0"));
    read_database(&mut server, first, chunks)?;
    for database in (1..).take_while(|_| !names_one) {
        match cmd("SELECT").arg(database).exec(&mut server) {
            Err(error) if error.code() == Some("ERR") => break,
            selected => selected?,
        }
        read_database(&mut server, database, chunks)?;
    }
    // Some users may not ask for this.
    match cmd("INFO").arg("cluster").query::<String>(&mut server) {
        Ok(info) if info.contains("cluster_enabled:1") => Err(Failure::new(Exit::Conflict, CLUSTER)),
        _ => Ok(()),
    }
}

fn read_database(server: &mut Connection, database: u64, chunks: &mut Chunks) -> Result<(), Failure> {
    let mut cursor = 0;
    loop {
        let keys: Vec<Vec<u8>>;
        (cursor, keys) = cmd("SCAN").arg(cursor).arg("COUNT").arg(KEYS).query::<(u64, _)>(server)?;
        keys.chunks(KEYS).try_for_each(|keys| read_keys(server, database, keys, chunks))?;
        if cursor == 0 {
            return Ok(());
        }
    }
}

fn read_keys(
    server: &mut Connection,
    database: u64,
    keys: &[Vec<u8>],
    chunks: &mut Chunks,
) -> Result<(), Failure> {
    let (mut types, mut reads) = (pipe(), pipe());
    keys.iter().for_each(|key| _ = types.cmd("TYPE").arg(key));
    let types: Vec<String> = types.query(server)?;
    for (key, type_name) in keys.iter().zip(&types) {
        reads.add_command(part(key, type_name, 0)).pttl(key);
    }
    // A value rather ends too early than too late.
    let began_ms = now_ms();
    let replies: Vec<(Value, i64)> = reads.query(server)?;
    for ((key, type_name), (first, left_ms)) in keys.iter().zip(&types).zip(replies) {
        // It may have been deleted, or have expired, since it was listed.
        let Some(content) = content(server, key, type_name, first)?.filter(|_| left_ms != MISSING) else {
            continue;
        };
        let expires_at_ms = u64::try_from(left_ms).ok().map(|left_ms| began_ms.saturating_add(left_ms));
        let line = content.and_then(|(value, kind)| Line::new(database, key.clone().into(), value, kind));
        let line = line.map(|line| Line { expires_at_ms, ..line });
        add(chunks, (database, key), line)?;
    }
    Ok(())
}

/// The command that reads a key of this type, from a cursor on. For other types it reads nothing of use.
fn part(key: &[u8], type_name: &str, cursor: u64) -> Cmd {
    let scan = |name| cmd(name).arg(key).arg(cursor).arg("COUNT").arg(ENTRIES).clone();
    match type_name {
        "string" => cmd("GETRANGE").arg(key).arg(0).arg(MAX_VALUE_BYTES).clone(),
        "hash" => scan("HSCAN"),
        "set" => scan("SSCAN"),
        "zset" => scan("ZSCAN"),
        _ => cmd("EXISTS").arg(key).clone(),
    }
}

/// The content of a key, given the reply to its first [`part`]; `None` if it is gone.
fn content(
    server: &mut Connection,
    key: &[u8],
    type_name: &str,
    first: Value,
) -> RedisResult<Option<Content>> {
    if let Some(kind) = Kind::ALL.into_iter().find(|kind| kind.name() == type_name) {
        return structure(server, key, kind, from_redis_value(first)?);
    }
    Ok(match type_name {
        "none" => None,
        "string" => match from_redis_value::<Vec<u8>>(first)? {
            value if value.len() > MAX_VALUE_BYTES => Some(Err(TOO_LARGE.into())),
            // `GETRANGE` doesn't tell an empty value from a missing one.
            value if value.is_empty() => {
                cmd("GET").arg(key).query::<Option<Vec<u8>>>(server)?.map(|value| Ok((value.into(), "")))
            }
            value => Some(Ok((value.into(), ""))),
        },
        other => Some(Err(format!("thrifty has no type {other:.64?}"))),
    })
}

/// Reads the rest of a structure. A scan may return an entry twice.
fn structure(
    server: &mut Connection,
    key: &[u8],
    kind: Kind,
    (mut cursor, mut texts): (u64, Vec<Vec<u8>>),
) -> RedisResult<Option<Content>> {
    while cursor != 0 {
        // The text of a score is at most three times as long as its stored form.
        if texts.iter().map(Vec::len).sum::<usize>() > 3 * MAX_VALUE_BYTES {
            return Ok(Some(Err(TOO_LARGE.into())));
        }
        let more: Vec<Vec<u8>>;
        (cursor, more) = part(key, kind.name(), cursor).query(server)?;
        texts.extend(more);
    }
    let mut names = HashSet::new();
    let entries = texts.chunks_exact(if kind == Kind::Set { 1 } else { 2 }).filter(|it| names.insert(&it[0]));
    let entries = entries.map(|texts| {
        let named = Entry::named(&texts[0]);
        Some(match kind {
            Kind::Hash => Entry { value: &texts[1], ..named },
            Kind::Set => named,
            Kind::SortedSet => Entry { score: str::from_utf8(&texts[1]).ok()?.parse().ok()?, ..named },
        })
    });
    Ok(match entries.collect::<Option<Vec<_>>>() {
        None => Some(Err("a score is no number".into())),
        Some(entries) if entries.is_empty() => None,
        Some(entries) => Some(Ok((Structure { kind, entries }.encode(), kind.content_type()))),
    })
}
