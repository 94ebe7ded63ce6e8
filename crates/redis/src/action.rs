//! What a command does with one key. This only depends on the record that the key has.

use super::contents::Across;
use super::number::{NOT_AN_INTEGER, OVERFLOW, Random, decimal_sum};
use super::reply::Reply;
use super::script::Script;
use super::structures::{self, Indexes, Read, Write};
use crate::error::{Code, Error, Unsupported};
use bytes::{Bytes, BytesMut};
use std::sync::{Arc, OnceLock};
use thrifty_core::record::structure::Kind;
use thrifty_core::record::ttl::Ttl;
use thrifty_core::record::wall::Time;
use thrifty_core::record::{MAX_VALUE_BYTES, Record};
use thrifty_core::request::change::{Change, Condition, Edit, number};
use thrifty_core::tree::{Collection, Pages};

pub const WRONG_TYPE: Error =
    Error::fixed(Code::WrongType, "Operation against a key holding the wrong kind of value");

pub(super) const LOST: Error = Error::fixed(
    Code::Lost,
    "the key's value was damaged on a disk, and no owner that is up has a good copy",
);

/// When a value expires.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Expiry {
    Never,
    /// Like the value that it replaces.
    Keep,
    After(Ttl),
    /// In milliseconds since 1970.
    At(u64),
}

/// The condition of a `SET`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum If {
    Absent,
    Present,
    Value(Bytes),
}

/// The conditions of an `EXPIRE`, for the expiry that the value has.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct IfExpiry {
    pub has_none: bool,
    pub has_one: bool,
    /// Than the new one.
    pub is_earlier: bool,
    /// Than the new one. This is true for a value that never expires.
    pub is_later: bool,
}

impl IfExpiry {
    pub(super) const HAS_ONE: Self =
        IfExpiry { has_none: false, has_one: true, is_earlier: false, is_later: false };

    fn holds(self, old_ms: Option<u64>, new_ms: Option<u64>) -> bool {
        let order = old_ms.unwrap_or(u64::MAX).cmp(&new_ms.unwrap_or(u64::MAX));
        let is_refused = if old_ms.is_some() { self.has_none } else { self.has_one };
        !is_refused && (!self.is_earlier || order.is_lt()) && (!self.is_later || order.is_gt())
    }
}

/// How a command says whether it has changed the key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Says {
    /// `OK`, or null.
    Status,
    /// 1 or 0.
    Number,
    /// The value that the key had before.
    OldValue,
}

impl Says {
    pub fn reply(self, changed: bool, old: Option<&Record>) -> Reply {
        match self {
            Says::Status if changed => Reply::OK,
            Says::Status => Reply::Null,
            Says::Number => Reply::Integer(changed.into()),
            Says::OldValue => value(old),
        }
    }
}

/// See the module's documentation.
#[derive(Clone, PartialEq, Debug)]
pub enum Action {
    Get,
    /// The same, but a structure counts as no value.
    GetIfString,
    Length,
    /// The part of the value between two positions, both included. Negative ones count from its end.
    Part(i64, i64),
    Exists,
    Type,
    /// The rest of the time to live. Has the unit of the reply in milliseconds.
    TimeLeft(u64),
    /// When the value expires, since 1970. Has the unit of the reply in milliseconds.
    ExpiresAt(u64),
    Set {
        value: Bytes,
        expiry: Expiry,
        only: Option<If>,
        says: Says,
    },
    /// Writes these bytes at this position.
    Overwrite(usize, Bytes),
    Append(Bytes),
    Delete {
        only: Option<Bytes>,
        says: Says,
    },
    Increment(i64),
    /// The value is a number that may have a point.
    IncrementDecimal(Bytes),
    /// Changes when the value expires, and returns the value.
    GetAndExpire(Expiry),
    Expire(Expiry, IfExpiry),
    Read(Kind, Box<Read>),
    Write(Kind, Box<Write>),
    /// Notes the key's version for the next transaction.
    Watch(Watched),
    Run(Script),
    Across(Box<Across>),
}

/// Gets the condition that a key stays as a `WATCH` has found it. It stays empty if the key can't be read.
pub type Watched = Arc<OnceLock<Condition>>;

