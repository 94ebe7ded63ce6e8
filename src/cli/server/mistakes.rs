//! Warns of settings that a node accepts, but that hardly mean what the user wanted. Earlier versions started with
//! them, so it still does.

use super::config::{Config, similar};
use crate::cli::setting::stray;
use clap::{Arg, ArgMatches, Command};
use std::path::Path;

const PREFIX: &str = "THRIFTY_";

/// The beginnings of variables that are not meant for a node: that of the Debian package, and those that `storectl`
/// gives to a command.
const OF_OTHERS: [&str; 4] = ["ARGS", "LOCK_", "SHARD", "WATCH_"];

/// The options whose text is used as it is, and whether white space around it is dropped. Other options refuse what
/// they don't understand.
const OF_ANY_TEXT: [(&str, bool); 5] =
    [("data_dir", false), ("ring", true), ("zone", true), ("service", true), ("label", true)];

/// One line for each of these variables that looks like an option of `command`, but is none. It never shows a value,
/// which may be a secret.
pub(super) fn of_variables(
    command: &Command,
    variables: impl Iterator<Item = (String, String)>,
) -> Vec<String> {
    let is_known =
        |name: &str| command.get_arguments().any(|option| option.get_env().is_some_and(|it| it == name));
    let warning = |(name, value): (String, String)| {
        let rest = name.to_ascii_uppercase().strip_prefix(PREFIX)?.to_owned();
        let is_of_others =
            OF_OTHERS.iter().any(|start| rest.starts_with(start)) || is_of_kubernetes(&rest, &value);
        if value.is_empty() || is_of_others || is_known(&name) {
            return None;
        }
        let advice = match similar(command, &rest).map(|option| (option.get_env(), option.get_long())) {
            Some((Some(variable), _)) => format!("did you mean {}?", variable.display()),
            Some((None, Some(long))) => format!("give --{long} on the command line"),
            _ => "--help lists the variables".into(),
        };
        Some(format!("the environment variable {name} is no option, and has no effect: {advice}"))
    };
    variables.filter_map(warning).collect()
}

/// Whether Kubernetes has set it for a service whose name begins with `thrifty`.
fn is_of_kubernetes(rest: &str, value: &str) -> bool {
    rest.contains("SERVICE_HOST")
        || rest.contains("SERVICE_PORT")
        || rest.contains("_TCP")
        || value.starts_with("tcp://")
}

/// One line for each value that has more in it than the user meant.
pub(super) fn of_values(command: &Command, matches: &ArgMatches, config: &Config) -> Vec<String> {
    let warning = |option: &Arg| {
        let (id, is_trimmed) = OF_ANY_TEXT.into_iter().find(|(id, _)| option.get_id() == id)?;
        let (what, value) = matches.get_raw(id)?.find_map(|value| {
            let value = value.to_str()?;
            Some((stray(if is_trimmed { value.trim() } else { value })?, value))
        })?;
        let advice = match id {
            "data_dir" => {
                let whole = std::path::absolute(value).unwrap_or_else(|_| value.into());
                format!(
                    "the data is in {whole:?}. Stop the node, move that directory, and then correct the setting"
                )
            }
            "ring" => "nodes and tools have to use the same name. Correct it only for a new ring".into(),
            _ => format!("the node uses {value:?}. Correct the setting, and restart it"),
        };
        Some(format!(
            "{} has {what}, which counts as part of the value: {advice}",
            config.name_of(option, matches)
        ))
    };
    command.get_arguments().filter_map(warning).collect()
}

/// What to say if a node is about to make the directory that `setting` names. A relative path leads elsewhere after a
/// start from another working directory.
pub(super) fn of_new_directory(setting: &str, path: &Path) -> Option<String> {
    let whole = std::path::absolute(path).ok().filter(|_| path.is_relative() && !path.exists())?;
    Some(format!(
        "making the data directory {}: {setting} is relative to the working directory. If this node has its data \
         elsewhere, stop it and give the whole path",
        whole.display()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::server::options::Options;
    use crate::core::ring::layout::Kind;

    fn warning(name: &str, value: &str) -> String {
        of_variables(&Options::command_of(Kind::Store), [(name.into(), value.into())].into_iter()).concat()
    }

    #[test]
    fn a_misspelt_variable_is_named_with_its_correction() {
        for (name, advice) in [
            ("THRIFTY_PEERS", "did you mean THRIFTY_PEER?"),
            ("THRIFTY_DATADIR", "did you mean THRIFTY_DATA_DIR?"),
            ("thrifty_listen", "did you mean THRIFTY_LISTEN?"),
            ("THRIFTY_ALLOW_HOSTS", "did you mean THRIFTY_ALLOW_HOST?"),
            ("THRIFTY_DISCOVER", "give --discover on the command line"),
            ("THRIFTY_QUORUM", "--help lists the variables"),
        ] {
            let said = warning(name, "secret");
            assert!(said.contains(name) && said.ends_with(advice) && !said.contains("secret"), "{said}");
        }
    }

    #[test]
    fn variables_of_other_programs_are_no_mistake() {
        for name in
            ["THRIFTY_PEER", "PEERS", "THRIFTY_ARGS", "THRIFTY_LOCK_TOKEN", "THRIFTY_PORT_9900_TCP_ADDR"]
        {
            assert_eq!(warning(name, "1"), "");
        }
        assert_eq!(
            [warning("THRIFTY_PEERS", ""), warning("THRIFTY_CLIENT_PORT", "tcp://10.0.0.1:9900")],
            [""; 2]
        );
    }
}
