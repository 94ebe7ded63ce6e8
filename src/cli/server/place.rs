//! Chooses the data directory and the port of a node.
//!
//! Options may name them. Without options, the server looks for the first unused directory under `./thrifty-data/` that
//! belongs to a member of the ring, and resumes that node. Its port is the one in the directory's name, or another one
//! if that is in use. If there is no such directory, the server takes one whose node left the ring or was removed from
//! it. Otherwise it takes the next free port and makes a directory with that name.
//!
//! The node of a new directory joins the ring of the other nodes under `./thrifty-data/`, rather than making a second
//! one.

use super::damage::Damaged;
use super::options::Parsed;
use super::protection;
use crate::cli::socket;
use crate::core::ring::layout::{Kind, Layout};
use crate::core::ring::node::{Address, NodeId, ShortId};
use crate::core::ring::replacement::Predecessor;
use crate::location::LocationError;
use crate::location::state::founder::GaveWay;
use crate::location::state::{
    self, Memory, installed, peek, removed_from, save_departure, save_predecessor, save_was_removed, whose,
};
use crate::node::open_engine;
use crate::storage::StorageError;
use crate::storage::data_dir::{DataDir, DataDirError};
use crate::wire::channel::LOOPBACK_PORTS;
use anyhow::Context;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::net::TcpListener;

/// The folder with the data directories of all nodes of a kind, each named by its port. The kinds have separate
/// folders, so that a node never picks a directory of the other kind.
fn root(kind: Kind) -> &'static Path {
    Path::new(match kind {
        Kind::Store => "thrifty-data",
        Kind::Location => "thrifty-data/location",
    })
}

/// Why a node can't use a directory or port. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PlaceError {
    /// The node is new, and a setting has a mistake with which it could begin an empty ring.
    #[error("{0}")]
    Mistaken(String),

    /// The directory's node has required TLS, and has no certificate now.
    #[error(
        "the node in {} has required TLS, and would now let every client do everything: add --tls DIR. To turn TLS \
         off, take the steps of `storectl tls status --back`{}",
        path.display(),
        if *may_add_insecure { ", or add --insecure" } else { "" }
    )]
    WithoutTls {
        /// The directory.
        path: PathBuf,
        /// Whether `--insecure` would make the node start.
        may_add_insecure: bool,
    },

    /// Another program listens on the node's port.
    #[error("{0} is in use: choose another port with --port, or leave it out to take the next free one")]
    InUse(SocketAddr),

    /// Another program listens on a gate's port.
    #[error("{0} is in use: choose another port for --gate")]
    GateInUse(SocketAddr),

    /// Another program listens on the port of the Sentinel.
    #[error("{0} is in use: choose another --sentinel-port")]
    SentinelInUse(SocketAddr),

    /// The operating system refuses to bind the address.
    #[error("can't listen on {address}")]
    Unbound {
        /// The address.
        address: SocketAddr,
        /// The reason.
        source: io::Error,
    },

    /// Every port of the range is in use, or its directory is.
    #[error(
        "no port from {} to {} is free with a directory to use: give one with --port and --data-dir",
        LOOPBACK_PORTS.start(),
        LOOPBACK_PORTS.end()
    )]
    NoPort,

    /// The directory belongs to a node of the other kind.
    #[error("{} belongs to a {kind} node: start it with `{program}`, or give another --data-dir", path.display())]
    OtherKind {
        /// The directory.
        path: PathBuf,
        /// The kind of that node.
        kind: &'static str,
        /// The program that runs such nodes.
        program: &'static str,
    },

    /// The directory belongs to a node of another ring.
    #[error("{} belongs to ring {ring:?}: give --ring {ring:?}, or another --data-dir", path.display())]
    OtherRing {
        /// The directory.
        path: PathBuf,
        /// The name of that ring.
        ring: String,
    },

    /// `--replace` has no id, and an empty directory doesn't give one either.
    #[error(
        "{} is empty and doesn't say which member to replace: give --replace=ID (`storectl status` has the \
         ids), or leave --replace out",
        path.display()
    )]
    NothingToReplace {
        /// The directory.
        path: PathBuf,
    },

    /// The directory is damaged or to be replaced, and its ring has no other member.
    #[error("{why}; its node is the only one of its ring, so none can replace it: {}", match kind {
        Kind::Store => "to go on with all that can still be read, start with --salvage",
        Kind::Location => "to begin a new ring, start with --replace and --bootstrap",
    })]
    Alone {
        /// The damage that was found.
        why: String,
        /// The kind of the ring.
        kind: Kind,
    },

    /// The node's state is damaged, and the other members lack a majority or some keys without it.
    #[error(
        "{why}, and the other members are too few to replace this node by themselves: start with --replace, and \
         then run `storectl remove {id} --force`, which explains the risk"
    )]
    Needed {
        /// The damage that was found.
        why: String,
        /// The id of the node.
        id: NodeId,
    },

    /// `--replace` has no id, and the directory is not damaged.
    #[error(
        "{} is not damaged: leave --replace out to continue with its data, or give the data up with --replace={id}",
        path.display()
    )]
    Sound {
        /// The directory.
        path: PathBuf,
        /// The id of its node.
        id: NodeId,
    },
}

