//! Handoff: how a node copies the segments that it gains from their previous owners.
//!
//! A Dual layout gives some nodes new segments. Each of them has to read every such segment from several of its
//! previous owners ([`Layout::pulls`] says from how many) before the ring may read from the new owners. [`Puller`]
//! decides which owner is asked for which segments, and what happens when one fails. Its caller sends the requests and
//! merges the records that come back.
//!
//! A segment is read from one owner after another, never from two at once. The puller tells each owner
//! [what it has](super::digest::Fingerprints) by then, and gets the rest. So usually the first one sends nearly all.
//!
//! A node that leaves may be the only one that holds a record, from a write at `ONE`. [`Leaver`] offers such records to
//! the owners that stay. So does a surplus owner, after the number of replicas was lowered.

use crate::mutants::{Mutant, planted};
use crate::record::{Record, Version};
use crate::replica::digest::{Digest, PartSet, fingerprint};
use crate::request::question::{Answer, Ask};
use crate::ring::layout::{Layout, Pull};
use crate::ring::node::{Liveness, Moment, NodeId};
use crate::ring::token::{Segment, Slot, Token};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The most segments in one request: the digests in a request should not age while the first segments are read.
pub const SEGMENTS_PER_REQUEST: usize = 64;

/// What a node asks another one to send of a segment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Wanted {
    /// Which segment.
    pub segment: Segment,
    /// The digest of what the asking node holds. If the other node holds the same, it sends nothing.
    pub digest: Digest,
    /// If set, only the records in these parts of the segment are wanted, except those with these fingerprints, which
    /// the asking node holds.
    pub missing: Option<(PartSet, BTreeSet<u64>)>,
}

impl Wanted {
    /// Whether a record has to be sent.
    pub fn includes(&self, key: &[u8], record: &Record) -> bool {
        self.missing.as_ref().is_none_or(|(parts, held)| {
            let token = Token::of(key);
            parts.holds(token) && !held.contains(&fingerprint(token, record))
        })
    }
}

/// A task to start: read these segments from this owner.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PullTask {
    /// The previous owner.
    pub source: NodeId,
    /// Which segments to read from it, in this order.
    pub segments: Vec<Segment>,
}

/// Gathers the segments that one node gains in one Dual layout.
#[derive(Debug)]
pub struct Puller {
    segments: BTreeMap<Segment, Progress>,
    /// The owners that are being read from. Each serves one request at a time.
    busy: BTreeSet<NodeId>,
    /// How long an owner is left alone after it failed to send a segment.
    retry_after: Duration,
}

/// How far one segment has come.
#[derive(Debug)]
struct Progress {
    pull: Pull,
    /// The owners that have sent all of it.
    sent: BTreeSet<NodeId>,
    /// The owner that is being asked for it.
    asked: Option<NodeId>,
    /// The owners that failed to send it: how often, and when each may be asked again.
    failed: BTreeMap<NodeId, (u32, Moment)>,
}

impl Progress {
    fn is_complete(&self) -> bool {
        self.sent.len() >= self.pull.need
    }

    /// The best owner to ask now: one that is up and has failed least often.
    fn next_source(&self, now: Moment, liveness: impl Fn(NodeId) -> Liveness) -> Option<NodeId> {
        let failed = |id: &NodeId| self.failed.get(id).copied().unwrap_or_default();
        let may_be_asked =
            |id: &&NodeId| !self.sent.contains(id) && failed(id).1 <= now && liveness(**id) != Liveness::Down;
        let sources = self.pull.sources.iter().filter(may_be_asked);
        sources.min_by_key(|id| (liveness(**id) != Liveness::Up, failed(id).0)).copied()
    }
}

impl Puller {
    /// A puller that has gathered nothing yet.
    pub fn new(pulls: Vec<Pull>, retry_after: Duration) -> Self {
        let start = |pull: Pull| {
            let segment = pull.slot.segment;
            (segment, Progress { pull, sent: BTreeSet::new(), asked: None, failed: BTreeMap::new() })
        };
        Puller { segments: pulls.into_iter().map(start).collect(), busy: BTreeSet::new(), retry_after }
    }

