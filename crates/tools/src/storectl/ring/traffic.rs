//! `storectl slow`, and the tables of `storectl top --keys` and `--clients`.

use super::status::{bytes, fresh_table, right};
use crate::cli::options::must_store;
use crate::cli::{self, Failure};
use crate::storectl::TOOL;
use crate::storectl::shared::target::Target;
use clap::Args;
use comfy_table::{Cell, ContentArrangement, Table};
use indicatif::HumanCount;
use serde_json::{Value, json};
use std::time::Duration;
use thrifty_client::client::{Client, ClientError};
use thrifty_report::words;
use thrifty_wire::MOST_SLOW;
use thrifty_wire::channel::within;
use thrifty_wire::store::{Load, SlowRequest, TrafficRequest, TrafficResponse, Wait};
use thrifty_wire::text::{self, one_line};

/// Longer than a node waits for the others.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The most rows of a table of `top`.
const ROWS: usize = 10;

#[derive(Args)]
#[command(after_help = "\
Examples:
  storectl slow
  storectl slow --limit 200 --json | jq -r .key | sort | uniq -c

A request is slow if it has taken 50 ms inside the ring. Each node keeps its last 128 slow and 128 failed requests in
memory, and takes at most 20 of each in a second. A request that was forwarded shows twice: one node knows its client
and its command of Redis, and its coordinator knows where the time has gone. Scans don't show.

Exit codes: 0 ok, 2 wrong usage, 3 no node answers.")]
pub(crate) struct Slow {
    /// Show so many, the newest last
    #[arg(long, value_name = "COUNT", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=MOST_SLOW as i64))]
    limit: u32,

    /// Print JSON: one line for each request
    #[arg(long)]
    json: bool,
}

impl Slow {
    pub(crate) async fn run(&self, target: &Target) -> Result<(), Failure> {
        let traffic = ask(&must_store(target.client().await?)?, self.limit).await?;
        silent(&traffic).inspect(|silent| cli::notice(TOOL, silent));
        let mut slow = traffic.slow.iter().rev();
        if self.json {
            return slow.try_for_each(|slow| cli::print(slow_as_json(slow)));
        }
        if traffic.slow.is_empty() {
            return cli::print("no request was slow or has failed");
        }
        let mut table = fresh_table(&["ended (UTC)", "node", "from", "request", "size", "took", "why"]);
        table.set_content_arrangement(ContentArrangement::Dynamic);
        for slow in slow {
            table.add_row([
                Cell::new(ended(slow.at_ms, traffic.now_ms)),
                Cell::new(one_line(&slow.node)),
                Cell::new(words::sender(slow)),
                Cell::new(format!("{} {}", words::name(slow), words::keys(slow))),
                right(bytes(slow.bytes)),
                right(words::ms(slow.took_us)),
                Cell::new(words::why(slow)),
            ]);
        }
        cli::print(table)
    }
}

/// The time of day, with the date unless that is today.
fn ended(at_ms: u64, now_ms: u64) -> String {
    let (at, now) = (text::utc(at_ms), text::utc(now_ms));
    let ((day, time), today) = (at.split_once('T').unwrap_or_default(), now.split('T').next());
    let time = time.trim_end_matches('Z');
    if today == Some(day) { time.to_owned() } else { format!("{day} {time}") }
}

/// The traffic of the ring, from the first node that can tell it.
pub(super) async fn ask(client: &Client, most_slow: u32) -> Result<TrafficResponse, Failure> {
    let ask = |address| async move {
        within(TIMEOUT, client.store_at(&address).traffic(TrafficRequest { local: false, most_slow })).await
    };
    let answer = client.ask_any(ask).await.map_err(ClientError::of_read)?;
    Ok(answer.into_inner())
}

/// Which nodes are missing from a report, if any.
pub(super) fn silent(traffic: &TrafficResponse) -> Option<String> {
    let nodes = one_line(&traffic.silent.join(", "));
    (!nodes.is_empty()).then(|| format!("this leaves out {nodes}: no answer"))
}

fn loads(what: &str, loads: &[Load], all: &Load, name: impl Fn(&Load) -> String) -> Table {
    let mut table =
        fresh_table(&[what, "requests/s", "share", "size/s", "size/request", "waited", "refused"]);
    let percent = |part: f64, whole: f64| right(format!("{:.0} %", (100.0 * part / whole).min(100.0)));
    for load in loads.iter().take(ROWS) {
        let rate = load.requests_per_s;
        table.add_row([
            Cell::new(name(load)),
            right(if rate < 10.0 { format!("{rate:.1}") } else { HumanCount(rate as u64).to_string() }),
            percent(rate, all.requests_per_s),
            right(bytes(load.bytes_per_s as u64)),
            right(bytes((load.bytes_per_s / rate) as u64)),
            percent(load.waited_per_s, rate),
            percent(load.refused_per_s, rate),
        ]);
    }
    table
}

pub(super) fn keys(traffic: &TrafficResponse) -> String {
    let all = traffic.all.clone().unwrap_or_default();
    match traffic.keys.is_empty() && all.requests_per_s > 0.0 {
        true => format!("no key stands out among {:.0} requests a second", all.requests_per_s),
        false => loads("key", &traffic.keys, &all, |it| words::key(&it.key)).to_string(),
    }
}

pub(super) fn clients(traffic: &TrafficResponse) -> String {
    let (all, name) =
        (traffic.all.clone().unwrap_or_default(), |it: &Load| words::client(&it.client, &it.user));
    format!(
        "{}\n{}",
        loads("client", &traffic.clients, &all, name),
        loads("connection", &traffic.connections, &all, name)
    )
}

pub(super) fn loads_as_json(loads: &[Load]) -> Value {
    let load = |load: &Load| {
        let mut told = json!({
            "requests_per_s": load.requests_per_s, "bytes_per_s": load.bytes_per_s,
            "waited_per_s": load.waited_per_s, "refused_per_s": load.refused_per_s,
        });
        match load.client.is_empty() {
            true => text::bytes::insert(&mut told, "key", &load.key),
            false => (told["client"], told["user"]) = (json!(load.client), json!(unless_empty(&load.user))),
        }
        told
    };
    loads.iter().map(load).collect()
}

fn slow_as_json(slow: &SlowRequest) -> Value {
    let ms = |us: u64| us as f64 / 1e3;
    let wait = |wait: &Wait| {
        let cause = wait.cause().as_str_name().trim_start_matches("CAUSE_").to_lowercase();
        json!({ "cause": cause, "nodes": wait.nodes, "ms": ms(wait.took_us) })
    };
    let mut told = json!({
        "time": text::utc(slow.at_ms), "node": slow.node, "kind": slow.kind, "keys": slow.keys, "bytes": slow.bytes,
        "client": unless_empty(&slow.client), "user": unless_empty(&slow.user), "forwarded": slow.forwarded,
        "ms": ms(slow.took_us), "waits": slow.waits.iter().map(wait).collect::<Vec<_>>(),
        "command": unless_empty(&slow.command), "error": unless_empty(&slow.error),
    });
    text::bytes::insert(&mut told, "key", &slow.key);
    told
}

fn unless_empty(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}
