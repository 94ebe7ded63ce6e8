//! Keeps the pieces of a collection together in a file.

use crate::storectl::data::line::{self, Line, named};
use bytes::Bytes;
use thrifty_client::client::Scanned;
use thrifty_core::backup::pieces::{Piece, WITHDRAWN};
use thrifty_core::record::database::Database;

/// The collection whose next piece has to come, as lines are written or read.
#[derive(Default)]
pub(crate) struct Sequence {
    /// Its key, and its last piece so far.
    open: Option<(Bytes, Piece)>,
    /// For a writer: the line that withdraws it.
    withdrawal: Option<Scanned>,
}

impl Sequence {
    /// Whether a collection has begun, and not ended.
    pub(crate) fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// For a writer: the line that has to come before this value, or at the end of the file.
    pub(crate) fn withdrawal(&mut self, next: Option<&Scanned>) -> Result<Option<String>, serde_json::Error> {
        let goes_on = next.is_some_and(|next| self.continues(&next.key, &next.content_type));
        let withdrawal = self.withdrawal.take().filter(|_| !goes_on);
        self.open = None;
        if let Some(next) = next {
            self.advance(&next.key, &next.content_type);
            self.withdrawal = self.is_open().then(|| Scanned {
                key: next.key.clone(),
                value: Bytes::new(),
                version: next.version,
                content_type: WITHDRAWN.into(),
                expires_at_ms: None,
            });
        }
        withdrawal.map(|withdrawal| line::write(&withdrawal, true)).transpose()
    }

    /// For a reader: the error if this line, or the end of the file, cuts the open collection off.
    pub(crate) fn cut_off(&self, next: Option<&Line>) -> Option<String> {
        let (key, _) = self.open.as_ref()?;
        let goes_on = next.is_some_and(|next| self.continues(&next.key, &next.content_type));
        (!goes_on).then(|| format!("the next members of {} are missing", name(key)))
    }

    /// For a reader: takes the next line. Fails for a piece that doesn't follow its predecessor.
    pub(crate) fn accept(&mut self, line: &Line) -> Result<(), String> {
        let is_later = Piece::of(&line.content_type).is_some_and(|piece| piece.members.start > 0);
        if is_later && !self.continues(&line.key, &line.content_type) {
            self.open = None;
            return Err(format!("the earlier members of {} are missing", name(&line.key)));
        }
        self.advance(&line.key, &line.content_type);
        Ok(())
    }

    fn continues(&self, key: &Bytes, content_type: &str) -> bool {
        let Some((_, earlier)) = self.open.as_ref().filter(|(open, _)| open == key) else { return false };
        content_type == WITHDRAWN || Piece::of(content_type).is_some_and(|piece| piece.follows(earlier))
    }

    fn advance(&mut self, key: &Bytes, content_type: &str) {
        self.open = Piece::of(content_type).filter(|piece| !piece.is_last).map(|piece| (key.clone(), piece));
    }
}

fn name(stored: &[u8]) -> String {
    let (database, key) = Database::of(stored);
    named(database.number().into(), key)
}
