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
use crate::client::{Client, ClientConfig};
use crate::core::backup::{self, Failed, Fallback, Refused};
use crate::core::ring::layout::Layout;
use crate::core::ring::node::Address;
use crate::text::{self, counted, of_step};
use crate::tools::storectl::TOOL;
use crate::tools::storectl::access::user;
use crate::tools::storectl::shared::target::Target;
use crate::wire::store::NoteBackupRequest;
use crate::wire::{channel, convert};
use clap::Args;
use folder::{Folder, Saved};
use futures_util::future::join_all;
use prost::Message;
use snapshots::Snapshotting;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// How long a scan waits for the next keys while too few of their owners are up.
const RETRY_FOR: Duration = Duration::from_secs(30);

/// How long a node may take to tell the others of a backup.
const NOTE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long each peer may take to name its ring.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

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
has the backup of another ring, or one from before a forced removal; or the backup is complete but for values that were
lost on a damaged disk. These are named on stderr, and keep what the last backup had.")]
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
        let (layout, begun_ms) = (client.layout(), text::now_ms());
        if !Folder::is_of(&self.folder, &layout) {
            must_be_one_ring(target, &layout).await?;
        }
        let mut folder = Folder::open(&self.folder, &layout)?;
        read_users(&client, &mut folder).await?;
        folder.set_origin(begun_ms, restores::read(&client).await);
        let fallback = if self.one_moment { Fallback::Fail } else { Fallback::Scan };
        let ran = backup::run(&Snapshotting::new(&client, &mut folder), layout.ring, fallback).await;
        match ran {
            Ok(_) => {}
            Err(Failed::Tool(failure)) => return Err(failure),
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

/// Fails if one of the given peers is of another ring than `layout`. The one that has answered first may have come back
/// empty. Peers that don't answer are left out.
async fn must_be_one_ring(target: &Target, layout: &Layout) -> Result<(), Failure> {
    let peers = target.connect.peers();
    if peers.len() < 2 {
        return Ok(());
    }
    let stranger = async |peer: Address| {
        let config = ClientConfig {
            tls: target.connect.tls().ok()?,
            timeout: PEER_TIMEOUT,
            ..ClientConfig::default()
        };
        let other = Client::connect(vec![peer.clone()], config).await.ok()?.layout();
        (!layout.continues(other.ring)).then_some(peer)
    };
    let Some(peer) = join_all(peers.into_iter().map(stranger)).await.into_iter().flatten().next() else {
        return Ok(());
    };
    let members = Vec::from_iter(layout.members.iter().map(|member| member.address.to_string())).join(", ");
    let message = format!(
        "--peer names nodes of two rings: {peer} is in another ring than {members}. Nothing was done. Give only \
         nodes of the right ring: `storectl --peer HOST:PORT status` shows the ring of one"
    );
    Err(Failure::new(Exit::Conflict, message))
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
