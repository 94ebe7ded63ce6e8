//! How a message reaches all members, and when subscribers may have missed one.
//!
//! Each process numbers the messages of its publishers, as one *stream*. It has one [`Push`] on its way to each member
//! at a time, and sends its messages again if that fails. The member skips the numbers that it has had.
//!
//! **A message is acknowledged** when a majority of the voters has it, and each other member has it or is late. That
//! majority must also know the [`Gap`] of each late member that lacks it. The message is still sent to such a member for
//! a short time.
//!
//! **A node with subscribers polls all members**, with empty pushes. The answers name its gaps, so it hears of them even
//! if the publisher's node is dead or behind a broken link. It disconnects its subscribers if the messages of a gap
//! don't arrive, or if it loses contact with a majority. It confirms a subscription only while it has that contact.
//!
//! So a subscriber gets each message that is published after its confirmation and is acknowledged, or else it is
//! disconnected. Gaps are kept in memory, so that needs one node of the majority to stay up until it is polled.
//!
//! A publisher's node may not know a new member yet. But its majority shares a node with that of the new member. So an
//! answer counts for the publisher only if it has no newer layout, and for the new member only if that is in its layout.

use super::Message;
use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use thrifty_core::coordinator::round_robin::RoundRobin;
use thrifty_core::mutants::{Mutant, planted};
use thrifty_core::request::quorum::majority;
use thrifty_core::ring::layout::Layout;
use thrifty_core::ring::node::{Moment, NodeId};
use thrifty_core::ring::token::Epoch;

/// How long a message is sent. It fails unless it is acknowledged by then. A push has this timeout, too, and a member
/// waits as long for the messages of a gap.
pub const TIMEOUT: Duration = Duration::from_secs(2);

/// A member is late if it answers so much later than the majority. Publishers then no longer wait for it.
pub const LATE: Duration = Duration::from_millis(50);

/// The pause after a push has failed.
const RETRY: Duration = Duration::from_millis(250);

/// How often a node with subscribers polls each member.
const POLL: Duration = Duration::from_millis(500);

/// A node is cut off if no majority has answered a push of this last time.
pub const CONTACT: Duration = Duration::from_secs(3);

/// Gaps and streams are forgotten when nothing has mentioned them for this long.
const REMEMBERED: Duration = Duration::from_secs(3600);

/// A message counts as so many bytes more, for the work that it takes.
const MESSAGE_BYTES: usize = 512;

/// A push ends at this size, and so do the messages that one step takes.
const PUSH_BYTES: usize = 256 << 10;

/// Further messages wait while so many bytes are not acknowledged. Clients take turns then.
const WINDOW_BYTES: usize = 1 << 20;

/// The most bytes that are kept for late members. Beyond that, publishers wait for one that catches up, and a slow one
/// gets no further messages of its gap.
const KEPT_BYTES: usize = 32 << 20;

/// A member catches up if it answers each push within this time.
const CATCHING_UP: Duration = Duration::from_millis(100);

/// The next messages of a stream, if there are any.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Push {
    pub stream: u64,
    /// The number of the first message.
    pub first: u64,
    pub messages: Vec<Message>,
    /// The gaps in this stream: that of the receiver, and those of the late members up to the end of this push.
    pub gaps: Vec<Gap>,
}

/// The messages of a stream before this number may have been acknowledged although a member lacked them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Gap {
    pub node: NodeId,
    pub stream: u64,
    pub end: u64,
}

/// The answer to a [`Push`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Ack {
    pub epoch: Epoch,
    /// Whether the sender of the push is missing in that layout.
    pub is_stranger: bool,
    /// For each message, how many subscribers have got it.
    pub counts: Vec<u32>,
    /// Its own stream, and the number of its next message.
    pub stream: u64,
    pub end: u64,
    /// The gaps of the sender, in all streams.
    pub gaps: Vec<Gap>,
}

/// Why subscribers are disconnected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Missed {
    Gap,
    CutOff,
}

