//! Graceful shutdown: announces a restart or stops the tasks, and cleans up orphaned tasks.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rialto_node_base::background::spawn_blocking;
use rialto_node_base::identity::{Identity, KEY_FILE};
use rialto_node_driver::clock;
use rialto_node_driver::handle::Handle;
use rialto_node_executor as executor;
use rialto_node_executor::deadlines::Deadlines;
use rialto_node_executor::{Command, Executor, HostResources};
use rialto_node_images::Images;
use rialto_protocol::base::ids::{ClaimId, PeerId};
use rialto_protocol::event::Request;
use rialto_protocol::model::Mode;
use rialto_protocol::view::{TaskFilter, View};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::remains;
use super::service_manager::extend_timeout;

/// How long an announced restart may take before the tasks are replaced.
const BACK_WITHIN_MS: u64 = 60_000;
/// Timeout for making a shutdown announcement durable.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for returning the rights under hard limits, and the interval at which that is checked.
const RIGHTS_TIMEOUT: Duration = Duration::from_secs(2);
const RIGHTS_POLL: Duration = Duration::from_millis(20);
/// The interval at which the time limit for the tasks is renewed while nothing changes.
const TASKS_POLL: Duration = Duration::from_secs(1);
/// Time that a task gets to exit after its grace period.
const KILL_MAX: Duration = Duration::from_secs(5);
/// Grace period for orphaned tasks, whose service is unknown. It equals the default for services.
const ORPHAN_GRACE_MS: u64 = 10_000;
/// Timeout for stopping orphaned tasks. It exceeds the time that the executor needs for a stuck shim.
const ORPHANS_MAX: Duration = Duration::from_secs(30);

/// Announces that this peer will be back soon, so that its tasks are not replaced meanwhile.
pub async fn announce_restart(handle: &Handle) {
    let until = clock::now().wall + BACK_WITHIN_MS;
    if timeout(SHUTDOWN_TIMEOUT, handle.request(Request::Restarting { until })).await.is_err() {
        tracing::warn!("timed out writing the restart announcement");
    }
}

/// Stops all tasks on this machine in order, each with its grace period, and accepts no new ones. Their final states
/// are recorded before this returns, so other machines replace them immediately.
pub async fn end_tasks(me: PeerId, handle: &Handle) {
    let _ = timeout(SHUTDOWN_TIMEOUT, handle.request(Request::ShutDown)).await;
    let (mut deadline, mut remaining) = (Instant::now(), usize::MAX);
    let mut changes = handle.changes();
    loop {
        changes.borrow_and_update();
        let state = handle.view(move |view| (live_tasks(view, &me), view.stops_held_ms()));
        let Some((live, held_ms)) = state.await else { return };
        if live.is_empty() {
            // Repeating the request changes nothing. Its reply arrives when all claims are durable.
            let _ = timeout(SHUTDOWN_TIMEOUT, handle.request(Request::ShutDown)).await;
            let _ = timeout(handle.wait_time(RIGHTS_TIMEOUT, 12), rights_returned(handle)).await;
            return;
        }
        // A task may begin to stop only when another has ended, or when its wait for that is over.
        let has_progressed = live.len() < std::mem::replace(&mut remaining, live.len());
        let longest = live.into_iter().max().unwrap_or_default();
        let needed = Duration::from_millis(longest.saturating_add(held_ms)) + KILL_MAX;
        if (has_progressed || held_ms > 0) && Instant::now() + needed > deadline {
            deadline = Instant::now() + needed;
            extend_timeout(needed);
        }
        if Instant::now() >= deadline {
            tracing::warn!("some tasks did not stop in time; leaving them to their shims");
            return;
        }
        if let Ok(Err(_)) = timeout(TASKS_POLL, changes.changed()).await {
            return;
        }
    }
}

/// Waits until the lock group has this machine's rights back, so that other machines can replace its tasks.
async fn rights_returned(handle: &Handle) {
    while handle.view(|view| view.is_settling_rights()).await == Some(true) {
        tokio::time::sleep(RIGHTS_POLL).await;
    }
}

