//! Drives the state machines of requests.
//!
//! The machines of [`core::request`](crate::core::request) decide what to ask of which replica, and when the request
//! has ended. This module sends their questions, and gives them the answers, new layouts and the time.

use crate::core::record::Version;
use crate::core::request::machine::{Action, Machine, Terms};
use crate::core::request::question::{Answer, Ask, Question};
use crate::core::request::quorum::Consistency;
use crate::core::ring::layout::Layout;
use crate::core::ring::node::{Liveness, Moment, NodeId};
use crate::core::ring::token::Epoch;
use crate::location::Clocks;
use crate::store::Store;
use crate::store::commit::committer::{Asked, Done, Questions};
use crate::store::error::StoreError;
use crate::store::peers::links::Link;
use crate::store::peers::messages;
use crate::wire::pipe::{PendingAnswer, Unanswered};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use std::cell::LazyCell;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep};

/// How often a waiting request checks the time, so that it can retry or give up. The interval doubles while no answer
/// comes, up to [`MAX_TICK`]. Under load many requests wait, and their timers must not add to it.
pub(super) const TICK: Duration = Duration::from_millis(10);

/// See [`TICK`].
pub(super) const MAX_TICK: Duration = Duration::from_millis(80);

/// A request with its state machine.
struct Driven<M> {
    key: Bytes,
    machine: M,
}

/// What the machines want done next. They share the lists, so that a request needs none of its own.
#[derive(Default)]
struct Wanted {
    actions: Vec<Action>,
    /// The place of the request for each action.
    places: Vec<usize>,
}

impl Wanted {
    /// Notes that the newest actions are those of the request at this place.
    fn by(&mut self, place: usize) {
        self.places.resize(self.actions.len(), place);
    }
}

/// An answer to the request at this place among those that are driven together.
struct Answered {
    place: usize,
    from: NodeId,
    epoch: Epoch,
    answer: Answer,
}

/// Answers that have not arrived yet.
enum Coming {
    /// From this node's replica, for the requests at these places.
    Own(Vec<(usize, Epoch)>, oneshot::Receiver<Vec<Answer>>),
    Peer(usize, NodeId, Epoch, PendingAnswer<Link>),
}

/// The answers that requests wait for.
#[derive(Default)]
struct Waiting {
    coming: Vec<Coming>,
}

impl Waiting {
    /// Returns the next answers. Waits forever if none is expected.
    async fn next(&mut self, me: NodeId, clocks: &Clocks) -> Vec<Answered> {
        poll_fn(|context| {
            let (mut answered, latest) = (Vec::new(), LazyCell::new(|| clocks.latest_accepted()));
            self.coming.retain_mut(|coming| match coming {
                Coming::Own(places, answers) => {
                    let Poll::Ready(answers) = Pin::new(answers).poll(context) else { return true };
                    answered.extend(of_own_replica(me, places, answers.unwrap_or_default()));
                    false
                }
                Coming::Peer(place, from, epoch, reply) => {
                    let Poll::Ready(reply) = Pin::new(reply).poll(context) else { return true };
                    let answer = match reply {
                        Ok(answer) => messages::answer(answer, *latest),
                        Err(Unanswered::Lost) => Answer::Silence,
                        Err(Unanswered::NeverSent) => Answer::Unsent,
                    };
                    answered.push(Answered { place: *place, from: *from, epoch: *epoch, answer });
                    false
                }
            });
            if answered.is_empty() { Poll::Pending } else { Poll::Ready(answered) }
        })
        .await
    }
}

/// What this node's replica has answered to the requests at these places. Missing answers count as silence.
fn of_own_replica(
    me: NodeId,
    places: &[(usize, Epoch)],
    answers: Vec<Answer>,
) -> impl Iterator<Item = Answered> {
    let answers = answers.into_iter().chain(std::iter::repeat(Answer::Silence));
    let answered = move |(&(place, epoch), answer)| Answered { place, from: me, epoch, answer };
    places.iter().zip(answers).map(answered)
}

