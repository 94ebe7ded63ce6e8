//! Gates, and their clients.

use super::http::{Answer, ask};
use super::{Node, Rig, addresses, until};

/// Does what `curl ADDRESS PATH` does.
#[track_caller]
pub(crate) fn get(gate: &str, path: &str) -> Answer {
    ask(gate, &format!("GET {path}"), &[], b"").unwrap()
}

/// Does what `curl -d BODY ADDRESS PATH` does.
#[track_caller]
pub(crate) fn post(gate: &str, path: &str, body: &[u8]) -> Answer {
    ask(gate, &format!("POST {path}"), &["content-type: application/x-www-form-urlencoded"], body).unwrap()
}

/// Asserts that the response has exactly this status and body.
#[track_caller]
pub(crate) fn is(answer: &Answer, status: u16, text: &str) {
    assert_eq!((answer.status, answer.text()), (status, text));
}

/// Waits until a gate has found its ring.
#[track_caller]
pub(crate) fn ready(gate: &str) {
    let path = "/get/nothing-is-here";
    until(format!("the gate at {gate} has found its ring"), || {
        let answer = ask(gate, &format!("GET {path}"), &[], b"").ok()?;
        (answer.status != 503).then_some(())
    });
}

/// Starts a gate.
pub(crate) fn storegate<'r>(rig: &'r Rig, dialect: &str, at: &str, peers: &[String]) -> Node<'r> {
    let mut arguments = vec!["--dialect", dialect, "--listen", at, "--ring", rig.ring()];
    peers.iter().for_each(|peer| arguments.extend(["--peer", peer]));
    rig.spawn("storegate", &arguments)
}

/// Starts a gate in front of these nodes, and waits until it listens.
pub(crate) fn before<'r>(rig: &'r Rig, dialect: &str, nodes: &[Node<'_>]) -> (Node<'r>, String) {
    let at = rig.at(8000);
    let mut gate = storegate(rig, dialect, &at, &addresses(nodes));
    gate.says("gate listens on");
    (gate, at)
}
