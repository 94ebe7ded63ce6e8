//! The servers' options.

use super::config::Config;
use super::limits::Limits;
use super::mistakes::{self, Mistake};
use super::{gates, ignored};
use crate::cli::caching::Caching;
use crate::cli::help::Headings;
use crate::cli::hosts::AllowHosts;
use crate::cli::logging::Logging;
use crate::cli::setting::{List, name, path, replicas, yes};
use crate::cli::{self, command_line, duration, hosts, listen, variables};
use crate::core::record::clock::{ACCEPT_AHEAD, MOST_ACCEPT_AHEAD};
use crate::core::record::ttl::Ttl;
use crate::core::ring::layout::{Kind, MAX_NAME_BYTES, MAX_WEIGHT, Replicas};
use crate::core::ring::names::Name;
use crate::core::ring::node::{Address, ShortId};
use crate::core::ring::token::SegmentCount;
use crate::core::ring::transition::Patience;
use crate::location::lan::own_address;
use crate::location::{Announcement, LocationConfig};
use crate::node::Command;
use crate::wire::tls::{Holder, Tls};
use anyhow::anyhow;
use clap::builder::TypedValueParser;
use clap::error::ErrorKind;
use clap::{CommandFactory, FromArgMatches, Parser, ValueEnum};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;
use thrifty_redis::sentinel;

/// New nodes ask at most this many others at a time.
const MAX_EXPECTED: i64 = 64;

/// The reason why the options are invalid.
struct Usage(String);

/// The node looks for renewed files as long as it runs, even if its working directory is deleted. So the path is
/// resolved up to its last `..`. Later links stay, because replacing one may renew the certificate.
fn open_tls(mut folder: PathBuf) -> anyhow::Result<Tls> {
    if let Some(start) = folder.ancestors().find(|it| it.ends_with("..")) {
        let lost = |error| anyhow!("{} can't be found: {error}; give an absolute path", start.display());
        folder = start.canonicalize().map_err(lost)?.join(folder.strip_prefix(start)?);
    }
    Ok(Tls::open(folder)?)
}

#[derive(Clone, Copy, ValueEnum, Debug)]
enum OnTerm {
    Leave,
    Stop,
}

#[derive(Clone, Copy, PartialEq, ValueEnum, Debug)]
enum Mode {
    Accept,
    Prefer,
    Require,
}

#[derive(Parser, Debug)]
#[command(version)]
pub(crate) struct Options {
    /// Read settings from a TOML file. It can have the long options below, such as `listen = "10.0.0.7:9900"`. Options
    /// on the command line and in the environment win over it. A relative `data-dir` starts at the file's directory.
    #[arg(long, value_name = "FILE", env = "THRIFTY_CONFIG", value_parser = path())]
    config: Option<PathBuf>,

    /// Print all settings and where each comes from, as a file for --config, and exit.
    #[arg(long)]
    print_config: bool,

    /// The port to listen on, after a node of the ring to join if there are two arguments.
    #[arg(value_name = "[PEER] PORT", num_args = 0..=2)]
    place: Vec<String>,

    /// Port to listen on, on 127.0.0.1. By default the port of the data directory that is resumed, or the next free one
    /// from 9900 on.
    #[arg(long, env = "THRIFTY_PORT", conflicts_with = "listen", value_parser = listen::port)]
    port: Option<u16>,

    /// Address to listen on.
    #[arg(long, value_name = "HOST:PORT", env = "THRIFTY_LISTEN", value_parser = listen::address)]
    listen: Option<SocketAddr>,

    /// Address at which other nodes reach this one, if it isn't the one it listens on.
    #[arg(long, value_name = "HOST:PORT", env = "THRIFTY_ADVERTISE", value_parser = hosts::address)]
    pub(crate) advertise: Option<Address>,

    /// Address that Sentinel gives to clients of Redis for this node, if they don't reach it where other nodes do. That
    /// is so behind a published port, or if they need a name that is in its certificate.
    #[arg(long, value_name = "HOST:PORT", env = "THRIFTY_ADVERTISE_REDIS", value_parser = for_clients)]
    pub(super) advertise_redis: Option<Address>,

    /// Also listen on this port of the same host, only as a Sentinel of Redis. redis-rs and StackExchange.Redis need
    /// that. It has the encryption and the users of the node's port.
    #[arg(long, value_name = "PORT", env = "THRIFTY_SENTINEL_PORT", value_parser = listen::port)]
    pub(super) sentinel_port: Option<u16>,

