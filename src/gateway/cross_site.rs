//! Protects plain HTTP against requests from web pages.
//!
//! A web page in a user's browser must not be able to write to a node on the user's machine. So every request must name
//! a host that is an IP address, `localhost` or one of the [`Hosts`], and requests from web pages of other origins are
//! refused. Some browser requests have no `Origin`, such as those for images. For these the browser says in
//! `Sec-Fetch-Site` where the request comes from.
//!
//! Health checks may omit `Host`, as simple ones do, because they neither read nor change data.

use super::failed::Failed;
use axum::extract::{Request, State};
use axum::http::{HeaderName, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

/// The header in which a browser says where a request comes from.
const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// The header in which a browser says what the request is for: `navigate` if the user opens a page.
const SEC_FETCH_MODE: HeaderName = HeaderName::from_static("sec-fetch-mode");

/// The header in which a browser says what will show the answer: `document` for a tab, and not a frame.
const SEC_FETCH_DEST: HeaderName = HeaderName::from_static("sec-fetch-dest");

/// The paths of health checks.
const HEALTH: [&str; 2] = ["/livez", "/readyz"];

/// The host names that requests may use for a server, besides `localhost` and IP addresses.
#[derive(Clone, Debug, Default)]
pub struct Hosts(Arc<[String]>);

impl Hosts {
    /// These names, without ports.
    pub fn new(names: Vec<String>) -> Self {
        Hosts(names.into())
    }

    /// Whether requests may name this host. Otherwise a web site could reach this server by making its own host name
    /// resolve to the server's address (DNS rebinding).
    fn allow(&self, host: &str) -> bool {
        // Parsing a number alone would accept a sign.
        let is_port =
            |port: &str| port.bytes().all(|byte| byte.is_ascii_digit()) && port.parse::<u16>().is_ok();
        let name = host.rsplit_once(':').filter(|(_, port)| is_port(port)).map_or(host, |(name, _)| name);
        // A full name may end with a dot.
        let name = name.strip_suffix('.').unwrap_or(name);
        match name.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            Some(v6) => v6.parse::<Ipv6Addr>().is_ok(),
            None => {
                let known = |known: &str| name.eq_ignore_ascii_case(known);
                known("localhost")
                    || name.parse::<Ipv4Addr>().is_ok()
                    || self.0.iter().any(|name| known(name.strip_suffix('.').unwrap_or(name)))
            }
        }
    }
}

/// The reason to refuse a request; `None` if it is allowed.
fn refusal(request: &Request, hosts: &Hosts) -> Option<Failed> {
    let text = |name: HeaderName| request.headers().get(name).map(|v| v.to_str().unwrap_or("?"));
    let host =
        text(header::HOST).or_else(|| request.uri().authority().map(|a| a.as_str())).unwrap_or_default();
    let needs_none = HEALTH.contains(&request.uri().path()) && !request.headers().contains_key(header::HOST);
    if host.is_empty() && !needs_none {
        return Some(Failed::bad("the request names no host"));
    }
    let forbidden = |why| Some(Failed::new(StatusCode::FORBIDDEN, why));
    if !host.is_empty() && !hosts.allow(host) {
        return forbidden(
            "a web page may have sent this request, since its host name is unknown here: use localhost or an IP \
             address, or start the server with --allow-host NAME",
        );
    }
    let same_origin = |origin: &str| origin.split_once("://").is_some_and(|(_, of)| of == host);
    // `none` means that the user typed the address or chose a bookmark.
    let same_site = |site| matches!(site, "same-origin" | "none");
    // Another page may link to the page about the ring, but not embed or read it.
    let is_link = request.method() == Method::GET
        && request.uri().path() == "/"
        && text(SEC_FETCH_MODE) == Some("navigate")
        && text(SEC_FETCH_DEST) == Some("document");
    if !text(header::ORIGIN).is_none_or(same_origin)
        || !(is_link || text(SEC_FETCH_SITE).is_none_or(same_site))
    {
        return forbidden("requests from web pages of other origins are refused");
    }
    let named_twice = request.headers().get_all(header::HOST).iter().count() > 1;
    let named_apart = request.uri().authority().is_some_and(|named| named.as_str() != host);
    (named_twice || named_apart).then(|| Failed::bad("the request names two hosts"))
}