/// Why a message was not acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Failure {
    /// No majority has answered in time. Some subscribers may have got it.
    NoMajority,
    /// It has waited behind such a message.
    Unsent,
}

/// The subscribers of a node to whom other nodes may send messages.
pub trait Subscribers {
    fn is_empty(&self) -> bool;

    /// Returns how many have got it.
    fn deliver(&mut self, message: &Message) -> u32;

    fn disconnect(&mut self, why: Missed);
}

/// What the driver has to do after a step.
#[derive(Debug)]
pub struct Output<T> {
    /// [`Broadcast::answered`] has to follow for each, within [`TIMEOUT`].
    pub pushes: Vec<(NodeId, Push)>,
    /// The publishers whose messages have ended, each with the number of subscribers of its last one.
    pub ended: Vec<(T, Result<u64, Failure>)>,
    /// The longest time until the next step; `None` if that only has to follow another input.
    pub pause: Option<Duration>,
}

/// See the module's documentation. `T` names a publisher.
#[derive(Debug)]
pub struct Broadcast<T> {
    me: NodeId,
    stream: u64,
    epoch: Epoch,
    voters: Vec<NodeId>,
    peers: BTreeMap<NodeId, Peer>,
    waiting: RoundRobin<(Vec<Message>, T)>,
    /// The messages from the number `start` on. Those before `ended` are only kept for late members.
    log: VecDeque<Entry<T>>,
    start: u64,
    ended: u64,
    /// The size of the log, and of its part from `ended` on.
    bytes: usize,
    window_bytes: usize,
    /// The ends of the gaps, by member and stream.
    gaps: Positions<(NodeId, u64)>,
    /// The number of the next message of each other stream.
    received: Positions<u64>,
    /// For each stream in which it lacks messages of a gap: the end of that when it first heard of it, and when that was.
    lacking: BTreeMap<u64, (u64, Moment)>,
    /// Until when it polls for a client that is about to subscribe.
    wanted_until: Moment,
}

#[derive(Debug)]
struct Entry<T> {
    message: Message,
    at: Moment,
    /// Since when a majority has it.
    majority_at: Option<Moment>,
    count: u64,
    /// Only the last of its messages has the publisher.
    publisher: Option<T>,
}

#[derive(Debug, Default)]
struct Peer {
    /// The first message that it may lack.
    next: u64,
    epoch: Epoch,
    sent: Option<Sent>,
    /// When the last push was sent, and the last one that it has answered as a member.
    sent_at: Option<Moment>,
    heard_at: Option<Moment>,
    /// When its last answer came.
    answered_at: Option<Moment>,
    round_trip: Duration,
    /// Set if the last push has failed.
    retry_at: Option<Moment>,
    is_late: bool,
    /// The ends of the other members' gaps that it has confirmed.
    knows: BTreeMap<NodeId, u64>,
}

/// A push that has no answer yet.
#[derive(Debug)]
struct Sent {
    at: Moment,
    first: u64,
    end: u64,
    gaps: Vec<Gap>,
}

/// Numbers of messages that only grow, each with when it was last mentioned.
#[derive(Debug, Default)]
struct Positions<K>(BTreeMap<K, (u64, Moment)>);

impl<K: Ord> Positions<K> {
    fn get(&self, key: &K) -> u64 {
        self.0.get(key).map_or(0, |(position, _)| *position)
    }

    /// Returns the position before.
    fn raise(&mut self, key: K, to: u64, now: Moment) -> u64 {
        let before = self.0.get(&key).map(|(position, _)| *position);
        if before.is_none() {
            self.0.retain(|_, (_, mentioned)| now < *mentioned + REMEMBERED);
        }
        self.0.insert(key, (before.unwrap_or(0).max(to), now));
        before.unwrap_or(0)
    }
}

fn bytes(message: &Message) -> usize {
    MESSAGE_BYTES + message.bytes()
}

