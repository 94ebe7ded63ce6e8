//! Turns the failure of a request into an error that says what happened, why, and whether anything was done.

use super::Requests;
use crate::core::coordinator::{Excess, Failure, Operation, Request, RequestKind};
use crate::core::record::database::is_internal;
use crate::core::record::intent::is_decision;
use crate::core::request::change::Unmet;
use crate::core::request::quorum::{Consistency, all_meet};
use crate::core::ring::layout::Layout;
use crate::core::ring::node::{Liveness, NodeId};
use crate::core::ring::token::Segment;
use crate::core::transaction::{MAX_KEYS, MAX_READ_BYTES, MAX_RETURNED_BYTES, MAX_USED_BYTES};
use crate::store::error::StoreError;
use crate::wire::texts::{LOST_VALUE, NOT_A_NUMBER};
use crate::wire::{status, store as pb};
use bytes::Bytes;

fn too_large(excess: Excess) -> StoreError {
    let limit = match excess {
        Excess::Keys => format!("a transaction has at most {MAX_KEYS} keys"),
        Excess::Read => {
            let (read, used) = (MAX_READ_BYTES >> 20, MAX_USED_BYTES >> 20);
            format!("a transaction looks at values of at most {read} MiB, or {used} MiB if it writes")
        }
        Excess::Returned => format!("the results of a transaction have at most {MAX_RETURNED_BYTES} bytes"),
        Excess::Held => return StoreError::NoMemory,
    };
    StoreError::TooLarge(format!("{limit}: use fewer keys at once; nothing was done"))
}

impl Requests {
    /// The error of a request that has failed at this layout.
    pub(super) fn explain(&self, failure: Failure, request: &Request, layout: &Layout) -> StoreError {
        let (epoch, segment) = match &request.operation {
            Operation::Scan(scanning) => (layout.epoch, scanning.stretch.segment),
            _ => (layout.epoch, layout.segments.segment(request.token)),
        };
        let nothing_done = |why: &str| StoreError::Unavailable(format!("{why}; nothing was done"));
        let whom = || {
            let (consistency, owners) = (request.consistency.name(), self.describe_owners(segment));
            format!("segment {segment} at epoch {epoch}, {consistency} of {owners}")
        };
        let owner = |node: NodeId| {
            let address = self.ring.location().address_of(node).map(|address| address.to_string());
            format!("the owner {node:.8} at {}", address.unwrap_or_default())
        };
        match failure {
            Failure::NotFound => StoreError::NotFound,
            Failure::Expired(_, why) => self.explain(*why, request, layout),
            Failure::ValueLost => StoreError::ValueLost(status::lost_value(
                &request.key,
                request.operation == Operation::GetLocal,
            )),
            Failure::PerhapsNotFound => StoreError::unavailable(
                "too few owners are up: the one that answered has no value, and the others may have one",
            ),
            Failure::Unmet(Unmet::Condition, current) => StoreError::ConditionNotMet(current),
            Failure::NotYet { ticket, never_expires } => StoreError::NotYet { ticket, never_expires },
            Failure::TooManyWaiters => {
                StoreError::exhausted("this client has its whole share of the puts that may wait at a node: let fewer wait; nothing was done")
            }
            Failure::Unmet(Unmet::NotANumber, _) => StoreError::Impossible(NOT_A_NUMBER.into()),
            Failure::Unmet(Unmet::Structure, _) => StoreError::IsStructure,
            Failure::Unmet(Unmet::Overflow, _) => StoreError::SumOutOfRange,
            Failure::UnmetAt(position, why, current) => {
                let Operation::Transact(it) = &request.operation else { unreachable!("only it has items") };
                let key = it.keys()[it.items()[position].0].key.clone();
                match why {
                    Unmet::Condition => StoreError::ConditionNotMetAt { position, key, current },
                    _ => StoreError::Impossible(self.of_key(key, Failure::Unmet(why, current), layout).1),
                }
            }
            // A client can neither put nor delete the claim or the receipt of a shard.
            Failure::Undone(key, why)
                if *why == Failure::ValueLost && is_internal(&key) && !is_decision(&key) =>
            {
                StoreError::ValueLost(format!(
                    "{LOST_VALUE} a group's own key: it was damaged on a disk, and no owner that is up has a good \
                     copy; start all owners, or stop the workers and run `storectl group rm`; nothing was done"
                ))
            }
            Failure::Undone(key, why) => match self.of_key(key, *why, layout) {
                (StoreError::Aborted(_) | StoreError::TimedOut(_), text) => nothing_done(&text),
                (StoreError::Unavailable(_), text) => StoreError::Unavailable(text),
                (StoreError::Exhausted(_), text) => StoreError::Exhausted(text),
                (StoreError::ValueLost(why), _) if !request.reads() => {
                    StoreError::ValueLost(format!("{why}, without other keys; nothing was done"))
                }
                (error, _) => error,
            },
            Failure::Undecided(key, why) => match self.of_key(key, *why, layout) {
                (StoreError::TimedOut(_), text) => StoreError::TimedOut(text),
                (_, text) => StoreError::Aborted(text),
            },
            Failure::NotHeld => StoreError::NotHeld,
            Failure::OverAllowance(size) => StoreError::OverAllowance(size),
            Failure::TooLarge(excess) => too_large(excess),
            Failure::LargeCollection(key, kind) => StoreError::LargeCollection(key, kind),
            Failure::TooSlow(keys) => nothing_done(&format!(
                "the transaction of {keys} keys did not end in time: use fewer keys, or a longer timeout for the \
                 client's requests"
            )),
            Failure::Overloaded | Failure::CoordinatorOverloaded => StoreError::Overloaded,
            Failure::Crowded => nothing_done("too many requests for this key are waiting"),
            Failure::KeyBusy => nothing_done("timed out while waiting for other requests for this key"),
            Failure::Late => nothing_done("the deadline passed before this node could begin the request"),
            Failure::NoOwnerUp => {
                nothing_done(&format!("no owner of segment {segment} is up at epoch {epoch}"))
            }
            Failure::NoOwnerReached | Failure::Unsent => nothing_done(&format!(
                "no owner of segment {segment} could be reached in time at epoch {epoch}"
            )),
            Failure::TimedOut if request.operation == Operation::GetLocal => {
                StoreError::unavailable("this node's disk did not answer in time")
            }
            Failure::SlowDisk => nothing_done("this node's disk did not answer in time"),
            Failure::SlowProgram => nothing_done("the commands or scripts for this key took too long: let each do less"),
            Failure::NoQuorum => {
                let is_up = |id| self.ring.location().liveness(id) == Liveness::Up;
                // A conditional write needs a quorum, whatever it asks for.
                let needed = request.consistency.max(Consistency::Quorum);
                if !all_meet(&layout.owner_sets(segment), needed, is_up) {
                    return nothing_done(&format!("too few owners are up ({})", whom()));
                }
                let why = "they are slow or have lost data, see `storectl doctor`";
                nothing_done(&format!("too few owners answered in time ({}): {why}", whom()))
            }
            Failure::NoSpace(full) => {
                let is_step = request.kind() == RequestKind::Step;
                let advice = if is_step { "; to free space, delete keys one at a time" } else { "" };
                let (full, whom) = (self.describe_full(&full), whom());
                StoreError::Exhausted(format!("the owners' {full} ({whom}{advice}); nothing was done"))
            }
            Failure::Uncommitted => StoreError::Aborted(format!("the leader has changed before the commit ({})", whom())),
            Failure::TimedOut => StoreError::TimedOut(format!("too few owners answered in time ({})", whom())),
            Failure::PutOff => StoreError::PutOff,
            Failure::PassedBack(epoch) => StoreError::PassedBack(epoch),
            Failure::Declined(why) => StoreError::Declined(why),
            Failure::InDoubt(None) => StoreError::Aborted(format!(
                "the write's leader has failed, and the owners of segment {segment} can't tell \
                 what came of it, or have not kept its long reply"
            )),
            Failure::ExpiresEarly => StoreError::Aborted(
                "the time of the write's leader may have been behind, so the value may expire too early: its \
                 machine was paused, or it has heard no other member's clock since its start"
                    .into(),
            ),
            Failure::InDoubt(Some(why)) => {
                let why = self.explain(*why, request, layout).to_string();
                let why = why.trim_end_matches("; nothing was done");
                StoreError::Aborted(format!(
                    "the write's leader has failed, and then: {why}"
                ))
            }
            Failure::CoordinatorLost(node) => {
                StoreError::Aborted(format!("the connection to {} broke", owner(node)))
            }
            Failure::CoordinatorSilent(node) => {
                StoreError::TimedOut(format!("{} did not answer in time", owner(node)))
            }
            Failure::Reported { code, message, is_unknown } => {
                pb::Failure { code, message, outcome_unknown: is_unknown, ..pb::Failure::default() }.into()
            }
        }
    }

