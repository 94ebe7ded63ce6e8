//! Nodes whose disk is really full: each test mounts a small file system.

use crate::rig::http::metrics;
use crate::rig::{Node, Rig, not_tested, until};
use rand::distr::{Alphanumeric, SampleString};
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use thrifty::ClientError;
use thrifty::client::Item;
use thrifty::storage::StorageError;
use thrifty::storage::disk::DiskEngine;
use thrifty::storage::engine::Engine;
use thrifty::storage::engine::conformance::{entry, slot};
use thrifty::wire::channel;
use thrifty::wire::store::PutRequest;
use thrifty::wire::store::store_service_client::StoreServiceClient;

/// Enough for a node and its reserve. With less free space than the reserve, it refuses new values.
const SIZE: &str = "size=640m";

/// Much larger than the default, so that little data fills the disk.
const RESERVE: [&str; 2] = ["--disk-reserve", "480MiB"];

/// The free space, in MiB, at which a node refuses values but still accepts deletes.
const LITTLE: u64 = 450;

/// A small file system. It is unmounted when this is dropped.
pub(crate) struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Mounts a file system; `None` if the test may not do that.
    pub(crate) fn mount(at: &Path) -> Option<Self> {
        fs::create_dir(at).unwrap();
        let mounted = Command::new("mount").args(["-t", "tmpfs", "-o", SIZE, "tmpfs"]).arg(at).status();
        if mounted.is_ok_and(|status| status.success()) {
            return Some(SmallDisk(at.to_owned()));
        }
        not_tested("a full disk, because mounting is not allowed here (it needs root)");
        None
    }

    /// Mounts a large ext4, of which this many MiB are free. Its image is a sparse file.
    fn ext4(at: &Path, free: u64) -> Option<Self> {
        let image = at.with_extension("image");
        fs::create_dir(at).unwrap();
        File::create(&image).unwrap().set_len(8 << 30).unwrap();
        let succeeds = |command: &mut Command| command.status().is_ok_and(|status| status.success());
        if !succeeds(Command::new("mkfs.ext4").args(["-q", "-m0", "-Tlargefile", "-Jsize=16"]).arg(&image))
            || !succeeds(Command::new("mount").arg("-oloop").arg(&image).arg(at))
        {
            not_tested("a full ext4, because it can't be made or mounted here (it needs root)");
            return None;
        }
        let disk = SmallDisk(at.to_owned());
        let others = format!("{}M", disk.free_mebibytes() - free);
        assert!(succeeds(Command::new("fallocate").args(["-l", &others]).arg(disk.filler())));
        Some(disk)
    }

    /// Fills the disk until this many MiB are free.
    pub(crate) fn fill_up_to(&self, remain: u64) {
        let mut filler = File::options().create(true).append(true).open(self.filler()).unwrap();
        let mebibyte = vec![0; 1 << 20];
        while self.free_mebibytes() > remain {
            filler.write_all(&mebibyte).unwrap();
        }
    }

    /// Fills the disk completely.
    pub(crate) fn fill(&self) {
        let mut filler = File::options().create(true).append(true).open(self.filler()).unwrap();
        while filler.write_all(&[0; 4096]).is_ok() {}
    }

    /// Creates empty files until the disk takes no more.
    pub(crate) fn use_all_inodes(&self) {
        let limited = Command::new("mount").args(["-o", "remount,nr_inodes=500"]).arg(&self.0).status();
        assert!(limited.unwrap().success());
        fs::create_dir(self.filler()).unwrap();
        assert!((0..500).any(|name: u32| File::create(self.filler().join(name.to_string())).is_err()));
    }

    fn free_mebibytes(&self) -> u64 {
        let said = Command::new("df").args(["--output=avail", "-m"]).arg(&self.0).output().unwrap().stdout;
        String::from_utf8(said).unwrap().lines().last().unwrap().trim().parse().unwrap()
    }

    fn filler(&self) -> PathBuf {
        self.0.join("filler")
    }

    pub(crate) fn make_room(&self) {
        fs::remove_file(self.filler()).or_else(|_| fs::remove_dir_all(self.filler())).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // The lazy option is needed because a process that is about to end may still have files open there.
        let _nothing_more_to_do = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

/// Waits until the keys and values of a node have this size. The keys of its tombstones count, too.
#[track_caller]
fn until_collected(node: &Node<'_>, live_bytes: usize) {
    until("the tombstones are collected", || {
        let bytes = metrics(node)["thrifty_data_bytes"];
        if bytes == live_bytes as f64 { Ok(()) } else { Err(bytes) }
    });
}

#[test]
#[ignore = "gate"]
fn node_on_a_full_disk_refuses_values_and_accepts_deletes() {
    let rig = Rig::new();
    let Some(disk) = SmallDisk::mount(&rig.data("disk")) else { return };
    let mut node = rig.node("disk/1", &rig.any_port(), &[&["--bootstrap"], &RESERVE[..]].concat());
    let address = node.address();
    rig.settled(std::slice::from_ref(&node));
    let put = |key, value| rig.tool("storeput", &["--peer", &address, key, value]);
    let get = |key| rig.tool("storeget", &["--peer", &address, key]);
    ["a", "b"].iter().for_each(|key| _ = put(key, "apple").silent());

    disk.fill_up_to(LITTLE);
    node.says("is nearly full: new values are refused until there is room");
    put("a", "almond").fails(3, &["disks are full", disk.0.join("1").to_str().unwrap(), "nothing was done"]);
    let refused = rig.wait(async {
        let mut client = StoreServiceClient::new(channel::lazy(&address.parse().unwrap(), None));
        client.put(PutRequest { key: "c".into(), value: "cherry".into(), ..PutRequest::default() }).await
    });
    assert_eq!(refused.unwrap_err().code(), tonic::Code::ResourceExhausted);
    assert_eq!(get("a").silent(), "apple");
    let if_absent = |key| rig.tool("storeput", &["--peer", &address, "--if-absent", key, "almond"]);
    if_absent("c").fails(3, &["disks are full", "nothing was done"]);
    if_absent("a").fails(4, &["nothing was done"]);
    rig.tool("storectl", &["--peer", &address, "incr", "visitors"]).fails(3, &["disks are full"]);
    // Neither left the key locked.
    get("c").fails(1, &["no value"]);
    assert_eq!(get("a").silent(), "apple");
    let version = rig.tool("storectl", &["--peer", &address, "get", "--json", "b"]).json();
    let version = version["version"].as_str().unwrap();
    rig.tool("storectl", &["--peer", &address, "del", "--if-version", version, "b"]).ok();
    get("b").fails(1, &["no value"]);
    let status = rig.tool("storectl", &["--peer", &address, "status"]).ok();
    assert!(status.contains("up, full") && status.contains("1 node has no room for new values"), "{status}");

    // A node on a completely full disk keeps running, and can still save its votes and layouts. Here it takes in
    // another node.
    disk.fill();
    node.says("deletes are refused, too");
    rig.tool("storectl", &["--peer", &address, "del", "a"]).fails(3, &["disks are full"]);
    let other = rig.join("2", &address);
    let nodes = [node, other];
    rig.settled(&nodes);
    let [node, mut other] = nodes;
    other.interrupt();
    other.ends_well();
    // It can also restart, and serve reads.
    let node = node.start_again();
    rig.settled(std::slice::from_ref(&node));
    assert_eq!(get("a").silent(), "apple");

    disk.make_room();
    until("values are accepted again", || (put("a", "almond").code == Some(0)).then_some(()));
    drop(node);
}

#[test]
#[ignore = "gate"]
fn node_on_a_disk_without_a_free_block_collects_and_deletes_until_it_has_room() {
    let rig = Rig::new();
    let Some(disk) = SmallDisk::mount(&rig.data("disk")) else { return };
    let options = ["--bootstrap", "--collect-every", "1s", "--disk-reserve", "64MiB"];
    let node = rig.node("disk/1", &rig.any_port(), &options);
    rig.settled(std::slice::from_ref(&node));
    let address = node.address();
    let client = rig.client(std::slice::from_ref(&address));
    let value = || Alphanumeric.sample_string(&mut rand::rng(), 1000).repeat(1000);
    (0..100).for_each(|key| _ = rig.wait(client.put(key.to_string(), value())).unwrap());
    rig.wait(client.put("setting", "v")).unwrap();
    disk.fill();
    // Its start frees the space that the journal had allocated ahead.
    let mut node = node.start_again();
    rig.settled(std::slice::from_ref(&node));
    disk.fill();
    node.says("deletes are refused, too");
    (0..100).for_each(|key| _ = rig.wait(client.delete(key.to_string())).unwrap());
    until_collected(&node, "setting".len() + "v".len());
    until("values are accepted again", || rig.wait(client.put("new", "v")).ok());
    assert_eq!(rig.tool("storeget", &["--peer", &address, "setting"]).silent(), "v");
    assert!(!node.stderr().contains("too full for this node to run"), "{}", node.stderr());
}

#[test]
#[ignore = "gate"]
fn member_on_a_disk_without_inodes_restarts_and_serves_reads() {
    let rig = Rig::new();
    let Some(disk) = SmallDisk::mount(&rig.data("disk")) else { return };
    let mut node = rig.node("disk/1", &rig.any_port(), &["--bootstrap"]);
    rig.settled(std::slice::from_ref(&node));
    let address = node.address();
    let put = |key| rig.tool("storeput", &["--peer", &address, key, "apple"]);
    put("a").silent();
    disk.use_all_inodes();
    node.says("is nearly full");
    node.kill();
    let mut node = node.start_again();
    rig.settled(std::slice::from_ref(&node));
    assert_eq!(rig.tool("storeget", &["--peer", &address, "a"]).silent(), "apple");
    put("b").fails(3, &["disks are full"]);
    disk.make_room();
    node.says("there is room again");
    put("b").silent();
}

#[test]
#[ignore = "gate"]
fn member_whose_spares_are_used_up_waits_for_space_and_goes_on() {
    let rig = Rig::new();
    let Some(disk) = SmallDisk::mount(&rig.data("disk")) else { return };
    let mut node = rig.node("disk/1", &rig.any_port(), &["--bootstrap"]);
    rig.settled(std::slice::from_ref(&node));
    let address = node.address();
    rig.tool("storeput", &["--peer", &address, "a", "apple"]).silent();
    node.kill();
    // Nothing may be left that the next start can free.
    fs::remove_file(disk.0.join("1/vault/spare")).unwrap();
    fs::write(disk.0.join("1/lock"), "").unwrap();
    drop(DiskEngine::reopen(disk.0.join("1/engine")).unwrap());
    disk.fill();
    let mut node = node.start_again();
    node.says("the disk is too full for this node to run");
    disk.make_room();
    rig.settled(std::slice::from_ref(&node));
    assert_eq!(rig.tool("storeget", &["--peer", &address, "a"]).silent(), "apple");
}

#[test]
#[ignore = "gate"]
fn flush_waits_for_room_and_a_table_that_does_not_fit_is_deleted() {
    let rig = Rig::new();
    let Some(disk) = SmallDisk::mount(&rig.data("disk")) else { return };
    let engine = DiskEngine::open(disk.0.join("engine")).unwrap();
    // These records fill no memtable, and need more than the journal frees when it begins a new file.
    let value = || Alphanumeric.sample_string(&mut rand::rng(), 900);
    let entries = Vec::from_iter((0..2000).map(|key| entry(1, key.to_string(), 1, Some(&value()))));
    engine.merge(&entries).unwrap();
    engine.sync().unwrap();
    disk.fill();
    // This seals the memtable, by a figure of the free space that is out of date.
    engine.delete_unneeded_files(u64::MAX).unwrap();
    assert!(engine.unflushed_bytes() > 0);
    disk.make_room();
    until("the flush has ended", || {
        engine.check().unwrap();
        (engine.unflushed_bytes() == 0).then_some(())
    });
    // The new table fits only in part.
    let tables = || fs::read_dir(disk.0.join("engine/tree/tables")).unwrap().count();
    disk.fill_up_to(1);
    std::assert_matches!(engine.reclaim(u64::MAX), Err(StorageError::NoSpace { .. }));
    until("its file is deleted", || (tables() == 1).then_some(()));
    drop(engine);
    let engine = DiskEngine::reopen(disk.0.join("engine")).unwrap();
    assert_eq!(engine.stats(slot(1)).records, 2000);
}

#[test]
#[ignore = "gate"]
fn smallest_reserve_is_enough_on_a_large_ext4() {
    let rig = Rig::new();
    let Some(disk) = SmallDisk::ext4(&rig.data("disk"), 130) else { return };
    let node = rig.node("disk/1", &rig.any_port(), &["--bootstrap", "--disk-reserve", "64MiB"]);
    rig.settled(std::slice::from_ref(&node));
    let client = rig.client(&[node.address()]);
    // These values go into the tables, and can't be compressed.
    let put = |key: u32| {
        Item::Put(key.to_string().into(), rand::random::<[u8; 900]>().to_vec().into(), Default::default())
    };
    let batches =
        (0..).map(|batch| rig.wait(client.batch((0..500).map(|key| put(500 * batch + key)).collect())));
    let refused = batches.flatten().find_map(Result::err).unwrap();
    std::assert_matches!(refused, ClientError::Exhausted(_), "{refused}");
    drop(client);
    let node = node.start_again();
    rig.settled(std::slice::from_ref(&node));
    rig.tool("storectl", &["--peer", &node.address(), "del", "1"]).ok();
    assert!(disk.free_mebibytes() >= 32);
}

#[test]
#[ignore = "gate"]
fn set_with_a_full_majority_refuses_values_and_serves_reads() {
    let rig = Rig::new();
    let disks: Option<Vec<_>> =
        ["disk-1", "disk-2"].map(|name| SmallDisk::mount(&rig.data(name))).into_iter().collect();
    let Some(disks) = disks else { return };
    let start = |name, arguments: &[&str]| rig.node(name, &rig.any_port(), &[arguments, &RESERVE].concat());
    let mut nodes = vec![start("disk-1/1", &["--bootstrap"])];
    let peer = nodes[0].address();
    nodes.extend(["disk-2/2", "3"].map(|name| start(name, &["--peer", &peer])));
    rig.settled(&nodes);
    let keys: Vec<String> = (0..12).map(|at| format!("key {at}")).collect();
    let put = |key, value| rig.tool("storeput", &["--peer", &peer, "--strict", key, value]);
    keys.iter().for_each(|key| _ = put(key, "old").silent());
    for (disk, node) in disks.iter().zip(&mut nodes) {
        disk.fill_up_to(LITTLE);
        node.says("new values are refused until there is room");
    }
    let get = |key: &String| rig.tool("storeget", &["--peer", &peer, "--strict", key]).silent();
    // The leader refuses a value as soon as it knows, so that no owner has it.
    until("the node with room leads, and knows it", || {
        let leads = metrics(&nodes[2])["thrifty_sets_led"] == 1.0;
        let is_refused = put("other", "new").stderr.contains("disks are full");
        (leads && is_refused).then_some(())
    });
    keys.iter().for_each(|key| put(key, "new").fails(3, &["disks are full", "nothing was done"]));
    assert!(keys.iter().map(get).all(|value| value == "old"));
}

#[test]
#[ignore = "gate"]
fn node_whose_join_was_aborted_brings_no_deleted_key_back() {
    let rig = Rig::new();
    let Some(disk) = SmallDisk::mount(&rig.data("disk")) else { return };
    let first = rig.node("1", &rig.any_port(), &["--bootstrap", "--collect-every", "1s"]);
    let peer = first.address();
    rig.settled(std::slice::from_ref(&first));
    let client = rig.client(std::slice::from_ref(&peer));
    (0..200).for_each(|key| _ = rig.wait(client.put(key.to_string(), vec![b'v'; 400_000])).unwrap());
    // That is room for a third of them. Another third may be on its way to the disk when the joiner notices.
    disk.fill_up_to(505);
    let mut joiner = rig.node("disk/2", &rig.any_port(), &[&["--peer", &peer], &RESERVE[..]].concat());
    joiner.says("is nearly full");
    joiner.kill();
    until("the join is aborted", || rig.layout(&peer).filter(|layout| layout.members.len() == 1));
    // The first segments have arrived for certain. Every second key is deleted.
    (0..200).step_by(2).for_each(|key| _ = rig.wait(client.delete(key.to_string())).unwrap());
    until_collected(&first, (1..200).step_by(2).map(|key| key.to_string().len() + 400_000).sum());

    disk.make_room();
    let mut joiner = joiner.start_again();
    joiner.says("joined ring");
    let own = rig.tool("storectl", &["--peer", &joiner.address(), "ls", "--local"]).ok();
    assert_eq!(own.lines().count(), 100);
    rig.identical(&peer);
}

#[test]
#[ignore = "gate"]
fn node_reports_a_full_disk_when_it_cannot_create_its_directory() {
    let rig = Rig::new();
    let Some(disk) = SmallDisk::mount(&rig.data("disk")) else { return };
    disk.fill();
    let mut node = rig.node("disk/1", &rig.any_port(), &["--bootstrap"]);
    assert_eq!(node.end(), Some(3));
    let stderr = node.stderr();
    assert!(stderr.contains("No space left") && stderr.lines().count() <= 2, "{stderr}");
}

#[test]
#[ignore = "gate"]
fn backup_that_does_not_fit_keeps_the_last_one_and_frees_the_disk() {
    let rig = Rig::new();
    let Some(disk) = SmallDisk::mount(&rig.data("disk")) else { return };
    let nodes = rig.ring_of(1);
    let client = rig.client(&[nodes[0].address()]);
    let backup = || rig.tool("storectl", &["--peer", &nodes[0].address(), "backup", "disk/b"]);
    rig.wait(client.put("a", "apple")).unwrap();
    backup().ok();
    (0..20).for_each(|key| _ = rig.wait(client.put(key.to_string(), vec![b'v'; 500_000])).unwrap());
    disk.fill_up_to(5);
    let failed = backup();
    assert!(failed.code == Some(3) && failed.stderr.contains("needs room for both"), "{failed:?}");
    assert!(disk.free_mebibytes() >= 4);
    assert!(rig.tool("storectl", &["restore", "--check", "disk/b"]).ok().contains("has 1 key"));
}

#[test]
fn memory_node_refuses_values_beyond_its_limit() {
    let rig = Rig::new();
    let node = rig.node("1", &rig.any_port(), &["--bootstrap", "--memory", "--max-memory", "4MiB"]);
    let address = node.address();
    let put = |key: &str, value: &str| rig.tool("storeput", &["--peer", &address, key, value]);
    rig.settled(std::slice::from_ref(&node));
    let client = rig.client(std::slice::from_ref(&address));
    let refused = rig.wait(async {
        for key in 0..1000 {
            if let Err(refused) = client.put(format!("key {key}"), vec![b'v'; 10_000]).await {
                return Some((key, refused.to_string()));
            }
        }
        None
    });
    let (stored, why) = refused.unwrap();
    assert!((400..420).contains(&stored) && why.contains("memory is full"), "{stored} {why}");
    put("small", "value").fails(3, &["memory is full"]);
    assert!(rig.tool("storectl", &["--peer", &address, "status"]).ok().contains("up, full"));
    for key in 0..8 {
        rig.tool("storectl", &["--peer", &address, "del", &format!("key {key}")]).ok();
    }
    put("small", "value").silent();
}

#[test]
#[ignore = "gate"]
fn full_ring_does_not_report_a_free_lock_as_held() {
    let rig = Rig::new();
    let nodes = rig.ring_in_memory(&["--max-memory", "4MiB"]);
    let client = rig.client(&[nodes[0].address()]);
    let mut puts = (0..100).map(|key| rig.wait(client.put(format!("key {key}"), vec![b'v'; 100_000])));
    assert!(puts.any(|put| matches!(put, Err(ClientError::Exhausted(_)))));
    until("all nodes are full", || {
        rig.status(&nodes[0].address())?.nodes.iter().all(|node| node.full).then_some(())
    });
    let ran =
        rig.tool("storectl", &["--peer", &nodes[0].address(), "lock", "--no-wait", "job", "--", "true"]);
    assert!(matches!(ran.code, Some(3 | 5)) && ran.stderr.contains("memory is full"), "{ran:?}");
}
