//! The steps of a change: each function returns the layout that follows this one.

use super::{Cell, Layout, MAX_MEMBERS, Member, Phase, Replicas, Standing, Stays, Table};
use crate::ring::node::NodeId;
use crate::ring::placement::{self, GONE, Seat};
use crate::ring::token::{Epoch, Segment};
use std::collections::{BTreeMap, BTreeSet};

impl Layout {
    /// The Dual that adds the nodes in `joins` and removes those in `leaves`. Without either, it rebalances the table.
    /// A node in `joins` that is a member already gets the zone, weight and protocols that are given there.
    ///
    /// `None` if nothing would change or no member would remain.
    pub fn dual(&self, joins: &[Member], leaves: &BTreeSet<NodeId>) -> Option<Layout> {
        self.dual_around(joins, leaves, &BTreeSet::new())
    }

    /// The same while the members in `frozen` can't gather segments: they keep what they own and gain nothing.
    ///
    /// Without joins and leaves, it only adds owners to segments that have too few. Rebalancing and the removal of
    /// surplus owners wait until no member is frozen.
    pub fn dual_around(
        &self,
        joins: &[Member],
        leaves: &BTreeSet<NodeId>,
        frozen: &BTreeSet<NodeId>,
    ) -> Option<Layout> {
        assert_eq!(self.phase, Phase::Stable, "a change begins in a Stable layout");
        let members = self.members_after(joins, leaves);
        let remain = members.iter().any(|m| m.standing != Standing::Leaving);
        if !remain || members.len() > MAX_MEMBERS {
            return None;
        }
        let (current, epoch) = (self.reindexed(&self.current, &members), self.epoch + 1);
        let next = Next::place(&members, &current, self.replicas, frozen, epoch);
        let members_change = !joins.is_empty() || members.iter().any(|m| m.standing != Standing::Staying);
        if !(members_change || next.fills || next.balances) {
            return None;
        }
        Some(Layout {
            epoch,
            phase: Phase::Dual,
            next: Some(Table::new(next.rows)),
            current: Table::new(current),
            members,
            name: self.name.clone(),
            former: self.former.clone(),
            users: self.users.clone(),
            stays: self.stays.as_ref().map(|stays| stays.in_dual(epoch)),
            upgrade: self.upgrade.clone(),
            ..*self
        })
    }

    /// The members of this layout and the new ones, sorted by id.
    fn members_after(&self, joins: &[Member], leaves: &BTreeSet<NodeId>) -> Vec<Member> {
        let mut members: BTreeMap<NodeId, Member> = BTreeMap::new();
        for member in joins {
            members.insert(member.id, Member { standing: Standing::Joining, ..member.clone() });
        }
        for member in &self.members {
            let standing = if leaves.contains(&member.id) { Standing::Leaving } else { Standing::Staying };
            let (zone, weight, protocols) =
                joins.iter().find(|join| join.id == member.id).unwrap_or(member).seat();
            let zone = zone.to_owned();
            members.insert(member.id, Member { standing, zone, weight, protocols, ..member.clone() });
        }
        members.into_values().collect()
    }

    /// The rows of a table of this layout, with the indexes that the owners have among `members`.
    fn reindexed(&self, table: &Table, members: &[Member]) -> Vec<Vec<Cell>> {
        let index = |id: NodeId| members.binary_search_by_key(&id, |member| member.id).ok();
        let indexes: Vec<Option<usize>> = self.ids().map(index).collect();
        let cell = |cell: &Cell| {
            let Some(index) = indexes[usize::from(cell.member)] else {
                panic!("an owner is missing among the members")
            };
            Cell { member: index as u16, ..*cell }
        };
        table.rows().map(|row| row.iter().map(cell).collect()).collect()
    }

