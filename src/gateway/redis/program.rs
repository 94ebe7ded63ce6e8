//! Runs [programs](thrifty_redis::program). A program for one key runs on its coordinator. That of a transaction
//! runs on the node that has the client.
//!
//! **Time.** The first program of a judging always runs, and its scripts may use the full limits. So does that of a
//! transaction that is alone. The others get [`OTHERS`] together, because other nodes take over a lock after 100 ms.
//! Those that don't end by then, or exceed the limits of a quick script, change nothing and wait for the next round or
//! batch.
//!
//! **Threads.** Commands run on the calling task as long as their [work](offload) is little, and then on other threads.

#![expect(
    clippy::disallowed_methods,
    reason = "programs have limits in real time, and pick members at random"
)]

use super::TIMEOUT;
use super::script::{RUNNER, run_quickly};
use crate::core::coordinator::Draft;
use crate::core::record::Record;
use crate::core::record::wall::Time;
use crate::core::request::judge::{Judged, Judging, Ran};
use crate::gateway::offload::{self, INLINE_WORK, KEY_WORK, SLICE};
use crate::store::calls::Interpreter;
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use std::sync::Arc;
use std::time::{Duration, Instant};
use thrifty_redis::action::{Action, Workspace};
use thrifty_redis::commands::Part;
use thrifty_redis::contents::Contents;
use thrifty_redis::error::{Code, Error};
use thrifty_redis::number::Random;
use thrifty_redis::program::{Ended, Running, UNKNOWN_COMMAND, WITH_SCRIPTS, failed, of_transaction};

/// See the module's documentation.
const OTHERS: Duration = Duration::from_millis(20);

const LATE: Error =
    Error::fixed(Code::TryAgain, "this command and those before it took more than 2 s; nothing was done");

/// Runs the programs of the keys that a node coordinates.
pub(crate) fn interpreter() -> Arc<dyn Interpreter> {
    Arc::new(Programs)
}

struct Programs;

impl Interpreter for Programs {
    fn judge(&self, judging: Judging) -> BoxFuture<'static, Judged> {
        judge(Arc::new(judging)).boxed()
    }

    fn run(&self, draft: Box<Draft>) -> BoxFuture<'static, Box<Draft>> {
        if draft.is_shared() {
            RUNNER.quickly(move || run_shared(draft)).boxed()
        } else {
            run_alone(draft).boxed()
        }
    }
}

/// Runs the program of a batch of one.
async fn run_alone(mut draft: Box<Draft>) -> Box<Draft> {
    let Some(program) = draft.program() else { return draft };
    let (text, keys, contents) = Contents::of_program(program, Workspace::default());
    let ended = run_on(&text, contents).await;
    let work = keys.len() * KEY_WORK + ended.1.as_ref().map_or(0, Contents::unencoded_bytes);
    let conclude = move || {
        draft.ran(of_transaction(ended, &keys).0);
        draft
    };
    offload::run(work, conclude).await
}

/// Runs the programs of a batch on this thread.
fn run_shared(mut draft: Box<Draft>) -> Box<Draft> {
    let (until, mut work, mut workspace) = (Instant::now() + OTHERS, usize::MAX, Workspace::default());
    while let Some(program) = draft.program() {
        let (text, keys, contents) = Contents::of_program(program, std::mem::take(&mut workspace));
        match run_until(&text, contents, until, &mut work) {
            Some(ended) => {
                let ran;
                (ran, workspace) = of_transaction(ended, &keys);
                draft.ran(ran);
            }
            None => draft.skip(),
        }
    }
    draft
}

async fn judge(judging: Arc<Judging>) -> Judged {
    let mut first = None;
    let before = judging.judge(|program, there| {
        first = Some((program.clone(), there.cloned()));
        None
    });
    let Some((program, there)) = first else { return before };
    let first = run(&program, &judging.key, there.as_ref(), judging.time).await;
    if judging.programs().skip(1).any(|program| program.starts_with(WITH_SCRIPTS)) {
        return RUNNER.quickly(move || judge_after(first, &judging, usize::MAX)).await;
    }
    // The work of a program shows only while it runs.
    let judged = judge_after(first.clone(), &judging, INLINE_WORK);
    if judged.effects.len() == judging.mutations.len() {
        return judged;
    }
    offload::run(usize::MAX, move || judge_after(first, &judging, usize::MAX)).await
}

/// Judges on this thread, with the result of the first program. The others may take so much work together. Each gets
/// the workspace of the one before, so a structure is decoded once.
fn judge_after(
    (first, mut workspace): (Ran, Option<Workspace>),
    judging: &Judging,
    mut work: usize,
) -> Judged {
    let (mut first, until) = (Some(first), Instant::now() + OTHERS);
    judging.judge(|program, there| {
        first.take().or_else(|| {
            let contents = contents_of(&judging.key, there, judging.time, workspace.take());
            let ran;
            (ran, workspace) = of_key(run_until(program, contents, until, &mut work)?, &judging.key);
            Some(ran)
        })
    })
}

