//! `storectl import`: stores keys and values from lines of JSON, as `storectl export` writes them, or
//! [`from`] other stores.
//!
//! A thread reads the lines into chunks, and several chunks are sent to the ring at once. If two lines have the same
//! key, the later one must win. So a chunk sends one line for each key, and no two chunks that are being sent share a
//! key.
//!
//! Progress counts chunks in their order: it is the line up to which everything is stored. Each piece of a large
//! collection is a chunk of its own, and only the last one of these [`uploads`] counts.
//!
//! A key is stored as it is, or [left out](left_out). An import from Redis then looks for the ring's [`surplus`].

mod chunks;
mod from;
mod left_out;
mod lines;
mod offsets;
mod sending;
mod surplus;
mod uploads;

use super::collections::Fingerprints;
use super::note::{self, START_AGAIN};
use crate::cli::options::{Care, Level};
use crate::cli::setting::path;
use crate::cli::{self, Exit, Failure, notice};
use crate::storectl::TOOL;
use crate::storectl::shared::clock::RingClock;
use crate::storectl::shared::progress::Progress;
use crate::storectl::shared::target::Target;
use bytes::Bytes;
use chunks::{Chunk, Chunks, LinePosition, Unit};
use clap::Args;
use from::{Certificates, Origin, Purpose};
use futures_util::StreamExt;
use futures_util::stream::FuturesOrdered;
use left_out::LeftOut;
pub(super) use sending::Tally;
use sending::{Rules, Sent, Trouble};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::HashSet;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use surplus::{Action, SourceKeys};
use thrifty_client::client::Client;
use thrifty_core::backup::pieces;
use thrifty_core::backup::restore::Replaces;
use thrifty_core::record::clock::Stamp;
use thrifty_core::request::quorum::Consistency;
use thrifty_core::ring::layout::Layout;
use thrifty_core::ring::token::Token;
use thrifty_wire::text::counted;
use thrifty_wire::text::of_step;
use tokio::sync::mpsc;

/// How often the import checks whether to show or record its progress.
const LOOK: Duration = Duration::from_millis(100);

/// `--resume` compares a checksum of this many bytes before the recorded place, to notice that a file has changed.
const TAIL_BYTES: u64 = 4096;

const NOTES: &str = r#"Examples:
  storectl import all.jsonl
  storectl import all.jsonl --resume                    continues an interrupted import, or starts one
  gunzip < all.jsonl.gz | storectl import -
  storectl import --keep-going all.jsonl                skips broken lines, and counts them
  storectl import --only-newer all.jsonl                keeps values that were written since the export
  echo '{"key":"a","value":"apple"}' | storectl import
  storectl import --from redis://127.0.0.1:6379         all databases; a URL that ends in /1 reads only that one
  storectl import --from redis://cache --dry-run        says what it would store and leave out
  storectl import --from redis://cache --trial          accepts a copy of a Redis that is still written to
  storectl import --from redis://cache --exactly        also deletes the ring's keys that this Redis lacks
  REDISCLI_AUTH="$(cat password)" storectl import --from redis://USER@cache
  storectl import --from rediss://cache:6379 --from-ca ca.crt --from-cert my.crt --from-key my.key
  storectl import --from rediss://cache --from-ca self-signed.crt
  storectl import --from 'rediss://cache#insecure'      accepts any certificate, also an impostor's
  etcdctl get "" --prefix -w json | storectl import --from etcd
  consul kv export | storectl import --from consul
  storectl import --from csv table.csv                  the first row names the columns `key` and `value`

`storectl export --help` describes the format of the lines. Empty lines are skipped. Values keep the rest
of their time to live; values that have expired are left out and counted. Each value is stored as a new
write with a new version. Storing a line twice changes nothing, so the import repeats requests that fail
or end with an unknown outcome. But it may overwrite what others write under the same keys at the same
time. --only-newer never replaces the same or a newer version, even one that is written meanwhile. It
restores keys that were deleted since the export. The import stops at a broken line: all lines before it
are stored, and none after it. Until the import is complete, FILE.imported holds its progress.

