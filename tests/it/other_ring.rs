//! A new ring starts at the address of a client's ring.

use crate::rig::gates::{before, get, is, post};
use crate::rig::{Rig, until};

#[test]
#[ignore = "gate"]
fn clients_of_a_ring_on_disk_wait_for_it_to_return() {
    let rig = Rig::new();
    let at = rig.at(7001);
    let mut node = rig.node("1", &at, &["--bootstrap"]);
    node.says("started ring");
    let client = rig.client(std::slice::from_ref(&at));
    let (mut frontend, gate) = before(&rig, "velour", std::slice::from_ref(&node));
    is(&post(&gate, "/a", b"apple"), 200, "");
    node.kill();
    assert_eq!(get(&gate, "/a").status, 503);

    let mut empty = rig.node("not-mounted", &at, &["--bootstrap"]);
    frontend.says("has taken the place of this gate's ring");
    assert_eq!(get(&gate, "/a").status, 503);
    assert_eq!(post(&gate, "/b", b"banana").status, 503);
    let error = rig.wait(client.get("a")).unwrap_err().to_string();
    assert!(error.contains("another ring"), "{error}");

    empty.kill();
    let _again = node.start_again();
    until("the gate serves its ring", || (get(&gate, "/a").text() == "apple").then_some(()));
    let found = until("the client reaches its ring", || rig.wait(client.get("a")).ok());
    assert_eq!(found.unwrap().value, "apple");
}

#[test]
#[ignore = "gate"]
fn clients_of_a_ring_in_memory_go_on_with_the_new_one() {
    let rig = Rig::new();
    let at = rig.at(7001);
    let mut node = rig.node("1", &at, &["--bootstrap", "--memory"]);
    node.says("started ring");
    let client = rig.client(std::slice::from_ref(&at));
    let (_runs, gate) = before(&rig, "velour", std::slice::from_ref(&node));
    is(&post(&gate, "/a", b"apple"), 200, "");
    let _again = node.start_again();
    until("the gate serves the new ring", || (get(&gate, "/a").status == 204).then_some(()));
    assert!(until("the client reaches the new ring", || rig.wait(client.get("a")).ok()).is_none());
}
