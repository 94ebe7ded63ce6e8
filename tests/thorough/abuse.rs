//! Attacks with raw HTTP/2. During and after each attack, the node must serve other clients, and its memory must not
//! grow much.

use crate::rig::http::metrics;
use crate::rig::raw::send_raw;
use crate::rig::{Node, Rig, Signal, files, until};
use bytes::Bytes;
use prost::Message;
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use thrifty::client::{Client, ScanOptions};
use thrifty::core::ring::protocol::LOGS;
use thrifty::wire::location::ProbeRequest;
use thrifty::wire::pipe::PROTOCOL;
use thrifty::wire::store::{PipelineRequest, PipelinedRequest, ScanRequest};
use thrifty::wire::{MAX_MESSAGE_BYTES, MAX_STREAMS, REQUEST_BYTES, channel};
use tokio_stream::StreamExt;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::Request;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

/// How much a node's memory may grow in these tests. The attackers send far more than that.
const GROWTH: u64 = 96 << 20;

/// How long an attack lasts if the node doesn't close the connection.
const ABUSE: Duration = Duration::from_secs(2);

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut frame = (payload.len() as u32).to_be_bytes()[1..].to_vec();
    frame.extend([kind, flags]);
    frame.extend(stream.to_be_bytes());
    frame.extend(payload);
    frame
}

/// The headers of a put over gRPC.
fn headers() -> Vec<u8> {
    headers_of("/thrifty.store.v1.StoreService/Put")
}

/// The headers of a gRPC request, in HPACK without tables or Huffman codes. They are enough to open a link.
fn headers_of(path: &str) -> Vec<u8> {
    let mut block = vec![0x83, 0x86];
    let mut add = |name: &str, value: &str| {
        block.extend([0, name.len() as u8]);
        block.extend(name.bytes());
        block.push(value.len() as u8);
        block.extend(value.bytes());
    };
    add(":path", path);
    add(":authority", "127.0.0.1");
    add("content-type", "application/grpc");
    add("te", "trailers");
    add(PROTOCOL, &LOGS.to_string());
    block
}

/// Opens an HTTP/2 connection.
fn begin(node: &Node<'_>) -> TcpStream {
    let mut stream = TcpStream::connect(node.address()).unwrap();
    stream.set_write_timeout(Some(Duration::from_secs(1))).unwrap();
    stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").unwrap();
    stream.write_all(&frame(SETTINGS, 0, 0, &[])).unwrap();
    stream.set_nonblocking(false).unwrap();
    stream
}

/// Reads everything that has arrived, so that the node never waits for the attacker. Returns false if the node has
/// closed the connection.
fn drained(stream: &mut TcpStream) -> bool {
    stream.set_nonblocking(true).unwrap();
    let mut buffer = [0; 64 << 10];
    let open = loop {
        match stream.read(&mut buffer) {
            Ok(0) => break false,
            Ok(_) => {}
            Err(error) => break error.kind() == ErrorKind::WouldBlock,
        }
    };
    stream.set_nonblocking(false).unwrap();
    open
}

/// Sends frames for a while, with a normal client beside. Returns how many were sent, and whether the node closed the
/// connection.
fn abuse(rig: &Rig, node: &Node<'_>, mut next: impl FnMut(u32) -> Vec<u8>) -> (u32, bool) {
    let client = good_client(rig, node);
    let before = resident(node);
    let (mut stream, end) = (begin(node), Instant::now() + ABUSE);
    let (mut sent, mut most) = (0, before);
    let cut_off = loop {
        if sent % 256 == 0 {
            answers(rig, &client);
            most = most.max(resident(node));
            if Instant::now() >= end {
                break false;
            }
        }
        if stream.write_all(&next(sent)).is_err() || !drained(&mut stream) {
            break true;
        }
        sent += 1;
    };
    answers(rig, &client);
    most = most.max(resident(node));
    println!("{sent} sent, cut off: {cut_off}, grew by {} KiB", (most - before) >> 10);
    assert!(most - before < GROWTH, "from {before} to {most} bytes");
    (sent, cut_off)
}

