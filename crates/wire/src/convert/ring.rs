//! Layouts, votes and reports.

use super::{Malformed, id_bytes, node_id, ring_id, sixteen, users, users_to};
use crate::location as pb;
use bytes::Bytes;
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use thrifty_core::ring::announcement::{Announcement, RedisAddresses};
use thrifty_core::ring::ballot::{Ballot, Vote};
use thrifty_core::ring::discovery::{Probed, Stage};
use thrifty_core::ring::layout::{
    Cell, Kind, Layout, MAX_MEMBERS, MAX_NAME_BYTES, MAX_WEIGHT, Member, Phase, Replicas, Standing, Stay,
    Stays, Table,
};
use thrifty_core::ring::node::{Address, NodeId};
use thrifty_core::ring::protocol::Protocols;
use thrifty_core::ring::tls_mode::TlsMode;
use thrifty_core::ring::token::{Epoch, SegmentCount};
use thrifty_core::ring::transition::{KEEPS_NO_DATA, MAX_REMOVALS, Report};
use thrifty_core::ring::upgrade::{Marks, Merge, Upgrade, UpgradeReport};
use thrifty_core::ring::users::Users;

/// A ring's kind.
pub fn kind(number: i32) -> Result<Kind, Malformed> {
    match pb::Kind::try_from(number) {
        Ok(pb::Kind::Location) => Ok(Kind::Location),
        Ok(pb::Kind::Store) => Ok(Kind::Store),
        _ => Err(Malformed::Range("the kind of ring")),
    }
}

/// The protobuf form.
pub fn kind_to(kind: Kind) -> i32 {
    (match kind {
        Kind::Location => pb::Kind::Location,
        Kind::Store => pb::Kind::Store,
    })
    .into()
}

/// What a node has answered to a probe.
pub fn probed(answer: &pb::ProbeResponse) -> Result<Probed, Malformed> {
    let ring = ring_id(&answer.ring_id).ok();
    let stage = match answer.stage() {
        pb::Stage::Seeking => Stage::Seeking,
        pb::Stage::Member if ring.is_some() => Stage::Member,
        // A stage that this version does not know must not let a node believe that there is no ring.
        pb::Stage::Waiting | pb::Stage::Member | pb::Stage::Unspecified => Stage::Waiting,
    };
    Ok(Probed {
        node: node_id(&answer.node_id)?,
        address: answer.address.parse().map_err(|_error| Malformed::Range("the address"))?,
        stage,
        ring,
        former: answer.former_ring_ids.iter().filter_map(|id| ring_id(id).ok()).collect(),
        epoch: answer.epoch,
        life: answer.life,
        known_generation: answer.known_generation,
        known_written: answer.known_written,
    })
}

/// A phase.
pub fn phase(number: i32) -> Result<Phase, Malformed> {
    match pb::Phase::try_from(number) {
        Ok(pb::Phase::Stable) => Ok(Phase::Stable),
        Ok(pb::Phase::Dual) => Ok(Phase::Dual),
        Ok(pb::Phase::ReadNew) => Ok(Phase::ReadNew),
        _ => Err(Malformed::Range("the phase")),
    }
}

/// The protobuf form.
pub fn phase_to(phase: Phase) -> i32 {
    (match phase {
        Phase::Stable => pb::Phase::Stable,
        Phase::Dual => pb::Phase::Dual,
        Phase::ReadNew => pb::Phase::ReadNew,
    })
    .into()
}

/// A member.
pub fn member(member: pb::Member) -> Result<Member, Malformed> {
    if member.zone.len() > MAX_NAME_BYTES {
        return Err(Malformed::Range("the length of a zone's name"));
    }
    if member.weight > MAX_WEIGHT {
        return Err(Malformed::Range("a member's weight"));
    }
    Ok(Member {
        id: node_id(&member.id)?,
        address: member
            .address
            .parse::<Address>()
            .map_err(|_error| Malformed::Range("a member's address"))?,
        zone: member.zone,
        weight: member.weight,
        durable: member.durable,
        protocols: Protocols { oldest: member.oldest_protocol, newest: member.newest_protocol },
        standing: match pb::Standing::try_from(member.standing) {
            Ok(pb::Standing::Joining) => Standing::Joining,
            Ok(pb::Standing::Leaving) => Standing::Leaving,
            _ => Standing::Staying,
        },
    })
}