/// The place of a node that was removed from its ring.
pub(crate) struct Former {
    pub(crate) bound: SocketAddr,
    /// Its directory; `None` if it kept its data in memory.
    pub(crate) path: Option<PathBuf>,
}

/// A bound listener and the directory to use with it.
pub(crate) struct Place {
    pub(crate) listener: TcpListener,
    pub(crate) address: Address,
    pub(crate) directory: Option<Arc<DataDir>>,
    /// Whether a new node makes a ring without looking for one.
    pub(crate) bootstrap: bool,
    /// The ring that a new node has to join.
    pub(crate) known: Option<Arc<Layout>>,
}

/// Chooses a place. `again` is the place of the former node if this process starts over with a new one.
pub(crate) fn choose(kind: Kind, options: &Parsed, again: Option<&Former>) -> anyhow::Result<Place> {
    let listen = again.map(|former| former.bound).or(options.listen);
    if options.memory {
        if again.is_none() {
            check_settings(options)?;
        }
        let listener = match listen {
            Some(address) => bind(address)?,
            None => next_free_port(|_| true)?,
        };
        return place(options, listener, None);
    }
    // The port is bound before the directory is opened, for two reasons: "port in use" is a clearer message than
    // "directory in use", and a start that fails must not leave a new directory behind.
    if let Some(path) = again.and_then(|former| former.path.as_ref()).or(options.data_dir.as_ref()) {
        // The engine opens only in a process that has a working directory.
        if path.is_absolute() && std::env::current_dir().is_err() {
            std::env::set_current_dir("/")
                .context("the working directory is gone, and / can't replace it")?;
        }
        let listener = match listen {
            Some(address) => bind(address)?,
            None => next_free_port(|_| true)?,
        };
        let directory = open(options, path)?;
        fits(kind, options, &directory)?;
        return place(options, listener, Some(directory));
    }
    let root = root(kind);
    if let Some(address) = listen {
        let listener = bind(address)?;
        let port = listener.local_addr()?.port();
        let directory = open(options, &root.join(port.to_string()))?;
        fits(kind, options, &directory)?;
        return place_in(root, kind, options, listener, directory);
    }
    let directories: Vec<(u16, PathBuf)> =
        DataDir::candidates(root).into_iter().filter_map(|path| Some((port_of(&path)?, path))).collect();
    for wanted in [Memory::Member(kind), Memory::Left(kind), Memory::Removed(kind)] {
        let mut elsewhere = None;
        for (port, path) in &directories {
            let Some(directory) = unused(path)? else { continue };
            let (memory, ring) = recall(&directory).with_context(|| format!("{}", path.display()))?;
            if memory != wanted || ring.as_deref() != Some(&options.ring) {
                continue;
            }
            match socket::listen(([127, 0, 0, 1], *port)) {
                Ok(listener) => return place(options, listener, Some(directory)),
                Err(_) => elsewhere = elsewhere.or(Some((port, directory))),
            }
        }
        // A node's id doesn't depend on its port, so it can resume on another one.
        if let Some((port, directory)) = elsewhere {
            let listener = next_free_port(|port| directories.iter().all(|(of, _)| *of != port))?;
            news!(
                "port {port} is in use by another program: the node of that port continues on another port"
            );
            return place(options, listener, Some(directory));
        }
    }
    check_settings(options)?;
    loop {
        let mut directory = None;
        let listener = next_free_port(|port| {
            let opened = DataDir::open(root.join(port.to_string())).ok();
            directory = opened.filter(|d| {
                fits(kind, options, d).is_ok() && peek(&d.vault()).is_ok_and(|(m, _)| m == Memory::Fresh)
            });
            directory.is_some()
        })?;
        if let Some(directory) = directory {
            return place_in(root, kind, options, listener, directory);
        }
    }
}

/// Fails if a new node must not start with these settings.
fn check_settings(options: &Parsed) -> Result<(), PlaceError> {
    let refusal = options.mistakes.iter().find_map(|mistake| mistake.refusal.clone());
    refusal.map_or(Ok(()), |why| Err(PlaceError::Mistaken(why)))
}

/// Opens a directory, or makes it.
fn open(options: &Parsed, path: &Path) -> anyhow::Result<DataDir> {
    if let Err(mistaken) = check_settings(options)
        && is_new(path)
    {
        return Err(mistaken.into());
    }
    Ok(DataDir::open(path)?)
}

