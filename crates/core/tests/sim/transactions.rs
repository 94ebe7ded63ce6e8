//! Transactions beside plain requests, on a few keys of their own: the *accounts*. A request for these is a *deal*.
//!
//! The history follows the entries of each key. This one knows only what clients send and hear:
//!
//! 1. All deals at QUORUM have [one order](crate::serial). One that has heard "nothing was done" is not in it.
//! 2. Scans and reads at ONE show no intent, no decision, and no value of an attempt that does not commit. Few of
//!    these reads come at the right moment. So each record that a log appends counts as read there.
//! 3. A scan at QUORUM shows each account at least as new as any reply has before the scan began.
//! 4. Each value of a transaction has one version, which no other value has. It is newer than all that replies have
//!    named before the transaction began.
//! 5. No deal reads from a key that it names what a later one of its sequence has written.
//! 6. In the end, collection leaves no intent and no decision, see [`rest`](crate::rest).
//!
//! Some transactions count as internal, like those of groups. Their single changes have no intents,
//! so they are exempt from the second rule.
//!
//! A forced removal may lose some keys of a transaction and keep others. So the first five rules end with it.

use crate::client::Reply;
use crate::cluster::Cluster;
use crate::coordinator::{Caller, Outcome};
use crate::counts::Kind;
use crate::env::{Env, Event, Index, MS, Micros, SECOND, index_of};
use crate::serial::{self, KEYS, Values};
use crate::stragglers::Straggler;
use bytes::Bytes;
use check::linear::{Value, Verdict};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use thrifty_core::coordinator::{Draft, Failure, Limit, Operation, Request, Scanning, Submitted};
use thrifty_core::record::ttl::Ttl;
use thrifty_core::record::{Record, Version, is_reserved};
use thrifty_core::request::change::{Change, Condition, Edit};
use thrifty_core::request::question::{Direction, Stretch};
use thrifty_core::request::quorum::Consistency;
use thrifty_core::transaction::{Item, Program, Ran, Transaction, Usage};

/// The limit of the search for an order.
const MOST_STEPS: usize = 2_000_000;

/// Only the accounts from this one on are ever deleted.
const FIRST_DELETED: usize = 2;

/// Each run of a program adds this to the values that it writes, so that no two attempts write the same.
const RUN: u64 = 1 << 32;

/// A kind of deal.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Sort {
    Get,
    Change,
    GetAtOne,
    Scan,
    Snapshot,
    Items,
    /// A program that reads some accounts, and changes most of them.
    Program,
    /// The same, but it names only some of them. Its attempt locks the others when it meets them.
    Open,
    /// A program that changes two accounts, and often deletes the second.
    Pair,
    /// A snapshot of these two.
    PairSnapshot,
}

/// How often each kind is sent, unless the plan has a [straggler](crate::stragglers).
const USUAL: &[(Sort, usize)] = &[
    (Sort::Get, 4),
    (Sort::Change, 3),
    (Sort::GetAtOne, 1),
    (Sort::Scan, 1),
    (Sort::Snapshot, 3),
    (Sort::Items, 3),
    (Sort::Program, 4),
    (Sort::Open, 2),
];

/// The accounts of [`Sort::Pair`].
const PAIR: [usize; 2] = [FIRST_DELETED - 1, FIRST_DELETED];

/// What a deal asks for.
#[derive(Clone, Debug)]
enum Asked {
    /// A plain request, or a transaction of items. It reads these accounts, in the order of its gets.
    Gets(Vec<usize>),
    /// A transaction whose program reads these accounts, and returns them.
    Program(Vec<usize>),
    /// A read at ONE.
    Stale,
    /// A scan, and the versions that it has to show at least.
    Scan(Vec<(usize, Version)>),
}

#[derive(Debug)]
struct Deal {
    asked: Asked,
    operation: serial::Operation,
    transaction: Option<Arc<Transaction>>,
    is_refused: bool,
    sequence: Option<u64>,
    /// The newest version of each account that a reply had named when it began.
    floors: [Version; KEYS],
}

/// How a deal is sent.
#[derive(Clone, Copy)]
struct Sending {
    node: Index,
    patience: Micros,
    sequence: Option<u64>,
}

