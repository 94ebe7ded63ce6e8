//! The traffic of the whole ring, as one user may see it.

use super::Traffic;
use crate::core::request::sketch::Rate;
use crate::core::ring::node::{Address, NodeId};
use crate::location::access::Access;
use crate::store::error::StoreError;
use crate::wire::MAX_MESSAGE_BYTES;
use crate::wire::MOST_SLOW;
use crate::wire::channel::within;
use crate::wire::store as pb;
use crate::wire::store::store_service_client::StoreServiceClient;
use futures_util::future::join_all;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long another node may take to answer.
const TIMEOUT: Duration = Duration::from_millis(800);

/// The most keys, clients and connections in a report, of each.
const MOST_LOADS: usize = 32;

/// Those with a smaller share of the ring's load are only a random choice among many.
const LEAST_SHARE: f64 = 0.005;

/// Replaces the error of another user's transaction.
const HIDDEN: &str = "the error is hidden, because it may name other keys";

impl Traffic {
    /// Answers a call of `Traffic`.
    pub(crate) async fn report(
        &self,
        pb::TrafficRequest { local, most_slow }: pb::TrafficRequest,
        access: &Access,
    ) -> Result<pb::TrafficResponse, StoreError> {
        let (layout, location, mut all) = (self.ring.layout()?, self.ring.location(), self.own());
        // The newest requests may all be those of other users.
        let asked = if most_slow == 0 || access.may_see_user("") { most_slow } else { MOST_SLOW as u32 };
        let others = layout.ids().filter(|id| !local && *id != self.ring.me);
        let ask = async |id: NodeId| {
            let address = location.address_of(id).ok_or_else(|| format!("{id:.8}"))?;
            self.ask(id, &address, asked).await.ok_or_else(|| address.to_string())
        };
        for answer in join_all(others.map(ask)).await {
            match answer {
                Ok(mut more) => {
                    all.all = summed([all.all, more.all].into_iter().flatten().collect()).pop();
                    all.slow.append(&mut more.slow);
                    all.keys.append(&mut more.keys);
                    all.clients.append(&mut more.clients);
                    all.connections.append(&mut more.connections);
                }
                Err(silent) => all.silent.push(silent),
            }
        }
        let mut all = visible(all, access);
        all.slow.sort_by_key(|it| Reverse(it.at_ms));
        all.slow.truncate(MOST_SLOW.min(most_slow as usize));
        let least = all.all.as_ref().map_or(0.0, cost) * LEAST_SHARE;
        for loads in [&mut all.keys, &mut all.clients, &mut all.connections] {
            *loads = summed(std::mem::take(loads));
            loads.retain(|load| local || cost(load) >= least);
        }
        Ok(all)
    }

    async fn ask(&self, id: NodeId, address: &Address, most_slow: u32) -> Option<pb::TrafficResponse> {
        let channel =
            self.ring.location().channel_for_answers(id, address).for_ring(self.ring.layout().ok()?.ring);
        let mut node = StoreServiceClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let answer = within(TIMEOUT, node.traffic(pb::TrafficRequest { local: true, most_slow })).await;
        Some(answer.ok()?.into_inner())
    }
}

fn cost(load: &pb::Load) -> f64 {
    super::rate(load).cost()
}

/// The largest sums of the loads with the same name, the largest first.
fn summed(loads: Vec<pb::Load>) -> Vec<pb::Load> {
    let mut sums = BTreeMap::<_, Rate>::new();
    for load in loads {
        let rate = super::rate(&load);
        *sums.entry((load.key, load.client, load.user)).or_default() += rate;
    }
    let mut sums = Vec::from_iter(sums);
    sums.sort_by(|(_, one), (_, other)| other.cost().total_cmp(&one.cost()));
    let load = |((key, client, user), rate)| pb::Load { key, client, user, ..super::load(rate) };
    sums.into_iter().take(MOST_LOADS).map(load).collect()
}

/// Leaves out the keys that a user may not read, and the clients of other users.
pub(crate) fn visible(mut all: pb::TrafficResponse, access: &Access) -> pb::TrafficResponse {
    all.keys.retain(|it| access.may_read(&it.key));
    all.clients.retain(|it| access.may_see_user(&it.user));
    all.connections.retain(|it| access.may_see_user(&it.user));
    all.slow.retain(|it| it.keys == 0 || access.may_read(&it.key));
    for other in all.slow.iter_mut().filter(|it| !access.may_see_user(&it.user)) {
        (other.client, other.user) = Default::default();
        if other.keys > 1 && !other.error.is_empty() {
            other.error = HIDDEN.into();
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::location::access::tests::member_with_user;
    use crate::wire::bearer::BearerToken;

    #[test]
    fn a_user_sees_only_its_own_clients_and_the_keys_that_it_may_read() {
        let (location, bearer) = member_with_user("jobs");
        let access = Access::of_token(&location, BearerToken::parse(&bearer).unwrap());
        let slow = |key: &'static str, keys, user: &str, error: &str| {
            let (key, client, user, error) = (key.into(), user.into(), user.into(), error.into());
            pb::SlowRequest { key, keys, client, user, error, ..pb::SlowRequest::default() }
        };
        let key = |key: &'static str| pb::Load { key: key.into(), ..pb::Load::default() };
        let client = |user: &str| pb::Load { user: user.into(), ..pb::Load::default() };
        let clients = vec![client("jobs"), client("web"), client("")];
        let all = pb::TrafficResponse {
            slow: vec![
                slow("jobs/1", 2, "jobs", "jobs/2 is locked"),
                slow("jobs/2", 1, "web", "jobs/2 is locked"),
                slow("jobs/3", 2, "web", "secret is locked"),
                slow("", 0, "web", ""),
                slow("secret", 2, "", ""),
            ],
            keys: vec![key("jobs/1"), key("secret")],
            connections: clients.clone(),
            clients,
            ..pb::TrafficResponse::default()
        };
        assert_eq!(visible(all.clone(), &Access::FULL), all);
        let seen = visible(all, &access);
        let expected = [
            slow("jobs/1", 2, "jobs", "jobs/2 is locked"),
            slow("jobs/2", 1, "", "jobs/2 is locked"),
            slow("jobs/3", 2, "", HIDDEN),
            slow("", 0, "", ""),
        ];
        assert_eq!(seen.slow, expected);
        assert_eq!(
            [seen.keys, seen.clients, seen.connections],
            [[key("jobs/1")], [client("jobs")], [client("jobs")]]
        );
    }
}
