//! Looks for what will cause trouble later, for `storectl doctor` and the web page.

mod copies;
mod encryption;
mod links;
mod sets;
mod traffic;
mod zones;

pub use copies::{CANNOT_TAKE_OVER, can_remove, lacking_room, shortage};
pub use encryption::{optional_tls, tls_mode};
pub use traffic::traffic_hints;
pub use zones::{SURVIVES_ZONE, zone_problems};

use super::json::{disk_hangs, id, redundancy, state};
use super::words;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use thrifty_core::ring::census::Census;
use thrifty_core::ring::layout::{Kind, Layout};
use thrifty_core::ring::protocol::{OLDEST_RELEASE, is_outdated_release};
use thrifty_storage::memory_limit;
use thrifty_wire::location::{Disk, Health, NodeStatus, StatusResponse, Sweeps, UnsupportedCommand};
use thrifty_wire::text::{counted, mebibytes, one_line, utc};
use thrifty_wire::tls::{AUTHORITY, expiry};

/// A clock that is off by more than this makes values expire at a wrong time.
const MOST_SKEW_MS: u64 = 500;

/// Writes are slow if the disk takes longer than this.
const SLOW_SYNC: Duration = Duration::from_millis(50);

/// With fewer files, a node soon refuses connections or can't open its data.
const FEWEST_FILES: u64 = 4096;

/// Less free space than this is soon used up.
const LITTLE_SPACE: u64 = 2 << 30;

/// A scrub is overdue after twice its interval, but not before this.
const LATE_SCRUB_MS: u64 = 3_600_000;

/// A node with so many collections to sweep is about to overflow its list of work.
const LARGE_BACKLOG: u64 = 100_000;

/// The result of one check.
#[derive(PartialEq, Eq, Debug)]
pub struct Finding {
    /// Whether the check has passed.
    pub ok: bool,
    /// The check, or the problem with its remedy.
    pub text: String,
}

fn name(node: &NodeStatus) -> String {
    format!("node {:.8} at {}", id(node), node.address)
}

/// A node did not say this.
struct Unknown;

/// Collects the findings.
struct Examined<'a> {
    nodes: &'a [NodeStatus],
    found: Vec<Finding>,
}

impl Examined<'_> {
    /// Checks each node. `wrong` returns the node's problem if it has one, and fails if the node did not say enough.
    fn each(&mut self, well: &str, wrong: impl Fn(&NodeStatus, &Health) -> Result<Option<String>, Unknown>) {
        let (mut problems, mut unknown) = (Vec::new(), 0);
        for node in self.nodes {
            match node.health.as_ref().ok_or(Unknown).and_then(|health| wrong(node, health)) {
                Ok(None) => {}
                Ok(Some(why)) => problems.push(format!("{}: {why}", name(node))),
                Err(Unknown) => unknown += 1,
            }
        }
        self.known(problems, well, unknown);
    }

    /// Adds these problems, or that all is well as far as it is known.
    fn known(&mut self, problems: Vec<String>, well: &str, unknown: usize) {
        match unknown {
            0 => self.one(problems, well),
            _ => self
                .one(problems, &format!("{well}, except for {} that did not say", counted(unknown, "node"))),
        }
    }

    /// Adds these problems, or that all is well.
    fn one(&mut self, wrong: Vec<String>, well: &str) {
        match wrong.is_empty() {
            true => self.found.push(Finding { ok: true, text: well.into() }),
            false => self.found.extend(wrong.into_iter().map(|text| Finding { ok: false, text })),
        }
    }
}