/// All deals of a run, by their numbers. A deal writes its number, plus a multiple of [`RUN`].
#[derive(Default)]
pub(crate) struct Deals {
    all: BTreeMap<u64, Deal>,
    /// The newest version of each account that a reply has named, with its value.
    newest: [(Version, Value); KEYS],
    /// The versions that replies have named for the values of transactions, and the reverse.
    versions: BTreeMap<(usize, u64), Version>,
    values: BTreeMap<(usize, Version), u64>,
    /// The values that scans and reads at ONE have shown.
    shown: BTreeSet<u64>,
    /// The first rule that is broken.
    broken: Option<String>,
}

pub(crate) fn account(at: usize) -> Bytes {
    format!("account{at}").into()
}

fn number(text: &[u8]) -> Value {
    std::str::from_utf8(text).ok()?.parse().ok()
}

pub(crate) fn value(record: Option<&Record>) -> Value {
    number(record?.value.as_ref()?)
}

fn edit(value: Value) -> Edit {
    value.map_or(Edit::Delete, |it| Edit::Put {
        value: it.to_string().into(),
        content_type: String::new(),
        ttl: None,
    })
}

/// Runs the programs of a batch. Like a node that runs out of time, it skips some.
pub(crate) fn run(draft: &mut Draft, env: &mut Env) {
    let mut runs = 0;
    while let Some(program) = draft.program() {
        if draft.is_shared() && env.rng.chance(100) {
            draft.skip();
            continue;
        }
        draft.ran(env.deals.run(&program));
        runs += 1;
    }
    if runs > 1 {
        env.count(Kind::SharedBatch);
    }
}

impl Deals {
    /// Runs the program of a deal when an attempt asks for that. Only the last run can take effect.
    fn run(&mut self, Program { text, keys, undeclared, .. }: &Program) -> Ran {
        let id = number(text).expect("a number");
        let Deal { asked: Asked::Program(used), operation, .. } = self.all.get_mut(&id).expect("it was sent")
        else {
            panic!("deal {id} has no program");
        };
        let found = |at: usize| keys.iter().find(|(key, _)| *key == account(at));
        operation.reads =
            used.iter().map(|at| (*at, value(found(*at).and_then(|it| it.1.as_ref())))).collect();
        operation.writes.iter_mut().for_each(|(_, value)| *value = value.map(|it| it + RUN));
        let written =
            |key: &Bytes| operation.writes.iter().find(|(at, _)| account(*at) == key).map(|it| edit(it.1));
        // Half of the programs find out only in a later run that they need the value of a further key.
        let missed = used.iter().filter_map(|at| {
            let lacks_value =
                undeclared.iter().any(|(key, usage)| *key == account(*at) && !usage.needs_value);
            let usage =
                Usage { writes: written(&account(*at)).is_some(), needs_value: lacks_value || id % 2 == 1 };
            (found(*at).is_none() || lacks_value).then(|| (account(*at), usage))
        });
        let edits = keys.iter().map(|(key, _)| written(key)).collect();
        Ran { output: format!("{:?}", operation.reads).into(), edits, missed: missed.collect() }
    }

    /// A reply names this version for the value of an account.
    fn name(&mut self, at: usize, version: Version, value: Value) -> Result<(), String> {
        self.newest[at] = self.newest[at].max((version, value));
        let Some(value) = value else { return Ok(()) };
        let writer = &self.all[&(value % RUN)];
        if writer.transaction.is_none() {
            return Ok(());
        }
        let (known, floor) = (*self.versions.entry((at, value)).or_insert(version), writer.floors[at]);
        let other = *self.values.entry((at, version)).or_insert(value);
        if known != version || other != value || version <= floor {
            return Err(format!(
                "value {value} of account {at} has {version:?}, that of value {other}; it had {known:?}, after {floor:?}"
            ));
        }
        Ok(())
    }

    /// Fails if this deal, which has succeeded, was overtaken.
    fn check_sequence(&self, id: u64) -> Result<(), String> {
        let Deal { operation, transaction, sequence, .. } = &self.all[&id];
        let names = |transaction: &Option<Arc<Transaction>>, at: usize| {
            transaction.as_ref().is_none_or(|it| it.keys().iter().any(|key| key.key == account(at)))
        };
        for (at, writer) in operation.reads.iter().filter_map(|(at, value)| Some((*at, (*value)? % RUN))) {
            let other = &self.all[&writer];
            let is_later = writer > id && sequence.is_some() && other.sequence == *sequence;
            if is_later && names(transaction, at) && names(&other.transaction, at) {
                return Err(format!("deal {writer} has overtaken deal {id} of its sequence"));
            }
        }
        Ok(())
    }

