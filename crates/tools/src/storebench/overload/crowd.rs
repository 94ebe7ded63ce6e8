//! The crowd: a load generator that keeps very many requests in progress with very little processor time.
//!
//! A real client needs about as much time for a request as the ring does. On the same machine it could never send ten
//! times what the ring can serve, and it would count its own late reads as late answers. So here each connection is one
//! task that sends prepared requests and reads only the status of each answer. It cancels requests that are not
//! answered in time, as a real client does.

use super::frames::{self, End};
use crate::cli::{Exit, Failure};
use crate::storebench::load::options::Load;
use crate::storebench::load::random::Random;
use crate::storebench::load::workload::{Call, CallKind, Workload};
use parking_lot::Mutex;
use prost::Message;
use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::{Duration, Instant};
use thrifty_core::ring::layout::Layout;
use thrifty_core::ring::node::Address;
use thrifty_wire::MAX_STREAMS;
use thrifty_wire::convert::consistency_to;
use thrifty_wire::store::{GetRequest, Options, PutRequest};
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Interval, MissedTickBehavior};

/// The most requests in progress on one connection. A node accepts a few more, so that requests queue in the ring
/// rather than here.
const PER_CONNECTION: u32 = MAX_STREAMS / 16 * 15;

/// How often requests become due.
const TICK: Duration = Duration::from_millis(1);

/// The number of prepared requests of each connection, which it sends in turn.
const READY: usize = 512;

/// No request starts while more than this many bytes wait to be written to the connection.
const MAX_UNSENT: usize = 64 << 10;

/// The numbers of requests by outcome.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Counts {
    pub(crate) good: u64,
    pub(crate) turned_away: u64,
    pub(crate) unavailable: u64,
    pub(crate) unknown: u64,
    pub(crate) other: u64,
    /// Broken connections. Their requests in progress count as unknown.
    pub(crate) lost: u64,
}

impl Counts {
    fn ended(&mut self, end: End) {
        *match end {
            End::Good => &mut self.good,
            End::TurnedAway => &mut self.turned_away,
            End::Unavailable => &mut self.unavailable,
            End::Unknown => &mut self.unknown,
            End::Other => &mut self.other,
        } += 1;
    }
}

/// Sends up to `rate` requests a second for the duration of the load, with up to `most` in progress, and adds their
/// outcomes to `counts`. Each request goes to the first coordinator of its key, unless the load wants any node.
///
/// Preparing the requests may take a second. That is done at once, so the future's time is only that of sending.
pub(crate) fn prepare(
    load: &Load,
    layout: &Layout,
    workload: &Workload,
    (most, rate): (u32, f64),
    counts: &Arc<Mutex<Counts>>,
) -> Result<impl Future<Output = Result<(), Failure>> + use<>, Failure> {
    let nodes = layout.members.len() as u32;
    let each = most.div_ceil(nodes).div_ceil(PER_CONNECTION).max(load.connections.into());
    let connections = nodes * each;
    let mut all = Vec::new();
    for number in 0..connections {
        let member = &layout.members[(number / each) as usize];
        let mine = |key: &[u8]| {
            load.any_node || layout.coordinators(layout.segment(key)).first() == Some(&member.id)
        };
        let mut random = Random::new(u64::from(number) + 1);
        let requests = (0..READY).filter_map(|_| {
            let asks = std::iter::repeat_with(|| workload.ask(0, &mut random));
            let ask = asks.take(100).find(|ask| mine(&ask.key))?;
            Some(message(load, ask))
        });
        let requests: Vec<_> = requests.collect();
        if requests.is_empty() || requests.iter().any(|(_, message)| message.len() + 5 > frames::MAX_FRAME) {
            let text = "a crowd needs values of less than 16 KiB, and more keys than nodes";
            return Err(Failure::new(Exit::Usage, text));
        }
        let address = member.address.clone();
        let rate = rate / f64::from(connections);
        let most = (most / connections).max(1) as usize;
        let (time, timeout, counts) = (load.seconds, load.connect.timeout(), counts.clone());
        let (path, message) = &requests[0];
        let first = frames::request(Some((&address, timeout.as_millis() as u32)), path, message);
        let requests = requests.iter().map(|(path, message)| frames::request(None, path, message)).collect();
        all.push(async move {
            let connection = Connection::connect(&address).await.map_err(|error| {
                Failure::new(Exit::Unavailable, format!("the crowd can't connect to {address}: {error}"))
            })?;
            Member { address, first, requests, timeout, most, rate, counts, connection }.run(time).await;
            Ok::<_, Failure>(())
        });
    }
    Ok(async move {
        let mut all = JoinSet::from_iter(all);
        while let Some(one) = all.join_next().await {
            one.map_err(|error| Failure::new(Exit::Unknown, format!("a crowd failed: {error}")))??;
        }
        Ok(())
    })
}

