//! Many requests in one call.

use super::{Awaiting, Call, Requests, stopped};
use crate::core::coordinator::{Reply, Request};
use crate::core::request::HEDGE;
use crate::location::access::Access;
use crate::store::calls::{Holding, Recipient, ResultSender};
use crate::store::error::StoreError;
use crate::wire::budget::Held;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// The most items that a batch has in progress. It keeps a few batches from filling the node's queue.
const AT_ONCE: usize = 128;

/// The most items in one batch.
pub(crate) const MAX_ITEMS: usize = 1000;

/// The most bytes in one answer. It must fit a message with everything around it.
const MAX_ANSWER_BYTES: usize = crate::wire::MAX_MESSAGE_BYTES - (64 << 10);

/// What a result is counted as besides its value and content type. Its versions, numbers and lengths take up to 41
/// bytes. The rest, for [`MAX_ITEMS`] results, fits between [`MAX_ANSWER_BYTES`] and the limit of a message.
const REPLY_BYTES: usize = 24;

/// The result of one item.
type Ended = Result<Reply, StoreError>;

/// Takes the results of a batch.
struct OfBatch {
    sender: ResultSender,
    /// The size of the values that are made from trees. Those that can't fit into the answer are not made.
    expected: AtomicUsize,
}

impl Recipient for OfBatch {
    fn receive(&self, number: u64, result: Result<Box<Reply>, StoreError>) {
        self.sender.receive(number, result);
    }

    fn is_gone(&self, number: u64) -> bool {
        self.sender.is_gone(number)
    }

    fn expect(&self, bytes: usize) -> Result<(), StoreError> {
        let add = |expected| Some(expected + bytes).filter(|sum| *sum <= MAX_ANSWER_BYTES);
        let added = self.expected.try_update(Ordering::Relaxed, Ordering::Relaxed, add);
        added.map(drop).map_err(|_full| Answers::too_large())
    }
}

/// Counts the size of a batch's results.
struct Answers<'a> {
    /// The batch's share of the node's memory budget, if the server counts it.
    held: Option<&'a Held>,
    bytes: usize,
}

impl Answers<'_> {
    fn too_large() -> StoreError {
        StoreError::TooLarge(
            "the values of this batch are too large for one answer: read this key again".into(),
        )
    }

    /// Fails for a read if the answer is full already.
    fn has_room_for(&self, request: &Request) -> Result<(), StoreError> {
        let full = self.bytes >= MAX_ANSWER_BYTES;
        if full && request.reads() { Err(Self::too_large()) } else { Ok(()) }
    }

    /// Counts a result. A value that doesn't fit is replaced by an error. The result of a write is always kept, because
    /// the client must know it.
    fn fit(&mut self, ended: Ended) -> Ended {
        let size = match &ended {
            Ok(reply) => REPLY_BYTES + reply.value.len() + reply.content_type.len(),
            Err(error) => REPLY_BYTES + error.to_string().len(),
        };
        self.bytes += size;
        let room = match self.bytes <= MAX_ANSWER_BYTES {
            true => self.held.map_or(Ok(()), |held| held.grow(size)).map_err(StoreError::from),
            false => Err(Self::too_large()),
        };
        match (room, ended) {
            (Err(error), Ok(reply)) if !reply.value.is_empty() => {
                self.bytes -= size;
                Err(error)
            }
            (_, ended) => ended,
        }
    }
}

impl Requests {
    /// Carries out all items of a batch: those for one key in order, the others at the same time. An invalid item fails
    /// by itself. `held` is the batch's share of the node's memory budget.
    pub(crate) async fn batch(
        self: &Arc<Self>,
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
        let (deadline, mut answers) = (Instant::now() + timeout, Answers { held, bytes: 0 });
        let sequence = items.iter().flatten().any(|request| !request.reads()).then(|| self.new_sequence());
        let (sender, mut ended): (ResultSender, _) = mpsc::unbounded_channel();
        let bytes = items.iter().flatten().map(Request::bytes).sum();
        let to = Holding::new(OfBatch { sender, expected: AtomicUsize::new(0) });
        let awaiting = Awaiting { to, requests: self, access, bytes };
        let mut items = items.into_iter().enumerate().peekable();
        let (mut results, mut came): (Vec<Option<Ended>>, _) = (vec![None; count], Vec::new());
        let (mut running, mut hangs) = (0, false);
        loop {
            // While items hang, later writes begin all the same, so that their time doesn't run out.
            let (mut calls, most) = (Vec::new(), if hangs { running + AT_ONCE } else { AT_ONCE });
            let fits = |item: &Result<Request, _>, running| {
                running < if item.as_ref().is_ok_and(Request::reads) { AT_ONCE } else { most }
            };
            while let Some((at, item)) = items.next_if(|(_, item)| fits(item, running + calls.len())) {
                match item.and_then(|request| answers.has_room_for(&request).map(|()| request)) {
                    Ok(request) => calls.push(Call { sequence, ..self.call(at as u64, request, deadline) }),
                    Err(error) => results[at] = Some(answers.fit(Err(error))),
                }
            }
            running += calls.len();
            if running == 0 || self.inbox.0.is_closed() {
                return Ok(results
                    .into_iter()
                    .map(|result| result.unwrap_or_else(|| Err(stopped())))
                    .collect());
            }
            awaiting.submit(calls);
            hangs = tokio::time::timeout(HEDGE, ended.recv_many(&mut came, MAX_ITEMS)).await.is_err();
            running -= came.len();
            came.drain(..).for_each(|(at, result)| {
                results[at as usize] = Some(answers.fit(result.map(|reply| *reply)))
            });
        }
    }
}