/// Middleware that refuses requests which a web page of another origin may have sent.
pub(super) async fn only_local_pages(State(hosts): State<Hosts>, request: Request, next: Next) -> Response {
    match refusal(&request, &hosts) {
        None => next.run(request).await,
        Some(refused) => refused.into_response(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::HeaderValue;

    #[test]
    fn only_ip_addresses_localhost_and_configured_names_are_allowed() {
        let hosts = Hosts::new(vec!["thrifty".into(), "node-1.example".into()]);
        let host_is_local = |host: &str| hosts.allow(host);
        for good in ["thrifty:9900", "Thrifty", "node-1.example:80", "node-1.example.:80", "thrifty."] {
            assert!(host_is_local(good) && !Hosts::default().allow(good), "{good}");
        }
        for good in ["localhost", "localhost:9900", "127.0.0.1:9900", "[::1]:9900", "[::1]", "10.0.0.7"] {
            assert!(host_is_local(good), "{good}");
        }
        for bad in [
            "",
            "evil.example",
            "evil.example:9900",
            "127.0.0.1.evil.example",
            "[localhost:80",
            "[thrifty]",
            "thrifty.evil.example",
            "example",
            "[10.0.0.7]",
            "[::1]:+900",
        ] {
            assert!(!host_is_local(bad), "{bad}");
        }
    }

    #[test]
    fn health_checks_may_omit_the_host() {
        let refused = |path: &str, host: Option<&str>, origin: Option<&str>| {
            let mut request = Request::builder().uri(path);
            for (name, value) in [("host", host), ("origin", origin)] {
                request = value.into_iter().fold(request, |request, value| request.header(name, value));
            }
            let request = request.body(axum::body::Body::empty()).unwrap();
            refusal(&request, &Hosts::default()).map(|failed| failed.code.as_u16())
        };
        for path in HEALTH {
            assert_eq!(refused(path, None, None), None);
            assert_eq!(refused(path, Some(""), None), Some(400));
            assert_eq!(refused(path, Some("evil.example"), None), Some(403));
            assert_eq!(refused(path, None, Some("http://evil.example")), Some(403));
        }
        assert_eq!(refused("/v1/status", None, None), Some(400));
    }

    #[test]
    fn web_pages_of_other_origins_are_refused() {
        let refused = |headers: &[(&str, &str)]| {
            let mut request = Request::new(axum::body::Body::empty());
            for (name, value) in headers {
                let name = HeaderName::from_bytes(name.as_bytes()).unwrap();
                request.headers_mut().append(name, HeaderValue::from_str(value).unwrap());
            }
            refusal(&request, &Hosts::default()).map(|failed| failed.code.as_u16())
        };
        let here = ("host", "localhost:9900");
        assert_eq!(refused(&[]), Some(400));
        assert_eq!(refused(&[("host", "evil.example")]), Some(403));
        assert_eq!(refused(&[("host", "localhost"), ("host", "evil.example")]), Some(400));
        assert_eq!(refused(&[here]), None);
        assert_eq!(refused(&[here, ("origin", "http://localhost:9900")]), None);
        for origin in ["http://localhost:3000", "http://evil.example", "null", ""] {
            assert_eq!(refused(&[here, ("origin", origin)]), Some(403), "{origin:?}");
        }
        for (site, is_refused) in
            [("none", false), ("same-origin", false), ("same-site", true), ("cross-site", true), ("?", true)]
        {
            assert_eq!(refused(&[here, ("sec-fetch-site", site)]).is_some(), is_refused, "{site}");
        }
    }
}
