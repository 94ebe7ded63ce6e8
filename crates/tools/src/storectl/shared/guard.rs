//! The guard of a command: a second process that kills the command if `storectl` can't, because it is dead or paused.
//!
//! It is the same program under another name, so `pkill storectl` spares it. Its standard input is a socket, on which
//! `storectl` keeps sending a line of numbers: until when the command may run, and its [`Family`]. The guard kills that
//! when the time is over, or when the socket is closed.

use super::family::Family;
use crate::cli::logging;
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{ExitCode, Stdio};
use std::time::Duration;
use thrifty_client::client::lease_clock;
use tokio::process::{Child, Command};

const NAME: &str = "thrifty-guard";

/// The longest sleep. Timeouts stand still while the machine is suspended, so the guard looks at its clock this often.
const LONGEST_SLEEP: Duration = Duration::from_millis(250);

/// How often and how soon it kills again while processes of another user are left. `su` and `sudo` would give these two
/// seconds, but a further signal ends that wait.
const KILLS: usize = 40;
const KILL_AGAIN: Duration = Duration::from_millis(50);

/// A running guard. Dropping it ends the guard, and leaves the command as it is.
pub(super) struct Guard {
    /// It is killed before the socket is closed.
    _process: Child,
    socket: UnixStream,
}

impl Guard {
    pub(super) fn start() -> io::Result<Self> {
        // This link also works after an upgrade has replaced the file.
        let link = Path::new("/proc/self/exe");
        let mut command = Command::new(if link.exists() { link.into() } else { std::env::current_exe()? });
        let (socket, theirs) = UnixStream::pair()?;
        socket.set_nonblocking(true)?;
        command.arg0(NAME).stdin(OwnedFd::from(theirs)).stdout(Stdio::null()).stderr(Stdio::null());
        Ok(Guard { _process: command.process_group(0).kill_on_drop(true).spawn()?, socket })
    }

    /// Lets a command run until this time of the [`lease_clock`].
    pub(super) fn allow(&self, family: &Family, until: Duration) -> io::Result<()> {
        let numbers = Vec::from_iter(family.to_numbers().iter().map(u64::to_string));
        (&self.socket).write_all(format!("{} {}\n", until.as_millis(), numbers.join(" ")).as_bytes())
    }

    /// Whether it has killed the command since this was last called.
    pub(super) fn has_killed(&self) -> bool {
        matches!((&self.socket).read(&mut [0]), Ok(1))
    }
}

/// Does the work of a guard, if this process was started as one.
pub fn run_if_guard() -> Option<ExitCode> {
    (logging::program() == NAME).then(|| guard().map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS))
}

fn guard() -> io::Result<()> {
    let _only_on_linux = std::fs::write("/proc/self/comm", NAME);
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut reader = BufReader::new(&socket);
    let (mut until, mut family) = next_message(&mut reader)?;
    loop {
        let left = until.saturating_sub(lease_clock());
        // If this process was paused itself, a later time may be waiting.
        socket.set_read_timeout(Some(left.clamp(Duration::from_micros(1), LONGEST_SLEEP)))?;
        match next_message(&mut reader) {
            Ok(message) => (until, family) = message,
            Err(error) if error.kind() == ErrorKind::WouldBlock && !left.is_zero() => {}
            Err(_) => break,
        }
    }
    let _may_be_dead = (&socket).write_all(&[0]);
    for _ in 0..KILLS {
        if family.kill() {
            break;
        }
        std::thread::sleep(KILL_AGAIN);
    }
    Ok(())
}

/// Reads what [`Guard::allow`] has sent.
fn next_message(reader: &mut impl BufRead) -> io::Result<(Duration, Family)> {
    let mut line = String::new();
    reader.read_line(&mut line)?;
    let parse = |line: &str| {
        let numbers = line.split(' ').map(|it| it.parse().ok()).collect::<Option<Vec<u64>>>()?;
        let (until, family) = numbers.split_first()?;
        Some((Duration::from_millis(*until), Family::from_numbers(family)?))
    };
    line.strip_suffix('\n').and_then(parse).ok_or_else(|| ErrorKind::UnexpectedEof.into())
}
