//! Two writes of one key with equal stamps: every node that receives both must keep the same one, whatever the order.

use crate::rig::{Rig, addresses};
use thrifty::core::record::Record;
use thrifty::core::replica::batch::Batch;
use thrifty::core::request::question::{Ask, Question};
use thrifty::core::ring::layout::Layout;
use thrifty::core::ring::node::NodeId;
use thrifty::wire::convert::{self, id_bytes};
use thrifty::wire::store::store_peer_service_client::StorePeerServiceClient;
use thrifty::wire::store::{BatchQuestion, LinkHello, LinkRequest, Version, question};

/// Makes one node store a record, and no other.
pub(crate) async fn keep(layout: &Layout, to: NodeId, key: &str, version: Version, value: &str) {
    let address = &layout.member(to).unwrap().address;
    let mut peer = StorePeerServiceClient::connect(format!("http://{address}")).await.unwrap();
    let from = id_bytes(layout.ids().find(|id| *id != to).unwrap().0);
    let hello = LinkHello {
        from,
        to: id_bytes(to.0),
        ring_id: id_bytes(layout.ring.0),
        takes_flat: true,
        admits: true,
    };
    let write = Ask::Write(Record::value(convert::version(Some(version)), value.to_owned()).into());
    let (epoch, items, large_value) =
        Batch::from(&Question::new(layout.epoch, key.to_owned(), write)).into_parts();
    let ask = question::Ask::Batch(BatchQuestion { epoch, items, large_value });
    let question = thrifty::wire::store::Question { number: 1, ask: Some(ask) };
    // The stream must stay open until the reply arrives.
    let (frames, sent) = tokio::sync::mpsc::channel(2);
    frames.send(LinkRequest { hello: Some(hello), ..LinkRequest::default() }).await.unwrap();
    frames.send(LinkRequest { questions: vec![question], ..LinkRequest::default() }).await.unwrap();
    let stream = tokio_stream::wrappers::ReceiverStream::new(sent);
    let mut answers = peer.link(stream).await.unwrap().into_inner();
    // The format of this answer is described in `src/store/links/flat.rs`.
    let answered = answers.message().await.unwrap().unwrap().flat;
    let accepted = [&[0][..], &version.hlc.to_be_bytes(), &version.node.to_be_bytes()].concat();
    assert!(answered.ends_with(&accepted), "{answered:?}");
}

#[test]
fn all_nodes_keep_the_same_of_two_writes_with_equal_stamps() {
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    let client = rig.client(&addresses(&nodes));
    let layout = client.layout();
    let hlc = rig.wait(client.put("clock", "")).unwrap().version.hlc + (1 << 16);
    let ids: Vec<NodeId> = layout.ids().collect();
    let orders = [[0, 1], [1, 0], [0, 2], [2, 1]];
    let key = |number: usize| format!("tie {number}");
    for (number, [first, second]) in orders.into_iter().enumerate() {
        rig.wait(keep(&layout, ids[first], &key(number), Version { hlc, node: 1 }, "of one"));
        rig.wait(keep(&layout, ids[second], &key(number), Version { hlc, node: 2 }, "of the other"));
    }
    // No coordinator knows of these records. Repair must now spread them.
    for arguments in [["repair"], ["verify"]] {
        rig.tool("storectl", &[&["--peer", &nodes[0].address()], &arguments[..]].concat()).ok();
    }
    for (node, number) in nodes.iter().flat_map(|node| (0..orders.len()).map(move |number| (node, number))) {
        let address = node.address().parse().unwrap();
        let here = rig.wait(client.get_local(&address, key(number))).unwrap().unwrap();
        assert_eq!(here.value, "of the other", "{number} at {address}");
        let found = rig.wait(client.get(key(number))).unwrap().unwrap();
        assert_eq!(found.value, "of the other", "{number}");
    }
}
