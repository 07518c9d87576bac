//! The memory allocator of `rialtod`.
//!
//! The peer uses mimalloc for small blocks, which saves about an eighth of its CPU time under load. Larger blocks come
//! from the C library, which merges free blocks of different sizes and so holds less memory. Shims and sessions use only
//! the C library: there is one of them for each task, and they allocate little.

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

/// The size of the largest block that comes from mimalloc.
const SMALL_BYTES_MAX: usize = 1 << 10;
/// Blocks of this size get their own mappings, which return to the kernel when they are freed. Unless it is set, glibc
/// raises this threshold to the largest block that was ever freed.
#[cfg(target_env = "gnu")]
const MAPPED_BYTES_MIN: c_int = 128 << 10;

/// The names under which the peer starts its shims and sessions.
const SMALL_ROLES: [&CStr; 2] = [c"rialto-shim", c"rialto-enter"];

/// Passes each call to one of the two allocators, depending on the process's role and the block's size.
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
        #[cfg(target_env = "gnu")]
        // SAFETY: the call takes only integers, and does not allocate.
        unsafe {
            libc::mallopt(libc::M_MMAP_THRESHOLD, MAPPED_BYTES_MIN)
        };
        is_small
    })
}

/// Whether a block of this size belongs to the C library.
#[inline]
fn is_system(size: usize) -> bool {
    is_small_role() || size > SMALL_BYTES_MAX
}

// The methods are not inlined, because the program has tens of thousands of callers.
// SAFETY: the role never changes, and callers pass a block's size with it. All calls for one block therefore go to the same
// allocator, with the caller's guarantees.
unsafe impl GlobalAlloc for Allocator {
    #[inline(never)]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as above.
        unsafe { if is_system(layout.size()) { System.alloc(layout) } else { MiMalloc.alloc(layout) } }
    }

    #[inline(never)]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as above.
        unsafe { if is_system(layout.size()) { System.alloc_zeroed(layout) } else { MiMalloc.alloc_zeroed(layout) } }
    }

    #[inline(never)]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: as above. The caller guarantees that `size` is valid for the alignment.
        unsafe {
            match (is_system(layout.size()), is_system(size)) {
                (true, true) => System.realloc(block, layout, size),
                (false, false) => MiMalloc.realloc(block, layout, size),
                _ => {
                    let moved = self.alloc(Layout::from_size_align_unchecked(size, layout.align()));
                    if !moved.is_null() {
                        std::ptr::copy_nonoverlapping(block, moved, size.min(layout.size()));
                        self.dealloc(block, layout);
                    }
                    moved
                }
            }
        }
    }

    #[inline(never)]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: as above.
        unsafe {
            if is_system(layout.size()) { System.dealloc(block, layout) } else { MiMalloc.dealloc(block, layout) }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_keeps_its_contents_between_the_allocators() {
        let sizes = [16, SMALL_BYTES_MAX, SMALL_BYTES_MAX + 1, 1 << 20, SMALL_BYTES_MAX, 16];
        let expected = |size: usize| (0..size).map(|at| (at % 251) as u8);
        let mut bytes: Vec<u8> = Vec::new();
        for size in sizes {
            bytes.reserve_exact(size.saturating_sub(bytes.len()));
            bytes.extend(expected(size).skip(bytes.len()));
            bytes.truncate(size);
            bytes.shrink_to_fit();
            assert_eq!(bytes.capacity(), size);
            assert!(bytes.iter().copied().eq(expected(size)), "the contents differ at {size} bytes");
        }
    }
}
