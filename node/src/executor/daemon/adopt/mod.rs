//! Adopts the tasks that an earlier run of the daemon left behind.
//!
//! The daemon reconnects to each shim that is still running. For a task whose shim is gone, it determines how the task
//! ended.

mod orphans;

use std::fs;
use std::io;
use std::sync::Arc;

use rialto_protocol::event::TaskReport;
use rialto_protocol::ids::ClaimId;
use rialto_protocol::model::Health;
use tokio::sync::watch;
use tracing::{info, warn};

use super::health::Check;
use super::messages::Told;
use super::port_readiness;
use super::shim_client::Client;
use super::supervisor::Containers;
use super::task_table::{Phase, Wish};
use crate::executor::sys::cgroup::Hierarchies;
use crate::executor::sys::process::{Pidfd, boot_id, wall_ms};
use crate::executor::sys::remove_tree::remove_tree;
use crate::executor::task::dir::{Exit, Folder, VERSION};

/// The exit code for SIGKILL. A container that dies with its shim ends with this code.
const KILLED: i32 = 128 + 9;

struct Left {
    claim: ClaimId,
    wished: watch::Receiver<Wish>,
    report: TaskReport,
    /// A connection to the shim, if the shim is still running.
    shim: Option<std::os::unix::net::UnixStream>,
    ended: bool,
}

/// Adds every task found on disk to the task table before returning, and reports the tasks in the background.
pub(super) fn adopt(containers: &Arc<Containers>) -> io::Result<()> {
    let mut found = Vec::new();
    for entry in fs::read_dir(containers.tasks())?.flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        match ClaimId::from_hex(&name) {
            Some(claim) => found.extend(look(containers, claim)),
            // The previous run ended while it was removing this entry.
            None => drop(remove_tree(&entry.path())),
        }
    }
    let background = containers.clone();
    containers.job(async move {
        if let Some(network) = &background.config.network {
            let live = found.iter().filter(|left| left.shim.is_some()).map(|left| left.claim).collect();
            if let Err(error) = network.sweep(&live).await {
                warn!(%error, "cannot remove the network interfaces of ended tasks");
            }
        }
        let count = found.len();
        let ended: Vec<_> = found.iter().filter(|left| left.shim.is_none()).map(|left| left.claim).collect();
        for left in found {
            take_over(&background, left).await;
        }
        if count > 0 {
            info!(alive = count - ended.len(), ended = ended.len(), "adopted tasks from the previous run");
        }
        orphans::end(&background).await;
        background.say(Told::Found).await;
        // Clean up last: it is slow for tasks that wrote a lot, and the cluster is waiting for the exit reports.
        for claim in ended {
            clear(&background, claim).await;
        }
    });
    Ok(())
}

fn look(containers: &Arc<Containers>, claim: ClaimId) -> Option<Left> {
    let folder = containers.folder(claim);
    let exit = folder.read_exit().ok();
    let life = folder.read_life().ok();
    // A successful connection shows that the shim is alive, without waiting for a response.
    let shim = folder.connect().ok();
    let (phase, report) = match (&exit, &shim, &life) {
        // The shim may still be cleaning up. The daemon completes the cleanup for it.
        (Some(exit), ..) => (Phase::Ended, exit.report()),
        (_, Some(_), Some(life)) if life.started_at.is_some() => {
            let plan = folder.read_plan().ok();
            let started_at = life.started_at.unwrap_or_default();
            let health = match plan.as_ref().map(|plan| (plan, Check::of(plan))) {
                Some((_, Some(_))) => folder.read_health().unwrap_or(Health::Starting),
                Some((plan, None)) => port_readiness::first(plan, started_at),
                None => Health::None,
            };
            let image_digest = plan.and_then(|plan| plan.digest());
            (Phase::Live, TaskReport::Running { image_digest, started_at, health, ailment: None })
        }
        (_, Some(_), _) => (Phase::Starting, TaskReport::Starting),
        (None, None, Some(_)) => (Phase::Live, TaskReport::Starting),
        // The shim never started, so the task can be started again from scratch.
        (None, None, None) => {
            let _ = folder.remove();
            return None;
        }
    };
    let ended = phase == Phase::Ended;
    let shim = shim.filter(|_| !ended);
    let wished = containers.roll.enter(claim, phase, report.clone()).ok()?;
    Some(Left { claim, wished, report, shim, ended })
}

