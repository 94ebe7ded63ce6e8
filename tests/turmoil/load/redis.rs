//! A client of Redis, which sends pipelines to any node.

use super::{Failure, Load};
use crate::ring::{PORT, name};
use crate::rng::Rng;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use turmoil::net::TcpStream;

/// How long the client waits for a pipeline. It is longer than the timeout of a command, so that errors arrive.
const TIMEOUT: Duration = Duration::from_millis(2_500);

/// How often a good connection is closed, in a thousand pipelines. So all nodes get commands.
const CLOSED: u64 = 100;

pub(super) type Connection = BufReader<TcpStream>;

/// The name of a command and its arguments.
pub(super) type Command = Vec<Vec<u8>>;

pub(super) fn command(words: &[&dyn AsRef<[u8]>]) -> Command {
    words.iter().map(|word| word.as_ref().to_vec()).collect()
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Reply {
    Status(String),
    Error(String),
    Integer(i64),
    Text(Option<Vec<u8>>),
    List(Vec<Reply>),
}

impl Load {
    /// Sends a pipeline, and returns the replies for each of its parts. A part with several commands is a transaction.
    pub(super) async fn redis(
        &self,
        rng: &mut Rng,
        parts: &[Vec<Command>],
    ) -> Vec<Result<Vec<Reply>, Failure>> {
        let all_fail = |failure| vec![Err(failure); parts.len()];
        let Some(mut connection) = self.connection(rng).await else { return all_fail(Failure::Refused) };
        let Ok(Ok(replies)) = tokio::time::timeout(TIMEOUT, exchange(&mut connection, parts)).await else {
            return all_fail(Failure::Unanswered);
        };
        if !rng.chance(CLOSED) {
            self.connections.borrow_mut().push(connection);
        }
        replies.into_iter().map(|reply| self.result(reply)).collect()
    }

    async fn connection(&self, rng: &mut Rng) -> Option<Connection> {
        if let Some(idle) = self.connections.borrow_mut().pop() {
            return Some(idle);
        }
        let host = name(rng.below(self.ring.len() as u64) as usize);
        let connected = tokio::time::timeout(TIMEOUT, TcpStream::connect((host, PORT))).await;
        Some(BufReader::new(connected.ok()?.ok()?))
    }

    /// The commands of a transaction have one key, so they must all succeed, or all fail in the same way.
    fn result(&self, reply: Reply) -> Result<Vec<Reply>, Failure> {
        let replies = if let Reply::List(replies) = reply { replies } else { vec![reply] };
        let failure = |reply: &Reply| {
            let Reply::Error(error) = reply else { return None };
            self.ring.tell(format_args!("Redis: {error}"));
            Some(match error.split(' ').next() {
                Some("TRYAGAIN" | "LOADING" | "OOM" | "EXECABORT") => Failure::Refused,
                Some("UNKNOWN") => Failure::Unknown,
                _ => {
                    self.ring.fail(format!("a valid command got {error}"));
                    Failure::Unknown
                }
            })
        };
        let mut failures: Vec<_> = replies.iter().map(failure).collect();
        failures.dedup();
        match failures[..] {
            [None] => Ok(replies),
            [Some(failure)] => Err(failure),
            _ => {
                self.ring.fail(format!("a transaction on one key got {replies:?}"));
                Err(Failure::Unknown)
            }
        }
    }
}

/// Returns the last reply of each part.
async fn exchange(connection: &mut Connection, parts: &[Vec<Command>]) -> io::Result<Vec<Reply>> {
    let (multi, exec) = ([command(&[b"MULTI"])], [command(&[b"EXEC"])]);
    let whole =
        |part: &Vec<Command>| if part.len() > 1 { [&multi[..], part, &exec].concat() } else { part.clone() };
    let parts: Vec<_> = parts.iter().map(whole).collect();
    let mut bytes = Vec::new();
    for command in parts.iter().flatten() {
        bytes.extend_from_slice(format!("*{}\r\n", command.len()).as_bytes());
        for word in command {
            bytes.extend_from_slice(&[format!("${}\r\n", word.len()).as_bytes(), word, b"\r\n"].concat());
        }
    }
    connection.write_all(&bytes).await?;
    let mut replies = Vec::new();
    for part in parts {
        for _queued in 1..part.len() {
            read(connection).await?;
        }
        replies.push(read(connection).await?);
    }
    Ok(replies)
}

async fn read(connection: &mut Connection) -> io::Result<Reply> {
    let mut line = String::new();
    connection.read_line(&mut line).await?;
    let (kind, rest) = line.strip_suffix("\r\n").ok_or(io::ErrorKind::UnexpectedEof)?.split_at(1);
    let number = || rest.parse::<i64>().expect("a number");
    Ok(match kind {
        "+" => Reply::Status(rest.into()),
        "-" => Reply::Error(rest.into()),
        ":" => Reply::Integer(number()),
        "$" if number() < 0 => Reply::Text(None),
        "$" => {
            let mut text = vec![0; number() as usize];
            connection.read_exact(&mut text).await?;
            connection.read_exact(&mut [0; 2]).await?;
            Reply::Text(Some(text))
        }
        "*" => {
            let mut replies = Vec::new();
            for _ in 0..number() {
                replies.push(Box::pin(read(connection)).await?);
            }
            Reply::List(replies)
        }
        _ => panic!("{line:?} is no reply"),
    })
}
