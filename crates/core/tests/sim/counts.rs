//! Counts the events that a run is meant to exercise.
//!
//! A simulator that never crashes a node during a handoff proves nothing about handoffs, and its tests still pass. So
//! every event worth provoking is counted where it takes effect. A run of enough seeds fails if any counter is still
//! zero.

use std::fmt;

macro_rules! kinds {
    ($($name:ident = $text:literal,)*) => {
        /// An event that is counted.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum Kind { $($name),* }

        impl Kind {
            pub(crate) const ALL: &[Kind] = &[$(Kind::$name),*];

            pub(crate) fn name(self) -> &'static str {
                match self { $(Kind::$name => $text),* }
            }
        }
    };
}

kinds! {
    Crash = "nodes crashed",
    CrashAll = "whole rings crashed",
    Restart = "nodes restarted",
    Upgrade = "rolling upgrades",
    Killed = "nodes killed for good",
    OperationsLost = "unsynced operations lost",
    Lost = "messages lost by chance",
    Late = "messages late",
    Doubled = "messages duplicated",
    Cut = "messages lost at a partition",
    OneWay = "messages lost at a one-way partition",
    Ring = "messages lost where nodes hear only their neighbours",
    Paused = "nodes paused",
    Waited = "events that waited for a paused node",
    Deaf = "messages about layouts withheld from a node",
    Numb = "questions and messages of the sets withheld from a node",
    Mistake = "live nodes taken for dead by one",
    Doubt = "live nodes taken for dead by all",
    ClockJump = "wall clocks set",
    ClockLeap = "wall clocks set by minutes or centuries",
    DiskFull = "writes refused by a full disk",
    DiskSlow = "disks slow",
    SlowSync = "syncs on a slow disk",
    DiskHung = "disks hung",
    LostOnLink = "messages that a narrow or broken link dropped",
    PassedOver = "ticks at which a node passed over a first owner",
    RepeatForwarded = "repeats sent to another node",
    InDoubt = "writes whose repeat found no certain fate",
    DiskFailed = "disks failed while in use",
    Wiped = "disks wiped, their nodes back under new ids",
    Rotted = "disks that lost their records",
    ValueLost = "requests that found no good copy of a value",
    Mended = "damaged values replaced by a good copy",
    Join = "joins requested",
    Leave = "leaves requested",
    Removal = "removals requested",
    Removed = "live nodes that found themselves removed",
    Forced = "removals forced",
    ForcedTwice = "removals forced by two operators at once",
    ForcedWrongly = "live nodes removed by force",
    Dropped = "nodes that found themselves removed by force",
    Followed = "survivors that learned late of a forced removal",
    NotFollowed = "times that a ring with a majority did not give way",
    SetAside = "nodes of a second ring removed in the end",
    AllStop = "nodes stopped because all leave",
    Epoch = "epochs",
    Transition = "transitions completed",
    Replaced = "transitions that replace all owners of a segment",
    WithoutOldOwners = "transitions completed without the old owners",
    DataAgain = "rings without data that got a member with data",
    BeyondRepair = "rings that lost their majority, or a member while they kept data",
    Aborted = "transitions aborted",
    PullBegun = "handoffs begun",
    PullDone = "handoffs done",
    PullAgain = "handoffs begun again after a crash",
    BackupLate = "requests of backups that timed out",
    NoRoom = "times that a puller had no disk space",
    Stale = "questions with an older epoch",
    Behind = "questions with a newer epoch",
    PassedBack = "requests passed back by an owner",
    ForwardedLate = "writes that reached an owner too late",
    Unsent = "frames that were never sent",
    Sequence = "sequences of requests",
    Ran = "programs run",
    Shared = "entries shared by several writes",
    Direct = "requests sent straight to an owner",
    Deleted = "deletes acknowledged",
    Users = "changes of the users",
    MoreReplicas = "transitions to more replicas",
    FewerReplicas = "transitions to fewer replicas",
    ReplicasInDual = "changes of the number of replicas while segments move",
    UsersInDual = "changes of the users while segments move",
    Forgot = "tombstones that a floor covers",
    ForgotExpired = "expired records that a floor covers",
    AllForgotten = "rings that collected all tombstones in the end",
    Searched = "keys whose history was searched for an order",
    Acked = "writes acknowledged",
    AckedOne = "writes acknowledged at ONE",
    Read = "reads returned",
    ReadOne = "reads returned at ONE",
    ReadFailed = "reads failed",
    Scanned = "scans ended",
    ScannedInOrder = "ordered scans ended",
    ScannedOn = "scans that continued after a page",
    SegmentSkipped = "segments that scans have skipped",
    ScanFailed = "scans failed",
    Unknown = "writes with an unknown outcome",
    Updated = "conditional writes acknowledged",
    Unmet = "conditional writes whose condition did not hold",
    WatchedChange = "changes reported by watches",
    WatchedExpiry = "expiries reported by watches",
    WatchReset = "watches that began with the current values",
    WatchShared = "clients that joined another watch",
    WatchMissed = "values for which the client of a watch had no memory",
    WatchResumed = "watches that continued from a marker",
    Committed = "transactions committed",
    SharedBatch = "batches with several programs",
    FurtherKeys = "transactions that have locked further keys",
    Snapshot = "transactions that only read",
    TransactionUnmet = "transactions whose condition did not hold",
    Undone = "transactions that failed, nothing done",
    Undecided = "transactions with an unknown outcome",
    Swept = "sweeps of decisions",
    TreeChanged = "changes of collections",
    TreeRenamed = "collections renamed",
    TreeRead = "collections read whole",
    TreeReadAgain = "reads of collections that a sweep has overtaken",
    TreeUnstored = "changes whose pages or anchors were not stored",
    TreeFenced = "fences of sweeps",
    PageDeleted = "pages deleted",
    AnchorDeleted = "anchors of dead trees deleted",
    RootsListed = "listings of all roots, for rebuilds and audits",
    BackedUp = "backups completed",
    BackedUpInTransition = "backups of a moment during a transition",
    BackedUpWithoutAll = "backups without the snapshot of some member",
    BackedUpAhead = "backups while the clocks were days ahead",
    SecondRingAnswered = "requests for snapshots that a second ring answered",
    FolderRefused = "backups refused, because their folder or a peer was of another ring",
    PartReused = "parts of backups that were not read again",
    BackupBegunAgain = "backups that lost their snapshots, and began again",
    Barrier = "requests of backups answered behind a barrier",
    Tried = "tries of consumers",
    Popped = "elements that reached a consumer",
    StreamRead = "reads of streams that found entries",
    SleptUntried = "consumers that slept without a try",
    ConsumerTimedOut = "consumers that timed out",
    TurnGivenUp = "consumers that disconnected in their turn",
    TryFailed = "tries that failed, nothing done",
    PopUnknown = "pops with an unknown outcome",
    LostUnknown = "elements lost in a pop with an unknown outcome",
    LostWithConsumer = "elements lost with their consumer or its node",
    QueueWatchRead = "reads by the watches of consumers",
    QueueWatchFailed = "watches of consumers that failed",
    Entry = "entries committed",
    Takeover = "terms whose leaders have served",
    Skip = "replicas that skipped entries",
    Truncated = "tails that lost entries",
    Adopted = "entries that adopted segments",
    Redirected = "calls redirected to a leader",
    Relayed = "calls that an owner may relay",
    Deferred = "writes that one owner has taken alone",
    OfferTaken = "deferred writes that a leader has taken",
    NothingDone = "requests refused, nothing done",
    NoAnswer = "requests without a reply",
}

