//! Wrong wall clocks. A preloaded library sets the clocks of running nodes.

use crate::rig::http::ask;
use crate::rig::redis::connect;
use crate::rig::{Node, Rig, Signal, addresses, until};
use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use thrifty::client::{Client, PutOptions};

const YEAR: i64 = 366 * 86_400;

/// Nodes whose wall clocks the test can set.
struct Clocks<'r> {
    rig: &'r Rig,
    library: PathBuf,
}

impl<'r> Clocks<'r> {
    /// Compiles the library. Prints a note and returns `None` where that is not possible.
    fn new(rig: &'r Rig) -> Option<Self> {
        let library = rig.library("wrong clocks", &["tests/thorough/fake_clock.c"])?;
        Some(Clocks { rig, library })
    }

    fn file(&self, name: &str) -> PathBuf {
        self.rig.folder().join(format!("clock-{name}"))
    }

    /// Sets a node's clock this many seconds ahead.
    fn set(&self, name: &str, ahead: i64) {
        let file = OpenOptions::new().write(true).create(true).truncate(false).open(self.file(name)).unwrap();
        file.write_all_at(&ahead.to_ne_bytes(), 0).unwrap();
    }

    /// Starts a node whose clock is this many seconds ahead.
    fn node(&self, name: &str, listen: &str, ahead: i64, arguments: &[&str]) -> Node<'r> {
        self.set(name, ahead);
        let (library, file, data) = (self.library.clone(), self.file(name), self.rig.data(name));
        let variables = [("LD_PRELOAD", library.to_str().unwrap()), ("FAKE_CLOCK", file.to_str().unwrap())];
        let place = ["--listen", listen, "--ring", self.rig.ring()];
        let disk = ["--data-dir", data.to_str().unwrap()];
        let disk = if arguments.contains(&"--memory") { &[][..] } else { &disk };
        self.rig.spawn_with(&variables, "storeserver", &[&place, disk, arguments].concat())
    }

    /// A settled ring of nodes named "1" and so on, whose clocks are this many seconds ahead.
    fn ring(&self, ahead: &[i64]) -> Vec<Node<'r>> {
        let mut nodes = vec![self.node("1", &self.rig.any_port(), ahead[0], &["--bootstrap"])];
        let peer = nodes[0].address();
        for (number, ahead) in ahead.iter().enumerate().skip(1) {
            let name = (number + 1).to_string();
            nodes.push(self.node(&name, &self.rig.any_port(), *ahead, &["--peer", &peer]));
        }
        self.rig.settled(&nodes);
        nodes
    }
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
}

/// Writes and reads keys of all coordinators. Asserts that every version has a time close to the real one.
fn all_works(rig: &Rig, client: &Client, value: &str) {
    for number in 0..60 {
        let key = format!("k{number}");
        let put = rig.wait(client.put(key.clone(), value.to_owned())).unwrap();
        let off = put.version.wall_ms().abs_diff(now_ms());
        assert!(off < 3_600_000, "{key} has a version that is {off} ms off");
        assert_eq!(rig.wait(client.get(key)).unwrap().unwrap().value, value);
    }
}

/// The lines of the status about wall clocks that the ring ignores.
fn ignored(rig: &Rig, node: &Node<'_>) -> Vec<String> {
    let status = rig.tool("storectl", &["--peer", &node.address(), "status"]).ok();
    status.lines().filter(|line| line.contains("ignored")).map(str::to_owned).collect()
}

#[test]
fn node_ignores_a_jump_of_its_wall_clock() {
    let rig = Rig::new();
    let Some(clocks) = Clocks::new(&rig) else { return };
    let mut nodes = clocks.ring(&[0, 0, 0]);
    let client = rig.client(&addresses(&nodes));
    all_works(&rig, &client, "before");
    // Linux sets no clock to a time before 1970, and lsm-tree can't write a table then.
    let back_to_1970 = 86_400 - (now_ms() / 1_000) as i64;
    for ahead in [150 * YEAR, 5 * 86_400, back_to_1970] {
        clocks.set("3", ahead);
        all_works(&rig, &client, "meanwhile");
        until("the status says so", || (ignored(&rig, &nodes[0]).len() == 1).then_some(()));
        clocks.set("3", 0);
        until("the status says so", || ignored(&rig, &nodes[0]).is_empty().then_some(()));
        all_works(&rig, &client, "afterwards");
    }
    nodes[2].says("wall clock is wrong and is ignored");
    nodes[2].says("wall clock is plausible again");
}

