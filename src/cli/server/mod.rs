//! The server programs `storeserver` and `location`: options, the choice of directory and port, signals, and messages
//! on stderr.

mod address;
mod config;
mod damage;
mod exit;
mod former;
mod gates;
mod ignored;
mod limits;
mod mistakes;
mod notify;
mod options;
mod place;
mod protection;
mod sentinel;

use crate::cli::logging::program;
use crate::cli::signals::Signals;
use crate::cli::{notice, runtime};
use crate::core::ring::layout::Kind;
use crate::core::ring::leave::leaves_at_shutdown;
use crate::gateway::cross_site::Hosts;
use crate::location::state::{Memory, NodeState, peek, removed_from, save_departure, save_was_removed};
use crate::location::{Departure, FormerData, Location, LocationConfig, LocationError};
use crate::node::{self, Command, Extras, Node, NodeError, Port, Role, StoreSettings};
use crate::storage::data_dir::{DataDir, DataDirError, MARKER};
use crate::storage::disk::DiskEngine;
use crate::storage::vault::{MemoryVault, Vault};
use crate::storage::{StorageError, memory_limit, open_files};
use anyhow::{Context, bail};
use futures_util::FutureExt;
use gates::Gates;
use notify::Manager;
use options::{Options, Parsed};
use place::{Former, Place};
use std::io::ErrorKind;
use std::process::ExitCode;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::signal::unix::SignalKind;
use tokio::sync::mpsc;

/// On a machine with more cores than this, the server uses several threads. With fewer, one thread plus one for the
/// disk is faster, because handing work from thread to thread costs more than it gains.
const FEW_CORES: usize = 4;

/// More threads than this don't make a node faster, since one event loop and one disk do most of its work.
const MOST_THREADS: usize = 8;

/// The `main` function of a server program.
pub fn main(kind: Kind) -> ExitCode {
    let options = Options::read(kind);
    options.logging.start();
    // Each thread would touch several huge pages, which can take a node beyond its memory. Child processes inherit this
    // setting, so neither the tools nor an embedded node make it.
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::thread::disable_transparent_huge_pages(true) {
        tracing::debug!(%error, "could not turn huge pages off");
    }
    open_files::raise_limit();
    let has_disk = kind == Kind::Store && !options.memory;
    if let Some(why) = memory_limit::limit().filter(|_| has_disk).and_then(memory_limit::too_low) {
        tracing::warn!(target: "thrifty::news", "this node is at risk: {why}");
    }
    let threads = options.threads.unwrap_or_else(|| {
        match std::thread::available_parallelism().map_or(1, usize::from) {
            cores if cores <= FEW_CORES => 1,
            cores => cores.min(MOST_THREADS),
        }
    });
    match run_nodes(kind, &options, threads) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            notice(&program(), &exit::message(&error));
            ExitCode::from(exit::code(&error))
        }
    }
}

/// Runs the node. If it was removed from its ring, runs a new node in its place. If it has found damaged records, runs
/// it again, so that it heals. If a full disk has stopped it, runs it again until that succeeds.
///
/// Each run has its own runtime, so that no task of the old one keeps working in the directory.
fn run_nodes(kind: Kind, options: &Parsed, threads: usize) -> anyhow::Result<()> {
    let (signals, mut inbox) = mpsc::channel(4);
    listen_to_signals(signals)?;
    let manager = Manager::of(&options.ring);
    let mut memory = Arc::new(MemoryVault::new());
    let (mut again, mut damaged_at, mut told_full) = (None, None::<Instant>, None::<Instant>);
    loop {
        let runtime = runtime(threads).context("the async runtime could not be started")?;
        let node = run_node(kind, options, &memory, again.as_ref(), &mut inbox, &manager);
        // In a box, because the compiler would otherwise generate the code of a node once for each kind of runtime.
        let ended = runtime.block_on(node.boxed_local());
        let goes_on = ended
            .as_ref()
            .is_ok_and(|run| !matches!(run.end, End::Departed(Departure::Left | Departure::Stopped)));
        // Background work, such as a scan for another node's pull, must not delay the exit. But before the directory
        // can be opened again, all of it must have ended.
        runtime.shutdown_timeout(if goes_on { CLOSE_TIMEOUT } else { Duration::from_millis(200) });
        let run = ended?;
        match run.end {
            End::Departed(Departure::Left) => {
                news!("left");
                return Ok(());
            }
            End::Departed(Departure::Stopped) => {
                news!("stopped");
                return Ok(());
            }
            End::Departed(Departure::Removed) => {
                news!("this node was removed from the ring while it was away: starting over as a new one");
                let former = std::mem::replace(&mut memory, Arc::new(MemoryVault::new()));
                if let Some(last) = removed_from(&*former)? {
                    save_departure(&*memory, &last)?;
                    save_was_removed(&*memory, true)?;
                }
            }
            End::NoSpace(error) => {
                if told_full.is_none_or(|at| at.elapsed() >= TELL_FULL_EVERY) {
                    told_full = Some(Instant::now());
                    tracing::debug!("{}", exit::message(&error));
                    tracing::error!(
                        target: "thrifty::news",
                        "the disk is too full for this node to run: free some space or inodes, and it goes on by itself"
                    );
                    former::name(&run.former_data);
                }
                std::thread::sleep(FULL_PAUSE);
                if inbox.try_recv().is_ok() {
                    news!("stopped; this node stays a member");
                    return Ok(());
                }
            }
            End::Damaged(error) => {
                if damaged_at.replace(Instant::now()).is_some_and(|at| at.elapsed() < DAMAGED_AGAIN) {
                    return Err(error.into());
                }
                news!("a table can't be read: opening the data again, to check it");
            }
        }
        if !is_closed(&run.directory) {
            bail!("the old data is still in use by this process: start it again");
        }
        again = run.place.or(again);
    }
}

