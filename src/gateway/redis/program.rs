//! Runs [programs](thrifty_redis::program). A program for one key runs on its coordinator. That of a transaction
//! runs on the node that has the client.
//!
//! **Time.** The first program of a judging always runs, and so does that of a transaction that is alone. Its [`Place`]
//! says how long it may take. The others get [`OTHERS`] together, because other nodes take over a lock after 100 ms.
//! Those that don't end by then, or exceed the limits of a quick script, change nothing and wait for the next round or
//! batch.
//!
//! **Trees.** A command that lacks pages waits for them, and a program that has made pages waits until they are stored. Its
//! keys stay locked meanwhile.
//!
//! **Threads.** Commands run on the calling task as long as their [work](offload) is little, and then on other threads.

#![expect(
    clippy::disallowed_methods,
    reason = "programs have limits in real time, and pick members at random"
)]

use super::paging::{Paging, UNCHARGED_BYTES, concerns_only_command, unstored};
use super::script::{self, Ending, RUNNER, run_quickly};
use super::{LONGEST_WORK, within};
use crate::core::coordinator::Draft;
use crate::core::record::Record;
use crate::core::record::wall::Time;
use crate::core::request::change::Edit;
use crate::core::request::judge::{Judged, Judging, Ran};
use crate::core::transaction::Program;
use crate::core::tree::{Absent, Unstored};
use crate::gateway::offload::{self, INLINE_WORK, KEY_WORK, SLICE};
use crate::store::calls::Interpreter;
use crate::store::trees::Trees;
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use thrifty_redis::action::{Action, Workspace};
use thrifty_redis::commands::Part;
use thrifty_redis::contents::Contents;
use thrifty_redis::error::{Code, Error};
use thrifty_redis::number::Random;
use thrifty_redis::program::{Ended, Running, failed, has_scripts, of_transaction, split_client, too_slow};

/// See the module's documentation.
const OTHERS: Duration = Duration::from_millis(20);

/// A round judges no further program once the changes of the earlier ones have so many bytes.
const ROUND_BYTES: usize = 32 << 20;

/// How long the first program of a round may take. That is half of the timeout of its request.
const ROUND_TIME: Duration = Duration::from_secs(1);

/// The processor time of each script in it. What it has done is lost if it needs more.
const ROUND_SCRIPT_TIME: Duration = Duration::from_millis(250);

const LATE: Error = Error::fixed(
    Code::TryAgain,
    "this command and those before it took more than 30 s; nothing was done: try again, with less at once",
);

/// Where a program runs by itself.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    /// In a round, which has the timeout of a request. One that needs more runs again as a transaction.
    Round,
    /// On the node that has the client. That renews the locks of its keys, if it has any.
    Elsewhere,
}

/// Runs the programs of the keys that a node coordinates.
pub(crate) fn interpreter(trees: Weak<Trees>) -> Arc<dyn Interpreter> {
    Arc::new(Programs(trees))
}

struct Programs(Weak<Trees>);

impl Interpreter for Programs {
    fn judge(&self, judging: Judging) -> BoxFuture<'static, Judged> {
        let paging = Paging::new(self.0.upgrade(), true);
        judge(judging, paging).boxed()
    }

    fn run(&self, draft: Box<Draft>) -> BoxFuture<'static, Box<Draft>> {
        let paging = Paging::new(self.0.upgrade(), !draft.only_reads());
        if draft.is_shared() { run_shared(draft, paging).boxed() } else { run_alone(draft, paging).boxed() }
    }
}

/// Runs the program of a batch of one.
async fn run_alone(mut draft: Box<Draft>, mut paging: Paging) -> Box<Draft> {
    let Some(program) = draft.program() else { return draft };
    let workspace = paging.equip(Workspace::default(), &program.text);
    let work = program.keys.len() * KEY_WORK;
    let prepare = move || Contents::of_program(program, workspace);
    let (text, keys, contents) = offload::run_for(paging.client(), work, prepare).await;
    let ended = run_on(&text, contents, &mut paging, Place::Elsewhere).await;
    let work = keys.len() * KEY_WORK + ended.1.as_ref().map_or(0, Contents::unencoded_bytes);
    let conclude = move || {
        draft.ran(of_transaction(ended, &keys).0);
        draft
    };
    offload::run_for(paging.client(), work, conclude).await
}

