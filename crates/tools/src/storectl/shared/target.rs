//! Which ring a command works on, and the connection to it.

use crate::cli::options::{Care, Connect, must_store};
use crate::cli::{Exit, Failure};
use clap::{Args, ValueEnum};
use futures_util::future::join_all;
use std::time::Duration;
use thrifty_client::client::{Client, ClientConfig, ClientError};
use thrifty_core::ring::layout::{Kind, Layout};
use thrifty_core::ring::node::{Address, RingId};

/// How long each peer may take to name its ring.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

/// Which ring to connect to.
#[derive(Args, Clone, Debug)]
pub(crate) struct Target {
    #[command(flatten)]
    pub(crate) connect: Connect,

    /// The kind of ring. Without it, the tool looks for a store first, then for a location service
    #[arg(long, value_name = "KIND", value_enum, global = true)]
    pub(crate) kind: Option<RingKind>,
}

/// The kinds of rings.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RingKind {
    /// Nodes of the location service, started by `location`
    Location,
    /// Nodes that store keys, started by `storeserver`
    Store,
}

impl From<RingKind> for Kind {
    fn from(kind: RingKind) -> Self {
        match kind {
            RingKind::Location => Kind::Location,
            RingKind::Store => Kind::Store,
        }
    }
}

fn name(kind: Kind) -> &'static str {
    match kind {
        Kind::Location => "location",
        Kind::Store => "store",
    }
}

/// Tells the user that one of the given peers is not in the ring of this layout.
pub(crate) fn two_rings(peer: &Address, layout: &Layout) -> String {
    let members = Vec::from_iter(layout.members.iter().map(|member| member.address.to_string())).join(", ");
    format!(
        "--peer names nodes of two rings: {peer} is in another ring than {members}. Give only nodes of the right \
         ring: `storectl --peer HOST:PORT status` shows the ring of one"
    )
}

impl Target {
    /// A client of the chosen ring, which may be of any kind.
    pub(crate) async fn client(&self) -> Result<Client, Failure> {
        let config = ClientConfig { timeout: self.connect.timeout(), ..ClientConfig::default() };
        self.connect_with(config).await
    }

    /// A client of the chosen store ring.
    pub(crate) async fn store(&self, care: &Care) -> Result<Client, Failure> {
        let config = ClientConfig { timeout: self.connect.timeout(), ..care.config() };
        must_store(self.connect_with(config).await?)
    }

    /// The ring of each peer that answers, if several are given.
    pub(crate) async fn rings_of_peers(&self) -> Vec<(Address, RingId)> {
        let peers = self.connect.peers();
        if peers.len() < 2 {
            return Vec::new();
        }
        let ring_of = async |peer: Address| {
            let tls = self.connect.tls().ok()?;
            let config = ClientConfig { tls, timeout: PEER_TIMEOUT, ..ClientConfig::default() };
            let client = Client::connect(vec![peer.clone()], config).await.ok()?;
            Some((peer, client.layout().ring))
        };
        join_all(peers.into_iter().map(ring_of)).await.into_iter().flatten().collect()
    }

    async fn connect_with(&self, config: ClientConfig) -> Result<Client, Failure> {
        let mut seeds = self.connect.peers();
        if seeds.is_empty() || self.connect.discover {
            seeds = self.find().await?;
        }
        let client = self.connect.client_of(seeds, config).await?;
        let layout = client.layout();
        if let Some(wanted) = self.kind.map(Kind::from).filter(|wanted| *wanted != layout.kind) {
            let (is, wanted) = (name(layout.kind), name(wanted));
            let message =
                format!("ring {} is of kind {is}, not {wanted}: correct --peer or --kind", layout.name);
            return Err(Failure::new(Exit::Conflict, message));
        }
        Ok(client)
    }

    async fn find(&self) -> Result<Vec<Address>, ClientError> {
        if let Some(kind) = self.kind {
            return self.connect.find(kind.into()).await;
        }
        match self.connect.find(Kind::Store).await {
            // If there is no ring of either kind, return the message about stores, which most users want.
            Err(none @ ClientError::NoNode(_)) => match self.connect.find(Kind::Location).await {
                Err(ClientError::NoNode(_)) => Err(none),
                other => other,
            },
            other => other,
        }
    }
}