impl<T> Broadcast<T> {
    /// `stream` is a new random number.
    pub fn new(me: NodeId, stream: u64) -> Self {
        Broadcast {
            me,
            stream,
            epoch: 0,
            voters: Vec::new(),
            peers: BTreeMap::new(),
            waiting: RoundRobin::default(),
            log: VecDeque::new(),
            start: 0,
            ended: 0,
            bytes: 0,
            window_bytes: 0,
            gaps: Positions(BTreeMap::new()),
            received: Positions::default(),
            lacking: BTreeMap::new(),
            wanted_until: Moment::ZERO,
        }
    }

    pub fn install(&mut self, layout: &Layout) {
        (self.epoch, self.voters) = (layout.epoch, layout.voters());
        self.peers.retain(|id, _| layout.is_member(*id));
        self.peers.values_mut().for_each(|peer| peer.knows.retain(|id, _| layout.is_member(*id)));
        for id in layout.ids().filter(|id| *id != self.me) {
            self.peers.entry(id).or_insert_with(|| Peer { next: self.ended, ..Peer::default() });
        }
    }

    /// Queues messages of a client, at least one. They follow its earlier ones.
    pub fn publish(&mut self, client: u64, messages: Vec<Message>, publisher: T) {
        self.waiting.push_back(client, (messages, publisher));
    }

    /// Whether a subscription may be confirmed now. If not, the node tries to get into contact for some time.
    pub fn may_confirm(&mut self, now: Moment) -> bool {
        self.wanted_until = now + CONTACT;
        // The first answer of a member may name an old gap, which would disconnect the new subscriber.
        let is_awaited = |peer: &Peer| {
            !peer.is_late
                && !peer.has_answered(now, CONTACT)
                && peer.sent.as_ref().is_none_or(|it| now < it.at + RETRY)
        };
        let is_in_contact = self.has_contact(now, CONTACT / 2) || planted(Mutant::ConfirmedWithoutContact);
        is_in_contact && !self.peers.values().any(is_awaited)
    }

    /// Whether its steps poll the members.
    pub fn polls(&self, now: Moment, subscribers: &impl Subscribers) -> bool {
        !subscribers.is_empty() || now < self.wanted_until
    }

    fn has_contact(&self, now: Moment, within: Duration) -> bool {
        self.of_majority(true, |peer| peer.heard_at.is_some_and(|at| now < at + within)).unwrap_or(false)
    }

    /// The highest value that a majority of the voters reaches.
    fn of_majority<V: Ord + Copy>(&self, own: V, of: impl Fn(&Peer) -> V) -> Option<V> {
        let mut all = Vec::from_iter(self.voters.iter().map(|id| self.peers.get(id).map_or(own, &of)));
        all.sort_unstable_by_key(|value| Reverse(*value));
        all.get(majority(all.len()) - 1).copied()
    }

    fn end(&self) -> u64 {
        self.start + self.log.len() as u64
    }

    /// Takes a push of another node.
    pub fn receive(
        &mut self,
        from: NodeId,
        push: Push,
        now: Moment,
        subscribers: &mut impl Subscribers,
    ) -> Ack {
        self.hear_gaps(&push.gaps, now, subscribers);
        let end = push.first.saturating_add(push.messages.len() as u64);
        let next = self.received.raise(push.stream, end, now);
        let is_skipped =
            next < push.first && push.gaps.iter().any(|gap| gap.node == self.me && next < gap.end);
        if is_skipped && !planted(Mutant::SkippedMessagesUnnoticed) {
            subscribers.disconnect(Missed::Gap);
        }
        let is_new = |number| number >= next || planted(Mutant::RepeatedPushDelivered);
        let numbered = (push.first..end).zip(&push.messages);
        let counts =
            numbered.map(|(number, it)| if is_new(number) { subscribers.deliver(it) } else { 0 }).collect();
        self.peers.entry(from).and_modify(|peer| peer.retry_at = None);
        let gaps = self.gaps().filter(|gap| gap.node == from);
        let gaps = gaps.filter(|gap| gap.stream == self.stream || !planted(Mutant::GapNotPassedOn)).collect();
        let is_stranger = !self.peers.contains_key(&from);
        Ack { epoch: self.epoch, is_stranger, counts, stream: self.stream, end: self.end(), gaps }
    }

