//! One conditional write, as its coordinator drives it: answers, versions and ticks go in, requests and an outcome come
//! out. It stands for all [mutations](Mutation) that waited for the key.
//!
//! A plain write replaces whatever the key has. A conditional write may only replace the record that it was judged by,
//! its *base*. So no other write may come between the two. It has three steps:
//!
//! 1. *Prepare.* The coordinator takes a new version, and asks all owners to lock the key for it. From then on they
//!    accept nothing older. A quorum of each owner set must grant this at one epoch. The newest record among their
//!    answers is the base.
//! 2. *Judge.* The coordinator reads the ring's time, and [judges](super::judge) the mutations at that time. An
//!    earlier time would not do: until the key was locked, a read may have found that the base has expired.
//! 3. *Write.* The new record is written under that version, like any other record. If no change can be
//!    made, the content of the base is written again. That unlocks the owners' copies.
//!
//! If an owner refuses in step 1, the coordinator begins again with a newer version after a pause. That is safe,
//! because it has sent no record yet. Once it has sent one, it never uses another version: a reader could see the
//! change twice. So a failure in the first two steps did nothing, and after a failure in the third only a
//! [repeat](crate::repeat) can find out what has happened. Nothing is judged after the deadline. So a read that begins
//! later finds the change, or keeps it from ever taking effect.
//!
//! A change that can't be made needs no lock in most cases. So the coordinator first looks at its own copy, and at a
//! quorum if the change can't be made to that. If another coordinator has just locked the copy, it waits a little. Its
//! own newer version would make that write fail.
//!
//! If the base is an [intent](crate::record::intent), the coordinator reads its decision before step 2. It then judges
//! by the content that the intent stands for. That is right only if step 3 succeeds.
//!
//! If the value of the base is [lost](Record::lost), the coordinator waits for the other owners, which may have a good
//! copy. It never writes a lost value under a new version, because that would replace the good copy of an owner that is
//! down. The key then stays locked until a later write.
//!
//! A collecting layout separates old requests from new ones, see [`collection`](crate::replica::collection). The first
//! two steps then begin again.

mod prepare;
mod windows;

pub(crate) use windows::Windows;

use crate::mutants::{Mutant, planted};
use crate::record::clock::{Stamp, at_ms};
use crate::record::wall::Time;
use crate::record::{Record, Version};
use crate::repeat::label::Label;
use crate::request::judge::{Effect, Judged, Judging, Mutation};
use crate::request::machine::{Action, Locks, Machine, Outcome, Terms};
use crate::request::question::{Answer, Ask};
use crate::request::quorum::{Consistency, Owners, Verdict, all_meet, everyone};
use crate::request::read::Read;
use crate::request::write::Write;
use crate::ring::layout::Layout;
use crate::ring::node::{Liveness, Moment, NodeId};
use crate::ring::token::{Epoch, Segment};
use bytes::Bytes;
use prepare::Prepare;
use std::sync::Arc;
use std::time::Duration;

/// The longest pause before the second attempt. It doubles with each further attempt, up to [`MAX_PAUSE`], so that of
/// several coordinators that compete for a key one has the time to finish.
const PAUSE: Duration = Duration::from_millis(8);

/// See [`PAUSE`].
const MAX_PAUSE: Duration = Duration::from_millis(250);

/// The next attempt exceeds the stamp for which an owner has refused by this much. While stamps are ahead of the time,
/// they only grow by being used, so a busy rival would always be past the next one. It is less than the shortest pause.
const LEAP_MS: u64 = 1;

/// How often a repeat in doubt locks its key again for more notes. Each time may make a rival's write fail.
const MOST_RELOCKS: u8 = 4;

/// How long a write waits for this node's own copy. Its disk may hang, and the write can do without.
const LONGEST_LOOK: Duration = Duration::from_millis(20);