async fn take_over(containers: &Arc<Containers>, left: Left) {
    let Left { claim, wished, report, shim, ended } = left;
    match shim.map(Client::over) {
        Some(Ok(shim)) => {
            containers.say(Told::Task { claim, report }).await;
            let containers_ = containers.clone();
            containers.job(async move { containers_.see_through(claim, shim, wished, None).await });
        }
        Some(Err(error)) => warn!(%claim, %error, "cannot connect to the task's shim"),
        None if ended => {
            // The shim may have died between recording the exit and cleaning up.
            let exit = containers.conclude(claim).await;
            containers.say(Told::Task { claim, report: exit.report() }).await;
        }
        None => {
            let exit = containers.conclude(claim).await;
            containers.roll.note(claim, Phase::Ended, &exit.report());
            containers.say(Told::Task { claim, report: exit.report() }).await;
        }
    }
}

/// Deletes the files that only a running task needs. A task that was forgotten meanwhile no longer owns its directory.
async fn clear(containers: &Containers, claim: ClaimId) {
    if containers.roll.phase(claim) == Some(Phase::Ended) {
        let folder = containers.folder(claim);
        let _ = containers.runtime.spawn_blocking(move || folder.clear()).await;
    }
}

/// Kills any remaining process of a task and returns how the task ended. The shim is already gone or is killed here.
///
/// Files left from an earlier boot are not deleted.
pub(super) fn conclude(folder: &Folder, hierarchies: &Hierarchies) -> Exit {
    let written = folder.read_exit().ok();
    let life = folder.read_life().ok();
    let same_boot = life.as_ref().is_some_and(|life| boot_id().is_ok_and(|boot| boot == life.boot_id));
    if !same_boot && (life.is_some() || written.is_some()) {
        return written.unwrap_or_else(|| {
            let exit = Exit::failed("the machine restarted while the task was running");
            write_down(folder, &exit);
            exit
        });
    }
    if let Some(life) = &life {
        // Killing the shim kills the container's first process, which in turn kills all others.
        let processes = [Some(life.shim), life.init];
        for pidfd in processes.into_iter().flatten().filter_map(|process| process.open()) {
            pidfd.kill();
        }
    }
    let oom_killed = match folder.read_plan() {
        Ok(plan) => {
            let oom_killed = hierarchies.oom_kills(&plan.cgroup) > 0;
            vacate(hierarchies, &plan.cgroup);
            oom_killed
        }
        Err(_) => false,
    };
    // The shim may have recorded the exit just before it died.
    if let Some(exit) = folder.read_exit().ok().or(written) {
        folder.clear();
        return exit;
    }
    let exit = match life.and_then(|life| life.started_at) {
        Some(_) => Exit {
            version: VERSION,
            exit_code: Some(KILLED),
            oom_killed,
            expired: false,
            ended_at: wall_ms(),
            reason: Some("the task's shim process was killed".into()),
        },
        None => Exit::failed(complaint(folder)),
    };
    write_down(folder, &exit);
    folder.clear();
    exit
}

/// Kills every process left in a task's cgroup and removes the cgroup.
fn vacate(hierarchies: &Hierarchies, cgroup: &str) {
    for pid in hierarchies.processes(cgroup) {
        Pidfd::of(pid).iter().for_each(Pidfd::kill);
    }
    if hierarchies.remove(cgroup) {
        hierarchies.remove_parents(cgroup);
    } else {
        warn!(cgroup, "cannot remove the task's cgroup");
    }
}

fn write_down(folder: &Folder, exit: &Exit) {
    if let Err(error) = folder.write_exit(exit) {
        warn!(%error, "cannot record the task's exit");
    }
}

/// Builds a failure reason from the shim's standard error.
fn complaint(folder: &Folder) -> String {
    const CHARS_MAX: usize = 500;
    let said = fs::read(folder.complaints()).unwrap_or_default();
    let said = String::from_utf8_lossy(&said);
    match said.trim() {
        "" => "the task's shim process exited before it created the container".into(),
        text => format!("the task's shim process failed: {}", text.chars().take(CHARS_MAX).collect::<String>()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::executor::sys::process::Process;
    use crate::executor::task::dir::Life;

    #[test]
    fn after_a_reboot_the_exit_is_known_before_files_are_deleted() {
        let data = tempfile::tempdir().unwrap();
        let folder = Folder::at(data.path());
        let shim = Process { pid: 1, start_time: 0 };
        let life = Life { version: VERSION, boot_id: "another".into(), shim, init: None, started_at: None };
        folder.write_life(&life).unwrap();
        fs::create_dir(folder.path().join("upper")).unwrap();
        let exit = conclude(&folder, &Hierarchies::find().unwrap());
        assert!(exit.exit_code.is_none() && folder.path().join("upper").exists());
    }
}
