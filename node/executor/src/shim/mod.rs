//! The shim, `rialtod shim TASK_DIR`: one single-threaded process per task, in its own session.
//!
//! It creates the container, holds its standard streams, waits for its exit and records the result. It does not depend
//! on the daemon. A restarted daemon finds it through the control socket in the task's directory.
//!
//! The daemon binds that socket and passes it as descriptor 0, so a running shim always accepts connections.
//!
//! | Module | Purpose |
//! |---|---|
//! | `fork_server` | Forks the shims |
//! | `short_table` | Keeps the host's unrelated mounts out of a start |
//! | `launch` | Creates and starts a container |
//! | `pre_start` | Runs the steps that precede the task |
//! | `event_loop` | Waits for all events of a running task |
//! | `control_server` | Serves the control socket |
//! | `attach` | Serves attached clients |
//! | `output` | Copies the task's output to its log |
//! | `freeze` | Pauses the task for a snapshot |
//! | `lease` | Stops the task when its lease expires |
//! | `unsent` | Waits for the last TCP data of a task that has exited |
//! | `trial` | Runs a test container instead of a task |

mod attach;
mod control_server;
mod event_loop;
mod fork_server;
mod freeze;
mod launch;
mod lease;
mod output;
mod pre_start;
mod short_table;
mod trial;
mod unsent;

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::process::exit;
use std::time::Duration;

use nix::libc;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{Pid, setsid};
use rialto_node_base::sys::cgroup::Hierarchies;
use rialto_node_base::sys::process::{Pidfd, Process, boot_id, wall_ms};
use rialto_node_task::control::{State, TEARDOWN_DELAY, TRIAL_FLAG};
use rialto_node_task::dir::{Exit, Image, Layers, Plan, ShimInfo, TaskDir, VERSION};
use rialto_node_task::start_gate::Gate;
use rialto_node_task::{eviction, mounts, passwd, userns};

use crate::oci::container::Process as FirstProcess;
use crate::oci::mount_targets;
use control_server::ControlServer;
use launch::Launcher;
use rialto_data::model::Container;
use rialto_data::model::host_namespace::HostNamespace;
use short_table::ShortTable;

const DEFAULT_PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Runs a shim and exits. `args` are the arguments after `shim`: the task's directory, or the placeholder
/// that selects the fork server. A flag before the directory selects a trial.
///
/// Call it before the process starts a second thread.
pub fn shim_main(mut args: impl Iterator<Item = OsString>) -> ! {
    let first = args.next();
    let is_trial = first.as_ref().is_some_and(|first| first == TRIAL_FLAG);
    let Some(dir) = (if is_trial { args.next() } else { first }) else {
        eprintln!("rialtod shim is an internal command that the daemon starts with a task directory");
        exit(2);
    };
    match run_role(dir.into(), is_trial) {
        Ok(()) => exit(0),
        Err(error) => {
            eprintln!("{error}");
            exit(1);
        }
    }
}

fn run_role(dir: PathBuf, is_trial: bool) -> io::Result<()> {
    // SAFETY: nothing in this process has opened a descriptor above 2 yet.
    unsafe { libc::syscall(libc::SYS_close_range, 3, u32::MAX, 0) };
    if is_trial {
        return trial::run(&TaskDir::at(dir));
    }
    if !fork_server::is_selected(&dir) {
        return run(&TaskDir::at(dir), Gate::Decided(Ok(())), None);
    }
    // Signals from the daemon's terminal must not reach the server or a new shim.
    let _ = setsid();
    let mut table = ShortTable::beside(&dir);
    let forked = fork_server::serve(&dir, || table.iter_mut().for_each(ShortTable::refresh))?;
    forked.map_or(Ok(()), |(dir, gate)| run(&TaskDir::at(dir), gate, table))
}

