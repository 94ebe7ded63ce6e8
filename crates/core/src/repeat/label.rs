//! Labels: what a coordinator says about a record that it has made.
//!
//! Owners keep a label as it is, and nodes of other versions read it. So its format must not change. Numbers are
//! big-endian. It begins with the byte 0, or with another byte and the version of the record's base (16). That byte is 2
//! if the base had no value when it was judged, and 1 otherwise. Each receipt then has the id of its
//! write (8), its kind (1), and a body:
//!
//! | kind | body |
//! |---|---|
//! | 0 changed, with the record's version and without output | nothing |
//! | 1 changed | the stamp (8), and the output (2 + n) |
//! | 2 unchanged | the output (2 + n) |
//! | 3 unmet | the reason (1), and the version of the key's value or zeros (16) |
//! | 4 a result that is not kept | nothing |

use super::WriteId;
use crate::mutants::{Mutant, planted};
use crate::record::Version;
use crate::request::change::Unmet;
use crate::request::judge::Effect;
use bytes::{Buf, Bytes};
use smallvec::SmallVec;

const BASE_WITHOUT_VALUE: u8 = 2;

const PLAIN: u8 = 0;
const CHANGED: u8 = 1;
const UNCHANGED: u8 = 2;
const UNMET: u8 = 3;
const NOT_KEPT: u8 = 4;

/// The reasons for which a change is not made, by their numbers.
const REASONS: [Unmet; 4] = [Unmet::Condition, Unmet::NotANumber, Unmet::Structure, Unmet::Overflow];

/// The longest output of a program that a receipt keeps. Longer ones would push other notes out.
const MOST_OUTPUT: usize = 1 << 10;

/// A label of this size keeps no more results, only ids.
const MOST_BYTES: usize = 128 << 10;

/// A label that is being made. That of a plain write needs no allocation.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Label(SmallVec<u8, 16>);

impl Label {
    /// The label of a record that directly follows this one. [`Version::ABSENT`] says nothing about earlier records:
    /// the write had no lock, or the key's last record may have been collected.
    pub fn after(base: Version) -> Self {
        let mut label = Label::default();
        match base == Version::ABSENT && !planted(Mutant::AbsentBaseSkips) {
            true => label.0.push(0),
            false => {
                label.0.push(1);
                label.put_version(base);
            }
        }
        label
    }

    /// Says whether the base had a value when it was judged.
    pub(crate) fn with_value_found(mut self, has_found: bool) -> Self {
        if !has_found && self.0[0] != 0 {
            self.0[0] = BASE_WITHOUT_VALUE;
        }
        self
    }

    /// Adds the receipt of a write whose change has made the record.
    pub fn with_change(mut self, id: WriteId) -> Self {
        self.begin(id, PLAIN);
        self
    }

    /// Adds the receipt of a write that was judged for the record.
    pub fn add(&mut self, id: WriteId, effect: &Effect) {
        match effect {
            _ if self.0.len() >= MOST_BYTES => self.begin(id, NOT_KEPT),
            Effect::Changed(version, output) if output.len() <= MOST_OUTPUT => {
                self.begin(id, CHANGED);
                self.0.extend(&version.hlc.to_be_bytes());
                self.put_output(output);
            }
            Effect::Unchanged(output) if output.len() <= MOST_OUTPUT => {
                self.begin(id, UNCHANGED);
                self.put_output(output);
            }
            Effect::Unmet(why, current) => {
                self.begin(id, UNMET);
                self.0.extend(REASONS.iter().position(|reason| reason == why).map(|at| at as u8));
                self.put_version(current.unwrap_or_default());
            }
            _ => self.begin(id, NOT_KEPT),
        }
    }

    /// Its bytes.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    fn begin(&mut self, id: WriteId, kind: u8) {
        self.0.extend(&id.to_be_bytes());
        self.0.push(kind);
    }

    fn put_version(&mut self, Version { hlc, node }: Version) {
        self.0.extend([hlc.to_be_bytes(), node.to_be_bytes()].as_flattened());
    }

    fn put_output(&mut self, output: &[u8]) {
        self.0.extend(&(output.len() as u16).to_be_bytes());
        self.0.extend(output);
    }
}

