//! Adopts the tasks that an earlier run of the daemon left behind.
//!
//! The daemon reconnects to each shim that is still running. For a task whose shim is gone, it determines how the task
//! ended.

mod abandoned;
mod damage;

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rialto_data::base::ids::ClaimId;
use rialto_data::model::Health;
use rialto_data::model::task::TaskReport;
use rialto_node_base::sys::cgroup::Hierarchies;
use rialto_node_base::sys::process::{Pidfd, Process, boot_id, wall_ms};
use rialto_node_base::sys::remove_tree::remove_tree;
use rialto_node_task::control::TRIAL_PREFIX;
use rialto_node_task::dir::{Exit, TaskDir, VERSION};
use rialto_node_task::eviction;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::{info, warn};

use super::health::Check;
use super::messages::ExecutorEvent;
use super::port_readiness;
use super::shim_client::ShimClient;
use super::task_table::{Phase, StopRequest};
use super::trials;
use crate::daemon::supervisor::Supervisor;
use crate::start_fault;

/// The exit code for SIGKILL. A container that dies with its shim ends with this code.
const KILLED: i32 = 128 + 9;
/// How long the adoption waits for the processes that it has killed.
const KILL_WAIT: Duration = Duration::from_secs(10);

struct Adopted {
    claim: ClaimId,
    stop_requests: watch::Receiver<StopRequest>,
    report: TaskReport,
    /// A connection to the shim, if the shim is still running.
    shim: Option<std::os::unix::net::UnixStream>,
    ended: bool,
}

/// Adds every task found on disk to the task table before returning, and reports the tasks in the background.
pub(super) fn adopt(supervisor: &Arc<Supervisor>) -> io::Result<()> {
    let mut found = Vec::new();
    for entry in fs::read_dir(supervisor.tasks())?.flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        match ClaimId::from_hex(&name) {
            Some(claim) => found.extend(inspect(supervisor, claim)),
            None if name.starts_with(TRIAL_PREFIX) => {
                trials::clear(&TaskDir::at(entry.path()), &supervisor.hierarchies);
            }
            // The previous run ended while it was removing this entry.
            None => drop(remove_tree(&entry.path())),
        }
    }
    let background = supervisor.clone();
    supervisor.job(async move {
        let found = without_abandoned(&background, found).await;
        if let Some(network) = &background.config.network {
            let live = found.iter().filter(|left| left.shim.is_some()).map(|left| left.claim).collect();
            if let Err(error) = network.sweep(&live).await {
                warn!(%error, "cannot remove the network interfaces of ended tasks");
            }
        }
        let count = found.len();
        let ended: Vec<_> = found.iter().filter(|left| left.shim.is_none()).map(|left| left.claim).collect();
        let deadline = Instant::now() + KILL_WAIT;
        for left in found {
            resume(&background, left, deadline).await;
        }
        if count > 0 {
            info!(alive = count - ended.len(), ended = ended.len(), "adopted tasks from the previous run");
        }
        background.emit(ExecutorEvent::Found).await;
        // Clean up last: it is slow for tasks that wrote a lot, and the cluster is waiting for the exit reports.
        for claim in ended {
            clear(&background, claim).await;
        }
    });
    Ok(())
}

fn inspect(supervisor: &Arc<Supervisor>, claim: ClaimId) -> Option<Adopted> {
    let dir = supervisor.dir(claim);
    damage::report_corrections(&dir);
    let exit = dir.read_exit().ok();
    let shim_info = dir.read_shim_info().ok();
    // A successful connection shows that the shim is alive, without waiting for a response.
    let shim = dir.connect().ok();
    let (phase, report) = match (&exit, &shim, &shim_info) {
        // The shim may still be cleaning up. The daemon completes the cleanup for it.
        (Some(exit), ..) => (Phase::Ended, exit.report()),
        (_, Some(_), Some(shim_info)) if shim_info.started_at.is_some() => {
            let plan = dir.read_plan().ok();
            let started_at = shim_info.started_at.unwrap_or_default();
            let checked = match plan.as_ref().and_then(Check::of) {
                Some(_) => dir.read_health().unwrap_or(Health::Starting),
                None => Health::None,
            };
            let status = plan.as_ref().map(|plan| port_readiness::first(plan, shim_info.init, started_at, checked));
            let status = status.unwrap_or_default();
            let (health, ailment) = (status.health, status.ailment);
            let image_digest = plan.and_then(|plan| plan.digest());
            (Phase::Live, TaskReport::Running { image_digest, started_at, health, ailment })
        }
        (_, Some(_), _) => (Phase::Starting, TaskReport::Starting),
        (None, None, Some(_)) => (Phase::Live, TaskReport::Starting),
        (None, None, None) if damage::unknown_outcome(&dir).is_some() => (Phase::Live, TaskReport::Starting),
        // The shim never started, so the task can be started again from scratch.
        (None, None, None) => {
            let _ = dir.remove();
            return None;
        }
    };
    let ended = phase == Phase::Ended;
    let shim = shim.filter(|_| !ended);
    let stop_requests = supervisor.table.enter(claim, phase, report.clone()).ok()?;
    if shim.is_some() {
        damage::stop_if_damaged(supervisor, claim, phase == Phase::Live);
        supervisor.restore_workload(claim);
    }
    Some(Adopted { claim, stop_requests, report, shim, ended })
}

