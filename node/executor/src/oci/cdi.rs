//! Translates the mounts and hooks of CDI specifications into OCI settings, and prepares their mount points.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use libcontainer::oci_spec::OciSpecError;
use libcontainer::oci_spec::runtime as oci;
use nix::mount::{MsFlags, mount};
use nix::sys::statvfs::{FsFlags, statvfs};
use rialto_node_task::cdi::{Hook, Mount, RuntimeEdits, Stage};

/// The timeout of a hook whose specification sets none, in seconds.
const HOOK_TIMEOUT_S: u32 = 60;

/// Returns the mounts of the task's devices.
pub fn mounts(edits: &RuntimeEdits) -> Result<Vec<oci::Mount>, OciSpecError> {
    let translate = |mount: &Mount| {
        let mut options = mount.options.clone();
        let kind = if mount.is_bind() { "bind" } else { mount.kind.as_deref().unwrap_or_default() };
        if mount.is_bind() && !options.iter().any(|option| option == "bind" || option == "rbind") {
            options.push("bind".into());
        }
        let builder = oci::MountBuilder::default().typ(kind).source(&mount.host_path);
        builder.destination(&mount.container_path).options(options).build()
    };
    edits.mounts.iter().map(translate).collect()
}

/// Adds the mount points that are missing in the read-only directories of `root`, the root of the image `host`.
///
/// Such a directory is covered by a read-only overlay of itself and of empty mount points in the staging directory.
pub fn add_mount_points(edits: &RuntimeEdits, root: &Path, bench: &Path) -> io::Result<()> {
    let root = fs::canonicalize(root)?;
    let (mut parents, mut missing) = (BTreeSet::new(), Vec::new());
    for wanted in &edits.mounts {
        let target = root.join(wanted.container_path.strip_prefix("/").unwrap_or(&wanted.container_path));
        let Some(existing) = target.ancestors().find(|path| path.exists()).filter(|path| *path != target) else {
            continue;
        };
        let parent = fs::canonicalize(existing)?;
        if parent.starts_with(&root) && statvfs(&parent)?.flags().contains(FsFlags::ST_RDONLY) {
            let below = target.strip_prefix(existing).map_err(io::Error::other)?;
            missing.push((parent.join(below), !wanted.is_bind() || wanted.host_path.is_dir()));
            parents.insert(parent);
        }
    }
    // The kernel stacks at most two overlays, so nested directories share one.
    let is_outermost = |parent: &&PathBuf| !parent.ancestors().skip(1).any(|above| parents.contains(above));
    for (number, parent) in parents.iter().filter(is_outermost).enumerate() {
        let points = bench.join(format!("mount-points-{number}"));
        for (target, is_directory) in &missing {
            let Ok(below) = target.strip_prefix(parent) else { continue };
            let point = points.join(below);
            if *is_directory {
                fs::create_dir_all(&point)?;
            } else {
                fs::create_dir_all(point.parent().unwrap_or(&points))?;
                File::create(&point)?;
            }
        }
        let (top, bottom) = (File::open(parent)?, File::open(&points)?);
        let options = format!("lowerdir=/proc/self/fd/{}:/proc/self/fd/{}", top.as_raw_fd(), bottom.as_raw_fd());
        let flags = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        mount(Some("overlay"), parent, Some("overlay"), flags, Some(options.as_str()))?;
    }
    Ok(())
}

/// Returns the hooks of the task's devices. `poststop` hooks never run, because the library does not remove the
/// container.
pub fn hooks(edits: &RuntimeEdits) -> Result<Option<oci::Hooks>, OciSpecError> {
    if edits.hooks.is_empty() {
        return Ok(None);
    }
    let translate = |hook: &Hook| {
        let timeout = hook.timeout.filter(|seconds| *seconds > 0).unwrap_or(HOOK_TIMEOUT_S);
        let builder = oci::HookBuilder::default().path(&hook.path).args(hook.args.clone()).env(hook.env.clone());
        builder.timeout(i64::from(timeout)).build()
    };
    let at = |stages: &[Stage]| {
        let hooks = edits.hooks.iter().filter(|hook| stages.contains(&hook.hook_name));
        hooks.map(translate).collect::<Result<Vec<oci::Hook>, _>>()
    };
    let hooks = oci::HooksBuilder::default()
        // `createRuntime` has replaced `prestart`, and runs at the same point.
        .create_runtime(at(&[Stage::Prestart, Stage::CreateRuntime])?)
        .create_container(at(&[Stage::CreateContainer])?)
        .start_container(at(&[Stage::StartContainer])?)
        .poststart(at(&[Stage::Poststart])?);
    hooks.build().map(Some)
}
