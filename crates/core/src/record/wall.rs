//! The node's time: the wall clock, as long as it is plausible.
//!
//! A machine's wall clock can be wrong. It may never have been set, so that it started in 1970. Or an operator or a
//! time server has set it wrongly. This is dangerous, because stamps never go back: if a clock is centuries ahead for
//! only a moment, all later stamps in the ring are too. And values that expire would expire at once.
//!
//! So a node follows its wall clock only while that is plausible. If the wall clock jumps by more than [`APART_MS`],
//! the node continues with its steady (monotonic) clock, which can't be set, and then decides:
//!
//! - It ignores a wall clock that shows a time before this program existed, or more than [`MAX_OFF_MS`] after the last
//!   time that this node remembers.
//! - Otherwise, the median of all clocks decides: this node's wall clock, its time so far, and the wall clocks of its
//!   peers. If there are only two clocks and they differ, the wall clock wins. The node follows the new time only
//!   once at least half of its peers have sent theirs since the jump.
//! - A node that ignores its wall clock uses the median of its peers' clocks, or else its steady clock. It follows
//!   the wall clock again only when that is clearly nearer than [`APART_MS`].
//!
//! Stamps come from this time. The ring's time (`wall/ring.rs`) decides whether values have expired.

mod ring;
mod step;

use crate::ring::node::{Moment, NodeId};
use ring::{Own, RingClock};
use std::collections::BTreeMap;

/// If two clocks differ by more than this, one of them is wrong; in milliseconds: an hour.
pub const APART_MS: i64 = 3_600_000;

/// A clock that is ignored has to come this near to be followed again, in milliseconds. A wrong time zone puts a clock
/// exactly [`APART_MS`] away. With one limit, each message's delay could change the decision.
const NEAR_AGAIN_MS: i64 = APART_MS - 300_000;

/// The longest time that a node may have been switched off, in milliseconds: thirty years.
pub const MAX_OFF_MS: i64 = 30 * 366 * 24 * 3_600_000;

/// The start of 2020, in milliseconds since 1970. This program is younger, so a clock with an earlier time is wrong.
pub const EARLIEST_MS: i64 = 1_577_836_800_000;

/// A clock that gains more than this at once has jumped, in milliseconds. Smaller steps are the work of a time server.
pub const JUMP_MS: i64 = 1_000;

/// A peer's clock counts only if the peer sent its time within this period.
const STALE: Moment = Moment::from_secs(60);

/// The ring's time, as one node knows it, in milliseconds since 1970.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Time {
    /// It is at least so late. Values that expire by then have expired.
    pub now_ms: u64,
    /// It is at most so late. A time to live starts here.
    pub latest_ms: u64,
    /// How far the clocks have stepped ahead of the ring's time, in milliseconds. A *date* is so much later.
    pub step_ms: u64,
}

impl Time {
    /// A time between these bounds that follows the clocks.
    pub const fn new(now_ms: u64, latest_ms: u64) -> Self {
        Time { now_ms, latest_ms, step_ms: 0 }
    }

    /// When a time to live ends that starts now.
    pub fn after(self, ttl_ms: u64) -> u64 {
        self.latest_ms.saturating_add(ttl_ms)
    }

    /// The present date: the time to show to a client, or to compare with a version.
    pub fn clock_ms(self) -> u64 {
        self.date_ms(self.now_ms)
    }

    /// What the clocks show when the ring's time is `at_ms`.
    pub fn date_ms(self, at_ms: u64) -> u64 {
        at_ms.saturating_add(self.step_ms)
    }

    /// The ring's time when the clocks show `date_ms`.
    pub fn at_date(self, date_ms: u64) -> u64 {
        date_ms.saturating_sub(self.step_ms)
    }
}

/// What another member has sent of the time, in milliseconds since 1970.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Sent {
    /// Its wall clock.
    pub wall_ms: u64,
    /// Its [bound](WallClock::bound_ms).
    pub bound_ms: Option<u64>,
    /// Its [`Time::step_ms`].
    pub step_ms: u64,
    /// The ring's time beyond which its clocks would have stepped; `None` if it doesn't know the time yet.
    pub limit_ms: Option<u64>,
    /// When this node has asked for it. Gossip has `None`, because it may be late by any time.
    pub asked: Option<Moment>,
}

/// Whether the node uses its wall clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Trust {
    /// The node follows it.
    Followed,
    /// It jumped at this time, and the node has not decided yet.
    Doubted(Moment),
    /// It jumped at this time, and the node considers it wrong.
    Ignored(Moment),
}

/// See the module's documentation.
#[derive(Clone, Debug)]
pub struct WallClock {
    /// The difference between the node's time and its steady clock, in milliseconds.
    ahead_ms: i64,
    /// The same for its wall clock, when that was read last.
    wall_ahead_ms: i64,
    trust: Trust,
    /// For each peer, when it last sent its time, and the difference between its wall clock and this node's steady
    /// clock.
    peers: BTreeMap<NodeId, (Moment, i64)>,
    ring: RingClock,
}

