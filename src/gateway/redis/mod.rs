//! The store for clients of Redis. They connect to the same port as all others.
//!
//! This front end only translates. Commands become requests of the store, and its results become replies. The core
//! keeps the order of each key, and the key's coordinator carries out all that depends on its value. What a command
//! does with a value is stated in the core's module `redis`.
//!
//! A client may send many commands without waiting for the replies, which come in the order of the commands. If it
//! sends more than the node can take, the connection stops reading. If it disconnects, commands that have not begun are
//! dropped, like requests over HTTP.
//!
//! | module | what it does |
//! | --- | --- |
//! | `resp` | reads commands |
//! | `names` | knows which commands there are |
//! | `session` | knows the user, and answers commands that concern no key |
//! | `pipeline` | submits the commands of a connection, and puts their replies in order |
//! | `call` | chooses the request for the commands of one key, or of one transaction |
//! | `program` | carries out such commands while their keys are locked |
//! | `script` | runs Lua scripts |
//! | `listing` | lists keys |
//! | `info` | tells monitors about the node and its keys |
//! | `output` | sends the replies |

mod call;
mod info;
mod listing;
mod names;
mod output;
mod pipeline;
mod program;
mod resp;
mod script;
mod session;

pub(crate) use program::interpreter;

use crate::core::redis::reply::Reply;
use crate::core::ring::protocol::TRANSACTIONS;
use crate::location::access::Access;
use crate::store::Store;
use crate::store::calls::Stage;
use crate::wire::budget::{Budget, Held};
use crate::wire::token::Token;
use bytes::{Bytes, BytesMut};
use info::Statistics;
use output::Output;
use pipeline::Pipeline;
use resp::{Parser, Received, Rest};
use script::Scripts;
use session::{Session, Step, Task};
use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::Status;

/// The memory of a command while it runs, besides its arguments and its reply.
const COMMAND_BYTES: usize = 1 << 10;

/// The memory of an argument while its command runs, besides its bytes.
const ARGUMENT_BYTES: usize = 128;

/// The most bytes of further commands that are read while others run. They don't count against the memory budget.
const READ_AHEAD: usize = 64 << 10;

/// The most bytes that are read at once.
const READ_BYTES: usize = 8 << 10;

/// After a command of this size, the buffers that it needed are freed. Otherwise idle connections would keep them.
const LARGE: usize = 16 << 10;

/// How long a command may take to arrive completely.
const ARRIVAL: Duration = Duration::from_secs(12);

/// How long the client may take to read the replies that are ready.
const DELIVERY: Duration = Duration::from_secs(30);

/// How long the rest of what a client sends is read after its last reply.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(2);

/// While a command has to wait for memory, the node looks this often whether there is some.
const MEMORY_CHECK: Duration = Duration::from_millis(10);

/// How long a command waits for memory that other connections use. They may be waiting, too.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(2);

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

impl Client {
    /// Whether commands for several keys are atomic. Otherwise each key changes by itself.
    fn has_transactions(&self) -> bool {
        self.store.ring.location().layout().is_some_and(|layout| layout.speaks(TRANSACTIONS))
    }
}

/// What the node remembers for all of these clients.
#[derive(Default)]
pub(crate) struct Memory {
    scripts: Scripts,
    statistics: Statistics,
}

