//! Unmaps the parts of the program that only the startup has needed.
//!
//! Starting touches half of the executable, and the kernel maps many neighbours of each touched page. The pages stay in
//! the page cache, from which the kernel maps them again on their next use. Until then it can reclaim them first.

use std::ffi::{c_int, c_void};
use std::time::Duration;

use nix::libc::{MADV_DONTNEED, PF_W, PT_LOAD, dl_iterate_phdr, dl_phdr_info, madvise};

/// The time that a peer needs to synchronize, join the lock group and configure its network.
const STARTUP: Duration = Duration::from_secs(8);
/// A multiple of every page size.
const ALIGNMENT: usize = 64 << 10;

/// Waits for the end of the startup, and unmaps the pages once.
pub async fn release() {
    tokio::time::sleep(STARTUP).await;
    unmap();
}

fn unmap() {
    // SAFETY: the callback has the required signature and ignores its data pointer.
    unsafe { dl_iterate_phdr(Some(unmap_read_only_segments), std::ptr::null_mut()) };
}

/// Ends the iteration after the first object, which is the executable.
unsafe extern "C" fn unmap_read_only_segments(object: *mut dl_phdr_info, _size: usize, _data: *mut c_void) -> c_int {
    // SAFETY: the loader passes a valid description, with `dlpi_phnum` headers.
    let (base, headers) = unsafe {
        ((*object).dlpi_addr as usize, std::slice::from_raw_parts((*object).dlpi_phdr, (*object).dlpi_phnum.into()))
    };
    for header in headers.iter().filter(|header| header.p_type == PT_LOAD && header.p_flags & PF_W == 0) {
        let start = base + header.p_vaddr as usize;
        let (start, end) =
            (start.next_multiple_of(ALIGNMENT), (start + header.p_filesz as usize) / ALIGNMENT * ALIGNMENT);
        // SAFETY: nothing has written to this segment, so the file supplies the same bytes again. A failure leaves the
        // pages mapped.
        unsafe { madvise(start as *mut c_void, end.saturating_sub(start), MADV_DONTNEED) };
    }
    1
}

#[cfg(test)]
mod tests {
    static TABLE: [u8; 1 << 20] = [7; 1 << 20];

    /// Whether the page of an address is mapped, according to bit 63 of its entry in the page map.
    fn is_mapped(byte: &u8) -> bool {
        use std::os::unix::fs::FileExt;
        let page = nix::unistd::sysconf(nix::unistd::SysconfVar::PAGE_SIZE).unwrap().unwrap() as u64;
        let mut entry = [0; 8];
        let map = std::fs::File::open("/proc/self/pagemap").unwrap();
        map.read_exact_at(&mut entry, std::ptr::from_ref(byte) as u64 / page * 8).unwrap();
        u64::from_ne_bytes(entry) >> 63 == 1
    }

    #[test]
    fn constants_are_unmapped_and_return_unchanged() {
        let middle = &TABLE[TABLE.len() / 2];
        let read = || *std::hint::black_box(middle);
        assert_eq!((read(), is_mapped(middle)), (7, true));
        super::unmap();
        assert!(!is_mapped(middle));
        assert_eq!(read(), 7);
    }
}
