//! Large hashes, sets and sorted sets in backups, exports and imports.

use crate::bad_input::without_progress;
use crate::rig::redis::{Connection, connect, connect_to};
use crate::rig::{Node, Ran, Rig};
use crate::tls;
use redis::{Commands, cmd, pipe};
use std::collections::BTreeMap;
use std::fs;
use thrifty::core::record::structure::{Entry, Kind, Structure};
use thrifty::wire::store::{CommitMembersRequest, StageMembersRequest, TakeSnapshotsRequest};
use tonic::Code;

/// In the year 2100.
const EXPIRES_AT_MS: u64 = 4_102_444_800_000;

/// A hash of 3 MB, a sorted set of 1.5 MB in database 1 that expires, a set of 40 KB, and a string.
fn fill(redis: &mut Connection) {
    for first in (0..3_000).step_by(500) {
        let fields = Vec::from_iter((first..first + 500).map(|field| (field, format!("{field:01000}"))));
        redis.hset_multiple::<_, _, _, ()>("hash", &fields).unwrap();
    }
    pipe()
        .sadd("set", Vec::from_iter(0..8_000))
        .set("text", "apple")
        .cmd("SELECT")
        .arg(1)
        .exec(redis)
        .unwrap();
    for first in (0..15_000).step_by(3_000) {
        let scores = (first..first + 3_000).map(|member| (f64::from(member) / 8.0, format!("{member:090}")));
        redis.zadd_multiple::<_, _, _, ()>("ranking", &Vec::from_iter(scores)).unwrap();
    }
    cmd("PEXPIREAT").arg("ranking").arg(EXPIRES_AT_MS).exec(redis).unwrap();
    assert_eq!(redis.say("SELECT 0"), "OK");
}

/// The type, the sorted words of the content, and the minute of the expiry, of each key by its database.
fn contents(redis: &mut Connection) -> BTreeMap<(u8, String), (String, Vec<String>, i64)> {
    let mut all = BTreeMap::new();
    for database in [1, 0] {
        cmd("SELECT").arg(database).exec(redis).unwrap();
        for key in redis.keys::<_, Vec<String>>("*").unwrap() {
            let kind: String = cmd("TYPE").arg(&key).query(redis).unwrap();
            let pairs =
                |pairs: Vec<(String, String)>| Vec::from_iter(pairs.iter().map(|pair| format!("{pair:?}")));
            let mut words = match &*kind {
                "string" => vec![redis.get(&key).unwrap()],
                "hash" => pairs(redis.hgetall(&key).unwrap()),
                "set" => redis.smembers(&key).unwrap(),
                _ => pairs(redis.zrange_withscores(&key, 0, -1).unwrap()),
            };
            words.sort();
            let at_ms: i64 = cmd("PEXPIRETIME").arg(&key).query(redis).unwrap();
            all.insert((database, key), (kind, words, (at_ms + 30_000) / 60_000));
        }
    }
    all
}

pub(crate) fn storectl(rig: &Rig, node: &Node<'_>, words: &str) -> Ran {
    let words = format!("--peer {} {words}", node.address());
    without_progress(rig.tool("storectl", &Vec::from_iter(words.split(' '))))
}

/// The only node of another ring.
pub(crate) fn new_ring<'a>(rig: &'a Rig, options: &[&str]) -> Node<'a> {
    let node = rig.node("new", &rig.any_port(), &[&["--bootstrap"], options].concat());
    rig.settled(std::slice::from_ref(&node));
    node
}

#[test]
fn backup_has_the_members_of_large_collections_and_restores_them() {
    let rig = Rig::new();
    let mut nodes = rig.ring_of(3);
    fill(&mut connect(&nodes[0]));
    let saved = contents(&mut connect(&nodes[0]));
    nodes[2].kill();
    assert!(storectl(&rig, &nodes[0], "backup b").ok().starts_with("b has 4 keys"));
    assert!(storectl(&rig, &nodes[0], "restore b").ok().starts_with("stored 0 keys"), "nothing differs");
    let index = fs::read_to_string(rig.data("b/backup.json")).unwrap();
    assert!(index.contains("keys_with_pieces"), "older tools have to refuse it");

    nodes.iter_mut().for_each(Node::kill);
    let new = new_ring(&rig, &[]);
    assert!(rig.tool("storectl", &["restore", "b", "--check"]).ok().contains("complete and undamaged"));
    assert_eq!(storectl(&rig, &new, "restore b").ok(), "stored 4 keys\n");
    assert!(contents(&mut connect(&new)) == saved);
}

