//! What a conditional write does with a key: its condition, and its edit. Both only depend on the record that the key
//! has. The leader of its [set](crate::sets) finds that record and writes the new one.

use crate::record::structure::Kind;
use crate::record::ttl::Ttl;
use crate::record::wall::Time;
use crate::record::{Record, Version};
use bytes::Bytes;

/// What the key must be like.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Condition {
    /// It has no value.
    Absent,
    /// It has a value.
    Present,
    /// Its value has this version.
    Version(Version),
}

/// What happens to the key if the condition holds.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Edit {
    /// It gets this value.
    Put {
        /// The value.
        value: Bytes,
        /// Its MIME type; may be empty.
        content_type: String,
        /// When it expires.
        ttl: Option<Ttl>,
    },
    /// It is deleted.
    Delete,
    /// Its value is a decimal number, to which this one is added. A key without a value counts as 0.
    Increment {
        /// The number to add.
        by: i64,
        /// When a new value expires. An existing one keeps its expiry.
        ttl: Option<Ttl>,
    },
    /// Its value expires after this time, or never.
    Touch(Option<Ttl>),
    /// Nothing. This only unlocks the owners' copies, for a read.
    Nothing,
}

/// A condition and an edit.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Change {
    /// The condition, if there is one.
    pub condition: Option<Condition>,
    /// The edit.
    pub edit: Edit,
}

/// Why a change was not made.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unmet {
    /// The condition does not hold.
    Condition,
    /// The value to increment is not a number.
    NotANumber,
    /// The value to increment is a [structure](crate::record::structure).
    Structure,
    /// The sum is out of range.
    Overflow,
}

impl Change {
    /// Why the change can't be made to this record at the time `now_ms`, in milliseconds since 1970.
    pub fn unmet(&self, record: Option<&Record>, now_ms: u64) -> Option<Unmet> {
        let there = record.filter(|record| record.visible(now_ms).is_some());
        let holds = match self.condition {
            None => true,
            Some(Condition::Absent) => there.is_none(),
            Some(Condition::Present) => there.is_some(),
            Some(Condition::Version(version)) => there.is_some_and(|r| r.shown_version() == version),
        };
        match self.edit {
            _ if !holds => Some(Unmet::Condition),
            Edit::Touch(_) if there.is_none() => Some(Unmet::Condition),
            Edit::Increment { by, .. } => sum(there, by).err(),
            _ => None,
        }
    }

    /// The record that replaces this one.
    pub fn apply(&self, record: Option<&Record>, version: Version, time: Time) -> Result<Record, Unmet> {
        if let Some(why) = self.unmet(record, time.now_ms) {
            return Err(why);
        }
        let there = record.filter(|record| record.visible(time.now_ms).is_some());
        let expires = |ttl: Option<Ttl>| ttl.map(|ttl| ttl.expires_at_ms(time));
        let new = Record::tombstone(version);
        Ok(match &self.edit {
            Edit::Put { value, content_type, ttl } => Record {
                value: Some(value.clone()),
                content_type: content_type.clone(),
                expires_at_ms: expires(*ttl),
                ..new
            },
            Edit::Delete => new,
            Edit::Increment { by, ttl } => {
                let value = Some(sum(there, *by)?.to_string().into());
                match there {
                    Some(there) => Record { version, renews: None, value, ..there.clone() },
                    None => Record { value, expires_at_ms: expires(*ttl), ..new },
                }
            }
            Edit::Touch(ttl) => {
                let there = there.cloned().unwrap_or_else(|| new.clone());
                Record { version, renews: None, expires_at_ms: expires(*ttl), ..there }
            }
            Edit::Nothing => renewed(record, version),
        })
    }
}

/// The same content as that of `record`, with a newer version. Clients still see the old version.
pub fn renewed(record: Option<&Record>, version: Version) -> Record {
    match record {
        Some(record) => Record { version, renews: Some(record.shown_version()), ..record.clone() },
        None => Record::placeholder(version),
    }
}

