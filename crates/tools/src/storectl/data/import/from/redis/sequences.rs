//! Reads a list or a stream of any size, and passes it on in pieces.
//!
//! A push or a pop changes the indexes of a list, so pages of different moments could repeat or miss elements. A list
//! that is read in one request needs no check. A longer one is read twice, and is left out if the readings differ. `WATCH`
//! would need further permissions, and one reply for all of it could fill the source's memory.
//!
//! The ids of a stream never change. It is read up to the last id that it had at the start.

use super::Purpose;
use super::connection::{Command, Connection};
use super::keys::{Content, has_other_type};
use super::large::{LARGE_MEMBER, beyond_limits};
use super::pages::{self, Pager};
use super::reply::{Reply, foreign};
use crate::cli::Failure;
use bytes::Bytes;
use std::hash::{DefaultHasher, Hash, Hasher};
use thrifty_core::backup::pieces::{Cut, Cutter};
use thrifty_core::record::MAX_VALUE_BYTES;
use thrifty_core::record::structure::stream::{self, Id};
use thrifty_core::record::structure::{Kind, Member, list};

/// A list that takes no more memory in the source is read in one request.
const MAX_WHOLE_BYTES: u64 = 8 << 20;

/// The most elements that this request asks for. Very short ones take more memory in a reply than in the list.
const MAX_WHOLE_ELEMENTS: u64 = 150_000;

const CHANGED: &str = "the list has changed while it was read: stop its writers, and import again";

const GROUPS: &str = "the stream has consumer groups, which thrifty lacks: destroy them, and import again";

const NO_LAST_ID: &str =
    "the server refuses XINFO STREAM, so the stream's last id is unknown: allow that command";

/// The content of a list, given the reply to a request for its first `count` elements. It is unfinished unless that has
/// all of it.
pub(super) fn first_content(reply: Reply, count: u64) -> Result<Content, Failure> {
    if reply == Reply::TooLarge {
        return Ok(Content::Unfinished);
    }
    let elements = reply.list("LRANGE")?;
    if elements.len() as u64 >= count {
        return Ok(Content::Unfinished);
    }
    let mut cutter = Cutter::new(Kind::List);
    for element in elements {
        let member =
            Member { value: element.text("LRANGE")?.into(), ..Member::named(list::name(cutter.count())) };
        if member.entry().bytes(Kind::List) >= MAX_VALUE_BYTES || cutter.push(member).is_some() {
            return Ok(Content::Unfinished);
        }
    }
    Ok(cutter.finish().map_or(Content::Gone, Content::Rest))
}

/// Gives `add` all pieces but the last one. It returns that, or the whole value of a small list or stream.
pub(super) fn read(
    server: &mut Connection,
    key: &[u8],
    kind: Kind,
    purpose: Purpose,
    add: impl FnMut(Cut) -> Result<(), Failure>,
) -> Result<Content, Failure> {
    let mut source = Source { server, key, pager: Pager::of_sequence() };
    let mut copy = Pieces { kind, cutter: Cutter::new(kind), bytes: 0, add };
    let copied = match kind {
        Kind::Stream => copy_stream(&mut source, &mut copy),
        _ => copy_list(&mut source, purpose, &mut copy),
    };
    match copied {
        Ok(()) => Ok(copy.cutter.finish().map_or(Content::Gone, Content::Rest)),
        Err(Stop::Key(content)) => Ok(content),
        Err(Stop::Import(failure)) => Err(failure),
    }
}

/// What ends early, and why.
enum Stop {
    Key(Content),
    Import(Failure),
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Self {
        Stop::Import(failure)
    }
}

fn unfit(why: impl Into<String>) -> Stop {
    Stop::Key(Content::Unfit(why.into()))
}

fn copy_list(
    source: &mut Source<'_>,
    purpose: Purpose,
    copy: &mut Pieces<impl FnMut(Cut) -> Result<(), Failure>>,
) -> Result<(), Stop> {
    let first = match source.whole_list()? {
        Some(whole) => whole,
        None => source.elements(0)?,
    };
    let is_of_one_moment = first.is_last;
    let copied = source.each_element(first, |index, element| copy.push(list::name(index), element.into()))?;
    // A dry run only says that the source has writers.
    if is_of_one_moment || purpose.is_dry_run {
        return Ok(());
    }
    let length = copy.cutter.count();
    let first = source.elements(0)?;
    let changed = || Err(Stop::Key(Content::Changing(CHANGED)));
    let checked = source.each_element(first, |index, _| if index < length { Ok(()) } else { changed() })?;
    if checked == copied { Ok(()) } else { changed() }
}

fn copy_stream(
    source: &mut Source<'_>,
    copy: &mut Pieces<impl FnMut(Cut) -> Result<(), Failure>>,
) -> Result<(), Stop> {
    let last = source.last_id()?;
    let header = stream::header(last);
    copy.push(header.name, header.value)?;
    let mut next = Some(Id::default());
    while let Some(from) = next.filter(|from| *from <= last) {
        let page = source.entries(from, last)?;
        for entry in page.items {
            let (id, fields) = stream_entry(entry)?;
            if next.is_none_or(|next| id < next) || id > last {
                return Err(foreign("XRANGE").into());
            }
            copy.push(id.name(), fields)?;
            next = id.0.checked_add(1).map(Id);
        }
        if page.is_last {
            break;
        }
    }
    Ok(())
}

