//! `storectl restore`: checks a backup, and stores its keys and users in a ring.

use super::{CARE, INDEX, Index, NOT_SAVED, Part, RETRY_FOR, lock};
use crate::cli::setting::path;
use crate::cli::{self, Exit, Failure, notice};
use crate::client::{Client, ScanOptions};
use crate::core::ring::token::{SegmentCount, Token};
use crate::text::of_step;
use crate::text::{self, counted};
use crate::tools::storectl::TOOL;
use crate::tools::storectl::access::user;
use crate::tools::storectl::data::export::next;
use crate::tools::storectl::data::import::Import;
use crate::tools::storectl::data::line::Line;
use crate::tools::storectl::data::lost;
use crate::tools::storectl::shared::progress::Progress;
use crate::tools::storectl::shared::target::Target;
use crate::wire::convert;
use bytes::Bytes;
use clap::Args;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashSet, VecDeque};
use std::fs::File;
use std::io::{self, Read};
use std::path::PathBuf;

#[derive(Args)]
#[command(after_help = "\
Examples:
  storectl restore monday
  storectl restore monday --check    only checks that the backup is complete and not damaged
  storectl restore monday --exactly  undoes everything that has happened since the backup

Values that are newer in the ring stay, and keys that were deleted since the backup come back. With --exactly, the
old values return, too, and keys that are not in the backup are deleted. Stop your programs before that, because it
also undoes what they write meanwhile. If a restore is interrupted, run it again: it skips what is there already.

Exit codes: 0 all restored, 2 wrong usage, 3 unavailable, 4 the backup is incomplete or damaged.")]
pub(crate) struct Restore {
    /// The folder with the backup
    #[arg(value_name = "DIR", value_parser = path())]
    folder: PathBuf,

    /// Only check the backup. This needs no ring
    #[arg(long)]
    check: bool,

    /// Bring the ring back to the state of the backup: replace newer values, and delete keys that are not in the backup
    #[arg(long, conflicts_with = "check")]
    exactly: bool,
}

/// The files of a backup, one after the other.
struct Files {
    paths: VecDeque<PathBuf>,
    open: Option<File>,
}

impl Read for Files {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            if let Some(file) = &mut self.open {
                let count = file.read(buffer)?;
                if count > 0 || buffer.is_empty() {
                    return Ok(count);
                }
            }
            match self.paths.pop_front() {
                Some(path) => self.open = Some(File::open(path)?),
                None => return Ok(0),
            }
        }
    }
}

impl Restore {
    pub(crate) async fn run(&self, target: &Target) -> Result<(), Failure> {
        let folder = &self.folder;
        if folder.is_file() {
            let file = folder.display();
            let what = match folder.ends_with(INDEX) {
                true => "a part of a backup: name its folder".into(),
                false => format!("a file and no backup: `storectl import {file}` stores its keys"),
            };
            return Err(Failure::new(Exit::Usage, format!("{file} is {what}")));
        }
        let _locked = lock(folder, File::try_lock_shared)?;
        let Some(index) = Index::read(folder)? else {
            let message = format!("there is no backup in {}", folder.display());
            return Err(Failure::new(Exit::Usage, message));
        };
        let bytes = self.check(&index)?;
        let keys = counted(index.keys(), "key");
        let as_of = index.as_of_ms.map_or("an interrupted backup".into(), text::utc);
        let what = format!(
            "{} has {keys} of ring {}, as of {as_of}",
            folder.display(),
            crate::text::one_line(&index.ring)
        );
        let lost = index.parts.iter().flatten().flat_map(Part::lost);
        let lost = lost.inspect(|key| lost::report(key, NOT_SAVED)).count() as u64;
        if self.check {
            lost::check(lost, "the files are undamaged, and have")?;
            return cli::print(format!("{what}; all of it is complete and undamaged"));
        }
        let client = target.store(&CARE).await?;
        if self.exactly {
            self.must_belong(&client, &index, target.connect.ring.as_deref()).await?;
        }
        notice(TOOL, &what);
        let paths = index.parts.iter().flatten().filter(|part| part.keys > 0);
        let files = Files { paths: paths.map(|part| folder.join(&part.file)).collect(), open: None };
        let stored = Import::of_backup(self.exactly).store_all(&client, Box::new(files), bytes).await?;
        if self.exactly {
            let mut deleted = 0;
            if let Err(Failure { exit, message }) = self.delete_others(&client, &index, &mut deleted).await {
                let so_far =
                    format!("all keys are restored, and {} deleted so far", counted(deleted, "other"));
                let message =
                    format!("{}; {so_far}; run the same command again to continue", of_step(message));
                return Err(Failure::new(exit, message));
            }
            notice(TOOL, &format!("deleted {} that the backup doesn't have", counted(deleted, "key")));
        }
        if let Some(users) = &index.users_base64 {
            self.restore_users(&client, users).await?;
        }
        cli::print(stored)
    }

