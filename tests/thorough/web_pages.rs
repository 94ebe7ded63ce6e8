//! A web page in a browser on a node's machine must not reach the node. The node's own page of keys works there.

mod lists;
mod locks;
mod status;
mod values;

use crate::browser::Browser;
use crate::rig::http::{ask, connect};
use crate::rig::{Node, Rig, until};
use prost::Message;
use prost_types::FileDescriptorSet;
use rustix::process::Signal;
use serde_json::json;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::sync::{Arc, mpsc};
use std::time::Duration;
use thrifty::client::GroupOptions;
use thrifty::wire::{DESCRIPTORS, channel};
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::Request;

const OF_LOCK: &[&str] = &["content-type: application/vnd.thrifty.lock"];

/// The paths of all RPCs, of every service that a node has.
fn rpcs() -> Vec<String> {
    let sets = [
        DESCRIPTORS,
        tonic_health::pb::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
    ];
    let files = sets.into_iter().flat_map(|set| FileDescriptorSet::decode(set).unwrap().file);
    let paths = files.flat_map(|file| {
        let package = file.package().to_owned();
        file.service.into_iter().flat_map(move |service| {
            let service_path = format!("/{package}.{}", service.name());
            service.method.into_iter().map(move |method| format!("{service_path}/{}", method.name()))
        })
    });
    paths.collect()
}

/// A gRPC message without any field.
const EMPTY: [u8; 5] = [0; 5];

#[track_caller]
fn unharmed(rig: &Rig, node: &mut Node<'_>) {
    node.still_runs();
    assert_eq!(rig.settled(std::slice::from_ref(node)).nodes[0].keys, Some(0), "something was stored");
}

#[test]
fn no_rpc_accepts_a_request_that_a_web_page_could_send() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(1);
    let address = nodes[0].address();
    let rpcs = rpcs();
    for known in [
        "/thrifty.location.v1.LocationService/Shutdown",
        "/thrifty.store.v1.StoreService/Put",
        "/grpc.health.v1.Health/Check",
    ] {
        assert!(rpcs.iter().any(|rpc| rpc == known), "{known}");
    }
    for rpc in &rpcs {
        for (headers, status) in [
            (&["origin: http://evil.example", "content-type: text/plain"][..], 403),
            (&["sec-fetch-site: cross-site"], 403),
            (&["host: evil.example"], 403),
            (&["content-type: application/grpc"], 404),
        ] {
            let refused = ask(&address, &format!("POST {rpc}"), headers, &EMPTY).unwrap();
            assert_eq!(refused.status, status, "{rpc} with {headers:?}: {}", refused.text());
        }
    }
    // The same over HTTP/2, like a proxy that forwards the requests of a browser.
    let mut channel = rig.wait(async { channel::lazy(&address.parse().unwrap(), None) });
    let mut over_http2 = |rpc: &str, headers: &[(&str, &str)]| {
        let request = Request::post(format!("http://{address}{rpc}"));
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        let body = Body::new(String::from("\0\0\0\0\0"));
        let answer = rig.wait(async {
            std::future::poll_fn(|context| channel.poll_ready(context)).await.unwrap();
            channel.call(request.body(body).unwrap()).await.unwrap()
        });
        let status = answer.headers().get("grpc-status").map(|status| status.to_str().unwrap().to_owned());
        (answer.status().as_u16(), status)
    };
    for rpc in &rpcs {
        let grpc = ("content-type", "application/grpc");
        for (headers, expected) in [
            (&[("content-type", "text/plain")][..], (404, None)),
            (&[("content-type", "application/grpc-web")], (404, None)),
            (&[], (404, None)),
            (&[grpc, ("origin", "http://evil.example")], (200, Some("7".to_owned()))),
            (&[grpc, ("sec-fetch-site", "same-origin")], (200, Some("7".to_owned()))),
        ] {
            assert_eq!(over_http2(rpc, headers), expected, "{rpc} with {headers:?}");
        }
    }
    unharmed(&rig, &mut nodes[0]);
}

