//! Sends commands to a server that speaks the protocol of Redis:
//!
//! ```text
//! cargo bench --bench pipelines -- LOAD HOST:PORT SECONDS KEYS CLIENTS PIPELINE [WAIT]
//! ```
//!
//! | load | each request |
//! | --- | --- |
//! | `set`, `get` | writes or reads a random key, with a value of 100 bytes |
//! | `multi` | like `set`, and each pipeline is one transaction |
//! | `fill` | writes the next key, until all are there; `SECONDS` is the limit |
//! | `fill-expiring` | the same, and the values expire after a day |
//! | `ranking` | adds a member to a sorted set; each pipeline is one transaction, which begins with an empty set |
//! | `hset` | writes a random one of the ten fields of a hash, with a value of 10 bytes |
//! | `fill-hashes` | like `fill`, for those hashes |
//! | `incr` | increments a counter |
//! | `limiter`, `script` | increments a counter and sets its expiry, in a transaction or in a script |
//!
//! With a number as `WAIT`, each pipeline ends with that command, so that its writes are on so many replicas. The
//! program prints the successful requests per second, the median time of a pipeline in microseconds, and the number of
//! failed requests. It uses only the standard library, so that `rustc` alone can build it.
#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "a benchmark that is run by hand")]

use std::hash::{BuildHasher, RandomState};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::sync::Barrier;
use std::time::{Duration, Instant};

const VALUE: [u8; 100] = [b'x'; 100];

const FIELDS: [&[u8]; 10] = [b"f0", b"f1", b"f2", b"f3", b"f4", b"f5", b"f6", b"f7", b"f8", b"f9"];

/// The usual rate limiter as a script.
const SCRIPT: &[u8] =
    b"local count = redis.call('INCR', KEYS[1]) redis.call('EXPIRE', KEYS[1], 60) return count";

/// A server that doesn't reply for so long is stuck.
const STUCK: Duration = Duration::from_secs(60);

struct Load<'a> {
    name: &'a str,
    address: &'a str,
    time: Duration,
    keys: usize,
    clients: usize,
    pipeline: usize,
    wait: Option<&'a String>,
}

/// The results of one client.
#[derive(Default)]
struct Results {
    done: usize,
    failed: usize,
    times: Vec<Duration>,
}

impl Load<'_> {
    /// Adds a request to a pipeline, and returns the number of its commands.
    fn request(&self, pipeline: &mut Vec<u8>, number: usize) -> usize {
        let (field, value) = (FIELDS[number / self.keys % FIELDS.len()], &VALUE[..10]);
        let [key, counter, hash] = &[b"key:", b"sum:", b"map:"].map(|prefix| key(prefix, number % self.keys));
        let commands: &[&[&[u8]]] = match self.name {
            "set" | "fill" | "multi" => &[&[b"SET", key, &VALUE]],
            "fill-expiring" => &[&[b"SET", key, &VALUE, b"EX", b"86400"]],
            "ranking" => &[&[b"ZADD", b"ranking", &counter[4..], key]],
            "get" => &[&[b"GET", key]],
            "hset" => &[&[b"HSET", hash, field, value]],
            "fill-hashes" => &[&[[b"HSET", &hash[..]]]
                .into_iter()
                .chain(FIELDS.map(|it| [it, value]))
                .flatten()
                .collect::<Vec<_>>()],
            "incr" => &[&[b"INCR", counter]],
            "limiter" => &[&[b"MULTI"], &[b"INCR", counter], &[b"EXPIRE", counter, b"60"], &[b"EXEC"]],
            "script" => &[&[b"EVAL", SCRIPT, b"1", counter]],
            other => panic!("there is no load {other}: see the top of benches/pipelines.rs"),
        };
        commands.iter().for_each(|words| command(pipeline, words));
        commands.len()
    }

    /// Sends one pipeline after the other. It begins when all clients have connected.
    fn client(&self, client: usize, connected: &Barrier) -> Results {
        let stream = TcpStream::connect(self.address);
        connected.wait();
        let mut stream = &stream.unwrap();
        stream.set_nodelay(true).unwrap();
        stream.set_read_timeout(Some(STUCK)).unwrap();
        let mut replies = Replies { reader: BufReader::new(stream), line: Vec::new() };
        let (fills, mut filled) = (self.name.starts_with("fill"), client * self.pipeline);
        let mut random = RandomState::new().hash_one(client) | 1;
        let (begun, mut results, mut pipeline) = (Instant::now(), Results::default(), Vec::new());
        while !fills || filled < self.keys {
            if begun.elapsed() >= self.time {
                assert!(!fills, "the keys were not stored in time");
                break;
            }
            pipeline.clear();
            let (mut commands, is_transaction) = (0, matches!(self.name, "multi" | "ranking"));
            if self.name == "ranking" {
                stream.write_all(b"DEL ranking\r\n").unwrap();
                assert!(replies.are_good(1), "DEL failed");
            }
            if is_transaction {
                command(&mut pipeline, &[b"MULTI"]);
            }
            for at in 0..self.pipeline {
                let number = if fills { filled + at } else { xorshift(&mut random) };
                commands = self.request(&mut pipeline, number);
            }
            if is_transaction {
                command(&mut pipeline, &[b"EXEC"]);
            }
            if let Some(wait) = self.wait {
                command(&mut pipeline, &[b"WAIT", wait.as_bytes(), b"0"]);
            }
            let sent = Instant::now();
            stream.write_all(&pipeline).unwrap();
            let failed = match is_transaction {
                true => self.pipeline * usize::from(!replies.are_good(self.pipeline + 2)),
                false => (0..self.pipeline).filter(|_| !replies.are_good(commands)).count(),
            };
            assert!(replies.are_good(self.wait.iter().len()), "WAIT failed");
            results.times.push(sent.elapsed());
            results.done += self.pipeline - failed;
            results.failed += failed;
            if failed == 0 {
                filled += self.clients * self.pipeline;
            }
        }
        results
    }
}