    /// A log appends a record, so that a read at ONE may show it.
    pub(crate) fn sent(&mut self, key: &[u8], record: &Record) {
        if key.starts_with(b"account") {
            let shown = value(Some(record.intent().as_ref().map_or(record, |intent| &intent.old)));
            self.shown.extend(shown.filter(|it| self.all[&(it % RUN)].transaction.is_some()));
        }
    }

    /// A client hears the result of a deal at this time.
    fn hears(&mut self, id: u64, result: &Outcome, time: u64) -> Result<(), String> {
        let Deal { asked, operation, is_refused, .. } = self.all.get_mut(&id).expect("it was sent");
        let mut named = Vec::new();
        match (&*asked, result) {
            (Asked::Stale, Ok(reply)) => {
                self.shown.insert(number(&reply.value).ok_or("a read shows an intent")?);
            }
            (Asked::Scan(floors), Ok(reply)) => {
                let records = &reply.page.as_ref().expect("a scan has one").records;
                for (key, record) in
                    records.iter().filter(|(key, _)| key.starts_with(b"account") || is_reserved(key))
                {
                    if record.is_intent() || (is_reserved(key) && record.value.is_some()) {
                        return Err(format!("a scan shows {key:?} as {record:?}"));
                    }
                    self.shown.extend(value(Some(record)));
                }
                let found = |at| records.iter().find(|(key, _)| *key == account(at)).map(|(_, it)| it);
                let is_old =
                    |(at, floor): &&(usize, Version)| match found(*at).filter(|it| it.value.is_some()) {
                        Some(record) => record.shown_version() < *floor,
                        None => *at < FIRST_DELETED && *floor != Version::ABSENT,
                    };
                if let Some((at, floor)) = floors.iter().find(is_old) {
                    return Err(format!("a scan shows account {at} as {:?} after {floor:?}", found(*at)));
                }
            }
            (Asked::Stale | Asked::Scan(_), Err(_)) => {}
            (Asked::Program(_), Ok(reply)) if reply.value != format!("{:?}", operation.reads) => {
                return Err(format!("deal {id} hears {reply:?} after {operation:?}"));
            }
            (Asked::Program(_), Ok(_)) => {}
            (Asked::Gets(gets), Ok(reply)) => {
                let one = [Some(reply.clone())];
                let replies = if reply.replies.is_empty() { &one[..] } else { &reply.replies };
                let (reads, writes) = replies.split_at(gets.len());
                for (at, reply) in gets.iter().zip(reads) {
                    operation.reads.push((*at, reply.as_ref().and_then(|it| number(&it.value))));
                    named.extend(reply.as_ref().map(|it| (*at, it.version, number(&it.value))));
                }
                let writes = operation.writes.iter().zip(writes.iter().flatten());
                named.extend(writes.map(|((at, value), reply)| (*at, reply.version, *value)));
            }
            (Asked::Gets(gets), Err(Failure::NotFound)) => operation.reads.push((gets[0], None)),
            (_, Err(failure)) => {
                *is_refused = !failure.is_unknown();
                return Ok(());
            }
        }
        (operation.ended, operation.took_effect) = (Some(time), true);
        named.into_iter().try_for_each(|(at, version, value)| self.name(at, version, value))?;
        self.check_sequence(id)
    }

    /// After the run: checks the rules.
    pub(crate) fn check(&mut self) -> Result<(), String> {
        self.broken.take().map_or(Ok(()), Err)?;
        for shown in &self.shown {
            let (id, run) = (shown % RUN, shown / RUN);
            let Deal { operation, transaction, is_refused, .. } = self.all.get_mut(&id).expect("it was sent");
            if transaction.as_ref().is_some_and(|it| it.is_internal()) && operation.writes.len() == 1 {
                continue;
            }
            if *is_refused {
                return Err(format!("the value of deal {id} is shown, though nothing was done"));
            }
            if !operation.writes.iter().any(|(_, value)| *value == Some(*shown)) {
                return Err(format!(
                    "the value of deal {id} is shown from run {run}, which was not its last"
                ));
            }
            // A plain write may be in a tail that is lost.
            operation.took_effect |= transaction.is_some();
        }
        check_order(self.so_far())
    }

