//! Finds settings that hardly mean what the user wanted.
//!
//! With some of them, a new node could begin an empty ring, so it doesn't start. A node that has its directory already
//! only warns: the mistake may be on all machines, and would then stop the ring at an upgrade.

use super::config::{Config, similar};
use crate::cli::setting::stray;
use crate::cli::variables::{self, PREFIX};
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};
use std::path::Path;

/// The options whose text is used as it is, and whether white space around it is dropped. Most other options refuse
/// what they don't understand.
const OF_ANY_TEXT: [(&str, bool); 5] =
    [("data_dir", false), ("ring", true), ("zone", true), ("service", true), ("label", true)];

/// A setting that hardly means what the user wanted.
#[derive(Debug)]
pub(super) struct Mistake {
    /// What the log says.
    pub(super) warning: String,
    /// Why a new node doesn't start with it, if it doesn't.
    pub(super) refusal: Option<String>,
}

impl From<String> for Mistake {
    fn from(warning: String) -> Self {
        Mistake { warning, refusal: None }
    }
}

/// The mistake in a variable that looks like an option of `command`, but is none.
pub(super) fn of_variable(command: &Command, name: &str, value: &str) -> Option<Mistake> {
    if let Some(why) = variables::misspelt(command, name, value) {
        return Some(Mistake { warning: why.clone(), refusal: Some(why) });
    }
    let rest = name.to_ascii_uppercase().strip_prefix(PREFIX)?.to_owned();
    if variables::is_of_others(name, value) || variables::is_read_by(command, name) {
        return None;
    }
    let advice = match similar(command, &rest).map(|option| (option.get_env(), option.get_long())) {
        Some((Some(variable), _)) => format!("did you mean {}?", variable.display()),
        Some((None, Some(long))) => format!("give --{long} on the command line"),
        _ => "--help lists the variables".into(),
    };
    Some(variables::without_effect(name, &advice).into())
}

/// The mistake in an option whose value has more in it than the user meant.
pub(super) fn of_value(option: &Arg, matches: &ArgMatches, config: &Config) -> Option<Mistake> {
    let id = option.get_id().as_str();
    let is_variable = matches.value_source(id) == Some(ValueSource::EnvVariable);
    let any_text = OF_ANY_TEXT.into_iter().find(|(of, _)| *of == id);
    let mut values = matches.get_raw(id)?.filter_map(|value| value.to_str());
    let (what, value) = values.find_map(|value| {
        let what = match any_text {
            Some((_, is_trimmed)) => stray(if is_trimmed { value.trim() } else { value }),
            None => (is_variable && variables::has_quotes(value)).then_some("quotes"),
        };
        Some((what?, value))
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
    let found = format!("{} has {what}, which counts as part of the value", config.name_of(option, matches));
    // The command line is the way into a ring that has such a name already.
    let is_typed = matches.value_source(id) == Some(ValueSource::CommandLine);
    let is_refused =
        id == "data_dir" || id == "ring" && !is_typed || is_variable && variables::has_quotes(value);
    let refusal = is_refused.then(|| format!("{found}: correct the setting"));
    Some(Mistake { warning: format!("{found}: {advice}"), refusal })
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

    fn mistake(name: &str, value: &str) -> Option<Mistake> {
        of_variable(&Options::command_of(Kind::Store), name, value)
    }

    #[test]
    fn an_unknown_variable_is_named_and_a_near_miss_is_refused() {
        for (name, advice, is_refused) in [
            ("THRIFTY_PEERS", "did you mean THRIFTY_PEER?", true),
            ("THRIFTY_DATADIR", "did you mean THRIFTY_DATA_DIR?", true),
            ("thrifty_listen", "did you mean THRIFTY_LISTEN?", true),
            ("THRIFTY_ALLOW_HOSTS", "did you mean THRIFTY_ALLOW_HOST?", true),
            ("THRIFTY_DISCOVER", "give --discover on the command line", true),
            ("THRIFTY_MEMORY", "give --memory on the command line", false),
            ("THRIFTY_QUORUM", "--help lists the variables", false),
        ] {
            let Mistake { warning: said, refusal } = mistake(name, "secret").unwrap();
            assert!(said.contains(name) && said.ends_with(advice) && !said.contains("secret"), "{said}");
            assert_eq!(refusal.is_some(), is_refused, "{name}");
        }
    }

    #[test]
    fn variables_of_other_programs_are_no_mistake() {
        for name in
            ["THRIFTY_PEER", "PEERS", "THRIFTY_ARGS", "THRIFTY_LOCK_TOKEN", "THRIFTY_PORT_9900_TCP_ADDR"]
        {
            assert!(mistake(name, "1").is_none(), "{name}");
        }
        assert!(mistake("THRIFTY_CLIENT_PORT", "tcp://10.0.0.1:9900").is_none());
    }

    #[test]
    fn no_variable_of_a_node_ends_a_tool() {
        use crate::cli::options::{Care, Connect};
        use clap::Args;
        let tool = Care::augment_args(Connect::augment_args(Command::new("tool")));
        let node = Options::command_of(Kind::Store);
        for variable in node.get_arguments().filter_map(Arg::get_env) {
            assert_eq!(variables::misspelt(&tool, variable.to_str().unwrap(), "1"), None);
        }
    }
}
