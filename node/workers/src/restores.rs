//! Takes this peer's steps in the restores of whole apps. The view decides them, and the API performs them.
//!
//! Without an unfinished restore, it only waits for a change of the cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rialto_node_runner::{Failure, Name, OrClosed, joined, succeeded, supervise};
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::view::{RestoreDuty, RestoreStep};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::Context;
use crate::http::error::sentence;

/// The bounds of the pause between two looks. The end of a task changes the steps, and wakes no watcher of the cluster.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// The pause after the first failure of a step. It doubles up to a minute.
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(60);
/// The most volumes that one peer writes at once. The other steps are light, and a restore has only one at a time.
const TRANSFERS_MAX: usize = 4;

/// The namespace and the name of an app.
type Key = (String, String);

/// This peer's work on one step.
struct Work {
    step: (ChangeId, RestoreStep),
    is_running: bool,
    failures: u32,
    not_before: Instant,
}

fn is_transfer(step: &RestoreStep) -> bool {
    matches!(step, RestoreStep::Replace(_) | RestoreStep::Return(_))
}

pub(crate) fn start(context: &Arc<Context>) {
    supervise(Name::Restores, &context.closing, context.clone(), |context| Box::pin(serve(context)));
}

async fn serve(context: &Arc<Context>) -> Result<(), Failure> {
    let mut work: BTreeMap<Key, Work> = BTreeMap::new();
    let mut jobs = JoinSet::new();
    let mut pause = PAUSE_MIN;
    loop {
        let cluster_change = context.handle.cluster_change();
        let duties = context.watch(|view| view.restore_duties()).await?;
        succeeded();

        let is_idle = duties.is_none();
        let duties = duties.unwrap_or_default();
        let is_due = |key: &Key| duties.iter().any(|duty| (&duty.namespace, &duty.app) == (&key.0, &key.1));
        work.retain(|key, work| work.is_running || is_due(key));
        for duty in duties {
            begin(context, duty, &mut work, &mut jobs)?;
        }

        pause = tokio::select! {
            () = sleep(pause), if !is_idle => PAUSE_MAX.min(pause * 5 / 4),
            is_running = cluster_change => is_running.or_closed().map(|()| PAUSE_MIN)?,
            Some(job) = jobs.join_next() => {
                let (key, has_failed) = joined(job)?;
                work.entry(key).and_modify(|work| work.end(has_failed));
                PAUSE_MIN
            }
        };
    }
}

impl Work {
    fn end(&mut self, has_failed: bool) {
        let pause = match has_failed {
            true => RETRY_MAX.min(RETRY_MIN * 2u32.pow(self.failures.min(6))),
            // A step that has succeeded and is due again must not spin.
            false => PAUSE_MIN * 4,
        };
        self.is_running = false;
        self.failures = self.failures.saturating_add(has_failed.into());
        self.not_before = Instant::now() + pause;
    }
}

/// Starts a step, unless the app's last one still runs or this one has just failed.
fn begin(
    context: &Arc<Context>,
    duty: RestoreDuty,
    work: &mut BTreeMap<Key, Work>,
    jobs: &mut JoinSet<(Key, bool)>,
) -> Result<(), Failure> {
    let key = (duty.namespace.clone(), duty.app.clone());
    let step = (duty.restore.id, duty.step.clone());
    let failures = match work.get(&key) {
        Some(last) if last.is_running => return Ok(()),
        Some(last) if last.step == step && Instant::now() < last.not_before => return Ok(()),
        Some(last) if last.step == step => last.failures,
        _ => 0,
    };

    let transfers = work.values().filter(|other| other.is_running && is_transfer(&other.step.1)).count();
    if is_transfer(&duty.step) && transfers >= TRANSFERS_MAX {
        return Ok(());
    }

    let host = context.host()?;
    work.insert(key.clone(), Work { step, is_running: true, failures, not_before: Instant::now() });
    jobs.spawn(async move {
        let taken = host.take_restore_step(duty, failures).await;
        if let Err(problem) = &taken {
            tracing::warn!(namespace = key.0, app = key.1, error = %sentence(problem), "a step of a restore has failed");
        }
        (key, taken.is_err())
    });
    Ok(())
}
