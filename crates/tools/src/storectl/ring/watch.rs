//! `storectl watch`: prints each new layout of a ring when it is installed, and members that stop answering.
//! With a key, it [watches that](crate::storectl::keys::watch) instead.

use crate::cli::{Exit, Failure, Lines, reader_left};
use crate::storectl::keys::watch::WatchKeys;
use crate::storectl::shared::keyboard::interrupted;
use crate::storectl::shared::node_name;
use crate::storectl::shared::target::Target;
use clap::Args;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;
use thrifty_client::client::Client;
use thrifty_core::ring::layout::{Layout, Member, Standing};
use thrifty_core::ring::node::{Address, NodeId};
use thrifty_wire::channel::within;
use thrifty_wire::convert;
use thrifty_wire::location::{NodeState, StatusRequest, WatchRequest, WatchResponse};
use thrifty_wire::text;
use tokio::time::Instant;
use tonic::{Status, Streaming};

/// How often to ask the watched node which members answer.
const LOOK: Duration = Duration::from_millis(500);

/// The pause before all nodes are tried again.
const TRY_AGAIN: Duration = Duration::from_millis(200);

/// The width of the longest phase name.
const PHASE_WIDTH: usize = 8;

const NOTES: &str = r#"Examples:
  storectl watch motd                       the value of a key and each new one, until Ctrl-C
  storectl watch --prefix config/           the same for all keys that begin with `config/`
  storectl watch --count 1 job/7/done       wait until this key has a value
  storectl watch motd -- tee motd.txt       run a command for each change, with the value on stdin
  storectl watch                            the current layout and each new one, until Ctrl-C
  storectl watch --count 1                  only the current layout
  storectl watch --json | jq -c '[.epoch, .phase, .joining, .leaving, .joined, .left]'

For keys, each line has put, delete or expire, the key, and the value, with tabs between them. They are
escaped as by `ls`. If a key changes fast, values are skipped, but the last one always comes. If the ring
fails, the watch waits for it. Commands run one at a time. They find THRIFTY_WATCH_EVENT and
THRIFTY_WATCH_KEY in their environment, and after a put THRIFTY_WATCH_VERSION and THRIFTY_WATCH_VALUE.
A variable is left out if it would have a zero byte or more than 64 KiB; stdin has no such limit.

A collection above 1 MiB has no value. Its line has `large` and the key, and no command runs for it. The
watch goes on. With --keys-only, it is a put like any other.

For the ring, each line has the time, the epoch and phase, the number of members, and what has changed.
A ring changes in three steps: from stable to dual (new owners copy their keys), to read_new (reads use
the new owners), and back to stable. If layouts follow each other faster than their lines are read, only
the last one is shown. There is also a line when a member stops answering (suspect), is considered dead
(down), or is back (up). With --json, a line has time, ring, ring_id, epoch, phase, members, and the ids of
nodes that are joining, leaving, joined, left, suspect, down and up.

Exit codes: 0 ended by --count or by the user, 2 wrong usage, 3 no node has answered for --timeout,
4 no permission for these keys, or one of the --count changes was `large`."#;

/// The options of `storectl watch`.
#[derive(Args, Clone, Debug)]
#[command(after_help = NOTES)]
pub(crate) struct Watch {
    #[command(flatten)]
    keys: WatchKeys,

    /// Stop after this many changes of keys, or layouts. Lines about members that stop answering don't count
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,

    /// Print JSON lines
    #[arg(long)]
    json: bool,
}

impl Watch {
    /// Prints changes until `--count` is reached, the reader closes the pipe, or the user presses Ctrl-C.
    pub(crate) async fn run(&self, target: &Target) -> Result<(), Failure> {
        tokio::select! {
            ended = self.follow(target) => ended,
            () = reader_left() => Ok(()),
            () = interrupted() => Ok(()),
        }
    }

