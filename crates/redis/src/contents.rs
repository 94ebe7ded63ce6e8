//! What keys have while several commands work on them as one change, and the commands whose keys depend on each other.

mod savepoint;

use super::action::{Action, Workspace, keeping_expiry};
use super::number::Random;
use super::pubsub::Message;
use super::pubsub::channels::Channels;
use super::reply::Reply;
use super::structures::{
    Combination, End, Form, Indexed, ListRead, ListWrite, MAX_REPLY_BYTES, Members, Output, Range, Read,
    Shown, Step, StreamRead, Write, all, reply_too_large, tree_work,
};
use super::undeclared::Undeclared;
use crate::error::{Code, Error, Unsupported};
use bytes::Bytes;
use savepoint::Savepoint;
use std::collections::BTreeMap;
use std::sync::Arc;
use thrifty_core::record::database::Database;
use thrifty_core::record::structure::Kind;
use thrifty_core::record::structure::stream::Id;
use thrifty_core::record::wall::Time;
use thrifty_core::record::{Record, Version};
use thrifty_core::request::change::{Change, Edit};
use thrifty_core::transaction::{KEY_BYTES, MAX_GROWTH_BYTES, Program, Usage};
use thrifty_core::tree::{Collection, MAX_WORK_BYTES, Pages, Placement, TreeId, Unstored};

/// The most bytes of structures that wait to be encoded, because each keeps its index. Further ones are encoded after
/// each change.
const MAX_UNENCODED_BYTES: usize = 8 << 20;

const GROWN_TOO_MUCH: Error = Error::fixed(
    Code::Oom,
    "the commands of one change add at most 64 MiB to their values; nothing was done: send fewer at once",
);

const TOO_MANY_PAGES: Error = Error::fixed(
    Code::Err,
    "the commands of one change write at most 128 MiB of pages; nothing was done: change fewer members at once",
)
.because(Unsupported::MuchWork);

/// The most bytes of a tree that `COPY` reads and writes while its keys are locked.
const MAX_COPIED_BYTES: usize = 4 << 20;

fn too_large_to_copy(kind: Kind) -> Error {
    let command = match kind {
        Kind::Hash => "HSCAN",
        Kind::Set => "SSCAN",
        Kind::SortedSet => "ZSCAN",
        Kind::List => "LRANGE",
        Kind::Stream => "XRANGE",
    };
    let message = format!(
        "COPY takes a collection of at most 4 MiB; nothing was done: use RENAME, or copy it in parts with {command}"
    );
    Error::new(Code::Err, message).because(Unsupported::MuchWork)
}

/// The most bytes of the messages of one script.
const MAX_MESSAGES_BYTES: usize = 2 << 20;

const TOO_MANY_MESSAGES: Error =
    Error::fixed(Code::Err, "the messages of a script have at most 2 MiB together: publish fewer at once")
        .because(Unsupported::LargeMessagesOfScript);

const UNEXPECTED_MESSAGE: Error =
    Error::fixed(Code::Err, "a script can publish only if its text or an argument has the word PUBLISH")
        .because(Unsupported::UnnamedPublish);

const UNLOCKED: Error =
    Error::fixed(Code::Err, "an internal error on this node: a command uses a key that is not locked");

/// A command for which the change of one key depends on another key.
#[derive(Clone, PartialEq, Debug)]
pub enum Across {
    /// `MSETNX`.
    SetAllIfAbsent(Vec<(Bytes, Bytes)>),
    Rename {
        from: Bytes,
        to: Bytes,
        replaces: bool,
    },
    Copy {
        from: Bytes,
        to: Bytes,
        replaces: bool,
    },
    /// To another database.
    Move {
        from: Bytes,
        to: Bytes,
    },
    MoveMember {
        from: Bytes,
        to: Bytes,
        member: Bytes,
    },
    StoreRange {
        from: Bytes,
        to: Bytes,
        range: Range,
    },
    Combine(Combination),
    /// Pops from the first of these keys that has a value.
    PopFirst {
        keys: Vec<Bytes>,
        kind: Kind,
        pop: Write,
        shown: Popped,
    },
    /// Has the end of each list.
    MoveElement {
        from: Bytes,
        to: Bytes,
        ends: (End, End),
    },
    /// Reads up to so many entries of each stream, after its id.
    ReadStreams {
        streams: Vec<(Bytes, Id)>,
        count: usize,
    },
    /// The last ids that these streams have given, in one text.
    LastIds(Vec<Bytes>),
}

