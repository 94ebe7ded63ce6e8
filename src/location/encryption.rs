//! This node's [`TlsMode`], and what it knows while its ring turns TLS on or off.

use super::resume::question;
use super::{Address, Layout, Location};
use crate::core::ring::tls_mode::TlsMode;
use crate::text::counted;
use crate::wire::convert::{self, id_bytes};
use crate::wire::location::{self as pb, ProbeResponse};
use crate::wire::probe::{self, Silent};
use crate::wire::tls::{self, Tls};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The most clients with TLS that a node remembers, and the most without. Each status lists them.
const MOST_CLIENTS: usize = 64;

/// The clients of a node that accepts connections with and without TLS, by whether they use it.
#[derive(Debug, Default)]
pub(crate) struct Clients(Mutex<[BTreeMap<(IpAddr, &'static str), LastClosed>; 2]>);

/// When a connection of a client has last ended. Each open one has a reference.
type LastClosed = Arc<Mutex<Instant>>;

/// Counts a client as connected until it is dropped.
#[derive(Debug)]
pub(crate) struct Connected(LastClosed);

impl Drop for Connected {
    fn drop(&mut self) {
        *self.0.lock() = Instant::now();
    }
}

impl Clients {
    /// Notes a connection. At the limit, the client that has been gone longest is forgotten.
    pub(crate) fn connect(&self, host: IpAddr, protocol: &'static str, uses_tls: bool) -> Connected {
        let all = &mut self.0.lock()[usize::from(uses_tls)];
        let new = || Arc::new(Mutex::new(Instant::now()));
        let connected = Connected(all.entry((host, protocol)).or_insert_with(new).clone());
        if all.len() > MOST_CLIENTS
            && let Some((&oldest, _)) = all.iter().max_by_key(|(_, closed)| gone_for(closed))
        {
            all.remove(&oldest);
        }
        connected
    }

    pub(super) fn list(&self) -> Vec<pb::ClientHost> {
        let mut listed = Vec::new();
        for (all, uses_tls) in self.0.lock().iter().zip([false, true]) {
            listed.extend(all.iter().map(|((host, protocol), closed)| pb::ClientHost {
                host: host.to_string(),
                protocol: (*protocol).into(),
                uses_tls,
                gone_ms: gone_for(closed).map(|time| time.as_millis() as u64),
            }));
        }
        listed
    }
}

/// `None` while the client is connected.
fn gone_for(closed: &LastClosed) -> Option<Duration> {
    (Arc::strong_count(closed) == 1).then(|| closed.lock().elapsed())
}

/// The modes of other nodes, as far as their answers and refusals show them.
fn modes<'a>(answers: impl Iterator<Item = &'a ProbeResponse>, silent: &[Silent]) -> Vec<(Address, TlsMode)> {
    let answered =
        answers.filter_map(|it| Some((it.address.parse().ok()?, convert::tls_mode(it.tls_mode())?)));
    let refused =
        silent.iter().filter_map(|it| Some((it.address.clone(), tls::mode_of_refusal(it.why.as_ref()?)?)));
    answered.chain(refused).collect()
}

impl Location {
    /// The certificate with which this node calls others, if it does that with TLS.
    pub(crate) fn tls(&self) -> Option<&Tls> {
        self.shared.config.tls.as_ref()
    }

    /// The certificate with which it accepts connections.
    pub(crate) fn certificate(&self) -> Option<&Tls> {
        self.shared.config.optional_tls.as_ref().or(self.tls())
    }

    /// Makes a certificate's checks use this node's time, which may ignore a wrong wall clock.
    pub(super) fn check_by_own_clock(&self, tls: &Tls) {
        let shared = Arc::downgrade(&self.shared);
        tls.follow(move || Some(Duration::from_millis(shared.upgrade()?.clocks.now_ms())));
    }

    pub(crate) fn tls_mode(&self) -> TlsMode {
        match (self.shared.config.optional_tls.as_ref(), self.tls()) {
            (None, None) => TlsMode::Off,
            (Some(_), None) => TlsMode::Accept,
            (Some(_), Some(_)) => TlsMode::Prefer,
            (None, Some(_)) => TlsMode::Require,
        }
    }

    pub(crate) fn clients(&self) -> &Clients {
        &self.shared.clients
    }

    /// Why this member must not serve in its mode yet. `silent` are the members that have not answered.
    pub(super) fn skipped_step(
        &self,
        layout: &Layout,
        answers: &[ProbeResponse],
        silent: &[Silent],
    ) -> Option<String> {
        let members = layout.ids().filter(|id| *id != self.me());
        let others =
            modes(members.filter_map(|id| answers.iter().find(|it| it.node_id == id_bytes(id.0))), silent);
        self.tls_mode().awaited(&others, layout.members.len()).map(|other| self.mismatch(other))
    }

    /// The same for a new node, by the answers of the ring that it is about to join. If that ring is between two steps,
    /// all its members are asked.
    pub(super) async fn skipped_step_of_new(
        &self,
        ring_id: &[u8],
        answers: &[ProbeResponse],
    ) -> Option<String> {
        let is_member = |it: &&ProbeResponse| it.ring_id == ring_id && it.stage() == pb::Stage::Member;
        let (own, mut others) = (self.tls_mode(), modes(answers.iter().filter(is_member), &[]));
        if let Some((address, _)) =
            others.iter().find(|(_, theirs)| own.accepts_both() || theirs.accepts_both())
            && let Ok(layout) = self.peers().current_layout(address).await
        {
            let all = Vec::from_iter(layout.members.iter().map(|member| member.address.clone()));
            let (answers, silent) = probe::ask(&all, self.tls(), &question(self)).await;
            others.extend(modes(answers.iter().filter(is_member), &silent));
        }
        others.iter().find(|(_, theirs)| own.skips_step(*theirs)).map(|other| self.mismatch(other))
    }

    fn mismatch(&self, (address, theirs): &(Address, TlsMode)) -> String {
        let own = self.tls_mode();
        let advice = match own.distance(*theirs) {
            2 => format!("one of them with --tls DIR --tls-mode {}", theirs.towards(own).name()),
            _ => "this node with --tls DIR".into(),
        };
        format!(
            "the member at {address} has the TLS mode {}, and this node has {}, so one can't call the other: start \
             {advice}. Then `storectl tls status` names the next step",
            theirs.name(),
            own.name(),
        )
    }

    pub(super) fn warn_if_users_do_not_count(&self, layout: &Layout) {
        if !layout.users.all.is_empty() && self.tls_mode() != TlsMode::Require {
            tracing::warn!(
                target: "thrifty::news",
                "ring {} has {}, but users don't count here, because this node doesn't require TLS: a client without \
                 it may do everything. `storectl tls status` names the next step",
                layout.name,
                counted(layout.users.all.len(), "user")
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_client_is_listed_until_many_others_have_gone_later() {
        let clients = Clients::default();
        let connect = |last: u8, uses_tls| clients.connect([10, 0, 0, last].into(), "gRPC", uses_tls);
        let gone_ms = |host: &str| clients.list().into_iter().find(|it| it.host == host).map(|it| it.gone_ms);
        let _stays = connect(0, false);
        drop((connect(0, false), connect(1, false)));
        tokio::time::advance(Duration::from_secs(1)).await;
        (2..200).for_each(|last| drop(connect(last, true)));
        assert_eq!([gone_ms("10.0.0.0"), gone_ms("10.0.0.1")], [Some(None), Some(Some(1000))]);
        (2..200).for_each(|last| drop(connect(last, false)));
        assert_eq!([gone_ms("10.0.0.0"), gone_ms("10.0.0.1")], [Some(None), None]);
        assert_eq!(clients.list().len(), 2 * MOST_CLIENTS);
    }
}
