//! Lays out the help of every program: under headings, and as wide as the terminal.
//!
//! `-h` has the first sentence about each option, and `--help` has all.

use clap::builder::StyledStr;
use clap::{Arg, Command};
use std::io::IsTerminal;

/// Headings, each with the names of its commands, or in a program without commands with the ids of its options.
pub type Headings = [(&'static str, &'static [&'static str])];

/// The width of the examples. Lines are no longer than this, also on a wider terminal or without one.
const COLUMNS: usize = 120;

/// Prepares a program's command for printing its help.
pub(super) fn laid_out(command: Command, headings: &Headings) -> Command {
    let command = fitted(in_two_lengths(command));
    if command.has_subcommands() && !headings.is_empty() {
        return grouped(command, headings);
    }
    command.mut_args(|option| {
        match headings.iter().find(|(_, ids)| ids.contains(&option.get_id().as_str())) {
            Some((heading, _)) => option.help_heading(*heading),
            None => option,
        }
    })
}

fn fitted(command: Command) -> Command {
    if std::io::stdout().is_terminal() {
        command.max_term_width(COLUMNS)
    } else {
        command.term_width(COLUMNS)
    }
}

fn in_two_lengths(command: Command) -> Command {
    let width = rustix::termios::tcgetwinsize(std::io::stdout()).map_or(COLUMNS, |size| size.ws_col.into());
    let notes = command.get_after_help().map(|notes| reflowed(&notes.to_string(), width));
    let hides_some = command.get_arguments().any(Arg::is_hide_short_help_set);
    let command = match notes {
        Some(notes) if hides_some => {
            command.after_help("`--help` has more options, and examples.").after_long_help(notes)
        }
        Some(notes) => command.after_help(notes),
        None => command,
    };
    command.mut_args(shortened).mut_subcommands(in_two_lengths)
}

fn shortened(option: Arg) -> Arg {
    let text = option.get_help().map(ToString::to_string).unwrap_or_default();
    match text.split_once(". ").filter(|_| option.get_long_help().is_none()) {
        Some((first, _)) => option.help(first.to_owned()).long_help(text.clone()),
        None => option,
    }
}

/// Whether a paragraph is set in columns, so that its line breaks have to stay.
pub(super) fn has_columns(paragraph: &str) -> bool {
    paragraph.lines().any(|line| line.starts_with(' '))
}

/// Joins the lines of each paragraph of prose, which would be ragged if they were broken once more.
fn reflowed(text: &str, width: usize) -> String {
    let joined = |it: &str| if has_columns(it) { narrowed(it, width) } else { it.replace('\n', " ") };
    text.split("\n\n").map(joined).collect::<Vec<_>>().join("\n\n")
}

/// If examples are too wide, moves each explanation below its command. Broken where it is, it would look like one.
fn narrowed(paragraph: &str, width: usize) -> String {
    if !paragraph.starts_with("Example") || paragraph.lines().all(|line| line.chars().count() <= width) {
        return paragraph.to_owned();
    }
    let moved = |line: &str| match line.trim_start().split_once("  ") {
        _ if line.starts_with("      ") => format!("      {}", line.trim_start()),
        Some((command, explanation)) => format!("  {command}\n      {}", explanation.trim_start()),
        None => line.to_owned(),
    };
    paragraph.lines().map(moved).collect::<Vec<_>>().join("\n")
}

/// Lists the subcommands under headings. Clap has only one heading for them, so each list is the help of a command of
/// its own.
fn grouped(command: Command, headings: &Headings) -> Command {
    let mut template = StyledStr::from("{about-with-newline}\n{usage-heading} {usage}\n\n");
    for (heading, names) in headings {
        let members = names
            .iter()
            .enumerate()
            .filter_map(|(at, name)| Some(command.find_subcommand(name)?.clone().display_order(at)));
        let list = Command::new(*heading).subcommands(members).subcommand_help_heading(*heading);
        let list = list.disable_help_flag(true).disable_help_subcommand(true).help_template("{all-args}");
        template.push_str(&format!("{}\n", fitted(list).render_help().ansi()));
    }
    let header = command.get_styles().get_header();
    template.push_str(&format!("{header}Options:{header:#}\n{{options}}{{after-help}}"));
    command.help_template(template)
}

/// The options or subcommands that are shown, but stand under no heading. The tests of each program ask for them.
pub fn without_heading(command: &Command, headings: &Headings) -> Vec<String> {
    let options = command.get_arguments().filter(|it| !it.is_positional()).map(|it| it.get_id().as_str());
    let names: Vec<&str> = match command.has_subcommands() {
        true => command.get_subcommands().map(Command::get_name).collect(),
        false => options.collect(),
    };
    let has_none = |name: &&str| headings.iter().all(|(_, all)| !all.contains(name));
    names.into_iter().filter(has_none).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_narrow_terminal_has_the_explanations_below_the_examples() {
        let wide = "Examples:\n  tool a    does this\n  tool b --long\n            does that";
        assert_eq!(reflowed(wide, 21), wide);
        assert_eq!(
            reflowed(wide, 20),
            "Examples:\n  tool a\n      does this\n  tool b --long\n      does that"
        );
    }
}
