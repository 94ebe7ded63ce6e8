//! `storectl backup` and `storectl restore`: all keys of a ring, and its users, in a folder.
//!
//! A backup reads the [`snapshots`] of one moment. If it can't get any, it scans the ring instead, while that changes.
//! [`index`] describes the files, and [`folder`] writes them.

mod folder;
mod index;
mod restore;
mod snapshots;

pub(crate) use restore::Restore;

use super::{lost, restores};
use crate::cli::options::{Care, Level};
use crate::cli::setting::path;
use crate::cli::{self, Exit, Failure, notice};
use crate::storectl::TOOL;
use crate::storectl::access::user;
use crate::storectl::shared::target::{Target, two_rings};
use clap::Args;
use folder::{Folder, Saved};
use prost::Message;
use snapshots::Snapshotting;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use thrifty_client::client::Client;
use thrifty_core::backup::{self, Failed, Fallback, Refused};
use thrifty_wire::store::NoteBackupRequest;
use thrifty_wire::text::{self, counted, of_step};
use thrifty_wire::{channel, convert};

/// How long a scan waits for the next keys while too few of their owners are up.
const RETRY_FOR: Duration = Duration::from_secs(30);

/// How long a node may take to tell the others of a backup.
const NOTE_TIMEOUT: Duration = Duration::from_secs(5);

const NOT_SAVED: &str = "the backup doesn't have it";

const CARE: Care = Care { consistency: Level::Quorum, fallback: None, strict: true };

#[derive(Args)]
#[command(after_help = "\
Examples:
  storectl backup monday             reads only what has changed if the directory has an earlier backup
  cp -al monday sunday               before the next backup: keeps this state, and shares the files that stay
  storectl restore monday --check    checks the files without a ring

The ring serves all requests meanwhile. The backup is point-in-time, and has each transaction completely or not at all.
It needs an administrator's permission for that, and nodes that are newer than version 0.3.0. Otherwise it warns, and
reads each key as it is when its turn comes. If a backup is interrupted, the one before it stays whole. Run it again: it
keeps the parts that have not changed.

Exit codes: 0 complete, 2 wrong usage, 3 unavailable, no snapshots with --one-moment, or the disk is full, 4 the
directory has the backup of another ring, or one from before a forced removal; or the backup is complete but for values
that were lost on a damaged disk. These are named on stderr, and keep what the last backup had.")]
pub(crate) struct Backup {
    /// The directory for the backup
    #[arg(value_name = "DIR", value_parser = path())]
    folder: PathBuf,

    /// Fail, and keep the last backup, if the new one can't be point-in-time
    #[arg(long)]
    one_moment: bool,
}

impl Backup {
    pub(crate) async fn run(&self, target: &Target) -> Result<(), Failure> {
        let (client, begun) = (target.store(&CARE).await?, Instant::now());
        let (layout, begun_ms) = (client.layout(), text::now_ms());
        if !Folder::is_of(&self.folder, &layout) {
            let mut peers = target.rings_of_peers().await.into_iter();
            if let Some((peer, _)) = peers.find(|(_, ring)| !backup::may_begin(&layout, *ring)) {
                let message = format!("nothing was done, because {}", two_rings(&peer, &layout));
                return Err(Failure::new(Exit::Conflict, message));
            }
        }
        let mut folder = Folder::open(&self.folder, &layout)?;
        read_users(&client, &mut folder).await?;
        folder.set_origin(begun_ms, restores::read(&client).await);
        let fallback = if self.one_moment { Fallback::Fail } else { Fallback::Scan };
        let ran = backup::run(&Snapshotting::new(&client, &mut folder), layout.ring, fallback).await;
        match ran {
            Ok(_) => {}
            Err(Failed::Tool(failure)) => return Err(failure),
            Err(Failed::ForcedRemoval) => {
                let message = "the ring has had a forced removal meanwhile, and the last backup is as it was";
                return Err(Failure::new(Exit::Conflict, message));
            }
            Err(Failed::Ring(why)) => {
                let how = match why {
                    Refused::ForNow(_) => "Try again later",
                    Refused::ForGood(_) => "Remove that cause",
                };
                let what = "no backup of one moment is possible, and the last backup is as it was";
                let message = format!("{what}: {why}. {how}, or leave out --one-moment");
                return Err(Failure::new(Exit::Unavailable, message));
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
            notice(TOOL, &format!("the backup {what}: {}", of_step(why.message)));
        }
        Err(why) => return Err(why),
    }
    Ok(())
}

/// Lets the nodes show the age of a backup. No command fails if none of them may or can note that.
async fn tell_ring(client: &Client, age: Duration) {
    let request = NoteBackupRequest { age_ms: age.as_millis() as u64, passed_on: false };
    let note = |address| async move {
        channel::within(NOTE_TIMEOUT, client.store_at(&address).note_backup(request)).await
    };
    let _only_for_display = client.ask_any(note).await;
}
