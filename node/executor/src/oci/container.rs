//! Creates one container with libcontainer.
//!
//! Only a shim may call this module: the library forks and changes the working directory of the whole process.

use std::collections::HashMap;
use std::fs;
use std::io::{self, PipeWriter, Write};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use libcontainer::container::builder::ContainerBuilder;
use libcontainer::oci_spec::OciSpecError;
use libcontainer::oci_spec::runtime as oci;
use libcontainer::syscall::syscall::SyscallType;
use rialto_data::model::container::Seccomp;
use rialto_data::model::host_namespace::HostNamespace;
use rialto_node_base::sys::cgroup::Hierarchies;
use rialto_node_base::sys::process::Pidfd;
use rialto_node_task::dir::{Plan, TaskDir};
use rialto_node_task::limits::{PERIOD_US, cpu_quota_us, cpu_shares, cpu_weight};
use rialto_node_task::mounts::{Mounted, PreparedMounts};
use rialto_node_task::passwd::User;
use rialto_node_task::secret_variables;
use rialto_node_task::userns::Users;

use super::compiled_profile::Filters;
use super::hook_output::HookOutput;
use super::hybrid_cgroups::{HybridCgroups, within_named};
use super::program::Program;
use super::unknown_calls::Filter;
use super::{apparmor, cdi, compiled_profile, device_bpf, mount_table, spec};

