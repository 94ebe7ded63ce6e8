//! Restores a backup: decides which values it replaces, and whether the result is what the user has asked for.
//!
//! A restore stores each value as a new write. A plain one never mixes the backup with another state of the ring. So it
//! needs another ring that is empty, a ring that equals the backup, or one in which it was interrupted. The ring notes
//! the backup of an unfinished restore, because keys that are still missing look like deleted ones.
//!
//! A *merge* keeps what was written since the backup:
//!
//! 1. In the ring of the backup, the higher version is the later write. No clock takes part.
//! 2. The versions of two rings follow different clocks. So in another ring, a value also has to be older than the
//!    backup by every clock that is known: those of both rings, and those of both tools. If the backup seems to come
//!    from the future, its clocks were wrong, and all values stay.
//! 3. After the restore of Monday's backup, Monday's values look like writes since Tuesday's backup. So the ring lists
//!    its [`Restores`], and a restore fails if what it keeps may come from an older backup.
//!
//! Only another ring gets the [users](UsersStep) of a backup, and it gets them before the keys that they protect.

use crate::mutants::{Mutant, planted};
use crate::record::Version;
use crate::record::clock::{self, MARK_AHEAD_MS, Stamp};
use crate::ring::layout::Layout;
use crate::ring::node::RingId;
use crate::ring::users::{CERTIFIED, Users};
use std::collections::BTreeMap;
use std::time::Duration;

/// If the clocks differ by more, a restore doesn't claim that what it keeps is later. In milliseconds.
const AGREE_MS: u64 = 60_000;

/// For the [stamp](Origin::stamp) of each backup that was restored into a ring, the ring's time when its restore last
/// wrote, in milliseconds since 1970.
pub type Restores = BTreeMap<Stamp, u64>;

/// The ring that gets a backup, and the files of that backup.
pub trait Target {
    /// Why a step has failed.
    type Error;

    /// The ring's time, in milliseconds since 1970.
    fn now_ms(&self) -> u64;

    /// How far the slowest clock of a member is behind the fastest one, or behind that of the tool.
    fn lag_ms(&self) -> u64;

    /// Whether the ring has any key.
    fn has_keys(&mut self) -> impl Future<Output = Result<bool, Self::Error>>;

    /// How the ring differs from the backup. A smaller difference never hides other values or other keys.
    fn compare(&mut self) -> impl Future<Output = Result<Difference, Self::Error>>;

    /// The stamp of the backup whose restore was the last to begin, unless it has ended.
    fn unfinished(&mut self) -> impl Future<Output = Result<Option<Stamp>, Self::Error>>;

    /// Does the [`UsersStep`].
    fn restore_users(&mut self) -> impl Future<Output = Result<(), Self::Error>>;

    /// Notes this stamp as unfinished. Reads the ring's list, and saves it with the changes of `edit`. Returns it,
    /// unless the user may not keep it.
    fn begin(
        &mut self,
        stamp: Stamp,
        edit: impl FnOnce(&mut Restores),
    ) -> impl Future<Output = Result<Option<Restores>, Self::Error>>;

    /// Stores the values of the backup. Returns for how many keys the ring keeps other ones.
    fn store(&mut self, replaces: Replaces) -> impl Future<Output = Result<u64, Self::Error>>;

    /// Counts the keys that are not in the backup.
    fn count_others(&mut self) -> impl Future<Output = Result<u64, Self::Error>>;

    /// Deletes them.
    fn delete_others(&mut self) -> impl Future<Output = Result<(), Self::Error>>;

    /// Saves the ring's list when all values are stored, and notes that no restore is unfinished.
    fn end(&mut self, restores: &Restores) -> impl Future<Output = Result<(), Self::Error>>;

    /// Tells the nodes that the ring has a backup of this age.
    fn note_backup(&mut self, age: Duration) -> impl Future<Output = ()>;
}

/// Where and when a backup was made.
#[derive(Clone, Debug)]
pub struct Origin {
    /// The ids of its ring: those before forced removals, and then the current one.
    pub rings: Vec<RingId>,
    /// That ring's time, in milliseconds since 1970.
    pub as_of_ms: u64,
    /// The time of its tool. Versions up to 0.4.0 don't save it.
    pub tool_ms: Option<u64>,
    /// The stamp of its highest version.
    pub newest: Stamp,
    /// The list of that ring when the backup began, if it is known.
    pub restores: Option<Restores>,
}

/// What the user has asked for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    /// Restore only if that mixes no two states.
    Plain,
    /// Keep what was written since the backup.
    Merge,
    /// Undo that.
    Exactly {
        /// Whether the user has named the ring, and so means it even if it is another one.
        is_named: bool,
    },
}

