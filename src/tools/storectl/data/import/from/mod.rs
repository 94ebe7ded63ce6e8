//! `storectl import --from`: other stores, and the files of other programs.

mod csv;
mod exports;
mod redis;

use super::chunks::Chunks;
use crate::cli::{Exit, Failure, text};
use crate::tools::storectl::data::line::Line;
use std::io::Read;

/// Where the keys come from, if not from lines of JSON.
#[derive(Clone, Debug)]
pub(super) enum Origin {
    /// A running server, by its URL.
    Redis(String),
    Etcd,
    Consul,
    Csv,
}

impl Origin {
    /// Reads the value of `--from`. A URL is checked later, because errors of options would show its password.
    pub(super) fn parse(text: &str) -> Result<Self, &'static str> {
        Ok(match text.to_ascii_lowercase().as_str() {
            "etcd" => Origin::Etcd,
            "consul" => Origin::Consul,
            "csv" => Origin::Csv,
            url if url.contains("://") => Origin::Redis(text.into()),
            _ => return Err("write etcd, consul, csv, or a URL such as redis://127.0.0.1:6379"),
        })
    }

    /// What messages call one of its entries.
    pub(super) fn unit(&self) -> &'static str {
        if matches!(self, Origin::Csv) { "row" } else { "key" }
    }

    /// Whether people can't simply mend an entry, so that the import should go on without it.
    pub(super) fn is_store(&self) -> bool {
        !matches!(self, Origin::Csv)
    }

    /// Adds all its entries. Redis needs no input.
    pub(super) fn read(&self, input: impl Read, chunks: &mut Chunks) -> Result<(), Failure> {
        match self {
            Origin::Redis(url) => redis::read(url, chunks),
            Origin::Etcd => exports::etcd(input, chunks),
            Origin::Consul => exports::consul(input, chunks),
            Origin::Csv => csv::read(input, chunks),
        }
    }
}

/// Adds a key of another store, or says why the ring can't have it.
fn add(chunks: &mut Chunks, key: &[u8], line: Result<Line, String>) -> Result<(), Failure> {
    /// So much of a key is enough to find it.
    const SHOWN_BYTES: usize = 200;
    let bytes = key.len() + line.as_ref().map_or(0, |line| line.value.len());
    let named = |why| format!("\"{}\": {why}", text::escape(&key[..key.len().min(SHOWN_BYTES)]));
    chunks.add(line.map(Some).map_err(named), bytes as u64)
}

fn wrong(why: impl Into<String>) -> Failure {
    Failure::new(Exit::Usage, why.into())
}
