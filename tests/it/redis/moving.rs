//! Keys of Redis on their way into a ring, out of it, and to other clients.

use crate::rig::Rig;
use crate::rig::http::ask;
use crate::rig::redis::{Connection, connect, connect_to};
use redis::{Commands, Value, cmd, pipe};
use std::collections::BTreeMap;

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

#[test]
fn an_import_from_redis_keeps_all_that_fits_and_counts_the_rest() {
    let rig = Rig::new();
    let Some((_redis, address)) = rig.redis_server() else { return };
    let (nodes, mut theirs) = (rig.ring_of(1), connect_to(&address));
    let import = |url: &str| rig.tool("storectl", &["--peer", &nodes[0].address(), "import", "--from", url]);
    fill(&mut theirs);
    let expected = contents(&mut theirs);
    assert_eq!(import(&format!("redis://{address}/1")).ok(), "stored 7 keys\n");
    assert_eq!(import(&format!("redis://{address}")).ok(), "stored 21 keys\n");
    assert!(contents(&mut connect(&nodes[0])) == expected);

    let large = vec![b'x'; (1 << 20) + 1];
    pipe()
        .rpush("jobs", 1)
        .set("film", &large)
        .hset("films", 1, &large)
        .set("", 1)
        .exec(&mut theirs)
        .unwrap();
    let words =
        ["\"jobs\": thrifty has no type \"list\"", "\"film\": it has more than 1 MiB", "left out 4 keys"];
    let ended = import(&format!("redis://{address}"));
    assert_eq!((ended.code, &ended.stdout[..]), (Some(4), &b"stored 21 keys\n"[..]));
    assert!(words.iter().all(|word| ended.stderr.contains(word)), "{ended:?}");
    import(&format!("redis://{address}?db=1")).fails(2, &["PORT/DATABASE"]);
    cmd("CONFIG").arg(&["SET", "requirepass", "secret"]).exec(&mut theirs).unwrap();
    import(&format!("redis://{address}")).fails(2, &["NOAUTH", "redis://USER:PASSWORD@HOST"]);
    import(&format!("redis://:wrong@{address}")).fails(2, &["it refuses this user", "nothing was stored"]);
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
