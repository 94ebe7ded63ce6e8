//! `storectl top`: shows the activity of all nodes, updated at an interval.

use super::status::{bytes, colored_state, fresh_table, headline, right};
use super::traffic;
use crate::cli::options::must_store;
use crate::cli::{Failure, Lines, duration, reader_left};
use crate::storectl::shared::keyboard::{interrupted, q_pressed};
use crate::storectl::shared::node_name;
use crate::storectl::shared::progress::time_left;
use crate::storectl::shared::target::Target;
use clap::Args;
use comfy_table::{Cell, Table};
use indicatif::{HumanCount, HumanDuration};
use serde_json::{Value, json};
use std::io::IsTerminal;
use std::time::Duration;
use thrifty_report::activity::{Activity, Seen};
use thrifty_report::json::{phase, state};
use thrifty_wire::location::NodeStatus;
use thrifty_wire::store::TrafficResponse;
use thrifty_wire::text;
use tokio::time::Instant;

/// Moves the cursor to the upper left corner and clears the screen.
const CLEAR: &str = "\x1b[H\x1b[J";

const NOTES: &str = r#"Examples:
  storectl top                              until `q` or Ctrl-C
  storectl top --count 1 --interval 10s     the activity of the next ten seconds
  storectl top --keys --clients             who causes the load
  storectl top --json | jq '.nodes[].p99_ms'

A request is a put, get or delete, and counts for the node that coordinated it as an owner of its key. Half
of the requests took less than p50, and 99 of 100 less than p99. Both are measured inside the ring, and
are at most a quarter too high. The column handoff shows how many of its new segments a node has copied,
how fast, and the time left. On a terminal the table is updated in place; elsewhere each table follows the
last one. With --json, each update is one line.

Keys and clients are those of the last two to four seconds, estimated from samples. Sizes count keys and
values in both directions. Scans and reads from a node's cache don't count. The columns waited and refused
show the requests that an overloaded node has kept in its queue for 20 ms or more, or has refused.

Exit codes: 0 ended by --count or by the user, 2 wrong usage, 3 no node answers."#;

/// The options of `storectl top`.
#[derive(Args, Clone, Debug)]
#[command(after_help = NOTES)]
pub(crate) struct Top {
    /// The time between two updates: seconds, or a number and a unit as in 500ms
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = interval)]
    interval: Duration,

    /// Stop after this many updates
    #[arg(long, value_name = "COUNT")]
    count: Option<u64>,

    /// Show the busiest keys instead of the nodes
    #[arg(long)]
    keys: bool,

    /// Show the busiest clients and connections instead of the nodes
    #[arg(long)]
    clients: bool,

    /// Print JSON lines
    #[arg(long)]
    json: bool,
}

/// An interval of at least 100 ms. Each update makes the nodes ask each other for their status, which costs them work.
fn interval(text: &str) -> Result<Duration, String> {
    duration::between(text, Duration::from_millis(100), Duration::from_secs(86_400))
}

impl Top {
    /// Prints updates until `--count` is reached, the reader closes the pipe, or the user presses `q` or Ctrl-C.
    pub(crate) async fn run(&self, target: &Target) -> Result<(), Failure> {
        tokio::select! {
            ended = self.look_on(target) => ended,
            () = reader_left() => Ok(()),
            () = interrupted() => Ok(()),
            () = q_pressed() => Ok(()),
        }
    }

    async fn look_on(&self, target: &Target) -> Result<(), Failure> {
        let (client, shows_traffic) = (target.client().await?, self.keys || self.clients);
        let client = if shows_traffic { must_store(client)? } else { client };
        let clear = if !self.json && std::io::stdout().is_terminal() { CLEAR } else { "" };
        let (mut lines, mut every) = (Lines::default(), tokio::time::interval(self.interval));
        every.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        every.tick().await;
        let mut before = Seen { at: Instant::now(), status: client.status().await? };
        for _ in 0..self.count.unwrap_or(u64::MAX) {
            every.tick().await;
            let seen = Seen { at: Instant::now(), status: client.status().await? };
            let traffic = if shows_traffic { Some(traffic::ask(&client, 0).await?) } else { None };
            let picture = match (self.json, traffic) {
                (true, None) => as_json(&before, &seen).to_string(),
                (true, Some(traffic)) => self.traffic_as_json(&traffic).to_string(),
                (false, traffic) => {
                    let below =
                        traffic.map_or_else(|| table(&before, &seen).to_string(), |it| self.tables(&it));
                    let now = text::utc(text::now_ms());
                    format!("{clear}{now}  {}\n{below}", headline(&seen.status, &client.layout()))
                }
            };
            if !lines.line(picture)? || !lines.flush()? {
                return Ok(());
            }
            before = seen;
        }
        Ok(())
    }