fn good_client(rig: &Rig, node: &Node<'_>) -> Client {
    rig.client(&[node.address()])
}

#[track_caller]
fn answers(rig: &Rig, client: &Client) {
    rig.wait(client.put("good", "client")).unwrap();
    assert_eq!(rig.wait(client.get("good")).unwrap().unwrap().value, "client");
}

/// The resident memory of the node's process, in bytes.
fn resident(node: &Node<'_>) -> u64 {
    let statm = std::fs::read_to_string(format!("/proc/{}/statm", node.pid())).unwrap();
    statm.split(' ').nth(1).unwrap().parse::<u64>().unwrap() * 4096
}

/// The peak of its resident memory, in bytes.
fn most_resident(node: &Node<'_>) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    peak.trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10
}

#[test]
fn messages_of_empty_parts_use_little_memory() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let (client, before) = (good_client(&rig, &nodes[0]), most_resident(&nodes[0]));
    for (method, part) in [
        ("/thrifty.store.v1.StorePeerService/Link", [0x12, 0]),
        ("/thrifty.store.v1.StorePeerService/CompareDigests", [0x22, 0]),
        ("/thrifty.store.v1.StorePeerService/PullSegment", [0x22, 0]),
        ("/thrifty.store.v1.StoreService/Digests", [0x08, 0]),
    ] {
        let address = nodes[0].address().parse().unwrap();
        let message = part.repeat(MAX_MESSAGE_BYTES / 2).into();
        rig.wait(async { send_raw(&channel::lazy(&address, None), method, message).await });
    }
    answers(&rig, &client);
    let most = most_resident(&nodes[0]);
    assert!(most - before < GROWTH, "from {before} to {most} bytes");
}

#[test]
fn pipelines_whose_answers_are_not_read_use_little_memory() {
    const PIPELINES: u32 = 8;
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let block = headers_of("/thrifty.store.v1.StoreService/Pipeline");
    let message = |first: u64| {
        let empty = |number| PipelinedRequest { number, ..PipelinedRequest::default() };
        let requests = (first..first + 1000).map(empty).collect();
        let message = PipelineRequest { requests, cancelled: Vec::new() }.encode_to_vec();
        [&[0], &(message.len() as u32).to_be_bytes()[..], &message].concat()
    };
    abuse(&rig, &nodes[0], |number| match number {
        0..PIPELINES => frame(HEADERS, END_HEADERS, number * 2 + 1, &block),
        _ => frame(DATA, 0, number % PIPELINES * 2 + 1, &message(u64::from(number) * 1000)),
    });
}

#[test]
fn rapid_resets_end_the_connection() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    // `POST /`, so that a burst fits into one TCP segment. The node then can't accept the first requests before it reads
    // the last ones, however fast it is.
    let block = [0x83, 0x86, 0x84];
    const AT_ONCE: u32 = 4 * MAX_STREAMS;
    let (_, cut_off) = abuse(&rig, &nodes[0], |burst| {
        let opened_and_reset = |number| {
            let stream = (burst * AT_ONCE + number) * 2 + 1;
            let reset = frame(RST_STREAM, 0, stream, &8u32.to_be_bytes());
            [frame(HEADERS, END_HEADERS, stream, &block), reset].concat()
        };
        (0..AT_ONCE).flat_map(opened_and_reset).collect()
    });
    assert!(cut_off);
}

#[test]
fn endless_headers_end_the_connection() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let mut header = vec![0, 1, b'x', 127, 0x81, 0x1f];
    header.resize(header.len() + 4096, b'y');
    let (sent, cut_off) = abuse(&rig, &nodes[0], |number| match number {
        0 => frame(HEADERS, 0, 1, &headers()),
        _ => frame(CONTINUATION, 0, 1, &header),
    });
    assert!(cut_off && sent < 1000, "{sent} frames were taken");
}

