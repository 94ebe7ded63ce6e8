//! Keeps intents and decisions out of the pages of scans.
//!
//! A reserved key stays in its page as a tombstone, because the next page begins after the last key. At ONE, an intent
//! shows its old content. Otherwise its key is read again, because its transaction may have been acknowledged.

use super::super::{Failure, Operation, Reply};
use super::plan::{Next, Part, Plan, Times, Window};
use crate::mutants::{Mutant, planted};
use crate::record::{Record, Version, is_reserved};
use crate::request::quorum::Consistency;
use bytes::Bytes;

fn records(reply: &mut Reply) -> &mut [(Bytes, Record)] {
    reply.page.as_mut().map_or(&mut [], |page| &mut page.records)
}

/// Hides what it can in the reply to a scan. Returns the positions of the keys that have to be read again.
pub(super) fn hide(reply: &mut Reply) -> Vec<usize> {
    let may_be_stale = reply.consistency == Consistency::One || planted(Mutant::IntentScannedAsOld);
    let mut intents = Vec::new();
    for (at, (key, record)) in records(reply).iter_mut().enumerate() {
        match record.intent() {
            _ if is_reserved(key) => *record = Record::tombstone(record.version),
            Some(intent) if may_be_stale => *record = intent.old,
            Some(_) => intents.push(at),
            None => {}
        }
    }
    intents
}

/// The reply to a scan, while keys are read again.
#[derive(Debug)]
pub(super) struct Page {
    result: Result<Reply, Failure>,
    window: Window,
    needs_values: bool,
}

impl Page {
    pub(super) fn start(reply: Reply, intents: Vec<usize>, needs_values: bool) -> Self {
        Page { result: Ok(reply), window: Window::of(intents), needs_values }
    }
}

impl Plan for Page {
    fn advance(&mut self, Times { now, deadline, .. }: Times, out: &mut Vec<Next>) {
        let (Ok(reply), false) = (&mut self.result, self.window.is_done()) else {
            return out.extend([Next::Reply(self.result.clone(), None), Next::End]);
        };
        while let Some(at) = self.window.next(now) {
            out.push(Next::ask(
                at,
                records(reply)[at].0.clone(),
                Operation::Look(self.needs_values),
                deadline,
            ));
        }
    }

    fn ended(&mut self, Part { number, key, result, .. }: Part) {
        self.window.end(&result);
        match (result, &mut self.result) {
            (Ok(read), Ok(reply)) => {
                records(reply)[number].1 = read.record.map_or(Record::tombstone(Version::ABSENT), |it| *it);
            }
            (Err(why), Ok(_)) => self.result = Err(Failure::Undone(key, Box::new(why))),
            (_, Err(_)) => {}
        }
    }
}
