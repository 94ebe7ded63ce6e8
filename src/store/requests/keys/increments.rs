//! Increments of one key that wait at its coordinator share a round.
//!
//! Each conditional write takes two rounds of questions, and the writes of a key run one after another. So on a popular
//! counter most increments wait. When the key is free, all that wait become one conditional write, which adds their
//! sum. Each gets the value that it would have got if they had run one after another.
//!
//! The write is judged before the earliest of their deadlines, or not at all. The others then get another round.
//!
//! Only increments of the same sign are added up. So if the sum fits into a number, every value before it does, too.

use crate::core::record::ttl::Ttl;
use crate::core::request::change::{Change, Edit, Unmet, number};
use crate::core::request::machine::Terms;
use crate::core::request::quorum::Consistency;
use crate::core::request::update::Updated;
use crate::core::ring::node::Moment;
use crate::core::ring::token::Epoch;
use crate::store::Store;
use crate::store::error::StoreError;
use crate::store::requests::coordinator::CROWDED;
use crate::store::requests::driver::MAX_TICK;
use crate::store::requests::keys::key_turns::KeyTurn;
use crate::store::requests::outcome::unmet;
use crate::store::requests::request::{Reply, RequestKind};
use crate::store::requests::routing::Attempt;
use crate::wire::trace::Trace;
use bytes::Bytes;
use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use tokio::sync::oneshot;
use tokio::time::timeout_at;

/// One increment, as a client asked for it.
#[derive(Clone, Copy, Debug)]
pub(in crate::store::requests) struct Increment {
    pub(in crate::store::requests) by: i64,
    /// When a new value expires.
    pub(in crate::store::requests) ttl: Option<Ttl>,
    /// The epoch at which it was routed to this node.
    pub(in crate::store::requests) epoch: Epoch,
    pub(in crate::store::requests) deadline: Moment,
}

/// An increment that waits until its key is free. When a round with it begins, its request gets a channel for the
/// result.
#[derive(Debug)]
struct Waiting {
    increment: Increment,
    begin: oneshot::Sender<oneshot::Receiver<Result<Attempt, StoreError>>>,
}

/// An increment whose round has begun.
#[derive(Debug)]
struct Begun {
    increment: Increment,
    result: oneshot::Sender<Result<Attempt, StoreError>>,
}

/// The increments that wait, by key.
#[derive(Debug, Default)]
pub(in crate::store) struct Increments(Mutex<HashMap<Bytes, Vec<Waiting>>>);

impl Increments {
    /// Adds an increment. Returns whether it is the first of its key that waits.
    fn push(&self, key: Bytes, waiting: Waiting) -> bool {
        let mut keys = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let same_key = keys.entry(key).or_default();
        same_key.push(waiting);
        same_key.len() == 1
    }

    /// Removes the increments of a key.
    fn take(&self, key: &Bytes) -> Vec<Waiting> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(key).unwrap_or_default()
    }
}

impl Store {
    /// Adds to the number under a key as its coordinator.
    pub(in crate::store::requests) async fn add(
        &self,
        key: Bytes,
        increment: Increment,
    ) -> Result<Attempt, StoreError> {
        let (begin, mut begun) = oneshot::channel();
        if self.0.increments.push(key.clone(), Waiting { increment, begin }) {
            // A task of its own, because the round must go on if the client of this increment is gone.
            tokio::spawn(Trace::follow(Trace::current(), self.clone().add_waiting(key)));
        }
        let deadline = self.at(increment.deadline);
        let result = match timeout_at(deadline, &mut begun).await {
            Ok(result) => result.ok(),
            Err(_elapsed) => {
                begun.close();
                begun.try_recv().ok()
            }
        };
        let Some(result) = result else {
            return Err(StoreError::unavailable(
                "timed out while waiting for other requests for this key; nothing was done",
            ));
        };
        // The round notices its deadline at the next tick, and then knows more than this request.
        match timeout_at(deadline + MAX_TICK, result).await {
            Ok(Ok(result)) => result,
            _ => Err(StoreError::TimedOut("too few owners answered in time".into())),
        }
    }

