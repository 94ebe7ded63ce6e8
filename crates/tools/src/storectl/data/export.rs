//! `storectl export`: keys and values as lines of JSON.
//!
//! An export reads the snapshots of one moment, as a backup does. Its [`writer`] prints the lines, or adds them to the
//! [`part`] of a file that a later run can continue.

mod part;
mod writer;

use super::snapshots::RemoteNodes;
use super::{collections, restores};
use crate::cli::key::typed;
use crate::cli::options::{Care, Level};
use crate::cli::setting::path;
use crate::cli::{Exit, Failure, notice};
use crate::storectl::TOOL;
use crate::storectl::shared::database;
use crate::storectl::shared::target::Target;
use clap::Args;
use part::{Note, Part};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use thrifty_client::client::{ClientError, Scan, Scanned};
use thrifty_core::backup::export::{self, Stopped};
use thrifty_core::backup::{Fallback, Selection, Wanted};
use thrifty_core::record::database::Database;
use thrifty_core::request::quorum::Consistency;
use thrifty_wire::text::of_step;
use writer::{Stop, Writer};

/// How long an export without `--timeout` waits for the next keys: about the time that a node needs to restart.
const RETRY_FOR: Duration = Duration::from_secs(30);

/// The pause before a retry.
const PAUSE: Duration = Duration::from_millis(500);

const NOTES: &str = r#"Examples:
  storectl export > all.jsonl
  storectl export user/ --output users.jsonl
  storectl export --output all.jsonl --resume           continues an interrupted export, or starts one
  storectl export | gzip > all.jsonl.gz

Each line is a JSON object with key and value, or key_base64 and value_base64 if they are not UTF-8. Some
have content_type and expires_at_ms (milliseconds since 1970), and with --versions all have version. Keys of
Redis's databases 1 to 15 have database. Its collections keep their stored form and content_type. One
above 1 MiB has several lines, which have to stay together and in order. An import refuses an expiry that looks
like seconds, microseconds or nanoseconds, unless its line has a version. So the export always adds the version
to such a line.

An export is point-in-time, and has each transaction completely or not at all. It reads snapshots of the nodes
for that. If it gets none, or too few owners answer, it waits for 30 seconds, or for --timeout if given, and
then fails. FILE appears when the export is complete, and then replaces an existing one. Until then, FILE.part
and FILE.resume hold what is done so far. --resume begins again if the snapshots are gone: after ten minutes,
or after restarts.

--allow-scan goes on with a scan if there are no snapshots. --consistency one always scans, and needs only one
owner of each key. In a scan, a key or a member that is added or deleted meanwhile may be missing.

Exit codes: 0 all exported, 2 wrong usage, 3 unavailable, no snapshots, or the disk is full (continue with --resume),
4 FILE.part belongs to another export, or was read at a lower consistency; or all keys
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

    /// Without snapshots, read each key as it is when its turn comes. The export may then have a part of a transaction
    #[arg(long)]
    allow_scan: bool,

    /// Add the version of each value
    #[arg(long)]
    versions: bool,

    #[command(flatten)]
    care: Care,
}

impl Export {
    /// Runs the export. If it goes to a file, prints the number of keys on stdout.
    pub(crate) async fn run(&self, target: &Target) -> Result<(), Failure> {
        let prefix = self.database.unwrap_or_default().stored(typed(&self.prefix, self.escaped)?);
        let care = self.care.strictly();
        let client = target.store(&care).await?;
        let layout = client.layout();
        let mut part = None;
        if let Some(path) = self.output.as_ref().filter(|path| path.as_os_str() != "-") {
            // If FILE is a symbolic link, write the file that it leads to, and keep the link.
            let path = path.canonicalize().unwrap_or_else(|_none_yet| path.clone());
            let fresh = Note::fresh(&layout, &prefix, self.database, self.versions);
            let resume = self.resume.then_some(self.fallback());
            part = Some(Part::open(&path, fresh, resume, &layout, &care)?);
        }
        let is_one_database = self.database.is_some() || !prefix.is_empty();
        let wanted = Wanted {
            ring: layout.ring,
            selection: Selection { prefix, is_one_database },
            consistency: care.consistency.into(),
            retry_for: target.connect.asked_timeout.unwrap_or(RETRY_FOR),
        };
        let nodes = RemoteNodes::new(target, &client, wanted.selection.clone())?;
        let mut writer = Writer::new(part, layout, self.versions, wanted.consistency);
        match self.read(&nodes, &wanted, &mut writer).await {
            Ok(()) => writer.finish(),
            Err(Stop::ReaderLeft) => Ok(()),
            Err(Stop::Failed(failure)) => Err(failure),
        }
    }

    fn fallback(&self) -> Fallback {
        if self.allow_scan || self.care.consistency == Level::One { Fallback::Scan } else { Fallback::Fail }
    }

    /// Writes the values of one moment. If that fails and the user allows it, a scan continues after the last key.
    async fn read(&self, nodes: &RemoteNodes<'_>, wanted: &Wanted, writer: &mut Writer) -> Result<(), Stop> {
        if wanted.consistency == Consistency::One {
            return scan(nodes, wanted, &self.care, writer).await;
        }
        let why = match (self.fallback(), writer.continues_scan()) {
            (Fallback::Scan, true) => "it continues a scan".into(),
            (fallback, _) => {
                let bookmark = writer.bookmark();
                let why = match export::run(nodes, writer, wanted, fallback, bookmark).await {
                    Ok(()) => return Ok(()),
                    Err(Stopped::Output(stop)) => return Err(stop),
                    Err(Stopped::Ring(why)) => why,
                };
                if fallback == Fallback::Fail {
                    let failure = nodes.failure("no export of one moment is possible", &why).await;
                    return Err(writer.stopped(failure));
                }
                nodes.check_scan(&why).await?;
                of_step(why)
            }
        };
        let warning = "this export is not of one moment, so it may have a part of a transaction";
        notice(TOOL, &format!("warning: {warning}: {why}"));
        scan(nodes, wanted, &self.care, writer).await
    }
}

/// Writes the keys after the last one, each as it is when its turn comes.
async fn scan(
    nodes: &RemoteNodes<'_>,
    wanted: &Wanted,
    care: &Care,
    writer: &mut Writer,
) -> Result<(), Stop> {
    let mut scan = nodes.scan(writer.page_token());
    while let Some(found) = next(&mut scan, wanted.retry_for, |why| writer.show(Some(why))).await {
        let found = found.map_err(|error| writer.stopped(care.listing_failure(error)))?;
        if !collections::is_large(&found) {
            writer.add_scanned(found)?;
            continue;
        }
        let mut reading = nodes.read_large(found.key, wanted.consistency);
        while let Some(found) = reading.next().await.map_err(|error| writer.stopped(care.failure(error)))? {
            writer.add_scanned(found)?;
        }
    }
    Ok(())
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
            Some(Ok(found)) if restores::is_own(&found.key) => {}
            ended => return ended,
        }
    }
}

pub(crate) fn unwritable(path: &Path, error: &io::Error) -> Failure {
    Failure::new(Exit::Unavailable, format!("can't write {}: {error}", path.display()))
}
