//! `PUBSUB`: the channels and patterns that have subscribers at any node, as far as the user may read them.
//!
//! The answers of the members arrive at once, and can't be refused then. So a query first reserves memory for them, and
//! waits if its client has too many queries in progress. A list waits for a permit before that, and holds no memory
//! meanwhile.

use super::{Client, TIMEOUT};
use crate::core::accounts::Purpose;
use crate::core::ring::users::Level;
use crate::gateway::offload;
use crate::location::access::Access;
use crate::store::error::StoreError;
use crate::wire::budget::Held;
use bytes::Bytes;
use std::collections::BTreeSet;
use thrifty_redis::commands::ChannelsQuery;
use thrifty_redis::pattern::{MAX_PATTERN_BYTES, Pattern};
use thrifty_redis::pubsub::keyspace;
use thrifty_redis::pubsub::subscriptions::{Topic, Wanted};
use thrifty_redis::reply::Reply;

/// The memory of the longest list that a member sends, as bytes and decoded.
const LIST_BYTES: usize = 3 << 20;

/// The memory of a channel in a question and in its answer, beside its name.
const NAMED_BYTES: usize = 128;

/// A query reserves at most this fraction of the node's memory. Otherwise a small node of a large ring would refuse all.
const MAX_RESERVED_FRACTION: usize = 32;

/// A pattern for notifications is compared with the channels of all events in all databases.
const WORK_PER_PATTERN_BYTE: usize = 256;

pub(super) async fn reply(
    query: ChannelsQuery,
    client: &Client,
    access: &Access,
) -> Result<Reply, StoreError> {
    let (readable, pubsub) = (access.channels(Level::Read)?, &client.store.redis.pubsub);
    let _permit = match &query {
        ChannelsQuery::Channels(_) | ChannelsQuery::Patterns => {
            Some(client.store.redis.list_permits.acquire(access.client().id).await?)
        }
        // Its work is proportional to the command.
        ChannelsQuery::Subscribers(_) => None,
    };
    let memory = reserve(&query, client, access).await?;
    let access = access.clone();
    // The name of a notification's channel has that of a key, in any database.
    let may_see = move |topic: Topic| match keyspace::is_topic(&topic) {
        true => keyspace::sources(&topic)
            .is_ok_and(|sources| sources.iter().any(|source| access.may_read(source.scope.bytes()))),
        false => readable.show(topic.name()),
    };
    Ok(match query {
        ChannelsQuery::Channels(pattern) => {
            let all = pubsub.count(Wanted::Channels(pattern.prefix()), &memory).await?;
            let work = pattern.work(all.keys().map(Bytes::len).sum());
            let if_shown = move |name: Bytes| {
                let is_shown = pattern.matches(&name) && may_see(Topic::Channel(name.clone()));
                is_shown.then_some(name)
            };
            let shown = offload::map(work, all.into_keys().collect(), if_shown).await;
            Reply::List(shown.into_iter().flatten().map(Reply::Text).collect())
        }
        ChannelsQuery::Subscribers(names) => {
            let shown = BTreeSet::from_iter(
                names.iter().filter(|&name| may_see(Topic::Channel(name.clone()))).cloned(),
            );
            let all = pubsub.count(Wanted::Named(shown.into_iter().collect()), &memory).await?;
            let count = |name: &Bytes| Reply::Integer(all.get(name).map_or(0, |count| *count as i64));
            Reply::List(names.iter().flat_map(|name| [Reply::Text(name.clone()), count(name)]).collect())
        }
        ChannelsQuery::Patterns => {
            let all = pubsub.count(Wanted::Patterns, &memory).await?;
            let patterns = all.into_keys().flat_map(|text| Pattern::new(text, MAX_PATTERN_BYTES));
            let topics = Vec::from_iter(patterns.map(Topic::Pattern));
            let notifications = topics.iter().filter(|topic| keyspace::is_topic(topic));
            let work = notifications.map(|topic| topic.name().len() * WORK_PER_PATTERN_BYTE).sum();
            let is_shown = offload::map(work, topics, may_see).await;
            Reply::count(is_shown.into_iter().filter(|is_shown| *is_shown).count())
        }
    })
}

/// Waits for the memory of the members' answers.
async fn reserve(query: &ChannelsQuery, client: &Client, access: &Access) -> Result<Held, StoreError> {
    let per_member = match query {
        ChannelsQuery::Channels(_) | ChannelsQuery::Patterns => LIST_BYTES,
        ChannelsQuery::Subscribers(names) => names.iter().map(|name| NAMED_BYTES + 2 * name.len()).sum(),
    };
    let members = client.store.ring.layout()?.members.len();
    let budget = &client.store.requests.budget;
    let bytes = (members * per_member).min(budget.most() / MAX_RESERVED_FRACTION);
    let memory = budget.charged_to(access.account(Purpose::Requests));
    memory.grow_within(bytes, TIMEOUT).await?;
    Ok(memory)
}