    fn gaps(&self) -> impl Iterator<Item = Gap> {
        self.gaps.0.iter().map(|(&(node, stream), &(end, _))| Gap { node, stream, end })
    }

    fn hear_gaps(&mut self, gaps: &[Gap], now: Moment, subscribers: &impl Subscribers) {
        for &Gap { node, stream, end } in gaps {
            self.gaps.raise((node, stream), end, now);
            if node == self.me
                && self.received.raise(stream, if subscribers.is_empty() { end } else { 0 }, now) < end
            {
                self.lacking.entry(stream).or_insert((end, now));
            }
        }
    }

    /// Disconnects the subscribers if the messages of a gap are overdue.
    fn check_gaps(&mut self, now: Moment, subscribers: &mut impl Subscribers) {
        self.lacking.retain(|stream, (end, since)| {
            let is_overdue = self.received.get(stream) < *end && now >= *since + TIMEOUT;
            if is_overdue && !planted(Mutant::GapIgnored) {
                subscribers.disconnect(Missed::Gap);
                self.received.raise(*stream, self.gaps.get(&(self.me, *stream)).max(*end), now);
            }
            self.received.get(stream) < *end
        });
    }

    /// Takes the answer to the push that was sent at this time; `None` if there was none.
    pub fn answered(
        &mut self,
        (from, sent_at): (NodeId, Moment),
        ack: Option<Ack>,
        now: Moment,
        subscribers: &mut impl Subscribers,
    ) {
        // A node may have left the ring and joined it again since then.
        let Some(sent) = self.peers.get_mut(&from).and_then(|peer| peer.sent.take_if(|it| it.at == sent_at))
        else {
            return;
        };
        let Some(ack) = ack else {
            self.peers
                .entry(from)
                .and_modify(|peer| (peer.retry_at, peer.is_late) = (Some(now + RETRY), true));
            return;
        };
        // No later subscriber has a right to what was published so far.
        if subscribers.is_empty() || planted(Mutant::SkippedBesideSubscribers) {
            self.received.raise(ack.stream, ack.end, now);
        }
        self.hear_gaps(&ack.gaps, now, subscribers);
        for (number, count) in
            (sent.first..sent.end).zip(ack.counts).filter(|(number, _)| *number >= self.ended)
        {
            self.log[(number - self.start) as usize].count += u64::from(count);
        }
        let usual =
            self.of_majority(Reverse(Duration::ZERO), |peer| Reverse(peer.round_trip)).unwrap_or_default().0;
        let Some(peer) = self.peers.get_mut(&from) else { return };
        (peer.next, peer.epoch) = (peer.next.max(sent.end), ack.epoch);
        peer.knows.extend(sent.gaps.iter().map(|gap| (gap.node, gap.end)));
        (peer.answered_at, peer.round_trip, peer.retry_at) = (Some(now), now - sent.at, None);
        if !ack.is_stranger || planted(Mutant::StrangerHasContact) {
            peer.heard_at = Some(sent.at);
        }
        let oldest = self.log.get((peer.next - self.start) as usize).map_or(sent.at, |it| it.at.min(sent.at));
        peer.is_late &= now > oldest + usual + LATE;
    }

