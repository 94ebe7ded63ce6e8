//! The options of a load.

use crate::cli::options::{Connect, Level, seconds};
use crate::cli::setting::path;
use clap::Args;
use std::path::PathBuf;
use std::time::Duration;
use thrifty_core::record::{MAX_KEY_BYTES, MAX_VALUE_BYTES};

/// The options of a load.
#[derive(Args, Clone, Debug)]
pub(crate) struct Load {
    #[command(flatten)]
    pub(crate) connect: Connect,

    /// The most requests in progress at the same time
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub(crate) callers: u32,

    /// Connections to each node
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub(crate) connections: u16,

    /// The number of different keys. All are equally likely, unless --zipf is given
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) keys: u64,

    /// Choose the Nth key with a probability proportional to 1 / N^S, so that some keys are far more popular than
    /// others
    #[arg(long, value_name = "S", value_parser = exponent)]
    pub(crate) zipf: Option<f64>,

    /// Length of a key in bytes, with its prefix `~bench/`
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = at_most::<MAX_KEY_BYTES>)]
    pub(crate) key_bytes: usize,

    /// Length of a value in bytes
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = at_most::<MAX_VALUE_BYTES>)]
    pub(crate) value_bytes: usize,

    /// How long to measure
    #[arg(long, value_name = "SECONDS", default_value = "10", value_parser = seconds)]
    pub(crate) seconds: Duration,

    /// Measure this many requests instead, however long they take
    #[arg(long, value_name = "N", conflicts_with = "seconds", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) requests: Option<u64>,

    /// Start this many requests a second on a fixed schedule. The latency counts from when a request was due
    #[arg(long, value_name = "R", value_parser = rate)]
    pub(crate) rate: Option<f64>,

    /// How many of a key's owners must answer
    #[arg(long, value_name = "LEVEL", value_enum, default_value_t = Level::Quorum)]
    pub(crate) consistency: Level,

    /// Store every key first
    #[arg(long)]
    pub(crate) preload: bool,

    /// Send requests to all nodes in turn, instead of to an owner of the key
    #[arg(long)]
    pub(crate) any_node: bool,

    /// Send each request as a separate gRPC call, without a pipeline. Only for put, get and mix
    #[arg(long, conflicts_with = "any_node")]
    pub(crate) unary: bool,

    /// Send requests for this time before the measurement; 0 disables the warm-up
    #[arg(long, value_name = "SECONDS", default_value = "1", value_parser = warmup)]
    pub(crate) warmup: Duration,

    /// Threads of this program
    #[arg(long, value_name = "N", default_value = "1", value_parser = threads)]
    pub(crate) threads: usize,

    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,

    /// Also write an HTML report with charts of rates and latencies, and a list of node events
    #[arg(long, value_name = "FILE.html", value_parser = path())]
    pub(crate) report: Option<PathBuf>,
}

pub(crate) fn threads(text: &str) -> Result<usize, String> {
    text.parse().ok().filter(|n| (1..=256).contains(n)).ok_or_else(|| "write a number from 1 to 256".into())
}

pub(crate) fn at_most<const MAX: usize>(text: &str) -> Result<usize, String> {
    text.parse().ok().filter(|n| *n <= MAX).ok_or_else(|| format!("write a number from 0 to {MAX}"))
}

pub(crate) fn ratio(text: &str) -> Result<f64, String> {
    text.parse().ok().filter(|r| (0.0..=1.0).contains(r)).ok_or_else(|| "write a number from 0 to 1".into())
}

fn exponent(text: &str) -> Result<f64, String> {
    let number = text.parse().ok().filter(|s| (0.0..=10.0).contains(s));
    number.ok_or_else(|| "write a number from 0 (all keys equally likely) to 10".into())
}

fn rate(text: &str) -> Result<f64, String> {
    let number = text.parse().ok().filter(|r| (0.1..=10_000_000.0).contains(r));
    number.ok_or_else(|| "write a number of requests a second from 0.1 to 10000000".into())
}

fn warmup(text: &str) -> Result<Duration, String> {
    if text == "0" { Ok(Duration::ZERO) } else { seconds(text) }
}
