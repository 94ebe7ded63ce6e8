//! The loop of one connection: it reads commands as far as there is memory for them, and sends their replies.
//!
//! A client may send many commands without waiting for the replies, which come in the order of the commands. If it
//! sends more than the node can take, the connection stops reading. If it shuts its sending side, the commands that
//! have arrived whole are still carried out and answered.

use super::Client;
use super::host::Host;
use super::output::{DELIVERY, Output};
use super::session::{Session, Step, Task};
use crate::core::redis::pipeline::{MANY_KEYS, Pipeline};
use crate::core::redis::reply::Reply;
use crate::core::redis::resp::{Parser, Received, Rest};
use crate::core::redis::script::lacked_command;
use crate::gateway::offload;
use crate::store::calls::Stage;
use crate::wire::arrival::{ARRIVAL, renews_timeout};
use crate::wire::budget::Held;
use bytes::{Bytes, BytesMut};
use futures_util::FutureExt;
use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::pin::pin;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// The memory of a command while it runs, besides its arguments and its reply.
const COMMAND_BYTES: usize = 1 << 10;

/// The memory of an argument while its command runs, besides its bytes.
const ARGUMENT_BYTES: usize = 128;

/// The most bytes of further commands that are read while others run. They don't count against the memory budget.
const READ_AHEAD: usize = 64 << 10;

/// The most bytes that are read at once.
const READ_BYTES: usize = 8 << 10;

/// Other tasks run when the commands that were taken, and the replies that were ready at once, have so much memory.
/// That is about 200 small commands. A large request of another client waits for several turns of every connection.
const TAKEN_AT_ONCE: usize = 256 << 10;

/// After a command of this size, the buffers that it needed are freed. Otherwise idle connections would keep them.
const LARGE: usize = 16 << 10;

/// How long the rest of what a client sends is read after its last reply.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(2);

/// While a command has to wait for memory, the node looks this often whether there is some.
const MEMORY_CHECK: Duration = Duration::from_millis(10);

/// How long an open `MULTI` waits for memory that other connections use. They may be waiting for its memory, too.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(2);

/// While the node doesn't read, it looks this often whether the client has gone.
const PROBE_EVERY: Duration = Duration::from_millis(100);

const TOO_LARGE: &str = "ERR a command has at most 4 MiB and 131072 arguments; nothing was done";

/// Serves a connection until the client or the node ends it.
pub(crate) async fn serve(stream: impl AsyncRead + AsyncWrite + Unpin, client: Client) {
    let (mut stage, Ok(held)) = (client.store.stage.subscribe(), client.budget.hold(0)) else { return };
    let mut session = Session::new(client.clone());
    let connection = Box::new(Connection {
        pipeline: Host::pipeline(client.clone(), session.new_access.take()),
        output: Output::new(held),
        received: BytesMut::new(),
        parser: Parser::default(),
        arguments: Vec::new(),
        arriving: None,
        discarding: None,
        session,
        lacks_memory: None,
        taken: 0,
        reads: true,
        has_sent_all: false,
        client,
    });
    let stopping = stage.clone();
    tokio::select! {
        _ended = connection.run(stream, stopping) => {}
        () = changed(&mut stage, |stage| stage == Stage::Ended) => {}
    }
}

/// Waits until the node has reached such a stage.
async fn changed(stage: &mut watch::Receiver<Stage>, is_it: impl Fn(Stage) -> bool) {
    drop(stage.wait_for(|stage| is_it(*stage)).await);
}

/// The state of a connection, without its socket.
struct Connection {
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
    pipeline: Pipeline<Host>,
    /// Since when the connection has had no memory for its next command.
    lacks_memory: Option<Instant>,
    /// See [`TAKEN_AT_ONCE`].
    taken: usize,
    /// Whether further commands are taken.
    reads: bool,
    /// Whether the client has shut its sending side.
    has_sent_all: bool,
}

/// A command that has arrived in part.
struct Arriving {
    /// When its timeout has begun.
    since: Instant,
    held: Held,
    /// The bytes in `held`.
    counted: usize,
}

