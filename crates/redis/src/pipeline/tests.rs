//! Compares pipelines, whose requests run and end in any order, with their commands one at a time.

mod batching;
mod memory;
mod messages;
mod order;
mod requests;
mod reruns;

use super::limits::{FIRST_VALUES, VALUES_AT_ONCE};
use super::*;
use crate::action::{WRONG_TYPE, Workspace};
use crate::commands::Spec;
use crate::contents::Contents;
use crate::error::Code;
use crate::program::{Ended, Running, of_transaction};
use crate::reply::encode_command;
use crate::script::Script;
use bytes::BytesMut;
use proptest::prelude::*;
use std::collections::BTreeMap;
use thrifty_core::coordinator::{Operation, Reply as Stored};
use thrifty_core::record::Version as RecordVersion;
use thrifty_core::record::database::Database;
use thrifty_core::request::change::{Change, Edit, Unmet};
use thrifty_core::transaction::{Item, Program, Transaction};

const KEYS: [&str; 4] = ["a", "b", "c", "d"];
const NOW: Time = Time::new(1, 1);
const COMMAND_BYTES: usize = 1 << 10;

/// A user who may not write.
const READER: &str = "reader";

fn words(text: &str) -> Vec<Bytes> {
    text.split(' ').map(|word| Bytes::from(word.to_owned())).collect()
}

