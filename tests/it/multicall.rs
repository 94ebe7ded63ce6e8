//! `thrifty`, the file that is all programs. The tests of the packages run rings with it.

use crate::rig::Rig;
use std::fs;

#[test]
fn every_program_runs_by_a_link_and_by_its_name() {
    let rig = Rig::new();
    for source in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/src/bin")).unwrap() {
        let source = source.unwrap().path();
        let name = source.file_stem().unwrap().to_str().unwrap();
        if name == "thrifty" {
            continue;
        }
        let link = rig.folder().join(name);
        std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_thrifty"), &link).unwrap();
        let help = rig.tool(name, &["--help"]).silent();
        assert_eq!(rig.tool(link.to_str().unwrap(), &["--help"]).silent(), help);
        assert_eq!(rig.tool("thrifty", &[name, "--help"]).silent(), help);
    }
}

#[test]
fn unknown_program_is_refused_with_the_known_ones() {
    let ran = Rig::new().tool("thrifty", &["server"]);
    assert!(ran.code == Some(2) && ran.stderr.contains("storeserver, storeput"), "{ran:?}");
}

#[test]
fn the_help_fits_its_lines_and_the_short_one_a_screen() {
    let rig = Rig::new();
    for name in ["storeserver", "location", "storegate", "storectl", "storeput", "storeget"] {
        let help = rig.tool(name, &["--help"]).silent();
        assert!(help.lines().all(|line| line.chars().count() <= 120), "{help}");
    }
    let short = rig.tool("storeserver", &["-h"]).silent();
    assert!(short.lines().count() <= 45 && short.contains("Finding the ring:"), "{short}");
    assert!(rig.tool("storectl", &["-h"]).silent().contains("Nodes:\n  leave "));
    let of_a_command = rig.tool("storectl", &["get", "-h"]).silent();
    assert!(!of_a_command.contains("Security:"), "`--tls` is not the command `tls`: {of_a_command}");
}
