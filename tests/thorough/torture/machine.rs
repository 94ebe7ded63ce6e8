//! A machine: an address, a small disk and a clock of its own, and the node that runs there.

use super::schedule::{PLACES, Shape};
use crate::damage::sectors::Sectors;
use crate::damage::used;
use crate::rig::{Network, Node, Rig, Signal, not_tested};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rustix::fs::{FallocateFlags, fallocate, fstatvfs, statvfs};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Each disk is a file system in memory. It has room for the old data of a node that is removed in every round.
const DISK: &str = "size=384m,mode=700";
const RESERVE: u64 = 64 << 20;

/// Compiles the library that gives nodes wrong clocks, slow disks and bad sectors.
pub(super) fn library(rig: &Rig) -> Option<PathBuf> {
    let sources = [
        "tests/thorough/fake_clock.c",
        "tests/thorough/damage/sectors.c",
        "tests/thorough/torture/slow_disk.c",
    ];
    rig.library("bad sectors, slow disks and wrong clocks", &sources)
}

/// Why a node may end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Told {
    Restart,
    Leave,
}

pub(super) struct Machine<'r> {
    rig: &'r Rig,
    name: String,
    pub(super) address: String,
    pub(super) namespace: Option<String>,
    pub(super) has_zone: bool,
    /// Whether a node belongs here, even if none runs now.
    pub(super) is_used: bool,
    pub(super) told: Option<Told>,
    node: Option<Node<'r>>,
    /// How often it has started a node.
    starts: usize,
    /// The options of each start.
    options: Vec<String>,
    library: Option<PathBuf>,
    data: PathBuf,
    disk: Disk,
}

impl<'r> Machine<'r> {
    pub(super) fn new(
        rig: &'r Rig,
        network: Option<&Network>,
        library: Option<PathBuf>,
        shape: &Shape,
        place: usize,
    ) -> Self {
        let address = |place| network.map_or_else(|| rig.at(7000 + place as u16), |it| it.address(place));
        let name = format!("node-{place}");
        let disk = Disk::mount(rig.data(&name));
        let data = if shape.on_mount_points { disk.folder.clone() } else { disk.folder.join("data") };
        let mut options = vec![
            format!("--listen={}", address(place)),
            format!("--ring={}", rig.ring()),
            format!("--data-dir={}", data.display()),
            format!("--disk-reserve={RESERVE}"),
            "--on-term=stop".to_owned(),
            "--leave-timeout=1h".to_owned(),
        ];
        // The programs of a release may lack this option.
        options.extend(std::env::var_os("THRIFTY_PROGRAMS").is_none().then(|| "--tiny-pages".to_owned()));
        options.extend(network.map(|_| "--insecure".to_owned()));
        options.extend(shape.zones.map(|zones| format!("--zone=zone-{}", place % zones)));
        options.extend((0..PLACES).map(|place| format!("--peer={}", address(place))));
        let (address, namespace) = (address(place), network.map(|network| network.namespace(place)));
        let machine = Machine {
            rig,
            name,
            address,
            namespace,
            has_zone: shape.zones.is_some(),
            is_used: false,
            told: None,
            node: None,
            starts: 0,
            options,
            library,
            data,
            disk,
        };
        machine.set_clock(0);
        machine.set_sync_time(0);
        machine
    }

    /// Starts the node, unless it runs.
    pub(super) fn start(&mut self) {
        self.start_with(&[]);
    }

    /// The same with more options. Garbage is collected often, unless they say otherwise.
    pub(super) fn start_with(&mut self, more: &[&str]) {
        if self.node.is_some() {
            return;
        }
        let has = |option: &str| more.iter().any(|it| it.starts_with(option));
        // More than the ring ever has, so that a new node neither makes a ring nor replaces a member that is only killed.
        let expect = format!("--expect={}", PLACES + 1);
        let mut options: Vec<&str> =
            self.options.iter().map(String::as_str).chain(more.iter().copied()).collect();
        match has("--bootstrap") {
            true => options.retain(|option| !option.starts_with("--peer")),
            false => options.push(&expect),
        }
        options.extend((!has("--collect-every")).then_some("--collect-every=3s"));
        let files = [("FAKE_CLOCK", "clock"), ("SLOW_DISK", "sync"), ("BAD_SECTORS", "sectors")];
        let mut paths = files.map(|(variable, kind)| (variable, self.file(kind))).to_vec();
        paths.extend(self.library.clone().map(|library| ("LD_PRELOAD", library)));
        let variables: Vec<_> =
            paths.iter().map(|(variable, path)| (*variable, path.to_str().unwrap())).collect();
        self.node = Some(self.rig.spawn_as(
            &self.name,
            self.namespace.as_deref(),
            &variables,
            "storeserver",
            &options,
        ));
        self.starts += 1;
        self.is_used = true;
    }

