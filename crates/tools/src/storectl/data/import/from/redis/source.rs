//! What a server says about itself, and whether it has all keys.

use super::connection::{Command, Connection};
use super::reply::Reply;
use super::unreadable;
use crate::cli::{Exit, Failure};
use std::collections::HashMap;
use thrifty_wire::text::excerpt;

const CLUSTER: &str =
    "this server is a part of a cluster, and has only some of its keys: import from each other master, too";

const UNKNOWN: &str = "keys may be missing: this server answers neither INFO nor HELLO as Redis does, so it may be a \
                       proxy, a replica or a part of a cluster. Allow INFO, or import from the Redis behind it";

const UNKNOWN_REPLICA: &str = "keys may be missing: this server is a replica, and doesn't say whether it is in sync. \
                               Allow INFO, or import from its master";

const NOT_IN_SYNC: &str = "this server is a replica that is not in sync, so its keys may be old or missing. Wait for \
                           it, or import from its master. If that is lost, send it REPLICAOF NO ONE";

const REPLACED: &str = "another server has answered at the end than at the start, so keys may be missing. Import \
                        from the Redis itself, not through a proxy";

/// The fields of `INFO`, such as `role`. A server that refuses `INFO` has `mode` and `role` in `HELLO`.
#[derive(Default)]
pub(super) struct Source {
    fields: HashMap<String, String>,
    /// Whether the server has listed the databases that have keys.
    has_keyspace: bool,
}

/// The keys of a database, by `INFO`.
pub(super) struct Keyspace {
    pub(super) keys: u64,
    /// How many of them have a time to live.
    pub(super) expiring: u64,
}

/// The counter of the writes since the last save. A master doesn't count the keys that expire.
pub(super) struct Writes<'a> {
    pub(super) count: u64,
    /// The time of that save, and from Redis 7 on its number.
    pub(super) last_save: (&'a str, Option<&'a str>),
}

impl Source {
    /// Asks the server what it is.
    pub(super) fn ask(server: &mut Connection) -> Result<Self, Failure> {
        let mut source = Source::info(server, None)?;
        // Users without `@dangerous` may not send `INFO`, but every user may send `HELLO`.
        if source.role().is_none()
            && let Some(Reply::List(hello)) = server.ask(Command::new(&[&"HELLO", &"2"]))?.if_offered()?
        {
            for pair in hello.chunks(2) {
                if let [Reply::Text(name), Reply::Text(value)] = pair {
                    source
                        .fields
                        .insert(String::from_utf8_lossy(name).into(), String::from_utf8_lossy(value).into());
                }
            }
        }
        Ok(source)
    }

    /// The keys of a database now; `None` if it has none, or if the server doesn't tell.
    pub(super) fn keyspace(server: &mut Connection, database: u64) -> Result<Option<Keyspace>, Failure> {
        Ok(Source::info(server, Some("keyspace"))?.keys_of(database))
    }

    /// Fails if the keys of this server should not be stored at all.
    pub(super) fn must_be_ready(&self) -> Result<(), Failure> {
        if self.mode() == "sentinel" {
            let why = "this server is a Sentinel, and has no keys: import from the master that it watches";
            return Err(unreadable(Exit::Usage, why));
        }
        match self.is_in_sync() {
            Some(false) => Err(unreadable(Exit::Unavailable, NOT_IN_SYNC)),
            _ => Ok(()),
        }
    }

    /// Fails if the server has lost its master during the import, or is another one. A cursor is only valid in the
    /// process that has returned it.
    pub(super) fn must_still_be(&self, before: &Source) -> Result<(), Failure> {
        match self.field("run_id").zip(before.field("run_id")) {
            Some((now, before)) if now != before => Err(unreadable(Exit::Unavailable, REPLACED)),
            _ => self.must_be_ready(),
        }
    }

    /// Fails unless the server is known to have all keys of its users.
    pub(super) fn must_have_all_keys(&self) -> Result<(), Failure> {
        let why = match (self.mode(), self.role()) {
            ("cluster", _) => CLUSTER.into(),
            (_, None) => UNKNOWN.into(),
            ("standalone", Some("master")) => return Ok(()),
            ("standalone", _) if self.is_in_sync() == Some(true) => return Ok(()),
            ("standalone", _) => UNKNOWN_REPLICA.into(),
            (mode, _) => format!(
                "keys may be missing: this server has the mode \"{}\", which Redis doesn't have. Import from the \
                 Redis behind it",
                excerpt(mode)
            ),
        };
        Err(Failure::new(Exit::Conflict, why))
    }

    /// The highest database that has keys, or else 0; `None` if the server doesn't tell.
    pub(super) fn last_database(&self) -> Option<u64> {
        self.used_databases().max().or(self.has_keyspace.then_some(0))
    }

    pub(super) fn may_use_other_databases(&self, only: u64) -> bool {
        !self.has_keyspace || self.used_databases().any(|database| database != only)
    }

    pub(super) fn may_have_expiring_keys(&self) -> bool {
        let has_some = |database| self.keys_of(database).is_none_or(|keyspace| keyspace.expiring > 0);
        !self.has_keyspace || self.used_databases().any(has_some)
    }

    pub(super) fn is_master(&self) -> bool {
        self.role() == Some("master")
    }

    /// `None` if the server doesn't count its writes, or doesn't tell.
    pub(super) fn writes(&self) -> Option<Writes<'_>> {
        let count = self.field("rdb_changes_since_last_save")?.parse().ok()?;
        Some(Writes { count, last_save: (self.field("rdb_last_save_time")?, self.field("rdb_saves")) })
    }

    fn used_databases(&self) -> impl Iterator<Item = u64> {
        let listed = self.fields.keys().filter_map(|name| name.strip_prefix("db")?.parse().ok());
        listed.filter(|database| self.keys_of(*database).is_none_or(|keyspace| keyspace.keys > 0))
    }

    fn info(server: &mut Connection, section: Option<&str>) -> Result<Self, Failure> {
        let info = section.map_or(Command::new(&[&"INFO"]), |section| Command::new(&[&"INFO", &section]));
        let Some(Reply::Text(info)) = server.ask(info)?.if_offered()? else {
            return Ok(Source::default());
        };
        let info = String::from_utf8_lossy(&info);
        let fields = info.lines().filter_map(|line| line.split_once(':'));
        let fields = fields.map(|(name, value)| (name.into(), value.trim().into())).collect();
        Ok(Source { fields, has_keyspace: info.contains("# Keyspace") })
    }

    fn field(&self, name: &str) -> Option<&str> {
        self.fields.get(name).map(String::as_str)
    }

    fn mode(&self) -> &str {
        if self.field("cluster_enabled") == Some("1") {
            return "cluster";
        }
        ["redis_mode", "server_mode", "mode"].iter().find_map(|name| self.field(name)).unwrap_or("standalone")
    }

    fn role(&self) -> Option<&str> {
        self.field("role")
    }

    /// Whether a replica has copied its master, and still follows it; `None` for a master, or without `INFO`.
    fn is_in_sync(&self) -> Option<bool> {
        Some(self.field("master_link_status")? == "up" && self.field("master_sync_in_progress") != Some("1"))
    }

    /// Reads a line like `db0:keys=7,expires=2,avg_ttl=900`.
    fn keys_of(&self, database: u64) -> Option<Keyspace> {
        let line = self.field(&format!("db{database}"))?;
        let count = |name| line.split(',').find_map(|part| part.strip_prefix(name)?.parse().ok());
        Some(Keyspace { keys: count("keys=")?, expiring: count("expires=").unwrap_or(0) })
    }
}
