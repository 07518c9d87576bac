//! Runs buildah, and deploys that use it, with an image store in the lab's directory.

use std::fs;
use std::process::Command;

use rialto_chaos::netns::Lab;

/// Selects buildah for a command, and keeps it away from the machine's own store.
pub fn with_buildah<'a>(lab: &Lab, command: &'a mut Command) -> &'a mut Command {
    let (store, settings) = (lab.folder().join("builder"), lab.folder().join("storage.conf"));
    let text =
        format!("[storage]\ndriver = 'overlay'\ngraphroot = '{0}/graph'\nrunroot = '{0}/run'\n", store.display());
    fs::write(&settings, text).unwrap();
    // `chroot` isolation needs no container runtime, and leaves no cgroups behind.
    command.env("RIALTO_BUILDER", "buildah").env("CONTAINERS_STORAGE_CONF", settings).env("BUILDAH_ISOLATION", "chroot")
}
