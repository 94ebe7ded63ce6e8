//! What `tests/thorough/redis/compared.rs` can't compare with Redis: limits, random replies, and damage.

use crate::action::Workspace;
use crate::commands::Spec;
use crate::contents::Contents;
use crate::error::{Code, Error};
use crate::number::Random;
use crate::reply::Reply;
use bytes::Bytes;
use proptest::prelude::*;
use std::collections::BTreeSet;
use thrifty_core::record::database::Database;
use thrifty_core::record::wall::Time;
use thrifty_core::record::{MAX_VALUE_BYTES, Record, Version};

/// The keys `a` and `b`, of which the first has this record.
fn contents(record: Option<Record>) -> Contents {
    Contents::new([("a".into(), record), ("b".into(), None)], Time::default(), Workspace::new(Random(1)))
}

/// Carries out a command, of which each word is an argument.
fn run(contents: &mut Contents, command: &str) -> Result<Reply, Error> {
    let words: Vec<Bytes> = command.split(' ').map(|word| word.to_owned().into()).collect();
    let part = Spec::named(&words[0]).unwrap().command(Database::default(), &words[1..], Bytes::new())?.first;
    contents.act(&part.key, &part.action)
}

fn names(reply: Result<Reply, Error>) -> Vec<Bytes> {
    let Reply::List(all) = reply.unwrap().in_version_two() else { panic!("no list") };
    all.into_iter().map(|one| if let Reply::Text(name) = one { name } else { panic!("{one:?}") }).collect()
}

#[test]
fn a_structure_never_grows_beyond_a_value() {
    let (mut contents, half) = (contents(None), "x".repeat(MAX_VALUE_BYTES / 2));
    assert_eq!(run(&mut contents, &format!("HSET a 1 {half}")), Ok(Reply::Integer(1)));
    let refused = run(&mut contents, &format!("HSET a 2 small 3 {half}")).unwrap_err();
    assert!(refused.message().contains("a hash has at most 1048576 bytes"), "{refused}");
    assert_eq!(run(&mut contents, "HLEN a"), Ok(Reply::Integer(1)));
}

#[test]
fn a_short_command_can_not_ask_for_endless_work() {
    let (mut contents, half) = (contents(None), "x".repeat(MAX_VALUE_BYTES / 2));
    run(&mut contents, &format!("HSET a 1 {half}")).unwrap();
    run(&mut contents, &format!("SADD b {half}")).unwrap();
    for command in [
        format!("HMGET a{}", " 1".repeat(100)),
        "HRANDFIELD a -100 WITHVALUES".into(),
        "SRANDMEMBER b -9223372036854775807".into(),
        format!("SUNION{}", " b".repeat(100)),
        format!("SSCAN b 0 MATCH *{}y", "x".repeat(1_000)),
    ] {
        assert!(run(&mut contents, &command).unwrap_err().message().contains("at most"), "{command:.30}");
    }
}

#[test]
fn a_cursor_may_be_empty_or_negative() {
    let mut contents = contents(None);
    run(&mut contents, "SADD a 1").unwrap();
    let all = run(&mut contents, "SSCAN a 0").unwrap();
    for cursor in ["", "-1", "-9223372036854775808"] {
        assert_eq!(run(&mut contents, &format!("SSCAN a {cursor}")).as_ref(), Ok(&all));
    }
    for cursor in ["x", "1.5", "18446744073709551616"] {
        assert_eq!(run(&mut contents, &format!("SSCAN a {cursor}")).unwrap_err().message(), "invalid cursor");
    }
}

#[test]
fn random_commands_reach_each_member_and_pop_each_once() {
    let mut contents = contents(None);
    run(&mut contents, "SADD a 1 2 3 4 5").unwrap();
    let different = |names: &[Bytes]| names.iter().collect::<BTreeSet<_>>().len();
    let repeated = names(run(&mut contents, "SRANDMEMBER a -100"));
    assert_eq!((repeated.len(), different(&repeated)), (100, 5));
    assert_eq!(different(&names(run(&mut contents, "SRANDMEMBER a 4"))), 4);
    let popped = [names(run(&mut contents, "SPOP a 2")), names(run(&mut contents, "SPOP a 9"))].concat();
    assert_eq!((popped.len(), different(&popped)), (5, 5));
    assert_eq!(run(&mut contents, "EXISTS a"), Ok(Reply::Integer(0)));
}

