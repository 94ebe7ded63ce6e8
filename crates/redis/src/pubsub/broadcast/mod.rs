//! How a message reaches all members, and when subscribers may have missed one.
//!
//! Each process numbers the messages of its publishers, as one *stream*. Its `sender` has one [`Push`] on its way to each
//! member at a time, and sends the messages again if that fails. The member's `receiver` skips the numbers that it has had.
//!
//! **A message is acknowledged** when a majority of the voters has it, and each other member has it or is late. That
//! majority must also know the [`Gap`] of each late member that lacks it. The message is still sent to such a member. If
//! that has subscribers and keeps answering, publishers slow down to its `pace`.
//!
//! **A node with subscribers sends [heartbeats](crate::heartbeat)**, which are empty pushes. The answers name its gaps, so
//! it hears of them even if the publisher's node is dead or behind a broken link. It disconnects its subscribers if the
//! messages of a gap stop arriving, or if it is cut off. It confirms a subscription only while it has contact.
//!
//! So a subscriber gets each message that is published after its confirmation and is acknowledged, or else it is
//! disconnected. Gaps are kept in memory, so one node of the majority has to stay up until the next heartbeat.
//!
//! A publisher's node may not know a new member yet. But its majority shares a node with that of the new member. So an
//! answer counts for the publisher only if it has no newer layout, and for the new member only if that is in its layout.

mod pace;
mod receiver;
mod sender;

pub(crate) use receiver::Receiver;
pub(crate) use sender::Sender;

use super::Message;
use std::time::Duration;
use thrifty_core::ring::node::NodeId;
use thrifty_core::ring::token::Epoch;

/// A message fails unless it is acknowledged within this time. A push has this timeout, too, and a member waits as long
/// for the next messages of a gap.
pub const TIMEOUT: Duration = Duration::from_secs(2);

/// A member is late if it answers so much later than the majority. Messages are then acknowledged without it.
pub const LATE: Duration = Duration::from_millis(50);

/// The next messages of a stream, if there are any.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Push {
    pub stream: u64,
    /// The number of the first message.
    pub first: u64,
    pub messages: Vec<Message>,
    /// The gaps in this stream: that of the receiver, and those of the late members up to the end of this push.
    pub gaps: Vec<Gap>,
    /// Whether the node that sends it has subscribers, or is about to.
    pub has_subscribers: bool,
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
    /// Whether the node that answers has subscribers, or is about to.
    pub has_subscribers: bool,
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

/// A publisher whose messages have ended, with the number of subscribers of its last one.
pub type Ended<T> = (T, Result<u64, Failure>);

/// The subscribers of a node to whom other nodes may send messages.
pub trait Subscribers {
    fn is_empty(&self) -> bool;

    /// Returns how many have got it.
    fn deliver(&mut self, message: &Message) -> u32;

    fn disconnect(&mut self, why: Missed);
}