#[test]
fn node_accepts_only_its_own_host_names() {
    let rig = Rig::new();
    let options = ["--bootstrap", "--advertise", "node-1.example:9900", "--allow-host", "thrifty"];
    let node = rig.node("1", &rig.at(7000), &options);
    node.address();
    let asked = |host: &str| {
        until("it answers", || ask(&rig.at(7000), "GET /livez", &[&format!("host: {host}")], b"").ok()).status
    };
    for (host, status) in [
        ("thrifty:9900", 200),
        ("node-1.example", 200),
        ("localhost", 200),
        ("evil.example", 403),
        ("thrifty.evil.example", 403),
    ] {
        assert_eq!(asked(host), status, "{host}");
    }
    let wrong = rig.tool("storeserver", &["--allow-host", "http://thrifty"]);
    assert!(wrong.code == Some(2) && wrong.stderr.contains("write a host name"), "{wrong:?}");
}

#[test]
fn web_page_in_a_real_browser_reaches_no_rpc() {
    let rig = Rig::for_browser();
    let mut nodes = rig.ring_of(1);
    let listener = TcpListener::bind(rig.any_port()).unwrap();
    let page = format!("http://{}/", listener.local_addr().unwrap());
    let Some(_browser) = rig.browser(&page) else { return };
    let (rpcs, node) = (rpcs(), nodes[0].address());
    // The browser sends a request without preflight even if the page may not read the response.
    let script = format!(
        "<script>
        const ask = (path, init) => fetch('http://{node}' + path, {{ method: 'POST', ...init }}).then(() => 1, () => 0);
        const simple = {{ mode: 'no-cors', body: new Blob([new Uint8Array(5)]) }};
        const preflight = {{ headers: {{ 'content-type': 'application/grpc' }}, body: new Uint8Array(5) }};
        Promise.all({rpcs:?}.flatMap(rpc => [ask(rpc, simple), ask(rpc, preflight)]))
            .then(sent => fetch('/done/' + sent.reduce((a, b) => a + b)));
        </script>"
    );
    let (tell, told) = mpsc::channel();
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            let mut line = String::new();
            let _gone = BufReader::new(&stream).read_line(&mut line);
            let head = format!(
                "HTTP/1.1 200 OK\r\ncontent-type: text/html\r\nconnection: close\r\ncontent-length: {}",
                script.len()
            );
            let _gone = write!(&stream, "{head}\r\n\r\n{script}");
            if let Some(sent) = line.strip_prefix("GET /done/") {
                return tell.send(sent.split(' ').next().unwrap().to_owned()).unwrap();
            }
        }
    });
    let sent = until("the page has sent all of its requests", || told.try_recv());
    assert_eq!(sent, rpcs.len().to_string(), "each simple request is answered, and no other is sent");
    connect(&node).unwrap();
    unharmed(&rig, &mut nodes[0]);
}

/// The names in the list of keys.
const LISTED: &str = "[...keys.querySelectorAll('a')].map(link => link.textContent)";

/// An expression for the link with this text.
fn link(name: &str) -> String {
    format!("[...document.links].find(link => link.textContent == {})", json!(name))
}

/// Clicks a link as soon as it is there.
fn follow(browser: &mut Browser, name: &str) {
    browser.until(&format!("{}.click() ?? true", link(name)), json!(true));
}