/// How a reply shows what was popped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Popped {
    Alone,
    /// The key, and then each item.
    AfterKey,
    /// The key, and then one list with the items.
    BesideKey,
}

impl Across {
    /// Its keys, and what it may do with each.
    pub fn keys(&self) -> Vec<(Bytes, Usage)> {
        let target = |key: &Bytes| (key.clone(), Usage { writes: true, needs_value: false });
        let source = |key: &Bytes, writes| (key.clone(), Usage { writes, needs_value: true });
        match self {
            Across::SetAllIfAbsent(pairs) => pairs.iter().map(|(key, _)| target(key)).collect(),
            Across::Rename { from, to, .. } | Across::Move { from, to } => {
                vec![source(from, true), target(to)]
            }
            Across::Copy { from, to, .. } | Across::StoreRange { from, to, .. } => {
                vec![source(from, false), target(to)]
            }
            Across::MoveMember { from, to, .. } | Across::MoveElement { from, to, .. } => {
                vec![source(from, true), source(to, true)]
            }
            Across::ReadStreams { streams, .. } => {
                streams.iter().map(|(key, _)| source(key, false)).collect()
            }
            Across::LastIds(keys) => keys.iter().map(|key| source(key, false)).collect(),
            Across::PopFirst { keys, .. } => keys.iter().map(|key| source(key, true)).collect(),
            Across::Combine(Combination { sources, output, .. }) => {
                let stored = if let Output::Store(key) = output { Some(target(key)) } else { None };
                sources.iter().map(|(key, _)| source(key, false)).chain(stored).collect()
            }
        }
    }

    /// Its [work](Action::work) for one of its keys, which has a tree of this size.
    pub(super) fn tree_work(&self, bytes: usize) -> usize {
        let members = match self {
            Across::SetAllIfAbsent(_)
            | Across::Rename { .. }
            | Across::Move { .. }
            | Across::MoveMember { .. } => Some(1),
            Across::MoveElement { .. } | Across::LastIds(_) => Some(1),
            Across::PopFirst { pop, .. } => return pop.tree_work(bytes),
            Across::ReadStreams { count, .. } => Some(*count).filter(|count| *count != usize::MAX),
            Across::Copy { .. } | Across::StoreRange { .. } | Across::Combine(_) => None,
        };
        tree_work(members, bytes)
    }

    pub(super) fn only_reads(&self) -> bool {
        matches!(self, Across::Combine(it) if !matches!(it.output, Output::Store(_)))
            || matches!(self, Across::ReadStreams { .. } | Across::LastIds(_))
    }
}

/// See the module's documentation.
#[derive(Clone, Default)]
pub struct Contents {
    keys: BTreeMap<Bytes, Content>,
    /// Those among them that all scripts may use.
    undeclared: Arc<Undeclared>,
    /// The keys that scripts have used beyond that. If there are any, nothing of this change counts.
    missed: Undeclared,
    time: Time,
    /// See [`Program::shown_time`].
    shown_time: Time,
    workspace: Workspace,
    /// How many bytes the values have gained.
    growth: isize,
    /// The size of the structures that wait to be encoded.
    unencoded_bytes: usize,
    /// Where scripts may publish; `None` unless the node that has their client expects messages.
    channels: Option<Arc<Channels>>,
    /// What the running script has published, and the size of that.
    messages: (Vec<Message>, usize),
    /// The last command that a script has called in vain, because there is no such command.
    pub(super) lacked: Option<String>,
    savepoint: Option<Box<Savepoint>>,
}

#[derive(Clone)]
struct Content {
    /// `None` if the key has no value.
    record: Option<Record>,
    /// Its structure, if that has changed since it was encoded. The record then has an empty value.
    unencoded: Option<Arc<Indexed>>,
    has_changed: bool,
    /// The tree that the key had before the change.
    first_tree: Option<TreeId>,
}

impl Content {
    fn of(record: Option<Record>) -> Self {
        let mut content = Content { record, unencoded: None, has_changed: false, first_tree: None };
        content.first_tree = content.tree();
        content
    }

    fn tree(&self) -> Option<TreeId> {
        Collection::peek(self.record.as_ref()?).map(|(tree, _)| tree)
    }

    fn unencoded_bytes(&self) -> usize {
        self.unencoded.as_ref().map_or(0, |structure| structure.bytes())
    }