/// The programs that share [`OTHERS`]. Each gets the workspace of the one before, so a structure is decoded once.
struct Others {
    paging: Paging,
    workspace: Option<Workspace>,
    until: Instant,
    /// The work that they may still do on this thread.
    work: usize,
    /// Why the last one has no result yet.
    wait: Option<Wait>,
}

/// What a program waits for.
enum Wait {
    /// It runs again when these contents have got their pages.
    Pages(Box<Contents>),
    /// It has ended like this, which counts when its pages are stored.
    Store(Box<Ended>, (Unstored, Option<Bytes>)),
    /// That wait is over.
    Ended(Box<Ended>),
}

impl Others {
    fn new(paging: Paging, workspace: Option<Workspace>, work: usize) -> Self {
        Others { paging, workspace, until: Instant::now() + OTHERS, work, wait: None }
    }

    /// Runs the next program on this thread. Returns `None` if it has to [wait](Others::wait), or if it needs more time
    /// or memory, or more work than is left.
    fn run(&mut self, program: &Bytes, contents: impl FnOnce(Workspace) -> Contents) -> Option<Ended> {
        if let Some(Wait::Ended(ended)) = self.wait.take() {
            return Some(*ended);
        }
        self.work = self.work.checked_sub(program.len())?;
        let workspace = self.paging.equip(self.workspace.take().unwrap_or_else(new_workspace), program);
        let mut running = Running::new(program, contents(workspace));
        while Instant::now() < self.until {
            let part = match running.next_part() {
                Ok(Some(part)) => part,
                Ok(None) => return self.if_stored(running.end()),
                Err(why) => return Some(failed(why)),
            };
            let reply = if let Action::Run(script) = &part.action {
                match run_quickly(script, &mut running.contents) {
                    Some(reply) => reply,
                    None if running.lacks_pages() => Err(Absent.into()),
                    None => return None,
                }
            } else {
                self.work = self.work.checked_sub(running.work(&part))?;
                if running.contents.scratch_bytes(&part.action) > UNCHARGED_BYTES {
                    return None;
                }
                running.contents.act(&part.key, &part.action)
            };
            if let Err(why) = running.reply(part, reply) {
                return Some(failed(why));
            }
            if running.lacks_pages() {
                self.wait = Some(Wait::Pages(Box::new(running.contents)));
                break;
            }
        }
        None
    }

    fn if_stored(&mut self, ended: Ended) -> Option<Ended> {
        let Some(unstored) = ended.1.as_ref().and_then(unstored) else { return Some(ended) };
        self.wait = Some(Wait::Store(Box::new(ended), unstored));
        None
    }

    /// Does what the last program waits for. Returns whether it should get another turn. One that can't get its pages
    /// soon waits for them, or finds out why, when it is the first.
    async fn wait(&mut self) -> bool {
        within(ROUND_TIME, self.get_pages()).await.unwrap_or(false)
    }

    async fn get_pages(&mut self) -> bool {
        match self.wait.take() {
            Some(Wait::Pages(mut contents)) => self.paging.fetch(&mut contents).await.is_ok(),
            Some(Wait::Store(ended, unstored)) => {
                let stored = self.paging.store(unstored).await;
                self.wait = Some(Wait::Ended(stored.map_or_else(|why| Box::new(failed(why)), |()| ended)));
                true
            }
            Some(Wait::Ended(_)) | None => false,
        }
    }
}

/// The programs of a batch.
struct Batch {
    draft: Box<Draft>,
    others: Others,
    /// The one that waits.
    next: Option<Program>,
}

async fn run_shared(draft: Box<Draft>, paging: Paging) -> Box<Draft> {
    let mut batch = Box::new(Batch { draft, others: Others::new(paging, None, usize::MAX), next: None });
    // The wait for a thread doesn't count.
    batch.next = batch.draft.program();
    let client = batch.next.as_ref().and_then(|first| split_client(&first.text).0).unwrap_or_default();
    batch = RUNNER.quickly(client, move || batch.begin().run()).await;
    while batch.next.is_some() {
        if !batch.others.wait().await {
            batch.next = None;
            batch.draft.skip();
        }
        batch = RUNNER.quickly(client, move || batch.run()).await;
    }
    batch.draft
}

impl Batch {
    fn begin(mut self: Box<Self>) -> Box<Self> {
        self.others.until = Instant::now() + OTHERS;
        self
    }

