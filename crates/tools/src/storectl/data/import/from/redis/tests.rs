//! Imports from servers that refuse commands, change meanwhile, or only resemble Redis.

use super::*;
use crate::storectl::data::import::chunks::tests::collect;
use crate::storectl::data::import::chunks::{Chunk, LinePosition};
use redis::{Parser, from_redis_value};
use std::collections::VecDeque;
use std::io::{self, Read, Write};
use thrifty_core::backup::pieces::{WITHDRAWN, completes_key};
use thrifty_core::record::structure::{Kind, Structure};

const MASTER: &str =
    "redis_mode:standalone\r\nrole:master\r\nrdb_changes_since_last_save:0\r\nrdb_last_save_time:1\r\n";

const EXACT: Purpose = Purpose { is_exact: true, is_trial: false, is_dry_run: false };

const UNKNOWN: &str = "-ERR unknown command\r\n";

const NO_RIGHT: &str = "-NOPERM this user has no permissions\r\n";

/// A server whose only database has the strings `a` and `b`, except where `differs` has another reply.
struct Server<F> {
    differs: F,
    replies: VecDeque<u8>,
}

impl<F: FnMut(&[&str]) -> Option<String>> Write for Server<F> {
    fn write(&mut self, commands: &[u8]) -> io::Result<usize> {
        let (mut parser, mut rest) = (Parser::new(), commands);
        while let Ok(command) = parser.parse_value(&mut rest) {
            let words: Vec<String> = from_redis_value(command).unwrap();
            let words: Vec<&str> = words.iter().map(String::as_str).collect();
            self.replies.extend((self.differs)(&words).unwrap_or_else(|| usual(&words)).bytes());
        }
        Ok(commands.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<F> Read for Server<F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.replies.read(buffer)
    }
}

fn usual(command: &[&str]) -> String {
    match command {
        ["INFO", ..] => text(&format!("{MASTER}# Keyspace\r\ndb0:keys=2,expires=0\r\n")),
        ["HELLO", ..] => list(&["mode", "standalone", "role", "master"]),
        ["SELECT", _] => "-ERR DB index is out of range\r\n".into(),
        ["DBSIZE"] => ":2\r\n".into(),
        ["SCAN", ..] => page(0, &["a", "b"]),
        ["TYPE", _] => "+string\r\n".into(),
        ["GETRANGE" | "GET", ..] => text("x"),
        ["PTTL", _] => ":-1\r\n".into(),
        _ => UNKNOWN.into(),
    }
}

fn text(text: &str) -> String {
    format!("${}\r\n{text}\r\n", text.len())
}

fn list(texts: &[&str]) -> String {
    format!("*{}\r\n{}", texts.len(), texts.iter().map(|it| text(it)).collect::<String>())
}

fn page(cursor: u64, texts: &[&str]) -> String {
    format!("*2\r\n{}{}", text(&cursor.to_string()), list(texts))
}

fn chunks(purpose: Purpose, differs: impl FnMut(&[&str]) -> Option<String> + 'static) -> Vec<Chunk> {
    let mut server = Connection::new(Box::new(Server { differs, replies: VecDeque::new() }));
    collect((LinePosition::default(), None, false), |chunks| copy(&mut server, None, purpose, chunks))
}

/// How many keys an import stores and leaves out, and its failure.
fn import(differs: impl FnMut(&[&str]) -> Option<String> + 'static) -> (usize, u64, Option<Failure>) {
    let mut all = chunks(Purpose::default(), differs);
    let stored = all.iter().map(|chunk| chunk.lines.len()).sum();
    (stored, all.iter().map(|chunk| chunk.broken).sum(), all.pop().unwrap().stop)
}

/// A server that always has these replies to these commands.
fn replies(replies: &[(&'static str, &str)]) -> impl FnMut(&[&str]) -> Option<String> + use<> {
    let replies: Vec<_> = replies.iter().map(|(command, reply)| (*command, reply.to_string())).collect();
    move |command| replies.iter().find(|(name, _)| *name == command[0]).map(|(_, reply)| reply.clone())
}

#[track_caller]
fn succeeds(differs: impl FnMut(&[&str]) -> Option<String> + 'static, keys: usize) {
    let ended = import(differs);
    std::assert_matches!(ended, (stored, 0, None) if stored == keys);
}

/// Checks the failure, and returns how many keys were stored before it.
#[track_caller]
fn fails(differs: impl FnMut(&[&str]) -> Option<String> + 'static, exit: Exit, words: &str) -> usize {
    let (stored, _, failure) = import(differs);
    assert!(failure.as_ref().is_some_and(|it| it.exit == exit && it.message.contains(words)), "{failure:?}");
    stored
}

#[test]
fn a_complete_source_may_refuse_commands_that_others_make_up_for() {
    succeeds(replies(&[]), 2);
    succeeds(replies(&[("INFO", NO_RIGHT), ("DBSIZE", NO_RIGHT)]), 2);
    succeeds(replies(&[("SELECT", UNKNOWN), ("HELLO", UNKNOWN), ("DBSIZE", UNKNOWN)]), 2);
    succeeds(replies(&[("INFO", &text("role:slave\r\nmaster_link_status:up\r\n"))]), 2);
}

#[test]
fn a_source_that_may_lack_keys_is_copied_and_then_reported() {
    let hello = |mode, role| list(&["mode", mode, "role", role]);
    for (info, hello, words) in [
        (text("role:master\r\ncluster_enabled:1\r\n"), UNKNOWN.into(), "a part of a cluster, and"),
        (NO_RIGHT.into(), hello("cluster", "master"), "a part of a cluster, and"),
        (NO_RIGHT.into(), hello("standalone", "replica"), "doesn't say whether it is in sync"),
        (UNKNOWN.into(), UNKNOWN.into(), "neither INFO nor HELLO"),
        ("+OK\r\n".into(), "+OK\r\n".into(), "neither INFO nor HELLO"),
        (text("redis_mode:proxy\r\nrole:master\r\n"), UNKNOWN.into(), "the mode \"proxy\""),
    ] {
        assert_eq!(fails(replies(&[("INFO", &info), ("HELLO", &hello)]), Exit::Conflict, words), 2);
    }
}

#[test]
fn nothing_is_copied_from_a_source_that_is_not_ready() {
    for (info, exit, words) in [
        (text("role:slave\r\nmaster_link_status:down\r\n"), Exit::Unavailable, "not in sync"),
        (text("redis_mode:sentinel\r\n"), Exit::Usage, "Sentinel"),
        ("-LOADING Redis is loading\r\n".into(), Exit::Unavailable, "LOADING"),
        ("HTTP/1.1 400 Bad Request\r\n".into(), Exit::Usage, "not that of a Redis"),
        (String::new(), Exit::Unavailable, "closed the connection"),
    ] {
        assert_eq!(fails(replies(&[("INFO", &info)]), exit, words), 0);
    }
}

#[test]
fn the_source_is_checked_again_at_the_end() {
    for (first, last, words) in [
        ("role:slave\nmaster_link_status:up", "role:slave\nmaster_link_status:down", "not in sync"),
        ("role:master\nrun_id:1", "role:master\nrun_id:2", "another server"),
    ] {
        let mut infos = [first, last].into_iter();
        fails(
            move |command| (command == ["INFO"]).then(|| text(infos.next().unwrap())),
            Exit::Unavailable,
            words,
        );
    }
}

#[test]
fn databases_that_cannot_be_selected_are_reported() {
    let info = text(&format!("{MASTER}# Keyspace\r\ndb0:keys=2\r\ndb3:keys=5\r\ndb4:keys=0\r\n"));
    fails(replies(&[("INFO", &info), ("SELECT", UNKNOWN)]), Exit::Conflict, "database 3 has keys");
    fails(replies(&[("INFO", &info)]), Exit::Conflict, "database 3 has keys");
    fails(replies(&[("INFO", NO_RIGHT), ("SELECT", NO_RIGHT)]), Exit::Usage, "databases from 1 on");
    assert_eq!(fails(replies(&[("SELECT", "+OK\r\n")]), Exit::Conflict, "accepts any number"), 2);
}

#[test]
fn a_scan_that_ends_too_early_is_reported() {
    let (half, words) = (page(0, &["a"]), "at least 2 keys in database 0, but its SCAN lists 1");
    fails(replies(&[("SCAN", &half)]), Exit::Conflict, words);
    fails(replies(&[("SCAN", &half), ("INFO", NO_RIGHT)]), Exit::Conflict, words);
    fails(replies(&[("SCAN", &half), ("DBSIZE", UNKNOWN)]), Exit::Conflict, words);
}

#[test]
#[ignore = "gate"]
fn a_scan_without_an_end_is_stopped() {
    fails(replies(&[("SCAN", &page(7, &["a"]))]), Exit::Usage, "doesn't end");
    for cycle in [5, u64::MAX] {
        let mut cursors = (1..=cycle).cycle();
        let scan = move |command: &[&str]| (command[0] == "SCAN").then(|| page(cursors.next().unwrap(), &[]));
        fails(scan, Exit::Usage, "doesn't end");
    }
    fails(
        replies(&[("TYPE", "+set\r\n"), ("SSCAN", &page(7, &[]))]),
        Exit::Usage,
        "answers SSCAN differently",
    );
}

#[test]
fn replies_of_another_shape_are_refused() {
    for command in ["SCAN", "TYPE", "GETRANGE", "PTTL"] {
        fails(replies(&[(command, "*0\r\n")]), Exit::Usage, &format!("answers {command} differently"));
        fails(replies(&[(command, NO_RIGHT)]), Exit::Usage, "NOPERM");
    }
    fails(
        replies(&[("TYPE", "+hash\r\n"), ("HSCAN", &page(0, &["name"]))]),
        Exit::Usage,
        "HSCAN differently",
    );
}

#[test]
fn keys_that_expire_or_move_during_a_scan_are_no_failure() {
    let info = text(&format!("{MASTER}# Keyspace\r\ndb0:keys=2,expires=1\r\n"));
    succeeds(replies(&[("INFO", &info), ("SCAN", &page(0, &["a"]))]), 1);
    succeeds(replies(&[("TYPE", "+none\r\n"), ("PTTL", ":-2\r\n")]), 0);
    let mut short_scans = (0..3).map(|_| page(0, &["a"]));
    succeeds(move |command| if command[0] == "SCAN" { short_scans.next() } else { None }, 1);
}

#[test]
fn a_key_whose_type_changes_is_read_again() {
    let other_type = "-WRONGTYPE Operation against a key holding the wrong kind of value\r\n";
    let mut former_types = (0..4).map(|_| "+hash\r\n".to_owned());
    let changes = move |command: &[&str]| match command[0] {
        "TYPE" => former_types.next(),
        "HSCAN" => Some(other_type.into()),
        _ => None,
    };
    succeeds(changes, 2);
    let ended = import(replies(&[("GETRANGE", other_type), ("GET", other_type)]));
    std::assert_matches!(ended, (0, 2, None));
}

#[test]
fn a_key_that_is_too_long_is_left_out_without_a_request() {
    let (long, mut asked) = (page(0, &["a", &"k".repeat(2 << 20)]), 0);
    let ended = import(move |command| {
        asked += usize::from(command[0] == "TYPE");
        assert!(asked <= 1);
        (command[0] == "SCAN").then(|| long.clone())
    });
    std::assert_matches!(ended, (1, 1, None));
}

#[test]
fn an_exact_import_reads_nothing_from_a_part_of_a_cluster_and_stops_at_the_first_short_scan() {
    let last =
        chunks(EXACT, replies(&[("INFO", &text("role:master\r\ncluster_enabled:1\r\n"))])).pop().unwrap();
    assert!(last.end.lines == 0 && last.stop.unwrap().message.contains("a part of a cluster"));
    let mut short_scan = Some(page(0, &["a"]));
    let last = chunks(EXACT, move |command| short_scan.take_if(|_| command[0] == "SCAN")).pop().unwrap();
    assert!(last.stop.unwrap().message.contains("keys are missing"));
}

#[test]
fn a_hash_is_stored_only_with_fields_that_never_expire() {
    // A hash with large values takes another way than a small one.
    for value in ["x".to_owned(), "x".repeat(100_000)] {
        let import = |times: &'static str| {
            let fields = page(0, &["first", &value, "second", &value]);
            let mut all = chunks(Purpose::default(), move |command| match command {
                ["SCAN", ..] => Some(page(0, &["a", "a"])),
                ["TYPE", _] => Some("+hash\r\n".into()),
                ["HSCAN", ..] => Some(fields.clone()),
                ["HPTTL"] => Some("-ERR wrong number of arguments for 'hpttl' command\r\n".into()),
                ["HPTTL", "a", "FIELDS", "2", "first", "second"] => Some(times.into()),
                _ => None,
            });
            let last = all.pop().unwrap();
            assert!(last.stop.is_none(), "{:?}", last.stop);
            let stored =
                last.lines.first().map(|(_, line)| Structure::decode(Kind::Hash, &line.value).unwrap());
            (stored.map(|hash| hash.entries.len()), !last.left_out.is_empty())
        };
        assert_eq!(import("*2\r\n:-1\r\n:-1\r\n"), (Some(2), false));
        assert_eq!(import("*2\r\n:-1\r\n:5000\r\n"), (None, true));
        assert_eq!(import("*2\r\n:-2\r\n:-1\r\n"), (Some(1), false));
        assert_eq!(import("*2\r\n:-2\r\n:-2\r\n"), (None, false));
    }
}

#[test]
fn the_pieces_of_a_large_hash_are_withdrawn_unless_all_of_it_can_be_stored() {
    // Returns the content type of the last line, and whether the key is named as left out.
    let import = |last_page: String, time_left: &'static str| {
        let value = "x".repeat(600_000);
        let first_page = page(7, &["first", &value, "second", &value, "first", &value]);
        let all = chunks(Purpose::default(), move |command| match command {
            ["SCAN", ..] => Some(page(0, &["a"])),
            ["DBSIZE"] => Some(":1\r\n".into()),
            ["TYPE", _] => Some("+hash\r\n".into()),
            ["HSCAN", _, "0", ..] => Some(first_page.clone()),
            ["HSCAN", ..] => Some(last_page.clone()),
            ["PTTL", _] => Some(time_left.into()),
            _ => None,
        });
        assert!(all.last().unwrap().stop.is_none(), "{:?}", all.last().unwrap().stop);
        let mut types =
            Vec::from_iter(all.iter().flat_map(|chunk| &chunk.lines).map(|(_, line)| &line.content_type));
        let last = types.pop().unwrap().clone();
        assert!(!types.is_empty() && !types.iter().any(|earlier| completes_key(earlier)));
        (last, all.iter().any(|chunk| !chunk.left_out.is_empty()))
    };
    let (lasting, gone) = (":-1\r\n", ":-2\r\n");
    assert!(import(page(0, &["third", "x"]), lasting).0.ends_with(";last"));
    assert_eq!(import(page(0, &[]), gone), (WITHDRAWN.into(), false));
    assert_eq!(import(page(0, &["third", &"x".repeat(2 << 20)]), lasting), (WITHDRAWN.into(), true));
}

#[test]
fn a_long_list_is_stored_only_if_two_readings_agree() {
    // Returns the content type of the last line, and how many keys are left out.
    let import = |pops_at: usize| {
        let mut elements = VecDeque::from_iter((100..250).map(|number| number.to_string().repeat(25_000)));
        let mut requests = 0;
        let all = chunks(Purpose::default(), move |command| match command {
            ["SCAN", ..] => Some(page(0, &["a"])),
            ["DBSIZE"] => Some(":1\r\n".into()),
            ["TYPE", _] => Some("+list\r\n".into()),
            ["LRANGE", _, first, last] => {
                requests += 1;
                elements.rotate_left(usize::from(requests == pops_at));
                let [first, last]: [usize; 2] = [first, last].map(|index| index.parse().unwrap());
                Some(list(&Vec::from_iter(elements.iter().map(String::as_str).take(last + 1).skip(first))))
            }
            _ => None,
        });
        assert!(all.last().unwrap().stop.is_none(), "{:?}", all.last().unwrap().stop);
        let (_, last) = all.iter().flat_map(|chunk| &chunk.lines).last().unwrap();
        (last.content_type.clone(), all.iter().map(|chunk| chunk.broken).sum::<u64>())
    };
    // The first request only finds that the list is long. The first reading has 7 pages, and the second one 6.
    for pops_at in [0, 2] {
        std::assert_matches!(import(pops_at), (last, 0) if last.ends_with("..150;last"));
    }
    for pops_at in [3, 8, 9, 13] {
        assert_eq!(import(pops_at), (WITHDRAWN.into(), 1), "{pops_at}");
    }
}

#[test]
fn a_stream_needs_its_last_id_and_rising_ids_up_to_it() {
    let facts = format!("*4\r\n{}{}{}:0\r\n", text("last-generated-id"), text("5-0"), text("groups"));
    let stream = |facts: &str, ids: &[&str]| {
        let entries = ids.iter().map(|id| format!("*2\r\n{}{}", text(id), list(&["field", "value"])));
        let entries = format!("*{}\r\n{}", ids.len(), String::from_iter(entries));
        replies(&[("TYPE", "+stream\r\n"), ("XINFO", facts), ("XRANGE", &entries)])
    };
    succeeds(stream(&facts, &["1-0", "5-0"]), 2);
    succeeds(stream("-ERR no such key\r\n", &[]), 0);
    std::assert_matches!(import(stream(UNKNOWN, &[])), (0, 2, None));
    fails(stream("*0\r\n", &[]), Exit::Usage, "answers XINFO differently");
    for ids in [["1-0", "1-0"], ["1-0", "5-1"], ["1-0", "next"]] {
        fails(stream(&facts, &ids), Exit::Usage, "answers XRANGE differently");
    }
}

/// Whether an import fails because of writes. The source has the first `INFO` at the start and the second at the end.
/// Before the end, it answers `command` with its usual reply, and afterwards with `reply`.
fn notices_writes(purpose: Purpose, infos: [String; 2], (command, reply): (&'static str, String)) -> bool {
    let mut infos = VecDeque::from(infos);
    let mut all = chunks(purpose, move |words| match words {
        ["INFO"] => Some(text(&infos.pop_front().unwrap())),
        ["INFO", _] | ["DBSIZE"] => Some(UNKNOWN.into()),
        _ => (infos.is_empty() && words[0] == command).then(|| reply.clone()),
    });
    let Some(failure) = all.pop().unwrap().stop else { return false };
    assert!(failure.exit == Exit::Conflict && failure.message.contains("--trial"), "{failure:?}");
    true
}

fn counting(role: &str, writes: u64, saves: u64, expiring: u64) -> String {
    format!(
        "role:{role}\nmaster_link_status:up\nrdb_changes_since_last_save:{writes}\nrdb_last_save_time:1\n\
         rdb_saves:{saves}\n# Keyspace\ndb0:keys=2,expires={expiring}"
    )
}

#[test]
fn a_write_that_the_source_counts_fails_all_but_a_trial_and_a_dry_run() {
    let notices = |purpose, role, expiring| {
        let infos = [counting(role, 5, 0, expiring), counting(role, 6, 0, expiring)];
        notices_writes(purpose, infos, ("GETRANGE", text("x")))
    };
    assert!(notices(Purpose::default(), "master", 1));
    assert!(notices(EXACT, "master", 0));
    assert!(notices(EXACT, "slave", 0));
    assert!(!notices(EXACT, "slave", 1), "a replica also counts the keys that expire");
    assert!(!notices(Purpose { is_dry_run: true, ..EXACT }, "master", 0));
    assert!(!notices(Purpose { is_trial: true, ..Purpose::default() }, "master", 0));
}

#[test]
fn without_a_reliable_counter_a_second_reading_finds_the_writes() {
    for infos in [
        ["role:master".to_owned(), "role:master".to_owned()],
        [counting("master", 0, 0, 0), counting("master", 0, 1, 0)],
        [counting("slave", 0, 0, 1), counting("slave", 1, 0, 1)],
    ] {
        let notices = |command, reply| notices_writes(EXACT, infos.clone(), (command, reply));
        assert!(!notices("SCAN", page(0, &["b", "a", "b"])));
        assert!(notices("SCAN", page(0, &["a"])));
        assert!(notices("SCAN", page(0, &["a", "b", "c"])));
        assert!(notices("GETRANGE", text("y")));
        assert!(notices("PTTL", ":60000\r\n".into()));
    }
}

#[test]
fn a_key_may_be_missing_in_the_second_reading_only_if_it_has_expired() {
    let is_write = |left_ms: u64| {
        let mut scans = [page(0, &["a", "b"]), page(0, &["a"])].into_iter();
        let (_, _, failure) = import(move |command| match command[0] {
            "INFO" | "DBSIZE" => Some(NO_RIGHT.into()),
            "SCAN" => scans.next(),
            "PTTL" => Some(format!(":{left_ms}\r\n")),
            _ => None,
        });
        failure.is_some()
    };
    assert!(!is_write(1));
    assert!(is_write(3_600_000));
}

#[test]
fn the_order_of_a_scan_is_no_write() {
    let value = "x".repeat(600_000);
    let mut names = ["first", "second", "third"];
    let (_, left_out, failure) = import(move |command| match command[0] {
        "INFO" => Some(NO_RIGHT.into()),
        "TYPE" => Some("+hash\r\n".into()),
        "HSCAN" => {
            names.swap(0, 2);
            Some(page(0, &names.map(|name| [name, &value]).concat()))
        }
        _ => None,
    });
    assert!(left_out == 0 && failure.is_none(), "{failure:?}");
}
