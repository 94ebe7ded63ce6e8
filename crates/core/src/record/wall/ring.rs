//! The ring's time, which decides when values expire: the median of the members' clocks. So one wrong clock can neither
//! end a lock early nor prolong it.
//!
//! Members send each other their clocks with their gossip. Each node remembers how far a clock was ahead of its own
//! steady clock, so it can tell the time of members that are down. It knows the ring's time only within two bounds,
//! because some clocks may be unknown, and two members may differ:
//!
//! - The **lower** bound decides whether a value has expired. It is never ahead of the right time.
//! - A time to live starts at the **upper** bound, which is never behind it.
//!
//! Both follow the steady clock, and change only if the known clocks say that they must: the lower median of these is
//! the least that they may be, the upper median is the most. So if only two clocks are known, one that jumps changes
//! nothing.
//!
//! While a node knows no clock but its own, its lower bound follows the steady clock alone. Only a ring of one node
//! trusts a single clock. If that is set back, its time runs [a little slower](SLOWER_BY_ONE_IN) until the two agree.
//!
//! If the median itself jumps ahead, neither bound follows it: all clocks count minus that [step](super::step).
//!
//! **What has expired stays expired.** The lower bound never goes back while the node runs. Before the node says that a
//! value has expired, it saves the bound, and after a restart it continues from there.
//!
//! That says nothing about the time that it was down, and the clocks that it then hears may not decide. So members also
//! send their *confirmed* bound: the part of the lower bound that comes from the median of two clocks or more. A node
//! adopts a higher one, up to its upper median. A saved time, or that of a ring of one node, is never sent, because it
//! may come from one fast clock.
//!
//! **After a suspension.** The steady clock of a virtual machine may miss the hours for which that was suspended. All
//! that the node remembers of other clocks is then too early, and so are the messages that were under way. A time to
//! live that started there would end as soon as the node hears the others again.
//!
//! The only sign of it is that the node's wall clock jumps ahead, as a wrong one may do, too. So the remembered clocks
//! become *stale*: they still count for the lower bound, but not for the upper one. The node doesn't
//! [know](RingClock::is_known) the time until it has asked again. If a second clock has jumped, the upper bound jumps
//! with them. Otherwise the node's own clock is wrong, and changes nothing. If the node still doubts its wall
//! clock, it counts it for the lower median all the same, and keeps that time to itself.
//!
//! **After a pause** of one machine, its wall clock may have missed the time, too. So owners send their confirmed bound
//! with their replies. A node that is behind it uses that time, and asks again as well. It doesn't pass
//! that time on, because two nodes could then keep each other at a wrong one.

use super::step::Step;
use super::{APART_MS, JUMP_MS, Time, millis, steady_ms};
use crate::mutants::{Mutant, planted};
use crate::ring::node::{Moment, NodeId};
use std::collections::BTreeMap;

/// A clock was set back if readings agree for this long. Messages that waited while a process was paused arrive
/// together.
const SET_BACK_AFTER: Moment = Moment::from_secs(1);

/// Other clocks look slower than they are by the time that a message takes, in milliseconds. If this node's own clock
/// is ahead of the lower bound by less, it counts.
pub(super) const MESSAGE_MS: i64 = 100;

/// The time in which the same bound makes the node ask the members only once. With several wrong clocks, their answers
/// may not confirm that bound.
const ASKED_ABOUT_FOR: Moment = Moment::from_secs(60);

/// Each node rounds its steady clock to milliseconds. A bound loses this much when it is passed on, so that it can't
/// grow by going back and forth.
const ROUNDING_MS: i64 = 1;

/// While the time of a lone node is ahead of its clock, it loses one millisecond in each period of this many. If it
/// stood still, no value would expire meanwhile.
const SLOWER_BY_ONE_IN: i64 = 10;

/// How far another member's clock is ahead of this node's steady clock, in milliseconds.
///
/// A message can be late but never early. So a reading that is lower than the earlier ones counts only if others
/// confirm it.
#[derive(Clone, Copy, Debug)]
struct Reading {
    ahead_ms: i64,
    /// The first of the latest readings that agree with each other; `None` if there was none since a suspension.
    latest: Option<(Moment, i64)>,
    /// Whether it may date from before a suspension, or is the first one and may come from a late message.
    is_stale: bool,
}

