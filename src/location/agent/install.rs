//! Installs layouts: saves them, switches the host to them, and starts the handoff that a Dual layout asks for.

use super::{Agent, Event};
use crate::core::ring::layout::{Layout, Phase, Standing};
use crate::core::ring::membership::Output;
use crate::core::ring::node::{Liveness, NodeId};
use crate::location::tasks;
use crate::location::{Departure, LocationError, Progress, resume, state};
use crate::text::counted;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long two rings may exist after a forced removal before the log says so. Gossip needs a few seconds to notice
/// which members went over to the new ring.
const RIVAL_NEWS: Duration = Duration::from_secs(15);

impl Agent {
    /// Handles a layout that comes from a forced removal which this node has missed. The removal dropped a lost
    /// majority and started a new ring among the survivors.
    ///
    /// This node normally follows: it becomes a member of the new ring, or learns that it was dropped. But if its old
    /// ring still has a majority, the removal was a mistake. Then it stays, because following would lose writes that
    /// the old ring has acknowledged.
    pub(super) async fn follow_forced_removal(
        &mut self,
        layout: Arc<Layout>,
    ) -> Result<Option<Departure>, LocationError> {
        let (me, members, old) = (self.state.id, &self.members, self.membership.layout());
        let perhaps = |id| id == me || members.liveness(id) != Liveness::Down;
        if old.gives_way_to(&layout, perhaps) {
            self.rival = None;
            return self.carry_out(vec![Output::Install(layout)], None).await;
        }
        // The majority may be out of date: gossip may not have noticed yet which members are in the other ring.
        let (since, told) = self.rival.get_or_insert((Instant::now(), false));
        if since.elapsed() >= RIVAL_NEWS && !std::mem::replace(told, true) {
            news!(
                "there are two rings {} now: other nodes forced a removal although this ring still has its majority. \
                 Rings never merge, so keep one: stop the nodes of the other, move their data directories away, \
                 and start them again with --peer and the address of a node of the ring that you keep",
                old.name
            );
        }
        Ok(None)
    }

    /// Installs a layout: saves it, switches the host to it, then publishes it. Returns `false` if it isn't newer than
    /// the installed one.
    pub(super) async fn install(&mut self, layout: Arc<Layout>) -> Result<bool, LocationError> {
        let old = self.membership.layout().clone();
        if layout.ring == old.ring && layout.epoch <= old.epoch {
            return Ok(false);
        }
        state::check_version(&layout)?;
        let (vault, saved) = (self.state.vault(), layout.clone());
        self.location.at_disk(move || state::save_layout(&*vault, &saved)).await?;
        self.founder.take_if(|_| layout.members.len() > 1);
        // With the new layout, this node forgets those of its former members that it has never heard.
        let down = old.ids().filter(|id| self.members.liveness(*id) == Liveness::Down).collect();
        self.apply(layout.clone()).await?;
        let now = self.now();
        self.membership.installed(layout.clone(), now);
        self.log_changes(&old, &layout, &down);
        self.log_upgrade(&old, &layout);
        Ok(true)
    }

    /// Switches the host to a layout that is already saved, publishes it, and starts this node's part of the handoff.
    pub(super) async fn apply(&mut self, layout: Arc<Layout>) -> Result<(), LocationError> {
        self.abort_gathering();
        let (host, installed) = (self.host.clone(), layout.clone());
        self.location.at_disk(move || host.install(installed)).await?;
        self.location.observe_room(&layout);
        self.vitals = Arc::new(self.location.vitals());
        let now = Instant::now();
        for id in layout.ids() {
            self.members.expected.entry(id).or_insert(now);
        }
        self.members.expected.retain(|id, _| layout.is_member(*id));
        self.members.heard.retain(|id, _| layout.is_member(*id));
        self.publish_members();
        self.location.shared.layout.store(Some(layout.clone()));
        self.location.shared.layouts.send_replace(Some(layout.clone()));

        if layout.awaits_gathering(self.state.id) {
            let progress = Arc::new(Progress::default());
            self.location.shared.progress.store(Some(progress.clone()));
            let gathering = self.host.gather(self.location.clone(), layout.clone(), progress);
            let (events, epoch) = (self.location.shared.events.clone(), layout.epoch);
            let task = tasks::spawn(async move {
                let complete = gathering.await;
                let _agent_gone = events.send(Event::Gathered(epoch, complete)).await;
            });
            self.gathering = Some((epoch, task.abort_handle()));
        }
        Ok(())
    }

