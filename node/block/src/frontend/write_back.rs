//! Flushes a file system every second. Most programs never call `fsync`, and the kernel keeps their writes for 30 s or more.

use std::io;
use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

use super::ext4;
use super::isolation::isolate;

/// The time from the end of one flush to the start of the next.
const PAUSE: Duration = Duration::from_secs(1);
const STACK_BYTES: usize = 64 << 10;

/// The flushing thread. It is one of its own, because a flush under load can take long.
pub(super) struct WriteBack {
    stop: mpsc::Sender<()>,
    /// The wrapper keeps the auto traits that `Mounted` was released with.
    thread: AssertUnwindSafe<JoinHandle<()>>,
}

impl WriteBack {
    /// `root` must stay valid until [`Self::stop`] returns.
    pub fn start(root: PathBuf) -> io::Result<Self> {
        let (stop, stopped) = mpsc::channel();
        let (started, has_started) = mpsc::channel();
        let flush = move || {
            let result = isolate();
            let is_isolated = result.is_ok();
            let _ = started.send(result);
            while is_isolated && stopped.recv_timeout(PAUSE) == Err(RecvTimeoutError::Timeout) {
                // `Mounted::has_failed` reports the failure.
                let _ = ext4::sync(&root);
            }
        };
        let thread =
            std::thread::Builder::new().name("volume-writeback".into()).stack_size(STACK_BYTES).spawn(flush)?;
        has_started.recv().map_err(io::Error::other)??;
        Ok(Self { stop, thread: AssertUnwindSafe(thread) })
    }

    /// Waits for the current flush, and so for the device.
    pub fn stop(self) {
        drop(self.stop);
        let _ = self.thread.0.join();
    }
}