    /// The operations that may have taken effect by now.
    pub(crate) fn so_far(&self) -> Vec<serial::Operation> {
        let has_run =
            |deal: &&Deal| !matches!(deal.asked, Asked::Program(_)) || !deal.operation.reads.is_empty();
        let deals = self.all.values().filter(|deal| !deal.is_refused).filter(has_run);
        deals.map(|deal| deal.operation.clone()).collect()
    }
}

/// Fails unless one order explains all operations.
pub(crate) fn check_order(operations: Vec<serial::Operation>) -> Result<(), String> {
    match serial::check(operations, MOST_STEPS) {
        (Verdict::Linearizable, _) => Ok(()),
        (Verdict::Not, at) => Err(format!("no order of the deals explains them, from about {at:?} on")),
        (Verdict::Undecided, at) => Err(format!("no order of the deals in {MOST_STEPS} steps, at {at:?}")),
    }
}

/// The node that has accepted a deal tells its client the result.
pub(crate) fn hears(id: u64, request: &Request, result: &Outcome, env: &mut Env) {
    let time = env.checker.time();
    env.note(|| format!("deal {id} ends at {time}: {result:?}"));
    if let Operation::Transact(_) = request.operation {
        env.count(match result {
            Ok(reply) if reply.has_undeclared => Kind::FurtherKeys,
            Ok(_) if request.reads() => Kind::Snapshot,
            Ok(_) => Kind::Committed,
            Err(Failure::UnmetAt(..)) => Kind::TransactionUnmet,
            Err(failure) if failure.is_unknown() => Kind::Undecided,
            Err(_) => Kind::Undone,
        });
    }
    let broken = env.deals.hears(id, result, time).err();
    env.deals.broken = env.deals.broken.take().or(broken);
    env.after(0, Event::Replied { command: id, reply: Reply::of(result) });
}

/// Some of the accounts, at least so many, in any order.
fn accounts(least: u64, env: &mut Env) -> Vec<usize> {
    let mut all: Vec<usize> = (0..KEYS).collect();
    let count = env.rng.pick(&[least, 2, 2, 2, 3, KEYS as u64]);
    (0..count).map(|_| all.swap_remove(env.rng.below(all.len() as u64) as usize)).collect()
}

/// A random deal with this number: its request, what it asks for, and what it reads for certain and writes.
fn deal(id: u64, env: &mut Env) -> (Request, Asked, Values, Values) {
    let at = env.rng.below(KEYS as u64) as usize;
    let plain = |operation| Request::new(account(at), operation, Consistency::Quorum);
    let transact = |it: Transaction| {
        let operation = Operation::Transact(Arc::new(it.as_if_internal(id.is_multiple_of(2))));
        Request::new(Bytes::new(), operation, Consistency::Quorum)
    };
    let written = |at: usize, env: &mut Env| (at, (at < FIRST_DELETED || env.rng.chance(600)).then_some(id));
    let (version, holds) = env.deals.newest[at];
    let condition = if holds.is_some() { Condition::Version(version) } else { Condition::Absent };
    let (none, is_conditional) = (Vec::new, env.rng.chance(400));
    let required = Vec::from_iter(is_conditional.then_some((at, holds)));
    let mix = env.plan.straggler().map_or(USUAL, Straggler::deals).iter();
    let sort = env.rng.pick(&mix.flat_map(|&(sort, weight)| vec![sort; weight]).collect::<Vec<_>>());
    let is_pair = matches!(sort, Sort::Pair | Sort::PairSnapshot);
    match sort {
        Sort::Get => (plain(Operation::Get), Asked::Gets(vec![at]), none(), none()),
        Sort::Change => {
            let (write, condition) = (written(at, env), is_conditional.then_some(condition));
            let request = plain(Operation::Change(Change { condition, edit: edit(write.1) }));
            (request, Asked::Gets(Vec::new()), required, vec![write])
        }
        Sort::GetAtOne => {
            (Request { consistency: Consistency::One, ..plain(Operation::Get) }, Asked::Stale, none(), none())
        }
        Sort::Scan => scan(at, env),
        Sort::Snapshot | Sort::PairSnapshot => {
            let gets = if is_pair { PAIR.to_vec() } else { accounts(2, env) };
            let request =
                transact(Transaction::of(gets.iter().map(|at| (account(*at), Item::Get)).collect()));
            (request, Asked::Gets(gets), none(), none())
        }
        Sort::Items => {
            let (gets, puts) = (accounts(0, env), accounts(1, env));
            let put =
                |at: &usize| (account(*at), Item::Change(Change { condition: None, edit: edit(Some(id)) }));
            let mut items: Vec<_> =
                gets.iter().map(|at| (account(*at), Item::Get)).chain(puts.iter().map(put)).collect();
            if is_conditional {
                items.insert(env.rng.pick(&[0, 0, items.len()]), (account(at), Item::Require(condition)));
            }
            let writes = puts.iter().map(|at| (*at, Some(id))).collect();
            (transact(Transaction::of(items)), Asked::Gets(gets), required, writes)
        }
        Sort::Program | Sort::Open | Sort::Pair => {
            let used = if is_pair { PAIR.to_vec() } else { accounts(1, env) };
            let changed: Vec<usize> =
                used.iter().copied().filter(|_| is_pair || env.rng.chance(700)).collect();
            let is_open = matches!(sort, Sort::Open);
            // A program may write a key and then not do so, as most scripts that take a lock.
            let writes_all = is_open || id.is_multiple_of(3);
            let usage = |at: &usize| {
                (account(*at), Usage { writes: writes_all || changed.contains(at), needs_value: true })
            };
            let named = used.iter().take(if is_open { used.len().div_ceil(3) } else { KEYS }).map(usage);
            let transaction = Transaction::with_program(Vec::new(), id.to_string().into(), named);
            let request = transact(if is_open { transaction.opened() } else { transaction });
            (request, Asked::Program(used), none(), changed.iter().map(|at| written(*at, env)).collect())
        }
    }
}

