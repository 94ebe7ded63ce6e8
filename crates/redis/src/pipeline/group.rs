//! A group: the commands that share a request. The request is always at `QUORUM`.

use super::Node;
use super::waiting::Wait;
use crate::action::{Action, Watched};
use crate::commands::Part;
use crate::error::{Code, Error};
use crate::program;
use crate::script::{READ_ONLY, Script};
use crate::undeclared::Undeclared;
use bytes::Bytes;
use smallvec::SmallVec;
use std::collections::BTreeSet;
use std::sync::Arc;
use thrifty_core::coordinator::Operation;
use thrifty_core::record::MAX_VALUE_BYTES;
use thrifty_core::request::judge::MOST_SENT;
use thrifty_core::ring::node::Moment;
use thrifty_core::ring::token::Token;
use thrifty_core::transaction::MAX_GROWTH_BYTES;
use thrifty_core::transaction::{Item, Transaction, Usage};

/// The most commands of a pipeline that share a request.
const MOST_COMMANDS: usize = 128;

/// The most values in the output of a program. It leaves space for the replies of the other commands.
const VALUES_PER_PROGRAM: usize = MOST_SENT / MAX_VALUE_BYTES;

/// The most values that are taken from one read. Each becomes a copy when it is sent.
const VALUES_PER_READ: usize = 16;

/// The largest command whose copy fits into the memory that each command has.
const SMALL_COMMAND: usize = 256;

/// The name of the group of a `MULTI`.
pub(super) const EXEC: &str = "exec";

const WATCH_FAILED: Error =
    Error::fixed(Code::TryAgain, "a WATCH before this transaction has failed; nothing was done");

pub(super) struct Group {
    /// Each with the slot for its reply.
    pub(super) parts: SmallVec<(u64, Box<Part>), 1>,
    /// What the list of slow requests calls it.
    pub(super) name: &'static str,
    /// That of its [key](Group::key), from the end of its read on.
    pub(super) token: Token,
    pub(super) sum: Sum,
    /// How many values the commands before its first one may return.
    pub(super) values_before: usize,
    pub(super) wait: Wait,
    /// See [`waves`](super::waves).
    pub(super) wave: u32,
    pub(super) state: State,
    /// The values that the limits count for its request, and the memory that it has reserved.
    pub(super) counted_values: usize,
    pub(super) reserved: usize,
    /// When its request began.
    pub(super) began: Moment,
    /// Set if its request is a transaction.
    pub(super) locking: Option<Box<Locking>>,
    /// See [`Streaks`](super::batching::Streaks).
    pub(super) streak: Option<Arc<()>>,
}

/// How far the request of a group has come.
pub(super) enum State {
    /// It has not begun, or waits to run again.
    Queued,
    /// It [waits](super::waiting) for earlier commands.
    Waiting,
    /// The commands will look at the record that it reads.
    Reading,
    /// This program will run on the record that it reads. If it changes that, its commands get this error.
    ReadingFor(Box<(Bytes, Error)>),
    /// Its only command is a change that the coordinator knows.
    Changing,
    /// The commands run as a program, or their replies are being made.
    Running,
    Ended,
}

/// What a transaction locks besides the keys of its commands.
#[derive(Default)]
pub(super) struct Locking {
    pub(super) exec: Option<Exec>,
    /// What the earlier runs of its scripts have missed.
    pub(super) undeclared: Undeclared,
    pub(super) earlier_runs: usize,
    /// See [`Transaction::is_open`].
    is_open: bool,
}

/// An `EXEC` after `WATCH`.
pub(super) struct Exec {
    pub(super) watched: Vec<(Bytes, Watched)>,
    /// The slot for the beginning of its list. Those of the items follow.
    pub(super) header: u64,
    pub(super) items: usize,
    pub(super) item_slots: u64,
}

/// What the parts of a group need together.
#[derive(Clone, Copy, Default)]
pub(super) struct Sum {
    /// The size of their program, roughly.
    bytes: usize,
    /// How many of the largest values their replies may hold.
    pub(super) values: usize,
    /// The most bytes of padding that they make beyond their texts.
    made: usize,
    pub(super) writes: bool,
    pub(super) has_scripts: bool,
    /// Whether one of these may use keys that it doesn't declare.
    pub(super) blocks: bool,
}

