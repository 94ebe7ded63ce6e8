//! A simulated disk that knows which writes were synced, and loses others at a power cut.
//!
//! The model is as strict as POSIX, which is stricter than most file systems. `fsync` of a file makes its bytes and its
//! length durable, and nothing else. `fsync` of a folder makes its names durable. So a new file or folder survives only
//! if both it and its name are synced. [`Luck`] decides which unsynced changes survive. Changes of names happen in
//! order, and a rename is atomic.
//!
//! The disk can also stop: after a given number of changes, every operation fails. That simulates a power cut or a kill
//! in the middle of an operation.
//!
//! After a failed write to the disk, Linux marks the pages as clean and keeps them in its cache. Reads still show them,
//! and the next `fsync` succeeds without writing them. See [`Disk::fail_writeback`].

use fuser::Errno;
use rand::RngExt;
use rand::rngs::StdRng;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::sync::Arc;

/// The unit in which the kernel writes.
const PAGE: usize = 4096;

/// The unit in which a disk writes atomically.
const SECTOR: u64 = 512;

/// The number of the root folder.
pub(crate) const ROOT: u64 = 1;

/// What happens to unsynced changes at a power cut.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Luck {
    /// All are lost.
    Lost,
    /// The first changes of each file and folder survive. The last one may be cut at any sector.
    Prefix,
    /// Random pages of each file survive, in no order, and the first changes of each folder.
    Scattered,
}

impl Luck {
    pub(crate) fn any(rng: &mut StdRng) -> Self {
        [Luck::Lost, Luck::Prefix, Luck::Scattered][rng.random_range(0..3)]
    }
}

/// Why a write doesn't fit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Limit {
    #[default]
    Disk,
    /// The disk still reports much free space.
    Quota,
}

#[derive(Clone, Default)]
struct Content {
    len: u64,
    /// Missing pages contain zeros.
    pages: BTreeMap<u64, Arc<[u8; PAGE]>>,
}

impl Content {
    fn read(&self, at: u64, most: usize) -> Vec<u8> {
        let end = self.len.min(at + most as u64);
        let mut bytes = Vec::with_capacity(most);
        while at + (bytes.len() as u64) < end {
            let here = at + bytes.len() as u64;
            let from = (here % PAGE as u64) as usize;
            let many = (PAGE - from).min((end - here) as usize);
            match self.pages.get(&(here / PAGE as u64)) {
                Some(page) => bytes.extend_from_slice(&page[from..from + many]),
                None => bytes.resize(bytes.len() + many, 0),
            }
        }
        bytes
    }

    fn apply(&mut self, change: &Change) {
        match change {
            Change::Write(at, bytes) => pieces(*at, bytes).for_each(|(at, piece)| self.write(at, piece)),
            Change::Length(len) => {
                self.len = *len;
                let last = len / PAGE as u64;
                self.pages.split_off(&len.div_ceil(PAGE as u64));
                if let Some(page) = self.pages.get_mut(&last) {
                    Arc::make_mut(page)[(len % PAGE as u64) as usize..].fill(0);
                }
            }
        }
    }

    /// Writes bytes within one page.
    fn write(&mut self, at: u64, piece: &[u8]) {
        let page = self.pages.entry(at / PAGE as u64).or_insert_with(|| Arc::new([0; PAGE]));
        let from = (at % PAGE as u64) as usize;
        Arc::make_mut(page)[from..from + piece.len()].copy_from_slice(piece);
        self.len = self.len.max(at + piece.len() as u64);
    }
}

/// Splits bytes at page boundaries.
fn pieces(mut at: u64, mut bytes: &[u8]) -> impl Iterator<Item = (u64, &[u8])> {
    std::iter::from_fn(move || {
        let many = (PAGE - (at % PAGE as u64) as usize).min(bytes.len());
        let (piece, rest) = bytes.split_at(many);
        let found = (many > 0).then_some((at, piece));
        (at, bytes) = (at + many as u64, rest);
        found
    })
}