#[test]
fn empty_data_frames_end_the_connection() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let (_, cut_off) = abuse(&rig, &nodes[0], |number| match number {
        0 => frame(HEADERS, END_HEADERS, 1, &headers()),
        _ => frame(DATA, 0, 1, &[]),
    });
    assert!(cut_off);
}

#[test]
fn slow_uploads_do_not_block_other_clients() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    // As many requests as one connection may have, each with the first bytes of a large message.
    let message = [0, 0, 0x10, 0, 0, 1];
    let (sent, cut_off) = abuse(&rig, &nodes[0], |number| {
        let stream = number % MAX_STREAMS * 2 + 1;
        match number / MAX_STREAMS {
            0 => frame(HEADERS, END_HEADERS, stream, &headers()),
            1 => frame(DATA, 0, stream, &message),
            _ => frame(DATA, 0, stream, b"x"),
        }
    });
    assert!(!cut_off || sent > 2000, "slow uploads alone are allowed");
    let mut slow = TcpStream::connect(nodes[0].address()).unwrap();
    slow.write_all(b"PRI * HTTP").unwrap();
    answers(&rig, &good_client(&rig, &nodes[0]));
}

#[test]
fn idle_connections_use_little_memory() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let before = resident(&nodes[0]);
    let many = files(5000) as usize;
    let idle: Vec<_> = (0..many).map(|_| begin(&nodes[0])).collect();
    answers(&rig, &good_client(&rig, &nodes[0]));
    let grown = resident(&nodes[0]).saturating_sub(before);
    println!("{} idle connections: {} KiB each", idle.len(), (grown >> 10) / many as u64);
    assert!(grown < (many as u64) * (64 << 10), "{grown} bytes");
}

#[test]
fn idle_peer_connections_do_not_block_other_peers() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(2);
    let block = headers_of("/thrifty.store.v1.StorePeerService/Link");
    let links: Vec<u8> = (0..4).flat_map(|n| frame(HEADERS, END_HEADERS, n * 2 + 1, &block)).collect();
    let idle: Vec<_> = nodes
        .iter()
        .flat_map(|node| (0..256).map(|_| (begin(node), links.clone())))
        .map(|(mut stream, links)| stream.write_all(&links).map(|()| stream).unwrap())
        .collect();
    nodes.push(rig.join("3", &nodes[0].address()));
    rig.settled(&nodes);
    let client = good_client(&rig, &nodes[2]);
    for number in 0..20 {
        rig.wait(client.put(format!("key/{number}"), "value")).unwrap();
    }
    drop(idle);
}

#[test]
fn writes_for_a_hanging_node_use_limited_memory() {
    let rig = Rig::new();
    let first = rig.node("1", &rig.any_port(), &["--bootstrap", "--memory"]);
    let join = |name| rig.node(name, &rig.any_port(), &["--peer", &first.address(), "--memory"]);
    let (second, third) = (join("2"), join("3"));
    let nodes = [first, second, third];
    rig.settled(&nodes);
    let [first, second, hung] = &nodes;
    let client = rig.client(&[first.address(), second.address()]);
    let value = vec![b'x'; 1 << 20];
    rig.wait(client.put("big", value.clone())).unwrap();
    let before = [first, second].map(resident);
    hung.signal(Signal::STOP);
    let mut written = 0;
    // Writes whose leader is the hanging node may have an unknown outcome.
    crate::rig::until("300 megabytes are written", || {
        while written < 300 && rig.wait(client.put("big", value.clone())).is_ok() {
            written += 1;
        }
        (written == 300).then_some(())
    });
    for (node, before) in [first, second].into_iter().zip(before) {
        let grown = resident(node).saturating_sub(before);
        println!("grew by {} MiB", grown >> 20);
        // Half of the bytes that were written.
        assert!(grown < 150 << 20, "from {before} by {grown} bytes");
    }
    hung.signal(Signal::CONT);
}

