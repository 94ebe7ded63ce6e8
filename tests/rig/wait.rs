//! Waits for conditions, on busy machines too.
//!
//! Where other programs keep the processors busy, everything takes longer, so a fixed deadline would fail tests there.
//! Instead, a wait adds up the time in which all programs of its story were asleep. A program that computes, or waits
//! for a processor or the disk, still makes progress. The story's runtime counts as a program, because nodes may run
//! there.

use std::cell::RefCell;
use std::fmt::{Debug, Display};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};
use tokio::runtime::Runtime;

/// How long the programs may be asleep in total before a wait gives up: far longer than any timeout of the nodes.
const ASLEEP: Duration = Duration::from_secs(30);

/// The limit of a wait for programs that never sleep, and of single requests.
pub(crate) const LONGEST: Duration = Duration::from_secs(600);

/// The time between two looks at a condition. After a slow look it is as long as that look, within this range.
/// Otherwise the looks would take the processor from the nodes that they wait for.
const LOOK_AGAIN: Range<Duration> = Duration::from_millis(20)..Duration::from_millis(500);

/// How often the programs are checked. This takes longer than most conditions.
const PROGRAMS_AGAIN: Duration = Duration::from_millis(100);

thread_local! {
    /// Where Linux shows the worker of this story's runtime.
    static WORKER: RefCell<Option<PathBuf>> = const { RefCell::new(None) };
}

/// Lets the waits of this thread count a runtime with one worker as a program.
pub(super) fn count_as_program(runtime: &Runtime) {
    let worker = runtime.spawn(async { fs::canonicalize("/proc/thread-self").ok() });
    WORKER.set(runtime.block_on(worker).unwrap());
}

/// What one look returns: what the wait is for, or something else.
pub(crate) trait Seen {
    type Found;

    /// Returns the result that the wait is for, or else a description of what `look` returned.
    fn found(self) -> Result<Self::Found, String>;
}

impl<T> Seen for Option<T> {
    type Found = T;

    fn found(self) -> Result<T, String> {
        self.ok_or_else(|| "nothing".into())
    }
}

impl<T, E: Debug> Seen for Result<T, E> {
    type Found = T;

    fn found(self) -> Result<T, String> {
        self.map_err(|instead| format!("{instead:#?}"))
    }
}

/// Calls `look` until it finds something. Gives up when the programs that this thread has started do nothing any more.
#[track_caller]
pub(crate) fn until<S: Seen>(what: impl Display, mut look: impl FnMut() -> S) -> S::Found {
    let begun = Instant::now();
    let (mut checked, mut asleep) = (begun, Duration::ZERO);
    loop {
        let looked = Instant::now();
        let instead = match look().found() {
            Ok(found) => return found,
            Err(instead) => instead,
        };
        std::thread::sleep(looked.elapsed().clamp(LOOK_AGAIN.start, LOOK_AGAIN.end));
        if checked.elapsed() >= PROGRAMS_AGAIN {
            let runtime_works = WORKER.with_borrow(|worker| worker.as_deref().is_some_and(works));
            if !runtime_works && !any_works("/proc/thread-self".as_ref()) {
                asleep += checked.elapsed();
            }
            checked = Instant::now();
        }
        assert!(
            asleep < ASLEEP && begun.elapsed() < LONGEST,
            "gave up after {:.0?}, of which all programs slept {asleep:.0?}: {what}; last seen: {instead}",
            begun.elapsed()
        );
    }
}

/// Reads from a socket with a timeout. Linux doesn't resume such a read after a signal, not even after SIGCHLD, which
/// is ignored. That signal goes to any thread if a program ends while the thread that has started it starts another.
pub(crate) fn resumed<T>(mut read: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match read() {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

/// Whether a program that this thread has started computes, or waits for a processor or the disk. The same is true for
/// programs that those have started. Only Linux tells; elsewhere, all programs seem to be asleep.
fn any_works(thread: &Path) -> bool {
    let children = fs::read_to_string(thread.join("children")).unwrap_or_default();
    children.split_whitespace().any(|process| {
        let Ok(threads) = fs::read_dir(format!("/proc/{process}/task")) else { return false };
        let threads: Vec<PathBuf> = threads.flatten().map(|thread| thread.path()).collect();
        threads.iter().any(|thread| works(thread) || any_works(thread))
    })
}

/// Whether this thread computes, or waits for a processor or the disk.
fn works(thread: &Path) -> bool {
    let stat = fs::read_to_string(thread.join("stat")).unwrap_or_default();
    // The state follows the name, which is in brackets and can contain anything.
    stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with(['R', 'D']))
}
