//! Four common uses of shared state: a job lock, a rate limiter, sessions, and a leader election. Start `storeserver`
//! first. `cargo run -p examples --example recipes -- ARGUMENTS` then runs one of these:
//!
//! ```text
//! recipes job backup 5       runs a job for 5 seconds, unless another process runs it
//! recipes allow 10.0.0.7 3   allows 3 requests of a client in a minute
//! recipes login ann          starts a session, and prints its id
//! recipes visit ID           finds the user of a session, and makes it last longer
//! recipes lead cluster       waits until it is the leader, and leads until it is stopped
//! ```
//!
//! `examples/clients` has the same in Python and for Node. All of them work together.

#![allow(clippy::print_stdout, reason = "its output is for the user")]

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;
use thrifty::client::{ClientError, PutOptions};
use thrifty::core::record::ttl::Ttl;
use thrifty::{Client, ClientConfig};

/// If the holder of a lock dies, others can take it after this time.
const LEASE: &str = "5s";

/// The limit of requests applies to this time.
const WINDOW: &str = "1m";

/// A session ends after this time without a visit.
const SESSION: &str = "30m";

/// Runs a job, unless another process runs it. Returns whether it ran.
async fn job(client: &Arc<Client>, name: &str, length: Duration) -> Result<bool, Box<dyn Error>> {
    let lock = client.try_lock(format!("job/{name}"), LEASE.parse()?).await?;
    let Some(lock) = lock else { return Ok(false) };
    println!("runs with token {}", lock.token());
    tokio::select! {
        () = tokio::time::sleep(length) => {} // the work
        () = lock.lost() => return Err("the lock was lost, so the job was stopped".into()),
    }
    lock.release().await;
    Ok(true)
}

/// Whether a client may send one more request. The first one makes a counter, which expires after a minute.
async fn allow(client: &Client, who: &str, limit: i64) -> Result<bool, Box<dyn Error>> {
    let requests = client.increment(format!("requests/{who}"), 1, Some(WINDOW.parse()?)).await?;
    Ok(requests <= limit)
}

/// Starts a session, and returns its id.
async fn login(client: &Client, user: String) -> Result<String, Box<dyn Error>> {
    let id = format!("{:032x}", rand::random::<u128>());
    let options = PutOptions { ttl: Some(SESSION.parse()?), ..PutOptions::default() };
    client.put_with(format!("session/{id}"), user, options).await?;
    Ok(id)
}

/// The user of a session. Each visit makes the session last longer.
async fn visit(client: &Client, id: &str) -> Result<Option<String>, Box<dyn Error>> {
    let (key, ttl): (_, Ttl) = (format!("session/{id}"), SESSION.parse()?);
    let Some(found) = client.get(key.clone()).await? else { return Ok(None) };
    match client.touch(key, Some(ttl)).await {
        Ok(_) => Ok(Some(String::from_utf8_lossy(&found.value).into_owned())),
        Err(ClientError::ConditionNotMet(_)) => Ok(None), // it has just ended
        Err(error) => Err(error.into()),
    }
}

/// Waits until this process is the leader, and leads for as long as it can.
async fn lead(client: &Arc<Client>, name: &str) -> Result<(), Box<dyn Error>> {
    loop {
        let who = format!("process {}", std::process::id()); // others can ask with `lock_holder`
        let lock = client.lock_with_text(format!("leader/{name}"), LEASE.parse()?, &who).await?;
        println!("leads in term {}", lock.token());
        lock.lost().await;
        println!("leads no longer");
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut arguments: Vec<String> = std::env::args().skip(1).collect();
    let client = match arguments.first().and_then(|first| first.parse().ok()) {
        Some(address) => {
            arguments.remove(0);
            Client::connect(vec![address], ClientConfig::default()).await?
        }
        None => Client::connect_on_loopback(ClientConfig::default()).await?,
    };
    let client = Arc::new(client);
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let refused = match arguments[..] {
        ["job", name, seconds] => {
            let ran = job(&client, name, Duration::from_secs_f64(seconds.parse()?)).await?;
            (!ran).then_some("another process runs it")
        }
        ["allow", who, limit] => (!allow(&client, who, limit.parse()?).await?).then_some("too many requests"),
        ["login", user] => {
            println!("{}", login(&client, user.to_owned()).await?);
            None
        }
        ["visit", id] => match visit(&client, id).await? {
            Some(user) => {
                println!("{user}");
                None
            }
            None => Some("no such session"),
        },
        ["lead", name] => return lead(&client, name).await,
        _ => {
            return Err(
                "job NAME SECONDS | allow CLIENT LIMIT | login USER | visit SESSION | lead NAME".into()
            );
        }
    };
    refused.map_or(Ok(()), |why| Err(why.into()))
}
