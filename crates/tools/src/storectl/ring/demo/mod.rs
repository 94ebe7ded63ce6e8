//! `storectl demo`: a ring that loses nothing, although its nodes are killed.
//!
//! The nodes are real processes that keep their keys in memory. Writers write all the time, read their keys again, and
//! count what is missing.

mod judge;
mod workers;

use crate::cli::options::seconds;
use crate::cli::signals::Signals;
use crate::cli::{self, Exit, Failure, notice};
use crate::storectl::TOOL;
use clap::Args;
use indicatif::{HumanCount, ProgressBar, ProgressStyle};
use judge::{Journal, Tally};
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};
use thrifty_client::client::{Client, ClientConfig, Done, Item};
use thrifty_core::ring::node::Address;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::signal::unix::SignalKind;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

const WRITERS: u32 = 4;

/// The keys of one writer.
const KEYS: u32 = 1000;

/// The pause of a writer between two writes. The ring could do much more, but the machine should stay usable.
const WRITE_PAUSE: Duration = Duration::from_millis(2);

/// How long everything stays as it is, so that people can follow.
const SCENE: Duration = Duration::from_secs(3);

/// How long the writers may take to read all their keys at the end.
const LAST_CHECK: Duration = Duration::from_secs(30);

#[derive(Args)]
#[command(after_help = "\
Examples:
  storectl demo              until you press Ctrl-C
  storectl demo --for 60s
  storectl demo --group      with workers that divide work, and are killed, too

It starts three nodes in memory, and writes all the time. Meanwhile it kills nodes, starts others, and lets some
leave. At the end, it reads every key. The ring has a name of its own, and nothing to do with other rings: --peer and
the like have no effect.

Exit codes: 0 nothing was lost, 2 wrong usage, 3 a node can't start or the ring doesn't answer any more, 4 the ring
has lost an acknowledged write.")]
pub(crate) struct Demo {
    /// End after this time
    #[arg(long = "for", value_name = "TIME", value_parser = seconds)]
    limit: Option<Duration>,

    /// Also start workers that divide the shards of a group, and let them join, leave and be killed
    #[arg(long)]
    group: bool,
}

/// A running node. It is killed when this is dropped.
struct Node {
    process: Child,
    address: Address,
}

/// The nodes. The first one stays until the end, because it serves the web page.
struct Ring {
    name: String,
    program: PathBuf,
    nodes: Vec<Node>,
}

/// What the demonstration shows.
#[derive(Clone)]
struct Stage {
    tally: Arc<Mutex<Tally>>,
    /// Shows the tally on a terminal.
    bar: ProgressBar,
    ending: watch::Sender<bool>,
}

impl Demo {
    pub(crate) async fn run(&self) -> Result<(), Failure> {
        let caught =
            Signals::catch(&[SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()]);
        let mut caught = caught.map_err(|error| not_started(&error.to_string()))?;
        let (stage, mut ring, mut writers) = (Stage::new(), Ring::new(), JoinSet::new());
        let result = tokio::select! {
            failed = perform(&mut ring, &stage, &mut writers, self.group) => failed,
            () = stage.show() => Ok(()),
            _ = caught.recv() => Ok(()),
            () = sleep(self.limit.unwrap_or(Duration::MAX)) => Ok(()),
        };
        stage.ending.send_replace(true);
        if !writers.is_empty() {
            stage.say("reading every key once more; Ctrl-C stops this");
        }
        let is_checked = tokio::select! {
            checked = timeout(LAST_CHECK, writers.join_all()) => checked.is_ok(),
            _ = caught.recv() => false,
        };
        for node in &mut ring.nodes {
            let _ended = node.process.kill().await;
        }
        stage.bar.finish_and_clear();
        let tally = stage.tally();
        if tally.acknowledged > 0 {
            cli::print(stage.summary())?;
        }
        result?;
        match (tally.lost, is_checked) {
            (0, true) => Ok(()),
            (0, false) => Err(Failure::new(Exit::Unavailable, "some writes are not checked")),
            _ => Err(Failure::new(Exit::Conflict, "the ring has lost acknowledged writes")),
        }
    }
}

