//! Resume: how a member returns to its ring after a restart.
//!
//! After a power cut, all nodes of a ring may come back at new addresses. So a member looks for the others in all
//! places where a new node looks for a ring, until it is in contact with a majority of them. The core's
//! [`resume`](crate::core::ring::resume) decides what their answers mean.

use super::discovery::Surroundings;
use super::lan::Lan;
use super::state::{NodeState, save_addresses};
use super::{Location, LocationConfig, LocationError, agent::Event};
use crate::core::ring::ballot::Vote;
use crate::core::ring::discovery::Probed;
use crate::core::ring::layout::{Layout, Replicas};
use crate::core::ring::node::{Address, Liveness, NodeId};
use crate::core::ring::obstacle::ADVISE_GIVING_UP_AFTER;
use crate::core::ring::resume::{
    Copied, Restarted, Resumption, follows, has_heard_most_others, resumes, whereabouts,
};
use crate::wire::channel;
use crate::wire::convert::{self, id_bytes};
use crate::wire::location::{ProbeRequest, ProbeResponse};
use crate::wire::probe::{self, Silent};
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long a restarted member waits for programs that don't answer. After that it serves anyway.
const ASK_FOR: Duration = Duration::from_secs(2);

/// The pause between two rounds of questions in that time.
const ASK_AGAIN: Duration = Duration::from_millis(200);

/// How often the log says that a member waits for a program at its former address, or for a TLS mode.
const SAY_EVERY: Duration = Duration::from_secs(5);

/// How often a member looks for the others while it is not in contact with a majority of them.
const LOOK_AGAIN: Duration = Duration::from_secs(1);

/// When the log says what to do if the others can't be found.
const HELP_AFTER: Duration = Duration::from_secs(15);

/// Finds the layout with which this member continues: the saved one, or a newer one of its ring. `written` is the
/// number of batches that this node has written, according to its own disk.
pub(super) async fn resume(
    location: &Location,
    lan: Option<&Lan>,
    state: &mut NodeState,
    layout: Arc<Layout>,
    written: u64,
) -> Result<Arc<Layout>, LocationError> {
    let mut surroundings = Surroundings::new(&location.shared.config, lan)?;
    let saved = |state: &NodeState| {
        Vec::from_iter(
            layout.members.iter().map(|m| state.addresses.get(&m.id).unwrap_or(&m.address).clone()),
        )
    };
    // A slow resolver must not use up the time, because only the others know whether this disk is an old copy.
    let _kept_for_the_probes = join_all(saved(state).iter().map(channel::resolve)).await;
    let (mut end, mut said) = (None, None::<Instant>);
    let mut answered;
    let resumed = loop {
        let Heard { answers, unclear, hangs, silent, since } =
            look(location, &layout, &mut surroundings, saved(state)).await?;
        let end = *end.get_or_insert(since + ASK_FOR);
        let skipped_step = location.skipped_step(&layout, &answers, &silent);
        let answers = probed(&answers);
        let (me, generation) = (state.id, state.generation);
        let node = Restarted { me, life: location.shared.life, generation, written };
        node.check(&answers).map_err(|copied| refused(me, copied))?;
        let mut addresses = state.addresses.clone();
        answered = whereabouts(&layout, me, &answers);
        addresses.extend(answered.clone());
        remember(location, state, &addresses).await;
        let hangs = hangs.map(|at| {
            format!(
                "waiting for the program at {at}, which accepts connections but does not answer: the ring knows node \
                 {me:.8} there, so it may be the same node, and this data directory a copy. Stop it to go on here"
            )
        });
        if let Some(why) = skipped_step.map(|why| format!("waiting, because {why}")).or(hangs) {
            if said.is_none_or(|said| said.elapsed() >= SAY_EVERY) {
                said = Some(Instant::now());
                news!("{why}");
            }
            tokio::time::sleep(ASK_AGAIN).await;
            continue;
        }
        match resumes(&layout, me, &answers, unclear) {
            Resumption::Serves => break layout.clone(),
            Resumption::Changed(at) => match location.shared.peers.pull_layout(&at, layout.ring).await {
                Ok(newer) if follows(me, &layout, &newer, &answers) => {
                    // The vote was about the layout after the saved one.
                    state.vote = Vote::default();
                    break Arc::new(newer);
                }
                Ok(_) => break layout.clone(),
                Err(_asked_again) => {}
            },
            Resumption::Unclear => {}
        }
        if Instant::now() >= end {
            break layout.clone();
        }
        tokio::time::sleep(ASK_AGAIN).await;
    };
    location.check_releases_before_resume(&resumed, answered).await?;
    Ok(resumed)
}

