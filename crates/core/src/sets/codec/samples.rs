//! Valid messages of every kind, for tests and as the seeds of the fuzzer.

use crate::log::{self, Append, Checkpoint, CommitProof, Entry, History, Position, Prepare, Promise};
use crate::log::{ReadIndex, Round, Suffix, Term};
use crate::record::{Record, Version};
use crate::replica::digest::Digest;
use crate::ring::layout::Layout;
use crate::ring::token::{Segment, Token};
use crate::sets::{Action, Adopted, Body, Command, Fetch, FetchId, Fetched, Floor, Head, Message, Partition};
use crate::sets::{
    LogEnd, Reach, Recover, Recovery, Scope, Set, SetId, Tenure, Tombstones, Verdict, Writes, Written,
    receipts,
};
use bytes::Bytes;
use std::sync::Arc;

const TERM: Term = Term { number: 4, leader: 0 };
const VERSION: Version = Version { hlc: 50, node: 6 };
const SEGMENT: Segment = Segment(0);
const FLOOR: Floor = Floor { clock: 10, time_ms: 11 };
const ROUND: Round = Round { generation: 2, number: 3 };
const FETCH_ID: FetchId = FetchId { generation: 2, number: 7 };

/// One or more messages of each kind, about the set of the first segment.
pub fn all(layout: &Layout) -> Vec<Message> {
    let logs = of_log().into_iter().map(|body| Body::Log(log::Message { term: TERM, body }));
    let bodies = logs.chain(of_sets(&set(layout)));
    bodies.map(|body| message(layout, body)).collect()
}

/// An append of one entry, which has these records.
pub fn append(layout: &Layout, records: Vec<(Bytes, Record)>) -> Message {
    let body = appended(suffix(None, vec![Some(writes(records))]));
    message(layout, Body::Log(log::Message { term: TERM, body }))
}

/// The answer to a fetch, which has these records.
pub fn fetched(layout: &Layout, records: Vec<(Bytes, Record)>) -> Message {
    message(layout, Body::Fetched(Fetched { id: FETCH_ID, is_complete: true, records, reach: Reach::End }))
}

fn message(layout: &Layout, body: Body) -> Message {
    Message { epoch: layout.epoch, set: Arc::new(set(layout)), body }
}

fn set(layout: &Layout) -> Set {
    Set::new(layout.ring, layout.current_owners(SEGMENT))
}

fn of_log() -> Vec<log::Body<Head>> {
    let adopted = Adopted { segment: SEGMENT, released_since: 0, since: 1, floor: FLOOR };
    let actions = || {
        let moves = [
            Action::Adopt { release: Arc::new(proof()), segments: vec![adopted] },
            Action::Forget(vec![(SEGMENT, FLOOR)]),
            Action::Release(vec![SEGMENT]),
        ];
        [None, Some(writes(records()))].into_iter().chain(moves.map(Some)).collect()
    };
    let skip = || Some(Checkpoint { position: position(8), head: head() });
    let prepare = Prepare { commit: 8, last: position(8) };
    let promise = |better| log::Body::Promise(Promise { prepare, condition: log::Condition::Whole, better });
    vec![
        appended(suffix(None, Vec::new())),
        appended(suffix(None, actions())),
        appended(suffix(skip(), actions())),
        log::Body::Ack { last: 9, commit: 8 },
        log::Body::Gap { last: 9, attempt: 1 },
        log::Body::Confirm(ROUND),
        log::Body::Read(ROUND),
        log::Body::ReadIndex(ReadIndex { round: ROUND, commit: 8, last: position(9) }),
        log::Body::Behind(ROUND),
        log::Body::Wake { reaches_majority: true },
        log::Body::PreVote,
        log::Body::Agree,
        log::Body::Disagree(proof()),
        log::Body::Prepare(prepare),
        promise(None),
        promise(Some((position(9), suffix(None, vec![None])))),
        promise(Some((position(13), suffix(skip(), actions())))),
        log::Body::Stale,
    ]
}

