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

#[cfg(test)]
mod tests {
    use super::*;
    use thrifty_core::record::Version;
    use thrifty_core::record::structure::Kind;

    /// A set with one member at this position.
    fn piece(position: u64, is_last: bool) -> Scanned {
        let content_type = Piece { kind: Kind::Set, members: position..position + 1, is_last }.content_type();
        let version = Version { hlc: 1, node: 1 };
        Scanned { key: "k".into(), value: "\x01\x01a".into(), version, content_type, expires_at_ms: None }
    }

    #[test]
    fn a_reader_accepts_what_a_writer_makes_of_collections_that_stop_or_begin_again() {
        let other = Scanned { key: "other".into(), content_type: String::new(), ..piece(0, false) };
        let values =
            [piece(0, false), piece(0, false), piece(1, true), piece(0, false), other, piece(0, false)];
        let mut writer = Sequence::default();
        let mut lines = Vec::new();
        for value in &values {
            lines.extend(writer.withdrawal(Some(value)).unwrap());
            lines.push(line::write(value, false).unwrap());
        }
        lines.extend(writer.withdrawal(None).unwrap());
        assert_eq!(lines.iter().filter(|line| line.contains(WITHDRAWN)).count(), 3);

        let mut reader = Sequence::default();
        for text in lines {
            let line = line::read(text.as_bytes()).unwrap();
            assert_eq!((reader.cut_off(Some(&line)), reader.accept(&line)), (None, Ok(())));
        }
        assert_eq!(reader.cut_off(None), None);
    }
}