fn millis(ms: u64) -> i64 {
    i64::try_from(ms).unwrap_or(i64::MAX)
}

fn steady_ms(now: Moment) -> i64 {
    i64::try_from(now.as_millis()).unwrap_or(i64::MAX)
}

/// Whether this time is possible on a node whose last stamp is of `last_ms`.
fn is_possible(wall_ms: i64, last_ms: u64) -> bool {
    let latest = millis(last_ms).max(EARLIEST_MS).saturating_add(MAX_OFF_MS);
    (EARLIEST_MS..=latest).contains(&wall_ms)
}

impl WallClock {
    /// The clock of a node that starts `now`. `last_ms` is the time of its last stamp, and `expired_ms` the last time
    /// that it has [saved](WallClock::saved). Both are 0 on a new node.
    pub fn new(wall_ms: u64, now: Moment, last_ms: u64, expired_ms: u64) -> Self {
        let wall_ms = millis(wall_ms);
        let (time_ms, trust) = match is_possible(wall_ms, last_ms) {
            true => (wall_ms, Trust::Followed),
            false => (millis(last_ms).max(EARLIEST_MS), Trust::Doubted(now)),
        };
        let ahead_ms = time_ms.saturating_sub(steady_ms(now));
        let (wall_ahead_ms, ring) =
            (wall_ms.saturating_sub(steady_ms(now)), RingClock::resume(expired_ms, now));
        WallClock { ahead_ms, wall_ahead_ms, trust, peers: BTreeMap::new(), ring }
    }

    /// The same clock, for a node that has [saved](WallClock::saved) this step.
    pub fn with_step(mut self, step_ms: u64) -> Self {
        self.ring.resume_step(step_ms);
        self
    }

    /// The node's time in milliseconds since 1970, while the wall clock shows `wall_ms`.
    pub fn time_ms(&mut self, wall_ms: u64, now: Moment) -> u64 {
        let wall_ahead = millis(wall_ms).saturating_sub(steady_ms(now));
        let gained_ms = wall_ahead.saturating_sub(std::mem::replace(&mut self.wall_ahead_ms, wall_ahead));
        if gained_ms > JUMP_MS {
            self.ring.jumped(gained_ms, now);
        }
        if self.is_near(wall_ahead, self.ahead_ms) {
            (self.ahead_ms, self.trust) = (wall_ahead, Trust::Followed);
        } else if self.trust == Trust::Followed {
            self.trust = Trust::Doubted(now);
        }
        u64::try_from(steady_ms(now).saturating_add(self.ahead_ms)).unwrap_or(0)
    }

    /// The ring's time while this node's wall clock shows `wall_ms`. `alone` says that the ring has no other members.
    pub fn time(&mut self, wall_ms: u64, now: Moment, alone: bool) -> Time {
        let (own_ms, wall_ms) = (self.time_ms(wall_ms, now), millis(wall_ms));
        let time_ms = millis(own_ms);
        let latest_ms = if is_possible(wall_ms, own_ms) { time_ms.max(wall_ms) } else { time_ms };
        self.ring.time(Own { time_ms, latest_ms }, now, alone)
    }

    /// Whether the last [time](WallClock::time) is the ring's. If not, the node has started or may have been suspended.
    /// It then has to ask the other members for their clocks before it starts a time to live.
    pub fn knows_time(&self) -> bool {
        self.ring.is_known()
    }

    /// Whether the node has to [save](WallClock::saved) the ring's time before it says that a value has expired, which
    /// expires at `at_ms`. Otherwise the value could return after a restart. A new step has to be saved at any time.
    pub fn must_save(&self, at_ms: u64) -> bool {
        self.ring.is_unsaved(at_ms)
    }

    /// [`Time::now_ms`] and [`Time::step_ms`] are durable.
    pub fn saved(&mut self, time: Time) {
        self.ring.saved(time);
    }

    /// Another member has sent its wall clock, while that of this node shows `wall_ms`.
    pub fn heard(&mut self, peer: NodeId, sent: Sent, wall_ms: u64, now: Moment) {
        let (peer_ms, own_ms) = (millis(sent.wall_ms), self.time_ms(wall_ms, now));
        self.peers.insert(peer, (now, peer_ms.saturating_sub(steady_ms(now))));
        if let Some(limit_ms) = sent.limit_ms {
            self.ring.heard_step(millis(sent.step_ms), millis(limit_ms), now);
        }
        if is_possible(peer_ms, own_ms) {
            self.ring.heard(peer, peer_ms, sent.asked, now);
        }
        sent.bound_ms.into_iter().for_each(|bound_ms| self.ring.heard_bound(millis(bound_ms), now));
    }