    fn value_bytes(&self) -> usize {
        self.record.as_ref().map_or(0, Record::value_bytes) + self.unencoded_bytes()
    }

    fn unencoded(&self, kind: Kind) -> Option<&Arc<Indexed>> {
        self.unencoded.as_ref().filter(|structure| structure.kind() == kind)
    }
}

/// A key as its client names it.
fn name_of(key: &Bytes) -> Reply {
    Reply::Text(key.slice_ref(Database::of(key).1))
}

impl Contents {
    /// These keys, each with its record if it has a value.
    pub fn new(
        keys: impl IntoIterator<Item = (Bytes, Option<Record>)>,
        time: Time,
        workspace: Workspace,
    ) -> Self {
        let keys = keys.into_iter().map(|(key, record)| (key, Content::of(record)));
        let (undeclared, missed, growth, unencoded_bytes, channels, messages, lacked) = Default::default();
        let keys = keys.collect();
        Contents {
            keys,
            undeclared,
            missed,
            time,
            shown_time: time,
            workspace,
            growth,
            unencoded_bytes,
            channels,
            messages,
            lacked,
            savepoint: None,
        }
    }

    /// The text of a transaction's program, the names of its keys, and their contents. Only these keep the old values,
    /// so each is freed when a command replaces it.
    pub fn of_program(program: Program, workspace: Workspace) -> (Bytes, Vec<Bytes>, Self) {
        let Program { text, keys, undeclared, time, shown_time, seed } = program;
        let names = keys.iter().map(|(key, _)| key.clone()).collect();
        let contents = Contents::new(keys, time, Workspace { random: Random(seed), ..workspace });
        (
            text,
            names,
            Contents { undeclared: Arc::new(undeclared.into_iter().collect()), shown_time, ..contents },
        )
    }

    /// Lets scripts publish on these channels.
    pub(super) fn allow_channels(&mut self, channels: Channels) {
        self.channels = Some(Arc::new(channels));
    }

    /// Keeps a message of a script until that has ended.
    pub(super) fn publish(&mut self, channel: &Bytes, payload: &Bytes) -> Result<(), Error> {
        let message = self.channels.as_ref().ok_or(UNEXPECTED_MESSAGE)?.message(channel, payload)?;
        let (messages, bytes) = &mut self.messages;
        if *bytes + message.bytes() > MAX_MESSAGES_BYTES {
            return Err(TOO_MANY_MESSAGES);
        }
        *bytes += message.bytes();
        messages.push(message);
        Ok(())
    }

    /// The messages of the last script, if that has succeeded.
    pub(super) fn take_messages(&mut self) -> Vec<Message> {
        std::mem::take(&mut self.messages).0
    }

    /// The keys that scripts have used although they were not locked for that.
    pub fn missed(&self) -> &Undeclared {
        &self.missed
    }

    /// The memory that it has gained, beside pages: that of its values, and of the keys that scripts have missed.
    pub fn gained_bytes(&self) -> usize {
        self.growth.max(0).unsigned_abs() + self.missed.bytes() + self.missed.len() * KEY_BYTES
    }

    /// With this, later commands needn't decode the same structures again.
    pub fn into_workspace(self) -> Workspace {
        Workspace { pages: None, ..self.workspace }
    }

    /// The pages of its trees.
    pub fn pages(&mut self) -> Option<&mut Pages> {
        self.workspace.pages.as_deref_mut()
    }

    /// How often the present command or script has lacked a page.
    pub fn misses(&self) -> usize {
        self.workspace.pages.as_ref().map_or(0, |pages| pages.misses())
    }

    /// The collection of a key that has a tree.
    pub fn collection(&self, key: &[u8]) -> Option<Collection> {
        Collection::of_record(self.there(key).ok()??)
    }

    /// The key that had this tree before the change.
    pub fn key_of(&self, tree: TreeId) -> Option<&Bytes> {
        self.keys.iter().find(|(_, content)| content.first_tree == Some(tree)).map(|(key, _)| key)
    }

    /// The first key that has a root.
    pub fn first_root(&self) -> Option<&Bytes> {
        self.keys.iter().find(|(_, content)| content.tree().is_some()).map(|(key, _)| key)
    }

