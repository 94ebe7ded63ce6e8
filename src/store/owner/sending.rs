//! Counts what this node sends to new owners while it leaves.

use crate::core::record::database::is_tree_part;
use crate::core::ring::layout::{Layout, Phase, Standing};
use crate::core::ring::leave::Sent;
use crate::core::ring::node::NodeId;
use crate::core::sets::{Body, Message};
use crate::store::commit::committer::AnyEngine;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The counts and their beginning, while the installed layout is a Dual in which this node leaves.
#[derive(Default)]
pub(in crate::store) struct Sending(Mutex<Option<(Sent, Instant)>>);

impl Sending {
    /// Begins or ends the count at a new layout. May block.
    pub(super) fn follow(&self, layout: &Layout, me: NodeId, engine: &AnyEngine) {
        let leaves = layout.member(me).is_some_and(|member| member.standing == Standing::Leaving);
        if !leaves || layout.phase != Phase::Dual {
            return *self.0.lock() = None;
        }
        let mut sent = Sent::default();
        for slot in layout.slots(me) {
            let is_new = |id: &NodeId| layout.current_owners(slot.segment).all(|owner| owner != *id);
            let (times, held) =
                (layout.next_owners(slot.segment).filter(is_new).count() as u64, engine.stats(slot));
            sent.all_keys += times * held.keys;
            sent.all_bytes += times * held.bytes;
        }
        self.0.lock().get_or_insert((sent, Instant::now()));
    }

    /// Counts the pages among the messages for another node.
    pub(in crate::store) fn count(&self, messages: &[Message]) {
        for message in messages {
            let Body::Fetched(page) = &message.body else { continue };
            let Some((sent, _)) = &mut *self.0.lock() else { return };
            for (key, record) in &page.records {
                sent.keys += u64::from(record.value.is_some() && !is_tree_part(key));
                sent.bytes += (key.len() + record.value_bytes()) as u64;
            }
        }
    }

    pub(in crate::store) fn so_far(&self) -> Option<Sent> {
        self.0.lock().map(|(sent, began)| Sent { took: began.elapsed(), ..sent })
    }
}