/// This node's wall clock or an owner's bound has jumped ahead, and the other clocks have not yet shown why.
#[derive(Clone, Copy, Debug)]
struct Jump {
    at: Moment,
    /// Its length; `None` once the upper bound has followed.
    length_ms: Option<i64>,
    /// Whether the node has asked the others since then, and none has answered.
    is_unanswered: bool,
}

/// This node's own clock, in milliseconds since 1970.
#[derive(Clone, Copy, Debug)]
pub(super) struct Own {
    /// The node's time.
    pub(super) time_ms: i64,
    /// The same, or its wall clock if that is later. A clock that the node doubts may still be right.
    pub(super) latest_ms: i64,
}

/// See the module's documentation.
#[derive(Clone, Debug)]
pub(super) struct RingClock {
    /// The clocks of the other members.
    others: BTreeMap<NodeId, Reading>,
    /// The same clocks in order.
    sorted: Vec<i64>,
    /// Those of them that are not stale.
    fresh: Vec<i64>,
    jump: Option<Jump>,
    /// Whether a second clock has jumped with this node's, and some clocks are still stale.
    is_amid_step: bool,
    step: Step,
    /// When the time of a lone node was read last.
    read_at: Moment,
    /// When the node last fell behind the bound of an owner, and how far that was ahead of the steady clock.
    behind: Option<(Moment, i64)>,
    /// How far the lower bound is ahead of the steady clock.
    lower_ms: i64,
    /// The same for the upper bound; `None` until another clock is known.
    upper_ms: Option<i64>,
    /// The same for the confirmed bound; `None` until another clock or another member's bound is known.
    confirmed_ms: Option<i64>,
    /// The latest time by which values have expired.
    reached_ms: i64,
    /// The last such time that is durable.
    saved_ms: u64,
    /// The step that is durable.
    saved_step_ms: u64,
}

impl RingClock {
    /// The clock of a node that starts `now` and has saved this time.
    pub(super) fn resume(saved_ms: u64, now: Moment) -> Self {
        let reached_ms = millis(saved_ms);
        RingClock {
            others: BTreeMap::new(),
            sorted: Vec::new(),
            fresh: Vec::new(),
            jump: None,
            is_amid_step: false,
            step: Step::resume(0),
            read_at: now,
            behind: None,
            lower_ms: reached_ms.saturating_sub(steady_ms(now)).saturating_sub(MESSAGE_MS),
            upper_ms: None,
            confirmed_ms: None,
            reached_ms,
            saved_ms,
            saved_step_ms: 0,
        }
    }

    /// The node has also saved this step.
    pub(super) fn resume_step(&mut self, step_ms: u64) {
        self.step = Step::resume(millis(step_ms));
        self.saved_step_ms = step_ms;
    }

    /// The clock of another member shows `wall_ms`. `asked` is set if that is the answer to a question.
    pub(super) fn heard(&mut self, member: NodeId, wall_ms: i64, asked: Option<Moment>, now: Moment) {
        let ahead_ms = wall_ms.saturating_sub(steady_ms(now));
        let may_be_late = !self.others.contains_key(&member) && self.may_be_late(ahead_ms, asked, now);
        let reading =
            self.others.entry(member).or_insert(Reading { ahead_ms, latest: None, is_stale: false });
        reading.latest.take_if(|(_, latest_ms)| ahead_ms.abs_diff(*latest_ms) > MESSAGE_MS.unsigned_abs());
        let (since, _) = *reading.latest.get_or_insert((now, ahead_ms));
        let is_confirmed = now.saturating_sub(since) >= SET_BACK_AFTER;
        let gained_ms = ahead_ms.saturating_sub(reading.ahead_ms);
        if gained_ms > 0 || gained_ms < -MESSAGE_MS && is_confirmed || planted(Mutant::LateClocksBelieved) {
            reading.ahead_ms = ahead_ms;
        }
        let is_answer = asked.is_some_and(|asked| self.jump.is_none_or(|jump| jump.at <= asked));
        let is_news = is_answer || is_confirmed || planted(Mutant::LateClocksAfterSuspension);
        // Had only this node's clock gone wrong, the other one would be where it was.
        let has_moved = gained_ms > JUMP_MS || is_news && gained_ms < -JUMP_MS;
        if reading.is_stale
            && has_moved
            && let Some(own_ms) = self.jump.as_mut().and_then(|jump| jump.length_ms.take())
        {
            // One of the two clocks may have gone wrong meanwhile.
            self.upper_ms = self.upper_ms.map(|upper| upper.saturating_add(own_ms.max(gained_ms)));
            self.is_amid_step = true;
        }
        reading.is_stale = may_be_late || reading.is_stale && !is_news;
        self.sort();
    }

