//! The service for clients: the layout, the status, and changes of the membership.

use super::{Service, health};
use crate::core::ring::layout::{Layout, Member, Phase, Standing};
use crate::core::ring::node::{Liveness, NodeId, RingId};
use crate::core::ring::token::{Epoch, Token};
use crate::core::ring::users::Level;
use crate::location::Holdings;
use crate::location::access::Access;
use crate::location::agent::Event;
use crate::wire::channel::within;
use crate::wire::convert::{self, id_bytes};
use crate::wire::location as pb;
use crate::wire::location::location_service_server::LocationService;
use crate::wire::status;
use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;
use tokio_stream::wrappers::WatchStream;
use tokio_stream::{Stream, StreamExt};

/// The most keys in the result of a check of collections. The longest ones then take 1 MiB.
const MAX_DAMAGED_COLLECTIONS: usize = 256;
use tonic::{Request, Response, Status};

/// How long `Status` waits for the other nodes, beyond two round trips. Those that answer later are reported without details.
const ASK_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a forced removal waits for the answers of members that are not down. It is shorter than the timeout of the
/// client's call, so that the client gets the reason.
const SURVIVORS_TIMEOUT: Duration = Duration::from_millis(1500);

/// The pause before such a member is asked again.
const ASK_AGAIN: Duration = Duration::from_millis(100);

#[tonic::async_trait]
impl LocationService for Service {
    async fn get_layout(
        &self,
        request: Request<pb::GetLayoutRequest>,
    ) -> Result<Response<pb::GetLayoutResponse>, Status> {
        let layout = self.layout()?;
        let pb::GetLayoutRequest { have_epoch, digest } = request.into_inner();
        let newer = layout.epoch > have_epoch;
        let moved = layout.members.iter().filter_map(|member| {
            let now = self.location.address_of(member.id).filter(|now| *now != member.address)?;
            Some(pb::Moved { id: id_bytes(member.id.0), address: now.to_string() })
        });
        Ok(Response::new(pb::GetLayoutResponse {
            epoch: layout.epoch,
            layout: newer.then(|| self.for_clients(&layout)),
            digest: if digest { id_bytes(layout.digest()) } else { Bytes::new() },
            moved: moved.collect(),
            unresponsive: self.unresponsive(&layout).map(|id| id_bytes(id.0)).collect(),
        }))
    }

    async fn locate(
        &self,
        request: Request<pb::LocateRequest>,
    ) -> Result<Response<pb::LocateResponse>, Status> {
        let layout = self.layout()?;
        let key = request.into_inner().key;
        convert::key(&key)?;
        let token = Token::of(&key);
        let segment = layout.segments.segment(token);
        let owners = layout.read_owners(segment);
        let owners = owners.iter().filter_map(|id| layout.member(*id));
        Ok(Response::new(pb::LocateResponse {
            token: id_bytes(token.0),
            segment: segment.0.into(),
            announcements: owners
                .clone()
                .map(|member| self.announced(member.id).unwrap_or_default())
                .collect(),
            owners: owners.map(|member| self.whereabouts(convert::member_to(member))).collect(),
            epoch: layout.epoch,
        }))
    }

