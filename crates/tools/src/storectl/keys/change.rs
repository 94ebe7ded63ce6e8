//! `storectl del`, `touch`, `incr` and `prime`.

use super::del_prefix;
use crate::cli::key::Key;
use crate::cli::options::{Care, must_store};
use crate::cli::value::IfThere;
use crate::cli::{self, Exit, Failure};
use crate::storectl::TOOL;
use crate::storectl::shared::target::Target;
use clap::Args;
use serde_json::json;
use std::str::FromStr;
use thrifty_client::client::{Client, ClientError, PutOptions};
use thrifty_core::record::ttl::{BadTtl, Ttl};
use thrifty_core::request::change::Condition;
use thrifty_core::request::quorum::Consistency;
use thrifty_wire::text::counted;
use thrifty_wire::text::of_step;

/// The NATO alphabet: each word under its first letter.
const WORDS: [&str; 26] = [
    "Alpha", "Bravo", "Charlie", "Delta", "Echo", "Foxtrot", "Golf", "Hotel", "India", "Juliett", "Kilo",
    "Lima", "Mike", "November", "Oscar", "Papa", "Quebec", "Romeo", "Sierra", "Tango", "Uniform", "Victor",
    "Whiskey", "X-ray", "Yankee", "Zulu",
];

/// When a value expires, counted from now; `None` = never.
#[derive(Clone, Copy, Debug)]
pub(super) struct Expiry(pub(super) Option<Ttl>);

impl FromStr for Expiry {
    type Err = BadTtl;

    fn from_str(text: &str) -> Result<Self, BadTtl> {
        if text == "never" { Ok(Expiry(None)) } else { text.parse().map(Some).map(Expiry) }
    }
}

/// Reads the number to add.
pub(super) fn whole_number(text: &str) -> Result<i64, &'static str> {
    text.parse().map_err(|_bad| "it must be a whole number from -2^63 to 2^63-1")
}

#[derive(Args)]
#[command(after_help = "Examples:\n  storectl del apple\n  storectl del --prefix session/")]
pub(crate) struct Del {
    #[command(flatten)]
    key: Key,

    #[command(flatten)]
    care: Care,

    #[command(flatten)]
    only: IfThere,

    /// Delete all keys that begin with KEY. It says how many there are, and asks
    #[arg(long, conflicts_with_all = ["if_present", "if_version"])]
    prefix: bool,

    /// With --prefix: don't ask
    #[arg(long, requires = "prefix")]
    yes: bool,

    /// Print the version of the deletion and the consistency achieved, as JSON
    #[arg(long)]
    json: bool,
}

impl Del {
    /// Deletes a key, if the condition holds.
    pub(crate) async fn run(&self, target: &Target) -> Result<(), Failure> {
        let key = if self.prefix { self.key.prefix()? } else { self.key.bytes()? };
        let condition = self.only.condition();
        self.care.fits(condition)?;
        if self.prefix {
            // Otherwise keys could be missed.
            let deleted = del_prefix::run(&target.store(&self.care.strictly()).await?, key, self.yes).await?;
            return match self.json {
                true => cli::print(json!({ "deleted": deleted })),
                false => cli::print(format!("deleted {}", counted(deleted, "key"))),
            };
        }
        let client = target.store(&self.care).await?;
        let written = match condition {
            Some(condition) => client.delete_if(key, condition).await?,
            None => client.delete(key).await.map_err(|error| self.care.failure(error))?,
        };
        self.care.check(TOOL, "deleted", written.consistency);
        if self.json {
            let (version, consistency) = (written.version.to_string(), written.consistency.name());
            cli::print(json!({ "version": version, "consistency": consistency }))?;
        }
        Ok(())
    }
}

#[derive(Args)]
#[command(after_help = "Examples:\n  storectl touch session/5 30m\n  storectl touch session/5 never")]
pub(crate) struct Touch {
    #[command(flatten)]
    key: Key,

    /// Seconds, or a number and a unit (ms, s, m, h, d), at most 36500d; or `never`
    #[arg(value_name = "TIME")]
    expiry: Expiry,
}

impl Touch {
    /// Changes when a value expires.
    pub(crate) async fn run(&self, target: &Target) -> Result<(), Failure> {
        let (key, Expiry(ttl)) = (self.key.bytes()?, self.expiry);
        match must_store(target.client().await?)?.touch(key.clone(), ttl).await {
            Ok(_) => Ok(()),
            Err(ClientError::ConditionNotMet(None)) => Err(Failure::no_value(&key)),
            Err(error) => Err(error.into()),
        }
    }
}

#[derive(Args)]
#[command(
    after_help = "Examples:\n  storectl incr visitors\n  storectl incr stock -5\n  storectl incr --ttl 1m requests/10.0.0.7"
)]
pub(crate) struct Incr {
    #[command(flatten)]
    key: Key,

    /// The number to add
    #[arg(default_value_t = 1, allow_negative_numbers = true, value_parser = whole_number)]
    by: i64,

    /// If the key has no value yet, delete the new one after this time: seconds, or a number and a unit
    #[arg(long, value_name = "TIME")]
    ttl: Option<Ttl>,
}

impl Incr {
    /// Adds to a number.
    pub(crate) async fn run(&self, target: &Target) -> Result<(), Failure> {
        let key = self.key.bytes()?;
        let client = must_store(target.client().await?)?;
        cli::print(client.increment(key, self.by, self.ttl).await?)
    }
}

#[derive(Args)]
#[command(after_help = "\
Examples:
  storectl prime && storeget N

A letter that has another value keeps it, and the exit code is then 4.")]
pub(crate) struct Prime {
    #[command(flatten)]
    care: Care,

    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl Prime {
    /// Stores the alphabet under those letters that have no other value.
    pub(crate) async fn run(&self, target: &Target) -> Result<(), Failure> {
        self.care.fits(Some(Condition::Absent))?;
        let client = target.store(&self.care).await?;
        let mut stored = 0;
        let mut taken = Vec::new();
        for word in WORDS {
            let letter = &word[..1];
            match put_unless_taken(&client, letter, word).await.map_err(Failure::from) {
                Ok(true) => stored += 1,
                Ok(false) => taken.push(letter),
                Err(Failure { exit, message }) => {
                    let why = of_step(message);
                    let so_far = counted(stored, "key");
                    return Err(Failure::new(
                        exit,
                        format!("stopped at {word}: {why}; {so_far} stored so far"),
                    ));
                }
            }
        }
        if !taken.is_empty() {
            let message = format!(
                "stored {}, and kept the other values that the ring has under {}",
                counted(stored, "key"),
                taken.join(", ")
            );
            return Err(Failure::new(Exit::Conflict, message));
        }
        if self.json {
            return cli::print(json!({ "stored": stored, "consistency": Consistency::Quorum.name() }));
        }
        cli::print(format!("stored {stored} keys, A = {} to Z = {}", WORDS[0], WORDS[25]))
    }
}

/// Stores a value under a key that has none. Returns whether the key has this value then.
async fn put_unless_taken(
    client: &Client,
    key: &'static str,
    value: &'static str,
) -> Result<bool, ClientError> {
    let if_absent = PutOptions { condition: Some(Condition::Absent), ..PutOptions::default() };
    match client.put_with(key, value, if_absent).await {
        Ok(_) => Ok(true),
        Err(ClientError::ConditionNotMet(_)) => {
            Ok(client.get(key).await?.is_some_and(|found| found.value == value))
        }
        Err(error) => Err(error),
    }
}
