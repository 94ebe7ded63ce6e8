//! A node in a container with little memory.

use crate::rig::Rig;
use crate::rig::http::metrics;
use crate::rig::redis::connect;

#[test]
#[ignore = "gate"]
fn node_with_little_memory_warns_shrinks_its_budgets_and_takes_the_largest_transaction() {
    let rig = Rig::new();
    let Some(mut node) = rig.ring_with_memory(1, 128).and_then(|mut nodes| nodes.pop()) else { return };
    node.says("may use only 128 MiB of memory");
    let doctor = rig.tool("storectl", &["--peer", &node.address(), "doctor"]);
    assert!(String::from_utf8_lossy(&doctor.stdout).contains("may use only 128 MiB of memory"), "{doctor:?}");
    assert_eq!(metrics(&node)["thrifty_request_memory_limit_bytes"], f64::from(320 << 20));

    let mut multi = redis::pipe();
    for key in 0..30 {
        multi.cmd("SET").arg(key).arg(vec![b'v'; 1 << 20]);
    }
    multi.atomic().exec(&mut connect(&node)).unwrap();
}
