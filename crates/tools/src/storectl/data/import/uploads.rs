//! Sends the pieces of a large collection to a hidden key, and then gives it to its own key at one moment.

use super::sending::{Rules, Tally, lost_page, lost_version};
use crate::storectl::data::collections::ring;
use crate::storectl::data::line::Line;
use std::sync::OnceLock;
use thrifty_client::client::{Client, ClientError};
use thrifty_core::backup::pieces::Piece;
use thrifty_core::backup::restore::{Difference, Replaces};
use thrifty_core::request::change::Condition;
use thrifty_core::request::quorum::Consistency;

/// What the pieces of one collection share.
pub(super) struct Upload {
    id: u128,
    /// The first piece decides this.
    plan: OnceLock<Plan>,
}

#[derive(Clone, Copy)]
enum Plan {
    /// The key gets the collection, if this holds after the last piece.
    Store(Option<Condition>),
    /// The collection is left out, and counts like this.
    Skip(Tally),
}

impl Upload {
    pub(super) fn new() -> Self {
        Upload { id: rand::random(), plan: OnceLock::new() }
    }

    /// Sends the next piece. Only the last one counts in the tally, and has a consistency.
    pub(super) async fn send(
        &self,
        client: &Client,
        line: &Line,
        rules: &Rules<'_>,
        tally: &mut Tally,
    ) -> Result<Option<Consistency>, ClientError> {
        // The members before a withdrawal expire.
        let Some(piece) = Piece::of(&line.content_type) else { return Ok(None) };
        let mut plan = match self.plan.get() {
            Some(plan) => *plan,
            None => plan(client, line, rules).await?,
        };
        self.plan.get_or_init(|| plan);
        if matches!(plan, Plan::Store(_)) && !rules.is_dry_run {
            ring::stage(client, &line.key, self.id, &piece, &line.value).await?;
        }
        if !piece.is_last {
            return Ok(None);
        }
        if line.has_expired(rules.clock.now_ms()) {
            plan = EXPIRED;
        }
        match plan {
            Plan::Skip(counted) => tally.add(&counted),
            Plan::Store(_) if rules.is_dry_run => tally.stored += 1,
            Plan::Store(condition) => {
                let members = (!rules.repeats_members).then_some(piece.members.end);
                if ring::commit(client, &line.key, self.id, members, condition, line.expires_at_ms).await? {
                    tally.stored += 1;
                    return Ok(Some(Consistency::Quorum));
                }
                tally.newer += 1;
            }
        }
        Ok(None)
    }
}

const EXPIRED: Plan = Plan::Skip(Tally { stored: 0, expired: 1, newer: 0, differing: 0, same: 0, broken: 0 });

/// Decides by the rules for other values whether a collection replaces what its key has.
async fn plan(client: &Client, line: &Line, rules: &Rules<'_>) -> Result<Plan, ClientError> {
    let replaces = rules.replaces;
    if replaces == Replaces::All {
        return Ok(Plan::Store(None));
    }
    if replaces == Replaces::Different {
        let is_same = rules.fingerprints.compare(client, &line.key).await? == Difference::None;
        return Ok(if is_same {
            Plan::Skip(Tally { same: 1, ..Tally::default() })
        } else {
            Plan::Store(None)
        });
    }
    let version = match ring::head(client, &line.key).await {
        Ok(Some(head)) => head.version,
        Ok(None) => return Ok(Plan::Store(Some(Condition::Absent))),
        Err(error) if error.is_value_lost() => {
            return Ok(Plan::Store(Some(lost_version(client, line, replaces).await?)));
        }
        Err(error) => return Err(error),
    };
    if !replaces.replaces(line.version, version, false) {
        match rules.fingerprints.compare(client, &line.key).await? {
            Difference::LostValues => lost_page(client, line, version).await?,
            difference => {
                let differing = u64::from(difference != Difference::None);
                return Ok(Plan::Skip(Tally { newer: 1, differing, ..Tally::default() }));
            }
        }
    }
    Ok(Plan::Store(Some(Condition::Version(version))))
}
