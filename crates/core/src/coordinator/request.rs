//! A request of a client, and what it gets back.
//!
//! A request has this form from the moment at which a node has checked it, whatever protocol brought it.

use super::LEAST_ALLOWANCE;
use crate::mutants::{Mutant, planted};
use crate::record::database::is_internal;
use crate::record::intent::AttemptId;
use crate::record::structure::Kind;
use crate::record::wall::Time;
use crate::record::{MAX_VALUE_BYTES, Record, Version, is_reserved};
use crate::repeat::Window;
use crate::request::change::{Change, Edit, Unmet};
use crate::request::judge::{MOST_SENT, Mutation};
use crate::request::question::{ScanPage, Stretch, TraceId};
use crate::request::quorum::Consistency;
use crate::ring::node::NodeId;
use crate::ring::token::{Epoch, Token};
use crate::ring::users::Level;
use crate::sets::Deferred;
use crate::transaction::{LockStep, Step, Transaction};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;

/// What a client wants to do with a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Operation {
    /// Read it.
    Get,
    /// Read only what this node holds itself, which may be stale.
    GetLocal,
    /// Read its record, also if that is deleted or has expired.
    GetRecord,
    /// Read it at its leader, which also says how many puts wait for it.
    GetWithWaiters,
    /// Put, delete, increment or touch it.
    Change(Change),
    /// Run a [program](Mutation::Program) on it.
    Run(Bytes),
    /// Settle the intent that a transaction has left.
    Unlock,
    /// Carry out a transaction. The request has no key.
    Transact(Arc<Transaction>),
    /// Read its record for a transaction or a scan, with the epoch. Says whether the value is needed. The version of
    /// the reply has the stamp of the key's [floor](crate::sets::Floor). The record may be lost.
    Look(bool),
    /// Carry out a step of a transaction.
    Step(AttemptId, Box<Step>),
    /// Finish the transaction of which it is the decision.
    Sweep,
    /// Wait for the turn of a [ticket](Request::wait). Its reply has a [`WaitResult`].
    Wait,
    /// Don't begin the write with the same [window](Request::window), or drop this [ticket](Request::wait), because its
    /// client has gone.
    Cancel,
    /// [Offer](crate::sets::Operation::Offer) a write that this node has taken alone.
    Offer(Box<Deferred>),
    /// Read a part of a segment. The request has no key.
    Scan(Box<Scanning>),
}

/// The longest time for which one call waits. It sends nothing meanwhile, so the node may not notice that its client is
/// gone.
pub const LONGEST_WAIT: Duration = Duration::from_secs(3600);

/// The same for a call that is [kept alive](Wait::is_kept_alive). Its client chooses a timeout above this.
const LONGEST_KEPT_ALIVE: Duration = Duration::from_secs(120);

/// Lets a put wait until its key has no value, in the order of arrival. Such a put has that condition, and a time to
/// live.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Wait {
    /// How long its client wants to wait. The call may [end earlier](Request::longest_wait).
    pub time: Duration,
    /// Its place in the queue, which an earlier call has got; 0 for the first call.
    pub ticket: u64,
    /// Whether it is the first call for this key. Unless it brings the ticket of another key, it ends with a ticket
    /// instead of waiting.
    pub wants_ticket: bool,
    /// Whether its client shows by other calls that it is alive. The call may then outlast the time to live.
    pub is_kept_alive: bool,
    /// For an [`Operation::Wait`]: the [id](super::Client::id) of the client in whose share it counts.
    pub client: u64,
}

/// How an [`Operation::Wait`] has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WaitResult {
    /// The key is free and no earlier put waits for it, so this one may try now.
    Granted,
    /// Its time is over. The queue keeps its position for a moment, so that it can wait again.
    Queued {
        /// That position.
        ticket: u64,
        /// Whether the key's value has no time to live.
        never_expires: bool,
    },
    /// A later wait has come with the same ticket, and has taken its position.
    Superseded,
    /// The node that has its client has ended it early: the client has gone, the key has another leader, or the
    /// node stops.
    Interrupted,
}

