//! What the node does for the [`Pipeline`] of a connection.

use super::listing::Listing;
use super::paging::Paging;
use super::program::Place;
use super::replies::{Making, Reader};
use super::reservation::Reservation;
use super::{Client, TIMEOUT, program};
use crate::core::coordinator::{Limit, Reply as Stored, Request};
use crate::core::prefetch::prefetch;
use crate::core::ring::node::Moment;
use crate::core::ring::users::Level;
use crate::gateway::offload;
use crate::location::access::Access;
use crate::location::interruptions::Period;
use crate::store::calls::{Call, Holding, Recipient, ResultSender, check};
use crate::store::error::StoreError;
use crate::store::traffic::Work;
use crate::wire::budget::Held;
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use std::collections::VecDeque;
use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use thrifty_redis::action::{Action, WRONG_TYPE};
use thrifty_redis::commands::Query;
use thrifty_redis::error::{Code, Error};
use thrifty_redis::number::OVERFLOW;
use thrifty_redis::pipeline::{Loan, LocalProgram, Node, Outcome, Pipeline, REQUESTS_AT_ONCE, Replies};
use thrifty_redis::program::failed;
use thrifty_redis::pubsub::Message;
use thrifty_redis::pubsub::broadcast::Failure;
use thrifty_redis::pubsub::channels::Channels;
use thrifty_redis::reply::{Reply, Version};
use thrifty_redis::script::may_read_time;
use thrifty_redis::source::Source;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

/// The capacity for results that an idle connection keeps.
const IDLE_RESULTS: usize = 32;

const INTERRUPTED: &str =
    "this node was paused or cut off, so the command may be outdated; nothing was done: connect again";

const OVERDRAWN: &str = "the replies of earlier scripts have exceeded the memory of this connection; nothing was done: \
    connect again, and send fewer at once";

const CUT_OFF: &str = "this node is cut off from the owners of the key; nothing was done: use another node";

const GIVEN_UP: Error = Error::fixed(
    Code::TryAgain,
    "the client has shut its sending side while this script ran; nothing was done: keep the connection open until the \
    reply arrives",
);

const FLUSH_INTERRUPTED: Error = Error::fixed(
    Code::Unknown,
    "this node was paused or cut off, and the command may have deleted some keys; repeat it",
);

/// Takes the results of a connection. After an interruption its client counts as gone, so no further request begins.
/// The same holds once its replies have taken too much memory.
struct Results {
    sender: ResultSender,
    period: Period,
    is_cancelled: Arc<AtomicBool>,
}

impl Recipient for Results {
    fn receive(&self, number: u64, mut result: Result<Box<Stored>, StoreError>) {
        if matches!(result, Err(StoreError::Unavailable(_))) {
            if self.period.had_ended() {
                result = Err(StoreError::unavailable(INTERRUPTED));
            } else if self.is_cancelled.load(Ordering::Relaxed) {
                result = Err(StoreError::unavailable(OVERDRAWN));
            }
        }
        self.sender.receive(number, result);
    }

    fn is_gone(&self, number: u64) -> bool {
        // The coordinator has looked for a pause at the start of its step.
        self.sender.is_gone(number) || self.period.had_ended() || self.is_cancelled.load(Ordering::Relaxed)
    }
}

/// What has ended, other than requests.
enum Made {
    Output(u64, Bytes),
    /// With the memory that they have.
    Replies(u64, Vec<Reply>, Held),
    Listing(Reply),
    Published(Published),
}

/// The slot of a command that has published, and its result.
type Published = (u64, Result<u64, Failure>);

