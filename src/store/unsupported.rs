//! Counts the commands and features of Redis that this node doesn't have. Many libraries hide that error from their users.

use crate::core::ring::node::Moment;
use crate::location::UnsupportedCommand;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

/// The most commands that are remembered. Those that came last stay.
const MOST: usize = 16;

/// A command is forgotten when no client has sent it for this long.
const REMEMBERED: Duration = Duration::from_secs(86_400);

/// The commands, each with when it came last, in that order.
#[derive(Default)]
pub(super) struct Unsupported(Mutex<VecDeque<(UnsupportedCommand, Moment)>>);

impl Unsupported {
    pub(super) fn count(&self, name: &str, client: Option<SocketAddr>, now: Moment) {
        let (name, mut all) = (name.to_owned(), self.0.lock());
        let before = all.iter().position(|(it, _)| it.name == name).and_then(|at| all.remove(at));
        all.push_back((
            UnsupportedCommand { name, count: before.map_or(0, |(it, _)| it.count) + 1, client },
            now,
        ));
        if all.len() > MOST {
            all.pop_front();
        }
    }

    pub(super) fn recent(&self, now: Moment) -> Vec<UnsupportedCommand> {
        self.0.lock().iter().filter(|(_, at)| now < *at + REMEMBERED).map(|(it, _)| it.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_names_of_commands_are_kept_for_a_day() {
        let unsupported = Unsupported::default();
        for name in ('A'..='Z').chain(['Z']).map(String::from) {
            unsupported.count(&name, None, Moment::ZERO);
        }
        let recent = unsupported.recent(REMEMBERED / 2);
        assert_eq!(String::from_iter(recent.iter().map(|it| &*it.name)), "KLMNOPQRSTUVWXYZ");
        assert_eq!((recent[MOST - 1].count, unsupported.recent(REMEMBERED)), (2, Vec::new()));
    }
}