    /// Runs programs on this thread, up to one that has to wait.
    fn run(mut self: Box<Self>) -> Box<Self> {
        while let Some(program) = self.next.take().or_else(|| self.draft.program()) {
            let contents = |workspace| Contents::of_program(program.clone(), workspace).2;
            match self.others.run(&program.text, contents) {
                Some(ended) => {
                    let keys = Vec::from_iter(program.keys.into_iter().map(|(key, _)| key));
                    let (ran, workspace) = of_transaction(ended, &keys);
                    self.others.workspace = Some(workspace);
                    self.draft.ran(ran);
                }
                None if self.others.wait.is_some() => {
                    self.next = Some(program);
                    break;
                }
                None => self.draft.skip(),
            }
        }
        self
    }
}

/// The programs of a round.
struct Round {
    judging: Judging,
    others: Others,
    /// What the first ones have done, and the size of that.
    ran: Vec<Ran>,
    bytes: usize,
}

async fn judge(judging: Judging, mut paging: Paging) -> Judged {
    let mut first = None;
    let before = judging.judge(|program, there| {
        first = Some((program.clone(), there.cloned()));
        None
    });
    let Some((program, there)) = first else { return before };
    let (first, workspace) =
        run(&program, &judging.key, there.as_ref(), judging.time, &mut paging, Place::Round).await;
    let client = paging.client();
    let has_scripts = judging.programs().skip(1).any(|program| has_scripts(program));
    let others = Others::new(paging, workspace, if has_scripts { usize::MAX } else { INLINE_WORK });
    let mut round = Box::new(Round { judging, others, ran: vec![first], bytes: 0 });
    let mut is_first_turn = true;
    loop {
        let is_inline = !has_scripts && round.others.work <= INLINE_WORK;
        let begins = std::mem::take(&mut is_first_turn);
        let turn = move || round.judge(begins);
        let judged;
        (judged, round) = match has_scripts {
            true => RUNNER.quickly(client, turn).await,
            false => offload::run_for(client, if is_inline { 0 } else { usize::MAX }, turn).await,
        };
        if judged.effects.len() == round.judging.mutations.len() {
            return judged;
        }
        if round.others.wait.is_none() && is_inline {
            // The work of a program shows only while it runs.
            (round.others.work, is_first_turn) = (usize::MAX, true);
        } else if !round.others.wait().await {
            return judged;
        }
    }
}

impl Round {
    /// Judges on this thread, as far as the programs get. Their time may start over.
    fn judge(mut self: Box<Self>, begins: bool) -> (Judged, Box<Self>) {
        let Round { judging, others, ran, bytes } = &mut *self;
        if begins {
            others.until = Instant::now() + OTHERS;
        }
        let mut count = 0;
        let judged = judging.judge(|program, there| {
            if count == ran.len() && *bytes < ROUND_BYTES {
                let contents = |workspace| contents_of(&judging.key, there, judging.time, workspace);
                let next;
                (next, others.workspace) = of_key(others.run(program, contents)?, &judging.key);
                *bytes += if let Some(Edit::Put { value, .. }) = &next.1 { value.len() } else { 0 };
                ran.push(next);
            }
            count += 1;
            ran.get(count - 1).cloned()
        });
        (judged, self)
    }
}

/// Runs a program on a key with this record.
pub(super) async fn run(
    program: &Bytes,
    key: &Bytes,
    there: Option<&Record>,
    time: Time,
    paging: &mut Paging,
    place: Place,
) -> (Ran, Option<Workspace>) {
    let contents = contents_of(key, there, time, paging.equip(new_workspace(), program));
    of_key(run_on(program, contents, paging, place).await, key)
}

fn contents_of(key: &Bytes, there: Option<&Record>, time: Time, workspace: Workspace) -> Contents {
    Contents::new([(key.clone(), there.cloned())], time, workspace)
}

fn new_workspace() -> Workspace {
    Workspace::new(Random(rand::random()))
}

fn of_key((output, mut contents): Ended, key: &[u8]) -> (Ran, Option<Workspace>) {
    let edit = contents.as_mut().filter(|it| it.missed().is_empty()).and_then(|contents| contents.edit(key));
    ((output, edit), contents.map(Contents::into_workspace))
}