/// One step of a scan.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Scanning {
    /// What to read.
    pub stretch: Stretch,
    /// Whether to read only this node's own copy.
    pub is_local: bool,
    /// The pages that owners have sent already, with their epochs.
    pub pages: Vec<(NodeId, Epoch, ScanPage)>,
    /// The owners to ask last, such as those that did not answer lately.
    pub silent: Vec<NodeId>,
    /// Whether a scan of database 0 also shows the keys of the [others](crate::record::database).
    pub all_databases: bool,
}

impl Scanning {
    /// Asks the owners for a stretch.
    pub fn of(stretch: Stretch) -> Self {
        Scanning { stretch, is_local: false, pages: Vec::new(), silent: Vec::new(), all_databases: false }
    }

    /// Whether the scan shows this key of its stretch.
    pub(super) fn shows(&self, key: &[u8]) -> bool {
        !is_reserved(key) || is_reserved(&self.stretch.prefix) || (self.all_databases && !is_internal(key))
    }
}

/// The kind of a request, for answers, counters and logs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RequestKind {
    /// Reads a value.
    Get,
    /// Writes a value.
    Put,
    /// Deletes a key.
    Delete,
    /// Adds to a number.
    Increment,
    /// Changes when a value expires.
    Touch,
    /// Reads or writes several keys.
    Transaction,
    /// Is a part of a transaction. No client sends it.
    Step,
}

impl RequestKind {
    pub(super) fn of(edit: &Edit) -> Self {
        match edit {
            Edit::Put { .. } => RequestKind::Put,
            Edit::Delete => RequestKind::Delete,
            Edit::Increment { .. } => RequestKind::Increment,
            Edit::Touch(_) => RequestKind::Touch,
            Edit::Nothing => RequestKind::Get,
        }
    }

    /// The name to print.
    pub fn name(self) -> &'static str {
        match self {
            RequestKind::Get => "get",
            RequestKind::Put => "put",
            RequestKind::Delete => "delete",
            RequestKind::Increment => "increment",
            RequestKind::Touch => "touch",
            RequestKind::Transaction => "transaction",
            RequestKind::Step => "step of a transaction",
        }
    }
}

/// A valid request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Request {
    /// The key.
    pub key: Bytes,
    /// [`Token::of`] the key.
    pub token: Token,
    /// What to do with it.
    pub operation: Operation,
    /// How many owners must answer. A conditional write needs `Quorum`.
    pub consistency: Consistency,
    /// Whether one owner is enough if no quorum answers.
    pub fallback_to_one: bool,
    /// Whether its sender doesn't reach the leader, so that the owner which gets it should send it on.
    pub may_relay: bool,
    /// Set if the request is to be followed through the logs.
    pub trace: Option<TraceId>,
    /// Set if its sender may [repeat](crate::repeat) it, or does so now.
    pub window: Option<Window>,
    /// The largest value or page that a read may return. A larger one fails it with [`Failure::OverAllowance`]. Without
    /// one, the node that has the client chooses an allowance for a get, and asks again itself.
    pub allowance: Option<u32>,
    /// Set for a put that may wait, and for the requests that its origin makes for it.
    pub wait: Option<Box<Wait>>,
}

impl Request {
    /// A request without further options.
    #[inline]
    pub fn new(key: Bytes, operation: Operation, consistency: Consistency) -> Self {
        let token = Token::of(&key);
        Request::with_token(key, token, operation, consistency)
    }

    /// The same for a key whose token is known.
    #[inline]
    pub fn with_token(key: Bytes, token: Token, operation: Operation, consistency: Consistency) -> Self {
        Request {
            key,
            token,
            operation,
            consistency,
            fallback_to_one: false,
            may_relay: false,
            trace: None,
            window: None,
            allowance: None,
            wait: None,
        }
    }

