//! Checks of layouts that come from other nodes or from disk.

use super::{
    BadLayout, Layout, MAX_EPOCH, MAX_FORMER, MAX_MEMBERS, MAX_NAME_BYTES, Phase, Replicas, Standing, Table,
};

impl Layout {
    /// Checks everything that the rest of the program takes for granted.
    pub fn validate(&self) -> Result<(), BadLayout> {
        let check = |holds: bool, what| if holds { Ok(()) } else { Err(BadLayout(what)) };
        check((1..=MAX_EPOCH).contains(&self.epoch), "its epoch is out of range")?;
        check(
            !self.name.is_empty() && self.name.len() <= MAX_NAME_BYTES,
            "the ring's name is empty or too long",
        )?;
        check(self.collected <= self.epoch, "it collects in the future")?;
        check(!self.members.is_empty() && self.members.len() <= MAX_MEMBERS, "no members, or too many")?;
        check(self.members.is_sorted_by(|a, b| a.id < b.id), "members out of order")?;
        check(self.members.iter().all(|m| m.zone.len() <= MAX_NAME_BYTES), "a zone name is too long")?;
        check(
            self.next.is_some() == (self.phase != Phase::Stable),
            "the number of tables does not fit its phase",
        )?;
        check(self.replicas != Replicas::Count(0), "no replicas")?;
        check(self.users.is_valid(), "its users are beyond the limits")?;
        let own_successor = self.former.contains(&self.ring);
        check(
            self.former.len() <= MAX_FORMER && !own_successor,
            "too many former ids, or its own among them",
        )?;
        let staying = self.members.iter().all(|m| m.standing == Standing::Staying);
        check(self.phase != Phase::Stable || staying, "members join or leave in a stable layout")?;
        if let Some(stays) = &self.stays {
            stays.validate(self)?;
        }
        if let Some(upgrade) = &self.upgrade {
            upgrade.validate(self)?;
        }
        self.validate_table(&self.current, Standing::Joining)?;
        self.next.as_ref().map_or(Ok(()), |next| self.validate_table(next, Standing::Leaving))
    }

    fn validate_table(&self, table: &Table, excluded: Standing) -> Result<(), BadLayout> {
        if table.rows().len() != self.segments.get() {
            return Err(BadLayout("the table's length is not the number of segments"));
        }
        for row in table.rows() {
            if row.is_empty() {
                return Err(BadLayout("a segment without owners"));
            }
            for (i, cell) in row.iter().enumerate() {
                let member = self.members.get(usize::from(cell.member));
                let fits = member.is_some_and(|m| m.standing != excluded);
                if !fits || cell.acquired > self.epoch || row[..i].iter().any(|c| c.member == cell.member) {
                    return Err(BadLayout(
                        "an owner is not in the table, occurs twice, or has a future epoch",
                    ));
                }
            }
        }
        Ok(())
    }
}
