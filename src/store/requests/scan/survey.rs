//! Carries the questions of a [`Survey`], with which each scan begins.

use super::{AskedLast, Message, Requests, Wanted};
use crate::core::request::quorum::Consistency;
use crate::core::request::survey::Survey;
use crate::core::ring::node::Liveness;
use crate::core::ring::segment_set::SegmentSet;
use crate::store::error::StoreError;
use futures_util::future::{Either, join_all};
use std::collections::BTreeSet;

impl Requests {
    /// The segments that a scan can skip, and the owners that it should ask last.
    pub(super) async fn survey(
        &self,
        wanted: &Wanted,
        message: &mut Message,
    ) -> Result<(SegmentSet, AskedLast), StoreError> {
        let consistency = (!wanted.local).then_some(wanted.consistency);
        let (mut survey, mut silent) =
            (Survey::new(self.ring.me, self.ring.layout()?, consistency), BTreeSet::new());
        let epoch = survey.epoch();
        let ask = |node| async move {
            let empty = match node == self.ring.me {
                true => Either::Left(self.owner.empty_segments(epoch, wanted.prefix.clone())),
                false => Either::Right(self.links.empty_segments(node, epoch, wanted.prefix.clone())),
            };
            (node, tokio::time::timeout(self.group_timeout(), empty).await)
        };
        let distant = self.ring.location().reroutes().distant.clone();
        let liveness = |id| match self.ring.location().liveness(id) {
            Liveness::Up if distant.contains(&id) => Liveness::Suspect,
            liveness => liveness,
        };
        while let Some(nodes) = survey.next_round(&liveness) {
            for (node, answer) in join_all(nodes.into_iter().map(ask)).await {
                match answer {
                    Ok(Ok(empty)) => survey.answered(node, empty),
                    Ok(Err(error)) => {
                        tracing::debug!(%node, %error, "an owner did not name its empty segments")
                    }
                    Err(_elapsed) => _ = silent.insert(node),
                }
            }
        }
        let empty = survey.empty();
        if empty.count() > 0 {
            message.epoch = epoch;
            message.achieve(consistency.unwrap_or(Consistency::One));
        }
        Ok((empty, AskedLast { silent, unneeded: survey.unneeded().collect(), distant }))
    }
}
