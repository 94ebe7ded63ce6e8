//! Repair on the network: compares this node's segments with the other owners', and copies what it lacks.
//!
//! [`core::replica::repair`](crate::core::replica::repair) decides when to compare, with whom, and what to ask. This
//! module sends the requests and limits how much they take from the clients' share of disk and network.

use super::Upkeep;
use super::handoff::{self, Clients};
use crate::core::replica::digest::PartSet;
use crate::core::replica::repair::{RepairProgress, RepairResult, RepairTask, Round, Schedule};
use crate::core::ring::layout::{Layout, Phase};
use crate::core::ring::node::{Liveness, NodeId};
use crate::core::ring::token::Segment;
use crate::location::Progress;
use crate::store::error::StoreError;
use crate::store::owner::{Owner, segments};
use crate::wire::convert::{self, id_bytes};
use crate::wire::store::{CompareDigestsRequest, RepairResponse, SegmentDigest};
use prost::Message;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_stream::wrappers::WatchStream;
use tokio_stream::{Stream, StreamExt};
use tonic::Request;

/// How often a node checks whether a round is due.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The most bytes a second that a node sends and receives for repair. It is a fraction of what disks and networks of
/// the last ten years do, so that clients hardly notice.
const BYTES_PER_SECOND: f64 = 64e6;

/// Compares again and again, for as long as the node runs.
pub(super) async fn run(upkeep: &Upkeep) {
    let mut tick = tokio::time::interval(CHECK_INTERVAL);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut schedule = Schedule::default();
    loop {
        tick.tick().await;
        let Some(layout) = upkeep.ring.location().layout().filter(|layout| layout.phase == Phase::Stable)
        else {
            continue;
        };
        let is_down = |id: &NodeId| upkeep.ring.location().liveness(*id) == Liveness::Down;
        let down: BTreeSet<NodeId> = layout.ids().filter(is_down).collect();
        // A connection to a node that was cut off may keep waiting long after the node is back.
        if let Ok(mut clients) = upkeep.repairing.try_lock() {
            clients.retain(|id| !down.contains(&id));
        }
        if !schedule.is_due(&layout, down, upkeep.ring.now()) {
            continue;
        }
        match round(upkeep, &mut |_| ()).await {
            Ok(progress) if progress.keys > 0 => {
                let s = if progress.keys == 1 { "" } else { "s" };
                news!(
                    "caught up on {} key{s}: {} KiB compared and pulled",
                    progress.keys,
                    progress.bytes >> 10
                );
            }
            Ok(_) => {}
            Err(error) => tracing::debug!(%error, "the comparison with other owners ended early"),
        }
        schedule.ended(upkeep.ring.now());
    }
}

/// Runs one round, and makes durable what it copied. Only one round runs at a time.
pub(in crate::store) async fn round(
    upkeep: &Upkeep,
    report: &mut (dyn FnMut(RepairProgress) + Send),
) -> Result<RepairProgress, StoreError> {
    let mut clients = upkeep.repairing.lock().await;
    let layout = upkeep.ring.layout()?;
    if layout.phase != Phase::Stable {
        return Err(StoreError::unavailable("the ring is changing: owners are compared when it is done"));
    }
    clients.retain(|id| layout.is_member(id));
    let mut round = Round::new(&layout, upkeep.ring.me);
    while let Some(task) = round.next_task() {
        let owner = match &task {
            RepairTask::Compare(owner, _) | RepairTask::Pull(owner, ..) => Some(*owner),
            RepairTask::Read(..) => None,
        };
        let answer = match carry_out(upkeep, &layout, &mut clients, task).await {
            Ok(answer) => answer,
            Err(error) => {
                let now = upkeep.ring.layout()?;
                if (now.ring, now.epoch) != (layout.ring, layout.epoch) {
                    let why = format!("the ring has changed: owners are compared when it is done ({error})");
                    return Err(StoreError::Unavailable(why));
                }
                tracing::debug!(?owner, %error, "could not compare with another owner");
                // The connection may be what failed: the next round opens a new one.
                clients.retain(|id| Some(id) != owner);
                RepairResult::Failed
            }
        };
        let before = round.progress().keys;
        round.answered(answer);
        let progress = round.progress();
        upkeep.keys_repaired.fetch_add(progress.keys - before, Ordering::Relaxed);
        *upkeep.repaired.lock() = progress;
        report(progress);
    }
    let progress = round.progress();
    // Deletes are not counted as keys.
    if progress.differing > 0 || progress.keys > 0 {
        upkeep.owner.keep_pulled().await?;
    }
    Ok(progress)
}

async fn carry_out(
    upkeep: &Upkeep,
    layout: &Arc<Layout>,
    clients: &mut Clients,
    task: RepairTask,
) -> Result<RepairResult, StoreError> {
    match task {
        RepairTask::Compare(owner, _) | RepairTask::Pull(owner, ..)
            if upkeep.ring.location().liveness(owner) == Liveness::Down =>
        {
            Err(StoreError::unavailable("it is down"))
        }
        RepairTask::Compare(owner, segments) => compare(upkeep, layout, clients, owner, &segments).await,
        RepairTask::Read(segment, after) => Ok(RepairResult::Records(
            segments::outline(&upkeep.owner, layout.epoch, segment, after).await?.records,
        )),
        RepairTask::Pull(owner, segment, parts, held) => {
            pull(upkeep, layout, clients, owner, segment, (parts, held)).await
        }
    }
}

