//! Sends the [probes](crate::core::ring::probes) of the links, and publishes what they find.
//! A small one also brings the time of another node.

use super::{Asking, Link, Links, Peer, Sent};
use crate::core::request::question::Question;
use crate::core::ring::node::{Liveness, NodeId};
use crate::core::ring::probes::{AGAIN, PROBE_BYTES, PROBE_TIMEOUT, Probe};
use crate::location::clocks::ASK_FOR;
use crate::wire::channel;
use crate::wire::pipe::{Outcomes, PendingAnswer, Unanswered};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::try_join_all;
use futures_util::stream::FuturesUnordered;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// What gives a probe its size.
static PADDING: [u8; PROBE_BYTES] = [b'.'; PROBE_BYTES];

/// The smallest question.
pub(super) fn ping() -> Asking {
    Asking::Question(Question::Ping)
}

impl Links {
    /// Waits until one of two other members has answered, because each answer has the ring's time.
    pub(in crate::store) async fn ask_time(self: &Arc<Self>) {
        let location = self.ring.location();
        let Some(layout) = location.layout() else { return };
        let others = layout.ids().filter(|id| *id != self.ring.me && location.liveness(*id) == Liveness::Up);
        let mut answers: FuturesUnordered<_> =
            others.take(2).map(|to| self.ask(to, ping(), ASK_FOR)).collect();
        while let Some(Err(_)) = answers.next().await {}
    }

    /// Probes the links for as long as the node runs.
    pub(super) async fn probe_all(self: &Arc<Self>) {
        let location = self.ring.location();
        let (mut tick, mut probes, mut installed) = (location.every(AGAIN), FuturesUnordered::new(), None);
        loop {
            tokio::select! {
                biased;
                Some((to, is_answered)) = probes.next() => {
                    self.prober.lock().ended(to, is_answered, location.confirmed_liveness(to), self.ring.now());
                }
                _ = tick.tick() => {
                    let Some(layout) = location.layout() else { continue };
                    let mut waits = self.waits();
                    let backlogs = self.outbound.take_backlogs();
                    let mut prober = self.prober.lock();
                    for (to, backlog) in backlogs {
                        let wait = waits.entry(to).or_default();
                        *wait = backlog.wait.max(*wait);
                        if backlog.has_overflowed {
                            prober.overflowed(to);
                        }
                    }
                    if installed.replace((layout.ring, layout.epoch)) != Some((layout.ring, layout.epoch)) {
                        prober.install(&layout, self.ring.me);
                    }
                    let liveness = |id| location.confirmed_liveness(id);
                    let due = prober.tick(self.ring.now(), &liveness, &|id| waits.get(&id).copied().unwrap_or_default());
                    probes.extend(due.map(|probe| self.probe(probe)));
                }
            }
            location.report_links(self.prober.lock().report(self.ring.now()));
        }
    }

    /// How long the pings and pages for each node wait for their answers.
    fn waits(&self) -> BTreeMap<NodeId, Duration> {
        self.peers.lock().iter().map(|(id, peer)| (*id, peer.pipes.wait())).collect()
    }

    /// Tells the prober if the link to a node has lost or dropped any of these.
    pub(super) fn note_losses(&self, to: NodeId, outcomes: &Outcomes<Link>) {
        let loss = outcomes.iter().find_map(|outcome| match outcome {
            (_, Err(why @ Unanswered::Lost)) | (Sent::Question(_), Err(why @ Unanswered::QueueFull)) => {
                Some(*why)
            }
            _ => None,
        });
        let Some(loss) = loss else { return };
        let (liveness, now) = (self.ring.location().confirmed_liveness(to), self.ring.now());
        match loss {
            Unanswered::QueueFull => self.prober.lock().overflowed(to),
            _ => self.prober.lock().failed(to, liveness, now),
        }
    }

    /// Sends a question on the connection for probes.
    pub(super) fn ask_like_probe(
        self: &Arc<Self>,
        to: NodeId,
        peer: &mut Peer,
        asking: Asking,
    ) -> PendingAnswer<Link> {
        let Peer { probes, address, ring, .. } = peer;
        let connect = || channel::lazy_for_nodes(address, self.ring.location().tls());
        probes.ask(asking, || self.open(to, *ring, connect()))
    }

    /// Whether a node answers a probe.
    async fn probe(self: &Arc<Self>, Probe { to, parts }: Probe) -> (NodeId, bool) {
        let ask = |peer: &mut Peer| {
            peer.pipes.refresh_clocks(ping);
            let part = || Asking::Probe(Bytes::from_static(&PADDING));
            try_join_all((0..parts).map(|_| self.ask_like_probe(to, peer, part())))
        };
        let Some(answers) = self.with(to, |peer, _| ask(peer)) else { return (to, false) };
        (to, matches!(timeout(PROBE_TIMEOUT, answers).await, Ok(Ok(_))))
    }
}
