//! Reads a request's path and query: the key and the parameters.

use super::super::failed::Failed;
use super::super::percent::{decoded, decoded_field};
use crate::core::coordinator::LONGEST_WAIT;
use crate::core::record::ttl::{BadTtl, Ttl};
use crate::core::request::quorum::Consistency;
use crate::wire::convert;
use axum::http::Uri;
use bytes::Bytes;
use std::ops::RangeInclusive;
use std::time::Duration;

/// The paths before a key.
const KEYS: [&str; 2] = ["/v1/kv/", "/v1/locate/"];

/// The most characters of a parameter's name that an error repeats.
const SHOWN: usize = 40;

/// Whether a request has this parameter.
pub(super) fn has(uri: &Uri, name: &str) -> bool {
    uri.query().unwrap_or_default().split('&').any(|pair| pair.split('=').next() == Some(name))
}

/// The key of a request, from its path or the parameter `key`.
pub(super) fn key(uri: &Uri, query: &Query) -> Result<Bytes, Failed> {
    let raw = KEYS.iter().find_map(|path| uri.path().strip_prefix(path)).unwrap_or_default();
    let key = match query.bytes("key") {
        None => decoded(raw.as_bytes(), "the key")?.into(),
        Some(key) if raw.is_empty() => Bytes::copy_from_slice(key),
        Some(_) => {
            return Err(Failed::bad("the path and the parameter key both name a key; nothing was done"));
        }
    };
    convert::key(&key).map_err(|bad| Failed::bad(bad.to_string()))?;
    Ok(key)
}

