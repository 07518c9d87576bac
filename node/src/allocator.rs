//! The memory allocator of `rialtod`. Without this module, the program uses that of the C library.

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The loader calls this function before mimalloc's own constructor touches any memory.
#[used]
#[unsafe(link_section = ".init_array.00100")]
static BEFORE_MAIN: extern "C" fn() = avoid_huge_pages;

/// With transparent huge pages, mimalloc holds megabytes more in each shim, and tens of megabytes more in the peer.
/// Child processes inherit the setting, so it is undone before a user's program starts.
extern "C" fn avoid_huge_pages() {
    let _ = nix::sys::prctl::set_thp_disable(true);
}
