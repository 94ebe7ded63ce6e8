//! Sends digests to tools and nodes that compare them, and pages of segments to the participants of an upgrade.

use super::Owner;
use crate::core::replica::Wanted;
use crate::core::replica::digest::{Digest, MAX_COMPARED, PartSet};
use crate::core::ring::token::{Epoch, Segment};
use crate::location::tasks;
use crate::store::error::StoreError;
use crate::wire::budget::Held;
use crate::wire::convert::{self, id_bytes};
use crate::wire::store::{
    CompareDigestsRequest, CompareDigestsResponse, DigestsResponse, KeyedRecord, PullSegmentRequest,
    PullSegmentResponse, SegmentDigest,
};
use bytes::Bytes;
use prost::{Message, length_delimiter_len};
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;

/// The size of a page that is sent to another node. It is large enough to be worth a message.
const SENT_PAGE_BYTES: usize = 32 << 10;

/// The size of a page that this node reads for itself.
pub(in crate::store) const READ_PAGE_BYTES: usize = 256 << 10;

/// The most pages that wait to be sent while the next ones are read.
const PAGES_AHEAD: usize = READ_PAGE_BYTES / SENT_PAGE_BYTES;

/// After this time without a page, an empty one is sent.
const SIGN_OF_LIFE: Duration = Duration::from_secs(1);

/// How long a puller may take to receive a page. This is longer than the puller itself waits for one.
const TAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The most nodes that are served at the same time. Each may hold a few pages. The others get an error, and try
/// again.
pub(super) const MAX_PULLERS: usize = 64;

/// The memory for one segment in an answer with digests, including the encoded copy.
const LISTED_DIGEST_BYTES: usize = size_of::<SegmentDigest>() + 64;

/// Checks a list of segments in a request: at most `most`, and none twice.
pub(in crate::store) fn listed(
    numbers: impl ExactSizeIterator<Item = u32>,
    most: usize,
) -> Result<Vec<Segment>, StoreError> {
    if numbers.len() > most {
        return Err(StoreError::Invalid(format!("a request can name at most {most} segments")));
    }
    let mut seen = HashSet::with_capacity(numbers.len());
    let once = |number| {
        let segment = convert::segment(number)?;
        match seen.insert(segment) {
            true => Ok(segment),
            false => Err(StoreError::Invalid(format!("segment {segment} is listed twice"))),
        }
    };
    numbers.map(once).collect()
}

/// The digests of these segments, or of all that this node holds if the list is empty. May block.
pub(crate) fn tell_digests(
    owner: &Owner,
    asked: Vec<u32>,
    held: Option<&Held>,
) -> Result<DigestsResponse, StoreError> {
    let layout = owner.ring.layout()?;
    let segments = match asked.is_empty() {
        true => layout.slots(owner.ring.me).into_iter().map(|slot| slot.segment).collect(),
        false => listed(asked.into_iter(), layout.segments.get())?,
    };
    held.map_or(Ok(()), |held| held.grow(segments.len() * LISTED_DIGEST_BYTES))?;
    let replica = owner.replica()?;
    let digests =
        segments.into_iter().map(|it| replica.digest(layout.epoch, it).map(|digest| digest_to(it, digest)));
    let segments = digests.collect::<Result<_, _>>().map_err(|refusal| owner.refused(&refusal))?;
    Ok(DigestsResponse { epoch: layout.epoch, segments })
}

/// Says which of these segments differ from this node's. May block.
pub(in crate::store) fn compare(
    owner: &Owner,
    request: CompareDigestsRequest,
    held: Option<&Held>,
) -> Result<CompareDigestsResponse, StoreError> {
    let segments = listed(request.segments.iter().map(|asked| asked.segment), MAX_COMPARED)?;
    let mut response = CompareDigestsResponse::default();
    for (segment, asked) in segments.into_iter().zip(&request.segments) {
        let theirs = convert::digest(&asked.digest)?;
        let differs = owner.replica()?.differs(request.epoch, segment, theirs);
        if let Some(own) = differs.map_err(|refusal| owner.refused(&refusal))? {
            response.differing.push(asked.segment);
            if request.in_parts {
                let parts = convert::parts_to(&own);
                held.map_or(Ok(()), |held| held.grow(parts.len()))?;
                response.parts.push(parts);
            }
        }
    }
    Ok(response)
}