/// Whether a directory is missing, or no node in it was ever in a ring.
pub(super) fn is_new(path: &Path) -> bool {
    match DataDir::facts(path) {
        Ok(Some(vault)) => peek(&vault).is_ok_and(|(memory, _)| memory == Memory::Fresh),
        Ok(None) => true,
        Err(_) => false,
    }
}

/// A place with one of the directories under `root`. If the directory is new, its node joins the ring of the other
/// directories, unless the options name a ring or its nodes.
fn place_in(
    root: &Path,
    kind: Kind,
    options: &Parsed,
    listener: TcpListener,
    directory: DataDir,
) -> anyhow::Result<Place> {
    let told = options.bootstrap || !options.peers.is_empty() || options.replace.is_some();
    let is_new = !told && recall(&directory)?.0 == Memory::Fresh;
    let known = if is_new { ring_under(root, kind, &options.ring)? } else { None };
    Ok(Place { known, ..place(options, listener, Some(directory))? })
}

/// The ring with this name that any node under `root` is a member of, whether or not that node is running.
fn ring_under(root: &Path, kind: Kind, name: &str) -> anyhow::Result<Option<Arc<Layout>>> {
    for path in DataDir::candidates(root) {
        let Some(vault) = DataDir::facts(&path)? else { continue };
        let layout = installed(&vault).with_context(|| format!("{}", path.display()))?;
        if let Some(layout) = layout.filter(|layout| layout.kind == kind && layout.name == name) {
            return Ok(Some(layout));
        }
    }
    Ok(None)
}

fn place(options: &Parsed, listener: TcpListener, directory: Option<DataDir>) -> anyhow::Result<Place> {
    if let Some(directory) = &directory {
        protection::check(directory, options)?;
    }
    let directory = match (directory, options.replace) {
        (Some(directory), Some(of)) => Some(replaced(directory, of, options.bootstrap)?),
        (Some(directory), None) => match Damaged::of(&directory) {
            Some(damaged) if damaged.can_be_replaced() => {
                tracing::error!(target: "thrifty::news", "{}: a new node takes this one's place", damaged.why);
                Some(start_over(directory, Some(&damaged.last), Some(damaged.id.into()))?)
            }
            Some(damaged) if damaged.is_alone() && options.salvage => Some(directory),
            Some(damaged) if damaged.is_alone() => {
                return Err(PlaceError::Alone { why: damaged.why, kind: damaged.last.kind }.into());
            }
            Some(Damaged { why, id, .. }) => return Err(PlaceError::Needed { why, id }.into()),
            None => Some(renewed(directory)?),
        },
        (None, _) => None,
    };
    // The first machine of a ring may still have --bootstrap in its command when --replace=ID is added.
    let replaces = options.replace.flatten().and(directory.as_ref()).and_then(replaced_id);
    let bootstrap = options.bootstrap && replaces.is_none();
    let bound = listener.local_addr().context("the bound address can't be read")?;
    let reached = options.host.map_or(bound, |host| SocketAddr::from((host, bound.port())));
    let address = options.advertise.clone().unwrap_or_else(|| reached.into());
    Ok(Place { listener, address, directory: directory.map(Arc::new), bootstrap, known: None })
}

/// The id of the member that the node of a directory still has to replace.
fn replaced_id(directory: &DataDir) -> Option<ShortId> {
    state::predecessor(&directory.vault())?.id()
}

/// What a directory belongs to, and the name of its ring, even if it is damaged.
fn recall(directory: &DataDir) -> Result<(Memory, Option<String>), LocationError> {
    match Damaged::of(directory) {
        Some(Damaged { last, .. }) => Ok((Memory::Member(last.kind), Some(last.name.clone()))),
        None => peek(&directory.vault()),
    }
}

/// Returns the directory. If its node was removed from its ring, its data is set aside first.
fn renewed(directory: DataDir) -> anyhow::Result<DataDir> {
    match removed_from(&directory.vault())? {
        Some(last) => {
            let replaces = replaced_id(&directory);
            start_over(directory, Some(&last), replaces)
        }
        None => Ok(directory),
    }
}

/// Sets the data in a directory aside, for a new node. That node looks for the ring of the layout `last`, and `replaces`
/// a member.
fn start_over(
    mut directory: DataDir,
    last: Option<&Layout>,
    replaces: Option<ShortId>,
) -> anyhow::Result<DataDir> {
    let was_removed = matches!(removed_from(&directory.vault()), Ok(Some(_)));
    let aside = directory.start_over(|vault| {
        save_was_removed(vault, was_removed)?;
        save_predecessor(vault, replaces.map(Predecessor::Id))?;
        last.map_or(Ok(()), |last| save_departure(vault, last))
    })?;
    news!("the data of the former node is kept in {}", aside.display());
    Ok(directory)
}

