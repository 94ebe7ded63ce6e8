//! Sends the [probes](crate::core::ring::probes) of the links, and publishes what they find.

use super::{Link, Links, Sent};
use crate::core::record::MAX_KEY_BYTES;
use crate::core::request::question::{Answer, Ask, Question};
use crate::core::ring::node::NodeId;
use crate::core::ring::probes::{AGAIN, PROBE_BYTES, PROBE_TIMEOUT, Probe};
use crate::wire::pipe::{Outcomes, Unanswered};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use std::sync::Arc;

/// The key that gives a probe its size.
static KEY: [u8; PROBE_BYTES] = [b'.'; PROBE_BYTES];

const _: () = assert!(PROBE_BYTES <= MAX_KEY_BYTES);

impl Links {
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
                    let mut prober = self.prober.lock();
                    if installed.replace((layout.ring, layout.epoch)) != Some((layout.ring, layout.epoch)) {
                        prober.install(&layout, self.ring.me);
                    }
                    let due = prober.tick(self.ring.now(), &|id| location.confirmed_liveness(id));
                    probes.extend(due.into_iter().map(|probe| self.probe(probe)));
                }
            }
            location.report_links(self.prober.lock().report());
        }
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
            Unanswered::QueueFull => self.prober.lock().overflowed(to, liveness, now),
            _ => self.prober.lock().failed(to, liveness, now),
        }
    }

    /// Whether a node answers a probe. Its epoch is 0, so a replica of any version refuses it without a look.
    async fn probe(self: &Arc<Self>, Probe { to, parts }: Probe) -> (NodeId, bool) {
        let ask =
            |_| self.ask_replica(to, Question::new(0, Bytes::from_static(&KEY), Ask::Version), PROBE_TIMEOUT);
        let answers = join_all((0..parts).map(ask)).await;
        (to, answers.iter().all(|answer| !matches!(answer, Answer::Silence | Answer::Unsent)))
    }
}
