//! A network for each node, which can be cut between any two nodes and in one direction only.
//!
//! Each node gets a network namespace. A bridge connects the namespaces with each other and with the test. A cut is a
//! packet filter in the receiver's namespace. To the nodes it looks like a broken cable: packets vanish without an
//! error.
//!
//! A link can also be slow, or drop large packets. Its packets then take a detour through one more namespace, where the
//! router of the benchmarks runs (`benches/cluster/router.py`). The test's own connections are never slow.
//!
//! All names start with the process id of the test, so that tests don't collide. If a test was killed, the next one
//! finds its leftovers by that id and removes them.

use super::not_tested;
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::io::{BufRead, BufReader};
use std::net::Ipv4Addr;
#[cfg(target_os = "linux")]
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// The prefix of namespace names, before the process id.
const PREFIX: &str = "torture";

/// The port at which every node listens.
const PORT: u16 = 9900;

/// The address range for test networks (RFC 2544), and how many networks of 16 addresses it holds.
const RESERVED: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 0);
const NETWORKS: u32 = 1 << 13;

/// How many networks a process may create without colliding with those of the next process id.
const PER_PROCESS: u32 = 4;

/// The test's own position in its network, behind all nodes.
const TESTER: usize = 13;

/// The position of the router, and its program.
const ROUTER: usize = 12;
const ROUTER_PROGRAM: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/benches/cluster/router.py");

/// The fault of a link. It affects both directions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LinkFault {
    Delayed {
        round_trip_ms: u32,
    },
    Narrow {
        kbit_per_second: u32,
    },
    /// Packets of more than so many bytes vanish, as with a wrong MTU.
    DropsLarge {
        above: u32,
    },
}

/// The bridge and the namespaces. They are removed when this is dropped.
pub(crate) struct Network {
    /// The process id and the number of the network in this process.
    name: String,
    subnet: Ipv4Addr,
    places: usize,
}

