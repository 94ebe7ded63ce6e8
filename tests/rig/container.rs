//! Nodes that read a memory limit, as in a container. Nothing enforces it.

use super::{Node, Rig, SEGMENTS, not_tested, program};
use std::process::Command;

impl Rig {
    /// A settled ring whose nodes each have so many MiB; `None` if the test may not pretend that.
    pub(crate) fn ring_with_memory(&self, count: usize, mib: u64) -> Option<Vec<Node<'_>>> {
        // It shows the limit in both versions of control groups, and runs its arguments.
        let script = format!(
            "mount -t tmpfs none /sys/fs/cgroup && cd /sys/fs/cgroup && mkdir memory \
             && echo {} | tee memory.max >memory/memory.limit_in_bytes && exec \"$@\"",
            mib << 20
        );
        let container = ["unshare", "--mount", "sh", "-c", &script, "sh"];
        if !Command::new("env").args(container).arg("true").status().is_ok_and(|status| status.success()) {
            not_tested("a memory limit, because mounting is not allowed here (it needs root)");
            return None;
        }
        let start = |number: usize, ring: &[&str]| {
            let data = format!("--data-dir={}", self.data(&number.to_string()).display());
            let server = [program("storeserver"), &data, "--ring", self.ring(), "--listen", &self.any_port()];
            self.spawn("/usr/bin/env", &[&container[..], &server, ring].concat())
        };
        let mut nodes = vec![start(1, &["--bootstrap", "--segments", SEGMENTS])];
        let peer = nodes[0].address();
        nodes.extend((2..=count).map(|number| start(number, &["--peer", &peer])));
        self.settled(&nodes);
        Some(nodes)
    }
}