    /// This Dual with fewer owners: each segment whose change can't finish (see [`Layout::can_end`]) loses the owners
    /// in `dropped`. The change can then finish without them.
    pub fn without_owners(
        &self,
        dropped: &BTreeSet<NodeId>,
        down: &BTreeSet<NodeId>,
        frozen: &BTreeSet<NodeId>,
    ) -> Layout {
        let row = |segment: Segment| {
            let stuck = !self.can_end_for(segment, down, frozen);
            let stays =
                |cell: &&Cell| !(stuck && dropped.contains(&self.members[usize::from(cell.member)].id));
            self.next.iter().flat_map(|next| next.row(segment)).filter(stays).copied().collect()
        };
        Layout { next: Some(Table::new(self.segments.all().map(row).collect())), ..self.clone() }
    }

    /// The ReadNew that follows this Dual.
    pub fn read_new(&self) -> Layout {
        assert_eq!(self.phase, Phase::Dual, "a ReadNew follows a Dual");
        let epoch = self.epoch + 1;
        let stays = self.stays.as_ref().map(|stays| stays.in_read_new(epoch));
        Layout { epoch, phase: Phase::ReadNew, stays, ..self.clone() }
    }

    /// The Stable layout with the next table, which completes this transition.
    pub fn settled(&self) -> Layout {
        let stays = self.stays.as_ref().map(|stays| stays.settled(self));
        self.ended(self.next.as_ref().unwrap_or(&self.current), stays, Standing::Leaving)
    }

    /// The Stable layout with the current table, which aborts this transition.
    pub fn aborted(&self) -> Layout {
        self.ended(&self.current, self.stays.as_ref().map(Stays::aborted), Standing::Joining)
    }

    fn ended(&self, table: &Table, stays: Option<Stays>, gone: Standing) -> Layout {
        let stay = self.members.iter().filter(|member| member.standing != gone);
        let members: Vec<Member> =
            stay.map(|member| Member { standing: Standing::Staying, ..member.clone() }).collect();
        Layout {
            epoch: self.epoch + 1,
            phase: Phase::Stable,
            current: Table::new(self.reindexed(table, &members)),
            next: None,
            members,
            name: self.name.clone(),
            former: self.former.clone(),
            users: self.users.clone(),
            stays,
            upgrade: self.upgrade.clone(),
            ..*self
        }
    }
}

fn seat(member: &Member) -> Seat {
    Seat { zone: member.zone.to_lowercase(), weight: member.weight }
}

/// Whether placement heeds the zones. While a running ring gets them node by node, they count only when every member
/// has one. Otherwise the first one would get a copy of every key, and each further one would move copies again.
///
/// A ring whose copies are spread stays so, also if some members have no zone. Those then count as one zone.
fn zones_count(members: &[Member], current: &[Vec<Cell>]) -> bool {
    let all_have_one = |except| members.iter().all(|it| it.standing == except || !it.zone.is_empty());
    let is_spread = || {
        let present: Vec<usize> =
            (0..members.len()).filter(|&i| members[i].standing != Standing::Joining).collect();
        let seat_of = |cell: &Cell| present.partition_point(|&i| i < usize::from(cell.member)) as u16;
        let table: Vec<Vec<u16>> = current.iter().map(|row| row.iter().map(seat_of).collect()).collect();
        placement::is_spread(&table, &Vec::from_iter(present.iter().map(|&i| seat(&members[i]))))
    };
    members.iter().any(|member| !member.zone.is_empty())
        && (all_have_one(Standing::Leaving) || all_have_one(Standing::Joining) || is_spread())
}

/// The next table of a Dual.
struct Next {
    rows: Vec<Vec<Cell>>,
    /// Whether it adds owners to segments that have too few.
    fills: bool,
    /// Whether it moves segments to balance the shares, or takes surplus owners away. It never does while a member is
    /// frozen.
    balances: bool,
}