    /// Address at which clients reach the --sentinel-port. [default: that port, at the host that clients of Redis get
    /// for this node]
    #[arg(long, value_name = "HOST:PORT", env = "THRIFTY_ADVERTISE_SENTINEL", value_parser = for_clients)]
    pub(super) advertise_sentinel: Option<Address>,

    /// Encrypt all traffic, and serve only programs that have a certificate of the ring or a user's token. DIR has the
    /// certificate of this node, for example DIR/node of `storectl tls init DIR`. All nodes of a ring need this option,
    /// or none; see --tls-mode for the way from one to the other.
    #[arg(long, value_name = "DIR", env = "THRIFTY_TLS", value_parser = path().try_map(open_tls))]
    pub(crate) tls: Option<Tls>,

    /// For the rolling restarts that turn TLS on, in this order, or off. With `accept`, the node takes connections with
    /// and without TLS, and calls other nodes without. With `prefer`, it calls them with TLS. With `require`, it takes
    /// only TLS, and only then is it secure. `storectl tls status` names the next step. [default: require]
    #[arg(long, value_name = "MODE", env = "THRIFTY_TLS_MODE")]
    tls_mode: Option<Mode>,

    /// Allow addresses other than loopback without --tls, or with a --tls-mode that doesn't require it. Anyone who can
    /// reach the port can then read and change everything.
    #[arg(long, env = "THRIFTY_INSECURE", value_parser = yes)]
    pub(super) insecure: bool,

    /// A node of the ring to join, instead of scanning the ports of this machine. The default port is 9900. May be
    /// given several times. A name stands for all of its addresses, so that one name may be enough for all nodes.
    #[arg(long, value_name = "HOST[:PORT]", env = "THRIFTY_PEER", value_parser = hosts::peers)]
    peer: Vec<List<Address>>,

    /// Announce this node on the local network (mDNS), and ask other announced nodes instead of scanning the ports of
    /// this machine. The node has to listen on an address that they can reach: see --listen. It makes a new ring only
    /// with --expect.
    #[arg(long)]
    discover: bool,

    /// Also serve plain HTTP as an older store did, on a port of its own. The dialect is `velour`, `simplestore` or
    /// `diststore`; `storegate` does the same without a node. `redis` is for clients of Redis that can't use the node's
    /// port; without an address, it is 127.0.0.1:6379. In a ring with users, these clients need a user's token as their
    /// password. May be given several times.
    #[arg(long, value_name = "DIALECT=HOST:PORT", env = "THRIFTY_GATE", value_delimiter = ',', value_parser = gates::asked)]
    pub(crate) gate: Vec<gates::Asked>,

    /// If no quorum of a key's owners is up, the HTTP gates use a single one instead of failing. A read may then be
    /// stale, and a write may be lost.
    #[arg(long, value_name = "LEVEL", env = "THRIFTY_GATE_FALLBACK", value_enum)]
    pub(crate) gate_fallback: Option<cli::options::Fallback>,

    /// Let the HTTP gates serve although the ring has users. Anyone who can reach such a gate can then read and change
    /// all keys.
    #[arg(long, env = "THRIFTY_GATE_ALL_KEYS", value_parser = yes)]
    pub(crate) gate_all_keys: bool,

    /// Make a new ring with this node alone, without looking for an existing one. Give it for one start only: on a
    /// reinstalled machine, it makes a second ring.
    #[arg(long)]
    pub(crate) bootstrap: bool,

    /// Make or keep serving a ring, although a running ring of the same name has a member at this address. Otherwise
    /// the node stops, because clients of that ring would get the wrong keys and locks. The node then doesn't listen
    /// for such a ring before it makes one.
    #[arg(long, env = "THRIFTY_ALLOW_SECOND_RING", value_parser = yes)]
    pub(crate) allow_second_ring: bool,

