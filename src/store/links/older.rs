//! Nodes of earlier versions: what they know of a link's protocol, and single questions for those that know no batches.

use crate::core::record::clock::Stamp;
use crate::core::replica::batch::Batch;
use crate::core::request::question::{Ask, Question};
use crate::wire::convert::{self, Malformed};
use crate::wire::pipe::TAKES_WINDOWS;
use crate::wire::store::{LinkHello, PrepareQuestion, ReadQuestion, WriteQuestion, question};
use bytes::Bytes;
use std::sync::Arc;
use tonic::metadata::MetadataMap;

/// A node sends these headers when it accepts a link, and [`TAKES_WINDOWS`].
const TAKES_BATCHES: &str = "thrifty-batches";
const TAKES_FLAT: &str = "thrifty-flat";
const TAKES_ALLOWANCES: &str = "thrifty-allowances";
const TAKES_REDIS: &str = "thrifty-redis";

/// What the other node of a link knows. The node that opens the link says so in its hello, and the one that accepts it
/// in its headers. Each says only what the other needs to know. The default is a node of version 0.1.0.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(in crate::store) struct Features {
    /// Whether it takes [batches](Batch) of questions. Nodes do since version 0.3.0.
    pub(in crate::store) batches: bool,
    /// Whether it reads [flat](super::flat) buffers, since 0.4.0.
    pub(in crate::store) flat: bool,
    /// Whether it heeds the windows of writes and the annexes of questions, since 0.4.0.
    pub(in crate::store) windows: bool,
    /// Whether it understands why a request [is declined](crate::core::coordinator::Declined), since 0.4.0.
    pub(in crate::store) declines: bool,
    /// Whether the requests that it forwards have passed its own queue, since 0.5.0.
    pub(in crate::store) admits: bool,
    /// Whether it heeds the allowances of reads, since 0.6.0. The others ignore them.
    pub(in crate::store) allowances: bool,
    /// Whether it answers the questions of pub/sub, Sentinel and scripts, since 0.7.0.
    pub(in crate::store) redis: bool,
}

impl Features {
    /// Those of a node that has accepted a link.
    pub(super) fn of_headers(headers: &MetadataMap) -> Self {
        let [batches, flat, windows, allowances, redis] =
            [TAKES_BATCHES, TAKES_FLAT, TAKES_WINDOWS, TAKES_ALLOWANCES, TAKES_REDIS]
                .map(|it| headers.contains_key(it));
        Features { batches, flat, windows, allowances, redis, ..Features::default() }
    }

    /// Those of a node that has opened a link.
    pub(in crate::store) fn of_hello(hello: &LinkHello) -> Self {
        Features {
            flat: hello.takes_flat,
            declines: hello.takes_flat,
            admits: hello.admits,
            ..Features::default()
        }
    }

    /// Adds those of this node to the headers with which it accepts a link.
    pub(in crate::store) fn add_to_headers(headers: &mut MetadataMap) {
        for name in [TAKES_BATCHES, TAKES_FLAT, TAKES_WINDOWS, TAKES_ALLOWANCES, TAKES_REDIS] {
            headers.insert(name, 1.into());
        }
    }

    /// A hello with those of this node, and without ids.
    pub(in crate::store) fn hello() -> LinkHello {
        LinkHello { takes_flat: true, admits: true, ..LinkHello::default() }
    }
}

/// The questions of a batch, with consecutive numbers from `first` on.
pub(super) fn questions_to(batch: &Batch, first: u64) -> impl Iterator<Item = crate::wire::store::Question> {
    let numbered = batch.items().zip(first..);
    numbered
        .filter_map(|(item, number)| Some(super::numbered(number, question_to(item.question()?), item.trace)))
}