enum Change {
    Write(u64, Vec<u8>),
    Length(u64),
}

/// New targets of names; `None` removes a name. A rename changes two names at once.
type Names = Vec<(OsString, Option<u64>)>;
type Entries = BTreeMap<OsString, u64>;

fn rename(entries: &mut Entries, names: &Names) {
    for (name, number) in names {
        match number {
            Some(number) => entries.insert(name.clone(), *number),
            None => entries.remove(name),
        };
    }
}

enum Node {
    /// `only_cached` has the pages that count as clean, although they never reached the disk.
    File {
        now: Content,
        durable: Content,
        unsynced: Vec<Change>,
        only_cached: BTreeSet<u64>,
    },
    Folder {
        now: Entries,
        durable: Entries,
        unsynced: Vec<Names>,
    },
}

impl Node {
    fn file(durable: Content) -> Self {
        Node::File { now: durable.clone(), durable, unsynced: Vec::new(), only_cached: BTreeSet::new() }
    }

    fn folder(durable: Entries) -> Self {
        Node::Folder { now: durable.clone(), durable, unsynced: Vec::new() }
    }

    fn fail_writeback(&mut self, evicted: f64, rng: &mut StdRng) {
        let Node::File { now, durable, unsynced, only_cached } = self else { return };
        if unsynced.is_empty() {
            return;
        }
        for change in unsynced.extract_if(.., |change| matches!(change, Change::Write(..))) {
            if let Change::Write(at, bytes) = change {
                only_cached.extend(pieces(at, &bytes).map(|(at, _)| at / PAGE as u64));
            }
        }
        // The file system keeps lengths in its own journal, so the next sync still saves them.
        unsynced.push(Change::Length(now.len));
        let mut on_disk = durable.clone();
        unsynced.iter().for_each(|change| on_disk.apply(change));
        only_cached.retain(|page| now.pages.contains_key(page));
        let gone: Vec<u64> = only_cached.iter().copied().filter(|_| rng.random_bool(evicted)).collect();
        for page in gone {
            only_cached.remove(&page);
            now.pages.insert(page, on_disk.pages.get(&page).cloned().unwrap_or_else(|| Arc::new([0; PAGE])));
        }
    }

    fn after_cut(&self, luck: Luck, rng: &mut StdRng) -> Node {
        match self {
            Node::File { durable, unsynced, .. } => {
                let mut content = durable.clone();
                match luck {
                    Luck::Lost => {}
                    Luck::Prefix => {
                        let kept = rng.random_range(0..=unsynced.len());
                        unsynced[..kept].iter().for_each(|change| content.apply(change));
                        if let Some(Change::Write(at, bytes)) = unsynced.get(kept) {
                            let end = (at + rng.random_range(0..=bytes.len()) as u64) / SECTOR * SECTOR;
                            let torn = bytes[..end.saturating_sub(*at) as usize].to_vec();
                            content.apply(&Change::Write(*at, torn));
                        }
                    }
                    Luck::Scattered => {
                        for change in unsynced {
                            match change {
                                Change::Write(at, bytes) => pieces(*at, bytes)
                                    .filter(|_| rng.random())
                                    .for_each(|(at, piece)| content.write(at, piece)),
                                Change::Length(_) if rng.random() => content.apply(change),
                                Change::Length(_) => {}
                            }
                        }
                    }
                }
                Node::file(content)
            }
            Node::Folder { durable, unsynced, .. } => {
                let mut entries = durable.clone();
                let kept = if luck == Luck::Lost { 0 } else { rng.random_range(0..=unsynced.len()) };
                unsynced[..kept].iter().for_each(|names| rename(&mut entries, names));
                Node::folder(entries)
            }
        }
    }
}