impl Sum {
    fn add(&mut self, Part { key, action, text }: &Part) {
        let value_bytes = if let Action::Set { value, .. } = action { value.len() } else { 0 };
        self.bytes += text.len().max(key.len() + value_bytes);
        self.writes |= !action.only_reads();
        if let Action::Run(script) = action {
            self.values += MOST_SENT.div_ceil(MAX_VALUE_BYTES);
            (self.has_scripts, self.blocks) = (true, self.blocks || !script.declares);
        } else {
            self.values += usize::from(action.returns_value());
            self.made += action.padding();
        }
    }
}

impl Group {
    pub(super) fn new(name: &'static str, wait: Wait) -> Self {
        let (parts, sum) = Default::default();
        Group {
            parts,
            name,
            token: Token(0),
            sum,
            values_before: 0,
            wait,
            wave: 0,
            state: State::Queued,
            counted_values: 0,
            reserved: 0,
            began: Moment::ZERO,
            locking: None,
            streak: None,
        }
    }

    pub(super) fn of_transaction(name: &'static str, wait: Wait, exec: Option<Exec>) -> Self {
        Group { locking: Some(Box::new(Locking { exec, ..Locking::default() })), ..Group::new(name, wait) }
    }

    pub(super) fn add(&mut self, slot: u64, part: Box<Part>, name: &'static str) {
        if !self.parts.is_empty() && self.name != name {
            self.name = "pipeline";
        }
        self.sum.add(&part);
        self.parts.push((slot, part));
    }

    /// Whether its program and its output still fit into a message with this part, whatever the key has.
    pub(super) fn has_room_for(&self, part: &Part) -> bool {
        let mut sum = self.sum;
        sum.add(part);
        let values = if sum.writes || sum.has_scripts { VALUES_PER_PROGRAM } else { VALUES_PER_READ };
        self.parts.len() < MOST_COMMANDS && sum.bytes <= MAX_VALUE_BYTES && sum.values <= values
    }

    #[inline]
    pub(super) fn parts(&self) -> impl Iterator<Item = &Part> + Clone {
        self.parts.iter().map(|(_, part)| &**part)
    }

    /// The key of its first command; empty if that has none.
    #[inline]
    pub(super) fn key(&self) -> &[u8] {
        self.parts.first().map_or(&[], |(_, part)| &part.key)
    }

    #[inline]
    pub(super) fn is_queued(&self) -> bool {
        matches!(self.state, State::Queued)
    }

    #[inline]
    pub(super) fn is_waiting(&self) -> bool {
        matches!(self.state, State::Waiting)
    }

    /// Visits the keys that its commands name, and those that it watches. Some may come several times.
    #[inline]
    pub(super) fn for_each_declared_key(&self, mut visit: impl FnMut(&Bytes)) {
        if self.locking.is_none() {
            if let Some(part) = self.parts().next().filter(|part| !part.key.is_empty()) {
                visit(&part.key);
            }
            return;
        }
        for (key, _) in self.parts().flat_map(Part::keys) {
            visit(&key);
        }
        for (key, _) in self.watched() {
            visit(key);
        }
    }

    pub(super) fn has_slot(&self, slot: u64) -> bool {
        self.parts.binary_search_by_key(&slot, |(own, _)| *own).is_ok()
    }

    /// Whether it has a command with this slot or a later one.
    #[inline]
    pub(super) fn reaches(&self, slot: u64) -> bool {
        self.parts.last().is_some_and(|(last, _)| *last >= slot)
    }

    #[inline]
    pub(super) fn is_script_or_multi(&self) -> bool {
        self.sum.has_scripts || self.name == EXEC
    }

    pub(super) fn scripts(&self) -> impl Iterator<Item = &Script> {
        self.parts()
            .filter_map(|part| if let Action::Run(script) = &part.action { Some(script) } else { None })
    }

    /// Whether its request is an [open](Transaction::is_open) transaction.
    pub(super) fn is_open(&self) -> bool {
        self.locking.as_ref().is_some_and(|locking| locking.is_open)
    }

    pub(super) fn has_ended(&self) -> bool {
        matches!(self.state, State::Ended)
    }

    #[inline]
    pub(super) fn exec(&self) -> Option<&Exec> {
        self.locking.as_ref()?.exec.as_ref()
    }

    #[inline]
    pub(super) fn watched(&self) -> &[(Bytes, Watched)] {
        self.exec().map_or(&[], |exec| &exec.watched)
    }