/// Handles `--replace`: returns a directory for a new node, which names the member to replace. If the server is
/// started again with the same options, it keeps the new directory.
fn replaced(directory: DataDir, of: Option<ShortId>, bootstrap: bool) -> anyhow::Result<DataDir> {
    let vault = directory.vault();
    let peeked = peek(&vault);
    if let Err(error @ LocationError::OtherVersion(_)) = peeked {
        return Err(error.into());
    }
    if let Some(GaveWay { member, ring, .. }) = GaveWay::load(&vault)
        && of.is_some_and(|of| of.names(member))
    {
        return start_over(directory, Some(&ring), Some(member.into()));
    }
    let state = Damaged::of(&directory);
    let here = whose(&vault).or(state.as_ref().map(|state| state.id));
    let last = removed_from(&vault).ok().flatten().or_else(|| installed(&vault).ok().flatten());
    let last = last.or(state.as_ref().map(|state| state.last.clone()));
    let is_named = of.zip(here).is_some_and(|(of, here)| of.names(here));
    let damaged = is_named
        || state.is_some()
        || match peeked {
            // A member whose id is lost.
            Ok((Memory::Member(_), _)) if here.is_none() => true,
            Ok((memory @ (Memory::Member(Kind::Store) | Memory::Fresh), _)) => {
                is_damaged(&directory, memory)?
            }
            Ok(_) => false,
            Err(_) => true,
        };
    // A new node would wait for ever for the ring of which this one was the only member. It can only begin another one.
    if let Some(last) = last.as_ref().filter(|last| damaged && last.ids().eq(here)) {
        return match bootstrap || !matches!(peeked, Ok((Memory::Member(_), _))) {
            true => start_over(directory, None, None),
            false => {
                let why = format!("{} is not replaced", directory.path().display());
                Err(PlaceError::Alone { why, kind: last.kind }.into())
            }
        };
    }
    match (damaged, of) {
        (true, _) => start_over(directory, last.as_deref(), of.or(here.map(ShortId::from))),
        (false, Some(_)) => {
            let directory = renewed(directory)?;
            save_predecessor(&directory.vault(), of.map(Predecessor::Id))?;
            Ok(directory)
        }
        (false, None) => match here {
            Some(id) => Err(PlaceError::Sound { path: directory.path().to_owned(), id }.into()),
            None => Err(PlaceError::NothingToReplace { path: directory.path().to_owned() }.into()),
        },
    }
}

fn is_damaged(directory: &DataDir, memory: Memory) -> anyhow::Result<bool> {
    match open_engine(directory, memory) {
        Err(StorageError::Corrupt { .. } | StorageError::Foreign { .. }) => Ok(true),
        Err(error @ StorageError::Io { .. }) => {
            Err(error).context("the data can't be checked, so only --replace with its node's id gives it up")
        }
        _ => Ok(false),
    }
}

fn port_of(path: &Path) -> Option<u16> {
    path.file_name()?.to_str()?.parse().ok()
}

/// Opens the directory; `None` if another process uses it.
fn unused(path: &Path) -> anyhow::Result<Option<DataDir>> {
    match DataDir::open(path) {
        Ok(directory) => Ok(Some(directory)),
        Err(DataDirError::InUse { .. }) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Fails if the directory belongs to a node of another kind or ring.
fn fits(kind: Kind, options: &Parsed, directory: &DataDir) -> anyhow::Result<()> {
    let path = directory.path();
    let peeked = recall(directory);
    if peeked.is_err() && options.replace.is_some() {
        return Ok(());
    }
    let (memory, ring) = peeked.with_context(|| format!("{}", path.display()))?;
    let of = match memory {
        Memory::Fresh => return Ok(()),
        Memory::Member(of) | Memory::Left(of) | Memory::Removed(of) => of,
    };
    let path = path.to_owned();
    if of != kind {
        let (kind, program) = match of {
            Kind::Store => ("store", "storeserver"),
            Kind::Location => ("location", "location"),
        };
        return Err(PlaceError::OtherKind { path, kind, program }.into());
    }
    match ring {
        Some(ring) if ring != options.ring => Err(PlaceError::OtherRing { path, ring }.into()),
        _ => Ok(()),
    }
}

fn bind(address: SocketAddr) -> Result<TcpListener, PlaceError> {
    socket::listen(address).map_err(|source| match source.kind() {
        io::ErrorKind::AddrInUse => PlaceError::InUse(address),
        _ => PlaceError::Unbound { address, source },
    })
}

/// The first port of the range that can be bound and that `suits`.
fn next_free_port(mut suits: impl FnMut(u16) -> bool) -> Result<TcpListener, PlaceError> {
    for port in LOOPBACK_PORTS {
        if let Ok(listener) = socket::listen(([127, 0, 0, 1], port))
            && suits(port)
        {
            return Ok(listener);
        }
    }
    Err(PlaceError::NoPort)
}
