//! `storectl transact`: one transaction, from lines of text.

mod script;
pub(super) mod words;

use crate::cli::options::must_store;
use crate::cli::{Exit, Failure, Lines};
use crate::storectl::shared::target::Target;
use clap::Args;
use script::Script;
use serde_json::{Value, json};
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use thrifty_client::client::{ClientError, OperationResult, TransactError};
use thrifty_report::json::structures::readable;
use thrifty_wire::text;
use thrifty_wire::{MAX_MESSAGE_BYTES, status};
use words::quoted;

/// More input can't be one transaction, even if each byte is written as `\xff`.
const MAX_INPUT_BYTES: usize = 4 * MAX_MESSAGE_BYTES;

#[derive(Args)]
#[command(after_help = r#"Example:
  storectl transact <<'END'
  # Conditions come first.
  if absent paid/17
  put paid/17 "by Ann"
  incr account/ann -30
  incr account/bob 30
  END

Conditions:                  Operations:
  if absent KEY                get KEY
  if present KEY               put KEY VALUE [--ttl TIME]
  if version KEY VERSION       del KEY
  if value KEY VALUE           incr KEY [NUMBER] [--ttl TIME]
                               touch KEY TIME|never

Put a key or value with spaces in "double quotes". With or without them, \xff is a byte, \n a newline, \" a quote
and \\ a backslash. In 'single quotes', everything stands for itself.

For each get and incr, it prints a line with the key and its value, or only the key if it has no value. If a
condition doesn't hold, nothing is done, and it ends with code 4."#)]
pub(crate) struct Transact {
    /// The file with the transaction; `-` is stdin
    #[arg(default_value = "-")]
    file: PathBuf,

    /// Print a line of JSON for each operation, with the version
    #[arg(long)]
    json: bool,
}

impl Transact {
    /// Carries out the transaction, and prints its results.
    pub(crate) async fn run(&self, target: &Target) -> Result<(), Failure> {
        let script = read(&self.file).and_then(|input| Script::parse(&input));
        let Script { transaction, lines, keys } =
            script.map_err(|why| Failure::new(Exit::Usage, format!("{why}; nothing was done")))?;
        let client = must_store(target.client().await?)?;
        let results = client.commit(transaction).await.map_err(|error| match error {
            TransactError::ConditionNotMet { key, current, position } => {
                let (line, key, has) =
                    (lines[position], text::escape(&key), status::current_value(current.as_ref()));
                Failure::new(Exit::Conflict, format!("line {line} does not hold for \"{key}\": {has}"))
            }
            error => ClientError::from(error).into(),
        })?;
        let mut out = Lines::default();
        let mut unread = Vec::new();
        for (key, result) in keys.iter().zip(results) {
            if matches!(result, OperationResult::Unread) {
                unread.push(status::quoted(key));
            }
            let line = if self.json { Some(as_json(key, result).to_string()) } else { as_text(key, result) };
            line.map(|line| out.line(line)).transpose()?;
        }
        out.flush()?;
        if unread.is_empty() {
            return Ok(());
        }
        let keys = unread.join(", ");
        let why = format!(
            "the transaction was done, but the members of {keys} could not be read: don't run it again"
        );
        Err(Failure::new(Exit::Conflict, why))
    }
}

fn read(file: &Path) -> Result<Vec<u8>, String> {
    let mut input = Vec::new();
    let mut read = |source: &mut dyn Read| {
        text::decode::reader(source)?.take(MAX_INPUT_BYTES as u64 + 1).read_to_end(&mut input)
    };
    let (name, count) = match file == Path::new("-") {
        true => ("stdin".into(), read(&mut std::io::stdin())),
        false => (file.to_string_lossy(), File::open(file).and_then(|mut file| read(&mut file))),
    };
    match count {
        Ok(..=MAX_INPUT_BYTES) => Ok(input),
        Ok(_) => Err(format!("{name} has more than {MAX_INPUT_BYTES} bytes, too much for one transaction")),
        Err(error) => Err(format!("can't read {name}: {error}")),
    }
}

fn as_text(key: &[u8], result: OperationResult) -> Option<String> {
    match result {
        OperationResult::Got(Some(found)) => {
            Some(format!("{} {}", quoted(key), quoted(&readable(&found.value, &found.content_type))))
        }
        OperationResult::Got(None) => Some(quoted(key)),
        OperationResult::Incremented(sum, _) => Some(format!("{} {sum}", quoted(key))),
        _ => None,
    }
}

fn as_json(key: &[u8], result: OperationResult) -> Value {
    let mut object = match result {
        OperationResult::Got(Some(found)) => crate::cli::value::as_json(&found),
        OperationResult::Got(None) => json!({ "value": null }),
        OperationResult::Unread => json!({ "error": "the members of this collection could not be read" }),
        OperationResult::Incremented(sum, written) => {
            json!({ "value": sum.to_string(), "version": written.version.to_string() })
        }
        OperationResult::Written(written) => json!({ "version": written.version.to_string() }),
        _ => json!({}),
    };
    text::bytes::insert(&mut object, "key", key);
    object
}
