//! `storectl backup` and `storectl restore`: all keys of a ring, and its users, in a folder.
//!
//! A backup consists of parts. Each has the keys of some consecutive segments, as lines of JSON like those of
//! `storectl export`. The file `backup.json` names the files of all parts, with their checksums. It is replaced as a
//! whole whenever more parts are complete, so a backup can be used at any time, even if the next one was interrupted.
//!
//! Owners of a segment compare their data by digests. The backup keeps the digests that it has seen, and reads a part
//! again only if one of them has changed.

mod restore;

pub(crate) use restore::Restore;

use super::export::{next, unwritable};
use super::line::Line;
use super::{line, lost, note, private};
use crate::cli::options::{Care, Level};
use crate::cli::setting::path;
use crate::cli::{self, Exit, Failure, notice};
use crate::client::{Client, ScanOptions};
use crate::core::request::quorum::majority;
use crate::core::ring::layout::Layout;
use crate::core::ring::token::Segment;
use crate::text::{self, counted};
use crate::tools::storectl::TOOL;
use crate::tools::storectl::access::user;
use crate::tools::storectl::ring::compare::{ASK_TIMEOUT, members};
use crate::tools::storectl::shared::progress::Progress;
use crate::tools::storectl::shared::target::Target;
use crate::wire::convert::{self, Cursor};
use crate::wire::store::DigestsRequest;
use bytes::Bytes;
use clap::Args;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::{self, File, TryLockError};
use std::io::{self, BufRead, BufReader, BufWriter, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tonic::Request;

/// The most parts of a backup.
const PARTS: usize = 256;

/// The file that lists the parts.
const INDEX: &str = "backup.json";

/// The file of a part is named `NUMBER.RANDOM.jsonl`.
const SUFFIX: &str = ".jsonl";

/// How long a backup waits for the next keys while too few of their owners are up.
const RETRY_FOR: Duration = Duration::from_secs(30);

const NOT_SAVED: &str = "the backup doesn't have it";

const CARE: Care = Care { consistency: Level::Quorum, strict: true };

#[derive(Args)]
#[command(after_help = "\
Examples:
  storectl backup monday             reads only what has changed if the folder has an earlier backup
  cp -al monday sunday               before the next backup: keeps this state, and shares the files that stay
  storectl restore monday --check    checks the files without a ring

The ring serves all requests meanwhile. Each value is at least as new as when the backup began. If the backup is
interrupted, run it again: it continues. To find out what has changed, it needs the rights of an administrator.
Without them, it reads everything.

Exit codes: 0 complete, 2 wrong usage, 3 unavailable or the disk is full, 4 the folder has the backup of another
ring; or the backup is complete but for values that were lost on a damaged disk. These are named on stderr, and keep
what the last backup had.")]
pub(crate) struct Backup {
    /// The folder for the backup
    #[arg(value_name = "DIR", value_parser = path())]
    folder: PathBuf,
}

/// The content of `backup.json`.
#[derive(Serialize, Deserialize)]
struct Index {
    /// The ids of the ring: the current one, and those before forced removals.
    ring_ids: Vec<String>,
    ring: String,
    /// The number of segments of the ring.
    segments: usize,
    /// When the last complete run began, in milliseconds since 1970.
    as_of_ms: Option<u64>,
    /// The parts that are complete.
    parts: Vec<Option<Part>>,
    /// The ring's users, as protobuf.
    users_base64: Option<String>,
}

/// A part that is complete.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
struct Part {
    /// The name of its file; empty if there are no keys.
    file: String,
    bytes: u64,
    crc32: u32,
    keys: u64,
    /// The digests of its segments before they were read; empty if the owners did not agree.
    digests_base64: String,
    /// The keys that it lacks, because their values were lost.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    lost_base64: Vec<String>,
}

impl Part {
    /// Reads the file. Returns the reason if it can't be used.
    fn damage(&self, folder: &Path) -> Option<String> {
        if self.keys == 0 {
            return None;
        }
        let mut crc32 = Checksum(crc32fast::Hasher::new());
        match File::open(folder.join(&self.file)).and_then(|mut file| io::copy(&mut file, &mut crc32)) {
            Err(error) => Some(format!("{} can't be read: {error}", self.file)),
            Ok(bytes) if (bytes, crc32.0.finalize()) != (self.bytes, self.crc32) => {
                Some(format!("{} is damaged", self.file))
            }
            Ok(_) => None,
        }
    }

    fn lost(&self) -> impl Iterator<Item = Bytes> {
        self.lost_base64.iter().filter_map(|key| text::bytes::from_base64(key).ok())
    }

    /// Calls `each` with every line, and with its place in the file.
    fn read(&self, folder: &Path, mut each: impl FnMut(u64, Line)) -> Result<(), Failure> {
        if self.keys == 0 {
            return Ok(());
        }
        let failed = |why: String| Failure::new(Exit::Conflict, format!("{}: {why}", self.file));
        let (file, mut at) =
            (File::open(folder.join(&self.file)).map_err(|error| failed(error.to_string()))?, 0);
        for text in BufReader::new(file).split(b'\n') {
            let text = text.map_err(|error| failed(error.to_string()))?;
            each(at, line::read(&text).map_err(failed)?);
            at += text.len() as u64 + 1;
        }
        Ok(())
    }
}

/// A part that is being written.
struct Writing {
    path: PathBuf,
    file: Option<BufWriter<File>>,
    crc32: crc32fast::Hasher,
    part: Part,
    /// Where each key is in the file that this one replaces. It is read at the first lost value.
    earlier: Option<HashMap<Bytes, u64>>,
}

impl Writing {
    fn begin(folder: &Path, number: usize, digests: Option<&[u8]>) -> Self {
        // Never the name of an existing file: a copy of the folder may share it.
        let file = format!("{number:03}.{:016x}{SUFFIX}", rand::random::<u64>());
        let digests_base64 = digests.map(text::bytes::base64).unwrap_or_default();
        let (path, part) = (folder.join(&file), Part { file, digests_base64, ..Part::default() });
        Writing { path, file: None, crc32: crc32fast::Hasher::new(), part, earlier: None }
    }

    fn add(&mut self, line: &str) -> io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            empty => {
                let index = self.path.with_file_name(INDEX);
                empty.insert(BufWriter::new(private::file_like(&index).create_new(true).open(&self.path)?))
            }
        };
        for bytes in [line.as_bytes(), b"\n"] {
            file.write_all(bytes)?;
            self.crc32.update(bytes);
            self.part.bytes += bytes.len() as u64;
        }
        self.part.keys += 1;
        Ok(())
    }

    /// Keeps the line that the `earlier` part has for a key whose value is lost. It may be the last copy.
    fn keep(&mut self, key: &Bytes, earlier: Option<&Part>, folder: &Path) -> Result<(), Failure> {
        // The next backup has to read this part again.
        self.part.digests_base64.clear();
        let places = match &mut self.earlier {
            Some(places) => places,
            none => {
                let whole = earlier.filter(|part| part.damage(folder).is_none());
                let mut places = HashMap::new();
                whole.map_or(Ok(()), |part| part.read(folder, |at, line| _ = places.insert(line.key, at)))?;
                none.insert(places)
            }
        };
        let Some((part, at)) = earlier.zip(places.get(key).copied()) else {
            lost::report(key, NOT_SAVED);
            self.part.lost_base64.push(text::bytes::base64(key));
            return Ok(());
        };
        lost::report(key, "the backup keeps the value that it had");
        let mut copy = || {
            let (mut file, mut line) = (BufReader::new(File::open(folder.join(&part.file))?), String::new());
            file.seek(SeekFrom::Start(at))?;
            file.read_line(&mut line)?;
            self.add(line.trim_end())
        };
        copy().map_err(|error| unwritable(folder, &error))
    }

    /// Makes the file durable.
    fn end(self) -> io::Result<Part> {
        let Some(mut file) = self.file else { return Ok(Part { file: String::new(), ..self.part }) };
        file.flush()?;
        file.get_ref().sync_all()?;
        Ok(Part { crc32: self.crc32.finalize(), ..self.part })
    }
}

