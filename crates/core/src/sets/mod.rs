//! The replica sets of one node: their [logs](crate::log), the node's records, and the requests that use both.
//!
//! All segments that have the same owners form a **set**, and share one log. Its leader evaluates the requests one
//! after the other, and appends the changed records. One round commits all that has arrived together. A ring of three
//! nodes has one set, and a node of a large ring is in about 100.
//!
//! # What holds
//!
//! - **The engine has only committed records**, and each entry as a whole. A leader also looks at its tail, but no
//!   reply shows what is uncommitted. A read waits for what the tail has for its keys, so it shows the final result of
//!   a write whose outcome was [unknown](Outcome::Unknown).
//! - **Versions and time never go back** for a key, also across terms, skips and moves. So an expiry is final. Only a
//!   correction of the clocks by more than an hour [resets](Head::time) the time.
//! - **A write takes effect once**, however often it is repeated. Its entry has a [receipt](receipts).
//! - **Any majority serves at once.** A replica that has skipped entries is *incomplete*. As a leader, it **fetches**
//!   each key that it needs from a majority. In the background, it **copies** what it lacks.
//! - **One owner is enough for a write that asks for no more.** That is [deferred](Operation::Defer) until the set has
//!   a majority again, and never replaces a later write.
//!
//! # Moves
//!
//! A segment changes its set in three layouts, and no write needs both sets.
//!
//! | phase | what happens | when it may end |
//! | --- | --- | --- |
//! | Dual | The old set serves. The new owners copy ahead. | At any time; best when they [have copied](Sets::has_copied_ahead) |
//! | ReadNew | The old set releases the segment. The new one adopts it, and serves. A fetch needs both. | When a majority of the new set [is complete](Sets::is_complete_on_disk) |
//! | Stable | The old owners delete their copies. All ignore what the old log still brings. | |
//!
//! A set of two or four can release its segments without an owner that the ring removes: it gets a
//! [tie-breaker](Placement::tie_breaker). A ReadNew that has lost any other quorum for good needs a forced removal. So
//! does one in which damage takes the copy of an owner that has committed alone. A forced removal ends all logs, and
//! the new sets *recover* their segments from all that the survivors have.
//!
//! # Damage
//!
//! The copies that [damage](Damage) has taken are *lost*: they count in no fetch until they are complete again. A
//! single damaged value is fetched when a request meets it. Damaged receipts count as dropped. Before a segment gets
//! fewer copies, the owners that stay [check](Input::Check) theirs. If a set can't heal, an operator asks for a
//! [`Salvage`].
//!
//! # The caller's loop
//!
//! The caller passes each batch of events to [`Sets::step`], and carries out the [`Outputs`]. A step reads and writes
//! the [`Store`], but never waits for a sync. After an error, the caller opens the sets again, as after a crash.
//!
//! | file | contents |
//! | --- | --- |
//! | `placement` | which set has each segment, and since when |
//! | `head`, `store`, `message` | what is in a log, on disk, and between nodes |
//! | `codec` | the bytes of messages, and the checks of those that arrive |
//! | `outbox` | what a step sends, and what waits for a sync |
//! | `data`, `replica` | how entries change the node's copies; one set's log with its tail |
//! | `catch_up` | fetches and copies |
//! | `serving` | requests, repeats and deferred writes |
//! | `moves`, `floors`, `space` | how segments change their sets; when tombstones are forgotten; full disks |
//! | `recovery` | how the logs begin again after a forced removal |
//! | `leaders`, `budget` | which owner should lead, and handovers; the memory that all logs share |
//! | `node` | the order of all these in a step |
//! | `signals` | what an operator sees of them |
//!
//! `crates/core/tests/sets` has the simulator. It finds a planted bug for each rule.

mod budget;
mod catch_up;
pub mod codec;
mod data;
mod floors;
mod head;
mod leaders;
mod message;
mod moves;
mod node;
mod outbox;
mod placement;
mod recovery;
mod replica;
mod serving;
mod signals;
mod space;
mod store;

pub use head::{Action, Adopted, Command, Floor, Head, Tenure, Writes, Written};
pub use message::{
    Body, Fetch, FetchId, Fetched, LogEnd, Message, Reach, Recover, Recovery, Scope, Tombstones,
};
pub use node::Sets;
pub use outbox::SyncId;
pub use placement::{Assignment, Placement, Set, SetId};
pub use serving::deferred::Deferred;
pub use serving::receipts;
pub use serving::request::{
    Attempt, Basis, Key, MAX_KEYS, MAX_READ_BYTES, Operation, Outcome, Replacement, Request, Verdict,
};
pub use signals::{Counts, Signals};
pub use space::FreeSpace;
pub use store::{Change, Coverage, DurableStore, Holding, Partition, Store, Stored, founding};
pub use store::{Metadata, Salvage, is_segment_slot};
pub(crate) use store::{deferred_slot, is_deferred_slot};

