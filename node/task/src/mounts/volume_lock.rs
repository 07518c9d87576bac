//! File locks on volumes.
//!
//! A shim holds a shared lock on each volume of its task. A restore takes an exclusive lock. The kernel releases a
//! process's locks however it exits.

use std::fs::File;
use std::io;
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};

/// The lock file that the users of a volume hold. It is next to the volume's data.
const LOCK: &str = "lock";
/// The lock file that serializes the preparation of a volume.
const PREPARE_LOCK: &str = "starting";

/// A lock on a volume. Dropping it releases the lock.
#[derive(Debug)]
pub struct Held(Flock<File>);

impl Held {
    /// Downgrades to a shared lock.
    fn share(self) -> io::Result<Self> {
        self.0.relock(FlockArg::LockShared)?;
        Ok(self)
    }
}

/// Tries to lock a volume exclusively. Returns `None` if it is in use. `volume` is the directory that contains `data`.
pub fn alone(volume: &Path) -> io::Result<Option<Held>> {
    match lock(volume, LOCK, FlockArg::LockExclusiveNonblock) {
        Ok(held) => Ok(Some(Held(held))),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
        Err(error) => Err(error),
    }
}

/// Takes a shared lock, waiting for any exclusive one to be released.
///
/// The first user runs `ready` under an exclusive lock. A volume that is already in use is left as it is, even if it is
/// empty.
pub fn shared(volume: &Path, ready: impl FnOnce() -> io::Result<()>) -> io::Result<Held> {
    // Serialize this step. Any other holder is then either a user of a prepared volume or a restore.
    let _preparing = lock(volume, PREPARE_LOCK, FlockArg::LockExclusive)?;
    let held = match alone(volume)? {
        Some(first) => {
            ready()?;
            first
        }
        None => {
            let held = Held(lock(volume, LOCK, FlockArg::LockShared)?);
            // If the upgrade succeeds, the holder was a restore and the volume has no other user.
            match held.0.relock(FlockArg::LockExclusiveNonblock) {
                Ok(()) => ready()?,
                Err(Errno::EWOULDBLOCK) => {}
                Err(errno) => return Err(errno.into()),
            }
            held
        }
    };
    held.share()
}

/// Takes a shared lock on a directory that needs no preparation.
pub(crate) fn reading(volume: &Path) -> io::Result<Held> {
    lock(volume, LOCK, FlockArg::LockShared).map(Held)
}

/// Keeps further tasks from mounting a volume. Fails with `WouldBlock` while one is preparing it.
pub(crate) fn bar_starts(volume: &Path) -> io::Result<Held> {
    lock(volume, PREPARE_LOCK, FlockArg::LockExclusiveNonblock).map(Held)
}

fn lock(volume: &Path, name: &str, how: FlockArg) -> io::Result<Flock<File>> {
    Flock::lock(open(volume, name)?, how).map_err(|(_, errno)| errno.into())
}

fn open(volume: &Path, name: &str) -> io::Result<File> {
    File::options().create(true).append(true).open(volume.join(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exclusive_lock_needs_an_unused_volume() {
        let volume = tempfile::tempdir().unwrap();
        let mut made = 0;
        let first = shared(volume.path(), || {
            made += 1;
            Ok(())
        })
        .unwrap();
        let second = shared(volume.path(), || {
            made += 1;
            Ok(())
        })
        .unwrap();
        assert_eq!(made, 1, "the second user does not prepare it again");
        assert!(alone(volume.path()).unwrap().is_none());
        drop(first);
        assert!(alone(volume.path()).unwrap().is_none());
        drop(second);
        let alone_now = alone(volume.path()).unwrap();
        assert!(alone_now.is_some() && alone(volume.path()).unwrap().is_none());
    }

    #[test]
    fn a_shared_lock_waits_for_an_exclusive_one() {
        let volume = tempfile::tempdir().unwrap();
        let first = alone(volume.path()).unwrap().unwrap();
        let (sender, receiver) = std::sync::mpsc::channel();
        let path = volume.path().to_path_buf();
        let second = std::thread::spawn(move || {
            let held = shared(&path, || Ok(()));
            sender.send(()).unwrap();
            held
        });
        assert!(receiver.recv_timeout(std::time::Duration::from_millis(50)).is_err());
        drop(first);
        receiver.recv_timeout(std::time::Duration::from_secs(10)).unwrap();
        second.join().unwrap().unwrap();
    }

    #[test]
    fn only_one_of_several_waiters_prepares_the_volume() {
        use std::sync::atomic::{AtomicUsize, Ordering};
        let volume = tempfile::tempdir().unwrap();
        let made = AtomicUsize::new(0);
        // The first preparation fails.
        assert!(shared(volume.path(), || Err(io::ErrorKind::StorageFull.into())).is_err());
        let first = alone(volume.path()).unwrap().unwrap();
        let start = || {
            shared(volume.path(), || {
                made.fetch_add(1, Ordering::Relaxed);
                Ok(())
            })
        };
        std::thread::scope(|scope| {
            let waiting = [(); 8].map(|()| scope.spawn(start));
            drop(first);
            // All of them hold the lock at once.
            let held = waiting.map(|one| one.join().unwrap().unwrap());
            assert_eq!((held.len(), made.load(Ordering::Relaxed)), (8, 1));
        });
    }
}
