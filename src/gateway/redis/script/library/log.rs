//! `redis.log`, which writes to the log of the node that runs the script.

use super::super::failure::Failure;
use super::super::values;
use mlua::{Lua, MultiValue, Value};
use parking_lot::Mutex;
use std::time::{Duration, Instant};
use thrifty_redis::error::{Code, Error};
use tracing::{Level, debug, enabled, info, warn};

/// The names of the levels, in the order of their numbers.
pub(super) const LEVELS: [&str; 4] = ["LOG_DEBUG", "LOG_VERBOSE", "LOG_NOTICE", "LOG_WARNING"];

/// All scripts together may log so many lines in each [`PERIOD`]. Further ones are dropped.
const LINES: u64 = 60;

const PERIOD: Duration = Duration::from_secs(60);

/// Longer texts are cut.
const MAX_TEXT_BYTES: usize = 1024;

static QUOTA: Mutex<Quota> = Mutex::new(Quota { began: None, lines: 0 });

pub(super) fn log(_: &Lua, (level, words): (Value, MultiValue)) -> mlua::Result<()> {
    let fail = |why: Error| Err(Failure::of_command(&why).into());
    let level = match level.as_number().map(|number| number as i64).or(level.as_integer()) {
        _ if words.is_empty() => {
            return fail(Error::fixed(Code::Err, "redis.log() requires two arguments or more."));
        }
        None => return fail(Error::fixed(Code::Err, "First argument must be a number (log level).")),
        Some(0 | 1) if enabled!(Level::DEBUG) => Level::DEBUG,
        Some(2) if enabled!(Level::INFO) => Level::INFO,
        Some(3) if enabled!(Level::WARN) => Level::WARN,
        Some(0..=3) => return Ok(()),
        Some(_) => return fail(Error::fixed(Code::Err, "Invalid debug level.")),
    };
    #[expect(clippy::disallowed_methods, reason = "scripts run on threads of their own")]
    let line = QUOTA.lock().count(Instant::now());
    if line > LINES {
        return Ok(());
    }
    // It is quoted and escaped, so it can't pass for a line of the node, or control a terminal.
    let text = text(&words);
    match level {
        Level::WARN => warn!(?text, "a script logs"),
        Level::INFO => info!(?text, "a script logs"),
        _ => debug!(?text, "a script logs"),
    }
    if line == LINES {
        warn!("scripts have logged {LINES} lines within a minute: further ones are dropped until it is over");
    }
    Ok(())
}

/// The strings and numbers among these values, with spaces between them.
fn text(words: &MultiValue) -> String {
    let bytes = words.iter().filter_map(values::argument).flat_map(|word| std::iter::once(b' ').chain(word));
    String::from_utf8_lossy(&bytes.skip(1).take(MAX_TEXT_BYTES).collect::<Vec<_>>()).into_owned()
}

/// The lines of the current period.
struct Quota {
    began: Option<Instant>,
    lines: u64,
}

impl Quota {
    /// Counts a line, and returns its number in its period.
    fn count(&mut self, now: Instant) -> u64 {
        if self.began.is_none_or(|began| now >= began + PERIOD) {
            *self = Quota { began: Some(now), lines: 0 };
        }
        self.lines += 1;
        self.lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_period_counts_its_own_lines() {
        let (mut quota, now) = (Quota { began: None, lines: 0 }, Instant::now());
        let after = [Duration::ZERO, PERIOD / 2, PERIOD, PERIOD];
        assert_eq!(after.map(|after| quota.count(now + after)), [1, 2, 1, 2]);
    }

    #[test]
    fn words_are_joined_and_cut() {
        let lua = Lua::new();
        let text = |words: &str| text(&lua.load(words).eval().unwrap());
        assert_eq!(text("'a', 1, {}, 0.5"), "a 1 0.5");
        assert_eq!(text("'a', ('x'):rep(5000)").len(), MAX_TEXT_BYTES);
    }
}
