//! Transactions through the tools. Those of the Rust client run in simulated time.

use crate::rig::gates::{get, is, post};
use crate::rig::redis::connect;
use crate::rig::{Node, Rig, addresses};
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
    let half_of_an_apple = "\u{feff}put fruit ".encode_utf16().chain([0xd83c, 0x0a]);
    std::fs::write(rig.folder().join("half"), Vec::from_iter(half_of_an_apple.flat_map(u16::to_le_bytes)))
        .unwrap();
    storectl(&["transact", "half"], "").fails(2, &["half of a character", "nothing was done"]);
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
            "--key-bytes=8",
            "--callers=4",
            "--requests=50",
            "--warmup=0",
            "--json",
        ];
        let report = rig.tool("storebench", &[&load[..], &["--peer", &peer]].concat()).json();
        assert_eq!(report["errors"]["invalid"], 0, "{report}");
        assert_eq!(
            rig.wait(client.get_many(["~bench/0", "~bench/1", "~bench/2"]))
                .unwrap()
                .into_iter()
                .map(number)
                .sum::<i64>(),
            0
        );
    }
}

#[test]
#[ignore = "gate"]
fn a_request_with_the_idempotency_key_of_the_manual_takes_effect_once() {
    let (_, recipe) =
        include_str!("../../docs/use/transactions.md").split_once("## An idempotency key").unwrap();
    let quoted = |before, quote| recipe.split_once(before).unwrap().1.split(quote).nth(1).unwrap();
    let (script, transaction) = (quoted(" eval ", '"'), quoted(" -d ", '\''));
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    let send = |node: &Node<'_>| {
        let mut eval = redis::cmd("EVAL");
        let sum: String =
            eval.arg(script).arg(&["2", "receipt/41", "bob", "30"]).query(&mut connect(node)).unwrap();
        assert_eq!(sum, "30");
        post(&node.address(), "/v1/transaction", transaction.as_bytes())
    };
    assert_eq!(send(&nodes[0]).status, 200);
    let gone = nodes[0].address();
    nodes[0].kill();
    nodes[1..].iter().for_each(|node| rig.sees_down(&node.address(), &gone));
    let again = send(&nodes[1]);
    assert_eq!(again.status, 412);
    assert_eq!(serde_json::from_str::<serde_json::Value>(again.text()).unwrap()["position"], 0);
    is(&get(&nodes[2].address(), "/v1/kv/bob"), 200, "60");
    let receipts = rig.wait(rig.client(&addresses(&nodes[1..])).get_many(["receipt/41", "receipt/42"]));
    assert!(receipts.unwrap().into_iter().all(|receipt| receipt.unwrap().expires_at_ms.is_some()));
}
