//! The programs of a toy list. Its value is the numbers of its elements, and an empty list has none.

use crate::env::Env;
use bytes::Bytes;
use std::sync::Arc;
use thrifty_core::coordinator::{Draft, Operation};
use thrifty_core::record::Record;
use thrifty_core::request::change::Edit;
use thrifty_core::request::judge::{Judged, Judging};
use thrifty_core::transaction::{Ran, Transaction, Usage};

/// What a program does. An empty output says that it has found nothing.
pub(super) enum Program {
    /// Appends these elements to its only key.
    Push(Vec<u64>),
    /// Removes the first element of its keys, and returns it. Has the number of its request.
    Pop(u64),
    /// Returns how many elements its keys have, if that is more than this.
    Read(u64),
}

pub(super) fn numbers(text: &[u8]) -> Vec<u64> {
    let words = str::from_utf8(text).expect("a text").split_whitespace();
    words.map(|word| word.parse().expect("a number")).collect()
}

fn text(numbers: &[u64]) -> String {
    Vec::from_iter(numbers.iter().map(u64::to_string)).join(" ")
}

pub(super) fn elements(record: Option<&Record>) -> Vec<u64> {
    record.and_then(|record| record.value.as_deref()).map(numbers).unwrap_or_default()
}

fn store(elements: &[u64]) -> Option<Edit> {
    if elements.is_empty() {
        return Some(Edit::Delete);
    }
    Some(Edit::Put { value: text(elements).into(), content_type: String::new(), ttl: None })
}

impl Program {
    pub(super) fn text(&self) -> Bytes {
        match self {
            Program::Push(elements) => format!("+{}", text(elements)).into(),
            Program::Pop(id) => format!("-{id}").into(),
            Program::Read(known) => format!("?{known}").into(),
        }
    }

    fn parse(text: &[u8]) -> Self {
        let arguments = numbers(&text[1..]);
        match text[0] {
            b'+' => Program::Push(arguments),
            b'-' => Program::Pop(arguments[0]),
            _ => Program::Read(arguments[0]),
        }
    }

    pub(super) fn transaction(&self, keys: &[Bytes]) -> Operation {
        let usage = Usage { writes: !matches!(self, Program::Read(_)), needs_value: true };
        let keys = keys.iter().map(|key| (key.clone(), usage));
        Operation::Transact(Arc::new(Transaction::with_program(Vec::new(), self.text(), keys)))
    }

    /// Runs it on keys that have these elements.
    pub(super) fn run(&self, lists: &[Vec<u64>]) -> Ran {
        let mut edits = vec![None; lists.len()];
        let output = match self {
            Program::Push(pushed) => {
                edits[0] = store(&[&lists[0][..], pushed].concat());
                None
            }
            Program::Pop(_) => lists.iter().position(|list| !list.is_empty()).map(|at| {
                edits[at] = store(&lists[at][1..]);
                lists[at][0]
            }),
            Program::Read(known) => {
                Some(lists.iter().map(|list| list.len() as u64).sum()).filter(|count| count > known)
            }
        };
        Ran { output: text(output.as_slice()).into(), edits, missed: Vec::new() }
    }
}

/// Runs the programs for a key.
pub(crate) fn judge(judging: &Judging) -> Judged {
    judging.judge(|text, there| {
        let Ran { output, mut edits, .. } = Program::parse(text).run(&[elements(there)]);
        Some((output, edits.remove(0)))
    })
}

/// Runs the programs of a batch.
pub(crate) fn run(draft: &mut Draft, env: &mut Env) {
    while let Some(next) = draft.program() {
        let program = Program::parse(&next.text);
        let ran = program.run(&Vec::from_iter(next.keys.iter().map(|(_, record)| elements(record.as_ref()))));
        if let Program::Pop(id) = program {
            env.ledger().pop_ran(id, numbers(&ran.output).pop());
        }
        draft.ran(ran);
    }
}