    /// Fails if this is another ring than that of the backup, and has keys. `named` is the ring that the user has
    /// named.
    async fn must_belong(&self, client: &Client, index: &Index, named: Option<&str>) -> Result<(), Failure> {
        let layout = client.layout();
        let mut ids = layout.former.iter().chain([&layout.ring]).map(ToString::to_string);
        if named.is_some() || ids.any(|id| index.ring_ids.contains(&id)) {
            return Ok(());
        }
        let mut scan = client.scan(ScanOptions { keys_only: true, ..ScanOptions::default() }).all_databases();
        match next(&mut scan, RETRY_FOR, |_| {}).await {
            None => Ok(()),
            Some(Err(error)) => Err(error.into()),
            Some(Ok(_)) => {
                let (folder, name) = (self.folder.display(), &layout.name);
                let message = format!(
                    "{folder} is from another ring, and --exactly would delete the other keys of this one: add --ring \
                     {name} if that is what you want"
                );
                Err(Failure::new(Exit::Conflict, message))
            }
        }
    }

    /// Deletes all keys that are not in the backup, and counts them.
    async fn delete_others(&self, client: &Client, index: &Index, deleted: &mut u64) -> Result<(), Failure> {
        let segments = SegmentCount::new(index.segments as u64);
        let segments = segments.map_err(|error| Failure::new(Exit::Conflict, error.to_string()))?;
        let mut scan = client.scan(ScanOptions { keys_only: true, ..ScanOptions::default() }).all_databases();
        // The ring lists its keys by segments. So only the parts with the keys of one segment are needed at a time.
        let (mut parts, mut at) = (BTreeMap::<usize, HashSet<Bytes>>::new(), None);
        let mut progress = Progress::new("delete", false);
        while let Some(found) = next(&mut scan, RETRY_FOR, |why| progress.at(*deleted, None, Some(why))).await
        {
            let key = found?.key;
            let segment = client.layout().segment(&key);
            let part = index.part_of(segments.segment(Token::of(&key)));
            if at.replace(segment) != Some(segment) {
                parts.retain(|number, _| *number == part);
            }
            let keys = match parts.entry(part) {
                Entry::Occupied(keys) => keys.into_mut(),
                Entry::Vacant(place) => place.insert(self.keys_of(index.parts[part].as_ref())?),
            };
            if !keys.contains(&key) {
                client.delete(key).await?;
                *deleted += 1;
                progress.at(*deleted, None, None);
            }
        }
        Ok(())
    }

    /// The keys of a part.
    fn keys_of(&self, part: Option<&Part>) -> Result<HashSet<Bytes>, Failure> {
        // Values that have expired since are not restored, so newer ones under their keys don't stay either.
        let (now_ms, mut keys) = (text::now_ms(), HashSet::new());
        let add =
            |_, line: Line| keys.extend(line.expires_at_ms.is_none_or(|at| at > now_ms).then_some(line.key));
        part.map_or(Ok(()), |part| part.read(&self.folder, add))?;
        // These were there at the time of the backup, and may have been mended since.
        keys.extend(part.into_iter().flat_map(Part::lost));
        Ok(keys)
    }

    /// Checks all files. Returns their length.
    fn check(&self, index: &Index) -> Result<u64, Failure> {
        let failed = |why: String| Failure::new(Exit::Conflict, format!("{}: {why}", self.folder.display()));
        let mut bytes = 0;
        for part in &index.parts {
            let Some(part) = part else {
                return Err(failed("the backup is incomplete: run `storectl backup` again".into()));
            };
            if let Some(why) = part.damage(&self.folder) {
                return Err(failed(format!("{why}; if the ring still runs, `storectl backup` replaces it")));
            }
            bytes += part.bytes;
        }
        Ok(bytes)
    }

    /// Gives the users to a ring that has none.
    async fn restore_users(&self, client: &Client, users: &str) -> Result<(), Failure> {
        let damaged = |why: String| Failure::new(Exit::Conflict, format!("the users in the backup: {why}"));
        let bytes = text::bytes::from_base64(users).map_err(damaged)?;
        let users = prost::Message::decode(&bytes[..]).map_err(|error| damaged(error.to_string()))?;
        let users = convert::users(users).map_err(|error| damaged(error.to_string()))?;
        if users.all.is_empty() {
            return Ok(());
        }
        let mut restored = false;
        let changed = user::change(client, |current| {
            restored = current.all.is_empty();
            if restored {
                current.all = users.all.clone();
            }
            Ok(())
        });
        match changed.await {
            Ok(()) if restored => notice(TOOL, "the users are restored, too"),
            Ok(()) => notice(TOOL, "the ring has users already, so those in the backup are left out"),
            Err(Failure { exit, message }) => {
                return Err(Failure::new(
                    exit,
                    format!("all keys are restored, but not the users: {}", of_step(message)),
                ));
            }
        }
        Ok(())
    }
}