    /// The size of the ring. Make a new ring only after this many new nodes have found each other, and after each
    /// --peer has answered, even if there are more of those. A new node without --name replaces the one member that is
    /// down in a ring of this size, and is not ready while any member is down. [default: 1]
    #[arg(long, value_name = "N", env = "THRIFTY_EXPECT", conflicts_with = "bootstrap",
          value_parser = clap::value_parser!(u16).range(1..=MAX_EXPECTED))]
    pub(super) expect: Option<u16>,

    /// The ring's name.
    #[arg(long, value_name = "NAME", default_value = "thrifty", env = "THRIFTY_RING", value_parser = name)]
    pub(crate) ring: String,

    /// Copies of each key, or `all` for one on every node. Only for a new ring: `storectl replicas` changes it
    /// later. [default: 3]
    #[arg(long, value_name = "N", env = "THRIFTY_REPLICAS", value_parser = replicas)]
    replicas: Option<Replicas>,

    /// Segments that the ring is divided into: a power of two up to 65536. Takes effect only when the ring is made.
    /// [default: 1024]
    #[arg(long, value_name = "Q", env = "THRIFTY_SEGMENTS", value_parser = segments)]
    segments: Option<SegmentCount>,

    /// A name that outlasts the data directory, such as that of this node's pod. Give each node another one. A new node
    /// replaces the member that has its name, if that is down. It is ready only when it has joined, and no member is
    /// down.
    #[arg(long, value_name = "NAME", env = "THRIFTY_NAME")]
    pub(crate) name: Option<Name>,

    /// The zone of this node, for example its rack. The copies of a key are spread over distinct zones while there are
    /// enough.
    #[arg(long, value_name = "NAME", default_value = "", env = "THRIFTY_ZONE", hide_default_value = true, value_parser = name)]
    zone: String,

    /// This node's share of the keys, relative to the weights of the other nodes.
    #[arg(long, value_name = "W", default_value_t = 1, env = "THRIFTY_WEIGHT",
          value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_WEIGHT)))]
    weight: u32,

    /// The address of your own service that runs beside this node, in any form, such as 10.0.0.7:8080 or a URL.
    /// Programs that ask for the owners of a key get it.
    #[arg(long, value_name = "ADDRESS", env = "THRIFTY_SERVICE", value_parser = name)]
    service: Option<String>,

    /// A label of this node. Programs that ask for the owners of a key get it. May be given several times.
    #[arg(long, value_name = "NAME=VALUE", env = "THRIFTY_LABEL", value_delimiter = ',', value_parser = label)]
    label: Vec<(String, String)>,

    /// Directory for this node's data. [default: a directory under ./thrifty-data, named by the port]
    #[arg(long, value_name = "DIR", env = "THRIFTY_DATA_DIR", conflicts_with = "memory", value_parser = path())]
    pub(crate) data_dir: Option<PathBuf>,

    /// Start as a new node in place of a member that is gone for good, and remove that member from the ring. With
    /// --replace=ID the data directory is set aside if it is that member's. Without an ID only a damaged directory is
    /// set aside, and its node is the one to replace. A member that is still alive is never removed. ID is what
    /// `storectl status` prints
    #[arg(long, value_name = "ID", num_args = 0..=1, require_equals = true, conflicts_with = "memory")]
    pub(crate) replace: Option<Option<ShortId>>,

    /// If the data directory is damaged, go on with all that can still be read, and say what is lost. This is for keys
    /// that no other node has: a node that has lost writes may serve older values, also of deleted keys
    #[arg(long, conflicts_with_all = ["memory", "replace"])]
    pub(crate) salvage: bool,

    /// Keep data in memory only. A key is lost when all nodes that hold it have stopped.
    #[arg(long)]
    pub(crate) memory: bool,

    /// The longest time that a leaving node waits for the others to take over its keys. Without it, the node waits
    /// until the handoff has made no progress for a minute. This and the other times are seconds, or a number and a
    /// unit: 500ms, 30s, 5m, 2h, 7d.
    #[arg(long, value_name = "TIME", env = "THRIFTY_LEAVE_TIMEOUT", value_parser = at_least::<0>)]
    leave_timeout: Option<Duration>,

    /// How long a member may be down before it is removed from the ring: at least 5s, since a busy node may not answer
    /// for that long. A member with a disk stays until others can take its copies. Give all nodes the same value, since
    /// any of them may make the decision.
    #[arg(long, value_name = "TIME", default_value = "5m", env = "THRIFTY_REMOVE_AFTER", value_parser = at_least::<5>)]
    remove_after: Option<Duration>,

    /// How long a handoff may make no progress before it is given up. It is tried again later.
    #[arg(long, value_name = "TIME", default_value = "30s", env = "THRIFTY_PULL_TIMEOUT", value_parser = at_least::<2>)]
    pull_timeout: Duration,

    /// The time between two collections, in which all owners forget keys that were deleted or have expired. The first
    /// one runs after a tenth of this time. They run sooner while a node has no room, or much has changed.
    #[arg(long, value_name = "TIME", default_value = "1h", env = "THRIFTY_COLLECT_EVERY", value_parser = at_least::<1>)]
    collect_every: Duration,

    /// How often this node reads all its data, to find damage while other nodes still have good copies.
    #[arg(long, value_name = "TIME", default_value = "7d", env = "THRIFTY_SCRUB_EVERY", value_parser = at_least::<1>)]
    pub(crate) scrub_every: Duration,

    /// For tests: makes pages of a few entries, and sweeps them each second.
    #[arg(long, hide = true)]
    tiny_pages: bool,

    /// How far versions from other nodes may be ahead of this node's clock, in days as in 73000d. If a node with a
    /// wrong clock wrote keys that can't be read any more, restart all nodes with a larger limit, one after the other,
    /// and keep that limit. [default: 100 years]
    #[arg(long, value_name = "TIME", env = "THRIFTY_ACCEPT_AHEAD", value_parser = accept_ahead)]
    accept_ahead: Option<Duration>,

    /// How long this node keeps serving after it was asked to leave or stop, while /readyz already answers 503. Set it
    /// to more than your load balancer takes to notice. Without a load balancer, 0 is right.
    #[arg(long, value_name = "TIME", default_value = "0", env = "THRIFTY_DRAIN_FOR", value_parser = at_least::<0>)]
    drain_for: Duration,

    /// Refuse requests that would use a single owner because no quorum is up, even if the client asks for that
    /// with a fallback. Give all nodes the same value.
    #[arg(long, env = "THRIFTY_STRICT", value_parser = yes)]
    pub(crate) strict: bool,

    /// A further name of a master that this node lists as a Sentinel of Redis, beside mymaster and the ring's name.
    /// redis-py needs that. May be given several times. Give all nodes the same names.
    #[arg(long, value_name = "NAME", env = "THRIFTY_SENTINEL_NAME", value_delimiter = ',', value_parser = master_name)]
    pub(crate) sentinel_name: Vec<String>,

    #[command(flatten)]
    pub(crate) allow_hosts: AllowHosts,

    #[command(flatten)]
    pub(crate) caching: Caching,

    #[command(flatten)]
    pub(crate) limits: Limits,

    #[command(flatten)]
    pub(crate) logging: Logging,

    /// What SIGTERM does: `leave` hands this node's keys to the others and leaves the ring. `stop` keeps it a member,
    /// for a service manager that starts the node again. Ctrl-C always leaves. [default: `stop`, but `leave` with
    /// --memory and in a ring of two]
    #[arg(long, value_name = "HOW", value_enum, env = "THRIFTY_ON_TERM")]
    on_term: Option<OnTerm>,

    /// Threads that serve requests. [default: 1 on a machine with up to 4 cores, otherwise one per core up to 8]
    #[arg(long, value_name = "N", env = "THRIFTY_THREADS", value_parser = clap::value_parser!(u16).range(1..=256))]
    threads: Option<u16>,
}