/// How a ring differs from a backup, the smallest difference first. Values that have expired don't count.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Difference {
    /// It has exactly the values of the backup.
    None,
    /// It has lost some of these values on a damaged disk.
    LostValues,
    /// It lacks some keys.
    MissingKeys,
    /// It has another value for a key.
    OtherValues,
    /// It has a key that the backup doesn't have.
    OtherKeys,
}

/// What a restore into another ring does about users.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum UsersStep {
    /// It gives the ring those of the backup.
    Restore,
    /// It leaves those of the ring as they are.
    Keep,
    /// It fails, because every client with a certificate would get keys that may have been closed to it.
    Refuse,
}

impl UsersStep {
    /// `saved` is `None` if the backup was made without the right to read the users. `found` are those of the ring.
    pub fn of(saved: Option<&Users>, found: &Users, uses_tls: bool) -> Self {
        // A ring without users may have removed them, and their tokens must stay invalid.
        let is_new = found.revision == 0;
        if is_new && uses_tls && saved.is_some_and(Users::are_in_force) {
            return UsersStep::Restore;
        }
        let may_have_been_limited = saved.is_none_or(|saved| saved.all.contains_key(CERTIFIED));
        if uses_tls && may_have_been_limited && !found.all.contains_key(CERTIFIED) {
            return UsersStep::Refuse;
        }
        UsersStep::Keep
    }
}

/// Which values of a ring a restore or an import replaces.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Replaces {
    /// All of them.
    All,
    /// Those with a lower version than the saved one, and with a stamp below this one.
    Older(Stamp),
    /// Those that differ.
    Different,
}

/// How a restore has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// Nothing was done, because it would delete the keys of another ring.
    OtherRing,
    /// Nothing was done, because the ring has changed, and the user has not said what becomes of that.
    Changed(Difference),
    /// So many keys were written during a plain restore, and keep these values. This is a failure.
    ChangedMeanwhile(u64),
    /// The ring has all values of the backup.
    Restored,
    /// So many keys keep values that were stored later.
    KeptLater(u64),
    /// So many keys keep other values, because the clocks disagree too much to tell which are later.
    KeptUnsure(u64),
    /// So many keys keep values that may be from the backup with this stamp, which may be older. This is a failure.
    KeptOlder(u64, Stamp),
}

impl Replaces {
    /// Whether a saved value replaces the one that the ring has. `is_same` says that their contents are equal.
    pub fn replaces(self, saved: Option<Version>, found: Version, is_same: bool) -> bool {
        match self {
            Replaces::All => true,
            Replaces::Older(before) => Some(found) < saved && found.hlc < before,
            Replaces::Different => !is_same,
        }
    }
}

impl Origin {
    /// Tells a later backup from an earlier one: its time, or its highest version if that is later.
    pub fn stamp(&self) -> Stamp {
        clock::at_ms(self.as_of_ms).max(self.newest)
    }

    /// Whether it was made of this ring, before or after a forced removal.
    fn is_of(&self, layout: &Layout) -> bool {
        self.rings.iter().any(|ring| layout.continues(*ring))
    }

    /// The earliest time that a member of the target may have had during the backup. `None` if there is no telling.
    fn earliest_ms(&self, target: &impl Target) -> Option<u64> {
        let made_ms = self.as_of_ms.min(self.tool_ms.unwrap_or(u64::MAX));
        let lag_ms = if planted(Mutant::SlowClockOverlooked) { 0 } else { target.lag_ms() };
        let is_past = made_ms <= target.now_ms() || planted(Mutant::FutureBackupTrusted);
        is_past.then(|| made_ms.saturating_sub(lag_ms))
    }

    /// The last backup in a list that may be older than this one, and whose restore this one doesn't include.
    fn older_in(&self, restores: &Restores, layout: &Layout, earliest_ms: Option<u64>) -> Option<Stamp> {
        let is_included = |other: Stamp, ended_ms: u64| match &self.restores {
            Some(seen) => seen.get(&other) == Some(&ended_ms),
            None => self.is_of(layout) && Some(ended_ms) < earliest_ms,
        };
        // A restart moves the stamps of a node ahead, even if its clock is right.
        let was_ahead = |other: Stamp, ended_ms: u64| {
            clock::wall_ms(other) > ended_ms.saturating_add(MARK_AHEAD_MS)
                && !planted(Mutant::FastBackupTakenAsLater)
        };
        let mut others = restores.iter().map(|(other, ended_ms)| (*other, *ended_ms));
        let older = others.rfind(|&(other, ended_ms)| {
            other != self.stamp()
                && (other < self.stamp() || was_ahead(other, ended_ms))
                && !is_included(other, ended_ms)
        });
        older.map(|(other, _)| other)
    }
}

