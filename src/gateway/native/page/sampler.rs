//! Takes samples of the ring, for all pages together: one a second while a page is open, and a few a minute otherwise.

use super::health::Health;
use crate::core::group::{DEFAULT_LEASE, GroupName, Table};
use crate::core::ring::layout::Layout;
use crate::core::ring::node::NodeId;
use crate::gateway::activity::{Activity, Seen};
use crate::gateway::json::{from_median, id, state};
use crate::location::Location;
use crate::location::access::Access;
use crate::location::service::Service;
use crate::location::tasks;
use crate::store::Store;
use crate::store::groups::{Groups, messages};
use crate::store::traffic::Traffic;
use crate::wire::group::{GroupSummary, WorkError};
use crate::wire::location::StatusRequest;
use crate::wire::location::location_service_server::LocationService as _;
use crate::wire::store::{TrafficRequest, TrafficResponse};
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio::time::{sleep_until, timeout, timeout_at};
use tonic::Request;

/// The time between two samples while a page is open.
const EVERY: Duration = Duration::from_secs(1);

/// The same while none is open, for each five members. These samples give a page its history when it opens.
const IDLE_EVERY: Duration = Duration::from_secs(5);

/// A sample asks every member. So the nodes of a larger ring than this take none while no page is open.
const IDLE_MEMBERS: usize = 20;

/// How long a page waits for a fresh sample, and how long a sample is fresh.
const FRESH: Duration = Duration::from_millis(1500);

/// The time between two listings of the groups. A listing takes a scan.
const LIST_GROUPS: Duration = Duration::from_secs(3);

/// An older listing says nothing about the holders, whose leases may have ended since.
const LISTING_EXPIRES: Duration = DEFAULT_LEASE;

/// How far the history goes back. After a longer time without a sample, it begins again.
pub(super) const HISTORY: Duration = Duration::from_secs(300);

/// The most events that are remembered.
const EVENTS: usize = 12;

/// The most holders of a group that are named.
const HOLDERS: usize = 8;

/// So many slow requests are kept for all pages, each of which shows the newest that its user may see.
const SLOW_REQUESTS: u32 = 20;

/// The ring at one moment, and what came before.
#[derive(Debug)]
pub(super) struct Sample {
    pub(super) seen: Seen,
    /// What this node's wall clock showed then.
    pub(super) wall_ms: u64,
    pub(super) layout: Arc<Layout>,
    /// The number of each member's colour. It stays the same while other members come and go.
    pub(super) colours: BTreeMap<NodeId, usize>,
    /// What each node did since the last sample.
    pub(super) nodes: BTreeMap<NodeId, Activity>,
    /// What the ring did in the last minutes, the latest point last.
    pub(super) history: VecDeque<Point>,
    /// The last changes of the ring, the latest first.
    pub(super) events: VecDeque<(Instant, String)>,
    /// `None` if no page was open.
    pub(super) listing: Option<Listing>,
    /// What clients do; empty if no page was open.
    pub(super) traffic: TrafficResponse,
    /// The parts of the page, which are drawn once for all pages.
    pub(super) drawn: OnceLock<BTreeMap<&'static str, String>>,
    /// It is examined once for all pages, too.
    pub(super) health: OnceLock<Health>,
}

/// A point in the history.
#[derive(Clone, Debug)]
pub(super) struct Point {
    pub(super) at: Instant,
    pub(super) activity: Activity,
    /// Whether the ring had changed.
    pub(super) changed: bool,
}

/// An attempt to list all groups.
#[derive(Clone, Debug)]
pub(super) struct Listing {
    /// `None` if it has failed.
    groups: Option<Arc<[Group]>>,
    at: Instant,
    /// The number of attempts before it.
    number: usize,
}

