//! Counts panics. One in a task of a runtime would go unnoticed otherwise.

use std::cell::Cell;
use std::sync::Once;
use std::sync::atomic::{AtomicU64, Ordering};

/// Those of blocking threads, which may belong to any simulation.
static ELSEWHERE: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static HERE: Cell<u64> = const { Cell::new(0) };
}

/// The panics since the first call that may concern the simulation of this thread.
pub(crate) fn so_far() -> u64 {
    static COUNTS: Once = Once::new();
    COUNTS.call_once(|| {
        let usual = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            match std::thread::current().name().is_some_and(|name| name.starts_with("tokio")) {
                true => _ = ELSEWHERE.fetch_add(1, Ordering::Relaxed),
                false => HERE.set(HERE.get() + 1),
            }
            usual(panic);
        }));
    });
    HERE.get() + ELSEWHERE.load(Ordering::Relaxed)
}