/// What a client sends.
#[derive(Clone, Debug)]
enum Sent {
    Command(String),
    /// Its source has commands, with `;` between them. It may claim wrongly that it declares its keys. It
    /// [seems to read](Source::seems_to_read) unless it begins with "call".
    Script {
        source: String,
        keys: Vec<&'static str>,
        declares: bool,
    },
    Ping,
    /// Its message is this number.
    Publish(u8),
    /// Returns all keys with their values.
    List,
    LogIn(&'static str),
    Watch(&'static str),
    Multi(Vec<Sent>),
}

impl Sent {
    fn task(&self) -> Task<()> {
        let command = match self {
            Sent::Command(text) => {
                let (words, mut text) = (words(text), BytesMut::new());
                encode_command(&[], &words, &mut text);
                Spec::named(&words[0]).unwrap().command(Database::default(), &words[1..], text.freeze())
            }
            Sent::Script { source, keys, declares } => {
                let arguments = words(format!("{} {}", keys.len(), keys.join(" ")).trim_end());
                Script::command(source.clone().into(), Database::default(), &arguments, false, *declares)
            }
            Sent::List => return Task::List(()),
            Sent::Publish(number) => {
                return Task::Publish(Message { channel: "news".into(), payload: vec![*number].into() });
            }
            _ => return Task::Done(Reply::OK),
        };
        Task::Command(command.unwrap())
    }

    fn may_be_overtaken(&self) -> bool {
        match self {
            Sent::Multi(all) => all.iter().any(Sent::may_be_overtaken),
            other => matches!(other, Sent::Script { declares: true, .. }),
        }
    }
}

/// The keys of a ring.
#[derive(Default)]
struct Store {
    records: BTreeMap<Bytes, Record>,
    last_stamp: u64,
}

impl Store {
    fn change(&mut self, key: &Bytes, change: &Change) -> Result<Record, Unmet> {
        self.last_stamp += 1;
        let record =
            change.apply(self.records.get(key), RecordVersion { hlc: self.last_stamp, node: 1 }, NOW)?;
        self.records.insert(key.clone(), record.clone());
        self.records.retain(|_, record| record.value.is_some());
        Ok(record)
    }

    fn contents(&self, keys: &[Bytes]) -> Contents {
        let records = keys.iter().map(|key| (key.clone(), self.records.get(key).cloned()));
        Contents::new(records, NOW, Workspace::default())
    }

    fn commit(&mut self, keys: &[Bytes], mut contents: Contents) {
        for (key, edit) in keys.iter().filter_map(|key| Some((key, contents.edit(key)?))) {
            self.change(key, &Change { condition: None, edit }).unwrap();
        }
    }

    fn holds(&self, key: &Bytes, condition: thrifty_core::request::change::Condition) -> bool {
        Change { condition: Some(condition), edit: Edit::Nothing }
            .unmet(self.records.get(key), NOW.now_ms)
            .is_none()
    }

    fn list(&self) -> Reply {
        Reply::text(format!("{:?}", Vec::from_iter(self.records.iter().map(|(key, it)| (key, &it.value)))))
    }

    fn run_program(&mut self, program: &[u8], keys: &[Bytes]) -> Bytes {
        let (output, contents) = run(program, self.contents(keys));
        contents
            .into_iter()
            .filter(|it| it.missed().is_empty())
            .for_each(|contents| self.commit(keys, contents));
        output
    }

    /// Does what an orchestrator does with the program of a transaction. Returns its output, and whether it had
    /// undeclared keys.
    fn run_transaction(&mut self, mut transaction: Transaction) -> (Bytes, bool) {
        let keys = transaction.keys().iter();
        let program = Program {
            text: transaction.program().unwrap().clone(),
            keys: keys.clone().map(|it| (it.key.clone(), self.records.get(&it.key).cloned())).collect(),
            undeclared: keys.filter_map(|it| Some((it.key.clone(), it.undeclared?))).collect(),
            time: NOW,
            shown_time: NOW,
            seed: 0,
        };
        let (text, keys, contents) = Contents::of_program(program, Workspace::default());
        let (ran, _) = of_transaction(run(&text, contents), &keys);
        if ran.missed.is_empty() {
            for (key, edit) in keys.iter().zip(ran.edits).filter_map(|(key, edit)| Some((key, edit?))) {
                self.change(key, &Change { condition: None, edit }).unwrap();
            }
        } else if transaction.is_open() && transaction.allow(ran.missed) {
            return self.run_transaction(transaction);
        }
        (ran.output, transaction.keys().iter().any(|key| key.undeclared.is_some()))
    }

    /// Does what a coordinator does.
    fn carry_out(&mut self, request: &Request) -> Outcome {
        let (key, keys) = (&request.key, Vec::from_iter(request.keys().map(|(key, ..)| key.clone())));
        let done = Stored::new(request.kind(), RecordVersion::ABSENT, Consistency::Quorum, 1);
        Outcome::Done(Box::new(match &request.operation {
            Operation::Get => match self.records.get(key) {
                Some(record) => Stored::of_value(record.clone(), 1),
                None => return Outcome::NotFound,
            },
            Operation::Change(change) => match self.change(key, change) {
                Ok(record) => {
                    Stored { sum: thrifty_core::request::change::number(&record).unwrap_or(0), ..done }
                }
                Err(Unmet::Condition) => return Outcome::Unmet,
                Err(Unmet::Structure) => return Outcome::Failed(WRONG_TYPE),
                Err(_) => return Outcome::Impossible(Error::fixed(Code::Err, "no number")),
            },
            Operation::Run(program) => Stored { value: self.run_program(program, &keys), ..done },
            Operation::Transact(transaction) => {
                let holds = |(at, item): &(usize, Item)| matches!(item, Item::Require(it) if self.holds(&keys[*at], *it));
                if !transaction.items().iter().all(holds) {
                    return Outcome::Unmet;
                }
                let (value, has_undeclared) = self.run_transaction(Transaction::clone(transaction));
                Stored { value, has_undeclared, ..done }
            }
            other => panic!("{other:?}"),
        }))
    }

    /// Carries out one command by itself, without a pipeline.
    fn reply(&mut self, sent: &Sent) -> Reply {
        let keys = KEYS.map(Bytes::from);
        match sent.task() {
            Task::Done(reply) => reply,
            Task::List(()) | Task::ListFirst(()) => self.list(),
            Task::Publish(message) => Reply::Integer(message.payload[0].into()),
            Task::Command(command) => {
                let mut contents = self.contents(&keys);
                let replies = Vec::from_iter(command.parts().map(|part| (act(part, &mut contents), false)));
                self.commit(&keys, contents);
                command.reply.gather(replies.into_iter())
            }
        }
    }
}

fn run(program: &[u8], contents: Contents) -> Ended {
    let mut running = Running::new(program, contents);
    while let Some(part) = running.next_part().unwrap() {
        let reply = act(&part, &mut running.contents);
        running.reply(part, Ok(reply)).unwrap();
    }
    running.end()
}

fn act(part: &Part, contents: &mut Contents) -> Reply {
    let Action::Run(script) = &part.action else {
        return contents.act(&part.key, &part.action).unwrap_or_else(Reply::Error);
    };
    let commands = str::from_utf8(&script.source).unwrap().trim_start_matches("call ").split(';');
    contents.save(&script.keys);
    let replies = commands.map(|it| script.call(contents, &words(it)).unwrap_or_else(Reply::Error)).collect();
    contents.keep();
    Reply::List(replies)
}

/// What the node does for a pipeline, and has not told it yet.
enum Work {
    Request(u64, Request),
    Ended(u64, Outcome),
    Program(u64, LocalProgram),
    Replies(u64, Vec<Reply>),
    Listing,
    Published(u64, u64),
}

#[derive(Default)]
struct Simulated {
    now: Moment,
    store: Store,
    work: Vec<Work>,
    user: &'static str,
    lacks_memory: bool,
    /// The most bytes of the pipeline.
    memory: Option<usize>,
    is_full: bool,
    credits: Credits,
    loan: Loan,
    borrowed: usize,
    /// Each with what the keys had when it was sent.
    messages: Vec<(Message, BTreeMap<Bytes, Record>)>,
}

impl Simulated {
    /// Lets other clients borrow until no credit is left.
    fn lend_all_credits(&mut self) -> Vec<Loan> {
        let borrow = |client| {
            let mut loan = Loan::default();
            (self.credits.resize(&mut loan, client, REQUESTS_AT_ONCE) > 0).then_some(loan)
        };
        (1..).map_while(borrow).collect()
    }
}

impl Node for Simulated {
    type Listing = ();
    type User = &'static str;

    fn now(&self) -> Moment {
        self.now
    }

    fn client_id(&self) -> u64 {
        1
    }

    fn reserve(&self, bytes: usize) -> Result<(), Error> {
        if self.lacks_memory || self.memory.is_some_and(|most| bytes > most) {
            Err(Error::fixed(Code::Oom, "no memory"))
        } else {
            Ok(())
        }
    }

    fn borrow_credits(&mut self, wanted: usize) -> usize {
        self.borrowed = self.credits.resize(&mut self.loan, 0, wanted);
        self.borrowed
    }

    fn has_room_for_listing(&self) -> bool {
        !self.lacks_memory
    }

    fn check_write(&self, _: &[u8]) -> Result<(), Error> {
        if self.user == READER { Err(Error::fixed(Code::NoPerm, "it may only read")) } else { Ok(()) }
    }

    fn channels(&self) -> Channels {
        Channels::all()
    }

    fn is_any_full(&self) -> bool {
        self.is_full
    }

    fn log_in(&mut self, user: &'static str) {
        assert!(
            self.work.iter().all(|it| matches!(it, Work::Published(..))),
            "a login waits for all earlier requests"
        );
        assert_eq!(self.borrowed, 0, "credits belong to the user who has borrowed them");
        self.user = user;
    }

    fn script_has_run(&self, _: &Source, _: bool) {}

    fn script_has_lacked(&self, _: &str) {}

    fn submit(&mut self, number: u64, request: Request, name: &'static str, _: usize) {
        assert!(name == self.user || name == "exec", "each command has the name of its user");
        assert_eq!(request.token, Token::of(&request.key));
        self.work.push(Work::Request(number, request));
    }

    fn run(&mut self, number: u64, program: LocalProgram) {
        self.work.push(Work::Program(number, program));
    }

    fn make_replies(
        &mut self,
        number: u64,
        _: Bytes,
        mut replies: Replies,
        commands: Vec<(Action, Version)>,
        _: usize,
    ) {
        self.work
            .push(Work::Replies(number, commands.iter().map(|(action, _)| replies.next(action)).collect()));
    }

    fn list(&mut self, (): (), _: Version) {
        self.work.push(Work::Listing);
    }

    fn publish(&mut self, slot: u64, messages: Vec<Message>) {
        self.work.push(Work::Published(slot, messages[0].payload[0].into()));
        self.messages.extend(messages.into_iter().map(|it| (it, self.store.records.clone())));
    }
}

struct Connection {
    pipeline: Pipeline<Simulated>,
    user: &'static str,
    watched: Vec<(Bytes, Watched)>,
    replies: VecDeque<Reply>,
}

impl Connection {
    fn new() -> Self {
        let pipeline = Pipeline::new(Simulated::default(), 1);
        Connection { pipeline, user: "", watched: Vec::new(), replies: VecDeque::new() }
    }

    fn read(&mut self, all: impl IntoIterator<Item = Sent>) {
        for sent in all {
            let mut task = sent.task();
            match sent {
                Sent::Multi(all) => {
                    let tasks = all.iter().map(|sent| (sent.task(), COMMAND_BYTES)).collect();
                    self.pipeline.add_all(tasks, std::mem::take(&mut self.watched), Version::Two);
                    continue;
                }
                Sent::Watch(key) => {
                    let (command, watched) = Command::watch(Database::default(), &[key.into()]).unwrap();
                    self.watched.extend(watched);
                    task = Task::Command(command);
                }
                Sent::LogIn(user) => {
                    self.user = user;
                    self.pipeline.log_in(user);
                }
                _ => {}
            }
            self.pipeline.add(task, self.user, COMMAND_BYTES, Version::Two);
        }
        self.pipeline.end_read();
    }

    fn begin(&mut self, lacks_memory: bool) {
        self.pipeline.node.lacks_memory = lacks_memory;
        self.pipeline.begin(self.pipeline.is_running());
        self.pipeline.node.lacks_memory = false;
        self.pipeline.deliver(|reply, _| self.replies.push_back(reply.clone()));
    }

    /// Takes a step of some work. Like the coordinator, it keeps the order of the requests for one key.
    fn work(&mut self, choice: usize) {
        let Simulated { store, work, .. } = &mut self.pipeline.node;
        let keys = |work: &Work| match work {
            Work::Request(_, request) => Vec::from_iter(request.keys().map(|(key, ..)| key.clone())),
            _ => Vec::new(),
        };
        let is_free =
            |at: &usize| !work[..*at].iter().flat_map(keys).any(|key| keys(&work[*at]).contains(&key));
        let free = Vec::from_iter((0..work.len()).filter(is_free));
        match work.remove(free[choice % free.len()]) {
            Work::Request(number, request) => work.push(Work::Ended(number, store.carry_out(&request))),
            Work::Ended(number, outcome) => self.pipeline.ended(number, outcome),
            Work::Program(number, program) => {
                let output = store.run_program(&program.text, &[]);
                self.pipeline.ran(number, output);
            }
            Work::Replies(number, replies) => self.pipeline.made(number, replies),
            Work::Published(slot, count) => self.pipeline.published(slot, Ok(count)),
            Work::Listing => {
                let reply = store.list();
                self.pipeline.listed(reply);
            }
        }
    }

    fn requests(&self) -> usize {
        self.pipeline.node.work.len()
    }
}

fn command() -> impl Strategy<Value = String> {
    let templates = prop::sample::select(
        &[
            "GET x",
            "GET x",
            "SET x v",
            "SET x v NX",
            "SET x v GET",
            "INCR x",
            "APPEND x v",
            "DEL x",
            "HSET x f v",
            "HGETALL x",
            "SETRANGE x 3000 v",
            "MGET x y",
            "MSET x v y 1",
            "DEL x y",
            "RENAME x y",
            "EXISTS x y",
        ][..],
    );
    let key = || prop::sample::select(&KEYS[..]);
    (templates, key(), key(), 1..100_u8)
        .prop_map(|(it, x, y, value)| it.replace('x', x).replace('y', y).replace('v', &value.to_string()))
}

fn sent() -> impl Strategy<Value = Sent> {
    let script =
        (prop::collection::vec(command(), 1..3), prop::sample::subsequence(&KEYS[..], 0..3), any::<bool>())
            .prop_map(|(commands, keys, declares)| Sent::Script {
                source: format!(
                    "{}{}",
                    if commands[0].contains('a') { "" } else { "call " },
                    commands.join(";")
                ),
                keys,
                declares,
            });
    let queued =
        prop_oneof![8 => command().prop_map(Sent::Command), 2 => script, 1 => Just(Sent::Ping), 1 => any::<u8>().prop_map(Sent::Publish)].boxed();
    prop_oneof![
        20 => queued.clone(),
        3 => prop::collection::vec(queued, 0..4).prop_map(Sent::Multi),
        2 => prop::sample::select(&KEYS[..]).prop_map(Sent::Watch),
        1 => prop::sample::select(&["first", "second"][..]).prop_map(Sent::LogIn),
        1 => Just(Sent::List),
    ]
}

/// Checks the replies against those of the same commands one at a time. Returns what the keys have then.
fn check_replies(all: &[Sent], mut replies: VecDeque<Reply>) -> Reply {
    let (mut store, mut watched) = (Store::default(), Vec::new());
    for sent in all {
        let count = if let Reply::ListOf(items) = replies[0] { 1 + items } else { 1 };
        let got = Vec::from_iter(replies.drain(..count));
        let version = |store: &Store, key: &str| store.records.get(key.as_bytes()).map(|it| it.version);
        let has_changed = matches!(sent, Sent::Multi(_))
            && std::mem::take(&mut watched).into_iter().any(|(key, seen)| version(&store, key) != seen);
        let was_overtaken =
            got.iter().any(|it| matches!(it, Reply::Error(why) if why.code() == Code::TryAgain));
        let expected = match sent {
            // It has done nothing.
            _ if was_overtaken && sent.may_be_overtaken() => continue,
            Sent::Multi(_) if has_changed => vec![Reply::NullList],
            Sent::Multi(all) => {
                let mut replies = Vec::from_iter(all.iter().map(|it| store.reply(it)));
                let is_for_keys = |(sent, _): &(&Sent, &Reply)| matches!(sent.task(), Task::Command(_));
                let of_keys =
                    Vec::from_iter(all.iter().zip(&replies).filter(is_for_keys).map(|(_, it)| it.clone()));
                // If nothing was done, nothing is sent, and a `PUBLISH` gets one of the errors.
                for at in (0..all.len()).filter(|at| matches!(all[*at], Sent::Publish(_))) {
                    if of_keys.iter().all(|it| matches!(it, Reply::Error(_)))
                        && of_keys.contains(&got[1 + at])
                    {
                        replies[at] = got[1 + at].clone();
                    }
                }
                [vec![Reply::ListOf(all.len())], replies].concat()
            }
            Sent::Watch(key) => {
                watched.push((*key, version(&store, key)));
                vec![Reply::OK]
            }
            other => vec![store.reply(other)],
        };
        assert_eq!(got, expected, "{sent:?}");
    }
    assert_eq!(replies, []);
    store.list()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4_000))]

    #[test]
    #[ignore = "gate"]
    fn a_pipeline_has_the_effect_of_its_commands_one_at_a_time(
        all in prop::collection::vec(sent(), 0..40),
        choices in prop::collection::vec((0..24_usize, any::<usize>(), any::<bool>()), 1..50),
        is_full in any::<bool>(),
        is_crowded in any::<bool>(),
    ) {
        let (mut connection, mut unread) = (Connection::new(), VecDeque::from(all.clone()));
        connection.pipeline.node.is_full = is_full;
        let _others = is_crowded.then(|| connection.pipeline.node.lend_all_credits());
        for &(commands, choice, lacks_memory) in choices.iter().cycle() {
            let may_read = !unread.is_empty() && !connection.pipeline.is_behind();
            match connection.pipeline.is_running() {
                true if !may_read || commands > 8 => connection.work(choice),
                _ if may_read => connection.read(unread.drain(..unread.len().min(1 + commands))),
                _ => break,
            }
            connection.begin(lacks_memory);
        }
        assert_eq!((unread.len(), connection.pipeline.bytes(), connection.pipeline.limits.borrowed), (0, 0, 0));
        assert!(connection.pipeline.outbox.is_empty());
        assert_eq!(connection.pipeline.node.store.list(), check_replies(&all, connection.replies));
    }
}

