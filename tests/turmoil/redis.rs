//! A client of Redis on the simulated network.

use crate::ring::{PORT, name};
use std::io;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use turmoil::net::TcpStream;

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
    let command = words.iter().map(|word| word.as_bytes().to_vec()).collect();
    exchange(connection, &[vec![command]]).await.unwrap().remove(0)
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
