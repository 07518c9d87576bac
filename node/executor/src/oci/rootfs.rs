//! Mounts a container's root file system in the shim's own mount namespace. The mounts disappear with the shim, however
//! it exits.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

use nix::libc;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use rialto_node_task::control::TRIAL_PREFIX;
use rialto_node_task::dir::{Image, Plan, TaskDir};
use rialto_node_task::host_image::{PROGRAMS, is_shown};
use rialto_node_task::mounts::detached;
use rialto_node_task::userns::{Users, outside, to_root};

/// The most layer names that fit into the mount options, which are limited to one page.
const NAMED_LAYERS_MAX: usize = 120;
/// Directories that start empty and private to the task, with their modes.
const EMPTY: [(&str, u32); 9] = [
    ("proc", 0o555),
    ("sys", 0o555),
    ("dev", 0o755),
    ("run", 0o755),
    ("var", 0o755),
    ("var/tmp", 0o1777),
    ("home", 0o755),
    ("root", 0o700),
    ("tmp", 0o1777),
];

/// Enters a new mount namespace and mounts the staging directory and the root file system. Returns the root's path,
/// `rootfs` in the staging directory.
pub fn assemble(dir: &TaskDir, plan: &Plan, users: Option<&Users>) -> io::Result<PathBuf> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    // Keep our mounts from propagating to the host, but receive the host's unmounts.
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>)?;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    // A remapped root user is unprivileged on the host and must be able to traverse the directory.
    let mode = if users.is_some() { "711" } else { "700" };
    mount(Some("tmpfs"), &plan.bench, Some("tmpfs"), flags, Some(format!("mode={mode},size=16m").as_str()))?;
    let root = plan.bench.join("rootfs");
    fs::create_dir(&root)?;
    match &plan.image {
        Image::Host => host(&root, plan, users)?,
        Image::Layers(image) => {
            // Map the layers' owners into the task's user namespace. Files that the task writes get the mapped IDs on
            // disk.
            let shown = plan.bench.join("layers");
            let store = match users {
                Some(_) => {
                    fs::create_dir(&shown)?;
                    detached::show(
                        &File::open(&image.store)?,
                        &shown,
                        libc::MOUNT_ATTR_RDONLY,
                        libc::MS_PRIVATE,
                        users,
                    )?;
                    &shown
                }
                None => &image.store,
            };
            if image.layers.len() <= NAMED_LAYERS_MAX {
                overlay(dir, &root, store, &image.layers, plan)?;
            } else {
                let links = plan.bench.join("lower");
                overlay(dir, &root, &links, &numbered_links(&links, store, &image.layers)?, plan)?;
            }
            add_docker_files(&root, outside(plan.remap, 0)?);
        }
    }
    Ok(root)
}

/// Adds the files that Docker adds to every image. Programs such as systemd learn from `/.dockerenv` that they must
/// leave the kernel's settings alone. No call follows a symlink, and the image's own files stay.
fn add_docker_files(root: &Path, owner: u32) {
    let give = |name: &str| lchown(root.join(name), Some(owner), Some(owner));
    let _ = File::create_new(root.join(".dockerenv")).and_then(|_| give(".dockerenv"));
    if fs::symlink_metadata(root.join("etc")).is_ok_and(|found| found.is_dir()) {
        let _ = symlink("/proc/mounts", root.join("etc/mtab")).and_then(|()| give("etc/mtab"));
    }
}