/// Runs the state machines of requests. They share their questions to this node's replica, a timer, and the fetch of a
/// newer layout.
pub(super) struct Driver<'a, M> {
    store: &'a Store,
    deadline: Moment,
    /// The requests that have not ended. Each keeps its place.
    all: Vec<Option<Driven<M>>>,
    wanted: Wanted,
    waiting: Waiting,
    /// At most one fetch of a newer layout runs at a time. Answers are processed meanwhile. If a node has an even newer
    /// layout, its next answer says so.
    fetch: Option<BoxFuture<'a, Option<Arc<Layout>>>>,
    pause: Duration,
    /// The timer, once there is something to wait for.
    tick: Option<Pin<Box<Sleep>>>,
}

impl<'a, M: Machine> Driver<'a, M> {
    /// A driver for a number of requests. `deadline` is that of the last one.
    pub(super) fn new(store: &'a Store, deadline: Moment, requests: usize) -> Self {
        let (all, wanted, waiting) = (Vec::with_capacity(requests), Wanted::default(), Waiting::default());
        Driver { store, deadline, all, wanted, waiting, fetch: None, pause: TICK, tick: None }
    }

    /// Where the machine that is [added](Driver::add) next puts its first actions.
    pub(super) fn actions(&mut self) -> &mut Vec<Action> {
        &mut self.wanted.actions
    }

    /// Adds a request at the next place.
    pub(super) fn add(&mut self, key: Bytes, machine: M) {
        self.wanted.by(self.all.len());
        self.all.push(Some(Driven { key, machine }));
    }

    /// Waits until more requests have an outcome. Returns them with their places, or nothing if there are none left.
    pub(super) async fn next_ended(&mut self) -> Vec<(usize, M)> {
        let (store, me) = (self.store, self.store.location().me());
        loop {
            while !self.wanted.actions.is_empty() {
                self.act().await;
            }
            let mut ended = Vec::new();
            for (place, driven) in self.all.iter_mut().enumerate() {
                let has_ended = |driven: &mut Driven<M>| driven.machine.has_ended();
                ended.extend(driven.take_if(has_ended).map(|driven| (place, driven.machine)));
            }
            if !ended.is_empty() || self.all.iter().all(Option::is_none) {
                return ended;
            }
            let tick = self.tick.get_or_insert_with(|| Box::pin(tokio::time::sleep(TICK)));
            tokio::select! {
                biased;
                answered = self.waiting.next(me, store.location().clocks()) => {
                    if self.pause > TICK {
                        self.pause = TICK;
                        tick.as_mut().reset(Instant::now() + TICK);
                    }
                    self.pass_on(answered);
                }
                layout = async { self.fetch.as_mut()?.await }, if self.fetch.is_some() => {
                    self.fetch = None;
                    if let Some(layout) = layout {
                        let (now, liveness) = (store.now(), |id| store.location().liveness(id));
                        self.tell_all(|machine, out| machine.installed(layout.clone(), now, &liveness, out));
                    }
                }
                () = &mut *tick => {
                    self.pause = (self.pause * 2).min(MAX_TICK);
                    let next = Instant::now() + self.pause;
                    // Wake up exactly at the deadline, if it comes before the next tick.
                    let end = store.at(self.deadline).max(Instant::now() + TICK);
                    tick.as_mut().reset(next.min(end));
                    let now = store.now();
                    self.tell_all(|machine, out| machine.tick(now, out));
                }
            }
        }
    }

    /// Tells something to the machine at this place, unless it has ended.
    fn tell(&mut self, place: usize, tell: impl FnOnce(&mut M, &mut Vec<Action>)) {
        if let Some(driven) = &mut self.all[place] {
            tell(&mut driven.machine, &mut self.wanted.actions);
            self.wanted.by(place);
        }
    }

    fn tell_all(&mut self, tell: impl Fn(&mut M, &mut Vec<Action>)) {
        (0..self.all.len()).for_each(|place| self.tell(place, &tell));
    }

    /// Gives answers to the machines that wait for them.
    fn pass_on(&mut self, answered: Vec<Answered>) {
        let now = self.store.now();
        for Answered { place, from, epoch, answer } in answered {
            self.store.learn(&answer);
            self.tell(place, |machine, out| machine.answered(from, epoch, answer, now, out));
        }
    }