    async fn follow(&self, target: &Target) -> Result<(), Failure> {
        if let Some(scope) = self.keys.scope()? {
            return self.keys.run(target, scope, self.count.unwrap_or(u64::MAX), self.json).await;
        }
        let client = target.client().await?;
        let mut last = (*client.layout()).clone();
        let mut lines = Lines::default();
        let mut left = self.count.unwrap_or(u64::MAX);
        if !self.print(&mut lines, &News::of(None, &last), &last)? {
            return Ok(());
        }
        let mut states = States::new();
        left -= 1;
        let mut heard = Instant::now();
        while left > 0 {
            let mut nodes = client.answering(addresses(&client, &last));
            while let Ok(address) = nodes.next().await {
                let Ok(mut stream) = open(&client, &address, target.connect.timeout()).await else {
                    continue;
                };
                let mut look = tokio::time::interval(LOOK);
                loop {
                    let message = tokio::select! {
                        message = stream.message() => message,
                        _ = look.tick() => {
                            let Ok(seen) = seen(&client, &address, target.connect.timeout()).await else { break };
                            let news = News::of_states(&states, &seen);
                            if news != News::default() && !self.print(&mut lines, &news, &last)? {
                                return Ok(());
                            }
                            states = seen;
                            continue;
                        }
                    };
                    let Ok(Some(WatchResponse { layout })) = message else { break };
                    let layout = layout.and_then(|layout| convert::layout(layout).ok());
                    let Some(layout) = layout.filter(|layout| layout.epoch > last.epoch) else { continue };
                    if !self.print(&mut lines, &News::of(Some(&last), &layout), &layout)? {
                        return Ok(());
                    }
                    (last, left) = (layout, left - 1);
                    if left == 0 {
                        return Ok(());
                    }
                }
                // The node has answered until now.
                heard = Instant::now();
            }
            if heard.elapsed() >= target.connect.timeout() {
                let message = format!("no node of ring {} answers any more", last.name);
                return Err(Failure::new(Exit::Unavailable, message));
            }
            tokio::time::sleep(TRY_AGAIN).await;
        }
        Ok(())
    }

    /// Prints a line at once; `false` if the reader has closed the pipe.
    fn print(&self, lines: &mut Lines, news: &News, layout: &Layout) -> Result<bool, Failure> {
        let now = text::utc(text::now_ms());
        let written = match self.json {
            true => lines.line(news.as_json(layout, &now)),
            false => lines.line(news.line(layout, &now)),
        };
        Ok(written? && lines.flush()?)
    }
}

/// The nodes to ask: first those that were named or found, then the members.
fn addresses(client: &Client, layout: &Layout) -> Vec<Address> {
    let mut addresses = client.addresses();
    for member in &layout.members {
        if !addresses.contains(&member.address) {
            addresses.push(member.address.clone());
        }
    }
    addresses
}

async fn open(
    client: &Client,
    address: &Address,
    timeout: Duration,
) -> Result<Streaming<WatchResponse>, Status> {
    let mut node = client.location_at(address);
    within(timeout, node.watch(WatchRequest {})).await.map(tonic::Response::into_inner)
}

/// The state of each member, as one node sees it.
type States = BTreeMap<NodeId, NodeState>;

async fn seen(client: &Client, address: &Address, timeout: Duration) -> Result<States, Status> {
    let mut node = client.location_at(address);
    let status = within(timeout, node.status(StatusRequest { local: true })).await?.into_inner();
    Ok(status.nodes.iter().map(|node| (node_name::id(node), node.state())).collect())
}

/// What a line reports: the changes of a new layout, or members that have stopped or resumed answering.
#[derive(Default, PartialEq, Eq, Debug)]
struct News {
    joining: Vec<NodeId>,
    leaving: Vec<NodeId>,
    joined: Vec<NodeId>,
    left: Vec<NodeId>,
    suspect: Vec<NodeId>,
    down: Vec<NodeId>,
    up: Vec<NodeId>,
}

