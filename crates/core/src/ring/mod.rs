//! Who belongs to the ring, who owns which keys, and how that changes.
//!
//! [`node`] and [`token`] are the two kinds of things that a ring brings together. A [`layout`] says which nodes own
//! which tokens, and [`placement`] computes it. [`transition`] decides when it should change. The members agree on each
//! layout by a [`ballot`], which [`membership`] drives. [`discovery`] decides how a new node gets in, and [`resume`]
//! whether a member serves again after a restart. [`second_ring`] says what a node does when it meets another ring.
//! [`joins`] has the conditions for adding a node.
//! A new node can be the [`replacement`] of a member, which it may find by the [`names`] of the nodes.
//! [`protocol`] and [`users`] are in the layout, too. An [`upgrade`] converts the data of earlier programs.
//! A [`census`] counts the good copies of each segment. [`readiness`], [`leave`] and [`obstacle`] say what the state of
//! the ring means for health checks, for a node that leaves, and for people. [`room`] keeps the ring from repeating a
//! change that has filled a node. [`tls_mode`] has the steps by which a running ring turns TLS on or off.
//! [`reachability`] finds the partitions that gossip doesn't show, and [`probes`] find slow and broken links.
//!
//! Programs that use the ring to divide work follow their [`ownership`], and find each other's services by their
//! [`announcement`]s.

pub mod announcement;
pub mod ballot;
pub mod census;
pub mod discovery;
pub mod joins;
pub mod layout;
pub mod leave;
mod md5;
pub mod membership;
pub mod names;
pub mod node;
pub mod obstacle;
pub mod ownership;
pub mod placement;
pub mod probes;
pub mod protocol;
pub mod reachability;
pub mod readiness;
pub mod replacement;
pub mod resume;
pub mod room;
pub mod second_ring;
pub mod segment_set;
pub mod tls_mode;
pub mod token;
pub mod transition;
pub mod upgrade;
pub mod users;