    /// Carries out the increments of a key that wait when it is free.
    async fn add_waiting(self, key: Bytes) {
        let Ok(turn) = self.0.key_turns.write(&key).await else {
            for Waiting { begin, .. } in self.0.increments.take(&key) {
                let (result, receiver) = oneshot::channel();
                let _client_is_gone = begin.send(receiver);
                let _client_is_gone = result.send(Err(StoreError::unavailable(CROWDED)));
            }
            return;
        };
        let _working = self.0.admission.at_once();
        let (now, epoch) = (self.now(), self.location().layout().map_or(0, |layout| layout.epoch));
        let (mut up, mut down) = (Vec::new(), Vec::new());
        for Waiting { increment, begin } in self.0.increments.take(&key) {
            let (result, receiver) = oneshot::channel();
            if now >= increment.deadline || begin.send(receiver).is_err() {
                continue;
            }
            if increment.epoch != epoch {
                // Another node may coordinate the key now.
                let _client_is_gone = result.send(Ok(Attempt::PassedBack(epoch)));
                continue;
            }
            let same_sign = if increment.by < 0 { &mut down } else { &mut up };
            same_sign.push(Begun { increment, result });
        }
        let mut groups = vec![down, up];
        while let Some(group) = groups.pop() {
            groups.extend(self.add_up(&turn, &key, group).await);
        }
    }

    /// Carries out increments as one write. If it did nothing, returns the groups that need another round.
    async fn add_up(&self, turn: &KeyTurn<'_>, key: &Bytes, mut together: Vec<Begun>) -> Vec<Vec<Begun>> {
        let Some(first) = together.first().map(|first| first.increment) else { return Vec::new() };
        let Some(by) = together.iter().try_fold(0_i64, |sum, one| sum.checked_add(one.increment.by)) else {
            return halves(together);
        };
        let deadlines = together.iter().map(|one| one.increment.deadline);
        let (judge_by, deadline) =
            (deadlines.clone().min().unwrap_or_default(), deadlines.max().unwrap_or_default());
        let change = Change { condition: None, edit: Edit::Increment { by, ttl: first.ttl } };
        let terms = Terms { judge_by, ..Terms::new(Consistency::Quorum, false, self.now(), deadline) };
        let mut again = Vec::new();
        let updated = async {
            let segment = self.layout()?.segment(key);
            let updated = self.update(turn, key.clone(), segment, change, terms).await?;
            let epoch = updated.epoch;
            self.result_of(updated, segment, terms).map(|(updated, _)| (updated, epoch))
        };
        let ended = match updated.await {
            Ok((Updated { made: Err(Unmet::Overflow), .. }, _)) if together.len() > 1 => {
                return halves(together);
            }
            Ok((Updated { made: Err(why), record, now_ms }, _)) => Err(unmet(why, record.as_ref(), now_ms)),
            Ok((Updated { made: Ok(()), record, .. }, epoch)) => {
                let sum = record.and_then(|record| Some((number(&record)?, record.shown_version(), epoch)));
                sum.ok_or_else(|| StoreError::Internal("the sum is not a number".into()))
            }
            Err(error @ StoreError::Unavailable(_)) if self.now() >= judge_by => {
                let now = self.now();
                again.push(together.extract_if(.., |one| now < one.increment.deadline).collect());
                Err(error)
            }
            Err(error) => Err(error),
        };
        let mut left = ended;
        for Begun { increment, result } in together.into_iter().rev() {
            let answer = left.clone().map(|(value, version, epoch)| {
                let reply = Reply::new(RequestKind::Increment, version, Consistency::Quorum, epoch);
                Attempt::Done(Reply { sum: value, ..reply })
            });
            let _client_is_gone = result.send(answer);
            left = left.map(|(value, version, epoch)| (value - increment.by, version.just_before(), epoch));
        }
        again
    }
}

