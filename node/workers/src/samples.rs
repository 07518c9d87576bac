//! Feeds the [samples of the last day](rialto_node_samples) from measurements that the peer takes anyway.
//!
//! No timer runs for them. The monitor of tasks adds their use, the sampler of the proxy adds the requests, and the
//! round of [`usage`](crate::usage) adds the kills and writes each minute.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

use rialto_node_base::background::{spawn, spawn_blocking};
use rialto_node_base::sys::process::wall_ms;
use rialto_node_driver::handle::Handle;
use rialto_node_executor::Usage;
use rialto_node_runner::{Failure, OrClosed, failed, joined, succeeded};
use rialto_node_samples::{Kill, KillCause, Reading, Samples, ServiceId};
use rialto_protocol::base::ids::{AppId, ClaimId};
use rialto_protocol::model::sample::TaskSample;
use rialto_protocol::model::{Claim, ClaimState};
use rialto_protocol::view::View;
use rialto_protocol::wire::StopReason;

use crate::Context;

/// This machine's samples, and the ended tasks that they have.
pub struct Recorder {
    pub store: Arc<Samples>,
    recorded: Mutex<BTreeSet<ClaimId>>,
}

impl Recorder {
    pub fn new(store: Arc<Samples>) -> Self {
        Self { store, recorded: Mutex::default() }
    }

    /// Records the tasks that have ended badly since the last call. The ledger keeps an ended task for only an hour.
    pub async fn record_kills(&self, handle: &Handle) -> Option<()> {
        let (now, kills) = handle.read(|brain, now| (now.wall, own_kills(brain.view(now)))).await?;

        let mut recorded = self.recorded.lock().unwrap_or_else(PoisonError::into_inner);
        let earlier = std::mem::take(&mut *recorded);
        for (claim, service, kill) in kills {
            recorded.insert(claim);
            if !earlier.contains(&claim) {
                self.store.record_kill(now, service, kill);
            }
        }
        Some(())
    }
}

/// Single runs, builds and the tasks of frameworks have no samples. They come and go by the thousand.
fn service_id(app: &AppId, service: &str) -> Option<ServiceId> {
    if app.is_drawn() {
        return None;
    }
    let AppId { namespace, name, generation } = app.clone();
    Some(ServiceId { namespace, app: name, generation, service: service.into() })
}

fn own_kills(view: View<'_>) -> Vec<(ClaimId, ServiceId, Kill)> {
    let kill_of = |claim: &Arc<Claim>| {
        let task = &claim.task;
        let at = claim.ended_at?;
        let service = service_id(&task.app, &task.service)?;

        let must_keep_running = || {
            let spec = view.in_namespace(&task.app.namespace).app_spec(&task.app.name);
            spec.is_some_and(|spec| spec.services.get(&task.service).is_some_and(|service| !service.may_end()))
        };
        let cause = cause_of(claim, must_keep_running)?;
        Some((claim.id, service, Kill { at, slot: task.slot.clone(), cause, exit_code: own_exit_code(claim) }))
    };
    view.claims_to_meter().unwrap_or_default().iter().filter_map(kill_of).collect()
}

/// The exit code, unless the cluster has stopped the task for its deadline or its disk. The claim's code is then made up,
/// and would show the task as crashed.
fn own_exit_code(claim: &Claim) -> Option<i32> {
    claim.exit_code.filter(|_| StopReason::of_claim(claim) != Some(StopReason::Overdue))
}

/// Why a task has ended. `None` if it never ran, has done its work, or was stopped on purpose.
fn cause_of(claim: &Claim, must_keep_running: impl FnOnce() -> bool) -> Option<KillCause> {
    claim.started_at?;
    match claim.state {
        ClaimState::Exited if claim.exit_code == Some(0) => must_keep_running().then_some(KillCause::Crash),
        ClaimState::Exited if claim.oom_killed => Some(KillCause::OutOfMemory),
        ClaimState::Exited | ClaimState::Failed => Some(KillCause::Crash),
        ClaimState::Stopped if StopReason::of_claim(claim) == Some(StopReason::Unhealthy) => {
            Some(KillCause::FailedHealthCheck)
        }
        _ => None,
    }
}

