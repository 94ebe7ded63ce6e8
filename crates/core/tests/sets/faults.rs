//! A run with random faults. It has three parts:
//!
//! 1. **A storm**, in which everything fails and the ring keeps changing. Each seed has its own ring, faults and
//!    limits. Some have forced removals.
//! 2. **A calm**, in which a minority of each set is down. All calls must end soon, and so must a transition.
//! 3. **A recovery**, in which all members run. All copies must become complete, and keep nothing that is deleted.

use crate::clients::write;
use crate::cluster::{Cluster, Counts, Event, Faults, GENEROUS, reassigned};
use crate::network::{Filter, Kind};
use bytes::Bytes;
use check::rng::Rng;
use std::collections::BTreeSet;
use std::ops::Bound;
use std::time::Duration;
use thrifty_core::log::Health;
use thrifty_core::record::ttl::Ttl;
use thrifty_core::replica::engine::Engine;
use thrifty_core::replica::engine::batch::MIN_SHARED_BYTES;
use thrifty_core::request::change::{Change, Condition, Edit};
use thrifty_core::ring::layout::{Layout, Phase};
use thrifty_core::ring::node::{Moment, NodeId};
use thrifty_core::sets::{Assignment, Config, FreeSpace, Input, Operation, Outcome, Request};
use thrifty_core::testing::{member, ring_of};

const STORM_MS: u64 = 800;

/// The time in which the calls of the storm must end, and each phase of its last transition.
const FIRST_CALLS_MS: u64 = 600;

/// The time in which later calls must succeed.
const LATER_CALLS_MS: u64 = 100;

/// How far a clock may be ahead.
const MAX_SKEW_MS: u64 = 200;

pub(crate) fn run(seed: u64) -> Counts {
    let mut rng = Rng::new(seed);
    let config = Config {
        max_tail_bytes: rng.pick(&[300, 100_000, 100_000]),
        max_in_flight_bytes: rng.pick(&[300, 100_000]),
        max_buffer_bytes: rng.pick(&[0, 0, 400, 5_000]),
        page_bytes: rng.pick(&[1, 100, 100_000]),
        max_receipt_age: Duration::from_millis(rng.pick(&[60, 400, 400])),
        max_receipt_bytes: rng.pick(&[300, 100_000, 100_000]),
        ..GENEROUS
    };
    let layout = ring_of(
        rng.pick(&[1, 2, 3, 3, 4, 4, 5, 6]),
        rng.pick(&[1, 2, 3, 3, 3, 3, 3, 5]),
        rng.pick(&[1, 2, 4, 8]),
    );
    let mut cluster = Cluster::new(config, layout, rng.pick(&[3, 8, 24]), rng);
    storm(&mut cluster);
    calm(&mut cluster);
    recover(&mut cluster, &config);
    cluster.counts
}

/// How often things happen in a storm, per thousand milliseconds.
struct Rates {
    crashes: u64,
    restarts: u64,
    /// Of a thousand crashes.
    damage: u64,
    rot: u64,
    hangs: u64,
    full_disks: u64,
    cuts: u64,
    filters: u64,
    wrong_beliefs: u64,
    skews: u64,
    transitions: u64,
    shuffles: u64,
    forced_removals: u64,
    delayed_layouts: u64,
    collections: u64,
    deferred_writes: u64,
    writes: u64,
    reads: u64,
}

