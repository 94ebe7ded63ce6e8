//! Keys of Redis on their way into a ring, out of it, and to other clients.

use crate::bad_input::{with_little_memory, without_progress};
use crate::rig::http::ask;
use crate::rig::redis::{Connection, connect, connect_to};
use crate::rig::{Node, Ran, Rig, program, until};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use redis::{Commands, Value, cmd, pipe};
use std::collections::BTreeMap;
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};

/// Keys of all four types, in several databases.
fn fill(redis: &mut Connection) {
    let (fields, mut all): (Vec<_>, _) = ((0..3_000).map(|field| (field, field)).collect(), pipe());
    for database in [15, 1, 0] {
        all.cmd("SELECT")
            .arg(database)
            .set("text", database)
            .set(&b"\xff\n\0"[..], &b"\xfe\r\n"[..])
            .set("empty", "");
        all.hset("hash", "a", "apple").hset_multiple("large", &fields).sadd("set", &[&b"a"[..], b"\xff"]);
        all.zadd("ranking", "first", "-inf").zadd("ranking", "second", 0.1).pexpire("ranking", 3_600_000);
    }
    all.exec(redis).unwrap();
}

/// The type, the sorted content, and whether it expires within an hour, of each key by its database.
fn contents(redis: &mut Connection) -> BTreeMap<(u8, Vec<u8>), (String, String, bool)> {
    let mut all = BTreeMap::new();
    for database in (0..16).rev() {
        cmd("SELECT").arg(database).exec(redis).unwrap();
        for key in redis.keys::<_, Vec<Vec<u8>>>("*").unwrap() {
            let (kind, left): (String, i64) = pipe().key_type(&key).ttl(&key).query(redis).unwrap();
            let content = match &*kind {
                "string" => format!("{:?}", redis.get::<_, Value>(&key)),
                "hash" => format!("{:?}", redis.hgetall::<_, BTreeMap<String, String>>(&key)),
                "set" => format!("{:?}", redis.smembers::<_, std::collections::BTreeSet<Vec<u8>>>(&key)),
                _ => format!("{:?}", redis.zrange_withscores::<_, Vec<(String, f64)>>(&key, 0, -1)),
            };
            all.insert((database, key.clone()), (kind, content, (1..=3_601).contains(&left)));
        }
    }
    all
}

/// Imports from a URL, which options may follow.
fn import_from(rig: &Rig, node: &Node<'_>, source: &str) -> Ran {
    import_with_password(rig, node, source, "")
}

fn import_with_password(rig: &Rig, node: &Node<'_>, source: &str, password: &str) -> Ran {
    let variable = format!("REDISCLI_AUTH={password}");
    let words = format!("--peer {} import --from {source}", node.address());
    let command = Vec::from_iter([&variable, program("storectl")].into_iter().chain(words.split(' ')));
    without_progress(rig.tool("/usr/bin/env", &command))
}

#[test]
#[ignore = "gate"]
fn an_import_from_redis_keeps_all_that_fits_and_counts_the_rest() {
    let rig = Rig::new();
    let Some((_redis, address)) = rig.redis_server() else { return };
    let (nodes, mut theirs) = (rig.ring_of(1), connect_to(&address));
    let import = |url: &str| import_from(&rig, &nodes[0], url);
    fill(&mut theirs);
    let expected = contents(&mut theirs);
    assert_eq!(import(&format!("redis://{address}/1")).ok(), "stored 7 keys\n");
    assert_eq!(import(&format!("redis://{address}")).ok(), "stored 21 keys\n");
    assert!(contents(&mut connect(&nodes[0])) == expected);

    let large = vec![b'x'; (1 << 20) + 1];
    pipe()
        .pfadd("visitors", 1)
        .set("film", &large)
        .hset("films", 1, &large)
        .set("", 1)
        .exec(&mut theirs)
        .unwrap();
    let words = ["\"visitors\": it is a HyperLogLog", "\"film\": it has more than 1 MiB", "left out 4 keys"];
    let ended = import(&format!("redis://{address}"));
    assert_eq!((ended.code, &ended.stdout[..]), (Some(4), &b"stored 21 keys\n"[..]));
    assert!(words.iter().all(|word| ended.stderr.contains(word)), "{ended:?}");
    import(&format!("redis://{address}?db=1")).fails(2, &["PORT/DATABASE"]);
    cmd("CONFIG").arg(&["SET", "requirepass", "secret"]).exec(&mut theirs).unwrap();
    import(&format!("redis://{address}")).fails(2, &["NOAUTH", "REDISCLI_AUTH"]);
    import(&format!("redis://app@{address}")).fails(2, &["names a user", "REDISCLI_AUTH"]);
    let log_in = |password| import_with_password(&rig, &nodes[0], &format!("redis://{address}/1"), password);
    log_in("wrong").fails(2, &["it refuses this user", "nothing was stored"]);
    assert_eq!(log_in("secret").ok(), "stored 7 keys\n");
}