    async fn status(
        &self,
        request: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::StatusResponse>, Status> {
        let layout = self.layout()?;
        let is_local = request.get_ref().local;
        let mut nodes = if is_local { self.known_nodes(&layout) } else { self.ask_all(&layout).await };
        let access = Access::of(request.extensions()).ok();
        for health in nodes.iter_mut().filter_map(|node| node.health.as_mut()) {
            for key in &mut health.damaged_collections {
                if !access.as_ref().is_some_and(|access| access.may_read(key)) {
                    key.clear();
                }
            }
        }
        let census = if is_local { self.location.census(&layout) } else { convert::census(&nodes) };
        let (moving, moving_least) = moving(&layout);
        Ok(Response::new(pb::StatusResponse {
            ring: layout.name.clone(),
            ring_id: id_bytes(layout.ring.0),
            epoch: layout.epoch,
            phase: convert::phase_to(layout.phase),
            replicas: convert::replicas_to(layout.replicas),
            segments: layout.segments.get() as u32,
            may_lose: census.redundancy(&layout).may_lose as u32,
            nodes,
            moving,
            moving_least,
        }))
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<pb::WatchResponse, Status>> + Send>>;

    async fn watch(&self, request: Request<pb::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let moves = WatchStream::from_changes(self.location.shared.addresses.subscribe());
        let changes = WatchStream::new(self.location.watch()).map(drop).merge(moves);
        let (service, access, mut sent) = (self.clone(), Access::of(request.extensions())?, None);
        let response = move |()| {
            let installed = service.location.layout()?;
            let layout = service.for_clients(&installed);
            let news = Some((
                installed.ring,
                installed.epoch,
                Vec::from_iter(layout.members.iter().map(|it| it.address.clone())),
            ));
            if news == sent {
                return None;
            }
            sent = news;
            // The user may have been removed since the last one.
            Some(access.check_some(Level::Read).map(|()| pb::WatchResponse { layout: Some(layout) }))
        };
        Ok(Response::new(Box::pin(changes.filter_map(response))))
    }

    async fn leave(&self, request: Request<pb::LeaveRequest>) -> Result<Response<pb::LeaveResponse>, Status> {
        self.is_meant(&request.into_inner().id)?;
        self.must_be_upgraded()?;
        self.location.leave().await;
        Ok(Response::new(pb::LeaveResponse {}))
    }

    async fn remove(
        &self,
        request: Request<pb::RemoveRequest>,
    ) -> Result<Response<pb::RemoveResponse>, Status> {
        let request = request.into_inner();
        let (layout, id) = (self.layout()?, convert::node_id(&request.id)?);
        let Some(member) = layout.member(id) else {
            return Err(Status::not_found(format!("{id:.8} is no member of ring {}", layout.name)));
        };
        if id == self.location.me() {
            return Err(Status::invalid_argument("a node can't remove itself: use `storectl leave`"));
        }
        let alive = |id: NodeId| self.location.liveness(id) != Liveness::Down;
        if alive(id) {
            return Err(Status::failed_precondition(format!(
                "the node at {} is not down (it takes some seconds to be sure): to take a live node out, use `storectl leave`",
                member.address
            )));
        }
        if request.force {
            return self.force(&layout, id).await.map(Response::new);
        }
        self.must_be_upgraded()?;
        if !layout.has_majority(alive) || !layout.can_be_gathered(alive) {
            let loss = if layout.keeps_data { ", and what only they hold is lost" } else { "" };
            return Err(Status::failed_precondition(format!(
                "too few nodes are up to take over without risk: bring some back, or use --force, which drops all \
                 nodes that are down{loss}"
            )));
        }
        let census = self.location.census(&layout);
        if !layout.segments.all().all(|segment| census.can_copy(&layout, segment)) {
            return Err(Status::failed_precondition(
                "nothing was done: too few good copies are left to take over without risk, because another node has \
                 lost data or its disk hangs. `storectl doctor` says what to do",
            ));
        }
        self.tell(Event::Remove(id)).await?;
        Ok(Response::new(pb::RemoveResponse { epoch: layout.epoch, dropped: Vec::new() }))
    }

    async fn shutdown(
        &self,
        request: Request<pb::ShutdownRequest>,
    ) -> Result<Response<pb::ShutdownResponse>, Status> {
        self.is_meant(&request.into_inner().id)?;
        self.location.stop().await;
        Ok(Response::new(pb::ShutdownResponse {}))
    }

    async fn get_users(
        &self,
        _: Request<pb::GetUsersRequest>,
    ) -> Result<Response<pb::GetUsersResponse>, Status> {
        let users = Some(convert::users_to(&self.layout()?.users));
        Ok(Response::new(pb::GetUsersResponse { users }))
    }

    async fn set_users(
        &self,
        request: Request<pb::SetUsersRequest>,
    ) -> Result<Response<pb::SetUsersResponse>, Status> {
        self.change_users(request.into_inner().users).await?;
        Ok(Response::new(pb::SetUsersResponse {}))
    }

    async fn set_replicas(
        &self,
        request: Request<pb::SetReplicasRequest>,
    ) -> Result<Response<pb::SetReplicasResponse>, Status> {
        let replicas =
            request.into_inner().replicas.ok_or(convert::Malformed::Missing("the number of replicas"))?;
        self.must_be_upgraded()?;
        Ok(Response::new(pb::SetReplicasResponse {
            epoch: self.change_replicas(convert::replicas(replicas)?).await?,
        }))
    }

    async fn finish_upgrade(
        &self,
        request: Request<pb::FinishUpgradeRequest>,
    ) -> Result<Response<pb::FinishUpgradeResponse>, Status> {
        let layout = self.layout()?;
        if layout.awaits_upgrade() {
            self.finish_upgrade_to_logs(&layout, convert::member_ids(&request.get_ref().without)?).await?;
            return Ok(Response::new(pb::FinishUpgradeResponse { changed: true }));
        }
        Ok(Response::new(pb::FinishUpgradeResponse { changed: false }))
    }

    async fn check_collections(
        &self,
        _: Request<pb::CheckCollectionsRequest>,
    ) -> Result<Response<pb::CheckCollectionsResponse>, Status> {
        self.layout()?;
        let check = self.location.shared.holdings.0.upgrade().map(|host| host.check_collections());
        let mut keys = check.ok_or_else(|| Status::unavailable("this node has stopped"))?.await?;
        let more = keys.len().saturating_sub(MAX_DAMAGED_COLLECTIONS) as u64;
        keys.truncate(MAX_DAMAGED_COLLECTIONS);
        Ok(Response::new(pb::CheckCollectionsResponse { damaged_collections: keys, more }))
    }
}

impl Service {
    /// Refuses a request that is meant for another node. The caller may have an outdated address.
    fn is_meant(&self, id: &Bytes) -> Result<(), Status> {
        let me = self.location.me();
        if id.is_empty() || convert::node_id(id)? == me {
            return Ok(());
        }
        Err(Status::failed_precondition(format!(
            "another node listens at this address now: {me:.8}. Nothing was done; see `storectl status`"
        )))
    }

    /// The member with its current address. The address in the layout may be out of date.
    fn whereabouts(&self, mut member: pb::Member) -> pb::Member {
        let id = convert::node_id(&member.id).ok();
        if let Some(address) = id.and_then(|id| self.location.address_of(id)) {
            member.address = address.to_string();
        }
        member
    }

    /// The layout with the current addresses of its members, and without what only nodes need.
    fn for_clients(&self, layout: &Layout) -> pb::Layout {
        let mut layout = convert::layout_to(layout);
        layout.users = None;
        layout.merge = None;
        layout.upgraded = 0;
        layout.members = layout.members.into_iter().map(|member| self.whereabouts(member)).collect();
        layout
    }

    /// The members that clients should ask last: those that are suspect or down, and distant ones. Clients ignore a
    /// list with more than half of all members, so distant ones must not make it that long.
    fn unresponsive(&self, layout: &Layout) -> impl Iterator<Item = NodeId> {
        let mut all =
            BTreeSet::from_iter(layout.ids().filter(|id| self.location.liveness(*id) != Liveness::Up));
        let room = (layout.members.len() / 2).saturating_sub(all.len());
        let distant = &self.location.reroutes().distant - &all;
        all.extend(distant.into_iter().filter(|id| layout.is_member(*id)).take(room));
        all.into_iter()
    }

    /// What this node knows of each member without asking it.
    fn known_nodes(&self, layout: &Layout) -> Vec<pb::NodeStatus> {
        let members = layout.members.iter().zip(layout.shares());
        members.map(|(member, segments)| self.node_status(layout, member, segments)).collect()
    }

    /// The same, with the answers of all members that are not down.
    pub(in crate::location) async fn ask_all(&self, layout: &Layout) -> Vec<pb::NodeStatus> {
        let ask = |(member, known): (_, pb::NodeStatus)| async move {
            let member: &Member = member;
            if member.id == self.location.me() || known.state() == pb::NodeState::Down {
                return known;
            }
            let Some(answer) = self.ask_status(member, ASK_TIMEOUT + 2 * self.location.round_trip()).await
            else {
                return known;
            };
            // The member may have another layout, and doesn't know whether others suspect it.
            let pb::NodeStatus { address, state, segments, zone, weight, .. } = known;
            pb::NodeStatus { address, state, segments, zone, weight, ..answer }
        };
        join_all(layout.members.iter().zip(self.known_nodes(layout)).map(ask)).await
    }

    fn node_status(&self, layout: &Layout, member: &Member, segments: usize) -> pb::NodeStatus {
        let shared = &self.location.shared;
        let members = shared.members.load();
        let silent_since = members.last_heard(member.id).or(members.expected.get(&member.id).copied());
        let mut entry = pb::NodeStatus {
            id: id_bytes(member.id.0),
            address: self.location.address_of(member.id).unwrap_or(member.address.clone()).to_string(),
            state: (match (self.location.liveness(member.id), member.standing) {
                (Liveness::Down, _) => pb::NodeState::Down,
                (Liveness::Suspect, _) => pb::NodeState::Suspect,
                (Liveness::Up, Standing::Joining) => pb::NodeState::Joining,
                (Liveness::Up, Standing::Leaving) => pb::NodeState::Leaving,
                (Liveness::Up, Standing::Staying) => pb::NodeState::Up,
            })
            .into(),
            segments: segments as u32,
            last_heard_ms: members.last_heard(member.id).map(|at| at.elapsed().as_millis() as u64),
            silent_ms: silent_since.map(|at| at.elapsed().as_millis() as u64),
            name: self.location.name_or_empty(member.id),
            zone: member.zone.clone(),
            weight: member.weight,
            durable: member.durable,
            announcement: self.announced(member.id),
            ..Default::default()
        };
        if member.id == shared.me {
            let host = shared.holdings.0.upgrade();
            let holdings = host.as_ref().and_then(|host| host.holdings()).unwrap_or_default();
            entry.health = Some(health::health(&self.location, layout, &holdings, host.as_deref()));
            let Holdings { keys, bytes, full, cache_hits, cache_misses, .. } = holdings;
            entry.vitals = Some(convert::vitals_to(&self.location.vitals()));
            entry.sent = host.as_ref().and_then(|host| host.sent()).map(convert::sent_to);
            entry.watches = host.as_ref().map_or(0, |host| host.watches());
            let counts = host.and_then(|host| host.requests());
            entry.requests = counts.map(|counts| pb::Requests { failed: counts.failed, took: counts.took });
            entry.keys = Some(keys);
            entry.bytes = Some(bytes);
            entry.full = full;
            entry.cache_hits = cache_hits;
            entry.cache_misses = cache_misses;
            (entry.last_heard_ms, entry.silent_ms) = (Some(0), Some(0));
            entry.clock_ms = Some(self.location.sources().wall_ms());
            entry.skew_ms = Some(0);
            entry.clock_ignored = shared.clocks.is_wall_ignored();
            let copies = layout.phase == Phase::Dual || layout.merge().is_some();
            if let Some(progress) = self.location.progress().filter(|_| copies) {
                entry.pulled = progress.done.load(Ordering::Relaxed) as u32;
                entry.to_pull = progress.total.load(Ordering::Relaxed) as u32;
            }
        }
        entry
    }

    /// Asks a node for its own status.
    pub(super) async fn ask_status(&self, member: &Member, timeout: Duration) -> Option<pb::NodeStatus> {
        let address = self.location.address_of(member.id)?;
        let channel = self.location.channel_for_answers(member.id, &address);
        let mut client = pb::location_service_client::LocationServiceClient::new(channel);
        let mut request = Request::new(pb::StatusRequest { local: true });
        request.set_timeout(timeout);
        let asked = self.location.sources().wall_ms();
        let answer = tokio::time::timeout(timeout, client.status(request)).await.ok()?.ok()?;
        let half_way = asked.midpoint(self.location.sources().wall_ms());
        let mut nodes = answer.into_inner().nodes.into_iter();
        // Another node may have taken the address. It also lists this member, but without the time of its clock.
        let mut node = nodes.find(|node| node.id == id_bytes(member.id.0) && node.clock_ms.is_some())?;
        node.skew_ms = node.clock_ms.map(|theirs| theirs.wrapping_sub(half_way).cast_signed());
        Some(node)
    }

    /// Asks a member for its epoch before a forced removal; `None` if it is down and doesn't answer. If a member is not
    /// down but doesn't answer in time, the removal fails, because a slow member must not be dropped.
    async fn answers(&self, layout: &Layout, member: &Member) -> Result<Option<Epoch>, Status> {
        let down = self.location.liveness(member.id) == Liveness::Down;
        let address = self.location.address_of(member.id).unwrap_or_else(|| member.address.clone());
        let end = Instant::now() + SURVIVORS_TIMEOUT;
        loop {
            let pull = self.location.shared.peers.pull_layout(&address, layout.ring);
            let why = match within(end.saturating_duration_since(Instant::now()), pull).await {
                Ok(theirs) if theirs.ring != layout.ring => return Err(changing()),
                Ok(theirs) if theirs.epoch >= layout.epoch => return Ok(Some(theirs.epoch)),
                Ok(theirs) => format!("it is at epoch {}, and others at {}", theirs.epoch, layout.epoch),
                Err(_) if down => return Ok(None),
                Err(status) => status.message().to_owned(),
            };
            if Instant::now() + ASK_AGAIN >= end {
                return Err(status::unavailable(format!(
                    "nothing was done: node {:.8} at {address} is not down, but can't take part in the change ({why}): \
                     try again in a moment, or when it is down",
                    member.id
                )));
            }
            tokio::time::sleep(ASK_AGAIN).await;
        }
    }

    /// Drops the member `id` and all others that are down and silent, and starts a new ring among the survivors.
    async fn force(&self, layout: &Arc<Layout>, id: NodeId) -> Result<pb::RemoveResponse, Status> {
        let me = self.location.me();
        let others: Vec<&Member> = layout.members.iter().filter(|m| m.id != me && m.id != id).collect();
        let answers = try_join_all(others.iter().map(|member| self.answers(layout, member))).await?;
        let answers: BTreeMap<NodeId, Option<Epoch>> =
            others.iter().map(|member| member.id).zip(answers).collect();
        let gone = layout.unreachable(me, |id| answers.get(&id).copied().flatten()).ok_or_else(changing)?;
        let forced = layout.forced(RingId(self.location.sources().random()), &gone);
        let forced = Arc::new(forced.ok_or_else(|| Status::failed_precondition("no member would remain"))?);
        self.tell_forced(forced.clone()).await?;
        for member in forced.members.iter().filter(|m| m.id != me) {
            if let Some(address) = self.location.address_of(member.id) {
                let told = self
                    .location
                    .shared
                    .peers
                    .install(member.id, &address, me, &forced, Some(layout.ring))
                    .await;
                if let Err(status) = told {
                    tracing::warn!(%address, %status, "could not send a survivor the new layout; it will fetch it");
                }
            }
        }
        let dropped = layout.ids().filter(|id| !forced.is_member(*id)).map(|id| id_bytes(id.0)).collect();
        Ok(pb::RemoveResponse { epoch: forced.epoch, dropped })
    }
}

fn changing() -> Status {
    status::unavailable("the ring is changing: try again in a moment")
}

/// How many segment replicas the current transition copies, and the least number that any transition to the same shares
/// would copy. The latter is the sum over all members of how much their share grows.
fn moving(layout: &Layout) -> (u64, u64) {
    let Some(next) = &layout.next else { return (0, 0) };
    let mut copied = 0;
    let mut grows = vec![0i64; layout.members.len()];
    for (old, new) in layout.current.rows().zip(next.rows()) {
        copied += new.iter().filter(|cell| !old.iter().any(|c| c.member == cell.member)).count() as u64;
        new.iter().for_each(|cell| grows[usize::from(cell.member)] += 1);
        old.iter().for_each(|cell| grows[usize::from(cell.member)] -= 1);
    }
    (copied, grows.into_iter().filter(|n| *n > 0).sum::<i64>() as u64)
}
