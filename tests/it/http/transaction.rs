//! `POST /v1/transaction`.

use super::hostile::unharmed;
use super::{ends, told};
use crate::rig::{Node, Rig};
use serde_json::{Value, json};
use thrifty::core::record::MAX_VALUE_BYTES;
use thrifty::wire::tls::Tls;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const POST: &str = "POST /v1/transaction";

/// Sends a transaction, asserts the status of the response, and returns its JSON.
#[track_caller]
fn transact(node: &Node<'_>, transaction: &Value, status: u16) -> Value {
    told(&ends(node, POST, &[], transaction.to_string(), status))
}

/// One field of each result.
fn each(answer: &Value, field: &str) -> Value {
    answer["results"].as_array().unwrap().iter().map(|result| result[field].clone()).collect()
}

fn put(key: &str, value: &str) -> Value {
    json!({ "put": { "key": key, "value": value } })
}

fn add(key: &str, by: i64) -> Value {
    json!({ "increment": { "key": key, "by": by } })
}

#[test]
fn each_item_sees_those_before_it_and_has_its_result() {
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    let first =
        transact(&nodes[0], &json!({ "items": [put("a", "apple"), put("b", "bean"), put("c", "")] }), 200);
    let conditions = json!([
        { "key": "a", "version": first["results"][0]["version"] },
        { "key": "b", "value": "bean" },
        { "key": "c", "exists": true },
        { "key": "d", "exists": false },
    ]);
    let items = json!([
        { "get": { "key": "a" } },
        { "delete": { "key": "a" } },
        { "get": { "key": "a" } },
        { "touch": { "key": "b", "ttl": "1h" } },
        add("n", 40),
        add("n", 2),
        { "put": { "key_base64": "/w==", "value_base64": "/g==", "content_type": "x/y", "ttl": 60 } },
        { "get": { "key_base64": "/w==" } },
    ]);
    let done = transact(&nodes[1], &json!({ "conditions": conditions, "items": items }), 200);
    assert_eq!(each(&done, "status"), json!([200, 204, 404, 204, 200, 200, 204, 200]));
    let results = &done["results"];
    assert_eq!((&results[0]["value"], &results[0]["version"]), (&json!("apple"), &conditions[0]["version"]));
    assert_eq!((&results[4]["sum"], &results[5]["sum"]), (&json!(40), &json!(42)));
    assert_eq!((&results[7]["value_base64"], &results[7]["content_type"]), (&json!("/g=="), &json!("x/y")));

    let get = |key: &str, status| ends(&nodes[2], &format!("GET /v1/kv/{key}"), &[], "", status);
    get("a", 404);
    let number = get("n", 200);
    assert_eq!((number.text(), number.header("etag")), ("42", Some(&*results[5]["version"].to_string())));
    assert!(get("b", 200).header("thrifty-expires-at-ms").is_some());
    transact(&nodes[2], &json!({ "items": [{ "touch": { "key": "b", "ttl": "never" } }] }), 200);
    assert_eq!(get("b", 200).header("thrifty-expires-at-ms"), None);
    assert_eq!(transact(&nodes[0], &json!({ "items": [] }), 200), json!({ "results": [] }));
}

