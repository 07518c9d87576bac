//! Lists the mounts of a container: the standard file systems, the name files and those of the task.

use std::path::Path;

use libcontainer::oci_spec::runtime as oci;
use nix::sys::statvfs::{FsFlags, statvfs};
use rialto_data::model::host_namespace::HostNamespace;
use rialto_node_base::sys::cgroup::Hierarchies;
use rialto_node_task::dir::{Image, Plan};
use rialto_node_task::host_image::is_shown;
use rialto_node_task::mounts::{Mounted, PreparedMounts};
use rialto_node_task::userns::Users;

use super::container::ContainerError;
use super::{cdi, early_mounts, host_dev, mount_targets, prepared_mounts, spec};

/// Returns the mounts that the library must make below `root`. Some standard mounts are in place when it returns.
/// `console` is the path of the task's terminal.
pub fn prepare(
    plan: &Plan,
    hierarchies: &Hierarchies,
    root: &Path,
    prepared: &PreparedMounts,
    users: Option<&Users>,
    console: Option<&Path>,
) -> Result<Vec<oci::Mount>, ContainerError> {
    let shm_bytes = plan.container.shm_bytes.unwrap_or(64 << 20);
    let sys = if plan.container.privileged { "nosuid,noexec,nodev" } else { "nosuid,noexec,nodev,ro" };
    let mut mounts = vec![
        filesystem_mount("proc", "/proc", "nosuid,noexec,nodev")?,
        filesystem_mount("tmpfs", "/dev", "nosuid,strictatime,mode=755,size=65536k")?,
        filesystem_mount("devpts", "/dev/pts", "nosuid,noexec,newinstance,ptmxmode=0666,mode=0620,gid=5")?,
        filesystem_mount("tmpfs", "/dev/shm", &format!("nosuid,noexec,nodev,mode=1777,size={shm_bytes}"))?,
        filesystem_mount("mqueue", "/dev/mqueue", "nosuid,noexec,nodev")?,
    ];

    if plan.container.host_namespaces.contains(&HostNamespace::Ipc) {
        let shm = Path::new("/dev/shm");
        mounts.retain(|mount| mount.destination() != shm);
        mounts.push(bind_mount(shm, shm, &["bind", "rprivate", "nosuid", "nodev"])?);
    }

    match users {
        None => mounts.push(filesystem_mount("sysfs", "/sys", sys)?),
        // The shim creates the mounts that need the host's root user.
        Some(_) => {
            prepared_mounts::processes(&plan.bench)?;
            mounts.push(bind_mount(
                &prepared_mounts::system(&plan.bench)?,
                Path::new("/sys"),
                &["rbind", "rprivate", "ro"],
            )?);
            for (from, at) in prepared_mounts::devices(plan)? {
                mounts.push(bind_mount(&from, &at, &["bind", "rprivate"])?);
            }
        }
    }

    if users.is_none() && hierarchies.is_unified() {
        mounts.push(filesystem_mount("cgroup", "/sys/fs/cgroup", sys)?);
    } else {
        // The library's cgroup v1 mounts would always be writable, and a remapped container cannot mount cgroups.
        let cgroups = prepared_mounts::cgroups(plan, hierarchies)?;
        let options = ["rbind", "rprivate", access(!plan.container.privileged)];
        mounts.push(bind_mount(&cgroups, Path::new("/sys/fs/cgroup"), &options)?);
    }

    // The image `host` has its own `/etc`, and its links lead into read-only directories.
    let follows_links = !matches!(plan.image, Image::Host);
    for name in &prepared.names {
        let at = Path::new(&name.at);
        let at = if follows_links { mount_targets::of_name_file(root, at)? } else { at.to_owned() };
        mounts.push(bind_mount(&name.from, &at, &["bind", access(name.read_only), "nosuid", "nodev"])?);
    }
    if let Some(terminal) = console {
        mounts.push(bind_mount(terminal, Path::new("/dev/console"), &["bind", "nosuid", "noexec"])?);
    }

    if users.is_none() {
        mounts = early_mounts::make(root, &plan.bench, mounts)?;
    }

    let standard = mounts.len();
    for mut mount in task_mounts(plan, root, prepared)? {
        if follows_links {
            let at = mount_targets::of_mount(root, &mounts, mount.destination())?;
            mount.set_destination(at);
        }
        mounts.push(mount);
    }

    // A link may have moved a mount below one that came after it.
    mounts[standard..].sort_by_key(|mount| mount.destination().components().count());
    Ok(mounts)
}