fn label(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("write NAME=VALUE; a comma begins the next label")?;
    Ok((name.trim().to_owned(), value.trim().to_owned()))
}

fn for_clients(text: &str) -> Result<Address, String> {
    let address = hosts::address(text).map_err(|error| error.to_string())?;
    let ip = address.host().trim_matches(['[', ']']).parse::<IpAddr>();
    if address.port() == 0 || ip.is_ok_and(|ip| ip.is_unspecified()) {
        return Err(
            "no client can connect to that: write the host and the port at which they reach this node".into(),
        );
    }
    Ok(address)
}

fn master_name(text: &str) -> Result<String, String> {
    let (name, most) = (text.trim(), sentinel::MAX_NAME_BYTES);
    match (1..=most).contains(&name.len()) && !name.contains(char::is_whitespace) {
        true => Ok(name.into()),
        false => {
            Err(format!("write a name of 1 to {most} bytes without spaces; a comma begins the next one"))
        }
    }
}

fn at_least<const SECONDS: u64>(text: &str) -> Result<Duration, String> {
    duration::between(text, Duration::from_secs(SECONDS), Ttl::MOST)
}

fn accept_ahead(text: &str) -> Result<Duration, String> {
    let days = text.strip_suffix('d').and_then(|days| days.parse::<u64>().ok());
    let ahead = days.and_then(|days| days.checked_mul(86_400)).map(Duration::from_secs);
    let fits = |ahead: &Duration| (ACCEPT_AHEAD..=MOST_ACCEPT_AHEAD).contains(ahead);
    ahead.filter(fits).ok_or_else(|| {
        let days = |ahead: Duration| ahead.as_secs() / 86_400;
        format!("write a number of days from {}d to {}d", days(ACCEPT_AHEAD), days(MOST_ACCEPT_AHEAD))
    })
}

