//! `thrifty`, which is all programs in one file. They share most of their code, so the packages contain only this one.
//!
//! The name under which it starts chooses the program, so a link named `storeget` is `storeget`. Packages that can't
//! contain links run `thrifty storeget` instead.

use super::{storebench, storectl, storegate, storeget, storeput};
use crate::cli::{self, Exit, logging, server};
use crate::core::ring::layout::Kind;
use clap::{Parser, ValueEnum};
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};
use std::{env, fs, io};

/// Runs the program that the file's name or the first argument names.
pub fn main() -> ExitCode {
    if let Some(code) = storectl::run_if_guard() {
        return code;
    }
    let name = logging::program();
    if let Some(program) = Program::named(&name) {
        // Linux names a process after its file, but `pkill storeserver` should find a node.
        let _only_on_linux = fs::write("/proc/self/comm", name);
        return program.run();
    }
    // The program reads its own arguments, also `--help` and `--`.
    let mut typed = env::args_os().skip(1);
    let args = match typed.next().and_then(|first| Program::named(first.to_str()?)) {
        Some(program) => Args { program, arguments: typed.collect() },
        None => cli::parse(),
    };
    let name = args.program.name();
    let error = restart_as(&name, &args.arguments);
    cli::notice(
        "thrifty",
        &format!("can't start {name}: {error} (run a link named {name} to this file instead)"),
    );
    ExitCode::from(Exit::Unavailable as u8)
}

/// Runs one of the programs of thrifty, a distributed key-value store
#[derive(Parser)]
#[command(name = "thrifty", version, arg_required_else_help = true)]
#[command(after_help = "Examples:
  thrifty storeserver
  thrifty storeput a apple
  thrifty storectl --help")]
struct Args {
    /// The program to run. A link with its name to this file runs it, too
    program: Program,
    /// Its arguments
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Program {
    /// Runs a node of the store
    Storeserver,
    /// Stores a value under a key
    Storeput,
    /// Prints the value under a key
    Storeget,
    /// Inspects and administers a ring
    Storectl,
    /// Serves a ring's keys over plain HTTP, as older stores did
    Storegate,
    /// Measures the throughput and latency of a ring
    Storebench,
    /// Runs a node of the location service, which stores no keys
    Location,
}

impl Program {
    fn named(name: &str) -> Option<Self> {
        Program::from_str(name, false).ok()
    }

    fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    fn run(self) -> ExitCode {
        match self {
            Program::Storeserver => server::main(Kind::Store),
            Program::Storeput => storeput::main(),
            Program::Storeget => storeget::main(),
            Program::Storectl => storectl::main(),
            Program::Storegate => storegate::main(),
            Program::Storebench => storebench::main(),
            Program::Location => server::main(Kind::Location),
        }
    }
}

/// Starts this file again under another name, in the same process, so that signals reach the program. Returns only if
/// that fails.
fn restart_as(name: &str, arguments: &[OsString]) -> io::Error {
    match env::current_exe() {
        Ok(file) => Command::new(file).arg0(name).args(arguments).exec(),
        Err(error) => error,
    }
}