/// How a conditional write ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Updated {
    /// The record that the key has now; `None` if it has none.
    pub record: Option<Record>,
    /// What came of the first mutations. The others were not judged.
    pub effects: Vec<Effect>,
    /// The time by which it was judged, in milliseconds since 1970.
    pub now_ms: u64,
}

/// A record that is being written, and the version of its base.
#[derive(Clone, Copy, Debug)]
pub struct Writing<'a> {
    /// The record.
    pub record: &'a Record,
    /// The version of the record that it was judged by.
    pub base: Version,
    /// Whether it has the same content as its base.
    pub renews: bool,
    /// The time by which it was judged, in milliseconds since 1970.
    pub now_ms: u64,
}

#[derive(Debug)]
enum Step {
    /// This node's own copy is being read. If the change can be made to it, this version is prepared. Has the
    /// moment of the first tick since.
    Look(Version, Option<Moment>),
    /// A quorum is being read.
    Read(Box<Read>),
    /// The next attempt begins at this moment.
    Pause(Moment),
    /// The driver has to make a version.
    Stamp,
    Prepare(Box<Prepare>),
    /// The key is locked, and the driver judges the mutations.
    Judge {
        version: Version,
        base: Version,
        has_value: bool,
        expires_at_ms: Option<u64>,
        silent: Owners,
    },
    Write {
        write: Box<Write>,
        judged: Judged,
        base: Version,
        /// Whether the record expires, and at another time than its base.
        starts_ttl: bool,
        /// The owners that have not answered whether they lock the key.
        silent: Owners,
    },
}

/// See the module's documentation.
#[derive(Debug)]
pub struct Update {
    me: NodeId,
    segment: Segment,
    mutations: Vec<Mutation>,
    /// See [`Update::stamps`].
    stamps: usize,
    windows: Windows,
    terms: Terms,
    layout: Arc<Layout>,
    /// The owners that were not up when the layout was installed or the request began.
    unresponsive: Vec<(NodeId, Liveness)>,
    /// The time before the last read of the key.
    time: Time,
    /// Whether a quorum was read, because the change can't be made to this node's own copy.
    has_read: bool,
    /// The locks of other coordinators that were found in this node's own copy.
    locks: Option<Locks>,
    attempts: u32,
    /// See [`MOST_RELOCKS`].
    relocks: u8,
    /// Whether it pauses before its first attempt.
    backs_off: bool,
    /// When an owner first refused to lock the key because of a newer version.
    refused_at: Option<Moment>,
    /// See [`Update::above`].
    above: Stamp,
    step: Step,
    outcome: Option<Outcome<Updated>>,
}

impl Update {
    /// Starts a conditional write. It always needs a quorum, whatever the terms say. The outcome is set at once if too
    /// few owners are up.
    pub fn start(
        me: NodeId,
        layout: Arc<Layout>,
        segment: Segment,
        mutations: Vec<Mutation>,
        terms: Terms,
        liveness: &dyn Fn(NodeId) -> Liveness,
        out: &mut Vec<Action>,
    ) -> Self {
        let terms = Terms { consistency: Consistency::Quorum, fallback_to_one: false, ..terms };
        let possible =
            all_meet(&layout.owner_sets(segment), terms.consistency, |id| liveness(id) != Liveness::Down);
        let mut update = Update {
            me,
            segment,
            stamps: mutations.len(),
            mutations,
            windows: Windows::default(),
            terms,
            layout,
            unresponsive: Vec::new(),
            time: Time::default(),
            has_read: false,
            locks: None,
            attempts: 0,
            relocks: 0,
            backs_off: false,
            refused_at: None,
            above: 0,
            step: Step::Stamp,
            outcome: (!possible).then_some(Outcome::Unavailable),
        };
        update.note(liveness);
        out.extend(possible.then_some(Action::Stamp));
        update
    }