/// A server that finds damaged records twice within this time ends, because its disk doesn't work.
const DAMAGED_AGAIN: Duration = Duration::from_secs(60);

/// The pause before a node that a full disk has stopped opens its data again.
const FULL_PAUSE: Duration = Duration::from_secs(1);

/// How often the log says so meanwhile.
const TELL_FULL_EVERY: Duration = Duration::from_secs(60);

/// How long background work may take to end after its node has stopped.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// How often the server looks whether that work has ended.
const LOOK_AGAIN: Duration = Duration::from_millis(5);

/// Waits until the directory is closed. The threads of the committer and the engine close it when they end, shortly
/// after the last user of the engine is gone.
fn is_closed(directory: &Weak<DataDir>) -> bool {
    let end = Instant::now() + CLOSE_TIMEOUT;
    while directory.strong_count() > 0 && Instant::now() < end {
        std::thread::sleep(LOOK_AGAIN);
    }
    directory.strong_count() == 0
}

/// The status of a node that stops and stays a member, followed by the ring's name.
const STOPPING: &str = "stopping, and staying in";

/// How the run of one node ended.
struct Run {
    end: End,
    /// `None` if the disk was too full to prepare one.
    place: Option<Former>,
    directory: Weak<DataDir>,
    former_data: Vec<FormerData>,
}

enum End {
    Departed(Departure),
    /// Records may be damaged.
    Damaged(NodeError),
    /// A sync, the vault or the start has found the disk full, and no spare has helped.
    NoSpace(anyhow::Error),
}