/// See the module's documentation.
pub(crate) struct Disk {
    /// Files and folders by number. Nodes without a name are kept, because a power cut may bring the name back.
    nodes: BTreeMap<u64, Node>,
    changes: u64,
    stops_at: Option<u64>,
    /// The number of renames until the disk stops.
    renames_left: Option<u64>,
    stopped: bool,
    /// The maximum number of pages in use; `None` for no limit.
    most_pages: Option<usize>,
    limit: Limit,
    /// The number of writes until the disk is filled.
    writes_left: Option<u64>,
    was_filled: bool,
    /// Whether syncs of files find the disk full.
    pub(crate) refuses_syncs: bool,
}

impl Default for Disk {
    fn default() -> Self {
        let nodes = [(ROOT, Node::folder(Entries::new()))].into();
        Disk {
            nodes,
            changes: 0,
            stops_at: None,
            renames_left: None,
            stopped: false,
            most_pages: None,
            limit: Limit::Disk,
            writes_left: None,
            was_filled: false,
            refuses_syncs: false,
        }
    }
}

type Done<T> = Result<T, Errno>;

impl Disk {
    /// Stops the disk after this many more changes, during the last of them.
    pub(crate) fn stop_after(&mut self, changes: u64) {
        self.stops_at = Some(self.changes + changes);
    }

    /// Stops the disk during the last of this many more renames. So the new name is there, but is not synced.
    pub(crate) fn stop_after_renames(&mut self, renames: u64) {
        self.renames_left = Some(renames);
    }

    /// Fails to write all unsynced bytes. The cache keeps their pages as clean ones, and in some runs evicts a part.
    pub(crate) fn fail_writeback(&mut self, rng: &mut StdRng) {
        let evicted = [0.0, 0.0, 0.3][rng.random_range(0..3)];
        self.nodes.values_mut().for_each(|node| node.fail_writeback(evicted, rng));
    }

    /// Makes the disk work again without losing anything, as after the death of a process.
    pub(crate) fn go_on(&mut self) {
        (self.stops_at, self.renames_left, self.stopped) = (None, None, false);
    }

    /// Whether the disk has stopped.
    pub(crate) fn stopped(&self) -> bool {
        self.stopped
    }

    /// The disk after a power cut.
    pub(crate) fn after_cut(&self, luck: Luck, rng: &mut StdRng) -> Disk {
        let nodes = self.nodes.iter().map(|(number, node)| (*number, node.after_cut(luck, rng))).collect();
        Disk { nodes, ..Disk::default() }
    }

    /// Fills the disk, as another program would.
    pub(crate) fn fill(&mut self) {
        (self.most_pages, self.was_filled) = (Some(self.used_pages()), true);
    }

    /// Fills the disk after this many more writes.
    pub(crate) fn fill_after(&mut self, writes: u64, limit: Limit) {
        (self.writes_left, self.limit) = (Some(writes), limit);
    }

    /// Whether the disk was filled since the last power cut.
    pub(crate) fn was_filled(&self) -> bool {
        self.was_filled
    }

    /// The free pages that the disk reports; `None` for very many.
    pub(crate) fn free_pages(&self) -> Option<u64> {
        let most = self.most_pages.filter(|_| self.limit == Limit::Disk)?;
        Some(most.saturating_sub(self.used_pages()) as u64)
    }

    fn no_space(&self) -> Errno {
        if self.limit == Limit::Disk { Errno::ENOSPC } else { Errno::EDQUOT }
    }

    /// Makes the disk larger again.
    pub(crate) fn make_room(&mut self) {
        (self.most_pages, self.writes_left) = (None, None);
    }

    /// The number of pages in files that still have a name.
    fn used_pages(&self) -> usize {
        let named = self.nodes.values().filter_map(|node| match node {
            Node::Folder { now, .. } => Some(now.values()),
            Node::File { .. } => None,
        });
        let pages = |number| match self.nodes.get(number) {
            Some(Node::File { now, .. }) => now.pages.len(),
            _ => 0,
        };
        named.flatten().map(pages).sum()
    }

