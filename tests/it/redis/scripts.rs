//! Scripts that clients name by their hashes, at another node than they have sent them to.

use crate::rig::redis::connect;
use crate::rig::{Rig, Signal, until};

#[test]
#[ignore = "gate"]
fn a_script_is_known_at_all_nodes_until_it_is_flushed() {
    let rig = Rig::new();
    let nodes = rig.ring_in_memory(&[]);
    let mut all = nodes.each_ref().map(connect);
    let hash = all[0].say("SCRIPT LOAD return(7)");
    let run = format!("EVALSHA {hash} 0");
    until("the next node finds it", || (all[1].say(&run) == "7").then_some(()));
    until("so does a MULTI", || (["MULTI", &run, "EXEC"].map(|it| all[2].say(it))[2] == "7").then_some(()));
    // This node misses the flush, or gets it late.
    nodes[0].signal(Signal::STOP);
    assert_eq!(all[1].say("SCRIPT FLUSH"), "OK");
    nodes[0].signal(Signal::CONT);
    assert!(all[1].say(&run).starts_with("NOSCRIPT"));
    until("the other one has forgotten it", || {
        (all[2].say(&format!("SCRIPT EXISTS {hash}")) == "0").then_some(())
    });
}
