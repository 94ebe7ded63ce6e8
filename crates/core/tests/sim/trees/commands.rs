//! What clients do with hashes, and the programs that do it under the locks of their keys.
//!
//! The text of a program is the number of its request. Its output is the number of its run, or empty if it has failed.

use super::driver::{Node, Point};
use super::ledger::{Fields, Run, all_fields};
use super::{Activity, EXPIRING, Trees, key};
use crate::counts::Kind;
use crate::env::{MS, Micros, SECOND};
use crate::serial::KEYS;
use crate::upkeep::Shell;
use bytes::Bytes;
use check::rng::Rng;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use std::sync::Arc;
use thrifty_core::coordinator::{Draft, Failure, Input, Operation, Request, WorkflowId};
use thrifty_core::executor;
use thrifty_core::record::Record;
use thrifty_core::record::structure::{Kind as Structure, Member};
use thrifty_core::record::ttl::Ttl;
use thrifty_core::request::change::{Change, Edit};
use thrifty_core::request::judge::Judging;
use thrifty_core::request::quorum::Consistency;
use thrifty_core::transaction::{Ran, Transaction, Usage};
use thrifty_core::tree::{self, Collection, Driver, Fault, Pages, Placement, Replacement, Sizes};

/// How many different fields there are. They fill three levels of tiny pages.
const NAMES: u64 = 24;

/// Each run sets this field to its number, so that no two roots are equal.
const STAMP: &str = "run";

/// The time to live of the values that expire.
pub(super) const TTL: Micros = 1_500 * MS;

/// What a client does. The numbers are those of [keys](key).
#[derive(Clone, Copy, Debug)]
pub(super) enum Command {
    /// Reads all fields.
    Read(usize),
    /// Sets or removes so many fields. A key without a hash gets a new one.
    Change(usize, u64),
    /// A plain put of a string, or a plain delete.
    Overwrite(usize, bool),
    /// Moves a hash to another key, in a transaction.
    Rename(usize, usize),
}

impl Command {
    fn random(luck: &mut Rng) -> Self {
        let at = luck.below(KEYS as u64) as usize;
        match luck.below(20) {
            0..4 => Command::Read(at),
            4..14 => Command::Change(at, luck.pick(&[0, 1, 3, 8])),
            14 => Command::Overwrite(at, luck.chance(300)),
            15 => Command::Rename(EXPIRING, luck.below(EXPIRING as u64) as usize),
            _ => Command::Rename(at, (at + luck.range(1, KEYS as u64) as usize) % KEYS),
        }
    }
}

pub(super) fn number(text: &[u8]) -> u64 {
    str::from_utf8(text).ok().and_then(|text| text.parse().ok()).expect("a number")
}

/// Sends one random command after the other, as long as there is load.
pub(super) async fn client(node: Node) {
    loop {
        let pause = node.ledger().luck.range(2 * MS, 100 * MS);
        node.sleep(pause).await;
        if node.ledger().activity != Activity::Load {
            return;
        }
        let command = Command::random(&mut node.ledger().luck);
        send(&node, command).await;
    }
}

/// Returns whether the command has succeeded.
pub(super) async fn send(node: &Node, command: Command) -> bool {
    let id = node.ledger().fresh();
    let timeout = node.ledger().luck.pick(&[SECOND, 2 * SECOND]);
    send_within(&node.acting_as(id), command, timeout).await
}

/// The same with a timeout. The node's actor is the number of the request.
pub(super) async fn send_within(node: &Node, command: Command, timeout: Micros) -> bool {
    let (id, _working) = (node.actor, node.ledger().work.clone());
    let text = Bytes::from(id.to_string());
    node.ledger().begins(id, command);
    let (key, operation) = match command {
        Command::Read(at) => return read(node, at).await,
        Command::Change(at, _) => (key(at), Operation::Run(text)),
        Command::Overwrite(at, puts) => {
            node.ledger().ran(id, id, Run { writes: vec![(at, puts.then_some(id))], ..Run::default() });
            let edit = if puts { put(at, text, "") } else { Edit::Delete };
            (key(at), Operation::Change(Change { condition: None, edit }))
        }
        Command::Rename(from, to) => {
            let keys = [from, to].map(|at| (key(at), Usage { writes: true, needs_value: true }));
            (Bytes::new(), Operation::Transact(Arc::new(Transaction::with_program(Vec::new(), text, keys))))
        }
    };
    let run = match node.submit(Request::new(key, operation, Consistency::Quorum), timeout).await {
        Ok(_) if matches!(command, Command::Overwrite(..)) => id,
        Ok(reply) if !reply.value.is_empty() => number(&reply.value),
        Err(failure) if failure.is_unknown() => return false,
        Ok(_) | Err(_) => {
            node.ledger().is_refused(id);
            return false;
        }
    };
    node.ledger().succeeds(id, run);
    true
}

/// Reads a hash without a lock. If a page is missing, it begins again.
async fn read(node: &Node, at: usize) -> bool {
    let (id, mut broken) = (node.actor, None);
    while let Ok(record) = node.get(key(at)).await {
        let mut run = Run::default();
        let root = node.ledger().finds(&mut run, at, Some(&record));
        if let Some(root) = root {
            if broken.replace(root.value().clone()).is_some_and(|broken| broken == root.value()) {
                node.ledger()
                    .fail(format!("request {id}: a page of the present root of key {at} is missing"));
                return false;
            }
            let mut pages = Pages::new(None, Sizes::TINY, 0);
            match tree::read(node, &mut pages, |pages| all_fields(&root, pages)).await {
                Ok(fields) => assert_eq!(fields, node.ledger().fields(&root), "request {id}"),
                Err(Fault::Lost) => {
                    node.count(Kind::TreeReadAgain);
                    continue;
                }
                Err(_) => return false,
            }
            node.count(Kind::TreeRead);
        }
        node.ledger().ran(id, id, run);
        node.ledger().succeeds(id, id);
        return true;
    }
    false
}