    /// Gives the mutations their windows, before the first stamp. If they have lost races before, the write begins with
    /// a pause that grows with that number.
    pub(crate) fn with_windows(self, windows: Windows, losses: u8) -> Self {
        Update { windows, attempts: losses.into(), backs_off: losses > 0, ..self }
    }

    /// Lets it take so many stamps, because it locks its key for a batch of transactions.
    pub(crate) fn with_stamps(self, stamps: usize) -> Self {
        Update { stamps, ..self }
    }

    /// The outcome; `None` while the request is in progress.
    pub fn outcome(&self) -> Option<&Outcome<Updated>> {
        self.outcome.as_ref()
    }

    /// The owners that refused the write because their disks are full.
    pub fn without_space(&self) -> &[NodeId] {
        match &self.step {
            Step::Read(read) => read.without_space(),
            Step::Prepare(prepare) => &prepare.no_space,
            Step::Write { write, .. } => write.without_space(),
            _ => &[],
        }
    }

    /// The record that is being written, if it is known already.
    pub fn writing(&self) -> Option<Writing<'_>> {
        match &self.step {
            Step::Write { judged, base, .. } => Some(Writing {
                record: &judged.record,
                base: *base,
                renews: judged.renews(),
                now_ms: judged.now_ms,
            }),
            _ => None,
        }
    }

    /// What came of the mutations, once their record is being written.
    pub fn effects(&self) -> &[Effect] {
        if let Step::Write { judged, .. } = &self.step { &judged.effects } else { &[] }
    }

    /// Whether the record that is being written has got a new expiry.
    pub(crate) fn starts_ttl(&self) -> bool {
        matches!(self.step, Step::Write { starts_ttl: true, .. })
    }

    /// Whether it waits for [`Update::judged`].
    pub fn is_judging(&self) -> bool {
        matches!(self.step, Step::Judge { .. })
    }

    /// How many stamps [`Action::Stamp`] asks for: one for each mutation or transaction.
    pub fn stamps(&self) -> usize {
        self.stamps
    }

    /// The stamp that these should exceed, so that they win against the writes for which owners have refused.
    pub fn above(&self) -> Stamp {
        if planted(Mutant::NoLeap) { 0 } else { self.above }
    }

    /// The last of the stamps that [`Action::Stamp`] asked for, and the time at which they were made.
    pub fn stamped(&mut self, version: Version, time: Time, out: &mut Vec<Action>) {
        if self.outcome.is_some() || !matches!(self.step, Step::Stamp) {
            return;
        }
        // The clock of a former owner may be behind tombstones that the owners have collected since.
        if !self.layout.may_coordinate(self.me, self.segment) {
            self.outcome = Some(self.nothing_done());
            return;
        }
        self.time = time;
        self.step = Step::Look(version, None);
        out.push(Action::Ask(self.me, self.layout.epoch, Ask::Read));
    }

    /// Whether it waits for what [`Action::Decide`] has asked for under the lock of this version.
    pub fn awaits_decision(&self, version: Version) -> bool {
        matches!(&self.step, Step::Prepare(it) if it.version == version && matches!(it.decision, Some((_, None))))
    }

    /// The decision that it [awaits](Update::awaits_decision) was read.
    pub fn decided(&mut self, has_committed: bool, now: Moment, out: &mut Vec<Action>) {
        if let Step::Prepare(prepare) = &mut self.step
            && let Some((_, decided)) = &mut prepare.decision
        {
            *decided = Some(has_committed);
            self.advance(now, out);
        }
    }

    /// What [`Action::Judge`] asks to judge, unless it is too late. `time` was read after the key was locked, and
    /// before `now`.
    pub fn judging(&mut self, key: Bytes, time: Time, now: Moment) -> Option<Judging> {
        let Step::Prepare(prepare) = &mut self.step else { return None };
        if self.outcome.is_some() || prepare.verdict() != Verdict::Met {
            return None;
        }
        if now >= self.terms.judge_by && !planted(Mutant::JudgedAfterDeadline) {
            self.outcome = Some(self.nothing_done());
            return None;
        }
        let mutations = self.windows.to_judge(&self.mutations, prepare, self.segment);
        let silent = prepare.answers.those(|owner| !owner.has_answered());
        let has_committed = prepare.decision.is_some_and(|(_, decided)| decided == Some(true));
        let meaning = |base: Record| base.intent().map_or(base, |intent| intent.meaning(has_committed));
        let (version, base) = (prepare.version, prepare.base.take().map(meaning));
        let has_value = base.as_ref().is_some_and(|base| base.visible(time.now_ms).is_some());
        let base_version = base.as_ref().map_or(Version::ABSENT, |base| base.version);
        let expires_at_ms = base.as_ref().and_then(|base| base.expires_at_ms);
        self.step = Step::Judge { version, base: base_version, has_value, expires_at_ms, silent };
        let time = if planted(Mutant::JudgedByEarlyTime) { self.time } else { time };
        Some(Judging { key, mutations, base, version, time })
    }

    /// Writes the result of [`Update::judging`].
    pub fn judged(&mut self, judged: Judged, now: Moment, out: &mut Vec<Action>) {
        let Step::Judge { version, base, has_value, expires_at_ms, silent } = &self.step else { return };
        if self.outcome.is_some() || judged.record.version != *version {
            return;
        }
        if now >= self.terms.judge_by && !planted(Mutant::JudgedAfterDeadline) {
            self.outcome = Some(self.nothing_done());
            return;
        }
        if judged.record.is_lost_at(judged.now_ms) && !planted(Mutant::LostValueRenewed) {
            self.outcome = Some(Outcome::ValueLost);
            return;
        }
        let (layout, record) = (self.layout.clone(), judged.record.clone());
        let mut write =
            Write::under_lock(self.me, layout, self.segment, record, judged.renews(), self.terms, out)
                .labelled(
                    self.windows.label(Label::after(*base).with_value_found(*has_value), &judged.effects),
                );
        write.observe(&|id| self.liveness(id));
        let starts_ttl = judged.record.expires_at_ms.is_some_and(|at_ms| Some(at_ms) != *expires_at_ms);
        self.step = Step::Write { write, judged, base: *base, starts_ttl, silent: silent.clone() };
    }

    /// The version for which owners are asked to lock the key, or that they are asked to store.
    fn version(&self) -> Option<Version> {
        match &self.step {
            Step::Prepare(prepare) => Some(prepare.version),
            Step::Judge { version, .. } => Some(*version),
            Step::Write { judged, .. } => Some(judged.record.version),
            _ => None,
        }
    }

    /// What comes of the mutations, if none of them can be made to this record.
    fn unmet(&self, record: Option<&Record>) -> Option<Vec<Effect>> {
        if record.is_some_and(Record::is_intent) || self.windows.has_repeats() {
            return None;
        }
        self.mutations.iter().map(|mutation| mutation.unmet(record, self.time.now_ms)).collect()
    }

    fn note(&mut self, liveness: &dyn Fn(NodeId) -> Liveness) {
        let owners = everyone(&self.layout.owner_sets(self.segment)).into_iter();
        self.unresponsive =
            owners.map(|id| (id, liveness(id))).filter(|(_, seen)| *seen != Liveness::Up).collect();
    }

    fn liveness(&self, owner: NodeId) -> Liveness {
        self.unresponsive.iter().find(|(id, _)| *id == owner).map_or(Liveness::Up, |(_, seen)| *seen)
    }

    /// Whether an owner that is up has not answered the first step yet.
    fn awaits_more(&self, prepare: &Prepare) -> bool {
        prepare.answers.missing().any(|owner| self.liveness(owner.id) == Liveness::Up)
    }

    fn stamp(&mut self, out: &mut Vec<Action>) {
        self.step = Step::Stamp;
        out.push(Action::Stamp);
    }

    /// Begins an attempt with a new version.
    fn prepare(&mut self, version: Version, now: Moment, out: &mut Vec<Action>) {
        self.attempts += 1;
        self.refused_at = None;
        self.step = Step::Prepare(Prepare::start(version, self.layout.clone(), self.segment, now, out));
    }

    /// This node's own copy was read.
    fn looked(&mut self, answer: Answer, version: Version, now: Moment, out: &mut Vec<Action>) {
        if std::mem::take(&mut self.backs_off) {
            return self.pause(now);
        }
        let Answer::Record(record) = answer else { return self.prepare(version, now, out) };
        let locked_for = record.as_ref().and_then(|record| record.promised);
        let is_at_work =
            |node| node != self.me.low() && self.unresponsive.iter().all(|(id, _)| id.low() != node);
        if let Some(locked_for) = locked_for.filter(|locked_for| is_at_work(locked_for.node)) {
            let locks = Locks::found(self.locks, locked_for, now);
            self.locks = Some(locks);
            if locks.may_end(&self.terms, now) && now < self.terms.patience {
                self.step = Step::Pause(now);
                return;
            }
        }
        let record = record.and_then(|record| record.unlocked());
        if self.has_read || self.unmet(record.as_ref()).is_none() {
            return self.prepare(version, now, out);
        }
        self.has_read = true;
        let seen = |id| self.liveness(id);
        let read = Read::start(self.me, self.layout.clone(), self.segment, self.terms, now, &seen, out);
        self.step = Step::Read(read);
    }

    /// The outcome of a request that has run out of time before it sent a record.
    fn nothing_done(&self) -> Outcome<Updated> {
        if self.attempts > 1 { Outcome::Locked } else { Outcome::Unavailable }
    }

    /// Goes on to the next step if this one has ended.
    fn advance(&mut self, now: Moment, out: &mut Vec<Action>) {
        match &self.step {
            Step::Read(read) => match read.outcome() {
                None => {}
                Some(Outcome::Done(record, _)) => {
                    let record = record.cloned();
                    match self.unmet(record.as_ref()) {
                        Some(effects) => {
                            let updated = Updated { record, effects, now_ms: self.time.now_ms };
                            self.outcome = Some(Outcome::Done(updated, Consistency::Quorum));
                        }
                        None => self.stamp(out),
                    }
                }
                Some(Outcome::TimedOut) => self.outcome = Some(self.nothing_done()),
                Some(_) => self.stamp(out),
            },
            Step::Prepare(prepare) => match prepare.verdict() {
                Verdict::Pending if self.is_refused(prepare, now) => self.pause(now),
                Verdict::Pending => {}
                // The owners have checked only the last stamp. The first one is a lock's token, too.
                Verdict::Met if !prepare.is_above_base(self.stamps) => self.stamp(out),
                Verdict::Met if self.seeks_value(prepare) && now < self.terms.patience => {}
                Verdict::Met if self.was_refused_notes(prepare) && self.relocks < MOST_RELOCKS => {
                    self.relocks += 1;
                    self.stamp(out);
                }
                Verdict::Met if self.seeks_notes(prepare, now) => {}
                Verdict::Met => self.judge(out),
                Verdict::Lost if !prepare.no_space.is_empty() => self.outcome = Some(Outcome::NoSpace),
                Verdict::Lost => self.pause(now),
            },
            Step::Write { write, judged, .. } => {
                let Some(outcome) = write.outcome() else { return };
                self.outcome = match outcome {
                    Outcome::Done((), consistency) => {
                        let Judged { record, effects, now_ms } = judged.clone();
                        Some(Outcome::Done(Updated { record: Some(record), effects, now_ms }, *consistency))
                    }
                    // Nothing would have changed, so the request can begin again.
                    Outcome::Aborted | Outcome::Collected if judged.renews() => return self.pause(now),
                    Outcome::Aborted if planted(Mutant::UpdateBegunAgain) => return self.pause(now),
                    _ if judged.renews() => Some(self.nothing_done()),
                    Outcome::NoSpace => Some(Outcome::NoSpace),
                    Outcome::TimedOut => Some(Outcome::TimedOut),
                    Outcome::Collected => Some(Outcome::Collected),
                    Outcome::Aborted
                    | Outcome::Unavailable
                    | Outcome::Locked
                    | Outcome::ValueLost
                    | Outcome::OverAllowance(_) => Some(Outcome::Aborted),
                };
            }
            Step::Look(..) | Step::Pause(_) | Step::Stamp | Step::Judge { .. } => {}
        }
    }

    /// The key is locked. Asks to judge the mutations, once it is known what the base stands for.
    fn judge(&mut self, out: &mut Vec<Action>) {
        let Step::Prepare(prepare) = &mut self.step else { return };
        let Some(intent) = prepare.base.as_ref().and_then(Record::intent) else {
            return out.push(Action::Judge);
        };
        match prepare.decision {
            Some((_, None)) => {}
            Some((of, Some(_))) if of == intent.new.version => out.push(Action::Judge),
            _ => {
                prepare.decision = Some((intent.new.version, None));
                out.push(Action::Decide(prepare.version, intent.attempt));
            }
        }
    }

    /// Whether the value of the base is lost, and an owner may still send a good copy.
    fn seeks_value(&self, prepare: &Prepare) -> bool {
        prepare.base.as_ref().is_some_and(Record::is_lost)
            && prepare.answers.missing().any(|it| !self.unresponsive.contains(&(it.id, Liveness::Down)))
    }

    /// Whether the fate of a repeat is unknown, and the notes of another owner may still show it.
    fn seeks_notes(&self, prepare: &Prepare, now: Moment) -> bool {
        self.windows.has_repeats()
            && now < prepare.granted_at + self.terms.last_answers()
            && self.awaits_more(prepare)
            && self.windows.is_in_doubt(prepare, self.segment)
    }

    /// The same for an owner that has refused the lock. Only a grant brings notes, so that needs a newer version.
    fn was_refused_notes(&self, prepare: &Prepare) -> bool {
        self.refused_at.is_some()
            && self.windows.is_in_doubt(prepare, self.segment)
            && !planted(Mutant::RefusedNotesForgone)
    }

    /// Whether an owner has refused to lock the key, and the others had enough time to answer.
    fn is_refused(&self, prepare: &Prepare, now: Moment) -> bool {
        self.refused_at.is_some_and(|at| now >= at + self.terms.last_answers() || !self.awaits_more(prepare))
    }

    /// Begins again after a pause of a length that differs from node to node.
    fn pause(&mut self, now: Moment) {
        let longest = (PAUSE * (1 << self.attempts.min(10))).min(MAX_PAUSE);
        let luck = (self.me.low() ^ now.as_nanos() as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 48;
        self.step = Step::Pause(now + longest / 4 + longest * luck as u32 / (1 << 16));
    }
}

