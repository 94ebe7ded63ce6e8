//! `INFO` and `CONFIG GET`: what tools and monitors of Redis ask about a server.
//!
//! The section `keyspace` is about the ring, and the others are about this node. A number that thrifty doesn't have is
//! left out.

use super::keyspace::{KeyCounter, Keys};
use super::{Client, sentinel};
use crate::core::coordinator::SLOW;
use crate::core::record::database::Database;
use crate::location::access::Access;
use crate::wire::MOST_SLOW;
use std::sync::atomic::{AtomicU64, Ordering};
use thrifty_redis::commands::{Info, LIKE_REDIS};
use thrifty_redis::error::{Code, Error};
use thrifty_redis::pubsub::keyspace;
use thrifty_redis::reply::Reply;
use tokio::time::Instant;

const NOT_COUNTED: Error = Error::fixed(
    Code::TryAgain,
    "the keys were not counted within a second, because too few owners are up or the \
    ring is busy: try again, or use DBSIZE",
);

/// What a node counts for `INFO`.
pub(super) struct Statistics {
    started: Instant,
    pub(super) opened: AtomicU64,
    pub(super) commands: AtomicU64,
    keys: KeyCounter,
}

impl Default for Statistics {
    fn default() -> Self {
        let (started, [opened, commands]) = (Instant::now(), Default::default());
        Statistics { started, opened, commands, keys: KeyCounter::default() }
    }
}

/// The reply, with the keys of the databases that the user may read. An empty section would say that there are
/// none. So if they are not known, the section is left out, and a client that has named it gets an error.
pub(super) async fn reply_with_keys(info: &Info, client: &Client, access: &Access) -> Reply {
    let all = client.memory.statistics.keys.keys(&client.store, !info.is_plain()).await;
    let Some(all) = all else {
        let is_named = info.names("keyspace");
        return if is_named { Reply::Error(NOT_COUNTED) } else { reply(info, client, None) };
    };
    let line = |(database, Keys { count, expiring, left_ms }): (&Database, &Keys)| {
        let average_ms = left_ms / expiring.max(1.0);
        format!("db{database}:keys={count:.0},expires={expiring:.0},avg_ttl={average_ms:.0}")
    };
    let readable = all.iter().filter(|(database, _)| access.may_read(database.prefix().as_bytes()));
    reply(info, client, Some(readable.map(line).collect()))
}

/// The reply, with these lines about keys.
pub(super) fn reply(info: &Info, client: &Client, keyspace: Option<Vec<String>>) -> Reply {
    let (location, counted) = (client.store.ring.location(), &client.memory.statistics);
    let [opened, commands] = [&counted.opened, &counted.commands].map(|it| it.load(Ordering::Relaxed));
    let uptime = counted.started.elapsed().as_secs();
    let server = vec![
        format!("redis_version:{LIKE_REDIS}"),
        format!("redis_mode:{}", if client.is_at_sentinel_port { "sentinel" } else { "standalone" }),
        format!("thrifty_version:{}", env!("CARGO_PKG_VERSION")),
        format!("arch_bits:{}", usize::BITS),
        format!("process_id:{}", std::process::id()),
        format!("uptime_in_seconds:{uptime}"),
        format!("uptime_in_days:{}", uptime / 86_400),
    ];
    let clients = vec![
        format!("connected_clients:{}", client.memory.clients.count()),
        format!("blocked_clients:{}", client.memory.queues.count()),
    ];
    let used = resident_bytes().into_iter().flat_map(|bytes| {
        let human = format!("used_memory_human:{:.2}M", bytes as f64 / f64::from(1 << 20));
        [format!("used_memory:{bytes}"), human, format!("used_memory_rss:{bytes}")]
    });
    let limit = max_memory(client).map(|bytes| format!("maxmemory:{bytes}"));
    let memory = used.chain(limit).chain(["maxmemory_policy:noeviction".into()]).collect();
    let persistence = vec![
        format!("loading:{}", u8::from(location.layout().is_none())),
        "rdb_bgsave_in_progress:0".into(),
        "aof_rewrite_in_progress:0".into(),
    ];
    let stats = vec![
        format!("total_connections_received:{opened}"),
        format!("total_commands_processed:{commands}"),
        "evicted_keys:0".into(),
    ];
    if client.is_at_sentinel_port {
        let masters = vec![format!("sentinel_masters:{}", sentinel::listed_names(client).len())];
        return chosen(
            info,
            [("Server", server), ("Clients", clients), ("Stats", stats), ("Sentinel", masters)],
        );
    }
    let sections = [
        ("Server", server),
        ("Clients", clients),
        ("Memory", memory),
        ("Persistence", persistence),
        ("Stats", stats),
        ("Replication", vec!["role:master".into(), "connected_slaves:0".into()]),
        ("Cluster", vec!["cluster_enabled:0".into()]),
    ];
    chosen(info, sections.into_iter().chain(keyspace.map(|lines| ("Keyspace", lines))))
}

/// The reply with those of these sections that the client has asked for.
fn chosen(info: &Info, sections: impl IntoIterator<Item = (&'static str, Vec<String>)>) -> Reply {
    let text = |(name, lines): (&str, Vec<String>)| {
        lines.iter().fold(format!("# {name}\r\n"), |text, line| text + line + "\r\n")
    };
    Reply::text(
        sections.into_iter().filter(|(name, _)| info.has(name)).map(text).collect::<Vec<_>>().join("\r\n"),
    )
}

/// The memory that this process uses. Only Linux tells it this way.
fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    Some(line.trim().strip_suffix(" kB")?.parse::<u64>().ok()? << 10)
}

/// The setting `maxmemory`. A node on disk has no limit. That of a node in memory counts only its keys and values, so
/// it is left out: monitors would compare it with `used_memory`.
fn max_memory(client: &Client) -> Option<&'static str> {
    let location = client.store.ring.location();
    location.layout()?.member(location.me())?.durable.then_some("0")
}

/// The setting `appendonly`: whether each acknowledged write is on a disk.
fn append_only(client: &Client) -> Option<&'static str> {
    let layout = client.store.ring.location().layout()?;
    Some(if layout.members.iter().all(|member| member.durable) { "yes" } else { "no" })
}

/// The settings for which clients ask when they start, with their values.
pub(super) fn settings(client: &Client) -> Vec<(&'static str, String)> {
    let databases = Database::COUNT.to_string();
    let slower_than = SLOW.as_micros().to_string();
    let most_slow = MOST_SLOW.to_string();
    let all = [
        ("appendonly", append_only(client)),
        ("databases", Some(databases.as_str())),
        ("maxmemory", max_memory(client)),
        ("maxmemory-policy", Some("noeviction")),
        ("notify-keyspace-events", Some(keyspace::SETTING)),
        ("save", Some("")),
        ("slowlog-log-slower-than", Some(slower_than.as_str())),
        ("slowlog-max-len", Some(most_slow.as_str())),
    ];
    all.into_iter().filter_map(|(name, value)| Some((name, value?.to_owned()))).collect()
}
