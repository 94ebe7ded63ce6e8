//! The sender: numbers the messages of this node's publishers, pushes them to all members, and acknowledges them.

use super::pace::{Answered, PUSH_BYTES, Pace};
use super::{Ack, Ended, Failure, Gap, LATE, Push, Subscribers, TIMEOUT};
use crate::members::Members;
use crate::pubsub::Message;
use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use thrifty_core::coordinator::round_robin::RoundRobin;
use thrifty_core::mutants::{Mutant, planted};
use thrifty_core::ring::layout::Layout;
use thrifty_core::ring::node::{Moment, NodeId};
use thrifty_core::ring::token::Epoch;

/// The pause after a push has failed.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// A member that has caught up stays late for this long. After that, only a further push can show whether it is slow.
const LATE_RETENTION: Duration = Duration::from_millis(500);

/// The time between two steps while messages wait for their acknowledgement, and while they are only kept.
const SENDING_TICK: Duration = Duration::from_millis(10);
const KEEPING_TICK: Duration = Duration::from_millis(100);

/// A message counts as so many bytes more, for the work that it takes.
const MESSAGE_BYTES: usize = 512;

/// Further messages wait while so many bytes are not acknowledged. Clients take turns then.
const WINDOW_BYTES: usize = 1 << 20;

/// The most bytes that are kept for late members. Beyond that, publishers wait for one that [is served](Peer::is_served),
/// and any other one gets no further messages of its gap.
const KEPT_BYTES: usize = 32 << 20;

/// See the module's documentation. `T` names a publisher.
#[derive(Debug)]
pub(crate) struct Sender<T> {
    stream: u64,
    epoch: Epoch,
    members: Members<Peer>,
    waiting: RoundRobin<(Vec<Message>, T)>,
    /// The messages from the number `start` on. Those before `ended` are only kept for late members.
    log: VecDeque<Entry<T>>,
    start: u64,
    ended: u64,
    /// The size of the whole stream so far.
    stream_bytes: u64,
}

#[derive(Debug)]
struct Entry<T> {
    message: Message,
    /// The size of the stream before it.
    offset: u64,
    began_at: Moment,
    /// Since when a majority has it.
    majority_at: Option<Moment>,
    count: u64,
    /// Only the last of its messages has the publisher.
    publisher: Option<T>,
}

#[derive(Debug)]
struct Peer {
    /// The first message that it may lack.
    next: u64,
    /// The end of its gap; `None` if it has never had one.
    gap_end: Option<u64>,
    /// The ends of the other members' gaps that it has confirmed.
    known_gaps: BTreeMap<NodeId, u64>,
    epoch: Epoch,
    has_subscribers: bool,
    sent: Option<Sent>,
    answered_at: Option<Moment>,
    /// Whether the last push has failed, and when the next one may follow.
    has_failed: bool,
    retry_at: Option<Moment>,
    is_late: bool,
    pace: Pace,
}

/// A push that has no answer yet.
#[derive(Debug)]
struct Sent {
    at: Moment,
    first: u64,
    end: u64,
    bytes: usize,
    gaps: Vec<Gap>,
}

/// What the driver has to do after a step.
pub(crate) struct Output<T> {
    pub(crate) pushes: Vec<(NodeId, Push)>,
    pub(crate) ended: Vec<Ended<T>>,
    /// The longest time until the next step; `None` if that only has to follow another input.
    pub(crate) pause: Option<Duration>,
}

impl<T> Sender<T> {
    pub(crate) fn new(me: NodeId, stream: u64) -> Self {
        Sender {
            stream,
            epoch: 0,
            members: Members::new(me),
            waiting: RoundRobin::default(),
            log: VecDeque::new(),
            start: 0,
            ended: 0,
            stream_bytes: 0,
        }
    }

    pub(crate) fn install(&mut self, layout: &Layout) {
        self.epoch = layout.epoch;
        self.members.install(layout, || Peer::new(self.ended));
        for peer in self.members.peers.values_mut() {
            peer.known_gaps.retain(|id, _| layout.is_member(*id));
        }
    }

    pub(crate) fn publish(&mut self, client: u64, messages: Vec<Message>, publisher: T) {
        self.waiting.push_back(client, (messages, publisher));
    }

    pub(crate) fn stream(&self) -> u64 {
        self.stream
    }

    /// The number of the next message.
    pub(crate) fn end(&self) -> u64 {
        self.start + self.log.len() as u64
    }

