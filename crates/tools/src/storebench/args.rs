//! The command line.

use super::TOOL;
use super::load::options::{Load, ratio};
use super::load::workload::Ycsb;
use super::null::Null;
use super::overload::Overload;
use clap::{Parser, Subcommand};

const EXAMPLES: &str = "\
Examples:
  storebench put                                  the ring on this machine, for 10 seconds
  storebench get --preload --keys 1000000         store a million keys first, then read
  storebench mix --rate 20000 --seconds 60        20,000 reads and writes a second
  storebench get --preload --consistency one --any-node --zipf 1.2
                                                  mostly a few keys, from the nodes' caches
  storebench put --json > put.json                print the result as JSON
  storebench ycsb a --preload --report a.html     a standard workload, with an HTML report
  storebench overload                             far more requests than the ring can serve

It uses only keys that begin with ~bench/, and they stay in the ring. To delete them:
  storectl del --prefix '~bench/'

The upper limit of this client, on the same machine:
  storebench null --listen 127.0.0.1:9990 &
  storebench put --peer 127.0.0.1:9990

Exit codes: 0 measured, 2 wrong usage, 3 no ring was found or no request succeeded, 4 the ring did not hold
under overload.";

/// Measure the throughput and latency of a ring.
#[derive(Parser)]
#[command(name = TOOL, version, after_help = EXAMPLES)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Measure writes
    #[command(after_help = "Example:\n  storebench put --callers 256 --seconds 30")]
    Put(Load),
    /// Measure reads
    #[command(after_help = "Example:\n  storebench get --preload --consistency one")]
    Get(Load),
    /// Measure conditional writes, which succeed only if the key has a value
    #[command(after_help = "Example:\n  storebench replace --preload")]
    Replace(Load),
    /// Measure deletes
    #[command(after_help = "Example:\n  storebench delete --preload")]
    Delete(Load),
    /// Measure transactions that move 1 between two keys. A transfer counts as one request, with all its retries
    #[command(after_help = "\
Example:
  storebench transfer --preload --keys 10

Each transfer reads both keys, and writes them if neither has changed. The values are numbers, so --value-bytes
has no effect.")]
    Transfer {
        #[command(flatten)]
        load: Load,
        /// Don't read: send two increments in one transaction
        #[arg(long)]
        increments: bool,
    },
    /// Measure batches of writes. Each batch counts as one request
    #[command(after_help = "Example:\n  storebench batch --items 1000 --callers 8")]
    Batch {
        #[command(flatten)]
        load: Load,
        /// The number of keys in a batch
        #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=1000))]
        items: u16,
    },
    /// Measure short scans from random keys. Each scan counts as one request
    #[command(after_help = "Example:\n  storebench scan --preload --length 10")]
    Scan {
        #[command(flatten)]
        load: Load,
        /// The number of keys that a scan reads
        #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..))]
        length: u16,
    },
    /// Measure one of the workloads A to F of the Yahoo! Cloud Serving Benchmark
    #[command(after_help = "\
Example:
  storebench ycsb a --preload --value-bytes 1000

The keys follow a Zipf distribution with exponent 0.99, unless --zipf sets another one.")]
    Ycsb {
        #[command(flatten)]
        load: Load,
        /// Which workload
        #[arg(value_enum, ignore_case = true)]
        workload: Ycsb,
    },
    /// Measure reads and writes together
    #[command(after_help = "Example:\n  storebench mix --preload --read-ratio 0.95 --rate 10000")]
    Mix {
        #[command(flatten)]
        load: Load,
        /// The fraction of requests that are reads, from 0 to 1
        #[arg(long, value_name = "PART", default_value = "0.5", value_parser = ratio)]
        read_ratio: f64,
    },
    /// Send far more requests than the ring can serve; measure how many it answers in time and how soon it recovers
    #[command(after_help = "\
Example:
  storebench overload --crowd 20000 --timeout 2

The test has three phases of --seconds each. The first runs --callers in a closed loop and measures the peak
rate. The second sends far more requests than that. The third is like the first. Requests that are answered
within --timeout count as good.")]
    Overload(Overload),
    /// Run a server that answers at once and stores nothing, to measure the limit of this client
    #[command(after_help = "Example:\n  storebench null --listen 127.0.0.1:9990")]
    Null(Null),
}

/// The load of `storebench put` with these options.
#[cfg(test)]
pub(crate) fn load_of(args: &[&str]) -> Load {
    match Cli::parse_from(["storebench", "put"].iter().chain(args)).command {
        Command::Put(load) => load,
        _ => unreachable!("a put was parsed"),
    }
}
