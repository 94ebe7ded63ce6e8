//! Scripts that use keys which they don't declare, and commands that a node doesn't have.

use super::transactions::replies;
use crate::rig::Rig;
use crate::rig::redis::connect;
use redis::Commands;
use thrifty::core::record::RESERVED_KEY;

#[test]
#[ignore = "gate"]
fn scripts_use_any_key_as_in_redis() {
    let rig = Rig::new();
    let nodes = rig.ring_of(3);
    let mut redis = connect(&nodes[0]);
    let derives = "EVAL return(redis.call('incr',KEYS[1]..':n')) 1";
    let walks = "EVAL k=KEYS[1];repeat\tlast=k;k=redis.call('get',k)\tuntil\tnot\tk;return(last) 1";
    for (commands, expected) in [
        (&*format!("SET a:n 5; {derives} a; GET a:n; SET a:n 0; {derives} a; GET a:n"), "OK; 6; 6; OK; 1; 1"),
        ("EVAL return(redis.call('get','a:n')) 0; EVAL_RO return(redis.call('get','a:n')) 0", "1; 1"),
        (
            "EVAL return(redis.call('incr',KEYS[1]..KEYS[2])) 2  b; EVAL return(redis.call('get',KEYS[1])) 1 ",
            "1; ERR",
        ),
        // The first runs fail, or take the key for empty.
        ("EVAL return(redis.call('get','b')+1) 0", "2"),
        (
            "EVAL redis.call('incr',KEYS[1]);return(pcall(redis.call,'rename','b','c')) 1 d; MGET b c d",
            "1; [nil 1 1]",
        ),
        ("EVAL redis.call('del','c','d');error('no') 0; MGET c d", "ERR; [1 1]"),
        ("EVAL if(redis.call('get','c'))then\tredis.call('del','c')end 0; GET c", "nil; nil"),
        (
            &format!("MSET 1 2 2 3 3 4; {walks} 1; SET 4 1; EVAL redis.call('get','{RESERVED_KEY}x') 0"),
            "OK; 4; OK; ERR",
        ),
        ("EVAL k=0;repeat\tk=k+1\tuntil\tredis.call('set','s'..k,1,'get')==false 0; EXISTS s1 s2", "nil; 1"),
        (&format!("MULTI; GET e:n; {derives} e; {derives} e; INCR e:n; EXEC"), "OK; [nil 1 2 3]"),
        (&format!("WATCH w; MULTI; INCR w; {derives} e; EXEC"), "OK; OK; [1 4]"),
        (&format!("WATCH w; INCR w; MULTI; {derives} e; EXEC; GET e:n"), "OK; 2; OK; nil; 4"),
        (&format!("SELECT 1; {derives} e; SELECT 0; GET e:n"), "OK; 1; OK; 4"),
        ("SELECT 1; EVAL return(redis.call('del','e:n')) 0; GET e:n; SELECT 0; GET e:n", "OK; 1; nil; OK; 4"),
    ] {
        assert_eq!(replies(&mut redis, commands), expected, "{commands}");
    }
    redis.mset::<_, _, ()>(&Vec::from_iter((100..140).map(|key| (key, key + 1)))).unwrap();
    assert_eq!(replies(&mut redis, &format!("{walks} 120; {walks} 100")), "140; ERR");

    let keys = Vec::from_iter((0..1000).map(|key| (format!("page{key}"), 1)));
    redis.mset::<_, _, ()>(&keys).unwrap();
    redis.sadd::<_, _, ()>("tag", Vec::from_iter(keys.iter().map(|(key, _)| key))).unwrap();
    let invalidates = "EVAL n=0;for\t_,k\tin\tipairs(redis.call('smembers','tag'))do\t\
        n=n+redis.call('del',k)end;return(n) 0";
    assert_eq!(replies(&mut redis, invalidates), "1000");
}

#[test]
fn no_command_overtakes_a_script_that_used_to_declare_its_keys() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let mut redis = connect(&nodes[0]);
    let [one, other, third] =
        ["1", "2", "3"].map(|n| format!("EVAL return(redis.call('incrby',ARGV[1],{n})) 1 a"));
    assert_eq!(replies(&mut redis, &format!("{one} a; {other} a; {third} a")), "1; 3; 6");
    assert_eq!(replies(&mut redis, &format!("{one} b; INCR c")), "1; 1");
    // Only in a long pipeline does the read begin before the script has ended.
    let long = format!("{other} b; GET b; EXISTS x; EXISTS y; EXISTS z");
    assert_eq!(replies(&mut redis, &long), "TRYAGAIN; 1; 0; 0; 0");
    assert_eq!(replies(&mut redis, &long), "3; 3; 0; 0; 0");
    assert_eq!(replies(&mut redis, &format!("{third} b; GET b")), "6; 6");
    let of_tag = "EVAL return(redis.call('del',KEYS[1],unpack(redis.call('SMEMBERS',KEYS[1])))) 1 tag";
    assert_eq!(replies(&mut redis, of_tag), "0");
    assert_eq!(replies(&mut redis, &format!("SADD tag b; {of_tag}; GET b")), "1; 2; nil");
}

#[test]
fn the_doctor_names_commands_that_were_refused() {
    let rig = Rig::new();
    let nodes = rig.ring_of(1);
    let commands = "PFADD a 1; pfadd a; EVAL redis.call('keys','*') 0; GET";
    assert_eq!(replies(&mut connect(&nodes[0]), commands), "ERR; ERR; ERR; ERR");
    let said =
        String::from_utf8(rig.tool("storectl", &["--peer", &nodes[0].address(), "doctor"]).stdout).unwrap();
    let hint = said.lines().find(|line| line.starts_with("hint")).unwrap();
    assert!(hint.contains("PFADD (2 times, last from 127.") && hint.contains("KEYS (1 time,"), "{hint}");
    assert!(!hint.contains("GET"), "{hint}");
}
