//! The names of a list's entries. Each is a *position*: a number of 16 bytes, big-endian, without its last zero bytes.
//!
//! The elements at the ends are one [`STEP`] apart. That leaves room for 72 insertions at one place, before their
//! neighbours have to move.

use bytes::Bytes;

/// The distance of an element that is pushed from the one before.
pub const STEP: u128 = 1 << 72;

/// The position of a new list's first element. It can grow equally at both ends.
pub const FIRST: u128 = 1 << 127;

/// The name of the element with this index in a new list.
pub fn name(index: u64) -> Bytes {
    name_at(FIRST.saturating_add(u128::from(index).saturating_mul(STEP)))
}

/// The name for a position, which is not 0.
pub fn name_at(position: u128) -> Bytes {
    Bytes::copy_from_slice(
        &position.to_be_bytes()[..size_of::<u128>() - position.trailing_zeros() as usize / 8],
    )
}

/// The position that a name stands for; `None` if it is none.
pub fn position(name: &[u8]) -> Option<u128> {
    let mut bytes = [0; size_of::<u128>()];
    bytes.get_mut(..name.len())?.copy_from_slice(name);
    (*name.last()? != 0).then(|| u128::from_be_bytes(bytes))
}