/// A scan of the accounts and the decisions in the segment of an account.
fn scan(at: usize, env: &mut Env) -> (Request, Asked, Values, Values) {
    let layout = env.checker.newest().expect("there is a ring").clone();
    let (segment, (prefix, after)) = (layout.segment(&account(at)), Default::default());
    let stretch = Stretch {
        segment,
        prefix,
        after,
        direction: Direction::Forward,
        keys_only: env.rng.chance(300),
        max_bytes: 1 << 20,
    };
    let scanning = Scanning::of(stretch);
    let consistency = env.rng.pick(&[Consistency::One, Consistency::Quorum, Consistency::Quorum]);
    let here =
        (0..KEYS).filter(|at| consistency != Consistency::One && layout.segment(&account(*at)) == segment);
    let asked = Asked::Scan(here.map(|at| (at, env.deals.newest[at].0)).collect());
    (
        Request::new(Bytes::new(), Operation::Scan(Box::new(scanning)), consistency),
        asked,
        Vec::new(),
        Vec::new(),
    )
}

impl Cluster {
    /// Sends a random deal to a node, or a crowd of them that may be one sequence. Returns the number of the last.
    pub(crate) fn send_deals(&mut self, node: Index) -> u64 {
        let env = &mut self.env;
        let is_crowd = env.plan.straggler().is_none() && env.rng.chance(150);
        let count = if is_crowd { env.rng.range(2, 6) } else { 1 };
        let sequence = (is_crowd && env.rng.chance(600)).then(|| env.fresh());
        let (mut last, mut receiver) = (0, node);
        for _ in 0..count {
            let env = &mut self.env;
            last = env.fresh();
            let (request, asked, reads, writes) = deal(last, env);
            let longest = env.rng.pick(env.plan.deadlines).max(SECOND);
            let patience = env.rng.range(100 * MS, longest);
            let layout = self.seats[node].process.as_ref().expect("it runs").layout();
            if !is_crowd && !request.key.is_empty() && !env.healed && env.rng.chance(env.plan.direct) {
                receiver = index_of(env.rng.pick(&layout.coordinators(layout.segment(&request.key))));
            }
            let sequence = sequence.filter(|_| !matches!(asked, Asked::Scan(_)));
            self.submit_deal(
                last,
                request,
                Sending { node: receiver, patience, sequence },
                asked,
                (reads, writes),
            );
        }
        self.begin_deals(receiver);
        last
    }