    /// How long a put waits in one call at most. Its time to live bounds that, so that dead waiters don't add up.
    pub fn longest_wait(&self) -> Duration {
        let (Some(wait), Operation::Change(Change { edit: Edit::Put { ttl: Some(ttl), .. }, .. })) =
            (self.wait.as_deref().filter(|wait| !wait.wants_ticket || wait.ticket > 0), &self.operation)
        else {
            return Duration::ZERO;
        };
        if wait.is_kept_alive {
            return wait.time.min(LONGEST_KEPT_ALIVE);
        }
        if planted(Mutant::WaitOutlastsTtl) {
            return wait.time;
        }
        wait.time.min(Duration::from_millis(ttl.as_ms())).min(LONGEST_WAIT)
    }

    /// Its kind. A program counts as a put.
    #[inline]
    pub fn kind(&self) -> RequestKind {
        match &self.operation {
            Operation::Change(change) => RequestKind::of(&change.edit),
            Operation::Run(_) | Operation::Offer(_) => RequestKind::Put,
            Operation::Transact(_) => RequestKind::Transaction,
            Operation::Look(_) | Operation::Step(..) => RequestKind::Step,
            _ => RequestKind::Get,
        }
    }

    /// Whether it changes no value.
    #[inline]
    pub fn reads(&self) -> bool {
        match &self.operation {
            Operation::Transact(transaction) => transaction.written().next().is_none(),
            Operation::Look(_) => true,
            _ => self.kind() == RequestKind::Get,
        }
    }

    /// Its keys, each with its token and the right that it needs.
    #[inline]
    pub fn keys(&self) -> impl Iterator<Item = (&Bytes, Token, Level)> {
        let level = |writes| if writes { Level::Write } else { Level::Read };
        let several = if let Operation::Transact(it) = &self.operation { Some(it.keys()) } else { None };
        (0..several.map_or(1, <[_]>::len)).map(move |at| match several {
            Some(keys) => (&keys[at].key, keys[at].token, level(keys[at].usage.writes)),
            None => (&self.key, self.token, level(!self.reads())),
        })
    }

    /// The attempt for which it locks and holds its key, if it is such a step.
    #[inline]
    pub(crate) fn lock(&self) -> Option<(AttemptId, &LockStep)> {
        let Operation::Step(attempt, step) = &self.operation else { return None };
        if let Step::Lock(lock) = &**step { Some((*attempt, lock)) } else { None }
    }

    /// Whether it is a step for keys that this node holds already. Such a step is never refused for load.
    #[inline]
    pub(crate) fn continues(&self) -> bool {
        matches!(self.operation, Operation::Step(..)) && self.lock().is_none()
    }

    /// Whether it writes an intent or a decision.
    pub(super) fn is_write_of_attempt(&self) -> bool {
        matches!(&self.operation, Operation::Step(_, step) if matches!(**step, Step::Propose(_) | Step::Commit(_)))
    }

    /// Whether it depends on the record of its key. A plain write replaces any record.
    #[inline]
    pub fn is_conditional(&self) -> bool {
        match &self.operation {
            Operation::Change(Change { condition: None, edit: Edit::Put { .. } | Edit::Delete }) => false,
            Operation::Change(_) | Operation::Run(_) | Operation::Unlock => true,
            Operation::Transact(_) | Operation::Step(..) | Operation::Sweep | Operation::Offer(_) => true,
            Operation::Get | Operation::GetLocal | Operation::GetRecord => false,
            Operation::GetWithWaiters | Operation::Wait => false,
            Operation::Look(_) | Operation::Cancel | Operation::Scan(_) => false,
        }
    }

