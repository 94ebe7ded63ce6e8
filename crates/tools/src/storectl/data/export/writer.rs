//! Turns the values of an export into lines, for stdout or for a file, and counts them.

use super::part::{Part, Reached};
use super::unwritable;
use crate::cli::{self, Exit, Failure, Lines, notice};
use crate::storectl::TOOL;
use crate::storectl::data::collections::Sequence;
use crate::storectl::data::snapshots::scanned;
use crate::storectl::data::{line, lost, restores};
use crate::storectl::shared::progress::Progress;
use bytes::Bytes;
use std::io::{self, IsTerminal};
use std::sync::Arc;
use thrifty_client::client::Scanned;
use thrifty_core::backup::export::{Bookmark, Output};
use thrifty_core::backup::pieces;
use thrifty_core::record::Record;
use thrifty_core::request::quorum::Consistency;
use thrifty_core::ring::layout::Layout;
use thrifty_wire::convert::{self, Cursor};
use thrifty_wire::text::counted;

/// See the module's documentation.
pub(super) struct Writer {
    destination: Destination,
    layout: Arc<Layout>,
    versions: bool,
    /// The consistency of this run.
    consistency: Consistency,
    /// What earlier runs have written.
    earlier: Option<Reached>,
    /// What this run has written: its last complete key, its keys, and the values that it has left out as lost.
    last_key: Option<Bytes>,
    keys: u64,
    lost: u64,
    sequence: Sequence,
    /// Whether it has written any line.
    has_lines: bool,
    progress: Progress,
}

enum Destination {
    Stdout(Lines),
    File(Box<Part>),
}

/// Why an export ends early.
pub(super) enum Stop {
    /// The reader of stdout has closed the pipe, which is no error.
    ReaderLeft,
    Failed(Failure),
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Self {
        Stop::Failed(failure)
    }
}

impl Writer {
    /// Without a file, it writes to stdout.
    pub(super) fn new(
        file: Option<(Part, Reached)>,
        layout: Arc<Layout>,
        versions: bool,
        consistency: Consistency,
    ) -> Self {
        let progress = Progress::new("export", file.is_some() || !io::stdout().is_terminal());
        let (part, reached) = file.unzip();
        let destination =
            part.map_or_else(|| Destination::Stdout(Lines::default()), |part| Destination::File(part.into()));
        let earlier = reached.filter(|reached| !reached.page_token.is_empty());
        Writer {
            destination,
            layout,
            versions,
            consistency,
            earlier,
            last_key: None,
            keys: 0,
            lost: 0,
            sequence: Sequence::default(),
            has_lines: false,
            progress,
        }
    }

    /// How to continue with the snapshots of an earlier run.
    pub(super) fn bookmark(&self) -> Option<Bookmark> {
        self.earlier.as_ref()?.bookmark.clone()
    }

    /// Whether an earlier run has scanned.
    pub(super) fn continues_scan(&self) -> bool {
        self.earlier.as_ref().is_some_and(|earlier| earlier.bookmark.is_none())
    }

    /// The page token of a scan that continues after the last key.
    pub(super) fn page_token(&self) -> Bytes {
        match &self.last_key {
            Some(key) => {
                convert::page_token_to(&Cursor { segment: self.layout.segment(key), after: key.clone() })
            }
            None => self.earlier.as_ref().map(|earlier| earlier.page_token.clone()).unwrap_or_default(),
        }
    }

    /// Adds the next value of a scan.
    pub(super) fn add_scanned(&mut self, found: Scanned) -> Result<(), Stop> {
        self.add(found)?;
        self.show(None);
        self.note_if_due(|| None)
    }

    /// Shows the progress, with the error that is being retried. Segments are read in order and have similar sizes.
    pub(super) fn show(&mut self, trouble: Option<&str>) {
        let segment = self.last_key.as_ref().map(|key| self.layout.segment(key));
        let done = segment.map(|segment| segment.index() as f64 / self.layout.segments.get() as f64);
        self.progress.at(self.keys, done, trouble);
    }

    /// Adds to a failure of the ring what has become of the output.
    pub(super) fn stopped(&self, Failure { exit, message }: Failure) -> Stop {
        let so_far = match &self.destination {
            Destination::Stdout(_) if self.has_lines => "; the output is incomplete".into(),
            Destination::File(part) if part.noted_keys() > 0 => {
                format!(
                    "; {} has {} so far: continue with --resume",
                    part.path.display(),
                    counted(part.noted_keys(), "key")
                )
            }
            _ => String::new(),
        };
        Failure::new(exit, message + &so_far).into()
    }

