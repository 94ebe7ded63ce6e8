//! `storectl restore`: checks a backup, and stores its keys and users in a ring.

use super::index::{INDEX, Index, Part, lock};
use super::{CARE, NOT_SAVED, RETRY_FOR, tell_ring};
use crate::cli::setting::path;
use crate::cli::{self, Exit, Failure, notice};
use crate::client::{Client, Item, ScanOptions};
use crate::core::record::clock::{self, Stamp};
use crate::core::ring::token::{SegmentCount, Token};
use crate::core::ring::users::Users;
use crate::text::of_step;
use crate::text::{self, counted};
use crate::tools::storectl::TOOL;
use crate::tools::storectl::access::user;
use crate::tools::storectl::data::batch::{self, Trouble};
use crate::tools::storectl::data::clock::RingClock;
use crate::tools::storectl::data::export::next;
use crate::tools::storectl::data::import::Import;
use crate::tools::storectl::data::line::{self, Line};
use crate::tools::storectl::data::lost;
use crate::tools::storectl::data::restores::Restores;
use crate::tools::storectl::shared::progress::Progress;
use crate::tools::storectl::shared::target::Target;
use crate::wire::convert;
use bytes::Bytes;
use clap::Args;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashSet, VecDeque};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::PathBuf;
use std::time::Duration;

/// How many keys `--exactly` deletes in one batch.
const DELETES: usize = 1000;

/// The most invalid records that a check names.
const NAMED: u64 = 20;

#[derive(Args)]
#[command(after_help = "\
Examples:
  storectl restore monday
  storectl restore monday --check    only reads the backup, and checks that all of it can be restored
  storectl restore monday --exactly  undoes everything that has happened since the backup

Values that are newer in the ring stay, and keys that were deleted since the backup come back. With --exactly, the
old values return, too, and keys that are not in the backup are deleted. Stop your programs before that, because it
also undoes what they write meanwhile. If a restore is interrupted, run it again: it skips what is there already.

Values from the restore of an older backup count as newer, too. If the ring may have kept such values or keys, the
restore fails: use --exactly then.

Exit codes: 0 all restored, 2 wrong usage, 3 unavailable, 4 the backup is incomplete or damaged, has records that no
ring accepts, or the ring may have kept values of an older backup.")]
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

