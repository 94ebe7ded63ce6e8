//! What was written for the last release works with this version: options, and a whole session.
//!
//! `tests/released` has what that release accepted and answered. `record.py` there makes these files.

use crate::rig::Rig;
use crate::rig::http::{ask, connect};
use std::collections::BTreeSet;
use std::io::{Read, Write};

const OPTIONS: &str = include_str!("../released/0.8.0/options");
const SESSION: &str = include_str!("../released/0.8.0/session");

#[test]
#[ignore = "gate"]
fn programs_accept_all_options_of_the_last_release() {
    let rig = Rig::new();
    for line in OPTIONS.lines() {
        let (command, options) = line.split_once(" :").unwrap();
        let words: Vec<&str> = command.split(' ').chain(["--help"]).collect();
        let help = rig.tool(words[0], &words[1..]).ok();
        let is_part = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
        let known: BTreeSet<&str> = help.split(|c| !is_part(c)).collect();
        for option in options.split_whitespace() {
            assert!(known.contains(option), "`{command}` no longer has {option}");
        }
    }
}

#[test]
#[ignore = "gate"]
fn commands_of_the_last_release_end_as_before() {
    let rig = Rig::new();
    let node = rig.first();
    rig.settled(std::slice::from_ref(&node));
    let peer = node.address();
    let mut lines = SESSION.lines().peekable();
    while let Some((code, typed)) = lines.next().and_then(|line| line.split_once(" $ ")) {
        let (ended, output, details) = answer(&rig, &peer, typed);
        assert_eq!(ended, code.parse().ok(), "`{typed}`: {output}{details}");
        let printed: Vec<&str> = std::iter::from_fn(|| lines.next_if(|line| !line.contains(" $ "))).collect();
        if printed != ["..."] {
            assert_eq!(output.lines().collect::<Vec<_>>(), printed, "`{typed}`");
        }
    }
}

/// Carries out one line of a session. Returns its exit code or HTTP status, its output, and what it wrote to stderr.
fn answer(rig: &Rig, peer: &str, typed: &str) -> (Option<i32>, String, String) {
    let mut words: Vec<&str> = typed.split(' ').collect();
    match words[0] {
        "http" => {
            let answer = ask(peer, &words[1..].join(" "), &[], b"").unwrap();
            (Some(answer.status.into()), answer.text().to_owned(), String::new())
        }
        "redis" => {
            let (mut stream, mut replies) = (connect(peer).unwrap(), String::new());
            let commands = redis::pipe().cmd(words[1]).arg(&words[2..]).cmd("QUIT").get_packed_pipeline();
            stream.write_all(&commands).unwrap();
            stream.read_to_string(&mut replies).unwrap();
            (Some(0), replies.strip_suffix("+OK\r\n").unwrap().to_owned(), String::new())
        }
        program => {
            let at = if program == "storebench" { 2 } else { 1 };
            words.splice(at..at, ["--peer", peer]);
            let ran = rig.tool(program, &words[1..]);
            (ran.code, String::from_utf8_lossy(&ran.stdout).into_owned(), ran.stderr)
        }
    }
}