#[test]
#[ignore = "gate"]
fn restore_notices_a_changed_member_and_keeps_or_undoes_it() {
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    let mut redis = connect(&node);
    fill(&mut redis);
    let saved = contents(&mut redis);
    storectl(&rig, &node, "backup b").ok();

    assert_eq!(redis.say("HSET hash 7 other"), "0");
    storectl(&rig, &node, "restore b").fails(4, &["has other values than the backup"]);
    assert_eq!(redis.say("MOVE text 2"), "1");
    assert_eq!(redis.say("COPY hash text"), "1");
    pipe().cmd("SELECT").arg(1).del("ranking").cmd("SELECT").arg(0).exec(&mut redis).unwrap();
    let merged = storectl(&rig, &node, "restore b --merge");
    assert!(merged.stderr.contains("keeps other values than b has for 2 keys"), "{merged:?}");
    assert_eq!(merged.ok(), "stored 1 key, left out 3 that are not newer than in the ring\n");
    assert_eq!(redis.say("HGET hash 7"), "other");

    let exactly = storectl(&rig, &node, "restore b --exactly").ok();
    assert_eq!(exactly, "stored 2 keys, left out 2 that the ring has already\n");
    assert!(contents(&mut redis) == saved);
}

#[test]
fn import_stores_a_collection_whole_or_not_at_all() {
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    let mut redis = connect(&node);
    fill(&mut redis);
    let saved = contents(&mut redis);
    assert_eq!(storectl(&rig, &node, "export hash --output whole").ok(), "exported 1 key to whole\n");
    let whole = fs::read_to_string(rig.data("whole")).unwrap();
    let pieces = Vec::from_iter(whole.split_inclusive('\n'));
    assert_eq!(pieces.len(), 3);
    assert_eq!(redis.say("SET hash old"), "OK");

    let other = "{\"key\":\"text\",\"value\":\"apple\"}\n";
    let import = |lines: &[&str], options: &str| {
        fs::write(rig.data("file"), lines.concat()).unwrap();
        storectl(&rig, &node, &format!("import file{options}"))
    };
    import(&pieces[1..], "").fails(2, &["line 1: the earlier members of the key \"hash\" are missing"]);
    import(&[pieces[0], pieces[2]], "").fails(2, &["line 1: the next members", "are missing"]);
    let skipped = import(&[pieces[0], other, pieces[1], pieces[2]], " --keep-going");
    assert_eq!((skipped.code, &skipped.stdout[..]), (Some(4), &b"stored 1 key\n"[..]), "{skipped:?}");
    assert_eq!(import(&pieces, " --dry-run").ok(), "would have stored 1 key\n");
    import(&[other, pieces[0], pieces[1]], "").fails(2, &["line 3: the next members", "line 1 is stored"]);
    assert_eq!(redis.say("GET hash"), "old");
    assert_eq!(redis.say("DBSIZE"), "3", "no hidden key counts");

    assert_eq!(import(&[other, &whole], " --resume").ok(), "stored 2 keys\n");
    assert!(contents(&mut redis) == saved);
}

#[test]
#[ignore = "gate"]
fn export_that_scans_has_the_same_collections() {
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    fill(&mut connect(&node));
    let of_one_moment = storectl(&rig, &node, "export --versions").ok();
    assert!(storectl(&rig, &node, "export --versions --consistency one").ok() == of_one_moment);

    fs::write(rig.data("all"), of_one_moment).unwrap();
    assert_eq!(connect(&node).say("DEL set"), "1");
    let stored = storectl(&rig, &node, "import all --only-newer").ok();
    assert_eq!(stored, "stored 1 key, left out 3 that are not newer than in the ring\n");
}

#[test]
#[ignore = "gate"]
fn resumed_export_has_each_collection_once() {
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    fill(&mut connect(&node));
    let mut tool = rig.tool_begun("storectl", &["--peer", &node.address(), "export", "--output", "all"]);
    while !rig.data("all.resume").exists() && tool.try_wait().unwrap().is_none() {}
    tool.kill().unwrap();
    tool.wait().unwrap();
    assert!(storectl(&rig, &node, "export --output all --resume").ok().starts_with("exported 4 keys"));
    assert!(fs::read_to_string(rig.data("all")).unwrap() == storectl(&rig, &node, "export").ok());
}

#[test]
fn small_tree_is_exported_as_one_value() {
    let rig = Rig::new();
    let node = new_ring(&rig, &["--tiny-pages"]);
    let names = Vec::from_iter((100..400).map(|number| number.to_string()));
    connect(&node).sadd::<_, _, ()>("jobs/set", &names).unwrap();
    let line: serde_json::Value = storectl(&rig, &node, "export jobs/").json();
    let entries = names.iter().map(|name| Entry::named(name.as_bytes())).collect();
    assert_eq!(line["value"].as_str().unwrap().as_bytes(), Structure { kind: Kind::Set, entries }.encode());
    assert_eq!(line["content_type"], Kind::Set.content_type());
}

