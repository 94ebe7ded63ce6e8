//! Reading and storing one value: `storeget`, `storeput`, and `storectl get` and `put`.

use super::key::Key;
use super::options::{Care, Connect};
use super::{Exit, Failure, Lines, notice, write_out};
use bytes::Bytes;
use clap::Args;
use serde_json::{Value, json};
use std::io::{IsTerminal, Read};
use thrifty_client::client::{Client, Found, Order, PutOptions, ScanOptions, Scanned};
use thrifty_core::record::structure::Kind;
use thrifty_core::record::ttl::Ttl;
use thrifty_core::record::{MAX_VALUE_BYTES, Version};
use thrifty_core::request::change::Condition;
use thrifty_report::json::structures::readable;
use thrifty_wire::{convert, status, text};

/// Which value to get, and how.
#[derive(Args, Clone, Debug)]
pub struct Get {
    #[command(flatten)]
    key: Key,

    /// The consistency that it asks for.
    #[command(flatten)]
    pub care: Care,

    /// Print all keys that begin with KEY, in order: a line for each with the key, a tab and the value, both escaped
    #[arg(long)]
    prefix: bool,

    /// Read only the copy that the node at --peer holds itself
    #[arg(long)]
    local: bool,

    /// Print value, version and consistency as JSON. A value that is not UTF-8 becomes `value_base64`
    #[arg(long)]
    json: bool,
}

impl Get {
    /// Prints the value under a key, byte for byte. A structure of Redis becomes JSON.
    pub async fn run(
        &self,
        tool: &str,
        connect: &Connect,
        client: impl Future<Output = Result<Client, Failure>>,
    ) -> Result<(), Failure> {
        let key = if self.prefix { self.key.prefix()? } else { self.key.bytes()? };
        if self.prefix {
            let local = self.local.then(|| connect.node("--local")).transpose()?;
            return self
                .print_all(tool, &client.await?, ScanOptions { prefix: key, local, ..ScanOptions::default() })
                .await;
        }
        let found = match self.local {
            true => {
                let node = connect.node("--local")?;
                client.await?.get_local(&node, key.clone()).await?
            }
            false => client.await?.get(key.clone()).await.map_err(|error| self.care.failure(error))?,
        };
        let found = found.ok_or_else(|| Failure::no_value(&key))?;
        if !self.local {
            self.care.check(tool, "read", found.consistency);
        }
        if self.json {
            return super::print(as_json(&found));
        }
        write_out(&readable(&found.value, &found.content_type))?;
        if std::io::stdout().is_terminal() {
            write_out(b"\n")?;
        }
        Ok(())
    }

    async fn print_all(&self, tool: &str, client: &Client, options: ScanOptions) -> Result<(), Failure> {
        let missing = format!("no key begins with \"{}\"", text::escape(&options.prefix));
        let mut scan = client.scan(options).ordered(Order::ascending()).include_large();
        let mut lines = Lines::default();
        let mut has_any = false;
        let mut left_out = 0;
        while let Some(Scanned { key, value, version, content_type, expires_at_ms }) =
            scan.next().await.transpose().map_err(|error| self.care.listing_failure(error))?
        {
            let note = status::left_out(&key, &content_type);
            has_any = true;
            if let Some(note) = &note {
                notice(tool, note);
                left_out += 1;
            }
            let line = if self.json {
                let mut object = json!({ "version": version.to_string() });
                if let Some(note) = note {
                    object["note"] = note.into();
                }
                text::bytes::insert(&mut object, "key", &key);
                with_value(object, &value, &content_type, expires_at_ms).to_string()
            } else if note.is_some() {
                continue;
            } else {
                format!("{}\t{}", text::escape(&key), text::escape(&readable(&value, &content_type)))
            };
            if !lines.line(line)? {
                break;
            }
        }
        lines.flush()?;
        if !self.local {
            self.care.must_be_complete(scan.achieved())?;
        }
        check_complete(left_out)?;
        if has_any { Ok(()) } else { Err(Failure::new(Exit::NotFound, missing)) }
    }
}

/// Fails if a tool has left out values, because they are collections above 1 MiB. It has named each of them.
pub(crate) fn check_complete(left_out: u64) -> Result<(), Failure> {
    if left_out == 0 {
        return Ok(());
    }
    let values = text::counted(left_out, "value");
    Err(Failure::new(
        Exit::Conflict,
        format!("left out {values}, because a collection above 1 MiB is too large for one"),
    ))
}