impl Kind {
    /// The events of the runs with a watch.
    pub(crate) const OF_WATCHES: [Kind; 5] = [
        Kind::WatchedChange,
        Kind::WatchedExpiry,
        Kind::WatchReset,
        Kind::WatchResumed,
        Kind::ScannedInOrder,
    ];

    /// The events that need surveys, or clients that share watches.
    pub(crate) const OF_LISTINGS: [Kind; 3] = [Kind::SegmentSkipped, Kind::WatchShared, Kind::WatchMissed];

    /// The events that need slow links.
    pub(crate) const OF_LINKS: [Kind; 3] = [Kind::LostOnLink, Kind::PassedOver, Kind::RepeatForwarded];

    /// The events that need transactions.
    pub(crate) const OF_TRANSACTIONS: [Kind; 8] = [
        Kind::Committed,
        Kind::SharedBatch,
        Kind::FurtherKeys,
        Kind::Snapshot,
        Kind::TransactionUnmet,
        Kind::Undone,
        Kind::Undecided,
        Kind::Swept,
    ];

    /// The events that need trees.
    pub(crate) const OF_TREES: [Kind; 9] = [
        Kind::TreeChanged,
        Kind::TreeRenamed,
        Kind::TreeRead,
        Kind::TreeReadAgain,
        Kind::TreeUnstored,
        Kind::TreeFenced,
        Kind::PageDeleted,
        Kind::AnchorDeleted,
        Kind::RootsListed,
    ];