    /// Does what is due. To be called after each input, and after the [pause](Output::pause).
    pub fn step(&mut self, now: Moment, subscribers: &mut impl Subscribers) -> Output<T> {
        if !subscribers.is_empty() && !self.has_contact(now, CONTACT) && !planted(Mutant::CutOffUnnoticed) {
            subscribers.disconnect(Missed::CutOff);
        }
        self.check_gaps(now, subscribers);
        let (mut ended, end) = (Vec::new(), self.end());
        // Only a further push can show whether a member that has caught up is still slow.
        let is_idle =
            |peer: &&mut Peer| peer.next == end && peer.sent.is_none() && !peer.has_answered(now, POLL);
        self.peers.values_mut().filter(is_idle).for_each(|peer| peer.is_late &= peer.retry_at.is_some());
        self.end_messages(now, &mut ended);
        self.drop_messages(now);
        let has_more = self.take_messages(now, subscribers);
        // A node alone is its own majority.
        self.end_messages(now, &mut ended);
        let polls = self.polls(now, subscribers);
        let pause = match () {
            () if has_more => Some(Duration::ZERO),
            () if self.ended < self.end() => Some(LATE / 5),
            () => (polls || !self.log.is_empty()).then_some(POLL / 5),
        };
        Output { pushes: self.pushes(now, polls), ended, pause }
    }

    /// Begins waiting messages, as far as there is room. Returns whether the next step may begin more.
    fn take_messages(&mut self, now: Moment, subscribers: &mut impl Subscribers) -> bool {
        let enough = self.bytes + PUSH_BYTES;
        while self.window_bytes < WINDOW_BYTES && self.bytes < KEPT_BYTES {
            if self.bytes >= enough {
                return true;
            }
            let Some((messages, publisher)) = self.waiting.pop_if(|_| true) else { break };
            for message in messages {
                self.bytes += bytes(&message);
                self.window_bytes += bytes(&message);
                let count = subscribers.deliver(&message).into();
                self.log.push_back(Entry { message, at: now, majority_at: None, count, publisher: None });
            }
            self.log.back_mut().into_iter().zip([publisher]).for_each(|(last, it)| last.publisher = Some(it));
        }
        false
    }

    /// Acknowledges messages in their order, or lets them fail.
    fn end_messages(&mut self, now: Moment, ended: &mut Vec<(T, Result<u64, Failure>)>) {
        let mut held = self.of_majority(self.end(), |peer| self.held_by(peer)).unwrap_or(0);
        if planted(Mutant::AcknowledgedByMinority) {
            held = self.end();
        }
        let unended = self.log.range_mut((self.ended - self.start) as usize..);
        for entry in unended.take(held.saturating_sub(self.ended) as usize) {
            entry.majority_at.get_or_insert(now);
        }
        while let Some(&Entry { at, majority_at, count, .. }) =
            self.log.get((self.ended - self.start) as usize)
        {
            let result = if majority_at.is_some_and(|since| self.may_acknowledge(since, now)) {
                Ok(count)
            } else if now >= at + TIMEOUT {
                let waiting = std::iter::from_fn(|| self.waiting.pop_if(|_| true));
                ended.extend(waiting.map(|(_, publisher)| (publisher, Err(Failure::Unsent))));
                Err(Failure::NoMajority)
            } else {
                break;
            };
            let entry = &mut self.log[(self.ended - self.start) as usize];
            ended.extend(entry.publisher.take().map(|publisher| (publisher, result)));
            self.ended += 1;
            self.window_bytes -= bytes(&entry.message);
            for (id, _) in self.peers.iter().filter(|(_, peer)| result.is_ok() && peer.next < self.ended) {
                self.gaps.raise((*id, self.stream), self.ended, now);
            }
        }
    }

    /// The number of the messages for which a member counts in the majority.
    fn held_by(&self, peer: &Peer) -> u64 {
        if peer.epoch <= self.epoch || planted(Mutant::NewerLayoutCounts) { peer.next } else { 0 }
    }