/// What consecutive commands share besides their keys.
#[derive(Clone, Default)]
pub struct Workspace {
    pub(super) random: Random,
    pub(super) indexes: Indexes,
    /// Those of the present program. Without them, trees can't be read.
    pub pages: Option<Box<Pages>>,
}

impl Workspace {
    pub fn new(random: Random) -> Self {
        Workspace { random, ..Workspace::default() }
    }

    /// Whether the last command has failed because pages were absent. It runs again when they are there.
    #[inline]
    pub fn lacks_pages(&self) -> bool {
        self.pages.as_ref().is_some_and(|pages| pages.misses() > 0)
    }
}

/// What `TYPE` calls a value.
pub fn type_name(record: &Record) -> &'static str {
    Kind::of_any(&record.content_type).map_or("string", Kind::name)
}

fn value(there: Option<&Record>) -> Reply {
    there.and_then(|record| record.value.clone()).map_or(Reply::Null, Reply::Text)
}

/// The bytes between two positions, both included. Negative ones count from the end, and those before the value are its
/// first byte.
fn part(value: &Bytes, first: i64, last: i64) -> Bytes {
    let length = value.len() as i64;
    let position = |at: i64| if at < 0 { at.saturating_add(length).max(0) } else { at };
    let (from, end) = (position(first), position(last).saturating_add(1).min(length));
    let none = from >= end || (first < 0 && last < first);
    if none { Bytes::new() } else { value.slice(from as usize..end as usize) }
}

impl Expiry {
    /// The expiry of a new value that replaces this one.
    fn of(self, old: Option<&Record>, time: Time) -> Option<Ttl> {
        match self {
            Expiry::Never => None,
            Expiry::Keep => keeping_expiry(old, time),
            Expiry::After(ttl) => Some(ttl),
            Expiry::At(at_ms) => Some(until(at_ms, time.clock_ms())),
        }
    }
}

/// The time until a date. One that has passed is as good as now.
fn until(at_ms: u64, now_ms: u64) -> Ttl {
    let left = at_ms.saturating_sub(now_ms).clamp(1, Ttl::MOST.as_millis() as u64);
    match Ttl::from_ms(left) {
        Ok(ttl) => ttl.ending_at(Some(at_ms)),
        Err(_) => unreachable!("it is between a millisecond and the longest time"),
    }
}

/// The time to live of a new value that expires like the old one.
pub(super) fn keeping_expiry(old: Option<&Record>, time: Time) -> Option<Ttl> {
    old.and_then(|old| old.expires_at_ms).map(|at_ms| until(time.date_ms(at_ms), time.clock_ms()))
}

pub(super) fn too_large() -> Error {
    Error::new(Code::Err, format!("a value has at most {MAX_VALUE_BYTES} bytes; nothing was done"))
        .because(Unsupported::LargeValue)
}

/// A value that keeps the content type and the expiry of the old one.
fn changed(old: Option<&Record>, value: Bytes, time: Time) -> Result<Edit, Error> {
    if value.len() > MAX_VALUE_BYTES {
        return Err(too_large());
    }
    let content_type = old.map(|old| old.content_type.clone()).unwrap_or_default();
    Ok(Edit::Put { value, content_type, ttl: keeping_expiry(old, time) })
}

impl Action {
    /// The change of the core that does the same, if there is one.
    #[inline]
    pub fn change(&self) -> Option<Change> {
        let (condition, edit) = match self {
            Action::Set { value, expiry, only, says: Says::Status | Says::Number } => {
                let condition = match only {
                    None => None,
                    Some(If::Absent) => Some(Condition::Absent),
                    Some(If::Present) => Some(Condition::Present),
                    Some(If::Value(_)) => return None,
                };
                let ttl = match expiry {
                    Expiry::Never => None,
                    Expiry::After(ttl) => Some(*ttl),
                    Expiry::Keep | Expiry::At(_) => return None,
                };
                (condition, Edit::Put { value: value.clone(), content_type: String::new(), ttl })
            }
            Action::Delete { only: None, says: Says::Number } => (Some(Condition::Present), Edit::Delete),
            Action::Expire(Expiry::After(ttl), only) if *only == IfExpiry::default() => {
                (None, Edit::Touch(Some(*ttl)))
            }
            Action::Increment(by) => (None, Edit::Increment { by: *by, ttl: None }),
            _ => return None,
        };
        Some(Change { condition, edit })
    }