/// The protobuf form.
pub fn member_to(member: &Member) -> pb::Member {
    pb::Member {
        id: id_bytes(member.id.0),
        address: member.address.to_string(),
        zone: member.zone.clone(),
        weight: member.weight,
        durable: member.durable,
        oldest_protocol: member.protocols.oldest,
        newest_protocol: member.protocols.newest,
        standing: (match member.standing {
            Standing::Staying => pb::Standing::Staying,
            Standing::Joining => pb::Standing::Joining,
            Standing::Leaving => pb::Standing::Leaving,
        })
        .into(),
    }
}

/// What a member announces.
pub fn announcement(announcement: pb::Announcement) -> Result<Announcement, Malformed> {
    let pb::Announcement { service, labels, redis_address, sentinel_address } = announcement;
    let redis = RedisAddresses {
        node: optional_address(&redis_address)?,
        sentinel: optional_address(&sentinel_address)?,
    };
    let labelled =
        labels.into_iter().try_fold(Announcement::default().with_redis(redis), |all, (name, value)| {
            all.with_label(name, value)
        });
    labelled.and_then(|all| all.with_service(service)).map_err(|_error| Malformed::Range("an announcement"))
}

/// An empty text stands for no address.
fn optional_address(text: &str) -> Result<Option<Address>, Malformed> {
    if text.is_empty() {
        return Ok(None);
    }
    text.parse().map(Some).map_err(|_error| Malformed::Range("an announced address"))
}

/// The protobuf form.
pub fn announcement_to(announcement: &Announcement) -> pb::Announcement {
    let RedisAddresses { node, sentinel } = announcement.redis();
    pb::Announcement {
        service: announcement.service().unwrap_or_default().to_owned(),
        labels: announcement.labels().clone().into_iter().collect(),
        redis_address: node.as_ref().map(Address::to_string).unwrap_or_default(),
        sentinel_address: sentinel.as_ref().map(Address::to_string).unwrap_or_default(),
    }
}

/// What the members in a status announce, as far as that is known.
pub fn announcements(status: pb::StatusResponse) -> Result<BTreeMap<NodeId, Announcement>, Malformed> {
    let known = status.nodes.into_iter().filter_map(|node| Some((node.id, node.announcement?)));
    known.map(|(id, announced)| Ok((node_id(&id)?, announcement(announced)?))).collect()
}

/// The number of owners per segment; 0 = every member.
pub fn replicas(number: u32) -> Result<Replicas, Malformed> {
    match u16::try_from(number) {
        Ok(0) => Ok(Replicas::All),
        Ok(count) => Ok(Replicas::Count(count)),
        Err(_) => Err(Malformed::Range("the number of replicas")),
    }
}

/// The protobuf form; 0 = every member.
pub fn replicas_to(replicas: Replicas) -> u32 {
    match replicas {
        Replicas::All => 0,
        Replicas::Count(count) => count.into(),
    }
}

fn table_to<'a>(rows: impl Iterator<Item = &'a [Cell]> + Clone, members: usize) -> pb::Table {
    let stride = rows.clone().map(<[Cell]>::len).max().unwrap_or(0);
    let mut table = pb::Table { stride: stride as u32, owners: Vec::new(), acquired: Vec::new() };
    for row in rows {
        for at in 0..stride {
            table.owners.push(row.get(at).map_or(members as u32, |cell| cell.member.into()));
            table.acquired.push(row.get(at).map_or(0, |cell| cell.acquired));
        }
    }
    table
}

fn rows(table: &pb::Table, members: usize) -> Result<Vec<Vec<Cell>>, Malformed> {
    let stride = table.stride as usize;
    let fits =
        stride > 0 && table.owners.len() == table.acquired.len() && table.owners.len().is_multiple_of(stride);
    if !fits {
        return Err(Malformed::Range("a table's size"));
    }
    let owners = table.owners.chunks_exact(stride).zip(table.acquired.chunks_exact(stride));
    let row = |(owners, acquired): (&[u32], &[u64])| {
        let cells = owners.iter().zip(acquired).take_while(|(owner, _)| **owner != members as u32);
        cells
            .map(|(owner, acquired)| {
                let member = u16::try_from(*owner).map_err(|_error| Malformed::Range("an owner's index"))?;
                Ok(Cell { member, acquired: *acquired })
            })
            .collect()
    };
    owners.map(row).collect()
}

