//! The messages that a replica has yet to send, and the faulty owners that it has yet to report.

use super::{Body, Head, Message, Owner, SyncPoint, Term};
use std::collections::VecDeque;

#[derive(Clone, Debug)]
pub(super) struct Outbox<H: Head> {
    term: Term,
    messages: Vec<(Owner, Message<H>)>,
    /// Messages for the term's leader, which may be this replica. Each waits for its sync, and outdates the earlier
    /// ones.
    unsynced: VecDeque<(SyncPoint, Body<H>)>,
    requested: SyncPoint,
    synced: SyncPoint,
    /// See [`Outputs::faulty`](super::Outputs::faulty).
    pub(super) faulty: Vec<Owner>,
}

impl<H: Head> Outbox<H> {
    pub(super) fn new(term: Term) -> Self {
        Outbox {
            term,
            messages: Vec::new(),
            unsynced: VecDeque::new(),
            requested: SyncPoint::default(),
            synced: SyncPoint::default(),
            faulty: Vec::new(),
        }
    }

    pub(super) fn enter(&mut self, term: Term) {
        self.term = term;
        self.unsynced.clear();
    }

    pub(super) fn send(&mut self, to: Owner, body: Body<H>) {
        self.messages.push((to, Message { term: self.term, body }));
    }

    pub(super) fn send_to_leader(&mut self, body: Body<H>) {
        self.send(self.term.leader, body);
    }

    /// Sends a message to the term's leader when the writes up to this point are durable.
    pub(super) fn send_after_sync(&mut self, point: SyncPoint, body: Body<H>) {
        // The leader asks again and again while a disk hangs.
        self.unsynced.pop_back_if(|(earlier, _)| *earlier == point);
        self.unsynced.push_back((point, body));
    }

    pub(super) fn synced(&mut self, point: SyncPoint) {
        self.synced = self.synced.max(point);
    }

    /// The latest message for the term's leader whose sync has ended.
    pub(super) fn take_synced(&mut self) -> Option<Body<H>> {
        let due = self.unsynced.partition_point(|(point, _)| *point <= self.synced);
        self.unsynced.drain(..due).next_back().map(|(_, body)| body)
    }

    /// The sync that the messages need, unless the caller has been asked for it.
    pub(super) fn request_sync(&mut self) -> Option<SyncPoint> {
        let (needed, _) = self.unsynced.back().filter(|(point, _)| *point > self.requested)?;
        self.requested = *needed;
        Some(self.requested)
    }

    pub(super) fn take_messages(&mut self) -> Vec<(Owner, Message<H>)> {
        std::mem::take(&mut self.messages)
    }
}