impl Next {
    /// Computes the table from the current one. Members that leave get no seat in it.
    fn place(
        members: &[Member],
        current: &[Vec<Cell>],
        replicas: Replicas,
        frozen: &BTreeSet<NodeId>,
        epoch: Epoch,
    ) -> Next {
        let seated: Vec<usize> =
            (0..members.len()).filter(|&i| members[i].standing != Standing::Leaving).collect();
        let seat_of =
            |cell: &Cell| seated.binary_search(&usize::from(cell.member)).map_or(GONE, |seat| seat as u16);
        let mut seats: Vec<Seat> = seated.iter().map(|&i| seat(&members[i])).collect();
        if !zones_count(members, current) {
            seats.iter_mut().for_each(|seat| seat.zone.clear());
        }
        let frozen: Vec<bool> = seated.iter().map(|&i| frozen.contains(&members[i].id)).collect();
        let old: Vec<Vec<u16>> = current.iter().map(|row| row.iter().map(seat_of).collect()).collect();
        let staying = |owners: &[u16]| owners.iter().filter(|seat| **seat != GONE).count();
        let (is_frozen, full) = (frozen.contains(&true), replicas.of(seats.len()));
        let widest = old.iter().map(|owners| owners.len()).max().unwrap_or(0);
        let count = match replicas {
            Replicas::All => None,
            Replicas::Count(count) if is_frozen => Some(count.max(widest as u16)),
            Replicas::Count(count) => Some(count),
        };
        let placed = placement::place_around(&old, &seats, count, &frozen);
        let rows = placed.iter().zip(current).map(|(owners, before)| {
            let cell = |&seat: &u16| {
                let member = seated[usize::from(seat)] as u16;
                let kept = before.iter().find(|cell| cell.member == member);
                kept.copied().unwrap_or(Cell { member, acquired: epoch })
            };
            owners.iter().map(cell).collect()
        });
        Next {
            rows: rows.collect(),
            fills: placed.iter().zip(&old).any(|(owners, before)| full.min(owners.len()) > staying(before)),
            balances: !is_frozen && (widest > full || placement::moved(&old, &placed) > 0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ring::census::Census;
    use crate::testing::{in_zones, member, ring_of};

    fn with_zone(ring: &Layout, id: u128, zone: &str) -> Layout {
        ring.dual(&[Member { zone: zone.into(), ..member(id) }], &BTreeSet::new())
            .unwrap()
            .read_new()
            .settled()
    }

    fn owners(ring: &Layout) -> Vec<BTreeSet<NodeId>> {
        ring.segments.all().map(|segment| ring.current_owners(segment).collect()).collect()
    }

    #[test]
    fn zones_that_are_given_node_by_node_move_copies_only_once() {
        for zones in ["a a b b c c", "a b c a b c a b", "a a a a b b b b", "a b c a"] {
            let zones: Vec<_> = zones.split(' ').collect();
            let mut ring = ring_of(zones.len() as u128, 3, 64);
            let before = owners(&ring);
            for (id, zone) in (1..).zip(&zones) {
                assert_eq!(owners(&ring), before, "{zones:?}, before {id}");
                ring = with_zone(&ring, id, zone);
            }
            assert_eq!(owners(&ring), owners(&in_zones(&zones)));
            assert_ne!(owners(&ring), before);
        }
    }

    #[test]
    fn the_first_node_with_a_zone_joins_with_its_share() {
        let ring = with_zone(&ring_of(7, 3, 64), 8, "a");
        assert_eq!(ring.shares(), [24; 8]);
        assert!(ring.dual(&[], &BTreeSet::new()).is_none());
        assert_eq!(with_zone(&in_zones(&["a", "", ""]), 4, "").shares(), in_zones(&[""; 4]).shares());
    }

    #[test]
    fn copies_stay_spread_when_nodes_without_a_zone_join() {
        let mut ring = in_zones(&["a", "a", "b", "b", "c", "c"]);
        for (id, zone) in [(7, ""), (8, ""), (9, "a")] {
            ring = with_zone(&ring, id, zone);
            assert_eq!(Census::default().may_lose_zone(&ring), Some(true), "{id}");
        }
    }
}