/// Requests large values, together far more than the memory limit of a connection, and reads no response body.
fn unread(node: &Node<'_>) -> TcpStream {
    let mut block = vec![0x82, 0x86];
    for (name, value) in [(":path", "/v1/kv/big"), (":authority", "127.0.0.1")] {
        block.extend([0, name.len() as u8]);
        block.extend(name.bytes());
        block.push(value.len() as u8);
        block.extend(value.bytes());
    }
    let many = MAX_STREAMS;
    let mut stream = TcpStream::connect(node.address()).unwrap();
    stream.set_read_timeout(Some(crate::rig::LONGEST)).unwrap();
    stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").unwrap();
    stream.write_all(&frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 0])).unwrap();
    for number in 0..many {
        stream.write_all(&frame(HEADERS, END_HEADERS | END_STREAM, number * 2 + 1, &block)).unwrap();
    }
    let mut answered = 0;
    while answered < many {
        let mut start = [0; 9];
        stream.read_exact(&mut start).unwrap();
        let length = u32::from_be_bytes([0, start[0], start[1], start[2]]);
        stream.read_exact(&mut vec![0; length as usize]).unwrap();
        answered += u32::from(start[3] == HEADERS);
    }
    stream
}

#[test]
fn unread_replies_do_not_block_other_clients() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let (client, big) = (good_client(&rig, &nodes[0]), vec![b'x'; 1 << 20]);
    rig.wait(client.put("big", big)).unwrap();
    let _held: Vec<_> = (0..8).map(|_| unread(&nodes[0])).collect();
    answers(&rig, &client);
    assert_eq!(rig.wait(client.get("big")).unwrap().unwrap().value.len(), 1 << 20);
}

#[test]
fn scans_that_have_ended_count_until_their_answers_are_read() {
    const SCANS: u32 = 8;
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    rig.wait(good_client(&rig, &nodes[0]).put("big", vec![b'x'; 1 << 20])).unwrap();
    let scan = ScanRequest { prefix: "big".into(), limit: 1, ..ScanRequest::default() }.encode_to_vec();
    let message = [&[0], &(scan.len() as u32).to_be_bytes()[..], &scan].concat();
    let (block, mut stream) = (headers_of("/thrifty.store.v1.StoreService/Scan"), begin(&nodes[0]));
    for id in (0..SCANS).map(|number| number * 2 + 1) {
        stream.write_all(&frame(HEADERS, END_HEADERS, id, &block)).unwrap();
        stream.write_all(&frame(DATA, END_STREAM, id, &message)).unwrap();
    }
    let is_counted = || metrics(&nodes[0])["thrifty_request_memory_bytes"] >= f64::from(SCANS << 20);
    until("the scans have begun", || is_counted().then_some(()));
    // These take longer than the first ones.
    let client = good_client(&rig, &nodes[0]);
    for _ in 0..SCANS {
        let mut scan = client.scan(ScanOptions::default());
        while rig.wait(scan.next()).transpose().unwrap().is_some() {}
    }
    assert!(is_counted());
}

