//! A server process, and what a test can do to it.

use super::{Log, Rig, Signal, lock, until};
use rustix::process::Pid;
use std::process::{Child, ExitStatus};
use std::sync::Arc;
use std::thread::JoinHandle;

/// A server process. It is killed when this is dropped.
pub(crate) struct Node<'r> {
    pub(super) rig: &'r Rig,
    /// The name of its data folder, if it has one.
    pub(super) name: String,
    /// The network namespace it runs in, if it isn't the test's own.
    pub(super) namespace: Option<String>,
    /// The arguments that it gets again when it restarts.
    pub(super) options: Vec<String>,
    pub(super) child: Child,
    pub(super) log: Arc<Log>,
    pub(super) reader: Option<JoinHandle<()>>,
    pub(super) ended: Option<ExitStatus>,
}

impl Node<'_> {
    /// The name of its data folder.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Its stderr so far.
    ///
    /// Another thread reads it, so the last lines may be missing until the program has ended. To expect a line from a
    /// running program, use [`Node::says`].
    pub(crate) fn stderr(&self) -> String {
        lock(&self.log.text).clone()
    }

    /// Waits until its stderr contains this text.
    #[track_caller]
    pub(crate) fn says(&mut self, text: &str) {
        until(format!("{} says {text:?}", self.log.name), || {
            if self.stderr().contains(text) {
                return Some(());
            }
            if let Some(status) = self.try_end() {
                assert!(self.stderr().contains(text), "it ended ({status}) without saying {text:?}");
            }
            None
        });
    }

    /// Its id and address, from the line that it logs when it listens.
    #[track_caller]
    fn greeting(&self) -> (String, String) {
        until(format!("{} says where it listens", self.log.name), || {
            let stderr = self.stderr();
            let line = stderr.lines().find(|line| line.contains(" listens on "))?;
            let (id, rest) = line.strip_prefix("node ")?.split_once(" listens on ")?;
            Some((id.to_owned(), rest.split_once(',')?.0.to_owned()))
        })
    }

    /// The address at which it listens.
    #[track_caller]
    pub(crate) fn address(&self) -> String {
        self.greeting().1
    }

    /// The first digits of its id.
    #[track_caller]
    pub(crate) fn id(&self) -> String {
        self.greeting().0
    }

    /// The id of its process.
    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends it a signal.
    pub(crate) fn signal(&self, signal: Signal) {
        let sent = rustix::process::kill_process(Pid::from_child(&self.child), signal);
        assert!(sent.is_ok(), "{signal:?} could not be sent to {}: {sent:?}", self.log.name);
        if signal == Signal::STOP {
            // It reaches one thread after the other.
            until(format!("{} has stopped", self.log.name), || self.is_stopped().then_some(()));
        }
    }

    fn is_stopped(&self) -> bool {
        let threads = std::fs::read_dir(format!("/proc/{}/task", self.pid())).into_iter().flatten();
        let mut states =
            threads.flatten().filter_map(|it| std::fs::read_to_string(it.path().join("stat")).ok());
        states.all(|state| state.contains(") T ") || state.contains(") Z "))
    }

    /// Sends SIGINT, like Ctrl-C.
    pub(crate) fn interrupt(&self) {
        self.signal(Signal::INT);
    }

    /// Kills it with SIGKILL, and returns when it is dead.
    pub(crate) fn kill(&mut self) {
        self.child.kill().unwrap();
        self.end();
    }

    /// Asserts that it has not ended by itself.
    #[track_caller]
    pub(crate) fn still_runs(&mut self) {
        let ended = self.try_end();
        assert!(ended.is_none(), "{} ended by itself ({ended:?}):\n{}", self.log.name, self.stderr());
    }

    /// Repeats a signal until it has ended. Signals within a quarter of a second count as one.
    pub(crate) fn signal_until_it_ends(&mut self, signal: Signal) {
        until(format!("{} ends", self.log.name), || {
            self.signal(signal);
            self.try_end()
        });
    }

    /// How it has ended, if it has.
    pub(crate) fn try_end(&mut self) -> Option<ExitStatus> {
        if self.ended.is_none() {
            self.ended = self.child.try_wait().unwrap();
        }
        if self.ended.is_some()
            && let Some(reader) = self.reader.take()
        {
            reader.join().unwrap();
        }
        self.ended
    }

    /// Waits until it has ended, and returns its exit code; `None` if it was killed.
    #[track_caller]
    pub(crate) fn end(&mut self) -> Option<i32> {
        until(format!("{} ends", self.log.name), || self.try_end()).code()
    }

    /// Waits until it ends by itself without an error.
    #[track_caller]
    pub(crate) fn ends_well(&mut self) {
        let code = self.end();
        assert_eq!(code, Some(0), "{} ended with {code:?}:\n{}", self.log.name, self.stderr());
    }

    /// Stops it without leaving the ring, and waits until it has ended.
    #[track_caller]
    pub(crate) fn stop(&mut self) {
        self.rig.tool("storectl", &["--peer", &self.address(), "shutdown"]).ok();
        self.ends_well();
    }

    /// Kills it if it still runs, and starts it again at the same address with the same options.
    pub(crate) fn start_again(self) -> Self {
        let (rig, name, address, options) =
            (self.rig, self.name.clone(), self.address(), self.options.clone());
        let namespace = self.namespace.clone();
        drop(self);
        let options: Vec<_> = options.iter().map(String::as_str).collect();
        rig.node_in(namespace.as_deref(), &name, &address, &options)
    }
}

impl Drop for Node<'_> {
    fn drop(&mut self) {
        if self.try_end().is_none() {
            let _gone_already = self.child.kill();
            let _reaped = self.child.wait();
        }
    }
}

/// Some keys whose first coordinator is this node.
pub(crate) fn keys_of(client: &thrifty::Client, node: &Node<'_>, count: usize) -> Vec<String> {
    let (layout, address) = (client.layout(), node.address());
    let keys = (0..).map(|n| format!("key {n}")).filter(|key| {
        let first = layout.coordinators(layout.segment(key.as_bytes()))[0];
        layout.member(first).unwrap().address.as_str() == address
    });
    keys.take(count).collect()
}
