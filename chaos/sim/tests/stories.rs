//! Integration tests on simulated clusters. They share one binary, so that the brain and the simulator are linked once.

mod story;

#[cfg(target_os = "linux")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
