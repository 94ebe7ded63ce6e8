//! Lets tools read and write collections of any size, a part at a time.
//!
//! No client sees or stores the root of a [tree](crate::core::tree). A tool reads members by a cursor. It writes them to
//! a [hidden key](thrifty_redis::staging), and one transaction then gives the whole collection to the user's key.

use super::calls::{self, check_unreserved};
use super::error::StoreError;
use super::requests::Requests;
use super::ring::Ring;
use super::trees::Trees;
use crate::core::coordinator::{Operation, Reply, Request};
use crate::core::record::structure::{Kind, Member, Structure, stream};
use crate::core::request::change::Condition;
use crate::core::request::quorum::Consistency;
use crate::core::ring::users::Level;
use crate::core::transaction::{Item, Transaction, Usage};
use crate::core::tree::{Absent, Collection, Pages};
use crate::location::access::Access;
use crate::wire::convert;
use crate::wire::store as pb;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use thrifty_redis::error::Code;
use thrifty_redis::reply::Reply as RedisReply;
use thrifty_redis::staging;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// The most members that one call adds. Each may need a page, and the key is locked meanwhile.
const MAX_STAGED_MEMBERS: usize = 4096;

/// The most members that one call reads, unless they reach 1 MiB before.
const READ_MEMBERS: usize = 16 << 10;

/// So many requests with hidden keys run at once. They bypass the queue of clients, like the renewals of leases.
const AT_ONCE: usize = 8;

/// How the programs use their hidden key.
const HIDDEN: Usage = Usage { writes: true, needs_value: true };

/// See the module's documentation.
pub(crate) struct Members {
    ring: Arc<Ring>,
    requests: Arc<Requests>,
    trees: Arc<Trees>,
    running: Semaphore,
}

impl Members {
    pub(super) fn new(ring: Arc<Ring>, requests: Arc<Requests>, trees: Arc<Trees>) -> Self {
        Members { ring, requests, trees, running: Semaphore::new(AT_ONCE) }
    }

    /// Reads the next members of a tree, or any other value as a whole.
    pub(crate) async fn read(
        &self,
        request: pb::ReadMembersRequest,
        timeout: Duration,
        access: &Access,
    ) -> Result<pb::ReadMembersResponse, StoreError> {
        let get =
            calls::checked(request.key.clone(), Operation::Get, convert::consistency(request.consistency)?)?;
        let found = self.requests.get_stored(get, timeout, access).await?;
        let mut response = pb::ReadMembersResponse {
            version: Some(convert::version_to(found.version)),
            expires_at_ms: found.expires_at_ms,
            ..Default::default()
        };
        if Kind::of_tree(&found.content_type).is_none() {
            let value = if request.head_only { Bytes::new() } else { found.value };
            return Ok(pb::ReadMembersResponse { value, content_type: found.content_type, ..response });
        }
        let lost = || StoreError::ValueLost(crate::wire::status::lost_value(&request.key, false));
        let collection = Collection::of(&found.content_type, &found.value).ok_or_else(lost)?;
        let kind = collection.kind();
        response.tree = convert::id_bytes(collection.id().0);
        response.content_type = kind.content_type().into();
        if !request.head_only {
            let step = |pages: &mut _| next_members(&collection, pages, &request);
            let (members, cursor) =
                self.trees.read(access.client().id, &request.key, &collection, step).await?;
            response.value =
                Structure { kind, entries: members.iter().map(Member::entry).collect() }.encode();
            response.cursor = cursor;
        }
        Ok(response)
    }

    /// Adds members to the hidden key of an upload.
    pub(crate) async fn stage(
        &self,
        request: pb::StageMembersRequest,
        timeout: Duration,
        access: &Access,
    ) -> Result<(), StoreError> {
        let hidden = self.hidden_key(&request.key, &request.upload, access)?;
        convert::members(&request.value, &request.content_type)?;
        let members =
            Kind::of(&request.content_type).and_then(|kind| Structure::decode(kind, &request.value));
        let Some(members) = members.filter(|members| members.entries.len() <= MAX_STAGED_MEMBERS) else {
            return Err(StoreError::Invalid(format!(
                "the value has to be a collection of at most {MAX_STAGED_MEMBERS} members; nothing was done"
            )));
        };
        // Otherwise an upload that has expired would go on without its first members.
        let items =
            Vec::from_iter((!request.is_first).then(|| (hidden.clone(), Item::Require(Condition::Present))));
        let add = Transaction::with_program(items, staging::add(&hidden, &members), [(hidden, HIDDEN)]);
        match self.own(calls::checked_transaction(add)?, Instant::now() + timeout, access).await {
            Err(StoreError::ConditionNotMetAt { .. }) => Err(expired()),
            added => check_output(&added?.value),
        }
    }

