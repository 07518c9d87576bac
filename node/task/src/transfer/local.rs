//! Copies a directory to another one on the same machine, in passes.

use std::io;
use std::path::PathBuf;
use std::sync::atomic::AtomicU64;

use super::send::{self, Sent};
use super::{link, receive};

/// A copy that is being made.
pub(crate) struct LocalCopy {
    from: PathBuf,
    to: PathBuf,
    sent: Sent,
}

impl LocalCopy {
    /// `from` takes `bytes` of disk space, and `to` is an empty directory.
    pub fn new(from: PathBuf, to: PathBuf, bytes: u64) -> Self {
        Self { from, to, sent: Sent::new(bytes) }
    }

    /// Copies what has changed since the pass before, and adds the bytes that it reads to `read`. Nothing may change
    /// during the last pass. It fails as soon as `check` does. After an error, the copy must be discarded.
    pub fn pass(&mut self, is_last: bool, read: &AtomicU64, check: &dyn Fn() -> io::Result<()>) -> io::Result<()> {
        let (Self { from, to, sent }, (batches, mut queue)) = (self, link::channel());
        std::thread::scope(|scope| {
            let walk = move || send::pass(from, sent, is_last, &batches, read);
            let walk = std::thread::Builder::new().name("rialto-transfer".into()).spawn_scoped(scope, walk)?;
            let next = move || check().and_then(|()| queue.blocking_recv().ok_or(io::ErrorKind::BrokenPipe.into()));
            // This drops the queue, which ends the walk.
            let received = receive::local_pass(to, next);
            let walked = walk.join().unwrap_or_else(|_| Err(io::Error::other("the walk has panicked")));
            match received {
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => walked.and(Err(error)),
                received => received,
            }
        })
    }
}
