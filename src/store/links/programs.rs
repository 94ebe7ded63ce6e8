//! Programs that their coordinator can't run: it is too old for them, or the program or its output is too large for a
//! message.
//!
//! This node reads the key through that coordinator, runs the program itself, and has the result written if the key
//! still has the same version. If another client was faster, it begins again.

use super::Links;
use crate::core::coordinator::{Failure, Operation, Reply, Request, RequestKind};
use crate::core::record::ttl::Ttl;
use crate::core::record::wall::Time;
use crate::core::record::{Record, Version};
use crate::core::request::change::{Change, Condition, Edit, Unmet};
use crate::core::request::judge::{Effect, Judging};
use crate::core::request::quorum::Consistency;
use crate::core::ring::node::NodeId;
use std::sync::Arc;
use tokio::time::Instant;

impl Links {
    /// Carries out a request that is a program, with `node` as its coordinator.
    pub(super) async fn run_here(
        self: &Arc<Self>,
        node: NodeId,
        run: &Request,
        deadline: Instant,
    ) -> Result<Reply, Failure> {
        let request = |operation| Request { operation, ..run.clone() };
        // Each program that succeeds makes the others for its key begin again. So those of this node take turns.
        let _turn = self.turns[run.token.0 as u8 as usize].lock().await;
        loop {
            let base = match self.forward(node, request(Operation::Get), deadline).await {
                Ok(found) => Some(found.into_record()),
                Err(Failure::NotFound) => None,
                // Nothing was written, so the request may be routed again.
                Err(failure) if failure.is_unknown() => return Err(Failure::Unsent),
                Err(failure) => return Err(failure),
            };
            let condition = base.as_ref().map_or(Condition::Absent, |base| Condition::Version(base.version));
            // The coordinator has found that the value has not expired, and that counts.
            let last_ms =
                base.as_ref().and_then(|base| base.expires_at_ms).map_or(u64::MAX, |at| at.saturating_sub(1));
            let time = self.ring.location().learn_time().await;
            let time = Time { now_ms: time.now_ms.min(last_ms), ..time };
            let (key, mutations) = (run.key.clone(), vec![run.mutation(false)]);
            let judging = Judging { key, mutations, base, version: Version::ABSENT, time };
            let mut judged = self.interpreter.judge(judging).await;
            let value = match judged.effects.pop() {
                Some(Effect::Changed(_, output)) => output,
                Some(Effect::Unchanged(value)) => {
                    return Ok(Reply {
                        value,
                        ..Reply::new(RequestKind::Put, Version::ABSENT, Consistency::Quorum, 0)
                    });
                }
                Some(Effect::Unmet(why, current)) => return Err(Failure::Unmet(why, current)),
                Some(Effect::ValueLost) => return Err(Failure::ValueLost),
                Some(Effect::Earlier(_)) | None => return Err(Failure::SlowProgram),
            };
            let change = Change { condition: Some(condition), edit: edit_to(judged.record, time.now_ms) };
            match self.forward(node, request(Operation::Change(change)), deadline).await {
                Err(Failure::Unmet(Unmet::Condition, _)) => {}
                written => return written.map(|reply| Reply { kind: RequestKind::Put, value, ..reply }),
            }
        }
    }
}

/// The edit that gives a key the content of this record.
fn edit_to(Record { value, content_type, expires_at_ms, .. }: Record, now_ms: u64) -> Edit {
    let until = |at_ms: u64| {
        let left = at_ms.saturating_sub(now_ms).clamp(1, Ttl::MOST.as_millis() as u64);
        Ttl::from_ms(left).ok().map(|ttl| ttl.ending_at(Some(at_ms)))
    };
    value.map_or(Edit::Delete, |value| Edit::Put { value, content_type, ttl: expires_at_ms.and_then(until) })
}