fn run(dir: &TaskDir, gate: Gate, table: Option<ShortTable>) -> io::Result<()> {
    let _ = setsid();
    let _ = nix::sys::prctl::set_name(c"rialto-shim");
    // SAFETY: the call takes only an integer.
    unsafe { libc::umask(0o022) };

    let listener = take_listener()?;
    let mut plan = dir.read_plan()?;
    if let Some(table) = table {
        table.enter(dir, &plan);
    }
    if plan.remap.is_some() {
        plan.bench = userns::staging_dir(&plan, dir.path())?;
    }
    let secrets = mounts::take_secrets(&plan)?;
    if plan.version != VERSION {
        return Err(io::Error::other(format!("unsupported version {} of plan.json", plan.version)));
    }

    // Record which process the shim is before the task starts, so that a later daemon can adopt it.
    let shim_info = describe_shim()?;
    dir.write_shim_info(&shim_info)?;
    dir.reserve_exit()?;

    let hierarchies = Hierarchies::find()?;
    let mut control = ControlServer::new(listener);
    control.docker_socket = if plan.docker_api.is_some() { Some(dir.listen_docker()?) } else { None };

    let mut launcher =
        Launcher { dir, shim_info, hierarchies: &hierarchies, control: &mut control, gate, users: None, mounts: None };
    let started = launcher.start(&plan, secrets);
    let mut namespace = launcher.mounts.take();
    let exit = match started {
        Ok(task) => {
            let started_at = launcher.shim_info.started_at.unwrap_or_default();
            control.set(State::Running { started_at, digest: plan.digest() });
            let (code, expired) = task.run(&plan, &mut control, &hierarchies);
            let oom_killed = eviction::note_oom_kill(dir, &plan, &hierarchies);
            Exit { version: VERSION, exit_code: Some(code), oom_killed, expired, ended_at: wall_ms(), reason: None }
        }
        Err(reason) => {
            // The daemon may still be creating the cgroups.
            let _ = launcher.gate.pass();
            kill_all(&hierarchies, &plan);
            if matches!(launcher.gate, Gate::Abandoned) {
                // Nothing has run. Without a directory, the next daemon starts the task again.
                remove_cgroup(&hierarchies, &plan);
                hierarchies.remove_parents(&plan.cgroup);
                return dir.remove();
            }
            Exit::failed(crate::start_fault::settle(reason))
        }
    };

    if !plan.container.mounts.filesystems.is_empty() {
        // The report of the exit lets the file server stop, and lets other machines read the task's files.
        namespace = None;
        mounts::flush(&plan);
    }

    let sync_exit = dir.write_exit_unsynced(&exit)?;
    unsent::deliver(&plan, &exit);
    control.set(State::Ended { exit });

    // A daemon that hears of the exit stores it in the ledger, which these steps would delay.
    let is_watched = control.is_watched();
    if is_watched {
        std::thread::sleep(TEARDOWN_DELAY);
    }
    let synced = sync_exit();

    drop(namespace);
    remove_cgroup(&hierarchies, &plan);
    if !control.is_watched() {
        hierarchies.remove_parents(&plan.cgroup);
    }
    // The mounts do not get in the way: they are elsewhere and disappear with this process.
    dir.clear();
    synced
}

/// Identifies this process, before it has a container.
fn describe_shim() -> io::Result<ShimInfo> {
    let me = Process::of(std::process::id() as i32).ok_or_else(|| io::Error::other("/proc is not mounted"))?;
    Ok(ShimInfo { version: VERSION, boot_id: boot_id()?, shim: me, init: None, started_at: None })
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
            // The directory may be a link to one that the image lacks.
            mount_targets::resolve(root, &[], std::path::Path::new(working_dir))
                .and_then(|resolved| passwd::make_working_dir(root, plan.remap, &resolved.to_string_lossy()))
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
            return;
        }
        // Also kill any session that was entering the container when it exited.
        hierarchies.processes(&plan.cgroup).into_iter().flat_map(Pidfd::of).for_each(|process| process.kill());
        // The kernel removes a process from its cgroup shortly after it exits.
        std::thread::sleep(REMOVAL_PAUSE);
    }
}
