//! `storeget KEY`: prints the value under a key, byte for byte.

use crate::cli;
use crate::cli::options::Connect;
use crate::cli::value::Get;
use clap::Parser;
use std::process::ExitCode;

const TOOL: &str = "storeget";

const EXAMPLES: &str = "\
Examples:
  storeget a                            from the ring on this machine
  storeget --peer 10.0.0.5:9900 a       from the ring that this node is a member of
  storeget photo > photo.jpg            byte for byte; a newline is added on a terminal only
  storeget --consistency one a          ask one owner: faster, perhaps stale
  storeget --json a                     value, version, consistency, and when it expires

Exit codes: 0 found, 1 no such key, 2 wrong usage, 3 unavailable, 4 another kind of ring, the value was
lost on a damaged disk, or it is a hash, set, list or stream of more than 1 MiB.";

/// Print the value under a key.
#[derive(Parser)]
#[command(name = TOOL, version, after_help = EXAMPLES)]
struct Cli {
    #[command(flatten)]
    get: Get,

    #[command(flatten)]
    connect: Connect,
}

/// The `main` function of `storeget`.
pub fn main() -> ExitCode {
    let Cli { get, connect } = cli::parse();
    cli::run(TOOL, 1, get.run(TOOL, &connect, connect.store(&get.care)))
}
