//! The log lines of a node, and their formats.

use crate::rig::http::ask;
use crate::rig::{Node, Rig, until};
use serde_json::Value;

#[test]
fn log_lines_have_time_and_level_if_stderr_is_no_terminal() {
    let rig = Rig::new();
    let mut node = rig.spawn_with(
        &[("THRIFTY_LOG_FORMAT", "")],
        "storeserver",
        &["--listen", &rig.any_port(), "--memory", "--bootstrap", "--ring", rig.ring()],
    );
    node.says("started ring");
    for line in node.stderr().lines() {
        let (time, rest) = line.split_once(' ').unwrap();
        assert!(time.starts_with("20") && time.ends_with('Z'), "{line}");
        assert!(rest.trim_start().starts_with("INFO "), "{line}");
        assert!(!line.contains('\x1b'), "{line:?}");
    }
}

#[test]
fn json_logs_have_one_object_per_line() {
    let rig = Rig::new();
    let mut node =
        rig.node("1", &rig.any_port(), &["--bootstrap", "--log-format", "json", "--log-level", "debug"]);
    node.says("started ring");
    for line in node.stderr().lines() {
        let event: Value = serde_json::from_str(line).unwrap();
        let target = event["target"].as_str().unwrap();
        assert!(
            event["level"].is_string() && event["message"].is_string() && target.starts_with("thrifty"),
            "{line}"
        );
    }
}

#[test]
#[ignore = "gate"]
fn node_logs_when_a_member_goes_down_and_comes_back() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    let mut gone = nodes.pop().unwrap();
    let address = gone.address();
    gone.kill();
    nodes[0].says(&format!("{address} is down"));
    nodes.push(gone.start_again());
    nodes[0].says(&format!("{address} is up again"));
}

#[test]
fn request_can_be_followed_through_the_logs_of_all_nodes() {
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    let id = "4bf92f3577b34da6a3ce929d0e0e4736";
    let traceparent = |flags: &str| format!("traceparent: 00-{id}-00f067aa0ba902b7-{flags}");
    let put = |flags| ask(&nodes[0].address(), "PUT /v1/kv/a", &[&traceparent(flags)], b"apple").unwrap();
    assert_eq!(put("00").header("traceparent"), None, "the client doesn't want this one to be followed");
    let answer = put("01");
    assert_eq!(answer.status, 204);
    assert!(answer.header("traceparent").is_some_and(|header| header.contains(id)));
    let lines = |node: &Node<'_>, what: &str| {
        node.stderr()
            .lines()
            .filter(|line| line.contains(&format!("trace {id}: ")) && line.contains(what))
            .count()
    };
    // Each node's log is read by another thread, so the lines arrive in any order, and after the reply.
    until("the receiver, the coordinator and both other owners log it", || {
        let all = |what| nodes.iter().map(|node| lines(node, what)).sum::<usize>();
        // A slow owner is asked again, and logs that too.
        let owners = nodes.iter().filter(|node| lines(node, "to store a record") > 0).count();
        let counts = (all("got the put"), all("ended well"), owners);
        if counts == (1, 1, 2) { Ok(()) } else { Err(counts) }
    });
}

#[test]
#[ignore = "gate"]
fn member_that_is_down_is_a_warning() {
    let rig = Rig::new();
    let mut first = rig.node("1", &rig.at(7001), &["--bootstrap", "--memory", "--log-format", "full"]);
    let mut second = rig.join("2", &rig.at(7001));
    second.says("joined ring");
    second.kill();
    first.says(&format!("WARN node {} at {} is down", second.id(), second.address()));
}

#[test]
fn starting_node_names_its_page() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(1);
    let address = nodes[0].address();
    nodes[0].says(&format!("its page is at http://{address}/\n"));
    assert_eq!(ask(&address, "GET /", &[], b"").unwrap().status, 200);
}

#[test]
fn options_without_effect_are_logged() {
    let rig = Rig::new();
    drop(rig.ring_of(1));
    let mut member = rig.node("1", &rig.any_port(), &["--replicas=5", "--segments=8", "--replace=0123abcd"]);
    member.says("--replicas 5 has no effect");
    member.says("--segments 8 has no effect");
    member.says("can't replace node 0123abcd");

    let ignored = |program: &str, settings: &str| -> Vec<String> {
        let file = format!("listen = '{}'\n{settings}", rig.any_port());
        std::fs::write(rig.data("node.toml"), file).unwrap();
        let mut node = rig.spawn(program, &["--config", "node.toml", "--bootstrap", "--segments=8"]);
        node.says("started ring");
        node.stderr().lines().filter_map(|line| Some(line.split_once(" has no effect")?.0.into())).collect()
    };
    assert_eq!(ignored("storeserver", "memory = true\ndata-dir = 'a'\nscrub-every = '7d'"), ["--data-dir"]);
    assert_eq!(ignored("storeserver", "port = 1\nmax-memory = '1GB'"), ["--port", "--max-memory"]);
    assert_eq!(ignored("location", "strict = true\ncache-ttl = '5s'"), ["--strict", "--cache-ttl"]);
}
