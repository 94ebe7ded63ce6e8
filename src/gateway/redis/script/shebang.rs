//! The first line of a script, if it is like `#!lua flags=no-writes`.

use bytes::Bytes;
use thrifty_redis::error::{Code, Error};

/// These flags concern states that a node doesn't have.
const WITHOUT_EFFECT: [&str; 4] = ["allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"];

/// The line has at most so many bytes, which is enough for all flags.
const MAX_LINE_BYTES: usize = 1024;

/// What a script says of itself.
pub(super) struct Flags {
    pub(super) no_writes: bool,
}

/// The flags of a script, or `None` if it has no such line. The errors are those of Redis.
pub(super) fn flags(source: &[u8]) -> Result<Option<Flags>, Error> {
    if !source.starts_with(b"#!") {
        return Ok(None);
    }
    let line =
        String::from_utf8_lossy(line(source).ok_or(Error::fixed(Code::Err, "Invalid script shebang"))?);
    let mut words = line.split_ascii_whitespace();
    if let Some(engine) = words.next().filter(|engine| *engine != "#!lua") {
        return Err(Error::new(Code::Err, format!("Unexpected engine in script shebang: {engine}")));
    }
    let mut no_writes = false;
    for option in words {
        let flags = option
            .strip_prefix("flags=")
            .ok_or_else(|| Error::new(Code::Err, format!("Unknown lua shebang option: {option}")))?;
        for flag in flags.split_terminator(',') {
            match flag {
                "no-writes" => no_writes = true,
                _ if WITHOUT_EFFECT.contains(&flag) => {}
                _ => return Err(Error::new(Code::Err, format!("Unexpected flag in script shebang: {flag}"))),
            }
        }
    }
    Ok(Some(Flags { no_writes }))
}

/// The Lua code of a script. Its lines keep their numbers.
pub(super) fn code(source: &Bytes) -> Bytes {
    source.slice(line(source).map_or(0, <[u8]>::len)..)
}

/// The line without its end.
fn line(source: &[u8]) -> Option<&[u8]> {
    let end = source
        .starts_with(b"#!")
        .then(|| source.iter().take(MAX_LINE_BYTES).position(|byte| *byte == b'\n'))?;
    source.get(..end?)
}