/// A key like those of `redis-benchmark`: a prefix and twelve digits.
fn key(prefix: &[u8; 4], mut number: usize) -> [u8; 16] {
    let mut key = [0; 16];
    key[..4].copy_from_slice(prefix);
    for digit in key[4..].iter_mut().rev() {
        (*digit, number) = (b'0' + (number % 10) as u8, number / 10);
    }
    key
}

/// Marsaglia's generator of random numbers. The state must not be 0.
fn xorshift(state: &mut u64) -> usize {
    *state ^= *state << 13;
    *state ^= *state >> 7;
    *state ^= *state << 17;
    *state as usize
}

fn command(pipeline: &mut Vec<u8>, words: &[&[u8]]) {
    write!(pipeline, "*{}\r\n", words.len()).unwrap();
    for word in words {
        write!(pipeline, "${}\r\n", word.len()).unwrap();
        pipeline.extend_from_slice(word);
        pipeline.extend_from_slice(b"\r\n");
    }
}

struct Replies<'a> {
    reader: BufReader<&'a TcpStream>,
    line: Vec<u8>,
}

impl Replies<'_> {
    /// Reads this many replies. Returns whether none of them has an error or lacks its value.
    fn are_good(&mut self, count: usize) -> bool {
        (0..count).filter(|_| !self.is_good()).count() == 0
    }

    fn is_good(&mut self) -> bool {
        match self.line() {
            [b'-', ..] | [b'$' | b'*', b'-', ..] => false,
            // No value of these loads contains the end of a line.
            [b'$', ..] => !self.line().is_empty(),
            [b'*', count @ ..] => {
                let count = str::from_utf8(count).unwrap().parse().unwrap();
                self.are_good(count)
            }
            _ => true,
        }
    }

    fn line(&mut self) -> &[u8] {
        self.line.clear();
        self.reader.read_until(b'\n', &mut self.line).unwrap();
        self.line.strip_suffix(b"\r\n").expect("the server has closed the connection")
    }
}

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).filter(|argument| argument != "--bench").collect();
    let [name, address, seconds, keys, clients, pipeline, wait @ ..] = &arguments[..] else {
        return println!("usage: LOAD HOST:PORT SECONDS KEYS CLIENTS PIPELINE [WAIT]");
    };
    let [seconds, keys, clients, pipeline] = [seconds, keys, clients, pipeline].map(|it| it.parse().unwrap());
    let time = Duration::from_secs(seconds as u64);
    let load = &Load { name, address, time, keys, clients, pipeline, wait: wait.first() };
    let connected = &Barrier::new(clients + 1);
    let (results, time): (Vec<Results>, _) = std::thread::scope(|scope| {
        let threads: Vec<_> =
            (0..clients).map(|at| scope.spawn(move || load.client(at, connected))).collect();
        connected.wait();
        let begun = Instant::now();
        (threads.into_iter().map(|thread| thread.join().unwrap()).collect(), begun.elapsed())
    });
    let done: usize = results.iter().map(|results| results.done).sum();
    let failed: usize = results.iter().map(|results| results.failed).sum();
    let mut times: Vec<_> = results.into_iter().flat_map(|results| results.times).collect();
    times.sort_unstable();
    println!(
        "{:.0} {:.1} {failed}",
        done as f64 / time.as_secs_f64(),
        times[times.len() / 2].as_secs_f64() * 1e6
    );
}
