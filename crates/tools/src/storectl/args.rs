//! The command line.

use super::TOOL;
use super::access::tls::Tls;
use super::access::user::UserCommand;
use super::data::backup::{Backup, Restore};
use super::data::export::Export;
use super::data::import::Import;
use super::group::GroupCommand;
use super::keys::change::{Del, Incr, Prime, Touch};
use super::keys::lock::Lock;
use super::keys::locks::{Locks, Unlock};
use super::keys::ls::Ls;
use super::keys::transact::Transact;
use super::ring::compare::{Repair, Verify};
use super::ring::demo::Demo;
use super::ring::doctor::Doctor;
use super::ring::layout::{Locate, Ring};
use super::ring::remove::Remove;
use super::ring::replicas::SetReplicas;
use super::ring::scrub::Scrub;
use super::ring::status::Status;
use super::ring::stop::{Leave, Shutdown};
use super::ring::top::Top;
use super::ring::traffic::Slow;
use super::ring::upgrade::FinishUpgrade;
use super::ring::watch::Watch;
use super::shared::target::Target;
use crate::cli::help::Headings;
use crate::cli::value::{Get, Put};
use clap::{Parser, Subcommand};

const EXAMPLES: &str = "\
Examples:
  storectl status                           the state of the ring on this machine
  storectl --peer 10.0.0.5:9900 status      the state of that node's ring
  storectl ls user/                         the keys that begin with `user/`; see also get, put and del
  storectl export > all.jsonl               all keys and values; `import` stores them again
  storectl watch                            nodes that join and leave, as it happens
  storectl watch --prefix user/             these keys, and then each change of them
  storectl locate apple                     the nodes that own the key `apple`
  storectl leave 3fa9                       make the node 3fa9... hand its keys over and leave
  storectl --kind location ring             the members of a ring of the location service

NODE is a node's id, its first digits (4 at least), or its HOST:PORT.

Exit codes: 0 ok, 1 no such node or key, 2 wrong usage, 3 unavailable (nothing done), 4 refused or conflict,
or a check found a problem, or keys were left out, 5 outcome unknown.";

/// The help lists only the commands that are named here.
pub(crate) const HEADINGS: &Headings = &[
    ("Keys", &["get", "put", "del", "ls", "touch", "incr", "transact", "watch"]),
    ("Work", &["lock", "locks", "unlock", "group"]),
    ("The state of the ring", &["status", "doctor", "top", "slow", "ring", "locate"]),
    ("Nodes", &["leave", "shutdown", "remove", "replicas", "finish-upgrade"]),
    ("Data", &["backup", "restore", "export", "import", "verify", "repair", "scrub"]),
    ("Security", &["tls", "user"]),
    ("First steps", &["demo", "prime"]),
];

/// Use the keys of a ring, see its state, and administer its nodes, data and users.
#[derive(Parser)]
#[command(name = TOOL, version, after_help = EXAMPLES)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) target: Target,

    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Show the state of the ring and of each node
    Status(Status),
    /// Look for what will cause trouble: clocks, disks, limits, certificates
    Doctor(Doctor),
    /// Watch a new ring lose nothing while its nodes are killed
    Demo(Demo),
    /// List the members and their shares of the keys
    Ring(Ring),
    /// Show the nodes that own a key, whether or not it is stored
    Locate(Locate),
    /// Show the activity of each node, or the busiest keys or clients, updated every second
    Top(Top),
    /// Show the last slow and failed requests, and where their time has gone
    Slow(Slow),
    /// Print changes of keys as they happen, or run a command for each; without a key, changes of the ring
    Watch(Watch),
    /// Write keys and values as lines of JSON
    Export(Export),
    /// Store the keys of an export, or those of Redis, etcd, Consul or a table
    Import(Import),
    /// Save all keys in a directory. The next time, only what has changed since then
    Backup(Backup),
    /// Store the keys of a backup in a ring again
    Restore(Restore),
    /// List keys in order, one per line
    Ls(Ls),
    /// Print the value under a key, byte for byte, as `storeget` does
    #[command(after_help = "\
Examples:
  storectl get apple
  storectl --peer 127.0.0.1:9901 get --local apple      only the copy that this node holds itself
  storectl get --escaped 'photo\\xff\\n'                a key as `storectl ls` prints it")]
    Get(Get),
    /// Store a value under a key, as `storeput` does
    #[command(
        visible_alias = "set",
        after_help = "\
Examples:
  storectl put apple red
  storectl set apple - < photo.jpg          read the value from stdin, byte for byte
  storectl put --ttl 30m session xyz        delete it after half an hour"
    )]
    Put(Put),
    /// Delete a key; deleting a key that doesn't exist is no error
    #[command(visible_aliases = ["rm", "delete"])]
    Del(Del),
    /// Make a value expire after this time from now on, without sending it again
    Touch(Touch),
    /// Add to a number, and print the sum; a key without a value counts as 0
    #[command(visible_alias = "increment")]
    Incr(Incr),
    /// Check, read and write several keys atomically
    Transact(Transact),
    /// Run a command while holding a lock, so that it never runs twice at the same time
    Lock(Lock),
    /// List the locks that are held, with their holders and waiters
    Locks(Locks),
    /// Take a lock from its holder; the next one gets it when that has stopped
    Unlock(Unlock),
    /// Divide work among workers, so that each key has exactly one; show groups and their workers
    #[command(subcommand)]
    Group(GroupCommand),
    /// Store the NATO alphabet as example data: A = Alpha to Z = Zulu
    Prime(Prime),
    /// Check that all owners of each key hold the same data
    Verify(Verify),
    /// Wait until all nodes have copied the writes that they have missed
    Repair(Repair),
    /// Make all nodes read their disks now, and mend what is damaged
    Scrub(Scrub),
    /// Make a node hand its keys over, leave the ring and exit
    Leave(Leave),
    /// Remove a node that is down and won't come back
    Remove(Remove),
    /// Change the number of copies of each key, while the ring serves
    Replicas(SetReplicas),
    /// Wait until the data of version 0.8.0 or older is upgraded, or go on without a node that is down
    FinishUpgrade(FinishUpgrade),
    /// Make and renew certificates, and turn TLS on or off in a running ring
    #[command(subcommand)]
    Tls(Tls),
    /// Say who may read and write which keys, in a ring with TLS
    #[command(subcommand)]
    User(UserCommand),
    /// Stop a node; it stays a member and keeps its keys
    Shutdown(Shutdown),
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn each_command_has_a_heading() {
        assert_eq!(crate::cli::help::without_heading(&Cli::command(), HEADINGS), [""; 0]);
    }
}