    pub(super) fn runs(&self) -> bool {
        self.node.is_some()
    }

    /// How many of its nodes have ended.
    pub(super) fn ended_nodes(&self) -> usize {
        self.starts - usize::from(self.runs())
    }

    pub(super) fn signal(&self, signal: Signal) {
        self.node.iter().for_each(|node| node.signal(signal));
    }

    pub(super) fn kill(&mut self) {
        self.watch();
        self.rig.note(&format!("{} is killed", self.name));
        self.node = None;
    }

    /// Stops the node in good order, and waits for that.
    pub(super) fn stop(&mut self) {
        self.signal(Signal::TERM);
        self.node.take().unwrap().ends_well();
    }

    pub(super) fn tell(&mut self, told: Told) {
        self.signal(if told == Told::Leave { Signal::INT } else { Signal::TERM });
        self.told = Some(told);
    }

    /// Checks that the node has not ended unless it was told to, and does what follows its end.
    pub(super) fn watch(&mut self) {
        self.disk.keep_full();
        let Some((status, node)) = self.node.as_mut().and_then(|node| Some((node.try_end()?, node))) else {
            return;
        };
        let (name, said) = (&self.name, node.stderr());
        let last = said.lines().last().unwrap_or_default();
        let Some(told) = self.told.take() else { panic!("{name} has ended by itself ({status}): {last}") };
        assert!(status.success(), "{name} was told to {told:?}, and has failed ({status}): {last}");
        self.node = None;
        match told {
            Told::Restart => self.start(),
            Told::Leave => {
                self.is_used = false;
                self.wipe();
            }
        }
    }

    /// Deletes everything on the disk.
    pub(super) fn wipe(&self) {
        for path in entries(&self.disk.folder) {
            if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }.unwrap();
        }
    }

    /// From now on, another program takes all but so many bytes of the disk. With `None`, it gives them back.
    pub(super) fn leave_free(&mut self, bytes: Option<u64>) {
        let Disk { folder, is_mounted, filler } = &mut self.disk;
        *filler = bytes.filter(|_| *is_mounted).map(|bytes| (tempfile::tempfile_in(folder).unwrap(), bytes));
        self.disk.keep_full();
    }

    /// Whether another program has taken some of the reserve.
    pub(super) fn is_filled(&self) -> bool {
        self.disk.filler.is_some()
    }

    /// Whether the free space is near the reserve or below it, for whatever reason.
    pub(super) fn may_be_full(&self) -> bool {
        let space = statvfs(&self.disk.folder).unwrap();
        self.is_filled() || space.f_bavail * space.f_frsize < 2 * RESERVE
    }

    pub(super) fn set_clock(&self, ahead_s: i64) {
        self.set("clock", ahead_s);
    }

    pub(super) fn set_sync_time(&self, milliseconds: i64) {
        self.set("sync", milliseconds);
    }

    /// Stops the node, damages one of its files, and starts it again.
    pub(super) fn damage(&mut self, seed: u32) {
        let rng = &mut StdRng::seed_from_u64(seed.into());
        if rng.random() {
            self.kill()
        } else {
            self.stop()
        }
        let mut all = BTreeMap::new();
        kinds(&self.data, &mut all);
        // The engine has fewer kinds than the vault, but nearly all the bytes.
        let weight = |(kind, _): &(&PathBuf, &Vec<PathBuf>)| if kind.is_dir() { 6 } else { 1 };
        let (_, files) = *Vec::from_iter(&all).choose_weighted(rng, weight).unwrap();
        let sectors = self.library.as_ref().map(|_| Sectors { list: self.file("sectors") });
        self.rig.note(&damage(files.choose(rng).unwrap(), sectors, rng));
        self.start();
    }

    /// Changes a number that the node has mapped into its memory.
    fn set(&self, kind: &str, number: i64) {
        let file = File::options().write(true).create(true).truncate(false).open(self.file(kind)).unwrap();
        file.write_all_at(&number.to_ne_bytes(), 0).unwrap();
    }

    fn file(&self, kind: &str) -> PathBuf {
        self.rig.data(&format!("{}-{kind}", self.name))
    }
}

