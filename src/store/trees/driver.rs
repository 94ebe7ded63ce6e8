//! Carries out the calls of trees as requests, and puts their faults into words.

use super::charge::Charge;
use crate::core::coordinator::{Operation, Reply, Request};
use crate::core::record::{Record, Version};
use crate::core::request::change::{Change, Condition, Edit};
use crate::core::request::quorum::Consistency;
use crate::core::ring::node::RingId;
use crate::core::tree::{Collection, Driver, Fault, Fetch, MAX_WORK_BYTES, TreeId};
use crate::location::access::Access;
use crate::store::calls::DEFAULT_TIMEOUT;
use crate::store::error::StoreError;
use crate::store::requests::Requests;
use crate::store::ring::Ring;
use crate::wire::status::quoted;
use crate::wire::texts::LOST_VALUE;
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::time::Instant;

/// The requests for the pages of one change, read or cycle of sweeps.
pub(crate) struct PageRequests {
    pub(super) ring: Arc<Ring>,
    pub(super) requests: Arc<Requests>,
    pub(crate) charge: Charge,
    /// The last tree of which a page was not found.
    damaged: Mutex<Option<TreeId>>,
}

impl PageRequests {
    pub(super) fn new(ring: Arc<Ring>, requests: Arc<Requests>, charge: Charge) -> Self {
        PageRequests { ring, requests, charge, damaged: Mutex::default() }
    }

    /// The tree whose page is [lost](Fault::Lost).
    pub(crate) fn damaged(&self) -> Option<TreeId> {
        *self.damaged.lock()
    }

    async fn carry_out(&self, request: Request) -> Result<Reply, StoreError> {
        let call = self.requests.call(0, request, Instant::now() + DEFAULT_TIMEOUT);
        self.requests.carry_out_own(call, Some(Access::FULL.client())).await
    }

    /// The error for a change of this key, which is locked. No root was written, whatever came of its pages.
    pub(crate) fn explain(fault: Fault<StoreError>, key: &[u8]) -> StoreError {
        let key = quoted(key);
        match fault {
            Fault::Lost => StoreError::ValueLost(format!(
                "{LOST_VALUE} {key}: a part of it was damaged on a disk, and no owner that is up has a good copy; start \
                 all owners, or restore the key, or delete it"
            )),
            Fault::TooMuch => StoreError::TooLarge(format!(
                "one command reads at most {} MiB of pages; nothing was done: use fewer members at once",
                MAX_WORK_BYTES >> 20
            )),
            Fault::AnchorBusy => StoreError::Unavailable(format!(
                "{key} has had too many names in a short time; nothing was done: try again in a minute"
            )),
            Fault::Driver(StoreError::Exhausted(why)) => StoreError::Exhausted(why),
            Fault::Driver(why) if why.outcome_unknown() => StoreError::Unavailable(format!(
                "too few owners of a page of {key} have answered in time; nothing was done"
            )),
            Fault::Driver(why) => StoreError::Unavailable(format!("for a page of {key}: {why}")),
        }
    }

    /// The same for a read without a lock. A sweep may have deleted the pages of its root since.
    pub(crate) async fn explain_read(
        &self,
        fault: Fault<StoreError>,
        key: &Bytes,
        read: &Collection,
    ) -> StoreError {
        if !matches!(fault, Fault::Lost) {
            return Self::explain(fault, key);
        }
        match self.get(key.clone()).await.map(|record| Collection::of_record(&record)) {
            Ok(Some(present)) if present.has_pages_of(read) => Self::explain(fault, key),
            Ok(_) => StoreError::Unavailable(format!(
                "{} has changed while it was read: read it again",
                quoted(key)
            )),
            Err(why) => why,
        }
    }
}

impl Fetch for PageRequests {
    type Error = StoreError;

    async fn page(&self, key: Bytes, bytes: usize) -> Result<Option<Bytes>, StoreError> {
        let get = |consistency| Request {
            allowance: Some(bytes as u32),
            ..Request::new(key.clone(), Operation::Get, consistency)
        };
        if let Ok(found) = self.carry_out(get(Consistency::One)).await {
            return Ok(Some(found.value));
        }
        match self.carry_out(get(Consistency::Quorum)).await {
            Err(StoreError::NotFound | StoreError::ValueLost(_)) => {
                *self.damaged.lock() = TreeId::of_key(&key);
                Ok(None)
            }
            found => Ok(Some(found?.value)),
        }
    }

    fn reserve(&self, bytes: usize) -> bool {
        self.charge.reserve(bytes)
    }

    async fn wait_for_memory(&self, kept: usize, bytes: usize) -> Result<(), StoreError> {
        self.charge.wait(kept, bytes).await
    }
}

impl Driver for PageRequests {
    fn ring(&self) -> RingId {
        self.ring.layout().map_or(RingId(0), |layout| layout.ring)
    }

    async fn get(&self, key: Bytes) -> Result<Record, StoreError> {
        let get = Request::new(key, Operation::GetRecord, Consistency::Quorum);
        match self.carry_out(get).await {
            Err(StoreError::ValueLost(_)) => Ok(Record::tombstone(Version::ABSENT).lost()),
            Err(StoreError::NotFound) => Ok(Record::as_read(None, 0)),
            found => Ok(found?.into_record()),
        }
    }

    async fn write(
        &self,
        key: Bytes,
        value: Option<Bytes>,
        condition: Option<Condition>,
    ) -> Result<bool, StoreError> {
        let edit =
            value.map_or(Edit::Delete, |value| Edit::Put { value, content_type: String::new(), ttl: None });
        let change = Request::new(key, Operation::Change(Change { condition, edit }), Consistency::Quorum);
        match self.carry_out(change).await {
            Err(StoreError::ConditionNotMet(_)) => Ok(false),
            written => written.map(|_| true),
        }
    }
}
