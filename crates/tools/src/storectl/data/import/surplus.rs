//! The keys that the ring has and a Redis lacks, such as a session that has ended since an earlier import.
//!
//! The import notes the token of each key of its source, which takes 16 bytes. After it has read the whole source, it
//! lists the ring's keys. A key that was left out is still a key of the source, so it is never deleted.

use crate::cli::{Exit, Failure, notice};
use crate::storectl::TOOL;
use crate::storectl::data::batch::{self, Trouble};
use crate::storectl::data::export;
use crate::storectl::data::line::named;
use crate::storectl::shared::progress::Progress;
use std::time::Duration;
use thrifty_client::client::{Client, ClientError, Item, Scan, ScanOptions};
use thrifty_core::record::database::Database;
use thrifty_core::ring::token::Token;
use thrifty_wire::text::{counted, of_step};

/// How many keys are deleted in one batch.
const DELETES: usize = 1000;

/// How long the listing retries while the ring is unavailable. That outlasts the failure of a node.
const RETRY_FOR: Duration = Duration::from_secs(10);

/// The keys of a source.
pub(super) struct SourceKeys {
    /// The only database that is imported, if the URL names one. The ring's other ones are not compared.
    database: Option<u64>,
    tokens: Vec<Token>,
}

/// What happens to a key that the source lacks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Count,
    /// Say that it would be deleted.
    Name,
    Delete,
}

impl SourceKeys {
    pub(super) fn new(database: Option<u64>) -> Self {
        SourceKeys { database, tokens: Vec::new() }
    }

    pub(super) fn add(&mut self, token: Token) {
        self.tokens.push(token);
    }

    /// Finds the ring's other keys, and returns their number. `None` if they are only counted, and this user may not
    /// list all keys.
    pub(super) async fn surplus(mut self, client: &Client, action: Action) -> Result<Option<u64>, Failure> {
        self.tokens.sort_unstable();
        let mut count = 0;
        // A Redis without persistence is empty after a restart, and looks complete.
        let is_refused = self.tokens.is_empty() && action != Action::Count;
        let action = if is_refused { Action::Count } else { action };
        match self.find(client, action, &mut count).await {
            Ok(()) if is_refused && count > 0 => Err(empty_source(count)),
            Ok(()) => Ok(Some(count)),
            Err(ClientError::Denied(_)) if action == Action::Count && !is_refused => Ok(None),
            Err(error) => Err(unfinished(error.into(), action, count)),
        }
    }

    async fn find(&self, client: &Client, action: Action, count: &mut u64) -> Result<(), ClientError> {
        let Some(mut scan) = self.keys_of_ring(client) else { return Ok(()) };
        let mut progress = Progress::new("compare", false);
        let mut listed = 0;
        let mut deletes = Vec::new();
        while let Some(found) =
            export::next(&mut scan, RETRY_FOR, |why| progress.at(listed, None, Some(why))).await
        {
            let key = found?.key;
            listed += 1;
            progress.at(listed, None, None);
            if self.tokens.binary_search(&Token::of(&key)).is_ok() {
                continue;
            }
            match action {
                Action::Count => *count += 1,
                Action::Name => {
                    let (database, key) = Database::of(&key);
                    notice(TOOL, &format!("would delete {}", named(database.number().into(), key)));
                    *count += 1;
                }
                Action::Delete => deletes.push(Item::Delete(key, None)),
            }
            if deletes.len() == DELETES {
                *count += delete(client, std::mem::take(&mut deletes)).await?;
            }
        }
        *count += delete(client, deletes).await?;
        Ok(())
    }

    /// Lists the databases that are imported; `None` if the ring has none of them.
    fn keys_of_ring<'a>(&self, client: &'a Client) -> Option<Scan<'a>> {
        let options = ScanOptions { keys_only: true, ..ScanOptions::default() };
        let scan = match self.database {
            Some(number) => {
                client.scan(ScanOptions { prefix: Database::new(number)?.prefix().into(), ..options })
            }
            None => client.scan(options).all_databases(),
        };
        Some(scan.include_lost().include_large())
    }
}

async fn delete(client: &Client, deletes: Vec<Item>) -> Result<u64, ClientError> {
    let ended = batch::carry_out(client, deletes, &Trouble::default()).await.map_err(|(_, error)| error)?;
    Ok(ended.len() as u64)
}

fn empty_source(keys_of_ring: u64) -> Failure {
    let message = format!(
        "the source has no keys, so --exactly would delete all that the ring has, {}; nothing was done. Check the \
         URL. To empty the ring, send it FLUSHDB or FLUSHALL",
        counted(keys_of_ring, "key")
    );
    Failure::new(Exit::Conflict, message)
}

fn unfinished(Failure { exit, message }: Failure, action: Action, count: u64) -> Failure {
    let so_far = match action {
        Action::Delete => {
            format!("all keys are imported, and at least {} deleted so far", counted(count, "other"))
        }
        Action::Count | Action::Name => "nothing was deleted".into(),
    };
    let why = of_step(message);
    Failure::new(exit, format!("can't go through the ring's keys that the source lacks: {why}; {so_far}"))
}
