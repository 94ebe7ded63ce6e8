//! What backups ask about snapshots, and the answers.

use super::{
    Malformed, digest, id_bytes, layout_bytes, layout_from_bytes, node_id, page, page_to, ring_id, segment,
};
use super::{prefix, stretch, stretch_to};
use crate::store as sp;
use crate::store::ask_snapshot_request::Ask;
use crate::store::ask_snapshot_response::Answer;
use std::sync::Arc;
use thrifty_core::backup::{Refused, Selection, Snapshots};
use thrifty_core::record::clock::Stamp;
use thrifty_core::replica::digest::Digest;
use thrifty_core::replica::snapshots::{Priority, SnapshotAnswer, SnapshotAsk, SnapshotId};
use thrifty_core::ring::layout::Layout;
use thrifty_core::ring::node::NodeId;
use thrifty_core::ring::token::Segment;
use tonic::{Code, Status};

/// What a request asks. The caller checks for which node it is.
pub fn snapshot_ask(request: &sp::AskSnapshotRequest) -> Result<SnapshotAsk, Malformed> {
    let id = SnapshotId(request.snapshot);
    Ok(match request.ask.clone().ok_or(Malformed::Missing("what to do"))? {
        Ask::Ping(_) => SnapshotAsk::Ping,
        Ask::Raise(raise) => SnapshotAsk::Raise(ring_id(&raise.ring_id)?, raise.epoch, Priority::Admin),
        Ask::RaiseForUser(raise) => SnapshotAsk::Raise(ring_id(&raise.ring_id)?, raise.epoch, Priority::User),
        Ask::Lift(_) => SnapshotAsk::Lift(id),
        Ask::Digests(_) => SnapshotAsk::Digests(id, selection(request.keys.clone())?.prefix),
        Ask::Page(page) => SnapshotAsk::Page(id, stretch(page)?.1),
        Ask::Drop(_) => SnapshotAsk::Drop(id),
    })
}

/// The protobuf form.
pub fn snapshot_ask_to(node: NodeId, ask: SnapshotAsk) -> sp::AskSnapshotRequest {
    let (none, nothing) = (SnapshotId(0), sp::Nothing {});
    let mut keys = None;
    let (id, ask) = match ask {
        SnapshotAsk::Ping => (none, Ask::Ping(nothing)),
        SnapshotAsk::Raise(ring, epoch, priority) => {
            let barrier = sp::Barrier { ring_id: id_bytes(ring.0), epoch };
            match priority {
                Priority::Admin => (none, Ask::Raise(barrier)),
                Priority::User => (none, Ask::RaiseForUser(barrier)),
            }
        }
        SnapshotAsk::Lift(id) => (id, Ask::Lift(nothing)),
        SnapshotAsk::Digests(id, prefix) => {
            keys = Some(sp::SnapshotKeys { prefix, one_database: false });
            (id, Ask::Digests(nothing))
        }
        SnapshotAsk::Page(id, stretch) => (id, Ask::Page(stretch_to(0, stretch))),
        SnapshotAsk::Drop(id) => (id, Ask::Drop(nothing)),
    };
    sp::AskSnapshotRequest { to: id_bytes(node.0), passed_on: false, snapshot: id.0, ask: Some(ask), keys }
}

/// The keys that a caller reads.
pub fn selection(keys: Option<sp::SnapshotKeys>) -> Result<Selection, Malformed> {
    let keys = keys.unwrap_or_default();
    Ok(Selection { prefix: prefix(keys.prefix)?, is_one_database: keys.one_database })
}

/// The protobuf form.
pub fn selection_to(selection: &Selection) -> sp::SnapshotKeys {
    sp::SnapshotKeys { prefix: selection.prefix.clone(), one_database: selection.is_one_database }
}

/// A node's answer.
pub fn snapshot_answer(response: sp::AskSnapshotResponse) -> Result<SnapshotAnswer, Malformed> {
    let both = |it: &sp::SegmentDigest| Ok((segment(it.segment)?, digest(&it.digest)?));
    Ok(match response.answer {
        None => SnapshotAnswer::Done,
        Some(Answer::Raised(id)) => SnapshotAnswer::Raised(SnapshotId(id)),
        Some(Answer::Digests(all)) => {
            SnapshotAnswer::Digests(all.segments.iter().map(both).collect::<Result<_, Malformed>>()?)
        }
        // These records move no clock.
        Some(Answer::Page(found)) => SnapshotAnswer::Page(page(found, Stamp::MAX)?),
    })
}

/// The protobuf form.
pub fn snapshot_answer_to(answer: SnapshotAnswer) -> sp::AskSnapshotResponse {
    let both = |(segment, digest): (Segment, Digest)| sp::SegmentDigest {
        segment: segment.0.into(),
        digest: id_bytes(digest.0),
        ..sp::SegmentDigest::default()
    };
    let answer = match answer {
        SnapshotAnswer::Done => None,
        SnapshotAnswer::Raised(id) => Some(Answer::Raised(id.0)),
        SnapshotAnswer::Digests(all) => {
            Some(Answer::Digests(sp::SnapshotDigests { segments: all.into_iter().map(both).collect() }))
        }
        SnapshotAnswer::Page(page) => Some(Answer::Page(page_to(page))),
    };
    sp::AskSnapshotResponse { answer }
}

/// The snapshots of one moment.
pub fn snapshots(response: sp::TakeSnapshotsResponse) -> Result<Snapshots, Malformed> {
    let id = |taken: &sp::TakenSnapshot| Ok((node_id(&taken.node)?, SnapshotId(taken.snapshot)));
    Ok(Snapshots {
        layout: Arc::new(layout_from_bytes(&response.layout)?),
        time_ms: response.time_ms.saturating_add(response.clock_step_ms),
        step_ms: response.clock_step_ms,
        ids: response.snapshots.iter().map(id).collect::<Result<_, Malformed>>()?,
    })
}

/// The protobuf form. It lacks the users, which only administrators may see.
pub fn snapshots_to(Snapshots { layout, time_ms, step_ms, ids }: Snapshots) -> sp::TakeSnapshotsResponse {
    let taken =
        |(node, id): (NodeId, SnapshotId)| sp::TakenSnapshot { node: id_bytes(node.0), snapshot: id.0 };
    let snapshots = ids.into_iter().map(taken).collect();
    let layout = Layout { users: Arc::default(), ..Layout::clone(&layout) };
    sp::TakeSnapshotsResponse {
        layout: layout_bytes(&layout).into(),
        time_ms: time_ms.saturating_sub(step_ms),
        snapshots,
        clock_step_ms: step_ms,
    }
}

/// What the error of a call about snapshots means.
pub fn refused(status: &Status) -> Refused {
    match status.code() {
        Code::Unimplemented
        | Code::InvalidArgument
        | Code::PermissionDenied
        | Code::Unauthenticated
        | Code::NotFound => Refused::ForGood(status.message().into()),
        _ => Refused::ForNow(status.message().into()),
    }
}