    /// The gap of a member in this stream.
    pub(crate) fn gap_of(&self, node: NodeId) -> Option<Gap> {
        let end = self.members.peers.get(&node)?.gap_end?;
        Some(Gap { node, stream: self.stream, end })
    }

    /// The size of the messages that are only kept for late members.
    pub(crate) fn kept_bytes(&self) -> usize {
        self.log_bytes() - self.bytes_from(self.ended)
    }

    fn log_bytes(&self) -> usize {
        self.bytes_from(self.start)
    }

    fn entry(&self, number: u64) -> Option<&Entry<T>> {
        self.log.get((number - self.start) as usize)
    }

    /// The size of the messages from this number on.
    fn bytes_from(&self, number: u64) -> usize {
        self.entry(number).map_or(0, |entry| (self.stream_bytes - entry.offset) as usize)
    }

    /// Notes that a member has called this node. So it runs, and the next push need not wait.
    pub(crate) fn called_by(&mut self, from: NodeId, has_subscribers: bool) {
        if let Some(peer) = self.members.peers.get_mut(&from) {
            peer.retry_at = None;
            peer.has_subscribers = has_subscribers;
        }
    }

    /// Takes the answer to the push that was sent at this time; `None` if there was none.
    pub(crate) fn answered(&mut self, from: NodeId, sent_at: Moment, ack: Option<&Ack>, now: Moment) {
        let Some(peer) = self.members.peers.get_mut(&from) else { return };
        // A node may have left the ring and joined it again since then.
        let Some(sent) = peer.sent.take_if(|sent| sent.at == sent_at) else { return };
        let Some(ack) = ack else {
            peer.has_failed = true;
            peer.retry_at = Some(now + RETRY_DELAY);
            peer.is_late = true;
            return;
        };
        let next = peer.next.max(sent.end);
        for (number, count) in (sent.first..sent.end).zip(&ack.counts) {
            if number >= self.ended {
                self.log[(number - self.start) as usize].count += u64::from(*count);
            }
        }
        let oldest = self.entry(next).map_or(sent.at, |entry| entry.began_at.min(sent.at));
        let has_caught_up = now <= oldest + self.usual_round_trip() + LATE;
        let backlog = self.bytes_from(next);

        let Some(peer) = self.members.peers.get_mut(&from) else { return };
        peer.next = next;
        peer.known_gaps.extend(sent.gaps.iter().map(|gap| (gap.node, gap.end)));
        peer.epoch = ack.epoch;
        peer.has_subscribers = ack.has_subscribers;
        peer.answered_at = Some(now);
        peer.has_failed = false;
        peer.retry_at = None;
        peer.is_late &= !has_caught_up;
        let round_trip = now - sent.at;
        peer.pace.measure(Answered { bytes: sent.bytes, round_trip, backlog, is_late: peer.is_late });
    }

    /// How long a majority has needed for its last pushes.
    fn usual_round_trip(&self) -> Duration {
        let quickest =
            self.members.of_majority(Reverse(Duration::ZERO), |peer| Reverse(peer.pace.round_trip));
        quickest.map_or(Duration::ZERO, |Reverse(round_trip)| round_trip)
    }

    /// Does what is due.
    pub(crate) fn step(&mut self, now: Moment, subscribers: &mut impl Subscribers) -> Output<T> {
        let mut ended = Vec::new();
        self.forget_lateness(now);
        self.end_messages(now, &mut ended);
        self.drop_messages(now);
        let has_more = self.begin_messages(now, subscribers);
        // A node alone is its own majority.
        self.end_messages(now, &mut ended);
        Output { pushes: self.send(now), ended, pause: self.pause(has_more) }
    }

    fn pause(&self, has_more: bool) -> Option<Duration> {
        if has_more {
            return Some(Duration::ZERO);
        }
        if self.ended < self.end() {
            return Some(SENDING_TICK);
        }
        (!self.log.is_empty()).then_some(KEEPING_TICK)
    }

    fn forget_lateness(&mut self, now: Moment) {
        let end = self.end();
        for peer in self.members.peers.values_mut() {
            let is_idle = peer.next == end && peer.sent.is_none() && peer.retry_at.is_none();
            if is_idle && peer.answered_at.is_none_or(|at| now >= at + LATE_RETENTION) {
                peer.is_late = false;
            }
        }
    }