    pub(super) fn abort_gathering(&mut self) {
        if let Some((_, task)) = self.gathering.take() {
            task.abort();
        }
        self.location.shared.progress.store(None);
    }

    /// Whether the installed layout has removed this node from the ring. If so, this is saved. `before` is the previous
    /// layout.
    pub(super) async fn departure(&mut self, before: &Layout) -> Result<Option<Departure>, LocationError> {
        let me = self.state.id;
        let asks_again = before.asks_again(me, self.membership.layout()) && self.leaving.is_none();
        if self.membership.is_member() || asks_again {
            return Ok(None);
        }
        let (vault, last, left) =
            (self.state.vault(), self.membership.layout().clone(), self.leaving.is_some());
        let note = move || match left {
            true => state::save_departure(&*vault, &last),
            false => state::save_removal(&*vault, &last),
        };
        self.location.at_disk(note).await?;
        Ok(Some(if left { Departure::Left } else { Departure::Removed }))
    }

    /// Logs how the members have changed. `down` are the old members that were down.
    fn log_changes(&self, old: &Layout, new: &Layout, down: &BTreeSet<NodeId>) {
        let me = self.state.id;
        for name in old.users.all.keys().chain(new.users.all.keys()).collect::<BTreeSet<_>>() {
            match (old.users.all.get(name), new.users.all.get(name)) {
                (before, now) if before == now => {}
                (None, Some(user)) => news!("audit: user {name} was added, who may {user}"),
                (Some(before), Some(now)) if before.rights == now.rights => {
                    news!("audit: user {name} has another token")
                }
                (Some(before), Some(now)) => {
                    news!("audit: user {name} may {now} from now on, and not {before}");
                }
                (_, None) => news!("audit: user {name} was removed"),
            }
        }
        let has_its_replicas = |layout: &Layout| layout.replicas_so_far().is_none() && layout.short() == 0;
        if old.replicas != new.replicas {
            let (before, now) = (resume::as_option(old.replicas), resume::as_option(new.replicas));
            news!("the replicas of ring {} change from {before} to {now}", new.name);
        } else if !has_its_replicas(old) && has_its_replicas(new) {
            news!("ring {} has {} now", new.name, counted(new.replicas.of(new.members.len()), "replica"));
        }
        let before: BTreeSet<NodeId> = old.ids().collect();
        let after: BTreeSet<NodeId> = new.ids().collect();
        if new.phase != Phase::Stable {
            return tracing::debug!(epoch = new.epoch, phase = new.phase.name(), "the ring changes");
        }
        let was_joining = old.member(me).is_some_and(|m| m.standing == Standing::Joining);
        if was_joining && after.contains(&me) {
            return news!("joined ring {} of {}", new.name, after.len());
        }
        let joined: Vec<NodeId> = old
            .members
            .iter()
            .filter(|m| m.standing == Standing::Joining && after.contains(&m.id))
            .map(|m| m.id)
            .collect();
        for id in joined.iter().chain(after.difference(&before)) {
            news!("{} joined: ring of {}", self.name_of(*id), after.len());
        }
        for member in old.members.iter().filter(|m| !after.contains(&m.id) && m.standing != Standing::Joining)
        {
            if member.id != me {
                let how = match down.contains(&member.id) {
                    _ if new.ring != old.ring => "was dropped",
                    true => "was removed, as it is down",
                    false => "left",
                };
                news!("node {:.8} at {} {how}: ring of {}", member.id, member.address, after.len());
            }
        }
    }

    pub(super) fn name_of(&self, id: NodeId) -> String {
        self.location.name_of(id)
    }
}
