//! The task that runs the core's [`Coordinator`].
//!
//! In each step it gives the coordinator all that has arrived, and carries out what comes back. So under load, the
//! requests of many clients share frames, syncs and readings of the clocks. The task decides nothing, and never waits:
//! what takes time runs beside it, and reports to its inbox.

use super::{DEFAULT_TIMEOUT, Recipient};
use crate::core::coordinator::{
    Coordinator, Ended, Failure, Frame, Input, Need, Note, Now, Operation, Outputs, Submitted, Ticket, Waiter,
};
use crate::core::request::question::{Answer, Ask};
use crate::core::ring::layout::Layout;
use crate::core::ring::token::Epoch;
use crate::location::wall_ms;
use crate::store::Store;
use crate::store::commit::committer::{Asked, Committer, Done, Questions};
use crate::store::counters::Ending;
use crate::wire::trace::Trace;
use bytes::Bytes;
use futures_util::FutureExt;
use parking_lot::Mutex;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

/// The most events in one step. More would only delay the first ones.
const MOST_EVENTS: usize = 256;

/// The client or node that waits for a request.
pub(in crate::store) struct Caller {
    pub(super) to: Arc<dyn Recipient>,
    pub(super) number: u64,
    /// Whether it is another node, and not a client.
    pub(super) is_routed: bool,
}

impl Waiter for Caller {
    fn is_gone(&self) -> bool {
        self.to.is_gone(self.number)
    }
}

enum Event {
    Input(Input<Caller>),
    /// Asks which of these keys are being written.
    Written(Vec<Bytes>, oneshot::Sender<Vec<Bytes>>),
}

/// Takes inputs for the coordinator. The memory budgets of requests limit what waits here. Cheap to clone.
#[derive(Clone)]
pub(in crate::store) struct Inbox(mpsc::UnboundedSender<Event>);

impl Inbox {
    pub(in crate::store) fn send(&self, input: Input<Caller>) {
        let _node_has_stopped = self.0.send(Event::Input(input));
    }
}

/// What the rest of the node has of the task.
pub(in crate::store) struct Handle {
    pub(in crate::store) inbox: Inbox,
    /// The task takes this when it starts.
    events: Mutex<Option<mpsc::UnboundedReceiver<Event>>>,
    in_flight: AtomicUsize,
    refused: AtomicU64,
    sequences: AtomicU64,
}

impl Handle {
    pub(in crate::store) fn new() -> Self {
        let (inbox, events) = mpsc::unbounded_channel();
        let (in_flight, refused, sequences) = Default::default();
        Handle { inbox: Inbox(inbox), events: Mutex::new(Some(events)), in_flight, refused, sequences }
    }

    pub(super) fn submit(&self, requests: Vec<Submitted<Caller>>) {
        self.in_flight.fetch_add(requests.len(), Ordering::AcqRel);
        self.inbox.send(Input::Requests(requests));
    }

    pub(super) fn new_sequence(&self) -> u64 {
        self.sequences.fetch_add(1, Ordering::Relaxed)
    }

    pub(super) fn has_stopped(&self) -> bool {
        self.inbox.0.is_closed()
    }

    /// How many requests have been submitted and have not ended.
    pub(in crate::store) fn in_flight(&self) -> usize {
        self.in_flight.load(Ordering::Acquire)
    }

    /// How many requests were refused at once, because too many were in progress.
    pub(in crate::store) fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// Those of these keys that [are written](Coordinator::is_written) now; `None` if the node has stopped.
    pub(in crate::store) async fn written(&self, keys: Vec<Bytes>) -> Option<Vec<Bytes>> {
        let (done, written) = oneshot::channel();
        self.inbox.0.send(Event::Written(keys, done)).ok()?;
        written.await.ok()
    }
}

/// The state of the task beside the coordinator.
struct Task<'a> {
    store: &'a Store,
    committer: &'a Committer,
    /// The inputs for the next step.
    inputs: Vec<Input<Caller>>,
    /// What is being provided.
    needs: Vec<Need>,
    /// The epoch of the layout that is being fetched, and until when.
    fetching: (Epoch, Instant),
    /// The work beside the task. It ends with the task.
    beside: JoinSet<()>,
}

