//! The history of a test: requests and their outcomes, one JSON object per line. `README.md` describes the fields.

use serde_json::{Value, json};
use std::fs::{self, File};
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Instant;
use thrifty::client::{ClientError, Found, Written};
use thrifty::core::record::Version;

/// The kind of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Op {
    Read,
    Write,
    /// A write on the condition that the key still has a certain version, or no value.
    Replace,
    Delete,
    /// An increment by one.
    Add,
    Lock,
}

impl Op {
    fn name(self) -> &'static str {
        match self {
            Op::Read => "read",
            Op::Write => "write",
            Op::Replace => "replace",
            Op::Delete => "delete",
            Op::Add => "add",
            Op::Lock => "lock",
        }
    }
}

/// A running request.
pub(crate) struct Call {
    id: u64,
    line: Value,
}

impl Call {
    /// The value that a write writes. It is the request's id, so that all values differ.
    pub(crate) fn value(&self) -> String {
        self.id.to_string()
    }
}

struct Open {
    file: BufWriter<File>,
    next: u64,
}

/// A history that is being written.
pub(crate) struct History {
    path: PathBuf,
    started: Instant,
    open: Mutex<Open>,
}

impl History {
    /// Starts a history in a subfolder of the build folder. It replaces an older one of the same name.
    pub(crate) fn new(folder: &str, name: &str) -> Self {
        let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(folder);
        fs::create_dir_all(&folder).unwrap();
        fs::write(folder.join("README.md"), include_str!("README.md")).unwrap();
        let path = folder.join(name);
        let file = BufWriter::with_capacity(1 << 20, File::create(&path).unwrap());
        History { path, started: Instant::now(), open: Mutex::new(Open { file, next: 1 }) }
    }

    /// The path of its file.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Records a write that is about to be sent, on the condition that the key has this version, or no value.
    pub(crate) fn replaces(&self, process: usize, key: &str, base: Option<Version>) -> Call {
        self.begin(process, Op::Replace, key, vec![("base", base.map(show).into())])
    }

    /// Records a request that is about to be sent.
    pub(crate) fn invoke(&self, process: usize, op: Op, key: &str) -> Call {
        self.begin(process, op, key, Vec::new())
    }

    fn begin(&self, process: usize, op: Op, key: &str, more: Vec<(&str, Value)>) -> Call {
        let mut open = self.open.lock().unwrap();
        let id = open.next;
        open.next += 1;
        let mut line = json!({
            "type": "invoke",
            "id": id,
            "process": process,
            "op": op.name(),
            "key": key,
            "consistency": "quorum",
            "start": self.now(),
        });
        if matches!(op, Op::Write | Op::Replace) {
            line["value"] = id.to_string().into();
        }
        for (name, value) in more {
            line[name] = value;
        }
        append(&mut open, &line);
        Call { id, line }
    }

    /// Records the outcome of a write or a delete.
    pub(crate) fn wrote(&self, call: Call, result: &Result<Written, ClientError>) {
        let written = result.as_ref();
        self.complete(call, written.map(|written| vec![("version", show(written.version).into())]));
    }

    /// Records the outcome of a read.
    pub(crate) fn read(&self, call: Call, result: &Result<Option<Found>, ClientError>) {
        let found = result.as_ref().map(|found| match found {
            Some(found) => {
                let value = String::from_utf8_lossy(&found.value).into_owned();
                vec![("value", value.into()), ("version", show(found.version).into())]
            }
            None => vec![("value", Value::Null)],
        });
        self.complete(call, found);
    }

    /// Records the outcome of a write whose version is not known.
    pub(crate) fn stored(&self, call: Call, result: &Result<(), ClientError>) {
        self.complete(call, result.as_ref().map(|()| Vec::new()));
    }

    /// Records the outcome of a read that returns no version.
    pub(crate) fn found(&self, call: Call, result: &Result<Option<String>, ClientError>) {
        self.complete(call, result.as_ref().map(|value| vec![("value", value.clone().into())]));
    }

    /// Records the outcome of an increment or of taking a lock: the sum or the token.
    pub(crate) fn numbered(&self, call: Call, result: Result<u64, &ClientError>) {
        self.complete(call, result.map(|number| vec![("value", number.to_string().into())]));
    }

    /// Records what the test does to the ring.
    pub(crate) fn note(&self, what: &str) {
        let mut open = self.open.lock().unwrap();
        let line = json!({ "type": "note", "what": what, "start": self.now() });
        append(&mut open, &line);
    }

    /// Writes everything to the file.
    pub(crate) fn flush(&self) {
        self.open.lock().unwrap().file.flush().unwrap();
    }

    fn complete(&self, call: Call, outcome: Result<Vec<(&str, Value)>, &ClientError>) {
        let mut line = call.line;
        let (outcome, more) = match outcome {
            Ok(more) => ("ok", more),
            Err(error) => {
                let unknown = matches!(error, ClientError::OutcomeUnknown(_)) && line["op"] != "read";
                (if unknown { "unknown" } else { "fail" }, vec![("error", error.to_string().into())])
            }
        };
        line["type"] = outcome.into();
        for (name, value) in more {
            line[name] = value;
        }
        let mut open = self.open.lock().unwrap();
        line["end"] = self.now().into();
        append(&mut open, &line);
    }

    /// Nanoseconds since the history began. Read while the history is locked, so that its lines are in order.
    pub(super) fn now(&self) -> u64 {
        self.started.elapsed().as_nanos() as u64
    }
}

fn append(open: &mut Open, line: &Value) {
    serde_json::to_writer(&mut open.file, line).unwrap();
    open.file.write_all(b"\n").unwrap();
}

/// A version as text that sorts like versions.
pub(crate) fn show(version: Version) -> String {
    format!("{:016x}-{:016x}", version.hlc, version.node)
}
