//! The commands that concern only their connection.

use super::server::LIKE_REDIS;
use super::{subcommand, unknown_subcommand};
use crate::commands::{
    Context, Control, Effect, InMulti, InScript, NO_AUTH, NO_SUCH_DATABASE, Role, SYNTAX, Spec,
    WhileSubscribed, shown, wrong_number,
};
use crate::contents::Contents;
use crate::error::{Code, Error, Unsupported};
use crate::number::integer;
use crate::reply::{Reply, Version};
use crate::script::Script;
use bytes::Bytes;
use thrifty_core::record::database::Database;

pub(in crate::commands) const COMMANDS: &[Spec] = &[
    Spec::at_once("auth", -2, auth)
        .in_multi(InMulti::Queued(|_| Effect::ChangesSettings))
        .before_login()
        .at_sentinel(),
    Spec::at_once("client", -2, client).in_multi(InMulti::Queued(client_effect)).at_sentinel(),
    Spec::at_once("echo", 2, echo).in_script(InScript::Instead(echo_in_script)).at_sentinel(),
    Spec::at_once("hello", -1, hello).in_multi(InMulti::Queued(hello_effect)).before_login().at_sentinel(),
    Spec::at_once("ping", -1, ping)
        .in_script(InScript::Instead(|_, _, arguments| pong(arguments).map(Ok)))
        .while_subscribed(WhileSubscribed::Instead(ping_of_subscriber))
        .at_sentinel(),
    Spec::control("quit", -1, Control::Quit)
        .while_subscribed(WhileSubscribed::Allowed)
        .before_login()
        .at_sentinel(),
    Spec::control("reset", 1, Control::Reset)
        .while_subscribed(WhileSubscribed::Allowed)
        .before_login()
        .at_sentinel(),
    Spec::at_once("select", 2, select).in_multi(InMulti::Queued(select_effect)),
];

/// The longest name of a connection or of its library, and the longest version of that.
const MAX_NAME_BYTES: usize = 256;

fn auth(context: &mut dyn Context, arguments: &[Bytes]) -> Result<Reply, Error> {
    match arguments {
        [password] => context.log_in(b"", password)?,
        [user, password] => context.log_in(user, password)?,
        _ => return Err(wrong_number("auth")),
    }
    Ok(Reply::OK)
}

fn client(context: &mut dyn Context, arguments: &[Bytes]) -> Result<Reply, Error> {
    let (subcommand, rest) = subcommand(arguments);
    match (&subcommand[..], rest) {
        (b"id", []) => Ok(Reply::Integer(context.id())),
        (b"getname", []) if context.name().is_empty() => Ok(Reply::Null),
        (b"getname", []) => Ok(Reply::Text(context.name())),
        (b"setname", [name]) => set_name(context, name).map(|()| Reply::OK),
        (b"info", []) => Ok(Reply::text(context.describe_connection())),
        (b"list", filter) => context.list_connections(filter),
        (b"setinfo", [field, value]) => set_info(context, field, value).map(|()| Reply::OK),
        // A node evicts neither clients nor keys to get memory.
        (b"no-evict" | b"no-touch", [switch]) => match &*switch.to_ascii_lowercase() {
            b"on" | b"off" => Ok(Reply::OK),
            _ => Err(SYNTAX),
        },
        (b"tracking" | b"caching", _) => {
            let message = "CLIENT TRACKING is not supported: turn off the client's own cache";
            Err(Error::fixed(Code::Err, message).because(Unsupported::Subcommand))
        }
        (other, _) => Err(unknown_subcommand("client", other)),
    }
}

fn client_effect(arguments: &[Bytes]) -> Effect {
    let (subcommand, _) = subcommand(arguments);
    match &subcommand[..] {
        b"list" => Effect::LongReport,
        b"setname" | b"setinfo" => Effect::ChangesSettings,
        _ => Effect::None,
    }
}

fn set_name(context: &mut dyn Context, name: &[u8]) -> Result<(), Error> {
    if !is_one_word(name) {
        return Err(Error::fixed(
            Code::Err,
            "Client names cannot contain spaces, newlines or special characters.",
        ));
    }
    context.set_name(Bytes::copy_from_slice(name));
    Ok(())
}

