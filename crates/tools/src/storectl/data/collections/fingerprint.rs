//! Tells whether a ring has the large collections of a backup, without keeping their members.

use super::ring;
use crate::storectl::data::line::Line;
use bytes::Bytes;
use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use thrifty_client::client::{Client, ClientError};
use thrifty_core::backup::pieces::Piece;
use thrifty_core::backup::restore::Difference;
use thrifty_core::record::structure::{Kind, Structure};
use thrifty_core::request::quorum::Consistency;

/// The sum of the hashes of each collection's members, which doesn't depend on their order.
#[derive(Default, Debug)]
pub(crate) struct Fingerprints {
    hasher: RandomState,
    /// The sum and the expiry of each complete collection.
    saved: HashMap<Bytes, (u64, Option<u64>)>,
    /// The sum of the one that is being read.
    open: u64,
}

impl Fingerprints {
    /// Takes the next line that a [`Sequence`](super::Sequence) has accepted.
    pub(crate) fn add(&mut self, line: &Line) {
        let Some(piece) = Piece::of(&line.content_type) else { return };
        let earlier = if piece.members.start == 0 { 0 } else { self.open };
        self.open = earlier.wrapping_add(self.sum(piece.kind, &line.value));
        if piece.is_last {
            self.saved.insert(line.key.clone(), (self.open, line.expires_at_ms));
        }
    }

    /// Compares a key's collection with that in the backup. If the backup has none, this reads nothing.
    pub(crate) async fn compare(&self, client: &Client, key: &Bytes) -> Result<Difference, ClientError> {
        let Some(saved) = self.saved.get(key) else { return Ok(Difference::OtherValues) };
        let mut reading = ring::Reading::new(client, key.clone(), Consistency::Quorum);
        let mut sum = 0_u64;
        while let Some(found) = reading.next().await? {
            if found.is_lost() {
                return Ok(Difference::LostValues);
            }
            let Some(piece) = Piece::of(&found.content_type) else { return Ok(Difference::OtherValues) };
            let earlier = if piece.members.start == 0 { 0 } else { sum };
            sum = earlier.wrapping_add(self.sum(piece.kind, &found.value));
            if piece.is_last && (sum, found.expires_at_ms) == *saved {
                return Ok(Difference::None);
            }
        }
        Ok(Difference::OtherValues)
    }

    fn sum(&self, kind: Kind, value: &[u8]) -> u64 {
        let entries = Structure::decode(kind, value).into_iter().flat_map(|structure| structure.entries);
        // Adding 0 turns -0 into 0.
        let parts =
            entries.map(|entry| (kind.name(), entry.name, entry.value, (entry.score + 0.0).to_bits()));
        parts.map(|parts| self.hasher.hash_one(parts)).fold(0, u64::wrapping_add)
    }
}