/// Splits increments whose sum is too large. Halving soon leaves those alone that are too large themselves.
fn halves(mut together: Vec<Begun>) -> Vec<Vec<Begun>> {
    vec![together.split_off(together.len() / 2), together]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::testing::ring_of;
    use crate::location::access::Access;
    use crate::store::requests::request::{Operation, Request};
    use crate::store::tests::member_of;
    use futures_util::future::join_all;
    use std::time::Duration;

    const TIMEOUT: Duration = Duration::from_secs(20);

    fn increment(key: &Bytes, by: i64) -> Request {
        let change = Change { condition: None, edit: Edit::Increment { by, ttl: None } };
        Request::new(key.clone(), Operation::Change(change), Consistency::Quorum).unwrap()
    }

    /// Lets increments wait until the key is free, and returns their results.
    async fn at_once(store: &Store, numbers: &[i64]) -> Vec<Result<Reply, StoreError>> {
        let key = Bytes::from("k");
        let turn = store.0.key_turns.write(&key).await.unwrap();
        let add = |by: &i64| store.carry_out(increment(&key, *by), TIMEOUT, &Access::FULL);
        let mut all = std::pin::pin!(join_all(numbers.iter().map(add)));
        assert!(futures_util::poll!(&mut all).is_pending());
        drop(turn);
        all.await
    }

    fn values(results: &[Result<Reply, StoreError>]) -> Vec<Option<i64>> {
        results.iter().map(|result| Some(result.as_ref().ok()?.sum)).collect()
    }

    #[tokio::test]
    async fn increments_that_wait_share_a_write_and_each_gets_its_own_value() {
        let store = member_of(ring_of(1, 1, 4)).await;
        let results = at_once(&store, &[1, 2, -5, 3]).await;
        assert_eq!(values(&results), [Some(1), Some(3), Some(1), Some(6)]);
        let versions: Vec<_> = results.into_iter().map(|result| result.unwrap().version).collect();
        assert!(versions[0] < versions[1] && versions[1] < versions[3] && versions[3] < versions[2]);
    }

    #[tokio::test]
    async fn an_increment_that_is_too_large_fails_alone() {
        let store = member_of(ring_of(1, 1, 4)).await;
        assert_eq!(values(&at_once(&store, &[i64::MAX - 5]).await), [Some(i64::MAX - 5)]);
        assert_eq!(values(&at_once(&store, &[2, 7, 3]).await), [Some(i64::MAX - 3), None, Some(i64::MAX)]);
        assert_eq!(
            values(&at_once(&store, &[i64::MAX, i64::MAX, -1]).await),
            [None, None, Some(i64::MAX - 1)]
        );
    }

    #[tokio::test]
    async fn an_increment_whose_time_runs_out_while_it_waits_does_nothing() {
        let store = member_of(ring_of(1, 1, 4)).await;
        let key = Bytes::from("k");
        let turn = store.0.key_turns.write(&key).await.unwrap();
        let timeout = Duration::from_millis(20);
        let ended = store.carry_out(increment(&key, 1), timeout, &Access::FULL).await.unwrap_err();
        assert!(matches!(ended, StoreError::Unavailable(_)), "{ended}");
        drop(turn);
        assert_eq!(values(&at_once(&store, &[1]).await), [Some(1)]);
    }

    #[tokio::test]
    async fn an_increment_does_not_outlive_its_deadline_in_a_round_with_others() {
        let store = member_of(ring_of(1, 1, 4)).await;
        let (key, now) = (Bytes::from("k"), store.now());
        let turn = store.0.key_turns.write(&key).await.unwrap();
        let begun = |by, deadline| {
            let (result, ended) = oneshot::channel();
            (Begun { increment: Increment { by, ttl: None, epoch: 0, deadline }, result }, ended)
        };
        let ((late, refused), (other, added)) = (begun(10, now), begun(1, now + TIMEOUT));
        let again = store.add_up(&turn, &key, vec![late, other]).await.pop().unwrap();
        assert!(matches!(refused.await, Ok(Err(StoreError::Unavailable(_)))));
        assert!(store.add_up(&turn, &key, again).await.is_empty());
        assert!(matches!(added.await, Ok(Ok(Attempt::Done(Reply { sum: 1, .. })))));
    }
}