    fn tables(&self, all: &TrafficResponse) -> String {
        let parts = [
            self.keys.then(|| traffic::keys(all)),
            self.clients.then(|| traffic::clients(all)),
            traffic::silent(all),
        ];
        Vec::from_iter(parts.into_iter().flatten()).join("\n")
    }

    fn traffic_as_json(&self, all: &TrafficResponse) -> Value {
        let (requests, bytes) =
            all.all.as_ref().map(|all| (all.requests_per_s, all.bytes_per_s)).unwrap_or_default();
        let mut told = json!({
            "time": text::utc(text::now_ms()), "requests_per_s": requests, "bytes_per_s": bytes, "silent": all.silent,
        });
        if self.keys {
            told["keys"] = traffic::loads_as_json(&all.keys);
        }
        if self.clients {
            told["clients"] = traffic::loads_as_json(&all.clients);
            told["connections"] = traffic::loads_as_json(&all.connections);
        }
        told
    }
}

fn table(before: &Seen, seen: &Seen) -> Table {
    let header =
        ["node", "address", "state", "requests/s", "failed/s", "p50", "p99", "keys", "bytes", "handoff"];
    let mut table = fresh_table(&header);
    for node in &seen.status.nodes {
        let done = Activity::of_node(before, seen, node);
        let rate = |rate: fn(&Activity) -> f64| {
            let rate = done.as_ref().map(|done| HumanCount(rate(done).round() as u64).to_string());
            right(rate.unwrap_or("?".into()))
        };
        let took = |took: fn(&Activity) -> Option<Duration>| {
            right(done.as_ref().and_then(took).map_or("-".into(), ms))
        };
        table.add_row(vec![
            Cell::new(format!("{:.8}", node_name::id(node))),
            Cell::new(&node.address),
            colored_state(node),
            rate(|done| done.requests_per_s),
            rate(|done| done.failed_per_s),
            took(|done| done.p50),
            took(|done| done.p99),
            right(node.keys.map_or("?".into(), |keys| HumanCount(keys).to_string())),
            right(node.bytes.map_or("?".into(), bytes)),
            Cell::new(handoff(node, done.as_ref())),
        ]);
    }
    table
}

fn ms(took: Duration) -> String {
    let ms = took.as_secs_f64() * 1000.0;
    if ms < 10.0 { format!("{ms:.2} ms") } else { format!("{ms:.0} ms") }
}

/// The progress of a node's handoff.
fn handoff(node: &NodeStatus, done: Option<&Activity>) -> String {
    let NodeStatus { pulled, to_pull, .. } = *node;
    if to_pull == 0 {
        return String::new();
    }
    let mut text = format!("{pulled}/{to_pull} segments, {} %", u64::from(pulled) * 100 / u64::from(to_pull));
    let rate = done.map_or(0.0, |done| done.pulled_per_s);
    if rate > 0.0 {
        text += &format!(", {rate:.0}/s");
        let left = time_left(rate, to_pull.saturating_sub(pulled).into(), Duration::from_secs(1));
        text += &left.map_or(String::new(), |left| format!(", {:#} left", HumanDuration(left)));
    }
    text
}

fn as_json(before: &Seen, seen: &Seen) -> Value {
    let node = |node: &NodeStatus| {
        let done = Activity::of_node(before, seen, node);
        let done = done.as_ref();
        let took = |took: Option<Duration>| took.map(|took| took.as_secs_f64() * 1000.0);
        json!({
            "id": node_name::id(node).to_string(), "address": node.address, "state": state(node),
            "keys": node.keys, "bytes": node.bytes,
            "requests_per_s": done.map(|done| done.requests_per_s),
            "failed_per_s": done.map(|done| done.failed_per_s),
            "p50_ms": done.and_then(|done| took(done.p50)), "p99_ms": done.and_then(|done| took(done.p99)),
            "pulled": node.pulled, "to_pull": node.to_pull, "pulled_per_s": done.map(|done| done.pulled_per_s),
        })
    };
    json!({
        "time": text::utc(text::now_ms()),
        "ring": seen.status.ring,
        "epoch": seen.status.epoch,
        "phase": phase(&seen.status).name(),
        "nodes": seen.status.nodes.iter().map(node).collect::<Vec<_>>(),
    })
}
