//! Greedy clients. Each connection sends the same bytes again and again, as fast as the node takes them.

use crate::rig::Node;
use crate::rig::redis::{Connection, connect};
use redis::Commands;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;

/// The number of connections of a client that has many.
const MANY: u8 = 200;

/// A client that gives up does so after this time, and connects again.
const PATIENCE: Duration = Duration::from_millis(500);

/// The number of hashes with large fields, and that of the fields of each. Together they exceed the cache of pages.
const HASHES: usize = 6;
const FIELDS: usize = 20;

const ORIGINS: [Origin; 3] = [Origin::OneConnection, Origin::ManyConnections, Origin::ManyAddresses];

/// What a greedy client does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Work {
    Puts,
    Gets,
    Appends,
    TransactionsOnOneKey,
    TransactionsOnManyKeys,
    Scripts,
    Listings,
    OrderedListings,
    Keys,
    Watches,
    /// Waits for 128 empty lists, gives up, and begins again.
    BlockedClients,
    UnreadReplies,
    AbandonedRequests,
    /// Gets and appends of small values, and then of others.
    AfterSmallValues,
    /// Publishes.
    Messages,
    /// Subscribes to the channel on which all its connections publish, and doesn't read.
    UnreadMessages,
    /// Asks for `PUBSUB CHANNELS`, while each node has as many channels as it lists.
    ListedChannels,
    /// Publishes one byte at a time between larger commands. A member hangs, so the node keeps the messages.
    KeptMessages,
    /// Reads twenty fields of a megabyte each.
    LargeFields,
    /// Reads twenty elements of that size.
    LargeRanges,
    /// Asks for the same, and doesn't read.
    UnreadRanges,
    /// Picks thousands of random members of a large set, gives up, and begins again. A small load has one such read on each
    /// connection, and a large one as many as it can send.
    LongReads,
    /// Runs scripts that never end.
    LongScripts,
}

/// Where it comes from. It never has the address of the modest client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Origin {
    OneConnection,
    ManyConnections,
    ManyAddresses,
}

/// The size of its values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Size {
    Small,
    Large,
}

/// A row of the table.
#[derive(Clone, Copy, Debug)]
pub(super) struct Load(pub(super) Work, pub(super) Origin, pub(super) Size);

impl Size {
    /// The number of values that the ring has of this size.
    pub(super) fn count(self) -> usize {
        if self == Size::Small { 2_000 } else { 32 }
    }

    /// The key of one of them.
    pub(super) fn key(self, number: usize) -> String {
        format!("{self:?}/{}", number % self.count())
    }

    /// It can't be compressed, and has room for appends.
    pub(super) fn value(self) -> Vec<u8> {
        rand::random_iter().take(if self == Size::Small { 100 } else { 1_000_000 }).collect()
    }
}

/// Stores the collections that greedy clients read.
pub(super) fn store_collections(node: &Node<'_>) {
    let (mut redis, value) = (connect(node), Size::Large.value());
    for at in 0..HASHES * FIELDS {
        redis.hset::<_, _, _, ()>(format!("hash/{}", at / FIELDS), at % FIELDS, &value).unwrap();
    }
    for _ in 0..2 * FIELDS {
        redis.rpush::<_, _, ()>("list", &value).unwrap();
    }
    for first in (0..100_000).step_by(5_000) {
        redis.sadd::<_, _, ()>("set", Vec::from_iter(first..first + 5_000)).unwrap();
    }
}

impl Load {
    /// The rows that need only strings.
    pub(super) fn on_strings() -> impl Iterator<Item = Load> {
        use Work::*;
        let works = [
            Puts,
            Gets,
            Appends,
            TransactionsOnOneKey,
            TransactionsOnManyKeys,
            Scripts,
            Listings,
            OrderedListings,
            Keys,
            Watches,
            BlockedClients,
            UnreadReplies,
            AbandonedRequests,
            AfterSmallValues,
            Messages,
            UnreadMessages,
            ListedChannels,
            // It comes last, because the modest client may lose its lock while a member hangs.
            KeptMessages,
        ];
        let pairs = works.into_iter().flat_map(move |work| ORIGINS.map(|origin| (work, origin)));
        let loads =
            pairs.flat_map(|(work, origin)| [Size::Small, Size::Large].map(|size| Load(work, origin, size)));
        loads.filter(|load| !matches!(load, Load(KeptMessages, _, Size::Large)))
    }