#[test]
fn the_page_of_keys_follows_a_value_changes_it_conditionally_and_runs_nothing_stored() {
    let rig = Rig::for_browser();
    let nodes = rig.ring_of(1);
    let at = nodes[0].address();
    let put = |key: &str, value: &[u8]| {
        let stored = ask(&at, &format!("PUT /v1/kv/{key}?ttl=1h"), &["content-type: text/html"], value);
        assert_eq!(stored.unwrap().status, 204);
    };
    let get = || ask(&at, "GET /v1/kv/a/%3Cb%3E", &[], b"").unwrap();
    let script = "<img src=x onerror=\"document.title = 'ran'\">";
    put("a/%3Cb%3E", script.as_bytes());
    put("a/%ff", b"\x00\xff");
    put("a/json", br#"{"2":[12345678901234567890, {}],"1":"{\", "}"#);
    let Some(mut browser) = rig.browser(&format!("http://{at}/keys")) else { return };
    follow(&mut browser, "a/");
    let indented = "{\n  \"2\": [\n    12345678901234567890,\n    {}\n  ],\n  \"1\": \"{\\\", \"\n}";
    for (name, shown) in [("\\xff", "00 ff"), ("json", indented), ("<b>", script)] {
        follow(&mut browser, name);
        browser.until("value.textContent", json!(shown));
    }
    browser.until(&format!("facts.textContent.includes('{at}') && document.title"), json!("Keys"));

    browser.run("change.click(); editor.value = 'mine'");
    put("a/%3Cb%3E", b"theirs");
    browser.until("value.textContent", json!("theirs"));
    browser.run("save.click()");
    browser.until("said.textContent.includes('changed meanwhile, so nothing was done')", json!(true));
    browser.run("confirm = () => (window.asked = true) && false");
    follow(&mut browser, "json");
    browser.until("window.asked && location.hash", json!("#prefix=a/&key=a/%3cb%3e"));
    let expiry = get().header("thrifty-expires-at-ms").unwrap().to_owned();
    // A wrong clock must not change the expiry.
    browser.run("Date.now = () => 2 ** 42; editor.value = 'theirs and ' + editor.value; overwrite.click()");
    browser.until("editor.hidden && value.textContent", json!("theirs and mine"));
    let changed = get();
    assert_eq!(changed.header("content-type"), Some("text/html"));
    assert_eq!(changed.header("thrifty-expires-at-ms"), Some(&*expiry));
    for wrong in ["PUT /v1/kv/n?expires_at_ms=1", "POST /v1/kv/n?increment=1&ttl=1&expires_at_ms=1"] {
        assert_eq!(ask(&at, wrong, &[], b"").unwrap().status, 400, "{wrong}");
    }

    // The node does the write, but its answer is lost.
    browser.run("window.send = fetch; fetch = (...all) => send(...all).then(() => Promise.reject())");
    browser.run("change.click(); editor.value = 'lost'; save.click()");
    browser.until("said.textContent.startsWith('It is not known') && value.textContent", json!("lost"));
    browser.run("fetch = send; cancel.click()");

    browser.run("confirm = () => true; document.getElementById('delete').click()");
    browser.until(LISTED, json!(["..", "json", "\\xff"]));
    assert_eq!(get().status, 404);

    browser.run(r"prefix.value = 'a/\\xff'; search.requestSubmit()");
    browser.until(LISTED, json!(["..", "\\xff"]));

    put("jobs/hash", format!("{:032x}", 7).as_bytes());
    ask(&at, "PUT /v1/kv/jobs/7?ttl=1h", OF_LOCK, format!("{:032x} {script}", 7).as_bytes()).unwrap();
    browser.run("prefix.value = ''; locks.click()");
    browser.until("keys.textContent", json!(format!("jobs/7{script}")));
    browser.until("listed.textContent.startsWith('Locks: 1 among 4 keys') && document.title", json!("Keys"));
}

#[test]
fn the_page_of_keys_makes_keys_sets_expiries_and_edits_the_hashes_of_a_database() {
    let rig = Rig::for_browser();
    let nodes = rig.ring_of(1);
    let mut connection = crate::rig::redis::connect(&nodes[0]);
    let mut send = |words: &[&[u8]]| redis::Cmd::new().arg(words).query::<String>(&mut connection).unwrap();
    send(&[b"SET", b"user:0", b"of database 0"]);
    send(&[b"SELECT", b"3"]);
    send(&[b"HSET", b"user:1", b"name", b"Ann", b"photo", b"\xff"]);
    send(&[b"HSET", b"user:2", b"\xff", b"this name is no text"]);
    let Some(mut browser) = rig.browser(&format!("http://{}/keys", nodes[0].address())) else { return };
    browser.until("keys.textContent", json!("user:0text · 13 bytes"));
    browser.run("database.value = 3; fold.value = ':'; search.requestSubmit()");
    follow(&mut browser, "user:");
    browser.until("keys.textContent", json!("..1hash of Redis · 2 fields2hash of Redis · 1 field"));

    follow(&mut browser, "2");
    browser.until("value.textContent.includes('no text')", json!(true));
    browser.run("change.click(); save.click()");
    browser.until("said.textContent.includes('2 in database 3 was not changed')", json!(true));
    follow(&mut browser, "1");
    browser.until("value.textContent.includes('Ann') && !change.hidden", json!(true));
    browser.run("ttl.value = '1h'; expire.click()");
    browser.until(
        "keys.textContent.includes('expires') && !facts.textContent.includes('never') && !actions.disabled",
        json!(true),
    );
    browser.run(r#"change.click(); editor.value = editor.value.replace('"Ann"', 7); save.click()"#);
    browser.until("said.textContent.includes('a text in quotes')", json!(true));
    browser.run(r#"editor.value = editor.value.replace(7, '"Bob"'); save.click()"#);
    browser.until("editor.hidden && value.textContent.includes('Bob')", json!(true));
    assert_eq!(send(&[b"HGET", b"user:1", b"name"]), "Bob");
    assert_eq!(send(&[b"HSTRLEN", b"user:1", b"photo"]), "1");
    assert_ne!(send(&[b"TTL", b"user:1"]), "-1");

    let make = |browser: &mut Browser, key: &str, button: &str| {
        browser.run(&format!("opened.value = '{key}'; opening.requestSubmit()"));
        browser.until(&format!("{button}.hidden || {button}.click() || editor.hidden"), json!(false));
    };
    make(&mut browser, "user:3", "newHash");
    browser.run("ttl.value = '1h'; save.click()");
    browser.until(LISTED, json!(["..", "1", "2", "3"]));
    assert_eq!(send(&[b"HGET", b"user:3", b"field"]), "value");
    assert_ne!(send(&[b"TTL", b"user:3"]), "-1");

    make(&mut browser, "user:4", "newText");
    send(&[b"SET", b"user:4", b"theirs"]);
    browser.run("editor.value = 'mine'; save.click()");
    browser.until("said.textContent.includes('changed meanwhile') && value.textContent", json!("theirs"));
    assert_eq!(send(&[b"GET", b"user:4"]), "theirs");
}

#[test]
fn the_page_of_keys_shows_structures_as_tables_and_keeps_a_distant_expiry() {
    let rig = Rig::for_browser();
    let nodes = rig.ring_of(1);
    let at = nodes[0].address();
    let mut connection = crate::rig::redis::connect(&nodes[0]);
    let mut all = redis::pipe();
    all.hset("hash", "<b>", b"\xff").sadd("set", "a").zadd("zset", "a", "inf").zadd("zset", "b", 1.5);
    all.rpush("list", &["b", "a", "b"]).cmd("XADD").arg(&["stream", "5-1", "a", "1", "a", "<b>"]);
    all.exec(&mut connection).unwrap();
    // A date of JavaScript ends before this, and a number would round it.
    let distant = "9007199254740993";
    ask(&at, &format!("PUT /v1/kv/text?ttl=1&expires_at_ms={distant}"), &[], b"old").unwrap();
    let Some(mut browser) = rig.browser(&format!("http://{at}/keys")) else { return };
    let cells = "[...value.querySelectorAll('tr')].map(row => [...row.cells].map(cell => cell.textContent))";
    for (key, table) in [
        ("hash", json!([["field", "value"], ["<b>", "\\xff"]])),
        ("set", json!([["member"], ["a"]])),
        ("zset", json!([["member", "score"], ["b", "1.5"], ["a", "inf"]])),
        ("list", json!([["index", "element"], ["0", "b"], ["1", "a"], ["2", "b"]])),
        ("stream", json!([["id", "fields"], ["5-1", "a: 1\na: <b>"]])),
    ] {
        follow(&mut browser, key);
        browser.until(cells, table);
        browser.until("[...keys.querySelectorAll('[aria-current=true]')].map(it => it.text)", json!([key]));
    }
    follow(&mut browser, "text");
    browser.until("facts.textContent.includes('after the year 275000')", json!(true));
    browser.run("change.click(); editor.value = 'new'; save.click()");
    browser.until("editor.hidden && value.textContent", json!("new"));
    assert_eq!(ask(&at, "GET /v1/kv/text", &[], b"").unwrap().header("thrifty-expires-at-ms"), Some(distant));
}

#[test]
fn the_holder_of_a_lock_is_unknown_while_the_node_hangs() {
    let rig = Rig::for_browser();
    let nodes = rig.ring_of(1);
    let at = nodes[0].address();
    ask(&at, "PUT /v1/kv/job?ttl=1h", OF_LOCK, format!("{:032x} Ann", 7).as_bytes()).unwrap();
    let Some(mut browser) = rig.browser(&format!("http://{at}/keys#locks&key=job")) else { return };
    let holders =
        "[keys.querySelector('small').textContent, facts.textContent.match('Lock of(.*)Owners')?.[1]]";
    browser.until(holders, json!(["Ann", "Ann"]));
    let client = Arc::new(rig.client(std::slice::from_ref(&at)));
    let waiter = rig.runtime().spawn(async move { client.lock("job", "1h".parse().unwrap()).await });
    browser.until(holders, json!(["Ann · 1 waiting", "Ann"]));
    waiter.abort();
    browser.until(holders, json!(["Ann", "Ann"]));
    nodes[0].signal(Signal::STOP);
    browser.until(holders, json!(["unknown", "unknown"]));
    nodes[0].signal(Signal::CONT);
    ask(&at, "DELETE /v1/kv/job", &[], b"").unwrap();
    browser.until(holders, json!(["free", null]));
}

#[test]
fn a_removed_group_leaves_the_open_page() {
    let rig = Rig::for_browser();
    let nodes = rig.ring_of(1);
    let client = Arc::new(rig.client(&[nodes[0].address()]));
    let worker = rig.wait(client.election("work", GroupOptions::new("worker1"))).unwrap();
    let Some(mut browser) = rig.browser(&format!("http://{}/", nodes[0].address())) else { return };
    browser.until("groups.textContent.includes('worker1')", json!(true));
    rig.wait(worker.leave());
    rig.wait(client.remove_group("work", false)).unwrap();
    browser.until("groups.childElementCount", json!(0));
}

#[test]
fn a_wide_table_stays_inside_the_page() {
    let rig = Rig::for_browser();
    let nodes = rig.ring_of(1);
    let Some(mut browser) = rig.browser(&format!("http://{}/", nodes[0].address())) else { return };
    browser
        .until("document.readyState == 'complete' && nodes.textContent.includes('this node')", json!(true));
    // A long host name can't be wrapped.
    let too_wide = "nodes.querySelector('tbody th').append('a'.repeat(200));
        document.documentElement.scrollWidth > innerWidth";
    assert_eq!(browser.run(too_wide), json!(false));
}

#[test]
fn the_page_of_a_group_follows_its_workers_until_the_quorum_is_lost() {
    let rig = Rig::for_browser();
    let mut nodes = rig.ring_of(2);
    let at = nodes[0].address();
    let client = Arc::new(rig.client(std::slice::from_ref(&at)));
    let options = GroupOptions::new("<b>").shards(4).lease(Duration::from_secs(60));
    let worker = rig.wait(client.group("work", options)).unwrap();
    let Some(mut browser) = rig.browser(&format!("http://{at}/")) else { return };
    follow(&mut browser, "work");
    let rows = "[...workers.rows].map(row => `${row.cells[0].textContent}, ${row.cells[5].textContent}`)";
    browser.until(rows, json!(["<b>, 4 shards: 0-3"]));
    rig.wait(worker.leave());
    browser.until("facts.textContent.includes('Without a holder4 shards: 0-3')", json!(true));

    let broken = GroupOptions::new("next").shards(4).run(|_| std::future::ready(Err("no database")));
    let _next = rig.wait(client.group("work", broken)).unwrap();
    let isolated = "[...facts.querySelectorAll('bdi')].map(it => it.textContent)";
    browser.until(isolated, json!(["next", "no database"]));
    nodes[1].kill();
    browser.until("facts.textContent + workers.textContent", json!("Workers and holdersunknown"));
}