/// Starts the ring and the writers. Then nodes and workers come and go until this is dropped.
async fn perform(
    ring: &mut Ring,
    stage: &Stage,
    writers: &mut JoinSet<()>,
    has_group: bool,
) -> Result<(), Failure> {
    for _ in 0..3 {
        ring.start().await?;
    }
    let page = format!("http://{}/", ring.nodes[0].address);
    stage.say(&format!("a ring of three nodes: watch it at {page}"));
    open_browser(&page);
    let seeds = ring.nodes.iter().map(|node| node.address.clone()).collect();
    let client = Arc::new(Client::connect(seeds, ClientConfig::default()).await?);
    writers.extend((0..WRITERS).map(|number| write(client.clone(), number, stage.clone())));
    let first = ring.nodes[0].address.clone();
    let Err(failure) = tokio::select! {
        failed = change(ring, &client, stage) => failed,
        failed = workers::perform(&client, &first, stage), if has_group => failed,
    };
    Err(failure)
}

/// Nodes come and go until this is dropped.
async fn change(ring: &mut Ring, client: &Client, stage: &Stage) -> Result<!, Failure> {
    loop {
        ring.settle(client).await;
        let killed = ring.nodes.remove(1);
        signal_to(&killed.process, Signal::KILL);
        stage.say(&format!("killed {} with all its keys: the others go on", killed.address));
        sleep(SCENE).await;
        stage.say(&format!("started {}: it takes over", ring.start().await?));
        ring.settle(client).await;
        stage.say(&format!("started {}: it gets a share of the keys", ring.start().await?));
        ring.settle(client).await;
        let mut leaving = ring.nodes.remove(1);
        signal_to(&leaving.process, Signal::INT);
        let _ended = leaving.process.wait().await;
        stage.say(&format!("{} handed its keys to the others, and left", leaving.address));
    }
}

impl Ring {
    fn new() -> Self {
        let own = std::env::current_exe().unwrap_or_default();
        // The file `thrifty` is all programs.
        let beside = if own.ends_with("thrifty") { own } else { own.with_file_name("storeserver") };
        let program = if beside.exists() { beside } else { "storeserver".into() };
        Ring { name: format!("demo-{}", std::process::id()), program, nodes: Vec::new() }
    }

    /// Starts another node, and returns its address.
    async fn start(&mut self) -> Result<Address, Failure> {
        let mut command = Command::new(&self.program);
        command.arg0("storeserver");
        command.args(["--memory", "--listen", "127.0.0.1:0", "--remove-after", "5s", "--ring", &self.name]);
        match self.nodes.first() {
            None => command.arg("--bootstrap"),
            Some(first) => command.args(["--peer", &first.address.to_string()]),
        };
        set_apart(&mut command).stdin(Stdio::null()).stderr(Stdio::piped());
        let can_not = |error: std::io::Error| {
            let program = self.program.display();
            not_started(&format!("{program}: {error} (it belongs beside storectl, or on the PATH)"))
        };
        let mut process = command.spawn().map_err(can_not)?;
        let (mut said, mut address) = (String::new(), None);
        if let Some(log) = process.stderr.take() {
            let mut lines = BufReader::new(log).lines();
            while let (None, Ok(Some(line))) = (&address, lines.next_line().await) {
                let listens = line.split_once("listens on ").and_then(|(_, rest)| rest.split(',').next());
                address = listens.and_then(|address| address.parse().ok());
                said = line;
            }
            // A client can connect only when the first node has made the ring.
            while self.nodes.is_empty() && !said.contains("started ring") {
                said = lines.next_line().await.ok().flatten().ok_or_else(|| not_started(&said))?;
            }
            tokio::spawn(async move { while let Ok(Some(_)) = lines.next_line().await {} });
        }
        let address: Address = address.ok_or_else(|| not_started(&said))?;
        self.nodes.push(Node { process, address: address.clone() });
        Ok(address)
    }

    /// Waits until the ring consists of these nodes and one of them may fail, and a little longer.
    async fn settle(&self, client: &Client) {
        loop {
            sleep(SCENE / 10).await;
            let Ok(status) = client.status().await else { continue };
            let up = status.nodes.iter().filter(|node| node.clock_ms.is_some()).count();
            if (up, status.nodes.len()) == (self.nodes.len(), up) && status.may_lose > 0 && status.moving == 0
            {
                return sleep(SCENE).await;
            }
        }
    }
}

fn not_started(why: &str) -> Failure {
    Failure::new(Exit::Unavailable, format!("can't start a node: {why}"))
}

