//! Checks that this machine can mount block volumes.

use super::{ext4, fuse, loop_device};

/// Takes a few system calls and changes nothing. The error is a message for users.
pub fn probe() -> Result<(), String> {
    if !nix::unistd::geteuid().is_root() {
        return Err("its peer does not run as root".into());
    }
    let mount = fuse::open_channel().and_then(|channel| fuse::create_mount(&channel));
    mount.map_err(|error| format!("it has no FUSE ({error})"))?;
    loop_device::open_free().map_err(|error| format!("it has no loop devices ({error})"))?;
    fuse::open_context(c"ext4").map_err(|error| format!("it cannot mount ext4 ({error})"))?;
    ext4::PROGRAMS.iter().try_for_each(|name| ext4::program(name).map(drop).map_err(|error| error.to_string()))
}
