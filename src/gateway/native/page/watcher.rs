//! Looks at the ring once a second while a page is open, for all pages together.

use crate::core::ring::layout::Layout;
use crate::core::ring::node::NodeId;
use crate::gateway::activity::{Activity, Seen};
use crate::gateway::json::{from_median, id, state};
use crate::location::Location;
use crate::location::access::Access;
use crate::location::service::Service;
use crate::store::groups::Groups;
use crate::wire::group::GroupSummary;
use crate::wire::location::StatusRequest;
use crate::wire::location::location_service_server::LocationService as _;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::watch;
use tonic::Request;

/// How often the ring is looked at.
const EVERY: Duration = Duration::from_secs(1);

/// The number of looks from one listing of the groups to the next. A listing takes a scan.
const LIST_GROUPS: u64 = 3;

/// How many looks are remembered: five minutes.
const REMEMBERED: usize = 300;

/// The most changes of the ring that are remembered.
const CHANGES: usize = 8;

/// What a look brought.
#[derive(Clone, Debug)]
pub(super) struct Look {
    pub(super) seen: Seen,
    pub(super) layout: Arc<Layout>,
    /// The number of each member's colour. It stays the same while other members come and go.
    pub(super) colours: BTreeMap<NodeId, usize>,
    /// What each node did since the last look.
    pub(super) nodes: BTreeMap<NodeId, Activity>,
    /// What the ring did in the last minutes, the latest look last.
    pub(super) history: Arc<VecDeque<Moment>>,
    /// The last changes of the ring, the latest first.
    pub(super) changes: Arc<VecDeque<(SystemTime, String)>>,
    /// All groups, as they were last listed.
    pub(super) groups: Arc<Vec<GroupSummary>>,
    /// The parts of the page, which are drawn once for all pages.
    pub(super) drawn: OnceLock<BTreeMap<&'static str, String>>,
}

/// A point in the history.
#[derive(Clone, Debug)]
pub(super) struct Moment {
    pub(super) at: Instant,
    pub(super) activity: Activity,
    /// Whether the ring had changed.
    pub(super) changed: bool,
}

/// The last look; `None` before the first one, or if this node is in no ring.
type Looks = watch::Sender<Option<Arc<Look>>>;

/// See the module's documentation. Cheap to clone.
#[derive(Clone)]
pub(super) struct Watcher {
    pub(super) location: Location,
    /// `None` at a node of the location service.
    groups: Option<Arc<Groups>>,
    looks: Arc<Looks>,
    /// Whether a task is looking.
    looking: Arc<Mutex<bool>>,
}

impl Watcher {
    pub(super) fn new(location: Location, groups: Option<Arc<Groups>>) -> Self {
        Watcher { location, groups, looks: Arc::default(), looking: Arc::default() }
    }

    /// Receives each look from now on. The looks go on as long as there is such a receiver.
    pub(super) fn watch(&self) -> watch::Receiver<Option<Arc<Look>>> {
        let receiver = self.looks.subscribe();
        let mut looking = self.looking.lock().unwrap_or_else(PoisonError::into_inner);
        if !std::mem::replace(&mut *looking, true) {
            tokio::spawn(self.clone().look_on());
        }
        receiver
    }

    async fn look_on(self) {
        let mut every = tokio::time::interval(EVERY);
        every.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        for looks in 0_u64.. {
            every.tick().await;
            let look = self.look(looks.is_multiple_of(LIST_GROUPS)).await.map(Arc::new);
            // Locked, so that no receiver appears between the check and the end.
            let mut looking = self.looking.lock().unwrap_or_else(PoisonError::into_inner);
            if self.looks.receiver_count() == 0 {
                // The next page must not begin with an old look.
                self.looks.send_replace(None);
                *looking = false;
                return;
            }
            self.looks.send_replace(look.or_else(|| self.location.layout().and(self.looks.borrow().clone())));
        }
    }

    /// The groups, if they can be listed in time for this look.
    async fn groups(&self) -> Option<Arc<Vec<GroupSummary>>> {
        tokio::time::timeout(EVERY, self.groups.as_ref()?.list(&Access::FULL)).await.ok()?.ok().map(Arc::new)
    }

    async fn look(&self, lists_groups: bool) -> Option<Look> {
        let (service, last) = (Service::new(self.location.clone()), self.looks.borrow().clone());
        let groups = async { if lists_groups { self.groups().await } else { None } };
        let (answer, groups) = tokio::join!(service.status(Request::new(StatusRequest::default())), groups);
        let groups = groups.or_else(|| Some(last.as_ref()?.groups.clone())).unwrap_or_default();
        let mut status = answer.ok()?.into_inner();
        from_median(&mut status.nodes);
        status.nodes.sort_by(|one, other| one.address.cmp(&other.address));
        let (seen, layout) = (Seen { at: Instant::now(), status }, self.location.layout()?);
        let colours = colours(last.as_ref().map(|last| &last.colours), &layout);
        let Some(last) = last else {
            let (nodes, history, changes) = (BTreeMap::new(), Arc::default(), Arc::default());
            return Some(Look {
                seen,
                layout,
                colours,
                nodes,
                history,
                changes,
                groups,
                drawn: OnceLock::new(),
            });
        };
        let activity = |node| Some((id(node), Activity::of_node(&last.seen, &seen, node)?));
        let nodes = seen.status.nodes.iter().filter_map(activity).collect();
        let (mut history, mut changes) = ((*last.history).clone(), (*last.changes).clone());
        let new = changed(&last.seen, &seen);
        let activity = Activity::of_ring(&last.seen, &seen);
        history.push_back(Moment { at: seen.at, activity, changed: !new.is_empty() });
        history.drain(..history.len().saturating_sub(REMEMBERED));
        new.into_iter().for_each(|what| changes.push_front((SystemTime::now(), what)));
        changes.truncate(CHANGES);
        let (history, changes) = (Arc::new(history), Arc::new(changes));
        Some(Look { seen, layout, colours, nodes, history, changes, groups, drawn: OnceLock::new() })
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

/// What has changed in the ring between two looks.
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
