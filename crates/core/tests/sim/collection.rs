//! What a node does with dead records: it serves the nodes that collect them, and frees expired values. The checker
//! hears of each record that is removed.

use crate::counts::Kind;
use crate::env::{Env, Index, Micros, Packet, index_of};
use crate::node::Process;
use bytes::Bytes;
use thrifty_core::record::Version;
use thrifty_core::replica::Refusal;
use thrifty_core::replica::collection::{DeadKeys, unless_written};
use thrifty_core::replica::engine::Engine;
use thrifty_core::ring::token::{Epoch, Segment};

impl Process {
    /// Frees the space of expired values now and then, like a server without room. It need not ask any other node.
    pub(crate) fn free_expired(&mut self, env: &mut Env) {
        if !(env.plan.collects && env.plan.frees) || env.now < self.frees_at {
            return;
        }
        self.frees_at = env.now + env.plan.patience.collect_every.as_micros() as Micros;
        let (layout, now_ms) = (self.layout(), self.expired_ms(env));
        for slot in layout.slots(self.id) {
            let keys =
                (0..env.plan.keys.len()).filter(|key| layout.segment(&env.plan.keys[*key]) == slot.segment);
            let keys: Vec<_> = keys.collect();
            let values = |process: &Self| -> Vec<(usize, Version)> {
                let head =
                    |key: usize| Some((key, process.replica.engine().head(slot, &env.plan.keys[key]).ok()??));
                let heads = keys.iter().filter_map(|key| head(*key));
                heads
                    .filter(|(_, head)| head.value_bytes.is_some())
                    .map(|(key, head)| (key, head.version))
                    .collect()
            };
            let before = values(self);
            if self.disk_fails() || self.replica.free_expired(slot, now_ms).is_err() {
                return;
            }
            let left = values(self);
            for (key, version) in before.into_iter().filter(|value| !left.contains(value)) {
                let account = env.checker.account(layout.ring, key);
                env.checker.frees(account, version, now_ms);
                env.count(Kind::FreedExpired);
            }
        }
    }

    /// Handles a request of a node that collects, which may be this one.
    pub(crate) fn serve_collector(&mut self, from: Index, request: Packet, env: &mut Env) {
        let (ask_id, held) = match request {
            Packet::Forget { ask_id, epoch, garbage: None } => {
                (ask_id, self.replica.collects_at(epoch).map(|()| Vec::new()))
            }
            _ if self.disk_fails() => return,
            Packet::Forget { ask_id, epoch, garbage: Some((segment, dead)) } => {
                (ask_id, self.forget(epoch, segment, &dead, env).map(|()| Vec::new()))
            }
            Packet::Confirm { ask_id, epoch, garbage: (segment, dead) } => {
                let now_ms = self.expired_ms(env);
                let is_written = |key: &Bytes| self.requests.coordinator.is_written(key);
                let held = self.replica.confirm(epoch, segment, &dead, now_ms);
                (ask_id, held.map(|held| unless_written(&dead, held, is_written)))
            }
            other => unreachable!("{other:?} is no request of a collector"),
        };
        let reply = Packet::Collected { ask_id, held: held.ok() };
        match from == self.index {
            true => _ = self.upkeep.replied(ask_id, reply),
            false => env.send(self.index, from, reply),
        }
    }

    fn forget(
        &mut self,
        epoch: Epoch,
        segment: Segment,
        dead: &DeadKeys,
        env: &mut Env,
    ) -> Result<(), Refusal> {
        self.keep_mark();
        let layout = self.layout();
        let slot = layout.slot(self.id, segment).ok_or(Refusal::NotHeld(segment))?;
        let held = |(key, version): &&(Bytes, Version)| {
            let held = self.replica.engine().head(slot, key).expect("no engine fails here");
            held.is_some_and(|held| held.version == *version && held.promised.is_none())
        };
        let held: DeadKeys = dead.iter().filter(held).cloned().collect();
        self.replica.forget(epoch, segment, dead)?;
        env.note(|| format!("{} collected {held:?}", self.index));
        let owners: Vec<Index> = layout.current_owners(segment).map(index_of).collect();
        for (key, version) in held {
            let Some(key) = env.plan.keys.iter().position(|known| *known == key) else { continue };
            let account = env.checker.account(layout.ring, key);
            let expired = env.checker.forgets(account, version, &owners);
            env.count(if expired { Kind::ForgotExpired } else { Kind::Forgot });
        }
        Ok(())
    }
}
