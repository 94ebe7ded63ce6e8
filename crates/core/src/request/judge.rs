//! Judging: what the changes that waited for a key make of its record.
//!
//! The leader has latched the key, and has read the ring's time once. It applies the changes in order, each to the
//! result of the one before. Only the last result is written, so any number of changes costs one write.
//!
//! Each change has a stamp of its own. So two replies never name one version for different values, and two holders of
//! a lock never get the same token. The last change that is made gets the last of the reserved stamps.

use crate::mutants::{Mutant, planted};
use crate::record::intent::{aborted, is_decision};
use crate::record::wall::Time;
use crate::record::{Record, Version};
use crate::request::change::{Change, Edit, Unmet, renewed};
use bytes::Bytes;

/// The most bytes of a program, or of its output, in a message between nodes. The rest of its 4 MiB is for the key, and
/// for what is in the message already.
pub const MOST_SENT: usize = (4 << 20) - (512 << 10);

/// A change of a key that may depend on its record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Mutation {
    /// A condition and an edit.
    Change(Change),
    /// Commands or a script of Redis. The core doesn't look into it: the caller of [`Judging::judge`] runs it. If it
    /// returns more than this many bytes, it changes nothing and its output is empty.
    Program(Bytes, usize),
}

/// What a program has returned, and how it changes the key.
pub type Ran = (Bytes, Option<Edit>);

/// What came of one mutation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// The key got this version. Has the sum of an increment, or what a program has returned.
    Changed(Version, Bytes),
    /// There was nothing to change. Has what a program has returned.
    Unchanged(Bytes),
    /// The change can't be made. Has the version of the value, if the key has one.
    Unmet(Unmet, Option<Version>),
    /// It needs the key's value, which is [lost](Record::lost).
    ValueLost,
}

/// The mutations of a latched key, with all that they are judged by.
#[derive(Clone, Debug)]
pub struct Judging {
    /// The key.
    pub key: Bytes,
    /// The mutations, in order.
    pub mutations: Vec<Mutation>,
    /// The record that the key has.
    pub base: Option<Record>,
    /// The version with the last reserved stamp. Each mutation has one of the stamps up to this one.
    pub version: Version,
    /// The ring's time after the key was latched.
    pub time: Time,
}

/// The result of [`Judging::judge`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Judged {
    /// The record to write. If nothing has changed, it has the content of the base.
    pub record: Record,
    /// What came of the first mutations. The others were not judged.
    pub effects: Vec<Effect>,
    /// The time by which they were judged, in milliseconds since 1970.
    pub now_ms: u64,
}

impl Mutation {
    /// Whether it needs a value that is lost. Conditions need only the version, and a program decides itself.
    fn lacks_value(&self, record: Option<&Record>, now_ms: u64) -> bool {
        let needs_value =
            matches!(self, Mutation::Change(Change { edit: Edit::Increment { .. } | Edit::Touch(_), .. }));
        needs_value && record.is_some_and(|record| record.is_lost_at(now_ms))
    }
}

impl Effect {
    fn unmet(why: Unmet, record: Option<&Record>, now_ms: u64) -> Self {
        Effect::Unmet(
            why,
            record.filter(|record| record.visible(now_ms).is_some()).map(Record::shown_version),
        )
    }

    /// Whether the mutation has changed the key.
    pub fn changes(&self) -> bool {
        matches!(self, Effect::Changed(..))
    }
}

impl Judged {
    /// Whether the record has the same content as its base.
    pub fn renews(&self) -> bool {
        !self.effects.iter().any(Effect::changes)
    }
}

impl Judging {
    /// The programs among the mutations.
    pub fn programs(&self) -> impl Iterator<Item = &Bytes> {
        self.mutations.iter().filter_map(|mutation| match mutation {
            Mutation::Program(program, _) => Some(program),
            Mutation::Change(_) => None,
        })
    }

    /// Applies the mutations. `run` gets each program, and the record if the key has a value, which may be lost. If it
    /// returns `None`, judging ends before that program, and the mutations from there on wait for the next batch.
    pub fn judge(&self, mut run: impl FnMut(&Bytes, Option<&Record>) -> Option<Ran>) -> Judged {
        let (mut record, now_ms) = (self.base.clone(), self.time.now_ms);
        let mut effects = Vec::with_capacity(self.mutations.len());
        for (mutation, hlc) in self.mutations.iter().zip(first_stamp(self.version, self.mutations.len())..) {
            let version =
                if planted(Mutant::StampShared) { self.version } else { Version { hlc, ..self.version } };
            effects.push(match mutation {
                _ if mutation.lacks_value(record.as_ref(), now_ms) => Effect::ValueLost,
                Mutation::Change(change) => self.apply(change, version, &mut record, None),
                Mutation::Program(program, most_bytes) => {
                    let there = record.as_ref().filter(|record| record.visible(now_ms).is_some());
                    let Some(ran) = run(program, there) else { break };
                    let (output, edit) = if ran.0.len() > *most_bytes { Ran::default() } else { ran };
                    let change = Change { condition: None, edit: edit.unwrap_or(Edit::Nothing) };
                    self.apply(&change, version, &mut record, Some(output))
                }
            });
        }
        let record = match record.filter(|_| effects.iter().any(Effect::changes)) {
            Some(last) => {
                for effect in &mut effects {
                    if let Effect::Changed(version, _) | Effect::Unmet(_, Some(version)) = effect
                        && *version == last.version
                    {
                        *version = self.version;
                    }
                }
                Record { version: self.version, ..last }
            }
            None if self.base.is_none() && is_decision(&self.key) => aborted(self.version),
            None => renewed(self.base.as_ref(), self.version),
        };
        Judged { record, effects, now_ms }
    }

