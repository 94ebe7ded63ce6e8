//! The hosts of a ring. Each has a disk that survives its crashes.

use crate::life::{InLife, Life};
use crate::strikes::Strike;
use crate::{Counts, panics};
use bytes::Bytes;
use check::rng::Rng;
use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::io;
use std::ops::Bound;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use thrifty::cache::CacheConfig;
use thrifty::core::record::{Record, Version};
use thrifty::core::ring::layout::{Layout, Phase, Replicas};
use thrifty::core::ring::node::{Address, Liveness, NodeId, RingId};
use thrifty::core::ring::token::{Segment, SegmentCount, Slot};
use thrifty::core::ring::transition::Patience;
use thrifty::core::sets::is_segment_slot;
use thrifty::location::state::NodeState;
use thrifty::location::{Announcement, Departure, Location, LocationConfig};
use thrifty::node::{self, Command, Extras, Listener, Node, Role, StoreSettings};
use thrifty::storage::engine::Engine;
use thrifty::storage::engine::hooked::Hooked;
use thrifty::storage::engine::memory::MemoryEngine;
use thrifty::storage::vault::MemoryVault;
use thrifty::wire::channel::{self, Stream};
use tokio::sync::mpsc;
use tokio::time::Instant;
use turmoil::Sim;
use turmoil::net::{TcpListener, TcpStream};

pub(crate) const PORT: u16 = 9900;

/// The host of the client.
pub(crate) const CLIENT: &str = "client";

/// One step of the simulation. All timers and delays are rounded to it.
const STEP: Duration = Duration::from_millis(5);

/// The usual maximum latency.
pub(crate) const LATENCY: Duration = Duration::from_millis(10);

/// The limit of simulated time. A run that reaches it is stuck.
const TOO_LONG: Duration = Duration::from_secs(1800);

/// The wall clocks start on a day in 2027, in milliseconds since 1970.
const WALL_START_MS: u64 = 1_800_000_000_000;

/// Short times, so that removals and collections happen within a seed's run.
const PATIENCE: Patience = Patience {
    pull_timeout: Duration::from_secs(8),
    remove_after: Duration::from_secs(12),
    collect_every: Duration::from_secs(10),
};

/// The time before a stopped host starts again.
const REST: Duration = Duration::from_millis(500);

/// What a right wall clock shows, in milliseconds since 1970. Only the thread of the simulation may call it.
pub(crate) fn wall_ms() -> u64 {
    WALL_START_MS + turmoil::sim_elapsed().unwrap_or_default().as_millis() as u64
}

/// A simulation without hosts. From now on, all connections of this process use simulated networks.
pub(crate) fn simulation(seed: u64) -> Sim<'static> {
    channel::connect_by(|to| {
        let to = (to.host().unwrap_or_default().to_owned(), to.port_u16().unwrap_or_default());
        Box::pin(async move { Ok(Box::new(TcpStream::connect(to).await?) as Box<dyn Stream>) })
    });
    turmoil::Builder::new()
        .tick_duration(STEP)
        .simulation_duration(TOO_LONG)
        // The hosts take turns in a step. A message within one could arrive before the time at which it was sent.
        .min_message_latency(Duration::from_millis(1))
        .max_message_latency(LATENCY)
        .tcp_capacity(4096)
        .enable_random_order()
        .rng_seed(seed)
        .build()
}

/// What all nodes have in common.
pub(crate) fn config() -> LocationConfig {
    LocationConfig {
        ring_name: "r".into(),
        replicas: Some(Replicas::Count(3)),
        segments: Some(SegmentCount::new(16).expect("a power of two")),
        patience: PATIENCE,
        ..LocationConfig::default()
    }
}

/// How a host starts its node.
#[derive(Clone)]
pub(crate) struct Setup {
    pub(crate) config: LocationConfig,
    pub(crate) program: Program,
    pub(crate) announcement: Announcement,
    /// The id of a new node; `None` for a random one.
    pub(crate) id: Option<NodeId>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Program {
    Store,
    /// A store that tells the ring that it has no disk.
    InMemory,
    Location,
    /// It accepts connections and never answers, like a process that is paused.
    Silent,
}

struct Simulated(TcpListener);

impl Listener for Simulated {
    type Stream = TcpStream;