    /// The tasks to start now. Empty while all owners are busy or have failed lately: ask again when a task has ended,
    /// or after some time.
    pub fn tasks(&mut self, now: Moment, liveness: impl Fn(NodeId) -> Liveness) -> Vec<PullTask> {
        let mut tasks: BTreeMap<NodeId, Vec<Segment>> = BTreeMap::new();
        for (segment, progress) in &mut self.segments {
            if progress.is_complete() || progress.asked.is_some() {
                continue;
            }
            let Some(source) = progress.next_source(now, &liveness) else { continue };
            let segments = tasks.entry(source).or_default();
            if !self.busy.contains(&source) && segments.len() < SEGMENTS_PER_REQUEST {
                segments.push(*segment);
                progress.asked = Some(source);
            }
        }
        tasks.retain(|_, segments| !segments.is_empty());
        self.busy.extend(tasks.keys());
        tasks.into_iter().map(|(source, segments)| PullTask { source, segments }).collect()
    }

    /// An owner has sent all of a segment, and the records were merged.
    pub fn received(&mut self, source: NodeId, segment: Segment) {
        if let Some(progress) = self.segments.get_mut(&segment).filter(|at| at.asked == Some(source)) {
            progress.asked = None;
            progress.sent.insert(source);
        }
    }

    /// The request to an owner has ended, well or not. For segments that it did not send, other owners are asked first.
    pub fn ended(&mut self, source: NodeId, now: Moment) {
        self.busy.remove(&source);
        for progress in self.segments.values_mut().filter(|at| at.asked == Some(source)) {
            progress.asked = None;
            if planted(Mutant::SourceSkipped) {
                progress.sent.insert(source);
            }
            let (failures, retry_at) = progress.failed.entry(source).or_default();
            *failures += 1;
            *retry_at = now + self.retry_after;
        }
    }

    /// How many segments there are to gather.
    pub fn total(&self) -> usize {
        self.segments.len()
    }

    /// How many segments have been gathered from enough owners.
    pub fn complete(&self) -> usize {
        self.segments.values().filter(|progress| progress.is_complete()).count()
    }

    /// The slots of these segments.
    pub fn completed(&self) -> impl Iterator<Item = Slot> {
        self.segments.values().filter(|progress| progress.is_complete()).map(|progress| progress.pull.slot)
    }

    /// Whether everything has been gathered.
    pub fn is_complete(&self) -> bool {
        self.complete() == self.total()
    }
}

/// What a [`Leaver`] asks its caller to do next.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Offer {
    /// Ask an owner which of these segments differ from this node's, and say [`Leaver::compared`].
    Compare(NodeId, Vec<Segment>),
    /// Read the next records that this node holds of a segment, after a key, and say [`Leaver::read`].
    Read(Segment, Option<Bytes>),
    /// Ask an owner this about each of these keys, and pass on each answer with [`Leaver::answered`]. Records are sent
    /// as write-backs, because an owner that is full must take them, too.
    Ask(NodeId, Vec<(Bytes, Ask)>),
    /// Unlock these keys, which conditional writes have left locked.
    Unlock(Vec<Bytes>),
}

/// After so many offers in a row without progress, the leaving node passes an owner over. It takes three of them to
/// find out that a key is locked and to unlock it. The others are for lost messages.
const MOST_ATTEMPTS: u32 = 8;

/// Offers the records of a leaving node to those owners that keep a segment. The new owners usually read them from the
/// leaving node anyway.
///
/// One owner of each segment has to take them, and repair copies them to the others. So a single owner in trouble does
/// not prevent a leave. If none takes them, the ring tries the change again later.
///
/// An owner refuses a record if the key is locked there for a newer version. Then the leaver asks which
/// version that owner has, since most writes reach all owners. If it has an older one, the key has to be unlocked
/// first.
#[derive(Debug)]
pub struct Leaver {
    /// A stack of the comparisons to make, each small enough for one call. The one on top is in progress.
    comparisons: Vec<(NodeId, Vec<Segment>)>,
    /// A stack of the segments in which that owner differs; `None` before the comparison.
    differing: Option<Vec<Segment>>,
    /// The key after which to continue to read the segment on top; `None` = from its beginning.
    after: Option<Bytes>,
    /// The records that were read last, and that the owner may lack.
    records: BTreeMap<Bytes, (Record, Offered)>,
    /// The offers since the last progress.
    attempts: u32,
    /// The segments of which an owner that stays has everything.
    covered: BTreeSet<Segment>,
    /// The segments that were offered.
    offered: BTreeSet<Segment>,
}

/// What is known about a record that an owner may lack.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Offered {
    /// It has to be written to the owner.
    Not,
    /// The owner refused it because the key is locked. It may have a newer one.
    Refused,
    /// The owner has an older record, and its key is locked.
    Lacked,
}

