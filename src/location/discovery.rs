//! Discovery: how a node finds a ring to join, or finds that there is none and makes one.
//!
//! The core's [`discovery`] decides that from the answers of other nodes. This module
//! probes them. It asks three groups: the named peers (all addresses of a name, resolved each time), the last known
//! members of the ring, and what `Surroundings` finds.
//!
//! **Named peers.** With `--peer`, a seeker asks the named nodes, then the nodes that those know (their own peers, and
//! the seekers that probed them), and so on. It makes a ring only after it has asked all of them itself and all are
//! seekers. So nodes that name each other in a chain or a circle form one ring. A named node that can't be found holds
//! up every node that knows of it.
//!
//! A program that accepts a connection but doesn't answer holds up a seeker in the same way: it may be a member that
//! hangs or is starting.

use super::lan::Lan;
use super::{Location, LocationConfig, LocationError, Shared, Stage};
use crate::core::ring::discovery::{self, Decision, Doubt};
use crate::core::ring::layout::{Kind, Layout};
use crate::core::ring::node::{Address, RingId, ShortId};
use crate::core::ring::obstacle::ADVISE_GIVING_UP_AFTER;
use crate::wire::channel;
use crate::wire::convert::{self, id_bytes};
use crate::wire::location::{self as pb, ProbeRequest, ProbeResponse};
use crate::wire::probe::{Silent, ask};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::time::Duration;
use thrifty_client::lan::Listener;
use tokio::time::Instant;

/// The most nodes that a seeker asks because of `--peer`, directly or through other seekers.
const MAX_ASKED: usize = 64;

/// The pause between two rounds of probes.
const LOOK_AGAIN: Duration = Duration::from_millis(200);

/// How often the log says what a seeker waits for. The first time is after one such interval.
const SAY_EVERY: Duration = Duration::from_secs(5);

/// Why enough new nodes make no ring while a further peer is missing.
const SPARE_PEER: &str = ". Each peer has to answer, whatever --expect says, because it may have a ring. If it was never a \
    member and won't start, leave it out of --peer on all nodes";

/// What a node waits for that looks on the LAN, and doesn't know how many nodes to expect. Multicast packets get lost,
/// so new nodes that don't hear each other would each make a ring.
const NO_SIZE: &str = "a ring on the LAN. To make a new one, give all its nodes --expect with their number";

/// The result of one round of probes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Found {
    /// There is a ring: join it.
    Ring(Known),
    /// There is none, and this node has to make one.
    Nobody,
    /// Nothing is certain yet: look again. The text says what the node waits for.
    Wait(String),
}

/// A ring that a node has met or was in before. The node joins no other ring and makes none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Known {
    /// The ring's id.
    pub(super) id: Bytes,
    /// The last known addresses of its members.
    pub(super) members: Vec<Address>,
}

impl From<&Layout> for Known {
    fn from(layout: &Layout) -> Self {
        let members = layout.members.iter().map(|member| member.address.clone());
        Known { id: id_bytes(layout.ring.0), members: members.take(MAX_ASKED).collect() }
    }
}

/// A node that looks for a ring.
#[derive(Debug)]
pub(super) struct Seeker<'a> {
    /// The node's address.
    pub(super) me: &'a Address,
    /// The name of the ring that it looks for.
    pub(super) ring_name: &'a str,
    /// The kind of ring that it looks for.
    pub(super) kind: Kind,
    /// The ring, if the node knows it already. Then it joins no other ring and makes none.
    pub(super) known: Option<&'a Known>,
    /// Other seekers that have probed it in the last seconds.
    pub(super) probed_by: Vec<Address>,
    /// What it still has to hear from before it may conclude that there is no ring.
    pub(super) unheard: Option<String>,
    /// How many seekers have to know of each other, this one included, before one makes a ring.
    pub(super) expect: usize,
}