#[test]
fn node_in_memory_ignores_a_wall_clock_before_1970() {
    let rig = Rig::new();
    let Some(clocks) = Clocks::new(&rig) else { return };
    let mut node = clocks.node("1", &rig.any_port(), 0, &["--bootstrap", "--memory"]);
    let client = rig.client(&[node.address()]);
    all_works(&rig, &client, "before");
    clocks.set("1", -150 * YEAR);
    all_works(&rig, &client, "meanwhile");
    node.says("wall clock is wrong and is ignored");
    clocks.set("1", 0);
    node.says("wall clock is plausible again");
    all_works(&rig, &client, "afterwards");
}

#[test]
fn certificates_are_checked_by_the_time_of_the_node_and_not_by_a_wrong_wall_clock() {
    let rig = Rig::new();
    let Some(clocks) = Clocks::new(&rig) else { return };
    rig.tool("storectl", &["tls", "init", "certs", "--ring", rig.ring()]).ok();
    let tls = ["--tls", "certs/node"];
    let mut nodes = vec![clocks.node("1", &rig.any_port(), 0, &[&tls[..], &["--bootstrap"]].concat())];
    let peer = nodes[0].address();
    for name in ["2", "3"] {
        nodes.push(clocks.node(name, &rig.any_port(), 0, &[&tls[..], &["--peer", &peer]].concat()));
    }
    nodes[1..].iter_mut().for_each(|node| node.says("joined ring"));
    // By then, all certificates have expired.
    clocks.set("3", 5 * YEAR);
    nodes[2].says("wall clock is wrong and is ignored");
    // The third node accepts new connections, and opens one to a member that has restarted.
    let third = nodes[2].address();
    let tool = |name, arguments: &[&str]| {
        rig.tool(name, &[&["--peer", &third, "--tls", "certs/client"], arguments].concat())
    };
    tool("storeput", &["a", "apple"]).silent();
    let second = nodes[1].address();
    nodes[1].kill();
    let _second = clocks.node("2", &second, 0, &tls);
    until("all members are up", || {
        (tool("storectl", &["status", "--json"]).json()["may_lose"] == 1).then_some(())
    });
    assert_eq!(tool("storeget", &["a"]).silent(), "apple");
}

#[test]
fn ring_ignores_wall_clocks_that_all_jump_by_centuries() {
    let rig = Rig::new();
    let Some(clocks) = Clocks::new(&rig) else { return };
    let nodes = clocks.ring(&[0, 0]);
    let client = rig.client(&addresses(&nodes));
    ["1", "2"].into_iter().for_each(|name| clocks.set(name, 150 * YEAR));
    all_works(&rig, &client, "meanwhile");
    until("the status says so", || (ignored(&rig, &nodes[0]).len() == 2).then_some(()));
}

#[test]
fn key_with_a_time_to_live_stays_taken_when_a_node_with_another_clock_coordinates_it() {
    let rig = Rig::new();
    let Some(clocks) = Clocks::new(&rig) else { return };
    let mut nodes = clocks.ring(&[0, 1_800, -1_800]);
    let take = |nodes: &[Node<'_>], key: &str| {
        let answer =
            ask(&nodes[1].address(), &format!("PUT /v1/kv/{key}?ttl=5m"), &["if-none-match: *"], b"me");
        answer.unwrap().status
    };
    let keys: Vec<String> = (0..30).map(|number| format!("job{number}")).collect();
    keys.iter().for_each(|key| assert_eq!(take(&nodes, key), 204, "{key}"));
    // The others coordinate its keys now.
    nodes[0].kill();
    for key in &keys {
        let status =
            until("an answer", || Some(take(&nodes, key)).filter(|status| !matches!(status, 503 | 504)));
        assert_eq!(status, 412, "{key}");
    }
}