    /// The error of a request that this node has made for another one, and a text for it that names its key.
    fn of_key(&self, key: Bytes, why: Failure, layout: &Layout) -> (StoreError, String) {
        let name = match is_internal(&key) {
            true if is_decision(&key) => "the decision of a transaction".into(),
            true => "the state of a group".into(),
            false => status::quoted(&key),
        };
        let error = self.explain(why, &Request::new(key, Operation::Look(true), Consistency::Quorum), layout);
        let text = format!("for {name}: {error}");
        (error, text)
    }

    /// Names the disks or memories that are full, for messages. This node's own disk is named by its folder, others by
    /// the node's address.
    fn describe_full(&self, full: &[NodeId]) -> String {
        let place = |id: &NodeId| match self.owner.space.folder().filter(|_| *id == self.ring.me) {
            Some(folder) => folder.display().to_string(),
            None => self.ring.location().address_of(*id).map(|a| format!("that of {a}")).unwrap_or_default(),
        };
        let on_disk = |id| self.ring.location().layout().and_then(|layout| Some(layout.member(id)?.durable));
        let what = match full.iter().any(|id| on_disk(*id) != Some(false)) {
            true => "disks are full",
            false => "memory is full",
        };
        format!("{what}: {}", full.iter().map(place).collect::<Vec<_>>().join(", "))
    }

    /// The owners of a segment and their liveness, for messages.
    fn describe_owners(&self, segment: Segment) -> String {
        let Some(layout) = self.ring.location().layout() else { return String::new() };
        let name = |id: NodeId| {
            let address = self.ring.location().address_of(id).map(|a| a.to_string()).unwrap_or_default();
            let liveness = match self.ring.location().liveness(id) {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::testing::ring_of;
    use crate::store::tests::member_of;

    #[tokio::test]
    async fn an_error_names_the_full_owners() {
        let layout = ring_of(3, 3, 4);
        let store = member_of(layout.clone()).await;
        let request = Request::new("k".into(), Operation::Get, Consistency::Quorum);
        let error = store.requests.explain(Failure::NoSpace(vec![NodeId(2)]), &request, &layout);
        assert!(!error.outcome_unknown(), "{error}");
        let address = layout.member(NodeId(2)).unwrap().address.to_string();
        assert!(error.to_string().contains(&format!("disks are full: that of {address}")), "{error}");
    }
}