/// The id of an entry, and its fields in their stored form.
fn stream_entry(entry: Reply) -> Result<(Id, Bytes), Failure> {
    let Ok([Reply::Text(id), Reply::List(fields)]) = <[Reply; 2]>::try_from(entry.list("XRANGE")?) else {
        return Err(foreign("XRANGE"));
    };
    let texts = fields.into_iter().map(|text| text.text("XRANGE")).collect::<Result<Vec<_>, _>>()?;
    let id = Id::parse(&id, 0).filter(|_| texts.len() % 2 == 0).ok_or_else(|| foreign("XRANGE"))?;
    Ok((id, stream::encode(&texts)))
}

pub(super) fn lrange(key: &[u8], first: u64, count: u64) -> Command {
    Command::new(&[&"LRANGE", &key, &first.to_string(), &(first + count - 1).to_string()])
}

/// The key that is read.
struct Source<'a> {
    server: &'a mut Connection,
    key: &'a [u8],
    pager: Pager,
}

/// Elements or entries. Only the last page may be empty.
struct Page {
    items: Vec<Reply>,
    is_last: bool,
}

impl Source<'_> {
    /// All elements, if the source says that the list is small enough for one request.
    fn whole_list(&mut self) -> Result<Option<Page>, Stop> {
        let bytes = pages::size(&self.ask(pages::size_request(self.key))?);
        if bytes.is_none_or(|bytes| bytes > MAX_WHOLE_BYTES) {
            return Ok(None);
        }
        let items = match self.ask(lrange(self.key, 0, MAX_WHOLE_ELEMENTS))? {
            Reply::TooLarge => return Ok(None),
            reply => reply.list("LRANGE")?,
        };
        let is_whole = (items.len() as u64) < MAX_WHOLE_ELEMENTS;
        Ok(is_whole.then_some(Page { items, is_last: true }))
    }

    fn elements(&mut self, first: u64) -> Result<Page, Stop> {
        let key = self.key;
        self.page("LRANGE", |count| lrange(key, first, count))
    }

    /// Gives `take` the index and the text of each element from the first page on. Returns a hash of them.
    fn each_element(
        &mut self,
        mut page: Page,
        mut take: impl FnMut(u64, Vec<u8>) -> Result<(), Stop>,
    ) -> Result<u64, Stop> {
        let mut hasher = DefaultHasher::new();
        let mut index = 0;
        loop {
            for element in page.items {
                let element = element.text("LRANGE")?;
                element.hash(&mut hasher);
                take(index, element)?;
                index += 1;
            }
            if page.is_last {
                return Ok(hasher.finish());
            }
            page = self.elements(index)?;
        }
    }

    fn entries(&mut self, from: Id, to: Id) -> Result<Page, Stop> {
        let key = self.key;
        self.page("XRANGE", |count| {
            Command::new(&[&"XRANGE", &key, &from.to_string(), &to.to_string(), &"COUNT", &count.to_string()])
        })
    }

    /// The last id that a stream without consumer groups has given.
    fn last_id(&mut self) -> Result<Id, Stop> {
        let facts = match self.ask(Command::new(&[&"XINFO", &"STREAM", &self.key]))? {
            Reply::Error(refusal) if refusal.is_about("no such key") => return Err(Stop::Key(Content::Gone)),
            Reply::Error(refusal) if refusal.code() == "ERR" => return Err(unfit(NO_LAST_ID)),
            // The reply has the first and the last entry.
            Reply::TooLarge => return Err(unfit(LARGE_MEMBER)),
            reply => reply.list("XINFO")?,
        };
        let fact = |name: &str| {
            let mut pairs = facts.as_chunks::<2>().0.iter();
            pairs.find(|[named, _]| *named == Reply::Text(name.into())).map(|[_, value]| value)
        };
        match (fact("groups"), fact("last-generated-id")) {
            (Some(Reply::Integer(1..)), _) => Err(unfit(GROUPS)),
            (Some(Reply::Integer(0)), Some(Reply::Text(id))) => {
                Ok(Id::parse(id, 0).ok_or_else(|| foreign("XINFO"))?)
            }
            _ => Err(foreign("XINFO").into()),
        }
    }

    /// Asks for a page, with fewer items if its reply is too large. `request` takes their number.
    fn page(&mut self, command: &str, request: impl Fn(u64) -> Command) -> Result<Page, Stop> {
        loop {
            let count = self.pager.count;
            let reply = self.ask(request(count))?;
            self.pager.adapt(&reply);
            match reply {
                Reply::TooLarge if count > 1 => {}
                Reply::TooLarge => return Err(unfit(LARGE_MEMBER)),
                reply => {
                    let items = reply.list(command)?;
                    let is_last = (items.len() as u64) < count;
                    return Ok(Page { items, is_last });
                }
            }
        }
    }

    fn ask(&mut self, command: Command) -> Result<Reply, Stop> {
        let reply = self.server.ask(command)?;
        if has_other_type(&reply) { Err(Stop::Key(Content::Unfinished)) } else { Ok(reply) }
    }
}

/// Cuts the copy into pieces, and checks its limits.
struct Pieces<F> {
    kind: Kind,
    cutter: Cutter,
    bytes: usize,
    add: F,
}

impl<F: FnMut(Cut) -> Result<(), Failure>> Pieces<F> {
    fn push(&mut self, name: Bytes, value: Bytes) -> Result<(), Stop> {
        let member = Member { value, ..Member::named(name) };
        let bytes = member.entry().bytes(self.kind);
        if bytes >= MAX_VALUE_BYTES {
            return Err(unfit(LARGE_MEMBER));
        }
        self.bytes += bytes;
        if let Some(piece) = self.cutter.push(member) {
            (self.add)(piece)?;
        }
        beyond_limits(self.cutter.count(), self.bytes).map_or(Ok(()), |why| Err(unfit(why)))
    }
}
