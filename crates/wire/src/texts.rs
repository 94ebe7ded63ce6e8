//! Texts by which programs recognise an error. Released nodes and clients compare them, so they never change. A new
//! error gets a [`Reason`] instead.

use super::store::{Failure, Reason};

/// A node is overloaded. Other nodes tell this from a full disk, which has the same code.
pub const OVERLOADED: &str = "this node is overloaded; nothing was done";

/// An increment has found a structure. The front end for Redis has a reply of its own for this.
pub const IS_STRUCTURE: &str =
    "the value is a hash, a set or a sorted set, so it can't be incremented; nothing was done";

/// An increment would overflow. The front end for Redis has a reply of its own for this.
pub const SUM_OUT_OF_RANGE: &str = "the sum would be above 2^63-1 or below -2^63; nothing was done";

/// An increment has found something else than a number. That is a result, which ends a repeat.
pub const NOT_A_NUMBER: &str =
    "the value is not a whole number from -2^63 to 2^63-1, so it can't be incremented; nothing was done";

/// How the text for a lost value begins.
pub const LOST_VALUE: &str = "lost the value of";

/// How the text begins if a node has ignored the order of a scan.
pub const NOT_ORDERED: &str = "a node of an earlier version can't list keys in order";

/// How the text begins for a kind of request that the node doesn't know. For a transaction, the clients for Python and
/// Node then say that the node is too old.
pub const EMPTY: &str = "the request is empty";

/// A part of the text for an unknown outcome. The clients for Python and Node add it where it is missing.
pub const MAYBE: &str = "the write may or may not have happened";

/// The reason of a failure. A node before version 0.4.0 sends only the text.
pub fn reason(failure: &Failure) -> Reason {
    match (failure.reason(), &failure.message[..]) {
        (Reason::Unspecified, OVERLOADED) => Reason::Overloaded,
        (Reason::Unspecified, IS_STRUCTURE) => Reason::IsStructure,
        (Reason::Unspecified, SUM_OUT_OF_RANGE) => Reason::SumOutOfRange,
        (reason, _) => reason,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_texts_are_those_of_released_versions() {
        let all = [OVERLOADED, IS_STRUCTURE, SUM_OUT_OF_RANGE, LOST_VALUE, NOT_ORDERED, EMPTY, MAYBE];
        assert_eq!(crc32fast::hash(all.join("\n").as_bytes()), 0x178e_0762);
    }
}
