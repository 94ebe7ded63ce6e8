//! The service for the nodes of the ring.

use super::Service;
use crate::core::record::wall::Sent;
use crate::core::ring::joins::Join;
use crate::core::ring::layout::{Layout, Member};
use crate::core::ring::membership::Message;
use crate::core::ring::node::{Address, Liveness, NodeId};
use crate::core::ring::obstacle::Obstacle;
use crate::location::Stage;
use crate::location::agent::{Event, Stranger};
use crate::location::gossip::sender_of;
use crate::location::peers::Reply;
use crate::wire::convert::{self, Malformed, id_bytes};
use crate::wire::location as pb;
use crate::wire::location::location_peer_service_server::LocationPeerService;
use crate::wire::status;
use std::sync::Arc;
use tokio::sync::oneshot;
use tonic::{Request, Response, Status};

#[tonic::async_trait]
impl LocationPeerService for Service {
    async fn probe(&self, request: Request<pb::ProbeRequest>) -> Result<Response<pb::ProbeResponse>, Status> {
        let shared = &self.location.shared;
        let request = request.into_inner();
        let mut layout = self.location.layout();
        let same = request.ring_name == shared.config.ring_name
            && request.kind == convert::kind_to(shared.config.kind);
        let mut search = shared.search.lock();
        if let Some(seeker) = request.seeker_address.parse().ok().filter(|it| same && *it != shared.address) {
            search.probed(seeker);
        }
        if let Stage::Resuming(saved) = &search.stage {
            layout = Some(saved.clone());
        }
        let (stage, seekers) = match (&search.stage, &layout) {
            (Stage::Seeking(by), _) => {
                let seekers = search.asked.iter().chain(by.iter().map(|(address, _)| address));
                (pb::Stage::Seeking, seekers.map(Address::to_string).collect())
            }
            (Stage::Member, Some(_)) => (pb::Stage::Member, Vec::new()),
            (Stage::Waiting | Stage::Resuming(_), _) | (Stage::Member, None) => {
                (pb::Stage::Waiting, Vec::new())
            }
        };
        let asks = convert::node_id(&request.member_id).ok();
        let members = shared.members.load();
        let namesakes = request.name.parse().map_or(Vec::new(), |name| {
            self.location.names().members_named(&name).map(|id| id_bytes(id.0)).collect()
        });
        let clock = self.location.clock_to_send();
        Ok(Response::new(pb::ProbeResponse {
            ring_name: shared.config.ring_name.clone(),
            kind: convert::kind_to(shared.config.kind),
            stage: stage.into(),
            ring_id: layout.as_ref().map(|layout| id_bytes(layout.ring.0)).unwrap_or_default(),
            address: shared.address.to_string(),
            node_id: id_bytes(shared.me.0),
            epoch: layout.as_ref().map_or(0, |layout| layout.epoch),
            former_ring_ids: layout
                .map_or(Vec::new(), |layout| layout.former.iter().map(|ring| id_bytes(ring.0)).collect()),
            seekers,
            elects: search.elects,
            life: shared.life,
            known_at: asks
                .and_then(|id| self.location.address_of(id))
                .map(|at| at.to_string())
                .unwrap_or_default(),
            known_generation: asks.and_then(|id| members.seen.get(&id)).map_or(0, |seen| seen.generation),
            known_written: asks.and_then(|id| shared.written.lock().get(&id).copied()).unwrap_or_default(),
            clock_ms: Some(clock.wall_ms),
            time_bound_ms: clock.bound_ms,
            clock_step_ms: clock.step_ms,
            time_limit_ms: clock.limit_ms,
            announcement: self.announced(shared.me),
            tls_mode: convert::tls_mode_to(self.location.tls_mode()),
            name: self.location.name_or_empty(shared.me),
            namesakes,
        }))
    }

    async fn join(&self, request: Request<pb::JoinRequest>) -> Result<Response<pb::JoinResponse>, Status> {
        let mut request = request.into_inner();
        let member = convert::member(request.member.take().ok_or(Malformed::Missing("the member"))?)?;
        let layout = self.check_join(&request, &member)?;
        let is_new = !layout.is_member(member.id);
        let limit = request.limit.filter(|_| is_new).map(convert::limit);
        let delay =
            limit.and_then(|it| self.location.delays_join(&layout, &member, it, &request.former_data));
        if is_new && delay.is_none() {
            // The claimant has it called, too, but can't return the error to the new node.
            self.location.call_joiner(&member).await?;
            let predecessor = convert::node_id(&request.predecessor).ok();
            self.tell(Event::Join(member.id, Join { member, predecessor })).await?;
        }
        let obstacle = Obstacle::to(&layout, |id| self.location.liveness(id) != Liveness::Down);
        Ok(Response::new(pb::JoinResponse {
            layout: Some(convert::layout_to(&layout)),
            obstacle: obstacle.map(|obstacle| obstacle.to_string()).or(delay).unwrap_or_default(),
        }))
    }