use crate::log::{Health, Term};
use crate::record::Version;
use crate::record::wall::Time;
use crate::ring::node::{Generation, Moment, NodeId};
use crate::ring::token::{Epoch, Slot};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The node, and its limits for each set.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// The node.
    pub me: NodeId,
    /// It must be higher at each start, so that no late answer counts for a later start.
    pub generation: Generation,
    /// How long it waits for an answer before it asks again.
    pub resend_interval: Duration,
    /// See [`log::Config`](crate::log::Config::max_tail_bytes). All sets that the node leads share four times as much.
    pub max_tail_bytes: usize,
    /// See [`log::Config`](crate::log::Config::max_in_flight_bytes).
    pub max_in_flight_bytes: usize,
    /// See [`log::Config`](crate::log::Config::max_buffer_bytes). All sets of the node share it.
    pub max_buffer_bytes: usize,
    /// The size of a page that it copies or purges.
    pub page_bytes: usize,
    /// Older receipts are dropped. It is at least a millisecond.
    pub max_receipt_age: Duration,
    /// The oldest receipts are dropped when a leader has made more than this.
    pub max_receipt_bytes: usize,
}

/// What a node finds at its start. All of it is durable.
#[derive(Debug)]
pub struct Recovered {
    /// The last placement that it has installed.
    pub placement: Arc<Placement>,
    /// The result of its journal.
    pub stored: Stored,
    /// The [promises](Outputs::promises) in its vault.
    pub promises: Vec<(Arc<Set>, Term)>,
    /// What its store has lost. The caller says so at each start, and installs no placement, until the first sync after
    /// one has ended.
    pub damage: Option<Damage>,
}

/// What a store has lost although it was synced.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Damage {
    /// It has set the records of these slots aside. Its logs are whole.
    Slots(BTreeSet<Slot>),
    /// It has set all records aside, and its logs may end anywhere.
    Journal,
}

impl Damage {
    /// What the sets have yet to note of the slots that an engine has lost. It names them until they have healed.
    pub fn of(mut lost: BTreeSet<Slot>, stored: &Stored) -> Option<Damage> {
        if !lost.is_empty() && stored.logs.is_empty() {
            return Some(Damage::Journal);
        }
        lost.retain(|slot| {
            let holding = stored.holdings.get(&Partition::Segment(slot.segment));
            holding.is_none_or(|holding| holding.coverage != Coverage::Lost(*slot))
        });
        (!lost.is_empty()).then_some(Damage::Slots(lost))
    }

    fn has_taken(&self, slot: Slot) -> bool {
        match self {
            Damage::Slots(slots) => slots.contains(&slot),
            Damage::Journal => true,
        }
    }
}

/// The time, and what the node knows about the others.
#[derive(Clone, Copy)]
pub struct Now<'a> {
    /// The time by a clock that never goes back.
    pub moment: Moment,
    /// The ring's time. Safety doesn't depend on it.
    pub time: Time,
    /// Whether other clocks have [confirmed](crate::record::wall::WallClock::knows_time) it.
    pub knows_time: bool,
    /// The round trip for which timeouts have to allow.
    pub round_trip: Duration,
    /// See [`log::Now`](crate::log::Now::health).
    pub health: &'a dyn Fn(NodeId) -> Health,
    /// The free space of each node, as far as this one knows. It needn't show in the health.
    pub free_space: &'a dyn Fn(NodeId) -> FreeSpace,
}

/// An event. `T` tells the caller whose request has ended.
#[derive(Debug)]
pub enum Input<T> {
    /// A request for a set that this node is in.
    Request(T, Request),
    /// A message of another node.
    Message(NodeId, Message),
    /// This sync has ended, and all before it.
    Synced(SyncId),
    /// A newer placement, which the caller has made durable. It may leave some out.
    Install(Arc<Placement>),
    /// A majority of the members has reported the layout of this epoch, too. The node deletes the segments that it has
    /// [given up](Sets::awaits_agreement) only then, so one wrong layout destroys no data.
    Agreed(Epoch),
    /// It is time to forget the tombstones and expired values that are older than `lag`. A full node also frees the
    /// space of deleted and expired values, without waiting for a floor.
    Collect {
        /// See above.
        lag: Duration,
    },
    /// The [offer](Outputs::offers) with this key and this version was evaluated.
    Settled(Bytes, Version),
    /// The engine has found all its damaged values, in the Dual of this epoch. The node now asks the other owners for
    /// good copies, until it [has checked](Sets::has_checked) them all.
    Check(Epoch),
    /// Gossip calls these nodes down now. Unlike an unreachable one, such an owner isn't awaited for a good copy.
    Down(BTreeSet<NodeId>),
    /// The node is about to stop, so it [hands over](Sets::is_handing_over) the sets that it leads.
    Stop,
    /// Time has passed. It comes several times in each [`Config::resend_interval`].
    Tick,
}

/// What the caller has to do after a step.
#[derive(Debug)]
pub struct Outputs<T> {
    /// The requests that have ended.
    pub results: Vec<(T, Outcome)>,
    /// The messages with their receivers. They don't wait for the sync.
    pub messages: Vec<(NodeId, Message)>,
    /// The terms that the node has promised. They go to its vault, so that they survive damage to the store. The vault
    /// keeps the last one of each set, while that [is possible](Placement::is_possible).
    pub promises: Vec<(Arc<Set>, Term)>,
    /// If it is set, the caller makes the store and the vault durable, and then reports that.
    pub sync: Option<SyncId>,
    /// Deferred writes. The caller sends each as an [`Operation::Offer`], and reports when that was evaluated. It
    /// needn't repeat one, because it comes again.
    pub offers: Vec<Deferred>,
    /// Keys of the sets that this node leads, with an intent or a decision that is older than a floor. A node that has
    /// died may have left them behind, so the caller settles or sweeps them.
    pub leftovers: Vec<Bytes>,
    /// A node that has a newer layout. The caller fetches that.
    pub newer_layout_at: Option<NodeId>,
}
