//! `storectl restore`: checks a backup, and stores its keys and users in a ring.

use super::compare::Unmatched;
use super::index::{INDEX, Index, Part, lock};
use super::{CARE, NOT_SAVED, RETRY_FOR, tell_ring, users};
use crate::cli::setting::path;
use crate::cli::{self, Exit, Failure, notice};
use crate::storectl::TOOL;
use crate::storectl::data::batch::{self, Trouble};
use crate::storectl::data::collections::Fingerprints;
use crate::storectl::data::export::next;
use crate::storectl::data::import::{Import, Tally};
use crate::storectl::data::lost;
use crate::storectl::data::restores;
use crate::storectl::shared::clock::RingClock;
use crate::storectl::shared::progress::Progress;
use crate::storectl::shared::target::Target;
use bytes::Bytes;
use clap::Args;
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use thrifty_client::client::{Client, ClientError, Item, Scan, ScanOptions};
use thrifty_core::backup::restore::{self, Difference, Mode, Origin, Outcome, Replaces, Restores};
use thrifty_core::record::clock::{self, Stamp};
use thrifty_core::ring::token::SegmentCount;
use thrifty_core::ring::users::Users;
use thrifty_wire::text::of_step;
use thrifty_wire::text::{self, counted};

/// How many keys `--exactly` deletes in one batch.
const DELETES: usize = 1000;

/// The most invalid records that a check names.
const NAMED: u64 = 20;

#[derive(Args)]
#[command(after_help = "\
Examples:
  storectl restore monday            into an empty ring
  storectl restore monday --check    only reads the backup, and checks that all of it can be restored
  storectl restore monday --exactly  undoes everything that has happened since the backup
  storectl restore monday --merge    brings deleted keys back, and keeps newer values

A ring that has changed since the backup, or another ring that has keys, needs --exactly or --merge. Stop your programs
before --exactly, because it also undoes what they write meanwhile. A merge may split a transaction: a key that it has
deleted returns beside the values that it has written. If a restore is interrupted, run it again: it skips what is there
already. Only another ring gets the users of the backup, and only if it has never had any.

For a merge, values from the restore of an older backup count as newer, too. If the ring may have kept such values or
keys, the merge fails: use --exactly then.

Exit codes: 0 all restored, 2 wrong usage, 3 unavailable, 4 the backup is incomplete or damaged, has records that no
ring accepts, the ring has changed, it may have kept values of an older backup, or it needs users first.")]
pub(crate) struct Restore {
    /// The directory with the backup
    #[arg(value_name = "DIR", value_parser = path())]
    folder: PathBuf,

    /// Only check the backup. This needs no ring
    #[arg(long)]
    check: bool,

    /// Bring the ring back to the state of the backup: replace newer values, and delete keys that are not in the backup
    #[arg(long, conflicts_with = "check")]
    exactly: bool,

    /// Restore into a ring that has changed: keep newer values and other keys, and bring deleted keys back
    #[arg(long, conflicts_with_all = ["check", "exactly"])]
    merge: bool,
}

