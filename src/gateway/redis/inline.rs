//! Inline commands: a line of words, as people type it and as health checks send it.
//!
//! `GET /a HTTP/1.1` is such a line, too. A web page can make a browser send a request with any method and any body to
//! a local port. So a connection belongs to Redis only if its first line is a known command, and no request line of
//! HTTP.

use thrifty_redis::commands;

/// The longest first line. HTTP refuses a longer one, too.
const MAX_FIRST_LINE_BYTES: usize = 16 << 10;

/// Whether a connection that begins with these bytes speaks the protocol of Redis; `None` until that is clear.
pub(crate) fn is_redis(first: &[u8]) -> Option<bool> {
    let text = first.trim_ascii_start();
    let name = text.split(u8::is_ascii_whitespace).next().unwrap_or_default();
    let is_other = || name.len() < text.len() && !commands::is_name(name);
    match text.iter().position(|byte| *byte == b'\n') {
        _ if text.starts_with(b"*") => Some(true),
        _ if is_other() || !name.iter().all(u8::is_ascii_graphic) => Some(false),
        Some(end) => Some(!is_request_line(&text[..end])),
        None => (first.len() > MAX_FIRST_LINE_BYTES).then_some(false),
    }
}

fn is_request_line(line: &[u8]) -> bool {
    line.trim_ascii_end()
        .rsplit(u8::is_ascii_whitespace)
        .next()
        .is_some_and(|last| last.starts_with(b"HTTP/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_known_command_that_is_no_request_line_begins_a_connection() {
        for redis in
            ["*", "\r\n*2", "PING\r\n", "ping\n", "GET /a\r\n", "lpush a b\r\n", "get 'a HTTP/1.1 b'\n"]
        {
            assert_eq!(is_redis(redis.as_bytes()), Some(true), "{redis:?}");
        }
        let long = format!("GET /{}", "a".repeat(MAX_FIRST_LINE_BYTES));
        for other in [
            "PRI ",
            "POST /",
            "GET / HTTP/1.1\r\n",
            "SET /a HTTP/1.1\r\n",
            "\r\nGET / HTTP/1.0\n",
            "\x16\x03",
            &long,
        ] {
            assert_eq!(is_redis(other.as_bytes()), Some(false), "{other:.40?}");
        }
        for unclear in ["", "\r\n", "P", "PING", "GET / HTT", "GET / HTTP/1.1\r"] {
            assert_eq!(is_redis(unclear.as_bytes()), None, "{unclear:?}");
        }
    }
}
