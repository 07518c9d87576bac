//! The memory allocator of `rialtod`: mimalloc, except in the CLI, the shims, a volume's copy and the tunnel.
//!
//! A copy locks its memory, and its threads sleep with freed buffers. mimalloc could return neither to the kernel. The
//! tunnel allocates rarely, so mimalloc would keep the memory of each large table that it has parsed. The CLI and a shim do
//! so little work that mimalloc's page faults cost more than it saves.

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicBool, Ordering};

use mimalloc::MiMalloc;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// It changes only before `main`, while no allocation is alive.
static USES_C_LIBRARY: AtomicBool = AtomicBool::new(false);

/// The loader calls this function before mimalloc's own constructor touches any memory.
#[used]
#[unsafe(link_section = ".init_array.00100")]
static BEFORE_MAIN: extern "C" fn() = avoid_huge_pages;

/// The loader calls this function after the constructors with a priority, which provide the arguments.
#[used]
#[unsafe(link_section = ".init_array")]
static AFTER_CONSTRUCTORS: extern "C" fn() = choose_allocator;

/// With transparent huge pages, mimalloc holds tens of megabytes more in the peer.
/// Child processes inherit the setting, so it is undone before a user's program starts.
extern "C" fn avoid_huge_pages() {
    let _ = nix::sys::prctl::set_thp_disable(true);
}

extern "C" fn choose_allocator() {
    let has_role = |role| std::env::args_os().take(2).eq(["rialtod", role]);
    let is_small =
        std::env::args_os().next().is_some_and(|name| name == "rialto-shim" || !super::is_daemon(name.as_ref()));
    USES_C_LIBRARY.store(is_small || has_role("volume") || has_role("tunnel"), Ordering::Relaxed);
}

struct Allocator;

/// Calls a method of the chosen allocator.
macro_rules! chosen {
    ($($call:tt)*) => {
        // SAFETY: the caller keeps the contract of `GlobalAlloc`, and each block returns to the allocator that gave it.
        unsafe { if USES_C_LIBRARY.load(Ordering::Relaxed) { System.$($call)* } else { MiMalloc.$($call)* } }
    };
}

// SAFETY: both allocators keep the contract.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        chosen!(alloc(layout))
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        chosen!(alloc_zeroed(layout))
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        chosen!(dealloc(block, layout))
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        chosen!(realloc(block, layout, size))
    }
}
