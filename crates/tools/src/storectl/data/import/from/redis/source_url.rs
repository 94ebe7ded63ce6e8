//! The URL of a source: where the server is, who logs in, and which database is read.

use percent_encoding::percent_decode_str;
use std::path::PathBuf;
use url::{Host, Url};

const DEFAULT_PORT: u16 = 6379;

/// What a URL says. It has a password, so it can't be printed.
#[derive(PartialEq, Eq)]
#[cfg_attr(test, derive(Debug))]
pub(super) struct SourceUrl {
    pub(super) socket: Socket,
    pub(super) user: Option<String>,
    pub(super) password: Option<String>,
    /// `None` stands for all databases.
    pub(super) database: Option<u64>,
}

/// How the server is reached.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Socket {
    Tcp {
        host: String,
        port: u16,
    },
    /// With `is_insecure`, any certificate is accepted.
    Tls {
        host: String,
        port: u16,
        is_insecure: bool,
    },
    Unix(PathBuf),
}

impl SourceUrl {
    /// `None` if it is no valid URL of a Redis or a Valkey.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let url = Url::parse(text).ok()?;
        let query =
            |name| url.query_pairs().find(|(key, _)| key == name).map(|(_, value)| value.into_owned());
        // Other programs take a database from the query. If that was ignored, all databases would be read.
        if query("db").is_some() {
            return None;
        }
        if matches!(url.scheme(), "unix" | "redis+unix" | "valkey+unix") {
            let socket = Socket::Unix(url.to_file_path().ok()?);
            return Some(SourceUrl { socket, user: query("user"), password: query("pass"), database: None });
        }
        let port = url.port().unwrap_or(DEFAULT_PORT);
        let host = match url.host()? {
            Host::Ipv6(without_brackets) => without_brackets.to_string(),
            host => host.to_string(),
        };
        let socket = match (url.scheme(), url.fragment()) {
            ("redis" | "valkey", _) => Socket::Tcp { host, port },
            ("rediss" | "valkeys", None) => Socket::Tls { host, port, is_insecure: false },
            ("rediss" | "valkeys", Some("insecure")) => Socket::Tls { host, port, is_insecure: true },
            _ => return None,
        };
        let decode = |text| percent_decode_str(text).decode_utf8().map(String::from);
        let user = Some(url.username()).filter(|user| !user.is_empty()).map(decode).transpose().ok()?;
        let password = url.password().map(decode).transpose().ok()?;
        let database = Some(url.path().trim_matches('/')).filter(|path| !path.is_empty());
        Some(SourceUrl { socket, user, password, database: database.map(str::parse).transpose().ok()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> SourceUrl {
        SourceUrl::parse(text).expect(text)
    }

    #[test]
    fn the_scheme_says_how_the_server_is_reached() {
        let tls = |is_insecure| Socket::Tls { host: "h".into(), port: 7, is_insecure };
        assert_eq!(parse("redis://h").socket, Socket::Tcp { host: "h".into(), port: 6379 });
        assert_eq!(parse("valkey://[::1]:7").socket, Socket::Tcp { host: "::1".into(), port: 7 });
        assert_eq!(
            [parse("rediss://h:7").socket, parse("valkeys://h:7/#insecure").socket],
            [tls(false), tls(true)]
        );
        assert_eq!(parse("redis+unix:///run/a%20b.sock").socket, Socket::Unix("/run/a b.sock".into()));
    }

    #[test]
    fn the_user_and_the_password_are_decoded() {
        let login = |text| (parse(text).user, parse(text).password);
        assert_eq!(login("redis://h"), (None, None));
        assert_eq!(login("redis://:a%2Fb%25@h"), (None, Some("a/b%".into())));
        assert_eq!(login("redis://u%40:p@h"), (Some("u@".into()), Some("p".into())));
        assert_eq!(login("unix:///r.sock?user=u&pass=p%23"), (Some("u".into()), Some("p#".into())));
    }

    #[test]
    fn only_the_path_names_a_database() {
        let databases = ["redis://h", "redis://h/", "redis://h/0", "rediss://h/12/#insecure"]
            .map(|it| parse(it).database);
        assert_eq!(databases, [None, None, Some(0), Some(12)]);
    }

    #[test]
    fn what_could_be_misread_is_refused() {
        let urls =
            ["http://h", "redis://", "redis://h/x", "redis://h/-1", "redis://h?db=1", "unix:///r.sock?db=1"];
        for text in urls.into_iter().chain(["rediss://h#secure", "redis://:%FF@h", "redis://:a/b@h"]) {
            assert_eq!(SourceUrl::parse(text), None, "{text}");
        }
    }
}
