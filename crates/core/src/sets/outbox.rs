//! What a step has to send, and what waits for a sync.

use super::signals::Meter;
use super::{Body, Message, Set};
use crate::log::Term;
use crate::ring::node::NodeId;
use crate::ring::token::Epoch;
use std::collections::VecDeque;
use std::sync::Arc;

/// Names a sync. It covers all changes and promises of its step, and of the steps before.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct SyncId(u64);

#[derive(Debug)]
pub(super) struct Outbox {
    me: NodeId,
    pub(super) epoch: Epoch,
    pub(super) messages: Vec<(NodeId, Message)>,
    /// The messages from this node to itself. The same step handles them.
    pub(super) local: VecDeque<Message>,
    pub(super) promises: Vec<(Arc<Set>, Term)>,
    pub(super) meter: Meter,
    unsynced: VecDeque<(SyncId, NodeId, Message)>,
    /// The last sync that was requested by an earlier step, and whether this step needs the next one.
    requested: SyncId,
    needs_sync: bool,
    synced: SyncId,
}

impl Outbox {
    pub(super) fn new(me: NodeId, epoch: Epoch) -> Self {
        Outbox {
            me,
            epoch,
            messages: Vec::new(),
            local: VecDeque::new(),
            promises: Vec::new(),
            meter: Meter::default(),
            unsynced: VecDeque::new(),
            requested: SyncId::default(),
            needs_sync: false,
            synced: SyncId::default(),
        }
    }

    pub(super) fn send(&mut self, to: NodeId, set: &Arc<Set>, body: Body) {
        self.post(to, Message { epoch: self.epoch, set: set.clone(), body });
    }

    pub(super) fn send_after_sync(&mut self, to: NodeId, set: &Arc<Set>, body: Body) {
        let sync = self.request_sync();
        self.unsynced.push_back((sync, to, Message { epoch: self.epoch, set: set.clone(), body }));
    }

    /// The sync that makes everything so far durable.
    pub(super) fn request_sync(&mut self) -> SyncId {
        self.needs_sync = true;
        SyncId(self.requested.0 + 1)
    }

    /// The sync that this step has requested, if any.
    pub(super) fn take_sync(&mut self) -> Option<SyncId> {
        if !std::mem::take(&mut self.needs_sync) {
            return None;
        }
        self.requested.0 += 1;
        Some(self.requested)
    }

    pub(super) fn synced(&mut self, sync: SyncId) {
        self.synced = self.synced.max(sync);
        while let Some((_, to, message)) = self.unsynced.pop_front_if(|(awaited, ..)| *awaited <= sync) {
            self.post(to, message);
        }
    }

    pub(super) fn is_synced(&self, sync: SyncId) -> bool {
        sync <= self.synced
    }

    fn post(&mut self, to: NodeId, message: Message) {
        if to == self.me {
            self.local.push_back(message);
        } else {
            self.messages.push((to, message));
        }
    }
}
