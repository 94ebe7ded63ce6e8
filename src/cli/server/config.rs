//! The configuration file of a node, `--config FILE`.
//!
//! It is in TOML, and can have every option of the command line that is a lasting setting, by its long name. The
//! command line wins over the environment, and both win over the file. So a setting in the file is ignored if an option
//! is given that can't be combined with it.
//!
//! A relative `data-dir` starts at the file's directory, so that the node finds its data from any working directory.

use super::place::is_new;
use crate::cli::setting::stray;
use crate::text::{decode, excerpt};
use clap::builder::OsStr;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};
use std::any::TypeId;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use toml::{Table, Value};

/// The largest file. One with all options and their comments has a few kilobytes.
const MAX_BYTES: u64 = 1 << 20;

/// From this Jaro similarity on, a name is taken for a misspelt option. Only so many of its characters count.
const SIMILAR: f64 = 0.8;
const LONGEST_NAME: usize = 64;

/// Options that are no lasting settings.
const FOR_ONE_START: [&str; 6] = ["help", "version", "config", "print_config", "bootstrap", "replace"];

/// The argument that can take the place of these options.
const PLACE: (&str, [&str; 2]) = ("place", ["port", "listen"]);

/// The settings of a file, by the ids of their options.
#[derive(Default)]
pub(super) struct Config {
    path: PathBuf,
    settings: BTreeMap<String, Vec<String>>,
}

/// Whether an option can be in the file.
fn is_setting(option: &Arg) -> bool {
    option.get_long().is_some() && !FOR_ONE_START.contains(&option.get_id().as_str())
}

/// The option that a user most likely means by a name that is none.
pub(super) fn similar<'a>(command: &'a Command, name: &str) -> Option<&'a Arg> {
    let name = String::from_iter(name.chars().take(LONGEST_NAME)).to_ascii_lowercase().replace('_', "-");
    let scored = command.get_arguments().filter_map(|it| Some((strsim::jaro(it.get_long()?, &name), it)));
    scored.filter(|(score, _)| *score >= SIMILAR).max_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, it)| it)
}

/// Whether an option was given on the command line or in the environment.
fn is_given(matches: &ArgMatches, option: &Arg) -> bool {
    let source = matches.value_source(option.get_id().as_str());
    matches!(source, Some(ValueSource::CommandLine | ValueSource::EnvVariable))
}

/// The values of a setting, as on the command line.
fn values(value: &Value) -> Option<Vec<String>> {
    match value {
        Value::String(text) => Some(vec![text.clone()]),
        Value::Integer(_) | Value::Float(_) | Value::Boolean(_) => Some(vec![value.to_string()]),
        Value::Array(all) => all.iter().map(values).collect::<Option<Vec<_>>>().map(|all| all.concat()),
        _ => None,
    }
}

/// Says in which line a file is wrong, and what to do.
fn explained(error: &toml::de::Error, text: &str, command: &Command) -> String {
    let message = error.message().to_owned();
    let Some(at) = error.span().map(|span| span.start.min(text.len())) else { return message };
    let before = &text.as_bytes()[..at];
    let number = 1 + before.iter().filter(|byte| **byte == b'\n').count();
    let Some((name, value)) = text.lines().nth(number - 1).and_then(|line| line.split_once('=')) else {
        return format!("line {number}: {message}");
    };
    let value = value.split(" #").next().unwrap_or_default();
    let (name, value) = (name.trim(), value.trim());
    let is_bare =
        !value.is_empty() && !value.starts_with(['"', '\'', '[', '{']) && !message.contains("duplicate");
    let option = command.get_arguments().find(|option| option.get_long() == Some(name));
    let why = match option.map(|option| option.get_action().takes_values()) {
        Some(false) if is_bare => "it has to be true or false".into(),
        Some(true) if is_bare => format!("put the text in quotes: {name} = \"{value}\""),
        _ => message,
    };
    format!("line {number}, {name}: {why}")
}

impl Config {
    /// Reads the file that the command line or the environment names, if any. Its settings become the defaults of the
    /// command.
    pub(super) fn apply(command: Command) -> Result<(Command, Self), String> {
        Config::apply_to(command, std::env::args_os())
    }