/// Sends this many requests on one connection and never ends them. Each is so large that two fit into the connection's
/// share of the budget for peers. Returns when everything was sent or refused.
fn unfinished(rig: &Rig, node: &Node<'_>, path: &str, requests: u32) {
    let size = (MAX_MESSAGE_BYTES - REQUEST_BYTES) as u32;
    let mut message = vec![0; size as usize];
    // A complete gRPC message with a single bytes field, whose number no message defines.
    message[1..5].copy_from_slice(&(size - 5).to_be_bytes());
    message[5..7].copy_from_slice(&[0xfa, 0x01]);
    let length = size - 11;
    let digit = |shift: u32| (length >> shift) as u8 | 0x80;
    message[7..11].copy_from_slice(&[digit(0), digit(7), digit(14), digit(21) & 0x7f]);
    let message = Bytes::from(message);
    let (url, address) = (format!("http://{}{path}", node.address()), node.address().parse().unwrap());
    let (sending, mut sent) = tokio::sync::mpsc::channel::<()>(1);
    rig.runtime().spawn(async move {
        let mut channel = channel::lazy(&address, None);
        let mut all = tokio::task::JoinSet::new();
        for _ in 0..requests {
            let (message, sending) = (message.clone(), sending.clone());
            let parts = (0..size as usize).step_by(16 << 10);
            let parts = parts.map(move |at| Ok(message.slice(at..message.len().min(at + (16 << 10)))));
            let endless = futures_util::stream::once(async move {
                drop(sending);
                std::future::pending::<Result<Bytes, std::io::Error>>().await
            });
            let body = axum::body::Body::from_stream(futures_util::stream::iter(parts).chain(endless));
            let request = Request::post(&url).header("content-type", "application/grpc");
            std::future::poll_fn(|context| channel.poll_ready(context)).await.unwrap();
            all.spawn(channel.call(request.body(Body::new(body)).unwrap()));
        }
        drop(sending);
        let _answers = all.join_all().await;
    });
    rig.wait(sent.recv());
}

#[test]
fn unfinished_peer_requests_do_not_block_gossip() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    (0..8).for_each(|_| unfinished(&rig, &nodes[0], "/thrifty.location.v1.LocationPeerService/Gossip", 2));
    let address = nodes[0].address().parse().unwrap();
    for _ in 0..20 {
        rig.wait(channel::probe(&address, None, ProbeRequest::default())).unwrap();
    }
}

#[test]
fn unfinished_client_requests_do_not_block_other_clients() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let client = good_client(&rig, &nodes[0]);
    (0..8).for_each(|_| unfinished(&rig, &nodes[0], "/thrifty.store.v1.StoreService/Put", 8));
    (0..20).for_each(|_| answers(&rig, &client));
}

/// How long normal clients are measured before and during each attack.
const WATCHED: Duration = Duration::from_secs(6);

/// The requests per second of all normal clients. It is far below a node's capacity, so any loss is due to the attack.
const PACE: u32 = 1000;

/// A reply is in time if it takes at most this many times the 99th percentile without an attack.
const SLOWER: u32 = 10;

/// Replies within this time are always in time.
const SOON: Duration = Duration::from_millis(100);

/// The durations of all successful requests in [`WATCHED`], sorted. The requests start on a fixed schedule, [`PACE`]
/// per second.
fn watched(rig: &Rig, node: &Node<'_>) -> Vec<Duration> {
    let client = std::sync::Arc::new(good_client(rig, node));
    rig.wait(async {
        let (start, count) = (tokio::time::Instant::now(), PACE * WATCHED.as_secs() as u32);
        let mut all = tokio::task::JoinSet::new();
        for number in 0..count {
            let due = start + number * (Duration::from_secs(1) / PACE);
            tokio::time::sleep_until(due).await;
            let client = client.clone();
            all.spawn(async move {
                let done = client.put(format!("good/{}", number % 100), "client").await;
                done.is_ok().then(|| due.elapsed())
            });
        }
        let mut times: Vec<Duration> = all.join_all().await.into_iter().flatten().collect();
        times.sort_unstable();
        times
    })
}

/// The 99th percentile.
fn slow(times: &[Duration]) -> Duration {
    times.get(times.len() * 99 / 100).copied().unwrap_or(Duration::MAX)
}

/// The frames of an attack, by their number on a connection.
type Harm<'a> = &'a (dyn Fn(u32) -> Vec<u8> + Sync);

