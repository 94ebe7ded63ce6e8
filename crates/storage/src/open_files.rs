//! Divides the files that a process may open, so that connections never take those that the engine needs.
//!
//! | share | for |
//! |---|---|
//! | 3/4 | connections of others |
//! | 1/16 | tables that stay open |
//! | 1/32 | files of the journal that stay open |
//! | 1/32 | each HTTP gate beside a node |
//! | the rest | connections to other nodes, and files that are being written or compacted |

/// How many files this process may open; `None` if there is no limit.
pub fn limit() -> Option<u64> {
    #[cfg(unix)]
    return rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    #[cfg(not(unix))]
    None
}

/// Raises the limit as far as the system allows and a node has use for. If that fails, the shares are smaller.
#[cfg(feature = "store")]
pub fn raise_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    const ENOUGH: u64 = 65_536;
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.map_or(ENOUGH, |maximum| maximum.min(ENOUGH));
    if current.is_some_and(|current| current < wanted) {
        let _as_before = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum });
    }
}

/// So many 32nds of the limit, but at least one file and at most `most`.
fn share(parts: u64, most: usize) -> usize {
    limit().map_or(most, |limit| (limit.saturating_mul(parts) / 32).clamp(1, most as u64) as usize)
}

/// The most connections to this process. 10,000 are far more than a ring and its clients need.
pub fn for_connections() -> usize {
    share(24, 10_000)
}

/// The most files for a gate in the process of a node.
#[cfg(feature = "store")]
pub fn for_gate() -> usize {
    share(1, 2048)
}

/// The most tables that stay open.
#[cfg(feature = "store")]
pub(super) fn for_tables() -> usize {
    share(2, 4096)
}

/// The most files of the journal that stay open.
#[cfg(feature = "store")]
pub(super) fn for_journal() -> usize {
    share(1, 2048)
}
