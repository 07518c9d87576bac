//! Backs up and restores a volume as a tar archive, without entering a container.
//!
//! A backup includes the owners and permissions of the files and of the volume itself. A restore replaces the whole
//! content once the complete archive has arrived. A block volume that cannot hold both contents loses the old one
//! earlier; see [`vacated`].

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use nix::sys::statvfs::statvfs;
use nix::unistd::syncfs;
use rialto_data::api::ErrorCode;
use rialto_data::api::session::{Failed, Frame, Open};
use rialto_node_base::sys::descriptor::path_of;
use rialto_node_base::sys::tree_size::tree_size;
use rialto_node_base::vacated;
use rialto_node_task::volumes::{DATA, RESTORING, lock_restore};
use rialto_node_task::{block, mounts, presence, snapshots};
use rialto_storage::unless_absent;

use super::copy::{self, Owners};
use super::frames::Connection;
use super::{broken, failed};

/// How long a restore waits for the shim of a task that has ended to release the volume, and the pause between attempts.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);
const RELEASE_PAUSE: Duration = Duration::from_millis(50);
/// A restore takes the space of the old data once less than this part of a block volume is free. That is long before
/// a frame of the archive could fill the volume, and before the volume would grow by itself.
const FREE_SHARE_MIN: u64 = 4;

/// The space that a restore may use.
#[derive(Clone, Copy)]
pub struct Space {
    /// The bytes by which it may grow the volume.
    pub room: Option<u64>,
    /// The number of a block volume's snapshot with the present data. The restore may then take the space of that data.
    pub fallback: Option<u64>,
}

/// Serves one backup or restore. `volume` is the directory that contains `data`. `user` is the task that uses the
/// volume, if the daemon knows one.
pub fn serve(volume: &Path, user: &str, space: Space, connection: &mut Connection) -> Result<i32, Failed> {
    let invalid = |message: String| failed(ErrorCode::Invalid, message);
    match connection.receive_first() {
        Ok(Frame::Open(Open::Read { path })) if path == "/" => {
            if !presence::is_intact(volume) {
                return Err(failed(ErrorCode::Conflict, "the volume's data is missing on its machine"));
            }
            let data = File::open(volume.join(DATA)).map_err(broken("cannot access the volume"))?;
            copy::read_whole(&data, connection, || require_current(volume, &data))?;
        }
        Ok(Frame::Open(Open::Write { path, .. })) if path == "/" => restore(volume, user, space, connection)?,
        Ok(_) => return Err(invalid("a volume can only be read or written as a whole; use the path /".into())),
        Err(error) => return Err(invalid(error.to_string())),
    }
    Ok(0)
}

/// Serves one read of a snapshot, which the daemon keeps meanwhile. `snapshot` is the directory that contains `data`.
pub fn serve_snapshot(snapshot: &Path, connection: &mut Connection) -> Result<i32, Failed> {
    let data = File::open(snapshot.join(DATA)).map_err(broken("cannot access the snapshot"))?;
    match connection.receive_first() {
        Ok(Frame::Open(Open::Read { path })) if path == "/" => {
            copy::read_whole(&data, connection, || Ok(())).map(|()| 0)
        }
        Ok(_) => Err(failed(ErrorCode::Invalid, "a snapshot can only be read, and only as a whole; use the path /")),
        Err(error) => Err(failed(ErrorCode::Invalid, error.to_string())),
    }
}

/// Checks that `data` is still the volume's content. A deletion or a restore renames that directory and then empties
/// it, and a backup skips the files that vanish.
fn require_current(volume: &Path, data: &File) -> Result<(), Failed> {
    let inode = |found: io::Result<fs::Metadata>| found.ok().map(|found| found.ino());
    match inode(fs::metadata(volume.join(DATA))) == inode(data.metadata()) {
        true => Ok(()),
        false => Err(failed(ErrorCode::Conflict, "the volume was moved, removed or restored during the backup")),
    }
}

