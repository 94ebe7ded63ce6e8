//! Logs who was refused, without letting anybody fill the log.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;

/// There is at most one line in this time for each sender and each thing that it tried.
const SAY_EVERY: Duration = Duration::from_secs(10);

/// The most pairs of a sender and a thing that are remembered. Strangers count as one sender, so more are rare.
const REMEMBERED: usize = 1_000;

/// See the module's documentation.
#[derive(Default, Debug)]
pub(crate) struct Refusals(Mutex<HashMap<String, Refused>>);

#[derive(Debug)]
struct Refused {
    said: Instant,
    /// The refusals since then.
    more: u64,
}

impl Refusals {
    /// Logs that `who` was refused `what`. `origin` is only shown. It doesn't count as a part of the sender, because
    /// each connection has another one.
    pub(crate) fn say(&self, who: &str, origin: &str, what: &str, why: &str) {
        let mut all = self.0.lock();
        if all.len() >= REMEMBERED {
            all.retain(|_, refused| refused.said.elapsed() < SAY_EVERY);
        }
        let (key, is_full) = (format!("{who}/{what}"), all.len() >= REMEMBERED);
        let more = match all.get_mut(&key) {
            Some(refused) if refused.said.elapsed() < SAY_EVERY => return refused.more += 1,
            Some(refused) => refused.more,
            None if is_full => return,
            None => 0,
        };
        all.insert(key, Refused { said: Instant::now(), more: 0 });
        drop(all);
        let more =
            if more > 0 { format!(" ({more} more times since the last such line)") } else { String::new() };
        news!("audit: refused {what} to {who}{origin}{more}: {why}");
    }
}
