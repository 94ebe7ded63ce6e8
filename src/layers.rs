//! Checks that no layer uses a higher one. Cargo does that between crates; these tests read the paths within one.

use std::fs;
use std::path::{Path, PathBuf};

/// The layers of each crate, from the lowest to the highest. Each may use itself and those before it.
const LAYERS: [(&str, &[&str]); 3] = [
    ("crates/client/src", &["client", "cache"]),
    ("crates/tools/src", &["cli", "storeget", "storeput", "storectl", "storebench"]),
    ("src", &["location", "store", "gateway", "node", "cli", "tools"]),
];

fn sources(path: &Path, found: &mut Vec<PathBuf>) {
    if path.extension().is_some_and(|extension| extension == "rs") {
        found.push(path.to_owned());
    } else if path.is_dir() {
        fs::read_dir(path).unwrap().for_each(|entry| sources(&entry.unwrap().path(), found));
    }
}

/// The layers that a source file uses in `crate::` paths, with their line numbers.
fn named(source: &str) -> Vec<(usize, String)> {
    let code = source.lines().enumerate().filter(|(_, line)| !line.trim_start().starts_with("//"));
    code.flat_map(|(number, line)| {
        let paths = line.split("crate::").skip(1);
        let layer = |path: &str| path.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect();
        paths.map(move |path| (number + 1, layer(path))).collect::<Vec<_>>()
    })
    .collect()
}

#[test]
fn no_layer_uses_one_above_it() {
    let mut wrong = Vec::new();
    for (folder, layers) in LAYERS {
        let rank = |layer: &str| layers.iter().position(|known| *known == layer);
        let src = Path::new(env!("CARGO_MANIFEST_DIR")).join(folder);
        let mut files = Vec::new();
        sources(&src, &mut files);
        for file in files {
            let inside = file.strip_prefix(&src).unwrap();
            let first = inside.components().next().unwrap().as_os_str().to_string_lossy();
            let Some(own) = rank(first.trim_end_matches(".rs")) else { continue };
            for (line, layer) in named(&fs::read_to_string(&file).unwrap()) {
                if rank(&layer).is_some_and(|other| other > own) {
                    wrong.push(format!("{folder}/{}:{line} uses {layer}", inside.display()));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "a layer uses one above it:\n{}", wrong.join("\n"));
}

#[test]
fn no_part_of_the_store_uses_a_later_one() {
    let store = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/store");
    let essay = fs::read_to_string(store.join("mod.rs")).unwrap();
    let parts: Vec<&str> =
        essay.lines().filter_map(|line| line.strip_prefix("//! | ")?.split('`').nth(1)).collect();
    let mut files = Vec::new();
    sources(&store, &mut files);
    files.retain(|file| !file.ends_with("testing.rs"));
    // These two put all parts together, and report on all of them.
    for file in files.iter().filter(|file| !["mod.rs", "metrics.rs"].map(|it| store.join(it)).contains(file))
    {
        let own = Path::new(file.strip_prefix(&store).unwrap().iter().next().unwrap()).file_stem().unwrap();
        let own = parts.iter().position(|part| own == *part).expect("each part is in the table");
        let source = fs::read_to_string(file).unwrap();
        let code = source
            .split("#[cfg(test)]")
            .next()
            .unwrap()
            .lines()
            .filter(|line| !line.trim().starts_with("//"));
        let is_at_top = file.parent() == Some(&store) || file.ends_with("mod.rs");
        for (line, later) in
            code.flat_map(|line| parts[own + 1..].iter().chain(&["Store"]).map(move |it| (line, it)))
        {
            let uses = |parent| {
                line.contains(&format!("{parent}::{later}::"))
                    || line.contains(&format!("{parent}::{later};"))
            };
            assert!(!(uses("crate::store") || is_at_top && uses("super")), "{} has {line}", file.display());
        }
    }
}

#[test]
fn no_role_of_the_coordinator_calls_back() {
    let coordinator = Path::new(env!("CARGO_MANIFEST_DIR")).join("crates/core/src/coordinator");
    for (role, unknown) in
        [("scanner.rs", ["router", "orchestrator"]), ("orchestrator", ["router", "scanner"])]
    {
        let mut files = Vec::new();
        sources(&coordinator.join(role), &mut files);
        for file in files {
            let source = fs::read_to_string(&file).unwrap();
            let mut code = source.lines().filter(|line| !line.trim_start().starts_with("//"));
            let uses = |line: &str, other: &str| {
                let in_type = other[..1].to_uppercase() + &other[1..];
                [format!("{other}::"), format!("::{other}"), format!(".{other}"), in_type]
                    .iter()
                    .any(|it| line.contains(it))
            };
            assert_eq!(
                code.find(|line| unknown.iter().any(|other| uses(line, other))),
                None,
                "{}",
                file.display()
            );
        }
    }
}

#[test]
fn the_log_uses_nothing_of_the_core_but_two_names_and_planted_bugs() {
    let mut files = Vec::new();
    sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("crates/core/src/log"), &mut files);
    for file in files {
        let source = fs::read_to_string(&file).unwrap();
        for path in source.split("crate::").skip(1) {
            let allowed = ["log::", "mutants::", "ring::node::Moment;", "ring::node::{Generation, Moment};"];
            assert!(
                allowed.iter().any(|start| path.starts_with(start)),
                "{} uses {path:.30}",
                file.display()
            );
        }
    }
}

/// Filters of logs name the paths of `thrifty`. Without a target, an event would have the name of its own crate.
#[test]
fn events_of_the_other_crates_have_targets_below_thrifty() {
    let mut files = Vec::new();
    sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("crates"), &mut files);
    for file in files {
        let source = fs::read_to_string(&file).unwrap();
        for level in ["error", "warn", "info", "debug", "trace"] {
            for arguments in source.split(&format!("{level}!(")).skip(1) {
                assert!(arguments.trim_start().starts_with("target: \"thrifty::"), "{}", file.display());
            }
        }
    }
}

#[test]
fn the_check_sees_paths_in_code_and_not_in_comments() {
    let source = "use crate::core::ring::node;\n// crate::store\nlet x = crate::wire::convert::y();";
    assert_eq!(named(source), [(1, "core".into()), (3, "wire".into())]);
}