/// Decides what to do after one round of probes. Answers of other rings don't count.
pub(super) fn decide(seeker: &Seeker, answers: &[ProbeResponse]) -> Result<Found, LocationError> {
    let ours =
        |a: &&ProbeResponse| a.ring_name == seeker.ring_name && a.kind == convert::kind_to(seeker.kind);
    let (mut understood, mut unheard) = (Vec::new(), seeker.unheard.clone());
    for answer in answers.iter().filter(ours) {
        match convert::probed(answer) {
            Ok(answer) => understood.push(answer),
            Err(why) => unheard = Some(format!("a node that sends invalid answers ({why})")),
        }
    }
    let known = seeker.known.map(|ring| convert::ring_id(&ring.id)).transpose()?;
    let core = discovery::Seeker {
        me: seeker.me,
        known,
        probed_by: &seeker.probed_by,
        misses_some: unheard.is_some(),
        expect: seeker.expect,
    };
    match discovery::decide(&core, &understood) {
        Decision::Join(ring, members) => Ok(Found::Ring(Known { id: id_bytes(ring.0), members })),
        Decision::Make => Ok(Found::Nobody),
        Decision::Wait(doubt) => Ok(Found::Wait(awaited(seeker, known, unheard, doubt))),
        Decision::TwoRings([(first, first_id), (second, second_id)]) => Err(LocationError::TwoRings {
            name: seeker.ring_name.to_owned(),
            first,
            first_id: format!("{first_id:.8}"),
            second,
            second_id: format!("{second_id:.8}"),
        }),
    }
}

/// What a seeker waits for, for the log.
fn awaited(seeker: &Seeker, known: Option<RingId>, unheard: Option<String>, doubt: Doubt) -> String {
    match doubt {
        Doubt::KnownRing => {
            let members = seeker.known.iter().flat_map(|ring| &ring.members);
            let last: Vec<&str> = members.take(3).map(Address::as_str).collect();
            format!(
                "the members of ring {} (id {:.8}), last seen at {}: start one of them again",
                seeker.ring_name,
                known.unwrap_or(RingId(0)),
                last.join(", ")
            )
        }
        Doubt::Joining(at) => format!("the node at {at}, which is about to join a ring"),
        Doubt::Lower(at) => format!("the node at {at}, which starts the ring"),
        Doubt::Missing => unheard.unwrap_or_default(),
        Doubt::TooFew(there) => format!(
            "more new nodes: {there} of {} (--expect) know of one another. Name the others with --peer, unless they \
             listen on this machine on ports {} to {}",
            seeker.expect,
            channel::LOOPBACK_PORTS.start(),
            channel::LOOPBACK_PORTS.end()
        ),
    }
}

/// Finds nodes whose addresses were neither given nor remembered. With `--discover` these are the nodes that are
/// announced on the LAN. Without it they are the nodes on the default ports of this machine, unless there are named
/// peers.
pub(super) struct Surroundings<'a> {
    lan: Option<(&'a Lan, Listener)>,
    this_machine: bool,
}

impl<'a> Surroundings<'a> {
    pub(super) fn new(config: &LocationConfig, lan: Option<&'a Lan>) -> Result<Self, LocationError> {
        let listen = |lan: &'a Lan| {
            Listener::new(lan.name(), config.kind, Some(&config.ring_name)).map(|listener| (lan, listener))
        };
        Ok(Surroundings {
            lan: lan.map(listen).transpose()?,
            this_machine: lan.is_none() && config.peers.is_empty(),
        })
    }

    /// The addresses to ask now. The text says what this node still has to hear from before it may conclude that there
    /// is no ring; `None` if nothing is missing.
    pub(super) fn nearby(&mut self) -> Result<(Vec<Address>, Option<&'static str>), LocationError> {
        match &mut self.lan {
            Some((lan, listener)) => {
                let unheard = lan.unheard(listener.since());
                let (addresses, are_all) = listener.hear()?;
                let more =
                    "an answer: more nodes are announced on the LAN than can be asked at once (give --peer)";
                Ok((addresses, unheard.or((!are_all).then_some(more))))
            }
            None if self.this_machine => Ok((channel::loopback().collect(), None)),
            None => Ok((Vec::new(), None)),
        }
    }
}

