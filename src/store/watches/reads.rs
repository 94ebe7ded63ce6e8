//! The reads of one watch.
//!
//! Each key is first read with a small allowance. A larger value is read again when its size is known, a few megabytes
//! at a time, and only as fast as a client takes them. The reads wait in the fair queue as those of the client that pays
//! for the watch. They are never refused there, so a busy node makes a watch slow instead of ending it.

use crate::core::coordinator::{Client, LEAST_ALLOWANCE, Limit, Operation, Request};
use crate::core::quick::QuickMap;
use crate::core::record::Record;
use crate::core::request::quorum::Consistency;
use crate::store::calls::{Call, DEFAULT_TIMEOUT, Form, Recipient};
use crate::store::error::StoreError;
use crate::store::requests::{Requests, Results, channel};
use crate::wire::convert;
use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::Arc;

/// The most keys that a watch reads at the same time.
pub(super) const MOST_READS: usize = 128;

/// The most bytes of large values that it reads at the same time.
pub(super) const READ_BYTES: usize = 4 << 20;

/// The number of a read, its key, and what it has found.
pub(super) type Found = (u64, Bytes, Result<Record, StoreError>);

/// See the module's documentation. Dropping this cancels the reads that have not begun.
pub(super) struct Reads {
    requests: Arc<Requests>,
    pub(super) client: Client,
    form: Form,
    recipient: Arc<dyn Recipient>,
    results: Results,
    /// The reads in progress, by the numbers of their calls.
    running: QuickMap<u64, Read>,
    calls: u64,
    /// The reads that wait to be repeated, because their values are large.
    large: VecDeque<Read>,
    /// The sizes of the large values that are being read.
    large_bytes: usize,
}

struct Read {
    /// See [`WatchAction::Read`](crate::core::watch::WatchAction::Read).
    number: u64,
    key: Bytes,
    /// The size of the value, if it is known to be large; otherwise 0.
    size: u32,
}

impl Reads {
    pub(super) fn new(requests: Arc<Requests>, client: Client, form: Form) -> Self {
        let (recipient, results) = channel();
        let (running, large) = (QuickMap::default(), VecDeque::new());
        Reads { requests, client, form, recipient, results, running, calls: 0, large, large_bytes: 0 }
    }

    /// Forgets all reads.
    pub(super) fn clear(&mut self) {
        *self = Reads::new(self.requests.clone(), self.client, self.form);
    }

    /// The number of keys that have no result yet.
    pub(super) fn count(&self) -> usize {
        self.running.len() + self.large.len()
    }

    /// Whether any keys wait for [`Reads::begin_large`].
    pub(super) fn has_large(&self) -> bool {
        !self.large.is_empty()
    }

    pub(super) fn begin(&mut self, number: u64, keys: Vec<Bytes>) {
        // No owner has a key that is invalid.
        let keys = keys.into_iter().filter(|key| convert::key(key).is_ok());
        self.submit(keys.map(|key| Read { number, key, size: 0 }).collect());
    }

    /// Reads the next large values, up to [`READ_BYTES`].
    pub(super) fn begin_large(&mut self) {
        let mut next = Vec::new();
        while self.large_bytes < READ_BYTES
            && let Some(read) = self.large.pop_front()
        {
            self.large_bytes += read.size as usize;
            next.push(read);
        }
        self.submit(next);
    }

    /// Waits until some reads have ended, and returns those that have a result.
    pub(super) async fn next(&mut self) -> Vec<Found> {
        let (mut ended, mut found) = (Vec::new(), Vec::new());
        self.results.recv_many(&mut ended, MOST_READS).await;
        for (call, result) in ended {
            let Some(read) = self.running.remove(&call) else { continue };
            self.large_bytes -= read.size as usize;
            match result {
                Err(StoreError::OverAllowance(size)) => self.large.push_back(Read { size, ..read }),
                Err(StoreError::NotFound) => {
                    found.push((read.number, read.key, Ok(Record::as_read(None, 0))))
                }
                result => found.push((read.number, read.key, result.map(|reply| reply.into_record()))),
            }
        }
        found
    }

    fn submit(&mut self, reads: Vec<Read>) {
        let mut calls = Vec::with_capacity(reads.len());
        for read in reads {
            let operation = Operation::GetRecord;
            let mut request = Request::new(read.key.clone(), operation, Consistency::Quorum);
            // A value that keeps growing must fit in the end.
            request.allowance = Some(LEAST_ALLOWANCE.max(read.size.saturating_add(read.size / 2)));
            self.calls += 1;
            self.running.insert(self.calls, read);
            calls.push(Call::new(self.calls, request, Limit::Backpressure(DEFAULT_TIMEOUT)));
        }
        self.requests.begin(self.form, Some(self.client), calls, &self.recipient);
    }
}
