//! Texts by which programs recognise an error. Nodes and clients of the last release compare them, so they must not
//! change. A new error gets a [`Reason`](crate::store::Reason) instead.

/// A node is overloaded. Clients tell this from a full disk, which has the same code.
pub const OVERLOADED: &str = "this node is overloaded; nothing was done";

/// An increment has found something else than a number. That is a result, which ends a repeat.
pub const NOT_A_NUMBER: &str =
    "the value is not a whole number from -2^63 to 2^63-1, so it can't be incremented; nothing was done";

/// How the text for a lost value begins.
pub const LOST_VALUE: &str = "lost the value of";

/// A part of the text for an unknown outcome. The clients for Python and Node add it where it is missing.
pub const MAYBE: &str = "the write may or may not have happened";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_texts_are_those_of_the_last_release() {
        let all = [OVERLOADED, NOT_A_NUMBER, LOST_VALUE, MAYBE];
        assert_eq!(crc32fast::hash(all.join("\n").as_bytes()), 0xdddb_05e1);
    }
}