/// Runs all checks. The skews in `status` have to be [from the median](super::json::from_median).
pub fn examine(status: &StatusResponse, layout: &Layout, now_ms: u64) -> Vec<Finding> {
    let nodes = &status.nodes;
    let mut all = Examined { nodes, found: Vec::new() };
    let away = copies::away(status).map(|node| {
        let fate = copies::fate(node, status, layout).map(|fate| format!(". {fate}")).unwrap_or_default();
        format!(
            "{} does not answer (it is {}): start it again, with --peer if it has a new address{fate}",
            name(node),
            state(node)
        )
    });
    let cuts = copies::cuts(status).into_iter().map(|(from, to)| {
        format!("{} can't reach {}, which is up: check the network between them", name(from), name(to))
    });
    all.one(
        away.chain(cuts).chain(links::broken(status)).collect(),
        &format!("all nodes answer: {}", nodes.len()),
    );
    all.found.extend(nodes.iter().filter_map(outdated).map(|text| Finding { ok: false, text }));
    all.found.extend(namesakes(nodes).map(|text| Finding { ok: false, text }));
    let mut weak = Vec::from_iter(shortage(status, layout));
    if status.may_lose == 0 && redundancy(status, layout).without_quorum == 0 {
        let why = "the next failure of a node makes some keys unavailable";
        let how = match (status.replicas, nodes.len()) {
            (1..3, ..3) => "run at least three nodes, and then `storectl replicas 3`",
            (1..3, _) => "run `storectl replicas 3`",
            (_, ..3) => "run at least three nodes",
            _ => "stop no other node",
        };
        weak.push(format!("{why}: {how}"));
    }
    let may_fail = counted(status.may_lose, "node");
    all.one(weak, &format!("{may_fail} may fail without any effect on requests"));
    all.found.extend(sets::leaders(status).map(|text| Finding { ok: true, text }));
    if let Some(problems) = zone_problems(status, layout) {
        all.one(problems, SURVIVES_ZONE);
    }
    all.found.extend(optional_tls(status).map(|text| Finding { ok: false, text: text.into() }));

    all.each("the clocks agree", |node, _| {
        let off = node.skew_ms.ok_or(Unknown)?;
        let wrong = off.unsigned_abs() > MOST_SKEW_MS || node.clock_ignored;
        Ok(wrong.then(|| format!("its clock is off by {:+.1} s: synchronise it with NTP", off as f64 / 1e3)))
    });
    all.each("each node may open enough files", |_, health| {
        let few = (1..FEWEST_FILES).contains(&health.most_files);
        Ok(few.then(|| format!("it may open only {} files: raise `ulimit -n` to 65536", health.most_files)))
    });
    let versions: BTreeSet<&str> = nodes.iter().filter_map(|n| Some(&*n.health.as_ref()?.version)).collect();
    let versions: Vec<&str> = versions.into_iter().collect();
    let mixed = format!("the nodes run different versions ({}): upgrade the older ones", versions.join(", "));
    all.one(if versions.len() > 1 { vec![mixed] } else { Vec::new() }, "all nodes run the same version");
    all.found.extend(unfinished_upgrade(status).map(|text| Finding { ok: false, text }));
    if layout.kind == Kind::Store {
        all.each("the disks are fast enough", |node, health| {
            if disk_hangs(node) {
                return Ok(Some("its disk hangs, so its copies count in no quorum".into()));
            }
            let took = Duration::from_micros(health.sync_p99_us.ok_or(Unknown)?);
            let slow = "its disk is slow: one of 100 writes waited for";
            Ok((took > SLOW_SYNC).then(|| format!("{slow} {} ms or longer", took.as_millis())))
        });
        all.each("each node may use enough memory", |node, health| {
            Ok(memory_limit::too_low(health.memory_limit_bytes.ok_or(Unknown)?).filter(|_| node.durable))
        });
        let lacking = lacking_room(status, layout);
        all.each("there is enough free space", |node, health| {
            let free = health.free_bytes.ok_or(Unknown)?;
            let only = format!("it has only {} MiB of free space", free >> 20);
            let problem = match lacking.get(&id(node)) {
                _ if node.full && node.durable && free == 0 => Some(format!(
                    "{only}, so it refuses new values: free some, or delete keys. If `df` shows space, see `df -i`"
                )),
                _ if node.full => Some(format!("{only}, so it refuses new values: free some, or delete keys")),
                Some(lacks) if node.vitals.as_ref().is_some_and(|it| it.limit.is_none()) => Some(format!(
                    "its share of its zone needs about {} more: free some space, or start another node in that zone",
                    mebibytes(*lacks)
                )),
                Some(lacks) => Some(format!(
                    "a change of the ring has filled it, and is not tried again until about {} more are free there: \
                     free some space, delete keys, or start another node",
                    mebibytes(*lacks)
                )),
                None => (node.durable && free < LITTLE_SPACE).then_some(only),
            };
            Ok(problem.map(|problem| health.former_data.iter().fold(problem, |all, it| all + ". " + &one_line(it))))
        });
        let delayed = nodes.iter().flat_map(|node| &node.health).flat_map(|health| &health.delayed_joins);
        all.found.extend(delayed.map(|why| Finding { ok: false, text: one_line(why) }));
        all.each("no disk is known to be damaged, and no scrub is overdue", |node, health| {
            Ok(health.disk.as_ref().and_then(|disk| damage(disk, node.clock_ms?)))
        });
        all.found.extend(damaged_collections(nodes).into_iter().map(|text| Finding { ok: false, text }));
        all.each(&sweeps_keep_up(nodes), |_, health| Ok(health.sweeps.as_ref().and_then(sweep_problem)));
        all.one(Vec::new(), &last_backup(nodes, now_ms));
        let gone = nodes.iter().filter(|node| !node.durable);
        let gone = gone.map(|node| format!("{} keeps its keys in memory only", name(node)));
        all.one(gone.collect(), "all nodes keep their keys on disk");
        let unknown = nodes.iter().filter(|node| machine(node).is_none()).count();
        all.known(crowded(nodes, layout), "the copies of each key are on different machines", unknown);
    }
    all.each("the certificates are valid for another month, or the ring doesn't use TLS", |_, health| {
        let expires = health.certificate_expires_ms.map(Duration::from_millis);
        let when = expires.and_then(|expires| expiry::soon(expires, Duration::from_millis(now_ms)));
        Ok(when.map(|when| format!("its certificate or its {AUTHORITY} {when}: {}", expiry::renewal(None))))
    });
    all.found
}

