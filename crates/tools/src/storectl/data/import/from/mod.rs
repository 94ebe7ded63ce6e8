//! `storectl import --from`: other stores, and the files of other programs.

mod csv;
mod exports;
mod redis;

pub(super) use redis::{Certificates, Purpose};

use super::chunks::{Chunks, Unit};
use super::surplus::SourceKeys;
use crate::cli::{Exit, Failure};
use std::io::Read;
use thrifty_wire::text::decode;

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

    /// For Redis, the list in which the import notes its keys. Fails if the URL is invalid.
    pub(super) fn source_keys(&self) -> Result<Option<SourceKeys>, Failure> {
        let Origin::Redis(url) = self else { return Ok(None) };
        Ok(Some(SourceKeys::new(redis::database(url)?)))
    }

    /// Adds all its entries. Redis needs no input, and only Redis needs certificates and a purpose.
    pub(super) fn read(
        &self,
        input: impl Read,
        certificates: &Certificates,
        purpose: Purpose,
        chunks: &mut Chunks,
    ) -> Result<(), Failure> {
        let text = || decode::reader(input).map_err(|error| wrong(format!("can't read the input: {error}")));
        match self {
            Origin::Redis(url) => redis::read(url, certificates, purpose, chunks),
            Origin::Etcd => exports::etcd(text()?, chunks),
            Origin::Consul => exports::consul(text()?, chunks),
            Origin::Csv => csv::read(text()?, chunks),
        }
    }
}

fn wrong(why: impl Into<String>) -> Failure {
    Failure::new(Exit::Usage, why.into())
}
