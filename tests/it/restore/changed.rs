//! A plain restore mixes no two states of a ring, and no restore gives anybody access.

use super::{alone, storectl};
use crate::rig::{Node, Ran, Rig, until};
use crate::tls;
use serde_json::json;

fn typed(rig: &Rig, node: &Node<'_>, line: &str) -> Ran {
    storectl(rig, node, &Vec::from_iter(line.split(' ')))
}

#[test]
fn plain_restore_refuses_a_ring_that_has_changed() {
    let rig = Rig::new();
    let old = alone(&rig, "old", &["--segments", "64"]);
    let new = alone(&rig, "new", &["--segments", "4"]);
    for line in ["put voucher 30 --ttl 1h", "put balance 0", "backup b"] {
        typed(&rig, &old, line).ok();
    }
    let saved = typed(&rig, &old, "export").ok();
    for node in [&old, &new] {
        let run = |line: &str| typed(&rig, node, line);
        run("restore b").ok();
        for (change, why) in [
            ("del voucher", "lacks keys"),
            ("put balance 30", "other values"),
            ("touch voucher 2h", "other values"),
            ("put other x", "not in the backup"),
        ] {
            assert_eq!(run("restore b").ok(), "stored 0 keys\n");
            run(change).ok();
            let before = run("export").ok();
            run("restore b").fails(4, &[why, "--merge", "--exactly"]);
            assert_eq!(run("export").ok(), before);
            run(&format!("restore b --exactly --ring {}", rig.ring())).ok();
        }
    }
    assert_eq!(typed(&rig, &old, "export").ok(), saved);
}

#[test]
#[ignore = "gate"]
fn interrupted_restore_continues_without_a_flag() {
    let rig = Rig::new();
    let old = alone(&rig, "old", &[]);
    let new = alone(&rig, "new", &[]);
    let lines: String = (0..20_000).map(|key| format!("{}\n", json!({"key": key, "value": "v"}))).collect();
    rig.tool_fed("storectl", &["--peer", &old.address(), "import"], lines.as_bytes()).ok();
    typed(&rig, &old, "backup b").ok();
    let keys = || typed(&rig, &new, "ls").ok().lines().count();

    let mut tool = rig.tool_begun("storectl", &["--peer", &new.address(), "restore", "b"]);
    until("some keys are restored", || (keys() > 0).then_some(()));
    tool.kill().unwrap();
    assert_eq!(tool.wait().unwrap().code(), None, "it had ended: the test needs more keys");
    typed(&rig, &new, "restore b").ok();
    assert_eq!(keys(), 20_000);
}

#[test]
fn restore_revives_no_removed_token() {
    let rig = Rig::new();
    tls::certify(&rig, "certs");
    let old = tls::lone_node(&rig);
    let new = with_tls(&rig, "new");
    let admin = |node, line: &str| typed(&rig, node, &format!("--tls certs/admin {line}")).ok();
    for line in ["put a apple", "user add jobs --right read --save jobs", "backup b"] {
        admin(&old, line);
    }
    admin(&new, "restore b");
    for node in [&old, &new] {
        assert_eq!(typed(&rig, node, "--tls jobs get a").ok(), "apple");
        admin(node, "user rm jobs");
        for mode in [String::new(), " --merge".into(), format!(" --exactly --ring {}", rig.ring())] {
            admin(node, &format!("restore b{mode}"));
            typed(&rig, node, "--tls jobs get a").fails(3, &["token"]);
        }
    }
}

#[test]
fn backup_without_its_users_opens_no_keys_to_all_clients() {
    let rig = Rig::new();
    tls::certify(&rig, "certs");
    let old = tls::lone_node(&rig);
    let new = with_tls(&rig, "new");
    let run = |node, who: &str, line: &str| typed(&rig, node, &format!("--tls {who} {line}"));
    run(&old, "certs/client", "backup empty").silent();
    for line in
        ["put a apple", "user add client --right read --prefix x", "user add saver --right read --save saver"]
    {
        run(&old, "certs/admin", line).ok();
    }
    run(&old, "saver", "backup b").ok();

    for who in ["certs/admin", "certs/client"] {
        run(&new, who, "restore b").fails(4, &["no key was restored", "user add client"]);
    }
    assert_eq!(run(&new, "certs/client", "ls").ok(), "");
    // Its ring had no users.
    run(&new, "certs/client", "restore empty").ok();
    run(&new, "certs/admin", "user add client --right read --prefix x").ok();
    run(&new, "certs/admin", "restore b").ok();
    assert_eq!(run(&new, "certs/admin", "get a").ok(), "apple");
}

/// Another ring of one node, with the certificates in `certs`.
fn with_tls<'r>(rig: &'r Rig, name: &str) -> Node<'r> {
    let mut node = rig.node(name, &rig.any_port(), &["--tls", "certs/node", "--bootstrap", "--memory"]);
    node.says("started ring");
    node
}
