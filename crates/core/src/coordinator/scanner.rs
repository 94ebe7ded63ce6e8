//! The scanner: runs the [steps of scans](crate::request::scan). Any node asks the owners' replicas itself.

use super::context::{Context, Event, Place};
use super::{Failure, Now, Operation, Reply, RequestId, RequestKind, Scanning, Ticket};
use crate::record::Version;
use crate::request::question::{Answer, Question};
use crate::request::quorum::Owners;
use crate::request::scan::{Action, Outcome, Scan, Terms};
use crate::ring::layout::Layout;
use crate::ring::node::{Liveness, Moment, NodeId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// How often the scans check the time, so that they can ask again or give up.
const TICK_EVERY: Duration = Duration::from_millis(10);

/// See the module's documentation.
#[derive(Debug, Default)]
pub(crate) struct Scanner {
    scans: BTreeMap<RequestId, Scan>,
    ticked_at: Moment,
}

impl Scanning {
    /// Starts this step, on the node `me`. It asks only for the pages that it doesn't have yet.
    pub fn start(
        &self,
        me: NodeId,
        layout: Arc<Layout>,
        terms: Terms,
        now: Moment,
        liveness: &dyn Fn(NodeId) -> Liveness,
        out: &mut Vec<Action>,
    ) -> Scan {
        let liveness = |id| match liveness(id) {
            Liveness::Up if self.silent.contains(&id) => Liveness::Suspect,
            liveness => liveness,
        };
        let (stretch, mut asks) = (self.stretch.clone(), Vec::new());
        let mut scan = match self.is_local {
            true => Scan::local(me, layout, stretch, terms, now, &mut asks),
            false => Scan::start(me, layout, stretch, terms, now, &liveness, &mut asks),
        };
        for ask in asks {
            match self.pages.iter().find(|(node, epoch, _)| ask == Action::Ask(*node, *epoch)) {
                Some((node, epoch, page)) => {
                    scan.answered(*node, *epoch, Answer::Page(page.clone()), now, out)
                }
                None => out.push(ask),
            }
        }
        scan
    }
}

impl Scanner {
    /// Takes on an [`Operation::Scan`].
    pub(crate) fn begin<W>(&mut self, id: RequestId, cx: &mut Context<W>, now: &Now<'_>) {
        let pending = &mut cx.requests[id];
        pending.place = Place::Scanner;
        let request = &pending.request;
        let Operation::Scan(step) = &request.operation else { unreachable!("the scanner gets only scans") };
        let round_trip =
            now.topology.and_then(|it| it.time_to_quorum(cx.me, &cx.layout, step.stretch.segment));
        let terms = Terms {
            round_trip: round_trip.unwrap_or_default(),
            ..Terms::new(request.consistency, request.fallback_to_one, now.moment, pending.deadline)
        };
        let mut actions = Vec::new();
        self.scans
            .insert(id, step.start(cx.me, cx.layout.clone(), terms, now.moment, now.liveness, &mut actions));
        self.perform(id, actions, cx);
    }

    pub(crate) fn answered<W>(
        &mut self,
        from: NodeId,
        ticket: Ticket,
        mut answer: Answer,
        cx: &mut Context<W>,
        now: Moment,
    ) {
        let Some(pending) = cx.requests.get(ticket.scan) else { return };
        // A correct owner never says that of a page which fits.
        if matches!(answer, Answer::OverAllowance(size) if pending.allowance.is_none_or(|most| size <= most))
        {
            answer = Answer::Silence;
        }
        self.tell(ticket.scan, cx, |scan, out| scan.answered(from, ticket.epoch, answer, now, out));
    }

    /// Tells the scans about the new layout of the context.
    pub(crate) fn install<W>(&mut self, cx: &mut Context<W>, now: &Now<'_>) {
        for id in Vec::from_iter(self.scans.keys().copied()) {
            self.tell(id, cx, |scan, out| scan.installed(now.layout.clone(), now.moment, now.liveness, out));
        }
    }

    pub(crate) fn tick<W>(&mut self, cx: &mut Context<W>, now: Moment) {
        if now < self.ticked_at + TICK_EVERY {
            return;
        }
        self.ticked_at = now;
        for id in Vec::from_iter(self.scans.keys().copied()) {
            self.tell(id, cx, |scan, out| scan.tick(now, out));
        }
    }

    /// The owners whose pages a request waits for.
    pub(crate) fn awaited(&self, id: RequestId) -> Owners {
        self.scans[&id].awaited()
    }

    fn tell<W>(
        &mut self,
        id: RequestId,
        cx: &mut Context<W>,
        tell: impl FnOnce(&mut Scan, &mut Vec<Action>),
    ) {
        let Some(scan) = self.scans.get_mut(&id) else { return };
        let mut actions = Vec::new();
        tell(scan, &mut actions);
        self.perform(id, actions, cx);
    }

    /// Carries out what a scan has asked for, and ends it if it has an outcome.
    fn perform<W>(&mut self, id: RequestId, actions: Vec<Action>, cx: &mut Context<W>) {
        let scan = &self.scans[&id];
        for action in actions {
            match action {
                Action::Ask(to, epoch) => {
                    let (stretch, allowance) = (scan.stretch().clone(), cx.requests[id].allowance);
                    let question = Question::Page { epoch, stretch, allowance };
                    cx.out.frame(to).questions.push((Ticket { scan: id, epoch }, question));
                }
                Action::Fetch(from, epoch) => cx.out.fetch(from, epoch),
            }
        }
        match scan.outcome() {
            None => return,
            Some(Outcome::Done(page, achieved)) => {
                let reply = Reply::new(RequestKind::Get, Version::ABSENT, *achieved, scan.epoch());
                let reply = Box::new(Reply { page: Some(Box::new(page.clone())), ..reply });
                cx.emit(Event::Scanned(id, reply, scan.unconfirmed().to_vec()));
            }
            Some(Outcome::Unavailable) => cx.end(id, Err(Failure::NoQuorum)),
            Some(Outcome::TimedOut) => cx.end(id, Err(Failure::TimedOut)),
            Some(Outcome::OverAllowance(size)) => cx.end(id, Err(Failure::OverAllowance(*size))),
        }
        self.scans.remove(&id);
    }

    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn check<W>(&self, cx: &Context<W>) -> Result<(), &'static str> {
        let waiting = cx.select(|pending| pending.place == Place::Scanner);
        let are_same =
            waiting.len() == self.scans.len() && waiting.iter().all(|id| self.scans.contains_key(id));
        crate::testing::ensure(are_same, "each request at the scanner has a scan, and each scan a request")
    }
}
