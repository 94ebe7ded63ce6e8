//! The store for clients of Redis. They connect to the same port as all others.
//!
//! This front end only translates. Commands become requests of the store, and its results become replies. The core
//! keeps the order of each key, and the key's coordinator carries out all that depends on its value. What a command
//! does with a value is stated in the core's module `redis`.
//!
//! | module | what it does |
//! | --- | --- |
//! | `connection` | the loop of one connection |
//! | `resp`, `inline` | read commands |
//! | `names` | knows which commands there are |
//! | `session` | knows the user, and answers commands that concern no key |
//! | `pipeline` | submits the commands of a connection, and puts their replies in order |
//! | `call` | chooses the request for the commands of one key, or of one transaction |
//! | `program` | carries out such commands while their keys are locked |
//! | `script` | runs Lua scripts |
//! | `replies` | makes the replies from the result of a request |
//! | `listing`, `flush` | list or delete all keys |
//! | `info`, `clients`, `slowlog` | tell monitors about the node, its keys, its connections and its slow requests |
//! | `output` | sends the replies |

mod call;
mod clients;
mod connection;
mod flush;
mod info;
mod inline;
mod keyspace;
mod listing;
mod names;
mod output;
mod pipeline;
mod program;
mod replies;
mod resp;
mod script;
mod session;
mod slowlog;

pub(crate) use connection::serve;
pub(crate) use inline::is_redis;
pub(crate) use program::interpreter;

use crate::core::ring::protocol::TRANSACTIONS;
use crate::location::access::Access;
use crate::store::Store;
use crate::wire::bearer::BearerToken;
use crate::wire::budget::Budget;
use clients::Clients;
use info::Statistics;
use script::Scripts;
use std::net::SocketAddr;
use std::sync::Arc;
use tonic::Status;

/// Checks the token of a client, or what it may do without one.
pub(crate) type Login = Arc<dyn Fn(Option<BearerToken<'_>>) -> Result<Access, Status> + Send + Sync>;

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
    pub(crate) address: Option<SocketAddr>,
}

impl Client {
    /// It has sent a command that this node doesn't have.
    fn lacks(&self, command: &str) {
        self.store.count_unsupported(command, self.address);
    }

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
    clients: Clients,
}