    async fn call_joiner(
        &self,
        request: Request<pb::CallJoinerRequest>,
    ) -> Result<Response<pb::CallJoinerResponse>, Status> {
        let request = request.into_inner();
        self.same_ring(&request.ring_id)?;
        let joiner = convert::member(request.joiner.ok_or(Malformed::Missing("the joiner"))?)?;
        let answered_by = self.location.who_answers_for(&joiner).await.map(|id| id_bytes(id.0));
        Ok(Response::new(pb::CallJoinerResponse {
            from: self.me_bytes(),
            answered_by: answered_by.unwrap_or_default(),
        }))
    }

    async fn gossip(
        &self,
        request: Request<pb::GossipRequest>,
    ) -> Result<Response<pb::GossipResponse>, Status> {
        let request = request.into_inner();
        let layout = self.same_ring(&request.ring_id);
        // A node that is about to make a ring has no layout yet, and listens for such calls.
        let is_stranger = |refused: &Status| {
            refused.code() == tonic::Code::FailedPrecondition
                || refused.code() == tonic::Code::Unavailable
                    && matches!(self.location.shared.search.lock().stage, Stage::Member)
        };
        if layout.as_ref().is_err_and(is_stranger)
            && let Some(address) = request.packets.first().and_then(|packet| sender_of(packet))
        {
            self.tell(Event::Stranger(Stranger::Calls(address))).await?;
        }
        let layout = layout?;
        let from = convert::node_id(&request.from)?;
        let shared = &self.location.shared;
        if shared.members.load().outlived(from, request.generation) {
            return Err(Status::already_exists(format!("a later generation of node {from:.8} is known")));
        }
        if let Some(wall_ms) = request.clock_ms {
            self.location.hear_clock(
                &layout,
                from,
                Sent {
                    wall_ms,
                    bound_ms: request.time_bound_ms,
                    step_ms: request.clock_step_ms,
                    limit_ms: request.time_limit_ms,
                    asked: None,
                },
            );
        }
        self.location.hear_vitals(&layout, from, convert::vitals(request.vitals.as_ref(), request.full));
        // A member that has just restarted sends 0 until it knows how much of its data is durable.
        if request.written > 0 && layout.is_member(from) {
            let mut written = shared.written.lock();
            written.insert(from, request.written);
            if written.len() > layout.members.len() {
                written.retain(|id, _| layout.is_member(*id));
            }
        }
        if !request.packets.is_empty() {
            let suspected = request.suspected.and_then(|incarnation| u16::try_from(incarnation).ok());
            self.tell(Event::Packets(from, request.packets, suspected)).await?;
        }
        if let Some(report) = request.report {
            self.tell(Event::Message(from, Message::Report(convert::report(report)?), None)).await?;
        } else if request.epoch != layout.epoch {
            self.tell(Event::Met(from, request.epoch)).await?;
        }
        if let Some(member) = request.join {
            let predecessor = convert::node_id(&request.predecessor).ok();
            self.tell(Event::Join(from, Join { member: convert::member(member)?, predecessor })).await?;
        }
        if let Some(users) = request.users {
            let users = Arc::new(convert::users(users)?);
            self.tell(Event::Message(from, Message::Users(users), None)).await?;
        }
        if request.all_stop {
            self.tell(Event::Message(from, Message::AllStop, None)).await?;
        }
        Ok(Response::new(pb::GossipResponse { epoch: layout.epoch, from: self.me_bytes() }))
    }

    async fn pull_layout(
        &self,
        request: Request<pb::PullLayoutRequest>,
    ) -> Result<Response<pb::PullLayoutResponse>, Status> {
        let ring_id = request.into_inner().ring_id;
        let layout = self.same_or_former_ring(&ring_id)?;
        Ok(Response::new(pb::PullLayoutResponse { layout: Some(convert::layout_to(&layout)) }))
    }

