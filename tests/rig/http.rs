//! HTTP/1.1 by hand, so that tests control every byte.

use super::{LONGEST, Node};
use std::collections::BTreeMap;
use std::io::{Error, ErrorKind, Read, Result, Write};
use std::net::TcpStream;

/// A response.
pub(crate) struct Answer {
    pub(crate) status: u16,
    head: String,
    pub(crate) body: Vec<u8>,
}

impl Answer {
    /// The body as text.
    #[track_caller]
    pub(crate) fn text(&self) -> &str {
        std::str::from_utf8(&self.body).unwrap()
    }

    /// The value of a header.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| line.strip_prefix(&format!("{name}: ")))
    }
}

/// A connection whose reads and writes fail if the other end hangs.
pub(crate) fn connect(address: &str) -> Result<TcpStream> {
    let stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(LONGEST))?;
    stream.set_write_timeout(Some(LONGEST))?;
    Ok(stream)
}

/// Reads the response up to the end of the connection.
pub(crate) fn answer(mut stream: TcpStream) -> Result<Answer> {
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes)?;
    let none = || Error::new(ErrorKind::UnexpectedEof, format!("{} bytes are no answer", bytes.len()));
    let end = bytes.windows(4).position(|four| four == b"\r\n\r\n").ok_or_else(none)?;
    let head = String::from_utf8_lossy(&bytes[..end]).replace("\r\n", "\n");
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).ok_or_else(none)?;
    let mut answer = Answer { status, head, body: bytes[end + 4..].to_vec() };
    if answer.header("transfer-encoding") == Some("chunked") {
        answer.body = whole(&answer.body).ok_or_else(none)?;
    }
    Ok(answer)
}

/// Decodes a chunked body; `None` if it is incomplete.
fn whole(mut chunks: &[u8]) -> Option<Vec<u8>> {
    let mut whole = Vec::new();
    loop {
        let end = chunks.windows(2).position(|two| two == b"\r\n")?;
        let size = usize::from_str_radix(std::str::from_utf8(&chunks[..end]).ok()?, 16).ok()?;
        if size == 0 {
            return Some(whole);
        }
        whole.extend(chunks.get(end + 2..end + 2 + size)?);
        chunks = chunks.get(end + 2 + size + 2..)?;
    }
}

/// Sends one request on its own connection. `headers` are whole lines.
pub(crate) fn ask(address: &str, request: &str, headers: &[&str], body: &[u8]) -> Result<Answer> {
    let mut stream = connect(address)?;
    let mut head = format!("{request} HTTP/1.1\r\nconnection: close\r\n");
    if !headers.iter().any(|line| line.starts_with("host:")) {
        head += &format!("host: {address}\r\n");
    }
    headers.iter().for_each(|line| head += &format!("{line}\r\n"));
    if !body.is_empty() {
        head += &format!("content-length: {}\r\n", body.len());
    }
    let bytes = [head.as_bytes(), b"\r\n", body].concat();
    match stream.write_all(&bytes) {
        // The server may reply before it has read everything, and stop reading.
        Err(error) if !matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset) => {
            Err(error)
        }
        _ => answer(stream),
    }
}

/// The metrics of a node by name and labels. Checks that each has a description and a type.
pub(crate) fn metrics(node: &Node<'_>) -> BTreeMap<String, f64> {
    let answer = ask(&node.address(), "GET /metrics", &[], b"").unwrap();
    assert_eq!((answer.status, answer.header("content-type")), (200, Some("text/plain; version=0.0.4")));
    let (mut values, mut described) = (BTreeMap::new(), "");
    for line in answer.text().lines() {
        if let Some(help) = line.strip_prefix("# HELP ") {
            described = help.split_once(' ').expect("a description").0;
        } else if let Some(kind) = line.strip_prefix("# TYPE ") {
            assert_eq!(kind.split_once(' ').expect("a type").0, described);
        } else {
            let (name, value) = line.rsplit_once(' ').expect("a value");
            assert!(name.starts_with(described), "{line}");
            assert_eq!(values.insert(name.to_owned(), value.parse().expect("a number")), None, "{line}");
        }
    }
    values
}

/// Whether a node says that it is ready.
pub(crate) fn is_ready(node: &Node<'_>) -> bool {
    ask(&node.address(), "GET /readyz", &["host: localhost"], b"").is_ok_and(|answer| answer.status == 200)
}
