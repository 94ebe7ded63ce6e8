//! `storectl backup` and `storectl restore`: all keys of a ring, and its users, in a folder.
//!
//! A backup reads the [`snapshots`] of one moment. If it can't get any, it scans the ring instead, while that changes.
//! [`index`] describes the files, and [`folder`] writes them.

mod folder;
mod index;
mod restore;
mod snapshots;

pub(crate) use restore::Restore;

use super::export::next;
use super::lost;
use crate::cli::options::{Care, Level};
use crate::cli::setting::path;
use crate::cli::{self, Exit, Failure, notice};
use crate::client::{Client, ScanOptions, Scanned};
use crate::core::backup::{self, Failed, Refused};
use crate::text::{self, counted};
use crate::tools::storectl::TOOL;
use crate::tools::storectl::access::user;
use crate::tools::storectl::shared::target::Target;
use crate::wire::store::NoteBackupRequest;
use crate::wire::{channel, convert};
use clap::Args;
use folder::{Folder, Saved, Writer};
use prost::Message;
use snapshots::Snapshotting;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// How long a scan waits for the next keys while too few of their owners are up.
const RETRY_FOR: Duration = Duration::from_secs(30);

/// How long a node may take to tell the others of a backup.
const NOTE_TIMEOUT: Duration = Duration::from_secs(5);

const NOT_SAVED: &str = "the backup doesn't have it";

const CARE: Care = Care { consistency: Level::Quorum, strict: true };

#[derive(Args)]
#[command(after_help = "\
Examples:
  storectl backup monday             reads only what has changed if the folder has an earlier backup
  cp -al monday sunday               before the next backup: keeps this state, and shares the files that stay
  storectl restore monday --check    checks the files without a ring

The ring serves all requests meanwhile. The backup has all keys as of one moment, and each transaction completely or
not at all. It needs the rights of an administrator for that, and nodes that are newer than version 0.3.0. Otherwise it
warns, and reads each key as it is when its turn comes. If a backup is interrupted, the one before it stays whole. Run
it again: it keeps the parts that have not changed.

Exit codes: 0 complete, 2 wrong usage, 3 unavailable, no snapshots with --one-moment, or the disk is full, 4 the folder
has the backup of another ring; or the backup is complete but for values that were lost on a damaged disk. These are
named on stderr, and keep what the last backup had.")]
pub(crate) struct Backup {
    /// The folder for the backup
    #[arg(value_name = "DIR", value_parser = path())]
    folder: PathBuf,

    /// Fail, and keep the last backup, if the new one can't be of one moment
    #[arg(long)]
    one_moment: bool,
}

impl Backup {
    pub(crate) async fn run(&self, target: &Target) -> Result<(), Failure> {
        let (client, begun) = (target.store(&CARE).await?, Instant::now());
        let mut folder = Folder::open(&self.folder, &client.layout())?;
        read_users(&client, &mut folder).await?;
        let ran = backup::run(&Snapshotting::new(&client, &mut folder)).await;
        match ran {
            Ok(_) => {}
            Err(Failed::Folder(failure)) => return Err(failure),
            Err(Failed::Ring(why)) if self.one_moment => {
                let how = match why {
                    Refused::ForNow(_) => "Try again later",
                    Refused::ForGood(_) => "Remove that cause",
                };
                let what = "no backup of one moment is possible, and the last backup is as it was";
                let message = format!("{what}: {why}. {how}, or leave out --one-moment");
                return Err(Failure::new(Exit::Unavailable, message));
            }
            Err(Failed::Ring(why)) => {
                folder.begin_again();
                let warning = "this backup is not of one moment, so it may have a part of a transaction";
                notice(TOOL, &format!("warning: {warning}: {why}"));
                scan(&client, &mut folder).await?;
            }
        }
        let Saved { index, read, lost } = folder.close();
        if lost == 0 {
            tell_ring(&client, begun.elapsed()).await;
        }
        let (keys, parts) = (counted(index.keys(), "key"), index.parts.len());
        cli::print(format!("{} has {keys}; {read} of {parts} parts had changed", self.folder.display()))?;
        lost::check(lost, "backed up")
    }
}

/// Without the right to read the users, the folder keeps those that it has.
async fn read_users(client: &Client, folder: &mut Folder) -> Result<(), Failure> {
    match user::read(client).await {
        Ok(users) => folder.set_users(&convert::users_to(&users).encode_to_vec()),
        Err(why) if why.exit == Exit::Conflict => {
            let what = match folder.next().users_as_of_ms {
                Some(as_of_ms) => format!("keeps the users of {}", text::utc(as_of_ms)),
                None => "is without the users of the ring".into(),
            };
            notice(TOOL, &format!("the backup {what}: {}", why.message));
        }
        Err(why) => return Err(why),
    }
    Ok(())
}

/// Saves each key as it is when a scan reaches it. No digest stands for that, so all parts are read.
async fn scan(client: &Client, folder: &mut Folder) -> Result<(), Failure> {
    let (layout, begun_ms, parts) = (client.layout(), text::now_ms(), folder.next().parts.len());
    let mut scan = client.scan(ScanOptions::default()).include_lost().all_databases();
    let mut ahead = None;
    for part in 0..parts {
        let mut writer = Writer::new(part);
        loop {
            if ahead.is_none() {
                ahead = next(&mut scan, RETRY_FOR, |why| folder.show(Some(why))).await.transpose()?;
            }
            let is_here = |found: &mut Scanned| folder.next().part_of(layout.segment(&found.key)) == part;
            let Some(found) = ahead.take_if(is_here) else { break };
            folder.add(&mut writer, &found)?;
        }
        folder.end(writer, None)?;
    }
    folder.publish(begun_ms, false)
}

/// Lets the nodes show the age of a backup. No command fails if none of them may or can note that.
async fn tell_ring(client: &Client, age: Duration) {
    for address in client.addresses() {
        let request = NoteBackupRequest { age_ms: age.as_millis() as u64, passed_on: false };
        if channel::within(NOTE_TIMEOUT, client.store_at(&address).note_backup(request)).await.is_ok() {
            return;
        }
    }
}
