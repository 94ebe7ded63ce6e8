//! Keeps secrets out of error messages.
//!
//! No option takes a secret, because other users can read the arguments in the list of processes. But people type a URL
//! with a password or a token in the wrong place, and errors quote what was typed. Those errors end up in logs.

use thrifty_wire::bearer::BearerToken;

/// What a message has in place of a secret.
const HIDDEN: &str = "***";

/// The length of the secret part of a token. A shorter text of this form is more likely a key.
const TOKEN_SECRET_DIGITS: usize = 64;

/// An error about the command line, without the secrets that were typed.
pub(super) fn hide_in_usage(message: &str) -> String {
    hide(message, &typed(), |word| secret(word).or_else(|| password_of_login(word)))
}

/// Any other error, without the secrets that were typed. It may name a key like `user:ann@example.com`, so only a
/// whole URL counts as a login.
pub(super) fn hide_in_failure(message: &str) -> String {
    hide(message, &typed(), secret)
}

/// The arguments, and the values of thrifty's variables.
fn typed() -> Vec<String> {
    let variables = std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"THRIFTY_"));
    let words = std::env::args_os().chain(variables.map(|(_, value)| value));
    words.map(|word| word.to_string_lossy().into_owned()).collect()
}

fn hide(message: &str, typed: &[String], find: fn(&str) -> Option<Secret<'_>>) -> String {
    let mut message = message.to_owned();
    for Secret { before, text } in typed.iter().filter_map(|word| find(word)) {
        // With the text before it, because a short password may also be a part of other words.
        message = message.replace(&format!("{before}{text}"), &format!("{before}{HIDDEN}"));
    }
    message
}

/// A secret in a word that was typed.
struct Secret<'a> {
    before: &'static str,
    text: &'a str,
}

/// The secret in a URL or a token.
fn secret(word: &str) -> Option<Secret<'_>> {
    match word.split_once("://") {
        Some((_scheme, rest)) => password_of_query(rest).or_else(|| password_of_login(rest)),
        None => secret_of_token(word),
    }
}

/// Reads `USER:PASSWORD@HOST`. The password may have any sign, even if a URL would have to escape it.
fn password_of_login(word: &str) -> Option<Secret<'_>> {
    let (login, _host) = word.rsplit_once('@')?;
    let (_user, text) = login.split_once(':')?;
    (!text.is_empty()).then_some(Secret { before: ":", text })
}

fn password_of_query(url: &str) -> Option<Secret<'_>> {
    let (_place, query) = url.split_once('?')?;
    ["pass=", "password="].into_iter().find_map(|before| {
        let text = query.split('&').find_map(|pair| pair.strip_prefix(before))?;
        Some(Secret { before, text })
    })
}

fn secret_of_token(word: &str) -> Option<Secret<'_>> {
    let (_ring_and_user, text) = BearerToken::parse(word.trim())?.text.rsplit_once('~')?;
    (text.len() == TOKEN_SECRET_DIGITS).then_some(Secret { before: "~", text })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(word: &str, expected: &str) {
        assert_eq!(hide(&format!("a '{word}'"), &[word.into()], secret), format!("a '{expected}'"));
    }

    #[test]
    fn passwords_and_tokens_are_hidden() {
        check("redis://:a@host:6379/1", "redis://:***@host:6379/1");
        check("--from=rediss://ann:a/b @:c@host", "--from=rediss://ann:***@host");
        check("unix:///r.sock?user=ann&pass=a", "unix:///r.sock?user=ann&pass=***");
        check(&BearerToken::generate("ring", "jobs"), "ring~jobs~***");
    }

    #[test]
    fn keys_and_other_urls_stay() {
        for word in ["user:ann@example.com", "a~b~c", "https://example.com/@ann", "redis://ann@host:6379"] {
            check(word, word);
        }
    }
}
