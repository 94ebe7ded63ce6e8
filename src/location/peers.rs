//! Calls to other nodes. There is one connection per address, opened by the first call.

use super::gossip::Packet;
use crate::core::record::wall::Sent;
use crate::core::ring::announcement::Announcement;
use crate::core::ring::census::Vitals;
use crate::core::ring::joins::{Call, Join};
use crate::core::ring::layout::{Layout, Member};
use crate::core::ring::membership::Message;
use crate::core::ring::names::{self, Name};
use crate::core::ring::node::{Address, Generation, NodeId, RingId};
use crate::core::ring::token::Epoch;
use crate::wire::MAX_MESSAGE_BYTES;
use crate::wire::channel::{self, Channel, within};
use crate::wire::convert::{self, id_bytes};
use crate::wire::location::location_peer_service_client::LocationPeerServiceClient;
use crate::wire::location::location_service_client::LocationServiceClient;
use crate::wire::location::{
    AcceptRequest, CallJoinerRequest, GetLayoutRequest, GossipRequest, InstallRequest, JoinRequest,
    JoinResponse, PrepareRequest, ProbeRequest, ProbeResponse, PullLayoutRequest, WatchRequest,
    WatchResponse,
};
use crate::wire::status;
use crate::wire::tls::Tls;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeSet, HashMap};
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Code, Request, Response, Status};

/// Timeout of calls about membership. The agent repeats what it has to say more often than this.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout of calls whose answer has a layout. On a new connection, a large one takes up to seven round trips.
const LAYOUT_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout of calls that the other node answers after a disk write: votes and layouts.
const DISK_TIMEOUT: Duration = Duration::from_secs(10);

/// The most connections. Beyond it, all are dropped and opened again as needed. No ring is so large: the limit only
/// protects the memory from callers that send many invented addresses.
const MAX_CONNECTIONS: usize = 8192;

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct Peers {
    tls: Option<Tls>,
    /// Each with whether it has small packets.
    channels: Mutex<HashMap<Address, (Channel, bool)>>,
    apart: Mutex<BTreeSet<Address>>,
}

/// The result of a call.
#[derive(Debug)]
pub(super) struct Reply {
    /// The answer for the membership, if there is one.
    pub(super) message: Option<Message>,
    /// The epoch of the node that answered.
    pub(super) epoch: Epoch,
}

/// What each call says of its sender.
#[derive(Clone, Debug)]
pub(super) struct Sender {
    /// Its id.
    pub(super) me: NodeId,
    /// Its ring.
    pub(super) ring: RingId,
    /// Its epoch.
    pub(super) epoch: Epoch,
    /// Its generation.
    pub(super) generation: Generation,
    /// How many batches it has written durably.
    pub(super) written: u64,
    /// Whether it has no space left for more segments.
    pub(super) full: bool,
    /// The state of its copies.
    pub(super) vitals: Arc<Vitals>,
}

impl Sender {
    /// What all gossip says of its sender.
    fn gossip(&self) -> GossipRequest {
        GossipRequest {
            from: id_bytes(self.me.0),
            ring_id: id_bytes(self.ring.0),
            epoch: self.epoch,
            generation: self.generation,
            written: self.written,
            full: self.full,
            vitals: Some(convert::vitals_to(&self.vitals)),
            ..Default::default()
        }
    }
}

fn request<T>(message: T, timeout: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    request
}

fn client(channel: Channel) -> LocationPeerServiceClient<Channel> {
    LocationPeerServiceClient::new(channel)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}

fn malformed(error: impl std::fmt::Display) -> Status {
    Status::internal(format!("malformed answer: {error}"))
}

impl Peers {
    /// Starts without connections.
    pub(super) fn new(tls: Option<Tls>) -> Self {
        Peers { tls, channels: Mutex::default(), apart: Mutex::default() }
    }

    /// The connection to an address.
    pub(super) fn channel(&self, address: &Address) -> Channel {
        // After a delay, TCP sends many small messages in one packet. With a wrong MTU, that blocks the connection.
        let is_small = self.apart().contains(address);
        let mut channels = self.channels.lock();
        if let Some((channel, _)) = channels.get(address).filter(|(_, was_small)| *was_small == is_small) {
            return channel.clone();
        }
        if channels.len() >= MAX_CONNECTIONS {
            channels.clear();
        }
        let channel = match is_small {
            true => channel::lazy_with_small_packets(address, self.tls.as_ref()),
            false => channel::lazy_for_nodes(address, self.tls.as_ref()),
        };
        channels.insert(address.clone(), (channel.clone(), is_small));
        channel
    }

