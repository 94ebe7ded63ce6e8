//! Code that thrifty's programs share: options, the search for a ring, output and exit codes.
//!
//! Values and tables go to stdout, everything else to stderr. An error is one line that says what went wrong and what
//! to do about it. The exit codes are part of the interface, see [`Exit`].

pub mod command_line;
pub mod duration;
pub mod help;
pub mod hosts;
pub mod key;
pub mod logging;
pub mod options;
mod secrets;
pub mod setting;
pub mod signals;
pub mod value;
pub mod variables;

use clap::Parser;
use futures_util::FutureExt;
use std::fmt::Display;
use std::io::{BufWriter, ErrorKind, Stdout, Write};
use std::process::ExitCode;
use thrifty_client::client::ClientError;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::runtime::{self, Runtime};

/// The buffer of [`Lines`].
const LINES_BYTES: usize = 64 << 10;

/// The exit code of a program that fails.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Exit {
    /// The key or node doesn't exist.
    NotFound = 1,
    /// The request is invalid. Trying again won't help.
    Usage = 2,
    /// Nothing was done; it may work later.
    Unavailable = 3,
    /// The ring's state forbids it, or it is another ring.
    Conflict = 4,
    /// The request may have been carried out or not.
    Unknown = 5,
}

/// Why a tool fails, in one line.
#[derive(Debug)]
pub struct Failure {
    /// The exit code.
    pub exit: Exit,
    /// What went wrong and what to do about it.
    pub message: String,
}

impl Failure {
    /// A failure with this exit code and message.
    pub fn new(exit: Exit, message: impl Into<String>) -> Self {
        Failure { exit, message: message.into() }
    }

    /// The key has no value.
    pub fn no_value(key: &[u8]) -> Self {
        Failure::new(Exit::NotFound, format!("no value under \"{}\"", thrifty_wire::text::escape(key)))
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        let exit = match &error {
            ClientError::Invalid(_) => Exit::Usage,
            ClientError::NoNode(_) | ClientError::Unavailable(_) | ClientError::Exhausted(_) => {
                Exit::Unavailable
            }
            ClientError::ConditionNotMet(_) | ClientError::Denied(_) | ClientError::Refused(_) => {
                Exit::Conflict
            }
            ClientError::OutcomeUnknown(_) => Exit::Unknown,
        };
        let told = error.to_string();
        let hint = match exit {
            Exit::Unknown if !told.contains("may or may not") => " (it may or may not have happened)",
            _ => "",
        };
        Failure::new(exit, format!("{told}{hint}"))
    }
}

/// Reads a tool's command line, or ends the program with a message.
pub fn parse<T: Parser>() -> T {
    parse_under(&[])
}

/// The same for a tool whose help has these headings.
pub fn parse_under<T: Parser>(headings: &help::Headings) -> T {
    let matches = command_line::matches(T::command(), "1", headings, &|_, _| None);
    variables::check(T::command());
    T::from_arg_matches(&matches).unwrap_or_else(|error| error.exit())
}

/// The idle time after which a blocking thread ends. The allocator keeps some megabytes for each of them. Tokio uses
/// them in turn, so with its default of 10 s, a node's housekeeping alone keeps all threads of the last burst.
const BLOCKING_KEEP_ALIVE: std::time::Duration = std::time::Duration::from_millis(250);

/// An async runtime with this many threads.
pub fn runtime(threads: usize) -> std::io::Result<Runtime> {
    let mut runtime = match threads {
        0 | 1 => runtime::Builder::new_current_thread(),
        _ => runtime::Builder::new_multi_thread(),
    };
    runtime.worker_threads(threads.max(1)).thread_keep_alive(BLOCKING_KEEP_ALIVE).enable_all().build()
}

/// Runs a tool on one thread or several, and returns its exit code. Prints the reason of a failure on stderr.
pub fn run(tool: &str, threads: usize, work: impl Future<Output = Result<(), Failure>>) -> ExitCode {
    let result = match runtime(threads) {
        Ok(runtime) => {
            // In a box, because the compiler would otherwise generate the code of `work` once for each kind of runtime.
            let result = runtime.block_on(work.boxed_local());
            // Don't wait for blocked threads: a DNS lookup without an answer can take many seconds.
            runtime.shutdown_background();
            result
        }
        Err(error) => Err(Failure::new(Exit::Unavailable, format!("can't start: {error}"))),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            notice(tool, &secrets::hide_in_failure(&failure.message));
            ExitCode::from(failure.exit as u8)
        }
    }
}

/// Prints one line on stderr. If stderr is closed, the line is lost, which is no reason to fail.
pub fn notice(tool: &str, message: &str) {
    let line = thrifty_wire::text::one_line(&message.split_whitespace().collect::<Vec<_>>().join(" "));
    let _ = writeln!(std::io::stderr(), "{tool}: {line}");
}

/// Writes bytes to stdout. If the reader has closed the pipe, as `head` does, that is no failure.
pub fn write_out(bytes: &[u8]) -> Result<(), Failure> {
    let mut out = std::io::stdout().lock();
    has_reader(out.write_all(bytes).and_then(|()| out.flush())).map(|_reader| ())
}

/// Buffered output of many lines to stdout. They are written when the buffer is full or on [`Lines::flush`].
pub struct Lines(BufWriter<Stdout>);

impl Default for Lines {
    fn default() -> Self {
        Lines(BufWriter::with_capacity(LINES_BYTES, std::io::stdout()))
    }
}

impl Lines {
    /// Adds a line. Returns `false` if the reader has closed the pipe, as `head` does: then no more lines are needed.
    pub fn line(&mut self, text: impl Display) -> Result<bool, Failure> {
        has_reader(writeln!(self.0, "{text}"))
    }

    /// Writes the buffer to stdout. Returns `false` as [`Lines::line`] does.
    pub fn flush(&mut self) -> Result<bool, Failure> {
        has_reader(self.0.flush())
    }
}

/// Waits until the reader of stdout has closed the pipe; forever if stdout is a file or a terminal. A tool that seldom
/// writes would notice it too late otherwise.
pub async fn reader_left() {
    #[allow(
        deprecated,
        reason = "stdout is never closed, so this is sound; its replacement needs unsafe code"
    )]
    let stdout = AsyncFd::with_interest(std::io::stdout(), Interest::ERROR);
    let Ok(stdout) = stdout else { return std::future::pending().await };
    let _closed = stdout.ready(Interest::ERROR).await;
}

/// Whether stdout still has a reader.
fn has_reader(written: std::io::Result<()>) -> Result<bool, Failure> {
    match written {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(Failure::new(Exit::Unavailable, format!("can't write to stdout: {error}"))),
    }
}

/// Prints one or more lines on stdout.
pub fn print(text: impl Display) -> Result<(), Failure> {
    write_out(format!("{text}\n").as_bytes())
}
