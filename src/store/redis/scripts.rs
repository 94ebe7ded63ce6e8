//! The scripts that this node remembers, so that clients can name them by their hashes. It asks the other members for
//! one that it lacks.

use crate::core::record::MAX_VALUE_BYTES;
use crate::core::ring::node::Moment;
use crate::store::links::Links;
use crate::store::ring::Ring;
use crate::wire::store as pb;
use crate::wire::store::redis_answer::Answer;
use crate::wire::store::redis_question::Ask;
use bytes::Bytes;
use futures_util::StreamExt;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout};

/// The most bytes of scripts that a node remembers. Then it forgets all, and clients send theirs again.
const REMEMBERED_BYTES: usize = 4 << 20;

/// The same for the number of scripts.
const REMEMBERED: usize = 1000;

/// The shortest time between two questions to the other members.
const ASK_EVERY: Duration = Duration::from_millis(5);

/// How long a client waits for its turn to ask for a script.
const TURN_TIMEOUT: Duration = Duration::from_secs(1);

/// How long it then waits for the answers, beside the ring's round trip.
const ASK_TIMEOUT: Duration = Duration::from_millis(250);

/// See the module's documentation.
pub(crate) struct Scripts {
    ring: Arc<Ring>,
    links: Arc<Links>,
    known: Mutex<Known>,
    /// When the others may be asked next.
    turn: tokio::sync::Mutex<Instant>,
}

#[derive(Default)]
struct Known {
    by_hash: HashMap<String, Remembered>,
    flushed_at: Option<Moment>,
}

#[derive(Clone)]
pub(crate) struct Remembered {
    pub(crate) source: Bytes,
    /// Whether all its runs have declared their keys; `None` before the first one.
    pub(crate) declares: Option<bool>,
    /// When it was added or sent again, and how long before that a client had last sent its text.
    added: (Moment, Duration),
}

impl Scripts {
    pub(super) fn new(ring: Arc<Ring>, links: Arc<Links>) -> Self {
        Scripts { ring, links, known: Mutex::default(), turn: Instant::now().into() }
    }

    pub(crate) fn get(&self, hash: &str) -> Option<Remembered> {
        self.known.lock().by_hash.get(hash).cloned()
    }

    /// Remembers a script that a client has sent.
    pub(crate) fn add(&self, hash: &str, source: &[u8]) -> Remembered {
        self.add_aged(hash, source, Duration::ZERO)
    }

    fn add_aged(&self, hash: &str, source: &[u8], age: Duration) -> Remembered {
        let (added, all) = ((self.ring.now(), age), &mut self.known.lock().by_hash);
        if let Some(known) = all.get_mut(hash) {
            known.added = added;
            return known.clone();
        }
        let bytes = all.values().map(|it| it.source.len()).sum::<usize>() + source.len();
        if all.len() >= REMEMBERED || bytes > REMEMBERED_BYTES {
            all.clear();
        }
        let new = Remembered { source: Bytes::copy_from_slice(source), declares: None, added };
        all.entry(hash.into()).or_insert(new).clone()
    }

    /// Notes whether a run of a script has used only the keys that it declares.
    pub(crate) fn has_run(&self, hash: &str, declares: bool) {
        self.known
            .lock()
            .by_hash
            .get_mut(hash)
            .into_iter()
            .for_each(|it| *it.declares.get_or_insert(true) &= declares);
    }

    /// Answers another node that lacks a script.
    pub(super) fn share(&self, hash: &str) -> Option<pb::Script> {
        let Remembered { source, added: (at, age), .. } =
            self.get(hash).filter(|it| it.source.len() <= MAX_VALUE_BYTES)?;
        Some(pb::Script { source, age_ms: (self.ring.now() - at).saturating_add(age).as_millis() as u64 })
    }

    /// Asks the other members for a script, and remembers it if one has it. `hash_of` checks their answers.
    pub(crate) async fn find(&self, hash: &str, hash_of: fn(&[u8]) -> String) {
        if timeout(TURN_TIMEOUT, self.wait_for_turn()).await.is_err() || self.get(hash).is_some() {
            return;
        }
        let mut answers = self.links.ask_others(Ask::Script(hash.into()), self.ask_timeout());
        while let Some(answer) = answers.next().await {
            let Some(Answer::Script(pb::Script { source, age_ms })) = answer else { continue };
            // A node that has missed the last flush still has the scripts from before it.
            let (age, flushed_at) = (Duration::from_millis(age_ms), self.known.lock().flushed_at);
            if flushed_at.is_none_or(|at| age <= self.ring.now() - at) && hash_of(&source) == hash {
                self.add_aged(hash, &source, age);
                return;
            }
        }
    }

    /// Lets the other members forget their scripts, as far as they answer.
    pub(crate) async fn flush_others(&self) {
        self.wait_for_turn().await;
        self.links.ask_others(Ask::FlushScripts(pb::Nothing {}), self.ask_timeout()).count().await;
    }

    pub(crate) fn forget_all(&self) {
        *self.known.lock() = Known { by_hash: HashMap::new(), flushed_at: Some(self.ring.now()) };
    }

    async fn wait_for_turn(&self) {
        // A node alone has no member to ask.
        if self.ring.layout().is_ok_and(|layout| layout.members.len() > 1) {
            let mut next = self.turn.lock().await;
            sleep_until(*next).await;
            *next = Instant::now() + ASK_EVERY;
        }
    }

    fn ask_timeout(&self) -> Duration {
        ASK_TIMEOUT + 2 * self.ring.location().round_trip()
    }
}
