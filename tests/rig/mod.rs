//! What every story needs: a folder and an address of its own, real processes, and waits for conditions.

#![allow(dead_code, unused_imports, reason = "each of the targets `it` and `thorough` uses a part")]

mod container;
pub(crate) mod gates;
pub(crate) mod http;
pub(crate) mod load;
mod network;
mod node;
pub(crate) mod raw;
pub(crate) mod redis;
mod tools;
mod wait;

pub(crate) use network::{LinkFault, Network, Router};
pub(crate) use node::{Node, keys_of};
pub(crate) use rustix::process::Signal;
use rustix::process::{Resource, Rlimit};
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};
use tempfile::TempDir;
use thrifty::client::{Client, ClientConfig};
use thrifty::core::ring::layout::Layout;
use thrifty::core::ring::node::Address;
use thrifty::wire::channel;
use thrifty::wire::convert;
use thrifty::wire::location::location_service_client::LocationServiceClient;
use thrifty::wire::location::{GetLayoutRequest, NodeState, Phase, StatusRequest, StatusResponse};
use tokio::runtime::Runtime;
use tools::command;
pub(crate) use tools::{Ran, example, program};
pub(crate) use wait::{LONGEST, resumed, until};

/// The number of segments of a ring, unless a test sets another one. With the usual 1024, each change of the ring costs
/// seconds of processor time in unoptimized code.
const SEGMENTS: &str = "64";

/// The timeout of one request to a node.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);

/// A number from the environment variable `THRIFTY_` plus this name.
pub(crate) fn setting(name: &str) -> Option<u64> {
    std::env::var(format!("THRIFTY_{name}")).ok().map(|text| text.parse().unwrap())
}

/// Prints what a test leaves out. It writes to stderr directly, because the test harness hides the output of passing
/// tests.
pub(crate) fn not_tested(what: &str) {
    let _nobody_listens = writeln!(std::io::stderr(), "NOT TESTED: {what}");
}

/// Raises the limit of file descriptors, and returns how many a test may use: `wanted`, or half of the limit if that is
/// less. The other half is for everything else.
pub(crate) fn files(wanted: u64) -> u64 {
    let limits = rustix::process::getrlimit(Resource::Nofile);
    let most = limits.maximum.unwrap_or(u64::MAX);
    let enough = Rlimit { current: Some(most.min(limits.current.unwrap_or(most).max(3 * wanted))), ..limits };
    let _as_it_is = rustix::process::setrlimit(Resource::Nofile, enough);
    let files = wanted.min(rustix::process::getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) / 2);
    if files < wanted {
        not_tested(&format!("{wanted} connections at once, but {files}: `ulimit -n` allows no more"));
    }
    files
}

