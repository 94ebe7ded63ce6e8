//! Groups as JSON.

use serde_json::{Value, json};
use thrifty_client::client::{GroupSummary, GroupTable, Owner, Worker};

/// The size of each group.
pub fn list(groups: &[GroupSummary]) -> Value {
    let group = |it: &GroupSummary| {
        let GroupSummary { name, workers, shards, without_holder, failing, is_lost, .. } = it;
        json!({
            "name": name, "workers": workers, "shards": shards, "without_holder": without_holder, "failing": failing,
            "lost": is_lost,
        })
    };
    json!({ "groups": groups.iter().map(group).collect::<Vec<_>>() })
}

/// A group with its workers, and the shards of each.
pub fn table(table: &GroupTable) -> Value {
    let shares = table.shares();
    let with_shards = |it: &Worker| {
        let mut object = worker(it);
        object["shards"] = shares.get(it.name.as_str()).map_or(&[][..], Vec::as_slice).into();
        object
    };
    let workers: Vec<_> = table.workers().map(with_shards).collect();
    let last_error =
        table.last_error().map(|it| json!({ "shard": it.shard, "worker": it.worker, "text": it.text }));
    json!({
        "revision": table.revision(), "shards": table.shards(), "workers": workers, "failing": table.failing(),
        "last_error": last_error,
    })
}

/// The worker that has a key.
pub fn owner(owner: &Owner) -> Value {
    let mut object = worker(&owner.worker);
    (object["shard"], object["token"]) = (owner.shard.into(), owner.token.into());
    object
}

fn worker(it: &Worker) -> Value {
    json!({
        "name": it.name, "address": it.address, "labels": it.labels, "weight": it.weight, "state": it.state.name(),
    })
}
