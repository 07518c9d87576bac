//! The shim, `rialtod shim TASK_DIR`: one single-threaded process per task, in its own session.
//!
//! It creates the container, holds its standard streams, waits for its exit and records the result. It does not depend
//! on the daemon. A restarted daemon finds it through the control socket in the task's directory.
//!
//! The daemon binds that socket and passes it as descriptor 0, so a running shim always accepts connections.
//!
//! | Module | Purpose |
//! |---|---|
//! | `event_loop` | Waits for all events of a running task |
//! | `control_server` | Serves the control socket |
//! | `attach` | Serves attached clients |
//! | `output` | Copies the task's output to its log |
//! | `lease` | Stops the task when its lease expires |

mod attach;
mod control_server;
mod event_loop;
mod lease;
mod output;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::process::exit;
use std::time::Duration;

use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::libc;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{Pid, pipe2, setsid};

use crate::executor::oci::container::{self, Created, Process as FirstProcess, Streams};
use crate::executor::oci::rootfs;
use crate::executor::sys::cgroup::Hierarchies;
use crate::executor::sys::delegation;
use crate::executor::sys::process::{OOM_SCORE, Pidfd, Process, boot_id, wall_ms};
use crate::executor::task::control::State;
use crate::executor::task::dir::{Exit, Image, Layers, Plan, ShimInfo, TaskDir, VERSION};
use crate::executor::task::log_file::Stream;
use crate::executor::task::userns::{self, Users};
use crate::executor::task::{mounts, passwd};
use attach::AttachedClients;
use control_server::ControlServer;
use event_loop::EventLoop;
use lease::LeaseTimer;
use output::Outputs;
use rialto_protocol::model::Container;
use rialto_protocol::model::host_namespace::HostNamespace;

const DEFAULT_PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Runs a shim and exits. `args` are the arguments after `shim`: the task's directory.
///
/// Call it before the process starts a second thread.
pub fn shim_main(mut args: impl Iterator<Item = OsString>) -> ! {
    let Some(dir) = args.next() else {
        eprintln!("rialtod shim is an internal command that the daemon starts with a task directory");
        exit(2);
    };
    match run(&TaskDir::at(dir)) {
        Ok(()) => exit(0),
        Err(error) => {
            eprintln!("{error}");
            exit(1);
        }
    }
}

fn run(dir: &TaskDir) -> io::Result<()> {
    let _ = setsid();
    // The kernel names the process after the descriptor from which it was executed.
    let _ = nix::sys::prctl::set_name(c"rialto-shim");
    // SAFETY: nothing in this process has opened a descriptor above 2 yet.
    unsafe { libc::syscall(libc::SYS_close_range, 3, u32::MAX, 0) };
    // SAFETY: the call takes only an integer.
    unsafe { libc::umask(0o022) };
    let listener = take_listener()?;
    let mut plan = dir.read_plan()?;
    if plan.remap.is_some() {
        plan.bench = userns::staging_dir(&plan, dir.path())?;
    }
    let secrets = mounts::take_secrets(&plan)?;
    if plan.version != VERSION {
        return Err(io::Error::other(format!("unsupported version {} of plan.json", plan.version)));
    }
    let me = Process::of(std::process::id() as i32).ok_or_else(|| io::Error::other("/proc is not mounted"))?;
    let mut shim_info = ShimInfo { version: VERSION, boot_id: boot_id()?, shim: me, init: None, started_at: None };
    dir.write_shim_info(&shim_info)?;
    dir.reserve_exit()?;
    let hierarchies = Hierarchies::find()?;
    let mut control = ControlServer::new(listener);
    control.docker_socket = plan.docker_api.is_some().then(|| dir.listen_docker()).transpose()?;

    let exit = match start(dir, &plan, secrets, &mut shim_info, &hierarchies) {
        Ok(task) => {
            control.set(State::Running { started_at: shim_info.started_at.unwrap_or_default(), digest: plan.digest() });
            let event_loop = EventLoop {
                init: task.init,
                pidfd: &task.pidfd,
                has_init: plan.has_init(),
                stop_signal: plan.stop_signal(),
                outputs: task.outputs,
                attached: task.attached,
                control: &mut control,
                lease: task.lease,
            };
            let (code, expired) = event_loop.run();
            // Without a PID namespace of their own, the other processes outlive the first.
            if plan.container.host_namespaces.contains(&HostNamespace::Pid) {
                kill_all(&hierarchies, &plan);
            }
            // Release the volumes before reporting the exit.
            drop(task.held);
            let oom_killed = hierarchies.oom_kills(&plan.cgroup) > 0;
            Exit { version: VERSION, exit_code: Some(code), oom_killed, expired, ended_at: wall_ms(), reason: None }
        }
        Err(reason) => {
            kill_all(&hierarchies, &plan);
            Exit::failed(reason)
        }
    };
    dir.write_exit(&exit)?;
    remove_cgroup(&hierarchies, &plan);
    control.set(State::Ended { exit });
    // The mounts do not get in the way: they are elsewhere and disappear with this process.
    dir.clear();
    Ok(())
}