/// A value with its version and what else is known of it.
pub(crate) fn as_json(found: &Found) -> Value {
    let object = json!({ "version": found.version.to_string(), "consistency": found.consistency.name() });
    with_value(object, &found.value, &found.content_type, found.expires_at_ms)
}

fn with_value(mut object: Value, value: &Bytes, content_type: &str, expires_at_ms: Option<u64>) -> Value {
    if Kind::of_tree(content_type).is_none() {
        text::bytes::insert(&mut object, "value", &readable(value, content_type));
    }
    if let Some(at) = expires_at_ms {
        object["expires_at_ms"] = at.into();
    }
    if !content_type.is_empty() {
        object["content_type"] = content_type.into();
    }
    object
}

/// A condition that only a key with a value can fulfil.
#[derive(Args, Clone, Copy, Debug)]
pub struct IfThere {
    /// Do it only if the key has a value. Needs a quorum of the owners
    #[arg(long, conflicts_with = "if_version")]
    if_present: bool,

    /// Do it only if the value has this version, as `--json` prints it. Needs a quorum of the owners
    #[arg(long, value_name = "VERSION")]
    if_version: Option<Version>,
}

impl IfThere {
    /// The condition, if there is one.
    pub fn condition(self) -> Option<Condition> {
        self.if_version.map(Condition::Version).or(self.if_present.then_some(Condition::Present))
    }
}

/// What to store under which key, and how.
#[derive(Args, Clone, Debug)]
pub struct Put {
    #[command(flatten)]
    key: Key,

    /// The value, up to 1 MiB; `-` reads it from stdin
    #[arg(allow_negative_numbers = true)]
    value: String,

    /// Delete the value after this time: seconds, or a number and a unit (ms, s, m, h, d), at most 36500d
    #[arg(long, value_name = "TIME")]
    ttl: Option<Ttl>,

    /// Store the value only if the key has none. Needs a quorum of the owners
    #[arg(long, conflicts_with_all = ["if_present", "if_version"])]
    if_absent: bool,

    #[command(flatten)]
    only: IfThere,

    /// The consistency that it asks for.
    #[command(flatten)]
    pub care: Care,

    /// Print the version stored and the consistency achieved, as JSON
    #[arg(long)]
    json: bool,
}

impl Put {
    /// Stores a value under a key.
    pub async fn run(
        &self,
        tool: &str,
        client: impl Future<Output = Result<Client, Failure>>,
    ) -> Result<(), Failure> {
        let (key, value) = (self.key.bytes()?, value(&self.value)?.into());
        convert::value(&value, "").map_err(|error| Failure::new(Exit::Usage, error.to_string()))?;
        let condition = self.only.condition().or(self.if_absent.then_some(Condition::Absent));
        self.care.fits(condition)?;
        let options = PutOptions { ttl: self.ttl, condition, ..PutOptions::default() };
        let written = client.await?.put_with(key, value, options).await;
        let written = match condition {
            Some(_) => written?,
            None => written.map_err(|error| self.care.failure(error))?,
        };
        self.care.check(tool, "stored", written.consistency);
        if self.json {
            let (version, consistency) = (written.version.to_string(), written.consistency.name());
            super::print(json!({ "version": version, "consistency": consistency }))?;
        }
        Ok(())
    }
}

fn value(argument: &str) -> Result<Vec<u8>, Failure> {
    if argument != "-" {
        return Ok(argument.as_bytes().to_vec());
    }
    let mut value = Vec::new();
    // Reading one byte past the limit is enough to detect a value that is too long.
    let read = std::io::stdin().lock().take(MAX_VALUE_BYTES as u64 + 1).read_to_end(&mut value);
    match read {
        Ok(count) if count > MAX_VALUE_BYTES => Err(Failure::new(
            Exit::Usage,
            format!("stdin has more than {MAX_VALUE_BYTES} bytes, the limit of a value"),
        )),
        Ok(_) => Ok(value),
        Err(error) => Err(Failure::new(Exit::Usage, format!("can't read the value from stdin: {error}"))),
    }
}
