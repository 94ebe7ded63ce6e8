//! A program with a store inside: each process is a node, and all of them share their keys. Start it in several
//! terminals. `colour blue` stores a value, `colour` reads it, and Ctrl-C hands the keys over and leaves.
//!
//! ```text
//! cargo run -p examples --example embedded_store -- 9910
//! cargo run -p examples --example embedded_store -- 9911
//! cargo run -p examples --example embedded_store -- 9912
//! ```

#![allow(clippy::print_stdout, reason = "its output is for the user")]

use std::sync::Arc;
use thrifty::location::state::NodeState;
use thrifty::node::{self, Command, Node, Role, StoreSettings};
use thrifty::storage::data_dir::DataDir;
use thrifty::{Client, ClientConfig, ClientError, LocationConfig};
use tokio::net::TcpListener;
use tokio::sync::mpsc;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let port = std::env::args().nth(1).unwrap_or_else(|| "9910".into());
    let listener = TcpListener::bind(format!("127.0.0.1:{port}")).await?;
    let address = thrifty::core::ring::node::Address::from(listener.local_addr()?);

    // The keys and the node's identity survive a restart in this directory. Open the store before the state, which
    // writes to the directory: a damaged one must stay as it is.
    let directory = Arc::new(DataDir::open(format!("embedded-data/{port}"))?);
    let role = Role::Store(StoreSettings::on_disk(&directory, None)?);
    let state = NodeState::open(Arc::new(directory.vault()))?;
    let config = LocationConfig { ring_name: "embedded".into(), ..Default::default() };
    let node = Node { address: address.clone(), state, durable: true, config, role, allow_hosts: Vec::new() };
    let (commands, inbox) = mpsc::channel(1);
    let (location, running) = node::start(listener, node, inbox);
    let mut running = tokio::spawn(running);

    tokio::spawn(async move {
        if tokio::signal::ctrl_c().await.is_ok() {
            let _already_gone = commands.send(Command::Leave).await;
        }
    });
    let mut layouts = location.watch();
    tokio::select! {
        joined = layouts.wait_for(Option::is_some) => drop(joined?),
        ended = &mut running => {
            println!("{:?}", ended??);
            return Ok(());
        }
    }
    let client = Client::connect(vec![address], ClientConfig::default()).await?;
    println!("ready: type KEY VALUE, or KEY");
    // This needs a thread of its own, because a read from a terminal can't be cancelled.
    let runtime = tokio::runtime::Handle::current();
    std::thread::spawn(move || {
        for line in std::io::stdin().lines().map_while(Result::ok) {
            match runtime.block_on(answer(&client, line)) {
                Ok(said) => println!("{said}"),
                Err(error) => println!("{error}"),
            }
        }
    });
    println!("{:?}", running.await??);
    Ok(())
}

async fn answer(client: &Client, line: String) -> Result<String, ClientError> {
    if let Some((key, value)) = line.split_once(' ') {
        client.put(key.to_owned(), value.to_owned()).await?;
        return Ok("stored".into());
    }
    let found = client.get(line).await?;
    Ok(found.map_or("no such key".into(), |found| String::from_utf8_lossy(&found.value).into_owned()))
}