/// A key that this node coordinates.
fn key_of(rig: &Rig, nodes: &[Node<'_>], first: &str) -> String {
    let layout = rig.client(&addresses(nodes)).layout();
    let id = layout.members.iter().find(|member| member.address.as_str() == first).unwrap().id;
    let coordinates = |key: &String| layout.coordinators(layout.segment(key.as_bytes()))[0] == id;
    (0..).map(|number| format!("job{number}")).find(coordinates).unwrap()
}

#[test]
fn lock_has_one_holder_and_lasts_no_longer_when_one_clock_jumps() {
    let rig = Rig::new();
    let Some(clocks) = Clocks::new(&rig) else { return };
    let nodes = clocks.ring(&[0, 0, 0]);
    let key = key_of(&rig, &nodes, &nodes[0].address());
    let ttl = Duration::from_secs(60);
    let client = Arc::new(rig.client(&addresses(&nodes)));
    for ahead in [300, -300, 3_000, -3_000, 5 * 86_400] {
        let lock = rig.wait(client.try_lock(key.clone(), ttl.try_into().unwrap())).unwrap().unwrap();
        clocks.set("1", ahead);
        assert!(rig.wait(client.try_lock(key.clone(), ttl.try_into().unwrap())).unwrap().is_none());
        rig.wait(lock.release());
        let expires = PutOptions { ttl: Some(ttl.try_into().unwrap()), ..PutOptions::default() };
        rig.wait(client.put_with(key.clone(), "x", expires)).unwrap();
        let expires_at_ms = rig.wait(client.get(key.clone())).unwrap().unwrap().expires_at_ms.unwrap();
        let off = expires_at_ms.abs_diff(now_ms() + 60_000);
        assert!(off < 30_000, "{ahead}: it is {off} ms off");
        rig.wait(client.delete(key.clone())).unwrap();
        clocks.set("1", 0);
    }
}

#[test]
fn running_time_to_live_survives_a_step_of_all_clocks() {
    for names in [&["1"][..], &["1", "2", "3"]] {
        let rig = Rig::new();
        let Some(clocks) = Clocks::new(&rig) else { return };
        let nodes = clocks.ring(&vec![0; names.len()]);
        let take = |key: &str, ttl: &str| {
            let request = format!("PUT /v1/kv/{key}?ttl={ttl}");
            ask(&nodes[0].address(), &request, &["if-none-match: *"], b"me").unwrap().status
        };
        assert_eq!([take("long", "5m"), take("short", "3s")], [204, 204]);
        // The nodes of one machine see a step at the same moment.
        nodes.iter().for_each(|node| node.signal(Signal::STOP));
        names.iter().for_each(|name| clocks.set(name, 1_800));
        nodes.iter().for_each(|node| node.signal(Signal::CONT));
        until("the short lock ends", || (take("short", "3s") == 204).then_some(()));
        assert_eq!(take("long", "5m"), 412);
    }
}

#[test]
fn dates_follow_a_step_of_all_clocks_and_restarts_end_no_time_to_live() {
    const STEP_MS: u64 = 1_800_000;
    let rig = Rig::new();
    let Some(clocks) = Clocks::new(&rig) else { return };
    let names = ["1", "2", "3"];
    let mut nodes = clocks.ring(&[0, 0, 0]);
    let at = addresses(&nodes);
    let end_ms = now_ms() + 600_000 + STEP_MS;
    assert_eq!(connect(&nodes[0]).say("SET lock me NX EX 600"), "OK");
    let number = |node: &Node<'_>, command: &str| -> u64 {
        until(command, || connect(node).say(command).split(' ').next()?.parse::<u64>().ok())
    };
    let check = |nodes: &[Node<'_>]| {
        for node in nodes {
            until("TIME follows", || {
                (number(node, "TIME") * 1_000 + 5_000 > now_ms() + STEP_MS).then_some(())
            });
            assert!(number(node, "PEXPIRETIME lock").abs_diff(end_ms) < 5_000);
            assert!((400..=600).contains(&number(node, "TTL lock")));
        }
    };
    // The last node misses the step.
    nodes[2].kill();
    names.iter().for_each(|name| clocks.set(name, 1_800));
    check(&nodes[..2]);
    nodes[2] = clocks.node("3", &at[2], 1_800, &[]);
    rig.settled(&nodes);
    check(&nodes);

    let mut redis = connect(&nodes[2]);
    assert_eq!(redis.say(&format!("SET past x PXAT {}", now_ms() + STEP_MS / 2)), "OK");
    assert_eq!(redis.say("EXISTS past"), "0");
    assert_eq!(redis.say(&format!("SET dated x PXAT {end_ms}")), "OK");
    assert_eq!(redis.say("APPEND dated y"), "2");
    assert_eq!(redis.say("EVAL \"return redis.call('append', KEYS[1], 'z')\" 1 dated"), "3");
    assert_eq!(number(&nodes[0], "PEXPIRETIME dated"), end_ms);
    let tool = |arguments: &[&str]| rig.tool("storectl", &[&["--peer", &at[1]], arguments].concat()).ok();
    for command in
        [&["get", "--json"][..], &["ls", "--json"], &["watch", "--json", "--count", "1"], &["export"]]
    {
        let printed = tool(&[command, &["dated"]].concat());
        assert!(printed.contains(&format!("\"expires_at_ms\":{end_ms}")), "{command:?}: {printed}");
    }

    // A node saves the step before it shows an expiry.
    assert_eq!(ask(&at[0], "PUT /v1/kv/a?ttl=1ms&consistency=all", &[], b"").unwrap().status, 204);
    for address in &at {
        until("it expires", || {
            (ask(address, "GET /v1/kv/a?local=true", &[], b"").ok()?.status == 404).then_some(())
        });
    }
    nodes.iter_mut().for_each(Node::kill);
    let nodes = Vec::from_iter(names.iter().zip(&at).map(|(name, at)| clocks.node(name, at, 1_800, &[])));
    rig.settled(&nodes);
    check(&nodes);
}

