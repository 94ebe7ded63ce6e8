//! Removed members, and what happens when they return.

use crate::rig::load::Load;
use crate::rig::{Node, Rig, Signal, addresses, until};
use std::fs;
use std::path::PathBuf;
use thrifty::core::ring::layout::Phase;

/// The folders that keep the data of removed nodes.
fn kept(rig: &Rig) -> Vec<String> {
    let names = fs::read_dir(rig.folder()).unwrap().map(|entry| entry.unwrap().file_name());
    names.map(|name| name.into_string().unwrap()).filter(|name| name.contains(".removed-")).collect()
}

fn id_of(rig: &Rig, node: &Node<'_>) -> String {
    let status = rig.status(&node.address()).unwrap();
    let address = node.address();
    let entry = status.nodes.iter().find(|entry| entry.address == address).unwrap();
    entry.id.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn removed_node_rejoins_as_a_new_node_and_its_old_data_is_kept() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(4);
    let load = Load::start(&rig, &addresses(&nodes));
    load.goes_on(50);
    let mut gone = nodes.pop().unwrap();
    let (id, peer) = (id_of(&rig, &gone), nodes[0].address());
    gone.kill();
    rig.sees_down(&peer, &gone.address());
    rig.tool("storectl", &["--peer", &peer, "remove", &id]).ok();
    rig.settled(&nodes);
    let mut back = gone.start_again();
    back.says("removed from the ring");
    back.says("joined ring");
    nodes.push(back);
    rig.settled(&nodes);
    assert_ne!(id_of(&rig, &nodes[3]), id, "it is a new node");
    assert_eq!(kept(&rig), ["4.removed-1"]);
    load.goes_on(50);
    load.finish(&rig).nothing_missing(&rig, &addresses(&nodes));
}

#[test]
fn removed_node_that_is_told_to_stop_does_not_rejoin() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(2);
    let peer = nodes[0].address();
    // It learns of its removal while it still drains.
    let mut gone = rig.node("3", &rig.any_port(), &["--peer", &peer, "--drain-for", "5s"]);
    gone.says("joined ring");
    let id = id_of(&rig, &gone);
    gone.signal(Signal::STOP);
    rig.sees_down(&peer, &gone.address());
    rig.tool("storectl", &["--peer", &peer, "remove", &id]).ok();
    rig.settled(&nodes);
    gone.signal(Signal::TERM);
    gone.signal(Signal::CONT);
    gone.ends_well();
    assert!(!gone.stderr().contains("starting over"), "{}", gone.stderr());
    nodes.iter_mut().for_each(Node::still_runs);
}

#[test]
fn node_that_missed_its_forced_removal_rejoins_as_a_new_node() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(2);
    let load = Load::start(&rig, &addresses(&nodes));
    load.goes_on(50);
    let ledger = load.finish(&rig);
    let mut gone = nodes.pop().unwrap();
    let (id, peer) = (id_of(&rig, &gone), nodes[0].address());
    gone.kill();
    rig.sees_down(&peer, &gone.address());
    rig.tool("storectl", &["--peer", &peer, "remove", &id, "--force", "--yes"]).ok();
    rig.settled(&nodes);
    let mut back = gone.start_again();
    back.says("removed from the ring");
    nodes.push(back);
    rig.settled(&nodes);
    assert_eq!(kept(&rig), ["2.removed-1"]);
    ledger.nothing_missing(&rig, &addresses(&nodes));
}

#[test]
fn joining_node_retries_after_its_transition_was_aborted() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(1);
    let peer = nodes[0].address();
    let (mut one, mut other) = (rig.join("2", &peer), rig.join("3", &peer));
    one.says("asking to join");
    one.signal(Signal::STOP);
    let id = other.id();
    // The ring takes in both nodes together, or only the running one. In the first case it aborts the transition.
    until("the other node is a member of a settled ring", || {
        let layout = rig.layout(&peer)?;
        let member = layout.ids().any(|member| format!("{member}").starts_with(&id));
        (member && layout.phase == Phase::Stable).then_some(())
    });
    println!("{}", other.stderr());
    other.says("joined ring");
    assert_eq!(kept(&rig), [""; 0]);
    one.signal(Signal::CONT);
    one.says("joined ring");
    nodes.extend([one, other]);
    rig.settled(&nodes);
    assert_eq!(kept(&rig), [""; 0]);
}

/// All files below a folder.
fn files(folder: PathBuf) -> Vec<PathBuf> {
    let (folders, mut found): (Vec<PathBuf>, Vec<PathBuf>) =
        fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).partition(|path| path.is_dir());
    found.extend(folders.into_iter().flat_map(files));
    found
}