    /// How many of these bytes fit on the disk, if they are written at the end of a file.
    fn fits(&self, file: u64, at: u64, bytes: usize) -> Done<usize> {
        let (Some(most), Some(Node::File { now, .. })) = (self.most_pages, self.nodes.get(&file)) else {
            return Ok(bytes);
        };
        let page = |at: u64| at / PAGE as u64;
        let new = (page(at)..=page(at + bytes as u64 - 1)).filter(|page| !now.pages.contains_key(page));
        match new.skip(most.saturating_sub(self.used_pages())).map(|page| page * PAGE as u64).next() {
            None => Ok(bytes),
            Some(end) if end > at => Ok((end - at) as usize),
            Some(_) => Err(self.no_space()),
        }
    }

    fn working(&self) -> Done<()> {
        if self.stopped { Err(Errno::EIO) } else { Ok(()) }
    }

    /// Makes one change. If the disk stops during it, the change happens, but the caller gets an error.
    fn change<T>(&mut self, change: impl FnOnce(&mut Self) -> Done<T>) -> Done<T> {
        self.working()?;
        self.changes += 1;
        self.stopped = self.stops_at == Some(self.changes);
        let done = change(self)?;
        self.working().map(|()| done)
    }

    fn node(&self, number: u64) -> Done<&Node> {
        self.working()?;
        self.nodes.get(&number).ok_or(Errno::ENOENT)
    }

    /// The length of a file; `None` for a folder.
    pub(crate) fn len(&self, number: u64) -> Done<Option<u64>> {
        Ok(match self.node(number)? {
            Node::File { now, .. } => Some(now.len),
            Node::Folder { .. } => None,
        })
    }

    pub(crate) fn entries(&self, folder: u64) -> Done<&Entries> {
        match self.node(folder)? {
            Node::Folder { now, .. } => Ok(now),
            Node::File { .. } => Err(Errno::ENOTDIR),
        }
    }

    pub(crate) fn find(&self, folder: u64, name: &OsStr) -> Done<u64> {
        self.entries(folder)?.get(name).copied().ok_or(Errno::ENOENT)
    }

    pub(crate) fn read(&self, file: u64, at: u64, most: usize) -> Done<Vec<u8>> {
        match self.node(file)? {
            Node::File { now, .. } => Ok(now.read(at, most)),
            Node::Folder { .. } => Err(Errno::EISDIR),
        }
    }

    /// Writes as many bytes as fit.
    pub(crate) fn write(&mut self, file: u64, at: u64, bytes: &[u8]) -> Done<usize> {
        if self.writes_left == Some(0) {
            self.fill();
        }
        self.writes_left = self.writes_left.and_then(|left| left.checked_sub(1));
        let fits = self.fits(file, at, bytes.len())?;
        self.change_file(file, Change::Write(at, bytes[..fits].to_vec())).map(|()| fits)
    }

    pub(crate) fn set_len(&mut self, file: u64, len: u64) -> Done<()> {
        self.change_file(file, Change::Length(len))
    }

    fn change_file(&mut self, file: u64, change: Change) -> Done<()> {
        self.change(|disk| match disk.nodes.get_mut(&file) {
            Some(Node::File { now, unsynced, only_cached, .. }) => {
                // A write makes its whole page dirty again.
                if let Change::Write(at, bytes) = &change {
                    let pages = pieces(*at, bytes).map(|(at, _)| at / PAGE as u64);
                    for at in pages.filter(|page| only_cached.remove(page)).map(|page| page * PAGE as u64) {
                        unsynced.push(Change::Write(at, now.read(at, PAGE)));
                    }
                }
                now.apply(&change);
                unsynced.push(change);
                Ok(())
            }
            _ => Err(Errno::EISDIR),
        })
    }

