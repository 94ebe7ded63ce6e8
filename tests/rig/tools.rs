//! Starts the programs, and runs tools to their end.

use super::{Rig, not_tested};
use std::fmt::Debug;
use std::io::Write;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use tokio::signal::unix::{SignalKind, signal};

/// The path of a program of this version, or the given path. `THRIFTY_PROGRAMS` names a folder with other programs to
/// test, such as those of a release.
pub(crate) fn program(name: &str) -> &str {
    if let Some(folder) = std::env::var("THRIFTY_PROGRAMS").ok().filter(|_| !name.contains('/')) {
        return std::fs::canonicalize(folder).unwrap().join(name).display().to_string().leak();
    }
    match name {
        "storeserver" => env!("CARGO_BIN_EXE_storeserver"),
        "location" => env!("CARGO_BIN_EXE_location"),
        "storeput" => env!("CARGO_BIN_EXE_storeput"),
        "storeget" => env!("CARGO_BIN_EXE_storeget"),
        "storectl" => env!("CARGO_BIN_EXE_storectl"),
        "storebench" => env!("CARGO_BIN_EXE_storebench"),
        "storegate" => env!("CARGO_BIN_EXE_storegate"),
        "thrifty" => env!("CARGO_BIN_EXE_thrifty"),
        path if path.contains('/') => path,
        _ => panic!("no program is called {name}"),
    }
}

/// The path of an example, if it was built.
pub(crate) fn example(name: &str) -> Option<String> {
    let path = Path::new(env!("CARGO_BIN_EXE_location")).with_file_name("examples").join(name);
    if !path.exists() {
        not_tested(&format!("the example {name}: `cargo examples` makes it"));
        return None;
    }
    Some(path.to_str().unwrap().to_owned())
}

/// A program that will run in a folder, and in a network namespace if one is given. Settings for thrifty in the
/// environment of the test, or from a service manager, must not reach it.
pub(super) fn command(name: &str, folder: &Path, namespace: Option<&str>) -> Command {
    let mut command = Command::new(namespace.map_or(program(name), |_| "ip"));
    if let Some(namespace) = namespace {
        command.args(["netns", "exec", namespace, program(name)]);
    }
    command.current_dir(folder);
    for (variable, _) in std::env::vars_os() {
        let name = variable.to_string_lossy();
        if name.starts_with("THRIFTY_") || name == "NOTIFY_SOCKET" {
            command.env_remove(variable);
        }
    }
    command.env("THRIFTY_LOG_FORMAT", "plain");
    command
}

/// Programs inherit the signals that the tests were started to ignore, as by `nohup`. A signal that the tests catch and
/// drop instead has its usual effect on these programs.
pub(super) async fn catch_ignored_signals() {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = mask.map_or(0, |mask| u64::from_str_radix(mask.trim(), 16).unwrap());
    for kind in [SignalKind::hangup(), SignalKind::interrupt(), SignalKind::quit()] {
        if ignored >> (kind.as_raw_value() - 1) & 1 == 1 {
            drop(signal(kind).unwrap());
        }
    }
}

/// Starts a tool with pipes for stdin, stdout and stderr.
fn begun(namespace: Option<&str>, name: &str, arguments: &[&str], folder: &Path) -> Child {
    let mut command = command(name, folder, namespace);
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command.spawn().unwrap()
}

/// The result of a tool.
pub(crate) struct Ran {
    what: String,
    pub(crate) code: Option<i32>,
    pub(crate) stdout: Vec<u8>,
    pub(crate) stderr: String,
}

impl Debug for Ran {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Ran { what, code, stderr, .. } = self;
        let stdout = String::from_utf8_lossy(&self.stdout);
        write!(f, "`{what}` ended with {code:?}\nstdout: {stdout:?}\nstderr: {stderr:?}")
    }
}

impl Ran {
    /// Asserts success, and returns stdout.
    #[track_caller]
    pub(crate) fn ok(self) -> String {
        assert_eq!(self.code, Some(0), "{self:?}");
        String::from_utf8(self.stdout).unwrap()
    }

    /// Asserts success without any warning, and returns stdout.
    #[track_caller]
    pub(crate) fn silent(self) -> String {
        assert_eq!(self.stderr, "", "{self:?}");
        self.ok()
    }

    /// Asserts success, and returns stdout as JSON.
    #[track_caller]
    pub(crate) fn json(self) -> serde_json::Value {
        serde_json::from_str(&self.ok()).unwrap()
    }

    /// Asserts failure with this code, an empty stdout, and one line on stderr that contains all these words.
    #[track_caller]
    pub(crate) fn fails(&self, code: i32, words: &[&str]) {
        assert_eq!(self.code, Some(code), "{self:?}");
        assert_eq!(self.stdout, b"", "{self:?}");
        assert_eq!(self.stderr.lines().count(), 1, "{self:?}");
        for word in words {
            assert!(self.stderr.contains(word), "{word:?} is missing: {self:?}");
        }
    }
}

impl Rig {
    /// Runs a tool to its end.
    pub(crate) fn tool(&self, name: &str, arguments: &[&str]) -> Ran {
        self.tool_fed(name, arguments, b"")
    }

    /// Runs a tool to its end, with this input.
    pub(crate) fn tool_fed(&self, name: &str, arguments: &[&str], stdin: &[u8]) -> Ran {
        self.tool_in(None, name, arguments, stdin)
    }

    /// The same in a network namespace, if one is given.
    pub(crate) fn tool_in(
        &self,
        namespace: Option<&str>,
        name: &str,
        arguments: &[&str],
        stdin: &[u8],
    ) -> Ran {
        let mut child = begun(namespace, name, arguments, self.folder());
        // A tool may close its stdin as soon as it has read enough.
        let _closed_early = child.stdin.take().unwrap().write_all(stdin);
        let output = child.wait_with_output().unwrap();
        let ran = Ran {
            what: format!("{name} {}", arguments.join(" ").chars().take(200).collect::<String>()),
            code: output.status.code(),
            stdout: output.stdout,
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        };
        assert!(!ran.stderr.contains("panicked"), "{ran:?}");
        ran
    }

    /// Starts a tool with pipes for stdin, stdout and stderr.
    pub(crate) fn tool_begun(&self, name: &str, arguments: &[&str]) -> Child {
        begun(None, name, arguments, self.folder())
    }
}
