//! The metrics for Prometheus.

use crate::rig::http::{ask, metrics};
use crate::rig::{Node, Rig, not_tested, until};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use thrifty::client::ClientConfig;

#[test]
fn metrics_follow_what_happens() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    let before = until("all members are up", || {
        Some(metrics(&nodes[0])).filter(|metrics| metrics["thrifty_members{state=\"up\"}"] == 3.0)
    });
    assert_eq!((before["thrifty_nodes_may_fail"], before["thrifty_segments_without_all_owners"]), (1.0, 0.0));
    assert_eq!((before["thrifty_ready"], before["thrifty_keys"]), (1.0, 0.0));

    // On a busy machine, a second coordinator would repeat a slow put and count it, too. A fallback rules repeats out.
    let config = ClientConfig { fallback_to_one: true, ..ClientConfig::default() };
    let client = rig.client_with(&[nodes[0].address()], config);
    for key in 0..10 {
        rig.wait(client.put(format!("{key}"), "value")).unwrap();
    }
    rig.wait(client.get("none")).unwrap();
    let after: Vec<_> = nodes.iter().map(metrics).collect();
    let count = |kind, outcome| {
        let labels = format!("{{kind=\"{kind}\",consistency=\"quorum\",outcome=\"{outcome}\"}}");
        let name = format!("thrifty_request_duration_seconds_count{labels}");
        after.iter().filter_map(|metrics| metrics.get(&name)).sum::<f64>()
    };
    assert_eq!(count("put", "answered"), 10.0);
    // A slow read also goes to the next owner, and each one that answers counts it.
    std::assert_matches!(count("get", "answered") as u32, 1..=3);
    assert_eq!(count("put", "unknown"), 0.0);
    until("every node has synced its disk", || {
        let synced = |node: &Node<'_>| metrics(node)["thrifty_sync_duration_seconds_count"] > 0.0;
        nodes.iter().all(synced).then_some(())
    });

    for gone in [2, 1] {
        nodes[gone].kill();
        rig.sees_down(&nodes[0].address(), &nodes[gone].address());
    }
    let alone = metrics(&nodes[0]);
    assert_eq!((alone["thrifty_members{state=\"down\"}"], alone["thrifty_nodes_may_fail"]), (2.0, 0.0));
    assert_eq!(alone["thrifty_segments_without_quorum"], alone["thrifty_segments"]);

    let address = nodes[0].address();
    nodes[0].kill();
    nodes[0] = rig.node("1", &address, &[]);
    until("the node has its layout", || rig.layout(&address));
    let restarted = metrics(&nodes[0]);
    assert_eq!(restarted["thrifty_members{state=\"up\"}"], 1.0, "it has reached no other member");
    assert_eq!(restarted["thrifty_segments_without_quorum"], alone["thrifty_segments"]);
}

/// A file of the folder `deploy`.
fn deployed(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy").join(name)
}

/// The names of thrifty's metrics in a text, without the endings that Prometheus gives to the parts of a histogram.
fn named(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_lowercase() && c != '_');
    let base =
        |word| ["_bucket", "_count", "_sum"].into_iter().find_map(|part| str::strip_suffix(word, part));
    words.filter(|word| word.starts_with("thrifty_")).map(|word| base(word).unwrap_or(word)).collect()
}

#[test]
#[ignore = "gate"]
fn alerts_and_dashboard_use_metrics_that_exist() {
    let rig = Rig::new();
    let nodes = rig.ring_of(2);
    rig.tool("storectl", &["--peer", &nodes[0].address(), "prime"]).ok();
    rig.tool("storectl", &["--peer", &nodes[0].address(), "scrub"]).ok();
    rig.tool("storectl", &["--peer", &nodes[0].address(), "backup", "b"]).ok();
    rig.tool("storectl", &["--peer", &nodes[0].address(), "group", "run", "g", "--name", "a", "--", "true"])
        .ok();
    let answer = until("the node has compared its clock with the other's, and manages the group", || {
        ask(&nodes[0].address(), "GET /v1/groups/g", &[], b"").unwrap();
        // Only the leader counts writes, but any owner counts its reads.
        ask(&nodes[0].address(), "GET /v1/kv/A", &[], b"").unwrap();
        let answer = ask(&nodes[0].address(), "GET /metrics", &[], b"").unwrap();
        ["thrifty_clock_ahead_seconds", "thrifty_group_", "thrifty_request_duration_seconds"]
            .iter()
            .all(|it| answer.text().contains(it))
            .then_some(answer)
    });
    let mut there = named(answer.text());
    // Only a node with TLS has this one.
    there.insert("thrifty_certificate_expires_soon");
    // Only a ring with zones has this one.
    there.insert("thrifty_may_lose_zone");
    let (alerts, dashboard) = (
        fs::read_to_string(deployed("alerts.yml")).unwrap(),
        fs::read_to_string(deployed("grafana.json")).unwrap(),
    );
    for text in [&alerts, &dashboard] {
        let unknown: Vec<_> = named(text).difference(&there).copied().collect();
        assert!(unknown.is_empty() && !named(text).is_empty(), "{unknown:?}");
    }

    // The queries of the dashboard, as rules that promtool can check.
    let dashboard: Value = serde_json::from_str(&dashboard).unwrap();
    let targets =
        dashboard["panels"].as_array().unwrap().iter().flat_map(|panel| panel["targets"].as_array().unwrap());
    let queries = targets.map(|target| {
        let query = target["expr"].as_str().unwrap().replace("$__rate_interval", "5m");
        json!({ "record": "a_query", "expr": query })
    });
    let rules = json!({ "groups": [{ "name": "dashboard", "rules": queries.collect::<Vec<_>>() }] });
    let queries = rig.data("queries.json");
    fs::write(&queries, rules.to_string()).unwrap();
    for (check, file) in
        [("check", deployed("alerts.yml")), ("check", queries), ("test", deployed("alerts_test.yml"))]
    {
        match Command::new("promtool").args([check, "rules"]).arg(&file).output() {
            Ok(ran) => assert!(ran.status.success(), "{file:?}: {}", String::from_utf8_lossy(&ran.stderr)),
            Err(_) => return not_tested("the alert rules, because promtool is not installed"),
        }
    }
}