/// Runs a program on a key with this record.
pub(super) async fn run(
    program: &Bytes,
    key: &Bytes,
    there: Option<&Record>,
    time: Time,
) -> (Ran, Option<Workspace>) {
    of_key(run_on(program, contents_of(key, there, time, None)).await, key)
}

fn contents_of(key: &Bytes, there: Option<&Record>, time: Time, workspace: Option<Workspace>) -> Contents {
    Contents::new([(key.clone(), there.cloned())], time, workspace.unwrap_or_else(new_workspace))
}

fn new_workspace() -> Workspace {
    Workspace::new(Random(rand::random()))
}

fn of_key((output, mut contents): Ended, key: &[u8]) -> (Ran, Option<Workspace>) {
    let edit = contents.as_mut().filter(|it| it.missed().is_empty()).and_then(|contents| contents.edit(key));
    ((output, edit), contents.map(Contents::into_workspace))
}

/// Runs a program. Its scripts and its long commands wait for other threads.
async fn run_on(program: &Bytes, contents: Contents) -> Ended {
    let ran = async {
        let until = Instant::now() + TIMEOUT;
        let text = program.clone();
        let mut running = offload::run(program.len(), move || Running::new(&text, contents)).await;
        let mut turn = match running.client() {
            Some(client) => Some(RUNNER.wait_for_others_of(&client).await),
            None => None,
        };
        let mut work = 0;
        while let Some(part) = running.next_part()? {
            if Instant::now() >= until {
                return Err(LATE);
            }
            if let Action::Run(script) = &part.action {
                let reply =
                    RUNNER.run(script, &mut running.contents, turn.as_mut().ok_or(UNKNOWN_COMMAND)?).await;
                running.reply(reply)?;
                continue;
            }
            let more = running.work(&part);
            work = more.saturating_add(work);
            if work <= INLINE_WORK {
                offload::pace(more).await;
                running.act(&part)?;
            } else {
                running = offload::run(std::mem::take(&mut work), move || run_slice(running, part)).await?;
            }
        }
        Ok(running.end())
    };
    ran.await.unwrap_or_else(failed)
}

/// Runs a program on this thread. Returns `None` if it needs more time or memory, or more work than is left.
fn run_until(program: &Bytes, contents: Contents, until: Instant, work: &mut usize) -> Option<Ended> {
    *work = work.checked_sub(program.len())?;
    let mut running = Running::new(program, contents);
    running.client();
    while Instant::now() < until {
        let reply = match running.next_part() {
            Ok(Some(Part { action: Action::Run(script), .. })) => {
                run_quickly(&script, &mut running.contents)?
            }
            Ok(Some(part)) => {
                *work = work.checked_sub(running.work(&part))?;
                running.contents.act(&part.key, &part.action)
            }
            Ok(None) => return Some(running.end()),
            Err(why) => return Some(failed(why)),
        };
        if let Err(why) = running.reply(reply) {
            return Some(failed(why));
        }
    }
    None
}

/// Carries out this command and the next ones, for one [`SLICE`] or up to a script.
fn run_slice(mut running: Running, first: Part) -> Result<Running, Error> {
    let (until, mut next) = (Instant::now() + SLICE, Some(first));
    while let Some(part) = next.take_if(|it| !matches!(it.action, Action::Run(_)) && Instant::now() < until) {
        running.act(&part)?;
        next = running.next_part()?;
    }
    running.put_back(next);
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
        let judged = Programs.judge(Judging {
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
            Effect::Unmet(..) | Effect::ValueLost | Effect::Earlier(_) => panic!("{effect:?}"),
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
            let (ran, _) = of_transaction(run_on(&text, contents).await, &keys);
            assert_eq!(ran.output.starts_with(b"-OOM"), !is_done, "{ran:?}");
            assert!(ran.edits.iter().all(|edit| edit.is_some() == is_done));
        }
    }

    #[test]
    fn long_commands_need_another_thread_wherever_they_are_in_a_round() {
        let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build().unwrap();
        let _entered = runtime.enter();
        let (_keeps_the_thread, freed) = std::sync::mpsc::channel::<()>();
        runtime.spawn_blocking(move || freed.recv());
        for long in [&["SETRANGE k 1000000 x"][..], &["DEL k", "SADD k member", "SRANDMEMBER k -100000"]] {
            assert!(judged("1", &[program(long)]).now_or_never().is_none(), "{long:?}");
            assert!(judged("1", &[program(&["INCR k"]), program(long)]).now_or_never().is_none(), "{long:?}");
        }
    }

    #[tokio::test]
    async fn only_the_first_program_may_be_slow() {
        let large = "EVAL s='x';for\ti=1,21\tdo\ts=s..s;end;return(redis.call('incr','k')) 1 k";
        let (slow, quick) = (program(&["CLIENT a", "INCR k", large]), program(&["INCR k"]));
        let (replies, value) = judged("0", &[slow.clone(), slow, quick]).await;
        assert_eq!((replies, value), (vec![[1, 2].map(Reply::Integer).into()], Some("2".into())));
    }
}