/// What the check of a backup has found.
struct Checked {
    segments: SegmentCount,
    /// The length of all files.
    bytes: u64,
    /// The records that no ring accepts. A restore leaves them out.
    invalid: u64,
    origin: Origin,
    users: Option<Users>,
    large: Arc<Fingerprints>,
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
                true => "a part of a backup: name its directory".into(),
                false => format!("a file and no backup: `storectl import {file}` stores its keys"),
            };
            return Err(Failure::new(Exit::Usage, format!("{file} is {what}")));
        }
        let _locked = lock(folder, File::try_lock_shared)?;
        let Some(index) = Index::read(folder)? else {
            let message = format!("there is no backup in {}", folder.display());
            return Err(Failure::new(Exit::Usage, message));
        };
        let checked = self.check(&index)?;
        let keys = counted(index.keys(), "key");
        let as_of = index.as_of_ms.map_or("an unknown time".into(), text::utc);
        let when = match index.of_one_moment {
            true => format!("as of one moment, {as_of}"),
            false => format!("read one by one from {as_of} on, so not as of one moment"),
        };
        let what = format!("{} has {keys} of ring {}, {when}", folder.display(), text::one_line(&index.ring));
        let lost = index.parts.iter().flatten().flat_map(Part::lost);
        let lost = lost.inspect(|key| lost::report(key, NOT_SAVED)).count() as u64;
        if let Some(users_ms) = index.users_as_of_ms {
            notice(
                TOOL,
                &format!("the users in the backup are older than its keys: as of {}", text::utc(users_ms)),
            );
        }
        if self.check {
            all_valid(checked.invalid, "a restore would store")?;
            lost::check(lost, "the files are undamaged, and have")?;
            return cli::print(format!("{what}; all of it is complete and undamaged"));
        }
        let client = &target.store(&CARE).await?;
        let mode = match self.exactly {
            true => Mode::Exactly { is_named: target.connect.ring.is_some() },
            false if self.merge => Mode::Merge,
            false => Mode::Plain,
        };
        let (clock, stored) = (RingClock::read(client, "nothing was stored").await?, Tally::default());
        let uses_tls = target.connect.tls_folder().is_some();
        let mut restoring = Restoring {
            command: self,
            client,
            uses_tls,
            clock,
            index: &index,
            checked: &checked,
            what,
            stored,
        };
        let outcome = restore::run(&mut restoring, &client.layout(), &checked.origin, mode).await?;
        if !matches!(outcome, Outcome::OtherRing | Outcome::Changed(_)) {
            cli::print(restoring.stored)?;
        }
        self.report(outcome, &client.layout().name)?;
        all_valid(checked.invalid, "restored")?;
        let layout = client.layout();
        if checked.origin.rings.iter().any(|ring| layout.continues(*ring)) {
            return Ok(());
        }
        users::must_have_tls(checked.users.as_ref(), uses_tls)
    }

    /// Says where the ring of this name differs from the backup.
    fn report(&self, outcome: Outcome, name: &str) -> Result<(), Failure> {
        let folder = self.folder.display();
        let kept = |keys: u64, why: &str| {
            let how = format!("To replace them, stop your programs, and add --exactly --ring {name}");
            format!("the ring keeps other values than {folder} has for {}{why}. {how}", counted(keys, "key"))
        };
        match outcome {
            Outcome::Restored => {}
            Outcome::KeptLater(keys) => notice(TOOL, &kept(keys, ", because they were stored later")),
            Outcome::KeptUnsure(keys) => {
                let why =
                    ". They may have been stored later: a clock is wrong, or was wrong during the backup";
                notice(TOOL, &kept(keys, why));
            }
            Outcome::KeptOlder(keys, older) => {
                let as_of = text::utc(clock::wall_ms(older));
                let why =
                    format!(". They may be older: the ring was restored from another backup, as of {as_of}");
                return Err(Failure::new(Exit::Conflict, kept(keys, &why)));
            }
            Outcome::ChangedMeanwhile(keys) => {
                return Err(Failure::new(
                    Exit::Conflict,
                    kept(keys, ", which were written during the restore"),
                ));
            }
            Outcome::Changed(difference) => {
                let what = match difference {
                    Difference::OtherKeys => "has keys that are not in the backup",
                    Difference::OtherValues => "has other values than the backup",
                    _ => "lacks keys of the backup, which may have been deleted since",
                };
                let message = format!(
                    "nothing was restored, because the ring {what}. Add --exactly --ring {name} to return to the state \
                     of {folder}, or --merge to keep newer values and other keys, which may split a transaction"
                );
                return Err(Failure::new(Exit::Conflict, message));
            }
            Outcome::OtherRing => {
                let message = format!(
                    "{folder} is from another ring, and --exactly would delete the other keys of this one: add --ring \
                     {name} if that is what you want"
                );
                return Err(Failure::new(Exit::Conflict, message));
            }
        }
        Ok(())
    }

    /// Checks all files, and reads all records and users as a restore does. Names the records that are invalid.
    fn check(&self, index: &Index) -> Result<Checked, Failure> {
        let segments = SegmentCount::new(index.segments as u64).ok();
        let segments = segments.filter(|segments| (1..=segments.get()).contains(&index.parts.len()));
        let segments = segments.ok_or_else(|| self.unusable(&format!("{INDEX} is damaged")))?;
        let users = index.users_base64.as_deref().map(users::parse).transpose();
        let users =
            users.map_err(|why| self.unusable(&format!("the users in {INDEX} are damaged: {why}")))?;
        let origin = Origin {
            rings: index.rings(),
            as_of_ms: index.as_of_ms.unwrap_or(0),
            tool_ms: index.tool_ms,
            newest: 0,
            restores: index.restores.clone(),
        };
        let mut checked = Checked { segments, bytes: 0, invalid: 0, origin, users, large: Arc::default() };
        let mut large = Fingerprints::default();
        for part in &index.parts {
            let Some(part) = part else {
                return Err(self.unusable("the backup is incomplete: run `storectl backup` again"));
            };
            if let Some(why) = part.damage(&self.folder) {
                return Err(
                    self.unusable(&format!("{why}; if the ring still runs, `storectl backup` replaces it"))
                );
            }
            checked.bytes += part.bytes;
            part.read(&self.folder, |number, line| {
                if let Ok(line) = &line {
                    large.add(line);
                }
                match line.and_then(|it| it.version.ok_or("it has no version".into())) {
                    Ok(version) => checked.origin.newest = checked.origin.newest.max(version.hlc),
                    Err(why) => {
                        checked.invalid += 1;
                        if checked.invalid <= NAMED {
                            notice(TOOL, &format!("line {number} of {} can't be restored: {why}", part.file));
                        }
                    }
                }
            })?;
        }
        Ok(Checked { large: Arc::new(large), ..checked })
    }

    fn unusable(&self, why: &str) -> Failure {
        Failure::new(Exit::Conflict, format!("{}: {why}", self.folder.display()))
    }
}

