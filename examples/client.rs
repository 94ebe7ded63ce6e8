//! Reads and writes the keys of a running ring. Start `storeserver` first, and then this:
//!
//! ```text
//! cargo run -p examples --example client
//! ```

#![allow(clippy::print_stdout, reason = "its output is for the user")]

use thrifty::client::{Item, PutOptions, ScanOptions};
use thrifty::{Client, ClientConfig};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::connect_on_loopback(ClientConfig::default()).await?;

    client.put("fruit/a", "apple").await?;
    let found = client.get("fruit/a").await?.ok_or("another client has deleted fruit/a")?;
    println!("fruit/a is {}", String::from_utf8_lossy(&found.value));

    // This value expires after half an hour.
    let options = PutOptions { ttl: Some("30m".parse()?), ..Default::default() };
    client.put_with("fruit/b", "banana", options).await?;

    // Each part of a batch succeeds or fails on its own.
    let more = [("fruit/c", "cherry"), ("fruit/d", "date")];
    let puts = more.map(|(key, value)| Item::Put(key.into(), value.into(), PutOptions::default()));
    for done in client.batch(puts.into()).await {
        done?;
    }

    let mut scan = client.scan(ScanOptions { prefix: "fruit/".into(), ..Default::default() });
    while let Some(item) = scan.next().await {
        let item = item?;
        println!("{} = {}", String::from_utf8_lossy(&item.key), String::from_utf8_lossy(&item.value));
    }
    Ok(())
}
