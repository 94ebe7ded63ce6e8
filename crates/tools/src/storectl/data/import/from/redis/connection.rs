//! The connection to the source, with its timeouts.

use super::reply::Reply;
use super::source_url::{Socket, SourceUrl};
use super::tls::{self, Certificates};
use super::{unreadable, wrong};
use crate::cli::{Exit, Failure};
use std::io::{self, BufReader, ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

/// How long the server may take to accept the connection, to take a request, or to send the next bytes.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A reply may take a second longer than [`TIMEOUT`] for each so many bytes, so that a slow network is no failure.
const LEAST_BYTES_PER_SECOND: u64 = 16 << 10;

/// No reply may take longer, so that one without an end doesn't keep the import running.
const LONGEST_REPLY: Duration = Duration::from_secs(600);

/// The buffer for replies.
const BUFFER_BYTES: usize = 64 << 10;

/// The variable with the password, as for `redis-cli`. Other users can read the arguments of a process, but not this.
const PASSWORD_VARIABLE: &str = "REDISCLI_AUTH";

/// A socket, with or without TLS.
pub(super) trait Stream: Read + Write {}

impl<T: Read + Write> Stream for T {}

/// A command in the protocol of Redis.
pub(super) struct Command(Vec<u8>);

impl Command {
    /// Encodes a name and its arguments.
    pub(super) fn new(words: &[&dyn AsRef<[u8]>]) -> Self {
        let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
        for word in words.iter().map(|word| word.as_ref()) {
            bytes.extend([format!("${}\r\n", word.len()).as_bytes(), word, b"\r\n"].concat());
        }
        Command(bytes)
    }
}

/// A connection on which the user is logged in.
pub(super) struct Connection(BufReader<Timed>);

/// A stream that fails if a reply arrives too slowly.
struct Timed {
    stream: Box<dyn Stream>,
    /// When the wait for the current reply began, and how much has arrived since.
    began: Instant,
    bytes: u64,
}

impl Connection {
    /// Connects and logs in.
    pub(super) fn open(server: &SourceUrl, certificates: &Certificates) -> Result<Self, Failure> {
        let password = std::env::var_os(PASSWORD_VARIABLE).filter(|password| !password.is_empty());
        // `redis-cli` takes a lone word before the `@` for the password, so the message doesn't quote it.
        if server.user.is_some() && password.is_none() {
            return Err(wrong(format!(
                "the URL names a user: put its password into the variable {PASSWORD_VARIABLE}"
            )));
        }
        let stream: Box<dyn Stream> = match &server.socket {
            Socket::Tls { host, port, is_insecure } => {
                let session = certificates.session(host, *is_insecure)?;
                Box::new(tls::Stream::new(session, tcp(host, *port).map_err(broken)?))
            }
            _ if certificates.are_given() => {
                return Err(wrong("certificates need TLS: begin the URL with rediss://, or leave them out"));
            }
            Socket::Tcp { host, port } => Box::new(tcp(host, *port).map_err(broken)?),
            Socket::Unix(path) => Box::new(unix(path).map_err(broken)?),
        };
        let mut connection = Connection::new(stream);
        if let Some(password) = &password {
            connection.log_in(server.user.as_deref(), password.as_encoded_bytes())?;
        }
        Ok(connection)
    }

    pub(super) fn new(stream: Box<dyn Stream>) -> Self {
        Connection(BufReader::with_capacity(BUFFER_BYTES, Timed { stream, began: Instant::now(), bytes: 0 }))
    }

    /// Sends a command, and waits for its reply.
    pub(super) fn ask(&mut self, command: Command) -> Result<Reply, Failure> {
        self.send([command])?;
        self.receive()
    }

    /// Sends several commands. The caller has to [`receive`](Self::receive) all their replies.
    pub(super) fn send(&mut self, commands: impl IntoIterator<Item = Command>) -> Result<(), Failure> {
        let bytes: Vec<u8> = commands.into_iter().flat_map(|command| command.0).collect();
        let stream = &mut self.0.get_mut().stream;
        stream.write_all(&bytes).and_then(|()| stream.flush()).map_err(broken)
    }

    /// Waits for the next reply.
    pub(super) fn receive(&mut self) -> Result<Reply, Failure> {
        let timed = self.0.get_mut();
        (timed.began, timed.bytes) = (Instant::now(), 0);
        Reply::read(&mut self.0).map_err(broken)
    }

    fn log_in(&mut self, user: Option<&str>, password: &[u8]) -> Result<(), Failure> {
        let auth = match user {
            Some(user) => Command::new(&[&"AUTH", &user, &password]),
            None => Command::new(&[&"AUTH", &password]),
        };
        match self.ask(auth)? {
            // Before version 6, Redis had no users.
            Reply::Error(refusal) if user.is_some() && refusal.is_about("wrong number of arguments") => {
                self.log_in(None, password)
            }
            // The text of the refusal may repeat the password.
            Reply::Error(refusal) if refusal.is_lasting() || refusal.code() == "WRONGPASS" => {
                Err(unreadable(
                    Exit::Usage,
                    format!("it refuses this user, or the password in {PASSWORD_VARIABLE}"),
                ))
            }
            reply => reply.text("AUTH").map(drop),
        }
    }
}

impl Read for Timed {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.began.elapsed() > time_for(self.bytes) {
            return Err(io::Error::other("its reply doesn't end, or arrives too slowly"));
        }
        let count = self.stream.read(buffer)?;
        self.bytes += count as u64;
        Ok(count)
    }
}

/// How long so many bytes of a reply may take.
fn time_for(bytes: u64) -> Duration {
    (TIMEOUT + Duration::from_secs(bytes / LEAST_BYTES_PER_SECOND)).min(LONGEST_REPLY)
}

/// Connects to the first address of a host that accepts.
fn tcp(host: &str, port: u16) -> io::Result<TcpStream> {
    let mut socket = Err(io::Error::other("its name has no address"));
    for address in (host, port).to_socket_addrs()? {
        socket = socket.or_else(|_earlier| TcpStream::connect_timeout(&address, TIMEOUT));
    }
    let socket = socket?;
    socket.set_nodelay(true)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.set_write_timeout(Some(TIMEOUT))?;
    Ok(socket)
}

fn unix(path: &Path) -> io::Result<UnixStream> {
    let socket = UnixStream::connect(path)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.set_write_timeout(Some(TIMEOUT))?;
    Ok(socket)
}

/// Explains an error of the connection.
fn broken(error: io::Error) -> Failure {
    tls::explain(&error).unwrap_or_else(|| match error.kind() {
        ErrorKind::Unsupported => unreadable(Exit::Usage, "this port is not that of a Redis"),
        ErrorKind::WouldBlock | ErrorKind::TimedOut => {
            unreadable(Exit::Unavailable, "it doesn't answer. Only with TLS is it rediss://")
        }
        ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe => unreadable(
            Exit::Unavailable,
            "it has closed the connection. It may have stopped, be a proxy, or need rediss:// or --from-cert",
        ),
        _ => unreadable(Exit::Unavailable, error),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_that_trickles_or_never_ends_is_a_failure() {
        let is_read = |seconds, bytes| {
            let began = Instant::now() - Duration::from_secs(seconds);
            Timed { stream: Box::new(io::empty()), began, bytes }.read(&mut [0]).is_ok()
        };
        assert!(is_read(1, 0) && is_read(60, 1 << 20));
        assert!(!is_read(31, 31) && !is_read(601, u64::MAX));
    }
}
