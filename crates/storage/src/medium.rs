//! Reads what is on the disk itself, and recognizes the errors of a sector that can't be read.
//!
//! The kernel's page cache hides damage until the next reboot. On Linux, `O_DIRECT` reads past it. That leaves the
//! cache as it is, which may have the last good copy. Other systems read the cache.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;

#[cfg(feature = "store")]
pub(super) use system::evict;
pub(super) use system::{is_bad_sector, read_at};

/// Reads a small file from the disk.
pub(super) fn read(path: &Path) -> io::Result<Vec<u8>> {
    read_at(path, 0, fs::metadata(path)?.len() as usize)
}

/// Reads up to this many bytes through the cache.
fn read_cached_at(path: &Path, at: u64, bytes: usize) -> io::Result<Vec<u8>> {
    let (mut file, mut read) = (File::open(path)?, Vec::with_capacity(bytes));
    file.seek(SeekFrom::Start(at))?;
    file.take(bytes as u64).read_to_end(&mut read).map(|_| read)
}

#[cfg(all(target_os = "linux", feature = "location"))]
mod system {
    use super::{File, Path, io, read_cached_at};
    use rustix::fs::{Advice, Mode, OFlags, fadvise, open};
    use rustix::io::Errno;
    use std::os::unix::fs::FileExt;

    /// The position, the length and the memory of a direct read are multiples of this.
    const ALIGNMENT: usize = 4096;

    /// Whether a read has failed because the data is damaged. A read through the cache reports `EIO`, and a direct one
    /// the cause: a medium error, or a wrong checksum of the device. The last two are damage to the file system.
    pub(crate) fn is_bad_sector(error: &io::Error) -> bool {
        let damage = [Errno::IO, Errno::NODATA, Errno::ILSEQ, Errno::BADMSG, Errno::UCLEAN];
        Errno::from_io_error(error).is_some_and(|errno| damage.contains(&errno))
    }

    /// Reads this many bytes from the disk, or fewer at the end of the file.
    pub(crate) fn read_at(path: &Path, at: u64, bytes: usize) -> io::Result<Vec<u8>> {
        match read_directly(path, at, bytes) {
            // The file system can't read directly.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                evict(path);
                read_cached_at(path, at, bytes)
            }
            read => read,
        }
    }

    /// Asks the kernel to remove a file from its cache.
    pub(crate) fn evict(path: &Path) {
        let _only_a_hint = File::open(path).map(|file| fadvise(&file, 0, None, Advice::DontNeed));
    }

    fn read_directly(path: &Path, at: u64, bytes: usize) -> io::Result<Vec<u8>> {
        let file = File::from(open(path, OFlags::DIRECT | OFlags::CLOEXEC, Mode::empty())?);
        let skipped = (at % ALIGNMENT as u64) as usize;
        let (start, length) = (at - skipped as u64, (skipped + bytes).next_multiple_of(ALIGNMENT));
        let mut memory = vec![0; length + ALIGNMENT];
        let aligned = memory.as_ptr().align_offset(ALIGNMENT);
        let (buffer, mut filled) = (&mut memory[aligned..][..length], 0);
        while filled < length {
            let read = file.read_at(&mut buffer[filled..], start + filled as u64)?;
            filled += read;
            if read == 0 || !read.is_multiple_of(ALIGNMENT) {
                break;
            }
        }
        Ok(buffer[skipped.min(filled)..filled.min(skipped + bytes)].to_vec())
    }
}

#[cfg(not(all(target_os = "linux", feature = "location")))]
mod system {
    use super::{Path, io, read_cached_at};

    pub(crate) fn is_bad_sector(error: &io::Error) -> bool {
        const EIO: i32 = 5;
        cfg!(unix) && error.raw_os_error() == Some(EIO)
    }

    pub(crate) fn read_at(path: &Path, at: u64, bytes: usize) -> io::Result<Vec<u8>> {
        read_cached_at(path, at, bytes)
    }

    #[cfg(feature = "store")]
    pub(crate) fn evict(_path: &Path) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_part_of_a_file_can_be_read_even_before_it_is_synced() {
        let folder = tempfile::tempdir().unwrap();
        for length in [0, 1, 4096, 10_000] {
            let (path, all) = (folder.path().join("file"), Vec::from_iter((0..251).cycle().take(length)));
            fs::write(&path, &all).unwrap();
            assert_eq!(read(&path).unwrap(), all);
            for (at, bytes) in [(0, 0), (1, 4095), (4095, 2), (4096, 9000), (9999, 5), (20_000, 1)] {
                let expected = &all[at.min(length)..(at + bytes).min(length)];
                assert_eq!(read_at(&path, at as u64, bytes).unwrap(), expected);
            }
        }
    }
}
