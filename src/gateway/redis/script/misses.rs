//! The scripts that one connection has asked the other nodes for, so that its pipeline doesn't ask again.
//!
//! A client that gets `NOSCRIPT` may load the script at another node, and try again here. So a miss counts only until the
//! end of the pipeline. The protocol doesn't mark that. A pipeline goes on as long as each read of the socket ends inside
//! a command, or fills its buffer.

use std::time::Duration;
use tokio::time::Instant;

/// The most hashes that are remembered. An application has a few scripts, and this memory isn't charged.
const MAX_HASHES: usize = 64;

/// Misses are forgotten after this time, because the input of a busy connection may never end.
const MAX_AGE: Duration = Duration::from_secs(1);

/// See the module's documentation.
#[derive(Default)]
pub(in crate::gateway::redis) struct Misses {
    hashes: Vec<String>,
    /// When the search for the first of them ended.
    since: Option<Instant>,
    was_buffer_full: bool,
}

/// What a connection knows about a read of its socket.
#[derive(Clone, Copy)]
pub(in crate::gateway::redis) struct SocketRead {
    /// Whether earlier bytes were still waiting, such as the start of a command.
    pub(in crate::gateway::redis) continues_input: bool,
    /// Whether it has filled the buffer, so that the socket may have more.
    pub(in crate::gateway::redis) fills_buffer: bool,
}

impl Misses {
    pub(in crate::gateway::redis) fn contains(&self, hash: &str) -> bool {
        self.hashes.iter().any(|missed| missed == hash)
    }

    /// Notes that the other nodes were asked for these.
    pub(in crate::gateway::redis) fn add(&mut self, hashes: Vec<String>, now: Instant) {
        self.since.get_or_insert(now);
        let free = MAX_HASHES - self.hashes.len();
        self.hashes.extend(hashes.into_iter().take(free));
    }

    /// Forgets all misses if this read begins a new pipeline, or if they are old. `now` is called only if there are any.
    #[inline]
    pub(in crate::gateway::redis) fn has_read(&mut self, read: SocketRead, now: impl FnOnce() -> Instant) {
        let is_same_pipeline = read.continues_input || self.was_buffer_full;
        self.was_buffer_full = read.fills_buffer;
        let Some(since) = self.since else { return };
        if !is_same_pipeline || now() >= since + MAX_AGE {
            self.hashes = Vec::new();
            self.since = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WHOLE_COMMANDS: SocketRead = SocketRead { continues_input: false, fills_buffer: false };
    const REST_OF_COMMAND: SocketRead = SocketRead { continues_input: true, fills_buffer: false };
    const FULL_BUFFER: SocketRead = SocketRead { continues_input: false, fills_buffer: true };

    /// Whether two scripts that were missed after the first read still count as missed after the others.
    fn are_remembered(reads: &[SocketRead], elapsed: Duration) -> [bool; 2] {
        let began = Instant::now();
        let mut misses = Misses::default();
        misses.has_read(reads[0], || began);
        misses.add(vec!["a".into()], began);
        misses.add(vec!["b".into()], began);
        for read in &reads[1..] {
            misses.has_read(*read, || began + elapsed);
        }
        [misses.contains("a"), misses.contains("b")]
    }

    #[test]
    fn pipeline_asks_once_for_each_script() {
        assert_eq!(are_remembered(&[REST_OF_COMMAND; 3], Duration::ZERO), [true; 2]);
        assert_eq!(are_remembered(&[FULL_BUFFER, FULL_BUFFER, WHOLE_COMMANDS], Duration::ZERO), [true; 2]);
    }

    #[test]
    fn client_that_has_waited_for_its_replies_gets_a_new_search() {
        assert_eq!(are_remembered(&[WHOLE_COMMANDS, WHOLE_COMMANDS], Duration::ZERO), [false; 2]);
        assert_eq!(are_remembered(&[FULL_BUFFER, REST_OF_COMMAND, FULL_BUFFER], Duration::ZERO), [false; 2]);
    }

    #[test]
    fn endless_pipeline_asks_again_after_a_while() {
        assert_eq!(are_remembered(&[REST_OF_COMMAND; 2], MAX_AGE), [false; 2]);
    }

    #[test]
    fn memory_for_misses_is_bounded() {
        let mut misses = Misses::default();
        for round in 0..3 {
            misses.add((0..MAX_HASHES).map(|number| format!("{round}/{number}")).collect(), Instant::now());
        }
        assert_eq!(misses.hashes.len(), MAX_HASHES);
    }
}
