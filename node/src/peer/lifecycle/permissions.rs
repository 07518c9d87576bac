//! Sets the umask of the peer's files, and the group of its socket.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown};
use std::path::Path;

use nix::sys::stat::{Mode, umask};
use nix::unistd::{Group, User};

/// The group that the package and the archive create.
const SOCKET_GROUP: &str = "rialto";

/// Replaces the inherited umask, because tasks see files that the peer creates, such as `resolv.conf` and new volumes.
///
/// A stricter umask has also kept the machine's other users out of those files. The data directory takes that over.
pub fn reset_umask(data: &Path) {
    let inherited = umask(Mode::from_bits_truncate(0o022));
    if let Err(error) = restrict(data, inherited.bits()) {
        tracing::warn!(%error, "cannot apply the umask to {}; check who can read that directory", data.display());
    }
}

/// Takes away the permissions that `inherited` withholds and the usual umask grants.
fn restrict(directory: &Path, inherited: u32) -> io::Result<()> {
    let mode = fs::metadata(directory)?.mode() & 0o7777;
    let restricted = mode & !(inherited & 0o055);
    if restricted != mode {
        fs::set_permissions(directory, Permissions::from_mode(restricted))?;
        tracing::info!("changed the mode of {} to {restricted:o}, as the umask demands", directory.display());
    }
    Ok(())
}

/// Gives the API's socket to the group `rialto`, if the machine has that group.
pub fn share_socket(socket: &Path) -> io::Result<()> {
    // Any other owner is the operator's choice, through `Group=` in the unit or a set-group-ID directory.
    let file = fs::symlink_metadata(socket)?;
    if file.uid() != 0 || file.gid() != 0 {
        return Ok(());
    }
    let Ok(Some(group)) = Group::from_name(SOCKET_GROUP) else { return Ok(()) };

    // An account of that name has its own group, and must not become an administrator through an upgrade.
    if User::from_name(SOCKET_GROUP).ok().flatten().is_some_and(|user| user.gid == group.gid) {
        tracing::info!("the group {SOCKET_GROUP} belongs to a user of that name, so it does not get the API's socket");
        return Ok(());
    }

    lchown(socket, None, Some(group.gid.as_raw()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_data_directory_keeps_out_whom_the_umask_kept_out() {
        let directory = tempfile::tempdir().unwrap();
        for (before, inherited, after) in
            [(0o775, 0o022, 0o775), (0o755, 0o027, 0o750), (0o755, 0o077, 0o700), (0o700, 0o000, 0o700)]
        {
            fs::set_permissions(&directory, Permissions::from_mode(before)).unwrap();
            restrict(directory.path(), inherited).unwrap();
            assert_eq!(fs::metadata(&directory).unwrap().mode() & 0o777, after);
        }
    }
}
