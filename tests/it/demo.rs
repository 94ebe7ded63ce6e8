//! `storectl demo` judges honestly, and leaves nothing behind.

use crate::rig::http::connect;
use crate::rig::{Rig, program, until};
use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Command, Stdio};

/// A running demonstration. It stops its nodes when this is dropped.
struct Demo(Child);

impl Drop for Demo {
    fn drop(&mut self) {
        if let Ok(None) = self.0.try_wait() {
            let _ends_now = kill_process(Pid::from_child(&self.0), Signal::TERM);
            let _reaped = self.0.wait();
        }
    }
}

/// Starts the demonstration, and waits until it has said `awaited`. Returns the address of its first node.
fn start(options: &[&str], awaited: Option<&str>) -> (Demo, String) {
    let mut demo = Command::new(program("storectl"));
    demo.arg("demo").args(options).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut demo = Demo(demo.spawn().unwrap());
    let mut said = BufReader::new(demo.0.stderr.take().unwrap()).lines().map_while(Result::ok);
    let page = said.find_map(|line| Some(line.split_once("watch it at http://")?.1.to_owned())).unwrap();
    // It prints its tally every five seconds, so this limits the time.
    let mut log = Vec::new();
    let mut lines = said.by_ref().take(100).inspect(|line| log.push(line.clone()));
    assert!(awaited.is_none_or(|awaited| lines.any(|line| line.contains(awaited))), "{log:#?}");
    std::thread::spawn(move || said.for_each(drop));
    (demo, page.trim_end_matches('/').to_owned())
}

/// Sends a signal, and returns the exit code and the result.
fn end(mut demo: Demo, signal: Signal) -> (Option<i32>, String) {
    kill_process(Pid::from_child(&demo.0), signal).unwrap();
    let (code, mut result) = (demo.0.wait().unwrap().code(), String::new());
    demo.0.stdout.take().unwrap().read_to_string(&mut result).unwrap();
    (code, result)
}

#[test]
#[ignore = "gate"]
fn demo_shows_writes_that_are_lost_and_stops_its_nodes() {
    let rig = Rig::new();
    // The demo kills nodes, so a list may be incomplete.
    let listed =
        |address: &str| String::from_utf8(rig.tool("storectl", &["--peer", address, "ls"]).stdout).unwrap();
    let (demo, address) = start(&[], None);
    until("there are keys", || {
        let keys = listed(&address).lines().count();
        (keys > 500).then_some(())
    });
    let (code, result) = end(demo, Signal::INT);
    assert!(code == Some(0) && result.contains(" writes acknowledged, 0 lost, longest pause "), "{result}");
    assert!(connect(&address).is_err(), "a node still runs");

    // Another program deletes keys, as if the ring had lost them.
    let (demo, address) = start(&[], None);
    until("a lost write", || {
        let keys = listed(&address);
        let few = keys.lines().take(20).map(|key| rig.tool("storectl", &["--peer", &address, "del", key]));
        (few.filter(|deleted| deleted.code == Some(0)).count() == 20).then_some(())
    });
    let (code, result) = end(demo, Signal::TERM);
    assert!(code == Some(4) && !result.contains(", 0 lost"), "{result}");
    assert!(connect(&address).is_err(), "a node still runs");
}

#[test]
fn demo_shows_workers_that_divide_a_group() {
    let (demo, _) = start(&["--group"], Some("worker-2 joined: "));
    let (code, result) = end(demo, Signal::INT);
    assert_eq!(code, Some(0), "{result}");
}
