//! `storectl export`: keys and values as lines of JSON.
//!
//! An export to a file writes `FILE.part`. Once a second it makes the lines durable and then records the progress in
//! `FILE.resume`. `--resume` cuts off the lines after that record and continues there. At the end `FILE.part` is
//! renamed to `FILE`, so that `FILE` is always complete.

use super::note::{self, START_AGAIN};
use super::{line, lost, private, restores};
use crate::cli::key::typed;
use crate::cli::options::{Care, Level};
use crate::cli::setting::path;
use crate::cli::{self, Exit, Failure, Lines};
use crate::storectl::shared::database;
use crate::storectl::shared::progress::Progress;
use crate::storectl::shared::target::Target;
use bytes::Bytes;
use clap::Args;
use serde::{Deserialize, Serialize};
use std::fs::{File, TryLockError};
use std::io::{self, BufWriter, IsTerminal, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use thrifty_client::client::{Client, ClientError, Scan, ScanOptions, Scanned};
use thrifty_core::record::database::Database;
use thrifty_core::request::quorum::Consistency;
use thrifty_core::ring::layout::Layout;
use thrifty_wire::text;

/// How long an export without `--timeout` waits for the next keys: about the time that a node needs to restart.
const RETRY_FOR: Duration = Duration::from_secs(30);

/// The pause before a retry.
const PAUSE: Duration = Duration::from_millis(500);

const LEFT_OUT: &str = "it is left out";

const NOTES: &str = r#"Examples:
  storectl export > all.jsonl
  storectl export user/ --output users.jsonl
  storectl export --output all.jsonl --resume           continues an interrupted export, or starts one
  storectl export | gzip > all.jsonl.gz

Each line is a JSON object with key and value, or key_base64 and value_base64 if they are not UTF-8. Some
have content_type and expires_at_ms (milliseconds since 1970), and with --versions all have version. Keys of
Redis's databases 1 to 15 have database. Its hashes and sets keep their stored form and content_type. An
import refuses an expiry that looks like seconds, microseconds or nanoseconds, unless its line has a version.
So the export always adds the version to such a line.

A key that exists during the whole export appears once; one that is added or deleted meanwhile may be
missing. Each value is at least as new as when the export began. FILE appears when the export is complete,
and then replaces an existing one. Until then, FILE.part and FILE.resume hold what is done so far. If too
few owners of the next keys are up, the export waits for 30 seconds, or for --timeout if given, and then
fails. It always works as with --strict, because an export must not lack keys. With --consistency one, it
needs only one owner of each key.

Exit codes: 0 all exported, 2 wrong usage, 3 unavailable or the disk is full (continue with --resume),
4 FILE.part belongs to another export, or was read at a lower consistency than --strict allows; or all keys
are exported but those whose values were lost on a damaged disk, which are named on stderr."#;

/// The options of `storectl export`.
#[derive(Args, Clone, Debug)]
#[command(after_help = NOTES)]
pub(crate) struct Export {
    /// Export only keys that begin with PREFIX
    #[arg(default_value = "", hide_default_value = true, allow_negative_numbers = true)]
    prefix: String,

    /// Read PREFIX as `storectl ls` prints keys: \xff is a byte, \n a newline, \\ a backslash
    #[arg(long)]
    escaped: bool,

    /// Export only this database of Redis. Without it, a PREFIX is for database 0
    #[arg(long, value_name = "NUMBER", value_parser = database)]
    database: Option<Database>,

    /// The file to write. Without it, the lines go to stdout
    #[arg(short, long, value_name = "FILE", value_parser = path())]
    output: Option<PathBuf>,

    /// Continue an interrupted export to FILE
    #[arg(long, requires = "output")]
    resume: bool,

    /// Add the version of each value
    #[arg(long)]
    versions: bool,

    #[command(flatten)]
    care: Care,
}

/// The content of `FILE.resume`.
#[derive(Serialize, Deserialize, PartialEq, Eq, Debug)]
#[serde(deny_unknown_fields)]
struct Note {
    ring: String,
    prefix_base64: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    database: Option<u8>,
    versions: bool,
    page_token_base64: String,
    /// The length of the durable, complete lines in `FILE.part`.
    bytes: u64,
    keys: u64,
    /// The keys that were left out because their values are lost. Earlier versions refuse a record that has this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    lost: Option<u64>,
    /// The least consistency at which any of them was read.
    consistency: Level,
}

impl Export {
    /// Runs the export. If it goes to a file, prints the number of keys on stdout.
    pub(crate) async fn run(&self, target: &Target) -> Result<(), Failure> {
        let prefix = self.database.unwrap_or_default().stored(typed(&self.prefix, self.escaped)?);
        let care = self.care.strictly();
        let client = target.store(&care).await?;
        let retry_for = target.connect.asked_timeout.unwrap_or(RETRY_FOR);
        let Some(path) = self.output.as_ref().filter(|path| path.as_os_str() != "-") else {
            return self.to_stdout(&client, prefix, retry_for).await;
        };
        // If FILE is a symbolic link, write the file that it leads to, and keep the link.
        let path = &path.canonicalize().unwrap_or_else(|_none_yet| path.clone());
        let fresh = self.fresh(&client, &prefix);
        let mut part = Part::open(path, fresh, self.resume, &client.layout(), &care)?;
        let page_token = text::bytes::from_base64(&part.note.page_token_base64);
        let page_token = page_token.map_err(|error| Failure::new(Exit::Conflict, error))?;
        let earlier = part.keys;
        let mut scan = self.scan(&client, prefix, page_token);
        self.to_file(&client, &mut scan, &mut part, retry_for).await?;
        let (keys, lost) = (text::counted(part.keys, "key"), part.note.lost.unwrap_or(0));
        part.finish(path).map_err(|error| unwritable(path, &error))?;
        let earlier = if earlier > 0 { format!(" ({earlier} of them earlier)") } else { String::new() };
        cli::print(format!("exported {keys} to {}{earlier}", path.display()))?;
        lost::check(lost, "exported")
    }

    fn scan<'a>(&self, client: &'a Client, prefix: Bytes, page_token: Bytes) -> Scan<'a> {
        let wants_all = self.database.is_none() && prefix.is_empty();
        let scan = client.scan(ScanOptions { prefix, page_token, ..ScanOptions::default() }).include_lost();
        if wants_all { scan.all_databases() } else { scan }
    }

    async fn to_stdout(&self, client: &Client, prefix: Bytes, retry_for: Duration) -> Result<(), Failure> {
        let mut scan = self.scan(client, prefix, Bytes::new());
        let (mut lines, mut keys, mut lost) = (Lines::default(), 0, 0);
        let mut progress = Progress::new("export", !io::stdout().is_terminal());
        while let Some(found) = next(&mut scan, retry_for, |why| progress.at(keys, None, Some(why))).await {
            let found = found?;
            if found.is_lost() {
                lost::report(&found.key, LEFT_OUT);
                lost += 1;
                continue;
            }
            if !lines.line(self.line(&found)?)? {
                return Ok(());
            }
            keys += 1;
            progress.at(keys, Some(part_of(client, &found.key)), None);
        }
        lines.flush()?;
        lost::check(lost, "exported")
    }

    async fn to_file(
        &self,
        client: &Client,
        scan: &mut Scan<'_>,
        part: &mut Part,
        retry_for: Duration,
    ) -> Result<(), Failure> {
        let (mut progress, before) = (Progress::new("export", true), part.keys);
        while let Some(found) =
            next(scan, retry_for, |why| progress.at(part.keys - before, None, Some(why))).await
        {
            let found = found.map_err(|error| part.stopped(scan, error.into()))?;
            if found.is_lost() {
                lost::report(&found.key, LEFT_OUT);
                *part.note.lost.get_or_insert(0) += 1;
                continue;
            }
            // The scan is past this key already. So after a failed write the progress must not be recorded again.
            part.add(&self.line(&found)?, scan).map_err(|error| {
                let Failure { exit, message } = unwritable(&part.path, &error);
                Failure::new(exit, format!("{message}: free some space, then continue with --resume"))
            })?;
            progress.at(part.keys - before, Some(part_of(client, &found.key)), None);
        }
        Ok(())
    }

    fn line(&self, found: &Scanned) -> Result<String, Failure> {
        line::write(found, self.versions).map_err(|error| Failure::new(Exit::Conflict, error.to_string()))
    }

    /// The progress record of an export that has just begun.
    fn fresh(&self, client: &Client, prefix: &[u8]) -> Note {
        Note {
            ring: client.layout().ring.to_string(),
            prefix_base64: text::bytes::base64(prefix),
            database: self.database.map(Database::number),
            versions: self.versions,
            page_token_base64: String::new(),
            bytes: 0,
            keys: 0,
            lost: None,
            consistency: Level::All,
        }
    }
}