/// Runs the coordinator, from the node's first layout on.
pub(in crate::store) async fn run(store: Store) {
    let Some(mut inbox) = store.0.coordinator.events.lock().take() else { return };
    let _or_stopped = store.location().watch().wait_for(Option::is_some).await.is_ok();
    let (Ok(layout), Ok(committer)) = (store.layout(), store.committer()) else { return };
    let mut coordinator = Coordinator::new(store.0.me, layout.clone(), rand::random());
    let (inputs, needs, fetching, beside) = (Vec::new(), Vec::new(), (0, Instant::now()), JoinSet::new());
    let mut task = Task { store: &store, committer, inputs, needs, fetching, beside };
    let (mut events, mut tick) = (Vec::new(), pin!(sleep_until(Instant::now())));
    loop {
        let ticks = tokio::select! {
            biased;
            () = &mut tick => true,
            _ = inbox.recv_many(&mut events, MOST_EVENTS) => false,
        };
        if ticks {
            // Answers that have arrived in time must count before the tick ends their requests.
            events.extend((0..inbox.len()).filter_map(|_| inbox.try_recv().ok()));
            events.push(Event::Input(Input::Tick));
            while task.beside.try_join_next().is_some() {}
        }
        for event in events.drain(..) {
            match event {
                Event::Input(input) => task.take(input),
                Event::Written(mut keys, done) => {
                    keys.retain(|key| coordinator.is_written(key));
                    let _asker_is_gone = done.send(keys);
                }
            }
        }
        while !task.inputs.is_empty() {
            let layout = store.layout().unwrap_or_else(|_| layout.clone());
            let outputs = task.step(&mut coordinator, &layout);
            task.carry_out(outputs, &layout);
        }
        let next = Instant::now() + coordinator.tick_every();
        if ticks || next < tick.deadline() {
            tick.as_mut().reset(next);
        }
    }
}