/// Looks for a ring until there is one to join. `None` means that this node has to make it. A node that
/// `replaces` a member knows that there is a ring, so it waits for one.
pub(super) async fn seek(
    location: &Location,
    lan: Option<&Lan>,
    known: Option<&Known>,
    replaces: Option<ShortId>,
) -> Result<Option<Known>, LocationError> {
    let shared = &location.shared;
    let config = &shared.config;
    if config.bootstrap && known.is_none() {
        if !config.peers.is_empty() || config.discover {
            tracing::warn!(
                target: "thrifty::news",
                "--bootstrap makes a new ring without asking the nodes of --peer or --discover: a node joins their \
                 ring only with an empty data directory, and without --bootstrap"
            );
        }
        return Ok(None);
    }
    let mut surroundings = Surroundings::new(config, lan)?;
    let mut said = Instant::now();
    shared.search.lock().asked = config.peers.clone();
    let is_first = known.is_none() && replaces.is_none();
    let has_size = config.expect > 1 || config.expect_to_be_alone;
    let no_size = (is_first && config.discover && !has_size).then(|| NO_SIZE.to_owned());
    let elects = is_first && no_size.is_none();
    shared.search.lock().elects = elects;
    let of_replaced = replaces.map(|member| {
        format!("the ring of node {member}, which this node replaces: name one of its members with --peer")
    });
    let new_ring = known.map(|_| "another --data-dir").or(replaces.map(|_| "without --replace"));
    let begun = Instant::now();
    loop {
        let request = ProbeRequest {
            ring_name: config.ring_name.clone(),
            kind: convert::kind_to(config.kind),
            seeker_address: if elects { shared.address.to_string() } else { String::new() },
            ..ProbeRequest::default()
        };
        let (mut answers, missing) = ask_peers(shared, &request).await?;
        let (mut others, unheard) = surroundings.nearby()?;
        // The lower seekers for which this node waits may have made a ring by now.
        others.extend(shared.search.lock().probed_by());
        others.extend(known.iter().flat_map(|ring| &ring.members).cloned());
        let (more, silent) = ask(&others, config.tls.as_ref(), &request).await;
        answers.extend(more);
        if no_size.is_some() {
            // The log then names the option, and not a lower node that waits for the same reason.
            answers.retain(|answer| answer.stage() != pb::Stage::Seeking || answer.elects);
        }
        let refused = known.and_then(|ring| refused_by(ring, &config.ring_name, &silent));
        let spare = if elects && config.expect > 1 && !missing.is_empty() { SPARE_PEER } else { "" };
        let unheard = waits_for(&config.ring_name, &missing, &silent)
            .map(|what| what + spare)
            .or(unheard.map(str::to_owned));
        let unheard = unheard.or_else(|| of_replaced.clone()).or_else(|| no_size.clone());
        // The decision and the new stage share one lock, because a lower seeker may probe this node at any time. It is
        // either counted in this decision, or gets the new stage as its answer.
        let found = {
            let mut search = shared.search.lock();
            let probed_by = search.probed_by();
            let seeker = Seeker {
                me: &shared.address,
                ring_name: &config.ring_name,
                kind: config.kind,
                known,
                probed_by,
                unheard,
                expect: config.expect,
            };
            let found = decide(&seeker, &answers)?;
            match found {
                Found::Nobody => search.stage = Stage::Member,
                Found::Ring(_) => search.stage = Stage::Waiting,
                Found::Wait(_) => {}
            }
            found
        };
        match found {
            Found::Nobody => return Ok(None),
            Found::Ring(ring) => {
                if let Some(why) = location.skipped_step_of_new(&ring.id, &answers).await {
                    return Err(LocationError::Refused(why));
                }
                can_be_reached(&shared.address, &ring.members).await?;
                return Ok(Some(ring));
            }
            Found::Wait(what) => {
                let what = refused.unwrap_or(what);
                if said.elapsed() >= SAY_EVERY {
                    said = Instant::now();
                    match new_ring.filter(|_| begun.elapsed() >= ADVISE_GIVING_UP_AFTER) {
                        Some(how) => news!(
                            "waiting for {what}. Only if that ring is gone for good, make a new one with --bootstrap \
                             and {how}"
                        ),
                        None => news!("waiting for {what}"),
                    }
                }
            }
        }
        tokio::time::sleep(LOOK_AGAIN).await;
    }
}

