//! What a conditional write does for [repeats](crate::repeat): it finds out their fates, and leaves receipts.

use super::prepare::Prepare;
use crate::mutants::{Mutant, planted};
use crate::record::Version;
use crate::record::clock::Stamp;
use crate::record::wall::JUMP_MS;
use crate::repeat::Window;
use crate::repeat::fate::{Fate, History};
use crate::repeat::label::Label;
use crate::request::judge::{Effect, Mutation};
use crate::ring::layout::Layout;
use crate::ring::token::Segment;
use std::sync::Arc;

/// The windows of a conditional write's mutations, in their order.
#[derive(Debug, Default)]
pub(crate) struct Windows {
    all: Vec<Option<Window>>,
    /// If there are repeats: the lowest of their floors as an annex, and the layouts so far.
    repeats: Option<([u8; size_of::<Stamp>()], History)>,
    /// The version of a record whose write is judged again, because its time to live has started too early.
    rewritten: Option<Version>,
}

impl Windows {
    pub(crate) fn new(all: Vec<Option<Window>>, history: &History) -> Self {
        let floor = all.iter().flatten().filter(|it| it.is_repeat).map(|it| it.floor).min();
        Windows { all, repeats: floor.map(|floor| (floor.to_be_bytes(), history.clone())), rewritten: None }
    }

    pub(crate) fn rewriting(self, rewritten: Option<Version>) -> Self {
        Windows { rewritten, ..self }
    }

    pub(crate) fn has_repeats(&self) -> bool {
        self.repeats.is_some()
    }

    /// The annex that asks the owners for their notes, if these are needed.
    pub(super) fn floor(&self) -> &[u8] {
        self.repeats.as_ref().map_or(&[], |(floor, _)| floor)
    }

    pub(super) fn installed(&mut self, layout: &Arc<Layout>) {
        self.repeats.iter_mut().for_each(|(_, history)| history.add(layout.clone()));
    }

    /// The fates of the mutations, if any are repeats. A first attempt has no earlier ones.
    fn fates(&self, prepare: &Prepare, segment: Segment) -> Vec<Fate> {
        let Some((_, history)) = &self.repeats else { return Vec::new() };
        let base = prepare.base.as_ref().map_or(Version::ABSENT, |base| base.version);
        let mut fate = prepare.evidence.fates(base, history, segment);
        self.all
            .iter()
            .map(|window| window.as_ref().filter(|it| it.is_repeat).map_or(Fate::Never, &mut fate))
            .collect()
    }

    pub(super) fn is_in_doubt(&self, prepare: &Prepare, segment: Segment) -> bool {
        self.fates(prepare, segment).contains(&Fate::Unknown)
    }

    /// The mutations, without those that may have been judged before.
    pub(super) fn to_judge(
        &self,
        mutations: &[Mutation],
        prepare: &Prepare,
        segment: Segment,
    ) -> Vec<Mutation> {
        let mut fates = self.fates(prepare, segment).into_iter();
        // A record that was written back doesn't count: a repeat at another node may have acknowledged its version.
        let is_rewritten = prepare.base.as_ref().is_some_and(|it| Some(it.version) == self.rewritten);
        let to_judge = |mutation: &Mutation| match fates.next() {
            None | Some(Fate::Never) => mutation.clone(),
            Some(_) if is_rewritten => mutation.clone(),
            Some(Fate::Done(effect)) if has_expired_early(mutation, &effect, prepare) => {
                Mutation::Earlier(None)
            }
            Some(Fate::Done(effect)) => Mutation::Earlier(Some(Box::new(effect))),
            Some(Fate::Unknown) => Mutation::Earlier(None),
        };
        mutations.iter().map(to_judge).collect()
    }

    /// Adds the receipts for these effects to the label of their record.
    pub(super) fn label(&self, mut label: Label, effects: &[Effect]) -> Label {
        for (window, effect) in self.all.iter().zip(effects) {
            let is_judged_repeat = |window: &Window| {
                window.is_repeat
                    && !matches!(effect, Effect::Earlier(_))
                    && !planted(Mutant::UnchangedRepeatLeavesNoReceipt)
            };
            if let Some(window) = window.filter(|window| effect.changes() || is_judged_repeat(window)) {
                label.add(window.id, effect);
            }
        }
        label
    }
}

/// Whether the value of a put has expired sooner than its time to live allows, because its coordinator's time was behind.
fn has_expired_early(mutation: &Mutation, effect: &Effect, prepare: &Prepare) -> bool {
    let (Mutation::Change(change), Effect::Changed(version, _)) = (mutation, effect) else { return false };
    change.started_ttl().is_some_and(|ttl| ttl.as_ms() > JUMP_MS.unsigned_abs())
        && prepare.evidence.was_found_expired(*version)
        && !planted(Mutant::ReplacedEarlyExpiryAcknowledged)
}
