//! What was written for a released version works with this one: programs, options, and whole sessions.
//!
//! `tests/released` has what each version accepted and answered. `record.py` there makes these files.

// The examples of 0.2.0 are those of 0.1.0 with other paths. This has the new API, and needs no program of its own.
#[path = "../released/0.2.0/library.rs"]
mod library_0_2_0;
#[path = "../released/0.3.0/library.rs"]
mod library_0_3_0;
#[path = "../released/0.4.0/library.rs"]
mod library_0_4_0;
#[path = "../released/0.5.0/library.rs"]
mod library_0_5_0;
#[path = "../released/0.6.0/library.rs"]
mod library_0_6_0;
#[path = "../released/0.7.0/library.rs"]
mod library_0_7_0;

use crate::rig::http::{ask, connect};
use crate::rig::{Rig, Signal, example};
use rustix::process::{Pid, kill_process};
use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::PathBuf;

/// The released versions.
const VERSIONS: [&str; 7] = ["0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0"];

fn recorded(version: &str, name: &str) -> String {
    fs::read_to_string(PathBuf::from_iter([env!("CARGO_MANIFEST_DIR"), "tests/released", version, name]))
        .unwrap()
}

#[test]
#[ignore = "gate"]
fn programs_accept_all_options_of_released_versions() {
    let rig = Rig::new();
    let all = VERSIONS.map(|version| recorded(version, "options")).concat();
    for line in all.lines().collect::<BTreeSet<_>>() {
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
fn commands_of_released_versions_end_as_before() {
    for version in VERSIONS {
        let rig = Rig::new();
        let node = rig.first();
        rig.settled(std::slice::from_ref(&node));
        let (peer, session) = (node.address(), recorded(version, "session"));
        let mut lines = session.lines().peekable();
        while let Some((code, typed)) = lines.next().and_then(|line| line.split_once(" $ ")) {
            let (ended, output, details) = answer(&rig, &peer, typed);
            assert_eq!(ended, code.parse().ok(), "`{typed}` of {version}: {output}{details}");
            let printed: Vec<&str> =
                std::iter::from_fn(|| lines.next_if(|line| !line.contains(" $ "))).collect();
            if printed != ["..."] {
                assert_eq!(output.lines().collect::<Vec<_>>(), printed, "`{typed}` of {version}");
            }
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

#[test]
#[ignore = "gate"]
fn examples_of_version_0_1_0_still_run() {
    let path = |name: &str| example(&format!("{name}-0-1-0"));
    let (Some(client), Some(recipes)) = (path("client"), path("recipes")) else { return };
    let rig = Rig::without_flags();
    let node = rig.plain("storeserver", &["--memory"]);
    rig.settled(std::slice::from_ref(&node));
    assert!(rig.tool(&client, &[]).ok().contains("fruit/a is apple\n"));

    let peer = node.address();
    let recipe = |arguments: &[&str]| rig.tool(&recipes, &[&[&*peer], arguments].concat()).ok();
    assert!(recipe(&["job", "backup", "0"]).starts_with("runs with token "));
    recipe(&["allow", "10.0.0.7", "3"]);
    let session = recipe(&["login", "ann"]);
    assert_eq!(recipe(&["visit", session.trim()]), "ann\n");

    for (name, arguments, typed, printed) in [
        ("embedded_store", &["0"][..], "colour blue\ncolour\n", "stored\nblue\n"),
        ("shard_work", &[], "", "12 of 12 jobs here, nodes: 1\n"),
    ] {
        let mut child = rig.tool_begun(&path(name).unwrap(), arguments);
        child.stdin.take().unwrap().write_all(typed.as_bytes()).unwrap();
        let (mut output, mut text) = (BufReader::new(child.stdout.take().unwrap()), String::new());
        while !text.ends_with(printed) {
            assert!(output.read_line(&mut text).unwrap() > 0, "{name} ended after it had printed {text:?}");
        }
        kill_process(Pid::from_child(&child), Signal::INT).unwrap();
        output.read_to_string(&mut text).unwrap();
        assert!(child.wait().unwrap().success(), "{name}: {text}");
    }
}

#[test]
#[ignore = "gate"]
fn program_for_the_library_of_version_0_2_0_still_runs() {
    Rig::new().wait(library_0_2_0::run()).unwrap();
}

#[test]
#[ignore = "gate"]
fn program_for_the_library_of_version_0_3_0_still_runs() {
    Rig::new().wait(library_0_3_0::run()).unwrap();
}

#[test]
#[ignore = "gate"]
fn program_for_the_library_of_version_0_4_0_still_runs() {
    Rig::new().wait(library_0_4_0::run()).unwrap();
}

#[test]
#[ignore = "gate"]
fn program_for_the_library_of_version_0_5_0_still_runs() {
    Rig::new().wait(library_0_5_0::run()).unwrap();
}

#[test]
#[ignore = "gate"]
fn program_for_the_library_of_version_0_6_0_still_runs() {
    Rig::new().wait(library_0_6_0::run()).unwrap();
}

#[test]
#[ignore = "gate"]
fn program_for_the_library_of_version_0_7_0_still_runs() {
    Rig::new().wait(library_0_7_0::run()).unwrap();
}
