use super::*;
use crate::core::record::{Record, Version};
use crate::core::replica::digest::{Digest, PARTS, Parts};
use crate::core::request::change::Condition;
use crate::core::request::question::{Direction, Question, ScanPage, Stretch};
use crate::core::ring::ballot::{Ballot, Vote};
use crate::core::ring::protocol::Protocols;
use crate::core::ring::token::{Segment, Slot, Token};
use crate::core::ring::transition::Report;
use crate::core::ring::users::{Level, Right, User, Users};
use crate::core::testing::{member, of_earlier_release, ring_of};
use crate::wire::convert::id_bytes;
use crate::wire::store::forwarded_request::Request;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

fn folder(kind: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz").join(kind)
}

#[test]
fn all_targets_pass_on_the_corpus() {
    for (target, run) in TARGETS {
        let seeds = fs::read_dir(folder("seeds").join(target)).unwrap().map(|entry| {
            let path = entry.unwrap().path();
            (path.display().to_string(), fs::read(&path).unwrap())
        });
        // Each line is an input, see `fuzz/corpus.sh`.
        let corpus = fs::read_to_string(folder("corpus").join(target)).unwrap();
        let corpus = corpus.lines().enumerate().map(|(number, line)| {
            (format!("line {} of its corpus", number + 1), BASE64_STANDARD.decode(line).unwrap())
        });
        let inputs: Vec<_> = seeds.chain(corpus).collect();
        assert!(inputs.len() > 40, "{target} has {} inputs", inputs.len());
        for (name, input) in inputs {
            if std::panic::catch_unwind(|| run(&input)).is_err() {
                panic!("{target} fails on {name}");
            }
        }
    }
}

/// Regenerate the seeds with `THRIFTY_UPDATE=1`. If they change, the protocol or a format on disk has changed.
#[test]
fn the_seeds_are_what_this_program_writes() {
    let update = std::env::var_os("THRIFTY_UPDATE").is_some();
    for (target, name, bytes) in seeds() {
        let file = folder("seeds").join(target).join(name);
        if update {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(&file, &bytes).unwrap();
        }
        assert_eq!(fs::read(&file).unwrap(), bytes, "{}", file.display());
    }
}

/// `oldest.layout` was written by a program that spoke only version 0 of the protocol.
#[test]
fn layouts_of_the_oldest_programs_can_be_read() {
    let mut ring = of_earlier_release(ring_of(3, 3, 8));
    for member in &mut ring.members {
        member.protocols = Protocols { oldest: 0, newest: 0 };
    }
    let old = include_bytes!("oldest.layout");
    assert_eq!(convert::layout_from_bytes(old), Ok(ring.clone()));
    assert_eq!(convert::layout_bytes(&ring), old);
}

/// Flat buffers with this request, and with a result.
fn flat_buffers(put: sp::PutRequest) -> (Bytes, Bytes) {
    use crate::core::coordinator::{Reply, Request, RequestKind};
    let (mut requests, mut answers) = (Vec::new(), Vec::new());
    let request =
        Request { trace: None, ..sp::PutRequest { expires_at_ms: None, ..put }.into_request().unwrap() };
    let reply = Reply::new(RequestKind::Get, record().version, request.consistency, 5);
    let forward = crate::store::links::Forward {
        request: request.into(),
        window: None,
        allowance: None,
        timeout_ms: 900,
        deadline_us: 1,
    };
    assert!(flat::put_request(1, &forward, &mut requests));
    flat::result_to(3, &mut Ok(reply.into())).unwrap()(&mut answers);
    (requests.into(), answers.into())
}