/// The next key. While the ring is unavailable, this retries for the time `retry_for`, and reports each failure to
/// `trouble`. It skips the ring's [list of restores](restores), which is no data of its users.
pub(crate) async fn next(
    scan: &mut Scan<'_>,
    retry_for: Duration,
    mut trouble: impl FnMut(&str),
) -> Option<Result<Scanned, ClientError>> {
    let begun = Instant::now();
    loop {
        match scan.next().await {
            Some(Err(ClientError::Unavailable(why) | ClientError::Exhausted(why)))
                if begun.elapsed() + PAUSE < retry_for =>
            {
                trouble(&why);
                tokio::time::sleep(PAUSE).await;
            }
            Some(Ok(found)) if found.key == restores::KEY => {}
            ended => return ended,
        }
    }
}

/// The fraction of the ring that a scan has covered at this key. Segments are scanned in order and have similar sizes.
fn part_of(client: &Client, key: &[u8]) -> f64 {
    let layout = client.layout();
    layout.segment(key).index() as f64 / layout.segments.get() as f64
}

pub(crate) fn unwritable(path: &Path, error: &io::Error) -> Failure {
    Failure::new(Exit::Unavailable, format!("can't write {}: {error}", path.display()))
}

/// `FILE.part` and its progress record.
struct Part {
    path: PathBuf,
    file: BufWriter<File>,
    /// Bytes and keys written, including those after the last progress record.
    bytes: u64,
    keys: u64,
    note: Note,
    /// The consistency of the keys that earlier runs exported.
    earlier: Consistency,
    note_path: PathBuf,
    noted: Option<Instant>,
}

