//! The commands for streams. There are no consumer groups.

use crate::commands::node::unknown_subcommand;
use crate::commands::{Arguments, Keys, SYNTAX, Spec, Timeout, wrong_number};
use crate::contents::Across;
use crate::error::{Code, Error};
use crate::number::integer;
use crate::pipeline::Stage;
use crate::structures::{Kept, NewId, Read, StreamRead, StreamWrite, Trim, Write};
use bytes::Bytes;
use std::time::Duration;
use thrifty_core::record::structure::Kind::Stream;
use thrifty_core::record::structure::stream::{self, Id};

pub(in crate::commands) const COMMANDS: &[Spec] = &[
    Spec::writes("xadd", -5, Stage::Count, |args| {
        args.writes(Stream, |args| args.add_entry().map(Write::Stream))
    }),
    Spec::writes("xdel", -3, Stage::Release, |args| {
        args.writes(Stream, |args| {
            let names = args.rest().iter().map(|text| id(text, 0).map(Id::name));
            Ok(Write::Stream(StreamWrite::Delete(names.collect::<Result<_, _>>()?)))
        })
    }),
    Spec::reads("xinfo", -2, |args| match args.text()? {
        what if what.eq_ignore_ascii_case(b"STREAM") && args.len() == 1 => {
            args.reads(Stream, |_| Ok(Read::Stream(StreamRead::Info)))
        }
        other => Err(unknown_subcommand(args.name(), &other)),
    })
    .keys(Keys::Second),
    Spec::reads("xlen", 2, |args| args.reads(Stream, |_| Ok(Read::Stream(StreamRead::Length)))),
    Spec::reads("xrange", -4, |args| args.reads(Stream, |args| args.id_range(false))),
    Spec::reads("xread", -4, |args| args.across(Arguments::read_streams))
        .keys(Keys::Streams)
        .blocks(block_time),
    Spec::reads("xrevrange", -4, |args| args.reads(Stream, |args| args.id_range(true))),
    Spec::writes("xtrim", -4, Stage::Release, |args| {
        args.writes(Stream, |args| Ok(Write::Stream(StreamWrite::Trim(args.trim(false)?.0.ok_or(SYNTAX)?))))
    }),
];

/// With this option, `XREAD` returns the last ids of its streams, in one text. A node asks that before a client waits for
/// `$`.
pub(crate) const LAST_IDS: &str = "LAST-IDS";

/// The most entries that an approximate trim removes, unless its command says otherwise.
const USUAL_LIMIT: usize = 10_000;

const INVALID_ID: Error = Error::fixed(Code::Err, "Invalid stream ID specified as stream command argument");

fn id(text: &[u8], sequence: u64) -> Result<Id, Error> {
    Id::parse(text, sequence).ok_or(INVALID_ID)
}

/// The first or the last id of a range.
fn limit(text: &[u8], is_last: bool) -> Result<Id, Error> {
    let sequence = if is_last { u64::MAX } else { 0 };
    match text {
        b"-" => Ok(Id::default()),
        b"+" => Ok(Id::MAX),
        [b'(', excluded @ ..] => {
            let next = id(excluded, sequence)?.0.checked_add_signed(if is_last { -1 } else { 1 });
            next.map(Id).ok_or(Error::fixed(Code::Err, "invalid ID for the interval"))
        }
        _ => id(text, sequence),
    }
}

/// The time after the last option `BLOCK`.
fn block_time(arguments: &[Bytes]) -> Option<Timeout> {
    let options = arguments.chunks(2).take_while(|option| !option[0].eq_ignore_ascii_case(b"STREAMS"));
    let ms = options.filter(|option| option[0].eq_ignore_ascii_case(b"BLOCK")).last()?.get(1)?;
    Some(Some(Duration::from_millis(integer(ms).ok()?.try_into().ok()?)).filter(|time| !time.is_zero()))
}

