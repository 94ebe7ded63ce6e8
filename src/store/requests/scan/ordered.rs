//! Ordered scans: reads the stretches that a [`Merge`] wants, and then the values of the keys that it returns.

use super::memory::ScanMemory;
use super::{AskedLast, GROUP, Message, Requests, Shown, Stopped, Wanted};
use crate::core::coordinator::LEAST_ALLOWANCE;
use crate::core::record::structure::Kind;
use crate::core::record::{FOLDER_CONTENT_TYPE, Record};
use crate::core::request::ordered::Merge;
use crate::core::request::question::Stretch;
use crate::core::request::quorum::Consistency;
use crate::store::error::StoreError;
use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use std::collections::HashMap;
use std::sync::Arc;

/// The most concurrent calls to one owner for the first pages of stretches.
const GROUPS: usize = 4;

/// Fewer stretches are not worth a call of their own.
const LEAST_GROUP: usize = 16;

/// The stretches that are in progress. Most of them have their pages already.
const STRETCHES_AT_ONCE: usize = 64;

/// The values that are read ahead, so that their round trips overlap.
const VALUES_AHEAD: usize = 32;

impl Requests {
    pub(super) async fn scan_ordered(
        self: &Arc<Self>,
        wanted: &Wanted,
        mut merge: Merge,
        memory: &ScanMemory,
        message: &mut Message,
    ) -> Result<(), Stopped> {
        let (empty, mut asked_last) = self.survey(wanted, message).await?;
        let of_merge = memory.another();
        merge.skip(&empty);
        if !wanted.keys_only {
            merge.want_values(message.left);
        }
        loop {
            for stretches in merge.wanted().chunks(GROUPS * GROUP) {
                self.read_into(&mut merge, wanted, stretches, &mut asked_last, message).await?;
            }
            of_merge.grow(merge.bytes().saturating_sub(of_merge.bytes())).map_err(StoreError::from)?;
            self.send_keys(wanted, merge.take(), memory, message).await?;
            if merge.has_ended() {
                return message.send(Bytes::new()).await;
            }
        }
    }

    /// Gives the merge the pages of these stretches. No key can be returned before all have arrived, so the caller gets
    /// messages meanwhile that only say that the scan is getting on.
    async fn read_into(
        &self,
        merge: &mut Merge,
        wanted: &Wanted,
        stretches: &[Stretch],
        asked_last: &mut AskedLast,
        message: &mut Message,
    ) -> Result<(), Stopped> {
        let (began_ms, mut read) = (self.owner.time_of_read(), HashMap::new());
        let mut groups = Vec::new();
        for group in stretches.chunks(stretches.len().div_ceil(GROUPS).max(LEAST_GROUP)) {
            let mut asked_last = asked_last.clone();
            groups.push(async move {
                self.read_ahead(wanted, group, &mut asked_last).await.map(|pages| (pages, asked_last))
            });
        }
        for (pages, more) in try_join_all(groups).await? {
            read.extend(pages);
            asked_last.silent.extend(more.silent);
        }
        let (asked_last, stretches) = (&*asked_last, stretches.to_vec());
        let pages = stream::iter(stretches).map(|stretch| {
            let read = read.remove(&stretch.segment).unwrap_or_default();
            let allowance = LEAST_ALLOWANCE.max(stretch.max_bytes as u32);
            async move {
                match self
                    .stretch(wanted, stretch.clone(), read, (began_ms, Some(allowance)), asked_last)
                    .await
                {
                    // A large value is read later, when its key is next.
                    Err(StoreError::OverAllowance(_)) => {
                        let keys = Stretch { keys_only: true, ..stretch };
                        self.stretch(wanted, keys, Vec::new(), (began_ms, None), asked_last).await
                    }
                    scanned => scanned,
                }
            }
        });
        let mut pages = pages.buffer_unordered(STRETCHES_AT_ONCE);
        while let Some(scanned) = pages.try_next().await? {
            let segment = scanned.segment;
            let (page, now_ms) = self.take_in(scanned, message).await?;
            merge.add(segment, page, now_ms);
            if message.is_due() {
                message.send(merge.page_token().clone()).await?;
            }
        }
        Ok(())
    }

    /// Adds keys and folders to the message, until the caller has enough.
    async fn send_keys(
        &self,
        wanted: &Wanted,
        keys: Vec<(Bytes, Record)>,
        memory: &ScanMemory,
        message: &mut Message,
    ) -> Result<(), Stopped> {
        let at_once = VALUES_AHEAD.min(message.left.try_into().unwrap_or(usize::MAX));
        let read = |(key, record), allowance| self.with_value(wanted, key, record, allowance);
        let mut keys = memory.read_ahead(keys, (at_once, LEAST_ALLOWANCE), read).boxed();
        while let Some((read, _read_ahead)) = keys.try_next().await? {
            let Some((key, record, achieved)) = read else { continue };
            wanted.check(&key, &record)?;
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
        allowance: Option<u32>,
    ) -> Result<Option<Shown>, StoreError> {
        if Kind::of_tree(&listed.content_type).is_some() {
            return self.with_members(wanted, key, listed, allowance).await;
        }
        let has_value = listed.value.as_ref().is_some_and(|value| !value.is_empty());
        if wanted.keys_only || has_value || listed.content_type == FOLDER_CONTENT_TYPE {
            return Ok(Some((key, listed, Consistency::All)));
        }
        self.read_again(wanted, key, listed, allowance).await
    }
}

#[cfg(test)]
mod tests {
    use super::super::{MESSAGE_AFTER, STRETCH_TIMEOUT};
    use super::*;
    use crate::core::coordinator::{Operation, Request};
    use crate::core::request::change::{Change, Edit};
    use crate::core::request::ordered::{Order, START};
    use crate::core::testing::ring_of;
    use crate::location::access::Access;
    use crate::store::tests::member_of;
    use tokio::time::Instant;

    #[tokio::test]
    async fn slow_first_round_sends_a_message_that_does_not_end_the_scan() {
        let layout = ring_of(1, 1, 4);
        let merge = Merge::new(layout.segments, Bytes::new(), Order::default(), Bytes::new());
        let store = member_of(layout).await;
        // Without any record, the scan would need no round.
        let delete = Operation::Change(Change { condition: None, edit: Edit::Delete });
        let delete = Request::new("key".into(), delete, Consistency::All);
        store.requests.carry_out(delete, STRETCH_TIMEOUT, &Access::FULL).await.unwrap();
        let wanted = Wanted::keys(Bytes::new(), Instant::now() + STRETCH_TIMEOUT);
        let (sender, mut parts) = tokio::sync::mpsc::channel(8);
        let mut message = Message::new(sender, Access::FULL, Bytes::new(), u64::MAX);
        message.begun -= MESSAGE_AFTER;

        let memory = ScanMemory::new(store.requests.budget.nothing()).await.unwrap();
        store.requests.scan_ordered(&wanted, merge, &memory, &mut message).await.unwrap();

        let tokens: Vec<_> = std::iter::from_fn(|| Some(parts.try_recv().ok()?.unwrap().next)).collect();
        assert_eq!(tokens[0], START);
        assert_eq!(tokens[tokens.len() - 1], "");
    }
}