fn stays(stays: pb::Stays) -> Result<Stays, Malformed> {
    let stay = |index: &u32| match stays.distinct.get(*index as usize) {
        Some(&pb::Stay { since, home_since }) => Ok(Stay { since, home_since }),
        None => Err(Malformed::Range("a stay's index")),
    };
    Ok(Stays {
        current: stays.current.iter().map(stay).collect::<Result<_, _>>()?,
        next_since: stays.next.map(|next| next.since),
        next_home_since: stays.next.map(|next| next.home_since).filter(|epoch| *epoch != 0),
    })
}

/// Many segments move together, so each distinct stay is sent only once.
fn stays_to(stays: &Stays) -> pb::Stays {
    let mut indexes = BTreeMap::new();
    let mut distinct = Vec::new();
    let mut current = Vec::with_capacity(stays.current.len());
    for stay in stays.current.iter() {
        current.push(*indexes.entry(stay).or_insert_with(|| {
            distinct.push(pb::Stay { since: stay.since, home_since: stay.home_since });
            distinct.len() as u32 - 1
        }));
    }
    let home_since = stays.next_home_since.unwrap_or(0);
    pb::Stays { distinct, current, next: stays.next_since.map(|since| pb::Stay { since, home_since }) }
}

/// The ids of some members.
pub fn member_ids(ids: &[Bytes]) -> Result<BTreeSet<NodeId>, Malformed> {
    if ids.len() > MAX_MEMBERS {
        return Err(Malformed::Range("the number of members"));
    }
    ids.iter().map(|id| node_id(id)).collect()
}

/// The protobuf form.
fn member_ids_to(ids: &BTreeSet<NodeId>) -> Vec<Bytes> {
    ids.iter().map(|id| id_bytes(id.0)).collect()
}

fn marks(marks: Option<pb::Marks>) -> Result<Marks, Malformed> {
    let pb::Marks { clock, time_ms } = marks.ok_or(Malformed::Missing("the marks"))?;
    if clock > Marks::MAX_CLOCK {
        return Err(Malformed::Range("the clock's mark"));
    }
    Ok(Marks { clock, time_ms })
}

fn marks_to(Marks { clock, time_ms }: Marks) -> Option<pb::Marks> {
    Some(pb::Marks { clock, time_ms })
}

fn upgrade(merge: Option<pb::Merge>, upgraded: Epoch) -> Result<Option<Upgrade>, Malformed> {
    let Some(merge) = merge else { return Ok((upgraded > 0).then_some(Upgrade::Ended(upgraded))) };
    let merge = Merge { participants: member_ids(&merge.participants)?, marks: marks(merge.marks)? };
    Ok(Some(Upgrade::Merging(merge.into())))
}

fn upgrade_report(report: pb::UpgradeReport) -> Result<UpgradeReport, Malformed> {
    Ok(UpgradeReport { marks: marks(report.marks)?, without: member_ids(&report.without)? })
}

fn upgrade_report_to(report: UpgradeReport) -> pb::UpgradeReport {
    pb::UpgradeReport { marks: marks_to(report.marks), without: member_ids_to(&report.without) }
}