    /// Carries out what the machines want done. Some answers are there at once, and may lead to more actions.
    async fn act(&mut self) {
        let (store, me) = (self.store, self.store.location().me());
        let (mut answered, mut own) = (Vec::new(), Questions::default());
        let Wanted { actions, places } = std::mem::take(&mut self.wanted);
        for (place, action) in places.into_iter().zip(actions) {
            let Some(Driven { key, .. }) = &self.all[place] else { continue };
            match action {
                Action::Ask(node, epoch, ask) => {
                    let question = Question { epoch, key: key.clone(), ask };
                    match node == me && !matches!(question.ask, Ask::Page(_)) {
                        true => own.push((place, epoch), question),
                        false => {
                            answered.extend(store.put_question(place, node, question, &mut self.waiting));
                        }
                    }
                }
                // Without a version, the request runs out of time before anything is done.
                Action::Stamp => {
                    let time = store.location().learn_time().await;
                    match store.new_version().await {
                        Ok(_) if store.now() >= self.deadline => {}
                        Ok(version) => self.tell(place, |machine, out| machine.stamped(version, time, out)),
                        Err(error) => tracing::warn!(%error, "no version for a conditional write"),
                    }
                }
                Action::Time => {
                    let time = store.location().ring_time();
                    self.tell(place, |machine, out| machine.timed(time, store.now(), out));
                }
                Action::Fetch(from, epoch) if self.fetch.is_none() => {
                    let deadline = store.at(self.deadline);
                    self.fetch = Some(Box::pin(store.location().catch_up(from, epoch, deadline)));
                }
                Action::Fetch(..) => {}
            }
        }
        let mut own = store.ask_own_replica(own, &mut self.waiting);
        own.append(&mut answered);
        self.pass_on(own);
    }
}

impl Store {
    /// Runs the state machine of one request until it has an outcome.
    pub(super) async fn drive<M: Machine>(
        &self,
        key: Bytes,
        machine: M,
        actions: Vec<Action>,
        deadline: Moment,
    ) -> M {
        let mut driver = Driver::new(self, deadline, 1);
        *driver.actions() = actions;
        driver.add(key, machine);
        match driver.next_ended().await.pop() {
            Some((_, machine)) => machine,
            None => unreachable!("the driver returns each request once"),
        }
    }

    /// A version above all that this node has seen.
    pub(super) async fn new_version(&self) -> Result<Version, StoreError> {
        self.new_versions(1).await.map(|first| first[0])
    }

    /// So many versions, each above all that this node has seen.
    pub(super) async fn new_versions(&self, count: usize) -> Result<Vec<Version>, StoreError> {
        let (now_ms, node) = (self.location().clocks().now_ms(), self.location().me().low());
        let versions: Option<Vec<_>> = {
            let mut clock = self.replica()?.clock();
            (0..count).map(|_| Some(Version { hlc: clock.tick(now_ms)?, node })).collect()
        };
        let versions = versions.ok_or_else(|| {
            StoreError::unavailable("this node's clock has no stamps left; nothing was done")
        })?;
        self.cover_clock().await?;
        Ok(versions)
    }

    /// Moves this node's clock past the versions in answers, so that its next write is newer.
    fn learn(&self, answer: &Answer) {
        let version = match answer {
            Answer::Superseded(version) | Answer::Promised(version) | Answer::Version(version) => *version,
            Answer::Record(Some(record)) => record.version,
            _ => return,
        };
        if let Ok(replica) = self.replica() {
            replica.clock().observe(version.hlc);
        }
    }

    /// Asks a replica for the request at this place. Returns the answer if it is there at once.
    fn put_question(
        &self,
        place: usize,
        node: NodeId,
        question: Question,
        waiting: &mut Waiting,
    ) -> Vec<Answered> {
        let epoch = question.epoch;
        if node == self.location().me() {
            let Ask::Page(stretch) = question.ask else {
                let mut own = Questions::default();
                own.push((place, epoch), question);
                return self.ask_own_replica(own, waiting);
            };
            let (done, answer) = oneshot::channel();
            let store = self.clone();
            tokio::spawn(async move { done.send(vec![store.page(node, epoch, stretch).await]) });
            waiting.coming.push(Coming::Own(vec![(place, epoch)], answer));
            return Vec::new();
        }
        let unsent = || vec![Answered { place, from: node, epoch, answer: Answer::Unsent }];
        // Writes to a dead node would only pile up in the queue. It catches up by repair when it is back.
        if question.ask.writes() && self.location().liveness(node) == Liveness::Down {
            return unsent();
        }
        let (Some(address), Ok(layout)) = (self.location().address_of(node), self.layout()) else {
            return unsent();
        };
        let answer = self.0.links.ask(self.location(), node, &address, layout.ring, question);
        waiting.coming.push(Coming::Peer(place, node, epoch, answer));
        Vec::new()
    }