    /// The pages and anchors that have to be stored before its [edits](Contents::edit), if any.
    pub fn unstored(&self) -> Option<Unstored> {
        let changed = self.keys.iter().filter(|(_, content)| content.has_changed);
        // A root gets to another key only by a rename, which also changes its first one.
        let first_keys = changed.clone().filter_map(|(key, content)| Some((content.first_tree?, key)));
        let first_keys = BTreeMap::from_iter(first_keys);
        let roots = changed.filter_map(|(key, content)| {
            let tree = content.tree()?;
            Some(Placement { tree, from: first_keys.get(&tree).copied().cloned(), to: key.clone() })
        });
        let mut roots = roots.peekable();
        roots.peek()?;
        Some(self.workspace.pages.as_ref()?.unstored(roots)).filter(|unstored| !unstored.is_empty())
    }

    /// The source of its random numbers.
    pub(super) fn source(&mut self) -> &mut Random {
        &mut self.workspace.random
    }

    pub fn has(&self, key: &[u8]) -> bool {
        self.keys.contains_key(key)
    }

    /// The memory that an action needs while it runs, beside its pages and its reply.
    pub fn scratch_bytes(&self, action: &Action) -> usize {
        let Action::Across(across) = action else { return 0 };
        let Across::Combine(combination) = &**across else { return 0 };
        combination.scratch_bytes(|key| self.collection(key).map_or(0, |tree| tree.len()))
    }

    /// The [work](Action::work) of an action.
    pub fn work(&self, key: &[u8], action: &Action) -> usize {
        let of_key = |key: &[u8]| {
            let content = self.keys.get(key);
            let of_tree = action.tree_work(content.and_then(|content| content.record.as_ref()));
            of_tree.unwrap_or_else(|| action.work(content.map_or(0, Content::value_bytes)))
        };
        match action {
            Action::Across(across) => {
                across.keys().iter().map(|(key, _)| of_key(key)).fold(0, usize::saturating_add)
            }
            _ => of_key(key),
        }
    }

    /// The work that is left for all [edits](Contents::edit).
    pub fn unencoded_bytes(&self) -> usize {
        self.unencoded_bytes
    }

    /// Fails if the values have grown by more than [`MAX_GROWTH_BYTES`]. The whole change must fail then.
    pub fn check_growth(&self) -> Result<(), Error> {
        if self.workspace.pages.as_ref().is_some_and(|pages| pages.made_bytes() > MAX_WORK_BYTES) {
            return Err(TOO_MANY_PAGES);
        }
        if self.growth > MAX_GROWTH_BYTES as isize { Err(GROWN_TOO_MUCH) } else { Ok(()) }
    }

    /// The time that scripts see.
    pub fn shown_time(&self) -> Time {
        self.shown_time
    }

    /// Random numbers for one script.
    pub fn random(&mut self) -> Random {
        self.workspace.random.split()
    }

    /// Carries out an action other than a script. If it fails, nothing changes.
    pub fn act(&mut self, key: &[u8], action: &Action) -> Result<Reply, Error> {
        self.check_growth()?;
        match action {
            Action::Across(across) => self.across(across),
            Action::Write(kind, write) => self.write(key, *kind, write),
            _ => {
                let (reply, edit) = self.judge(key, action)?;
                self.apply(key, edit).map(|()| reply)
            }
        }
    }

    /// The structure that a key has.
    fn form(&mut self, key: &[u8], kind: Kind) -> Result<Form, Error> {
        let content = self.keys.get(key).ok_or(UNLOCKED)?;
        match content.unencoded(kind) {
            Some(structure) => Ok(Form::Flat(structure.clone())),
            None => self.workspace.indexes.of(kind, content.record.as_ref()),
        }
    }

    fn write(&mut self, key: &[u8], kind: Kind, write: &Write) -> Result<Reply, Error> {
        let (reply, step) = self.plan(key, kind, write)?;
        self.commit(key, step);
        Ok(reply)
    }

    /// Makes two writes to different keys, or none.
    fn write_both(&mut self, kind: Kind, writes: [(&Bytes, Write); 2]) -> Result<(), Error> {
        let [one, other] = writes.each_ref().map(|(key, write)| self.plan(key, kind, write));
        for ((key, _), (_, step)) in writes.iter().zip([one?, other?]) {
            self.commit(key, step);
        }
        Ok(())
    }

