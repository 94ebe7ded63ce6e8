//! The table of all commands. The compiler joins the families, and sorts them by name.

use super::{Spec, data, node};

const FAMILIES: &[&[Spec]] = &[
    data::expiry::COMMANDS,
    data::hashes::COMMANDS,
    data::keys::COMMANDS,
    data::lists::COMMANDS,
    data::sets::COMMANDS,
    data::sorted_sets::COMMANDS,
    data::streams::COMMANDS,
    data::strings::COMMANDS,
    node::all_keys::COMMANDS,
    node::connection::COMMANDS,
    node::pubsub::COMMANDS,
    node::scripts::COMMANDS,
    node::sentinel::COMMANDS,
    node::server::COMMANDS,
    node::transactions::COMMANDS,
];

/// Each command with the [`sort_key`] of its name, in their order.
static TABLE: [(u128, &Spec); count()] = sorted();

impl Spec {
    /// The command of this name, in any case.
    pub fn named(name: &[u8]) -> Option<&'static Spec> {
        let position = TABLE.binary_search_by_key(&sort_key(name), |(key, _)| *key).ok()?;
        let (_, spec) = TABLE[position];
        (spec.name.len() == name.len()).then_some(spec)
    }

    /// All commands, in the order of their names.
    pub fn all() -> impl Iterator<Item = &'static Spec> {
        TABLE.iter().map(|(_, spec)| *spec)
    }
}

/// The first 16 bytes of a name in lower case. These numbers have the order of the names, and are quicker to compare.
const fn sort_key(name: &[u8]) -> u128 {
    let mut key = 0_u128;
    let mut at = 0;
    while at < name.len() && at < size_of::<u128>() {
        key = key << 8 | name[at].to_ascii_lowercase() as u128;
        at += 1;
    }
    key.unbounded_shl(u128::BITS - 8 * at as u32)
}

const fn count() -> usize {
    let mut count = 0;
    let mut families = FAMILIES;
    while let [family, rest @ ..] = families {
        count += family.len();
        families = rest;
    }
    count
}

/// An insertion sort, because constants can use neither iterators nor `sort`.
const fn sorted() -> [(u128, &'static Spec); count()] {
    let mut table = [(0, &FAMILIES[0][0]); count()];
    let mut filled = 0;
    let mut families = FAMILIES;
    while let [family, other_families @ ..] = families {
        let mut specs = *family;
        while let [spec, other_specs @ ..] = specs {
            assert!(spec.name.len() <= size_of::<u128>(), "the name of a command has at most 16 bytes");
            let key = sort_key(spec.name.as_bytes());
            let mut at = filled;
            while at > 0 && table[at - 1].0 >= key {
                assert!(table[at - 1].0 != key, "a command is declared twice");
                table[at] = table[at - 1];
                at -= 1;
            }
            table[at] = (key, spec);
            filled += 1;
            specs = other_specs;
        }
        families = other_families;
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::{InMulti, Runs, left_out};
    use std::collections::BTreeSet;

    #[test]
    fn each_command_is_found_by_its_name_in_any_case() {
        assert!(Spec::all().is_sorted_by(|first, second| first.name < second.name));
        for name in Spec::all().map(|spec| spec.name) {
            assert_eq!(name, name.to_lowercase());
            assert_eq!(Spec::named(name.to_uppercase().as_bytes()).map(|spec| spec.name), Some(name));
            assert!(Spec::named(format!("{name}\0").as_bytes()).is_none());
            assert_eq!(left_out(name), None);
        }
    }

    #[test]
    fn a_multi_queues_all_commands_but_those_that_control_the_session() {
        for spec in Spec::all() {
            let is_queued = matches!(spec.in_multi, InMulti::Queued(_));
            assert_ne!(is_queued, matches!(spec.runs, Runs::Control(_)), "{}", spec.name);
        }
    }

    /// The commands in the first table of the manual's section. Options and subcommands stand in parentheses.
    fn commands_in_the_manual() -> BTreeSet<String> {
        let manual = include_str!("../../../../docs/reference/redis.md");
        let (_, section) = manual.split_once("## What works\n\n").unwrap();
        let mut names = BTreeSet::new();
        for row in section.lines().take_while(|line| line.starts_with('|')) {
            let mut depth = 0;
            for (position, piece) in row.split('`').enumerate() {
                if position % 2 == 0 {
                    depth = depth + piece.matches('(').count() - piece.matches(')').count();
                } else if depth == 0 {
                    names.insert(piece.split(' ').next().unwrap().to_lowercase());
                }
            }
        }
        names
    }

    #[test]
    fn the_manual_lists_exactly_the_commands_of_the_table() {
        let declared = BTreeSet::from_iter(Spec::all().map(|spec| spec.name.to_owned()));
        let listed = commands_in_the_manual();
        let differing = Vec::from_iter(declared.symmetric_difference(&listed));
        assert!(differing.is_empty(), "only one of the table and docs/reference/redis.md has {differing:?}");
    }
}