impl Machine for Update {
    fn has_ended(&self) -> bool {
        self.outcome.is_some()
    }

    fn epoch(&self) -> Epoch {
        match &self.step {
            Step::Write { write, .. } => write.epoch(),
            _ => self.layout.epoch,
        }
    }

    fn awaited(&self) -> Owners {
        match &self.step {
            Step::Look(..) => Owners::from_iter([self.me]),
            Step::Read(read) => read.awaited(),
            Step::Prepare(prepare) if prepare.decision.is_none() => prepare.answers.awaited(),
            Step::Write { write, .. } => write.awaited(),
            Step::Prepare(_) | Step::Pause(_) | Step::Stamp | Step::Judge { .. } => Owners::new(),
        }
    }

    fn annex(&self, ask: &Ask) -> &[u8] {
        match (ask, &self.step) {
            (Ask::Prepare(_), _) => self.windows.floor(),
            (_, Step::Write { write, .. }) => write.annex(ask),
            _ => &[],
        }
    }

    fn answered(&mut self, from: NodeId, epoch: Epoch, answer: Answer, now: Moment, out: &mut Vec<Action>) {
        if self.outcome.is_some() {
            return;
        }
        if let Answer::Promised(newer) | Answer::Superseded(newer) = answer
            && epoch == self.layout.epoch
        {
            if self.version().is_some_and(|version| newer.hlc < version.hlc) {
                return; // A late answer to an earlier attempt.
            }
            self.refused_at.get_or_insert(now);
            self.above = self.above.max(newer.hlc.saturating_add(at_ms(LEAP_MS)));
        }
        match &mut self.step {
            Step::Read(read) => read.answered(from, epoch, answer, now, out),
            // A late grant stores no record, and the owner's next answer is about the record.
            Step::Write { judged, silent, .. } if is_grant_of(&answer, judged.record.version) => {
                silent.retain(|id| *id != from);
            }
            Step::Write { write, silent, .. } => {
                // This may be the answer to the earlier question. Then the owner may still store the record.
                let is_unclear = matches!(answer, Answer::NoSpace | Answer::Unsent) && silent.contains(&from);
                let answer = if is_unclear { Answer::Silence } else { answer };
                write.answered(from, epoch, answer, now, out);
            }
            Step::Look(version, _) => {
                let version = *version;
                if from == self.me {
                    self.looked(answer, version, now, out);
                }
            }
            Step::Pause(_) | Step::Stamp | Step::Judge { .. } => {}
            Step::Prepare(prepare) => {
                if prepare.answers.counts(from, epoch, &answer, out) {
                    prepare.answered(from, answer, now);
                }
            }
        }
        self.advance(now, out);
    }

