//! Transactions through the tools. Those of the Rust client run in simulated time.

use crate::rig::{Rig, addresses};
use thrifty::client::Found;

fn number(found: Option<Found>) -> i64 {
    found.map_or(0, |found| str::from_utf8(&found.value).unwrap().parse().unwrap())
}

#[test]
fn the_tools_run_transactions() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let peer = nodes[0].address();
    let storectl = |arguments: &[&str], input: &str| {
        rig.tool_fed("storectl", &[&["--peer", &peer], arguments].concat(), input.as_bytes())
    };
    let pay = "\u{feff}# once\r\nif absent paid\r\nput paid \"by Ann\"\r\n\
               incr ann -30\r\nincr 'b b' 30\r\nget paid\r\nget x";
    assert_eq!(storectl(&["transact"], pay).silent(), "ann -30\n\"b b\" 30\npaid \"by Ann\"\nx\n");
    std::fs::write(rig.folder().join("pay"), pay).unwrap();
    storectl(&["transact", "pay"], "").fails(4, &["line 2", "\"paid\"", "nothing was done"]);
    storectl(&["transact"], "del ann\ntouch x 1h").fails(4, &["line 2", "no value"]);
    storectl(&["transact"], "del ann\nput a b c").fails(2, &["line 2", "quotes"]);
    storectl(&["transact", "missing"], "").fails(2, &["can't read missing"]);
    let ann = storectl(&["transact", "--json"], "get ann").json();
    assert_eq!((&ann["key"], &ann["value"]), (&"ann".into(), &"-30".into()));
    storectl(&["transact"], &format!("if version ann {}\ndel ann", ann["version"])).silent();

    let locked = |command: &[&str]| {
        storectl(&[&["lock", "--text", "Ann's \"job\"", "job", "--"], command].concat(), "")
    };
    let program = crate::rig::program("storectl");
    let write = r#"printf '%s\nincr runs' "$THRIFTY_LOCK_CONDITION" | tee late | "$0" --peer "$1" transact"#;
    assert_eq!(locked(&["sh", "-c", write, program, &peer]).silent(), "runs 1\n");
    storectl(&["transact", "late"], "").fails(4, &["line 1", "\"job\""]);
    locked(&[program, "--peer", &peer, "lock", "--no-wait", "job", "--", "true"])
        .fails(4, &["held by Ann's"]);

    let client = rig.client(&addresses(&nodes));
    for way in ["--preload", "--increments"] {
        let load = [
            "transfer",
            way,
            "--keys=3",
            "--key-bytes=1",
            "--callers=4",
            "--requests=50",
            "--warmup=0",
            "--json",
        ];
        let report = rig.tool("storebench", &[&load[..], &["--peer", &peer]].concat()).json();
        assert_eq!(report["errors"]["invalid"], 0, "{report}");
        assert_eq!(
            rig.wait(client.get_many(["0", "1", "2"])).unwrap().into_iter().map(number).sum::<i64>(),
            0
        );
    }
}