    fn apply(
        &self,
        change: &Change,
        version: Version,
        record: &mut Option<Record>,
        output: Option<Bytes>,
    ) -> Effect {
        if change.edit == Edit::Nothing {
            return Effect::Unchanged(output.unwrap_or_default());
        }
        match change.apply(record.as_ref(), version, self.time) {
            Ok(next) => {
                let sum = || next.value.clone().filter(|_| matches!(change.edit, Edit::Increment { .. }));
                let output = output.or_else(sum).unwrap_or_default();
                *record = Some(next);
                Effect::Changed(version, output)
            }
            Err(why) => Effect::unmet(why, record.as_ref(), self.time.now_ms),
        }
    }
}

/// The first of so many stamps, if the last one is that of this version.
pub(crate) fn first_stamp(version: Version, stamps: usize) -> u64 {
    version.hlc.saturating_sub(stamps.saturating_sub(1) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::change::Condition;

    fn at(hlc: u64) -> Version {
        Version { hlc, node: 1 }
    }

    fn change(condition: Option<Condition>, edit: Edit) -> Mutation {
        Mutation::Change(Change { condition, edit })
    }

    fn put(value: &'static str) -> Edit {
        Edit::Put { value: value.into(), content_type: String::new(), ttl: None }
    }

    fn add(by: i64) -> Mutation {
        change(None, Edit::Increment { by, ttl: None })
    }

    /// Judges under the version 20. A program returns the old value and puts itself, except for "stop".
    fn judge(base: Option<Record>, mutations: Vec<Mutation>) -> Judged {
        let judging = Judging { key: "k".into(), mutations, base, version: at(20), time: Time::default() };
        judging.judge(|program, there| {
            let old = there.and_then(|record| record.value.clone()).unwrap_or_default();
            let edit = Edit::Put { value: program.clone(), content_type: String::new(), ttl: None };
            (program != "stop").then_some((old, Some(edit)))
        })
    }

    #[test]
    fn each_change_sees_those_before_it_and_has_a_stamp_of_its_own() {
        let acquire = || change(Some(Condition::Absent), put("mine"));
        let judged =
            judge(None, vec![acquire(), acquire(), change(None, Edit::Delete), acquire(), acquire()]);
        let changed = |hlc| Effect::Changed(at(hlc), Bytes::new());
        let held = |hlc| Effect::Unmet(Unmet::Condition, Some(at(hlc)));
        assert_eq!(judged.effects, [changed(16), held(16), changed(18), changed(20), held(20)]);
        assert_eq!(judged.record, Record::value(at(20), "mine"));
    }

    #[test]
    fn an_increment_that_is_too_large_fails_alone() {
        let judged = judge(Some(Record::value(at(5), "1")), vec![add(2), add(i64::MAX), add(-5)]);
        let expected = [
            Effect::Changed(at(18), "3".into()),
            Effect::Unmet(Unmet::Overflow, Some(at(18))),
            Effect::Changed(at(20), "-2".into()),
        ];
        assert_eq!(judged.effects, expected);
    }

    #[test]
    fn mutations_after_a_program_that_is_put_off_are_not_judged() {
        let program = |text: &'static str| Mutation::Program(text.into(), usize::MAX);
        let judged = judge(None, vec![add(1), program("7"), program("stop"), add(1)]);
        assert_eq!(
            judged.effects,
            [Effect::Changed(at(17), "1".into()), Effect::Changed(at(20), "1".into())]
        );
        assert_eq!(judged.record, Record::value(at(20), "7"));
    }

    #[test]
    fn a_lost_value_can_only_be_replaced() {
        let touch = change(None, Edit::Touch(None));
        let delete = change(Some(Condition::Version(at(5))), Edit::Delete);
        let judged = judge(Some(Record::value(at(5), "1").lost()), vec![add(1), touch, delete, add(1)]);
        assert_eq!(judged.effects[..2], [Effect::ValueLost, Effect::ValueLost]);
        assert_eq!(judged.record, Record::value(at(20), "1"));
    }

    #[test]
    fn without_a_change_the_base_is_renewed() {
        let base = Record::value(at(5), "x");
        let judged = judge(Some(base.clone()), vec![add(1), change(None, Edit::Nothing)]);
        assert!(judged.renews());
        assert_eq!(judged.record, renewed(Some(&base), at(20)));
    }
}