    /// The rows that need [collections](store_collections).
    pub(super) fn on_collections() -> impl Iterator<Item = Load> {
        let works =
            [Work::LargeFields, Work::LargeRanges, Work::UnreadRanges, Work::LongReads, Work::LongScripts];
        works.into_iter().flat_map(|work| ORIGINS.map(|origin| Load(work, origin, Size::Large)))
    }

    pub(super) fn uses_collections(self) -> bool {
        Load::on_collections().any(|load| load.0 == self.0)
    }

    pub(super) fn has_hanging_member(self) -> bool {
        self.0 == Work::KeptMessages
    }

    /// Connects the subscribers that it needs at these nodes.
    pub(super) fn subscribers(self, nodes: &[Node<'_>]) -> Vec<Connection> {
        let Load(Work::ListedChannels, _, size) = self else { return Vec::new() };
        let (count, width) = if size == Size::Small { (24_000, 5) } else { (240, 4_000) };
        let mut subscribers = Vec::new();
        for (number, node) in nodes.iter().enumerate() {
            let channels = Vec::from_iter((0..count).map(|channel| format!("{number}:{channel:0width$}")));
            let mut subscriber = connect(node);
            subscriber
                .send_packed_command(&redis::cmd("SUBSCRIBE").arg(&channels).get_packed_command())
                .unwrap();
            for _ in channels {
                assert!(subscriber.next().starts_with("subscribe"));
            }
            subscribers.push(subscriber);
        }
        subscribers
    }

    /// Waits for its scripts, which go on without their client, and keep their keys locked.
    pub(super) fn wait_for_scripts(self, node: &Node<'_>) {
        if self.0 == Work::LongScripts {
            let mut redis = connect(node);
            for number in 1..=MANY {
                assert_eq!(redis.say(&format!("APPEND own/{number} x")).parse::<u64>().map(drop), Ok(()));
            }
        }
    }

    /// Runs until the result is dropped. Adds the bytes that it gets to `received`.
    pub(super) fn start(self, node: SocketAddr, received: &Arc<AtomicU64>) -> JoinSet<()> {
        let (Load(work, origin, size), mut connections) = (self, JoinSet::new());
        let value = Arc::new(size.value());
        for number in 1..=if origin == Origin::OneConnection { 1 } else { MANY } {
            let from = Ipv4Addr::new(127, 0, 1, if origin == Origin::ManyAddresses { number } else { 1 });
            let (value, received) = (value.clone(), received.clone());
            connections.spawn(async move {
                let requests = work.requests(size, &value, number.into(), node);
                loop {
                    let socket = TcpSocket::new_v4().unwrap();
                    socket.bind((from, 0).into()).unwrap();
                    let mut stream = socket.connect(node).await.unwrap();
                    if work == Work::LongScripts {
                        // After an orderly close, the node would still owe each script its five seconds.
                        stream.set_zero_linger().unwrap();
                    }
                    let flood = work.flood(size, &mut stream, &requests, &received);
                    let gives_up = matches!(
                        work,
                        Work::Watches | Work::BlockedClients | Work::AbandonedRequests | Work::LongReads
                    );
                    let _ =
                        tokio::time::timeout(if gives_up { PATIENCE } else { Duration::MAX }, flood).await;
                    // A reset tells the node that this client has gone.
                    stream.set_zero_linger().unwrap();
                }
            });
        }
        connections
    }
}

impl Work {
    /// The requests of the connection with this number.
    fn requests(self, size: Size, value: &[u8], number: usize, node: SocketAddr) -> Vec<u8> {
        let (mut all, own) = (redis::pipe(), format!("own/{number}"));
        let keys = |size: Size| (number..).take(size.count()).map(move |at| size.key(at));
        let http =
            |more| format!("GET /v1/kv?prefix={size:?}/&{more} HTTP/1.1\r\nhost: {node}\r\n\r\n").into();
        match self {
            Work::Puts | Work::AbandonedRequests => {
                let count = if size == Size::Small { size.count() } else { 1 };
                (0..count).for_each(|at| _ = all.set(format!("{own}/{}", at % 100), value));
            }
            Work::Gets | Work::UnreadReplies => keys(size).for_each(|key| _ = all.get(key)),
            Work::Appends => keys(size).for_each(|key| _ = all.append(key, "x")),
            Work::TransactionsOnOneKey => _ = all.atomic().incr("contended", 1).set(own, value),
            Work::TransactionsOnManyKeys => {
                keys(size).take(8).for_each(|key| _ = all.get(key));
                all.atomic().set(own, value);
            }
            Work::Scripts => {
                let copy = "return redis.call('SET', KEYS[2], redis.call('GET', KEYS[1]))";
                keys(size).for_each(|key| _ = all.cmd("EVAL").arg(copy).arg(2).arg(key).arg(&own));
            }
            Work::Messages | Work::UnreadMessages => {
                if self == Work::UnreadMessages {
                    all.cmd("HELLO").arg(3).cmd("SUBSCRIBE").arg("flood");
                }
                (0..if size == Size::Small { size.count() } else { 1 })
                    .for_each(|_| _ = all.publish("flood", value));
            }
            Work::ListedChannels => _ = all.cmd("PUBSUB").arg("CHANNELS").arg("*:unused"),
            Work::KeptMessages => {
                // The node replaces its read buffer after a command of 16 KiB, so this one is just below that.
                all.cmd("SCRIPT").arg("EXISTS").arg(vec![b'v'; 15_000]).publish("flood", "x");
            }
            Work::BlockedClients => {
                let width = if size == Size::Small { 4 } else { 4_000 };
                let lists = (0..128).map(|list| format!("{own}/{list:0width$}"));
                all.cmd("BLPOP").arg(Vec::from_iter(lists)).arg(0);
            }
            Work::LargeFields => {
                _ = all.cmd("HMGET").arg(format!("hash/{}", number % HASHES)).arg(Vec::from_iter(0..FIELDS))
            }
            Work::LargeRanges | Work::UnreadRanges => {
                _ = all.cmd("LRANGE").arg("list").arg(number % FIELDS).arg(number % FIELDS + FIELDS - 1)
            }
            Work::LongReads => _ = all.srandmember_multiple("set", 4_000),
            Work::LongScripts => _ = all.cmd("EVAL").arg("while true do end").arg(1).arg(own),
            Work::Listings => return http("values=true"),
            Work::OrderedListings => return http("values=true&order=ascending"),
            Work::Watches => return http("watch"),
            Work::Keys => _ = all.keys(format!("{size:?}/*")),
            Work::AfterSmallValues => {
                keys(Size::Small).chain(keys(size)).for_each(|key| _ = all.get(&key).append(&key, "x"));
            }
        }
        all.get_packed_pipeline()
    }

    /// Returns when the node has closed the connection.
    async fn flood(self, size: Size, stream: &mut TcpStream, requests: &[u8], received: &AtomicU64) {
        let (mut reader, mut writer) = stream.split();
        let write = async {
            while writer.write_all(requests).await.is_ok() {
                if matches!(
                    (self, size),
                    (Work::BlockedClients | Work::LongScripts, _) | (Work::LongReads, Size::Small)
                ) {
                    std::future::pending::<()>().await;
                }
            }
        };
        let read = async {
            let mut buffer = vec![0; 64 << 10];
            while let Ok(bytes @ 1..) = reader.read(&mut buffer).await {
                received.fetch_add(bytes as u64, Ordering::Relaxed);
                if matches!(self, Work::UnreadReplies | Work::UnreadMessages | Work::UnreadRanges) {
                    std::future::pending::<()>().await;
                }
            }
        };
        tokio::select! { () = write => {}, () = read => {} }
    }
}
