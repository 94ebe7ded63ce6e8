//! The simulated disk as a folder, by FUSE.
//!
//! The kernel caches nothing. Every write arrives here at once and in order, and the disk behind the folder can be
//! replaced when no file is open.

use crate::disk::{Disk, Limit, Luck};
use fuser::{
    BackgroundSession, Config, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation,
    INodeNo, LockOwner, Mode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate, ReplyData,
    ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyStatfs, ReplyWrite, Request, SecurityContext,
    Session, SetAttr, WriteFlags,
};
use rand::RngExt;
use rand::rngs::StdRng;
use std::ffi::OsStr;
use std::io;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, UNIX_EPOCH};
use tempfile::TempDir;

/// How long files may stay open after the engine is dropped, because its threads must end first.
const CLOSING: Duration = Duration::from_secs(30);

const UNPOISONED: &str = "nothing panics under this lock";

#[derive(Default)]
struct State {
    disk: Disk,
    open: usize,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    closed: Condvar,
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect(UNPOISONED)
    }
}

/// A folder on a simulated disk.
pub(crate) struct Mount {
    shared: Arc<Shared>,
    // Dropped before the folder, so that it is unmounted first.
    _session: BackgroundSession,
    folder: TempDir,
}

impl Mount {
    /// Mounts an empty disk. Fails where FUSE can't be used.
    pub(crate) fn new() -> io::Result<Self> {
        let folder = tempfile::tempdir()?;
        let shared = Arc::<Shared>::default();
        let session = Session::new(Fuse(shared.clone()), folder.path(), &Config::default())?;
        Ok(Mount { shared, _session: session.spawn()?, folder })
    }

    pub(crate) fn path(&self) -> &Path {
        self.folder.path()
    }

    /// See [`Disk::stop_after`].
    pub(crate) fn stop_after(&self, changes: u64) {
        self.shared.state().disk.stop_after(changes);
    }

    /// See [`Disk::stop_after_renames`].
    pub(crate) fn stop_after_renames(&self, renames: u64) {
        self.shared.state().disk.stop_after_renames(renames);
    }

    /// See [`Disk::fill`].
    pub(crate) fn fill(&self) {
        self.shared.state().disk.fill();
    }

    /// See [`Disk::fill_after`].
    pub(crate) fn fill_after(&self, writes: u64, limit: Limit) {
        self.shared.state().disk.fill_after(writes, limit);
    }

    /// See [`Disk::was_filled`].
    pub(crate) fn was_filled(&self) -> bool {
        self.shared.state().disk.was_filled()
    }

    /// See [`Disk::refuses_syncs`].
    pub(crate) fn refuse_syncs(&self, refuses: bool) {
        self.shared.state().disk.refuses_syncs = refuses;
    }

    /// See [`Disk::make_room`].
    pub(crate) fn make_room(&self) {
        self.shared.state().disk.make_room();
    }

    /// See [`Disk::go_on`].
    pub(crate) fn go_on(&self) {
        self.shared.state().disk.go_on();
    }

    pub(crate) fn stopped(&self) -> bool {
        self.shared.state().disk.stopped()
    }

    /// Replaces the disk by an empty one.
    pub(crate) fn clear(&self) {
        self.all_closed().disk = Disk::default();
    }

    /// Cuts the power and restores it. All users of the files must have been dropped before.
    pub(crate) fn cut(&self, luck: Luck, rng: &mut StdRng) {
        let mut state = self.all_closed();
        state.disk = state.disk.after_cut(luck, rng);
    }

    /// Simulates the death of the process, while the machine keeps running.
    pub(crate) fn kill(&self) {
        self.all_closed().disk.go_on();
    }

    /// Simulates a failed sync that ends the process. The machine keeps running, and the disk works again.
    pub(crate) fn fail_sync(&self, rng: &mut StdRng) {
        let mut state = self.all_closed();
        state.disk.fail_writeback(rng);
        state.disk.go_on();
    }