impl Network {
    /// Creates a network for this many nodes. Prints a note and returns `None` where that is impossible.
    pub(crate) fn make(places: usize) -> Option<Self> {
        remove_leftovers();
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let (pid, count) = (std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
        let number = pid.wrapping_mul(PER_PROCESS).wrapping_add(count) % NETWORKS;
        let subnet = Ipv4Addr::from_bits(RESERVED.to_bits() + 16 * number);
        let network = Network { name: format!("{pid}-{count}"), subnet, places };
        match network.set_up() {
            Ok(()) => Some(network),
            Err(why) => {
                not_tested(&format!("partitions, which need Linux, root, iproute2 and nftables: {why}"));
                None
            }
        }
    }

    fn set_up(&self) -> Result<(), String> {
        let bridge = &self.bridge();
        // Multicast reaches all nodes, as through a simple switch.
        ip(&format!("link add {bridge} type bridge mcast_snooping 0"))?;
        ip(&format!("addr add {}/28 dev {bridge}", self.ip(TESTER)))?;
        ip(&format!("link set {bridge} up"))?;
        for place in 0..self.places {
            self.connect(place)?;
            self.filter(place, "add table inet torture")?;
            self.filter(place, "add chain inet torture heard { type filter hook input priority 0; }")?;
            self.filter(place, "add chain inet torture counted { type filter hook input priority 1; }")?;
            let (first, last) = (self.ip(0), self.ip(self.places - 1));
            let count = format!("add rule inet torture counted ip saddr {first}-{last} counter");
            self.filter(place, &count)?;
        }
        self.connect(ROUTER)
    }

    /// Creates a namespace with a cable to the bridge.
    fn connect(&self, place: usize) -> Result<(), String> {
        let (space, link) = (self.namespace(place), self.link(place));
        ip(&format!("netns add {space}"))?;
        ip(&format!("link add {link} type veth peer name eth0 netns {space}"))?;
        ip(&format!("link set {link} master {} up", self.bridge()))?;
        ip(&format!("-n {space} addr add {}/28 dev eth0", self.ip(place)))?;
        ip(&format!("-n {space} link set eth0 up"))?;
        ip(&format!("-n {space} link set lo up"))?;
        Ok(())
    }

    /// The network namespace of a node.
    pub(crate) fn namespace(&self, place: usize) -> String {
        format!("{PREFIX}{}-{place}", self.name)
    }

    /// The address at which a node listens.
    pub(crate) fn address(&self, place: usize) -> String {
        format!("{}:{PORT}", self.ip(place))
    }

    /// Runs a function inside a node's network namespace. Sockets that it creates stay there.
    #[cfg(target_os = "linux")]
    pub(crate) fn inside<T: Send>(&self, place: usize, work: impl FnOnce() -> T + Send) -> T {
        use rustix::thread::{LinkNameSpaceType::Network, move_into_link_name_space};
        let space = fs::File::open(Path::new("/run/netns").join(self.namespace(place))).unwrap();
        let there = || {
            move_into_link_name_space(space.as_fd(), Some(Network)).unwrap();
            work()
        };
        // The thread ends afterwards, so no other thread of this process changes its namespace.
        std::thread::scope(|scope| scope.spawn(there).join()).unwrap()
    }

    /// From now on the second node receives nothing from the first.
    pub(crate) fn cut(&self, from: usize, to: usize) {
        let rule = format!("add rule inet torture heard ip saddr {} drop", self.ip(from));
        self.filter(to, &rule).unwrap();
    }

    /// Whether [`Network::impair`] works on this machine. Prints a note if it doesn't.
    pub(crate) fn can_impair(&self) -> bool {
        let device = fs::File::options().read(true).write(true).open("/dev/net/tun");
        let found = device.map_err(|why| why.to_string()).and_then(|_| run("python3", &["--version"]));
        found.inspect_err(|why| not_tested(&format!("bad links, which need TUN and Python: {why}"))).is_ok()
    }

    /// Gives the links between a node and these others a fault, until the result is dropped. The links share one
    /// bandwidth. A network has only one such fault at a time.
    pub(crate) fn impair(&self, place: usize, others: &[usize], fault: LinkFault) -> Router<'_> {
        let (field, value) = match fault {
            LinkFault::Delayed { round_trip_ms } => ("round_trip_ms", round_trip_ms),
            LinkFault::Narrow { kbit_per_second } => ("kbit_per_second", kbit_per_second),
            LinkFault::DropsLarge { above } => ("largest_packet", above),
        };
        let side = |places: &[usize]| Vec::from_iter(places.iter().map(|it| self.ip(*it).to_string()));
        let mut link = serde_json::json!({ "one_side": side(&[place]), "other_side": side(others) });
        link[field] = value.into();
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.namespace(ROUTER)]);
        command.args(["python3", ROUTER_PROGRAM, &format!("[{link}]")]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let detours = others.iter().flat_map(|other| [(place, *other), (*other, place)]).collect();
        let mut router = Router { network: self, process: command.spawn().unwrap(), detours };
        let ready = BufReader::new(router.process.stdout.take().unwrap()).lines().next();
        assert!(ready.is_some(), "{command:?} has failed");
        router.change_routes("add").unwrap();
        router
    }

    /// Limits what the machine of a node sends. Returns `false` and prints a note if the kernel can't.
    pub(crate) fn throttle(&self, place: usize, mbit_per_second: u32) -> bool {
        let queue = format!("tbf rate {mbit_per_second}mbit burst 128k latency 5ms");
        let added = ip(&format!("netns exec {} tc qdisc add dev eth0 root {queue}", self.namespace(place)));
        added.inspect_err(|why| not_tested(&format!("full links, which need tc and tbf: {why}"))).is_ok()
    }

    /// Gives the machine of a node the address of the place `new`, instead of that of `old`.
    pub(crate) fn renumber(&self, place: usize, old: usize, new: usize) {
        let space = self.namespace(place);
        ip(&format!("-n {space} addr del {}/28 dev eth0", self.ip(old))).unwrap();
        ip(&format!("-n {space} addr add {}/28 dev eth0", self.ip(new))).unwrap();
    }

    /// Removes all cuts.
    pub(crate) fn heal(&self) {
        for place in 0..self.places {
            self.filter(place, "flush chain inet torture heard").unwrap();
        }
    }

    /// The bytes that the machine of a node has sent so far.
    pub(crate) fn sent_bytes(&self, place: usize) -> u64 {
        let shown = ip(&format!("-n {} -json -statistics link show eth0", self.namespace(place))).unwrap();
        serde_json::from_str::<serde_json::Value>(&shown).unwrap()[0]["stats64"]["tx"]["bytes"]
            .as_u64()
            .unwrap()
    }

    /// The bytes that the nodes have received from each other so far, with headers. Traffic of the test itself doesn't
    /// count.
    pub(crate) fn heard_bytes(&self) -> u64 {
        let heard = |place| {
            let told = self.filter(place, "list chain inet torture counted").unwrap();
            let bytes = told.split_once(" bytes ").and_then(|(_, rest)| rest.split_whitespace().next());
            bytes.unwrap().parse::<u64>().unwrap()
        };
        (0..self.places).map(heard).sum()
    }

    /// Gives all nodes this file of host names, instead of the machine's. A running node sees each change at once.
    pub(crate) fn name(&self, hosts: &str) {
        for place in 0..self.places {
            let folder = self.names(place);
            fs::create_dir_all(&folder).unwrap();
            // Written in place, because the nodes have mounted this very file.
            fs::write(folder.join("hosts"), hosts).unwrap();
        }
    }

    /// The folder with the files that `ip netns exec` mounts over those in `/etc`.
    fn names(&self, place: usize) -> PathBuf {
        Path::new("/etc/netns").join(self.namespace(place))
    }

    /// The IP address of a node.
    pub(crate) fn ip(&self, place: usize) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.subnet.to_bits() + place as u32 + 1)
    }

    /// The names of the bridge and of the test's end of a node's cable. The system allows 15 bytes.
    fn bridge(&self) -> String {
        format!("t{}", self.name)
    }

    fn link(&self, place: usize) -> String {
        format!("t{}-{place}", self.name)
    }

    fn filter(&self, place: usize, command: &str) -> Result<String, String> {
        run("ip", &["netns", "exec", &self.namespace(place), "nft", command])
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for place in (0..self.places).chain([ROUTER]) {
            // Deleting the namespace deletes its end of the cable, and with it the other end.
            let _never_made = ip(&format!("netns del {}", self.namespace(place)));
            let _never_named = fs::remove_dir_all(self.names(place));
        }
        let _never_made = ip(&format!("link del {}", self.bridge()));
    }
}