#[test]
fn an_import_names_every_key_that_it_leaves_out_and_the_largest_first() {
    let rig = Rig::new();
    let Some((_redis, address)) = rig.redis_server() else { return };
    let nodes = rig.ring_of(1);
    let mut writes = pipe();
    for day in 0..300 {
        writes.pfadd(format!("day{day}"), 1);
    }
    writes.set("film", vec![b'x'; 2 << 20]).rpush("queue", vec![b'x'; 4 << 20]).pfadd("visitors", "ann");
    writes.set("text", "HYLL is no HyperLogLog").exec(&mut connect_to(&address)).unwrap();

    let ended = import_from(&rig, &nodes[0], &format!("redis://{address}"));
    assert_eq!((ended.code, &ended.stdout[..]), (Some(4), &b"stored 1 key\n"[..]), "{ended:?}");
    let lines = Vec::from_iter(ended.stderr.lines());
    assert!(lines[0].contains("\"queue\"") && lines[1].contains("\"film\""), "{ended:?}");
    assert!(ended.stderr.contains("\"visitors\": it is a HyperLogLog"), "{ended:?}");
    assert_eq!(lines[303..], ["storectl: left out 303 keys; the largest is the key \"queue\""]);
    assert_eq!(connect(&nodes[0]).keys::<_, Vec<String>>("*").unwrap(), ["text"]);
}

#[test]
fn keys_that_the_source_lacks_are_counted_and_only_an_exact_import_deletes_them() {
    let rig = Rig::new();
    let Some((_redis, address)) = rig.redis_server() else { return };
    let nodes = rig.ring_of(1);
    let mut theirs = connect_to(&address);
    let mut ours = connect(&nodes[0]);
    let import = |rest: &str| import_from(&rig, &nodes[0], &format!("redis://{address}{rest}"));
    let store = |redis: &mut Connection, database: u8, key: &str| {
        pipe().cmd("SELECT").arg(database).set(key, 1).exec(redis).unwrap();
    };
    for database in [0, 1, 2] {
        store(&mut ours, database, "ended");
    }
    let before = contents(&mut ours);
    import(" --exactly").fails(4, &["the source has no keys", "3 keys"]);
    store(&mut theirs, 0, "stays");
    store(&mut theirs, 1, "stays");

    let dry_run = import(" --exactly --dry-run");
    assert!(dry_run.stderr.contains("would delete the key \"ended\" of database 2"), "{dry_run:?}");
    assert_eq!(dry_run.ok(), "would have stored 2 keys, deleted 3 that the source lacks\n");
    assert_eq!(contents(&mut ours), before);

    let plain = import(" --json");
    assert!(plain.stderr.contains("the ring keeps 3 keys that the source lacks"), "{plain:?}");
    assert_eq!(plain.json()["not_in_source"], 3);
    assert_eq!(contents(&mut ours).len(), 5);

    for only_one in ["/1 --exactly", "/0 --exactly"] {
        assert_eq!(import(only_one).ok(), "stored 1 key, deleted 1 that the source lacks\n");
    }
    assert_eq!(import(" --exactly --json").json()["deleted"], 1);
    assert_eq!(contents(&mut ours), contents(&mut theirs));

    // A key that is left out is still one of the source.
    pipe().del("stays").pfadd("stays", 1).exec(&mut theirs).unwrap();
    assert_eq!(import(" --exactly").code, Some(4));
    assert!(ours.exists::<_, bool>("stays").unwrap());
}

