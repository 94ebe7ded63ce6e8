//! The commands of pub/sub.

use super::{subcommand, unknown_subcommand};
use crate::commands::{
    Arguments, Control, InMulti, InScript, Parse, Query, Spec, WhileSubscribed, wrong_number,
};
use crate::contents::Contents;
use crate::error::{Code, Error};
use crate::pattern::{MAX_PATTERN_BYTES, Pattern};
use crate::pubsub::channels::check_name;
use crate::pubsub::subscriptions::Topic;
use crate::reply::Reply;
use crate::script::Script;
use bytes::Bytes;
use thrifty_core::record::MAX_VALUE_BYTES;

pub(in crate::commands) const COMMANDS: &[Spec] = &[
    PUBLISH,
    Spec::query("pubsub", -2, pubsub),
    subscription("psubscribe", -2, |args| change(args, Direction::Subscribe, TopicKind::Pattern)),
    subscription("punsubscribe", -1, |args| change(args, Direction::Unsubscribe, TopicKind::Pattern)),
    subscription("subscribe", -2, |args| change(args, Direction::Subscribe, TopicKind::Channel)),
    subscription("unsubscribe", -1, |args| change(args, Direction::Unsubscribe, TopicKind::Channel)),
];

/// A script [may publish](Script::may_publish) only if it has this command's name.
pub(crate) const PUBLISH: Spec =
    Spec::publishes("publish", 3).in_script(InScript::Instead(publish_in_script));

const fn subscription(name: &'static str, arity: i64, parse: Parse<Change>) -> Spec {
    Spec::control(name, arity, Control::ChangeSubscriptions(parse))
        .in_multi(InMulti::Refused)
        .while_subscribed(WhileSubscribed::Allowed)
        .at_sentinel()
}

/// A command that changes the subscriptions.
pub struct Change {
    /// Its name, which its confirmations have.
    pub name: &'static str,
    pub direction: Direction,
    pub kind: TopicKind,
    /// Without any, it ends all subscriptions of its kind.
    pub topics: Vec<Topic>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Direction {
    Subscribe,
    Unsubscribe,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TopicKind {
    Channel,
    Pattern,
}

/// A subcommand of `PUBSUB`, with its arguments.
#[derive(Clone, Debug)]
pub enum ChannelsQuery {
    Channels(Pattern),
    Subscribers(Vec<Bytes>),
    Patterns,
}

fn change(args: &mut Arguments<'_>, direction: Direction, kind: TopicKind) -> Result<Change, Error> {
    let mut topics = Vec::new();
    for text in args.rest() {
        check_name(text)?;
        // A part of a larger buffer would keep all of that.
        let text = Bytes::copy_from_slice(text);
        topics.push(match kind {
            TopicKind::Channel => Topic::Channel(text),
            TopicKind::Pattern => Topic::Pattern(Pattern::new(text, usize::MAX)?),
        });
    }
    Ok(Change { name: args.name(), direction, kind, topics })
}

fn pubsub(args: &mut Arguments<'_>) -> Result<Query, Error> {
    let (subcommand, rest) = subcommand(args.rest());
    let query = match (&subcommand[..], rest) {
        (b"channels", []) => ChannelsQuery::Channels(Pattern::ANY),
        (b"channels", [pattern]) => {
            ChannelsQuery::Channels(Pattern::new(pattern.clone(), MAX_PATTERN_BYTES)?)
        }
        (b"numsub", names) if names.iter().map(Bytes::len).sum::<usize>() > MAX_VALUE_BYTES => {
            let message = "the channels of PUBSUB NUMSUB have at most 1 MiB together: ask for fewer at once";
            return Err(Error::fixed(Code::Err, message));
        }
        (b"numsub", names) => ChannelsQuery::Subscribers(names.into()),
        (b"numpat", []) => ChannelsQuery::Patterns,
        (b"channels" | b"numpat", _) => return Err(wrong_number("pubsub")),
        (other, _) => return Err(unknown_subcommand("pubsub", other)),
    };
    Ok(Query::Channels(query))
}

fn publish_in_script(
    script: &Script,
    contents: &mut Contents,
    arguments: &[Bytes],
) -> Option<Result<Reply, Error>> {
    if script.read_only {
        return Some(Err(Error::fixed(Code::Err, "a read-only script can't publish: use EVAL")));
    }
    let [channel, payload] = arguments else { return Some(Err(wrong_number("publish"))) };
    // The message is sent after the commit, so its subscribers are not known. Any number could be untrue.
    Some(contents.publish(channel, payload).map(|()| Reply::Null))
}
