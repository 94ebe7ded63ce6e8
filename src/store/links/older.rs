//! Batches for nodes of version 0.2.0 and before, which know only a message for each question.

use crate::core::record::clock::Stamp;
use crate::core::replica::batch::Batch;
use crate::core::request::question::{Ask, Question};
use crate::wire::convert::{self, Malformed};
use crate::wire::store::{PrepareQuestion, ReadQuestion, WriteQuestion, question};
use bytes::Bytes;
use std::sync::Arc;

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
    use super::super::{Asking, Link, TAKES_BATCHES};
    use super::*;
    use crate::core::record::{Record, Version};
    use crate::core::replica::batch::Questions;
    use crate::core::ring::token::Token;
    use crate::wire::pipe::Protocol;
    use tonic::metadata::{MetadataMap, MetadataValue};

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
        let frame =
            |headers: &_| Link::frame(vec![(7, Asking::Batch(batch.clone()))], Vec::new(), headers).questions;
        let sent = frame(&headers).into_iter().map(|it| (it.number, question(it.ask.unwrap()).unwrap().ask));
        assert_eq!(sent.collect::<Vec<_>>(), (7..).zip(asks).collect::<Vec<_>>());
        headers.insert(TAKES_BATCHES, MetadataValue::from(1));
        assert_eq!(frame(&headers).len(), 1);
    }
}