    /// Completes the output. For a file, prints the number of keys.
    pub(super) fn finish(mut self) -> Result<(), Failure> {
        match self.withdraw(None) {
            Ok(()) => {}
            Err(Stop::ReaderLeft) => return Ok(()),
            Err(Stop::Failed(failure)) => return Err(failure),
        }
        let Reached { keys, lost, .. } = self.reached(None);
        drop(self.progress);
        match self.destination {
            Destination::Stdout(mut lines) => _ = lines.flush()?,
            Destination::File(mut part) => {
                part.finish().map_err(|error| unwritable(&part.target, &error))?;
                let earlier = keys - self.keys;
                let earlier =
                    if earlier > 0 { format!(" ({earlier} of them earlier)") } else { String::new() };
                cli::print(format!(
                    "exported {} to {}{earlier}",
                    counted(keys, "key"),
                    part.target.display()
                ))?;
            }
        }
        lost::check(lost, "exported")
    }

    fn add(&mut self, found: Scanned) -> Result<(), Stop> {
        self.withdraw(Some(&found))?;
        let is_complete = pieces::completes_key(&found.content_type);
        if found.is_lost() {
            lost::report(&found.key, "it is left out");
            self.lost += 1;
        } else if !restores::is_own(&found.key) {
            self.destination.add(&line::write(&found, self.versions).map_err(unencodable)?)?;
            self.has_lines = true;
            self.keys += u64::from(is_complete);
        }
        if is_complete {
            self.last_key = Some(found.key);
        }
        Ok(())
    }

    /// Ends the pieces of a collection that `next` doesn't continue.
    fn withdraw(&mut self, next: Option<&Scanned>) -> Result<(), Stop> {
        let line = self.sequence.withdrawal(next).map_err(unencodable)?;
        line.map_or(Ok(()), |line| self.destination.add(&line))
    }

    fn note_if_due(&mut self, bookmark: impl FnOnce() -> Option<Bookmark>) -> Result<(), Stop> {
        let is_due = matches!(&self.destination, Destination::File(part) if part.is_due());
        // A later run begins with a whole key.
        let is_due = is_due && !self.sequence.is_open();
        if let Some(reached) = is_due.then(|| self.reached(bookmark()))
            && let Destination::File(part) = &mut self.destination
        {
            part.note_down(reached).map_err(|error| full(part, &error))?;
        }
        Ok(())
    }

    /// What all runs together have written.
    fn reached(&self, bookmark: Option<Bookmark>) -> Reached {
        let page_token = self.page_token();
        let mut reached =
            Reached { page_token, bookmark, keys: self.keys, lost: self.lost, consistency: self.consistency };
        if let Some(earlier) = &self.earlier {
            reached.keys += earlier.keys;
            reached.lost += earlier.lost;
            reached.consistency = reached.consistency.min(earlier.consistency);
        }
        reached
    }
}

impl Output for Writer {
    type Error = Stop;

    fn is_resumable(&self) -> bool {
        matches!(self.destination, Destination::File(_))
    }

    fn can_discard(&self) -> bool {
        self.is_resumable() || !self.has_lines
    }

    fn discard(&mut self) -> Result<(), Stop> {
        let has_begun = self.earlier.is_some() || self.last_key.is_some() || self.has_lines;
        if has_begun && let Destination::File(part) = &mut self.destination {
            notice(
                TOOL,
                &format!(
                    "the nodes have no snapshots of {}, so the export begins again",
                    part.path.display()
                ),
            );
            part.discard().map_err(|error| unwritable(&part.path, &error))?;
        }
        self.earlier = None;
        self.last_key = None;
        self.keys = 0;
        self.lost = 0;
        self.sequence = Sequence::default();
        self.has_lines = false;
        Ok(())
    }

    fn write(
        &mut self,
        records: Vec<(Bytes, Record)>,
        bookmark: impl FnOnce() -> Bookmark,
    ) -> Result<(), Stop> {
        for (key, record) in records {
            self.add(scanned(key, record))?;
        }
        self.show(None);
        self.note_if_due(|| Some(bookmark()))
    }
}

impl Destination {
    fn add(&mut self, line: &str) -> Result<(), Stop> {
        match self {
            Destination::Stdout(lines) => lines.line(line)?.then_some(()).ok_or(Stop::ReaderLeft),
            Destination::File(part) => part.add(line).map_err(|error| full(part, &error)),
        }
    }
}

fn unencodable(error: serde_json::Error) -> Failure {
    Failure::new(Exit::Conflict, error.to_string())
}

fn full(part: &Part, error: &io::Error) -> Stop {
    let Failure { exit, message } = unwritable(&part.path, error);
    Failure::new(exit, format!("{message}: free some space, then continue with --resume")).into()
}
