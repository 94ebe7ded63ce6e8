//! What came of each element of the lists.

use super::programs::numbers;
use crate::coordinator::Outcome;
use crate::counts::{Counts, Kind};
use crate::env::{MS, Micros};
use check::rng::Rng;
use std::collections::{BTreeMap, BTreeSet};

/// See the module's documentation.
pub(crate) struct Ledger {
    /// Whether a scene says what happens. Then no task or program is slow by chance.
    pub(crate) is_scripted: bool,
    /// The random numbers of the clients, so that these don't depend on the network.
    pub(super) luck: Rng,
    /// The usual time between two acts of the clients, and how many acts in a thousand are pushes.
    pub(super) pause: Micros,
    pub(super) push_share: u64,
    /// How each request has ended.
    pub(super) outcomes: BTreeMap<u64, Outcome>,
    /// The elements of each push that runs.
    pushes: BTreeMap<u64, Vec<u64>>,
    /// The element that the last run of each pop has chosen. Only that run can take effect.
    chosen: BTreeMap<u64, Option<u64>>,
    acknowledged: BTreeSet<u64>,
    refused: BTreeSet<u64>,
    /// The elements of the pops that have succeeded.
    taken: BTreeSet<u64>,
    /// Those that have reached their consumers, with the names of these.
    pub(super) received: BTreeMap<u64, u64>,
    /// The first rule that is broken.
    broken: Option<String>,
}

impl Ledger {
    pub(crate) fn new(seed: u64) -> Self {
        let mut luck = Rng::new(!seed);
        Ledger {
            is_scripted: false,
            pause: luck.pick(&[30 * MS, 60 * MS, 150 * MS]),
            push_share: luck.pick(&[200, 500, 700]),
            luck,
            outcomes: BTreeMap::new(),
            pushes: BTreeMap::new(),
            chosen: BTreeMap::new(),
            acknowledged: BTreeSet::new(),
            refused: BTreeSet::new(),
            taken: BTreeSet::new(),
            received: BTreeMap::new(),
            broken: None,
        }
    }

    pub(super) fn pushes(&mut self, id: u64, elements: Vec<u64>) {
        self.pushes.insert(id, elements);
    }

    pub(super) fn pop_ran(&mut self, id: u64, element: Option<u64>) {
        self.chosen.insert(id, element);
    }

    pub(super) fn ended(&mut self, id: u64, outcome: Outcome) {
        let pushed = self.pushes.remove(&id).unwrap_or_default();
        match &outcome {
            Ok(reply) => {
                self.acknowledged.extend(pushed);
                if let Some(chosen) = self.chosen.remove(&id) {
                    let broken = self.pop_succeeded(id, chosen, numbers(&reply.value).pop()).err();
                    self.broken = self.broken.take().or(broken);
                }
            }
            Err(failure) if failure.is_unknown() => {}
            Err(_) => {
                self.refused.extend(pushed);
                self.chosen.remove(&id);
            }
        }
        self.outcomes.insert(id, outcome);
    }

    fn pop_succeeded(&mut self, id: u64, chosen: Option<u64>, returned: Option<u64>) -> Result<(), String> {
        if returned != chosen {
            return Err(format!("pop {id} returns {returned:?}, but its last run has chosen {chosen:?}"));
        }
        match returned {
            Some(element) if !self.taken.insert(element) => Err(format!("element {element} is popped twice")),
            _ => Ok(()),
        }
    }

    /// Describes a push that runs, or an acknowledged element that no consumer has.
    pub(super) fn undelivered(&self) -> Option<String> {
        if let Some(id) = self.pushes.keys().next() {
            return Some(format!("push {id} doesn't end"));
        }
        let element = self.acknowledged.iter().find(|element| !self.received.contains_key(element))?;
        Some(format!("element {element} reaches no worker"))
    }

    /// Checks the rules when all requests have ended, and these elements are `left` in the lists. Counts the lost ones.
    pub(super) fn check(&self, left: Vec<u64>, counts: &mut Counts) -> Result<(), String> {
        self.broken.clone().map_or(Ok(()), Err)?;
        let mut found = self.taken.clone();
        if let Some(element) = left.into_iter().find(|element| !found.insert(*element)) {
            return Err(format!("element {element} is in a list, and was popped or is there twice"));
        }
        if let Some(element) = found.intersection(&self.refused).next() {
            return Err(format!("element {element} was pushed, though nothing was done"));
        }
        let unread = self.taken.iter().filter(|element| !self.received.contains_key(element));
        counts.add(Kind::LostWithConsumer, unread.count() as u64);
        for element in self.acknowledged.difference(&found) {
            // A pop without an outcome has ended with its node.
            let pops = self.chosen.iter().filter(|(_, chosen)| **chosen == Some(*element));
            match pops.map(|(id, _)| self.outcomes.contains_key(id)).max() {
                Some(true) => counts.add(Kind::LostUnknown, 1),
                Some(false) => counts.add(Kind::LostWithConsumer, 1),
                None => return Err(format!("element {element} is lost, and no pop has failed with it")),
            }
        }
        Ok(())
    }
}
