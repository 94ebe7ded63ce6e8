//! The URL of a source: where the server is, who logs in, and which database is read.

use percent_encoding::percent_decode_str;
use std::path::PathBuf;
use url::{Host, Url};

const DEFAULT_PORT: u16 = 6379;

const INVALID: &str = "--from needs a URL like redis://HOST:PORT, or redis://USER@HOST:PORT/DATABASE. A password \
                       belongs into the variable REDISCLI_AUTH";

const HAS_PASSWORD: &str = "the URL has a password, which other users can read in the list of processes: take it out, \
                            and put it into the variable REDISCLI_AUTH";

/// What a URL says.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct SourceUrl {
    pub(super) socket: Socket,
    pub(super) user: Option<String>,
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
    /// Reads the URL of a Redis or a Valkey. The error doesn't quote it.
    pub(super) fn parse(text: &str) -> Result<Self, &'static str> {
        let url = Url::parse(text).map_err(|_why| INVALID)?;
        let in_query = url.query_pairs().any(|(name, _)| name == "pass" || name == "password");
        if url.password().is_some() || in_query {
            return Err(HAS_PASSWORD);
        }
        SourceUrl::of(&url).ok_or(INVALID)
    }

    fn of(url: &Url) -> Option<Self> {
        let query =
            |name| url.query_pairs().find(|(key, _)| key == name).map(|(_, value)| value.into_owned());
        // Other programs take a database from the query. If that was ignored, all databases would be read.
        if query("db").is_some() {
            return None;
        }
        if matches!(url.scheme(), "unix" | "redis+unix" | "valkey+unix") {
            let socket = Socket::Unix(url.to_file_path().ok()?);
            return Some(SourceUrl { socket, user: query("user"), database: None });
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
        let database = Some(url.path().trim_matches('/')).filter(|path| !path.is_empty());
        Some(SourceUrl { socket, user, database: database.map(str::parse).transpose().ok()? })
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
    fn the_user_is_decoded() {
        assert_eq!(parse("redis://h").user, None);
        assert_eq!(parse("redis://u%40@h").user, Some("u@".into()));
        assert_eq!(parse("unix:///r.sock?user=u%23").user, Some("u#".into()));
    }

    #[test]
    fn a_password_is_refused() {
        for text in ["redis://:p@h", "rediss://u:p@h", "unix:///r.sock?pass=p", "redis://h?password=p"] {
            assert_eq!(SourceUrl::parse(text), Err(HAS_PASSWORD), "{text}");
        }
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
        for text in urls.into_iter().chain(["rediss://h#secure", "redis://%FF@h", "redis://:a/b@h"]) {
            assert_eq!(SourceUrl::parse(text), Err(INVALID), "{text}");
        }
    }
}