A hash, set, sorted set, list or stream of any size appears whole or not at all.

From Redis come these and strings, with their expiry. Keys of Redis, etcd and Consul that the ring can't store
as they are, such as streams with consumer groups, keys with a lease, or strings of more than 1 MiB, are left
out and named, the largest first. So is a long list that changes while it is read. The import fails unless it
has scanned every requested database of a Redis that has all keys, and that nobody has written to meanwhile.
It then says how many keys of the ring this Redis lacks.

Exit codes: 0 all stored, 2 wrong usage or a broken line, 3 unavailable, 4 keys or broken lines were left
out, the source may lack keys or was written to, or FILE has changed since the interrupted import, 5 outcome
unknown. If the import fails, a message says up to which line everything is stored."#;

/// The options of `storectl import`.
#[derive(Args, Clone, Debug)]
#[command(after_help = NOTES)]
pub(crate) struct Import {
    /// The file to read. Without it, or with `-`, the lines come from stdin
    #[arg(default_value = "-", hide_default_value = true, value_parser = path())]
    file: PathBuf,

    /// Read from a running Redis (redis://HOST:PORT), or a FILE in the format `etcd`, `consul` or `csv`
    #[arg(long, value_name = "SOURCE", value_parser = Origin::parse, conflicts_with_all = ["resume", "only_newer"])]
    from: Option<Origin>,

    #[command(flatten)]
    certificates: Certificates,

    /// Continue an interrupted import of FILE
    #[arg(long)]
    resume: bool,

    /// Skip broken lines instead of stopping at the first one
    #[arg(long)]
    keep_going: bool,

    /// Skip keys that have the same or a newer version in the ring. The lines need a version
    #[arg(long)]
    only_newer: bool,

    /// Also delete the ring's keys that the Redis of --from lacks, in the databases that are imported. Stop the
    /// writers of both first
    #[arg(long)]
    exactly: bool,

    /// Accept a copy of a Redis that clients still write to. It may lack data, or have some twice
    #[arg(long, conflicts_with = "exactly")]
    trial: bool,

    /// Change nothing, and only say what the import would store, leave out and delete
    #[arg(long, conflicts_with = "resume")]
    dry_run: bool,

    /// What it replaces, if it restores a backup.
    #[arg(skip)]
    restores: Option<Replaces>,

    /// The large collections of that backup.
    #[arg(skip)]
    fingerprints: Arc<Fingerprints>,

    /// How many batches to send at the same time
    #[arg(long, value_name = "COUNT", default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..=64))]
    concurrency: u8,

    #[command(flatten)]
    care: Care,

    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

/// The content of `FILE.imported`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Note {
    ring: String,
    place: LinePosition,
    /// The checksum of the last [`TAIL_BYTES`] before the place.
    crc32: u32,
    tally: Tally,
    /// The least consistency at which any of them was stored.
    consistency: Level,
}

/// The file that is read, and where its progress is recorded.
struct Source {
    file: File,
    note_path: PathBuf,
    ring: String,
}

/// The progress of an import.
#[derive(Default)]
struct State {
    /// Everything before this place is stored.
    place: LinePosition,
    tally: Tally,
    achieved: Option<Consistency>,
    stopped: Option<Failure>,
    /// Whether lines after `place` were sent, too. Any of them may be stored.
    has_sent_more: bool,
    left_out: Vec<LeftOut>,
    /// Only for an import from Redis.
    source_keys: Option<SourceKeys>,
}