pub(super) struct Host {
    client: Client,
    /// `None` until the client has logged in.
    access: Option<Access>,
    /// The id of that client.
    client_id: u64,
    /// Whether it has shut its sending side.
    pub(super) has_sent_all: watch::Sender<bool>,
    sequence: u64,
    opened: Instant,
    /// The time since then, as of the last turn. One reading of the clock serves all requests of a turn.
    now: Moment,
    /// The requests that are submitted together next.
    calls: Vec<Call>,
    recipient: Arc<Holding<Results>>,
    /// See [`Host::cancel_requests`].
    is_cancelled: Arc<AtomicBool>,
    results: mpsc::UnboundedReceiver<(u64, Result<Box<Stored>, StoreError>)>,
    /// The results of messages; `None` until the first one.
    publications: Option<(mpsc::UnboundedSender<Published>, mpsc::UnboundedReceiver<Published>)>,
    /// What runs on this node, one at a time.
    local: VecDeque<BoxFuture<'static, Made>>,
    /// What has arrived, and the pipeline has not taken yet.
    arrived: Vec<(u64, Result<Box<Stored>, StoreError>)>,
    made: Vec<Made>,
    pub(super) reservation: Reservation,
    loan: Loan,
}

impl Drop for Host {
    fn drop(&mut self) {
        self.client.memory.credits.lock().take_back(&mut self.loan);
        self.recipient.keep(|| self.reservation.of_requests());
    }
}

impl Host {
    pub(super) fn pipeline(client: Client, access: Option<Access>) -> Pipeline<Host> {
        let ((sender, results), seed) =
            (mpsc::unbounded_channel(), client.store.ring.location().sources().random());
        let (sequence, reservation) =
            (client.store.requests.new_sequence(), Reservation::new(&client.budget));
        let (period, is_cancelled) = (client.period.clone(), Arc::<AtomicBool>::default());
        let recipient = Holding::new(Results { sender, period, is_cancelled: is_cancelled.clone() });
        let (calls, local, arrived, made, loan) = Default::default();
        let host = Host {
            client,
            client_id: access.as_ref().map_or(0, |access| access.client().id),
            has_sent_all: watch::Sender::new(false),
            access,
            sequence,
            opened: Instant::now(),
            now: Moment::ZERO,
            calls,
            recipient,
            is_cancelled,
            results,
            publications: None,
            local,
            arrived,
            made,
            reservation,
            loan,
        };
        Pipeline::new(host, seed)
    }

    /// Submits the requests that may begin. See [`Pipeline::begin`].
    pub(super) fn begin(pipeline: &mut Pipeline<Host>, frees_memory: bool) {
        pipeline.node.calls = Vec::with_capacity(pipeline.new_requests().min(REQUESTS_AT_ONCE));
        pipeline.node.now = pipeline.node.opened.elapsed();
        pipeline.begin(frees_memory);
        let (mut calls, host) = (take(&mut pipeline.node.calls), &pipeline.node);
        if !calls.is_empty() {
            host.refuse_unreachable(&mut calls);
            host.client.store.requests.submit_for_redis(calls, host.access(), &(host.recipient.clone() as _));
        }
    }

    /// Takes out the writes whose owners this node is cut off from. They would wait in its links, and take effect when
    /// the cut ends, after their client has gone to another node.
    fn refuse_unreachable(&self, calls: &mut Vec<Call>) {
        let Some(cut) = self.client.period.interruptions.cut() else { return };
        let is_unreachable = |call: &mut Call| {
            !call.request.reads() && call.request.keys().any(|(_, token, _)| !cut.leaves_quorum_for(token))
        };
        for call in calls.extract_if(.., is_unreachable) {
            self.recipient.receive(call.number, Err(StoreError::unavailable(CUT_OFF)));
        }
    }

    /// Is ready if there is something for [`Host::take_results`], or the next command has got its memory.
    pub(super) fn poll_results(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.reservation.poll_served(context).is_ready() {
            return Poll::Ready(());
        }
        _ = self.results.poll_recv_many(context, &mut self.arrived, REQUESTS_AT_ONCE);
        while let Some(Poll::Ready(made)) = self.local.front_mut().map(|it| it.poll_unpin(context)) {
            self.local.pop_front();
            self.made.push(made);
        }
        while let Some(Poll::Ready(Some(result))) =
            self.publications.as_mut().map(|(_, it)| it.poll_recv(context))
        {
            self.made.push(Made::Published(result));
        }
        if self.arrived.is_empty() && self.made.is_empty() { Poll::Pending } else { Poll::Ready(()) }
    }