fn segments(text: &str) -> Result<SegmentCount, String> {
    let count = text.parse::<u64>().map_err(|error| error.to_string())?;
    SegmentCount::new(count).map_err(|error| error.to_string())
}

const HEADINGS: &Headings = &[
    ("Settings", &["config", "print_config"]),
    ("Addresses", &["port", "listen", "advertise", "gate"]),
    ("Security", &["tls", "tls_mode", "insecure", "names", "gate_all_keys"]),
    ("Finding the ring", &["peer", "discover", "bootstrap", "allow_second_ring", "expect", "ring"]),
    ("A new ring", &["replicas", "segments"]),
    ("This node", &["name", "zone", "weight", "service", "label", "threads"]),
    ("Data", &["data_dir", "memory", "replace", "salvage", "disk_reserve", "max_memory"]),
    ("Leaving", &["leave_timeout", "drain_for", "on_term"]),
    (
        "Upkeep",
        &["remove_after", "pull_timeout", "collect_every", "scrub_every", "accept_ahead", "tiny_pages"],
    ),
    ("Requests", &["strict", "gate_fallback", "cache_ttl", "cache_size"]),
    ("Sentinel", &["sentinel_name", "sentinel_port", "advertise_redis", "advertise_sentinel"]),
    ("Logging", &["log_level", "log_format"]),
];

/// The options that `-h` shows.
const COMMON: [&str; 12] = [
    "place", "config", "port", "listen", "tls", "insecure", "peer", "discover", "expect", "replicas",
    "data_dir", "memory",
];

const STORE_EXAMPLES: &str = "\
Examples:
  storeserver                        starts a node; run it again in another terminal to add a second one
  storeserver --port 9950            on this port
  storeserver --peer 10.0.0.7:9900 --listen 10.0.0.8:9900 --insecure
                                     joins a ring that spans machines
  storeserver --discover --expect 3 --listen 0.0.0.0:9900 --insecure
                                     run this on three machines of a LAN: the nodes find each other
  storeserver --gate velour=127.0.0.1:8000
                                     also serves the HTTP dialect that `storegate` would serve
  storeserver --memory               writes nothing to disk
  storeserver --data-dir old/9901 --port 9955
                                     moves a member to another port

Ctrl-C hands this node's keys to the others and leaves the ring. After SIGTERM, it stays a member: see --on-term.
If a service manager such as systemd sets NOTIFY_SOCKET, the node reports its readiness, status and liveness there.

Exit codes: 0 ok, 2 wrong usage, 3 unavailable (a port or directory in use, a disk that fails), 4 conflict
(a directory or a ring of another name, kind, format or user, a second ring, or a missing --tls).";

const LOCATION_EXAMPLES: &str = "\
Examples:
  location                       starts a node; run it again in another terminal to add a second one
  location 9905                  on this port
  location localhost:9900 9901   joins the ring of the node at localhost:9900, listens on port 9901
  location --service http://127.0.0.1:8080 --label version=2
                                 tells the ring where your own service listens
  curl http://127.0.0.1:9900/v1/locate/billing
                                 asks a node who owns the key `billing`

Ctrl-C hands this node's segments to the others and leaves the ring.

Exit codes: 0 ok, 2 wrong usage, 3 unavailable (a port or directory in use, a disk that fails),
4 conflict (a directory or a ring of another name, kind or format).";

/// The help of a location node for the options whose usual help is about stored keys.
const LOCATION_HELP: [(&str, &str); 9] = [
    (
        "insecure",
        "Allow addresses other than loopback without --tls. The traffic is not encrypted: anyone who can reach the \
         port can join and change the ring",
    ),
    (
        "replicas",
        "Owners of each key, or `all` for every node. The first owner is the primary. Takes effect only when the \
         ring is made [default: 3]",
    ),
    (
        "zone",
        "The zone of this node, for example its rack. The owners of a key are in distinct zones while there are enough",
    ),
    (
        "data_dir",
        "Directory for this node's id and the ring's layout, with which it is the same member after a restart \
         [default: a directory under ./thrifty-data/location, named by the port]",
    ),
    ("memory", "Write nothing to disk. After a restart, the node joins as a new member"),
    (
        "leave_timeout",
        "How long a leaving node waits for the others to take over its segments. This and the other times are \
         seconds, or a number and a unit: 500ms, 30s, 5m, 2h, 7d [default: 1m]",
    ),
    (
        "remove_after",
        "How long a member may be down before the others remove it and take over its segments: at least 5s, since a \
         busy node may not answer for that long. Give all nodes the same value, since any of them may make the \
         decision [default: 5s, or 5m if a member is a program with data of its own]",
    ),
    (
        "pull_timeout",
        "How long a change of the ring waits for a node that makes no progress. The change is tried again later",
    ),
    (
        "on_term",
        "What SIGTERM does: `leave` hands this node's segments to the others and leaves the ring. `stop` keeps it a \
         member, for a service manager that starts the node again. Ctrl-C always leaves [default: leave]",
    ),
];

