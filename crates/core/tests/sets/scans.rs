//! Scans: the real coordinator asks the replicas of the nodes, and no time passes meanwhile.

use crate::cluster::Cluster;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Duration;
use thrifty_core::record::Record;
use thrifty_core::request::question::{Answer, Direction, Question, Stretch};
use thrifty_core::request::quorum::Consistency;
use thrifty_core::request::scan::{Action, Outcome, Scan, Terms};
use thrifty_core::ring::node::{Liveness, Moment, NodeId};
use thrifty_core::ring::token::Segment;

/// A run with random faults scans one segment in this time.
const SCAN_INTERVAL_MS: u64 = 5;

/// What a scan has found in a segment.
#[derive(Default, Debug)]
pub(crate) struct Scanned {
    /// The records that it shows as they are.
    pub(crate) records: BTreeMap<Bytes, Record>,
    /// The keys that it has to read through the log, each with what stands for it in its page.
    pub(crate) unconfirmed: BTreeMap<Bytes, Record>,
}

pub(crate) fn whole(segment: Segment) -> Stretch {
    Stretch {
        segment,
        prefix: Bytes::new(),
        after: Bytes::new(),
        direction: Direction::Forward,
        keys_only: false,
        max_bytes: 1 << 20,
    }
}

impl Cluster {
    /// Scans a segment now and then, without one of the nodes. It draws no random number, so it changes no run.
    pub(crate) fn check_a_scan(&self) {
        // The checker learns only from the adopt what a recovery has found.
        let is_recovering = || !self.placement().layout().former.is_empty() && !self.has_recovered();
        if !self.ms.is_multiple_of(SCAN_INTERVAL_MS) || is_recovering() {
            return;
        }
        let number = (self.ms / SCAN_INTERVAL_MS) as usize;
        let mut nodes = Vec::from_iter(self.nodes.keys().copied());
        let count = nodes.len();
        nodes.rotate_left(number % count);
        if count > 2 {
            nodes.pop();
        }
        let segment = Segment((number / count % self.placement().layout().segments.get()) as u16);
        let max_bytes = [1, 200, 1 << 20][number / 7 % 3];
        self.scan(&nodes, Stretch { max_bytes, ..whole(segment) }, Consistency::Quorum);
    }

    /// Scans to the end of a stretch, by the layout of the first of these nodes. No others answer. Returns `None` if
    /// they are too few. Unless the scan is at ONE, this checks its result.
    pub(crate) fn scan(
        &self,
        nodes: &[NodeId],
        mut stretch: Stretch,
        consistency: Consistency,
    ) -> Option<Scanned> {
        let mut scanned = Scanned::default();
        loop {
            let scan = self.scan_page(nodes, &stretch, consistency);
            let Some(Outcome::Done(page, _)) = scan.outcome() else { return None };
            for (at, (key, record)) in page.records.iter().enumerate() {
                assert!(!record.is_locked(), "a scan shows a lock");
                let is_unconfirmed = scan.unconfirmed().contains(&at);
                let found = if is_unconfirmed { &mut scanned.unconfirmed } else { &mut scanned.records };
                assert!(found.insert(key.clone(), record.clone()).is_none(), "a scan shows a key twice");
                stretch.after = key.clone();
            }
            if page.last {
                break;
            }
        }
        for key in &self.keys {
            let is_covered = self.placement().layout().segment(key) == stretch.segment;
            if is_covered && consistency != Consistency::One && !scanned.unconfirmed.contains_key(key) {
                self.checker.check_scanned(key, stretch.segment, scanned.records.get(key));
            }
        }
        Some(scanned)
    }

    fn scan_page(&self, nodes: &[NodeId], stretch: &Stretch, consistency: Consistency) -> Scan {
        let replica = |node: NodeId| self.nodes[&node].replica.as_ref().filter(|_| nodes.contains(&node));
        let liveness = |node| if replica(node).is_some() { Liveness::Up } else { Liveness::Down };
        let layout = self.nodes[&nodes[0]].placement.layout().clone();
        let terms = Terms::new(consistency, false, Moment::ZERO, Duration::from_secs(2));
        let mut actions = Vec::new();
        let mut scan =
            Scan::start(nodes[0], layout, stretch.clone(), terms, Moment::ZERO, &liveness, &mut actions);
        while let Some(action) = actions.pop() {
            let Action::Ask(node, epoch) = action else { continue };
            let question = Question::Page { epoch, stretch: stretch.clone(), allowance: None };
            let answer = replica(node).map_or(Answer::Silence, |replica| replica.answer(&question).unwrap());
            scan.answered(node, epoch, answer, Moment::ZERO, &mut actions);
        }
        scan
    }
}
