//! Finds the entries of traced writes, so that the followers can log them, too. An entry has only the writes' receipts.

use crate::core::coordinator::TraceId;
use crate::core::log;
use crate::core::repeat::WriteId;
use crate::core::ring::node::Moment;
use crate::core::sets::{Action, Body, Message, receipts};
use crate::store::links::replication::MAX_TRACES;
use std::collections::VecDeque;
use std::time::Duration;

/// How long a trace is kept. A follower that gets its entry later logs nothing about it.
const KEEP_FOR: Duration = Duration::from_secs(2);

/// The traced calls that the executor has got lately.
#[derive(Default)]
pub(super) struct Traces(VecDeque<(Moment, TraceId, WriteId)>);

impl Traces {
    /// Adds the calls of a step, and forgets the old ones.
    pub(super) fn note(&mut self, traced: &[(TraceId, WriteId)], now: Moment) {
        self.0.extend(traced.iter().map(|(trace, write)| (now + KEEP_FOR, *trace, *write)));
        while self.0.len() > MAX_TRACES || self.0.front().is_some_and(|(until, ..)| now >= *until) {
            self.0.pop_front();
        }
    }

    /// The traces of the writes that these messages append.
    pub(super) fn of(&self, messages: &[Message]) -> Vec<TraceId> {
        if self.0.is_empty() {
            return Vec::new();
        }
        let written = Vec::from_iter(messages.iter().flat_map(appended_writes));
        self.0.iter().filter(|(.., write)| written.contains(write)).map(|(_, trace, _)| *trace).collect()
    }
}

fn appended_writes(message: &Message) -> Vec<WriteId> {
    let Body::Log(log::Message { body: log::Body::Append(append), .. }) = &message.body else {
        return Vec::new();
    };
    let mut ids = Vec::new();
    for command in append.suffix.entries.iter().filter_map(|entry| entry.command.as_deref()) {
        if let Action::Write(writes) = &command.action {
            ids.extend(receipts::decode(&writes.receipts).into_iter().flatten().map(|(id, _)| id));
        }
    }
    ids
}
