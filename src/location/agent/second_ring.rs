//! Finds out about other rings that gossip has met. The core's [`second_ring`](crate::core::ring::second_ring) decides
//! what this node does about them.

use super::{Agent, Event};
use crate::core::ring::layout::Layout;
use crate::core::ring::node::{Address, NodeId};
use crate::core::ring::second_ring::{Founder, OtherRing, Reaction, Witness};
use crate::location::peers::Peers;
use crate::location::state::NodeState;
use crate::location::state::founder::{self, GaveWay};
use crate::location::tasks;
use crate::location::{Location, LocationError};
use crate::wire::location::ProbeRequest;
use crate::wire::{channel, convert};
use futures_util::{StreamExt, stream};
use std::future::ready;
use std::time::Duration;
use tokio::time::Instant;

/// The pause after a survey. Gossip meets another ring several times a second.
const SURVEY_AGAIN: Duration = Duration::from_secs(2);

/// How many members of another ring are probed at a time.
const PROBES_AT_ONCE: usize = 32;

/// The time for all probes of one survey. Members that have not answered by then count as down.
const PROBE_FOR: Duration = Duration::from_secs(10);

/// How often the log repeats that there is another ring.
const WARN_EVERY: Duration = Duration::from_secs(60);

/// A node of another ring.
#[derive(Debug)]
pub(in crate::location) enum Stranger {
    /// It has called this node as a member of its ring, and has this address.
    Calls(Address),
    /// It has answered at this address of a member.
    Answers(Address),
}

/// Limits the calls and the warnings that other rings cause.
#[derive(Default)]
pub(super) struct Surveys {
    running: Option<tokio::task::AbortHandle>,
    warned: Option<Instant>,
}

fn witness<'a>(location: &'a Location, layout: &'a Layout, founder: Option<&'a Founder>) -> Witness<'a> {
    let stays = location.shared.config.allow_second_ring;
    Witness { me: location.me(), address: location.address(), layout, founder, stays }
}

impl Agent {
    fn witness(&self) -> Witness<'_> {
        witness(&self.location, self.membership.layout(), self.founder.as_ref())
    }

    /// Begins to find out about the ring of a stranger, unless a survey is running or has just ended.
    pub(super) fn survey(&mut self, stranger: Stranger) {
        if self.surveys.running.as_ref().is_some_and(|survey| !survey.is_finished()) {
            return;
        }
        let (location, probes) = (self.location.clone(), self.witness().may_give_way());
        let survey = tasks::spawn(async move {
            let (Stranger::Calls(address) | Stranger::Answers(address)) = &stranger;
            let other = ring_at(&location, address, probes).await.map(Box::new);
            let _agent_gone = location.shared.events.send(Event::Surveyed(stranger, other)).await;
            tokio::time::sleep(SURVEY_AGAIN).await;
        });
        self.surveys.running = Some(survey.abort_handle());
    }

    /// Acts on the result of a survey. Fails if this node has to stop.
    pub(super) async fn surveyed(
        &mut self,
        stranger: Stranger,
        other: Option<Box<OtherRing>>,
    ) -> Result<(), LocationError> {
        match other.map(|other| (self.witness().reaction(&other), other.layout)) {
            Some((Reaction::Ignore, _)) => {}
            Some((Reaction::Warn, _)) | None => self.warn_of(&stranger),
            Some((Reaction::GiveWay(member), ring)) => {
                let gave_way = GaveWay { member, ring, at: self.location.address().clone() };
                let vault = self.state.vault();
                let refusal = refusal(&self.location, &gave_way);
                self.location.at_disk(move || gave_way.save(&*vault)).await?;
                return Err(refusal);
            }
        }
        Ok(())
    }

    fn warn_of(&mut self, stranger: &Stranger) {
        if self.surveys.warned.is_some_and(|at| at.elapsed() < WARN_EVERY) {
            return;
        }
        self.surveys.warned = Some(Instant::now());
        let (what, shared) = match stranger {
            Stranger::Calls(at) => (
                format!("the node at {at} is in another ring, and takes this node for a member"),
                self.location.address(),
            ),
            Stranger::Answers(at) => ("a node of another ring answers in place of a member".to_owned(), at),
        };
        let is_made_elsewhere = matches!(stranger, Stranger::Calls(_)) && self.witness().is_made_elsewhere();
        let advice = match is_made_elsewhere {
            true => "Start",
            false => {
                "If the ring at that address was made by mistake, stop its nodes, move their data directories away, and \
                 start them with --peer and without --bootstrap. Otherwise start"
            }
        };
        tracing::warn!(
            target: "thrifty::news",
            "two rings use the address {shared}: {what}. Clients may get the keys and locks of the wrong ring. {advice} \
             the missing member at another address, or remove it with `storectl remove`"
        );
    }
}