impl Part {
    /// Starts an export, or continues one with `resume`. Fails if another export is at work or was interrupted.
    fn open(file: &Path, fresh: Note, resume: bool, layout: &Layout, care: &Care) -> Result<Part, Failure> {
        let there = std::fs::metadata(file).ok();
        if let Some(other) = there.as_ref().filter(|there| !there.is_file()) {
            let what = if other.is_dir() { "a directory" } else { "not a regular file" };
            let message = format!("{} is {what}: name a file to write, or - for stdout", file.display());
            return Err(Failure::new(Exit::Usage, message));
        }
        let (path, note_path) = (note::beside(file, ".part"), note::beside(file, ".resume"));
        let open = private::file_like(file).read(true).create(true).truncate(false).open(&path);
        let part = open.map_err(|error| Failure::new(Exit::Usage, unwritable(&path, &error).message))?;
        match part.try_lock() {
            Err(TryLockError::WouldBlock) => {
                let message = format!(
                    "another export is writing {}: wait for it, or name another FILE",
                    path.display()
                );
                return Err(Failure::new(Exit::Conflict, message));
            }
            // Another export has renamed the part since it was opened here, so that export is complete.
            _ if !path.exists() => {
                let message = format!("another export to {} has just ended", file.display());
                return Err(Failure::new(Exit::Conflict, message));
            }
            Err(TryLockError::Error(_)) | Ok(()) => {}
        }
        let note = match note::read::<Note>(&note_path, START_AGAIN)? {
            Some(_) if !resume => {
                let (file, note) = (file.display(), note_path.display());
                let message = format!(
                    "an export to {file} was interrupted: continue it with --resume, or delete {note} to start again"
                );
                return Err(Failure::new(Exit::Usage, message));
            }
            Some(note) => {
                let length = part.metadata().map_err(|error| unwritable(&path, &error))?.len();
                note.must_fit(&fresh, layout, length, care).map_err(|why| {
                    let (path, note) = (path.display(), note_path.display());
                    Failure::new(
                        Exit::Conflict,
                        format!("can't continue {path}: {why}; delete {note} to start again"),
                    )
                })?;
                note
            }
            None => fresh,
        };
        // The new file gets the permissions of the one that it replaces.
        if let Some(there) = &there {
            part.set_permissions(there.permissions()).map_err(|error| unwritable(&path, &error))?;
        }
        let mut part = BufWriter::new(part);
        let cut = part.get_ref().set_len(note.bytes).and_then(|()| part.seek(SeekFrom::Start(note.bytes)));
        cut.map_err(|error| unwritable(&path, &error))?;
        let (bytes, keys, earlier) = (note.bytes, note.keys, note.consistency.into());
        Ok(Part { path, file: part, bytes, keys, note, earlier, note_path, noted: None })
    }

