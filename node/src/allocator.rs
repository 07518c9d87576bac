//! The memory allocator of `rialtod`.
//!
//! The peer uses mimalloc, which saves about an eighth of its CPU time under load. Shims and sessions use the C
//! library's allocator: there is one of them for each task, and they allocate little.

use std::alloc::{GlobalAlloc, Layout, System};
use std::ffi::{CStr, c_char, c_int, c_long, c_ulong};
use std::sync::OnceLock;

use mimalloc::MiMalloc;
use nix::libc;

unsafe extern "C" {
    /// The C library's copy of `argv[0]`.
    static program_invocation_name: *const c_char;
    fn mi_option_set_default(option: c_int, value: c_long);
}

/// Options of mimalloc, numbered as in `mimalloc.h`. Its defaults keep a sixth more memory under load.
const OPTIONS: [(c_int, c_long); 3] = [
    // `purge_delay`: free pages return to the kernel after this many ms.
    (15, 50),
    // `generic_collect`: the number of slow allocations after which a thread collects its free pages.
    (34, 1_000),
    // `page_full_retain`: the number of full pages that a thread keeps to itself.
    (36, 0),
];

/// The names under which the peer starts its shims and sessions.
const SMALL_ROLES: [&CStr; 2] = [c"rialto-shim", c"rialto-enter"];

/// Passes all calls to one of the two allocators. The first call makes the choice.
pub struct Allocator;

#[inline]
fn is_small_role() -> bool {
    static CHOICE: OnceLock<bool> = OnceLock::new();
    *CHOICE.get_or_init(|| {
        // SAFETY: the C library points the name at a string before any Rust code runs.
        let is_small = SMALL_ROLES.contains(&unsafe { CStr::from_ptr(program_invocation_name) });
        // With transparent huge pages, mimalloc would hold tens of megabytes more. Child processes inherit the
        // setting, so shims and sessions undo it for their tasks.
        let (disables, unused) = (c_ulong::from(!is_small), c_ulong::from(false));
        // SAFETY: the call takes only integers.
        unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, disables, unused, unused, unused) };
        // SAFETY: the call takes only integers, and does not allocate.
        OPTIONS.into_iter().for_each(|(option, value)| unsafe { mi_option_set_default(option, value) });
        is_small
    })
}

// The methods are not inlined, because the program has tens of thousands of callers.
// SAFETY: the choice never changes, so one allocator gets all calls, with the caller's guarantees.
unsafe impl GlobalAlloc for Allocator {
    #[inline(never)]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as above.
        unsafe { if is_small_role() { System.alloc(layout) } else { MiMalloc.alloc(layout) } }
    }

    #[inline(never)]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as above.
        unsafe { if is_small_role() { System.alloc_zeroed(layout) } else { MiMalloc.alloc_zeroed(layout) } }
    }

    #[inline(never)]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: as above.
        unsafe {
            if is_small_role() { System.realloc(block, layout, size) } else { MiMalloc.realloc(block, layout, size) }
        }
    }

    #[inline(never)]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: as above.
        unsafe { if is_small_role() { System.dealloc(block, layout) } else { MiMalloc.dealloc(block, layout) } }
    }
}
