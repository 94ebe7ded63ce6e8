//! Finds environment variables that are meant for a program, and don't reach it as they are written.
//!
//! Without its variable, a program uses a default, such as the ring on this machine or an empty directory. It would then
//! acknowledge writes in the wrong ring. No message shows a value, which may be a secret.

use clap::error::ErrorKind;
use clap::{Arg, Command};
use std::ffi::OsString;

/// The beginning of all variables of thrifty.
pub const PREFIX: &str = "THRIFTY_";

/// The beginnings of variables that resemble those of a program, and are meant for another one: that of the Debian
/// package, those that `storectl` gives to a command, one of nodes, and those of Apache Thrift.
const OF_OTHERS: [&str; 6] =
    ["THRIFTY_ARGS", "THRIFTY_LOCK_", "THRIFTY_SHARD", "THRIFTY_WATCH_", "THRIFTY_TLS_MODE", "THRIFT_"];

/// Words that people add to a name, leave out or confuse, as in `THRIFTY_RING_NAME` and `THRIFTY_DATA_PATH`.
const ENDINGS: [&str; 13] = [
    "DIR",
    "DIRECTORY",
    "FOLDER",
    "PATH",
    "FILE",
    "NAME",
    "ADDR",
    "ADDRESS",
    "ADDRESSES",
    "HOST",
    "HOSTS",
    "LIST",
    "URL",
];

/// From this number of letters on, a name may have two typos. A shorter one would then be another word.
const LONG_NAME: usize = "THRIFTYREPLICAS".len();

/// No near miss has more bytes. The limit bounds the time for comparing names.
const MAX_NAME_BYTES: usize = 64;

/// The option that chooses a ring, and has no variable.
const DISCOVER: &str = "discover";

/// The variables of this process. Empty ones count as unset.
pub fn all() -> impl Iterator<Item = (String, String)> {
    let text = |text: OsString| text.to_string_lossy().into_owned();
    let set = std::env::vars_os().filter(|(_, value)| !value.is_empty());
    set.map(move |(name, value)| (text(name), text(value)))
}

/// Ends a tool if a variable for it is misspelt, or has quotes around its value.
pub(super) fn check(mut command: Command) {
    let mistake = |(name, value): (String, String)| {
        if has_quotes(&value) && is_read_by(&command, &name) {
            return Some(format!("{name} has quotes, which count as part of the value: leave them out"));
        }
        misspelt(&command, &name, &value)
    };
    if let Some(why) = all().find_map(mistake) {
        command.error(ErrorKind::ValueValidation, why).exit();
    }
}

/// What to say if the name of a variable is a near miss of one that `command` reads.
pub fn misspelt(command: &Command, name: &str, value: &str) -> Option<String> {
    let letters = letters_of(name);
    // One typo leaves one of these halves of the prefix, which spares most variables the comparisons.
    let has_prefix = letters.contains("THR") || letters.contains("FTY");
    if name.len() > MAX_NAME_BYTES || !has_prefix || is_of_others(name, value) {
        return None;
    }
    let mut nearest: Option<(usize, String)> = None;
    for option in options(command) {
        let (variable, advice) = match option.get_env().and_then(|variable| variable.to_str()) {
            Some(variable) if variable == name => return None,
            Some(variable) => (variable, format!("did you mean {variable}?")),
            None if option.get_id() == DISCOVER => {
                ("THRIFTY_DISCOVER", "give --discover on the command line".to_owned())
            }
            None => continue,
        };
        if let Some(typos) = typos(&letters, &letters_of(variable))
            && nearest.as_ref().is_none_or(|(fewest, _)| typos < *fewest)
        {
            nearest = Some((typos, advice));
        }
    }
    nearest.map(|(_, advice)| without_effect(name, &advice))
}

/// Whether a value begins with a quote, which a shell would have taken out.
pub fn has_quotes(value: &str) -> bool {
    value.trim_start().starts_with(['"', '\''])
}