impl Leaver {
    /// The offer of the node `me`, which gives segments up in the Dual `layout`. Owners that are down are left out.
    pub fn new(layout: &Layout, me: NodeId, liveness: impl Fn(NodeId) -> Liveness) -> Self {
        let mut heirs: BTreeMap<NodeId, Vec<Segment>> = BTreeMap::new();
        for segment in layout.segments.all().filter(|_| !planted(Mutant::NewcomersAlwaysSuffice)) {
            if !layout.offers(me, segment) {
                continue;
            }
            let owners: Vec<NodeId> = layout.current_owners(segment).collect();
            let mut next: Vec<NodeId> = layout.next_owners(segment).collect();
            // If none seems to be up, this node is cut off. Then the offer has to fail.
            if next.iter().any(|id| liveness(*id) != Liveness::Down) {
                next.retain(|id| liveness(*id) != Liveness::Down);
            }
            let (stay, new): (Vec<NodeId>, Vec<NodeId>) = next.iter().partition(|id| owners.contains(id));
            // The new owners don't read from all old ones. So if nobody else can take the records, they have to.
            for heir in if stay.is_empty() && owners.len() > 1 { new } else { stay } {
                heirs.entry(heir).or_default().push(segment);
            }
        }
        let offered = heirs.values().flatten().copied().collect();
        let mut comparisons = Vec::new();
        for (heir, segments) in heirs {
            for some in segments.chunks(SEGMENTS_PER_REQUEST) {
                comparisons.push((heir, some.to_vec()));
            }
        }
        let (records, covered) = (BTreeMap::new(), BTreeSet::new());
        Leaver { comparisons, differing: None, after: None, records, attempts: 0, covered, offered }
    }

    /// What to do next; `None` when all owners that stay have taken what they lacked, or were passed over. An offer
    /// that failed is repeated.
    pub fn next_offer(&mut self, liveness: impl Fn(NodeId) -> Liveness) -> Option<Offer> {
        if self.differing.as_ref().is_some_and(Vec::is_empty) && self.records.is_empty() {
            self.covered.extend(self.comparisons.pop().into_iter().flat_map(|(_, segments)| segments));
            (self.differing, self.attempts) = (None, 0);
        }
        let fails = |heir| self.attempts >= MOST_ATTEMPTS || liveness(heir) == Liveness::Down;
        if let Some(heir) = self.comparisons.last().map(|(heir, _)| *heir).filter(|heir| fails(*heir)) {
            self.comparisons.retain(|(other, _)| *other != heir);
            self.records.clear();
            (self.differing, self.attempts) = (None, 0);
            return self.next_offer(liveness);
        }
        self.attempts += 1;
        let (heir, segments) = self.comparisons.last()?;
        let lacked = self.records.iter_mut().filter(|(_, (_, offered))| *offered == Offered::Lacked);
        let locked: Vec<Bytes> = lacked
            .map(|(key, (_, offered))| {
                *offered = Offered::Not;
                key.clone()
            })
            .collect();
        if !locked.is_empty() {
            return Some(Offer::Unlock(locked));
        }
        if !self.records.is_empty() {
            let ask = |(key, (record, offered)): (&Bytes, &(Record, Offered))| match offered {
                Offered::Refused => (key.clone(), Ask::Version),
                _ => (key.clone(), Ask::WriteBack(record.clone().into())),
            };
            return Some(Offer::Ask(*heir, self.records.iter().map(ask).collect()));
        }
        Some(match self.differing.as_ref().and_then(|differing| differing.last()) {
            Some(segment) => Offer::Read(*segment, self.after.clone()),
            None => Offer::Compare(*heir, segments.clone()),
        })
    }

    /// Whether the owners that stay have all records of this node.
    pub fn is_complete(&self) -> bool {
        self.covered == self.offered
    }

    /// The segments that differ on the owner that was asked.
    pub fn compared(&mut self, differing: Vec<Segment>) {
        self.differing = Some(differing);
        self.attempts = 0;
    }

    /// The records that were read, and the key after which to read on; `None` at the end of the segment.
    pub fn read(&mut self, records: Vec<(Bytes, Record)>, after: Option<Bytes>) {
        // A lock without a record is of no use to the others: its conditional write begins again at the new layout.
        let records = records.into_iter().filter_map(|(key, record)| Some((key, record.unlocked()?)));
        self.records = records.map(|(key, record)| (key, (record, Offered::Not))).collect();
        self.after = after;
        self.attempts = 0;
        if let (None, Some(differing)) = (&self.after, &mut self.differing) {
            differing.pop();
        }
    }