    /// The least consistency at which any of the keys was read, earlier or by this scan.
    fn achieved(&self, scan: &Scan<'_>) -> Consistency {
        self.earlier.min(scan.achieved())
    }

    /// Writes a line, and records the progress if that is due.
    fn add(&mut self, line: &str, scan: &Scan<'_>) -> io::Result<()> {
        writeln!(self.file, "{line}")?;
        self.bytes += line.len() as u64 + 1;
        self.keys += 1;
        if note::is_due(self.noted) { self.note_down(scan) } else { Ok(()) }
    }

    /// Makes all lines durable and then records the progress.
    fn note_down(&mut self, scan: &Scan<'_>) -> io::Result<()> {
        self.file.flush()?;
        self.file.get_ref().sync_data()?;
        self.note.page_token_base64 = text::bytes::base64(&scan.page_token());
        (self.note.bytes, self.note.keys) = (self.bytes, self.keys);
        self.note.consistency = self.achieved(scan).into();
        note::write(&self.note_path, &self.note)?;
        self.noted = Some(Instant::now());
        Ok(())
    }

    /// Records the progress after the scan failed, and adds to the failure how to continue.
    fn stopped(&mut self, scan: &Scan<'_>, Failure { exit, message }: Failure) -> Failure {
        match self.note_down(scan) {
            Ok(()) => {
                let (keys, path) = (text::counted(self.keys, "key"), self.path.display());
                Failure::new(exit, format!("{message}; {path} has {keys} so far: continue with --resume"))
            }
            Err(error) => unwritable(&self.path, &error),
        }
    }

    /// Completes the export: `FILE.part` becomes `FILE`.
    fn finish(mut self, file: &Path) -> io::Result<()> {
        self.file.flush()?;
        self.file.get_ref().sync_all()?;
        // The progress record goes first: without `FILE.part`, nothing could continue from it.
        note::remove(&self.note_path)?;
        std::fs::rename(&self.path, file)?;
        note::sync_folder_of(file)
    }
}

impl Note {
    /// Checks that the progress record belongs to the wanted export, and that `FILE.part` with this length is complete.
    fn must_fit(&self, wanted: &Note, layout: &Layout, length: u64, care: &Care) -> Result<(), String> {
        let of_ring = layout.former.iter().chain([&layout.ring]).any(|ring| ring.to_string() == self.ring);
        match () {
            () if !of_ring => Err(format!("it belongs to another ring, {:.8}", self.ring)),
            () if self.prefix_base64 != wanted.prefix_base64 => Err("it has another PREFIX".into()),
            () if self.database != wanted.database => Err("it has another --database".into()),
            () if self.versions && !wanted.versions => Err("it was started with --versions".into()),
            () if !self.versions && wanted.versions => Err("it was started without --versions".into()),
            () if !care.accepts(self.consistency.into()) => {
                Err(care.refusal("read", self.consistency.into()))
            }
            () if length < self.bytes => Err(format!("it should have {} bytes and has {length}", self.bytes)),
            () => Ok(()),
        }
    }
}