impl Listing {
    /// The groups that a user may read; `None` if they are unknown.
    pub(super) fn readable(&self, access: &Access) -> Option<Vec<&Group>> {
        let all = self.groups.as_ref().filter(|_| self.at.elapsed() < LISTING_EXPIRES)?;
        let may_read = |group: &&Group| access.may_read(format!("{}/", group.summary.name).as_bytes());
        Some(all.iter().filter(may_read).collect())
    }

    /// One of the groups that have workers. Successive listings name each of them in turn.
    fn group_to_check(&self) -> Option<GroupName> {
        let active = Vec::from_iter(self.groups.as_ref()?.iter().filter(|group| group.summary.workers > 0));
        active[self.number.checked_rem(active.len())?].summary.name.parse().ok()
    }
}

/// A group as the page shows it.
#[derive(Debug)]
pub(super) struct Group {
    pub(super) summary: GroupSummary,
    /// The first holders by name, each with the number of its shards.
    pub(super) holders: Vec<(String, usize)>,
    pub(super) more_holders: usize,
    pub(super) last_error: Option<WorkError>,
}

/// The last sample; `None` while this node is in no ring.
type Samples = watch::Sender<Option<Arc<Sample>>>;

/// The handle of the task that takes the samples. The task ends when the last handle is dropped.
#[derive(Clone)]
pub(super) struct Sampler {
    pub(super) location: Location,
    samples: Samples,
    /// Tells the task that a page has opened.
    opened: mpsc::Sender<()>,
}

struct Task {
    location: Location,
    /// A node of the location service has none. It is weak, so that a store that has stopped frees its directory.
    groups: Weak<Groups>,
    traffic: Weak<Traffic>,
    samples: Samples,
}

impl Sampler {
    pub(super) fn start(location: Location, store: Option<&Store>) -> Self {
        let (samples, (opened, pages)) = (Samples::default(), mpsc::channel(1));
        let parts = |store: &Store| (Arc::downgrade(&store.groups), Arc::downgrade(&store.requests.traffic));
        let (groups, traffic) = store.map(parts).unwrap_or_default();
        tasks::spawn(
            Task { location: location.clone(), groups, traffic, samples: samples.clone() }.run(pages),
        );
        Sampler { location, samples, opened }
    }

    /// Waits a moment for a fresh sample. A page counts as open as long as it keeps the result.
    pub(super) async fn open(&self) -> watch::Receiver<Option<Arc<Sample>>> {
        let mut samples = self.samples.subscribe();
        let _told_already = self.opened.try_send(());
        let is_fresh = |sample: &Arc<Sample>| sample.listing.is_some() && sample.seen.at.elapsed() < FRESH;
        let _in_time = timeout(FRESH, samples.wait_for(|it| it.as_ref().is_some_and(is_fresh))).await.is_ok();
        samples
    }
}

impl Task {
    async fn run(self, mut pages: mpsc::Receiver<()>) {
        // Events are what differs between samples. So the first one is due as soon as this node is in a ring.
        let mut layouts = self.location.watch();
        tokio::select! {
            _ = layouts.wait_for(Option::is_some) => {}
            _ = pages.recv() => {}
        }
        let mut is_wanted = false;
        loop {
            let began = Instant::now();
            is_wanted |= self.samples.receiver_count() > 0;
            let members = self.location.layout().map(|layout| layout.members.len());
            let idle_for = IDLE_EVERY * members.map_or(1, |it| it.div_ceil(5) as u32);
            if is_wanted || members.is_some_and(|members| members <= IDLE_MEMBERS) {
                self.samples.send_replace(self.sample(is_wanted).await.map(Arc::new));
            }
            if is_wanted {
                sleep_until(began + EVERY).await;
            }
            is_wanted = self.samples.receiver_count() > 0
                || match timeout_at(began + idle_for, pages.recv()).await {
                    Ok(None) => return,
                    opened => opened.is_ok(),
                };
        }
    }