    /// The reply to a write, and what it does to the key's structure, if anything. This changes no key and no page.
    fn plan(
        &mut self,
        key: &[u8],
        kind: Kind,
        write: &Write,
    ) -> Result<(Reply, Option<(Form, Step)>), Error> {
        let form = self.form(key, kind)?;
        let (reply, changes) = write.plan(
            &mut form.members(&mut self.workspace.pages)?,
            &mut self.workspace.random,
            self.time.clock_ms(),
        )?;
        let Some(changes) = changes else { return Ok((reply, None)) };
        let step = form.step(changes, &mut self.workspace)?;
        Ok((reply, Some((form, step))))
    }

    fn commit(&mut self, key: &[u8], step: Option<(Form, Step)>) {
        let Some((form, step)) = step else { return };
        let expires_at_ms = self.keys.get(key).and_then(|content| content.record.as_ref()?.expires_at_ms);
        // The key drops its reference, so that the step needs no copy.
        self.replace(key, None, None);
        let form = form.after(step, &mut self.workspace);
        self.store(key, form, expires_at_ms);
    }

    /// Gives a key a structure. One without members deletes it.
    fn store(&mut self, key: &[u8], form: Form, expires_at_ms: Option<u64>) {
        let record = |content_type: &str, value| {
            Some(Record {
                content_type: content_type.into(),
                expires_at_ms,
                ..Record::value(Version::ABSENT, value)
            })
        };
        match form {
            Form::Flat(flat) if flat.len() == 0 => self.replace(key, None, None),
            Form::Flat(flat) => {
                self.replace(key, record(flat.kind().content_type(), Bytes::new()), Some(flat))
            }
            Form::Tree(tree) => {
                self.replace(key, record(tree.kind().tree_type(), tree.value().clone()), None);
                self.workspace.indexes.keep_tree(tree);
            }
        }
        if self.unencoded_bytes > MAX_UNENCODED_BYTES {
            self.encode(key);
        }
    }

    /// Gives the record of a key its value, if that waits to be encoded.
    fn encode(&mut self, key: &[u8]) {
        let Some(Content { record: Some(record), unencoded, .. }) = self.keys.get_mut(key) else { return };
        let Some(mut structure) = unencoded.take() else { return };
        record.value = Some(Arc::make_mut(&mut structure).encode());
        self.unencoded_bytes -= structure.bytes();
        self.workspace.indexes.keep(structure);
    }

    fn judge(&mut self, key: &[u8], action: &Action) -> Result<(Reply, Option<Edit>), Error> {
        let content = self.keys.get(key).ok_or(UNLOCKED)?;
        if let Action::Read(kind, read) = action
            && let Some(structure) = content.unencoded(*kind)
        {
            return Ok((read.reply(&mut Members::Flat(structure), &mut self.workspace.random)?, None));
        }
        action.judge(content.record.as_ref(), self.time, &mut self.workspace)
    }

    fn apply(&mut self, key: &[u8], edit: Option<Edit>) -> Result<(), Error> {
        if let Some(edit) = edit {
            let next = Change { condition: None, edit }.apply(self.there(key)?, Version::ABSENT, self.time);
            let next = next
                .map_err(|why| Error::new(Code::Err, format!("an internal error on this node: {why:?}")))?;
            self.set(key, next.visible(self.time.now_ms).is_some().then_some(next));
        }
        Ok(())
    }