    /// The size of its key and value.
    #[inline]
    pub fn bytes(&self) -> usize {
        match &self.operation {
            Operation::Change(Change { edit: Edit::Put { value, .. }, .. }) | Operation::Run(value) => {
                self.key.len() + value.len()
            }
            Operation::Transact(transaction) => transaction.bytes(),
            Operation::Offer(write) => self.key.len() + write.record.value_bytes(),
            Operation::Step(_, step) => self.key.len() + step.bytes(),
            _ => self.key.len(),
        }
    }

    /// Its [bytes](Request::bytes), and those of the value if it expects a large one.
    #[inline]
    pub fn expected_bytes(&self) -> usize {
        let large = self.allowance.filter(|allowance| *allowance > LEAST_ALLOWANCE);
        self.bytes() + large.map_or(0, |allowance| MAX_VALUE_BYTES.min(allowance as usize))
    }

    /// What it does under the latch of its key. A read changes nothing. The output of a program that [is
    /// routed](super::Submitted::is_routed) has to fit into a message.
    pub fn mutation(&self, is_routed: bool) -> Mutation {
        match &self.operation {
            Operation::Change(change) => Mutation::Change(change.clone()),
            Operation::Run(program) => {
                Mutation::Program(program.clone(), if is_routed { MOST_SENT } else { usize::MAX })
            }
            _ => Mutation::Change(Change { condition: None, edit: Edit::Nothing }),
        }
    }
}

/// The reply to a request that was carried out.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Reply {
    /// The kind of the request.
    pub kind: RequestKind,
    /// The version of what was read or written.
    pub version: Version,
    /// How many owners have agreed.
    pub consistency: Consistency,
    /// The epoch at which they did.
    pub epoch: Epoch,
    /// The value that a get has found, or what a program has returned.
    pub value: Bytes,
    /// The MIME type of the value; may be empty.
    pub content_type: String,
    /// When it expires, in milliseconds since 1970; `None` = never. A client gets a [date](Time::date_ms).
    pub expires_at_ms: Option<u64>,
    /// The time of the reply, on the same scale as `expires_at_ms`, and before that.
    pub now_ms: u64,
    /// The number after an increment; otherwise 0.
    pub sum: i64,
    /// The size of the value that a step or a program has read or written, even if the reply leaves it out. Programs
    /// that share a batch divide it.
    pub value_bytes: usize,
    /// Whether the program of a transaction had keys that it doesn't declare.
    pub has_undeclared: bool,
    /// How long a put has waited before it began, in milliseconds. Its time to live has started later.
    pub waited_ms: u32,
    /// How an [`Operation::Wait`] has ended.
    pub wait_result: Option<WaitResult>,
    /// What [`Operation::GetWithWaiters`] has counted.
    pub waiters: Option<u16>,
    /// What [`Operation::GetRecord`] has found.
    pub record: Option<Box<Record>>,
    /// What [`Operation::Scan`] has found, with deleted and expired records.
    pub page: Option<Box<ScanPage>>,
    /// The replies to the gets and changes of a transaction, in order. A get that finds no value has none.
    pub replies: Vec<Option<Reply>>,
}

impl Reply {
    /// A reply with nothing but a version.
    #[inline]
    pub fn new(kind: RequestKind, version: Version, consistency: Consistency, epoch: Epoch) -> Self {
        Reply {
            kind,
            version,
            consistency,
            epoch,
            value: Bytes::new(),
            content_type: String::new(),
            expires_at_ms: None,
            now_ms: 0,
            sum: 0,
            value_bytes: 0,
            has_undeclared: false,
            waited_ms: 0,
            wait_result: None,
            waiters: None,
            record: None,
            page: None,
            replies: Vec::new(),
        }
    }

    /// The reply to a get at QUORUM that has found the value of this record.
    pub fn of_value(record: Record, epoch: Epoch) -> Self {
        let reply = Reply::new(RequestKind::Get, record.shown_version(), Consistency::Quorum, epoch);
        let Record { value, content_type, expires_at_ms, .. } = record;
        Reply { value: value.unwrap_or_default(), content_type, expires_at_ms, ..reply }
    }