    /// Lists the groups, unless the last attempt is recent.
    async fn listing(&self, last: Option<&Sample>) -> Listing {
        let last = last.and_then(|last| last.listing.as_ref());
        if let Some(recent) = last.filter(|last| last.at.elapsed() < LIST_GROUPS) {
            return recent.clone();
        }
        let list = async { self.groups.upgrade()?.list_as(&Access::FULL, group).await.ok() };
        // Workers that have died with their node stay in their table, until a read of it starts a new manager.
        let check =
            async { self.groups.upgrade()?.table(&last?.group_to_check()?, &Access::FULL).await.ok() };
        let (listed, _only_to_tidy_up) = tokio::join!(timeout(EVERY, list), timeout(EVERY, check));
        let groups = listed.ok().flatten().map(Arc::from);
        Listing { groups, at: Instant::now(), number: last.map_or(0, |last| last.number + 1) }
    }

    async fn sample(&self, is_wanted: bool) -> Option<Sample> {
        let last = self.samples.borrow().clone().filter(|last| last.seen.at.elapsed() < HISTORY);
        let service = Service::new(self.location.clone());
        let listing = async { if is_wanted { Some(self.listing(last.as_deref()).await) } else { None } };
        let traffic = async {
            let request = TrafficRequest { local: false, most_slow: SLOW_REQUESTS };
            self.traffic.upgrade().filter(|_| is_wanted)?.report(request, &Access::FULL).await.ok()
        };
        let status = service.status(Request::new(StatusRequest::default()));
        let (answer, listing, traffic) = tokio::join!(status, listing, traffic);
        let traffic = traffic.unwrap_or_default();
        let mut status = answer.ok()?.into_inner();
        from_median(&mut status.nodes);
        status.nodes.sort_by(|one, other| one.address.cmp(&other.address));
        let (seen, layout) = (Seen { at: Instant::now(), status }, self.location.layout()?);
        let colours = colours(last.as_ref().map(|last| &last.colours), &layout);
        let (nodes, history, events, drawn, health) = Default::default();
        let wall_ms = self.location.sources().wall_ms();
        let mut sample = Sample {
            seen,
            wall_ms,
            layout,
            colours,
            nodes,
            history,
            events,
            listing,
            traffic,
            drawn,
            health,
        };
        last.inspect(|last| sample.follow(last));
        Some(sample)
    }
}

impl Sample {
    /// Adds what has happened since the sample before it, and before that.
    fn follow(&mut self, last: &Sample) {
        let (before, now) = (&last.seen, &self.seen);
        let activity = |node| Some((id(node), Activity::of_node(before, now, node)?));
        self.nodes = now.status.nodes.iter().filter_map(activity).collect();
        let new = changed(before, now);
        let point = Point { at: now.at, activity: Activity::of_ring(before, now), changed: !new.is_empty() };
        let recent = last.history.iter().filter(|point| now.at.duration_since(point.at) <= HISTORY);
        self.history = recent.cloned().chain([point]).collect();
        let new = new.into_iter().rev().map(|what| (now.at, what));
        self.events = new.chain(last.events.iter().cloned()).take(EVENTS).collect();
    }
}

fn group(name: &GroupName, table: Option<&Table>) -> Group {
    let mut holders = BTreeMap::<&str, usize>::new();
    let shards = table.and_then(Table::shards).into_iter().flat_map(|shards| shards.all());
    for (worker, _) in shards.filter_map(|shard| table?.holder(shard)) {
        *holders.entry(&worker.name).or_default() += 1;
    }
    Group {
        summary: messages::summary(name, table),
        last_error: table.and_then(messages::last_error),
        more_holders: holders.len().saturating_sub(HOLDERS),
        holders: holders.into_iter().take(HOLDERS).map(|(name, shards)| (name.to_owned(), shards)).collect(),
    }
}