/// The parameters of a request, each at most once.
#[derive(Debug)]
pub(super) struct Query(Vec<(&'static str, Vec<u8>)>);

impl Query {
    /// Reads the parameters, and refuses all but the `known` ones. `+` is a space, as in encoded forms.
    pub(super) fn of(uri: &Uri, known: &[&'static str]) -> Result<Self, Failed> {
        let mut given = Vec::new();
        for pair in uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let name = decoded(name.as_bytes(), "a parameter's name")?;
            let Some(&name) = known.iter().find(|known| known.as_bytes() == name) else {
                let name: String = String::from_utf8_lossy(&name).chars().take(SHOWN).collect();
                let there = match known.is_empty() {
                    true => "there is none".to_owned(),
                    false => format!("there are {}", known.join(", ")),
                };
                return Err(Failed::bad(format!("no parameter is called {name:?} here; {there}")));
            };
            if given.iter().any(|(other, _)| *other == name) {
                return Err(Failed::bad(format!("{name} is given twice")));
            }
            let value = decoded_field(value.as_bytes(), name)?;
            given.push((name, value));
        }
        Ok(Query(given))
    }

    /// The bytes of a parameter.
    pub(super) fn bytes(&self, name: &str) -> Option<&[u8]> {
        self.0.iter().find(|(given, _)| *given == name).map(|(_, value)| &value[..])
    }

    /// The text of a parameter. If it is not UTF-8, this returns a character that no parameter accepts.
    fn text(&self, name: &str) -> Option<&str> {
        self.bytes(name).map(|bytes| std::str::from_utf8(bytes).unwrap_or("\u{fffd}"))
    }

    /// The value of a parameter that is `true` or `false`; `false` without it.
    pub(super) fn flag(&self, name: &str) -> Result<bool, Failed> {
        match self.text(name) {
            None | Some("false") => Ok(false),
            Some("true") => Ok(true),
            Some(_) => Err(Failed::bad(format!("{name} must be true or false"))),
        }
    }

    /// The value of a parameter that is a number in this range.
    pub(super) fn number(&self, name: &str, range: RangeInclusive<u64>) -> Result<Option<u64>, Failed> {
        let Some(text) = self.text(name) else { return Ok(None) };
        let digits = text.bytes().all(|byte| byte.is_ascii_digit());
        let number = text.parse().ok().filter(|number| digits && range.contains(number));
        let bad =
            || Failed::bad(format!("{name} must be a number from {} to {}", range.start(), range.end()));
        number.map(Some).ok_or_else(bad)
    }

    /// The value of a parameter that is a whole number, with or without a sign.
    pub(super) fn signed(&self, name: &str) -> Result<Option<i64>, Failed> {
        let number = self.text(name).map(str::parse).transpose();
        number.map_err(|_bad| Failed::bad(format!("{name} must be a whole number from -2^63 to 2^63-1")))
    }

    /// The consistency that the request wants, and whether one owner is enough if no quorum answers.
    pub(super) fn consistency(&self) -> Result<(Consistency, bool), Failed> {
        let consistency = match self.text("consistency") {
            None | Some("quorum") => Consistency::Quorum,
            Some("one") => Consistency::One,
            Some("all") => Consistency::All,
            Some(_) => return Err(Failed::bad("consistency must be one, quorum or all")),
        };
        let fallback_to_one = match self.text("fallback") {
            None => false,
            Some("one") => true,
            Some(_) => return Err(Failed::bad("fallback must be one, or left out")),
        };
        Ok((consistency, fallback_to_one))
    }

    /// The time to live that the request wants.
    pub(super) fn ttl(&self) -> Result<Option<Ttl>, Failed> {
        let ttl = self.text("ttl").map(str::parse::<Ttl>).transpose();
        let ttl = ttl.map_err(|bad: BadTtl| Failed::bad(bad.to_string()))?;
        match (ttl, self.number("expires_at_ms", 1..=u64::MAX)?) {
            (None, Some(_)) => Err(Failed::bad("expires_at_ms needs ttl, the time that is left until then")),
            (ttl, ends_at_ms) => Ok(ttl.map(|ttl| ttl.ending_at(ends_at_ms))),
        }
    }

    /// How long a read waits for another value, or a put for none.
    pub(super) fn wait(&self) -> Result<Option<Duration>, Failed> {
        let wait = self.text("wait").map(|text| {
            let time = text.parse().ok().map(|time: Ttl| Duration::from_millis(time.as_ms()));
            time.filter(|time| *time <= LONGEST_WAIT)
                .ok_or_else(|| Failed::bad("wait must be a time from 1ms to 1h, such as 30s"))
        });
        wait.transpose()
    }

    /// The new time to live of `touch`; the inner `None` is `never`.
    pub(super) fn touch(&self) -> Result<Option<Option<Ttl>>, Failed> {
        let touch = self.text("touch").map(|text| match text {
            "never" => Ok(None),
            _ => text.parse().map(Some),
        });
        touch.transpose().map_err(|bad: BadTtl| Failed::bad(format!("touch is never or a ttl: {bad}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key_of(path: &str) -> Result<Vec<u8>, u16> {
        let uri = path.parse::<Uri>().unwrap();
        let found = Query::of(&uri, &["key", "limit"]).and_then(|query| key(&uri, &query));
        found.map(|key| key.to_vec()).map_err(|failed| failed.code.as_u16())
    }

    #[test]
    fn a_key_is_any_bytes() {
        let check = |path: &str, key: &[u8]| assert_eq!(key_of(path), Ok(key.to_vec()), "{path}");
        check("/v1/kv/a", b"a");
        check("/v1/kv/a/b", b"a/b");
        check("/v1/kv//", b"/");
        check("/v1/kv/a%2Fb", b"a/b");
        check("/v1/kv/../status", b"../status");
        check("/v1/kv/.", b".");
        check("/v1/kv/a+b%20c?limit=1", b"a+b c");
        check("/v1/kv/%ff%00%25%3F", b"\xff\0%?");
        check(&format!("/v1/kv/{}", "%00".repeat(4096)), &[0; 4096]);
        check("/v1/kv?key=a/../b", b"a/../b");
        check("/v1/kv/?limit=1&key=%2E%ff+", b".\xff ");
        assert_eq!([key_of("/v1/kv/a?key=a"), key_of("/v1/kv?key=")], [Err(400), Err(400)]);
        for bad in ["", "%", "%4", "%4g", "a%", "%%41", "%+1", "%\u{e9}", &"x".repeat(4097)] {
            assert_eq!(key_of(&format!("/v1/kv/{bad}")), Err(400), "{bad:.20}");
        }
    }

    const KNOWN: [&str; 7] = ["consistency", "fallback", "ttl", "limit", "local", "prefix", "none"];

    fn query(text: &str) -> Result<Query, Failed> {
        Query::of(&format!("/v1/kv?{text}").parse().unwrap(), &KNOWN)
    }

    #[test]
    fn parameters_are_read_strictly() {
        let all = query("&consistency=all&fallback=one&ttl=30s&limit=7&local=true&prefix=a+%2B%ff&").unwrap();
        assert_eq!(all.consistency().unwrap(), (Consistency::All, true));
        assert_eq!(all.ttl().unwrap(), Some(Ttl::from_ms(30_000).unwrap()));
        assert_eq!(all.number("limit", 1..=7).unwrap(), Some(7));
        assert!(all.flag("local").unwrap() && !all.flag("none").unwrap());
        assert_eq!(all.bytes("prefix"), Some(&b"a +\xff"[..]));
        assert_eq!(query("").unwrap().number("limit", 1..=7).unwrap(), None);

        for (text, word) in [
            ("limits=1", "\"limits\""),
            ("%6cimit=1&limit=1", "twice"),
            ("prefix=%f", "%25"),
            ("consistency=One", "quorum"),
            ("consistency", "quorum"),
            ("fallback=quorum", "fallback"),
            ("ttl=soon", "30s"),
            ("limit=0", "1 to 7"),
            ("limit=8", "1 to 7"),
            ("limit=%2B7", "1 to 7"),
            ("limit=", "1 to 7"),
            ("limit=99999999999999999999", "1 to 7"),
            ("local=1", "true or false"),
            ("local=%ff", "true or false"),
        ] {
            let refused = query(text).and_then(|query| {
                query.consistency()?;
                query.ttl()?;
                query.number("limit", 1..=7)?;
                query.flag("local")
            });
            let refused = refused.unwrap_err();
            assert_eq!(refused.code.as_u16(), 400, "{text}");
            assert!(refused.message.contains(word), "{text}: {}", refused.message);
        }
        let long = query(&"x".repeat(10_000)).unwrap_err();
        assert!(long.message.len() < 200, "{}", long.message);
    }
}