/// Logs the options for a new ring that don't fit the ring to which a member returns. They don't stop the member,
/// because a wrong setting on all machines would then stop the ring.
pub(super) fn warn_of_ignored_options(config: &LocationConfig, layout: &Layout) {
    let (name, segments) = (&layout.name, layout.segments.get());
    if let Some(given) = config.replicas.filter(|given| *given != layout.replicas).map(as_option) {
        tracing::warn!(
            target: "thrifty::news",
            "--replicas {given} has no effect: ring {name} has {}. Leave the option out, and change the number with \
             `storectl replicas`",
            as_option(layout.replicas)
        );
    }
    if let Some(given) = config.segments.map(|count| count.get()).filter(|given| *given != segments) {
        tracing::warn!(
            target: "thrifty::news",
            "--segments {given} has no effect: ring {name} was made with --segments {segments}, which can't be changed. \
             Leave the option out, or move to a new ring"
        );
    }
    if config.bootstrap && layout.members.len() > 1 {
        tracing::warn!(
            target: "thrifty::news",
            "--bootstrap has no effect on a member, but makes a second ring if the data directory is ever lost: \
             leave it out, and name other members with --peer"
        );
    }
}

/// The value of `--replicas`.
pub(super) fn as_option(replicas: Replicas) -> String {
    match replicas {
        Replicas::All => "all".to_owned(),
        Replicas::Count(count) => count.to_string(),
    }
}

/// Saves the members' addresses if they have changed. If that fails, the node continues without them.
pub(super) async fn remember(
    location: &Location,
    state: &mut NodeState,
    addresses: &BTreeMap<NodeId, Address>,
) {
    if state.addresses == *addresses {
        return;
    }
    state.addresses = addresses.clone();
    let (vault, addresses) = (state.vault(), addresses.clone());
    if let Err(error) = location.at_disk(move || save_addresses(&*vault, &addresses)).await {
        tracing::warn!(%error, "the members' addresses can't be saved: after a restart they may be out of date");
    }
}

/// The result of one search for the other members.
struct Heard {
    answers: Vec<ProbeResponse>,
    /// Whether some programs have not answered and still may.
    unclear: bool,
    /// The address at which the ring knows this node, if a program there accepts connections but doesn't answer.
    hangs: Option<Address>,
    /// The members that have not answered.
    silent: Vec<Silent>,
    /// When the probes were sent, after the wait for names.
    since: Instant,
}

/// What this member asks the others.
pub(super) fn question(location: &Location) -> ProbeRequest {
    let config = &location.shared.config;
    ProbeRequest {
        ring_name: config.ring_name.clone(),
        kind: convert::kind_to(config.kind),
        member_id: id_bytes(location.me().0),
        ..ProbeRequest::default()
    }
}

/// Probes all addresses at which a member may be, and takes in the clocks of those that answer.
async fn look(
    location: &Location,
    layout: &Layout,
    surroundings: &mut Surroundings<'_>,
    saved: Vec<Address>,
) -> Result<Heard, LocationError> {
    let (config, request) = (&location.shared.config, question(location));
    let members: BTreeSet<Address> = saved.iter().cloned().collect();
    let (mut addresses, unheard) = surroundings.nearby()?;
    addresses.extend(saved);
    let mut lookups = FuturesUnordered::from_iter(config.peers.iter().map(channel::resolve));
    // While the names of the peers are being looked up, the saved addresses may be enough.
    let (mut answers, mut silent, since, asked) = loop {
        let end = Instant::now() + ASK_AGAIN;
        while let Ok(Some(found)) = tokio::time::timeout_at(end, lookups.next()).await {
            addresses.extend(found.unwrap_or_default());
        }
        let (since, asked) = (Instant::now(), location.sources().steady());
        let (answers, silent) = probe::ask(&addresses, config.tls.as_ref(), &request).await;
        if lookups.is_empty() || has_heard_most_others(layout, location.me(), &probed(&answers)) {
            break (answers, silent, since, asked);
        }
    };
    // The addresses at which the others know this node. If it runs on a copy of a data directory, the original is
    // there.
    let known: BTreeSet<Address> = answers.iter().filter_map(|answer| answer.known_at.parse().ok()).collect();
    let further: Vec<Address> =
        known.iter().filter(|address| !addresses.contains(address)).cloned().collect();
    let (more, still_silent) = probe::ask(&further, config.tls.as_ref(), &request).await;
    answers.extend(more);
    silent.extend(still_silent);
    location.hear_clocks(layout, &answers, asked);
    let mut hangs = None;
    for Silent { address, .. } in silent.iter().filter(|silent| known.contains(&silent.address)) {
        if channel::accepts(address).await {
            hangs = Some(address.clone());
        }
    }
    let unclear = unheard.is_some() || !silent.is_empty();
    silent.retain(|silent| members.contains(&silent.address));
    Ok(Heard { answers, unclear, hangs, silent, since })
}

