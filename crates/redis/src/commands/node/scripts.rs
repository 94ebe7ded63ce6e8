//! The commands that run and manage Lua scripts.

use super::{subcommand, unknown_subcommand};
use crate::commands::{Context, Effect, InMulti, Spec};
use crate::error::Error;
use crate::reply::Reply;
use bytes::Bytes;

pub(in crate::commands) const COMMANDS: &[Spec] = &[
    Spec::script("eval", -3, Eval { by_hash: false, read_only: false }),
    Spec::script("eval_ro", -3, Eval { by_hash: false, read_only: true }),
    Spec::script("evalsha", -3, Eval { by_hash: true, read_only: false }).script_hashes(first),
    Spec::script("evalsha_ro", -3, Eval { by_hash: true, read_only: true }).script_hashes(first),
    Spec::at_once("script", -2, script)
        .in_multi(InMulti::Queued(script_effect))
        .script_hashes(hashes_to_check),
];

/// How a command runs its script.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Eval {
    /// Whether its first argument is the hash of the script instead of its source.
    pub by_hash: bool,
    pub read_only: bool,
}

fn first(arguments: &[Bytes]) -> &[Bytes] {
    arguments.get(..1).unwrap_or_default()
}

fn script(context: &mut dyn Context, arguments: &[Bytes]) -> Result<Reply, Error> {
    let (subcommand, rest) = subcommand(arguments);
    match (&subcommand[..], rest) {
        (b"load", [source]) => context.load_script(source).map(Reply::text),
        (b"exists", [_, ..]) => {
            let exists = |hash: &Bytes| Reply::Integer(context.has_script(hash).into());
            Ok(Reply::List(rest.iter().map(exists).collect()))
        }
        (b"flush", [] | [_]) => {
            context.flush_scripts();
            Ok(Reply::OK)
        }
        (other, _) => Err(unknown_subcommand("script", other)),
    }
}

fn script_effect(arguments: &[Bytes]) -> Effect {
    let (subcommand, _) = subcommand(arguments);
    if subcommand == b"flush" { Effect::ChangesSettings } else { Effect::None }
}

fn hashes_to_check(arguments: &[Bytes]) -> &[Bytes] {
    let (subcommand, rest) = subcommand(arguments);
    if subcommand == b"exists" { rest } else { &[] }
}
