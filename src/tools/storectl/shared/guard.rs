//! The guard of a command: a second process that kills the command if `storectl` can't, because it is dead or paused.
//!
//! It is the same program under another name, so `pkill storectl` spares it. Its standard input is a socket, on which
//! `storectl` keeps saying until when the command may run. The guard kills its [`Family`] when the time is
//! over, or when the socket is closed.

use super::family::Family;
use crate::cli::logging;
use crate::client::lease_clock;
use bytes::{Buf, BufMut};
use rustix::process::{Pid, Signal};
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{ExitCode, Stdio};
use std::time::Duration;
use tokio::process::{Child, Command};

const NAME: &str = "thrifty-guard";

/// The longest sleep. Timeouts stand still while the machine is suspended, so the guard looks at its clock this often.
const LONGEST_SLEEP: Duration = Duration::from_millis(250);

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
    pub(super) fn allow(&self, Family { command, parent }: Family, until: Duration) -> io::Result<()> {
        let mut message = Vec::new();
        message.put_u64(until.as_millis() as u64);
        [command, parent].into_iter().for_each(|id| message.put_i32(id.as_raw_nonzero().get()));
        (&self.socket).write_all(&message)
    }

    /// Whether it has killed the command since this was last called.
    pub(super) fn has_killed(&self) -> bool {
        matches!((&self.socket).read(&mut [0]), Ok(1))
    }
}

/// Does the work of a guard, if this process was started as one.
pub(crate) fn run_if_guard() -> Option<ExitCode> {
    (logging::program() == NAME).then(|| guard().map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS))
}

fn guard() -> io::Result<()> {
    let _only_on_linux = std::fs::write("/proc/self/comm", NAME);
    let (mut socket, mut message) = (UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?), [0; 16]);
    socket.read_exact(&mut message)?;
    loop {
        let left = Duration::from_millis((&message[..]).get_u64()).saturating_sub(lease_clock());
        // If this process was paused itself, a later time may be waiting.
        socket.set_read_timeout(Some(left.clamp(Duration::from_micros(1), LONGEST_SLEEP)))?;
        match socket.read_exact(&mut message) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock && !left.is_zero() => {}
            Err(_) => break,
        }
    }
    let _may_be_dead = socket.write_all(&[0]);
    if let [Some(command), Some(parent)] = [8, 12].map(|at| Pid::from_raw((&message[at..]).get_i32().max(0)))
    {
        Family { command, parent }.send(Signal::KILL);
    }
    Ok(())
}