/// Options that a location node ignores or refuses, because it stores no keys. Its `--help` hides them.
pub(super) const OF_THE_STORE: [&str; 16] = [
    "strict",
    "sentinel_name",
    "sentinel_port",
    "advertise_redis",
    "advertise_sentinel",
    "gate",
    "gate_fallback",
    "gate_all_keys",
    "collect_every",
    "scrub_every",
    "salvage",
    "accept_ahead",
    "cache_ttl",
    "cache_size",
    "disk_reserve",
    "max_memory",
];

impl Options {
    /// The certificate, if the node also accepts connections without TLS.
    pub(crate) fn optional_tls(&self) -> Option<Tls> {
        self.tls.clone().filter(|_| matches!(self.tls_mode, Some(Mode::Accept | Mode::Prefer)))
    }

    /// The certificate, if the node calls others with TLS.
    pub(crate) fn tls_for_calls(&self) -> Option<Tls> {
        self.tls.clone().filter(|_| self.tls_mode != Some(Mode::Accept))
    }

    /// The command line of a node of this kind.
    pub(super) fn command_of(kind: Kind) -> clap::Command {
        let (name, about, examples) = match kind {
            Kind::Store => {
                ("storeserver", "Runs a node of the store: finds the ring, or makes one", STORE_EXAMPLES)
            }
            Kind::Location => {
                ("location", "Runs a node of the location service, which stores no keys", LOCATION_EXAMPLES)
            }
        };
        let command = Options::command().name(name).about(about).after_help(examples);
        let command = command.mut_args(|option| {
            let is_common = COMMON.contains(&option.get_id().as_str());
            option.hide_short_help(!is_common)
        });
        if kind == Kind::Store {
            return command;
        }
        command.mut_args(|option| {
            let id = option.get_id().clone();
            let option = if id == "remove_after" { option.default_value(None) } else { option };
            match LOCATION_HELP.into_iter().find(|(of, _)| id == *of) {
                Some((_, help)) => option.help(help),
                None if OF_THE_STORE.contains(&id.as_str()) => option.hide(true),
                None => option,
            }
        })
    }

    /// Reads the command line, or ends the program with a message.
    pub(crate) fn read(kind: Kind) -> Parsed {
        let plain = command_line::as_typed(Options::command_of(kind));
        let fail = |why| -> ! { plain.clone().error(ErrorKind::ValueValidation, why).exit() };
        let (command, config) = Config::apply(plain.clone()).unwrap_or_else(|why| fail(why));
        let matches = command_line::matches(command.clone(), "8", HEADINGS, &|option, value| {
            config.source(option, value)
        });
        let options = Options::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
        let print = options.print_config;
        // `plain` lacks the variables that are empty.
        let declared = Options::command();
        let of_variables =
            variables::all().filter_map(|(name, value)| mistakes::of_variable(&declared, &name, &value));
        let of_values =
            plain.get_arguments().filter_map(|option| mistakes::of_value(option, &matches, &config));
        let ignored = ignored::warnings(kind, &plain, &matches).into_iter().map(Mistake::from);
        let mistakes = of_variables.chain(of_values).chain(ignored).collect();
        let names = plain.get_arguments().map(|it| (it.get_id().to_string(), config.name_of(it, &matches)));
        let parsed =
            Parsed::new(kind, options, mistakes, names.collect()).unwrap_or_else(|Usage(why)| fail(why));
        if print {
            let printed = cli::print(config.describe(&command, &matches));
            std::process::exit(printed.map_or_else(|failure| failure.exit as i32, |()| 0));
        }
        parsed
    }
}

fn not_encrypted(address: &SocketAddr) -> Usage {
    Usage(format!(
        "{address} can be reached from other machines, and the traffic is not encrypted: add --tls DIR (`storectl tls \
         init` makes the certificates), or --insecure if that is what you want"
    ))
}