fn of_sets(set: &Set) -> Vec<Body> {
    let end = || LogEnd { set: SetId(7), last: position(9), history: proof().history };
    let fetch =
        |proof, partition, scope| Body::Fetch(Fetch { id: FETCH_ID, proof, partition, scope, floor: 9 });
    let reach = || Reach::Key("k".into());
    let range = Scope::Range { after: Reach::Start, until: reach(), fingerprints: [1, 2].into() };
    let tombstones = vec![("k".into(), Record::tombstone(VERSION))];
    vec![
        fetch(Some(proof()), Partition::Segment(SEGMENT), Scope::Key("k".into())),
        fetch(Some(proof()), Partition::Receipts(set.id()), Scope::Digest(Digest(5))),
        fetch(None, Partition::Segment(SEGMENT), range),
        Body::Fetched(Fetched { id: FETCH_ID, is_complete: false, records: records(), reach: reach() }),
        Body::AwaitRelease,
        Body::Released { head: head(), proof: proof() },
        Body::AskCoverage,
        Body::AskTime(13),
        Body::Time(13),
        Body::Coverage { clock: 12, segments: vec![(SEGMENT, 1)] },
        Body::AskTombstones { segment: SEGMENT, after: reach() },
        Body::Tombstones(Tombstones { segment: SEGMENT, records: tombstones, reach: Reach::End }),
        Body::NoCopy(FETCH_ID),
        Body::AskLead,
        Body::Recover(Recover::Report),
        Body::Recover(Recover::Apply(vec![end()])),
        Body::Recover(Recover::Copy),
        Body::Recovered(Recovery::Reported(vec![end()])),
        Body::Recovered(Recovery::Applied),
        Body::Recovered(Recovery::Copied { digest: Digest(8), clock: 12, time_ms: 13 }),
    ]
}

fn appended(suffix: Suffix<Head>) -> log::Body<Head> {
    let sent = 8 + suffix.entries.len() as u64;
    log::Body::Append(Append {
        suffix,
        sent,
        attempt: 1,
        committed_by_all: 2,
        needs_ack: true,
        round: Some(ROUND),
    })
}

/// The entries after the commit index, which is 8.
fn suffix(skip: Option<Checkpoint<Head>>, actions: Vec<Option<Action>>) -> Suffix<Head> {
    let command = |action| Arc::new(Command { clock: VERSION.hlc, time_ms: 2, horizon: 3, action });
    let entry =
        |(index, action): (_, Option<_>)| Entry { position: position(index), command: action.map(command) };
    Suffix { history: proof().history, commit: 8, skip, entries: (9..).zip(actions).map(entry).collect() }
}

fn writes(records: Vec<(Bytes, Record)>) -> Action {
    let written = |(key, record): (Bytes, _)| Written { token: Token::of(&key), key, record };
    let mut receipts = Vec::new();
    receipts::encode(
        1,
        &Verdict::Written { version: VERSION, sums: vec![2], ttl_start_ms: Some(3) },
        &mut receipts,
    );
    let records = records.into_iter().map(written).collect();
    Action::Write(Writes { records, receipts: receipts.into(), repeated: 4 })
}

fn records() -> Vec<(Bytes, Record)> {
    let typed =
        Record { content_type: "a/b".into(), expires_at_ms: Some(7), ..Record::value(VERSION, "value") };
    vec![
        ("a".into(), typed),
        ("b".into(), Record::tombstone(VERSION)),
        ("c".into(), Record::value(VERSION, "")),
    ]
}

fn head() -> Head {
    let tenure = Tenure { since: 1, is_released: true, floor: FLOOR, release: Some(Arc::new(proof())) };
    Head { clock: 40, time_ms: 41, horizon: 5, repeated: 6, tenures: Arc::new([(SEGMENT, tenure)].into()) }
}

fn proof() -> CommitProof {
    let first = Position { term: Term { number: 1, leader: 0 }, index: 2 };
    CommitProof { index: 8, history: History::from_starts(&[first, position(5)]) }
}

fn position(index: u64) -> Position {
    Position { term: TERM, index }
}
