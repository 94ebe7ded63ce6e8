//! An operator finds out why the ring is slow: which key, which client, which node.

use crate::rig::http::ask;
use crate::rig::redis::{Connection, connect};
use crate::rig::{Rig, keys_of, until};
use redis::{Commands, Value, cmd};
use rustix::process::Signal;
use thrifty::core::record::redacted::Redacted;

#[test]
fn top_names_a_hot_key_and_a_client_with_huge_values_for_the_whole_ring() {
    let rig = Rig::new();
    let nodes = rig.ring_of(2);
    let peer = nodes[0].address();
    let (mut small, mut huge) = (connect(&nodes[0]), connect(&nodes[1]));
    let info: String = cmd("CLIENT").arg("INFO").query(&mut huge).unwrap();
    for field in "age idle db sub psub multi qbuf qbuf-free argv-mem obl oll omem tot-mem".split(' ') {
        assert!(info.contains(&format!(" {field}=")), "redis-py needs {field}: {info}");
    }
    let address = info.split(' ').find_map(|field| field.strip_prefix("addr=")).unwrap();
    let mut top = |more: &[&str]| {
        (0..20).for_each(|_| small.get::<_, ()>("hot\x1b[2J").unwrap());
        huge.set::<_, _, ()>("huge", "secret".repeat(50_000)).unwrap();
        let top = ["--peer", &peer, "top", "--keys", "--clients", "--count", "1", "--interval", "100ms"];
        rig.tool("storectl", &[&top, more].concat())
    };
    until("both are counted", || {
        let told = top(&["--json"]).json();
        let found = [&told["keys"][0]["key"], &told["keys"][1]["key"], &told["connections"][0]["client"]];
        if found == ["huge", "hot\x1b[2J", address] { Ok(()) } else { Err(told.to_string()) }
    });
    let shown =
        until("the key is shown", || Some(top(&[]).ok()).filter(|shown| shown.contains(r"hot\x1b[2J")));
    assert!(!shown.contains('\x1b') && !shown.contains("secret"), "{shown}");
}

#[test]
#[ignore = "gate"]
fn slow_and_failed_requests_show_with_their_client_and_the_owner_that_they_waited_for() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(2);
    let (peer, hanging) = (nodes[0].address(), nodes[1].address());
    let key = keys_of(&rig.client(std::slice::from_ref(&peer)), &nodes[0], 1).remove(0);
    let mut redis = connect(&nodes[0]);
    nodes[1].signal(Signal::STOP);
    assert!(redis.set::<_, _, ()>(&key, "secret").is_err());
    nodes[0].says(&format!("; key {}", Redacted(key.as_bytes())));
    assert!(!nodes[0].stderr().contains(&format!("key {key}")), "{}", nodes[0].stderr());

    let slow = rig.tool("storectl", &["--peer", &peer, "slow", "--json", "--limit", "1"]);
    assert!(slow.stderr.contains(&format!("this leaves out {hanging}")), "{}", slow.stderr);
    let told = slow.json();
    assert_eq!([&told["kind"], &told["key"], &told["node"]], ["put", &key, &peer], "{told}");
    assert_eq!(told["command"], "SET");
    let is_owner =
        |wait: &serde_json::Value| wait["cause"] == "owners" && wait["nodes"].to_string().contains(&hanging);
    assert!(told["waits"].as_array().unwrap().iter().any(is_owner) && told["error"].is_string(), "{told}");
    nodes[1].signal(Signal::CONT);

    let client = told["client"].as_str().unwrap();
    let logged: Vec<(u64, u64, u64, Vec<String>, String, String)> =
        cmd("SLOWLOG").arg("GET").query(&mut redis).unwrap();
    assert_eq!((&logged[0].3[..], &*logged[0].4), (&["SET".to_owned(), key.clone()][..], client));
    let doctor = rig.tool("storectl", &["--peer", &peer, "doctor"]).stdout;
    assert!(String::from_utf8_lossy(&doctor).contains("at least 1 request failed: see `storectl slow`"));
    until("the page shows it", || ask(&peer, "GET /", &[], b"").ok().filter(|it| it.text().contains(client)));
    assert!(!nodes[0].stderr().contains("secret"));
    assert_eq!(cmd("SLOWLOG").arg("RESET").query(&mut redis), Ok(Value::Okay));
    assert_eq!(cmd("SLOWLOG").arg("LEN").query(&mut redis), Ok(0));
}

