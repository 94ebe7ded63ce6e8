//! Invalid requests over gRPC: each is refused with the right status and a clear reason, changes nothing, and leaves
//! the node serving.

use crate::rig::raw::send_raw;
use crate::rig::{Node, Ran, Rig, addresses, program};
use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;
use thrifty::core::record::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use thrifty::core::ring::node::{Generation, NodeId};
use thrifty::location::gossip::{Gossip, Identity};
use thrifty::wire::channel;
use thrifty::wire::channel::Channel;
use thrifty::wire::convert::{self, id_bytes};
use thrifty::wire::location::location_peer_service_client::LocationPeerServiceClient;
use thrifty::wire::location::{self as lp, GossipRequest, PullLayoutRequest};
use thrifty::wire::store::store_service_client::StoreServiceClient;
use thrifty::wire::store::{DeleteRequest, GetRequest, Options, PutRequest};
use tonic::{Code, Status};

fn connect(rig: &Rig, node: &Node<'_>) -> Channel {
    let address = node.address().parse().unwrap();
    rig.wait(async { channel::lazy(&address, None) })
}

/// Asserts that the node serves, and that its ring has not changed.
#[track_caller]
fn still_serves(rig: &Rig, node: &Node<'_>) {
    let address = node.address();
    assert_eq!(rig.tool("storeput", &["--peer", &address, "a", "apple"]).silent(), "");
    assert_eq!(rig.tool("storeget", &["--peer", &address, "a"]).silent(), "apple");
    assert_eq!(rig.settled(std::slice::from_ref(node)).epoch, 1);
}

#[test]
fn server_refuses_keys_and_values_of_the_wrong_size() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let mut client = StoreServiceClient::new(connect(&rig, &nodes[0]));
    let (longest, long) =
        (Bytes::from(vec![b'k'; MAX_KEY_BYTES]), Bytes::from(vec![b'k'; MAX_KEY_BYTES + 1]));
    let (largest, large) = (Bytes::from(vec![7; MAX_VALUE_BYTES]), Bytes::from(vec![7; MAX_VALUE_BYTES + 1]));
    rig.wait(async {
        let put = |key: &Bytes, value: &Bytes| PutRequest {
            key: key.clone(),
            value: value.clone(),
            ..PutRequest::default()
        };
        client.put(put(&longest, &largest)).await.unwrap();
        let empty = Bytes::new();
        let value = Bytes::from_static(b"v");
        let key = Bytes::from_static(b"k");
        let typed = PutRequest { content_type: "t".repeat(256), ..put(&key, &value) };
        for (request, word) in [
            (put(&empty, &value), "key"),
            (put(&long, &value), "key"),
            (put(&key, &large), "value"),
            (typed, "type"),
            (PutRequest { ttl_ms: Some(0), ..put(&key, &value) }, "ttl"),
            (PutRequest { ttl_ms: Some(u64::MAX), ..put(&key, &value) }, "ttl"),
        ] {
            let refused = client.put(request).await.unwrap_err();
            assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
            assert!(refused.message().contains(word), "{refused}");
        }
        for key in [empty, long] {
            let got = client.get(GetRequest { key: key.clone(), ..GetRequest::default() }).await.unwrap_err();
            let deleted = client.delete(DeleteRequest { key, ..DeleteRequest::default() }).await.unwrap_err();
            assert_eq!((got.code(), deleted.code()), (Code::InvalidArgument, Code::InvalidArgument));
        }
        let absent = client.get(GetRequest { key, ..GetRequest::default() }).await.unwrap_err();
        assert_eq!(absent.code(), Code::NotFound);
    });
    still_serves(&rig, &nodes[0]);
}

#[test]
fn tools_refuse_keys_and_values_of_the_wrong_size() {
    let rig = Rig::new();
    let long = "k".repeat(MAX_KEY_BYTES + 1);
    for key in ["", &long] {
        rig.tool("storeput", &[key, "v"]).fails(2, &["key", "4096"]);
        rig.tool("storeget", &[key]).fails(2, &["key", "4096"]);
        rig.tool("storectl", &["del", key]).fails(2, &["key", "4096"]);
    }
    rig.tool_fed("storeput", &["k", "-"], &vec![7; MAX_VALUE_BYTES + 1]).fails(2, &["value", "1048576"]);
}

