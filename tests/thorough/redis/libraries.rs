//! Compares Lua's libraries `cmsgpack` and `struct` with those of Redis.

use crate::rig::redis::{connect, connect_to};
use crate::rig::{Rig, setting};

const SCRIPT: &str = include_str!("libraries.lua");

#[test]
fn generated_calls_have_the_same_results_as_in_redis() {
    let rig = Rig::new();
    let Some((_redis, address)) = rig.redis_server() else { return };
    let node = rig.ring_of(1).remove(0);
    let mut servers = [connect(&node), connect_to(&address)];
    for seed in 0..setting("REDIS_SEEDS").unwrap_or(1000) {
        let [ours, theirs] = servers.each_mut().map(|server| {
            let lines: Vec<Vec<u8>> = redis::cmd("EVAL").arg(SCRIPT).arg(0).arg(seed).query(server).unwrap();
            Vec::from_iter(lines.iter().map(|line| line.escape_ascii().to_string()))
        });
        assert_eq!(ours.len(), theirs.len());
        for (ours, theirs) in ours.iter().zip(&theirs) {
            assert_eq!(ours, theirs, "seed {seed}");
        }
    }
}