    /// The owner's answer about a key.
    pub fn answered(&mut self, key: &Bytes, answer: &Answer) {
        let Some((record, offered)) = self.records.get_mut(key) else { return };
        let held = match answer {
            Answer::Accepted(version) | Answer::Superseded(version) | Answer::Version(version) => *version,
            Answer::Record(held) => held.as_ref().map_or(Version::ABSENT, |held| held.version),
            Answer::Promised(_) => return *offered = Offered::Refused,
            _ => return,
        };
        if held < record.version {
            *offered = Offered::Lacked;
        } else {
            self.records.remove(key);
            self.attempts = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ring::token::Slot;
    use crate::testing::ring_of;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const C: NodeId = NodeId(3);
    const START: Moment = Moment::ZERO;
    const RETRY_AFTER: Duration = Duration::from_secs(1);

    fn puller(needs: &[usize]) -> Puller {
        let pull = |(segment, need): (usize, &usize)| Pull {
            slot: Slot { segment: Segment(segment as u16), acquired: 2 },
            sources: vec![A, B, C],
            need: *need,
        };
        Puller::new(needs.iter().enumerate().map(pull).collect(), RETRY_AFTER)
    }

    fn all_up(_: NodeId) -> Liveness {
        Liveness::Up
    }

    /// The requests that start now, as (source, segments).
    fn asked(
        puller: &mut Puller,
        now: Moment,
        liveness: impl Fn(NodeId) -> Liveness,
    ) -> Vec<(NodeId, Vec<u16>)> {
        let plain = |request: PullTask| (request.source, request.segments.iter().map(|at| at.0).collect());
        puller.tasks(now, liveness).into_iter().map(plain).collect()
    }

    #[test]
    fn each_segment_is_read_from_as_many_owners_as_it_needs() {
        let mut puller = puller(&[2, 0, 1]);
        assert_eq!(puller.complete(), 1, "one needs no other owner");
        assert_eq!(asked(&mut puller, START, all_up), [(A, vec![0, 2])]);
        assert_eq!(asked(&mut puller, START, all_up), [], "both are being read");
        puller.received(A, Segment(0));
        puller.received(A, Segment(2));
        assert_eq!(asked(&mut puller, START, all_up), [(B, vec![0])], "A has sent it");
        puller.ended(A, START);
        puller.received(B, Segment(0));
        assert!(puller.is_complete());
    }

    #[test]
    fn another_owner_is_asked_when_one_fails() {
        let mut puller = puller(&[1]);
        let b_is_down = |id| if id == B { Liveness::Down } else { Liveness::Up };
        assert_eq!(asked(&mut puller, START, b_is_down), [(A, vec![0])]);
        puller.ended(A, START);
        assert_eq!(asked(&mut puller, START, b_is_down), [(C, vec![0])]);
        puller.ended(C, START);
        assert_eq!(asked(&mut puller, START, b_is_down), [], "all have failed just now");
        assert_eq!(asked(&mut puller, START + RETRY_AFTER, b_is_down), [(A, vec![0])]);
    }

    #[test]
    fn owners_that_gossip_suspects_are_asked_last() {
        let mut puller = puller(&[1]);
        let suspected = |id| if id == A { Liveness::Suspect } else { Liveness::Up };
        assert_eq!(asked(&mut puller, START, suspected), [(B, vec![0])]);
    }

    #[test]
    fn an_owner_serves_one_request_at_a_time() {
        let many = SEGMENTS_PER_REQUEST + 10;
        let mut puller = puller(&vec![1; many]);
        let first = asked(&mut puller, START, all_up);
        assert_eq!((first.len(), first[0].1.len()), (1, SEGMENTS_PER_REQUEST));
        assert_eq!(asked(&mut puller, START, all_up), []);
        first[0].1.iter().for_each(|segment| puller.received(A, Segment(*segment)));
        puller.ended(A, START);
        assert_eq!(asked(&mut puller, START, all_up)[0].1.len(), 10);
    }

    #[test]
    fn a_late_answer_to_an_ended_request_changes_nothing() {
        let mut puller = puller(&[1]);
        assert_eq!(asked(&mut puller, START, all_up), [(A, vec![0])]);
        puller.ended(A, START);
        puller.received(A, Segment(0));
        assert!(!puller.is_complete());
    }

    #[test]
    fn a_leaver_writes_what_it_holds_to_the_owners_that_stay_and_differ() {
        let layout = ring_of(3, 3, 4).dual(&[], &BTreeSet::from([C])).unwrap();
        let a_is_down = |id| if id == A { Liveness::Down } else { Liveness::Up };
        let mut leaver = Leaver::new(&layout, C, a_is_down);
        let all: Vec<Segment> = layout.segments.all().collect();
        assert_eq!(leaver.next_offer(a_is_down), Some(Offer::Compare(B, all)));
        leaver.compared(vec![Segment(2)]);
        assert_eq!(leaver.next_offer(a_is_down), Some(Offer::Read(Segment(2), None)));
        let (key, record) = (Bytes::from("a"), Record::value(Version { hlc: 1, node: 3 }, "apple"));
        leaver.read(vec![(key.clone(), record.clone())], Some(key.clone()));
        // A full owner would refuse an ordinary write.
        let write = Offer::Ask(B, vec![(key.clone(), Ask::WriteBack(record.clone().into()))]);
        assert_eq!(leaver.next_offer(a_is_down), Some(write));
        leaver.answered(&key, &Answer::Accepted(record.version));
        assert_eq!(leaver.next_offer(a_is_down), Some(Offer::Read(Segment(2), Some(Bytes::from("a")))));
        leaver.read(Vec::new(), None);
        assert!(!leaver.is_complete());
        assert_eq!((leaver.next_offer(a_is_down), leaver.is_complete()), (None, true));
    }

    #[test]
    fn one_owner_that_takes_all_records_is_enough() {
        let layout = ring_of(3, 3, 1).dual(&[], &BTreeSet::from([C])).unwrap();
        for (takes, complete) in [(Some(A), true), (Some(B), true), (None, false)] {
            let mut leaver = Leaver::new(&layout, C, all_up);
            while let Some(offer) = leaver.next_offer(all_up) {
                // The other one does not answer.
                if matches!(offer, Offer::Compare(heir, _) if Some(heir) == takes) {
                    leaver.compared(Vec::new());
                }
            }
            assert_eq!(leaver.is_complete(), complete, "{takes:?}");
        }
    }

    #[test]
    fn a_leaver_unlocks_keys_whose_records_an_owner_lacks() {
        let at = |hlc| Version { hlc, node: 3 };
        let layout = ring_of(2, 2, 1).dual(&[], &BTreeSet::from([B])).unwrap();
        let started = || {
            let mut leaver = Leaver::new(&layout, B, all_up);
            assert_eq!(leaver.next_offer(all_up), Some(Offer::Compare(A, vec![Segment(0)])));
            leaver.compared(vec![Segment(0)]);
            let new = Record::lock(at(7));
            let locked = Record::value(at(5), "x").with_lock(Some(at(7)));
            leaver.read(vec![("new".into(), new), ("old".into(), locked)], None);
            leaver
        };
        let (key, record) = (Bytes::from("old"), Record::value(at(5), "x"));
        let ask = |ask| Some(Offer::Ask(A, vec![(key.clone(), ask)]));
        let write = || ask(Ask::WriteBack(record.clone().into()));

        // The owner has the record, or a newer one.
        let mut leaver = started();
        assert_eq!(leaver.next_offer(all_up), write());
        leaver.answered(&key, &Answer::Silence);
        assert_eq!(leaver.next_offer(all_up), write(), "a lost message is sent again");
        leaver.answered(&key, &Answer::Promised(at(7)));
        assert_eq!(leaver.next_offer(all_up), ask(Ask::Version));
        leaver.answered(&key, &Answer::Version(at(5)));
        assert_eq!((leaver.next_offer(all_up), leaver.is_complete()), (None, true));

        // It has an older one.
        let mut leaver = started();
        assert_eq!(leaver.next_offer(all_up), write());
        leaver.answered(&key, &Answer::Promised(at(7)));
        assert_eq!(leaver.next_offer(all_up), ask(Ask::Version));
        leaver.answered(&key, &Answer::Record(Some(Record::value(at(4), "y").with_lock(Some(at(7))).into())));
        assert_eq!(leaver.next_offer(all_up), Some(Offer::Unlock(vec![key.clone()])));
        assert_eq!(leaver.next_offer(all_up), write());
        leaver.answered(&key, &Answer::Superseded(at(8)));
        assert_eq!((leaver.next_offer(all_up), leaver.is_complete()), (None, true));
    }
}