    /// Whether it changes nothing.
    #[inline]
    pub fn only_reads(&self) -> bool {
        if let Action::Across(across) = self {
            return across.only_reads();
        }
        matches!(
            self,
            Action::Get
                | Action::GetIfString
                | Action::Read(..)
                | Action::Length
                | Action::Part(..)
                | Action::Exists
                | Action::Type
                | Action::Watch(_)
                | Action::TimeLeft(_)
                | Action::ExpiresAt(_)
                | Action::GetAndExpire(Expiry::Keep)
                | Action::Run(Script { read_only: true, .. })
        )
    }

    /// Whether it looks at the value that the key has.
    pub fn needs_value(&self) -> bool {
        match self {
            Action::Set { only, says, .. } => matches!(only, Some(If::Value(_))) || *says == Says::OldValue,
            Action::Delete { only, says } => only.is_some() || *says == Says::OldValue,
            Action::Exists | Action::Type | Action::TimeLeft(_) | Action::ExpiresAt(_) => false,
            _ => true,
        }
    }

    /// Whether its reply may be as large as a value.
    pub fn returns_value(&self) -> bool {
        match self {
            Action::Get | Action::GetIfString | Action::Part(..) | Action::GetAndExpire(_) => true,
            Action::Set { says, .. } | Action::Delete { says, .. } => *says == Says::OldValue,
            Action::Read(_, read) => read.returns_value(),
            Action::Write(_, write) => write.returns_value(),
            Action::Across(across) => {
                across.only_reads()
                    || matches!(**across, Across::PopFirst { .. } | Across::MoveElement { .. })
            }
            _ => false,
        }
    }

    /// The most bytes that it adds to a value although the client has not sent them.
    pub fn padding(&self) -> usize {
        if let Action::Overwrite(at, _) = self { MAX_VALUE_BYTES.min(*at) } else { 0 }
    }

    /// About the most bytes that it looks at or makes, if its keys have values of this size. The node chooses the
    /// thread for a command by this, so a guess must be too high rather than too low.
    pub fn work(&self, value_bytes: usize) -> usize {
        match self {
            Action::Read(_, read) => read.work(value_bytes),
            _ if self.needs_value() => value_bytes.max(self.padding()),
            _ => 0,
        }
    }

    /// The same if its key has this record, which is a root; otherwise `None`.
    pub fn tree_work(&self, there: Option<&Record>) -> Option<usize> {
        let (_, bytes) = Collection::peek(there?)?;
        Some(match self {
            Action::Read(_, read) => read.tree_work(bytes),
            Action::Write(_, write) => write.tree_work(bytes),
            Action::Across(across) => across.tree_work(bytes),
            _ => 0,
        })
    }

    /// Whether it fails for a structure.
    fn needs_string(&self) -> bool {
        use Action::{Expire, GetIfString, Read, Watch, Write};
        self.needs_value() && !matches!(self, GetIfString | Expire(..) | Watch(_) | Read(..) | Write(..))
    }

