//! Sectors that can't be read: for a moment, for good, or only once the kernel's cache has forgotten them.

use super::*;
use std::io::Write;
use std::os::unix::fs::MetadataExt;

/// The bad sectors of a file system, see `sectors.c`.
pub(crate) struct Sectors {
    pub(crate) list: PathBuf,
}

impl Sectors {
    /// Applies to the servers that start from now on. Prints a note and returns `None` where that is not possible.
    fn new(rig: &Rig) -> Option<Self> {
        let library = rig.library("bad sectors", &["tests/thorough/damage/sectors.c"])?;
        let list = rig.folder().join("sectors");
        rig.give_servers([("LD_PRELOAD", library), ("BAD_SECTORS", list.clone())]);
        Some(Sectors { list })
    }

    /// Makes all reads fail at this byte of a file.
    pub(crate) fn spoil(&self, path: &Path, at: usize) {
        self.add(path, at, false);
    }

    fn add(&self, path: &Path, at: usize, is_cached: bool) {
        let inode = fs::metadata(path).unwrap().ino();
        // No new file may get this number.
        let _or_kept_already = fs::hard_link(path, self.list.with_extension(inode.to_string()));
        let mut list = fs::File::options().append(true).create(true).open(&self.list).unwrap();
        list.write_all([inode, at as u64, is_cached.into()].map(u64::to_ne_bytes).as_flattened()).unwrap();
    }

    /// Empties the kernel's cache.
    fn reboot(&self) {
        let mut list = fs::read(&self.list).unwrap();
        list.chunks_mut(24).for_each(|entry| entry[16..].fill(0));
        fs::write(&self.list, list).unwrap();
    }

    /// Makes all sectors readable again.
    fn recover(&self) {
        fs::remove_file(&self.list).unwrap();
    }
}

/// A value that fills some sectors of the journal.
fn large(text: &str) -> String {
    text.repeat(10_000 / text.len())
}

#[test]
fn read_error_that_passes_costs_no_value_whatever_was_refused_meanwhile() {
    let rig = Rig::new();
    let Some(sectors) = Sectors::new(&rig) else { return };
    let mut nodes = rig.ring_of(1);
    let mut redis = crate::rig::redis::connect(&nodes[0]);
    let commands: [&[&str]; 4] =
        [&["GET", "a"], &["EXPIRE", "b", "999"], &["APPEND", "c", "x"], &["COPY", "d", "other"]];
    for words in commands {
        super::set_on_disk(&mut redis, words[1], &large(words[0]));
        let (path, at) = find_text(&rig, "1", "journal", &large(words[0]));
        sectors.spoil(&path, at + 5000);
        let refused = redis::cmd(words[0]).arg(&words[1..]).exec(&mut redis).unwrap_err();
        assert_eq!(refused.code(), Some("LOST"), "{words:?}");
    }
    sectors.recover();
    rig.tool("storectl", &["--peer", &nodes[0].address(), "scrub"]).ok();
    let nodes = [nodes.remove(0).start_again()];
    rig.settled(&nodes);
    let mut redis = crate::rig::redis::connect(&nodes[0]);
    commands.iter().for_each(|words| assert_eq!(redis.get(words[1]), Ok(large(words[0]))));
}