    /// Begins waiting messages, but no more than one push has. Returns whether the next step may begin more.
    fn begin_messages(&mut self, now: Moment, subscribers: &mut impl Subscribers) -> bool {
        let step_end = self.stream_bytes + PUSH_BYTES as u64;
        let allowed_end = self.stream_bytes + self.allowance(now) as u64;
        while self.stream_bytes < allowed_end {
            if self.stream_bytes >= step_end {
                return true;
            }
            let Some((messages, publisher)) = self.waiting.pop_if(|_| true) else { break };
            for message in messages {
                let offset = self.stream_bytes;
                self.stream_bytes += bytes(&message) as u64;
                let count = subscribers.deliver(&message).into();
                let entry =
                    Entry { message, offset, began_at: now, majority_at: None, count, publisher: None };
                self.log.push_back(entry);
            }
            if let Some(last) = self.log.back_mut() {
                last.publisher = Some(publisher);
            }
        }
        false
    }

    /// How many bytes of further messages may begin.
    fn allowance(&self, now: Moment) -> usize {
        let mut allowance = WINDOW_BYTES.saturating_sub(self.bytes_from(self.ended));
        allowance = allowance.min(KEPT_BYTES.saturating_sub(self.log_bytes()));
        for peer in self.members.peers.values().filter(|peer| peer.sets_pace()) {
            let push_time = peer.sent.as_ref().map_or(Duration::ZERO, |sent| now - sent.at);
            let max_backlog = peer.pace.max_backlog(push_time);
            allowance = allowance.min(max_backlog.saturating_sub(self.bytes_from(peer.next)));
        }
        allowance
    }

    /// Acknowledges messages in their order, or lets them fail.
    fn end_messages(&mut self, now: Moment, ended: &mut Vec<Ended<T>>) {
        self.note_majority(now);
        while let Some(&Entry { began_at, majority_at, count, .. }) = self.entry(self.ended) {
            if let Some(since) = majority_at {
                self.note_late_members(since, now);
            }
            if majority_at.is_some_and(|since| self.may_acknowledge(since, now)) {
                self.end_message(Ok(count), ended);
            } else if now >= began_at + TIMEOUT {
                while let Some((_, publisher)) = self.waiting.pop_if(|_| true) {
                    ended.push((publisher, Err(Failure::Unsent)));
                }
                self.end_message(Err(Failure::NoMajority), ended);
            } else {
                break;
            }
        }
    }

    fn end_message(&mut self, result: Result<u64, Failure>, ended: &mut Vec<Ended<T>>) {
        if let Some(publisher) = self.log[(self.ended - self.start) as usize].publisher.take() {
            ended.push((publisher, result));
        }
        self.ended += 1;
        for peer in self.members.peers.values_mut() {
            if result.is_ok() && peer.next < self.ended {
                peer.gap_end = Some(self.ended);
            }
        }
    }

    /// Notes since when a majority has each message.
    fn note_majority(&mut self, now: Moment) {
        let mut held = self.members.of_majority(self.end(), |peer| self.held_by(peer)).unwrap_or(0);
        if planted(Mutant::AcknowledgedByMinority) {
            held = self.end();
        }
        for number in self.ended..held {
            self.log[(number - self.start) as usize].majority_at.get_or_insert(now);
        }
    }

    /// The number of the messages for which a member counts in the majority.
    fn held_by(&self, peer: &Peer) -> u64 {
        if planted(Mutant::NewerLayoutCounts) {
            return peer.next;
        }
        if peer.epoch <= self.epoch { peer.next } else { 0 }
    }

    /// Marks the members that still lack the next message, which a majority has had `since` then.
    fn note_late_members(&mut self, since: Moment, now: Moment) {
        let mut late_at = since + LATE;
        if planted(Mutant::OnlyMajorityAwaited) {
            late_at = since;
        }
        if now < late_at {
            return;
        }
        for peer in self.members.peers.values_mut() {
            peer.is_late |= peer.next <= self.ended;
        }
    }

    /// Whether the next message may be acknowledged, which a majority has had `since` then.
    fn may_acknowledge(&self, since: Moment, now: Moment) -> bool {
        let number = self.ended;
        let behind = || self.members.peers.iter().filter(|(_, peer)| peer.next <= number);
        if behind().next().is_none() {
            return true;
        }
        if behind().any(|(_, peer)| !peer.is_late) {
            return false;
        }
        if planted(Mutant::LateMemberAwaited) && now < since + LATE {
            return false;
        }
        if planted(Mutant::AcknowledgedBeforeGapIsKnown) || planted(Mutant::AcknowledgedByMinority) {
            return true;
        }
        let knows_gaps = |peer: &Peer| behind().all(|(id, _)| peer.known_gap(*id) > number);
        self.members.is_majority(|peer| self.held_by(peer) > number && knows_gaps(peer))
    }

