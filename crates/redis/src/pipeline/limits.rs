//! Decides how many requests of a connection run at once.
//!
//! The size of a value is known only after it has arrived. So a request reserves memory for values like the last ones.
//! A connection that lacks this memory then waits for its own replies to leave, instead of refusing the next values.

use super::credits::OWN_CREDITS;

/// The most requests in flight. Beside other busy connections, there are credits for fewer.
pub const REQUESTS_AT_ONCE: usize = 512;

/// The most values that are asked for at the same time.
pub(super) const VALUES_AT_ONCE: usize = 128;

/// The number of values that a pipeline asks for first. They fit into the memory of a connection, and show how large
/// the next ones are.
pub(super) const FIRST_VALUES: usize = 24;

/// What the requests in flight have together.
#[derive(Default)]
pub(super) struct Limits {
    pub(super) running: usize,
    /// The credits that the connection has besides its own.
    pub(super) borrowed: usize,
    /// The values that the requests may return.
    values: usize,
    pub(super) reserved: usize,
    /// The size that the next values are expected to have; `None` until the first ones of a pipeline have arrived.
    expected: Option<usize>,
}

impl Limits {
    /// Counts a request that may return so many values, and that makes so many bytes itself. Returns the memory that it
    /// has reserved; `None` if it has to wait. `frees_memory` says whether the connection will have more soon.
    /// Earlier requests that wait may return `earlier_values`.
    #[inline]
    pub(super) fn admit(
        &mut self,
        (values, made): (usize, usize),
        earlier_values: usize,
        frees_memory: bool,
        reserve: impl FnOnce(usize) -> bool,
    ) -> Option<usize> {
        let most = if self.expected.is_some() { VALUES_AT_ONCE } else { FIRST_VALUES };
        let has_credit = self.running < OWN_CREDITS + self.borrowed;
        if !has_credit || (values > 0 && self.values > 0 && self.values + values > most) {
            return None;
        }
        let size = self.expected.unwrap_or(0);
        // Earlier requests may wait, or have begun before this size was known. Their values need memory first.
        let owed = (self.values * size).saturating_sub(self.reserved) + earlier_values * size;
        let reserved = match made + values * size {
            needed if needed == 0 || reserve(owed + needed) => needed,
            _ if frees_memory || self.reserved > 0 => return None,
            // Each value then needs memory when it arrives. What the commands make counts beyond the limit.
            _ => made,
        };
        self.running += 1;
        self.values += values;
        self.reserved += reserved;
        Some(reserved)
    }

    /// Stops counting a request that has ended.
    #[inline]
    pub(super) fn release(&mut self, values: usize, reserved: usize) {
        self.running -= 1;
        self.values -= values;
        self.reserved -= reserved;
    }

    /// Notes the size of a reply. A large one counts for a while, because others like it may follow.
    #[inline]
    pub(super) fn observe(&mut self, bytes: usize) {
        self.expected = Some(self.expected.map_or(0, |before| before - before / 64).max(bytes));
    }

    pub(super) fn forget_sizes(&mut self) {
        self.expected = None;
    }
}
