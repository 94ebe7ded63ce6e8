//! What a worker of a group says about itself. Clients check it as nodes do, because their timers depend on it.

use crate::group::Join;
use std::time::Duration;
use thrifty_core::group::{DEFAULT_HANDOVER, GroupName, Invalid, Profile, WorkerId};
use thrifty_core::ring::token::SegmentCount;

/// A worker that has been checked.
#[derive(Debug)]
pub struct Joining {
    /// Its group.
    pub group: GroupName,
    /// The worker.
    pub profile: Profile,
    /// The number of shards that it asks for.
    pub shards: Option<SegmentCount>,
}

impl TryFrom<Join> for Joining {
    type Error = Invalid;

    fn try_from(join: Join) -> Result<Self, Invalid> {
        let time = |ms: u32| Duration::from_millis(ms.into());
        let profile = Profile {
            id: WorkerId(join.id),
            name: join.name,
            address: join.address,
            labels: join.labels.into_iter().collect(),
            weight: join.weight.unwrap_or(1),
            lease: time(join.lease_ms),
            grace: time(join.grace_ms),
            handover: join.handover_ms.map_or(DEFAULT_HANDOVER, time),
        };
        Ok(Joining { group: join.group.parse()?, shards: profile.check(join.shards)?, profile })
    }
}
