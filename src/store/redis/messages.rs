//! Converts the requests of pub/sub and of Sentinel from and to protobuf.

use crate::core::ring::node::NodeId;
use crate::wire::convert::{Malformed, id_bytes, node_id};
use crate::wire::store as pb;
use crate::wire::store::redis_question::Ask;
use bytes::Bytes;
use thrifty_redis::peering::{Request, Response};
use thrifty_redis::pubsub::Message;
use thrifty_redis::pubsub::broadcast::{Ack, Gap, Push};
use thrifty_redis::pubsub::subscriptions::Wanted;
use thrifty_redis::sentinel::{AskedName, Check, Failure, Failures, Health, Reason};

pub(super) fn request(push: pb::Push) -> Result<Request, Malformed> {
    let message = |pb::Published { channel, payload }| Message { channel, payload };
    Ok(Request {
        push: Push {
            stream: push.stream,
            first: push.first,
            messages: push.messages.into_iter().map(message).collect(),
            gaps: gaps(push.gaps)?,
            has_subscribers: !push.has_no_subscribers,
        },
        check: push.check.map(check).transpose()?,
    })
}

pub(super) fn request_to(Request { push, check }: Request) -> pb::Push {
    let published = |Message { channel, payload }| pb::Published { channel, payload };
    pb::Push {
        stream: push.stream,
        first: push.first,
        messages: push.messages.into_iter().map(published).collect(),
        gaps: gaps_to(push.gaps),
        has_no_subscribers: !push.has_subscribers,
        check: check.map(check_to),
    }
}

pub(super) fn response(ack: pb::PushAck) -> Result<Response, Malformed> {
    Ok(Response {
        ack: Ack {
            epoch: ack.epoch,
            is_stranger: ack.is_stranger,
            counts: ack.counts,
            stream: ack.stream,
            end: ack.end,
            gaps: gaps(ack.gaps)?,
            has_subscribers: !ack.has_no_subscribers,
        },
        health: ack.fitness.map(health).transpose()?,
    })
}

pub(super) fn response_to(Response { ack, health }: Response) -> pb::PushAck {
    pb::PushAck {
        epoch: ack.epoch,
        is_stranger: ack.is_stranger,
        counts: ack.counts,
        stream: ack.stream,
        end: ack.end,
        gaps: gaps_to(ack.gaps),
        has_no_subscribers: !ack.has_subscribers,
        fitness: health.map(health_to),
    }
}

fn gaps(all: Vec<pb::Gap>) -> Result<Vec<Gap>, Malformed> {
    all.into_iter()
        .map(|pb::Gap { node, stream, end }| Ok(Gap { node: node_id(&node)?, stream, end }))
        .collect()
}

fn gaps_to(all: Vec<Gap>) -> Vec<pb::Gap> {
    all.into_iter().map(|Gap { node, stream, end }| pb::Gap { node: id_bytes(node.0), stream, end }).collect()
}

pub(super) fn check(fitness: pb::Fitness) -> Result<Check, Malformed> {
    Ok(Check {
        failures: failures(fitness.failures)?,
        has_clients: !fitness.has_no_clients,
        names_digest: fitness.names_digest,
        suspects: ids(&fitness.suspects)?,
    })
}

pub(super) fn check_to(check: Check) -> pb::Fitness {
    pb::Fitness {
        failures: failures_to(check.failures),
        has_no_clients: !check.has_clients,
        names_digest: check.names_digest,
        suspects: ids_to(&check.suspects),
        ..pb::Fitness::default()
    }
}

fn health(fitness: pb::Fitness) -> Result<Health, Malformed> {
    let asked = |pb::MasterName { name, stamp }| AskedName { name, stamp };
    Ok(Health {
        failures: failures(fitness.failures)?,
        names: fitness.names.into_iter().map(asked).collect(),
        reached: ids(&fitness.reached)?,
    })
}

pub(super) fn health_to(health: Health) -> pb::Fitness {
    let name = |AskedName { name, stamp }| pb::MasterName { name, stamp };
    pb::Fitness {
        failures: failures_to(health.failures),
        names: health.names.into_iter().map(name).collect(),
        reached: ids_to(&health.reached),
        ..pb::Fitness::default()
    }
}

fn ids(all: &[Bytes]) -> Result<Vec<NodeId>, Malformed> {
    all.iter().map(|id| node_id(id)).collect()
}

fn ids_to(all: &[NodeId]) -> Vec<Bytes> {
    all.iter().map(|id| id_bytes(id.0)).collect()
}

fn failures(all: Vec<pb::MemberFailure>) -> Result<Failures, Malformed> {
    let mut failures = Failures::default();
    for failure in all {
        let reason = match failure.reason() {
            pb::FailureReason::Unspecified => Reason::Unknown,
            pb::FailureReason::Unresponsive => Reason::Unresponsive,
            pb::FailureReason::CutOff => Reason::CutOff,
            pb::FailureReason::NotReady => Reason::NotReady,
            pb::FailureReason::DiskHangs => Reason::DiskHangs,
            pb::FailureReason::Far => Reason::Far,
            pb::FailureReason::Going => Reason::Going,
        };
        failures.0.insert(node_id(&failure.node)?, Failure { at_ms: failure.at_ms, reason });
    }
    Ok(failures)
}

fn failures_to(failures: Failures) -> Vec<pb::MemberFailure> {
    let mut all = Vec::new();
    for (id, Failure { at_ms, reason }) in failures.0 {
        let reason = match reason {
            Reason::Unknown => pb::FailureReason::Unspecified,
            Reason::Unresponsive => pb::FailureReason::Unresponsive,
            Reason::CutOff => pb::FailureReason::CutOff,
            Reason::NotReady => pb::FailureReason::NotReady,
            Reason::DiskHangs => pb::FailureReason::DiskHangs,
            Reason::Far => pb::FailureReason::Far,
            Reason::Going => pb::FailureReason::Going,
        };
        all.push(pb::MemberFailure { node: id_bytes(id.0), at_ms, reason: reason.into() });
    }
    all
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_of_0_7_0_counts_as_one_with_subscribers_and_clients() {
        assert!(request(pb::Push::default()).unwrap().push.has_subscribers);
        assert!(response(pb::PushAck::default()).unwrap().ack.has_subscribers);
        let check = check(pb::Fitness::default()).unwrap();
        assert!(check.has_clients && check.names_digest.is_none());
    }
}