    /// Asks this node's replica directly, for the requests at these places. Returns the answers that are there at once.
    fn ask_own_replica(&self, asked: Questions<(usize, Epoch)>, waiting: &mut Waiting) -> Vec<Answered> {
        let mut answered = Vec::new();
        // A node has a committer before it has a layout, and without a layout nothing is asked.
        let Ok(committer) = self.committer() else { return answered };
        for (places, questions) in committer.groups(asked) {
            let mut coming = None;
            let done = || -> Done {
                let (done, answers) = oneshot::channel();
                coming = Some(answers);
                Box::new(move |answers| _ = done.send(answers))
            };
            let answers = match committer.ask(questions, done) {
                Asked::Now(answers) => answers,
                Asked::Later => {
                    waiting.coming.extend(coming.map(|answers| Coming::Own(places, answers)));
                    continue;
                }
                // Can't happen: the epoch is that of a layout that this node has installed.
                Asked::Behind(_) => Vec::new(),
            };
            answered.extend(of_own_replica(self.location().me(), &places, answers));
        }
        answered
    }

    /// Asks one replica a single question.
    pub(in crate::store) async fn ask_replica(
        &self,
        to: NodeId,
        epoch: Epoch,
        key: Bytes,
        ask: Ask,
        timeout: Duration,
    ) -> Answer {
        let mut waiting = Waiting::default();
        let mut answered = self.put_question(0, to, Question { epoch, key, ask }, &mut waiting);
        if answered.is_empty() {
            let next = waiting.next(self.location().me(), self.location().clocks());
            answered = tokio::time::timeout(timeout, next).await.unwrap_or_default();
        }
        answered.pop().map_or(Answer::Silence, |answered| answered.answer)
    }
}

/// Conversions between [`Moment`], the time since the store's start, and [`Instant`].
impl Store {
    pub(in crate::store) fn now(&self) -> Moment {
        self.0.started.elapsed()
    }

    pub(in crate::store) fn at(&self, moment: Moment) -> Instant {
        self.0.started + moment
    }

    pub(in crate::store) fn moment(&self, at: Instant) -> Moment {
        at.saturating_duration_since(self.0.started)
    }

    pub(in crate::store) fn terms(
        &self,
        consistency: Consistency,
        fallback_to_one: bool,
        timeout: Duration,
    ) -> Terms {
        let (now, fallback_to_one) = (self.now(), fallback_to_one && !self.location().is_strict());
        Terms::new(consistency, fallback_to_one, now, now + timeout)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::testing::ring_of;
    use crate::store::tests::member_of;

    /// A state machine that ends with the first answer.
    struct Asking(Option<Answer>);

    impl Machine for Asking {
        fn answered(&mut self, _: NodeId, _: Epoch, answer: Answer, _: Moment, _: &mut Vec<Action>) {
            self.0 = Some(answer);
        }

        fn installed(
            &mut self,
            _: Arc<Layout>,
            _: Moment,
            _: &dyn Fn(NodeId) -> Liveness,
            _: &mut Vec<Action>,
        ) {
        }

        fn tick(&mut self, _: Moment, _: &mut Vec<Action>) {}

        fn has_ended(&self) -> bool {
            self.0.is_some()
        }

        fn epoch(&self) -> Epoch {
            Epoch::default()
        }
    }

    /// Much longer than the test takes, and much shorter than the deadlines of its requests.
    const SOON: Duration = Duration::from_secs(20);

    #[tokio::test]
    async fn answers_count_while_a_layout_is_being_fetched_from_a_node_that_died() {
        let layout = ring_of(3, 3, 4);
        let store = member_of(layout.clone()).await;
        let terms = store.terms(Consistency::Quorum, false, Duration::from_secs(3600));
        let actions = vec![
            Action::Fetch(NodeId(2), layout.epoch + 1),
            Action::Ask(NodeId(1), layout.epoch, Ask::Version),
        ];
        let driven = store.drive("k".into(), Asking(None), actions, terms.deadline);
        let asked = tokio::time::timeout(SOON, driven).await.unwrap();
        assert_eq!(asked.0, Some(Answer::Version(Version::ABSENT)));
    }
}