/// Fails if the members are on other machines and this node's address can be reached only from this machine. As a
/// member that the others can't reach, it would cost every key that it owns a replica.
async fn can_be_reached(me: &Address, members: &[Address]) -> Result<(), LocationError> {
    let is_local = |address: &Address| {
        address.as_str().parse::<std::net::SocketAddr>().is_ok_and(|address| address.ip().is_loopback())
    };
    if !is_local(me) {
        return Ok(());
    }
    for member in members {
        let addresses = channel::resolve(member).await.unwrap_or_default();
        if !addresses.is_empty() && !addresses.iter().any(is_local) {
            return Err(LocationError::Refused(format!(
                "the ring's member at {member} can't reach this node at {me}: give this node an address of this \
                 machine with --listen HOST:PORT --insecure"
            )));
        }
    }
    Ok(())
}

/// What a seeker still has to hear from before it may conclude that there is no ring. `missing` are named peers, and
/// nodes found through them, that did not answer as seekers. `silent` are programs that did not answer at all.
fn waits_for(ring: &str, missing: &[String], silent: &[Silent]) -> Option<String> {
    if !missing.is_empty() {
        return Some(format!("a member of ring {ring} at {}, given with --peer", missing.join(", ")));
    }
    silent.first().map(|Silent { address, why }| match why {
        Some(why) => format!(
            "the node at {address}: {why}. If it belongs to another ring, make a new ring with --bootstrap"
        ),
        None => format!(
            "the program at {address}, which accepts connections and does not answer: it may be a node that is \
             starting or hangs. If it is not, make a new ring with --bootstrap"
        ),
    })
}

/// What a node waits for if a member of the ring that it knows answers, but refuses to talk because of TLS.
fn refused_by(known: &Known, ring: &str, silent: &[Silent]) -> Option<String> {
    let mut members = silent.iter().filter(|silent| known.members.contains(&silent.address));
    let (address, why) = members.find_map(|member| Some((&member.address, member.why.as_ref()?)))?;
    let id = convert::ring_id(&known.id).unwrap_or(RingId(0));
    Some(format!("ring {ring} (id {id:.8}), of which this node knows the node at {address}: {why}"))
}