fn commands(template: &str, count: usize) -> impl Iterator<Item = Sent> {
    (0..count).map(move |at| Sent::Command(template.replace('#', &at.to_string())))
}

/// Which of these reads get their values from a connection with 32 MiB, if later requests always end first.
fn served(sizes: &[usize], reads: impl Iterator<Item = Sent>) -> Vec<bool> {
    let mut connection = Connection::new();
    let value = |size| Record::value(RecordVersion { hlc: 1, node: 1 }, vec![0; size]);
    let records = sizes.iter().enumerate().map(|(key, size)| (key.to_string().into(), value(*size)));
    connection.pipeline.node.store.records.extend(records);
    connection.pipeline.node.memory = Some(32 << 20);
    connection.read(reads);
    connection.begin(false);
    while connection.pipeline.is_running() || connection.pipeline.is_behind() {
        if connection.pipeline.is_running() {
            connection.work(connection.requests() - 1);
        }
        // The replies that have left free their memory, so the next reads can wait for that.
        connection.pipeline.deliver(|reply, _| connection.replies.push_back(reply.clone()));
        connection.begin(false);
    }
    connection.replies.iter().map(|reply| matches!(reply, Reply::Text(_))).collect()
}

#[test]
fn a_read_with_an_unknown_outcome_may_be_repeated() {
    for (text, word) in [("GET a", "TRYAGAIN"), ("SET a b", "UNKNOWN"), ("APPEND a b", "UNKNOWN")] {
        let mut connection = Connection::new();
        connection.read([Sent::Command(text.into())]);
        connection.begin(false);
        connection.pipeline.ended(0, Outcome::Unknown(Error::parse("UNKNOWN timeout")));
        connection.begin(false);
        assert_eq!(connection.replies, [Reply::Error(Error::parse(&format!("{word} timeout")))]);
    }
}