impl Arguments<'_> {
    fn not_negative(&mut self, error: &'static str) -> Result<usize, Error> {
        usize::try_from(self.number()?).map_err(|_negative| Error::fixed(Code::Err, error))
    }

    /// The options for trimming. If the command `adds`, also whether it may create the stream.
    fn trim(&mut self, adds: bool) -> Result<(Option<Trim>, bool), Error> {
        let (mut keeps, mut is_approximate, mut limit, mut creates) = (None, false, None, true);
        loop {
            if adds && self.flag("NOMKSTREAM") {
                creates = false;
            } else if self.flag("LIMIT") {
                limit = Some(self.not_negative("The LIMIT argument must be >= 0.")?);
            } else if let Some(option) =
                ["MAXLEN", "MINID"].into_iter().find(|it| keeps.is_none() && self.flag(it))
            {
                is_approximate = !self.flag("=") && self.flag("~");
                keeps = Some(match option {
                    "MAXLEN" => Kept::Newest(self.not_negative("The MAXLEN argument must be >= 0.")?),
                    _ => Kept::From(id(&self.text()?, 0)?),
                });
            } else {
                break;
            }
        }
        if limit.is_some() && !is_approximate {
            return Err(Error::fixed(
                Code::Err,
                "syntax error, LIMIT cannot be used without the special ~ option",
            ));
        }
        let limit = is_approximate
            .then(|| Some(limit.unwrap_or(USUAL_LIMIT)).filter(|it| *it > 0).unwrap_or(usize::MAX));
        Ok((keeps.map(|keeps| Trim { keeps, limit }), creates))
    }

    fn add_entry(&mut self) -> Result<StreamWrite, Error> {
        let (trim, creates) = self.trim(true)?;
        let id = match &self.text()?[..] {
            b"*" => NewId::Any,
            [ms @ .., b'-', b'*'] if !ms.contains(&b'-') => NewId::InMs(id(ms, 0)?.ms()),
            text => NewId::Exactly(id(text, 0)?),
        };
        if self.is_empty() || self.len() % 2 == 1 {
            return Err(wrong_number(self.name()));
        }
        if id == NewId::Exactly(Id::default()) {
            return Err(Error::fixed(Code::Err, "The ID specified in XADD must be greater than 0-0"));
        }
        Ok(StreamWrite::Add { id, fields: stream::encode(self.rest()), creates, trim })
    }

    fn id_range(&mut self, is_reversed: bool) -> Result<Read, Error> {
        let (one, other) = (limit(&self.text()?, is_reversed)?, limit(&self.text()?, !is_reversed)?);
        let mut count = usize::MAX;
        while self.flag("COUNT") {
            count = usize::try_from(self.number()?).unwrap_or(0);
        }
        let ids = if is_reversed { other..=one } else { one..=other };
        Ok(Read::Stream(StreamRead::Range { ids, is_reversed, count }))
    }

    fn read_streams(&mut self) -> Result<Across, Error> {
        if self.flag(LAST_IDS) {
            self.flag("STREAMS").ok_or(SYNTAX)?;
            return (0..self.len()).map(|_| self.key()).collect::<Result<_, _>>().map(Across::LastIds);
        }
        let mut count = usize::MAX;
        loop {
            match self.option().as_deref() {
                Some("COUNT") => {
                    count = usize::try_from(self.number()?).ok().filter(|it| *it > 0).unwrap_or(usize::MAX)
                }
                Some("BLOCK") => _ = self.not_negative("timeout is negative")?,
                Some("STREAMS") => break,
                _ => return Err(SYNTAX),
            }
        }
        if self.len() % 2 == 1 {
            return Err(Error::fixed(
                Code::Err,
                "Unbalanced 'xread' list of streams: for each stream key an ID or '$' must be specified.",
            ));
        }
        let keys = (0..self.len() / 2).map(|_| self.key()).collect::<Result<Vec<_>, _>>()?;
        // Nothing comes after the last id yet.
        let after = self.rest().iter().map(|text| if text == "$" { Ok(Id::MAX) } else { id(text, 0) });
        let streams = keys.into_iter().zip(after).map(|(key, after)| Ok((key, after?)));
        Ok(Across::ReadStreams { streams: streams.collect::<Result<_, Error>>()?, count })
    }
}