/// Drops the tasks whose shims give up their start. They are not reported, so the brain starts them again.
async fn without_abandoned(supervisor: &Supervisor, found: Vec<Adopted>) -> Vec<Adopted> {
    let (deadline, mut kept) = (Instant::now() + abandoned::WAIT, Vec::new());
    for left in found {
        let is_starting = left.shim.is_some() && matches!(left.report, TaskReport::Starting);
        if is_starting && abandoned::gives_up(&supervisor.dir(left.claim), deadline).await {
            supervisor.table.remove(left.claim);
        } else {
            kept.push(left);
        }
    }
    kept
}

async fn resume(supervisor: &Arc<Supervisor>, left: Adopted, deadline: Instant) {
    let Adopted { claim, stop_requests, report, shim, ended } = left;
    match shim.map(ShimClient::over) {
        Some(Ok(shim)) => {
            supervisor.emit(ExecutorEvent::Task { claim, report }).await;
            let job_supervisor = supervisor.clone();
            supervisor.job(async move { job_supervisor.supervise(claim, shim, stop_requests).await });
        }
        Some(Err(error)) => warn!(%claim, %error, "cannot connect to the task's shim"),
        // The shim may also have died between recording the exit and cleaning up.
        None => match supervisor.try_conclude(claim, deadline).await {
            Some(exit) => {
                if !ended {
                    supervisor.table.record(claim, Phase::Ended, &exit.report());
                }
                supervisor.emit(ExecutorEvent::Task { claim, report: exit.report() }).await;
            }
            None => {
                supervisor.emit(ExecutorEvent::Task { claim, report }).await;
                let job_supervisor = supervisor.clone();
                supervisor.job(async move {
                    let exit = job_supervisor.conclude(claim, None).await;
                    job_supervisor.end(claim, &exit, &stop_requests).await;
                });
            }
        },
    }
}

/// Deletes the files that only a running task needs. A task that was forgotten meanwhile no longer owns its directory.
async fn clear(supervisor: &Supervisor, claim: ClaimId) {
    if supervisor.table.phase(claim) == Some(Phase::Ended) {
        let dir = supervisor.dir(claim);
        let _ = supervisor.runtime.spawn_blocking(move || dir.clear()).await;
    }
}

/// Kills any remaining process of a task and returns how the task ended. The shim is already gone or is killed here.
///
/// Returns `None` if a process is still there at the deadline. Files left from an earlier boot are not deleted.
pub(super) fn conclude(dir: &TaskDir, hierarchies: &Hierarchies, deadline: Instant) -> Option<Exit> {
    let written = dir.read_exit().ok().or_else(|| {
        let exit = damage::unknown_outcome(dir)?;
        warn!("{}", exit.reason.as_deref().unwrap_or_default());
        record_exit(dir, &exit);
        Some(exit)
    });
    let shim_info = dir.read_shim_info().ok();
    let same_boot = shim_info.as_ref().is_some_and(|shim_info| boot_id().is_ok_and(|boot| boot == shim_info.boot_id));
    if !same_boot && (shim_info.is_some() || written.is_some()) {
        return written.or_else(|| {
            let exit = Exit::failed(damage::RESTARTED);
            record_exit(dir, &exit);
            Some(exit)
        });
    }
    if shim_info.as_ref().is_some_and(|shim_info| serves_another_dir(shim_info.shim, dir)) {
        return written.or_else(|| {
            let exit = Exit::failed("the data directory was copied while the task was running");
            record_exit(dir, &exit);
            Some(exit)
        });
    }
    // Killing the shim kills the container's first process, which in turn kills all others.
    let processes = || shim_info.iter().flat_map(|shim_info| [Some(shim_info.shim), shim_info.init]).flatten();
    processes().filter_map(Process::open).for_each(|process| kill(&process, deadline));
    let plan = dir.read_plan().ok();
    let oom_killed = plan.as_ref().is_some_and(|plan| eviction::note_oom_kill(dir, plan, hierarchies));
    let is_empty = plan.is_none_or(|plan| clear_cgroup(hierarchies, &plan.cgroup, deadline));
    // The shim may have recorded the exit just before it died.
    if let Some(exit) = dir.read_exit().ok().or(written) {
        dir.clear();
        return Some(exit);
    }
    if !is_empty || processes().any(|process| process.open().is_some()) {
        return None;
    }
    let exit = match shim_info.and_then(|shim_info| shim_info.started_at) {
        Some(_) => Exit {
            version: VERSION,
            exit_code: Some(KILLED),
            oom_killed,
            expired: false,
            ended_at: wall_ms(),
            reason: Some("the task's shim process was killed".into()),
        },
        None if has_never_run(dir) => Exit::failed(start_fault::of_machine(shim_failure(dir))),
        None => Exit::failed(shim_failure(dir)),
    };
    record_exit(dir, &exit);
    dir.clear();
    Some(exit)
}

