//! A service with data of its own, which moves when the ring changes: a set of words in memory, three copies of each.
//!
//! ```text
//! cargo run -p examples --example shared_words -- 127.0.0.1:9910                    # makes a ring
//! cargo run -p examples --example shared_words -- 127.0.0.1:9911 127.0.0.1:9910     # joins it
//! ```
//!
//! Each process prints the address of its service, which answers one line per connection: `add WORD` or `has WORD`.
//! After `unavailable`, try again. In a ring of three or more, a `kill -9` loses no word that was added.
//!
//! **Why no word is lost.** A word is added when all its owners have it, during a change the old and the new ones. Each
//! request between processes carries the sender's epoch, and a process refuses every epoch but its own. So when an old
//! owner hands out a segment, it has every word of earlier epochs, and later words go to the new owner directly.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use thrifty::location::{
    Announcement, Boxed, Epoch, Holdings, Layout, Liveness, NodeId, Progress, Segment, SegmentHost,
};
use thrifty::node::{self, Extras};
use thrifty::storage::StorageError;
use thrifty::{Location, LocationConfig};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

/// How long a process waits for the answer of another one.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The pause before a new owner asks again for a segment.
const ASK_AGAIN: Duration = Duration::from_millis(50);

/// How long a member may be down before the others copy its segments. The default, five minutes, would suit a process
/// that comes back with its data.
const REMOVE_AFTER: Duration = Duration::from_secs(5);

/// The longest request.
const MAX_LINE_BYTES: u64 = 1024;

#[derive(Clone, Default)]
struct Words {
    me: Arc<OnceLock<NodeId>>,
    held: Arc<Mutex<Held>>,
}

/// One lock covers both, so that the epoch can't change between the check of a request and its effect.
#[derive(Default)]
struct Held {
    epoch: Epoch,
    segments: BTreeMap<Segment, BTreeSet<String>>,
}

impl SegmentHost for Words {
    fn install(&self, layout: Arc<Layout>) -> Result<(), StorageError> {
        let mut held = self.held();
        held.epoch = layout.epoch;
        // An old owner has its slot until the change is over.
        held.segments
            .retain(|segment, _| self.me.get().is_none_or(|me| layout.slot(*me, *segment).is_some()));
        Ok(())
    }

    fn gather(&self, location: Location, layout: Arc<Layout>, progress: Arc<Progress>) -> Boxed<bool> {
        let words = self.clone();
        Box::pin(async move {
            let pulls = layout.pulls(location.me());
            progress.total.store(pulls.len() as u64, Ordering::Relaxed);
            for pull in pulls {
                let copy = copy(&location, layout.epoch, pull.slot.segment, &pull.sources).await;
                words.held().segments.entry(pull.slot.segment).or_default().extend(copy);
                progress.done.fetch_add(1, Ordering::Relaxed);
                progress.step();
            }
            true
        })
    }

    fn holdings(&self) -> Option<Holdings> {
        let keys = self.held().segments.values().map(|words| words.len() as u64).sum();
        Some(Holdings { keys, ..Holdings::default() })
    }
}

impl Words {
    fn held(&self) -> MutexGuard<'_, Held> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Answers the request of one connection.
    async fn serve(self, location: Location, mut stream: TcpStream) -> std::io::Result<()> {
        let mut line = String::new();
        BufReader::new((&mut stream).take(MAX_LINE_BYTES)).read_line(&mut line).await?;
        let answer = match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["add", word] => add(&location, word).await,
            ["has", word] => has(&location, word).await,
            [verb @ ("keep" | "find" | "copy"), epoch, segment, ref word @ ..] => {
                self.as_owner(verb, epoch, segment, &word.concat())
            }
            _ => Some("write `add WORD` or `has WORD`".into()),
        };
        stream.write_all(format!("{}\n", answer.as_deref().unwrap_or("unavailable")).as_bytes()).await
    }

    /// Answers another process, if both have the same layout.
    fn as_owner(&self, verb: &str, epoch: &str, segment: &str, word: &str) -> Option<String> {
        let mut held = Some(self.held()).filter(|held| epoch.parse() == Ok(held.epoch))?;
        let words = held.segments.entry(Segment(segment.parse().ok()?)).or_default();
        let answer = match verb {
            "keep" => words.insert(word.to_owned()).to_string(),
            "find" => words.contains(word).to_string(),
            _ => words.iter().map(String::as_str).collect::<Vec<_>>().join(" "),
        };
        Some(format!("ok {answer}"))
    }
}