/// The protobuf form of a segment's digest.
pub(in crate::store) fn digest_to(segment: Segment, digest: Digest) -> SegmentDigest {
    SegmentDigest { segment: segment.0.into(), digest: id_bytes(digest.0), ..SegmentDigest::default() }
}

/// Sends segments to a puller, page by page, as fast as it takes them. No thread waits for a slow puller. Fails if
/// [`MAX_PULLERS`] are being served.
pub(in crate::store) fn serve(
    owner: Arc<Owner>,
    request: PullSegmentRequest,
) -> Result<ReceiverStream<Result<PullSegmentResponse, StoreError>>, StoreError> {
    listed(
        request.segments.iter().map(|asked| asked.segment),
        owner.ring.layout_for_copies()?.segments.get(),
    )?;
    let mut wanted =
        request.segments.into_iter().map(wanted).collect::<Result<Vec<_>, convert::Malformed>>()?;
    // The answer ends at a segment that this node has lost, so the others come first.
    let lost: HashSet<_> = owner.replica()?.lost().slots.iter().map(|slot| slot.segment).collect();
    wanted.sort_by_key(|wanted| lost.contains(&wanted.segment));
    let served = owner.pullers.clone().try_acquire_owned();
    let served = served.map_err(|_none_left| {
        StoreError::exhausted(
            "this node is already sending segments to as many nodes as it can; nothing was done",
        )
    })?;
    let (sender, receiver) = mpsc::channel(PAGES_AHEAD);
    let epoch = request.epoch;
    tasks::spawn(async move {
        for wanted in wanted {
            match serve_segment(&owner, epoch, wanted, &sender).await {
                Ok(true) => {}
                Ok(false) => break,
                Err(error) => {
                    let _puller_gone = sender.send_timeout(Err(error), TAKE_TIMEOUT).await;
                    break;
                }
            }
        }
        drop(served);
    });
    Ok(ReceiverStream::new(receiver))
}

fn wanted(asked: SegmentDigest) -> Result<Wanted, convert::Malformed> {
    let missing = (asked.parts != 0).then(|| (PartSet(asked.parts), asked.has.into_iter().collect()));
    Ok(Wanted { segment: convert::segment(asked.segment)?, digest: convert::digest(&asked.digest)?, missing })
}

/// The protobuf form.
pub(in crate::store) fn wanted_to(Wanted { segment, digest, missing }: Wanted) -> SegmentDigest {
    let (parts, has) = missing.map(|(parts, held)| (parts.0, Vec::from_iter(held))).unwrap_or_default();
    SegmentDigest { parts, has, ..digest_to(segment, digest) }
}

type Pages = mpsc::Sender<Result<PullSegmentResponse, StoreError>>;

/// Sends one segment. Returns `false` if the puller is gone or takes too long.
async fn serve_segment(
    owner: &Arc<Owner>,
    epoch: Epoch,
    wanted: Wanted,
    pages: &Pages,
) -> Result<bool, StoreError> {
    let wanted = Arc::new(wanted);
    let (mut after, mut sent) = (None::<Bytes>, Instant::now());
    loop {
        let asked = wanted.clone();
        let read =
            owner.with_replica(move |it| it.page_for(epoch, &asked, after.as_deref(), READ_PAGE_BYTES));
        let page = read.await?;
        after = page.next;
        let keyed = |(key, record)| KeyedRecord { key, record: Some(convert::record_to(record)) };
        let mut records = page.records.into_iter().map(keyed).peekable();
        loop {
            let (mut some, mut left) = (Vec::new(), SENT_PAGE_BYTES);
            while let Some(next) = records.next_if(|next| some.is_empty() || size(next) <= left) {
                left = left.saturating_sub(size(&next));
                some.push(next);
            }
            let done = after.is_none() && records.peek().is_none();
            // The puller gives up if it hears nothing while this node finds only records that it has already.
            if !some.is_empty() || done || sent.elapsed() > SIGN_OF_LIFE {
                sent = Instant::now();
                let segment = wanted.segment.0.into();
                let response = PullSegmentResponse { segment, records: some, done, clock: page.clock };
                if pages.send_timeout(Ok(response), TAKE_TIMEOUT).await.is_err() {
                    return Ok(false);
                }
            }
            match records.peek() {
                Some(_) => {}
                None if done => return Ok(true),
                None => break,
            }
        }
    }
}