    /// Whether a clock seems to be behind the upper bound, and the delay of its message can explain that. Without that
    /// bound, any slow answer may be late.
    fn may_be_late(&self, ahead_ms: i64, asked: Option<Moment>, now: Moment) -> bool {
        let delay_ms = asked.map_or(i64::MAX, |asked| steady_ms(now.saturating_sub(asked)));
        let ahead_ms = ahead_ms.saturating_sub(self.step.length_ms());
        let behind_ms =
            self.upper_ms.map_or(asked.map_or(0, |_| delay_ms), |upper| upper.saturating_sub(ahead_ms));
        (1..=delay_ms).contains(&behind_ms.saturating_sub(MESSAGE_MS)) && !planted(Mutant::LateClocksBelieved)
    }

    /// This node's wall clock has jumped ahead of its steady clock, so the machine may have been suspended.
    pub(super) fn jumped(&mut self, length_ms: i64, now: Moment) {
        if planted(Mutant::SuspensionUnnoticed) {
            return;
        }
        self.doubt(Some(length_ms), now);
    }

    /// The confirmed bound of an owner is far beyond this node's upper bound.
    pub(super) fn fell_behind(&mut self, bound_ms: i64, now: Moment) {
        let ahead_ms = bound_ms.saturating_sub(steady_ms(now)).saturating_sub(ROUNDING_MS);
        let is_known = |(at, before_ms): (Moment, i64)| {
            now < at + ASKED_ABOUT_FOR && ahead_ms <= before_ms.saturating_add(JUMP_MS)
        };
        if self.behind.is_some_and(is_known) || planted(Mutant::PauseUnnoticed) {
            return;
        }
        (self.behind, self.upper_ms) = (Some((now, ahead_ms)), Some(ahead_ms));
        self.doubt(None, now);
    }

    /// Makes the remembered clocks stale.
    fn doubt(&mut self, length_ms: Option<i64>, now: Moment) {
        self.jump = Some(Jump { at: now, length_ms, is_unanswered: false });
        self.others.values_mut().for_each(|reading| (reading.latest, reading.is_stale) = (None, true));
        self.sort();
    }

    /// The node waits no longer for answers to its questions from `asked`.
    pub(super) fn stopped_asking(&mut self, asked: Moment) {
        match self.jump.as_mut().filter(|jump| jump.at <= asked) {
            Some(jump) if self.fresh.is_empty() => jump.is_unanswered = true,
            Some(_) => self.jump = None,
            None => {}
        }
    }

    /// Another member has this confirmed bound. A late message only makes it lower.
    pub(super) fn heard_bound(&mut self, bound_ms: i64, now: Moment) {
        self.heard_passed(bound_ms, now);
        if !planted(Mutant::BoundNotAdopted) {
            let ahead_ms = bound_ms.saturating_sub(steady_ms(now)).saturating_sub(ROUNDING_MS);
            self.confirmed_ms = self.confirmed_ms.max(Some(ahead_ms));
        }
    }

    /// Values have expired by this time at another member.
    pub(super) fn heard_passed(&mut self, bound_ms: i64, now: Moment) {
        self.step.heard_passed(bound_ms.saturating_sub(steady_ms(now)).saturating_sub(ROUNDING_MS));
    }

    /// Another member has this step and this [limit](RingClock::limit_ms).
    pub(super) fn heard_step(&mut self, step_ms: i64, limit_ms: i64, now: Moment) {
        self.step.heard(step_ms, limit_ms.saturating_sub(steady_ms(now)));
    }