/// Runs a program, and stores its pages, within the time of its place.
async fn run_on(program: &Bytes, contents: Contents, paging: &mut Paging, place: Place) -> Ended {
    let time = if place == Place::Round { ROUND_TIME } else { LONGEST_WORK };
    match within(time, run_to_end(program, contents, paging, place)).await {
        Some(ended) => ended.unwrap_or_else(failed),
        None if place == Place::Round => too_slow(),
        None => failed(LATE),
    }
}

/// Its scripts and its long commands wait for other threads.
async fn run_to_end(
    program: &Bytes,
    contents: Contents,
    paging: &mut Paging,
    place: Place,
) -> Result<Ended, Error> {
    let (client, text) = (paging.client(), program.clone());
    let mut running = offload::run_for(client, program.len(), move || Running::new(&text, contents)).await;
    let mut work = 0;
    while let Some(part) = running.next_part()? {
        if let Action::Run(script) = &part.action {
            let time = if place == Place::Round { ROUND_SCRIPT_TIME } else { script::MAX_TIME };
            let reply = match Box::pin(RUNNER.run(script, &mut running.contents, paging, time)).await {
                Ending::Replied(reply) => reply,
                Ending::TimedOut(_) if place == Place::Round => return Ok(too_slow()),
                Ending::TimedOut(why) => Err(why),
                Ending::Aborted(why) => return Err(why),
            };
            running.reply(part, reply)?;
        } else {
            let scratch = running.contents.scratch_bytes(&part.action);
            if scratch > 0 {
                paging.charge_or_wait(&mut running.contents, scratch).await?;
            }
            let more = running.work(&part);
            work = more.saturating_add(work);
            if work <= INLINE_WORK {
                offload::pace(more).await;
                running.act(part)?;
            } else {
                let slice = move || run_slice(running, part);
                running = offload::run_for(client, std::mem::take(&mut work), slice).await?;
            }
        }
        paging.charge_or_wait(&mut running.contents, 0).await?;
        if running.lacks_pages() {
            match Box::pin(paging.fetch(&mut running.contents)).await {
                Err(why) if concerns_only_command(&why) => running.give_up(why)?,
                fetched => fetched?,
            }
        }
    }
    // Nothing counts of a run that has missed keys.
    if running.contents.missed().is_empty()
        && let Some(unstored) = unstored(&running.contents)
    {
        Box::pin(paging.store(unstored)).await?;
    }
    Ok(running.end())
}