    /// Gives the pipeline what has arrived.
    pub(super) fn take_results(pipeline: &mut Pipeline<Host>) {
        pipeline.node.now = pipeline.node.opened.elapsed();
        let mut arrived = take(&mut pipeline.node.arrived);
        for (number, result) in &arrived {
            result.iter().for_each(|reply| prefetch(&**reply));
            pipeline.prefetch(*number);
        }
        for (number, result) in arrived.drain(..) {
            pipeline.ended(number, result.map_or_else(|error| outcome(&error), Outcome::Done));
        }
        for made in take(&mut pipeline.node.made) {
            match made {
                Made::Output(number, output) => pipeline.ran(number, output),
                Made::Replies(number, replies, held) => {
                    pipeline.node.reservation.merge(held);
                    pipeline.made(number, replies);
                }
                Made::Listing(reply) => pipeline.listed(reply),
                Made::Published((slot, result)) => pipeline.published(slot, result),
            }
        }
        if !pipeline.is_running() {
            arrived.shrink_to(IDLE_RESULTS);
        }
        pipeline.node.arrived = arrived;
    }

    /// Refuses all requests that the coordinator has not begun, because their replies would take still more memory, or
    /// would reach no client.
    pub(super) fn cancel_requests(&self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
    }

    fn reader(&self) -> Reader {
        Reader {
            client: self.client_id,
            connection: self.reservation.share(),
            has_sent_all: self.has_sent_all.subscribe(),
        }
    }

    fn access(&self) -> &Access {
        self.access.as_ref().unwrap_or_else(|| unreachable!("the session refuses keys to strangers"))
    }
}

impl Node for Host {
    type Listing = Listing;
    type User = Access;

    fn now(&self) -> Moment {
        self.now
    }

    fn client_id(&self) -> u64 {
        self.client_id
    }

    fn reserve(&self, bytes: usize) -> Result<(), Error> {
        self.reservation.reserve(bytes)
    }

    fn borrow_credits(&mut self, wanted: usize) -> usize {
        self.client.memory.credits.lock().resize(&mut self.loan, self.client_id, wanted)
    }

    fn has_room_for_listing(&self) -> bool {
        self.client.budget.held() <= self.client.budget.most() / 2
    }

    fn check_write(&self, key: &[u8]) -> Result<(), Error> {
        let may =
            self.access().check_some(Level::Write).and_then(|()| self.access().check(Level::Write, key));
        may.map_err(|why| Error::new(Code::NoPerm, why.message()))
    }

    fn channels(&self) -> Channels {
        self.access().channels(Level::Write).unwrap_or_default()
    }

    fn is_any_full(&self) -> bool {
        self.client.store.ring.location().is_any_full()
    }

    fn log_in(&mut self, access: Access) {
        self.client_id = access.client().id;
        self.access = Some(access);
    }

    fn script_has_run(&self, source: &Source, declares: bool) {
        self.client.scripts().has_run(source, declares);
    }

    fn script_has_lacked(&self, command: &str) {
        self.client.lacks(&[command.as_bytes()]);
    }

    #[inline]
    fn submit(&mut self, number: u64, request: Request, name: &'static str, commands: usize) {
        let (request, commands) = (Arc::new(request), commands as u32);
        let (sequence, limit) = (Some(self.sequence), Limit::Backpressure(TIMEOUT));
        match check(&request) {
            Ok(()) => self.calls.push(Call { number, request, sequence, limit, commands, name }),
            Err(why) => self.recipient.receive(number, Err(why)),
        }
    }

