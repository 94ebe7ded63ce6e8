//! What every story needs: nodes that it starts, cuts off and crashes, clients, and waits for conditions.
//!
//! A story runs as the client of the simulation. Computing takes no simulated time, so a story can assert how long
//! something takes, however busy the machine is.

use crate::ring::{self, CLIENT, LATENCY, Program, Ring, Setup, address, name};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fmt::Debug;
use std::rc::Rc;
use std::time::Duration;
use thrifty::client::{Client, ClientConfig};
use thrifty::core::ring::node::NodeId;
use thrifty::core::ring::token::{Segment, Token};
use thrifty::core::ring::transition::Patience;
use thrifty::core::sets::{Placement, Set};
use thrifty::location::{Announcement, Departure, Location, LocationConfig};
use thrifty::node::Command;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};
use turmoil::Sim;

/// The most hosts of a story.
const HOSTS: usize = 16;

/// How long a story waits for a condition.
const LONGEST: Duration = Duration::from_secs(120);

/// Something that only the simulation can do, between two of its steps.
type Order = Box<dyn FnOnce(&mut Sim<'static>)>;

pub(crate) struct Rig {
    ring: Rc<Ring>,
    orders: RefCell<Vec<Order>>,
    hosts: Cell<usize>,
}

/// Runs a story to its end.
pub(crate) fn story(tell: impl AsyncFnOnce(&Rig) + 'static) {
    let seed = crate::setting("THRIFTY_TURMOIL_FIRST_SEED", 0);
    let ring = Rc::new(Ring::new(HOSTS, seed));
    let rig = Rc::new(Rig { ring: ring.clone(), orders: RefCell::default(), hosts: Cell::new(0) });
    let (mut sim, told) = (ring::simulation(seed), rig.clone());
    sim.client(CLIENT, async move {
        tell(&told).await;
        Ok(())
    });
    while !sim.step().unwrap() {
        rig.orders.take().into_iter().for_each(|order| order(&mut sim));
        assert_eq!(ring.check(), Ok(()));
    }
}

/// Waits until a look finds something. Its error is shown if that takes too long.
pub(crate) async fn until<T, E: Debug>(what: &str, mut look: impl AsyncFnMut() -> Result<T, E>) -> T {
    let latest = Instant::now() + LONGEST;
    loop {
        match look().await {
            Ok(found) => return found,
            Err(why) => assert!(Instant::now() < latest, "it never happened that {what}: {why:?}"),
        }
        sleep(Duration::from_millis(50)).await;
    }
}

/// The same for a condition.
pub(crate) async fn until_true(what: &str, is_true: impl Fn() -> bool) {
    until(what, async || is_true().then_some(()).ok_or(())).await;
}

/// The setup of a node that joins through these hosts, or makes a ring if there are none.
pub(crate) fn setup(peers: &[usize]) -> Setup {
    let (bootstrap, peers) = (peers.is_empty(), peers.iter().copied().map(address).collect());
    let config = LocationConfig { bootstrap, peers, patience: Patience::default(), ..ring::config() };
    Setup { config, program: Program::Store, announcement: Announcement::default(), id: None }
}

/// The setup of a host that accepts connections, and never answers.
pub(crate) fn silent() -> Setup {
    Setup { program: Program::Silent, ..setup(&[]) }
}

impl Rig {
    async fn order(&self, order: impl FnOnce(&mut Sim<'static>) + 'static) {
        let (done, is_done) = oneshot::channel();
        self.orders.borrow_mut().push(Box::new(|sim| {
            order(sim);
            let _story_has_ended = done.send(());
        }));
        is_done.await.unwrap();
    }

    /// Starts a node on the next host, and returns the number of that.
    pub(crate) async fn start(&self, setup: Setup) -> usize {
        let (host, ring) = (self.hosts.replace(self.hosts.get() + 1), self.ring.clone());
        ring.set_up(host, setup);
        self.order(move |sim| sim.host(name(host), move || ring.clone().live(host))).await;
        host
    }

    /// Starts a settled ring on the hosts from 0 on. Host 0 leads the set that it has with the last two.
    pub(crate) async fn ring_of(&self, count: usize) -> Vec<usize> {
        self.ring_with(count, |_| ()).await
    }

    /// The same with another setup.
    pub(crate) async fn ring_with(&self, count: usize, change: impl Fn(&mut Setup)) -> Vec<usize> {
        let mut hosts = Vec::new();
        while hosts.len() < count {
            let mut setup = setup(&hosts[..hosts.len().min(1)]);
            change(&mut setup);
            if count > 1 && hosts.len() == count - 1 {
                setup.id = Some(self.id_of_follower(&hosts).await);
            }
            hosts.push(self.start(setup).await);
        }
        self.settled(&hosts).await;
        hosts
    }

    /// An id for a further node, so that host 0 leads the set that it has with this node and the last of `hosts`.
    async fn id_of_follower(&self, hosts: &[usize]) -> NodeId {
        let layout = |host: &usize| self.ring.location(*host)?.layout();
        until_true("the nodes have a layout", || hosts.iter().all(|host| layout(host).is_some())).await;
        let ring = layout(&0).unwrap().ring;
        let [leader, last] = [0, hosts[hosts.len() - 1]].map(|host| self.node(host).me());
        let mut ids = (0u32..).map(|number| NodeId(Token::of(&number.to_be_bytes()).0));
        ids.find(|id| Set::new(ring, BTreeSet::from([leader, last, *id])).nodes()[0] == leader).unwrap()
    }

    /// Kills a node. Its disk stays, and its host refuses connections.
    pub(crate) async fn crash(&self, host: usize) {
        self.ring.crashed(host, false);
        self.boot(host, false).await;
    }

    /// Starts a node again, with what its disk has.
    pub(crate) async fn restart(&self, host: usize) {
        self.ring.crashed(host, false);
        self.boot(host, true).await;
    }

    /// Starts a new node at the address of another one.
    pub(crate) async fn replace(&self, host: usize, setup: Setup) {
        self.ring.crashed(host, true);
        self.ring.set_up(host, setup);
        self.boot(host, true).await;
    }

    /// Restarts a host, and waits until the ends of its connections have arrived.
    async fn boot(&self, host: usize, starts_node: bool) {
        self.ring.set_idle(host, !starts_node);
        self.order(move |sim| sim.bounce(name(host))).await;
        sleep(3 * LATENCY).await;
    }

    /// Asks a node to leave.
    pub(crate) fn leave(&self, host: usize) {
        self.ring.command(host, Command::Leave);
    }

    /// Waits until a node has ended by itself.
    pub(crate) async fn ended(&self, host: usize) -> Departure {
        until("the node has ended", async || self.ring.departure(host).ok_or(())).await
    }

    /// Holds back all messages from and to a host, so that it seems to hang.
    pub(crate) fn pause(&self, host: usize) {
        self.others(host).for_each(|other| turmoil::hold(name(host), other));
    }

    /// Delivers these messages.
    pub(crate) fn resume(&self, host: usize) {
        self.others(host).for_each(|other| turmoil::release(name(host), other));
    }

    fn others(&self, host: usize) -> impl Iterator<Item = String> {
        (0..self.hosts.get()).filter(move |other| *other != host).map(name).chain([CLIENT.to_owned()])
    }

    /// The node of a host that runs.
    pub(crate) fn node(&self, host: usize) -> Location {
        self.ring.location(host).expect("it runs")
    }

    /// Waits until exactly these nodes are a stable ring.
    pub(crate) async fn settled(&self, hosts: &[usize]) {
        until("the ring has settled", async || self.ring.unrest_of(hosts).map_or(Ok(()), Err)).await;
    }

    /// Waits until all owners in that ring have the same records, too.
    pub(crate) async fn identical(&self, hosts: &[usize]) {
        until("the owners are identical", async || self.ring.difference_of(hosts).map_or(Ok(()), Err)).await;
    }

    /// How many records a host has, with tombstones.
    pub(crate) fn records(&self, host: usize) -> u64 {
        self.ring.records(host)
    }

    /// Waits until one node takes another for dead.
    pub(crate) async fn sees_down(&self, host: usize, gone: usize) {
        let node = self.node(host);
        let id = node.layout().unwrap().members.iter().find(|it| it.address == address(gone)).unwrap().id;
        until_true("it is taken for dead", || node.liveness(id) == thrifty::location::Liveness::Down).await;
    }

    /// From now on, each message between two of these hosts takes so long.
    pub(crate) async fn slow_links(&self, hosts: &'static [usize], latency: Duration) {
        let pairs =
            hosts.iter().flat_map(move |a| hosts.iter().filter(move |b| a < *b).map(move |b| (*a, *b)));
        self.order(move |sim| pairs.for_each(|(a, b)| sim.set_link_latency(name(a), name(b), latency))).await;
    }

    pub(crate) async fn client(&self, seeds: &[usize]) -> Client {
        self.client_with(seeds, ClientConfig::default()).await
    }

    pub(crate) async fn client_with(&self, seeds: &[usize], config: ClientConfig) -> Client {
        Client::connect(seeds.iter().copied().map(address).collect(), config).await.unwrap()
    }

    /// Some keys whose first owner is the node of this host. If it leads some of their sets at first, they are
    /// from these. So it gets their reads and their writes.
    pub(crate) fn keys_of(&self, host: usize) -> impl Iterator<Item = String> + use<> {
        let (me, layout) = (self.node(host).me(), self.node(host).layout().unwrap());
        let mut segments =
            Vec::from_iter(layout.segments.all().filter(|at| layout.coordinators(*at)[0] == me));
        let placement = Placement::new(layout.clone());
        let is_led = |segment: &Segment| placement.home(*segment).set.nodes()[0] == me;
        if segments.iter().any(is_led) {
            segments.retain(is_led);
        }
        let keys = (0..).map(|number| format!("key {number}"));
        keys.filter(move |key| segments.contains(&layout.segment(key.as_bytes())))
    }
}
