//! Notices that the disk or the memory for data is nearly full, so that the [sets](crate::core::sets) refuse writes.
//!
//! An engine needs some space to free space, and the system kills a process that takes too much memory. So new values
//! are refused while less than the *reserve* is free. Deletes are still accepted, since they free space. Reads still
//! work.
//!
//! Deletes need a little space, too, and so do the logs. Half of the reserve is for them, and for flushing what was
//! accepted. Below that half, only deletes that free space soon are accepted.
//!
//! The snapshots of backups keep records that were replaced. They are dropped a little before values would be refused.
//!
//! The node checks the space before the first request, after each write, and once a second. So a node without requests
//! notices, too, that it has space again. Values are accepted again when the free space exceeds the reserve by a tenth.
//! Otherwise a nearly full disk would switch between accepting and refusing at each compaction.

use crate::core::replica::Replica;
use crate::storage::StorageError;
use crate::storage::engine::memory::MemoryEngine;
use crate::store::commit::committer::AnyEngine;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The default reserve on a large disk. It covers what was accepted before the last check: a batch, some pages, and up
/// to 130 MiB of memtables that are not flushed yet. It also covers a compaction, which writes up to some 400 MiB of
/// new tables before it deletes the old ones.
const MOST_RESERVED: u64 = 1 << 30;

/// On a smaller disk, the default reserve is a quarter of it. The engine uses smaller memtables and tables there.
const RESERVED_SHARE: u64 = 4;

/// The lowest default reserve, because the largest values are as large on a small disk.
const LEAST_RESERVED: u64 = 128 << 20;

/// The default reserve for a disk of this size.
pub fn default_reserve(disk_bytes: u64) -> u64 {
    (disk_bytes / RESERVED_SHARE).clamp(LEAST_RESERVED, MOST_RESERVED)
}

/// How a node finds out how much space is left for its data.
pub struct FreeSpace {
    /// The folder of the data; `None` for memory.
    pub folder: Option<PathBuf>,
    /// Returns the free bytes, without those that accepted writes will still take.
    pub bytes: Box<dyn Fn() -> Result<u64, StorageError> + Send + Sync>,
    /// New values are refused while fewer bytes are free.
    pub reserve: u64,
}

impl FreeSpace {
    /// The space of a node in memory, whose values may take `most` bytes. Deletes may take a little more.
    pub fn in_memory(engine: Arc<MemoryEngine>, most: u64) -> Self {
        let reserve = most / 16;
        let bytes = move || Ok((most + reserve).saturating_sub(engine.used()));
        FreeSpace { folder: None, bytes: Box::new(bytes), reserve }
    }
}

impl std::fmt::Debug for FreeSpace {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FreeSpace").field("folder", &self.folder).finish_non_exhaustive()
    }
}

/// Which writes are refused because space is short.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Refused {
    /// Writes of new values.
    values: bool,
    /// All other writes, except deletes that free space soon.
    all: bool,
}

/// Decides what to refuse. `before` says whether values were refused until now.
fn refused(free: u64, reserve: u64, before: bool) -> Refused {
    let enough = if before { reserve + reserve / 10 } else { reserve };
    Refused { values: free < enough, all: free < reserve / 2 }
}

/// Watches the space of one node.
pub struct SpaceGuard {
    free_space: Option<FreeSpace>,
    /// The free bytes at the last check.
    free: AtomicU64,
}

impl SpaceGuard {
    /// Without `free_space`, no write is refused.
    pub fn new(free_space: Option<FreeSpace>) -> Self {
        SpaceGuard { free_space, free: AtomicU64::new(0) }
    }

    /// The folder of the data, if it is on a disk.
    pub fn folder(&self) -> Option<&Path> {
        self.free_space.as_ref()?.folder.as_deref()
    }

    /// The free bytes at the last check, and the number below which new values are refused; `None` if space is not
    /// checked.
    pub fn last_seen(&self) -> Option<(u64, u64)> {
        let FreeSpace { reserve, .. } = self.free_space.as_ref()?;
        Some((self.free.load(Ordering::Relaxed), *reserve))
    }

    /// The free bytes now; `None` if they are not checked, or can't be read.
    pub fn free_bytes(&self) -> Option<u64> {
        (self.free_space.as_ref()?.bytes)().ok()
    }

