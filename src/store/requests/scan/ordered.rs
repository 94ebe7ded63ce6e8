//! Ordered scans: reads the stretches that a [`Merge`] wants, and then the values of the keys that it returns.

use super::{GROUP, Message, Requests, STRETCH_TIMEOUT, Scanned, Stopped, Wanted};
use crate::core::coordinator::{Operation, Request};
use crate::core::record::{FOLDER_CONTENT_TYPE, Record};
use crate::core::request::ordered::Merge;
use crate::core::request::question::Stretch;
use crate::core::request::quorum::Consistency;
use crate::core::ring::node::NodeId;
use crate::core::ring::token::Segment;
use crate::store::error::StoreError;
use crate::wire::budget::Held;
use bytes::Bytes;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::time::Instant;

/// The stretches of a round are read in so many groups at the same time.
const GROUPS: usize = 4;

/// The stretches of a group that are in progress. Most of them have their pages already.
const STRETCHES_AT_ONCE: usize = 16;

/// The values that are read at the same time. Each may have a megabyte.
const VALUES_AT_ONCE: usize = 32;

impl Requests {
    pub(super) async fn scan_ordered(
        self: &Arc<Self>,
        wanted: &Wanted,
        mut merge: Merge,
        held: Option<&Held>,
        message: &mut Message,
    ) -> Result<(), Stopped> {
        let (mut silent, mut counted) = (BTreeSet::new(), 0);
        loop {
            for (segment, scanned) in self.read_round(wanted, merge.wanted(), &mut silent).await? {
                let (page, now_ms) = self.take_in(scanned, message).await?;
                merge.add(segment, page, now_ms);
            }
            let bytes = merge.bytes().max(counted);
            held.map_or(Ok(()), |held| held.grow(bytes - counted)).map_err(StoreError::from)?;
            counted = bytes;
            self.send_keys(wanted, merge.take(), message).await?;
            if merge.has_ended() {
                return message.send(Bytes::new()).await;
            }
            // An empty token would say that the scan is complete.
            if message.is_due() && !merge.page_token().is_empty() {
                message.send(merge.page_token().clone()).await?;
            }
        }
    }

    async fn read_round(
        &self,
        wanted: &Wanted,
        stretches: Vec<Stretch>,
        silent: &mut BTreeSet<NodeId>,
    ) -> Result<Vec<(Segment, Scanned)>, StoreError> {
        let size = stretches.len().div_ceil(GROUPS).clamp(STRETCHES_AT_ONCE, GROUP);
        let groups: Vec<_> = stretches.chunks(size).map(<[_]>::to_vec).collect();
        let known = silent.clone();
        let mut read =
            stream::iter(groups).map(|it| self.read_group(wanted, it, known.clone())).buffered(GROUPS);
        let mut all = Vec::new();
        while let Some((mut pages, mut more_silent)) = read.try_next().await? {
            all.append(&mut pages);
            silent.append(&mut more_silent);
        }
        Ok(all)
    }

    /// Also returns the owners that are silent now.
    async fn read_group(
        &self,
        wanted: &Wanted,
        group: Vec<Stretch>,
        mut silent: BTreeSet<NodeId>,
    ) -> Result<(Vec<(Segment, Scanned)>, BTreeSet<NodeId>), StoreError> {
        let began_ms = self.owner.time_of_read();
        let mut read = self.read_ahead(wanted, &group, &mut silent).await?;
        let pages = stream::iter(group).map(|stretch| {
            let (segment, read, silent) = (stretch.segment, read.remove(&stretch.segment), &silent);
            async move {
                Ok((
                    segment,
                    self.stretch(wanted, stretch, read.unwrap_or_default(), began_ms, silent).await?,
                ))
            }
        });
        let pages: Result<_, StoreError> = pages.buffer_unordered(STRETCHES_AT_ONCE).try_collect().await;
        Ok((pages?, silent))
    }

    /// Adds keys and folders to the message, until the caller has enough.
    async fn send_keys(
        &self,
        wanted: &Wanted,
        keys: Vec<(Bytes, Record)>,
        message: &mut Message,
    ) -> Result<(), Stopped> {
        let at_once = VALUES_AT_ONCE.min(message.left.try_into().unwrap_or(usize::MAX));
        let mut keys =
            stream::iter(keys).map(|(key, record)| self.with_value(wanted, key, record)).buffered(at_once);
        while let Some(read) = keys.try_next().await? {
            let Some((key, record, achieved)) = read else { continue };
            wanted.check_lost(&key, &record)?;
            message.achieve(achieved);
            let wants_more = message.add(key.clone(), record);
            if !wants_more || message.is_due() {
                message.send(key).await?;
            }
            if !wants_more {
                return Err(None);
            }
        }
        Ok(())
    }

    /// A key with its value, if the scan wants that; `None` if it was deleted meanwhile.
    async fn with_value(
        &self,
        wanted: &Wanted,
        key: Bytes,
        listed: Record,
    ) -> Result<Option<(Bytes, Record, Consistency)>, StoreError> {
        if wanted.keys_only || listed.content_type == FOLDER_CONTENT_TYPE {
            return Ok(Some((key, listed, Consistency::All)));
        }
        let operation = if wanted.local { Operation::GetLocal } else { Operation::Get };
        let request = Request::new(key.clone(), operation, wanted.consistency);
        let request = Request { fallback_to_one: wanted.fallback_to_one, ..request };
        let deadline = wanted.deadline.into_iter().fold(Instant::now() + STRETCH_TIMEOUT, Instant::min);
        match self.carry_out_own(self.call(0, request, deadline), false).await {
            Ok(reply) => Ok(Some((key, reply.clone().into_record(), reply.consistency))),
            Err(StoreError::NotFound) => Ok(None),
            Err(StoreError::ValueLost(_)) => Ok(Some((key, listed.lost(), Consistency::All))),
            Err(error) => Err(error),
        }
    }
}