fn question_to(Question { epoch, key, ask, .. }: Question) -> question::Ask {
    let write_back = matches!(ask, Ask::WriteBack(_));
    match ask {
        Ask::Write(record) | Ask::WriteBack(record) => {
            let record = Some(convert::record_to(Arc::unwrap_or_clone(record)));
            question::Ask::Write(WriteQuestion { epoch, key, record, write_back })
        }
        Ask::Prepare(version) => {
            let version = Some(convert::version_to(version));
            question::Ask::Prepare(PrepareQuestion { epoch, key, version })
        }
        Ask::Read | Ask::Version => {
            question::Ask::Read(ReadQuestion { epoch, key, version_only: ask == Ask::Version })
        }
        Ask::Page(stretch) => question::Ask::Page(convert::stretch_to(epoch, stretch)),
    }
}

/// The question of such a node for this node's replica. Its stamps are checked later, like those of any batch.
pub(crate) fn question(ask: question::Ask) -> Result<Question, Malformed> {
    let (epoch, key, ask) = match ask {
        question::Ask::Write(WriteQuestion { epoch, key, record, write_back }) => {
            let record = convert::record(record.ok_or(Malformed::Missing("a record"))?, Stamp::MAX)?.into();
            (epoch, key, if write_back { Ask::WriteBack(record) } else { Ask::Write(record) })
        }
        question::Ask::Prepare(PrepareQuestion { epoch, key, version }) => {
            (epoch, key, Ask::Prepare(convert::version(version)))
        }
        question::Ask::Read(ReadQuestion { epoch, key, version_only }) => {
            (epoch, key, if version_only { Ask::Version } else { Ask::Read })
        }
        question::Ask::Page(page) => {
            let (epoch, stretch) = convert::stretch(page)?;
            return Ok(Question::new(epoch, Bytes::new(), Ask::Page(stretch)));
        }
        _ => return Err(Malformed::Missing("a question for a replica")),
    };
    convert::key(&key)?;
    Ok(Question::new(epoch, key, ask))
}

#[cfg(test)]
mod tests {
    use super::super::{Asking, Link};
    use super::*;
    use crate::core::record::{Record, Version};
    use crate::core::replica::batch::Questions;
    use crate::core::ring::token::Token;
    use crate::wire::pipe::Protocol;

    #[test]
    fn a_node_of_this_version_has_all_features_and_one_that_says_nothing_has_none() {
        let (mut headers, none) = (MetadataMap::new(), Features::default());
        assert_eq!([Features::of_headers(&headers), Features::of_hello(&LinkHello::default())], [none; 2]);
        Features::add_to_headers(&mut headers);
        assert_eq!(
            Features::of_headers(&headers),
            Features { batches: true, flat: true, windows: true, allowances: true, redis: true, ..none }
        );
        assert_eq!(
            Features::of_hello(&Features::hello()),
            Features { flat: true, declines: true, admits: true, ..none }
        );
    }

    #[test]
    fn a_node_that_has_not_said_that_it_takes_batches_gets_each_question_with_its_number() {
        let version = Version { hlc: 1, node: 2 };
        let record = Arc::new(Record::value(version, "v"));
        let asks = [
            Ask::Read,
            Ask::Version,
            Ask::Write(record.clone()),
            Ask::WriteBack(record),
            Ask::Prepare(version),
        ];
        let mut questions = Questions::default();
        asks.iter().for_each(|ask| questions.push((), 1, (b"k", Token::of(b"k")), (ask, &[]), None));
        let (batch, mut headers) = (questions.into_batches().remove(0).0, MetadataMap::new());
        let frame = |headers: &_| {
            Link::frame(vec![(7, Asking::Batch(batch.clone()))], Vec::new(), &Link::features(headers))
                .questions
        };
        let sent = frame(&headers).into_iter().map(|it| (it.number, question(it.ask.unwrap()).unwrap().ask));
        assert_eq!(sent.collect::<Vec<_>>(), (7..).zip(asks).collect::<Vec<_>>());
        headers.insert(TAKES_BATCHES, 1.into());
        assert_eq!(frame(&headers).len(), 1);
    }
}
