//! Prints the result, as text or as JSON.

mod html;
pub(crate) mod nodes;
pub(crate) mod tally;
mod timeline;

use crate::cli::{self, Exit, Failure};
use crate::storebench::load::options::Load;
use crate::storebench::load::workload::Mode;
use hdrhistogram::Histogram;
use indicatif::HumanCount;
use nodes::History;
use serde_json::{Value, json};
use std::fs::{self, OpenOptions};
use std::path::Path;
use std::time::Duration;
use tally::{ERRORS, Tally};
use thrifty_core::request::quorum::Consistency;

/// The result of a phase.
pub(crate) struct Outcome {
    /// The outcomes of its requests.
    pub(crate) tally: Tally,
    /// From the first request to the last answer.
    pub(crate) elapsed: Duration,
    /// In an open loop, the requests that were due but not sent, because all callers were waiting for answers.
    pub(crate) unsent: Option<u64>,
}

const QUANTILES: [(&str, f64); 5] =
    [("p50", 0.5), ("p90", 0.9), ("p99", 0.99), ("p99_9", 0.999), ("max", 1.0)];

/// Prints the result of a measurement.
pub(crate) fn print(load: &Load, mode: Mode, nodes: usize, outcome: &Outcome) -> Result<(), Failure> {
    let report = if load.json {
        as_json(load, mode, nodes, outcome).to_string()
    } else {
        as_text(load, mode, nodes, outcome)
    };
    cli::print(report)
}

/// Checks that the page can be written later. Changes no file.
pub(crate) fn check(path: &Path) -> Result<(), Failure> {
    let is_new = !path.exists();
    let opened = OpenOptions::new().write(true).create(true).truncate(false).open(path);
    opened.and_then(|_file| if is_new { fs::remove_file(path) } else { Ok(()) }).map_err(|error| {
        Failure::new(Exit::Usage, format!("can't write the report to {}: {error}", path.display()))
    })
}

/// Writes the page.
pub(crate) fn write(
    path: &Path,
    load: &Load,
    mode: Mode,
    nodes: usize,
    outcome: &Outcome,
    history: &History,
) -> Result<(), Failure> {
    let failed = |error: &dyn std::fmt::Display| {
        Failure::new(
            Exit::Unavailable,
            format!("the report could not be written to {}: {error}", path.display()),
        )
    };
    let page =
        html::html(&as_text(load, mode, nodes, outcome), outcome, history).map_err(|error| failed(&error))?;
    fs::write(path, page).map_err(|error| failed(&error))
}

fn as_text(load: &Load, mode: Mode, nodes: usize, outcome: &Outcome) -> String {
    let Outcome { tally, elapsed, unsent } = outcome;
    let (all, seconds) = (tally.all(), elapsed.as_secs_f64());
    let pace = load.rate.map_or("closed loop".into(), |rate| format!("open loop, {rate} requests/s"));
    let zipf = mode.zipf(load).map(|exponent| format!(", zipf {exponent}")).unwrap_or_default();
    let unary = if load.unary { ", one call for each request," } else { "" };
    let mut lines = vec![
        format!(
            "{}{unary} at {}, {pace}, {} callers, nodes: {nodes}, connections to each: {}, keys: {} of {} B{zipf}, values: {} B",
            mode.name(),
            Consistency::from(load.consistency).name(),
            load.callers,
            load.connections,
            HumanCount(load.keys),
            load.key_bytes,
            load.value_bytes,
        ),
        format!("requests     {} in {seconds:.2} s", HumanCount(all.len() + tally.failures())),
        format!("requests/s   {}", HumanCount((all.len() as f64 / seconds) as u64)),
    ];
    let errors = ERRORS.iter().zip(tally.errors).filter(|(_, n)| *n > 0);
    let errors: Vec<String> = errors.map(|(kind, n)| format!("{} {n}", kind.replace('_', " "))).collect();
    let example = tally.example.iter().map(|text| format!(" (for example: {text})")).collect::<String>();
    lines.push(format!(
        "errors       {}{example}",
        if errors.is_empty() { "none".into() } else { errors.join(", ") }
    ));
    if tally.not_found > 0 {
        lines
            .push(format!("not found    {} (--preload stores every key first)", HumanCount(tally.not_found)));
    }
    if let Some(unsent) = unsent.filter(|unsent| *unsent > 0) {
        let unsent = HumanCount(unsent);
        lines.push(format!(
            "unsent       {unsent}: they were due, but all callers were still waiting for answers"
        ));
    }
    if !all.is_empty() {
        lines.push(format!("latency      {}", latencies(&all)));
    }
    if !tally.reads.is_empty() && !tally.writes.is_empty() {
        lines.push(format!("  of reads   {}", latencies(&tally.reads)));
        lines.push(format!("  of writes  {}", latencies(&tally.writes)));
    }
    lines.join("\n")
}

fn latencies(histogram: &Histogram<u64>) -> String {
    let value = |q: f64| Duration::from_nanos(histogram.value_at_quantile(q));
    let short = |time: Duration| match time.as_micros() {
        0..10_000 => format!("{} µs", time.as_micros()),
        10_000..10_000_000 => format!("{} ms", time.as_millis()),
        _ => format!("{:.1} s", time.as_secs_f64()),
    };
    QUANTILES
        .map(|(name, q)| format!("{} {:<9}", name.replace('_', "."), short(value(q))))
        .join(" ")
        .trim_end()
        .into()
}

fn as_json(load: &Load, mode: Mode, nodes: usize, outcome: &Outcome) -> Value {
    let Outcome { tally, elapsed, unsent } = outcome;
    let (all, seconds) = (tally.all(), elapsed.as_secs_f64());
    let micros = |histogram: &Histogram<u64>| -> Value {
        let value = |q: f64| histogram.value_at_quantile(q) as f64 / 1000.0;
        QUANTILES
            .iter()
            .map(|(name, q)| ((*name).to_owned(), value(*q).into()))
            .collect::<serde_json::Map<_, Value>>()
            .into()
    };
    let errors: serde_json::Map<String, Value> =
        ERRORS.iter().zip(tally.errors).map(|(kind, n)| ((*kind).to_owned(), n.into())).collect();
    let mut object = json!({
        "operation": mode.name(), "consistency": Consistency::from(load.consistency).name(), "nodes": nodes,
        "callers": load.callers, "connections": load.connections, "threads": load.threads, "rate": load.rate,
        "any_node": load.any_node, "keys": load.keys, "key_bytes": load.key_bytes, "value_bytes": load.value_bytes,
        "zipf": mode.zipf(load), "unary": load.unary,
        "requests": all.len() + tally.failures(), "seconds": seconds,
        "requests_per_second": all.len() as f64 / seconds,
        "errors": errors, "not_found": tally.not_found, "unsent": unsent, "latency_us": micros(&all),
    });
    if let Mode::Mix { read_ratio } = mode {
        object["read_ratio"] = read_ratio.into();
    }
    if let Mode::Batch { items: keys } | Mode::Scan { keys } = mode {
        object["keys_per_request"] = keys.into();
    }
    if !tally.reads.is_empty() && !tally.writes.is_empty() {
        object["read_latency_us"] = micros(&tally.reads);
        object["write_latency_us"] = micros(&tally.writes);
    }
    object
}
