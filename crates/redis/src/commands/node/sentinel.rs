//! The commands with which clients find their master.

use super::{subcommand, unknown_subcommand};
use crate::commands::{Arguments, Context, Query, Role, Spec, wrong_number};
use crate::error::{Code, Error};
use crate::reply::Reply;
use crate::sentinel::{MAX_NAME_BYTES, is_name};
use bytes::Bytes;

pub(in crate::commands) const COMMANDS: &[Spec] =
    &[Spec::at_once("role", 1, role).at_sentinel(), Spec::query("sentinel", -2, sentinel).at_sentinel()];

/// A subcommand of `SENTINEL`, with the name of its master.
#[derive(Clone, Debug)]
pub enum SentinelQuery {
    Address(Bytes),
    Master(Bytes),
    Masters,
    Sentinels,
    Replicas,
}

fn role(context: &mut dyn Context, _: &[Bytes]) -> Result<Reply, Error> {
    Ok(Reply::List(match context.role() {
        Role::Master => vec![Reply::text("master"), Reply::Integer(0), Reply::List(Vec::new())],
        Role::Failing => replica_without_master(),
        Role::Sentinel(names) => {
            vec![Reply::text("sentinel"), Reply::List(names.into_iter().map(Reply::Text).collect())]
        }
    }))
}

fn sentinel(args: &mut Arguments<'_>) -> Result<Query, Error> {
    let (subcommand, rest) = subcommand(args.rest());
    let query = match &subcommand[..] {
        b"get-master-addr-by-name" => SentinelQuery::Address(master_name(rest)?),
        b"master" => SentinelQuery::Master(master_name(rest)?),
        b"masters" if rest.is_empty() => SentinelQuery::Masters,
        b"masters" => return Err(wrong_number("sentinel")),
        b"sentinels" => master_name(rest).map(|_| SentinelQuery::Sentinels)?,
        b"replicas" | b"slaves" => master_name(rest).map(|_| SentinelQuery::Replicas)?,
        other => return Err(unknown_subcommand("sentinel", other)),
    };
    Ok(Query::Sentinel(query))
}

/// The role of a node that fails. Clients that remember its address then ask the Sentinels again.
fn replica_without_master() -> Vec<Reply> {
    vec![
        Reply::text("slave"),
        Reply::text("?"),
        Reply::Integer(0),
        Reply::text("connect"),
        Reply::Integer(-1),
    ]
}

fn master_name(arguments: &[Bytes]) -> Result<Bytes, Error> {
    let [name] = arguments else { return Err(wrong_number("sentinel")) };
    if !is_name(name) {
        let message = format!("the name of a master is a text of 1 to {MAX_NAME_BYTES} bytes without spaces");
        return Err(Error::new(Code::Err, message));
    }
    Ok(name.clone())
}