impl Arriving {
    /// Waits until there is memory for `bytes`. The rest of the command stays with the client until then.
    async fn make_room(&mut self, bytes: usize) {
        let needed = bytes.saturating_sub(READ_AHEAD);
        while self.counted < needed {
            match self.held.grow(needed - self.counted) {
                Ok(()) => self.counted = needed,
                Err(_) => sleep(MEMORY_CHECK).await,
            }
        }
    }
}

impl Connection {
    async fn run(
        mut self: Box<Self>,
        stream: impl AsyncRead + AsyncWrite + Unpin,
        mut stage: watch::Receiver<Stage>,
    ) -> io::Result<()> {
        let (mut reader, mut writer) = tokio::io::split(stream);
        let mut stopping = pin!(changed(&mut stage, |stage| stage != Stage::Open));
        let mut probe = pin!(sleep(PROBE_EVERY));
        loop {
            let is_waiting;
            (is_waiting, self) =
                if self.has_large_change() { self.advance_on_thread().await } else { (self.advance(), self) };
            if std::mem::take(&mut self.session.awaits_time) {
                self.client.store.requests.confirmed_time().boxed().await;
                continue;
            }
            let is_paused = self.taken >= TAKEN_AT_ONCE;
            if is_paused {
                self.taken = 0;
                tokio::task::yield_now().await;
            }
            if self.has_sent_all && (self.received.is_empty() || self.arriving.is_some()) {
                (self.reads, self.arriving) = (false, None);
            }
            let reads = self.reads
                && !self.has_sent_all
                && (self.arriving.is_some() || self.received.len() < READ_AHEAD);
            let deadline = self.arriving.as_ref().map(|arriving| arriving.since + ARRIVAL);
            let is_running = self.pipeline.is_running();
            let received = async {
                let before = self.received.len();
                // A large argument gets all its memory at once. Otherwise many could each get a part, and none would end.
                let mut room = READ_BYTES;
                if let Some(arriving) = self.arriving.as_mut().filter(|_| before + READ_BYTES > READ_AHEAD) {
                    room += self.parser.announced_bytes().saturating_sub(before);
                    arriving.make_room(before + room).await;
                }
                self.received.reserve(room);
                let read = reader.read_buf(&mut self.received).await;
                if let Some(arriving) = &mut self.arriving
                    && renews_timeout(before, self.received.len())
                {
                    arriving.since = Instant::now();
                }
                read
            };
            tokio::select! {
                biased;
                () = poll_fn(|context| self.pipeline.node.poll_results(context)), if is_running => {}
                sent = self.output.send(&mut writer), if self.output.is_due() => sent?,
                () = &mut stopping, if self.reads => self.reads = false,
                received = received, if reads => self.has_sent_all = received? == 0,
                () = async {}, if is_paused => {}
                () = &mut probe, if !reads && (is_running || is_waiting) => {
                    probe.as_mut().reset(Instant::now() + PROBE_EVERY);
                    self.output.probe(&mut writer)?;
                }
                () = async { sleep(MEMORY_CHECK).await }, if is_waiting && !is_running => {}
                () = async { sleep_until(deadline.unwrap_or_else(Instant::now)).await },
                    if reads && deadline.is_some() =>
                {
                    return Err(ErrorKind::TimedOut.into());
                }
                else => return self.end(reader.unsplit(writer)).await,
            }
        }
    }

