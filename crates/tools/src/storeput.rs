//! `storeput KEY VALUE`: stores a value under a key.
//!
//! It prints nothing on success; `--json` prints the version that was stored.

use crate::cli;
use crate::cli::options::Connect;
use crate::cli::value::Put;
use clap::Parser;
use std::process::ExitCode;

const TOOL: &str = "storeput";

const EXAMPLES: &str = "\
Examples:
  storeput a apple                          store `apple` under `a`, in the ring on this machine
  storeput --peer 10.0.0.5:9900 a apple     in the ring that this node is a member of
  storeput photo - < photo.jpg              read the value from stdin, byte for byte
  storeput --timeout 2 a apple              fail unless a majority of the owners stored it within 2 s
  storeput --ttl 30m session xyz            delete it after half an hour
  storeput --if-absent job-7 me             store it only if the key has no value
  storeput a -- --apple                     store `--apple`: after `--` there are no options

Exit codes: 0 stored, 2 wrong usage, 3 unavailable (nothing stored), 4 conflict, 5 outcome unknown.";

/// Store a value under a key.
#[derive(Parser)]
#[command(name = TOOL, version, after_help = EXAMPLES)]
struct Cli {
    #[command(flatten)]
    put: Put,

    #[command(flatten)]
    connect: Connect,
}

/// The `main` function of `storeput`.
pub fn main() -> ExitCode {
    let Cli { put, connect } = cli::parse();
    cli::run(TOOL, 1, put.run(TOOL, connect.store(&put.care)))
}