/// The process that gives some links a fault. They are well again when this is dropped.
pub(crate) struct Router<'n> {
    network: &'n Network,
    process: Child,
    /// The places of each sender and receiver whose packets pass the router.
    detours: Vec<(usize, usize)>,
}

impl Router<'_> {
    /// Holds all packets back until `time` has passed.
    pub(crate) fn stall(&self, time: Duration) {
        let pid = Pid::from_child(&self.process);
        kill_process(pid, Signal::STOP).unwrap();
        std::thread::sleep(time);
        kill_process(pid, Signal::CONT).unwrap();
    }

    fn change_routes(&self, verb: &str) -> Result<(), String> {
        let (network, router) = (self.network, self.network.ip(ROUTER));
        self.detours.iter().try_for_each(|(from, to)| {
            let (space, to) = (network.namespace(*from), network.ip(*to));
            ip(&format!("-n {space} route {verb} {to} via {router}")).map(drop)
        })
    }
}

impl Drop for Router<'_> {
    fn drop(&mut self) {
        let removed = self.change_routes("del");
        // This closes its input, which ends it.
        let ended = self.process.wait();
        let is_clean = removed.is_ok() && ended.as_ref().is_ok_and(|status| status.success());
        assert!(is_clean || std::thread::panicking(), "the router has failed: {removed:?}, {ended:?}");
    }
}

fn ip(arguments: &str) -> Result<String, String> {
    run("ip", &arguments.split(' ').collect::<Vec<_>>())
}

/// Runs a program to its end. Returns its stdout, or a description of the error.
fn run(program: &str, arguments: &[&str]) -> Result<String, String> {
    let what = format!("`{program} {}`", arguments.join(" "));
    let output = Command::new(program).args(arguments).output().map_err(|e| format!("{what}: {e}"))?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => Err(format!("{what}: {}", String::from_utf8_lossy(&output.stderr).trim())),
    }
}

/// Removes the networks of tests that no longer run, and kills the nodes in them.
fn remove_leftovers() {
    let Ok(spaces) = fs::read_dir("/run/netns") else { return };
    for space in spaces.filter_map(|entry| entry.ok()?.file_name().into_string().ok()) {
        let Some((network, _)) = space.strip_prefix(PREFIX).and_then(|rest| rest.rsplit_once('-')) else {
            continue;
        };
        let tester = network.split_once('-').map_or(network, |(tester, _)| tester);
        if Path::new("/proc").join(tester).exists() {
            continue;
        }
        let inside = Command::new("ip").args(["netns", "pids", &space]).output();
        let inside = inside.map(|output| String::from_utf8_lossy(&output.stdout).into_owned());
        for pid in inside.unwrap_or_default().lines() {
            let pid = pid.parse().ok().and_then(Pid::from_raw);
            let _gone_already = pid.map(|pid| kill_process(pid, Signal::KILL));
        }
        let _another_was_faster = ip(&format!("netns del {space}"));
        let _never_named = fs::remove_dir_all(Path::new("/etc/netns").join(&space));
        let _another_was_faster = ip(&format!("link del t{network}"));
    }
}