/// Asks the named peers, and the nodes that seekers among them know. Returns the answers, and the nodes that did not
/// answer or aren't seekers.
async fn ask_peers(
    shared: &Shared,
    request: &ProbeRequest,
) -> Result<(Vec<ProbeResponse>, Vec<String>), LocationError> {
    let config = &shared.config;
    let me = id_bytes(shared.me.0);
    let (mut answers, mut missing) = (Vec::new(), Vec::new());
    let mut known: BTreeSet<Address> = config.peers.iter().chain([&shared.address]).cloned().collect();
    let mut next = config.peers.clone();
    // The first round asks the named peers. Only for those it is an error to be in another ring.
    let mut named = true;
    while !next.is_empty() {
        let asked = next.drain(..).map(|name| async move {
            let addresses = channel::resolve(&name).await;
            let addresses = addresses.map(|all| all.into_iter().take(MAX_ASKED).collect::<Vec<_>>());
            let heard = ask(addresses.as_deref().unwrap_or_default(), config.tls.as_ref(), request).await;
            (name, addresses, heard)
        });
        let (mut names, mut further) = (Vec::new(), Vec::<Address>::new());
        for (name, addresses, (heard, silent)) in futures_util::future::join_all(asked).await {
            match addresses {
                Err(_) => missing.push(format!("{name} (a name that does not resolve)")),
                Ok(_) if heard.is_empty() => {
                    let why = silent.iter().find_map(|silent| silent.why.as_ref());
                    missing.push(why.map_or_else(|| name.to_string(), |why| format!("{name} ({why})")));
                }
                // A name may have old addresses that nothing uses any more. But if a program listens at one, it has
                // to answer.
                Ok(_) => missing.extend(silent.iter().map(|silent| silent.address.to_string())),
            }
            known.extend(addresses.into_iter().flatten());
            if heard.is_empty() {
                names.push(name);
            }
            for answer in heard.into_iter().filter(|answer| answer.node_id != me) {
                // Other nodes may not be able to use the address that was given here, so they get the node's own one.
                names.extend(answer.address.parse::<Address>());
                let is_ours = answer.ring_name == config.ring_name && answer.kind == request.kind;
                match is_ours && answer.stage() == pb::Stage::Seeking && answer.elects {
                    true => {
                        further.extend(answer.seekers.iter().take(MAX_ASKED).flat_map(|text| text.parse()))
                    }
                    false => missing.push(answer.address.clone()),
                }
                answers.push(answer);
            }
        }
        if std::mem::take(&mut named) {
            check_peers(config, &answers)?;
            shared.search.lock().asked = names;
        }
        for further in further {
            if known.contains(&further) {
                continue;
            }
            if known.len() >= MAX_ASKED {
                missing.push(further.to_string());
                continue;
            }
            known.insert(further.clone());
            next.push(further);
        }
    }
    Ok((answers, missing))
}

