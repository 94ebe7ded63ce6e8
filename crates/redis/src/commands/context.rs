//! What a command that runs [at once](super::Runs::AtOnce) can ask of its connection and its node.

use crate::error::Error;
use crate::reply::{Reply, Version};
use bytes::Bytes;
use thrifty_core::record::database::Database;

/// What a node is at the port of a connection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Role {
    /// A master without replicas. It also answers as a Sentinel.
    Master,
    /// It fails, so Sentinels name another master.
    Failing,
    /// Only a Sentinel, which lists these names of masters.
    Sentinel(Vec<Bytes>),
}

/// The session of a connection implements this.
pub trait Context {
    /// The number of the connection on its node.
    fn id(&self) -> i64;

    fn role(&self) -> Role;

    fn version(&self) -> Version;

    fn set_version(&mut self, version: Version);

    /// Whether the client has said who it is, or need not.
    fn is_logged_in(&self) -> bool;

    /// The user is empty if the client has named none.
    fn log_in(&mut self, user: &[u8], password: &[u8]) -> Result<(), Error>;

    /// After `None`, commands for keys fail.
    fn select(&mut self, database: Option<Database>);

    /// Forgets the watched keys.
    fn unwatch(&mut self);

    /// The name that the client has given its connection. It is empty without one.
    fn name(&self) -> Bytes;

    fn set_name(&mut self, name: Bytes);

    fn set_library_name(&mut self, name: String);

    fn set_library_version(&mut self, version: String);

    /// The line that describes this connection.
    fn describe_connection(&mut self) -> String;

    /// The lines of the connections that pass this filter, as far as the user may see them.
    fn list_connections(&mut self, filter: &[Bytes]) -> Result<Reply, Error>;

    /// The settings of Redis that have a meaning on this node, with their values.
    fn settings(&self) -> Vec<(&'static str, String)>;

    /// The entries of the slow requests that the user may see, from the newest on.
    fn slow_requests(&self) -> Result<Vec<Reply>, Error>;

    fn forget_slow_requests(&mut self) -> Result<(), Error>;

    /// The number of owners of a key.
    fn owners(&self) -> usize;

    /// Remembers a script, and returns its hash.
    fn load_script(&mut self, source: &Bytes) -> Result<String, Error>;

    fn has_script(&self, hash: &[u8]) -> bool;

    /// Forgets all scripts. So do the other nodes, if the user may write.
    fn flush_scripts(&mut self);
}