    /// The reply to [`Operation::GetRecord`].
    pub fn of_record(record: Record) -> Self {
        let reply = Reply::new(RequestKind::Get, record.shown_version(), Consistency::Quorum, 0);
        Reply { record: Some(Box::new(record)), ..reply }
    }

    /// The reply to [`Operation::Wait`].
    pub fn of_wait(result: WaitResult) -> Box<Self> {
        let reply = Reply::new(RequestKind::Get, Version::ABSENT, Consistency::Quorum, 0);
        Box::new(Reply { wait_result: Some(result), ..reply })
    }

    /// Turns its times into [dates](Time::date_ms), when it leaves for a client. A whole record stays as it is stored.
    pub(super) fn show_dates(&mut self, time: Time) {
        if time.step_ms == 0 {
            return;
        }
        self.expires_at_ms = self.expires_at_ms.map(|at_ms| time.date_ms(at_ms));
        // It is 0 if the node doesn't know the time.
        if self.now_ms > 0 {
            self.now_ms = time.date_ms(self.now_ms);
        }
        for reply in self.replies.iter_mut().flatten() {
            reply.show_dates(time);
        }
    }

    /// What a read has found.
    pub fn into_record(self) -> Record {
        let Reply { record, version, value, content_type, expires_at_ms, .. } = self;
        record.map_or_else(
            || Record { content_type, expires_at_ms, ..Record::value(version, value) },
            |record| *record,
        )
    }
}

/// Why a request has no reply. Nothing was done, unless [the outcome is unknown](Failure::is_unknown).
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Failure {
    /// The key has no value.
    NotFound,
    /// Fewer owners answered than the client asked for, and they have no value. The others may have one.
    PerhapsNotFound,
    /// This node's executor has read alone, and the value has expired at this time. No log has that time, so the router
    /// saves it before it ends the request with the other failure.
    Expired(u64, Box<Failure>),
    /// The key's value is [lost](Record::lost) on all owners that answered.
    ValueLost,
    /// The value or the page has this size, which exceeds the [allowance](Request::allowance).
    OverAllowance(u32),
    /// The change can't be made. Has the version of the value, if the key has one.
    Unmet(Unmet, Option<Version>),
    /// The same for the item at this position of a transaction.
    UnmetAt(usize, Unmet, Option<Version>),
    /// A put that may wait has not had its turn, or the key has had a value then.
    NotYet {
        /// Its place in the queue.
        ticket: u64,
        /// Whether that value has no time to live.
        never_expires: bool,
    },
    /// The node has too many waiting puts.
    TooManyWaiters,
    /// A transaction has failed for this reason, which is about this key. Nothing was done, whatever the reason says.
    Undone(Bytes, Box<Failure>),
    /// The commit of a transaction, a write of this key, has failed for this reason. It may have been done.
    Undecided(Bytes, Box<Failure>),
    /// The attempt of a step doesn't hold the key any more.
    NotHeld,
    /// A transaction exceeds this limit.
    TooLarge(Excess),
    /// A transaction gets this key, whose collection is too large for one value.
    LargeCollection(Bytes, Kind),
    /// A transaction was still in progress at its deadline. Has the number of its keys.
    TooSlow(usize),
    /// The node has too many requests.
    Overloaded,
    /// The owner to which it was forwarded has reported that of itself.
    CoordinatorOverloaded,
    /// Too many requests wait for the key.
    Crowded,
    /// The deadline passed while other requests for the key ran.
    KeyBusy,
    /// The deadline passed, or the client went away, before the request could begin.
    Late,
    /// No owner of the key is up.
    NoOwnerUp,
    /// No owner of the key could be reached before the deadline.
    NoOwnerReached,
    /// This node's disk did not answer before the deadline.
    SlowDisk,
    /// The programs for the key had not ended at the deadline.
    SlowProgram,
    /// Other programs for the key came first, and half of the time has passed. Or a transaction has held the key until
    /// the deadline. A request under backpressure begins again.
    PutOff,
    /// Too few owners are up, or have answered.
    NoQuorum,
    /// These owners are full.
    NoSpace(Vec<NodeId>),
    /// Its leader was deposed before the commit. It may have been done.
    Uncommitted,
    /// Too few owners have answered before the deadline. It may have been done.
    TimedOut,
    /// The request was never sent to the owner.
    Unsent,
    /// The node doesn't own the key at its epoch, or the request may be late. Another owner may get it.
    PassedBack(Epoch),
    /// The owner doesn't carry it out, for a reason of its own.
    Declined(Declined),
    /// A write was repeated, and its outcome is still unknown. Has the failure of the repeat. Without one, the set has
    /// forgotten its receipt, or has not kept its long output.
    InDoubt(Option<Box<Failure>>),
    /// A value is stored, but its time to live may have started too early, because its leader's time was behind.
    ExpiresEarly,
    /// The connection to the owner that has the request broke.
    CoordinatorLost(NodeId),
    /// That owner did not answer before the deadline.
    CoordinatorSilent(NodeId),
    /// That owner has reported this error, which is passed on as it is.
    Reported {
        /// Its gRPC code.
        code: i32,
        /// Its text.
        message: String,
        /// Whether something may have been done.
        is_unknown: bool,
    },
}

