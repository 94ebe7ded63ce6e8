//! Keeps a `MULTI` in one piece.
//!
//! Its commands for keys are one transaction. A command for all keys can't be part of that, because it would have to
//! lock the whole ring. So it runs before the transaction or after it, and its reply keeps its position in the list.
//! A query may pass only writes that can't change its reply. If it has such writes on both sides, the `MULTI` is refused.
//!
//! A flush deletes key by key. Other clients would see the state between it and another write, so it has to be the only
//! write of its `MULTI`.

use super::action::Action;
use super::commands::Command;
use crate::error::{Code, Error, Unsupported};
use bytes::Bytes;
use std::collections::BTreeSet;
use thrifty_core::record::database::Database;

/// A command of a `MULTI`, as far as it concerns keys.
#[derive(Clone, Debug)]
pub enum Item {
    Command(Command),
    /// It lists or counts the keys of a database that have this prefix.
    Query(Database, Bytes),
    /// It counts the keys of all databases.
    QueryOfAll,
    Flush,
    /// It concerns no key, or its arguments are invalid.
    Other,
}

impl Item {
    fn writes(&self) -> bool {
        match self {
            Item::Command(command) => command.parts().any(|part| !part.action.only_reads()),
            Item::Flush => true,
            Item::Query(..) | Item::QueryOfAll | Item::Other => false,
        }
    }
}

/// The error of a whole `MULTI`, one of whose commands has met a [limit](Error::is_limit).
pub fn over_limit(why: &Error, code: Code) -> Error {
    why.reworded(
        code,
        format!("nothing of this MULTI was done, because a command in it has met a limit: {}", why.message()),
    )
}

/// Returns the positions of the queries and flushes that run before the transaction. The others run after it.
pub fn run_first(items: &[Item], is_watched: bool) -> Result<BTreeSet<usize>, Error> {
    let has_flush = items.iter().any(|item| matches!(item, Item::Flush));
    if has_flush && is_watched {
        return Err(refusal("a flush can't depend on a WATCH", "send the flush by itself"));
    }
    if has_flush && items.iter().filter(|item| item.writes()).count() > 1 {
        return Err(refusal("it has a flush among other writes", "send the flush by itself"));
    }
    let depend_on_earlier = dependent(items.iter().enumerate());
    let depend_on_later = dependent(items.iter().enumerate().rev());
    if !depend_on_earlier.is_disjoint(&depend_on_later) {
        return Err(refusal(
            "it has a command for all keys, such as KEYS or DBSIZE, between other commands for those keys",
            "make that its first or its last command",
        ));
    }
    Ok(depend_on_later)
}

fn refusal(why: &str, advice: &str) -> Error {
    let message = format!(
        "this MULTI would not be atomic, because {why}; nothing was done: {advice}, or use a pipeline without MULTI"
    );
    Error::new(Code::ExecAbort, message).because(Unsupported::SplitMulti)
}

/// The positions of the queries and flushes that can't change places with all items before them.
fn dependent<'a>(items: impl Iterator<Item = (usize, &'a Item)>) -> BTreeSet<usize> {
    let mut passed = Passed::default();
    let mut positions = BTreeSet::new();
    for (position, item) in items {
        if passed.conflicts_with(item) {
            positions.insert(position);
        }
        passed.add(item);
    }
    positions
}

/// What the items on one side of a position do.
#[derive(Default)]
struct Passed {
    has_commands: bool,
    /// Set by a flush, and by a script, which need not declare its keys.
    may_write_any_key: bool,
    written: BTreeSet<(Database, Bytes)>,
}

impl Passed {
    fn add(&mut self, item: &Item) {
        self.may_write_any_key |= matches!(item, Item::Flush);
        let Item::Command(command) = item else { return };
        self.has_commands = true;
        for part in command.parts() {
            self.may_write_any_key |= matches!(&part.action, Action::Run(script) if !script.read_only);
            for (stored, _) in part.keys().into_iter().filter(|(_, usage)| usage.writes) {
                let (database, key) = Database::of(&stored);
                self.written.insert((database, stored.slice_ref(key)));
            }
        }
    }

    fn conflicts_with(&self, item: &Item) -> bool {
        match item {
            Item::Query(database, prefix) => self.may_write_any_key || self.has_written(*database, prefix),
            Item::QueryOfAll => self.may_write_any_key || !self.written.is_empty(),
            Item::Flush => self.has_commands,
            Item::Command(_) | Item::Other => false,
        }
    }

