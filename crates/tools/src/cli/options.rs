//! The options that the client tools share.

use super::setting::{List, name, path, yes};
use super::{Exit, Failure, duration, hosts, logging, notice};
use clap::{Args, ValueEnum};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::time::Duration;
use thrifty_client::client::{Client, ClientConfig, ClientError, find_on_loopback};
use thrifty_client::lan;
use thrifty_core::request::change::Condition;
use thrifty_core::request::quorum::Consistency;
use thrifty_core::ring::layout::Kind;
use thrifty_core::ring::node::Address;
use thrifty_wire::tls::Tls;

/// Which ring to connect to, and the timeout of requests.
#[derive(Args, Clone, Debug)]
pub struct Connect {
    /// A node of the ring. The default port is 9900. May be given several times. Without this option, the tool looks
    /// for nodes on ports 9900 to 9925 of this machine
    #[arg(long, value_name = "HOST[:PORT]", env = "THRIFTY_PEER", global = true, value_parser = hosts::peers)]
    peer: Vec<List<Address>>,

    /// The ring's name, to choose one of several or to make sure that it is the right one
    #[arg(long, value_name = "NAME", env = "THRIFTY_RING", global = true, value_parser = name)]
    pub ring: Option<String>,

    /// Find a node on the local network (mDNS), among those that were started with --discover
    #[arg(long, global = true)]
    pub discover: bool,

    /// For a ring that uses TLS: the directory with this program's certificate, for example DIR/client of
    /// `storectl tls init DIR`, or with its token, from `storectl user add`
    #[arg(long, value_name = "DIR", env = "THRIFTY_TLS", global = true, value_parser = path())]
    tls: Option<PathBuf>,

    /// How long a request may take: seconds, or a number and a unit as in 500ms. It doesn't limit the wait for a
    /// lock: see `storectl lock --wait` [default: 5s]
    #[arg(long = "timeout", value_name = "TIME", value_parser = seconds, global = true)]
    pub asked_timeout: Option<Duration>,

    /// Whether the tool moves to a new ring that has replaced its own, as programs do.
    #[arg(skip)]
    pub outlasts_ring: bool,
}

/// How long a request may take without `--timeout`.
const TIMEOUT: Duration = Duration::from_secs(5);

impl Connect {
    /// Whether this program has a certificate.
    pub fn uses_tls(&self) -> bool {
        self.tls.is_some()
    }

    /// The folder with this program's certificate, if it has one.
    pub fn tls_folder(&self) -> Option<&Path> {
        self.tls.as_deref()
    }

    /// The certificate of this program, if there is one.
    pub fn tls(&self) -> Result<Option<Tls>, ClientError> {
        let opened = self.tls.as_deref().map(Tls::open).transpose();
        opened.map_err(|error| ClientError::Invalid(error.to_string()))
    }

    /// How long a request may take.
    pub fn timeout(&self) -> Duration {
        self.asked_timeout.unwrap_or(TIMEOUT)
    }

    /// A client of the chosen store ring.
    pub async fn store(&self, care: &Care) -> Result<Client, Failure> {
        let client = self.client(ClientConfig { timeout: self.timeout(), ..care.config() }).await?;
        must_store(client)
    }

    /// A client of the chosen ring, which may be of any kind. If the tool has to search, it looks for a store ring.
    pub async fn client(&self, config: ClientConfig) -> Result<Client, ClientError> {
        let mut seeds = self.peers();
        if seeds.is_empty() || self.discover {
            seeds = self.find(Kind::Store).await?;
        }
        self.client_of(seeds, config).await
    }

    /// A client of the ring of these nodes. Fails if `--ring` gives another name.
    pub async fn client_of(&self, seeds: Vec<Address>, config: ClientConfig) -> Result<Client, ClientError> {
        let config = ClientConfig { tls: self.tls()?, ..config };
        if let Some(warning) = config.tls.as_ref().and_then(Tls::expiry_warning) {
            notice(&logging::program(), &warning);
        }
        let client = tokio::select! {
            client = Client::connect(seeds.clone(), config) => client?,
            late = self.late_lookup(&seeds) => return Err(late),
        };
        if !self.outlasts_ring {
            client.stay_with_ring();
        }
        let layout = client.layout();
        match self.ring.as_ref().filter(|wanted| **wanted != layout.name) {
            None => Ok(client),
            Some(wanted) => {
                let name = &layout.name;
                let message =
                    format!("the ring there is named {name}, not {wanted}: correct --peer or --ring");
                Err(ClientError::Refused(message))
            }
        }
    }