#[test]
fn a_string_with_the_bytes_of_a_structure_stays_a_string() {
    let mut contents = contents(Some(Record::value(Version::ABSENT, &b"\x01\x01x"[..])));
    assert!(run(&mut contents, "SMEMBERS a").unwrap_err().code() == Code::WrongType);
    assert_eq!(run(&mut contents, "TYPE a"), Ok(Reply::Word("string".into())));
}

#[test]
fn a_lost_structure_is_not_taken_for_an_empty_one() {
    let mut contents = contents(Some(Record::value(Version::ABSENT, "").lost()));
    for command in ["HSET a 1 2", "SCARD a", "ZUNIONSTORE b 1 a", "SMOVE a b x"] {
        assert!(run(&mut contents, command).unwrap_err().code() == Code::Lost, "{command}");
    }
}

#[test]
fn a_fill_is_encoded_at_its_end_also_with_reads_and_expiries_in_between() {
    let mut contents = contents(None);
    for number in 1..=100 {
        for command in
            [&format!("ZADD a {number} {number:03}"), "ZSCORE a 001", "EXPIRE a 9", "PEXPIREAT a 9"]
        {
            run(&mut contents, command).unwrap();
            assert_eq!(contents.unencoded_bytes(), 1 + 12 * number, "{command}");
        }
    }
    assert_eq!((contents.value("a").unwrap().len(), contents.unencoded_bytes()), (1201, 0));
}

#[test]
fn only_a_few_large_structures_wait_to_be_encoded() {
    let keys = || (0..20).map(|number: u8| number.to_string());
    let mut contents =
        Contents::new(keys().map(|key| (key.into(), None)), Time::default(), Workspace::default());
    for key in keys() {
        run(&mut contents, &format!("SADD {key} {}", "x".repeat(1_000_000))).unwrap();
    }
    assert_eq!(contents.unencoded_bytes() / 1_000_000, 8);
    assert!(keys().all(|key| contents.value(&key).unwrap().len() > 1_000_000));
}

/// In each, `K` and `L` stand for keys, and `N` for a number.
const COMMANDS: &str = "SADD K N,SADD K N 7,SREM K N,SPOP K,SMEMBERS K,SISMEMBER K N,SMOVE K L N,SUNIONSTORE K K L,\
    SINTER K L,ZADD K N 1N,ZINCRBY K N 11,ZPOPMIN K,ZRANGE K 0 -1,ZRANGESTORE K L 0 N,HSET K N N,HINCRBY K N 1,HDEL K N,\
    HGETALL K,HGET K N,EXPIRE K N,PEXPIREAT K N,PERSIST K,PTTL K,TYPE K,COPY K L REPLACE,RENAME K L,SET K N,GET K,DEL K";

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]
    #[test]
    fn no_result_depends_on_when_a_structure_is_encoded(
        steps in prop::collection::vec(
            (prop::sample::select(COMMANDS.split(',').collect::<Vec<_>>()), any::<bool>(), 0..4_u8),
            1..40,
        ),
    ) {
        let (mut late, mut early) = (contents(None), contents(None));
        for (command, is_swapped, number) in steps {
            let (k, l) = if is_swapped { (" b", " a") } else { (" a", " b") };
            let (name, arguments) = command.split_at(command.find(' ').unwrap());
            let arguments = arguments.replace(" K", k).replace(" L", l).replace('N', &number.to_string());
            let command = format!("{name}{arguments}");
            prop_assert_eq!(run(&mut late, &command), run(&mut early, &command), "{}", command);
            _ = (early.edit(b"a"), early.edit(b"b"));
        }
        prop_assert_eq!((late.edit(b"a"), late.edit(b"b")), (early.edit(b"a"), early.edit(b"b")));
    }
}
