//! Decides whether a command may join an earlier group, although it has to wait for writes that came after that.
//!
//! In `HSET user/1, SADD users, HSET user/2, SADD users`, both `SADD`s should share a request. That request then waits
//! for both `HSET`s. But two requests must never wait for each other. So each group has a number, its *wave*. This is
//! higher than those of the writes that it waits for, and not lower than that of the last group for its key. A command
//! joins a group only if that stays true.
//!
//! Only groups that can still be joined may come to wait for later ones. So the waves begin again when those close.

use super::stages::{AWAITED_STAGES, Stage};

/// The waves of the writes of each stage.
#[derive(Default)]
pub(super) struct Waves([Highest; AWAITED_STAGES]);

/// The groups with the writes of one stage.
#[derive(Clone, Copy, Default)]
struct Highest {
    /// The one with the highest wave.
    group: Option<u64>,
    /// The first wave after all of them.
    after_all: u32,
    /// The same without that group. A group need not wait for itself, because its commands run in order.
    after_others: u32,
}

impl Waves {
    /// The lowest wave that this group must have for a command of this stage.
    #[inline]
    pub(super) fn needed(&self, stage: Stage, group: u64) -> u32 {
        let after = |lower: &Stage| {
            let highest = &self.0[*lower as usize];
            if highest.group == Some(group) { highest.after_others } else { highest.after_all }
        };
        stage.waits_for().iter().map(after).max().unwrap_or(0)
    }

    /// Notes that a group of this wave has got a command of this stage.
    #[inline]
    pub(super) fn note(&mut self, stage: Stage, group: u64, wave: u32) {
        let Some(highest) = self.0.get_mut(stage as usize) else { return };
        if highest.group == Some(group) {
            return;
        }
        if wave < highest.after_all {
            highest.after_others = highest.after_others.max(wave + 1);
            return;
        }
        *highest = Highest { group: Some(group), after_all: wave + 1, after_others: highest.after_all };
    }
}