/// Carries out this command and the next ones, for one [`SLICE`], or up to one that has to wait.
fn run_slice(mut running: Running, first: Part) -> Result<Running, Error> {
    let until = Instant::now() + SLICE;
    running.act(first)?;
    while !running.lacks_pages() && Instant::now() < until {
        match running.next_part()? {
            Some(part)
                if !matches!(part.action, Action::Run(_))
                    && running.contents.scratch_bytes(&part.action) == 0 =>
            {
                running.act(part)?;
            }
            next => {
                running.put_back(next);
                break;
            }
        }
    }
    Ok(running)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::record::{MAX_VALUE_BYTES, Version};
    use crate::core::request::judge::{Effect, Mutation};
    use bytes::BytesMut;
    use thrifty_redis::reply::{Reply, encode_command};

    /// A program for the key `k`. Each word is an argument.
    fn program(commands: &[&str]) -> Bytes {
        let mut program = BytesMut::new();
        for command in commands {
            encode_command(&command.split(' ').map(str::as_bytes).collect::<Vec<_>>(), &[], &mut program);
        }
        program.freeze()
    }

    fn replies(output: &Bytes) -> Vec<Reply> {
        let mut at = 0;
        std::iter::from_fn(|| Reply::decode(output, &mut at, 0)).collect()
    }

    fn judged(value: &str, programs: &[Bytes]) -> BoxFuture<'static, (Vec<Vec<Reply>>, Option<Bytes>)> {
        let judged = Programs(Weak::new()).judge(Judging {
            key: "k".into(),
            mutations: programs
                .iter()
                .cloned()
                .map(|program| Mutation::Program(program, usize::MAX))
                .collect(),
            base: Some(Record::value(Version { hlc: 1, node: 1 }, value.to_owned())),
            version: Version { hlc: 100, node: 1 },
            time: Time::new(1_000, 1_000),
        });
        let output = |effect: &Effect| match effect {
            Effect::Changed(_, output) | Effect::Unchanged(output) => replies(output),
            Effect::Unmet(..) | Effect::ValueLost => panic!("{effect:?}"),
        };
        judged.map(move |judged| (judged.effects.iter().map(output).collect(), judged.record.value)).boxed()
    }

    #[test]
    fn commands_without_scripts_are_judged_at_once_and_fail_by_themselves() {
        let commands = program(&["INCR k", "EXPIRE k 5", "APPEND k x", "INCR k", "PTTL k", "GET k"]);
        let (replies, value) = judged("1", &[commands]).now_or_never().unwrap();
        let error = Reply::Error(thrifty_redis::number::NOT_AN_INTEGER);
        let [two, one, left] = [2, 1, 5_000].map(Reply::Integer);
        assert_eq!(replies, [[two.clone(), one, two, error, left, Reply::text("2x")]]);
        assert_eq!(value, Some("2x".into()));
    }

    #[tokio::test]
    async fn a_program_that_is_wrong_or_returns_too_much_changes_nothing() {
        let value = "x".repeat(MAX_VALUE_BYTES);
        let cut = program(&["DEL k", "GET k"]);
        for wrong in [
            program(&["DEL k", "GET other"]),
            program(&["DEL k", "MGET k k"]),
            program(&["DEL k", "FLUSHALL"]),
            program(&["DEL k", "EVAL return(1) 1 k"]),
            cut.slice(..cut.len() - 1),
            program(&[&["GET k"; 31][..], &["GETDEL k"]].concat()),
        ] {
            let (replies, left) = judged(&value, std::slice::from_ref(&wrong)).await;
            assert!(
                matches!(&replies[0][..], [Reply::Error(why)] if why.to_string().contains("nothing")),
                "{wrong:?}"
            );
            assert!(left.is_some(), "{wrong:?}");
        }
    }

    #[tokio::test]
    async fn a_change_that_makes_too_many_large_values_changes_nothing() {
        for (count, is_done) in [(64, true), (1000, false)] {
            let commands: Vec<_> = (0..count).map(|key| format!("COPY k {key}")).collect();
            let commands = ["SETRANGE k 1000000 x"].into_iter().chain(commands.iter().map(String::as_str));
            let keys: Vec<Bytes> = (0..count).map(|key| key.to_string().into()).chain(["k".into()]).collect();
            let contents =
                Contents::new(keys.iter().map(|key| (key.clone(), None)), Time::default(), new_workspace());
            let text = program(&commands.collect::<Vec<_>>());
            let (ran, _) = of_transaction(
                run_on(&text, contents, &mut Paging::new(None, true), Place::Elsewhere).await,
                &keys,
            );
            assert_eq!(ran.output.starts_with(b"-OOM"), !is_done, "{ran:?}");
            assert!(ran.edits.iter().all(|edit| edit.is_some() == is_done));
        }
    }

    #[test]
    fn long_commands_need_another_thread_wherever_they_are_in_a_round() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .max_blocking_threads(1)
            .build()
            .unwrap();
        let _entered = runtime.enter();
        let (_keeps_the_thread, freed) = std::sync::mpsc::channel::<()>();
        runtime.spawn_blocking(move || freed.recv());
        for long in [&["SETRANGE k 1000000 x"][..], &["DEL k", "SADD k member", "SRANDMEMBER k -100000"]] {
            assert!(judged("1", &[program(long)]).now_or_never().is_none(), "{long:?}");
            assert!(judged("1", &[program(&["INCR k"]), program(long)]).now_or_never().is_none(), "{long:?}");
        }
    }

    #[tokio::test]
    async fn a_script_that_is_too_slow_for_a_round_changes_nothing_and_says_so() {
        let endless = program(&["SCRIPT redis.call('incr','k')while\ttrue\tdo\tend", "EVALSHA 0 1 k"]);
        let (ran, _) =
            run(&endless, &"k".into(), None, Time::default(), &mut Paging::new(None, true), Place::Round)
                .await;
        assert_eq!(ran, (too_slow().0, None));
    }

    #[tokio::test]
    async fn only_the_first_program_may_be_slow() {
        let large = "SCRIPT s='x';for\ti=1,21\tdo\ts=s..s;end;return(redis.call('incr','k'))";
        let (slow, quick) = (program(&[large, "INCR k", "EVALSHA 0 1 k"]), program(&["INCR k"]));
        let (replies, value) = judged("0", &[slow.clone(), slow, quick]).await;
        assert_eq!((replies, value), (vec![[1, 2].map(Reply::Integer).into()], Some("2".into())));
    }
}
