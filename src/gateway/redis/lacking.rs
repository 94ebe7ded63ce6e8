//! Finds what clients have asked for in vain, because thrifty lacks it. `storectl doctor` shows that.

use thrifty_redis::error::{Error, Unsupported};
use thrifty_redis::script::lacked_command;

/// Longer names are no commands, and may be a user's data.
const MAX_NAME_BYTES: usize = 24;

/// What clients ask by default, to learn what kind of server they have. They go on after an error, so it breaks nothing.
/// Only a client in cluster mode needs `CLUSTER`, and that doesn't even start.
const PROBES: [&str; 5] = [
    // redis-py, node-redis and go-redis.
    "CLIENT MAINT_NOTIFICATIONS",
    // The clients of Valkey.
    "CLIENT CAPA",
    // StackExchange.Redis and rueidis.
    "CLUSTER",
    // redis_exporter.
    "LATENCY",
    // Consoles and libraries that look for Redis' modules. The commands of a module still count.
    "MODULE",
];

/// What `doctor` calls an unknown command with these words; `None` if they may be a user's data, or are a probe.
pub(super) fn command(words: &[&[u8]]) -> Option<String> {
    let is_letter = |byte: &u8| byte.is_ascii_alphabetic() || b"._-".contains(byte);
    let is_word = |word: &&[u8]| (1..=MAX_NAME_BYTES).contains(&word.len()) && word.iter().all(is_letter);
    if !words.iter().all(is_word) {
        return None;
    }
    let name = String::from_utf8_lossy(&words.join(&b' ')).to_ascii_uppercase();
    (!PROBES.contains(&name.as_str())).then_some(name)
}

/// What `doctor` calls the limit or the feature that has caused this error.
pub(super) fn of_error(error: &Error) -> Option<String> {
    let name = match error.unsupported()? {
        // The session counts it, because only that has the words.
        Unsupported::Subcommand => return None,
        Unsupported::CommandInScript => return command(&[lacked_command(error)?.as_bytes()]),
        Unsupported::LargeValue => "values over 1 MiB",
        Unsupported::LargeStructure => "hashes or sets beyond their limit",
        Unsupported::MuchWork => "commands for very many members",
        Unsupported::LargeMessage => "messages over 1 MiB",
        Unsupported::LargeMessagesOfScript => "scripts with over 2 MiB of messages",
        Unsupported::LargeCommand => "commands over 4 MiB",
        Unsupported::LargeCombination => "combinations of sets over 24 MiB",
        Unsupported::KeyLength => "keys that are empty or too long",
        Unsupported::ScriptTime => "scripts beyond the limit on time",
        Unsupported::ScriptMemory => "scripts beyond the limit on memory",
        Unsupported::ManyUndeclaredKeys => "scripts with too many undeclared keys",
        Unsupported::UnnamedPublish => "PUBLISH in a script that doesn't name it",
        Unsupported::SubscriptionInMulti => "subscriptions in a MULTI",
        Unsupported::SplitMulti => "MULTIs that can't be atomic",
        Unsupported::EventNotifications => "notifications that no watch can give",
    };
    Some(name.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_may_be_a_secret_is_no_command() {
        assert_eq!(command(&[b"client", b"no-touch"]).as_deref(), Some("CLIENT NO-TOUCH"));
        assert_eq!([&b"ring~user~secret"[..], b"", &[b'a'; 25]].map(|it| command(&[it])), [None, None, None]);
    }
}