struct Disk {
    folder: PathBuf,
    /// Without the right to mount, it is a plain folder that never gets full.
    is_mounted: bool,
    /// A file without a name that fills the disk, and the bytes that it leaves free.
    filler: Option<(File, u64)>,
}

impl Disk {
    fn mount(folder: PathBuf) -> Self {
        fs::create_dir(&folder).unwrap();
        let mount = Command::new("mount").args(["-t", "tmpfs", "-o", DISK, "tmpfs"]).arg(&folder).output();
        let is_mounted = mount.is_ok_and(|output| output.status.success());
        if !is_mounted {
            not_tested("a full disk, because mounting is not allowed here (it needs root)");
        }
        Disk { folder, is_mounted, filler: None }
    }

    /// Also takes what the node has freed meanwhile.
    fn keep_full(&self) {
        /// A larger step would more often fail, because the node has written meanwhile.
        const STEP: u64 = 16 << 20;
        let Some((filler, wanted)) = &self.filler else { return };
        loop {
            let (space, end) = (fstatvfs(filler).unwrap(), filler.metadata().unwrap().len());
            let excess = (space.f_bavail * space.f_frsize).saturating_sub(*wanted);
            if excess == 0 || fallocate(filler, FallocateFlags::empty(), end, excess.min(STEP)).is_err() {
                return;
            }
        }
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        if self.is_mounted {
            let _nothing_more_to_do = Command::new("umount").arg("-l").arg(&self.folder).status();
        }
    }
}

fn entries(folder: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<_> = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    paths
}

/// The files below a folder, by the folder that they are in. The tree's own are two kinds, the vault's one each. The
/// data of removed nodes is left out, and so are the spares, which nobody reads.
fn kinds(folder: &Path, all: &mut BTreeMap<PathBuf, Vec<PathBuf>>) {
    for path in entries(folder).into_iter().filter(|path| !path.to_string_lossy().contains("removed-")) {
        if path.is_dir() {
            kinds(&path, all);
        } else if fs::metadata(&path).unwrap().len() > 0 && !path.ends_with("spare") {
            let is_one_of_many = folder.ends_with("tables") || folder.ends_with("journal");
            all.entry(if is_one_of_many { folder.to_owned() } else { path.clone() }).or_default().push(path);
        }
    }
}

/// Makes a sector unreadable, changes a bit, zeroes a megabyte, shortens the file or deletes it. Returns what it has
/// done.
fn damage(path: &Path, sectors: Option<Sectors>, rng: &mut StdRng) -> String {
    let mut bytes = fs::read(path).unwrap();
    let used = used(&bytes);
    let at = rng.random_range(0..used);
    if let Some(sectors) = sectors.filter(|_| rng.random_ratio(1, 3)) {
        sectors.spoil(path, at);
        return format!("{} has a bad sector at {at}", path.display());
    }
    let how = ["a bit", "zeros", "the end", "everything"].choose(rng).unwrap();
    match *how {
        // Another digit in the marker would be another data format, which the node has to refuse.
        "a bit" if path.ends_with("THRIFTY") => bytes[at] ^= 0x80,
        "a bit" => bytes[at] ^= 1 << rng.random_range(0..8),
        "zeros" => bytes[at..used.min(at + (1 << 20))].fill(0),
        "the end" => bytes.truncate(at),
        _ => return fs::remove_file(path).map(|()| format!("{} is deleted", path.display())).unwrap(),
    }
    fs::write(path, bytes).unwrap();
    format!("{} loses {how} at {at}", path.display())
}
