//! Starts the drills that are due at this peer, and removes what interrupted drills have left. The API runs both.
//!
//! Until the cluster has had a drill or a schedule, it only waits for a change of the cluster.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rialto_node_runner::{Failure, Name, OrClosed, joined, succeeded, supervise};
use rialto_protocol::event::ClientRequest;
use rialto_protocol::model::drill::DrillReport;
use rialto_protocol::model::setting::SettingChange;
use rialto_protocol::view::DrillDuties;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::http::error::{Problem, sentence};
use crate::{Context, Scoped};

/// The shortest pause between two looks at the ledger. It is also at least ten times the duration of a look.
const PAUSE: Duration = Duration::from_secs(2);
/// The longest wait for a scheduled time, which a change of the clock can move.
const WAIT_MS_MAX: u64 = 60_000;
/// The pause after work that has failed and left no record, so that nothing else would delay the next attempt.
const FAILED_PAUSE: Duration = Duration::from_secs(60);
/// The most scheduled drills and removals that one peer runs at once.
const JOBS_MAX: usize = 2;
const INTERRUPTED: &str = "it was interrupted, because its peer stopped";

/// The namespace and the name of an app.
type Key = (String, String);

/// The apps that this peer is drilling, and the copies that it runs or removes.
#[derive(Clone, Default)]
pub struct Busy(Arc<Mutex<BTreeSet<Key>>>);

/// Keeps other work of this peer away from an app until it is dropped.
pub struct Turn(Busy, Key);

impl Busy {
    /// Returns `None` while other work has the turn.
    pub fn turn_of(&self, namespace: &str, app: &str) -> Option<Turn> {
        let key = (namespace.to_string(), app.to_string());
        let is_free = self.lock().insert(key.clone());
        is_free.then(|| Turn(self.clone(), key))
    }

    fn lock(&self) -> MutexGuard<'_, BTreeSet<Key>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.0.lock().remove(&self.1);
    }
}

pub(crate) fn start(context: &Arc<Context>) {
    // After a panic in one drill, the others continue.
    let state = (context.clone(), JoinSet::new());
    supervise(Name::Drills, &context.closing, state, |(context, jobs)| Box::pin(serve(context, jobs)));
}

async fn serve(context: &Arc<Context>, jobs: &mut JoinSet<()>) -> Result<(), Failure> {
    let mut changes = None;
    loop {
        let cluster_change = context.handle.cluster_change();
        let began = Instant::now();
        let duties = context.watch(|view| view.drill_duties()).await?;
        succeeded();
        let Some(duties) = duties else {
            cluster_change.await.or_closed()?;
            continue;
        };
        let pause = PAUSE.max(began.elapsed() * 10);
        let wait_ms = duties.scheduled.iter().map(|(.., due_in_ms)| *due_in_ms).min();
        let wait_ms = wait_ms.or((!duties.copies.is_empty()).then_some(WAIT_MS_MAX));
        act(context, duties, jobs).await;
        sleep(pause).await;
        let wait = wait_ms.map_or(Duration::MAX, |ms| Duration::from_millis(ms.min(WAIT_MS_MAX)));
        let changes = changes.get_or_insert_with(|| context.handle.changes());
        tokio::select! {
            changed = timeout(wait, changes.changed()) => changed.unwrap_or(Ok(())).or_closed()?,
            is_running = cluster_change => is_running.or_closed()?,
            Some(job) = jobs.join_next() => joined(job)?,
        }
        while let Some(job) = jobs.try_join_next() {
            joined(job)?;
        }
    }
}

async fn act(context: &Arc<Context>, duties: DrillDuties, jobs: &mut JoinSet<()>) {
    for (namespace, app) in duties.stale.iter().chain(&duties.unfinished) {
        let Some(_turn) = context.drills.turn_of(namespace, app) else { continue };
        let end = |report: &mut DrillReport| {
            if let Some(since) = report.running_since.take() {
                report.failed = Some((since, INTERRUPTED.into()));
            }
        };
        if let Err(problem) = report(&Scoped::new(context, namespace), app, end).await {
            tracing::warn!(namespace, app, error = %sentence(&problem), "cannot report on a drill");
        }
    }
    let due = duties.scheduled.into_iter().filter(|(.., due_in_ms)| *due_in_ms == 0);
    let removals = duties.copies.into_iter().map(|(namespace, copy)| (namespace, copy, true));
    for (namespace, app, is_copy) in removals.chain(due.map(|(namespace, app, _)| (namespace, app, false))) {
        let Some(turn) = context.drills.turn_of(&namespace, &app).filter(|_| jobs.len() < JOBS_MAX) else { continue };
        let Ok(host) = context.host() else { return };
        jobs.spawn(async move {
            let result = match is_copy {
                true => host.remove_drill_copy(&namespace, &app).await,
                false => host.run_scheduled_drill(&namespace, &app).await,
            };
            if let Err(problem) = result {
                tracing::warn!(namespace, app, error = %sentence(&problem), "cannot run a drill or remove its copy");
                sleep(FAILED_PAUSE).await;
            }
            drop(turn);
        });
    }
}

/// Changes this peer's report about an app, or deletes it if the app is gone or the report says nothing. The caller has
/// the app's turn.
pub async fn report(scoped: &Scoped, app: &str, change: impl FnOnce(&mut DrillReport)) -> Result<(), Problem> {
    let asked = app.to_string();
    let mut report = scoped.read(move |view| view.own_drill_report(&asked)).await?;
    if let Some(report) = &mut report {
        report.update(change);
    }
    let report = report.filter(|report| {
        report.running_since.is_some() || report.passed.is_some() || report.failed.is_some() || report.latest.is_some()
    });
    scoped
        .handle
        .submit(ClientRequest::Setting(SettingChange::report(scoped.namespace(), app, report.as_ref())))
        .await?;
    Ok(())
}