#[test]
fn first_locks_after_a_suspension_of_the_ring_last_for_their_time_to_live() {
    let rig = Rig::new();
    let Some(clocks) = Clocks::new(&rig) else { return };
    let ahead = [0, -300, 0];
    let nodes = clocks.ring(&ahead);
    let mut redis = connect(&nodes[0]);
    let mut slept = 0;
    for night in [1_800, 28_800, 36_000] {
        slept += night;
        nodes.iter().for_each(|node| node.signal(Signal::STOP));
        ["1", "2", "3"].into_iter().zip(ahead).for_each(|(name, ahead)| clocks.set(name, ahead + slept));
        nodes.iter().for_each(|node| node.signal(Signal::CONT));
        let (woke_ms, keys) =
            (now_ms() + slept as u64 * 1_000, (0..12).map(|number| format!("{slept} {number}")));
        // Each way to ask for the time comes first once.
        let mut asking = redis::pipe();
        match night {
            1_800 => asking.cmd("TIME"),
            28_800 => asking.atomic().cmd("TIME"),
            _ => asking.cmd("EVAL").arg("return redis.call('TIME')").arg(0),
        };
        let mut other = connect(&nodes[2]);
        let time = std::thread::spawn(move || asking.query::<((u64, u64),)>(&mut other).unwrap());
        let mut locks = redis::pipe();
        keys.clone().for_each(|key| _ = locks.cmd("SET").arg(key).arg(&["mine", "NX", "EX", "600"]));
        locks.exec(&mut redis).unwrap();
        let ((seconds, _),) = time.join().unwrap();
        assert!((seconds + 2) * 1_000 > woke_ms, "TIME is {} ms old", woke_ms - seconds * 1_000);
        for key in keys {
            let at_ms: i64 = redis::cmd("PEXPIRETIME").arg(&key).query(&mut redis).unwrap();
            let lives_ms = at_ms - woke_ms as i64;
            assert!((599_000..660_000).contains(&lives_ms), "{key} lives for {lives_ms} ms");
        }
    }
}

#[test]
fn expired_value_does_not_return_after_a_restart_with_earlier_clocks() {
    let rig = Rig::new();
    let Some(clocks) = Clocks::new(&rig) else { return };
    let mut nodes = clocks.ring(&[0, 0, 0]);
    let get = |node: &Node<'_>| ask(&node.address(), "GET /v1/kv/a?local=true", &[], b"").unwrap().status;
    assert_eq!(
        ask(&nodes[0].address(), "PUT /v1/kv/a?ttl=1s&consistency=all", &[], b"apple").unwrap().status,
        204
    );
    // Any owner may coordinate the last read, and each saves the time only when it reports the expiry itself.
    until("it expires", || nodes.iter().all(|node| get(node) == 404).then_some(()));
    nodes.iter_mut().for_each(Node::kill);
    let places: Vec<String> = nodes.iter().map(Node::address).collect();
    drop(nodes);
    let start = |(name, address): (&str, &String)| clocks.node(name, address, -1_800, &[]);
    let nodes: Vec<_> = ["1", "2", "3"].into_iter().zip(&places).map(start).collect();
    rig.settled(&nodes);
    let client = rig.client(&addresses(&nodes));
    assert!(rig.wait(client.get("a")).unwrap().is_none());
}

#[test]
fn node_that_returns_beside_one_slow_clock_knows_what_has_expired_meanwhile() {
    let rig = Rig::new();
    let Some(clocks) = Clocks::new(&rig) else { return };
    let mut nodes = clocks.ring(&[0, 0, -600]);
    let at = addresses(&nodes);
    let status = |node: usize, request: &str| ask(&at[node], request, &[], b"").ok().map(|it| it.status);
    let get = "GET /v1/kv/a?local=true";
    assert_eq!(status(0, "PUT /v1/kv/a?ttl=3s&consistency=all"), Some(204));
    nodes[1].kill();
    until("it expires", || [0, 2].iter().all(|node| status(*node, get) == Some(404)).then_some(()));
    nodes[0].kill();
    nodes[1] = clocks.node("2", &at[1], 0, &[]);
    assert_eq!(until("it answers", || status(1, get).filter(|status| *status < 500)), 404);
}