/// Gives the core's [`restore`] the ring and the files.
struct Restoring<'a> {
    command: &'a Restore,
    client: &'a Client,
    uses_tls: bool,
    clock: RingClock,
    index: &'a Index,
    checked: &'a Checked,
    /// Describes the backup.
    what: String,
    stored: Tally,
}

impl Restoring<'_> {
    fn keys(&self) -> Scan<'_> {
        self.client
            .scan(ScanOptions { keys_only: true, ..ScanOptions::default() })
            .include_large()
            .all_databases()
    }

    fn unmatched(&self) -> Unmatched<'_> {
        Unmatched::new(&self.command.folder, self.index, self.checked.segments, self.client.layout().segments)
    }

    /// The failure of a look at the keys of the ring. A merge needs none.
    fn unchecked(&self, error: ClientError) -> Failure {
        let how = if matches!(error, ClientError::Denied(_)) && !self.command.exactly {
            "; --merge doesn't read all keys"
        } else {
            ""
        };
        let Failure { exit, message } = error.into();
        Failure::new(
            exit,
            format!("nothing was restored, because the ring's keys can't be read: {}{how}", of_step(message)),
        )
    }

    /// Counts the keys that are not in the backup, and perhaps `deletes` them.
    async fn find_others(&self, deletes: bool, count: &mut u64) -> Result<(), Failure> {
        let client = self.client;
        let mut scan = self.keys();
        let mut unmatched = self.unmatched();
        let (mut progress, mut others) = (Progress::new("other keys", false), Vec::new());
        while let Some(found) = next(&mut scan, RETRY_FOR, |why| progress.at(*count, None, Some(why))).await {
            let key = found?.key;
            // Values that have expired since are not restored, so newer ones under their keys don't stay either.
            match unmatched.take(&key)?.is_some_and(|saved| !saved.has_expired(self.clock.now_ms())) {
                true => {}
                false if deletes => others.push(key),
                false => *count += 1,
            }
            if others.len() == DELETES {
                *count += delete(client, std::mem::take(&mut others)).await?;
                progress.at(*count, None, None);
            }
        }
        *count += delete(client, others).await?;
        Ok(())
    }
}