/// A layout. This checks everything on which the rest of the program relies.
pub fn layout(layout: pb::Layout) -> Result<Layout, Malformed> {
    let count = layout.members.len();
    let current = rows(&layout.current.ok_or(Malformed::Missing("the table"))?, count)?;
    let phase = phase(layout.phase)?;
    let next = match layout.next {
        None if phase == Phase::Stable => None,
        changes => {
            let changes = changes.unwrap_or_default();
            let mut next = current.clone();
            if let Some(table) = &changes.rows {
                let changed = rows(table, count)?;
                if changed.len() != changes.segments.len() {
                    return Err(Malformed::Range("a table's changes"));
                }
                for (segment, row) in changes.segments.iter().zip(changed) {
                    *next.get_mut(*segment as usize).ok_or(Malformed::Range("a changed segment"))? = row;
                }
            }
            Some(Table::new(next))
        }
    };
    let layout = Layout {
        ring: ring_id(&layout.ring_id)?,
        former: layout.former_ring_ids.iter().map(|id| ring_id(id)).collect::<Result<_, _>>()?,
        name: layout.ring_name,
        kind: kind(layout.kind)?,
        epoch: layout.epoch,
        replicas: replicas(layout.replicas)?,
        segments: SegmentCount::new(layout.segments.into())
            .map_err(|_error| Malformed::Range("the number of segments"))?,
        members: layout.members.into_iter().map(member).collect::<Result<_, _>>()?,
        phase,
        current: Table::new(current),
        next,
        collected: layout.collected,
        keeps_data: !layout.keeps_no_data,
        users: Arc::new(users(layout.users.unwrap_or_default())?),
        stays: layout.stays.map(stays).transpose()?,
        upgrade: upgrade(layout.merge, layout.upgraded)?,
    };
    layout.validate()?;
    Ok(layout)
}

/// The protobuf form. The next table is sent as its difference from the current one.
pub fn layout_to(layout: &Layout) -> pb::Layout {
    let count = layout.members.len();
    let next = layout.next.as_ref().map(|next| {
        let pairs = layout.current.rows().zip(next.rows()).enumerate();
        let changed: Vec<(usize, &[Cell])> =
            pairs.filter(|(_, (a, b))| a != b).map(|(segment, (_, row))| (segment, row)).collect();
        pb::TableChanges {
            segments: changed.iter().map(|(segment, _)| *segment as u32).collect(),
            rows: (!changed.is_empty()).then(|| table_to(changed.iter().map(|(_, row)| *row), count)),
        }
    });
    pb::Layout {
        ring_id: id_bytes(layout.ring.0),
        former_ring_ids: layout.former.iter().map(|ring| id_bytes(ring.0)).collect(),
        ring_name: layout.name.clone(),
        kind: kind_to(layout.kind),
        epoch: layout.epoch,
        replicas: replicas_to(layout.replicas),
        segments: layout.segments.get() as u32,
        members: layout.members.iter().map(member_to).collect(),
        phase: phase_to(layout.phase),
        current: Some(table_to(layout.current.rows(), count)),
        next,
        collected: layout.collected,
        // There are none yet in most rings.
        users: (*layout.users != Users::default()).then(|| users_to(&layout.users)),
        keeps_no_data: !layout.keeps_data,
        stays: layout.stays.as_ref().map(stays_to),
        merge: layout.merge().map(|merge| pb::Merge {
            participants: member_ids_to(&merge.participants),
            marks: marks_to(merge.marks),
        }),
        upgraded: if let Some(Upgrade::Ended(epoch)) = layout.upgrade { epoch } else { 0 },
    }
}

/// A layout as bytes, for the node's saved state.
pub fn layout_bytes(layout: &Layout) -> Vec<u8> {
    layout_to(layout).encode_to_vec()
}

/// A layout from bytes.
pub fn layout_from_bytes(bytes: &[u8]) -> Result<Layout, Malformed> {
    layout(pb::Layout::decode(bytes).map_err(|_error| Malformed::Protobuf)?)
}

/// A ballot; if it is absent, the lowest one.
pub fn ballot(ballot: Option<pb::Ballot>) -> Result<Ballot, Malformed> {
    match ballot {
        Some(ballot) => Ok(Ballot { round: ballot.round, node: sixteen(&ballot.node, "a ballot's node")? }),
        None => Ok(Ballot::default()),
    }
}

/// The protobuf form.
pub fn ballot_to(ballot: Ballot) -> pb::Ballot {
    pb::Ballot { round: ballot.round, node: id_bytes(ballot.node) }
}

/// The last proposal that a voter accepted, if any.
pub fn accepted(accepted: Option<pb::AcceptedProposal>) -> Result<Option<(Ballot, Arc<Layout>)>, Malformed> {
    let Some(accepted) = accepted else { return Ok(None) };
    let proposed = accepted.layout.ok_or(Malformed::Missing("the accepted layout"))?;
    Ok(Some((ballot(accepted.ballot)?, Arc::new(layout(proposed)?))))
}

