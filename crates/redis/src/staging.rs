//! The programs with which a restore or an import builds a large collection under a hidden key, and then renames it.
//!
//! Commands name keys as clients do, so none of them reaches a hidden key. These programs have lines of the form
//! `STAGED key NAME arguments…` instead, with keys as they are stored. That is no command, so no client and no script
//! can send it.

use crate::action::{Action, Expiry, IfExpiry};
use crate::commands::{Part, Spec};
use crate::contents::Across;
use crate::number::{float, score_text};
use crate::reply::encode_command;
use crate::structures::{Scoring, Write};
use bytes::{Bytes, BytesMut};
use std::time::Duration;
use thrifty_core::record::RESERVED_KEY;
use thrifty_core::record::database::Database;
use thrifty_core::record::structure::{Kind, Structure};
use thrifty_core::ring::token::Token;

/// How the lines of these programs begin.
pub(super) const STAGED: &[u8] = b"STAGED";

/// A hidden key expires so long after its last change, because its tool may be gone.
pub const KEPT_FOR: Duration = Duration::from_secs(600);

const RENAME: &[u8] = b"RENAME";

/// Like `PEXPIREAT`, but for any time that a value can have.
const UNTIL: &[u8] = b"UNTIL";

/// The hidden key of an upload. It depends on the target, because a user has the right to write only some keys.
pub fn key(target: &[u8], upload: u128) -> Bytes {
    format!("{RESERVED_KEY}staged/{:032x}/{upload:032x}", Token::of(target).0).into()
}

/// Adds members to a hidden key, and renews its expiry.
pub fn add(hidden: &[u8], members: &Structure<'_>) -> Bytes {
    let mut arguments = Vec::new();
    for entry in &members.entries {
        let name = Bytes::copy_from_slice(entry.name);
        match members.kind {
            Kind::Hash | Kind::List | Kind::Stream => {
                arguments.extend([name, Bytes::copy_from_slice(entry.value)])
            }
            Kind::Set => arguments.push(name),
            Kind::SortedSet => arguments.extend([score_text(entry.score), name]),
        }
    }
    let name = match members.kind {
        Kind::Hash | Kind::List | Kind::Stream => b"HSET",
        Kind::Set => b"SADD",
        Kind::SortedSet => b"ZADD",
    };
    let mut program = BytesMut::new();
    // No command names the entries of a list or a stream. So this line says what the fields of its `HSET` are.
    let kind = members.kind.is_sequence().then(|| members.kind.name().as_bytes());
    encode_command(
        &Vec::from_iter([STAGED, hidden].into_iter().chain(kind).chain([&name[..]])),
        &arguments,
        &mut program,
    );
    encode_command(&[STAGED, hidden, b"EXPIRE", seconds().as_bytes()], &[], &mut program);
    program.freeze()
}

/// Moves a collection to its target. The hidden key then has an empty string, which tells a retry that this is done.
pub fn commit(hidden: &[u8], target: &[u8], expires_at_ms: Option<u64>) -> Bytes {
    let mut program = BytesMut::new();
    let mut line = |words: &[&[u8]]| encode_command(&[&[STAGED, hidden], words].concat(), &[], &mut program);
    match expires_at_ms {
        Some(at_ms) => line(&[UNTIL, &at_ms.to_be_bytes()]),
        None => line(&[b"PERSIST"]),
    }
    line(&[RENAME, target]);
    // If the rename has failed, the collection stays, and expires again.
    line(&[b"SET", b"", b"NX"]);
    line(&[b"EXPIRE", seconds().as_bytes()]);
    program.freeze()
}

fn seconds() -> String {
    KEPT_FOR.as_secs().to_string()
}

/// What a line does, given its words after [`STAGED`].
pub(super) fn part(words: &[Bytes], text: Bytes) -> Option<Part> {
    let [key, name, arguments @ ..] = words else { return None };
    if let (RENAME, [to]) = (&name[..], arguments) {
        let rename = Across::Rename { from: key.clone(), to: to.clone(), replaces: true };
        return Some(Part { key: key.clone(), action: Action::Across(Box::new(rename)), text });
    }
    if let (UNTIL, [at_ms]) = (&name[..], arguments) {
        let expiry = Expiry::At(u64::from_be_bytes(at_ms[..].try_into().ok()?));
        return Some(Part { key: key.clone(), action: Action::Expire(expiry, IfExpiry::default()), text });
    }
    if let Some(kind) =
        Kind::ALL.into_iter().find(|kind| kind.is_sequence() && kind.name().as_bytes() == name)
    {
        let Action::Write(_, put) =
            part(&[std::slice::from_ref(key), arguments].concat(), Bytes::new())?.action
        else {
            return None;
        };
        return Some(Part { key: key.clone(), action: Action::Write(kind, put), text });
    }
    // Stored data may have members that are too large for a client's `ZADD`.
    if name == "ZADD" {
        let scores = arguments.as_chunks().0.iter().map(|[score, name]| Some((name.clone(), float(score)?)));
        let write = Write::Score(scores.collect::<Option<_>>()?, Scoring::default());
        return Some(Part {
            key: key.clone(),
            action: Action::Write(Kind::SortedSet, Box::new(write)),
            text,
        });
    }
    // The command is parsed with a key that a client could name.
    let arguments = [&[Bytes::from_static(b"-")], arguments].concat();
    let command = Spec::named(name)?.command(Database::default(), &arguments, text).ok()?;
    Some(Part { key: key.clone(), ..*command.first })
}