    /// The reply for a key with this record, which has not expired, and the change to make, if any.
    pub fn judge(
        &self,
        there: Option<&Record>,
        time: Time,
        workspace: &mut Workspace,
    ) -> Result<(Reply, Option<Edit>), Error> {
        if there.is_some_and(Record::is_lost) && self.needs_value() {
            return Err(LOST);
        }
        let (now_ms, kind) = (time.now_ms, there.and_then(|record| Kind::of_any(&record.content_type)));
        if kind.is_some() && self.needs_string() {
            return Err(WRONG_TYPE);
        }
        let bytes = || there.and_then(|record| record.value.clone()).unwrap_or_default();
        let only_reply = |reply| Ok((reply, None));
        match self {
            Action::Get | Action::GetIfString => only_reply(value(there.filter(|_| kind.is_none()))),
            Action::Read(kind, read) => only_reply(structures::read(*kind, read, there, workspace)?),
            Action::Length => only_reply(Reply::Integer(bytes().len() as i64)),
            Action::Part(first, last) => only_reply(Reply::Text(part(&bytes(), *first, *last))),
            Action::Exists => only_reply(Reply::Integer(there.is_some().into())),
            Action::Type => only_reply(Reply::Word(there.map_or("none", type_name).into())),
            Action::TimeLeft(unit) => {
                let left = |at_ms: u64| (at_ms.saturating_sub(now_ms) + unit / 2) / unit;
                only_reply(time_of(there, left))
            }
            Action::ExpiresAt(unit) => {
                only_reply(time_of(there, |at_ms| time.date_ms(at_ms).saturating_add(unit / 2) / unit))
            }
            Action::Set { value, .. } if value.len() > MAX_VALUE_BYTES => Err(too_large()),
            Action::Set { value, expiry, only, says } => {
                let holds = match only {
                    None => true,
                    Some(If::Absent) => there.is_none(),
                    Some(If::Present) => there.is_some(),
                    Some(If::Value(expected)) => there.is_some() && bytes() == expected,
                };
                let put = || Edit::Put {
                    value: value.clone(),
                    content_type: String::new(),
                    ttl: expiry.of(there, time),
                };
                Ok((says.reply(holds, there), holds.then(put)))
            }
            Action::Overwrite(_, new) if new.is_empty() => only_reply(Reply::Integer(bytes().len() as i64)),
            Action::Overwrite(at, new) => {
                let end = at.checked_add(new.len()).filter(|end| *end <= MAX_VALUE_BYTES);
                let end = end.ok_or_else(too_large)?;
                let mut value = BytesMut::with_capacity(bytes().len().max(end));
                value.extend_from_slice(&bytes());
                value.resize(value.len().max(end), 0);
                value[*at..end].copy_from_slice(new);
                Ok((Reply::Integer(value.len() as i64), Some(changed(there, value.freeze(), time)?)))
            }
            Action::Append(more) => {
                let value: Bytes = [&bytes()[..], more].concat().into();
                Ok((Reply::Integer(value.len() as i64), Some(changed(there, value, time)?)))
            }
            Action::Delete { only, says } => {
                let deleted = there.is_some() && only.as_ref().is_none_or(|expected| bytes() == expected);
                Ok((says.reply(deleted, there), deleted.then_some(Edit::Delete)))
            }
            Action::Increment(by) => {
                let before = there.map_or(Some(0), number).ok_or(NOT_AN_INTEGER)?;
                let sum = before.checked_add(*by).ok_or(OVERFLOW)?;
                Ok((Reply::Integer(sum), Some(Edit::Increment { by: *by, ttl: None })))
            }
            Action::IncrementDecimal(by) => {
                let sum = decimal_sum(&there.map_or_else(|| "0".into(), |_| bytes()), by)?;
                Ok((Reply::Text(sum.clone()), Some(changed(there, sum, time)?)))
            }
            Action::GetAndExpire(expiry) => {
                let changes = there.is_some() && *expiry != Expiry::Keep;
                Ok((value(there), changes.then(|| expires(*expiry, there, time))))
            }
            Action::Expire(expiry, only) => {
                let old = there.and_then(|record| record.expires_at_ms);
                let new = expiry.of(there, time).map(|ttl| ttl.expires_at_ms(time));
                let changes = there.is_some() && only.holds(old, new);
                let edit = changes.then(|| expires(*expiry, there, time));
                Ok((Reply::Integer(changes.into()), edit))
            }
            Action::Watch(watched) => {
                watched.get_or_init(|| {
                    there.map_or(Condition::Absent, |it| Condition::Version(it.shown_version()))
                });
                only_reply(Reply::OK)
            }
            Action::Write(..) | Action::Run(_) | Action::Across(_) => {
                unreachable!("`Contents` carries these out")
            }
        }
    }
}

/// The change of a key's expiry. A value that has expired already is deleted.
fn expires(expiry: Expiry, there: Option<&Record>, time: Time) -> Edit {
    match expiry {
        Expiry::At(at_ms) if at_ms <= time.clock_ms() => Edit::Delete,
        Expiry::At(_) => match there {
            // A touch has no exact end, so the value is written again.
            Some(Record { value: Some(value), content_type, .. }) => Edit::Put {
                value: value.clone(),
                content_type: content_type.clone(),
                ttl: expiry.of(there, time),
            },
            _ => Edit::Nothing,
        },
        _ => Edit::Touch(expiry.of(there, time)),
    }
}