/// Why an owner gives a request back to its sender.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Declined {
    /// It stops, or no longer has the queue of a wait. Nothing was done.
    Stalled,
    /// It can't heed the write's window, for example because that is too far ahead. Nothing was done.
    Window,
    /// It doesn't lead the key's set. This node does, or reaches the one that does. Nothing was done.
    Redirect(NodeId),
    /// The key of a repeat has left the set of its first attempt, and no attempt will be carried out there. The layout of
    /// this epoch has the new set.
    Moved(Epoch),
    /// The write may have been done, and another owner has to finish it.
    Unfinished,
}

/// A limit of [transactions](crate::transaction).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Excess {
    /// [`MAX_KEYS`](crate::transaction::MAX_KEYS).
    Keys,
    /// [`MAX_READ_BYTES`](crate::transaction::MAX_READ_BYTES), or
    /// [`MAX_USED_BYTES`](crate::transaction::MAX_USED_BYTES).
    Read,
    /// [`MAX_RETURNED_BYTES`](crate::transaction::MAX_RETURNED_BYTES).
    Returned,
    /// [`MemoryLimits::total`](super::MemoryLimits::total).
    Held,
}

impl Failure {
    /// Whether the request has not begun because of other requests.
    pub(super) fn is_of_load(&self) -> bool {
        matches!(self, Failure::PutOff | Failure::Overloaded | Failure::CoordinatorOverloaded)
    }

    /// Whether other nodes were not asked or have not answered in time, and this request has changed nothing.
    pub(super) fn has_timed_out_undone(&self, request: &Request) -> bool {
        match self {
            Failure::NoQuorum | Failure::NoOwnerReached => true,
            Failure::TimedOut | Failure::CoordinatorSilent(_) => request.reads(),
            _ => false,
        }
    }

    /// Whether the outcome is unknown only because of one owner, so that another one can find it out.
    pub(super) fn asks_for_repeat(&self) -> bool {
        matches!(self, Failure::CoordinatorLost(_) | Failure::Declined(Declined::Unfinished))
    }

    /// Whether a write may have been done.
    pub fn is_unknown(&self) -> bool {
        matches!(
            self,
            Failure::Uncommitted
                | Failure::TimedOut
                | Failure::Undecided(..)
                | Failure::Declined(Declined::Unfinished)
                | Failure::InDoubt(_)
                | Failure::ExpiresEarly
                | Failure::CoordinatorLost(_)
                | Failure::CoordinatorSilent(_)
                | Failure::Reported { is_unknown: true, .. }
        )
    }
}
