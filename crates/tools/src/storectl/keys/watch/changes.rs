//! Turns the events of a watch into plain changes. None comes twice, a new listing shows only what differs, and of the
//! changes that wait for a key, only the last one is left.

use crate::cli::{Exit, Failure, notice};
use crate::storectl::TOOL;
use bytes::Bytes;
use std::collections::{BTreeSet, HashMap, VecDeque};
use std::pin::pin;
use thrifty_client::client::{Event, Found, Scanned, Watch};
use thrifty_core::record::Version;
use thrifty_report::json::structures::readable;

/// While the changes that wait have this size, no more events are read.
const WAITING_BYTES: usize = 256 << 20;

/// What has happened to a key.
pub(super) enum Change {
    Put(Found),
    /// It has a collection above 1 MiB, which comes without its members.
    Large(Scanned),
    Delete,
    Expire,
}

impl Change {
    fn bytes(&self, key: &[u8]) -> usize {
        size_of::<Change>() + key.len() + if let Change::Put(found) = self { found.value.len() } else { 0 }
    }

    pub(super) fn name(&self) -> &'static str {
        match self {
            Change::Put(_) => "put",
            Change::Large(_) => "large",
            Change::Delete => "delete",
            Change::Expire => "expire",
        }
    }
}

/// See the module's documentation.
pub(super) struct Changes {
    watch: Watch,
    /// Whether the values of the first listing are still being skipped.
    skips: bool,
    /// Whether the watch has delivered anything.
    has_begun: bool,
    is_interrupted: bool,
    /// The newest version of each value.
    versions: HashMap<Bytes, Version>,
    /// During a listing, the keys that were not in it so far.
    unlisted: BTreeSet<Bytes>,
    waiting: HashMap<Bytes, Change>,
    /// The keys in `waiting`, the oldest first.
    order: VecDeque<Bytes>,
    waiting_bytes: usize,
}

impl Changes {
    pub(super) fn new(watch: Watch, skips: bool) -> Self {
        let (versions, unlisted, waiting, order) = Default::default();
        Changes {
            watch,
            skips,
            has_begun: false,
            is_interrupted: false,
            versions,
            unlisted,
            waiting,
            order,
            waiting_bytes: 0,
        }
    }

    pub(super) async fn next(&mut self) -> Result<(Bytes, Change), Failure> {
        loop {
            if let Some((key, change)) =
                self.order.pop_front().and_then(|key| self.waiting.remove_entry(&key))
            {
                self.waiting_bytes -= change.bytes(&key);
                return Ok((key, change));
            }
            self.receive().await?;
        }
    }

    /// Collects changes while a command runs. The command ends even if the watch fails.
    pub(super) async fn during(
        &mut self,
        command: impl Future<Output = Result<(), Failure>>,
    ) -> Result<(), Failure> {
        let (mut command, mut received) = (pin!(command), Ok(()));
        loop {
            let reads = received.is_ok() && self.waiting_bytes < WAITING_BYTES;
            tokio::select! {
                ended = &mut command => return ended.and(received),
                next = self.receive(), if reads => received = next,
            }
        }
    }

    async fn receive(&mut self) -> Result<(), Failure> {
        match self.watch.next().await? {
            Event::Put(key, mut found) => {
                found.value = readable(&found.value, &found.content_type);
                self.add(key, Change::Put(found));
            }
            Event::Large { key, version, content_type, expires_at_ms } => {
                let listed =
                    Scanned { key: key.clone(), value: Bytes::new(), version, content_type, expires_at_ms };
                self.add(key, Change::Large(listed));
            }
            Event::Delete { key, expired_at_ms: None, .. } => self.add(key, Change::Delete),
            Event::Delete { key, .. } => self.add(key, Change::Expire),
            Event::Reset => self.unlisted = self.versions.keys().cloned().collect(),
            Event::Synced => {
                (self.skips, self.has_begun) = (false, true);
                std::mem::take(&mut self.unlisted).into_iter().for_each(|key| self.add(key, Change::Delete));
                if std::mem::take(&mut self.is_interrupted) {
                    notice(TOOL, "the watch has caught up");
                }
            }
            Event::Interrupted(why) if !self.has_begun => return Err(Failure::new(Exit::Unavailable, why)),
            Event::Interrupted(why) => {
                self.is_interrupted = true;
                notice(TOOL, &format!("the watch is interrupted, and keeps trying: {why}"));
            }
        }
        Ok(())
    }

    fn add(&mut self, key: Bytes, change: Change) {
        self.has_begun = true;
        self.unlisted.remove(&key);
        let is_new = match &change {
            Change::Put(Found { version, .. }) | Change::Large(Scanned { version, .. }) => {
                let before = self.versions.insert(key.clone(), *version);
                before.map_or(!self.skips, |before| before != *version)
            }
            Change::Delete | Change::Expire => self.versions.remove(&key).is_some(),
        };
        if is_new {
            self.waiting_bytes += change.bytes(&key);
            match self.waiting.insert(key.clone(), change) {
                Some(older) => self.waiting_bytes -= older.bytes(&key),
                None => self.order.push_back(key),
            }
        }
    }
}
