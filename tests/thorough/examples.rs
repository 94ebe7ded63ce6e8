//! The programs in `examples`.

use crate::rig::http::connect;
use crate::rig::{LONGEST, Node, Rig, Signal, example, until};
use rustix::process::{Pid, kill_process};
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::process::Child;
use std::sync::mpsc;

/// A process of the example `shard_work`, with the jobs that its output adds up to.
struct ShardWork {
    child: Child,
    lines: mpsc::Receiver<String>,
    jobs: BTreeSet<String>,
}

impl ShardWork {
    fn start(rig: &Rig, path: &str) -> Self {
        let (mut child, (sender, lines)) = (rig.tool_begun(path, &[]), mpsc::channel());
        let output = BufReader::new(child.stdout.take().unwrap());
        std::thread::spawn(move || {
            output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        ShardWork { child, lines, jobs: BTreeSet::new() }
    }

    fn jobs(&mut self) -> usize {
        for line in self.lines.try_iter() {
            match line.split_once(' ') {
                Some(("+", job)) => assert!(self.jobs.insert(job.to_owned())),
                Some(("-", job)) => assert!(self.jobs.remove(job)),
                _ => panic!("it printed {line:?}"),
            }
        }
        self.jobs.len()
    }
}

impl Drop for ShardWork {
    fn drop(&mut self) {
        let _gone_already = self.child.kill();
        let _reaped = self.child.wait();
    }
}

#[test]
fn example_shard_work_divides_its_jobs() {
    let Some(path) = example("shard_work") else { return };
    let rig = Rig::without_flags();
    let mut first = ShardWork::start(&rig, &path);
    until("the first process has all jobs", || (first.jobs() == 8).then_some(()));
    let mut second = ShardWork::start(&rig, &path);
    until("both have jobs", || {
        let counts = (first.jobs(), second.jobs());
        (counts.1 > 0 && counts.0 + counts.1 == 8 && first.jobs.is_disjoint(&second.jobs)).then_some(())
    });
    kill_process(Pid::from_child(&first.child), Signal::INT).unwrap();
    until("the second process has all jobs", || (second.jobs() == 8).then_some(()));
    for job in &first.jobs {
        assert_eq!(first.lines.recv_timeout(LONGEST).unwrap(), format!("- {job}"));
    }
    assert_eq!(first.lines.recv_timeout(LONGEST).unwrap(), "Left");
    assert!(first.child.wait().unwrap().success());
}

/// Sends a line to the service of a process of the example `shared_words`, until it is available.
fn tell(node: &Node<'_>, line: &str) -> String {
    let log = node.stderr();
    let service = log.split_once("its service on ").unwrap().1.lines().next().unwrap();
    until(format!("an answer to `{line}`"), || {
        let (mut stream, mut answer) = (connect(service).unwrap(), String::new());
        writeln!(stream, "{line}").unwrap();
        stream.read_to_string(&mut answer).unwrap();
        (answer != "unavailable\n").then(|| answer.trim_end().to_owned())
    })
}

#[test]
fn example_shared_words_keeps_its_data_while_all_processes_are_replaced() {
    let Some(path) = example("shared_words") else { return };
    let rig = Rig::new();
    let join = |peer: &Node<'_>| rig.spawn(&path, &[&rig.any_port(), &peer.address()]);
    let mut words = 0;
    let mut add = |node: &Node<'_>| {
        (words..words + 50).for_each(|word| assert_eq!(tell(node, &format!("add {word}")), "added"));
        words += 50;
    };
    let mut nodes = vec![rig.spawn(&path, &[&rig.any_port()])];
    rig.settled(&nodes);
    add(&nodes[0]);
    nodes.extend([join(&nodes[0]), join(&nodes[0])]);
    rig.settled(&nodes);

    // An old owner dies when a new one begins to copy. The writes meanwhile wait for its removal.
    nodes.push(join(&nodes[2]));
    let (peer, newcomer) = (nodes[2].address(), nodes[3].address());
    let has_begun =
        || rig.layout(&peer)?.members.iter().any(|m| m.address.as_str() == newcomer).then_some(());
    until("the join has begun", has_begun);
    nodes.remove(0).kill();
    add(&nodes[0]);
    rig.settled(&nodes);

    // With four members, segments have to be copied from the survivors.
    nodes.push(join(&nodes[2]));
    add(&nodes[0]);
    rig.settled(&nodes);
    nodes.remove(0).kill();
    rig.settled(&nodes);

    nodes[0].interrupt();
    add(&nodes[1]);
    nodes.remove(0).ends_well();
    let status = rig.settled(&nodes);
    assert!(status.nodes.iter().all(|node| node.keys == Some(200)), "{status:?}");
    assert!((0..200).all(|word| tell(&nodes[word % 2], &format!("has {word}")) == "true"));
    assert_eq!(tell(&nodes[0], "has 200"), "false");
}
