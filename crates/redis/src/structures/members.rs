//! The one interface through which commands read a structure, whether that is one value or a tree.

use super::{Indexed, MAX_REPLY_BYTES, reply_too_large};
use crate::error::{Code, Error, Unsupported};
use crate::reply::Reply;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use thrifty_core::record::structure::{Entry, Kind, Member, order};
use thrifty_core::tree::{Absent, Collection, Pages};

/// The most members that one reply can hold.
pub(super) const MAX_REPLY_MEMBERS: usize = MAX_REPLY_BYTES / size_of::<Reply>();

/// The most members of a tree that one command picks one by one. Each takes a path of its own.
const MAX_PICKED: usize = 20_000;

/// Reading all members is quicker than picking some, unless there are this many times more than the picked ones.
const DENSE: usize = 64;

const TOO_MANY_PICKED: Error = Error::fixed(
    Code::Err,
    "one command picks at most 20000 random members of so large a collection; nothing was done: ask for fewer",
)
.because(Unsupported::MuchWork);

/// No client sees this: the command runs again when its pages are there.
const PAGES_ABSENT: Error =
    Error::fixed(Code::TryAgain, "a page of the key is not in memory; nothing was done");

impl From<Absent> for Error {
    fn from(_: Absent) -> Error {
        PAGES_ABSENT
    }
}

/// What a key has.
#[derive(Clone)]
pub(crate) enum Form {
    Flat(Arc<Indexed>),
    Tree(Arc<Collection>),
}

impl Form {
    pub(crate) fn members<'a>(&'a self, pages: &'a mut Option<Box<Pages>>) -> Result<Members<'a>, Error> {
        Ok(match self {
            Form::Flat(flat) => Members::Flat(flat),
            Form::Tree(tree) => Members::Tree(tree, pages.as_deref_mut().ok_or(Absent)?),
        })
    }

    pub(super) fn len(&self) -> usize {
        match self {
            Form::Flat(flat) => flat.len(),
            Form::Tree(tree) => tree.len(),
        }
    }

    /// Its size as one value.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Form::Flat(flat) => flat.bytes(),
            Form::Tree(tree) => tree.bytes(),
        }
    }
}

/// See the module's documentation. Each member has a position. In a sorted set, that is its rank.
pub(crate) enum Members<'a> {
    Flat(&'a Indexed),
    Tree(&'a Collection, &'a mut Pages),
}

/// The member of an entry. It shares the memory of the value if it is a part of that.
pub(super) fn member_in(value: &Bytes, Entry { name, value: text, score }: Entry<'_>) -> Member {
    let own = |text: &[u8]| match value.as_ptr_range().contains(&text.as_ptr()) {
        true => value.slice_ref(text),
        false => Bytes::copy_from_slice(text),
    };
    Member { name: own(name), value: own(text), score }
}

fn member_at(flat: &Indexed, at: usize) -> Member {
    member_in(flat.stored(), flat.entry(at))
}

/// Collects results. It goes on after a failure, so that all pages that are absent are fetched together.
pub(crate) fn all<T, C: FromIterator<T>>(
    results: impl Iterator<Item = Result<T, Error>>,
) -> Result<C, Error> {
    Vec::from_iter(results).into_iter().collect()
}