    /// The time beyond which the clocks would have stepped, as of the last call of [`RingClock::time`].
    pub(super) fn limit_ms(&self, now: Moment) -> Option<u64> {
        u64::try_from(steady_ms(now).saturating_add(self.step.limit_ms()?)).ok()
    }

    /// The confirmed bound, as of the last call of [`RingClock::time`].
    pub(super) fn bound_ms(&self, now: Moment) -> Option<u64> {
        let ahead_ms = if planted(Mutant::UpperBoundSent) { self.upper_ms } else { self.confirmed_ms };
        u64::try_from(steady_ms(now).saturating_add(ahead_ms?)).ok()
    }

    /// Forgets the clocks of nodes that are no longer members.
    pub(super) fn retain(&mut self, others: &[NodeId]) {
        self.others.retain(|id, _| others.contains(id));
        self.sort();
    }

    fn sort(&mut self) {
        self.sorted.clear();
        self.sorted.extend(self.others.values().map(|reading| reading.ahead_ms));
        self.sorted.sort_unstable();
        self.fresh.clear();
        self.fresh.extend(self.others.values().filter(|it| !it.is_stale).map(|reading| reading.ahead_ms));
        self.fresh.sort_unstable();
        self.is_amid_step &= self.fresh.len() < self.sorted.len();
        // The lower median is then that of fresh clocks.
        if self.fresh.len() >= self.sorted.len().min(self.sorted.len() / 2 + 1) {
            self.jump = None;
        }
    }

    /// The time for records. `alone` says that the ring has no other members.
    pub(super) fn time(&mut self, clock: Own, now: Moment, alone: bool) -> Time {
        let steady_ms = steady_ms(now);
        // A lone node will soon follow a clock that it doubts, and that only changes the step.
        let own_ms = if alone { clock.latest_ms } else { clock.time_ms };
        let own = own_ms.saturating_sub(steady_ms);
        let own_latest = clock.latest_ms.saturating_sub(steady_ms);
        self.follow_step(own_latest, alone);
        let step_ms = self.step.length_ms();
        let medians = |others, own| without_step(medians(others, own), step_ms);
        let own_ms = own_ms.saturating_sub(step_ms);
        let lone_lower_ms = alone.then(|| self.approach(own.saturating_sub(step_ms), now));
        let (others, fresh) = if alone { Default::default() } else { (&self.sorted[..], &self.fresh[..]) };
        let (least, most) = medians(others, own);
        let by_clocks = (!others.is_empty()).then_some(least);
        self.confirmed_ms = self.confirmed_ms.max(by_clocks).map(|confirmed| confirmed.min(most));
        self.lower_ms = self.lower_ms.max(self.confirmed_ms.unwrap_or(i64::MIN));
        if alone || !others.is_empty() {
            self.lower_ms = lone_lower_ms.unwrap_or(self.lower_ms.clamp(least, most));
            self.upper_ms.get_or_insert(if fresh.is_empty() {
                most.max(own.saturating_sub(step_ms))
            } else {
                most
            });
        }
        if alone || !fresh.is_empty() {
            let (least, most) = medians(fresh, own_latest);
            self.upper_ms = Some(self.upper_ms.map_or(most, |upper| upper.clamp(least, most)));
        }
        let lower_ms = steady_ms.saturating_add(self.lower_ms);
        let lower_ms = own_ms.clamp(lower_ms, lower_ms.saturating_add(MESSAGE_MS));
        // Without an answer, a value should rather last too long than be lost.
        let by_own_clock = own_latest.saturating_sub(step_ms);
        let is_unanswered = fresh.is_empty() && self.jump.is_some_and(|jump| jump.is_unanswered);
        let upper = self.upper_ms.max(is_unanswered.then_some(by_own_clock)).unwrap_or(by_own_clock);
        let by_latest = (!others.is_empty()).then(|| medians(others, own_latest).0);
        let upper = upper.max(by_latest.unwrap_or(i64::MIN));
        let upper_ms = steady_ms.saturating_add(upper);
        // So late a time comes from clocks that were wrong and have been set right.
        if self.upper_ms.is_some() && self.reached_ms.saturating_sub(upper_ms) > APART_MS {
            (self.reached_ms, self.saved_ms) = (lower_ms, 0);
        }
        let told = self.behind.filter(|(at, _)| now < *at + ASKED_ABOUT_FOR).map(|(_, ahead_ms)| ahead_ms);
        let recent =
            [told, by_latest].into_iter().flatten().map(|ahead_ms| steady_ms.saturating_add(ahead_ms));
        let by_clocks_ms = recent.filter(|ms| *ms <= upper_ms).fold(lower_ms, i64::max);
        self.reached_ms = self.reached_ms.max(by_clocks_ms);
        let upper_ms = upper_ms.max(self.reached_ms);
        if self.upper_ms.is_some() {
            // The lead of this node's own clock would add up from node to node, so it is left out.
            let reached = self.reached_ms.saturating_sub(steady_ms).saturating_sub(MESSAGE_MS);
            let lower = reached.max(self.lower_ms).max(by_latest.unwrap_or(i64::MIN));
            self.step.used(lower, upper.max(lower));
        }
        let expired_ms = if planted(Mutant::ExpiredByOwnClock) { own_ms } else { self.reached_ms };
        let start_ms = if planted(Mutant::TtlFromOwnClock) { own_ms } else { upper_ms };
        let ms = |ms| u64::try_from(ms).unwrap_or(0);
        Time { now_ms: ms(expired_ms), latest_ms: ms(start_ms), step_ms: ms(step_ms) }
    }

