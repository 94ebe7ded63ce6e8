//! Distributes named jobs over a ring, with the location service only: it stores no keys.
//!
//! Each process is a node. A job runs on the node that owns its name. When nodes join or leave, as few jobs as possible
//! move to other nodes. Start this in several terminals, and end some of them with Ctrl-C or `kill -9`. The ring goes
//! on as long as a majority of its members is up:
//!
//! ```text
//! cargo run --example shard_work
//! ```

#![allow(clippy::print_stdout, reason = "its output is for the user")]

use std::collections::BTreeSet;
use std::sync::Arc;
use thrifty::core::ring::layout::{Layout, Phase, Replicas};
use thrifty::core::ring::node::NodeId;
use thrifty::location::state::NodeState;
use thrifty::location::{Departure, LocationConfig};
use thrifty::node::{self, Command, Node, Role};
use thrifty::storage::vault::MemoryVault;
use thrifty::wire::channel::LOOPBACK_PORTS;
use tokio::net::TcpListener;
use tokio::sync::mpsc;

const JOBS: [&str; 12] = [
    "backup", "billing", "cleanup", "crawl", "export", "index", "mail", "metrics", "report", "resize",
    "sync", "thumbs",
];

/// The jobs that a node runs, because it owns their names.
fn jobs_of(node: NodeId, layout: &Layout) -> BTreeSet<&'static str> {
    let owns = |job: &&str| layout.current_owners(layout.segment(job.as_bytes())).next() == Some(node);
    JOBS.into_iter().filter(owns).collect()
}

async fn listen() -> std::io::Result<TcpListener> {
    for port in LOOPBACK_PORTS {
        if let Ok(listener) = TcpListener::bind(("127.0.0.1", port)).await {
            return Ok(listener);
        }
    }
    TcpListener::bind("127.0.0.1:0").await
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let listener = listen().await?;
    let config = LocationConfig {
        ring_name: "shard-work".into(),
        // With one owner per segment, no two nodes run the same job in a stable ring.
        replicas: Some(Replicas::Count(1)),
        ..LocationConfig::default()
    };
    let state = NodeState::open(Arc::new(MemoryVault::new()))?;
    let address = listener.local_addr()?.into();
    println!("node {:.8} on {address}, looking for others", state.id);
    let (commands, inbox) = mpsc::channel(1);
    let node = Node { address, state, durable: false, config, role: Role::Location, allow_hosts: Vec::new() };
    let (location, running) = node::start(listener, node, inbox);

    tokio::spawn(async move {
        for (command, text) in [(Command::Leave, "handing my jobs over"), (Command::Stop, "stopping at once")]
        {
            if tokio::signal::ctrl_c().await.is_ok() {
                println!("{text}");
                let _already_gone = commands.send(command).await;
            }
        }
    });
    let me = location.me();
    let mut layouts = location.watch();
    tokio::spawn(async move {
        let (mut mine, mut nodes) = (BTreeSet::new(), 0);
        while let Ok(()) = layouts.changed().await {
            let Some(layout) = layouts.borrow_and_update().clone() else { continue };
            let now = jobs_of(me, &layout);
            if layout.phase != Phase::Stable || now == mine && layout.members.len() == nodes {
                continue;
            }
            for job in now.difference(&mine) {
                println!("+ {job}");
            }
            for job in mine.difference(&now) {
                println!("- {job}");
            }
            (mine, nodes) = (now, layout.members.len());
            println!("{} of {} jobs here, nodes: {nodes}", mine.len(), JOBS.len());
        }
    });
    match running.await? {
        Departure::Left | Departure::Stopped => Ok(()),
        Departure::Removed => {
            Err("the others took this process for dead, and run its jobs: start it again".into())
        }
    }
}