impl Task<'_> {
    fn take(&mut self, input: Input<Caller>) {
        if let Input::Provided(need) = input {
            self.needs.retain(|other| *other != need);
        }
        self.inputs.push(input);
    }

    fn step<'c>(
        &mut self,
        coordinator: &'c mut Coordinator<Caller>,
        layout: &Arc<Layout>,
    ) -> &'c mut Outputs<Caller> {
        let (location, replica) = (self.store.location(), self.committer.replica());
        let now = Now {
            layout,
            knows_time: location.knows_time(),
            time: location.ring_time(),
            node_ms: location.clocks().now_ms(),
            wall_ms: wall_ms(),
            moment: self.store.now(),
            must_save: &|at_ms| location.clocks().must_save(at_ms),
            liveness: &|id| location.liveness(id),
            clock: &|| replica.clock(),
        };
        coordinator.step(self.inputs.drain(..), &now)
    }

    fn carry_out(&mut self, outputs: &mut Outputs<Caller>, layout: &Layout) {
        let store = self.store;
        for (traces, note) in outputs.notes.drain(..) {
            traces.iter().for_each(|trace| Trace::from(*trace).say(describe(&note, traces.len())));
        }
        // The other nodes work on their frames while this one reads its own replica.
        let own = outputs.frames.iter().position(|frame| frame.to == store.0.me);
        let own = own.map(|at| outputs.frames.swap_remove(at));
        outputs.frames.drain(..).for_each(|frame| store.send(frame, layout.ring));
        let ended = outputs.ended.len();
        outputs.ended.drain(..).for_each(|ended| self.end(ended, layout));
        store.0.coordinator.in_flight.fetch_sub(ended, Ordering::AcqRel);
        own.into_iter().for_each(|frame| self.ask_own_replica(frame));
        for (round, judging) in outputs.judgings.drain(..) {
            let mut judged =
                store.0.interpreter.judge(judging).map(move |judged| Input::Judged(round, judged));
            match (&mut judged).now_or_never() {
                Some(input) => self.inputs.push(input),
                None => self.beside(judged),
            }
        }
        for need in outputs.needs.drain(..) {
            if !self.needs.contains(&need) {
                self.needs.push(need);
                self.beside(provide(store.clone(), need));
            }
        }
        let is_new = |epoch| epoch > self.fetching.0 || Instant::now() >= self.fetching.1;
        if let Some((from, epoch)) = outputs.fetch.take().filter(|(_, epoch)| is_new(*epoch)) {
            let (location, until) = (store.location().clone(), Instant::now() + DEFAULT_TIMEOUT);
            self.fetching = (epoch, until);
            self.beside(async move { location.catch_up(from, epoch, until).map(|_| Input::Tick).await });
        }
    }

    /// Runs work beside the task, and gives the coordinator its result.
    fn beside(&mut self, work: impl Future<Output = Input<Caller>> + Send + 'static) {
        let inbox = self.store.0.coordinator.inbox.clone();
        self.beside.spawn(async move { inbox.send(work.await) });
    }

    fn ask_own_replica(&mut self, Frame { to: me, questions: asked, .. }: Frame) {
        let mut questions = Questions::default();
        for (ticket, question, _) in asked {
            let Ask::Page(stretch) = question.ask else {
                questions.push(ticket, question);
                continue;
            };
            let store = self.store.clone();
            self.beside(async move {
                Input::Answers(me, vec![(ticket, store.page(me, question.epoch, stretch).await)])
            });
        }
        let mut answered = Vec::new();
        for (mut tickets, questions) in self.committer.groups(questions) {
            let later = || -> Done {
                let (inbox, tickets) = (self.store.0.coordinator.inbox.clone(), std::mem::take(&mut tickets));
                Box::new(move |answers| inbox.send(Input::Answers(me, paired(tickets, answers).collect())))
            };
            match self.committer.ask(questions, later) {
                Asked::Now(answers) => answered.extend(paired(tickets, answers)),
                Asked::Later => {}
                // Can't happen: the epoch is that of a layout that this node has installed.
                Asked::Behind(_) => answered.extend(paired(tickets, Vec::new())),
            }
        }
        if !answered.is_empty() {
            self.inputs.push(Input::Answers(me, answered));
        }
    }

    /// Counts a request that has ended, and gives its caller the result.
    fn end(&self, Ended { request, waiter, result, took }: Ended<Caller>, layout: &Layout) {
        let store = self.store;
        if took.is_none() && matches!(result, Err(Failure::Overloaded)) {
            store.0.coordinator.refused.fetch_add(1, Ordering::Relaxed);
        }
        let mut result = result.map_err(|failure| store.explain(failure, &request, layout));
        if let Some(took) =
            took.filter(|_| !matches!(request.operation, Operation::GetLocal | Operation::Unlock))
        {
            store.0.counters.ended(request.kind(), request.consistency, Ending::of(&request, &result), took);
            if let Some(trace) = request.trace.map(Trace::from) {
                let (what, took) = (request.kind().name(), took.as_secs_f64() * 1e3);
                match &result {
                    Ok(_) => trace.say(format_args!("the {what} ended well after {took:.1} ms")),
                    Err(why) => trace.say(format_args!("the {what} ended after {took:.1} ms: {why}")),
                }
            }
        }
        if !request.reads() {
            // The cache has to forget the key before the client hears of the change.
            store.0.cache.forget(&request.key);
            if !waiter.is_routed {
                result = result.map_err(|error| error.of_write(request.is_conditional()));
            }
        }
        waiter.to.receive(waiter.number, result);
    }
}

/// Gives each answer its ticket. Missing answers count as silence.
fn paired(tickets: Vec<Ticket>, answers: Vec<Answer>) -> impl Iterator<Item = (Ticket, Answer)> {
    tickets.into_iter().zip(answers.into_iter().chain(std::iter::repeat(Answer::Silence)))
}

async fn provide(store: Store, need: Need) -> Input<Caller> {
    let provided = match need {
        Need::Time => store.location().learn_time().map(|_| Ok(())).await,
        Need::SavedTime => store.saved_time().await.map(drop),
        Need::Mark => store.cover_clock().await,
    };
    if provided.is_err() {
        // The disk has failed, so the node stops. Until then, the requests wait for their deadlines.
        std::future::pending::<()>().await;
    }
    Input::Provided(need)
}

/// A note about so many requests, for the log.
fn describe(note: &Note, requests: usize) -> String {
    match note {
        Note::Forwarded(node) => format!("this node forwards it to node {node:.8}"),
        Note::Began if requests == 1 => "it is its turn on the key".into(),
        Note::Began => "it is its turn on the key, together with others".into(),
        Note::Sent { record, base: None, .. } => format!("this node writes version {}", record.version),
        Note::Sent { record, base: Some(base), .. } => {
            format!("this node has locked the key at version {base}, and writes version {}", record.version)
        }
        Note::Ended { outcome, .. } => format!("the owners have answered: {:?}", outcome.as_ref().map(drop)),
    }
}