    fn change_names(&mut self, folder: u64, names: Names) -> Done<()> {
        match self.nodes.get_mut(&folder) {
            Some(Node::Folder { now, unsynced, .. }) => {
                rename(now, &names);
                unsynced.push(names);
                Ok(())
            }
            _ => Err(Errno::ENOTDIR),
        }
    }

    pub(crate) fn create(&mut self, parent: u64, name: &OsStr, folder: bool) -> Done<u64> {
        if self.entries(parent)?.contains_key(name) {
            return Err(Errno::EEXIST);
        }
        self.change(|disk| {
            let number = disk.nodes.keys().next_back().map_or(ROOT, |last| last + 1);
            let node = if folder { Node::folder(Entries::new()) } else { Node::file(Content::default()) };
            disk.nodes.insert(number, node);
            disk.change_names(parent, vec![(name.to_owned(), Some(number))])?;
            Ok(number)
        })
    }

    pub(crate) fn remove(&mut self, parent: u64, name: &OsStr) -> Done<()> {
        let number = self.find(parent, name)?;
        if self.entries(number).is_ok_and(|entries| !entries.is_empty()) {
            return Err(Errno::ENOTEMPTY);
        }
        self.change(|disk| disk.change_names(parent, vec![(name.to_owned(), None)]))
    }

    /// Gives a file another name.
    pub(crate) fn link(&mut self, file: u64, parent: u64, name: &OsStr) -> Done<()> {
        self.change(|disk| disk.change_names(parent, vec![(name.to_owned(), Some(file))]))
    }

    /// Moves a name to another folder. That is atomic, and durable at once: before all changes that are not synced.
    pub(crate) fn relocate(&mut self, from: (u64, &OsStr), to: (u64, &OsStr)) -> Done<()> {
        let number = self.find(from.0, from.1)?;
        self.change(|disk| {
            for ((folder, name), target) in [(from, None), (to, Some(number))] {
                let Some(Node::Folder { now, durable, unsynced }) = disk.nodes.get_mut(&folder) else {
                    return Err(Errno::ENOTDIR);
                };
                unsynced.iter_mut().for_each(|names| names.retain(|(other, _)| other != name));
                let names = vec![(name.to_owned(), target)];
                rename(now, &names);
                rename(durable, &names);
            }
            Ok(())
        })
    }

    /// Renames within one folder.
    pub(crate) fn rename(&mut self, folder: u64, from: &OsStr, to: &OsStr) -> Done<()> {
        let number = self.find(folder, from)?;
        let names = vec![(from.to_owned(), None), (to.to_owned(), Some(number))];
        self.renames_left = self.renames_left.and_then(|left| left.checked_sub(1));
        if self.renames_left == Some(0) {
            self.stop_after(1);
        }
        self.change(|disk| disk.change_names(folder, names))
    }

    /// Gives two files of one folder each other's name.
    pub(crate) fn exchange(&mut self, folder: u64, one: &OsStr, other: &OsStr) -> Done<()> {
        let (first, second) = (self.find(folder, one)?, self.find(folder, other)?);
        let names = vec![(one.to_owned(), Some(second)), (other.to_owned(), Some(first))];
        self.change(|disk| disk.change_names(folder, names))
    }

    /// Makes the bytes of a file or the names of a folder durable.
    pub(crate) fn sync(&mut self, number: u64) -> Done<()> {
        self.change(|disk| {
            // If the disk has stopped, the sync did not complete, and luck decides what survives.
            disk.working()?;
            match disk.nodes.get_mut(&number).ok_or(Errno::ENOENT)? {
                Node::File { .. } if disk.refuses_syncs => return Err(Errno::ENOSPC),
                Node::File { durable, unsynced, .. } => {
                    unsynced.drain(..).for_each(|change| durable.apply(&change));
                }
                Node::Folder { durable, unsynced, .. } => {
                    unsynced.drain(..).for_each(|names| rename(durable, &names));
                }
            }
            Ok(())
        })
    }
}