async fn add(location: &Location, word: &str) -> Option<String> {
    let layout = location.layout()?;
    let segment = layout.segment(word.as_bytes());
    for owner in layout.current_owners(segment).chain(layout.next_owners(segment)).collect::<BTreeSet<_>>() {
        ask(location, owner, &format!("keep {} {segment} {word}", layout.epoch)).await?;
    }
    Some("added".into())
}

async fn has(location: &Location, word: &str) -> Option<String> {
    let layout = location.layout()?;
    let segment = layout.segment(word.as_bytes());
    for owner in layout.read_owners(segment) {
        if let Some(found) = ask(location, owner, &format!("find {} {segment} {word}", layout.epoch)).await {
            return Some(found);
        }
    }
    None
}

/// Copies a segment from one of its old owners, each of which has every word. If none answers, the ring gives up the
/// change after a while, and the node drops this future.
async fn copy(location: &Location, epoch: Epoch, segment: Segment, sources: &[NodeId]) -> Vec<String> {
    loop {
        for source in sources {
            if let Some(words) = ask(location, *source, &format!("copy {epoch} {segment}")).await {
                return words.split_whitespace().map(String::from).collect();
            }
        }
        tokio::time::sleep(ASK_AGAIN).await;
    }
}

/// Sends a request to the service that a member announces. `None` if it refuses, or its answer is incomplete.
async fn ask(location: &Location, member: NodeId, request: &str) -> Option<String> {
    let announcement =
        location.announcement_of(member).filter(|_| location.liveness(member) != Liveness::Down)?;
    let call = async {
        let (mut stream, mut answer) =
            (TcpStream::connect(announcement.service()?).await.ok()?, String::new());
        stream.write_all(format!("{request}\n").as_bytes()).await.ok()?;
        stream.read_to_string(&mut answer).await.ok()?;
        Some(answer.strip_prefix("ok ")?.strip_suffix('\n')?.to_owned())
    };
    tokio::time::timeout(TIMEOUT, call).await.ok()?
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let listener = TcpListener::bind(arguments.next().ok_or("usage: shared_words HOST:PORT [PEER]")?).await?;
    let peers = arguments.map(|peer| peer.parse()).collect::<Result<Vec<_>, _>>()?;
    let service = TcpListener::bind((listener.local_addr()?.ip(), 0)).await?;

    let (ring_name, bootstrap) = ("words".into(), peers.is_empty());
    let mut config = LocationConfig { ring_name, bootstrap, peers, ..LocationConfig::default() };
    config.patience.remove_after = REMOVE_AFTER;
    let words = Words::default();
    let announcement = Announcement::default().with_service(service.local_addr()?.to_string())?;
    let extras = Extras::default().announce(announcement).host(Arc::new(words.clone()));
    let (location, mut running) = node::spawn(listener, config, extras)?;
    let me = words.me.get_or_init(|| location.me());
    eprintln!("node {me:.8} listens on {}, its service on {}", location.address(), service.local_addr()?);

    let leaver = location.clone();
    tokio::spawn(async move {
        if tokio::signal::ctrl_c().await.is_ok() {
            leaver.leave().await;
        }
    });
    let departure = loop {
        tokio::select! {
            departure = &mut running => break departure??,
            accepted = service.accept() => {
                tokio::spawn(words.clone().serve(location.clone(), accepted?.0));
            }
        }
    };
    eprintln!("{departure:?}");
    Ok(())
}
