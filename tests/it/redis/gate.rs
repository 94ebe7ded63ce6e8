//! The port of `--gate redis` in a ring with users.

use super::logins::user;
use super::transactions::replies;
use crate::rig::redis::connect_to;
use crate::rig::{Rig, until};
use crate::tls::certify;

#[test]
fn the_gate_demands_a_token_from_the_first_user_on() {
    let rig = Rig::new();
    certify(&rig, "certs");
    let gate = rig.at(6379);
    let options = ["--tls", "certs/node", "--bootstrap", "--gate", &format!("redis={gate}")];
    let mut node = rig.node("1", &rig.any_port(), &options);
    node.says("started ring");
    let mut earlier = connect_to(&gate);
    until("the gate serves", || (earlier.say("SET secret 1") == "OK").then_some(()));
    assert_eq!(earlier.say("SLOWLOG RESET"), "OK");
    let mut subscriber = connect_to(&gate);
    assert_eq!(subscriber.say("SUBSCRIBE news"), "subscribe news 1");

    let ann = user(&rig, &node, "ann", "ann/");
    assert_eq!(replies(&mut earlier, "GET secret; KEYS *; PUBLISH news x"), "NOAUTH; NOAUTH; NOAUTH");
    assert_eq!(subscriber.next(), "closed");
    let token = ann.strip_prefix("ann ").unwrap();
    for (commands, expected) in [
        ("PING; GET secret; AUTH default any; GET secret", "NOAUTH; NOAUTH; WRONGPASS; NOAUTH"),
        (&format!("AUTH {token}; SET ann/a 1; GET secret"), "OK; OK; NOPERM"),
        (&format!("AUTH {ann}; GET ann/a; RESET; GET ann/a"), "OK; 1; RESET; NOAUTH"),
    ] {
        assert_eq!(replies(&mut connect_to(&gate), commands), expected, "{commands}");
    }

    rig.tool("storectl", &["--peer", &node.address(), "--tls", "certs/admin", "user", "rm", "ann"]).ok();
    let after_the_last_user = replies(&mut connect_to(&gate), &format!("GET secret; AUTH {ann}"));
    assert_eq!(after_the_last_user, "NOAUTH; WRONGPASS");
}

#[test]
fn without_users_the_gate_has_no_password() {
    let rig = Rig::new();
    let gate = rig.at(6379);
    let node = rig.node("1", &rig.any_port(), &["--bootstrap", "--gate", &format!("redis={gate}")]);
    rig.settled(std::slice::from_ref(&node));
    assert_eq!(replies(&mut connect_to(&gate), "AUTH default any; AUTH any; SET a 1"), "OK; ERR; OK");
}