/// The size of a record in a message.
fn size(record: &KeyedRecord) -> usize {
    let len = record.encoded_len();
    1 + length_delimiter_len(len) + len
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::record::{MAX_CONTENT_TYPE_BYTES, MAX_KEY_BYTES, MAX_VALUE_BYTES, Record, Version};
    use crate::core::replica::SnapshotPage;
    use crate::core::ring::node::NodeId;
    use crate::core::testing::ring_of;
    use crate::storage::engine::hooked::FaultyEngine;
    use crate::store::tests::{member_of, member_with};
    use crate::wire::MAX_MESSAGE_BYTES;
    use crate::wire::budget::Budget;
    use futures_util::StreamExt;
    use std::sync::Arc;
    use tonic::Code;

    #[tokio::test]
    async fn an_unreadable_record_found_by_a_scan_stops_the_node() {
        let engine = Arc::new(FaultyEngine::default());
        let store = member_with(ring_of(1, 3, 4), engine.clone(), None).await;
        engine.hook.is_unreadable.store(true, std::sync::atomic::Ordering::Relaxed);
        let epoch = store.ring.layout().unwrap().epoch;
        let page = store.owner.with_replica(move |replica| replica.snapshot(epoch, Segment(0), None, 1));
        let error = page.await.unwrap_err();
        assert_eq!(error.class().grpc, Code::Aborted, "{error}");
        let why = tokio::time::timeout(Duration::from_secs(20), store.owner.failed()).await;
        assert!(why.expect("the failure is reported at once").contains("a block"));
    }

    #[test]
    fn slow_pullers_block_no_thread_and_are_limited() {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_all().max_blocking_threads(1).build().unwrap().block_on(async {
            let store = member_of(ring_of(1, 3, 4)).await;
            let (segment, layout) = (Segment(0), store.ring.layout().unwrap());
            let slot = layout.slot(NodeId(1), segment).unwrap();
            let record = Record::value(Version { hlc: 1, node: 1 }, vec![0; SENT_PAGE_BYTES]);
            // More than are read ahead.
            let keys = 0..2 * PAGES_AHEAD as u8;
            let records = keys.map(|key| (Bytes::from(vec![key]), record.clone())).collect();
            let page = SnapshotPage { records, next: None, clock: 1 };
            store.owner.replica().unwrap().absorb(layout.epoch, slot, page).unwrap();
            let digest = SegmentDigest { digest: vec![0; 16].into(), ..SegmentDigest::default() };
            let request =
                PullSegmentRequest { epoch: layout.epoch, segments: vec![digest], ..Default::default() };
            let pull = || serve(store.owner.clone(), request.clone());
            let mut served: Vec<_> = (0..MAX_PULLERS).map(|_| pull().unwrap()).collect();
            for pages in &mut served {
                pages.next().await.unwrap().unwrap();
            }
            assert_eq!(pull().map(|_| ()).unwrap_err().class().grpc, Code::ResourceExhausted);
            let free = tokio::time::timeout(Duration::from_secs(5), tokio::task::spawn_blocking(|| ()));
            free.await.expect("a thread is free").unwrap();
            drop(served);
            while pull().is_err() {
                tokio::task::yield_now().await;
            }
        });
    }

    #[tokio::test]
    async fn a_list_of_segments_names_each_once_and_its_answer_is_counted() {
        let store = member_of(ring_of(3, 3, 4)).await;
        let epoch = store.ring.layout().unwrap().epoch;
        let code = |error: StoreError| error.class().grpc;
        let told = |asked: &[u32], budget| {
            let held = Budget::new(budget).hold(0).unwrap();
            tell_digests(&store.owner, asked.to_vec(), Some(&held))
                .map(|told| told.segments.len())
                .map_err(code)
        };
        assert_eq!([told(&[], 4096), told(&[3, 1], 4096)], [Ok(4), Ok(2)]);
        assert_eq!(told(&[1, 3, 1], 4096), Err(Code::InvalidArgument));
        assert_eq!(told(&[0, 1, 2, 3, 4], 4096), Err(Code::InvalidArgument));
        assert_eq!(told(&[], 100), Err(Code::ResourceExhausted));

        let list = |segments: &mut dyn Iterator<Item = u32>| -> Vec<SegmentDigest> {
            let digest = id_bytes(7);
            let one = |segment| SegmentDigest { segment, digest: digest.clone(), ..Default::default() };
            segments.map(one).collect()
        };
        let compared = |segments: &mut dyn Iterator<Item = u32>, budget| {
            let held = Budget::new(budget).hold(0).unwrap();
            let request = CompareDigestsRequest {
                epoch,
                segments: list(segments),
                in_parts: true,
                ..Default::default()
            };
            compare(&store.owner, request, Some(&held)).map(|answer| answer.parts.len()).map_err(code)
        };
        assert_eq!(compared(&mut (0..4), 4 << 10), Ok(4));
        assert_eq!(compared(&mut (0..4), 4 << 9), Err(Code::ResourceExhausted));
        assert_eq!(compared(&mut [1, 1].into_iter(), 4 << 10), Err(Code::InvalidArgument));
        let too_many = compared(&mut (0..=MAX_COMPARED as u32), usize::MAX);
        assert_eq!(too_many, Err(Code::InvalidArgument));

        for wrong in [vec![2, 2], vec![0, 1, 2, 3, 4]] {
            let segments = list(&mut wrong.into_iter());
            let pulled =
                serve(store.owner.clone(), PullSegmentRequest { epoch, segments, ..Default::default() });
            assert_eq!(pulled.map(|_| ()).map_err(code), Err(Code::InvalidArgument));
        }
    }

    #[tokio::test]
    async fn any_page_fits_a_message() {
        let store = member_of(ring_of(1, 3, 4)).await;
        let layout = store.ring.layout().unwrap();
        let slot = layout.slot(NodeId(1), Segment(0)).unwrap();
        let record = |value: usize| Record {
            content_type: "t".repeat(MAX_CONTENT_TYPE_BYTES),
            expires_at_ms: Some(u64::MAX),
            ..Record::value(Version { hlc: u64::MAX, node: u64::MAX }, vec![0; value])
        };
        let small = (0..20_000).map(|key| (Bytes::from(format!("{key:05}")), record(1)));
        let large = (0..3).map(|key| (vec![key; MAX_KEY_BYTES].into(), record(MAX_VALUE_BYTES)));
        let records: Vec<_> = large.chain(small).collect();
        let all = records.len();
        let page = SnapshotPage { records, next: None, clock: 1 };
        store.owner.replica().unwrap().absorb(layout.epoch, slot, page).unwrap();
        let digest = SegmentDigest { digest: vec![0; 16].into(), ..SegmentDigest::default() };
        let request =
            PullSegmentRequest { epoch: layout.epoch, segments: vec![digest], ..Default::default() };
        let (mut pages, mut sent) = (serve(store.owner, request).unwrap(), 0);
        while let Some(page) = pages.next().await.transpose().unwrap() {
            let bytes = page.encoded_len();
            assert!(bytes <= MAX_MESSAGE_BYTES, "{bytes} bytes in {} records", page.records.len());
            // The 32 bytes are for the other fields of the message.
            let few = bytes <= SENT_PAGE_BYTES + 32;
            assert!(few || page.records.len() == 1, "{bytes} bytes in {} records", page.records.len());
            sent += page.records.len();
        }
        assert_eq!(sent, all);
    }
}
