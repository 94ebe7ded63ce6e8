//! `storegate --dialect DIALECT --listen HOST:PORT`: serves a ring's keys over plain HTTP, as older stores did.

use crate::cache::CacheUse;
use crate::cli;
use crate::cli::caching::Caching;
use crate::cli::hosts::AllowHosts;
use crate::cli::logging::Logging;
use crate::cli::options::{Connect, Fallback};
use crate::cli::signals::Signals;
use crate::cli::socket::{BACKLOG, bound};
use crate::cli::{Exit, Failure, listen};
use crate::client::ClientError;
use crate::gateway::cross_site::Hosts;
use crate::gateway::dialects::Dialect;
use crate::gateway::gate::{Gate, Wanted};
use crate::node::gate::{Serving, serve};
use clap::Parser;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::Duration;
use tokio::signal::unix::SignalKind;
use tokio::sync::oneshot;

const TOOL: &str = "storegate";

/// More threads than this don't help, since the ring does most of the work.
const MOST_THREADS: usize = 8;

/// The longest time that a stopping gate waits for requests in progress, even if `--timeout` is longer.
const LONGEST_GRACE: Duration = Duration::from_secs(30);

const EXAMPLES: &str = "\
Dialects:
  velour        curl -d VALUE localhost:8000/KEY          curl localhost:8000/KEY
  simplestore   curl 'localhost:8000/set?KEY=VALUE'       curl localhost:8000/get/KEY
  diststore     curl -d key=KEY -d value=VALUE localhost:8000    curl localhost:8000/get/KEY

Examples:
  storegate --dialect velour --listen 127.0.0.1:8000
                                     serves the keys of the ring on this machine
  storegate --dialect velour --listen 127.0.0.1:8000 --peer 10.0.0.5:9900 --peer 10.0.0.6:9900
                                     serves the keys of the ring of these nodes

A gate holds no data: you can start and stop any number of them. While it can't reach the ring, it answers 503 and
keeps trying. The host in a request must be an IP address, localhost or an --allow-host. This keeps web pages from
sending requests.

Exit codes: 0 ended by a signal, 2 wrong usage, 3 unavailable (a port in use), 4 another ring or kind.";

/// Serve a ring's keys over plain HTTP, as older stores did.
#[derive(Parser)]
#[command(name = TOOL, version, after_help = EXAMPLES)]
struct Cli {
    /// The HTTP dialect: velour, simplestore or diststore
    #[arg(long)]
    dialect: Dialect,

    /// Address to listen on
    #[arg(long, value_name = "HOST:PORT", value_parser = listen::address)]
    listen: SocketAddr,

    /// Allow addresses other than loopback. The traffic is not encrypted: anyone who can reach the port can read and
    /// change everything
    #[arg(long)]
    insecure: bool,

    /// If no quorum of a key's owners is up, use a single one instead of failing. A read may then be stale, and a write
    /// may be lost
    #[arg(long, value_name = "LEVEL", value_enum)]
    fallback: Option<Fallback>,

    #[command(flatten)]
    caching: Caching,

    #[command(flatten)]
    allow_hosts: AllowHosts,

    #[command(flatten)]
    connect: Connect,

    #[command(flatten)]
    logging: Logging,
}

/// The `main` function of `storegate`.
pub fn main() -> ExitCode {
    let threads = std::thread::available_parallelism().map_or(1, usize::from).min(MOST_THREADS);
    cli::run(TOOL, threads, run(cli::parse()))
}

async fn run(cli: Cli) -> Result<(), Failure> {
    let Cli { dialect, listen, insecure, fallback, caching, allow_hosts, connect, logging } = cli;
    if !listen.ip().is_loopback() && !insecure {
        let why = "can be reached from other machines, and the traffic is not encrypted: add --insecure if that \
                   is what you want";
        return Err(Failure::new(Exit::Usage, format!("{listen} {why}")));
    }
    let unbound = |error: std::io::Error| {
        let why = match error.kind() {
            ErrorKind::AddrInUse => format!("{listen} is in use: choose another port with --listen"),
            _ => format!("can't listen on {listen}: {error}"),
        };
        Failure::new(Exit::Unavailable, why)
    };
    let socket = bound(listen).map_err(unbound)?;
    logging.start();
    let mut signals = Signals::catch(&[SignalKind::interrupt(), SignalKind::terminate()])
        .map_err(|error| Failure::new(Exit::Unavailable, error.to_string()))?;
    let (tell, told) = oneshot::channel();
    let told_twice = async {
        signals.recv().await;
        let _served_already = tell.send(());
        signals.recv().await;
    };
    let gate = Gate::new(Wanted {
        peers: connect.peers(),
        ring: connect.ring.clone(),
        tls: connect.tls()?,
        timeout: connect.timeout(),
        cache: caching.of_gate(),
        fallback_to_one: fallback.is_some(),
    });
    let work = async {
        // The gate accepts no connections before it has looked for the ring, so that clients with a choice connect to
        // another gate.
        if let Err(wrong @ (ClientError::Invalid(_) | ClientError::Denied(_) | ClientError::Refused(_))) =
            gate.look().await
        {
            return Err(Failure::from(wrong));
        }
        let listener = socket.listen(BACKLOG).map_err(unbound)?;
        news!("{dialect} gate listens on {}", listener.local_addr().unwrap_or(listen));
        let serving = Serving { grace: connect.timeout().min(LONGEST_GRACE), beside_a_node: false };
        let stop = async { drop(told.await) };
        let routes = dialect.routes(gate.clone(), Hosts::new(allow_hosts.names()));
        tokio::select! {
            () = serve(listener, routes, serving, stop) => Ok(()),
            () = gate.keep() => Ok(()),
        }
    };
    tokio::select! {
        ended = work => ended?,
        () = told_twice => {}
    }
    match gate.cache_use().filter(|used| used.hits > 0) {
        Some(CacheUse { hits, misses }) => {
            news!("stopped; of {} reads {hits} were answered from the cache", hits + misses);
        }
        None => news!("stopped"),
    }
    Ok(())
}