/// Says that a variable has no effect.
pub fn without_effect(name: &str, advice: &str) -> String {
    format!("the environment variable {name} is no option, and has no effect: {advice}")
}

/// Whether an option of `command` has this variable.
pub fn is_read_by(command: &Command, name: &str) -> bool {
    options(command).iter().any(|option| option.get_env().is_some_and(|variable| variable == name))
}

/// Whether a variable is meant for another program, or Kubernetes has set it for a service.
pub fn is_of_others(name: &str, value: &str) -> bool {
    let is_of_kubernetes = name.ends_with("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
        || name.contains("_PORT")
            && (name.contains("_TCP") || name.contains("_UDP") || value.contains("://"));
    is_of_kubernetes || OF_OTHERS.iter().any(|start| name.starts_with(start))
}

/// The options of a command and of all its subcommands.
fn options(command: &Command) -> Vec<&Arg> {
    command.get_arguments().chain(command.get_subcommands().flat_map(options)).collect()
}

/// A name in capitals, without its separators.
fn letters_of(name: &str) -> String {
    name.replace(['_', '-', '.', ' '], "").to_ascii_uppercase()
}

/// How many typos lie between two names, if one is a near miss of the other.
fn typos(given: &str, meant: &str) -> Option<usize> {
    let typos = strsim::osa_distance(given, meant);
    let allowed = if meant.len() >= LONG_NAME { 2 } else { 1 };
    (typos <= allowed || stem(given) == stem(meant)).then_some(typos)
}

/// A name without the one of the [`ENDINGS`] that it has, unless that is all that follows the prefix.
fn stem(name: &str) -> &str {
    let stem = ENDINGS.iter().find_map(|ending| name.strip_suffix(ending));
    stem.filter(|stem| stem.len() >= PREFIX.len()).unwrap_or(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn said(name: &str, value: &str) -> Option<String> {
        let option = |variable: &'static str| Arg::new(variable).env(variable);
        let variables = ["THRIFTY_PEER", "THRIFTY_RING", "THRIFTY_TLS", "THRIFTY_PORT", "THRIFTY_NAME"];
        let command = Command::new("tool").args(variables.map(option)).arg(Arg::new(DISCOVER));
        misspelt(&command.subcommand(Command::new("sub").arg(option("THRIFTY_DATA_DIR"))), name, value)
    }

    #[test]
    fn a_near_miss_is_named_with_its_correction() {
        for (names, advice) in [
            ("THRIFTY_PEERS thrifty_peer TRIFTY_PEER THRIFTY_PERE THRIFTY_PEER_ADDRESS", "THRIFTY_PEER?"),
            ("THRIFTY_DATADIR THRIFTY_DATA THRIFTY_DATA_PATH THRIFTY_DATA-DIR", "THRIFTY_DATA_DIR?"),
            ("THRIFTY_RING_NAME", "THRIFTY_RING?"),
            ("THRIFTY_DISCOVER THRIFTY_DISCOVERY", "give --discover on the command line"),
        ] {
            for name in names.split(' ') {
                let said = said(name, "secret").unwrap_or_default();
                assert!(said.contains(name) && said.ends_with(advice) && !said.contains("secret"), "{name}");
            }
        }
    }

    #[test]
    fn other_variables_are_no_near_miss() {
        let names = "THRIFTY_PEER PEERS THRIFT_PORT THRIFTY_HOST THRIFTY_NAMESPACE THRIFTY_VERSION THRIFTY_TLS_MODE \
                     THRIFTY_LOCK_TOKEN THRIFTY_PEER_SERVICE_HOST THRIFTY_PORT_9900_TCP_ADDR";
        for name in names.split(' ') {
            assert_eq!(said(name, "1"), None);
        }
        assert_eq!(said("THRIFTY_0_PORT", "tcp://10.0.0.1:9900"), None);
    }
}