/// Stops the tasks, the copies, the proxy and the tunnel of a data directory that no peer manages, and removes its task
/// network. Must be called within a tokio runtime.
pub async fn end_orphans(data: &Path) -> io::Result<()> {
    rialto_node_proxy::client::end_orphans(data).await;
    end_orphaned_tasks(data).await?;
    let data = std::path::absolute(data)?;
    let copies = data.clone();
    spawn_blocking(move || rialto_node_block::end_orphans(&copies)).await?;
    // The tasks and the copies may talk to other sites until they end.
    rialto_node_tunnel::client::end_orphans(&data).await;

    let key = std::fs::read(data.join(KEY_FILE)).ok().and_then(|key| <[u8; 32]>::try_from(key).ok());
    if let Some(key) = key {
        let id = Identity::from_secret(key).peer().hex();
        remains::remove_networks(|network| network.belongs_to(&id)).await;
    }
    Ok(())
}

pub async fn end_orphaned_tasks(data: &Path) -> io::Result<()> {
    let orphans = orphans(data)?;
    if orphans.is_empty() {
        return Ok(());
    }
    let config = executor::Config {
        data: data.into(),
        // Applies only to new tasks, and none will start.
        prefix: "rialto".into(),
        hide: Vec::new(),
        network: None,
        provisions: HostResources::default(),
        remap: None,
        deadlines: Deadlines::default(),
        etcd: None,
        shim: "/proc/self/exe".into(),
    };
    // The task reports are not needed.
    let (reports, _) = mpsc::channel(1);
    let executor = Executor::container(config, Images::open(data)?, Arc::new(()), reports)?;
    for claim in orphans {
        // Stop all at once, so that each gets its full grace period.
        executor.order(Command::Stop { claim, grace_ms: ORPHAN_GRACE_MS });
    }
    let ended = timeout(ORPHANS_MAX, executor.stop_all(ORPHAN_GRACE_MS)).await;
    ended.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "some tasks did not stop in time"))
}

/// Lists the tasks in a data directory that have no recorded exit. An exited task keeps its directory for its log.
pub fn orphans(data: &Path) -> io::Result<Vec<ClaimId>> {
    let dirs = match std::fs::read_dir(data.join("executor/tasks")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        dirs => dirs?,
    };
    let left = dirs.flatten().filter(|dir| !dir.path().join("exit.json").exists());
    Ok(left.filter_map(|dir| ClaimId::from_hex(dir.file_name().to_str()?)).collect())
}

/// Returns the grace period, in milliseconds, of each local claim whose container may be running. That of a global
/// task includes the time that it waits for the others.
fn live_tasks(view: View<'_>, me: &PeerId) -> Vec<u64> {
    let apps = view.everywhere().flat_map(|view| {
        let apps: BTreeSet<String> = view.tasks(&TaskFilter::default()).into_iter().map(|row| row.app).collect();
        apps.into_iter().map(move |app| (view, app))
    });
    let (mut live, mut global) = (Vec::new(), Vec::new());
    for (view, app) in apps {
        let spec = view.services_of(&app).cloned().unwrap_or_default();
        let may_live = ["accepted", "starting", "running", "stopping"];
        for claim in view.claims(&app) {
            if claim.owner == *me && may_live.contains(&claim.row.state.as_str()) {
                let service = spec.services.get(&claim.row.service);
                let grace_ms = service.map_or(10_000, |service| service.stop_ms());
                match service.is_some_and(|service| service.mode == Mode::Global) {
                    true => global.push(grace_ms),
                    false => live.push(grace_ms),
                }
            }
        }
    }
    let others_ms = live.iter().max().map_or(0, |longest| longest + KILL_MAX.as_millis() as u64);
    live.extend(global.into_iter().map(|grace_ms| others_ms + grace_ms));
    live
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orphans_are_tasks_without_an_exit_record() {
        let data = tempfile::tempdir().unwrap();
        assert!(orphans(data.path()).unwrap().is_empty(), "no peer ever ran here");
        let (runs, ended) = (ClaimId([1; 16]), ClaimId([2; 16]));
        for name in [&runs.hex(), &ended.hex(), "half-removed"] {
            std::fs::create_dir_all(data.path().join("executor/tasks").join(name)).unwrap();
        }
        std::fs::write(data.path().join("executor/tasks").join(ended.hex()).join("exit.json"), "{}").unwrap();
        assert_eq!(orphans(data.path()).unwrap(), [runs]);
    }
}