    /// Ends the connection after the last reply. What the client still sends is read and discarded. Otherwise it would
    /// see a broken connection, and not the reply that says why.
    async fn end(&mut self, mut stream: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<()> {
        stream.shutdown().await?;
        let discard = async {
            while stream.read_buf(&mut self.received).await? > 0 {
                self.received.clear();
            }
            Ok(())
        };
        timeout(DISCARD_TIMEOUT, discard).await.unwrap_or(Ok(()))
    }

    /// Whether a [large](MANY_KEYS) command or `MULTI` is arriving or running.
    fn has_large_change(&self) -> bool {
        self.parser.announced() > MANY_KEYS
            || self.session.queued_bytes() > MANY_KEYS * ARGUMENT_BYTES
            || self.pipeline.has_large_change()
    }

    /// [Advances](Connection::advance) on a blocking thread. The wait for one doesn't count as the client's delay.
    async fn advance_on_thread(mut self: Box<Self>) -> (bool, Box<Self>) {
        let asked = Instant::now();
        offload::run(usize::MAX, move || {
            if let Some(arriving) = &mut self.arriving {
                arriving.since += asked.elapsed();
            }
            (self.advance(), self)
        })
        .await
    }

    /// Delivers the replies that are ready, and begins the commands that have arrived. Returns whether some of them
    /// have to wait.
    fn advance(&mut self) -> bool {
        Host::take_results(&mut self.pipeline);
        self.deliver();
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
        let frees_memory = self.frees_memory();
        Host::begin(&mut self.pipeline, frees_memory);
        self.deliver();
    }

    /// Moves the replies that are next in order to the output, and frees the memory that is not used.
    fn deliver(&mut self) {
        let is_due = self.pipeline.deliver(|reply, version| {
            if let Reply::Error(why) = reply {
                lacked_command(why).into_iter().for_each(|name| self.client.lacks(name));
            }
            self.output.push(reply, version);
        });
        self.output.end_push(is_due);
        Host::release_unused(&self.pipeline);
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
        // Others free the memory of their replies within that time.
        let timeout = if self.session.queued_bytes() > 0 { MEMORY_TIMEOUT } else { DELIVERY };
        self.frees_memory()
            || (!is_own && self.lacks_memory.get_or_insert_with(Instant::now).elapsed() < timeout)
    }

    /// Takes the commands that have arrived, as far as there is memory for them. Returns whether there were any.
    fn take_commands(&mut self) -> bool {
        let mut has_taken = false;
        while self.reads
            && !self.received.is_empty()
            && self.taken < TAKEN_AT_ONCE
            && !self.session.awaits_time
        {
            let has_memory = self.arriving.as_ref().is_some_and(|arriving| arriving.counted > 0);
            let reserved = if has_memory { Ok(()) } else { self.pipeline.reserve(COMMAND_BYTES) };
            if reserved.is_ok() {
                self.lacks_memory = None;
            } else if has_taken || self.waits_for_memory() {
                self.arriving = None;
                break;
            }
            let Some((step, bytes)) = self.next_step(reserved) else { break };
            (has_taken, self.arriving) = (true, None);
            self.pipeline.node.queued_bytes = self.session.queued_bytes();
            self.taken += bytes + if let Step::One(Task::Done(reply)) = &step { reply.bytes() } else { 0 };
            let (name, version) = (self.session.last_command, self.session.version);
            match step {
                Step::One(task) => self.pipeline.add(task, name, bytes, version),
                Step::All(tasks, watched) => self.pipeline.add_all(tasks, watched, version),
                Step::Last(reply) => {
                    self.pipeline.add(Task::Done(reply), name, bytes, version);
                    self.reads = false;
                }
            }
            // This comes last, so that a `MULTI` with a login in it belongs to the user who has begun it.
            if let Some(access) = self.session.new_access.take() {
                self.pipeline.log_in(access);
            }
        }
        self.arguments.clear();
        if has_taken {
            self.session.show();
        }
        has_taken
    }

    /// What follows from the next command if it is complete, and the memory that it takes.
    fn next_step(&mut self, reserved: Result<(), String>) -> Option<(Step, usize)> {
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
                    if self
                        .session
                        .make_room_for(self.received.len().max(self.parser.announced_bytes()))
                        .is_some()
                    {
                        self.pipeline.node.queued_bytes = self.session.queued_bytes();
                        self.deliver();
                    }
                    // The rest of this command may need that memory, and would wait for it for ever.
                    if self.received.len() + READ_BYTES > READ_AHEAD {
                        Host::release_unused(&self.pipeline);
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
                        Err(why) => {
                            let why = self.session.make_room_for(bytes + READ_AHEAD).unwrap_or(&why);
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
mod tests;