#[test]
fn import_from_redis_takes_large_collections() {
    let rig = Rig::new();
    let Some((_redis, address)) = rig.redis_server() else { return };
    let node = rig.ring_of(1).remove(0);
    let mut theirs = connect_to(&address);
    let mut ours = connect(&node);
    let import = |options: &str| storectl(&rig, &node, &format!("import --from redis://{address}{options}"));
    fill(&mut theirs);
    assert_eq!(import(" --dry-run").ok(), "would have stored 4 keys\n");
    assert_eq!(ours.say("HSET hash stale 1"), "1");
    assert_eq!(import(" --exactly").ok(), "stored 4 keys, deleted 0 that the source lacks\n");
    let saved = contents(&mut theirs);
    assert!(contents(&mut ours) == saved);

    pipe().hset("hash", "film", vec![b'x'; 2 << 20]).hdel("hash", 7).exec(&mut theirs).unwrap();
    let ended = import(" --exactly");
    assert!(ended.code == Some(4) && ended.stderr.contains("a member of more than 1 MiB"), "{ended:?}");
    assert!(contents(&mut ours) == saved);
}

#[test]
#[ignore = "gate"]
fn user_exports_and_imports_only_its_own_large_collections() {
    let rig = Rig::new();
    let nodes = tls::ring(&rig);
    let jobs = |words: &str| storectl(&rig, &nodes[0], &format!("--tls jobs {words}"));
    storectl(&rig, &nodes[0], "--tls certs/admin user add jobs --right write --prefix jobs/ --save jobs")
        .ok();
    let piece = |key: &str, name: &str, mark: &str| {
        let value = vec![b'x'; 600_000];
        let entries = vec![Entry { value: &value, ..Entry::named(name.as_bytes()) }];
        let value = thrifty::wire::text::bytes::base64(&Structure { kind: Kind::Hash, entries }.encode());
        let content_type = format!("{};members={mark}", Kind::Hash.content_type());
        format!("{{\"key\":\"{key}\",\"value_base64\":\"{value}\",\"content_type\":\"{content_type}\"}}\n")
    };
    for (file, key) in [("own", "jobs/1"), ("other", "secret")] {
        fs::write(rig.data(file), piece(key, "a", "0..1") + &piece(key, "b", "1..2;last")).unwrap();
    }
    jobs("import other").fails(4, &["jobs may not"]);
    assert_eq!(jobs("import own").ok(), "stored 1 key\n");
    let exported = jobs("export jobs/").ok();
    assert!(exported.lines().count() == 2 && exported.contains("members=1..2;last"));
}

#[test]
fn node_checks_uploads_and_refuses_tools_that_would_save_roots() {
    let rig = Rig::new();
    let node = rig.ring_of(1).remove(0);
    let mut redis = connect(&node);
    let client = rig.client(&[node.address()]);
    let store = rig.wait(async { client.store_at(&node.address().parse().unwrap()) });
    let refused = rig.wait(store.clone().take_snapshots(TakeSnapshotsRequest::default())).unwrap_err();
    assert!(refused.code() == Code::Unimplemented && refused.message().contains("upgrade it"), "{refused}");

    let stage = |is_first| {
        let value = Structure { kind: Kind::Set, entries: vec![Entry::named(b"a")] }.encode();
        let content_type = Kind::Set.content_type().into();
        let request = StageMembersRequest {
            key: "k".into(),
            upload: vec![7; 16].into(),
            value,
            content_type,
            is_first,
        };
        rig.wait(store.clone().stage_members(request)).map(drop).map_err(|status| status.code())
    };
    let commit = |members| {
        let request = CommitMembersRequest {
            key: "k".into(),
            upload: vec![7; 16].into(),
            members,
            ..Default::default()
        };
        rig.wait(store.clone().commit_members(request)).map(drop).map_err(|status| status.code())
    };
    assert_eq!(stage(false), Err(Code::NotFound));
    assert_eq!(commit(None), Err(Code::NotFound));
    assert_eq!([stage(true), stage(false)], [Ok(()), Ok(())]);
    assert_eq!(commit(Some(2)), Err(Code::InvalidArgument));
    assert_eq!(redis.say("EXISTS k"), "0");
    assert_eq!(commit(Some(1)), Ok(()));
    assert_eq!((redis.say("SMEMBERS k"), redis.say("TTL k")), ("a".into(), "-1".into()));

    assert_eq!(redis.say("DEL k"), "1");
    assert_eq!(commit(Some(1)), Ok(()));
    assert_eq!(redis.say("EXISTS k"), "0", "a repeated commit does nothing");
    assert!(redis.say("STAGED k SADD a").contains("unknown command"));
    assert!(
        cmd("EVAL")
            .arg("return redis.call('STAGED', KEYS[1], 'SADD', 'a')")
            .arg(1)
            .arg("k")
            .exec(&mut redis)
            .is_err()
    );
}
