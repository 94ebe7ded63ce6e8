//! Asks the processor for memory before it is used. No result depends on this.
//!
//! A busy node has more requests in progress than fit into the processor's cache. So each stage of a request would wait
//! for the main memory, once for each pointer that it follows.

/// The size of a cache line on most processors.
const LINE_BYTES: usize = 64;

/// Names the first cache for [`branches::prefetch_read_data`].
const FIRST_CACHE: i32 = 0;

/// Begins to load a value into the cache, without what it points to. It doesn't wait.
#[inline]
pub fn prefetch<T: ?Sized>(value: &T) {
    let (start, bytes) = (std::ptr::from_ref(value).cast::<u8>(), size_of_val(value));
    let byte = |at| branches::prefetch_read_data::<u8, FIRST_CACHE>(start.wrapping_add(at));
    (0..bytes.div_ceil(LINE_BYTES)).for_each(|line| byte(line * LINE_BYTES));
    // A value that begins within a line may end in one more.
    byte(bytes.saturating_sub(1));
}

/// Like [`Box::new`], but it waits for all cache lines of the new memory at once.
#[inline]
pub fn boxed<T>(value: T) -> Box<T> {
    let empty = Box::new_uninit();
    prefetch(&*empty);
    Box::write(empty, value)
}