/// Asks an owner which of these segments differ, and in which parts.
async fn compare(
    upkeep: &Upkeep,
    layout: &Layout,
    clients: &mut Clients,
    owner: NodeId,
    segments: &[Segment],
) -> Result<RepairResult, StoreError> {
    let mut request = Request::new(CompareDigestsRequest {
        epoch: layout.epoch,
        ring_id: id_bytes(layout.ring.0),
        from: id_bytes(upkeep.ring.me.0),
        segments: segments::own_digests(&upkeep.owner, layout.epoch, segments.to_vec()).await?,
        to: id_bytes(owner.0),
        in_parts: true,
    });
    request.set_timeout(handoff::COMPARE_TIMEOUT);
    let response = clients.of(&upkeep.ring, owner)?.compare_digests(request).await?.into_inner();
    let epoch = layout.epoch;
    let compare = move |owner: &Owner| {
        let differing = response.differing.into_iter().zip(response.parts).map(|(segment, theirs)| {
            let (segment, theirs) = (convert::segment(segment)?, convert::parts(&theirs)?);
            let own = owner.replica()?.parts(epoch, segment);
            Ok((segment, own.map_err(|refusal| owner.refused(&refusal))?.differing(&theirs)))
        });
        differing.collect()
    };
    upkeep.owner.blocking(compare).await.map(RepairResult::Differing)
}

/// Copies what this node lacks in some parts of a segment. `held` are the fingerprints of the records that it has
/// there.
async fn pull(
    upkeep: &Upkeep,
    layout: &Arc<Layout>,
    clients: &mut Clients,
    owner: NodeId,
    segment: Segment,
    (parts, held): (PartSet, Vec<u64>),
) -> Result<RepairResult, StoreError> {
    let began = Instant::now();
    let digest = segments::own_digests(&upkeep.owner, layout.epoch, vec![segment]).await?.remove(0);
    let wanted = SegmentDigest { parts: parts.0, has: held, ..digest };
    let sent = wanted.encoded_len() as u64;
    let (progress, mut received) = (Progress::default(), BTreeSet::new());
    let owner = (owner, clients.of(&upkeep.ring, owner)?);
    let pulled = handoff::pull(upkeep, layout, owner, vec![wanted], &progress, &mut received).await?;
    let bytes = sent + pulled.bytes;
    tokio::time::sleep_until(began + Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND)).await;
    Ok(RepairResult::Pulled { keys: pulled.keys, bytes })
}

/// Starts a round now, and returns its progress. It ends early when the client stops reading that.
pub(crate) fn on_demand(
    upkeep: Arc<Upkeep>,
) -> impl Stream<Item = Result<RepairResponse, StoreError>> + Send + 'static {
    let (sender, receiver) = watch::channel(None);
    tokio::spawn(async move {
        let mut report = |progress| _ = sender.send_replace(Some(Ok(response(progress, false))));
        let ended = tokio::select! {
            ended = round(&upkeep, &mut report) => ended,
            () = sender.closed() => return,
        };
        sender.send_replace(Some(ended.map(|progress| response(progress, true))));
    });
    WatchStream::new(receiver).filter_map(|progress| progress)
}

fn response(progress: RepairProgress, done: bool) -> RepairResponse {
    let RepairProgress { compared, to_compare, differing, keys, bytes, unreachable } = progress;
    RepairResponse { compared, to_compare, differing, keys, bytes, unreachable, done }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::testing::ring_of;
    use crate::store::tests::member_of;
    use tonic::transport::Server;
    use tonic::transport::server::TcpIncoming;

    #[tokio::test]
    async fn an_owner_whose_address_is_wrong_leaves_out_no_other() {
        let at_it = TcpIncoming::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let mut layout = ring_of(3, 3, 4);
        for other in &mut layout.members[1..] {
            other.address = at_it.local_addr().unwrap().to_string().parse().unwrap();
        }
        let store = member_of(layout).await;
        // This very node answers where it looks for the others.
        let server = Server::builder().add_service(store.peers.service());
        tokio::spawn(server.serve_with_incoming(at_it));
        let mut refused = Vec::new();
        for id in [NodeId(2), NodeId(3)] {
            assert_ne!(store.ring.location().liveness(id), Liveness::Down);
            let request = CompareDigestsRequest { to: id_bytes(id.0), ..Default::default() };
            let mut client = Clients::default().of(&store.ring, id).unwrap();
            refused.push(client.compare_digests(request).await.unwrap_err().code());
        }
        assert_eq!(refused, [tonic::Code::FailedPrecondition; 2]);
        assert_eq!(round(&store.upkeep, &mut |_| ()).await.unwrap().unreachable, 2);
    }
}