    fn apply_to<A: Into<OsString> + Clone>(
        command: Command,
        arguments: impl IntoIterator<Item = A>,
    ) -> Result<(Command, Self), String> {
        // Errors are reported when the command line is read again.
        let given = command.clone().ignore_errors(true).try_get_matches_from(arguments);
        let path = given.as_ref().ok().and_then(|given| given.get_one::<PathBuf>("config").cloned());
        let (Some(path), Ok(given)) = (path, given) else { return Ok((command, Config::default())) };
        let wrong = |why: String| format!("{}: {}", path.display(), excerpt(why));
        let text = read(&path).map_err(|error| wrong(error.to_string()))?;
        let table: Table =
            text.parse().map_err(|error: toml::de::Error| wrong(explained(&error, &text, &command)))?;
        let mut settings = BTreeMap::new();
        for (name, value) in &table {
            let Some(option) = command.get_arguments().find(|option| option.get_long() == Some(name)) else {
                let advice = match similar(&command, name).and_then(Arg::get_long) {
                    Some(long) => format!("did you mean {long:?}?"),
                    None => "see the long options in --help".into(),
                };
                return Err(wrong(format!("there is no setting called {name:?}: {advice}")));
            };
            if !is_setting(option) {
                return Err(wrong(format!(
                    "{name:?} is for one start only: give --{name} on the command line"
                )));
            }
            if !option.get_action().takes_values() && !value.is_bool() {
                return Err(wrong(format!("{name} has to be true or false")));
            }
            let is_count = |kind| option.get_value_parser().type_id() == kind;
            if value.is_float() && [TypeId::of::<u16>(), TypeId::of::<u32>()].into_iter().any(is_count) {
                return Err(wrong(format!("{name} has to be a whole number")));
            }
            let Some(mut values) = values(value) else {
                let kinds = "a text, a number, true or false, or a list of these";
                return Err(wrong(format!("{name} has to be {kinds}")));
            };
            let id = option.get_id().as_str();
            let excludes = |one: &Arg, other: &Arg| command.get_arg_conflicts_with(one).contains(&other);
            let replaces = |other: &Arg| {
                let takes_place = other.get_id() == PLACE.0 && PLACE.1.contains(&id);
                takes_place || excludes(option, other) || excludes(other, option)
            };
            if command.get_arguments().any(|other| is_given(&given, other) && replaces(other)) {
                continue;
            }
            if id == "data_dir" && !is_given(&given, option) {
                for value in &mut values {
                    *value = data_dir_beside(&path, value)?;
                }
            }
            settings.insert(id.to_owned(), values);
        }
        let with_defaults = |option: Arg| match settings.get(option.get_id().as_str()) {
            Some(values) => option.default_values(values.iter().map(OsStr::from).collect::<Vec<_>>()),
            None => option,
        };
        Ok((command.mut_args(with_defaults), Config { path, settings }))
    }

    /// The name of the file, if it gives an option this value.
    pub(super) fn source(&self, option: &Arg, value: &str) -> Option<String> {
        let values = self.settings.get(option.get_id().as_str())?;
        values.iter().any(|given| given.contains(value)).then(|| self.path.display().to_string())
    }

    /// An option as the user has given it: `--data-dir`, `THRIFTY_DATA_DIR` or `data-dir in node.toml`.
    pub(super) fn name_of(&self, option: &Arg, matches: &ArgMatches) -> String {
        let (id, long) = (option.get_id().as_str(), option.get_long().unwrap_or_default());
        match (matches.value_source(id), option.get_env()) {
            (Some(ValueSource::EnvVariable), Some(variable)) => variable.display().to_string(),
            (Some(ValueSource::DefaultValue), _) if self.settings.contains_key(id) => {
                format!("{long} in {}", self.path.display())
            }
            _ => format!("--{long}"),
        }
    }

    /// All settings with their sources, as a file that `--config` can read.
    pub(super) fn describe(&self, command: &Command, matches: &ArgMatches) -> String {
        let mut lines = Vec::new();
        for option in command.get_arguments().filter(|option| is_setting(option) && !option.is_hide_set()) {
            let (id, name) = (option.get_id().as_str(), option.get_long().unwrap_or_default());
            let value = match option.get_action().takes_values() {
                false => Some(Value::Boolean(matches.get_flag(id))),
                true => {
                    let raw = matches.get_raw(id).into_iter().flatten();
                    let mut all: Vec<_> =
                        raw.map(|value| Value::String(value.to_string_lossy().into_owned())).collect();
                    if all.len() < 2 { all.pop() } else { Some(Value::Array(all)) }
                }
            };
            let source = match matches.value_source(id) {
                Some(ValueSource::CommandLine) => "command line".into(),
                Some(ValueSource::EnvVariable) => {
                    option.get_env().unwrap_or_default().to_string_lossy().into_owned()
                }
                _ if self.settings.contains_key(id) => self.path.display().to_string(),
                _ => "default".into(),
            };
            lines.push(match value {
                Some(value) => format!("{name} = {value}  # {source}"),
                None => format!("# {name} is not set"),
            });
        }
        lines.join("\n")
    }
}