/// Options that were checked together.
#[derive(Debug)]
pub(crate) struct Parsed {
    pub(crate) options: Options,
    /// Where to listen, if an option says so.
    pub(crate) listen: Option<SocketAddr>,
    /// The host at which other nodes reach this one, if it isn't the one it listens on.
    pub(crate) host: Option<Ipv4Addr>,
    pub(crate) peers: Vec<Address>,
    pub(crate) threads: Option<usize>,
    /// What SIGTERM does, if an option says so.
    pub(crate) on_term: Option<Command>,
    pub(crate) announcement: Announcement,
    /// The settings that have no effect, or hardly the one that the user wanted.
    pub(super) mistakes: Vec<Mistake>,
    /// See [`Parsed::name_of`].
    names: BTreeMap<String, String>,
}

impl std::ops::Deref for Parsed {
    type Target = Options;

    fn deref(&self) -> &Options {
        &self.options
    }
}

/// Checks that other nodes may and can reach the address to listen on. Returns the host at which they reach this node,
/// if it isn't the one in that address.
fn reached_by(options: &Options, listen: Option<SocketAddr>) -> Result<Option<Ipv4Addr>, Usage> {
    let Some(listen) = listen.filter(|listen| !listen.ip().is_loopback()) else {
        return match options.discover && options.advertise.is_none() {
            true => Err(Usage(
                "--discover announces this node to other machines, and they can't reach it on loopback: add \
                 --listen 0.0.0.0:9900 --insecure, or listen on another address of this machine"
                    .into(),
            )),
            false => Ok(None),
        };
    };
    if !options.insecure && options.tls.is_none() {
        return Err(not_encrypted(&listen));
    }
    if !options.insecure && options.optional_tls().is_some() {
        return Err(Usage(format!(
            "{listen} can be reached from other machines, and with this --tls-mode also without TLS: add --insecure \
             until the mode is `require`"
        )));
    }
    match listen.ip() {
        _ if options.advertise.is_some() => Ok(None),
        IpAddr::V4(ip) if ip.is_unspecified() => match own_address() {
            Ok(host) => Ok(Some(host)),
            Err(why) => Err(Usage(format!(
                "this machine's addresses {why}: add --advertise HOST:PORT with the one at which others reach this node"
            ))),
        },
        ip if ip.is_unspecified() => Err(Usage(format!(
            "{listen} is no address that others can connect to: add --advertise HOST:PORT with one at which they reach \
             this node"
        ))),
        _ => Ok(None),
    }
}

/// What `--service` and `--label` say.
fn announcement(options: &Options) -> Result<Announcement, Usage> {
    let service = Announcement::default().with_service(options.service.as_deref().unwrap_or_default());
    let mut announcement = service.map_err(|bad| Usage(format!("--service: {bad}")))?;
    for (name, value) in &options.label {
        if announcement.labels().contains_key(name) {
            return Err(Usage(format!("the label {name} is given twice: leave one out")));
        }
        announcement =
            announcement.with_label(name, value).map_err(|bad| Usage(format!("--label: {bad}")))?;
    }
    Ok(announcement)
}

impl Parsed {
    /// The option with this id as the user has given it, for messages.
    pub(super) fn name_of<'a>(&'a self, id: &'a str) -> &'a str {
        self.names.get(id).map_or(id, String::as_str)
    }