/// Starts a second Redis with these options, and returns it with its address.
fn second_redis<'a>(rig: &'a Rig, options: &str) -> (Node<'a>, String) {
    let address = rig.at(6381);
    let (ip, port) = address.split_once(':').unwrap();
    let command =
        format!("exec redis-server --bind {ip} --port {port} --save '' --protected-mode no {options}");
    let server = rig.spawn("/bin/sh", &["-c", &command]);
    until("Redis listens", || TcpStream::connect(&address));
    (server, address)
}

/// Adds the user `app` with the password `word` and without the permission for `INFO`. Returns the URL for it.
fn user_without_info(redis: &mut Connection, address: &str) -> String {
    cmd("ACL").arg(&["SETUSER", "app", "on", ">word", "~*", "+@all", "-@dangerous"]).exec(redis).unwrap();
    format!("redis://app@{address}")
}

#[test]
#[ignore = "gate"]
fn an_import_reports_databases_that_it_may_not_select_and_a_cluster() {
    let rig = Rig::new();
    let Some((_redis, address)) = rig.redis_server() else { return };
    let (nodes, mut theirs) = (rig.ring_of(1), connect_to(&address));
    let import = |url: &str| import_with_password(&rig, &nodes[0], url, "word");
    fill(&mut theirs);
    let url = user_without_info(&mut theirs, &address);
    assert_eq!(import(&url).ok(), "stored 21 keys\n");
    cmd("ACL").arg(&["SETUSER", "app", "-select"]).exec(&mut theirs).unwrap();
    assert_eq!(import(&format!("{url}/0")).ok(), "stored 7 keys\n");
    import(&url).fails(2, &["the databases from 1 on were not read", "stored 7 keys"]);
    cmd("ACL").arg(&["SETUSER", "app", "+info"]).exec(&mut theirs).unwrap();
    import(&url).fails(2, &["database 15 has keys and was not read"]);
    connect(&nodes[0]).set::<_, _, ()>("own", 1).unwrap();
    import(&format!("{url} --exactly")).fails(2, &["was not read", "has deleted nothing"]);

    let (_part, address) = second_redis(&rig, "--cluster-enabled yes");
    let url = user_without_info(&mut connect_to(&address), &address);
    import(&url).fails(4, &["a part of a cluster"]);
    import(&format!("{url} --exactly")).fails(4, &["a part of a cluster", "has deleted nothing"]);
    assert!(connect(&nodes[0]).exists::<_, bool>("own").unwrap());
}

#[test]
#[ignore = "gate"]
fn an_import_from_a_replica_succeeds_only_while_it_is_in_sync() {
    let rig = Rig::new();
    let Some((_redis, master)) = rig.redis_server() else { return };
    let (nodes, mut theirs) = (rig.ring_of(1), connect_to(&master));
    let import = |url: &str| import_from(&rig, &nodes[0], url);
    fill(&mut theirs);
    cmd("CONFIG").arg(&["SET", "repl-diskless-sync-delay", "0"]).exec(&mut theirs).unwrap();
    let (_replica, address) = second_redis(&rig, &format!("--replicaof {}", master.replace(':', " ")));
    let (url, mut replica) = (format!("redis://{address}"), connect_to(&address));
    until("the replica is in sync", || {
        cmd("INFO").query::<String>(&mut replica).ok().filter(|info| info.contains("master_link_status:up"))
    });
    assert_eq!(import(&url).ok(), "stored 21 keys\n");
    import_with_password(&rig, &nodes[0], &user_without_info(&mut replica, &address), "word")
        .fails(4, &["doesn't say whether it is in sync"]);

    let silent = TcpListener::bind(rig.any_port()).unwrap();
    let silent = silent.local_addr().unwrap();
    cmd("REPLICAOF").arg(silent.ip().to_string()).arg(silent.port()).exec(&mut replica).unwrap();
    import(&url).fails(3, &["a replica that is not in sync", "nothing was stored"]);
}

