//! `storectl backup` and `storectl restore`: all keys of a ring, and its users, in a folder.
//!
//! A backup reads the snapshots of one moment. If it can't get any, it fails, or scans the ring if the user allows that.
//! [`index`] describes the files, and [`folder`] writes them.

mod compare;
mod folder;
mod index;
mod restore;
mod saving;
mod users;

pub(crate) use restore::Restore;

use super::snapshots::RemoteNodes;
use super::{lost, restores};
use crate::cli::options::{Care, Level};
use crate::cli::setting::path;
use crate::cli::{self, Exit, Failure};
use crate::storectl::shared::target::{Target, two_rings};
use clap::Args;
use folder::{Folder, Saved};
use saving::Saving;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use thrifty_client::client::Client;
use thrifty_core::backup::{self, Failed, Fallback, Selection};
use thrifty_wire::channel;
use thrifty_wire::store::NoteBackupRequest;
use thrifty_wire::text::{self, counted};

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
It reads snapshots of the nodes for that, and fails if it gets none. Only an administrator's backup has the users. If a
backup is interrupted, the one before it stays whole. Run it again: it keeps the parts that have not changed.

Exit codes: 0 complete, 2 wrong usage, 3 unavailable, no snapshots, or the disk is full, 4 not allowed, the
directory has the backup of another ring, or one from before a forced removal; or the backup is complete but for values
that were lost on a damaged disk. These are named on stderr, and keep what the last backup had.")]
pub(crate) struct Backup {
    /// The directory for the backup
    #[arg(value_name = "DIR", value_parser = path())]
    folder: PathBuf,

    /// Without snapshots, read each key as it is when its turn comes. The backup may then have a part of a transaction
    #[arg(long)]
    allow_scan: bool,

    /// Fail, and keep the last backup, if the new one can't be point-in-time. This is the default
    #[arg(long, conflicts_with = "allow_scan")]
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
        users::save(&client, &mut folder).await?;
        folder.set_origin(begun_ms, restores::read(&client).await);
        let fallback = if self.allow_scan { Fallback::Scan } else { Fallback::Fail };
        let nodes = RemoteNodes::new(target, &client, Selection::all())?;
        let ran =
            backup::run(&nodes, &Saving::new(&client, &nodes, &mut folder), layout.ring, fallback).await;
        match ran {
            Ok(_) => {}
            Err(Failed::Tool(failure)) => return Err(failure),
            Err(Failed::ForcedRemoval) => {
                let message = "the ring has had a forced removal meanwhile, and the last backup is as it was";
                return Err(Failure::new(Exit::Conflict, message));
            }
            Err(Failed::Ring(why)) => {
                let what = "no backup of one moment is possible, and the last backup is as it was";
                return Err(nodes.failure(what, &why).await);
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

/// Lets the nodes show the age of a backup. No command fails if none of them may or can note that.
async fn tell_ring(client: &Client, age: Duration) {
    let request = NoteBackupRequest { age_ms: age.as_millis() as u64, passed_on: false };
    let note = |address| async move {
        channel::within(NOTE_TIMEOUT, client.store_at(&address).note_backup(request)).await
    };
    let _only_for_display = client.ask_any(note).await;
}