impl restore::Target for Restoring<'_> {
    type Error = Failure;

    fn now_ms(&self) -> u64 {
        self.clock.now_ms()
    }

    fn lag_ms(&self) -> u64 {
        self.clock.lag_ms
    }

    async fn has_keys(&mut self) -> Result<bool, Failure> {
        let first = next(&mut self.keys(), RETRY_FOR, |_| {}).await.transpose();
        Ok(first.map_err(|error| self.unchecked(error))?.is_some())
    }

    async fn compare(&mut self) -> Result<Difference, Failure> {
        let mut scan =
            self.client.scan(ScanOptions::default()).include_lost().include_large().all_databases();
        let mut unmatched = self.unmatched();
        let mut progress = Progress::new("comparison", false);
        let mut largest = Difference::None;
        let mut count = 0;
        while let Some(found) = next(&mut scan, RETRY_FOR, |why| progress.at(count, None, Some(why))).await {
            let found = found.map_err(|error| self.unchecked(error))?;
            largest = largest.max(unmatched.compare(&found, self.client, &self.checked.large).await?);
            if largest > Difference::MissingKeys {
                return Ok(largest);
            }
            count += 1;
            progress.at(count, None, None);
        }
        Ok(if unmatched.has_missing(self.clock.now_ms())? { Difference::MissingKeys } else { largest })
    }

    async fn unfinished(&mut self) -> Result<Option<Stamp>, Failure> {
        restores::unfinished(self.client).await
    }

    async fn restore_users(&mut self) -> Result<(), Failure> {
        users::restore(self.client, self.checked.users.as_ref(), self.uses_tls).await
    }

    async fn begin(
        &mut self,
        stamp: Stamp,
        edit: impl FnOnce(&mut Restores),
    ) -> Result<Option<Restores>, Failure> {
        notice(TOOL, &self.what);
        restores::begin(self.client, stamp, edit).await
    }

    async fn store(&mut self, replaces: Replaces) -> Result<u64, Failure> {
        let parts = self.index.parts.iter().flatten().filter(|part| part.keys.count() > 0);
        let paths = parts.map(|part| self.command.folder.join(&part.file)).collect();
        let import = Import::of_backup(replaces, self.checked.large.clone());
        let files = Box::new(Files { paths, open: None });
        self.stored = import.store_all(self.client, self.clock, files, self.checked.bytes).await?;
        Ok(self.stored.differing)
    }

    async fn count_others(&mut self) -> Result<u64, Failure> {
        let mut count = 0;
        let counted = self.find_others(false, &mut count).await;
        counted.map(|()| count).map_err(|failure| unfinished(failure, "all keys are restored"))
    }

    async fn delete_others(&mut self) -> Result<(), Failure> {
        let mut deleted = 0;
        if let Err(failure) = self.find_others(true, &mut deleted).await {
            let others = counted(deleted, "other");
            return Err(unfinished(
                failure,
                &format!("all keys are restored, and at least {others} deleted so far"),
            ));
        }
        notice(TOOL, &format!("deleted {} that the backup doesn't have", counted(deleted, "key")));
        Ok(())
    }

    async fn end(&mut self, restores: &Restores) -> Result<(), Failure> {
        restores::end(self.client, restores).await
    }

    async fn note_backup(&mut self, age: Duration) {
        tell_ring(self.client, age).await;
    }
}

/// The failure of a step, after the steps before it have done something.
fn unfinished(Failure { exit, message }: Failure, so_far: &str) -> Failure {
    Failure::new(exit, format!("{}; {so_far}; run the same command again to continue", of_step(message)))
}

/// Fails if any records are invalid, so that a script notices it.
fn all_valid(invalid: u64, done: &str) -> Result<(), Failure> {
    if invalid == 0 {
        return Ok(());
    }
    let message = format!(
        "{done} all but {}, which no ring accepts: correct a copy of each such line, and give it to `storectl import`",
        counted(invalid, "invalid record")
    );
    Err(Failure::new(Exit::Conflict, message))
}

/// Deletes keys, and returns their number.
async fn delete(client: &Client, keys: Vec<Bytes>) -> Result<u64, Failure> {
    let deletes = keys.into_iter().map(|key| Item::Delete(key, None)).collect();
    let ended = batch::carry_out(client, deletes, &Trouble::default()).await.map_err(|(_, error)| error)?;
    Ok(ended.len() as u64)
}