#[test]
#[ignore = "gate"]
fn writes_at_the_source_do_not_fail_a_trial() {
    let rig = Rig::new();
    let Some((_redis, address)) = rig.redis_server() else { return };
    let (nodes, mut theirs) = (rig.ring_of(1), connect_to(&address));
    let arguments =
        ["--peer", &nodes[0].address(), "import", "--from", &format!("redis://{address}"), "--trial"];
    theirs.mset::<_, _, ()>(&(0..500).map(|key| (format!("stays{key}"), key)).collect::<Vec<_>>()).unwrap();
    let is_done = AtomicBool::new(false);
    let imports = std::thread::scope(|scope| {
        scope.spawn(|| {
            for round in (0..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                let mut writes = pipe();
                for key in 0..50 {
                    writes.del(key).del(format!("moves{key}.{round}"));
                    writes.set(format!("moves{key}.{}", round + 1), 1).pset_ex(format!("brief{key}"), 1, 1);
                    _ = if round % 2 == 0 { writes.set(key, 1) } else { writes.hset(key, 1, 1) };
                }
                writes.exec(&mut theirs).unwrap();
            }
        });
        let imports = [(); 3].map(|()| rig.tool("storectl", &arguments));
        is_done.store(true, Ordering::Relaxed);
        imports
    });
    imports.into_iter().for_each(|import| _ = import.ok());
    assert_eq!(connect(&nodes[0]).keys::<_, Vec<String>>("stays*").unwrap().len(), 500);
}

/// Imports from a source whose worker moves jobs between two lists. `url` is that of the source.
fn check_that_writes_are_noticed(rig: &Rig, node: &Node<'_>, mut theirs: Connection, url: &str) {
    let import = |options: &str| import_with_password(rig, node, &format!("{url}{options}"), "word");
    let mut ours = connect(node);
    ours.set::<_, _, ()>("own", 1).unwrap();
    let mut writes = pipe();
    for job in 0..1_000 {
        writes.rpush("waiting", job).pset_ex(format!("session{job}"), 1, 1 + 2 * job);
    }
    writes.exec(&mut theirs).unwrap();
    // Keys expire during this import.
    import("").ok();

    let is_done = AtomicBool::new(false);
    let [exact, dry_run, trial] = std::thread::scope(|scope| {
        scope.spawn(|| {
            for job in (1_000..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                pipe()
                    .rpush("waiting", job)
                    .cmd("RPOPLPUSH")
                    .arg("waiting")
                    .arg("active")
                    .exec(&mut theirs)
                    .unwrap();
                theirs.ltrim::<_, ()>("active", 0, 3).unwrap();
            }
        });
        let ended = [" --exactly", " --exactly --dry-run", " --trial"].map(import);
        is_done.store(true, Ordering::Relaxed);
        ended
    });
    assert_eq!(exact.code, Some(4), "{exact:?}");
    assert!(exact.stderr.contains("--trial") && exact.stderr.contains("has deleted nothing"), "{exact:?}");
    assert!(dry_run.stderr.contains("clients are writing to the source"), "{dry_run:?}");
    dry_run.ok();
    trial.ok();
    assert!(ours.exists::<_, bool>("own").unwrap());
    import(" --exactly").ok();
    assert!(!ours.exists::<_, bool>("own").unwrap());
}

#[test]
#[ignore = "gate"]
fn an_import_from_a_ring_takes_its_lists_and_streams() {
    let rigs = [Rig::new(), Rig::new()];
    let [source, target] = rigs.each_ref().map(|rig| rig.ring_of(1));
    let mut theirs = connect(&source[0]);
    assert_eq!(theirs.say("XADD events 5-1 kind login"), "5-1");
    assert_eq!(theirs.say("RPUSH jobs a b"), "2");
    let url = format!("redis://{}", source[0].address());
    assert_eq!(import_from(&rigs[1], &target[0], &url).ok(), "stored 2 keys\n");
    let mut ours = connect(&target[0]);
    for read in ["XRANGE events - +", "LRANGE jobs 0 -1"] {
        assert_eq!(ours.say(read), theirs.say(read));
    }
}

#[test]
#[ignore = "gate"]
fn an_import_notices_writes_to_redis_even_without_info() {
    let rig = Rig::new();
    let Some((_redis, address)) = rig.redis_server() else { return };
    let nodes = rig.ring_of(1);
    let url = user_without_info(&mut connect_to(&address), &address);
    check_that_writes_are_noticed(&rig, &nodes[0], connect_to(&address), &url);
    cmd("ACL").arg(&["SETUSER", "app", "+info"]).exec(&mut connect_to(&address)).unwrap();
    check_that_writes_are_noticed(&rig, &nodes[0], connect_to(&address), &url);
}