async fn run_node(
    kind: Kind,
    options: &Parsed,
    memory: &Arc<MemoryVault>,
    again: Option<&Former>,
    inbox: &mut mpsc::Receiver<SignalKind>,
    manager: &Manager,
) -> anyhow::Result<Run> {
    // The further ports bind first, so that a start that fails because of one changes nothing.
    let mut gates = Gates::bind(&options.gate)?;
    let sentinel_port = sentinel::bind(kind, options)?;
    let data_dir = options.data_dir.as_ref().filter(|_| !options.memory);
    let note = data_dir.and_then(|path| mistakes::of_new_directory(options.name_of("data_dir"), path));
    let Place { listener, address, directory, bootstrap, known } = match place::choose(kind, options, again) {
        Err(error) if lacks_space(&error) => {
            let (place, directory, former_data) = Default::default();
            return Ok(Run { end: End::NoSpace(error), place, directory, former_data });
        }
        place => place?,
    };
    // Only now, because their advice is for a node that starts.
    for mistake in options.mistakes.iter().filter(|_| again.is_none()) {
        tracing::warn!(target: "thrifty::news", "{}", mistake.warning);
    }
    if let Some(note) = note {
        news!("{note}");
    }
    let bound = listener.local_addr().context("the bound address can't be read")?;
    let former_data = directory.as_deref().map(former::find).unwrap_or_default();
    let run = |end| {
        let path = directory.as_ref().map(|directory| directory.path().to_owned());
        Run {
            end,
            place: Some(Former { bound, path }),
            directory: directory.as_ref().map_or(Weak::new(), Arc::downgrade),
            former_data: former_data.clone(),
        }
    };
    let vault: Arc<dyn Vault> = match &directory {
        Some(directory) => Arc::new(directory.vault()),
        None => memory.clone(),
    };
    if let Some(directory) =
        directory.clone().filter(|_| options.salvage && again.is_none() && kind == Kind::Store)
    {
        tokio::task::spawn_blocking(move || damage::salvage(&directory))
            .await
            .context("the salvage failed")??;
    }
    // The store opens before the node's state, because opening the state writes to the directory, and a damaged one
    // must stay as it is.
    let opened = open_role(kind, directory.as_ref(), options).await;
    let with_state = |role| {
        let state = NodeState::open(vault.clone())?;
        protection::remember(&*vault, options)?;
        Ok((role, state))
    };
    let (role, state) = match opened.and_then(with_state) {
        Err(error) if lacks_space(&error) && has_ring(&*vault, &former_data)? => {
            return Ok(run(End::NoSpace(error)));
        }
        Err(error) if lacks_space(&error) => {
            former::name(&former_data);
            return Err(error);
        }
        opened => opened?,
    };
    if state.layout.is_none() && !bootstrap {
        address::check_new_node(options).await?;
    }
    let engine = match &role {
        Role::Store(settings) => Some(settings.engine.clone()),
        _ => None,
    };
    let kept = if kind == Kind::Store { "data" } else { "state" };
    match &directory {
        Some(directory) => {
            news!("node {:.8} listens on {address}, {kept} in {}", state.id, directory.path().display())
        }
        None => news!("node {:.8} listens on {address}, {kept} in memory only", state.id),
    }
    news!("its page is at {}://{address}/", if options.tls.is_some() { "https" } else { "http" });
    if options.tls.is_none() && !bound.ip().is_loopback() {
        news!("NOT ENCRYPTED: anyone who can reach {address} can read and change everything; see --tls");
    }
    // Other nodes send requests to the host of this address.
    let mut allow_hosts = options.allow_hosts.names();
    allow_hosts.push(address.host().to_owned());
    let redis_gates = gates.take_redis().context("a gate could not be opened")?;
    let redis_addresses = sentinel::addresses(options, &address, sentinel_port.as_ref())?;
    let hosts = Hosts::new(allow_hosts.clone());
    let config = LocationConfig { bootstrap, known, ..options.location_config() };
    let mut checking = std::pin::pin!(address::follow(address.clone(), bound, options));
    let node = Node { address, state, durable: directory.is_some(), config, role, allow_hosts };
    // Each node gets its own channel, since `inbox` has to last for the next node.
    let (commands, own) = mpsc::channel(4);
    let extras = Extras::default()
        .announce(options.announcement.clone().with_redis(redis_addresses))
        .redis_ports(Port::Gate, redis_gates)
        .redis_ports(Port::Sentinel, sentinel_port)
        .master_names(options.sentinel_name.clone());
    let (location, running) = node::start_with(listener, node, extras, own);
    if options.optional_tls().is_some() {
        news!(
            "NOT SECURE: clients without TLS may still do everything; `storectl tls status` names the next step"
        );
    }
    let gates = gates.open(bound, &location, options, hosts).context("a gate could not be opened")?;
    let mut running = std::pin::pin!(running);
    let mut following = std::pin::pin!(manager.follow(&location));
    let mut advising = std::pin::pin!(former::follow(&location, former_data.clone()));
    let mut told_to_end = false;
    let ended = loop {
        tokio::select! {
            ended = &mut running => break ended,
            never = &mut following => match never {},
            never = &mut advising => match never {},
            never = &mut checking => match never {},
            Some(signal) = inbox.recv() => {
                let command = command_for(signal, options, &location);
                told_to_end = true;
                manager.report_end(if command == Command::Leave { "leaving" } else { STOPPING }).await;
                // Waiting here would block forever on a full queue, because only this loop drives the node that empties
                // it. A full queue means that the node has such a command already.
                let _gone_or_told = commands.try_send(command);
            }
        }
    };
    if let Some(gates) = gates {
        gates.close().await;
    }
    let is_suspect = directory.as_ref().is_some_and(|it| DiskEngine::is_suspect(&it.engine_path()));
    let is_full = || {
        engine.as_ref().is_some_and(|engine| engine.check().is_err_and(|error| error.lacks_space()))
            || directory.as_ref().is_some_and(|directory| directory.vault().lacks_space())
    };
    let end = match ended {
        Ok(departure) => End::Departed(departure),
        Err(error @ NodeError::Storage(_)) if !told_to_end && is_suspect => End::Damaged(error),
        Err(error @ (NodeError::Storage(_) | NodeError::Location(LocationError::Storage(_))))
            if !told_to_end && is_full() =>
        {
            End::NoSpace(error.into())
        }
        Err(error) => {
            manager.report_end("failed in").await;
            return Err(error.into());
        }
    };
    match end {
        End::Departed(Departure::Left) => manager.report_end("left").await,
        End::Departed(Departure::Stopped) => manager.report_end(STOPPING).await,
        // The node learned of its removal while it was ending. No new one starts in its place.
        End::Departed(Departure::Removed) if told_to_end => {
            return Ok(run(End::Departed(Departure::Stopped)));
        }
        _ => {}
    }
    Ok(run(end))
}