    fn across(&mut self, across: &Across) -> Result<Reply, Error> {
        for (key, _) in across.keys() {
            self.there(&key)?;
            // These edit the indexes. All other commands need the encoded values.
            if !matches!(
                across,
                Across::MoveMember { .. } | Across::MoveElement { .. } | Across::PopFirst { .. }
            ) {
                self.encode(&key);
            }
        }
        let as_number = |is_done: bool| Reply::Integer(is_done.into());
        match across {
            Across::SetAllIfAbsent(pairs) => {
                let are_absent = pairs.iter().all(|(key, _)| self.there(key) == Ok(None));
                for (key, value) in pairs.iter().filter(|_| are_absent) {
                    self.set(key, Some(Record::value(Version::ABSENT, value.clone())));
                }
                Ok(as_number(are_absent))
            }
            Across::Rename { from, .. } if self.there(from)?.is_none() => {
                Err(Error::fixed(Code::Err, "no such key"))
            }
            Across::Rename { from, to, replaces: true } => self.rename(from, to, true).map(|_| Reply::OK),
            Across::Move { from, to } | Across::Copy { from, to, .. } if from == to => {
                Err(Error::fixed(Code::Err, "source and destination objects are the same"))
            }
            Across::Rename { from, to, .. } | Across::Move { from, to } => {
                self.rename(from, to, false).map(as_number)
            }
            Across::Copy { from, to, replaces } => self.copy(from, to, *replaces).map(as_number),
            Across::MoveMember { from, to, member } => self.move_member(from, to, member),
            Across::StoreRange { from, to, range } => {
                let source = self.form(from, Kind::SortedSet)?;
                let chosen = range.select(&mut source.members(&mut self.workspace.pages)?)?;
                let (count, form) = (chosen.len(), Form::of(Kind::SortedSet, chosen, &mut self.workspace)?);
                self.store(to, form, None);
                Ok(Reply::count(count))
            }
            Across::Combine(combination) => {
                let sources = combination.sources.iter().map(|(key, _)| self.keys.get(key)?.record.as_ref());
                let (reply, form) = combination.judge(&sources.collect::<Vec<_>>(), &mut self.workspace)?;
                if let (Output::Store(key), Some(form)) = (&combination.output, form) {
                    self.store(key, form, None);
                }
                Ok(reply)
            }
            Across::PopFirst { keys, kind, pop, shown } => self.pop_first(keys, *kind, pop, *shown),
            Across::MoveElement { from, to, ends } => self.move_element(from, to, *ends),
            Across::ReadStreams { streams, count } => self.read_streams(streams, *count),
            Across::LastIds(keys) => {
                let last_id = |key: &Bytes| self.read(key, Kind::Stream, Read::Stream(StreamRead::LastId));
                let replies: Vec<Reply> = all(keys.iter().map(last_id))?;
                let mut ids = Vec::new();
                for reply in replies {
                    if let Reply::Text(id) = reply {
                        ids.push(id);
                    }
                }
                Ok(Reply::Text(ids.join(&b' ').into()))
            }
        }
    }

    fn read(&mut self, key: &[u8], kind: Kind, read: Read) -> Result<Reply, Error> {
        self.judge(key, &Action::Read(kind, Box::new(read))).map(|(reply, _)| reply)
    }

    fn pop_first(&mut self, keys: &[Bytes], kind: Kind, pop: &Write, shown: Popped) -> Result<Reply, Error> {
        for key in keys {
            let popped = match self.write(key, kind, pop)? {
                reply if shown == Popped::Alone => return Ok(reply),
                Reply::Pairs(pairs) => {
                    pairs.into_iter().map(|(name, score)| Reply::List(vec![name, score])).collect()
                }
                Reply::List(items) => items,
                _ => continue,
            };
            if !popped.is_empty() {
                let items = if shown == Popped::AfterKey { popped } else { vec![Reply::List(popped)] };
                return Ok(Reply::List([name_of(key)].into_iter().chain(items).collect()));
            }
        }
        Ok(Reply::NullList)
    }

    fn move_element(&mut self, from: &Bytes, to: &Bytes, ends: (End, End)) -> Result<Reply, Error> {
        if from == to {
            return self.write(from, Kind::List, &Write::List(ListWrite::Rotate(ends.0, ends.1)));
        }
        let outermost = ListRead::Element(if ends.0 == End::Left { 0 } else { -1 });
        let reply = self.read(from, Kind::List, Read::List(outermost))?;
        if let Reply::Text(element) = &reply {
            let push = ListWrite::Push { to: ends.1, elements: vec![element.clone()], creates: true };
            self.write_both(
                Kind::List,
                [(to, Write::List(push)), (from, Write::List(ListWrite::Pop(ends.0, None)))],
            )?;
        }
        Ok(reply)
    }

    fn read_streams(&mut self, streams: &[(Bytes, Id)], count: usize) -> Result<Reply, Error> {
        let mut bytes = 0;
        let read = |(key, after): &(Bytes, Id)| {
            if bytes > MAX_REPLY_BYTES {
                return Err(reply_too_large(Kind::Stream));
            }
            let ids = after.0.checked_add(1).map_or(Id::MAX..=Id::default(), |first| Id(first)..=Id::MAX);
            let read = Read::Stream(StreamRead::Range { ids, is_reversed: false, count });
            let entries = self.read(key, Kind::Stream, read);
            bytes = match &entries {
                Ok(entries) => bytes + entries.bytes(),
                Err(why) if why.is_limit() => usize::MAX,
                Err(_) => bytes,
            };
            Ok((name_of(key), entries?))
        };
        let mut found: Vec<(Reply, Reply)> = all(streams.iter().map(read))?;
        if bytes > MAX_REPLY_BYTES {
            return Err(reply_too_large(Kind::Stream));
        }
        found.retain(|(_, entries)| *entries != Reply::List(Vec::new()));
        Ok(if found.is_empty() { Reply::NullList } else { Reply::Named(found) })
    }