/// As in Redis, `RESET` doesn't undo this.
fn set_info(context: &mut dyn Context, field: &[u8], value: &[u8]) -> Result<(), Error> {
    let field = shown(field);
    let checked_value = || {
        if !is_one_word(value) {
            let message = format!("{field} cannot contain spaces, newlines or special characters.");
            return Err(Error::new(Code::Err, message));
        }
        Ok(String::from_utf8_lossy(value).into_owned())
    };
    match &*field {
        "lib-name" => context.set_library_name(checked_value()?),
        "lib-ver" => context.set_library_version(checked_value()?),
        _ => return Err(Error::new(Code::Err, format!("Unrecognized option '{field}'"))),
    }
    Ok(())
}

/// Whether this can be a field of `CLIENT LIST`. A space or a line break would begin another field or client there.
fn is_one_word(text: &[u8]) -> bool {
    text.len() <= MAX_NAME_BYTES && text.iter().all(u8::is_ascii_graphic)
}

fn echo(_: &mut dyn Context, arguments: &[Bytes]) -> Result<Reply, Error> {
    let [text] = arguments else { return Err(wrong_number("echo")) };
    Ok(Reply::Text(text.clone()))
}

fn echo_in_script(_: &Script, _: &mut Contents, arguments: &[Bytes]) -> Option<Result<Reply, Error>> {
    let [text] = arguments else { return None };
    Some(Ok(Reply::Text(text.clone())))
}

fn hello(context: &mut dyn Context, arguments: &[Bytes]) -> Result<Reply, Error> {
    let (version, mut options) = match arguments {
        [] => (context.version(), arguments),
        [version, options @ ..] => match &version[..] {
            b"2" => (Version::Two, options),
            b"3" => (Version::Three, options),
            _ => return Err(Error::fixed(Code::NoProto, "unsupported protocol version")),
        },
    };
    while let [option, rest @ ..] = options {
        options = match (option.to_ascii_lowercase().as_slice(), rest) {
            (b"auth", [user, password, rest @ ..]) => {
                context.log_in(user, password)?;
                rest
            }
            (b"setname", [name, rest @ ..]) => {
                set_name(context, name)?;
                rest
            }
            _ => return Err(Error::fixed(Code::Err, "Syntax error in HELLO")),
        };
    }
    if !context.is_logged_in() {
        return Err(NO_AUTH);
    }
    context.set_version(version);
    let (mode, role) = match context.role() {
        Role::Master | Role::Failing => ("standalone", "master"),
        Role::Sentinel(_) => ("sentinel", "sentinel"),
    };
    let about = [
        ("server", Reply::text("thrifty")),
        ("version", Reply::text(LIKE_REDIS)),
        ("proto", Reply::Integer(if version == Version::Two { 2 } else { 3 })),
        ("id", Reply::Integer(context.id())),
        ("mode", Reply::text(mode)),
        ("role", Reply::text(role)),
        ("modules", Reply::List(Vec::new())),
    ];
    Ok(Reply::Map(about.map(|(name, value)| (Reply::text(name), value)).into()))
}

fn hello_effect(arguments: &[Bytes]) -> Effect {
    if arguments.is_empty() { Effect::None } else { Effect::ChangesSettings }
}

fn ping(_: &mut dyn Context, arguments: &[Bytes]) -> Result<Reply, Error> {
    pong(arguments).ok_or_else(|| wrong_number("ping"))
}

/// `None` if there are too many arguments.
fn pong(arguments: &[Bytes]) -> Option<Reply> {
    match arguments {
        [] => Some(Reply::Word("PONG".into())),
        [text] => Some(Reply::Text(text.clone())),
        _ => None,
    }
}

/// The reply has the form of a message.
fn ping_of_subscriber(_: &mut dyn Context, arguments: &[Bytes]) -> Result<Reply, Error> {
    if arguments.len() > 1 {
        return Err(wrong_number("ping"));
    }
    let text = arguments.first().cloned().unwrap_or_default();
    Ok(Reply::List(vec![Reply::text("pong"), Reply::Text(text)]))
}

fn select(context: &mut dyn Context, arguments: &[Bytes]) -> Result<Reply, Error> {
    let database = selected(arguments)?;
    context.select(database);
    database.map(|_| Reply::OK).ok_or(NO_SUCH_DATABASE)
}

fn select_effect(arguments: &[Bytes]) -> Effect {
    selected(arguments).map_or(Effect::None, Effect::Selects)
}

/// The database that `SELECT` names; `None` if there is none of its number.
fn selected(arguments: &[Bytes]) -> Result<Option<Database>, Error> {
    let [number] = arguments else { return Err(wrong_number("select")) };
    Ok(Database::new(integer(number)?))
}