fn storm(cluster: &mut Cluster) {
    // Half of the seeds have fewer faults, so that they get further.
    let divisor = cluster.rng.pick(&[1, 4]);
    let rng = &mut cluster.rng;
    let has_rot = rng.chance(150);
    let rates = Rates {
        crashes: rng.pick(&[0, 20, 80]) / divisor,
        restarts: rng.pick(&[60, 800]),
        damage: if has_rot { 0 } else { rng.pick(&[0, 0, 700]) },
        rot: if has_rot { 50 } else { 0 },
        hangs: rng.pick(&[0, 0, 40]) / divisor,
        full_disks: rng.pick(&[0, 0, 0, 15]),
        cuts: rng.pick(&[0, 0, 60]) / divisor,
        filters: rng.pick(&[0, 60, 200]) / divisor,
        wrong_beliefs: rng.pick(&[0, 40, 200]) / divisor,
        skews: rng.pick(&[0, 20]),
        transitions: rng.pick(&[0, 20, 200, 200]),
        shuffles: rng.pick(&[0, 0, 200]),
        forced_removals: if has_rot { 0 } else { rng.pick(&[0, 0, 0, 3]) },
        delayed_layouts: rng.pick(&[0, 40]),
        collections: rng.pick(&[0, 100, 500]),
        deferred_writes: rng.pick(&[0, 0, 150]),
        writes: rng.pick(&[100, 400, 1_000]),
        reads: rng.pick(&[100, 300, 1_000]),
    };
    cluster.network.loss = rng.pick(&[0, 16, 120]) / divisor;
    cluster.network.delay = rng.pick(&[0, 50, 300]) / divisor;
    cluster.faults.slow_syncs = rng.pick(&[0, 0, 800]);
    cluster.clients.resignation = rng.pick(&[0, 500]);
    // Values rot on one node only, so that another one has a good copy.
    let rotting = any_member(cluster);
    for _ in 0..STORM_MS {
        break_nodes(cluster, &rates);
        if cluster.rng.chance(rates.rot) && has_several_owners(cluster, rotting) {
            let mut stored = cluster.stored_keys(rotting);
            if cluster.rng.chance(700) {
                stored.retain(|(_, key)| cluster.keys.contains(key));
            }
            if let Some((slot, key)) = stored.get(cluster.rng.below(stored.len().max(1) as u64) as usize) {
                cluster.rot(rotting, *slot, key);
            }
        }
        break_links(cluster, &rates);
        change_ring(cluster, &rates);
        make_calls(cluster, &rates);
        cluster.pass(1);
        cluster.check_a_scan();
    }
}

fn any_member(cluster: &mut Cluster) -> NodeId {
    let members = cluster.members();
    cluster.rng.pick(&members)
}

fn any_key(cluster: &mut Cluster) -> Bytes {
    cluster.keys[cluster.rng.below(cluster.keys.len() as u64) as usize].clone()
}

/// Whether each segment has several owners, by the last placement and by that of this node. A tie-breaker may be the
/// only one that has an entry.
fn has_several_owners(cluster: &Cluster, node: NodeId) -> bool {
    [cluster.placement(), &cluster.nodes[&node].placement].into_iter().all(|placement| {
        let segments = placement.layout().segments.all();
        let mut assignments =
            segments.flat_map(|segment| [placement.current(segment), placement.home(segment)]);
        assignments.all(|Assignment { set, .. }| {
            set.nodes().len() > 1 && placement.tie_breaker(set).is_none_or(|owner| set.nodes()[owner] != node)
        })
    })
}

fn is_any_damaged(cluster: &Cluster) -> bool {
    cluster.members().iter().any(|node| cluster.nodes[node].is_damaged())
}

fn break_nodes(cluster: &mut Cluster, rates: &Rates) {
    let node = any_member(cluster);
    if !cluster.nodes[&node].is_up() {
        if cluster.rng.chance(rates.restarts) {
            cluster.node(node).start();
        }
    } else if cluster.rng.chance(rates.crashes) {
        cluster.crash(node);
        if cluster.rng.chance(rates.damage) && has_several_owners(cluster, node) && !is_any_damaged(cluster) {
            let writes = cluster.rng.pick(&[0, 2, 10, 60, 100_000]);
            if cluster.rng.chance(300) {
                cluster.damage_slots(node, 500)
            } else {
                cluster.damage_journal(node, writes)
            }
        }
    }
    if cluster.rng.chance(rates.hangs) {
        cluster.faults.hanging.entry(node).or_insert(cluster.ms);
    } else if cluster.rng.chance(120) {
        cluster.faults.hanging.remove(&node);
    }
    if cluster.rng.chance(rates.full_disks) {
        cluster
            .faults
            .spaces
            .insert(node, cluster.rng.pick(&[FreeSpace::Reserve, FreeSpace::Reserve, FreeSpace::Scarce]));
    } else if cluster.rng.chance(30) {
        cluster.faults.spaces.remove(&node);
    }
    if cluster.rng.chance(rates.skews) {
        cluster.faults.skews_ms.insert(node, cluster.rng.pick(&[0, 0, 20, MAX_SKEW_MS]));
    }
}

