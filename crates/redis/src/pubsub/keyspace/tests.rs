use super::*;
use thrifty_core::record::Version;

fn channel(name: &str) -> Topic {
    Topic::Channel(name.to_owned().into())
}

fn pattern(text: &str) -> Topic {
    Topic::Pattern(Pattern::new(text.to_owned().into(), MAX_KEY_BYTES).unwrap())
}

fn stored(database: u8, key: &'static str) -> Bytes {
    Database::new(database).unwrap().stored(key.into())
}

/// Checks that a topic needs this prefix in exactly these databases.
#[track_caller]
fn check_prefixes(
    topic: &Topic,
    named_by: NamedBy,
    prefix: &'static str,
    databases: impl IntoIterator<Item = u8>,
) {
    let source = |database| Source { scope: Scope::Prefix(stored(database, prefix)), named_by };
    assert!(is_topic(topic));
    assert_eq!(sources(topic), Ok(databases.into_iter().map(source).collect()), "{topic:?}");
}

/// Adds a topic, and returns the watches that start.
fn subscribe(routes: &mut Routes, topic: &Topic) -> Vec<WatchId> {
    routes.add(topic, sources(topic).unwrap()).into_iter().map(|(id, _)| id).collect()
}

/// The notifications that a key has expired, each as its pattern, its channel and its payload.
fn expire(routes: &Routes, watch: WatchId, key: &str) -> Vec<String> {
    let record = Record { expires_at_ms: Some(1), ..Record::tombstone(Version::first_at(1)) };
    let describe = |Notification { pattern, message }| {
        let pattern = pattern.map_or(Bytes::from("-"), |pattern| pattern.text().clone());
        String::from_utf8([pattern, message.channel, message.payload].join(&b' ')).unwrap()
    };
    routes.notifications(watch, key.as_bytes(), &record).notifications.into_iter().map(describe).collect()
}

#[test]
fn channel_of_a_key_needs_only_that_key() {
    let source = |database, key| Source { scope: Scope::Key(stored(database, key)), named_by: NamedBy::Key };
    assert_eq!(sources(&channel("__keyspace@3__:a:*")), Ok(vec![source(3, "a:*")]));
    assert_eq!(sources(&pattern("__keyspace@0__:a")), Ok(vec![source(0, "a")]));
}

#[test]
fn pattern_needs_the_prefix_after_its_first_colon() {
    check_prefixes(&pattern("__keyspace@3__:a:*b"), NamedBy::Key, "a:", [3]);
    check_prefixes(&pattern("__keyspace@?__:a*"), NamedBy::Key, "a", 0..10);
    for text in ["__keyspace*:traefik*", "__keyspace@*__:traefik*", "__key*:traefik*"] {
        check_prefixes(&pattern(text), NamedBy::Key, "traefik", 0..16);
    }
}

#[test]
fn pattern_whose_star_stands_for_the_colon_needs_whole_databases() {
    check_prefixes(&pattern("__keyspace@0__*"), NamedBy::Key, "", [0]);
    check_prefixes(&pattern("__keyspace@[12]__*"), NamedBy::Key, "", [1, 2]);
    check_prefixes(&pattern("__keyspace@4__*user:*"), NamedBy::Key, "", [4]);
    check_prefixes(&pattern("__keyspace@*"), NamedBy::Key, "", 0..16);
    check_prefixes(&pattern("__keyspace*"), NamedBy::Key, "", 0..16);
}

#[test]
fn channel_of_an_event_needs_its_whole_database() {
    check_prefixes(&channel("__keyevent@0__:expired"), NamedBy::Event, "", [0]);
    check_prefixes(&channel("__keyevent@12__:del"), NamedBy::Event, "", [12]);
    check_prefixes(&pattern("__keyevent@2__*"), NamedBy::Event, "", [2]);
    check_prefixes(&pattern("__keyevent@*__:expired"), NamedBy::Event, "", 0..16);
}

#[test]
fn subscription_that_would_get_nothing_is_refused() {
    let channels = ["__keyevent@0__:hset", "__keyevent@16__:del", "__keyspace@16__:a", "__keyspace"];
    let patterns = ["__keyevent@*:evicted", "__keyspace@16__*", "__keyspace@0__"];
    for topic in channels.map(channel).into_iter().chain(patterns.map(pattern)) {
        assert!(is_topic(&topic), "{topic:?}");
        assert_eq!(sources(&topic).unwrap_err().unsupported(), Some(Unsupported::EventNotifications));
    }
    assert!(!is_topic(&pattern("*")) && !is_topic(&pattern("__keys:*")));
}

#[test]
fn topics_with_the_same_keys_share_a_watch_until_the_last_one_ends() {
    let mut routes = Routes::default();
    let topics = [channel("__keyevent@0__:expired"), channel("__keyevent@0__:del"), pattern("__key*@0__:*")];
    let watch = subscribe(&mut routes, &topics[0])[0];
    for topic in &topics {
        assert_eq!(subscribe(&mut routes, topic), []);
    }
    let expected = [
        "__key*@0__:* __keyspace@0__:a expired",
        "- __keyevent@0__:expired a",
        "__key*@0__:* __keyevent@0__:expired a",
    ];
    assert_eq!(expire(&routes, watch, "a"), expected);

    assert_eq!(topics.each_ref().map(|topic| routes.remove(topic)), [vec![], vec![], vec![watch]]);
    assert_eq!(routes.bytes(), 0);
    assert_ne!(subscribe(&mut routes, &topics[0]), [watch]);
    assert!(expire(&routes, watch, "a").is_empty(), "a late event of the old watch goes to nobody");
}

#[test]
fn topic_gets_a_change_once_although_several_watches_see_it() {
    let mut routes = Routes::default();
    let of_key = subscribe(&mut routes, &channel("__keyspace@0__:expired"))[0];
    let of_database = subscribe(&mut routes, &pattern("__key*@0__:expired"))[0];
    let by_key = ["- __keyspace@0__:expired expired", "__key*@0__:expired __keyspace@0__:expired expired"];
    assert_eq!(expire(&routes, of_key, "expired"), by_key);
    assert_eq!(
        expire(&routes, of_database, "expired"),
        ["__key*@0__:expired __keyevent@0__:expired expired"]
    );
}

#[test]
fn event_has_notifications_only_for_the_patterns_that_match() {
    let mut routes = Routes::default();
    let mut watches = Vec::new();
    for tenant in 0..400 {
        watches.extend(subscribe(&mut routes, &pattern(&format!("__keyspace@0__:*:tenant-{tenant}"))));
    }
    assert_eq!(watches.len(), 1);
    let expected = ["__keyspace@0__:*:tenant-7 __keyspace@0__:cart:tenant-7 expired"];
    assert_eq!(expire(&routes, watches[0], "cart:tenant-7"), expected);
}