/// A time of a key: -2 without a value, and -1 if the value never expires.
fn time_of(there: Option<&Record>, time: impl Fn(u64) -> u64) -> Reply {
    let time = there.map(|record| record.expires_at_ms.map_or(-1, |at_ms| time(at_ms) as i64));
    Reply::Integer(time.unwrap_or(-2))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::number::NOT_A_FLOAT;
    use thrifty_core::record::Version;

    const NOW: Time = Time::new(10_000, 10_100);

    fn record(value: &str, expires_at_ms: Option<u64>) -> Record {
        let version = Version { hlc: 5, node: 1 };
        Record {
            expires_at_ms,
            content_type: "text/plain".into(),
            ..Record::value(version, value.to_owned())
        }
    }

    fn set(value: &str, only: Option<If>, says: Says) -> Action {
        Action::Set { value: value.to_owned().into(), expiry: Expiry::Never, only, says }
    }

    /// The reply to an action, and the value and its expiry afterwards.
    fn after(action: &Action, there: Option<&Record>) -> (Reply, Option<(Bytes, Option<u64>)>) {
        let (reply, edit) = action.judge(there, NOW, &mut Workspace::default()).unwrap();
        let next = match edit {
            None => there.cloned(),
            Some(edit) => {
                let change = Change { condition: None, edit };
                change.apply(there, Version { hlc: 6, node: 1 }, NOW).ok()
            }
        };
        let next = next.and_then(|record| Some((record.visible(NOW.now_ms)?.clone(), record.expires_at_ms)));
        (reply, next)
    }

    #[test]
    fn parts_of_a_value_count_from_both_ends() {
        let there = record("apple", None);
        for (first, last, expected) in [
            (0, 1, "ap"),
            (-2, -1, "le"),
            (1, 99, "pple"),
            (3, 1, ""),
            (-99, 0, "a"),
            (0, -99, "a"),
            (-1, -2, ""),
            (-99, -98, "a"),
            (9, 9, ""),
        ] {
            let (reply, _) = after(&Action::Part(first, last), Some(&there));
            assert_eq!(reply, Reply::text(expected), "{first} {last}");
        }
    }

    #[test]
    fn a_set_says_what_its_condition_found() {
        let there = record("old", Some(20_000));
        let (set_new, unchanged) = (Some(("new".into(), None)), Some(("old".into(), Some(20_000))));
        for (only, says, there, expected) in [
            (None, Says::Status, Some(&there), (Reply::OK, set_new.clone())),
            (Some(If::Absent), Says::Status, Some(&there), (Reply::Null, unchanged.clone())),
            (Some(If::Absent), Says::Number, None, (Reply::Integer(1), set_new.clone())),
            (Some(If::Present), Says::Status, None, (Reply::Null, None)),
            (Some(If::Absent), Says::OldValue, Some(&there), (Reply::text("old"), unchanged.clone())),
            (Some(If::Value("old".into())), Says::Status, Some(&there), (Reply::OK, set_new)),
            (Some(If::Value("x".into())), Says::Status, Some(&there), (Reply::Null, unchanged)),
            (Some(If::Value("".into())), Says::Status, None, (Reply::Null, None)),
        ] {
            assert_eq!(after(&set("new", only.clone(), says), there), expected, "{only:?} {says:?}");
        }
    }

    #[test]
    fn changes_of_the_core_do_the_same_as_their_actions() {
        let ttl = Ttl::from_ms(500).unwrap();
        let actions = [
            set("new", None, Says::Status),
            set("new", Some(If::Absent), Says::Number),
            set("new", Some(If::Present), Says::Status),
            Action::Delete { only: None, says: Says::Number },
            Action::Expire(Expiry::After(ttl), IfExpiry::default()),
        ];
        for there in [None, Some(record("old", None)), Some(record("old", Some(20_000)))] {
            for action in &actions {
                let change = action.change().unwrap();
                let applied = change.apply(there.as_ref(), Version { hlc: 6, node: 1 }, NOW);
                let says = if let Action::Set { says, .. } = action { *says } else { Says::Number };
                let reply = says.reply(applied.is_ok(), None);
                let next = applied.ok().or(there.clone());
                let next = next.and_then(|r| Some((r.visible(NOW.now_ms)?.clone(), r.expires_at_ms)));
                assert_eq!((reply, next), after(action, there.as_ref()), "{action:?} {there:?}");
            }
        }
    }

    #[test]
    fn changes_of_a_part_keep_the_rest() {
        let there = record("10", Some(20_000));
        let left = |value: &str| Some((value.to_owned().into(), Some(20_000)));
        assert_eq!(after(&Action::Append("0".into()), Some(&there)), (Reply::Integer(3), left("100")));
        assert_eq!(after(&Action::Increment(-4), Some(&there)), (Reply::Integer(6), left("6")));
        let more = |by: &str| Action::IncrementDecimal(by.to_owned().into());
        assert_eq!(after(&more("0.10"), Some(&there)), (Reply::text("10.1"), left("10.1")));
        assert_eq!(after(&more("-2.0e2"), None), (Reply::text("-200"), Some(("-200".into(), None))));
        assert_eq!(
            more("1").judge(Some(&record("x", None)), NOW, &mut Workspace::default()),
            Err(NOT_A_FLOAT)
        );
        let written = after(&Action::Overwrite(3, "x".into()), Some(&there));
        assert_eq!(written, (Reply::Integer(4), left("10\0x")));
        assert_eq!(after(&Action::Overwrite(3, "".into()), None), (Reply::Integer(0), None));
        let too_long =
            Action::Overwrite(MAX_VALUE_BYTES, "x".into()).judge(None, NOW, &mut Workspace::default());
        assert!(
            too_long.is_err()
                && Action::Overwrite(usize::MAX, "x".into())
                    .judge(None, NOW, &mut Workspace::default())
                    .is_err()
        );
        assert_eq!(
            Action::Increment(1).judge(Some(&record("x", None)), NOW, &mut Workspace::default()),
            Err(NOT_AN_INTEGER)
        );
        assert_eq!(
            Action::Increment(i64::MIN).judge(Some(&record("-1", None)), NOW, &mut Workspace::default()),
            Err(OVERFLOW)
        );
    }

    #[test]
    fn an_expiry_can_depend_on_the_last_one() {
        let (never, soon) = (record("x", None), record("x", Some(20_000)));
        let check = |at_ms: u64, only: IfExpiry, there: &Record, changed: bool| {
            let (reply, next) = after(&Action::Expire(Expiry::At(at_ms), only), Some(there));
            let expected = if changed { Some(at_ms) } else { there.expires_at_ms };
            assert_eq!((reply, next.unwrap().1), (Reply::Integer(changed.into()), expected), "{only:?}");
        };
        let any = IfExpiry::default();
        check(15_000, any, &never, true);
        check(15_000, IfExpiry { has_none: true, ..any }, &soon, false);
        check(15_000, IfExpiry { has_one: true, ..any }, &never, false);
        check(15_000, IfExpiry { is_earlier: true, ..any }, &soon, false);
        check(25_000, IfExpiry { is_earlier: true, ..any }, &soon, true);
        check(25_000, IfExpiry { is_earlier: true, ..any }, &never, false);
        check(15_000, IfExpiry { is_later: true, ..any }, &never, true);
        let past = after(&Action::Expire(Expiry::At(9_000), any), Some(&soon));
        assert_eq!(past, (Reply::Integer(1), None), "it has expired already");
        let persist = Action::Expire(Expiry::Never, IfExpiry::HAS_ONE);
        assert_eq!(after(&persist, Some(&soon)).1, Some(("x".into(), None)));
        assert_eq!(after(&persist, Some(&never)).0, Reply::Integer(0));
        let left = |there| after(&Action::TimeLeft(1_000), there).0;
        assert_eq!([left(None), left(Some(&never)), left(Some(&soon))], [-2, -1, 10].map(Reply::Integer));
    }
}