#[test]
#[ignore = "gate"]
fn top_counts_each_command_of_a_pipeline_and_the_last_key_of_a_long_command() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let (peer, mut redis) = (nodes[0].address(), connect(&nodes[0]));
    let mut numbers = 0..;
    until("both stand out", || {
        for _ in 0..20 {
            let keys = Vec::from_iter(numbers.by_ref().take(20).map(|number| format!("k{number}")));
            cmd("MGET").arg(keys).arg("last").exec(&mut redis).unwrap();
            (0..50).fold(&mut redis::pipe(), |pipe, _| pipe.incr("piped", 1)).exec(&mut redis).unwrap();
        }
        let top = ["--peer", &peer, "top", "--keys", "--count", "1", "--interval", "100ms", "--json"];
        let keys = rig.tool("storectl", &top).json()["keys"].take();
        let rate = |at: usize| keys[at]["requests_per_s"].as_f64().unwrap_or(0.0);
        let is_right = [&keys[0]["key"], &keys[1]["key"]] == ["piped", "last"] && rate(0) > 20.0 * rate(1);
        if is_right { Ok(()) } else { Err(keys.to_string()) }
    });
}

#[test]
#[ignore = "gate"]
fn slowlog_has_scripts_that_only_read_and_listings() {
    let rig = Rig::new();
    let nodes = rig.ring_of(2);
    let mut redis = connect(&nodes[0]);
    let logged = |redis: &mut Connection| {
        let logged: Vec<(u64, u64, u64, Vec<String>, String, String)> =
            cmd("SLOWLOG").arg("GET").query(redis).unwrap();
        Vec::from_iter(logged.into_iter().map(|entry| entry.3))
    };
    assert!(cmd("EVAL_RO").arg("while true do end").arg(1).arg("read").exec(&mut redis).is_err());
    assert_eq!(logged(&mut redis)[0], ["EVAL_RO", "read"]);
    nodes[1].signal(Signal::STOP);
    redis.send_packed_command(&cmd("KEYS").arg("*").get_packed_command()).unwrap();
    assert!(connect(&nodes[0]).get::<_, ()>("waits as long").is_err());
    nodes[1].signal(Signal::CONT);
    redis.recv_response().unwrap();
    assert!(logged(&mut redis).contains(&vec!["KEYS".to_owned()]));
}

#[test]
#[ignore = "gate"]
fn slow_requests_are_named_by_their_commands() {
    let rig = Rig::new();
    let nodes = rig.ring_of(2);
    let (peer, mut redis) = (nodes[0].address(), connect(&nodes[0]));
    // Only commands that are read together share a request, and a node reads the start of a connection apart.
    cmd("EVAL").arg(&["return", "1", "f"]).exec(&mut redis).unwrap();
    nodes[1].signal(Signal::STOP);
    let mut all = redis::pipe();
    // The script is known now, and no command has a higher stage than those before it. So none waits for another.
    for command in
        ["EVAL return 1 f", "MULTI", "INCR c", "EXEC", "INCR a", "INCR a", "GET b", "INCR b", "MSET d 1 e 2"]
    {
        all.add_command(redis::Cmd::new().arg(Vec::from_iter(command.split(' '))).clone());
    }
    assert!(all.exec(&mut redis).is_err());
    let slow = rig.tool("storectl", &["--peer", &peer, "slow"]).ok();
    for named in ["INCR a", "PIPELINE b", "EXEC c", "MSET d and 1 more key", "EVAL f"] {
        assert!(slow.contains(named), "{named}: {slow}");
    }
    let page = || ask(&peer, "GET /", &[], b"").ok();
    until("the page names them, too", || page().filter(|it| it.text().contains("INCR <bdi>a")));
}

#[test]
fn client_list_has_the_open_connections_of_redis() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let (mut admin, mut other) = (connect(&nodes[0]), connect(&nodes[0]));
    redis::pipe()
        .cmd("CLIENT")
        .arg(&["SETNAME", "web"])
        .cmd("SELECT")
        .arg(3)
        .get("a")
        .exec(&mut other)
        .unwrap();
    let mut list =
        |arguments: &[&str]| cmd("CLIENT").arg("LIST").arg(arguments).query::<String>(&mut admin).unwrap();
    let all = list(&[]);
    let [of_other, own] = all.lines().collect::<Vec<_>>()[..] else { panic!("{all}") };
    assert!([" name=web ", " db=3 ", " cmd=get "].iter().all(|field| of_other.contains(field)), "{all}");
    assert!(own.contains(" cmd=client|list "), "{all}");
    assert_eq!([list(&["ID", "1", "9"]), list(&["TYPE", "pubsub"])].map(|it| it.lines().count()), [1, 0]);
    drop(other);
    until("the other one is gone", || (list(&[]).lines().count() == 1).then_some(()));
}
