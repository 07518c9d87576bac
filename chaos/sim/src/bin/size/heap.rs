//! The program's allocator, which counts the bytes that each thread allocates and frees.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;

use mimalloc::MiMalloc;

thread_local! {
    static BALANCE: Cell<isize> = const { Cell::new(0) };
}

/// It wraps mimalloc, because one core frees the allocations of another millions of times per second.
struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

// SAFETY: every call goes unchanged to mimalloc. The counter has no destructor and never allocates.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        BALANCE.set(BALANCE.get().wrapping_add_unsigned(layout.size()));
        // SAFETY: the caller keeps the same contract.
        unsafe { MiMalloc.alloc(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        BALANCE.set(BALANCE.get().wrapping_sub_unsigned(layout.size()));
        // SAFETY: as above.
        unsafe { MiMalloc.dealloc(at, layout) }
    }

    unsafe fn realloc(&self, at: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        BALANCE.set(BALANCE.get().wrapping_sub_unsigned(layout.size()).wrapping_add_unsigned(size));
        // SAFETY: as above.
        unsafe { MiMalloc.realloc(at, layout, size) }
    }
}

/// Calls `work`, and adds the bytes that it has allocated and not freed to `bytes`.
pub fn charge<T>(bytes: &mut isize, work: impl FnOnce() -> T) -> T {
    let before = BALANCE.get();
    let result = work();
    *bytes += BALANCE.get().wrapping_sub(before);
    result
}