fn break_links(cluster: &mut Cluster, rates: &Rates) {
    let [one, other] = [any_member(cluster), any_member(cluster)];
    if cluster.rng.chance(rates.cuts) {
        let others = if cluster.rng.chance(500) { vec![other] } else { cluster.members() };
        cluster
            .network
            .cuts
            .extend(others.into_iter().filter(|other| *other != one).map(|other| [one, other]));
    } else if cluster.rng.chance(25) {
        cluster.network.cuts.clear();
        cluster.faults.beliefs.clear();
    }
    if cluster.rng.chance(rates.wrong_beliefs) {
        let choices =
            if one == other { &[Health::Stalled][..] } else { &[Health::Distant, Health::Unreachable] };
        let belief = cluster.rng.pick(choices);
        let believers = if cluster.rng.chance(500) { vec![one] } else { cluster.members() };
        for believer in
            believers.into_iter().filter(|believer| *believer != other || belief == Health::Stalled)
        {
            cluster.faults.beliefs.insert([believer, other], belief);
        }
    }
    if cluster.rng.chance(rates.filters) {
        let key = any_key(cluster);
        let set = cluster.placement().current(cluster.placement().layout().segment(&key)).set.id();
        let rng = &mut cluster.rng;
        let (from, to) =
            rng.pick(&[(Some(one), None), (None, Some(one)), (None, Some(one)), (Some(one), Some(other))]);
        let kind = rng.pick(&[
            Kind::Log,
            Kind::Log,
            Kind::Append,
            Kind::KeyFetch,
            Kind::PageFetch,
            Kind::Fetched,
            Kind::Fetched,
            Kind::Move,
            Kind::Coverage,
        ]);
        let filter = Filter { from, to, set: rng.chance(400).then_some(set), kind: Some(kind) };
        if rng.chance(500) { &mut cluster.network.held } else { &mut cluster.network.dropped }.push(filter);
    }
    for filters in [&mut cluster.network.held, &mut cluster.network.dropped] {
        filters.retain(|_| !cluster.rng.chance(25));
    }
}

fn change_ring(cluster: &mut Cluster, rates: &Rates) {
    let layout = cluster.placement().layout().clone();
    match layout.phase {
        _ if layout.members.len() > 1 && cluster.rng.chance(rates.forced_removals) => {
            let survivor = any_member(cluster);
            let mut gone = Vec::from_iter((0..cluster.rng.pick(&[1, 1, 2, 4])).map(|_| any_member(cluster)));
            gone.retain(|node| *node != survivor);
            cluster.force(&gone);
        }
        // So segments return to sets that they have left, and sets change their sizes.
        Phase::Stable if cluster.rng.chance(rates.shuffles) => {
            let rng = &mut cluster.rng;
            let dual = reassigned(&layout, |segment| {
                let mut owners = Vec::from_iter(layout.ids());
                let count = layout.current_owners(segment).count() + usize::from(rng.chance(100));
                while owners.len() > count {
                    owners.swap_remove(rng.below(owners.len() as u64) as usize);
                }
                owners
            });
            cluster.choose(dual);
        }
        Phase::Stable if cluster.rng.chance(rates.transitions) => {
            let first_id = cluster.nodes.len() as u128 + 1;
            let space = 7 - layout.members.len() as u64;
            let joins = Vec::from_iter(
                (first_id..).take(cluster.rng.pick(&[0, 1, 1, 3]).min(space) as usize).map(member),
            );
            let leaves =
                BTreeSet::from_iter((0..cluster.rng.pick(&[0, 1, 1, 3])).map(|_| any_member(cluster)));
            let has_good_copies =
                |dual: &Layout| rates.rot == 0 || dual.read_new().settled().members.len() > 1;
            if let Some(dual) = layout.dual(&joins, &leaves).filter(has_good_copies) {
                cluster.choose(dual);
            }
        }
        Phase::Dual if cluster.rng.chance(10) => {
            cluster.choose(layout.aborted());
            cluster.count(Event::Abort);
        }
        // Safety must not depend on the copies that are made ahead.
        Phase::Dual if cluster.rng.chance(if cluster.may_end_phase() { 100 } else { 30 }) => {
            cluster.choose(layout.read_new())
        }
        Phase::ReadNew if cluster.may_end_phase() && cluster.rng.chance(300) => {
            cluster.choose(layout.settled());
            cluster.count(Event::Transition);
        }
        _ => {}
    }
    let node = any_member(cluster);
    if cluster.rng.chance(rates.delayed_layouts) {
        cluster.faults.uninformed.insert(node);
    } else if cluster.rng.chance(100) {
        cluster.faults.uninformed.remove(&node);
    }
    for node in Vec::from_iter(cluster.nodes.keys().copied()) {
        if cluster.rng.chance(300) {
            cluster.inform(node);
        }
        // A node that has left runs on until it learns that.
        if !cluster.nodes[&node].placement.layout().is_member(node) && cluster.rng.chance(200) {
            cluster.stop(node);
        }
    }
    if cluster.nodes[&node].is_up() && cluster.rng.chance(rates.collections) {
        let lag = Duration::from_millis(cluster.rng.pick(&[0, 0, 30]));
        cluster.node(node).inbox.push(Input::Collect { lag });
    }
}

