//! The store for clients of Redis. They connect to the same port as all others.
//!
//! A client may send many commands without waiting for the replies. They run at the same time, in one task. Those for
//! the same key wait for each other, and the replies come in the order of the commands. If the client disconnects, the
//! commands in progress are dropped, like requests over HTTP.
//!
//! | module | what it does |
//! | --- | --- |
//! | `resp` | reads commands and writes replies |
//! | `output` | sends the replies |
//! | `session` | knows the user, and answers commands that concern no key |
//! | `commands` | reads the arguments of commands for keys |
//! | `action` | decides what a command does with a key |
//! | `run` | carries that out |
//! | `script` | runs Lua scripts on one key |
//! | `listing` | lists keys |
//! | `pattern` | tells which keys match |

mod action;
mod commands;
mod listing;
mod output;
mod pattern;
mod resp;
mod run;
mod script;
mod session;

use crate::core::record::MAX_VALUE_BYTES;
use crate::location::access::Access;
use crate::store::{KeyTurns, Stage, Store};
use crate::wire::budget::{Budget, Held};
use crate::wire::token::Token;
use bytes::BytesMut;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, ready};
use futures_util::stream::{FuturesOrdered, StreamExt};
use listing::Places;
use output::Output;
use resp::{Parser, Received, Reply, Rest, Version};
use script::{Queues, Runner, Scripts};
use session::{Session, Step, Task, Work};
use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::{Mutex, OwnedMutexGuard, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tonic::Status;

/// The most commands of one connection that run at the same time.
const AT_ONCE: usize = 128;

/// A pipeline begins with at most so many `GET`s, whose values fit into the memory of a connection. Their replies show
/// how large the next ones are.
const FIRST_GETS: usize = 24;

/// The memory of a command while it runs, besides its arguments and its reply.
const COMMAND_BYTES: usize = 1 << 10;

/// The memory of an argument while its command runs, besides its bytes.
const ARGUMENT_BYTES: usize = 128;

/// The most bytes of further commands that are read while others run. They don't count against the memory budget.
const READ_AHEAD: usize = 64 << 10;

/// The most bytes that are read at once.
const READ_BYTES: usize = 8 << 10;

/// How long a command may take to arrive completely.
const ARRIVAL: Duration = Duration::from_secs(12);

/// How long the client may take to read the replies that are ready.
const DELIVERY: Duration = Duration::from_secs(30);

/// How long the rest of what a client sends is read after its last reply.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(2);

/// While an incomplete command has to wait for memory, the node looks this often whether there is some.
const MEMORY_CHECK: Duration = Duration::from_millis(10);

const TOO_LARGE: &str = "ERR a command has at most 4 MiB and 131072 arguments; nothing was done";

/// Checks the token of a client, or what it may do without one.
pub(crate) type Login = Arc<dyn Fn(Option<Token<'_>>) -> Result<Access, Status> + Send + Sync>;

/// What serves a client.
#[derive(Clone)]
pub(crate) struct Client {
    pub(crate) store: Store,
    /// The memory for the requests of its connection.
    pub(crate) budget: Arc<Budget>,
    /// The same until it has said who it is, if it has to.
    pub(crate) strangers: Option<Arc<Budget>>,
    /// `None` if everybody may do everything.
    pub(crate) login: Option<Login>,
    pub(crate) memory: Arc<Memory>,
}

/// What the node remembers for all of these clients.
#[derive(Default)]
pub(crate) struct Memory {
    scripts: Scripts,
    script_queues: Queues,
    places: Places,
    /// The keys for which commands compete that read and then change them.
    contested: KeyTurns,
}

/// Replies to commands that were carried out together, and the memory that they take until they are sent.
struct Answer {
    replies: Vec<Reply>,
    version: Version,
    held: Option<Held>,
}

/// The commands in progress, in the order in which the client gets the replies.
type Running = FuturesOrdered<BoxFuture<'static, Answer>>;

/// Serves a connection until the client or the node ends it.
pub(crate) async fn serve(stream: impl AsyncRead + AsyncWrite + Unpin, client: Client) {
    let (mut stage, Ok(held)) = (client.store.stage(), client.budget.hold(0)) else { return };
    let (reader, writer) = tokio::io::split(stream);
    let mut connection = Connection {
        reader,
        writer,
        output: Output::new(held),
        received: BytesMut::new(),
        parser: Parser::default(),
        arriving: None,
        discarding: None,
        session: Session::new(client.clone()),
        running: Running::new(),
        in_progress: 0,
        turns: Turns::default(),
        runner: Arc::new(Runner::new(client.memory.script_queues.clone())),
        expected: 0,
        first_gets: Some(0),
        lists: false,
        reads: true,
        client,
    };
    let stopping = stage.clone();
    tokio::select! {
        _ended = connection.run(stopping) => {}
        () = changed(&mut stage, |stage| stage == Stage::Ended) => {}
    }
}

/// Waits until the node has reached such a stage.
async fn changed(stage: &mut watch::Receiver<Stage>, is_it: impl Fn(Stage) -> bool) {
    drop(stage.wait_for(|stage| is_it(*stage)).await);
}

struct Connection<S> {
    reader: ReadHalf<S>,
    writer: WriteHalf<S>,
    output: Output,
    /// What was received and not taken yet.
    received: BytesMut,
    parser: Parser,
    /// Set while the next command is incomplete.
    arriving: Option<Arriving>,
    /// The rest of a command that is too large.
    discarding: Option<Rest>,
    client: Client,
    session: Session,
    running: Running,
    /// The number of commands in `running`.
    in_progress: usize,
    turns: Turns,
    runner: Arc<Runner>,
    /// The average size of the last replies. The next ones are expected to be as large.
    expected: usize,
    /// The number of `GET`s that have begun, until the first reply to a pipeline.
    first_gets: Option<usize>,
    /// Whether a command for all keys runs. Later ones wait for it.
    lists: bool,
    /// Whether further commands are taken.
    reads: bool,
}

/// A command that has arrived in part.
struct Arriving {
    since: Instant,
    held: Held,
    /// The bytes in `held`.
    counted: usize,
}

impl Arriving {
    /// Waits until there is memory for the next bytes. The rest of the command stays with the client until then.
    async fn make_room(&mut self, received: usize) {
        let needed = (received + READ_BYTES).saturating_sub(READ_AHEAD);
        while self.counted < needed {
            match self.held.grow(needed - self.counted) {
                Ok(()) => self.counted = needed,
                Err(_) => tokio::time::sleep(MEMORY_CHECK).await,
            }
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    async fn run(&mut self, mut stage: watch::Receiver<Stage>) -> io::Result<()> {
        loop {
            self.start_commands();
            let reads = self.reads && (self.arriving.is_some() || self.received.len() < READ_AHEAD);
            let deadline = self.arriving.as_ref().map(|arriving| arriving.since + ARRIVAL);
            let stuck_at = self.output.stuck_at();
            let received = async {
                if let Some(arriving) = &mut self.arriving {
                    arriving.make_room(self.received.len()).await;
                }
                self.received.reserve(READ_BYTES);
                self.reader.read_buf(&mut self.received).await
            };
            tokio::select! {
                biased;
                // All replies that are ready are sent together.
                Some(Answer { replies, version, held }) = self.running.next(), if !self.running.is_empty() => {
                    self.in_progress -= replies.len();
                    self.expected = replies.iter().map(Reply::bytes).sum::<usize>() / replies.len().max(1);
                    self.first_gets = (self.in_progress == 0 && self.received.is_empty()).then_some(0);
                    self.output.push(&replies, version);
                    drop(held);
                }
                sent = self.output.send(&mut self.writer), if !self.output.is_empty() => sent?,
                () = sleep_until(stuck_at), if !self.output.is_empty() && Instant::now() < stuck_at => {}
                () = changed(&mut stage, |stage| stage != Stage::Open), if self.reads => self.reads = false,
                received = received, if reads => {
                    if received? == 0 {
                        // The client is gone. Its commands must not begin any more.
                        return Ok(());
                    }
                }
                () = sleep_until(deadline.unwrap_or_else(Instant::now)), if reads && deadline.is_some() => {
                    return Err(ErrorKind::TimedOut.into());
                }
                else => return self.end().await,
            }
        }
    }

    /// Ends the connection after the last reply. What the client still sends is read and discarded. Otherwise it would
    /// see a broken connection, and not the reply that says why.
    async fn end(&mut self) -> io::Result<()> {
        self.writer.shutdown().await?;
        let discard = async {
            while self.reader.read_buf(&mut self.received).await? > 0 {
                self.received.clear();
            }
            Ok(())
        };
        timeout(DISCARD_TIMEOUT, discard).await.unwrap_or(Ok(()))
    }

    /// Starts the commands that have arrived. Those for keys are carried out together, as far as they follow each
    /// other.
    fn start_commands(&mut self) {
        self.lists &= !self.running.is_empty();
        let mut together: Option<(Work, Version)> = None;
        while let Some(step) = self.next_step() {
            let version = self.session.version;
            let step = match (step, &mut together) {
                (Step::Run(next), Some((work, of))) if *of == version && work.is_open() && next.is_open() => {
                    work.join(next);
                    continue;
                }
                (step, _) => step,
            };
            together.take().into_iter().for_each(|(work, version)| self.start(work, version));
            match step {
                Step::Run(work) => together = Some((work, version)),
                Step::Reply(reply) | Step::Last(reply) => {
                    let answer = Answer { replies: vec![reply], version, held: None };
                    self.running.push_back(ready(answer).boxed());
                }
            }
        }
        together.into_iter().for_each(|(work, version)| self.start(work, version));
    }

    /// Takes the next command that has arrived, if it can begin now.
    fn next_step(&mut self) -> Option<Step> {
        while self.reads
            && !self.lists
            && !self.received.is_empty()
            && self.in_progress < AT_ONCE
            && self.first_gets != Some(FIRST_GETS)
        {
            let budget = match &self.client.strangers {
                Some(strangers) if !self.session.is_known() => strangers,
                _ => &self.client.budget,
            };
            let held = budget.hold(COMMAND_BYTES + self.expected.min(MAX_VALUE_BYTES));
            let may_read = || !self.output.is_empty() && Instant::now() < self.output.stuck_at();
            if held.is_err() && (self.in_progress > 0 || may_read()) {
                return None; // The memory is free again when the client has read these replies.
            }
            let received = match &mut self.discarding {
                Some(rest) => rest.discard(&mut self.received).map(|all| match all {
                    true => Received::TooLarge(*rest),
                    false => Received::Part,
                }),
                None => self.parser.command(&mut self.received),
            };
            let step = match received {
                Ok(Received::Part) => {
                    let arriving = || {
                        let held = budget.hold(0).ok()?;
                        Some(Arriving { since: Instant::now(), held, counted: 0 })
                    };
                    self.arriving = self.arriving.take().or_else(arriving);
                    return None;
                }
                Ok(Received::TooLarge(rest)) if self.discarding.is_none() => {
                    self.discarding = Some(rest);
                    continue;
                }
                Ok(Received::TooLarge(_)) => {
                    self.discarding = None;
                    self.session.refuse(b"", TOO_LARGE.into())
                }
                Ok(Received::Command(arguments)) if arguments.is_empty() => continue,
                Ok(Received::Command(arguments)) => match held {
                    Ok(held) => {
                        held.grow_beyond(
                            arguments.iter().map(|argument| ARGUMENT_BYTES + argument.len()).sum(),
                        );
                        let is_get = arguments[0].eq_ignore_ascii_case(b"get");
                        self.first_gets = self.first_gets.map(|gets| gets + usize::from(is_get));
                        self.session.take(arguments, held)
                    }
                    Err(status) => self.session.refuse(&arguments[0], format!("OOM {}", status.message())),
                },
                Err(malformed) => Step::Last(Reply::Error(malformed.to_string())),
            };
            self.arriving = None;
            self.reads = !matches!(step, Step::Last(_));
            self.lists = matches!(&step, Step::Run(work) if work.lists());
            self.in_progress += 1;
            return Some(step);
        }
        None
    }

    /// Starts something for keys.
    fn start(&mut self, mut work: Work, version: Version) {
        let (earlier, turn) = self.turns.take(&work);
        let (client, runner) = (self.client.clone(), self.runner.clone());
        let answer = async move {
            for turn in earlier {
                drop(turn.lock().await);
            }
            let replies = run::run(&client, &runner, &mut work).await;
            drop(turn);
            work.held.resize(replies.iter().map(Reply::bytes).sum());
            Answer { replies, version, held: Some(work.held) }
        };
        self.running.push_back(answer.boxed());
    }
}

/// Is locked while commands run.
type Turn = Arc<Mutex<()>>;

/// Keeps the commands for each key in their order. A key is known by a hash, so sometimes two keys wait for each other.
#[derive(Default)]
struct Turns {
    hasher: RandomState,
    /// What runs, with its keys in order.
    running: Vec<(Vec<u64>, Turn)>,
}

impl Turns {
    /// The earlier turns for which these commands have to wait, and their own one.
    fn take(&mut self, work: &Work) -> (Vec<Turn>, Option<OwnedMutexGuard<()>>) {
        self.running.retain(|(_, turn)| turn.try_lock().is_err());
        let mut keys = Vec::with_capacity(work.tasks.len());
        for task in &work.tasks {
            if let Task::Command(command) = task {
                keys.extend(command.parts.iter().map(|(key, _)| self.hasher.hash_one(key)));
            }
        }
        keys.sort_unstable();
        let waits = |of: &[u64]| work.lists() || keys.iter().any(|key| of.binary_search(key).is_ok());
        let earlier = self.running.iter().filter(|(of, _)| waits(of)).map(|(_, turn)| turn.clone()).collect();
        let turn = Turn::default();
        let guard = turn.clone().try_lock_owned().ok();
        self.running.push((keys, turn));
        (earlier, guard)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::testing::ring_of;
    use crate::store::tests::member_of;

    async fn client(budget: usize) -> Client {
        let (budget, memory) = (Budget::new(budget), Arc::default());
        let store = member_of(ring_of(1, 1, 4)).await;
        Client { store, budget, strangers: None, login: None, memory }
    }

    /// The replies to these commands, of which each word is an argument. They are sent before the first reply is read.
    async fn replies(budget: usize, commands: &[&str]) -> String {
        let client = client(budget).await;
        let (mut ours, theirs) = tokio::io::duplex(1 << 14);
        let sent = commands.iter().map(|command| {
            let words: Vec<&str> = command.split(' ').collect();
            let arguments = words.iter().map(|word| format!("${}\r\n{word}\r\n", word.len()));
            format!("*{}\r\n{}", words.len(), arguments.collect::<String>())
        });
        let sent: String = sent.collect();
        let asks = async {
            let mut replies = String::new();
            ours.write_all(sent.as_bytes()).await.unwrap();
            ours.read_to_string(&mut replies).await.unwrap();
            drop(ours);
            replies
        };
        tokio::join!(serve(theirs, client), asks).1
    }

    #[tokio::test]
    async fn commands_for_one_key_see_each_other() {
        let commands =
            ["SET n 1", "INCR n", "INCRBY n 5", "GET n", "APPEND n x", "INCR n", "SET n 3", "INCR n"];
        let all = replies(1 << 20, &[&commands[..], &["DEL n", "EXISTS n n", "QUIT"]].concat()).await;
        let error = "-ERR value is not an integer or out of range\r\n";
        assert_eq!(
            all,
            format!("+OK\r\n:2\r\n:7\r\n$1\r\n7\r\n:2\r\n{error}+OK\r\n:4\r\n:1\r\n:0\r\n+OK\r\n")
        );
    }

    #[tokio::test]
    async fn each_command_of_a_pipeline_fails_by_itself() {
        let error = "-ERR value is not an integer or out of range";
        let commands = ["SET n 9223372036854775806", "PING", "INCR n", "INCR n", "GET n", "QUIT"];
        let all = replies(1 << 20, &commands).await;
        let most = "9223372036854775807";
        assert_eq!(
            all,
            format!(
                "+OK\r\n+PONG\r\n:{most}\r\n-ERR increment or decrement would overflow\r\n$19\r\n{most}\r\n+OK\r\n"
            )
        );
        let commands = ["MULTI", "SET n 1", "PING", "INCRBY n soon", "INCR n", "EXEC", "QUIT"];
        let all = replies(1 << 20, &commands).await;
        assert!(all.ends_with(&format!("*4\r\n+OK\r\n+PONG\r\n{error}\r\n:2\r\n+OK\r\n")), "{all}");
    }

    #[tokio::test]
    async fn a_client_may_send_a_whole_pipeline_before_it_reads() {
        let echo = format!("ECHO {}", "x".repeat(10_000));
        let all = replies(32 << 20, &[&[&echo[..]; 500][..], &["QUIT"]].concat()).await;
        assert_eq!(all.matches("$10000").count(), 500);
    }

    #[tokio::test]
    async fn values_for_which_there_is_no_memory_are_left_out() {
        let (set, get) = (format!("SET a {}", "x".repeat(10_000)), format!("MGET{}", " a".repeat(100)));
        let all = replies(200_000, &[&set, &get, "GET a", "QUIT"]).await;
        assert!(all.starts_with("+OK\r\n-OOM ") && all.len() < 20_000, "{:.200}", all);
    }

    #[tokio::test]
    async fn a_transaction_without_one_of_its_commands_is_not_carried_out() {
        let commands = [&["MULTI"][..], &["INCR n"; 20], &["EXEC", "GET n", "QUIT"]].concat();
        for budget in 4..24 {
            let few = replies(budget * COMMAND_BYTES, &commands).await;
            assert!(few.contains("-OOM ") && few.ends_with("nothing was done\r\n$-1\r\n+OK\r\n"), "{few}");
        }
        let enough = replies(64 * COMMAND_BYTES, &commands).await;
        assert!(enough.ends_with(":20\r\n$2\r\n20\r\n+OK\r\n"), "{enough}");
    }

    #[tokio::test]
    async fn a_transaction_after_a_refused_watch_is_not_carried_out() {
        let check = async |before: &[&str], is_carried_out: bool| {
            let commands = [before, &["SET n 1", "EXEC", "GET n", "QUIT"]].concat();
            let all = replies(1 << 20, &commands).await;
            let end = if is_carried_out { "*1\r\n+OK\r\n$1\r\n1\r\n" } else { "or a script\r\n$-1\r\n" };
            assert!(all.ends_with(&format!("{end}+OK\r\n")), "{before:?}: {all}");
            assert_eq!(all.contains("QUEUED"), is_carried_out, "{before:?}: {all}");
        };
        check(&["WATCH n", "GET n", "MULTI"], false).await;
        check(&["WATCH other", "MULTI"], false).await;
        check(&["WATCH n", "MULTI", "UNWATCH"], false).await;
        check(&["WATCH n", "EXEC", "DISCARD", "MULTI"], false).await;
        // The watch ends where it would in Redis, so a connection in a pool stays usable.
        check(&["WATCH n", "UNWATCH", "MULTI"], true).await;
        check(&["WATCH n", "RESET", "MULTI"], true).await;
        check(&["WATCH n", "MULTI", "RESET", "MULTI"], true).await;
        check(&["WATCH n", "MULTI", "DISCARD", "MULTI"], true).await;
        check(&["WATCH n", "MULTI", "EXEC", "MULTI"], true).await;
        check(&["MULTI", "WATCH n", "EXEC", "MULTI"], true).await;
    }

    #[tokio::test]
    async fn replies_leave_a_stream_that_buffers_them() {
        let (mut ours, theirs) = tokio::io::duplex(1 << 14);
        tokio::spawn(serve(tokio::io::BufWriter::new(theirs), client(1 << 20).await));
        ours.write_all(b"*1\r\n$4\r\nPING\r\n").await.unwrap();
        assert_eq!(timeout(DELIVERY, ours.read_u8()).await.unwrap().unwrap(), b'+');
    }

    #[tokio::test]
    async fn a_command_that_has_changed_some_of_its_keys_does_not_say_that_nothing_was_done() {
        let all = replies(1 << 20, &["MSET a 1  2", "MGET a ", "QUIT"]).await;
        assert!(all.starts_with("-UNKNOWN 1 of 2 keys failed") && all.contains("-ERR 1 of 2"), "{all}");
    }

    #[tokio::test]
    async fn a_value_that_is_too_large_fails_only_its_own_command() {
        let large = format!("SET a {}", "x".repeat(2 << 20));
        let all = replies(32 << 20, &["MULTI", "SET a 1", &large, "GET a", "EXEC", "QUIT"]).await;
        assert!(all.contains("*3\r\n+OK\r\n-ERR ") && all.ends_with("$1\r\n1\r\n+OK\r\n"), "{all:.300}");
    }

    #[tokio::test]
    async fn scripts_see_the_commands_around_them() {
        let (adds, fails) = ("EVAL redis.call('incr',KEYS[1]) 1 n", "EVAL redis.call('incr',KEYS[1])+{} 1 n");
        let all = replies(1 << 20, &["SET n 1", adds, fails, "INCR n", adds, "GET n", "QUIT"]).await;
        assert!(
            all.starts_with("+OK\r\n:2\r\n-ERR ") && all.ends_with(":3\r\n:4\r\n$1\r\n4\r\n+OK\r\n"),
            "{all}"
        );
    }

    #[tokio::test]
    async fn scripts_are_limited_in_what_they_return_and_change() {
        let endless = "EVAL t={};for\ti=1,1000\tdo\tt[i]=t;end;return(t) 1 a";
        let writes = "EVAL_RO return(redis.call('set',KEYS[1],1)) 1 b";
        let all = replies(32 << 20, &[endless, writes, "EXISTS b", "QUIT"]).await;
        assert!(
            all.contains("too large") && all.contains("read-only") && all.ends_with(":0\r\n+OK\r\n"),
            "{all}"
        );
    }
}