/// The gRPC path and message of a request.
fn message(load: &Load, ask: Call) -> (&'static str, Vec<u8>) {
    let consistency = consistency_to(load.consistency.into());
    let options = Some(Options { consistency, ..Options::default() });
    let Call { kind, key, value } = ask;
    if kind == CallKind::Get {
        let get = GetRequest { key, options, ..Default::default() };
        return ("/thrifty.store.v1.StoreService/Get", get.encode_to_vec());
    }
    let put = PutRequest { key, value, options, ..PutRequest::default() };
    ("/thrifty.store.v1.StoreService/Put", put.encode_to_vec())
}

/// One member of the crowd. It has one connection, and opens another one if that breaks.
struct Member {
    address: Address,
    /// The first request of a connection, which defines the headers that the others refer to.
    first: Vec<u8>,
    requests: Vec<Vec<u8>>,
    timeout: Duration,
    most: usize,
    rate: f64,
    counts: Arc<Mutex<Counts>>,
    connection: Connection,
}

/// A connection.
struct Connection {
    stream: TcpStream,
    incoming: Vec<u8>,
    outgoing: Vec<u8>,
    /// When each request was sent, starting with the oldest in progress; `None` if it has ended.
    sent: VecDeque<Option<Instant>>,
    /// The stream of the first entry in `sent`.
    oldest: u32,
    under_way: usize,
    /// The flow-control window: how many bytes the node accepts now.
    window: i64,
    /// Bytes received since the last window update to the node.
    received: u32,
}

impl Connection {
    async fn connect(address: &Address) -> io::Result<Self> {
        let stream = TcpStream::connect(address.to_string()).await?;
        stream.set_nodelay(true)?;
        Ok(Connection {
            stream,
            incoming: Vec::new(),
            outgoing: frames::greeting(),
            sent: VecDeque::new(),
            oldest: 1,
            under_way: 0,
            window: frames::FIRST_WINDOW,
            received: 0,
        })
    }
}