fn probed(answers: &[ProbeResponse]) -> Vec<Probed> {
    answers.iter().filter_map(|answer| convert::probed(answer).ok()).collect()
}

/// The error of a node that runs on a copy of a data directory.
fn refused(me: NodeId, copied: Copied) -> LocationError {
    match copied {
        Copied::Runs(at) => LocationError::Refused(format!(
            "node {me:.8} runs already, at {at}: this data directory is a copy of its own. Start a new node with another \
             --data-dir, or stop that one first to go on here"
        )),
        Copied::Outdated => older_copy(me),
    }
}

/// The error of a node whose data directory is older than what the ring knows of it.
pub(super) fn older_copy(me: NodeId) -> LocationError {
    LocationError::Refused(format!(
        "this data directory is an older copy, for example a restored backup: the ring has seen later writes or \
         restarts of this node. Add --replace={me} to join as a new node in its place"
    ))
}

/// The advice of a member that has `waited` for a majority.
fn advice(waited: Duration) -> Option<String> {
    let mut advice =
        "start the others again. If they have new addresses, and no --peer leads to them, start this node \
                      again with --peer HOST:PORT of one of them"
            .to_owned();
    if waited >= ADVISE_GIVING_UP_AFTER {
        advice += ". If they are gone for good, `storectl remove --force` goes on without them";
    }
    (waited >= HELP_AFTER).then_some(advice)
}

/// Looks for the other members as long as this one is not in contact with a majority of them.
pub(super) async fn find_members(location: &Location, lan: Option<&Lan>) -> ! {
    let (shared, me) = (&location.shared, location.me());
    let mut surroundings = None;
    let (mut since, mut advised) = (Instant::now(), None);
    loop {
        location.pause(LOOK_AGAIN).await;
        let Some(layout) = location.layout() else { continue };
        let members = shared.members.load_full();
        let met =
            |id: NodeId| id == me || members.seen.get(&id).is_some_and(|s| s.liveness != Liveness::Down);
        if layout.has_majority(met) {
            surroundings = None;
            (since, advised) = (Instant::now(), None);
            continue;
        }
        let looked = async {
            let around = match &mut surroundings {
                Some(around) => around,
                none => none.insert(Surroundings::new(&shared.config, lan)?),
            };
            // This includes this node's own former address, where another member may be now.
            let saved = layout.members.iter().map(|m| m.address.clone());
            look(location, &layout, around, saved.chain(members.addresses.values().cloned()).collect()).await
        };
        let answers = match looked.await {
            Ok(heard) => {
                if let Some(advice) = advice(since.elapsed()).filter(|it| advised.as_ref() != Some(it)) {
                    advised = Some(advice.clone());
                    let refused =
                        |it: &Silent| Some(format!("the node at {}: {}", it.address, it.why.as_ref()?));
                    let why = location
                        .skipped_step(&layout, &heard.answers, &heard.silent)
                        .or_else(|| heard.silent.iter().find_map(refused))
                        .unwrap_or(advice);
                    let count = layout.members.len();
                    tracing::warn!(
                        target: "thrifty::news",
                        "this node can't reach a majority of the {count} members: {why}"
                    );
                }
                heard.answers
            }
            // The node keeps serving, and gossip keeps trying the addresses that it knows.
            Err(error) => {
                tracing::warn!(%error, "can't look for the other members");
                surroundings = None;
                continue;
            }
        };
        for (id, address) in whereabouts(&layout, me, &probed(&answers)) {
            if location.address_of(id).as_ref() != Some(&address) {
                news!("found node {id:.8} at {address}");
                let _agent_gone = shared.events.send(Event::Found(id, address)).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forced_removal_is_advised_only_after_two_minutes() {
        let forces = |seconds| advice(Duration::from_secs(seconds)).map(|it| it.contains("--force"));
        assert_eq!([14, 15, 119, 120].map(forces), [None, Some(false), Some(false), Some(true)]);
    }
}
