//! The Rust client's part in each situation of `test_situations.py`.

#![allow(clippy::print_stdout, reason = "the test reads its output")]

use anyhow::{Result, bail};
use std::sync::Arc;
use std::time::Duration;
use thrifty::client::{
    ClientConfig, Event, Group, GroupOptions, LockOptions, ScanOptions, Shard, Transaction,
};
use thrifty::{Client, ClientError, TransactError};
use tokio::sync::{Mutex, Semaphore};
use tokio::task::{JoinSet, spawn_blocking};

const SHARDS: u32 = 256;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let config = ClientConfig { timeout: Duration::from_secs(20), ..ClientConfig::default() };
    let client = Arc::new(Client::connect(vec![std::env::var("THRIFTY_PEER")?.parse()?], config).await?);
    match std::env::args().nth(1).unwrap_or_default().as_str() {
        "transact" => transact(&client).await,
        "lock" => lock(&client).await,
        "save" => save(&client).await,
        "fail" => fail(&client).await,
        "resign" => resign(&client).await,
        "read" => read(&client).await,
        other => bail!("there is no situation {other}"),
    }
}

async fn transact(client: &Client) -> Result<()> {
    loop {
        client.commit(Transaction::new().increment("count", 1, None)).await?;
        println!("done");
        if spawn_blocking(|| std::io::stdin().lines().next()).await?.is_none() {
            return Ok(());
        }
    }
}

async fn lock(client: &Arc<Client>) -> Result<()> {
    async fn hold(client: Arc<Client>, line: String) -> Result<()> {
        let [name, holders, wait_ms] = Vec::from_iter(line.split(' '))[..] else {
            bail!("{line} needs 3 words")
        };
        let wait = Duration::from_millis(wait_ms.parse()?);
        let options = LockOptions::default().text(name).holders(holders.parse()?).wait(wait);
        let Some(lock) = client.lock_with("lock", "1h".parse()?, options).await? else { bail!("it gave up") };
        println!("{name} holds");
        lock.lost().await;
        println!("{name} stops");
        lock.release().await;
        Ok(())
    }
    let mut callers = JoinSet::new();
    while let Some(line) = spawn_blocking(|| std::io::stdin().lines().next()).await? {
        callers.spawn(hold(client.clone(), line?));
    }
    callers.join_all().await.into_iter().collect()
}

async fn save(client: &Arc<Client>) -> Result<()> {
    static STARTED: Semaphore = Semaphore::const_new(0);
    async fn run(shard: Shard) -> Result<(), TransactError> {
        STARTED.add_permits(1);
        shard.ending().await;
        tokio::time::sleep(Duration::from_millis(80) * shard.number()).await;
        shard.put("state", "saved").await.map(drop)
    }
    let group = client.group("g", GroupOptions::new("a").handover(Duration::from_secs(5)).run(run)).await?;
    STARTED.acquire_many(SHARDS).await?.forget();
    Ok(group.try_leave().await?)
}

async fn fail(client: &Arc<Client>) -> Result<()> {
    static FAILED: Semaphore = Semaphore::const_new(0);
    async fn run(_: Shard) -> Result<()> {
        FAILED.add_permits(1);
        bail!("the database is down")
    }
    let group = client.group("g", GroupOptions::new("a").run(run)).await?;
    FAILED.acquire_many(2 * SHARDS).await?.forget();
    group.leave().await;
    Ok(())
}

async fn resign(client: &Arc<Client>) -> Result<()> {
    static GROUP: Mutex<Option<Group>> = Mutex::const_new(None);
    async fn run(shard: Shard) -> Result<()> {
        let Some(group) = GROUP.lock().await.take() else { bail!("it leads a second time") };
        println!("leading");
        group.try_leave().await?;
        Ok(shard.put("state", "saved").await.map(drop)?)
    }
    let mut group = GROUP.lock().await;
    let options = GroupOptions::new("a").handover(Duration::from_secs(3600)).run(run);
    *group = Some(client.election("g", options).await?);
    drop(group);
    spawn_blocking(|| std::io::stdin().lines().next()).await?;
    Ok(())
}

async fn read(client: &Client) -> Result<()> {
    let mut scan = client.scan(ScanOptions::default());
    while let Some(found) = scan.next().await {
        if let Err(ClientError::Refused(_)) = found {
            println!("refused");
            break;
        }
        let found = found?;
        println!("scanned {} {}", found.key.escape_ascii(), found.value.escape_ascii());
    }
    let mut watch = client.watch_prefix("");
    loop {
        match watch.next().await? {
            Event::Put(key, found) => println!("put {} {}", key.escape_ascii(), found.value.escape_ascii()),
            Event::Large { key, .. } => println!("large {}", key.escape_ascii()),
            Event::Synced => break,
            _ => {}
        }
    }
    println!("synced");
    Ok(())
}