/// What the check of a backup has found.
struct Checked {
    segments: SegmentCount,
    /// The length of all files.
    bytes: u64,
    /// The records that no ring accepts. A restore leaves them out.
    invalid: u64,
    /// Tells a later backup from an earlier one: its time, or its newest version if that is later.
    stamp: Stamp,
    users: Option<Users>,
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
        let client = target.store(&CARE).await?;
        if self.exactly {
            self.must_belong(&client, &index, target.connect.ring.as_deref()).await?;
        }
        notice(TOOL, &what);
        self.restore(&client, &index, &checked).await
    }

    async fn restore(&self, client: &Client, index: &Index, checked: &Checked) -> Result<(), Failure> {
        let clock = RingClock::read(client).await?;
        let mut restores = Restores::begin(client, clock, checked.stamp).await?;
        let paths = index.parts.iter().flatten().filter(|part| part.keys > 0);
        let files = Files { paths: paths.map(|part| self.folder.join(&part.file)).collect(), open: None };
        let stored =
            Import::of_backup(self.exactly).store_all(client, clock, Box::new(files), checked.bytes).await?;
        if self.exactly {
            let mut deleted = 0;
            if let Err(Failure { exit, message }) =
                self.find_others(client, clock, index, checked, &mut deleted).await
            {
                let so_far = format!(
                    "all keys are restored, and at least {} deleted so far",
                    counted(deleted, "other")
                );
                let message =
                    format!("{}; {so_far}; run the same command again to continue", of_step(message));
                return Err(Failure::new(exit, message));
            }
            notice(TOOL, &format!("deleted {} that the backup doesn't have", counted(deleted, "key")));
        }
        if let Some(restores) = &mut restores {
            restores.end(client, checked.stamp, self.exactly).await?;
        }
        match &checked.users {
            Some(users) => restore_users(client, users).await?,
            None => {
                notice(TOOL, "the backup has no users, because it was made without the right to read them")
            }
        }
        cli::print(stored)?;
        let (as_of_ms, is_own) = (index.as_of_ms.unwrap_or(0), is_ring_of(index, client));
        if !is_own {
            // Otherwise no alert would notice that the backups of a new ring never begin.
            tell_ring(client, Duration::from_millis(clock.now_ms().saturating_sub(as_of_ms))).await;
        }
        // A backup of this ring has the versions that restores before it have given.
        let since_ms = if is_own { as_of_ms } else { 0 };
        let older = restores.and_then(|restores| restores.older_than(checked.stamp, since_ms));
        let mut kept = stored.differing;
        if older.is_some() {
            // These may have been deleted between the two backups.
            self.find_others(client, clock, index, checked, &mut kept).await?;
        }
        if kept > 0 {
            self.report_kept(client, kept, older)?;
        }
        all_valid(stored.broken, "restored")
    }

    /// Says that so many keys keep other values than those of the backup. Fails if these may be from an `older` one.
    fn report_kept(&self, client: &Client, keys: u64, older: Option<Stamp>) -> Result<(), Failure> {
        let (keys, folder) = (counted(keys, "key"), self.folder.display());
        let kept = format!("the ring keeps other values than {folder} has for {keys}");
        let how =
            format!("To replace them, stop your programs, and add --exactly --ring {}", client.layout().name);
        let Some(older) = older else {
            notice(TOOL, &format!("{kept}, because they were stored later. {how}"));
            return Ok(());
        };
        let as_of = text::utc(clock::wall_ms(older));
        let why = format!("They may be older: the ring was restored from an earlier backup, as of {as_of}");
        Err(Failure::new(Exit::Conflict, format!("{kept}. {why}. {how}")))
    }

    /// Fails if this is another ring than that of the backup, and has keys. `named` is the ring that the user has
    /// named.
    async fn must_belong(&self, client: &Client, index: &Index, named: Option<&str>) -> Result<(), Failure> {
        if named.is_some() || is_ring_of(index, client) {
            return Ok(());
        }
        let mut scan = client.scan(ScanOptions { keys_only: true, ..ScanOptions::default() }).all_databases();
        match next(&mut scan, RETRY_FOR, |_| {}).await {
            None => Ok(()),
            Some(Err(error)) => Err(error.into()),
            Some(Ok(_)) => {
                let (folder, name) = (self.folder.display(), &client.layout().name);
                let message = format!(
                    "{folder} is from another ring, and --exactly would delete the other keys of this one: add --ring \
                     {name} if that is what you want"
                );
                Err(Failure::new(Exit::Conflict, message))
            }
        }
    }

    /// Counts the keys that are not in the backup. With `--exactly`, it deletes them.
    async fn find_others(
        &self,
        client: &Client,
        clock: RingClock,
        index: &Index,
        checked: &Checked,
        count: &mut u64,
    ) -> Result<(), Failure> {
        let mut scan = client.scan(ScanOptions { keys_only: true, ..ScanOptions::default() }).all_databases();
        // The ring lists its keys by segments. So only the parts with the keys of one segment are needed at a time.
        let (mut parts, mut at) = (BTreeMap::<usize, HashSet<Bytes>>::new(), None);
        let (mut progress, mut others) = (Progress::new("other keys", false), Vec::new());
        while let Some(found) = next(&mut scan, RETRY_FOR, |why| progress.at(*count, None, Some(why))).await {
            let key = found?.key;
            let segment = client.layout().segment(&key);
            let part = index.part_of(checked.segments.segment(Token::of(&key)));
            if at.replace(segment) != Some(segment) {
                parts.retain(|number, _| *number == part);
            }
            let keys = match parts.entry(part) {
                Entry::Occupied(keys) => keys.into_mut(),
                Entry::Vacant(place) => {
                    place.insert(self.keys_of(index.parts[part].as_ref(), clock.now_ms())?)
                }
            };
            match keys.contains(&key) {
                true => {}
                false if self.exactly => others.push(key),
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

    /// The keys of a part whose values still last at `now_ms`.
    fn keys_of(&self, part: Option<&Part>, now_ms: u64) -> Result<HashSet<Bytes>, Failure> {
        let Some(part) = part else { return Ok(HashSet::new()) };
        // These were there at the time of the backup, and may have been mended since.
        let mut keys: HashSet<_> = part.lost().collect();
        // Values that have expired since are not restored, so newer ones under their keys don't stay either.
        self.read(part, |_, line| {
            keys.extend(line.ok().filter(|it| !it.has_expired(now_ms)).map(|it| it.key))
        })?;
        Ok(keys)
    }

    /// Calls `each` with the number of every line of a part, and with its record or the reason why it is invalid.
    fn read(&self, part: &Part, mut each: impl FnMut(u64, Result<Line, String>)) -> Result<(), Failure> {
        if part.keys == 0 {
            return Ok(());
        }
        let unreadable = |error: io::Error| self.unusable(&format!("{} can't be read: {error}", part.file));
        let file = File::open(self.folder.join(&part.file)).map_err(unreadable)?;
        for (number, text) in (1..).zip(BufReader::new(file).split(b'\n')) {
            each(number, line::read(&text.map_err(unreadable)?));
        }
        Ok(())
    }

    /// Checks all files, and reads all records and users as a restore does. Names the records that are invalid.
    fn check(&self, index: &Index) -> Result<Checked, Failure> {
        let segments = SegmentCount::new(index.segments as u64).ok();
        let segments = segments.filter(|segments| (1..=segments.get()).contains(&index.parts.len()));
        let segments = segments.ok_or_else(|| self.unusable(&format!("{INDEX} is damaged")))?;
        let users = index.users_base64.as_deref().map(users).transpose();
        let users =
            users.map_err(|why| self.unusable(&format!("the users in {INDEX} are damaged: {why}")))?;
        let stamp = clock::at_ms(index.as_of_ms.unwrap_or(0));
        let mut checked = Checked { segments, bytes: 0, invalid: 0, stamp, users };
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
            self.read(part, |number, line| {
                match line.and_then(|it| it.version.ok_or("it has no version".into())) {
                    Ok(version) => checked.stamp = checked.stamp.max(version.hlc),
                    Err(why) => {
                        checked.invalid += 1;
                        if checked.invalid <= NAMED {
                            notice(TOOL, &format!("line {number} of {} can't be restored: {why}", part.file));
                        }
                    }
                }
            })?;
        }
        Ok(checked)
    }

    fn unusable(&self, why: &str) -> Failure {
        Failure::new(Exit::Conflict, format!("{}: {why}", self.folder.display()))
    }
}

/// Whether this is the ring that the backup was made of.
fn is_ring_of(index: &Index, client: &Client) -> bool {
    let layout = client.layout();
    layout.former.iter().chain([&layout.ring]).any(|id| index.ring_ids.contains(&id.to_string()))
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

/// Reads the users of a backup.
fn users(base64: &str) -> Result<Users, String> {
    let users =
        prost::Message::decode(text::bytes::from_base64(base64)?).map_err(|error| error.to_string())?;
    convert::users(users).map_err(|error| error.to_string())
}

/// Gives the users to a ring that has none.
async fn restore_users(client: &Client, users: &Users) -> Result<(), Failure> {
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
