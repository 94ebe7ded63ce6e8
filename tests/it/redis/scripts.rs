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

#[test]
#[ignore = "gate"]
fn script_exists_finds_as_many_scripts_of_another_node_as_a_node_remembers() {
    let rig = Rig::new();
    let nodes = rig.ring_in_memory(&[]);
    let load = |node, numbers: std::ops::Range<u32>| {
        let mut commands = redis::pipe();
        for number in numbers {
            commands.cmd("SCRIPT").arg("LOAD").arg(format!("return {number}"));
        }
        commands.query::<Vec<String>>(&mut connect(node)).unwrap()
    };
    let hashes = load(&nodes[0], 0..1000);
    // These have to give way.
    load(&nodes[1], 1000..1500);
    let mut redis = connect(&nodes[1]);
    let mut count_known = || {
        let exists: Vec<usize> = redis::cmd("SCRIPT").arg("EXISTS").arg(&hashes).query(&mut redis).unwrap();
        exists.into_iter().sum::<usize>()
    };
    // A busy member may answer too late. The next command then finds the rest.
    let mut known = 0;
    let mut largest_step = 0;
    until("all are found", || {
        let before = std::mem::replace(&mut known, count_known());
        largest_step = largest_step.max(known - before);
        (known == hashes.len()).then_some(())
    });
    assert!(largest_step > 16, "one command has found at most {largest_step}");
}
