//! The replicas of one set with their disks. It has no schedule of its own: the caller chooses each step, and decides
//! what happens to the messages.

use crate::checker::{Checker, Digest, ReadStart};
use crate::disk::Disk;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use thrifty_core::log::*;

pub(crate) const RESEND_MS: u64 = 8;

/// The limits for scenes, which no scene reaches unless it says so.
pub(crate) const ROOMY: Config = Config {
    owners: 3,
    me: 0,
    generation: 0,
    resend_interval: Duration::from_millis(RESEND_MS),
    max_tail_bytes: 1 << 20,
    max_in_flight_bytes: 1 << 20,
    max_buffer_bytes: 1 << 20,
    tie_breaker: None,
    avoids_ties: false,
    accepts_loss: false,
};

/// The number of a client's request. Each attempt has the same one.
pub(crate) type CallId = u64;

#[derive(Clone, Debug)]
pub(crate) struct Packet {
    pub(crate) from: Owner,
    pub(crate) to: Owner,
    pub(crate) message: Message<Digest>,
}

/// What a run counts, to show that it has met the rare paths.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Event {
    Commit,
    Takeover,
    TakeoverWithEntries,
    TakeoverWithSkip,
    Skip,
    Truncation,
    Trim,
    Gap,
    Loss,
    ReadAtLeader,
    ReadAtFollower,
    CommitByProof,
    Relay,
    TailFull,
    Sync,
    Message,
}

impl Event {
    pub(crate) const ALL: [Event; 16] = {
        use Event::*;
        [
            Commit,
            Takeover,
            TakeoverWithEntries,
            TakeoverWithSkip,
            Skip,
            Truncation,
            Trim,
            Gap,
            Loss,
            ReadAtLeader,
            ReadAtFollower,
            CommitByProof,
            Relay,
            TailFull,
            Sync,
            Message,
        ]
    };
}

pub(crate) type Counts = BTreeMap<Event, u64>;

#[derive(Clone, Debug)]
pub(crate) struct World {
    config: Config,
    pub(crate) ms: u64,
    pub(crate) nodes: Vec<Node>,
    pub(crate) checker: Checker,
    /// The messages that have been sent, oldest first.
    pub(crate) sent: VecDeque<Packet>,
    /// The attempts that have ended, each with its node.
    pub(crate) ended: Vec<(CallId, Owner, Status)>,
    pub(crate) counts: Counts,
}

#[derive(Clone, Debug)]
pub(crate) struct Node {
    /// None while it is down.
    pub(crate) log: Option<Log<Digest>>,
    pub(crate) disk: Disk,
    /// What its failure detector says.
    pub(crate) health: Vec<Health>,
    generation: u64,
    attempts: Vec<Attempt>,
}

#[derive(Clone, Copy, Debug)]
struct Attempt {
    call: CallId,
    began_ms: u64,
    awaited: Awaited,
}

#[derive(Clone, Copy, Debug)]
enum Awaited {
    Entry(Position),
    Read(ReadId, ReadStart),
}

impl World {
    pub(crate) fn new(config: Config) -> Self {
        let health = vec![Health::Healthy; config.owners];
        let node = Node { log: None, disk: Disk::new(), health, generation: 0, attempts: Vec::new() };
        let mut world = World {
            config,
            ms: 0,
            nodes: vec![node; config.owners],
            checker: Checker::default(),
            sent: VecDeque::new(),
            ended: Vec::new(),
            counts: Counts::new(),
        };
        for node in world.owners() {
            world.start(node);
        }
        world
    }

    pub(crate) fn owners(&self) -> std::ops::Range<Owner> {
        0..self.nodes.len()
    }

    pub(crate) fn is_up(&self, node: Owner) -> bool {
        self.nodes[node].log.is_some()
    }

    pub(crate) fn state(&self, node: Owner) -> &State<Digest> {
        self.nodes[node].log.as_ref().unwrap().state()
    }