    fn has_written(&self, database: Database, prefix: &Bytes) -> bool {
        let next = self.written.range((database, prefix.clone())..).next();
        next.is_some_and(|(other, key)| *other == database && key.starts_with(prefix))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::Spec;
    use crate::script::Script;
    use proptest::prelude::*;

    /// `KEYS` has a prefix, and is for database 0.
    fn item(text: &str) -> Item {
        let words = Vec::from_iter(text.split(' ').map(|word| Bytes::from(word.to_owned())));
        let database = Database::default();
        let script = |read_only| Script::command("".into(), database, &["0".into()], read_only, false);
        match &words[0][..] {
            b"KEYS" => Item::Query(database, words.get(1).cloned().unwrap_or_default()),
            b"INFO" => Item::QueryOfAll,
            b"FLUSHDB" => Item::Flush,
            b"PING" => Item::Other,
            b"EVAL" => Item::Command(script(false).unwrap()),
            b"EVAL_RO" => Item::Command(script(true).unwrap()),
            name => Item::Command(
                Spec::named(name).unwrap().command(database, &words[1..], Bytes::new()).unwrap(),
            ),
        }
    }

    fn items(commands: &[&str]) -> Vec<Item> {
        commands.iter().copied().map(item).collect()
    }

    #[test]
    fn a_query_passes_only_writes_that_cannot_change_its_reply() {
        let check = |commands: &[&str], expected: Option<&[usize]>| {
            let first = run_first(&items(commands), false).ok().map(Vec::from_iter);
            assert_eq!(first.as_deref(), expected, "{commands:?}");
        };
        check(&["GET a", "KEYS", "SET a 1"], Some(&[1]));
        check(&["SET a 1", "KEYS", "GET a"], Some(&[]));
        check(&["SET a 1", "KEYS b", "KEYS a", "SET b1 1"], Some(&[1]));
        check(&["COPY a b DB 1", "KEYS", "DEL a"], Some(&[1]));
        check(&["EVAL_RO", "KEYS a", "EVAL"], Some(&[1]));
        check(&["SET a 1", "KEYS", "SET b 1"], None);
        check(&["COPY a b DB 1", "INFO", "DEL a"], None);
        check(&["EVAL", "KEYS a", "SET a 1"], None);
    }

    #[test]
    fn a_flush_is_the_only_write_of_its_multi() {
        let is_allowed = |commands: &[&str], is_watched| run_first(&items(commands), is_watched).is_ok();
        assert!(is_allowed(&["GET a", "KEYS", "FLUSHDB", "PING", "KEYS"], false));
        assert!(!is_allowed(&["FLUSHDB", "SET a 1"], false));
        assert!(!is_allowed(&["FLUSHDB", "FLUSHDB"], false));
        assert!(!is_allowed(&["GET a", "FLUSHDB", "GET b"], false));
        assert!(!is_allowed(&["FLUSHDB"], true));
    }

    /// The keys that each command sees, by its position, if the commands run in this order.
    fn replies(commands: &[&str], order: impl Iterator<Item = usize>) -> Vec<Vec<String>> {
        let mut keys = BTreeSet::from(["a".to_owned(), "b".to_owned()]);
        let mut replies = vec![Vec::new(); commands.len()];
        for position in order {
            let (name, argument) = commands[position].split_once(' ').unwrap_or((commands[position], ""));
            match name {
                "INCR" => _ = keys.insert(argument.into()),
                "DEL" => _ = keys.remove(argument),
                "FLUSHDB" => keys.clear(),
                "GET" => replies[position] = keys.get(argument).into_iter().cloned().collect(),
                _ => {
                    replies[position] = keys.iter().filter(|key| key.starts_with(argument)).cloned().collect()
                }
            }
        }
        replies
    }

    const COMMANDS: &[&str] =
        &["INCR ab", "INCR c", "DEL a", "DEL b", "GET a", "KEYS", "KEYS a", "KEYS b", "INFO", "FLUSHDB"];

    proptest! {
        #[test]
        fn the_replies_are_those_of_the_commands_in_their_order(
            commands in prop::collection::vec(prop::sample::select(COMMANDS), 0..6),
        ) {
            let items = items(&commands);
            let Ok(first) = run_first(&items, false) else { return Ok(()) };
            let mut order = Vec::from_iter(0..items.len());
            order.sort_by_key(|at| (!first.contains(at), !matches!(items[*at], Item::Command(_))));
            prop_assert_eq!(replies(&commands, order.into_iter()), replies(&commands, 0..items.len()));
        }
    }
}