/// Keeps a command from the settings and the terminal of this program. It is killed when its process is dropped.
fn set_apart(command: &mut Command) -> &mut Command {
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("THRIFTY_")) {
        command.env_remove(name);
    }
    // In a group of its own, so that Ctrl-C reaches only this program.
    command.process_group(0).kill_on_drop(true).stdout(Stdio::null())
}

fn signal_to(process: &Child, signal: Signal) {
    let id = process.id().and_then(|id| Pid::from_raw(id as i32));
    let _may_have_ended = id.map(|id| kill_process(id, signal));
}

/// Opens a page if there is a graphical browser.
fn open_browser(page: &str) {
    let has_screen = ["DISPLAY", "WAYLAND_DISPLAY"].iter().any(|name| std::env::var_os(name).is_some());
    let program = if cfg!(target_os = "macos") { "open" } else { "xdg-open" };
    if std::io::stderr().is_terminal() && (has_screen || cfg!(target_os = "macos")) {
        let quiet =
            |command: &mut Command| command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().map(drop);
        let _the_address_is_printed = quiet(Command::new(program).arg(page));
    }
}

impl Stage {
    fn new() -> Self {
        let bar = match std::io::stderr().is_terminal() {
            true => ProgressBar::new_spinner().with_style(ProgressStyle::default_spinner()),
            false => ProgressBar::hidden(),
        };
        Stage { tally: Arc::default(), bar, ending: watch::Sender::new(false) }
    }

    fn count(&self, count: impl FnOnce(&mut Tally)) {
        count(&mut self.tally.lock());
    }

    fn tally(&self) -> Tally {
        *self.tally.lock()
    }

    fn summary(&self) -> String {
        let tally = self.tally();
        let pause = tally.pause.as_millis();
        format!(
            "{} writes acknowledged, {} lost, longest pause {pause} ms",
            HumanCount(tally.acknowledged),
            HumanCount(tally.lost)
        )
    }

    /// Says what happens to the ring.
    fn say(&self, what: &str) {
        self.bar.suspend(|| notice(TOOL, what));
    }

    /// Shows the tally until this is dropped.
    async fn show(&self) {
        let every = if self.bar.is_hidden() { Duration::from_secs(5) } else { Duration::from_millis(100) };
        loop {
            sleep(every).await;
            match self.bar.is_hidden() {
                true => notice(TOOL, &self.summary()),
                false => self.bar.set_message(self.summary()),
            }
            self.bar.tick();
        }
    }
}

/// Writes until the demonstration ends, and reads what it has written. Then reads all of it once more.
async fn write(client: Arc<Client>, writer: u32, stage: Stage) {
    let (mut journal, mut last) = (Journal::default(), Instant::now());
    for value in 1.. {
        if *stage.ending.borrow() {
            stage.count(|tally| tally.pause = tally.pause.max(last.elapsed()));
            break;
        }
        let key = rand::random_range(..KEYS);
        if client.put(name(writer, key), value.to_string()).await.is_ok() {
            journal.acknowledged(key, value);
            stage.count(|tally| {
                tally.acknowledged += 1;
                tally.pause = tally.pause.max(last.elapsed());
            });
            last = Instant::now();
        }
        let _checked_again_later =
            check(&client, &mut journal, writer, vec![rand::random_range(..KEYS)], &stage).await;
        sleep(WRITE_PAUSE).await;
    }
    let mut left = journal.keys();
    while !left.is_empty() {
        left = check(&client, &mut journal, writer, left, &stage).await;
        sleep(WRITE_PAUSE).await;
    }
}

fn name(writer: u32, key: u32) -> String {
    format!("writer-{writer}/{key}")
}

/// Reads these keys, and counts lost writes. Returns the keys that could not be read.
async fn check(
    client: &Client,
    journal: &mut Journal,
    writer: u32,
    keys: Vec<u32>,
    stage: &Stage,
) -> Vec<u32> {
    let gets = keys.iter().map(|key| Item::Get(name(writer, *key).into())).collect();
    let mut left = Vec::new();
    for (key, done) in keys.into_iter().zip(client.batch(gets).await) {
        let Ok(Done::Got(found)) = done else {
            left.push(key);
            continue;
        };
        let value = found.and_then(|found| std::str::from_utf8(&found.value).ok()?.parse().ok());
        if journal.has_lost(key, value) {
            stage.count(|tally| tally.lost += 1);
        }
    }
    left
}