type Seed = (&'static str, String, Vec<u8>);

fn seeds() -> Vec<Seed> {
    let ring = ring_of(3, 3, 8);
    let dual = ring.dual(&[member(9)], &BTreeSet::from([NodeId(2)])).unwrap();
    let forced = ring.forced(RingId(7), &BTreeSet::from([NodeId(1)])).unwrap();
    let rights = [Right { level: Level::Write, prefix: "jobs/".into() }].into();
    let users = [("jobs".into(), User { rights, tokens: vec![[7; 32]] })].into();
    let with_users = Layout { users: Arc::new(Users { revision: 1, all: users }), ..ring.clone() };
    let layouts = [
        ("stable", ring.clone()),
        ("read_new", dual.read_new()),
        ("settled", dual.read_new().settled()),
        ("dual", dual),
        ("forced", forced),
        ("one", ring_of(1, 3, 1)),
        ("users", with_users),
        ("earlier", of_earlier_release(ring.clone())),
    ];
    let of_layouts = layouts.iter().map(|(name, l)| ("layout", (*name).into(), convert::layout_bytes(l)));
    let texts = ["127.0.0.1:9900", "[::1]:1", "host.example:65535", "000000000000000000000000000000FF"];
    let of_texts =
        texts.iter().enumerate().map(|(i, text)| ("text", i.to_string(), text.as_bytes().to_vec()));
    let mut all: Vec<Seed> = of_layouts.chain(of_texts).collect();
    all.extend(peer_seeds(&ring));
    all.extend(store_seeds());
    all.extend(storage_seeds());
    all.extend(state_seeds(&ring));
    all.extend(http_seeds());
    all.extend(gossip_seeds());
    all.extend(sets_seeds());
    all
}

fn sets_seeds() -> Vec<Seed> {
    let mut seeds = Vec::new();
    for owners in [1, 3] {
        for (number, message) in sets::codec::samples::all(&ring_of(owners, 3, 8)).iter().enumerate() {
            let mut bytes = Vec::new();
            sets::codec::encode(message, &mut bytes);
            seeds.push(("sets", format!("{number}-of-{owners}"), bytes));
        }
    }
    seeds
}

/// A message after the byte that says which one it is.
fn told(kind: u8, message: &impl Message) -> Vec<u8> {
    let mut bytes = vec![kind];
    message.encode(&mut bytes).unwrap();
    bytes
}

fn peer_seeds(ring: &Layout) -> Vec<Seed> {
    let (from, ring_id) = (id_bytes(3), id_bytes(ring.ring.0));
    let ballot = || Some(convert::ballot_to(Ballot::new(4, NodeId(3))));
    let layout = || Some(convert::layout_to(ring));
    let report = Report { installed: 5, synced: 4, removals: [NodeId(8)].into(), ..Report::default() };
    let joiner = convert::member_to(&member(9));
    let right = pb::Right { level: 2, prefix: "a".into() };
    let user = pb::User { name: "u".into(), rights: vec![right], token_hashes: vec![vec![7; 32].into()] };
    let gossip = pb::GossipRequest {
        vitals: None,
        from: from.clone(),
        ring_id: ring_id.clone(),
        epoch: 5,
        packets: vec![Bytes::from_static(b"packet")],
        report: Some(convert::report_to(report)),
        join: Some(joiner.clone()),
        predecessor: Bytes::new(),
        all_stop: true,
        generation: 2,
        suspected: Some(1),
        written: 9,
        clock_ms: None,
        time_bound_ms: None,
        clock_step_ms: 0,
        time_limit_ms: None,
        full: true,
        users: Some(pb::Users { revision: 1, users: vec![user] }),
    };
    let join = pb::JoinRequest {
        ring_name: "test".into(),
        kind: 2,
        ring_id: ring_id.clone(),
        member: Some(joiner),
        settings: Some(pb::Settings { replicas: Some(3), segments: Some(8) }),
        ..pb::JoinRequest::default()
    };
    let prepare =
        pb::PrepareRequest { from: from.clone(), ring_id: ring_id.clone(), target: 6, ballot: ballot() };
    let accepted = pb::AcceptedProposal { ballot: ballot(), layout: layout() };
    let promise = pb::PrepareResponse {
        epoch: 5,
        promise: Some(pb::Promise { accepted: Some(accepted), down: vec![id_bytes(1)] }),
        refused: ballot(),
        from: from.clone(),
    };
    let accept = pb::AcceptRequest { from: from.clone(), ballot: ballot(), layout: layout() };
    let refusal = pb::AcceptResponse { epoch: 5, accepted: false, refused: ballot(), from: from.clone() };
    let install = pb::InstallRequest { from: from.clone(), layout: layout(), succeeds_ring_id: id_bytes(2) };
    let probed = pb::ProbeResponse {
        seekers: vec!["127.0.0.1:9901".into()],
        elects: true,
        ring_name: "test".into(),
        kind: 2,
        stage: 3,
        ring_id,
        address: "127.0.0.1:9900".into(),
        node_id: from,
        epoch: 5,
        former_ring_ids: vec![id_bytes(2)],
        life: 3,
        known_at: "127.0.0.1:9902".into(),
        known_generation: 2,
        known_written: 9,
        clock_ms: Some(1),
        time_bound_ms: Some(1),
        announcement: None,
        tls_mode: 0,
        ..Default::default()
    };
    let all = [
        ("gossip", told(0, &gossip)),
        ("join", told(1, &join)),
        ("prepare", told(2, &prepare)),
        ("promise", told(3, &promise)),
        ("accept", told(4, &accept)),
        ("refusal", told(5, &refusal)),
        ("install", told(6, &install)),
        ("probed", told(7, &probed)),
    ];
    all.into_iter().map(|(name, bytes)| ("peer", name.into(), bytes)).collect()
}

fn record() -> Record {
    Record {
        version: Version { hlc: 77 << 16, node: 3 },
        expires_at_ms: Some(99),
        value: Some(Bytes::from_static(b"apple")),
        content_type: "text/plain".into(),
        renews: None,
        promised: None,
    }
}

/// A record that was renewed once, and is locked.
fn locked() -> Record {
    let later = |ms: u64| Version { hlc: (77 + ms) << 16, node: 4 };
    Record { version: later(1), renews: Some(record().version), promised: Some(later(2)), ..record() }
}

fn store_seeds() -> Vec<Seed> {
    let key = || Bytes::from_static(b"a");
    let of_wire = || Some(convert::record_to(record()));
    let version = || Some(convert::version_to(record().version));
    let options = Some(sp::Options { consistency: 3, fallback_to_one: true, ..sp::Options::default() });
    let put = sp::PutRequest {
        key: key(),
        value: Bytes::from_static(b"apple"),
        options,
        content_type: "text/plain".into(),
        ttl_ms: Some(30_000),
        expires_at_ms: Some(1_800_000_000_000),
        condition: None,
        ..Default::default()
    };
    let stretch = Stretch {
        segment: Segment(7),
        prefix: key(),
        after: "ab".into(),
        direction: Direction::Backward,
        keys_only: true,
        max_bytes: 1000,
    };
    let for_page = Question::Page { epoch: 5, stretch: stretch.clone(), allowance: Some(2000) };
    let ask = |number, ask| sp::Question { number, ask: Some(ask) };
    let forwarded = |request| {
        question::Ask::Forward(Box::new(sp::ForwardedRequest {
            may_relay: false,
            offer: None,
            turn: None,
            allowance: None,
            window: None,
            withdraw: false,
            program: None,
            step: None,
            unlock: false,
            deadline_us: 0,
            timeout_ms: 900,
            request: Some(request),
            whole_record: false,
        }))
    };
    let condition = convert::condition_to(Condition::Version(record().version));
    let questions = sp::LinkRequest {
        hello: Some(sp::LinkHello { from: id_bytes(1), to: id_bytes(2), ring_id: id_bytes(3) }),
        flat: Bytes::new(),
        questions: vec![
            ask(1, messages::question_to(for_page)),
            ask(2, messages::question_to(Question::Ping)),
            ask(3, forwarded(Request::Put(put.clone()))),
        ],
    };
    let failure =
        sp::Failure { code: 14, message: "no".into(), outcome_unknown: true, ..sp::Failure::default() };
    let answers = [
        messages::answer_to(Answer::Pong),
        messages::answer_to(Answer::OverAllowance(3000)),
        WireAnswer::Record(convert::record_to(record())),
        WireAnswer::StaleEpoch(6),
        WireAnswer::Failure(failure),
    ];
    let answers = answers.into_iter().map(|answer| sp::Answer { number: 1, answer: Some(answer) });
    let changes = sp::LinkRequest {
        hello: None,
        flat: Bytes::new(),
        questions: vec![
            ask(2, forwarded(Request::Put(sp::PutRequest { condition: Some(condition), ..put.clone() }))),
            ask(
                3,
                forwarded(Request::Increment(sp::IncrementRequest {
                    key: key(),
                    by: -2,
                    ..Default::default()
                })),
            ),
            ask(4, forwarded(Request::Touch(sp::TouchRequest { key: key(), ..Default::default() }))),
        ],
    };
    let scanned = Answer::Page(ScanPage { records: vec![(key(), locked())], last: true });
    let scanned = sp::Answer { number: 1, answer: Some(messages::answer_to(scanned)) };
    let page = sp::PullSegmentResponse {
        segment: 7,
        records: vec![sp::KeyedRecord { key: key(), record: of_wire() }],
        done: true,
        clock: 78 << 16,
    };
    let pull = sp::PullSegmentRequest {
        epoch: 5,
        ring_id: id_bytes(3),
        from: id_bytes(1),
        segments: vec![sp::SegmentDigest { segment: 7, digest: id_bytes(99), ..Default::default() }],
        to: id_bytes(2),
    };
    let got = sp::GetResponse {
        value: Bytes::from_static(b"apple"),
        version: version(),
        content_type: "text/plain".into(),
        consistency: 2,
        epoch: 5,
        expires_at_ms: Some(99),
        ..Default::default()
    };
    let read_pages = sp::ReadPagesRequest {
        ring_id: id_bytes(3),
        from: id_bytes(1),
        to: id_bytes(2),
        questions: vec![convert::stretch_to(5, stretch)],
    };
    let compared = sp::CompareDigestsResponse {
        differing: vec![7],
        parts: vec![convert::parts_to(&Parts([Digest(99); PARTS]))],
    };
    let segments = SegmentCount::new(64).unwrap();
    let cursor = convert::Cursor { segment: segments.segment(Token::of(b"a")), after: key() };
    let page_token = convert::page_token_to(&cursor);
    let scan = sp::ScanRequest {
        include_lost: false,
        all_databases: false,
        knows_large: false,
        order: None,
        prefix: key(),
        page_token: page_token.clone(),
        limit: 7,
        keys_only: true,
        local: true,
        options,
    };
    let get = || sp::GetRequest { key: key(), options, local: true, ..Default::default() };
    let items = [batch_item::Item::Put(put.clone()), batch_item::Item::Get(get())];
    let items = items.map(|item| sp::BatchItem { item: Some(item) }).into();
    let pipelined = [
        pipelined_request::Request::Put(put.clone()),
        pipelined_request::Request::Increment(sp::IncrementRequest {
            key: key(),
            by: -1,
            ttl_ms: Some(1),
            options,
        }),
    ];
    let pipelined = (1..).zip(pipelined);
    let pipelined = pipelined.map(|(number, request)| sp::PipelinedRequest {
        window: None,
        deadline_us: 0,
        number,
        timeout_ms: 1_000,
        request: Some(request),
    });
    let pipeline = sp::PipelineRequest { requests: pipelined.collect(), cancelled: vec![7] };
    let (flat_requests, flat_answers) = flat_buffers(put.clone());
    let all = [
        ("put", told(0, &put)),
        ("get", told(1, &sp::GetRequest { key: key(), options, ..Default::default() })),
        ("delete", told(2, &sp::DeleteRequest { key: key(), options, condition: None })),
        ("questions", told(3, &questions)),
        ("answers", told(4, &sp::LinkResponse { answers: answers.collect(), ..Default::default() })),
        ("changes", told(3, &changes)),
        ("scanned", told(4, &sp::LinkResponse { answers: vec![scanned], ..Default::default() })),
        ("flat-requests", told(3, &sp::LinkRequest { flat: flat_requests, ..Default::default() })),
        ("flat-answers", told(4, &sp::LinkResponse { flat: flat_answers, ..Default::default() })),
        ("page", told(5, &page)),
        ("pull", told(6, &pull)),
        ("got", told(7, &got)),
        ("read_pages", told(8, &read_pages)),
        ("compared", told(9, &compared)),
        ("page_token", [&[10], &page_token[..]].concat()),
        ("scan", told(11, &scan)),
        ("batch", told(12, &sp::BatchRequest { items })),
        ("pipeline", told(13, &pipeline)),
    ];
    all.into_iter().map(|(name, bytes)| ("store", name.into(), bytes)).collect()
}

fn storage_seeds() -> Vec<Seed> {
    let of_record = |record: &Record| {
        let mut bytes = vec![0];
        codec::encode(record, &mut bytes);
        bytes
    };
    let slot = Slot { segment: Segment(7), acquired: 5 };
    let all = [
        ("record", of_record(&record())),
        ("locked", of_record(&locked())),
        ("tombstone", of_record(&Record::tombstone(record().version))),
        ("key", [&[1], &disk::stored_key(slot, b"a")[..]].concat()),
        ("blob", [&[2], &vault::header(b"blob").unwrap()[..], b"blob"].concat()),
    ];
    all.into_iter().map(|(name, bytes)| ("storage", name.into(), bytes)).collect()
}

fn state_seeds(ring: &Layout) -> Vec<Seed> {
    let ballot = Ballot::new(4, NodeId(3));
    let next = ring.dual(&[], &BTreeSet::from([NodeId(2)])).unwrap();
    let vote = Vote { promised: ballot, accepted: Some((ballot, Arc::new(next))) };
    let kept = |save: &dyn Fn(&dyn Vault) -> Result<(), StorageError>| {
        let vault = MemoryVault::new();
        vault.save("identity", format!("{} 6\n", NodeId(3)).as_bytes()).unwrap();
        save(&vault).unwrap();
        let blobs = state::BLOBS.map(|name| vault.load(name).unwrap().unwrap_or_default());
        blobs.iter().flat_map(|blob| [&(blob.len() as u16).to_be_bytes(), &blob[..]].concat()).collect()
    };
    let all: [(&str, Vec<u8>); 3] = [
        (
            "member",
            kept(&|vault| {
                state::save_layout(vault, ring)?;
                state::save_vote(vault, ring.epoch + 1, &vote)?;
                state::save_addresses(vault, &[(NodeId(2), "127.0.0.1:9901".parse().unwrap())].into())?;
                state::save_expired(vault, 78)?;
                state::save_clock(vault, 77)
            }),
        ),
        ("left", kept(&|vault| state::save_departure(vault, ring))),
        ("removed", kept(&|vault| state::save_removal(vault, ring))),
    ];
    all.into_iter().map(|(name, bytes)| ("state", name.into(), bytes)).collect()
}

fn http_seeds() -> Vec<Seed> {
    let all = [
        ("get", "GET /v1/kv/a%20b?consistency=one\nhost: localhost:9900\n\n"),
        ("put", "PUT /v1/kv/a/b\nhost: 127.0.0.1\ncontent-type: text/plain\n\napple"),
        ("delete", "DELETE /v1/kv/a?consistency=all\nhost: [::1]:9900\norigin: http://[::1]:9900\n\n"),
        ("absolute", "GET http://127.0.0.1:9900/v1/kv/a\n\n"),
        ("elsewhere", "GET /livez\nhost: evil.example\n\n"),
        ("ready", "GET /readyz\nhost: 10.0.0.7\n\n"),
        ("condition", "GET /v1/kv/a%ff\nhost: [::1]\nif-none-match: \"5-1\", W/\"6\"\nif-match: *\n\n"),
        ("conditional", "PUT /v1/kv/a?ttl=30s&fallback=one\nhost: [::1]\nif-none-match: *\n\napple"),
        ("coded", "POST /v1/kv/a\nhost: [::1]\ncontent-encoding: gzip\n\napple"),
        ("nameless", "GET /v1/kv/a\nsec-fetch-site: cross-site\n\n"),
        ("image", "GET /v1/kv/a\nhost: localhost\nsec-fetch-site: cross-site\n\n"),
        (
            "list",
            "GET /v1/kv?prefix=a%2f&limit=10&page_token=AQA_&values=true&local=true\nhost: localhost\n\n",
        ),
        ("none", "POST /v1/batch?consistency=one\nhost: localhost\n\n{\"items\":[]}"),
        (
            "batch",
            "POST /v1/batch\nhost: localhost\n\n{\"items\":[{\"put\":{\"key\":\"a\",\"value_base64\":\"//77\",\
             \"ttl\":\"30s\",\"content_type\":\"t\"}},{\"get\":{\"key_base64\":\"/w==\"}},\
             {\"delete\":{\"key\":\"\\u00e9\"}}]}",
        ),
        ("status", "GET /v1/status\nhost: localhost\n\n"),
        ("ring", "HEAD /v1/ring\nhost: localhost\n\n"),
    ];
    all.into_iter().map(|(name, text)| ("http", name.into(), text.into())).collect()
}

fn gossip_seeds() -> Vec<Seed> {
    let identity = |id: u16| {
        let address = format!("127.0.0.1:{id}").parse().unwrap();
        Identity::new(NodeId(id.into()), 1, &address)
    };
    let mut two = Gossip::new(identity(2), 7);
    two.greet(NodeId(1), &"127.0.0.1:1".parse().unwrap());
    let mut packets: Vec<Bytes> = two.errands().packets.into_iter().map(|packet| packet.bytes).collect();
    two.farewell();
    packets.extend(two.errands().packets.into_iter().map(|packet| packet.bytes));
    let seed = packets.iter().flat_map(|p| [&(p.len() as u16).to_be_bytes(), &p[..]].concat()).collect();
    vec![("gossip", "greeting".into(), seed)]
}
