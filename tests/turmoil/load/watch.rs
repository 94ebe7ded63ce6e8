//! A watch of all keys. It reports only values that were written, never goes back, and ends with the last ones.

use super::{Load, values};
use crate::tally;
use check::key::Key;
use check::rng::Rng;
use std::collections::HashMap;
use std::rc::Rc;
use std::time::Duration;
use thrifty::client::{Event, Found, Scope, WatchOptions};
use thrifty::core::record::Version;
use tokio::time::{Instant, timeout_at};

/// The counters that a long run must raise.
pub(super) const WANTED: [&str; 3] = [PUTS, DELETES, CONTINUED];
const PUTS: &str = "watches: puts";
const DELETES: &str = "watches: deletes";
const CONTINUED: &str = "watches: continued from a marker";

/// What the watch has reported.
#[derive(Default)]
pub(super) struct Watched {
    /// The versions of the keys that have a value.
    pub(super) values: HashMap<String, Version>,
    /// The newest version of each key, deletes included.
    newest: HashMap<String, Version>,
}

impl Load {
    /// Never ends. While the faults last, a new watch replaces the old one every few seconds.
    pub(super) async fn watch(self: Rc<Self>, mut rng: Rng) {
        let mut marker = String::new();
        loop {
            if !marker.is_empty() {
                self.ring.count(CONTINUED);
            }
            let mut before: Vec<_> = self.keys.borrow_mut().iter_mut().map(Key::begins).collect();
            let options = WatchOptions { marker, ..WatchOptions::default() };
            let mut watch = self.client.watch_with(Scope::Prefix("".into()), options);
            loop {
                let end = Instant::now() + Duration::from_millis(rng.range(2_000, 30_000));
                while let Ok(event) = timeout_at(end, watch.next()).await {
                    match event {
                        Ok(Event::Synced) => {
                            for (key, begun) in before.drain(..).enumerate() {
                                let name = values::name(key);
                                let has = self.watched.borrow().values.get(&name).copied();
                                self.check(&name, self.known(key, |known| known.caught_up(has, begun)));
                            }
                        }
                        Ok(event) => self.apply(event),
                        Err(error) => return self.ring.fail(format!("the watch failed: {error}")),
                    }
                }
                if !self.ring.over.get() {
                    break;
                }
            }
            marker = if rng.chance(700) { watch.marker().into() } else { String::new() };
        }
    }

    fn apply(&self, event: Event) {
        let watched = &mut *self.watched.borrow_mut();
        let (name, version) = match event {
            Event::Put(key, found) => {
                let name = String::from_utf8_lossy(&key).into_owned();
                self.ring.count(PUTS);
                self.check(&name, self.was_written(&name, &found));
                watched.values.insert(name.clone(), found.version);
                (name, Some(found.version))
            }
            Event::Delete { key, version, .. } => {
                let name = String::from_utf8_lossy(&key).into_owned();
                self.ring.count(DELETES);
                watched.values.remove(&name);
                (name, version)
            }
            Event::Reset => {
                self.ring.tell("watch: reset");
                return watched.values.clear();
            }
            other => return self.ring.tell(format_args!("watch: {other:?}")),
        };
        self.ring
            .tell(format_args!("{name}: watch {version:?}, value: {}", watched.values.contains_key(&name)));
        if let Some(version) = version
            && let Some(newer) = watched.newest.insert(name.clone(), version).filter(|old| *old > version)
        {
            self.ring.fail(format!("{name}: the watch went back from {newer:?} to {version:?}"));
        }
    }

    fn was_written(&self, name: &str, found: &Found) -> Result<(), String> {
        if let Some(id) = self.all_tallies().find(|id| id.name() == name) {
            return self.tally(id, |tally| tally.saw(id.seen(Some(found))?, tally::Begun::default()));
        }
        let key = (0..super::KEYS).find(|key| values::name(*key) == name).ok_or("nobody wrote this key")?;
        self.known(key, |known| known.watched(values::number(&found.value)?, found.version))
    }
}