/// The protobuf form.
pub fn accepted_to(accepted: &Option<(Ballot, Arc<Layout>)>) -> Option<pb::AcceptedProposal> {
    accepted.as_ref().map(|(ballot, layout)| pb::AcceptedProposal {
        ballot: Some(ballot_to(*ballot)),
        layout: Some(layout_to(layout)),
    })
}

/// A vote about the epoch `target` as bytes, for the node's saved state.
pub fn vote_bytes(target: u64, vote: &Vote<Arc<Layout>>) -> Vec<u8> {
    // This reuses two messages of the protocol. The request of the first phase has the target and the promised ballot,
    // and its answer has the accepted proposal.
    let prepare = pb::PrepareRequest { target, ballot: Some(ballot_to(vote.promised)), ..Default::default() };
    let promise = pb::Promise { accepted: accepted_to(&vote.accepted), down: Vec::new() };
    let mut bytes = prepare.encode_length_delimited_to_vec();
    bytes.extend(promise.encode_length_delimited_to_vec());
    bytes
}

/// The reverse of [`vote_bytes`]: the target epoch and the vote.
pub fn vote_from_bytes(mut bytes: &[u8]) -> Result<(u64, Vote<Arc<Layout>>), Malformed> {
    let prepare =
        pb::PrepareRequest::decode_length_delimited(&mut bytes).map_err(|_error| Malformed::Protobuf)?;
    let promise = pb::Promise::decode_length_delimited(&mut bytes).map_err(|_error| Malformed::Protobuf)?;
    let vote = Vote { promised: ballot(prepare.ballot)?, accepted: accepted(promise.accepted)? };
    Ok((prepare.target, vote))
}

impl pb::NodeStatus {
    /// The state of the node's disk, if it has answered and has one.
    pub fn disk(&self) -> Option<&pb::Disk> {
        self.health.as_ref()?.disk.as_ref()
    }

    /// Why the node serves no keys, if it has said that it waits for an upgrade.
    pub fn upgrade_advice(&self) -> Option<&str> {
        Some(self.health.as_ref()?.upgrade_advice.as_str()).filter(|advice| !advice.is_empty())
    }
}

/// A report to the claimant.
pub fn report(report: pb::Report) -> Result<Report, Malformed> {
    let pb::Report {
        installed,
        synced,
        failed,
        progress,
        leaving,
        removals,
        full,
        keeps_no_data,
        newest_protocol,
        upgrade,
    } = report;
    let upgrade = upgrade.map(upgrade_report).transpose()?;
    let progress = if keeps_no_data { KEEPS_NO_DATA } else { progress.min(KEEPS_NO_DATA - 1) };
    if removals.len() > MAX_REMOVALS {
        return Err(Malformed::Range("the number of removals"));
    }
    let removals = removals.iter().map(|id| node_id(id)).collect::<Result<_, _>>()?;
    Ok(Report { installed, synced, failed, progress, leaving, removals, full, newest_protocol, upgrade })
}

/// The protobuf form.
pub fn report_to(report: Report) -> pb::Report {
    let keeps_no_data = !report.keeps_data();
    let Report { installed, synced, failed, progress, leaving, removals, full, newest_protocol, upgrade } =
        report;
    let progress = if keeps_no_data { 0 } else { progress };
    let removals = removals.into_iter().map(|id| id_bytes(id.0)).collect();
    pb::Report {
        installed,
        synced,
        failed,
        progress,
        leaving,
        removals,
        full,
        keeps_no_data,
        newest_protocol,
        upgrade: upgrade.map(upgrade_report_to),
    }
}

/// How a node uses TLS; `None` if it has not said.
pub fn tls_mode(mode: pb::TlsMode) -> Option<TlsMode> {
    match mode {
        pb::TlsMode::Unspecified => None,
        pb::TlsMode::Off => Some(TlsMode::Off),
        pb::TlsMode::Accept => Some(TlsMode::Accept),
        pb::TlsMode::Prefer => Some(TlsMode::Prefer),
        pb::TlsMode::Require => Some(TlsMode::Require),
    }
}