    /// Ends the process by a kill or by a failed sync.
    pub(crate) fn end_process(&self, rng: &mut StdRng) {
        if rng.random() { self.kill() } else { self.fail_sync(rng) }
    }

    fn all_closed(&self) -> MutexGuard<'_, State> {
        let open = |state: &mut State| state.open > 0;
        let waited = self.shared.closed.wait_timeout_while(self.shared.state(), CLOSING, open);
        let (state, timeout) = waited.expect(UNPOISONED);
        assert!(!timeout.timed_out(), "{} files are still open", state.open);
        state
    }
}

/// The kernel may not cache anything.
const TTL: Duration = Duration::ZERO;

struct Fuse(Arc<Shared>);

impl Fuse {
    fn opened(&self) -> (FileHandle, FopenFlags) {
        self.0.state().open += 1;
        (FileHandle(0), FopenFlags::FOPEN_DIRECT_IO)
    }

    fn released(&self, reply: ReplyEmpty) {
        self.0.state().open -= 1;
        self.0.closed.notify_all();
        reply.ok();
    }

    fn attr(&self, req: &Request, number: u64) -> Result<FileAttr, Errno> {
        let len = self.0.state().disk.len(number)?;
        Ok(FileAttr {
            ino: INodeNo(number),
            size: len.unwrap_or(0),
            blocks: len.unwrap_or(0).div_ceil(512),
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: kind(len),
            perm: 0o755,
            nlink: 1,
            uid: req.uid().unwrap_or_default(),
            gid: req.gid().unwrap_or_default(),
            rdev: 0,
            blksize: 4096,
            flags: 0,
        })
    }

    fn entry(&self, req: &Request, number: Result<u64, Errno>, reply: ReplyEntry) {
        match number.and_then(|number| self.attr(req, number)) {
            Ok(attr) => reply.entry(&TTL, &attr, Generation(0)),
            Err(error) => reply.error(error),
        }
    }
}

fn kind(len: Option<u64>) -> FileType {
    if len.is_some() { FileType::RegularFile } else { FileType::Directory }
}

fn answer(done: Result<(), Errno>, reply: ReplyEmpty) {
    match done {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(error),
    }
}

impl Filesystem for Fuse {
    fn lookup(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let found = self.0.state().disk.find(parent.0, name);
        self.entry(req, found, reply);
    }

    fn getattr(&self, req: &Request, ino: INodeNo, _fh: Option<FileHandle>, reply: ReplyAttr) {
        match self.attr(req, ino.0) {
            Ok(attr) => reply.attr(&TTL, &attr),
            Err(error) => reply.error(error),
        }
    }

    fn setattr(
        &self,
        req: &Request,
        ino: INodeNo,
        SetAttr { size, .. }: SetAttr,
        _fh: Option<FileHandle>,
        _kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let set = size.map_or(Ok(()), |size| self.0.state().disk.set_len(ino.0, size));
        match set.and_then(|()| self.attr(req, ino.0)) {
            Ok(attr) => reply.attr(&TTL, &attr),
            Err(error) => reply.error(error),
        }
    }

    fn mkdir(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        _mode: Mode,
        _umask: Mode,
        _owner: Owner,
        _contexts: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let made = self.0.state().disk.create(parent.0, name, true);
        self.entry(req, made, reply);
    }

    fn create(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        _mode: Mode,
        _umask: Mode,
        _flags: OpenFlags,
        _kill_suid_gid: bool,
        _owner: Owner,
        _contexts: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let made = self.0.state().disk.create(parent.0, name, false);
        match made.and_then(|number| self.attr(req, number)) {
            Ok(attr) => {
                let (handle, flags) = self.opened();
                reply.created(&TTL, &attr, Generation(0), handle, flags);
            }
            Err(error) => reply.error(error),
        }
    }