/// Gives each new member the first colour that is free.
fn colours(before: Option<&BTreeMap<NodeId, usize>>, layout: &Layout) -> BTreeMap<NodeId, usize> {
    let mut colours = before.cloned().unwrap_or_default();
    colours.retain(|id, _| layout.is_member(*id));
    for id in layout.ids() {
        let free = (0..).find(|colour| !colours.values().any(|taken| taken == colour));
        colours.entry(id).or_insert(free.unwrap_or_default());
    }
    colours
}

/// What has changed in the ring between two samples.
fn changed(before: &Seen, now: &Seen) -> Vec<String> {
    let states = |seen: &Seen| -> BTreeMap<NodeId, (String, &'static str)> {
        seen.status.nodes.iter().map(|node| (id(node), (node.address.clone(), state(node)))).collect()
    };
    let (before, now) = (states(before), states(now));
    let mut changes = Vec::new();
    for (id, (address, state)) in &now {
        match before.get(id) {
            None => changes.push(format!("{address} joins the ring")),
            Some((_, was)) if was != state => changes.push(format!("{address} is {state}")),
            Some(_) => {}
        }
    }
    let gone = before.iter().filter(|(id, _)| !now.contains_key(id));
    changes.extend(gone.map(|(_, (address, _))| format!("{address} is out of the ring")));
    changes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::convert::id_bytes;
    use crate::wire::location::{NodeState, NodeStatus, StatusResponse};

    #[tokio::test(start_paused = true)]
    async fn a_node_has_a_history_before_any_page_opens_and_stops_sampling_with_its_routes() {
        let (location, _) = crate::location::access::tests::member_with_user("jobs");
        let sampler = Sampler::start(location, None);
        tokio::time::sleep(3 * IDLE_EVERY + EVERY).await;
        assert_eq!(sampler.samples.borrow().as_ref().unwrap().history.len(), 3);
        let mut samples = sampler.open().await;
        assert_eq!(samples.borrow_and_update().as_ref().unwrap().history.len(), 4);
        let task = sampler.samples.clone();
        drop((sampler, samples));
        tokio::time::sleep(IDLE_EVERY).await;
        assert_eq!(task.sender_count(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn an_old_listing_counts_as_unknown() {
        let listing = Listing { groups: Some(Arc::default()), at: Instant::now(), number: 0 };
        assert!(listing.readable(&Access::FULL).is_some());
        tokio::time::advance(LISTING_EXPIRES).await;
        assert!(listing.readable(&Access::FULL).is_none());
    }

    #[test]
    fn members_keep_their_colours_when_others_leave() {
        use crate::core::testing::ring_of;
        let before = colours(None, &ring_of(4, 3, 8));
        assert_eq!(before.values().copied().collect::<Vec<_>>(), [0, 1, 2, 3]);
        let left = BTreeMap::from([(NodeId(2), 1), (NodeId(9), 0)]);
        let now = colours(Some(&left), &ring_of(3, 3, 8));
        assert_eq!(now, BTreeMap::from([(NodeId(1), 0), (NodeId(2), 1), (NodeId(3), 2)]));
    }

    #[test]
    fn changes_of_the_ring_are_put_into_words() {
        let seen = |nodes: &[(u128, NodeState)]| {
            let node = |&(id, state): &(u128, NodeState)| NodeStatus {
                id: id_bytes(id),
                address: format!("10.0.0.{id}:1"),
                state: state.into(),
                ..NodeStatus::default()
            };
            let status =
                StatusResponse { nodes: nodes.iter().map(node).collect(), ..StatusResponse::default() };
            Seen { at: Instant::now(), status }
        };
        use NodeState::{Down, Joining, Up};
        let (before, now) = (seen(&[(1, Up), (2, Up), (3, Up)]), seen(&[(1, Up), (2, Down), (4, Joining)]));
        let said = ["10.0.0.2:1 is down", "10.0.0.4:1 joins the ring", "10.0.0.3:1 is out of the ring"];
        assert_eq!(changed(&before, &now), said);
        assert!(changed(&now, &now).is_empty());
    }
}