#[test]
#[ignore = "gate"]
fn a_failed_condition_is_named_and_nothing_is_done() {
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    let version =
        &transact(&nodes[0], &json!({ "items": [put("a", "apple")] }), 200)["results"][0]["version"];
    let holds = json!({ "key": "new", "exists": false });
    let check = |conditions: Value, items: Value, mut expected: Value| {
        let failed = transact(&nodes[1], &json!({ "conditions": conditions, "items": items }), 412);
        assert!(failed["error"].as_str().unwrap().contains("nothing was done"), "{failed}");
        expected["error"] = failed["error"].clone();
        assert_eq!(failed, expected);
        ends(&nodes[2], "GET /v1/kv/new", &[], "", 404);
    };
    let write = put("new", "value");
    let a_at = |position: usize| json!({ "position": position, "key": "a", "version": version });
    for (field, wrong) in [("exists", json!(false)), ("version", json!("5-1")), ("value", json!("apricot"))] {
        check(json!([holds, { "key": "a", field: wrong }]), json!([write]), a_at(1));
    }
    let missing = json!({ "position": 0, "key_base64": "/w==", "version": null });
    check(json!([{ "key_base64": "/w==", "exists": true }]), json!([write]), missing);
    check(json!([holds]), json!([write, { "delete": { "key": "a", "if_match": "5-1" } }]), a_at(2));
    let missing = json!({ "position": 1, "key": "b", "version": null });
    check(json!([]), json!([write, { "touch": { "key": "b", "ttl": 5 } }]), missing);
    // With only one key, too.
    check(
        json!([{ "key": "a", "exists": true }, { "key": "a", "value": "" }]),
        json!([put("a", "b")]),
        a_at(1),
    );

    ends(&nodes[1], POST, &[], json!({ "items": [write, add("a", 1)] }).to_string(), 409);
    ends(&nodes[2], "GET /v1/kv/new", &[], "", 404);
}

#[test]
fn an_invalid_transaction_does_nothing() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let with = |item: Value| json!({ "items": [put("a", "apple"), item] }).to_string();
    let valid = with(put("b", "bean"));
    ends(&nodes[0], POST, &[], with(put("", "no key")), 400);
    ends(&nodes[0], POST, &[], with(put("b", &"x".repeat(MAX_VALUE_BYTES + 1))), 400);
    ends(&nodes[0], POST, &[], with(json!({ "take": { "key": "b" } })), 400);
    ends(&nodes[0], POST, &["If-Match: *"], &valid, 400);
    ends(&nodes[0], &format!("{POST}?consistency=one"), &[], &valid, 400);
    ends(&nodes[0], "PUT /v1/transaction", &[], &valid, 405);
    unharmed(&nodes[0]);
}

#[test]
#[ignore = "gate"]
fn a_user_needs_the_right_for_each_key() {
    let rig = Rig::new();
    let nodes = crate::tls::ring(&rig);
    let at = nodes[0].address();
    let admin = |arguments: &[&str]| {
        rig.tool("storectl", &[&["--peer", &at, "--tls", "certs/admin"], arguments].concat())
    };
    admin(&["user", "add", "jobs", "--right", "write", "--prefix", "jobs/", "--save", "certs/jobs"]).ok();
    admin(&["user", "add", "jobs", "--right", "read", "--prefix", "plans/"]).ok();
    let tls = Tls::open(rig.data("certs/jobs").to_str().unwrap()).unwrap();
    let token = std::fs::read_to_string(rig.data("certs/jobs/token")).unwrap();
    let check = |conditions: Value, item: Value, status: u16| {
        let body = json!({ "conditions": conditions, "items": [add("jobs/count", 1), item] }).to_string();
        let (token, length) = (token.trim(), body.len());
        let request = format!(
            "{POST} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\nauthorization: Bearer {token}\r\n\
             content-length: {length}\r\n\r\n{body}"
        );
        let mut answer = String::new();
        rig.wait(async {
            let mut stream = tls.connect(TcpStream::connect(&at).await.unwrap()).await.unwrap();
            stream.write_all(request.as_bytes()).await.unwrap();
            stream.read_to_string(&mut answer).await.unwrap();
        });
        assert!(answer.starts_with(&format!("HTTP/1.1 {status}")), "{body}: {answer}");
    };
    check(json!([{ "key": "plans/1", "exists": false }]), json!({ "get": { "key": "plans/2" } }), 200);
    check(json!([]), put("plans/1", "mine"), 403);
    check(json!([]), json!({ "get": { "key": "secret" } }), 403);
    // A condition would tell something about its key.
    check(json!([{ "key": "secret", "exists": true }]), put("jobs/1", "waiting"), 403);
    assert_eq!(admin(&["get", "jobs/count"]).ok(), "1");
}