/// The data directory that a file names. Up to version 0.7.0, a relative one started at the working directory. Fails if
/// only that one has data.
fn data_dir_beside(file: &Path, value: &str) -> Result<String, String> {
    // The option's parser deals with these, and the check for mistakes with the others.
    if value.is_empty() || value.starts_with('~') || stray(value).is_some() || Path::new(value).is_absolute()
    {
        return Ok(value.to_owned());
    }
    let whole = |path: &Path| std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let beside = whole(&file.with_file_name("").join(value));
    let here = whole(Path::new(value));
    if is_new(&beside) && !is_new(&here) {
        return Err(format!(
            "data-dir in {} is relative to that file, and {} has no data, but {} has: write the whole path in the file",
            file.display(),
            beside.display(),
            here.display()
        ));
    }
    let not_text =
        |_path| format!("the path of {} is not UTF-8: write the whole path as its data-dir", file.display());
    beside.into_os_string().into_string().map_err(not_text)
}

fn read(path: &Path) -> io::Result<String> {
    let text = io::read_to_string(decode::reader(File::open(path)?)?.take(MAX_BYTES + 1))?;
    match text.len() as u64 > MAX_BYTES {
        true => {
            Err(io::Error::other(format!("it has more than {MAX_BYTES} bytes, so it is no configuration")))
        }
        false => Ok(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::server::options::Options;
    use crate::core::ring::layout::Kind;

    /// What `--print-config` prints for a file with this text and these arguments.
    fn printed(text: &str, arguments: &[&str]) -> Result<String, String> {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("node.toml");
        std::fs::write(&path, text).unwrap();
        let path = path.to_str().unwrap();
        let arguments = [&["storeserver", "--config", path], arguments].concat();
        let (command, config) = Config::apply_to(Options::command_of(Kind::Store), &arguments)?;
        let matches = command.clone().try_get_matches_from(&arguments).map_err(|error| error.to_string())?;
        Ok(config.describe(&command, &matches).replace(path, "FILE"))
    }

    #[test]
    fn the_command_line_wins_over_the_file() {
        let text =
            "listen = '127.0.0.1:9810'\nweight = 3\nmemory = true\npeer = ['a:1', 'b:2']\nring = 'fruit'\n";
        let all = printed(text, &["--ring", "nuts"]).unwrap();
        for line in [
            "listen = \"127.0.0.1:9810\"  # FILE",
            "weight = \"3\"  # FILE",
            "memory = true  # FILE",
            "peer = [\"a:1\", \"b:2\"]  # FILE",
            "ring = \"nuts\"  # command line",
            "log-level = \"info\"  # default",
            "# segments is not set",
        ] {
            assert!(all.lines().any(|printed| printed == line), "{line}: {all}");
        }
        assert!(printed(&format!("\u{feff}{text}"), &[]).is_ok());
        let again = printed(&all, &[]).unwrap();
        assert_eq!(again.lines().count(), all.lines().count(), "it can be read again");
        // These can't be combined with the address in the file.
        for port in [&["--port", "9820"][..], &["9820"]] {
            assert!(printed(text, port).unwrap().contains("# listen is not set"), "{port:?}");
        }
    }

    #[test]
    fn a_wrong_setting_is_an_error_that_names_it() {
        for (text, why) in [
            ("lsten = 'x'", "\"lsten\": did you mean \"listen\"?"),
            ("data_dir = 'x'", "did you mean \"data-dir\"?"),
            ("peers = ['x']", "did you mean \"peer\"?"),
            (&format!("{} = 1", "x".repeat(10_000)), "x…x"),
            ("bootstrap = true", "\"bootstrap\" is for one start only"),
            ("memory = 'yes'", "memory has to be true or false"),
            ("ring = { a = 1 }", "ring has to be"),
            ("x = [", "line 1, x: unclosed"),
            (
                "ring = 'x'\n\nlisten = 127.0.0.1:9905",
                "line 3, listen: put the text in quotes: listen = \"127.0.0.1:9905\"",
            ),
            ("memory = yes", "line 1, memory: it has to be true or false"),
            ("zone = rack1 # left", "zone = \"rack1\""),
            ("weight = 4\nweight = 4", "duplicate"),
            ("weight = 0", "--weight"),
            ("weight = 1.5", "weight has to be a whole number"),
        ] {
            let error = printed(text, &[]).unwrap_err();
            assert!(error.contains(why), "{text}: {error}");
        }
    }
}