#[test]
#[ignore = "gate"]
fn an_import_needs_little_memory_of_its_source() {
    let rig = Rig::new();
    let Some((_redis, address)) = rig.redis_server() else { return };
    let nodes = rig.ring_of(1);
    let mut theirs = connect_to(&address);
    // Each type has 30 MB. The large items of the list and the stream follow small ones.
    let fill = "local large = string.rep('x', 1e5)
        for n = 1, 2300 do
            local item = n > 2000 and large or 'small'
            redis.call('RPUSH', 'list', item)
            redis.call('XADD', 'stream', '*', 'field', item)
        end
        for n = 1, 300 do
            redis.call('HSET', 'hash', n, large)
            redis.call('SADD', 'set', n .. large)
            redis.call('ZADD', 'sorted', n, n .. large)
            redis.call('RPUSH', 'list' .. n % 60, large)
            redis.call('APPEND', 'text' .. n % 60, large)
        end";
    cmd("EVAL").arg(fill).arg(0).exec(&mut theirs).unwrap();
    let mut memory =
        |name| cmd("INFO").query::<redis::InfoDict>(&mut theirs).unwrap().get::<u64>(name).unwrap();
    let before = memory("used_memory_peak");
    let ended = import_from(&rig, &nodes[0], &format!("redis://{address} --dry-run"));
    assert_eq!(ended.ok(), "would have stored 125 keys\n");
    let growth = memory("used_memory_peak") - before;
    assert!(growth < 8 << 20, "{growth}");
}

#[test]
#[ignore = "gate"]
fn an_import_uses_an_own_authority_and_a_client_certificate() {
    let rig = Rig::new();
    let Some(_installed) = rig.redis_server() else { return };
    let (nodes, secure) = (rig.ring_of(1), rig.at(6382));
    let mut authority = CertificateParams::default();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    authority.distinguished_name.push(DnType::CommonName, "authority");
    let authority = CertifiedIssuer::self_signed(authority, KeyPair::generate().unwrap()).unwrap();
    std::fs::write(rig.data("ca.crt"), authority.pem()).unwrap();
    for name in ["server", "client"] {
        let (key, host) = (KeyPair::generate().unwrap(), secure.replace(":6382", ""));
        let certificate = CertificateParams::new([host]).unwrap().signed_by(&key, &authority).unwrap();
        std::fs::write(rig.data(&format!("{name}.crt")), certificate.pem()).unwrap();
        std::fs::write(rig.data(&format!("{name}.key")), key.serialize_pem()).unwrap();
    }
    let tls =
        "--tls-port 6382 --tls-ca-cert-file ca.crt --tls-cert-file server.crt --tls-key-file server.key";
    let (_redis, plain) = second_redis(&rig, tls);
    fill(&mut connect_to(&plain));
    let import = |options: String| import_from(&rig, &nodes[0], &options);
    let (url, own) = (format!("rediss://{secure}"), "--from-cert client.crt --from-key client.key");
    assert_eq!(import(format!("{url} --from-ca ca.crt {own}")).ok(), "stored 21 keys\n");
    assert_eq!(import(format!("{url}/1#insecure {own}")).ok(), "stored 7 keys\n");
    import(format!("{url} {own}")).fails(2, &["UnknownIssuer", "--from-ca"]);
    import(format!("{url} --from-ca client.key")).fails(2, &["client.key: it has no certificate"]);
    import(format!("{url} --from-cert client.crt --from-key server.key"))
        .fails(2, &["not the key of client.crt"]);
    import(format!("redis://{plain} {own}")).fails(2, &["rediss://"]);
    // The server's alert may be lost when it closes the connection, so the exit code varies.
    let refused = import(format!("{url} --from-ca ca.crt"));
    assert!(refused.code != Some(0) && refused.stderr.contains("--from-cert"), "{refused:?}");
}

