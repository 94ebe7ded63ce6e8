//! The loop of one connection: it reads commands as far as there is memory for them, and sends their replies.
//!
//! A client may send many commands without waiting for the replies, which come in the order of the commands. If it
//! sends more than the node can take, the connection stops reading. If it shuts its sending side, the commands that
//! have arrived whole are still carried out and answered, up to the first blocking one.

use super::Client;
use super::blocked::{Blocked, Next};
use super::host::Host;
use super::input::{Arrival, Facts, Input, Timer, Wait};
use super::output::Output;
use super::reservation::Reservation;
use super::script::SocketRead;
use super::session::{Awaited, Session, Step, Task};
use super::subscriber::{BATCH_BYTES, Subscriber};
use crate::gateway::offload;
use crate::store::calls::Stage;
use crate::wire::budget::Held;
use bytes::{Bytes, BytesMut};
use futures_util::FutureExt;
use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;
use thrifty_redis::commands::{Change, Context, NO_AUTH};
use thrifty_redis::error::{Code, Error, Unsupported};
use thrifty_redis::pipeline::{MANY_KEYS, Pipeline};
use thrifty_redis::reply::Reply;
use thrifty_redis::resp::{Parser, Received, Rest};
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

/// A script that has changed something gets its reply, even beyond the memory of its connection. At this total, the
/// connection ends.
const MAX_OVERDRAWN_BYTES: usize = 192 << 20;

/// After a command of this size, the buffers that it needed are freed. Otherwise idle connections would keep them.
const LARGE: usize = 16 << 10;

/// How long the rest of what a client sends is read after its last reply.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(2);

/// While the node doesn't read, it looks this often whether the client has gone.
const PROBE_EVERY: Duration = Duration::from_millis(100);

const TOO_LARGE: Error =
    Error::fixed(Code::Err, "a command has at most 4 MiB and 131072 arguments; nothing was done")
        .because(Unsupported::LargeCommand);

/// Serves a connection until the client or the node ends it.
pub(crate) async fn serve(stream: impl AsyncRead + AsyncWrite + Unpin, client: Client) {
    let (mut stage, mut session) = (client.store.stage.subscribe(), Session::new(client.clone()));
    let connection = Box::new(Connection {
        pipeline: Host::pipeline(client.clone(), session.new_access.take()),
        input: Input::Idle,
        output: Output::new(),
        received: BytesMut::new(),
        parser: Parser::default(),
        arguments: Vec::new(),
        session,
        subscriber: None,
        blocked: None,
        borrowed: Vec::new(),
        open_items: 0,
        lacks_memory: None,
        taken: 0,
        has_sent_all: false,
        now: Instant::now(),
        client,
    });
    let stopping = stage.clone();
    tokio::select! {
        () = connection.run(stream, stopping) => {}
        () = changed(&mut stage, |stage| stage == Stage::Ended) => {}
    }
}

/// Waits until the node has reached such a stage.
async fn changed(stage: &mut watch::Receiver<Stage>, is_it: impl Fn(Stage) -> bool) {
    drop(stage.wait_for(|stage| is_it(*stage)).await);
}

/// Waits for the time of a timer. Fails if the connection has to close then.
async fn wait_for_timer(timer: Option<Timer>) -> io::Result<()> {
    let Some(Timer::Decide(at) | Timer::Close(at)) = timer else { return Ok(()) };
    sleep_until(at).await;
    if timer == Some(Timer::Close(at)) { Err(ErrorKind::TimedOut.into()) } else { Ok(()) }
}

