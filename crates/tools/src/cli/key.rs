//! A key on a command line.

use super::{Exit, Failure};
use bytes::Bytes;
use clap::Args;
use thrifty_wire::convert;
use thrifty_wire::text;

/// A key argument.
#[derive(Args, Clone, Debug)]
pub struct Key {
    /// The key, 1 to 4096 bytes
    #[arg(value_name = "KEY", allow_negative_numbers = true)]
    key: String,

    /// Read KEY as `storectl ls` prints it: \xff is a byte, \n a newline, \\ a backslash
    #[arg(long)]
    escaped: bool,
}

impl Key {
    /// The key's bytes, if they are a valid key.
    pub fn bytes(&self) -> Result<Bytes, Failure> {
        let key = typed(&self.key, self.escaped)?;
        convert::key(&key).map_err(|error| Failure::new(Exit::Usage, error.to_string()))?;
        Ok(key)
    }

    /// The bytes of the argument with `--prefix`. An unset variable in a script must not mean all keys.
    pub fn prefix(&self) -> Result<Bytes, Failure> {
        if self.key.is_empty() {
            let why = "the prefix is empty, which would mean all keys: give at least one character";
            return Err(Failure::new(Exit::Usage, why));
        }
        self.bytes()
    }
}

/// The bytes of a key or key prefix from the command line.
pub fn typed(typed: &str, escaped: bool) -> Result<Bytes, Failure> {
    let bytes = match escaped {
        true => {
            text::unescape(typed).map_err(|error| Failure::new(Exit::Usage, format!("{typed:?}: {error}")))?
        }
        false => typed.as_bytes().to_vec(),
    };
    Ok(bytes.into())
}
