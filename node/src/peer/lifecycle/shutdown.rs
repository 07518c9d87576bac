//! Going down in good order.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rialto_protocol::event::Request;
use rialto_protocol::ids::{ClaimId, PeerId};
use rialto_protocol::view::{TaskFilter, View};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::driver::clock;
use crate::executor::deadlines::Deadlines;
use crate::executor::images::Images;
use crate::executor::{self, Executor, Order, Provisions};
use crate::handle::Handle;

/// How long an announced restart may take.
const BACK_WITHIN_MS: u64 = 60_000;
/// A goodbye that takes longer goes without saying.
const GOODBYE_MAX: Duration = Duration::from_secs(1);
/// After its grace, a task is given so long to be gone.
const KILL_MAX: Duration = Duration::from_secs(5);
/// What a task has between its stop signal and its end where nobody is left who knows its service, ms: a service's default.
const ORPHAN_GRACE_MS: u64 = 10_000;
/// Longer than the executor needs for one whose shim is stuck.
const ORPHANS_MAX: Duration = Duration::from_secs(30);

/// Says that this peer will be back soon: nobody replaces its tasks meanwhile.
pub async fn announce_restart(handle: &Handle) {
    let until = clock::now().wall + BACK_WITHIN_MS;
    if timeout(GOODBYE_MAX, handle.request(Request::Restarting { until })).await.is_err() {
        tracing::warn!("the goodbye did not become durable in time");
    }
}

/// Ends all tasks of this machine, each with its grace, and takes no new ones meanwhile. The claims
/// say how they ended before this returns, so that others replace them at once.
pub async fn end_tasks(me: PeerId, handle: &Handle) {
    let _ = timeout(GOODBYE_MAX, handle.request(Request::ShutDown)).await;
    let mut patience = KILL_MAX;
    let started = tokio::time::Instant::now();
    let mut changes = handle.changes();
    loop {
        changes.borrow_and_update();
        let Some(live) = handle.read(move |brain, now| live_tasks(brain.view(now), &me)).await else { return };
        if live.is_empty() {
            // Said before, so this changes nothing: it is answered when all claims are durable.
            let _ = timeout(GOODBYE_MAX, handle.request(Request::ShutDown)).await;
            return;
        }
        let longest = live.into_iter().max().unwrap_or_default();
        patience = patience.max(Duration::from_millis(longest) + KILL_MAX);
        match timeout(patience.saturating_sub(started.elapsed()), changes.changed()).await {
            Ok(Ok(())) => (),
            Ok(Err(_)) => return,
            Err(_) => {
                tracing::warn!("some tasks have not ended in time; they are left to their shims");
                return;
            }
        }
    }
}

/// Ends the tasks in a data folder that no peer will look after any more. To be called within a tokio runtime.
pub async fn end_orphans(data: &Path) -> io::Result<()> {
    let orphans = orphans(data)?;
    if orphans.is_empty() {
        return Ok(());
    }
    let config = executor::Config {
        data: data.into(),
        // Of new tasks, and there will be none.
        prefix: "rialto".into(),
        hide: Vec::new(),
        network: None,
        provisions: Provisions::default(),
        remap: None,
        deadlines: Deadlines::default(),
        etcd: None,
        shim: "/proc/self/exe".into(),
    };
    // Nobody wants to know what becomes of them.
    let (tell, _) = mpsc::channel(1);
    let executor = Executor::container(config, Images::open(data)?, Arc::new(()), tell)?;
    for claim in orphans {
        // All at once, so that each has its whole grace.
        executor.order(Order::Stop { claim, grace_ms: ORPHAN_GRACE_MS });
    }
    let ended = timeout(ORPHANS_MAX, executor.stop_all(ORPHAN_GRACE_MS)).await;
    ended.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "some have not ended in time"))
}

/// The tasks in a data folder of which nobody has written down that they ended. The folder of one that has stays for its log.
pub fn orphans(data: &Path) -> io::Result<Vec<ClaimId>> {
    let folders = match std::fs::read_dir(data.join("executor/tasks")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        folders => folders?,
    };
    let left = folders.flatten().filter(|folder| !folder.path().join("exit.json").exists());
    Ok(left.filter_map(|folder| ClaimId::from_hex(folder.file_name().to_str()?)).collect())
}

/// Of each claim of this machine whose container may live its service's grace, ms.
fn live_tasks(view: View<'_>, me: &PeerId) -> Vec<u64> {
    let apps: BTreeSet<String> = view.tasks(&TaskFilter::default()).into_iter().map(|row| row.app).collect();
    let mut live = Vec::new();
    for app in apps {
        let spec = view.app(&app).map(|app| app.spec).unwrap_or_default();
        let may_live = ["accepted", "starting", "running", "stopping"];
        for claim in view.claims(&app) {
            if claim.owner == *me && may_live.contains(&claim.row.state.as_str()) {
                let grace_ms = spec.services.get(&claim.row.service).map_or(10_000, |service| service.grace_ms());
                live.push(grace_ms);
            }
        }
    }
    live
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_an_earlier_peer_left_running_is_found_where_the_executor_keeps_it() {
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