/// A node's view of its ring, in one line.
fn summary(status: Option<&StatusResponse>) -> String {
    let Some(status) = status else { return "nothing".into() };
    let nodes: Vec<_> =
        status.nodes.iter().map(|node| format!("{} {:?}", node.address, node.state())).collect();
    format!("epoch {} {:?}: {}", status.epoch, status.phase(), nodes.join(", "))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The exclusive use of the default ports. It excludes other threads of this process and other processes, because
/// nextest runs each test in its own process.
struct Alone {
    _process: MutexGuard<'static, ()>,
    _machine: File,
}

impl Alone {
    fn new() -> Self {
        static TURN: Mutex<()> = Mutex::new(());
        let process = lock(&TURN);
        // Another user may own the file. A lock needs only the right to read it.
        let path = std::env::temp_dir().join("thrifty-it-ports.lock");
        let machine = File::open(&path).or_else(|_missing| File::create(&path)).unwrap();
        machine.lock().unwrap();
        until("ports 9900 to 9925 are free (stop the programs that use them)", || {
            channel::LOOPBACK_PORTS
                .into_iter()
                .all(|port| TcpListener::bind(("127.0.0.1", port)).is_ok())
                .then_some(())
        });
        Alone { _process: process, _machine: machine }
    }
}

/// The stderr of a program.
#[derive(Default)]
struct Log {
    name: String,
    text: Mutex<String>,
}

/// One file with the stderr of all programs, in the order of time.
struct Transcript {
    file: File,
    begun: Instant,
}

impl Transcript {
    fn add(&self, who: &str, line: &str) {
        let line = format!("{:8.3} {who:>8}  {line}\n", self.begun.elapsed().as_secs_f64());
        (&self.file).write_all(line.as_bytes()).unwrap();
    }
}

/// The surroundings of a story: its folder, address and processes.
pub(crate) struct Rig {
    folder: TempDir,
    ip: Ipv4Addr,
    ring: String,
    logs: Mutex<Vec<Arc<Log>>>,
    transcript: OnceLock<Arc<Transcript>>,
    /// The environment variables of all servers.
    variables: Mutex<Vec<(&'static str, PathBuf)>>,
    alone: Option<Alone>,
    runtime: Runtime,
}

impl Rig {
    /// Surroundings of its own. Such stories run in parallel.
    pub(crate) fn new() -> Self {
        Rig::with(None)
    }

    /// Surroundings for programs without flags, which use the default ports. Only one story at a time can have them.
    pub(crate) fn without_flags() -> Self {
        Rig::with(Some(Alone::new()))
    }

    fn with(alone: Option<Alone>) -> Self {
        static COUNT: AtomicU8 = AtomicU8::new(2);
        // Every address in 127.0.0.0/8 belongs to this machine. The system never assigns ports of these addresses by
        // itself, so a restarting node finds its port free.
        let [_, _, high, low] = std::process::id().to_be_bytes();
        let count = COUNT.fetch_add(1, Ordering::Relaxed);
        let ip = Ipv4Addr::new(127, high, low, count);
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        wait::count_as_program(&runtime);
        runtime.block_on(tools::catch_ignored_signals());
        Rig {
            folder: tempfile::tempdir().unwrap(),
            ip,
            ring: format!("ring-{}-{count}", std::process::id()),
            logs: Mutex::default(),
            transcript: OnceLock::new(),
            variables: Mutex::default(),
            alone,
            runtime,
        }
    }

    /// The folder in which everything happens.
    pub(crate) fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// The ring's name.
    pub(crate) fn ring(&self) -> &str {
        &self.ring
    }

    /// A free port of this story's address.
    pub(crate) fn any_port(&self) -> String {
        format!("{}:0", self.ip)
    }

    /// A given port of this story's address.
    pub(crate) fn at(&self, port: u16) -> String {
        format!("{}:{port}", self.ip)
    }

    /// Runs a future to its end.
    pub(crate) fn wait<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime.block_on(work)
    }

    /// The runtime, for tasks that run beside the story.
    pub(crate) fn runtime(&self) -> &Runtime {
        &self.runtime
    }

    /// Sets environment variables for the servers that start from now on.
    pub(crate) fn give_servers(&self, variables: impl IntoIterator<Item = (&'static str, PathBuf)>) {
        lock(&self.variables).extend(variables);
    }

    /// Writes what the programs say to this file as they say it. A story that fails then doesn't print it.
    pub(crate) fn transcribe(&self, path: &Path) {
        let file = File::options().create(true).append(true).open(path).unwrap();
        self.transcript.get_or_init(|| Arc::new(Transcript { file, begun: Instant::now() }));
    }

    /// Adds a line of the story itself to that file.
    pub(crate) fn note(&self, what: &str) {
        self.transcript.get().inspect(|transcript| transcript.add("TEST", what));
    }

    /// Starts a server with exactly these arguments.
    pub(crate) fn spawn(&self, name: &str, arguments: &[&str]) -> Node<'_> {
        self.spawn_with(&[], name, arguments)
    }

    /// Starts a server with exactly these arguments, and these environment variables.
    pub(crate) fn spawn_with(&self, variables: &[(&str, &str)], name: &str, arguments: &[&str]) -> Node<'_> {
        self.spawn_as(name, None, variables, name, arguments)
    }

    /// Starts a server with exactly these arguments, in a network namespace if one is given.
    pub(crate) fn spawn_in(&self, namespace: Option<&str>, name: &str, arguments: &[&str]) -> Node<'_> {
        self.spawn_as(name, namespace, &[], name, arguments)
    }

    /// The same with these environment variables. The [transcript](Rig::transcribe) calls it `who`.
    pub(crate) fn spawn_as(
        &self,
        who: &str,
        namespace: Option<&str>,
        variables: &[(&str, &str)],
        name: &str,
        arguments: &[&str],
    ) -> Node<'_> {
        let mut command = command(name, self.folder(), namespace);
        command.envs(variables.iter().copied());
        self.launch(who, command, name, arguments)
    }

    fn launch(&self, who: &str, mut command: Command, name: &str, arguments: &[&str]) -> Node<'_> {
        self.note(&format!("{who} starts: {}", arguments.join(" ")));
        command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut child = command.envs(lock(&self.variables).clone()).spawn().unwrap();
        let number = lock(&self.logs).len() + 1;
        let log = Arc::new(Log {
            name: format!("{name} {} (no. {number})", arguments.join(" ")),
            ..Log::default()
        });
        lock(&self.logs).push(log.clone());
        let stderr = BufReader::new(child.stderr.take().unwrap());
        let reader = {
            let (log, transcript, who) = (log.clone(), self.transcript.get().cloned(), who.to_owned());
            std::thread::spawn(move || {
                for line in stderr.lines().map_while(Result::ok) {
                    lock(&log.text).push_str(&format!("{line}\n"));
                    transcript.iter().for_each(|transcript| transcript.add(&who, &line));
                }
            })
        };
        Node {
            rig: self,
            name: String::new(),
            namespace: None,
            options: Vec::new(),
            child,
            log,
            reader: Some(reader),
            ended: None,
        }
    }

    /// Starts a server without flags, except those in `arguments`.
    pub(crate) fn plain(&self, name: &str, arguments: &[&str]) -> Node<'_> {
        assert!(self.alone.is_some(), "a program without flags needs `Rig::without_flags`");
        self.spawn(name, arguments)
    }

    /// Starts a store node of this story's ring, with its data in a folder of this name.
    pub(crate) fn node(&self, name: &str, listen: &str, arguments: &[&str]) -> Node<'_> {
        self.node_in(None, name, listen, arguments)
    }

    /// The same in a network namespace, if one is given.
    pub(crate) fn node_in(
        &self,
        namespace: Option<&str>,
        name: &str,
        listen: &str,
        arguments: &[&str],
    ) -> Node<'_> {
        let data = self.data(name);
        let mut all = vec!["--listen", listen, "--ring", &self.ring];
        if !arguments.contains(&"--memory") {
            all.extend(["--data-dir", data.to_str().unwrap()]);
        }
        if arguments.contains(&"--bootstrap") && !arguments.contains(&"--segments") {
            all.extend(["--segments", SEGMENTS]);
        }
        all.extend(arguments);
        let mut node = self.spawn_in(namespace, "storeserver", &all);
        node.namespace = namespace.map(str::to_owned);
        name.clone_into(&mut node.name);
        node.options = arguments.iter().map(|&argument| argument.to_owned()).collect();
        node
    }

    /// Compiles C files of the repository into a library for `LD_PRELOAD`. Where that can't work, it notes that these
    /// faults are not tested.
    pub(crate) fn library(&self, faults: &str, sources: &[&str]) -> Option<PathBuf> {
        if !cfg!(all(target_os = "linux", target_env = "gnu")) {
            not_tested(&format!("{faults}, which need Linux and glibc"));
            return None;
        }
        let (library, mut cc) =
            (self.data(&sources[0].replace('/', "-")).with_extension("so"), Command::new("cc"));
        cc.current_dir(env!("CARGO_MANIFEST_DIR"))
            .args(["-shared", "-fPIC", "-o"])
            .arg(&library)
            .args(sources);
        assert!(cc.status().unwrap().success(), "{cc:?} has failed");
        Some(library)
    }

    /// The data folder of the node of this name.
    pub(crate) fn data(&self, name: &str) -> PathBuf {
        self.folder().join(name)
    }

    /// Starts a ring of one node.
    pub(crate) fn first(&self) -> Node<'_> {
        self.node("1", &self.any_port(), &["--bootstrap"])
    }

    /// Starts a node that joins the ring of another.
    pub(crate) fn join(&self, name: &str, peer: &str) -> Node<'_> {
        self.node(name, &self.any_port(), &["--peer", peer])
    }

    /// A settled ring of nodes named "1" and so on.
    pub(crate) fn ring_of(&self, count: usize) -> Vec<Node<'_>> {
        let first = self.first();
        let peer = first.address();
        let mut nodes = vec![first];
        nodes.extend((2..=count).map(|name| self.join(&name.to_string(), &peer)));
        self.settled(&nodes);
        nodes
    }

    /// A settled ring of three nodes with `--memory` and these options.
    pub(crate) fn ring_in_memory(&self, options: &[&str]) -> [Node<'_>; 3] {
        let start =
            |name, ring: &str| self.node(name, &self.any_port(), &[&[ring, "--memory"], options].concat());
        let first = start("1", "--bootstrap");
        let peer = format!("--peer={}", first.address());
        let nodes = [first, start("2", &peer), start("3", &peer)];
        self.settled(&nodes);
        nodes
    }

    /// A client at `QUORUM` that connects through these addresses.
    pub(crate) fn client(&self, seeds: &[String]) -> Client {
        self.client_with(seeds, ClientConfig { timeout: Duration::from_secs(5), ..ClientConfig::default() })
    }

    /// A client that connects through these addresses.
    pub(crate) fn client_with(&self, seeds: &[String], config: ClientConfig) -> Client {
        let seeds: Vec<Address> = seeds.iter().map(|seed| seed.parse().unwrap()).collect();
        until("a client can connect", || self.wait(Client::connect(seeds.clone(), config.clone())))
    }

    /// The state of the ring as reported by the node at an address; `None` if it doesn't reply.
    pub(crate) fn status(&self, address: &str) -> Option<StatusResponse> {
        self.wait(async {
            let mut client = LocationServiceClient::new(channel::lazy(&address.parse().unwrap(), None));
            let mut request = tonic::Request::new(StatusRequest { local: false });
            request.set_timeout(ASK_TIMEOUT);
            Some(client.status(request).await.ok()?.into_inner())
        })
    }

    /// The layout that the node at an address has installed.
    pub(crate) fn layout(&self, address: &str) -> Option<Layout> {
        self.wait(async {
            let client = LocationServiceClient::new(channel::lazy(&address.parse().unwrap(), None));
            let mut request = tonic::Request::new(GetLayoutRequest { have_epoch: 0, ..Default::default() });
            request.set_timeout(ASK_TIMEOUT);
            let answer = client.max_decoding_message_size(4 << 20).get_layout(request).await.ok()?;
            convert::layout(answer.into_inner().layout?).ok()
        })
    }

    /// Waits until these nodes, and no others, form one settled ring, and each of them knows that all are up.
    #[track_caller]
    pub(crate) fn settled(&self, nodes: &[Node<'_>]) -> StatusResponse {
        self.settled_at(&addresses(nodes))
    }

    /// Waits until the headline of `storectl status` ends like this. In a settled ring, a node may still catch up.
    #[track_caller]
    pub(crate) fn headline_ends_with(&self, peer: &str, end: &str) {
        until(format!("the headline ends with {end:?}"), || {
            let status = self.tool("storectl", &["--peer", peer, "status"]).silent();
            status.lines().next().is_some_and(|line| line.ends_with(end)).then_some(()).ok_or(status)
        });
    }

    /// See [`Rig::settled`].
    #[track_caller]
    pub(crate) fn settled_at(&self, addresses: &[String]) -> StatusResponse {
        until(format!("a settled ring of {addresses:?}"), || self.is_settled(addresses))
    }

    /// One look of [`Rig::settled`]. The error says what a node sees instead.
    pub(crate) fn is_settled(&self, addresses: &[String]) -> Result<StatusResponse, String> {
        let mut wanted: Vec<&str> = addresses.iter().map(String::as_str).collect();
        wanted.sort_unstable();
        let settled = |status: &StatusResponse| {
            let mut there: Vec<&str> = status.nodes.iter().map(|node| node.address.as_str()).collect();
            there.sort_unstable();
            let up = status.nodes.iter().all(|node| node.state() == NodeState::Up);
            status.phase() == Phase::Stable && up && there == wanted
        };
        // For each status, a node asks all others. So a look ends at the first one that differs.
        let mut first: Option<StatusResponse> = None;
        for address in addresses {
            let status = self.status(address);
            let agrees = |its: &StatusResponse| {
                first.as_ref().is_none_or(|first| (its.epoch, &its.ring_id) == (first.epoch, &first.ring_id))
            };
            if !status.as_ref().is_some_and(|status| settled(status) && agrees(status)) {
                return Err(format!("{address} sees {}", summary(status.as_ref())));
            }
            first = first.or(status);
        }
        first.ok_or_else(|| "no nodes".to_owned())
    }

    /// Waits until the node at one address takes another for dead.
    #[track_caller]
    pub(crate) fn sees_down(&self, address: &str, gone: &str) {
        until(format!("{address} takes {gone} for dead"), || {
            let status = self.status(address)?;
            let node = status.nodes.iter().find(|node| node.address == gone)?;
            (node.state() == NodeState::Down).then_some(())
        });
    }

    /// Waits until all owners of each segment have the same records. Returns what `storectl verify` prints then.
    #[track_caller]
    pub(crate) fn identical(&self, peer: &str) -> String {
        let verified = until("all owners have the same records", || {
            let ran = self.tool("storectl", &["--peer", peer, "verify", "--wait", "1"]);
            if ran.code == Some(0) { Ok(ran) } else { Err(ran) }
        });
        verified.silent()
    }

    /// The log of a program that has panicked, if any has.
    fn panicked(&self) -> Option<String> {
        let logs = lock(&self.logs);
        let panicked = logs.iter().find(|log| lock(&log.text).contains("panicked"));
        panicked.map(|log| format!("{} panicked:\n{}", log.name, lock(&log.text)))
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for log in lock(&self.logs).iter().filter(|_| self.transcript.get().is_none()) {
                println!("--- {}\n{}", log.name, lock(&log.text));
            }
        } else if let Some(panicked) = self.panicked() {
            panic!("{panicked}");
        }
    }
}

/// The addresses at which nodes listen.
#[track_caller]
pub(crate) fn addresses(nodes: &[Node<'_>]) -> Vec<String> {
    nodes.iter().map(Node::address).collect()
}