/// Fails if a named peer is in another ring or of another kind. Waiting would not help.
fn check_peers(config: &LocationConfig, answers: &[ProbeResponse]) -> Result<(), LocationError> {
    for answer in answers.iter().filter(|answer| answer.stage() == pb::Stage::Member) {
        if answer.kind != convert::kind_to(config.kind) {
            return Err(LocationError::Refused(format!(
                "the node at {} is of another kind: location nodes and store nodes are never in one ring",
                answer.address
            )));
        }
        if answer.ring_name != config.ring_name {
            return Err(LocationError::Refused(format!(
                "the node at {} is in ring {:?}, not {:?}: give --ring {:?} to join it",
                answer.address, answer.ring_name, config.ring_name, answer.ring_name
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(port: u16) -> Address {
        format!("127.0.0.1:{port}").parse().unwrap()
    }

    fn member(port: u16, ring: u8) -> ProbeResponse {
        ProbeResponse {
            ring_name: "r".into(),
            kind: convert::kind_to(Kind::Store),
            stage: pb::Stage::Member.into(),
            ring_id: Bytes::from(vec![ring; 16]),
            node_id: id_bytes(port.into()),
            address: at(port).to_string(),
            ..ProbeResponse::default()
        }
    }

    fn seeker(me: &Address) -> Seeker<'_> {
        Seeker {
            me,
            ring_name: "r",
            kind: Kind::Store,
            known: None,
            probed_by: Vec::new(),
            unheard: None,
            expect: 1,
        }
    }

    #[tokio::test]
    async fn a_node_with_a_loopback_address_does_not_join_a_ring_of_other_machines() {
        let check = async |me: &str, member: &str| {
            can_be_reached(&me.parse().unwrap(), &[member.parse().unwrap()]).await.is_ok()
        };
        assert!(check("127.0.0.1:9901", "127.0.0.1:9900").await);
        assert!(check("127.0.0.1:9901", "localhost:9900").await);
        assert!(check("10.0.0.8:9900", "10.0.0.7:9900").await);
        assert!(!check("127.0.0.1:9900", "10.0.0.7:9900").await);
    }

    #[test]
    fn only_members_of_a_ring_with_the_right_name_and_kind_count() {
        let me = at(9910);
        let other_name = ProbeResponse { ring_name: "other".into(), ..member(9901, 1) };
        let other_kind = ProbeResponse { kind: convert::kind_to(Kind::Location), ..member(9902, 2) };
        let others = [other_name, other_kind];
        assert_eq!(decide(&seeker(&me), &others).unwrap(), Found::Nobody);
        let ring = Known { id: Bytes::from(vec![3; 16]), members: vec![at(9903)] };
        let found = decide(&seeker(&me), &[&others[..], &[member(9903, 3)]].concat());
        assert_eq!(found.unwrap(), Found::Ring(ring));
    }

    #[test]
    fn a_node_whose_answer_is_unclear_keeps_a_seeker_from_making_a_ring() {
        let me = at(9910);
        let unclear = [
            ProbeResponse { ring_id: Bytes::new(), ..member(9901, 1) },
            ProbeResponse { stage: 99, ..member(9901, 1) },
            ProbeResponse { address: "nowhere".into(), ..member(9901, 1) },
            ProbeResponse { node_id: Bytes::new(), stage: pb::Stage::Seeking.into(), ..member(9920, 1) },
        ];
        for answer in unclear {
            let found = decide(&seeker(&me), std::slice::from_ref(&answer)).unwrap();
            std::assert_matches!(found, Found::Wait(_), "{answer:?} {found:?}");
        }
    }

    #[test]
    fn the_log_says_which_peer_is_missing_or_which_program_is_silent() {
        let me = at(9910);
        let unheard = |missing: &[&str], silent: &[u16]| {
            let missing: Vec<String> = missing.iter().map(|&text| text.into()).collect();
            let silent = silent.iter().map(|&port| Silent { address: at(port), why: None });
            waits_for("r", &missing, &silent.collect::<Vec<_>>())
        };
        assert_eq!(unheard(&[], &[]), None);
        for (unheard, why) in [
            (unheard(&["a:1", "b:2"], &[9901]), "at a:1, b:2, given"),
            (unheard(&[], &[9901]), "127.0.0.1:9901"),
        ] {
            let seeker = Seeker { unheard, ..seeker(&me) };
            let Found::Wait(what) = decide(&seeker, &[]).unwrap() else { panic!("it waits") };
            assert!(what.contains(why), "{what}");
        }
    }

    #[test]
    fn two_rings_with_the_same_name_are_an_error_that_names_a_member_of_each() {
        let me = at(9910);
        let error = decide(&seeker(&me), &[member(9900, 1), member(9901, 2)]).unwrap_err().to_string();
        assert!(error.contains("127.0.0.1:9900 (id 01010101) and 127.0.0.1:9901"), "{error}");
    }

    #[test]
    fn a_node_that_waits_for_its_ring_names_its_members_and_why_they_refuse() {
        let me = at(9910);
        let known = Known { id: Bytes::from(vec![5; 16]), members: vec![at(9907)] };
        let seeker = Seeker { known: Some(&known), ..seeker(&me) };
        let Found::Wait(what) = decide(&seeker, &[]).unwrap() else { panic!("it waits") };
        assert!(what.contains("05050505") && what.contains("127.0.0.1:9907"), "{what}");
        let silent = |port, why: Option<&str>| Silent { address: at(port), why: why.map(str::to_owned) };
        let refused = |silent| refused_by(&known, "fruit", &[silent]);
        assert!(refused(silent(9907, Some("it uses TLS"))).unwrap().ends_with("127.0.0.1:9907: it uses TLS"));
        assert_eq!(refused(silent(9907, None)), None, "it is down");
        assert_eq!(refused(silent(9908, Some("it uses TLS"))), None, "it is no member");
    }
}