/// The state of a connection, without its socket.
struct Connection {
    input: Input,
    output: Output,
    /// What was received and not taken yet.
    received: BytesMut,
    parser: Parser,
    /// The name and the arguments of the command that is being taken.
    arguments: Vec<Bytes>,
    client: Client,
    session: Session,
    pipeline: Pipeline<Host>,
    subscriber: Option<Box<Subscriber>>,
    blocked: Option<Box<Blocked>>,
    /// The memory that large transactions have borrowed, each with the number of replies after which it is free.
    borrowed: Vec<(u64, Held)>,
    /// How many replies the list of an `EXEC` in the output still lacks. No message may come between them.
    open_items: usize,
    /// Since when its commands have waited for others. Those of one pipeline don't wait one after the other.
    lacks_memory: Option<Instant>,
    /// See [`TAKEN_AT_ONCE`].
    taken: usize,
    has_sent_all: bool,
    /// When it last woke up.
    now: Instant,
}

impl Connection {
    async fn run(
        mut self: Box<Self>,
        stream: impl AsyncRead + AsyncWrite + Unpin,
        mut stage: watch::Receiver<Stage>,
    ) {
        let (mut reader, mut writer) = tokio::io::split(stream);
        let mut closing = self.client.store.redis.sentinel.closing.subscribe();
        let period = self.client.period.clone();
        let mut stopping = pin!(async {
            tokio::select! {
                biased;
                () = changed(&mut stage, |stage| stage != Stage::Open) => {}
                _ = closing.changed() => {}
                () = period.ended() => {}
            }
        });
        let mut probe = pin!(sleep(PROBE_EVERY));
        loop {
            if self.has_large_change() {
                self = self.advance_on_thread().await;
            } else {
                self.advance();
            }
            let is_due = |it: &mut Box<Awaited>| {
                self.pipeline.is_idle()
                    || !matches!(**it, Awaited::Change(..) | Awaited::Reset | Awaited::Quit)
            };
            if let Some(awaited) = self.session.awaited.take_if(is_due) {
                self.carry_out(*awaited).boxed().await;
                continue;
            }
            let is_paused = self.taken >= TAKEN_AT_ONCE;
            if is_paused {
                self.taken = 0;
                tokio::task::yield_now().await;
            }
            let facts = self.facts();
            let Wait { reads, probes, timer } = self.input.wait(facts, self.now);
            let is_open = !matches!(self.input, Input::Closed);
            let is_subscribed = is_open && self.subscriber.is_some();
            let lacks_memory = matches!(self.input, Input::WaitingForMemory(_));
            let is_blocked = self.blocked.is_some() && self.pipeline.is_idle();
            // Its messages wait for the memory of other connections.
            let is_starved =
                self.subscriber.as_ref().is_some_and(|it| it.has_unsent()) && !self.output.is_due();
            // The rest of a large argument has its memory already.
            let large = if facts.is_buffer_full { self.parser.announced_bytes() } else { 0 };
            let received = async {
                self.received.reserve(READ_BYTES + large.saturating_sub(self.received.len()));
                reader.read_buf(&mut self.received).await
            };
            let is_well = tokio::select! {
                biased;
                () = poll_fn(|context| self.pipeline.node.poll_results(context)), if facts.is_running || lacks_memory => true,
                sent = self.output.send(&mut writer), if self.output.is_due() => sent.is_ok(),
                () = &mut stopping, if is_open => {
                    self.close();
                    true
                }
                bytes = received, if reads => bytes.map(|bytes| self.has_received(bytes)).is_ok(),
                news = poll_fn(|context| self.subscriber.as_mut().map_or(Poll::Pending, |it| it.poll(context))),
                    if is_subscribed => match (news, &mut self.subscriber) {
                    (Ok(()), Some(subscriber)) => subscriber.wait_for_turn().map(|()| true).await,
                    _ => false,
                },
                // This comes after the read, so that a client that has gone begins no pop.
                () = async { if let Some(blocked) = &mut self.blocked { blocked.wait().await } }, if is_blocked => true,
                () = async {}, if is_paused => true,
                () = &mut probe, if probes || is_starved => {
                    probe.as_mut().reset(Instant::now() + PROBE_EVERY);
                    self.output.probe(&mut writer).is_ok()
                }
                due = wait_for_timer(timer), if timer.is_some() => due.is_ok(),
                else => return drop(self.end(reader.unsplit(writer)).await),
            };
            if !is_well {
                drop((reader, writer));
                return self.finish_without_client().boxed().await;
            }
        }
    }