    /// The addresses that get layouts apart from gossip: their link is broken, or the last layout has not passed it.
    pub(super) fn apart(&self) -> MutexGuard<'_, BTreeSet<Address>> {
        self.apart.lock()
    }

    /// The connection for a call with a layout. On a link that drops large packets, the layout would block the
    /// connection of gossip, so the call gets one of its own.
    fn channel_for_layout(&self, address: &Address) -> Channel {
        if self.apart().contains(address) {
            channel::lazy_for_nodes(address, self.tls.as_ref())
        } else {
            self.channel(address)
        }
    }

    /// Notes whether a layout has passed the link. Probes can't always tell: a member that misses a layout when it
    /// starts is down again before they have failed.
    fn note_layout<T>(&self, address: &Address, result: Result<T, Status>) -> Result<T, Status> {
        match result {
            Ok(_) => self.apart().remove(address),
            Err(_) => self.apart().insert(address.clone()),
        };
        result
    }

    /// Sends a message of the membership to a node, and returns its answer. It fails if another node answers at the
    /// address, because the vote of one node must never count for another.
    pub(super) async fn send(
        &self,
        to: NodeId,
        address: &Address,
        sender: Sender,
        message: Message,
    ) -> Result<Reply, Status> {
        let mut client = client(match message {
            // A promise may have a layout, too.
            Message::Prepare { .. } | Message::Accept { .. } | Message::Users(_) => {
                self.channel_for_layout(address)
            }
            _ => self.channel(address),
        });
        let (from, ring_id) = (id_bytes(sender.me.0), id_bytes(sender.ring.0));
        let gossip = sender.gossip();
        let gossip = match message {
            Message::Prepare { target, ballot } => {
                let ballot_sent = Some(convert::ballot_to(ballot));
                let prepare = PrepareRequest { from, ring_id, target, ballot: ballot_sent };
                let answer =
                    within(DISK_TIMEOUT, client.prepare(request(prepare, DISK_TIMEOUT))).await?.into_inner();
                expect_from(to, &answer.from)?;
                let message = if let Some(promise) = answer.promise {
                    let accepted = convert::accepted(promise.accepted).map_err(malformed)?;
                    let down = promise.down.iter().map(|id| convert::node_id(id)).collect::<Result<_, _>>();
                    Some(Message::Promise { target, ballot, accepted, down: down.map_err(malformed)? })
                } else {
                    refused(target, answer.refused)?
                };
                return Ok(Reply { message, epoch: answer.epoch });
            }
            Message::Accept { ballot, layout } => {
                let target = layout.epoch;
                let layout = Some(convert::layout_to(&layout));
                let accept = AcceptRequest { from, ballot: Some(convert::ballot_to(ballot)), layout };
                let answer =
                    within(DISK_TIMEOUT, client.accept(request(accept, DISK_TIMEOUT))).await?.into_inner();
                expect_from(to, &answer.from)?;
                let message = match answer.accepted {
                    true => Some(Message::Accepted { target, ballot }),
                    false => refused(target, answer.refused)?,
                };
                return Ok(Reply { message, epoch: answer.epoch });
            }
            Message::Install(layout) => {
                let epoch = self.install(to, address, sender.me, &layout, None).await?;
                return Ok(Reply { message: None, epoch });
            }
            Message::Report(report) => GossipRequest { report: Some(convert::report_to(report)), ..gossip },
            Message::Join(member) => return self.send_join(to, address, sender, member.into()).await,
            Message::Users(users) => GossipRequest { users: Some(convert::users_to(&users)), ..gossip },
            Message::AllStop => GossipRequest { all_stop: true, ..gossip },
            // These are answers, which are returned by the calls and never sent on their own.
            Message::Promise { .. } | Message::Accepted { .. } | Message::Refused { .. } => {
                return Ok(Reply { message: None, epoch: sender.epoch });
            }
        };
        Ok(Reply { message: None, epoch: self.send_gossip(to, address, gossip).await? })
    }

    /// Passes a request to join on to the claimant.
    pub(super) async fn send_join(
        &self,
        to: NodeId,
        address: &Address,
        sender: Sender,
        join: Join,
    ) -> Result<Reply, Status> {
        let gossip = GossipRequest {
            join: Some(convert::member_to(&join.member)),
            predecessor: join.predecessor.map(|id| id_bytes(id.0)).unwrap_or_default(),
            ..sender.gossip()
        };
        Ok(Reply { message: None, epoch: self.send_gossip(to, address, gossip).await? })
    }

    /// Asks a voter to call a node that wants to join.
    pub(super) async fn call_joiner(
        &self,
        voter: NodeId,
        address: &Address,
        ring: RingId,
        joiner: &Member,
    ) -> Call {
        let ask = CallJoinerRequest { ring_id: id_bytes(ring.0), joiner: Some(convert::member_to(joiner)) };
        // The voter's own call may take its whole timeout.
        let (mut client, timeout) = (client(self.channel(address)), 2 * CALL_TIMEOUT);
        match within(timeout, client.call_joiner(request(ask, timeout))).await.map(Response::into_inner) {
            Ok(answer) if expect_from(voter, &answer.from).is_ok() => {
                convert::node_id(&answer.answered_by).map_or(Call::Failed, Call::AnsweredBy)
            }
            _ => Call::Unknown,
        }
    }

    /// Whether the program at this address lacks the call `CallJoiner`, as nodes of 0.6.0 and older do. Newer ones refuse
    /// the empty request, and do nothing. Fails if the request has reached no service.
    pub(super) async fn is_outdated(&self, address: &Address) -> Result<bool, Status> {
        let mut client = client(self.channel(address));
        let call = client.call_joiner(request(CallJoinerRequest::default(), CALL_TIMEOUT));
        let Err(status) = within(CALL_TIMEOUT, call).await else { return Ok(false) };
        match status.code() {
            Code::Unimplemented => Ok(true),
            Code::DeadlineExceeded | Code::Cancelled | Code::ResourceExhausted => Err(status),
            // Only a failure of the connection has a source.
            _ if status.source().is_some() => Err(status),
            _ => Ok(false),
        }
    }

    /// Returns the other node's epoch.
    async fn send_gossip(
        &self,
        to: NodeId,
        address: &Address,
        gossip: GossipRequest,
    ) -> Result<Epoch, Status> {
        let mut client = client(self.channel(address));
        let answer = within(CALL_TIMEOUT, client.gossip(request(gossip, CALL_TIMEOUT))).await?.into_inner();
        expect_from(to, &answer.from)?;
        Ok(answer.epoch)
    }

    /// Sends a node a layout to install. The layout was chosen by vote, or it comes from a forced removal in the ring
    /// `succeeds`.
    pub(super) async fn install(
        &self,
        to: NodeId,
        address: &Address,
        me: NodeId,
        layout: &Layout,
        succeeds: Option<RingId>,
    ) -> Result<Epoch, Status> {
        let install = InstallRequest {
            from: id_bytes(me.0),
            layout: Some(convert::layout_to(layout)),
            succeeds_ring_id: succeeds.map(|ring| id_bytes(ring.0)).unwrap_or_default(),
        };
        let mut client = client(self.channel_for_layout(address));
        let answer = within(DISK_TIMEOUT, client.install(request(install, DISK_TIMEOUT))).await;
        let answer = self.note_layout(address, answer)?.into_inner();
        expect_from(to, &answer.from)?;
        Ok(answer.epoch)
    }

    /// Sends a packet of the failure detector, with what this node knows of the time.
    /// Returns the other node's epoch.
    pub(super) async fn send_packet(
        &self,
        sender: Sender,
        packet: Packet,
        clock: Sent,
    ) -> Result<Epoch, Status> {
        let gossip = GossipRequest {
            packets: Vec::from_iter(Some(packet.bytes).filter(|bytes| !bytes.is_empty())),
            suspected: packet.suspected.map(u32::from),
            clock_ms: Some(clock.wall_ms),
            time_bound_ms: clock.bound_ms,
            clock_step_ms: clock.step_ms,
            time_limit_ms: clock.limit_ms,
            ..sender.gossip()
        };
        self.send_gossip(packet.to, &packet.address, gossip).await
    }

    /// Probes a member.
    pub(super) async fn probe(
        &self,
        address: &Address,
        probe: ProbeRequest,
    ) -> Result<ProbeResponse, Status> {
        let mut client = client(self.channel(address));
        Ok(within(CALL_TIMEOUT, client.probe(request(probe, CALL_TIMEOUT))).await?.into_inner())
    }

    /// Asks a member what it announces, for its name, and which members have the name `own`.
    pub(super) async fn announcement(
        &self,
        of: NodeId,
        address: &Address,
        own: Option<&Name>,
    ) -> Result<(Announcement, names::Answer), Status> {
        let name = own.map(Name::to_string).unwrap_or_default();
        let answer = self.probe(address, ProbeRequest { name, ..ProbeRequest::default() }).await?;
        expect_from(of, &answer.node_id)?;
        let namesakes = answer.namesakes.iter().map(|id| convert::node_id(id)).collect::<Result<_, _>>();
        let names =
            names::Answer { name: answer.name.parse().ok(), namesakes: namesakes.map_err(malformed)? };
        Ok((convert::announcement(answer.announcement.unwrap_or_default()).map_err(malformed)?, names))
    }

    /// Fetches the layout that a node has installed.
    pub(super) async fn pull_layout(&self, address: &Address, ring: RingId) -> Result<Layout, Status> {
        let pull = PullLayoutRequest { ring_id: id_bytes(ring.0) };
        let mut client = client(self.channel_for_layout(address));
        let answer = within(LAYOUT_TIMEOUT, client.pull_layout(request(pull, LAYOUT_TIMEOUT))).await;
        let layout = self.note_layout(address, answer)?.into_inner().layout;
        convert::layout(layout.ok_or_else(|| malformed("no layout"))?).map_err(malformed)
    }

    /// Fetches the layout of a node of any ring as clients get it: with the current addresses, and without the users.
    pub(super) async fn current_layout(&self, address: &Address) -> Result<Layout, Status> {
        let mut client =
            LocationServiceClient::new(self.channel(address)).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let answer =
            within(LAYOUT_TIMEOUT, client.get_layout(request(GetLayoutRequest::default(), LAYOUT_TIMEOUT)));
        convert::layout(answer.await?.into_inner().layout.ok_or_else(|| malformed("no layout"))?)
            .map_err(malformed)
    }

    /// Waits until a node has installed a layout with this member. Returns no layout, because `Watch` replaces the
    /// addresses in it with the current ones. [`Peers::join`] returns the ring's own layout.
    pub(super) async fn counts_as_member(&self, address: &Address, id: NodeId) -> Result<(), Status> {
        let mut client =
            LocationServiceClient::new(self.channel(address)).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let mut layouts = client.watch(WatchRequest {}).await?.into_inner();
        let id = id_bytes(id.0);
        while let Some(WatchResponse { layout }) = layouts.message().await? {
            if layout.is_some_and(|layout| layout.members.iter().any(|member| member.id == id)) {
                return Ok(());
            }
        }
        Err(status::unavailable("the node is stopping"))
    }

    /// Asks to join the ring. Returns its current layout, and what prevents the change, if anything is known.
    pub(super) async fn join(
        &self,
        address: &Address,
        join: JoinRequest,
    ) -> Result<(Layout, String), Status> {
        let mut client = client(self.channel(address));
        let answer = within(LAYOUT_TIMEOUT, client.join(request(join, LAYOUT_TIMEOUT))).await?;
        let JoinResponse { layout, obstacle } = answer.into_inner();
        let layout = convert::layout(layout.ok_or_else(|| malformed("no layout"))?).map_err(malformed)?;
        Ok((layout, obstacle))
    }
}

/// Fails if the answer comes from another node than the one that was asked.
fn expect_from(to: NodeId, from: &[u8]) -> Result<(), Status> {
    match convert::node_id(from) {
        Ok(from) if from == to => Ok(()),
        _ => Err(malformed("another node answers at this address")),
    }
}

fn refused(target: Epoch, ballot: Option<crate::wire::location::Ballot>) -> Result<Option<Message>, Status> {
    match ballot {
        Some(ballot) => {
            let promised = convert::ballot(Some(ballot)).map_err(malformed)?;
            Ok(Some(Message::Refused { target, promised }))
        }
        None => Ok(None),
    }
}