impl Import {
    /// Runs the import and prints the result.
    pub(crate) async fn run(&self, target: &Target) -> Result<(), Failure> {
        let stdin = self.file == Path::new("-");
        if stdin && self.resume {
            let message = "--resume needs a FILE: with stdin, send only the lines that are not stored yet";
            return Err(Failure::new(Exit::Usage, message));
        }
        if !stdin && matches!(self.from, Some(Origin::Redis(_))) {
            return Err(Failure::new(Exit::Usage, "an import from Redis reads no FILE: leave it out"));
        }
        if self.certificates.are_given() && !matches!(self.from, Some(Origin::Redis(_))) {
            return Err(Failure::new(
                Exit::Usage,
                "only --from rediss://HOST uses certificates: leave them out",
            ));
        }
        let source_keys = self.from.as_ref().map(Origin::source_keys).transpose()?.flatten();
        if self.exactly && source_keys.is_none() {
            let message = "--exactly needs --from redis://HOST:PORT, because a file doesn't show whether it has all keys";
            return Err(Failure::new(Exit::Usage, message));
        }
        if self.trial && source_keys.is_none() {
            return Err(Failure::new(
                Exit::Usage,
                "only --from redis://HOST:PORT has a --trial: leave it out",
            ));
        }
        if self.file.is_dir() {
            let folder = self.file.display();
            let message =
                format!("{folder} is a directory: `storectl restore {folder}` stores the keys of a backup");
            return Err(Failure::new(Exit::Usage, message));
        }
        let mut file = if stdin { None } else { Some(self.open()?) };
        // A pipe can be read only once, and so can the files of other programs. A dry run records no progress.
        let pipe = file.take_if(|file| {
            self.from.is_some() || self.dry_run || !file.metadata().is_ok_and(|file| file.is_file())
        });
        if pipe.is_some() && self.resume {
            let message = format!("--resume needs a file, and {} is none", self.file.display());
            return Err(Failure::new(Exit::Usage, message));
        }
        let client = target.store(&self.care).await?;
        let mut state = State { source_keys, ..State::default() };
        let mut source = None;
        let input: Box<dyn Read + Send> = match (file, pipe) {
            (None, None) => Box::new(io::stdin()),
            (None, Some(pipe)) => Box::new(pipe),
            (Some(file), _) => {
                let note_path = note::beside(&self.file, ".imported");
                if self.resume
                    && let Some(noted) = note::read::<Note>(&note_path, START_AGAIN)?
                {
                    self.must_fit(&noted, &file, &client.layout())?;
                    (state.place, state.tally) = (noted.place, noted.tally);
                    state.achieved = Some(noted.consistency.into());
                }
                source = Some(Source { file, note_path, ring: client.layout().ring.to_string() });
                // The file is opened again, because a cloned handle would share its position with `source`.
                let rest = offsets::rest(self.open()?, state.place.bytes);
                Box::new(rest.map_err(|error| self.unreadable(&error))?)
            }
        };
        let length = source.as_ref().and_then(|source| source.file.metadata().ok()).map(|file| file.len());
        let clock = RingClock::read(&client, "nothing was stored").await?;
        self.store(&client, clock, input, &mut state, source.as_ref(), length).await;
        left_out::report(&mut state.left_out);
        self.must_be_complete(&state, source.as_ref())?;
        let surplus = self.surplus(&client, &mut state).await?;
        self.report(&state, surplus)
    }

    /// The import of a backup. Repeating it does no harm, because it skips what is stored already.
    pub(crate) fn of_backup(replaces: Replaces, fingerprints: Arc<Fingerprints>) -> Self {
        let care = Care { consistency: Level::Quorum, fallback: None, strict: true };
        let (resume, keep_going, only_newer, json) = (false, true, replaces != Replaces::Different, false);
        Import {
            file: PathBuf::new(),
            from: None,
            certificates: Certificates::default(),
            resume,
            keep_going,
            only_newer,
            exactly: false,
            trial: false,
            dry_run: false,
            restores: Some(replaces),
            fingerprints,
            concurrency: 4,
            care,
            json,
        }
    }

    fn unit(&self) -> Unit {
        self.from.as_ref().map_or(Some("line"), Origin::unit)
    }