/// What a label says.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Labelled {
    /// The record that its own directly follows, if that is known.
    pub base: Option<Version>,
    /// Whether that record was deleted or had expired when it was judged.
    pub(crate) lacked_value: bool,
    /// The writes that were judged for its record, each with its result if that was kept.
    pub receipts: Vec<(WriteId, Option<Effect>)>,
}

impl Labelled {
    /// Reads the label of the record of this version; `None` if it is empty or invalid.
    pub fn read(mut label: Bytes, version: Version) -> Option<Self> {
        let first = label.try_get_u8().ok()?;
        let base = if first == 0 { None } else { Some(take_version(&mut label)?) };
        let mut receipts = Vec::new();
        while !label.is_empty() {
            let id = label.try_get_u64().ok()?;
            let effect = match label.try_get_u8().ok()? {
                PLAIN => Some(Effect::Changed(version, Bytes::new())),
                CHANGED => {
                    let version = Version { hlc: label.try_get_u64().ok()?, ..version };
                    Some(Effect::Changed(version, take_output(&mut label)?))
                }
                UNCHANGED => Some(Effect::Unchanged(take_output(&mut label)?)),
                UNMET => {
                    let why = *REASONS.get(usize::from(label.try_get_u8().ok()?))?;
                    Some(Effect::Unmet(
                        why,
                        Some(take_version(&mut label)?).filter(|it| *it != Version::ABSENT),
                    ))
                }
                NOT_KEPT => None,
                _ => return None,
            };
            receipts.push((id, effect));
        }
        Some(Labelled { base, lacked_value: first == BASE_WITHOUT_VALUE, receipts })
    }
}

pub(super) fn take_version(bytes: &mut Bytes) -> Option<Version> {
    Some(Version { hlc: bytes.try_get_u64().ok()?, node: bytes.try_get_u64().ok()? })
}

fn take_output(bytes: &mut Bytes) -> Option<Bytes> {
    let length = usize::from(bytes.try_get_u16().ok()?);
    (length <= bytes.len()).then(|| bytes.split_to(length))
}

#[cfg(test)]
mod tests {
    use super::*;

    const VERSION: Version = Version { hlc: 9, node: 2 };
    const BASE: Version = Version { hlc: 5, node: 1 };

    fn read(label: &[u8]) -> Option<Labelled> {
        Labelled::read(Bytes::copy_from_slice(label), VERSION)
    }

    #[test]
    fn a_receipt_keeps_its_result_unless_that_is_large() {
        let kept = [
            Effect::Changed(Version { hlc: 8, ..VERSION }, "7".into()),
            Effect::Unchanged(vec![1; MOST_OUTPUT].into()),
            Effect::Unmet(Unmet::Condition, Some(BASE)),
            Effect::Unmet(Unmet::Overflow, None),
        ];
        let large = Effect::Changed(VERSION, vec![1; MOST_OUTPUT + 1].into());
        let mut label = Label::after(BASE);
        kept.iter().chain([&large]).zip(1..).for_each(|(effect, id)| label.add(id, effect));
        let receipts = (1..).zip(kept.map(Some).into_iter().chain([None])).collect();
        assert_eq!(
            read(label.as_bytes()),
            Some(Labelled { base: Some(BASE), lacked_value: false, receipts })
        );
        assert_eq!(read(&label.as_bytes()[..label.0.len() - 1]), None, "it is cut off");
    }

    #[test]
    fn the_format_stays_the_same() {
        assert_eq!(Label::after(Version::ABSENT).with_change(7).as_bytes(), [0, 0, 0, 0, 0, 0, 0, 0, 7, 0]);
        let mut label = Label::after(BASE);
        label.add(7, &Effect::Changed(VERSION, "x".into()));
        let [hlc, node, id, stamp] = [5, 1, 7, 9].map(u64::to_be_bytes);
        assert_eq!(label.as_bytes(), [&[1][..], &hlc, &node, &id, &[1], &stamp, &[0, 1, b'x']].concat());
    }
}