    fn unlink(&self, _req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        answer(self.0.state().disk.remove(parent.0, name), reply);
    }

    fn rmdir(&self, _req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        answer(self.0.state().disk.remove(parent.0, name), reply);
    }

    fn rename(
        &self,
        _req: &Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        flags: RenameFlags,
        _owner: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let done = match (flags.is_empty(), parent == newparent) {
            (false, true) if flags == RenameFlags::RENAME_EXCHANGE => {
                self.0.state().disk.exchange(parent.0, name, newname)
            }
            (false, _) => Err(Errno::EXDEV),
            (true, true) => self.0.state().disk.rename(parent.0, name, newname),
            (true, false) => self.0.state().disk.relocate((parent.0, name), (newparent.0, newname)),
        };
        answer(done, reply);
    }

    fn link(&self, req: &Request, ino: INodeNo, newparent: INodeNo, newname: &OsStr, reply: ReplyEntry) {
        let linked = self.0.state().disk.link(ino.0, newparent.0, newname);
        self.entry(req, linked.map(|()| ino.0), reply);
    }

    fn open(&self, _req: &Request, _ino: INodeNo, _flags: OpenFlags, _kill_suid_gid: bool, reply: ReplyOpen) {
        let (handle, flags) = self.opened();
        reply.opened(handle, flags);
    }

    fn read(
        &self,
        _req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let read = self.0.state().disk.read(ino.0, offset, size as usize);
        match read {
            Ok(bytes) => reply.data(&bytes),
            Err(error) => reply.error(error),
        }
    }

    fn write(
        &self,
        _req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        data: &[u8],
        _write_flags: WriteFlags,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let written = self.0.state().disk.write(ino.0, offset, data);
        match written {
            Ok(written) => reply.written(written as u32),
            Err(error) => reply.error(error),
        }
    }

    fn flush(
        &self,
        _req: &Request,
        _ino: INodeNo,
        _fh: FileHandle,
        _lock_owner: LockOwner,
        reply: ReplyEmpty,
    ) {
        // Closing a file syncs nothing.
        reply.ok();
    }

    fn release(
        &self,
        _req: &Request,
        _ino: INodeNo,
        _fh: FileHandle,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        self.released(reply);
    }

    fn fsync(&self, _req: &Request, ino: INodeNo, _fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        answer(self.0.state().disk.sync(ino.0), reply);
    }

    fn opendir(&self, _req: &Request, _ino: INodeNo, _flags: OpenFlags, reply: ReplyOpen) {
        self.0.state().open += 1;
        reply.opened(FileHandle(0), FopenFlags::empty());
    }

    fn readdir(&self, _req: &Request, ino: INodeNo, _fh: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        let state = self.0.state();
        let entries = match state.disk.entries(ino.0) {
            Ok(entries) => entries,
            Err(error) => return reply.error(error),
        };
        // The position of a name is the offset at which the next call continues.
        for (at, (name, number)) in entries.iter().enumerate().skip(offset as usize) {
            let len = state.disk.len(*number).unwrap_or(None);
            if reply.add(INodeNo(*number), at as u64 + 1, kind(len), name) {
                break;
            }
        }
        reply.ok();
    }

    fn releasedir(
        &self,
        _req: &Request,
        _ino: INodeNo,
        _fh: FileHandle,
        _flags: OpenFlags,
        reply: ReplyEmpty,
    ) {
        self.released(reply);
    }

    fn fsyncdir(&self, _req: &Request, ino: INodeNo, _fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        answer(self.0.state().disk.sync(ino.0), reply);
    }

    fn statfs(&self, _req: &Request, _ino: INodeNo, reply: ReplyStatfs) {
        const MANY: u64 = 1 << 30;
        // On the smallest disk, engines use the smallest files, and flush their memory often.
        let free = self.0.state().disk.free_pages().unwrap_or(MANY);
        reply.statfs(1, free, free, MANY, MANY, 4096, 255, 4096);
    }
}
