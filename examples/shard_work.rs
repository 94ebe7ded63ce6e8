//! Divides jobs among processes, without a store. Run `cargo run -p examples --example shard_work` in several
//! terminals, and end some of them with Ctrl-C or `kill -9`. The ring goes on as long as a majority of its members is up.

#![allow(clippy::print_stdout, reason = "its output is for the user")]

use thrifty::LocationConfig;
use thrifty::node::{self, Extras};

const JOBS: [&str; 8] = ["backup", "billing", "cleanup", "crawl", "export", "index", "mail", "report"];

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let config = LocationConfig { ring_name: "shard-work".into(), ..LocationConfig::default() };
    let (location, running) = node::spawn(node::loopback_listener().await?, config, Extras::default())?;
    let mut changes = location.ownership_changes();
    tokio::spawn(async move {
        if tokio::signal::ctrl_c().await.is_ok() {
            location.leave().await;
        }
    });
    while let Some(change) = changes.next().await {
        JOBS.iter().filter(|job| change.loses(job)).for_each(|job| println!("- {job}"));
        JOBS.iter().filter(|job| change.gains(job)).for_each(|job| println!("+ {job}"));
    }
    println!("{:?}", running.await??);
    Ok(())
}