    fn new(
        kind: Kind,
        options: Options,
        mistakes: Vec<Mistake>,
        names: BTreeMap<String, String>,
    ) -> Result<Self, Usage> {
        let mut peers: Vec<Address> = options.peer.iter().flat_map(|peers| peers.0.clone()).collect();
        let (peer, port) = match &options.place[..] {
            [] => (None, None),
            [port] => (None, Some(port)),
            [peer, port, ..] => (Some(peer), Some(port)),
        };
        if let Some(peer) = peer {
            peers.push(hosts::peer(peer).map_err(Usage)?);
        }
        let port = match port {
            Some(_) if options.port.is_some() || options.listen.is_some() => {
                return Err(Usage("the port is given twice: leave one out".into()));
            }
            Some(text) => Some(listen::port(text).map_err(|error| {
                Usage(match text.contains(':') {
                    true => format!("{text:?} is not a port: to ask the node there, write --peer {text}"),
                    false => error,
                })
            })?),
            None => options.port,
        };
        let listen = options.listen.or(port.map(|port| SocketAddr::from(([127, 0, 0, 1], port))));
        let host = reached_by(&options, listen)?;
        if let Some((_, gate)) = options.gate.iter().find(|(_, gate)| !gate.ip().is_loopback())
            && !options.insecure
        {
            return Err(Usage(format!(
                "{gate} can be reached from other machines, and gates don't encrypt their traffic: add --insecure if \
                 that is what you want"
            )));
        }
        if kind == Kind::Location && !options.gate.is_empty() {
            return Err(Usage(
                "a --gate serves stored keys, and a location node stores none: start `storeserver`".into(),
            ));
        }
        if options.advertise_sentinel.is_some() && options.sentinel_port.is_none() {
            return Err(Usage(
                "--advertise-sentinel names a port that is only a Sentinel: add --sentinel-port, or leave it out".into(),
            ));
        }
        if options.sentinel_port.is_some_and(|port| port != 0 && listen.is_some_and(|own| own.port() == port))
        {
            return Err(Usage(
                "--sentinel-port is the node's own port: choose another one, such as 26379".into(),
            ));
        }
        let name = |what, text: &str| match text.len() > MAX_NAME_BYTES {
            true => Err(Usage(format!("the {what}'s name has more than {MAX_NAME_BYTES} bytes"))),
            false => Ok(()),
        };
        name("ring", &options.ring)?;
        name("zone", &options.zone)?;
        if options.ring.is_empty() {
            return Err(Usage("the ring's name is empty".into()));
        }
        if options.tls_mode.is_some() && options.tls.is_none() {
            return Err(Usage("--tls-mode needs a certificate: add --tls DIR, or leave both out".into()));
        }
        if let Some(tls) = &options.tls {
            if tls.holder() != Some(Holder::Node) {
                let whose = tls.holder().map_or("the token of a user", |_| "the certificate of a client");
                let why =
                    format!("--tls names {whose}, and a node needs the certificate of a node: use DIR/node");
                return Err(Usage(why));
            }
            if tls.ring() != options.ring {
                let (theirs, ours) = (tls.ring(), &options.ring);
                return Err(Usage(format!(
                    "--tls names a certificate of ring {theirs}, and this node is for ring {ours}"
                )));
            }
        }
        if options.replace.is_some() && options.data_dir.is_none() && listen.is_none() {
            return Err(Usage(
                "--replace applies to one data directory: name it with --port or --data-dir".into(),
            ));
        }
        let threads = options.threads.map(usize::from);
        let on_term = options.on_term.map(|how| match how {
            OnTerm::Leave => Command::Leave,
            OnTerm::Stop => Command::Stop,
        });
        let announcement = announcement(&options)?;
        Ok(Parsed { listen, host, peers, threads, on_term, announcement, mistakes, names, options })
    }

    /// The settings that don't depend on the data directory.
    pub(crate) fn location_config(&self) -> LocationConfig {
        LocationConfig {
            ring_name: self.ring.clone(),
            replicas: self.replicas,
            segments: self.segments,
            zone: self.zone.clone(),
            weight: self.weight,
            peers: self.peers.clone(),
            discover: self.discover,
            expect: self.expect.unwrap_or(1).into(),
            patience: Patience {
                pull_timeout: self.pull_timeout,
                remove_after: self.remove_after.unwrap_or(Patience::default().remove_after),
                collect_every: self.collect_every,
            },
            leave_timeout: self.leave_timeout.unwrap_or(LocationConfig::default().leave_timeout),
            accept_ahead: self.accept_ahead.unwrap_or(ACCEPT_AHEAD),
            drain_for: self.drain_for,
            tls: self.tls_for_calls(),
            optional_tls: self.optional_tls(),
            name: self.name.clone(),
            strict: self.strict,
            allow_second_ring: self.allow_second_ring,
            scrub_every: self.scrub_every,
            tiny_pages: self.tiny_pages,
            listen_despite_bootstrap: true,
            expect_to_be_alone: self.expect == Some(1),
            ..LocationConfig::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_option_has_a_heading() {
        assert_eq!(cli::help::without_heading(&Options::command(), HEADINGS), [""; 0]);
    }

    #[test]
    fn location_lists_no_options_of_the_store() {
        let help = |kind| Options::command_of(kind).render_long_help().to_string();
        let (store, location) = (help(Kind::Store), help(Kind::Location));
        for option in OF_THE_STORE {
            let option = format!("--{}", option.replace('_', "-"));
            assert!(store.contains(&option) && !location.contains(&option), "{option}");
        }
        assert!(location.contains("--peer <"));
    }

    #[test]
    fn the_help_of_location_does_not_speak_of_stored_keys() {
        let help = Options::command_of(Kind::Location).render_long_help().to_string().to_lowercase();
        let help = help.split_whitespace().collect::<Vec<_>>().join(" ");
        for words in ["copies", "lost", "its keys", "node's keys", "node's data", "handoff"] {
            assert!(!help.contains(words), "{words}: {help}");
        }
    }
}
