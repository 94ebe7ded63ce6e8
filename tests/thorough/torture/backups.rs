//! Backups that run during transfers and faults, all into one folder. Each state of it must restore to the right sum.

use crate::rig::{Rig, until};
use crate::torture::bank;
use std::fs;
use std::process::Child;

const FOLDER: &str = "backup";

/// The backups of a test.
pub(super) struct Backups<'r> {
    rig: &'r Rig,
    running: Option<Child>,
    /// Copies of the folder.
    kept: Vec<String>,
}

impl<'r> Backups<'r> {
    pub(super) fn new(rig: &'r Rig) -> Self {
        Backups { rig, running: None, kept: Vec::new() }
    }

    /// Begins a backup, unless the last one still runs.
    pub(super) fn go_on(&mut self, nodes: &[String]) {
        if self.running.as_mut().is_none_or(|running| running.try_wait().unwrap().is_some()) {
            self.end();
            let arguments = ["--peer", &nodes.join(","), "backup", "--one-moment", FOLDER];
            self.running = Some(self.rig.tool_begun("storectl", &arguments));
        }
    }

    /// After the faults, a backup has to succeed.
    pub(super) fn finish(&mut self, nodes: &[String]) {
        self.end();
        until("a backup succeeds", || {
            self.go_on(nodes);
            self.end().then_some(())
        });
    }

    /// Waits for the running backup, and returns whether it has succeeded. After one that has failed, the folder has to
    /// have the one before it.
    fn end(&mut self) -> bool {
        let Some(ended) = self.running.take().map(|running| running.wait_with_output().unwrap()) else {
            return false;
        };
        println!("a backup has ended with {}: {}", ended.status, String::from_utf8_lossy(&ended.stderr));
        assert!(matches!(ended.status.code(), Some(0 | 3)));
        if ended.status.success() || !self.kept.is_empty() {
            let copy = format!("{FOLDER}-{}", self.kept.len());
            fs::create_dir(self.rig.data(&copy)).unwrap();
            for file in fs::read_dir(self.rig.data(FOLDER)).unwrap().map(Result::unwrap) {
                fs::hard_link(file.path(), self.rig.data(&copy).join(file.file_name())).unwrap();
            }
            self.kept.push(copy);
        }
        ended.status.success()
    }

    /// Restores each copy into another ring.
    pub(super) fn check(&self) {
        let other = Rig::new();
        let node = other.node("1", &other.any_port(), &["--bootstrap", "--memory"]);
        other.settled(std::slice::from_ref(&node));
        let (peer, client) = (node.address(), other.client(&[node.address()]));
        for copy in &self.kept {
            self.rig
                .tool("storectl", &["--peer", &peer, "--ring", other.ring(), "restore", "--exactly", copy])
                .ok();
            bank::check_sum(&other, &client, copy);
        }
    }
}

impl Drop for Backups<'_> {
    fn drop(&mut self) {
        if let Some(mut running) = self.running.take() {
            let _may_have_ended = running.kill().and_then(|()| running.wait());
        }
    }
}