impl News {
    fn of_states(before: &States, now: &States) -> News {
        let misses = |state: Option<&NodeState>| match state {
            Some(state @ (NodeState::Suspect | NodeState::Down)) => Some(*state),
            _ => None,
        };
        let became = |wanted: Option<NodeState>| -> Vec<NodeId> {
            let changed = now.keys().filter(|id| misses(before.get(id)) != misses(now.get(id)));
            changed.filter(|id| misses(now.get(id)) == wanted).copied().collect()
        };
        News {
            suspect: became(Some(NodeState::Suspect)),
            down: became(Some(NodeState::Down)),
            up: became(None),
            ..News::default()
        }
    }

    fn of(before: Option<&Layout>, layout: &Layout) -> News {
        let ids = |layout: &Layout, wanted: &dyn Fn(&Member) -> bool| -> Vec<NodeId> {
            layout.members.iter().filter(|member| wanted(member)).map(|member| member.id).collect()
        };
        let stands = |standing| move |member: &Member| member.standing == standing;
        let (joining, leaving) =
            (ids(layout, &stands(Standing::Joining)), ids(layout, &stands(Standing::Leaving)));
        let Some(before) = before else { return News { joining, leaving, ..News::default() } };
        let was_in =
            |id: NodeId| before.member(id).is_some_and(|member| member.standing != Standing::Joining);
        let is_in = |member: &Member| member.standing != Standing::Joining && !was_in(member.id);
        let is_gone = |member: &Member| was_in(member.id) && !layout.is_member(member.id);
        News { joining, leaving, joined: ids(layout, &is_in), left: ids(before, &is_gone), ..News::default() }
    }

    fn line(&self, layout: &Layout, now: &str) -> String {
        let (epoch, phase) = (layout.epoch, layout.phase.name());
        let members = text::counted(layout.members.len(), "member");
        let mut line = format!("{now}  epoch {epoch}  {phase:PHASE_WIDTH$}  {members}");
        for (ids, what) in [
            (&self.joining, "joins"),
            (&self.leaving, "leaves"),
            (&self.joined, "joined"),
            (&self.left, "left"),
            (&self.suspect, "does not answer"),
            (&self.down, "is down"),
            (&self.up, "is back"),
        ] {
            for id in ids {
                let at =
                    layout.member(*id).map(|member| format!(" ({})", member.address)).unwrap_or_default();
                line += &format!("  {id:.8} {what}{at}");
            }
        }
        line
    }

    fn as_json(&self, layout: &Layout, now: &str) -> Value {
        let ids = |ids: &[NodeId]| ids.iter().map(NodeId::to_string).collect::<Vec<_>>();
        let member =
            |member: &Member| json!({ "id": member.id.to_string(), "address": member.address.as_str() });
        json!({
            "time": now,
            "ring": layout.name,
            "ring_id": layout.ring.to_string(),
            "epoch": layout.epoch,
            "phase": layout.phase.name(),
            "members": layout.members.iter().map(member).collect::<Vec<_>>(),
            "joining": ids(&self.joining),
            "leaving": ids(&self.leaving),
            "joined": ids(&self.joined),
            "left": ids(&self.left),
            "suspect": ids(&self.suspect),
            "down": ids(&self.down),
            "up": ids(&self.up),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_that_stops_answering_is_reported_once() {
        use NodeState::{Down, Joining, Suspect, Up};
        let states =
            |states: &[NodeState]| -> States { (1..).map(NodeId).zip(states.iter().copied()).collect() };
        let news = |before: &[NodeState], now: &[NodeState]| News::of_states(&states(before), &states(now));
        assert_eq!(news(&[], &[Up, Joining]), News::default());
        assert_eq!(news(&[Joining, Down], &[Up, Down]), News::default());
        let (suspect, down, up) = (vec![NodeId(1)], vec![NodeId(2)], vec![NodeId(3)]);
        assert_eq!(
            news(&[Up, Suspect, Down], &[Suspect, Down, Up]),
            News { suspect, down, up, ..News::default() }
        );
    }
}
