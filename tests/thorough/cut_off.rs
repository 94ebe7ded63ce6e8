//! A node is cut off for a moment, while the writes of its clients wait in its kernel.

use crate::rig::{Network, Rig, redis, until};

/// Whether a connection of this node's machine has lost packets that it has not delivered since.
fn is_resending(network: &Network, place: usize) -> bool {
    const RETRANSMISSIONS_COLUMN: usize = 6;
    let sockets = network.inside(place, || std::fs::read_to_string("/proc/thread-self/net/tcp")).unwrap();
    let mut counts = sockets.lines().skip(1).map(|line| line.split_whitespace().nth(RETRANSMISSIONS_COLUMN));
    counts.any(|count| count != Some("00000000"))
}

#[test]
fn write_that_was_forwarded_into_a_cut_does_not_replace_a_newer_one() {
    let Some(network) = Network::make(4) else { return };
    let rig = Rig::new();
    let start = |place: usize| {
        let how = if place == 0 { "--bootstrap".into() } else { format!("--peer={}", network.address(0)) };
        let namespace = network.namespace(place);
        rig.node_in(Some(&namespace), &place.to_string(), &network.address(place), &["--insecure", &how])
    };
    let mut nodes = Vec::from_iter((0..4).map(start));
    rig.settled(&nodes);
    // An owner would repeat the write itself, and its lock would keep the first attempt out.
    let layout = rig.layout(&network.address(0)).unwrap();
    let id = layout.members.iter().find(|member| member.address.as_str() == network.address(1)).unwrap().id;
    let is_of_others = |key: &String| layout.slot(id, layout.segment(key.as_bytes())).is_none();
    let key = (0..u32::MAX).map(|number| number.to_string()).find(is_of_others).unwrap();
    let set = |value: &str| format!("SET {key} {value}");
    let mut cut_off = redis::connect(&nodes[1]);
    let mut other = redis::connect(&nodes[2]);
    // These open its links to all coordinators. A link that is not open takes no write.
    for number in 0..100 {
        assert_eq!(cut_off.say(&format!("SET other:{number} x")), "OK");
    }

    for other in [0, 2, 3] {
        network.cut(1, other);
    }
    cut_off.send_packed_command(format!("{}\r\n", set("old")).as_bytes()).unwrap();
    nodes[1].says("this node is cut off");
    assert_eq!(other.say(&set("new")), "OK");
    network.heal();

    assert_ne!(cut_off.next(), "OK");
    until("the kernel has nothing more to resend", || (!is_resending(&network, 1)).then_some(()));
    // This waits for the key, so an old write that has arrived ends first.
    assert_eq!(other.say(&format!("SETNX {key} other")), "0");
    assert_eq!(other.say(&format!("GET {key}")), "new");
}