/// Extracts the archive next to the volume's data and swaps the two atomically. An earlier failure leaves the volume
/// unchanged, or vacated.
fn restore(volume: &Path, user: &str, space: Space, connection: &mut Connection) -> Result<(), Failed> {
    let wrong = broken("cannot access the volume");
    let busy = || {
        failed(
            ErrorCode::Conflict,
            "a move or a restore of this volume is already in progress; wait until it has finished",
        )
    };
    let lock = lock_restore(volume).map_err(&wrong)?.ok_or_else(busy)?;

    // A block volume may get a new mount meanwhile, in which the locks do not hold and writes may be missing. The restore
    // must then fail with its own mount, and not continue at the same path.
    let root = File::open(volume).map_err(&wrong)?;
    if root.metadata().map_err(&wrong)?.dev() != lock.metadata().map_err(&wrong)?.dev() && block::is_block(volume) {
        return Err(failed(ErrorCode::Conflict, "the volume was mounted again; repeat the restore"));
    }
    let pinned = path_of(&root);
    let volume = if block::is_block(volume) { pinned.as_path() } else { volume };

    let in_use = || {
        let user = if user.is_empty() { "a task" } else { user };
        failed(ErrorCode::Conflict, format!("the volume is in use by {user}; scale its service to 0 first"))
    };
    // Check now, so that the archive is not uploaded in vain.
    let began = Instant::now();
    let unused = loop {
        if let Some(unused) = mounts::alone(volume).map_err(&wrong)? {
            break unused;
        }
        if !user.is_empty() || began.elapsed() > RELEASE_TIMEOUT {
            return Err(in_use());
        }
        std::thread::sleep(RELEASE_PAUSE);
    };
    // A return to the snapshot would lose the writes of a task that starts meanwhile, so such a task must wait.
    let held = space.fallback.is_some().then_some(unused);

    let staging = volume.join(RESTORING);
    let clear_staging = || snapshots::settle_replaced(volume).and_then(|()| mounts::clear(&staging));
    clear_staging().map_err(&wrong)?;
    let restored = unpack(volume, &staging, space, connection).and_then(|()| {
        let _held = match held {
            Some(held) => held,
            None => mounts::alone(volume).map_err(&wrong)?.ok_or_else(in_use)?,
        };
        swap(volume, &staging).map_err(&wrong)?;
        // A mark that stays has no meaning.
        let _ = vacated::clear_marks(volume);
        let unkept = broken("the volume is restored, but its earlier data cannot be kept");
        unless_absent(snapshots::keep_replaced(volume, &staging)).map(drop).map_err(unkept)
    });
    // This is either a partial extraction or previous content that is not kept.
    let _ = clear_staging();
    restored
}

fn unpack(volume: &Path, staging: &Path, space: Space, connection: &mut Connection) -> Result<(), Failed> {
    let wrong = broken("cannot access the volume");
    let old = File::open(volume.join(DATA));
    let room = space.room.map(|room| room.saturating_add(tree_size(&volume.join(DATA)).map_or(0, |size| size.bytes)));

    // The old data stays while there is room, because a failure then has nothing to take back.
    let mut fallback = space.fallback;
    let mut make_room = || -> io::Result<()> {
        if let Some(snapshot) = fallback
            && is_nearly_full(volume)?
        {
            fallback = None;
            vacated::vacate(volume, snapshot)?;
            // Deleted blocks become free when the journal is written.
            syncfs(File::open(volume)?)?;
        }
        Ok(())
    };
    make_room().map_err(&wrong)?;

    fs::create_dir(staging).map_err(&wrong)?;
    // Keep the volume's own owner and mode, unless the archive has an entry for it or the data is missing.
    let new = File::open(staging).map_err(&wrong)?;
    if let Ok(old) = old {
        mounts::set_metadata(&old, None, &new).map_err(&wrong)?;
    }
    copy::write(&new, "/", Owners::Volume, room, &mut make_room, connection)
}

fn is_nearly_full(volume: &Path) -> io::Result<bool> {
    let found = statvfs(volume)?;
    let lacks_blocks = found.blocks_available() < found.blocks() / FREE_SHARE_MIN;
    let lacks_inodes = found.files_available() < found.files() / FREE_SHARE_MIN;
    Ok(lacks_blocks || lacks_inodes)
}

fn swap(volume: &Path, staging: &Path) -> io::Result<()> {
    // Sync first, so that a power loss leaves either the old or the complete new content.
    syncfs(File::open(staging)?)?;
    presence::accept(volume, staging)?;
    let data = volume.join(DATA);
    let exists = fs::symlink_metadata(&data).is_ok();
    let flags = if exists { RenameFlags::RENAME_EXCHANGE } else { RenameFlags::empty() };
    renameat2(AT_FDCWD, staging, AT_FDCWD, &data, flags)?;
    File::open(volume)?.sync_all()
}