    /// Whether the next message may be acknowledged, which a majority has had `since` then.
    fn may_acknowledge(&mut self, since: Moment, now: Moment) -> bool {
        let number = self.ended;
        if now >= since + LATE || planted(Mutant::OnlyMajorityAwaited) {
            self.peers.values_mut().filter(|peer| peer.next <= number).for_each(|peer| peer.is_late = true);
        }
        let lacking = || self.peers.iter().filter(|(_, peer)| peer.next <= number);
        let knows =
            |peer: &Peer| self.held_by(peer) > number && lacking().all(|(id, _)| peer.knows(*id) > number);
        let is_known = || {
            let is_planted =
                planted(Mutant::AcknowledgedBeforeGapIsKnown) || planted(Mutant::AcknowledgedByMinority);
            self.of_majority(true, knows) == Some(true) || is_planted
        };
        let is_late =
            |peer: &Peer| peer.is_late && (now >= since + LATE || !planted(Mutant::LateMemberAwaited));
        lacking().next().is_none() || lacking().all(|(_, peer)| is_late(peer)) && is_known()
    }

    /// Forgets the messages that all members have, and those that are kept no longer.
    fn drop_messages(&mut self, now: Moment) {
        while let Some(entry) = self.log.front().filter(|_| self.start < self.ended) {
            let lacks = |peer: &Peer| peer.next <= self.start;
            let is_slow = |peer: &Peer| !peer.has_answered(now, CATCHING_UP) || peer.round_trip > CATCHING_UP;
            let mut lacking = self.peers.values().filter(|peer| lacks(peer)).peekable();
            let is_needed = lacking.peek().is_some() && now < entry.at + TIMEOUT;
            if is_needed && (self.bytes < KEPT_BYTES || !lacking.all(is_slow)) {
                break;
            }
            self.start += 1;
            self.peers.values_mut().for_each(|peer| peer.next = peer.next.max(self.start));
            self.bytes -= bytes(&entry.message);
            self.log.pop_front();
        }
        if self.log.is_empty() {
            self.log.shrink_to(PUSH_BYTES / MESSAGE_BYTES);
        }
    }

    fn pushes(&mut self, now: Moment, polls: bool) -> Vec<(NodeId, Push)> {
        let late_before =
            |end| self.peers.iter().filter(move |(_, it)| it.is_late && it.next < end).map(|(id, _)| *id);
        let is_due = |peer: &Peer| {
            let lacks_gap =
                self.ended < peer.next && late_before(peer.next).any(|id| peer.knows(id) < peer.next);
            let is_polled = polls && peer.sent_at.is_none_or(|at| now >= at + POLL);
            let is_free = peer.sent.is_none() && peer.retry_at.is_none_or(|at| now >= at);
            is_free && (peer.next < self.end() || lacks_gap || is_polled)
        };
        let push = |(&to, peer): (&NodeId, &Peer)| {
            let (stream, first, mut size) = (self.stream, peer.next, 0);
            let lacking = self.log.range((first - self.start) as usize..).map(|entry| entry.message.clone());
            let messages = Vec::from_iter(lacking.take_while(|message| {
                let has_room = size < PUSH_BYTES;
                size += bytes(message);
                has_room
            }));
            let (end, own) = (first + messages.len() as u64, self.gaps.get(&(to, stream)));
            let others = late_before(end).filter(|id| *id != to).map(|node| Gap { node, stream, end });
            let gaps = others.chain((own > 0).then_some(Gap { node: to, stream, end: own })).collect();
            (to, Push { stream, first, messages, gaps })
        };
        let pushes = Vec::from_iter(self.peers.iter().filter(|(_, peer)| is_due(peer)).map(push));
        for (id, Push { first, messages, gaps, .. }) in &pushes {
            let sent =
                Sent { at: now, first: *first, end: first + messages.len() as u64, gaps: gaps.clone() };
            self.peers.entry(*id).and_modify(|peer| (peer.sent, peer.sent_at) = (Some(sent), Some(now)));
        }
        pushes
    }
}

impl Peer {
    fn has_answered(&self, now: Moment, within: Duration) -> bool {
        self.answered_at.is_some_and(|at| now < at + within)
    }

    /// The end of a member's gap, as far as this one has confirmed it.
    fn knows(&self, member: NodeId) -> u64 {
        self.knows.get(&member).copied().unwrap_or(0)
    }
}