/// Serves a connection until the client or the node ends it.
pub(crate) async fn serve(stream: impl AsyncRead + AsyncWrite + Unpin, client: Client) {
    let (mut stage, Ok(held)) = (client.store.stage.subscribe(), client.budget.hold(0)) else { return };
    let (reader, writer) = tokio::io::split(stream);
    let mut connection = Connection {
        reader,
        writer,
        pipeline: Pipeline::new(client.clone(), held.another_beyond(0)),
        output: Output::new(held),
        received: BytesMut::new(),
        parser: Parser::default(),
        arguments: Vec::new(),
        arriving: None,
        discarding: None,
        session: Session::new(client.clone()),
        lacks_memory: None,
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
    /// The name and the arguments of the command that is being taken.
    arguments: Vec<Bytes>,
    /// Set while the next command is incomplete.
    arriving: Option<Arriving>,
    /// The rest of a command that is too large.
    discarding: Option<Rest>,
    client: Client,
    session: Session,
    pipeline: Pipeline,
    /// Since when the connection has had no memory for its next command.
    lacks_memory: Option<Instant>,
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
                Err(_) => sleep(MEMORY_CHECK).await,
            }
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    async fn run(&mut self, mut stage: watch::Receiver<Stage>) -> io::Result<()> {
        let mut stopping = pin!(changed(&mut stage, |stage| stage != Stage::Open));
        loop {
            let is_waiting = self.advance();
            let reads = self.reads && (self.arriving.is_some() || self.received.len() < READ_AHEAD);
            let deadline = self.arriving.as_ref().map(|arriving| arriving.since + ARRIVAL);
            let is_running = self.pipeline.is_running();
            let received = async {
                if let Some(arriving) = &mut self.arriving {
                    arriving.make_room(self.received.len()).await;
                }
                self.received.reserve(READ_BYTES);
                self.reader.read_buf(&mut self.received).await
            };
            tokio::select! {
                biased;
                () = poll_fn(|context| self.pipeline.poll_results(context)), if is_running => {}
                sent = self.output.send(&mut self.writer), if self.output.is_due() => sent?,
                () = &mut stopping, if self.reads => self.reads = false,
                received = received, if reads => {
                    if received? == 0 {
                        // The client is gone. Its commands must not begin any more.
                        return Ok(());
                    }
                }
                () = async { sleep(MEMORY_CHECK).await }, if is_waiting && !is_running => {}
                () = async { sleep_until(deadline.unwrap_or_else(Instant::now)).await },
                    if reads && deadline.is_some() =>
                {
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

    /// Delivers the replies that are ready, and begins the commands that have arrived. Returns whether some of them
    /// have to wait.
    fn advance(&mut self) -> bool {
        self.pipeline.deliver(&mut self.output);
        if self.pipeline.is_behind() {
            self.submit();
        }
        while !self.pipeline.is_behind() && self.take_commands() {
            self.pipeline.end_read();
            self.submit();
        }
        let is_waiting =
            self.pipeline.is_behind() || (self.reads && !self.received.is_empty() && self.arriving.is_none());
        if is_waiting {
            // It is not the client that is slow now.
            self.arriving = None;
        } else if self.received.is_empty() {
            self.lacks_memory = None;
            self.pipeline.forget_sizes();
        }
        is_waiting
    }

    fn submit(&mut self) {
        self.pipeline.submit(self.frees_memory());
        self.pipeline.deliver(&mut self.output);
    }

    /// Whether this connection will have more memory soon, because its commands end or the client reads its replies.
    /// A client can be stuck only if the node has stopped reading what it sends.
    fn frees_memory(&self) -> bool {
        let is_stuck = || self.received.len() >= READ_AHEAD && Instant::now() >= self.output.stuck_at();
        self.pipeline.is_running() || (self.output.is_due() && !is_stuck())
    }

    /// Whether a command for which there is no memory should wait for it. Otherwise it is refused.
    fn waits_for_memory(&mut self) -> bool {
        let is_own = self.client.budget.held() + COMMAND_BYTES > self.client.budget.most();
        self.frees_memory()
            || (!is_own && self.lacks_memory.get_or_insert_with(Instant::now).elapsed() < MEMORY_TIMEOUT)
    }

    /// Takes the commands that have arrived, as far as there is memory for them. Returns whether there were any.
    fn take_commands(&mut self) -> bool {
        let mut has_taken = false;
        while self.reads && !self.received.is_empty() {
            let reserved = self.pipeline.reserve(COMMAND_BYTES);
            if reserved.is_ok() {
                self.lacks_memory = None;
            } else if has_taken || self.waits_for_memory() {
                self.arriving = None;
                break;
            }
            let Some((step, bytes)) = self.next_step(reserved) else { break };
            (has_taken, self.arriving) = (true, None);
            if let Some(access) = self.session.new_access.take() {
                self.pipeline.log_in(access);
            }
            self.pipeline.queued_bytes = self.session.queued_bytes();
            match step {
                Step::One(task) => self.pipeline.add(task, bytes, self.session.version),
                Step::All(tasks, watched) => self.pipeline.add_all(tasks, watched, self.session.version),
                Step::Last(reply) => {
                    self.pipeline.add(Task::Done(reply), bytes, self.session.version);
                    self.reads = false;
                }
            }
        }
        self.arguments.clear();
        has_taken
    }

    /// What follows from the next command if it is complete, and the memory that it takes.
    fn next_step(&mut self, reserved: Result<(), Status>) -> Option<(Step, usize)> {
        loop {
            let received = match &mut self.discarding {
                Some(rest) => rest.discard(&mut self.received).map(|all| match all {
                    true => Received::TooLarge(*rest),
                    false => Received::Part,
                }),
                None => self.parser.command(&mut self.received, &mut self.arguments),
            };
            match received {
                Ok(Received::Part) if self.received.is_empty() && self.discarding.is_none() => return None,
                Ok(Received::Part) => {
                    if self.session.make_room_for(self.received.len()).is_some() {
                        self.pipeline.queued_bytes = self.session.queued_bytes();
                        self.pipeline.deliver(&mut self.output);
                    }
                    let strangers = self.client.strangers.as_ref().filter(|_| !self.session.is_known());
                    let arriving = || {
                        let held = strangers.unwrap_or(&self.client.budget).hold(0).ok()?;
                        Some(Arriving { since: Instant::now(), held, counted: 0 })
                    };
                    self.arriving = self.arriving.take().or_else(arriving);
                    return None;
                }
                Ok(Received::TooLarge(rest)) if self.discarding.is_none() => self.discarding = Some(rest),
                Ok(Received::TooLarge(_)) => {
                    self.discarding = None;
                    return Some((self.session.refuse(b"", TOO_LARGE.into()), 0));
                }
                Ok(Received::Command(text)) => {
                    let Some((name, arguments)) = self.arguments.split_first() else { continue };
                    let is_large = text.len() > LARGE;
                    let bytes = COMMAND_BYTES + text.len() + ARGUMENT_BYTES * arguments.len();
                    let step = match reserved {
                        Ok(()) => self.session.take(name, arguments, text, bytes),
                        Err(status) => {
                            let why =
                                self.session.make_room_for(bytes + READ_AHEAD).unwrap_or(status.message());
                            self.session.refuse(name, format!("OOM {why}"))
                        }
                    };
                    if is_large {
                        (self.parser, self.arguments) = Default::default();
                        self.received = BytesMut::from(&self.received[..]);
                    }
                    return Some((step, bytes));
                }
                Err(malformed) => return Some((Step::Last(Reply::Error(malformed.to_string())), 0)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::ring::layout::Kind;
    use crate::core::ring::node::NodeId;
    use crate::core::testing::ring_of;
    use crate::location::state::NodeState;
    use crate::location::{LocationConfig, agent};
    use crate::storage::engine::memory::MemoryEngine;
    use crate::storage::vault::MemoryVault;

    /// The only member of a ring without transactions. It runs programs.
    async fn store() -> Store {
        let mut state = NodeState::open(Arc::new(MemoryVault::new())).unwrap();
        (state.id, state.layout) = (NodeId(1), Some(Arc::new(ring_of(1, 1, 4))));
        let store =
            Store::new(&state, Arc::new(MemoryEngine::new()), None, Default::default(), interpreter());
        let config = LocationConfig { kind: Kind::Store, ..LocationConfig::default() };
        let address = "127.0.0.1:1".parse().unwrap();
        let (location, agent) = agent::start(address, config, state, false, Arc::new(store.clone()));
        store.attach(location.clone());
        tokio::spawn(agent);
        tokio::spawn(store.clone().housekeeping());
        location.watch().wait_for(Option::is_some).await.unwrap();
        store
    }

    async fn client(budget: usize) -> Client {
        let (budget, memory) = (Budget::new(budget), Arc::default());
        let store = store().await;
        Client { store, budget, strangers: None, login: None, memory }
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_has_sent_its_whole_pipeline_may_read_slowly() {
        let (mut ours, theirs) = tokio::io::duplex(1 << 14);
        tokio::spawn(serve(theirs, client(4 << 20).await));
        let value = format!("$100000\r\n{}\r\n", "x".repeat(100_000));
        let mut expect = async |sent: String, expected: String| {
            ours.write_all(sent.as_bytes()).await.unwrap();
            sleep(Duration::from_secs(5)).await;
            let mut replies = vec![0; expected.len()];
            for (part, expected) in replies.chunks_mut(100).zip(expected.as_bytes().chunks(100)) {
                ours.read_exact(part).await.unwrap();
                assert_eq!(part.escape_ascii().to_string(), expected.escape_ascii().to_string());
            }
        };
        expect(format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n{value}"), "+OK\r\n".into()).await;
        expect("*2\r\n$3\r\nGET\r\n$1\r\nk\r\n".repeat(100), value.repeat(100)).await;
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
    async fn commands_wait_for_memory_that_other_connections_use() {
        let (all, client) = (Budget::new(1 << 20), client(0).await);
        let others = all.hold(all.most()).unwrap();
        let (mut ours, theirs) = tokio::io::duplex(1 << 14);
        ours.write_all(b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1\r\n1\r\n").await.unwrap();
        let mut serving = Box::pin(serve(theirs, Client { budget: all.share(1 << 19), ..client }));
        assert!(futures_util::poll!(&mut serving).is_pending());
        drop(others);
        tokio::spawn(serving);
        assert_eq!(ours.read_u8().await.unwrap(), b'+');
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

    #[tokio::test(start_paused = true)]
    async fn a_transaction_that_exceeds_the_memory_of_its_connection_hears_the_limit() {
        for (size, count) in [(1, 2000), (300_000, 5)] {
            let set = format!("SET k {}", "x".repeat(size));
            let commands = [&["MULTI"][..], &vec![&*set; count], &["EXEC", "GET k", "QUIT"]].concat();
            let replies = replies(1 << 20, &commands).await;
            assert!(replies.contains("-EXECABORT the commands of a MULTI have at most"), "{replies}");
            assert!(replies.ends_with("$-1\r\n+OK\r\n"), "{replies}");
        }
    }

    #[tokio::test]
    async fn a_transaction_after_a_refused_watch_is_not_carried_out() {
        let check = async |before: &[&str], is_carried_out: bool| {
            let commands = [before, &["SET n 1", "EXEC", "GET n", "QUIT"]].concat();
            let all = replies(1 << 20, &commands).await;
            let end = if is_carried_out {
                "*1\r\n+OK\r\n$1\r\n1\r\n"
            } else {
                "refused; nothing was done\r\n$-1\r\n"
            };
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
    async fn a_value_that_is_too_large_fails_only_its_own_command() {
        let large = format!("SET a {}", "x".repeat(2 << 20));
        let all = replies(32 << 20, &["MULTI", "SET a 1", &large, "GET a", "EXEC", "QUIT"]).await;
        assert!(all.contains("*3\r\n+OK\r\n-ERR ") && all.ends_with("$1\r\n1\r\n+OK\r\n"), "{all:.300}");
    }

    #[tokio::test]
    async fn scripts_see_the_commands_around_them() {
        let (adds, fails) =
            ("EVAL return(redis.call('incr',KEYS[1])) 1 n", "EVAL return(redis.call('incr',KEYS[1])+{}) 1 n");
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
