//! The number by which a transaction through a [shard](crate::group) takes effect at most once.
//!
//! Each shard has a key with the *receipt* of its last transaction: the number, and the version of each write. A
//! transaction commits only if the stored number is lower than its own, and stores its receipt with its writes.

use crate::mutants::{Mutant, planted};
use crate::record::Version;
use bytes::Bytes;
use std::cmp::Ordering;

/// All attempts of a transaction have the same number, and later transactions of its shard have higher ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Number {
    /// The fencing token of the shard's holder.
    pub fence: u64,
    /// Counts the transactions under that token.
    pub sequence: u64,
}

/// What the receipt of a shard says about a transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// It has not taken effect, and may do so now.
    New,
    /// It has taken effect, and its writes have got these versions.
    Done(Vec<Version>),
    /// A later transaction has taken effect, so this one must not.
    Superseded,
}

impl Number {
    /// Compares this number with the shard's receipt, if there is one.
    pub fn judge(self, receipt: Option<&[u8]>) -> Verdict {
        let words = receipt.unwrap_or_default().as_chunks::<8>().0.as_chunks::<2>().0;
        let mut pairs = words.iter().map(|pair| pair.map(u64::from_be_bytes));
        let Some([fence, sequence]) = pairs.next() else { return Verdict::New };
        match self.cmp(&Number { fence, sequence }) {
            Ordering::Equal if !planted(Mutant::EqualNumberCommits) => {
                Verdict::Done(pairs.map(|[hlc, node]| Version { hlc, node }).collect())
            }
            Ordering::Less if !planted(Mutant::LowerNumberCommits) => Verdict::Superseded,
            _ => Verdict::New,
        }
    }

    /// The receipt of this transaction. It consists of big-endian numbers of 64 bits: the fence and the sequence, and
    /// then the stamp and the node of each version.
    pub fn receipt(self, versions: impl IntoIterator<Item = Version>) -> Bytes {
        let versions = versions.into_iter().flat_map(|version| [version.hlc, version.node]);
        [self.fence, self.sequence].into_iter().chain(versions).flat_map(u64::to_be_bytes).collect()
    }
}
