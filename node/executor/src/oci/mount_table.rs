//! Lists the mounts of a container: the standard file systems, the name files and those of the task.

use std::path::Path;

use libcontainer::oci_spec::runtime as oci;
use rialto_data::model::host_namespace::HostNamespace;
use rialto_node_base::sys::cgroup::Hierarchies;
use rialto_node_task::dir::Plan;
use rialto_node_task::mounts::{Mounted, PreparedMounts};
use rialto_node_task::userns::Users;

use super::container::ContainerError;
use super::{cdi, early_mounts, prepared_mounts, spec};

/// Returns the mounts that the library must make below `root`. Some standard mounts are in place when it returns.
pub fn prepare(
    plan: &Plan,
    hierarchies: &Hierarchies,
    root: &Path,
    prepared: &PreparedMounts,
    users: Option<&Users>,
) -> Result<Vec<oci::Mount>, ContainerError> {
    let of = |kind: &str, at: &str, options: &str| {
        oci::MountBuilder::default()
            .typ(kind)
            .source(kind)
            .destination(at)
            .options(options.split(',').map(str::to_owned).collect::<Vec<_>>())
            .build()
    };
    let shm_bytes = plan.container.shm_bytes.unwrap_or(64 << 20);
    let sys = if plan.container.privileged { "nosuid,noexec,nodev" } else { "nosuid,noexec,nodev,ro" };
    let mut mounts = vec![
        of("proc", "/proc", "nosuid,noexec,nodev")?,
        of("tmpfs", "/dev", "nosuid,strictatime,mode=755,size=65536k")?,
        of("devpts", "/dev/pts", "nosuid,noexec,newinstance,ptmxmode=0666,mode=0620,gid=5")?,
        of("tmpfs", "/dev/shm", &format!("nosuid,noexec,nodev,mode=1777,size={shm_bytes}"))?,
        of("mqueue", "/dev/mqueue", "nosuid,noexec,nodev")?,
    ];
    let bound = |from: &Path, at: &Path, options: &[&str]| {
        let mount = oci::MountBuilder::default().typ("bind").source(from).destination(at);
        mount.options(options.iter().map(|option| option.to_string()).collect::<Vec<_>>()).build()
    };
    if plan.container.host_namespaces.contains(&HostNamespace::Ipc) {
        let shm = Path::new("/dev/shm");
        mounts.retain(|mount| mount.destination() != shm);
        mounts.push(bound(shm, shm, &["bind", "rprivate", "nosuid", "nodev"])?);
    }
    match users {
        None => mounts.push(of("sysfs", "/sys", sys)?),
        // The shim creates the mounts that need the host's root user.
        Some(_) => {
            prepared_mounts::processes(&plan.bench)?;
            mounts.push(bound(
                &prepared_mounts::system(&plan.bench)?,
                Path::new("/sys"),
                &["rbind", "rprivate", "ro"],
            )?);
            for (from, at) in prepared_mounts::devices(plan)? {
                mounts.push(bound(&from, &at, &["bind", "rprivate"])?);
            }
        }
    }
    if users.is_none() && hierarchies.is_unified() {
        mounts.push(of("cgroup", "/sys/fs/cgroup", sys)?);
    } else if !plan.container.privileged {
        // The library's cgroup v1 mounts would be writable, and a remapped container cannot mount cgroups. A privileged
        // container mounts its own.
        let cgroups = prepared_mounts::cgroups(plan, hierarchies)?;
        mounts.push(bound(&cgroups, Path::new("/sys/fs/cgroup"), &["rbind", "rprivate", "ro"])?);
    }
    for name in &prepared.names {
        mounts.push(bound(&name.from, Path::new(&name.at), &["bind", "ro", "nosuid", "nodev"])?);
    }
    if users.is_none() {
        mounts = early_mounts::make(root, &plan.bench, mounts)?;
    }
    let mut own = spec::mounts(&plan.container)?;
    for Mounted { from, at, read_only, .. } in &prepared.mounts {
        // The shim has already applied these options to the mounts below.
        let options = ["rbind", "rprivate", "nodev", if *read_only { "ro" } else { "rw" }];
        own.push(bound(from, Path::new(at), &options)?);
    }
    own.extend(cdi::mounts(&plan.cdi)?);
    // Mount parents before their children.
    own.sort_by_key(|mount| mount.destination().components().count());
    mounts.extend(own);
    Ok(mounts)
}