/// The reason why a container could not be created. Nothing of it remains.
#[derive(Debug, thiserror::Error)]
pub enum ContainerError {
    #[error("invalid OCI configuration: {0}")]
    Spec(#[from] OciSpecError),
    #[error("{0}")]
    Build(String),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The settings of a container's first process that are not in the plan.
pub struct Process {
    pub arguments: Vec<String>,
    pub environment: Vec<String>,
    pub working_dir: String,
    pub user: User,
}

/// The container's ends of its standard streams.
pub struct Streams {
    pub stdin: OwnedFd,
    pub stdout: OwnedFd,
    pub stderr: OwnedFd,
}

/// A container whose first process is waiting to start.
pub struct Created {
    container: libcontainer::container::Container,
    /// The other end of [`Program::release`].
    release: Option<PipeWriter>,
}

impl Created {
    /// Returns the PID of the first process.
    pub fn pid(&self) -> Option<i32> {
        self.container.pid().map(|pid| pid.as_raw())
    }

    /// Starts the first process.
    pub fn start(&mut self) -> Result<(), ContainerError> {
        match self.release.take() {
            Some(mut release) => Ok(release.write_all(&[0])?),
            None => self.container.start().map_err(flatten_error),
        }
    }
}

/// Creates a container whose root file system is `root`.
#[expect(clippy::too_many_arguments, reason = "a container combines everything that the shim has prepared")]
pub fn create(
    dir: &TaskDir,
    plan: &Plan,
    hierarchies: &Hierarchies,
    root: &Path,
    prepared: &PreparedMounts,
    users: Option<&Users>,
    process: Process,
    streams: Streams,
) -> Result<Created, ContainerError> {
    set_network(plan)?;

    let console = if plan.container.tty { nix::unistd::ttyname(&streams.stdout).ok() } else { None };
    let mut oci_config = describe(plan, hierarchies, root, prepared, users, process, console.as_deref())?;
    // Exec sessions read this copy to apply the same restrictions.
    dir.write_oci_config(&oci_config)?;

    // The library gets a second copy, without the parts that Rialto applies itself.
    let working_dir = defer_working_dir(&mut oci_config, prepared);
    let hook_output = oci_config.hooks().is_some().then(HookOutput::new).transpose()?;
    let (stderr, own_stderr) = match &hook_output {
        Some(output) => (output.writer()?, Some(Arc::new(streams.stderr))),
        None => (streams.stderr, None),
    };

    apparmor::leave_host_profiles(&plan.container);
    let (profile, unknown_calls) = match take_profile(plan, &mut oci_config) {
        Some(Filters { profile, unknown_calls }) => (Some(profile), Some(unknown_calls)),
        None => (None, oci_config.linux().as_ref().and_then(|linux| Filter::for_profile(linux.seccomp().as_ref()?))),
    };
    // Without `no_new_privs`, loading a filter needs a capability.
    let borrows_sys_admin =
        unknown_calls.is_some() && plan.container.gains_privileges && lend_sys_admin(&mut oci_config);

    let mut hybrid = HybridCgroups::of(hierarchies, &plan.cgroup);
    // A hook may need the host's view of the cgroups.
    if oci_config.hooks().is_some() {
        hybrid = None;
    }
    let limits = hybrid.as_ref().and_then(|_| oci_config.linux_mut().as_mut()?.resources_mut().take());
    oci_config.save(plan.bench.join("config.json"))?;

    // A hook must not run before the container is complete.
    let starts_early = profile.is_some() && oci_config.hooks().is_none();
    let (wait, release) = starts_early.then(io::pipe).transpose()?.unzip();

    let program = Program {
        shim: Arc::new(Pidfd::of(std::process::id() as i32)?.0),
        init: plan.has_init(),
        terminal: plan.container.tty,
        profile,
        unknown_calls,
        borrows_sys_admin,
        release: wait.map(Arc::new),
        working_dir,
        stderr: own_stderr,
        secret_variables: secret_variables::read(plan, &fs::File::open("/")?, &plan.bench)?,
    };
    let builder = ContainerBuilder::new(plan.claim.clone(), SyscallType::default())
        .with_root_path(plan.bench.join("state"))
        .map_err(flatten_error)?
        .with_executor(program)
        .with_stdin(streams.stdin)
        .with_stdout(streams.stdout)
        .with_stderr(stderr)
        .as_init(&plan.bench)
        .with_systemd(false);

    let build = || {
        let mut container = builder.build().map_err(|error| with_hook_output(error, hook_output.as_ref()))?;
        if starts_early {
            container.start().map_err(flatten_error)?;
        }
        Ok(Created { container, release })
    };
    let build_limited = || {
        let Some((cgroups, limits)) = hybrid.zip(limits) else { return build() };
        let created = cgroups.within(build)??;
        cgroups.limit(&limits)?;
        Ok(created)
    };
    if can_nest(plan) { within_named(hierarchies, &plan.cgroup, build_limited)? } else { build_limited() }
}

/// Whether a task can create cgroups below its own.
pub fn can_nest(plan: &Plan) -> bool {
    plan.container.privileged || adds_capability(plan, "SYS_ADMIN")
}

fn adds_capability(plan: &Plan, capability: &str) -> bool {
    plan.container.cap_add.iter().any(|name| name == capability || name == "ALL")
}

/// Removes the working directory from `config` and returns it, if root cannot enter it. The library enters it as root.
fn defer_working_dir(config: &mut oci::Spec, prepared: &PreparedMounts) -> Option<PathBuf> {
    let process = config.process_mut().as_mut().filter(|process| prepared.excludes_root_from(process.cwd()))?;
    let dir = process.cwd().clone();
    process.set_cwd("/".into());
    Some(dir)
}

/// Adds the last words of the hooks to an error, because the library reports only a hook's exit code.
fn with_hook_output(error: libcontainer::error::LibcontainerError, output: Option<&HookOutput>) -> ContainerError {
    match output.and_then(HookOutput::last_line) {
        Some(line) => ContainerError::Build(format!("{} (a hook of a device wrote: {line})", flatten_error(error))),
        None => flatten_error(error),
    }
}

/// Removes the default seccomp profile from `config` and returns its compiled form, which the caller must load.
///
/// Returns `None` and leaves the profile to the library in every other case. That includes a task without
/// `no_new_privs`, whose profile must be loaded before the library drops capabilities.
fn take_profile(plan: &Plan, config: &mut oci::Spec) -> Option<Filters> {
    if plan.container.seccomp != Seccomp::Default || plan.container.gains_privileges {
        return None;
    }
    let linux = config.linux_mut().as_mut()?;
    let filters = compiled_profile::filters(linux.seccomp().as_ref()?, plan.seccomp_cache.as_ref()?).ok()?;
    linux.set_seccomp(None);
    Some(filters)
}

/// Adds `CAP_SYS_ADMIN` to the effective and permitted sets of the first process. Returns whether it was missing.
///
/// The bounding set stays unchanged, so no program can keep the capability across `execve`.
fn lend_sys_admin(config: &mut oci::Spec) -> bool {
    let Some(process) = config.process_mut() else { return false };
    let Some(mut capabilities) = process.capabilities().clone() else { return false };
    let mut held = capabilities.permitted().clone().unwrap_or_default();
    let was_missing = held.insert(oci::Capability::SysAdmin);
    capabilities.set_effective(Some(held.clone())).set_permitted(Some(held));
    process.set_capabilities(Some(capabilities));
    was_missing
}

/// Restricts device access on cgroup v2, where the library does not. Call it before the container starts.
///
/// If the kernel rejects the BPF program, a container that has only its own device files may still run.
pub fn restrict_devices(plan: &Plan, hierarchies: &Hierarchies) -> Result<(), ContainerError> {
    let Some(cgroup) = hierarchies.alone(&plan.cgroup, "devices").filter(|_| !plan.container.privileged) else {
        return Ok(());
    };
    let has_other_devices = adds_capability(plan, "MKNOD") || plan.mounts.iter().any(Mounted::has_devices);
    match device_bpf::attach(&cgroup, &spec::device_rules(&plan.container)?) {
        Err(error) if has_other_devices => {
            let why = "the task has MKNOD or a mount from /dev, but this kernel cannot restrict its device access";
            Err(io::Error::new(error.kind(), format!("{why}: {error}")).into())
        }
        _ => Ok(()),
    }
}

/// Flattens the library's error, whose cause appears only in its sources.
fn flatten_error(error: libcontainer::error::LibcontainerError) -> ContainerError {
    let mut text = error.to_string();
    let mut source = std::error::Error::source(&error);
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        source = cause.source();
    }
    ContainerError::Build(text)
}

fn describe(
    plan: &Plan,
    hierarchies: &Hierarchies,
    root: &Path,
    prepared: &PreparedMounts,
    users: Option<&Users>,
    process: Process,
    console: Option<&Path>,
) -> Result<oci::Spec, ContainerError> {
    use oci::LinuxNamespaceType as Namespace;
    let own = spec::namespaces(&plan.container).map(|kind| oci::LinuxNamespaceBuilder::default().typ(kind).build());
    // Join an existing user namespace: the library would need systemd to create one.
    let of_users =
        users.map(|users| oci::LinuxNamespaceBuilder::default().typ(Namespace::User).path(users.path()).build());
    let owned = |paths: &[&str]| paths.iter().map(|path| path.to_string()).collect::<Vec<_>>();
    let privileged = plan.container.privileged;
    let mut devices = if users.is_some() { Vec::new() } else { spec::devices(&plan.container)? };
    // Skip devices below a mount. The library would create them inside the mount, or fail if they exist there.
    devices.retain(|device| !prepared.mounts.iter().any(|mounted| device.path().starts_with(&mounted.at)));
    let mut linux = oci::LinuxBuilder::default()
        .namespaces(of_users.into_iter().chain(own).collect::<Result<Vec<_>, _>>()?)
        .cgroups_path(&plan.cgroup)
        .resources(resources(plan, hierarchies)?)
        .devices(devices)
        .sysctl(
            plan.container.sysctls.clone().into_iter().filter(|(name, _)| !of_network(name)).collect::<HashMap<_, _>>(),
        )
        .masked_paths(owned(if privileged {
            &[]
        } else {
            &[
                "/proc/acpi",
                "/proc/asound",
                "/proc/interrupts",
                "/proc/kcore",
                "/proc/keys",
                "/proc/latency_stats",
                "/proc/sched_debug",
                "/proc/scsi",
                "/proc/timer_list",
                "/proc/timer_stats",
                "/sys/devices/virtual/powercap",
                "/sys/firmware",
            ]
        }))
        .readonly_paths(owned(if privileged {
            &[]
        } else {
            &["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"]
        }))
        .build()?;
    if linux.sysctl().as_ref().is_some_and(HashMap::is_empty) {
        // The library would mount a procfs for them.
        linux.set_sysctl(None);
    }
    linux.set_seccomp(spec::calls(&plan.container, plan.remap.is_some())?);
    let mut spec = oci::SpecBuilder::default()
        .version("1.0.2")
        .root(oci::RootBuilder::default().path(root).readonly(plan.container.read_only).build()?)
        .hostname(&plan.hostname)
        .mounts(mount_table::prepare(plan, hierarchies, root, prepared, users, console)?)
        .process(first_process(plan, process)?)
        .linux(linux)
        .build()?;
    spec.set_hooks(cdi::hooks(&plan.cdi)?);
    if plan.container.host_namespaces.contains(&HostNamespace::Uts) {
        spec.set_hostname(None).set_domainname(None);
    }
    Ok(spec)
}

fn of_network(name: &str) -> bool {
    name.starts_with("net.")
}

/// Applies the task's network sysctls. The shim runs in the task's network namespace and has the necessary
/// capabilities.
fn set_network(plan: &Plan) -> Result<(), ContainerError> {
    for (name, value) in plan.container.sysctls.iter().filter(|(name, _)| of_network(name)) {
        let wrong = |why: String| ContainerError::Build(format!("cannot set sysctl {name}: {why}"));
        if plan.uses_host_network() {
            return Err(wrong("the task uses the host network".into()));
        }
        let file = Path::new("/proc/sys").join(name.replace('.', "/"));
        fs::write(file, value).map_err(|error| wrong(error.to_string()))?;
    }
    Ok(())
}

fn first_process(plan: &Plan, process: Process) -> Result<oci::Process, ContainerError> {
    let user = oci::UserBuilder::default()
        .uid(process.user.uid)
        .gid(process.user.gid)
        .additional_gids(process.user.groups)
        .build()?;
    let limits = spec::rlimits(&plan.container)?;
    if plan.remap.is_some() {
        limits.iter().try_for_each(spec::raise)?;
    }
    let mut built = oci::ProcessBuilder::default()
        .terminal(false)
        .args(process.arguments)
        .env(process.environment)
        .cwd(process.working_dir)
        .capabilities(spec::capabilities(&plan.container, process.user.uid == 0, plan.remap.is_some())?)
        .rlimits(limits)
        .user(user)
        .no_new_privileges(true)
        .build()?;
    if plan.container.gains_privileges {
        // Only if the field is absent does the library load the seccomp filter before it drops capabilities.
        built.set_no_new_privileges(None);
    }
    Ok(built)
}

fn resources(plan: &Plan, hierarchies: &Hierarchies) -> Result<oci::LinuxResources, ContainerError> {
    let limits = &plan.limits;
    let mut resources = oci::LinuxResourcesBuilder::default()
        .devices(spec::device_rules(&plan.container)?)
        .pids(oci::LinuxPidsBuilder::default().limit(limits.pids.min(i64::MAX as u64) as i64).build()?);
    // The cgroup v2 files to write directly.
    let mut files = HashMap::new();
    if let Some(bytes) = limits.memory_bytes {
        let bytes = bytes.min(i64::MAX as u64) as i64;
        let mut memory = oci::LinuxMemoryBuilder::default().limit(bytes);
        // Allow no swap beyond the limit. Setting a swap limit fails on a kernel without swap accounting.
        match hierarchies.counts_swap(&plan.cgroup) {
            // cgroup v2 limits swap separately. The library treats a swap limit of zero as unset, so write the file
            // directly.
            true if hierarchies.is_unified() => {
                files.insert("memory.swap.max".to_owned(), "0".to_owned());
            }
            // cgroup v1 limits memory and swap together.
            true => memory = memory.swap(bytes),
            false => {}
        }
        resources = resources.memory(memory.build()?);
    }
    let mut cpu = oci::LinuxCpuBuilder::default();
    if let Some(millis) = limits.cpu_millis {
        cpu = cpu.period(PERIOD_US).quota(cpu_quota_us(millis));
    }
    match limits.reserved_cpu_millis {
        // The library's conversion from shares to a weight is not linear, so it would distort the proportions.
        Some(millis) if hierarchies.is_unified() => {
            files.insert("cpu.weight".to_owned(), cpu_weight(millis).to_string());
        }
        Some(millis) => cpu = cpu.shares(cpu_shares(millis)),
        None => {}
    }
    if !files.is_empty() {
        resources = resources.unified(files);
    }
    Ok(resources.cpu(cpu.build()?).build()?)
}
