//! A client of Redis on the simulated network.

use crate::ring::{PORT, name};
use std::io;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::time::timeout;
use turmoil::net::TcpStream;

/// How long the functions that may fail wait for a node. It outlasts most faults, so that connections survive those.
const TIMEOUT: Duration = Duration::from_secs(6);

pub(crate) type Connection = BufReader<TcpStream>;

/// The name of a command and its arguments.
pub(crate) type Command = Vec<Vec<u8>>;

pub(crate) fn command(words: &[&dyn AsRef<[u8]>]) -> Command {
    words.iter().map(|word| word.as_ref().to_vec()).collect()
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Reply {
    Status(String),
    Error(String),
    Integer(i64),
    Text(Option<Vec<u8>>),
    List(Vec<Reply>),
}

pub(crate) async fn connect(host: usize) -> Connection {
    BufReader::new(TcpStream::connect((name(host), PORT)).await.unwrap())
}

pub(crate) async fn ask(connection: &mut Connection, words: &[&str]) -> Reply {
    send(connection, words).await.unwrap()
}

async fn send(connection: &mut Connection, words: &[&str]) -> io::Result<Reply> {
    let command = words.iter().map(|word| word.as_bytes().to_vec()).collect();
    Ok(exchange(connection, &[vec![command]]).await?.remove(0))
}

pub(crate) async fn try_connect(host: usize) -> io::Result<Connection> {
    Ok(BufReader::new(timeout(TIMEOUT, TcpStream::connect((name(host), PORT))).await??))
}

/// After an error, the connection can't be used any more.
pub(crate) async fn try_ask(connection: &mut Connection, words: &[&str]) -> io::Result<Reply> {
    timeout(TIMEOUT, send(connection, words)).await?
}

/// The master that a host names, as `HOST PORT`.
pub(crate) async fn master(host: usize, name: &str) -> io::Result<String> {
    let reply =
        try_ask(&mut try_connect(host).await?, &["SENTINEL", "get-master-addr-by-name", name]).await?;
    Ok(texts(reply)?.join(" "))
}

/// A host as a Sentinel names it.
pub(crate) fn as_master(host: usize) -> String {
    format!("{} {PORT}", name(host))
}

/// The texts in a list. Fails for any other reply.
fn texts(reply: Reply) -> io::Result<Vec<String>> {
    let Reply::List(items) = reply else { return Err(io::Error::other(format!("{reply:?}"))) };
    let mut texts = Vec::new();
    for item in items {
        if let Reply::Text(Some(text)) = item {
            texts.push(String::from_utf8(text).unwrap());
        }
    }
    Ok(texts)
}

/// A connection that has subscribed to one channel.
pub(crate) struct Subscriber(Connection);

impl Subscriber {
    /// Returns after the confirmation.
    pub(crate) async fn open(host: usize, channel: &str) -> io::Result<Self> {
        let mut connection = try_connect(host).await?;
        assert_eq!(texts(try_ask(&mut connection, &["SUBSCRIBE", channel]).await?)?, ["subscribe", channel]);
        Ok(Subscriber(connection))
    }

    /// Sends a ping, and passes on the payloads that come before its answer. Fails if the connection has ended or hangs.
    pub(crate) async fn catch_up(&mut self, mut receive: impl FnMut(&str)) -> io::Result<()> {
        let mut next = try_ask(&mut self.0, &["PING"]).await?;
        loop {
            match &texts(next)?[..] {
                [kind, _] if kind == "pong" => return Ok(()),
                [kind, _, payload] if kind == "message" => receive(payload),
                other => panic!("a subscriber got {other:?}"),
            }
            next = timeout(TIMEOUT, read(&mut self.0)).await??;
        }
    }
}

/// Returns the last reply of each part. A part with several commands is a transaction.
pub(crate) async fn exchange(connection: &mut Connection, parts: &[Vec<Command>]) -> io::Result<Vec<Reply>> {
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