    async fn prepare(
        &self,
        request: Request<pb::PrepareRequest>,
    ) -> Result<Response<pb::PrepareResponse>, Status> {
        let request = request.into_inner();
        self.same_ring(&request.ring_id)?;
        let from = convert::node_id(&request.from)?;
        let ballot = convert::ballot(request.ballot)?;
        let reply = self.ask(from, Message::Prepare { target: request.target, ballot }).await?;
        let mut response =
            pb::PrepareResponse { epoch: reply.epoch, promise: None, refused: None, from: self.me_bytes() };
        match reply.message {
            Some(Message::Promise { accepted, down, .. }) => {
                response.promise = Some(pb::Promise {
                    accepted: convert::accepted_to(&accepted),
                    down: down.iter().map(|id| id_bytes(id.0)).collect(),
                });
            }
            Some(Message::Refused { promised, .. }) => response.refused = Some(convert::ballot_to(promised)),
            _ => {}
        }
        Ok(Response::new(response))
    }

    async fn accept(
        &self,
        request: Request<pb::AcceptRequest>,
    ) -> Result<Response<pb::AcceptResponse>, Status> {
        let request = request.into_inner();
        let from = convert::node_id(&request.from)?;
        let ballot = convert::ballot(request.ballot)?;
        let layout = convert::layout(request.layout.ok_or(Malformed::Missing("the layout"))?)?;
        self.same_ring(&layout.ring.0.to_be_bytes())?;
        let reply = self.ask(from, Message::Accept { ballot, layout: Arc::new(layout) }).await?;
        let refused = match reply.message {
            Some(Message::Refused { promised, .. }) => Some(convert::ballot_to(promised)),
            _ => None,
        };
        let accepted = matches!(reply.message, Some(Message::Accepted { .. }));
        Ok(Response::new(pb::AcceptResponse { epoch: reply.epoch, accepted, refused, from: self.me_bytes() }))
    }

    async fn install(
        &self,
        request: Request<pb::InstallRequest>,
    ) -> Result<Response<pb::InstallResponse>, Status> {
        let request = request.into_inner();
        let from = convert::node_id(&request.from)?;
        let layout = Arc::new(convert::layout(request.layout.ok_or(Malformed::Missing("the layout"))?)?);
        if request.succeeds_ring_id.is_empty() {
            self.same_ring(&layout.ring.0.to_be_bytes())?;
            let reply = self.ask(from, Message::Install(layout)).await?;
            return Ok(Response::new(pb::InstallResponse { epoch: reply.epoch, from: self.me_bytes() }));
        }
        let old = self.same_ring(&request.succeeds_ring_id)?;
        if !old.survives_into(&layout, self.location.me()) {
            return Err(Status::failed_precondition(
                "the removal drops this node, or was made from another layout than this node has",
            ));
        }
        self.tell_forced(layout.clone()).await?;
        Ok(Response::new(pb::InstallResponse { epoch: layout.epoch, from: self.me_bytes() }))
    }
}

impl Service {
    fn me_bytes(&self) -> bytes::Bytes {
        id_bytes(self.location.me().0)
    }

    /// Sends a message to the agent and waits for its answer.
    async fn ask(&self, from: NodeId, message: Message) -> Result<Reply, Status> {
        let (reply, answer) = oneshot::channel();
        self.tell(Event::Message(from, message, Some(reply))).await?;
        answer.await.map_err(|_error| status::unavailable("this node is stopping"))
    }

    fn check_join(&self, request: &pb::JoinRequest, joiner: &Member) -> Result<Arc<Layout>, Status> {
        let layout = self.layout()?;
        let refuse = |why: String| Err(Status::failed_precondition(why));
        if request.ring_name != layout.name {
            return refuse(format!(
                "this is ring {:?}, not {:?}: give --ring {:?}",
                layout.name, request.ring_name, layout.name
            ));
        }
        if convert::kind(request.kind)? != layout.kind {
            let kind = layout.kind.name();
            return refuse(format!(
                "ring {:?} is of {kind} nodes: location and store nodes are never in one ring",
                layout.name
            ));
        }
        self.same_or_former_ring(&request.ring_id)?;
        if !layout.understands(joiner.protocols) {
            return refuse(format!(
                "this ring needs a newer version of thrifty: upgrade the node at {}; nothing was changed",
                joiner.address
            ));
        }
        let settings = request.settings.unwrap_or_default();
        if settings.replicas.is_some_and(|asked| asked != convert::replicas_to(layout.replicas)) {
            return refuse(format!(
                "ring {:?} has --replicas {}: leave the option out, which only a new ring needs. `storectl replicas` \
                 changes the number",
                layout.name,
                crate::location::resume::as_option(layout.replicas)
            ));
        }
        let segments = layout.segments.get();
        if settings.segments.is_some_and(|asked| asked as usize != segments) {
            return refuse(format!(
                "ring {:?} was made with --segments {segments}, which can't be changed: leave the option out",
                layout.name
            ));
        }
        Ok(layout)
    }
}
