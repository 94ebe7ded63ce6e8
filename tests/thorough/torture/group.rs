//! The workers of a group. They share the networks of the first machines, so cuts strike them, too.
//!
//! Each worker is a process that writes down when it believes to hold a shard. All use this machine's clock, so two
//! holders at once would show. Each also counts for its shards, and saves that now and then and at each handover,
//! without any condition but the shard. So a write of a former holder would repeat a number, and so would a count that
//! a handover has lost. The work of the first worker fails for half of the shards.

use super::ring::Ring;
use crate::rig::{Node, Rig, Signal};
use rustix::time::{ClockId, clock_gettime};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write;
use std::sync::Arc;
use std::time::Duration;
use thrifty::client::{GroupOptions, Shard};
use thrifty::{Client, ClientConfig, ClientError, TransactError};

pub(super) const GROUP: &str = "torture";
pub(super) const WORKERS: usize = 4;
const SHARDS: u32 = 8;

/// Shorter than many pauses and cuts, but long enough for a busy machine.
const LEASE: Duration = Duration::from_secs(4);

/// How often a worker writes down that it holds a shard, and how often it saves its count.
const NOTE_EVERY: Duration = Duration::from_millis(20);
const COUNT_EVERY: Duration = Duration::from_millis(400);

/// The file to which all workers append their lines: `KIND SHARD NUMBER TOKEN`. The number is a time for `held`, and a
/// count for the others: `loaded`, `counted`, `refused` if the ring had no room for a write, and `unsaved` if one has
/// failed for another reason.
const NOTES: &str = "notes";

/// The running workers.
pub(super) struct Workers<'r> {
    rig: &'r Rig,
    processes: Vec<Node<'r>>,
    /// The workers that have got a signal.
    struck: Vec<(usize, Signal)>,
    /// The length of the notes when the last of them came back.
    back_at: usize,
}

impl<'r> Workers<'r> {
    pub(super) fn start(rig: &'r Rig, ring: &Ring<'r>) -> Self {
        let processes = (0..WORKERS).map(|at| start(rig, ring, at)).collect();
        Workers { rig, processes, struck: Vec::new(), back_at: 0 }
    }

    pub(super) fn strike(&mut self, at: usize, signal: Signal) {
        self.processes[at].signal(signal);
        self.struck.push((at, signal));
    }

    /// Lets the paused workers continue, and replaces those that got SIGINT or SIGKILL.
    pub(super) fn bring_back(&mut self, ring: &Ring<'r>) {
        for (at, signal) in self.struck.drain(..) {
            match signal {
                Signal::STOP => self.processes[at].signal(Signal::CONT),
                _ => self.processes[at] = start(self.rig, ring, at),
            }
        }
        self.back_at = self.notes().rfind('\n').map_or(0, |end| end + 1);
    }

    /// Whether each shard has counted since [`Workers::bring_back`].
    pub(super) fn are_working(&self) -> Result<(), String> {
        let notes = self.notes();
        let counted: BTreeSet<_> =
            lines(&notes[self.back_at..], "counted").map(|[shard, ..]| shard).collect();
        if counted.len() == SHARDS as usize {
            Ok(())
        } else {
            Err(format!("only the shards {counted:?} count"))
        }
    }

    /// Ends the workers, and checks that no shard had two holders or lost a count. A holder's write may only fail if
    /// disks were full, and must say so.
    pub(super) fn check(mut self, were_disks_full: bool) {
        self.processes.clear();
        let notes = self.notes();
        let [_, counted] = ["held", "counted"].map(|kind| {
            let mut lines: Vec<_> = lines(&notes, kind).collect();
            lines.sort_unstable();
            for pair in lines.windows(2).filter(|pair| pair[0][0] == pair[1][0]) {
                let ([_, number, token], [_, next_number, next_token]) = (pair[0], pair[1]);
                let in_order = token <= next_token && (kind == "held" || number < next_number);
                assert!(in_order, "a shard had two holders: {kind} {pair:?}");
            }
            lines
        });
        let refused = lines(&notes, "refused").filter(|_| !were_disks_full);
        assert_eq!(
            Vec::from_iter(lines(&notes, "unsaved").chain(refused)),
            [[0; 3]; 0],
            "a holder could not save its count"
        );
        let mut starts =
            Vec::from_iter(lines(&notes, "loaded").map(|[shard, count, token]| (shard, token, count)));
        starts.sort_unstable();
        for [shard, count, token] in &counted {
            let next = starts.get(starts.partition_point(|it| (it.0, it.1) <= (*shard, *token)));
            assert!(
                next.is_none_or(|it| it.0 != *shard || it.2 >= *count),
                "count {count} is lost in {next:?}"
            );
        }
    }

