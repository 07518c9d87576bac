//! Steps the controllers of the pools that this peer controls, and runs their jobs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rialto_node_base::identity::random;
use rialto_node_driver::clock;
use rialto_node_driver::handle::Handle;
use rialto_node_runner::{joined, succeeded};
use rialto_pools::{Action, Controller, Outcome, STEP_MS, Survey};
use rialto_protocol::model::machine_pool::PoolSpec;
use rialto_protocol::view::View;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// The longest time after which a peer checks whether it has become the controller.
const STANDBY_INTERVAL: Duration = Duration::from_secs(10);

/// Runs until the brain stops. `perform` must end every job, if only by a timeout. Without a pool, this sets no timer.
/// A job's panic becomes the caller's.
pub async fn control<F>(handle: Handle, perform: impl Fn(Arc<PoolSpec>, Action) -> F)
where
    F: Future<Output = Outcome> + Send + 'static,
{
    // Each has its seed, which tells its jobs from those of an earlier controller of the same pool.
    let mut controllers: BTreeMap<String, (u64, Controller)> = BTreeMap::new();
    let mut jobs = JoinSet::new();
    loop {
        let changed = handle.cluster_change();
        let read = handle.watch(|brain, now| (now.ms, surveys(brain.view(now))));
        let Some((now_ms, surveys)) = read.await else { return };
        let (has_pools, surveys) = (surveys.is_some(), surveys.unwrap_or_default());
        controllers.retain(|name, _| surveys.iter().any(|survey| survey.pool.spec.name == *name));
        for survey in &surveys {
            let spec = Arc::new(survey.pool.spec.clone());
            let (seed, controller) = controllers.entry(spec.name.clone()).or_insert_with(|| {
                tracing::info!(pool = spec.name, "this machine controls a pool");
                let seed = u64::from_be_bytes(random().expect("the kernel's random source worked at startup"));
                (seed, Controller::new(seed))
            });
            for job in controller.step(now_ms, survey) {
                let (ticket, work) = ((spec.name.clone(), *seed, job.id), perform(spec.clone(), job.action));
                jobs.spawn(async move { (ticket, work.await) });
            }
        }
        succeeded();
        let next_step = async {
            match (has_pools, surveys.is_empty()) {
                (false, _) => _ = changed.await,
                (true, true) => _ = timeout(STANDBY_INTERVAL, changed).await,
                (true, false) => sleep(Duration::from_millis(STEP_MS)).await,
            }
        };
        let first = tokio::select! {
            Some(ended) = jobs.join_next() => Some(ended),
            () = next_step => None,
        };
        let ended = first.into_iter().chain(std::iter::from_fn(|| jobs.try_join_next()));
        for ((pool, seed, id), outcome) in ended.flat_map(joined) {
            if let Outcome::Failed(error) | Outcome::Refused(error) = &outcome {
                tracing::warn!(pool, error, "a step of a pool failed");
            }
            if let Some((_, controller)) = controllers.get_mut(&pool).filter(|(own, _)| *own == seed) {
                controller.done(clock::now().ms, id, outcome);
            }
        }
    }
}

/// The pools that this peer controls, or `None` if the cluster has no pool.
fn surveys(view: View<'_>) -> Option<Vec<Survey>> {
    view.pool_controller()?;
    Some(view.controlled_pools().iter().filter_map(|name| Survey::of(&view, name)).collect())
}
