//! Translates a service's container options into OCI settings: capabilities, resource limits, devices and seccomp. The
//! daemon must not call this module.

use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use libcontainer::oci_spec::OciSpecError;
use libcontainer::oci_spec::runtime as oci;
use nix::errno::Errno;
use nix::sys::stat::{major, minor};
use rialto_data::model::Container;
use rialto_data::model::container::{CAPABILITIES, DeviceFile, Seccomp};
use rialto_data::model::host_namespace::HostNamespace;
use rialto_node_base::sys::process::mask;
use rialto_node_task::userns;

use super::container::ContainerError;
use super::docker_seccomp;
use super::seccomp;

/// The default capabilities: Docker's set without raw sockets, which are unsafe on the host network, and without device
/// files, which would stay in volumes and bind mounts.
const USUAL: [&str; 12] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];
/// The most entries of `/dev` to scan for a privileged task.
const ENTRIES_MAX: usize = 8_192;

fn wrong(message: impl Into<String>) -> ContainerError {
    ContainerError::Build(message.into())
}

/// Returns a task's capabilities. With `is_root`, its programs start with them. `remapped` means that it runs in a user
/// namespace.
pub fn capabilities(
    container: &Container,
    is_root: bool,
    remapped: bool,
) -> Result<oci::LinuxCapabilities, ContainerError> {
    let all = || held_capabilities().into_iter();
    let mut names: Vec<String> = USUAL.map(str::to_owned).to_vec();
    if container.privileged {
        names = all().collect();
    }
    if remapped && container.options().build {
        names.extend(rialto_data::model::build_task::CAPABILITIES.map(str::to_owned));
    }
    for dropped in &container.cap_drop {
        names.retain(|name| dropped != "ALL" && name != dropped);
    }
    for added in &container.cap_add {
        match added.as_str() {
            "ALL" => names = all().filter(|name| !container.cap_drop.contains(name)).collect(),
            name if !names.iter().any(|held| held == name) => names.push(name.into()),
            _ => {}
        }
    }
    // Drop the capabilities that have no effect in a user namespace.
    names.retain(|name| !remapped || !userns::is_beyond(name));
    let read = |name: &String| {
        let read = serde_json::from_value::<oci::Capability>(format!("CAP_{name}").into());
        read.map_err(|_| wrong(format!("unknown capability {name}")))
    };
    let bounding: oci::Capabilities = names.iter().map(read).collect::<Result<_, _>>()?;
    // As usual, a non-root program starts without capabilities and can gain them only from file capabilities.
    let held = if is_root { bounding.clone() } else { oci::Capabilities::default() };
    let built = oci::LinuxCapabilitiesBuilder::default()
        .bounding(bounding)
        .effective(held.clone())
        .permitted(held)
        .inheritable(oci::Capabilities::default())
        .ambient(oci::Capabilities::default())
        .build()?;
    Ok(built)
}

/// Returns the capabilities that this process can grant. On some hosts even root lacks a few.
fn held_capabilities() -> Vec<String> {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = mask(&status, "CapPrm").unwrap_or(0);
    let held = CAPABILITIES.iter().enumerate().filter(|(number, _)| mask & (1 << number) != 0);
    held.map(|(_, name)| name.to_string()).collect()
}

/// Returns a task's resource limits.
///
/// The defaults stay within this process's hard limits, because raising those needs a capability that even root may
/// lack. A higher limit that the service requests fails instead of being lowered silently.
pub fn rlimits(container: &Container) -> Result<Vec<oci::PosixRlimit>, ContainerError> {
    use nix::sys::resource::{Resource, getrlimit};
    const FILES: u64 = 1 << 20;
    let of = |kind, soft: u64, hard: u64| oci::PosixRlimitBuilder::default().typ(kind).soft(soft).hard(hard).build();
    let mut limits = Vec::new();
    if !container.ulimits.contains_key("core") {
        // A program may turn its core dumps on.
        let hard = getrlimit(Resource::RLIMIT_CORE).map_or(0, |(_, hard)| hard);
        limits.push(of(oci::PosixRlimitType::RlimitCore, 0, hard)?);
    }
    if let Ok((_, hard)) = getrlimit(Resource::RLIMIT_NOFILE)
        && !container.ulimits.contains_key("nofile")
    {
        let files = hard.min(FILES);
        limits.push(of(oci::PosixRlimitType::RlimitNofile, files, files)?);
    }
    for (name, limit) in &container.ulimits {
        let kind = serde_json::from_value(format!("RLIMIT_{}", name.to_ascii_uppercase()).into());
        let kind: oci::PosixRlimitType = kind.map_err(|_| wrong(format!("unknown ulimit {name}")))?;
        limits.push(of(kind, limit.soft, limit.hard)?);
    }
    Ok(limits)
}