    /// The highest term of the running replicas.
    pub(crate) fn term(&self) -> Term {
        self.owners()
            .filter(|node| self.is_up(*node))
            .map(|node| self.state(node).promised())
            .max()
            .unwrap_or_default()
    }

    pub(crate) fn count(&self, event: Event) -> u64 {
        self.counts.get(&event).copied().unwrap_or(0)
    }

    pub(crate) fn note(&mut self, event: Event) {
        *self.counts.entry(event).or_default() += 1;
    }

    /// Calls a running replica. Its outputs wait for the next flush.
    pub(crate) fn with<T>(&mut self, node: Owner, call: impl FnOnce(&mut Log<Digest>, &Now<'_>) -> T) -> T {
        let Node { log, health, .. } = &mut self.nodes[node];
        call(
            log.as_mut().unwrap(),
            &Now { moment: Duration::from_millis(self.ms), health, round_trip: Duration::ZERO },
        )
    }

    pub(crate) fn start(&mut self, me: Owner) {
        let node = &mut self.nodes[me];
        node.generation += 1;
        node.health.fill(Health::Healthy);
        let config = Config { me, generation: node.generation, ..self.config };
        let log = node.log.insert(Log::open(config, node.disk.recover()));
        if node.disk.has_unreported_loss() {
            log.report_loss();
        }
    }

    /// See [`Disk::crash`].
    pub(crate) fn crash(&mut self, node: Owner, journaled: usize, vaulted: usize) {
        self.nodes[node].log = None;
        self.nodes[node].attempts.clear();
        self.nodes[node].disk.crash(journaled, vaulted);
        self.check_truncation(node);
    }

    /// Ends the oldest sync of a node. Returns whether there was one.
    pub(crate) fn finish_sync(&mut self, node: Owner) -> bool {
        let Some(point) = self.nodes[node].disk.finish_sync() else { return false };
        self.check_truncation(node);
        self.with(node, |log, _| log.synced(point));
        true
    }

    pub(crate) fn receive(&mut self, Packet { from, to, message }: Packet) {
        if self.is_up(to) {
            self.with(to, |log, now| log.step(from, message, now));
        }
    }

    /// Lets a replica hear of the highest term.
    pub(crate) fn learn_term(&mut self, node: Owner) {
        let term = self.term();
        self.with(node, |log, now| log.step(term.leader, Message { term, body: Body::Stale }, now));
    }

    /// Lets a follower begin a takeover, as if all others had agreed.
    pub(crate) fn take_over(&mut self, node: Owner) {
        let term = self.state(node).promised();
        let health = Vec::from_iter(
            self.owners().map(|it| if it == node { Health::Healthy } else { Health::Stalled }),
        );
        let voters = self.owners();
        self.with(node, |log, now| {
            for voter in voters {
                let message = Message { term, body: Body::Agree };
                if log.state().promised() == term {
                    log.step(voter, message, &Now { health: &health, ..*now });
                }
            }
        });
    }

    pub(crate) fn propose(&mut self, node: Owner, call: CallId, bytes: usize) -> Result<(), ProposeError> {
        let command = self.checker.next_command(bytes);
        let position = self.with(node, |log, _| log.propose(command))?;
        self.checker.proposed(command);
        self.nodes[node].attempts.push(Attempt {
            call,
            began_ms: self.ms,
            awaited: Awaited::Entry(position),
        });
        Ok(())
    }

    pub(crate) fn read(&mut self, node: Owner, call: CallId) {
        let awaited = Awaited::Read(self.with(node, |log, _| log.read()), self.checker.begin_read());
        self.nodes[node].attempts.push(Attempt { call, began_ms: self.ms, awaited });
    }

    pub(crate) fn learn(&mut self, node: Owner, proof: &CommitProof) {
        let before = self.state(node).commit();
        let has_reached = self.with(node, |log, _| log.learn(proof));
        assert!(!has_reached || self.state(node).commit().index >= proof.index, "a replica claims too much");
        // Damage can take a replica back behind the history of the others.
        let is_trimmed = proof.history.starts().first().is_some_and(|start| start.index > before.index + 1);
        if !(is_trimmed && self.nodes[node].disk.has_lost_entries()) {
            self.checker.check_learned(proof, self.state(node));
        }
        if self.state(node).commit() > before {
            self.note(Event::CommitByProof);
        }
    }

    pub(crate) fn has_attempt(&self, node: Owner, call: CallId) -> bool {
        self.nodes[node].attempts.iter().any(|attempt| attempt.call == call)
    }

    /// Whether an attempt at this node has waited for this long.
    pub(crate) fn is_stuck(&self, node: Owner, ms: u64) -> bool {
        self.nodes[node].attempts.first().is_some_and(|attempt| self.ms >= attempt.began_ms + ms)
    }

    /// Carries out the outputs of a running replica, and checks them.
    pub(crate) fn flush(&mut self, node: Owner) {
        let Outputs { writes, sync, messages, faulty } = self.with(node, |log, now| log.flush(now));
        assert_eq!(faulty, [], "a correct owner seems faulty");
        self.count_outputs(node, &writes, &messages);
        for write in &writes {
            if let Write::Commit(entry) = write
                && self.checker.applied(entry)
            {
                self.note(Event::Commit);
                self.checker.check_copies(entry.position.index, self.nodes.iter().map(|node| &node.disk));
            }
        }
        self.checker.check_head(self.state(node));
        if sync.is_some() {
            self.note(Event::Sync);
        }
        self.nodes[node].disk.write(writes, sync);
        self.sent.extend(messages.into_iter().map(|(to, message)| Packet { from: node, to, message }));
        self.end_attempts(node);
    }

    fn end_attempts(&mut self, node: Owner) {
        let mut attempts = std::mem::take(&mut self.nodes[node].attempts);
        attempts.retain(|attempt| {
            let log = self.nodes[node].log.as_ref().unwrap();
            let status = match attempt.awaited {
                Awaited::Entry(position) => log.entry_status(position),
                Awaited::Read(read, _) => log.read_status(read),
            };
            match (status, attempt.awaited) {
                (Status::Pending, _) => return true,
                (Status::Behind | Status::Unknown, _) => {}
                (Status::Done, Awaited::Entry(position)) => {
                    assert!(self.checker.is_committed(position), "an acknowledged write is not committed");
                }
                (Status::Done, Awaited::Read(_, start)) => {
                    self.checker.confirmed(start, log.state());
                    let leads = log.state().promised().leader == node;
                    self.note(if leads { Event::ReadAtLeader } else { Event::ReadAtFollower });
                }
            }
            self.ended.push((attempt.call, node, status));
            false
        });
        self.nodes[node].attempts = attempts;
    }

    fn check_truncation(&mut self, node: Owner) {
        if let Some(first) = self.nodes[node].disk.take_truncated() {
            self.checker.check_copies(first, self.nodes.iter().map(|node| &node.disk));
        }
    }

    fn count_outputs(
        &mut self,
        node: Owner,
        writes: &[Write<Digest>],
        messages: &[(Owner, Message<Digest>)],
    ) {
        let term = self.state(node).promised();
        let is_own = |entry: &Entry<_>| entry.position.term == term && term.leader == node;
        let has_won = writes
            .iter()
            .any(|it| matches!(it, Write::Append(entry) if is_own(entry) && entry.command.is_none()));
        if has_won {
            self.note(Event::Takeover);
        }
        for write in writes {
            match write {
                Write::Append(entry) if has_won && !is_own(entry) => self.note(Event::TakeoverWithEntries),
                Write::Skip(..) if has_won => self.note(Event::TakeoverWithSkip),
                Write::Skip(..) => self.note(Event::Skip),
                Write::Truncate(_) => self.note(Event::Truncation),
                Write::Trim(_) => self.note(Event::Trim),
                Write::Loss(_) => self.note(Event::Loss),
                _ => {}
            }
        }
        for (_, message) in messages {
            self.note(Event::Message);
            if matches!(message.body, Body::Gap { .. }) {
                self.note(Event::Gap);
            }
        }
    }
}