fn make_calls(cluster: &mut Cluster, rates: &Rates) {
    if cluster.rng.chance(rates.deferred_writes) {
        let (node, key) = (any_member(cluster), any_key(cluster));
        let operation = match any_change(cluster, &key).edit {
            edit @ (Edit::Put { .. } | Edit::Delete) => Operation::Defer(edit),
            _ => Operation::ReadAlone,
        };
        cluster.call(node, vec![key], operation);
    }
    for (is_write, rate) in [(true, rates.writes), (false, rates.reads)] {
        if cluster.clients.calls.len() < 16 && cluster.rng.chance(rate) {
            let node = any_member(cluster);
            let keys = BTreeSet::from_iter((0..cluster.rng.pick(&[1, 1, 2, 3])).map(|_| any_key(cluster)));
            let operation = if is_write {
                write(keys.iter().map(|key| any_change(cluster, key)).collect())
            } else {
                Operation::Read
            };
            cluster.call(node, keys.into_iter().collect(), operation);
        }
    }
}

fn any_change(cluster: &mut Cluster, key: &Bytes) -> Change {
    let request = Request::new(cluster.placement(), [key.clone()], Operation::Read, Moment::ZERO).unwrap();
    let version = cluster.checker.value(&request.keys[0]).map(|record| Condition::Version(record.version));
    let large = cluster.rng.chance(50).then(|| format!("{:>MIN_SHARED_BYTES$}", cluster.ms));
    let ends_at_ms = cluster.earliest_time_ms() + cluster.rng.pick(&[5, 30, 150]);
    let rng = &mut cluster.rng;
    // The checker can't know when the leader starts a time to live.
    let ttl = rng.chance(300).then(|| Ttl::from_ms(1).unwrap().ending_at(Some(ends_at_ms)));
    let edit = match rng.below(12) {
        0..4 => Edit::Put {
            value: large.unwrap_or_else(|| rng.below(1_000).to_string()).into(),
            content_type: String::new(),
            ttl,
        },
        4..7 => Edit::Increment { by: 1, ttl },
        7..10 => Edit::Delete,
        10 => Edit::Touch(ttl),
        _ => Edit::Nothing,
    };
    let condition =
        rng.pick(&[None, None, None, None, version, Some(Condition::Absent), Some(Condition::Present)]);
    Change { condition, edit }
}

fn end_faults(cluster: &mut Cluster) {
    cluster.faults = Faults::default();
    cluster.network.heal();
    cluster.clients.resignation = 0;
    for node in cluster.members() {
        if !cluster.nodes[&node].is_up() {
            cluster.node(node).start();
        }
    }
    cluster.until(FIRST_CALLS_MS, "damage isn't noted", |cluster| {
        cluster.members().iter().all(|node| !cluster.nodes[node].disk.is_damaged())
    });
    cluster.inform_all();
}

fn calm(cluster: &mut Cluster) {
    end_faults(cluster);
    if cluster.counted(Event::Forced) > 0 {
        cluster.until(FIRST_CALLS_MS, "a recovery doesn't end", Cluster::has_recovered);
    }
    let has_full_disks = cluster.rng.chance(200);
    let is_intact = !is_any_damaged(cluster) && cluster.counted(Event::DamagedValue) == 0;
    for _ in 0..3 {
        let node = any_member(cluster);
        if is_intact && keeps_majorities_without(cluster, node) {
            cluster.crash(node);
        }
    }
    cluster.finish_transition(FIRST_CALLS_MS);
    // A full disk may refuse a write, but holds up no call.
    for node in cluster.members() {
        if is_intact && has_full_disks && cluster.rng.chance(500) {
            cluster.faults.spaces.insert(node, FreeSpace::Reserve);
        }
    }
    use_all_keys(cluster, FIRST_CALLS_MS);
    // A repeat waits until its leader has copied the receipts, which later writes may need, too.
    cluster.until(FIRST_CALLS_MS, "a repeat of the storm doesn't end", |cluster| {
        let placement = cluster.placement();
        let is_at_home = |request: &Request| placement.home(request.keys[0].segment).set == request.set;
        !cluster.clients.calls.values().any(|call| is_at_home(&call.request))
    });
    use_all_keys(cluster, LATER_CALLS_MS);
}

