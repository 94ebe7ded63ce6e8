//! The commands that begin and end a transaction, or give it conditions.

use crate::commands::{Context, Control, Keys, Spec};
use crate::error::Error;
use crate::reply::Reply;
use bytes::Bytes;

pub(in crate::commands) const COMMANDS: &[Spec] = &[
    Spec::control("discard", 1, Control::Discard),
    Spec::control("exec", 1, Control::Exec),
    Spec::control("multi", 1, Control::Multi),
    Spec::at_once("unwatch", 1, unwatch),
    Spec::control("watch", -2, Control::Watch).keys(Keys::All),
];

fn unwatch(context: &mut dyn Context, _: &[Bytes]) -> Result<Reply, Error> {
    context.unwatch();
    Ok(Reply::OK)
}