/// The protobuf form.
pub fn tls_mode_to(mode: TlsMode) -> i32 {
    i32::from(match mode {
        TlsMode::Off => pb::TlsMode::Off,
        TlsMode::Accept => pb::TlsMode::Accept,
        TlsMode::Prefer => pb::TlsMode::Prefer,
        TlsMode::Require => pb::TlsMode::Require,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use thrifty_core::ring::node::{NodeId, RingId};
    use thrifty_core::ring::users::{Level, Right, User};
    use thrifty_core::testing::{member as some_member, ring_of};

    fn every_phase() -> Vec<Layout> {
        let ring = Layout { stays: None, ..ring_of(5, 3, 64) };
        let merge =
            Merge { participants: ring.ids().skip(1).collect(), marks: Marks { clock: 7, time_ms: 8 } };
        let merging = ring.merging(merge.into());
        let upgraded = phases_after(merging.upgraded());
        [phases_after(ring.clone().beginning_logs()), phases_after(ring), upgraded, vec![merging]].concat()
    }

    fn phases_after(ring: Layout) -> Vec<Layout> {
        let dual = ring.dual(&[some_member(9)], &BTreeSet::from([NodeId(2)])).unwrap();
        let forced = ring.forced(RingId(7), &BTreeSet::from([NodeId(1), NodeId(2)])).unwrap();
        let rights = [Right { level: Level::Write, prefix: "jobs/".into() }].into();
        let all =
            [("a".into(), User { rights, tokens: vec![[7; 32]] }), ("b".into(), User::default())].into();
        let users = Layout { users: Arc::new(Users { revision: 3, all }), ..ring.clone() };
        let no_data = Layout { keeps_data: false, ..dual.clone() };
        vec![dual.read_new(), dual.aborted(), dual.read_new().settled(), dual, ring, forced, users, no_data]
    }

    #[test]
    fn a_layout_is_unchanged_after_encoding_and_decoding_in_every_phase() {
        for before in every_phase() {
            assert_eq!(layout_from_bytes(&layout_bytes(&before)), Ok(before));
        }
    }

    #[test]
    fn a_vote_is_unchanged_after_encoding_and_decoding() {
        let proposed = Arc::new(ring_of(3, 3, 8));
        let vote = Vote {
            promised: Ballot::new(4, NodeId(1)),
            accepted: Some((Ballot::new(3, NodeId(2)), proposed)),
        };
        assert_eq!(vote_from_bytes(&vote_bytes(9, &vote)), Ok((9, vote)));
        assert_eq!(vote_from_bytes(&vote_bytes(1, &Vote::default())), Ok((1, Vote::default())));
    }

    #[test]
    fn a_report_about_an_upgrade_is_unchanged_unless_its_clock_leaves_no_stamps() {
        let with_clock = |clock| {
            let upgrade = UpgradeReport { marks: Marks { clock, time_ms: 8 }, without: [NodeId(3)].into() };
            Report { upgrade: Some(upgrade), ..Report::default() }
        };
        assert_eq!(report(report_to(with_clock(7))), Ok(with_clock(7)));
        assert!(report(report_to(with_clock(u64::MAX))).is_err());
    }

    #[test]
    fn damaged_bytes_are_refused_and_never_panic() {
        let good = layout_bytes(&every_phase()[0]);
        for cut in 0..good.len() {
            let _ = layout_from_bytes(&good[..cut]);
            let mut flipped = good.clone();
            flipped[cut] ^= 0x55;
            if let Ok(layout) = layout_from_bytes(&flipped) {
                layout.validate().unwrap();
            }
            let _ = vote_from_bytes(&flipped);
        }
        assert!(layout_from_bytes(b"").is_err());
    }

    #[test]
    fn a_big_layout_fits_in_a_mebibyte() {
        let members: Vec<Member> = (1..=3000).map(some_member).collect();
        let segments = SegmentCount::new(65536).unwrap();
        let first = Layout::first(
            RingId(1),
            "r".into(),
            Kind::Store,
            Replicas::Count(3),
            segments,
            members[0].clone(),
        );
        let rows = (0..65536u32).map(|s| {
            (0..3).map(|i| Cell { member: ((s * 7 + i * 997) % 3000) as u16, acquired: 10_000 }).collect()
        });
        let layout = Layout { members, current: Table::new(rows.collect()), epoch: 10_000, ..first };
        layout.validate().unwrap();
        assert!(layout_bytes(&layout).len() <= 1 << 20, "{}", layout_bytes(&layout).len());
    }
}
