//! `INFO` and `CONFIG GET`: what tools and monitors of Redis ask about a server.
//!
//! The section `keyspace` is about the ring, and the others are about this node. A number that thrifty doesn't have is
//! left out.
//!
//! Many clients send `INFO` whenever they connect, so counting the keys must not cost much. A count ends after
//! [`COUNTING`], and is reused for a while. MD5 spreads keys evenly, so a part of the ring gives a good estimate.

use super::Client;
use super::listing::MAX_PATTERN_BYTES;
use crate::core::coordinator::SLOW;
use crate::core::record::database::{Database, OTHER_DATABASES};
use crate::core::redis::pattern::Pattern;
use crate::core::redis::reply::Reply;
use crate::core::ring::token::Segment;
use crate::location::access::Access;
use crate::store::Store;
use crate::store::traffic::MOST_SLOW;
use bytes::Bytes;
use futures_util::StreamExt;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};

/// The version of Redis whose commands these are. Some clients only work with a recent one.
pub(super) const LIKE_REDIS: &str = "7.2.0";

/// The longest time for which keys are counted.
const COUNTING: Duration = Duration::from_secs(1);

/// A count is reused for this multiple of the time that it took.
const REUSED: u32 = 10;

/// A part of the ring gives no estimate if it has fewer keys than this.
const LEAST_SAMPLE: f64 = 1_000.0;

/// What a node counts for `INFO`.
pub(super) struct Statistics {
    started: Instant,
    pub(super) opened: AtomicU64,
    pub(super) commands: AtomicU64,
    /// The last count, and until when it is reused.
    keys: Mutex<(Keyspace, Instant)>,
}

impl Default for Statistics {
    fn default() -> Self {
        let (started, [opened, commands]) = (Instant::now(), Default::default());
        Statistics { started, opened, commands, keys: Mutex::new((Keyspace::new(), started)) }
    }
}

/// The databases that have keys.
type Keyspace = BTreeMap<Database, Keys>;

#[derive(Clone, Copy, Default)]
struct Keys {
    count: f64,
    expiring: f64,
    /// The sum of their times to live.
    left_ms: f64,
}

/// The sections that a client asks for.
#[derive(Clone, Debug)]
pub(super) struct Info(Vec<Bytes>);

impl Info {
    pub(super) fn new(sections: &[Bytes]) -> Self {
        Info(sections.to_vec())
    }

    pub(super) fn has(&self, section: &str) -> bool {
        let names_it = |asked: &Bytes| {
            [section, "all", "default", "everything"]
                .iter()
                .any(|it| asked.eq_ignore_ascii_case(it.as_bytes()))
        };
        self.0.is_empty() || self.0.iter().any(names_it)
    }

    /// The reply, with the keys of the databases that the user may read.
    pub(super) async fn with_keys(&self, client: &Client, access: &Access) -> Reply {
        let mut last = client.memory.statistics.keys.lock().await;
        let began = Instant::now();
        if began >= last.1 {
            let counted = |prefix| count(&client.store, prefix, began + COUNTING);
            let (mut all, mut others) = tokio::join!(counted(""), counted(OTHER_DATABASES));
            // Keys with that prefix but without a database's number must not replace the count of database 0.
            others.remove(&Database::default());
            all.append(&mut others);
            *last = (all, Instant::now() + began.elapsed() * REUSED);
        }
        let line = |(database, Keys { count, expiring, left_ms }): (&Database, &Keys)| {
            let average_ms = left_ms / expiring.max(1.0);
            format!("db{database}:keys={count:.0},expires={expiring:.0},avg_ttl={average_ms:.0}")
        };
        let readable = last.0.iter().filter(|(database, _)| access.may_read(database.prefix().as_bytes()));
        self.reply(client, Some(readable.map(line).collect()))
    }