/// The problem of a member whose release is too old.
pub fn outdated(node: &NodeStatus) -> Option<String> {
    let version = &node.health.as_ref()?.version;
    is_outdated_release(version).then(|| {
        format!(
            "{} runs thrifty {version}, and this version works only with {OLDEST_RELEASE} or newer: upgrade that node",
            name(node)
        )
    })
}

/// What a store waits for before its data is upgraded, if anything.
pub fn unfinished_upgrade(status: &StatusResponse) -> Option<String> {
    let (node, advice) = status.nodes.iter().find_map(|node| Some((node, node.upgrade_advice()?)))?;
    Some(format!("{} says: {}", name(node), one_line(advice)))
}

/// A problem for each name that several members have.
fn namesakes(nodes: &[NodeStatus]) -> impl Iterator<Item = String> {
    let names = BTreeSet::from_iter(nodes.iter().map(|node| &node.name).filter(|name| !name.is_empty()));
    names.into_iter().filter_map(|shared| {
        let named = Vec::from_iter(nodes.iter().filter(|node| node.name == *shared).map(name));
        (named.len() > 1).then(|| {
            format!(
                "{} have the same name {}, so a new node can't tell which one it replaces: give one another --name, \
                 or take it out of the ring",
                named.join(" and "),
                one_line(shared)
            )
        })
    })
}

/// A problem for each large collection that has lost a page, and one for all whose names the user may not read.
pub fn damaged_collections(nodes: &[NodeStatus]) -> Vec<String> {
    let healths = nodes.iter().filter_map(|node| node.health.as_ref());
    let keys = BTreeSet::from_iter(healths.flat_map(|health| &health.damaged_collections));
    keys.into_iter().map(|key| damaged_collection(key)).collect()
}

/// The problem of the collection with this stored key, which is empty if the user may not read it.
pub fn damaged_collection(key: &[u8]) -> String {
    let what = match key {
        [] => "a collection, which `storectl doctor` names to users who may read it,".into(),
        _ => format!("the collection {}", words::key(key)),
    };
    format!(
        "{what} has lost a page, on a damaged disk or in a forced removal: no owner that is up has a good copy. Start \
         all owners. If commands for the key still fail with LOST, delete it with DEL; `storectl restore --merge` then \
         brings it back from a backup"
    )
}

/// The finding if no node has a problem with its sweeps.
fn sweeps_keep_up(nodes: &[NodeStatus]) -> String {
    let sweeps = nodes.iter().filter_map(|node| node.health.as_ref()?.sweeps.as_ref());
    match sweeps.map(|sweeps| sweeps.backlog).sum::<u64>() {
        0 => "sweeps keep up".into(),
        backlog => {
            format!(
                "sweeps keep up, with the unused pages of {} left to delete",
                counted(backlog, "large collection")
            )
        }
    }
}

/// The problem of a node whose sweeps fail or fall behind.
fn sweep_problem(&Sweeps { backlog, failing }: &Sweeps) -> Option<String> {
    let left = format!("the unused pages of {} take space", counted(backlog, "large collection"));
    if failing > 0 {
        return Some(format!(
            "{} failed three times in a row, and {left}: first fix any node that is down or full; its log has the reason",
            counted(failing, "sweep")
        ));
    }
    (backlog >= LARGE_BACKLOG).then(|| {
        format!("its sweeps fall behind, and {left}: replace large collections less often, or add nodes")
    })
}

