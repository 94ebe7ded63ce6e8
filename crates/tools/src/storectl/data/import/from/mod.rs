//! `storectl import --from`: other stores, and the files of other programs.

mod csv;
mod exports;
mod redis;

pub(super) use redis::Certificates;

use super::chunks::{Chunks, Unit};
use crate::cli::{Exit, Failure};
use crate::storectl::data::line::{Line, named};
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

    pub(super) fn unit(&self) -> Unit {
        matches!(self, Origin::Csv).then_some("row")
    }

    /// Adds all its entries. Redis needs no input, and only Redis needs certificates.
    pub(super) fn read(
        &self,
        input: impl Read,
        certificates: &Certificates,
        chunks: &mut Chunks,
    ) -> Result<(), Failure> {
        match self {
            Origin::Redis(url) => redis::read(url, certificates, chunks),
            Origin::Etcd => exports::etcd(input, chunks),
            Origin::Consul => exports::consul(input, chunks),
            Origin::Csv => csv::read(input, chunks),
        }
    }
}

/// Adds a key of another store, or says why the ring can't have it.
fn add(
    chunks: &mut Chunks,
    (database, key): (u64, &[u8]),
    line: Result<Line, String>,
) -> Result<(), Failure> {
    let bytes = key.len() + line.as_ref().map_or(0, |line| line.value.len());
    chunks.add(line.map(Some).map_err(|why| format!("{}: {why}", named(database, key))), bytes as u64)
}

fn wrong(why: impl Into<String>) -> Failure {
    Failure::new(Exit::Usage, why.into())
}
