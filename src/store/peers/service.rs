//! The gRPC service `StorePeerService`, for the ring's own nodes.

use super::Peers;
use crate::core::replica::count::Count;
use crate::core::request::question::ScanPage;
use crate::core::ring::token::Segment;
use crate::location::tasks;
use crate::store::error::StoreError;
use crate::store::links::greeting;
use crate::store::messages::{Streamed, held, streamed};
use crate::store::owner::{Owner, segments};
use crate::store::requests::scan::GROUP;
use crate::wire::MAX_MESSAGE_BYTES;
use crate::wire::answers::Answers;
use crate::wire::convert;
use crate::wire::store as pb;
use crate::wire::store::store_peer_service_server::{StorePeerService, StorePeerServiceServer};
use futures_util::TryStreamExt;
use tonic::{Request, Response, Status, Streaming};

impl Peers {
    /// The service of a node.
    pub(crate) fn service(&self) -> StorePeerServiceServer<Peers> {
        StorePeerServiceServer::new(self.clone())
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES)
    }
}

#[tonic::async_trait]
impl StorePeerService for Peers {
    type LinkStream = Streamed<pb::LinkResponse>;

    async fn link(
        &self,
        request: Request<Streaming<pb::LinkRequest>>,
    ) -> Result<Response<Self::LinkStream>, Status> {
        greeting::check_headers(request.metadata())?;
        let (sender, answers) = Answers::channel(request.extensions().get().cloned().unwrap_or_default());
        let (peers, frames) = (self.clone(), request.into_inner());
        let stranger = self.inbound_links.take(None);
        tasks::spawn(async move {
            if let Err(error) = peers.serve_link(stranger, frames, &sender).await {
                tracing::debug!(%error, "a link to this node ended");
            }
        });
        let location = self.ring.location().clone();
        let with_time =
            move |frame| pb::LinkResponse { time_bound_ms: location.time_bound_ms().unwrap_or(0), ..frame };
        let mut accepted = Response::new(Box::pin(answers.map_ok(with_time)) as Self::LinkStream);
        greeting::add_header(accepted.metadata_mut());
        Ok(accepted)
    }

    type ReplicateStream = Streamed<pb::ReplicateResponse>;

    async fn replicate(
        &self,
        request: Request<Streaming<pb::ReplicateRequest>>,
    ) -> Result<Response<Self::ReplicateStream>, Status> {
        Ok(self.accept_replication(request))
    }

    type PullSegmentStream = Streamed<pb::PullSegmentResponse>;

    async fn pull_segment(
        &self,
        request: Request<pb::PullSegmentRequest>,
    ) -> Result<Response<Self::PullSegmentStream>, Status> {
        let request = request.into_inner();
        let from =
            self.greeted_at(&*self.ring.layout_for_copies()?, &request.from, &request.to, &request.ring_id)?;
        self.ring.reach(from, request.epoch).await?;
        Ok(streamed(segments::serve(self.owner.clone(), request)?))
    }

    async fn read_pages(
        &self,
        request: Request<pb::ReadPagesRequest>,
    ) -> Result<Response<pb::ReadPagesResponse>, Status> {
        let request = request.into_inner();
        let from = self.greeted(&request.from, &request.to, &request.ring_id)?;
        if request.questions.len() > GROUP {
            return Err(
                StoreError::Invalid(format!("pages of at most {GROUP} segments are read at once")).into()
            );
        }
        let epoch = request.questions.first().map_or(0, |question| question.epoch);
        let questions = request.questions.into_iter().filter(|question| question.epoch == epoch);
        let stretches = questions.map(|question| convert::stretch(question).map(|(_, stretch)| stretch));
        let pages = self.owner.pages(from, epoch, stretches.collect::<Result<_, _>>()?).await?;
        let page = |(segment, page): (Segment, ScanPage)| pb::SegmentPage {
            segment: segment.0.into(),
            page: Some(convert::page_to(page)),
        };
        Ok(Response::new(pb::ReadPagesResponse { pages: pages.into_iter().map(page).collect() }))
    }

    async fn find_empty_segments(
        &self,
        request: Request<pb::FindEmptySegmentsRequest>,
    ) -> Result<Response<pb::FindEmptySegmentsResponse>, Status> {
        let request = request.into_inner();
        let from = self.greeted(&request.from, &request.to, &request.ring_id)?;
        self.ring.reach(from, request.epoch).await?;
        let empty = self.owner.empty_segments(request.epoch, convert::prefix(request.prefix)?).await?;
        Ok(Response::new(pb::FindEmptySegmentsResponse { bitmap: empty.into_bytes().into() }))
    }

    async fn count_keys(
        &self,
        request: Request<pb::CountKeysRequest>,
    ) -> Result<Response<pb::CountKeysResponse>, Status> {
        let request = request.into_inner();
        let from = self.greeted(&request.from, &request.to, &request.ring_id)?;
        self.ring.reach(from, request.epoch).await?;
        let asked = segments::listed(request.segments.into_iter(), self.ring.layout()?.segments.get())?;
        let count = |(segment, Count { digest, keys }): (Segment, Count)| pb::SegmentCount {
            segment: segment.0.into(),
            digest: convert::id_bytes(digest.0),
            keys,
        };
        let counts = self.owner.count(request.epoch, asked, request.now_ms).await?;
        Ok(Response::new(pb::CountKeysResponse { counts: counts.into_iter().map(count).collect() }))
    }

    async fn compare_digests(
        &self,
        request: Request<pb::CompareDigestsRequest>,
    ) -> Result<Response<pb::CompareDigestsResponse>, Status> {
        let (held, request) = (held(&request), request.into_inner());
        let from =
            self.greeted_at(&*self.ring.layout_for_copies()?, &request.from, &request.to, &request.ring_id)?;
        self.ring.reach(from, request.epoch).await?;
        let compared = move |owner: &Owner| segments::compare(owner, request, held.as_deref());
        Ok(Response::new(self.owner.blocking(compared).await?))
    }
}
