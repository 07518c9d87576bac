//! Creates and starts a container: that of the task, or that of one of its `pre_start` steps.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;

use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::unistd::{Pid, pipe2};
use rialto_data::model::host_namespace::HostNamespace;
use rialto_node_base::sys::cgroup::Hierarchies;
use rialto_node_base::sys::process::{Pidfd, Process, wall_ms};
use rialto_node_base::sys::protection;
use rialto_node_base::sys::{delegation, freezer, spare};
use rialto_node_task::dir::{Plan, ShimInfo, TaskDir};
use rialto_node_task::log_file::Stream;
use rialto_node_task::mounts::{self, PreparedMounts};
use rialto_node_task::passwd::User;
use rialto_node_task::reservation::Reservation;
use rialto_node_task::start_gate::Gate;
use rialto_node_task::userns::{self, Users};

use super::attach::AttachedClients;
use super::control_server::ControlServer;
use super::event_loop::EventLoop;
use super::lease::LeaseTimer;
use super::output::Outputs;
use super::{first_process, kill_all};
use crate::oci::container::{self, Created, Process as FirstProcess, Streams};
use crate::oci::{host_dev, rootfs};
use crate::start_fault::{self, if_shortage, of_machine};

/// The state that all containers of one shim share.
pub(super) struct Launcher<'a> {
    pub dir: &'a TaskDir,
    pub shim_info: ShimInfo,
    pub hierarchies: &'a Hierarchies,
    pub control: &'a mut ControlServer,
    pub gate: Gate,
    pub users: Option<Users>,
    /// The mount namespace of the task. Its last process would otherwise unmount everything before its exit is visible.
    pub mounts: Option<File>,
}

/// The mounted file systems of a container that does not exist yet.
pub(super) struct Staged {
    root: PathBuf,
    process: FirstProcess,
    mounts: PreparedMounts,
}

/// A container that has started.
pub(super) struct Task {
    init: Pid,
    pidfd: Pidfd,
    outputs: Outputs,
    attached: AttachedClients,
    lease: Option<LeaseTimer>,
    held: Vec<mounts::Held>,
    /// The task's end of its terminal. It keeps the output open for a program that reopens `/dev/console`.
    console: Option<OwnedFd>,
}

impl Task {
    /// Waits for the container's exit, and releases its volumes. Returns the exit code, and whether the lease expired.
    pub fn run(self, plan: &Plan, control: &mut ControlServer, hierarchies: &Hierarchies) -> (i32, bool) {
        let Task { init, pidfd, outputs, attached, lease, held, console } = self;
        let (has_init, stop_signal) = (plan.has_init(), plan.stop_signal());
        control.pause.container = Some((plan.cgroup.clone(), init.as_raw()));
        let release = || freezer::release(hierarchies, &plan.cgroup);
        let thaw = (container::can_nest(plan) && !hierarchies.is_unified()).then_some(&release as &dyn Fn());
        let ended =
            EventLoop { init, pidfd: &pidfd, has_init, stop_signal, thaw, outputs, attached, control, lease }.run();
        // Without a PID namespace of their own, the other processes outlive the first.
        if plan.container.host_namespaces.contains(&HostNamespace::Pid) {
            kill_all(hierarchies, plan);
        }
        drop((held, console));
        ended
    }
}