/// Restores a backup into the ring of this layout. Running it again does no harm.
pub async fn run<T: Target>(
    target: &mut T,
    layout: &Layout,
    origin: &Origin,
    mode: Mode,
) -> Result<Outcome, T::Error> {
    if mode == (Mode::Exactly { is_named: false }) && !origin.is_of(layout) && target.has_keys().await? {
        return Ok(Outcome::OtherRing);
    }
    let mut difference = None;
    if mode == Mode::Plain && (origin.is_of(layout) || target.has_keys().await?) {
        difference = Some(target.compare().await?);
    }
    if let Some(difference) = difference
        && is_change(target, origin, difference).await?
    {
        return Ok(Outcome::Changed(difference));
    }
    if !origin.is_of(layout) {
        target.restore_users().await?;
    }

    // A forced removal may drop the nodes that knew the highest versions, so a former id is not enough.
    let is_own = origin.rings.last() == Some(&layout.ring);
    let earliest_ms = origin.earliest_ms(target);
    let clocks_disagree = earliest_ms.is_none_or(|earliest_ms| origin.as_of_ms - earliest_ms > AGREE_MS);
    let replaces = match mode {
        Mode::Exactly { .. } => Replaces::Different,
        Mode::Plain | Mode::Merge if is_own || planted(Mutant::VersionsOfTwoRingsCompared) => {
            Replaces::Older(Stamp::MAX)
        }
        Mode::Plain | Mode::Merge => Replaces::Older(earliest_ms.map_or(0, clock::at_ms)),
    };

    let begun_ms = target.now_ms();
    let mut restores =
        target.begin(origin.stamp(), |restores| _ = restores.insert(origin.stamp(), begun_ms)).await?;
    // If nothing is missing, storing could only bring back what is deleted meanwhile.
    let mut kept = if difference == Some(Difference::None) { 0 } else { target.store(replaces).await? };
    if matches!(mode, Mode::Exactly { .. }) {
        target.delete_others().await?;
        // No value of another backup is left.
        restores.iter_mut().for_each(Restores::clear);
    }
    if let Some(restores) = &mut restores {
        restores.insert(origin.stamp(), target.now_ms());
        target.end(restores).await?;
    }
    if !origin.is_of(layout) {
        // Otherwise no alert would notice that the backups of a new ring never begin.
        target.note_backup(Duration::from_millis(target.now_ms().saturating_sub(origin.as_of_ms))).await;
    }

    if mode == Mode::Plain {
        return Ok(if kept == 0 { Outcome::Restored } else { Outcome::ChangedMeanwhile(kept) });
    }
    let older = restores.and_then(|restores| origin.older_in(&restores, layout, earliest_ms));
    if older.is_some() {
        // These may have been deleted between the two backups.
        kept += target.count_others().await?;
    }
    Ok(match older {
        _ if kept == 0 => Outcome::Restored,
        Some(older) => Outcome::KeptOlder(kept, older),
        None if !is_own && clocks_disagree => Outcome::KeptUnsure(kept),
        None => Outcome::KeptLater(kept),
    })
}

/// Whether a difference comes from writes of the ring's clients.
async fn is_change<T: Target>(
    target: &mut T,
    origin: &Origin,
    difference: Difference,
) -> Result<bool, T::Error> {
    if planted(Mutant::ChangedRingRestored) {
        return Ok(false);
    }
    Ok(match difference {
        Difference::None | Difference::LostValues => false,
        Difference::MissingKeys => target.unfinished().await? != Some(origin.stamp()),
        Difference::OtherValues | Difference::OtherKeys => true,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ring::users::User;

    fn users(revision: u64, names: &[&str]) -> Users {
        Users { revision, all: names.iter().map(|name| (name.to_string(), User::default())).collect() }
    }

    #[test]
    fn only_a_ring_that_never_had_users_gets_those_of_a_backup() {
        let step = |found| UsersStep::of(Some(&users(1, &["jobs"])), &found, true);
        assert_eq!(step(users(0, &[])), UsersStep::Restore);
        assert_eq!(step(users(1, &["web"])), UsersStep::Keep);
        assert_eq!(step(users(2, &[])), UsersStep::Keep);
    }

    #[test]
    fn restore_opens_no_keys_to_all_clients_with_a_certificate() {
        let limited = users(1, &[CERTIFIED]);
        let new = users(0, &[]);
        assert_eq!(UsersStep::of(None, &new, true), UsersStep::Refuse);
        assert_eq!(UsersStep::of(Some(&limited), &users(1, &["web"]), true), UsersStep::Refuse);
        assert_eq!(UsersStep::of(None, &limited, true), UsersStep::Keep);
        assert_eq!(UsersStep::of(None, &new, false), UsersStep::Keep);
        assert_eq!(UsersStep::of(Some(&limited), &new, false), UsersStep::Keep);
        assert_eq!(
            UsersStep::of(Some(&users(2, &[])), &new, true),
            UsersStep::Restore,
            "its gates were closed"
        );
        assert_eq!(UsersStep::of(Some(&new), &new, true), UsersStep::Keep);
    }
}