/// What may be on purpose, and so is no problem. For example, libraries try commands that they can do without.
pub fn hints(status: &StatusResponse, layout: &Layout) -> Vec<String> {
    let refused = |node: &NodeStatus| {
        let command = |it: &UnsupportedCommand| {
            format!("{} ({}, last from {})", one_line(&it.name), counted(it.count, "time"), it.client)
        };
        let commands: Vec<_> = node.health.as_ref()?.unsupported.iter().map(command).collect();
        (!commands.is_empty()).then(|| {
            format!(
                "{} has refused commands of Redis that it doesn't have: {}. Libraries may hide that error, so check \
                 whether those clients work",
                name(node),
                commands.join(", ")
            )
        })
    };
    encryption::ignored_users(status)
        .into_iter()
        .chain(status.nodes.iter().filter_map(sets::catch_up))
        .chain(links::slow(status, layout))
        .chain(status.nodes.iter().filter_map(refused))
        .chain(encryption::uncertified_hosts(status))
        .collect()
}

/// No age is a problem, because only its operator knows how often a ring needs a backup.
fn last_backup(nodes: &[NodeStatus], now_ms: u64) -> String {
    let Some(at_ms) = nodes.iter().filter_map(|node| node.health.as_ref()?.backed_up_at_ms).max() else {
        return "no node has heard of a backup: `storectl backup DIR` makes one".into();
    };
    let hours = counted(now_ms.saturating_sub(at_ms) / 3_600_000, "hour");
    format!("the last complete backup is from {}, {hours} ago", utc(at_ms))
}

/// The findings about a disk, at this time of its node.
fn damage(disk: &Disk, now_ms: u64) -> Option<String> {
    let (ended_ms, values) = (disk.scrubbed_at_ms.unwrap_or(now_ms), |count| counted(count, "damaged value"));
    Some(if disk.lost_segments > 0 {
        let left = counted(disk.lost_segments, "segment");
        format!("its data was damaged, and it still has to copy {left}: stop no other node until then")
    } else if disk.damaged_values > 0 {
        format!(
            "it has {} without a good copy so far: `storectl export >/dev/null` names the lost ones",
            values(disk.damaged_values)
        )
    } else if disk.scrub_found > 0 {
        format!("its scrub of {} found {}: replace the disk soon", utc(ended_ms), values(disk.scrub_found))
    } else if now_ms.saturating_sub(ended_ms) > disk.scrub_every_ms.saturating_mul(2).max(LATE_SCRUB_MS) {
        format!("its last scrub ended at {}: run `storectl scrub`", utc(ended_ms))
    } else {
        return None;
    })
}

/// The machine of a node, if it is known.
fn machine(node: &NodeStatus) -> Option<u64> {
    node.health.as_ref().map(|health| health.machine).filter(|machine| *machine != 0)
}

