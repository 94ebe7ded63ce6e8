//! Reads segments from another node, page by page. The real server does this with one streaming call.

use crate::env::{Env, Micros, Packet, index_of};
use crate::node::Process;
use bytes::Bytes;
use std::collections::VecDeque;
use thrifty_core::replica::digest::{Fingerprints, PartSet};
use thrifty_core::replica::handoff::Wanted;
use thrifty_core::replica::{Refusal, SnapshotPage};
use thrifty_core::ring::node::NodeId;
use thrifty_core::ring::token::{Epoch, Segment, Slot};

/// A request for some segments of one node.
pub(crate) struct Transfer {
    pub(crate) source: NodeId,
    epoch: Epoch,
    /// The segments that have not arrived completely, and the slots that keep them. The first one is being read.
    left: VecDeque<(Slot, Wanted)>,
    after: Option<Bytes>,
    page_timeout: Micros,
    /// The number of the awaited page, and until when it may arrive.
    pub(crate) ask_id: u64,
    until: Micros,
}

/// What a page did to its transfer.
pub(crate) enum Step {
    /// The next page was requested. Names the segment that this page completed, if any.
    Next(Option<Segment>),
    /// This page completed the last segment.
    Done(Segment),
    /// The page was refused, by the source or by this node.
    Failed,
}

impl Transfer {
    pub(crate) fn is_late(&self, now: Micros) -> bool {
        self.until <= now
    }
}

impl Process {
    /// Starts to read segments at the installed epoch; `None` if this node no longer holds them.
    pub(crate) fn read_from(
        &mut self,
        source: NodeId,
        segments: &[Segment],
        missing: Option<(PartSet, Vec<u64>)>,
        page_timeout: Micros,
        env: &mut Env,
    ) -> Option<Transfer> {
        let layout = self.layout();
        let epoch = layout.epoch;
        let wanted = |segment: &Segment| {
            let digest = self.replica.digest_so_far(epoch, *segment).ok()?;
            let (parts, held) = missing.clone().or_else(|| self.fingerprints(epoch, *segment))?;
            let wanted =
                Wanted { segment: *segment, digest, missing: Some((parts, held.into_iter().collect())) };
            Some((layout.slot(self.id, *segment)?, wanted))
        };
        let left = segments.iter().map(wanted).collect::<Option<VecDeque<_>>>()?;
        let mut transfer = Transfer { source, epoch, left, after: None, page_timeout, ask_id: 0, until: 0 };
        self.ask_page(&mut transfer, env);
        Some(transfer)
    }

    /// What this node has of a segment.
    fn fingerprints(&self, epoch: Epoch, segment: Segment) -> Option<(PartSet, Vec<u64>)> {
        let mut held = Fingerprints::of(PartSet::ALL);
        self.replica.list_so_far(epoch, segment, &mut held, usize::MAX).ok()?;
        held.into_batches().pop()
    }

    fn ask_page(&self, transfer: &mut Transfer, env: &mut Env) {
        let Some((_, wanted)) = transfer.left.front().cloned() else { return };
        transfer.ask_id = env.fresh();
        transfer.until = env.now + transfer.page_timeout;
        let (ask_id, epoch, after) = (transfer.ask_id, transfer.epoch, transfer.after.clone());
        env.send(self.index, index_of(transfer.source), Packet::GetPage { ask_id, epoch, wanted, after });
    }

    /// Merges the awaited page and asks for the next one.
    pub(crate) fn take_page(
        &mut self,
        transfer: &mut Transfer,
        page: Option<SnapshotPage>,
        env: &mut Env,
    ) -> Step {
        let (Some(page), Some((slot, _))) = (page, transfer.left.front()) else { return Step::Failed };
        let slot = *slot;
        env.note(|| {
            format!("{} takes from {} {slot:?}: {:?}", self.index, index_of(transfer.source), page.records)
        });
        transfer.after = page.next.clone();
        match self.replica.absorb(transfer.epoch, slot, page) {
            Ok(_newer) => self.keep_mark(),
            // A newer layout may be installed while a page is on its way.
            Err(Refusal::Full | Refusal::Stale(_)) => return Step::Failed,
            Err(why) => {
                env.checker.fail(format!("a page was not taken: {why}"));
                return Step::Failed;
            }
        }
        let arrived = transfer.after.is_none().then_some(slot.segment);
        if arrived.is_some() {
            transfer.left.pop_front();
        }
        self.ask_page(transfer, env);
        match arrived {
            Some(segment) if transfer.left.is_empty() => Step::Done(segment),
            arrived => Step::Next(arrived),
        }
    }
}