    async fn accept(&self) -> io::Result<TcpStream> {
        Ok(self.0.accept().await?.0)
    }
}

#[derive(Default)]
struct Host {
    vault: Arc<MemoryVault>,
    engine: Arc<MemoryEngine>,
    life: Life,
    /// `None` for a node that knows all other hosts, and starts again when it has ended by itself.
    setup: Option<Setup>,
    /// Whether it starts no node.
    is_idle: bool,
    departure: Option<Departure>,
    location: Option<Location>,
    commands: Option<mpsc::Sender<Command>>,
}

/// See the module's documentation.
pub(crate) struct Ring {
    hosts: Vec<RefCell<Host>>,
    /// The ids and the seeds of the nodes.
    rng: RefCell<Rng>,
    layouts: RefCell<HashMap<(RingId, u64), Arc<Layout>>>,
    panics_before: u64,
    log: RefCell<Vec<String>>,
    wrong: RefCell<Option<String>>,
    counts: RefCell<Counts>,
    /// How many nodes have crashed, stopped or left.
    pub(crate) ended_nodes: Cell<usize>,
    /// Tells the client to finish its requests.
    pub(crate) over: Cell<bool>,
    /// All replicas are equal, so the client can read everything once more.
    pub(crate) agreed: Cell<bool>,
}

/// The name of a host.
pub(crate) fn name(host: usize) -> String {
    format!("n{host}")
}

/// The address at which a host listens.
pub(crate) fn address(host: usize) -> Address {
    format!("{}:{PORT}", name(host)).parse().expect("an address")
}

fn versions(records: &[(Bytes, Record)]) -> Vec<(&Bytes, Version)> {
    records.iter().map(|(key, record)| (key, record.version)).collect()
}

impl Ring {
    pub(crate) fn new(hosts: usize, seed: u64) -> Self {
        Ring {
            hosts: (0..hosts).map(|_| RefCell::default()).collect(),
            rng: RefCell::new(Rng::new(!seed)),
            layouts: RefCell::default(),
            panics_before: panics::so_far(),
            log: RefCell::default(),
            wrong: RefCell::default(),
            counts: RefCell::default(),
            ended_nodes: Cell::new(0),
            over: Cell::new(false),
            agreed: Cell::new(false),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.hosts.len()
    }

    pub(crate) fn set_up(&self, host: usize, setup: Setup) {
        self.hosts[host].borrow_mut().setup = Some(setup);
    }

    pub(crate) fn set_idle(&self, host: usize, is_idle: bool) {
        self.hosts[host].borrow_mut().is_idle = is_idle;
    }

    pub(crate) fn location(&self, host: usize) -> Option<Location> {
        self.hosts[host].borrow().location.clone()
    }

    /// How the last node of a host has ended by itself.
    pub(crate) fn departure(&self, host: usize) -> Option<Departure> {
        self.hosts[host].borrow().departure
    }

    pub(crate) fn records(&self, host: usize) -> u64 {
        let slots = self.hosts[host].borrow().engine.slots();
        slots.iter().filter(|(slot, _)| is_segment_slot(*slot)).map(|(_, stats)| stats.records).sum()
    }

    /// Adds a line to the log, which is printed if the seed fails.
    pub(crate) fn tell(&self, what: impl std::fmt::Display) {
        let at = turmoil::sim_elapsed().unwrap_or_default().as_secs_f64();
        self.log.borrow_mut().push(if at > 0.0 { format!("{at:9.3} {what}") } else { what.to_string() });
    }

    pub(crate) fn log(&self) -> String {
        let log = self.log.borrow();
        log[log.len().saturating_sub(crate::setting("THRIFTY_TURMOIL_TAIL", 60) as usize)..].join("\n")
    }

    pub(crate) fn count(&self, what: &'static str) {
        *self.counts.borrow_mut().entry(what).or_default() += 1;
    }

    pub(crate) fn counts(&self) -> Counts {
        self.counts.borrow().clone()
    }

    /// Records a violation. Only the first one is reported.
    pub(crate) fn fail(&self, why: String) {
        self.tell(&why);
        self.wrong.borrow_mut().get_or_insert(why);
    }

    /// Checks layouts and panics. Returns the first violation so far.
    pub(crate) fn check(&self) -> Result<(), String> {
        for host in &self.hosts {
            let layout = host.borrow().location.as_ref().and_then(Location::layout);
            let Some(layout) = layout else { continue };
            let mut layouts = self.layouts.borrow_mut();
            let known = layouts.entry((layout.ring, layout.epoch)).or_insert_with(|| layout.clone());
            if *known != layout {
                self.fail(format!("two layouts of epoch {}: {known:?} and {layout:?}", layout.epoch));
            }
        }
        if panics::so_far() > self.panics_before {
            self.fail("a panic, see above".into());
        }
        self.wrong.borrow().clone().map_or(Ok(()), Err)
    }

    /// The reason why the ring has not settled with every host in it; `None` if it has.
    pub(crate) fn unrest(&self) -> Option<String> {
        self.unrest_of(&Vec::from_iter(0..self.len()))
    }

    /// The same for a ring of these hosts.
    pub(crate) fn unrest_of(&self, hosts: &[usize]) -> Option<String> {
        let mut locations: Vec<Location> = Vec::new();
        let mut layouts: Vec<Arc<Layout>> = Vec::new();
        for &host in hosts {
            let state = self.hosts[host].borrow();
            let Some(location) = &state.location else { return Some(format!("{} is down", name(host))) };
            let Some(layout) = location.layout() else {
                return Some(format!("{} looks for a ring{}", name(host), self.views()));
            };
            locations.push(location.clone());
            layouts.push(layout);
        }
        let first = &layouts[0];
        let mut ids: Vec<NodeId> = locations.iter().map(Location::me).collect();
        let mut members: Vec<NodeId> = first.ids().collect();
        ids.sort();
        members.sort();
        let at_rest =
            layouts.iter().all(|layout| layout == first) && first.phase == Phase::Stable && ids == members;
        if !at_rest {
            let epoch = |layout: &Arc<Layout>| {
                format!("{} {:?} of {}", layout.epoch, layout.phase, layout.members.len())
            };
            return Some(layouts.iter().map(epoch).collect::<Vec<_>>().join(", "));
        }
        let pairs = locations.iter().flat_map(|location| members.iter().map(move |id| (location, *id)));
        let mut pairs = pairs.map(|(location, id)| (location.me(), id, location.liveness(id)));
        let doubt = pairs.find(|(_, _, liveness)| *liveness != Liveness::Up);
        doubt.map(|(me, id, liveness)| format!("{me:.8} takes {id:.8} to be {liveness:?}"))
    }

    /// The first difference between the hosts and what they should hold in a settled ring: the same records for all
    /// owners of a segment, and no other segments.
    pub(crate) fn difference_of(&self, hosts: &[usize]) -> Option<String> {
        if let Some(unrest) = self.unrest_of(hosts) {
            return Some(unrest);
        }
        let mut held: HashMap<Segment, (NodeId, Vec<(Bytes, Record)>)> = HashMap::new();
        for host in hosts {
            let host = self.hosts[*host].borrow();
            let (me, layout) = host.location.as_ref().and_then(|it| Some((it.me(), it.layout()?)))?;
            let slots = layout.slots(me);
            let is_foreign = |slot: &Slot| is_segment_slot(*slot) && !slots.contains(slot);
            if let Some((slot, _)) = host.engine.slots().into_iter().find(|(slot, _)| is_foreign(slot)) {
                return Some(format!("{me:.8} keeps {slot:?}, and should not at epoch {}", layout.epoch));
            }
            for slot in slots {
                let records = match host.engine.scan(slot, Bound::Unbounded, usize::MAX) {
                    Ok(records) => records,
                    Err(error) => return Some(error.to_string()),
                };
                let (other, others) = held.entry(slot.segment).or_insert_with(|| (me, records.clone()));
                if *others != records {
                    let (slot, ours, theirs) = (slot.segment, versions(&records), versions(others));
                    return Some(format!("of {slot} {me:.8} has {ours:?} and {other:.8} {theirs:?}"));
                }
            }
        }
        None
    }

    /// Whether some host is a member in the layout of another one, but has no layout itself.
    pub(crate) fn has_member_without_layout(&self) -> bool {
        let locations = || self.hosts.iter().filter_map(|host| host.borrow().location.clone());
        let layouts: Vec<_> = locations().filter_map(|location| location.layout()).collect();
        let taken_in = |location: &Location| layouts.iter().any(|layout| layout.is_member(location.me()));
        locations().any(|location| location.layout().is_none() && taken_in(&location))
    }

    /// How the nodes that have a layout see its members.
    fn views(&self) -> String {
        let mut views = String::new();
        for (host, state) in self.hosts.iter().enumerate() {
            let state = state.borrow();
            let Some((location, layout)) = state.location.as_ref().and_then(|l| Some((l, l.layout()?)))
            else {
                continue;
            };
            let members = layout.members.iter();
            let members: Vec<_> = members
                .map(|m| format!("{:.8} at {} {:?}", m.id, m.address, location.liveness(m.id)))
                .collect();
            let (epoch, phase) = (layout.epoch, layout.phase);
            views += &format!("; {} is at {epoch} {phase:?} of {}", name(host), members.join(", "));
        }
        views
    }

    /// Records that a host has crashed, and whether it lost its disk.
    pub(crate) fn crashed(&self, host: usize, disk_lost: bool) {
        let mut host = self.hosts[host].borrow_mut();
        host.life.end();
        self.ended_nodes.set(self.ended_nodes.get() + 1);
        (host.location, host.commands) = (None, None);
        if disk_lost {
            *host = Host::default();
        }
    }

    /// Sends a command to a host's node. The node may be down, or already about to stop.
    pub(crate) fn command(&self, host: usize, command: Command) {
        if let Some(commands) = &self.hosts[host].borrow().commands {
            let _busy_going = commands.try_send(command);
        }
    }

    /// The program of a host.
    pub(crate) async fn live(self: Rc<Self>, host: usize) -> turmoil::Result {
        while !self.hosts[host].borrow().is_idle {
            let departure = self.one_life(host).await.map_err(|why| format!("{}: {why}", name(host)));
            match departure {
                Ok(departure) => {
                    self.tell(format!("{}: {departure:?}", name(host)));
                    self.count(match departure {
                        Departure::Left => Strike::Leave.name(),
                        Departure::Stopped => Strike::Stop.name(),
                        Departure::Removed => "removed",
                    });
                    let restarts = self.hosts[host].borrow().setup.is_none();
                    self.crashed(host, departure == Departure::Removed);
                    self.hosts[host].borrow_mut().departure = Some(departure);
                    self.set_idle(host, !restarts);
                    tokio::time::sleep(REST).await;
                }
                Err(why) => {
                    self.fail(why.clone());
                    return Err(why.into());
                }
            }
        }
        std::future::pending().await
    }

    async fn one_life(&self, host: usize) -> Result<Departure, Box<dyn std::error::Error>> {
        let listener = Simulated(TcpListener::bind(("0.0.0.0", PORT)).await?);
        let (vault, engine) = {
            let mut host = self.hosts[host].borrow_mut();
            host.life = Life::default();
            let life = || host.life.clone();
            let vault = InLife { on_disk: host.vault.clone(), life: life() };
            let hook = InLife { on_disk: host.engine.clone(), life: life() };
            (Arc::new(vault), Arc::new(Hooked { engine: host.engine.clone(), hook }))
        };
        let [high, low, seed] = [(); 3].map(|()| self.rng.borrow_mut().next());
        let Setup { config, program, announcement, id } =
            self.hosts[host].borrow().setup.clone().unwrap_or_else(|| {
                let peers = (0..self.len()).filter(|other| *other != host).map(address).collect();
                let bootstrap = host == 0 && self.layouts.borrow().is_empty();
                let config = LocationConfig { peers, bootstrap, ..config() };
                Setup { config, program: Program::Store, announcement: Announcement::default(), id: None }
            });
        let state =
            NodeState::open_as(vault, id.unwrap_or(NodeId(u128::from(high) << 64 | u128::from(low))))?;
        let store = StoreSettings { engine, free_space: None, cache: CacheConfig::default() };
        let role = match program {
            Program::Store | Program::InMemory => Role::Store(store),
            Program::Location => Role::Location,
            Program::Silent => {
                let mut open = Vec::new();
                loop {
                    open.push(listener.accept().await?);
                }
            }
        };
        let node = Node {
            address: address(host),
            state,
            durable: program == Program::Store,
            config,
            role,
            allow_hosts: Vec::new(),
        };
        let (began_ms, began) = (wall_ms(), Instant::now());
        let extras = Extras::default()
            .announce(announcement)
            .seed(seed)
            .clock(move || began_ms + began.elapsed().as_millis() as u64);
        let (commands, inbox) = mpsc::channel(4);
        let (location, running) = node::start_with(listener, node, extras, inbox);
        {
            let mut host = self.hosts[host].borrow_mut();
            (host.location, host.commands) = (Some(location), Some(commands));
        }
        Ok(running.await?)
    }
}
