//! Reads pages of scans from this node's replica, for itself and for others.

use super::Owner;
use crate::core::replica::count::Count;
use crate::core::request::question::{Answer, Question, ScanPage, Stretch};
use crate::core::ring::node::NodeId;
use crate::core::ring::segment_set::SegmentSet;
use crate::core::ring::token::{Epoch, Segment};
use crate::store::error::StoreError;
use bytes::Bytes;
use std::sync::Arc;
use tokio::sync::TryAcquireError;

/// The most pages that are read or wait for a thread.
pub(super) const MAX_PAGES: usize = 64;

/// The most threads that read pages. The allocator keeps some megabytes for each thread that has done so.
pub(super) const PAGE_READERS: usize = 8;

/// The most threads that build bitmaps for scans. They wait for writes, so on a stalled disk they must not be those
/// that read pages.
pub(super) const BITMAP_BUILDERS: usize = 2;

/// An owner answers a question for the pages of many segments when it has read this many bytes, and leaves out the
/// other segments.
const GROUP_BYTES: usize = 128 << 10;

pub(super) fn busy(_none_left: TryAcquireError) -> StoreError {
    StoreError::unavailable("this node is reading as many pages as it can")
}

impl Owner {
    /// Reads pages on a blocking thread, as soon as fewer than [`PAGE_READERS`] do.
    pub(super) async fn read_pages<T: Send + 'static>(
        self: &Arc<Self>,
        read: impl FnOnce(&Owner) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let _never_closed = self.page_readers.acquire().await;
        self.blocking(read).await
    }

    /// Answers a question for a page, perhaps from disk. It gets silence if too many pages are being read, and the asking
    /// node retries.
    pub(super) async fn page(self: &Arc<Self>, question: Question) -> Answer {
        let Ok(_being_read) = self.pages.try_acquire() else { return Answer::Silence };
        self.read_pages(move |owner| owner.answer_here(&question)).await.unwrap_or(Answer::Silence)
    }

    /// Blocks.
    fn answer_here(&self, question: &Question) -> Result<Answer, StoreError> {
        self.replica()?.answer(question).map_err(|error| self.storage_error(&error))
    }

    /// The segments that have no record with a prefix. If the caller gives up, a bitmap that was begun is still built
    /// for the next one.
    pub(in crate::store) async fn empty_segments(
        self: &Arc<Self>,
        epoch: Epoch,
        prefix: Bytes,
    ) -> Result<SegmentSet, StoreError> {
        if let Some(empty) = self.replica()?.cached_empty_segments(epoch, &prefix) {
            return Ok(empty);
        }
        let turn = self.bitmap_builders.clone().acquire_owned().await;
        self.blocking(move |owner| {
            let _until_built = turn;
            owner.replica()?.empty_segments(epoch, &prefix).map_err(|refusal| owner.refused(&refusal))
        })
        .await
    }

    /// Counts the keys of segments. That may read all of them, so it counts as a page.
    pub(in crate::store) async fn count(
        self: &Arc<Self>,
        epoch: Epoch,
        segments: Vec<Segment>,
        now_ms: u64,
    ) -> Result<Vec<(Segment, Count)>, StoreError> {
        self.blocking(move |owner| {
            let _being_read = owner.pages.try_acquire().map_err(busy)?;
            owner.replica()?.count(epoch, &segments, now_ms).map_err(|refusal| owner.refused(&refusal))
        })
        .await
    }

    /// Reads the first pages of several segments for the node `from`, until they have [`GROUP_BYTES`].
    pub(in crate::store) async fn pages(
        self: &Arc<Self>,
        from: NodeId,
        epoch: Epoch,
        stretches: Vec<Stretch>,
    ) -> Result<Vec<(Segment, ScanPage)>, StoreError> {
        let _being_read = self.pages.try_acquire().map_err(busy)?;
        self.ring.reach(from, epoch).await?;
        self.read_pages(move |owner| {
            let mut pages = Vec::new();
            let mut bytes = 0;
            for stretch in stretches {
                let segment = stretch.segment;
                let question = Question::Page { epoch, stretch, allowance: Some(GROUP_BYTES as u32) };
                // A large page is left out.
                if let Answer::Page(page) = owner.answer_here(&question)? {
                    bytes += page.bytes();
                    pages.push((segment, page));
                }
                if bytes >= GROUP_BYTES {
                    break;
                }
            }
            Ok(pages)
        })
        .await
    }
}
