//! Reads a hash, a set or a sorted set that exceeds one value, and passes it on in pieces.

use super::connection::{Command, Connection};
use super::fields;
use super::keys::{Content, EXPIRING_FIELDS, entry, has_other_type, scan_command};
use super::pages::Pager;
use super::reply::{Reply, foreign};
use super::scan::Cursor;
use crate::cli::Failure;
use bytes::Bytes;
use std::collections::HashSet;
use thrifty_core::backup::pieces::{Cut, Cutter};
use thrifty_core::record::MAX_VALUE_BYTES;
use thrifty_core::record::structure::{Kind, Member, Structure};
use thrifty_core::tree::{MAX_BYTES, MAX_MEMBERS};

pub(super) const LARGE_MEMBER: &str = "it has a member of more than 1 MiB";

/// Gives `add` all pieces but the last one, which it returns. Two pieces may have the same member.
pub(super) fn read(
    server: &mut Connection,
    key: &[u8],
    kind: Kind,
    may_expire: bool,
    mut add: impl FnMut(Cut) -> Result<(), Failure>,
) -> Result<Content, Failure> {
    let command = scan_command(kind);
    let mut cursor = Cursor::default();
    let mut pager = Pager::of_scan();
    let mut cutter = Cutter::new(kind);
    // Those in the cutter.
    let mut names = HashSet::new();
    let mut bytes = 0;
    loop {
        let count = pager.count;
        let request = Command::new(&[&command, &key, &cursor.next.to_string(), &"COUNT", &count.to_string()]);
        let reply = server.ask(request)?;
        pager.adapt(&reply);
        let (next, texts) = match reply {
            Reply::TooLarge if count > 1 => continue,
            Reply::TooLarge => return Ok(Content::Unfit("the server sends too much of it at once".into())),
            reply if has_other_type(&reply) => return Ok(Content::Unfinished),
            reply => reply.page(command)?,
        };
        cursor.advance(next, texts.len());
        let width = if kind == Kind::Set { 1 } else { 2 };
        if texts.len() % width != 0 {
            return Err(foreign(command));
        }
        let entries = texts.chunks(width).map(|texts| entry(kind, &texts[0], &texts[width - 1]));
        let Some(entries) = entries.collect::<Option<Vec<_>>>() else {
            return Ok(Content::Unfit("a score is no number".into()));
        };
        if entries.iter().any(|entry| entry.bytes(kind) >= MAX_VALUE_BYTES) {
            return Ok(Content::Unfit(LARGE_MEMBER.into()));
        }
        let mut page = Structure { kind, entries };
        if may_expire && !page.entries.is_empty() {
            let reply = server.ask(fields::request(key, &page))?;
            if has_other_type(&reply) {
                return Ok(Content::Unfinished);
            }
            let Some(lasting) = fields::lasting(page, reply)? else {
                return Ok(Content::Unfit(EXPIRING_FIELDS.into()));
            };
            page = lasting;
        }
        for entry in page.entries {
            let name = Bytes::copy_from_slice(entry.name);
            if names.contains(&name) {
                continue;
            }
            bytes += entry.bytes(kind);
            let member =
                Member { name: name.clone(), value: Bytes::copy_from_slice(entry.value), score: entry.score };
            if let Some(piece) = cutter.push(member) {
                names.clear();
                add(piece)?;
            }
            names.insert(name);
        }
        if let Some(why) = beyond_limits(cutter.count(), bytes) {
            return Ok(Content::Unfit(why));
        }
        if next == 0 {
            return Ok(cutter.finish().map_or(Content::Gone, Content::Rest));
        }
        if cursor.is_endless(cutter.count()) {
            return Err(foreign(command));
        }
    }
}

/// Why the ring can't store a collection of this size; `None` if it can.
pub(super) fn beyond_limits(members: u64, bytes: usize) -> Option<String> {
    (members > MAX_MEMBERS as u64 || bytes > MAX_BYTES)
        .then(|| format!("a collection has at most {MAX_MEMBERS} members and {} GiB", MAX_BYTES >> 30))
}