    /// Goes on without the client while its commands have messages, or its writes wait for earlier ones. Those may
    /// commit in any case, and some clients never wait for their replies.
    async fn finish_without_client(mut self: Box<Self>) {
        (self.subscriber, self.blocked) = (None, None);
        if !self.pipeline.may_publish() {
            // Its long reads end, as they do when it closes the connection in order.
            self.pipeline.node.has_sent_all.send_replace(true);
        }
        self.close();
        let last_write = self.pipeline.last_waiting_write();
        while self.pipeline.may_publish() || last_write >= Some(self.pipeline.undelivered().start) {
            self.output = Output::new();
            self = self.advance_on_thread().await;
            if self.pipeline.is_running() {
                poll_fn(|context| self.pipeline.node.poll_results(context)).await;
            } else if self.output.bytes() == 0 {
                return;
            }
        }
    }

    /// Does what the session has waited for.
    async fn carry_out(&mut self, awaited: Awaited) {
        let (step, bytes) = match awaited {
            Awaited::Time => return self.client.store.requests.confirmed_time().map(drop).await,
            Awaited::Flush => return self.client.store.redis.scripts.flush_others().await,
            Awaited::Scripts(hashes, command) => {
                self.client.scripts().find(&hashes).await;
                self.session.misses.add(hashes, Instant::now());
                let Some(command) = command else { return };
                self.session.resume(command)
            }
            Awaited::Change(change, _) => match self.change_subscriptions(change).await {
                Ok(()) => return self.session.show(),
                Err(why) if matches!(why.code(), Code::Err | Code::NoAuth | Code::NoPerm) => {
                    (Step::One(Task::Done(Reply::Error(why))), 0)
                }
                // Some clients ignore an error here, and would wait for ever. All subscribe again on a new connection.
                Err(why) => (Step::Last(Reply::Error(why)), 0),
            },
            Awaited::Quit => {
                self.subscriber.iter_mut().for_each(|it| it.end_with(Reply::OK));
                return self.close();
            }
            Awaited::Reset => {
                (self.subscriber, self.session.subscriptions) = Default::default();
                (self.session.reset(), 0)
            }
        };
        self.add(step, bytes);
        self.session.show();
        self.pipeline.end_read();
        self.submit();
    }

    async fn change_subscriptions(&mut self, change: Change) -> Result<(), Error> {
        self.session.check_ring()?;
        let subscriber = match &mut self.subscriber {
            Some(subscriber) => subscriber,
            none => none.insert(Box::new(Subscriber::new(
                self.client.clone(),
                self.session.access.clone().ok_or(NO_AUTH)?,
            )?)),
        };
        self.session.subscriptions = subscriber.change(change).await?;
        Ok(())
    }

    fn facts(&self) -> Facts {
        Facts {
            is_buffer_full: self.received.len() >= READ_AHEAD,
            has_sent_all: self.has_sent_all,
            is_running: self.pipeline.is_running(),
            is_behind: self.pipeline.is_behind(),
            stuck_at: self.output.stuck_at(),
            keeps_memory: self.session.queued_bytes() + self.pipeline.node.reservation.of_next() > 0,
        }
    }

    fn has_received(&mut self, bytes: usize) {
        self.has_sent_all = bytes == 0;
        if self.has_sent_all {
            self.pipeline.node.has_sent_all.send_replace(true);
        }
        let read = SocketRead {
            continues_input: self.received.len() > bytes,
            fills_buffer: self.received.len() == self.received.capacity(),
        };
        self.session.misses.has_read(read, Instant::now);
        self.input.arrival().into_iter().for_each(|arrival| arrival.receive(bytes, Instant::now()));
    }

