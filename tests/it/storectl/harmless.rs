//! The tools alter no data on its way, touch no keys of others, and print no secrets.

use super::Ctl;
use crate::rig::{Rig, addresses};
use thrifty::client::{Item, PutOptions};
use thrifty::wire::bearer::BearerToken;

#[test]
fn an_import_from_etcd_makes_no_leased_key_permanent_and_no_value_empty() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let ctl = Ctl::new(&rig, &nodes[0]);
    let import = |export: &str| ctl.fed(&["import", "--from", "etcd"], export.as_bytes());
    let ended = import(r#"{"kvs":[{"key":"YQ==","value":"eA==","lease":7},{"key":"Yg==","value":"eA=="}]}"#);
    assert!(ended.code == Some(4) && ended.stderr.contains("\"a\": it has a lease"), "{ended:?}");
    import(r#"{"kvs":[{"key":"Yg=="}]}"#).fails(4, &["--keys-only", "nothing was stored"]);
    assert_eq!(ctl.run(&["ls"]).ok(), "b\n");
    assert_eq!(ctl.run(&["get", "b"]).ok(), "x");
}

#[test]
fn a_dry_run_of_a_file_names_all_broken_lines_and_changes_nothing() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let ctl = Ctl::new(&rig, &nodes[0]);
    std::fs::write(rig.folder().join("in"), format!("{{\"key\":1,\"value\":1}}\n{}", "broken\n".repeat(30)))
        .unwrap();
    let ended = ctl.run(&["import", "in", "--dry-run", "--keep-going"]);
    assert_eq!((ended.code, &ended.stdout[..]), (Some(4), &b"would have stored 1 key\n"[..]));
    assert_eq!(ended.stderr.matches(" is left out: ").count(), 30, "{ended:?}");
    ctl.run(&["import", "in", "--dry-run"]).fails(2, &["line 2", "has changed nothing"]);
    ctl.run(&["import", "in", "--exactly"]).fails(2, &["--from redis://"]);
    assert!(!rig.folder().join("in.imported").exists());
    assert_eq!(ctl.run(&["ls"]).ok(), "");
}

#[test]
fn only_newer_keeps_values_that_are_written_during_the_import() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let client = rig.client(&addresses(&nodes));
    let keys = Vec::from_iter((0..300).map(|number| format!("k{number}")));
    let lines =
        keys.iter().map(|key| format!("{{\"key\":\"{key}\",\"value\":\"old\",\"version\":\"1-1\"}}\n"));
    std::fs::write(rig.folder().join("in"), lines.collect::<String>()).unwrap();
    let import = rig.tool_begun("storectl", &["--peer", &nodes[0].address(), "import", "in", "--only-newer"]);
    for some in keys.chunks(5) {
        let puts = some.iter().map(|key| Item::Put(key.clone().into(), "new".into(), PutOptions::default()));
        assert!(rig.wait(client.batch(puts.collect())).iter().all(Result::is_ok));
    }
    assert!(import.wait_with_output().unwrap().status.success());
    assert!(rig.wait(client.get_many(keys)).unwrap().into_iter().all(|found| found.unwrap().value == "new"));
}

#[test]
fn example_data_and_benchmarks_leave_the_keys_of_others_alone() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let ctl = Ctl::new(&rig, &nodes[0]);
    let own = ["A", "0000000000000000"];
    for key in own {
        ctl.run(&["put", key, "mine"]).ok();
    }
    ctl.run(&["prime"]).fails(4, &["stored 25 keys", "under A"]);
    for load in ["put", "scan", "delete"] {
        rig.tool("storebench", &[load, "--peer", &ctl.peer, "--keys=1", "--requests=2", "--warmup=0"]).ok();
    }
    for key in own {
        assert_eq!(ctl.run(&["get", key]).ok(), "mine");
    }
    ctl.run(&["del", "A"]).ok();
    assert_eq!(ctl.run(&["prime"]).ok(), "stored 26 keys, A = Alpha to Z = Zulu\n");
}

#[test]
fn errors_repeat_no_password_and_no_token() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let peer = nodes[0].address();
    let url = format!("redis://ann:sesame@{peer}");
    let token = BearerToken::generate("ring", "ann");
    rig.tool("storectl", &["--peer", &peer, "import", "--from", &url]).fails(2, &["REDISCLI_AUTH"]);
    for (program, words) in [
        ("storectl", &["import", "--from", &url][..]),
        ("storectl", &["import", "--from", &format!(":sesame@{peer}")]),
        ("storectl", &["import", &url]),
        ("storectl", &["import", "file", &url]),
        ("storeget", &["a", "--peer", &url]),
        ("storeget", &["a", "--tls", &token]),
    ] {
        let ended = rig.tool(program, &[&["--peer", &peer], words].concat());
        assert_eq!(ended.code, Some(2), "{ended:?}");
        assert!(!ended.stderr.contains("sesame") && !ended.stderr.contains(&token), "{ended:?}");
    }
}
