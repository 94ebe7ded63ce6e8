//! Lets the sets forget tombstones and expired values, whenever the [`Schedule`] says so.

use super::Upkeep;
use crate::core::executor::Input;
use crate::core::upkeep::Driver;
use crate::core::upkeep::collection::Schedule;
use crate::store::owner::executor::Event;
use std::time::Duration;

/// How often a node looks whether a collection is due.
const LOOK_EVERY: Duration = Duration::from_secs(1);

pub(super) async fn run(upkeep: &Upkeep) {
    let Upkeep { ring, owner, .. } = upkeep;
    let interval = ring.location().collect_every();
    let mut schedule = Schedule::new(interval, ring.now());
    loop {
        ring.location().pause(LOOK_EVERY.min(interval)).await;
        if schedule.is_due(ring.now(), owner.is_full(), || upkeep.replica().totals()) {
            owner.executor.send(Event::Inputs(vec![Input::Collect { lag: schedule.lag() }]));
        }
    }
}