    fn notes(&self) -> String {
        fs::read_to_string(self.rig.folder().join(NOTES)).unwrap_or_default()
    }
}

/// The numbers in the whole lines of this kind.
fn lines<'a>(notes: &'a str, kind: &'a str) -> impl Iterator<Item = [u64; 3]> + 'a {
    let lines =
        notes.split_inclusive('\n').filter_map(move |line| line.strip_suffix('\n')?.strip_prefix(kind));
    lines.map(|line| {
        line.split_whitespace().map(|it| it.parse().unwrap()).collect::<Vec<_>>().try_into().unwrap()
    })
}

/// Starts this test program again, as [`worker`]. The harness takes its two arguments for further names of tests.
fn start<'r>(rig: &'r Rig, ring: &Ring<'r>, at: usize) -> Node<'r> {
    let (program, name, peers) =
        (std::env::current_exe().unwrap(), format!("worker-{at}"), ring.addresses().join(","));
    let arguments = ["--ignored", "--nocapture", "--exact", "torture::group::worker", &name, &peers];
    rig.spawn_as(&name, ring.machines[at].namespace.as_deref(), &[], program.to_str().unwrap(), &arguments)
}

#[tokio::test]
#[ignore = "no test, but a program that the torture starts"]
async fn worker() {
    let arguments: Vec<_> = std::env::args().collect();
    let [_, _, _, _, _, name, peers] = &arguments[..] else { return };
    let notes = Arc::new(File::options().create(true).append(true).open(NOTES).unwrap());
    let is_broken = name == "worker-0";
    let run = move |shard| work(shard, notes.clone(), is_broken);
    let options = GroupOptions::new(name).shards(SHARDS).lease(LEASE).run(run);
    let join = async || {
        let peers = peers.split(',').map(|peer| peer.parse().unwrap()).collect();
        Arc::new(Client::connect(peers, ClientConfig::default()).await?).group(GROUP, options.clone()).await
    };
    let group = loop {
        match join().await {
            Ok(group) => break group,
            Err(_) => tokio::time::sleep(COUNT_EVERY).await,
        }
    };
    tokio::signal::ctrl_c().await.unwrap();
    group.leave().await;
}

async fn work(shard: Shard, notes: Arc<File>, is_broken: bool) -> Result<(), TransactError> {
    if is_broken && shard.number().is_multiple_of(2) {
        return Err(ClientError::Refused("this worker is broken".into()).into());
    }
    let note = |kind: &str, number: u64| {
        (&*notes)
            .write_all(format!("{kind} {} {number} {}\n", shard.number(), shard.token()).as_bytes())
            .unwrap();
    };
    let holding = async {
        loop {
            // The time comes first, because the process may be paused at any point.
            let time = clock_gettime(ClockId::Monotonic);
            if shard.is_held() {
                note("held", time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64);
            }
            tokio::time::sleep(NOTE_EVERY).await;
        }
    };
    let counting = async {
        let found = shard.get("count").await?;
        let mut count: u64 = found.map_or(0, |found| str::from_utf8(&found.value).unwrap().parse().unwrap());
        note("loaded", count);
        loop {
            let is_last = tokio::time::timeout(COUNT_EVERY, shard.ending()).await.is_ok();
            count += 1;
            if let Err(error) = shard.put("count", count.to_string()).await {
                if shard.is_held() {
                    eprintln!("shard {} can't save {count}: {error}", shard.number());
                    let is_refused = matches!(error, TransactError::Client(ClientError::Exhausted(_)));
                    note(if is_refused { "refused" } else { "unsaved" }, count);
                }
                return Err(error);
            }
            note("counted", count);
            if is_last {
                return Ok(());
            }
        }
    };
    tokio::select! {
        never = holding => never,
        result = counting => result,
    }
}