    /// Ends only if a lookup takes longer than a timeout that the user has set.
    async fn late_lookup(&self, seeds: &[Address]) -> ClientError {
        if let Some(timeout) = self.asked_timeout {
            let end = tokio::time::Instant::now() + timeout;
            for seed in seeds {
                if tokio::time::timeout_at(end, thrifty_wire::channel::resolve(seed)).await.is_err() {
                    return ClientError::NoNode(format!(
                        "no name server has resolved {} within {timeout:?}: give an IP address, or a longer --timeout",
                        seed.host()
                    ));
                }
            }
        }
        std::future::pending().await
    }

    /// Searches for nodes of the chosen ring.
    pub async fn find(&self, kind: Kind) -> Result<Vec<Address>, ClientError> {
        let ring = self.ring.as_deref();
        if !self.discover {
            return find_on_loopback(kind, ring, self.tls()?.as_ref()).await;
        }
        if !self.peers().is_empty() {
            let twice = "--peer (or THRIFTY_PEER) and --discover are both given: leave one out";
            return Err(ClientError::Invalid(twice.into()));
        }
        lan::find(kind, ring, self.tls()?.as_ref()).await
    }

    /// The one node that `--peer` names, for a request to a node rather than to the ring.
    pub fn node(&self, what: &str) -> Result<Address, Failure> {
        match &self.peers()[..] {
            [node] => Ok(node.clone()),
            _ => Err(Failure::new(
                Exit::Usage,
                format!("{what} needs exactly one --peer HOST:PORT: `storectl status` lists the nodes"),
            )),
        }
    }

    /// The nodes that `--peer` names.
    pub fn peers(&self) -> Vec<Address> {
        self.peer.iter().flat_map(|peers| peers.0.clone()).collect()
    }
}

/// Fails if the ring stores no keys.
pub fn must_store(client: Client) -> Result<Client, Failure> {
    let layout = client.layout();
    if layout.kind == Kind::Store {
        return Ok(client);
    }
    let message = format!(
        "ring {} is a location service and stores no keys: name a node that `storeserver` started with --peer",
        layout.name
    );
    Err(Failure::new(Exit::Conflict, message))
}

/// How many owners a request needs.
#[derive(Args, Clone, Debug, Default)]
pub struct Care {
    /// How many of the key's owners must answer
    #[arg(long, value_name = "LEVEL", value_enum, default_value_t = Level::Quorum)]
    pub consistency: Level,

    /// If no quorum of the owners is up, use a single one instead of failing. A read may then be stale, and a write
    /// may be lost
    #[arg(long, value_name = "LEVEL", value_enum)]
    pub fallback: Option<Fallback>,

    /// Ignore --fallback
    #[arg(long, env = "THRIFTY_STRICT", value_parser = yes)]
    pub strict: bool,
}

/// What a request may use while no quorum is up.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fallback {
    /// A single owner
    One,
}

impl Care {
    /// The client settings for these options.
    pub fn config(&self) -> ClientConfig {
        let consistency = self.consistency.into();
        let fallback_to_one = self.fallback.is_some() && !self.strict && consistency == Consistency::Quorum;
        ClientConfig { consistency, fallback_to_one, ..ClientConfig::default() }
    }

    /// The failure of a request without a condition. It names the option that does without a quorum.
    pub fn failure(&self, error: ClientError) -> Failure {
        self.advise(error, "--fallback one uses a single owner, at the risk of a stale read or a lost write")
    }

    /// The same for a listing.
    pub fn listing_failure(&self, error: ClientError) -> Failure {
        self.advise(error, "--consistency one asks single owners, at the risk of missing or stale keys")
    }

