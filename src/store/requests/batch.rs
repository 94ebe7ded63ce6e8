//! Many requests in one call.

use crate::location::access::Access;
use crate::store::Store;
use crate::store::error::StoreError;
use crate::store::requests::request::{Reply, Request};
use crate::wire::budget::Held;
use bytes::Bytes;
use futures_util::StreamExt;
use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use std::vec::IntoIter;
use tokio::time::Instant;

/// The most keys that a batch works on at the same time. It limits the memory for values, which is counted only after
/// they have arrived.
const AT_ONCE: usize = 128;

/// The keys whose items are carried out together. If one of them takes long, the others of other keys go on.
const TOGETHER: usize = 16;

/// The most items in one batch.
pub(crate) const MAX_ITEMS: usize = 1000;

/// The most bytes in one answer. It must fit a message with everything around it.
const MAX_ANSWER_BYTES: usize = crate::wire::MAX_MESSAGE_BYTES - (64 << 10);

/// What a result is counted as besides its value and content type. Its versions, numbers and lengths take up to 41
/// bytes. The rest, for [`MAX_ITEMS`] results, fits between [`MAX_ANSWER_BYTES`] and the limit of a message.
const REPLY_BYTES: usize = 24;

/// The result of one item.
type Ended = Result<Reply, StoreError>;

/// Counts the size of a batch's results.
struct Answers<'a> {
    /// The batch's share of the node's memory budget, if the server counts it.
    held: Option<&'a Held>,
    bytes: AtomicUsize,
}

impl Answers<'_> {
    fn too_large() -> StoreError {
        StoreError::TooLarge(
            "the values of this batch are too large for one answer: read this key again".into(),
        )
    }

    /// Fails for a read if the answer is full already.
    fn has_room_for(&self, request: &Request) -> Result<(), StoreError> {
        let full = self.bytes.load(Ordering::Relaxed) >= MAX_ANSWER_BYTES;
        if full && request.reads() { Err(Self::too_large()) } else { Ok(()) }
    }

    /// Counts a result. A value that doesn't fit is replaced by an error. The result of a write is always kept, because
    /// the client must know it.
    fn fit(&self, ended: Ended) -> Ended {
        let size = match &ended {
            Ok(reply) => REPLY_BYTES + reply.value.len() + reply.content_type.len(),
            Err(error) => REPLY_BYTES + error.to_string().len(),
        };
        let before = self.bytes.fetch_add(size, Ordering::Relaxed);
        let room = match before + size <= MAX_ANSWER_BYTES {
            true => self.held.map_or(Ok(()), |held| held.grow(size)).map_err(StoreError::from),
            false => Err(Self::too_large()),
        };
        match (room, ended) {
            (Err(error), Ok(reply)) if !reply.value.is_empty() => {
                self.bytes.fetch_sub(size, Ordering::Relaxed);
                Err(error)
            }
            (_, ended) => ended,
        }
    }
}

impl Store {
    /// Carries out all items of a batch: those for one key in order, the others at the same time. An invalid item fails
    /// by itself. `held` is the batch's share of the node's memory budget.
    pub(crate) async fn batch(
        &self,
        items: Vec<Result<Request, StoreError>>,
        timeout: Duration,
        held: Option<&Held>,
        access: &Access,
    ) -> Result<Vec<Ended>, StoreError> {
        let count = items.len();
        if count > MAX_ITEMS {
            return Err(StoreError::Invalid(format!(
                "a batch has at most {MAX_ITEMS} items, this one has {count}; nothing was done"
            )));
        }
        let (deadline, answers) = (Instant::now() + timeout, Answers { held, bytes: AtomicUsize::new(0) });
        let mut results = Vec::with_capacity(count);
        let mut by_key: HashMap<Bytes, Vec<(usize, Request)>> = HashMap::new();
        for (at, item) in items.into_iter().enumerate() {
            match item {
                Ok(request) => by_key.entry(request.key.clone()).or_default().push((at, request)),
                Err(invalid) => results.push((at, answers.fit(Err(invalid)))),
            }
        }
        let (mut queues, mut all): (Vec<_>, _) =
            (by_key.into_values().map(Vec::into_iter).collect(), Vec::new());
        while !queues.is_empty() {
            let some = queues.split_off(queues.len().saturating_sub(TOGETHER));
            all.push(self.in_turns(some, deadline, &answers, access));
        }
        let mut all = futures_util::stream::iter(all).buffer_unordered(AT_ONCE / TOGETHER);
        while let Some(ended) = all.next().await {
            results.extend(ended);
        }
        drop(all);
        results.sort_unstable_by_key(|(at, _)| *at);
        Ok(results.into_iter().map(|(_, result)| result).collect())
    }

    /// Carries out the items of some keys. The next items begin when the last one of each key has ended.
    async fn in_turns(
        &self,
        mut queues: Vec<IntoIter<(usize, Request)>>,
        deadline: Instant,
        answers: &Answers<'_>,
        access: &Access,
    ) -> Vec<(usize, Ended)> {
        let mut ended = Vec::new();
        while queues.iter().any(|queue| queue.len() > 0) {
            let (mut places, mut requests) = (Vec::new(), Vec::new());
            for (at, request) in queues.iter_mut().filter_map(Iterator::next) {
                match answers.has_room_for(&request) {
                    Ok(()) => {
                        places.push(at);
                        requests.push((request, deadline));
                    }
                    Err(error) => ended.push((at, answers.fit(Err(error)))),
                }
            }
            let results = self.carry_out_all(&requests, access).await;
            ended.extend(places.into_iter().zip(results).map(|(at, result)| (at, answers.fit(result))));
        }
        ended
    }
}
