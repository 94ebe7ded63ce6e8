//! `PUBSUB`: the channels and patterns that have subscribers at any node, as far as the user may read them.

use super::Client;
use crate::core::ring::users::Level;
use crate::gateway::offload;
use crate::location::access::Access;
use crate::store::error::StoreError;
use bytes::Bytes;
use std::collections::BTreeSet;
use thrifty_redis::commands::ChannelsQuery;
use thrifty_redis::pattern::{MAX_PATTERN_BYTES, Pattern};
use thrifty_redis::pubsub::keyspace;
use thrifty_redis::pubsub::subscriptions::{Topic, Wanted};
use thrifty_redis::reply::Reply;

pub(super) async fn reply(
    query: ChannelsQuery,
    client: &Client,
    access: &Access,
) -> Result<Reply, StoreError> {
    let (readable, pubsub) = (access.channels(Level::Read)?, &client.store.redis.pubsub);
    let access = access.clone();
    // The name of a notification's channel has that of a key, in any database.
    let may_see = move |topic: Topic| match keyspace::is_topic(&topic) {
        true => keyspace::sources(&topic)
            .is_ok_and(|sources| sources.iter().any(|source| access.may_read(source.scope.bytes()))),
        false => readable.show(topic.name()),
    };
    Ok(match query {
        ChannelsQuery::Channels(pattern) => {
            let all = pubsub.count(Wanted::Channels(pattern.prefix())).await?;
            let work = pattern.work(all.keys().map(Bytes::len).sum());
            let shown = all
                .into_keys()
                .filter(move |name| pattern.matches(name) && may_see(Topic::Channel(name.clone())));
            offload::run(work, move || Reply::List(shown.map(Reply::Text).collect())).await
        }
        ChannelsQuery::Subscribers(names) => {
            let shown = BTreeSet::from_iter(
                names.iter().filter(|&name| may_see(Topic::Channel(name.clone()))).cloned(),
            );
            let all = pubsub.count(Wanted::Named(shown.into_iter().collect())).await?;
            let count = |name: &Bytes| Reply::Integer(all.get(name).map_or(0, |count| *count as i64));
            Reply::List(names.iter().flat_map(|name| [Reply::Text(name.clone()), count(name)]).collect())
        }
        ChannelsQuery::Patterns => {
            let all = pubsub.count(Wanted::Patterns).await?;
            let patterns = all.into_keys().flat_map(|text| Pattern::new(text, MAX_PATTERN_BYTES));
            Reply::count(patterns.filter(|it| may_see(Topic::Pattern(it.clone()))).count())
        }
    })
}