/// Raises this process's hard limit to the task's, if it is lower. A process in a user namespace cannot do that itself.
pub fn raise(limit: &oci::PosixRlimit) -> io::Result<()> {
    use nix::libc;
    let name = limit.typ().to_string();
    let resource = match limit.typ() {
        oci::PosixRlimitType::RlimitAs => libc::RLIMIT_AS,
        oci::PosixRlimitType::RlimitCore => libc::RLIMIT_CORE,
        oci::PosixRlimitType::RlimitCpu => libc::RLIMIT_CPU,
        oci::PosixRlimitType::RlimitData => libc::RLIMIT_DATA,
        oci::PosixRlimitType::RlimitFsize => libc::RLIMIT_FSIZE,
        oci::PosixRlimitType::RlimitLocks => libc::RLIMIT_LOCKS,
        oci::PosixRlimitType::RlimitMemlock => libc::RLIMIT_MEMLOCK,
        oci::PosixRlimitType::RlimitMsgqueue => libc::RLIMIT_MSGQUEUE,
        oci::PosixRlimitType::RlimitNice => libc::RLIMIT_NICE,
        oci::PosixRlimitType::RlimitNofile => libc::RLIMIT_NOFILE,
        oci::PosixRlimitType::RlimitNproc => libc::RLIMIT_NPROC,
        oci::PosixRlimitType::RlimitRss => libc::RLIMIT_RSS,
        oci::PosixRlimitType::RlimitRtprio => libc::RLIMIT_RTPRIO,
        oci::PosixRlimitType::RlimitRttime => libc::RLIMIT_RTTIME,
        oci::PosixRlimitType::RlimitSigpending => libc::RLIMIT_SIGPENDING,
        oci::PosixRlimitType::RlimitStack => libc::RLIMIT_STACK,
    };
    let mut now = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: both calls take a pointer to a valid `rlimit`.
    let raised = unsafe {
        let read = Errno::result(libc::getrlimit(resource, &raw mut now));
        now.rlim_max = now.rlim_max.max(limit.hard());
        read.and_then(|_| Errno::result(libc::setrlimit(resource, &raw const now)))
    };
    let message = |errno: Errno| io::Error::other(format!("cannot raise {name} to {}: {}", limit.hard(), errno.desc()));
    raised.map(drop).map_err(message)
}

/// Returns the task's seccomp profile, or `None` if it is unconfined. `remapped` means that it runs in a user
/// namespace.
pub fn calls(container: &Container, remapped: bool) -> Result<Option<oci::LinuxSeccomp>, ContainerError> {
    let caps = capabilities(container, true, remapped)?.bounding().clone().unwrap_or_default();
    match &container.seccomp {
        _ if container.privileged => Ok(None),
        Seccomp::Unconfined => Ok(None),
        Seccomp::Default => Ok(Some(seccomp::profile(&caps)?)),
        Seccomp::File(name) => {
            Err(wrong(format!("the content of the seccomp profile {name} was not sent with the app")))
        }
        Seccomp::Profile { json, .. } => docker_seccomp::read(json, Some(&caps)).map(Some).map_err(wrong),
    }
}

/// Returns the namespaces to create for a task. The shim has already entered the network namespace.
pub fn namespaces(container: &Container) -> impl Iterator<Item = oci::LinuxNamespaceType> {
    use oci::LinuxNamespaceType as Namespace;
    let shareable = [
        (HostNamespace::Pid, Namespace::Pid),
        (HostNamespace::Ipc, Namespace::Ipc),
        (HostNamespace::Uts, Namespace::Uts),
        (HostNamespace::Cgroup, Namespace::Cgroup),
    ];
    let own = shareable.into_iter().filter(|(shared, _)| !container.host_namespaces.contains(shared));
    own.map(|(_, kind)| kind).chain([Namespace::Mount])
}