impl Launcher<'_> {
    /// Runs the task's steps, and then starts the task.
    pub fn start(&mut self, plan: &Plan, secrets: BTreeMap<usize, Vec<u8>>) -> Result<Task, String> {
        delegation::enter(self.hierarchies, &plan.cgroup)
            .map_err(|error| of_machine(format!("cannot join the systemd unit for tasks: {error}")))?;
        let users = plan.remap.map(Users::make).transpose();
        self.users = users.map_err(|error| of_machine(format!("cannot create the task's user namespace: {error}")))?;
        let dir = self.dir;
        let staged = self.stage(dir, plan, secrets.clone())?;
        self.run_steps(plan, &secrets)?;
        let task = self.launch(dir, plan, staged, true);
        self.users = None;
        task
    }

    /// Mounts the file systems of a container. Its writable layer goes into `own`.
    pub fn stage(&self, own: &TaskDir, plan: &Plan, secrets: BTreeMap<usize, Vec<u8>>) -> Result<Staged, String> {
        let root = rootfs::assemble(own, plan, self.users.as_ref())
            .map_err(|error| of_machine(format!("cannot mount the task's root file system: {error}")))?;
        let process = first_process(plan, &root).map_err(if_shortage)?;
        let mounts = mounts::lay(plan, &root, self.users.as_ref(), &process.user, secrets)
            .map_err(|error| start_fault::of_mounts(self.dir, format!("cannot prepare the task's mounts: {error}")))?;
        Ok(Staged { root, process, mounts })
    }

    /// Creates and starts a container. `is_task` is false for a step, whose start does not count as that of the task.
    pub fn launch(&mut self, own: &TaskDir, plan: &Plan, staged: Staged, is_task: bool) -> Result<Task, String> {
        let Staged { root, process, mounts } = staged;
        let (streams, reads, attached) = streams_of(plan, &process.user)?;
        let console = plan.container.tty.then(|| streams.stdout.try_clone()).transpose();
        let console = console.map_err(|error| of_machine(format!("cannot open the task's console: {error}")))?;
        self.hierarchies
            .hold(&plan.cgroup)
            .map_err(|error| of_machine(format!("cannot create the task's cgroup: {error}")))?;
        delegation::outweigh_spare_tasks(self.hierarchies, &plan.cgroup);
        if plan.is_spare() {
            spare::demote_cgroup(self.hierarchies, &plan.cgroup)
                .map_err(|error| of_machine(format!("cannot lower the CPU priority of the spare task: {error}")))?;
        }
        if !plan.container.sysctls.is_empty() {
            // They may refer to the task's interface.
            self.gate.pass()?;
        }
        let made =
            container::create(own, plan, self.hierarchies, &root, &mounts, self.users.as_ref(), process, streams);
        let mut created =
            made.map_err(|error| start_fault::of_container(plan, format!("cannot create the container: {error}")))?;
        container::restrict_devices(plan, self.hierarchies).map_err(|error| if_shortage(error.to_string()))?;
        host_dev::mount(&mounts, &created).map_err(|error| if_shortage(format!("cannot mount /dev: {error}")))?;
        let outputs = Outputs::new(self.dir, plan, reads);
        let outputs = outputs.map_err(|error| of_machine(format!("cannot create the task's log: {error}")))?;
        self.gate.pass()?;
        let lease = lease_of(self.dir, plan).map_err(if_shortage)?;
        let (init, pidfd) = self.begin(&mut created, plan, is_task)?;
        Ok(Task { init, pidfd, outputs, attached, lease, held: mounts.held, console })
    }

    fn begin(&mut self, created: &mut Created, plan: &Plan, is_task: bool) -> Result<(Pid, Pidfd), String> {
        let describe = |error: io::Error| of_machine(format!("cannot record the container's process: {error}"));
        let pid = created.pid().ok_or("the new container has no process")?;
        let pidfd = Pidfd::of(pid).map_err(describe)?;
        let reserved = Reservation::read(self.dir);
        protection::set_score(pid, protection::score(reserved.map(|reserved| reserved.permille)));
        if let Some(reserved) = reserved {
            protection::protect(self.hierarchies, &plan.cgroup, reserved.bytes);
        }
        if plan.is_spare() {
            spare::demote_process(pid)
                .map_err(|error| of_machine(format!("cannot lower the spare task's priority: {error}")))?;
        }
        self.mounts = is_task.then(|| File::open(format!("/proc/{pid}/ns/mnt")).ok()).flatten();
        self.shim_info.init = Process::of(pid);
        self.shim_info.started_at = is_task.then(wall_ms);
        self.dir.write_shim_info(&self.shim_info).map_err(describe)?;

        // The program may run from here on, so no later error may be marked for another start.
        created.start().map_err(|error| format!("cannot start the container: {error}"))?;
        Ok((Pid::from_raw(pid), pidfd))
    }
}

/// The shim's ends of a container's output streams.
type Reads = Vec<(Stream, OwnedFd)>;

/// Creates the standard streams of a container whose first process runs as `user`.
fn streams_of(plan: &Plan, user: &User) -> Result<(Streams, Reads, AttachedClients), String> {
    let describe = |error: io::Error| if_shortage(format!("cannot create the task's standard streams: {error}"));
    let owner = userns::owner(plan.remap, user).map_err(|error| format!("cannot map the task's user: {error}"))?;
    // Root in a user namespace can change a file's owner only if its group is mapped too.
    let group = plan.remap.map(|remap| remap.first.into());
    let own = |stream: &OwnedFd| {
        nix::unistd::fchown(stream, Some(owner.into()), group).map_err(|errno| describe(errno.into()))
    };
    let pipe = || pipe2(nix::fcntl::OFlag::O_CLOEXEC).map_err(|errno| describe(errno.into()));
    let mut reads = Vec::new();
    let (mut input, mut terminal) = (None, None);
    let streams = if plan.container.tty {
        let ends = nix::pty::openpty(None, None).map_err(|errno| describe(errno.into()))?;
        for end in [&ends.master, &ends.slave] {
            fcntl(end.as_fd(), FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC)).map_err(|errno| describe(errno.into()))?;
        }
        own(&ends.slave)?;
        let copy = |end: &OwnedFd| end.try_clone().map_err(describe);
        reads.push((Stream::Stdout, copy(&ends.master)?));
        input = Some(copy(&ends.master)?).filter(|_| plan.container.stdin_open);
        terminal = Some(ends.master);
        Streams { stdin: copy(&ends.slave)?, stdout: copy(&ends.slave)?, stderr: ends.slave }
    } else {
        let ((stdout, stdout_in), (stderr, stderr_in)) = (pipe()?, pipe()?);
        reads.extend([(Stream::Stdout, stdout), (Stream::Stderr, stderr)]);
        let stdin = match plan.container.stdin_open {
            true => {
                let (stdin, ours) = pipe()?;
                own(&stdin)?;
                input = Some(ours);
                stdin
            }
            false => File::open("/dev/null").map_err(describe)?.into(),
        };
        // Programs also open these by path: many use `/dev/stderr` as a log file.
        [&stdout_in, &stderr_in].into_iter().try_for_each(own)?;
        Streams { stdin, stdout: stdout_in, stderr: stderr_in }
    };
    let attached = AttachedClients::new(input, terminal, plan.container.stdin_once).map_err(describe)?;
    Ok((streams, reads, attached))
}

/// Reads the task's current lease, if it has one. Creating the container takes time, so the lease may have changed.
fn lease_of(dir: &TaskDir, plan: &Plan) -> Result<Option<LeaseTimer>, String> {
    if !plan.leased {
        return Ok(None);
    }
    let lease = dir.read_lease().map_err(|error| format!("cannot read the task's lease: {error}"))?;
    if LeaseTimer::is_over(&lease) {
        return Err("the task's lease expired before the task could start".into());
    }
    LeaseTimer::of(lease).map(Some).map_err(|error| format!("cannot create the timer for the task's lease: {error}"))
}
