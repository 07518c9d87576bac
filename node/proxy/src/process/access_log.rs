//! Writes the access log on a thread of its own, so that a slow disk delays no request.
//!
//! The confined process cannot rename a file. It therefore copies a full `access.log` to `access.log.1` and truncates it.

use std::fs::File;
use std::io::{self, Seek, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use crate::lock;

/// The size at which the file is rotated, in bytes.
const FILE_MAX: u64 = 32 << 20;
/// The most bytes that wait for the disk. Further lines are dropped.
const PENDING_MAX: usize = 4 << 20;
/// The pause after each write, in which further lines collect.
const WRITE_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct AccessLog {
    pending: Mutex<Vec<u8>>,
    has_lines: Condvar,
    /// The current file and the previous one.
    files: Mutex<io::Result<(File, File)>>,
    file_max: u64,
}

impl AccessLog {
    /// The proxy serves even if this fails.
    pub fn open(dir: &Path) -> Self {
        let open = || {
            let current = File::options().create(true).mode(0o600).read(true).append(true).open(dir.join("access.log"));
            let mut previous = File::options();
            Ok((
                current?,
                previous.create(true).mode(0o600).write(true).truncate(false).open(dir.join("access.log.1"))?,
            ))
        };
        Self { pending: Mutex::default(), has_lines: Condvar::new(), files: Mutex::new(open()), file_max: FILE_MAX }
    }

    pub fn start(self) -> io::Result<Arc<Self>> {
        let log = Arc::new(self);
        let writer = log.clone();
        std::thread::Builder::new().name("proxy-log".into()).spawn(move || writer.run())?;
        Ok(log)
    }

    pub fn push(&self, line: &str) {
        let mut pending = lock(&self.pending);
        if pending.is_empty() {
            self.has_lines.notify_one();
        }
        if pending.len() + line.len() < PENDING_MAX {
            pending.extend_from_slice(line.as_bytes());
            pending.push(b'\n');
        }
    }

    fn run(&self) {
        let mut was_failing = false;
        loop {
            drop(self.has_lines.wait_while(lock(&self.pending), |pending| pending.is_empty()));
            let failure = self.flush();
            if let Some(error) = failure.as_ref().filter(|_| !was_failing) {
                tracing::warn!(error, "cannot write the access log; dropping its lines");
            }
            was_failing = failure.is_some();
            std::thread::sleep(WRITE_INTERVAL);
        }
    }

    /// Writes the pending lines. Returns the cause of a failure.
    pub fn flush(&self) -> Option<String> {
        let mut files = lock(&self.files);
        let lines = std::mem::take(&mut *lock(&self.pending));
        match &mut *files {
            Ok((current, previous)) => {
                // A replaced process writes to the same files.
                let written = current.lock().and_then(|()| self.write(current, previous, &lines));
                written.and(current.unlock()).err().map(|error| error.to_string())
            }
            Err(error) => Some(error.to_string()),
        }
    }

    fn write(&self, current: &mut File, previous: &mut File, lines: &[u8]) -> io::Result<()> {
        if current.metadata()?.len() + lines.len() as u64 > self.file_max {
            previous.set_len(0)?;
            previous.rewind()?;
            current.rewind()?;
            // On a full disk, the old lines give way to the new ones.
            let _ = io::copy(current, previous);
            current.set_len(0)?;
        }
        current.write_all(lines)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_file_replaces_the_previous_one() {
        let dir = tempfile::tempdir().unwrap();
        let log = AccessLog { file_max: 8, ..AccessLog::open(dir.path()) };
        for line in ["one", "two", "3", "4", "fifth"] {
            log.push(line);
            assert_eq!(log.flush(), None);
        }
        let read = |name| std::fs::read_to_string(dir.path().join(name)).unwrap();
        assert_eq!([read("access.log.1"), read("access.log")], ["3\n4\n", "fifth\n"]);
        (0..10).for_each(|_| log.push(&"x".repeat(1 << 20)));
        assert!(lock(&log.pending).len() <= PENDING_MAX);
    }
}
