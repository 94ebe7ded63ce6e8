//! Publish and subscribe, across the ring. Nothing is stored, and a connection gets a message at most once.
//!
//! | module | what it decides |
//! | --- | --- |
//! | [`channels`] | which channels are reserved, and which ones a user may read or write |
//! | [`subscriptions`] | which subscribers of a node get a message |
//! | [`broadcast`] | how a message reaches all members, and when subscribers may have missed one |
//! | [`keyspace`] | which watches serve a subscription to keyspace notifications |

pub mod broadcast;
pub mod channels;
pub mod keyspace;
pub mod subscriptions;

use bytes::Bytes;

/// What a client publishes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Message {
    pub channel: Bytes,
    pub payload: Bytes,
}

impl Message {
    /// Its memory.
    pub fn bytes(&self) -> usize {
        size_of::<Message>() + self.channel.len() + self.payload.len()
    }
}