    /// What its earlier runs have missed, if there were any.
    pub(super) fn undeclared(&self) -> Option<&Undeclared> {
        self.locking.as_ref().filter(|it| it.earlier_runs > 0).map(|it| &it.undeclared)
    }

    /// Whether it needs a request. Scripts without keys don't.
    #[inline]
    pub(super) fn has_keys(&self) -> bool {
        self.parts().any(|part| !part.key.is_empty())
            || self.undeclared().is_some()
            || !self.watched().is_empty()
    }

    /// The values that its request may return, and the bytes that it makes itself.
    pub(super) fn demand(&self) -> (usize, usize) {
        let Sum { bytes, values, made, has_scripts, .. } = self.sum;
        let most = if self.locking.is_some() || has_scripts { MAX_GROWTH_BYTES } else { MAX_VALUE_BYTES };
        // A program has a copy of each command. Small commands are counted generously, so their copies need no more.
        let is_change = || matches!(&self.parts[..], [(_, only)] if only.action.change().is_some());
        let copied = if bytes <= self.parts.len() * SMALL_COMMAND || is_change() { 0 } else { bytes };
        let sources = if has_scripts { self.source_bytes() } else { 0 };
        (values, (made + sources).min(most) + copied)
    }

    /// The size of its scripts. Its program has each of them once, however often it is called.
    fn source_bytes(&self) -> usize {
        let mut counted = BTreeSet::new();
        let sources = self.scripts().map(|script| &script.source);
        sources.filter(|source| counted.insert(source.identity())).map(|source| source.len()).sum()
    }

    /// The program of its commands.
    pub(super) fn program(&self, node: &impl Node) -> Result<Bytes, Error> {
        program::write(self.parts(), self.name == EXEC, node.client_id(), || node.channels())
    }

    /// The operation of its request, and its state meanwhile.
    #[inline]
    pub(super) fn operation(
        &mut self,
        node: &impl Node,
        may_open: bool,
    ) -> Result<(Operation, State), Error> {
        let Sum { writes, has_scripts, .. } = self.sum;
        if self.locking.is_some() {
            let transaction = self.transaction(node)?;
            let transaction = if may_open { transaction.opened() } else { transaction };
            self.locking.get_or_insert_default().is_open = transaction.is_open();
            return Ok((Operation::Transact(Arc::new(transaction)), State::Running));
        }
        if !writes && !has_scripts {
            return Ok((Operation::Get, State::Reading));
        }
        if let [(_, only)] = &self.parts[..]
            && let Some(change) = only.action.change()
        {
            return Ok((Operation::Change(change), State::Changing));
        }
        let program = self.program(node)?;
        // A user who may only read can run a script that turns out to change nothing.
        let denied = if writes {
            has_scripts.then(|| node.check_write(self.key()).err()).flatten()
        } else {
            Some(READ_ONLY)
        };
        Ok(match denied {
            Some(why) => (Operation::Get, State::ReadingFor(Box::new((program, why)))),
            None => (Operation::Run(program), State::Running),
        })
    }

    /// Whether it is just a script that seems to read, and has not missed a key.
    fn is_first_run_of_reader(&self) -> bool {
        let is_reader =
            |part: &Part| matches!(&part.action, Action::Run(script) if script.source.seems_to_read());
        self.undeclared().is_none() && matches!(&self.parts[..], [(_, only)] if is_reader(only))
    }

    /// Its transaction, which runs only if the watched keys are unchanged.
    fn transaction(&self, node: &impl Node) -> Result<Transaction, Error> {
        let unchanged =
            |(key, watched): &(Bytes, Watched)| Some((key.clone(), Item::Require(*watched.get()?)));
        let conditions = self.watched().iter().map(unchanged).collect::<Option<_>>().ok_or(WATCH_FAILED)?;
        let keys = self.parts().flat_map(Part::keys);
        if self.is_first_run_of_reader() {
            // It needs no locks. If the script writes after all, it has missed that key.
            let mut transaction = Transaction::with_program(conditions, self.program(node)?, []);
            transaction.allow(keys.map(|(key, usage)| (key, Usage { writes: false, ..usage })));
            return Ok(transaction);
        }
        let mut transaction = Transaction::with_program(conditions, self.program(node)?, keys);
        if let Some(undeclared) = self.undeclared() {
            transaction.allow(undeclared.iter());
        }
        Ok(transaction)
    }
}
