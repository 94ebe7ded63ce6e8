//! Workers, assignments and tables as protobuf messages.

use crate::core::group::{
    Assignment, Claim, Entry, Grant, GroupName, MAX_SHARDS, Renewal, Shard, State, Table, WorkError, WorkerId,
};
use crate::store::error::StoreError;
use crate::wire::convert;
use crate::wire::group as pb;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub(crate) fn renewal(request: pb::WorkRequest) -> Result<Renewal, StoreError> {
    if request.holding.len().max(request.returning.len()) > MAX_SHARDS {
        return Err(StoreError::Invalid(format!("a worker holds at most {MAX_SHARDS} shards")));
    }
    Ok(Renewal {
        sent: Duration::from_millis(request.sent_ms),
        revision: request.revision,
        holding: request.holding.into_iter().map(convert::segment).collect::<Result<_, _>>()?,
        returning: request.returning.into_iter().map(convert::segment).collect::<Result<_, _>>()?,
        error: request
            .error
            .map(|it| convert::segment(it.shard).map(|shard| WorkError::new(shard, &it.text)))
            .transpose()?,
        is_leaving: request.leaving,
    })
}

pub(crate) fn assignment_to(group: &GroupName, assignment: Assignment) -> pb::WorkResponse {
    let grant = |Grant { shard, fence, is_revoked }| pb::Grant {
        shard: shard.0.into(),
        token: fence,
        revoked: is_revoked,
    };
    pb::WorkResponse {
        answers_ms: assignment.answers.as_millis() as u64,
        renewed: assignment.is_renewed,
        revision: assignment.revision,
        shards: assignment.shards.get() as u32,
        grants: assignment.grants.into_iter().map(grant).collect(),
        claims: group.claims(),
    }
}

/// What has changed from one table to another. Each router needs this for each change, so it has to be cheap.
pub(crate) fn changes(before: &Table, table: &Table) -> pb::Group {
    let (mut old, new) = (entries_beyond(before, table), entries_beyond(table, before));
    let is_touched = |claim: Claim| old.contains_key(&claim.holder) || new.contains_key(&claim.holder);
    let may_differ = |shard: &Shard| {
        let claim = table.claims[shard.index()];
        before.claims.get(shard.index()) != Some(&claim) || claim.is_some_and(is_touched)
    };
    let holder = |shard: Shard| {
        let [before, now] =
            [before, table].map(|table| table.holder(shard).map(|(it, token)| (&it.name, token)));
        (now != before).then(|| {
            let (worker, token) = now.map(|(name, token)| (name.clone(), token)).unwrap_or_default();
            pb::Holder { shard: shard.0.into(), worker, token }
        })
    };
    let shards = table.shards().into_iter().flat_map(|shards| shards.all());
    let holders = shards.filter(may_differ).filter_map(holder).collect();
    let names: BTreeSet<_> = new.values().map(|entry| &entry.profile.name).collect();
    old.retain(|_, entry| !names.contains(&entry.profile.name));
    pb::Group {
        revision: table.revision,
        shards: table.claims.len() as u32,
        workers: new.values().copied().map(worker_to).collect(),
        gone: old.values().map(|entry| entry.profile.name.clone()).collect(),
        holders,
        failing: table.history.failing().map(|shard| shard.0.into()).collect(),
        last_error: last_error(table),
    }
}

pub(crate) fn last_error(table: &Table) -> Option<pb::WorkError> {
    let (worker, error) = table.history.last_error.as_ref()?;
    Some(pb::WorkError { shard: error.shard.0.into(), text: error.text().into(), worker: worker.clone() })
}

/// The entries of a table that another one doesn't have.
fn entries_beyond<'a>(table: &'a Table, other: &Table) -> BTreeMap<WorkerId, &'a Entry> {
    let beyond = table.workers.iter().filter(|(id, entry)| other.workers.get(id) != Some(entry));
    beyond.map(|(id, entry)| (*id, entry)).collect()
}

fn worker_to(Entry { profile, state }: &Entry) -> pb::Worker {
    let state = match state {
        State::Active => pb::WorkerState::Active,
        State::Drained => pb::WorkerState::Drained,
        State::Leaving => pb::WorkerState::Leaving,
        State::Evicted => pb::WorkerState::Evicted,
        State::Away => pb::WorkerState::Away,
    };
    pb::Worker {
        name: profile.name.clone(),
        address: profile.address.clone(),
        labels: profile.labels.clone().into_iter().collect(),
        weight: profile.weight,
        state: state.into(),
    }
}

/// `None` stands for a table that is lost.
pub(crate) fn summary(group: &GroupName, table: Option<&Table>) -> pb::GroupSummary {
    let Some(table) = table else {
        return pb::GroupSummary { name: group.to_string(), lost: true, ..Default::default() };
    };
    let shards = table.shards().into_iter().flat_map(|shards| shards.all());
    pb::GroupSummary {
        name: group.to_string(),
        workers: table.workers.values().filter(|entry| entry.state != State::Away).count() as u32,
        shards: table.claims.len() as u32,
        without_holder: shards.filter(|shard| table.holder(*shard).is_none()).count() as u32,
        failing: table.history.failing().count() as u32,
        lost: false,
    }
}