#[test]
fn scrub_finds_what_the_cache_hides_in_each_kind_of_file() {
    let (rig, mut expected) = (Rig::new(), Expected::default());
    let Some(sectors) = Sectors::new(&rig) else { return };
    let mut nodes = rig.ring_of(1);
    let (peer, client) = (nodes[0].address(), rig.client(&addresses(&nodes)));
    expected.write(&rig, &client, &mut StdRng::seed_from_u64(1));
    let (table, in_table) = in_table(&rig, &peer, "1", expected.value("k1"));
    let (journal, at) = find_text(&rig, "1", "journal", expected.value("k0"));
    sectors.add(&journal, at, true);
    sectors.add(&journal, used(&fs::read(&journal).unwrap()), true);
    for file in ["vault/vote.blob", "vault/identity.blob", "engine/synced", "engine/tree/current"] {
        sectors.add(&rig.data("1").join(file), 0, true);
    }
    let scrubbed = rig.tool("storectl", &["--peer", &peer, "scrub"]).ok();
    assert!(scrubbed.contains("mended"), "{scrubbed}");
    sectors.add(&table, in_table, true);
    rig.tool("storectl", &["--peer", &peer, "scrub"]);
    nodes[0].says("has lost no record");
    nodes[0].kill();
    sectors.reboot();
    let nodes = [nodes.remove(0).start_again()];
    expected.check(&rig, &client);
    let scrubbed = rig.tool("storectl", &["--peer", &nodes[0].address(), "scrub"]).ok();
    assert!(scrubbed.contains("no damage"), "{scrubbed}");
}

#[test]
fn node_with_bad_sectors_starts_and_heals() {
    let (rig, mut expected) = (Rig::new(), Expected::default());
    let Some(sectors) = Sectors::new(&rig) else { return };
    let mut nodes = rig.ring_of(3);
    let (peer, client) = (nodes[0].address(), rig.client(&addresses(&nodes)));
    expected.write(&rig, &client, &mut StdRng::seed_from_u64(1));
    rig.identical(&peer);
    let (table, _) = in_table(&rig, &peer, "3", expected.value("k1"));
    nodes[2].kill();
    sectors.spoil(&table, fs::metadata(&table).unwrap().len() as usize - 1);
    sectors.spoil(&rig.data("3").join("engine/synced"), 0);
    for says in ["replace this node's disk soon", "a new node takes this one's place"] {
        let mut node = nodes.remove(2).start_again();
        node.says(says);
        nodes.push(node);
        whole(&rig, &nodes);
        nodes[2].kill();
        sectors.spoil(&rig.data("3").join("vault/vote.blob"), 0);
    }
    expected.check(&rig, &client);
}

#[test]
fn salvage_keeps_the_frames_around_a_bad_sector() {
    let rig = Rig::new();
    let Some(sectors) = Sectors::new(&rig) else { return };
    let mut node = rig.ring_of(1).remove(0);
    let address = node.address();
    for key in ["apple", "banana", "cherry"] {
        rig.tool("storeput", &["--peer", &address, key, &large(key)]).ok();
    }
    node.stop();
    let (path, at) = find_text(&rig, "1", "journal", &large("banana"));
    sectors.spoil(&path, at + 5000);
    let mut node = node.start_again();
    node.says("start with --salvage");
    assert_eq!(node.end(), Some(4));
    rig.node("1", &address, &["--salvage"]).says("salvaged 2 keys; lost: the last write of 1 key (banana;");
}

#[test]
fn only_owner_hands_a_value_on_after_its_read_error_has_passed() {
    let rig = Rig::new();
    let Some(sectors) = Sectors::new(&rig) else { return };
    let mut first = rig.node("1", &rig.any_port(), &["--bootstrap", "--replicas", "1"]);
    first.says("started ring");
    let (client, value) = (rig.client(&[first.address()]), |key| large(&format!("value of {key} ")));
    for key in 0..20 {
        rig.wait(client.put(key.to_string(), value(key))).unwrap();
        let (path, at) = find_text(&rig, "1", "journal", &value(key));
        sectors.spoil(&path, at + 5000);
    }
    let second = rig.join("2", &first.address());
    first.says("no other owner has sent a good copy");
    (0..10).for_each(|key| assert!(rig.wait(client.get(key.to_string())).unwrap_err().is_value_lost()));
    sectors.recover();
    let nodes = [first, second];
    rig.settled(&nodes);
    (0..20).for_each(|key| {
        assert_eq!(rig.wait(client.get(key.to_string())).unwrap().unwrap().value, value(key))
    });
}