    /// Lets the step follow the known clocks, of which this node's is `own` ahead of the steady clock.
    fn follow_step(&mut self, own: i64, alone: bool) {
        let others = if alone { &[] } else { &self.sorted[..] };
        if !alone && others.is_empty() {
            return;
        }
        let (least, most) = medians(others, own);
        let before_ms = self.step.length_ms();
        self.step.follow(least, most, self.is_amid_step);
        let grown_ms = self.step.length_ms().saturating_sub(before_ms);
        // The upper bound jumps with the clocks, sooner or later.
        self.upper_ms = self.upper_ms.map(|upper| upper.saturating_sub(grown_ms));
    }

    /// How far the lower bound of a lone node is ahead of the steady clock, while its own clock is `own_ms` ahead.
    fn approach(&mut self, own_ms: i64, now: Moment) -> i64 {
        let before = std::mem::replace(&mut self.read_at, now);
        let lower_ms = self.lower_ms;
        if lower_ms.saturating_sub(own_ms) > APART_MS {
            return own_ms;
        }
        if planted(Mutant::TimeStandsStill) {
            return own_ms;
        }
        let lost_ms = steady_ms(now) / SLOWER_BY_ONE_IN - steady_ms(before) / SLOWER_BY_ONE_IN;
        own_ms.max(lower_ms.saturating_sub(lost_ms.max(0)))
    }

    /// Whether this node has learned the time from another clock, or knows that there is none. It has to do that
    /// after its start, and after a jump of its wall clock.
    pub(super) fn is_known(&self) -> bool {
        self.jump.is_none() && (self.upper_ms.is_some() || !self.sorted.is_empty())
    }

    /// Whether this time is later than the saved one, or the step has changed.
    pub(super) fn is_unsaved(&self, time_ms: u64) -> bool {
        time_ms > self.saved_ms || self.step.length_ms() != millis(self.saved_step_ms)
    }

    /// This time is durable now.
    pub(super) fn saved(&mut self, time: Time) {
        self.saved_ms = time.now_ms.max(self.saved_ms);
        self.saved_step_ms = time.step_ms;
    }
}

/// Two medians of the clocks, as bounds of the ring's time.
fn without_step((least, most): (i64, i64), step_ms: i64) -> (i64, i64) {
    (least.saturating_sub(step_ms), most.saturating_sub(step_ms))
}

/// The lower and the upper median of the sorted other clocks and this node's own.
fn medians(others: &[i64], own: i64) -> (i64, i64) {
    (nth(others, own, others.len() / 2), nth(others, own, others.len().div_ceil(2)))
}

/// The clock in this place among the sorted others and this node's own.
fn nth(others: &[i64], own: i64, place: usize) -> i64 {
    let before = place.checked_sub(1).map_or(i64::MIN, |before| others[before]);
    own.clamp(before, others.get(place).copied().unwrap_or(i64::MAX))
}