#[test]
fn member_with_a_missing_engine_folder_serves_no_key_as_absent() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(2);
    rig.wait(rig.client(&addresses(&nodes)).put("a", "apple")).unwrap();
    let (mut node, engine) = (nodes.pop().unwrap(), rig.data("2").join("engine"));
    node.kill();
    fs::remove_dir_all(&engine).unwrap();
    // The folder is empty, as if a disk were not mounted.
    fs::create_dir(&engine).unwrap();
    let mut node = node.start_again();
    node.says("is missing or empty");
    node.says("healed: copied 1 key");
    assert_eq!(kept(&rig), [""; 0]);
}

#[test]
fn node_with_lost_state_refuses_to_start_and_changes_nothing() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(1);
    let (address, id) = (nodes[0].address(), nodes[0].id());
    rig.wait(rig.client(&addresses(&nodes)).put("a", "apple")).unwrap();
    nodes[0].kill();
    drop(nodes);
    let layout = rig.data("1").join("vault/layout.blob");
    fs::rename(&layout, rig.folder().join("lost")).unwrap();
    let mut broken = rig.node("1", &address, &["--bootstrap"]);
    broken.says("the node's layout");
    assert_eq!(broken.end(), Some(4));
    drop(broken);
    // The failed start has changed nothing.
    fs::rename(rig.folder().join("lost"), &layout).unwrap();
    let node = rig.node("1", &address, &["--bootstrap"]);
    assert_eq!(node.id(), id);
    let found = rig.wait(rig.client(&[node.address()]).get("a")).unwrap().unwrap();
    assert_eq!(&found.value[..], b"apple");
    drop(node);
    fs::remove_file(&layout).unwrap();
    let mut new = rig.node("1", &address, &["--bootstrap", "--replace"]);
    new.says("started ring");
    assert_eq!(kept(&rig), ["1.removed-1"]);
    drop(new);
    // The node's identity can be lost as well.
    fs::remove_file(rig.data("1").join("vault/identity.blob")).unwrap();
    let mut nobody = rig.node("1", &address, &["--bootstrap"]);
    nobody.says("--salvage");
    assert_eq!(nobody.end(), Some(4));
    drop(nobody);
    let mut new = rig.node("1", &address, &["--bootstrap", "--replace"]);
    new.says("started ring");
    let kept = kept(&rig);
    assert!(kept.len() == 2 && kept.contains(&"1.removed-2".to_owned()), "{kept:?}");
}

#[test]
fn replace_option_turns_a_damaged_directory_into_a_new_node() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    let load = Load::start(&rig, &addresses(&nodes));
    load.goes_on(50);
    let mut dead = nodes.pop().unwrap();
    let (peer, address, old) = (nodes[0].address(), dead.address(), id_of(&rig, &dead));
    dead.kill();
    drop(dead);
    for file in files(rig.data("3").join("vault")) {
        fs::write(file, "rotten").unwrap();
    }
    let mut broken = rig.node("3", &address, &["--peer", &peer]);
    broken.says("--replace");
    assert_eq!(broken.end(), Some(4));
    // The old id can't be read any more, so the option has to name it.
    let replace = format!("--replace={old}");
    let mut new = rig.node("3", &address, &["--peer", &peer, &replace]);
    new.says("joined ring");
    nodes.push(new);
    rig.settled(&nodes);
    assert_eq!(kept(&rig), ["3.removed-1"]);
    // Started again with the same options, it keeps its new identity.
    let id = id_of(&rig, &nodes[2]);
    let again = nodes.pop().unwrap().start_again();
    nodes.push(again);
    rig.settled(&nodes);
    assert_eq!(id_of(&rig, &nodes[2]), id);
    assert_eq!(kept(&rig), ["3.removed-1"]);
    load.goes_on(50);
    load.finish(&rig).nothing_missing(&rig, &addresses(&nodes));
    rig.identical(&peer);
}

#[test]
fn replace_option_never_removes_a_member_that_was_up() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    let (id, peer) = (id_of(&rig, &nodes[2]), nodes[0].address());
    let replace = format!("--replace={id}");
    let mut new = rig.node("4", &rig.any_port(), &["--peer", &peer, &replace]);
    new.says("--replace is ignored from now on");
    nodes.push(new);
    rig.settled(&nodes);
    let mut down = nodes.remove(2);
    down.kill();
    rig.sees_down(&nodes[2].address(), &down.address());
    // If the ring removed the old member, it would do so before or together with this join.
    let mut another = rig.join("5", &peer);
    another.says("joined ring");
    nodes.extend([another, down.start_again()]);
    rig.settled(&nodes);
    assert_eq!(id_of(&rig, &nodes[4]), id);
}

#[test]
fn replacement_makes_no_ring_and_survives_a_restart_without_the_option() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    let id = nodes.remove(0).id();
    let mut new = rig.node("4", &rig.any_port(), &["--bootstrap", &format!("--replace={id}")]);
    new.says("waiting for");
    drop(new);
    nodes.push(rig.join("4", &nodes[0].address()));
    rig.settled(&nodes);
}