#[test]
#[ignore = "gate"]
fn an_import_trusts_a_pinned_certificate_until_it_expires() {
    let rig = Rig::new();
    let Some(_installed) = rig.redis_server() else { return };
    let (nodes, key) = (rig.ring_of(1), KeyPair::generate().unwrap());
    std::fs::write(rig.data("server.key"), key.serialize_pem()).unwrap();
    let other_key = KeyPair::generate().unwrap();
    for (file, key, year) in
        [("own.crt", &key, 4000), ("old.crt", &key, 2000), ("other.crt", &other_key, 4000)]
    {
        // As from `openssl req -x509`: marked as a CA, and without subjectAltName.
        let mut certificate = CertificateParams::default();
        certificate.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        certificate.not_after = rcgen::date_time_ymd(year, 1, 1);
        std::fs::write(rig.data(file), certificate.self_signed(key).unwrap().pem()).unwrap();
    }
    let tls = "--tls-port 6382 --tls-auth-clients no --tls-cert-file own.crt --tls-key-file server.key";
    let (_redis, plain) = second_redis(&rig, tls);
    let mut theirs = connect_to(&plain);
    fill(&mut theirs);
    let import = |file| import_from(&rig, &nodes[0], &format!("rediss://{} --from-ca {file}", rig.at(6382)));
    assert_eq!(import("own.crt").ok(), "stored 21 keys\n");
    import("other.crt").fails(2, &["the server's own certificate", "#insecure"]);
    cmd("CONFIG").arg(&["SET", "tls-cert-file", "old.crt"]).exec(&mut theirs).unwrap();
    import("old.crt").fails(2, &["expired", "#insecure"]);
}

#[test]
#[ignore = "gate"]
fn an_import_leaves_out_a_hash_with_large_fields_without_holding_it() {
    let rig = Rig::new();
    let Some((_redis, address)) = rig.redis_server() else { return };
    let (nodes, mut theirs) = (rig.ring_of(1), connect_to(&address));
    let fill = "for field = 1, 100 do redis.call('HSET', 'films', field, string.rep('x', 3e6)) end";
    pipe().set("a", "apple").cmd("EVAL").arg(fill).arg(0).exec(&mut theirs).unwrap();
    let command = format!("\"$0\" --peer {} import --from redis://{address}", nodes[0].address());
    let ended = with_little_memory(&rig, "storectl", &command, b"");
    assert_eq!((ended.code, &ended.stdout[..]), (Some(4), &b"stored 1 key\n"[..]), "{ended:?}");
    assert!(ended.stderr.contains("\"films\": it has a member of more than 1 MiB"), "{ended:?}");
}

#[test]
fn backups_and_exports_have_all_databases_and_types() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let (at, mut redis) = (nodes[0].address(), connect(&nodes[0]));
    let tool = |arguments: &[&str]| rig.tool("storectl", &[&["--peer", &at], arguments].concat()).ok();
    fill(&mut redis);
    let expected = contents(&mut redis);
    assert_eq!(
        tool(&["export", "--database", "1", "text"]),
        "{\"database\":1,\"key\":\"text\",\"value\":\"1\"}\n"
    );
    assert_eq!(tool(&["export", "--database", "0"]).lines().count(), 7);
    tool(&["export", "--output", "all.jsonl"]);
    tool(&["backup", "backup"]);

    cmd("FLUSHALL").exec(&mut redis).unwrap();
    tool(&["import", "all.jsonl"]);
    assert!(contents(&mut redis) == expected);
    pipe().cmd("FLUSHALL").cmd("SELECT").arg(2).set("later", 1).exec(&mut redis).unwrap();
    tool(&["restore", "backup", "--exactly"]);
    assert!(contents(&mut redis) == expected);
}

#[test]
fn tools_and_http_show_structures_as_json() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let (at, shown) = (nodes[0].address(), r#"{"hash":{"a":"apple"}}"#);
    connect(&nodes[0]).hset::<_, _, _, ()>("hash", "a", "apple").unwrap();
    assert_eq!(rig.tool("storeget", &["--peer", &at, "hash"]).ok(), shown);
    assert_eq!(ask(&at, "GET /v1/kv/hash", &[], b"").unwrap().text(), shown);
    let listed = ask(&at, "GET /v1/kv?values=true", &[], b"").unwrap().body;
    assert_eq!(serde_json::from_slice::<serde_json::Value>(&listed).unwrap()["items"][0]["value"], shown);
}