    /// Reads the input after this place in a thread.
    fn read(&self, input: Box<dyn Read + Send>, place: LinePosition) -> mpsc::Receiver<Chunk> {
        let ((sender, receiver), from, versions) = (mpsc::channel(1), self.from.clone(), self.only_newer);
        let certificates = self.certificates.clone();
        let purpose = Purpose { is_exact: self.exactly, is_trial: self.trial, is_dry_run: self.dry_run };
        let chunks = Chunks::new(sender, place, self.unit(), self.keep_going);
        std::thread::spawn(move || {
            chunks.fill(|chunks| match from {
                Some(from) => from.read(input, &certificates, purpose, chunks),
                None => lines::read(input, versions, chunks),
            })
        });
        receiver
    }

    /// Redis reports the time that is left, and its reader adds that to this machine's clock. Files have the expiry.
    fn in_ring_time(&self, mut chunk: Chunk, clock: RingClock) -> Chunk {
        if matches!(self.from, Some(Origin::Redis(_))) {
            for (_, line) in &mut chunk.lines {
                line.expires_at_ms = line.expires_at_ms.map(|own_ms| clock.at_own(own_ms));
            }
        }
        chunk
    }

    fn replaces(&self) -> Replaces {
        self.restores.unwrap_or(if self.only_newer { Replaces::Older(Stamp::MAX) } else { Replaces::All })
    }

    /// Stores all lines of an input of this length, and says what was stored.
    pub(super) async fn store_all(
        &self,
        client: &Client,
        clock: RingClock,
        input: Box<dyn Read + Send>,
        length: u64,
    ) -> Result<Tally, Failure> {
        let mut state = State::default();
        self.store(client, clock, input, &mut state, None, Some(length)).await;
        match &state.stopped {
            None => Ok(state.tally),
            Some(Failure { exit, message }) => {
                let so_far = format!("{}{}", state.tally, state.perhaps_more());
                Err(Failure::new(
                    *exit,
                    format!("{message}; {so_far}; run the same command again to continue"),
                ))
            }
        }
    }

    fn open(&self) -> Result<File, Failure> {
        File::open(&self.file).map_err(|error| self.unreadable(&error))
    }

    fn unreadable(&self, error: &io::Error) -> Failure {
        Failure::new(Exit::Usage, format!("can't read {}: {error}", self.file.display()))
    }

    /// Checks that the progress record belongs to this file and this ring.
    fn must_fit(&self, noted: &Note, file: &File, layout: &Layout) -> Result<(), Failure> {
        let of_ring = layout.former.iter().chain([&layout.ring]).any(|ring| ring.to_string() == noted.ring);
        let same = tail(file, noted.place.bytes).is_ok_and(|crc32| crc32 == noted.crc32);
        let achieved = noted.consistency.into();
        let why = match () {
            () if !of_ring => format!("it was imported into another ring, {:.8}", noted.ring),
            () if !same => "the part that was stored has changed".into(),
            () if !self.care.accepts(achieved) => self.care.refusal("stored", achieved),
            () => return Ok(()),
        };
        let message =
            format!("can't continue {}: {why}; leave --resume out to start again", self.file.display());
        Err(Failure::new(Exit::Conflict, message))
    }