    fn run(&mut self, number: u64, LocalProgram { name, text, key, found, denied }: LocalProgram) {
        let (requests, access) = (self.client.store.requests.clone(), self.access().clone());
        let (location, (there, time)) = (self.client.store.ring.location().clone(), found.unzip());
        let mut paging = Paging::new(Some(self.client.store.trees.clone()), false);
        let ran = async move {
            // A read has no time if its node doesn't know that, and its record never expires.
            let time = match time.filter(|time| time.now_ms > 0) {
                Some(time) => time,
                // No owner has replied for a script without keys, so nothing has shown a pause of this machine.
                None if key.is_empty() && may_read_time(&text) => requests.confirmed_time().await,
                None => location.learn_time().await,
            };
            let run = program::run(&text, &key, there.as_ref(), time, &mut paging, Place::Elsewhere);
            let (output, edit) = requests.traffic.timed(Work::Script(name, &key), &access, run).await.0;
            if edit.is_some() { failed(denied).0 } else { output }
        };
        let output =
            self.reader().unless_given_up(ran).map(|output| output.unwrap_or_else(|| failed(GIVEN_UP).0));
        self.local.push_back(output.map(move |output| Made::Output(number, output)).boxed());
    }

    fn make_replies(
        &mut self,
        number: u64,
        key: Bytes,
        replies: Replies,
        commands: Vec<(Action, Version)>,
        reserved: usize,
    ) {
        let output_bytes = if let Replies::Output(output, _) = &replies { output.len() } else { 0 };
        let held = self.reservation.separate(output_bytes.saturating_sub(reserved));
        let reader = self.reader();
        let making =
            Making::new(replies, commands, (reserved, held), self.client.store.trees.clone(), reader);
        let made = making.finish(key).map(move |(replies, held)| Made::Replies(number, replies, held));
        self.local.push_back(made.boxed());
    }

    fn list(&mut self, listing: Listing, version: Version) {
        let (client, access) = (self.client.clone(), self.access().clone());
        let listed = async move {
            let is_flush = matches!(*listing.query, Query::Flush(_));
            let (what, work) = (Work::Listing(listing.name), listing.carry_out(&client, &access));
            let reply = tokio::select! {
                biased;
                // It would delete what was written during the interruption.
                () = client.period.ended(), if is_flush => Reply::Error(FLUSH_INTERRUPTED),
                reply = client.store.requests.traffic.timed(what, &access, work) => reply,
            };
            Made::Listing(offload::run(reply.bytes(), move || reply.compact(version)).await)
        };
        self.local.push_back(listed.boxed());
    }

    fn publish(&mut self, slot: u64, messages: Vec<Message>) {
        let sender = self.publications.get_or_insert_with(mpsc::unbounded_channel).0.clone();
        // It keeps the memory of the messages if the connection ends first.
        let recipient = self.recipient.clone();
        let publisher = move |result| drop((sender.send((slot, result)), recipient));
        self.client.store.redis.pubsub.publish(self.client_id, messages, Box::new(publisher));
    }
}

/// What an error of the store means for the pipeline.
pub(super) fn outcome(error: &StoreError) -> Outcome {
    match error {
        StoreError::NotFound => Outcome::NotFound,
        StoreError::ConditionNotMet(_) | StoreError::ConditionNotMetAt { .. } => Outcome::Unmet,
        StoreError::IsStructure => Outcome::Failed(WRONG_TYPE),
        StoreError::SumOutOfRange => Outcome::Failed(OVERFLOW),
        StoreError::Impossible(_) => Outcome::Impossible(client_error(error)),
        _ if error.outcome_unknown() => Outcome::Unknown(client_error(error)),
        _ => Outcome::Failed(client_error(error)),
    }
}

/// An error of the store as a client gets it. Its text may come from another node.
pub(super) fn client_error(error: &StoreError) -> Error {
    Error::new(error.class().redis, error.to_string()).with_cause_from_text()
}
