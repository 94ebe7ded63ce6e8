//! A connection for the crate `redis`, and a real Redis. The crate's own connection fails if a signal interrupts a read,
//! see [`resumed`].

use super::{Node, Rig, not_tested, resumed, until};
use redis::{ConnectionLike, Parser, RedisResult, Value};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::process::Command;
use std::time::Duration;

/// After this time without a reply, [`until`] looks whether the nodes still work.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct Connection {
    socket: Socket,
    parser: Parser,
}

struct Socket(TcpStream);

impl Read for Socket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        until("the next bytes of a reply", || match resumed(|| self.0.read(buffer)) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => None,
            read => Some(read),
        })
    }
}

impl Rig {
    /// Starts Redis itself, and returns it with its address. Prints a note and returns `None` if it is not installed.
    pub(crate) fn redis_server(&self) -> Option<(Node<'_>, String)> {
        if let Err(why) = Command::new("redis-server").arg("--version").output() {
            not_tested(&format!("what needs redis-server: {why}"));
            return None;
        }
        let mut command = Command::new("redis-server");
        command.current_dir(self.folder());
        // For Redis, port 0 means no port at all.
        let (ip, address) = (self.ip.to_string(), self.at(6380));
        // It ends the waits of blocked clients only `hz` times a second.
        let arguments =
            ["--bind", &ip, "--port", "6380", "--save", "", "--protected-mode", "no", "--hz", "500"];
        let server = self.launch("redis", command, "redis-server", &arguments);
        until("Redis listens", || TcpStream::connect(&address));
        Some((server, address))
    }
}

pub(crate) fn connect(node: &Node<'_>) -> Connection {
    connect_to(&node.address())
}

pub(crate) fn connect_to(address: &str) -> Connection {
    let stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(READ_TIMEOUT)).unwrap();
    Connection { socket: Socket(stream), parser: Parser::new() }
}

impl Connection {
    pub(crate) fn send_packed_command(&mut self, commands: &[u8]) -> RedisResult<()> {
        Ok(self.socket.0.write_all(commands)?)
    }

    pub(crate) fn shut_sending_side(&mut self) {
        self.socket.0.shutdown(Shutdown::Write).unwrap();
    }

    pub(crate) fn recv_response(&mut self) -> RedisResult<Value> {
        self.parser.parse_value(&mut self.socket)
    }

    /// Sends a command whose arguments have no spaces, and returns the [next](Connection::next) reply.
    pub(crate) fn say(&mut self, command: &str) -> String {
        self.send_packed_command(format!("{command}\r\n").as_bytes()).unwrap();
        self.next()
    }

    /// The next reply or message, with spaces between its items. `closed` if the connection has ended.
    pub(crate) fn next(&mut self) -> String {
        self.recv_response().map_or_else(|_| "closed".into(), |reply| words(&reply))
    }
}

fn words(reply: &Value) -> String {
    match reply {
        Value::Array(all) => Vec::from_iter(all.iter().map(words)).join(" "),
        Value::Push { kind, data } => format!("> {kind} {}", words(&Value::Array(data.clone()))),
        Value::ServerError(error) => format!("{} {}", error.code(), error.details().unwrap_or_default()),
        Value::Nil => "nil".into(),
        other => redis::from_redis_value_ref(other).unwrap_or_else(|_| format!("{other:?}")),
    }
}

impl ConnectionLike for Connection {
    fn req_packed_command(&mut self, command: &[u8]) -> RedisResult<Value> {
        self.send_packed_command(command)?;
        self.recv_response()
    }

    fn req_packed_commands(&mut self, commands: &[u8], skip: usize, count: usize) -> RedisResult<Vec<Value>> {
        self.send_packed_command(commands)?;
        let mut replies: Vec<_> =
            (0..skip + count).map(|_| self.recv_response()).collect::<Result<_, _>>()?;
        replies.drain(..skip).try_for_each(|reply| reply.extract_error().map(drop))?;
        Ok(replies)
    }

    fn get_db(&self) -> i64 {
        0
    }

    fn check_connection(&mut self) -> bool {
        redis::cmd("PING").exec(self).is_ok()
    }

    fn is_open(&self) -> bool {
        true
    }
}

/// Sends a pipeline on a connection for each client, all before the first reply is read. Returns the last replies.
pub(crate) fn at_once(
    nodes: &[Node<'_>],
    clients: usize,
    commands: impl Fn(usize) -> redis::Pipeline,
) -> Vec<redis::Value> {
    let mut all: Vec<_> = (0..clients).map(|at| (connect(&nodes[at % nodes.len()]), commands(at))).collect();
    for (redis, commands) in &mut all {
        redis.send_packed_command(&commands.get_packed_pipeline()).unwrap();
    }
    let last = |(redis, commands): &mut (Connection, redis::Pipeline)| {
        let mut reply = || redis.recv_response().unwrap().extract_error().unwrap();
        (1..commands.len()).for_each(|_| drop(reply()));
        reply()
    };
    all.iter_mut().map(last).collect()
}