impl Index {
    /// The backup in a folder, if there is one.
    fn read(folder: &Path) -> Result<Option<Self>, Failure> {
        note::read(&folder.join(INDEX), &format!("choose another folder. {}", rescue(folder)))
    }

    /// The backup in a folder, or a new one for this ring.
    fn open(folder: &Path, layout: &Layout) -> Result<Self, Failure> {
        let ring_ids = || layout.former.iter().chain([&layout.ring]).map(ToString::to_string);
        let Some(index) = Index::read(folder)? else {
            must_be_empty(folder)?;
            return Ok(Index {
                ring_ids: ring_ids().collect(),
                ring: layout.name.clone(),
                segments: layout.segments.get(),
                as_of_ms: None,
                parts: vec![None; layout.segments.get().min(PARTS)],
                users_base64: None,
            });
        };
        if !ring_ids().any(|id| index.ring_ids.contains(&id)) || index.segments != layout.segments.get() {
            let (folder, ring) = (folder.display(), &index.ring);
            let message =
                format!("{folder} has a backup of another ring, named {ring}: choose another folder");
            return Err(Failure::new(Exit::Conflict, message));
        }
        Ok(Index { ring_ids: ring_ids().collect(), ..index })
    }

    fn save(&self, folder: &Path) -> Result<(), Failure> {
        note::write(&folder.join(INDEX), self).map_err(|error| unwritable(folder, &error))
    }