    /// The record that a copy or a rename gives its target; `None` if it does nothing.
    fn source_of(&mut self, from: &[u8], to: &[u8], replaces: bool) -> Result<Option<Record>, Error> {
        // This fails for a lost value.
        self.judge(from, &Action::GetIfString)?;
        let is_free = replaces || self.there(to)?.is_none();
        Ok(self.there(from)?.filter(|_| from != to && is_free).cloned())
    }

    /// Returns whether the value was copied. Two trees never share pages.
    fn copy(&mut self, from: &[u8], to: &[u8], replaces: bool) -> Result<bool, Error> {
        let Some(source) = self.source_of(from, to, replaces)? else { return Ok(false) };
        match Kind::of_tree(&source.content_type) {
            Some(kind) => {
                let form = self.form(from, kind)?;
                if form.bytes() > MAX_COPIED_BYTES {
                    return Err(too_large_to_copy(kind));
                }
                let members = form.members(&mut self.workspace.pages)?.all()?;
                let copy = Form::of(kind, members, &mut self.workspace)?;
                self.store(to, copy, source.expires_at_ms);
            }
            None => self.set(to, Some(source)),
        }
        Ok(true)
    }

    fn rename(&mut self, from: &[u8], to: &[u8], replaces: bool) -> Result<bool, Error> {
        let Some(source) = self.source_of(from, to, replaces)? else { return Ok(false) };
        self.set(to, Some(source));
        self.set(from, None);
        Ok(true)
    }

    fn move_member(&mut self, from: &Bytes, to: &Bytes, member: &Bytes) -> Result<Reply, Error> {
        let has_it = Action::Read(Kind::Set, Box::new(Read::One(member.clone(), Shown::Presence)));
        let (reply, _) = self.judge(from, &has_it)?;
        if self.there(from)?.is_some() {
            self.judge(to, &has_it)?;
        }
        if reply == Reply::Integer(1) && from != to {
            let add =
                Write::Put { entries: vec![(member.clone(), Bytes::new())], replaces: false, says_ok: false };
            self.write_both(Kind::Set, [(to, add), (from, Write::Remove(vec![member.clone()]))])?;
        }
        Ok(reply)
    }

    fn there(&self, key: &[u8]) -> Result<Option<&Record>, Error> {
        Ok(self.keys.get(key).ok_or(UNLOCKED)?.record.as_ref())
    }

    fn set(&mut self, key: &[u8], record: Option<Record>) {
        // Of the commands that leave a structure unencoded, only a new expiry keeps the type of the value.
        let kind = record.as_ref().and_then(|record| Kind::of(&record.content_type));
        let unencoded = kind.and_then(|kind| self.keys.get(key)?.unencoded(kind).cloned());
        self.replace(key, record, unencoded);
    }

    fn replace(&mut self, key: &[u8], record: Option<Record>, unencoded: Option<Arc<Indexed>>) {
        if let Some(content) = self.keys.get_mut(key) {
            let first_tree = content.first_tree;
            let old =
                std::mem::replace(content, Content { record, unencoded, has_changed: true, first_tree });
            self.growth += content.value_bytes() as isize - old.value_bytes() as isize;
            self.unencoded_bytes = self.unencoded_bytes + content.unencoded_bytes() - old.unencoded_bytes();
        }
    }

    /// The change of a key that has the same result, if there was any.
    pub fn edit(&mut self, key: &[u8]) -> Option<Edit> {
        self.encode(key);
        let record = self.keys.get(key).filter(|content| content.has_changed)?.record.clone();
        let ttl = keeping_expiry(record.as_ref(), self.time);
        Some(match record {
            Some(Record { value: Some(value), content_type, .. }) => Edit::Put { value, content_type, ttl },
            _ => Edit::Delete,
        })
    }

    #[cfg(any(test, feature = "testing"))]
    pub fn value(&mut self, key: &str) -> Option<Bytes> {
        self.encode(key.as_bytes());
        self.there(key.as_bytes()).ok()??.value.clone()
    }
}