/// Whether it is certain that a dead shim of this boot has not started the task's program. It records the start first.
fn has_never_run(dir: &TaskDir) -> bool {
    match dir.read_shim_info() {
        Ok(shim_info) => shim_info.started_at.is_none(),
        // Without the plan, another program may have deleted both files.
        Err(error) => error.kind() == io::ErrorKind::NotFound && dir.read_plan().is_ok(),
    }
}

/// Whether a live shim has its own task directory, of which `dir` is only a copy. Its task must be left alone.
fn serves_another_dir(shim: Process, dir: &TaskDir) -> bool {
    let inode = |path: &Path| fs::metadata(path).ok().map(|metadata| (metadata.dev(), metadata.ino()));
    let own_dir = || {
        let line = fs::read(format!("/proc/{}/cmdline", shim.pid)).ok()?;
        let path = line.strip_suffix(b"\0")?.rsplit(|byte| *byte == 0).next()?;
        // The shim may see other mounts than this process.
        let root = format!("/proc/{}/{}/", shim.pid, if path.starts_with(b"/") { "root" } else { "cwd" });
        inode(Path::new(OsStr::from_bytes(&[root.as_bytes(), path].concat())))
    };
    Process::of(shim.pid) == Some(shim) && own_dir().is_some_and(|own| Some(own) != inode(dir.path()))
}

/// Kills every process left in a task's cgroup and removes the cgroup. Returns whether it is gone.
fn clear_cgroup(hierarchies: &Hierarchies, cgroup: &str, deadline: Instant) -> bool {
    // The shim may have died during a snapshot.
    rialto_node_base::sys::freezer::release(hierarchies, cgroup);
    for pid in hierarchies.processes(cgroup) {
        Pidfd::of(pid).iter().for_each(|process| kill(process, deadline));
    }
    let is_gone = hierarchies.remove(cgroup);
    if is_gone {
        hierarchies.remove_parents(cgroup);
    }
    is_gone
}

/// Kills a process, and waits for its exit until the deadline.
fn kill(process: &Pidfd, deadline: Instant) {
    let _ = process.signal(nix::libc::SIGKILL);
    let left = deadline.saturating_duration_since(Instant::now());
    process.wait(u16::try_from(left.as_millis()).unwrap_or(u16::MAX));
}

fn record_exit(dir: &TaskDir, exit: &Exit) {
    if let Err(error) = dir.write_exit(exit) {
        warn!(%error, "cannot record the task's exit");
    }
}

/// Builds a failure reason from the shim's standard error.
fn shim_failure(dir: &TaskDir) -> String {
    const CHARS_MAX: usize = 500;
    let stderr = fs::read(dir.stderr_path()).unwrap_or_default();
    let stderr = String::from_utf8_lossy(&stderr);
    match stderr.trim() {
        "" if start_fault::is_disk_full(dir) => "the disk of the data directory is full".into(),
        "" => "the task's shim process exited before it created the container".into(),
        text => format!("the task's shim process failed: {}", text.chars().take(CHARS_MAX).collect::<String>()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rialto_node_base::sys::process::Process;
    use rialto_node_task::dir::ShimInfo;

    #[test]
    fn a_task_has_never_run_only_if_its_record_shows_that() {
        let data = tempfile::tempdir().unwrap();
        let dir = TaskDir::at(data.path());
        assert!(!has_never_run(&dir), "the directory has been emptied");

        for started_at in [None, Some(1)] {
            let shim = Process { pid: 1, start_time: 0 };
            let shim_info = ShimInfo { version: VERSION, boot_id: String::new(), shim, init: None, started_at };
            dir.write_shim_info(&shim_info).unwrap();
            assert_eq!(has_never_run(&dir), started_at.is_none());
        }

        fs::write(data.path().join("life.json"), "{").unwrap();
        assert!(!has_never_run(&dir), "the record is damaged");
    }

    #[test]
    fn after_a_reboot_the_exit_is_known_before_files_are_deleted() {
        let data = tempfile::tempdir().unwrap();
        let dir = TaskDir::at(data.path());
        let shim = Process { pid: 1, start_time: 0 };
        let shim_info = ShimInfo { version: VERSION, boot_id: "another".into(), shim, init: None, started_at: None };
        dir.write_shim_info(&shim_info).unwrap();
        fs::create_dir(dir.path().join("upper")).unwrap();
        let exit = conclude(&dir, &Hierarchies::find().unwrap(), Instant::now()).unwrap();
        assert!(exit.exit_code.is_none() && dir.path().join("upper").exists());
    }
}
