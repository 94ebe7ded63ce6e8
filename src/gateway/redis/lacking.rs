//! Finds what clients have asked for in vain, because thrifty lacks it. `storectl doctor` shows that.

use thrifty_redis::multi::WOULD_SPLIT;
use thrifty_redis::pubsub::keyspace;
use thrifty_redis::script::lacked_command;

/// Longer names are no commands, and may be a user's data.
const MAX_NAME_BYTES: usize = 24;

/// A part of each error for a limit or a feature that Redis doesn't share, and what `doctor` calls that.
const FEATURES: [(&str, &str); 16] = [
    ("a value has at most", "values over 1 MiB"),
    ("bytes: divide it among several keys", "hashes or sets over 1 MiB"),
    ("a message has at most", "messages over 1 MiB"),
    ("the messages of a script have at most", "scripts with over 2 MiB of messages"),
    ("a command has at most", "commands over 4 MiB"),
    ("that one command combines have at most", "combinations of sets over 4 MiB"),
    ("ERR a key of database", "keys that are empty or too long"),
    ("the script takes too long", "scripts beyond the limit on time"),
    ("the script needs too much memory", "scripts beyond the limit on memory"),
    ("the script still used new keys", "scripts with too many undeclared keys"),
    ("a script can publish only", "PUBLISH in a script that doesn't name it"),
    ("global 'cmsgpack'", "cmsgpack in scripts"),
    ("global 'struct'", "struct in scripts"),
    ("can't be part of a MULTI", "subscriptions in a MULTI"),
    (WOULD_SPLIT, "MULTIs that can't be atomic"),
    (keyspace::REFUSED, "notifications by the name of an event"),
];

/// What `doctor` calls an unknown command with these words; `None` if they may be a user's data.
pub(super) fn command(words: &[&[u8]]) -> Option<String> {
    let is_letter = |byte: &u8| byte.is_ascii_alphabetic() || b"._-".contains(byte);
    let is_word = |word: &&[u8]| (1..=MAX_NAME_BYTES).contains(&word.len()) && word.iter().all(is_letter);
    words.iter().all(is_word).then(|| String::from_utf8_lossy(&words.join(&b' ')).to_ascii_uppercase())
}

/// What a client has lacked that gets this error, which may come from another node.
pub(super) fn of_error(error: &str) -> Option<String> {
    let feature = || FEATURES.iter().find(|(part, _)| error.contains(part)).map(|(_, name)| (*name).into());
    lacked_command(error).map_or_else(feature, |name| command(&[name.as_bytes()]))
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