/// The machines whose failure would leave some segments without a quorum.
fn crowded(nodes: &[NodeStatus], layout: &Layout) -> Vec<String> {
    let mut machines: BTreeMap<u64, Vec<&NodeStatus>> = BTreeMap::new();
    for node in nodes {
        if let Some(machine) = machine(node) {
            machines.entry(machine).or_default().push(node);
        }
    }
    let alone = machines.len() == 1;
    let problem = |there: Vec<&NodeStatus>| {
        let zones: BTreeSet<_> = there.iter().map(|node| node.zone.to_lowercase()).collect();
        let or = if alone || zones.len() == 1 { "" } else { ", or give all of this machine the same --zone" };
        let lost =
            Census::default().without(there.iter().map(|node| id(node))).redundancy(layout).without_quorum;
        let named: Vec<&str> = there.iter().map(|node| &*node.address).collect();
        (there.len() > 1 && lost > 0).then(|| {
            format!(
                "{} run on one machine: if it fails, {lost} of {} segments have no quorum. Run them on different \
                 machines{or}",
                named.join(", "),
                layout.segments.get()
            )
        })
    };
    machines.into_values().filter_map(problem).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use thrifty_core::ring::layout::{Member, Replicas, Standing};
    use thrifty_core::ring::node::{NodeId, RingId};
    use thrifty_core::ring::protocol::Protocols;
    use thrifty_core::ring::token::SegmentCount;
    use thrifty_wire::convert::id_bytes;
    use thrifty_wire::location::{NodeState, Vitals};

    const NOW_MS: u64 = 1_800_000_000_000;

    fn ring() -> (StatusResponse, Layout) {
        let member = |id: u128| Member {
            id: NodeId(id),
            address: format!("10.0.0.{id}:9900").parse().unwrap(),
            zone: String::new(),
            weight: 1,
            durable: true,
            protocols: Protocols::OWN,
            standing: Standing::Staying,
        };
        let segments = SegmentCount::new(8).unwrap();
        let first =
            Layout::first(RingId(1), "r".into(), Kind::Store, Replicas::Count(3), segments, member(1));
        let layout = first.dual(&[member(2), member(3)], &BTreeSet::new()).unwrap().read_new().settled();
        let node = |at: u64| NodeStatus {
            id: id_bytes(u128::from(at)),
            address: format!("10.0.0.{at}:9900"),
            state: 1,
            clock_ms: Some(NOW_MS),
            skew_ms: Some(0),
            durable: true,
            health: Some(Health {
                version: "1".into(),
                newest_protocol: Protocols::OWN.newest,
                machine: at,
                most_files: 65536,
                memory_limit_bytes: Some(1 << 40),
                sync_p99_us: Some(900),
                free_bytes: Some(1 << 40),
                certificate_expires_ms: Some(NOW_MS + 90 * 86_400_000),
                backed_up_at_ms: Some(NOW_MS - at * 49 * 3_600_000),
                ..Health::default()
            }),
            ..NodeStatus::default()
        };
        let nodes = (1..=3).map(node).collect();
        (StatusResponse { nodes, may_lose: 1, segments: 8, replicas: 3, ..StatusResponse::default() }, layout)
    }

    /// The problems of a ring in these zones, whose first nodes are down.
    fn problems(zones: &[&str], down: usize) -> String {
        let ((well, _), layout) = (ring(), thrifty_core::testing::in_zones(zones));
        let node = |member: &Member| NodeStatus {
            id: id_bytes(member.id.0),
            zone: member.zone.clone(),
            health: None,
            ..well.nodes[0].clone()
        };
        let mut nodes: Vec<_> = layout.members.iter().map(node).collect();
        for node in &mut nodes[..down] {
            node.clock_ms = None;
            node.set_state(NodeState::Down);
        }
        let found = examine(&StatusResponse { nodes, segments: 64, ..well }, &layout, NOW_MS);
        found.into_iter().filter(|finding| !finding.ok).map(|finding| finding.text + "\n").collect()
    }

    #[test]
    fn a_zone_that_the_ring_needs_is_named_with_the_remedy() {
        assert_eq!(problems(&["a", "a", "b", "c"], 0), "");
        for (zones, down, words) in [
            (["a", "a", "b", "b"], 0, "without zone b, 32 of 64 segments would have no quorum"),
            (["a", "a", "b", "b"], 0, "at least three zones"),
            (["a", "a", "b", "c"], 1, "restore the copies"),
            (["a", "", "", ""], 0, "give --zone to"),
        ] {
            let problems = problems(&zones, down);
            assert!(problems.contains(words), "{problems}");
        }
    }

    #[test]
    fn nodes_that_are_merely_down_are_no_reason_to_free_space() {
        for zones in
            [&["a", "a", "b", "b", "c", "c"][..], &["a", "a", "b", "b", "c"], &["a", "a", "b", "c"], &[""; 5]]
        {
            for down in 1..4 {
                let problems = problems(zones, down);
                assert!(!problems.contains("space"), "{problems}");
            }
        }
    }

    #[test]
    fn a_forced_removal_is_advised_only_when_all_missing_nodes_were_silent_for_two_minutes() {
        let forces = |seconds: [u64; 2]| {
            let (mut status, layout) = ring();
            for (node, seconds) in status.nodes.iter_mut().zip(seconds) {
                (node.clock_ms, node.silent_ms) = (None, Some(seconds * 1_000));
                node.set_state(NodeState::Down);
            }
            examine(&status, &layout, NOW_MS).iter().any(|finding| finding.text.contains("--force"))
        };
        assert_eq!([[15, 15], [119, 600], [120, 600]].map(forces), [false, false, true]);
    }

    #[test]
    fn each_problem_is_found_and_named() {
        let (well, layout) = ring();
        assert!(examine(&well, &layout, NOW_MS).iter().all(|finding| finding.ok));
        assert!(last_backup(&well.nodes, NOW_MS).ends_with(", 49 hours ago"));
        let check = |words: &str, spoil: &dyn Fn(&mut StatusResponse)| {
            let (mut status, _) = ring();
            spoil(&mut status);
            let found = examine(&status, &layout, NOW_MS);
            let wrong: Vec<&Finding> = found.iter().filter(|finding| !finding.ok).collect();
            assert!(wrong.iter().any(|finding| finding.text.contains(words)), "{words}: {wrong:?}");
        };
        let health = |change: fn(&mut Health)| {
            move |status: &mut StatusResponse| change(status.nodes[1].health.as_mut().unwrap())
        };
        check("does not answer", &|status| status.nodes[0].clock_ms = None);
        check("no other node can take its copies", &|status| {
            status.nodes[0].clock_ms = None;
            status.nodes[0].set_state(NodeState::Down);
        });
        check("8 of 8 segments have fewer than 3 good copies: repair the disk", &|status| {
            status.nodes[0].vitals = Some(Vitals { disk_hangs: true, ..Vitals::default() });
        });
        check("free some space there", &|status| {
            (status.nodes[0].clock_ms, status.nodes[1].full) = (None, true);
            status.nodes[0].set_state(NodeState::Down);
        });
        check("fewer than 3 good copies: free some space", &|status| status.nodes[0].full = true);
        check("8 of 8 segments take no new values", &|status| {
            status.nodes[1..].iter_mut().for_each(|node| node.full = true);
        });
        check("have the same name pod-1", &|status| {
            status.nodes[1..].iter_mut().for_each(|it| it.name = "pod-1".into())
        });
        check("next failure", &|status| status.may_lose = 0);
        check("off by -3.0 s", &|status| status.nodes[2].skew_ms = Some(-3_000));
        check("only 1024 files", &health(|health| health.most_files = 1024));
        check("MiB of memory", &health(|health| health.memory_limit_bytes = Some(64 << 20)));
        check("disk is slow", &health(|health| health.sync_p99_us = Some(90_000)));
        check("free space", &health(|health| health.free_bytes = Some(1 << 20)));
        let disk = |disk: Disk| {
            move |status: &mut StatusResponse| status.nodes[1].health.as_mut().unwrap().disk = Some(disk)
        };
        check("copy 3 segments", &disk(Disk { lost_segments: 3, ..Disk::default() }));
        check("--salvage", &|status| {
            for node in &mut status.nodes[1..] {
                node.health.as_mut().unwrap().disk = Some(Disk { lost_segments: 3, ..Disk::default() });
                node.vitals = Some(Vitals { lost: vec![0b111].into(), ..Vitals::default() });
            }
        });
        check("2 damaged values without", &disk(Disk { damaged_values: 2, ..Disk::default() }));
        check(
            "run `storectl scrub`",
            &disk(Disk { scrubbed_at_ms: Some(NOW_MS - 2 * LATE_SCRUB_MS), ..Disk::default() }),
        );
        check(
            "the collection scores has lost a page",
            &health(|health| health.damaged_collections = vec!["scores".into()]),
        );
        check("2 sweeps failed", &health(|health| health.sweeps = Some(Sweeps { backlog: 5, failing: 2 })));
        check(
            "sweeps fall behind",
            &health(|health| health.sweeps = Some(Sweeps { backlog: LARGE_BACKLOG, failing: 0 })),
        );
        check("10.0.0.2:9900 says: stop all", &health(|health| health.upgrade_advice = "stop all".into()));
        check("10.0.0.2:9900 runs thrifty 0.6.0", &health(|health| health.version = "0.6.0".into()));
        check("different versions", &health(|health| health.version = "2".into()));
        check("one machine: if it fails, 8 of 8", &health(|health| health.machine = 1));
        check(
            "expires in 9 days",
            &health(|health| {
                health.certificate_expires_ms = Some(NOW_MS + 10 * 86_400_000 - 1);
            }),
        );
        let unknown = |status: &mut StatusResponse| status.nodes[0].health = None;
        let (mut status, _) = ring();
        unknown(&mut status);
        let found = examine(&status, &layout, NOW_MS);
        let without =
            found.iter().filter(|finding| finding.text.ends_with("except for 1 node that did not say"));
        assert_eq!(without.count(), 9, "{found:?}");
        check("memory only", &|status| status.nodes[0].durable = false);
    }
}