/// What a signal asks of the node.
fn command_for(signal: SignalKind, options: &Parsed, location: &Location) -> Command {
    if signal == SignalKind::interrupt() {
        return Command::Leave;
    }
    let leaves = location.layout().is_some_and(|layout| leaves_at_shutdown(&layout, location.me()));
    options.on_term.unwrap_or(if leaves { Command::Leave } else { Command::Stop })
}

/// Whether a node is a member, or returns to its ring in the place of a former one. Such a node waits for space.
fn has_ring(vault: &dyn Vault, former_data: &[FormerData]) -> Result<bool, LocationError> {
    Ok(match peek(vault)?.0 {
        Memory::Member(_) => true,
        Memory::Left(_) => !former_data.is_empty(),
        Memory::Fresh | Memory::Removed(_) => false,
    })
}

/// Whether a start has failed because the disk of an existing directory is full.
fn lacks_space(error: &anyhow::Error) -> bool {
    match (error.downcast_ref(), error.downcast_ref(), error.downcast_ref()) {
        (Some(LocationError::Storage(error)), ..) | (_, Some(error), _) => StorageError::lacks_space(error),
        (.., Some(DataDirError::Unreadable { source, path })) => {
            matches!(source.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
                && path.join(MARKER).exists()
        }
        _ => false,
    }
}

/// Opens what the node serves.
async fn open_role(kind: Kind, directory: Option<&Arc<DataDir>>, options: &Parsed) -> anyhow::Result<Role> {
    let settings = match (kind, directory) {
        (Kind::Location, _) => return Ok(Role::Location),
        (Kind::Store, Some(directory)) => open_store(directory, options.limits.disk_reserve).await?,
        (Kind::Store, None) => StoreSettings::in_memory(options.limits.max_memory()),
    };
    Ok(Role::Store(StoreSettings { cache: options.caching.of_node(), ..settings }))
}

/// Opens the store in a directory. Logs a line if this takes longer than [`SLOW_OPEN`].
async fn open_store(directory: &Arc<DataDir>, reserve: Option<u64>) -> anyhow::Result<StoreSettings> {
    let opened = directory.clone();
    let mut opening = tokio::task::spawn_blocking(move || {
        let end = Instant::now() + CLOSE_TIMEOUT;
        loop {
            match StoreSettings::on_disk(&opened, reserve) {
                // The directory is locked, so this is the engine of the last run, whose threads are still ending.
                Err(LocationError::Storage(StorageError::InUse { .. })) if Instant::now() < end => {
                    std::thread::sleep(LOOK_AGAIN)
                }
                opened => return opened,
            }
        }
    });
    let opened = match tokio::time::timeout(SLOW_OPEN, &mut opening).await {
        Ok(opened) => opened,
        Err(_elapsed) => {
            news!("opening the data in {}", directory.path().display());
            opening.await
        }
    };
    Ok(opened.context("the store could not be opened")??)
}

/// See [`open_store`].
const SLOW_OPEN: Duration = Duration::from_millis(500);

/// Handles SIGINT and SIGTERM. The first signal asks the node to leave or stop. The second one ends the process at
/// once, like a crash, which loses no data.
fn listen_to_signals(node: mpsc::Sender<SignalKind>) -> anyhow::Result<()> {
    let runtime = runtime(1).context("the async runtime could not be started")?;
    let mut signals = {
        let _of_this_runtime = runtime.enter();
        Signals::catch(&[SignalKind::interrupt(), SignalKind::terminate()])
            .context("signals can't be handled")?
    };
    let listen = async move {
        let _node_gone = node.send(signals.recv().await).await;
        signals.recv().await;
        news!("stopping at once; this node stays a member, unless the ring has begun to remove it");
        std::process::exit(0);
    };
    let thread = std::thread::Builder::new().name("signals".into()).spawn(move || runtime.block_on(listen));
    thread.map(drop).context("the thread that listens to signals could not be started")
}