    /// The events that need queues.
    pub(crate) const OF_QUEUES: [Kind; 12] = [
        Kind::Tried,
        Kind::Popped,
        Kind::StreamRead,
        Kind::SleptUntried,
        Kind::ConsumerTimedOut,
        Kind::TurnGivenUp,
        Kind::TryFailed,
        Kind::PopUnknown,
        Kind::LostUnknown,
        Kind::LostWithConsumer,
        Kind::QueueWatchRead,
        Kind::QueueWatchFailed,
    ];

    /// The events that need backups.
    pub(crate) const OF_BACKUPS: [Kind; 10] = [
        Kind::BackupLate,
        Kind::BackedUp,
        Kind::BackedUpInTransition,
        Kind::BackedUpWithoutAll,
        Kind::BackedUpAhead,
        Kind::SecondRingAnswered,
        Kind::FolderRefused,
        Kind::PartReused,
        Kind::BackupBegunAgain,
        Kind::Barrier,
    ];

    /// The events that are expected where most writes are repeated.
    pub(crate) const OF_REPEATS: [Kind; 2] = [Kind::DiskHung, Kind::InDoubt];

    /// The events that need operators who change the number of replicas.
    pub(crate) const OF_RESIZING: [Kind; 3] = [Kind::MoreReplicas, Kind::FewerReplicas, Kind::ReplicasInDual];

    /// The events that need disks that rot.
    pub(crate) const OF_ROT: [Kind; 3] = [Kind::Rotted, Kind::ValueLost, Kind::Mended];

    /// The events that need a ring without data.
    pub(crate) const WITHOUT_DATA: [Kind; 3] = [Kind::WithoutOldOwners, Kind::DataAgain, Kind::BeyondRepair];

    /// The number of seeds of which at least 15 should have this event. If it is missing from that many seeds, that
    /// isn't bad luck.
    pub(crate) fn expected_within(self) -> u64 {
        match self {
            Kind::Killed
            | Kind::ClockJump
            | Kind::ClockLeap
            | Kind::SlowSync
            | Kind::DiskHung
            | Kind::Removed
            | Kind::Dropped
            | Kind::ForcedWrongly
            | Kind::NotFollowed
            | Kind::ForgotExpired => 350,
            Kind::TreeReadAgain | Kind::RootsListed => 350,
            Kind::DataAgain | Kind::Wiped | Kind::ForcedTwice | Kind::NoRoom | Kind::Followed => 500,
            Kind::Upgrade | Kind::LostUnknown => 4_000,
            _ => 200,
        }
    }
}

/// A counter for each [`Kind`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Counts(Vec<u64>);

impl Default for Counts {
    fn default() -> Self {
        Counts(vec![0; Kind::ALL.len()])
    }
}

impl Counts {
    pub(crate) fn add(&mut self, kind: Kind, many: u64) {
        self.0[kind as usize] += many;
    }

    pub(crate) fn of(&self, kind: Kind) -> u64 {
        self.0[kind as usize]
    }

    pub(crate) fn merge(&mut self, other: &Counts) {
        self.0.iter_mut().zip(&other.0).for_each(|(mine, more)| *mine += more);
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Kind::ALL.iter().try_for_each(|kind| writeln!(f, "{:>12}  {}", self.of(*kind), kind.name()))
    }
}
