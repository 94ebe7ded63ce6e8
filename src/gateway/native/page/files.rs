//! The static files of the pages, which are compiled into the server.

use super::POLICY;
use axum::Router;
use axum::http::{HeaderValue, header};
use axum::routing::get;

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css";
const SCRIPT: &str = "text/javascript";

pub(super) struct File {
    path: &'static str,
    content_type: &'static str,
    text: &'static str,
}

/// A file of the directory `scripts`.
macro_rules! script {
    ($name:literal) => {
        File {
            path: concat!("/scripts/", $name),
            content_type: SCRIPT,
            text: include_str!(concat!("scripts/", $name)),
        }
    };
}

/// The files that every node serves.
pub(super) const OF_RING: &[File] = &[
    File { path: "/page.css", content_type: CSS, text: include_str!("page.css") },
    script!("dom.js"),
    script!("ring.js"),
];

/// The further files of a store.
pub(super) const OF_STORE: &[File] = &[
    File { path: "/group", content_type: HTML, text: include_str!("group.html") },
    File { path: "/keys", content_type: HTML, text: include_str!("keys.html") },
    script!("api.js"),
    script!("group.js"),
    script!("keys/actions.js"),
    script!("keys/address.js"),
    script!("keys/bytes.js"),
    script!("keys/draft.js"),
    script!("keys/facts.js"),
    script!("keys/item.js"),
    script!("keys/json.js"),
    script!("keys/key-list.js"),
    script!("keys/lock-list.js"),
    script!("keys/main.js"),
    script!("keys/open-key.js"),
    script!("keys/parts.js"),
    script!("keys/reads.js"),
    script!("keys/rows.js"),
    script!("keys/value.js"),
];

pub(super) fn routes(files: &'static [File]) -> Router {
    let mut routes = Router::new();
    for file in files {
        let headers = [
            (header::CONTENT_TYPE, HeaderValue::from_static(file.content_type)),
            (header::CACHE_CONTROL, HeaderValue::from_static("no-cache")),
            POLICY,
        ];
        routes = routes.route(file.path, get(move || async move { (headers, file.text) }));
    }
    routes
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    #[test]
    fn every_script_is_served() {
        let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/gateway/native/page");
        for directory in ["scripts", "scripts/keys"] {
            for entry in std::fs::read_dir(page.join(directory)).unwrap() {
                let entry = entry.unwrap();
                let path = format!("/{directory}/{}", entry.file_name().display());
                let is_served = OF_RING.iter().chain(OF_STORE).any(|file| file.path == path);
                assert!(is_served || entry.path().is_dir(), "{path} has no row");
            }
        }
    }
}