/// Repeats an attack on one connection after the other until `stop` is set. It pauses for as long as it has computed,
/// to leave the processors to others.
fn harm(address: &str, stop: &AtomicBool, next: Harm<'_>) -> (u64, u64) {
    let (mut sent, mut connections) = (0, 0);
    while !stop.load(Ordering::Relaxed) {
        let Ok(mut stream) = TcpStream::connect(address) else { continue };
        stream.set_write_timeout(Some(Duration::from_secs(1))).unwrap();
        connections += 1;
        if stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").is_err() {
            continue;
        }
        let mut number = 0;
        let mut batch = frame(SETTINGS, 0, 0, &[]);
        while !stop.load(Ordering::Relaxed) {
            let began = Instant::now();
            for _ in 0..64 {
                batch.extend(next(number));
                number += 1;
            }
            if stream.write_all(&batch).is_err() || !drained(&mut stream) {
                break;
            }
            sent += 64;
            batch.clear();
            std::thread::sleep(began.elapsed().max(Duration::from_millis(1)));
        }
    }
    (sent, connections)
}

#[test]
#[ignore = "it measures performance, so the machine must be idle: run `just abuse`"]
fn good_clients_keep_their_rate() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let (node, block) = (&nodes[0], headers());
    let mut endless = vec![0, 1, b'x', 127, 0x81, 0x1f];
    endless.resize(endless.len() + 4096, b'y');
    let rapid_reset = |number: u32| {
        let stream = number * 2 + 1;
        let mut both = frame(HEADERS, END_HEADERS, stream, &block);
        both.extend(frame(RST_STREAM, 0, stream, &8u32.to_be_bytes()));
        both
    };
    let endless_headers = |number: u32| match number {
        0 => frame(HEADERS, 0, 1, &block),
        _ => frame(CONTINUATION, 0, 1, &endless),
    };
    let empty_data = |number: u32| match number {
        0 => frame(HEADERS, END_HEADERS, 1, &block),
        _ => frame(DATA, 0, 1, &[]),
    };
    let slow_drip = |number: u32| {
        let stream = number % MAX_STREAMS * 2 + 1;
        match number / MAX_STREAMS {
            0 => frame(HEADERS, END_HEADERS, stream, &block),
            1 => frame(DATA, 0, stream, &[0, 0, 0x10, 0, 0, 1]),
            _ => frame(DATA, 0, stream, b"x"),
        }
    };
    let kinds: [(&str, Harm<'_>); 4] = [
        ("rapid reset", &rapid_reset),
        ("endless headers", &endless_headers),
        ("empty data", &empty_data),
        ("slow drip", &slow_drip),
    ];
    let before = watched(&rig, node);
    let usual = slow(&before);
    let in_time = usual.saturating_mul(SLOWER).max(SOON);
    println!(
        "alone: {} at {PACE} a second for {WATCHED:?}, 99 of 100 within {usual:?}; in time is within {in_time:?}",
        before.len()
    );
    assert!(
        before.len() as f64 >= 0.95 * PACE as f64 * WATCHED.as_secs_f64(),
        "the node is too slow even without an attack"
    );
    let mut held = true;
    let mut judge = |kind: &str, times: Vec<Duration>, what: String| {
        let ratio = |count: usize| count as f64 / before.len() as f64;
        let good = ratio(times.partition_point(|time| *time <= in_time));
        held &= good >= 0.9;
        println!(
            "{kind}: good clients keep {good:.3} in time, {:.3} at all, 99 of 100 within {:?} ({what}, {} MiB)",
            ratio(times.len()),
            slow(&times),
            resident(node) >> 20
        );
    };
    for (kind, next) in kinds {
        let (stop, address) = (AtomicBool::new(false), node.address());
        let (seen, (sent, connections)) = std::thread::scope(|scope| {
            let harming = scope.spawn(|| harm(&address, &stop, next));
            let seen = watched(&rig, node);
            stop.store(true, Ordering::Relaxed);
            (seen, harming.join().unwrap())
        });
        judge(kind, seen, format!("{sent} sent on {connections} connections"));
    }
    let idle: Vec<_> = (0..files(5000)).map(|_| begin(node)).collect();
    judge("idle connections", watched(&rig, node), format!("{} of them", idle.len()));
    println!("abuse: {}", if held { "HELD" } else { "NOT HELD" });
    assert!(held, "normal clients keep less than 0.9 of their rate");
}