/// The number that a value is written as.
pub fn number(record: &Record) -> Option<i64> {
    std::str::from_utf8(record.value.as_ref()?).ok()?.parse().ok()
}

/// The value of a counter after this number was added.
fn sum(there: Option<&Record>, by: i64) -> Result<i64, Unmet> {
    let Some(there) = there else { return Ok(by) };
    if Kind::of_any(&there.content_type).is_some() {
        return Err(Unmet::Structure);
    }
    number(there).ok_or(Unmet::NotANumber)?.checked_add(by).ok_or(Unmet::Overflow)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Time = Time::new(1_000, 1_100);

    fn at(hlc: u64) -> Version {
        Version { hlc, node: 1 }
    }

    fn check(condition: Option<Condition>, record: Option<&Record>, expected: Option<Unmet>) {
        let change = Change { condition, edit: Edit::Delete };
        assert_eq!(change.unmet(record, NOW.now_ms), expected, "{condition:?} {record:?}");
    }

    #[test]
    fn conditions_see_what_a_read_would_return() {
        let value = Record::value(at(5), "x");
        let expired = Record { expires_at_ms: Some(NOW.now_ms), ..value.clone() };
        let renewed = renewed(Some(&value), at(9));
        let failed = Some(Unmet::Condition);
        for gone in [None, Some(&Record::tombstone(at(5))), Some(&expired)] {
            check(Some(Condition::Absent), gone, None);
            check(Some(Condition::Present), gone, failed);
            check(Some(Condition::Version(at(5))), gone, failed);
        }
        for there in [&value, &renewed] {
            check(Some(Condition::Absent), Some(there), failed);
            check(Some(Condition::Present), Some(there), None);
            check(Some(Condition::Version(at(5))), Some(there), None);
            check(Some(Condition::Version(at(9))), Some(there), failed);
            check(None, Some(there), None);
        }
    }

    #[test]
    fn increments_add_to_decimal_numbers_only() {
        let added = |value: Option<&str>, by| {
            let record = value.map(|value| Record::value(at(5), value.to_owned()));
            let change = Change { condition: None, edit: Edit::Increment { by, ttl: None } };
            let record = change.apply(record.as_ref(), at(6), NOW)?;
            Ok(String::from_utf8(record.value.unwrap().to_vec()).unwrap())
        };
        assert_eq!(added(None, -3), Ok("-3".into()));
        assert_eq!(added(Some("41"), 1), Ok("42".into()));
        for bad in ["", "x", " 41", "41 ", "41\n", "4.5", "99999999999999999999"] {
            assert_eq!(added(Some(bad), 1), Err(Unmet::NotANumber), "{bad}");
        }
        assert_eq!(added(Some("9223372036854775807"), 1), Err(Unmet::Overflow));
    }

    #[test]
    fn an_increment_keeps_the_expiry_and_touch_changes_only_that() {
        let ttl = |ms| Some(Ttl::from_ms(ms).unwrap());
        let old = Record {
            expires_at_ms: Some(5_000),
            content_type: "text/plain".into(),
            ..Record::value(at(5), "1")
        };
        let apply = |edit, record| Change { condition: None, edit }.apply(record, at(0), NOW);
        let more = apply(Edit::Increment { by: 1, ttl: ttl(9) }, Some(&old)).unwrap();
        assert_eq!((more.expires_at_ms, &*more.content_type), (Some(5_000), "text/plain"));
        let new = apply(Edit::Increment { by: 1, ttl: ttl(9) }, None).unwrap();
        assert_eq!(new.expires_at_ms, Some(1_109));
        let touched = apply(Edit::Touch(ttl(7)), Some(&old)).unwrap();
        assert_eq!(touched, Record { version: at(0), expires_at_ms: Some(1_107), ..old.clone() });
        assert_eq!(apply(Edit::Touch(None), Some(&old)).unwrap().expires_at_ms, None);
        assert_eq!(apply(Edit::Touch(None), None), Err(Unmet::Condition));
    }
}