/// Runs a command of the shell with 256 MiB of memory. `$0` in it is the tool.
pub(crate) fn with_little_memory(rig: &Rig, tool: &str, command: &str, stdin: &[u8]) -> Ran {
    let arguments = ["-c", &format!("ulimit -d 262144 && {command}"), program(tool)];
    without_progress(rig.tool_fed("/bin/sh", &arguments, stdin))
}

/// Drops the lines in which a tool shows its rate. Their number depends on the load of the machine.
pub(crate) fn without_progress(mut ran: Ran) -> Ran {
    ran.stderr = ran.stderr.split_inclusive('\n').filter(|line| !line.ends_with("/s\n")).collect();
    ran
}

#[test]
#[ignore = "gate"]
fn tools_refuse_input_past_a_limit_without_holding_it() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let peer = nodes[0].address();
    for (tool, arguments, begin, words) in [
        ("storeput", "k -", "", "the limit of a value"),
        ("storectl", "transact", "put k ", "too much for one transaction"),
        ("storectl", "import", r#"{"key":"k","value":""#, "line 1: it has more than"),
        ("storectl", "import --from csv", "key,value\nk,\"", "line 2 begins a row of more than"),
        ("storectl", "import --from etcd", r#"{"kvs":[{"key":""#, "an entry has more than"),
        ("storectl", "import --from consul", r#"[{"key":""#, "an entry has more than"),
    ] {
        let endless = format!(r#"(cat; tr '\0' x </dev/zero) 2>/dev/null | "$0" --peer {peer} {arguments}"#);
        with_little_memory(&rig, tool, &endless, begin.as_bytes()).fails(2, &[words]);
    }
    // These inputs are not too long, but have too many parts.
    for (arguments, begin, part, words) in [
        ("transact", "", "get k\n", "at most 50000 conditions"),
        ("transact", "put", " k", "more than 1000 words"),
        ("transact", "put k ", r"\\", "value"),
        ("import --from csv", "key,value\n", ",", "more than 16384 cells"),
    ] {
        let input = begin.to_owned() + &part.repeat((15 << 20) / part.len());
        let command = format!("\"$0\" --peer {peer} {arguments}");
        with_little_memory(&rig, "storectl", &command, input.as_bytes()).fails(2, &[words]);
    }
    // An error that quotes these texts is much longer than they are.
    for (arguments, field) in [("import", "database"), ("import", "version"), ("import --from etcd", "more")]
    {
        for (text, count) in [("\u{7f}", 8_000_000), ("\u{7f}", 1_300_000), (r"\b", 4_000_000)] {
            let more = if field == "more" { "" } else { r#","key":"k","value":"""# };
            let input = format!(r#"{{"{field}":"{}"{more}}}"#, text.repeat(count));
            let command = format!("\"$0\" --peer {peer} {arguments}");
            assert_eq!(
                with_little_memory(&rig, "storectl", &command, input.as_bytes()).code,
                Some(2),
                "{field}"
            );
        }
    }
}

#[test]
fn tools_keep_the_largest_value_byte_for_byte() {
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    let peer = nodes[0].address();
    let mut value = vec![0; MAX_VALUE_BYTES];
    StdRng::seed_from_u64(1).fill_bytes(&mut value);
    rig.tool_fed("storeput", &["--peer", &peer, "photo", "-"], &value).silent();
    let got = rig.tool("storeget", &["--peer", &nodes[2].address(), "photo"]);
    assert_eq!((got.code, &*got.stderr), (Some(0), ""));
    assert!(got.stdout == value, "{} bytes came back", got.stdout.len());
}

#[test]
fn server_refuses_oversized_messages_and_unknown_consistencies() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let mut client = StoreServiceClient::new(connect(&rig, &nodes[0]));
    rig.wait(async {
        let huge = PutRequest { key: "k".into(), value: vec![7; 5 << 20].into(), ..PutRequest::default() };
        let refused = client.put(huge).await.unwrap_err();
        assert!(
            matches!(refused.code(), Code::OutOfRange | Code::ResourceExhausted | Code::InvalidArgument),
            "{refused}"
        );
        let options = Some(Options { consistency: 99, ..Options::default() });
        let refused =
            client.put(PutRequest { key: "k".into(), options, ..PutRequest::default() }).await.unwrap_err();
        assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
        assert!(refused.message().contains("consistency"), "{refused}");
        let refused =
            client.get(GetRequest { key: "k".into(), options, ..Default::default() }).await.unwrap_err();
        assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
        assert_eq!(
            client.get(GetRequest { key: "k".into(), ..GetRequest::default() }).await.unwrap_err().code(),
            Code::NotFound
        );
    });
    still_serves(&rig, &nodes[0]);
}

#[test]
#[ignore = "gate"]
fn server_survives_garbage_on_its_port() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let mut random = vec![0; 100_000];
    StdRng::seed_from_u64(2).fill_bytes(&mut random);
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    // A frame whose length is wrong, and invalid headers.
    let broken =
        [&preface[..], &[0, 0, 4, 1, 4, 0, 0, 0, 1, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1], &random[..200]]
            .concat();
    let http = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n";
    for bytes in [&b""[..], b"\0", http, &preface[..10], preface, &broken, &random] {
        let mut stream = TcpStream::connect(nodes[0].address()).unwrap();
        stream.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
        // The server may close the connection at the first wrong byte, or wait for more. Both are fine.
        let _hung_up = stream.write_all(bytes);
        let _hung_up = stream.shutdown(Shutdown::Write);
        let _whatever = stream.read(&mut [0; 1024]);
    }
    still_serves(&rig, &nodes[0]);
}

#[test]
fn peer_calls_of_another_ring_are_refused() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let mut peer = LocationPeerServiceClient::new(connect(&rig, &nodes[0]));
    let (other, me) = (id_bytes(77), id_bytes(78));
    let refusal = |status: Result<(), Status>| {
        let status = status.unwrap_err();
        assert!(status.message().contains("ring"), "{status}");
        status.code()
    };
    rig.wait(async {
        let gossip = |ring_id: &Bytes| GossipRequest {
            from: me.clone(),
            ring_id: ring_id.clone(),
            epoch: 900,
            ..GossipRequest::default()
        };
        assert_eq!(refusal(peer.gossip(gossip(&other)).await.map(drop)), Code::FailedPrecondition);
        let pull = PullLayoutRequest { ring_id: other.clone() };
        assert_eq!(refusal(peer.pull_layout(pull).await.map(drop)), Code::FailedPrecondition);
        let prepare =
            lp::PrepareRequest { from: me.clone(), ring_id: other.clone(), target: 2, ballot: None };
        assert_eq!(refusal(peer.prepare(prepare).await.map(drop)), Code::FailedPrecondition);
        let short = peer.gossip(gossip(&Bytes::from_static(b"short"))).await.unwrap_err();
        assert_eq!(short.code(), Code::InvalidArgument, "{short}");
        let install = lp::InstallRequest { from: me.clone(), layout: None, succeeds_ring_id: Bytes::new() };
        assert_eq!(peer.install(install).await.unwrap_err().code(), Code::InvalidArgument);
        let join = lp::JoinRequest { ring_name: "other".into(), ..lp::JoinRequest::default() };
        assert_eq!(
            peer.join(join).await.unwrap_err().code(),
            Code::InvalidArgument,
            "a join without a member"
        );
    });
    still_serves(&rig, &nodes[0]);
}

/// The packet with which a node, or one that claims to be it, introduces itself to another node's failure detector.
fn greeting(id: NodeId, generation: Generation, to: NodeId) -> Bytes {
    let anywhere = "127.0.0.1:1".parse().unwrap();
    let mut gossip = Gossip::new(Identity::new(id, generation, &anywhere), 1);
    gossip.greet(to, &anywhere);
    gossip.errands().packets.remove(0).bytes
}

#[test]
#[ignore = "gate"]
fn forged_gossip_does_not_hide_a_dead_member() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    let status = rig.settled(&nodes);
    let id_at = |address: &String| {
        let node = status.nodes.iter().find(|node| node.address == *address).unwrap();
        convert::node_id(&node.id).unwrap()
    };
    let ids: Vec<NodeId> = addresses(&nodes).iter().map(id_at).collect();
    let mut peer = LocationPeerServiceClient::new(connect(&rig, &nodes[0]));
    let mut call = |from: NodeId, packets| {
        let (from, ring_id) = (id_bytes(from.0), status.ring_id.clone());
        let request = GossipRequest {
            from,
            ring_id,
            epoch: status.epoch,
            generation: u64::MAX,
            packets,
            ..Default::default()
        };
        rig.wait(peer.gossip(request)).unwrap();
    };
    for _ in 0..20 {
        let packets = (0..500).map(|_| greeting(NodeId(rand::random()), 1, ids[0])).collect();
        call(NodeId(rand::random()), packets);
    }
    // A forged later generation of a live member must not be accepted either, whichever sender reports it.
    let later = greeting(ids[1], 1_000_000, ids[0]);
    call(NodeId(rand::random()), vec![later.clone()]);
    call(ids[1], vec![later]);
    let mut dead = nodes.pop().unwrap();
    dead.kill();
    rig.sees_down(&nodes[0].address(), &dead.address());
    rig.sees_down(&nodes[1].address(), &dead.address());
    nodes.iter_mut().for_each(Node::still_runs);
    nodes.push(dead.start_again());
    rig.settled(&nodes);
}

/// How often every method gets a message of each kind.
const ROUNDS: usize = 25;

/// All methods whose requests have fields, except those that stop the node.
const METHODS: [&str; 22] = [
    "/thrifty.location.v1.LocationService/GetLayout",
    "/thrifty.location.v1.LocationService/Locate",
    "/thrifty.location.v1.LocationService/Status",
    "/thrifty.location.v1.LocationService/Watch",
    "/thrifty.location.v1.LocationService/Remove",
    "/thrifty.location.v1.LocationPeerService/Probe",
    "/thrifty.location.v1.LocationPeerService/Join",
    "/thrifty.location.v1.LocationPeerService/Gossip",
    "/thrifty.location.v1.LocationPeerService/PullLayout",
    "/thrifty.location.v1.LocationPeerService/Prepare",
    "/thrifty.location.v1.LocationPeerService/Accept",
    "/thrifty.location.v1.LocationPeerService/Install",
    "/thrifty.store.v1.StoreService/Put",
    "/thrifty.store.v1.StoreService/Get",
    "/thrifty.store.v1.StoreService/Delete",
    "/thrifty.store.v1.StorePeerService/Link",
    "/thrifty.store.v1.StorePeerService/PullSegment",
    "/thrifty.store.v1.StorePeerService/FindEmptySegments",
    "/thrifty.store.v1.StorePeerService/CompareDigests",
    "/thrifty.store.v1.StorePeerService/ReadPages",
    "/thrifty.store.v1.StorePeerService/CountKeys",
    "/thrifty.store.v1.StorePeerService/Replicate",
];

/// Valid messages of all kinds, to be damaged by [`spoilt`].
fn samples(layout: &thrifty::core::ring::layout::Layout, rng: &mut StdRng) -> Vec<Bytes> {
    use thrifty::wire::store as sp;
    fn bytes(message: &impl prost::Message) -> Bytes {
        message.encode_to_vec().into()
    }
    let (from, ring_id) = (id_bytes(rng.random()), id_bytes(layout.ring.0));
    let to = id_bytes(layout.members[0].id.0);
    let wire = convert::layout_to(layout);
    let ballot = Some(lp::Ballot { round: 3, node: from.clone() });
    let member = lp::Member { id: from.clone(), ..convert::member_to(&layout.members[0]) };
    let page = sp::PageQuestion { epoch: layout.epoch, segment: 3, prefix: "k".into(), ..Default::default() };
    let read_page = sp::ReadPage { question: Some(page.clone()), allowance: Some(5) };
    let questions = vec![
        sp::Question { number: 1, ask: Some(sp::question::Ask::Ping(from.clone())) },
        sp::Question { number: 2, ask: Some(sp::question::Ask::ReadPage(read_page)) },
        sp::Question {
            number: 3,
            ask: Some(sp::question::Ask::Forward(Box::new(sp::ForwardedRequest {
                deadline_us: 0,
                timeout_ms: 9,
                ..Default::default()
            }))),
        },
    ];
    let hello = Some(sp::LinkHello { from: from.clone(), to: to.clone(), ring_id: ring_id.clone() });
    let segments = vec![sp::SegmentDigest { segment: 70_000, digest: from.clone(), parts: 5, has: vec![9] }];
    vec![
        bytes(&lp::InstallRequest {
            from: from.clone(),
            layout: Some(wire.clone()),
            succeeds_ring_id: Bytes::new(),
        }),
        bytes(&lp::InstallRequest {
            from: from.clone(),
            layout: Some(wire.clone()),
            succeeds_ring_id: ring_id.clone(),
        }),
        bytes(&lp::AcceptRequest { from: from.clone(), ballot: ballot.clone(), layout: Some(wire) }),
        bytes(&lp::PrepareRequest { from: from.clone(), ring_id: ring_id.clone(), target: 2, ballot }),
        bytes(&GossipRequest {
            from: from.clone(),
            ring_id: ring_id.clone(),
            epoch: 7,
            packets: vec![Bytes::from_static(&[1, 2, 3, 255, 255, 255, 255, 255, 255])],
            report: Some(lp::Report {
                installed: 9,
                synced: u64::MAX,
                failed: 1,
                progress: 0,
                leaving: true,
                removals: vec![from.clone()],
                ..Default::default()
            }),
            join: Some(member),
            all_stop: false,
            ..GossipRequest::default()
        }),
        bytes(&sp::LinkRequest { hello, questions, flat: from.clone() }),
        bytes(&sp::PullSegmentRequest {
            epoch: 1,
            ring_id: ring_id.clone(),
            from: from.clone(),
            segments: segments.clone(),
            ..Default::default()
        }),
        bytes(&sp::ReadPagesRequest {
            ring_id: ring_id.clone(),
            from: from.clone(),
            to,
            questions: vec![page],
        }),
        bytes(&sp::CompareDigestsRequest { epoch: 1, ring_id, from, segments, ..Default::default() }),
        bytes(&PutRequest {
            key: "k".into(),
            value: "v".into(),
            options: Some(Options::default()),
            content_type: "t".into(),
            ttl_ms: Some(30_000),
            expires_at_ms: Some(1),
            condition: None,
            ..Default::default()
        }),
    ]
}

/// Returns the message unchanged, truncated, with some bytes changed, or as random bytes.
fn spoilt(sample: &Bytes, rng: &mut StdRng) -> Bytes {
    let mut bytes = sample.to_vec();
    match rng.random_range(0..8) {
        0 => {}
        1 => bytes.truncate(rng.random_range(0..=sample.len())),
        2 => rng.fill_bytes(&mut bytes),
        _ => {
            // Most of the important fields are at the beginning.
            let reach = if rng.random() { bytes.len().min(120) } else { bytes.len() };
            for _ in 0..rng.random_range(1..4) {
                bytes[rng.random_range(0..reach)] = rng.random();
            }
        }
    }
    bytes.into()
}

#[test]
#[ignore = "gate"]
fn no_message_makes_a_server_panic() {
    let rig = Rig::new();
    let start = |round: usize| {
        let node = rig.node(&round.to_string(), &rig.any_port(), &["--bootstrap", "--segments", "16"]);
        rig.settled(std::slice::from_ref(&node));
        (rig.layout(&node.address()).unwrap(), node)
    };
    let (mut layout, mut node) = start(0);
    let seed: u64 = rand::random();
    println!("seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    for round in 1..=ROUNDS {
        let (samples, channel) = (samples(&layout, &mut rng), connect(&rig, &node));
        let work: Vec<_> = METHODS
            .iter()
            .flat_map(|method| samples.iter().map(move |sample| (*method, sample)))
            .map(|(method, sample)| send_raw(&channel, method, spoilt(sample, &mut rng)))
            .collect();
        rig.wait(futures_util::future::join_all(work));
        // A changed layout can be valid. It may move the node to another ring, or remove it.
        match rig.layout(&node.address()) {
            Some(installed) => layout = installed,
            None => {
                node.says("this node was removed from the ring");
                node.still_runs();
                node.kill();
                (layout, node) = start(round);
            }
        }
    }
    // The rig asserts at the end that no program has panicked.
}