    fn installed(
        &mut self,
        layout: Arc<Layout>,
        now: Moment,
        liveness: &dyn Fn(NodeId) -> Liveness,
        out: &mut Vec<Action>,
    ) {
        if self.outcome.is_some() || layout.epoch <= self.layout.epoch {
            return;
        }
        self.layout = layout.clone();
        self.windows.installed(&layout);
        self.note(liveness);
        match &mut self.step {
            Step::Read(read) => read.installed(layout, now, liveness, out),
            Step::Write { write, .. } => write.installed(layout, now, liveness, out),
            Step::Look(..) | Step::Pause(_) | Step::Stamp => {}
            // The locks of this request may have been collected since.
            Step::Prepare(prepare) if layout.collected > prepare.began => self.stamp(out),
            Step::Judge { .. } => self.stamp(out),
            Step::Prepare(prepare) => prepare.begin_again(layout, self.segment, now, out),
        }
        self.advance(now, out);
    }

    fn tick(&mut self, now: Moment, out: &mut Vec<Action>) {
        if self.outcome.is_some() {
            return;
        }
        match &mut self.step {
            Step::Read(read) => read.tick(now, out),
            Step::Write { write, .. } => write.tick(now, out),
            Step::Pause(until) if now >= *until => self.stamp(out),
            Step::Look(version, since) => {
                let version = *version;
                if now >= *since.get_or_insert(now) + LONGEST_LOOK {
                    self.looked(Answer::Silence, version, now, out);
                }
            }
            Step::Pause(_) | Step::Stamp | Step::Judge { .. } => {}
            Step::Prepare(prepare) => prepare.ask(now, out),
        }
        self.advance(now, out);
        let sent = matches!(self.step, Step::Write { .. });
        if self.outcome.is_none() && !sent && now >= self.terms.judge_by {
            self.outcome = Some(self.nothing_done());
        }
    }
}

fn is_grant_of(answer: &Answer, version: Version) -> bool {
    matches!(answer, Answer::Granted(granted, _) | Answer::GrantedWithNotes(granted, _) if *granted == version)
}

#[cfg(test)]
mod tests;
