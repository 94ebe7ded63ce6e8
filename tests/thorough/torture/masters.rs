//! Asks the nodes as Sentinels for their masters.

use super::ring::Ring;
use super::schedule::{Act, Condition};
use super::through_redis::open;

/// Several names, so that some usually belong to a node that has failed.
const NAMES: [&str; 4] = ["mymaster", "cache", "jobs", "sessions"];

/// The addresses of the nodes that are well, if they are a majority, and the others are plainly dead or paused.
pub(super) fn well_majority(ring: &Ring<'_>, conditions: &[Condition], acts: &[Act]) -> Option<Vec<String>> {
    if acts.iter().any(|act| matches!(act, Act::Join { .. } | Act::Leave { .. } | Act::Restart { .. })) {
        return None;
    }
    if !conditions
        .iter()
        .all(|condition| matches!(condition, Condition::Killed { .. } | Condition::Paused { .. }))
    {
        return None;
    }
    let mut well = Vec::new();
    for (place, machine) in ring.machines.iter().enumerate() {
        if machine.runs() && !conditions.iter().any(|condition| condition.places().contains(&place)) {
            well.push(machine.address.clone());
        }
    }
    (2 * well.len() > ring.members().len()).then_some(well)
}

/// The master of each name. Fails unless all of these nodes name the same one, which is among them and serves.
pub(super) fn look(nodes: &[String]) -> Result<Vec<String>, String> {
    NAMES.into_iter().map(|name| common_master(nodes, name)).collect()
}

fn common_master(nodes: &[String], name: &str) -> Result<String, String> {
    let mut named = Vec::new();
    for node in nodes {
        let (host, port): (String, u16) = ask(node, &["SENTINEL", "get-master-addr-by-name", name])?;
        named.push(format!("{host}:{port}"));
    }
    let Some(master) = nodes.iter().find(|node| named.iter().all(|master| master == *node)) else {
        return Err(format!("for {name}, the nodes {nodes:?} name {named:?}"));
    };
    ask::<()>(master, &["PING"])?;
    Ok(master.clone())
}

fn ask<T: redis::FromRedisValue>(node: &str, words: &[&str]) -> Result<T, String> {
    let mut connection = open(node).ok_or(format!("{node} accepts no connection"))?;
    redis::cmd(words[0]).arg(&words[1..]).query(&mut connection).map_err(|why| format!("{node}: {why}"))
}