impl Members<'_> {
    pub(crate) fn len(&self) -> usize {
        match self {
            Members::Flat(flat) => flat.len(),
            Members::Tree(tree, _) => tree.len(),
        }
    }

    pub(super) fn kind(&self) -> Kind {
        match self {
            Members::Flat(flat) => flat.kind(),
            Members::Tree(tree, _) => tree.kind(),
        }
    }

    /// The size of a member, on average.
    pub(super) fn usual_bytes(&self) -> usize {
        let bytes = match self {
            Members::Flat(flat) => flat.bytes(),
            Members::Tree(tree, _) => tree.bytes(),
        };
        bytes / self.len().max(1)
    }

    pub(super) fn find(&mut self, name: &Bytes) -> Result<Option<Member>, Error> {
        Ok(match self {
            Members::Flat(flat) => flat.position(name).map(|at| member_at(flat, at)),
            Members::Tree(tree, pages) => tree.find(pages, name)?,
        })
    }

    /// The members that have one of these names.
    pub(super) fn find_all<'n>(
        &mut self,
        names: impl IntoIterator<Item = &'n Bytes>,
    ) -> Result<BTreeMap<&'n [u8], Member>, Error> {
        if let Members::Flat(flat) = self {
            return Ok(flat
                .positions(names)
                .into_iter()
                .map(|(name, at)| (name, member_at(flat, at)))
                .collect());
        }
        let find = |name: &'n Bytes| Some(self.find(name).transpose()?.map(|member| (&name[..], member)));
        all(BTreeSet::from_iter(names).into_iter().filter_map(find))
    }

    /// The member for each of these names, which may repeat. Their values have to fit into a reply.
    pub(super) fn find_each(&mut self, names: &[Bytes]) -> Result<Vec<Option<Member>>, Error> {
        if let Members::Flat(_) = self {
            let found = self.find_all(names)?;
            return Ok(names.iter().map(|name| found.get(&name[..]).cloned()).collect());
        }
        let mut found = Vec::with_capacity(names.len());
        let mut bytes = 0;
        for name in names {
            let member = self.find(name);
            if let Ok(Some(member)) = &member {
                bytes += member.value.len();
            }
            if bytes > MAX_REPLY_BYTES {
                return Err(reply_too_large(self.kind()));
            }
            found.push(member);
        }
        found.into_iter().collect()
    }

    /// The members at these positions; `None` as soon as it is clear that they don't fit into a reply.
    pub(super) fn read(&mut self, positions: Range<usize>) -> Result<Option<Vec<Member>>, Error> {
        match self {
            Members::Flat(flat) => Ok(Some(positions.map(|at| member_at(flat, at)).collect())),
            Members::Tree(tree, _) if positions.len() == tree.len() && tree.bytes() > MAX_REPLY_BYTES => {
                Ok(None)
            }
            Members::Tree(..) if positions.len() > MAX_REPLY_MEMBERS => Ok(None),
            Members::Tree(tree, pages) => Ok(tree.members(pages, positions, MAX_REPLY_BYTES)?),
        }
    }

    /// The same, but they have to fit.
    pub(crate) fn slice(&mut self, positions: Range<usize>) -> Result<Vec<Member>, Error> {
        self.read(positions)?.ok_or_else(|| reply_too_large(self.kind()))
    }

    /// Gives `each` the members at these positions until it breaks, and copies none. If pages are absent, it asks for
    /// about `ahead` bytes of them.
    pub(super) fn visit(
        &mut self,
        mut positions: Range<usize>,
        ahead: usize,
        mut each: impl FnMut(Entry<'_>) -> ControlFlow<()>,
    ) -> Result<(), Error> {
        match self {
            Members::Flat(flat) => _ = positions.try_for_each(|at| each(flat.entry(at))),
            Members::Tree(tree, pages) => tree.visit(pages, positions, ahead, each)?,
        }
        Ok(())
    }

    pub(crate) fn all(&mut self) -> Result<Vec<Member>, Error> {
        self.slice(0..self.len())
    }

    /// The members at these positions, which may repeat.
    pub(super) fn pick(&mut self, positions: &[usize]) -> Result<Vec<Member>, Error> {
        let is_readable =
            |tree: &Collection| tree.len() <= MAX_REPLY_MEMBERS && tree.bytes() <= MAX_REPLY_BYTES;
        if let Members::Tree(tree, _) = self {
            if positions.len() > tree.len() / DENSE + 1 && is_readable(tree) {
                let all = self.all()?;
                return Ok(positions.iter().filter_map(|at| all.get(*at).cloned()).collect());
            }
            if positions.len() > MAX_PICKED {
                return Err(TOO_MANY_PICKED);
            }
        }
        let mut bytes = 0;
        let one = |at: &usize| {
            if bytes > MAX_REPLY_BYTES {
                return Err(reply_too_large(self.kind()));
            }
            let found = self.slice(*at..at + 1)?;
            bytes += found.iter().map(|it| it.name.len() + it.value.len()).sum::<usize>();
            Ok((*at, found))
        };
        let found: BTreeMap<_, _> = all(BTreeSet::from_iter(positions).into_iter().map(one))?;
        Ok(positions.iter().flat_map(|at| found[at].iter().cloned()).collect())
    }

    /// The number of members that come before this score and name, in a sorted set, a list or a stream.
    pub(super) fn rank(&mut self, score: f64, name: &[u8]) -> Result<usize, Error> {
        Ok(match self {
            Members::Flat(flat) => {
                let wanted = Entry { score, ..Entry::named(name) };
                flat.partition_point(|entry| order(flat.kind(), entry, &wanted).is_lt())
            }
            Members::Tree(tree, pages) => tree.rank(pages, score, name)?,
        })
    }

    /// One step of a scan, and the next cursor. One value needs only one step, as a small structure of Redis.
    pub(super) fn scan(&mut self, cursor: u64, count: usize) -> Result<(Vec<Member>, u64), Error> {
        match self {
            Members::Flat(_) => Ok((self.all()?, 0)),
            Members::Tree(tree, pages) => Ok(tree.scan(pages, cursor, count)?),
        }
    }
}