/// Fetches the layout of the node at an address. With `probes`, also asks its members.
pub(in crate::location) async fn ring_at(
    location: &Location,
    address: &Address,
    probes: bool,
) -> Option<OtherRing> {
    let (mut tls, mut fetched) = (location.tls(), location.peers().current_layout(address).await);
    // A node that accepts both may have been called by a ring that accepts only the other kind.
    if fetched.is_err() && location.tls_mode().accepts_both() {
        tls = location.certificate().xor(tls);
        fetched = Peers::new(tls.cloned()).current_layout(address).await;
    }
    let failed =
        |status: &_| tracing::debug!(%address, %status, "the layout of another ring could not be fetched");
    let layout = fetched.inspect_err(failed).ok()?;
    let asked = if probes { layout.members.clone() } else { Vec::new() };
    let answers = stream::iter(asked)
        .map(|member| async move {
            let answer = channel::probe(&member.address, tls, ProbeRequest::default()).await;
            Some((member.id, convert::probed(&answer.ok()?).ok()?))
        })
        .buffer_unordered(PROBES_AT_ONCE)
        .take_until(tokio::time::sleep(PROBE_FOR));
    Some(OtherRing { layout, answers: answers.filter_map(ready).collect().await })
}

/// Fails if this node has given way to another ring before its restart, at the same address.
pub(super) async fn may_resume(location: &Location, state: &NodeState) -> Result<(), LocationError> {
    let Some(layout) = &state.layout else { return Ok(()) };
    let (vault, saved) = (state.vault(), layout.clone());
    let load = move || Ok((GaveWay::load(&*vault), founder::load(&*vault, &saved)));
    let (gave_way, founder) = location.at_disk(load).await?;
    let stops = gave_way.filter(|it| witness(location, layout, founder.as_ref()).stays_stopped(&it.at));
    stops.map_or(Ok(()), |gave_way| Err(refusal(location, &gave_way)))
}

/// The addresses of a few members, as a value for `--peer`.
pub(in crate::location) fn some_members(ring: &Layout, except: NodeId) -> String {
    let others = ring.members.iter().filter(|other| other.id != except).take(3);
    others.map(|other| other.address.as_str()).collect::<Vec<_>>().join(",")
}

/// The error with which a node gives way.
fn refusal(location: &Location, GaveWay { member, ring, .. }: &GaveWay) -> LocationError {
    let others = some_members(ring, *member);
    let advice = match location.shared.durable {
        true => format!(
            "Its data is kept. If it is meant to be a ring of its own, start it at another address. To take that \
             member's place, start it again and add --replace={member:.8}"
        ),
        false => format!(
            "To take that member's place, start it with --peer {others} and without --bootstrap, and run `storectl \
             remove {member:.8}`"
        ),
    };
    LocationError::Refused(format!(
        "this node stops, because it has made a second ring named {:?} at the address of member {member:.8} of the \
         first one, which has nodes at {others}. {advice}. To serve the second ring anyway, add --allow-second-ring",
        ring.name
    ))
}