    /// The part to which a segment belongs.
    fn part_of(&self, segment: Segment) -> usize {
        segment.index() * self.parts.len() / self.segments
    }

    /// The digests of a part, if the owners agree on all of its segments.
    fn digests(&self, number: usize, agreed: &BTreeMap<Segment, Bytes>) -> Option<Vec<u8>> {
        let all = (0..self.segments).map(|index| Segment(index as u16));
        let its = all.filter(|segment| self.part_of(*segment) == number);
        its.map(|segment| agreed.get(&segment).map(|digest| &digest[..]))
            .collect::<Option<Vec<_>>>()
            .map(|digests| digests.concat())
    }

    fn keys(&self) -> u64 {
        self.parts.iter().flatten().map(|part| part.keys).sum()
    }

    /// Deletes the files that belong to no part any more.
    fn tidy(&self, folder: &Path) -> io::Result<()> {
        let used: BTreeSet<&str> = self.parts.iter().flatten().map(|part| &*part.file).collect();
        for entry in fs::read_dir(folder)? {
            let (entry, is_unused) = (entry?, |name: &str| is_part(name) && !used.contains(name));
            if entry.file_name().to_str().is_some_and(is_unused) {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }
}

/// Whether a file of this name belongs to a backup.
fn is_part(name: &str) -> bool {
    let mut name = name.strip_suffix(SUFFIX).unwrap_or_default().split('.');
    let mut is_hex = |len| {
        name.next().is_some_and(|part| part.len() == len && part.bytes().all(|b| b.is_ascii_hexdigit()))
    };
    is_hex(3) && is_hex(16) && name.next().is_none()
}

/// How to save the keys of a backup without its list of parts.
fn rescue(folder: &Path) -> String {
    format!("`cat {}/*{SUFFIX} | storectl import --only-newer` stores the keys in a ring", folder.display())
}

/// Fails if a folder without a backup has other files.
fn must_be_empty(folder: &Path) -> Result<(), Failure> {
    let names = fs::read_dir(folder)
        .and_then(|all| all.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>());
    let names = names.map_err(|error| unwritable(folder, &error))?;
    let why = match names.iter().find(|name| !name.to_string_lossy().starts_with(INDEX)) {
        None => return Ok(()),
        Some(name) if name.to_str().is_some_and(is_part) => {
            format!("has parts of a backup, but no {INDEX}. {}", rescue(folder))
        }
        Some(_) => "has other files, but no backup: choose a new or empty folder".into(),
    };
    Err(Failure::new(Exit::Usage, format!("{} {why}", folder.display())))
}

/// Locks a folder, so that no other backup or restore changes or reads it meanwhile. The lock is on the folder itself,
/// because a copy of it may share its files.
fn lock(folder: &Path, lock: fn(&File) -> Result<(), TryLockError>) -> Result<File, Failure> {
    let opened = File::open(folder)
        .map_err(|error| Failure::new(Exit::Usage, format!("can't open {}: {error}", folder.display())))?;
    match lock(&opened) {
        Err(TryLockError::WouldBlock) => {
            let message = format!("another backup or restore uses {}: wait for it", folder.display());
            Err(Failure::new(Exit::Conflict, message))
        }
        // Some file systems can't lock.
        Ok(()) | Err(TryLockError::Error(_)) => Ok(opened),
    }
}

impl Backup {
    pub(crate) async fn run(&self, target: &Target) -> Result<(), Failure> {
        let (folder, begun) = (&self.folder, text::now_ms());
        let client = target.store(&CARE).await?;
        let unwritable = |error: io::Error| unwritable(folder, &error);
        private::create_folder(folder)
            .map_err(|error| Failure::new(Exit::Usage, unwritable(error).message))?;
        let _locked = lock(folder, File::try_lock)?;
        let mut index = Index::open(folder, &client.layout())?;
        index.save(folder)?;
        // What an interrupted backup has left there.
        index.tidy(folder).map_err(unwritable)?;
        let (read, lost) = self.update(&client, &mut index).await?;
        index.users_base64 = match user::read(&client).await {
            Ok(users) => {
                Some(text::bytes::base64(&prost::Message::encode_to_vec(&convert::users_to(&users))))
            }
            Err(why) if why.exit == Exit::Conflict => {
                notice(TOOL, &format!("the backup is without the users of the ring: {}", why.message));
                None
            }
            Err(why) => return Err(why),
        };
        index.as_of_ms = Some(begun);
        index.save(folder)?;
        index.tidy(folder).map_err(unwritable)?;
        let (keys, parts) = (counted(index.keys(), "key"), index.parts.len());
        cli::print(format!("{} has {keys}; {read} of {parts} parts had changed", folder.display()))?;
        lost::check(lost, "backed up")
    }

    /// Reads all parts that have changed. Returns their number, and that of the lost values in them.
    async fn update(&self, client: &Client, index: &mut Index) -> Result<(usize, u64), Failure> {
        let (folder, layout) = (&self.folder, client.layout());
        let agreed = agreed_digests(client, &layout).await;
        let digests: Vec<_> = (0..index.parts.len()).map(|number| index.digests(number, &agreed)).collect();
        let as_before = |part: &Part, digests: &Option<Vec<u8>>| {
            digests.as_ref().is_some_and(|digests| part.digests_base64 == text::bytes::base64(digests))
                && part.damage(folder).is_none()
        };
        let changed =
            |(part, digests): (&Option<Part>, _)| part.as_ref().is_none_or(|part| !as_before(part, digests));
        let changed: Vec<bool> = index.parts.iter().zip(&digests).map(changed).collect();
        let (mut progress, mut keys, mut noted) = (Progress::new("backup", true), 0, Some(Instant::now()));
        let (mut number, mut lost) = (0, 0);
        while let Some(first) = (number..changed.len()).find(|number| changed[*number]) {
            // Neighbours that have changed, too, share one scan.
            let end = (first..changed.len()).find(|number| !changed[*number]).unwrap_or(changed.len());
            let segment = Segment((first * index.segments / index.parts.len()) as u16);
            let page_token = convert::page_token_to(&Cursor { segment, after: Bytes::new() });
            let mut scan = client
                .scan(ScanOptions { page_token, ..ScanOptions::default() })
                .include_lost()
                .all_databases();
            let begin = |number: usize| {
                Writing::begin(folder, number, digests.get(number).and_then(Option::as_deref))
            };
            let mut writing = begin(first);
            number = first;
            while number < end {
                let part = Some(number as f64 / changed.len() as f64);
                let found = next(&mut scan, RETRY_FOR, |why| progress.at(keys, part, Some(why))).await;
                let found = found.transpose().map_err(|error| {
                    let Failure { exit, message } = error.into();
                    Failure::new(exit, format!("{message}; run the same command again to continue"))
                })?;
                let at =
                    found.as_ref().map_or(end, |found| index.part_of(layout.segment(&found.key)).min(end));
                while number < at {
                    let done = std::mem::replace(&mut writing, begin(number + 1));
                    index.parts[number] = Some(done.end().map_err(|error| unwritable(folder, &error))?);
                    number += 1;
                }
                let found = found.filter(|_| number < end);
                if let Some(found) = found.as_ref().filter(|found| found.is_lost()) {
                    writing.keep(&found.key, index.parts[number].as_ref(), folder)?;
                    lost += 1;
                } else if let Some(found) = found {
                    let line = line::write(&found, true);
                    let line = line.map_err(|error| Failure::new(Exit::Conflict, error.to_string()))?;
                    writing.add(&line).map_err(|error| unwritable(folder, &error))?;
                    keys += 1;
                }
                progress.at(keys, part, None);
                if note::is_due(noted) {
                    noted = Some(Instant::now());
                    index.save(folder)?;
                }
            }
        }
        Ok((changed.iter().filter(|changed| **changed).count(), lost))
    }
}

/// The digests of the segments on which a majority of their owners agrees.
async fn agreed_digests(client: &Client, layout: &Layout) -> BTreeMap<Segment, Bytes> {
    let members = members(client).await.unwrap_or_default();
    let asked = members.iter().map(|(id, address)| async move {
        let mut request = Request::new(DigestsRequest::default());
        request.set_timeout(ASK_TIMEOUT);
        let answer = client.store_at(address).digests(request).await;
        answer.map(|answer| (*id, answer.into_inner()))
    });
    let (answers, refusals): (Vec<_>, Vec<_>) = join_all(asked).await.into_iter().partition(Result::is_ok);
    if let (true, Some(Err(why))) = (answers.is_empty(), refusals.first()) {
        notice(TOOL, &format!("reading all keys, because no node said what has changed: {}", why.message()));
    }
    let mut told: BTreeMap<Segment, Vec<Bytes>> = BTreeMap::new();
    for (id, answer) in answers.into_iter().flatten().filter(|(_, answer)| answer.epoch == layout.epoch) {
        for segment in answer.segments {
            let Ok(number) = convert::segment(segment.segment) else { continue };
            if layout.read_owners(number).contains(&id) {
                told.entry(number).or_default().push(segment.digest);
            }
        }
    }
    // Then this majority has every write that was acknowledged at a quorum.
    let agreed = |(segment, digests): (Segment, Vec<Bytes>)| {
        let enough = majority(layout.read_owners(segment).len());
        let holds = |digest: &&Bytes| digests.iter().filter(|other| other == digest).count() >= enough;
        digests.iter().find(holds).map(|digest| (segment, digest.clone()))
    };
    told.into_iter().filter_map(agreed).collect()
}

/// Computes the checksum of what is written to it.
struct Checksum(crc32fast::Hasher);

impl Write for Checksum {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
