//! Markers: how far a watch has come, in a form that any node can continue from.

use super::hint::{LogPosition, Scope};
use crate::ring::node::NodeId;
use crate::ring::token::{Epoch, Token};
use bytes::{Buf, BufMut};

/// What a watch has reported. The default says nothing, so a watch begins with the current values.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Marker {
    /// The low bits of the ring's id.
    pub(super) ring: u32,
    /// A position covers only the segments that its owner had at this epoch.
    pub(super) epoch: Epoch,
    /// None of the client's values expires earlier, in milliseconds since 1970.
    pub(super) first_expiry_ms: u64,
    /// For some owners: each record that it had at this position was reported, or a newer one. The low bits of its id
    /// are enough, because no other node knows the position.
    pub(super) positions: Vec<(u32, LogPosition)>,
}

impl Marker {
    pub(super) fn position_of(&self, owner: NodeId) -> Option<LogPosition> {
        self.positions.iter().find(|(id, _)| *id == owner.0 as u32).map(|(_, position)| *position)
    }

    /// Its form for clients.
    pub fn encode(&self, scope: &Scope) -> Vec<u8> {
        let mut bytes = vec![FORMAT];
        bytes.put_u32(self.ring);
        bytes.put_u64(self.epoch);
        bytes.put_u64(self.first_expiry_ms);
        for (id, position) in &self.positions {
            bytes.put_u32(*id);
            bytes.put_u64(position.log);
            bytes.put_u64(position.changes);
        }
        bytes.extend(checksum(&bytes, scope));
        bytes
    }

    /// Reverses [`Marker::encode`]. `None` if the marker is damaged, or belongs to other keys.
    pub fn decode(bytes: &[u8], scope: &Scope) -> Option<Self> {
        let (mut rest, _) = bytes.split_last_chunk().filter(|(rest, sum)| **sum == checksum(rest, scope))?;
        if rest.try_get_u8().ok()? != FORMAT {
            return Some(Marker::default());
        }
        let (ring, epoch) = (rest.try_get_u32().ok()?, rest.try_get_u64().ok()?);
        let (first_expiry_ms, mut positions) = (rest.try_get_u64().ok()?, Vec::new());
        while !rest.is_empty() {
            let (id, log) = (rest.try_get_u32().ok()?, rest.try_get_u64().ok()?);
            positions.push((id, LogPosition { log, changes: rest.try_get_u64().ok()? }));
        }
        Some(Marker { ring, epoch, first_expiry_ms, positions })
    }
}

/// The first byte. A marker of another format counts as too old.
const FORMAT: u8 = 1;

fn checksum(bytes: &[u8], scope: &Scope) -> [u8; 4] {
    let is_key = u8::from(matches!(scope, Scope::Key(_)));
    (Token::of(&[bytes, &[is_key], scope.bytes()].concat()).0 as u32).to_be_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_marker_is_only_read_whole_and_for_its_own_keys() {
        let positions = vec![(4, LogPosition { log: 5, changes: 6 })];
        let (marker, scope) =
            (Marker { ring: 1, epoch: 2, first_expiry_ms: 3, positions }, Scope::Key("a".into()));
        let bytes = marker.encode(&scope);
        assert_eq!(Marker::decode(&bytes, &scope), Some(marker));
        assert_eq!(Marker::decode(&bytes, &Scope::Prefix("a".into())), None);
        assert_eq!(Marker::decode(&bytes, &Scope::Key("b".into())), None);
        assert!((0..bytes.len()).all(|cut| Marker::decode(&bytes[..cut], &scope).is_none()));
    }
}