    /// Checks the free space, and makes the replica refuse or accept writes accordingly. If the check fails, nothing
    /// changes.
    pub fn look(&self, replica: &Replica<AnyEngine>) {
        let Some(free_space) = &self.free_space else { return };
        let mut free = (free_space.bytes)();
        let mut has_dropped = true;
        while has_dropped
            && free.as_ref().is_ok_and(|free| *free < free_space.reserve + free_space.reserve / 4)
        {
            has_dropped = replica.drop_large_snapshots();
            if has_dropped {
                tracing::warn!("the snapshot of a backup was dropped, because space is short");
            }
            // Another thread may have dropped it meanwhile.
            free = (free_space.bytes)();
        }
        let refused = match free {
            Ok(free) => {
                self.free.store(free, Ordering::Relaxed);
                refused(free, free_space.reserve, replica.is_full())
            }
            Err(error) => return tracing::debug!(%error, "could not read the free space"),
        };
        let place = || match &free_space.folder {
            Some(folder) => format!("the disk of {}", folder.display()),
            None => "the memory for keys (--max-memory)".to_owned(),
        };
        match (replica.set_full(refused.values), refused.values) {
            (false, true) => {
                tracing::error!(target: "thrifty::news", "{} is nearly full: new values are refused until there is room; reads and deletes still work", place())
            }
            (true, false) => crate::news!("there is room again: new values are accepted ({})", place()),
            _ => {}
        }
        if !replica.set_exhausted(refused.all) && refused.all {
            tracing::error!(target: "thrifty::news", "{} is so full that most deletes are refused, too: reads still work, and so do deletes of values of 1 KiB or more", place());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::executor::Input;
    use crate::core::record::ttl::Ttl;
    use crate::core::request::change::Edit;
    use crate::core::testing::ring_of;
    use crate::storage::engine::simulated::SimulatedEngine;
    use crate::store::Store;
    use crate::store::commit::testing::{TIMEOUT, change, put};
    use crate::store::error::StoreError;
    use crate::store::owner::executor::Event;
    use crate::store::tests::member_with;
    use std::time::Duration;
    use tokio::time::{sleep, timeout};

    const RESERVE: u64 = 800;

    #[test]
    fn deletes_are_accepted_with_less_room_than_values() {
        let all = |free, before| {
            let Refused { values, all } = refused(free, RESERVE, before);
            (values, all)
        };
        assert_eq!(
            [all(800, false), all(799, false), all(700, false)],
            [(false, false), (true, false), (true, false)]
        );
        assert_eq!(
            [all(399, false), all(879, true), all(880, true)],
            [(true, true), (true, false), (false, false)]
        );
        assert_eq!([1 << 20, 640 << 20, 1 << 40].map(default_reserve), [128 << 20, 160 << 20, 1 << 30]);
    }

    async fn is_accepted(store: &Store, key: u64, edit: Edit) -> bool {
        match change(store, key.to_string(), edit).await {
            Ok(_) => true,
            Err(StoreError::Exhausted(_)) => false,
            Err(error) => panic!("{error}"),
        }
    }

    /// Changes the keys from `first` on until one is refused, and returns that.
    async fn first_refused(store: &Store, first: u64, edit: Edit) -> u64 {
        for key in first..first + 10_000 {
            if !is_accepted(store, key, edit.clone()).await {
                return key;
            }
        }
        panic!("nothing is refused");
    }

    /// A node whose values may take 1 MiB.
    async fn in_memory() -> (Store, Arc<MemoryEngine>) {
        let engine = Arc::new(MemoryEngine::new());
        let free_space = FreeSpace::in_memory(engine.clone(), 1 << 20);
        (member_with(ring_of(1, 1, 8), engine.clone(), Some(free_space)).await, engine)
    }

    #[tokio::test]
    async fn a_node_in_memory_refuses_values_beyond_its_limit_and_accepts_deletes() {
        let (store, engine) = in_memory().await;
        let full = first_refused(&store, 0, put(1024, None)).await;
        // The allocator rounds each record up to 1280 bytes, and its receipt takes memory, too.
        assert!((700..1024).contains(&full), "{full}");
        assert!(engine.used().abs_diff(1 << 20) <= 1500, "{}", engine.used());
        for key in 0..200 {
            assert!(is_accepted(&store, key, Edit::Delete).await);
        }
        assert!(is_accepted(&store, 1, put(5, None)).await);
        // Deletes of missing keys free nothing, and are refused in the end.
        first_refused(&store, 2000, Edit::Delete).await;
        assert!(engine.used() < (1 << 20) + (1 << 16), "{}", engine.used());
        assert!(is_accepted(&store, 500, Edit::Delete).await, "a value of 1 KiB is worth deleting");
    }

    #[tokio::test]
    async fn a_collection_frees_the_expired_values_of_a_full_node() {
        let (store, _) = in_memory().await;
        for key in 0..100 {
            assert!(is_accepted(&store, key, put(1000, None)).await);
        }
        let full = first_refused(&store, 100, put(1000, Ttl::from_ms(1).ok())).await;
        let freed = async {
            while !is_accepted(&store, full, put(1000, None)).await {
                let collect = Input::Collect { lag: 2 * TIMEOUT };
                store.owner.executor.send(Event::Inputs(vec![collect]));
                sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(TIMEOUT, freed).await.expect("expired values needn't wait for the lag");
    }

    #[tokio::test]
    async fn free_space_is_checked_before_the_first_request_and_after_each_write() {
        let free = Arc::new(AtomicU64::new(RESERVE - 1));
        let asked = free.clone();
        let bytes = move || match asked.load(Ordering::Relaxed) {
            0 => Err(StorageError::io("asking failed", std::io::ErrorKind::Other.into())),
            bytes => Ok(bytes),
        };
        let free_space = FreeSpace { folder: None, bytes: Box::new(bytes), reserve: RESERVE };
        let store = member_with(ring_of(1, 1, 8), Arc::new(SimulatedEngine::new()), Some(free_space)).await;
        assert!(!is_accepted(&store, 1, put(1, None)).await);
        let accepts_values_with = async |bytes| {
            free.store(bytes, Ordering::Relaxed);
            assert!(is_accepted(&store, 1, Edit::Delete).await);
            is_accepted(&store, 1, put(1, None)).await
        };
        assert!(
            !accepts_values_with(RESERVE / 10 * 11 - 1).await,
            "a little more than the reserve must be free"
        );
        assert!(!accepts_values_with(0).await, "a failed check changes nothing");
        assert!(accepts_values_with(RESERVE / 10 * 11).await);
        assert!(accepts_values_with(RESERVE).await, "values are refused only below the reserve");
        assert!(!accepts_values_with(RESERVE - 1).await);
    }
}
