//! `SENTINEL`: every node answers as a Sentinel of every name. All other members are its fellow Sentinels, and no master
//! has replicas.

use super::Client;
use crate::core::request::quorum::majority;
use crate::core::ring::layout::{Layout, Standing};
use crate::core::ring::node::{Address, NodeId};
use crate::store::error::StoreError;
use crate::store::redis::place;
use bytes::Bytes;
use futures_util::future::join_all;
use std::collections::BTreeSet;
use thrifty_redis::commands::SentinelQuery;
use thrifty_redis::error::{Code, Error};
use thrifty_redis::reply::Reply;
use thrifty_redis::sentinel::{DOWN_AFTER, Master, is_name};

/// The name in the examples of most clients.
const USUAL_NAME: &str = "mymaster";

/// Why a node names no master.
const NO_MASTER: &str =
    "no majority of the ring's members answers this node, so it doesn't know the master: ask another node";

pub(super) async fn reply(query: SentinelQuery, client: &Client) -> Result<Reply, StoreError> {
    let (layout, sentinel) = (client.store.ring.layout()?, &client.store.redis.sentinel);
    Ok(match query {
        SentinelQuery::Address(name) => match sentinel.master(&name).await {
            Some(master) => Reply::List(place(&master.address).map(Reply::text).into()),
            // Predis asks the next Sentinel only after this word.
            None => Reply::Error(Error::parse(&format!("IDONTKNOW {NO_MASTER}"))),
        },
        SentinelQuery::Master(name) => master(client, &layout, name).await.unwrap_or_else(no_master),
        SentinelQuery::Masters => {
            let all = listed_names(client).into_iter().map(|name| master(client, &layout, name));
            join_all(all).await.into_iter().collect::<Option<_>>().map_or_else(no_master, Reply::List)
        }
        SentinelQuery::Sentinels => {
            let fellow = |id| {
                let flags = if sentinel.is_down(id) { "s_down,sentinel,disconnected" } else { "sentinel" };
                let address = client.store.ring.location().sentinel_address_of(id)?;
                Some(describe(id.to_string().into(), (id, &address), flags, []))
            };
            Reply::List(fellows(client, &layout).filter_map(fellow).collect())
        }
        SentinelQuery::Replicas => Reply::List(Vec::new()),
    })
}

/// redis-py asks the next Sentinel only after this error.
fn no_master() -> Reply {
    Reply::Error(Error::fixed(Code::Loading, NO_MASTER))
}

/// The names for clients that don't say which one they want.
pub(super) fn listed_names(client: &Client) -> BTreeSet<Bytes> {
    let usual = [USUAL_NAME.into(), client.store.ring.location().ring_name()];
    let all = usual.into_iter().chain(client.memory.master_names.iter().cloned());
    all.map(Bytes::from).filter(|name| is_name(name)).collect()
}

fn fellows(client: &Client, layout: &Layout) -> impl Iterator<Item = NodeId> {
    let staying = layout.members.iter().filter(|member| member.standing == Standing::Staying);
    let location = client.store.ring.location();
    let others = staying.map(|member| member.id).filter(|id| *id != location.me());
    // The clients of a port that is only a Sentinel accept no other kind.
    others.filter(|id| !client.is_at_sentinel_port || location.sentinel_port_of(*id).is_some())
}

async fn master(client: &Client, layout: &Layout, name: Bytes) -> Option<Reply> {
    let Master { id, address } = client.store.redis.sentinel.master(&name).await?;
    let more = [
        ("role-reported", "master".into()),
        ("config-epoch", "0".into()),
        ("num-slaves", "0".into()),
        ("num-other-sentinels", fellows(client, layout).count().to_string()),
        ("quorum", majority(layout.voters().len()).to_string()),
    ];
    Some(describe(name, (id, &address), "master", more))
}

fn describe<const N: usize>(
    name: Bytes,
    (id, address): (NodeId, &Address),
    flags: &str,
    more: [(&str, String); N],
) -> Reply {
    let ([ip, port], down_after) = (place(address), DOWN_AFTER.as_millis().to_string());
    let fields = [
        ("ip", ip),
        ("port", port),
        ("runid", id.to_string()),
        ("flags", flags.into()),
        ("down-after-milliseconds", down_after),
    ];
    let fields =
        fields.into_iter().chain(more).map(|(field, value)| (Reply::text(field), Reply::text(value)));
    Reply::Map([(Reply::text("name"), Reply::Text(name))].into_iter().chain(fields).collect())
}
