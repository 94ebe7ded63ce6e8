//! Stories that depend on time, on contention or on a broken network. Each runs whole nodes in the [rig](crate::rig).

mod batch;
mod changes;
mod client;
mod contention;
mod failover;
mod groups;
mod late;
mod locks;
mod no_data;
mod transactions;
mod upkeep;