/// Builds the root of the image `host`: a tmpfs in which everything except the programs and `/etc` is empty and
/// private.
fn host(root: &Path, plan: &Plan, users: Option<&Users>) -> io::Result<()> {
    // Files count against the task's memory limit. Without a limit, cap them at a quarter of the host's memory.
    let size = plan.limits.memory_bytes.map_or("25%".to_owned(), |bytes| bytes.to_string());
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    mount(Some("tmpfs"), root, Some("tmpfs"), flags, Some(format!("mode=755,size={size}").as_str()))?;
    for name in PROGRAMS {
        let (from, to) = (Path::new("/").join(name), root.join(name));
        match fs::symlink_metadata(&from) {
            Ok(found) if found.is_symlink() => symlink(fs::read_link(&from)?, &to)?,
            // No ID mapping here: to a remapped task, the host's programs belong to `nobody` and are only readable.
            Ok(found) if found.is_dir() => show(&from, &to, None)?,
            _ => {}
        }
    }
    show(&plan.etc, &root.join("etc"), users)?;
    for (name, mode) in EMPTY {
        let path = root.join(name);
        fs::create_dir(&path)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(mode))?;
        to_root(plan.remap, &path)?;
    }
    to_root(plan.remap, root)?;
    super::cdi::add_mount_points(&plan.cdi, root, &plan.bench)?;
    for hidden in &plan.hide {
        hide(root, hidden)?;
    }
    Ok(())
}

/// Mounts an empty tmpfs over a hidden path, if that path is inside one of the program directories.
fn hide(root: &Path, hidden: &Path) -> io::Result<()> {
    let Ok(real) = fs::canonicalize(hidden) else { return Ok(()) };
    let Ok(inside) = real.strip_prefix("/") else { return Ok(()) };
    let place = root.join(inside);
    if is_shown(&real) && place.is_dir() {
        let flags = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
        mount(Some("tmpfs"), &place, Some("tmpfs"), flags, Some("size=0,mode=000"))?;
    }
    Ok(())
}

/// Creates the directory `links` with a short symlink to each layer. Returns the names of the symlinks.
fn numbered_links(links: &Path, store: &Path, layers: &[String]) -> io::Result<Vec<String>> {
    fs::create_dir(links)?;
    let link = |(number, layer): (usize, &String)| {
        symlink(store.join(layer), links.join(number.to_string())).map(|()| number.to_string())
    };
    layers.iter().enumerate().map(link).collect()
}

fn overlay(dir: &TaskDir, root: &Path, store: &Path, layers: &[String], plan: &Plan) -> io::Result<()> {
    // Use relative paths and descriptors. The options then fit into a page, and commas or colons in the data
    // directory's name do no harm.
    let back = std::env::current_dir()?;
    let (upper, work) = (dir.path().join("upper"), dir.path().join("work"));
    for path in [&upper, &work] {
        fs::create_dir_all(path)?;
        fs::set_permissions(path, fs::Permissions::from_mode(0o755))?;
    }
    to_root(plan.remap, &upper)?;
    let (upper, work) = (File::open(upper)?, File::open(work)?);
    // Unmounting syncs the whole file system of the upper layer. A peer's start must not wait for that.
    let volatile = if plan.claim.starts_with(TRIAL_PREFIX) { ",volatile" } else { "" };
    let options = format!(
        "lowerdir={},upperdir=/proc/self/fd/{},workdir=/proc/self/fd/{}{volatile}",
        layers.join(":"),
        upper.as_raw_fd(),
        work.as_raw_fd()
    );
    std::env::set_current_dir(store)?;
    // An image must not grant device access. The task's own devices are in `/dev`, which is a separate mount.
    let flags = if plan.container.privileged { MsFlags::empty() } else { MsFlags::MS_NODEV };
    let mounted = mount(Some("overlay"), root, Some("overlay"), flags, Some(options.as_str()));
    std::env::set_current_dir(back)?;
    mounted.map_err(|errno| io::Error::new(io::Error::from(errno).kind(), format!("cannot mount overlayfs: {errno}")))
}

/// Bind-mounts `from` at `to`, recursively and read-only.
fn show(from: &Path, to: &Path, users: Option<&Users>) -> io::Result<()> {
    fs::create_dir(to)?;
    let attributes = libc::MOUNT_ATTR_RDONLY | libc::MOUNT_ATTR_NOSUID | libc::MOUNT_ATTR_NODEV;
    detached::show(&File::open(from)?, to, attributes, 0, users)
}
