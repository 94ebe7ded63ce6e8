//! Finds frames in a damaged file of the journal.

use super::{FRAME_HEADER, Position};
use bytes::Buf;
use std::path::Path;
use std::{fs, io};

/// Bytes that begin like a frame.
pub(in crate::disk) struct Candidate<'a> {
    pub(in crate::disk) bytes: &'a [u8],
}

/// The frame with which these bytes of a damaged file may begin. Its batch has to come soon after `last`, if that is
/// known, so that few other bytes need a checksum.
pub(in crate::disk) fn frame_at(bytes: &[u8], last: Option<u64>) -> Option<Candidate<'_>> {
    const SOON: u64 = 1 << 32;
    const LONGEST: usize = 256 << 20;
    let mut header = bytes.get(..FRAME_HEADER)?;
    let (length, _check, number) = (header.get_u32() as usize, header.get_u32(), header.get_u64());
    let follows = last.map_or(number > 0 && number < 1 << 56, |last| number > last && number - last < SOON);
    let bytes = bytes.get(..length).filter(|_| follows && (FRAME_HEADER..LONGEST).contains(&length))?;
    Some(Candidate { bytes })
}

/// Whether a file has a whole frame of a later batch than `last` anywhere after this position.
pub(in crate::disk) fn has_frame_after(folder: &Path, from: Position, last: u64) -> io::Result<bool> {
    let bytes = fs::read(super::path(folder, from.file))?;
    let used = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
    let mut frames = (from.at as usize..used).filter_map(|at| frame_at(&bytes[at..], Some(last)));
    Ok(frames.any(|frame| frame.is_whole()))
}

impl Candidate<'_> {
    pub(in crate::disk) fn is_whole(&self) -> bool {
        self.bytes[4..8] == crc32fast::hash(&self.bytes[8..]).to_be_bytes()
    }

    /// The number of its batch.
    pub(in crate::disk) fn number(&self) -> u64 {
        (&self.bytes[8..]).get_u64()
    }

    /// Its changes, without their true positions.
    pub(in crate::disk) fn changes(&self) -> super::Changes<'_> {
        super::Changes { bytes: &self.bytes[FRAME_HEADER..], position: Position::START }
    }
}
