//! Catches the panics of a library without printing them.

use std::cell::Cell;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Once;

thread_local! {
    /// Whether this thread is inside [`catch_silently`].
    static SILENT: Cell<bool> = const { Cell::new(false) };
}

/// Runs `work`, and returns `None` if it panics. `work` must own all state that a panic could leave inconsistent.
/// Panics elsewhere in the process are reported as before.
pub(super) fn catch_silently<T>(work: impl FnOnce() -> T) -> Option<T> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let report = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            if !SILENT.get() {
                report(panic);
            }
        }));
    });
    let before = SILENT.replace(true);
    let result = panic::catch_unwind(AssertUnwindSafe(work));
    SILENT.set(before);
    result.ok()
}
