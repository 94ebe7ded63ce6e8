//! Warns of options that have no effect on this node.
//!
//! The command line refuses most of these combinations. A file for `--config` can have them, and may serve several
//! kinds of nodes.

use super::options::OF_THE_STORE;
use crate::core::ring::layout::Kind;
use clap::{Arg, ArgMatches, Command};

/// Options that need a data directory.
const OF_THE_DISK: [&str; 4] = ["data_dir", "disk_reserve", "scrub_every", "salvage"];

/// One line for each such option. `command` has the program's own defaults, not those of a file.
pub(super) fn warnings(kind: Kind, command: &Command, matches: &ArgMatches) -> Vec<String> {
    let in_memory = matches.get_flag("memory");
    let warning = |option: &Arg| {
        let when = match option.get_id().as_str() {
            id if kind == Kind::Location && OF_THE_STORE.contains(&id) => "on a node that stores no keys",
            id if in_memory && OF_THE_DISK.contains(&id) => "with --memory, which writes nothing to disk",
            "max_memory" if !in_memory => "without --memory",
            "port" if matches.contains_id("listen") => "with --listen",
            _ => return None,
        };
        let name = option.get_long()?;
        is_changed(option, matches).then(|| format!("--{name} has no effect {when}: leave it out"))
    };
    command.get_arguments().filter_map(warning).collect()
}

/// Whether an option differs from its default. A file from `--print-config` has all the defaults.
fn is_changed(option: &Arg, matches: &ArgMatches) -> bool {
    let id = option.get_id().as_str();
    let defaults = option.get_default_values().iter().map(|value| value.as_os_str());
    match option.get_action().takes_values() {
        true => matches.get_raw(id).is_some_and(|values| values.ne(defaults)),
        false => matches.get_flag(id),
    }
}