/// Returns the tmpfs mounts that a service requests.
pub fn mounts(container: &Container) -> Result<Vec<oci::Mount>, OciSpecError> {
    let mounts = container.tmpfs.iter().map(|tmpfs| {
        let mut options = container.mounts.tmpfs_options.get(&tmpfs.path).cloned().unwrap_or_default();
        for (allowance, restriction) in [("suid", "nosuid"), ("dev", "nodev"), ("exec", "noexec")] {
            match options.iter().any(|option| option == allowance) {
                true => options.retain(|option| option != allowance),
                false => options.push(restriction.into()),
            }
        }
        options.push(format!("mode={:o}", tmpfs.mode.unwrap_or(0o1777)));
        options.extend(tmpfs.bytes.map(|bytes| format!("size={bytes}")));
        let mount = oci::MountBuilder::default().typ("tmpfs").source("tmpfs").destination(&tmpfs.path);
        mount.options(options).build()
    });
    mounts.collect()
}

/// Returns the host devices to expose in the container.
pub fn devices(container: &Container) -> Result<Vec<oci::LinuxDevice>, ContainerError> {
    let mut devices = Vec::new();
    for device in &container.devices {
        devices.extend(nodes(device)?);
    }
    if container.privileged {
        let is_there =
            |path: &String| container.devices.iter().any(|device| Path::new(path).starts_with(&device.container));
        // Skip a device that was just unplugged.
        let found = machine_devices(Path::new("/dev")).into_iter().filter(|path| !is_there(path));
        devices.extend(found.filter_map(|path| node(&path, &path).ok()));
    }
    Ok(devices)
}

/// Returns a requested device. As in Docker, a directory such as `/dev/dri` stands for the devices below it.
fn nodes(device: &DeviceFile) -> Result<Vec<oci::LinuxDevice>, ContainerError> {
    let host = Path::new(&device.host);
    let below = if host.is_dir() { machine_devices(host) } else { Vec::new() };
    if below.is_empty() {
        return Ok(vec![node(&device.host, &device.container)?]);
    }
    let inside = |path: &str| {
        let relative = Path::new(path).strip_prefix(host).unwrap_or(Path::new(""));
        Path::new(&device.container).join(relative).display().to_string()
    };
    below.iter().map(|path| node(path, &inside(path))).collect()
}

/// Lists the host's device files below `top`, except those that every container has its own copy of.
fn machine_devices(top: &Path) -> Vec<String> {
    const OWN: [&str; 11] =
        ["null", "zero", "full", "random", "urandom", "tty", "console", "ptmx", "pts", "shm", "mqueue"];
    let own = OWN.map(|name| Path::new("/dev").join(name));
    let (mut files, mut dirs, mut left) = (Vec::new(), vec![PathBuf::from(top)], ENTRIES_MAX);
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten().take(left) {
            left -= 1;
            let path = entry.path();
            match entry.file_type() {
                _ if own.contains(&path) => {}
                Ok(kind) if kind.is_dir() => dirs.push(path),
                Ok(kind) if kind.is_char_device() || kind.is_block_device() => files.push(path.display().to_string()),
                _ => {}
            }
        }
    }
    files
}

/// Returns the device cgroup rules, which allow only the default and the requested devices.
pub fn device_rules(container: &Container) -> Result<Vec<oci::LinuxDeviceCgroup>, ContainerError> {
    let rule = |allow: bool, access: &str| oci::LinuxDeviceCgroupBuilder::default().allow(allow).access(access);
    if container.privileged {
        return Ok(vec![rule(true, "rwm").build()?]);
    }
    let mut rules = vec![rule(false, "rwm").build()?];
    for device in &container.devices {
        for node in nodes(device)? {
            rules.push(rule(true, &device.access).typ(node.typ()).major(node.major()).minor(node.minor()).build()?);
        }
    }
    Ok(rules)
}

fn node(host: &str, container: &str) -> Result<oci::LinuxDevice, ContainerError> {
    let found = fs::metadata(host).map_err(|error| wrong(format!("cannot access device {host}: {error}")))?;
    let kind = match found.file_type() {
        kind if kind.is_char_device() => oci::LinuxDeviceType::C,
        kind if kind.is_block_device() => oci::LinuxDeviceType::B,
        _ => return Err(wrong(format!("{host} is not a device file"))),
    };
    let built = oci::LinuxDeviceBuilder::default()
        .path(container)
        .typ(kind)
        .major(major(found.rdev()) as i64)
        .minor(minor(found.rdev()) as i64)
        .file_mode(found.mode() & 0o777)
        .uid(found.uid())
        .gid(found.gid())
        .build()?;
    Ok(built)
}
