//! Reads the command line of every program, and generates its manual pages.
//!
//! `PROGRAM --generate DIRECTORY` writes manual pages and shell completions. Their paths in that directory are those
//! under `/usr/share` or `~/.local/share`. They come from the same definitions as `--help`.

use super::help::{self, Headings};
use super::secrets;
use super::setting::stray;
use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, Error, ErrorKind};
use clap::{Arg, ArgMatches, Command};
use clap_complete::Shell;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};
use std::ffi::OsString;
use std::fs;
use std::io::{self, Write};
use std::path::Path;
use thrifty_core::record::ttl::duration_ms;

/// The exit code if the files can't be written.
const UNAVAILABLE: i32 = 3;

/// Reads the program's arguments, or ends the program with a message. `section` is the section of its manual pages.
/// `file` names the file that gives an option a value, if any does.
pub fn matches(
    command: Command,
    section: &str,
    headings: &Headings,
    file: &dyn Fn(&Arg, &str) -> Option<String>,
) -> ArgMatches {
    let arguments: Vec<OsString> = std::env::args_os().skip(1).collect();
    if let [generate, directory] = &arguments[..]
        && generate == "--generate"
    {
        let Err(error) = describe(&command, section, Path::new(directory)) else { std::process::exit(0) };
        eprintln!("{}: can't write to {}: {error}", command.get_name(), Path::new(directory).display());
        std::process::exit(UNAVAILABLE);
    }
    let command = as_typed(command);
    // Few starts print the help, so only these lay it out.
    let matches = command.clone().try_get_matches().or_else(|error| match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            help::laid_out(command.clone(), headings).try_get_matches()
        }
        _ => Err(error),
    });
    matches.unwrap_or_else(|error| exit(&with_tip(with_source(error, &command, file))))
}

/// Ends the program with this error, or with the help.
fn exit(error: &Error) -> ! {
    let message = error.render().to_string();
    let without_secrets = secrets::hide_in_usage(&message);
    if !error.use_stderr() || without_secrets == message {
        error.exit();
    }
    eprint!("{without_secrets}");
    std::process::exit(error.exit_code())
}

/// Prepares a command and its subcommands for what people type.
pub fn as_typed(command: Command) -> Command {
    // A negative number is a wrong value, and no unknown option. The case is ignored only in a choice of words.
    let option = |option: Arg| match option.get_long().is_some() && option.get_action().takes_values() {
        true => unset_if_empty(option).allow_negative_numbers(true).ignore_case(true),
        false => unset_if_empty(option),
    };
    command.mut_args(option).mut_subcommands(as_typed)
}

/// What the user has typed.
fn typed() -> Vec<String> {
    std::env::args_os().map(|typed| typed.to_string_lossy().into_owned()).collect()
}

/// Adds to an error what the user may have meant.
fn with_tip(mut error: Error) -> Error {
    let typed = typed();
    let is_time = |pair: &[String]| pair[0].parse::<f64>().is_ok() && duration_ms(&pair.concat()).is_some();
    let parted = typed.windows(2).find(|pair| is_time(pair) && pair[1].parse::<f64>().is_err());
    let wants_value = match error.get(ContextKind::InvalidArg) {
        Some(ContextValue::Strings(missing)) => missing.iter().any(|name| name == "<VALUE>"),
        _ => false,
    };
    let tip = match error.kind() {
        ErrorKind::MissingRequiredArgument if wants_value => {
            "`-` as the value reads it from stdin".to_owned()
        }
        ErrorKind::UnknownArgument | ErrorKind::MissingRequiredArgument => match parted {
            Some(pair) => format!("write a time as one word: {}", pair.concat()),
            None => return error,
        },
        _ => return error,
    };
    error.remove(ContextKind::Suggested);
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![StyledStr::from(tip)]));
    error
}

/// Adds to an error where the wrong value comes from, if it isn't on the command line.
fn with_source(mut error: Error, command: &Command, file: &dyn Fn(&Arg, &str) -> Option<String>) -> Error {
    let context = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => Some(text.clone()),
        _ => None,
    };
    let wrong = (context(ContextKind::InvalidArg), context(ContextKind::InvalidValue));
    let (Some(option), Some(value)) = wrong else { return error };
    let entries = |typed: &String| typed.split([',', '=']).any(|entry| entry.trim() == value.trim());
    if typed().iter().any(|typed| *typed == value || entries(typed)) {
        return error;
    }
    let mut command = command.clone();
    command.build();
    let options = command.get_arguments().chain(command.get_subcommands().flat_map(Command::get_arguments));
    let source = options.filter(|known| known.to_string() == option).find_map(|known| {
        let name = known.get_env().filter(|name| std::env::var_os(name).is_some());
        let from_environment =
            |name: &std::ffi::OsStr| format!("the environment variable {}", name.display());
        name.map(from_environment).or_else(|| file(known, &value))
    });
    if let Some(source) = source {
        let stray = stray(&value).map(|what| format!(", and has {what}")).unwrap_or_default();
        let tip = StyledStr::from(format!("the value comes from {source}{stray}"));
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip]));
    }
    error
}

/// An environment variable that is set but empty counts as unset.
fn unset_if_empty(argument: Arg) -> Arg {
    let empty = |name| std::env::var_os(name).is_some_and(|value| value.is_empty());
    if argument.get_env().is_some_and(empty) { argument.env(None::<&str>) } else { argument }
}

fn describe(command: &Command, section: &str, share: &Path) -> io::Result<()> {
    let name = command.get_name().to_owned();
    for (shell, folder, file) in [
        (Shell::Bash, "bash-completion/completions", name.clone()),
        (Shell::Zsh, "zsh/vendor-completions", format!("_{name}")),
        (Shell::Fish, "fish/vendor_completions.d", format!("{name}.fish")),
    ] {
        let folder = share.join(folder);
        fs::create_dir_all(&folder)?;
        let mut script = Vec::new();
        clap_complete::generate(shell, &mut command.clone(), &name, &mut script);
        fs::write(folder.join(file), script)?;
    }
    let pages = share.join(format!("man/man{section}"));
    fs::create_dir_all(&pages)?;
    let mut command = command.clone().disable_help_subcommand(true);
    command.build();
    write_pages(&command, section, &pages)
}

/// Writes the page of a command, and of each of its subcommands.
fn write_pages(command: &Command, section: &str, folder: &Path) -> io::Result<()> {
    let examples = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let page = Man::new(command.clone().after_help(None::<&str>)).section(section);
    let page = page.source(concat!("thrifty ", env!("CARGO_PKG_VERSION")));
    let mut file = fs::File::create(folder.join(page.get_filename()))?;
    page.render(&mut file)?;
    let mut more = Roff::default();
    for paragraph in examples.split("\n\n").filter(|paragraph| !paragraph.is_empty()) {
        let (heading, text) = match paragraph.split_once('\n') {
            Some(("Example:" | "Examples:", text)) => ("EXAMPLES", text),
            _ => match paragraph.strip_prefix("Exit codes: ") {
                Some(text) => ("EXIT STATUS", text),
                None => ("NOTES", paragraph),
            },
        };
        let as_it_is = help::has_columns(text);
        more.control("SH", [heading]);
        if as_it_is {
            more.control("nf", []);
        }
        for line in text.lines() {
            more.text([roman(line)]);
        }
        if as_it_is {
            more.control("fi", []);
        }
    }
    more.to_writer(&mut file)?;
    file.flush()?;
    command
        .get_subcommands()
        .filter(|sub| !sub.is_hide_set())
        .try_for_each(|sub| write_pages(sub, section, folder))
}
