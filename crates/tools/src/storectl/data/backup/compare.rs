//! Compares the keys of a ring with those of a backup, one part after the other.
//!
//! A scan returns the keys by segments, and a part has consecutive segments. So only the parts with the keys of one
//! segment of the ring are in memory at a time.

use super::index::Index;
use crate::cli::Failure;
use crate::storectl::data::collections::{self, Fingerprints};
use bytes::Bytes;
use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::path::Path;
use thrifty_client::client::{Client, Scanned};
use thrifty_core::backup::pieces;
use thrifty_core::backup::restore::Difference;
use thrifty_core::record::Version;
use thrifty_core::ring::token::{Segment, SegmentCount, Token};

/// A value that expires this soon may be gone already, because the tool only estimates the ring's time.
const EXPIRY_MARGIN_MS: u64 = 1_000;

/// The keys of a backup that a scan of the ring has not returned yet.
pub(super) struct Unmatched<'a> {
    folder: &'a Path,
    index: &'a Index,
    /// The segments of the backup's ring, and those of the scanned one.
    saved_segments: SegmentCount,
    ring_segments: SegmentCount,
    /// The segment of the last key.
    at: Option<Segment>,
    /// The parts that may have keys of that segment.
    open: BTreeMap<usize, HashMap<Bytes, Saved>>,
    /// For each part, whether it was read.
    was_read: Vec<bool>,
    /// When the last of the values expires that the scan has passed by.
    missing_until_ms: u64,
    hasher: RandomState,
}

/// What a backup has for a key.
pub(super) enum Saved {
    /// Its value was lost at the time of the backup, and may have been mended since.
    Lost,
    /// The hash of its value or last piece and of the content type, its version, and when it expires.
    Value { hash: u64, version: Option<Version>, expires_at_ms: Option<u64> },
}

impl Saved {
    /// Whether a restore at this time leaves it out.
    pub(super) fn has_expired(&self, now_ms: u64) -> bool {
        matches!(self, Saved::Value { expires_at_ms: Some(at_ms), .. } if *at_ms <= now_ms)
    }

    /// Until when a ring without this key differs from the backup.
    fn needed_until_ms(&self) -> u64 {
        match self {
            Saved::Lost => 0,
            Saved::Value { expires_at_ms, .. } => expires_at_ms.unwrap_or(u64::MAX),
        }
    }
}

impl<'a> Unmatched<'a> {
    pub(super) fn new(
        folder: &'a Path,
        index: &'a Index,
        saved_segments: SegmentCount,
        ring_segments: SegmentCount,
    ) -> Self {
        Unmatched {
            folder,
            index,
            saved_segments,
            ring_segments,
            at: None,
            open: BTreeMap::new(),
            was_read: vec![false; index.parts.len()],
            missing_until_ms: 0,
            hasher: RandomState::new(),
        }
    }

    /// Removes the next key of the scan, and returns what the backup has for it.
    pub(super) fn take(&mut self, key: &Bytes) -> Result<Option<Saved>, Failure> {
        let token = Token::of(key);
        let segment = self.ring_segments.segment(token);
        let number = self.index.part_of(self.saved_segments.segment(token));
        if self.at.replace(segment) != Some(segment) {
            self.close_all_but(Some(number));
        }
        if !self.was_read[number] {
            self.read(number)?;
        }
        Ok(self.open.get_mut(&number).and_then(|keys| keys.remove(key)))
    }

    /// Removes the next key of the scan, and compares its value. It reads a large collection from the ring.
    pub(super) async fn compare(
        &mut self,
        found: &Scanned,
        client: &Client,
        large: &Fingerprints,
    ) -> Result<Difference, Failure> {
        let Some(saved) = self.take(&found.key)? else { return Ok(Difference::OtherKeys) };
        let Saved::Value { hash, version, expires_at_ms } = saved else { return Ok(Difference::None) };
        if found.is_lost() && version == Some(found.version) {
            return Ok(Difference::LostValues);
        }
        if collections::is_large(found) {
            return Ok(match large.compare(client, &found.key).await? {
                Difference::LostValues if version != Some(found.version) => Difference::OtherValues,
                difference => difference,
            });
        }
        let is_same =
            hash == self.hash(&found.value, &found.content_type) && expires_at_ms == found.expires_at_ms;
        Ok(if is_same { Difference::None } else { Difference::OtherValues })
    }

    /// After the scan: whether the ring lacks any value that still lasts.
    pub(super) fn has_missing(mut self, now_ms: u64) -> Result<bool, Failure> {
        let mut unread =
            (0..self.was_read.len()).filter(|number| !self.was_read[*number]).collect::<Vec<_>>();
        loop {
            self.close_all_but(None);
            if self.missing_until_ms > now_ms.saturating_add(EXPIRY_MARGIN_MS) {
                return Ok(true);
            }
            let Some(number) = unread.pop() else { return Ok(false) };
            self.read(number)?;
        }
    }

    fn close_all_but(&mut self, needed: Option<usize>) {
        for (number, keys) in std::mem::take(&mut self.open) {
            if Some(number) == needed {
                self.open.insert(number, keys);
                continue;
            }
            self.missing_until_ms =
                keys.values().map(Saved::needed_until_ms).fold(self.missing_until_ms, u64::max);
        }
    }

    fn read(&mut self, number: usize) -> Result<(), Failure> {
        self.was_read[number] = true;
        let Some(part) = &self.index.parts[number] else { return Ok(()) };
        let mut keys: HashMap<Bytes, Saved> = part.lost().map(|key| (key, Saved::Lost)).collect();
        part.read(self.folder, |_, line| {
            if let Ok(line) = line
                && pieces::completes_key(&line.content_type)
            {
                let hash = self.hash(&line.value, &line.content_type);
                keys.insert(
                    line.key,
                    Saved::Value { hash, version: line.version, expires_at_ms: line.expires_at_ms },
                );
            }
        })?;
        self.open.insert(number, keys);
        Ok(())
    }

    fn hash(&self, value: &[u8], content_type: &str) -> u64 {
        self.hasher.hash_one((value, content_type))
    }
}
