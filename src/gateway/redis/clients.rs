//! `CLIENT LIST` and `CLIENT INFO`: the connections of Redis that this node has.

use crate::core::record::database::Database;
use crate::location::access::Access;
use crate::wire::budget::Budget;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use thrifty_redis::commands::SYNTAX;
use thrifty_redis::error::{Code, Error};
use thrifty_redis::reply::{Reply, Version};
use tokio::time::Instant;

/// What others can see of a connection.
pub(super) struct Facts {
    pub(super) id: i64,
    pub(super) address: Option<SocketAddr>,
    pub(super) opened: Instant,
    /// When it has sent its last command.
    pub(super) active: Instant,
    pub(super) name: Bytes,
    pub(super) library: String,
    pub(super) library_version: String,
    budget: Arc<Budget>,
    /// `None` until the client has said who it is.
    pub(super) user: Option<String>,
    pub(super) database: Database,
    pub(super) version: Version,
    /// The number of commands since `MULTI`.
    pub(super) multi: Option<usize>,
    /// The numbers of its channels and of its patterns.
    pub(super) subscriptions: (usize, usize),
    /// The name of its last command that exists.
    pub(super) command: &'static str,
}

impl Facts {
    fn is_subscriber(&self) -> bool {
        self.subscriptions != (0, 0)
    }

    /// One line, with the fields of Redis that mean something here, and those without which its clients fail. Among
    /// the latter, the sizes of single buffers are not known, and have -1.
    pub(super) fn line(&self) -> String {
        let Facts { id, database, command, library, library_version, subscriptions: (sub, psub), .. } = self;
        format!(
            "id={id} addr={} name={} age={} idle={} flags={} db={database} sub={sub} psub={psub} multi={} qbuf=-1 \
             qbuf-free=-1 argv-mem=-1 obl=-1 oll=-1 omem=-1 tot-mem={} cmd={command} user={} resp={} \
             lib-name={library} lib-ver={library_version}\n",
            self.address.map(|address| address.to_string()).unwrap_or_default(),
            String::from_utf8_lossy(&self.name),
            self.opened.elapsed().as_secs(),
            self.active.elapsed().as_secs(),
            if self.is_subscriber() { "P" } else { self.multi.map_or("N", |_| "x") },
            self.multi.map_or(-1, |count| count as i64),
            self.budget.held(),
            self.user.as_deref().filter(|user| !user.is_empty()).unwrap_or("default"),
            self.version as u8 + 2
        )
    }
}

/// The open connections, by their ids. Each has a lock of its own, so that they don't wait for each other.
#[derive(Default)]
pub(super) struct Clients(Mutex<BTreeMap<i64, Arc<Mutex<Facts>>>>);

impl Clients {
    pub(super) fn open(
        &self,
        id: i64,
        address: Option<SocketAddr>,
        user: Option<String>,
        budget: Arc<Budget>,
    ) -> Arc<Mutex<Facts>> {
        let (now, (name, database, version, multi, subscriptions)) = (Instant::now(), Default::default());
        let facts = Facts {
            id,
            address,
            opened: now,
            active: now,
            name,
            library: String::new(),
            library_version: String::new(),
            budget,
            user,
            database,
            version,
            multi,
            subscriptions,
            command: "NULL",
        };
        self.0.lock().entry(id).or_insert(Arc::new(Mutex::new(facts))).clone()
    }

    pub(super) fn close(&self, id: i64) {
        self.0.lock().remove(&id);
    }

    pub(super) fn count(&self) -> usize {
        self.0.lock().len()
    }

    /// The reply to `CLIENT LIST` with these arguments.
    pub(super) fn list(&self, arguments: &[Bytes], access: &Access) -> Result<Reply, Error> {
        let all = || Vec::from_iter(self.0.lock().values().cloned());
        let subscribers = |are| all().into_iter().filter(|it| it.lock().is_subscriber() == are).collect();
        let chosen: Vec<_> = match arguments {
            [] => all(),
            [by, kind] if by.eq_ignore_ascii_case(b"type") => match &*kind.to_ascii_lowercase() {
                b"normal" => subscribers(false),
                b"pubsub" => subscribers(true),
                b"master" | b"replica" | b"slave" => Vec::new(),
                _ => return Err(Error::fixed(Code::Err, "Unknown client type")),
            },
            [by, ids @ ..] if by.eq_ignore_ascii_case(b"id") && !ids.is_empty() => {
                let id = |id: &Bytes| str::from_utf8(id).ok()?.parse::<i64>().ok();
                let ids = ids
                    .iter()
                    .map(id)
                    .collect::<Option<BTreeSet<_>>>()
                    .ok_or(Error::fixed(Code::Err, "Invalid client ID"))?;
                ids.iter().filter_map(|id| self.0.lock().get(id).cloned()).collect()
            }
            _ => return Err(SYNTAX),
        };
        let line = |facts: &Arc<Mutex<Facts>>| {
            let facts = facts.lock();
            access.may_see_user(facts.user.as_deref().unwrap_or_default()).then(|| facts.line())
        };
        Ok(Reply::text(chosen.iter().filter_map(line).collect::<String>()))
    }
}
