//! Finds out how much memory a process may use, and divides it among the caches and budgets of a store.

#[cfg(feature = "store")]
mod shares;

#[cfg(feature = "store")]
pub use shares::{shares, too_low};

use std::path::Path;
use std::sync::LazyLock;

/// The memory for messages of other nodes, in bytes. Links don't count, because the store limits them itself.
pub const PEER_BYTES: usize = 64 << 20;

/// The memory for calls that need no certificate, such as health checks, in bytes. With TLS, it is a separate budget,
/// so that callers without a certificate can't use up that of clients.
pub const OPEN_BYTES: usize = 16 << 20;

/// The files with the limits of a control group, each with the text before the number. Above `memory.high` the kernel
/// doesn't kill a process, but slows it down until it is of no use.
const LIMITS_OF_V2: [(&str, &str); 2] = [("memory.max", ""), ("memory.high", "")];

/// The same for version 1. `memory.stat` includes the limits of parent groups that a container can't see.
const LIMITS_OF_V1: [(&str, &str); 2] =
    [("memory.limit_in_bytes", ""), ("memory.stat", "hierarchical_memory_limit ")];

/// How many bytes of memory this process may use; `None` if the system doesn't say. It is read once.
pub fn limit() -> Option<u64> {
    static LIMIT: LazyLock<Option<u64>> =
        LazyLock::new(|| available(&|path| std::fs::read_to_string(path).ok()));
    *LIMIT
}

/// The memory that this process can use: the limit of its control groups (version 2 or 1), or all of the machine's.
fn available(read: &dyn Fn(&str) -> Option<String>) -> Option<u64> {
    let groups = read("/proc/self/cgroup").unwrap_or_default();
    // Each line is `NUMBER:CONTROLLERS:PATH`; version 2 names no controllers.
    let limits = groups.lines().filter_map(|line| {
        let mut parts = line.splitn(3, ':').skip(1);
        let (controllers, path) = (parts.next()?, parts.next()?);
        let (root, files) = match controllers {
            "" => ("/sys/fs/cgroup", &LIMITS_OF_V2),
            _ if controllers.split(',').any(|name| name == "memory") => {
                ("/sys/fs/cgroup/memory", &LIMITS_OF_V1)
            }
            _ => return None,
        };
        // The limits of all parent groups apply as well. In a container the path may be the host's, and only the root
        // exists.
        let around = Path::new(path).ancestors().filter_map(Path::to_str).flat_map(|group| {
            files.iter().filter_map(move |(file, label)| {
                let text = read(&format!("{root}{}/{file}", group.trim_end_matches('/')))?;
                text.lines().find_map(|line| line.strip_prefix(label))?.trim().parse::<u64>().ok()
            })
        });
        around.min()
    });
    let machine = read("/proc/meminfo").and_then(|text| {
        let total = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
        total.trim().strip_suffix(" kB")?.parse::<u64>().ok()?.checked_mul(1024)
    });
    limits.chain(machine).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(files: &[(&str, &str)]) -> Option<u64> {
        available(&|path| files.iter().find(|(name, _)| *name == path).map(|(_, text)| (*text).to_owned()))
    }

    #[test]
    fn the_lowest_limit_counts() {
        let machine = ("/proc/meminfo", "MemTotal:       2048 kB\nMemFree:        1 kB\n");
        let group = ("/proc/self/cgroup", "0::/a/b\n");
        let unlimited = ("/sys/fs/cgroup/a/b/memory.max", "max\n");
        assert_eq!(found(&[]), None);
        assert_eq!(found(&[machine, group, unlimited]), Some(2 << 20));
        assert_eq!(
            found(&[machine, group, unlimited, ("/sys/fs/cgroup/a/memory.max", "4096\n")]),
            Some(4096)
        );
        // In a container that doesn't see its own group by that name.
        assert_eq!(found(&[machine, group, ("/sys/fs/cgroup/memory.max", "8192\n")]), Some(8192));
        let old = ("/proc/self/cgroup", "3:cpu,cpuacct:/\n2:memory:/docker/1\n");
        assert_eq!(
            found(&[machine, old, ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "512\n")]),
            Some(512)
        );
        let none = ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n");
        assert_eq!(found(&[machine, old, none]), Some(2 << 20));
    }

    #[test]
    fn a_limit_that_only_throttles_counts() {
        let (group, max) = (("/proc/self/cgroup", "0::/a/b\n"), ("/sys/fs/cgroup/a/b/memory.max", "8192\n"));
        for (high, expected) in [("4096\n", 4096), ("16384\n", 8192), ("max\n", 8192), ("", 8192)] {
            assert_eq!(found(&[group, max, ("/sys/fs/cgroup/a/memory.high", high)]), Some(expected));
        }
    }

    #[test]
    fn the_limit_of_a_hidden_parent_group_counts() {
        let group = ("/proc/self/cgroup", "4:memory:/task/container\n");
        let own = ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n");
        let stat = "cache 0\nhierarchical_memory_limit 4096\nhierarchical_memsw_limit 8192\n";
        assert_eq!(found(&[group, own, ("/sys/fs/cgroup/memory/memory.stat", stat)]), Some(4096));
    }
}
