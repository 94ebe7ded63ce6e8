//! Reads around the sectors that can't be read.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// A bad sector costs this much, because the kernel reads whole pages.
const PAGE: u64 = 4096;

/// Up to `most` bytes of a file, with zeros for its bad sectors. Checksums then find these like any other damage. A
/// file that can't be opened is empty.
pub(super) fn read(path: &Path, start: u64, most: usize) -> Vec<u8> {
    let Ok(file) = File::open(path) else { return Vec::new() };
    let left = file.metadata().map_or(0, |it| it.len()).saturating_sub(start);
    let mut bytes = vec![0; most.min(left as usize)];
    if file.read_exact_at(&mut bytes, start).is_err() {
        let first = bytes.len().min((PAGE - start % PAGE) as usize);
        let ((first, others), mut at) = (bytes.split_at_mut(first), start);
        for page in std::iter::once(first).chain(others.chunks_mut(PAGE as usize)) {
            if file.read_exact_at(page, at).is_err() {
                page.fill(0);
            }
            at += page.len() as u64;
        }
    }
    bytes
}
