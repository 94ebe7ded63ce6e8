//! Answers reads at ONE from this node's [cache](crate::cache), for keys whose first owner is another node.
//!
//! Each cached value comes from an owner's replica, and never from another cache. So it is at most one `ttl` older than
//! what a read at ONE may return anyway.

use super::{Call, Form, Recipient, Requests};
use crate::cache::{Cache, CacheConfig};
use crate::client::Found;
use crate::core::coordinator::{Client, Operation, Reply, RequestKind};
use crate::core::request::quorum::Consistency;
use crate::core::ring::layout::Layout;
use crate::core::ring::node::Liveness;
use crate::store::error::StoreError;
use crate::store::ring::Ring;
use std::sync::Arc;

/// The cache of a node. It uses the upper bound of the ring's time, so it leaves each value that may have expired to
/// the key's leader.
pub(super) fn cache(config: CacheConfig, ring: Arc<Ring>) -> Cache {
    Cache::with_clock(config, move || {
        let location = ring.location();
        location.known_time().map(|time| time.date_ms(time.latest_ms))
    })
}

impl Requests {
    /// Whether a call may be answered from the cache: it is a read at ONE that waits for no other request, and another
    /// node is the first owner of its key.
    pub(super) fn may_be_cached(&self, Call { request, sequence, .. }: &Call, layout: &Layout) -> bool {
        let is_at_one = request.consistency == Consistency::One && !request.fallback_to_one;
        let first_owner = || {
            let mut owners = layout.read_owners(layout.segments.segment(request.token)).into_iter();
            owners.find(|id| self.ring.location().liveness(*id) == Liveness::Up)
        };
        is_at_one
            && request.operation == Operation::Get
            && sequence.is_none()
            && self.cache.is_on()
            && first_owner() != Some(self.ring.me)
    }

    /// Answers a read from the cache, or loads the value into it first.
    pub(super) fn get_cached(self: &Arc<Self>, get: Call, client: Client, to: &Arc<dyn Recipient>) {
        let number = get.number;
        if let Some(found) = self.cache.kept(&get.request.key) {
            return to.receive(number, self.reply(found));
        }
        let (requests, to) = (self.clone(), to.clone());
        tokio::spawn(async move {
            to.receive(number, requests.load(get, client).await.and_then(|found| requests.reply(found)))
        });
    }

    fn reply(
        &self,
        Found { value, version, content_type, expires_at_ms, .. }: Found,
    ) -> Result<Box<Reply>, StoreError> {
        let reply = Reply::new(RequestKind::Get, version, Consistency::One, self.ring.layout()?.epoch);
        Ok(Box::new(Reply { value, content_type, expires_at_ms, ..reply }))
    }

    async fn load(&self, get: Call, client: Client) -> Result<Found, StoreError> {
        let key = get.request.key.clone();
        let deadline = self.deadline(get.limit);
        let load = async {
            match self.carry_out_in(Form::Value, get, Some(client)).await {
                Ok(Reply { value, version, content_type, expires_at_ms, consistency, .. }) => {
                    Ok(Some(Found { value, version, content_type, expires_at_ms, consistency }))
                }
                Err(StoreError::NotFound) => Ok(None),
                Err(error) => Err(error),
            }
        };
        let loaded = tokio::time::timeout_at(deadline, self.cache.load(&key, load)).await;
        let late = "timed out while waiting for another read of this key; nothing was done";
        loaded.map_err(|_elapsed| StoreError::unavailable(late))??.ok_or(StoreError::NotFound)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::coordinator::Request;
    use crate::core::testing::ring_of;
    use crate::location::access::Access;
    use crate::store::tests::member_of;
    use bytes::Bytes;
    use futures_util::poll;
    use std::pin::pin;
    use std::time::Duration;
    use tokio::time::Instant;

    fn get(key: &Bytes, consistency: Consistency, fallback_to_one: bool) -> Request {
        Request { fallback_to_one, ..Request::new(key.clone(), Operation::Get, consistency) }
    }

    #[tokio::test]
    async fn only_reads_at_one_that_would_be_forwarded_use_the_cache() {
        let layout = ring_of(3, 3, 4);
        let store = member_of(layout.clone()).await;
        let first = |key: &Bytes| layout.coordinators(layout.segment(key))[0];
        for key in (0..100).map(|number| Bytes::from(number.to_string())) {
            let forwarded = first(&key) != store.ring.location().me();
            let may_be_cached = |consistency, fallback_to_one| {
                store.requests.may_be_cached(
                    &store.requests.call(0, get(&key, consistency, fallback_to_one), Instant::now()),
                    &layout,
                )
            };
            assert_eq!(may_be_cached(Consistency::One, false), forwarded);
            assert!(!may_be_cached(Consistency::One, true));
            assert!(!may_be_cached(Consistency::Quorum, false) && !may_be_cached(Consistency::All, false));
        }
    }

    #[tokio::test]
    async fn waiting_for_another_read_of_the_key_ends_at_the_deadline() {
        let layout = ring_of(3, 1, 4);
        let store = member_of(layout.clone()).await;
        let mut keys = (0..).map(|number: u32| Bytes::from(number.to_string()));
        let key =
            keys.find(|key| !layout.may_coordinate(store.ring.location().me(), layout.segment(key))).unwrap();
        let get = || get(&key, Consistency::One, false);
        // No node answers it.
        let mut patient = pin!(store.requests.carry_out(get(), Duration::from_secs(3600), &Access::FULL));
        assert!(poll!(&mut patient).is_pending());
        let error =
            store.requests.carry_out(get(), Duration::from_millis(50), &Access::FULL).await.unwrap_err();
        std::assert_matches!(&error, StoreError::Unavailable(why) if why.contains("another read"), "{error}");
        assert_eq!(store.requests.in_flight(), 1);
        assert!(poll!(&mut patient).is_pending());
    }
}
