//! Sets of segments, as bitmaps.

use super::token::Segment;

/// A set of segments. Segment `n` is the bit of value `1 << (n % 8)` in byte `n / 8`.
#[derive(Clone, Debug, Default)]
pub struct SegmentSet(Vec<u8>);

impl SegmentSet {
    /// The set with this bitmap. It ignores bytes beyond the highest possible segment.
    pub fn from_bytes(bytes: &[u8]) -> Self {
        SegmentSet(bytes[..bytes.len().min((1 << u16::BITS) / 8)].to_vec())
    }

    /// The bitmap.
    pub fn into_bytes(self) -> Vec<u8> {
        self.0
    }

    /// Whether it has a segment.
    #[inline]
    pub fn contains(&self, segment: Segment) -> bool {
        self.0.get(segment.index() / 8).is_some_and(|byte| byte & bit(segment) != 0)
    }

    /// The number of its segments.
    pub fn count(&self) -> usize {
        self.0.iter().map(|byte| byte.count_ones() as usize).sum()
    }

    pub(crate) fn remove(&mut self, segment: Segment) {
        if let Some(byte) = self.0.get_mut(segment.index() / 8) {
            *byte &= !bit(segment);
        }
    }
}

fn bit(segment: Segment) -> u8 {
    1 << (segment.0 % 8)
}

impl FromIterator<Segment> for SegmentSet {
    fn from_iter<I: IntoIterator<Item = Segment>>(segments: I) -> Self {
        let mut bytes = Vec::new();
        for segment in segments {
            let at = segment.index() / 8;
            if at >= bytes.len() {
                bytes.resize(at + 1, 0);
            }
            bytes[at] |= bit(segment);
        }
        SegmentSet(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_bit_comes_first_and_missing_bytes_have_no_segments() {
        let bytes = SegmentSet::from_iter([9, 0, 7].map(Segment)).into_bytes();
        assert_eq!(bytes, [0x81, 0x02]);
        let set = SegmentSet::from_bytes(&bytes);
        assert_eq!([0, 1, 9, u16::MAX].map(|it| set.contains(Segment(it))), [true, false, true, false]);
    }
}