impl Member {
    /// Sends requests for this time, then waits for those in progress.
    async fn run(mut self, time: Duration) {
        let (start, mut due_before) = (Instant::now(), 0);
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let now = Instant::now();
            if now - start < time {
                let due = ((now - start).as_secs_f64() * self.rate) as u64;
                self.start(due - due_before, now);
                due_before = due;
            } else if self.connection.under_way == 0 {
                return;
            }
            if self.exchange(&mut ticks).await.is_err() {
                self.counts.lock().unknown += self.connection.under_way as u64;
                self.counts.lock().lost += 1;
                match Connection::connect(&self.address).await {
                    Ok(connection) => self.connection = connection,
                    Err(_gone) => return,
                }
            }
        }
    }

    /// Sends and receives once, or waits for the next tick.
    async fn exchange(&mut self, ticks: &mut Interval) -> io::Result<()> {
        self.write()?;
        let interest = match self.connection.outgoing.is_empty() {
            true => Interest::READABLE,
            false => Interest::READABLE | Interest::WRITABLE,
        };
        tokio::select! {
            _ = ticks.tick() => {}
            ready = self.connection.stream.ready(interest) => { ready?; }
        }
        self.read()?;
        self.give_up(Instant::now());
        Ok(())
    }

    /// Starts up to `count` requests, as far as the limits allow.
    fn start(&mut self, count: u64, now: Instant) {
        for _ in 0..count {
            if self.connection.under_way >= self.most
                || self.connection.outgoing.len() > MAX_UNSENT
                || self.connection.window < frames::MAX_FRAME as i64
            {
                return;
            }
            let number = self.connection.oldest as usize / 2 + self.connection.sent.len();
            let at = number % self.requests.len();
            let request = if number == 0 { &mut self.first } else { &mut self.requests[at] };
            frames::address(request, number as u32 * 2 + 1);
            self.connection.outgoing.extend_from_slice(request);
            self.connection.window -= request.len() as i64;
            self.connection.sent.push_back(Some(now));
            self.connection.under_way += 1;
        }
    }

    /// Cancels requests that were not answered in time.
    fn give_up(&mut self, now: Instant) {
        while let Some(sent) = self.connection.sent.front() {
            if let Some(sent) = sent {
                if now - *sent < self.timeout {
                    return;
                }
                let cancel = frames::CANCEL.to_be_bytes();
                frames::put(
                    &mut self.connection.outgoing,
                    frames::RST_STREAM,
                    0,
                    self.connection.oldest,
                    &cancel,
                );
                self.counts.lock().ended(End::Unknown);
                self.connection.under_way -= 1;
            }
            self.connection.sent.pop_front();
            self.connection.oldest += 2;
        }
    }

    /// Counts the outcome of a request, unless it was cancelled before.
    fn ended(&mut self, stream: u32, end: End) {
        let at = stream.checked_sub(self.connection.oldest).map(|ahead| ahead as usize / 2);
        if at.and_then(|at| self.connection.sent.get_mut(at)).and_then(Option::take).is_some() {
            self.counts.lock().ended(end);
            self.connection.under_way -= 1;
        }
    }

    fn write(&mut self) -> io::Result<()> {
        match self.connection.stream.try_write(&self.connection.outgoing) {
            Ok(written) => _ = self.connection.outgoing.drain(..written),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn read(&mut self) -> io::Result<()> {
        loop {
            match self.connection.stream.try_read_buf(&mut self.connection.incoming) {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(_) => self.handle_frames()?,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    }

    /// Handles the frames that have arrived completely.
    fn handle_frames(&mut self) -> io::Result<()> {
        let incoming = std::mem::take(&mut self.connection.incoming);
        let mut rest = &incoming[..];
        while let Some((frame, after)) = frames::take(rest) {
            rest = after;
            let number = || frame.payload.first_chunk().map_or(0, |bytes| u32::from_be_bytes(*bytes));
            match frame.kind {
                frames::HEADERS if frame.flags & frames::END_STREAM != 0 => {
                    self.ended(frame.stream, frames::end(frame.payload));
                }
                frames::RST_STREAM => self.ended(frame.stream, End::Other),
                frames::DATA => self.connection.received += frame.payload.len() as u32,
                frames::WINDOW_UPDATE if frame.stream == 0 => self.connection.window += i64::from(number()),
                frames::SETTINGS | frames::PING if frame.flags & frames::ACK == 0 => {
                    let answer = if frame.kind == frames::PING { frame.payload } else { &[] };
                    frames::put(&mut self.connection.outgoing, frame.kind, frames::ACK, 0, answer);
                }
                frames::GOAWAY => {
                    let why = String::from_utf8_lossy(frame.payload.get(8..).unwrap_or_default());
                    return Err(io::Error::other(format!("the node closes the connection: {why}")));
                }
                _ => {}
            }
        }
        if self.connection.received > 1 << 20 {
            frames::put(
                &mut self.connection.outgoing,
                frames::WINDOW_UPDATE,
                0,
                0,
                &self.connection.received.to_be_bytes(),
            );
            self.connection.received = 0;
        }
        self.connection.incoming = rest.to_vec();
        Ok(())
    }
}