fn keeps_majorities_without(cluster: &Cluster, node: NodeId) -> bool {
    let placement = cluster.placement();
    let segments = placement.layout().segments.all();
    segments.flat_map(|segment| [Some(placement.current(segment)), placement.planned(segment)]).flatten().all(
        |assignment| {
            let nodes = assignment.set.nodes();
            let is_up = |other: &NodeId| *other != node && cluster.nodes[other].is_up();
            let tie_breaker = placement.tie_breaker(&assignment.set).map(|owner| nodes[owner]);
            let breaks_tie =
                tie_breaker.is_some_and(|other| is_up(&other) && !cluster.nodes[&other].is_damaged());
            2 * nodes.iter().filter(|other| is_up(other)).count() + usize::from(breaks_tie) > nodes.len()
        },
    )
}

/// Reads each key, and changes some. All calls must succeed.
fn use_all_keys(cluster: &mut Cluster, limit_ms: u64) {
    let mut reads = Vec::new();
    for key in cluster.keys.clone() {
        let running =
            Vec::from_iter(cluster.members().into_iter().filter(|node| cluster.nodes[node].is_up()));
        let node = cluster.rng.pick(&running);
        reads.push(cluster.call(node, vec![key.clone()], Operation::Read));
        if cluster.rng.chance(200) {
            let change = any_change(cluster, &key);
            cluster.call(node, vec![key], write(vec![change]));
        }
    }
    let calls = reads[0]..=*cluster.clients.calls.keys().last().unwrap();
    let end_ms = cluster.ms + limit_ms;
    cluster.until(limit_ms, "a read doesn't end", |cluster| {
        reads.iter().all(|read| cluster.clients.ended.contains_key(read))
    });
    assert!(reads.iter().all(|read| matches!(cluster.clients.ended[read], Outcome::Read(_))), "a read fails");
    // A repeat of the storm may go to a set that has no segments, and no majority.
    cluster.until(end_ms - cluster.ms, "a write doesn't end", |cluster| {
        cluster.clients.calls.range(calls.clone()).next().is_none()
    });
}

fn recover(cluster: &mut Cluster, config: &Config) {
    end_faults(cluster);
    cluster.until(4 * FIRST_CALLS_MS, "a deferred write stays", |cluster| {
        cluster.members().iter().all(|node| !cluster.nodes[node].sets.as_ref().unwrap().has_deferred_writes())
    });
    cluster
        .until(FIRST_CALLS_MS, "a call of the storm doesn't end", |cluster| cluster.clients.calls.is_empty());
    use_all_keys(cluster, FIRST_CALLS_MS);
    cluster.become_idle();
    assert!(!is_any_damaged(cluster), "damage doesn't heal");

    // The time passes all stamps, all expiries and the age of all receipts.
    let later_ms = 10 * MAX_SKEW_MS + config.max_receipt_age.as_millis() as u64;
    cluster.faults.skews_ms.extend(cluster.members().into_iter().map(|node| (node, later_ms)));
    // The first time, an owner may have yet to learn who leads, or the last commit.
    for _ in 0..2 {
        for node in cluster.members() {
            cluster.node(node).inbox.push(Input::Collect { lag: Duration::ZERO });
        }
        cluster.become_idle();
    }
    cluster.until(10 * FIRST_CALLS_MS, "unused records stay", |cluster| {
        cluster.members().iter().all(|node| !cluster.nodes[node].sets.as_ref().unwrap().has_unused_slots())
    });
    for node in cluster.members() {
        check_tidy(cluster, node);
    }
}

/// Checks that a node has complete copies of its segments, and no other record than their values.
fn check_tidy(cluster: &Cluster, id: NodeId) {
    let node = &cluster.nodes[&id];
    let slots = cluster.placement().layout().slots(id);
    for slot in &slots {
        assert!(node.sets.as_ref().unwrap().is_complete_on_disk(slot.segment), "a copy stays incomplete");
    }
    node.check_copies(&cluster.keys, &cluster.checker);
    for slot in node.disk.slots() {
        assert!(slots.contains(&slot), "a node keeps old receipts, or a segment that it has given away");
        for (key, record) in node.disk.engine().scan(slot, Bound::Unbounded, usize::MAX).unwrap() {
            assert!(record.visible(cluster.time(id).now_ms).is_some(), "{key:?} is never forgotten");
        }
    }
}
