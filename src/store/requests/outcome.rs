//! Turns the outcome of a request into its reply, or into an error that says what happened, why, and whether anything
//! was done.

use crate::core::record::Record;
use crate::core::request::change::Unmet;
use crate::core::request::machine::{Outcome, Terms};
use crate::core::request::quorum::Consistency;
use crate::core::ring::node::{Liveness, NodeId};
use crate::core::ring::token::{Epoch, Segment};
use crate::store::Store;
use crate::store::error::StoreError;
use crate::store::requests::coordinator::Coordinated;
use crate::store::requests::request::{Reply, RequestKind};

/// Turns the record that a read found into its reply. A missing record needs care when fewer owners answered than the
/// client asked for. The others may hold a value that was acknowledged, so the read fails instead of returning "no such
/// key".
pub(super) fn found(
    record: Option<Record>,
    asked: Consistency,
    achieved: Consistency,
    epoch: Epoch,
    now_ms: u64,
) -> Result<Reply, StoreError> {
    let missing = || match achieved < asked {
        true => StoreError::unavailable(
            "too few owners are up: the one that answered has no value, and the others may have one",
        ),
        false => StoreError::NotFound,
    };
    let record = record.ok_or_else(missing)?;
    let value = record.visible(now_ms).cloned().ok_or_else(missing)?;
    let read = Reply::new(RequestKind::Get, record.shown_version(), achieved, epoch);
    Ok(Reply { value, content_type: record.content_type, expires_at_ms: record.expires_at_ms, ..read })
}

impl Store {
    /// Turns an outcome into a value or an error.
    pub(super) fn result_of<T>(
        &self,
        coordinated: Coordinated<T>,
        segment: Segment,
        terms: Terms,
    ) -> Result<(T, Consistency), StoreError> {
        let Coordinated { outcome, epoch, full, .. } = coordinated;
        let whom = || {
            format!(
                "segment {segment} at epoch {epoch}, {} of {}",
                terms.consistency.name(),
                self.describe_owners(segment)
            )
        };
        match outcome {
            Outcome::Done(value, achieved) => Ok((value, achieved)),
            Outcome::Unavailable => {
                Err(StoreError::Unavailable(format!("too few owners are up ({}); nothing was done", whom())))
            }
            Outcome::NoSpace => Err(StoreError::Exhausted(format!(
                "the owners' {} ({}); nothing was done",
                self.describe_full(&full),
                whom()
            ))),
            Outcome::Aborted => Err(StoreError::Aborted(match full.is_empty() {
                true => format!("another writer was faster, or owners refused ({})", whom()),
                false => format!("too many owners' {} ({})", self.describe_full(&full), whom()),
            })),
            Outcome::Locked => Err(StoreError::Unavailable(format!(
                "other conditional writes of the key were faster until the deadline ({}); nothing was done",
                whom()
            ))),
            Outcome::Collected => {
                Err(StoreError::Aborted(format!("the key has moved to other owners meanwhile ({})", whom())))
            }
            Outcome::TimedOut => Err(StoreError::TimedOut(match full.is_empty() {
                true => format!("too few owners answered in time ({})", whom()),
                false => format!(
                    "some owners' {}, and too few others answered in time ({})",
                    self.describe_full(&full),
                    whom()
                ),
            })),
        }
    }

    /// Names the disks or memories that are full, for messages. This node's own disk is named by its folder, others by
    /// the node's address.
    fn describe_full(&self, full: &[NodeId]) -> String {
        let place = |id: &NodeId| match self.0.space.folder().filter(|_| *id == self.location().me()) {
            Some(folder) => folder.display().to_string(),
            None => self.location().address_of(*id).map(|a| format!("that of {a}")).unwrap_or_default(),
        };
        let on_disk = |id| self.location().layout().and_then(|layout| Some(layout.member(id)?.durable));
        let what = match full.iter().any(|id| on_disk(*id) != Some(false)) {
            true => "disks are full",
            false => "memory is full",
        };
        format!("{what}: {}", full.iter().map(place).collect::<Vec<_>>().join(", "))
    }

    /// The owners of a segment and their liveness, for messages.
    fn describe_owners(&self, segment: Segment) -> String {
        let Some(layout) = self.location().layout() else { return String::new() };
        let name = |id: NodeId| {
            let address = self.location().address_of(id).map(|a| a.to_string()).unwrap_or_default();
            let liveness = match self.location().liveness(id) {
                Liveness::Up => "up",
                Liveness::Suspect => "suspect",
                Liveness::Down => "down",
            };
            format!("{address} {liveness}")
        };
        let mut owners: Vec<NodeId> =
            layout.current_owners(segment).chain(layout.next_owners(segment)).collect();
        owners.sort_unstable();
        owners.dedup();
        owners.into_iter().map(name).collect::<Vec<_>>().join(", ")
    }
}

/// Why a change was not made to this record.
pub(super) fn unmet(why: Unmet, record: Option<&Record>, now_ms: u64) -> StoreError {
    match why {
        Unmet::Condition => {
            let there = record.filter(|record| record.visible(now_ms).is_some());
            StoreError::ConditionNotMet(there.map(Record::shown_version))
        }
        Unmet::NotANumber => StoreError::Impossible(
            "the value is not a whole number from -2^63 to 2^63-1, so it can't be incremented; nothing was done"
                .into(),
        ),
        Unmet::Overflow => {
            StoreError::Impossible("the sum would be above 2^63-1 or below -2^63; nothing was done".into())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::record;
    use crate::core::testing::ring_of;
    use crate::store::tests::member_of;
    use std::time::Duration;

    #[tokio::test]
    async fn errors_name_the_full_owners_even_if_the_outcome_is_unknown() {
        let layout = ring_of(3, 3, 4);
        let store = member_of(layout.clone()).await;
        let terms = store.terms(Consistency::Quorum, false, Duration::from_secs(1));
        for (outcome, unknown) in
            [(Outcome::NoSpace, false), (Outcome::Aborted, true), (Outcome::TimedOut, true)]
        {
            let full = vec![NodeId(2)];
            let ended = Coordinated::<()> { outcome, epoch: 1, version: record::Version::ABSENT, full };
            let error = store.result_of(ended, Segment(0), terms).unwrap_err();
            assert_eq!(error.outcome_unknown(), unknown, "{error}");
            let address = layout.member(NodeId(2)).unwrap().address.to_string();
            let named = format!("disks are full: that of {address}");
            assert!(error.to_string().contains(&named), "{error}");
        }
    }
}