    /// Gives a key the collection of an upload.
    pub(crate) async fn commit(
        &self,
        request: pb::CommitMembersRequest,
        timeout: Duration,
        access: &Access,
    ) -> Result<(), StoreError> {
        let deadline = Instant::now() + timeout;
        let hidden = self.hidden_key(&request.key, &request.upload, access)?;
        let condition = convert::condition(request.condition)?;
        let get = Request::new(hidden.clone(), Operation::Get, Consistency::Quorum);
        let staged = match self.own(get, deadline, access).await {
            Err(StoreError::NotFound) => return Err(expired()),
            staged => staged?,
        };
        // An earlier call has left a string.
        let Some(count) = count_members(&staged) else { return Ok(()) };
        if let Some(expected) = request.members.filter(|expected| *expected != count as u64) {
            return Err(StoreError::Invalid(format!(
                "the collection has {count} different members instead of {expected}; its key is as it was"
            )));
        }
        if !self.is_whole(&request.key, &staged, access).await? {
            return Err(StoreError::Invalid(
                "the stream lacks its last id, or has an entry after it; its key is as it was".into(),
            ));
        }
        let mut items = vec![(hidden.clone(), Item::Require(Condition::Version(staged.version)))];
        items.extend(condition.map(|condition| (request.key.clone(), Item::Require(condition))));
        let program = staging::commit(&hidden, &request.key, request.expires_at_ms);
        let keys = [(hidden, HIDDEN), (request.key.clone(), Usage { writes: true, needs_value: false })];
        let rename = calls::checked_transaction(Transaction::with_program(items, program, keys))?;
        match self.own(rename, deadline, access).await {
            Err(StoreError::ConditionNotMetAt { key, current, .. }) if key == request.key => {
                Err(StoreError::ConditionNotMet(current))
            }
            Err(StoreError::ConditionNotMetAt { .. }) => Err(StoreError::unavailable(
                "another call has changed the collection meanwhile; nothing was done",
            )),
            renamed => {
                let output = renamed?.value;
                let (time, _) = self.ring.location().read_time();
                // A collection that has just expired is not renamed, and needn't be.
                let has_expired = request.expires_at_ms.is_some_and(|at_ms| at_ms <= time.clock_ms());
                if has_expired { Ok(()) } else { check_output(&output) }
            }
        }
    }

    /// Whether the parts of an upload fit together. Only those of a stream may not.
    async fn is_whole(&self, key: &Bytes, staged: &Reply, access: &Access) -> Result<bool, StoreError> {
        if Kind::of_any(&staged.content_type) != Some(Kind::Stream) {
            return Ok(true);
        }
        let Some(tree) = Collection::of(&staged.content_type, &staged.value) else {
            return Ok(convert::value(&staged.value, &staged.content_type).is_ok());
        };
        let ends = |pages: &mut Pages| {
            let first = tree.members(pages, 0..1, usize::MAX)?;
            let last = tree.members(pages, tree.len().saturating_sub(1)..tree.len(), usize::MAX)?;
            Ok(Vec::from_iter(first.into_iter().chain(last).flatten()))
        };
        let ends = self.trees.read(access.client().id, key, &tree, ends).await?;
        Ok(stream::is_whole(&Vec::from_iter(ends.iter().map(Member::entry))))
    }

    /// Fails unless the client may write the target.
    fn hidden_key(&self, target: &Bytes, upload: &[u8], access: &Access) -> Result<Bytes, StoreError> {
        convert::key(target)?;
        check_unreserved(target)?;
        access.check(Level::Write, target)?;
        Ok(staging::key(target, convert::upload(upload)?))
    }

    /// Carries out a request with a hidden key.
    async fn own(&self, request: Request, deadline: Instant, access: &Access) -> Result<Reply, StoreError> {
        let turn = tokio::time::timeout_at(deadline, self.running.acquire()).await;
        let _turn = turn.map_err(|_late| StoreError::Overloaded)?;
        self.requests.carry_out_own(self.requests.call(0, request, deadline), Some(access.client())).await
    }
}

/// The members of one step, and the next cursor.
fn next_members(
    collection: &Collection,
    pages: &mut Pages,
    request: &pb::ReadMembersRequest,
) -> Result<(Vec<Member>, u64), Absent> {
    if !collection.kind().is_sequence() || request.from.is_empty() {
        return collection.scan(pages, request.cursor, READ_MEMBERS);
    }
    // The known entry doesn't count, because it could fill the step alone.
    let known = collection.find(pages, &request.from)?;
    let next = collection.rank(pages, 0.0, &request.from)? + usize::from(known.is_some());
    let (members, cursor) = collection.scan(pages, next as u64, READ_MEMBERS)?;
    Ok((known.into_iter().chain(members).collect(), cursor))
}

/// `None` for a string.
fn count_members(found: &Reply) -> Option<usize> {
    match Kind::of(&found.content_type) {
        Some(kind) => Structure::decode(kind, &found.value).map(|flat| flat.entries.len()),
        None => Collection::of(&found.content_type, &found.value).map(|tree| tree.len()),
    }
}

fn expired() -> StoreError {
    StoreError::Missing(format!(
        "the ring has dropped the first members of this collection, because no others came for {} s; its key is as it was",
        staging::KEPT_FOR.as_secs()
    ))
}

/// Fails with the first error among the replies of a program.
fn check_output(output: &Bytes) -> Result<(), StoreError> {
    let mut at = 0;
    while let Some(reply) = RedisReply::decode(output, &mut at, 0) {
        let RedisReply::Error(error) = reply else { continue };
        let why = error.message().to_owned();
        return Err(match error.code() {
            Code::TryAgain | Code::Loading => StoreError::Unavailable(why),
            Code::Unknown => StoreError::Aborted(why),
            Code::Oom => StoreError::Exhausted(why),
            Code::Lost => StoreError::ValueLost(why),
            _ => StoreError::Impossible(why),
        });
    }
    Ok(())
}