    /// Takes no further commands.
    fn close(&mut self) {
        self.input = Input::Closed;
        self.blocked.take_if(|blocked| !blocked.is_trying());
        if self.blocked.is_some() {
            self.pipeline.node.cancel_requests();
        }
        self.subscriber.iter_mut().for_each(|it| it.close());
        self.reservation().end_command();
    }

    /// Its memory, with what the session and the output use now.
    fn reservation(&mut self) -> &mut Reservation {
        let blocked = self.blocked.as_ref().map_or(0, |blocked| 2 * blocked.bytes);
        self.pipeline.node.reservation.count(self.session.queued_bytes() + blocked + self.output.bytes());
        &mut self.pipeline.node.reservation
    }

    /// Frees the memory that is not used.
    fn settle(&mut self) {
        let bytes = self.pipeline.bytes();
        self.reservation().settle(bytes);
        if bytes + self.output.bytes() > MAX_OVERDRAWN_BYTES {
            self.pipeline.node.cancel_requests();
            self.close();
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
    async fn advance_on_thread(mut self: Box<Self>) -> Box<Self> {
        let asked = Instant::now();
        offload::run(usize::MAX, move || {
            self.input.arrival().into_iter().for_each(|arrival| arrival.since += asked.elapsed());
            self.advance();
            self
        })
        .await
    }

    /// Delivers the replies that are ready, and begins the commands that have arrived.
    fn advance(&mut self) {
        self.now = Instant::now();
        if !matches!(self.input, Input::Closed) && self.client.period.has_ended() {
            self.close();
        }
        if let Some(arrival) = self.input.arrival().filter(|_| self.pipeline.is_behind()) {
            arrival.since = self.now;
        }
        // The results may need the memory of replies that were sent since the last turn.
        self.reservation();
        Host::take_results(&mut self.pipeline);
        self.deliver();
        if self.pipeline.is_behind() {
            self.submit();
        }
        if self.has_sent_all && self.blocked.is_some() {
            self.close();
        }
        while !self.pipeline.is_behind() && (self.unblock() || self.take_commands()) {
            self.pipeline.end_read();
            self.submit();
        }
        if self.pipeline.is_behind() {
            return;
        }
        if self.received.is_empty() {
            self.lacks_memory = None;
            self.pipeline.forget_sizes();
        }
        if self.has_sent_all && (self.received.is_empty() || self.input.arrival().is_some()) {
            self.close();
        }
    }

    /// Goes on with the blocking command, once all earlier ones have ended. Returns whether the pipeline has got more.
    #[inline]
    fn unblock(&mut self) -> bool {
        let Some(blocked) = self.blocked.as_mut().filter(|_| self.pipeline.is_idle()) else { return false };
        let (name, bytes) = (blocked.command.name(), blocked.bytes);
        let task = match blocked.next(self.now, self.received.len() >= READ_AHEAD) {
            Next::Wait => return false,
            Next::Try(command) => Task::Command(command),
            Next::Reply(reply) => {
                self.blocked = None;
                Task::Done(reply)
            }
        };
        self.pipeline.add(task, name, bytes, self.session.version);
        true
    }

    fn submit(&mut self) {
        let frees_memory = self.facts().frees_memory(self.now);
        Host::begin(&mut self.pipeline, frees_memory);
        self.deliver();
    }

    /// Moves the replies that are next in order to the output.
    fn deliver(&mut self) {
        let is_due = self.pipeline.deliver(|reply, version| {
            let last_reply;
            let reply = match self.blocked.as_mut().filter(|blocked| blocked.is_trying()) {
                None => reply,
                Some(blocked) => {
                    let ended = blocked.tried(reply, self.now);
                    self.blocked.take_if(|_| ended.is_some() || matches!(self.input, Input::Closed));
                    let Some(ended) = ended else { return };
                    last_reply = ended;
                    &last_reply
                }
            };
            if let Reply::Error(why) = reply {
                self.client.fails(why);
            }
            self.open_items =
                if let Reply::ListOf(items) = reply { *items } else { self.open_items.saturating_sub(1) };
            self.output.push(reply, version);
        });
        let undelivered = self.pipeline.undelivered();
        self.borrowed.extend(self.session.borrowed.drain(..).map(|held| (undelivered.end, held)));
        self.borrowed.retain(|(end, _)| *end > undelivered.start);
        let has_messages = self.subscriber.is_some() && self.deliver_messages();
        self.output.end_push(is_due || has_messages);
        self.settle();
    }

    /// Moves messages and confirmations to the output, as far as that has room. Returns whether there were any.
    fn deliver_messages(&mut self) -> bool {
        let before = self.output.bytes();
        while self.open_items == 0 && self.output.bytes() < BATCH_BYTES {
            self.reservation();
            let fits = |bytes| self.pipeline.reserve(bytes).is_ok();
            let Some(reply) = self.subscriber.as_mut().and_then(|it| it.next(fits)) else { break };
            self.output.push(&reply, self.session.version);
        }
        self.subscriber.take_if(|it| !it.has_unsent() && self.session.subscriptions == (0, 0));
        self.output.bytes() > before
    }

    /// Whether the next command has to wait for an earlier one, outside the pipeline.
    fn is_held_up(&self) -> bool {
        self.session.awaited.is_some()
            || self.blocked.is_some()
            || self.subscriber.as_ref().is_some_and(|it| it.is_confirming())
    }

    /// Takes the commands that have arrived, as far as there is memory for them. Returns whether there were any.
    fn take_commands(&mut self) -> bool {
        let mut has_taken = false;
        while !self.received.is_empty() && self.taken < TAKEN_AT_ONCE && !self.is_held_up() {
            let Some((step, bytes)) = self.next_step(has_taken) else { break };
            has_taken = true;
            self.reservation().end_command();
            self.taken += bytes + if let Step::One(Task::Done(reply)) = &step { reply.bytes() } else { 0 };
            self.add(step, bytes);
        }
        self.arguments.clear();
        if has_taken {
            self.session.show();
        }
        has_taken
    }

    /// Gives the pipeline what follows from a command that takes so much memory.
    #[inline]
    fn add(&mut self, step: Step, bytes: usize) {
        let (name, version) = (self.session.last_command, self.session.version);
        match step {
            Step::One(task) => self.pipeline.add(task, name, bytes, version),
            Step::All(tasks, watched) => self.pipeline.add_all(tasks, watched, version),
            Step::Last(reply) => {
                self.pipeline.add(Task::Done(reply), name, bytes, version);
                self.close();
            }
            Step::Block(blocked) => self.blocked = Some(blocked),
            Step::Later => {}
        }
        // This comes last, so that a `MULTI` with a login in it belongs to the user who has begun it.
        if let Some(access) = self.session.new_access.take() {
            self.pipeline.log_in(access);
        }
    }

    /// What follows from the next command, and the memory that it takes. `None` if it has to wait. It begins no wait
    /// while commands that were taken are `unsubmitted`.
    fn next_step(&mut self, unsubmitted: bool) -> Option<(Step, usize)> {
        match &mut self.input {
            Input::Closed => return None,
            Input::Discarding(_, rest) => match rest.discard(&mut self.received) {
                Ok(true) => self.input = Input::Idle,
                Ok(false) => return None,
                Err(malformed) => return Some((Step::Last(Reply::Error(malformed.into())), 0)),
            },
            Input::Idle | Input::Receiving(_) | Input::WaitingForMemory(_) => {}
        }
        // The memory for a large command, which it has or waits for, covers this.
        let reservation = &self.pipeline.node.reservation;
        let is_covered = reservation.of_next() > 0 || reservation.wanted() > COMMAND_BYTES;
        let reserved =
            match is_covered || self.received.is_empty() || self.pipeline.reserve(COMMAND_BYTES).is_ok() {
                true => Ok(()),
                false if unsubmitted => return None,
                false => self.await_memory(COMMAND_BYTES)?,
            };
        loop {
            return match self.parser.command(&mut self.received, &mut self.arguments) {
                Ok(Received::Command(_)) if self.arguments.is_empty() => continue,
                Ok(Received::Command(text)) => Some(self.take(text, reserved)),
                Ok(Received::Part) if unsubmitted || self.received.is_empty() => {
                    self.input = Input::Idle;
                    self.reservation().end_command();
                    None
                }
                Ok(Received::Part) => self.await_rest(),
                Ok(Received::TooLarge(rest)) => Some(self.discard(rest, TOO_LARGE)),
                Err(malformed) => Some((Step::Last(Reply::Error(malformed.into())), 0)),
            };
        }
    }

    /// Takes a command that is complete, or refuses it if no memory was `reserved`.
    #[inline]
    fn take(&mut self, text: Bytes, reserved: Result<(), Error>) -> (Step, usize) {
        let (name, arguments) = (&self.arguments[0], &self.arguments[1..]);
        let is_large = text.len() > LARGE;
        let bytes = COMMAND_BYTES + text.len() + ARGUMENT_BYTES * arguments.len();
        let step = match reserved {
            Ok(()) => {
                self.lacks_memory = None;
                self.session.take(name, arguments, text, bytes)
            }
            Err(why) => {
                let why = self.session.make_room_for(bytes + READ_AHEAD).unwrap_or(why);
                self.session.refuse(name, why)
            }
        };
        if is_large {
            (self.parser, self.arguments) = Default::default();
            self.received = BytesMut::from(&self.received[..]);
        }
        self.input = Input::Idle;
        (step, bytes)
    }

    /// Gets the memory for the rest of a command that has arrived in part. Returns its refusal if there is none.
    fn await_rest(&mut self) -> Option<(Step, usize)> {
        // A large argument gets all its memory at once. Otherwise many could each get a part, and none would end.
        let size = self.received.len().max(self.parser.announced_bytes());
        self.session.make_room_for(size);
        let refusal = match self.received.len() >= READ_AHEAD {
            false => None,
            true if !self.session.is_logged_in() => Some(NO_AUTH),
            true => self.await_memory(size + READ_BYTES - READ_AHEAD)?.err(),
        };
        if let Some(why) = refusal {
            let rest = self.parser.give_up(&mut self.received, &mut self.arguments);
            return Some(self.discard(rest, why));
        }
        if !matches!(self.input, Input::Receiving(_)) {
            self.input = Input::Receiving(Arrival::begin(self.now));
        }
        self.settle();
        None
    }

    /// Refuses a command before it has arrived.
    fn discard(&mut self, rest: Rest, why: Error) -> (Step, usize) {
        self.input = Input::Discarding(Arrival::begin(self.now), rest);
        (self.session.refuse(self.arguments.first().map_or(b"", |name| name), why), 0)
    }

    /// Gets so many bytes for the next command. `None` while it waits for them, and an error once that is in vain.
    fn await_memory(&mut self, bytes: usize) -> Option<Result<(), Error>> {
        self.settle();
        let lacking = bytes.saturating_sub(self.reservation().of_next());
        let is_own = self.client.budget.held() + lacking > self.client.budget.most();
        let since = self.lacks_memory.unwrap_or(self.now);
        let refuse_at = self.facts().refuse_at(since, is_own, self.now);
        if refuse_at.is_some() {
            self.lacks_memory = Some(since);
        }
        let result = if refuse_at.is_some_and(|at| at <= self.now) {
            self.reservation().take(bytes)
        } else if self.reservation().wait_for(bytes) {
            Ok(())
        } else {
            self.input = Input::WaitingForMemory(refuse_at);
            return None;
        };
        self.lacks_memory.take_if(|_| result.is_ok());
        Some(result)
    }
}

#[cfg(test)]
mod tests;