/// The mounts that the task and its devices ask for.
fn task_mounts(plan: &Plan, root: &Path, prepared: &PreparedMounts) -> Result<Vec<oci::Mount>, ContainerError> {
    let may_have_devices = plan.container.privileged || plan.mounts.iter().any(Mounted::has_devices);
    let mut own = spec::mounts(&plan.container)?;
    for Mounted { from, at, read_only, .. } in prepared.mounts.iter().filter(|mounted| !host_dev::is_late(mounted)) {
        // The shim has already applied these options to the mounts below.
        let mut options = vec!["rbind", "rprivate", access(*read_only)];
        if !may_have_devices || statvfs(from).map_or(true, |found| found.flags().contains(FsFlags::ST_NODEV)) {
            options.push("nodev");
        }
        own.push(bind_mount(from, Path::new(at), &options)?);
    }

    if matches!(plan.image, Image::Host) {
        require_mount_points(root, &own)?;
    }
    own.extend(cdi::mounts(&plan.cdi)?);

    // Mount parents before their children.
    own.sort_by_key(|mount| mount.destination().components().count());
    Ok(own)
}

/// A new file system of the type `kind`. Commas separate the `options`.
fn filesystem_mount(kind: &str, at: &str, options: &str) -> Result<oci::Mount, ContainerError> {
    let options: Vec<String> = options.split(',').map(str::to_owned).collect();
    Ok(oci::MountBuilder::default().typ(kind).source(kind).destination(at).options(options).build()?)
}

fn bind_mount(from: &Path, at: &Path, options: &[&str]) -> Result<oci::Mount, ContainerError> {
    let options: Vec<String> = options.iter().map(|option| option.to_string()).collect();
    Ok(oci::MountBuilder::default().typ("bind").source(from).destination(at).options(options).build()?)
}

/// Fails if a mount needs a new mount point in a read-only directory of the image `host`. The library's error would
/// name neither the path nor the cause.
fn require_mount_points(root: &Path, own: &[oci::Mount]) -> Result<(), ContainerError> {
    let entry = |path: &Path| root.join(path.strip_prefix("/").unwrap_or(path)).symlink_metadata().ok();
    for at in own.iter().map(oci::Mount::destination) {
        let is_covered = own.iter().any(|parent| parent.destination() != at && at.starts_with(parent.destination()));
        if is_covered || entry(at).is_some() {
            continue;
        }
        let Some((parent, found)) = at.ancestors().find_map(|path| Some((path, entry(path)?))) else { continue };
        if found.is_dir() && (parent.starts_with("/etc") || is_shown(parent)) {
            return Err(ContainerError::Build(format!(
                "cannot mount {}: {} is read-only in the image host; choose another path, such as /conf",
                at.display(),
                parent.display()
            )));
        }
    }
    Ok(())
}

fn access(is_read_only: bool) -> &'static str {
    if is_read_only { "ro" } else { "rw" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_image_host_takes_no_new_mount_point_in_a_read_only_directory() {
        let root = tempfile::tempdir().unwrap();
        for dir in ["etc/ssl", "usr/share", "var"] {
            std::fs::create_dir_all(root.path().join(dir)).unwrap();
        }
        let check = |paths: &[&str]| {
            let mount = |at: &&str| oci::MountBuilder::default().destination(*at).build().unwrap();
            let own: Vec<oci::Mount> = paths.iter().map(mount).collect();
            require_mount_points(root.path(), &own).map_err(|error| error.to_string())
        };
        for allowed in [&["/etc/ssl"][..], &["/conf/app.conf"], &["/var/lib/db"], &["/etc/ssl/key", "/etc/ssl"]] {
            assert_eq!(check(allowed), Ok(()), "{allowed:?}");
        }
        assert!(check(&["/etc/app.conf"]).unwrap_err().starts_with("cannot mount /etc/app.conf: /etc is read-only"));
        assert!(check(&["/usr/share/app/data"]).unwrap_err().contains(": /usr/share is read-only"));
    }
}
