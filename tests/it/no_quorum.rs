//! Without a quorum, the tools and the gates fail, unless the user accepts the risk.

use crate::rig::gates::{before, get, is, post};
use crate::rig::http::ask;
use crate::rig::{Node, Rig};

/// The survivor of a ring of two, which has `a = apple`.
fn survivor(rig: &Rig) -> Node<'_> {
    let mut nodes = rig.ring_of(2);
    rig.tool("storeput", &["--peer", &nodes[0].address(), "a", "apple"]).silent();
    let gone = nodes[1].address();
    nodes[1].kill();
    rig.sees_down(&nodes[0].address(), &gone);
    nodes.remove(0)
}

#[test]
#[ignore = "gate"]
fn tools_fail_and_name_the_option_that_accepts_the_risk() {
    let rig = Rig::new();
    let node = survivor(&rig);
    let run = |command: &str| {
        let line = format!("--peer {} --timeout 2 {command}", node.address());
        rig.tool("storectl", &Vec::from_iter(line.split(' ')))
    };
    for command in ["get a", "put a almond", "del a"] {
        run(command).fails(3, &["--fallback one"]);
    }
    for command in ["ls", "get --prefix a"] {
        run(command).fails(3, &["--consistency one"]);
    }
    run("get a --fallback one --strict").fails(3, &[]);
    assert_eq!(run("get a --fallback one").ok(), "apple");
    assert_eq!(run("ls --consistency one").ok(), "a\n");
    assert_eq!(run("ls --local").ok(), "a\n");
}

#[test]
#[ignore = "gate"]
fn gate_fails_except_on_its_local_routes() {
    let rig = Rig::new();
    let node = survivor(&rig);
    let (_runs, gate) = before(&rig, "diststore", std::slice::from_ref(&node));
    for request in ["GET /get/a", "POST /a", "DELETE /a"] {
        let answer = ask(&gate, request, &[], b"").unwrap();
        assert_eq!(answer.status, 503, "{request}: {}", answer.text());
        assert!(answer.text().contains("--fallback one"), "{}", answer.text());
    }
    is(&post(&gate, "/local/b", b"banana"), 200, "");
    is(&get(&gate, "/getlocal/b"), 200, "banana");
    assert_eq!(get(&gate, "/list").text().lines().count(), 2);

    let (risky, peer) = (rig.at(8001), node.address());
    let arguments = ["--dialect", "velour", "--listen", &risky, "--peer", &peer, "--fallback", "one"];
    let mut second = rig.spawn("storegate", &arguments);
    second.says("gate listens on");
    is(&get(&risky, "/a"), 200, "apple");
}