    /// Sends a transaction that puts the first account with a time to live. Returns its number.
    pub(crate) fn send_expiring_deal(&mut self, node: Index, ttl: Ttl, is_internal: bool) -> u64 {
        let id = self.env.fresh();
        let edit = Edit::Put { value: id.to_string().into(), content_type: String::new(), ttl: Some(ttl) };
        let transaction = Transaction::of(vec![(account(0), Item::Change(Change { condition: None, edit }))]);
        let operation = Operation::Transact(Arc::new(transaction.as_if_internal(is_internal)));
        let request = Request::new(Bytes::new(), operation, Consistency::Quorum);
        let writes = vec![(0, Some(id))];
        let sending = Sending { node, patience: 2 * SECOND, sequence: None };
        self.submit_deal(id, request, sending, Asked::Gets(Vec::new()), (Vec::new(), writes));
        self.begin_deals(node);
        id
    }

    /// Sends a deal that reads some accounts, and then puts some. Only several items make a transaction. Returns its
    /// number.
    pub(crate) fn send_gets_and_puts(&mut self, node: Index, gets: &[usize], puts: &[usize]) -> u64 {
        let id = self.env.fresh();
        let put = || Change { condition: None, edit: edit(Some(id)) };
        let (key, operation) = match (gets, puts) {
            ([at], []) => (account(*at), Operation::Get),
            ([], [at]) => (account(*at), Operation::Change(put())),
            _ => {
                let gets = gets.iter().map(|at| (account(*at), Item::Get));
                let items = gets.chain(puts.iter().map(|at| (account(*at), Item::Change(put()))));
                (Bytes::new(), Operation::Transact(Arc::new(Transaction::of(items.collect()))))
            }
        };
        let request = Request::new(key, operation, Consistency::Quorum);
        let writes = puts.iter().map(|at| (*at, Some(id))).collect();
        let sending = Sending { node, patience: 2 * SECOND, sequence: None };
        self.submit_deal(id, request, sending, Asked::Gets(gets.to_vec()), (Vec::new(), writes));
        self.begin_deals(node);
        id
    }

    fn submit_deal(
        &mut self,
        id: u64,
        request: Request,
        Sending { node, patience, sequence }: Sending,
        asked: Asked,
        (reads, writes): (Values, Values),
    ) {
        let (seat, env) = (&mut self.seats[node], &mut self.env);
        env.after(patience, Event::GivenUp(id));
        let Some(process) = seat.process.as_mut().filter(|_| seat.paused_until <= env.now) else { return };
        let operation = serial::Operation { begun: env.checker.time(), reads, writes, ..Default::default() };
        env.note(|| format!("{node} accepts deal {id}: {asked:?} {operation:?}"));
        let transaction =
            if let Operation::Transact(it) = &request.operation { Some(it.clone()) } else { None };
        let is_patient = transaction.is_some() && !env.healed && env.rng.chance(200);
        let floors = env.deals.newest.map(|(version, _)| version);
        env.deals.all.insert(id, Deal { asked, operation, transaction, is_refused: false, sequence, floors });
        let timeout = Duration::from_micros(patience);
        let submitted = Caller::Deal(id).submits(request, env.moment() + timeout);
        let limit = if is_patient { Limit::Backpressure(timeout) } else { submitted.limit };
        process.requests.submit(Submitted { limit, sequence, ..submitted });
    }

    /// Lets a node take the deals that it has got, all in one step.
    fn begin_deals(&mut self, node: Index) {
        let (seat, env) = (&mut self.seats[node], &mut self.env);
        let Some(process) = seat.process.as_mut().filter(|_| seat.paused_until <= env.now) else { return };
        process.drain(env);
        self.handle_end(node);
    }

    /// Reads all accounts as of one moment, and retries like a user would.
    pub(crate) fn read_accounts_at_last(&mut self) -> Result<(), String> {
        for _ in 0..5 {
            let (id, gets) = (self.env.fresh(), (0..KEYS).map(|at| (account(at), Item::Get)).collect());
            let operation = Operation::Transact(Arc::new(Transaction::of(gets)));
            let request = Request::new(Bytes::new(), operation, Consistency::Quorum);
            let running = self.running();
            let node = self.env.rng.pick(&running);
            let sending = Sending { node, patience: 2 * SECOND, sequence: None };
            self.submit_deal(id, request, sending, Asked::Gets((0..KEYS).collect()), Default::default());
            self.begin_deals(node);
            let latest = self.env.now + 3 * SECOND;
            self.run_until(|cluster| cluster.env.now >= latest || cluster.ended.contains_key(&id))?;
            if self.ended.get(&id) == Some(&Reply::Done) {
                return Ok(());
            }
        }
        Err(format!("the accounts can't be read in the end:\n{}", self.describe()))
    }
}