    /// Forgets the messages that have ended, unless they are kept for a member.
    fn drop_messages(&mut self, now: Moment) {
        while self.start < self.ended && !self.keeps_oldest(now) {
            self.log.pop_front();
            self.start += 1;
            for peer in self.members.peers.values_mut() {
                peer.next = peer.next.max(self.start);
            }
        }
        if self.log.is_empty() {
            self.log.shrink_to(PUSH_BYTES / MESSAGE_BYTES);
        }
    }

    fn keeps_oldest(&self, now: Moment) -> bool {
        let is_recent = self.log.front().is_some_and(|entry| now < entry.began_at + TIMEOUT);
        let is_kept_for_all = is_recent && self.log_bytes() < KEPT_BYTES;
        let mut behind = self.members.peers.values().filter(|peer| peer.next <= self.start);
        if planted(Mutant::BacklogDropped) {
            return behind.any(|_| is_kept_for_all);
        }
        behind.any(|peer| is_kept_for_all || peer.is_served())
    }

    /// Returns the pushes that are due, and notes that they are on their way.
    fn send(&mut self, now: Moment) -> Vec<(NodeId, Push)> {
        let due = self.members.peers.iter().filter(|(_, peer)| self.is_push_due(peer, now));
        let pushes: Vec<_> = due.map(|(id, peer)| (*id, self.push_for(*id, peer))).collect();
        for (id, push) in &pushes {
            let Some(peer) = self.members.peers.get_mut(id) else { continue };
            peer.sent = Some(Sent {
                at: now,
                first: push.first,
                end: push.first + push.messages.len() as u64,
                bytes: push.messages.iter().map(bytes).sum(),
                gaps: push.gaps.clone(),
            });
        }
        pushes
    }

    fn is_push_due(&self, peer: &Peer, now: Moment) -> bool {
        if peer.sent.is_some() || peer.retry_at.is_some_and(|at| now < at) {
            return false;
        }
        if peer.next < self.end() {
            return true;
        }
        // It has all messages, but their acknowledgement waits until it knows a gap.
        self.ended < peer.next && self.late_before(peer.next).any(|id| peer.known_gap(id) < peer.next)
    }

    /// The late members that lack a message before this number.
    fn late_before(&self, end: u64) -> impl Iterator<Item = NodeId> {
        let late = self.members.peers.iter().filter(move |(_, peer)| peer.is_late && peer.next < end);
        late.map(|(id, _)| *id)
    }

    fn push_for(&self, to: NodeId, peer: &Peer) -> Push {
        let mut messages = Vec::new();
        let mut size = 0;
        for entry in self.log.range((peer.next - self.start) as usize..) {
            if size >= peer.pace.push_bytes {
                break;
            }
            size += bytes(&entry.message);
            messages.push(entry.message.clone());
        }
        let stream = self.stream;
        let end = peer.next + messages.len() as u64;
        let others = self.late_before(end).filter(|id| *id != to).map(|node| Gap { node, stream, end });
        let gaps = others.chain(self.gap_of(to)).collect();
        Push { stream, first: peer.next, messages, gaps, ..Push::default() }
    }
}

impl Peer {
    fn new(next: u64) -> Self {
        Peer {
            next,
            gap_end: None,
            known_gaps: BTreeMap::new(),
            epoch: 0,
            has_subscribers: true,
            sent: None,
            answered_at: None,
            has_failed: false,
            retry_at: None,
            is_late: false,
            pace: Pace::new(),
        }
    }

    /// The end of a member's gap, as far as this one has confirmed it.
    fn known_gap(&self, member: NodeId) -> u64 {
        self.known_gaps.get(&member).copied().unwrap_or(0)
    }

    /// Whether it gets all messages, however far it is behind.
    fn is_served(&self) -> bool {
        self.has_subscribers && !self.has_failed
    }

    /// Whether publishers wait while it is behind.
    fn sets_pace(&self) -> bool {
        if planted(Mutant::BurstUnpaced) {
            return false;
        }
        if planted(Mutant::PacedByEveryMember) {
            return true;
        }
        !self.is_late || self.is_served()
    }
}

fn bytes(message: &Message) -> usize {
    MESSAGE_BYTES + message.bytes()
}