fn put(at: usize, value: Bytes, content_type: &str) -> Edit {
    let ttl = Ttl::from_ms(TTL / MS).ok().filter(|_| at == EXPIRING);
    Edit::Put { value, content_type: content_type.to_owned(), ttl }
}

impl Trees {
    /// Runs the programs for a key, one after the other.
    pub(crate) fn judge(&self, shell: Arc<Shell>, judging: Judging) -> BoxFuture<'static, ()> {
        let to_executor = shell.clone();
        let (node, working) = (Node::new(shell, self.clone()), self.ledger().work.clone());
        let judge = async move {
            let mut results = Vec::new();
            loop {
                let (mut known, mut next) = (results.iter().cloned(), None);
                let judged = judging.judge(|text, there| {
                    known.next().or_else(|| {
                        next = Some((text.clone(), there.cloned()));
                        None
                    })
                });
                let Some((text, there)) = next else {
                    let key = judging.key;
                    break to_executor.queue(|process, _| {
                        process.driver().hand_back(executor::Input::Judged(key, judged))
                    });
                };
                let Ran { output, mut edits, .. } = program(&node, &text, there).await;
                results.push((output, edits.pop().flatten()));
            }
            drop(working);
        };
        judge.boxed()
    }

    /// The same for those of a batch.
    pub(crate) fn run(
        &self,
        shell: Arc<Shell>,
        workflow: WorkflowId,
        mut draft: Box<Draft>,
    ) -> BoxFuture<'static, ()> {
        let (node, working) = (Node::new(shell, self.clone()), self.ledger().work.clone());
        let run = async move {
            while let Some(next) = draft.program() {
                draft.ran(program(&node, &next.text, next.keys[0].1.clone()).await);
            }
            node.hand_back(move || Input::Ran(workflow, draft));
            drop(working);
        };
        run.boxed()
    }
}

/// Runs a program whose first key has this record. If its pages can't be read or stored, it changes nothing.
async fn program(node: &Node, text: &[u8], there: Option<Record>) -> Ran {
    let node = node.acting_as(number(text));
    try_program(&node, there).await.unwrap_or_else(|_| {
        node.count(Kind::TreeUnstored);
        Ran::default()
    })
}

async fn try_program(node: &Node, there: Option<Record>) -> Result<Ran, Fault<Failure>> {
    let (id, mut run) = (node.actor, Run::default());
    let number = node.ledger().fresh();
    let output = Bytes::from(number.to_string());
    let (from, to, changes) = match node.ledger().command(id) {
        Command::Change(at, changes) => (at, at, changes),
        Command::Rename(from, to) => (from, to, 0),
        other => unreachable!("{other:?} has no program"),
    };
    let found = node.ledger().finds(&mut run, from, there.as_ref());
    if found.is_none() && from != to {
        node.ledger().ran(id, number, run);
        return Ok(Ran { output, ..Ran::default() });
    }
    let nonce = u128::from(node.ledger().luck.next()) << u32::BITS | u128::from(number);
    let mut pages = Pages::new(None, Sizes::TINY, nonce);
    let origin = found.as_ref().map(|_| key(from));
    let mut root = found.unwrap_or_else(|| Collection::new(Structure::Hash, &mut pages));
    let mut fields = node.ledger().fields(&root);
    let replacements = replace(&mut fields, changes, &output, &mut node.ledger().luck);
    tree::read(node, &mut pages, |pages| root.edit(pages, &replacements)).await?;
    tree::store(node, pages.unstored([Placement { tree: root.id(), from: origin, to: key(to) }])).await?;
    node.reach(Point::BeforeRoot).await.map_err(Fault::Driver)?;

    node.ledger().makes(number, &root, fields);
    let mut edits = vec![Some(put(to, root.value().clone(), Structure::Hash.tree_type()))];
    run.writes.push((to, Some(number)));
    if from != to {
        edits.insert(0, Some(Edit::Delete));
        run.writes.push((from, None));
    }
    run.roots.push(root);
    node.ledger().ran(id, number, run);
    node.count(if from == to { Kind::TreeChanged } else { Kind::TreeRenamed });
    Ok(Ran { output, edits, missed: Vec::new() })
}

/// Sets the [`STAMP`], and sets or removes so many other fields.
fn replace(fields: &mut Fields, changes: u64, value: &Bytes, luck: &mut Rng) -> Vec<Replacement> {
    let first = luck.below(NAMES);
    let names = (first..first + changes).map(|name| Bytes::from(format!("f{}", name % NAMES)));
    let replacement = |name: Bytes| {
        let member = |value| Member { value, ..Member::named(name.clone()) };
        let old = fields.remove(&name);
        let new = (name == STAMP || old.is_none() || luck.chance(600)).then(|| value.clone());
        fields.extend(new.clone().map(|new| (name.clone(), new)));
        Replacement { old: old.map(member), new: new.map(member) }
    };
    names.chain([STAMP.into()]).map(replacement).collect()
}