    /// Stores the lines of the input until there are no more, or something fails.
    async fn store(
        &self,
        client: &Client,
        clock: RingClock,
        input: Box<dyn Read + Send>,
        state: &mut State,
        source: Option<&Source>,
        length: Option<u64>,
    ) {
        let mut chunks = self.read(input, state.place);
        let rules = Rules {
            clock,
            replaces: self.replaces(),
            is_dry_run: self.dry_run,
            fingerprints: &self.fingerprints,
            repeats_members: matches!(self.from, Some(Origin::Redis(_))),
        };
        let part = |place: LinePosition| length.map(|length| place.bytes as f64 / length.max(1) as f64);
        let (mut progress, trouble) = (Progress::new("import", length.is_some()), Trouble::default());
        let (before, begun, mut noted) = (state.tally.stored, state.place, None);
        let (mut under_way, mut keys) = (FuturesOrdered::new(), HashSet::<Bytes>::new());
        let (mut waiting, mut ended) = (None::<Chunk>, false);
        let mut look = tokio::time::interval(LOOK);
        loop {
            let apart = |chunk: &Chunk| chunk.lines.iter().all(|(_, line)| !keys.contains(&line.key));
            let room = under_way.len() < usize::from(self.concurrency);
            if let Some(chunk) = waiting.take_if(|chunk| room && (under_way.is_empty() || apart(chunk))) {
                keys.extend(chunk.lines.iter().map(|(_, line)| line.key.clone()));
                under_way.push_back(sending::send(
                    client,
                    (chunk, self.unit()),
                    &rules,
                    &trouble,
                    &self.care,
                ));
            }
            if under_way.is_empty() && waiting.is_none() && (ended || state.stopped.is_some()) {
                return;
            }
            tokio::select! {
                chunk = chunks.recv(), if waiting.is_none() && !ended => {
                    ended = chunk.is_none();
                    waiting = chunk.map(|chunk| self.in_ring_time(chunk, clock));
                    if let Some(chunk) = &mut waiting {
                        state.left_out.append(&mut chunk.left_out);
                    }
                }
                Some(sent) = under_way.next(), if !under_way.is_empty() => {
                    for (_, line) in &sent.lines {
                        keys.remove(&line.key);
                    }
                    state.take(sent, clock.now_ms());
                    if state.stopped.is_some() {
                        (waiting, ended) = (None, true);
                    }
                }
                _ = look.tick() => {
                    progress.at(state.tally.stored - before, part(state.place), trouble.borrow().as_deref());
                    if let Some(source) = source && state.place != begun && note::is_due(noted) {
                        noted = Some(Instant::now());
                        source.note_down(state);
                    }
                }
            }
        }
    }

    /// Fails unless the whole input was read, and then says up to which line everything is stored.
    fn must_be_complete(&self, state: &State, source: Option<&Source>) -> Result<(), Failure> {
        if let Some(achieved) = state.achieved {
            self.care.check(TOOL, "stored", achieved);
        }
        let State { place, tally, .. } = *state;
        if let Some(Failure { exit, message }) = &state.stopped {
            if self.dry_run {
                return Err(Failure::new(*exit, format!("{message}; this dry run has changed nothing")));
            }
            let more = state.perhaps_more();
            let nothing = match state.has_sent_more {
                true => "some keys may be stored, and it does no harm to repeat the import",
                false => "nothing was stored",
            };
            if self.from.is_some() {
                let again =
                    if *exit == Exit::Conflict { "" } else { ", and it does no harm to repeat the import" };
                let so_far = if tally.stored == 0 { nothing.into() } else { format!("{tally}{more}{again}") };
                let kept = if self.exactly {
                    "; --exactly needs all keys of the source, and has deleted nothing"
                } else {
                    ""
                };
                return Err(Failure::new(*exit, format!("{message}; {so_far}{kept}")));
            }
            let lines = place.lines;
            let how = match source {
                Some(source) if source.note_down(state) => "continue with --resume",
                Some(_) => "the progress could not be saved, so another import may store them again",
                None => "send the lines after them again",
            };
            let so_far = if lines == 1 { "line 1 is".into() } else { format!("lines up to {lines} are") };
            let so_far = if lines == 0 { nothing.into() } else { format!("{so_far} stored{more}: {how}") };
            return Err(Failure::new(*exit, format!("{message}; {so_far}")));
        }
        if let Some(source) = source {
            let _as_good = note::remove(&source.note_path);
        }
        Ok(())
    }

