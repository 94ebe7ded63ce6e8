//! What the ring knows and does about nodes that lack room.

use crate::full_disk::SmallDisk;
use crate::rig::http::metrics;
use crate::rig::{Node, Rig, until};
use std::sync::mpsc::{self, TryRecvError};

/// Waits until the doctor finds a problem with these words, and returns all that it says.
#[track_caller]
fn doctor_says(rig: &Rig, peer: &str, words: &str) -> String {
    until(format!("the doctor says {words:?}"), || {
        let said = String::from_utf8(rig.tool("storectl", &["--peer", peer, "doctor"]).stdout).unwrap();
        if said.lines().any(|line| line.starts_with("PROBLEM") && line.contains(words)) {
            Ok(said)
        } else {
            Err(said)
        }
    })
}

#[test]
#[ignore = "gate"]
fn full_node_counts_in_no_quorum() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    let peer = nodes[0].address();
    let tool = |arguments: &[&str]| rig.tool("storectl", &[&["--peer", &peer], arguments].concat());
    nodes[2].stop();
    nodes[2] = rig.node("3", &nodes[2].address(), &["--disk-reserve", "1024GiB"]);
    rig.settled(&nodes);
    let status = tool(&["status"]).ok();
    assert!(status.contains("may lose 0; 1 node has no room"), "{status}");
    assert!(status.contains("64 of 64 segments have fewer than 3 good copies: free some space"), "{status}");
    until("the metrics of another node know it", || {
        let seen = metrics(&nodes[0]);
        let seen = ["nodes_may_fail", "segments_without_all_owners", "members_unknown"]
            .map(|it| seen[&format!("thrifty_{it}")]);
        (seen == [0.0, 64.0, 0.0]).then_some(())
    });

    let stopped = tool(&["shutdown", &nodes[1].address()]);
    assert!(stopped.stderr.contains("64 of 64 segments have no quorum"), "{stopped:?}");
    nodes[1].ends_well();
    assert_eq!(tool(&["status"]).code, Some(3));
    until("a write that needs a lock names the full disk", || {
        let said = tool(&["--timeout", "1", "incr", "visits"]).stderr;
        if said.contains("disks are full") && said.contains("nothing was done") { Ok(()) } else { Err(said) }
    });
}

#[test]
#[ignore = "gate"]
fn more_replicas_that_have_filled_a_node_wait_until_they_fit() {
    let rig = Rig::new();
    let nodes = rig.ring_in_memory(&["--replicas", "1", "--max-memory", "8MiB"]);
    let peer = nodes[0].address();
    let replicas =
        |more: &[&str]| rig.tool("storectl", &[&["--peer", &peer, "replicas", "3"], more].concat());
    let client = rig.client(std::slice::from_ref(&peer));
    // All keys would fit into the memory of a node with its reserve, but not without it.
    (0..850).for_each(|key| _ = rig.wait(client.put(key.to_string(), vec![b'v'; 10_000])).unwrap());
    replicas(&[]).fails(4, &["nothing was done", "has room for"]);

    (850..1200).for_each(|key| _ = rig.wait(client.put(key.to_string(), vec![b'v'; 10_000])).unwrap());
    replicas(&["--force", "--no-wait"]).ok();
    doctor_says(&rig, &peer, "a change of the ring has filled it, and is not tried again until");

    (200..1200).for_each(|key| _ = rig.wait(client.delete(key.to_string())).unwrap());
    assert!(replicas(&[]).ok().contains("3 nodes, 3 replicas, may lose 1"));
    rig.headline_ends_with(&peer, "3 nodes, 3 replicas, may lose 1");
}

#[test]
#[ignore = "gate"]
fn removed_node_returns_on_a_mount_point_when_the_folder_that_it_names_is_deleted() {
    let rig = Rig::new();
    let Some(disk) = SmallDisk::mount(&rig.data("disk")) else { return };
    let mut nodes = rig.ring_of(2);
    let peer = nodes[0].address();
    nodes.push(rig.node("disk", &rig.any_port(), &["--peer", &peer, "--disk-reserve", "480MiB"]));
    rig.settled(&nodes);
    let client = rig.client(std::slice::from_ref(&peer));
    (0..200).for_each(|key| _ = rig.wait(client.put(key.to_string(), vec![b'v'; 400_000])).unwrap());
    rig.identical(&peer);
    let mut away = nodes.pop().unwrap();
    away.kill();
    rig.sees_down(&peer, &away.address());
    rig.tool("storectl", &["--peer", &peer, "remove", &away.address()]).ok();
    rig.settled(&nodes);

    disk.fill_up_to(520);
    let mut back = away.start_again();
    let old = rig.data("disk/data.removed-1");
    let advice =
        format!("{} has the data of a former node, and takes space on that disk. It is safe", old.display());
    back.says(&advice);
    assert!(doctor_says(&rig, &peer, &advice).contains("can't join"));
    std::fs::remove_dir_all(old).unwrap();
    back.says("joined ring");
    assert_eq!(back.stderr().matches("gave up the change").count(), 1, "{}", back.stderr());
}

/// A ring of two nodes, and a third in `disk/3` that was removed while it was down.
fn ring_and_removed_node(rig: &Rig) -> (Vec<Node<'_>>, Node<'_>) {
    let mut nodes = rig.ring_of(2);
    let peer = nodes[0].address();
    nodes.push(rig.node("disk/3", &rig.any_port(), &["--peer", &peer]));
    rig.settled(&nodes);
    let mut away = nodes.pop().unwrap();
    away.kill();
    rig.sees_down(&peer, &away.address());
    rig.tool("storectl", &["--peer", &peer, "remove", &away.address()]).ok();
    rig.settled(&nodes);
    (nodes, away)
}

#[test]
#[ignore = "gate"]
fn removed_node_waits_if_it_has_no_room_to_set_its_data_aside() {
    let rig = Rig::new();
    let Some(disk) = SmallDisk::mount(&rig.data("disk")) else { return };
    let (mut nodes, away) = ring_and_removed_node(&rig);
    disk.use_all_inodes();
    let mut back = away.start_again();
    back.says("starting over as a new one");
    back.says("the disk is too full for this node to run");
    // This start finds the removal in the directory.
    back.kill();
    let mut back = back.start_again();
    back.says("the disk is too full for this node to run");
    disk.make_room();
    back.says("joined ring");
    nodes.push(back);
    rig.settled(&nodes);
}

#[test]
#[ignore = "gate"]
fn removed_node_waits_while_another_program_takes_each_free_block() {
    let rig = Rig::new();
    let Some(disk) = SmallDisk::mount(&rig.data("disk")) else { return };
    let (mut nodes, away) = ring_and_removed_node(&rig);

    // Another program takes each block that comes free. So the node gets stuck at any of its steps.
    disk.fill();
    let back = std::thread::scope(|scope| {
        let (_until_dropped, goes_on) = mpsc::channel::<()>();
        let disk = &disk;
        scope.spawn(move || {
            while goes_on.try_recv() == Err(TryRecvError::Empty) {
                disk.fill();
                std::thread::yield_now();
            }
        });
        let mut back = away.start_again();
        back.says("starting over as a new one");
        until("the successor waits for space", || {
            back.still_runs();
            let stderr = back.stderr();
            let successor = stderr.split_once("starting over")?.1;
            ["too full for this node to run", "has the data of a former node"]
                .into_iter()
                .find(|it| successor.contains(it))
        });
        back
    });
    disk.make_room();
    nodes.push(back);
    rig.settled(&nodes);
}