/// Records one measurement of this machine's tasks. `usage` supplies their limits.
pub async fn record_usage(
    store: &Samples,
    handle: &Handle,
    tasks: Vec<TaskSample>,
    usage: &[Usage],
) -> Result<(), Failure> {
    let named = handle.view(move |view| {
        let name = |sample: TaskSample| {
            let task = view.own_task(&sample.claim)?;
            Some((service_id(&task.app, &task.service)?, task.slot.clone(), sample))
        };
        tasks.into_iter().filter_map(name).collect::<Vec<_>>()
    });
    let named = named.await.or_closed()?;

    let now = wall_ms();
    let usage: BTreeMap<ClaimId, &Usage> = usage.iter().map(|task| (task.claim, task)).collect();
    let mut services: BTreeMap<ServiceId, Vec<Reading>> = BTreeMap::new();
    for (service, slot, sample) in named {
        if sample.oom_kills > 0 {
            let kill = Kill { at: now, slot: slot.clone(), cause: KillCause::ProcessOutOfMemory, exit_code: None };
            store.record_kill(now, service.clone(), kill);
        }

        let limits = usage.get(&sample.claim);
        services.entry(service).or_default().push(Reading {
            slot,
            cpu_millis: sample.cpu_millis,
            cpu_limit_millis: limits.and_then(|task| task.cpu_limit_millis),
            memory_bytes: sample.memory_bytes,
            memory_limit_bytes: limits.and_then(|task| task.memory_limit_bytes),
        });
    }

    for (service, readings) in services {
        store.record_usage(now, service, &readings);
    }
    Ok(())
}

/// Records new responses and the errors among them, which are given by route ID.
///
/// The counters of routes include the proxy's own errors while a service has no task. Those of services do not.
pub(crate) async fn record_requests(context: &Context, routes: BTreeMap<String, (u64, u64)>) -> Result<(), Failure> {
    if routes.is_empty() {
        return Ok(());
    }

    let counted = context.read(move |view| {
        let forwarding = view.routes().into_iter().filter(|entry| entry.route.redirect.is_none());
        let counted = forwarding.filter_map(|entry| {
            let counts = *routes.get(&entry.id())?;
            Some((service_id(&entry.app, &entry.service)?, counts))
        });
        counted.collect::<Vec<_>>()
    });
    for (service, (requests, errors)) in counted.await? {
        context.samples.store.record_requests(wall_ms(), service, requests, errors);
    }
    Ok(())
}

/// Writes what was recorded before the minute that starts at `now`, and reports the result as that of the worker's round.
pub(crate) async fn close_minute(context: &Context, now: u64) -> Result<(), Failure> {
    context.samples.record_kills(&context.handle).await.or_closed()?;

    let store = context.samples.store.clone();
    match joined(spawn_blocking(move || store.flush(now)).await)? {
        Ok(()) => succeeded(),
        Err(error) => failed(format!("cannot write the samples of services, so their charts get a gap: {error}")),
    }
    Ok(())
}

/// Keeps a restart from losing the current minute.
pub(crate) fn flush_at_shutdown(context: &Context) {
    let closing = context.closing.clone();
    let store = Arc::downgrade(&context.samples.store);
    spawn(async move {
        closing.cancelled().await;
        let Some(store) = store.upgrade() else { return };
        if let Ok(Err(error)) = spawn_blocking(move || store.flush_all(wall_ms())).await {
            tracing::warn!(%error, "cannot write the last samples of services");
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unwanted_end_is_a_kill() {
        let ended = |state, code, oom_killed| Claim {
            state,
            exit_code: Some(code),
            oom_killed,
            started_at: Some(1),
            ..Claim::default()
        };
        let never_started = Claim { state: ClaimState::Failed, ..Claim::default() };

        for (claim, is_server, expected) in [
            (ended(ClaimState::Exited, 137, true), true, Some(KillCause::OutOfMemory)),
            (ended(ClaimState::Exited, 1, false), false, Some(KillCause::Crash)),
            (ended(ClaimState::Exited, 0, false), true, Some(KillCause::Crash)),
            (ended(ClaimState::Exited, 0, true), false, None),
            (ended(ClaimState::Stopped, 143, false), true, None),
            (never_started, true, None),
        ] {
            assert_eq!(cause_of(&claim, || is_server), expected, "{claim:?}");
        }
    }

    #[test]
    fn a_task_that_its_deadline_stopped_has_no_exit_code() {
        let exited = Claim { state: ClaimState::Exited, exit_code: Some(124), ..Claim::default() };
        let overdue = Claim { reason: Some(StopReason::Overdue.words().into()), ..exited.clone() };
        assert_eq!([own_exit_code(&exited), own_exit_code(&overdue)], [Some(124), None]);
    }

    #[test]
    fn a_single_run_has_no_samples() {
        let app = |generation| AppId { generation, ..AppId::default() };
        assert!(service_id(&app(3), "main").is_some());
        assert!(service_id(&app(AppId::draw_generation(&Default::default())), "main").is_none());
    }
}