    /// After an import from Redis, counts or deletes the ring's keys that the source lacks.
    async fn surplus(&self, client: &Client, state: &mut State) -> Result<Option<u64>, Failure> {
        let Some(mut source_keys) = state.source_keys.take() else { return Ok(None) };
        for token in state.left_out.iter().filter_map(|key| key.token) {
            source_keys.add(token);
        }
        let action = match (self.exactly, self.dry_run) {
            (false, _) => Action::Count,
            (true, true) => Action::Name,
            (true, false) => Action::Delete,
        };
        let surplus = source_keys.surplus(client, action).await?;
        match surplus {
            None => {
                notice(TOOL, "the ring may have keys that the source lacks: this user may not list all keys")
            }
            Some(keys @ 1..) if action == Action::Count => {
                let keys = counted(keys, "key");
                notice(
                    TOOL,
                    &format!("the ring keeps {keys} that the source lacks: --exactly deletes such keys"),
                );
            }
            Some(_) => {}
        }
        Ok(surplus)
    }

    /// Prints the result, and fails if anything was left out. The ring had `surplus` keys that the source lacks.
    fn report(&self, state: &State, surplus: Option<u64>) -> Result<(), Failure> {
        let tally = state.tally;
        let mut text = if self.dry_run { format!("would have {tally}") } else { tally.to_string() };
        let mut object = json!(tally);
        if let Some(keys) = surplus {
            object[if self.exactly { "deleted" } else { "not_in_source" }] = keys.into();
            if self.exactly {
                text = format!("{text}, deleted {keys} that the source lacks");
            }
        }
        cli::print(if self.json { object.to_string() } else { text })?;
        if let [largest, _, ..] = &state.left_out[..] {
            let message = format!("left out {} keys; the largest is {}", state.left_out.len(), largest.name);
            return Err(Failure::new(Exit::Conflict, message));
        }
        match tally.broken {
            0 => Ok(()),
            left_out if self.from.is_some() => Err(Failure::new(
                Exit::Conflict,
                format!("left out {}", counted(left_out, self.unit().unwrap_or("key"))),
            )),
            1 => Err(Failure::new(Exit::Conflict, "one line was broken and left out")),
            broken => Err(Failure::new(Exit::Conflict, format!("{broken} lines were broken and left out"))),
        }
    }
}

impl State {
    /// What a message adds to the lines or keys that are certainly stored.
    fn perhaps_more(&self) -> &'static str {
        if self.has_sent_more { " (later ones may be stored, too)" } else { "" }
    }

    /// Adds the result of the next chunk, in the order of the file.
    fn take(&mut self, sent: Sent, now_ms: u64) {
        if let Some(source_keys) = &mut self.source_keys {
            // A value that has expired on its way may not be stored, so the ring may have an older one.
            for (_, line) in sent.lines.iter() {
                if !line.has_expired(now_ms) && pieces::completes_key(&line.content_type) {
                    source_keys.add(Token::of(&line.key));
                }
            }
        }
        if let Some(achieved) = sent.achieved {
            self.achieved = Some(self.achieved.map_or(achieved, |least| least.min(achieved)));
        }
        self.has_sent_more |= sent.failed;
        if self.stopped.is_none() {
            self.stopped = sent.failure.map(|failure| Failure::new(failure.exit, of_step(failure.message)));
            if !sent.failed {
                self.place = sent.end.unwrap_or(self.place);
                self.tally.add(&sent.tally);
            }
        }
    }
}

impl Source {
    /// Records the progress; `false` if that fails.
    fn note_down(&self, state: &State) -> bool {
        let (place, tally, ring) = (state.place, state.tally, self.ring.clone());
        // If nothing was stored yet, there is no lower consistency to record.
        let consistency = state.achieved.unwrap_or(Consistency::All).into();
        let written = tail(&self.file, place.bytes)
            .and_then(|crc32| note::write(&self.note_path, &Note { ring, place, crc32, tally, consistency }));
        written.is_ok()
    }
}

/// The checksum of the last [`TAIL_BYTES`] before a position in a file.
fn tail(mut file: &File, end: u64) -> io::Result<u32> {
    let begin = end.saturating_sub(TAIL_BYTES);
    let mut bytes = vec![0; (end - begin) as usize];
    file.seek(SeekFrom::Start(begin))?;
    file.read_exact(&mut bytes)?;
    Ok(crc32fast::hash(&bytes))
}
