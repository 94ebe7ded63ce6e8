//! Two nodes are cut off from each other, and both reach the others. So all stay up in gossip.

use crate::rig::http::{ask, metrics};
use crate::rig::{Network, Node, Rig, until};

pub(crate) fn all_say(nodes: &[Node<'_>], metric: &str, is_right: impl Fn(f64) -> bool) {
    for node in nodes {
        until(format!("{metric} of node {} is right", node.name()), || {
            let value = *metrics(node).get(&format!("thrifty_{metric}")).ok_or("it is missing")?;
            if is_right(value) { Ok(()) } else { Err(value.to_string()) }
        });
    }
}

#[test]
fn the_signals_show_the_cut_and_the_outage_after_one_more_failure() {
    let Some(network) = Network::make(4) else { return };
    let rig = Rig::new();
    let at = Vec::from_iter((0..4).map(|place| network.address(place)));
    let start = |place: usize| {
        let how = if place == 0 { "--bootstrap".into() } else { format!("--peer={}", at[0]) };
        rig.node_in(Some(&network.namespace(place)), &place.to_string(), &at[place], &["--insecure", &how])
    };
    let mut nodes = Vec::from_iter((0..4).map(start));
    rig.settled(&nodes);
    let doctor_says = |place: usize, words: &str| {
        until(format!("doctor says {words:?}"), || {
            let said =
                String::from_utf8(rig.tool("storectl", &["--peer", &at[place], "doctor"]).stdout).unwrap();
            if said.contains(words) { Ok(()) } else { Err(said) }
        })
    };

    network.cut(0, 1);
    nodes[0].says("this node can't reach it");
    all_say(&nodes[..2], "members_unreachable", |it| it == 1.0);
    all_say(&nodes, "nodes_may_fail", |it| it == 0.0);
    all_say(&nodes, "segments_without_quorum", |it| it == 0.0);
    (0..3).for_each(|place| doctor_says(place, "check the network between them"));

    // Only the third node still reaches both sides, and it doesn't own this key.
    let layout = rig.layout(&at[2]).unwrap();
    let third = layout.members.iter().find(|member| member.address.as_str() == at[2]).unwrap().id;
    let is_of_others = |key: &String| layout.slot(third, layout.segment(key.as_bytes())).is_none();
    let key = (0..u32::MAX).map(|number| number.to_string()).find(is_of_others).unwrap();
    let is_written = || ask(&at[2], &format!("PUT /v1/kv/{key}"), &[], b"apple").unwrap().status == 204;
    nodes[3].kill();
    all_say(&nodes[..3], "segments_without_quorum", |it| it > 0.0);
    doctor_says(2, "have no quorum: repair the network");
    assert!(!is_written());

    network.heal();
    all_say(&nodes[..3], "members_unreachable", |it| it == 0.0);
    all_say(&nodes[..3], "segments_without_quorum", |it| it == 0.0);
    until("the key can be written", || is_written().then_some(()));
}