#[test]
fn cache_of_a_node_with_a_slow_clock_returns_nothing_that_has_expired() {
    let rig = Rig::new();
    let Some(clocks) = Clocks::new(&rig) else { return };
    let mut nodes = clocks.ring(&[0, 0]);
    nodes.push(clocks.node(
        "3",
        &rig.any_port(),
        -600,
        &["--peer", &nodes[0].address(), "--cache-ttl", "1h"],
    ));
    rig.settled(&nodes);
    let key = key_of(&rig, &nodes, &nodes[0].address());
    let status = |method: &str, query: &str| {
        ask(&nodes[2].address(), &format!("{method} /v1/kv/{key}?{query}"), &[], b"").unwrap().status
    };
    assert_eq!(status("PUT", "ttl=1s&consistency=all"), 204);
    until("it expires", || (status("GET", "consistency=one") == 404).then_some(()));
}

/// Restarts all nodes with these options.
fn again<'r>(rig: &'r Rig, nodes: Vec<Node<'r>>, options: &[&str]) -> Vec<Node<'r>> {
    let places = addresses(&nodes);
    drop(nodes);
    let start = |(name, address): (&str, &String)| rig.node(name, address, options);
    let nodes = Vec::from_iter(["1", "2", "3"].into_iter().zip(&places).map(start));
    rig.settled(&nodes);
    nodes
}

#[test]
fn keys_written_by_a_wrong_clock_are_usable_after_raising_the_limit() {
    let rig = Rig::new();
    let Some(clocks) = Clocks::new(&rig) else { return };
    let (raised, key) = (["--accept-ahead", "73200d"], "k".to_owned());
    let founder = clocks.ring(&[150 * YEAR]);
    let hlc = rig.wait(rig.client(&addresses(&founder)).put(key.clone(), "late")).unwrap().version.hlc;
    let mut nodes = again(&rig, founder, &raised);
    let peer = nodes[0].address();
    for name in ["2", "3"] {
        nodes.push(rig.node(name, &rig.any_port(), &[&["--peer", &peer], &raised[..]].concat()));
    }
    rig.settled(&nodes);
    let get = |nodes: &[Node<'_>]| rig.wait(rig.client(&addresses(nodes)).get(key.clone()));
    assert_eq!(get(&nodes).unwrap().unwrap().value, "late");
    let put = rig.wait(rig.client(&addresses(&nodes)).put(key.clone(), "later")).unwrap();
    assert!(put.version.hlc > hlc, "versions are never lowered");
    // The raised limit is needed only once.
    let nodes = again(&rig, nodes, &[]);
    assert_eq!(get(&nodes).unwrap().unwrap().value, "later");
    rig.wait(rig.client(&addresses(&nodes)).put(key.clone(), "latest")).unwrap();
}

#[test]
fn renewal_through_a_node_whose_clock_is_ahead_keeps_the_lock() {
    const RENEW: &str = "if redis.call('get', KEYS[1]) == ARGV[1] then
        return redis.call('pexpire', KEYS[1], 600000) end return 0";
    let rig = Rig::new();
    let Some(clocks) = Clocks::new(&rig) else { return };
    let nodes = clocks.ring(&[0, 0, 1, 0]);
    let (mut right, mut ahead) = (connect(&nodes[0]), connect(&nodes[2]));
    // A renewal is too late in a set that this node leads. So there are several sets, and each attempt has another key.
    let mut keys = (0..).map(|number| format!("lock {number}"));
    for _ in 0..4 {
        let key = until("a lock is renewed in its last moment", || {
            let (key, at_ms) = (keys.next()?, now_ms() + 200);
            redis::cmd("SET").arg(&[&key, "me", "PXAT"]).arg(at_ms).exec(&mut right).ok()?;
            // The time of a node whose clock is ahead is off by 100 ms.
            until("it has expired at that node", || (now_ms() + 95 >= at_ms).then_some(()));
            let renewed = redis::cmd("EVAL").arg(&[RENEW, "1", &key, "me"]).query(&mut ahead);
            (renewed == Ok(1)).then_some(key)
        });
        let held: Option<String> = until("it is read", || redis::cmd("GET").arg(&key).query(&mut right));
        assert_eq!(held.as_deref(), Some("me"), "{key}");
    }
}
