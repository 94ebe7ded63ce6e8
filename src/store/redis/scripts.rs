//! The scripts that this node remembers, so that clients can name them by their hashes. It asks the other members for
//! those that it lacks.

mod known;

pub(crate) use known::Remembered;

use crate::core::record::MAX_VALUE_BYTES;
use crate::store::links::Links;
use crate::store::ring::Ring;
use crate::wire::store as pb;
use crate::wire::store::redis_answer::Answer;
use crate::wire::store::redis_question::Ask;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use known::Known;
use parking_lot::Mutex;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout};

/// The shortest time between two turns to ask the other members.
const ASK_EVERY: Duration = Duration::from_millis(5);

/// The most scripts that are asked for in one turn. A command with more takes several, and others get theirs in between.
const SCRIPTS_PER_TURN: usize = 32;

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

impl Scripts {
    /// The most scripts that a node remembers.
    pub(crate) const MAX_COUNT: usize = known::MAX_COUNT;

    pub(super) fn new(ring: Arc<Ring>, links: Arc<Links>) -> Self {
        Scripts { ring, links, known: Mutex::default(), turn: Instant::now().into() }
    }

    pub(crate) fn get(&self, hash: &str) -> Option<Remembered> {
        self.known.lock().get(hash)
    }

    /// Remembers a script that a client has sent.
    pub(crate) fn add(&self, hash: &str, source: &[u8]) -> Remembered {
        self.known.lock().add(hash, source, Duration::ZERO, self.ring.now())
    }

    /// Notes whether a run of a script has used only the keys that it declares.
    pub(crate) fn has_run(&self, hash: &str, declares: bool) {
        self.known.lock().has_run(hash, declares);
    }

    /// Answers another node that lacks a script.
    pub(super) fn share(&self, hash: &str) -> Option<pb::Script> {
        let script = self.get(hash).filter(|script| script.source.len() <= MAX_VALUE_BYTES)?;
        let age_ms = script.age(self.ring.now()).as_millis() as u64;
        Some(pb::Script { source: Bytes::clone(&script.source), age_ms })
    }

    /// Asks the other members for these scripts, and remembers those that one has. `hash_of` checks their answers.
    pub(crate) async fn find(&self, hashes: &[String], hash_of: fn(&[u8]) -> String) {
        let mut searches = FuturesUnordered::new();
        for of_turn in hashes.chunks(SCRIPTS_PER_TURN) {
            // The next turn doesn't wait for answers, so a member that hangs delays the command only once.
            let mut turn = pin!(timeout(TURN_TIMEOUT, self.wait_for_turn()));
            let has_turn = loop {
                tokio::select! {
                    biased;
                    Some(()) = searches.next() => {}
                    turn = &mut turn => break turn.is_ok(),
                }
            };
            if !has_turn {
                break;
            }
            for hash in of_turn {
                searches.push(self.find_one(hash, hash_of));
            }
        }
        searches.count().await;
    }

    async fn find_one(&self, hash: &str, hash_of: fn(&[u8]) -> String) {
        // Another client may have found it meanwhile.
        if self.get(hash).is_some() {
            return;
        }
        let mut answers = self.links.ask_others(Ask::Script(hash.into()), self.ask_timeout());
        while let Some(answer) = answers.next().await {
            let Some(Answer::Script(pb::Script { source, age_ms })) = answer else { continue };
            if hash_of(&source) != hash {
                continue;
            }
            let age = Duration::from_millis(age_ms);
            let mut known = self.known.lock();
            let now = self.ring.now();
            // A node that has missed the last flush still has the scripts from before it.
            if !known.was_flushed_within(age, now) {
                known.add(hash, &source, age, now);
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
        self.known.lock().flush(self.ring.now());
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
