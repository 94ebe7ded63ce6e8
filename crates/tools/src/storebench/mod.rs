//! `storebench`: measures the throughput and latency of a ring.
//!
//! There are two kinds of load. In a closed loop, each caller sends its next request when the last one is answered.
//! This finds the highest throughput of a ring. With `--rate`, requests start on a fixed schedule. A latency then
//! counts from the time at which its request was due, not from when a caller was free to send it. Otherwise a ring that
//! stalls would get fewer requests and so hide its slowest answers (coordinated omission).
//!
//! `storebench overload` first measures the peak of a ring and then sends far more requests than that.
//!
//! `storebench null` is a server of the same protocol that does nothing. A benchmark of it measures the client, which
//! is the upper limit for any ring.
//!
//! - `load`: sends requests, and measures them
//! - `report`: counts the outcomes, and prints them or draws a page
//! - `overload`, `null`: the commands of these names

mod args;
mod load;
mod null;
mod overload;
mod report;

use crate::cli;
use args::{Cli, Command};
use load::options::Load;
use load::workload::Mode;
use std::process::ExitCode;

const TOOL: &str = "storebench";

/// The `main` function of `storebench`.
pub fn main() -> ExitCode {
    match cli::parse::<Cli>().command {
        Command::Put(load) => measure(load, Mode::Put),
        Command::Get(load) => measure(load, Mode::Get),
        Command::Replace(load) => measure(load, Mode::Replace),
        Command::Delete(load) => measure(load, Mode::Delete),
        Command::Transfer { load, increments } => {
            measure(Load { value_bytes: 1, ..load }, Mode::Transfer { increments })
        }
        Command::Mix { load, read_ratio } => measure(load, Mode::Mix { read_ratio }),
        Command::Batch { load, items } => measure(load, Mode::Batch { items }),
        Command::Scan { load, length } => measure(load, Mode::Scan { keys: length }),
        Command::Ycsb { load, workload } => measure(load, Mode::Ycsb(workload)),
        Command::Overload(overload) => cli::run(TOOL, overload.load.threads, overload::run(overload.clone())),
        Command::Null(null) => cli::run(TOOL, null.threads, null::serve(null)),
    }
}

fn measure(load: Load, mode: Mode) -> ExitCode {
    cli::run(TOOL, load.threads, load::run(load, mode))
}