    /// The reply, with these lines about keys.
    pub(super) fn reply(&self, client: &Client, keyspace: Option<Vec<String>>) -> Reply {
        let (location, counted) = (client.store.ring.location(), &client.memory.statistics);
        let [opened, commands] = [&counted.opened, &counted.commands].map(|it| it.load(Ordering::Relaxed));
        let uptime = counted.started.elapsed().as_secs();
        let server = vec![
            format!("redis_version:{LIKE_REDIS}"),
            "redis_mode:standalone".into(),
            format!("thrifty_version:{}", env!("CARGO_PKG_VERSION")),
            format!("arch_bits:{}", usize::BITS),
            format!("process_id:{}", std::process::id()),
            format!("uptime_in_seconds:{uptime}"),
            format!("uptime_in_days:{}", uptime / 86_400),
        ];
        let clients =
            vec![format!("connected_clients:{}", client.memory.clients.count()), "blocked_clients:0".into()];
        let used = resident_bytes().into_iter().flat_map(|bytes| {
            let human = format!("used_memory_human:{:.2}M", bytes as f64 / f64::from(1 << 20));
            [format!("used_memory:{bytes}"), human, format!("used_memory_rss:{bytes}")]
        });
        let memory = used.chain(["maxmemory:0".into(), "maxmemory_policy:noeviction".into()]).collect();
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
        let sections = [
            ("Server", server),
            ("Clients", clients),
            ("Memory", memory),
            ("Persistence", persistence),
            ("Stats", stats),
            ("Replication", vec!["role:master".into(), "connected_slaves:0".into()]),
            ("Cluster", vec!["cluster_enabled:0".into()]),
        ];
        let sections = sections.into_iter().chain(keyspace.map(|lines| ("Keyspace", lines)));
        let text = |(name, lines): (&str, Vec<String>)| {
            lines.iter().fold(format!("# {name}\r\n"), |text, line| text + line + "\r\n")
        };
        Reply::text(sections.filter(|(name, _)| self.has(name)).map(text).collect::<Vec<_>>().join("\r\n"))
    }
}

/// Counts the keys with a prefix. If the ring is too large for the time, or has no quorum, this is an estimate or empty.
async fn count(store: &Store, prefix: &'static str, deadline: Instant) -> Keyspace {
    let Ok(layout) = store.ring.layout() else { return Keyspace::new() };
    let (mut all, mut last_segment, now_ms) =
        (Keyspace::new(), Segment(0), store.ring.location().ring_time().now_ms);
    let counting = async {
        let mut parts = store
            .requests
            .scan_keys(prefix.into(), Segment(0), u64::MAX, deadline, &Access::FULL)
            .await
            .ok()?;
        while let Some(part) = parts.next().await {
            for (key, record) in part.ok()?.items {
                let keys = all.entry(Database::of(&key).0).or_default();
                keys.count += 1.0;
                keys.expiring += f64::from(record.expires_at_ms.is_some());
                keys.left_ms += record.expires_at_ms.map_or(0, |at_ms| at_ms.saturating_sub(now_ms)) as f64;
                last_segment = layout.segment(&key);
            }
        }
        Some(())
    };
    if timeout_at(deadline, counting).await != Ok(Some(())) {
        // On average, half of the last segment was read.
        let factor = layout.segments.get() as f64 / (f64::from(last_segment.0) + 0.5);
        all.retain(|_, keys| keys.count >= LEAST_SAMPLE);
        for Keys { count, expiring, left_ms } in all.values_mut() {
            [count, expiring, left_ms].into_iter().for_each(|number| *number *= factor);
        }
    }
    all
}

/// The memory that this process uses. Only Linux tells it this way.
fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    Some(line.trim().strip_suffix(" kB")?.parse::<u64>().ok()? << 10)
}

/// The reply to `CONFIG GET`, with the settings for which clients ask when they start.
pub(super) fn settings(names: &[Bytes]) -> Result<Reply, String> {
    let pattern = |name: &Bytes| Pattern::new(name.to_ascii_lowercase().into(), MAX_PATTERN_BYTES);
    let patterns = names.iter().map(pattern).collect::<Result<Vec<_>, _>>()?;
    let known = [
        ("appendonly", "yes"),
        ("databases", &Database::COUNT.to_string()),
        ("maxmemory", "0"),
        ("maxmemory-policy", "noeviction"),
        ("save", ""),
        ("slowlog-log-slower-than", &SLOW.as_micros().to_string()),
        ("slowlog-max-len", &MOST_SLOW.to_string()),
    ];
    let wanted = known.into_iter().filter(|(name, _)| patterns.iter().any(|it| it.matches(name.as_bytes())));
    Ok(Reply::Map(wanted.map(|(name, value)| (Reply::text(name), Reply::text(value))).collect()))
}
