//! Converts the questions of pub/sub and of Sentinel from and to protobuf.

use crate::wire::convert::{Malformed, id_bytes, node_id};
use crate::wire::store as pb;
use crate::wire::store::redis_question::Ask;
use thrifty_redis::pubsub::Message;
use thrifty_redis::pubsub::broadcast::{Ack, Gap, Push};
use thrifty_redis::pubsub::subscriptions::Wanted;
use thrifty_redis::sentinel::Health;

pub(super) fn push(pb::Push { stream, first, messages, gaps: all }: pb::Push) -> Result<Push, Malformed> {
    let messages =
        messages.into_iter().map(|pb::Published { channel, payload }| Message { channel, payload });
    Ok(Push { stream, first, messages: messages.collect(), gaps: gaps(all)? })
}

pub(super) fn push_to(Push { stream, first, messages, gaps }: Push) -> pb::Push {
    let messages =
        messages.into_iter().map(|Message { channel, payload }| pb::Published { channel, payload });
    pb::Push { stream, first, messages: messages.collect(), gaps: gaps_to(gaps) }
}

pub(super) fn ack(ack: pb::PushAck) -> Result<Ack, Malformed> {
    let pb::PushAck { epoch, is_stranger, counts, stream, end, gaps: all } = ack;
    Ok(Ack { epoch, is_stranger, counts, stream, end, gaps: gaps(all)? })
}

pub(super) fn ack_to(Ack { epoch, is_stranger, counts, stream, end, gaps }: Ack) -> pb::PushAck {
    pb::PushAck { epoch, is_stranger, counts, stream, end, gaps: gaps_to(gaps) }
}

fn gaps(all: Vec<pb::Gap>) -> Result<Vec<Gap>, Malformed> {
    all.into_iter()
        .map(|pb::Gap { node, stream, end }| Ok(Gap { node: node_id(&node)?, stream, end }))
        .collect()
}

fn gaps_to(all: Vec<Gap>) -> Vec<pb::Gap> {
    all.into_iter().map(|Gap { node, stream, end }| pb::Gap { node: id_bytes(node.0), stream, end }).collect()
}

pub(super) fn health(pb::Fitness { is_fit, failures }: pb::Fitness) -> Result<Health, Malformed> {
    let failures = failures.into_iter().map(|it| Ok((node_id(&it.node)?, it.at_ms)));
    Ok(Health { is_fit, failures: failures.collect::<Result<_, Malformed>>()? })
}

pub(super) fn health_to(Health { is_fit, failures }: Health) -> pb::Fitness {
    let failures = failures.into_iter().map(|(id, at_ms)| pb::MemberFailure { node: id_bytes(id.0), at_ms });
    pb::Fitness { is_fit, failures: failures.collect() }
}

pub(super) fn wanted_to(wanted: Wanted) -> Ask {
    match wanted {
        Wanted::Channels(prefix) => Ask::ChannelsWith(prefix),
        Wanted::Named(names) => {
            let topics = names.into_iter().map(|name| pb::Topic { name, subscribers: 0 }).collect();
            Ask::Channels(pb::Topics { topics, is_cut: false })
        }
        Wanted::Patterns => Ask::Patterns(pb::Nothing {}),
    }
}