/// Takes the control socket from descriptor 0 and puts `/dev/null` in its place.
fn take_listener() -> io::Result<UnixListener> {
    // SAFETY: the daemon passed descriptor 0, and nothing else in this process uses it.
    let given = unsafe { std::os::fd::BorrowedFd::borrow_raw(0) };
    let listener = given.try_clone_to_owned()?;
    nix::unistd::dup2_stdin(File::open("/dev/null")?)?;
    let listener = UnixListener::from(listener);
    listener.set_nonblocking(true)?;
    listener.local_addr()?;
    Ok(listener)
}

struct Task {
    init: Pid,
    pidfd: Pidfd,
    outputs: Outputs,
    attached: AttachedClients,
    lease: Option<LeaseTimer>,
    held: Vec<mounts::Held>,
}

fn start(
    dir: &TaskDir,
    plan: &Plan,
    secrets: BTreeMap<usize, Vec<u8>>,
    shim_info: &mut ShimInfo,
    hierarchies: &Hierarchies,
) -> Result<Task, String> {
    delegation::enter(hierarchies, &plan.cgroup)
        .map_err(|error| format!("cannot join the systemd unit for tasks: {error}"))?;
    let users = plan
        .remap
        .map(Users::make)
        .transpose()
        .map_err(|error| format!("cannot create the task's user namespace: {error}"))?;
    let root = rootfs::assemble(dir, plan, users.as_ref())
        .map_err(|error| format!("cannot mount the task's root file system: {error}"))?;
    let process = first_process(plan, &root)?;
    let prepared = mounts::lay(plan, &root, users.as_ref(), secrets)
        .map_err(|error| format!("cannot prepare the task's mounts: {error}"))?;
    let describe = |error: io::Error| error.to_string();
    let owner =
        userns::owner(plan.remap, &process.user).map_err(|error| format!("cannot map the task's user: {error}"))?;
    let own = |stream: &OwnedFd| {
        nix::unistd::fchown(stream, Some(owner.into()), None).map_err(|errno| describe(errno.into()))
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
    hierarchies.hold(&plan.cgroup).map_err(|error| format!("cannot create the task's cgroup: {error}"))?;
    let made = container::create(dir, plan, &root, &prepared, users.as_ref(), process, streams);
    let mut created = made.map_err(|error| format!("cannot create the container: {error}"))?;
    container::restrict_devices(plan, hierarchies).map_err(|error| error.to_string())?;
    let outputs = Outputs::new(dir, plan.log_bytes_max, reads);
    let outputs = outputs.map_err(|error| format!("cannot create the task's log: {error}"))?;
    let lease = lease_of(dir, plan)?;
    let (init, pidfd) = begin(dir, shim_info, &mut created)?;
    Ok(Task { init, pidfd, outputs, attached, lease, held: prepared.held })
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

fn begin(dir: &TaskDir, shim_info: &mut ShimInfo, created: &mut Created) -> Result<(Pid, Pidfd), String> {
    let describe = |error: io::Error| error.to_string();
    let pid = created.pid().ok_or("the new container has no process")?;
    let pidfd = Pidfd::of(pid).map_err(describe)?;
    // Raising the score needs no privilege.
    let _ = std::fs::write(format!("/proc/{pid}/oom_score_adj"), OOM_SCORE);
    shim_info.init = Process::of(pid);
    shim_info.started_at = Some(wall_ms());
    dir.write_shim_info(shim_info).map_err(describe)?;
    created.start().map_err(|error| format!("cannot start the container: {error}"))?;
    Ok((Pid::from_raw(pid), pidfd))
}

fn first_process(plan: &Plan, root: &std::path::Path) -> Result<FirstProcess, String> {
    let own = plan.environment.iter().map(|(name, value)| format!("{name}={value}"));
    let Container { entrypoint: own_entrypoint, working_dir: own_dir, user: own_user, group_add, .. } = &plan.container;
    let mut process = match &plan.image {
        Image::Host => FirstProcess {
            arguments: own_entrypoint.iter().flatten().chain(&plan.command).cloned().collect(),
            environment: sanitize(own.collect()),
            working_dir: own_dir.clone().unwrap_or_else(|| "/".into()),
            user: passwd::user_of(root, own_user.as_deref().unwrap_or_default())?,
        },
        Image::Layers(image) => {
            let Layers { entrypoint, command, environment, working_dir, user, .. } = image.as_ref();
            let name_of = |line: &String| line.split('=').next().unwrap_or_default().to_owned();
            let kept = environment.iter().filter(|line| !plan.environment.contains_key(&name_of(line))).cloned();
            let none = Vec::new();
            let command = match own_entrypoint {
                _ if !plan.command.is_empty() => &plan.command,
                // The image's command belongs to the image's entrypoint, so a custom entrypoint drops it.
                Some(own) if !own.is_empty() => &none,
                _ => command,
            };
            let entrypoint = own_entrypoint.as_ref().unwrap_or(entrypoint);
            let working_dir = own_dir.as_ref().unwrap_or(working_dir);
            let working_dir = if working_dir.is_empty() { "/" } else { working_dir };
            passwd::make_working_dir(root, plan.remap, working_dir)
                .map_err(|error| format!("cannot create the working directory {working_dir:?}: {error}"))?;
            FirstProcess {
                arguments: entrypoint.iter().chain(command).cloned().collect(),
                environment: sanitize(kept.chain(own).collect()),
                working_dir: working_dir.to_owned(),
                user: passwd::user_of(root, own_user.as_ref().unwrap_or(user))?,
            }
        }
    };
    for group in group_add {
        process.user.groups.push(passwd::group_of(root, group)?);
    }
    let mut unless_set = |name: &str, value: &str| {
        let start = format!("{name}=");
        if !process.environment.iter().any(|line| line.starts_with(&start)) {
            process.environment.push(start + value);
        }
    };
    if !plan.container.host_namespaces.contains(&HostNamespace::Uts) {
        unless_set("HOSTNAME", &plan.hostname);
    }
    if plan.container.tty {
        unless_set("TERM", "xterm");
    }
    // For a user in the image's passwd file, the library sets `HOME`.
    if passwd::home_of(root, process.user.uid).is_none() {
        unless_set("HOME", "/");
    }
    if process.arguments.is_empty() {
        return Err("the task has no command; set one in the service or the image".into());
    }
    Ok(process)
}

/// Removes invalid variables and adds a default `PATH` if there is none.
fn sanitize(mut environment: Vec<String>) -> Vec<String> {
    environment.retain(|line| !line.contains('\0') && line.find('=').is_some_and(|length| length > 0));
    if !environment.iter().any(|line| line.starts_with("PATH=")) {
        environment.push(DEFAULT_PATH.into());
    }
    environment
}

/// Kills the remaining processes of a container.
fn kill_all(hierarchies: &Hierarchies, plan: &Plan) {
    for pid in hierarchies.processes(&plan.cgroup) {
        let _ = nix::sys::signal::kill(Pid::from_raw(pid), nix::sys::signal::Signal::SIGKILL);
    }
    // They are children of this process, so none remain once all are reaped.
    while waitpid(None, None).is_ok() {}
}

/// How often to try removing a cgroup that still has processes, and the delay between attempts.
const REMOVALS: usize = 100;
const REMOVAL_PAUSE: Duration = Duration::from_millis(2);

fn remove_cgroup(hierarchies: &Hierarchies, plan: &Plan) {
    for _ in 0..REMOVALS {
        // Reap zombies that the library left, because they keep the cgroup busy.
        while matches!(waitpid(None, Some(WaitPidFlag::WNOHANG)), Ok(status) if status != WaitStatus::StillAlive) {}
        if hierarchies.remove(&plan.cgroup) {
            return hierarchies.remove_parents(&plan.cgroup);
        }
        // Also kill any session that was entering the container when it exited.
        hierarchies.processes(&plan.cgroup).into_iter().flat_map(Pidfd::of).for_each(|process| process.kill());
        // The kernel removes a process from its cgroup shortly after it exits.
        std::thread::sleep(REMOVAL_PAUSE);
    }
}