    fn advise(&self, error: ClientError, advice: &str) -> Failure {
        let needs_quorum = self.consistency == Level::Quorum && self.fallback.is_none() && !self.strict;
        let may_lack_quorum = matches!(error, ClientError::Unavailable(_) | ClientError::OutcomeUnknown(_));
        let mut failure = Failure::from(error);
        if needs_quorum && may_lack_quorum {
            failure.message = format!("{}. If most owners are down, {advice}", failure.message);
        }
        failure
    }

    /// Whether the achieved consistency is enough. With `--fallback`, one owner is enough.
    pub fn accepts(&self, achieved: Consistency) -> bool {
        achieved >= self.consistency.into() || self.config().fallback_to_one
    }

    /// Says why the result of an earlier run is not [accepted](Care::accepts).
    pub fn refusal(&self, done: &str, achieved: Consistency) -> String {
        let asked = Consistency::from(self.consistency).name();
        format!("a part of it was {done} at consistency {}, not {asked}", achieved.name())
    }

    /// Fails if a write with this condition can't have these options.
    pub fn fits(&self, condition: Option<Condition>) -> Result<(), Failure> {
        match condition.is_some() && Consistency::from(self.consistency) != Consistency::Quorum {
            true => {
                let message = "a write with a condition always needs a quorum: leave --consistency out";
                Err(Failure::new(Exit::Usage, message))
            }
            false => Ok(()),
        }
    }

    /// The same options without a fallback.
    pub fn strictly(&self) -> Self {
        Care { strict: true, ..self.clone() }
    }

    /// Fails if keys were listed at a lower consistency than requested.
    pub fn must_be_complete(&self, achieved: Consistency) -> Result<(), Failure> {
        let asked = Consistency::from(self.consistency);
        if achieved >= asked {
            return Ok(());
        }
        let message = format!(
            "some keys may be missing: too few owners answered, so part of the list has consistency {}, not {}",
            achieved.name(),
            asked.name()
        );
        Err(Failure::new(Exit::Unavailable, message))
    }

    /// Prints a warning if the achieved consistency is lower than requested.
    pub fn check(&self, tool: &str, done: &str, achieved: Consistency) {
        let asked = Consistency::from(self.consistency);
        if achieved < asked {
            let less = format!("{done} at consistency {}, not {}", achieved.name(), asked.name());
            let risk = match done {
                "read" => "; it may be an old value",
                "deleted" => "; if the others return without the one that did, the key comes back",
                _ => "; only one owner has the value, and it may be lost if that node fails",
            };
            let or_full = if done == "read" { "" } else { " or had room" };
            notice(tool, &format!("{less}: too few of the key's owners answered{or_full}{risk}"));
        }
    }
}

/// [`Consistency`] as an option's value.
#[derive(ValueEnum, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug, Default)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    /// One owner: works while any owner is up, but reads may be stale
    One,
    /// A majority of the owners: reads return the latest value
    #[default]
    Quorum,
    /// Every owner
    All,
}

impl From<Level> for Consistency {
    fn from(level: Level) -> Self {
        match level {
            Level::One => Consistency::One,
            Level::Quorum => Consistency::Quorum,
            Level::All => Consistency::All,
        }
    }
}

impl From<Consistency> for Level {
    fn from(consistency: Consistency) -> Self {
        match consistency {
            Consistency::One => Level::One,
            Consistency::Quorum => Level::Quorum,
            Consistency::All => Level::All,
        }
    }
}

/// A timeout of up to a day. A longer one is most likely a typing mistake.
pub fn seconds(text: &str) -> Result<Duration, String> {
    duration::between(text, Duration::from_millis(1), Duration::from_secs(86_400))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_incomplete_list_is_a_failure_except_at_consistency_one() {
        let exit = |consistency, achieved| {
            let care = Care { consistency, ..Care::default() };
            care.must_be_complete(achieved).err().map(|failure| failure.exit)
        };
        assert_eq!(exit(Level::Quorum, Consistency::One), Some(Exit::Unavailable));
        assert_eq!(exit(Level::Quorum, Consistency::Quorum), None);
        assert_eq!(exit(Level::One, Consistency::One), None);
    }
}
