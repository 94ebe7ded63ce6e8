//! The store for clients of Redis. They connect to the same port as all others.
//!
//! This front end only translates. The crate [`thrifty_redis`] declares the commands, and decides which requests they
//! become and what they do with a value.
//!
//! | module | what it does |
//! | --- | --- |
//! | `connection` | the loop of one connection |
//! | `input` | says what that loop waits for |
//! | `reservation` | holds the memory of the connection |
//! | `inline` | tells Redis from HTTP |
//! | `session` | knows the user, and takes each command as it is declared |
//! | `blocked` | lets clients wait for lists, sorted sets and streams |
//! | `host` | carries out what the pipeline of the connection asks for |
//! | `program` | carries out the commands of one change while their keys are locked |
//! | `replies` | makes the replies that take much work |
//! | `paging` | gives programs the pages of trees, and their memory |
//! | `script` | runs Lua scripts |
//! | `subscriber`, `channels` | send a subscriber its messages, and count the subscribers of channels |
//! | `sentinel` | answers as a Sentinel |
//! | `lacking` | finds what clients have asked for in vain |
//! | `listing`, `flush` | list or delete all keys |
//! | `info`, `clients`, `slowlog` | tell monitors about the node, its keys, its connections and its slow requests |
//! | `output` | sends the replies |

mod blocked;
mod channels;
mod clients;
mod connection;
mod flush;
mod host;
mod info;
mod inline;
mod input;
mod keyspace;
mod lacking;
mod listing;
mod output;
mod paging;
mod program;
mod replies;
mod reservation;
mod script;
mod sentinel;
mod session;
mod slowlog;
mod subscriber;

pub(crate) use connection::serve;
pub(crate) use inline::is_redis;
pub(crate) use program::interpreter;

use crate::location::access::Access;
use crate::location::interruptions::Period;
use crate::store::Store;
use crate::wire::bearer::BearerToken;
use crate::wire::budget::Budget;
use crate::wire::{MAX_CONNECTION_BYTES, MAX_MESSAGE_BYTES};
use clients::Clients;
use futures_util::FutureExt;
use info::Statistics;
use parking_lot::Mutex;
use script::{Compiling, Scripts};
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use thrifty_redis::error::Error;
use thrifty_redis::pipeline::Credits;
use thrifty_redis::program::MAX_PROGRAM_BYTES;
use thrifty_redis::resp::MAX_COMMAND_BYTES;
use tonic::Status;

/// How long a request may take, once it may begin.
const TIMEOUT: Duration = Duration::from_secs(2);

/// How long the node works on one program, or on the replies of one read. That includes the waits for threads, memory and
/// pages. A transaction has twice as long.
const LONGEST_WORK: Duration = Duration::from_secs(30);

const _: () = assert!(MAX_COMMAND_BYTES == MAX_MESSAGE_BYTES && MAX_PROGRAM_BYTES == MAX_CONNECTION_BYTES);

/// The result of some work, unless it takes longer than this. Most work ends at once, and so needs no timer.
async fn within<T>(time: Duration, work: impl Future<Output = T>) -> Option<T> {
    let mut work = pin!(work);
    if let Some(result) = work.as_mut().now_or_never() {
        return Some(result);
    }
    tokio::time::timeout(time, work).await.ok()
}

/// Checks the token of a client, or what it may do without one.
pub(crate) type Login = Arc<dyn Fn(Option<BearerToken<'_>>) -> Result<Access, Status> + Send + Sync>;

/// What serves a client.
#[derive(Clone)]
pub(crate) struct Client {
    pub(crate) store: Store,
    /// The memory for the requests of its connection.
    pub(crate) budget: Arc<Budget>,
    /// `None` if everybody may do everything.
    pub(crate) login: Option<Login>,
    pub(crate) memory: Arc<Memory>,
    pub(crate) address: Option<SocketAddr>,
    /// When its connection began. After the next [interruption](crate::core::interruption), none of its commands begins,
    /// and the connection closes. A client that has given up looks like one that has only shut its sending side.
    pub(crate) period: Period,
    /// Whether it has come to the port that is only a Sentinel.
    pub(crate) is_at_sentinel_port: bool,
}

impl Client {
    /// It has sent a command with these words, which this node doesn't have.
    fn lacks(&self, words: &[&[u8]]) {
        lacking::command(words).inspect(|name| self.store.count_unsupported(name, self.address));
    }

    /// It gets this error.
    fn fails(&self, error: &Error) {
        lacking::of_error(error).inspect(|what| self.store.count_unsupported(what, self.address));
    }

    fn scripts(&self) -> Scripts<'_> {
        Scripts { known: &self.store.redis.scripts, compiling: &self.memory.compiling }
    }
}

/// What the node remembers for all of these clients.
#[derive(Default)]
pub(crate) struct Memory {
    /// Further names that `SENTINEL MASTERS` lists.
    master_names: Vec<String>,
    compiling: Compiling,
    statistics: Statistics,
    clients: Clients,
    queues: Arc<blocked::Queues>,
    credits: Mutex<Credits>,
    /// The turn to send a subscriber a large batch of messages.
    large_batches: tokio::sync::Mutex<()>,
}

impl Memory {
    pub(crate) fn new(master_names: Vec<String>) -> Self {
        Memory { master_names, ..Memory::default() }
    }
}
