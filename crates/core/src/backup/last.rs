//! When the last complete backup began, as a node remembers it for `doctor` and the alerts.
//!
//! A time from clocks that were ahead would hide later backups, and silence the alert. But a node can't tell such a
//! time from a right one while its own clocks are behind. So it keeps the time that was noted, and shows at most a
//! *bound*: a moment by which the backup had certainly begun. That bound moves with each jump of the ring's time.
//!
//! No backup ever looks newer than it was noted. A machine that was suspended also sees its clock jump ahead.

use crate::ring::node::Moment;

/// The ring's time has jumped if it has moved this far from the steady clock, in milliseconds.
const JUMP_MS: u64 = 2_000;

/// See the module's documentation. All times are in milliseconds since 1970.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LastBackup {
    noted_ms: u64,
    bound_ms: u64,
    /// How far the ring's time was ahead of the steady clock. `None` until the node knows that after its start.
    ahead_ms: Option<i64>,
    /// Whether the ring's time is past the noted one. A restart then takes that time as right.
    is_past: bool,
}

impl LastBackup {
    /// What a node has [saved](LastBackup::saved) before its start.
    pub fn resume([shown_ms, noted_ms]: [u64; 2]) -> Self {
        LastBackup { noted_ms, bound_ms: shown_ms, ahead_ms: None, is_past: false }
    }

    /// What the node has to save whenever it changes.
    pub fn saved(&self) -> [u64; 2] {
        [self.at_ms(), if self.is_past { self.at_ms() } else { self.noted_ms }]
    }

    /// The time to show.
    pub fn at_ms(&self) -> u64 {
        self.noted_ms.min(self.bound_ms)
    }

    /// Takes in that the ring's time is `time_ms` now.
    pub fn review(&mut self, time_ms: u64, now: Moment) {
        let ahead_ms = time_ms.wrapping_sub(now.as_millis() as u64).cast_signed();
        match self.ahead_ms.map(|before_ms| ahead_ms.saturating_sub(before_ms)) {
            Some(jump_ms) if jump_ms.unsigned_abs() < JUMP_MS => {}
            Some(jump_ms) => {
                (self.bound_ms, self.ahead_ms) =
                    (self.bound_ms.saturating_add_signed(jump_ms), Some(ahead_ms));
            }
            None if self.noted_ms <= time_ms => (self.bound_ms, self.ahead_ms) = (time_ms, Some(ahead_ms)),
            None => (self.bound_ms, self.ahead_ms) = (self.bound_ms.min(time_ms), Some(ahead_ms)),
        }
        self.is_past = self.noted_ms <= time_ms;
    }

    /// Notes a backup of this age. The restore of an old backup doesn't hide a newer one.
    pub fn note(&mut self, age_ms: u64, time_ms: u64, now: Moment) {
        self.review(time_ms, now);
        let at_ms = time_ms.saturating_sub(age_ms);
        if at_ms > self.at_ms() {
            (self.noted_ms, self.bound_ms) = (self.noted_ms.max(at_ms), at_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;
    const START: u64 = 1_800_000_000_000;

    /// What happens in one hour, while the clocks are ahead by so many hours.
    #[derive(Clone, Copy)]
    enum Hour {
        Backup(i64),
        Run(i64),
        Restart(i64),
    }
    use Hour::{Backup, Restart, Run};

    /// The hour that the node shows in the end.
    fn shown(hours: &[Hour]) -> u64 {
        let mut last = LastBackup::resume([0, 0]);
        for (at, &hour) in (0..).zip(hours) {
            let (Backup(ahead) | Run(ahead) | Restart(ahead)) = hour;
            let time_ms = (START + at * HOUR).saturating_add_signed(ahead * HOUR.cast_signed());
            let now = Moment::from_millis(at * HOUR);
            match hour {
                Backup(_) => last.note(0, time_ms, now),
                Restart(_) => last = LastBackup::resume(last.saved()),
                Run(_) => {}
            }
            last.review(time_ms, now);
        }
        (last.at_ms() - START) / HOUR
    }

    #[test]
    fn a_backup_under_fast_clocks_has_its_real_age_once_they_are_right() {
        assert_eq!(shown(&[Run(0), Backup(3), Run(0)]), 1);
        assert_eq!(shown(&[Run(0), Backup(3), Run(0), Restart(0), Run(0), Restart(0)]), 1);
        assert_eq!(shown(&[Backup(48), Run(0), Backup(0), Restart(0)]), 2);
    }

    #[test]
    fn after_a_restart_with_right_clocks_such_a_backup_counts_from_then() {
        assert_eq!(shown(&[Backup(48), Restart(0), Restart(0), Restart(0)]), 1);
    }

    #[test]
    fn wrong_clocks_after_a_backup_leave_no_trace() {
        for off in [-48, 48] {
            for (wrong, right) in
                [Run(off), Restart(off)].into_iter().flat_map(|it| [(it, Run(0)), (it, Restart(0))])
            {
                assert_eq!(shown(&[Run(0), Backup(0), wrong, right]), 1, "{off}");
            }
        }
        assert_eq!(shown(&[Run(0), Backup(0), Run(0), Run(-1), Run(0)]), 1);
    }

    #[test]
    fn a_backup_under_slow_clocks_hides_no_earlier_one() {
        assert_eq!(shown(&[Run(0), Backup(0), Backup(-48), Run(0)]), 1);
    }
}