    /// An owner has sent its [bound](WallClock::bound_ms) with a reply. That may show that this node's machine was
    /// paused. The other arguments are those of [`WallClock::time`].
    pub fn heard_bound(&mut self, bound_ms: u64, wall_ms: u64, now: Moment, alone: bool) {
        let latest_ms = self.time(wall_ms, now, alone).latest_ms;
        self.ring.heard_passed(millis(bound_ms), now);
        if millis(bound_ms) > millis(latest_ms).saturating_add(JUMP_MS) {
            self.ring.fell_behind(millis(bound_ms), now);
        }
    }

    /// The node waits no longer for the clocks for which it has asked at this moment.
    pub fn stopped_asking(&mut self, asked: Moment) {
        self.ring.stopped_asking(asked);
    }

    /// The lower bound of the ring's time that this node sends with its wall clock; `None` if no second clock has
    /// confirmed one. The arguments are those of [`WallClock::time`].
    pub fn bound_ms(&mut self, wall_ms: u64, now: Moment, alone: bool) -> Option<u64> {
        self.time(wall_ms, now, alone);
        self.ring.bound_ms(now)
    }

    /// What this node sends to other members. The arguments are those of [`WallClock::time`].
    pub fn to_send(&mut self, wall_ms: u64, now: Moment, alone: bool) -> Sent {
        let step_ms = self.time(wall_ms, now, alone).step_ms;
        Sent {
            wall_ms,
            bound_ms: self.ring.bound_ms(now),
            step_ms,
            limit_ms: self.ring.limit_ms(now),
            asked: None,
        }
    }

    /// Decides whether the wall clock is plausible. To be called about once a second. `last_ms` is the time of
    /// the node's last stamp, and `others` are the other members.
    pub fn review(&mut self, wall_ms: u64, now: Moment, last_ms: u64, others: &[NodeId]) {
        self.time_ms(wall_ms, now);
        self.ring.retain(others);
        self.peers.retain(|_, (at, _)| now.saturating_sub(*at) < STALE);
        let steady = steady_ms(now);
        let own = Some(millis(wall_ms)).filter(|wall_ms| is_possible(*wall_ms, last_ms));
        let own = own.map(|wall_ms| wall_ms.saturating_sub(steady));
        // Peers' clocks may have jumped at the same time, so only times that they sent since then count.
        let since = match self.trust {
            Trust::Followed => Moment::ZERO,
            Trust::Doubted(since) | Trust::Ignored(since) => since,
        };
        let heard = self.peers.values().filter(|(at, _)| *at >= since).map(|(_, ahead)| *ahead);
        let heard: Vec<i64> =
            heard.filter(|ahead| is_possible(steady.saturating_add(*ahead), last_ms)).collect();
        let enough = heard.len() * 2 >= others.len();
        let jumped = (self.trust != Trust::Followed).then_some(self.ahead_ms);
        let Some(median) = median(heard.into_iter().chain(jumped).chain(own).collect(), own) else { return };
        match own {
            Some(own) if self.is_near(own, median) => {
                if enough {
                    (self.ahead_ms, self.trust) = (own, Trust::Followed);
                }
            }
            // Without peers, the median is the node's time so far.
            _ => {
                let since = if self.trust == Trust::Followed { now } else { since };
                (self.ahead_ms, self.trust) = (median, Trust::Ignored(since));
            }
        }
    }

    /// How far the wall clock is ahead of the median of the peers' clocks, in milliseconds; `None` if no peer has sent
    /// its time lately.
    pub fn ahead_of_peers_ms(&self, wall_ms: u64, now: Moment) -> Option<i64> {
        let own = millis(wall_ms).saturating_sub(steady_ms(now));
        let recent = self.peers.values().filter(|(at, _)| now.saturating_sub(*at) < STALE);
        let median = median(recent.map(|(_, ahead)| *ahead).collect(), Some(own))?;
        Some(own.saturating_sub(median))
    }

    /// Whether the node ignores its wall clock because it considers it wrong.
    pub fn is_ignored(&self) -> bool {
        matches!(self.trust, Trust::Ignored(_))
    }

    /// Whether its wall clock is plausible beside another clock.
    fn is_near(&self, wall_ms: i64, other_ms: i64) -> bool {
        wall_ms.abs_diff(other_ms) <= if self.is_ignored() { NEAR_AGAIN_MS } else { APART_MS }.unsigned_abs()
    }
}

/// The median of several clocks. If there are two in the middle, the one nearer to `own`.
fn median(mut clocks: Vec<i64>, own: Option<i64>) -> Option<i64> {
    clocks.sort_unstable();
    let (low, high) = (*clocks.get(clocks.len().checked_sub(1)? / 2)?, *clocks.get(clocks.len() / 2)?);
    let own = own.unwrap_or(low);
    Some(if high.abs_diff(own) < low.abs_diff(own) { high } else { low })
}

#[cfg(test)]
mod tests;
